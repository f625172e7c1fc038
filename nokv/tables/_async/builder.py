"""Adds the entries of a new index for the existing records, while other programs write.

- A batch writes only the entries that are missing. The package documentation explains why it needs no locks.
- A change of the definition may wait for a lease. So only a batch without other writes makes the index ready.
- A record that expires is written again with all its entries, so they expire together also below data format 5.
"""

from typing import Any, TypeVar

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.results import KV
from nokv.tables._async.batches import next_batch, run_batches
from nokv.tables._async.walks import Walk
from nokv.tables._async.writes import prepare
from nokv.tables.changes import entries_of, missing_entries
from nokv.tables.comparison import Duplicates, SeenEntries
from nokv.tables.definition import EXPIRING
from nokv.tables.errors import UniqueError
from nokv.tables.indexes import Indexer
from nokv.tables.results import OnProgress, Reached
from nokv.tables.schema import Schema

R = TypeVar("R")


async def build(db: AsyncClient, schema: Schema[Any, R], name: str, on_progress: OnProgress) -> None:
    """Continue the build of an index until it is ready.

    Raises:
        UniqueError, BAD_RECORD: a record cannot get its entry.
        TableError: the index was dropped meanwhile, or this program cannot maintain an index.
    """
    await run_batches(db, schema.layout, name, lambda tx, size: _build_batch(tx, schema, name, size), on_progress)


async def find_duplicates(
    db: AsyncClient, schema: Schema[Any, R], indexer: Indexer[R], seen: SeenEntries | None = None
) -> UniqueError | None:
    """The error with the values that several records have in a unique index. `seen`: the result of a first pass."""
    search = Duplicates(schema, indexer, seen)
    async with db.snapshot() as snapshot:
        if seen is None:
            async for key, raw in Walk(snapshot, schema.layout.record_place):
                search.seen.add(search.entries(key, raw))
        if search.seen.candidates:
            async for key, raw in Walk(snapshot, schema.layout.record_place):
                search.collect(key, raw)
    return search.error()


async def _build_batch(tx: AsyncTxn, schema: Schema[Any, R], name: str, size: int) -> Reached:
    layout, position_key = schema.layout, schema.layout.build_position(name)
    found = await tx.get_many([layout.definition, position_key], isolation="serializable")
    definition = schema.definition(found.get(layout.definition))
    if schema.index(definition, name).state == "ready":
        return Reached(None, True)
    indexers = (await prepare(tx, schema, definition)).indexers
    batch = await next_batch(tx, layout, found.get(position_key), size)
    await _add_entries(tx, schema, next(one for one in indexers if one.name == name), indexers, batch.records)
    is_ready = batch.is_last and not tx.size_bytes
    if is_ready:
        ready = definition.with_index(name, definition.indexes[name].in_state("ready"))
        await tx.write_many({layout.definition: ready.encode(), position_key: None})
    else:
        await tx.put(position_key, batch.position.encode())
    return Reached(batch.position.records, is_ready)


async def _add_entries(
    tx: AsyncTxn, schema: Schema[Any, R], indexer: Indexer[R], indexers: list[Indexer[R]], batch: dict[bytes, KV]
) -> None:
    """Add the missing entries of records, which are given by their encoded primary keys."""
    entries = entries_of(schema, indexer, batch)
    stored = await tx.get_many([entry for entry, _ in entries], isolation="snapshot")
    permanent, expiring = missing_entries(indexer, entries, batch, stored)
    await tx.write_many(permanent)
    if not expiring:
        return
    # With this read, the commit fails instead of restoring a record that has expired meanwhile.
    await tx.get_many([pair.key for pair in expiring.values()], isolation="serializable")
    candidates = [one for other in indexers for one in entries_of(schema, other, expiring)]
    stored.update(await tx.get_many([entry for entry, _ in candidates if entry not in stored], isolation="snapshot"))
    for entry, primary in candidates:
        if stored.get(entry, b"")[1:] == primary:  # another build may not have reached the record
            await tx.put_until(entry, EXPIRING + primary, expiring[primary].expire_ms)
    for pair in expiring.values():
        await tx.put_until(pair.key, pair.value, pair.expire_ms)
