"""LogRetention decides which log entries a replica keeps, and for which other replicas.

Entries are kept for replicas that lag, so that they need no snapshot. But a replica that is down for long must not fill
the disks of other stores.

- A log always has all entries above the applied index of the last checkpoint, so that it can be replayed after
  a crash.
- All replicas compact their logs at the same index, which a COMPACT entry contains. So a new leader still has the
  entries that the old leader kept for lagging replicas.
- The newest `log_retain_entries` applied entries are kept, up to `log_retain_bytes`. With many regions, each
  region keeps a share of RETAINED_ENTRIES and RETAINED_BYTES, because all logs are read when the process
  starts.
- Of the entries that all replicas have, an idle log keeps only BYTES_MIN bytes (compaction/idle_logs.py).
- A replica that gets a snapshot needs all later entries, or it needs another snapshot. Until this replica has caught
  up, the leader keeps CATCH_UP_FACTOR times as much log for it as for other lagging replicas. If the snapshot exceeds
  the usual size of a region, this limit grows in proportion. So a large region can be copied under the same write rate
  as a region of the usual size.
"""

from collections.abc import Mapping, Sized
from typing import Final

from nokv.config import RaftSection, ScheduleSection
from nokv.proto.ids import LogIndex, PeerId
from nokv.storage.raft_log import RaftLog

RETAINED_ENTRIES: Final = 1 << 16
"""Applied entries that all regions of a worker keep together. A restarted worker needs half a second to read this
number of entries. Entries for lagging replicas are not included."""
RETAINED_BYTES: Final = 1 << 28
"""Bytes of applied entries that all regions of a worker keep together."""
ENTRIES_MIN: Final = 32
"""Minimum number of entries that each region keeps. With fewer entries, logs would be compacted all the time."""
BYTES_MIN: Final = 1 << 16
CATCH_UP_FACTOR: Final = 8
"""With the default limits, clients may write 1 GiB to a region while it is copied: four times its usual size."""
USUAL_REGION_BYTES: Final = ScheduleSection().split_bytes


