"""What a table stores besides its records: the layout of its keys, its definition, and the positions of builds.

This is a stored format, which docs/tables.md describes. A version that does not know a field or a state of a definition
refuses the table, because it could not maintain the indexes.
"""

import re
from collections.abc import Callable, Mapping
from typing import Final, Literal, Self

import msgspec
from msgspec import Struct, structs

from nokv.client.errors import CodecError, UsageError
from nokv.tables.errors import TableError

TABLES: Final = b"_table/"
"""The prefix of all keys of all tables."""
PERMANENT: Final = b"\x00"
EXPIRING: Final = b"\x01"
"""The first byte of the value of an index entry. The primary key follows. With this byte, a writer knows whether it has
to write an entry again although the record keeps its index value."""

DECODERS: Final[Mapping[str, Callable[[bytes], object]]] = {
    "json": msgspec.json.decode,
    "msgpack": msgspec.msgpack.decode,
}
"""Decode a record without its type, by the codec of the definition."""

_NAME: Final = re.compile(r"[A-Za-z0-9_.-]{1,64}")

IndexState = Literal["building", "ready", "dropping"]
"""Writers maintain an index that is building or ready. Lookups need an index that is ready."""
CodecName = Literal["json", "msgpack", "other"]


class IndexDefinition(Struct, frozen=True, forbid_unknown_fields=True):
    """A stored index. Without `fields`, a function computes its values."""

    fields: tuple[str, ...]
    unique: bool
    version: int
    state: IndexState

    def in_state(self, state: IndexState) -> Self:
        """The same index in another state."""
        return structs.replace(self, state=state)

    def describe(self) -> str:
        """Everything but the state, for people."""
        source = ", ".join(self.fields) or "a function"
        return f"{'unique ' if self.unique else ''}on {source}{f', version {self.version}' if self.version else ''}"


class Definition(Struct, frozen=True, forbid_unknown_fields=True):
    """A stored table. `key`: the fields of the primary key."""

    key: tuple[str, ...]
    codec: CodecName
    indexes: dict[str, IndexDefinition]
    state: Literal["ready", "dropping"]
    created_ts: int
    """When the table or its newest index was created. It shows writers that an index was dropped and created again."""

    def with_index(self, name: str, index: IndexDefinition | None) -> Self:
        """The definition with this index, or without an index of this name."""
        others = {other: kept for other, kept in self.indexes.items() if other != name}
        return structs.replace(self, indexes=others if index is None else {**self.indexes, name: index})

    def encode(self) -> bytes:
        """The stored bytes."""
        return msgspec.json.encode(self)


class BuildPosition(Struct, frozen=True):
    """How far an index is built: up to the encoded primary key `last`, which is the record number `records`."""

    last: bytes = b""
    records: int = 0

    @classmethod
    def decode(cls, raw: bytes | None) -> Self:
        """The position in stored bytes. None: the build has not begun. Raises CodecError."""
        try:
            return cls() if raw is None else msgspec.json.decode(raw, type=cls)
        except msgspec.DecodeError as error:
            raise CodecError(f"the position of the build of an index cannot be read: {error}") from error

    def encode(self) -> bytes:
        """The stored bytes."""
        return msgspec.json.encode(self)


class Layout:
    """The keys of a table."""

    def __init__(self, name: str) -> None:
        self.name: Final = checked_name("a table", name)
        self.definition: Final = b"%s%s/" % (TABLES, name.encode())
        """The key of the definition, and the prefix of all other keys."""
        self.records: Final = self.definition + b"r/"
        """The prefix of the records."""

    def entries(self, index: str) -> bytes:
        """The prefix of the entries of an index."""
        return b"%si/%s/" % (self.definition, checked_name("an index", index).encode())

    def build_position(self, index: str) -> bytes:
        """The key of the BuildPosition of an index."""
        return b"%sb/%s" % (self.definition, index.encode())

    def decoded(self, raw: bytes) -> Definition:
        """The definition in stored bytes. Raises TableError."""
        try:
            return msgspec.json.decode(raw, type=Definition)
        except msgspec.DecodeError as error:
            text = f"has a definition that this version of NoKV cannot read ({error}): upgrade the client"
            raise TableError(text, table=self.name) from error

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
