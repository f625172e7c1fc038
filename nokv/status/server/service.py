"""The status thread of the manifest process: reads the status files, updates the view of the cluster, and serves HTTP.

The manifest's Raft loop must answer within its lease. So everything that reads files, formats text or talks to browsers
runs on this thread, which has its own event loop. This thread and the Raft loop share only the `StatusExchange`.

- The thread never takes a lock that the Raft loop could wait for.
- The thread runs even without an HTTP server, because heartbeats and status replies need the node's summary.
- If the address is in use, binding is tried again, and the node works meanwhile.
"""

import asyncio
import logging
import shutil
import threading
from contextlib import suppress
from typing import Final

import msgspec

from nokv.config import NodeConfig, http_addr, router_count
from nokv.events import processes, serving
from nokv.events.writer import EventWriter, log_event
from nokv.proto.control import KEYLESS_PAGE_PATH
from nokv.proto.ids import StoreId
from nokv.proto.stats import Event
from nokv.runtime.ports import is_port_closed
from nokv.status.cluster_state import ClusterState, StatusExchange
from nokv.status.events import EventDetector
from nokv.status.health import CachedUnhealthyCount
from nokv.status.history import ROWS_MAX
from nokv.status.node_monitor import NodeMonitor
from nokv.status.problems import ProblemDetector
from nokv.status.process_status import DialFault
from nokv.status.server.api import Api, Sample, WithoutKeys
from nokv.status.server.http import HttpServer
from nokv.status.server.tokens import Tokens
from nokv.status.status_file import StatusFileReader
from nokv.status.view import ClusterView, view_of
from nokv.system import clocks
from nokv.system.processes import state as state_of

log = logging.getLogger("nokv.status")

REFRESH_MS: Final = 250
"""Time between two updates while a status page is open."""
IDLE_REFRESH_MS: Final = 1000
"""Time between two updates while no status page is open. Updates cannot stop, because heartbeats, /metrics and commands
need the metrics of the last second."""
WATCHED_MS: Final = 3000
"""A status page counts as open for this long after its last request."""
SECOND_MS: Final = 1000
"""Time between two entries of the history and two stream messages. A change of the health is sent at once."""
BIND_RETRY_S: Final = 2.0
"""Time between two attempts to bind an address that is in use."""
PAUSE_MS: Final = 3500
"""If two updates are this far apart, the process has not run."""
JOIN_S: Final = 5.0


