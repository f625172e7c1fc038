"""Reads LMDB's list of free pages. LMDB has no call for this, and a compaction on a full disk needs their space.

The list of free pages is a B+tree like the others (pages.py), whose root is in the meta page (file_check.py)::

    key      := u64(the transaction that has freed the pages, or an earlier one)
    value    := u64(count) u64(page)*         descending; in the leaf, or in overflow pages if the node has flag 1
"""

import os
import struct
from collections.abc import Iterator
from typing import Final

from nokv.storage.lmdb_engine.file_format.file_check import MAGIC
from nokv.storage.lmdb_engine.file_format.pages import BRANCH, IN_OVERFLOW, LEAF, OVERFLOW, PAGE

_META: Final = struct.Struct("<16xII16x6xH32xQ48xQQ")
"""Magic, version, depth and root of the list of free pages, last page, transaction."""
_NODE: Final = struct.Struct("<IHHQ")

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

    def runs(self, key_max: int, bytes_max: int) -> Iterator[Run]:
        """Yield the series of adjacent free pages that the free list has up to a key, in descending order.

        A run ends when it reaches `bytes_max`.
        """
        for key, pages in self._records(self._root, self._depth, key_max):
            first = self.last_page + 1
            count = 0
            for page in pages:
                if not 2 <= page < first:
                    raise ValueError(f"page {page} cannot be free")
                if count and (page != first - 1 or count * self._page_bytes >= bytes_max):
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
