"""Reads the values of an index from a record.

A program whose record type lacks a field reads the stored document instead, as the annex of the table describes it. So
an index on a new field does not stop older programs.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec
from msgspec import UNSET

from nokv.tables import values
from nokv.tables.definition import IndexDefinition, StoredField
from nokv.tables.records.field_types import ELEMENT, READ_AS, steps_of

Rows = list[tuple[object, ...]]
"""The columns of each entry of a record."""


class MissingFieldError(Exception):
    """A record lacks the field in `args`."""


class Field:
    """Reads one field. A missing key of a dict, and a field of None, are None."""

    def __init__(self, name: str, each: str | bool = False, stored: StoredField | None = None) -> None:
        """`each`: see IndexDefinition. `stored`: read documents instead of records."""
        self._name = name
        self._stored = stored
        steps = list(enumerate(steps_of(name, each)))
        at = next((level for level, step in steps if step == ELEMENT), len(steps))
        self.is_of_elements: Final = at < len(steps)
        self._outer, self._inner = steps[:at], steps[at + 1 :]

    def read(self, record: object, element: object = None) -> object:
        """The value in a record, or in one of its `elements`. Raises MissingFieldError or ValueError."""
        found = self._follow(element, self._inner) if self.is_of_elements else self._follow(record, self._outer)
        kind = None if self._stored is None or found is None else READ_AS.get(self._stored.read_as)
        return found if kind is None else msgspec.convert(found, kind)

    def elements(self, record: object) -> Iterable[object]:
        """The elements of the list. Raises MissingFieldError or TypeError."""
        return elements_of(self._follow(record, self._outer))

    def _follow(self, found: object, steps: list[tuple[int, str]]) -> object:
        for level, name in steps:
            if found is None or found is UNSET:
                return None
            if isinstance(found, dict):
                if name not in found and self._stored is not None:
                    if level not in self._stored.defaults:
                        raise MissingFieldError(self._name)
                    found = self._stored.defaults[level]
                else:
                    found = found.get(name)
            else:
                try:
                    found = getattr(found, name)
                except AttributeError as error:
                    raise MissingFieldError(self._name) from error
        return None if found is UNSET else found


def elements_of(found: object) -> Iterable[object]:
    """The elements that an index with `each` has for a value. Raises TypeError."""
    if found is None:
        return ()
    if isinstance(found, str | bytes | Mapping) or not isinstance(found, Iterable):
        raise TypeError(f"each needs a list, set or tuple, not {type(found).__name__}")
    return found


def rows_reader(index: IndexDefinition, stored: Mapping[str, StoredField]) -> Callable[[Any], Rows]:
    """The reader of the fields of an index. `stored` is empty, or has all fields for reading documents."""
    fields = [Field(name, index.each, stored.get(name)) for name in index.fields]
    if index.is_flat:
        return lambda record: [values.columns_of(fields[0].read(record))]
    if not index.each:
        return lambda record: [tuple([field.read(record) for field in fields])]
    elements = next(field.elements for field in fields if field.is_of_elements)
    return lambda record: [tuple([field.read(record, one) for field in fields]) for one in elements(record)]


def where_reader(where: Mapping[str, object], stored: Mapping[str, StoredField]) -> Callable[[Any], bool]:
    """Tells whether a record has the values of a partial index. `stored`: as for `rows_reader`."""
    fields, wanted = [Field(name, stored=stored.get(name)) for name in where], values.encode(where.values())
    return lambda record: values.encode([field.read(record) for field in fields]) == wanted
