"""Monitors the processes of this node: computes states, rates and a summary from their status files.

Status files have counters since the start of each process. People and other nodes need rates and states, even for a
process that has stopped writing its status file.

- Every child of the supervisor has a row, whatever its state.
- A process that has stopped writing has no rates. After a restart, its counters are not compared with those before.
- Nothing here reads a clock or a file; the caller passes times and statuses.
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping
from heapq import nlargest
from itertools import chain, starmap
from operator import attrgetter
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from nokv.proto.errors import AlreadyExists, OutcomeUnknown, WriteConflict, tag_of
from nokv.proto.frame import Kind
from nokv.proto.ids import WorkerId
from nokv.proto.kv import COMMIT_KINDS, READ_KINDS, WRITE_KINDS
from nokv.proto.stats import (
    ChildStatus,
    Event,
    GatewaySummary,
    Histogram,
    HotKey,
    NodeSummary,
    RegionTraffic,
    UserLoad,
    WorkerSummary,
    total_router_stats,
    total_user_loads,
)
from nokv.proto.vitals import STATUS_STALE_MS
from nokv.status.buckets import difference, mean_us, merge, percentile_us
from nokv.status.process_status import (
    GATEWAY_NAME,
    OK_OUTCOME,
    LinkMetrics,
    MemoryMetrics,
    ProcessStatus,
    RaftMetrics,
    RedisMetrics,
    RouterMetrics,
    SupervisorMetrics,
    WorkerMetrics,
    router_name,
    worker_name,
)

BUSY_SHARE: Final = 0.95
"""If a loop is busy for this share of its time, the status names the loop as the reason why requests wait."""
SUMMARY_REGIONS_MAX: Final = 512
"""Maximum number of regions in the summary of a node; those with the most traffic are chosen. The heat map has this
many rows."""
SUMMARY_EVENTS_MAX: Final = 32
SUMMARY_HOT_MAX: Final = 8
SUMMARY_USERS_MAX: Final = 128

RUNNING: Final = "running"
UP: Final = "up"
DOWN: Final = "down"
STARTING: Final = "starting"
STALLED: Final = "stalled"

_KERNEL_STATES: Final = {
    "T": "stopped by a signal",
    "t": "stopped by a debugger",
    "D": "waits for the disk",
    "R": "busy, and has not written its status",
    "S": "alive, and has not written its status",
}
_CONFLICTS: Final = (tag_of(WriteConflict), tag_of(AlreadyExists))
_UNKNOWN: Final = tag_of(OutcomeUnknown)

RaftPair = tuple[RaftMetrics, RaftMetrics]
"""The older and the newer metrics of a process."""


class StatusInterval(Struct, frozen=True):
    """Two statuses of a process, without a restart in between. `seconds` is the time between them. If the process has
    written only one status, `old` and `new` are equal, and `seconds` is 0.0."""

    old: ProcessStatus
    new: ProcessStatus
    seconds: float

    def rate(self, gained: float) -> float:
        """The rate per second of a counter that has increased by `gained`."""
        return max(0.0, gained) / self.seconds if self.seconds else 0.0

    @property
    def cpu_us_per_s(self) -> float:
        return self.rate(self.new.cpu_us - self.old.cpu_us)


class NodeMonitor:
    """The last statuses of a node's processes. All times are milliseconds of the boot clock."""

    def __init__(self, workers: int, http_addr: str = "", routers: int = 1, redis_addr: str = "") -> None:
        self.router_names: Final = tuple(map(router_name, range(routers)))
        self._worker_names: Final = tuple(map(worker_name, range(workers)))
        gateways = [GATEWAY_NAME] if redis_addr else []
        self.names: Final = ("supervisor", "manifest", *self.router_names, *self._worker_names, *gateways)
        self._redis_addr: Final = redis_addr
        self._workers: Final = workers
        self._http_addr: Final = http_addr

        self._intervals: dict[str, StatusInterval] = {}
        self._ended_routers: list[RouterMetrics] = []
        """The sum of the counters of all router processes that have ended. The list has at most one element."""
        self._kernel: Mapping[int, str] = {}
        self.now_ms = 0
        self.wall_ms = 0

    # ---- input ------------------------------------------------------------------------------------------------------

    def update(
        self, statuses: Mapping[str, ProcessStatus | None], now_ms: int, wall_ms: int, kernel: Mapping[int, str]
    ) -> None:
        """Pass the newest status of each process.

        `kernel` maps the pid of each stalled process to its state, as the letter that ps shows.
        """
        self.now_ms = now_ms
        self.wall_ms = wall_ms
        self._kernel = kernel
        for name, status in statuses.items():
            if status is None:
                continue
            interval = self._intervals.get(name)
            if interval is None or interval.new.pid != status.pid:
                if interval is not None and isinstance(interval.new.metrics, RouterMetrics):
                    self._ended_routers = [_total([*self._ended_routers, _without_gauges(interval.new.metrics)])]
                self._intervals[name] = StatusInterval(status, status, 0.0)
            elif status.boot_ms > interval.new.boot_ms:
                self._intervals[name] = StatusInterval(
                    interval.new, status, (status.boot_ms - interval.new.boot_ms) / 1000
                )

    # ---- results ----------------------------------------------------------------------------------------------------

    def status(self, name: str) -> ProcessStatus | None:
        """The newest status of a process."""
        interval = self._intervals.get(name)
        return None if interval is None else interval.new

    def statuses(self) -> dict[str, ProcessStatus]:
        """The newest status of every process that has written one."""
        return {name: interval.new for name, interval in self._intervals.items()}

    def routers(self) -> RouterMetrics | None:
        """The total of all routers; None before the first status of a router. The counters include those of ended
        processes, because the total would otherwise fall when one router restarts, and Prometheus takes any fall for a
        reset to zero."""
        found = [*self._ended_routers, *self._router_metrics()]
        return _total(found) if found else None

    def silent_pids(self) -> list[int]:
        """The running processes that have stopped writing their status files."""
        return [child.pid for child in self.children() if child.pid and self._is_silent(_file_of(child.name))]

    def children(self) -> tuple[ChildStatus, ...]:
        """The state of all children according to the supervisor; empty before its first status."""
        return next((one.children for one in self._metrics(["supervisor"], SupervisorMetrics)), ())

    def memory(self) -> MemoryMetrics:
        """The memory of all processes according to the supervisor."""
        return next((one.memory for one in self._metrics(["supervisor"], SupervisorMetrics)), MemoryMetrics())

    def supervisor_events(self) -> tuple[Event, ...]:
        """The recent events of the supervisor."""
        return next((one.events for one in self._metrics(["supervisor"], SupervisorMetrics)), ())

    def worker(self, index: int) -> WorkerSummary:
        """The metrics of a worker in the last second."""
        name = worker_name(index)
        state, note = self.state_of(name)
        child = self._child(name)
        interval = self._intervals.get(name)
        if interval is None or (pair := _worker_metrics(interval)) is None:
            return WorkerSummary(WorkerId(index), state, child.pid, child.restarts, note=note)
        old, new = pair
        stats = new.stats
        was = old.stats
        live = self._live(name) is not None
        if not live:
            was = stats
            old = new
        loop = self.busy(name)
        if not note and loop >= BUSY_SHARE:
            note = f"its loop is busy {loop:.0%} of the time"
        ops = merge(_new_latencies(old.raft, new.raft).values()) if live else Histogram()
        sync = difference(new.raft.sync, old.raft.sync) if live else Histogram()
        return WorkerSummary(
            worker_id=WorkerId(index),
            state=state,
            pid=child.pid,
            restarts=child.restarts,
            age_ms=max(0, self.now_ms - interval.new.boot_ms),
            reads_per_s=round(interval.rate(stats.reads - was.reads), 1),
            writes_per_s=round(interval.rate(stats.writes - was.writes), 1),
            refusals_per_s=round(interval.rate(stats.refusals - was.refusals), 1),
            loop=round(loop, 3),
            cpu=round(interval.cpu_us_per_s / 1e6, 3) if live else 0.0,
            queue=self.queued(index),
            in_flight=new.raft.in_flight,
            sync_us=max(round(mean_us(sync), 1), _running_sync_us(interval.new)),
            p99_us=round(percentile_us(ops, 99), 1),
            apply_backlog=stats.apply_backlog,
            map_used_bytes=stats.map_used_bytes,
            map_bytes=stats.map_bytes,
            rss_bytes=interval.new.rss_bytes,
            regions=stats.regions,
            leaders=stats.leaders,
            locks=new.locks,
            note=note,
        )

    def state_of(self, name: str) -> tuple[str, str]:
        """The state of a process and its reason: up, starting, down, stalled, or the state that a worker reports."""
        child = self._child(name)
        status = self.status(name)
        if child.state != RUNNING:
            return (DOWN, f"ended with {child.last_end}" if child.last_end else "")
        if status is None or status.pid != child.pid:
            return STARTING, ""
        if self._is_silent(name):
            why = _KERNEL_STATES.get(self._kernel.get(child.pid, ""), "no status")
            return STALLED, f"{why} for {(self.now_ms - status.boot_ms) / 1000:.1f} s"
        if isinstance(status.metrics, WorkerMetrics) and status.metrics.stats.state != UP:
            return status.metrics.stats.state, ""
        return UP, ""

    def busy(self, name: str) -> float:
        """The share of the last second in which the loop of a process was busy, 0 to 1."""
        interval = self._live(name)
        return min(1.0, interval.rate(interval.new.busy_us - interval.old.busy_us) / 1e6) if interval else 0.0

    def queued(self, index: int) -> int:
        """The requests that wait for a worker, in the routers' queues and in the worker."""
        waiting = sum(one.raft.gathered for one in self._metrics([worker_name(index)], WorkerMetrics))
        name = f"worker {index}"
        return waiting + sum(link.waiting for one in self._router_metrics() for link in one.links if link.name == name)

    def summary(self, events: Iterable[Event], disk_total_bytes: int = 0) -> NodeSummary:
        """The node's metrics in the last second, for this node's page and for the other nodes.

        `events` must be ordered by number.
        """
        workers = tuple(self.worker(index) for index in range(self._workers))
        metrics = self._metrics(self._worker_names, WorkerMetrics)
        live_workers = self._live_intervals(self._worker_names)
        live_routers = self._live_intervals(self.router_names)

        pairs = [(interval, *pair) for interval in live_workers if (pair := _worker_metrics(interval)) is not None]
        raft_pairs = [(old.raft, new.raft) for _interval, old, new in pairs]
        commit_us = _recent_mean_us(raft_pairs, lambda raft: raft.commit)
        sync_us = _recent_mean_us(raft_pairs, lambda raft: raft.sync)

        return NodeSummary(
            wall_ms=self.wall_ms,
            workers=workers,
            children=self.children(),
            reads=_last_second(raft_pairs, READ_KINDS),
            writes=_last_second(raft_pairs, WRITE_KINDS),
            queue_us=_recent_mean_us(raft_pairs, lambda raft: raft.queue),
            propose_us=max(0.0, commit_us - sync_us),
            sync_us=max([sync_us, *(_running_sync_us(interval.new) for interval in live_workers)]),
            apply_us=_recent_mean_us(raft_pairs, lambda raft: raft.apply),
            traffic=_busiest(chain.from_iterable(starmap(_traffic_rates, pairs))),
            txns=total_txns(metrics),
            locks=sum(worker.locks for worker in metrics),
            oldest_lock_ms=_lowest_nonzero(worker.oldest_lock_ms for worker in metrics),
            router_forwarded_per_s=sum(map(_forwarded_per_s, live_routers), 0.0),
            router_dropped=sum(map(_dropped, self._router_metrics())),
            cpu=sum(interval.cpu_us_per_s for interval in self._live_intervals(self.names)) / 1e6,
            rss_bytes=sum(status.rss_bytes for name in self.names if (status := self.status(name)) is not None),
            disk_free_bytes=_lowest_nonzero(worker.stats.free_bytes for worker in metrics),
            events=tuple(events)[-SUMMARY_EVENTS_MAX:],
            http_addr=self._http_addr,
            hot=_hottest_keys(metrics),
            skewed=tuple(chain.from_iterable(worker.skewed for worker in metrics)),
            disk_total_bytes=disk_total_bytes,
            users=_busiest_users(load for interval in live_routers for load in _user_rates(interval)),
            gateway=self._gateway() if self._redis_addr else None,
        )

    # ---- helpers ----------------------------------------------------------------------------------------------------

    def _gateway(self) -> GatewaySummary:
        idle = GatewaySummary(self._redis_addr, self.state_of(GATEWAY_NAME)[0], self._child(GATEWAY_NAME).restarts)
        if any(one.lacks_passwords for one in self._metrics([GATEWAY_NAME], RedisMetrics)):
            idle = replace(idle, lacks_passwords=True)
        interval = self._live(GATEWAY_NAME)
        if interval is None or idle.state != UP:
            return idle
        new = interval.new.metrics
        old = interval.old.metrics
        assert isinstance(new, RedisMetrics)
        assert isinstance(old, RedisMetrics)
        per_s = interval.rate(new.commands - old.commands)
        cpu = interval.cpu_us_per_s / 1e6
        return replace(idle, clients=new.clients, commands_per_s=round(per_s, 1), cpu=round(cpu, 3))

    def _metrics[Metrics](self, names: Iterable[str], kind: type[Metrics]) -> list[Metrics]:
        """The newest metrics of the named processes. Processes that have written no status are left out."""
        return [one.metrics for one in map(self.status, names) if one is not None and isinstance(one.metrics, kind)]

    def _router_metrics(self) -> list[RouterMetrics]:
        return self._metrics(self.router_names, RouterMetrics)

    def _child(self, name: str) -> ChildStatus:
        """The state of a child according to the supervisor. If the supervisor has written no status, the state is
        derived from the child's own status."""
        for child in self.children():
            if _file_of(child.name) == name:
                return child
        status = self.status(name)
        return ChildStatus(name, RUNNING if status is not None else "ended", 0 if status is None else status.pid)

    def _is_silent(self, name: str) -> bool:
        status = self.status(name)
        return status is not None and self.now_ms - status.boot_ms >= STATUS_STALE_MS

    def _live(self, name: str) -> StatusInterval | None:
        """The last two statuses of a process. Returns None unless the process runs and still writes its status file."""
        interval = self._intervals.get(name)
        if interval is None or not interval.seconds or self._is_silent(name) or self._child(name).state != RUNNING:
            return None
        return interval

    def _live_intervals(self, names: Iterable[str]) -> list[StatusInterval]:
        return [interval for name in names if (interval := self._live(name)) is not None]


