"""An engine that reads a database and keeps all changes in memory. With it a tool can replay the logs of a stopped
node, and a leader can read the result of commands that are not in its log yet.

The memory grows with the written records. Deleting a range needs no memory for its records. Nothing is ever durable.
"""

from collections.abc import Iterator, Sequence
from heapq import merge
from itertools import islice
from operator import itemgetter
from typing import Final

from nokv.storage.engine import ColumnFamily, Reader, Watcher
from nokv.storage.memory_engine import MemoryEngine


class OverlayEngine(MemoryEngine):
    """`Engine` on top of `base`, which must not change meanwhile. Watchers are not called, and sizes are not kept."""

    __slots__ = ("_base", "_hidden_keys", "_hidden_ranges")

    def __init__(self, base: Reader) -> None:
        super().__init__()
        self._base: Final = base
        self._hidden_keys: Final = tuple(set[bytes]() for _ in ColumnFamily)
        """Records of the base that were replaced or deleted."""
        self._hidden_ranges: Final = tuple(list[tuple[bytes, bytes]]() for _ in ColumnFamily)
        """Deleted ranges of the base as (start, end): disjoint and in key order."""

    def get(self, cf: ColumnFamily, key: bytes) -> bytes | None:
        """See Reader."""
        value = super().get(cf, key)
        if value is not None or key in self._hidden_keys[cf]:
            return value
        return None if any(low <= key < high for low, high in self._hidden_ranges[cf]) else self._base.get(cf, key)

    def seek(self, cf: ColumnFamily, key: bytes) -> tuple[bytes, bytes] | None:
        """See Reader."""
        return next(self.scan(cf, key, b""), None)

    def seek_back(self, cf: ColumnFamily, key: bytes) -> tuple[bytes, bytes] | None:
        """See Reader."""
        return next(self.scan(cf, b"", key, reverse=True), None)

    def scan(
        self, cf: ColumnFamily, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """See Reader."""
        hidden = self._hidden_keys[cf]
        visible = self._visible_ranges(cf, start, end)
        stored = (
            pair
            for low, high in (reversed(visible) if reverse else visible)
            for pair in self._base.scan(cf, low, high, reverse=reverse)
            if pair[0] not in hidden
        )
        return iter(merge(super().scan(cf, start, end, reverse=reverse), stored, key=itemgetter(0), reverse=reverse))

    def put(self, cf: ColumnFamily, key: bytes, value: bytes) -> None:
        """See Engine."""
        super().put(cf, key, value)
        self._hidden_keys[cf].add(key)

    def add_commits(
        self, keys: Sequence[bytes], values: Sequence[bytes], are_first: Sequence[bool], *, is_adjacent: bool
    ) -> None:
        """See Engine."""
        self.put_run(ColumnFamily.WRITE, keys, values)

    def delete(self, cf: ColumnFamily, key: bytes) -> bool:
        """See Engine."""
        existed = self.get(cf, key) is not None
        super().delete(cf, key)
        self._hidden_keys[cf].add(key)
        return existed

    def delete_run(self, cf: ColumnFamily, start: bytes, end: bytes, records_max: int) -> int:
        """See Engine."""
        keys = [key for key, _value in islice(self.scan(cf, start, end), records_max)]
        for key in keys:
            super().delete(cf, key)
        if keys:
            self._hide(cf, start, keys[-1] + b"\0")
        return len(keys)

    def watch(self, cf: ColumnFamily, watcher: Watcher) -> None:
        """Ignore the watcher."""

    def added_keys(self, cf: ColumnFamily) -> list[bytes]:
        """The keys of the records that were written on top of the base."""
        return list(self.tables[cf])

    def _hide(self, cf: ColumnFamily, start: bytes, end: bytes) -> None:
        ranges = self._hidden_ranges[cf]
        touched = [(low, high) for low, high in ranges if low <= end and start <= high]
        joined = (min(start, touched[0][0]), max(end, touched[-1][1])) if touched else (start, end)
        ranges[:] = sorted([*(one for one in ranges if one not in touched), joined])

    def _visible_ranges(self, cf: ColumnFamily, start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        """The parts of a range in which the base is not deleted."""
        visible = []
        for low, high in self._hidden_ranges[cf]:
            if end and low >= end:
                break
            if start < low:
                visible.append((start, low))
            start = max(start, high)
        return [*visible, (start, end)] if not end or start < end else visible
