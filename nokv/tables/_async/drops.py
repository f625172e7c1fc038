"""Drops tables and indexes. Every step is a transaction, so any program can continue after a crash.

- A drop first sets the state "dropping", which stops all writers. Each later step checks that the state is still
  "dropping". Otherwise a slow program could delete the keys of a new or restored table with the same name. For this
  reason, a drop cannot use `delete_range`.
- The regions of a large table are emptied at the same time, as *parts*. The definition is removed only after all parts.
- A drop stores no position, so it also works on a full disk.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec import structs

from nokv.client._async.client import AsyncClient
from nokv.client._async.interface import AsyncLanes, lanes_of, may_use_lanes, parts_of
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import TimeoutError, UnavailableError
from nokv.client.key_range import KeyRange, successor
from nokv.client.lookup import NO_RANGE, Query
from nokv.client.priority import PASSES_TRACE
from nokv.tables._async.batches import STEP_TIMEOUT_S, BatchJob, Steps
from nokv.tables._async.walks import Walk
from nokv.tables.definition import Definition, Layout
from nokv.tables.placement import LocalPlace, Place
from nokv.tables.releases.declaration import is_dropping

DROP_KEYS: Final = 1000
DROP_PAGES: Final = 16
"""One step of a drop deletes at most DROP_KEYS keys.

It scans at most DROP_PAGES pages to find them, because the entries of a local index lie between other keys.
"""
DROPPED_REGIONS_MAX: Final = 8
"""The most parts of a drop that run at the same time."""
SMALL_BATCHES: Final = 4
"""A drop uses parts and a lease only after this many batches.

