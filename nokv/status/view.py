"""The cluster from the point of view of one node, and the JSON documents that the HTTP API and the status page show.

The health is assessed by the same function as in `nokv-node status`, so that page, API and command agree.

- Every store of the directory has a row. A silent store and its workers are DOWN or unknown (silence.py).
- The traffic of a region comes from its leader only, so sums over nodes count nothing twice.
"""

from collections import Counter
from collections.abc import Container, Iterable
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from nokv.config import is_loopback
from nokv.proto.control import RegionStatus, StatusReply, StoreInfo
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.placement.scheduling import UNKNOWN_BYTES, RegionLoad
from nokv.proto.stats import Histogram, NodeStatus, NodeSummary, RegionTraffic, WorkerSummary
from nokv.status.answers import CUT_OFF, Answers, Unasked
from nokv.status.buckets import merge, percentile_us
from nokv.status.cluster_state import ClusterState
from nokv.status.health import UNKNOWN, ClusterHealth, Count, assess_health, count_unhealthy, has_quorum
from nokv.status.node_monitor import DOWN, sum_txns
from nokv.status.replication import progress_line
from nokv.status.silence import silent_stores

NEVER_MS: Final = -1
Json = dict[str, object]


class NodeView(Struct, frozen=True):
    """A store with its last heartbeat."""

    info: StoreInfo
    silence: str
    """Why the store has no recent heartbeat (`silent_stores`), or "" if it has one."""
    age_ms: int
    restarts: int
    node: NodeStatus | None
    summary: NodeSummary | None
    rtt_us: tuple[tuple[StoreId, int], ...]

    @property
    def alive(self) -> bool:
        """Whether the heartbeat is recent."""
        return not self.silence

    @property
    def workers(self) -> tuple[WorkerSummary, ...]:
        """The workers of the node. The workers of a silent store have its state."""
        if self.summary is None:
            return ()
        if self.alive:
            return self.summary.workers
        state, note = (UNKNOWN, "") if isinstance(self.silence, Unasked) else (DOWN, "its node is down")
        return tuple(
            WorkerSummary(worker.worker_id, state, restarts=worker.restarts, note=note)
            for worker in self.summary.workers
        )


class Leader(NamedTuple):
    """The store that leads a region, and its worker if that is known."""

    store_id: StoreId
    worker_id: WorkerId | None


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

    def leaders(self) -> dict[RegionId, Leader]:
        """The leader of each region that is led by a live store."""
        cluster = self.cluster
        workers = {(cluster.store_id, one.region.id): one.worker_id for one in cluster.own.regions}
        for store_id, peer in cluster.peers.items():
            workers.update(((store_id, load.region_id), load.worker_id) for load in peer.heartbeat.loads)
        alive = self.alive
        return {
            route.region.id: Leader(route.leader_store, workers.get((route.leader_store, route.region.id)))
            for route in cluster.routes
            if route.leader_store in alive
        }

    def servers(self) -> dict[RegionId, Leader]:
        """Like `leaders`, but a region with traffic in the last second has the store that has served most of it."""
        served = [
            (one, node.info.id) for node in self.nodes if node.alive and node.summary for one in node.summary.traffic
        ]
        served.sort(key=lambda pair: pair[0].reads + pair[0].writes)
        return self.leaders() | {one.region_id: Leader(store_id, one.worker_id) for one, store_id in served}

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
    closed: Container[StoreId] = (),
) -> ClusterView:
    """Combine this node's summary with those in the heartbeats of the others.

    `now_ms` is the time on the boot clock. `closed` has the stores whose peer ports are closed.
    """
    silent = silent_stores(cluster, now_ms, closed)
    nodes = tuple(_node(info, cluster, own, now_ms, silent.get(info.id, "")) for info in cluster.stores)
    health = assess_health(cluster.stores, answers_of(nodes, cluster), cluster.routes, count)
    return ClusterView(own.wall_ms, cluster, nodes, health)


def answers_of(nodes: Iterable[NodeView], cluster: ClusterState) -> Answers:
    """The heartbeats of the nodes in the form of replies to status requests."""
    answers: dict[str, StatusReply | str] = {}
    for node in nodes:
        replicas = cluster.own.regions if node.info.id == cluster.store_id else ()
        answers[node.info.client_addr] = (
            StatusReply(node.node, replicas, summary=node.summary, layout=cluster.own.layout)
            if node.alive and node.node is not None
            else node.silence
        )
    return answers


def _node(info: StoreInfo, cluster: ClusterState, own: NodeSummary, now_ms: int, silence: str) -> NodeView:
    if info.id == cluster.store_id:
        return NodeView(info, "", 0, 0, cluster.own.node, own, cluster.rtt_us)
    peer = cluster.peers.get(info.id)
    if peer is None:
        return NodeView(info, silence, NEVER_MS, 0, None, None, ())
    age_ms = max(0, now_ms - peer.seen_ms)
    sent = peer.heartbeat
    return NodeView(info, silence, age_ms, peer.restarts, sent.node, sent.summary, sent.rtt_us)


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
    is_cut_off = any(problem.kind == CUT_OFF for problem in health.problems)
    return {
        "schema": "nokv.status.v1",
        "wall_ms": view.wall_ms,
        "state": health.state.value,
        "sentence": health.sentence,
        "requests_fail": health.requests_fail,
        "cut_off": is_cut_off,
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
        "survives_lines": [] if health.survives is None or is_cut_off else health.survives.lines(),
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
    alive = view.alive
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
                "page_addr": _page_address(node),
                "labels": row.labels,
                "leaving": node.info.id in view.cluster.leaving,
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
                "rtt_us": {str(to): rtt_us for to, rtt_us in node.rtt_us if node.alive and to in alive},
            }
        )
    return {"schema": "nokv.nodes.v1", "wall_ms": view.wall_ms, "nodes": nodes}


def _page_address(node: NodeView) -> str:
    """The address of a node's page for whoever reaches the node's client address, or "" if there is none."""
    host, _, port = (node.summary.http_addr if node.summary else "").rpartition(":")
    client_host = node.info.client_addr.rpartition(":")[0]
    if not host or (is_loopback(host) and not is_loopback(client_host)):
        return ""
    if host in ("0.0.0.0", "[::]"):
        return node.info.http_addr or f"{client_host}:{port}"
    return f"{host}:{port}"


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
    leaders = view.leaders()
    loads = {load.region_id: load for load in view.loads()}
    own_replicas = {status.region.id: status for status in view.cluster.own.regions}

    regions = []
    for route in view.cluster.routes:
        region = route.region
        traffic = traffic_of.get(region.id)
        replica = own_replicas.get(region.id)
        leader = leaders.get(region.id)
        regions.append(
            {
                "region_id": region.id,
                "start": escape_key(region.start),
                "end": escape_key(region.end),
                "version": region.epoch.version,
                "conf_ver": region.epoch.conf_ver,
                "leader_store": leader.store_id if leader else 0,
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
