"""Runs the schedulers while this replica leads group 0, and sends the requests of their operations.

Once a second, the leader makes a `ClusterView` of the directory and the store heartbeats, passes it to each scheduler
(`nokv.control.schedulers`), and adds their plans to the operation queue (`nokv.control.execution.operations`).

- A pass pauses every SLICE_US, so that the process issues timestamps meanwhile. The pass works on the regions as they
  were at its beginning. A plan for a region that has changed since is harmless: the region's leader refuses a split,
  merge or change of members with an older epoch.
- Nothing here is replicated. A new leader begins with an empty queue, and with the schedulers that the settings enable.
- A store that has never sent a heartbeat to this leader counts as silent only since this leader was elected.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from nokv.access.rights import Caller
from nokv.config import NodeConfig, ScheduleSection
from nokv.control.cluster_view import (
    INFINITE_MS,
    NO_LOAD,
    ClusterView,
    RegionView,
    StoreView,
    Worker,
    capacity_of,
    kept_bytes_of,
)
from nokv.control.execution.added_learners import AddedLearners
from nokv.control.execution.operations import Operation, OperationPlan, OperationQueue
from nokv.control.execution.steps import (
    AddLearner,
    MoveToWorker,
    SplitAt,
    Step,
    StepRequest,
    TransferLeader,
    describe,
    new_voters,
)
from nokv.control.leader.voters import control_voters_wanted
from nokv.control.observations.copies import Copies
from nokv.control.observations.disk_shares import Overflows, with_byte_weights
from nokv.control.observations.load_history import LoadHistory
from nokv.control.observations.split_trials import SplitTrials
from nokv.control.observations.starvation import PAUSE_MS_MIN, Starvation, is_delayed
from nokv.control.replicated.state import ControlState
from nokv.control.schedulers import SCHEDULERS, configured_switches, needs_attention, with_switches
from nokv.control.schedulers.common import has_replica, stores_to_vacate, voters_wanted
from nokv.control.schedulers.merges import unneeded_boundaries
from nokv.control.schedulers.missing_replicas import explain_missing_replicas
from nokv.control.schedulers.repair import impaired_regions, urgent_repairs
from nokv.control.schedulers.replica_count import underreplicated_regions
from nokv.control.schedulers.stalled_repairs import stalled_repairs
from nokv.control.schedulers.zones import STEADY_MS, takes_preferred_leaders, waits_for_zones
from nokv.control.stores.change_detector import ChangeDetector
from nokv.control.stores.heartbeats import Heartbeats
from nokv.control.work import Work, finish, select
from nokv.events.attempts import without_counts
from nokv.events.cluster import WORKER_STARVED, WORKER_TRIED_AGAIN
from nokv.events.journal import EventType, Journal
from nokv.events.regions import OPERATION_DONE, OPERATION_FAILED, OPERATION_PLANNED, OPERATION_STEP_FAILED
from nokv.manifest.client_handlers import ClientCall, Handler, Handlers, Outcome
from nokv.manifest.group_zero.bulk_loads import BulkLoads
from nokv.manifest.heartbeat_parts import HeartbeatPart
from nokv.manifest.moves.worker_moves import WorkerMoves
from nokv.manifest.stores.labels import StoreLabels
from nokv.proto import errors
from nokv.proto.control import StoreHeartbeat
from nokv.proto.formats import DISK_SHARES_FORMAT
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import RegionId, StoreId, Term, WorkerId
from nokv.proto.labels import Labels
from nokv.proto.placement.moves import MoveWorkerReply, MoveWorkerRequest
from nokv.proto.placement.scheduling import (
    MissingReplicas,
    OperationsReply,
    OperationsRequest,
    OperationState,
    OperationStep,
    PrepareLoadReply,
    PrepareLoadRequest,
    RegionLoad,
    Replication,
    SchedulersReply,
    SchedulersRequest,
    SchedulerStatus,
    decode_outcome,
    decode_step,
)
from nokv.proto.region import FIRST_EPOCH, PeerRole, Region, RegionEpoch
from nokv.proto.replication.link import TO_OWN_STORE
from nokv.proto.replication.region_changes import ChangeRefusalReason
from nokv.proto.stats import SERVING
from nokv.proto.stores import StoreInfo, StoreState
from nokv.proto.vitals import FRESH_MS
from nokv.region.spread import Spread
from nokv.version import __version__
from nokv.workers.base.effects import Effects
from nokv.workers.region_changes.causes import is_redirect, is_usual_wait, refusal_cause, shortened
from nokv.workers.region_changes.scheduler_steps import outcome_frame
from nokv.workers.replica.replica import Replica

TERM_SHIFT: Final = 24
"""The high bits of an operation id are the leader's term, so no two leaders use the same id."""
STEP_SHIFT: Final = 8
"""The number of a step has the operation id in its high bits and the step's index in its low bits."""
WAITING_INTERVAL_MS: Final = 10_000
"""Time between scheduler passes in an idle cluster while a region waits for a replica or a merge, or while the recorded
peak of a region's load is still decaying."""
HEALTHY_INTERVAL_MS: Final = 60_000
"""Time between scheduler passes in an idle cluster in which no region waits for anything."""
LEARNER_LIST_MS_MAX: Final = 60_000
"""Store heartbeats list the learners that schedulers have added (nokv.control.execution.added_learners). A new leader
of group 0 uses these lists only from heartbeats that are at most this old."""
SUCCESSION_MS: Final = 5_000
"""A former leader of group 0 lists the starved workers for this long, so that its successor finds them."""
INTERVAL_MS_PER_REGION: Final = 1
"""The interval between scheduler passes is at least this value times the number of regions. A pass takes some tens of
microseconds per region."""
REASONS_MAX: Final = 8
"""Maximum number of reasons for missing replicas in the node's status, which every store heartbeat contains."""
SLICE_US: Final = 2_000
"""Time after which a pass pauses at its next yield."""

