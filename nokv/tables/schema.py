"""What a program declares about a table, and how it reads and writes records under the stored definition.

The stored definition decides which indexes exist. A program maintains an index on fields without declaring it, even if
its record type lacks a field that the annex describes. It cannot write if it lacks the function of a stored index.
"""

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final, Generic, Literal, NamedTuple, TypeVar, cast

from msgspec import structs

from nokv.client.errors import KEY_DESCRIPTIONS, CodecError, UsageError
from nokv.client.spaces.codecs import Codec, Json, Msgpack, round_trip_of
from nokv.client.spaces.conversions import data_fields
from nokv.client.spaces.round_trip import difference
from nokv.tables import values
from nokv.tables.definition import (
    DECODE_ERRORS,
    FORMATS,
    TABLES,
    Annex,
    CodecName,
    Definition,
    IndexDefinition,
    Layout,
    StoredField,
    checked_name,
    is_name,
)
from nokv.tables.errors import IndexNotReadyError, TableError, call_program, subject
from nokv.tables.indexes import Index, Indexer, NewRecord, Order, Record, checked_fields, not_kept
from nokv.tables.records.field_types import AS_STORED, field_types, lacks, stored_field
from nokv.tables.records.fields import Fields, MissingFieldError, Rows, rows_reader, where_reader
from nokv.tables.records.unknown_fields import may_lose_fields, unknown_paths, with_unknown_fields
from nokv.tables.records.versions import Migrations, Versions
from nokv.tables.values import shown

K = TypeVar("K")
R = TypeVar("R")

UnknownFields = Literal["keep", "drop"]
LOGGED_FIELDS_MAX: Final = 100
"""Kept fields that a table logs. Their paths may contain keys of dicts, whose number has no limit."""

UNSEEN: Final = IndexDefinition((), False, 0, "ready")
"""Stands for an index that the program does not declare, until it has read the definition."""

log: Final = logging.getLogger("nokv.tables")


class PrimaryKey(Generic[K]):
    """The codec of the primary keys with these fields."""

    def __init__(self, fields: tuple[str, ...]) -> None:
        self.fields: Final = fields
        self.index: Final = IndexDefinition(fields, True, 0, "ready")
        """The order of the records, as if it were an index."""

    def encode(self, key: K) -> bytes:
        """The bytes of a key. A key that would be decoded to another value is refused."""
        if type(key) in (int, str) and len(self.fields) == 1:
            return values.encode((key,))
        columns = values.columns_of(key)
        if len(self.fields) > 1 and len(columns) != len(self.fields):
            raise TypeError(f"the primary key is a tuple ({', '.join(self.fields)}), not {key!r:.80}")
        encoded = values.encode(columns)
        if not columns or None in columns or difference(key, self.decode(encoded)) is not None:
            raise CodecError(
                f"{key!r:.80} cannot be a primary key: use str, bytes, int, UUID, date, time, datetime, StrEnum, "
                "IntEnum, or several of these"
            )
        return encoded

    def decode(self, data: bytes) -> K:
        """The key."""
        return cast("K", values.value_of(values.decode(data)))


class Prepared(NamedTuple, Generic[R]):
    """What a writer has derived from one definition."""

    definition: Definition
    indexers: list[Indexer[R]]
    is_verified: bool
    """Whether the program has compared its entries with stored ones."""