# ---- sums and rates -------------------------------------------------------------------------------------------------


def total_txns(metrics: Iterable[WorkerMetrics]) -> dict[str, int]:
    """Transactions by outcome since the workers started. Two-phase transactions are counted once, at their primary key.
    One-phase transactions are counted from the replies to their requests."""
    return sum_txns(map(txns_of, metrics))


def sum_txns(counts: Iterable[Mapping[str, int]]) -> dict[str, int]:
    """The sum for each outcome. The usual outcomes are always present."""
    totals = Counter(committed=0, conflict=0, rolled_back=0, unknown=0)
    for one in counts:
        totals.update(one)
    return dict(totals)


def txns_of(metrics: WorkerMetrics) -> dict[str, int]:
    """The transactions of one worker by outcome."""
    totals = sum_txns([metrics.txns])
    for op in metrics.raft.ops:
        if op.kind in COMMIT_KINDS:
            totals["committed"] += op.outcomes.get(OK_OUTCOME, 0)
            totals["conflict"] += sum(op.outcomes.get(tag, 0) for tag in _CONFLICTS)
        if op.kind in (*COMMIT_KINDS, Kind.KV_COMMIT):
            totals["unknown"] += op.outcomes.get(_UNKNOWN, 0)
    return totals


def _running_sync_us(status: ProcessStatus) -> float:
    return float(us) if isinstance(us := status.meter.get("sync_running_us"), int) else 0.0


