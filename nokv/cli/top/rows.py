"""Computes the rows of `nokv-node top` from two samples of the cluster.

Processes report counters that only increase, so a rate is the difference between two samples. All views use the same
two samples, so their metrics agree. Every known node and every worker that it reported has a row, even if it does not
answer. After a restart the counters of a worker begin again, and its first interval shows zeros.
"""

from collections.abc import Container, Iterable, Mapping
from operator import attrgetter
from typing import Final

import msgspec
from msgspec import Struct

from nokv.cli.common.reach import reported_sizes
from nokv.proto import key_text
from nokv.proto.control import RegionRoute, RegionStatus, StatusReply, StoreInfo
from nokv.proto.placement.scheduling import RegionLoad
from nokv.proto.region import Region, printable
from nokv.proto.stats import (
    GatewaySummary,
    NodeStatus,
    NodeSummary,
    RegionTraffic,
    Skew,
    WorkerStats,
    WorkerStatus,
    WorkerSummary,
    total_user_loads,
)
from nokv.status.answers import Unasked, reply_of
from nokv.status.buckets import percentile_us
from nokv.status.health import DOWN, UNKNOWN, ClusterHealth, assess_health, has_quorum, liveness_of, routers_down
from nokv.tables.values import shown


class ClusterSample(Struct, frozen=True):
    """The answers of all nodes at one moment. `at_s` is that moment on the monotonic clock. `wall_s` is the same moment
    in seconds since 1970, for the event log."""

    at_s: float
    wall_s: float
    stores: tuple[StoreInfo, ...]
    answers: dict[str, StatusReply | str]
    routes: tuple[RegionRoute, ...] = ()

    def nodes(self) -> Iterable[tuple[StoreInfo, StatusReply | str]]:
        """All known nodes with their answers, ordered by id and address."""
        for store in sorted(self.stores, key=lambda store: (store.id, store.client_addr)):
            yield store, reply_of(store, self.answers)

    def health(self) -> ClusterHealth:
        """The health of the cluster, as `nokv-node status` shows it."""
        return assess_health(self.stores, self.answers, self.routes)

    def statuses(self) -> dict[int, NodeStatus]:
        """The status of each node that has answered, by store id."""
        found = (answer for _store, answer in self.nodes() if isinstance(answer, StatusReply))
        return {answer.node.store_id: answer.node for answer in found}

    def summaries(self) -> dict[int, NodeSummary]:
        """The metrics of the last second for each node that reports them, by store id."""
        replies = (answer for _store, answer in self.nodes() if isinstance(answer, StatusReply))
        return {reply.node.store_id: reply.summary for reply in replies if reply.summary is not None}

    def last_seconds(self) -> dict[tuple[int, int], WorkerSummary]:
        """The metrics of the last second for each worker in the summaries, by (store, worker)."""
        found = self.summaries()
        return {
            (store_id, worker.worker_id): worker for store_id in sorted(found) for worker in found[store_id].workers
        }

    def workers(self) -> dict[tuple[int, int], WorkerStatus]:
        """The workers that the nodes report, by (store, worker)."""
        statuses = self.statuses()
        return {(at, worker.worker_id): worker for at in sorted(statuses) for worker in statuses[at].workers}

    def replicas(self) -> dict[tuple[int, int], RegionStatus]:
        """The replicas that the nodes report, by (region, store)."""
        answers = (answer for _store, answer in self.nodes() if isinstance(answer, StatusReply))
        return {(status.region.id, answer.node.store_id): status for answer in answers for status in answer.regions}


