"""The replies of the HTTP server by path: JSON documents, health probes, metrics and the files of the status page.

- All replies come from memory, so they take a bounded time.
- /livez says whether the process should keep running. It depends neither on a quorum nor on disks.
- /readyz says whether the node should receive requests. A node with a slow disk still serves reads. So a slow disk
  makes the node unready only if the other nodes can take over its requests. With `?cluster`, /readyz also says whether
  a rolling restart may continue. That includes `caught-up`, the writes that restarted nodes have missed, and
  `replicated`, the wanted voters of every region and of the control plane. The prefix `no-` omits such a condition.
"""

import re
import secrets
from collections.abc import Callable, Mapping
from functools import partial
from importlib.resources import files
from typing import Final
from zlib import crc32

import msgspec
from msgspec import Struct

from nokv.proto.control import KEYLESS_PAGE_PATH, STATUS_FRESH_MS, STATUS_PAGE_PATH, StatusPage
from nokv.proto.stats import SERVING
from nokv.status.buckets import trimmed
from nokv.status.cluster_state import ClusterState
from nokv.status.events import EventLog
from nokv.status.health import DISK_FULL, problem_lines
from nokv.status.history import METRICS, Column, HeatMap, Rows, Series
from nokv.status.metrics import CONTENT_TYPE, render
from nokv.status.node_monitor import NodeMonitor
from nokv.status.problems import DISK_SLOW
from nokv.status.replication import replication_faults
from nokv.status.view import (
    ClusterView,
    Json,
    answers_of,
    nodes_document,
    regions_document,
    status_document,
    txns_document,
    workers_document,
)

LOOP_HANGS_MS: Final = 10_000
"""If the manifest's loop has not updated its state for this long, the loop counts as hanging: /livez fails, and the
process should be restarted."""
STREAM_PATH: Final = "/api/v1/stream"
PROBE_PATHS: Final = frozenset({"/livez", "/readyz"})
READYZ_OPTIONS: Final = ("cluster", "caught-up", "no-caught-up", "replicated", "no-replicated", "verbose")
PAGE_REGIONS_MAX: Final = 16_384
"""Maximum number of routes in a StatusPage, which bounds its size. Commands then get the routes at the client port."""

_JSON: Final = "application/json"
_MSGPACK: Final = "application/msgpack"
_TEXT: Final = "text/plain; charset=utf-8"
_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}

WithoutKeys = Callable[[StatusPage], StatusPage]


class Response(Struct, frozen=True):
    """An HTTP reply. If `etag` is empty, clients must not cache the reply."""

    status: int
    content_type: str
    body: bytes
    etag: str = ""


class Sample(Struct, frozen=True):
    """The current state: this node, and the cluster as soon as the manifest's loop has provided its first state."""

    monitor: NodeMonitor
    cluster: ClusterState | None
    view: ClusterView | None


