"""Writes records together with their index entries in a transaction.

A write reads twice: the definition with the old records, and then the entries. It changes the transaction only after
all checks, in one step. So a caller that catches an error can still commit.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar

from nokv.client._async.txn import AsyncTxn
from nokv.client.errors import CodecError
from nokv.tables.changes import EntryPlan
from nokv.tables.definition import Definition
from nokv.tables.errors import UniqueError
from nokv.tables.schema import Indexer, Schema, shown

R = TypeVar("R")

SAMPLE_ENTRIES: Final = 16
"""Entries of each index that a program computes again before its first write."""


async def write(
    tx: AsyncTxn,
    schema: Schema[Any, R],
    puts: Mapping[bytes, tuple[bytes, R]],
    deletes: Sequence[bytes],
    ttl: float | None,
    must_be_new: bool,
) -> int:
    """Put and delete records. Returns the number of those that existed.

    `puts` has the stored bytes and the record for each encoded primary key.

    Raises:
        UniqueError, TableError, CodecError, LimitError: the transaction has not changed.
    """
    layout = schema.layout
    keys = {layout.records + primary: primary for primary in (*puts, *deletes)}
    found = await tx.get_many([layout.definition, *keys], isolation="serializable")
    definition = schema.definition(found.pop(layout.definition, None))
    indexers = await verified_indexers(tx, schema, definition)
    if must_be_new and found:
        taken = next(iter(found))
        key = shown(keys[taken])
        raise UniqueError(table=layout.name, value=key, keys=(key, key), key=taken)
    writes: dict[bytes, bytes | None] = dict.fromkeys(found)
    writes.update((layout.records + primary, raw) for primary, (raw, _) in puts.items())
    if indexers:
        old = {keys[key]: schema.decoded(keys[key], raw) for key, raw in found.items()}
        plan = EntryPlan(indexers, old, {primary: record for primary, (_, record) in puts.items()})
        # The commit needs no refresh of these reads: it writes an entry, or else the record that the entry belongs to.
        stored = await tx.get_many(plan.keys(), isolation="snapshot")
        try:
            entries = plan.changes(stored, expires=ttl is not None)
        except UniqueError as error:
            await tx.get(error.key)  # a caller that continues depends on this entry
            raise
        await tx.lock(*entries.locks)
        writes.update(entries.writes)
    await tx.write_many(writes, ttl=ttl)
    return len(found)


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
