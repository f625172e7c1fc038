"""Makes process statuses, nodes and cluster states for tests."""

import msgspec

from nokv.config import NodeConfig
from nokv.proto.control import RegionRoute, RegionStatus, StatusReply, StoreHeartbeat, StoreInfo
from nokv.proto.formats import NEWEST_FORMAT, NodeFormats
from nokv.proto.frame import Kind
from nokv.proto.ids import ClusterId, Incarnation, LogIndex, PeerId, RegionId, StoreId, Term, WorkerId
from nokv.proto.region import FIRST_EPOCH, Peer, Region
from nokv.proto.stats import (
    ChildStatus,
    Event,
    NodeStatus,
    NodeSummary,
    RegionTraffic,
    RouterStats,
    WorkerStats,
    WorkerStatus,
)
from nokv.status.buckets import Latency
from nokv.status.cluster_state import ClusterState, PeerNode
from nokv.status.node_monitor import NodeMonitor
from nokv.status.process_status import (
    LinkMetrics,
    ManifestMetrics,
    OpMetrics,
    ProcessStatus,
    RaftMetrics,
    RouterMetrics,
    SupervisorMetrics,
    WorkerMetrics,
)
from nokv.status.server.api import Api, Sample
from nokv.status.view import view_of

WALL_MS = 1_700_000_000_000
S1, S2, S3 = StoreId(1), StoreId(2), StoreId(3)

STATS_NAMES = """
log.segments log.collected log.lagging stats.wal_bytes shard.sync.p99_us
shard.proposed shard.committed shard.leader_changes shard.snapshots.sent
stats.regions stats.leaders shard.splits shard.merges
stats.writes shard.queue.mean_us shard.ops.0.outcomes.0 txns.committed locks oldest_lock_ms
hot.0.key hot.0.reads_per_s stats.peer_messages_sent stats.peer_messages_dropped stats.clients stats.blocked
stats.map_used_bytes stats.map_bytes stats.checkpoints readers stats.loop_busy_us_total stats.rss_bytes
"""
"""Metrics of each subject: log, Raft, regions, writes and transactions, busy keys, transport, LMDB, and the worker
itself."""


def op(kind: Kind, ok: int, *, us: int = 1000, refused: dict[int, int] | None = None) -> OpMetrics:
    latency = Latency()
    for _ in range(ok):
        latency.add(us)
    return OpMetrics(kind, {0: ok, **(refused or {})}, latency.histogram())


def worker_status(
    index: int,
    at_ms: int,
    *,
    pid: int = 0,
    ops: tuple[OpMetrics, ...] = (),
    stats: WorkerStats | None = None,
    busy_us: int = 0,
    traffic: tuple[RegionTraffic, ...] = (),
    gathered: int = 0,
    **more: object,
) -> ProcessStatus:
    raft = RaftMetrics(ops, in_flight=3, gathered=gathered)
    metrics = WorkerMetrics(WorkerId(index), stats or WorkerStats(state="up"), raft, traffic, **more)
    return ProcessStatus(pid or 100 + index, at_ms, WALL_MS + at_ms, busy_us, 1 << 20, busy_us, metrics)


def router_status(
    at_ms: int, *, waiting: int = 0, stats: RouterStats | None = None, forwarded: int = 0
) -> ProcessStatus:
    links = (LinkMetrics("the manifest", 1, 0), LinkMetrics("worker 0", forwarded, waiting))
    return ProcessStatus(11, at_ms, WALL_MS + at_ms, 0, 1, 0, RouterMetrics(stats or RouterStats(), links))


def manifest_status(at_ms: int) -> ProcessStatus:
    return ProcessStatus(10, at_ms, WALL_MS + at_ms, 0, 1, 0, ManifestMetrics(RaftMetrics(), 64, "leader"))


def supervisor_status(
    at_ms: int, *ended: str, restarts: int = 0, pids: dict[str, int] | None = None, events: tuple[Event, ...] = ()
) -> ProcessStatus:
    known = {"manifest": 10, "router": 11, "worker 0": 100, "worker 1": 101, **(pids or {})}
    children = tuple(
        ChildStatus(name, "waiting", 0, restarts, WALL_MS, "SIGKILL")
        if name in ended
        else ChildStatus(name, "running", pid, restarts, WALL_MS)
        for name, pid in known.items()
    )
    return ProcessStatus(9, at_ms, WALL_MS + at_ms, 0, 1, 0, SupervisorMetrics("serving", children, events))


