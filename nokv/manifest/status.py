"""The status of this node, built from the last heartbeats of its processes.

The status must be available even if a worker hangs, so nothing here asks a worker.

- Every worker is listed, even if it has never sent a heartbeat.
- A worker that is silent for `down_after_ms` is "down" with pid 0, and its replicas do not count as leaders.
- The supervisor's report takes precedence. If it says that the process has ended, the worker is "down" at once. If the
  process runs and is silent, it is "stalled" and keeps its pid.
"""

from collections.abc import Iterable
from itertools import chain
from typing import Final

import msgspec
from msgspec import Struct

from nokv.config import NodeConfig, router_count
from nokv.control.stores.change_detector import ChangeDetector, reuse_if_equal
from nokv.manifest.identity import StoreIdentity
from nokv.proto.control import RegionRoute, RegionStatus, RouterReport, StatusReply, WorkerHeartbeat
from nokv.proto.formats import NodeFormats
from nokv.proto.ids import ClusterId, PeerId, RegionId, StoreId, Term, WorkerId
from nokv.proto.placement.scheduling import RegionLoad
from nokv.proto.region import Region
from nokv.proto.stats import (
    PROBLEMS_MAX,
    ChildStatus,
    GcStats,
    NodeStatus,
    OracleStats,
    Problem,
    RouterStats,
    WorkerStats,
    WorkerStatus,
    total_router_stats,
)
from nokv.version import __version__

DOWN_AFTER_MS: Final = 3_000
"""Time without a heartbeat after which a process is "down". By then two heartbeats were lost, and the third is late."""

NEVER_MS: Final = -1
"""Age of a process or store that has never sent a heartbeat."""

STARTING: Final = "starting"
DOWN: Final = "down"
STALLED: Final = "stalled"
RUNNING: Final = "running"
LEADER: Final = "leader"


class GroupZeroStatus(Struct, frozen=True):
    """The replica of group 0 on this node: its role, the leader that it knows (0 for none), its term, counters, and the
    data formats."""

    role: str
    leader_store: StoreId
    term: Term
    oracle: OracleStats = OracleStats()
    gc: GcStats = GcStats()
    formats: NodeFormats = NodeFormats()


class LeaderSeen(Struct, frozen=True):
    """The leader of a region (0 for none) that a replica on this node knows. The directory takes its leader hints from
    these reports."""

    region_id: RegionId
    leader_store: StoreId
    term: Term


class _Worker:
    """The last heartbeat of a worker, and the complete lists that were accumulated from its heartbeats."""

    __slots__ = ("heartbeat", "loads", "region_loads", "regions", "restarts", "seen_ms", "statuses")

    def __init__(self) -> None:
        self.heartbeat: WorkerHeartbeat | None = None
        self.seen_ms = 0
        self.restarts = 0
        self.statuses: dict[RegionId, RegionStatus] = {}
        self.regions: tuple[RegionStatus, ...] = ()
        """The values of `statuses`. The tuple is replaced only if a value changes, because ChangeDetector compares
        objects by identity."""
        self.region_loads: dict[RegionId, RegionLoad] = {}
        self.loads: tuple[RegionLoad, ...] = ()

    def update(self, heartbeat: WorkerHeartbeat) -> None:
        """Update the lists from a heartbeat, which may contain only changes."""
        if heartbeat.full:
            self.statuses = {}
            self.region_loads = {}
        if heartbeat.full or heartbeat.regions:
            self.statuses.update((status.region.id, status) for status in heartbeat.regions)
            self.regions = reuse_if_equal(self.regions, tuple(self.statuses.values()))
        if heartbeat.full or heartbeat.loads:
            self.region_loads.update((load.region_id, load) for load in heartbeat.loads)
            self.loads = reuse_if_equal(self.loads, tuple(self.region_loads.values()))
        self.heartbeat = heartbeat


