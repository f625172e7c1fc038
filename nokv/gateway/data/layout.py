"""The stored keys of the gateway. They are stored data, so nothing here may change.

    name                                    a string: its raw bytes, shared with the Python client
    name MARK                               the Metadata of a collection
    name MARK generation subkey             an element of the collection; each type defines its subkeys
    name FENCE                              never has a value; makes sweeps conflict with restores
    SWEEPS time generation digest           a Sweep: elements to remove from that time on

- All keys of a collection begin with its name. So rights, quotas and backups of a prefix cover it.
- Each change of a collection writes its metadata. So a transaction depends on no element, only on the metadata.
- A new collection has a new generation. So deleting the metadata deletes the collection.
- A string hides a collection of the same name. The Python client and gateways of version 0.3 can write such a string.
"""

from enum import StrEnum
from hashlib import blake2b
from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.gateway_keys import GENERATION_BYTES as GENERATION_BYTES
from nokv.proto.gateway_keys import MARK as MARK
from nokv.proto.gateway_keys import NAME_BYTES_MAX as NAME_BYTES_MAX
from nokv.proto.gateway_keys import RECORDS as RECORDS
from nokv.proto.gateway_keys import SWEEPS as SWEEPS

SUBKEY_BYTES_MAX: Final = 130
"""With a name and MARK, these two fill the longest key of the store."""
END: Final = b"\xff"
"""All subkeys and generations are below this."""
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
    """The record itself has no TTL, which would move with each write."""
    sweep_ms: int = 0
    """The time of the collection's Sweep. It is never after `expire_ms`."""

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
decode_metadata: Final = msgspec.msgpack.Decoder(Metadata).decode
decode_sweep: Final = msgspec.msgpack.Decoder(Sweep).decode


def sweeps_at(due_ms: int) -> bytes:
    """The prefix of the sweeps that are due at this time."""
    return SWEEPS + due_ms.to_bytes(8)


def stored_keys(name: bytes) -> tuple[bytes, ...]:
    """The keys of which one changes whenever the value of a name changes."""
    return (name, name + MARK) if len(name) <= NAME_BYTES_MAX else (name,)


def shortened(member: bytes) -> bytes:
    """A member or field in a form that fits into a subkey. It keeps their order, except among long ones whose first
    PLAIN_BYTES_MAX bytes are equal."""
    if len(member) <= PLAIN_BYTES_MAX:
        return member
    return member[:PLAIN_BYTES_MAX] + blake2b(member, digest_size=DIGEST_BYTES).digest()
