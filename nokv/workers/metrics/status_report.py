"""The metrics of a process for its status file, in the same form for workers and manifests."""

from collections.abc import Iterable
from heapq import nlargest
from typing import Final, NamedTuple

from nokv.config import NodeConfig
from nokv.proto.ids import LogIndex, PeerId, RegionId, StoreId, WorkerId
from nokv.proto.region import PeerRole
from nokv.proto.stats import RegionTraffic, WorkerStats
from nokv.status.process_status import (
    TRAFFIC_REGIONS_MAX,
    LagMetrics,
    LogMetrics,
    RaftMetrics,
    SnapshotMetrics,
    WorkerMetrics,
)
from nokv.storage.engine import Engine, EngineStatistics
from nokv.storage.wal.log import Wal
from nokv.workers.admission import Admission
from nokv.workers.gc.lock_age import LockWatch
from nokv.workers.hibernation.hibernation import Hibernation
from nokv.workers.metrics.load_watch import LoadWatch
from nokv.workers.metrics.meter import Meter
from nokv.workers.replica.change_waits import ChangeWaits
from nokv.workers.replica.replica import Replica
from nokv.workers.replica_host import ReplicaHost


class Totals(NamedTuple):
    """Sums over replicas; the fields are those of WorkerStats and RaftMetrics."""

    leaders: int = 0
    gathered: int = 0
    apply_backlog: int = 0


def raft_metrics(host: ReplicaHost, totals: Totals) -> RaftMetrics:
    """Counters and durations since the process started. `totals` are over all replicas of the host."""
    meter = host.meter
    return RaftMetrics(
        ops=meter.ops(),
        in_flight=len(host.pending),
        gathered=totals.gathered,
        queue=meter.queue.histogram(),
        commit=meter.commit.histogram(),
        apply=meter.apply.histogram(),
        sync=meter.sync.histogram(),
        checkpoint=meter.checkpoint.histogram(),
        proposed=meter.proposed,
        committed=meter.committed,
        dropped=meter.dropped,
        abandoned=meter.abandoned,
        slow=meter.slow,
        splits=meter.splits,
        merges=meter.merges,
        snapshots=snapshot_metrics(host),
        leader_changes=meter.leader_changes,
    )


def snapshot_metrics(host: ReplicaHost) -> SnapshotMetrics:
    """Snapshots sent and received."""
    meter = host.meter
    return SnapshotMetrics(
        meter.snapshots_sent,
        meter.snapshots_send_failed,
        meter.snapshots_taken,
        meter.snapshots_dropped + meter.snapshots_refused,
        meter.snapshot_bytes_sent,
        meter.snapshot_bytes_received,
        sending=0 if host.snapshots is None else len(host.snapshots.sender),
    )


def log_metrics(wal: Wal, meter: Meter, awake: Iterable[Replica], *, retain_entries: int) -> LogMetrics:
    """The state of the log, and how far followers lag. `awake` contains the replicas that do not hibernate. No
    follower of a hibernating leader lags."""
    sizes = wal.statistics()
    lags = [
        replica.log.last_index() - match
        for replica in awake
        if replica.leads
        for match in replica.node.match_indexes().values()
    ]
    return LogMetrics(
        segments=sizes.segments,
        live_bytes=sizes.live_bytes,
        collected=meter.segments_collected,
        collected_bytes=meter.collected_bytes,
        groups=sizes.groups,
        lagging=sum(lag > retain_entries for lag in lags),
        lag_entries_max=max(lags, default=0),
    )


def totals_of(replica: Replica) -> Totals:
    """The values of one replica."""
    return Totals(int(replica.leads), len(replica.proposals), replica.commit - replica.applied)


def traffic_of(worker_id: WorkerId, replicas: Iterable[Replica]) -> list[RegionTraffic]:
    """The requests that each replica has served as leader. Replicas without requests are left out."""
    return [
        RegionTraffic(replica.region_id, worker_id, seen.reads, seen.writes, seen.bytes, seen.conflicts)
        for replica in replicas
        if (seen := replica.traffic).reads or seen.writes
    ]


