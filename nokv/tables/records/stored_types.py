"""Describes a record type for the history of a table, so that later releases can be compared with it. The facts come
from `msgspec.inspect`, or from the core schema of pydantic."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from operator import call
from typing import Any, Final, NamedTuple, get_origin

import msgspec
from msgspec import NODEFAULT, UNSET, Struct, inspect, structs

from nokv.client.errors import CodecError
from nokv.client.spaces.hints import DICTS
from nokv.client.spaces.pydantic_types import uses_pydantic
from nokv.tables.errors import call_program
from nokv.tables.history import TypeField, digest

DICT_NAMES: Final = tuple(kind.__name__ for kind in DICTS)
EMPTY_FACTORIES: Final = (list, *DICTS, set, frozenset, tuple)
LEVELS_MAX: Final = 5
"""The most levels of nested classes that a stored type describes.

Without this limit, classes that refer to each other would give exponentially many field paths.
"""
_NAMES: Final = {"none": "NoneType", "any": "Any", "uuid": "UUID", "decimal": "Decimal", "vartuple": "tuple"}
_PARTS: Final = ("key_type", "value_type", "item_type", "item_types", "keys_schema", "values_schema", "items_schema")
_LIMITS: Final = (
    *("gt", "ge", "lt", "le", "multiple_of", "max_digits", "decimal_places", "min_length", "max_length", "pattern"),
    *("tz", "tz_constraint", "now_op", "allow_inf_nan", "version", "allowed_schemes"),
    *("str_min_length", "str_max_length", "val_json_bytes", "ser_json_bytes"),
)
"""Names of attributes in msgspec and pydantic. `_PARTS` hold the types of elements, and `_LIMITS` restrict values."""


class _Field(NamedTuple):
    name: str
    node: Any
    default: object
    """It is NODEFAULT if the field is required or has a factory, and UNSET if a writer may leave the field out."""
    factory: Any


class Member(NamedTuple):
    """One member of a union. `parts` are the types of its elements, as the library describes them."""

    name: str
    limits: Mapping[str, object] = {}
    parts: Sequence[Any] = ()
    kind: Any = None
    """The class of a member with fields. A generic class has its arguments, as in `Span[int]`."""
    fields: Sequence[_Field] = ()
    is_array: bool = False
    omits_defaults: bool = False
    is_closed: bool = False
    constant: object = UNSET
    """The value of a member of a Literal or an Enum."""


class Description:
    """Describes a record type.

    `fields` has all fields, including nested fields, by their stored paths. `classes` has the classes that own these
    fields, without type arguments. `root` has the type itself as text, and `node` as its library describes it.
    """

    def __init__(self, kind: Any, may_vary: Callable[[object], bool] = lambda _factory: True) -> None:
        """`may_vary` tells whether a `default_factory` may give different values. If not, its result is the default."""
        self._may_vary: Final = may_vary
        self.fields: Final[dict[str, TypeField]] = {}
        self.classes: Final[dict[type, None]] = {}
        self.factories: Final[dict[str, object]] = {}
        """The `default_factory` of each field that `is_computed`."""
        self.omitted: Final[dict[str, object]] = {}
        """The defaults that `omit_defaults` leaves out, in their stored form."""
        self.functions: Final[list[object]] = []
        """The validators in a schema of pydantic, including those in `Annotated`."""
        self._references: dict[str, Any] = {}
        self.root: tuple[str, ...] = ()
        self.node: Any = None
        with suppress(NameError, TypeError, RecursionError):  # a codec of the program may have any type
            is_pydantic = uses_pydantic(kind)
            node = import_module("pydantic").TypeAdapter(kind).core_schema if is_pydantic else inspect.type_info(kind)
            self.root = self._texts(node, "", ())
            self.node = node

    def members(self, node: Any) -> Iterator[Member]:
        """The members of a union, or the type itself."""
        return self._of_pydantic(node) if isinstance(node, dict) else _of_msgspec(node)

    def wrapped(self, node: Mapping[str, Any] | None) -> Iterator[Mapping[str, Any]]:
        """A node of pydantic and the nodes that it wraps, such as the type inside a validator or a default."""
        while node:
            yield node
            node = self._inner(node)

    def _inner(self, node: Mapping[str, Any]) -> Mapping[str, Any] | None:
        self._references |= {part["ref"]: part for part in (node, *node.get("definitions", ())) if "ref" in part}
        inner = node.get("schema") or node.get("json_schema") or node.get("lax_schema")
        return inner or self._references.get(node.get("schema_ref", ""))

    def _texts(self, node: Any, prefix: str, outer: tuple[object, ...]) -> tuple[str, ...]:
        """Describe a type as text, with one item for each member of a union.

        A class with fields appears as "object", and its fields are added to `self.fields`.
        """
        members = list(self.members(node))
        objects = [one for one in members if one.kind]
        levels = sum(isinstance(get_origin(one) or one, type) for one in outer)
        texts = set()
        for member in members:
            if member.kind and member.kind not in outer and levels < LEVELS_MAX:
                label = f"(member={member.limits.get('tag', objects.index(member))})" * (len(objects) > 1)
                self._add_fields(member, prefix, (*outer, member.kind), label)
            inner = prefix + "*." * (member.name == "dict")
            parts = [self._texts(one, inner, (*outer, id(one))) for one in member.parts if id(one) not in outer]
            elements = ", ".join(map(" | ".join, parts))
            limits = ", ".join(
                f"{name}={repr(str(value)) if name == 'pattern' else value}" for name, value in member.limits.items()
            )
            texts.add(member.name + (elements and f"[{elements}]") + (limits and f"({limits})"))
        return tuple(sorted(texts))

    def _add_fields(self, owner: Member, prefix: str, outer: tuple[object, ...], label: str) -> None:
        self.classes[get_origin(owner.kind) or owner.kind] = None
        for at, (name, node, value, factory) in enumerate(owner.fields, "tag" in owner.limits):
            value = factory() if factory in EMPTY_FACTORIES else value
            default = None if value is NODEFAULT and factory is None else ""
            with suppress(TypeError):
                default = digest(msgspec.to_builtins(value, order="deterministic"))
                if owner.omits_defaults and not owner.is_array:
                    self.omitted[prefix + name] = msgspec.to_builtins(value, builtin_types=(bytes,))
            is_record = any(
                hasattr(factory, one) for one in ("__struct_fields__", "__dataclass_fields__", "model_fields")
            )
            types = {text + label for text in self._texts(node, f"{prefix}{name}.", outer)}
            if (twin := self.fields.get(prefix + name)) is not None:  # another member of a union has this field too
                types = types.union(twin.types)
                default = default if default == twin.default else default and None
            is_computed = factory is not None and value is NODEFAULT and not is_record
            if is_computed:
                self.factories[prefix + name] = factory
                # The fields of a nested object have defaults of their own, and may come and go.
                is_object = any(path.startswith(f"{prefix}{name}.") for path in self.fields)
                if default == "" and not is_object and not self._may_vary(factory):
                    default = _constant_result(factory)
            self.fields[prefix + name] = TypeField(
                tuple(sorted(types)),
                default,
                position=at if owner.is_array else None,
                omits_default=owner.omits_defaults or value is UNSET,
                is_closed=owner.is_closed,
                is_computed=is_computed,
            )

    def _of_pydantic(self, node: Mapping[str, Any]) -> Iterator[Member]:
        name = node["type"]
        inner = self._inner(node)
        function = self._noted_function(node)

        if "cls" in node and (fields := self._fields_of(node)) is not None:
            yield _pydantic_object(node, fields)
        elif name in ("enum", "literal"):
            for constant in node.get("members") or node["expected"]:
                yield _constant(getattr(constant, "value", constant))
        elif name in ("union", "tagged-union"):
            choices = node["choices"].values() if name == "tagged-union" else node["choices"]
            for choice in choices:
                yield from self._of_pydantic(choice[0] if isinstance(choice, tuple) else choice)
        elif inner:
            # If a limit follows a validator, pydantic stores the limit as a keyword argument of a function.
            limits = _plain(name, getattr(function, "keywords", {})).limits
            for member in self._of_pydantic(inner):
                yield member._replace(limits={**member.limits, **limits})
            if name == "nullable":
                yield Member("NoneType")
        elif name == "bytes":  # pydantic and msgspec store bytes differently, so the types must differ too
            yield Member(name, {**_plain(name, node).limits, "form": "pydantic"})
        else:
            yield _plain(name, node)

    def _fields_of(self, node: Mapping[str, Any]) -> Any:
        """The fields of a class, or None. A validator with `mode="before"` lies between a class and its fields."""
        inner = node.get("schema", node)
        while self._noted_function(inner) is not None and "schema" in inner:
            inner = inner["schema"]
        return inner.get("fields")

    def _noted_function(self, node: Mapping[str, Any]) -> object:
        """Add the validator of a node to `functions`, and return it. Returns None if the node is no validator."""
        function = node.get("function", {}).get("function") if node["type"].startswith("function-") else None
        if function is not None and function not in self.functions:
            self.functions.append(function)
        return function


def _constant_result(factory: Any) -> str:
    """The hash of the default that a factory such as `lambda: ["user"]` gives each time, or "" if it varies."""
    with suppress(CodecError, TypeError):
        first, second = (
            digest(msgspec.to_builtins(call_program(call, factory), order="deterministic")) for _ in range(2)
        )
        return first if first == second else ""
    return ""


def _pydantic_object(node: Mapping[str, Any], fields: Any) -> Member:
    named = fields.items() if isinstance(fields, dict) else [(field["name"], field) for field in fields]
    config = node.get("config", {})
    is_array = node["type"] == "named-tuple"
    return Member(
        "object",
        limits=_plain(node["type"], config).limits,
        kind=node["cls"],
        fields=[_pydantic_field(name, field) for name, field in named],
        is_array=is_array,
        is_closed=is_array or config.get("extra_fields_behavior") == "forbid",
    )


def _pydantic_field(name: str, field: Mapping[str, Any]) -> _Field:
    read = field.get("validation_alias")
    written = field.get("serialization_alias")
    node = field["schema"]
    may_be_missing = field.get("required") is False or field.get("serialization_exclude")
    default = UNSET if may_be_missing else node.get("default", NODEFAULT)
    return _Field(written if written and read == written else name, node, default, node.get("default_factory"))


def _of_msgspec(node: Any) -> Iterator[Member]:
    if isinstance(node, inspect.Metadata):
        yield from _of_msgspec(node.type)
    elif isinstance(node, inspect.UnionType):
        yield from (member for one in node.types for member in _of_msgspec(one))
    elif isinstance(node, inspect.EnumType | inspect.LiteralType):
        constants = node.values if isinstance(node, inspect.LiteralType) else [one.value for one in node.cls]
        yield from map(_constant, constants)
    elif hasattr(node, "fields"):
        config = getattr(node.cls, "__struct_config__", Struct.__struct_config__)
        is_tuple = isinstance(node, inspect.NamedTupleType)
        tag = {} if config.tag is None else {"tag": config.tag}
        yield Member(
            "object",
            limits=tag,
            kind=node.cls,
            fields=list(map(_msgspec_field, node.fields)),
            is_array=config.array_like or is_tuple,
            omits_defaults=config.omit_defaults,
            is_closed=config.forbid_unknown_fields or is_tuple,
        )
    elif isinstance(node, inspect.CustomType):
        yield Member(node.cls.__name__)
    else:
        yield _plain(type(node).__name__.removesuffix("Type").lower(), structs.asdict(node))


def _msgspec_field(field: inspect.Field) -> _Field:
    factory = None if field.default_factory is NODEFAULT else field.default_factory
    may_be_missing = not field.required and field.default is NODEFAULT and factory is None
    return _Field(field.encode_name, field.type, UNSET if may_be_missing else field.default, factory)


def _constant(value: object) -> Member:
    return Member(repr(value), constant=value)


def _plain(name: str, attributes: Mapping[str, Any]) -> Member:
    """A member without fields."""
    limits = {one: attributes[one] for one in _LIMITS if attributes.get(one) is not None}
    groups = [attributes[one] for one in _PARTS if one in attributes]
    parts = [part for group in groups for part in (group if isinstance(group, list | tuple) else [group])]
    if name == "tuple" and "variadic_item_index" not in attributes:
        limits["length"] = len(parts)
    return Member(_NAMES.get(name, name), limits, parts)
