"""Follower reads go to a replica in the zone of the client, and requests avoid a zone that has fallen silent."""

import asyncio

import pytest

import nokv
from nokv.client.calls.attempt_timeout import ATTEMPT_S
from nokv.client.config import config_of
from nokv.client.routing.local_reads import AVOID_S, RELOAD_S, LocalReads
from nokv.client.routing.region_cache import RegionCache
from nokv.proto.control import RegionRoute
from nokv.proto.frame import Kind
from nokv.proto.ids import StoreId
from tests.client.fakes.fake_cluster import FakeCluster, Fault
from tests.client.fakes.simulation import Simulation
from tests.server.control.builders import labelled, region

ROUTE = RegionRoute(region(1, stores=(1, 2, 3, 4, 5), learners=(5,)), StoreId(1))


def reads_in(zone: str, labels: str) -> LocalReads:
    cache = RegionCache()
    cache.learn_labels(labelled(labels))
    return LocalReads(cache, zone)


def chosen(reads: LocalReads, now: float = 0.0) -> set[int]:
    return {reads.choose(ROUTE, number, now) for number in range(12)}


@pytest.mark.parametrize(
    ("zone", "labels", "stores"),
    [
        ("a", "a a a b a", {2, 3}),
        ("a", "a b b c a", {1}),
        ("a", "b b c c a", {5}),
        ("x", "a a b b c", {2, 3, 4}),
        ("", "a a b b c", {2, 3, 4, 5}),
    ],
)
def test_the_nearest_replica_is_asked(zone: str, labels: str, stores: set[int]) -> None:
    assert chosen(reads_in(zone, labels)) == stores


def test_a_store_that_has_not_answered_is_left_out_for_a_while() -> None:
    reads = reads_in("b", "a b c c c")
    reads.unanswered(StoreId(2), 100.0)
    assert chosen(reads, 101.0) == {3, 4}
    assert chosen(reads, 100.0 + AVOID_S) == {2}


def test_labels_are_loaded_again_now_and_then_if_the_zone_has_no_replica() -> None:
    reads = reads_in("b", "- - - - -")
    assert [reads.wants_labels(ROUTE, now) for now in (1.0, 2.0, 1.0 + RELOAD_S)] == [True, False, True]
    assert not reads_in("b", "a b c c c").wants_labels(ROUTE, 1.0)
    assert not reads_in("", "a b c c c").wants_labels(ROUTE, 1.0)


def test_the_zone_is_an_option_of_the_url_and_is_checked() -> None:
    assert config_of("nokv://host?zone=eu-1a", {}).zone == "eu-1a"
    with pytest.raises(nokv.UsageError, match="zone: 'a b' is not a label"):
        nokv.Client(zone="a b")


@pytest.mark.parametrize("has_failed", [True, False])
@pytest.mark.parametrize("has_labels", [True, False])
def test_one_timeout_turns_a_client_away_from_a_zone_or_node_unless_it_still_leads(
    has_failed: bool, has_labels: bool
) -> None:
    last_silent = 2 if has_labels else 1
    keys = [bytes([letter]) for letter in b"abcdefghijkl"]
    cluster = FakeCluster(store_count=6, cuts=tuple(keys[1:]), labels=labelled("a a b b c c") if has_labels else {})
    sim = Simulation(cluster)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"a", b"1")
            if has_failed:
                cluster.rule(lambda received: Fault.LOSE_REQUEST if received.store_id <= last_silent else None)
                for region_id in [id_ for id_, leader in cluster.leaders.items() if leader <= last_silent]:
                    cluster.set_leader(region_id, 5)
            else:
                cluster.fail_next(Kind.KV_GET, Fault.LOSE_REQUEST)
            began = asyncio.get_running_loop().time()
            await db.get(b"a")
            for key in keys:
                await db.put(key, b"2")
            assert asyncio.get_running_loop().time() - began < 2 * ATTEMPT_S

    sim.run(scenario())
