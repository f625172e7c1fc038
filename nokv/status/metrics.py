"""Exports the metrics of a node as text for Prometheus.

The processes count with plain integers, which is about ten times as fast as the objects of a metrics library. When
Prometheus requests the metrics, one collector in the manifest process converts the counters of all status files.
registry.py declares the metrics of workers and explains how to add a metric. This module adds the derived metrics.

- Units are base units, and counters end in `_total`. Labels never contain keys or regions. The label `worker` is the
  worker's index, or "manifest" for metrics that the manifest has, too.
- Bounds of histograms are powers of two in microseconds.
- A worker that is down keeps its last counters, but has no gauges. After a restart its counters begin at zero, as
  Prometheus expects.
"""

import platform
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial
from importlib.metadata import version as version_of
from typing import Any, Final

import zmq
from prometheus_client import generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from nokv.proto.frame import Kind
from nokv.proto.kv import COMMIT_KINDS
from nokv.proto.stats import Histogram
from nokv.status.buckets import at_most, merge
from nokv.status.cluster_state import ClusterState
from nokv.status.node_monitor import RUNNING, UP, NodeMonitor, txns_of
from nokv.status.process_status import (
    OK_OUTCOME,
    OUTCOMES,
    ManifestMetrics,
    OpMetrics,
    WorkerMetrics,
    worker_name,
)
from nokv.status.registry import EXPORTS
from nokv.status.survival import Survival
from nokv.version import __version__

Rows = Iterable[tuple[Any, ...]]
"""The series of a metric. Each row has the values of the labels, followed by a number or a Histogram."""

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
BOUNDS_US: Final = tuple((1 << power) - 1 for power in range(6, 25))
"""The bounds of the exported histogram buckets, from 64 us to 17 s. Each bound is 2^k - 1, because durations are whole
microseconds and a bucket has the values below 2^k."""

_LES: Final = (*(str((bound + 1) / 1e6) for bound in BOUNDS_US), "+Inf")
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
    "denied": "denied",
    "busy_replies": "busy",
}


def render(monitor: NodeMonitor, cluster: ClusterState | None, survives: Survival | None = None) -> bytes:
    """All metrics as text."""
    return generate_latest(NodeCollector(monitor, cluster, survives))


