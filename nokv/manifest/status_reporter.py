"""Builds the status of this node for clients, for store heartbeats and for the status page.

`NodeStatusBoard` (status.py) has the reports of workers and routers. This module adds what the manifest process itself
knows: the state of group 0 and of the other stores.
"""

from typing import Final, NamedTuple

import msgspec

from nokv.control.stores.heartbeats import Heartbeats, RoundTrips
from nokv.manifest.client_handlers import ClientCall, Handler, Handlers
from nokv.manifest.group_zero.access import AccessDriver
from nokv.manifest.group_zero.data_format import FormatDriver
from nokv.manifest.group_zero.safe_point import SafePointDriver
from nokv.manifest.group_zero.scheduling import SchedulerDriver
from nokv.manifest.group_zero.state_machine import ControlMachine
from nokv.manifest.processes import Processes
from nokv.manifest.repairs import Repairs
from nokv.manifest.role_usage import UsageBoard
from nokv.manifest.scrub import ControlScrub
from nokv.manifest.status import GroupZeroStatus, NodeStatusBoard
from nokv.manifest.stores.labels import StoreLabels
from nokv.proto import control, errors
from nokv.proto.frame import Kind
from nokv.proto.ids import GROUP_ZERO, ClusterId, StoreId, physical_ms
from nokv.proto.labels import Layout
from nokv.proto.placement.scheduling import RegionLoad
from nokv.proto.stats import NodeStatus, NodeSummary
from nokv.proto.stores import StoreState
from nokv.status.cluster_state import ClusterState, PeerNode, StatusExchange
from nokv.status.process_status import ManifestMetrics
from nokv.workers.replica_host import ReplicaHost
from nokv.workers.status_report import raft_metrics, totals_of

JOINING_MS: Final = 30_000
"""A new store that has sent no heartbeat for this long has failed to start."""


class NodeReport(NamedTuple):
    """The status, the leaders and the loads of a node. `StoreHeartbeat` describes the fields."""

    node: NodeStatus
    summary: NodeSummary | None
    leads: tuple[control.RegionRoute, ...]
    loads: tuple[RegionLoad, ...]