class Api:
    """Answers GET requests from the newest sample."""

    def __init__(
        self,
        config: Mapping[str, object],
        boot_ms: Callable[[], int] | None = None,
        without_keys: WithoutKeys | None = None,
    ) -> None:
        """Load the files of the status page, and begin without a sample.

        Args:
            config: the effective configuration as sections of plain values.
            boot_ms: the boot clock. Default: the time of the newest sample.
            without_keys: removes the keys from a page. Without it, KEYLESS_PAGE_PATH does not exist.
        """
        self._config: Final = config
        self._boot_ms: Final = boot_ms
        self._without_keys: Final = without_keys
        self._assets: Final = load_assets()

        self._epoch: Final = secrets.token_hex(4)
        """Tells the cursors of this process from those of an earlier one."""
        self.updated_ms: int | None = None
        """The time of the sample that a status page has last asked for."""

        self.sample: Sample | None = None
        self.heat: Final = HeatMap()
        self.series: Final = Series()
        self.events: Final = EventLog()

        self._documents: Final = {
            "/api/v1/status": status_document,
            "/api/v1/workers": workers_document,
            "/api/v1/regions": regions_document,
            "/api/v1/nodes": nodes_document,
            "/api/v1/txns": txns_document,
        }

    def get(self, path: str, query: str = "") -> Response:
        """The reply to GET: 404 for an unknown path, 503 before the first sample."""
        asset = self._assets.get(path)
        if asset is not None:
            return asset
        sample = self.sample
        if path == "/livez":
            return self._livez(sample)
        if path == "/readyz":
            return self._readyz(sample, [option for option in query.split("&") if option])
        if path == "/metrics":
            return self._metrics(sample)
        if path == STATUS_PAGE_PATH:
            return self._status_page(sample)
        if path == KEYLESS_PAGE_PATH and self._without_keys is not None:
            return self._status_page(sample, self._without_keys)
        if path == "/api/v1/update":
            return self._update(sample, query.removeprefix("after="))
        if path == "/api/v1/config":
            return _json({"schema": "nokv.config.v1", "config": self._config})
        if path == "/api/v1/events":
            return _json({"schema": "nokv.events.v1", "events": self.event_rows()})
        if path == "/api/v1/heat":
            return _json(self.heat_document())
        document = self._documents.get(path)
        if document is None:
            return Response(404, _TEXT, b"not found\n")
        if sample is None or sample.view is None:
            return Response(503, _TEXT, b"starting\n")
        return _json(document(sample.view))

    def _status_page(self, sample: Sample | None, shown: WithoutKeys = lambda page: page) -> Response:
        if sample is None or sample.cluster is None:
            return Response(503, _TEXT, b"starting\n")
        cluster = sample.cluster
        now_ms = self._boot_ms() if self._boot_ms is not None else sample.monitor.now_ms
        summaries = {node.info.id: node.summary for node in sample.view.nodes} if sample.view is not None else {}
        page = StatusPage(
            cluster.store_id,
            max(0, now_ms - cluster.made_ms),
            cluster.stores,
            cluster.routes[:PAGE_REGIONS_MAX],
            len(cluster.routes) > PAGE_REGIONS_MAX,
            msgspec.structs.replace(cluster.own, summary=summaries.get(cluster.store_id)),
            tuple(
                (store_id, one.http_addr) for store_id, one in summaries.items() if one is not None and one.http_addr
            ),
        )
        return Response(200, _MSGPACK, msgspec.msgpack.encode(shown(page)))

    def _update(self, sample: Sample | None, cursor: str) -> Response:
        """What a status page shows: the present, and the history after the cursor of the page's last update.

        Pages poll, because a browser has only six connections to a server, and each tab's stream would keep one.
        """
        if sample is None or sample.view is None:
            return Response(503, _TEXT, b"the node is starting\n")
        if fault := readiness(sample)["loop"]:
            return Response(503, _TEXT, f"{fault}\n".encode())
        self.updated_ms = sample.monitor.now_ms

        known = re.fullmatch(rf"{self._epoch}\.([0-9]{{1,18}})\.([0-9]{{1,18}})", cursor)
        seconds, events = map(int, known.groups()) if known else (0, 0)
        first = max(0, len(self.heat.columns) - self.heat.added + seconds)
        continues = first > 0
        columns = list(self.heat.columns)[first:]
        known_rows = self.heat.columns[first - 1].rows if 0 < first <= len(self.heat.columns) else 0
        return _json(
            {
                **_present(sample.view),
                "cursor": f"{self._epoch}.{self.heat.added}.{self.events.added}",
                "continues": continues,
                "points": list(self.series.points)[first:],
                "columns": [column_row(column) for column in columns],
                "rows": [rows for rows in self.heat.rows() if rows.number > known_rows],
                "events": [msgspec.structs.asdict(one) for one in self.events.since(events if continues else 0)],
            }
        )

    # ---- documents --------------------------------------------------------------------------------------------------

    def event_rows(self) -> list[Json]:
        """All events, the oldest first."""
        return [msgspec.structs.asdict(event) for event in self.events.all()]

    def heat_document(self) -> Json:
        """The heat map and the points of the charts."""
        return {
            "schema": "nokv.heat.v1",
            "metrics": METRICS,
            "rows": [msgspec.structs.asdict(rows) for rows in self.heat.rows()],
            "columns": [column_row(column) for column in self.heat.columns],
            "points": [msgspec.structs.asdict(point) for point in self.series.points],
        }

    def stream_message(self, *, column: Column, rows: Rows | None, events: list[Json]) -> bytes:
        """A message of the event stream, with everything that changes each second.

        `rows` is the set of rows of the heat map to which `column` refers.
        """
        assert self.sample is not None and self.sample.view is not None
        return msgspec.json.encode(
            {
                **_present(self.sample.view),
                "point": msgspec.structs.asdict(self.series.points[-1]),
                "column": column_row(column),
                "rows": msgspec.structs.asdict(rows) if rows is not None else None,
                "events": events,
            }
        )

    # ---- health and metrics -----------------------------------------------------------------------------------------

    def _livez(self, sample: Sample | None) -> Response:
        age_ms = _state_age_ms(sample)
        if age_ms >= LOOP_HANGS_MS:
            return Response(503, _TEXT, f"the manifest's loop has been silent for {age_ms} ms\n".encode())
        return Response(200, _TEXT, b"ok\n")

    def _readyz(self, sample: Sample | None, options: list[str]) -> Response:
        if fault := _option_fault(options):
            return Response(400, _TEXT, f"{fault}\n".encode())

        is_cluster = "cluster" in options
        checks = readiness(sample)
        if is_cluster:
            is_ready = sample and sample.view and sample.view.health.ready
            checks["restart"] = "" if is_ready else "the cluster is not ready"
        conditions: dict[str, Callable[[Sample | None], str]] = {
            "caught-up": partial(_missed_writes, of_all_nodes=is_cluster),
            "replicated": _missing_voters,
        }
        for name, fault_of in conditions.items():
            if name in options:
                checks[name] = fault_of(sample)
            elif is_cluster and f"no-{name}" not in options:
                fault = fault_of(sample)
                checks[name] = fault and f"{fault} (the option no-{name} omits this condition)"

        ready = all(fault == "" for fault in checks.values())
        if "verbose" in options:
            notes = dict.fromkeys(checks, "ok") | {"disk": _disk_note(sample)}
            lines = [f"[{'-' if fault else '+'}] {name}: {fault or notes[name]}" for name, fault in checks.items()]
            text = "\n".join([*lines, "ready" if ready else "not ready", *_cluster_lines(sample)])
        else:
            text = "ok" if ready else "; ".join(fault for fault in checks.values() if fault)
        return Response(200 if ready else 503, _TEXT, f"{text}\n".encode())

    def _metrics(self, sample: Sample | None) -> Response:
        if sample is None:
            return Response(503, _TEXT, b"starting\n")
        survives = None if sample.view is None else sample.view.health.survives
        return Response(200, CONTENT_TYPE, render(sample.monitor, sample.cluster, survives))


