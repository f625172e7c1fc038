"""Reads the values of an index from a record.

A program whose record type lacks a field reads the stored document instead, as the annex of the table describes it. So
an index on a new field does not stop older programs.
"""

from collections.abc import Callable, Iterable, Mapping
from copy import deepcopy
from typing import Any

import msgspec
from msgspec import UNSET

from nokv.client.spaces.hints import DICTS
from nokv.tables import values
from nokv.tables.definition import IndexDefinition, StoredField
from nokv.tables.records.field_types import ELEMENT, READ_AS, steps_of
from nokv.tables.records.kinds import tag_field_of

Rows = list[tuple[object, ...]]
"""The columns of each entry of a record."""


class MissingFieldError(Exception):
    """A record lacks the field in `args`."""


class Fields:
    """Reads fields of a record.

    A missing key of a dict reads as None, and so does any field inside a value that is None. The tag of a Struct can be
    read like a field.
    """

    def __init__(
        self, names: Iterable[str], stored: Mapping[str, StoredField] | None = None, each: str | bool = False
    ) -> None:
        """If `stored` describes the fields, this reads untyped documents instead of typed records.

        IndexDefinition explains `each`.
        """
        self._paths = []
        for name in names:
            steps = list(enumerate(stored_steps(name, each, stored.get(name) if stored else None)))
            start = next((level + 1 for level, step in steps if step == ELEMENT), 0)
            self._paths.append((name, start > 0, steps[start:], stored.get(name) if stored else None))

    def read(self, record: object, element: object = None) -> tuple[object, ...]:
        """The values in a record and in one element of its list. Raises MissingFieldError or ValueError."""
        row = []
        for name, is_of_element, steps, stored in self._paths:
            found: Any = element if is_of_element else record
            for level, step in steps:
                if found is None or found is UNSET:
                    break
                try:
                    if not isinstance(found, DICTS):
                        found = getattr(found, step)
                    elif stored is None or step in found:
                        found = found.get(step)
                    elif level == 0 and stored.is_absent_from(found):
                        found = None
                    elif (found := stored.defaults.get(level, UNSET)) is UNSET:
                        raise MissingFieldError(name)
                except AttributeError as error:
                    if step != tag_field_of(type(found)):
                        raise MissingFieldError(name) from error
                    found = found.__struct_config__.tag
            if stored is not None and found is not None and stored.read_as in READ_AS:
                found = msgspec.convert(found, READ_AS[stored.read_as])
            row.append(None if found is UNSET else found)
        return tuple(row)


def stored_steps(name: str, each: str | bool, stored: StoredField | None) -> list[str]:
    """Split a field's path as `steps_of` does, but use the stored names if the field has an alias."""
    names = iter((stored.path if stored and stored.path else name).split("."))
    return [step and next(names) for step in steps_of(name, each)]


def store_default(found: object, steps: list[str], defaults: Mapping[int, object], level: int = 0) -> None:
    """Add a field to a document that lacks it. The step "*" stands for all keys of a dict."""
    if level == len(steps):
        return
    if isinstance(found, list):
        for element in found:
            store_default(element, steps, defaults, level + (steps[level] == ELEMENT))
    elif isinstance(found, dict):
        if level in defaults:
            found.setdefault(steps[level], deepcopy(defaults[level]))
        for inner in found.values() if steps[level] == "*" else [found.get(steps[level])]:
            store_default(inner, steps, defaults, level + 1)


def elements_of(found: object) -> Iterable[object]:
    """The elements that an index with `each` has for a value. Raises TypeError."""
    if found is None:
        return ()
    if isinstance(found, str | bytes | Mapping) or not isinstance(found, Iterable):
        raise TypeError(f"each needs a list, set or tuple, not {type(found).__name__}")
    return found


def rows_reader(index: IndexDefinition, stored: Mapping[str, StoredField]) -> Callable[[Any], Rows]:
    """The reader of the fields of an index.

    If `stored` is empty, the reader takes typed records. Otherwise `stored` describes all fields, and the reader takes
    untyped documents.
    """
    read = Fields(index.fields, stored, index.each).read
    if index.is_flat:
        return lambda record: [values.columns_of(read(record)[0])]
    if not isinstance(each := index.each, str):
        return lambda record: [read(record)]
    inner = next(name for name in index.fields if ELEMENT in steps_of(name, each))
    outer = {}
    if (field := stored.get(inner)) is not None:
        outer[each] = msgspec.structs.replace(field, read_as="")
    read_list = Fields([each], outer).read
    return lambda record: [read(record, one) for one in elements_of(read_list(record)[0])]


def where_reader(where: Mapping[str, object], stored: Mapping[str, StoredField]) -> Callable[[Any], bool]:
    """Make a function that tests whether a record matches `where`. `rows_reader` explains `stored`."""
    fields = Fields(where, stored)
    wanted = values.encode(where.values())
    return lambda record: values.encode(fields.read(record)) == wanted
