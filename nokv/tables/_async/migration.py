"""Raises the version of a table to that of the program, and writes the older records again.

Raising the version stops the older programs, so no record of an old version can appear among the keys that the
conversion has already passed. The records are written with the usual `write`, so their entries and their expiry stay
right.

A write removes only the entries that it can attribute to the old record. An index on a changed field may have others,
if programs of both versions have written it during its build, or if it has `each` or `where`.
`_Cleaning` deletes them before lookups use the index.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

from msgspec import structs

from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.key_range import KeyRange
from nokv.tables._async import definitions
from nokv.tables._async.batches import BatchJob, RecordJob, Steps, next_batch
from nokv.tables._async.catalog import define_and_build
from nokv.tables._async.check import FIRST_CHUNK, next_chunk_size
from nokv.tables._async.drops import DROP_PAGES, drop
from nokv.tables._async.trials import confirm, confirm_mixed, read_release, retire, try_release
from nokv.tables._async.walks import Walk
from nokv.tables._async.writes import write
from nokv.tables.definition import BuildPosition, Definition, primary_in
from nokv.tables.errors import TableError
from nokv.tables.indexes import BAD_RECORD, Indexer
from nokv.tables.releases.declaration import raised
from nokv.tables.results import OnProgress
from nokv.tables.schema import Schema


async def migrate[R](steps: Steps, schema: Schema[Any, R], on_progress: OnProgress) -> None:
    """Raise the version, build the indexes that need this version, convert the records, and retire older releases."""
    await definitions.read(steps.db, schema)
    release = await read_release(steps.db, schema, set())
    # Try all records first, because raising the version cannot be undone.
    trial = await try_release(steps.db, release, in_full=release.is_newer)
    trial.admit_migration()
    await steps.run(_raise_version, schema)
    definition = await define_and_build(steps, trial, on_progress, ())
    for name in schema.replaced(definition):
        await drop(steps, schema.layout, name)
    await _Conversion(schema, "", on_progress).finish(steps)
    for name in sorted(trial.migrated_indexes):
        await _Cleaning(schema, name).run(steps, _CleaningCursor())
    await _Completion(schema, "", None).finish(steps)
    if trial.release.unfinished or trial.wrong_indexes():
        await confirm(steps.db, schema)
    await confirm_mixed(steps.db, schema)
    await steps.run(retire, schema, of_all=False)


async def _raise_version[R](tx: AsyncTxn, schema: Schema[Any, R]) -> None:
    layout = schema.layout
    accepted = await definitions.read(tx, schema)
    if accepted.definition.version < schema.versions.newest:
        await definitions.prepare(tx, schema, accepted)
        after, annex = raised(schema, accepted.definition, layout.decoded_annex(await tx.get(layout.annex)))
        await tx.write_many({layout.definition: after.encode(), layout.annex: annex.encode()})
        # A full disk refuses this put, and with it the whole transaction. So the version is not raised when there is no
        # space to convert the records.
        await tx.put(layout.migration, BuildPosition().encode())


class _Conversion[R](RecordJob[R]):
    """Writes the older records again."""

    async def at_end(self, tx: AsyncTxn, definition: Definition) -> None:
        """A hook for the last batch, which has no record to convert."""

    async def batch(self, tx: AsyncTxn, cursor: int, size: int) -> tuple[int, bool]:
        schema = self.schema
        layout = schema.layout
        newest = schema.versions.newest
        accepted, position = await definitions.read_with_position(tx, schema, self.position_key)
        definition = accepted.definition
        if definition.version < newest:
            text = f"has returned to version {definition.version}, probably by a restore: call migrate() again"
            raise TableError(text, table=layout.name, code="version")
        if definition.oldest == newest:  # another call has finished the conversion
            return max(cursor, self.total), True
        batch = await next_batch(tx, layout, position, size)
        old = {primary: raw for primary, (_key, raw) in batch.records.items() if schema.versions.of(raw)[0] < newest}
        if batch.is_last and not old:
            await self.at_end(tx, definition)
            return batch.position.records, True
        converted = {primary: schema.records.converted(primary, raw) for primary, raw in old.items()}
        await write(tx, schema, converted, (), None, "keep_ttl")
        await tx.put(self.position_key, batch.position.encode())
        return batch.position.records, False


class _Completion[R](_Conversion[R]):
    """Confirms that no older record is left, and marks the migration as complete.

    A write of the definition may have to wait until the readers' leases on it have ended. So the same transaction
    writes no records.
    """

    async def at_end(self, tx: AsyncTxn, definition: Definition) -> None:
        complete = structs.replace(definition, oldest=self.schema.versions.newest)
        await tx.write_many({self.schema.layout.definition: complete.encode(), self.position_key: None})


class _CleaningCursor(NamedTuple):
    rest: KeyRange | None = None
    """The unread part of the index. None stands for the whole index."""
    chunk_size: int = FIRST_CHUNK


@dataclass
class _Cleaning[R](BatchJob[_CleaningCursor]):
    """Deletes the surplus entries of an index on fields.

    The job mostly reads, so it stores no position and starts over after a crash.
    """

    flags = RecordJob.flags

    schema: Schema[Any, R]
    index: str

    async def batch(self, tx: AsyncTxn, cursor: _CleaningCursor, size: int) -> tuple[_CleaningCursor, bool]:
        schema = self.schema
        accepted, _position = await definitions.read_with_position(tx, schema, schema.layout.migration)
        if accepted.definition.version < schema.versions.newest:  # after a restore, which `_Completion` reports
            return cursor, True
        index = accepted.definition.maintained.get(self.index)
        if index is None or index.needs_function:
            return cursor, True
        prepared = await definitions.prepare(tx, schema, accepted, written=())
        indexer = next(one for one in prepared.indexers if one.name == self.index)
        size = min(size, cursor.chunk_size)
        walk = Walk(tx, indexer.place, cursor.rest, limit=size, pages=DROP_PAGES)
        primaries = {entry: primary_in(holder) async for entry, holder in walk}
        prefix = schema.layout.records
        records = await tx.get_many([prefix + primary for primary in primaries.values()])
        for entry, primary in primaries.items():
            raw = records.get(prefix + primary)
            if raw is None or await self._is_surplus(tx, indexer, entry, primary, raw):
                # A writer that gives the record this value writes the entry too, and so conflicts with the delete.
                await tx.delete(entry)
        return _CleaningCursor(walk.rest, next_chunk_size(size, records)), walk.rest.is_empty

    async def _is_surplus(self, tx: AsyncTxn, indexer: Indexer[R], entry: bytes, primary: bytes, raw: bytes) -> bool:
        """Whether this program does not compute the entry, and the index has all entries that it does compute.

        Otherwise the entry must stay, because it may come from a program with other validators or defaults.
        """
        try:
            own = indexer.entries(self.schema.records.decoded(primary, raw))
        except BAD_RECORD:
            return False
        if entry in own:
            return False
        stored = await tx.get_many(own, isolation="serializable")
        return all(primary_in(stored.get(one, b"")) == primary for one in own)
