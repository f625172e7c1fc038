"""Workloads that check their own results: clients record what they did, and a checker searches the history for
violations of consistency. The same workloads run on the simulated cluster in virtual time, on real processes that
are killed, and in unit tests on a store with planted bugs.

| workload | operations | what is checked |
|---|---|---|
| `registers` | get, put, delete and compare-and-set; additions on separate keys | linearizability |
| `lists` | transactions of 1 to 5 reads and appends, mostly on a few keys | snapshot isolation and real-time order |
| `bank` | transfers; audits in snapshots and transactions | total and balances |
| `counter` | additions with `add`, or with a transaction that reads and writes | acknowledged <= value <= attempted |
| `pairs` | `put_many`, `delete_many` and additions on two keys at once | each write is applied once, to both keys |
| `ring` | rotations of three pointers, and walks around the ring | one cycle in every snapshot |
| `scans` | keys are created and deleted, and scanned in small pages | keys that exist throughout are found |
| `watch` | transactions; watches of all keys, which reconnect | each change is returned once and in order |
| `serial-lists` | serializable reads, atomic appends, and additions with bounds | strict serializability; counters |
| `serial-ranges` | serializable scans, inserts and deletes; expiry and `delete_range` | strict serializability |

A run calls `prepare` once, `work` once for each client, `conclude` after all clients have ended and the cluster has
recovered, and then `check` with the history. Workloads wait only with `await client...` and `asyncio.sleep`, get the
time and random numbers from `site.Site`, and stop after a number of operations or on request.

A new workload is a class with these four methods, an entry in `catalog`, and a planted bug in `tests/testing/workloads`
that it finds.
"""
