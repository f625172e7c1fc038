"""Compares a few stored keys with what the program computes.

A program may run without `create`, and so may compute other entries than an index stores. The samples detect the usual
cases cheaply. `create`, `plan`, `migrate` and `check` examine all records.
"""

from collections.abc import Container, Iterable
from typing import Any, Final

from nokv.client._async.transactions.txn import AsyncTxn
from nokv.tables import changes
from nokv.tables._async.walks import Target, Walk, peek, sample
from nokv.tables.bounds import Row, type_probes
from nokv.tables.definition import primary_in
from nokv.tables.indexes import BAD_RECORD, Indexer, Order
from nokv.tables.schema import Schema

SAMPLE_ENTRIES: Final = 16
"""How many stored entries of an index `check_entries` recomputes before a program's first write."""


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
        primary = key[len(prefix) :]
        try:
            computed = indexer.entries(schema.records.decoded(primary, raw))
        except BAD_RECORD:  # one unreadable record must not stop the calls for other records
            continue
        if entries[key] not in computed:
            own = computed[0] if computed else entries[key]
            # If the right entry exists too, the other one is only a leftover, for example from a restore.
            if not indexer.index.has_one_entry or primary_in((await peek(tx, [own])).get(own, b"")) != primary:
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
