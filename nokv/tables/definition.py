"""What a table stores besides its records: the layout of its keys, its definition and annex, and positions of builds.

This is a stored format, whose keys docs/architecture/tables.md lists. A version of NoKV that does not know a field or a
state of a definition refuses the table, because it could not maintain the indexes. To keep older clients working, a
definition omits the fields that have their default values. Information that a client may safely ignore is stored under
a separate key, the *annex*.
"""

import re
from collections.abc import Callable, Mapping
from operator import itemgetter
from typing import Any, Final, Literal, NamedTuple, Self

import msgspec
from msgspec import Struct, structs

from nokv.client.errors import KEY_DESCRIPTIONS, CodecError, UsageError
from nokv.client.key_range import KeyRange, successor
from nokv.tables.errors import RecordError, TableError, subject
from nokv.tables.history import History
from nokv.tables.placement import LocalPlace, Place, RecordPlace
from nokv.tables.values import shown

TABLES: Final = b"_table/"
"""The prefix of all keys of all tables."""
PERMANENT: Final = b"\x00"
EXPIRING: Final = b"\x01"
"""The first byte of the value of an index entry. The primary key follows. The byte says whether the entry expires. A
writer uses the byte to skip an unchanged entry, which it may do only if neither the old nor the new entry expires.
"""
PRIMARY_OFFSET: Final = 1
"""The position of the primary key in the value of an index entry."""
primary_in: Final[Callable[[bytes], bytes]] = itemgetter(slice(PRIMARY_OFFSET, None))
"""Returns the encoded primary key in the value of an index entry, or b"" for b"". Lookups call this for each entry, so
it is an `itemgetter`, which is faster than a Python function."""

DROPPED_MAX: Final = 16
"""The most definitions that `Annex.dropped` keeps for one index name."""
DECODE_ERRORS: Final = (ValueError, RecursionError, msgspec.DecodeError)


class Format(NamedTuple):
    """Converts between bytes and a record without its type. `decode` raises DECODE_ERRORS."""

    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]


FORMATS: Final[Mapping[str, Format]] = {
    "json": Format(msgspec.json.encode, msgspec.json.decode),
    "msgpack": Format(msgspec.msgpack.encode, msgspec.msgpack.decode),
}
"""The format for each codec name that a definition may store, except "other"."""

_NAME: Final = re.compile(r"[A-Za-z0-9_.-]{1,64}")
_LOCAL: Final = "/local"
_FUNCTION: Final = "/function"

IndexState = Literal["building", "ready", "dropping"]
"""Writers maintain an index that is building or ready. Lookups need an index that is ready."""
CodecName = Literal["json", "msgpack", "other"]
Constant = str | int | float | bool | None
Tag = str | int


