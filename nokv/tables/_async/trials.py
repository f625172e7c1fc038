"""Checks whether a release of a user's program may use a table, and adds the release to the table's history.

This check is called a *trial*. This module reads its data from one snapshot, and the package `releases` judges it.
"""

from typing import Any, Final

from msgspec import structs

from nokv.client._async.client import AsyncClient
from nokv.client._async.space_calls import AsyncReadable
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import NokvError, PermissionDeniedError
from nokv.tables._async.builder import find_duplicates
from nokv.tables._async.check import PAGE, compare
from nokv.tables._async.walks import Walk
from nokv.tables.comparison import Findings
from nokv.tables.definition import Definition
from nokv.tables.errors import log, subject
from nokv.tables.history import History, Suspect
from nokv.tables.inference import Inference
from nokv.tables.releases.declaration import stored_or_new
from nokv.tables.releases.dry_run import DryRun
from nokv.tables.releases.release import Release
from nokv.tables.releases.trial import Trial
from nokv.tables.results import Difference
from nokv.tables.schema import Schema

SUSPECTS_PER_INDEX: Final = 16
"""The most entries of one index that a trial stores as `Suspect`. One wrong entry is enough to reveal a fault."""


async def try_release[R](
    db: AsyncClient, schema: Schema[Any, R], restored: set[str], *, in_full: bool, is_strict: bool = False
) -> Trial[R]:
    """Collect the findings about a release. It reads the records only if `Release` needs them.

    Args:
        restored: the dropped indexes that the release adds again.
        in_full: try all records in any case, and also search for duplicates.
        is_strict: act as with `in_full`, but only if the release starts for the first time or adds an index.
    """
    release = await _read_release(db, schema, restored)
    in_full = in_full or (is_strict and release.is_new)
    with_dry_run = bool(release.definition.created_ts) and (in_full or release.needs_dry_run)
    if not with_dry_run and not release.to_compare:
        return await _collect(db, release, with_dry_run=False)
    async with db.snapshot() as snapshot:
        trial = await _collect(snapshot, await _read_release(snapshot, schema, restored), with_dry_run=with_dry_run)
    if in_full:
        for indexer, seen in trial.dry_run.seen.items():
            if error := await find_duplicates(db, schema, indexer, seen):
                trial.duplicates.append(error)
    return trial


async def _read_release[R](view: AsyncReadable, schema: Schema[Any, R], restored: set[str]) -> Release[R]:
    layout = schema.layout
    found = await view.get_many([layout.definition, layout.annex, layout.history])
    return Release(schema, *stored_or_new(schema, found), restored)


async def _collect[R](view: AsyncReadable, release: Release[R], *, with_dry_run: bool) -> Trial[R]:
    schema = release.schema
    inference = Inference(schema.versions, release.definition, release.history)
    dry_run = DryRun(release, inference.add)
    names = release.to_compare
    if with_dry_run:
        async for key, raw in Walk(view, schema.layout.record_place, page=PAGE):
            dry_run.add(key[len(schema.layout.records) :], raw)
        names = release.doubtful & release.doubtful_by_type.union(indexer.name for indexer in dry_run.tried)
        # If the migrations have changed no field of an index, a difference comes from a validator or a default.
        unexplained = release.possibly_migrated - dry_run.migrated - schema.searched(release.definition, History())
        names |= unexplained & release.doubtful_by_type

    converts = with_dry_run or release.may_convert
    compared = schema.without_conversions() if names and not converts else schema
    findings = Findings(compared, release.definition, release.annex)
    if names:
        await compare(view, findings, names)
    mismatches = {name: wrong[0][0] for name, wrong in findings.wrong_entries.items()} if converts else {}
    if not with_dry_run:
        mismatches = _without_inherited(release, mismatches)
    suspects = [] if converts else _suspects(schema, findings, names)
    agreed = names.difference(findings.wrong_entries, findings.report(0).unchecked)

    inferred = inference.result(dry_run.paths)
    has_compared = converts or not release.unproved
    return Trial(release, dry_run, inferred, mismatches, suspects, [], has_compared=has_compared, agreed=agreed)


