"""Lets a loop over a selection, and its `update` or `delete`, visit each record once, although writes move records.

A change works in the order of the primary keys, because no write moves a record in this order. So one key is its whole
position, and it needs no old snapshot to continue.
"""

import inspect
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar
from weakref import WeakKeyDictionary

from sortedcontainers import SortedList

from nokv.client.errors import UsageError
from nokv.client.routing.key_range import KeyRange
from nokv.client.transactions.txn_content import TxnContent
from nokv.client.transactions.write_buffer import value_of
from nokv.tables.bounds import Selected
from nokv.tables.definition import Annex, BuildPosition
from nokv.tables.indexes import NewRecord, Record
from nokv.tables.results import BuildProgress, OnProgress, Reached
from nokv.tables.schema import Schema
from nokv.tables.values import shown

R = TypeVar("R")

Update = Callable[[R], R | None]
"""The function of an `update`."""

END: Final = b"\xff"
"""The position after all encoded primary keys."""
WINDOW_BYTES_MAX: Final = 24 << 20
"""Memory for the primary keys of a change on a client: about 400,000 integers. More keys take further passes."""
KEY_OVERHEAD_BYTES: Final = 56
FUNCTION_S_MAX: Final = 0.5
"""A slow function gets smaller batches, because other writers of their records wait for a repeated batch."""

PAGE_SERIES: Final[WeakKeyDictionary[TxnContent, dict[str, dict[bytes | None, "PageSeries"]]]] = WeakKeyDictionary()
"""For each transaction and selection, the series that further pages continue, by the last key of the previous page."""


class Iteration:
    """A loop in a transaction. It follows the entries that existed at its beginning, and fetches current records."""

    def __init__(self, tx: TxnContent, schema: Schema[Any, Any], selected: Selected) -> None:
        self.tx: Final[TxnContent] = tx
        self._schema, self._selected = schema, selected
        ranges = [schema.layout.record_place.range] if selected.order.fallback_indexer else selected.ranges
        self.earlier: Final = tx.writes.copy(KeyRange(ranges[0].start, ranges[-1].end))
        self._met: dict[bytes, object] = {}
        """In an index with `each`: the transaction's write of each record when the loop first met the record."""

    def current(self, entry: bytes, primary: bytes, raw: bytes | None) -> bytes | None:
        """The record of an entry after the writes of the transaction. None: the loop leaves it out."""
        order, written = self._selected.order, self.tx.writes.written
        own = written(key := self._schema.layout.records + primary)
        if order.index.each and self._met.setdefault(primary, own) is not own:
            return None
        if own is None or (raw := value_of(own)) is None:
            return raw
        probe = key if order.fallback_indexer else entry
        if written(probe) is self.earlier.written(probe):  # the loop has not moved the record
            return raw
        return raw if is_selected(self._schema, self._selected, self._schema.decoded(primary, raw)) else None


class SelectionChange(Generic[R]):
    """An `update`, or without a function a `delete`, of the records whose primary keys one pass has collected.

    It keeps the lowest distinct keys above the position `begin`.
    """

    def __init__(self, function: Update[R] | None, begin: BuildPosition | None) -> None:
        """`begin` None: a transaction, which keeps all keys."""
        self.function: Final = function
        self._is_bounded, self._begin, self._bytes, self._count = begin is not None, begin or BuildPosition(), 0, 0
        self.primaries: Final[SortedList[bytes]] = SortedList()
        self.last = END
        """The position after these keys."""
        self.record_bytes = 16 << 10
        self.record_s = 0.0
        """The mean size of the records in the last batch, and the mean duration of the function."""

    def add(self, primary: bytes) -> None:
        """Add the encoded primary key of an entry."""
        if primary > self._begin.last and primary not in self.primaries:
            self._count += 1
            if primary < self.last:
                self.primaries.add(primary)
                self._bytes += len(primary) + KEY_OVERHEAD_BYTES
            while self._is_bounded and self._bytes > WINDOW_BYTES_MAX:
                self._bytes -= len(self.primaries.pop()) + KEY_OVERHEAD_BYTES
                self.last = self.primaries[-1]

    def batch_after(self, position: bytes, size: int, bytes_max: int) -> tuple[list[bytes], bytes]:
        """The next keys, and the position after them. Another program may have passed all keys."""
        keys = self.primaries
        if size * self.record_s > FUNCTION_S_MAX:
            size = int(FUNCTION_S_MAX / self.record_s)
        end = (at := keys.bisect_right(position)) + max(1, min(size, bytes_max // self.record_bytes))
        return keys[at:end], keys[end - 1] if end < len(keys) else max(position, self.last)

    def progress(self, index: str | None, reached: Reached) -> BuildProgress:
        """The progress after a batch."""
        done, is_last = reached.records or 0, reached.is_complete and self.last == END
        return BuildProgress(index or "", done, done if is_last else max(done, self._begin.records + self._count))


def checked_function(function: Update[R]) -> Update[R]:
    """Check the function of an `update`. Raises UsageError."""
    if not callable(function) or inspect.iscoroutinefunction(function):
        raise UsageError(f"update takes a plain function of the record, not {function!r:.80}")
    return function


def checked_callback(on_progress: OnProgress) -> Callable[[BuildProgress], object]:
    """Check the `on_progress` of a change. Raises TypeError."""
    if on_progress is not None and (not callable(on_progress) or inspect.iscoroutinefunction(on_progress)):
        raise TypeError(f"on_progress must be a plain function, not {on_progress!r:.80}")
    return on_progress or (lambda _progress: None)


def changed(schema: Schema[Any, R], function: Update[R], primary: bytes, record: R) -> NewRecord[R]:
    """A record after the function of an `update`. Raises UsageError if it has another primary key."""
    new = schema.encoded(record if (result := function(record)) is None else result)
    if new.primary != primary:
        text = f"has changed the primary key {shown(primary)!r:.80}: delete the record and insert a new one"
        raise UsageError(f"the function of update {text}")
    return new


class PageSeries:
    """A series of pages in a transaction. Each page is a new lookup, without the records that have moved into it."""

    def __init__(self, tx: TxnContent, records: bytes) -> None:
        self._written, self._records = tx.writes.written, records  # PAGE_SERIES must not keep the transaction alive
        self._met: dict[bytes, tuple[bytes, object]] = {}
        """The entry at which a page has first returned each record, and the transaction's write of the record then."""

    def current(self, entry: bytes, primary: bytes, raw: bytes | None) -> bytes | None:
        """As in Iteration."""
        own = self._written(self._records + primary)
        first_entry, first_own = self._met.setdefault(primary, (entry, own))
        return raw if entry == first_entry or own is first_own else None


def is_selected(schema: Schema[Any, Any], selected: Selected, record: Record[Any]) -> bool:
    """Whether a record that was selected still is. Raises BAD_RECORD."""
    if (name := selected.order.name) is None:
        return True
    prepared = {one.name: one for one in schema.prepared.indexers} if schema.prepared else {}
    indexer = selected.order.fallback_indexer or prepared.get(name)
    indexer = indexer or schema.indexer(schema.definition(schema.last_stored), Annex(), name)
    return any(one.has(entry) for entry in indexer.entries(record) for one in selected.ranges)
