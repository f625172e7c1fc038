"""Remembers how the loads of workers and regions have developed, so that schedulers do not act on one measurement.

The planner passes each view of the cluster through `LoadHistory.annotate`, which adds:

- `ClusterView.overloaded`: workers that have been overloaded for two *cooldowns* (`schedule.cooldown_ms`). So a short
  peak causes no move.
- `ClusterView.unmeasured`: workers whose load has been changed by a split, a merge, a move or a transfer within the
  last cooldown, or will be changed by a pending operation. Their measurements are out of date.
- `ClusterView.is_at_rest`: whether the last such change is long ago.
- `RegionView.peak_us_per_s`: the highest recent load. So a pause in the load causes no merge.
- `RegionView.follower_peak_us_per_s`: the same for followers. A pause between two writes does not make a follower count
  as *cool*, that is, as having negligible load (schedulers/worker_loads.py).

Changes are found by comparing views, so changes by administrators and by failures count too.
"""

from collections.abc import Callable, Iterable, Iterator, Set
from typing import Final

from msgspec.structs import replace

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, Worker
from nokv.control.execution.operations import OperationPlan
from nokv.control.execution.steps import MoveToWorker
from nokv.control.observations.observer import Observer
from nokv.control.schedulers.worker_loads import WorkerLoads, cool_us_per_s
from nokv.control.work import Work, select
from nokv.proto.ids import RegionId

OVERLOAD_COOLDOWNS: Final = 2
"""A worker must be overloaded for this many times `schedule.cooldown_ms`: by default 10 s."""
REST_COOLDOWNS: Final = 6
"""The cluster is at rest if no worker has been in `ClusterView.unmeasured` for this many cooldowns."""
PEAK_HALVINGS: Final = 4
"""The recorded peak of a region's load is halved this many times within `schedule.merge_after_s`. After that time, even
a peak of a full CPU core is too low to prevent a merge."""

Role = tuple[RegionId, int, bool]
"""The properties of a replica that determine the load of its worker: its region, the version of the range, and whether
it leads."""


class LoadHistory(Observer):
    """The history of one leader of group 0. Times are monotonic milliseconds."""

    def __init__(self, pending: Callable[[], Iterable[OperationPlan]] = tuple) -> None:
        """`pending` returns the plans of the pending operations."""
        self._pending: Final = pending
        self.begin()

    def begin(self) -> None:
        """Forget all loads."""
        self._seen_ms = self._rests_from_ms = 0
        self._peaks: dict[RegionId, float] = {}
        """The highest recent CPU time of each region's leader. Cool regions, whose load is negligible, are left out."""
        self._follower_peaks: dict[RegionId, float] = {}
        """The highest recent CPU time of any follower, for each region in `_peaks`."""
        self._roles: dict[Worker, set[Role]] = {}
        self._changed_ms: dict[Worker, int] = {}
        self._overloaded_since_ms: dict[Worker, int] = {}

    @property
    def is_cool(self) -> bool:
        """Whether all regions have had negligible load lately. No recorded peak is decaying then, so the mere passing
        of time does not change the result of `annotate`."""
        return not self._peaks

    def annotate(self, view: ClusterView, settings: ScheduleSection, now_ms: int) -> Work[ClusterView]:
        """Record a view, and return it with its history."""
        before = self._peaks
        view = yield from self._update_peaks(view, settings, now_ms)
        lasting = yield from select(before, lambda id_: id_ in self._peaks or id_ not in view.regions)
        yield from self._update_roles(view, set(lasting), now_ms)
        for plan in self._pending():
            if plan.region_id in self._peaks:
                self._changed_ms.update(dict.fromkeys(_changed_workers(plan, view), now_ms))
        self._changed_ms = {one: at for one, at in self._changed_ms.items() if now_ms - at < settings.cooldown_ms}
        if self._changed_ms:
            self._rests_from_ms = now_ms + REST_COOLDOWNS * settings.cooldown_ms
        view = replace(view, is_at_rest=now_ms >= self._rests_from_ms)
        since = self._overloaded_since_ms
        since = {worker: since.get(worker, now_ms) for worker in WorkerLoads(view, settings).overloaded()}
        self._overloaded_since_ms = since
        long_ago_ms = now_ms - OVERLOAD_COOLDOWNS * settings.cooldown_ms
        return replace(
            view,
            overloaded=frozenset(worker for worker, since_ms in since.items() if since_ms <= long_ago_ms),
            unmeasured=frozenset(self._changed_ms),
        )

    def _update_peaks(self, view: ClusterView, settings: ScheduleSection, now_ms: int) -> Work[ClusterView]:
        fading = 0.5 ** (PEAK_HALVINGS * (now_ms - self._seen_ms) / max(1.0, settings.merge_after_s * 1000))
        cool = cool_us_per_s(settings)
        regions = dict(view.regions)
        peaks = {}
        followers = {}
        for id_, region in view.regions.items():
            yield
            if (peak := max(_cost(region), fading * self._peaks.get(id_, 0.0))) >= cool:
                peaks[id_] = peak
                followers[id_] = max(_follower_cost(region, view), fading * self._follower_peaks.get(id_, 0.0))
                regions[id_] = replace(region, peak_us_per_s=peak, follower_peak_us_per_s=followers[id_])
        self._peaks = peaks
        self._follower_peaks = followers
        self._seen_ms = now_ms
        return replace(view, regions=regions)

    def _update_roles(self, view: ClusterView, lasting: Set[RegionId], now_ms: int) -> Work[None]:
        """Find the workers whose replicas have changed.

        Only replicas with significant load are tracked, so a replica also appears or disappears when its load rises or
        falls. That must not count as a change. So only the regions in `lasting` are compared: they had significant load
        in the last view, and either still have it or no longer exist.
        """
        roles: dict[Worker, set[Role]] = {}
        for region_id in self._peaks:
            yield
            region = view.regions[region_id]
            for store_id in region.stores:
                load = view.stores[store_id].loads.get(region_id) if store_id in view.stores else None
                if load is not None:
                    role = region_id, region.description.epoch.version, load.leads
                    roles.setdefault(Worker(store_id, load.worker_id), set()).add(role)
        for worker in roles.keys() | self._roles.keys():
            yield
            new = roles.get(worker, set())
            old = self._roles.pop(worker, set())
            if any(role[0] in lasting for role in new ^ old):
                self._changed_ms[worker] = now_ms
        self._roles = roles


def _changed_workers(plan: OperationPlan, view: ClusterView) -> Iterator[Worker]:
    """The workers whose load a plan will change.

    A move within a node changes nothing on other nodes. If it counted there, a worker with the replicas of many regions
    would never be measured, and so never be relieved.
    """
    targets = [Worker(step.store, step.worker) for step in plan.steps if isinstance(step, MoveToWorker)]
    yield from targets
    only_moves = len(targets) == len(plan.steps)
    store_ids = [target.store for target in targets] if only_moves else view.regions[plan.region_id].stores
    for store_id in store_ids:
        if store_id in view.stores and (load := view.stores[store_id].loads.get(plan.region_id)) is not None:
            yield Worker(store_id, load.worker_id)


def _cost(region: RegionView) -> float:
    return 0.0 if region.load is None else region.load.cost_us_per_s


def _follower_cost(region: RegionView, view: ClusterView) -> float:
    loads = (view.stores[id_].loads.get(region.id) for id_ in region.stores if id_ in view.stores)
    return max((load.cost_us_per_s for load in loads if load is not None and not load.leads), default=0.0)
