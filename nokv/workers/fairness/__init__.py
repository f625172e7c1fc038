"""Divides the time of a worker between its clients, so that no user or connection stalls the others.

A request of a client passes three stages before its admission. Usually it waits in none:

    arrivals.py        limits the work that one pass begins, so that a flood of requests cannot make passes long
    large_requests.py  holds large requests back, so that small ones pass them and find the worker free
    backpressure.py    delays new writes to a region at the end of its move to another worker

All stages keep their requests in a FairQueue (fair_queue.py), and measure work as in costs.py. Two budgets limit the
memory of large values:

    write_budget.py    refuses large writes while too many are in progress
    reply_budget.py    lets large reads wait until earlier replies have left

A request that has begun is never interrupted, because a write is one log entry. So a small request can still wait for
one large request, but not for a backlog.
"""