def update(monitor: NodeMonitor, at_ms: int, *found: ProcessStatus, kernel: dict[int, str] | None = None) -> None:
    """Pass these statuses to the monitor at this time."""
    names: dict[str, ProcessStatus | None] = {}
    for status in found:
        match status.metrics:
            case WorkerMetrics():
                names[f"worker-{status.metrics.worker_id}"] = status
            case RouterMetrics():
                names["router"] = status
            case ManifestMetrics():
                names["manifest"] = status
            case SupervisorMetrics():
                names["supervisor"] = status
    monitor.update(names, at_ms, WALL_MS + at_ms, kernel or {})


def healthy(monitor: NodeMonitor, at_ms: int) -> None:
    """Pass a current status of every process of a node with two workers."""
    update(
        monitor,
        at_ms,
        supervisor_status(at_ms),
        manifest_status(at_ms),
        router_status(at_ms),
        worker_status(0, at_ms),
        worker_status(1, at_ms),
    )


def region(region_id: int, start: bytes = b"", end: bytes = b"", stores: tuple[int, ...] = (1, 2, 3)) -> Region:
    peers = tuple(Peer(PeerId(100 * region_id + store), StoreId(store)) for store in stores)
    return Region(RegionId(region_id), start, end, FIRST_EPOCH, peers)


def store(store_id: int) -> StoreInfo:
    return StoreInfo(StoreId(store_id), f"10.0.0.{store_id}:6658", f"10.0.0.{store_id}:6659")


def node_status(store_id: int, *, states: tuple[str, ...] = ("up", "up"), control_leader: int = 1) -> NodeStatus:
    workers = tuple(
        WorkerStatus(WorkerId(at), 100 + at, state, 0, 0, WorkerStats(state="up")) for at, state in enumerate(states)
    )
    return NodeStatus(
        ClusterId(7),
        StoreId(store_id),
        "0.1.0",
        5000,
        10,
        11,
        workers,
        RouterStats(),
        "leader",
        StoreId(control_leader),
        3,
        2,
        1,
        0,
        formats=NodeFormats(NEWEST_FORMAT, NEWEST_FORMAT, NEWEST_FORMAT),
    )


def cluster_state(
    at_ms: int,
    *,
    leaders: dict[int, int] | None = None,
    heard: dict[int, int] | None = None,
    summaries: dict[int, NodeSummary] | None = None,
    states: tuple[str, ...] = ("up", "up"),
    control_leader: int = 1,
    draining: bool = False,
) -> ClusterState:
    """The state of a cluster with three stores, as store 1 knows it. `leaders`: the store that leads each region;
    `heard`: when the last heartbeat of each other store arrived."""
    leaders = leaders or {1: 1, 2: 2}
    count = len(leaders)
    bounds = [b"", *(b"%02d" % at for at in range(1, count)), b""]
    regions = [region(rid, bounds[at], bounds[at + 1]) for at, rid in enumerate(leaders)]
    own = [
        RegionStatus(
            found, PeerId(100 * found.id + 1), WorkerId(0), "leader" if leaders[found.id] == 1 else "follower",
            PeerId(100 * found.id + leaders[found.id]) if leaders[found.id] else PeerId(0),
            Term(4), LogIndex(9), LogIndex(9), LogIndex(1), LogIndex(9),
        )
        for found in regions
    ]  # fmt: skip
    peers = {
        StoreId(store_id): PeerNode(
            StoreHeartbeat(store(store_id), Incarnation(1), (), node_status(store_id), (summaries or {}).get(store_id)),
            seen_ms,
            0,
        )
        for store_id, seen_ms in (heard or {}).items()
    }
    return ClusterState(
        made_ms=at_ms,
        cluster_id=ClusterId(7),
        store_id=S1,
        stores=(store(1), store(2), store(3)),
        routes=tuple(RegionRoute(found, StoreId(leaders[found.id])) for found in regions),
        own=StatusReply(node_status(1, states=states, control_leader=control_leader), tuple(own)),
        peers=peers,
        rtt_us=((S2, 150),),
        draining=draining,
    )


def api_at(now_ms: int = 10_000, *, drawn_ms: int | None = None, **drawing: object) -> Api:
    """The API of a healthy node. `drawing`: see `cluster_state`."""
    monitor = NodeMonitor(2)
    healthy(monitor, now_ms)
    drawn = cluster_state(drawn_ms or now_ms, heard={2: now_ms, 3: now_ms}, **drawing)
    own = monitor.summary(())
    api = Api(msgspec.to_builtins(NodeConfig()))
    api.sample = Sample(monitor, drawn, view_of(drawn, own, now_ms))
    api.heat.add(1, drawn.routes, [], [])
    api.series.add(api.sample.view)
    return api