class IndexDefinition(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A stored index. Without `fields`, a function computes its values."""

    fields: tuple[str, ...]
    unique: bool
    version: int
    state: IndexState
    descending: tuple[int, ...] = ()
    """The positions of the columns that are in descending order."""
    each: str | bool = False
    """The list field whose elements have entries. It is True if the index function returns a list."""
    where: dict[str, Constant] | bool = False
    """Only records with these field values have entries. It is True if a function selects the records."""
    local: bool = False
    """Whether the entries lie beside the records of their partition; see placement.py."""
    then_function: bool = False
    """Whether the index is ordered by its `fields` first, and then by the result of a function."""

    @property
    def has_function(self) -> bool:
        """Whether a function computes the last columns, so that their number is not known."""
        return not self.fields or self.then_function

    @property
    def needs_function(self) -> bool:
        """Whether only a program that declares the index can compute its entries."""
        return not self.fields or self.then_function or self.where is True

    @property
    def has_one_entry(self) -> bool:
        """Whether each record has exactly one entry."""
        return not self.each and not self.where

    @property
    def is_flat(self) -> bool:
        """Whether a tuple in the only field is stored as several columns, as clients of 0.3 do it."""
        return len(self.fields) == 1 and self.has_one_entry and not self.descending and not self.then_function

    @property
    def constants(self) -> Mapping[str, Constant]:
        """The fields and values of `where`."""
        return self.where if isinstance(self.where, dict) else {}

    @property
    def used_fields(self) -> dict[str, str | bool]:
        """Maps every field that the index reads to the option `each`, or to False if only `where` uses the field."""
        return dict.fromkeys(self.constants, False) | dict.fromkeys(self.fields, self.each)

    @property
    def attributes(self) -> set[str]:
        """All names in the paths of `used_fields`."""
        return {step for field in self.used_fields for step in field.split(".")}

    def renamed(self, name_of: Callable[[str], str]) -> Self:
        """The same index with other names of its fields."""
        each = name_of(self.each) if isinstance(self.each, str) else self.each
        where = {name_of(field): value for field, value in self.constants.items()} or self.where
        return structs.replace(self, fields=tuple(map(name_of, self.fields)), each=each, where=where)

    def in_state(self, state: IndexState) -> Self:
        """The same index in another state."""
        return structs.replace(self, state=state)

    def describe(self, compared_with: IndexDefinition | None = None) -> str:
        """Describe the index for a message, without its state.

        The text says "global" only if `compared_with` is a local index.
        """
        place = "local " if self.local else "global " if compared_with and compared_with.local else ""
        fields = [f"{field} descending" if at in self.descending else field for at, field in enumerate(self.fields)]
        sources = [*fields, "a function"] if self.has_function else fields
        in_result = [at - len(fields) for at in self.descending if at >= len(fields)]
        where = " and ".join(f"{field} = {value!r}" for field, value in self.constants.items())
        parts = {
            f"{place}{'unique ' * self.unique}on {', '.join(sources)}": True,
            f"descending at {in_result}": in_result,
            f"for each element{'' if self.has_function else f' of {self.each}'}": self.each,
            f"where {where or 'a function is true'}": self.where,
            f"version {self.version}": self.version,
        }
        return ", ".join(text for text, applies in parts.items() if applies)


class Definition(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A stored table. `key` has the fields of the primary key. All fields have the names of the table's `version`."""

    key: tuple[str, ...]
    codec: CodecName
    indexes: dict[str, IndexDefinition]
    state: Literal["ready", "dropping"]
    created_ts: int
    """When the table or its newest index was created.

    If an index is dropped and created again, this timestamp makes the stored bytes differ, so that writers discard
    their caches. `Trial.recorded` also raises it to make programs read the history again.
    """
    version: int = 1
    """The lowest record version that programs may write. `migrate` raises it before it converts the records."""
    oldest: int = 1
    """The lowest version that a stored record may have. `migrate` raises it after it has converted all records."""

    @property
    def maintained(self) -> dict[str, IndexDefinition]:
        """The indexes that are building or ready."""
        return {name: index for name, index in self.indexes.items() if index.state != "dropping"}

    def with_index(self, name: str, index: IndexDefinition | None) -> Self:
        """The definition with this index, or without an index of this name."""
        others = {other: kept for other, kept in self.indexes.items() if other != name}
        return structs.replace(self, indexes=others if index is None else {**self.indexes, name: index})

    def encode(self) -> bytes:
        """The stored bytes."""
        return msgspec.json.encode(self)


class StoredField(Struct, frozen=True, omit_defaults=True):
    """Describes a field of the primary key or of an index, so that programs can read it without the record type.

    The description comes from the program that has created the table or the index. Later releases add `defaults`.
    """

    types: tuple[str, ...] = ()
    """The declared types, by the names of `values.type_name`."""
    read_as: str = ""
    """The name of the class to convert the stored value to, or "stored" if the value needs no conversion.

    It is empty if the value can only be obtained by decoding the record with its record type.
    """
    defaults: dict[int, Any] = {}
    """The defaults for records that lack a part of the field's path.

    For "address.city", the key 0 has the default of `address`, and the key 1 has the default of `city`.
    """
    path: str = ""
    path_read_as: str = ""
    """For a field with an alias, `path` is its stored name, and `path_read_as` replaces `read_as`.

    Clients that ignore `path` then see an empty `read_as`, and do not read the field under the wrong name.
    """
    tag_field: str = ""
    kinds: tuple[Tag, ...] = ()
    """If the record type is a tagged union, `kinds` has the tags of the Structs that have this field.

    `tag_field` is the name under which a record stores its tag. See records/kinds.py.
    """

    def is_absent_from(self, document: Mapping[str, object]) -> bool:
        """Whether a stored record belongs to a Struct of the tagged union that does not have this field."""
        return bool(self.kinds) and self.tag_field in document and document[self.tag_field] not in self.kinds

    def without_kinds(self) -> Self:
        """A copy without `kinds`, for comparing releases: adding a Struct to the union changes no indexed value."""
        return structs.replace(self, tag_field="", kinds=())

    def readable(self) -> Self:
        """The field with `read_as` filled in, for a reader that knows about aliases and uses `path`."""
        return structs.replace(self, read_as=self.read_as or self.path_read_as)


class Annex(Struct, frozen=True, omit_defaults=True):
    """Stored facts about a table that older clients may ignore. The annex changes only together with the definition."""

    fields: dict[str, StoredField] = {}
    dropped: dict[str, list[IndexDefinition]] = {}
    """The indexes that `create` does not add again, by their names."""

    def field(self, name: str) -> StoredField:
        """The description of a field. It is empty if a client of 0.3 has added the index."""
        return self.fields.get(name, StoredField())

    def after_drop(self, name: str, index: IndexDefinition) -> Self:
        """The annex that remembers the drop of an index."""
        others = [other for other in self.dropped.get(name, ()) if other != index]
        return structs.replace(self, dropped=self.dropped | {name: [*others, index][-DROPPED_MAX:]})

    def for_fields_of(self, definition: Definition) -> Self:
        """The annex without the fields that the definition does not use."""
        used = {*definition.key, *(field for index in definition.maintained.values() for field in index.used_fields)}
        return structs.replace(self, fields={name: field for name, field in self.fields.items() if name in used})

    def encode(self) -> bytes:
        """The stored bytes.

        The options `local` and `then_function` of a dropped index are stored as suffixes of its name, because older
        clients refuse unknown fields in an index.
        """
        dropped: dict[str, list[IndexDefinition]] = {}
        for name, indexes in self.dropped.items():
            for index in indexes:
                marked = name + _FUNCTION * index.then_function + _LOCAL * index.local
                dropped.setdefault(marked, []).append(structs.replace(index, local=False, then_function=False))
        return msgspec.json.encode(structs.replace(self, dropped=dropped))

    @classmethod
    def decode(cls, raw: bytes) -> Self:
        """The annex in stored bytes. Raises msgspec.DecodeError."""
        stored = msgspec.json.decode(raw, type=cls)
        dropped = dict[str, list[IndexDefinition]]()
        for marked, indexes in stored.dropped.items():
            name = marked.partition("/")[0]
            for index in indexes:
                whole = structs.replace(index, local=_LOCAL in marked, then_function=_FUNCTION in marked)
                dropped.setdefault(name, []).append(whole)
        return structs.replace(stored, dropped=dropped)


class JobSelection(Struct, frozen=True, array_like=True):
    """The encoded arguments of a job. `call` has the method, the index, the prefix and the values."""

    call: bytes
    start: bytes
    end: bytes


class BuildPosition(Struct, frozen=True):
    """The progress of a build or migration.

    It has handled `records` records, up to the encoded primary key `last`. An `update` or `delete` of a selection uses
    this class too. It counts only the records that it has changed, and stores its arguments in `selection`.
    """

    last: bytes = b""
    records: int = 0
    selection: JobSelection | msgspec.UnsetType = msgspec.UNSET

    @classmethod
    def decode(cls, raw: bytes | None) -> Self:
        """The position in stored bytes. `raw` is None if the build has not begun. Raises CodecError."""
        try:
            return cls() if raw is None else msgspec.json.decode(raw, type=cls)
        except msgspec.DecodeError as error:
            raise CodecError(f"the position of a build or migration cannot be read: {error}") from error

    def encode(self) -> bytes:
        """The stored bytes."""
        return msgspec.json.encode(self)


class Layout:
    """The keys of a table."""

    def __init__(self, name: str) -> None:
        self.name: Final = checked_name("a table", name)
        self.prefix: Final = b"%s%s/" % (TABLES, name.encode())
        self.definition: Final = self.prefix
        """The key of the definition, which is the first key of the table."""
        self.records: Final = self.prefix + b"r/"
        """The prefix of the records, and of the entries of local indexes."""
        self.record_place: Final = RecordPlace(self.records)
        self.annex: Final = self.prefix + b"a"
        self.history: Final = self.prefix + b"H"
        self.migration: Final = self.prefix + b"m"
        """The key of the BuildPosition of `migrate`."""
        self.jobs: Final = self.prefix + b"j/"

    def entries(self, index: str) -> bytes:
        """The prefix of the entries of a global index."""
        return b"%si/%s/" % (self.prefix, checked_name("an index", index).encode())

    def place(self, name: str | None, index: IndexDefinition) -> Place:
        """Where the entries of an index lie, or where the records lie if `name` is None."""
        if name is None:
            return self.record_place
        return LocalPlace(self.records, checked_name("an index", name)) if index.local else Place(self.entries(name))

    def owner_of(self, key: bytes, value: bytes) -> bytes:
        """The encoded primary key of a record, or of the record that an entry names."""
        is_record = key.startswith(self.records) and self.record_place.index_of(key) is None
        return self.record_place.value(key) if is_record else primary_in(value)

    def build_position(self, index: str) -> bytes:
        """The key of the BuildPosition of an index."""
        return b"%sb/%s" % (self.prefix, index.encode())

    def records_after(self, position: BuildPosition) -> KeyRange:
        """The keys of the records that a build or migration has not reached."""
        return self.record_place.range.within(successor(self.records + position.last), b"")

    def job_position(self, job: str) -> bytes:
        """The key of the BuildPosition of an `update` or `delete` of a selection."""
        return self.jobs + checked_name("a job", job).encode()

    def skipped_by(self, job: str) -> bytes:
        """The prefix under which a job lists the records that it has left for a later call (see jobs.py)."""
        return self.job_position(job) + b"/"

    def decoded(self, raw: bytes) -> Definition:
        """The definition in stored bytes. Raises TableError."""
        try:
            return msgspec.json.decode(raw, type=Definition)
        except msgspec.DecodeError as error:
            text = f"has a definition that this version of NoKV cannot read ({error}): upgrade the client"
            raise TableError(text, table=self.name) from error

    def decoded_annex(self, raw: bytes | None) -> Annex:
        """The annex in stored bytes. Tables of 0.3 have none. Raises TableError."""
        try:
            return Annex() if raw is None else Annex.decode(raw)
        except msgspec.DecodeError as error:
            raise TableError(f"has a damaged annex ({error})", table=self.name) from error

    def decoded_history(self, raw: bytes | None) -> History:
        """The history in stored bytes. Tables of 0.3 and 0.4 have none. Raises TableError."""
        try:
            return History.decode(raw or b"{}")
        except msgspec.DecodeError as error:
            raise TableError(f"has a damaged history ({error})", table=self.name) from error

    def record_error(self, primary: bytes, text: str, index: str | None = None) -> RecordError:
        """The error for the record with this encoded primary key."""
        return RecordError(text, table=self.name, index=index, primary_key=shown(primary), key=self.records + primary)

    def usable(self, raw: bytes | None) -> Definition:
        """The definition in stored bytes. Raises TableError unless the table exists."""
        if raw is None:
            raise TableError("does not exist: call create() first", table=self.name, code="no_table")
        definition = self.decoded(raw)
        if definition.state == "dropping":
            raise TableError("is being dropped: drop() or create() completes that", table=self.name, code="no_table")
        return definition


def is_name(text: str) -> bool:
    """Whether a table or an index may have this name."""
    return _NAME.fullmatch(text) is not None


def checked_name(subject: str, name: str) -> str:
    """Check the name of a table or an index. Raises UsageError or TypeError."""
    if not isinstance(name, str):
        raise TypeError(f"the name of {subject} must be a str, not {type(name).__name__}")
    if not is_name(name):
        raise UsageError(f"{name!r:.80} is not a name of {subject}: use 1 to 64 ASCII letters, digits, _, . and -")
    return name


def described(key: bytes) -> str | None:
    """Describe a stored key of a table for an error message.

    Returns None unless the key is a definition, a record or an index entry.
    """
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
