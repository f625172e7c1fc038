"""The conversions to a declared type that lose nothing, such as a dict for a Struct or a tuple for a `list[int]`.

Structs and dataclasses do not check their fields, so programs write such values and read the declared type. A part
without a declared type, such as a value in a plain `dict`, is never converted: its reader cannot know what was written.
"""

import re
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property
from typing import Any, Final
from uuid import UUID

from msgspec import Struct, inspect

from nokv.client.spaces.round_trip import Path, parts

_BELOW_MICROSECONDS: Final = re.compile(r"\.\d{6}0*[1-9]")


class Conversions:
    """The `convert` of `round_trip.difference` for a type that msgspec decodes."""

    def __init__(self, kind: object) -> None:
        self._kind = kind

    def __call__(self, path: Path, given: Any, read: Any) -> tuple[object, object]:
        match given, read:
            case _, Enum() if not isinstance(given, Enum):
                return given, read.value
            case float(), Decimal():
                return Decimal(float.__repr__(given)), read
            case str(), UUID() | Decimal():
                return read, read
            case str(), date() | time() | timedelta() if not _BELOW_MICROSECONDS.search(given):
                return read, read
            case str(), int():  # a key in JSON
                return given, str(read)
            case list() | tuple(), set() | frozenset() if len(given) == len(read):
                return _as_set(given), read
            case list() | tuple() | set() | frozenset(), list() | tuple() if _is_declared(self._type, path):
                return list(given), list(read)
            case dict(), _ if not isinstance(read, dict | list | tuple) and (fields := _stored_fields(read)):
                return given, {name: value for name, value in fields.items() if name in given}
        return given, read

    @cached_property
    def _type(self) -> inspect.Type:
        return inspect.type_info(self._kind)


def _as_set(elements: Any) -> object:
    try:
        return set(elements)
    except TypeError:
        return elements


def _stored_fields(record: object) -> dict[str, object]:
    """The fields of a record by the names under which they are stored."""
    fields = dict(parts(record) or {})
    if isinstance(record, Struct):
        fields = dict(zip(record.__struct_encode_fields__, fields.values(), strict=True))
        if (config := record.__struct_config__).tag_field is not None:
            fields[config.tag_field] = config.tag
    return fields


def _is_declared(kind: inspect.Type, path: Path) -> bool:
    """Whether the part at `path` has a declared type."""
    if isinstance(kind, inspect.Metadata):
        return _is_declared(kind.type, path)
    if isinstance(kind, inspect.UnionType):
        return any(_is_declared(member, path) for member in kind.types)
    if not path:
        return not isinstance(kind, inspect.AnyType) and getattr(kind, "cls", None) is not object
    step, inner = path[0], []
    match kind:
        case inspect.CollectionType():
            inner = [kind.item_type]
        case inspect.DictType():
            inner = [kind.value_type]
        case inspect.TupleType():
            inner = [item for at, item in enumerate(kind.item_types) if at == step]
        case inspect.StructType() | inspect.DataclassType() | inspect.TypedDictType() | inspect.NamedTupleType():
            inner = [one.type for at, one in enumerate(kind.fields) if step in (at, one.name, one.encode_name)]
    return any(_is_declared(one, path[1:]) for one in inner)
