"""Refuses JSON values that a record does not keep exactly. The libraries drop unknown fields, repeated names and the
duplicates of sets, and they round numbers and times, all without an error."""

import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from decimal import Decimal
from fnmatch import fnmatchcase
from typing import Final

import msgspec

from nokv.exchange.formats import RowError
from nokv.exchange.records.columns import Columns, Document
from nokv.exchange.records.texts import BELOW_MICROSECONDS, NUMBER, check_number, fits_float
from nokv.tables.history import TypeField
from nokv.tables.records.envelopes import Number, object_of
from nokv.tables.records.unknown_fields import unknown_values

_MAY_CHANGE: Final = re.compile(rb"[{\\]|[0-9.]{16}|[0-9][eE]|\.[0-9]{7}|24:00")
"""Matches each JSON text that may have an object, or a number or time that can be rounded."""
_DECODER: Final = json.JSONDecoder(object_pairs_hook=object_of, parse_float=Number, parse_int=Number)


class NestedValues:
    """The JSON columns of a record type. `declared` has its fields by their paths."""

    def __init__(self, columns: Columns, declared: Mapping[str, TypeField]) -> None:
        self._columns = columns
        self._declared = declared
        self._with_sets = self._columns_with("set[")
        self._with_decimals = self._columns_with("Decimal") if columns.is_pydantic else set()

    def for_library(self, nested: Mapping[str, msgspec.Raw]) -> Document:
        """The columns in which long numbers must be texts, because pydantic reads even a Decimal as a float."""

        def number(text: str) -> object:
            check_number(text)
            return msgspec.Raw(text) if Decimal(text) == Decimal(repr(float(text))) else text

        changed = {}
        for name in self._with_decimals.intersection(nested):
            try:
                changed[name] = msgspec.json.Decoder(float_hook=number).decode(nested[name])
            except ValueError as error:
                raise RowError(f"a number {error}", name) from error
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

        given_parts = list(_parts(given, name))
        kept_parts = list(_parts(kept, name))
        kept_values = {_exact(one) for _path, one in kept_parts if isinstance(one, str)}
        for _path, one in given_parts:
            if isinstance(one, str) and _may_be_rounded(one) and _exact(one) not in kept_values:
                raise ValueError(f"{one[:80]} would not be stored exactly: round it, or declare a type that holds it")

        kept_counts = _element_counts(kept_parts)
        for path, count in _element_counts(given_parts).items():
            if 0 < kept_counts[path] < count and not self._with_sets.isdisjoint({name, "*"}):
                raise ValueError(f"{path!r:.80} has duplicates, which a set would drop: remove them, or declare a list")

    def _columns_with(self, type_name: str) -> set[str]:
        paths = (path for path, field in self._declared.items() if any(type_name in one for one in field.types))
        return {path.partition(".")[0] for path in paths}

    def _is_declared(self, path: str) -> bool:
        """Whether a path is a field that is omitted as a default, or the key of a dict that has changed its form."""
        owner = path.rpartition(".")[0]
        return any(
            fnmatchcase(path, one) or (fnmatchcase(owner, one) and any(kind.startswith("dict") for kind in field.types))
            for one, field in self._declared.items()
        )


def _parts(value: object, path: str) -> Iterator[tuple[str, object]]:
    """A value and all its keys and values, with their paths. The elements of a list share a path."""
    yield path, value
    if isinstance(value, dict):
        for key, inner in value.items():
            yield path, key
            yield from _parts(inner, f"{path}.{key}")
    elif isinstance(value, list):
        for inner in value:
            yield from _parts(inner, f"{path}[]")


def _element_counts(parts: list[tuple[str, object]]) -> Counter[str]:
    return Counter(path.removesuffix("[]") for path, _value in parts if path.endswith("[]"))


def _may_be_rounded(text: str) -> bool:
    if type(text) is Number:
        try:
            check_number(text)
        except ValueError as error:
            raise ValueError(f"{text[:80]} {error}") from None
    if isinstance(_exact(text), Decimal):
        return not fits_float(text)
    return text.startswith("24:00") or BELOW_MICROSECONDS.search(text) is not None


def _exact(text: str) -> Decimal | str:
    """The number that a text spells, or else the text."""
    found = NUMBER.fullmatch(text)
    return Decimal(text) if found and len(found[1] or "") < 10 else text
