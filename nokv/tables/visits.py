"""Keeps loops and updates correct although their own writes change and move the records that they visit."""

import inspect
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any, ClassVar, Final
from weakref import WeakKeyDictionary

from msgspec import UNSET

from nokv.client.errors import UsageError
from nokv.client.key_range import KeyRange
from nokv.client.transactions.txn_content import AnyTxn
from nokv.client.transactions.write_buffer import value_of
from nokv.tables.bounds import Selected
from nokv.tables.definition import Annex
from nokv.tables.errors import subject
from nokv.tables.indexers import Indexers
from nokv.tables.indexes import SearchedOrder
from nokv.tables.records.codec import NewRecord, Record
from nokv.tables.results import UNCHANGED, Unchanged
from nokv.tables.schema import Schema
from nokv.tables.values import shown

type Update[R] = Callable[[R], R | Unchanged | None]
"""The function of an `update`."""


class NestedCalls:
    """What the function of a table's `update` has written as the record of that update, through further table calls."""

    __slots__ = ("key", "last_put")

    def __init__(self, key: bytes) -> None:
        self.key: Final = key
        """The stored key of the record."""
        self.last_put: object = UNSET
        """The last object that the function has written as this record."""

    def note_puts(self, prefix: bytes, puts: Mapping[bytes, NewRecord[Any]]) -> None:
        """Record that the function writes records. `prefix` turns their primary keys into stored keys."""
        if self.key.startswith(prefix) and (put := puts.get(self.key[len(prefix) :])) is not None:
            self.last_put = put.given


running_updates: Final[ContextVar[tuple[NestedCalls, ...]]] = ContextVar("nokv_running_updates", default=())
"""One entry for each `update` whose function is running. There are several if a function itself calls `update`."""


class Iteration:
    """A loop in a transaction. It follows the entries that existed at its beginning, and fetches current records."""

    def __init__(self, tx: AnyTxn, schema: Schema[Any, Any], selected: Selected) -> None:
        self.tx: Final[AnyTxn] = tx
        self._schema = schema
        self._selected = selected
        ranges = [selected.searched] if selected.searched else selected.ranges
        self.earlier: Final = tx.writes.copy(KeyRange(ranges[0].start, ranges[-1].end))
        self._met: dict[bytes, object] = {}
        """Maps a primary key to the transaction's write of that record at the time when the loop first met it.

        Only an index with `each` needs this, because it has several entries for a record. The loop skips the later
        entries of a record that was written in between.
        """

    def current(self, entry: bytes, primary: bytes, raw: bytes | None) -> bytes | None:
        """The record of an entry after the writes of the transaction. Returns None if the loop skips the record."""
        order = self._selected.order
        written = self.tx.writes.written
        key = self._schema.layout.records + primary
        own = written(key)
        if order.index.each and self._met.setdefault(primary, own) is not own:
            return None
        if own is None or (raw := value_of(own)) is None:
            return raw
        probe = key if self._selected.searched else entry
        if written(probe) is self.earlier.written(probe):  # the loop has not moved the record
            return raw
        return raw if is_selected(self._schema, self._selected, self._schema.records.decoded(primary, raw)) else None


class PageSeries:
    """A series of pages in a transaction.

    Each page is a new lookup. It leaves out the records that an earlier page has returned, and that the transaction's
    writes have moved into this page.
    """

    _open: ClassVar[WeakKeyDictionary[AnyTxn, dict[object, PageSeries]]] = WeakKeyDictionary()
    """The unfinished series of each transaction, keyed by the lookup and the last key of a page.

    A selection cannot hold its series, because a program may call `find` again for each page.
    """

    def __init__(self, tx: AnyTxn, records: bytes) -> None:
        self._written = tx.writes.written  # a reference to `tx` itself would keep it in `_open` for ever
        self._records = records
        self._met: dict[bytes, tuple[bytes, object]] = {}
        """Maps the primary key of each returned record to a pair that describes the first time it was returned.

        The pair has the key of the entry, and the transaction's write of the record at that time (None if there was no
        write). If both differ on a later page, the transaction has moved the record, so `current` skips it.
        """

    @classmethod
    def of_page(
        cls, tx: AnyTxn, selected: Selected, after: bytes | None, last: bytes | None, *, reverse: bool
    ) -> PageSeries:
        """The series of the page that follows the key `after`. The next page follows `last`, unless that is None."""
        lookup = selected.order.name, tuple(selected.ranges), reverse
        open_series = cls._open.setdefault(tx, {})
        series = open_series.get((lookup, after)) or cls(tx, selected.order.layout.records)
        if last is not None:
            open_series[lookup, last] = series
        return series

    def current(self, entry: bytes, primary: bytes, raw: bytes | None) -> bytes | None:
        """As in Iteration."""
        own = self._written(self._records + primary)
        first_entry, first_own = self._met.setdefault(primary, (entry, own))
        return raw if entry == first_entry or own is first_own else None


def is_selected(schema: Schema[Any, Any], selected: Selected, record: Record[Any]) -> bool:
    """Whether a lookup selects a record. Raises BAD_RECORD."""
    order = selected.order
    accepted = schema.cache.accepted
    assert accepted is not None
    if order.name is None:
        keys = [schema.layout.records + record.primary]
    elif isinstance(order, SearchedOrder):
        keys = order.indexer.entries(record)
    else:
        prepared = {one.name: one for one in accepted.prepared.indexers} if accepted.prepared else {}
        indexer = prepared.get(order.name) or Indexers(schema, accepted.definition, Annex()).of(order.name)
        keys = indexer.entries(record)
    return any(one.has(key) for key in keys for one in selected.ranges)


def check_function(function: object, *, may_be_async: bool = False) -> None:
    """Check the function of an `update`. Raises UsageError."""
    if not callable(function) or (inspect.iscoroutinefunction(function) and not may_be_async):
        raise UsageError(f"update takes a plain function of the record, not {function!r:.80}")


def changed[R](
    schema: Schema[Any, R], primary: bytes, record: R, result: R | Unchanged | None
) -> NewRecord[R] | Unchanged:
    """A record for which the function of an `update` has returned `result`. Raises UsageError if it has another key."""
    if result is UNCHANGED:
        return UNCHANGED
    new = schema.records.encoded(record if result is None else result)
    if new.primary != primary:
        text = f"has changed the primary key {shown(primary)!r:.80}: delete the record and insert a new one"
        raise UsageError(f"the function of update {text}")
    return new


def changed_in[R](
    tx: AnyTxn, schema: Schema[Any, R], function: Update[R], primary: bytes, raw: bytes
) -> NewRecord[R] | Unchanged:
    """Like `changed`, but calls the function. The function may itself write the stored record `raw` in the same
    transaction.
    """
    key = schema.layout.records + primary
    nested = NestedCalls(key)
    token = running_updates.set((*running_updates.get(), nested))
    try:
        record = schema.records.to_update(primary, raw).typed
        new = changed(schema, primary, record, function(record))
    finally:
        running_updates.reset(token)
    own = tx.writes.written(key)
    if own is not None and value_of(own) != raw and new is not UNCHANGED:
        continues_write = value_of(own) is not None and nested.last_put is new.given
        if not continues_write:
            raise UsageError(
                f"the function of update has itself written the record {shown(primary)!r:.80} of "
                f"{subject(schema.layout.name)}, and its result would undo that: write it before or after the update, "
                "or return nokv.UNCHANGED"
            )
    return new
