"""Reads the intact records of a damaged log, for a backup. A node must never use the result, because it may lack votes
and entries that the node has promised to keep.

The log continues after a damaged record, because the record may be obsolete or belong to another group. The sequence
numbers show whether records were lost. If the head of a lost record is intact, only its group is affected.

- A group's entries end before the first missing entry that is not applied.
- A lost record may have replaced entries that were not committed. They stay only if the group's next entry has their
  term.
- The end of a group's log is known again once a later entry of the group is intact.
- Only a file that ends within its last record counts as torn. Zeros at the end may replace acknowledged records.
"""

import errno
import os
import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.proto.ids import LogIndex, RegionId, Term
from nokv.proto.raft import Entry, HardState
from nokv.storage.disk import raise_os_error
from nokv.storage.engine import CorruptionError
from nokv.storage.wal.place import Place
from nokv.storage.wal.records import (
    HEAD_BYTES,
    RECORD_OVERHEAD_BYTES,
    Head,
    RecordKind,
    decode_base,
    decode_entry,
    decode_entry_id,
    decode_hard_state,
    decode_head,
    decode_segment_number,
    decode_snapshot,
    read_record,
)
from nokv.storage.wal.segments import SEGMENT_HEADER_BYTES, SegmentScan, segment_name, segment_number

BLOCK_BYTES: Final = 4096
"""The unit in which a segment is read again after an I/O error."""

_KIND_AT: Final = 4  # the offset of the kind in a head
_KIND: Final = re.compile(b"[%b]" % re.escape(bytes(RecordKind)))
_HARMLESS: Final = frozenset({RecordKind.HARD_STATE, RecordKind.CONF_STATE, RecordKind.RECLAIMED, RecordKind.SYNCED})
"""The kinds of records whose loss hides no entry."""


class SalvagedGroup:
    """The intact records of one group."""

    def __init__(self, *, has_known_end: bool) -> None:
        self.base = (LogIndex(0), Term(0))
        self.hard_state = HardState()
        self.entries: dict[LogIndex, tuple[Term, Place]] = {}
        self.last_possible = LogIndex(0)
        """No entry above this index was written, if `has_known_end` is set."""
        self.has_known_end = has_known_end
        self.has_had_end = False
        """Whether an intact record has shown where the log ended. Earlier records then cannot extend the log."""
        self._replaceable_after: LogIndex | None = None
        """The commit index when a record was lost, if no entry has followed since."""

    def add(self, kind: int, payload: bytes, place: Place) -> None:
        """Replay an intact record."""
        if kind in (RecordKind.ENTRY, RecordKind.MOVED):
            term, index = decode_entry_id(payload)
            if kind == RecordKind.ENTRY:
                self._continue_at(index, term)
            self.entries[index] = (term, place)
            self.last_possible = max(self.last_possible, index)
        elif kind == RecordKind.HARD_STATE:
            self.hard_state = decode_hard_state(payload)
        elif kind == RecordKind.COMPACTED:
            self.base = decode_base(payload)
            self.entries = {index: found for index, found in self.entries.items() if index > self.base[0]}
            self.last_possible = max(self.last_possible, self.base[0])
        elif kind == RecordKind.SNAPSHOT:
            self.base = decode_snapshot(payload)[:2]
            self.entries = {}
            self._ends_at(self.base[0])

    def _continue_at(self, index: LogIndex, term: Term) -> None:
        """Drop the entries that a new entry replaces, and those that a lost record may have replaced."""
        kept = index - 1
        previous = self.entries.get(LogIndex(kept))
        if self._replaceable_after is not None and (previous is None or previous[0] != term):
            kept = min(kept, self._replaceable_after)
        if kept < self.last_possible:
            self.entries = {other: found for other, found in self.entries.items() if other <= kept}
        self._ends_at(index)

    def _ends_at(self, index: LogIndex) -> None:
        self.last_possible = index
        self.has_known_end = True
        self.has_had_end = True
        self._replaceable_after = None

    def lose(self, kind: int | None) -> None:
        """Note a lost record that may belong to this group. `kind` is None if it is unknown."""
        if kind == RecordKind.ENTRY and self.last_possible:
            self.last_possible = LogIndex(self.last_possible + 1)
        else:
            self.has_known_end = False
        if self._replaceable_after is None:
            self._replaceable_after = self.hard_state.commit


