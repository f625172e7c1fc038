"""Reads the values of an index from a record.

A program whose record type lacks a field reads the stored document instead, as the annex of the table describes it. So
an index on a new field does not stop older programs.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec
from msgspec import UNSET

from nokv.tables import values
from nokv.tables.definition import IndexDefinition, StoredField
from nokv.tables.records.field_types import ELEMENT, READ_AS, steps_of

Rows = list[tuple[object, ...]]
"""The columns of each entry of a record."""


class MissingFieldError(Exception):
    """A record lacks the field in `args`."""


class Fields:
    """Reads fields of a record. A missing key of a dict, and a field of None, are None."""

    def __init__(
        self, names: Iterable[str], stored: Mapping[str, StoredField] | None = None, each: str | bool = False
    ) -> None:
        """`stored`: read documents instead of records. `each`: see IndexDefinition."""
        self._paths = []
        for name in names:
            steps = list(enumerate(steps_of(name, each)))
            start = next((level + 1 for level, step in steps if step == ELEMENT), 0)
            self._paths.append((name, start > 0, steps[start:], stored.get(name) if stored else None))

    def read(self, record: object, element: object = None) -> tuple[object, ...]:
        """The values in a record and in one element of its list. Raises MissingFieldError or ValueError."""
        row = []
        for name, is_of_element, steps, stored in self._paths:
            found = element if is_of_element else record
            for level, step in steps:
                if found is None or found is UNSET:
                    break
                try:
                    if not isinstance(found, dict):
                        found = getattr(found, step)
                    elif stored is None or step in found:
                        found = found.get(step)
                    elif (found := stored.defaults.get(level, UNSET)) is UNSET:
                        raise MissingFieldError(name)
                except AttributeError as error:
                    raise MissingFieldError(name) from error
            if stored is not None and found is not None and stored.read_as in READ_AS:
                found = msgspec.convert(found, READ_AS[stored.read_as])
            row.append(None if found is UNSET else found)
        return tuple(row)


def elements_of(found: object) -> Iterable[object]:
    """The elements that an index with `each` has for a value. Raises TypeError."""
    if found is None:
        return ()
    if isinstance(found, str | bytes | Mapping) or not isinstance(found, Iterable):
        raise TypeError(f"each needs a list, set or tuple, not {type(found).__name__}")
    return found


def rows_reader(index: IndexDefinition, stored: Mapping[str, StoredField]) -> Callable[[Any], Rows]:
    """The reader of the fields of an index. `stored` is empty, or has all fields for reading documents."""
    read = Fields(index.fields, stored, index.each).read
    if index.is_flat:
        return lambda record: [values.columns_of(read(record)[0])]
    if not isinstance(each := index.each, str):
        return lambda record: [read(record)]
    inner = next(name for name in index.fields if ELEMENT in steps_of(name, each))
    read_list = Fields([each], {each: StoredField(defaults=stored[inner].defaults)} if inner in stored else None).read
    return lambda record: [read(record, one) for one in elements_of(read_list(record)[0])]


def where_reader(where: Mapping[str, object], stored: Mapping[str, StoredField]) -> Callable[[Any], bool]:
    """Tells whether a record has the values of a partial index. `stored`: as for `rows_reader`."""
    fields, wanted = Fields(where, stored), values.encode(where.values())
    return lambda record: values.encode(fields.read(record)) == wanted
