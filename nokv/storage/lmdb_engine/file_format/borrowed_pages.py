"""Lets a read of blocks leave the page cache as it was. Each page is checked just before LMDB reads it, so the check
notes which pages were not in memory, and they are dropped afterwards. Otherwise a pass through all data would evict the
working set.

Branch pages stay in the cache, because they are few. Nothing here changes a result, so failures are ignored.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.storage.lmdb_engine.file_format.pages import LEAF, PAGE, Nodes, Pages
from nokv.system import files, mappings


class BorrowedPages(Pages):
    """Pages that remember what they have brought into memory. `mapping` has the address and the size of the file's
    map."""

    def __init__(self, path: Path, fd: int, page_bytes: int, last_page: int, mapping: tuple[int, int]) -> None:
        super().__init__(path, fd, page_bytes, last_page)
        self._address, self._map_bytes = mapping
        self._borrowed: Final[list[tuple[int, int]]] = []

    def nodes(self, number: int, kind: int) -> Nodes:
        """See Pages. The page is requested first, because an ordinary read would also load its neighbours."""
        if kind == LEAF:
            self._borrow(number, self.page_bytes)
        elif number <= self.last_page:
            self._request(number * self.page_bytes, self.page_bytes)
        return super().nodes(number, kind)

    def expect_leaves(self, numbers: Sequence[int]) -> None:
        """Do nothing, because these leaves may not be read before `release`."""

    def expect_long_value(self, number: int, value_bytes: int) -> None:
        """See Pages."""
        self._borrow(number, PAGE.size + value_bytes)

    def _borrow(self, number: int, size_bytes: int) -> None:
        offset = number * self.page_bytes
        size_bytes += -size_bytes % self.page_bytes
        if offset + size_bytes <= self._map_bytes and not mappings.is_in_memory(self._address + offset):
            self._borrowed.append((offset, size_bytes))
            self._request(offset, size_bytes)

    def release(self) -> None:
        """Drop the borrowed pages. The kernel drops only pages that are not mapped, so they are unmapped first."""
        for offset, size_bytes in self._borrowed:
            mappings.release(self._address + offset, size_bytes)
            with suppress(OSError):
                files.advise(self._fd, offset, size_bytes, files.DONT_NEED)
        self._borrowed.clear()
