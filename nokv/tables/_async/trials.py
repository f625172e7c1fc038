"""Runs the trial of a release on one snapshot, and stores the release in the history. releases.py has the rules."""

from typing import Any, TypeVar

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import NokvError
from nokv.tables._async.builder import find_duplicates
from nokv.tables._async.check import PAGE, compare
from nokv.tables._async.walks import Walk
from nokv.tables.comparison import Findings
from nokv.tables.declaration import stored_or_new
from nokv.tables.definition import Definition
from nokv.tables.errors import subject
from nokv.tables.releases import Trial
from nokv.tables.schema import Schema, log

R = TypeVar("R")


async def try_release(
    db: AsyncClient, schema: Schema[Any, R], restored: set[str], *, in_full: bool, is_strict: bool = False
) -> Trial[R]:
    """Reads the records if the trial needs them. `in_full`: in any case, and also search for duplicates.
    `is_strict`: in full if the release is new."""
    layout = schema.layout
    keys = [layout.definition, layout.annex, layout.history]
    trial = Trial(schema, *stored_or_new(schema, await db.get_many(keys)), restored)
    in_full = in_full or (is_strict and trial.is_new)
    if trial.definition.created_ts and (in_full or trial.is_needed):
        async with db.snapshot() as snapshot:
            trial = Trial(schema, *stored_or_new(schema, await snapshot.get_many(keys)), restored)
            async for key, raw in Walk(snapshot, layout.record_place, page=PAGE):
                trial.rehearsal.add(key[len(layout.records) :], raw)
            if names := trial.indexes_to_compare():
                await compare(snapshot, check := Findings(schema, trial.definition, trial.annex), names)
                trial.add_differences(check.wrong_entries)
        for indexer, seen in trial.rehearsal.seen.items() if in_full else ():
            if error := await find_duplicates(db, schema, indexer, seen):
                trial.duplicates.append(error)
    return trial


async def record(db: AsyncClient, trial: Trial[R], definition: Definition) -> None:
    """Store a release that has passed. A program without the right to write starts all the same."""
    layout = trial.schema.layout

    async def store(tx: AsyncTxn) -> None:
        found = await tx.get_many([layout.definition, layout.history], isolation="serializable")
        before = layout.usable(found.get(layout.definition))
        if (before.created_ts, before.version) == (definition.created_ts, definition.version):
            history, after = trial.recorded(layout.decoded_history(found.get(layout.history)), before, tx.start_ts)
            await tx.put(layout.history, history.encode())
            if after != before:
                await tx.put(layout.definition, after.encode())

    trial.schema.keep_history(wanted := trial.recorded(trial.history, definition, 0)[0])
    if wanted != trial.history:
        try:
            await db.run(store)
        except NokvError as error:
            log.info("%s has not stored the record type of this program: %s", subject(layout.name), error)
        trial.schema.prepared = None


async def retire(tx: AsyncTxn, schema: Schema[Any, R], *, of_all: bool) -> None:
    """See `History.after_retirement`. Raises TableError."""
    layout = schema.layout
    found = await tx.get_many([layout.definition, layout.history], isolation="serializable")
    schema.definition(found.get(layout.definition))
    before = layout.decoded_history(found.get(layout.history))
    if (after := before.after_retirement(schema.stored_type, of_all=of_all)) != before:
        await tx.put(layout.history, after.encode())
