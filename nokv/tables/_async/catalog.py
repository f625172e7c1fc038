"""Creates and lists tables and indexes. Every step is a transaction, so any program can continue after a crash.

- A new index is first tried on the record type and on some records, because a faulty index would make all writers fail.
  If the build fails later, all indexes that this call of `create` was building are removed again.
- An import of an older definition can leave entries of an index that the table no longer has. These entries are deleted
  before an index gets that name again.
- The table lists its dropped indexes in `Annex.dropped`, so that the start of an older program does not add them again.
"""

from collections.abc import Container, Iterable
from contextlib import suppress
from typing import Any, Final

from msgspec import structs

from nokv.access.rights import own_rights
from nokv.client._async.client import AsyncClient
from nokv.client._async.space_calls import AsyncReadable
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import NokvError
from nokv.client.key_range import prefix_end, successor
from nokv.tables._async.batches import BATCH_RECORDS, Steps, next_batch
from nokv.tables._async.builder import Build, find_duplicates
from nokv.tables._async.definitions import prepare, read
from nokv.tables._async.drops import DROP_PAGES, finish_drop
from nokv.tables._async.samples import check_key_types
from nokv.tables._async.trials import confirm, read_release, record, try_release
from nokv.tables._async.walks import Walk
from nokv.tables.changes import entries_of
from nokv.tables.definition import TABLES, Annex, BuildPosition, Definition, Layout, is_name
from nokv.tables.errors import TableError, UniqueError, log, subject
from nokv.tables.indexers import Indexers
from nokv.tables.indexes import BAD_RECORD
from nokv.tables.releases.declaration import (
    check_enforced,
    missing_indexes,
    stored_or_new,
    unfinished_drops,
    with_indexes,
)
from nokv.tables.releases.trial import Trial
from nokv.tables.results import OnProgress
from nokv.tables.schema import Schema

TABLES_END: Final = prefix_end(TABLES)


async def definitions(view: AsyncReadable, start: bytes = TABLES, end: bytes = TABLES_END) -> dict[str, Definition]:
    """The definitions of the tables between `start` and `end`, by the names of the tables.

    This reads one key of each table. Raises TableError.
    """
    found = {}
    while start < end and (pairs := [pair async for pair in view.scan(start, end, limit=1)]):
        name, slash, rest = pairs[0].key[len(TABLES) :].partition(b"/")
        if slash and not rest and is_name(text := name.decode("latin-1")):
            found[text] = Layout(text).decoded(pairs[0].value)
        start = prefix_end(TABLES + name + slash) if slash else successor(pairs[0].key)
    return dict(sorted(found.items()))


async def may_write(db: AsyncClient, layout: Layout) -> bool:
    """Whether the client's user may write any record of the table."""
    return any(own_rights(await db.access.read()).write.parts_of(layout.records, prefix_end(layout.records)))


async def create[R](
    steps: Steps,
    schema: Schema[Any, R],
    on_progress: OnProgress,
    restored: set[str],
    *,
    is_strict: bool,
    needs_unique: bool,
) -> None:
    """Check that this release may use the table, and then call `define_and_build`.

    `Trial.admit` describes `is_strict`. With `needs_unique`, a writer starts only if its unique indexes are enforced.
    """
    release = await read_release(steps.db, schema, restored)
    if needs_unique:
        builds = {name for name, index in release.definition.indexes.items() if index.state == "building"}
        try:
            check_enforced(schema, release.definition, sorted(schema.indexes.keys() - release.added.keys() - builds))
        except TableError:
            if await may_write(steps.db, schema.layout):
                raise

    trial = await try_release(steps.db, release, is_strict=is_strict)
    try:
        trial.admit(is_strict=is_strict)
    except NokvError:
        schema.cache.requested.update(trial.release.added)
        raise
    await define_and_build(steps, trial, on_progress, restored)
    if trial.release.unfinished:
        await confirm(steps.db, schema)
    if needs_unique and (built := (release.added.keys() | builds) & schema.indexes.keys()):
        definition = (await read(steps.db, schema)).definition  # another program may have dropped an index meanwhile
        check_enforced(schema, definition, sorted(built))
    schema.cache.requested.update(schema.indexes)


async def define_and_build[R](
    steps: Steps, trial: Trial[R], on_progress: OnProgress, restored: Container[str]
) -> Definition:
    """Store the table and the declared indexes that it lacks, and build these indexes. Of the dropped indexes, only
    those in `restored` are added."""
    schema = trial.release.schema
    cleared = set[str | None]()
    while True:
        definition, annex = await steps.run(_define, schema, restored, cleared)
        if drops := unfinished_drops(schema, definition):
            for index in drops:
                log.warning("create() first finishes the drop of the earlier %s", subject(schema.layout.name, index))
                await finish_drop(steps, schema.layout, index)
            cleared.update(drops)
            continue
        definition = await record(steps.db, trial, definition)
        try:
            await _build_all(steps, schema, definition, annex, on_progress)
        except TableError as error:
            if error.code != "no_index":
                raise
            restored = ()  # another program has dropped the index, or has rolled its build back
        else:
            return definition


