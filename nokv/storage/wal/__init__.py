"""The write-ahead log that all Raft groups of a worker share. With one log, all groups need only one write and one
sync.

- `log`          appends, flushes, syncs and replays records
- `records`      the binary format of records
- `segments`     the files of the log, and how a torn tail is distinguished from damage
- `place`        the position of a record
- `groups`       the positions of each group's live records
- `reclaimer`    removes old segments
- `entry_cache`  keeps recent entries in memory
- `check`        verifies the segments of a log that is in use
- `salvage`      reads the intact records of a damaged log, for a backup
"""
