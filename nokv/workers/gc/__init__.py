"""Garbage collection: the leader of each region resolves old locks and removes versions that nobody can read.

Group 0 decides the safe point and the timestamp below which regions may remove versions (nokv.control.safe_point has
the reasons). The manifest passes the decisions of group 0 to its workers, and the workers report the results in their
heartbeats. The leader of each region takes three steps::

    group 0                   leader of a region                          leader of the primary key's region
    safe point = S  ------->  1. proposes GcRequest(S, limit 0): from
                                 this entry on the region refuses reads
                                 and transactions below S
                              2. scans the locks that began below S  -->  proposes CheckTxnStatus, and replies:
                                 proposes ResolveLock             <-----  committed at T, rolled back, or alive
                                 repeats the scan until it finds none
                    <-------     reports the region as cleared up to S
    all regions cleared:
    collect below S ------->  3. proposes GcRequest(S, from a key, limit), again and again until the end of the region

Step 3 must wait for all regions: the commit record of a primary key can be the only proof that a lock in another region
belongs to a committed transaction.

Independently of the safe point, the leader also looks for locks whose time to live has passed, because their client has
probably failed. Readers resolve locks on the keys that they read, so this search is for locks on keys that no client
reads.

If something fails:

- A message is lost: the leader repeats the request after some seconds and sends it to the manifest of another
  store. All steps are idempotent.
- The leader changes or restarts: progress of collection is part of the replicated state (nokv.mvcc.gc), so the
  next leader continues where the old one stopped. The next leader starts the scans for locks again.

Modules: `collector` has steps 1 and 3 and decides which region is next, `lock_cleanup` has step 2 and expired locks,
`lock_age` measures the age of the oldest lock for the metrics. Which records may be removed is decided in
`nokv.mvcc.gc`.
"""
