"""Raises the version of a table to that of the program, and writes the older records again.

Raising the version stops the older programs, so no old record can appear behind the position. The records are written
like all others, so their entries and their expiry stay right.
"""

from typing import Any, TypeVar

from msgspec import structs

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.tables._async.batches import next_batch, run_batches, run_step
from nokv.tables._async.catalog import define_and_build, drop
from nokv.tables._async.trials import retire, try_release
from nokv.tables._async.writes import prepare, write
from nokv.tables.declaration import raised
from nokv.tables.definition import BuildPosition
from nokv.tables.errors import TableError
from nokv.tables.results import OnProgress, Reached
from nokv.tables.schema import Schema

R = TypeVar("R")


async def migrate(db: AsyncClient, schema: Schema[Any, R], on_progress: OnProgress) -> None:
    """Raise the version, build the indexes that have waited for it, convert the records, and retire older releases."""
    is_older = schema.definition(await db.get(schema.layout.definition)).version < schema.versions.newest
    trial = await try_release(db, schema, set(), in_full=is_older)  # nothing can undo the next step
    if not is_older:  # the conversion corrects the entries, and names the records that fail
        trial.mismatches.clear()
        trial.rehearsal.failures.clear()
    for error in (*trial.rehearsal.failures.values(), *trial.refusals(beside_older=False)):
        raise error
    await run_step(db, _raise_version, schema)
    definition = await define_and_build(db, trial, on_progress, ())
    for name in schema.replaced(definition):
        await drop(db, schema.layout, name)
    await run_batches(db, schema.layout, "", lambda tx, size: _convert_batch(tx, schema, size), on_progress)
    await run_step(db, retire, schema, of_all=False)


async def _raise_version(tx: AsyncTxn, schema: Schema[Any, R]) -> None:
    layout = schema.layout
    definition = schema.definition(await tx.get(layout.definition))
    if definition.version < schema.versions.newest:
        await prepare(tx, schema, definition)
        after, annex = raised(schema, definition, layout.decoded_annex(await tx.get(layout.annex)))
        await tx.write_many({layout.definition: after.encode(), layout.annex: annex.encode()})
        await tx.put(layout.migration, BuildPosition().encode())  # a full disk refuses this, and so the whole step


async def _convert_batch(tx: AsyncTxn, schema: Schema[Any, R], size: int) -> Reached:
    layout, newest = schema.layout, schema.versions.newest
    found = await tx.get_many([layout.definition, layout.migration], isolation="serializable")
    definition = schema.definition(found.get(layout.definition))
    if definition.version < newest:
        text = f"has returned to version {definition.version}, probably by a restore: call migrate() again"
        raise TableError(text, table=layout.name, code="version")
    if definition.oldest == newest:
        return Reached(None, True)
    batch = await next_batch(tx, layout, found.get(layout.migration), size)
    old = {primary: pair for primary, pair in batch.records.items() if schema.versions.of(pair.value)[0] < newest}
    if batch.is_last and not old:  # only this batch may wait for a lease on the definition
        complete = structs.replace(definition, oldest=newest)
        await tx.write_many({layout.definition: complete.encode(), layout.migration: None})
        return Reached(batch.position.records, True)
    converted = {primary: schema.converted(primary, pair.value) for primary, pair in old.items()}
    await write(tx, schema, converted, (), None, "keep_ttl")
    await tx.put(layout.migration, batch.position.encode())
    return Reached(batch.position.records, False)
