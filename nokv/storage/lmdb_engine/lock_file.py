"""Prepares LMDB's lock file before an environment is opened.

LMDB maps the file without allocating it, so a full disk would kill the process with SIGBUS. The file also has the
number of the last transaction, which LMDB trusts while any process has the file open. That number is wrong after a
commit was undone (file_format/head.py), or after a crash while the data file was replaced (compaction.py).
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

LOCK_FILE: Final = "lock.mdb"
SLOT_BYTES: Final = 64
HEADER_BYTES: Final = 2 * SLOT_BYTES


@contextmanager
def own_lock_file(path: Path, readers_max: int, *, is_outdated: bool = False) -> Iterator[None]:
    """Hold an allocated lock file, so that an environment that is opened in the block initialises it anew. Close that
    environment in the block too, because its end releases all locks of this process on the file.

    An existing file keeps its blocks, which a full disk may not give back. If a tool has the file open, it stays as it
    is, unless it `is_outdated`.

    Raises:
        OSError: the disk failed, or is full.
    """
    with ExitStack() as stack:
        while True:
            file = stack.enter_context(open(os.open(path, os.O_RDWR | os.O_CREAT, 0o644), "r+b"))
            try:
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1)  # LMDB locks the first byte
            except BlockingIOError, PermissionError:
                if not is_outdated:
                    break
                path.unlink()
            else:
                file.write(bytes(HEADER_BYTES + readers_max * SLOT_BYTES))
                file.flush()
                break
        yield
