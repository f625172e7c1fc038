"""Derives from a record type what the values of a field are, and how they are stored.

Lookups use these types to check their arguments. For example, the str "1" could never find the stored int 1.
The functions raise UsageError if the type of the field cannot be resolved.
"""

import collections.abc
import dataclasses
import types
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from typing import Any, Final, Literal, NamedTuple, get_args, get_origin, is_typeddict
from uuid import UUID

import msgspec
from msgspec import NODEFAULT, UNSET, Struct, UnsetType

from nokv.client.errors import UsageError
from nokv.client.spaces.hints import DICTS, UnresolvedHintError, annotated_names, field_hint, members
from nokv.tables import values
from nokv.tables.definition import FORMATS, CodecName, StoredField, Tag
from nokv.tables.inference import may_change
from nokv.tables.records.kinds import has_field, kinds_of, tag_field_of
from nokv.tables.records.stored_types import EMPTY_FACTORIES

ELEMENT: Final = ""
"""In the path of a field, this step means "each element of the list", as in ["lines", ELEMENT, "price"]."""
READ_AS: Final[Mapping[str, type]] = {kind.__name__: kind for kind in (Decimal, datetime, date, time, UUID)}
"""The types that all codecs store as the same text. See StoredField."""
AS_STORED: Final = "stored"
_TUPLE_DEPTH_MAX: Final = 16
"""The tuple depth of an alias that begins with itself, such as `type Nested = tuple[Nested | int, ...]`."""


class FieldTypes(NamedTuple):
    """The types that a field may have besides None, by the names of `values.type_name`."""

    names: frozenset[str]
    is_declared: bool
    """Whether the record type restricts the field. If it does not, `names` has the types that the codec can decode."""
    tuple_depth: int = 0
    """How deeply tuples can be nested at the start of a value: 1 for `(a, b)`, and 2 for `((a, b), c)`."""
    is_always_tuple: bool = False
    by_kind: Mapping[Tag | None, frozenset[str]] = {}
    """The types in each kind that has the field, by its tag. The key None stands for all records that have the field.

    These may be fewer than `names`, which allows any type if a member of a union lacks the field.
    """
    tag_field: str | None = None

    def expected(self, conditions: Mapping[str, object]) -> frozenset[str]:
        """The types of the field in the records that have these values of fields, which may include the tag."""
        tag = conditions.get(self.tag_field or "")
        if isinstance(tag, Tag) and tag in self.by_kind:
            return self.by_kind[tag]
        return self.by_kind.get(None, self.names)


UNKNOWN: Final = FieldTypes(frozenset(values.TYPE_NAMES.values()), False)

_UNTYPED: Final[dict[CodecName, FieldTypes]] = {
    "json": FieldTypes(frozenset({"number", "str"}), False),
    "msgpack": FieldTypes(frozenset({"number", "str", "bytes", "aware datetime"}), False),
    "other": UNKNOWN,
}
_CLASSES: Final[tuple[tuple[tuple[type, ...], tuple[str, ...]], ...]] = (
    ((datetime,), ("naive datetime", "aware datetime")),
    *((classes, (name,)) for name, classes in values.CLASSES.items()),
)


class _Gap(Enum):
    """Stands for the annotation of a field that has none."""

    UNKNOWN = "the record type may have the field"
    LACKING = "the record type does not have the field"


class _Leaf(NamedTuple):
    """One possible type of a field. A field of the type `int | str` has two leaves."""

    hint: Any
    defaults: Mapping[int, object] | None
    """See StoredField. It is None if only the record type can read the field."""
    path: tuple[str, ...] = ()
    """The stored names of the steps."""


def steps_of(field: str, each: str | bool = False) -> list[str]:
    """The path of a field such as "address.city", in an index on the elements of the list `each`."""
    steps = field.split(".")
    if isinstance(each, str) and f"{field}.".startswith(f"{each}."):
        steps.insert(each.count(".") + 1, ELEMENT)
    return steps


