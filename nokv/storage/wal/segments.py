"""The segment files of the log, and how a torn tail is distinguished from damage. After a crash, the last segment may
end with a record that was written only partly. Such a torn tail is not damage. Any other record with a wrong checksum
may have been acknowledged, and cutting it off would lose data.

Grammar (integers little-endian):

    file name = "wal-" 16 digits of the segment number, from 1
    file      = header record*
    header    = "NOKVWAL\\n" u32(format) u64(segment) u64(sequence of the first record) u32(crc32c of what precedes)

A segment is synced completely before the next one gets its first record. So only the last one can be torn. The header
is synced before the first record is written.

After a crash, the file usually has only the first part of the data that was not synced. The file either ends there, or
continues with zeros because the file system had already recorded its new length. These zeros begin at the end of the
last synced write or at the boundary of a sector. So a bad record at the end counts as torn if

- fewer bytes follow than a head has, or
- its head is valid and the file ends before the record does, or
- only zeros follow, either from its first byte or from a sector boundary within it.

A flipped bit cannot make a complete record look like this: the head's checksum protects the length, the record ends
with a checksum that is not zero, and a head of zeros has a wrong checksum.

Sectors may also be written in another order. This leaves a *hole*: zeros, followed by later data. A disk that has lost
synced data looks the same. Therefore each write of the log says how far the log was synced at that time (SYNCED). A
record with a hole is torn if no later SYNCED record covers it. Format 1 has no SYNCED records, so there a record with a
hole counts as damaged. A record whose own data contain a whole sector of zeros seems to have a hole. So a flipped bit
in such a record counts as damage only after a later write has added a SYNCED record that covers it.
"""

from collections.abc import Iterator
from functools import lru_cache
from struct import Struct as Layout
from typing import Final

from google_crc32c import extend

from nokv.proto.ids import RegionId
from nokv.storage.disk import SECTOR_BYTES
from nokv.storage.engine import REJOIN_REMEDY, LogDamageError, OtherVersionError, without_remedy
from nokv.storage.wal.records import (
    HEAD_BYTES,
    RECORD_OVERHEAD_BYTES,
    Head,
    RecordKind,
    decode_head,
    encode_record,
    read_record,
)

LOG_FORMAT: Final = 2
SILENT_FORMAT: Final = 1
"""The format without SYNCED records. It is still read; new records go to a new segment."""
MAGIC: Final = b"NOKVWAL\n"
SEGMENT_HEADER_BYTES: Final = 32
NAME_PREFIX: Final = "wal-"
FIND_BYTES_MAX: Final = 1 << 20
"""Bytes after a bad record that are searched for a valid one. The result only makes the error message clearer."""

_HEADER: Final = Layout("<8sIQQ")
_U32: Final = Layout("<I")
_SYNCED_START: Final = encode_record(RecordKind.SYNCED, RegionId(0), 0, b"")[:13]
"""The first bytes of all SYNCED records: length, kind and region id."""

assert _HEADER.size + 4 == SEGMENT_HEADER_BYTES

_WARNING: Final = "acknowledged writes may be lost: do not edit the file"
REMEDY: Final = f"{_WARNING}; {REJOIN_REMEDY}"


@lru_cache(maxsize=16)  # each write and sync of the log needs the name
def segment_name(segment: int) -> str:
    """File name of a segment."""
    return f"{NAME_PREFIX}{segment:016d}"


def segment_number(name: str) -> int | None:
    """The segment of a file name, None for other files."""
    digits = name.removeprefix(NAME_PREFIX)
    if name.startswith(NAME_PREFIX) and len(digits) == 16 and digits.isascii() and digits.isdigit():
        return int(digits)
    return None


def encode_header(segment: int, sequence: int) -> bytes:
    """The header of a new segment. `sequence` is the sequence number of its first record."""
    fields = _HEADER.pack(MAGIC, LOG_FORMAT, segment, sequence)
    return fields + _U32.pack(extend(0, fields))


def damage(segment: int, offset: int, what: str) -> LogDamageError:
    """The error for a damaged segment: position, fault and remedy."""
    return LogDamageError(f"log segment {segment_name(segment)} offset {offset}: {what}; {REMEDY}")


def describe_damage(error: LogDamageError) -> str:
    """The position and the fault, without the warning and the remedy, which a replaced log does not need."""
    return without_remedy(error).removesuffix(f"; {_WARNING}")


