"""The stored keys of the gateway. They are stored data, so nothing here may change.

    name                                    a string: its raw bytes, shared with the Python client
    name MARK                               the Metadata of a collection
    name MARK generation subkey             an element of the collection; each type defines its subkeys
    name FENCE                              never has a value; makes sweeps conflict with restores
    SWEEPS time generation digest           a Sweep: elements to remove from that time on

- All keys of a collection begin with its name. So permissions, quotas and backups of a prefix cover it.
- Each change of a collection writes its metadata. So a transaction depends on no element, only on the metadata.
- A new collection has a new random *generation*, so it never sees the elements of an earlier collection of its name.
  Deleting the metadata is therefore enough to delete a collection.
- A string hides a collection of the same name. The Python client and gateways of version 0.3 can write such a string.

Data format 5 adds forms for what does not fit these keys and values:

- A long name is replaced by its *stem*, which has its first HEAD_BYTES and a digest. The metadata has the rest of the
  name.
- A large element has chunks (chunks.py).
- A string whose name, value or expiry time does not fit is *boxed*: a collection of Kind.STRING with one element.
  From format 6 on, a *placeholder* value is stored under its name. The box counts as deleted once another client has
  overwritten or deleted the placeholder.
"""

from base64 import b64encode
from enum import StrEnum
from hashlib import blake2b
from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.gateway_keys import GENERATION_BYTES as GENERATION_BYTES
from nokv.proto.gateway_keys import MARK as MARK
from nokv.proto.gateway_keys import NAME_BYTES_MAX as NAME_BYTES_MAX
from nokv.proto.gateway_keys import PLACEHOLDER, STEM, STEM_DIGEST_BYTES
from nokv.proto.gateway_keys import RECORDS as RECORDS
from nokv.proto.gateway_keys import SWEEPS as SWEEPS
from nokv.proto.region import KEY_BYTES_MAX as KEY_BYTES_MAX

SUBKEY_BYTES_MAX: Final = 129
"""The longest subkey. Together with a stem, MARK and a generation, it fills the longest key of the store."""
HEAD_BYTES: Final = NAME_BYTES_MAX + 1 - len(STEM) - STEM_DIGEST_BYTES
"""All stored keys of a name begin with this many of its bytes."""
LONG_NAME_BYTES_MAX: Final = (8 << 10) + 8
"""The longest name, which is 8 KiB plus the prefix of a database. The length is limited because each change of a
collection writes the name again."""
LARGE_VALUE_BYTES_MAX: Final = 17 << 20
"""The largest value, which has space for the longest argument and the names of its fields.

Commands hold whole values in memory.
"""
BOXED: Final = b"v"
"""The subkey of the value of a boxed string. `Metadata.state` of the box holds the size of the value."""
PLACEHOLDER_TAG: Final = b"\3"
"""The first byte of the generation of a box with a placeholder. Other generations begin with 1."""
END: Final = b"\xff"
"""All subkeys and generations sort below this byte, so it serves as the end of ranges."""
PLAIN_BYTES_MAX: Final = 80
DIGEST_BYTES: Final = 20


class Kind(StrEnum):
    """The types of values, as TYPE names them."""

    STRING = "string"
    HASH = "hash"
    LIST = "list"
    SET = "set"
    ZSET = "zset"
    STREAM = "stream"


class Metadata(Struct, array_like=True, frozen=True):
    """The record of a collection. Times are milliseconds since 1970 on the oracle's clock, and 0 means never."""

    kind: Kind
    generation: bytes
    version: int = 0
    """Counts the commits that have changed the collection."""
    length: int = 0
    state: bytes = b""
    """Whatever else the type needs, such as the position of the first element of a list."""
    expire_ms: int = 0
    """When the collection expires. The stored record has no TTL, because a TTL would start again with each write."""
    sweep_ms: int = 0
    """When the Sweep for the collection's expiry is due. If the collection expires, this time is never after
    `expire_ms`."""
    rest: bytes = b""
    """The bytes of a long name after HEAD_BYTES."""
    has_chunks: bool = False
    """Whether an element of this generation has ever had chunks."""

    def stem(self, name: bytes) -> bytes:
        """What precedes MARK in the keys of this collection. `name` may be the stem already."""
        return _stem(name, self.rest) if self.rest else name

    def name(self, stem: bytes) -> bytes:
        """The inverse of `stem`."""
        return stem[:HEAD_BYTES] + self.rest if self.rest else stem

    @property
    def placeholder(self) -> bytes | None:
        """The value that must be stored under the name for this box to exist, or None if there is no such condition."""
        return PLACEHOLDER + self.generation if self.generation.startswith(PLACEHOLDER_TAG) else None

    def record(self) -> bytes:
        """The stored form.

        A collection that needs the fields of format 5 is stored as Kind.STRING, with its real kind and these fields
        inside `state`. So a gateway of version 0.4 keeps them, and replies WRONGTYPE instead of returning pointers to
        chunks.
        """
        kind = self.kind
        state = self.state
        if self.rest or self.has_chunks or kind is Kind.STRING:
            kind, state = Kind.STRING, encode((kind, state, self.rest, self.has_chunks))
        return encode((kind, self.generation, self.version, self.length, state, self.expire_ms, self.sweep_ms))

    def has_expired(self, now_ms: int) -> bool:
        """Whether the collection counts as deleted."""
        return 0 < self.expire_ms <= now_ms


class Sweep(Struct, array_like=True, frozen=True):
    """Elements with `start <= subkey < end` that are to be removed, unless their collection uses them."""

    name: bytes
    generation: bytes
    start: bytes = b""
    end: bytes = END

    def key(self, due_ms: int) -> bytes:
        """The key of this record."""
        return sweeps_at(due_ms) + self.generation + blake2b(encode(self), digest_size=8).digest()


encode: Final = msgspec.msgpack.Encoder().encode
_decode_record: Final = msgspec.msgpack.Decoder(Metadata).decode
_decode_state: Final = msgspec.msgpack.Decoder(tuple[Kind, bytes, bytes, bool]).decode
decode_sweep: Final = msgspec.msgpack.Decoder(Sweep).decode


def decode_metadata(record: bytes) -> Metadata:
    """The inverse of `Metadata.record`."""
    if (metadata := _decode_record(record)).kind is not Kind.STRING:
        return metadata
    kind, state, rest, has_chunks = _decode_state(metadata.state)
    return msgspec.structs.replace(metadata, kind=kind, state=state, rest=rest, has_chunks=has_chunks)


def sweeps_at(due_ms: int) -> bytes:
    """The prefix of the sweeps that are due at this time."""
    return SWEEPS + due_ms.to_bytes(8)


def stored_keys(name: bytes) -> tuple[bytes, bytes]:
    """The keys of the string and of the metadata of a name.

    If the name is too long for a key, the first result is a key that never has a value.
    """
    if len(name) <= NAME_BYTES_MAX:
        return name, name + MARK
    key = _stem(name, name[HEAD_BYTES:]) + MARK
    return name if len(name) <= KEY_BYTES_MAX else key + b"\2", key


def _stem(name: bytes, rest: bytes) -> bytes:
    return name[:HEAD_BYTES] + STEM + b64encode(blake2b(rest).digest())[:STEM_DIGEST_BYTES]


def shortened(member: bytes) -> bytes:
    """A member or field in a form that fits into a subkey. It keeps their order, except among long ones whose first
    PLAIN_BYTES_MAX bytes are equal."""
    if len(member) <= PLAIN_BYTES_MAX:
        return member
    return member[:PLAIN_BYTES_MAX] + blake2b(member, digest_size=DIGEST_BYTES).digest()
