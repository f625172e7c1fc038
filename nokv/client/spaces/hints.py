"""Resolves the type hints of a program, so that codecs, tables and imports see through `type` aliases alike.

- `members` resolves the outermost level of a hint. A caller that descends into `list[Tree]` calls it again for `Tree`,
  so a recursive alias is never expanded further than a caller needs.
- `field_hint` evaluates one annotation. The other annotations of the class may name things that do not exist at run
  time, such as imports under `TYPE_CHECKING`.
"""

from annotationlib import Format, get_annotations
from collections.abc import Iterator, Mapping
from types import NoneType, get_original_bases
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NamedTuple,
    NewType,
    NotRequired,
    ReadOnly,
    Required,
    TypeVar,
    TypeVarTuple,
    Union,
    Unpack,
    get_args,
    get_origin,
    get_type_hints,
)

DICTS: Final = (dict, frozendict)
"""The classes whose keys count as fields."""
_QUALIFIERS: Final = (Annotated, Final, NotRequired, ReadOnly, Required)
_EVALUATION_ERRORS: Final = (NameError, AttributeError, ImportError, SyntaxError, TypeError)

type _Arguments = Mapping[Any, tuple[Any, ...]]
"""The arguments for each type parameter. Only a parameter such as `*Ts` can have more or fewer than one."""


class UnresolvedHintError(TypeError):
    """An annotation or an alias cannot be evaluated."""


class Resolved(NamedTuple):
    """A type that is no alias, union, NewType or `Annotated`. `metadata` comes from each `Annotated` around it."""

    hint: Any
    metadata: tuple[object, ...] = ()


def members(hint: Any) -> list[Resolved]:
    """The types that a value with this hint can have. Raises UnresolvedHintError."""
    return list(_members(hint, (), ()))


def _members(hint: Any, metadata: tuple[object, ...], aliases: tuple[object, ...]) -> Iterator[Resolved]:
    """`aliases` are being resolved already. An alias that is a member of itself adds nothing to its union."""
    origin = get_origin(hint)
    arguments = get_args(hint)
    if _is_alias(hint):
        if hint not in aliases:
            yield from _members(_value_of(hint), metadata, (*aliases, hint))
    elif origin is Union:
        for argument in arguments:
            yield from _members(argument, metadata, aliases)
    elif origin in _QUALIFIERS:
        yield from _members(arguments[0], (*arguments[1:], *metadata), aliases)
    elif isinstance(hint, NewType):
        yield from _members(hint.__supertype__, metadata, aliases)
    elif origin is Literal and any(map(_is_alias, arguments)):
        for argument in arguments:
            yield from _members(argument if _is_alias(argument) else Literal[argument], metadata, aliases)
    else:
        yield Resolved(NoneType if hint is None else hint, metadata)


def _is_alias(hint: object) -> bool:
    """Whether a hint is a `type` alias, with or without arguments."""
    # Compare the name, because typing_extensions may have its own class.
    return type(get_origin(hint) or hint).__name__ == "TypeAliasType"


def is_exactly(hint: object, *classes: type) -> bool:
    """Whether a hint stands for one of these classes alone. Raises UnresolvedHintError."""
    found = members(hint)
    return len(found) == 1 and found[0].hint in classes


def annotated_names(kind: type) -> set[str]:
    """The attributes that a class or its bases annotate."""
    return {name for base in kind.__mro__ for name in get_annotations(base, format=Format.FORWARDREF)}


def field_hint(owner: Any, name: str) -> Any:
    """The annotation of an attribute of a class. The class may have type arguments, as in `Span[int]`.

    REQUIRES: `annotated_names` has the name. Raises UnresolvedHintError.
    """
    kind = get_origin(owner) or owner
    # pydantic has also seen the local variables around the class, and has inserted the type arguments.
    if getattr(kind, "__pydantic_fields_complete__", False) is True and name in kind.model_fields:
        field = kind.model_fields[name]
        return Annotated[field.annotation, *field.metadata] if field.metadata else field.annotation

    for base, arguments in _bases(owner):
        annotations = get_annotations(base, format=Format.FORWARDREF)
        if name in annotations:
            try:
                return _substituted(_evaluated(annotations[name], base), arguments)
            except _EVALUATION_ERRORS as error:
                raise UnresolvedHintError(f"the annotation of {base.__name__}.{name} fails: {error}") from error
    raise AssertionError(f"{owner!r} does not annotate {name!r}")


