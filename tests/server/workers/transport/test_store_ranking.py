"""A commit waits for the fastest majority, whatever the numbers of its stores."""

from itertools import combinations
from random import Random
from statistics import median

import pytest

from nokv.proto.ids import LogIndex, PeerId, RegionId, StoreId, Term
from nokv.proto.raft import Entry, Message, MessageType
from nokv.workers.base.meter import Meter
from nokv.workers.transport.store_ranking import SAMPLES_MAX, UNANSWERED_US, StoreRanking
from tests.server.workers.cluster import Cluster, region

FAST_MS = 10
"""More than a put takes with fast followers, and less than with a slow one."""


def put_ms(cluster: Cluster, puts: int = 25, key: bytes = b"a", region_id: int = 1) -> float:
    """Write once in each tick. Returns the median duration of the last five puts."""
    times = []
    for _ in range(puts):
        began_ms = cluster.now_ms
        assert not cluster.answer(cluster.put(1, key, b"v", region_id=region_id)).refused
        times.append(cluster.now_ms - began_ms)
        cluster.run(100 - times[-1] % 100)
    return median(times[-5:])


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["distance_ms", "slow_ms"])
@pytest.mark.parametrize("stores", [3, 5])
def test_a_commit_does_not_wait_for_whichever_minority_is_slow(stores: int, cause: str) -> None:
    cluster = Cluster(stores=stores)
    assert cluster.leader() == 1
    for slow in combinations(range(2, stores + 1), stores // 2):
        for store in cluster.stores.values():
            setattr(store, cause, 15 if store.store_id in slow else 0)
        assert put_ms(cluster) < FAST_MS, slow


@pytest.mark.slow
@pytest.mark.parametrize(("near", "far"), [(2, 3), (3, 2)])
def test_the_near_follower_is_preferred_again_after_its_restart(near: int, far: int) -> None:
    cluster = Cluster()
    cluster.stores[StoreId(far)].distance_ms = 15
    assert cluster.leader() == 1
    assert put_ms(cluster) < FAST_MS
    cluster.kill(near)
    assert 30 <= put_ms(cluster, 100) < 30 + FAST_MS
    cluster.restart(near)
    assert put_ms(cluster) < FAST_MS


def test_a_region_uses_what_another_region_has_measured() -> None:
    cluster = Cluster(region(1, b"", b"m"), region(2, b"m", b""))
    cluster.stores[StoreId(2)].distance_ms = 15
    assert cluster.leader(1) == cluster.leader(2) == 1
    put_ms(cluster)
    assert put_ms(cluster, 5, b"z", region_id=2) < FAST_MS


def preferred_after_tick(ranking: StoreRanking, meter: Meter, round_trips_us: dict[int, int]) -> int:
    append = Message(MessageType.APP, PeerId(2), PeerId(1), Term(1), entries=(Entry(Term(1), LogIndex(7)),))
    response = Message(MessageType.APP_RESP, PeerId(1), PeerId(2), Term(1), index=LogIndex(7))
    for store_id, took_us in round_trips_us.items():
        ranking.sent(StoreId(store_id), RegionId(1), append)
        meter.now_us += took_us
        if took_us < UNANSWERED_US:
            ranking.acknowledged(StoreId(store_id), RegionId(1), response)
    ranking.tick()
    return min(region().peers, key=ranking.rank).store_id


@pytest.mark.parametrize("sync_us", [300, 20_000])
def test_an_equal_store_does_not_replace_the_preferred_one_that_waits_for_earlier_syncs(sync_us: int) -> None:
    meter = Meter()
    ranking = StoreRanking(meter, StoreId(1))
    rng = Random(1)
    for tick in range(2000):
        preferred_us = sync_us if tick % 10 == 0 else rng.randint(sync_us, 2 * sync_us)
        pause_us = 80_000 if tick % 50 > 47 else 0
        assert preferred_after_tick(ranking, meter, {2: preferred_us + pause_us, 3: sync_us}) == 2


def test_a_store_that_does_not_answer_loses_its_place() -> None:
    meter = Meter()
    ranking = StoreRanking(meter, StoreId(1))
    preferred = [preferred_after_tick(ranking, meter, {2: UNANSWERED_US, 3: 30_000}) for _ in range(SAMPLES_MAX)]
    assert (preferred[0], preferred[-1]) == (2, 3)
