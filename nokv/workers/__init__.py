"""Worker processes: each one runs the replicas of a part of its store's regions.

A worker has one write-ahead log and one LMDB environment for all its replicas. Workers share no memory with each other.
All messages from clients, other stores and the manifest of its node arrive through the node's routers. Messages to
other stores leave the worker directly, without a router.

The main classes, from the outside to the inside:

    Loop (loop.py)                      event loop: sockets, timers, log syncs, checkpoints
      Worker (worker.py)                clients, assignment, garbage collection, reports; the manifest has its own core
        RegionHost (region_host.py)     what data regions need: hibernation and region changes; it extends
        ReplicaHost (replica_host.py)   what every Raft group needs: ticks, syncs, snapshots, checkpoints
          Replica (replica/replica.py)  one member of a Raft group

The loop owns the sockets, clocks and threads. All other classes take the time, messages, an engine and a log, and
return Effects (base/effects.py). The simulator runs the same objects. Four files have the rules that all parts share:

    worker_state.py                     disk space, damage, shutdown and data format of the worker
    replica/states.py                   the states of a replica, and what ends each one
    base/checkpoint.py                  the phases of a checkpoint, and what may run in each one
    region_changes/coordinator.py       which changes of a region exclude each other

The loop handles all messages that have arrived in one pass:

    1. receive   Admission checks the requests of clients and gives them to their replicas. Raft messages go to the Raft
                 node of their replica.
    2. propose   Each replica batches its queued writes into a few log entries (replica/proposals.py). Stamped writes
                 first wait for a timestamp of the oracle (timestamps/).
    3. collect   Each Raft node returns its new records and messages.
    4. flush     The records of all replicas are written to the log at once. A helper thread syncs the log.
    5. send      Messages that do not depend on the sync are sent now, such as a leader's entries for its followers
                 (Raft thesis 10.2.1).
    6. apply     Committed entries are applied to the open transaction of the engine, and their clients get an answer.
    7. read      Reads are answered if the leader lease or a ReadIndex round proves that the state is recent enough.
    8. flush and send again, if applying has produced records or messages.

Votes, vote requests and acknowledgements of entries wait until the log is synced (replica/pending_sync.py). Messages
that wait for the log are sent in the pass after the sync. So a put on a leader takes this path:

    client -> admission -> timestamp -> proposals -> Raft -> log ----> synced ---> committed -> applied -> reply
                                                        \\-> followers -> acknowledged -/

From time to time the loop commits the open transaction as a checkpoint. After a crash, the log is replayed from the
last checkpoint.

The layers, from the lowest to the highest. Each imports only those before it:

    base/               effects, checkpoints, background jobs and counters
    environment.py      the loop's interface to the machine: clocks, wake-ups and syncs
    process_setup.py    opens the files of the process
    transport/          which Raft messages leave when, and the connections to routers and other stores
    fairness/           the order in which the requests of several clients are admitted
    damage/             what a worker does when its files fail a check
    worker_state.py     see above
    state/              the state machine and the stored records of a replica
    replica/            proposals, reads and the lease of one replica
    waiting/            clients that wait for a key or for a change
    timestamps/         timestamps from the oracle
    snapshots/          snapshots for replicas whose log entries are already truncated
    hibernation/        idle replicas get no ticks and send nothing; one heartbeat for all groups replaces theirs
    leader_eviction.py  moves leaderships away from a bad disk or network
    replica_host.py     see above
    metrics/            loads and sizes of regions
    compaction/         when to return the free space of the data file and of idle logs
    region_changes/     splits, merges, changes of members, and moves of replicas between the workers of a store
    region_host.py      see above
    gc/                 garbage collection of old versions and abandoned locks
    scrub/              checks of all files, and comparisons of replicas
    transactions/       the coordinator of small commits, commits of secondaries, leases on values, and limits of locks
    policies/           the rules of admission for disk space, timestamps and contended keys
    admission.py        checks the requests of clients
    status_report.py    collects the state of the worker for its status file
    worker.py           see above
    compactor.py        runs the compactions
    loop.py             see above

Background work takes part in a pass only while it has something to do (base/jobs.py). Snapshots, moves, compactions
and deletions of replicas yield to requests (base/pacing.py).

All modules of this package follow these rules:

- Each request gets exactly one answer: a result, a typed refusal, or OutcomeUnknown if the leadership is lost or the
  deadline passes.
- A replica answers a client from an applied entry only if the replica itself proposed the entry after its last start.
"""
