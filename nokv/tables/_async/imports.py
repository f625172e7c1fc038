"""Writes a batch of the records of a file through the table object of a program, in one transaction."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.lookup import Found, Query
from nokv.client.transactions.write_buffer import value_of
from nokv.tables._async.batches import STEP_TIMEOUT_S
from nokv.tables._async.table import AsyncTable
from nokv.tables.changes import Expiry

Puts = dict[bytes, tuple[Any, Expiry | None]]
"""Records by their stored keys, each with its expiry. None keeps the expiry of the stored record."""
Remember = Callable[[Mapping[bytes, bytes | None]], None]
Put = Callable[[Sequence[bytes], Callable[[Found], tuple[Puts, Any]], Remember | None], Any]
"""`put_decided` for one table and client."""

_SOME_TTL: Final = Expiry(3600.0)
"""Makes a table write the entries of an expiring record. The exact time replaces it before the commit."""


async def put_decided[T](
    table: AsyncTable[Any, Any],
    db: AsyncClient,
    keys: Sequence[bytes],
    decide: Callable[[Found], tuple[Puts, T]],
    remember: Remember | None,
) -> T:
    """Read the stored `keys`, write the records that `decide` chooses, and return its other result. With `remember`,
    the writes go to that function instead of the cluster.

    Raises:
        NokvError: as for `put_many`. Any error of `decide` or of an index function.
    """

    async def write(tx: AsyncTxn) -> T:
        puts, result = decide(await tx.lookup(Query(list(dict.fromkeys(keys)))))
        await _put(table, tx, puts)
        return result

    if remember is None:
        return await db.attempts(timeout=STEP_TIMEOUT_S, isolation="snapshot").run(write)
    async with db.begin(timeout=STEP_TIMEOUT_S, isolation="snapshot") as tx:
        result = await write(tx)
        writes = {one.key: value_of(one) for one in tx.writes.mutations()}
        await tx.rollback()
    remember(writes)
    return result


async def _put(table: AsyncTable[Any, Any], tx: AsyncTxn, puts: Puts) -> None:
    layout = table._schema.layout
    groups: dict[Expiry | None, list[Any]] = {}
    times = {}
    for key, (record, expiry) in puts.items():
        if expiry is not None and expiry.at_ms:
            times[layout.record_place.value(key)] = expiry.at_ms
            expiry = _SOME_TTL
        groups.setdefault(expiry, []).append(record)
    for expiry, records in groups.items():
        await table.on(tx).put_many(records, ttl=expiry and expiry.ttl, keep_ttl=expiry is None)
    if not times:
        return

    await tx.confirm()  # the repair of an assumption would write the entries again
    for one in list(tx.writes.mutations()):
        value = value_of(one) if one.ttl_ms and one.key.startswith(layout.prefix) else None
        if value is not None and (at_ms := times.get(layout.owner_of(one.key, value))):
            await tx.put_until(one.key, value, at_ms)
