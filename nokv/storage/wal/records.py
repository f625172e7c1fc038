"""The binary format of log records.

Grammar (integers little-endian):

    record  = head payload check
    head    = u32(payload length) u8(kind) u64(region id) u64(sequence) u32(crc32c of the 21 bytes before)
    check   = u32(crc32c of the same 21 bytes and the payload)

    payload of
      ENTRY, MOVED  = u64(term) u64(index) u8(entry type) data
      HARD_STATE    = u64(term) u64(vote) u64(commit)
      CONF_STATE    = msgpack(proto.raft.ConfState)
      COMPACTED     = u64(index) u64(term)
      SNAPSHOT      = u64(index) u64(term) msgpack(proto.raft.ConfState)
      DESTROYED     = nothing
      RECLAIMED     = u64(segment)          (the region id is unused)
      SYNCED        = nothing               (the region id is unused; the sequence is that of another record)

Each entry has its own record, so that it can be read, checked and moved alone. The head has its own checksum, so that
its length is reliable before the payload is read. segments.py needs a reliable length to distinguish a torn tail from a
damaged record.

Sequence numbers rise by one from record to record and are never used again. So a record at a wrong position is noticed.
Only SYNCED records have no number of their own. The values of RecordKind are stored on disk and must not change.
"""

from enum import IntEnum
from struct import Struct as Layout
from struct import error as LayoutError
from typing import Final, NamedTuple

import msgspec
from google_crc32c import extend

from nokv.proto.ids import LogIndex, RegionId, Term
from nokv.proto.raft import ConfState, Entry, EntryType, HardState
from nokv.storage.engine import CorruptionError, InconsistentDataError

HEAD_BYTES: Final = 25
CHECK_BYTES: Final = 4
RECORD_OVERHEAD_BYTES: Final = HEAD_BYTES + CHECK_BYTES
ENTRY_OVERHEAD_BYTES: Final = RECORD_OVERHEAD_BYTES + 17
"""Bytes of an entry's record in addition to its data."""
PAYLOAD_BYTES_MAX: Final = 1 << 30
"""Longest payload. This limit keeps offsets within 32 bits. Entries are far smaller, because the proposer limits their
size."""

_HEAD: Final = Layout("<IBQQ")
_CHECKED_HEAD: Final = Layout("<IBQQI")
_U32: Final = Layout("<I")
_U64: Final = Layout("<Q")
_ENTRY: Final = Layout("<QQB")
_HARD_STATE: Final = Layout("<QQQ")
_BASE: Final = Layout("<QQ")
_pack_head: Final = _HEAD.pack
_pack_u32: Final = _U32.pack
_CONF_STATE_DECODER: Final = msgspec.msgpack.Decoder(ConfState)
_MALFORMED: Final = (LayoutError, ValueError, msgspec.DecodeError)

assert _HEAD.size + 4 == HEAD_BYTES
assert _ENTRY.size == ENTRY_OVERHEAD_BYTES - RECORD_OVERHEAD_BYTES


class RecordKind(IntEnum):
    """Kind of a record. The values are on disks. 0 is unused, so that zeros are never a valid record."""

    ENTRY = 1
    """An entry. It replaces all entries of the group from its index on."""
    MOVED = 2
    """A copy of a live entry whose segment will be removed. It replaces no other entry."""
    HARD_STATE = 3
    """Term, vote and commit."""
    CONF_STATE = 4
    """Membership as of the last configuration entry applied."""
    COMPACTED = 5
    """Entries up to this index are removed. The term of the last removed entry is kept."""
    SNAPSHOT = 6
    """All entries are removed. The log continues after this index, with this membership."""
    DESTROYED = 7
    """The group is removed with all its records."""
    RECLAIMED = 8
    """This segment and all earlier ones have no live records."""
    SYNCED = 9
    """When this record was written, all records up to this sequence number were synced."""


class Head(NamedTuple):
    """The fields of a record's head, after its checksum was verified."""

    payload_bytes: int
    kind: int
    region_id: RegionId
    sequence: int

    @property
    def record_bytes(self) -> int:
        """Length of the whole record."""
        return self.payload_bytes + RECORD_OVERHEAD_BYTES


def encode_record(kind: RecordKind, region_id: RegionId, sequence: int, payload: bytes) -> bytes:
    """The whole record."""
    assert len(payload) <= PAYLOAD_BYTES_MAX
    head = _pack_head(len(payload), kind, region_id, sequence)
    head_crc = extend(0, head)
    return b"".join((head, _pack_u32(head_crc), payload, _pack_u32(extend(head_crc, payload))))


