"""Fixed and automatic boundaries, with real worker cores on virtual time."""

import msgspec
import pytest

from nokv.proto.frame import Kind
from nokv.proto.ids import StoreId
from nokv.proto.region import Region
from nokv.proto.replication.region_changes import MergeRequest, SplitRequest
from nokv.region.split import with_fixed_start
from nokv.workers.state.stored_state import write_region
from tests.server.workers.cluster import Cluster, region
from tests.server.workers.regions import (
    LEFT,
    RIGHT,
    merged_region,
    region_at_leader,
    replica_on,
    replicas_agree,
    replicas_on,
    request_merge,
    request_split,
    split_regions,
)


def automatic(one: Region) -> Region:
    return msgspec.structs.replace(one, automatic_start=True)


def cluster_of(*regions: Region) -> Cluster:
    cluster = Cluster(*regions)
    for one in regions:
        cluster.leader(one.id)
    return cluster


def with_automatic_boundary() -> Cluster:
    """Two regions with an automatic boundary at "m"."""
    return cluster_of(region(1, b"", b"m"), automatic(region(2, b"m", b"")))


def split_right(cluster: Cluster, *keys: bytes, **fields: bool) -> tuple[Region, ...]:
    request = SplitRequest(region_at_leader(cluster, RIGHT).epoch, keys, **fields)
    token = cluster.send(cluster.leader(RIGHT), Kind.SPLIT_REGION, request, region_id=RIGHT)
    return split_regions(cluster.answer(token))


def boundaries(cluster: Cluster) -> dict[bytes, str]:
    """The boundaries, once all stores agree about them."""
    cluster.until(lambda: replicas_agree(cluster))
    regions = [replica.region for replica in replicas_on(cluster, 1)]
    return {one.start: "automatic" if one.automatic_start else "fixed" for one in regions if one.start}


def drop_the_field(cluster: Cluster, store_id: int, region_id: int) -> None:
    """Change a replica as an earlier version does when it writes the description."""
    replica = replica_on(cluster, store_id, region_id)
    assert replica is not None
    replica.machine.region = with_fixed_start(replica.region)
    write_region(cluster.stores[StoreId(store_id)].engine, replica.region)


def test_a_scheduler_creates_automatic_boundaries_and_an_operator_fixed_boundaries() -> None:
    cluster = with_automatic_boundary()
    split_right(cluster, b"x")
    split_right(cluster, b"m", b"p", b"s", automatic=True)
    assert boundaries(cluster) == {b"m": "automatic", b"p": "automatic", b"s": "automatic", b"x": "fixed"}


@pytest.mark.parametrize("keys", [(b"m",), (b"m", b"x")])
def test_a_split_at_an_automatic_boundary_makes_it_fixed(keys: tuple[bytes, ...]) -> None:
    cluster = with_automatic_boundary()
    before = region_at_leader(cluster, RIGHT)
    parts = split_right(cluster, *keys)
    assert tuple(part.start for part in parts) == keys
    assert parts[0].epoch > before.epoch
    assert boundaries(cluster) == dict.fromkeys(keys, "fixed")
    assert split_right(cluster, b"m") == parts[:1]


def test_the_boundary_of_a_hibernating_region_becomes_fixed_within_a_few_round_trips() -> None:
    cluster = with_automatic_boundary()
    cluster.until(lambda: all(replica.hibernating for replica in replicas_on(cluster, 1)), within_ms=60_000)
    began_ms = cluster.now_ms
    split_right(cluster, b"m")
    assert cluster.now_ms - began_ms < 25
    assert boundaries(cluster) == {b"m": "fixed"}


def test_a_scheduler_does_not_make_a_fixed_boundary_automatic() -> None:
    cluster = cluster_of(region(1, b"", b"m"), region(2, b"m", b""))
    split_right(cluster, b"m", b"x", automatic=True)
    assert boundaries(cluster) == {b"m": "fixed", b"x": "automatic"}


def test_the_kinds_of_boundaries_survive_a_crash_of_all_stores() -> None:
    cluster = with_automatic_boundary()
    split_right(cluster, b"x", automatic=True)
    split_right(cluster, b"m")
    expected = boundaries(cluster)
    for store_id in cluster.stores:
        cluster.crash(store_id, tear=False)
    for store_id in cluster.stores:
        cluster.restart(store_id)
    cluster.until(lambda: all(len(replicas_on(cluster, store_id)) == 3 for store_id in cluster.stores))
    assert boundaries(cluster) == expected == {b"m": "fixed", b"x": "automatic"}


@pytest.mark.parametrize(("source", "target"), [(2, 3), (3, 2)])
@pytest.mark.parametrize("outer", ["fixed", "automatic"])
def test_a_merge_keeps_the_kind_of_the_outer_boundary(source: int, target: int, outer: str) -> None:
    middle, last = region(2, b"h", b"p"), region(3, b"p", b"")
    others = (automatic(middle), last) if outer == "automatic" else (middle, automatic(last))
    cluster = cluster_of(region(1, b"", b"h"), *others)
    merged_region(cluster.answer(request_merge(cluster, source, target)))
    assert boundaries(cluster) == {b"h": outer}


@pytest.mark.parametrize(("source", "target"), [(LEFT, RIGHT), (RIGHT, LEFT)])
@pytest.mark.parametrize("head_start_ms", range(0, 12, 2))
def test_a_merge_does_not_remove_a_boundary_that_became_fixed_meanwhile(
    source: int, target: int, head_start_ms: int
) -> None:
    cluster = with_automatic_boundary()
    right, leader = region_at_leader(cluster, RIGHT), cluster.leader(RIGHT)
    merge = request_merge(cluster, source, target)
    cluster.run(head_start_ms)
    is_fixed = not cluster.answer(request_split(cluster, leader, b"m", region=right)).refused
    assert cluster.answer(merge).refused == is_fixed
    assert boundaries(cluster) == ({b"m": "fixed"} if is_fixed else {})


def test_a_merge_that_was_planned_before_the_boundary_became_fixed_is_refused() -> None:
    cluster = with_automatic_boundary()
    planned = MergeRequest(region_at_leader(cluster, LEFT).epoch, RIGHT, region_at_leader(cluster, RIGHT).epoch)
    split_right(cluster, b"m")
    assert cluster.answer(cluster.send(cluster.leader(LEFT), Kind.MERGE_REGION, planned, region_id=LEFT)).refused


@pytest.mark.parametrize("store_id", [1, 2])
def test_regions_are_merged_although_one_replica_has_lost_the_field(store_id: int) -> None:
    cluster = with_automatic_boundary()
    drop_the_field(cluster, store_id, RIGHT)
    merged_region(cluster.answer(request_merge(cluster, RIGHT, LEFT)))
    assert boundaries(cluster) == {}


def test_a_boundary_becomes_fixed_on_all_replicas_although_the_leader_has_lost_the_field() -> None:
    cluster = with_automatic_boundary()
    drop_the_field(cluster, cluster.leader(RIGHT), RIGHT)
    split_right(cluster, b"m", automatic_start=True)
    assert boundaries(cluster) == {b"m": "fixed"}
