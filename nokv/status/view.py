"""The cluster from the point of view of one node, and the JSON documents that the HTTP API and the status page show.

The health is assessed by the same function as in `nokv-node status`, so that page, API and command agree.

- Every store of the directory has a row. A store that has been silent for SILENT_MS is DOWN, and so are its
  workers.
- The traffic of a region comes from its leader only, so sums over nodes count nothing twice.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.control import RegionStatus, StatusReply, StoreInfo
from nokv.proto.ids import StoreId
from nokv.proto.placement.scheduling import UNKNOWN_BYTES, RegionLoad
from nokv.proto.stats import Histogram, NodeStatus, NodeSummary, RegionTraffic, WorkerSummary
from nokv.proto.vitals import SILENT_MS
from nokv.status.answers import Answers
from nokv.status.buckets import merge, percentile_us
from nokv.status.cluster_state import ClusterState
from nokv.status.health import ClusterHealth, Count, assess_health, count_unhealthy, has_quorum
from nokv.status.node_monitor import DOWN, sum_txns
from nokv.status.replication import progress_line

NEVER_MS: Final = -1
Json = dict[str, object]


class NodeView(Struct, frozen=True):
    """A store with its last heartbeat. `alive` says that the heartbeat is recent."""

    info: StoreInfo
    alive: bool
    age_ms: int
    restarts: int
    node: NodeStatus | None
    summary: NodeSummary | None
    rtt_us: tuple[tuple[StoreId, int], ...]

    @property
    def workers(self) -> tuple[WorkerSummary, ...]:
        """The workers of the node. The workers of a silent store are down."""
        if self.summary is None:
            return ()
        if self.alive:
            return self.summary.workers
        return tuple(
            WorkerSummary(worker.worker_id, DOWN, restarts=worker.restarts, note="its node is down")
            for worker in self.summary.workers
        )


class ClusterView(Struct, frozen=True):
    """The whole cluster at one moment."""

    wall_ms: int
    cluster: ClusterState
    nodes: tuple[NodeView, ...]
    health: ClusterHealth

    @property
    def alive(self) -> set[StoreId]:
        """The stores with a recent heartbeat."""
        return {node.info.id for node in self.nodes if node.alive}

    @property
    def summaries(self) -> list[NodeSummary]:
        """The summaries of the nodes that are alive."""
        return [node.summary for node in self.nodes if node.alive and node.summary is not None]

    def traffic(self) -> list[RegionTraffic]:
        """The traffic of every region in the last second, as counted by its leader."""
        return [one for summary in self.summaries for one in summary.traffic]

    def loads(self) -> list[RegionLoad]:
        """The load of every region that its leader has measured."""
        peers = [peer for store_id, peer in self.cluster.peers.items() if store_id in self.alive]
        measured = [self.cluster.loads, *(peer.heartbeat.loads for peer in peers)]
        return [load for loads in measured for load in loads if load.leads]

    def reads(self) -> Histogram:
        """Latencies of the reads of the last second on all nodes."""
        return merge(summary.reads for summary in self.summaries)

    def writes(self) -> Histogram:
        """Latencies of the writes of the last second on all nodes."""
        return merge(summary.writes for summary in self.summaries)


def view_of(
    cluster: ClusterState,
    own: NodeSummary,
    now_ms: int,
    count: Count = count_unhealthy,
) -> ClusterView:
    """Combine this node's summary with those in the heartbeats of the others.

    `now_ms` is the time on the boot clock.
    """
    nodes = tuple(_node(info, cluster, own, now_ms) for info in cluster.stores)
    health = assess_health(cluster.stores, answers_of(nodes, cluster), cluster.routes, count)
    return ClusterView(own.wall_ms, cluster, nodes, health)


def answers_of(nodes: Iterable[NodeView], cluster: ClusterState) -> Answers:
    """The heartbeats of the nodes in the form of replies to status requests."""
    answers: dict[str, StatusReply | str] = {}
    for node in nodes:
        heard = "no heartbeat so far" if node.age_ms == NEVER_MS else f"silent for {node.age_ms / 1000:.0f} s"
        replicas = cluster.own.regions if node.info.id == cluster.store_id else ()
        answers[node.info.client_addr] = (
            StatusReply(node.node, replicas, summary=node.summary, layout=cluster.own.layout)
            if node.alive and node.node is not None
            else heard
        )
    return answers


def _node(info: StoreInfo, cluster: ClusterState, own: NodeSummary, now_ms: int) -> NodeView:
    if info.id == cluster.store_id:
        return NodeView(info, True, 0, 0, cluster.own.node, own, cluster.rtt_us)
    peer = cluster.peers.get(info.id)
    if peer is None:
        return NodeView(info, False, NEVER_MS, 0, None, None, ())
    age_ms = max(0, now_ms - peer.seen_ms)
    sent = peer.heartbeat
    return NodeView(info, age_ms < SILENT_MS, age_ms, peer.restarts, sent.node, sent.summary, sent.rtt_us)


def escape_key(key: bytes) -> str:
    """A key as text: printable ASCII unchanged, other bytes as \\xNN."""
    return "".join(chr(byte) if 32 <= byte < 127 and byte != 92 else f"\\x{byte:02x}" for byte in key)


# ---- documents ------------------------------------------------------------------------------------------------------


def status_document(view: ClusterView) -> Json:
    """The health and the sums of the cluster."""
    health = view.health
    own = view.cluster.own.node
    reads = view.reads()
    writes = view.writes()
    return {
        "schema": "nokv.status.v1",
        "wall_ms": view.wall_ms,
        "state": health.state.value,
        "sentence": health.sentence,
        "problems": msgspec.to_builtins(health.problems),
        "store_id": view.cluster.store_id,
        "cluster_id": str(view.cluster.cluster_id),
        "version": own.version,
        "draining": view.cluster.draining,
        "control_leader": own.control_leader,
        "control_term": own.control_term,
        "nodes_up": sum(node.alive for node in view.nodes),
        "nodes": len(view.nodes),
        "regions": health.regions,
        "region": _region_counts(view),
        "regions_without_leader": health.regions_without_leader,
        "regions_without_quorum": health.regions_without_quorum,
        "under_replicated": health.under_replicated,
        "survives": msgspec.to_builtins(health.survives),
        "survives_lines": [] if health.survives is None else health.survives.lines(),
        "data_format": msgspec.to_builtins(health.data_format),
        "data_format_line": "" if health.data_format is None else health.data_format.sentence,
        "copies": msgspec.to_builtins(health.copies),
        "copies_line": "" if health.copies is None else progress_line(health.copies),
        "reads_per_s": round(sum(worker.reads_per_s for node in view.nodes for worker in node.workers), 1),
        "writes_per_s": round(sum(worker.writes_per_s for node in view.nodes for worker in node.workers), 1),
        "read_p50_us": round(percentile_us(reads, 50)),
        "read_p99_us": round(percentile_us(reads, 99)),
        "write_p50_us": round(percentile_us(writes, 50)),
        "write_p99_us": round(percentile_us(writes, 99)),
    }


def _region_counts(view: ClusterView) -> Json:
    """Number of regions of the cluster, and number of this node's replicas by state."""
    states = Counter(sorted(status.region.state.name.lower() for status in view.cluster.own.regions))
    return {"total": view.health.regions, **states}