class WorkerRow(Struct, frozen=True):
    """One worker: rates per second, shares of one core, and the gauges of its last report."""

    store_id: int
    worker_id: int
    pid: int
    state: str
    restarts: int
    regions: int
    leaders: int
    ops_per_s: float
    reads_per_s: float
    writes_per_s: float
    proposals_per_s: float
    refusals_per_s: float
    cpu_share: float
    loop_share: float
    loop_lag_us_max: int
    queue: int
    apply_backlog: int
    sync_us_mean: float
    map_used_bytes: int
    map_bytes: int
    wal_bytes: int
    rss_bytes: int
    sync_us_max: int = 0
    checkpoint_us_max: int = 0
    free_bytes: int = 0
    age_ms: int = 0
    syncs_per_s: float = 0.0
    expired_per_s: float = 0.0
    lease_reads_per_s: float = 0.0
    index_reads_per_s: float = 0.0
    over_s: float = 0.0
    """Seconds between the two reports from which the rates were computed. The value is 0 if there was no new report,
    and the row then repeats the rates of the previous update."""
    p99_us: float = 0.0
    locks: int = 0
    note: str = ""
    """The remark of the worker's node, for example that the process is stopped, or how it has ended."""
    cause: str = ""
    """The reason why the worker is slow, in one sentence, or "". nokv.cli.top.causes finds it."""
    watchers: int = 0
    watch_lag_ms: int = 0
    disk_wait_percent: int = 0


class RegionRow(Struct, frozen=True):
    """One region. `leader_store` is 0 if the leader is unknown. `lag_entries` is the number of log entries that the
    slowest replica lacks."""

    id: int
    start: str
    end: str
    epoch: str
    leader_store: int
    worker_id: int
    entries_per_s: float
    reads_per_s: float
    writes_per_s: float
    conflicts_per_s: float
    waiting: int
    log_entries: int
    lag_entries: int
    replicas_up: int
    replicas: int
    problem: str
    hot: str = ""
    """The key with the most requests of the region, and their number per second. The text is empty if no key stands
    out."""
    skew: str = ""
    """Why no split can spread the requests of the region, with the remedy; "" if a split can."""
    size_bytes: int = 0
    keys: int = 0
    """`size_bytes` and `keys` are 0 if no leader has reported the size."""


OLD_VERSIONS: Final = "MiB of old versions"
SKEWS: Final = {
    Skew.NONE: "",
    Skew.HOT_KEY: "one key gets most requests; divide it into several keys, or cache it",
    Skew.MOVING_KEYS: "its keys only grow, so one part would get all requests; begin them with a hash or shard number",
}

RATES: Final = tuple(
    name for name in WorkerRow.__struct_fields__ if name.endswith(("_per_s", "_share")) or name == "sync_us_mean"
)
"""The metrics that need two reports of a worker. All other metrics come from the last report alone."""
SHORTEST_REPORT_S: Final = 0.2
"""Workers report once a second. If two reports seem to be closer together than this value, the interval is a
measurement error: when nodes answer slowly, the time of the sample is inexact."""


class TxnRow(Struct, frozen=True):
    """The requests and transactions of a node per second, by outcome, and the duration of each step of a write in
    microseconds."""

    store_id: int
    reads_per_s: float
    writes_per_s: float
    commits_per_s: float
    conflicts_per_s: float
    rolled_back_per_s: float
    unknown_per_s: float
    refusals_per_s: float
    expired_per_s: float
    locks: int
    oldest_lock_ms: int
    """The age of the oldest lock. 0: there are no locks."""
    read_p99_us: float
    write_p50_us: float
    write_p99_us: float
    queue_us: float
    propose_us: float
    sync_us: float
    apply_us: float
    writes_per_entry: float
    lease_share: float
    timestamps_per_s: float


class NodeRow(Struct, frozen=True):
    """One node. `state`: up, degraded (not all workers are up), DOWN, or unknown (it may run)."""

    store_id: int
    address: str
    state: str
    up_ms: int
    workers_up: int
    workers: int
    regions: int
    leaders: int
    ops_per_s: float
    cpu_share: float
    rss_bytes: int
    clients: int
    frames_per_s: float
    dropped_per_s: float
    control_role: str
    peer_age_ms_max: int
    note: str
    gateway: GatewaySummary | None = None


class UserRow(Struct, frozen=True):
    """The load of one user on all nodes in the last second (see UserLoad)."""

    user: str
    reads_per_s: float
    writes_per_s: float
    received_bytes_per_s: float
    sent_bytes_per_s: float
    throttled_per_s: float
    refused_per_s: float


