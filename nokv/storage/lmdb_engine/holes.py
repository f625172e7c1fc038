"""Lends the free pages of an LMDB file to the file system, by punching holes into the file. Deleting keys frees pages
only inside the file. So on a full disk, these pages are the only space for the new file of a compaction.

Only pages that LMDB itself would overwrite in its next commit are punched: those beyond the last used page, and those
in its list of free pages that no reader can see. LMDB never reads them. The caller ensures that the newest commit is
durable, and that nothing is written to the file during a step.

A commit into a hole needs disk space. So holes last only until the compaction ends: the file is then deleted, or
`fill_holes` allocates them again.

The list of free pages is a B+tree like the others (pages.py), whose root is in the meta page (file_check.py)::

    key      := u64(the transaction that has freed the pages, or an earlier one)
    value    := u64(count) u64(page)*         descending; in the leaf, or in overflow pages if the node has flag 1
"""

import os
import struct
from collections.abc import Iterator
from threading import Event
from time import monotonic
from typing import Final

from nokv.storage.engine import StorageError
from nokv.storage.lmdb_engine.file_check import MAGIC
from nokv.storage.lmdb_engine.pages import BRANCH, IN_OVERFLOW, LEAF, OVERFLOW, PAGE
from nokv.system import files

STEP_S: Final = 0.001
"""Time after which a step ends."""
CHUNK_BYTES: Final = 4 << 20
"""Most bytes that one system call frees or allocates. XFS demands free space for the whole range of an allocation, even
if the range is already allocated."""

_META: Final = struct.Struct("<16xII16x6xH32xQ48xQQ")
"""Magic, version, depth and root of the list of free pages, last page, transaction."""
_NODE: Final = struct.Struct("<IHHQ")
_PUNCH: Final = files.PUNCH_HOLE | files.KEEP_SIZE
_END: Final = 1 << 64

Run = tuple[int, int, int]
"""Adjacent free pages: the key of the record that lists them, the first page, and the number of pages."""


class FreePages:
    """The free pages of the state after `transaction`, which must be the newest one.

    Raises:
        ValueError, struct.error: the file has another format, or is damaged. The iterators raise the same errors.
    """

    def __init__(self, fd: int, page_bytes: int, transaction: int) -> None:
        self._fd: Final = fd
        self._page_bytes: Final = page_bytes
        head = os.pread(fd, _META.size, transaction % 2 * page_bytes)
        magic, version, depth, root, last_page, found = _META.unpack(head)
        if (magic, version, found) != (MAGIC, 1, transaction):
            raise ValueError("the file does not have the format of LMDB 0.9")
        self._depth: Final[int] = depth
        self._root: Final[int] = root
        self.last_page: Final[int] = last_page

    def runs(self, key_max: int) -> Iterator[Run]:
        """Yield the series of adjacent free pages that the free list has up to a key, in descending order."""
        for key, pages in self._records(self._root, self._depth, key_max):
            first = _END
            count = 0
            for page in pages:
                if not 2 <= page < min(first, self.last_page + 1):
                    raise ValueError(f"page {page} cannot be free")
                if count and (page != first - 1 or count * self._page_bytes >= CHUNK_BYTES):
                    yield key, first, count
                    count = 0
                first = page
                count = count + 1
            if count:
                yield key, first, count

    def _records(self, number: int, height: int, key_max: int) -> Iterator[tuple[int, tuple[int, ...]]]:
        if not height:
            return
        page = self._read(number, LEAF if height == 1 else BRANCH, self._page_bytes)
        nodes = (PAGE.unpack_from(page)[2] - PAGE.size) // 2
        offsets: tuple[int, ...] = struct.unpack_from(f"<{nodes}H", page, PAGE.size)
        for offset in reversed(offsets):
            low, high, key_bytes, key = _NODE.unpack_from(page + bytes(8), offset)
            if height > 1:
                if offset == offsets[0] or key <= key_max:
                    yield from self._records(high << 32 | low, height - 1, key_max)
            elif key_bytes != 8:
                raise ValueError(f"page {number} is not a page of the list of free pages")
            elif key <= key_max:
                value = page[offset + _NODE.size :]
                if high & IN_OVERFLOW:
                    value = self._read(int.from_bytes(value[:8], "little"), OVERFLOW, PAGE.size + low)[PAGE.size :]
                yield key, struct.unpack_from(f"<{int.from_bytes(value[:8], 'little')}Q", value[:low], 8)

    def _read(self, number: int, flag: int, size_bytes: int) -> bytes:
        data = os.pread(self._fd, size_bytes, number * self._page_bytes) if number <= self.last_page else b""
        found, flags, _end = PAGE.unpack_from(data)
        if found != number or not flags & flag:
            raise ValueError(f"page {number} is not a page of the list of free pages")
        return data


class HolePuncher:
    """One sweep over the free pages of a file. It begins with those that LMDB would use last."""

    def __init__(self, fd: int, page_bytes: int) -> None:
        self._fd: Final = fd
        self._page_bytes: Final = page_bytes
        self.has_punched = False
        self._state = (0, 0)
        self._runs: Iterator[Run] = iter(())
        self._done = (_END, os.fstat(fd).st_size // page_bytes)
        """The key and first page of the last `Run` that was punched. The unused pages at the end of the file count as a
        record with the key _END."""

    def step(self, transaction: int, oldest: int) -> bool:
        """Punch the next holes. Returns False if no free pages are left.

        Args:
            transaction: the newest commit.
            oldest: the oldest commit that is being read, or `transaction`.

        Raises:
            StorageError: the file system cannot punch holes, or the list of free pages cannot be read.
        """
        until = monotonic() + STEP_S
        try:
            if self._state != (transaction, oldest):  # a commit reuses free pages, so read the list again
                self._state = transaction, oldest
                self._runs = self._runs_of(FreePages(self._fd, self._page_bytes, transaction), oldest)
            for key, first, count in self._runs:
                if (key, first) < self._done:
                    files.fallocate(self._fd, _PUNCH, first * self._page_bytes, count * self._page_bytes)
                    self._done = (key, first)
                    self.has_punched = True
                    if monotonic() >= until:
                        return True
        except (OSError, ValueError, struct.error) as error:
            raise StorageError(f"the free pages of the data file cannot be released: {error}") from error
        return False

    def _runs_of(self, free: FreePages, oldest: int) -> Iterator[Run]:
        key, end = self._done
        while key == _END and (count := min(end - free.last_page - 1, CHUNK_BYTES // self._page_bytes)) > 0:
            end -= count
            yield _END, end, count
        yield from free.runs(min(key, oldest - 1))


def fill_holes(fd: int, file_bytes: int, stop: Event) -> bool:
    """Allocate a file in small steps, while it may be written.

    Returns False if `stop` was set, or if there was no space.
    """
    for start in range(0, file_bytes, CHUNK_BYTES):
        if stop.is_set():
            return False
        try:
            files.fallocate(fd, 0, start, min(CHUNK_BYTES, file_bytes - start))
        except OSError:
            return False
    return True
