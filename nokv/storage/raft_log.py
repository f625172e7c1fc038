"""The log of one Raft group, as the Raft core reads it. The core knows terms and indexes, but no files; the worker
writes for many groups at once and syncs once. `RaftLog` connects the core and the worker: it implements the core's
`Storage` and the writes of the group's owner on the log that all groups share (wal/).

- Reads see everything that was appended, flushed or not.
- Every entry that is read from a file has passed its checksum.
- `entries` and `term` of recent entries need no file.
- The owner compacts only up to the applied index of the last checkpoint, because a crash replays the entries after it.
"""

from collections.abc import Callable, Sequence
from typing import Final

from nokv.proto.ids import LogIndex, RegionId, Term
from nokv.proto.raft import ConfState, Entry, HardState, Snapshot, SnapshotMetadata
from nokv.raft.errors import Compacted, SnapshotOutOfDate, SnapshotTemporarilyUnavailable, Unavailable
from nokv.raft.sizes import entry_bytes
from nokv.runtime.fault_sites import site
from nokv.storage.engine import REJOIN_REMEDY, CorruptionError
from nokv.storage.wal.log import Wal
from nokv.storage.wal.records import (
    ENTRY_OVERHEAD_BYTES,
    RecordKind,
    decode_entry,
    encode_base,
    encode_conf_state,
    encode_entry,
    encode_hard_state,
    encode_snapshot,
)

READ_SPAN_BYTES: Final = 1 << 20
"""Most bytes that are read at once for old entries that are close to each other in a segment."""


SnapshotSource = Callable[[], Snapshot]
"""A function that makes the snapshot for a lagging follower. The owner supplies it, because only the owner has the
data. If the function raises SnapshotTemporarilyUnavailable, the core asks again later."""


def no_snapshot() -> Snapshot:
    """The default source, for a group whose owner has not set one."""
    raise SnapshotTemporarilyUnavailable