class StatusService:
    """Runs the status thread, which owns the node's metrics, the view of the cluster and the HTTP server."""

    def __init__(self, config: NodeConfig, workers: int, exchange: StatusExchange, without_keys: WithoutKeys) -> None:
        """Prepare the thread without starting it. `workers` is the number of workers of the node."""
        self._config: Final = config
        self._exchange: Final = exchange
        self._address: Final = http_addr(config)
        store_id = StoreId(config.node.store_id)
        self._monitor: Final = NodeMonitor(workers, self._address, router_count(config), config.listen.redis)
        self._events: Final = EventDetector(store_id)
        self._writer: Final = EventWriter(log, only_logs=True)
        self._store_id: Final = store_id
        self._readers: Final = {name: StatusFileReader(config.node.run_dir, name) for name in self._monitor.names}
        self._api: Final = Api(msgspec.to_builtins(config), clocks.boot_ms, without_keys)
        self._server: HttpServer | None = None
        if self._address:
            token_file = config.listen.http_token_file
            tokens = Tokens(token_file, clocks.boot_ms) if token_file else None
            hosts = config.listen.http_hosts
            is_private = self._is_private
            self._server = HttpServer(self._address, hosts, self._api.get, tokens=tokens, is_private=is_private)

        self._count_unhealthy: Final = CachedUnhealthyCount()
        self._problems: Final = ProblemDetector()
        self._closed: frozenset[StoreId] = frozenset()
        """The stores whose peer ports were closed at the last attempt."""
        self._next_second_ms = 0
        self._last_shown = ""
        self._new_events: list[dict[str, object]] = []
        self._ticks: set[str] = set()

        self._loop = asyncio.new_event_loop()
        self._stopped = asyncio.Event()
        self._thread: Final = threading.Thread(target=self._run, name="status", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread. May be called twice."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stopped.set)
            self._thread.join(JOIN_S)

    def _is_private(self, path: bytes) -> bool:
        """Whether a path needs a token, because the client port hides its content from some accounts."""
        has_curve = bool(self._config.curve.dir)
        cluster = self._exchange.cluster
        has_access_control = has_curve if cluster is None else cluster.may_have_access_rights
        if path == KEYLESS_PAGE_PATH.encode():
            return has_access_control
        return path != b"/metrics" and (has_curve or has_access_control)

    # ---- the thread -------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_until_complete(self._main())
        finally:
            self._loop.close()

    async def _main(self) -> None:
        serving = asyncio.ensure_future(self._serve()) if self._server is not None else None
        probing = asyncio.ensure_future(self._probe_ports())
        while not self._stopped.is_set():
            self.refresh(clocks.boot_ms(), clocks.wall_ms())
            if probing.done():
                probing = asyncio.ensure_future(self._probe_ports())
            watched = self._is_watched()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._stopped.wait(), (REFRESH_MS if watched else IDLE_REFRESH_MS) / 1000)
        probing.cancel()
        if serving is not None and self._server is not None:
            serving.cancel()
            await self._server.close()
        for reader in self._readers.values():
            reader.close()

    def _is_watched(self) -> bool:
        asked_ms = self._api.updated_ms
        has_page = asked_ms is not None and self._monitor.now_ms - asked_ms < WATCHED_MS
        return has_page or (self._server is not None and self._server.streams > 0)

    async def _probe_ports(self) -> None:
        """Find the stores whose peer ports are closed. ZeroMQ does not say why it gets no connection."""
        cluster = self._exchange.cluster
        manifest = self._monitor.status("manifest")
        if cluster is None or manifest is None:
            return
        failing = [store for store in cluster.stores if manifest.dials.reasons.get(store.id) is DialFault.NO_ANSWER]
        results = await asyncio.gather(*(asyncio.to_thread(is_port_closed, store.peer_addr) for store in failing))
        self._closed = frozenset(store.id for store, is_closed in zip(failing, results, strict=True) if is_closed)

    async def _serve(self) -> None:
        """Bind the address; try again while it is in use."""
        assert self._server is not None
        complained = False
        while True:
            try:
                await self._server.start()
            except OSError as error:
                if not complained:
                    log_event(log, serving.STATUS_PAGE_WAITS, address=self._address, cause=error.strerror or error)
                complained = True
                await asyncio.sleep(BIND_RETRY_S)
            else:
                log_event(log, serving.STATUS_PAGE_LISTENING, address=self._address)
                return

    # ---- updates ----------------------------------------------------------------------------------------------------

    def refresh(self, now_ms: int, wall_ms: int) -> None:
        """Read all status files, pass the summary to the manifest's loop, and detect events and problems."""
        monitor = self._monitor
        api = self._api
        was_paused = 0 < monitor.now_ms <= now_ms - PAUSE_MS
        if was_paused:
            log_event(log, processes.NODE_PAUSED, duration_ms=now_ms - monitor.now_ms)
        kernel = {pid: state_of(pid) for pid in monitor.silent_pids()}
        monitor.update({name: reader.read() for name, reader in self._readers.items()}, now_ms, wall_ms, kernel)
        cluster = self._exchange.cluster
        # After a pause, the state of the cluster is old, and all other nodes would seem silent.
        self._collect_events(
            api.events.add(self._events.detect(monitor, None if was_paused else cluster, self._closed))
        )
        self._writer.write(self._events.journal.take(), now_ms)
        self._writer.summarize(now_ms)
        own = monitor.summary(api.events.of(self._store_id), _disk_bytes(self._config.node.data_dir))
        self._exchange.summary = own
        self._exchange.children = own.children
        if cluster is not None:
            self._exchange.problems = self._problems.detect(monitor, cluster)
        view = view_of(cluster, own, now_ms, self._count_unhealthy, self._closed) if cluster is not None else None
        if view is not None:
            self._collect_events(api.events.add(event for summary in view.summaries for event in summary.events))
        api.sample = Sample(monitor, cluster, view)
        if view is not None and cluster is not None:
            self._record(view, cluster, now_ms)

    def _collect_events(self, events: list[Event]) -> None:
        self._new_events += [msgspec.structs.asdict(event) for event in events]
        self._ticks |= {event.kind for event in events if event.kind in ("leader", "region")}

    def _record(self, view: ClusterView, cluster: ClusterState, now_ms: int) -> None:
        """Add an entry to the history each second. Send a stream message with each entry, and when the health
        changes."""
        api = self._api
        due = now_ms >= self._next_second_ms
        shown = f"{view.health.sentence} {[node.alive for node in view.nodes]}"
        if due:
            self._next_second_ms = now_ms + SECOND_MS
            leaders = view.servers() if len(cluster.routes) <= ROWS_MAX else {}
            api.heat.add(view.wall_ms, cluster.routes, view.traffic(), self._ticks, leaders)
            api.series.add(view)
            self._ticks.clear()
        elif shown == self._last_shown or not api.series.points:
            return
        self._last_shown = shown
        events = self._new_events
        self._new_events = []
        if self._server is None or not self._server.streams:
            return
        rows = api.heat.newest_rows()
        self._server.publish(api.stream_message(column=api.heat.columns[-1], rows=rows, events=events))


def _disk_bytes(data_dir: str) -> int:
    """Size of the file system with the data directory; 0 if it is unknown."""
    try:
        return shutil.disk_usage(data_dir).total
    except OSError:
        return 0
