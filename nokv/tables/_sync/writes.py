# Generated from _async/writes.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Writes records together with their index entries in a transaction.

A write depends on the definition, the old records and their entries. It tells the transaction which values it expects,
so that `run` reads only old records. It changes the transaction only after all checks, in one step. So a caller that
catches an error can still commit.
"""

from collections.abc import Collection, Container, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, Literal, TypeVar

from nokv.client._sync.transactions.txn import Txn
from nokv.client.lookup import Query
from nokv.tables import values
from nokv.tables._sync.expiry import NEVER, Expiry, expiry_in, write_with
from nokv.tables.changes import EntryPlan, new_entries, old_entries
from nokv.tables.definition import DECODE_ERRORS, Definition
from nokv.tables.errors import TableError, UniqueError
from nokv.tables.indexes import BAD_RECORD, Indexer, NewRecord, Record
from nokv.tables.schema import Prepared, Schema

R = TypeVar("R")

SAMPLE_ENTRIES: Final = 16
"""Entries of each index that a program computes again before its first write."""
SEARCH_PAGE: Final = 4000
"""Entries in one request of the search for the entry of an unreadable record."""

Mode = Literal["put", "insert", "keep_ttl"]
"""What happens to an existing record: it is replaced, the write fails, or the only record keeps its expiry."""


def write(
    tx: Txn,
    schema: Schema[Any, R],
    puts: Mapping[bytes, NewRecord[R]],
    deletes: Sequence[bytes],
    ttl: float | None,
    mode: Mode,
) -> int:
    """Put and delete records. Returns the number of those that existed.

    `puts` has the records by their encoded primary keys.

    Raises:
        UniqueError, TableError, CodecError, LimitError: the transaction has not changed.
    """
    layout = schema.layout
    keys = {layout.records + primary: primary for primary in (*puts, *deletes)}
    expected: dict[bytes, bytes | None] = dict.fromkeys(keys if mode == "insert" else ())
    if schema.last_stored is not None:
        expected[layout.definition] = schema.last_stored
    query = Query([*keys, layout.definition], stable=layout.definition)
    records = tx.lookup(query, expected=expected, isolation="serializable")
    definition, found = schema.definition(records.values[layout.definition]), records.present(keys)
    indexers = indexers_of(tx, schema, definition, puts)
    if mode == "insert" and found:
        taken = next(iter(found))
        key = values.shown(keys[taken])
        raise UniqueError(table=layout.name, value=key, keys=(key, key), key=taken)
    writes: dict[bytes, bytes | None] = dict.fromkeys(found)
    new = [schema.to_store(one, found.get(layout.records + primary), definition) for primary, one in puts.items()]
    writes.update((layout.records + one.primary, one.raw) for one in new)
    expiry = Expiry(ttl)
    if mode == "keep_ttl" and found:
        (kept,) = found
        expiry = expiry_in(tx, records, kept) or expiry
    if indexers:
        old = {keys[key]: raw for key, raw in found.items()}
        expiring = {keys[key] for key in found if key in records.expiries}
        writes.update(_entry_writes(tx, schema, indexers, old, new, expiring, expires=expiry != NEVER))
    write_with(tx, writes, keys, expiry)
    return len(found)


def _entry_writes(
    tx: Txn,
    schema: Schema[Any, R],
    indexers: list[Indexer[R]],
    old_records: Mapping[bytes, bytes],
    new_records: list[NewRecord[R]],
    expiring: Container[bytes],
    *,
    expires: bool,
) -> dict[bytes, bytes | None]:
    """The writes of entries, after taking the locks that they need. `expiring`: the old records that expire."""
    new = new_entries(schema, indexers, new_records)
    old, unknown = old_entries(schema, indexers, old_records)
    locks = []
    while True:
        for indexer in indexers:
            if primaries := unknown.get(indexer.name):
                records = {primary: old_records[primary] for primary in primaries}
                old[indexer.name] |= _find_entries(tx, schema, indexer, records, new[indexer.name])
                locks += [schema.layout.build_position(indexer.name)] * indexer.is_building
        plan = EntryPlan(indexers, old, new)
        # The commit needs no refresh of these reads: it writes an entry, or else the record that the entry belongs to.
        query, expected = Query(plan.keys()), {} if unknown else plan.expected(expiring)
        stored = (tx.lookup(query, expected=expected, isolation="snapshot")).present(query.keys)
        if not (missing := plan.missing(stored)):
            break
        searched, unknown = unknown, {}
        for indexer, entry, primary in missing:
            # A new entry of another function would be wrong for all other programs.
            if primary in searched.get(indexer.name, ()) or (
                indexer.index.needs_function and primary in new[indexer.name]
            ):
                raise indexer.mismatch(entry, primary)
            unknown.setdefault(indexer.name, []).append(primary)
    try:
        entries = plan.changes(stored, expires=expires)
    except UniqueError as error:
        tx.get(error.key)  # a caller that continues depends on this entry
        raise
    tx.lock(*locks, *entries.locks)
    return entries.writes


def _find_entries(
    tx: Txn,
    schema: Schema[Any, R],
    indexer: Indexer[R],
    records: Mapping[bytes, bytes],
    new: Mapping[bytes, Sequence[bytes]],
) -> dict[bytes, Sequence[bytes]]:
    """The stored entries of records for which this program cannot compute them, by the encoded primary keys.

    An entry names its record. So this tries the entries of the records without their type and of their `new` versions,
    and scans the index only for the remaining records.
    """
    guesses = [key for primary in records for key in new.get(primary, ())]
    for primary, raw in records.items() if not indexer.index.needs_function else ():
        with suppress(*BAD_RECORD, *DECODE_ERRORS, KeyError):
            guesses += indexer.entries(Record(primary, raw, schema.document(raw)))
    stored = {} if indexer.index.each else tx.get_many(guesses, isolation="snapshot")
    entries = {held[1:]: [entry] for entry, held in stored.items() if held[1:] in records}
    if wanted := records.keys() - entries.keys():
        for entry, held in tx.scan(prefix=indexer.prefix, page=SEARCH_PAGE, isolation="snapshot"):
            if held[1:] in wanted:
                entries.setdefault(held[1:], []).append(entry)
                if len(entries) == len(records) and not indexer.index.each:
                    break
    return {primary: entries.get(primary, ()) for primary in records}


def indexers_of(
    tx: Txn, schema: Schema[Any, R], definition: Definition, written: Collection[bytes] | None = None
) -> list[Indexer[R]]:
    """The indexers for a write that puts the records `written`.

    A definition cannot contain a function or a record type. So once for each definition, a sample of entries shows
    whether this program computes the same values as the programs before it. A write that only deletes needs no sample,
    and the written records are not part of it. So a damaged record can always be deleted or corrected.

    Raises:
        TableError: this program cannot maintain an index.
    """
    prepared = schema.prepared
    if prepared is None or prepared.definition is not definition:
        annex = schema.layout.decoded_annex(tx.get(schema.layout.annex, isolation="snapshot"))
        prepared = schema.prepared = Prepared(definition, schema.indexers(definition, annex), False)
    if not prepared.is_verified and (written is None or written):
        check_key_types(tx, schema)
        for indexer in prepared.indexers:
            _compare_sample(tx, schema, indexer, written or ())
        schema.prepared = prepared._replace(is_verified=True)
    return prepared.indexers


def check_key_types(tx: Txn, schema: Schema[Any, R]) -> None:
    """Raises TableError if this program would write a stored record back under a key of another type."""
    prefix = schema.layout.records
    for key, raw in tx.scan(prefix=prefix, limit=1, isolation="snapshot"):
        try:
            own = schema.key_of(schema.decoded(primary := key[len(prefix) :], raw).typed)
            names = [list(map(values.type_name, values.columns_of(one))) for one in (values.shown(primary), own)]
        except (*BAD_RECORD, TypeError):
            return
        if names[0] != names[1] and None not in names[1]:
            text = f"has the primary key {values.shown(primary)!r}, which this program reads as {own!r:.80}"
            raise TableError(f"{text}: keep the type, or copy the records to a new table", table=schema.layout.name)


def _compare_sample(tx: Txn, schema: Schema[Any, R], indexer: Indexer[R], ignored: Container[bytes]) -> None:
    prefix = schema.layout.records
    scan = tx.scan(prefix=indexer.prefix, limit=SAMPLE_ENTRIES, isolation="snapshot")
    sample = {value[1:]: entry for entry, value in scan if value[1:] not in ignored}
    for key, raw in (tx.get_many([prefix + primary for primary in sample], isolation="snapshot")).items():
        try:
            entries = indexer.entries(schema.decoded(primary := key[len(prefix) :], raw))
        except BAD_RECORD:  # such a record must not stop the writes of other records
            continue
        if sample[primary] not in entries:
            raise indexer.mismatch(entries[0] if entries else sample[primary], primary)
