"""Exports the metrics of a node as text for Prometheus.

The processes count with plain integers, which is about ten times as fast as the objects of a metrics library. When
Prometheus requests the metrics, one collector in the manifest process converts the counters of all status files.

- Units are base units, and counters end in `_total`. Labels never contain keys or regions. The label `worker` is the
  worker's index, or "manifest" for metrics that the manifest has, too.
- Bounds of histograms are powers of two in microseconds.
- A worker that is down keeps its last counters, but has no gauges. After a restart its counters begin at zero, as
  Prometheus expects.
"""

import platform
from collections.abc import Iterator, Mapping
from importlib.metadata import version as version_of
from typing import Final

import zmq
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from nokv import __version__
from nokv.proto.frame import Kind
from nokv.proto.stats import Histogram
from nokv.status.buckets import at_most, merge
from nokv.status.cluster_state import ClusterState
from nokv.status.node_monitor import RUNNING, UP, NodeMonitor, txns_of
from nokv.status.process_status import (
    OK_OUTCOME,
    OUTCOMES,
    ManifestMetrics,
    OpMetrics,
    ProcessStatus,
    RaftMetrics,
    RouterMetrics,
    SnapshotMetrics,
    WorkerMetrics,
    worker_name,
)

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
BOUNDS_US: Final = tuple((1 << power) - 1 for power in range(6, 25))
"""64 us to 17 s. Durations are whole microseconds, so "below 2^k" is "at most 2^k - 1"."""

_LES: Final = tuple(str((bound + 1) / 1e6) for bound in BOUNDS_US)
_TXN_KINDS: Final = (Kind.KV_ONE_PHASE, Kind.KV_ATOMIC)
_USUAL: Final = (Kind.KV_GET, Kind.KV_SCAN, Kind.KV_ONE_PHASE, Kind.KV_PREWRITE, Kind.KV_COMMIT, Kind.KV_RESOLVE_LOCK)
_DROPS: Final = {
    "dropped_peer": "peer",
    "dropped_reply": "reply",
    "dropped_local": "local",
    "blocked": "blocked",
    "malformed": "malformed",
    "refused_plane": "plane",
    "unknown_region": "unknown_region",
    "auth_refused": "auth",
    "busy_replies": "busy",
}


