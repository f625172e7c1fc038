"""Converts between the records of a program and their stored bytes.

It wraps the program's codec. In addition, it encodes the primary key, applies the migrations, and preserves stored
fields that the record type lacks.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import is_dataclass
from fnmatch import fnmatchcase
from functools import cached_property
from typing import Any, Final, cast

from msgspec import Struct, structs

from nokv.client.errors import CodecError
from nokv.client.spaces.codecs import Codec, Json, Msgpack, round_trip_of
from nokv.client.spaces.conversions import data_fields
from nokv.client.spaces.round_trip import difference, parts
from nokv.tables import inference, values
from nokv.tables.definition import DECODE_ERRORS, FORMATS, CodecName, Definition, IndexDefinition, Layout
from nokv.tables.errors import TableError, call_program, log, subject
from nokv.tables.history import History, StoredType
from nokv.tables.records.field_types import lacks
from nokv.tables.records.fields import Fields, MissingFieldError, store_default
from nokv.tables.records.stored_types import Description
from nokv.tables.records.unknown_fields import may_lose_fields, unknown_values, with_unknown_fields
from nokv.tables.records.versions import Versions, header_of
from nokv.tables.values import shown

Pinned = Sequence[tuple[list[str], dict[int, Any]]]
"""The path and the defaults of each field that every write stores; see `History.pinned` and `disputed`."""

type Captured[R] = tuple[R, Any, bytes, R]
"""An object of the program, its primary key and its bytes at one moment, and the object decoded from these bytes."""

NO_HISTORY: Final = History()
LOGGED_FIELDS_MAX: Final = 100
"""The most names of kept fields that a table logs. Their paths may contain any number of keys of dicts."""


class Record[R](Struct, frozen=True):
    """A record with its encoded primary key, its stored bytes, and the object that these bytes are decoded to."""

    primary: bytes
    raw: bytes
    typed: R


class NewRecord[R](Record[R], frozen=True):
    """A record to write.

    Its index entries are computed from `typed`, not from `given`. A later writer has only the stored bytes, and must
    compute the same entries in order to remove them.
    """

    given: R
    """The object that the program has passed to the write."""
    body: bytes
    """The result of the program's codec, from which `typed` was decoded."""
    is_converted: bool = False
    """Whether `raw` has another version or more fields than `body`."""


class PrimaryKey[K]:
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


