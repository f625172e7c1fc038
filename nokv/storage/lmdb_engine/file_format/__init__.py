"""The format of LMDB's data file, which this package parses, checks and salvages without LMDB. LMDB trusts its file, so
a damaged page can crash the process.

Other code imports only from this module, and the package imports nothing from the engine above it.

The format:

- `pages`           reads and validates single pages
- `free_list`       reads the list of free pages
- `checksums`       the stored format of values
- `head`            keeps the meta pages, and undoes a commit that a crash has left incomplete

Checks:

- `file_check`      refuses a damaged file before it is mapped
- `tree_check`      checks all pages of a file, at rest or in use
- `checked_tree`    checks pages by key, such as those that a backup or the copy of a replica passes
- `borrowed_pages`  lets such a check leave the page cache as it was
- `guard`           keeps LMDB away from the damaged pages of a file that must stay in use

Reads without LMDB:

- `salvage`         reads the intact records of a damaged file
- `tree_sample`     estimates the sizes of key ranges from a few pages, and prefetches long values
"""

from nokv.storage.lmdb_engine.file_format.borrowed_pages import BorrowedPages
from nokv.storage.lmdb_engine.file_format.checked_tree import CheckedTree
from nokv.storage.lmdb_engine.file_format.checksums import (
    CHECKSUM_BYTES,
    RESIDUE,
    SEEDS,
    misplaced,
    seal,
    seal_all,
    unseal,
    verify_all,
)
from nokv.storage.lmdb_engine.file_format.file_check import ACCESS_REMEDY, check_file
from nokv.storage.lmdb_engine.file_format.free_list import FreePages, Run
from nokv.storage.lmdb_engine.file_format.guard import GuardedTransaction
from nokv.storage.lmdb_engine.file_format.head import forget_head, head_to_restore, keep_head, restore_head
from nokv.storage.lmdb_engine.file_format.pages import (
    DATA_FILE,
    NODE_HEADER_BYTES,
    PAGE_HEADER_BYTES,
    OtherLayoutError,
    Pages,
    database_name,
    parse_tree,
)
from nokv.storage.lmdb_engine.file_format.salvage import Gap, SalvageReader
from nokv.storage.lmdb_engine.file_format.tree_check import check_at_rest, check_in_use
from nokv.storage.lmdb_engine.file_format.tree_sample import PAGE_FILL, prefetch_value, sample_tree

__all__ = [
    "ACCESS_REMEDY",
    "CHECKSUM_BYTES",
    "DATA_FILE",
    "NODE_HEADER_BYTES",
    "PAGE_FILL",
    "PAGE_HEADER_BYTES",
    "RESIDUE",
    "SEEDS",
    "BorrowedPages",
    "CheckedTree",
    "FreePages",
    "Gap",
    "GuardedTransaction",
    "OtherLayoutError",
    "Pages",
    "Run",
    "SalvageReader",
    "check_at_rest",
    "check_file",
    "check_in_use",
    "database_name",
    "forget_head",
    "head_to_restore",
    "keep_head",
    "misplaced",
    "parse_tree",
    "prefetch_value",
    "restore_head",
    "sample_tree",
    "seal",
    "seal_all",
    "unseal",
    "verify_all",
]