The removal of the definition must wait for the end of the lease. And the first batches meet a low rate limit.
"""

OnDeleted = Callable[[int], object] | None
"""Gets the number of keys that a step has deleted. Several threads may call it."""


async def drop(steps: Steps, layout: Layout, index: str | None, on_deleted: OnDeleted = None) -> bool:
    """Remove an index, or the whole table if `index` is None. Returns whether it existed."""
    existed = await steps.run(_begin_drop, layout, index)
    await finish_drop(steps, layout, index, on_deleted)
    return existed


async def finish_drop(steps: Steps, layout: Layout, index: str | None, on_deleted: OnDeleted = None) -> None:
    """Delete the keys and the definition of an index or a table, if its state is "dropping"."""
    await _Drop(steps, layout, index, on_deleted).finish(_Cursor(NO_RANGE, None))


async def _begin_drop(tx: AsyncTxn, layout: Layout, index: str | None) -> bool:
    raw = await tx.get(layout.definition)
    if index is None:
        if raw is not None:
            await tx.put(layout.definition, structs.replace(layout.decoded(raw), state="dropping").encode())
        return raw is not None
    definition = layout.usable(raw)
    if (stored := definition.indexes.get(index)) is not None:
        dropping = definition.with_index(index, stored.in_state("dropping"))
        annex = layout.decoded_annex(await tx.get(layout.annex)).after_drop(index, stored.in_state("ready"))
        await tx.write_many(
            {layout.definition: dropping.encode(), layout.annex: annex.encode(), layout.build_position(index): None}
        )
    return stored is not None


class _Cursor(NamedTuple):
    """The range `rest` that a drop still has to scan.

    `since` is the time of the definition's last write. If the definition is written again, `rest` is outdated.
    """

    rest: KeyRange
    since: int | None
    deleted: int = 0
    """The keys that the last batch has deleted."""
    batches: int = 0
    """The consecutive batches that have not reached the end of `rest`."""


@dataclass
class _Batches(BatchJob[_Cursor]):
    """Deletes keys of an index, or of the whole table if `index` is None."""

    steps: Steps
    layout: Layout
    index: str | None
    on_deleted: OnDeleted
    flags = PASSES_TRACE

    async def finish(self, cursor: _Cursor) -> None:
        await self.run(self.steps, cursor, min(DROP_KEYS, self.steps.db.limits.txn_keys_max))

    def committed(self, cursor: _Cursor, *, is_last: bool) -> None:
        if self.on_deleted is not None and cursor.deleted:
            self.on_deleted(cursor.deleted)

    async def dropping(self, tx: AsyncTxn, cursor: _Cursor) -> Definition | None:
        """The definition, or None if the drop has ended. The commit of the batch checks that it is unchanged."""
        key = self.layout.definition
        # As a stable key, the definition can be leased. A batch in another region then commits in one phase.
        query = Query([key], stable=key) if cursor.batches >= SMALL_BATCHES else Query([key])
        raw = (await tx.lookup(query, isolation="serializable")).values[key]
        definition = None if raw is None else self.layout.decoded(raw)
        return definition if definition is not None and is_dropping(definition, self.index) else None

    def place_in(self, definition: Definition) -> Place:
        index = self.index
        return Place(self.layout.prefix) if index is None else self.layout.place(index, definition.indexes[index])

    async def delete_first(self, tx: AsyncTxn, place: Place, rest: KeyRange, size: int) -> tuple[KeyRange, int]:
        """Delete the first keys of a range. Returns the remaining range, and the number of deleted keys."""
        walk = Walk(tx, place, rest, limit=size, pages=DROP_PAGES, keys_only=True, isolation="snapshot")
        deletes: dict[bytes, None] = {key: None async for key, _ in walk}
        await tx.write_many(deletes)
        return walk.rest, len(deletes)


@dataclass
class _Part(_Batches):
    """Empties a range. It ends early if the definition is written again, if another part has failed, or at a rate
    limit."""

    lanes: AsyncLanes

    def may_continue(self) -> bool:
        return not self.lanes.is_ending and may_use_lanes(self.steps.db)

    async def batch(self, tx: AsyncTxn, cursor: _Cursor, size: int) -> tuple[_Cursor, bool]:
        definition = await self.dropping(tx, cursor)
        if definition is None or await tx.written_at(self.layout.definition) != cursor.since:
            return cursor._replace(deleted=0), True
        rest, deleted = await self.delete_first(tx, self.place_in(definition), cursor.rest, size)
        return cursor._replace(rest=rest, deleted=deleted), rest.is_empty


class _Drop(_Batches):
    """Empties the whole range, by itself or through parts, and then removes the definition."""

    async def prepare(self, db: AsyncClient, cursor: _Cursor) -> _Cursor:
        if cursor.batches < SMALL_BATCHES or not may_use_lanes(db):
            return cursor
        if len(parts := await parts_of(db, cursor.rest, STEP_TIMEOUT_S)) == 1:
            return cursor
        part = _Part(self.steps, self.layout, self.index, self.on_deleted, lanes_of(db, DROPPED_REGIONS_MAX))
        try:
            await part.lanes.run(part.finish, [cursor._replace(rest=keys) for keys in parts])
        except TimeoutError, UnavailableError:
            # The parts may have overloaded the cluster themselves. So the next batch runs alone, and the drop fails
            # only if that batch fails too. In an outage, a single read fails sooner than that batch.
            if may_use_lanes(db):
                await db.get(self.layout.definition)
            return cursor
        # After a rate limit, continue without parts. If a part has ended early for another reason, the next batch also
        # finds that the definition was written.
        return _Cursor(NO_RANGE, cursor.since) if may_use_lanes(db) else cursor

    async def batch(self, tx: AsyncTxn, cursor: _Cursor, size: int) -> tuple[_Cursor, bool]:
        layout = self.layout
        index = self.index
        definition = await self.dropping(tx, cursor)
        if definition is None:
            return _Cursor(NO_RANGE, None), True
        place = self.place_in(definition)
        whole = place.range.within(successor(layout.definition), b"")
        since = await tx.written_at(layout.definition)

        # If the definition was written since the last batch, start over. The table or index may have been created or
        # restored, and dropped again, so the part that was scanned may have new keys.
        keys = cursor.rest if cursor.since == since else whole
        rest, deleted = await self.delete_first(tx, place, keys, size)
        if deleted or not rest.is_empty:
            return _Cursor(rest, since, deleted, 0 if rest.is_empty else cursor.batches + 1), False
        if keys != whole and not isinstance(place, LocalPlace):
            # Scan the whole range once more, to find keys that a restore has added meanwhile. A local index skips this
            # second scan, because its range also contains all records.
            return _Cursor(whole, since), False
        await tx.write_many({layout.definition: None if index is None else definition.with_index(index, None).encode()})
        return _Cursor(NO_RANGE, since), True
