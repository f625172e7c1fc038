"""What a program declares about a table, and how it computes the entries of the indexes that the cluster has stored.

The stored definition decides which indexes exist. A program maintains an index on fields without declaring it. It
cannot write if it lacks the function or a field of a stored index, or if it declares the index differently.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, Generic, NamedTuple, TypeVar, cast, overload

from msgspec import UNSET, DecodeError

from nokv.client.errors import KEY_DESCRIPTIONS, CodecError, LimitError, UsageError
from nokv.client.spaces.codecs import Codec, Json, Msgpack
from nokv.client.spaces.round_trip import difference
from nokv.proto.region import KEY_BYTES_MAX
from nokv.tables import values
from nokv.tables.definition import (
    DECODERS,
    TABLES,
    CodecName,
    Definition,
    IndexDefinition,
    Layout,
    checked_name,
    is_name,
)
from nokv.tables.errors import IndexNotReadyError, TableError, UniqueError, subject
from nokv.tables.field_types import UNKNOWN, FieldTypes, field_types

K = TypeVar("K")
R = TypeVar("R")
R_contra = TypeVar("R_contra", contravariant=True)


class Index(Generic[R_contra]):
    """An index on fields, or on the result of a function of the record.

        Index("email", unique=True)
        Index("address.city", "age")
        Index(lambda user: user.email.lower(), unique=True)

    A function must return the same result for the same record in all programs. A tuple counts as several fields.

    Args:
        unique: no two records may have the same value, unless the value is or contains None.
        version: raise it whenever the function changes, so that programs with the old function cannot write.

    Raises:
        TypeError: the arguments are neither names of fields nor one function.
    """

    @overload
    def __init__(self: "Index[object]", field: str, /, *fields: str, unique: bool = False) -> None: ...
    @overload
    def __init__(
        self, function: Callable[[R_contra], object], /, *, unique: bool = False, version: int = 0
    ) -> None: ...
    def __init__(self, *sources: str | Callable[[Any], object], unique: bool = False, version: int = 0) -> None:
        self.function: Final[Callable[[R_contra], object] | None] = (
            sources[0] if len(sources) == 1 and callable(sources[0]) else None
        )
        fields = _checked_fields("an index", sources) if self.function is None else ()
        if type(version) is not int:
            raise TypeError(f"the version of an index must be an int, not {type(version).__name__}")
        self.definition: Final = IndexDefinition(fields, bool(unique), version, "ready")

    def __repr__(self) -> str:
        return f"<Index {self.definition.describe()}>"


class PrimaryKey(Generic[K]):
    """The codec of the primary keys with these fields."""

    def __init__(self, fields: tuple[str, ...]) -> None:
        self.fields: Final = fields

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
                f"{key!r:.80} cannot be a primary key: use str, bytes, int, UUID, date, datetime, StrEnum, IntEnum, "
                "or several of these"
            )
        return encoded

    def decode(self, data: bytes) -> K:
        """The key."""
        return cast("K", shown(data))


class NewRecord(NamedTuple, Generic[R]):
    """A record to write. `stored` is decoded from `raw`, because later writers compute its entries in this way."""

    primary: bytes
    raw: bytes
    given: R
    stored: R


class Indexer(Generic[R]):
    """Computes the entries of one stored index."""

    def __init__(self, layout: Layout, name: str, index: IndexDefinition, source: Callable[[R], object]) -> None:
        self.name: Final = name
        self.prefix: Final = layout.entries(name)
        self.is_building: Final = index.state == "building"
        self._layout = layout
        self.is_unique: Final = index.unique
        self._source = source
        self._fields = index.fields

    def entry(self, record: R, primary: bytes) -> bytes:
        """The key of the entry of a record with this encoded primary key.

        Raises:
            CodecError: the index does not support the value.
            LimitError: the key would be too long.
            TableError: the record lacks a field.
        """
        columns = values.columns_of(self._source(record))
        try:
            key = self.prefix + values.encode(columns) + values.END
        except (TypeError, CodecError) as error:
            raise CodecError(f"{self._subject(primary)}: {error}") from error
        if not self.is_unique or None in columns:
            key += primary
        if len(key) > KEY_BYTES_MAX:
            limit = LimitError("key_bytes_max", KEY_BYTES_MAX, len(key))
            limit.args = (f"{self._subject(primary)}: the value is too long ({limit}): index a prefix or a hash",)
            raise limit
        return key

    def stable_entry(self, record: R, again: R, primary: bytes) -> bytes:
        """Like `entry`, but raises CodecError unless the same bytes, decoded `again`, have the same entry."""
        if (entry := self.entry(record, primary)) != self.entry(again, primary):
            raise CodecError(
                f"{self._subject(primary)}: the value is different each time that the record is read: if a "
                "default_factory fills a field, store the field by writing the record again, and do not exclude it "
                "from the codec; a function must depend only on the record"
            )
        return entry

    def check_kept(self, given: R, stored: R, primary: bytes) -> None:
        """Raises CodecError if the codec changes the indexed fields, because a lookup would not find the record."""
        if self._fields and not _is_kept(before := self._source(given), after := self._source(stored)):
            raise _not_kept(self._subject(primary), before, after)

    def guess(self, document: object, primary: bytes) -> bytes | None:
        """The probable entry of a record that was decoded without its type."""
        if self._fields and isinstance(document, dict):
            with suppress(CodecError, LimitError, TableError):
                return self.entry(cast("R", document), primary)
        return None

    def duplicate(self, entry: bytes, holder: bytes, primary: bytes) -> UniqueError:
        """The error for a record whose entry belongs to the record `holder`."""
        value, keys = shown(entry[len(self.prefix) :]), (shown(holder), shown(primary))
        return UniqueError(table=self._layout.name, index=self.name, value=value, keys=keys, key=entry)

    def mismatch(self, entry: bytes, primary: bytes) -> TableError:
        """The error for a stored record whose entry is not the one that this program computes."""
        text = (
            f"does not have the record {shown(primary)!r} under the value {shown(entry[len(self.prefix) :])!r} that "
            "this program computes: the function, or the type or default of a field has changed, or the index is "
            "damaged, which check() shows; drop the index and create it again"
        )
        return TableError(text, table=self._layout.name, index=self.name)

    def _subject(self, primary: bytes) -> str:
        return f"{subject(self._layout.name, self.name)}, record {shown(primary)!r}"


class Schema(Generic[K, R]):
    """A table as one program declares it. All views of the table share this object, in any thread."""

    def __init__(self, name: str, codec: Codec[R], key: str | Sequence[str], indexes: Mapping[str, Index[R]]) -> None:
        """Raises UsageError or TypeError if the declaration is invalid."""
        if not hasattr(codec, "encode") or isinstance(codec, type):
            raise TypeError(f"the records need a codec such as nokv.Json(...), not {codec!r:.80}")
        if not isinstance(indexes, Mapping) or not all(isinstance(index, Index) for index in indexes.values()):
            raise TypeError('indexes must map names to indexes, such as {"email": nokv.Index("email")}')

        # Constant
        self.layout: Final = Layout(name)
        self.codec: Final = codec
        self.key: Final = PrimaryKey[K](_checked_fields("the key", key if isinstance(key, list | tuple) else (key,)))
        self.indexes: Final = {checked_name("an index", one): index for one, index in indexes.items()}
        self._key_of = self._reader(self.key.fields, None)

        # Volatile
        self._last: tuple[bytes, Definition] | None = None
        self._last_indexers: tuple[Definition, list[Indexer[R]]] | None = None
        """The last definition that was read, so that it is not decoded for every call."""
        self.verified: Definition | None = None
        """The last definition for which a writer has compared its entries with stored ones."""
        self.types_found: Final[set[tuple[str | None, int, str]]] = set()
        """The index (None: the primary key), position and name of each type that a lookup has found in stored keys."""
        self._field_types: dict[str, FieldTypes] = {}

        for fields in (self.key.fields, *(index.definition.fields for index in indexes.values())):
            if (field := self._lacking(fields)) is not None:
                raise UsageError(f"the record type of {subject(name)} has no field {field!r}")

    @property
    def last_stored(self) -> bytes | None:
        """The stored definition that this object has last accepted."""
        return None if self._last is None else self._last[0]

    @property
    def was_compared(self) -> bool:
        """Whether a stored definition was found to agree with the declaration."""
        return self._last is not None

    def new_definition(self, ts: int) -> Definition:
        """The definition of a new table."""
        indexes = {name: index.definition for name, index in self.indexes.items()}
        return Definition(self.key.fields, self._codec_name(), indexes, "ready", ts)

    def definition(self, raw: bytes | None) -> Definition:
        """The definition in stored bytes.

        Raises:
            TableError: the table does not exist, or it has another primary key or codec.
        """
        last = self._last
        if last is not None and last[0] == raw:
            return last[1]
        stored = self.layout.usable(raw)
        if (stored.key, stored.codec) != (self.key.fields, self._codec_name()):
            text = (
                f"has the key ({', '.join(stored.key)}) and the codec {stored.codec}, but this program declares "
                f"the key ({', '.join(self.key.fields)}) and the codec {self._codec_name()}"
            )
            raise TableError(text, table=self.layout.name)
        assert raw is not None
        self._last = raw, stored
        return stored

    def index(self, definition: Definition, name: str) -> IndexDefinition:
        """An index that is building or ready.

        Raises:
            TableError: there is no such index, or this program declares it differently.
        """
        stored, declared = definition.indexes.get(name), self.indexes.get(name)
        if stored is None or stored.state == "dropping":
            others = ", ".join(other for other, index in definition.indexes.items() if index.state != "dropping")
            remedy = f"the table has {others or 'no index'}" if declared is None else "call create() to build it"
            raise TableError(f"does not exist: {remedy}", table=self.layout.name, index=name, code="no_index")
        if declared is not None and declared.definition != stored.in_state("ready"):
            text = (
                f"is {stored.describe()}, but this program declares it {declared.definition.describe()}: "
                "give the new index another name, or drop the old index"
            )
            raise TableError(text, table=self.layout.name, index=name)
        return stored

    def ready_index(self, definition: Definition, name: str) -> IndexDefinition:
        """An index for a lookup. Raises IndexNotReadyError, or TableError as `index` does."""
        stored = self.index(definition, name)
        if stored.state == "building":
            text = "is not complete: wait for its build, or continue the build with create()"
            raise IndexNotReadyError(text, table=self.layout.name, index=name)
        return stored

    def indexer(self, definition: Definition, name: str) -> Indexer[R]:
        """Raises TableError as `index` does, or if this program cannot compute the values."""
        stored, declared = self.index(definition, name), self.indexes.get(name)
        if stored.fields:
            if (field := self._lacking(stored.fields)) is not None:
                raise self._no_field(field, name)
            return Indexer(self.layout, name, stored, self._reader(stored.fields, name))
        if declared is None or declared.function is None:
            text = "is on a function that this program does not declare: add the index to the program, or drop it"
            raise TableError(text, table=self.layout.name, index=name)
        return Indexer(self.layout, name, stored, declared.function)

    def indexers(self, definition: Definition) -> list[Indexer[R]]:
        """The indexers of all indexes that a writer must maintain. Raises TableError."""
        last = self._last_indexers
        if last is None or last[0] is not definition:
            names = (name for name, index in definition.indexes.items() if index.state != "dropping")
            last = self._last_indexers = definition, [self.indexer(definition, name) for name in names]
        return last[1]

    def encoded(self, record: R) -> NewRecord[R]:
        """A record for a write. Raises TypeError, or CodecError if the codec does not keep its primary key."""
        raw = self.codec.encode(record)
        stored = self.codec.decode(raw)
        # A codec may accept another type, such as a dict for a Struct, whose fields cannot be compared.
        given = record if isinstance(record, type(stored)) else stored
        if not _is_kept(before := self._key_of(given), key := self._key_of(stored)):
            raise _not_kept(f"{subject(self.layout.name)}, primary key", before, key)
        return NewRecord(self.key.encode(cast("K", key)), raw, given, stored)

    def untyped(self, raw: bytes) -> object:
        """A record without its type, or None if it cannot be decoded in this way."""
        with suppress(KeyError, ValueError, DecodeError, RecursionError):
            return DECODERS[self._codec_name()](raw)
        return None

    def checked_types(self, index: str | None, fields: Sequence[str], position: int, column: object) -> FieldTypes:
        """The types of a field of an index or the primary key. Raises TypeError if `column` has another type."""
        if position >= len(fields):
            return UNKNOWN
        field = fields[position]
        if field not in self._field_types:
            self._field_types[field] = field_types(getattr(self.codec, "kind", Any), self._codec_name(), field)
        types, name = self._field_types[field], values.type_name(column)
        if name is not None and name not in types.names:
            raise self.wrong_type(index, fields, position, column, types.names)
        return types

    def wrong_type(
        self, index: str | None, fields: Sequence[str], position: int, column: object, expected: Iterable[str]
    ) -> TypeError:
        """The error for a lookup whose `column` has none of the `expected` types."""
        field = f"the field {fields[position]!r}" if position < len(fields) else "the value"
        return TypeError(
            f"{subject(self.layout.name, index)}: {field} has the type {' or '.join(sorted(expected))}, "
            f"but {column!r:.80} has the type {values.type_name(column)}"
        )

    def decoded(self, primary: bytes, raw: bytes) -> R:
        """The record in stored bytes. Raises CodecError."""
        try:
            return self.codec.decode(raw)
        except ValueError as error:  # includes errors of custom codecs
            raise CodecError(f"{subject(self.layout.name)}, record {shown(primary)!r}: {error}") from error

    def _codec_name(self) -> CodecName:
        return "json" if isinstance(self.codec, Json) else "msgpack" if isinstance(self.codec, Msgpack) else "other"

    def _lacking(self, fields: Sequence[str]) -> str | None:
        """The first field that the record type is known to lack. A stored definition must not make a program read
        the internals of its objects, so no type has a field that begins with two underscores."""
        kind = getattr(self.codec, "kind", None)
        known = {name for base in getattr(kind, "__mro__", ()) for name in getattr(base, "__annotations__", ())}
        for field in fields:
            name = field.partition(".")[0]
            if ".__" in f".{field}" or (known and name not in known and not hasattr(kind, name)):
                return field
        return None

    def _no_field(self, field: str, index: str | None) -> TableError:
        text = f"needs the field {field!r}, which the record type of this program does not have"
        return TableError(text, table=self.layout.name, index=index)

    def _reader(self, fields: Sequence[str], index: str | None) -> Callable[[R], object]:
        """A function that returns the values of fields. A missing key of a dict, and a field of None, are None."""

        def read(found: object, path: list[str]) -> object:
            for name in path:
                if isinstance(found, dict):
                    found = found.get(name)
                elif found is not None and found is not UNSET:
                    try:
                        found = getattr(found, name)
                    except AttributeError as error:
                        raise self._no_field(".".join(path), index) from error
            return None if found is UNSET else found

        paths = [field.split(".") for field in fields]
        if len(paths) == 1:
            return lambda record: read(record, paths[0])
        return lambda record: tuple([read(record, path) for path in paths])


def shown(encoded: bytes) -> object:
    """An encoded primary key or index value, as programs and people see it."""
    return values.value_of(values.decode(encoded))


def described(key: bytes) -> str | None:
    """A stored key of a table in the text of an error. None: tables write no such key."""
    table, _, rest = key[len(TABLES) :].decode("latin-1").partition("/")
    if not is_name(table):
        return None
    with suppress(CodecError):
        if key == Layout(table).definition:
            return f"the definition of {subject(table)}"
        if rest.startswith("r/"):
            return f"the record {shown(rest[2:].encode('latin-1'))!r} of {subject(table)}"
        index, _, value = rest[2:].partition("/")
        if rest.startswith("i/") and is_name(index):
            return f"the value {shown(value.encode('latin-1'))!r} in {subject(table, index)}"
    return None


KEY_DESCRIPTIONS[TABLES] = described


def _is_kept(before: object, after: object) -> bool:
    """Whether a value is the same key after the codec. An unsupported value is left to the error of its encoding."""
    with suppress(TypeError, CodecError):
        return before == after or values.encode([before]) == values.encode([after])
    return True


def _not_kept(owner: str, before: object, after: object) -> CodecError:
    return CodecError(
        f"{owner}: {before!r:.80} would be read back as {after!r:.80}, so a lookup would not find it: use a record "
        "type that declares and stores the field, or convert the value first"
    )


def _checked_fields(owner: str, fields: Sequence[object]) -> tuple[str, ...]:
    if not fields or not all(isinstance(field, str) and all(field.split(".")) for field in fields):
        raise TypeError(f"{owner} takes the names of fields, not {fields!r:.80}")
    return cast("tuple[str, ...]", tuple(fields))