_move_request: Final = msgspec.msgpack.Decoder(MoveWorkerRequest)
_move_reply: Final = msgspec.msgpack.Decoder(MoveWorkerReply)


class SchedulerDriver:
    """The schedulers and their queue on this node. Times are monotonic milliseconds."""

    def __init__(
        self,
        config: NodeConfig,
        state: ControlState,
        replica: Replica,
        heartbeats: Heartbeats,
        moves: WorkerMoves,
        journal: Journal,
        stopwatch_us: Callable[[], int],
    ) -> None:
        self.settings = config.schedule
        """Can be replaced while the node runs."""
        self._store_id: Final = StoreId(config.node.store_id)
        self._heartbeat_ms: Final = config.manifest.heartbeat_ms
        self._voters_max: Final = config.manifest.voters_max
        self._state: Final = state
        self._replica: Final = replica
        self._heartbeats: Final = heartbeats
        self._labels: Final = StoreLabels(state, heartbeats)
        self._moves: Final = moves
        self._journal: Final = journal
        self._stopwatch_us: Final = stopwatch_us
        self.learners: Final = AddedLearners()
        self._trials: Final = SplitTrials()
        self._overflows: Final = Overflows()

        # State of one leadership
        self._applied_settings = self.settings
        self._queue: OperationQueue | None = None
        self._pass: Work[None] | None = None
        self._requests: Final[list[tuple[StoreId, bytes]]] = []
        """The requests that the pass has made since its last pause, as (receiving store, frame). `resume` sends
        them."""
        self._term = Term(0)
        self._since_ms = 0
        self._next_check_ms = 0
        self._enabled: dict[str, bool] = {}
        self._plan_counts: dict[str, int] = {}
        self._epochs: dict[RegionId, tuple[RegionEpoch, int, int]] = {}
        """Three values for each region: its epoch, the time at which this leader first saw that epoch, and the time at
        which this leader first saw the epoch's `conf_ver`."""
        self._history = LoadHistory()
        self._starvation = Starvation()
        self._copies = Copies()
        self._led_ms = 0
        """The last time at which this store led group 0."""
        self._last_move_ms: dict[StoreId, int] = {}
        self._copy_timeout_ms: dict[StoreId, int] = {}
        self._bulk_loads: Final = BulkLoads()
        self._changes: Final = ChangeDetector()
        self._skip_until_ms = 0
        self._next_handover_ms = 0
        self._seen_labels: list[Labels] = []
        self.missing: tuple[MissingReplicas, ...] = ()
        """Why regions lacked replicas in the last pass. Empty unless this replica leads."""
        self.stalled: tuple[StoreId, ...] = ()
        """See NodeStatus.stalled_repairs."""

    @property
    def may_hand_over(self) -> bool:
        """Whether the leadership of group 0 may be transferred automatically.

        The settings must enable automatic placement of leaders. And this leader must have no state that a transfer
        would lose: no pending operation, no split whose benefit is still being measured, and no scheduler that an
        administrator has switched on or off.
        """
        settings = self._applied_settings
        chooses_leaders = settings.spread_leaders or settings.balance_leaders or settings.leader_zone
        if self._queue is None or self._queue.pending() or self._trials.is_busy or not chooses_leaders:
            return False
        return all(on == SCHEDULERS[name].is_on(settings) for name, on in self._enabled.items())

    @property
    def starved(self) -> tuple[tuple[StoreId, WorkerId, float], ...]:
        """See NodeStatus.starved."""
        return tuple((worker.store, worker.id, share) for worker, share in self._starvation.starved.items())

    def replication(self) -> Replication:
        """See NodeStatus.replication."""
        stores = self._state.stores()
        staying = tuple(info.id for info in stores if self._is_up(info))
        spread = Spread(self._labels.all(), self.settings.leader_zone)
        return Replication(
            staying=staying,
            leaving=tuple(info.id for info in stores if info.id not in staying),
            replicas=self.settings.replicas,
            region_voters=voters_wanted(len(staying), self.settings.replicas),
            control_voters=control_voters_wanted(staying, spread, self._voters_max),
            missing=self.missing[:REASONS_MAX],
            copies=None if self._queue is None else self._copies.progress,
        )

    def in_leader_zone(self, wanted: StoreId | None, now_ms: int) -> StoreId | None:
        """The store that should lead group 0 instead of this store, if any. `wanted` is a store that would be closer to
        the writes, but `schedule.leader_zone` takes precedence."""
        zone = self._applied_settings.leader_zone
        if not zone or not self.may_hand_over or (wanted is not None and self._labels.of(wanted).zone == zone):
            return wanted
        if self._labels.of(self._store_id).zone == zone:
            return None
        if now_ms < self._next_handover_ms:
            return wanted
        self._next_handover_ms = now_ms + STEADY_MS
        voters = {peer.store_id for peer in self._replica.region.peers if peer.role is PeerRole.VOTER}
        there = (info for info in self._state.stores() if info.id in voters and self._labels.of(info.id).zone == zone)
        return next((info.id for info in there if takes_preferred_leaders(self._store_view(info, now_ms))), wanted)

    def heartbeat_part(self, now_ms: int) -> HeartbeatPart:
        """See HeartbeatSource."""
        return HeartbeatPart(added_learners=self.learners.all())

    # ---- time -------------------------------------------------------------------------------------------------------

    def tick(self, effects: Effects, now_ms: int) -> None:
        """Run the schedulers if it is time, and send the requests that are due."""
        self.learners.forget_ended(self._state.directory.get, now_ms)
        if self._queue is not None and (not self._replica.serves_reads or self._term != self._replica.term):
            for operation in self._queue.pending():
                self._log_end(OPERATION_FAILED, operation, now_ms, cause="this node no longer leads the control plane")
        if not self._replica.serves_reads:
            self._queue = None
            self._pass = None
            self.missing = ()
            self._copy_timeout_ms.clear()
            if self._starvation.is_active and now_ms - self._led_ms > SUCCESSION_MS:
                self._starvation = Starvation()
            self._judge_own_repair(now_ms)
            return
        self._led_ms = now_ms
        if self._queue is None or self._term != self._replica.term:
            self._begin(now_ms)
        queue = self._queue
        assert queue is not None
        if self._applied_settings is not self.settings:
            self._apply_settings(queue, now_ms)
        if self._pass is None:
            self._pass = self._run_pass(queue, now_ms)
            self.resume(effects)

    def _judge_own_repair(self, now_ms: int) -> None:
        """Set `stalled` on a node that does not lead. The leader knows more obstacles, but a leader of version 0.7
        reports none."""
        seen = self._heartbeats.store(self._store_id)
        wanted = () if seen is None else seen.heartbeat.repairs.wanted
        if not wanted:
            self.stalled = ()
        elif now_ms >= self._next_check_ms:
            self._next_check_ms = now_ms + max(self.settings.interval_ms, INTERVAL_MS_PER_REGION * len(wanted))
            stores = {info.id: self._store_view(info, now_ms) for info in self._state.stores()}
            listed = filter(None, map(self._state.directory.get, wanted))
            view = ClusterView(stores, {one.id: self._region_view(one, stores, now_ms) for one in listed})
            enabled = configured_switches(self.settings)
            stalled = finish(stalled_repairs(view, self.settings, enabled))
            self.stalled = tuple(store_id for store_id in stalled if store_id == self._store_id)

    @property
    def is_in_pass(self) -> bool:
        """Whether a pass has paused, and `resume` should be called without delay."""
        return self._pass is not None and self._replica.serves_reads and self._term == self._replica.term

    def resume(self, effects: Effects) -> None:
        """Run the next slice of the pass. REQUIRES: `is_in_pass`."""
        assert self._pass is not None
        until_us = self._stopwatch_us() + SLICE_US
        if all(self._stopwatch_us() < until_us for _ in self._pass):
            self._pass = None
        while self._requests:
            self._send(*self._requests.pop(0), effects)

    def _run_pass(self, queue: OperationQueue, now_ms: int) -> Work[None]:
        yield from self._prepare_loads(queue, now_ms)
        if now_ms < self._next_check_ms:
            return
        settings = with_switches(self._applied_settings, self._enabled)
        self._next_check_ms = now_ms + settings.interval_ms
        if (yield from self._can_skip(queue, settings, now_ms)):
            self.stalled = ()  # no pass is skipped while a store wants a replica
            return
        self._next_check_ms = now_ms + max(settings.interval_ms, INTERVAL_MS_PER_REGION * len(self._state.directory))
        pending = [operation.plan for operation in queue.pending()]
        view = yield from self._history.annotate((yield from self._view(now_ms)), pending, settings, now_ms)
        view = yield from self._limit_starved_workers(view, settings, now_ms)
        view = yield from self._trials.annotate(view, settings, now_ms)
        self._skip_until_ms = now_ms + (yield from self._pause_ms(view, settings))
        if self._enabled["repair"]:
            for plan in (yield from urgent_repairs(view, settings, queue)):
                if self._offer(queue, plan, now_ms):
                    self._plan_counts["repair"] += 1
        expected = yield from queue.expected_view(view)
        for name, scheduler in SCHEDULERS.items():
            yield
            plans = (yield from scheduler.plan(expected, settings)) if self._enabled[name] else ()
            for plan in plans:
                yield from self._trials.record(plan, view, settings, now_ms)
            if accepted := sum(self._offer(queue, plan, now_ms) for plan in plans):
                self._plan_counts[name] += accepted
                expected = yield from queue.expected_view(view)
        for operation, request in queue.tick(view, now_ms):
            self._request_step(operation, request, now_ms)
        self.missing = yield from explain_missing_replicas(view, settings, self._enabled, queue.pending())
        is_blocked = bool(self.missing) and all(one.remedy for one in self.missing)
        yield from self._copies.measure(view, settings, queue.pending(), now_ms, is_blocked=is_blocked)
        self.stalled = yield from stalled_repairs(view, settings, self._enabled)

    def _limit_starved_workers(self, view: ClusterView, settings: ScheduleSection, now_ms: int) -> Work[ClusterView]:
        before = self._starvation.starved
        view = yield from self._starvation.annotate(view, settings, now_ms)
        starved = self._starvation.starved
        for worker in sorted(starved.keys() - before.keys()):
            self._journal.add(WORKER_STARVED, node=worker.store, worker=worker.id, percent=round(100 * starved[worker]))
        for worker in sorted(before.keys() - starved.keys()):
            self._journal.add(WORKER_TRIED_AGAIN, node=worker.store, worker=worker.id)
        return view

    def _offer(self, queue: OperationQueue, plan: OperationPlan, now_ms: int) -> bool:
        """Add a plan to the queue. Returns whether the queue has accepted it."""
        operation = queue.offer(plan, now_ms)
        if operation is not None:
            steps = shortened("; ".join(map(describe, plan.steps)))
            self._log(OPERATION_PLANNED, operation, scheduler=plan.scheduler, plan=steps, why=plan.why)
        return operation is not None

    def _prepare_loads(self, queue: OperationQueue, now_ms: int) -> Work[None]:
        """Plan and advance operations between the regular passes, while a bulk load waits for its regions."""
        if not self._bulk_loads.begin_pass(now_ms, interval_ms_min=INTERVAL_MS_PER_REGION * len(self._state.directory)):
            return
        view = yield from self._view(now_ms)
        settings = with_switches(self._applied_settings, self._enabled)
        for plan in (yield from self._bulk_loads.plan((yield from queue.expected_view(view)), settings)):
            if self._offer(queue, plan, now_ms):
                self._plan_counts[plan.scheduler] += 1
        for operation, request in queue.tick(view, now_ms):
            self._request_step(operation, request, now_ms)

    def _pause_ms(self, view: ClusterView, settings: ScheduleSection) -> Work[int]:
        """For how long passes may be skipped if no region or store changes and no load needs attention. The pause is
        limited, because some plans become due merely because time passes."""
        vacated = stores_to_vacate(view, settings)
        if vacated or self._bulk_loads.announced or any(store.behind for store in view.stores.values()):
            return 0  # skip no pass, because a store may return or catch up at any time
        if self._starvation.is_active:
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

    def _can_skip(self, queue: OperationQueue, settings: ScheduleSection, now_ms: int) -> Work[bool]:
        """Whether the schedulers would return the same plans as in their last pass. A pass over many regions is
        expensive."""
        lately_ms = now_ms - min(FRESH_MS, int(settings.store_gone_s * 1000))
        stores = self._state.stores()
        last_heartbeats = (self._heartbeats.store(info.id) for info in stores)
        fresh = [seen.heartbeat for seen in last_heartbeats if seen is not None and seen.seen_ms > lately_ms]

        is_unchanged = self._is_cluster_unchanged(fresh)
        new_loads = [report.loads for report in fresh if not self._changes.unchanged(report.store.id, report.loads)]
        if not is_unchanged or now_ms >= self._skip_until_ms or queue.pending() or self._copies.are_running:
            return False

        are_stores_healthy = (
            len(fresh) == len(stores) and not any(map(_needs_help, fresh)) and all(map(self._is_up, stores))
        )
        if not are_stores_healthy:
            return False
        return not (yield from select(new_loads, lambda loads: _is_copying(loads) or needs_attention(loads, settings)))

    def _is_cluster_unchanged(self, fresh: list[StoreHeartbeat]) -> bool:
        """Whether regions, replicas, workers, labels and settings are the same as in the last call."""
        counts = (count for heartbeat in fresh for count in (len(heartbeat.loads), len(heartbeat.node.workers)))
        changes = self._state.directory.changes
        is_same = self._changes.unchanged("cluster", changes, self._term, self._applied_settings, *counts)
        labels_before = self._seen_labels
        self._seen_labels = [heartbeat.labels for heartbeat in fresh]
        return is_same and labels_before == self._seen_labels

    def _is_up(self, store: StoreInfo) -> bool:
        record = self._state.store_record(store.id)
        return record is None or (record.state is StoreState.UP and not record.disk_reverted)

    def _begin(self, now_ms: int) -> None:
        settings = self.settings
        term = self._replica.term
        self._applied_settings = settings
        self._pass = None
        self._queue = OperationQueue(
            queue_max=settings.queue_max,
            burst=settings.burst,
            cooldown_ms=settings.cooldown_ms,
            first_id=(term << TERM_SHIFT) + 1,
        )
        self._queue.observers.append(self._operation_ended)
        self._queue.observers.append(self._log_outcome)
        self._term = term
        self._since_ms = now_ms
        self._next_check_ms = now_ms
        self._next_handover_ms = now_ms + STEADY_MS
        self._enabled = configured_switches(settings)
        self._plan_counts = dict.fromkeys(SCHEDULERS, 0)
        self._epochs.clear()
        self._trials.running.clear()
        self._last_move_ms.clear()
        self._copy_timeout_ms.clear()
        self._bulk_loads.clear()
        self._history = LoadHistory()
        self._starvation = Starvation()
        self._copies = Copies()
        for info in self._state.stores():
            seen = self._heartbeats.store(info.id)
            if seen is not None and now_ms - seen.seen_ms <= LEARNER_LIST_MS_MAX:
                self.learners.add(seen.heartbeat.added_learners, now_ms)
            if seen is not None and now_ms - seen.seen_ms <= PAUSE_MS_MIN:
                for store_id, worker_id, share in seen.heartbeat.node.starved:
                    self._starvation.inherit(Worker(store_id, worker_id), share, now_ms)

    def _apply_settings(self, queue: OperationQueue, now_ms: int) -> None:
        """Use new settings. If an administrator has switched a scheduler on or off, that choice stays until the
        scheduler's own setting changes."""
        before = self._applied_settings
        settings = self.settings
        self._applied_settings = settings
        self._next_check_ms = now_ms
        self._pass = None
        queue.set_limits(queue_max=settings.queue_max, burst=settings.burst, cooldown_ms=settings.cooldown_ms)
        for name, scheduler in SCHEDULERS.items():
            on = scheduler.is_on(settings)
            if on != scheduler.is_on(before):
                self._switch(queue, name, now_ms, on=on)

    def _switch(self, queue: OperationQueue, name: str, now_ms: int, *, on: bool) -> None:
        self._enabled[name] = on
        self._skip_until_ms = now_ms
        self._pass = None
        if not on:
            own = [one.id for one in queue.pending() if one.plan.scheduler == name]
            queue.cancel(own, "its scheduler was switched off", now_ms)
            if name == "split-by-size":
                self._bulk_loads.clear()

    def _operation_ended(self, operation: Operation) -> None:
        for step in operation.plan.steps:
            if isinstance(step, TransferLeader):
                region = self._state.directory.get(operation.plan.region_id)
                if region is not None:
                    for peer in region.peers:
                        self._last_move_ms[peer.store_id] = operation.ended_ms
            else:
                self._record_copies(operation, step)

    def _record_copies(self, operation: Operation, step: Step) -> None:
        """Record whether stores have created the replicas that they were given, or failed to do so in time.

        If a step that promotes several replicas times out, only the stores without a replica count as failed.
        """
        store_ids = new_voters(step)
        now_ms = operation.ended_ms
        if operation.state is OperationState.DONE:
            for store_id in store_ids:
                self._copy_timeout_ms.pop(store_id, None)
        elif operation.state is OperationState.TIMED_OUT and operation.plan.steps[operation.step_index] is step:
            stores = {info.id: self._store_view(info, now_ms) for info in self._state.stores() if info.id in store_ids}
            with_replica = {id_ for id_, store in stores.items() if has_replica(store, operation.plan.region_id)}
            without_replica = [id_ for id_ in store_ids if id_ not in with_replica]
            self._copy_timeout_ms.update(dict.fromkeys(without_replica or store_ids, now_ms))

    # ---- the log -----------------------------------------------------------------------------------------------------

    def _note_failure(self, operation: Operation, cause: str) -> None:
        """Remember why an attempt of the current step has failed, and log a new reason."""
        if without_counts(cause) != without_counts(operation.last_failure):
            step = shortened(describe(operation.plan.steps[operation.step_index]))
            self._log(OPERATION_STEP_FAILED, operation, step=step, cause=cause)
        operation.last_failure = cause

    def _log_outcome(self, operation: Operation) -> None:
        if operation.state is OperationState.DONE:
            self._log_end(OPERATION_DONE, operation, operation.ended_ms)
            return
        cause = operation.waiting
        if operation.state is OperationState.TIMED_OUT:
            cause = f"it has timed out (waits for: {cause})"
        self._log_end(OPERATION_FAILED, operation, operation.ended_ms, cause=cause)

    def _log_end(self, event: EventType, operation: Operation, now_ms: int, **fields: object) -> None:
        duration_ms = now_ms - operation.offered_ms
        self._log(event, operation, scheduler=operation.plan.scheduler, duration_ms=duration_ms, **fields)

    def _log(self, event: EventType, operation: Operation, **fields: object) -> None:
        number = operation.id % (1 << TERM_SHIFT)  # as in the table of `nokv-node ctl operations`
        self._journal.add(event, region=operation.plan.region_id, operation=number, **fields)

    # ---- the view of the cluster ------------------------------------------------------------------------------------

    def _view(self, now_ms: int) -> Work[ClusterView]:
        listed = list(self._state.directory)
        before_split = self._regions_before_split()
        stores = {}
        regions = {}
        for info in sorted(self._state.stores(), key=lambda info: info.id):
            yield
            stores[info.id] = self._store_view(info, now_ms)
        if self._state.data_format >= DISK_SHARES_FORMAT:
            stores = with_byte_weights(stores)
        # Compute the cached property `worker_costs` now, while the pass can pause after each store.
        yield from select(stores.values(), lambda store: store.worker_costs)
        for region in listed:
            yield
            regions[region.id] = self._region_view(before_split.get(region.id, region), stores, now_ms)
        for region_id, store_ids in self.learners.existing().items():
            # `abandoned` also gets the learners whose operation is still pending. That is harmless, because schedulers
            # skip a region with a pending operation.
            if region_id in regions:
                regions[region_id] = msgspec.structs.replace(regions[region_id], abandoned=store_ids)
        for region_id in self._epochs.keys() - regions.keys():
            del self._epochs[region_id]
        for region_id in self._differing_regions() & regions.keys():
            regions[region_id] = replace(regions[region_id], differs=True)
        view = yield from self._overflows.annotate(ClusterView(stores, regions), now_ms)
        return (yield from self._bulk_loads.annotate(view, self._applied_settings))

    def _differing_regions(self) -> set[RegionId]:
        reports = (self._heartbeats.store(info.id) for info in self._state.stores())
        return {one.region_id for seen in reports if seen is not None for one in seen.heartbeat.node.differences}

    def _regions_before_split(self) -> dict[RegionId, Region]:
        """The earlier descriptions of regions whose new parts are not listed yet. The parts of a split are reported one
        after the other. In between, no listed region contains the split key, so `step_fault` would cancel a split that
        has succeeded."""
        found: dict[RegionId, Region] = {}
        directory = self._state.directory
        if self._queue is not None:
            for operation in self._queue.pending():
                for step in operation.plan.steps:
                    if isinstance(step, SplitAt) and any(directory.at(key) is None for key in step.keys):
                        routes, _more = directory.routes(step.keys[0], 1)
                        found |= {route.region.id: route.region for route in routes}
        return found

    def _store_view(self, info: StoreInfo, now_ms: int) -> StoreView:
        seen = self._heartbeats.store(info.id)
        record = self._state.store_record(info.id)
        leaving = record is not None and (record.state is not StoreState.UP or record.disk_reverted)
        moved_ms = self._last_move_ms.get(info.id)
        timeout_ms = self._copy_timeout_ms.get(info.id)
        copy_timeout_age_ms = INFINITE_MS if timeout_ms is None else now_ms - timeout_ms
        if seen is None:
            silent_ms = now_ms - self._since_ms
            return StoreView(
                info.id,
                silent_ms,
                leaving=leaving,
                copy_timeout_age_ms=copy_timeout_age_ms,
                seen=False,
                labels=self._labels.of(info.id),
            )
        workers = seen.heartbeat.node.workers
        return StoreView(
            info.id,
            now_ms - seen.seen_ms,
            workers=len(workers),
            leaving=leaving,
            free_bytes=min((one.stats.free_bytes for one in workers if one.stats.free_bytes >= 0), default=-1),
            disk_full=any(one.state == "disk_full" for one in workers),
            loads={load.region_id: load for load in seen.heartbeat.loads},
            last_move_age_ms=INFINITE_MS if moved_ms is None else now_ms - moved_ms,
            copy_timeout_age_ms=copy_timeout_age_ms,
            slow_disk=any(one.stats.slow_disk for one in workers),
            lossy_network=any(one.stats.lossy_network for one in workers),
            other_version=seen.heartbeat.node.version != __version__,
            labels=seen.heartbeat.labels,
            up_ms=seen.heartbeat.node.uptime_ms if all(one.state == "up" for one in workers) else 0,
            repairs=seen.heartbeat.repairs,
            kept_bytes=kept_bytes_of(one.stats for one in workers),
            capacity_bytes=capacity_of([one.stats for one in workers]),
            behind=frozenset(one.worker_id for one in workers if one.stats.is_behind or one.state not in SERVING),
            cpu={one.worker_id: one.stats for one in workers if one.state in SERVING and one.stats.cpu_used >= 0},
            heartbeat_ms=self._heartbeat_ms,
        )

    def _region_view(self, region: Region, stores: Mapping[StoreId, StoreView], now_ms: int) -> RegionView:
        leader = self._state.directory.leader_of(region.id)
        seen = self._heartbeats.region(region.id)
        known = self._epochs.get(region.id)
        if known is None or known[0] != region.epoch:
            members_ms = known[2] if known is not None and known[0].conf_ver == region.epoch.conf_ver else now_ms
            known = self._epochs[region.id] = region.epoch, now_ms, members_ms
        loads: Mapping[RegionId, RegionLoad] = stores[leader].loads if leader in stores else NO_LOAD
        load = loads.get(region.id)
        return RegionView(
            region,
            leader,
            age_ms=now_ms - (self._since_ms if seen is None else seen.seen_ms),
            epoch_age_ms=now_ms - known[1],
            load=load if load is not None and load.leads else None,
            members_age_ms=INFINITE_MS if region.epoch.conf_ver == FIRST_EPOCH.conf_ver else now_ms - known[2],
        )

    # ---- steps ------------------------------------------------------------------------------------------------------

    def _request_step(self, operation: Operation, request: StepRequest, now_ms: int) -> None:
        if isinstance(current := operation.plan.steps[operation.step_index], AddLearner):
            self.learners.add([(operation.plan.region_id, current.store)], now_ms)
        number = operation.id << STEP_SHIFT | operation.step_index
        step = OperationStep(self._store_id, number, request.kind, request.body, operation.plan.region_id)
        self._requests.append((request.store_id, encode(Kind.OPERATION_STEP, 0, request.region_id, encode_body(step))))

    def _send(self, store_id: StoreId, frame: bytes, effects: Effects) -> None:
        if store_id == self._store_id:
            effects.local.append((TO_OWN_STORE, frame))
        else:
            effects.to_store(store_id, frame)

    def frame(self, frame: Frame, effects: Effects, now_ms: int) -> bool:
        """Handle a step for the manifest of this node, or the outcome of a step. Returns False if this node cannot do
        the step.

        Raises:
            one of DECODE_ERRORS: the body does not fit the kind of the frame.
        """
        if frame.kind == Kind.OPERATION_STEP:
            return self._serve_step(decode_step(frame.body), effects, now_ms)
        outcome = decode_outcome(frame.body)
        queue = self._queue
        id_ = outcome.number >> STEP_SHIFT
        at = outcome.number & ((1 << STEP_SHIFT) - 1)
        operation = None if queue is None else queue.running(id_)
        if queue is None or operation is None or operation.step_index != at:
            return True  # the outcome belongs to an earlier step or an earlier leader
        if outcome.kind == Kind.ERROR:
            detail = errors.decode_error(outcome.body)
            is_stalled = operation.is_stalled(now_ms) and not self._copies.are_advancing(now_ms)
            is_waiting = is_usual_wait(detail) and not is_stalled
            if not (is_waiting or is_final(detail) or is_redirect(detail)):
                self._note_failure(operation, refusal_cause(detail))
            why = _awaited(detail) if is_waiting else describe_refusal(detail)
            queue.step_refused(id_, why, now_ms, final=is_final(detail))
        elif isinstance(operation.plan.steps[at], MoveToWorker):
            reply = _move_reply.decode(outcome.body)
            if failure := reply.last_failure or reply.failed:  # older nodes send only `failed`
                self._note_failure(operation, failure)
            queue.step_accepted(id_, reply.failed or reply.state or "its effect")
        else:
            queue.step_accepted(id_, "its effect")
        return True

    def _serve_step(self, step: OperationStep, effects: Effects, now_ms: int) -> bool:
        """Do a step that concerns the workers of this node. Returns False for other steps."""
        if step.kind != Kind.MOVE_WORKER:
            return False
        reply = self._moves.request_of_scheduler(_move_request.decode(step.body), step.store_id, now_ms)
        kind = Kind.ERROR if type(reply) in errors.REMEDY else Kind.OK
        self._send(step.store_id, outcome_frame(step.number, kind, encode_body(reply)), effects)
        return True

    # ---- administrators ---------------------------------------------------------------------------------------------

    def client_handlers(self) -> Handlers:
        """See Service."""
        return {
            Kind.OPERATIONS: Handler(OperationsRequest, self._answer_client),
            Kind.SCHEDULERS: Handler(SchedulersRequest, self._answer_client),
            Kind.PREPARE_LOAD: Handler(PrepareLoadRequest, self._answer_client),
        }

    def _answer_client(
        self, call: ClientCall, request: OperationsRequest | SchedulersRequest | PrepareLoadRequest
    ) -> Outcome:
        caller = call.caller
        return self.answer(request, call.now_ms, user=None if caller.rights.admin else caller)

    def answer(
        self,
        request: OperationsRequest | SchedulersRequest | PrepareLoadRequest,
        now_ms: int,
        user: Caller | None = None,
    ) -> OperationsReply | SchedulersReply | PrepareLoadReply | errors.ErrorDetail:
        """Answer a client: list the operations, list and switch the schedulers, or prepare a bulk load. `user` is None
        for an administrator."""
        queue = self._queue
        if not self._replica.leads:
            return self._replica.not_leader()
        if queue is None:
            return errors.ServerIsBusy("the leader of the control plane has just been elected", 200)
        if isinstance(request, OperationsRequest):
            operations = queue.statuses(now_ms, history=request.history)
            return OperationsReply(operations, queue.queue_status(now_ms), self.missing)
        if isinstance(request, PrepareLoadRequest):
            if not self._enabled["split-by-size"]:
                return PrepareLoadReply()
            return self._bulk_loads.announce(request, self._applied_settings, now_ms, user)
        if request.name and request.name not in SCHEDULERS:
            return errors.InvalidArgument("name", f"{request.name!r:.80} is none of {', '.join(SCHEDULERS)}")
        if request.name:
            self._switch(queue, request.name, now_ms, on=request.on)
        settings = self._applied_settings
        return SchedulersReply(
            tuple(
                SchedulerStatus(
                    name,
                    self._enabled[name],
                    SCHEDULERS[name].is_on(settings),
                    self._plan_counts[name],
                    SCHEDULERS[name].description,
                )
                for name in sorted(SCHEDULERS)
            )
        )