class RecordCodec[K, R]:
    """The codec of the stored records of one table."""

    def __init__(
        self, layout: Layout, codec: Codec[R], key: PrimaryKey[K], versions: Versions, *, keeps_unknown: bool
    ) -> None:
        # Constant
        self._layout = layout
        self._codec = codec
        self._codec_name = name_of(codec)
        self.record_type = getattr(codec, "kind", Any)
        self._key = key
        self._versions = versions
        self._key_fields = Fields(key.fields)
        self._round_trip = round_trip_of(codec)
        self._keeps_unknown = keeps_unknown

        # Volatile
        self._logged_fields: set[str] = set()

    @cached_property
    def description(self) -> Description:
        """The fields and classes of the record type."""
        return Description(self.record_type, inference.may_vary)

    @cached_property
    def stored_type(self) -> StoredType:
        """The record type, for the history."""
        return StoredType(self._versions.newest, self.description.fields, self.description.root, self._versions.steps)

    @cached_property
    def _has_dataclasses(self) -> bool:
        return any(map(is_dataclass, self.description.classes))

    def encode(self, record: R) -> bytes:
        """See Codec. The bytes have the program's own version."""
        return self._versions.stored(self._codec.encode(record), self._versions.newest)

    def decode(self, raw: bytes) -> R:
        """See Codec."""
        return call_program(self._codec.decode, self._versions.upgraded(raw))

    def typed(self, primary: bytes, raw: bytes) -> R:
        """The record in stored bytes. Raises RecordError."""
        try:
            body = self._versions.upgraded(raw)
            if self._versions.has_undeclared_functions:
                inference.check_repeatable(self._versions, raw, body)
            return call_program(self._codec.decode, body)
        except CodecError as error:
            raise self._layout.record_error(primary, str(error)) from error

    def decoded(self, primary: bytes, raw: bytes) -> Record[R]:
        """Like `typed`, but for indexers and writers.

        It does not check that the migrations give the same values in each read, because a writer stores their result.
        """
        try:
            return Record(primary, raw, call_program(self._codec.decode, self._versions.upgraded(raw)))
        except CodecError as error:
            raise self._layout.record_error(primary, str(error)) from error

    def to_update(self, primary: bytes, raw: bytes) -> Record[R]:
        """Like `decoded`, for the function of an `update`. A write of the result stores all its defaults."""
        record = self.decoded(primary, raw)
        if self._has_dataclasses:
            _set_defaults(record.typed)
        return record

    def converted(self, primary: bytes, raw: bytes) -> NewRecord[R]:
        """A stored record as `migrate` writes it. Raises RecordError."""
        typed = self.decoded(primary, raw).typed
        try:
            record = self.encoded(typed)
        except (CodecError, TypeError) as error:
            raise self._layout.record_error(primary, str(error)) from error
        if record.primary != primary:
            raise self._layout.record_error(primary, f"the migration changes its key to {self.key_of(typed)!r:.80}")
        return record

    def document(self, raw: bytes) -> Any:
        """A stored record in the program's version, without its type. Raises DECODE_ERRORS or KeyError."""
        return FORMATS[self._codec_name].decode(self._versions.upgraded(raw))

    def key_of(self, record: R) -> Any:
        """The primary key in the fields of a record. Raises TableError."""
        try:
            return values.value_of(self._key_fields.read(record))
        except MissingFieldError as error:
            text = f"needs the field {error.args[0]!r}, which the record type of this program does not have"
            raise TableError(text, table=self._layout.name) from error

    def encoded(self, record: R) -> NewRecord[R]:
        """A record for `to_store`. Raises TypeError, or CodecError if the codec does not keep its primary key."""
        return self.completed(self.captured(record))

    def captured(self, record: R) -> Captured[R]:
        """The first step of `encoded`, which serializes the record. Afterwards the program may change its object."""
        body, stored = self._round_trip(record)
        # A codec may accept another type, such as a dict for a Struct, whose fields cannot be compared.
        given = record if isinstance(record, type(stored)) else stored
        return given, self.key_of(given), body, stored

    def completed(self, captured: Captured[R]) -> NewRecord[R]:
        """The second step of `encoded`, which checks and encodes the primary key."""
        given, given_key, body, stored = captured
        key = self.key_of(stored)
        if not values.are_same([(given_key,)], [(key,)]):
            raise CodecError(f"{subject(self._layout.name)}, primary key: {not_kept(given_key, key)}")
        return NewRecord(self._key.encode(key), body, stored, given, body)

    def was_reused(self, record: NewRecord[R]) -> bool:
        """Whether the program has changed its object since `encoded`, as a generator does that reuses one object."""
        try:
            body, stored = self._round_trip(record.given)
        except CodecError, TypeError:
            return True
        return body != record.body and difference(record.typed, stored) is not None

    def to_store(
        self,
        new: NewRecord[R],
        old: bytes | None,
        definition: Definition,
        pinned: Pinned = (),
        history: History = NO_HISTORY,
    ) -> NewRecord[R]:
        """The record with the bytes that replace the stored bytes `old`. `history` shows which fields it may erase.

        Raises:
            RecordError, TableError: the write would lose data.
        """
        primary = new.primary
        body = new.raw
        if old is not None and (version := self._versions.of(old)[0]) > self._versions.newest:
            text = f"has the record {shown(primary)!r} in version {version}, but this program has"
            raise TableError(f"{text} {self._versions.newest}: update it", table=self._layout.name, code="version")
        try:
            raw = body if old is None else self._merged(body, old, history)
            if pinned:
                document = FORMATS[self._codec_name].decode(raw)
                for steps, defaults in pinned:
                    store_default(document, steps, defaults)
                raw = FORMATS[self._codec_name].encode(document)
            # An index function may distinguish equal values, such as the decimals 1.0 and 1.00. So with such an index,
            # a downgrade must keep the exact form of each value.
            is_exact = not self._versions.has_functions or any(
                one.needs_function for one in definition.indexes.values()
            )
            raw = self._versions.stored(raw, definition.version, self.decode, is_exact=is_exact)
        except CodecError as error:
            raise self._layout.record_error(primary, str(error)) from error
        if raw is body:
            return new
        return structs.replace(new, raw=raw, is_converted=raw != header_of(self._versions.newest) + body)

    def unknown_fields(self, raw: bytes) -> set[str]:
        """The paths of the stored fields of a record that the record type lacks. Empty for an unreadable record."""
        with suppress(*DECODE_ERRORS, TypeError):
            return {path for path, _ in unknown_values(self.document(raw), self.known_fields(raw))}
        return set()

    def known_fields(self, raw: bytes) -> Any:
        """Like `document`, with exactly the fields of the record type."""
        return FORMATS[self._codec_name].decode(self._codec.encode(self.decode(raw)))

    def _merged(self, body: bytes, old: bytes, history: History) -> bytes:
        """The bytes of a new record with the unknown fields of the old one. Raises CodecError."""
        if (form := FORMATS.get(self._codec_name)) is None:
            return body
        try:
            stored = self.document(old)
            new = form.decode(body)
        except DECODE_ERRORS:
            return body
        if not may_lose_fields(stored, new):
            return body
        try:
            known = self.known_fields(old)
            typed = self.decode(old)
        except CodecError, TypeError:  # a newer program may have written a value that this type does not have
            fields = stored.items() if isinstance(stored, dict) else ()
            typed = None
            known = {name: one for name, one in fields if name in new or not lacks(self.record_type, str(name))}
        plain = self._codec.decode(body)
        removed = history.removed_by(self.stored_type)

        def may_erase(path: str, value: object) -> bool:
            return any(fnmatchcase(path, one) for one in removed) or history.is_default(path, value)

        document = with_unknown_fields(stored, known, new, (typed, plain), may_erase) if self._keeps_unknown else new
        if document == new:
            return body
        try:
            record = self._codec.decode(merged := form.encode(document))
        except CodecError as error:
            text = f"the write would erase fields that the record type refuses ({error})"
            raise CodecError(f"{text}: update the program, or pass unknown_fields='drop' to the table") from error
        # A field that is really unknown cannot affect the decoded record. If the merged fields do affect it, the record
        # type reads them under an alias, so write the record without them. The second comparison rules out a type that
        # decodes the same bytes differently each time.
        if difference(plain, record, data_fields) and not difference(plain, self._codec.decode(body), data_fields):
            return body
        self._log_kept({path for path, _ in unknown_values(document, new)})
        return merged

    def _log_kept(self, fields: set[str]) -> None:
        logged = self._logged_fields
        if new := sorted(fields - logged)[: max(0, LOGGED_FIELDS_MAX - len(logged))]:
            logged.update(new)
            text = "%s keeps stored fields that its record type lacks (%s): if obsolete, pass unknown_fields='drop'"
            log.warning(text, subject(self._layout.name), ", ".join(new))


def _set_defaults(value: object) -> None:
    """Give decoded dataclasses the attributes that they only inherit from their classes, which msgspec does not
    encode."""
    inner = parts(value) or {}
    if is_dataclass(value) and (own := getattr(value, "__dict__", None)) is not None:
        own |= {
            name: part for name, part in inner.items() if name not in own and getattr(type(value), name, own) is part
        }
    for part in inner.values():
        if type(part) not in (str, int, float):
            _set_defaults(part)


def name_of(codec: object) -> CodecName:
    """The name of a program's codec in the definition."""
    if isinstance(codec, Json):
        return "json"
    return "msgpack" if isinstance(codec, Msgpack) else "other"


def not_kept(before: object, after: object) -> str:
    """The error text for a key or an indexed value that is different after encoding and decoding."""
    return (
        f"{before!r:.80} would be read back as {after!r:.80}, so a lookup would not find it: use a record type that "
        "declares and stores the field, or convert the value first"
    )
