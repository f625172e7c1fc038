"""Refuses JSON values that a record does not keep exactly. The libraries drop unknown fields, repeated names and the
duplicates of sets, and they round numbers and times, all without an error."""

import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from decimal import Decimal
from fnmatch import fnmatchcase
from functools import partial
from typing import Final

import msgspec

from nokv.exchange.formats import RowError
from nokv.exchange.records.columns import Columns, Document
from nokv.exchange.records.texts import BELOW_MICROSECONDS, NUMBER, check_number, fits_float
from nokv.tables.history import TypeField
from nokv.tables.records.envelopes import Number, object_of
from nokv.tables.records.unknown_fields import unknown_values

_MAY_CHANGE: Final = re.compile(rb"[{\\]|[0-9.]{16}|[0-9][eE]|[.,][0-9]{7}|24:00|P[0-9]")
"""Matches each JSON text that may have an object, or a number or time that can be rounded."""
_INEXACT_TIME: Final = re.compile(r"24:00|[+-]?P[0-9.,]+[YM]")


def _number(text: str) -> Number:
    try:
        check_number(text)
    except ValueError as error:
        raise ValueError(f"{text[:80]} {error}") from None
    return Number(text)


_DECODER: Final = json.JSONDecoder(object_pairs_hook=object_of, parse_float=_number, parse_int=_number)


class NestedValues:
    """The JSON columns of a record type. `declared` has its fields by their paths."""

    def __init__(self, columns: Columns, declared: Mapping[str, TypeField]) -> None:
        self._columns = columns
        self._declared = declared
        self._with_sets = self._columns_with("set[")
        self._with_floats = self._columns_with("float") | self._columns_with("Any")
        self._with_decimals = self._columns_with("Decimal") if columns.is_pydantic else set()

    def for_library(self, nested: Mapping[str, msgspec.Raw]) -> Document:
        """The columns in which numbers must be texts, because pydantic reads even a Decimal as a float."""

        def number(name: str, text: str) -> object:
            return msgspec.Raw(text) if fits_float(_number(text)) and name in self._with_floats else text

        changed = {}
        for name in self._with_decimals.intersection(nested):
            try:
                changed[name] = msgspec.json.Decoder(float_hook=partial(number, name)).decode(nested[name])
            except ValueError as error:
                raise RowError(str(error), name) from error
        return changed

    def check(self, nested: Mapping[str, msgspec.Raw], record: object) -> None:
        """Raise RowError unless the record has all values of these columns."""
        known = None
        for name, raw in nested.items():
            if name in self._with_sets or "*" in self._with_sets or _MAY_CHANGE.search(raw):
                known = known or self._columns.document(record)
                try:
                    given = _DECODER.decode(str(raw, "utf-8"))
                    self._compare(name, given, _DECODER.decode(msgspec.json.encode(known.get(name)).decode()))
                except ValueError as error:
                    raise RowError(str(error), name) from error

    def _compare(self, name: str, given: object, kept: object) -> None:
        if given == kept:
            return
        for path, _value in unknown_values(given, kept, f"{name}."):
            if not self._is_declared(path):
                raise ValueError(f"the record type has no field {path!r:.80}")

        for value in _doubtful(given) - _doubtful(kept):
            raise ValueError(f"{value!s:.80} would not be stored exactly: round it, or declare a type that holds it")
        kept_sizes = _sizes(kept, name)
        for path, size in _sizes(given, name).items():
            may_merge = self._is_dict(path[:-2]) if path.endswith("{}") else not self._with_sets.isdisjoint({name, "*"})
            if may_merge and 0 < kept_sizes[path] < size:
                fault = f"{path[:-2]!r:.80} has duplicates, which its set or dict would drop"
                raise ValueError(f"{fault}: remove them, or declare a list")

    def _columns_with(self, type_name: str) -> set[str]:
        paths = (path for path, field in self._declared.items() if any(type_name in one for one in field.types))
        return {path.partition(".")[0] for path in paths}

    def _is_declared(self, path: str) -> bool:
        """Whether a path is a field that is omitted as a default, or the key of a dict that has changed its form."""
        return any(fnmatchcase(path, one) for one in self._declared) or self._is_dict(path.rpartition(".")[0])

    def _is_dict(self, path: str) -> bool:
        fields = (field for one, field in self._declared.items() if fnmatchcase(path, one))
        return any(kind.startswith("dict") for field in fields for kind in field.types)


def _parts(value: object, path: str) -> Iterator[tuple[str, object]]:
    """A value and all its keys and values, with their paths. The keys of a dict share a path, and so do the elements of
    a list."""
    yield path, value
    if isinstance(value, dict):
        for key, inner in value.items():
            yield f"{path}{{}}", key
            yield from _parts(inner, f"{path}.{key}")
    elif isinstance(value, list):
        for inner in value:
            yield from _parts(inner, f"{path}[]")


def _sizes(value: object, name: str) -> Counter[str]:
    return Counter(path for path, _part in _parts(value, name) if path.endswith(("[]", "{}")))


def _doubtful(value: object) -> Counter[Decimal | str]:
    """The numbers that a float or a time would round, and the texts that a time would change."""
    found = Counter[Decimal | str]()
    for text in (part for _path, part in _parts(value, "") if isinstance(part, str)):
        if (number := NUMBER.fullmatch(text)) and len(number[1] or "") < 10:
            if not fits_float(text) or round(float(text), 6) != float(text):
                found[Decimal(text)] += 1
        elif _INEXACT_TIME.match(text) or BELOW_MICROSECONDS.search(text):
            found[text] += 1
    return found