class NodeCollector(Collector):
    """Converts the current status of a node."""

    def __init__(self, monitor: NodeMonitor, cluster: ClusterState | None, survives: Survival | None = None) -> None:
        self._survives: Final = survives
        self._monitor: Final = monitor
        self._cluster: Final = cluster
        self._statuses: Final = monitor.statuses()
        self._hosts: Final[dict[str, WorkerMetrics | ManifestMetrics]] = {
            name.removeprefix("worker-"): status.metrics
            for name, status in self._statuses.items()
            if isinstance(status.metrics, WorkerMetrics | ManifestMetrics)
        }
        """The metrics of the processes that have replicas, by the value of the Prometheus label `worker`."""
        self._workers: Final = [(label, one) for label, one in self._hosts.items() if isinstance(one, WorkerMetrics)]

    def collect(self) -> list[Metric]:
        """All metrics, ordered by name."""
        parts = (
            self._registered,
            self._requests,
            self._router,
            self._users,
            self._peers,
            self._regions,
            self._txns,
            self._processes,
        )
        return sorted((family for part in parts for family in part()), key=lambda family: family.name)

    def _registered(self) -> Iterable[Metric]:
        values = {name.removeprefix("worker-"): status.values() for name, status in self._statuses.items()}
        families: dict[str, Metric] = {}
        for field, export in EXPORTS.items():
            rows = [
                (worker, *export.labels.values(), _in_base_unit(field, values[worker][field]))
                for worker in self._hosts
                if field in values[worker] and (export.manifest or worker != "manifest")
            ]
            family = _family(export.kind, export.name, export.description, " ".join(["worker", *export.labels]), rows)
            if families.setdefault(export.name, family) is not family:
                families[export.name].samples += family.samples
        return families.values()

    def _requests(self) -> Iterator[Metric]:
        ops = [
            (worker, _op_name(op), op)
            for worker, one in self._hosts.items()
            for op in (one.raft.ops if worker == "manifest" else _with_usual(one.raft.ops))
        ]
        rows: Rows = [
            (worker, name, OUTCOMES.get(outcome, "other"), count)
            for worker, name, op in ops
            for outcome, count in sorted(op.outcomes.items())
        ]
        yield _counter("nokv_requests", "Answered requests by kind and outcome.", "worker op outcome", rows)
        rows = [(worker, name, op.latency) for worker, name, op in ops]
        yield _histogram(
            "nokv_request_duration_seconds", "Time from the acceptance of a request to its answer.", "worker op", rows
        )
        rows = [(worker, self._monitor.queued(one.worker_id)) for worker, one in self._workers]
        yield _gauge("nokv_worker_queue_depth", "Requests that wait for a worker.", "worker", rows)

    def _router(self) -> Iterator[Metric]:
        total = self._monitor.routers()
        routers = [] if total is None else [total]
        rows: Rows = [
            (link.name.removeprefix("worker ").removeprefix("the "), link.forwarded)
            for router in routers
            for link in router.links
        ]
        yield _counter(
            "nokv_router_forwarded", "Requests and Raft messages that the routers passed on.", "worker", rows
        )
        rows = [(reason, getattr(router.stats, field)) for router in routers for field, reason in _DROPS.items()]
        yield _counter(
            "nokv_router_dropped",
            "Messages and connections that the routers refused or dropped, by reason.",
            "reason",
            rows,
        )
        yield _counter(
            "nokv_router_timestamp_requests",
            "Clients' requests for timestamps. The manifest answers and counts them in combined form.",
            "",
            [(one.stats.timestamp_requests,) for one in routers],
        )
        yield _gauge(
            "nokv_router_clients", "Open connections of clients.", "", [(one.stats.clients,) for one in routers]
        )

    def _users(self) -> Iterator[Metric]:
        total = self._monitor.routers()
        users = () if total is None else total.users

        def by_user(**fields: str) -> Rows:
            return [(one.user, label, getattr(one, field)) for one in users for label, field in fields.items()]

        rows = by_user(read="reads", write="writes")
        yield _counter("nokv_user_requests", "Reads and writes of a user. Each key counts.", "user op", rows)
        rows = by_user(received="received_bytes", sent="sent_bytes")
        yield _counter("nokv_user_bytes", "Bytes received from a user, and sent to it.", "user direction", rows)
        rows = [(one.user, one.throttled) for one in users]
        yield _counter("nokv_user_throttled", "Requests of a user that had to wait for a limit.", "user", rows)
        rows = [(one.user, one.refused) for one in users]
        yield _counter(
            "nokv_user_refused", "Requests without the permission, or beyond a limit of bytes.", "user", rows
        )
        roles = () if self._cluster is None else self._cluster.roles.items()
        rows = [(name, one.stored_bytes) for name, one in roles if one.max_bytes]
        yield _gauge("nokv_role_stored_bytes", "Bytes of a limited role in the whole cluster.", "role", rows)
        rows = [(name, one.max_bytes) for name, one in roles if one.max_bytes]
        yield _gauge("nokv_role_max_bytes", "Limit for the bytes of a role.", "role", rows)
        rows = [(name, one.max_rate) for name, one in roles if one.max_rate]
        yield _gauge("nokv_role_max_rate", "Limit for the requests per second of a role.", "role", rows)

    def _peers(self) -> Iterator[Metric]:
        dials = [(worker, one.dials) for worker, one in self._workers]
        rows: Rows = [(worker, name, getattr(one, name)) for worker, one in dials for name in ("begun", "failed")]
        yield _counter(
            "nokv_peer_dials", "Attempts to connect to other nodes: begun, and failed.", "worker outcome", rows
        )
        yield _gauge(
            "nokv_peer_dial_last_failure_timestamp_seconds",
            "Time of the last failed attempt to connect to another node, in seconds since 1970.",
            "worker",
            [(worker, one.failed_ms / 1000) for worker, one in dials if one.failed_ms],
        )
        rows = [(worker, store_id, 1) for worker, one in dials for store_id in one.unreachable]
        yield _gauge(
            "nokv_peer_unreachable",
            "1 for each node that at least the last three attempts did not reach.",
            "worker store",
            rows,
        )
        peers = {} if self._cluster is None else self._cluster.peers
        rows = [(store_id, self._age_s(peer.seen_ms)) for store_id, peer in sorted(peers.items())]
        yield _gauge("nokv_store_silence_seconds", "Time since the last message of another node.", "store", rows)

    def _regions(self) -> Iterator[Metric]:
        replicas = () if self._cluster is None else self._cluster.own.regions
        roles = Counter((replica.worker_id, replica.role) for replica in replicas)
        rows: Rows = [(*labels, count) for labels, count in sorted(roles.items())]
        yield _gauge("nokv_regions", "Replicas of this node by role.", "worker role", rows)
        rows = sorted(Counter(replica.region.state.name.lower() for replica in replicas).items())
        yield _gauge("nokv_regions_total_by_state", "Replicas of this node by state.", "state", rows)
        rows = [] if self._cluster is None else [(self._cluster.own.node.regions_without_leader,)]
        yield _gauge("nokv_regions_without_leader", "Replicas of this node that know no leader.", "", rows)
        problems = () if self._cluster is None else self._cluster.own.node.problems
        rows = [(sum(problem.kind == "damaged-data" for problem in problems),)]
        yield _gauge("nokv_damaged_workers", "Workers of this node whose files have failed a check.", "", rows)
        starved = () if self._cluster is None else self._cluster.own.node.starved
        yield _gauge(
            "nokv_starved_workers",
            "Workers of a node that get much less CPU time than others. Only the control plane's leader reports them.",
            "store",
            sorted(Counter(store_id for store_id, _worker_id, _share in starved).items()),
        )
        yield _gauge(
            "nokv_survivable_losses",
            "Zones, racks, hosts or nodes that can fail now while the control plane and all regions keep a majority.",
            "level",
            [] if self._survives is None else self._survives.losses.items(),
        )

    def _txns(self) -> Iterator[Metric]:
        rows: Rows = [(worker, *outcome) for worker, one in self._workers for outcome in txns_of(one).items()]
        yield _counter("nokv_txn", "Ended transactions by outcome.", "worker outcome", rows)
        rows = [
            (worker, merge([one.txn, *(op.latency for op in one.raft.ops if op.kind in COMMIT_KINDS)]))
            for worker, one in self._workers
        ]
        yield _histogram(
            "nokv_txn_duration_seconds", "Time from the start of a transaction to its commit.", "worker", rows
        )
        rows = [
            (worker, max(0, self._monitor.wall_ms - one.oldest_lock_ms) / 1000 if one.oldest_lock_ms else 0)
            for worker, one in self._workers
        ]
        yield _gauge("nokv_oldest_lock_age_seconds", "Age of the oldest lock; 0: there is none.", "worker", rows)
        rows = [(0 if self._cluster is None else self._cluster.safepoint_ms / 1000,)]
        yield _gauge(
            "nokv_gc_safepoint_timestamp_seconds", "Old versions below this time may be removed; 0: none yet.", "", rows
        )
        rows = [(one.tso_allocated,) for one in self._hosts.values() if isinstance(one, ManifestMetrics)]
        yield _counter("nokv_tso_allocated", "Timestamps that this node has issued.", "", rows)

    def _processes(self) -> Iterator[Metric]:
        monitor = self._monitor
        children = self._monitor.children()
        rows: Rows = [(__version__, platform.python_version(), version_of("lmdb"), zmq.zmq_version(), 1)]
        yield _gauge("nokv_build_info", "Always 1; its labels say what runs.", "version python lmdb zmq", rows)
        rows = [(*_role_of(name), status.cpu_us / 1e6) for name, status in self._statuses.items()]
        yield _counter("nokv_process_cpu_seconds", "CPU time used.", "role worker", rows)
        rows = [(*_role_of(name), status.rss_bytes) for name, status in self._statuses.items()]
        yield _gauge("nokv_process_resident_memory_bytes", "Resident memory.", "role worker", rows)
        memory = monitor.memory()
        rows = [(memory.used_bytes,)]
        yield _gauge("nokv_memory_used_bytes", "Memory of all processes, without mapped files.", "", rows)
        yield _gauge(
            "nokv_memory_limit_bytes", "Memory that the node may use; 0: no limit.", "", [(memory.limit_bytes,)]
        )
        yield _counter("nokv_memory_kills", "Processes that the kernel has killed for memory.", "", [(memory.kills,)])
        rows = [(*_role_of(name), monitor.state_of(name)[0] == UP) for name in monitor.names if name != "supervisor"]
        yield _gauge("nokv_process_up", "1 while a process runs and reports.", "role worker", rows)
        rows = [(sum(child.state == RUNNING for child in children),)]
        yield _gauge("nokv_processes_running", "Processes of the node that run.", "", rows)
        restarts = [(*_role_of(child.name), child.restarts) for child in children]
        yield _counter("nokv_process_restarts", "Restarts of a process.", "role worker", restarts)
        rows = [(worker, count) for role, worker, count in restarts if role == "worker"]
        yield _counter("nokv_worker_restarts", "Restarts of a worker.", "worker", rows)
        names = [(worker, worker_name(one.worker_id)) for worker, one in self._workers]
        rows = [(worker, monitor.busy(name)) for worker, name in names]
        yield _gauge(
            "nokv_worker_loop_busy_ratio", "Share of the last second in which a worker was busy.", "worker", rows
        )
        rows = [(worker, self._age_s(self._statuses[name].boot_ms)) for worker, name in names]
        yield _gauge("nokv_worker_beat_age_seconds", "Time since a worker last reported.", "worker", rows)

    def _age_s(self, boot_ms: int) -> float:
        return max(0, self._monitor.now_ms - boot_ms) / 1000