def _new_latencies(old: RaftMetrics, new: RaftMetrics) -> dict[int, Histogram]:
    """The latencies that were counted between two statuses, by kind of request."""
    before = {op.kind: op.latency for op in old.ops}
    return {op.kind: difference(op.latency, before.get(op.kind, Histogram())) for op in new.ops}


def _last_second(raft_pairs: Iterable[RaftPair], kinds: Container[int]) -> Histogram:
    return merge(one for pair in raft_pairs for kind, one in _new_latencies(*pair).items() if kind in kinds)


def _recent_mean_us(raft_pairs: Iterable[RaftPair], latencies_of: Callable[[RaftMetrics], Histogram]) -> float:
    """The mean of the latencies that all workers have counted between their last two statuses."""
    return mean_us(merge(difference(latencies_of(new), latencies_of(old)) for old, new in raft_pairs))


def _lowest_nonzero(numbers: Iterable[int]) -> int:
    return min(filter(None, numbers), default=0)


def _hottest_keys(metrics: Iterable[WorkerMetrics]) -> tuple[HotKey, ...]:
    """The keys with the most requests, followed by those with the most bytes of old versions."""
    keys = [key for worker in metrics for key in worker.hot]
    busiest = nlargest(SUMMARY_HOT_MAX, (key for key in keys if not key.old_bytes), key=attrgetter("requests_per_s"))
    largest = nlargest(SUMMARY_HOT_MAX, (key for key in keys if key.old_bytes), key=attrgetter("old_bytes"))
    return (*busiest, *largest)


