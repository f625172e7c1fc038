"""The figures for the status file: sums over all replicas, and a list of replicas that lag."""

from types import SimpleNamespace

import pytest

from nokv.config import NodeConfig, RaftSection
from nokv.proto import kv
from nokv.proto.frame import Kind
from nokv.proto.ids import PeerId, RegionId, StoreId, WorkerId
from nokv.proto.region import FIRST_EPOCH, Peer, PeerRole, Region
from nokv.status.process_status import LagMetrics
from nokv.workers.replica.replica import PAUSED
from nokv.workers.status_report import LAG_MS, LagTracker, Totals, totals_of, traffic_of
from tests.server.workers.cluster import Cluster, region

CONFIG = NodeConfig(raft=RaftSection(hibernate_ticks=5))


def looked_at(cluster: Cluster) -> list[Totals]:
    """The sums of all stores. The function compares the sums of stores with sums over all replicas."""
    found = []
    for store_id in cluster.stores:
        core = cluster.core(int(store_id))
        replicas = [replica for _region_id, replica in sorted(core.host.replicas.items())]
        assert core.metrics._totals.totals() == Totals(*map(sum, zip(*map(totals_of, replicas), strict=True)))
        assert core.metrics._totals.traffic() == tuple(traffic_of(WorkerId(0), replicas))
        found.append(core.metrics._totals.totals())
    return found


def put(cluster: Cluster, key: bytes, region_id: RegionId) -> None:
    mutation = kv.Mutation(kv.MutationOp.PUT, key, b"v")
    request = kv.OnePhaseRequest(FIRST_EPOCH, (mutation,), cluster.timestamp(), True)
    token = cluster.send(cluster.leader(region_id), Kind.KV_ONE_PHASE, request, region_id=region_id)
    assert not cluster.answer(token).refused


def test_totals_are_right_after_replicas_hibernate_wake_up_and_are_removed() -> None:
    left, right = region(1, end=b"m"), region(2, start=b"m")
    cluster = Cluster(left, right, config=CONFIG)
    for key, one in ((b"a", left), (b"b", left), (b"x", right), (b"c", left)):
        put(cluster, key, one.id)
        looked_at(cluster)
        cluster.until(lambda: not any(cluster.core(int(store)).host.hibernation.awake for store in cluster.stores))
        assert sum(each.leaders for each in looked_at(cluster)) == 2
    core = cluster.core(cluster.leader(left.id))
    core.host.stop(left.id, PAUSED)
    looked_at(cluster)


def test_counters_do_not_decrease_when_a_replica_is_removed() -> None:
    """Rates are computed from these counters."""
    cluster = Cluster()
    leader = cluster.leader()
    core = cluster.core(leader)
    for _ in range(3):
        put(cluster, b"k", RegionId(1))
        assert cluster.value(cluster.answer(cluster.get(leader, b"k"))) == b"v"
    before = core.metrics.stats()
    assert before.applied_commands == 3
    assert before.applied_entries >= 3
    assert before.lease_reads + before.index_reads == 3
    core.host.stop(RegionId(1), PAUSED)
    after = core.metrics.stats()
    assert after.regions == after.leaders == 0
    for name in ("applied_entries", "applied_commands", "lease_reads", "index_reads"):
        assert getattr(after, name) == getattr(before, name), name


REGION = Region(
    RegionId(1),
    b"",
    b"",
    FIRST_EPOCH,
    (Peer(PeerId(1), StoreId(1)), Peer(PeerId(2), StoreId(2)), Peer(PeerId(3), StoreId(3), PeerRole.LEARNER)),
)
SECOND_MS = 1_000


def lags_at(lags: LagTracker, now_ms: int, commit: int, match: int, *, leads: bool = True) -> tuple[LagMetrics, ...]:
    """The lag that a leader reports. The follower on store 2 has the log up to `match`, and the learner has no
    entries."""
    node = SimpleNamespace(match_indexes=lambda: {PeerId(1): commit, PeerId(2): match, PeerId(3): 0})
    replica = SimpleNamespace(leads=leads, node=node, commit=commit, region=REGION, region_id=REGION.id)
    return lags.update([replica], now_ms)  # type: ignore[list-item]


@pytest.mark.pure_python
def test_a_busy_follower_that_is_some_entries_behind_does_not_lag() -> None:
    lags = LagTracker()
    seen = [lags_at(lags, at * SECOND_MS, 10_000 * (at + 1), 10_000 * at) for at in range(60)]
    assert set(seen) == {()}


@pytest.mark.pure_python
def test_a_replica_lags_if_a_single_entry_never_arrives() -> None:
    lags = LagTracker()
    seen = [lags_at(lags, at_ms, 8, 7) for at_ms in range(0, LAG_MS + 1, SECOND_MS)]
    assert seen[:-1] == [()] * (len(seen) - 1)
    assert seen[-1] == (LagMetrics(StoreId(2), replicas=1, entries_max=1),)
    assert lags_at(lags, LAG_MS + SECOND_MS, 8, 8) == ()


@pytest.mark.pure_python
def test_a_slow_replica_lags_until_it_is_close() -> None:
    """A slow replica receives each entry a little too late, and its reported state must not alternate."""
    lags, match = LagTracker(), 0
    seen = []
    for at in range(100):
        commit = 100 * at
        match = max(0, commit - 100 * (LAG_MS // SECOND_MS + 1))
        seen.append(bool(lags_at(lags, at * SECOND_MS, commit, match)))
    assert seen == sorted(seen), "the replica's state must change only once"
    assert seen[-1]


@pytest.mark.pure_python
def test_only_leaders_report_lag() -> None:
    lags = LagTracker()
    for at_ms in (0, LAG_MS):
        lags_at(lags, at_ms, 8, 7)
    assert lags_at(lags, LAG_MS, 8, 7)
    assert lags_at(lags, LAG_MS, 8, 7, leads=False) == ()
    assert lags_at(lags, LAG_MS, 8, 7) == (), "a new leader measures the time of the lag from zero"


RETAIN = 8


def test_a_lagging_follower_is_reported_until_it_has_caught_up() -> None:
    """Only entries beyond the number that every log keeps count as lag."""
    cluster = Cluster(config=NodeConfig(raft=RaftSection(log_retain_entries=RETAIN)))
    leader = cluster.leader()
    away = next(int(store) for store in cluster.stores if store != leader)
    assert not cluster.answer(cluster.put(leader, b"k", b"v")).refused
    cluster.run(300)
    log = cluster.core(leader).metrics.report().log
    assert (log.lagging, log.lag_entries_max, log.groups) == (0, 0, 1) and log.segments >= 1
    cluster.cut(away)
    for number in range(RETAIN + 1):
        assert not cluster.answer(cluster.put(leader, b"k%d" % number, b"v")).refused
    log = cluster.core(leader).metrics.report().log
    assert log.lagging == 1 and log.lag_entries_max > RETAIN
    cluster.heal()
    cluster.until(lambda: not cluster.core(leader).metrics.report().log.lag_entries_max)
    assert cluster.core(leader).metrics.report().log.lagging == 0