class Board(Struct, frozen=True):
    """The rows of all views for one update."""

    at_s: float
    seconds: float
    workers: tuple[WorkerRow, ...]
    regions: tuple[RegionRow, ...]
    txns: tuple[TxnRow, ...]
    nodes: tuple[NodeRow, ...]
    users: tuple[UserRow, ...] = ()

    def gateways_text(self) -> str:
        """The Redis gateways of all nodes, to append to the first line of each view; "" if there are none."""
        gateways = [row.gateway for row in self.nodes if row.gateway is not None]
        up = sum(one.state == "up" for one in gateways)
        per_s = sum(one.commands_per_s for one in gateways)
        return f"   redis {up}/{len(gateways)} up, {per_s:,.0f} commands/s" if gateways else ""


def compare(before: ClusterSample, after: ClusterSample, last: Board | None = None) -> Board:
    """Compute the rows from two samples, the older one first.

    Workers send reports once a second, independently of the samples. So the rates of a worker are computed over the
    time between its two reports. If both samples contain the same report, the rates are those of `last`, the previous
    board.
    """
    seconds = max(after.at_s - before.at_s, 1e-3)
    workers = worker_rows(before, after, last)
    users = total_user_loads(load for summary in after.summaries().values() for load in summary.users)
    return Board(
        at_s=after.at_s,
        seconds=seconds,
        workers=workers,
        regions=region_rows(before, after, seconds),
        txns=txn_rows(before, after, workers, seconds),
        nodes=node_rows(before, after, workers, seconds),
        users=tuple(UserRow(load.user, *load.counts) for load in users),
    )


# ---- workers --------------------------------------------------------------------------------------------------------


def worker_rows(before: ClusterSample, after: ClusterSample, last: Board | None = None) -> tuple[WorkerRow, ...]:
    """One row for each worker, ordered by store and worker."""
    old = before.workers()
    summaries = after.last_seconds()
    shown = {(row.store_id, row.worker_id): row for row in (last.workers if last is not None else ())}
    rows = []
    for key, worker in after.workers().items():
        known = old.get(key)
        if known is None or known.pid != worker.pid or known.stats == worker.stats:
            row = _worker_row(key[0], worker, worker.stats, 1.0)
            was = shown.get(key)
            row = _with_rates_of(was, row) if was is not None and was.pid == row.pid else row
        else:
            seconds = (after.at_s - worker.age_ms / 1000) - (before.at_s - known.age_ms / 1000)
            seconds = max(round(seconds, 3), SHORTEST_REPORT_S)
            row = msgspec.structs.replace(_worker_row(key[0], worker, known.stats, seconds), over_s=seconds)
        rows.append(_with_summary(row, summaries.get(key)))
    return tuple(rows)


def _with_summary(row: WorkerRow, summary: WorkerSummary | None) -> WorkerRow:
    """Add the metrics that a node reads from the status files of its processes: the state of the process, and its
    metrics of the last second."""
    if summary is None:
        return row
    queue = max(summary.queue, row.queue)
    return msgspec.structs.replace(
        row,
        state=summary.state,
        restarts=summary.restarts,
        p99_us=summary.p99_us,
        locks=summary.locks,
        note=summary.note,
        queue=queue,
    )


def _with_rates_of(was: WorkerRow, row: WorkerRow) -> WorkerRow:
    rates = {name: getattr(was, name) for name in RATES}
    return msgspec.structs.replace(row, **rates)


