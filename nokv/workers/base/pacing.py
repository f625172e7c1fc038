"""Decides how much time and disk a worker spends on copying and deleting replicas. This background work uses all idle
capacity, but requests must hardly notice it.

The work is done in steps of about a millisecond, between the requests. Each kind of work has a `Pace`, which puts a
pause after each step, so that the steps take a share of the time:

    the node serves no requests     all of the time
    the worker has few requests     SPARE_SHARE, divided among the kinds of work that somebody waits for
    the node serves requests        SHARE_MAX, less the longer the worker has to wait for a CPU, down to SHARE_MIN
    the worker itself is busy       at least a fixed part of the time that it spends on requests

The steps of a saturated worker grow with its passes, so that they keep their share.

Requests of a busy worker wait for each other anyway, so a step adds little to their latency. And a copy must outrun
the writes to its region, because the log and the data file grow until the copy ends.

Every log sync on a disk waits for a checkpoint that is being synced. So copied data is saved in small checkpoints, and
no more data is written until such a checkpoint has begun. While the node serves requests, these checkpoints take at
most DISK_SHARE of the time: a slow or contended disk slows the copy down.
"""

from collections.abc import Callable, Iterator
from typing import Final

from nokv.config import MIB

NOTHING_DUE_MS: Final = 1 << 62
"""Due time if there is no work."""

SPARE_SHARE: Final = 0.45
"""Share of the time for copies, requested scrubs and requests with a low priority together, while the worker has time
to spare. It is below one half, so that the median request waits for no step (ops/bench/storage/movement.py)."""
SPARE_REQUEST_SHARE_MAX: Final = 0.1
SPARE_CPU_AVAILABILITY_MIN: Final = 0.7
"""A worker has time to spare while requests take less than SPARE_REQUEST_SHARE_MAX of its time, it gets at least this
share of the CPU time that it asks for, and no CPU quota can throttle it."""
OVERHEAD_PER_STEP_TIME: Final = 0.5
REQUEST_MS_MAX: Final = 0.25
"""Background work also takes time outside its steps, for messages and checkpoints, which looks like time for requests.
Up to OVERHEAD_PER_STEP_TIME is not held against requests if they are too few to need it, at REQUEST_MS_MAX each."""
HOLD_MS_MAX: Final = 4
HOLD_SHARE_MAX: Final = 0.25
"""A write needs several passes, and with SPARE_SHARE it would often meet a step in each of them. So no step begins
until the write is answered, for up to HOLD_MS_MAX. Such holds take at most HOLD_SHARE_MAX of the time."""
SHARE_MAX: Final = 0.25
"""Share of the time for one kind of work, if the node serves requests and has CPUs to spare."""
SHARE_MIN: Final = 0.1
"""Share of the time on a machine whose CPUs are overloaded. A region of 256 MiB is still copied within a minute."""
COPY_PER_REQUEST_TIME: Final = 1 / 3
"""Guaranteed time for snapshots and deletions, relative to the time for requests: a quarter of a saturated worker."""
MOVE_SHARE: Final = 0.5
"""Share of a saturated worker for a move to another worker. The move is urgent, because it relieves the source."""
SCRUB_SHARE: Final = 0.08
"""Share of the time for a scrub while the node serves requests. No scrub is urgent (`python -m ops.bench.scrub`)."""
SCRUB_SHARE_SPARE: Final = 0.3
"""The most that each part of a requested scrub takes of SPARE_SHARE. All replicas of a region are scrubbed at once, so
a write can meet a step on each of them (ops/bench/storage/movement.py)."""
SCRUB_SHARE_IDLE: Final = 0.5
DISK_SHARE: Final = 0.5
"""Share of the time in which checkpoints with copied data may run while the node serves requests."""
PAUSE_MS_MAX: Final = 250
"""Longest pause after a step.

If the machine holds a step up, the pause must not grow so long that the other end of the copy repeats its messages.
"""
RUN_RECORDS_MIN: Final = 8
RUN_RECORDS_MAX: Final = 128
"""Limits for the number of records that are deleted between two readings of the clock.

Each record may be a large value that is not in memory.
"""
DELETION_MS_MAX: Final = 5
"""A step deletes records in batches, called *runs*. After this time, the step begins no further run."""

