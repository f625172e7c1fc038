"""A worker accepts the timestamps that its wall clock or the oracle's last grant makes plausible."""

from nokv.proto import kv
from nokv.proto.access import AccessPolicy
from nokv.proto.frame import Kind
from nokv.proto.ids import ts_of
from nokv.proto.region import FIRST_EPOCH
from nokv.workers.timestamps.oracle_clock import EXTRAPOLATED_MS_MAX, TOLERANCE_MS, OracleClock
from tests.server.workers.cluster import Cluster

WALL_MS = 1_000_000
HOUR_MS = 3_600_000


def test_the_wall_clock_counts_also_between_ticks() -> None:
    clock = OracleClock()
    clock.tick(WALL_MS, 5)
    assert not clock.is_ahead(ts_of(WALL_MS + 500 + TOLERANCE_MS), 505)
    assert clock.is_ahead(ts_of(WALL_MS + 501 + TOLERANCE_MS), 505)


def test_an_oracle_that_is_ahead_is_followed_for_a_limited_time_after_each_grant() -> None:
    clock = OracleClock()
    clock.tick(WALL_MS, 0)
    clock.granted(ts_of(WALL_MS + HOUR_MS), 0)
    assert not clock.is_ahead(ts_of(WALL_MS + HOUR_MS + 500), 500)
    assert clock.is_ahead(ts_of(WALL_MS + HOUR_MS + 2 * EXTRAPOLATED_MS_MAX), 9 * EXTRAPOLATED_MS_MAX)


def test_a_wall_clock_that_is_ahead_does_not_raise_the_estimate() -> None:
    clock = OracleClock()
    clock.granted(ts_of(WALL_MS), 0)
    clock.tick(WALL_MS + HOUR_MS, 0)
    assert [clock.time_ms(now_ms) - WALL_MS for now_ms in (0, 500, 90_000)] == [0, 500, 90_000]


def test_with_access_rights_a_lock_cannot_outlive_its_client_for_long() -> None:
    cluster = Cluster()
    leader, start_ts = cluster.leader(), cluster.timestamp()
    cluster.core(leader).users.policy = AccessPolicy(enabled=True)
    put = (kv.Mutation(kv.MutationOp.PUT, b"k", b"v"),)
    for ttl_ms, is_refused in ((3_600_000, True), (20_000, False)):
        prewrite = kv.PrewriteRequest(FIRST_EPOCH, put, b"k", start_ts, ttl_ms)
        heartbeat = kv.TxnHeartbeatRequest(FIRST_EPOCH, b"k", start_ts, ttl_ms)
        for kind, request in ((Kind.KV_PREWRITE, prewrite), (Kind.KV_TXN_HEARTBEAT, heartbeat)):
            assert cluster.answer(cluster.send(leader, kind, request)).refused == is_refused
