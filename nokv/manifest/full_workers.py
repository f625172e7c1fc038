"""Chooses a worker that gives up its replicas when a full disk keeps these replicas from storing new log entries.

Such replicas receive no deletes either, so nothing else would free their space. repairs.py removes the replicas of the
chosen worker and asks for new replicas.

- A whole worker is chosen, because a data file on a full disk shrinks only when most of it is free.
- One worker is chosen at a time, because the space that it frees may be enough for the other workers.
- The node first waits about as long as it would take to copy the replicas again. Meanwhile space may become free, or
  the replicas may move to other stores. The wait only saves work: no guarantee depends on it.
- No replica is given up unless the freed disk could hold new copies of all the node's replicas, measured by the sizes
  that the leaders report. If the new copies would not fit, keeping the old replicas is better: they still vote, and
  they catch up as soon as somebody frees disk space.
"""

from collections.abc import Callable
from typing import Final

from nokv.config import NodeConfig, StorageSection
from nokv.proto.ids import WorkerId
from nokv.proto.stats import WorkerStats

WAIT_MS_MIN: Final = 5_000
"""Shortest wait before a worker is chosen. Other stores may share the full file system. The wait lets them report that
they are full too, before this store gives up a replica because it relies on their replicas."""
COPY_BYTES_PER_MS: Final = 20_000
"""Assumed rate at which a busy cluster copies replicas."""


def cannot_follow(stats: WorkerStats) -> bool:
    """Whether a full disk keeps replicas of a worker from following their leaders."""
    return stats.disk_exhausted or stats.snapshot_lacks_space


class FullWorkers:
    """The space of the workers of this node. Times are monotonic milliseconds."""

    def __init__(self, config: NodeConfig) -> None:
        self._empty_bytes: Final = max(config.storage.preallocate_bytes, StorageSection().preallocate_bytes)
        """The size of an empty data file that replaces the old file. The new file is created with the default settings,
        so it has at least the default size."""
        self._stats: Final[dict[WorkerId, WorkerStats]] = {}
        self._since_ms: int | None = None
        self.chosen: WorkerId | None = None

    @property
    def has_work(self) -> bool:
        """Whether `choose` must be called."""
        return self.chosen is not None or self._since_ms is not None or any(map(self.lacks_space, self._stats))

    def report(self, worker_id: WorkerId, stats: WorkerStats) -> None:
        """Handle the heartbeat of a worker."""
        self._stats[worker_id] = stats

    def forget(self, worker_id: WorkerId) -> None:
        """Handle a worker that has closed its files."""
        self._stats.pop(worker_id, None)

    def lacks_space(self, worker_id: WorkerId) -> bool:
        """Whether replicas of a worker cannot follow their leaders."""
        stats = self._stats.get(worker_id)
        return stats is not None and cannot_follow(stats)

    def has_large_files(self, worker_id: WorkerId) -> bool:
        """Whether replacing the worker's files with empty files would free a significant amount of space."""
        return self._gain_bytes(worker_id) > self._empty_bytes

    def choose(self, can_free: Callable[[WorkerId], bool], copies_bytes: float, wait_ms_max: int, now_ms: int) -> None:
        """Set `chosen` to the full worker that can free the most space, once the waiting time has passed.

        Args:
            can_free: returns whether a worker has replicas or files that it may give up.
            copies_bytes: the space that new copies of all replicas of the node would need.
        """
        if self.chosen is not None:
            stats = self._stats.get(self.chosen)
            if stats is not None and stats.state == "disk_full" and can_free(self.chosen):
                return
            self.chosen = None
        candidates = [
            one for one in sorted(self._stats) if self.lacks_space(one) and self._room_bytes(one) >= copies_bytes
        ]
        largest = max(filter(can_free, candidates), key=self._gain_bytes, default=None)
        if largest is None:
            self._since_ms = None
        elif self._since_ms is None:
            self._since_ms = now_ms
        elif now_ms - self._since_ms >= WAIT_MS_MIN + min(self._gain_bytes(largest) // COPY_BYTES_PER_MS, wait_ms_max):
            self._since_ms = None
            self.chosen = largest

    def _gain_bytes(self, worker_id: WorkerId) -> int:
        stats = self._stats[worker_id]
        return max(stats.file_bytes - self._empty_bytes, 0) + stats.wal_bytes

    def _room_bytes(self, worker_id: WorkerId) -> int:
        """The space that would be available for new replicas if all workers replaced their files with empty files."""
        stats = self._stats[worker_id]
        return stats.free_bytes + sum(map(self._gain_bytes, self._stats)) - stats.free_bytes_resume
