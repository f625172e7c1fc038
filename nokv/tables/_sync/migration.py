# Generated from _async/migration.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Raises the version of a table to that of the program, and writes the older records again.

Raising the version stops the older programs, so no old record can appear behind the position. The records are written
like all others, so their entries and their expiry stay right.
"""

from typing import Any, TypeVar

from msgspec import structs

from nokv.client._sync.client import Client
from nokv.client._sync.transactions.txn import Txn
from nokv.client.errors import CodecError
from nokv.tables._sync.batches import BATCH_RECORDS, OnProgress, Reached, next_batch, run_batches, run_step
from nokv.tables._sync.builder import entries_of, find_duplicates
from nokv.tables._sync.catalog import create, missing_indexes, try_migrations
from nokv.tables._sync.writes import write
from nokv.tables.definition import Annex, BuildPosition, Definition
from nokv.tables.errors import TableError
from nokv.tables.indexes import NewRecord
from nokv.tables.schema import Schema

R = TypeVar("R")


def migrate(db: Client, schema: Schema[Any, R], on_progress: OnProgress) -> None:
    """Raise the version, build the indexes that have waited for it, and convert the records."""
    _rehearse(db, schema)
    run_step(db, _raise_version, schema)
    create(db, schema, on_progress)
    run_batches(db, schema.layout, "", lambda tx, size: _convert_batch(tx, schema, size), on_progress)


def _rehearse(db: Client, schema: Schema[Any, R]) -> None:
    """Convert all records and compute their new entries without writing, because nothing can undo the next step."""
    layout, prefix = schema.layout, schema.layout.records
    found = db.get_many([layout.definition, layout.annex])
    definition = schema.definition(found.get(layout.definition))
    if definition.version == schema.versions.newest:
        return
    definition, annex = _raised(schema, definition, layout.decoded_annex(found.get(layout.annex)))
    missing = missing_indexes(schema, definition, annex, ())
    indexers = schema.indexers(structs.replace(definition, indexes=missing), annex)
    for pair in db.scan(prefix=prefix, page=BATCH_RECORDS):
        _converted(schema, primary := pair.key[len(prefix) :], pair.value)
        for indexer in indexers:
            entries_of(schema, indexer, {primary: pair})
    for indexer in indexers:
        if indexer.index.unique and (error := find_duplicates(db, schema, indexer)) is not None:
            raise error


def _raise_version(tx: Txn, schema: Schema[Any, R]) -> None:
    layout = schema.layout
    definition = schema.definition(tx.get(layout.definition))
    if definition.version < schema.versions.newest:
        try_migrations(tx, schema, definition)
        raised, annex = _raised(schema, definition, layout.decoded_annex(tx.get(layout.annex)))
        tx.write_many({layout.definition: raised.encode(), layout.annex: annex.encode()})
        tx.put(layout.migration, BuildPosition().encode())  # a full disk refuses this, and so the whole step


def _raised(schema: Schema[Any, R], definition: Definition, annex: Annex) -> tuple[Definition, Annex]:
    """The definition and the annex with the version and the names of the program."""
    names = dict(zip(definition.key, schema.key.fields, strict=True))
    indexes = definition.indexes.copy()
    for name, stored in definition.indexes.items():
        if stored.state != "dropping":
            indexes[name] = schema.index(definition, name, may_differ=True)
            names.update(zip(stored.used_fields, indexes[name].used_fields, strict=True))
    fields = {names[field]: stored for field, stored in annex.fields.items() if field in names}
    dropped = {name: [schema.in_own_names(one, definition) for one in all_] for name, all_ in annex.dropped.items()}
    raised = structs.replace(definition, key=schema.key.fields, indexes=indexes, version=schema.versions.newest)
    return raised, Annex(fields, dropped)


def _convert_batch(tx: Txn, schema: Schema[Any, R], size: int) -> Reached:
    layout, newest = schema.layout, schema.versions.newest
    found = tx.get_many([layout.definition, layout.migration], isolation="serializable")
    definition = schema.definition(found.get(layout.definition))
    if definition.version < newest:
        text = f"has returned to version {definition.version}, probably by a restore: call migrate() again"
        raise TableError(text, table=layout.name, code="version")
    if definition.oldest == newest:
        return Reached(None, True)
    batch = next_batch(tx, layout, found.get(layout.migration), size)
    old = {primary: pair for primary, pair in batch.records.items() if schema.versions.of(pair.value)[0] < newest}
    if batch.is_last and not old:  # only this batch may wait for a lease on the definition
        complete = structs.replace(definition, oldest=newest)
        tx.write_many({layout.definition: complete.encode(), layout.migration: None})
        return Reached(batch.position.records, True)
    converted = {primary: _converted(schema, primary, pair.value) for primary, pair in old.items()}
    write(tx, schema, {key: one for key, one in converted.items() if not old[key].expire_ms}, (), None, "put")
    for primary, pair in old.items():
        if pair.expire_ms:
            write(tx, schema, {primary: converted[primary]}, (), None, "keep_ttl")
    tx.put(layout.migration, batch.position.encode())
    return Reached(batch.position.records, False)


def _converted(schema: Schema[Any, R], primary: bytes, raw: bytes) -> NewRecord[R]:
    """Raises RecordError."""
    typed = schema.typed(primary, raw)
    try:
        record = schema.encoded(typed)
    except (CodecError, TypeError) as error:
        raise schema.layout.record_error(primary, str(error)) from error
    if record.primary != primary:
        raise schema.layout.record_error(primary, f"the migration changes its key to {schema.key_of(typed)!r:.80}")
    return record
