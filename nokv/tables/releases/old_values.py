"""Finds a stored record to which a new record type gives another value than the earlier releases did.

A record does not store everything that it means. Its type supplies the defaults of missing fields, and the names of the
positions in an array. So a change of the type alone can change a record that nobody writes.
"""

import re
from collections.abc import Iterator, Mapping, Set
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

from msgspec import UNSET

from nokv.tables import inference
from nokv.tables.definition import DECODE_ERRORS, FORMATS
from nokv.tables.errors import TableError
from nokv.tables.history import History, StoredType, TypeField
from nokv.tables.records.codec import Record
from nokv.tables.records.unknown_fields import unknown_values
from nokv.tables.records.versions import is_declared
from nokv.tables.schema import Schema
from nokv.tables.values import shown


class _Earlier(NamedTuple):
    """A field in the last release that has had it."""

    version: int
    field: TypeField


class OldValues[R]:
    """Compares a record type with those in the history. A type that the history has was accepted before."""

    def __init__(self, schema: Schema[Any, R], history: History) -> None:
        self._schema = schema
        self._own = own = schema.records.stored_type
        self._is_new = bool(own.fields) and schema.codec_name in FORMATS and history.position(own) is None
        factories = schema.records.description.factories if self._is_new else {}
        self._varying = [path for path, factory in factories.items() if inference.may_vary(factory)]

        earlier = {}
        for other in (*history.types, *history.types[history.latest :][:1]):
            if schema.versions.oldest <= other.version <= own.version:
                for path, field in other.fields.items():
                    earlier[schema.versions.name_now(other.version, path)] = _Earlier(other.version, field)
        self._changed = {
            path: one
            for path, one in earlier.items()
            if path in own.fields
            and (one.field.default, one.field.position) != (own.fields[path].default, own.fields[path].position)
            and not schema.versions.changes(one.version, path)
        }

    def error(self, record: Record[R], version: int, migrated: Set[str], *, is_complete: bool) -> TableError | None:
        """The refusal for a record of a stored version, in which migrations have changed the fields `migrated`.

        With `is_complete`, the caller knows that the record type encodes the record to the same bytes again. Such a
        record can only lack a default that the type omits. This saves a quarter of a plan (ops/bench/table_changes.py).
        """
        if self._is_new and (self._changed or self._varying or not is_complete):
            with suppress(*DECODE_ERRORS, TypeError):  # a record that cannot be encoded raises errors of its own
                for path, fault in self._faults(record.raw, version, migrated):
                    text = f"would give the field {path!r} of the record {shown(record.primary)!r:.80} another value"
                    return TableError(f"{text}, because {fault}", table=self._schema.layout.name)
        return None

    def _faults(self, raw: bytes, version: int, migrated: Set[str]) -> Iterator[tuple[str, str]]:
        records = self._schema.records
        document = records.document(raw)
        for path, (last_version, before) in self._changed.items():
            if version > last_version or is_declared(path, migrated):
                continue
            now = self._own.fields[path]
            found = list(_values(self._own, document, path))
            if before.position != now.position and found != list(_values(self._own, document, path, before)):
                yield path, "its position has changed: keep the order, or add a migration that moves the values"
            if UNSET in found and None not in (before.default, now.default) and not now.has_default_of(before):
                remedy = "write the records again with the old default and without omit_defaults, or add a migration"
                yield path, f"the record does not store it and its default has changed: {remedy} that stores the field"

        filled = list(unknown_values(records.known_fields(raw), document))
        again = list(unknown_values(records.known_fields(raw), document)) if filled else []
        varying = [path for (path, value), (_, other) in zip(filled, again, strict=False) if repr(value) != repr(other)]
        for path in self._varying:
            is_written = any(fnmatchcase(f"{path}.", f"{one}.*") or fnmatchcase(one, path) for one, _ in filled)
            if (is_written or self._own.fields[path].position) and UNSET in _values(self._own, document, path):
                varying.append(path)
        for path in varying:
            remedy = "use a constant default, or first store the field with scan().update(lambda record: record)"
            yield path, f"the record does not store it and its default may differ in each read: {remedy}"


def _values(stored: StoredType, document: object, path: str, last: TypeField | None = None) -> Iterator[object]:
    """The stored values of a field, with UNSET for each object that lacks it. `last` describes the field instead."""
    fields = stored.fields if last is None else stored.fields | {path: last}
    return _follow(fields, document, "", path.split("."), 0)


def _follow(fields: Mapping[str, TypeField], found: Any, owner: str, steps: list[str], lists: int) -> Iterator[object]:
    """`lists` is the number of lists around the next object, which may itself be stored as a list."""
    path = owner + steps[0]
    field = fields.get(path)
    if isinstance(found, list) and (lists or field is None or field.position is None):
        for element in found:
            yield from _follow(fields, element, owner, steps, max(0, lists - 1))
    elif field is None:  # the keys of a dict
        for value in found.values() if isinstance(found, dict) and steps[1:] else ():
            yield from _follow(fields, value, f"{path}.", steps[1:], lists)
    elif isinstance(found, dict | list) and _is_member(field, found):
        parts: Any = found if isinstance(found, dict) else dict(enumerate(found))
        value = parts.get(steps[0] if isinstance(found, dict) else field.position, UNSET)
        if len(steps) == 1:
            yield value
        elif value is not UNSET or field.default == "":  # a factory builds the missing object from its defaults
            inner = max(len(re.findall(r"(?:list|set|tuple)\[", one.partition("object")[0])) for one in field.types)
            yield from _follow(fields, {} if value is UNSET else value, f"{path}.", steps[1:], inner)


def _is_member(field: TypeField, found: dict[str, object] | list[object]) -> bool:
    """Whether a stored object may be a member of a union that has the field. Members without a tag have numbers."""
    tags = set(re.findall(r"\(member=([^)]*)\)", "".join(field.types)))
    stored = found.values() if isinstance(found, dict) else found
    return all(map(str.isdigit, tags)) or any(isinstance(one, str) and one in tags for one in stored)
