"""The arguments of a lookup, its page tokens and its decoded records. `_async/selection.py` sends its requests."""

import base64
import hashlib
import time
from bisect import insort
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, Generic, NoReturn, TypeVar

from nokv.client.errors import UsageError
from nokv.client.results import KV
from nokv.client.routing.key_range import KeyRange
from nokv.tables import values
from nokv.tables.bounds import Bounds, Selected
from nokv.tables.definition import PERMANENT, BuildPosition, JobSelection
from nokv.tables.errors import PageTokenError, RecordError, subject
from nokv.tables.indexes import Indexer, NewRecord
from nokv.tables.schema import Schema, log
from nokv.tables.visits import END, Iteration, PageSeries, SelectionChange, Update, changed, is_selected

T = TypeVar("T")
R = TypeVar("R")

_DIGEST_BYTES: Final = 6


class SelectionBase(Generic[T, R]):
    """Records of the type R, which are read through a client, transaction or snapshot of the type T."""

    _target: T
    _schema: Schema[Any, R]
    _index: str | None
    _bounds: Bounds
    _reverse: bool
    _on_error: Callable[[RecordError], object]
    _selected: Selected

    def __repr__(self) -> str:
        return f"<{type(self).__name__} in {subject(self._schema.layout.name, self._index)}>"

    def __bool__(self) -> NoReturn:
        raise TypeError("a selection has not read anything yet, so it has no truth value: use first() or count()")

    def _job_position(self, stored: bytes | None, function: Update[R] | None, warn_as: str | None) -> BuildPosition:
        """The position of a job of this selection. Its range may move, as `start` and `end` often follow the clock.

        With the job's name in `warn_as`, it logs a warning if the position leaves out selected records.
        """
        bounds = self._bounds
        call = values.encode((function is None, self._index, bounds.prefix, *bounds.equal))
        low, high = (values.encode(() if one is None else values.columns_of(one)) for one in (bounds.start, bounds.end))
        own, wanted = JobSelection(call, low, high), KeyRange(low, high)
        position = BuildPosition(selection=own) if stored is None else BuildPosition.decode(stored)
        first = position.selection or JobSelection(b"", b"", b"")
        shared = wanted.within(first.start, first.end)
        if first != own and (first.call != call or shared.is_empty):
            raise UsageError(f"the job of {self!r} was begun with another method or selection: use a new name")
        if warn_as and position.last == END:
            log.warning("the job %r of %r was already complete: use a new name for new work", warn_as, self)
        elif warn_as and shared != wanted:
            log.warning("the job %r of %r may skip records outside the range with which it has begun", warn_as, self)
        return position

    def _changes(
        self, change: SelectionChange[R], stored: Mapping[bytes, bytes], written: Callable[[bytes], object]
    ) -> tuple[dict[bytes, NewRecord[R]], list[bytes]]:
        """The puts, or without a function the deletes, for those `stored` records that are still selected."""
        schema, records = self._schema, {}
        if stored:
            change.record_bytes = 1 + sum(map(len, stored.values())) // len(stored)
        for key, raw in stored.items():
            try:
                if is_selected(
                    schema, self._selected, record := schema.decoded(key[len(schema.layout.records) :], raw)
                ):
                    records[record.primary] = record.typed
            except RecordError as error:
                self._on_error(error)
        if (function := change.function) is None:
            return {}, list(records)
        began_s, before = time.monotonic(), list(map(written, stored))
        puts = {primary: changed(schema, function, primary, record) for primary, record in records.items()}
        if list(map(written, stored)) != before:  # the puts would undo that write
            raise UsageError("the function of update has written a selected record: write it after the update")
        change.record_s = (time.monotonic() - began_s) / len(puts) if puts else change.record_s
        return puts, []

    def _records(
        self, pairs: list[KV], stored: Mapping[bytes, bytes | None], loop: Iteration | PageSeries | None = None
    ) -> Iterator[R]:
        prefix, found = self._schema.layout.records, []
        for key, value in pairs:  # the caller's writes must not change records that were already fetched
            primary = key[len(prefix) :] if self._index is None else value[1:]
            raw = value if self._index is None else stored[prefix + primary]
            found.append((primary, raw if loop is None else loop.current(key, primary, raw)))
        for primary, raw in found:
            if raw is not None:  # an entry lacks its record while a restore is running
                try:
                    record = self._schema.typed(primary, raw)
                except RecordError as error:
                    self._on_error(error)
                else:
                    yield record

    def _token(self, key: bytes) -> str:
        order = self._selected.order
        name = str(order.name).encode() if order.index.local else b""  # `base` may be that of the records
        text = b"%s%d %d %s" % (name, self._reverse, len(self._selected.base), key)
        digest = hashlib.sha256(text).digest()[:_DIGEST_BYTES]
        return base64.urlsafe_b64encode(digest + key[len(self._selected.base) :]).rstrip(b"=").decode()

    def _key_of(self, token: str) -> bytes:
        if not isinstance(token, str):
            raise TypeError(f"after must be the next_token of a page, not {type(token).__name__}")
        with suppress(ValueError):
            key = self._selected.base + base64.urlsafe_b64decode(token + "==")[_DIGEST_BYTES:]
            if self._token(key) == token:
                return key
        text = "it belongs to another table, index, value or direction, or it is damaged"
        raise PageTokenError(f"{token!r:.80} is not a token of this lookup: {text}")


@dataclass
class Search(Generic[R]):
    """Answers a lookup from all records, while older writers cannot maintain its index. See `Order.fallback_indexer`.

    It counts the entries that the index would have in some ranges, and keeps the first `limit` entries.
    """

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
            if any(one.has(entry) for one in self.ranges):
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