class RaftLog:
    """The log of one group in the shared log. Writes are durable after the owner's flush and sync.

    Args:
        wal: the worker's log.
        region_id: the group. A group without records has an empty log, which begins at index 1 or with a snapshot.
        snapshot_source: see SnapshotSource; may be set later.
    """

    __slots__ = ("_group", "_wal", "region_id", "snapshot_source")

    def __init__(self, wal: Wal, region_id: RegionId, snapshot_source: SnapshotSource = no_snapshot) -> None:
        self.region_id: Final = region_id
        self.snapshot_source = snapshot_source
        self._wal: Final = wal
        self._group: Final = wal.group(region_id)

    # ---- Raft's Storage ----

    def initial_state(self) -> tuple[HardState, ConfState]:
        """The hard state and the membership that were saved last."""
        return self._group.hard_state, self._group.conf_state

    def first_index(self) -> LogIndex:
        """Index of the first entry that can be read."""
        return LogIndex(self._group.base_index + 1)

    def last_index(self) -> LogIndex:
        """Index of the last entry, or of the base (the last compacted entry) if the log is empty."""
        group = self._group
        return LogIndex(group.base_index + len(group.terms))

    def term(self, index: LogIndex) -> Term:
        """Term of an entry, or of the base (the last compacted entry).

        Raises Compacted below the base, and Unavailable after the last entry.
        """
        group = self._group
        at = index - group.base_index - 1
        if at >= 0:
            if at < len(group.terms):
                return Term(group.terms[at])
            raise Unavailable
        if at == -1:
            return group.base_term
        raise Compacted

    def entries(self, lo: LogIndex, hi: LogIndex, max_bytes: int) -> list[Entry]:
        """Entries lo <= index < hi, as many as fit into max_bytes, but at least one.

        Raises:
            Compacted: `lo` is at or below the base.
            Unavailable: there are no entries.
            CorruptionError: an entry in the file is no longer what was written.
            StorageError: the disk failed.
        """
        group = self._group
        if lo <= group.base_index:
            raise Compacted
        if not group.terms:
            raise Unavailable
        assert lo <= hi <= group.base_index + len(group.terms) + 1
        if hi == lo + 1 and (entry := group.cached.get(lo)) is not None:
            return [entry]
        found: list[Entry] = []
        used_bytes = 0
        index = lo
        while index < hi:
            entry = group.cached.get(index)
            if entry is not None:
                run = [entry]
            elif found and used_bytes + group.place(index).length - ENTRY_OVERHEAD_BYTES >= max_bytes:
                return found  # the next entry cannot fit into `max_bytes`, so do not read it
            else:
                run = self._read_run(index, hi, max_bytes - used_bytes)
            for entry in run:
                used_bytes += entry_bytes(entry)
                if used_bytes > max_bytes and found:
                    return found
                found.append(entry)
            index = LogIndex(index + len(run))
        return found

    def snapshot(self) -> Snapshot:
        """The snapshot that the owner's SnapshotSource makes."""
        return self.snapshot_source()

    # ---- writes ----

    def append(self, entries: Sequence[Entry]) -> None:
        """Append contiguous entries. The first one may replace existing entries from its index on.

        Entries at or below the base (the last compacted index) are skipped, because they are committed and compacted.
        """
        group = self._group
        for entry in entries:
            at = entry.index - group.base_index - 1
            if at < 0:
                continue
            if at != len(group.terms):
                assert entry is entries[0] or not at, "the entries are not contiguous"
                group.drop_from(entry.index)
            group.add(entry.term, self._wal.append(RecordKind.ENTRY, self.region_id, encode_entry(entry)))
            self._wal.cache.add(group.cached, entry)

    def set_hard_state(self, state: HardState) -> None:
        """Save term, vote and commit. Writes no record if they are unchanged."""
        group = self._group
        if state != group.hard_state:
            place = self._wal.append(RecordKind.HARD_STATE, self.region_id, encode_hard_state(state))
            group.set_hard_state(state, place)

    def set_conf_state(self, state: ConfState) -> None:
        """Save the membership. Writes no record if it is unchanged."""
        group = self._group
        if state != group.conf_state:
            place = self._wal.append(RecordKind.CONF_STATE, self.region_id, encode_conf_state(state))
            group.set_conf_state(state, place)

    def compact(self, index: LogIndex) -> None:
        """Forget entries up to `index`. Raises Compacted if they are gone already."""
        group = self._group
        if index <= group.base_index:
            raise Compacted
        assert index <= group.last_index
        site("log.compact")
        term = self.term(index)
        group.drop_to(index, term, self._wal.append(RecordKind.COMPACTED, self.region_id, encode_base(index, term)))
        self._wal.cache.compact(group.cached, index)

    def apply_snapshot(self, metadata: SnapshotMetadata) -> None:
        """Forget all entries and continue after a snapshot. Raises SnapshotOutOfDate unless the snapshot is newer than
        the log's base."""
        group = self._group
        index = metadata.index
        term = metadata.term
        state = metadata.conf_state
        if index <= group.base_index:
            raise SnapshotOutOfDate
        site("log.snapshot")
        record = encode_snapshot(index, term, state)
        group.restart(index, term, state, self._wal.append(RecordKind.SNAPSHOT, self.region_id, record))

    def destroy(self) -> None:
        """Forget everything about the group."""
        self._wal.append(RecordKind.DESTROYED, self.region_id, b"")
        self._wal.forget(self.region_id)

    # ---- sizes and checks ----

    def check_applied(self, index: LogIndex) -> None:
        """Check at opening that the log includes all applied entries.

        Entries are durable before they are applied. So if the log ends earlier, its newest file was cut or removed. The
        log itself cannot distinguish that from a crash.

        Raises:
            CorruptionError: applied entries are missing.
        """
        last = self._group.last_index
        if last < index:
            raise CorruptionError(
                f"log of group {self.region_id} ends at entry {last}, but the data has applied entry {index}: the log "
                f"was cut; {REJOIN_REMEDY}"
            )

    def log_bytes(self) -> int:
        """Bytes of the group's live entries in the log."""
        return sum(self._group.lengths)

    def bytes_behind(self, index: LogIndex) -> int:
        """Bytes of the live entries after `index`. A replica whose log ends at `index` still needs these bytes."""
        group = self._group
        return sum(group.lengths[max(0, index - group.base_index) :])

    def bytes_between(self, index: LogIndex, last: LogIndex) -> int:
        """Bytes of the live entries after `index`, up to `last`."""
        group = self._group
        return sum(group.lengths[max(0, index - group.base_index) : max(0, last - group.base_index)])

    def first_within(self, end: LogIndex, size_bytes: int) -> LogIndex:
        """The lowest index such that the entries from this index to `end` fit into `size_bytes`. Returns end + 1 if no
        entry fits."""
        group = self._group
        at = end - group.base_index
        while at > 0 and (size_bytes := size_bytes - group.lengths[at - 1]) >= 0:
            at -= 1
        return LogIndex(group.base_index + at + 1)

    def _read_run(self, lo: LogIndex, hi: LogIndex, max_bytes: int) -> list[Entry]:
        """Read the uncached entry `lo`, and the following entries that are close to it in the same segment."""
        group = self._group
        first = group.place(lo)
        end = first.offset + first.length
        places = [first]
        data_bytes = first.length - ENTRY_OVERHEAD_BYTES
        for index in range(lo + 1, hi):
            place = group.place(LogIndex(index))
            data_bytes += place.length - ENTRY_OVERHEAD_BYTES
            near = place.segment == first.segment and end <= place.offset
            if not near or place.offset + place.length - first.offset > READ_SPAN_BYTES:
                break
            if data_bytes > max_bytes or index in self._group.cached:
                break
            places.append(place)
            end = place.offset + place.length
        data = self._wal.read(first.segment, first.offset, end - first.offset)
        return [decode_entry(self._wal.payload(place, data, place.offset - first.offset)) for place in places]
