"""Reads a table's stored definition, so that a program notices new indexes, migrations and drops.

cache.py keeps the results. This overview shows when each call reads the definition:

    call                         reads the definition                        function
    get, get_many                with the records; but not on a client or    read_records
                                 snapshot whose last TRUSTED_HITS reads
                                 and this read find all their records
    ttl                          at first, and for a missing record          read_records
    find, scan                   with each page or chunk                     lookup_range, order_of
    count                        once, in its snapshot                       read, order_of
    a write                      with the old records, and serializable      lookup, prepare
    insert on a client           not if a write has verified it: the         unchanged
                                 cached bytes are a condition of the commit
    a batch of a job             in its transaction                          lookup, read_with_position
    watch                        never

`create`, `plan`, `migrate`, `check` and the drops work on the definition itself, so each of their steps reads it.

`lookup` and `lookup_range` mark the key of the definition as *stable*, which means that it rarely changes. A worker
that holds a lease on a stable key may return its value without a new read, and a write of the key waits until all
leases have ended. So every read returns the definition of its snapshot.

The `Annex` and the `History` are cached until the definition changes. The first write reads them. While a migration is
pending, the first lookup in each index reads them too. A write that would erase fields which its record type lacks
reads the history again, to see whether another release still uses these fields.
"""

from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any, Final

from nokv.client._async.client import AsyncClient
from nokv.client._async.interface import run_shared
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import NokvError
from nokv.client.key_range import KeyRange
from nokv.client.limits import Isolation
from nokv.client.lookup import Found, Query
from nokv.proto.kv import Condition, Follow
from nokv.tables._async import samples
from nokv.tables._async.walks import Target, peek
from nokv.tables.cache import Accepted, Prepared
from nokv.tables.errors import TableError
from nokv.tables.history import History
from nokv.tables.indexers import Indexers, replacement_order
from nokv.tables.indexes import Order, SearchedOrder
from nokv.tables.schema import Schema

TRUSTED_HITS: Final = 16
"""After this many consecutive reads have found their records, `read_records` no longer reads the definition."""


# ---- reading the definition ------------------------------------------------------------------------------------------


async def read[R](view: Target, schema: Schema[Any, R]) -> Accepted[R]:
    """Read only the definition. Raises TableError as `Schema.accept` does, like all functions here."""
    return schema.accept(await view.get(schema.layout.definition))


async def lookup[R](
    view: Target, schema: Schema[Any, R], keys: Iterable[bytes], isolation: Isolation | None = None
) -> tuple[Found, Accepted[R]]:
    """Read keys and the definition in one round trip. `isolation` applies only to a transaction."""
    key = schema.layout.definition
    if isinstance(view, AsyncTxn):
        found = await view.lookup(Query([*keys, key], stable=key), isolation=isolation)
    else:
        found = await view.lookup(Query([*keys, key], stable=key))
    return found, schema.accept(found.values[key])


async def lookup_range[R](
    view: Target, schema: Schema[Any, R], keys: KeyRange, limit: int, follow: Follow | None, *, reverse: bool
) -> tuple[Found, Accepted[R]]:
    """Read the first pairs of a range, the records that they name, and the definition in one round trip."""
    key = schema.layout.definition
    found = await view.lookup(Query((key,), keys, limit, reverse, follow, key))
    return found, schema.accept(found.values[key])


async def read_with_position[R](tx: AsyncTxn, schema: Schema[Any, R], key: bytes) -> tuple[Accepted[R], bytes | None]:
    """Read the definition and the position of a build or migration.

    This read takes no lease on the definition. The last batch of the job writes the definition, and would have to wait
    for the lease.
    """
    found = await tx.get_many([schema.layout.definition, key], isolation="serializable")
    return schema.accept(found.get(schema.layout.definition)), found.get(key)


async def read_records[R](
    view: Target, schema: Schema[Any, R], keys: Collection[bytes], isolation: Isolation | None
) -> dict[bytes, bytes]:
    """Read records by their stored keys.

    The definition is read with the records, to notice a dropped table. But finding a record also shows that the table
    exists. So after TRUSTED_HITS consecutive reads have found all their records, this function uses cheaper plain gets.
    If a record is missing, it reads the definition to see whether the table was dropped. A transaction always reads the
    definition, because a write will need it.
    """
    cache = schema.cache
    if cache.hits >= TRUSTED_HITS and not isinstance(view, AsyncTxn):
        if len(keys) == 1:
            (key,) = keys
            if (raw := await view.get(key)) is not None:
                return {key: raw}
        else:
            records = await view.get_many(list(keys))
            if len(records) == len(keys):
                return records
    found, _accepted = await lookup(view, schema, keys, isolation)
    records = found.present(keys)
    cache.hits = cache.hits + 1 if len(records) == len(keys) else 0
    return records


