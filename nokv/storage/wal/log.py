"""The write-ahead log: one append-only sequence of segment files for all Raft groups of a worker. A worker serves
hundreds of groups, and one log needs only one write and one sync for all of them in each pass of the loop.

- `append` only buffers; `flush` writes the buffer with one write. The position that `flush` returns is durable after a
  `sync` that began later.
- A record's segment and offset are fixed when it is appended. So the record can be read at once, from the buffer or the
  file.
- After OutOfSpaceError nothing is lost or partly written: the buffer is kept, and `flush` may be repeated. After any
  other failure the log refuses further work, because the state of the disk is unknown.
- A segment is synced before the next one is begun. So only the last one can be torn (segments.py).

Threads: the owner makes all calls, but `sync` may run in another thread at the same time as `append` and `flush`. Only
one `sync` may run at a time. `sync` needs no lock: it reads the flushed position first and then the name of the newest
segment. Everything up to that position is in this segment or in older ones, which are already synced.
"""

from collections.abc import Generator
from itertools import pairwise
from typing import Final, NamedTuple

from nokv.proto.ids import RegionId
from nokv.runtime.fault_sites import site
from nokv.storage.disk import Disk
from nokv.storage.engine import CorruptionError, OtherVersionError, OutOfSpaceError, StorageError
from nokv.storage.wal.check import check_segments
from nokv.storage.wal.entry_cache import EntryCache
from nokv.storage.wal.groups import GroupIndex, GroupReplay, SegmentTable
from nokv.storage.wal.place import Place
from nokv.storage.wal.records import (
    RECORD_OVERHEAD_BYTES,
    Head,
    RecordKind,
    decode_base,
    decode_conf_state,
    decode_entry_id,
    decode_segment_number,
    decode_snapshot,
    encode_record,
    read_record,
)
from nokv.storage.wal.segments import (
    SEGMENT_HEADER_BYTES,
    SegmentScan,
    damage,
    encode_header,
    segment_name,
    segment_number,
)

ENTRY: Final = int(RecordKind.ENTRY)
HARD_STATE: Final = int(RecordKind.HARD_STATE)
"""The kinds of records as plain integers, which are faster to compare than the members of an enum."""

KIB: Final = 1 << 10
MIB: Final = 1 << 20
SEGMENT_BYTES: Final = 64 * MIB
"""Size of a segment: what reclamation frees at a time, and what replay holds in memory."""
SEGMENT_BYTES_MIN: Final = 64 * KIB
"""With smaller segments, directory syncs would take most of the time."""
SEGMENT_BYTES_MAX: Final = 1 << 30
"""Offsets within a segment must fit into 32 bits, even if the last record has the maximum length."""
CACHE_BYTES: Final = 32 * MIB
"""Memory for recent entries."""


class LogStatistics(NamedTuple):
    """Sizes in bytes. `position` and `durable_position` count records since the log was made."""

    segments: int
    log_bytes: int
    live_bytes: int
    unflushed_bytes: int
    cached_bytes: int
    groups: int
    entries: int
    position: int
    durable_position: int


class _Unflushed:
    """Records that wait for the next flush, all for the same segment."""

    __slots__ = ("buffer", "first_offset", "first_sequence", "segment")

    def __init__(self, segment: int, first_offset: int, first_sequence: int) -> None:
        self.segment = segment
        self.first_offset = first_offset
        self.first_sequence = first_sequence
        self.buffer = bytearray()


