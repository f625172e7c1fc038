"""Multi-version transactions: Percolator's two-phase commit, one-phase commit, atomic operations, garbage collection.

The functions of this package are pure: they take an engine, a decoded request and, where the request needs
one, a commit timestamp that the region's leader assigned, read and write the engine, and return a reply or
an error. Every replica calls these functions when it applies a Raft entry, in log order. So the functions must give the
same result on all replicas: they use no clock, no randomness, no hash order and no configuration of the node.

Vocabulary
----------
- *timestamp*: 64 bits with physical milliseconds and a logical counter, issued by the cluster's timestamp oracle. A
  transaction has a `start_ts`, which is both its snapshot and its id. A committed transaction also has a `commit_ts`,
  and reads at or above it see the transaction's writes.
- *version*: a committed PUT or DELETE of a key. A committed LOCK is not a version: it changes no value, but it counts
  as a commit for conflicts.
- *lock*: a prewritten change whose transaction is undecided. One key of each transaction is its *primary*. The
  transaction is committed if and only if the commit record of the primary exists.
- *outcome* of a transaction on a key: its commit timestamp, "rolled back", or undecided.
- *expiry* of a version: a physical time of the oracle, fixed at commit. Reads at or after the expiry find no value
  (reader.py). An expired version still conflicts with writes, and the value that it replaced never becomes visible
  again.
- *blind write*: the writer has read nothing. So a newer version does not conflict with a blind write, and the write
  gets a higher commit_ts than that version.
- *safe point*: the lowest timestamp at which reads are allowed. Garbage collection uses a safe point only after all
  locks that could commit below it are resolved.

Where the records are (bytes in records/encoding.py, keys in nokv.storage.keys)
-------------------------------------------------------------------------------
    LOCK     key                the lock; a key has at most one
    WRITE    key, commit_ts     the commit record: kind, start_ts, and the value if it has at most 255 bytes
    DEFAULT  key, start_ts      the transaction record: a long value; or a rollback record; or, for a write that was
                                committed above newer commits, its commit_ts

Invariants
----------
1. Commit records of a key are added in ascending order of commit_ts. (While a key is locked, no other transaction
   commits it. A prewrite requires that the newest commit is at or below its start_ts, and its transaction commits above
   start_ts. All other writes commit above the newest commit.)
2. If a transaction found no commit above its start_ts, its own commit is the first above start_ts, so one seek shows
   whether it committed. A blind write that found newer commits stores its commit_ts in a RAISED record at (key,
   start_ts), so one get shows whether it committed.
3. Rollback records are at (key, start_ts) in DEFAULT, where no commit record can be. So a rollback record and another
   transaction's commit record with the same timestamp are two records, and neither can overwrite the other.
4. A committed LOCK stores the commit_ts of the newest version below it. So a read never walks over versions: it needs
   one lock lookup, one seek, at most one jump from a LOCK to that version, and at most one fetch of a long value,
   however long the history of the key is.
5. A refused request changes nothing: everything is checked before anything is written. There is one exception: if a
   late duplicate could succeed, a final refusal leaves a record, so that the duplicate is refused too. Blind writes,
   failed conditions and failed updates leave a rollback record (one_phase.py). An atomic operation leaves a rollback
   record, or a record of the version that it has read (atomic.py).
6. Each write takes effect exactly once: it is identified by (key, start_ts), and a repeated request finds the outcome
   of the first one.

Percolator and TiKV keep rollback records among the commit records. In the format of Percolator and TiKV, a rollback and
a commit can have the same key and must be merged, and a key whose transactions keep failing gets a long series of
rollback records that every reader steps over until collection: 10,000 of them cost a read about 10 ms. NoKV avoids both
problems, because its rollback records are separate from the commit records. Separate records cost one more lookup for
each write, which takes about a microsecond. `tests/server/mvcc/test_cost.py` counts the engine calls.

Example: a transaction in two phases
------------------------------------
A transaction writes two keys in two regions, a (the primary) and b. The start_ts of the transaction is 10.

    client -> region of a   Prewrite a=1, primary a    LOCK a: PUT, primary a, @10
    client -> region of b   Prewrite b=2, primary a    LOCK b: PUT, primary a, @10
    client -> oracle        commit_ts = 20             taken after the last prewrite. A reader at 15 has either met the
                                                       lock or was answered before it, and 20 is above 15
    client -> region of a   Commit a @10 -> 20         WRITE a@20: PUT 1 by 10; LOCK a removed: *this is the commit*
    client -> region of b   Commit b @10 -> 20         WRITE b@20: PUT 2 by 10; LOCK b removed. The client may report
                                                       success before this step, because nothing can undo the commit

Suppose that the client crashes before the last step. A reader of b at 30 meets the lock: KeyIsLocked(primary a, @10).
The reader asks the region of a: CheckTxnStatus(a, @10). The region of a has no lock, but a commit of the transaction
that began at 10, so it answers "committed at 20". The reader resolves b with commit_ts 20 and continues.

Suppose that the client crashed before `Commit a`. In this case the status check finds the lock on a. The transaction
counts as alive until the lock's TTL (which heartbeats extend) has passed in the oracle's physical time. After that, a
is rolled back and gets a rollback record, and then b. A late `Commit a` finds the rollback record and fails with
RolledBack.

A reader need not wait for a live transaction: CheckTxnStatus raises the lock's `min_commit_ts` above the reader's
timestamp. The transaction then commits above the reader, so the reader may read the version beneath the lock. Only
locks that were prewritten with a min_commit_ts can be raised, because only the clients that wrote such locks expect
CommitTsTooLow and fetch a newer timestamp.

One-phase commit, and why its timestamp is safe
-----------------------------------------------
A transaction within one region needs no locks: one log entry checks and writes. The region's leader assigns the commit
timestamp when it proposes the entry:

    commit_ts > start_ts               as for every transaction
    commit_ts > every read timestamp   so no answered read changes. A footprint names the timestamp at which a request
                                       reads, for writes too. A new leader does not know the reads of its predecessors,
                                       so it begins with a fresh timestamp from the oracle
    commit_ts < every future           so a transaction that starts after the reply sees the write, and no
    timestamp of the oracle            timestamp of the oracle can be equal to it (proto.ids.TS_STEP)

The start_ts of a write may be seconds old, so `start_ts + 1` would date the commit to a time before the write arrived.
Therefore the leader also commits the write above a timestamp that it has requested after the write arrived
(nokv.workers.timestamps.write_timestamps).

A conflict (a commit above start_ts) refuses the request, unless it is blind. All mutations of a blind request are
committed at max(commit_ts, newest commit + 1), as long as the result is at most `ts_limit`. Up to `ts_limit`, the
leader guarantees that the commit stays below every future timestamp of the oracle. Two more rules handle duplicates: a
request that finds its own commit on all keys returns it and writes nothing; a request that finds its commit on only
some keys, or a rollback record on any key, is refused.

Transactions over several regions: the primary's region decides
---------------------------------------------------------------
A transaction over n regions needs locks in only n - 1 of them. The region of the primary comes last, and it checks and
commits in one step (Gray's "last agent" optimisation):

    client -> region of b   Prewrite b=2, with         LOCK b, min_commit_ts 16: above every read timestamp there
                            assign_min_commit_ts
    client -> region of a   OnePhase a=1, at least 16  WRITE a@18: *this is the commit*. 18 is above every read
                                                       timestamp in both regions, and below every future timestamp
    leader -> region of b   Commit b @10 -> 18         WRITE b@18, with the next log entry
                                                       (nokv.workers.transactions.secondaries)

A one-phase commit saves one request and the timestamp from the oracle. A reader that meets the lock on b asks the
region of a as usual. The region of a either has a commit record, or writes a rollback record so that the commit must
fail. But the primary has no lock whose TTL heartbeats could extend. So if the one-phase commit has to wait for the lock
of another transaction, the client switches to two phases.

A conflict of a request that is not blind is final even without a rollback record. The conflict is caused by a commit
above start_ts, and every duplicate of the request meets that commit too. Garbage collection can remove the commit only
after the safe point has passed start_ts, and duplicates then fail with SnapshotTooOld. Three refusals are not final.
After KeyIsLocked, the same request may succeed later, so a caller that gives up rolls its keys back first. After
CommitTsTooLow, the request needs a new timestamp. After LimitExceeded for REFRESH_LIMIT, the client commits in two
phases.

A client that does not know the outcome of a one-phase write cannot always repeat it: after a split, one request no
longer covers the keys. Instead, the client sends CheckTxnStatus for any of the keys, with rollback_if_not_exist.
CheckTxnStatus returns the commit timestamp, or writes a rollback record, which ensures that the write never happens.
The client must not prewrite the keys before this request.

Atomic operations (atomic.py) follow the same rules. An operation without effect (a failed comparison, a value of the
wrong type) leaves a record that names the version it read, so that a repetition gets the same answer.

A repeated commit
-----------------
A refusal may roll back a transaction whose reads are still valid, for example if a lease has ended or an assumed value
was wrong. The client then repeats the commit with start_ts - 1 (proto.ids.repeated_start_ts). This start_ts does not
come from the oracle, so another transaction may have committed at exactly this timestamp. That is safe:

- No other transaction has the same id, because the oracle has issued the original start_ts only to this transaction.
- The snapshot is the same, because nothing commits at the original start_ts. After a further repetition, a commit
  between the new and the original start_ts counts as newer. So the lower start_ts can add a conflict, but cannot hide
  one.
- A commit at the new start_ts belongs to the snapshot. Invariants 1 and 2 concern only the commits above start_ts.
- The transaction's records in DEFAULT cannot overwrite that commit (invariant 3).

Serializable transactions, and why a refresh is enough
------------------------------------------------------
A *step* is a timestamp of the oracle and the 15 values that follow it (proto.ids.start_of_step). The oracle issues only
the first value of a step, and one-phase commits use the other values.

A transaction reads at start_ts and writes at commit_ts. If everything that it has read is still the same at commit_ts,
the result is as if the whole transaction had run at commit_ts. The *refresh* (refresh.py) confirms this, in one of two
ways:

- Between the two phases, when all keys are locked and commit_ts has come from the oracle. The refresh is a snapshot
  read at commit_ts. So it meets the lock or the commit of every writer at or below commit_ts, and later writers commit
  above it.
- In the log entry of a one-phase commit (one_phase.py). Several such commits may fall into one step, and an update may
  raise the commit timestamp when the entry is applied. So the leader guarantees an order only between steps: later
  writes of the region commit in the same step or in a later one.

Transactions are serialized in the order of the steps in which they commit. Within a step, the two-phase commit at its
first timestamp comes first, and then the one-phase commits in the order in which their deciding entries were applied.
Every dependency follows this order:

- B reads what A has written. So A has committed at or below B's snapshot, and B commits above it. The snapshot is the
  first value of a step, which no one-phase commit uses. So if A has committed in one phase, A is in an earlier step
  than B. Otherwise A is in an earlier step too, or comes first in B's step.
- B overwrites or updates what A has written. B commits above A, and is decided after A.
- B overwrites what A has read. A's refresh has found neither B's commit nor a lock with which B could commit in A's
  step or earlier. So B either commits in a later step than A, or commits in the same step and was decided after A.

A snapshot at a timestamp of the oracle sees all earlier steps and nothing else, so read-only transactions need no
refresh. A transaction that begins after a reply is in a later step, so the order agrees with real time.

Updates
-------
An *update* (proto.updates) is an atomic operation inside a transaction. Like a blind write, it does not conflict with
newer commits, and leaves a RAISED record if there are any. It is evaluated in the entry of a one-phase commit, or else
when its key is locked (two_phase/prewrite_updates.py). Its time to live applies only if the key has no value.

What is left out, and why
-------------------------
- Pessimistic locks: each needs a log entry. Contended transactions queue in the leader's memory instead
  (nokv.workers.waiting.wait_queues).
- Async commit, in which a transaction is committed as soon as all its locks are written: it saves one more round trip,
  but adds a second definition of "committed", and a reader has to ask for every lock before it knows the outcome. Older
  clients would roll back the expired primary of a committed transaction.
- Collapsing rollback records: TiKV does this to keep runs of such records short. In NoKV, reads never meet rollback
  records.
- Read locks or a table of read timestamps for each key: every read would pay for them, also at the default level.
- Raw keys without versions.

Files
-----
    evaluate       entry point: evaluates one request
    footprint      the keys, timestamps and cost of a request
    validate       checks of a request that need no data
    limits         limits per node, and limits that must be equal on all replicas
    records        bytes of locks, commit records and transaction records
    key_state      state of one key: lock, newest commit, outcome of a transaction
    runs           the same for many keys in one pass, and their commit
    reader, scan   reads of single keys and of ranges
    checked_scan   the scan of backups, which begins each page with checked blocks of records
    count          the number of keys in a range
    scan_index     lets scans skip deleted and expired keys
    watch          reads of the changes between two timestamps
    two_phase      the steps of two-phase commit: prewrite, commit, rollback, resolve, txn_status
    refresh        checks that the reads of a serializable transaction are unchanged
    conditions     checks the conditions of a commit
    lookup         reads keys, a page, and the keys that the page names
    one_phase, atomic, sequence, delete_range    writes that are committed by one log entry
    gc             garbage collection, and a region's safe point
    garbage        from which safe point on a key has garbage
"""
