"""Lets a scan leave the page cache as it was. The pages of the last checkpoint are visited just ahead of the scan, and
those that were not in memory are dropped afterwards. Otherwise a scan of all data would evict the working set.

Branch pages stay in the cache, because they are few. Nothing here changes a result, so failures are ignored: LMDB's own
read reports damage. See pages.py for the format.
"""

import os
import struct
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from nokv.storage.lmdb_engine.pages import IN_OVERFLOW, NODE, PAGE, TREE
from nokv.system import files, mappings

_ADVICE_BYTES: Final = 128 << 10  # bytes for each piece of advice; the kernel may shorten a longer request


class BorrowedPages:
    """The pages that one scan has brought into memory. `mapping` has the address and the size of the file's map."""

    def __init__(self, fd: int, page_bytes: int, mapping: tuple[int, int]) -> None:
        self._fd: Final = fd
        self._page_bytes: Final = page_bytes
        self._address, self._map_bytes = mapping
        self._borrowed: Final[list[tuple[int, int]]] = []

    def load(self, tree: bytes, start: bytes) -> Iterator[bytes]:
        """Load the pages of a database into memory, beginning with the record before `start`.

        Each step yields the last key that it has loaded.
        """
        with suppress(OSError, IndexError, OverflowError, RecursionError, struct.error):
            _flags, depth, _branches, _leaves, overflow_pages, records, root = TREE.unpack(tree)
            if records:
                yield from self._load(root, depth, start, has_long_values=overflow_pages > 0)

    def _load(self, number: int, height: int, start: bytes, *, has_long_values: bool) -> Iterator[bytes]:
        def key_at(offset: int) -> bytes:
            return page[offset + NODE.size : offset + NODE.size + NODE.unpack_from(page, offset)[2]]

        if height == 1:
            self._borrow(number, self._page_bytes)
        else:
            self._request(number * self._page_bytes, self._page_bytes)
        page = os.pread(self._fd, self._page_bytes, number * self._page_bytes)
        offsets = struct.unpack_from(f"<{(PAGE.unpack_from(page)[2] - PAGE.size) // 2}H", page, PAGE.size)
        if height > 1 or has_long_values:
            for offset in offsets[bisect_left(offsets, start, 1, key=key_at) - 1 :]:
                low, high, key_bytes = NODE.unpack_from(page, offset)
                if height > 1:
                    yield from self._load(high << 32 | low, height - 1, start, has_long_values=has_long_values)
                elif high & IN_OVERFLOW:
                    self._borrow(struct.unpack_from("<Q", page, offset + NODE.size + key_bytes)[0], PAGE.size + low)
                    yield key_at(offset)
        if height == 1:
            yield key_at(offsets[-1])

    def _borrow(self, number: int, size_bytes: int) -> None:
        offset = number * self._page_bytes
        size_bytes += -size_bytes % self._page_bytes
        if offset + size_bytes > self._map_bytes:
            raise IndexError(f"page {number} is outside the map")
        if not mappings.is_in_memory(self._address + offset):
            self._borrowed.append((offset, size_bytes))
            self._request(offset, size_bytes)

    def _request(self, offset: int, size_bytes: int) -> None:
        """Ask the kernel to read exactly these bytes.

        An ordinary read of an uncached page would also load its neighbours.
        """
        end = offset + size_bytes
        for at in range(offset, end, _ADVICE_BYTES):
            files.advise(self._fd, at, min(end - at, _ADVICE_BYTES), files.WILL_NEED)

    def release(self) -> None:
        """Drop the borrowed pages. The kernel drops only pages that are not mapped, so they are unmapped first."""
        for offset, size_bytes in self._borrowed:
            mappings.release(self._address + offset, size_bytes)
            with suppress(OSError):
                files.advise(self._fd, offset, size_bytes, files.DONT_NEED)
