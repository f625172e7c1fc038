"""Lookups and changes of the records in a range of the primary key or of an index.

Each call reads the definition, the entries and the records at one timestamp. So it finds either a complete index or an
error, and every record has the value under which it was found.
"""

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from typing import Any, Final, TypeVar, cast
from uuid import uuid4

from nokv.client._async.client import AsyncClient
from nokv.client._async.snapshot import AsyncSnapshot
from nokv.client._async.space_calls import AsyncReadable
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.connections.async_net import across_loops
from nokv.client.errors import NokvError, TimeoutError, UnavailableError, UsageError, is_disk_full
from nokv.client.hooks import observed
from nokv.client.lookup import NO_RANGE, Query
from nokv.client.priority import draining, low_priority
from nokv.client.results import KV
from nokv.client.routing.key_range import successor
from nokv.client.spaces.codecs import OnCodecError, codec_error_handler
from nokv.tables._async.batches import BATCH_BYTES, FAILED_READS_MAX, commit_batches
from nokv.tables._async.walks import Walk, sample
from nokv.tables._async.writes import prepare, write, write_in_parts
from nokv.tables.bounds import Bounds, Row, selected, type_probes
from nokv.tables.changes import Entries
from nokv.tables.definition import BuildPosition
from nokv.tables.errors import subject
from nokv.tables.indexes import UNSEEN, Order
from nokv.tables.lookups import Search, SelectionBase
from nokv.tables.results import BuildProgress, OnProgress, Page, Reached
from nokv.tables.schema import Schema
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

Target = AsyncClient | AsyncTxn | AsyncSnapshot


