"""A worker reports how many clients read changes, and how far they are behind."""

from nokv.events.journal import Journal
from nokv.mvcc.watch.search import Search
from nokv.proto import kv
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts, physical_ms, ts_of
from nokv.proto.region import FIRST_EPOCH
from nokv.storage.memory_engine import MemoryEngine
from nokv.workers.metrics.watchers import CLIENT_KEPT_MS, LAG_KEPT_MS, SEARCH_KEPT_MS, Watchers
from tests.server.workers.cluster import WALL_MS, Cluster


def request(until: Ts, lag_ms: int) -> kv.ChangesRequest:
    return kv.ChangesRequest(FIRST_EPOCH, b"", b"", ts_of(physical_ms(until) - lag_ms), until, 100)


def test_only_the_leader_reports_the_clients_and_their_highest_lag() -> None:
    cluster = Cluster()
    assert cluster.leader() == 1
    for store_id in (1, 2):
        for client, lag_ms in ((b"Ca", 20), (b"Cb", 7000), (b"Ca", 30)):
            cluster.answer(cluster.send(store_id, Kind.KV_CHANGES, request(cluster.timestamp(), lag_ms), client=client))
    leader, follower = cluster.core(1).metrics.stats(), cluster.core(2).metrics.stats()
    assert (leader.watchers, leader.watch_lag_ms) == (2, 7000)
    assert (follower.watchers, follower.watch_lag_ms) == (0, 0)
    cluster.now_ms += CLIENT_KEPT_MS
    cluster.run(1)
    assert cluster.core(1).metrics.stats().watchers == 0


def test_a_lag_is_reported_for_at_least_one_period_and_at_most_two() -> None:
    watchers = Watchers(Search(None), Journal())
    watchers.expire(0)
    watchers.note(b"Ca", request(ts_of(WALL_MS), 7000), LAG_KEPT_MS - 1)
    watchers.expire(LAG_KEPT_MS)
    watchers.note(b"Ca", request(ts_of(WALL_MS), 20), LAG_KEPT_MS + 1)
    watchers.expire(2 * LAG_KEPT_MS - 1)
    assert watchers.lag_ms == 7000
    watchers.expire(2 * LAG_KEPT_MS)
    assert watchers.lag_ms == 20


def test_a_watch_from_the_very_beginning_has_no_lag() -> None:
    watchers = Watchers(Search(None), Journal())
    watchers.note(b"Ca", request(ts_of(WALL_MS), WALL_MS), 0)
    assert (len(watchers), watchers.lag_ms) == (1, 0)


def test_a_long_search_is_measured_and_logged_once() -> None:
    search, journal = Search(None), Journal()
    watchers = Watchers(search, journal)

    for now_ms in range(0, 25_001, 1000):
        list(search.changed(MemoryEngine(), b"", b"", Ts(1), ts_of(WALL_MS)))
        watchers.expire(now_ms)

    assert watchers.search_ms == 25_000
    assert [record.type.name for record in journal.take()] == ["watch_searches"]
    watchers.expire(25_000 + SEARCH_KEPT_MS)
    assert watchers.search_ms == 0


def test_many_short_searches_are_no_long_search() -> None:
    search, journal = Search(None), Journal()
    watchers = Watchers(search, journal)

    for now_ms in range(0, 25_001, 1000):
        list(search.changed(MemoryEngine(), b"", b"", Ts(1), ts_of(WALL_MS + now_ms)))
        watchers.expire(now_ms)

    assert (watchers.search_ms, journal.take()) == (0, [])


def test_the_metric_counts_the_records_of_a_scan_for_expiring_values() -> None:
    cluster = Cluster()
    puts = tuple(kv.Mutation(kv.MutationOp.PUT, b"%d" % number, b"v", 60_000) for number in range(5))
    leader = cluster.leader()
    cluster.answer(cluster.send(leader, Kind.KV_ONE_PHASE, kv.OnePhaseRequest(FIRST_EPOCH, puts, cluster.timestamp())))

    scan = kv.ScanRequest(FIRST_EPOCH, b"", b"", 100, cluster.timestamp(), keys_only=True, expiring_only=True)
    cluster.answer(cluster.send(leader, Kind.KV_SCAN, scan))

    cluster.core(leader).metrics.stats()
    assert cluster.core(leader).host.meter.watch_searched == 5