class ReplicaTotals:
    """The sums over all replicas of a worker.

    There may be thousands of replicas, and few of them change within a second. So only the changed replicas are counted
    again.
    """

    def __init__(self, worker_id: WorkerId, hibernation: Hibernation) -> None:
        self._worker_id: Final = worker_id
        self._changed: Final = hibernation.track_changes()

        self._counts: dict[RegionId, Totals] = {}
        self._totals = Totals()
        self._traffic: dict[RegionId, RegionTraffic] = {}

    def totals(self) -> Totals:
        """The current totals."""
        self._update()
        return self._totals

    def traffic(self) -> tuple[RegionTraffic, ...]:
        """The traffic of the busiest replicas, ordered by region id."""
        self._update()
        found: Iterable[RegionTraffic] = self._traffic.values()
        if len(self._traffic) > TRAFFIC_REGIONS_MAX:
            found = nlargest(TRAFFIC_REGIONS_MAX, found, key=lambda traffic: traffic.reads + traffic.writes)
        return tuple(sorted(found, key=lambda traffic: traffic.region_id))

    def _update(self) -> None:
        """Process the replicas that have changed or were removed."""
        changed, replicas = self._changed.take(), self._changed.replicas
        for region_id, replica in changed.items():
            self._replace(region_id, totals_of(replica))
        for traffic in traffic_of(self._worker_id, changed.values()):
            self._traffic[traffic.region_id] = traffic
        if len(self._counts) > len(replicas):
            for region_id in [region_id for region_id in self._counts if region_id not in replicas]:
                self._replace(region_id, Totals())
                del self._counts[region_id]
                self._traffic.pop(region_id, None)

    def _replace(self, region_id: RegionId, counts: Totals) -> None:
        before = self._counts.get(region_id, Totals())
        self._counts[region_id] = counts
        if counts != before:
            self._totals = Totals(
                *(total + new - old for total, new, old in zip(self._totals, counts, before, strict=True))
            )


class WorkerReporter:
    """Collects the metrics of a worker for its heartbeats and its status file."""

    def __init__(
        self,
        config: NodeConfig,
        worker_id: WorkerId,
        engine: Engine,
        wal: Wal,
        host: ReplicaHost,
        admission: Admission,
        change_waits: ChangeWaits,
        totals: ReplicaTotals,
        loads: LoadWatch,
    ) -> None:
        self._config: Final = config
        self._worker_id: Final = worker_id
        self._engine: Final = engine
        self._wal: Final = wal
        self._host: Final = host
        self._admission: Final = admission
        self._change_waits: Final = change_waits
        self._totals: Final = totals
        self._loads: Final = loads
        self._locks: Final = LockWatch(engine)
        self._engine_statistics = EngineStatistics(0, 0, 0, 0, 0, 0, 0)
        """The last known statistics of the engine, which cannot be read during a checkpoint."""

    def stats(self) -> WorkerStats:
        """The metrics for a heartbeat. The maxima begin a new interval."""
        stats, meter = self._stats(), self._host.meter
        meter.wal_sync_us_max = meter.checkpoint_us_max = meter.loop_lag_us_max = 0
        return stats

    def _stats(self) -> WorkerStats:
        host, meter, totals = self._host, self._host.meter, self._totals.totals()
        if not host.checkpointing:
            self._engine_statistics = self._engine.statistics()
        engine = self._engine_statistics
        return WorkerStats(
            regions=len(self._host.replicas),
            leaders=totals.leaders,
            requests=meter.requests,
            reads=meter.reads,
            writes=meter.writes,
            refusals=meter.refusals,
            proposals=meter.proposed,
            applied_entries=meter.applied_entries,
            applied_commands=meter.applied_commands,
            expired=meter.expired,
            bad_input=meter.bad_input + meter.peer_frames_refused,
            lease_reads=meter.lease_reads,
            index_reads=meter.index_reads,
            wal_syncs=sum(meter.sync.counts),
            wal_sync_us_total=meter.sync.sum_us,
            wal_sync_us_max=meter.wal_sync_us_max,
            checkpoints=sum(meter.checkpoint.counts),
            checkpoint_us_max=meter.checkpoint_us_max,
            turns=meter.passes,
            loop_busy_us_total=meter.loop_busy_us_total,
            loop_lag_us_max=meter.loop_lag_us_max,
            inbox_frames=meter.peer_frames + meter.requests,
            waiting_proposals=len(self._host.pending),
            peer_messages_sent=meter.peer_messages_sent,
            peer_messages_dropped=meter.peer_messages_dropped,
            map_bytes=engine.map_bytes,
            map_used_bytes=engine.used_bytes,
            wal_bytes=self._wal.statistics().log_bytes,
            free_bytes=self._admission.free_bytes,
            state="disk_full" if self._admission.disk_full else "up",
            cpu_us_total=meter.cpu_us_total,
            rss_bytes=meter.rss_bytes,
            apply_backlog=totals.apply_backlog,
            snapshots_sent=meter.snapshots_sent,
            snapshots_taken=meter.snapshots_taken,
            asleep=len(host.replicas) - len(host.awake),
            throttled=meter.throttled,
            wal_position=self._wal.durable_position,
            slow_disk=self._host.leader_eviction.declines,
            lossy_network=self._host.leader_eviction.lossy_network,
            watches=len(self._change_waits),
            watchers=len(self._admission.watchers),
            watch_lag_ms=self._admission.watchers.lag_ms,
        )

    def report(self) -> WorkerMetrics:
        """All metrics of this worker, for its status file."""
        stats = self._stats()
        if not self._host.checkpointing:
            self._locks.update()
        return WorkerMetrics(
            self._worker_id,
            stats,
            raft_metrics(self._host, self._totals.totals()),
            self._totals.traffic(),
            txns=dict(self._host.meter.txns.outcomes),
            txn=self._host.meter.txns.duration.histogram(),
            locks=self._engine_statistics.locks,
            oldest_lock_ms=self._locks.oldest_ms,
            readers=self._engine_statistics.readers,
            log=log_metrics(
                self._wal,
                self._host.meter,
                self._host.awake.values(),
                retain_entries=self._config.raft.log_retain_entries,
            ),
            hot=self._loads.hot(),
            dials=self._host.meter.dials,
        )


