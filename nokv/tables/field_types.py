"""Derives from a record type which types the values of a field have. A lookup with another type could only give a
wrong result, because each type has its own range of keys."""

import types
from contextlib import suppress
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Final, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from msgspec import UnsetType

from nokv.tables import values
from nokv.tables.definition import CodecName


class FieldTypes(NamedTuple):
    """The types that a field may have besides None, by the names of `values.type_name`."""

    names: frozenset[str]
    is_declared: bool
    """False: the record type does not restrict the field, so these are the types that the codec can decode."""


UNKNOWN: Final = FieldTypes(frozenset(values.TYPE_NAMES.values()), False)

_UNTYPED: Final[dict[CodecName, FieldTypes]] = {
    "json": FieldTypes(frozenset({"number", "str"}), False),
    "msgpack": FieldTypes(frozenset({"number", "str", "bytes", "aware datetime"}), False),
    "other": UNKNOWN,
}
_CLASSES: Final[tuple[tuple[type | types.UnionType, tuple[str, ...]], ...]] = (
    (types.NoneType | UnsetType, ()),
    (int | float | Decimal, ("number",)),
    (str, ("str",)),
    (bytes | bytearray, ("bytes",)),
    (datetime, ("naive datetime", "aware datetime")),
    (date, ("date",)),
    (timedelta, ("timedelta",)),
    (UUID, ("UUID",)),
)


def field_types(record_type: object, codec: CodecName, field: str) -> FieldTypes:
    """The types of a field such as "address.city"."""
    with suppress(NameError, TypeError):  # an annotation cannot be resolved, or has a constant that no index supports
        return _types(record_type, field.split("."), _UNTYPED[codec])
    return UNKNOWN


def _types(hint: Any, path: list[str], untyped: FieldTypes) -> FieldTypes:
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        return _types(arguments[0], path, untyped)
    if origin in (Union, types.UnionType):
        parts = [_types(part, path, untyped) for part in arguments]
        names = frozenset(name for part in parts for name in part.names)
        return FieldTypes(names, all(part.is_declared for part in parts))
    if hasattr(hint, "__supertype__"):  # a NewType
        return _types(hint.__supertype__, path, untyped)
    if hint in (Any, object, dict):
        return untyped
    if path and hint not in (types.NoneType, UnsetType):
        if origin is dict and arguments:
            return _types(arguments[1], path[1:], untyped)
        hints = get_type_hints(hint) if isinstance(hint, type) else {}
        return _types(hints[path[0]], path[1:], untyped) if path[0] in hints else UNKNOWN
    if origin is Literal or (isinstance(hint, type) and issubclass(hint, Enum)):
        found = frozenset(filter(None, map(values.type_name, arguments or hint)))
        return FieldTypes(found, True) if found else UNKNOWN
    for classes, type_names in _CLASSES:
        if isinstance(hint, type) and issubclass(hint, classes):
            return FieldTypes(frozenset(type_names), True)
    return UNKNOWN