def render(monitor: NodeMonitor, cluster: ClusterState | None) -> bytes:
    """All metrics as text."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(NodeCollector(monitor, cluster))
    return generate_latest(registry)


class NodeCollector(Collector):
    """Converts the current status of a node."""

    def __init__(self, monitor: NodeMonitor, cluster: ClusterState | None) -> None:
        self._monitor: Final = monitor
        self._cluster: Final = cluster
        self._statuses: Final = monitor.statuses()
        self._workers: Final[dict[str, WorkerMetrics]] = {
            str(status.metrics.worker_id): status.metrics
            for status in self._statuses.values()
            if isinstance(status.metrics, WorkerMetrics)
        }
        self._raft_by_process: Final = _raft_metrics(self._statuses)

    def describe(self) -> list[Metric]:
        """The Prometheus registry calls this method when the collector is registered. The metrics are not known yet at
        that time."""
        return []

    def collect(self) -> Iterator[Metric]:
        """All metrics, in the order of the reference."""
        yield from self._build()
        yield from self._requests()
        yield from self._router()
        yield from self._peers()
        yield from self._loops()
        yield from self._raft()
        yield from self._regions()
        yield from self._lmdb()
        yield from self._txns()
        yield from self._processes()

    # ---- families ---------------------------------------------------------------------------------------------------

    def _build(self) -> Iterator[Metric]:
        family = GaugeMetricFamily(
            "nokv_build_info", "Always 1; its labels say what runs.", labels=["version", "python", "lmdb", "zmq"]
        )
        family.add_metric([__version__, platform.python_version(), version_of("lmdb"), zmq.zmq_version()], 1)
        yield family

    def _requests(self) -> Iterator[Metric]:
        total = CounterMetricFamily(
            "nokv_requests", "Answered requests by kind and outcome.", labels=["worker", "op", "outcome"]
        )
        took = HistogramMetricFamily(
            "nokv_request_duration_seconds",
            "Time from the acceptance of a request to its answer.",
            labels=["worker", "op"],
        )
        waiting = GaugeMetricFamily(
            "nokv_requests_in_flight", "Accepted requests that wait for their answer.", labels=["worker"]
        )
        slow = CounterMetricFamily("nokv_slow_requests", "Requests that took log.slow_ms or longer.", labels=["worker"])
        throttled = CounterMetricFamily(
            "nokv_writes_throttled", "Writes refused by limits.key_writes_per_s_max.", labels=["worker"]
        )
        for worker, metrics in self._workers.items():
            throttled.add_metric([worker], metrics.stats.throttled)
        for worker, raft in self._raft_by_process.items():
            for op in _with_usual(raft.ops) if worker != "manifest" else raft.ops:
                name = _op_name(op)
                for outcome, count in sorted(op.outcomes.items()):
                    total.add_metric([worker, name, OUTCOMES.get(outcome, "other")], count)
                _add(took, [worker, name], op.latency)
            waiting.add_metric([worker], raft.in_flight)
            slow.add_metric([worker], raft.slow)
        yield from (total, took, waiting, slow, throttled)

    def _router(self) -> Iterator[Metric]:
        forwarded = CounterMetricFamily(
            "nokv_router_forwarded", "Requests and Raft messages that the router passed on.", labels=["worker"]
        )
        dropped = CounterMetricFamily(
            "nokv_router_dropped",
            "Messages and connections that the router refused or dropped, by reason.",
            labels=["reason"],
        )
        clients = GaugeMetricFamily("nokv_router_clients", "Open connections of clients.")
        status = self._statuses.get("router")
        if status is not None and isinstance(status.metrics, RouterMetrics):
            for link in status.metrics.links:
                forwarded.add_metric([link.name.removeprefix("worker ").removeprefix("the ")], link.forwarded)
            for field, reason in _DROPS.items():
                dropped.add_metric([reason], getattr(status.metrics.stats, field))
            clients.add_metric([], status.metrics.stats.clients)
        yield from (forwarded, dropped, clients)

    def _peers(self) -> Iterator[Metric]:
        messages = CounterMetricFamily(
            "nokv_peer_messages",
            "Messages to other nodes: sent, or dropped because no connection could take them.",
            labels=["worker", "outcome"],
        )
        dials = CounterMetricFamily(
            "nokv_peer_dials", "Attempts to connect to other nodes: begun, and failed.", labels=["worker", "outcome"]
        )
        unreachable = GaugeMetricFamily(
            "nokv_peer_unreachable",
            "1 for each node that at least the last three attempts did not reach.",
            labels=["worker", "store"],
        )
        last_failed = GaugeMetricFamily(
            "nokv_peer_dial_last_failure_timestamp_seconds",
            "Time of the last failed attempt to connect to another node, in seconds since 1970.",
            labels=["worker"],
        )
        for worker, metrics in self._workers.items():
            messages.add_metric([worker, "sent"], metrics.stats.peer_messages_sent)
            messages.add_metric([worker, "dropped"], metrics.stats.peer_messages_dropped)
            dials.add_metric([worker, "begun"], metrics.dials.begun)
            dials.add_metric([worker, "failed"], metrics.dials.failed)
            if metrics.dials.failed_ms:
                last_failed.add_metric([worker], metrics.dials.failed_ms / 1000)
            for store_id in metrics.dials.unreachable:
                unreachable.add_metric([worker, str(store_id)], 1)
        silence = GaugeMetricFamily(
            "nokv_store_silence_seconds", "Time since the last message of another node.", labels=["store"]
        )
        if self._cluster is not None:
            for store_id, peer in sorted(self._cluster.peers.items()):
                silence.add_metric([str(store_id)], max(0, self._monitor.now_ms - peer.seen_ms) / 1000)
        yield from (messages, dials, last_failed, unreachable, silence)

    def _loops(self) -> Iterator[Metric]:
        busy = GaugeMetricFamily(
            "nokv_worker_loop_busy_ratio",
            "Share of the last second in which a worker was busy.",
            labels=["worker"],
        )
        depth = GaugeMetricFamily("nokv_worker_queue_depth", "Requests that wait for a worker.", labels=["worker"])
        restarts = CounterMetricFamily("nokv_worker_restarts", "Restarts of a worker.", labels=["worker"])
        age = GaugeMetricFamily("nokv_worker_beat_age_seconds", "Time since a worker last reported.", labels=["worker"])
        watches = GaugeMetricFamily(
            "nokv_watches_waiting", "Requests of clients that wait for a change of a key range.", labels=["worker"]
        )
        watchers = GaugeMetricFamily(
            "nokv_watch_clients", "Client connections that have read changes in the last 10 s.", labels=["worker"]
        )
        watch_lag = GaugeMetricFamily(
            "nokv_watch_lag_seconds",
            "Highest age of a watch's position when it read changes, in the last 30 to 60 s.",
            labels=["worker"],
        )
        for worker in self._workers:
            stats = self._workers[worker].stats
            watches.add_metric([worker], stats.watches)
            watchers.add_metric([worker], stats.watchers)
            watch_lag.add_metric([worker], stats.watch_lag_ms / 1000)
            index, name = int(worker), worker_name(int(worker))
            status = self._statuses[name]
            busy.add_metric([worker], self._monitor.busy(name))
            depth.add_metric([worker], self._monitor.queued(index))
            age.add_metric([worker], max(0, self._monitor.now_ms - status.boot_ms) / 1000)
        for child in self._monitor.children():
            if child.name.startswith("worker "):
                restarts.add_metric([child.name.removeprefix("worker ")], child.restarts)
        yield from (busy, depth, watches, watchers, watch_lag, restarts, age)

    def _raft(self) -> Iterator[Metric]:
        proposals = CounterMetricFamily(
            "nokv_raft_proposals", "Proposed log entries by outcome.", labels=["worker", "outcome"]
        )
        commit = HistogramMetricFamily(
            "nokv_raft_commit_duration_seconds",
            "Time from the proposal of a log entry until it is applied, on the leader.",
            labels=["worker"],
        )
        apply = HistogramMetricFamily(
            "nokv_raft_apply_duration_seconds",
            "Time that a worker applies log entries without a break.",
            labels=["worker"],
        )
        sync = HistogramMetricFamily(
            "nokv_wal_sync_duration_seconds",
            "Duration of an fdatasync of a log; every write waits for one.",
            labels=["worker"],
        )
        lag = GaugeMetricFamily(
            "nokv_raft_apply_lag_entries", "Committed log entries that are not applied yet.", labels=["worker"]
        )
        changes = CounterMetricFamily(
            "nokv_raft_leader_changes", "Changes of leaders that a worker's replicas have seen.", labels=["worker"]
        )
        for worker, raft in self._raft_by_process.items():
            for outcome in ("proposed", "committed", "dropped", "abandoned"):
                proposals.add_metric([worker, outcome], getattr(raft, outcome))
            _add(commit, [worker], raft.commit)
            _add(apply, [worker], raft.apply)
            _add(sync, [worker], raft.sync)
            changes.add_metric([worker], raft.leader_changes)
        snapshots = CounterMetricFamily(
            "nokv_raft_snapshots", "Snapshots of regions sent and received.", labels=["worker", "direction", "outcome"]
        )
        sending = GaugeMetricFamily("nokv_raft_snapshots_sending", "Snapshots that are being sent.", labels=["worker"])
        behind = GaugeMetricFamily(
            "nokv_raft_follower_lag_entries",
            "Log entries that the slowest follower of this node's leaders lacks.",
            labels=["worker"],
        )
        lagging = GaugeMetricFamily(
            "nokv_raft_lagging_followers", "Followers for which this node keeps log entries.", labels=["worker"]
        )
        for worker, metrics in self._workers.items():
            behind.add_metric([worker], metrics.log.lag_entries_max)
            lagging.add_metric([worker], metrics.log.lagging)
            lag.add_metric([worker], metrics.stats.apply_backlog)
            sending.add_metric([worker], metrics.raft.snapshots.sending)
            for (direction, outcome), count in _snapshots_of(metrics.raft.snapshots).items():
                snapshots.add_metric([worker, direction, outcome], count)
        yield from (proposals, commit, apply, sync, lag, behind, lagging, changes, snapshots, sending)

    def _regions(self) -> Iterator[Metric]:
        regions = GaugeMetricFamily("nokv_regions", "Replicas of this node by role.", labels=["worker", "role"])
        splits = CounterMetricFamily("nokv_region_splits", "Splits of regions that this node led.", labels=["worker"])
        merges = CounterMetricFamily("nokv_region_merges", "Merges of regions that this node led.", labels=["worker"])
        leaderless = GaugeMetricFamily("nokv_regions_without_leader", "Replicas of this node that know no leader.")
        states = GaugeMetricFamily("nokv_regions_total_by_state", "Replicas of this node by state.", labels=["state"])
        for worker, metrics in self._workers.items():
            splits.add_metric([worker], metrics.raft.splits)
            merges.add_metric([worker], metrics.raft.merges)
        if self._cluster is not None:
            counts: dict[tuple[str, str], int] = {}
            by_state: dict[str, int] = {}
            for status in self._cluster.own.regions:
                key = (str(status.worker_id), status.role)
                counts[key] = counts.get(key, 0) + 1
                state = status.region.state.name.lower()
                by_state[state] = by_state.get(state, 0) + 1
            for (worker, role), count in sorted(counts.items()):
                regions.add_metric([worker, role], count)
            for state, count in sorted(by_state.items()):
                states.add_metric([state], count)
            leaderless.add_metric([], self._cluster.own.node.regions_without_leader)
        yield from (regions, states, splits, merges, leaderless)

    def _lmdb(self) -> Iterator[Metric]:
        commit = HistogramMetricFamily(
            "nokv_lmdb_commit_duration_seconds", "Duration of a checkpoint of the database.", labels=["worker"]
        )
        used = GaugeMetricFamily("nokv_lmdb_map_used_bytes", "Used bytes of the LMDB map.", labels=["worker"])
        size = GaugeMetricFamily("nokv_lmdb_map_size_bytes", "Size of the LMDB map.", labels=["worker"])
        readers = GaugeMetricFamily("nokv_lmdb_readers", "Open read transactions of LMDB.", labels=["worker"])
        log_bytes = GaugeMetricFamily("nokv_wal_bytes", "Size of a worker's log.", labels=["worker"])
        segments = GaugeMetricFamily("nokv_wal_segments", "Files of a worker's log.", labels=["worker"])
        collected = CounterMetricFamily(
            "nokv_wal_segments_collected", "Removed files of a worker's log.", labels=["worker"]
        )
        free = GaugeMetricFamily("nokv_disk_free_bytes", "Free space of the file system.", labels=["worker"])
        for worker, metrics in self._workers.items():
            stats = metrics.stats
            _add(commit, [worker], metrics.raft.checkpoint)
            used.add_metric([worker], stats.map_used_bytes)
            size.add_metric([worker], stats.map_bytes)
            readers.add_metric([worker], metrics.readers)
            log_bytes.add_metric([worker], stats.wal_bytes)
            segments.add_metric([worker], metrics.log.segments)
            collected.add_metric([worker], metrics.log.collected)
            free.add_metric([worker], stats.free_bytes)
        yield from (commit, used, size, readers, log_bytes, segments, collected, free)

    def _txns(self) -> Iterator[Metric]:
        total = CounterMetricFamily("nokv_txn", "Ended transactions by outcome.", labels=["worker", "outcome"])
        took = HistogramMetricFamily(
            "nokv_txn_duration_seconds", "Time from the begin of a transaction to its commit.", labels=["worker"]
        )
        locks = GaugeMetricFamily("nokv_locks", "Locks of transactions in this node's replicas.", labels=["worker"])
        age = GaugeMetricFamily(
            "nokv_oldest_lock_age_seconds", "Age of the oldest lock; 0: there is none.", labels=["worker"]
        )
        for worker, metrics in self._workers.items():
            for outcome, count in txns_of(metrics).items():
                total.add_metric([worker, outcome], count)
            one_phase = [op.latency for op in metrics.raft.ops if op.kind in _TXN_KINDS]
            _add(took, [worker], merge([metrics.txn, *one_phase]))
            locks.add_metric([worker], metrics.locks)
            oldest_ms = metrics.oldest_lock_ms
            age.add_metric([worker], max(0, self._monitor.wall_ms - oldest_ms) / 1000 if oldest_ms else 0)
        safepoint = GaugeMetricFamily(
            "nokv_gc_safepoint_timestamp_seconds", "Old versions below this time may be removed; 0: none yet."
        )
        safepoint.add_metric([], (self._cluster.safepoint_ms if self._cluster is not None else 0) / 1000)
        tso = CounterMetricFamily("nokv_tso_allocated", "Timestamps that this node has issued.")
        status = self._statuses.get("manifest")
        if status is not None and isinstance(status.metrics, ManifestMetrics):
            tso.add_metric([], status.metrics.tso_allocated)
        yield from (total, took, locks, age, safepoint, tso)

    def _processes(self) -> Iterator[Metric]:
        labels = ["role", "worker"]
        cpu = CounterMetricFamily("nokv_process_cpu_seconds", "CPU time used.", labels=labels)
        rss = GaugeMetricFamily("nokv_process_resident_memory_bytes", "Resident memory.", labels=labels)
        up = GaugeMetricFamily("nokv_process_up", "1 while a process runs and reports.", labels=labels)
        restarts = CounterMetricFamily("nokv_process_restarts", "Restarts of a process.", labels=labels)
        for name in self._monitor.names:
            role, _, worker = name.partition("-")
            status = self._statuses.get(name)
            if status is not None:
                cpu.add_metric([role, worker], status.cpu_us / 1e6)
                rss.add_metric([role, worker], status.rss_bytes)
            if name != "supervisor":
                up.add_metric([role, worker], int(self._monitor.state_of(name)[0] == UP))
        for child in self._monitor.children():
            role, _, worker = child.name.partition(" ")
            restarts.add_metric([role, worker], child.restarts)
        running = GaugeMetricFamily("nokv_processes_running", "Processes of the node that run.")
        running.add_metric([], sum(child.state == RUNNING for child in self._monitor.children()))
        yield from (cpu, rss, up, restarts, running)


# ---- conversions ----------------------------------------------------------------------------------------------------


def _snapshots_of(found: SnapshotMetrics) -> dict[tuple[str, str], int]:
    return {
        ("sent", "ok"): found.sent,
        ("sent", "failed"): found.send_failed,
        ("received", "ok"): found.received,
        ("received", "failed"): found.receive_failed,
    }


def _raft_metrics(statuses: Mapping[str, ProcessStatus]) -> dict[str, RaftMetrics]:
    found = {}
    for status in statuses.values():
        if isinstance(status.metrics, WorkerMetrics):
            found[str(status.metrics.worker_id)] = status.metrics.raft
        elif isinstance(status.metrics, ManifestMetrics):
            found["manifest"] = status.metrics.raft
    return found


def _with_usual(ops: tuple[OpMetrics, ...]) -> list[OpMetrics]:
    """Add the common kinds of requests, so that their time series exist from the start of each worker and Prometheus
    can compute rates."""
    seen = {op.kind for op in ops}
    return [*ops, *(OpMetrics(kind, {OK_OUTCOME: 0}, Histogram()) for kind in _USUAL if kind not in seen)]


def _op_name(op: OpMetrics) -> str:
    try:
        return Kind(op.kind).name.lower().removeprefix("kv_")
    except ValueError:
        return "unknown"


def _add(family: HistogramMetricFamily, labels: list[str], histogram: Histogram) -> None:
    cumulative = at_most(histogram, BOUNDS_US)
    buckets = [(le, float(count)) for le, count in zip(_LES, cumulative, strict=True)]
    buckets.append(("+Inf", float(histogram.count)))
    family.add_metric(labels, buckets=buckets, sum_value=histogram.sum_us / 1e6)
