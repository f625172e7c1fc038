"""The storage engine on LMDB.

- `engine`        the engine: one transaction that stays open between checkpoints
- `reads`         reads of a transaction that verify their results
- `writes`        writes to the open transaction, and reports each change
- `reader`        reads the environment of a stopped node, without changing it
- `blocks`        reads many adjacent records with all checks, for copies, scrubs and backups
- `read_ahead`    lets the kernel read ahead for scans, but not for point reads
- `page_filling`  lets ascending keys fill their pages
- `page_bound`    bounds the disk space that a commit needs
- `compaction`    copies the engine into a smaller file while it is in use
- `holes`         lends free pages to the file system, so that a compaction fits on a full disk
- `lock_file`     allocates LMDB's lock file, and keeps LMDB from trusting an outdated one
- `file_format/`  parses, checks and salvages the pages of the data file, without LMDB
"""
