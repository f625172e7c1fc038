"""Adds the entries of a new index for the existing records, while other programs write.

- A batch writes only the entries that are missing. It need not lock the records: a concurrent writer of a record also
  writes or locks the key of the old entry, and so conflicts with the batch (invariant 4 in tables/__init__.py).
- A write of the definition may have to wait until the leases on it have ended (definitions.py). Entries in the same
  transaction would be delayed too, so a separate, final batch marks the index as ready.
- A record with a ttl is written again with all its entries in one transaction, which gives them all the same expiry.
"""

from typing import Any

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.results import KV
from nokv.tables._async import definitions
from nokv.tables._async.batches import RecordJob, next_batch
from nokv.tables._async.walks import Walk
from nokv.tables.changes import entries_of, missing_entries
from nokv.tables.comparison import Duplicates, SeenEntries
from nokv.tables.definition import EXPIRING, primary_in
from nokv.tables.errors import UniqueError
from nokv.tables.indexes import Indexer
from nokv.tables.schema import Schema


class Build[R](RecordJob[R]):
    """The build of an index.

    Raises:
        UniqueError, BAD_RECORD: a record cannot get its entry.
        TableError: the index was dropped meanwhile, or this program cannot maintain an index.
    """

    async def batch(self, tx: AsyncTxn, cursor: int, size: int) -> tuple[int, bool]:
        """See BatchJob."""
        schema = self.schema
        accepted, position = await definitions.read_with_position(tx, schema, self.position_key)
        definition = accepted.definition
        if schema.index(definition, self.index).state == "ready":  # another program has finished the build
            return max(cursor, self.total), True
        indexers = (await definitions.prepare(tx, schema, accepted)).indexers
        batch = await next_batch(tx, schema.layout, position, size)
        await _add_entries(tx, schema, next(one for one in indexers if one.name == self.index), indexers, batch.records)
        is_ready = batch.is_last and not tx.size_bytes
        if is_ready:
            ready = definition.with_index(self.index, definition.indexes[self.index].in_state("ready"))
            await tx.write_many({schema.layout.definition: ready.encode(), self.position_key: None})
        else:
            await tx.put(self.position_key, batch.position.encode())
        return batch.position.records, is_ready


async def find_duplicates[R](
    db: AsyncClient, schema: Schema[Any, R], indexer: Indexer[R], seen: SeenEntries | None = None
) -> UniqueError | None:
    """Search a unique index for duplicate values.

    Returns an error that lists them, or None if there are no duplicates. The search takes two passes over the records;
    a caller that has done the first pass gives its result as `seen`.
    """
    search = Duplicates(schema, indexer, seen)
    async with db.snapshot() as snapshot:
        if seen is None:
            async for key, raw in Walk(snapshot, schema.layout.record_place):
                search.seen.add(search.entries(key, raw))
        if search.seen.candidates:
            async for key, raw in Walk(snapshot, schema.layout.record_place):
                search.collect(key, raw)
    return search.error()


async def _add_entries[R](
    tx: AsyncTxn, schema: Schema[Any, R], indexer: Indexer[R], indexers: list[Indexer[R]], batch: dict[bytes, KV]
) -> None:
    """Add the missing entries of records, which are given by their encoded primary keys."""
    entries = entries_of(schema, indexer, batch)
    stored = await tx.get_many([entry for entry, _ in entries], isolation="snapshot")
    permanent, expiring = missing_entries(indexer, entries, batch, stored)
    await tx.write_many(permanent)
    if not expiring:
        return
    # The records are written again below. This serializable read makes the commit fail if a record expires meanwhile,
    # so that the write does not bring the record back.
    await tx.get_many([pair.key for pair in expiring.values()], isolation="serializable")
    candidates = [one for other in indexers for one in entries_of(schema, other, expiring)]
    stored.update(await tx.get_many([entry for entry, _ in candidates if entry not in stored], isolation="snapshot"))
    for entry, primary in candidates:
        # Rewrite only the entries that exist: the build of another index may not have reached this record.
        if primary_in(stored.get(entry, b"")) == primary:
            await tx.put_until(entry, EXPIRING + primary, expiring[primary].expire_ms)
    for pair in expiring.values():
        await tx.put_until(pair.key, pair.value, pair.expire_ms)
