"""What a program declares about a table, and how it reads and writes records under the stored definition.

The stored definition decides which indexes exist. A program maintains an index on fields without declaring it, even if
its record type lacks a field that the annex describes. It cannot write if it lacks the function of a stored index.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import copy
from fnmatch import fnmatchcase
from functools import cached_property, partial
from typing import Any, Final, Generic, Literal, NamedTuple, TypeVar, cast

from msgspec import structs

from nokv.client.errors import KEY_DESCRIPTIONS, CodecError, UsageError
from nokv.client.spaces.codecs import Codec, Json, Msgpack, round_trip_of
from nokv.client.spaces.conversions import data_fields
from nokv.client.spaces.round_trip import difference
from nokv.tables import inference, values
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
from nokv.tables.history import History, StoredType, digest
from nokv.tables.indexes import (
    BAD_RECORD,
    UNSEEN,
    Index,
    Indexer,
    NewRecord,
    Order,
    Record,
    checked_fields,
    not_kept,
    why_not_local,
)
from nokv.tables.placement import LocalPlace
from nokv.tables.records.field_types import AS_STORED, field_types, lacks, stored_field
from nokv.tables.records.fields import (
    Fields,
    MissingFieldError,
    Rows,
    rows_reader,
    store_default,
    stored_steps,
    where_reader,
)
from nokv.tables.records.stored_types import Description
from nokv.tables.records.unknown_fields import erased, may_lose_fields, unknown_values, with_unknown_fields
from nokv.tables.records.versions import Migrations, Versions, header_of
from nokv.tables.values import shown

K = TypeVar("K")
R = TypeVar("R")

UnknownFields = Literal["keep", "drop"]
LOGGED_FIELDS_MAX: Final = 100
"""Kept or erased fields that a table logs. Their paths may contain keys of dicts, whose number has no limit."""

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
    doubtful: list[Indexer[R]]
    shared: list[tuple[Indexer[R], Indexer[R]]]
    """The indexers of this version and of the table's version that must give the same entries."""
    pinned: list[tuple[list[str], dict[int, Any]]]
    """The steps and defaults of the fields that each write stores."""
    is_building: bool
    may_assume: bool
    """Whether only damage can make a write fail that takes no new unique value."""
    history: History = History()
    """Decides which unknown values a write may erase. A write reads it anew if it needs to erase any."""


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
        self._logged_fields: dict[str, set[str]] = {}
        self._last: tuple[bytes, Definition, dict[str | None, Order]] | None = None
        """The last definition that was read, and the indexes that lookups have found to be ready in it."""
        self.prepared: Prepared[R] | None = None
        self._orders: dict[str | None, Order] = {}
        self.dropped_here: Final[set[str]] = set()
        """The indexes that this object has dropped, so that its `create` may add them again."""
        self._own_history = History()
        self.unprepared_writes = 0
        """Writes of a client that have begun while `prepared` was not verified."""
        self.hits = 0
        """Reads by primary key that have found their records, since the last one that has not."""
        self.has_local_entries = any(index.definition.local for index in indexes.values())
        """Whether a scan of the records should expect entries between them. Its result does not depend on this."""

        for fields in (self.key.fields, *(index.definition.used_fields for index in indexes.values())):
            for field in fields:
                if ".__" in f".{field}" or lacks(self.record_type, field.partition(".")[0]):
                    raise UsageError(f"the record type of {subject(name)} has no field {field!r}")
        for one, index in indexes.items():
            if index.definition.local and (fault := why_not_local(index.definition, self.key.fields)):
                raise UsageError(f"{subject(name, one)} cannot be local, because {fault}, or remove local=True")

    # ---- the stored definition --------------------------------------------------------------------------------------

    @property
    def last_stored(self) -> bytes | None:
        """The stored definition that this object has last accepted."""
        return None if self._last is None else self._last[0]

    def last_prepared(self) -> tuple[bytes, Prepared[R]] | None:
        """`last_stored`, and what a writer has derived from it. None: no write has verified this definition yet."""
        last, prepared = self._last, self.prepared
        if last and prepared and prepared.definition is last[1] and prepared.is_verified:
            return last[0], prepared
        return None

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

    def keep_history(self, history: History) -> None:
        """Remember the results of a trial. The program may lack the right to store them, and a restore removes them."""
        if (kept := History(pinned=history.pinned, searched=history.searched)) != self._own_history:
            self._own_history, self._last = kept, None

    def _history(self, found: Mapping[bytes, bytes]) -> History:
        stored, own = self.layout.decoded_history(found.get(self.layout.history)), self._own_history
        searched = stored.searched | {to: names + stored.searched.get(to, []) for to, names in own.searched.items()}
        return structs.replace(stored, pinned=stored.pinned + own.pinned, searched=searched)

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
            others = ", ".join(definition.maintained)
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
            f"is {stored.describe(declared.definition)}, but this program declares it "
            f"{declared.definition.describe(stored)}: give the new index another name, or drop the old index"
        )
        raise TableError(text, table=table, index=name)

    def ready_index(self, definition: Definition, name: str | None) -> IndexDefinition:
        """An index for a lookup, or with None the primary key. Raises IndexNotReadyError, or as `index` does."""
        index = self.key.index if name is None else self.index(definition, name)
        if index.state == "building":
            text = "is not complete: wait for its build, or continue the build with create()"
            raise IndexNotReadyError(text, table=self.layout.name, index=name)
        return index

    def ready_order(self, raw: bytes | None, name: str | None, found: Mapping[bytes, bytes] | None) -> Order | None:
        """The order of `ready_index` under the definition in stored bytes. Raises as `definition` does, too.
        Returns None if it needs the annex and the history in `found`."""
        last = self._last
        ready = last[2] if last is not None and last[0] == raw else {}
        if name not in ready:
            definition = self.definition(raw)
            order = self._replacement_order(definition, name) or self.order(name, self.ready_index(definition, name))
            if name and not order.fallback_indexer and not self.versions.only_rename(definition.oldest):
                if found is None:
                    return None
                if name in self.searched(definition, self._history(found)):
                    order, annex = copy(order), self.layout.decoded_annex(found.get(self.layout.annex))
                    order.fallback_indexer = self.indexer(definition, annex, name)
            ready[name] = order
        return ready[name]

    def _replacement_order(self, definition: Definition, name: str | None) -> Order | None:
        for old, new in self.replaced(definition).items():
            if name == old or (name == new and definition.indexes.get(new) != self.indexes[new].definition):
                order = copy(self.order(name, index := self.indexes[new].definition))
                order.fallback_indexer = Indexer(order, self._rows(new, index, {}), None)
                order.is_compared = True
                return order
        return None

    def replaced(self, definition: Definition) -> dict[str, str]:
        """The new name of each stored index that is declared under another name, beside a reversible migration.

        The stored index keeps the values of the table's version, until `migrate` builds the new index and drops it.
        """
        versions, is_raised = self.versions, definition.version == self.versions.newest
        if (
            not versions.has_functions
            or versions.only_rename(definition.oldest)
            or not versions.is_reversible(definition.version)
        ):
            return {}
        return {
            old: new
            for old, stored in definition.indexes.items()
            if old not in self.indexes and not stored.needs_function and is_raised == (stored.state == "dropping")
            for new, index in self.indexes.items()
            if index.definition == self.in_own_names(stored.in_state("ready"), definition)
            and (is_raised or (new not in definition.indexes and not versions.only_rename(definition.version)))
        }

    def restored(self, *, everything: bool = False, unique: bool = True) -> set[str]:
        """The dropped indexes that `create` adds again. A function would stop the writers that do not declare it."""
        safe = {
            name for name, one in self.indexes.items() if one.definition.unique and not one.definition.needs_function
        }
        return set(self.indexes) if everything else self.dropped_here | (safe if unique else set())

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
        return is_described and self._keeps(index, definition.version)

    def _keeps(self, index: IndexDefinition, version: int) -> bool:
        """Whether the migrations above a version are known to keep the values of an index on fields."""
        return self.versions.are_declared(version) and not any(
            self.versions.changes(version, path) for path in self.stored_paths(index)
        )

    def stored_paths(self, index: IndexDefinition) -> list[str]:
        """The stored names of the fields of an index that has the names of this program."""
        return [self.stored_field(field, each).path or field for field, each in index.used_fields.items()]

    def searched(self, definition: Definition, history: History) -> set[str]:
        """The indexes whose entries this program cannot trust until all records are converted."""
        versions, oldest = self.versions, definition.oldest
        names = {name for to, names in history.searched.items() if oldest < to <= versions.newest for name in names}
        for name, stored in definition.indexes.items() if versions.has_declarations else ():
            if any(versions.changes(oldest, path) for path in self.stored_paths(self.in_own_names(stored, definition))):
                names.add(name)
        return names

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
        kept = {name for name in self.replaced(definition) if self._older_indexer(definition, annex, name)}
        self.key_order.compare_annex(definition, annex)
        for name in definition.maintained:
            if name not in kept:
                self.order(name, self.index(definition, name, may_differ=True)).compare_annex(definition, annex)

    @cached_property
    def stored_type(self) -> StoredType:
        """The record type, for the history."""
        return StoredType(self.versions.newest, self._description.fields, self._description.root, self.versions.steps)

    @cached_property
    def _description(self) -> Description:
        return Description(self.record_type)

    @cached_property
    def _code(self) -> str:
        functions = [(one.function, one.condition) for _, one in sorted(self.indexes.items())]
        return digest(
            self.stored_type, inference.code_digest(self.versions, list(self._description.classes), functions)
        )

    def fingerprint(self, definition: Definition) -> str:
        """A hash of everything that the trial of this release depends on, except the records."""
        return digest(self._code, definition.created_ts, sorted(self.indexes), sorted(self.replaced(definition)))

    def _indexed(
        self, definition: Definition, annex: Annex
    ) -> Iterator[tuple[str, list[str], StoredField, StoredField]]:
        """For each field of each index: the index, the steps, and the field in this program and in the annex."""
        for name, index in definition.maintained.items():
            own = self.index(definition, name, may_differ=True).used_fields
            for stored_name, (field, each) in zip(index.used_fields, own.items(), strict=False):
                stored, mine = annex.fields.get(stored_name, StoredField()).readable(), self.stored_field(field, each)
                is_untyped = lacks(self.record_type, field, each) or (mine.read_as and not mine.types)
                mine = stored if is_untyped else mine.readable()
                yield name, stored_steps(field, each, mine), mine, stored

    def doubtful(self, definition: Definition, annex: Annex, history: History) -> set[str]:
        """The indexes for which the annex does not show that this program computes the stored entries."""
        names = {*definition.indexes} if not self.versions.are_declared(definition.oldest) else set()
        return (names or self.doubtful_by_type(definition, annex)) - self.searched(definition, history)

    def doubtful_by_type(self, definition: Definition, annex: Annex) -> set[str]:
        """The indexes that are doubtful even for a record in which the migrations change no indexed field."""
        names = {name for name, one in definition.indexes.items() if one.needs_function and name in self.indexes}
        return names | {
            name for name, _, own, stored in self._indexed(definition, annex) if own != stored or not own.read_as
        }

    def changed_defaults(self, definition: Definition, annex: Annex) -> Iterator[str]:
        """The indexes that were built with another default of a field."""
        for name, _, own, stored in self._indexed(definition, annex):
            if any(own.defaults.get(level, value) != value for level, value in stored.defaults.items()):
                yield name

    # ---- entries ----------------------------------------------------------------------------------------------------

    def prepare(self, definition: Definition, found: Mapping[bytes, bytes]) -> Prepared[R]:
        """What a writer needs. `found` has the annex and the history. Raises TableError."""
        annex = self.layout.decoded_annex(found.get(self.layout.annex))
        history = self._history(found)
        indexers, names = self.indexers(definition, annex), self.doubtful(definition, annex, history)
        shared = [(one, older) for one in indexers if (older := self._older_indexer(definition, annex, one.name))]
        fields = self._indexed(definition, annex) if history.pinned else ()
        pinned = [(steps, own.defaults) for name, steps, own, _ in fields if name in history.pinned]
        doubtful = [one for one in indexers if one.name in names]
        may_fail = any(one.index.needs_function or one.index.unique for one in doubtful)
        may_assume = definition.oldest == self.versions.newest and not may_fail
        is_building = any(one.is_building for one in indexers)
        return Prepared(definition, indexers, False, doubtful, shared, pinned, is_building, may_assume)

    def indexers(self, definition: Definition, annex: Annex) -> list[Indexer[R]]:
        """The indexers of all indexes that a writer must maintain. Raises TableError."""
        self.compare_annex(definition, annex)
        return [self.indexer(definition, annex, name) for name in definition.maintained]

    def indexer(self, definition: Definition, annex: Annex, name: str) -> Indexer[R]:
        """Raises TableError as `index` does, or if this program cannot compute the values."""
        stored, declared = definition.indexes.get(name), self.indexes.get(name)
        index = self.index(definition, name, may_differ=stored is not None and not stored.needs_function)
        if index.needs_function and declared is None:
            text = "is on a function that this program does not declare: add the index to the program, or drop it"
            raise TableError(text, table=self.layout.name, index=name)
        if name in self.replaced(definition) and (older := self._older_indexer(definition, annex, name)):
            return older
        fields = [annex.fields.get(field, StoredField()) for field in definition.indexes[name].used_fields]
        if definition.version == self.versions.newest:  # a migration may change an alias
            fields = [one.readable() for one in fields]
        described = self._read_from_documents(index, fields, name)
        rows = self._rows(name, index, described)
        return Indexer(self.order(name, index), rows, self.document if described else None)

    def probable_entries(self, indexer: Indexer[R], primary: bytes, raw: bytes) -> list[bytes] | None:
        """The entries of a record without its type, before and after the migrations. None: they are not known."""
        if indexer.index.needs_function:
            return None
        found = None
        for read in (lambda one: self.versions.of(one)[1], self.versions.upgraded):
            with suppress(*BAD_RECORD, *DECODE_ERRORS):
                found = [*(found or ()), *indexer.entries(Record(primary, raw, self.versions.format.decode(read(raw))))]
        return found

    def _older_indexer(self, definition: Definition, annex: Annex, name: str) -> Indexer[R] | None:
        """Computes entries as programs of the table's version do. None: that is not needed, or not possible."""
        versions, version, index = self.versions, definition.version, definition.indexes[name]
        is_kept = versions.only_rename(version) or self._keeps(self.in_own_names(index, definition), version)
        if is_kept or not versions.is_reversible(version) or index.needs_function:
            return None
        fields = {field: annex.fields.get(field, StoredField()).readable() for field in index.used_fields}

        def document(raw: bytes) -> object:
            older = raw if versions.of(raw)[0] == version else versions.stored(versions.upgraded(raw), version)
            return FORMATS[self.codec_name].decode(versions.of(older)[1])

        indexer = Indexer[R](Order(self.layout, name, index, ()), self._rows(name, index, fields), document)
        return indexer if all(one.read_as for one in fields.values()) else None

    def _rows(self, name: str, index: IndexDefinition, described: Mapping[str, StoredField]) -> Callable[[Any], Rows]:
        declared = self.indexes.get(name)
        read: Callable[[Any], Rows] = rows_reader(index, described) if index.fields else cast("Index[R]", declared).rows
        matches = where_reader(index.constants, described) if index.constants else None
        if declared is not None and index.where is True:
            matches = declared.matches
        return read if matches is None else lambda source: read(source) if matches(source) else []

    def _read_from_documents(
        self, index: IndexDefinition, described: Iterable[StoredField], name: str
    ) -> dict[str, StoredField]:
        """The fields of an index if the record type cannot give their values, and otherwise none."""
        fields = {field: one for field, one in zip(index.used_fields, described, strict=True) if one.read_as}
        can_read = len(fields) == len(index.used_fields) and not index.needs_function
        for field, each in index.used_fields.items():
            if lacks(self.record_type, field, each):
                if can_read and ".__" not in f".{field}":
                    return fields
                text = f"needs the field {field!r}, which the record type of this program does not have"
                raise TableError(text, table=self.layout.name, index=name)
        is_converted = (
            (one.path or one.read_as != AS_STORED or any(default is not None for default in one.defaults.values()))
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
            body = self.versions.upgraded(raw)
            if self.versions.has_undeclared_functions:
                inference.check_repeatable(self.versions, raw, body)
            return call_program(self.codec.decode, body)
        except CodecError as error:
            raise self.layout.record_error(primary, str(error)) from error

    def decoded(self, primary: bytes, raw: bytes) -> Record[R]:
        """Like `typed`, for an indexer or a writer, which stores the result of a migration."""
        try:
            return Record(primary, raw, call_program(self.codec.decode, self.versions.upgraded(raw)))
        except CodecError as error:
            raise self.layout.record_error(primary, str(error)) from error

    def converted(self, primary: bytes, raw: bytes) -> NewRecord[R]:
        """A stored record as `migrate` writes it. Raises RecordError."""
        typed = self.decoded(primary, raw).typed
        try:
            record = self.encoded(typed)
        except (CodecError, TypeError) as error:
            raise self.layout.record_error(primary, str(error)) from error
        if record.primary != primary:
            raise self.layout.record_error(primary, f"the migration changes its key to {self.key_of(typed)!r:.80}")
        return record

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

    def to_store(
        self, new: NewRecord[R], old: bytes | None, definition: Definition, prepared: Prepared[R] | None = None
    ) -> NewRecord[R]:
        """The record with the bytes that replace the stored bytes `old`.

        Raises:
            RecordError, TableError: the write would lose data.
        """
        primary, body = new.primary, new.raw
        if old is not None and (version := self.versions.of(old)[0]) > self.versions.newest:
            text = f"has the record {shown(primary)!r} in version {version}, but this program has"
            raise TableError(f"{text} {self.versions.newest}: update it", table=self.layout.name, code="version")
        try:
            raw = body if old is None else self._merged(body, old, prepared.history if prepared else History())
            if prepared and prepared.pinned:
                document = FORMATS[self.codec_name].decode(raw)
                for steps, defaults in prepared.pinned:
                    store_default(document, steps, defaults)
                raw = FORMATS[self.codec_name].encode(document)
            # The function of an index may tell equal values apart.
            is_exact = not self.versions.has_functions or any(one.needs_function for one in definition.indexes.values())
            raw = self.versions.stored(raw, definition.version, self.decode, is_exact=is_exact)
        except CodecError as error:
            raise self.layout.record_error(primary, str(error)) from error
        if raw is body:
            return new
        return structs.replace(new, raw=raw, is_converted=raw != header_of(self.versions.newest) + body)

    def unknown_fields(self, raw: bytes) -> set[str]:
        """The paths of the stored fields of a record that the record type lacks. Empty for an unreadable record."""
        with suppress(*DECODE_ERRORS, TypeError):
            return {path for path, _ in unknown_values(self.document(raw), self._known(raw))}
        return set()

    def _known(self, raw: bytes) -> Any:
        return FORMATS[self.codec_name].decode(self.codec.encode(self.decode(raw)))

    def _merged(self, body: bytes, old: bytes, history: History) -> bytes:
        """The bytes of a new record with the unknown fields of the old one. Raises CodecError."""
        if (form := FORMATS.get(self.codec_name)) is None:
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
        plain, removed = self.codec.decode(body), history.removed_by(self.stored_type)

        def may_erase(path: str, value: object) -> bool:
            return any(fnmatchcase(path, one) for one in removed) or history.is_default(path, value)

        document = with_unknown_fields(stored, known, new, (typed, plain), may_erase) if self._keeps_unknown else new
        lost = {path for path, value in erased(stored, known, document, new) if not history.is_default(path, value)}
        self._log_once("%s erases values of fields that its record type lacks (%s)", lost)
        if document == new:
            return body
        try:
            record = self.codec.decode(merged := form.encode(document))
        except CodecError as error:
            text = f"the write would erase fields that the record type refuses ({error})"
            raise CodecError(f"{text}: update the program, or pass unknown_fields='drop' to the table") from error
        # A field that the type reads under another name is not unknown. Some types differ in each read anyway.
        if difference(plain, record, data_fields) and not difference(plain, self.codec.decode(body), data_fields):
            return body
        text = "%s keeps stored fields that its record type lacks (%s): if obsolete, pass unknown_fields='drop'"
        self._log_once(text, {path for path, _ in unknown_values(document, new)})
        return merged

    def _log_once(self, text: str, fields: set[str]) -> None:
        logged = self._logged_fields.setdefault(text, set())
        if new := sorted(fields - logged)[: max(0, LOGGED_FIELDS_MAX - len(logged))]:
            logged.update(new)
            log.warning(text, subject(self.layout.name), ", ".join(new))


def described(key: bytes) -> str | None:
    """A stored key of a table in the text of an error. None: tables write no such key."""
    table, _, rest = key[len(TABLES) :].decode("latin-1").partition("/")
    if not is_name(table):
        return None
    if key == (layout := Layout(table)).definition:
        return f"the definition of {subject(table)}"
    if local := layout.record_place.index_of(key):
        return f"the value {shown(LocalPlace(layout.records, local).value(key))!r} in {subject(table, local)}"
    if rest.startswith("r/"):
        return f"the record {shown(rest[2:].encode('latin-1'))!r} of {subject(table)}"
    index, _, value = rest[2:].partition("/")
    if rest.startswith("i/") and is_name(index):
        return f"the value {shown(value.encode('latin-1'))!r} in {subject(table, index)}"
    return None


KEY_DESCRIPTIONS[TABLES] = described
