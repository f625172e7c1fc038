"""Writes a batch of the records of a file through the table object of a program.

A record that the table already has with the same values counts as done. So a batch can be repeated after an unknown
commit, and a whole import after a crash, without a stored position.
"""

from collections.abc import Sequence
from typing import Any

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.priority import low_priority
from nokv.client.transactions.write_buffer import value_of
from nokv.tables._async.batches import STEP_TIMEOUT_S
from nokv.tables._async.table import AsyncTable
from nokv.tables.exchange.batches import Import, Tally
from nokv.tables.exchange.rows import Incoming


async def import_batch(table: AsyncTable[Any, Any], db: AsyncClient, job: Import, rows: Sequence[Incoming]) -> Tally:
    """Write all rows that the table lacks, or none.

    Raises:
        ExistingRecordError: see `Import.decide`. NokvError: as for `put_many`. Any error of an index function.
    """
    keys = job.keys_of(rows)

    async def write(tx: AsyncTxn) -> Tally:
        records, tally = job.decide(keys, rows, await tx.get_many(keys))
        if records:
            await table.on(tx).put_many(records, ttl=job.ttl)
        return tally

    with low_priority():
        if job.dry_run is None:
            return await db.attempts(timeout=STEP_TIMEOUT_S, isolation="snapshot").run(write)
        async with db.begin(timeout=STEP_TIMEOUT_S, isolation="snapshot") as tx:
            tally = await write(tx)
            writes = {one.key: value_of(one) for one in tx.writes.mutations()}
            await tx.rollback()
        job.dry_run.add(writes)
        return tally
