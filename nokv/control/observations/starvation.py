"""Finds the workers that get much less CPU time than the other replicas of their regions, and limits their leaders.

Such a worker looks idle to the schedulers that compare CPU time, so they would give it even more leaders.

- A worker is *delayed* if its input waits, and it gets less than half a core while it has work. Its *share* is the CPU
  time that it gets meanwhile. Shares are remembered, because a worker without load is never delayed.
- A worker is *starved* if another voter's worker uses more than twice its share. It sheds all leaders.
- Clients that wait for a delayed worker leave the other workers idle, and the share of an idle worker is unknown. So a
  *trial* sheds half of the leaders. The trial ends if a worker of another node is delayed at a similar share, as in a
  cluster whose containers have equal quotas.
- A limit ends after a pause, once the worker is no longer delayed. The pause doubles with each limit.
- A new leader of group 0 inherits the starved workers, because they have no leaders and so would look idle again.

Workers of versions before 0.9 report no waits. They get no limit, and are no reason for a limit.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, Worker
from nokv.control.observations.observer import Observer
from nokv.control.schedulers.common import has_waiting_input, is_fresh
from nokv.control.work import Work
from nokv.proto.stats import WorkerStats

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
"""The shortest and the longest limit. Shares and earlier limits are remembered for the longest time too."""


def is_delayed(stats: WorkerStats) -> bool:
    """Whether the input of a worker waits because the worker lacks CPU time."""
    return has_waiting_input(stats) and stats.cpu_share < 1 / FACTOR


@dataclass(slots=True)
class _Delay:
    """The last period in which a worker was delayed."""

    began_ms: int
    seen_ms: int
    share: float
    """The lowest share of the period."""

    @property
    def duration_ms(self) -> int:
        return self.seen_ms - self.began_ms


@dataclass(slots=True)
class _Limit:
    leaders_max: int
    changed_ms: int
    until_ms: int
    is_starved: bool = False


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
        self._limits: dict[Worker, _Limit] = {}
        self._pauses: dict[Worker, tuple[int, int]] = {}
        """The length and the end of each worker's last pause."""

    def inherit(self, worker: Worker, share: float, now_ms: int) -> None:
        """Begin a pause for a worker that an earlier leader has found starved."""
        self._remembered[worker] = _Delay(now_ms, now_ms, share)
        self._limit(worker, 0, now_ms).is_starved = True

    @property
    def is_active(self) -> bool:
        """Whether the mere passing of time may change the result of `annotate`."""
        return bool(self._current or self._limits)

    @property
    def starved(self) -> dict[Worker, float]:
        """The starved workers with their shares, in cores."""
        return {
            worker: self._remembered[worker].share for worker, one in sorted(self._limits.items()) if one.is_starved
        }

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
        self._end_limits(now_ms)

        may_shed = settings.spread_leaders or settings.balance_leaders
        delayed = {worker for worker, delay in self._current.items() if delay.duration_ms >= LIMIT_AFTER_MS}
        on_trial = {worker for worker, limit in self._limits.items() if not limit.is_starved and worker in reports}
        for worker in sorted(delayed | on_trial):
            leaders, others = yield from _leaders_and_other_voters(worker, view)
            peers = [reports[other] for other in others if other in reports]
            share = self._remembered[worker].share
            if any(peer.cpu_used > FACTOR * share for peer in peers):
                self._limit(worker, 0, now_ms).is_starved = True
            elif worker in self._limits and self._limits[worker].is_starved:
                continue
            elif self._has_equal(worker):
                self._limits.pop(worker, None)
                self._pauses.pop(worker, None)
            elif may_shed and worker in delayed and leaders and self._may_try(worker, reports[worker], peers, now_ms):
                self._limit(worker, leaders // 2, now_ms)

        starved = self.starved
        for worker in sorted(starved.keys() - before.keys()):
            self._on_change(worker, starved[worker])
        for worker in sorted(before.keys() - starved.keys()):
            self._on_change(worker, None)
        return replace(view, leader_limits={worker: limit.leaders_max for worker, limit in self._limits.items()})

    def _remember(self, reports: Mapping[Worker, WorkerStats], now_ms: int) -> None:
        current = {}
        for worker, stats in reports.items():
            if is_delayed(stats):
                delay = current[worker] = self._current.get(worker) or _Delay(now_ms, now_ms, stats.cpu_share)
                delay.seen_ms = now_ms
                delay.share = min(delay.share, stats.cpu_share)
                if delay.duration_ms >= REMEMBER_AFTER_MS:
                    self._remembered[worker] = delay
            elif worker in self._remembered and stats.cpu_used > FACTOR * self._remembered[worker].share:
                del self._remembered[worker]  # the worker gets more now
                self._limits.pop(worker, None)
        self._current = current

        since_ms = now_ms - PAUSE_MS_MAX
        remembered = self._remembered.items()
        self._remembered = {one: delay for one, delay in remembered if delay.seen_ms > since_ms or one in self._limits}
        self._pauses = {worker: pause for worker, pause in self._pauses.items() if pause[1] > since_ms}

    def _end_limits(self, now_ms: int) -> None:
        """End the limits whose pause is over. A worker that is still delayed keeps its limit, unless the workers of
        other nodes have become as slow."""
        for worker, limit in list(self._limits.items()):
            if now_ms >= limit.until_ms and (worker not in self._current or self._has_equal(worker)):
                del self._limits[worker]

    def _has_equal(self, worker: Worker) -> bool:
        """Whether a worker of another node was delayed without a clearly higher share."""
        share_max = FACTOR * self._remembered[worker].share
        return any(other.store != worker.store and one.share < share_max for other, one in self._remembered.items())

    def _may_try(self, worker: Worker, stats: WorkerStats, peers: list[WorkerStats], now_ms: int) -> bool:
        """Whether the last step of a trial has had its effect, and another voter waits clearly less."""
        if worker in self._limits and now_ms < self._limits[worker].changed_ms + TRIAL_STEP_MS:
            return False
        return any(FACTOR * peer.input_wait_ms <= stats.input_wait_ms for peer in peers)

    def _limit(self, worker: Worker, leaders_max: int, now_ms: int) -> _Limit:
        """Lower the limit of a worker, or begin its next pause."""
        limit = self._limits.get(worker)
        if limit is None:
            pause_ms = min(2 * self._pauses[worker][0], PAUSE_MS_MAX) if worker in self._pauses else PAUSE_MS_MIN
            self._pauses[worker] = pause_ms, now_ms + pause_ms
            limit = self._limits[worker] = _Limit(leaders_max, now_ms, now_ms + pause_ms)
        limit.leaders_max = min(limit.leaders_max, leaders_max)
        limit.changed_ms = now_ms
        return limit


def _leaders_and_other_voters(worker: Worker, view: ClusterView) -> Work[tuple[int, set[Worker]]]:
    """The number of regions that a worker leads, and the workers with the other voters of all its regions."""
    leaders = 0
    others = set[Worker]()
    for load in view.stores[worker.store].loads.values():
        yield
        region = view.regions.get(load.region_id)
        if load.worker_id != worker.id or region is None:
            continue
        leaders += region.leader == worker.store
        others.update(filter(None, [view.worker_of(region, id_) for id_ in region.voters if id_ != worker.store]))
    return leaders, others