def _option_fault(options: list[str]) -> str:
    """Why the options of /readyz are invalid, or ""."""
    for option in options:
        if option not in READYZ_OPTIONS:
            return f"unknown option {option!a:.80}: use {', '.join(READYZ_OPTIONS)}, without values"
        if f"no-{option}" in options:
            return f"the options {option} and no-{option} contradict each other"
    return ""


def readiness(sample: Sample | None) -> dict[str, str]:
    """The conditions for receiving requests, each with the reason why it is not met, or ""."""
    if sample is None or sample.cluster is None:
        return {"loop": "starting"}
    cluster = sample.cluster
    node = sample.cluster.own.node
    age_ms = _state_age_ms(sample)
    not_up = [str(worker.worker_id) for worker in node.workers if worker.state not in SERVING]
    routers = {name: sample.monitor.state_of(name)[0] for name in sample.monitor.router_names}
    routers_not_up = [f"{_spoken(name)} is {state}" for name, state in routers.items() if state != "up"]
    survives = sample.view and sample.view.health.survives
    slow_disk = "".join(problem.cause for problem in node.problems if problem.kind == DISK_SLOW)
    return {
        "loop": "" if age_ms < STATUS_FRESH_MS else f"the manifest has been silent for {age_ms} ms",
        "draining": "the node drains" if cluster.draining else "",
        "workers": f"workers {', '.join(not_up)} are not up" if not_up else "",
        "router": ", ".join(routers_not_up),
        "control": "" if node.control_leader else "no leader of group 0 is known",
        "disk": slow_disk if survives and survives.has_majorities else "",
    }