# ---- conversions ----------------------------------------------------------------------------------------------------


def _family(kind: str, name: str, description: str, labels: str, rows: Rows) -> Metric:
    """A metric with its series. `labels` has the names of the labels, separated by spaces."""
    family = Metric(name, description, kind)
    for *label_values, value in rows:
        series = dict(zip(labels.split(), map(str, label_values), strict=True))
        if isinstance(value, Histogram):
            for bound, count in zip(_LES, [*at_most(value, BOUNDS_US), value.count], strict=True):
                family.add_sample(f"{name}_bucket", series | {"le": bound}, count)
            family.add_sample(f"{name}_count", series, value.count)
            family.add_sample(f"{name}_sum", series, value.sum_us / 1e6)
        else:
            family.add_sample(f"{name}_total" if kind == "counter" else name, series, value)
    return family


_counter: Final = partial(_family, "counter")
_gauge: Final = partial(_family, "gauge")
_histogram: Final = partial(_family, "histogram")


def _in_base_unit(field: str, value: int | Histogram) -> float | Histogram:
    if isinstance(value, Histogram):
        return value
    return value / 1e3 if field.endswith("_ms") else value / 1e6 if field.endswith("_us") else value


def _role_of(process: str) -> tuple[str, str]:
    """The labels `role` and `worker` for the name of a status file (worker-3) or of a child (worker 3)."""
    role, _, worker = process.replace(" ", "-").partition("-")
    return role, worker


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