class Schema(Generic[K, R]):
    """A table as one program declares it. All views of the table share this object, in any thread. It is also the codec
    of the stored bytes of the records."""

    def __init__(
        self,
        name: str,
        codec: Codec[R],
        key: str | Sequence[str],
        indexes: Mapping[str, Index[R]],
        migrations: Migrations,
        *,
        version: int | None = None,
        unknown_fields: UnknownFields = "keep",
    ) -> None:
        """`version`: see Versions. Raises UsageError or TypeError if the declaration is invalid."""
        if not hasattr(codec, "encode") or isinstance(codec, type):
            raise TypeError(f"the records need a codec such as nokv.Json(...), not {codec!r:.80}")
        if not isinstance(indexes, Mapping) or not all(isinstance(index, Index) for index in indexes.values()):
            raise TypeError('indexes must map names to indexes, such as {"email": nokv.Index("email")}')
        if unknown_fields not in ("keep", "drop"):
            raise UsageError(f'unknown_fields must be "keep" or "drop", not {unknown_fields!r:.80}')

        # Constant
        self.layout: Final = Layout(name)
        self.codec: Final = codec
        self.codec_name: Final[CodecName] = (
            "json" if isinstance(codec, Json) else "msgpack" if isinstance(codec, Msgpack) else "other"
        )
        self.record_type: Final = getattr(codec, "kind", Any)
        self.key: Final = PrimaryKey[K](checked_fields("the key", key if isinstance(key, list | tuple) else (key,)))
        self.indexes: Final = {checked_name("an index", one): index for one, index in indexes.items()}
        self.versions: Final = Versions(migrations, self.codec_name, version=version)
        self._key_fields = Fields(self.key.fields)
        self._round_trip = round_trip_of(codec)
        self._keeps_unknown = unknown_fields == "keep"

        # Volatile
        self._logged_fields: set[str] = set()
        self._last: tuple[bytes, Definition, dict[str | None, Order]] | None = None
        """The last definition that was read, and the indexes that lookups have found to be ready in it."""
        self.prepared: Prepared[R] | None = None
        self._orders: dict[str | None, Order] = {}
        self.dropped_here: Final[set[str]] = set()
        """The indexes that this object has dropped, so that its `create` may add them again."""
        self.hits = 0
        """Reads by primary key that have found their records, since the last one that has not."""

        for fields in (self.key.fields, *(index.definition.used_fields for index in indexes.values())):
            for field in fields:
                if ".__" in f".{field}" or lacks(self.record_type, field.partition(".")[0]):
                    raise UsageError(f"the record type of {subject(name)} has no field {field!r}")

    # ---- the stored definition --------------------------------------------------------------------------------------

    @property
    def last_stored(self) -> bytes | None:
        """The stored definition that this object has last accepted."""
        return None if self._last is None else self._last[0]

    def last_prepared(self) -> tuple[bytes, Prepared[R]] | None:
        """`last_stored`, and what a writer has derived from it. None: no write has verified this definition yet."""
        last, prepared = self._last, self.prepared
        return (
            (last[0], prepared)
            if last and prepared and prepared.definition is last[1] and prepared.is_verified
            else None
        )

    def definition(self, raw: bytes | None) -> Definition:
        """The definition in stored bytes.

        Raises:
            TableError: the table does not exist, or it has another primary key, codec or version.
        """
        last, versions, name = self._last, self.versions, self.layout.name
        if last is not None and last[0] == raw:
            return last[1]
        stored = self.layout.usable(raw)
        if stored.version > versions.newest:
            text = f"has version {stored.version}, but this program has {versions.newest}: update the program"
            raise TableError(text, table=name, code="version")
        if stored.oldest < versions.oldest:
            text = f"may have records of version {stored.oldest}: keep its migration until migrate() has completed"
            raise TableError(text, table=name, code="version")
        key = structs.replace(self.key.index, fields=stored.key)
        if stored.codec != self.codec_name or not self.is_same(self.key.index, key, stored):
            text = (
                f"has the key ({', '.join(stored.key)}) and the codec {stored.codec}, but this program declares "
                f"the key ({', '.join(self.key.fields)}) and the codec {self.codec_name}"
            )
            raise TableError(text, table=name)
        assert raw is not None
        self._last = raw, stored, {}
        return stored

    def is_same(self, declared: IndexDefinition, stored: IndexDefinition, definition: Definition) -> bool:
        """Whether a declared index is the stored one. A migration may have renamed a field without saying so, if it has
        a function or the field has an alias."""
        now = self.in_own_names(stored.in_state("ready"), definition)
        if declared == now or definition.version == self.versions.newest or self._is_plain(declared, definition):
            return declared == now
        names = dict(zip((*now.used_fields, now.each), (*declared.used_fields, declared.each), strict=False))
        return declared == now.renamed(lambda field: str(names.get(field)))

    def in_own_names(self, stored: IndexDefinition, definition: Definition) -> IndexDefinition:
        """A stored index after the renames of the migrations."""
        is_current = definition.version == self.versions.newest
        return stored if is_current else stored.renamed(partial(self.versions.name_now, definition.version))

    def index(self, definition: Definition, name: str, *, may_differ: bool = False) -> IndexDefinition:
        """An index that is building or ready, with the names of the fields in this program.

        Raises:
            TableError: there is no such index, or this program declares it differently and `may_differ` is false.
        """
        stored, declared, table = definition.indexes.get(name), self.indexes.get(name), self.layout.name
        if stored is None or stored.state == "dropping":
            others = ", ".join(other for other, index in definition.indexes.items() if index.state != "dropping")
            if declared is not None and self.waits_for_migration(declared.definition, definition):
                text = f"needs version {self.versions.newest} in all writers: call migrate() after the rollout"
                raise IndexNotReadyError(text, table=table, index=name)
            remedy = "call create() to build it, with restore_dropped=True if it was dropped"
            remedy = f"the table has {others or 'no index'}" if declared is None else remedy
            raise TableError(f"does not exist: {remedy}", table=table, index=name, code="no_index")
        if declared is not None and self.is_same(declared.definition, stored, definition):
            return declared.definition if stored.state == "ready" else declared.definition.in_state(stored.state)
        if declared is None or may_differ:
            return self.in_own_names(stored, definition)
        text = (
            f"is {stored.describe()}, but this program declares it {declared.definition.describe()}: "
            "give the new index another name, or drop the old index"
        )
        raise TableError(text, table=table, index=name)

    def ready_index(self, definition: Definition, name: str | None) -> IndexDefinition:
        """An index for a lookup, or with None the primary key. Raises IndexNotReadyError, or as `index` does."""
        index = self.key.index if name is None else self.index(definition, name)
        if index.state == "building":
            text = "is not complete: wait for its build, or continue the build with create()"
            raise IndexNotReadyError(text, table=self.layout.name, index=name)
        return index

    def ready_order(self, raw: bytes | None, name: str | None) -> Order:
        """The order of `ready_index` under the definition in stored bytes. Raises as `definition` does, too."""
        last = self._last
        ready = last[2] if last is not None and last[0] == raw else {}
        if name not in ready:
            ready[name] = self.order(name, self.ready_index(self.definition(raw), name))
        return ready[name]

    def probable_order(self, name: str) -> Order:
        """What `ready_order` will probably return. Raises UsageError or TypeError if the name is invalid."""
        last = self._last
        if last is not None and isinstance(name, str) and name in last[2]:
            return last[2][name]
        if checked_name("an index", name) in self.indexes:
            return self.order(name, self.indexes[name].definition)
        if last is None or name not in last[1].indexes:
            return Order(self.layout, name, UNSEEN, ())
        return self.order(name, self.in_own_names(last[1].indexes[name].in_state("ready"), last[1]))

    def waits_for_migration(self, index: IndexDefinition, definition: Definition) -> bool:
        """Whether programs of the table's version might be unable to maintain a new index."""
        is_older = definition.version < self.versions.newest
        return is_older and (index.needs_function or not self._is_plain(index, definition))

    def _is_plain(self, index: IndexDefinition, definition: Definition) -> bool:
        """Whether the names and values of the fields in the table's version are known."""
        is_described = all(self.stored_field(field, each).read_as for field, each in index.used_fields.items())
        return is_described and self.versions.only_rename(definition.version)

    # ---- types ------------------------------------------------------------------------------------------------------

    def order(self, name: str | None, index: IndexDefinition) -> Order:
        """The order of an index. It stays the same object until the index changes."""
        order = self._orders.get(name)
        if order is None or order.index != index:
            types = [field_types(self.record_type, self.codec_name, field, index.each) for field in index.fields]
            order = self._orders[name] = Order(self.layout, name, index, types)
        return order

    @cached_property
    def key_order(self) -> Order:
        """The order of the records. Annotations may name classes that do not exist yet when the table is declared."""
        return self.order(None, self.key.index)

    def stored_field(self, field: str, each: str | bool = False) -> StoredField:
        """A field of the record type, for the annex."""
        return stored_field(self.record_type, self.codec_name, field, each)

    def compare_annex(self, definition: Definition, annex: Annex) -> None:
        """Raises TableError if the primary key or an index was created for other types."""
        names = [name for name, index in definition.indexes.items() if index.state != "dropping"]
        for name, fields in ((None, definition.key), *((name, definition.indexes[name].fields) for name in names)):
            index = self.key.index if name is None else self.index(definition, name, may_differ=True)
            for position, field in enumerate(fields):
                self.order(name, index).compare_types(position, annex.fields.get(field, StoredField()).types)

    # ---- entries ----------------------------------------------------------------------------------------------------

    def indexers(self, definition: Definition, annex: Annex) -> list[Indexer[R]]:
        """The indexers of all indexes that a writer must maintain. Raises TableError."""
        self.compare_annex(definition, annex)
        names = (name for name, index in definition.indexes.items() if index.state != "dropping")
        return [self.indexer(definition, annex, name) for name in names]

    def indexer(self, definition: Definition, annex: Annex, name: str) -> Indexer[R]:
        """Raises TableError as `index` does, or if this program cannot compute the values."""
        stored, declared = definition.indexes.get(name), self.indexes.get(name)
        index = self.index(definition, name, may_differ=stored is not None and not stored.needs_function)
        if index.needs_function and declared is None:
            text = "is on a function that this program does not declare: add the index to the program, or drop it"
            raise TableError(text, table=self.layout.name, index=name)
        described = self._read_from_documents(index, map(annex.fields.get, definition.indexes[name].used_fields), name)
        read: Callable[[Any], Rows] = rows_reader(index, described) if index.fields else cast("Index[R]", declared).rows
        matches = where_reader(index.constants, described) if index.constants else None
        if declared is not None and index.where is True:
            matches = declared.matches
        rows = read if matches is None else lambda source: read(source) if matches(source) else []
        return Indexer(self.layout, self.order(name, index), rows, self.document if described else None)

    def _read_from_documents(
        self, index: IndexDefinition, described: Iterable[StoredField | None], name: str
    ) -> dict[str, StoredField]:
        """The fields of an index if the record type cannot give their values, and otherwise none."""
        fields = {field: one for field, one in zip(index.used_fields, described, strict=True) if one and one.read_as}
        can_read = len(fields) == len(index.used_fields) and not index.needs_function
        for field, each in index.used_fields.items():
            if lacks(self.record_type, field, each):
                if can_read and ".__" not in f".{field}":
                    return fields
                text = f"needs the field {field!r}, which the record type of this program does not have"
                raise TableError(text, table=self.layout.name, index=name)
        is_converted = (
            (one.read_as != AS_STORED or any(default is not None for default in one.defaults.values()))
            and not field_types(self.record_type, self.codec_name, field, index.used_fields[field]).is_declared
            for field, one in fields.items()
        )
        return fields if can_read and any(is_converted) else {}

    # ---- records ----------------------------------------------------------------------------------------------------

    def encode(self, record: R) -> bytes:
        """See Codec. The bytes have the program's own version."""
        return self.versions.stored(self.codec.encode(record), self.versions.newest)

    def decode(self, raw: bytes) -> R:
        """See Codec."""
        return call_program(self.codec.decode, self.versions.upgraded(raw))

    def typed(self, primary: bytes, raw: bytes) -> R:
        """The record in stored bytes. Raises RecordError."""
        try:
            return call_program(self.codec.decode, self.versions.upgraded(raw))
        except CodecError as error:
            raise self.layout.record_error(primary, str(error)) from error

    def decoded(self, primary: bytes, raw: bytes) -> Record[R]:
        """Like `typed`, for an indexer."""
        return Record(primary, raw, self.typed(primary, raw))

    def document(self, raw: bytes) -> Any:
        """A stored record in the program's version, without its type. Raises DECODE_ERRORS or KeyError."""
        return FORMATS[self.codec_name].decode(self.versions.upgraded(raw))

    def key_of(self, record: R) -> Any:
        """The primary key in the fields of a record. Raises TableError."""
        try:
            return values.value_of(self._key_fields.read(record))
        except MissingFieldError as error:
            text = f"needs the field {error.args[0]!r}, which the record type of this program does not have"
            raise TableError(text, table=self.layout.name) from error

    def encoded(self, record: R) -> NewRecord[R]:
        """A record for `to_store`. Raises TypeError, or CodecError if the codec does not keep its primary key."""
        body, stored = self._round_trip(record)
        # A codec may accept another type, such as a dict for a Struct, whose fields cannot be compared.
        given = record if isinstance(record, type(stored)) else stored
        if not values.are_same([(before := self.key_of(given),)], [(key := self.key_of(stored),)]):
            raise CodecError(f"{subject(self.layout.name)}, primary key: {not_kept(before, key)}")
        return NewRecord(self.key.encode(key), body, stored, given)

    def to_store(self, new: NewRecord[R], old: bytes | None, definition: Definition) -> NewRecord[R]:
        """The record with the bytes that replace the stored bytes `old`.

        Raises:
            RecordError, TableError: the write would lose data.
        """
        primary, body = new.primary, new.raw
        if old is not None and (version := self.versions.of(old)[0]) > self.versions.newest:
            text = f"has the record {shown(primary)!r} in version {version}, but this program has"
            raise TableError(f"{text} {self.versions.newest}: update it", table=self.layout.name, code="version")
        try:
            raw = self.versions.stored(body if old is None else self._merged(body, old), definition.version)
        except CodecError as error:
            raise self.layout.record_error(primary, str(error)) from error
        return new if raw is body else structs.replace(new, raw=raw, is_converted=True)

    def unknown_fields(self, raw: bytes) -> set[str]:
        """The paths of the stored fields of a record that the record type lacks. Empty for an unreadable record."""
        with suppress(*DECODE_ERRORS, TypeError):
            return set(unknown_paths(self.document(raw), self._known(raw)))
        return set()

    def _known(self, raw: bytes) -> Any:
        return FORMATS[self.codec_name].decode(self.codec.encode(self.decode(raw)))

    def _merged(self, body: bytes, old: bytes) -> bytes:
        """The bytes of a new record with the unknown fields of the old one. Raises CodecError."""
        if not self._keeps_unknown or (form := FORMATS.get(self.codec_name)) is None:
            return body
        try:
            stored, new = self.document(old), form.decode(body)
        except DECODE_ERRORS:
            return body
        if not may_lose_fields(stored, new):
            return body
        try:
            known, typed = self._known(old), self.decode(old)
        except (CodecError, TypeError):  # a newer program may have written a value that this type does not have
            fields, typed = stored.items() if isinstance(stored, dict) else (), None
            known = {name: one for name, one in fields if name in new or not lacks(self.record_type, str(name))}
        if (document := with_unknown_fields(stored, known, new, (typed, plain := self.codec.decode(body)))) == new:
            return body
        try:
            record = self.codec.decode(merged := form.encode(document))
        except CodecError as error:
            text = f"the write would erase fields that the record type refuses ({error})"
            raise CodecError(f"{text}: update the program, or pass unknown_fields='drop' to the table") from error
        # A field that the type reads under another name is not unknown. Some types differ in each read anyway.
        if difference(plain, record, data_fields) and not difference(plain, self.codec.decode(body), data_fields):
            return body
        self._log_kept(set(unknown_paths(document, new)))
        return merged

    def _log_kept(self, fields: set[str]) -> None:
        if new := sorted(fields - self._logged_fields)[: max(0, LOGGED_FIELDS_MAX - len(self._logged_fields))]:
            self._logged_fields.update(new)
            text = "%s keeps stored fields that its record type lacks (%s): pass unknown_fields='drop' to remove them"
            log.warning(text, subject(self.layout.name), ", ".join(new))


def described(key: bytes) -> str | None:
    """A stored key of a table in the text of an error. None: tables write no such key."""
    table, _, rest = key[len(TABLES) :].decode("latin-1").partition("/")
    if not is_name(table):
        return None
    if key == Layout(table).definition:
        return f"the definition of {subject(table)}"
    if rest.startswith("r/"):
        return f"the record {shown(rest[2:].encode('latin-1'))!r} of {subject(table)}"
    index, _, value = rest[2:].partition("/")
    if rest.startswith("i/") and is_name(index):
        return f"the value {shown(value.encode('latin-1'))!r} in {subject(table, index)}"
    return None


KEY_DESCRIPTIONS[TABLES] = described
