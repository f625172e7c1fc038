"""Writes records together with their index entries in a transaction.

A write depends on the definition, the old records and their entries. It tells the transaction which values it expects,
so that `run` reads only old records. It changes the transaction only after all checks, in one step. So a caller that
catches an error can still commit.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, Literal, TypeVar

from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import CodecError
from nokv.client.lookup import Query
from nokv.tables._async.expiry import NEVER, Expiry, expiry_in, write_with
from nokv.tables.changes import EntryPlan, new_entries, old_entries
from nokv.tables.definition import Definition
from nokv.tables.errors import UniqueError
from nokv.tables.schema import Indexer, NewRecord, Schema, shown

R = TypeVar("R")

SAMPLE_ENTRIES: Final = 16
"""Entries of each index that a program computes again before its first write."""
SEARCH_PAGE: Final = 4000
"""Entries in one request of the search for the entry of an unreadable record."""

Mode = Literal["put", "insert", "keep_ttl"]
"""What happens to an existing record: it is replaced, the write fails, or the only record keeps its expiry."""


async def write(
    tx: AsyncTxn,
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
    records = await tx.lookup(query, expected=expected, isolation="serializable")
    definition, found = schema.definition(records.values[layout.definition]), records.present(keys)
    indexers = await verified_indexers(tx, schema, definition)
    if mode == "insert" and found:
        taken = next(iter(found))
        key = shown(keys[taken])
        raise UniqueError(table=layout.name, value=key, keys=(key, key), key=taken)
    writes: dict[bytes, bytes | None] = dict.fromkeys(found)
    writes.update((layout.records + primary, record.raw) for primary, record in puts.items())
    expiry = Expiry(ttl)
    if mode == "keep_ttl" and found:
        (kept,) = found
        expiry = await expiry_in(tx, records, kept) or expiry
    if indexers:
        new = new_entries(schema, indexers, puts.values())
        old, unreadable = old_entries(schema, indexers, {keys[key]: raw for key, raw in found.items()})
        locks = []
        if unreadable:
            documents = {primary: schema.untyped(found[layout.records + primary]) for primary in unreadable}
            for indexer in indexers:
                old[indexer.name] |= await _find_entries(tx, indexer, documents, new[indexer.name])
            locks = [layout.build_position(indexer.name) for indexer in indexers if indexer.is_building]
        plan = EntryPlan(indexers, old, new)
        # The commit needs no refresh of these reads: it writes an entry, or else the record that the entry belongs to.
        expected = plan.expected({keys[key] for key in found if key in records.expiries})
        stored = (await tx.lookup(Query(wanted := plan.keys()), expected=expected, isolation="snapshot")).present(
            wanted
        )
        try:
            entries = plan.changes(stored, expires=expiry != NEVER)
        except UniqueError as error:
            await tx.get(error.key)  # a caller that continues depends on this entry
            raise
        await tx.lock(*locks, *entries.locks)
        writes.update(entries.writes)
    await write_with(tx, writes, keys, expiry)
    return len(found)


async def _find_entries(
    tx: AsyncTxn, indexer: Indexer[R], documents: Mapping[bytes, object], new: Mapping[bytes, bytes]
) -> dict[bytes, bytes]:
    """The entries of records that this program cannot decode, by their encoded primary keys.

    An entry names its record. So this tries the entries of the records without their type (`documents`) and of their
    `new` versions, and scans the index only for the remaining records.
    """
    guesses = [indexer.guess(document, primary) for primary, document in documents.items()]
    stored = await tx.get_many(filter(None, [*guesses, *map(new.get, documents)]), isolation="snapshot")
    entries = {held[1:]: entry for entry, held in stored.items() if held[1:] in documents}
    if len(entries) < len(documents):
        async for entry, held in tx.scan(prefix=indexer.prefix, page=SEARCH_PAGE, isolation="snapshot"):
            if held[1:] in documents:
                entries[held[1:]] = entry
                if len(entries) == len(documents):
                    break
    return entries


async def verified_indexers(tx: AsyncTxn, schema: Schema[Any, R], definition: Definition) -> list[Indexer[R]]:
    """The indexers for a write.

    A definition cannot contain a function or a record type. So once for each definition, a sample of entries shows
    whether this program computes the same values as the programs before it.

    Raises:
        TableError: this program cannot maintain an index.
    """
    indexers, records = schema.indexers(definition), schema.layout.records
    if schema.verified is not definition:
        for indexer in indexers:
            scan = tx.scan(prefix=indexer.prefix, limit=SAMPLE_ENTRIES, isolation="snapshot")
            sample = {value[1:]: entry async for entry, value in scan}
            for key, raw in (await tx.get_many([records + key for key in sample], isolation="snapshot")).items():
                primary = key[len(records) :]
                with suppress(CodecError):  # a record of a newer program must not stop the writes of other records
                    if (entry := indexer.entry(schema.decoded(primary, raw), primary)) != sample[primary]:
                        raise indexer.mismatch(entry, primary)
        schema.verified = definition
    return indexers