def _worker_row(store_id: int, worker: WorkerStatus, old: WorkerStats, seconds: float) -> WorkerRow:
    new = worker.stats

    def rate(name: str) -> float:
        gained: int = getattr(new, name) - getattr(old, name)
        return round(max(0, gained) / seconds, 1)

    syncs = new.wal_syncs - old.wal_syncs
    synced_us = new.wal_sync_us_total - old.wal_sync_us_total
    return WorkerRow(
        store_id=store_id,
        worker_id=worker.worker_id,
        pid=worker.pid,
        state=worker.state,
        restarts=worker.restarts,
        regions=new.regions,
        leaders=new.leaders,
        ops_per_s=rate("requests"),
        reads_per_s=rate("reads"),
        writes_per_s=rate("writes"),
        proposals_per_s=rate("proposals"),
        refusals_per_s=rate("refusals"),
        cpu_share=round(rate("cpu_us_total") / 1e6, 3),
        loop_share=round(rate("loop_busy_us_total") / 1e6, 3),
        loop_lag_us_max=new.loop_lag_us_max,
        queue=new.waiting_proposals,
        apply_backlog=new.apply_backlog,
        # If no sync has finished, show the duration of the sync that is still running.
        sync_us_mean=round(synced_us / syncs, 1) if syncs > 0 else float(new.wal_sync_us_max),
        map_used_bytes=new.map_used_bytes,
        map_bytes=new.map_bytes,
        wal_bytes=new.wal_bytes,
        rss_bytes=new.rss_bytes,
        sync_us_max=new.wal_sync_us_max,
        checkpoint_us_max=new.checkpoint_us_max,
        free_bytes=new.free_bytes,
        age_ms=worker.age_ms,
        syncs_per_s=rate("wal_syncs"),
        expired_per_s=rate("expired"),
        lease_reads_per_s=rate("lease_reads"),
        index_reads_per_s=rate("index_reads"),
        watchers=new.watchers,
        watch_lag_ms=new.watch_lag_ms,
        disk_wait_percent=new.disk_wait_percent,
    )


# ---- transactions ---------------------------------------------------------------------------------------------------


def txn_rows(
    before: ClusterSample, after: ClusterSample, workers: Iterable[WorkerRow], seconds: float
) -> tuple[TxnRow, ...]:
    """One row for each node that answers. Without a summary of the node, outcomes and durations are 0."""
    statuses = after.statuses()
    old_statuses = before.statuses()
    summaries = after.summaries()
    old_summaries = before.summaries()
    rows = []
    for store_id, node in sorted(statuses.items()):
        own = [row for row in workers if row.store_id == store_id]
        known = old_statuses.get(store_id, node)
        summary = summaries.get(store_id, NO_SUMMARY)
        drawn = max(0, node.oracle.timestamps - known.oracle.timestamps) / seconds
        rows.append(_txn_row(store_id, own, summary, old_summaries.get(store_id, summary), drawn))
    return tuple(rows)


NO_SUMMARY: Final = NodeSummary(0)


def _txn_row(store_id: int, own: list[WorkerRow], summary: NodeSummary, old: NodeSummary, drawn: float) -> TxnRow:
    seconds = max((summary.wall_ms - old.wall_ms) / 1000, 1e-3) if summary.wall_ms > old.wall_ms else 0.0

    def rate(outcome: str) -> float:
        gained = summary.txns.get(outcome, 0) - old.txns.get(outcome, 0)
        return round(max(0, gained) / seconds, 1) if seconds else 0.0

    leased = sum(row.lease_reads_per_s for row in own)
    indexed = sum(row.index_reads_per_s for row in own)
    writes = sum(row.writes_per_s for row in own)
    entries = sum(row.proposals_per_s for row in own)
    return TxnRow(
        store_id=store_id,
        reads_per_s=round(sum(row.reads_per_s for row in own), 1),
        writes_per_s=round(writes, 1),
        commits_per_s=rate("committed"),
        conflicts_per_s=rate("conflict"),
        rolled_back_per_s=rate("rolled_back"),
        unknown_per_s=rate("unknown"),
        refusals_per_s=round(sum(row.refusals_per_s for row in own), 1),
        expired_per_s=round(sum(row.expired_per_s for row in own), 1),
        locks=summary.locks,
        oldest_lock_ms=max(0, summary.wall_ms - summary.oldest_lock_ms) if summary.oldest_lock_ms else 0,
        read_p99_us=percentile_us(summary.reads, 99.0),
        write_p50_us=percentile_us(summary.writes, 50.0),
        write_p99_us=percentile_us(summary.writes, 99.0),
        queue_us=summary.queue_us,
        propose_us=summary.propose_us,
        sync_us=summary.sync_us,
        apply_us=summary.apply_us,
        writes_per_entry=round(writes / entries, 1) if entries else 0.0,
        lease_share=round(leased / (leased + indexed), 3) if leased + indexed else 0.0,
        timestamps_per_s=round(drawn, 1),
    )


# ---- regions --------------------------------------------------------------------------------------------------------


