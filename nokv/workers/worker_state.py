"""WorkerState has the facts about a whole worker that limit what its parts may do: disk space, damage, shutdown and
data format. The parts read the facts here, and keep no copies.

The manifest runs a ReplicaHost too. Its state records only a full log, because the control plane writes so few records
that it continues on a full disk.
"""

from typing import Final

from nokv.proto.formats import FIRST_FORMAT
from nokv.proto.ids import StoreId
from nokv.proto.stats import Problem
from nokv.workers.damage.findings import Findings


class WorkerState:
    """The disk space, damage, shutdown and data format of one process, and the stores that are behind. Only its own
    methods change it."""

    def __init__(self, findings: Findings) -> None:
        self.findings: Final = findings
        self.data_format = FIRST_FORMAT
        """The data format that the cluster is known to have."""
        self.format_problem: Problem | None = None
        """See Stores.format_problem."""
        self.stores_behind: tuple[StoreId, ...] = ()
        """See Stores.behind."""
        self.is_shutting_down = False
        self.is_log_full = False
        """Whether the last write of the log has failed for lack of space. The loop tries again in each pass."""

        # The results of the last check of the disk
        self.free_bytes = -1  # the disk was not checked yet
        self.is_disk_full = False
        self.is_disk_exhausted = False
        """Whether a full disk has only the reserve of a follower left (base/disk_reserve.py)."""
        self.is_full_or_damaged = False
        """Whether the worker transfers its leaderships, and refuses snapshots and replicas of other workers."""
        self._was_log_full = False
        self._draining_ends_at_bytes = 0

        # The results of the last measurement of the data file
        self._reusable_bytes = 0
        self._gc_needs_last_space = False

    @property
    def has_space_for_deletes(self) -> bool:
        """Whether a full disk can store further deletes. A delete takes space until garbage collection removes it."""
        return self.free_bytes != 0 and not self._gc_needs_last_space

    @property
    def has_space_for_draining(self) -> bool:
        """Whether a full disk has space left for writes that clients declare to lead to less data.

        They may use half of the space that was free when the disk became full. Free pages of the data file count too,
        so garbage collection refills this reserve.
        """
        return not self._was_log_full and self.free_bytes + self._reusable_bytes > self._draining_ends_at_bytes

    def note_disk_check(self, *, free_bytes: int, is_full: bool, is_exhausted: bool) -> None:
        """Record the result of `Loop._check_disk`."""
        self.free_bytes = free_bytes
        self.is_disk_full = is_full
        self.is_disk_exhausted = is_exhausted
        self.is_full_or_damaged = is_full or self.findings.is_damaged
        self._was_log_full = self.is_log_full
        self._draining_ends_at_bytes = max(self._draining_ends_at_bytes, free_bytes // 2) if is_full else 0

    def note_data_file(self, *, reusable_bytes: int, gc_needs_last_space: bool) -> None:
        """Record the size of the data file's free pages, and the result of `CompactionPolicy.refuses_deletes`."""
        self._reusable_bytes = reusable_bytes
        self._gc_needs_last_space = gc_needs_last_space

    def note_log_full(self) -> None:
        """Record that the log could not be written."""
        self.is_log_full = True

    def note_log_written(self) -> None:
        """Record that the log could be written again."""
        self.is_log_full = False

    def learn_format(self, data_format: int, problem: Problem | None = None) -> None:
        """Record the data format of the cluster. It never decreases, although a restarted manifest may report a lower
        format."""
        self.data_format = max(self.data_format, data_format)
        self.format_problem = problem

    def note_stores_behind(self, store_ids: tuple[StoreId, ...]) -> None:
        """Record which stores have not applied their logs, or have a starved worker."""
        self.stores_behind = store_ids

    def begin_shutdown(self) -> None:
        """Record that the node is shutting down."""
        self.is_shutting_down = True
