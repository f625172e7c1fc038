"""The figures of a process for its status file, in the same form for workers and manifests."""

from collections.abc import Iterable
from heapq import nlargest
from typing import Final, NamedTuple

from nokv.proto.ids import LogIndex, PeerId, RegionId, StoreId, WorkerId
from nokv.proto.region import PeerRole
from nokv.proto.stats import RegionTraffic
from nokv.status.process_status import TRAFFIC_REGIONS_MAX, LagFigures, LogFigures, RaftFigures, SnapshotFigures
from nokv.storage.wal.log import Wal
from nokv.workers.hibernation.hibernation import Hibernation
from nokv.workers.metrics.meter import LoopStatistics
from nokv.workers.replica.replica import Replica
from nokv.workers.replica_host import ReplicaHost


class Totals(NamedTuple):
    """Sums over replicas; the fields are those of WorkerStats and RaftFigures."""

    leaders: int = 0
    gathered: int = 0
    apply_backlog: int = 0


def raft_figures(host: ReplicaHost, totals: Totals, *, in_flight: int) -> RaftFigures:
    """Counters and durations since the process started. `totals` are over all replicas of the host."""
    meter = host.meter
    return RaftFigures(
        ops=meter.ops(),
        in_flight=in_flight,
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
        snapshots=snapshot_figures(host),
        leader_changes=meter.leader_changes,
    )


def snapshot_figures(host: ReplicaHost) -> SnapshotFigures:
    """Snapshots sent and received."""
    if host.snapshots is None:
        return SnapshotFigures()
    sent, received = host.snapshots.sender.statistics, host.snapshots.receiver.statistics
    return SnapshotFigures(
        sent.delivered,
        sent.failed,
        received.installed,
        received.dropped + received.refused,
        sent.bytes,
        received.bytes,
        sending=len(host.snapshots.sender),
    )


def log_figures(wal: Wal, figures: LoopStatistics, awake: Iterable[Replica], *, retain_entries: int) -> LogFigures:
    """The state of the log, and how far followers lag. `awake` contains the replicas that do not hibernate. No
    follower of a hibernating leader lags."""
    sizes = wal.statistics()
    lags = [
        replica.log.last_index() - match
        for replica in awake
        if replica.leads
        for match in replica.node.match_indexes().values()
    ]
    return LogFigures(
        segments=sizes.segments,
        live_bytes=sizes.live_bytes,
        collected=figures.segments_collected,
        collected_bytes=figures.collected_bytes,
        groups=sizes.groups,
        lagging=sum(lag > retain_entries for lag in lags),
        lag_entries_max=max(lags, default=0),
    )


def totals_of_one(replica: Replica) -> Totals:
    """The values of one replica."""
    return Totals(int(replica.leads), len(replica.proposals), replica.commit - replica.applied)


def totals_of(replicas: Iterable[Replica]) -> Totals:
    """The sums over all given replicas."""
    rows = [totals_of_one(replica) for replica in replicas]
    return Totals(*map(sum, zip(*rows, strict=True)))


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
            self._replace(region_id, totals_of_one(replica))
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

    def update(self, replicas: Iterable[Replica], now_ms: int) -> tuple[LagFigures, ...]:
        """The number of lagging replicas on each store. `replicas` must contain all leaders that do not hibernate."""
        goals: dict[tuple[RegionId, PeerId], _Goal] = {}
        found: dict[StoreId, LagFigures] = {}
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
                    known = found.get(peer.store_id, LagFigures(peer.store_id))
                    entries = max(known.entries_max, commit - match)
                    found[peer.store_id] = LagFigures(peer.store_id, known.replicas + 1, entries)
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