class SalvagedLog:
    """The intact records of the log in a directory.

    Raises:
        OtherVersionError: another version of the program wrote the log.
        StorageError: the file system failed in another way than with an unreadable block.
    """

    def __init__(self, directory: Path) -> None:
        self._directory: Final = directory
        self.findings: Final[list[str]] = []
        """One line for each damage."""
        self._has_unknown_loss = False
        self.groups: Final = defaultdict[RegionId, SalvagedGroup](
            lambda: SalvagedGroup(has_known_end=not self._has_unknown_loss)
        )
        self._sequence = 0
        """The sequence number of the next record, or 0 if it is unknown."""
        self._reclaimed = 0

        segments = self._segments()
        for segment in segments:
            self._read_segment(segment, is_last=segment == segments[-1])
        if not segments or segments[0] > self._reclaimed + 1:
            self.findings.append(f"{directory / segment_name(self._reclaimed + 1)} is missing")
            self._has_unknown_loss = True
            for group in self.groups.values():
                group.has_known_end &= group.has_had_end

    def entries(self, region_id: RegionId, after: LogIndex) -> Iterator[Entry]:
        """The entries of a group that follow an index without a gap."""
        places = self.groups[region_id].entries
        index = LogIndex(after + 1)
        while index in places:
            place = places[index][1]
            data = _read(self._directory / segment_name(place.segment), place.offset, place.length)
            record = read_record(data, 0, len(data))
            if record is None:
                return
            yield decode_entry(record[1])
            index = LogIndex(index + 1)

    def _segments(self) -> list[int]:
        try:
            names = os.listdir(self._directory)
        except FileNotFoundError:
            return []
        except OSError as error:
            raise_os_error(error, f"listing {self._directory}")
        return sorted(number for number in map(segment_number, names) if number is not None)

    def _read_segment(self, segment: int, *, is_last: bool) -> None:
        path = self._directory / segment_name(segment)
        data = _read(path, 0, path.stat().st_size)
        if is_last and len(data) <= SEGMENT_HEADER_BYTES and not any(data):
            return  # a crash has interrupted the creation of the file
        try:
            self._advance(SegmentScan(segment, data, last=False).sequence, path)
        except CorruptionError:
            self.findings.append(f"{path} is damaged: its header is wrong")

        at = SEGMENT_HEADER_BYTES
        while at < len(data):
            record = read_record(data, at, len(data))
            if record is not None and self._is_next(record[0]):
                self._add(*record, Place(segment, at, record[0].record_bytes))
                at += record[0].record_bytes
            elif is_last and _ends_within_record(data, at):
                return
            else:
                at = self._skip_damage(path, data, at, is_last=is_last)

    def _is_next(self, head: Head) -> bool:
        return head.kind == RecordKind.SYNCED or self._sequence in (0, head.sequence)

    def _add(self, head: Head, payload: bytes, place: Place) -> None:
        if head.kind == RecordKind.SYNCED:
            return
        self._sequence = head.sequence + 1
        if head.kind == RecordKind.RECLAIMED:
            self._reclaimed = decode_segment_number(payload)
        elif head.kind == RecordKind.DESTROYED:
            self.groups[head.region_id] = SalvagedGroup(has_known_end=True)
        else:
            self.groups[head.region_id].add(head.kind, payload, place)

    def _skip_damage(self, path: Path, data: bytes, at: int, *, is_last: bool) -> int:
        """Note the loss of the record at an offset. Returns the offset at which the segment continues."""
        self.findings.append(f"{path} is damaged: the record at offset {at} is unreadable")
        head = decode_head(data, at) if at + HEAD_BYTES <= len(data) else None
        if head is not None and head.kind != RecordKind.SYNCED and self._is_next(head):
            self._sequence = head.sequence + 1
            if head.kind not in _HARMLESS:
                self.groups[head.region_id].lose(head.kind)
            return at + head.record_bytes

        found = self._find_record(data, at)
        if not self._sequence or (found is None and is_last):
            self._lose_unknown()
        if found is None:
            return len(data)  # the header of the next segment shows how many records were lost
        self._advance(found[1].sequence, path)
        return found[0]

    def _find_record(self, data: bytes, start: int) -> tuple[int, Head] | None:
        """The first record from `start` on whose sequence number fits its place. A value may contain other records."""
        for match in _KIND.finditer(data, start + _KIND_AT):
            at = match.start() - _KIND_AT
            record = read_record(data, at, len(data))
            if record is None or record[0].kind == RecordKind.SYNCED:
                continue
            skipped_max = (at - start) // RECORD_OVERHEAD_BYTES
            if not self._sequence or 0 <= record[0].sequence - self._sequence <= skipped_max:
                return at, record[0]
        return None

    def _advance(self, sequence: int, path: Path) -> None:
        """Continue with a sequence number. The records that it skips are lost."""
        if self._sequence not in (0, sequence):
            self.findings.append(f"{path} continues with record {sequence} instead of record {self._sequence}")
            self._lose_unknown()
        self._sequence = sequence

    def _lose_unknown(self) -> None:
        self._has_unknown_loss = True
        for group in self.groups.values():
            group.lose(None)


def _ends_within_record(data: bytes, at: int) -> bool:
    if len(data) - at < HEAD_BYTES:
        return True
    head = decode_head(data, at)
    return head is not None and at + head.record_bytes > len(data)


def _read(path: Path, offset: int, size_bytes: int) -> bytes:
    """A part of a file. Blocks that the disk cannot read are filled with 0xFF, which is never a valid record."""
    try:
        with open(path, "rb", buffering=0) as file:
            with suppress(OSError):
                if len(data := os.pread(file.fileno(), size_bytes, offset)) == size_bytes:
                    return data
            end = offset + size_bytes
            blocks = range(offset, end, BLOCK_BYTES)
            return b"".join(_read_block(file.fileno(), at, min(BLOCK_BYTES, end - at)) for at in blocks)
    except OSError as error:
        raise_os_error(error, f"reading {path}")


def _read_block(fd: int, offset: int, size_bytes: int) -> bytes:
    try:
        return os.pread(fd, size_bytes, offset).ljust(size_bytes, b"\xff")
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return b"\xff" * size_bytes