class SegmentScan:
    """Reads the records of one segment in order.

    Args:
        segment: its number.
        data: the whole file.
        last: whether it is the log's last segment, which alone may be torn.

    Raises (here and while iterating):
        CorruptionError: it is damaged.
        OtherVersionError: another version of the program wrote it.
    """

    __slots__ = ("data", "end", "last", "segment", "sequence", "tells_synced", "torn_bytes")

    def __init__(self, segment: int, data: bytes, *, last: bool) -> None:
        # Fields that never change.
        self.segment = segment
        self.data = data
        self.last = last
        # Offset and sequence number of the next record. After the scan, `end` is the end of the valid records.
        self.end = SEGMENT_HEADER_BYTES
        self.sequence = 0
        self.torn_bytes = 0
        self.tells_synced = False
        self._read_header()

    @property
    def headless(self) -> bool:
        """Whether a crash left the file without a complete header, and so without any record."""
        return self.sequence == 0

    def _read_header(self) -> None:
        data = self.data
        if self.last and (len(data) < SEGMENT_HEADER_BYTES or not any(data)):
            self.end = 0
            self.torn_bytes = len(data)
            return
        if len(data) < SEGMENT_HEADER_BYTES:
            raise damage(self.segment, 0, "the file ends within its header, and later segments exist")
        magic, version, segment, sequence = _HEADER.unpack_from(data)
        if _U32.unpack_from(data, _HEADER.size)[0] != extend(0, data[: _HEADER.size]):
            raise damage(self.segment, 0, "the header fails its checksum")
        if magic != MAGIC or segment != self.segment or sequence == 0:
            raise damage(
                self.segment, 0, f"the header is wrong: magic {magic!r}, segment {segment}, first record {sequence}"
            )
        if version not in (SILENT_FORMAT, LOG_FORMAT):
            read = f"this program reads {SILENT_FORMAT} and {LOG_FORMAT}; use a matching nokv"
            raise OtherVersionError(f"{segment_name(self.segment)} has log format {version}, {read}")
        self.sequence = sequence
        self.tells_synced = version != SILENT_FORMAT

    def __iter__(self) -> Iterator[tuple[Head, bytes, int, int]]:
        """Head, payload, offset and length of each record. Afterwards `end` and `torn_bytes` are set."""
        if self.headless:
            return
        data = self.data
        synced = int(RecordKind.SYNCED)
        size = len(data)
        at = self.end
        while at < size and (found := read_record(data, at, size)) is not None:
            head, payload = found
            length = len(payload) + RECORD_OVERHEAD_BYTES
            counts = head.kind != synced
            if counts and head.sequence != self.sequence:
                raise damage(self.segment, at, f"found record {head.sequence} instead of record {self.sequence}")
            yield head, payload, at, length
            self.sequence += counts
            self.end = at = at + length
        if at < size:
            self._check_tail()

    def _check_tail(self) -> None:
        """Accept the data from `end` on as torn, or raise."""
        if not self.last:
            raise damage(self.segment, self.end, "a record fails its checksum, and later segments exist")
        if not is_torn(self.data, self.end) and not self._was_never_synced():
            found = find_record(self.data, self.end + 1)
            behind = (
                "a crash cannot explain the damage" if found is None else f"a valid record follows at offset {found}"
            )
            raise damage(self.segment, self.end, f"a record fails its checksum, and {behind}")
        self.torn_bytes = len(self.data) - self.end

    def _was_never_synced(self) -> bool:
        """Whether a crash can explain the hole in the bad record at `end`."""
        if not self.tells_synced or not has_hole(self.data, self.end):
            return False
        return synced_behind(self.data, self.end) < self.sequence


def is_torn(data: bytes, start: int) -> bool:
    """Whether a crash can explain the data from `start` to the end of the file. No valid record begins at `start`."""
    size = len(data)
    if size - start < HEAD_BYTES:
        return True
    head = decode_head(data, start)
    end = size + 1 if head is None else start + head.record_bytes
    if head is not None and end > size:
        return True
    zeros_from = start + len(data[start:].rstrip(b"\0"))
    if zeros_from == start:
        return True
    boundary = -(-zeros_from // SECTOR_BYTES) * SECTOR_BYTES
    # `boundary` is the first sector boundary from which only zeros follow. The bytes before it were written, so the bad
    # record is torn only if it extends beyond `boundary`.
    reaches = start + HEAD_BYTES if head is None else end
    return boundary < size and boundary < reaches


def has_hole(data: bytes, start: int) -> bool:
    """Whether the bad record at `start` has a sector that was not written. Such a sector has only zeros, either from
    its start or from the record's first byte (where the last synced write ended). REQUIRES: the file does not end
    within the record."""
    head = decode_head(data, start)
    boundary = start + SECTOR_BYTES - start % SECTOR_BYTES
    if head is None and not any(data[start:boundary]):
        return True
    end = start + (HEAD_BYTES if head is None else head.record_bytes)
    return any(not any(data[at : at + SECTOR_BYTES]) for at in range(boundary, end, SECTOR_BYTES))


def synced_behind(data: bytes, start: int) -> int:
    """The sequence number up to which the log was synced, according to SYNCED records after `start`; 0 if there are
    none."""
    synced = 0
    at = start
    last = len(data) - RECORD_OVERHEAD_BYTES
    while 0 <= (at := data.find(_SYNCED_START, at + 1)) <= last:
        if (found := read_record(data, at, len(data))) is not None:
            synced = max(synced, found[0].sequence)
    return synced


def find_record(data: bytes, start: int) -> int | None:
    """Offset of the first valid record at or soon after `start`, None if there is none."""
    for at in range(start, min(len(data) - RECORD_OVERHEAD_BYTES + 1, start + FIND_BYTES_MAX)):
        if read_record(data, at, len(data)) is not None:
            return at
    return None