UNSAVED_BYTES_SERVING: Final = MIB
"""A worker that serves requests begins a checkpoint after this much copied data.

Writing the data blocks the engine for 1 to 2 ms.
"""
UNSAVED_BYTES_IDLE: Final = 4 * MIB
"""Replaces UNSAVED_BYTES_SERVING in a worker without requests.

Syncing this much data delays the logs on the same disk for a few milliseconds.
"""

WINDOW_MS: Final = 500
"""Period over which requests and busy time are measured."""
SATURATED_SHARE: Final = 0.8
"""A loop that is busy for this share of the time counts as saturated. It still waits for syncs and timestamps."""
SERVING_REQUESTS_MIN: Final = 3
"""A worker counts as serving if it gets at least this many requests in one period.

Health checks and idle watches send fewer requests.
"""


class Pacer:
    """Measures the load, derives the time shares of background work from it, and schedules the checkpoints of copied
    data.

    Times are monotonic milliseconds.
    """

    def __init__(self, clock_ms: Callable[[], int]) -> None:
        self.clock_ms: Final = clock_ms

        self.serving = False
        """Whether this worker has lately answered requests, or applied the writes of clients."""
        self.node_serving = False
        """Whether any worker of this node is serving, according to the manifest."""
        self.background_ms = 0
        """Duration of all steps so far."""
        self.request_share = 0.0
        """Share of the last period that the loop has spent on other work than background steps."""
        self.is_saturated = False
        """Whether the loop has hardly slept in the last period, and not just because of background steps."""
        self._window_ms = self._window_requests = self._window_busy_ms = self._window_loop_us = 0
        self._running_us = self._waiting_us = 0
        self._cpu_availability = 1.0
        self._has_cpu_quota = False
        """Whether a quota gives the node less than a CPU for each worker. A larger share would exhaust such a quota,
        and the kernel would then stop all requests for the rest of its period."""
        self.wants_quota = True
        """Whether the quota should be read again, because work has asked for a share since the last time."""
        self.low_priority_ms = 0
        self.low_priority_requests = 0
        """The large requests with a low priority in the current period, counted like `requests` of `tick`, and the
        duration of their passes."""
        self._has_few_requests = False
        self.spare_users: Final[dict[object, int]] = {}
        """The kinds of work that use SPARE_SHARE, each with the time of its last step."""
        self.held_until_ms = 0
        """No step begins before this time, because a small write is under way."""
        self._held_since_ms = self._next_hold_ms = 0

        self._unsaved_bytes = 0
        self._saving_since_ms: int | None = None
        self._next_checkpoint_ms = 0
        self.may_write = True
        """Whether more copied data may be written before the next checkpoint begins."""
        self.checkpoint_due_ms = NOTHING_DUE_MS
        """Time at which the copied data needs a checkpoint.

        The value is stored instead of computed by a property, because each pass reads it.
        """

    # ---- measurements ------------------------------------------------------------------------------------------------

    def note_node(self, *, is_serving: bool) -> None:
        """Record the manifest's report whether any worker of this node is serving."""
        self.node_serving = is_serving

    def tick(self, now_ms: int, *, requests: int, busy_us: int) -> None:
        """Measure the load.

        Args:
            requests: the total number of requests so far. A request counts for each call that a client has combined
                in it, and a write counts once more when it is applied.
            busy_us: the total time in which the loop did not sleep.
        """
        has_requests = requests - self._window_requests >= SERVING_REQUESTS_MIN
        self.serving |= has_requests
        if now_ms - self._window_ms >= WINDOW_MS:
            busy_ms = busy_us // 1000 - self.background_ms
            self.serving = has_requests
            self.request_share = max(0, busy_ms - self._window_busy_ms) / (now_ms - self._window_ms)
            loop_share = (busy_us - self._window_loop_us) / 1000 / (now_ms - self._window_ms)
            self.is_saturated = loop_share >= SATURATED_SHARE and self.request_share >= SHARE_MAX
            self._has_few_requests = self._are_few(
                requests - self._window_requests, now_ms - self._window_ms, loop_share
            )
            self.low_priority_ms = self.low_priority_requests = 0
            self._window_loop_us = busy_us
            self._window_ms = now_ms
            self._window_requests = requests
            self._window_busy_ms = busy_ms

    def _are_few(self, requests: int, period_ms: int, loop_share: float) -> bool:
        """Whether the requests of a period, except those with a low priority, have left time to spare."""
        request_share = self.request_share - self.low_priority_ms / period_ms
        others = requests - self.low_priority_requests
        if others * REQUEST_MS_MAX / period_ms < SPARE_REQUEST_SHARE_MAX:
            request_share -= (loop_share - request_share) * OVERHEAD_PER_STEP_TIME
        return request_share < SPARE_REQUEST_SHARE_MAX

    def note_cpu(self, running_us: int, waiting_us: int) -> None:
        """Measure the contention for CPUs, from the total times in which the loop ran and waited for a CPU."""
        ran_us = running_us - self._running_us
        waited_us = waiting_us - self._waiting_us
        self._running_us = running_us
        self._waiting_us = waiting_us
        if ran_us > 0:
            self._cpu_availability = (self._cpu_availability + ran_us / (ran_us + waited_us)) / 2

    def note_quota(self, cpus: float | None, workers: int) -> None:
        """Record the CPU quota of this process. All workers of the node may share it."""
        self._has_cpu_quota = cpus is not None and cpus < max(workers, 1)
        self.wants_quota = False

    # ---- shares of the time ------------------------------------------------------------------------------------------

    @property
    def yields(self) -> bool:
        """Whether background work must pause between its steps, to leave time for requests."""
        return self.serving or self.node_serving

    @property
    def has_spare_time(self) -> bool:
        """Whether work that somebody waits for gets SPARE_SHARE."""
        has_cpu = self._cpu_availability >= SPARE_CPU_AVAILABILITY_MIN and not self._has_cpu_quota
        return self._has_few_requests and has_cpu

    def share_of(self, user: object, usual_share: float) -> float:
        """The share of the time for a kind of work that has just taken a step, and that somebody waits for.

        The kinds that have lately asked divide SPARE_SHARE equally. Without time to spare, each has its `usual_share`.
        """
        self.wants_quota = True
        if not self.has_spare_time:
            return usual_share
        now_ms = self.spare_users[user] = self.clock_ms()
        self._forget_spare_users(now_ms)
        return SPARE_SHARE / len(self.spare_users)

    def _forget_spare_users(self, now_ms: int) -> None:
        for user in [one for one, step_ms in self.spare_users.items() if now_ms - step_ms > PAUSE_MS_MAX]:
            del self.spare_users[user]

    def hold(self, now_ms: int) -> bool:
        """Hold all steps back for a small write, unless holds have taken their share. Returns whether it does."""
        self._forget_spare_users(now_ms)
        if not self.spare_users or now_ms < self._next_hold_ms:
            return False
        self._held_since_ms = now_ms
        self.held_until_ms = now_ms + HOLD_MS_MAX
        self._next_hold_ms = now_ms + round(HOLD_MS_MAX / HOLD_SHARE_MAX)
        return True

    def release(self, now_ms: int) -> None:
        """End the hold, because its write is answered."""
        held_ms = min(now_ms - self._held_since_ms, HOLD_MS_MAX)
        self.held_until_ms = 0
        self._next_hold_ms = self._held_since_ms + round(held_ms / HOLD_SHARE_MAX)

    def upkeep_share(self) -> float:
        """The share of the time for a compaction, and for deleting replicas."""
        if not self.yields:
            return 1.0
        guaranteed = min(self.request_share * COPY_PER_REQUEST_TIME, SHARE_MAX)
        return max(SHARE_MAX * self._cpu_availability, SHARE_MIN, guaranteed)

    def send_share(self) -> float:
        """The share of the time for sending snapshots."""
        return self.share_of("send", self.upkeep_share()) if self.yields else 1.0

    def receive_share(self) -> float:
        """The share of the time for receiving snapshots."""
        return self.share_of("receive", self.upkeep_share()) if self.yields else 1.0

    def scrub_share(self, kind: str, *, is_requested: bool) -> float:
        """The share of the time for one kind of a scrub's work: checking files, or comparing replicas."""
        if not self.yields:
            return SCRUB_SHARE_IDLE
        return min(self.share_of(kind, SCRUB_SHARE), SCRUB_SHARE_SPARE) if is_requested else SCRUB_SHARE

    def low_priority_share(self) -> float:
        """The share of the time for large requests with a low priority, while there are small requests too."""
        return self.share_of("low priority", SHARE_MAX)

    def move_source_share(self) -> float:
        """The share of the time for sending a replica to another worker."""
        if not self.yields:
            return 1.0
        return self.share_of("move", max(self.upkeep_share(), min(self.request_share, MOVE_SHARE)))

    def move_target_share(self) -> float:
        """The share of the time for receiving a replica from another worker. The source sets the pace, because it knows
        how urgent the move is."""
        return MOVE_SHARE if self.serving else 1.0

    # ---- checkpoints -------------------------------------------------------------------------------------------------

    def wrote(self, size_bytes: int) -> None:
        """Count copied data that was written to the open transaction."""
        self._unsaved_bytes += size_bytes
        self._plan_checkpoint()

    def _plan_checkpoint(self) -> None:
        self.may_write = self._unsaved_bytes < (UNSAVED_BYTES_SERVING if self.serving else UNSAVED_BYTES_IDLE)
        self.checkpoint_due_ms = NOTHING_DUE_MS if self.may_write else self._next_checkpoint_ms

    def checkpoint_begun(self) -> None:
        """Handle the beginning of any checkpoint."""
        self._saving_since_ms = self.clock_ms() if self._unsaved_bytes else None
        self._unsaved_bytes = 0
        self._plan_checkpoint()

    def checkpoint_ended(self) -> None:
        """Handle the end of any checkpoint."""
        if self._saving_since_ms is not None and self.yields:
            now_ms = self.clock_ms()
            self._next_checkpoint_ms = now_ms + _pause_ms(now_ms - self._saving_since_ms, DISK_SHARE)
            self._plan_checkpoint()


