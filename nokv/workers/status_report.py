"""Builds the records of a worker or manifest process for its status file and its heartbeats.

A field of a record gets the metric with the same name (nokv/status/registry.py). Only the other fields are listed here.
"""

from collections.abc import Iterable
from dataclasses import dataclass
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
from nokv.storage.engine import Engine
from nokv.storage.wal.log import Wal
from nokv.workers.base.change_tracker import Change
from nokv.workers.gc.lock_age import LockWatch
from nokv.workers.gc.old_versions import OldVersions
from nokv.workers.metrics.apply_lag import ApplyLag
from nokv.workers.metrics.load_watch import LoadWatch
from nokv.workers.metrics.watchers import Watchers
from nokv.workers.region_host import RegionHost
from nokv.workers.replica.replica import Replica
from nokv.workers.replica_host import ReplicaHost
from nokv.workers.waiting.change_waits import ChangeWaits


class Totals(NamedTuple):
    """Sums over replicas; the fields are those of WorkerStats and RaftMetrics."""

    leaders: int = 0
    gathered: int = 0
    apply_backlog: int = 0


def raft_metrics(host: ReplicaHost, totals: Totals) -> RaftMetrics:
    """Counters and durations since the process started. `totals` are over all replicas of the host."""
    meter = host.meter
    meter.in_flight = len(host.pending)
    meter.snapshots_sending = len(host.snapshot_sender)
    meter.snapshots_receive_failed = meter.snapshots_dropped + meter.snapshots_refused
    return meter.record(RaftMetrics, ops=meter.ops(), gathered=totals.gathered, snapshots=meter.record(SnapshotMetrics))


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

    def __init__(self, worker_id: WorkerId, host: ReplicaHost) -> None:
        self._worker_id: Final = worker_id
        self._replicas: Final = host.replicas
        self._changed: Final = host.tracker.subscribe(Change.VISITED, Change.READ)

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
        changed = self._changed.take()
        replicas = self._replicas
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
        *,
        config: NodeConfig,
        worker_id: WorkerId,
        engine: Engine,
        wal: Wal,
        host: RegionHost,
        old_versions: OldVersions,
        watchers: Watchers,
        change_waits: ChangeWaits,
        apply_lag: ApplyLag,
        totals: ReplicaTotals,
        loads: LoadWatch,
    ) -> None:
        self._config: Final = config
        self._worker_id: Final = worker_id
        self._engine: Final = engine
        self._wal: Final = wal
        self._host: Final = host
        self._old_versions: Final = old_versions
        self._watchers: Final = watchers
        self._change_waits: Final = change_waits
        self._apply_lag: Final = apply_lag
        self._totals: Final = totals
        self._loads: Final = loads
        self._locks: Final = LockWatch(engine)

    def stats(self) -> WorkerStats:
        """The metrics for a heartbeat.

        The maxima are then reset for the next interval, to the durations of the sync and the checkpoint that are still
        running.
        """
        stats = self._stats()
        meter = self._host.meter
        meter.wal_sync_us_max = meter.sync_running_us
        meter.checkpoint_us_max = meter.checkpoint_running_us
        meter.loop_lag_us_max = 0
        return stats

    def report(self) -> WorkerMetrics:
        """The metrics for the status file."""
        meter = self._host.meter
        stats = self._stats()
        if not self._host.checkpoint.blocks_engine:
            self._locks.update()
        return meter.record(
            WorkerMetrics,
            worker_id=self._worker_id,
            stats=stats,
            raft=raft_metrics(self._host, self._totals.totals()),
            traffic=self._totals.traffic(),
            txns=dict(meter.txns.outcomes),
            txn=meter.txns.duration.histogram(),
            oldest_lock_ms=self._locks.oldest_ms,
            log=self._log_metrics(),
            hot=self._loads.hot() + self._old_versions.largest(),
            skewed=self._loads.skewed(),
            dials=meter.dials,
        )

    def _sample(self) -> None:
        """Update the gauges. The gauges of the engine keep their values during a checkpoint, when it cannot be read."""
        meter = self._host.meter
        watchers = self._watchers
        if not self._host.checkpoint.blocks_engine:
            engine = self._engine.statistics()
            meter.map_bytes = engine.map_bytes
            meter.map_used_bytes = engine.used_bytes
            meter.locks = engine.locks
            meter.readers = engine.readers
        meter.wal_bytes = self._wal.statistics().log_bytes
        meter.free_bytes = self._host.state.free_bytes
        meter.apply_backlog = self._totals.totals().apply_backlog
        meter.watches, meter.watchers, meter.watch_lag_ms = len(self._change_waits), len(watchers), watchers.lag_ms
        meter.input_wait_ms = round(self._host.input_wait.wait_ms)
        meter.watch_search_ms = watchers.search_ms
        meter.watch_searched = self._host.search.records

    def _stats(self) -> WorkerStats:
        self._sample()
        host = self._host
        meter = self._host.meter
        return meter.record(
            WorkerStats,
            regions=len(host.replicas),
            leaders=self._totals.totals().leaders,
            asleep=len(host.replicas) - len(host.awake),
            proposals=meter.proposed,
            waiting_proposals=len(host.pending),
            bad_input=meter.bad_input + meter.peer_frames_refused,
            inbox_frames=meter.peer_frames + meter.requests,
            turns=meter.passes,
            wal_syncs=sum(meter.sync.counts),
            wal_sync_us_total=meter.sync.sum_us,
            wal_position=self._wal.durable_position,
            checkpoints=sum(meter.checkpoint.counts),
            free_bytes_min=self._host.config.storage.free_bytes_min,
            free_bytes_resume=host.config.storage.free_bytes_resume,
            disk_exhausted=host.state.is_disk_exhausted,
            snapshot_lacks_space=host.state.is_disk_full and host.snapshot_receiver.lacks_space,
            state="disk_full" if host.state.is_disk_full else "up",
            repair_age_ms=host.state.findings.repair_age_ms(host.oracle_clock.wall_ms),
            slow_disk=host.leader_eviction.declines,
            lossy_network=host.leader_eviction.lossy_network,
            is_starting=self._apply_lag.is_starting,
            is_behind=self._apply_lag.is_behind,
            cpu_used=round(host.input_wait.cpu_used, 4),
            cpu_share=round(host.input_wait.cpu_share, 4),
        )

    def _log_metrics(self) -> LogMetrics:
        """The state of the log, and how far followers lag. No follower of a hibernating leader lags."""
        meter = self._host.meter
        sizes = self._wal.statistics()
        lags = [
            replica.log.last_index() - match
            for replica in self._host.awake.values()
            if replica.leads
            for match in replica.node.match_indexes().values()
        ]
        meter.segments = sizes.segments
        meter.lag_entries_max = max(lags, default=0)
        meter.lagging = sum(lag > self._config.raft.log_retain_entries for lag in lags)
        return meter.record(LogMetrics, live_bytes=sizes.live_bytes, groups=sizes.groups)


LAG_MS: Final = 10_000
"""A replica lags if it lacks an entry that was committed this long ago. An election or a short restart takes less
time."""


@dataclass(slots=True)
class _Goal:
    """An entry that a replica lacked at some time."""

    target: LogIndex
    since_ms: int
    lagging: bool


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
            matches = replica.node.match_indexes()
            commit = replica.commit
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