def _missed_writes(sample: Sample | None, *, of_all_nodes: bool) -> str:
    """Name the nodes that still apply the writes that they have missed before their start, or return ""."""
    if sample is None or sample.cluster is None or sample.view is None:
        return "the state of the workers is unknown"
    own_id = sample.cluster.own.node.store_id
    return "; ".join(
        f"node {node.store_id} still applies the writes that it has missed"
        for node in sample.view.health.nodes
        if not node.is_caught_up and (of_all_nodes or node.store_id == own_id)
    )


def _missing_voters(sample: Sample | None) -> str:
    """Say why regions or the control plane lack their wanted voters, or return ""."""
    if sample is None or sample.view is None:
        return "the voters are unknown"
    cluster = sample.view.cluster
    return "; ".join(replication_faults(cluster.stores, answers_of(sample.view.nodes, cluster), cluster.routes))


def _disk_note(sample: Sample | None) -> str:
    """Describe the disk for /readyz when the disk does not make the node unready. The disk may still be slow, or full:
    a node with a full disk serves reads and deletes."""
    if sample is None or sample.cluster is None:
        return "ok"
    node = sample.cluster.own.node
    notes = [problem.cause for problem in node.problems if problem.kind == DISK_SLOW]
    if any(worker.state == DISK_FULL for worker in node.workers):
        notes.append("full, so the node accepts no new data")
    return "; ".join(notes) or "ok"


def _spoken(router: str) -> str:
    """The name of a router in a sentence."""
    return "the router" if router == "router" else router.replace("-", " ")


def _cluster_lines(sample: Sample | None) -> list[str]:
    """The health of the cluster, for information. Readiness must not depend on the cluster's health, or all nodes would
    stop receiving requests at once."""
    if sample is None or sample.view is None:
        return []
    health = sample.view.health
    return [f"cluster: {health.state.value}  {health.sentence}", *problem_lines(health)]


def _present(view: ClusterView) -> Json:
    return {
        "status": status_document(view),
        "nodes": nodes_document(view)["nodes"],
        "workers": workers_document(view)["workers"],
        "txns": txns_document(view),
    }


def column_row(column: Column) -> Json:
    """A column of the heat map for JSON, without the zeros at the end of each metric."""
    values = {metric: trimmed(found) for metric, found in column.values.items()}
    return {
        "wall_ms": column.wall_ms,
        "rows": column.rows,
        "values": values,
        "ticks": column.ticks,
        "leaders": column.leaders,
    }


def load_assets() -> dict[str, Response]:
    """The files of the status page by path."""
    assets = {}
    for entry in files("nokv.status").joinpath("web").iterdir():
        name = entry.name
        body = entry.read_bytes()
        content_type = _TYPES.get(name.rpartition(".")[2])
        if content_type is not None:
            assets["/" if name == "index.html" else f"/{name}"] = Response(
                200, content_type, body, f'"{crc32(body):08x}"'
            )
    return assets


def _json(document: Json) -> Response:
    return Response(200, _JSON, msgspec.json.encode(document))


def _state_age_ms(sample: Sample | None) -> int:
    """The age of the state that the manifest's loop has provided; 0 before the first state."""
    return max(0, sample.monitor.now_ms - sample.cluster.made_ms) if sample and sample.cluster else 0
