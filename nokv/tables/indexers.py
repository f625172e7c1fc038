"""Decides how a program computes the entries of the stored indexes, and whether these may differ from the stored
entries.

A writer must maintain all stored indexes, including indexes that its program does not declare. If its record type lacks
an indexed field, it reads the field from the stored bytes, as `Annex.fields` describes. But functions are not stored,
so a program cannot write unless it declares every index that has a function.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from msgspec import structs

from nokv.tables.cache import Prepared
from nokv.tables.definition import DECODE_ERRORS, FORMATS, Annex, Definition, IndexDefinition, StoredField
from nokv.tables.errors import TableError
from nokv.tables.history import History
from nokv.tables.indexes import BAD_RECORD, Indexer, Order, SearchedOrder
from nokv.tables.records.codec import Record
from nokv.tables.records.field_types import AS_STORED, field_types, lacks
from nokv.tables.records.fields import MissingFieldError, Rows, rows_reader, stored_steps, where_reader
from nokv.tables.records.kinds import AbsentFields, only_new_kinds_lack
from nokv.tables.releases.validators import edited_validators, with_validators
from nokv.tables.schema import Schema


class _IndexedField(NamedTuple):
    """A field of an index, as this program and as the annex describe it."""

    index_name: str
    stored_name: str
    steps: list[str]
    own: StoredField
    stored: StoredField


class Indexers[R]:
    """Makes the indexers of one program for one definition and its annex."""

    def __init__(self, schema: Schema[Any, R], definition: Definition, annex: Annex) -> None:
        self._schema = schema
        self._definition = definition
        self._annex = annex

    def of(self, name: str) -> Indexer[R]:
        """The indexer of an index. Raises TableError as `Schema.index` does, or if it cannot compute the values."""
        schema = self._schema
        stored = self._definition.indexes.get(name)
        index = schema.index(self._definition, name, may_differ=stored is not None and not stored.needs_function)
        if index.needs_function and name not in schema.indexes:
            text = "is on a function that this program does not declare: add the index to the program, or drop it"
            raise TableError(text, table=schema.layout.name, index=name)
        if name in schema.replaced(self._definition) and (older := self._older(name)):
            return older
        described = self._document_fields(name, index)
        stored_fields = map(self._annex.field, self._definition.indexes[name].used_fields)
        fields = dict(zip(index.used_fields, stored_fields, strict=True))
        order = schema.order(name, index)
        if described:
            return Indexer(order, _document_rows(index, described), schema.records.document)
        return _typed_indexer(schema, name, order, fields)

    def maintained(self) -> list[Indexer[R]]:
        """The indexers of all indexes that a writer must maintain. Raises TableError."""
        self.check_types()
        return [self.of(name) for name in self._definition.maintained]

    def for_writer(self, history: History) -> Prepared[R]:
        """Everything that a writer needs. Raises TableError."""
        indexers = self.maintained()
        self._schema.check_functions(self._definition, history)
        if errors := edited_validators(self._schema, self._definition, history):
            raise errors[0]
        names = self.doubtful(history)
        doubtful = [indexer for indexer in indexers if indexer.name in names]
        may_fail = any(indexer.index.needs_function or indexer.index.unique for indexer in doubtful)
        pinned = [(one.steps, one.own.defaults) for one in self._fields() if one.index_name in history.pinned]
        omitted = self._schema.records.description.omitted
        pinned += [(path.split("."), {path.count("."): omitted[path]}) for path in history.disputed() & omitted.keys()]
        return Prepared(
            self._definition,
            indexers,
            doubtful,
            shared=[(indexer, older) for indexer in indexers if (older := self._older(indexer.name))],
            pinned=pinned,
            is_building=any(indexer.is_building for indexer in indexers),
            may_assume=self._definition.oldest == self._schema.versions.newest and not may_fail,
        )

    def missing_unique(self, history: History) -> list[str]:
        """The declared unique indexes that the table lacks, and that no `create` or drop has dealt with."""
        schema = self._schema
        definition = self._definition
        missing = []
        for name, index in schema.indexes.items():
            known = [*self._annex.dropped.get(name, ()), *filter(None, [definition.indexes.get(name)])]
            is_known = any(schema.is_same(index.definition, one, definition) for one in known)
            if index.definition.unique and not is_known and name not in {*history.unenforced, *schema.cache.requested}:
                missing.append(name)
        return missing

    def check_types(self) -> None:
        """Raises TableError if the primary key or an index was created for other types."""
        schema = self._schema
        in_older_version = {name for name in schema.replaced(self._definition) if self._older(name)}
        schema.key_order.compare_annex(self._definition, self._annex)
        for name in self._definition.maintained:
            if name not in in_older_version:
                index = schema.index(self._definition, name, may_differ=True)
                schema.order(name, index).compare_annex(self._definition, self._annex)

    def doubtful(self, history: History) -> set[str]:
        """The indexes for which this program may compute other entries than are stored, so that they need a check."""
        if self._schema.versions.are_declared(self._definition.oldest):
            names = self.doubtful_by_type()
        else:
            names = set(self._definition.indexes)
        return names - self._schema.searched(self._definition, history)

    def doubtful_by_type(self) -> set[str]:
        """The indexes that are `doubtful` because of an index function or the record type, regardless of migrations."""
        functions = {name for name, index in self._definition.indexes.items() if index.needs_function}
        fields = {one.index_name for one in self._fields() if one.own != one.stored or not one.own.read_as}
        return (functions & self._schema.indexes.keys()) | fields | with_validators(self._schema, self._definition)

    def changed_defaults(self) -> Iterator[str]:
        """The indexes that were built with another default of a field."""
        for field in self._fields():
            if any(field.own.defaults.get(level, value) != value for level, value in field.stored.defaults.items()):
                yield field.index_name

    def annex_with_new_defaults(self) -> Annex:
        """The annex with the defaults that indexed fields have gained, for later programs that lack these fields."""
        versions = self._schema.versions
        oldest = self._definition.oldest
        fields = self._annex.fields.copy()
        for one in self._fields():
            has_same_type = one.own.read_as and structs.replace(one.own, defaults=one.stored.defaults) == one.stored
            is_migrated = not versions.are_declared(oldest) or versions.changes(oldest, ".".join(one.steps))
            if has_same_type and not is_migrated:
                stored = fields[one.stored_name]
                fields[one.stored_name] = structs.replace(stored, defaults=one.own.defaults | stored.defaults)
        return structs.replace(self._annex, fields=fields)

    def _fields(self) -> Iterator[_IndexedField]:
        schema = self._schema
        for name, index in self._definition.maintained.items():
            own_fields = schema.index(self._definition, name, may_differ=True).used_fields
            for stored_name, (field, each) in zip(index.used_fields, own_fields.items(), strict=False):
                stored = self._annex.field(stored_name).readable().without_kinds()
                own = schema.stored_field(field, each)
                is_untyped = lacks(schema.record_type, field, each) or (own.read_as and not own.types)
                own = stored if is_untyped else own.readable().without_kinds()
                yield _IndexedField(name, stored_name, stored_steps(field, each, own), own, stored)

    def _older(self, name: str) -> Indexer[R] | None:
        """The indexer that programs of the table's version use for the index `name`.

        Returns None if it equals this program's indexer, or if this program cannot reproduce it.
        """
        schema = self._schema
        versions = schema.versions
        version = self._definition.version
        index = self._definition.indexes[name]
        if index.needs_function or versions.only_rename(version) or not versions.is_reversible(version):
            return None
        if schema.keeps_values(schema.in_own_names(index, self._definition), version):
            return None
        fields = {field: self._annex.field(field).readable() for field in index.used_fields}
        if not all(field.read_as for field in fields.values()):
            return None

        def document(raw: bytes) -> object:
            if versions.of(raw)[0] != version:
                raw = versions.stored(versions.upgraded(raw), version)
            return versions.format.decode(versions.of(raw)[1])

        return Indexer(Order(schema.layout, name, index, ()), _document_rows(index, fields), document)

    def _document_fields(self, name: str, index: IndexDefinition) -> dict[str, StoredField]:
        """The fields to read from the stored document.

        The result is empty if the record type gives all values of the index.
        """
        schema = self._schema
        stored = list(map(self._annex.field, self._definition.indexes[name].used_fields))
        if self._definition.version == schema.versions.newest:  # a migration may change an alias
            stored = [field.readable() for field in stored]
        fields = {field: one for field, one in zip(index.used_fields, stored, strict=True) if one.read_as}
        can_read = len(fields) == len(index.used_fields) and not index.needs_function
        for field, each in index.used_fields.items():
            if lacks(schema.record_type, field, each):
                if can_read and ".__" not in f".{field}":
                    return fields
                text = f"needs the field {field!r}, which the record type of this program does not have"
                raise TableError(text, table=schema.layout.name, index=name)
        if not can_read:
            return {}
        for field, one in fields.items():
            has_default = any(default is not None for default in one.defaults.values())
            needs_conversion = one.path or one.read_as != AS_STORED or has_default
            types = field_types(schema.record_type, schema.codec_name, field, index.used_fields[field])
            if needs_conversion and not types.is_declared and not only_new_kinds_lack(schema.record_type, field, one):
                return fields
        return {}


def replacement_order[R](schema: Schema[Any, R], definition: Definition, name: str) -> SearchedOrder | None:
    """An order that scans the records, for a lookup in an index that is being replaced (`Schema.replaced`).

    It applies to the old name, and to the new name until the new index is ready. Returns None for other indexes.
    """
    for old, new in schema.replaced(definition).items():
        index = schema.indexes[new].definition
        if name == old or (name == new and definition.indexes.get(new) != index):
            order = schema.order(name, index)
            searched = SearchedOrder(order, _typed_indexer(schema, new, order, {}), schema.key.fields)
            searched.is_compared = True  # the stored keys have the types of the older version
            return searched
    return None


def probable_entries[R](schema: Schema[Any, R], indexer: Indexer[R], primary: bytes, raw: bytes) -> list[bytes] | None:
    """Guess the entries of a record by decoding it without its type, both before and after the migrations.

    Returns None if no guess is possible.
    """
    if indexer.index.needs_function:
        return None
    versions = schema.versions
    found = None
    for body_of in (lambda stored: versions.of(stored)[1], versions.upgraded):
        with suppress(*BAD_RECORD, *DECODE_ERRORS):
            untyped = Record(primary, raw, versions.format.decode(body_of(raw)))
            found = [*(found or ()), *indexer.entries(untyped)]
    return found


def _document_rows(index: IndexDefinition, described: Mapping[str, StoredField]) -> Callable[[Any], Rows]:
    """The function that reads the values of an index on fields from a document."""
    matches = where_reader(index.constants, described) if index.where else None
    return _only_if(matches, rows_reader(index, described))


def _typed_indexer[R](schema: Schema[Any, R], name: str, order: Order, stored: Mapping[str, StoredField]) -> Indexer[R]:
    """The indexer that reads the program's objects. `stored` has what the annex knows about the fields."""
    index = order.index
    absent = AbsentFields(schema.record_type, index, stored)
    read: Callable[[Any], Rows] = absent.as_none(rows_reader(index, {})) if index.fields else schema.indexes[name].rows
    if index.then_function:
        read = _joined(read, schema.indexes[name].rows)
    matches: Callable[[Any], bool] | None = None
    if index.where is True:
        matches = schema.indexes[name].matches
    elif index.where:
        matches = absent.as_none(where_reader(index.constants, {}))

    def check_absent(record: Record[R]) -> None:
        kind = type(record.typed)
        if kind in absent.by_kind:
            for field in absent.stored_in(schema.records.document(record.raw), kind):
                if matches is None or field in index.constants or matches(record.typed):
                    raise MissingFieldError(field)

    needs_check = absent.by_kind and schema.codec_name in FORMATS
    return Indexer(order, _only_if(matches, read), None, check_absent if needs_check else None)


def _joined(fields: Callable[[Any], Rows], function: Callable[[Any], Rows]) -> Callable[[Any], Rows]:
    return lambda record: [first + rest for first in fields(record) for rest in function(record)]


def _only_if(matches: Callable[[Any], bool] | None, read: Callable[[Any], Rows]) -> Callable[[Any], Rows]:
    if matches is None:
        return read
    return lambda source: read(source) if matches(source) else []