def field_types(record_type: object, codec: CodecName, field: str, each: str | bool = False) -> FieldTypes:
    """The types of a field."""
    hints = _hints(record_type, field, each)
    parts = [_types(hint, _UNTYPED[codec]) for hint in hints]
    depths = [_tuple_depth(hint) for hint in hints]
    names = frozenset(name for part in parts for name in part.names)
    is_declared = all(part.is_declared for part in parts)

    kinds = kinds_of(record_type)
    hints_by_kind = {tag: _hints(kind, field, each) for tag, kind in kinds.items()}
    by_kind = {}
    for tag, own in [(None, hints), *hints_by_kind.items()]:
        present = [hint for hint in own if hint is not _Gap.LACKING]
        if present:
            by_kind[tag] = frozenset(name for hint in present for name in _types(hint, _UNTYPED[codec]).names)
    tag_field = tag_field_of(next(iter(kinds.values()), None))
    return FieldTypes(names, is_declared, max(depths, default=0), min(depths, default=0) > 0, by_kind, tag_field)


def literal_values(record_type: object, field: str) -> list[object]:
    """All values that a tag or a field with a Literal type can have. The list is empty for other fields."""
    hints = [hint for hint in _hints(record_type, field, each=False) if hint is not _Gap.LACKING]
    if any(get_origin(hint) is not Literal for hint in hints):
        return []
    return [value.value if isinstance(value, Enum) else value for hint in hints for value in get_args(hint)]


def lacks(record_type: object, field: str, each: str | bool = False) -> bool:
    """Whether the record type certainly lacks the field.

    A name that begins with two underscores always counts as lacking. Otherwise a stored index could make a program read
    Python's internal attributes, such as `__class__`.
    """
    if ".__" in f".{field}":
        return True
    try:
        return {leaf.hint is _Gap.LACKING for leaf in _leaves(record_type, field, each)} == {True}
    except UsageError:  # a table may be declared before the classes that its annotations name
        return False


def unsupported_type(record_type: object, field: str, each: str | bool) -> str | None:
    """The name of the type of a field, if an index supports none of its values."""
    classes = [get_origin(leaf.hint) or leaf.hint for leaf in _leaves(record_type, field, each)]
    return classes[0].__name__ if classes and all(map(_is_container, classes)) else None


def stored_field(record_type: object, codec: CodecName, field: str, each: str | bool = False) -> StoredField:
    """What other programs need to know about a field."""
    stored = _stored_values(record_type, codec, field, each)
    owners = {tag: kind for tag, kind in kinds_of(record_type).items() if has_field(kind, field)}
    if not owners:
        return stored
    tag_field = tag_field_of(next(iter(owners.values())))
    return msgspec.structs.replace(stored, tag_field=tag_field, kinds=tuple(sorted(owners, key=str)))


def _stored_values(record_type: object, codec: CodecName, field: str, each: str | bool) -> StoredField:
    declared = field_types(record_type, codec, field, each)
    leaves = _leaves(record_type, field, each, with_defaults=codec in FORMATS)
    names = tuple(sorted(declared.names)) if declared.is_declared else ()
    ways = {_read_as(leaf.hint) for leaf in leaves}
    if codec not in FORMATS or len(ways) != 1 or any(leaf[1:] != leaves[0][1:] for leaf in leaves):
        return StoredField(names)
    defaults = leaves[0].defaults
    path = ".".join(leaves[0].path)
    if defaults is None or path.count(".") != field.count("."):
        return StoredField(names)
    if path != field:
        return StoredField(names, "", dict(defaults), path, ways.pop())
    return StoredField(names, ways.pop(), dict(defaults))