class StatusReporter:
    """Reads the parts of the manifest process to describe the node. Times are monotonic milliseconds."""

    def __init__(
        self,
        *,
        host: ReplicaHost,
        machine: ControlMachine,
        processes: Processes,
        status: NodeStatusBoard,
        heartbeats: Heartbeats,
        round_trips: RoundTrips,
        labels: StoreLabels,
        scheduler: SchedulerDriver,
        safe_point: SafePointDriver,
        data_format: FormatDriver,
        access: AccessDriver,
        usage: UsageBoard,
        repairs: Repairs,
        scrub: ControlScrub,
        exchange: StatusExchange,
        cluster_id: ClusterId,
    ) -> None:
        self._host: Final = host
        self._machine: Final = machine
        self._processes: Final = processes
        self._status: Final = status
        self._heartbeats: Final = heartbeats
        self._round_trips: Final = round_trips
        self._labels: Final = labels
        self._scheduler: Final = scheduler
        self._safe_point: Final = safe_point
        self._data_format: Final = data_format
        self._access: Final = access
        self._usage: Final = usage
        self._repairs: Final = repairs
        self._scrub: Final = scrub
        self._exchange: Final = exchange
        self._cluster_id: Final = cluster_id
        self._store_id: Final = StoreId(host.config.node.store_id)
        self._replica: Final = host.replicas[GROUP_ZERO]
        self._first_listed_ms: Final = {store.id: -JOINING_MS for store in processes.stores}
        """A store that was listed before this process has started is not new."""

    def node_status(self, now_ms: int) -> NodeStatus:
        """The status of this node, which other stores get in heartbeats."""
        return self._with_maintenance(self._status.node(now_ms, self._group_zero_status()), now_ms)

    def _with_maintenance(self, node: NodeStatus, now_ms: int) -> NodeStatus:
        return msgspec.structs.replace(
            node,
            is_repairing=self._repairs.is_under_way,
            stalled_repairs=self._scheduler.stalled,
            starved=self._scheduler.starved,
            pauses=self._scheduler.pauses(now_ms),
            replication=self._scheduler.replication(),
            control_scrub=self._scrub.status(now_ms),
            joining=tuple(store.id for store in self._processes.stores if self._is_joining(store.id, now_ms)),
        )

    def _is_joining(self, store_id: StoreId, now_ms: int) -> bool:
        """A node registers before it starts its processes. Group 0 records the start with the first heartbeat."""
        if self._heartbeats.store(store_id) is not None:
            return False
        record = self._machine.state.store_record(store_id)
        if record is None or not record.nonce or record.start.count:
            return False
        return now_ms - self._first_listed_ms.setdefault(store_id, now_ms) < JOINING_MS

    def for_heartbeat(self, now_ms: int) -> NodeReport:
        """What the other stores learn about the state of this node."""
        return NodeReport(
            node=self.node_status(now_ms),
            summary=self._exchange.summary,
            leads=self._status.leads(now_ms),
            loads=self._status.loads(now_ms),
        )

    def client_handlers(self) -> Handlers:
        """See Service."""
        return {
            Kind.STATUS: Handler(control.StatusRequest, self._show_status),
            Kind.ROUTES: Handler(control.RoutesRequest, self._show_routes),
        }

    def _show_status(self, call: ClientCall, request: control.StatusRequest) -> control.StatusReply:
        """The status of this node, which is available even if no worker runs."""
        reply = self._own_status(call.now_ms, regions=request.regions)
        return msgspec.structs.replace(reply, summary=self._exchange.summary) if request.summary else reply

    def _show_routes(
        self, call: ClientCall, request: control.RoutesRequest
    ) -> control.RoutesReply | errors.ErrorDetail:
        """A page of the directory, with the leaders that this node knows."""
        if request.limit < 1:
            return errors.InvalidArgument("limit", f"{request.limit} is below 1")
        limit = min(request.limit, self._host.config.limits.routes_page_max)
        routes, more = self._access.routes(call.address, request.start, limit)
        return control.RoutesReply(self._cluster_id, self._processes.stores, routes, more, self._labels.all())

    def metrics(self) -> ManifestMetrics:
        """The counters of this process, for its status file."""
        shard = raft_metrics(self._host, totals_of(self._replica))
        return ManifestMetrics(shard, self._machine.oracle.statistics().timestamps, self._group_zero_status().role)

    def cluster_state(self, now_ms: int) -> ClusterState:
        """The part of the status page that the status thread cannot find out itself."""
        stores = self._processes.stores
        peers = [info.id for info in stores if info.id != self._store_id]
        seen = {store_id: self._heartbeats.store(store_id) for store_id in peers}
        oracle = self._machine.oracle_statistics()
        return ClusterState(
            made_ms=now_ms,
            cluster_id=self._cluster_id,
            store_id=self._store_id,
            stores=stores,
            routes=self._machine.state.directory.status_routes(),
            own=self._own_status(now_ms, regions=True),
            peers={id_: PeerNode(one.heartbeat, one.seen_ms, one.restarts) for id_, one in seen.items() if one},
            rtt_us=self._round_trips.measured_us(),
            draining=self._processes.draining,
            loads=self._status.loads(now_ms),
            blocked=self._processes.blocked,
            safepoint_ms=physical_ms(self._machine.state.safe_point.ts),
            oracle_steps_back=oracle.steps_back,
            oracle_jumps=oracle.jumps,
            missing=self._scheduler.missing,
            may_have_access_rights=self._access.may_be_enabled,
            roles=self._usage.roles,
            control_log_differs=self._replica.is_contradicted,
            leaving=tuple(info.id for info in stores if self._is_leaving(info.id)),
        )

    def _is_leaving(self, store_id: StoreId) -> bool:
        record = self._machine.state.store_record(store_id)
        return record is not None and record.state is not StoreState.UP

    def _own_status(self, now_ms: int, *, regions: bool) -> control.StatusReply:
        peers = [info.id for info in self._processes.stores if info.id != self._store_id]
        reply = self._status.reply(now_ms, self._group_zero_status(), peers, regions=regions)
        layout = Layout(self._replica.region, self._labels.all(), self._scheduler.settings.leader_zone)
        node = self._with_maintenance(reply.node, now_ms)
        return msgspec.structs.replace(reply, node=node, layout=layout, rtt_us=self._round_trips.measured_us())

    def _group_zero_status(self) -> GroupZeroStatus:
        replica = self._replica
        role = replica.node.basic_status().role.name.lower()
        leader = replica.not_leader().leader_store
        oracle = self._machine.oracle_statistics()
        return GroupZeroStatus(role, leader, replica.term, oracle, self._safe_point.stats(), self._data_format.formats)
