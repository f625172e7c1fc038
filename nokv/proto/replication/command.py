"""The format of the data of a Raft log entry. One entry contains the commands of many clients as the bytes that they
sent, so nothing is encoded twice. An entry also names its proposer, so that a replica recognises its own entries.

Grammar (integers big-endian)::

    data     := b""                         the empty entry that a new leader appends
              | COMMANDS origin command+    client writes of one pass of the loop
              | COMPACT origin index u64    all replicas have applied the log up to here: it may be truncated
              | CONTROL origin body         msgpack control.ControlCommand, group 0 only
              | ADMIN origin body           msgpack region_changes.AdminCommand: a split or a step of a merge
    origin   := incarnation u64             of the proposing replica, random for each start
                sequence    u64             of the proposal within that incarnation, from 1
                version     u64             region epoch with which the proposal was checked
                conf_ver    u64
                ts_limit    u64             highest commit timestamp that a blind write of this entry may get
    command  := commit_ts u64               assigned by the leader, 0 if the kind needs none
                frame                       as in nokv.proto.frame

(incarnation, sequence) is never used twice. So a replica never mistakes an entry of another replica, or of its own
earlier process, for a current one. The markers are on disks and must not change.
"""

from collections.abc import Iterator, Sequence
from struct import Struct
from typing import Final

from nokv.proto.frame import HEADER, HEADER_BYTES, Frame
from nokv.proto.ids import LogIndex, Ts
from nokv.proto.replication.origin import Origin as Origin

COMMANDS: Final = 0x01
COMPACT: Final = 0x02
CONTROL: Final = 0x03
ADMIN: Final = 0x04

ORIGIN: Final = Struct(">BQQQQQ")
COMMIT_TS: Final = Struct(">Q")
ORIGIN_BYTES: Final = ORIGIN.size
COMMAND_OVERHEAD_BYTES: Final = COMMIT_TS.size


class EntryError(ValueError):
    """The data of a committed entry does not follow the grammar. An entry with invalid data is refused at apply, and
    the group continues."""


def encode_commands(origin: Origin, commands: Sequence[tuple[int, bytes]]) -> bytes:
    """The data of an entry from (commit_ts, frame bytes) pairs."""
    parts = [encode_origin(origin)]
    for commit_ts, frame in commands:
        parts.append(COMMIT_TS.pack(commit_ts))
        parts.append(frame)
    return b"".join(parts)


def encode_origin(origin: Origin) -> bytes:
    """The bytes before the commands, or before the body of a control or admin command."""
    return ORIGIN.pack(
        origin.marker, origin.incarnation, origin.sequence, origin.version, origin.conf_ver, origin.ts_limit
    )


def encode_index(index: LogIndex) -> bytes:
    """The body of a COMPACT entry: the log may be truncated up to `index`."""
    return COMMIT_TS.pack(index)


def compact_index_of(data: bytes) -> LogIndex:
    """The index in a COMPACT entry.

    Raises:
        EntryError: the entry has a wrong length.
    """
    if len(data) != ORIGIN_BYTES + COMMIT_TS.size:
        raise EntryError(f"the COMPACT entry has {len(data)} bytes instead of {ORIGIN_BYTES + COMMIT_TS.size}")
    return LogIndex(COMMIT_TS.unpack_from(data, ORIGIN_BYTES)[0])


def decode_origin(data: bytes) -> Origin:
    """The origin of a non-empty entry.

    Raises:
        EntryError: the entry is too short, or its marker is unknown.
    """
    if len(data) < ORIGIN_BYTES:
        raise EntryError(f"the entry has {len(data)} bytes, but its origin needs {ORIGIN_BYTES}")
    marker, incarnation, sequence, version, conf_ver, ts_limit = ORIGIN.unpack_from(data)
    if marker not in (COMMANDS, COMPACT, CONTROL, ADMIN):
        raise EntryError(f"unknown marker {marker:#x}")
    return Origin(marker, incarnation, sequence, version, conf_ver, ts_limit)


def commands_of(data: bytes) -> Iterator[tuple[Ts, Frame]]:
    """The (commit_ts, frame) pairs after the origin of a COMMANDS entry.

    Raises:
        EntryError: a command is cut short.
    """
    at = ORIGIN_BYTES
    size = len(data)
    while at < size:
        start = at + COMMAND_OVERHEAD_BYTES
        if size - start < HEADER_BYTES:
            raise EntryError(f"the command at offset {at} is cut short")
        (commit_ts,) = COMMIT_TS.unpack_from(data, at)
        _magic, _version, kind, trace, body_bytes, deadline_ms, request_id, region_id = HEADER.unpack_from(data, start)
        at = start + HEADER_BYTES + body_bytes
        if at > size:
            raise EntryError(f"the command's body of {body_bytes} bytes is cut short")
        yield commit_ts, Frame(data, start, at, kind, deadline_ms, request_id, region_id, trace)
