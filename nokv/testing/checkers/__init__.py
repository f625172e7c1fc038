"""Consistency checkers: functions that find anomalies in the history of a test run. The checkers are independent of how
the operations were made, so simulated and real clusters are checked alike.

| module | checks | definition |
|---|---|---|
| `linearizability` | registers, each key by itself | Herlihy and Wing 1990 |
| `list_append` | transactions on lists: snapshot isolation in real time | Adya 1999; Cerone and Gotsman 2018 |
| `serializability` | transactions on lists and ranges: strict serializability | Adya 1999 |
| `bank` | transfers between accounts | the balances have the same total in every snapshot |
| `counter` | additions | acknowledged <= value <= attempted |
| `ring` | rotations | every snapshot has a single cycle |
| `scans` | scans while keys are added and removed | a key that exists throughout is always found |
| `watch` | changes that watches return | each committed change once, in order, in complete transactions |

`history` records the operations, and `operations` defines them with names and integers instead of keys and bytes.

An operation that failed has no effect. An operation with an unknown outcome may take effect at any later time, or
never. If a checker finds no anomaly, a correct store could have produced the history; `serializability.cycles` states
the only exception. The caller decides whether enough has happened in a history to prove something.
tests/testing/checkers compares each checker of keys with its definition, by brute force on thousands of histories.
"""
