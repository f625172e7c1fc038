"""Answers a lookup from all records, while older writers cannot maintain its index. See `Order.fallback_indexer`."""

from bisect import insort
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

from nokv.client.results import KV
from nokv.client.routing.key_range import KeyRange
from nokv.tables.definition import PERMANENT
from nokv.tables.errors import RecordError
from nokv.tables.indexes import Indexer
from nokv.tables.schema import Schema

R = TypeVar("R")


@dataclass
class Search(Generic[R]):
    """Counts the entries that the index would have in some ranges, and keeps the first `limit` entries."""

    schema: Schema[Any, R]
    indexer: Indexer[R]
    ranges: Sequence[KeyRange]
    limit: int
    on_error: Callable[[RecordError], object]
    reverse: bool = False
    visit: Callable[[bytes], object] | None = None
    """Gets the encoded primary key of each entry."""
    count: int = 0
    _found: list[tuple[bytes, bytes, bytes]] = field(default_factory=list)

    def add(self, key: bytes, raw: bytes) -> None:
        """Add a stored record."""
        primary = key[len(self.schema.layout.records) :]
        try:
            entries = self.indexer.entries(self.schema.decoded(primary, raw))
        except RecordError as error:
            probable = self.schema.probable_entries(self.indexer, primary, raw)
            if probable is None or any(one.has(entry) for entry in probable for one in self.ranges):
                self.on_error(error)
            return
        for entry in entries:
            if any(one.start <= entry < one.end for one in self.ranges):
                self.count += 1
                if self.visit is not None:
                    self.visit(primary)
                insort(self._found, (entry, primary, raw))
                if len(self._found) > self.limit:
                    del self._found[0 if self.reverse else -1]

    def first(self) -> tuple[list[KV], dict[bytes, bytes | None]]:
        """The entries in the order of the lookup, and their records by the stored keys."""
        pairs = [KV(entry, PERMANENT + primary) for entry, primary, _ in sorted(self._found, reverse=self.reverse)]
        return pairs, {self.schema.layout.records + primary: raw for _, primary, raw in self._found}
