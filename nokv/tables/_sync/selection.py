# Generated from _async/selection.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Lookups and changes of the records in a range of the primary key or of an index.

Each call reads the definition, the entries and the records at one timestamp. So it finds either a complete index or an
error, and every record has the value under which it was found.
"""

from collections.abc import Iterator, Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import Any, Final, TypeVar, cast
from uuid import uuid4

from nokv.client._sync.client import Client
from nokv.client._sync.snapshot import Snapshot
from nokv.client._sync.space_calls import Readable
from nokv.client._sync.transactions.txn import Txn
from nokv.client.errors import NokvError, TimeoutError, UnavailableError, UsageError
from nokv.client.hooks import observed
from nokv.client.lookup import NO_RANGE, Query
from nokv.client.priority import draining, low_priority
from nokv.client.results import KV
from nokv.client.routing.key_range import successor
from nokv.client.spaces.codecs import OnCodecError, codec_error_handler
from nokv.tables._sync.batches import BATCH_BYTES, FAILED_READS_MAX, commit_batches
from nokv.tables._sync.conditions import check_declared_types, check_types
from nokv.tables._sync.walks import Walk
from nokv.tables._sync.writes import prepare, write, write_in_parts
from nokv.tables.bounds import Bounds, selected
from nokv.tables.changes import Entries
from nokv.tables.definition import BuildPosition
from nokv.tables.errors import subject
from nokv.tables.lookups import SelectionBase
from nokv.tables.results import BuildProgress, OnProgress, Page, Reached
from nokv.tables.schema import UNSEEN, Schema, log
from nokv.tables.search import Search
from nokv.tables.visits import (
    END,
    PAGE_SERIES,
    Iteration,
    PageSeries,
    SelectionChange,
    Update,
    checked_callback,
    checked_function,
)

R = TypeVar("R")

FIRST_CHUNK: Final = 32
CHUNK_MAX: Final = 512
"""Records that an iteration fetches at once. It begins with few, because many loops end early."""

Target = Client | Txn | Snapshot


@observed(lambda self, call: (self._target, "table", self._schema.layout.name, call, self._index), _read="iterate")
class Selection(SelectionBase[Target, R]):
    """The result of `find` and `scan`. It reads when it is iterated with `for`, or when a method is called.

    Each of these raises:
        IndexNotReadyError: the index is being built.
        TableError: the table or the index does not exist, or this program declares it differently.
        TypeError: a value or bound has a type that its field does not have.
        RecordError: a record cannot be decoded, and `errors` is "strict".
        NokvError: a request has failed.
    """

    def __init__(
        self,
        target: Readable,
        schema: Schema[Any, R],
        index: str | None,
        bounds: Bounds,
        *,
        reverse: bool,
        errors: OnCodecError = "strict",
    ) -> None:
        """`index` None: the primary key. Raises UsageError, TypeError or CodecError if an argument is invalid."""
        self._target = cast("Target", target)
        self._schema = schema
        self._index = index
        self._bounds = bounds
        self._reverse = reverse
        self._on_error = codec_error_handler(errors)
        self._selected = selected(schema.key_order if index is None else schema.probable_order(index), bounds)

    def __iter__(self) -> Iterator[R]:
        """The records, from one snapshot, however long the iteration takes. A transaction's writes add none to them."""
        after, size, loop = None, FIRST_CHUNK, None
        if isinstance(self._target, Client):  # a short selection needs no snapshot that lasts
            pairs, stored = self._read(self._target, after, size)
            if len(pairs) < size:
                for record in self._records(pairs, stored):
                    yield record
                return
        with one_snapshot(self._target) as view:
            while True:
                pairs, stored, loop = self._read_further(view, after, size, loop)
                for record in self._records(pairs, stored, loop):
                    yield record
                if len(pairs) < size:
                    return
                after, size = pairs[-1].key, min(2 * size, CHUNK_MAX)

    def all(self) -> list[R]:
        """The records as a list."""
        return [record for record in self]

    def first(self) -> R | None:
        """The first record, or None."""
        after = None
        while True:
            pairs, stored = self._read(self._target, after, 1)
            for record in self._records(pairs, stored):
                return record
            if not pairs:
                return None
            after = pairs[0].key

    def count(self) -> int:
        """The number of records. This reads all their keys, because a stored counter could not follow their expiry."""
        return self._visit_keys(None)

    def page(self, size: int, *, after: str | None = None) -> Page[R]:
        """The first `size` records, or those after the page whose `next_token` is `after`.

        Raises:
            UsageError: `size` is below 1.
            PageTokenError: the token belongs to another index, other values or the other direction.
        """
        if not isinstance(size, int) or size < 1:
            raise UsageError(f"the size of a page must be an int above 0, not {size!r:.80}")
        if after is not None and self._selected.order.index is UNSEEN:
            self._follow(self._target, self._target.get(self._schema.layout.definition))
        target, key = self._target, None if after is None else self._key_of(after)
        (pairs, stored), loop = self._read(target, key, size + 1), None
        if isinstance(target, Txn):
            series = PAGE_SERIES.setdefault(target, {}).setdefault(repr((self, self._bounds, self._reverse)), {})
            loop = series.get(key) or PageSeries(target, self._schema.layout.records)
            series.update({pair.key: loop for pair in pairs[size - 1 : -1]})
        token = self._token(pairs[size - 1].key) if len(pairs) > size else None
        return Page(list(self._records(pairs[:size], stored, loop)), token)

    def update(self, function: Update[R], *, job: str | None = None, on_progress: OnProgress = None) -> int:
        """Change each record once, in the order of the primary key, and return their number. See the table's `update`.

        A transaction changes all records or none. A client commits batches, which stay after an error, and skips a
        record that is no longer selected when its batch runs.

        Args:
            job: a name under which a client stores its position. A call with the same name continues there.
            on_progress: called after each batch. A transaction is one batch.

        Raises:
            UsageError: as for the table's `update`; or this is a snapshot, or a transaction with a `job`.
        """
        return self._change(checked_function(function), job, on_progress)

    def delete(self, *, job: str | None = None, on_progress: OnProgress = None) -> int:
        """Remove the records, and return their number. See `update`."""
        with draining():  # a full disk would refuse the position
            return self._change(None, job, on_progress)

    def _change(self, function: Update[R] | None, job: str | None, on_progress: OnProgress) -> int:
        db, report = self._target, checked_callback(on_progress)
        if isinstance(db, Txn) and job is None:
            self._visit_keys((change := SelectionChange(function, None)).add)
            done = write_in_parts(db, self._schema, change.primaries, partial(self._write_part, db, change))
            report(BuildProgress(self._index or "", done, done))
            return done
        if not isinstance(db, Client):
            raise UsageError("a snapshot is read-only, and a transaction has no job: use the table of a client")
        key = self._schema.layout.job_position(uuid4().hex if job is None else job)
        done = failures = 0
        try:
            while True:
                try:
                    if (position := BuildPosition.decode(db.get(key))).last == END:
                        if not done and position.records:
                            log.warning("the job %r of %r was already complete: use a new name for new work", job, self)
                        return position.records
                    with low_priority():
                        self._visit_keys((change := SelectionChange(function, position)).add)
                    for reached in commit_batches(db, partial(self._write_batch, change, key)):
                        done, failures = reached.records or 0, 0
                        report(change.progress(self._index, reached))
                except (TimeoutError, UnavailableError) as error:
                    failures += 1
                    if failures > FAILED_READS_MAX or getattr(error.__cause__, "code", "") == "disk_full":
                        raise
        except Exception as error:
            remedy = "The same job continues after them." if job else "Without a job, a new call changes them again."
            if done:
                error.add_note(f"Earlier batches have changed {done} records. {remedy}")
            raise
        finally:
            if job is None:
                with suppress(NokvError):
                    db.delete(key)

    def _write_batch(self, change: SelectionChange[R], key: bytes, tx: Txn, size: int) -> Reached:
        position = BuildPosition.decode(tx.get(key))
        primaries, last = change.batch_after(position.last, size >> (tx.attempt - 1), BATCH_BYTES)
        done = position.records + self._write_part(tx, change, primaries, None)
        tx.put(key, BuildPosition(last, done).encode())
        return Reached(done, last >= change.last)

    def _write_part(
        self, tx: Txn, change: SelectionChange[R], part: Sequence[bytes], later: Entries[R] | None
    ) -> int:
        schema, key = self._schema, self._schema.layout.definition
        wanted = [schema.layout.records + primary for primary in part]
        found = tx.lookup(Query([*wanted, key], stable=key), isolation="snapshot")  # `write` protects its records
        self._follow(tx, found.values[key])
        prepare(tx, schema, schema.definition(found.values[key]), ())
        return write(tx, schema, *self._changes(change, found.present(wanted)), None, "keep_ttl", postponed=later)

    def _visit_keys(self, visit: Callable[[bytes], object] | None) -> int:
        """Count the entries in one snapshot, and pass their encoded primary keys to `visit`."""
        found, layout, is_index = 0, self._schema.layout, self._index is not None
        if is_index and isinstance(self._target, Txn):
            self._target.confirm(layout.definition)
        with one_snapshot(self._target) as view:
            self._follow(view, view.get(layout.definition))
            place, keys_only = self._selected.order.place, not (visit and is_index)
            if (indexer := self._selected.order.fallback_indexer) is not None:
                search = Search(self._schema, indexer, self._selected.ranges, 0, self._on_error, visit=visit)
                found = (self._search(view, search)).count
            for one in () if indexer else self._selected.ranges:
                for key, value in Walk(view, place, one, keys_only=keys_only, page=2000 if visit else 10_000):
                    found += 1
                    if visit is not None:
                        visit(value[1:] if is_index else key[len(layout.records) :])
            self._check_types(view, is_empty=not found)
        return found

    def _read_further(
        self, view: Target, after: bytes | None, limit: int, loop: Iteration | None
    ) -> tuple[list[KV], dict[bytes, bytes | None], Iteration | None]:
        """As `_read`. In a transaction, it continues a loop or begins one."""
        with loop.tx.reading_with(loop.earlier) if loop else nullcontext():
            pairs, stored = self._read(view, after, limit)
        if loop is None and pairs and isinstance(view, Txn):
            loop = Iteration(view, self._schema, self._selected)
        return pairs, stored, loop

    def _read(
        self, target: Target, after: bytes | None, limit: int
    ) -> tuple[list[KV], dict[bytes, bytes | None]]:
        """The next entries (the next records if there is no index), and the values of the keys that they name.

        The same round trip reads the definition, which must allow the lookup.
        """
        used, key = self._selected, self._schema.layout.definition
        if self._index is not None and isinstance(target, Txn) and target.assumptions:
            target.confirm(key)
        ranges = used.ranges[::-1] if self._reverse else used.ranges
        if after is not None:
            rest = (b"", after) if self._reverse else (successor(after), b"")
            ranges = [part for one in ranges if not (part := one.within(*rest)).is_empty]
        walks = used.has_gaps and (used.order.index.local or self._schema.has_local_entries)
        if (walks or len(ranges) > 1) and isinstance(target, Client):
            with target.snapshot() as snapshot:
                return self._read(snapshot, after, limit)
        pairs: list[KV] = []
        stored: dict[bytes, bytes | None] = {}
        for one in ranges or [NO_RANGE]:
            if (left := limit - len(pairs)) and walks:
                pairs += [pair for pair in Walk(target, used.order.place, one, limit=left, reverse=self._reverse)]
            elif left:
                found = target.lookup(Query((key,), one, left, self._reverse, used.order.follow, key))
                pairs += found.pairs
                stored |= found.values
        if walks:
            named = () if used.order.follow is None else used.order.follow.keys_of(pairs)
            stored = (target.lookup(Query([*dict.fromkeys(named), key], stable=key))).values
        self._follow(target, stored[key])
        if used.has_gaps and not walks and any(used.order.place.gap(pair.key) for pair in pairs):
            self._schema.has_local_entries = True
            return self._read(target, after, limit)
        if self._selected is not used and (self._selected.base, self._selected.ranges) != (used.base, used.ranges):
            return self._read(target, after, limit)
        if (indexer := self._selected.order.fallback_indexer) is not None:
            search = Search(self._schema, indexer, ranges, limit, self._on_error, self._reverse)
            pairs, stored = (self._search(target, search)).first()
        self._check_types(target, is_empty=not pairs)
        return pairs, stored

    def _search(self, target: Target, search: Search[R]) -> Search[R]:
        with one_snapshot(target) as view:
            for key, raw in Walk(view, self._schema.layout.record_place):
                search.add(key, raw)
        return search

    def _follow(self, view: Target, stored_definition: bytes | None) -> None:
        """Select the keys by the stored index. Raises an error unless the definition allows the lookup."""
        schema, found = self._schema, None
        while (order := schema.ready_order(stored_definition, self._index, found)) is None:
            found = view.get_many([schema.layout.annex, schema.layout.history])
        fields, used = order.index.fields, len(self._bounds.equal) + self._selected.rows[0].is_bound
        if fields and used > len(fields):
            text = f"is ordered by ({', '.join(fields)}), but the lookup has conditions on {used} fields"
            raise UsageError(f"{subject(schema.layout.name, self._index)} {text}")
        if order is not self._selected.order:
            self._selected = selected(order, self._bounds)

    def _check_types(self, view: Target, *, is_empty: bool) -> None:
        check_types(view, self._selected.order, self._selected.rows)
        if is_empty:
            check_declared_types(view, self._selected.order)


def one_snapshot(target: Target) -> AbstractContextManager[Target]:
    """A new snapshot of a client, or the given transaction or snapshot."""
    return target.snapshot() if isinstance(target, Client) else nullcontext(target)