def _leaves(record_type: object, field: str, each: str | bool, *, with_defaults: bool = False) -> list[_Leaf]:
    """Only `with_defaults` fills in `defaults` and `path`, for which the validators must be inspected."""
    try:
        return list(_follow(record_type, steps_of(field, each), 0, {} if with_defaults else None))
    except UnresolvedHintError as error:
        text = f"the type of the field {field!r} is needed for a key or an index, but {error}"
        raise UsageError(f"{text}. Define or import the name at run time, for example with `lazy import`") from error


def _hints(record_type: object, field: str, each: str | bool) -> list[Any]:
    return [leaf.hint for leaf in _leaves(record_type, field, each)]


def _follow(hint: Any, steps: list[str], level: int, defaults: Mapping[int, object] | None) -> Iterator[_Leaf]:
    """The members of the type at the end of a path, except None. `hint` is the type before the step `level`."""
    for member, metadata in members(hint):
        yield from _follow_member(member, steps, level, None if _has_code(metadata) else defaults)


def _follow_member(hint: Any, steps: list[str], level: int, defaults: Mapping[int, object] | None) -> Iterator[_Leaf]:
    arguments = get_args(hint)
    kind = get_origin(hint) or hint
    if hint in (types.NoneType, UnsetType):
        return
    elif level == len(steps):
        yield _Leaf(hint, defaults)
    elif hint in (Any, object) or (kind in DICTS and steps[level] != ELEMENT):
        inner = arguments[1] if arguments else Any
        for leaf in _follow(inner, steps, level + 1, None if defaults is None else {**defaults, level: None}):
            yield leaf._replace(path=(steps[level], *leaf.path)) if steps[level] != ELEMENT else leaf
    elif not isinstance(kind, type):
        yield _Leaf(_Gap.UNKNOWN, None)
    elif steps[level] != ELEMENT:
        yield from _follow_attribute(hint, steps, level, defaults)
    elif issubclass(kind, collections.abc.Iterable) and not issubclass(kind, str | bytes | Mapping):
        for part in [one for one in arguments if one is not ...] or [Any]:
            yield from _follow(part, steps, level + 1, defaults)
    else:
        yield _Leaf(_Gap.LACKING, None)


def _follow_attribute(
    owner: Any, steps: list[str], level: int, defaults: Mapping[int, object] | None
) -> Iterator[_Leaf]:
    kind = get_origin(owner) or owner
    name = steps[level]
    is_last = level + 1 == len(steps)
    if issubclass(kind, Struct) and name == tag_field_of(kind) and not hasattr(kind, name):
        config = kind.__struct_config__
        tag_type = Literal[config.tag] if is_last else type(config.tag)
        for leaf in _follow(tag_type, steps, level + 1, None if config.array_like else defaults):
            yield leaf._replace(path=(name, *leaf.path))
        return

    if (gap := _gap_of(kind, name)) is not None:
        yield _Leaf(gap, None)
        return

    hint = field_hint(owner, name)
    field = None if defaults is None else _declared(kind).get(name)
    is_plain = is_typeddict(kind) or (field is not None and _is_plain(kind, name, field, is_last))
    default = None if field is None else _default(field)
    inner_defaults = _with_default(defaults, level, default) if is_plain else None
    for leaf in _follow(hint, steps, level + 1, inner_defaults):
        yield leaf._replace(path=(_stored_name(name, field), *leaf.path))


def _gap_of(kind: type, name: str) -> _Gap | None:
    """What stands for the annotation of an attribute, or None if the class annotates the attribute."""
    annotated = annotated_names(kind)
    if name in annotated:
        return None
    is_closed = annotated or kind in (list, set, frozenset, tuple) or _types(kind, UNKNOWN).is_declared
    return _Gap.LACKING if is_closed and not hasattr(kind, name) else _Gap.UNKNOWN


def _with_default(defaults: Mapping[int, object] | None, level: int, default: object) -> Mapping[int, object] | None:
    """Add the default of the field at `level` to `_Leaf.defaults`. Returns None if the default cannot be stored."""
    if defaults is None or default is NODEFAULT:
        return defaults
    try:
        return {**defaults, level: None if default is UNSET else msgspec.to_builtins(default)}
    except TypeError:
        return None


