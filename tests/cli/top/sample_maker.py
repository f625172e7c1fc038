"""Invented states of a cluster with three stores, two workers each, and four regions. Tests choose all figures."""

from typing import Any

import msgspec

from nokv.cli.top.rows import ClusterSample
from nokv.proto.control import RegionRoute, RegionStatus, StatusReply, StoreInfo
from nokv.proto.formats import NEWEST_FORMAT, NodeFormats
from nokv.proto.ids import ClusterId, LogIndex, PeerId, StoreId, Term, WorkerId
from nokv.proto.region import Region
from nokv.proto.stats import NodeStatus, NodeSummary, RouterStats, WorkerStats, WorkerStatus
from nokv.runtime.topology import presplit

STORES = tuple(StoreInfo(StoreId(at), f"127.0.0.1:{6648 + 10 * at}", f"127.0.0.1:{6649 + 10 * at}") for at in (1, 2, 3))
REGIONS = presplit(ClusterId(1), STORES, regions=4).regions
WALL_S = 1_800_000_000.0


def worker(worker_id: int = 0, *, pid: int = 100, state: str = "up", age_ms: int = 0, **stats: Any) -> WorkerStatus:
    """The report of a worker. `figures` have the names of WorkerStats."""
    base = WorkerStats(regions=4, map_bytes=1 << 28, rss_bytes=40 << 20)
    figures = msgspec.structs.replace(base, **stats)
    return WorkerStatus(WorkerId(worker_id), pid, state, age_ms, 0, figures)


def node(
    store_id: int,
    *workers: WorkerStatus,
    regions: tuple[RegionStatus, ...] = (),
    summary: NodeSummary | None = None,
    **more: object,
) -> StatusReply:
    """The answer of a node. Further fields have the names of NodeStatus."""
    status = NodeStatus(
        cluster_id=ClusterId(1),
        store_id=StoreId(store_id),
        version="0.1.0",
        uptime_ms=61_000,
        manifest_pid=1,
        router_pid=2,
        workers=workers or (worker(0), worker(1, pid=101)),
        router=RouterStats(),
        control_role="follower",
        control_leader=StoreId(1),
        control_term=Term(3),
        regions=4,
        leaders=1,
        regions_without_leader=0,
        formats=NodeFormats(NEWEST_FORMAT, NEWEST_FORMAT, NEWEST_FORMAT),
    )
    return StatusReply(msgspec.structs.replace(status, **more), regions, summary)


def replica(
    region: Region, store_id: int, *, role: str = "follower", commit: int = 10, applied: int = 10
) -> RegionStatus:
    """The report of a store about its replica of a region."""
    peer = region.peer_on(StoreId(store_id))
    assert peer is not None
    leader = region.peers[0].id
    indexes = (LogIndex(commit), LogIndex(applied), LogIndex(1), LogIndex(commit))
    return RegionStatus(region, peer.id, WorkerId(0), role, PeerId(leader), Term(2), *indexes)


def sample(at_s: float, *answers: StatusReply | str, leaders: tuple[int, ...] = (1, 2, 3, 1)) -> ClusterSample:
    """The answers of the first stores at a time. `leaders`: the leader of each region in the directory."""
    stores = STORES[: len(answers)]
    routes = tuple(RegionRoute(region, StoreId(store)) for region, store in zip(REGIONS, leaders, strict=True))
    found = {store.client_addr: answer for store, answer in zip(stores, answers, strict=True)}
    return ClusterSample(at_s, WALL_S + at_s, stores, found, routes)
