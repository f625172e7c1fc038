"""Keeps a copy of the last synced head of an LMDB file, which is restored after a crash. If LMDB syncs its commits, the
owner has to wait for the disk. So commits are written first, and synced while the next transaction is open. After a
crash, a commit that was written only partly must be undone.

The head is the file's two meta pages, which point to the two newest states. A commit overwrites one meta page, and
otherwise writes only pages that neither state uses (copy on write). So writing back an old head restores its state, as
long as there was at most one commit since. The head is kept in a file next to LMDB's own.

- At most one commit is newer than the kept head.
- The head is written back before any process opens the environment, and never while one writes to it.
- The file keeps its size, so that it can be written on a full disk.

Grammar (integers big-endian)::

    file := copy copy                             written and synced one after the other: one of them is always valid
    copy := u32(crc32c of the pages) pages pad    three pages long, so that no sector has parts of both
          | zeros                                 no head is kept
"""

import os
from pathlib import Path
from typing import Final

from google_crc32c import extend

from nokv.storage.disk import raise_os_error, replace_file
from nokv.storage.engine import REJOIN_REMEDY, CorruptionError, StorageError
from nokv.storage.lmdb_engine.file_format.file_check import ACCESS_REMEDY, check_file
from nokv.system import files
from nokv.system.paths import is_missing

HEAD_FILE: Final = "head"
PAGES: Final = 2
_CHECKSUM_BYTES: Final = 4


def keep_head(directory: Path, data_fd: int, page_bytes: int) -> None:
    """Save a copy of the data file's head. The whole data file must be durable. Raises StorageError."""
    try:
        head = os.pread(data_fd, PAGES * page_bytes, 0)
    except OSError as error:
        raise StorageError(f"reading the head of {directory}: {error.strerror}") from error
    _write(directory, extend(0, head).to_bytes(_CHECKSUM_BYTES) + head, page_bytes)


def forget_head(directory: Path, page_bytes: int) -> None:
    """Discard the kept head, so that other programs may write to the data file. All commits must be durable, and this
    process must not write any more. Raises StorageError."""
    _write(directory, b"", page_bytes)


def restore_head(directory: Path, data_file: Path) -> None:
    """Undo the newest commit of the data file, unless that commit is known to be durable.

    REQUIRES: no process writes to the environment, and the caller is inside `own_lock_file`.

    Raises:
        CorruptionError: both copies of the kept head are damaged, or the data file is.
        StorageError: the disk failed, or cannot be written.
    """
    head = head_to_restore(directory, data_file)
    check_file(data_file, head)
    if not head:
        return
    try:
        with open(data_file, "r+b", buffering=0) as file:
            file.write(head)
            files.sync_data(file.fileno())
    except OSError as error:
        raise StorageError(f"returning {data_file} to its last durable state: {error.strerror}") from error


def head_to_restore(directory: Path, data_file: Path) -> bytes:
    """The head that `restore_head` writes back, or b"" if the newest commit is durable. Raises as `restore_head`."""
    try:
        kept = (directory / HEAD_FILE).read_bytes()
        copies = kept[: len(kept) // 2], kept[len(kept) // 2 :]
        head = _whole(copies[0]) or _whole(copies[1])
        if not head:
            if not all(map(any, copies)):
                return b""  # a copy of zeros means that no head is kept, even if a crash has torn the other copy
            raise CorruptionError(f"{directory / HEAD_FILE} fails its checksums; {REJOIN_REMEDY}")
        with open(data_file, "rb") as file:
            found = file.read(len(head))
    except FileNotFoundError:
        return b""
    except OSError as error:
        raise StorageError(
            f"{error.filename or data_file} cannot be read: {error.strerror}; {ACCESS_REMEDY}"
        ) from error
    page_bytes = len(head) // PAGES
    changed = [found[at : at + page_bytes] != head[at : at + page_bytes] for at in (0, page_bytes)]
    # The engine makes at most one commit after the kept head, which changes one page. If both pages differ, another
    # program has written to the file, and its commits must not be undone.
    return head if any(changed) and not all(changed) else b""


def _whole(copy: bytes) -> bytes:
    """The pages of a copy, b"" if its checksum is wrong."""
    head = copy[_CHECKSUM_BYTES : _CHECKSUM_BYTES + len(copy) // (PAGES + 1) * PAGES]
    return head if head and extend(0, head).to_bytes(_CHECKSUM_BYTES) == copy[:_CHECKSUM_BYTES] else b""


def _write(directory: Path, copy: bytes, page_bytes: int) -> None:
    path = directory / HEAD_FILE
    copy = copy.ljust((PAGES + 1) * page_bytes, b"\0")
    if is_missing(path):
        replace_file(path, copy + copy)
        return
    try:
        with open(path, "r+b", buffering=0) as file:
            for at in (0, len(copy)):
                written = os.pwrite(file.fileno(), copy, at)
                if written != len(copy):
                    raise StorageError(f"writing {path}: only {written} of {len(copy)} bytes were written")
                files.sync_data(file.fileno())
    except OSError as error:
        raise_os_error(error, f"writing {path}")
