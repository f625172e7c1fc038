"""Checks that only the cluster tests and the simulator need. They know only the calls and results of the client.

| module | checks that |
|---|---|
| `tables`, `queues`, `locks` | records are linearizable, no job is lost, and tokens rise |
| `readers`, `progress` | no answer is outdated while nodes fail, and no region pauses for long |
| `counter_sum` | the additions of many processes give the exact sum |
| `transfers` | the report of a recovery names every loss |
"""
