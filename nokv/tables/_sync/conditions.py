# Generated from _async/conditions.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Refuses a key, value or bound whose type the field does not have. It would select nothing, or everything.

The record type decides where it can (field_types.py). Otherwise the stored keys do: a type is refused if they have only
other types. A program asks them until it has found the type once.
"""

from collections.abc import Iterator, Iterable, Sequence
from typing import Any, Final, NamedTuple

from nokv.client._sync.space_calls import Readable
from nokv.client._sync.transactions.txn import Txn
from nokv.client.results import KV
from nokv.client.routing.key_range import prefix_end
from nokv.proto.region import KEY_BYTES_MAX
from nokv.tables import values
from nokv.tables.schema import Schema

_TIMES: Final = ("naive datetime", "aware datetime")


class Row(NamedTuple):
    """Values for the first fields of a primary key or an index. `is_bound`: they are compared by order."""

    columns: tuple[object, ...]
    is_bound: bool = False


def check_types(
    view: Readable, schema: Schema[Any, Any], index: str | None, fields: Sequence[str], rows: Iterable[Row]
) -> None:
    """Raises TypeError. `index` None: the primary key. `fields` is empty for an index on a function."""
    asked = set()
    for columns, is_bound in rows:
        for position, column in enumerate(columns):
            name = values.type_name(column)
            if name is None or (use := (index, position, name)) in schema.types_found or use in asked:
                continue
            types = schema.checked_types(index, fields, position, column)
            # Fields of dicts often mix types, and a value that no record has yet is a valid question.
            may_be_absent = index is not None and fields and not is_bound
            if name not in _TIMES and (types.is_declared or may_be_absent):
                continue
            asked.add(use)
            base = schema.layout.records if index is None else schema.layout.entries(index)
            stored = _stored_type(view, base + values.encode(columns[:position]), column)
            if stored == name:
                schema.types_found.add(use)
            elif stored is not None and (not types.is_declared or stored in _TIMES):
                raise schema.wrong_type(index, fields, position, column, [stored])


def _stored_type(view: Readable, base: bytes, column: object) -> str | None:
    """The type of `column` if a key has it after `base`, or else another type that a key has there, or None."""
    if len(base) >= KEY_BYTES_MAX:
        return None
    for start, end in (values.type_range(column), (values.ABOVE_NONE, b"")):
        low, high = base + start, base + end if end else prefix_end(base)
        if isinstance(view, Txn):  # the commit must not depend on this read
            pairs: Iterator[KV] = view.scan(low, high, limit=1, keys_only=True, isolation="snapshot")
        else:
            pairs = view.scan(low, high, limit=1, keys_only=True)
        for key, _ in pairs:
            return values.TYPE_NAMES.get(key[len(base)])
    return None
