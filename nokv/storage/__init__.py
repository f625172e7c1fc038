"""Storage of a worker: the data on its disk, and what is guaranteed after a crash.

A worker keeps a log and an engine in its directory. The **log** receives the Raft entries and hard states of all
groups, with one write and one sync for each pass of the worker's loop. Nothing is acknowledged before that sync. The
**engine** contains the applied state. Its write transaction stays open over many passes, and a **checkpoint** commits
it. After a crash the engine is exactly at some earlier applied index, and the log replays the rest. So the log may drop
an entry only when a checkpoint contains it.

    proposals ──► RaftLog.append ─► Wal buffer ─► flush ─► sync ──► acknowledgements
                                                                       │
    committed entries ──► Engine.put/delete ─► ... ─► checkpoint ──► RaftLog.compact ──► LogReclaimer.step

Files:

- `engine`           the interface of engines, the column families, and all errors of this package
- `lmdb_engine/`     the engine on LMDB. No other code imports lmdb
- `memory_engine`    the engine in memory, for `nokv.testing` and the simulator
- `overlay_engine`   changes in memory on top of a database, for tools that must not change it
- `keys`             the format of all keys in an engine
- `sizes/`           the size and the middle of any key range of an engine
- `disk`             the interface between the log and a directory, and its implementation on files
- `wal/`             the log that all groups of a worker share
- `raft_log`         the log of one group
- `snapshot`         reads a region's state in chunks, and installs received chunks
- `crashes`          counts native crashes, which start a check of the data file
- `datadir`          the data directory: lock, format version, owner
- `damage`           records damage that ends a process, to prevent a restart loop
- `worker_files`     replaces the damaged files of a worker by an empty log and engine

Errors: a full disk raises OutOfSpaceError; the data that were not written are kept, and the write can be repeated.
Damaged data raise CorruptionError, which names the place and the remedy; they are never returned. Any other failure
raises StorageError, and the log or engine refuses further work, because the state of the disk is unknown.

Not guaranteed: the log alone cannot detect that its end was cut off, because a crash leaves the same state.
`RaftLog.check_applied` detects the loss if the engine has applied entries that the log lacks. A read cannot notice that
whole records are missing from the engine's tree. `Engine.check_file` detects such a loss.
"""
