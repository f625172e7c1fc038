"""Truncates the logs of regions that are hardly written any more. The usual rules (replica/log_retention.py) cut a log
only when it grows, so each region would keep up to 64 MiB of entries for ever, even after its keys are deleted.

Only entries that all replicas have are removed, so no replica needs a snapshot because of the truncation.
"""

from typing import Final

from nokv.config import MIB
from nokv.proto.ids import LogIndex, RegionId
from nokv.storage.wal.log import Wal
from nokv.workers.replica.replica import Replica
from nokv.workers.replica_host import ReplicaHost

IDLE_MS: Final = 10_000
IDLE_BYTES: Final = MIB
"""A region's log is idle if it has needed more than IDLE_MS to grow by IDLE_BYTES.

Nothing is truncated while the live records of all regions together are smaller than IDLE_BYTES.
"""
PROPOSALS_MAX: Final = 64
"""Maximum number of regions for which one sweep proposes a truncation. Each proposal wakes its region."""


class IdleLogs:
    """The growth of the logs of one worker. Times are monotonic milliseconds."""

    def __init__(self, host: ReplicaHost, wal: Wal) -> None:
        self._host: Final = host
        self._wal: Final = wal
        self._marks: dict[RegionId, tuple[LogIndex, int]] = {}
        """Region -> (last index of its log at some time, that time).

        The log has grown by less than IDLE_BYTES since then.
        """
        self._log_bytes = 0

    def sweep(self, now_ms: int, *, all_logs: bool) -> None:
        """Truncate the idle logs, or all logs. The caller then flushes the log and reclaims its segments."""
        sizes = self._wal.statistics()
        grown_bytes = sizes.log_bytes - self._log_bytes
        self._log_bytes = sizes.log_bytes
        if sizes.live_bytes >= IDLE_BYTES:
            self._truncate(now_ms, all_logs=all_logs)
        if all_logs or grown_bytes < IDLE_BYTES:
            self._wal.end_obsolete_segment(IDLE_BYTES)

    @property
    def has_garbage(self) -> bool:
        """Whether log reclamation is going to free segments."""
        sizes = self._wal.statistics()
        return sizes.log_bytes > 4 * sizes.live_bytes + 2 * IDLE_BYTES

    def _truncate(self, now_ms: int, *, all_logs: bool) -> None:
        replicas = self._host.replicas
        proposals = 0
        self._marks = {id: self._mark(replica, now_ms) for id, replica in replicas.items()}
        for id, replica in replicas.items():
            if replica.frozen or not (all_logs or now_ms - self._marks[id][1] >= IDLE_MS):
                continue
            retention = replica.log_retention
            retention.release(replica.checkpointed, self._host.snapshot_indexes(id))
            if replica.serves_reads and proposals < PROPOSALS_MAX:
                floor = retention.common_floor(replica.node.match_indexes())
                if floor is not None and replica.proposals.propose_compaction(floor):
                    self._host.touch(replica)
                    proposals += 1

    def _mark(self, replica: Replica, now_ms: int) -> tuple[LogIndex, int]:
        mark = self._marks.get(replica.region_id)
        if mark is None or replica.log.bytes_behind(mark[0]) >= IDLE_BYTES:
            return replica.log.last_index(), now_ms
        return mark
