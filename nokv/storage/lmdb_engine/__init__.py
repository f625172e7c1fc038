"""The storage engine on LMDB.

- `blocks`      reads many adjacent records with all checks, for copies, scrubs and backups
- `borrowed_pages` lets such a read leave the page cache as it was
- `checked_tree` checks pages by key, such as those that a backup or the copy of a replica passes
- `checksums`   the stored format of values
- `compaction`  copies the engine into a smaller file while it is in use
- `engine`      the engine: one transaction that stays open between checkpoints
- `file_check`  refuses a damaged file before it is mapped
- `guard`       keeps LMDB away from the damaged pages of a file that must stay in use
- `head`        undoes a commit that a crash has left incomplete
- `holes`       lends free pages to the file system, so that a compaction fits on a full disk
- `lock_file`   allocates LMDB's lock file, and keeps LMDB from trusting an outdated one
- `page_filling` lets ascending keys fill their pages
- `page_bound`  bounds the disk space that a commit needs
- `pages`       reads and validates single pages without LMDB
- `read_ahead`  lets the kernel read ahead for scans, but not for point reads
- `reads`       reads of a transaction that verify their results
- `reader`      reads the environment of a stopped node, without changing it
- `salvage`     reads the intact records of a damaged file, without LMDB
- `tree_check`  checks all pages of a file, at rest or in use
- `tree_sample` estimates the sizes of key ranges from a few pages of the file, and prefetches long values
"""