def _without_inherited[R](release: Release[R], mismatches: dict[str, Difference]) -> dict[str, Difference]:
    """Return the mismatches for which `create` refuses the release.

    A program may already have run with a mismatch under an older NoKV, and an upgrade must not stop it. So such a
    mismatch is only logged.
    """
    refused = {}
    for name, first in mismatches.items():
        if release.may_have_run_with(name):
            is_unique = release.definition.indexes[name].unique
            effect = "lookups may be wrong and duplicates may be accepted" if is_unique else "lookups may be wrong"
            text = "%s disagrees with this program about the record %r, so %s: drop and create it"
            log.warning(text, subject(release.schema.layout.name, name), first.key, effect)
        else:
            refused[name] = first
    return refused


def _suspects[R](schema: Schema[Any, R], findings: Findings[R], names: set[str]) -> list[Suspect]:
    """Evaluate a comparison of the indexes `names` that has not applied the migrations.

    An entry that differs is only a suspect, because it may agree with the record after the migrations.
    """
    if not findings.report(0).ok:
        text = "%s has changed indexes (%s) that only its migrations can verify: call plan()"
        log.warning(text, subject(schema.layout.name), ", ".join(sorted(names)))
    return [
        Suspect(schema.versions.newest, name, fact.primary, fact.entry)
        for name, wrong in findings.wrong_entries.items()
        for _difference, fact in wrong[:SUSPECTS_PER_INDEX]
    ]


async def record[R](db: AsyncClient, trial: Trial[R], definition: Definition, *, may_pass: bool = True) -> Definition:
    """Add a release that has passed its trial to the history, and return the definition with its new `created_ts`.

    `Trial.recorded` describes `may_pass`.

    If the write fails, for example without permission or on a full disk, the error is only logged.
    """
    schema = trial.release.schema
    layout = schema.layout

    async def store(tx: AsyncTxn) -> Definition:
        found = await tx.get_many([layout.definition, layout.history], isolation="serializable")
        before = layout.usable(found.get(layout.definition))
        if (before.created_ts, before.version) != (definition.created_ts, definition.version):
            # The indexes or the version have changed since the trial. Store nothing, so that the next `create` repeats
            # the trial.
            return definition
        history, after = trial.recorded(
            layout.decoded_history(found.get(layout.history)), before, tx.start_ts, may_pass=may_pass
        )
        await tx.put(layout.history, history.encode())
        if after != before:
            await tx.put(layout.definition, after.encode())
        return structs.replace(definition, created_ts=after.created_ts)

    wanted, _definition = trial.recorded(trial.release.history, definition, 0, may_pass=may_pass)
    schema.cache.keep_findings(wanted)
    if wanted != trial.release.history:
        try:
            definition = await db.run(store)
        except NokvError as error:
            report = log.info if isinstance(error, PermissionDeniedError) else log.warning
            report("%s has not stored the record type of this program: %s", subject(layout.name), error)
        schema.cache.forget_derived()
    return definition


async def confirm[R](db: AsyncClient, schema: Schema[Any, R]) -> None:
    """Compare the indexes that an earlier trial could not judge. Raises TableError for a wrong index."""
    trial = await try_release(db, schema, set(), in_full=False)
    if errors := trial.wrong_indexes():
        raise errors[0]
    await record(db, trial, trial.release.definition)


async def retire[R](tx: AsyncTxn, schema: Schema[Any, R], *, of_all: bool) -> None:
    """See `History.after_retirement`. Raises TableError."""
    layout = schema.layout
    found = await tx.get_many([layout.definition, layout.history], isolation="serializable")
    schema.accept(found.get(layout.definition))
    before = layout.decoded_history(found.get(layout.history))
    if (after := before.after_retirement(schema.records.stored_type, of_all=of_all)) != before:
        await tx.put(layout.history, after.encode())