def _declared(kind: Any) -> dict[str, Any]:
    """The objects by which a Struct, a dataclass or a pydantic model describes its fields."""
    if issubclass(kind, Struct):
        return {one.name: one for one in msgspec.structs.fields(kind)}
    if dataclasses.is_dataclass(kind):
        return {one.name: one for one in dataclasses.fields(kind)}
    return getattr(kind, "model_fields", {})


def _stored_name(name: str, field: Any) -> str:
    """The name under which a field is stored. It is empty if the field is read and written under different names."""
    read, written = (getattr(field, alias, None) or name for alias in ("validation_alias", "serialization_alias"))
    return getattr(field, "encode_name", written if read == written else "")


def _default(field: Any) -> object:
    """The constant default, or NODEFAULT."""
    if field.default_factory in EMPTY_FACTORIES:
        return field.default_factory()
    is_required = field.default is dataclasses.MISSING or type(field.default).__name__ == "PydanticUndefinedType"
    return NODEFAULT if is_required else field.default


def _is_plain(kind: Any, name: str, field: Any, is_scalar: bool) -> bool:
    """Whether a field is stored under one name, and no code of the program changes it."""
    if may_change(kind, name, is_scalar=is_scalar):
        return False
    if (code := getattr(kind, "__pydantic_decorators__", None)) is None:
        return not (issubclass(kind, Struct) and kind.__struct_config__.array_like)
    if dataclasses.is_dataclass(kind) or code.model_serializers or code.root_validators or field.exclude:
        return False
    of_fields = (*code.validators.values(), *code.field_validators.values(), *code.field_serializers.values())
    has_code = any(one.info.mode != "after" for one in code.model_validators.values())
    return bool(_stored_name(name, field)) and not (
        has_code or any({name, "*"} & set(one.info.fields) for one in of_fields)
    )


def _has_code(metadata: tuple[object, ...]) -> bool:
    """Whether an annotation has a validator or serializer of pydantic."""
    return any(hasattr(one, "func") for one in metadata)


def _constants(hint: Any) -> tuple[object, ...]:
    """The values of a Literal or an Enum."""
    if isinstance(hint, type) and issubclass(hint, Enum):
        return tuple(member.value for member in hint)
    return get_args(hint) if get_origin(hint) is Literal else ()


def _types(hint: Any, untyped: FieldTypes) -> FieldTypes:
    if hint in (Any, object, *DICTS):
        return untyped
    with suppress(TypeError):  # a constant that no index supports
        if found := frozenset(filter(None, map(values.type_name, _constants(hint)))):
            return FieldTypes(found, True)
    for classes, type_names in _CLASSES:
        if isinstance(hint, type) and issubclass(hint, classes):
            return FieldTypes(frozenset(type_names), True)
    return UNKNOWN


def _read_as(hint: Any) -> str:
    classes = {type(value) for value in _constants(hint)} or {hint}
    if classes <= {Any, object, str, int, float, bool, types.NoneType}:
        return AS_STORED
    return next((name for name, kind in READ_AS.items() if hint is kind), "")


def _tuple_depth(hint: Any, outer: int = 0) -> int:
    kind = get_origin(hint) or hint
    if not isinstance(kind, type) or not issubclass(kind, tuple) or outer == _TUPLE_DEPTH_MAX:
        return outer
    first = [one.hint for argument in get_args(hint)[:1] for one in members(argument)]
    return max((_tuple_depth(one, outer + 1) for one in first), default=outer + 1)


def _is_container(kind: Any) -> bool:
    is_record = dataclasses.is_dataclass(kind) or hasattr(kind, "__struct_fields__") or hasattr(kind, "model_fields")
    return isinstance(kind, type) and (is_record or issubclass(kind, (list, set, frozenset, *DICTS)))
