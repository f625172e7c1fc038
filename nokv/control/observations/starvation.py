"""Finds the workers that get much less CPU time than the other replicas of their regions, and limits their leaders.

Such a worker looks idle to the schedulers that compare CPU time, so they would give it even more leaders.

- A worker is *delayed* if its input waits, and it gets less than half a core while it has work. Its *share* is the CPU
  time that it gets meanwhile. Shares are remembered, because a worker without load is never delayed.
- The *peers* of a worker have the other voters of its regions. A peer *may be faster* unless it was delayed without a
  clearly higher share.
- Clients that wait for a delayed worker leave its peers idle, and the share of an idle worker is unknown. So a *trial*
  sheds half of the leaders. It ends when no peer may be faster, as in a cluster whose containers have equal quotas.
- A worker is *starved* if a peer has proved to be faster. It sheds all leaders.
- Both limits last for a *pause*, and beyond it while the worker is delayed. Each pause is twice as long as the last.
- A new leader of group 0 inherits the pauses, because a worker without leaders would look idle again.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, Worker
from nokv.control.observations.observer import Observer
from nokv.control.schedulers.common import has_waiting_input, is_fresh
from nokv.control.work import Work
from nokv.proto.stats import WorkerPause, WorkerStats

FACTOR: Final = 2
"""Two shares or two waits differ clearly if one is this many times the other."""
REMEMBER_AFTER_MS: Final = 5_000
LIMIT_AFTER_MS: Final = 10_000
"""A worker must be delayed for this long before its share counts, and before it gets a limit. The first time is
shorter, so that workers that become delayed together are known to be alike before any of them sheds leaders."""
TRIAL_STEP_MS: Final = 7_000
"""Time until the measurements show the effect of shed leaders."""
PAUSE_MS_MIN: Final = 60_000
PAUSE_MS_MAX: Final = 600_000
"""The shortest and the longest pause. Shares and earlier pauses are remembered for the longest time too."""


def is_delayed(stats: WorkerStats) -> bool:
    """Whether the input of a worker waits because the worker lacks CPU time."""
    return has_waiting_input(stats) and stats.cpu_share < 1 / FACTOR


@dataclass(slots=True)
class _Delay:
    """The last period in which a worker was delayed, with its lowest share and its longest wait."""

    began_ms: int
    seen_ms: int
    share: float
    wait_ms: int = 0

    @property
    def duration_ms(self) -> int:
        return self.seen_ms - self.began_ms


@dataclass(slots=True)
class _Pause:
    """The present or the last pause of a worker."""

    length_ms: int
    until_ms: int
    share: float
    leaders_max: int | None
    """None once the limit has ended. A trial can end before `until_ms`, but is not repeated until then."""
    has_proof: bool
    """Whether a peer has proved to be faster."""
    changed_ms: int = 0


class Starvation(Observer):
    """The observations of one leader of group 0. Times are monotonic milliseconds."""

    def __init__(self, on_change: Callable[[Worker, float | None], None]) -> None:
        """`on_change` is `Executor.starvation_changed` of the planner."""
        self._on_change: Final = on_change
        self.begin()

    def begin(self) -> None:
        """Forget all workers."""
        self._current: dict[Worker, _Delay] = {}
        self._remembered: dict[Worker, _Delay] = {}
        self._pauses: dict[Worker, _Pause] = {}

    @property
    def is_active(self) -> bool:
        """Whether a worker is delayed or has a limit."""
        return bool(self._current or self.limits)

    @property
    def limits(self) -> dict[Worker, int]:
        """See ClusterView.leader_limits."""
        return {worker: pause.leaders_max for worker, pause in self._pauses.items() if pause.leaders_max is not None}

    @property
    def starved(self) -> dict[Worker, float]:
        """The starved workers with their shares, in cores."""
        return {worker: self._pauses[worker].share for worker in sorted(self.limits) if self._pauses[worker].has_proof}

    def pauses(self, now_ms: int) -> tuple[WorkerPause, ...]:
        """What the next leader of group 0 inherits."""
        return tuple(
            WorkerPause(*worker, one.share, one.length_ms, one.until_ms - now_ms, one.leaders_max, one.has_proof)
            for worker, one in sorted(self._pauses.items())
        )

    def inherit(self, pauses: Iterable[WorkerPause], listed_ms: int) -> None:
        """Continue the pauses that an earlier leader has listed at `listed_ms`."""
        for one in pauses:
            worker = Worker(one.store_id, one.worker_id)
            until_ms = listed_ms + one.left_ms
            if worker not in self._pauses or self._pauses[worker].until_ms < until_ms:
                self._pauses[worker] = _Pause(one.length_ms, until_ms, one.share, one.leaders_max, one.has_proof)
                if one.leaders_max is not None:
                    self._remembered[worker] = _Delay(listed_ms, listed_ms, one.share)

    def annotate(self, view: ClusterView, settings: ScheduleSection, now_ms: int) -> Work[ClusterView]:
        """Record a view, and return it with `leader_limits`."""
        reports = {
            Worker(store.id, worker_id): stats
            for store in view.stores.values()
            if is_fresh(store)
            for worker_id, stats in store.cpu.items()
        }
        before = self.starved
        self._remember(reports, now_ms)
        self._end_pauses(now_ms)

        delayed = {worker for worker, delay in self._current.items() if delay.duration_ms >= LIMIT_AFTER_MS}
        on_trial = (self.limits.keys() - self.starved.keys()) & reports.keys() & self._remembered.keys()
        for worker in sorted(delayed | on_trial):
            leaders, others = yield from _leaders_and_peers(worker, view)
            peers = {other: reports[other] for other in others if other in reports}
            faster = [stats for other, stats in peers.items() if not self._is_as_slow(other, worker)]
            used = [peer.cpu_used for peer in faster if FACTOR * peer.input_wait_ms <= self._remembered[worker].wait_ms]
            if not faster:
                self._end_trial(worker, now_ms)
            elif self._has_proof(worker, used, is_follower=worker in delayed and not leaders):
                self._limit(worker, 0, now_ms).has_proof = True
            elif worker in delayed and leaders and self._may_try(worker, used, view, settings, now_ms):
                self._limit(worker, leaders // 2, now_ms)

        starved = self.starved
        for worker in sorted(starved.keys() - before.keys()):
            self._on_change(worker, starved[worker])
        for worker in sorted(before.keys() - starved.keys()):
            self._on_change(worker, None)
        return replace(view, leader_limits=self.limits)

    # ---- measurements -----------------------------------------------------------------------------------------------

    def _remember(self, reports: Mapping[Worker, WorkerStats], now_ms: int) -> None:
        current = {}
        for worker, stats in reports.items():
            if is_delayed(stats):
                delay = current[worker] = self._current.get(worker) or _Delay(now_ms, now_ms, stats.cpu_share)
                delay.seen_ms = now_ms
                delay.share = min(delay.share, stats.cpu_share)
                delay.wait_ms = max(delay.wait_ms, stats.input_wait_ms)
                if delay.duration_ms >= REMEMBER_AFTER_MS:
                    self._remembered[worker] = delay
            elif worker in self._remembered and stats.cpu_used > FACTOR * self._remembered[worker].share:
                del self._remembered[worker]  # the worker gets more now, but its pause goes on
        self._current = current

        since_ms = now_ms - PAUSE_MS_MAX
        limits = self.limits
        self._remembered = {one: at for one, at in self._remembered.items() if at.seen_ms > since_ms or one in limits}
        self._pauses = {one: at for one, at in self._pauses.items() if at.until_ms > since_ms or one in limits}

    def _is_as_slow(self, other: Worker, worker: Worker) -> bool:
        """Whether `other` was delayed without a clearly higher share than `worker`."""
        return other in self._remembered and self._remembered[other].share < FACTOR * self._remembered[worker].share

    def _has_proof(self, worker: Worker, used: list[float], *, is_follower: bool) -> bool:
        """Whether a peer uses clearly more CPU time than a worker gets. `used` has the cores of the peers that may be
        faster, and that wait clearly less.

        A worker that is delayed even without leaders cannot give its peers more work, so any higher use suffices. And
        the proof of the last pause still counts, which makes a failed retry short.
        """
        if used and worker in self._pauses and self._pauses[worker].has_proof:
            return True
        return max(used, default=0.0) > (1 if is_follower else FACTOR) * self._remembered[worker].share

    # ---- limits -----------------------------------------------------------------------------------------------------

    def _may_try(
        self, worker: Worker, used: list[float], view: ClusterView, settings: ScheduleSection, now_ms: int
    ) -> bool:
        """Whether a delayed worker should shed half of its leaders now. See `_has_proof` for `used`."""
        if not used or not (settings.spread_leaders or settings.balance_leaders):
            return False
        pause = self._pauses.get(worker)
        if pause is not None and pause.leaders_max is not None:
            return now_ms >= pause.changed_ms + TRIAL_STEP_MS
        if pause is not None and now_ms < pause.until_ms:
            return False
        # Several slow nodes may have equal quotas, and a trial would then only disturb the spreading of the load.
        has_equal = any(other.store != worker.store and self._is_as_slow(other, worker) for other in self._remembered)
        return view.is_at_rest or not has_equal or max(used) > self._remembered[worker].share

    def _limit(self, worker: Worker, leaders_max: int, now_ms: int) -> _Pause:
        """Lower the limit of a worker, or begin its next pause."""
        share = self._remembered[worker].share
        pause = self._pauses.get(worker)
        if pause is not None and pause.leaders_max is not None:
            pause.leaders_max = min(pause.leaders_max, leaders_max)
            pause.share = share
        else:
            length_ms = PAUSE_MS_MIN if pause is None else min(2 * pause.length_ms, PAUSE_MS_MAX)
            pause = self._pauses[worker] = _Pause(length_ms, now_ms + length_ms, share, leaders_max, has_proof=False)
        pause.changed_ms = now_ms
        return pause

    def _end_pauses(self, now_ms: int) -> None:
        """End the limits whose pause is over, unless the worker is still delayed."""
        for worker, pause in self._pauses.items():
            if pause.leaders_max is not None and now_ms >= pause.until_ms and worker not in self._current:
                pause.leaders_max = None
                pause.until_ms = now_ms

    def _end_trial(self, worker: Worker, now_ms: int) -> None:
        """End the limit of a worker that has no faster peer. A starved worker completes its pause."""
        pause = self._pauses.get(worker)
        if pause is None or pause.leaders_max is None or (pause.has_proof and now_ms < pause.until_ms):
            return
        pause.leaders_max = None
        pause.until_ms = max(pause.until_ms, now_ms)
        pause.has_proof = False


def _leaders_and_peers(worker: Worker, view: ClusterView) -> Work[tuple[int, set[Worker]]]:
    """The number of regions that a worker leads, and the workers with the other voters of all its regions."""
    leaders = 0
    peers = set[Worker]()
    for load in view.stores[worker.store].loads.values():
        yield
        region = view.regions.get(load.region_id)
        if load.worker_id != worker.id or region is None:
            continue
        leaders += region.leader == worker.store
        peers.update(filter(None, [view.worker_of(region, id_) for id_ in region.voters if id_ != worker.store]))
    return leaders, peers