def unchanged[R](schema: Schema[Any, R], accepted: Accepted[R]) -> Condition:
    """The condition that the definition still has its cached bytes, for a commit that has not read the definition."""
    return Condition(schema.layout.definition, accepted.raw)


async def read_history[R](tx: AsyncTxn, schema: Schema[Any, R]) -> History:
    """Read the current history. The history can change even if the definition does not."""
    return schema.layout.decoded_history(await tx.get(schema.layout.history, isolation="snapshot"))


async def _read_annex[R](view: Target, schema: Schema[Any, R], accepted: Accepted[R]) -> tuple[Indexers[R], History]:
    layout = schema.layout
    found = await peek(view, [layout.annex, layout.history])
    indexers = Indexers(schema, accepted.definition, layout.decoded_annex(found.get(layout.annex)))
    return indexers, layout.decoded_history(found.get(layout.history)).with_findings_of(schema.cache.own_history)


# ---- the first lookup under a definition -----------------------------------------------------------------------------


async def order_of[R](view: Target, schema: Schema[Any, R], accepted: Accepted[R], name: str | None) -> Order:
    """The `Order` for a lookup in the index `name`, or in the primary key if `name` is None.

    Raises IndexNotReadyError if the index is not built yet.
    """
    if name not in accepted.orders:
        accepted.orders[name] = schema.key_order if name is None else await _index_order(view, schema, accepted, name)
    return accepted.orders[name]


async def _index_order[R](view: Target, schema: Schema[Any, R], accepted: Accepted[R], name: str) -> Order:
    definition = accepted.definition
    if replacement := replacement_order(schema, definition, name):
        return replacement
    order = schema.order(name, schema.ready_index(definition, name))
    if schema.versions.only_rename(definition.oldest):
        return order
    indexers, history = await _read_annex(view, schema, accepted)
    if name in schema.searched(definition, History()) or schema.has_migrated_input(name, definition):
        return SearchedOrder(order, indexers.of(name), schema.key.fields)
    try:
        indexer = indexers.of(name)
    # This program cannot compute the entries. A lookup is still allowed, and trusts the stored entries.
    except TableError:
        return order
    if not schema.versions.are_declared(definition.oldest) or name in schema.searched(definition, history):
        return SearchedOrder(order, indexer, schema.key.fields)
    return order


# ---- the first write under a definition ------------------------------------------------------------------------------


async def prepare[R](
    tx: AsyncTxn, schema: Schema[Any, R], accepted: Accepted[R], written: Collection[bytes] | None = None
) -> Prepared[R]:
    """Get the indexers for a write.

    `written` has the primary keys of the records that the write puts. It is None if they are not known.

    `create` checks that a program computes the stored entries. But a program may write without calling `create`, or
    keep running while an index is replaced. So the first write recomputes a sample of the entries of each index whose
    values depend on code or defaults (`Prepared.doubtful`). A write that only deletes skips this check, and the sample
    leaves out the records in `written`. So a damaged record can always be deleted or corrected.
    """
    if accepted.verified is not None:
        return accepted.verified
    if accepted.prepared is None:
        indexers, history = await _read_annex(tx, schema, accepted)
        prepared = indexers.for_writer(history)
        if missing := indexers.missing_unique(history):
            if written:
                remedy = "call create(), or write through a Table that does not declare it"
                text = f"is unique, but is not stored as declared, so a write could add a duplicate: {remedy}"
                raise TableError(text, table=schema.layout.name, index=missing[0], code="no_index")
            return await _sampled(tx, schema, prepared, written)
        accepted.prepared = prepared
    prepared = await _sampled(tx, schema, accepted.prepared, written)
    if written is None or written:
        accepted.verified = prepared
        schema.cache.unprepared_writes = 0
    return prepared


async def _sampled[R](
    tx: AsyncTxn, schema: Schema[Any, R], prepared: Prepared[R], written: Collection[bytes] | None
) -> Prepared[R]:
    if written is None or written:
        await samples.check_key_types(tx, schema)
        for indexer in prepared.doubtful:
            await samples.check_entries(tx, schema, indexer, written or ())
    return prepared


async def share_preparation[R](db: AsyncClient, schema: Schema[Any, R]) -> None:
    """Let concurrent first writes share one call of `prepare`.

    Errors are ignored here, because each write then repeats `prepare` and raises the error itself.
    """
    cache = schema.cache
    if cache.accepted is not None and cache.accepted.verified is not None:
        return

    async def work() -> None:
        with suppress(NokvError):
            async with db.begin(isolation="snapshot") as tx:
                await prepare(tx, schema, await read(tx, schema))

    cache.unprepared_writes += 1
    if cache.unprepared_writes > 1:
        await run_shared(db, f"table {schema.layout.name}", work, db.config.txn_timeout / 2)
