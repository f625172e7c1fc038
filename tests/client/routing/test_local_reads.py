"""Follower reads go to a replica in the zone of the client."""

import pytest

import nokv
from nokv.client.config import config_of
from nokv.client.routing.local_reads import AVOID_S, RELOAD_S, LocalReads
from nokv.client.routing.region_cache import RegionCache
from nokv.proto.control import RegionRoute
from nokv.proto.ids import StoreId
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