def region_rows(before: ClusterSample, after: ClusterSample, seconds: float) -> tuple[RegionRow, ...]:
    """One row for each region in key order, including regions that the directory does not list yet."""
    old = before.replicas()
    new = after.replicas()
    hints = {route.region.id: route.leader_store for route in after.routes}
    known: dict[int, Region] = {route.region.id: route.region for route in after.routes}
    for (region_id, _store), status in new.items():
        newest = known.get(region_id)
        if newest is None or newest.epoch < status.region.epoch:
            known[region_id] = status.region
    served = {
        traffic.region_id: traffic
        for summary in after.summaries().values()
        for traffic in summary.traffic
        if _busy(traffic)
    }
    hot = _hottest(after)
    ordered = sorted(known.values(), key=lambda region: (region.start, region.id))
    rows = (
        _region_row(one, hints.get(one.id, 0), old, new, seconds, served.get(one.id), hot.get(one.id, ""))
        for one in ordered
    )
    skews = {int(id_): SKEWS[skew] for summary in after.summaries().values() for id_, skew in summary.skewed}
    sizes = reported_sizes(after.answers.values())
    return tuple(_with_load(row, skews.get(row.id, ""), sizes.get(row.id)) for row in rows)


def _with_load(row: RegionRow, skew: str, load: RegionLoad | None) -> RegionRow:
    size_bytes, keys = (0, 0) if load is None else (load.size_bytes, load.keys)
    return msgspec.structs.replace(row, skew=skew, size_bytes=size_bytes, keys=keys)


def _hottest(after: ClusterSample) -> dict[int, str]:
    """The key with the most old versions, the busiest key and the hot partition as text, by region id."""
    keys = [key for summary in after.summaries().values() for key in summary.hot]
    keys.sort(key=attrgetter("requests_per_s", "old_bytes"))
    parts = {one.region_id: f"{_partition(one.key)} {one.requests_per_s:,.0f}/s" for one in keys if one.is_partition}
    keys = [key for key in keys if not key.is_partition]
    busy = {key.region_id: f"{key.key} {key.requests_per_s:,.0f}/s" for key in keys if not key.old_bytes}
    old = {key.region_id: f"{key.key} {key.old_bytes >> 20:,} {OLD_VERSIONS}" for key in keys if key.old_bytes}
    return {id_: ", ".join(texts[id_] for texts in (old, busy, parts) if id_ in texts) for id_ in busy | old | parts}


def _partition(start: str) -> str:
    """A readable name for the table partition that begins at the key `start`."""
    _prefix, table, _records, column = key_text.decode(start.strip('"')).split(b"/", 3)
    return f"partition {shown(column)!r} of {table.decode()}"


def _busy(traffic: RegionTraffic) -> bool:
    """Whether these metrics are from the leader of the region. Other replicas serve no requests."""
    return bool(traffic.reads or traffic.writes or traffic.conflicts)


Replicas = Mapping[tuple[int, int], RegionStatus]


def _region_row(
    region: Region, hint: int, old: Replicas, new: Replicas, seconds: float, served: RegionTraffic | None, hot: str
) -> RegionRow:
    own = [(int(peer.store_id), new.get((region.id, peer.store_id))) for peer in region.peers]
    live = {store: status for store, status in own if status is not None and status.role != "down"}
    leader = next((store for store, status in sorted(live.items()) if status.role == "leader"), 0)
    status = live.get(leader)
    lag = 0
    gained = 0
    if status is not None:
        lag = max(0, max(status.commit - other.applied for other in live.values()))
        known = old.get((region.id, leader))
        gained = max(0, status.commit - known.commit) if known is not None else 0
    return RegionRow(
        id=region.id,
        start=printable(region.start) if region.start else "-inf",
        end=printable(region.end) if region.end else "+inf",
        epoch=f"v{region.epoch.version} c{region.epoch.conf_ver}",
        leader_store=leader or hint,
        worker_id=status.worker_id if status is not None else -1,
        entries_per_s=round(gained / seconds, 1),
        reads_per_s=served.reads if served is not None else 0.0,
        writes_per_s=served.writes if served is not None else 0.0,
        conflicts_per_s=served.conflicts if served is not None else 0.0,
        waiting=status.pending_proposals if status is not None else 0,
        log_entries=status.last_index - status.first_index + 1 if status is not None else 0,
        lag_entries=lag,
        replicas_up=len(live),
        replicas=len(region.peers),
        problem=_region_problem(region, leader or hint, live),
        hot=hot,
    )


