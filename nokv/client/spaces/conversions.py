"""Decides which differences between a written value and the value read back a codec accepts. The rules are passed to
`round_trip.difference` as its argument `convert`.

- A strict codec accepts only exact conversions to a declared type, such as a dict for a Struct.
- Other codecs accept everything but the loss of declared data. Private and derived fields are not data, nor is the
  class of a record, or the type of a part that has no declared type.
"""

import math
import re
from collections import deque
from collections.abc import Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property
from importlib import import_module
from pathlib import PurePath
from typing import Any, Final
from uuid import UUID

from msgspec import Struct, inspect

from nokv.client.spaces.hints import DICTS
from nokv.client.spaces.round_trip import Path, generic_class, leaves, parts

_DICT_TYPES: Final = (inspect.DictType, inspect.FrozenDictType)
_BELOW_MICROSECONDS: Final = re.compile(r"\.\d{6}0*[1-9]")


class Conversions:
    """The rules for a type that msgspec decodes."""

    def __init__(self, kind: object) -> None:
        self._kind = kind

    def exact(self, path: Path, given: Any, read: Any) -> tuple[object, object]:
        """The rule of a strict codec."""
        if type(given) is type(read):
            return given, read
        match given, read:
            case _, Enum() if not isinstance(given, Enum):
                return given, read.value
            case float(), Decimal():
                return Decimal(float.__repr__(given)), read
            case str(), UUID() | Decimal():
                return read, read
            case str(), date() | time() | timedelta() if not _BELOW_MICROSECONDS.search(given):
                return read, read
            case str(), int():  # JSON stores the integer keys of a dict as text
                return given, str(read)
            case list() | tuple(), set() | frozenset() if len(given) == len(read):
                return _as_set(given), read
            case list() | tuple() | set() | frozenset(), list() | tuple() if _is_declared(self._type, path):
                return list(given), list(read)
            case dict() | frozendict(), _ if _is_record(read) and (fields := _stored_fields(read)):
                return given, {name: value for name, value in fields.items() if name in given}
        return given, read

    def lossless(self, path: Path, given: Any, read: Any) -> tuple[object, object]:
        """The rule of a codec that is not strict.

        msgspec writes all fields as they are. So it can lose only fields that the declared class lacks, the exact
        values of numbers, and bytes whose Base64 is read back as a declared text.
        """
        match given, read:
            case bytes() | bytearray(), str() if _is_declared(self._type, path):
                return given, read
            case float(), None if not math.isfinite(given) and _is_declared(self._type, path):
                return given, read
            case int(), float() if float(given) == read:
                return given, read
            case set() | frozenset(), set() | frozenset():
                return given, read
            case list() | tuple(), list() | tuple() if len(given) == len(read):
                return list(given), list(read)
            case dict() | frozendict(), _ if isinstance(read, DICTS) or _is_record(read):
                fields = _stored_fields(read)
                if isinstance(read, DICTS) and len(given) == len(read) and given.keys() != read.keys():
                    fields = dict(zip(given, read.values(), strict=True))  # the keys were converted
                return given, {key: fields.get(key, part) for key, part in given.items()}
            case _ if _is_record(given) and _is_record(read):
                return data_fields(path, given, read)
        return read, read

    @cached_property
    def has_floats(self) -> bool:
        """Whether the type declares a float at any depth."""
        return self._declares(inspect.FloatType)

    @cached_property
    def has_texts(self) -> bool:
        """Whether the type declares a str at any depth, except as the key of a dict."""
        return self._declares(inspect.StrType)

    @cached_property
    def has_untyped_parts(self) -> bool:
        """Whether the type has `Any`, `object`, or a container without a type for its elements, at any depth."""
        return self._declares(inspect.AnyType)

    def _declares(self, wanted: type[inspect.Type]) -> bool:
        seen = set[int]()
        waiting = list[object]([self._type])
        while waiting:
            one = waiting.pop()
            if isinstance(one, inspect.CustomType) and one.cls is object:
                one = inspect.AnyType()
            if isinstance(one, wanted):
                return True
            if isinstance(one, inspect.Type | inspect.Field | tuple) and id(one) not in seen:
                seen.add(id(one))
                is_text_map = isinstance(one, _DICT_TYPES) and isinstance(one.key_type, inspect.StrType)
                waiting += (part for name, part in (parts(one) or {}).items() if name != "key_type" or not is_text_map)
        return False

    @cached_property
    def _type(self) -> inspect.Type:
        return inspect.type_info(self._kind)


def has_bytes(value: object) -> bool:
    """Whether a value contains bytes at any depth."""
    return any(isinstance(leaf, bytes | bytearray) for _path, leaf in leaves(value))


def lossless_for_pydantic(path: Path, given: Any, read: Any) -> tuple[object, object]:
    """The rule for pydantic if the codec is not strict. A model may serialize a field in any way, so each part must be
    read back either unchanged or in its usual JSON form."""
    match given, read:
        case tuple() | set() | frozenset() | deque(), list():
            return list(given), read
        case Enum(), _ if not isinstance(read, Enum):
            return lossless_for_pydantic(path, given.value, read)
        case int() | float() | date() | time() | timedelta() | UUID() | Decimal() | PurePath(), str():
            return str(import_module("pydantic_core").to_jsonable_python(given)), read
    return data_fields(path, given, read)


def data_fields(_path: Path, given: Any, read: Any) -> tuple[object, object]:
    """Reduce two records to the fields of `given` that are neither private nor derived."""
    if not _is_record(given) or not (isinstance(read, DICTS) or _is_record(read)):
        return given, read
    if hasattr(read, "__pydantic_validator__") and not issubclass(type(given), generic_class(read)):
        return given, read  # the value was read back as another class of a union, so compare everything
    fields = {name: part for name, part in (parts(given) or {}).items() if _is_data(name, given, read)}
    return fields, {name: part for name, part in (parts(read) or {}).items() if name in fields}


def _is_data(name: str, given: object, read: object) -> bool:
    if name.startswith("_"):
        return name in (getattr(given, "__pydantic_extra__", None) or ())
    if field := getattr(given, "__dataclass_fields__", {}).get(name):
        return bool(field.init) or not hasattr(given, "__post_init__")
    field = getattr(type(given), "model_fields", {}).get(name)
    # An excluded field is not stored. If the read model has it set anyway, a validator derives it.
    return not (field and field.exclude and name in getattr(read, "model_fields_set", ()))


def _is_record(value: object) -> bool:
    return not isinstance(value, Mapping | list | tuple | deque) and parts(value) is not None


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
    step = path[0]
    inner = []
    match kind:
        case inspect.CollectionType():
            inner = [kind.item_type]
        case inspect.DictType() | inspect.FrozenDictType():
            inner = [kind.value_type]
        case inspect.TupleType():
            inner = [item for at, item in enumerate(kind.item_types) if at == step]
        case inspect.StructType() | inspect.DataclassType() | inspect.TypedDictType() | inspect.NamedTupleType():
            inner = [one.type for at, one in enumerate(kind.fields) if step in (at, one.name, one.encode_name)]
    return any(_is_declared(one, path[1:]) for one in inner)
