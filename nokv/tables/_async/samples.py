"""Compares a few stored keys with what the program computes.

A program may run without `create`, and `create` trusts the `changes` of a migration. So a program may compute other
entries than an index stores. The samples detect the usual cases cheaply, but can miss a fault. `plan`, `migrate` and
`check` examine all records.
"""

from collections.abc import Container, Iterable
from contextlib import suppress
from typing import Any, Final

from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import PermissionDeniedError
from nokv.tables import changes
from nokv.tables._async.walks import Target, Walk, peek, sample
from nokv.tables.bounds import Row, type_probes
from nokv.tables.definition import primary_in
from nokv.tables.history import Suspect
from nokv.tables.indexes import BAD_RECORD, Indexer, Order
from nokv.tables.schema import Schema

SAMPLE_ENTRIES: Final = 16
"""How many stored entries of an index `check_entries` recomputes before a program's first write."""
SAMPLE_RECORDS: Final = 32
"""The records that `check_records` reads from each end of the table.

While a migration is pending, `check_records` runs once, after the first lookup that finds nothing.
"""


async def check_entries[R](
    tx: AsyncTxn, schema: Schema[Any, R], indexer: Indexer[R], ignored: Container[bytes]
) -> None:
    """Check that this program computes the same first entries as the index stores.

    Raises TableError otherwise. Records whose primary keys are in `ignored` are skipped.
    """
    prefix = schema.layout.records
    pairs = sample(tx, indexer.place, SAMPLE_ENTRIES)
    entries = {prefix + primary_in(value): entry async for entry, value in pairs if primary_in(value) not in ignored}
    for key, raw in (await peek(tx, list(entries))).items():
        await _check_entry(tx, schema, indexer, key[len(prefix) :], raw, entries[key], is_stored=True)


async def check_suspects[R](
    view: Target, schema: Schema[Any, R], indexer: Indexer[R], suspects: Iterable[Suspect]
) -> None:
    """Recompute the entries that `create` could not verify. Raises TableError if the stored index differs."""
    for suspect in suspects:
        if suspect.index == indexer.name and not indexer.is_building:
            key = schema.layout.records + suspect.primary
            with suppress(PermissionDeniedError):  # the user may read only some partitions
                found = await peek(view, [key, suspect.entry])
                is_stored = primary_in(found.get(suspect.entry, b"")) == suspect.primary
                if key in found:
                    await _check_entry(
                        view, schema, indexer, suspect.primary, found[key], suspect.entry, is_stored=is_stored
                    )


async def check_records[R](view: Target, schema: Schema[Any, R], indexer: Indexer[R]) -> None:
    """Raises TableError unless a ready index has the entries of the first and the last records."""
    expected = []
    with suppress(PermissionDeniedError):  # the user may read only some partitions
        # Read both ends, because after an interrupted `migrate` only the last records may be unconverted.
        for reverse in (False, True):
            async for key, raw in sample(view, schema.layout.record_place, SAMPLE_RECORDS, reverse=reverse):
                # Skip the transaction's own writes: during a loop (visits.Iteration), reads may not see their entries.
                if isinstance(view, AsyncTxn) and view.writes.written(key):
                    continue
                primary = key[len(schema.layout.records) :]
                with suppress(*BAD_RECORD):
                    expected += [(entry, primary) for entry in indexer.entries(schema.records.decoded(primary, raw))]
        stored = await peek(view, list(dict(expected)))
        for entry, primary in expected:
            if primary_in(stored.get(entry, b"")) != primary:
                error = indexer.mismatch(entry, primary)
                error.add_note("If a migration changes this value, add the field to its `changes`; plan() names it.")
                raise error


async def _check_entry[R](
    view: Target,
    schema: Schema[Any, R],
    indexer: Indexer[R],
    primary: bytes,
    raw: bytes,
    entry: bytes,
    *,
    is_stored: bool,
) -> None:
    """Raises TableError if the program and the index disagree about whether a record has this entry.

    `is_stored` says whether the index has the entry.
    """
    try:
        computed = indexer.entries(schema.records.decoded(primary, raw))
    except BAD_RECORD:  # one unreadable record must not stop the calls for other records
        return
    if is_stored == (entry in computed):
        return
    own = computed[0] if is_stored and computed else entry
    if indexer.index.has_one_entry and primary_in((await peek(view, [own])).get(own, b"")) == primary:
        return  # the right entry exists too, so `entry` is only a leftover, for example from a restore by NoKV 0.4
    raise indexer.mismatch(own, primary)


async def check_key_types[R](tx: AsyncTxn, schema: Schema[Any, R]) -> None:
    """Raises TableError if this program would write a stored record back under a key of another type."""
    async for key, raw in sample(tx, schema.layout.record_place, 1):
        changes.check_key_type(schema, key[len(schema.layout.records) :], raw)


async def check_types(view: Target, order: Order, rows: Iterable[Row], *, is_empty: bool) -> None:
    """Compare the types of a lookup's arguments with the types in the stored keys.

    The first lookup without a result (`is_empty`) also compares the declared types of the fields with the stored keys.

    Raises:
        TypeError: a value or bound has a type that its field does not have. bounds.py has the rules.
        TableError: the type of a field has changed since the keys were stored.
    """
    for probe in type_probes(order, rows):
        for keys in probe.ranges:
            walk = Walk(view, probe.place, keys, limit=1, keys_only=True, isolation="snapshot")
            if found := [key async for key, _ in walk]:
                probe.decide(found[0])
                break
    if is_empty and not order.is_compared:
        if order.has_declared_types:
            await _compare_stored_types(view, order)
        order.is_compared = True


async def _compare_stored_types(view: Target, order: Order) -> None:
    # Read the highest value, because None sorts first and says nothing about the type.
    walk = sample(view, order.place, 1, reverse=0 not in order.index.descending, keys_only=True)
    if sampled := [key async for key, _ in walk]:
        order.compare_key(sampled[0])
    elif not walk.rest.is_empty and order.name is not None:
        # The sample has reached its page limit without finding an entry, as happens in a sparse local index. Compare
        # with the types that were stored in the annex when the index was created.
        layout = order.layout
        keys = [order.layout.definition, order.layout.annex]
        found = await peek(view, keys)
        order.compare_annex(layout.usable(found.get(layout.definition)), layout.decoded_annex(found.get(layout.annex)))
