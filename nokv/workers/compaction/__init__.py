"""Returns disk space to the file system: a worker replaces its data file by a smaller one, and truncates idle logs.

    policy.py      when a compaction is worth its cost
    commands.py    compactions that operators have requested
    idle_logs.py   log entries that all replicas have
    turn.py        lets one worker of a node compact at a time

nokv.workers.compactor runs these parts in the loop.

nokv.storage.lmdb_engine.compaction copies the file, and explains why a crash at any step loses nothing. A compaction
changes no record, so other replicas and group 0 know nothing of it.
"""
