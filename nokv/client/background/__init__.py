"""Runs work beside the calling task or thread. Each module has a twin: a task with asyncio, and a thread otherwise.

helper   Runs one function until its owner ends it. Each visible thread of a client or recipe is a helper.
task     Repeats a step of one client while there is work. It begins anew after a fork, and `close` waits for it.
         `_async/renewals.py` adds the objects that such a step keeps alive.
lanes    Divides the work of one call, such as the drop of a table with several regions.

Recipes use helpers instead of tasks, for two reasons: a program may give a recipe a wrapper instead of a client, and
`close` must not wait for the renewals of a lease. The discovery of nodes has a hidden thread, see
nokv.runtime.hidden_threads.
"""
