"""Log reclamation removes the oldest segments of the log. Compaction only makes records obsolete; disk space is freed
only by removing a whole segment. One lagging or idle group must not prevent the removal of segments that all groups
share. So the few live records in the oldest segment are copied to the end of the log.

- A segment is removed only after the copies of its live records, and a RECLAIMED record for it, are durable.
- Segments are removed in order, one at a time.
- One call copies a bounded number of bytes. It waits for the disk only to remove one file name.
- The owner compacts nothing above the applied index of the last checkpoint.

After a crash during a reclamation, the log may have some records twice, and the later copy counts. It may also
still have a segment that a RECLAIMED record marks as unneeded. Opening the log removes such a segment.
"""

from typing import Final

from nokv.proto.ids import RegionId
from nokv.storage.wal.groups import GroupIndex
from nokv.storage.wal.log import Wal
from nokv.storage.wal.records import (
    RecordKind,
    encode_base,
    encode_conf_state,
    encode_entry,
    encode_hard_state,
    encode_segment_number,
)

COPY_BYTES: Final = 4 << 20
"""Most bytes that one call copies (but at least one record): a few milliseconds."""
RECORD_COST_BYTES: Final = 16 << 10
"""Each copied record counts as at least this many bytes of COPY_BYTES: small records take about 30 µs too, and there
may be tens of thousands."""
LIVE_SHARE_MAX: Final = 4
"""The oldest segment is reclaimed when less than 1 / LIVE_SHARE_MAX of its bytes are live, so that copying costs
little."""
GARBAGE_SHARE_MIN: Final = 2
"""The oldest segment is also reclaimed when less than 1 / GARBAGE_SHARE_MIN of the whole log is live. Otherwise one
group that is compacted late could make the log grow without bound."""


class LogReclaimer:
    """Frees the disk space of one log. Call `step` regularly, between flushes."""

    __slots__ = ("_reclaimed", "_wal", "unfinished")

    def __init__(self, wal: Wal) -> None:
        self._wal = wal
        # The oldest segment once it has a RECLAIMED record, and the log position at which that record is durable.
        self._reclaimed: tuple[int, int] | None = None
        self.unfinished = False
        """Whether there is more to do: call `step` again soon."""

    def step(self, *, copy_bytes: int = COPY_BYTES) -> int:
        """Do a bounded part of the work. Returns the bytes of disk space that were freed. The next flush writes the
        records that this call appends.

        Raises:
            CorruptionError: a live record in the oldest segment can no longer be read.
            StorageError: the disk failed.
        """
        freed = self.drop_reclaimed()
        if self._reclaimed is not None:
            return 0  # the RECLAIMED record is still being synced
        oldest = self._oldest()
        self.unfinished = False
        if oldest is not None and self._worth_emptying(oldest):
            self.unfinished = True
            self._copy_out(oldest, copy_bytes)
            if not self._wal.table.uses[oldest].pins:
                self._mark_reclaimed(oldest)
                self._reclaimed = (oldest, self._wal.position)
        return freed

    def replace_all_segments(self) -> None:
        """Copy all live records to new segments, and remove all present ones. This call waits for the disk, and no
        other sync may run.

        Votes and the other small records are written from memory, and so are cached entries. So this call removes all
        damage, unless an uncached live entry has it.

        Raises:
            CorruptionError: a live entry cannot be read. No segment was removed.
            StorageError: the disk failed or is full.
        """
        wal = self._wal
        last = wal.end_segment()
        segments = sorted(segment for segment in wal.table.uses if segment <= last)
        for segment in segments:
            while wal.table.uses[segment].pins:
                self._copy_out(segment, COPY_BYTES)
                wal.flush()

        self._mark_reclaimed(last)
        wal.flush()
        wal.sync()
        self._reclaimed = None
        for segment in segments:
            wal.drop_segment(segment)

    def _mark_reclaimed(self, segment: int) -> None:
        self._wal.append(RecordKind.RECLAIMED, RegionId(0), encode_segment_number(segment))
        self._wal.reclaimed = segment

    def drop_reclaimed(self) -> int:
        """Remove the segment whose RECLAIMED record is durable, if there is one. Returns its size in bytes.

        Raises:
            StorageError: the disk failed.
        """
        if self._reclaimed is None or self._wal.durable_position < self._reclaimed[1]:
            return 0
        segment, _ = self._reclaimed
        self._reclaimed = None
        return self._wal.drop_segment(segment)

    def _oldest(self) -> int | None:
        """The oldest segment, unless it is still being written."""
        oldest = min(self._wal.table.uses)
        return oldest if oldest < self._wal.file_segment else None

    def _worth_emptying(self, segment: int) -> bool:
        uses = self._wal.table.uses
        use = uses[segment]
        if use.live_bytes * LIVE_SHARE_MAX < use.size_bytes:
            return True
        live_bytes = sum(use.live_bytes for use in uses.values())
        return live_bytes * GARBAGE_SHARE_MIN < sum(use.size_bytes for use in uses.values())

    def _copy_out(self, segment: int, copy_bytes: int) -> None:
        """Copy live records of a segment to the end of the log, within the budget."""
        for region_id in sorted(self._wal.table.uses[segment].pins):
            group = self._wal.groups[region_id]
            copy_bytes -= self._copy_small_state(group, segment)
            for index in group.entries_in(segment):
                if copy_bytes <= 0:
                    return
                old = group.place(index)
                if index in group.cached:
                    payload = encode_entry(group.cached[index])
                else:
                    payload = self._wal.payload(old, self._wal.read(old.segment, old.offset, old.length), 0)
                group.move(index, self._wal.append(RecordKind.MOVED, region_id, payload))
                copy_bytes -= max(old.length, RECORD_COST_BYTES)

    def _copy_small_state(self, group: GroupIndex, segment: int) -> int:
        """Write hard state, conf state and base again if they are in the segment. Returns the number of bytes."""
        append = self._wal.append
        region_id = group.region_id
        written = 0
        place = group.hard_state_place
        if place is not None and place.segment == segment:
            place = append(RecordKind.HARD_STATE, region_id, encode_hard_state(group.hard_state))
            group.set_hard_state(group.hard_state, place)
            written += place.length
        place = group.conf_state_place
        if place is not None and place.segment == segment:
            place = append(RecordKind.CONF_STATE, region_id, encode_conf_state(group.conf_state))
            group.set_conf_state(group.conf_state, place)
            written += place.length
        place = group.base_place
        if place is not None and place.segment == segment:
            place = append(RecordKind.COMPACTED, region_id, encode_base(group.base_index, group.base_term))
            group.drop_to(group.base_index, group.base_term, place)
            written += place.length
        return written
