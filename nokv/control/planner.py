"""The planner decides where regions, their leaders and the leader of group 0 belong. It is pure, so the manifest
(nokv.manifest.group_zero.scheduling) and the model clusters of the tests run the same code.

About once a second, a *pass* reads a `ClusterView`, lets the observers add the past, calls the schedulers, and advances
the operations that carry out their plans.

- A pass yields for each region (nokv.control.work), and works on the regions as they were at its beginning. A plan for
  a region that has changed since is harmless: the region's leader refuses a change with an older epoch.
- Nothing here is replicated. A new leader begins with an empty queue, and with the schedulers that the settings enable.
"""

from typing import Final, Protocol

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, Worker
from nokv.control.execution.operations import Operation, OperationPlan, OperationQueue
from nokv.control.execution.steps import StepRequest
from nokv.control.leader.placement import ControlGroup, LeaderPlacement
from nokv.control.observations.bulk_loads import BulkLoads
from nokv.control.observations.copies import Copies
from nokv.control.observations.disk_shares import Overflows
from nokv.control.observations.load_history import LoadHistory
from nokv.control.observations.observer import Observer
from nokv.control.observations.split_trials import SplitTrials
from nokv.control.observations.starvation import Starvation
from nokv.control.schedulers import SCHEDULERS, configured_switches, needs_attention, with_switches
from nokv.control.schedulers.common import stores_to_vacate
from nokv.control.schedulers.merges import unneeded_boundaries
from nokv.control.schedulers.missing_replicas import explain_missing_replicas
from nokv.control.schedulers.repair import impaired_regions, urgent_repairs
from nokv.control.schedulers.replica_count import underreplicated_regions
from nokv.control.schedulers.stalled_repairs import stalled_repairs
from nokv.control.schedulers.zones import waits_for_zones
from nokv.control.work import Work, select
from nokv.proto.ids import StoreId
from nokv.proto.placement.scheduling import MissingReplicas

WAITING_INTERVAL_MS: Final = 10_000
"""Time between passes in an idle cluster while a region waits for a replica or a merge, or while the recorded peak of a
region's load is still decaying."""
HEALTHY_INTERVAL_MS: Final = 60_000
"""Time between passes in an idle cluster in which no region waits for anything."""
INTERVAL_MS_PER_REGION: Final = 1
"""The interval between passes is at least this value times the number of regions. A pass takes some tens of
microseconds per region."""


class Cluster(ControlGroup, Protocol):
    """What the planner reads."""

    @property
    def region_count(self) -> int: ...

    def view(self, now_ms: int) -> Work[ClusterView]:
        """All stores and regions, without the additions of observers."""

    def is_quiet(self, settings: ScheduleSection, now_ms: int, *, may_skip: bool) -> Work[bool]:
        """Whether all stores are healthy, and nothing has changed or needed attention since the last call. Without
        `may_skip`, only record the present state and return False."""


class Executor(Protocol):
    """Receives the planner's decisions."""

    def planned(self, operation: Operation) -> None: ...
    def request(self, operation: Operation, request: StepRequest, now_ms: int) -> None: ...
    def ended(self, operation: Operation) -> None: ...

    def starvation_changed(self, worker: Worker, share: float | None) -> None:
        """A worker has become starved with `share` cores, or with None, no longer counts as starved."""


