"""Refuses a key, value or bound whose type the field does not have. It would select nothing, or everything.

The record type decides where it can (records/field_types.py). Otherwise the stored keys do: a type is refused if they
have only other types. A program asks them until it has found the type once.
"""

from collections.abc import AsyncIterator, Iterable
from typing import Any, Final

from nokv.client._async.space_calls import AsyncReadable
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.results import KV
from nokv.client.routing.key_range import prefix_end
from nokv.proto.region import KEY_BYTES_MAX
from nokv.tables import values
from nokv.tables.bounds import Row, mirrored
from nokv.tables.definition import IndexDefinition
from nokv.tables.schema import Schema

_TIMES: Final = ("naive datetime", "aware datetime")


async def check_types(
    view: AsyncReadable, schema: Schema[Any, Any], name: str | None, index: IndexDefinition, rows: Iterable[Row]
) -> None:
    """Raises TypeError. `name` None: the primary key."""
    asked = set()
    for columns, is_bound in rows:
        for position, column in enumerate(columns):
            given = values.type_name(column)
            if given is None or (use := (name, position, given)) in schema.types_found or use in asked:
                continue
            types = schema.checked_types(name, index, position, column)
            # Fields of dicts often mix types, and a value that no record has yet is a valid question.
            may_be_absent = name is not None and index.fields and not is_bound
            if given not in _TIMES and (types.is_declared or may_be_absent):
                continue
            asked.add(use)
            base = _prefix(schema, name) + values.encode(columns[:position], index.descending)
            stored = await _stored_type(view, base, column, is_descending=position in index.descending)
            if stored == given:
                schema.types_found.add(use)
            elif stored is not None and (not types.is_declared or stored in _TIMES):
                raise schema.wrong_type(name, index, position, column, [stored])


async def check_declared_types(
    view: AsyncReadable, schema: Schema[Any, Any], name: str | None, index: IndexDefinition
) -> None:
    """Raises TableError if the type of a field has changed since the keys were stored. A program asks only once."""
    if name in schema.types_compared:
        return
    if any(schema.types_of(index, position).is_declared for position in range(len(index.fields))):
        prefix = _prefix(schema, name)
        # None comes first, and says nothing about the type.
        async for key, _ in _first_key(view, prefix, prefix_end(prefix), reverse=0 not in index.descending):
            for position, column in enumerate(values.columns_of(values.shown(key[len(prefix) :]))):
                schema.compare_types(name, index, position, filter(None, [values.type_name(column)]))
    schema.types_compared.add(name)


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


def _first_key(view: AsyncReadable, low: bytes, high: bytes, *, reverse: bool = False) -> AsyncIterator[KV]:
    if isinstance(view, AsyncTxn):  # the commit must not depend on this read
        return view.scan(low, high, limit=1, reverse=reverse, keys_only=True, isolation="snapshot")
    return view.scan(low, high, limit=1, reverse=reverse, keys_only=True)


def _prefix(schema: Schema[Any, Any], name: str | None) -> bytes:
    return schema.layout.records if name is None else schema.layout.entries(name)