class LogRetention:
    """Truncates the log of one replica."""

    def __init__(self, raft: RaftSection, log: RaftLog, groups: Sized) -> None:
        """`groups` are all regions that share the log files."""
        self._raft: Final = raft
        self._log: Final = log
        self._groups: Final = groups

        self.floor = LogIndex(0)
        """The log may be compacted up to this index, according to the newest COMPACT entry."""
        self.paused = False
        """Whether compaction is paused, because the log is being read from its beginning."""
        self._catching_up: dict[PeerId, LogIndex] = {}
        """Replica that gets a snapshot or catches up after it -> the last entry that it does not need."""
        self._snapshot_bytes = 0
        """The largest number of snapshot bytes that were sent to any replica in `_catching_up`."""

    @property
    def _retained(self) -> tuple[int, int]:
        """Maximum number and maximum bytes of the applied entries that are always kept."""
        groups = max(len(self._groups), 1)
        entries = min(self._raft.log_retain_entries, max(RETAINED_ENTRIES // groups, ENTRIES_MIN))
        return entries, min(self._raft.log_retain_bytes, max(RETAINED_BYTES // groups, BYTES_MIN))

    def compaction_applied(self, floor: LogIndex) -> None:
        """Handle an applied COMPACT entry."""
        self.floor = max(self.floor, floor)

    def leadership_lost(self) -> None:
        """Keep no more entries for the snapshots that this replica has sent."""
        self._catching_up = {}
        self._snapshot_bytes = 0

    def note_snapshot_size(self, size_bytes: int) -> None:
        """Record how much of a snapshot was sent so far."""
        self._snapshot_bytes = max(self._snapshot_bytes, size_bytes)

    def compact(self, checkpointed: LogIndex, snapshots: Mapping[PeerId, LogIndex]) -> None:
        """Remove unneeded entries.

        Args:
            checkpointed: the last entry that a durable checkpoint contains.
            snapshots: last index of the snapshots that are being sent, by replica. A snapshot is read from a
                checkpoint, so its index may be below `floor`.
        """
        if self.paused:
            return
        end = self._last_unneeded(checkpointed, snapshots)
        entries, size_bytes = self._retained
        by_bytes = self._log.first_within(end, size_bytes) - 1
        keep_from = max(end - entries, by_bytes)
        if keep_from >= self._log.first_index():
            self._log.compact(LogIndex(keep_from))

    def release(self, checkpointed: LogIndex, snapshots: Mapping[PeerId, LogIndex]) -> None:
        """Remove the unneeded entries of an idle log. Unlike `compact`, keep only BYTES_MIN bytes of these entries."""
        if self.paused or self.floor < self._log.first_index():
            return
        keep_from = LogIndex(self._log.first_within(self._last_unneeded(checkpointed, snapshots), BYTES_MIN) - 1)
        if self._log.log_bytes() - self._log.bytes_behind(keep_from) >= BYTES_MIN:
            self._log.compact(keep_from)

    def _last_unneeded(self, checkpointed: LogIndex, snapshots: Mapping[PeerId, LogIndex]) -> LogIndex:
        places = (*snapshots.values(), *self._catching_up.values())
        return min(checkpointed, self.floor, *(place for place in places if self._can_catch_up(place)))

    def common_floor(self, matches: Mapping[PeerId, LogIndex]) -> LogIndex | None:
        """Like `wanted_floor`, for an idle log: the last entry that all replicas have."""
        floor = min(matches.values(), default=LogIndex(0))
        saved_bytes = self._log.bytes_behind(self.floor) - self._log.bytes_behind(floor)
        return floor if saved_bytes >= 2 * BYTES_MIN else None

    def wanted_floor(self, matches: Mapping[PeerId, LogIndex], snapshots: Mapping[PeerId, LogIndex]) -> LogIndex | None:
        """The index that the leader should propose in a COMPACT entry, or None if compacting would not free enough.

        Args:
            matches: how much of the log each replica is known to have.
            snapshots: last index of the snapshots that are being sent, by replica.
        """
        places = {peer: max(match, snapshots.get(peer, match)) for peer, match in matches.items()}
        if snapshots or self._catching_up:
            behind = (peer for peer in self._catching_up if peer in places and self._lags(places[peer]))
            peers = (peer for peer in (*snapshots, *behind) if peer in places)
            self._catching_up = {peer: places[peer] for peer in peers if self._can_catch_up(places[peer])}
        else:
            self._snapshot_bytes = 0
        floor = next(filter(self._worth_keeping, sorted(places.values())), min(matches.values(), default=LogIndex(0)))
        floor = min((floor, *self._catching_up.values()))
        if floor <= self.floor:
            return None
        entries, size_bytes = self._retained
        if floor - self.floor >= entries:
            return floor
        saved_bytes = self._log.bytes_behind(self.floor) - self._log.bytes_behind(floor)
        return floor if saved_bytes >= size_bytes else None

    def _lags(self, place: LogIndex) -> bool:
        """Whether the usual rules would remove entries that follow `place`."""
        return place < self.floor or not self._worth_keeping(place)

    def _can_catch_up(self, place: LogIndex) -> bool:
        """Whether the log has and keeps the entries after `place` for a replica that has got a snapshot."""
        factor = CATCH_UP_FACTOR * max(1.0, self._snapshot_bytes / USUAL_REGION_BYTES)
        return place >= self._log.first_index() - 1 and self._worth_keeping(place, factor)

    def _worth_keeping(self, place: LogIndex, factor: float = 1.0) -> bool:
        """Whether the log is kept for a replica that has all entries up to `place`."""
        if self._log.last_index() - place > factor * self._raft.log_lag_entries_max:
            return False
        return self._log.bytes_behind(place) <= factor * self._raft.log_lag_bytes_max
