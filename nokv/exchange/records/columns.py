"""The columns of a record type: one for each field, under its stored name. Files have these columns.

A union of classes has the columns of all its members. A dict has no fixed columns.
"""

import copy
import json
import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import is_dataclass
from datetime import timedelta
from typing import Any, Final, NamedTuple, get_origin

import msgspec
from msgspec import NODEFAULT, UNSET, inspect

from nokv.client.errors import CodecError
from nokv.client.spaces.codecs import Json
from nokv.client.spaces.hints import DICTS, members
from nokv.client.spaces.pydantic_types import PydanticJson, input_path, uses_pydantic, written_bytes
from nokv.client.spaces.round_trip import difference, parts
from nokv.exchange.records.texts import Kind, float_text
from nokv.tables.definition import DECODE_ERRORS
from nokv.tables.errors import call_program
from nokv.tables.records.stored_types import DICT_NAMES, Description

Document = dict[str, Any]
"""The value of each column. Numbers, texts and times have their JSON form, and bytes are `bytes`."""

_KINDS: Final = {
    **dict.fromkeys(("str", "url", "multi-host-url"), Kind.TEXT),
    **dict.fromkeys(("bytes", "bytearray", "memoryview"), Kind.BYTES),
    "bool": Kind.BOOL,
    "int": Kind.INT,
    "float": Kind.FLOAT,
    "Decimal": Kind.DECIMAL,
    "UUID": Kind.UUID,
    "datetime": Kind.DATETIME,
    "date": Kind.DATE,
    "time": Kind.TIME,
    "timedelta": Kind.DURATION,
    **dict.fromkeys(("function-plain", "fraction", "complex"), Kind.CLASS),
}
"""The kind for each name of a type in a `Description`. All other types are JSON."""
_BINARY: Final = (bytes, bytearray)


class Column(NamedTuple):
    """What the values of a field can be."""

    kind: Kind
    is_nullable: bool
    may_be_absent: bool = False
    """Whether a record can lack the field, without getting a default."""
    constants: tuple[object, ...] = ()
    """All possible values of a tag, a Literal or an Enum."""


class Shape(NamedTuple):
    """The columns of one class of records."""

    kind: type
    columns: dict[str, Column]
    attributes: dict[str, str]
    """Maps the name of each attribute to its column."""
    defaults: dict[str, Callable[[], object]]
    """The defaults that msgspec omits in its output, or needs in its input."""
    aliases: dict[str, str]
    """Maps the further names that pydantic stores to their columns."""
    is_array: bool = False
    has_extras: bool = False
    """Whether the class also keeps fields that it does not declare."""