def _region_problem(region: Region, leader: int, live: Container[int]) -> str:
    if not has_quorum(region, live):
        return "no quorum"
    if not leader:
        return "no leader"
    down = sum(peer.store_id not in live for peer in region.peers)
    return f"{down} replica{'s' if down > 1 else ''} down" if down else ""


# ---- nodes ----------------------------------------------------------------------------------------------------------


def node_rows(
    before: ClusterSample, after: ClusterSample, workers: Iterable[WorkerRow], seconds: float
) -> tuple[NodeRow, ...]:
    """One row for each known node, including those that do not answer."""
    old = before.statuses()
    by_store: dict[int, list[WorkerRow]] = {}
    for row in workers:
        by_store.setdefault(row.store_id, []).append(row)
    rows = []
    replies = dict(zip(after.stores, liveness_of(after.stores, after.answers).replies, strict=True))
    for store, _answer in after.nodes():
        answer = replies[store]
        if isinstance(answer, StatusReply):
            node = answer.node
            node_row = _node_row(store, node, old.get(node.store_id), by_store.get(node.store_id, []), seconds)
            # The summary counts the memory of all processes, not only of workers.
            summary = answer.summary or NO_SUMMARY
            node_row = msgspec.structs.replace(node_row, rss_bytes=summary.rss_bytes or node_row.rss_bytes)
            rows.append(_with_gateway(node_row, summary.gateway))
        else:
            rows.append(_silent_row(store, answer))
    return tuple(rows)


def _node_row(
    store: StoreInfo, node: NodeStatus, old: NodeStatus | None, workers: list[WorkerRow], seconds: float
) -> NodeRow:
    new = node.router
    is_same = old is not None and (old.router_pid, old.router_pids) == (node.router_pid, node.router_pids)
    base = old.router if old is not None and is_same else new
    frames = new.client_frames + new.peer_frames - base.client_frames - base.peer_frames
    lost = sum(getattr(new, name) - getattr(base, name) for name in ("dropped_peer", "dropped_reply", "dropped_local"))
    up = sum(worker.state == "up" for worker in node.workers)
    return NodeRow(
        store_id=node.store_id,
        address=store.client_addr,
        state="up" if up == len(node.workers) else "degraded",
        up_ms=node.uptime_ms,
        workers_up=up,
        workers=len(node.workers),
        regions=node.regions,
        leaders=node.leaders,
        ops_per_s=round(sum(row.ops_per_s for row in workers), 1),
        cpu_share=round(sum(row.cpu_share for row in workers), 3),
        rss_bytes=sum(row.rss_bytes for row in workers),
        clients=new.clients,
        frames_per_s=round(max(0, frames) / seconds, 1),
        dropped_per_s=round(max(0, lost) / seconds, 1),
        control_role=node.control_role,
        peer_age_ms_max=max((age for _store, age in node.peers_seen_ms), default=0),
        note=routers_down(node, "the router"),
    )


def _with_gateway(row: NodeRow, gateway: GatewaySummary | None) -> NodeRow:
    if gateway is None:
        return row
    note = f"redis {gateway.address} {gateway.state}"
    if gateway.state == "up":
        note += f", {gateway.clients} clients, {gateway.commands_per_s:,.0f} commands/s, CPU {gateway.cpu:.0%}"
    if gateway.restarts:
        note += f", restart {gateway.restarts}"
    return msgspec.structs.replace(row, note=f"{row.note}; {note}" if row.note else note, gateway=gateway)


def _silent_row(store: StoreInfo, why: str) -> NodeRow:
    state = UNKNOWN if isinstance(why, Unasked) else DOWN
    return NodeRow(store.id, store.client_addr, state, 0, 0, 0, 0, 0, 0.0, 0.0, 0, 0, 0.0, 0.0, "", 0, str(why))
