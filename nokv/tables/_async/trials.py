"""Checks whether a release of a user's program may use a table, and adds the release to the table's history.

This check is called a *trial*. This module reads its data from one snapshot, and the package `releases` judges it.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from msgspec import structs

from nokv.access.rights import own_rights
from nokv.client._async.client import AsyncClient
from nokv.client._async.space_calls import AsyncReadable
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import NokvError, PermissionDeniedError
from nokv.client.key_range import KeyRange
from nokv.tables._async.builder import find_duplicates
from nokv.tables._async.check import PAGE, compare
from nokv.tables._async.walks import Walk
from nokv.tables.comparison import Findings
from nokv.tables.definition import Definition
from nokv.tables.errors import log, subject
from nokv.tables.history import History
from nokv.tables.indexers import Indexers
from nokv.tables.inference import Inference
from nokv.tables.releases.declaration import stored_or_new
from nokv.tables.releases.dry_run import DryRun
from nokv.tables.releases.release import Release
from nokv.tables.releases.trial import Trial
from nokv.tables.releases.validators import recorded_validators
from nokv.tables.results import TablePlan
from nokv.tables.schema import Schema


async def read_release[R](view: AsyncReadable, schema: Schema[Any, R], restored: set[str]) -> Release[R]:
    """Read the stored state of the table. `restored` names the dropped indexes that the release adds again."""
    layout = schema.layout
    found = await view.get_many([layout.definition, layout.annex, layout.history])
    return Release(schema, *stored_or_new(schema, found), restored)


async def try_release[R](
    db: AsyncClient, release: Release[R], *, in_full: bool = False, is_strict: bool = False
) -> Trial[R]:
    """Collect the findings about a release. It reads the records only if the release needs that.

    Args:
        in_full: try all records in any case, and also search for duplicates.
        is_strict: act as with `in_full`, but only if the release starts for the first time or adds an index.
    """
    is_checked = not release.definition.created_ts or (not in_full and release.is_planned(is_strict=is_strict))
    in_full = in_full or (is_strict and release.is_new)
    tries_records = in_full or release.fingerprint not in release.history.passed
    if is_checked or not (tries_records or release.stale):
        return await _collect(db, release, [], compares=False)

    schema = release.schema
    records = schema.layout.record_place.range
    async with db.snapshot() as snapshot:
        release = await read_release(snapshot, schema, release.restored)
        try:
            trial = await _collect(snapshot, release, [records] if tries_records else [], compares=True)
        except PermissionDeniedError:
            if in_full:
                raise
            # The user may read only some partitions. The first write still compares a sample of the entries.
            parts = own_rights(await db.access.read()).read.parts_of(records.start, records.end)
            trial = await _collect(
                snapshot, release, [KeyRange(start, end or b"") for start, end in parts], compares=False
            )
            return replace(trial, is_partial=True)
    if in_full:
        for indexer, seen in trial.dry_run.seen.items():
            if error := await find_duplicates(db, schema, indexer, seen):
                trial.duplicates.append(error)
    return trial


async def _collect[R](
    view: AsyncReadable, release: Release[R], tried: list[KeyRange], *, compares: bool, names: set[str] | None = None
) -> Trial[R]:
    """Try the records in the ranges `tried`, and compare the indexes whose entries may differ, or those in `names`."""
    schema = release.schema
    inference = Inference(schema.versions, release.definition, release.history)
    dry_run = DryRun(release, inference.add)
    for keys in tried:
        async for key, raw in Walk(view, schema.layout.record_place, keys, page=PAGE):
            dry_run.add(key[len(schema.layout.records) :], raw)

    names = names or release.stale
    if tried:
        names = release.doubtful & release.doubtful_by_type.union(indexer.name for indexer in dry_run.tried)
        # If the migrations have changed no field of an index, a difference comes from a validator or a default.
        unexplained = release.possibly_migrated - dry_run.migrated - schema.searched(release.definition, History())
        names |= unexplained & release.doubtful_by_type
    findings = Findings(schema, release.definition, release.annex)
    if compares and names:
        await compare(view, findings, names)
    mismatches = {name: wrong[0][0] for name, wrong in findings.wrong_entries.items()}
    return Trial(release, dry_run, inference.result(dry_run.paths), mismatches, [])


async def plan[R](db: AsyncClient, schema: Schema[Any, R]) -> TablePlan:
    """Try a release on all records, and store its pass."""
    layout = schema.layout
    trial = await try_release(db, await read_release(db, schema, schema.restored()), in_full=True)

    async def store(tx: AsyncTxn) -> None:
        found = await tx.get_many([layout.definition, layout.history])
        if layout.usable(found.get(layout.definition)).created_ts == trial.release.definition.created_ts:
            await tx.put(layout.history, trial.planned(layout.decoded_history(found.get(layout.history))).encode())

    history = trial.release.history
    if trial.release.definition.created_ts and trial.planned(history) != history:
        with _logging_errors(layout.name):
            await db.attempts(isolation="serializable").run(store)
    return trial.report()


async def record[R](db: AsyncClient, trial: Trial[R], definition: Definition) -> Definition:
    """Add a release that has passed its trial to the history, and return the definition with its new `created_ts`."""
    schema = trial.release.schema
    layout = schema.layout

    async def store(tx: AsyncTxn) -> Definition:
        found = await tx.get_many([layout.definition, layout.annex, layout.history])
        before = layout.usable(found.get(layout.definition))
        if (before.created_ts, before.version) != (definition.created_ts, definition.version):
            # The indexes or the version have changed since the trial. Store nothing, so that the next `create` repeats
            # the trial.
            return definition
        stored = layout.decoded_history(found.get(layout.history))
        history, after = trial.recorded(stored, before, tx.start_ts)
        await tx.put(layout.history, history.encode())

        annex = layout.decoded_annex(found.get(layout.annex))
        is_first_start = stored.position(schema.records.stored_type) is None and not trial.is_partial
        if is_first_start and (own := Indexers(schema, before, annex).annex_with_new_defaults()) != annex:
            await tx.put(layout.annex, own.encode())
            after = structs.replace(after, created_ts=tx.start_ts)
        if after != before:
            await tx.put(layout.definition, after.encode())
        return structs.replace(definition, created_ts=after.created_ts)

    wanted, _definition = trial.recorded(trial.release.history, definition, 0)
    schema.cache.keep_findings(wanted)
    if wanted != trial.release.history:
        with _logging_errors(layout.name):
            definition = await db.attempts(isolation="serializable").run(store)
        schema.cache.forget_derived()
    return definition


@contextmanager
def _logging_errors(table: str) -> Iterator[None]:
    """A program also starts if it cannot write the history, for example without permission or on a full disk."""
    try:
        yield
    except NokvError as error:
        report = log.info if isinstance(error, PermissionDeniedError) else log.warning
        report("%s has not stored the record type of this program: %s", subject(table), error)


async def confirm[R](db: AsyncClient, schema: Schema[Any, R]) -> None:
    """Compare the indexes that an earlier trial could not judge. Raises TableError for a wrong index."""
    trial = await try_release(db, await read_release(db, schema, set()))
    if errors := trial.wrong_indexes():
        raise errors[0]
    await record(db, trial, trial.release.definition)


async def confirm_mixed[R](db: AsyncClient, schema: Schema[Any, R]) -> None:
    """Compare the indexes into which an older release may have written other entries since the trial of this release.

    Raises TableError for a wrong index.
    """
    layout = schema.layout
    async with db.snapshot() as snapshot:
        release = await read_release(snapshot, schema, set())
        names = release.doubtful & schema.indexes.keys() & set(release.history.mixed)
        if not names:
            return
        try:
            trial = await _collect(snapshot, release, [], compares=True, names=names)
        except PermissionDeniedError:
            return  # the indexes stay in `History.mixed`, for a user who may read all partitions
    if errors := trial.wrong_indexes():
        raise errors[0]

    async def store(tx: AsyncTxn) -> None:
        history = layout.decoded_history(await tx.get(layout.history))
        await tx.put(layout.history, structs.replace(history, mixed=sorted({*history.mixed} - names)).encode())

    await db.attempts(isolation="serializable").run(store)


async def retire[R](tx: AsyncTxn, schema: Schema[Any, R], *, of_all: bool) -> None:
    """See `History.after_retirement`. Raises TableError."""
    layout = schema.layout
    found = await tx.get_many([layout.definition, layout.history], isolation="serializable")
    definition = schema.accept(found.get(layout.definition)).definition
    before = layout.decoded_history(found.get(layout.history))
    after = before.after_retirement(schema.records.stored_type, of_all=of_all)
    if of_all:
        after = structs.replace(after, validators=recorded_validators(schema, definition, History()))
    if after != before:
        await tx.put(layout.history, after.encode())
