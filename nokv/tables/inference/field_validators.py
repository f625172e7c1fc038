"""Finds the validators that may change each field of a record type when a stored record is decoded.

An index on such a field depends on its validators as it would on an index function. Options of pydantic such as
`to_lower` count as validators. A field is identified by its attributes, such as "lines.price".
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import date, time
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Any, Final, Literal, get_args, get_origin
from uuid import UUID

from nokv.client.spaces.hints import Resolved, UnresolvedHintError, annotated_names, field_hint, members
from nokv.tables.history import digest
from nokv.tables.inference.code import Summary, returns_argument, summary, validators, writes
from nokv.tables.records.stored_types import LEVELS_MAX

_IMMUTABLE: Final = (str, bytes, int, float, Decimal, date, time, UUID, Enum, NoneType)
_FIELD_LISTS: Final = (
    *("__struct_fields__", "__dataclass_fields__", "__pydantic_fields__", "__attrs_attrs__"),
    *("_fields", "__required_keys__"),  # NamedTuple and TypedDict
)
_TEXT_OPTIONS: Final = ("strip_whitespace", "to_lower", "to_upper")
"""The options of pydantic that change a text. In the configuration of a model, they begin with `str_`."""

type _Fields = dict[str, list[Resolved]]
"""The fields of a class, each with the members of its type and the types of their elements."""
type _Codes = dict[str, list[object]]


def validator_digests(record_type: Any) -> dict[str, str]:
    """For each field, a hash of the program's own code in its validators, or "" if no validator can change it."""
    codes = defaultdict[str, list[object]](list)
    known: dict[type, tuple[_Fields, _Codes]] = {}

    def add(parts: list[Resolved], prefix: str, outer: tuple[type, ...]) -> None:
        for part in parts:
            kind = _class_of(part.hint)
            if kind in outer or len(outer) == LEVELS_MAX:
                continue
            if kind not in known:
                fields = {name: _field_parts(part.hint, name) for name in _field_names(kind)}
                known[kind] = fields, _class_codes(kind, fields) if fields else {}
            fields, own = known[kind]
            for name, inner in fields.items():
                codes[prefix + name] += own[name]
                add(inner, f"{prefix}{name}.", (*outer, kind))

    add(list(_parts(record_type, [])), "", ())
    return {path: digest(code) if code else "" for path, code in sorted(codes.items())}


def _class_codes(kind: type, fields: _Fields) -> _Codes:
    """The code of each field: its own validators, and those of the whole record that may change it."""
    own = {name: _field_code(kind, name, parts) for name, parts in fields.items()}
    codes = {name: code.copy() for name, code in own.items()}
    decorated = getattr(getattr(kind, "__pydantic_decorators__", None), "model_validators", {}).values()
    with_raw_input = [one.func for one in decorated if one.info.mode != "after"]

    for validator in validators(kind, set()):
        logic = _logic(validator, kind)
        # Code that gets the raw input, or calls a locally imported helper, can change a field without naming it.
        has_import = any(operation == "IMPORT_NAME" for operation, _ in logic.lines)
        may_change_all = validator in with_raw_input or has_import
        # A validator may compute one field from another field, whose validators have run before.
        named = {text for _, text in logic.lines}
        inputs = [code for name, code in own.items() if code and name in named]
        for name, parts in fields.items():
            if may_change_all or writes(logic, name, is_scalar=_is_scalar(parts)):
                codes[name] += [logic.lines, *inputs]
    return codes


def _field_code(kind: type, name: str, parts: list[Resolved]) -> list[object]:
    """The summaries of the validators of one field, and the names of its options."""
    metadata = [one for part in parts for one in part.metadata]
    of_record = validators(kind, set())
    functions = [one for one in validators(kind, {name}) if one not in of_record]
    functions += [getattr(one, "func", None) for one in metadata if type(one).__name__.endswith("Validator")]
    if _is_scalar(parts):
        functions = [one for one in functions if not returns_argument(one)]

    options = {option for option in _TEXT_OPTIONS if any(getattr(one, option, None) for one in metadata)}
    if any(part.hint is str for part in parts):
        options.update(option for option in _TEXT_OPTIONS if _config(kind).get(f"str_{option}"))
    options.update(part.hint.__name__ for part in parts if _validates_itself(part.hint))
    return [*(_logic(one, kind).lines for one in functions), *sorted(options)]


def _logic(validator: object, kind: type) -> Summary:
    """A summary without the values of variables, which may differ between the processes of one release."""
    return summary([validator], [kind], with_variables=False, program=kind.__module__)


def _parts(hint: Any, seen: list[Resolved]) -> Iterator[Resolved]:
    """The members of a type, and the types of their elements. `seen` ends the walk in an alias that contains itself."""
    for part in members(hint):
        if part not in seen:
            seen.append(part)
            yield part
            for argument in () if get_origin(part.hint) is Literal else get_args(part.hint):
                yield from _parts(argument, seen)


def _field_parts(owner: Any, name: str) -> list[Resolved]:
    with suppress(UnresolvedHintError):  # a codec of the program may not need the annotation
        return list(_parts(field_hint(owner, name), []))
    return []


def _class_of(hint: Any) -> type:
    kind = get_origin(hint) or hint
    return kind if isinstance(kind, type) else object


def _field_names(kind: type) -> list[str]:
    """The fields that a codec stores. Other classes, such as URLs, annotate only their internal state."""
    if not any(hasattr(kind, name) for name in _FIELD_LISTS):
        return []
    return sorted(getattr(kind, "__pydantic_fields__", None) or annotated_names(kind))


def _config(kind: Any) -> Mapping[str, object]:
    """The configuration of pydantic. In a class that is no model, `model_config` may be a field."""
    is_model = hasattr(kind, "__pydantic_root_model__")
    config: Mapping[str, object] = kind.model_config if is_model else getattr(kind, "__pydantic_config__", {})
    return config


def _is_scalar(parts: list[Resolved]) -> bool:
    """Whether all values of a field are immutable, so that only an assignment can change the field."""
    hints = [part.hint for part in parts]
    return bool(hints) and all(get_origin(one) is Literal or issubclass(_class_of(one), _IMMUTABLE) for one in hints)


def _validates_itself(hint: Any) -> bool:
    """Whether a type brings its own validator, as `EmailStr` does."""
    return isinstance(hint, type) and hasattr(hint, "__get_pydantic_core_schema__") and not _field_names(hint)
