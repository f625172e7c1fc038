"""The table with the last heartbeat of each store and the last report about each region."""

import pytest
from msgspec.structs import replace

from nokv.control.replicated.directory import Directory
from nokv.control.stores.heartbeats import Heartbeats, RegionSeen
from nokv.proto.control import RegionRoute, StoreHeartbeat
from nokv.proto.ids import ClusterId, Incarnation, RegionId, StoreId
from nokv.proto.stats import NodeStatus, RouterStats
from nokv.proto.stores import StoreStart
from tests.server.control.builders import region, store

S1, S2 = StoreId(1), StoreId(2)
R1, R2, R3 = RegionId(1), RegionId(2), RegionId(3)


def heartbeat(store_id: int, *leads: int, incarnation: int = 1) -> StoreHeartbeat:
    node = NodeStatus(ClusterId(7), StoreId(store_id), "0", 0, 1, 1, (), RouterStats(), "follower", S1, 1, 0, 0, 0)
    routes = tuple(RegionRoute(region(r), StoreId(store_id)) for r in leads)
    return StoreHeartbeat(store(store_id), Incarnation(incarnation), routes, node)


def test_the_last_heartbeat_of_each_store_is_kept() -> None:
    heartbeats = Heartbeats()
    assert heartbeats.record(heartbeat(1, 1), 100)
    assert not heartbeats.record(heartbeat(1, 1, 2), 200)
    seen = heartbeats.store(S1)
    assert seen is not None
    assert seen.seen_ms == 200
    assert [route.region.id for route in seen.heartbeat.leads] == [1, 2]
    assert heartbeats.store(S2) is None


@pytest.mark.parametrize(
    ("incarnation", "tokens", "outdated"),
    [(1, (b"", b""), True), (2, (b"a", b"a"), True), (2, (b"a", b"b"), False), (2, (b"", b""), False)],
    ids=["same process", "same run", "other run", "unknown runs"],
)
def test_a_delayed_heartbeat_is_outdated_if_its_clock_is_that_of_the_last_one(incarnation, tokens, outdated) -> None:
    heartbeats = Heartbeats()
    heartbeats.record(replace(heartbeat(1), sent_us=2000, start=StoreStart(1, tokens[0])), 100)
    other = replace(heartbeat(1, incarnation=incarnation), start=StoreStart(1, tokens[1]))
    assert heartbeats.is_outdated(replace(other, sent_us=1000)) == outdated
    assert not heartbeats.is_outdated(replace(other, sent_us=3000))


def test_a_new_incarnation_counts_as_a_restart() -> None:
    heartbeats = Heartbeats()
    heartbeats.record(heartbeat(1), 100)
    assert heartbeats.record(heartbeat(1, incarnation=2), 200)
    assert not heartbeats.record(heartbeat(1, incarnation=2), 300)
    seen = heartbeats.store(S1)
    assert seen is not None
    assert seen.restarts == 1


def test_a_region_has_the_store_and_time_of_its_last_report() -> None:
    heartbeats = Heartbeats()
    heartbeats.record(heartbeat(1, 1, 2), 1_000)
    heartbeats.record(heartbeat(2, 2), 2_000)
    assert heartbeats.region(R1) == RegionSeen(S1, 1_000)
    assert heartbeats.region(R2) == RegionSeen(S2, 2_000)
    assert heartbeats.region(R3) is None


def test_regions_that_do_not_exist_any_more_are_forgotten() -> None:
    """Splits and merges create and remove regions for years, so the table would otherwise grow without limit."""
    heartbeats = Heartbeats()
    directory = Directory([region(1, b"", b"m"), region(2, b"m", b"")])
    heartbeats.record(heartbeat(1, 1, 2), 1_000)
    heartbeats.prune(directory)
    assert heartbeats.region(R1) is not None and heartbeats.region(R2) is not None
    directory.put(region(1, version=2))
    heartbeats.prune(directory)
    assert heartbeats.region(R1) is not None and heartbeats.region(R2) is None
