"""Garbage collection: the leader of each region resolves old locks and removes versions that nobody can read.

Group 0 decides the safe point and the timestamp below which regions may remove versions
(nokv.control.replicated.safe_point has the reasons). The manifest passes the decisions of group 0 to its workers, and
the workers report the results in their heartbeats. The leader of each region takes three steps::

    group 0                   leader of a region                          leader of the primary key's region
    safe point = S  ------->  1. adopts S: from now on the region
                                 refuses reads and transactions below S
                              2. scans the locks that began below S  -->  proposes CheckTxnStatus, and replies:
                                 proposes ResolveLock             <-----  committed at T, rolled back, or alive
                                 repeats the scan until it finds none
                    <-------     reports the region as cleared up to S
    all regions cleared:
    collect below S ------->  3. proposes GcRequest(S, from a key, limit) for the keys that have garbage

Step 3 must wait for all regions: the commit record of a primary key can be the only proof that a lock in another region
belongs to a committed transaction.

A busy region adopts S with the log entry GcRequest(S, limit 0). An idle region keeps hibernating and writes no entry.
Instead its leader *promises* in memory that no write commits below S. The leader may promise this once a quorum has
confirmed its leadership after it learned S. Step 2 is then safe for the same reasons as a snapshot read at S:

- If a write with a start_ts below S arrives, this leader first proposes S (`Replica.promise_safe_point`).
- A later leader, of any program version, may accept a lock with a start_ts below S before it learns S. But the
  timestamp floor of that leader is above S. So the transaction cannot commit below S, and collection at S keeps its
  commit record. The next step 2 finds the lock.

Independently of the safe point, the leader also looks for locks whose time to live has passed, because their client has
probably failed. Readers resolve locks on the keys that they read, so this search is for locks on keys that no client
reads.

If something fails:

- A message is lost: the leader repeats the request after some seconds and sends it to the manifest of another
  store. All steps are idempotent.
- The leader changes or restarts: each replica has a map of its garbage, so the next leader continues with the keys that
  are left. The next leader starts the scans for locks again.

Modules: `collector` has steps 1 and 3 and their pace, `steps` turns nokv.workers.state.garbage_map into
requests, `lock_cleanup` has step 2 and expired locks, `lock_age` measures the age of the oldest lock for the metrics.
Which records may be removed is decided in `nokv.mvcc.gc`.
"""