def _worker_metrics(interval: StatusInterval) -> tuple[WorkerMetrics, WorkerMetrics] | None:
    old = interval.old.metrics
    new = interval.new.metrics
    return (old, new) if isinstance(old, WorkerMetrics) and isinstance(new, WorkerMetrics) else None


def _traffic_rates(interval: StatusInterval, old: WorkerMetrics, new: WorkerMetrics) -> list[RegionTraffic]:
    before = {traffic.region_id: traffic for traffic in old.traffic}
    found = []
    for now in new.traffic:
        was = before.get(now.region_id) or RegionTraffic(now.region_id, now.worker_id)
        if now == was:
            continue
        gains = now.reads - was.reads, now.writes - was.writes, now.bytes - was.bytes, now.conflicts - was.conflicts
        rates = [round(interval.rate(gained)) for gained in gains]
        if any(rates):
            found.append(RegionTraffic(now.region_id, now.worker_id, *rates))
    return found


def _busiest(traffic: Iterable[RegionTraffic]) -> tuple[RegionTraffic, ...]:
    found = sorted(traffic, key=lambda one: (-(one.reads + one.writes), one.region_id))
    return tuple(found[:SUMMARY_REGIONS_MAX])


def _user_rates(interval: StatusInterval) -> Iterable[UserLoad]:
    new = interval.new.metrics
    old = interval.old.metrics
    if isinstance(new, RouterMetrics) and isinstance(old, RouterMetrics):
        before = {load.user: load for load in old.users}
        for load in new.users:
            pairs = zip(load.counts, before.get(load.user, UserLoad(load.user)).counts, strict=True)
            yield UserLoad(load.user, *(round(interval.rate(now - was)) for now, was in pairs))


