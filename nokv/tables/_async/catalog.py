"""Creates, lists and drops tables and indexes. Every step is a transaction, so any program can continue after a crash.

A drop first sets the state "dropping", which stops all writers. Each later step confirms this state. Otherwise a slow
program could delete the keys of a new table or index with the same name.
"""

from collections.abc import Callable
from typing import Any, Final, TypeVar

from msgspec import structs

from nokv.client._async.client import AsyncClient
from nokv.client._async.space_calls import AsyncReadable
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.routing.key_range import prefix_end, successor
from nokv.tables._async.builder import BATCH_TIMEOUT_S, build
from nokv.tables.definition import TABLES, Definition, Layout, is_name
from nokv.tables.results import BuildProgress
from nokv.tables.schema import Schema

R = TypeVar("R")

TABLES_END: Final = prefix_end(TABLES)
DROP_KEYS: Final = 2000
"""Keys that one step of a drop deletes."""


async def definitions(view: AsyncReadable, start: bytes = TABLES, end: bytes = TABLES_END) -> dict[str, Definition]:
    """The tables in a range of keys by name, by default all. This reads one key of each table. Raises TableError."""
    found = {}
    while start < end and (pairs := [pair async for pair in view.scan(start, end, limit=1)]):
        name, slash, rest = pairs[0].key[len(TABLES) :].partition(b"/")
        if slash and not rest and is_name(text := name.decode("latin-1")):
            found[text] = Layout(text).decoded(pairs[0].value)
        start = prefix_end(TABLES + name + slash) if slash else successor(pairs[0].key)
    return dict(sorted(found.items()))


async def create(
    db: AsyncClient, schema: Schema[Any, R], on_progress: Callable[[BuildProgress], object] | None
) -> None:
    """Store the table and the declared indexes that it lacks, and build these indexes."""
    while True:
        definition = await db.attempts(timeout=BATCH_TIMEOUT_S, isolation="snapshot").run(_define, schema)
        if not (drops := _unfinished_drops(schema, definition)):
            break
        for index in drops:
            await _finish_drop(db, schema.layout, index)
    for name in schema.indexes:
        if definition.indexes[name].state == "building":
            await build(db, schema, name, on_progress)


async def drop(db: AsyncClient, layout: Layout, index: str | None) -> bool:
    """Remove an index, or with None the table. Returns whether it existed."""
    existed = await db.attempts(timeout=BATCH_TIMEOUT_S, isolation="snapshot").run(_begin_drop, layout, index)
    await _finish_drop(db, layout, index)
    return existed


async def _define(tx: AsyncTxn, schema: Schema[Any, R]) -> Definition:
    """Add what the stored definition lacks, unless a drop has to be finished first."""
    layout = schema.layout
    raw = await tx.get(layout.definition)
    if raw is None:
        definition = schema.new_definition(tx.start_ts)
        await tx.put(layout.definition, definition.encode())
        return definition
    if _unfinished_drops(schema, stored := layout.decoded(raw)):
        return stored
    definition = schema.definition(raw)
    for name, index in schema.indexes.items():
        if name in stored.indexes:
            schema.index(stored, name)
        else:
            definition = definition.with_index(name, index.definition.in_state("building"))
    if definition != stored:
        schema.indexers(definition)  # a program that could not build an index must not add it
        await tx.put(layout.definition, structs.replace(definition, created_ts=tx.start_ts).encode())
    return definition


def _unfinished_drops(schema: Schema[Any, R], definition: Definition) -> list[str | None]:
    """The declared indexes that are being dropped. None stands for the table."""
    if definition.state == "dropping":
        return [None]
    return [name for name in schema.indexes if _is_dropping(definition, name)]


def _is_dropping(definition: Definition, index: str | None) -> bool:
    dropped = definition if index is None else definition.indexes.get(index)
    return dropped is not None and dropped.state == "dropping"


async def _begin_drop(tx: AsyncTxn, layout: Layout, index: str | None) -> bool:
    raw = await tx.get(layout.definition)
    if index is None:
        if raw is not None:
            await tx.put(layout.definition, structs.replace(layout.decoded(raw), state="dropping").encode())
        return raw is not None
    definition = layout.usable(raw)
    if (stored := definition.indexes.get(index)) is not None:
        dropping = definition.with_index(index, stored.in_state("dropping"))
        await tx.write_many({layout.definition: dropping.encode(), layout.build_position(index): None})
    return stored is not None


async def _finish_drop(db: AsyncClient, layout: Layout, index: str | None) -> None:
    after: bytes | None = layout.definition
    while after is not None:
        attempts = db.attempts(timeout=BATCH_TIMEOUT_S, isolation="snapshot")
        after = await attempts.run(_drop_step, layout, index, after, min(DROP_KEYS, db.limits.txn_keys_max))


async def _drop_step(tx: AsyncTxn, layout: Layout, index: str | None, after: bytes, size: int) -> bytes | None:
    """Delete keys above `after`. Returns where the next step begins, or None if the drop is complete."""
    raw = await tx.get(layout.definition, isolation="serializable")
    if raw is None or not _is_dropping(definition := layout.decoded(raw), index):
        return None
    prefix = layout.definition if index is None else layout.entries(index)
    keys = [key async for key, _ in tx.scan(prefix=prefix, after=after, limit=size, keys_only=True, page=size)]
    if keys:
        await tx.delete_many(keys)
        return keys[-1]
    if after != layout.definition:
        return layout.definition  # the name may have been created and dropped again since the first step
    await tx.write_many({layout.definition: None if index is None else definition.with_index(index, None).encode()})
    return None