def _value_of(hint: Any) -> Any:
    alias = get_origin(hint) or hint
    try:
        return _substituted(_evaluated(alias.__value__, alias), _arguments_of(hint, alias.__type_params__))
    except _EVALUATION_ERRORS as error:
        raise UnresolvedHintError(f"the value of the alias {alias.__name__} fails: {error}") from error


def _evaluated(hint: Any, definer: Any) -> Any:
    """Replace the quoted and deferred names in a hint of the class or alias `definer`."""
    inner = vars(definer) if isinstance(definer, type) else {}
    namespace = {
        definer.__name__: definer,
        **{name: value for name, value in inner.items() if isinstance(value, type) or _is_alias(value)},
        "__module__": definer.__module__,
        "__type_params__": definer.__type_params__,
        "__annotations__": {"hint": hint},
    }
    return get_type_hints(type("Holder", (), namespace), include_extras=True)["hint"]


def _bases(owner: Any) -> list[tuple[type, _Arguments]]:
    """The classes in which an attribute is looked up, each with the type arguments that `owner` gives it."""
    found: dict[type, _Arguments] = {}
    waiting = [owner]
    while waiting:
        hint = waiting.pop(0)
        kind = get_origin(hint) or hint
        if isinstance(kind, type) and kind not in found:
            found[kind] = _arguments_of(hint, vars(kind).get("__parameters__", ()))
            waiting += [_substituted(base, found[kind]) for base in get_original_bases(kind) if _is_base(base)]

    # A TypedDict copies the annotations of its bases, which then lack their type arguments. So its bases come first.
    kind = get_origin(owner) or owner
    order = reversed(found) if hasattr(kind, "__required_keys__") else kind.__mro__
    return [(base, found.get(base, {})) for base in order]


def _is_base(hint: Any) -> bool:
    """Whether a base can have fields, unlike `Generic[T]`."""
    return getattr(get_origin(hint) or hint, "__module__", "") != "typing"


def _arguments_of(hint: Any, parameters: tuple[Any, ...]) -> _Arguments:
    """Assign the arguments of a hint to the parameters of its class or alias. Others get their default or bound."""
    given = list(get_args(hint))
    found: dict[Any, tuple[Any, ...]] = {}
    for at, parameter in enumerate(parameters):
        if isinstance(parameter, TypeVarTuple):
            count = len(given) - (len(parameters) - at - 1)
            found[parameter] = tuple(given[:count]) if get_origin(hint) else (Unpack[tuple[Any, ...]],)
            del given[:count]
        elif given:
            found[parameter] = (given.pop(0),)
        elif parameter.has_default():
            found[parameter] = (_substituted(parameter.__default__, found),)
        elif getattr(parameter, "__bound__", None) is not None:
            found[parameter] = (parameter.__bound__,)
    return found


def _substituted(hint: Any, arguments: _Arguments) -> Any:
    if isinstance(hint, TypeVar):
        return arguments.get(hint, (hint,))[0]
    # A class or alias without arguments has its own parameters. A pydantic model keeps them in another attribute.
    if get_origin(hint) is not None:
        parameters = getattr(hint, "__parameters__", ())
    else:
        generic = getattr(hint, "__pydantic_generic_metadata__", {})
        parameters = generic["parameters"] if generic.get("origin") else ()
    if arguments.keys().isdisjoint(parameters):
        return hint
    return hint[tuple(one for parameter in parameters for one in arguments.get(parameter, (parameter,)))]