class Pace:
    """Keeps one kind of background work within its share of the time."""

    def __init__(self, pacer: Pacer, share: Callable[[], float]) -> None:
        self._pacer: Final = pacer
        self._share: Final = share
        self._began_ms = self._ended_ms = 0
        self._parts = 0
        self._owed_ms = 0.0  # what the rounding of the last pause has left
        self._pause_until_ms = 0

    @property
    def due_ms(self) -> int:
        """Time at which the next step may begin."""
        return max(self._pause_until_ms, self._pacer.held_until_ms)

    def pause_until(self, at_ms: int) -> None:
        """Let the next step begin no earlier than this."""
        self._pause_until_ms = max(self._pause_until_ms, at_ms)

    def begin_step(self) -> None:
        """Begin to measure a step."""
        self._began_ms = self._pacer.clock_ms()
        self._parts = 0

    def runs(self, records: int) -> Iterator[int]:
        """Divide the deletions of the current step into runs of growing size, and yield the sizes.

        No further run begins once these runs have taken DELETION_MS_MAX.
        """
        began_ms = self._pacer.clock_ms()
        size = RUN_RECORDS_MIN
        while records > 0:
            yield min(size, records)
            if self._pacer.clock_ms() - began_ms >= DELETION_MS_MAX:
                return
            records -= size
            size = min(2 * size, RUN_RECORDS_MAX)

    def has_time_left(self) -> bool:
        """Whether the current step may do a further part of its work, such as a chunk. Call it after each part.

        The passes of a saturated worker are longer than the pauses, so one part for each pass would be less than the
        share. A part counts as at least a millisecond.
        """
        self._parts += 1
        return max(self._parts, self._pacer.clock_ms() - self._began_ms) + 1 <= self._earned_ms()

    def _earned_ms(self) -> float:
        if not self._pacer.is_saturated:
            return 0.0
        share = min(self._share(), MOVE_SHARE)
        return min(self._began_ms - self._ended_ms, PAUSE_MS_MAX) * share / (1 - share)

    def end_step(self) -> None:
        """Begin the pause after a step.

        The clock counts whole milliseconds, so a step that ends in the millisecond in which it began gets no pause.
        These rounding errors cancel out on average.
        """
        now_ms = self._ended_ms = self._pacer.clock_ms()
        took_ms = now_ms - self._began_ms
        self._pacer.background_ms += took_ms
        owed_ms = min(self._owed_ms + took_ms / self._share() - took_ms, PAUSE_MS_MAX)
        pause_ms = round(owed_ms)
        self._owed_ms = owed_ms - pause_ms
        self._pause_until_ms = now_ms + pause_ms if pause_ms else 0


def _pause_ms(took_ms: int, share: float) -> int:
    return min(round(took_ms / share) - took_ms, PAUSE_MS_MAX)
