"""Refuses a key, value or bound whose type the field does not have. It would select nothing, or everything.

The record type decides where it can (records/field_types.py). Otherwise the stored keys do: a type is refused if they
have only other types. A program asks them until it has found the type once.
"""

from collections.abc import AsyncIterator, Iterable
from typing import Final

from nokv.client._async.space_calls import AsyncReadable
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.results import KV
from nokv.proto.region import KEY_BYTES_MAX
from nokv.tables import values
from nokv.tables._async.walks import sample
from nokv.tables.bounds import Row, mirrored
from nokv.tables.indexes import Order

_TIMES: Final = ("naive datetime", "aware datetime")


async def check_types(view: AsyncReadable, order: Order, rows: Iterable[Row]) -> None:
    """Raises TypeError."""
    asked = set()
    for row in rows:
        for position, column in enumerate(row.columns):
            if (position, type(column)) in order.declared:
                continue
            given = values.type_name(column)
            if given is None or (use := (position, given)) in order.types_found or use in asked:
                continue
            types = order.checked_types(position, column)
            # Fields of dicts often mix types, and a value that no record has yet is a valid question.
            may_be_absent = order.name is not None and order.index.fields and not row.is_bound
            if given not in _TIMES and (types.is_declared or may_be_absent):
                continue
            asked.add(use)
            base = order.place.key(values.encode(row.columns[:position], order.index.descending))
            stored = await _stored_type(view, base, column, is_descending=position in order.index.descending)
            if stored == given:
                order.types_found.add(use)
            elif stored is not None and (not types.is_declared or stored in _TIMES):
                raise order.wrong_type(position, column, [stored])


async def check_declared_types(view: AsyncReadable, order: Order) -> None:
    """Raises TableError if the type of a field has changed since the keys were stored. A program asks only once."""
    if order.is_compared:
        return
    if any(order.types_of(position).is_declared for position in range(len(order.index.fields))):
        # None comes first, and says nothing about the type.
        walk = sample(view, order.place, 1, reverse=0 not in order.index.descending, keys_only=True)
        keys = [key async for key, _ in walk]
        for key in keys:
            for position, column in enumerate(values.columns_of(values.shown(order.place.value(key)))):
                order.compare_types(position, filter(None, [values.type_name(column)]))
        if not keys and not walk.rest.is_empty and order.name is not None:  # a local index with few entries
            await _compare_annex(view, order, order.name)
    order.is_compared = True


async def _compare_annex(view: AsyncReadable, order: Order, name: str) -> None:
    layout, keys = order.layout, [order.layout.definition, order.layout.annex]
    found = await (view.get_many(keys, isolation="snapshot") if isinstance(view, AsyncTxn) else view.get_many(keys))
    index = layout.usable(found.get(layout.definition)).indexes.get(name)
    described = layout.decoded_annex(found.get(layout.annex)).fields
    for position, field in enumerate(index.fields if index else ()):
        order.compare_types(position, described[field].types if field in described else ())


async def _stored_type(view: AsyncReadable, base: bytes, column: object, *, is_descending: bool) -> str | None:
    """The type of `column` if a key has it after `base`, or else another type that a key has there, or None."""
    if len(base) >= KEY_BYTES_MAX:
        return None
    for start, end in (values.type_range(column), (values.ABOVE_NONE, values.ABOVE_ALL)):
        low, high = mirrored(base, (start, end)) if is_descending else (base + start, base + end)
        async for key, _ in _first_key(view, low, high):
            rest = key[len(base) :]
            return values.TYPE_NAMES.get((values.inverted(rest) if is_descending else rest)[0])
    return None


def _first_key(view: AsyncReadable, low: bytes, high: bytes) -> AsyncIterator[KV]:
    if isinstance(view, AsyncTxn):  # the commit must not depend on this read
        return view.scan(low, high, limit=1, keys_only=True, isolation="snapshot")
    return view.scan(low, high, limit=1, keys_only=True)