class Columns:
    """Converts between the records of a type and documents."""

    def __init__(self, record_type: Any) -> None:
        self._record_type = record_type
        self._codec = Json(record_type)
        self._model = PydanticJson(record_type) if uses_pydantic(record_type) else None
        descriptions = [(get_origin(hint) or hint, Description(hint)) for hint, _metadata in members(record_type)]
        shapes = [_shape_of(kind, description) for kind, description in descriptions]

        self.shapes: Final = [shape for shape in shapes if shape is not None] if all(shapes) else []
        self.by_name: Final = _merged(self.shapes)
        self.other: Final = _other_column(self.shapes, [description for _kind, description in descriptions])
        """The column for any further name, if the records can have undeclared fields."""
        self._by_class = {shape.kind: shape for shape in self.shapes}
        kinds = {one.kind for one in (*self.by_name.values(), self.other) if one}
        self.has_json: Final = not kinds.isdisjoint({Kind.JSON, Kind.CLASS})
        self.is_pydantic: Final = self._model is not None
        self._has_arrays = any(shape.is_array for shape in self.shapes)
        self._has_floats = Kind.FLOAT in kinds

    @property
    def has_names(self) -> bool:
        """Whether the records have named fields at all."""
        return bool(self.by_name or self.other)

    @property
    def is_untyped(self) -> bool:
        """Whether the type says nothing about the values of the fields."""
        return not self.by_name and self.other is not None and self.other.kind is Kind.JSON

    def get(self, name: str) -> Column | None:
        """The column with this name."""
        return self.by_name.get(name, self.other)

    def name_of(self, attribute: str) -> str:
        """The column of an attribute."""
        return next((shape.attributes[attribute] for shape in self.shapes if attribute in shape.attributes), attribute)

    def shape_of(self, record: object) -> Shape | None:
        """The shape of a record, or None for a plain dict."""
        return self.shapes[0] if len(self.shapes) == 1 else self._by_class.get(type(record))

    def fitting(self, document: Document) -> list[Shape]:
        """The shapes whose tags agree with a document. Those that have all its fields are preferred."""
        if len(self.shapes) == 1:
            return self.shapes
        filled = {name: value for name, value in document.items() if value is not None}
        tagged = [
            shape
            for shape in self.shapes
            if all(
                filled[name] in column.constants
                for name, column in shape.columns.items()
                if column.constants and name in filled
            )
        ]
        return [shape for shape in tagged if shape.has_extras or filled.keys() <= shape.columns.keys()] or tagged

    def document(self, record: Any) -> Document:
        """All fields of a record, including those that have their defaults."""
        shape = self.shape_of(record)
        if self._model is not None:
            return _pydantic_document(self._pydantic_json(self._model, record), shape, record)
        if self.has_json:
            set_defaults(record)
        document: Document = msgspec.to_builtins(record, builtin_types=_BINARY)
        if shape is None:
            return document
        if shape.is_array:
            document = dict(zip(shape.columns, document, strict=False))
        if len(document) < len(shape.columns):
            omitted = {name: default() for name, default in shape.defaults.items() if name not in document}
            document |= msgspec.to_builtins(omitted, builtin_types=_BINARY)
        return document

    def json_of(self, document: Document) -> bytes:
        """A document as a JSON object. A float that JSON lacks becomes a text, if its column declares floats."""
        special = {name: float_text(number) for name, number in self._special_floats(document).items()}
        return msgspec.json.encode(self._for_library(document | special if special else document))

    def record(self, document: Document) -> Any:
        """The inverse of `document`. It also takes times, decimals and `Raw` JSON. Raises CodecError."""
        special = self._special_floats(document)
        if self._model is not None:
            constants = {name: msgspec.Raw(float_text(number)) for name, number in special.items()}
            return call_program(self._codec.decode, msgspec.json.encode(self._for_library(document) | constants))
        if not special:
            return call_program(self._codec.decode, msgspec.json.encode(self._arranged(document)))
        try:  # msgspec cannot read these floats from JSON
            plain = msgspec.json.decode(msgspec.json.encode(document)) | special
            return msgspec.convert(self._arranged(plain), self._record_type, str_keys=True)
        except DECODE_ERRORS as error:
            raise CodecError(str(error)) from error

    def first_difference(self, record: Any, other: Any, names: Collection[str] | None) -> str | None:
        """The first of the columns `names` in which two records differ. None stands for all columns."""
        shape = self.shape_of(record)
        if shape is not self.shape_of(other):
            return next(iter(self.by_name))
        declared = {} if shape is None else shape.attributes
        extras = (*_extras(record), *_extras(other))
        for attribute, name in (dict(zip(extras, extras, strict=True)) | declared).items():
            is_wanted = names is None or name in names
            if is_wanted and difference(_value_of(record, attribute), _value_of(other, attribute)):
                return name
        return None

    def with_values_of(self, record: Any, old: Any, names: Collection[str]) -> Any:
        """The record with the values that `old` has in the columns `names`, including their types that JSON lacks."""
        shape = self.shape_of(record)
        attributes = dict(zip(names, names, strict=True)) if shape is None else shape.attributes
        values = {
            attribute: _value_of(old, attribute)
            for attribute, name in attributes.items()
            if name in names and self.first_difference(record, old, [name])
        }
        return record | values if isinstance(record, DICTS) else copy.replace(record, **values) if values else record

    def _pydantic_json(self, model: PydanticJson[Any], record: object) -> bytes:
        """The form that the codec would store, because only that is known to be readable."""
        try:
            return self._codec.encode(record)
        except CodecError:
            return model.input_form(record)

    def _special_floats(self, document: Document) -> dict[str, float]:
        if not self._has_floats:
            return {}
        return {
            name: value
            for name, value in document.items()
            if type(value) is float and not math.isfinite(value)
            if (column := self.get(name)) and column.kind is Kind.FLOAT
        }

    def _for_library(self, document: Document) -> Document:
        if self._model is None:
            return document
        return {name: written_bytes(one) if isinstance(one, _BINARY) else one for name, one in document.items()}

    def _arranged(self, document: Document) -> object:
        """The document, or a list of its values if its class is stored as an array."""
        shape = next(iter(self.fitting(document)), None) if self._has_arrays else None
        if shape is None or not shape.is_array:
            return document
        if missing := [name for name in shape.columns if name not in document and name not in shape.defaults]:
            raise CodecError(f"Object missing required field `{missing[0]}`")
        return [document[name] if name in document else shape.defaults[name]() for name in shape.columns]


def set_defaults(value: object) -> None:
    """Copy the defaults of all dataclasses in a value into their objects.

    When msgspec decodes a dataclass, it leaves a constant default in the class, and so does not encode that field.
    """
    inner = parts(value) or {}
    if is_dataclass(value) and hasattr(value, "__dict__"):
        vars(value).update({name: one for name, one in inner.items() if hasattr(value, name)})
    for one in inner.values():
        set_defaults(one)


def _extras(record: object) -> Collection[str]:
    return record if isinstance(record, DICTS) else getattr(record, "__pydantic_extra__", None) or ()


def _value_of(record: object, attribute: str) -> object:
    return record.get(attribute, UNSET) if isinstance(record, DICTS) else getattr(record, attribute, UNSET)


def _pydantic_document(text: bytes, shape: Shape | None, record: object) -> Document:
    document: Document = json.loads(text)
    if shape is None:
        return document
    document = {name if name in shape.columns else shape.aliases.get(name, name): one for name, one in document.items()}
    # The JSON of these two types depends on the settings of the model, and that of a duration may count years.
    classes = {Kind.BYTES: _BINARY, Kind.DURATION: (timedelta,)}
    for attribute, name in shape.attributes.items():
        value = getattr(record, attribute, None)
        if isinstance(value, classes.get(shape.columns[name].kind, ())):
            document[name] = msgspec.to_builtins(value, builtin_types=_BINARY)
    return document


