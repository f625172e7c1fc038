"""Finds the validators that may change each field of a record type when a stored record is decoded.

An index on such a field depends on its validators as it would on an index function. Options of pydantic such as
`to_lower` count as validators. Fields are identified by the names of their attributes, at any level of the record.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, time
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Any, Final, Literal, get_args, get_origin
from uuid import UUID

from nokv.client.spaces.hints import Resolved, UnresolvedHintError, annotated_names, field_hint, members
from nokv.tables.history import digest
from nokv.tables.inference.code import returns_argument, summary, validators, writes

_IMMUTABLE: Final = (str, bytes, int, float, Decimal, date, time, UUID, Enum, NoneType)
_TEXT_OPTIONS: Final = ("strip_whitespace", "to_lower", "to_upper")
"""The options of pydantic that change a text. In the configuration of a model, they begin with `str_`."""


def validator_digests(record_type: Any) -> dict[str, str]:
    """For each field, a hash of the program's own code in its validators, or "" if no validator can change it."""
    codes = defaultdict[str, list[object]](list)
    owners = {_class_of(part.hint): part.hint for part in _parts(record_type, [])}
    waiting = list(owners)
    while waiting:
        kind = waiting.pop(0)
        fields = {name: _field_parts(owners[kind], name) for name in _field_names(kind)}
        for name, code in _validator_codes(kind, fields):
            codes[name] += code
        for parts in fields.values():
            for part in parts:
                if (nested := _class_of(part.hint)) not in owners:
                    owners[nested] = part.hint
                    waiting.append(nested)
    return {name: digest(code) if code else "" for name, code in sorted(codes.items())}


def _validator_codes(kind: type, fields: dict[str, list[Resolved]]) -> Iterator[tuple[str, list[object]]]:
    """Each field of a class, with the summaries of its validators and the names of its options."""
    if not fields:
        return
    of_record = validators(kind, set())
    decorated = getattr(getattr(kind, "__pydantic_decorators__", None), "model_validators", {}).values()
    of_documents = [one.func for one in decorated if one.info.mode != "after"]  # these need not name the fields
    summaries = [summary([one], [kind], with_sources=True) for one in of_record]
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})

    for name, parts in fields.items():
        is_scalar = bool(parts) and all(_is_immutable(part.hint) for part in parts)
        functions = [
            one
            for one, lines in zip(of_record, summaries, strict=True)
            if one in of_documents or writes(lines, name, is_scalar=is_scalar)
        ]
        metadata = [one for part in parts for one in part.metadata]
        of_field = [one for one in validators(kind, {name}) if one not in of_record]
        of_field += [getattr(one, "func", None) for one in metadata if type(one).__name__.endswith("Validator")]
        functions += [one for one in of_field if not (is_scalar and returns_argument(one))]

        options = [option for option in _TEXT_OPTIONS if any(getattr(one, option, None) for one in metadata)]
        if any(part.hint is str for part in parts):
            options += [option for option in _TEXT_OPTIONS if config.get(f"str_{option}")]
        options += [part.hint.__name__ for part in parts if _validates_itself(part.hint)]

        logic = [summary([one], [kind], with_variables=False, program=kind.__module__).lines for one in functions]
        yield name, [*logic, *sorted(set(options))]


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
    return [] if issubclass(kind, _IMMUTABLE) else sorted(getattr(kind, "model_fields", None) or annotated_names(kind))


def _is_immutable(hint: Any) -> bool:
    return get_origin(hint) is Literal or issubclass(_class_of(hint), _IMMUTABLE)


def _validates_itself(hint: Any) -> bool:
    """Whether a type brings its own validator, as `EmailStr` does."""
    return isinstance(hint, type) and hasattr(hint, "__get_pydantic_core_schema__") and not _field_names(hint)