LAG_MS: Final = 10_000
"""A replica lags if it lacks an entry that was committed this long ago. An election or a short restart takes less
time."""


class _Goal:
    """An entry that a replica lacked at some time."""

    __slots__ = ("lagging", "since_ms", "target")

    def __init__(self, target: LogIndex, since_ms: int, *, lagging: bool) -> None:
        self.target = target
        self.since_ms = since_ms
        self.lagging = lagging


class LagTracker:
    """Finds replicas that do not keep up with their leaders. `update` is called about once a second.

    The number of missing entries is no good measure, because a follower of a busy region is always some entries behind.
    So the tracker measures time (see LAG_MS). A replica stops lagging only when it catches up within half of LAG_MS, so
    that the state does not alternate. Learners are not included.
    """

    def __init__(self) -> None:
        self._goals: dict[tuple[RegionId, PeerId], _Goal] = {}

    def update(self, replicas: Iterable[Replica], now_ms: int) -> tuple[LagMetrics, ...]:
        """The number of lagging replicas on each store. `replicas` must contain all leaders that do not hibernate."""
        goals: dict[tuple[RegionId, PeerId], _Goal] = {}
        found: dict[StoreId, LagMetrics] = {}
        for replica in replicas:
            if not replica.leads:
                continue
            matches, commit = replica.node.match_indexes(), replica.commit
            for peer in replica.region.peers:
                match = matches.get(peer.id, commit)
                if match >= commit or peer.role is not PeerRole.VOTER:
                    continue
                key = replica.region_id, peer.id
                goal = goals[key] = _next(self._goals.get(key), match, commit, now_ms)
                if goal.lagging:
                    known = found.get(peer.store_id, LagMetrics(peer.store_id))
                    entries = max(known.entries_max, commit - match)
                    found[peer.store_id] = LagMetrics(peer.store_id, known.replicas + 1, entries)
        self._goals = goals
        return tuple(found[store_id] for store_id in sorted(found))


def _next(goal: _Goal | None, match: LogIndex, commit: LogIndex, now_ms: int) -> _Goal:
    """The next goal of a replica that lacks entries: an index that it must reach in time, or else count as lagging."""
    if goal is None:
        return _Goal(commit, now_ms, lagging=False)
    waited_ms = now_ms - goal.since_ms
    if match >= goal.target:
        return _Goal(commit, now_ms, lagging=goal.lagging and waited_ms >= LAG_MS // 2)
    goal.lagging |= waited_ms >= LAG_MS
    return goal