def nodes_document(view: ClusterView) -> Json:
    """One row for each store, with its round trip times to the others."""
    rows = {row.store_id: row for row in view.health.nodes}
    nodes = []
    for node in view.nodes:
        row = rows[node.info.id]
        summary = node.summary
        recent = summary if summary and node.alive else NodeSummary(wall_ms=0)
        nodes.append(
            {
                "store_id": node.info.id,
                "client_addr": node.info.client_addr,
                "peer_addr": node.info.peer_addr,
                "http_addr": (summary.http_addr if summary else "") or node.info.http_addr,
                "labels": row.labels,
                "state": row.state,
                "note": row.error,
                "age_ms": node.age_ms,
                "up_ms": row.up_ms,
                "version": node.node.version if node.node else "",
                "restarts": node.restarts,
                "workers_up": row.workers_up,
                "workers": row.workers or len(node.workers),
                "regions": row.regions,
                "leaders": row.leaders,
                "control_role": row.control_role,
                "reads_per_s": round(sum(worker.reads_per_s for worker in node.workers), 1),
                "writes_per_s": round(sum(worker.writes_per_s for worker in node.workers), 1),
                "write_p99_us": round(percentile_us(recent.writes, 99)),
                "cpu": round(recent.cpu, 3),
                "rss_bytes": recent.rss_bytes,
                "disk_free_bytes": recent.disk_free_bytes,
                "disk_total_bytes": recent.disk_total_bytes,
                "children": [msgspec.structs.asdict(child) for child in recent.children],
                "rtt_us": {str(store_id): rtt_us for store_id, rtt_us in node.rtt_us} if node.alive else {},
            }
        )
    return {"schema": "nokv.nodes.v1", "wall_ms": view.wall_ms, "nodes": nodes}