# ---- reading the record type ----------------------------------------------------------------------------------------


def _shape_of(kind: type, description: Description) -> Shape | None:
    node = description.node
    if isinstance(node, dict):
        return None if getattr(kind, "__pydantic_root_model__", False) else _pydantic_shape(kind, description)
    if not hasattr(node, "fields"):
        return None

    shape = Shape(kind, {}, {}, {}, {}, getattr(node, "array_like", isinstance(node, inspect.NamedTupleType)))
    if (tag := getattr(node, "tag", None)) is not None:
        shape.columns[node.tag_field] = Column(_KINDS[type(tag).__name__], is_nullable=False, constants=(tag,))
        shape.defaults[node.tag_field] = _constant(tag)
    for field in node.fields:
        name = shape.attributes[field.name] = field.encode_name
        if field.default_factory is not NODEFAULT:
            shape.defaults[name] = field.default_factory
        elif field.default is not NODEFAULT and field.default is not UNSET:
            shape.defaults[name] = _constant(field.default)
        may_be_absent = not field.required and name not in shape.defaults
        shape.columns[name] = _column(description, field.type)._replace(may_be_absent=may_be_absent)
    return shape


def _constant(value: object) -> Callable[[], object]:
    return lambda: value


def _pydantic_shape(kind: type, description: Description) -> Shape | None:
    *_outer, node = nodes = list(description.wrapped(description.node))
    if "fields" not in node:
        return None

    configs = [one.get("config", {}) for one in nodes]
    has_extras = any(config.get("extra_fields_behavior") == "allow" for config in configs)
    reads_aliases = all(config.get("validate_by_alias", True) for config in configs)
    shape = Shape(kind, {}, {}, {}, {}, has_extras=has_extras)
    fields = node["fields"]
    for attribute, field in fields.items() if isinstance(fields, dict) else [(one["name"], one) for one in fields]:
        if field.get("serialization_exclude"):
            continue
        alias = field.get("validation_alias") if reads_aliases else None
        path = input_path(alias or attribute)
        name = str(path[0])
        is_nested = len(path) > 1
        shape.columns[name] = Column(Kind.JSON, False) if is_nested else _pydantic_column(description, field["schema"])
        shape.attributes[attribute] = name
        shape.aliases[field.get("serialization_alias") or attribute] = name
    return shape


def _pydantic_column(description: Description, node: Mapping[str, Any]) -> Column:
    column = _column(description, node)
    nodes = list(description.wrapped(node))
    strict_kinds = {_column(description, one["strict_schema"]).kind for one in nodes if "strict_schema" in one}
    if column.kind is Kind.TEXT or strict_kinds == {Kind.TEXT}:  # such as an IP address
        return column._replace(kind=Kind.TEXT)
    # A field that the program itself writes and reads, such as a price in cents, keeps its JSON exactly.
    is_read = any(one["type"] in ("function-before", "function-wrap") for one in nodes)
    is_written = any("serialization" in one for one in nodes)
    has_own_form = is_written and (is_read or column.kind in (Kind.BYTES, Kind.DURATION))
    return column._replace(kind=Kind.JSON) if has_own_form else column


def _column(description: Description, node: Any) -> Column:
    members = list(description.members(node))
    names = {one.name if one.constant is UNSET else type(one.constant).__name__ for one in members}
    kinds = {_KINDS.get(name, Kind.JSON) for name in names - {"NoneType"}}
    if Kind.CLASS in kinds:
        kinds.discard(Kind.TEXT)
    constants = tuple(one.constant for one in members)
    return Column(
        kinds.pop() if len(kinds) == 1 else Kind.JSON,
        is_nullable=not names.isdisjoint({"NoneType", "Any", "object"}),
        constants=() if UNSET in constants else constants,
    )


def _merged(shapes: list[Shape]) -> Mapping[str, Column]:
    """The columns of all shapes. A column that has several kinds is JSON."""
    merged: dict[str, Column] = {}
    for shape in shapes:
        for name, column in shape.columns.items():
            first = merged.setdefault(name, column)
            kind = column.kind if column.kind is first.kind else Kind.JSON
            merged[name] = first._replace(kind=kind, is_nullable=first.is_nullable or column.is_nullable)
    return merged


def _other_column(shapes: list[Shape], descriptions: list[Description]) -> Column | None:
    untyped = Column(Kind.JSON, is_nullable=True)
    if shapes:
        return untyped if any(shape.has_extras for shape in shapes) else None
    roots = [(one, root) for one in descriptions if one.node for root in one.members(one.node)]
    if len(descriptions) != 1 or len(roots) != 1:  # the type is a union, or cannot be described
        return None
    description, root = roots[0]
    if root.name in DICT_NAMES and root.parts:
        return _column(description, root.parts[-1])
    return untyped if root.name in (*DICT_NAMES, "Any") else None
