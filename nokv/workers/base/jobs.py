"""Background jobs, such as snapshots, moves and garbage collection, and the list of those that have work. A pass asks
only the jobs on this list, so an idle job costs nothing.

- A job adds itself when it gets work, or names a time at which it must be asked.
- A job that was added takes part in each pass, until it has no work after a step.
- Jobs run in the order in which they were added. No job relies on this order.
"""

from typing import Final

from nokv.workers.base.effects import Effects
from nokv.workers.base.pacing import NOTHING_DUE_MS


class Job:
    """Work beside the requests of clients. Times are monotonic milliseconds."""

    def propose(self, effects: Effects, now_ms: int) -> None:
        """Send messages and give input to Raft. Called in the first half of a pass, before the replicas propose."""

    def step(self, effects: Effects, now_ms: int) -> bool:
        """Use the engine. Called at the end of a pass, unless the engine is blocked. Returns whether the log has new
        records."""
        return False

    def synced(self, position: int, effects: Effects) -> None:
        """Handle the end of a sync: the log is durable up to `position`."""

    @property
    def has_work(self) -> bool:
        """Whether the job takes part in the next pass too."""
        return False

    @property
    def due_ms(self) -> int:
        """Time at which the job needs a pass even if no message arrives, or 0 if it needs a pass at once."""
        return NOTHING_DUE_MS

    @property
    def wants_checkpoint(self) -> bool:
        """Whether the job waits for a checkpoint."""
        return False

    @property
    def wants_sync(self) -> bool:
        """Whether the job waits for the log sync in progress."""
        return False


class Jobs:
    """The jobs of one process that have work or a deadline."""

    def __init__(self) -> None:
        self.active: tuple[Job, ...] = ()
        """The jobs that take part in each pass."""
        self._deadlines: Final[dict[Job, int]] = {}
        self.next_ms = NOTHING_DUE_MS
        """The earliest deadline."""

    def add(self, job: Job) -> None:
        """Let a job take part in passes from now on."""
        if job not in self.active:
            self.active += (job,)

    def add_at(self, job: Job, at_ms: int) -> None:
        """Add a job in the first pass at or after `at_ms`.

        This deadline does not wake the loop, so the job may have to wait for the next tick.
        """
        self._deadlines[job] = at_ms
        self.next_ms = min(self._deadlines.values())

    def add_due(self, now_ms: int) -> None:
        """Add the jobs whose deadline has come."""
        for job, at_ms in tuple(self._deadlines.items()):
            if at_ms <= now_ms:
                del self._deadlines[job]
                self.add(job)
        self.next_ms = min(self._deadlines.values(), default=NOTHING_DUE_MS)

    def step(self, effects: Effects, now_ms: int) -> bool:
        """Let each active job take a step, and drop the jobs without further work. Returns whether the log has new
        records. REQUIRES: the engine is not blocked."""
        jobs = self.active
        self.active = ()
        logged = False
        for job in jobs:
            logged |= job.step(effects, now_ms)
            if job.has_work:
                self.add(job)
        return logged

    @property
    def wants_checkpoint(self) -> bool:
        """Whether a job waits for a checkpoint."""
        return bool(self.active) and any(job.wants_checkpoint for job in self.active)