class Planner:
    """The decisions of one node, for the times in which it leads group 0. Times are monotonic milliseconds."""

    def __init__(self, cluster: Cluster, executor: Executor, settings: ScheduleSection) -> None:
        self._cluster: Final = cluster
        self._executor: Final = executor

        self._overflows: Final = Overflows()
        self.bulk_loads: Final = BulkLoads()
        self._history: Final = LoadHistory(lambda: [operation.plan for operation in self.queue.pending()])
        self.starvation: Final = Starvation(executor.starvation_changed)
        self._space_observers: Final[tuple[Observer, ...]] = (self._overflows, self.bulk_loads)
        """The short passes for bulk loads need only these."""
        self._observers: Final[tuple[Observer, ...]] = (
            *self._space_observers,
            self._history,
            self.starvation,  # reads whether the cluster is at rest
            SplitTrials(),  # reads the unmeasured and the limited workers
        )

        self.placement: Final = LeaderPlacement(cluster, self.starvation)

        self.missing: tuple[MissingReplicas, ...] = ()
        """Why regions lacked replicas in the last pass."""
        self.stalled: tuple[StoreId, ...] = ()
        """See NodeStatus.stalled_repairs."""
        self._skip_until_ms = 0
        self.begin(settings, 0)

    def begin(self, settings: ScheduleSection, now_ms: int, *, first_id: int = 1) -> None:
        """Begin a leadership, whose operations have the ids from `first_id`."""
        self.settings = settings
        self.enabled = configured_switches(settings)
        self.plan_counts = dict.fromkeys(SCHEDULERS, 0)
        self.queue = OperationQueue(
            queue_max=settings.queue_max, burst=settings.burst, cooldown_ms=settings.cooldown_ms, first_id=first_id
        )
        self.queue.observers.append(self._executor.ended)
        self.copies = Copies()
        self.missing = ()
        self.stalled = ()
        self._next_pass_ms = now_ms
        self.placement.begin(now_ms)
        for observer in self._observers:
            observer.begin()

    def apply_settings(self, settings: ScheduleSection, now_ms: int) -> None:
        """Use new settings. If an administrator has switched a scheduler on or off, that choice stays until the
        scheduler's own setting changes. A paused pass must not be resumed."""
        before = self.settings
        self.settings = settings
        self._next_pass_ms = now_ms
        self.queue.set_limits(queue_max=settings.queue_max, burst=settings.burst, cooldown_ms=settings.cooldown_ms)
        for name, scheduler in SCHEDULERS.items():
            on = scheduler.is_on(settings)
            if on != scheduler.is_on(before):
                self.switch(name, now_ms, on=on)

    def switch(self, name: str, now_ms: int, *, on: bool) -> None:
        """Switch a scheduler on or off. A paused pass must not be resumed."""
        self.enabled[name] = on
        self._skip_until_ms = now_ms
        if not on:
            own = [one.id for one in self.queue.pending() if one.plan.scheduler == name]
            self.queue.cancel(own, "its scheduler was switched off", now_ms)
            if name == "split-by-size":
                self.bulk_loads.begin()

    def choose_leader(self, leader: StoreId, now_ms: int, *, is_leading: bool) -> StoreId | None:
        """See `LeaderPlacement.choose`. `is_leading` says whether the leadership of the last `begin` still lasts."""
        return self.placement.choose(leader, self.settings, now_ms, may_hand_over=is_leading and self.may_hand_over)

    @property
    def may_hand_over(self) -> bool:
        """Whether the leadership of group 0 may be transferred automatically.

        The settings must enable automatic placement of leaders. And this leader must have no state that a transfer
        would lose: no pending operation, no busy observer, and no scheduler that an administrator has switched on or
        off.
        """
        settings = self.settings
        chooses_leaders = settings.spread_leaders or settings.balance_leaders or settings.leader_zone
        if not chooses_leaders or self.queue.pending() or any(observer.is_busy for observer in self._observers):
            return False
        return self.enabled == configured_switches(settings)

    # ---- a pass -----------------------------------------------------------------------------------------------------

    def run_pass(self, now_ms: int) -> Work[None]:
        """Plan and advance operations, if it is time."""
        interval_ms_min = INTERVAL_MS_PER_REGION * self._cluster.region_count
        if self.bulk_loads.begin_pass(now_ms, interval_ms_min=interval_ms_min):
            yield from self._prepare_loads(now_ms)
        if now_ms < self._next_pass_ms:
            return

        settings = with_switches(self.settings, self.enabled)
        self._next_pass_ms = now_ms + settings.interval_ms
        may_skip = now_ms < self._skip_until_ms and not self.queue.pending() and not self.copies.are_running
        if (yield from self._cluster.is_quiet(self.settings, now_ms, may_skip=may_skip)):
            self.stalled = ()  # no pass is skipped while a store wants a replica
            return

        self._next_pass_ms = now_ms + max(settings.interval_ms, interval_ms_min)
        view = yield from self._observe(self._observers, settings, now_ms)
        self._skip_until_ms = now_ms + (yield from self._pause_ms(view, settings))
        yield from self._plan(view, settings, now_ms)
        self._advance(view, now_ms)
        yield from self._explain(view, settings, now_ms)

    def _prepare_loads(self, now_ms: int) -> Work[None]:
        """Plan and advance operations between the regular passes, while a bulk load waits for its regions."""
        settings = with_switches(self.settings, self.enabled)
        view = yield from self._observe(self._space_observers, settings, now_ms)
        for plan in (yield from self.bulk_loads.plan((yield from self.queue.expected_view(view)), settings)):
            self._offer(plan, plan.scheduler, now_ms)
        self._advance(view, now_ms)

    def _observe(self, observers: tuple[Observer, ...], settings: ScheduleSection, now_ms: int) -> Work[ClusterView]:
        view = yield from self._cluster.view(now_ms)
        for observer in observers:
            view = yield from observer.annotate(view, settings, now_ms)
        return view

    def _plan(self, view: ClusterView, settings: ScheduleSection, now_ms: int) -> Work[None]:
        if self.enabled["repair"]:
            for plan in (yield from urgent_repairs(view, settings, self.queue)):
                self._offer(plan, "repair", now_ms)

        expected = yield from self.queue.expected_view(view)
        for name, scheduler in SCHEDULERS.items():
            yield
            if not self.enabled[name]:
                continue
            plans = yield from scheduler.plan(expected, settings)
            for plan in plans:
                for observer in self._observers:
                    yield from observer.record(plan, view, settings, now_ms)
            accepted = [plan for plan in plans if self._offer(plan, name, now_ms)]
            if accepted:
                expected = yield from self.queue.expected_view(view)

    def _offer(self, plan: OperationPlan, scheduler: str, now_ms: int) -> bool:
        """Add a plan to the queue. Returns whether the queue has accepted it."""
        operation = self.queue.offer(plan, now_ms)
        if operation is None:
            return False
        self.plan_counts[scheduler] += 1
        self._executor.planned(operation)
        return True

    def _advance(self, view: ClusterView, now_ms: int) -> None:
        for operation, request in self.queue.tick(view, now_ms):
            self._executor.request(operation, request, now_ms)

    def _explain(self, view: ClusterView, settings: ScheduleSection, now_ms: int) -> Work[None]:
        """Update what administrators are told about missing replicas."""
        self.missing = yield from explain_missing_replicas(view, settings, self.enabled, self.queue.pending())
        is_blocked = bool(self.missing) and all(one.remedy for one in self.missing)
        yield from self.copies.measure(view, settings, self.queue.pending(), now_ms, is_blocked=is_blocked)
        self.stalled = yield from stalled_repairs(view, settings, self.enabled)

    def _pause_ms(self, view: ClusterView, settings: ScheduleSection) -> Work[int]:
        """For how long passes may be skipped in a quiet cluster, because a pass over many regions is expensive. The
        pause is limited, because some plans become due merely because time passes."""
        vacated = stores_to_vacate(view, settings)
        if vacated or any(store.behind for store in view.stores.values()):
            return 0  # skip no pass, because a store may return or catch up at any time
        if any(observer.is_active for observer in self._observers):
            return 0
        has_peaks = not self._history.is_cool
        loads = (store.loads.values() for store in view.stores.values())
        if has_peaks and (yield from select(loads, lambda of_store: needs_attention(of_store, settings))):
            return 0
        if (
            has_peaks
            or any(store.disk_full for store in view.stores.values())
            or (yield from impaired_regions(view, vacated))
            or (yield from underreplicated_regions(view, settings))
            or (yield from waits_for_zones(view, settings))
            or (settings.merge_small and (yield from unneeded_boundaries(view, settings)))
        ):
            return min(WAITING_INTERVAL_MS, int(settings.merge_after_s * 1000))
        return HEALTHY_INTERVAL_MS