@observed("_target", lambda self, call: ("table", self._schema.layout.name, call, self._index), _read="iterate")
class AsyncSelection(SelectionBase[Target, R]):
    """The result of `find` and `scan`. It reads when it is iterated with `async for`, or when a method is called.

    Raises:
        IndexNotReadyError: the index is being built.
        TableError: the table or the index does not exist, or this program declares it differently.
        TypeError: a value or bound has a type that its field does not have.
        RecordError: a record cannot be decoded, and `errors` is "strict".
        NokvError: a request has failed.
    """

    def __init__(
        self,
        target: AsyncReadable,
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

    @across_loops
    async def __aiter__(self) -> AsyncIterator[R]:
        """The records, from one snapshot, however long the iteration takes. A transaction's writes add none to them."""
        after, size = None, FIRST_CHUNK
        loop: Iteration | None = None
        if isinstance(self._target, AsyncClient):  # a short selection needs no snapshot that lasts
            pairs, stored = await self._read(self._target, after, size)
            if len(pairs) < size:
                for record in self._records(pairs, stored):
                    yield record
                return
        async with one_snapshot(self._target) as view:
            while True:
                with loop.tx.reading_with(loop.earlier) if loop else nullcontext():
                    pairs, stored = await self._read(view, after, size)
                if loop is None and pairs and isinstance(view, AsyncTxn):
                    loop = Iteration(view, self._schema, self._selected)
                for record in self._records(pairs, stored, loop):
                    yield record
                if len(pairs) < size:
                    return
                after, size = pairs[-1].key, min(2 * size, CHUNK_MAX)

    async def all(self) -> list[R]:
        """The records as a list."""
        return [record async for record in self]

    async def first(self) -> R | None:
        """The first record, or None."""
        after = None
        while True:
            pairs, stored = await self._read(self._target, after, 1)
            for record in self._records(pairs, stored):
                return record
            if not pairs:
                return None
            after = pairs[0].key

    async def count(self) -> int:
        """The number of records. This reads all their keys, because a stored counter could not follow their expiry."""
        return await self._visit_keys(None)

    async def page(self, size: int, *, after: str | None = None) -> Page[R]:
        """The first `size` records, or those after the page whose `next_token` is `after`.

        Raises:
            UsageError: `size` is below 1.
            PageTokenError: the token belongs to another index, other values or the other direction.
        """
        if not isinstance(size, int) or size < 1:
            raise UsageError(f"the size of a page must be an int above 0, not {size!r:.80}")
        if after is not None and self._selected.order.index is UNSEEN:
            await self._follow(self._target, await self._target.get(self._schema.layout.definition))
        target, key = self._target, None if after is None else self._key_of(after)
        (pairs, stored), loop = await self._read(target, key, size + 1), None
        if isinstance(target, AsyncTxn):
            series = PAGE_SERIES.setdefault(target, {}).setdefault(repr((self, self._bounds, self._reverse)), {})
            loop = series.get(key) or PageSeries(target, self._schema.layout.records)
            series.update({pair.key: loop for pair in pairs[size - 1 : -1]})
        token = self._token(pairs[size - 1].key) if len(pairs) > size else None
        return Page(list(self._records(pairs[:size], stored, loop)), token)

    async def update(self, function: Update[R], *, job: str | None = None, on_progress: OnProgress = None) -> int:
        """Change each record once, in the order of the primary key, and return their number. See the table's `update`.

        A transaction changes all records or none. A client commits batches, which stay after an error, and skips a
        record that is no longer selected when its batch runs.

        Args:
            job: a name under which a client stores its position. A call with the same name continues there.
            on_progress: called after each batch. A transaction is one batch.

        Raises:
            UsageError: as for the table's `update`; this is a snapshot, or a transaction with a `job`; or the job was
                begun by the other method, or with another index, value or `prefix`, or with a separate range.
        """
        return await self._change(checked_function(function), job, on_progress)

    async def delete(self, *, job: str | None = None, on_progress: OnProgress = None) -> int:
        """Remove the records, and return their number. See `update`."""
        with draining():  # a full disk would refuse the position
            return await self._change(None, job, on_progress)

    async def _change(self, function: Update[R] | None, job: str | None, on_progress: OnProgress) -> int:
        db, report = self._target, checked_callback(on_progress)
        if isinstance(db, AsyncTxn) and job is None:
            await self._visit_keys((whole := SelectionChange(function, None)).add)
            done = await write_in_parts(db, self._schema, whole.primaries, partial(self._write_part, db, whole))
            report(BuildProgress(self._index or "", done, done))
            return done
        if not isinstance(db, AsyncClient):
            raise UsageError("a snapshot is read-only, and a transaction has no job: use the table of a client")
        key = self._schema.layout.job_position(uuid4().hex if job is None else job)
        done, failures, warn_as = 0, 0, job
        try:
            while True:
                try:
                    if (position := self._job_position(await db.get(key), function, warn_as)).last == END:
                        return position.records
                    warn_as = None  # only the position that the call has found at its start can surprise
                    with low_priority():
                        await self._visit_keys((change := SelectionChange(function, position)).add)
                    async for reached in commit_batches(db, partial(self._write_batch, change, key)):
                        done, failures = reached.records or 0, 0
                        report(change.progress(self._index, reached))
                except (TimeoutError, UnavailableError) as error:
                    failures += 1
                    if failures > FAILED_READS_MAX or is_disk_full(error):
                        raise
        except BaseException as error:
            remedy = "The same job continues after them." if job else "Without a job, a new call changes them again."
            if done:
                error.add_note(f"Earlier batches have changed {done} records. {remedy}")
            raise
        finally:
            if job is None:
                with suppress(NokvError):
                    await db.delete(key)

    async def _write_batch(self, change: SelectionChange[R], key: bytes, tx: AsyncTxn, size: int) -> Reached:
        position = self._job_position(await tx.get(key), change.function, warn_as=None)
        primaries, last = change.batch_after(position.last, size >> (tx.attempt - 1), BATCH_BYTES)
        done = position.records + await self._write_part(tx, change, primaries, None)
        await tx.put(key, BuildPosition(last, done, position.selection).encode())
        return Reached(done, last >= change.last)

    async def _write_part(
        self, tx: AsyncTxn, change: SelectionChange[R], part: Sequence[bytes], later: Entries[R] | None
    ) -> int:
        schema, key = self._schema, self._schema.layout.definition
        wanted = [schema.layout.records + primary for primary in part]
        found = await tx.lookup(Query([*wanted, key], stable=key), isolation="snapshot")  # `write` protects its records
        await self._follow(tx, found.values[key])
        await prepare(tx, schema, schema.definition(found.values[key]), ())
        puts, deletes = self._changes(change, found.present(wanted), tx.writes.written)
        return await write(tx, schema, puts, deletes, None, "keep_ttl", postponed=later)

    async def _visit_keys(self, visit: Callable[[bytes], object] | None) -> int:
        """Count the entries in one snapshot, and pass their encoded primary keys to `visit`."""
        found, layout, is_index = 0, self._schema.layout, self._index is not None
        if is_index and isinstance(self._target, AsyncTxn):
            await self._target.confirm(layout.definition)
        async with one_snapshot(self._target) as view:
            await self._follow(view, await view.get(layout.definition))
            place, keys_only = self._selected.order.place, not (visit and is_index)
            if (indexer := self._selected.order.fallback_indexer) is not None:
                search = Search(self._schema, indexer, self._selected.ranges, 0, self._on_error, visit=visit)
                found = (await self._search(view, search)).count
            for one in () if indexer else self._selected.ranges:
                async for key, value in Walk(view, place, one, keys_only=keys_only, page=2000 if visit else 10_000):
                    found += 1
                    if visit is not None:
                        visit(value[1:] if is_index else key[len(layout.records) :])
            await check_types(view, self._selected.order, self._selected.rows, is_empty=not found)
        return found

    async def _read(
        self, target: Target, after: bytes | None, limit: int
    ) -> tuple[list[KV], dict[bytes, bytes | None]]:
        """The next entries (the next records if there is no index), and the values of the keys that they name.

        The same round trip reads the definition, which must allow the lookup.
        """
        used, key = self._selected, self._schema.layout.definition
        if self._index is not None and isinstance(target, AsyncTxn) and target.assumptions:
            await target.confirm(key)
        ranges = used.ranges[::-1] if self._reverse else used.ranges
        if after is not None:
            rest = (b"", after) if self._reverse else (successor(after), b"")
            ranges = [part for one in ranges if not (part := one.within(*rest)).is_empty]
        walks = used.has_gaps and (used.order.index.local or self._schema.has_local_entries)
        if (walks or len(ranges) > 1) and isinstance(target, AsyncClient):
            async with target.snapshot() as snapshot:
                return await self._read(snapshot, after, limit)
        pairs: list[KV] = []
        stored: dict[bytes, bytes | None] = {}
        for one in ranges or [NO_RANGE]:
            if (left := limit - len(pairs)) and walks:
                pairs += [pair async for pair in Walk(target, used.order.place, one, limit=left, reverse=self._reverse)]
            elif left:
                found = await target.lookup(Query((key,), one, left, self._reverse, used.order.follow, key))
                pairs += found.pairs
                stored |= found.values
        if walks:
            named = () if used.order.follow is None else used.order.follow.keys_of(pairs)
            stored = (await target.lookup(Query([*dict.fromkeys(named), key], stable=key))).values
        await self._follow(target, stored[key])
        if used.has_gaps and not walks and any(used.order.place.gap(pair.key) for pair in pairs):
            self._schema.has_local_entries = True
            return await self._read(target, after, limit)
        if self._selected is not used and (self._selected.base, self._selected.ranges) != (used.base, used.ranges):
            return await self._read(target, after, limit)
        if (indexer := self._selected.order.fallback_indexer) is not None:
            search = Search(self._schema, indexer, ranges, limit, self._on_error, self._reverse)
            pairs, stored = (await self._search(target, search)).first()
        await check_types(target, self._selected.order, self._selected.rows, is_empty=not pairs)
        return pairs, stored

    async def _search(self, target: Target, search: Search[R]) -> Search[R]:
        async with one_snapshot(target) as view:
            async for key, raw in Walk(view, self._schema.layout.record_place):
                search.add(key, raw)
        return search

    async def _follow(self, view: Target, stored_definition: bytes | None) -> None:
        """Select the keys by the stored index. Raises an error unless the definition allows the lookup."""
        schema, found = self._schema, None
        while (order := schema.ready_order(stored_definition, self._index, found)) is None:
            found = await view.get_many([schema.layout.annex, schema.layout.history])
        fields, used = order.index.fields, len(self._bounds.equal) + self._selected.rows[0].is_bound
        if fields and used > len(fields):
            text = f"is ordered by ({', '.join(fields)}), but the lookup has conditions on {used} fields"
            raise UsageError(f"{subject(schema.layout.name, self._index)} {text}")
        if order is not self._selected.order:
            self._selected = selected(order, self._bounds)


async def check_types(view: Target, order: Order, rows: Iterable[Row], *, is_empty: bool) -> None:
    """Compare the types of a lookup with the stored keys, and if it `is_empty`, once also those of the record type.

    Raises:
        TypeError: a value or bound has a type that its field does not have. bounds.py has the rules.
        TableError: the type of a field has changed since the keys were stored.
    """
    for probe in type_probes(order, rows):
        for keys in probe.ranges:
            walk = Walk(view, probe.place, keys, limit=1, keys_only=True, isolation="snapshot")
            if found := [key async for key, _ in walk]:
                probe.decide(found[0])
                break
    if is_empty and not order.is_compared:
        if order.has_declared_types:
            await _compare_stored_types(view, order)
        order.is_compared = True


async def _compare_stored_types(view: Target, order: Order) -> None:
    # None comes first, and says nothing about the type.
    walk = sample(view, order.place, 1, reverse=0 not in order.index.descending, keys_only=True)
    if sampled := [key async for key, _ in walk]:
        order.compare_key(sampled[0])
    elif not walk.rest.is_empty and order.name is not None:  # a local index with few entries
        layout, keys = order.layout, [order.layout.definition, order.layout.annex]
        found = await (view.get_many(keys, isolation="snapshot") if isinstance(view, AsyncTxn) else view.get_many(keys))
        order.compare_annex(layout.usable(found.get(layout.definition)), layout.decoded_annex(found.get(layout.annex)))


def one_snapshot(target: Target) -> AbstractAsyncContextManager[Target]:
    """A new snapshot of a client, or the given transaction or snapshot."""
    return target.snapshot() if isinstance(target, AsyncClient) else nullcontext(target)