def _busiest_users(loads: Iterable[UserLoad]) -> tuple[UserLoad, ...]:
    totals = total_user_loads(loads)
    return tuple(nlargest(SUMMARY_USERS_MAX, totals, key=lambda one: one.reads + one.writes + one.throttled))


def _dropped(router: RouterMetrics) -> int:
    return router.stats.dropped_peer + router.stats.dropped_reply


def _forwarded_per_s(interval: StatusInterval) -> float:
    return interval.rate(_forwarded(interval.new) - _forwarded(interval.old))


def _forwarded(status: ProcessStatus) -> int:
    metrics = status.metrics
    return sum(link.forwarded for link in metrics.links) if isinstance(metrics, RouterMetrics) else 0


def _total(routers: list[RouterMetrics]) -> RouterMetrics:
    links: dict[str, LinkMetrics] = {}
    for link in (link for router in routers for link in router.links):
        known = links.get(link.name, LinkMetrics(link.name, 0, 0))
        links[link.name] = LinkMetrics(link.name, known.forwarded + link.forwarded, known.waiting + link.waiting)
    users = total_user_loads(load for router in routers for load in router.users)
    return RouterMetrics(total_router_stats(router.stats for router in routers), tuple(links.values()), users)


def _without_gauges(router: RouterMetrics) -> RouterMetrics:
    """The metrics of a router that has ended: it has no connections and no queues."""
    links = tuple(replace(link, waiting=0) for link in router.links)
    return RouterMetrics(replace(router.stats, clients=0, queued_frames=0), links, router.users)


def _file_of(child_name: str) -> str:
    """The name of a child's status file: worker-3 for "worker 3"."""
    return child_name.replace(" ", "-")