def is_final(detail: errors.ErrorDetail) -> bool:
    """Whether a refusal is permanent, so that a retry cannot succeed."""
    if isinstance(detail, errors.ChangeRefused):
        return detail.code == ChangeRefusalReason.IMPOSSIBLE
    return isinstance(
        detail, errors.InvalidArgument | errors.LimitExceeded | errors.MalformedFrame | errors.UnknownKind
    )


def describe_refusal(detail: errors.ErrorDetail) -> str:
    """A refusal as a text for administrators."""
    reason = getattr(detail, "reason", "") or ""
    name = type(detail).__name__
    return f"{name}: {reason}" if reason else name


def _awaited(usual_wait: errors.ErrorDetail) -> str:
    """What a step waits for after a refusal for which `is_usual_wait` holds."""
    if isinstance(usual_wait, errors.ChangeRefused) and usual_wait.code == ChangeRefusalReason.NOT_CAUGHT_UP:
        return f"the copy of the data ({usual_wait.reason})"
    return "the transfer of the leadership"


def _is_copying(loads: Iterable[RegionLoad]) -> bool:
    return any(load.copied_bytes for load in loads)


def _needs_help(heartbeat: StoreHeartbeat) -> bool:
    """Whether a store has a full disk, a worker that waits for CPU time, or replicas that must be repaired."""
    repairs = heartbeat.repairs
    has_full_disk = any(worker.state == "disk_full" for worker in heartbeat.node.workers)
    has_delays = any(is_delayed(worker.stats) for worker in heartbeat.node.workers)
    return bool(repairs.given_up or repairs.wanted) or has_full_disk or has_delays
