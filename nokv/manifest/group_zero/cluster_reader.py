"""Makes the planner's `ClusterView` (nokv.control.planner) from the directory and the heartbeats of the stores.

A store that has never sent a heartbeat to this leader of group 0 counts as silent only since this leader was elected.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from msgspec.structs import replace

from nokv.config import NodeConfig, ScheduleSection
from nokv.control.cluster_view import (
    INFINITE_MS,
    NO_LOAD,
    ClusterView,
    RegionView,
    StoreView,
    capacity_of,
    kept_bytes_of,
)
from nokv.control.execution.added_learners import AddedLearners
from nokv.control.execution.operations import Operation
from nokv.control.execution.steps import (
    SplitAt,
    Step,
    TransferLeader,
    new_voters,
)
from nokv.control.observations.disk_shares import with_byte_weights
from nokv.control.observations.starvation import is_delayed
from nokv.control.replicated.state import ControlState
from nokv.control.schedulers import needs_attention
from nokv.control.schedulers.common import has_replica
from nokv.control.stores.change_detector import ChangeDetector
from nokv.control.stores.heartbeats import Heartbeats
from nokv.control.work import Work, select
from nokv.manifest.stores.labels import StoreLabels
from nokv.proto.control import StoreHeartbeat
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.labels import Labels
from nokv.proto.placement.scheduling import (
    OperationState,
    RegionLoad,
)
from nokv.proto.region import FIRST_EPOCH, PeerRole, Region, RegionEpoch
from nokv.proto.stats import SERVING
from nokv.proto.stores import StoreInfo, StoreState
from nokv.proto.vitals import FRESH_MS
from nokv.workers.replica.replica import Replica


class ClusterReader:
    """The planner's `Cluster` in a running node. Times are monotonic milliseconds."""

    def __init__(
        self,
        config: NodeConfig,
        state: ControlState,
        replica: Replica,
        heartbeats: Heartbeats,
        learners: AddedLearners,
        pending: Callable[[], Iterable[Operation]],
    ) -> None:
        self.store_id: Final = StoreId(config.node.store_id)
        self._state: Final = state
        self._replica: Final = replica
        self._heartbeats: Final = heartbeats
        self._labels: Final = StoreLabels(state, heartbeats)
        self._learners: Final = learners
        self._pending: Final = pending
        self._heartbeat_ms: Final = config.manifest.heartbeat_ms

        self._since_ms = 0
        self._epochs: Final[dict[RegionId, tuple[RegionEpoch, int, int]]] = {}
        """Three values for each region: its epoch, the time at which this leader first saw that epoch, and the time at
        which this leader first saw the epoch's `conf_ver`."""
        self._last_move_ms: Final[dict[StoreId, int]] = {}
        self._copy_timeout_ms: Final[dict[StoreId, int]] = {}
        self._changes: Final = ChangeDetector()
        self._seen_labels: list[Labels] = []

    def begin(self, now_ms: int) -> None:
        """Begin a leadership."""
        self._since_ms = now_ms
        self._epochs.clear()
        self._last_move_ms.clear()
        self._copy_timeout_ms.clear()

    def end(self) -> None:
        """End a leadership. A follower does not learn that a store has created a replica after all."""
        self._copy_timeout_ms.clear()

    @property
    def region_count(self) -> int:
        """See Cluster."""
        return len(self._state.directory)

    def zone_of(self, store_id: StoreId) -> str:
        """See ControlGroup."""
        return self._labels.of(store_id).zone

    def has_caught_up(self, store_id: StoreId) -> bool:
        """See ControlGroup."""
        replica = self._replica
        peer = replica.region.peer_on(store_id)
        if peer is None or not replica.node.hears(peer.id):
            return False
        return replica.node.match_indexes().get(peer.id, 0) >= replica.applied

    def voters(self, now_ms: int) -> list[StoreView]:
        """See ControlGroup."""
        voters = {peer.store_id for peer in self._replica.region.peers if peer.role is PeerRole.VOTER}
        return [self.store_view(info, now_ms) for info in self._state.stores() if info.id in voters]

    def is_up(self, store: StoreInfo) -> bool:
        """Whether a store stays in the cluster."""
        record = self._state.store_record(store.id)
        return record is None or (record.state is StoreState.UP and not record.disk_reverted)

    # ---- changes ----------------------------------------------------------------------------------------------------

    def is_quiet(self, settings: ScheduleSection, now_ms: int, *, may_skip: bool) -> Work[bool]:
        """See Cluster."""
        lately_ms = now_ms - min(FRESH_MS, int(settings.store_gone_s * 1000))
        stores = self._state.stores()
        last_heartbeats = (self._heartbeats.store(info.id) for info in stores)
        fresh = [seen.heartbeat for seen in last_heartbeats if seen is not None and seen.seen_ms > lately_ms]

        is_unchanged = self._is_unchanged(fresh, settings)
        new_loads = [report.loads for report in fresh if not self._changes.unchanged(report.store.id, report.loads)]
        if not (is_unchanged and may_skip):
            return False
        if len(fresh) < len(stores) or any(map(_needs_help, fresh)) or not all(map(self.is_up, stores)):
            return False
        return not (yield from select(new_loads, lambda loads: _is_copying(loads) or needs_attention(loads, settings)))

    def _is_unchanged(self, fresh: list[StoreHeartbeat], settings: ScheduleSection) -> bool:
        """Whether the leadership, regions, replicas, workers, labels and settings are as in the last call."""
        counts = (count for heartbeat in fresh for count in (len(heartbeat.loads), len(heartbeat.node.workers)))
        is_same = self._changes.unchanged("cluster", self._state.directory.changes, self._since_ms, settings, *counts)
        labels_before = self._seen_labels
        self._seen_labels = [heartbeat.labels for heartbeat in fresh]
        return is_same and labels_before == self._seen_labels

    def note_end(self, operation: Operation) -> None:
        """Record what the end of an operation says about stores."""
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
            stores = {info.id: self.store_view(info, now_ms) for info in self._state.stores() if info.id in store_ids}
            with_replica = {id_ for id_, store in stores.items() if has_replica(store, operation.plan.region_id)}
            without_replica = [id_ for id_ in store_ids if id_ not in with_replica]
            self._copy_timeout_ms.update(dict.fromkeys(without_replica or store_ids, now_ms))

    # ---- the view ---------------------------------------------------------------------------------------------------

    def view(self, now_ms: int) -> Work[ClusterView]:
        """See Cluster."""
        listed = list(self._state.directory)
        before_split = self._regions_before_split()
        stores = {}
        regions = {}
        for info in sorted(self._state.stores(), key=lambda info: info.id):
            yield
            stores[info.id] = self.store_view(info, now_ms)
        stores = with_byte_weights(stores)
        # Compute the cached property `worker_costs` now, while the pass can pause after each store.
        yield from select(stores.values(), lambda store: store.worker_costs)
        for region in listed:
            yield
            regions[region.id] = self.region_view(before_split.get(region.id, region), stores, now_ms)
        for region_id, store_ids in self._learners.existing().items():
            # `abandoned` also gets the learners whose operation is still pending. That is harmless, because schedulers
            # skip a region with a pending operation.
            if region_id in regions:
                regions[region_id] = replace(regions[region_id], abandoned=store_ids)
        for region_id in self._epochs.keys() - regions.keys():
            del self._epochs[region_id]
        for region_id in self._differing_regions() & regions.keys():
            regions[region_id] = replace(regions[region_id], differs=True)
        return ClusterView(stores, regions)

    def _differing_regions(self) -> set[RegionId]:
        reports = (self._heartbeats.store(info.id) for info in self._state.stores())
        return {one.region_id for seen in reports if seen is not None for one in seen.heartbeat.node.differences}

    def _regions_before_split(self) -> dict[RegionId, Region]:
        """The earlier descriptions of regions whose new parts are not listed yet. The parts of a split are reported one
        after the other. In between, no listed region contains the split key, so `step_fault` would cancel a split that
        has succeeded."""
        found: dict[RegionId, Region] = {}
        directory = self._state.directory
        for operation in self._pending():
            for step in operation.plan.steps:
                if isinstance(step, SplitAt) and any(directory.at(key) is None for key in step.keys):
                    routes, _more = directory.routes(step.keys[0], 1)
                    found |= {route.region.id: route.region for route in routes}
        return found

    def store_view(self, info: StoreInfo, now_ms: int) -> StoreView:
        """One store."""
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
            labels=seen.heartbeat.labels,
            up_ms=seen.heartbeat.node.uptime_ms if all(one.state == "up" for one in workers) else 0,
            repairs=seen.heartbeat.repairs,
            kept_bytes=kept_bytes_of(one.stats for one in workers),
            capacity_bytes=capacity_of([one.stats for one in workers]),
            behind=frozenset(one.worker_id for one in workers if one.stats.is_behind or one.state not in SERVING),
            cpu={one.worker_id: one.stats for one in workers if one.state in SERVING and one.stats.cpu_used >= 0},
            heartbeat_ms=self._heartbeat_ms,
        )

    def region_view(self, region: Region, stores: Mapping[StoreId, StoreView], now_ms: int) -> RegionView:
        """One region."""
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


def _is_copying(loads: Iterable[RegionLoad]) -> bool:
    return any(load.copied_bytes for load in loads)


def _needs_help(heartbeat: StoreHeartbeat) -> bool:
    """Whether a store has a full disk, a worker that waits for CPU time, or replicas that must be repaired."""
    repairs = heartbeat.repairs
    has_full_disk = any(worker.state == "disk_full" for worker in heartbeat.node.workers)
    has_delays = any(is_delayed(worker.stats) for worker in heartbeat.node.workers)
    return bool(repairs.given_up or repairs.wanted) or has_full_disk or has_delays
