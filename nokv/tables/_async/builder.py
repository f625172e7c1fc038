"""Adds the entries of a new index for the existing records, while other programs write.

- Each batch is a transaction that also stores the position. So any program can continue after a crash, and of two
  builders only one commits a batch.
- A change of the definition may wait for a lease. So only a batch without other writes makes the index ready.
- A batch writes only the entries that are missing. The package documentation explains why it needs no locks.
- A transaction cannot give a new key exactly the expiry of an existing key. So a record that expires is written again
  with all its entries, which delays its expiry by at most the duration of the commit.
"""

from collections.abc import Callable
from typing import Any, Final, TypeVar

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.limits import Limits
from nokv.client.results import KV
from nokv.tables._async.writes import verified_indexers
from nokv.tables.definition import EXPIRING, PERMANENT, BuildPosition
from nokv.tables.results import BuildProgress
from nokv.tables.schema import Indexer, Schema

R = TypeVar("R")

BATCH_RECORDS: Final = 1000
BATCH_BYTES: Final = 1 << 20
"""Size of a batch: large enough to share its round trips, small enough not to delay other writes."""
BATCH_TIMEOUT_S: Final = 60.0
"""Time for one batch with all its attempts. A long job should outlast the failure of a node."""


async def build(
    db: AsyncClient, schema: Schema[Any, R], name: str, on_progress: Callable[[BuildProgress], object] | None
) -> None:
    """Continue the build of an index until it is ready.

    Raises:
        UniqueError, CodecError, LimitError: a record cannot get its entry.
        TableError: the index was dropped meanwhile, or this program cannot maintain an index.
    """
    total = 0
    if on_progress is not None:
        position = BuildPosition.decode(await db.get(schema.layout.build_position(name)))
        total, records = position.records, schema.layout.records
        async for _ in db.scan(prefix=records, after=records + position.last, keys_only=True, page=10_000):
            total += 1
    done, is_ready, reported = 0, False, None
    while not is_ready:
        attempts = db.attempts(timeout=BATCH_TIMEOUT_S, isolation="snapshot")
        reached, is_ready = await attempts.run(_build_batch, schema, name, db.limits)
        done = max(done, total) if reached is None else reached
        progress = BuildProgress(name, done, done if is_ready else max(done, total))
        if on_progress is not None and progress != reported:
            on_progress(reported := progress)


async def _build_batch(tx: AsyncTxn, schema: Schema[Any, R], name: str, limits: Limits) -> tuple[int | None, bool]:
    """Returns the number of records so far (None: another builder has finished), and whether the index is ready."""
    layout, position_key = schema.layout, schema.layout.build_position(name)
    found = await tx.get_many([layout.definition, position_key], isolation="serializable")
    definition = schema.definition(found.get(layout.definition))
    index = schema.index(definition, name)
    if index.state == "ready":
        return None, True
    indexers = await verified_indexers(tx, schema, definition)
    position = BuildPosition.decode(found.get(position_key))
    # A smaller batch is less likely to have a record that changes or expires before the commit.
    size = max(1, min(BATCH_RECORDS, limits.txn_keys_max // (len(indexers) + 3)) >> (tx.attempt - 1))
    batch: dict[bytes, KV] = {}
    size_bytes, is_last = 0, True
    async for pair in tx.scan(prefix=layout.records, after=layout.records + position.last, limit=size):
        batch[pair.key[len(layout.records) :]] = pair
        size_bytes += len(pair.key) + len(pair.value)
        if len(batch) == size or size_bytes >= min(BATCH_BYTES, limits.txn_bytes_max // 8):
            is_last = False
            break
    await _add_entries(tx, schema, schema.indexer(definition, name), indexers, batch)
    records = position.records + len(batch)
    is_ready = is_last and not tx.size_bytes
    if is_ready:
        ready = definition.with_index(name, index.in_state("ready"))
        await tx.write_many({layout.definition: ready.encode(), position_key: None})
    else:
        await tx.put(position_key, BuildPosition(next(reversed(batch)), records).encode())
    return records, is_ready


async def _add_entries(
    tx: AsyncTxn, schema: Schema[Any, R], indexer: Indexer[R], indexers: list[Indexer[R]], batch: dict[bytes, KV]
) -> None:
    """Add the missing entries of records, which are given by their encoded primary keys."""
    entries = {
        primary: indexer.stable_entry(schema.decoded(primary, pair.value), schema.decoded(primary, pair.value), primary)
        for primary, pair in batch.items()
    }
    stored = await tx.get_many(entries.values(), isolation="snapshot")
    permanent: dict[bytes, bytes | None] = {}
    expiring: dict[bytes, KV] = {}
    for primary, entry in entries.items():
        if (held := stored.get(entry)) is not None:
            if held[1:] != primary:
                raise indexer.duplicate(entry, held[1:], primary)
        elif batch[primary].expire_ms:
            stored[entry], expiring[primary] = EXPIRING + primary, batch[primary]
        else:
            stored[entry] = permanent[entry] = PERMANENT + primary
    await tx.write_many(permanent)
    if not expiring:
        return
    # With this read, the commit fails instead of restoring a record that has expired meanwhile.
    await tx.get_many([pair.key for pair in expiring.values()], isolation="serializable")
    candidates = [
        (other.entry(schema.decoded(primary, pair.value), primary), primary)
        for primary, pair in expiring.items()
        for other in indexers
    ]
    stored.update(await tx.get_many([entry for entry, _ in candidates if entry not in stored], isolation="snapshot"))
    for entry, primary in candidates:
        if stored.get(entry, b"")[1:] == primary:  # another build may not have reached the record
            await tx.put_until(entry, EXPIRING + primary, expiring[primary].expire_ms)
    for pair in expiring.values():
        await tx.put_until(pair.key, pair.value, pair.expire_ms)