def decode_head(data: bytes, at: int) -> Head | None:
    """The head at an offset; None if its checksum is wrong. REQUIRES: HEAD_BYTES bytes are there."""
    end = at + _HEAD.size
    if _U32.unpack_from(data, end)[0] != extend(0, data[at:end]):
        return None
    return Head._make(_HEAD.unpack_from(data, at))


def read_record(data: bytes, at: int, size: int) -> tuple[Head, bytes] | None:
    """The record at offset `at` in data of `size` bytes; None if it is incomplete or a checksum is wrong.

    It checks the head without `decode_head`, because a start reads hundreds of thousands of records
    (tests/server/storage/bench.py).
    """
    start = at + HEAD_BYTES
    if start > size:
        return None
    payload_bytes, kind, region_id, sequence, head_crc = _CHECKED_HEAD.unpack_from(data, at)
    end = start + payload_bytes
    if extend(0, data[at : start - 4]) != head_crc or end + CHECK_BYTES > size:
        return None
    payload = data[start:end]
    if extend(head_crc, payload) != _U32.unpack_from(data, end)[0]:
        return None
    return Head(payload_bytes, kind, region_id, sequence), payload


# ---- payloads -------------------------------------------------------------------------------------------------------


def encode_entry(entry: Entry) -> bytes:
    """Payload of ENTRY and MOVED."""
    return _ENTRY.pack(entry.term, entry.index, entry.type) + entry.data


def decode_entry(payload: bytes) -> Entry:
    """The entry of a payload that passed its checksum. Raises CorruptionError."""
    try:
        term, index, kind = _ENTRY.unpack_from(payload)
        return Entry(term=term, index=index, type=EntryType(kind), data=payload[_ENTRY.size :])
    except _MALFORMED as error:
        raise _malformed("ENTRY", payload) from error


def decode_entry_id(payload: bytes) -> tuple[Term, LogIndex]:
    """Term and index of an entry's payload. Raises CorruptionError."""
    try:
        term, index, _ = _ENTRY.unpack_from(payload)
    except _MALFORMED as error:
        raise _malformed("ENTRY", payload) from error
    return term, index


def encode_hard_state(state: HardState) -> bytes:
    """Payload of HARD_STATE."""
    return _HARD_STATE.pack(state.term, state.vote, state.commit)


def decode_hard_state(payload: bytes) -> HardState:
    """Decode the payload of HARD_STATE. Raises CorruptionError."""
    try:
        term, vote, commit = _HARD_STATE.unpack(payload)
    except _MALFORMED as error:
        raise _malformed("HARD_STATE", payload) from error
    return HardState(term=term, vote=vote, commit=commit)


def encode_conf_state(state: ConfState) -> bytes:
    """Payload of CONF_STATE."""
    return msgspec.msgpack.encode(state)


def decode_conf_state(payload: bytes) -> ConfState:
    """Decode the payload of CONF_STATE. Raises CorruptionError."""
    try:
        return _CONF_STATE_DECODER.decode(payload)
    except _MALFORMED as error:
        raise _malformed("CONF_STATE", payload) from error


def encode_base(index: LogIndex, term: Term) -> bytes:
    """Payload of COMPACTED."""
    return _BASE.pack(index, term)


def decode_base(payload: bytes) -> tuple[LogIndex, Term]:
    """Decode the payload of COMPACTED. Raises CorruptionError."""
    try:
        index, term = _BASE.unpack(payload)
    except _MALFORMED as error:
        raise _malformed("COMPACTED", payload) from error
    return index, term


def encode_snapshot(index: LogIndex, term: Term, state: ConfState) -> bytes:
    """Payload of SNAPSHOT."""
    return _BASE.pack(index, term) + msgspec.msgpack.encode(state)


def decode_snapshot(payload: bytes) -> tuple[LogIndex, Term, ConfState]:
    """Decode the payload of SNAPSHOT. Raises CorruptionError."""
    index, term = decode_base(payload[: _BASE.size])
    return index, term, decode_conf_state(payload[_BASE.size :])


def encode_segment_number(segment: int) -> bytes:
    """Payload of RECLAIMED."""
    return _U64.pack(segment)


def decode_segment_number(payload: bytes) -> int:
    """Decode the payload of RECLAIMED. Raises CorruptionError."""
    try:
        (segment,) = _U64.unpack(payload)
    except _MALFORMED as error:
        raise _malformed("RECLAIMED", payload) from error
    return int(segment)


def _malformed(kind: str, payload: bytes) -> CorruptionError:
    return InconsistentDataError(f"log record {kind} has a valid checksum but an invalid format: {payload[:64].hex()}")
