"""A worker reports how many clients read changes, and how far they are behind."""

from nokv.proto import kv
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts, physical_ms, ts_of
from nokv.proto.region import FIRST_EPOCH
from nokv.workers.metrics.watchers import CLIENT_KEPT_MS, LAG_KEPT_MS, Watchers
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
    watchers = Watchers()
    watchers.expire(0)
    watchers.note(b"Ca", request(ts_of(WALL_MS), 7000), LAG_KEPT_MS - 1)
    watchers.expire(LAG_KEPT_MS)
    watchers.note(b"Ca", request(ts_of(WALL_MS), 20), LAG_KEPT_MS + 1)
    watchers.expire(2 * LAG_KEPT_MS - 1)
    assert watchers.lag_ms == 7000
    watchers.expire(2 * LAG_KEPT_MS)
    assert watchers.lag_ms == 20


def test_a_watch_from_the_very_beginning_has_no_lag() -> None:
    watchers = Watchers()
    watchers.note(b"Ca", request(ts_of(WALL_MS), WALL_MS), 0)
    assert (len(watchers), watchers.lag_ms) == (1, 0)