class Wal:
    """The log of one worker, in its own directory. Opening replays it.

    Args:
        disk: the directory.
        segment_bytes: a segment gets no further record beyond this size; a longer record gets its own segment.
        cache_bytes: see CACHE_BYTES.

    Raises:
        CorruptionError: a record that may have been acknowledged is damaged or missing; nothing was changed.
        OutOfSpaceError, StorageError: the disk failed.
    """

    __slots__ = (
        "_disk",
        "_durable",
        "_failed",
        "_flushed",
        "_segment_bytes",
        "_sequence",
        "_synced",
        "_synced_told",
        "_tail_end",
        "_unflushed",
        "cache",
        "cut_bytes",
        "file_segment",
        "groups",
        "reclaimed",
        "table",
    )

    def __init__(self, disk: Disk, *, segment_bytes: int = SEGMENT_BYTES, cache_bytes: int = CACHE_BYTES) -> None:
        assert SEGMENT_BYTES_MIN <= segment_bytes <= SEGMENT_BYTES_MAX
        # Fields that never change.
        self._disk = disk
        self._segment_bytes = segment_bytes
        # In-memory view of the durable records, for the reclaimer and the groups.
        self.groups: dict[RegionId, GroupIndex] = {}
        self.table = SegmentTable()
        self.reclaimed = 0
        # Bytes of a torn tail that opening has cut off.
        self.cut_bytes = 0
        self.cache = EntryCache(cache_bytes)
        # The first item may belong to the current segment. Each other item needs a new file.
        self._unflushed: list[_Unflushed] = []
        self._tail_end = SEGMENT_HEADER_BYTES
        self.file_segment = 0
        self._sequence = 0
        self._flushed = 0
        self._durable = 0
        self._synced = 0
        self._synced_told = 0
        self._failed = False
        try:
            self._open()
        except CorruptionError as error:
            disk.record_damage(str(error))
            raise

    # ---- writes ----

    def append(self, kind: RecordKind, region_id: RegionId, payload: bytes) -> Place:
        """Buffer a record for the next flush. Returns its future position."""
        length = len(payload) + RECORD_OVERHEAD_BYTES
        waiting = self._unflushed[-1]
        if self._tail_end + length > self._segment_bytes and self._tail_end > SEGMENT_HEADER_BYTES:
            waiting = self._begin_segment(waiting.segment + 1)
        offset = self._tail_end
        self._sequence += 1
        waiting.buffer += encode_record(kind, region_id, self._sequence, payload)
        self._tail_end = offset + length
        return Place(waiting.segment, offset, length)

    def _begin_segment(self, segment: int) -> _Unflushed:
        """Buffer further records for a new segment, whose file `flush` creates."""
        waiting = _Unflushed(segment, SEGMENT_HEADER_BYTES, self._sequence + 1)
        self._unflushed.append(waiting)
        self._tail_end = SEGMENT_HEADER_BYTES
        self.table.add(segment)
        return waiting

    def end_segment(self) -> int:
        """Continue in a new segment. Returns the number of the last one before it."""
        return self._begin_segment(self._unflushed[-1].segment + 1).segment - 1

    def end_obsolete_segment(self, bytes_min: int) -> None:
        """Continue in a new segment if the current one has at least `bytes_min` and few live records. Reclamation frees
        only segments that have ended."""
        use = self.table.uses[self.file_segment]
        if len(self._unflushed) == 1 and use.size_bytes >= max(bytes_min, 4 * use.live_bytes):
            self._begin_segment(self.file_segment + 1)

    @property
    def position(self) -> int:
        """Sequence number of the last record appended."""
        return self._sequence

    @property
    def durable_position(self) -> int:
        """Sequence number up to which records are durable."""
        return self._durable

    @property
    def has_unflushed(self) -> bool:
        """Whether records were appended since the last flush."""
        return self._flushed < self._sequence

    def flush(self) -> int:
        """Write the buffered records. Returns the position that a sync must reach.

        Raises:
            OutOfSpaceError: the disk is full. The buffer is kept; flush again when there is space.
            StorageError: the disk failed; the log refuses further work.
        """
        self._assert_usable()
        self._append_synced()
        try:
            site("wal.flush")
            self._write()
            site("wal.flushed")
        except OutOfSpaceError:
            raise
        except StorageError:
            self._failed = True
            raise
        self._flushed = self._sequence
        return self._flushed

    def _append_synced(self) -> None:
        """Add a SYNCED record, which says how far the log is synced. segments.py needs it to distinguish torn records
        from damage."""
        waiting = self._unflushed[-1]
        synced = self._synced
        room = self._tail_end + RECORD_OVERHEAD_BYTES <= self._segment_bytes
        if waiting.buffer and synced > self._synced_told and room:
            waiting.buffer += encode_record(RecordKind.SYNCED, RegionId(0), synced, b"")
            self._tail_end += RECORD_OVERHEAD_BYTES
            self._synced_told = synced

    def _write(self) -> None:
        waiting = self._unflushed
        while True:
            first = waiting[0]
            if first.segment != self.file_segment:
                self._rotate(first)
            if first.buffer:
                self._disk.append(segment_name(first.segment), first.buffer)
                self.table.uses[first.segment].size_bytes += len(first.buffer)
                first.first_offset += len(first.buffer)
                first.buffer = bytearray()
            if len(waiting) == 1:
                return
            del waiting[0]

    def _rotate(self, first: _Unflushed) -> None:
        """Create the next segment's file durably, after everything in the current one is durable."""
        if self.file_segment:
            self._disk.sync(segment_name(self.file_segment))
        name = segment_name(first.segment)
        self._disk.create(name)
        try:
            self._disk.append(name, encode_header(first.segment, first.first_sequence))
        except OutOfSpaceError:
            self._disk.remove(name)
            raise
        self._disk.sync(name)
        self._disk.sync_directory()
        site("wal.rotate")
        self.table.uses[first.segment].size_bytes = SEGMENT_HEADER_BYTES
        self.file_segment = first.segment

    def sync(self, *, to_disk: bool = True) -> int:
        """Make durable what was flushed before this call. Blocks, and returns the durable position.

        With `to_disk` False (`storage.sync` is off), the data count as durable although they are only in the file
        system's cache. The durable position must still advance, because the reclaimer and other callers wait for it.

        Raises:
            StorageError: the disk failed. Data flushed since the last sync may be lost; the log refuses further work.
        """
        self._assert_usable()
        position = self._flushed
        try:
            site("wal.sync")
            if to_disk:
                self._disk.sync(segment_name(self.file_segment))
                self._synced = position
            site("wal.synced")
        except StorageError:
            self._failed = True
            raise
        self._durable = position
        return position

    def drop_segment(self, segment: int) -> int:
        """Durably remove a segment without live records. Returns its size in bytes. Raises StorageError."""
        use = self.table.uses[segment]
        assert not use.pins
        assert segment != self.file_segment
        site("wal.drop")
        self._disk.remove(segment_name(segment))
        site("wal.dropped")
        # Each removal is synced before the next one, so that a gap in the segment numbers always means lost data.
        self._disk.sync_directory()
        del self.table.uses[segment]
        return use.size_bytes

    def check(self) -> Generator[None]:
        """Verify the files in steps of about a millisecond. Raises CorruptionError."""
        return check_segments(self._disk, self.table)

    def statistics(self) -> LogStatistics:
        """The current sizes and positions of the log."""
        uses = self.table.uses.values()
        return LogStatistics(
            segments=len(uses),
            log_bytes=sum(use.size_bytes for use in uses),
            live_bytes=sum(use.live_bytes for use in uses),
            unflushed_bytes=sum(len(waiting.buffer) for waiting in self._unflushed),
            cached_bytes=self.cache.held_bytes,
            groups=len(self.groups),
            entries=sum(len(group.terms) for group in self.groups.values()),
            position=self._sequence,
            durable_position=self._durable,
        )

    def free_bytes(self) -> int:
        """Free bytes of the file system. Raises StorageError."""
        return self._disk.free_bytes()

    def close(self) -> None:
        """Close the files, without flush or sync: everything acknowledged is already durable."""
        self._failed = True
        self._disk.close()

    def _assert_usable(self) -> None:
        if self._failed:
            raise StorageError("the log has failed; restart the process")

    # ---- groups ----

    def group(self, region_id: RegionId) -> GroupIndex:
        """A group of this log; an empty one if nothing was ever written for it."""
        group = self.groups.get(region_id)
        if group is None:
            group = self.groups[region_id] = GroupIndex(region_id, self.table)
        return group

    def forget(self, region_id: RegionId) -> None:
        """Remove a group after its DESTROYED record was appended."""
        self.groups.pop(region_id).drop_all()

    # ---- reads ----

    def read(self, segment: int, offset: int, length: int) -> bytes:
        """Bytes of appended records, flushed or not. Raises StorageError."""
        for waiting in self._unflushed:
            if waiting.segment == segment and offset + length > waiting.first_offset:
                start = offset - waiting.first_offset
                if start >= 0:
                    return bytes(waiting.buffer[start : start + length])
                return self._disk.read(segment_name(segment), offset, -start) + waiting.buffer[: start + length]
        return self._disk.read(segment_name(segment), offset, length)

    def payload(self, place: Place, data: bytes, at: int) -> bytes:
        """The payload of the record at a position, from data that contain it at offset `at`. Raises CorruptionError."""
        found = read_record(data, at, len(data))
        if found is not None and found[0].record_bytes == place.length:
            return found[1]
        fault = damage(
            place.segment, place.offset, "a record was valid when it was written, and now fails its checksum"
        )
        self._disk.record_damage(str(fault))
        raise fault

    # ---- opening and replay ----

    def _open(self) -> None:
        segments = sorted(number for number in map(segment_number, self._disk.names()) if number is not None)
        for before, after in pairwise(segments):
            if after != before + 1:
                raise damage(before + 1, 0, f"the file is missing between segments {before} and {after}")
        replays: dict[RegionId, GroupReplay] = {}
        scan = self._replay(segments, replays)
        if segments and segments[0] > self.reclaimed + 1:
            raise damage(self.reclaimed + 1, 0, "the file is missing, although it may have live records")
        self.groups = {region_id: replays[region_id].finish(self.table) for region_id in sorted(replays)}
        self._repair(scan)
        self._flushed = self._durable = self._synced = self._sequence

    def _replay(self, segments: list[int], replays: dict[RegionId, GroupReplay]) -> SegmentScan | None:
        """Read all segments without changing a file. Returns the scan of the last one."""
        scan = None
        for segment in segments:
            name = segment_name(segment)
            # The page cache may have data that a failed sync has not written. Only the last two segments can be
            # affected, because older segments were synced before these two were begun.
            if segment in segments[-2:]:
                self._disk.forget_cached(name)
            data = self._disk.read(name, 0, self._disk.size(name))
            scan = SegmentScan(segment, data, last=segment == segments[-1])
            use = self.table.add(segment)
            if not scan.headless and segment != segments[0] and scan.sequence != self._sequence + 1:
                reason = f"the segment begins with record {scan.sequence} instead of {self._sequence + 1}"
                raise damage(segment, 0, f"records are missing: {reason}")
            for head, payload, offset, length in scan:
                self._replay_record(replays, head, payload, Place(segment, offset, length))
            use.size_bytes = scan.end
            if not scan.headless:
                self._sequence = scan.sequence - 1
        return scan

    def _replay_record(self, replays: dict[RegionId, GroupReplay], head: Head, payload: bytes, place: Place) -> None:
        kind = head.kind
        group = replays.get(head.region_id)
        if kind == ENTRY and group is not None:  # nearly all records are ENTRY or HARD_STATE
            term, index = decode_entry_id(payload)
            group.entry(index, term, place)
            return
        if kind == HARD_STATE and group is not None:
            group.hard_state = payload, place
            return
        if kind == RecordKind.SYNCED:
            return
        if kind == RecordKind.RECLAIMED:
            self.reclaimed = decode_segment_number(payload)
            return
        if kind == RecordKind.DESTROYED:
            replays.pop(head.region_id, None)
            return
        if group is None:
            group = replays[head.region_id] = GroupReplay(head.region_id)
        if kind == RecordKind.ENTRY:
            term, index = decode_entry_id(payload)
            group.entry(index, term, place)
        elif kind == RecordKind.MOVED:
            term, index = decode_entry_id(payload)
            group.moved(index, term, place)
        elif kind == RecordKind.HARD_STATE:
            group.hard_state = payload, place
        elif kind == RecordKind.CONF_STATE:
            group.conf_state = (decode_conf_state(payload), place)
        elif kind == RecordKind.COMPACTED:
            group.compacted(*decode_base(payload), place)
        elif kind == RecordKind.SNAPSHOT:
            group.snapshot(*decode_snapshot(payload), place)
        else:
            raise OtherVersionError(
                f"log segment {segment_name(place.segment)} offset {place.offset}: record of kind {kind}, which this "
                "program does not know; use the nokv that wrote the log"
            )

    def _repair(self, scan: SegmentScan | None) -> None:
        """Cut off a torn tail, finish an interrupted reclamation, and find the end of the log."""
        disk = self._disk
        self.cut_bytes = 0 if scan is None else scan.torn_bytes
        if scan is not None and scan.headless:
            disk.remove(segment_name(scan.segment))
            disk.sync_directory()
            del self.table.uses[scan.segment]
        elif scan is not None and scan.torn_bytes:
            disk.truncate(segment_name(scan.segment), scan.end)
        for segment in sorted(self.table.uses):
            if segment <= self.reclaimed:
                self.drop_segment(segment)
        last = max(self.table.uses, default=0)
        if last == 0:
            self._begin_segment(self.reclaimed + 1)
            self._write()
            return
        # The replayed records count as durable from now on. Sync them, because the previous process may not have.
        disk.sync(segment_name(last))
        disk.sync_directory()
        self.file_segment = last
        self._tail_end = self.table.uses[last].size_bytes
        self._unflushed = [_Unflushed(last, self._tail_end, self._sequence + 1)]
        if scan is not None and not scan.tells_synced and not scan.headless:
            # The last segment has format 1, so continue in a new segment. An older program would treat SYNCED records
            # in a segment of format 1 as damage.
            self._begin_segment(last + 1)