def workers_document(view: ClusterView) -> Json:
    """One row for each worker of every node."""
    workers = [
        {"store_id": node.info.id, **msgspec.structs.asdict(worker)} for node in view.nodes for worker in node.workers
    ]
    return {"schema": "nokv.workers.v1", "wall_ms": view.wall_ms, "workers": workers}


def regions_document(view: ClusterView) -> Json:
    """One row for each region in key order, with its traffic of the last second."""
    alive = view.alive
    traffic_of = {traffic.region_id: traffic for traffic in view.traffic()}
    loads = {load.region_id: load for load in view.loads()}
    own_replicas = {status.region.id: status for status in view.cluster.own.regions}

    regions = []
    for route in view.cluster.routes:
        region = route.region
        traffic = traffic_of.get(region.id)
        replica = own_replicas.get(region.id)
        leader = traffic or (replica if route.leader_store == view.cluster.store_id else None)
        regions.append(
            {
                "region_id": region.id,
                "start": escape_key(region.start),
                "end": escape_key(region.end),
                "version": region.epoch.version,
                "conf_ver": region.epoch.conf_ver,
                "leader_store": route.leader_store if route.leader_store in alive else 0,
                "worker_id": leader.worker_id if leader else None,
                "stores": [peer.store_id for peer in region.peers],
                "replicas_up": sum(peer.store_id in alive for peer in region.peers),
                "quorum": has_quorum(region, alive),
                **_log_fields(replica),
                **_traffic_fields(traffic),
                **_load_fields(loads.get(region.id)),
            }
        )
    return {"schema": "nokv.regions.v1", "wall_ms": view.wall_ms, "regions": regions}


def _log_fields(replica: RegionStatus | None) -> Json:
    if replica is None:
        return {"term": None, "applied": None, "log_entries": None}
    entries = replica.last_index - replica.first_index + 1
    return {"term": replica.term, "applied": replica.applied, "log_entries": entries}


def _traffic_fields(traffic: RegionTraffic | None) -> Json:
    if traffic is None:
        return {"reads_per_s": 0, "writes_per_s": 0, "bytes_per_s": 0, "conflicts_per_s": 0}
    return {
        "reads_per_s": traffic.reads,
        "writes_per_s": traffic.writes,
        "bytes_per_s": traffic.bytes,
        "conflicts_per_s": traffic.conflicts,
    }


def _load_fields(load: RegionLoad | None) -> Json:
    cost = 0 if load is None else round(load.cost_us_per_s)
    if load is None or load.size_bytes == UNKNOWN_BYTES:
        return {"size_bytes": None, "keys": None, "cost_us_per_s": cost}
    return {"size_bytes": load.size_bytes, "keys": load.keys, "cost_us_per_s": cost}


def txns_document(view: ClusterView) -> Json:
    """Transactions by outcome, locks, and how far garbage collection is behind."""
    oldest = [summary.oldest_lock_ms for summary in view.summaries if summary.oldest_lock_ms]
    safepoint_ms = view.cluster.safepoint_ms
    return {
        "schema": "nokv.txns.v1",
        "wall_ms": view.wall_ms,
        "outcomes": sum_txns(summary.txns for summary in view.summaries),
        "locks": sum(summary.locks for summary in view.summaries),
        "oldest_lock_age_ms": max(0, view.wall_ms - min(oldest)) if oldest else 0,
        "gc_safepoint_ms": safepoint_ms,
        "gc_lag_ms": max(0, view.wall_ms - safepoint_ms) if safepoint_ms else None,
    }