async def _define[R](
    tx: AsyncTxn, schema: Schema[Any, R], restored: Container[str], cleared: Container[str | None]
) -> tuple[Definition, Annex]:
    """Add what the stored definition lacks, unless a drop has to be finished first.

    `cleared` names the indexes whose drop the caller has already finished.
    """
    layout = schema.layout
    found = await tx.get_many([layout.definition, layout.annex, layout.history])
    raw = found.get(layout.definition)
    if raw is not None and unfinished_drops(schema, stored := layout.decoded(raw)):
        return stored, Annex()
    before, annex, history = stored_or_new(schema, found)
    added = missing_indexes(schema, before, annex, restored, warns=True)

    if raw is not None and schema.key_order.types_of(0).is_declared:  # a program without a type may only want to read
        await check_key_types(tx, schema)
    definition, annex = with_indexes(schema, before, annex, added, "ready" if raw is None else "building")
    if raw is not None and added:
        await prepare(tx, schema, schema.accept(raw))  # a program that could not build an index must not add it
        await _try_indexes(tx, schema, definition, annex, added)
        if (name := await _index_with_old_entries(tx, layout, definition, added, cleared)) is not None:
            definition = before.with_index(name, definition.indexes[name].in_state("dropping"))
            await tx.put(layout.definition, definition.encode())
            return definition, annex

    if raw is None or added:
        definition = structs.replace(definition, created_ts=tx.start_ts)
        # A full disk accepts a write of the definition, but refuses a build position. Write both in one transaction, so
        # that a full disk refuses the new index instead of leaving a build that cannot advance.
        positions = {layout.build_position(name): BuildPosition().encode() for name in added if raw is not None}
        await tx.write_many({layout.definition: definition.encode(), layout.annex: annex.encode(), **positions})
    if history.functions.keys() & added.keys():  # those of an earlier index with the same name
        functions = {name: one for name, one in history.functions.items() if name not in added}
        await tx.put(layout.history, structs.replace(history, functions=functions).encode())
    return definition, annex


async def _try_indexes[R](
    tx: AsyncTxn, schema: Schema[Any, R], definition: Definition, annex: Annex, names: Container[str]
) -> None:
    """Compute the entries of these indexes for the first records, so that a faulty index raises its error now."""
    first = await next_batch(tx, schema.layout, None, BATCH_RECORDS)
    for indexer in Indexers(schema, definition, annex).maintained():
        if indexer.name in names:
            entries_of(schema, indexer, first.records)


async def _index_with_old_entries(
    tx: AsyncTxn, layout: Layout, definition: Definition, added: Iterable[str], cleared: Container[str | None]
) -> str | None:
    """The first of the added indexes that may still have entries of an earlier index with its name."""
    for name in added:
        if name in cleared:
            continue
        walk = Walk(tx, layout.place(name, definition.indexes[name]), limit=1, pages=DROP_PAGES, keys_only=True)
        if [key async for key, _ in walk] or not walk.rest.is_empty:
            return name
    return None


async def _build_all[R](
    steps: Steps, schema: Schema[Any, R], definition: Definition, annex: Annex, on_progress: OnProgress
) -> None:
    """Build the declared indexes that are not ready: all of them or none."""
    building = {name: one for name, one in definition.indexes.items() if one.state == "building"}
    declared = {name: index.definition for name, index in schema.indexes.items() if name in building}
    names = [name for name, index in declared.items() if schema.is_same(index, building[name], definition)]
    try:
        for name in names:
            await Build(schema, name, on_progress).finish(steps)
    except (UniqueError, *BAD_RECORD) as error:
        if isinstance(error, TableError) and error.code != "definition":
            raise
        for name in await steps.run(_begin_rollback, schema.layout, names, definition.created_ts):
            await finish_drop(steps, schema.layout, name)
        schema.cache.requested.update(names)
        complete = None
        if isinstance(error, UniqueError) and error.index is not None:
            with suppress(NokvError):
                complete = await find_duplicates(steps.db, schema, Indexers(schema, definition, annex).of(error.index))
        (complete or error).add_note(f"These new indexes were not created: {', '.join(names)}.")
        if complete is None:
            raise
        raise complete from None


async def _begin_rollback(tx: AsyncTxn, layout: Layout, names: list[str], created_ts: int) -> list[str]:
    """Begin to drop the indexes that a failed `create` has added.

    If `created_ts` has changed since, another `create` may have built an index of the same name. So ready indexes are
    kept in that case.
    """
    definition = layout.usable(await tx.get(layout.definition))
    states = ("building", "ready") if definition.created_ts == created_ts else ("building",)
    undone = [name for name in names if name in definition.indexes and definition.indexes[name].state in states]
    for name in undone:
        definition = definition.with_index(name, definition.indexes[name].in_state("dropping"))
        await tx.write_many({layout.definition: definition.encode(), layout.build_position(name): None})
    return undone