class NodeStatusBoard:
    """The last reports of all processes of this node, and when other stores were last heard."""

    def __init__(
        self,
        *,
        cluster_id: ClusterId,
        store_id: StoreId,
        version: str,
        manifest_pid: int,
        workers: int,
        started_ms: int,
        down_after_ms: int = DOWN_AFTER_MS,
        routers: int = 1,
    ) -> None:
        assert workers > 0
        assert down_after_ms > 0
        self._cluster_id: Final = cluster_id
        self._store_id: Final = store_id
        self._version: Final = version
        self._manifest_pid: Final = manifest_pid
        self._started_ms: Final = started_ms
        self._down_after_ms: Final = down_after_ms

        self._workers: Final = tuple(_Worker() for _ in range(workers))
        self._routers: Final = [(RouterReport(0, RouterStats()), 0)] * routers
        """The last report of each router, and its time."""
        self._stores_seen_ms: dict[StoreId, int] = {}
        self._children: dict[str, ChildStatus] = {}
        self._problems: dict[str, tuple[Problem, ...]] = {}

        # Results that are computed again only after changes
        self._changes: Final = ChangeDetector()
        self._regions: tuple[RegionStatus, ...] = ()
        self._leads: tuple[RegionRoute, ...] = ()
        self._leaders = 0
        self._leaderless = 0
        self._leaders_seen: tuple[LeaderSeen, ...] = ()
        self._loads: tuple[RegionLoad, ...] = ()

    @classmethod
    def of_node(cls, config: NodeConfig, identity: StoreIdentity, pid: int, now_ms: int) -> NodeStatusBoard:
        """The status of a node whose manifest process starts now."""
        return cls(
            cluster_id=identity.cluster_id,
            store_id=identity.store_id,
            version=__version__,
            manifest_pid=pid,
            workers=identity.workers,
            started_ms=now_ms,
            down_after_ms=config.manifest.down_after_ms,
            routers=router_count(config),
        )

    # ---- incoming reports -------------------------------------------------------------------------------------------

    def record_worker(self, heartbeat: WorkerHeartbeat, now_ms: int) -> bool:
        """Record the heartbeat of a worker. Returns False if it is ignored.

        That happens if there is no such worker, or if the worker has restarted and this heartbeat contains only
        changes.
        """
        if not 0 <= heartbeat.worker_id < len(self._workers):
            return False
        worker = self._workers[heartbeat.worker_id]
        known = worker.heartbeat
        same = known is not None and known.incarnation == heartbeat.incarnation
        if not same and not heartbeat.full:
            return False
        if known is not None and not same:
            worker.restarts += 1
        worker.update(heartbeat)
        worker.seen_ms = now_ms
        return True

    def record_router(self, report: RouterReport, now_ms: int) -> None:
        """Record the counters of a router."""
        if 0 <= report.index < len(self._routers):
            self._routers[report.index] = (report, now_ms)

    def set_children(self, children: Iterable[ChildStatus]) -> None:
        """Set what the supervisor reports about the processes of this node; empty if it has not reported lately."""
        self._children = {child.name: child for child in children}

    def set_problems(self, source: str, problems: Iterable[Problem]) -> None:
        """Set the problems that `source`, a part of this process, has found. All status commands show them."""
        self._problems[source] = tuple(problems)

    def record_store(self, store_id: StoreId, now_ms: int) -> None:
        """Record that another store has sent a heartbeat."""
        self._stores_seen_ms[store_id] = now_ms

    # ---- questions --------------------------------------------------------------------------------------------------

    def format_of_workers(self) -> int:
        """The highest data format that all workers know, 0 if a worker has not sent a heartbeat yet."""
        return min(0 if worker.heartbeat is None else worker.heartbeat.known_format for worker in self._workers)

    def is_down(self, worker_id: WorkerId, now_ms: int) -> bool:
        """Whether a worker is silent for too long. If it has never sent a heartbeat, the time counts from the
        manifest's start."""
        worker = self._workers[worker_id]
        heard_ms = self._started_ms if worker.heartbeat is None else worker.seen_ms
        return now_ms - heard_ms >= self._down_after_ms

    def all_up(self, now_ms: int) -> bool:
        """Whether every worker has sent a heartbeat lately and has finished its start."""
        return all(self._worker_status(WorkerId(i), now_ms).state == "up" for i in range(len(self._workers)))

    def regions(self, now_ms: int) -> tuple[RegionStatus, ...]:
        """All replicas on this node, by region id. The replicas of a worker that is down have the role "down"."""
        statuses = [worker.regions for worker in self._workers]
        down = [self.is_down(WorkerId(index), now_ms) for index in range(len(self._workers))]
        if not self._changes.unchanged("regions", *statuses, *down):
            made_of = zip(statuses, down, strict=True)
            found = [_without_worker(status) if dead else status for each, dead in made_of for status in each]
            self._regions = tuple(sorted(found, key=lambda status: status.region.id))
            self._leads = tuple(
                RegionRoute(status.region, self._store_id, status.cleared_ts, status.term)
                for status in self._regions
                if status.role == LEADER or status.split_off
            )
            self._leaders = sum(status.role == LEADER for status in self._regions)
            self._leaderless = sum(not status.leader_peer for status in self._regions)
            self._leaders_seen = tuple(
                LeaderSeen(status.region.id, self._leader_of(status), status.term)
                for status in self._regions
                if status.role != DOWN
            )
        return self._regions

    def _leader_of(self, status: RegionStatus) -> StoreId:
        """The store that leads a region according to the replica here, 0 for none. For a region that was just split
        off, this store counts as the leader."""
        return self._store_id if status.split_off else _store_of(status.region, status.leader_peer)

    def leads(self, now_ms: int) -> tuple[RegionRoute, ...]:
        """The regions that this store leads, by id, for its store heartbeat. Regions that were just split off are
        included."""
        self.regions(now_ms)
        return self._leads

    def loads(self, now_ms: int) -> tuple[RegionLoad, ...]:
        """The measured loads of all replicas whose workers are not down, by region id."""
        statuses = [() if self.is_down(WorkerId(i), now_ms) else worker.loads for i, worker in enumerate(self._workers)]
        if not self._changes.unchanged("loads", *statuses):
            self._loads = tuple(sorted(chain.from_iterable(statuses), key=lambda load: load.region_id))
        return self._loads

    def leaders_seen(self, now_ms: int) -> tuple[LeaderSeen, ...]:
        """The leaders that the replicas on this node know, by region id."""
        self.regions(now_ms)
        return self._leaders_seen

    def node(self, now_ms: int, control: GroupZeroStatus, peers: Iterable[StoreId] = ()) -> NodeStatus:
        """The status of the node. `peers` lists the other stores of the cluster."""
        regions = self.regions(now_ms)
        pids = tuple(report.pid if now_ms - seen_ms < self._down_after_ms else 0 for report, seen_ms in self._routers)
        return NodeStatus(
            cluster_id=self._cluster_id,
            store_id=self._store_id,
            version=self._version,
            uptime_ms=max(0, now_ms - self._started_ms),
            manifest_pid=self._manifest_pid,
            router_pid=pids[0] if all(pids) else 0,
            workers=tuple(self._worker_status(WorkerId(i), now_ms) for i in range(len(self._workers))),
            router=total_router_stats(report.stats for report, _seen_ms in self._routers),
            control_role=control.role,
            control_leader=control.leader_store,
            control_term=control.term,
            regions=len(regions),
            leaders=self._leaders,
            regions_without_leader=self._leaderless,
            peers_seen_ms=self._peers_seen(peers, now_ms),
            oracle=control.oracle,
            gc=control.gc,
            problems=tuple(chain.from_iterable(self._problems.values()))[:PROBLEMS_MAX],
            router_pids=pids,
            formats=control.formats,
        )

    def reply(
        self, now_ms: int, control: GroupZeroStatus, peers: Iterable[StoreId] = (), *, regions: bool = False
    ) -> StatusReply:
        """The answer to a StatusRequest."""
        node = self.node(now_ms, control, peers)
        if not regions:
            return StatusReply(node)
        return StatusReply(node, self.regions(now_ms), loads=tuple(load for load in self.loads(now_ms) if load.leads))

    def _worker_status(self, worker_id: WorkerId, now_ms: int) -> WorkerStatus:
        worker = self._workers[worker_id]
        heartbeat = worker.heartbeat
        state, pid = self._worker_state(worker_id, now_ms)
        child = self._children.get(f"worker {worker_id}")
        restarts = worker.restarts if child is None else child.restarts
        if heartbeat is None:
            return WorkerStatus(worker_id, pid, state, NEVER_MS, restarts, WorkerStats())
        return WorkerStatus(
            worker_id, pid, state, max(0, now_ms - worker.seen_ms), restarts, heartbeat.stats, heartbeat.scrub
        )

    def _worker_state(self, worker_id: WorkerId, now_ms: int) -> tuple[str, int]:
        """The state and pid of a worker. The state comes from the supervisor's report. Without such a report, the age
        of the worker's last heartbeat decides."""
        silent = self.is_down(worker_id, now_ms)
        heartbeat = self._workers[worker_id].heartbeat
        child = self._children.get(f"worker {worker_id}")
        if child is not None and child.state != RUNNING:
            return DOWN, 0
        if child is not None and (heartbeat is None or heartbeat.pid != child.pid):
            return STARTING, 0
        if silent:
            return (DOWN, 0) if child is None else (STALLED, child.pid)
        return (STARTING, 0) if heartbeat is None else (heartbeat.stats.state, heartbeat.pid)

    def _peers_seen(self, peers: Iterable[StoreId], now_ms: int) -> tuple[tuple[StoreId, int], ...]:
        ages = {store_id: max(0, now_ms - seen_ms) for store_id, seen_ms in self._stores_seen_ms.items()}
        return tuple((store_id, ages.get(store_id, NEVER_MS)) for store_id in sorted(peers))


def _without_worker(status: RegionStatus) -> RegionStatus:
    """The status of a replica whose worker is down. The replica no longer counts as the leader. A known leader on
    another store is kept."""
    leader = PeerId(0) if status.leader_peer == status.peer_id else status.leader_peer
    return msgspec.structs.replace(status, role=DOWN, leader_peer=leader)


def _store_of(region: Region, peer_id: PeerId) -> StoreId:
    """The store of a replica, 0 if the region has no such replica."""
    peer = region.peer(peer_id)
    return StoreId(0) if peer is None else peer.store_id
