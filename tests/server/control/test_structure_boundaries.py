"""The schedulers keep partitions, queues and whole tables in one region, and give a hot partition its own."""

from itertools import pairwise

import pytest
from msgspec.structs import replace

from nokv.config import MIB, ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, StoreView, Worker
from nokv.control.execution.steps import SplitAt
from nokv.control.schedulers import needs_attention
from nokv.control.schedulers.merges import merge_small
from nokv.control.schedulers.splits import split_by_load, split_by_size
from nokv.control.work import finish
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.placement.scheduling import RegionLoad
from nokv.region.structures import Structure, StructureKind
from nokv.tables.values import encode
from tests.server.control.builders import region

STORE, SETTINGS = StoreId(1), ScheduleSection()
SHOP = b"_table/t/r/" + encode(("acme",))
ORDER, JOB = SHOP + encode((5,)), b"q:job:0123456789abcdef"
IDLE = RegionLoad(RegionId(0), WorkerId(0), leads=True, size_bytes=MIB)
BUSY = replace(IDLE, cost_us_per_s=1e6, writes_per_s=5000, multi_key_percent=100)


def view_of(*loads: RegionLoad, boundaries: tuple[bytes, ...] = (b"", b""), automatic: bool = True) -> ClusterView:
    """A node with two workers, whose first worker has all regions."""
    regions, numbered = {}, {}
    for number, (load, (start, end)) in enumerate(zip(loads, pairwise(boundaries), strict=True), start=1):
        id_ = RegionId(number)
        numbered[id_] = replace(load, region_id=id_)
        description = replace(region(id_, start, end, stores=(1,)), automatic_start=automatic)
        regions[id_] = RegionView(description, STORE, 0, 0, load=numbered[id_], peak_us_per_s=load.cost_us_per_s)
    stores = {STORE: StoreView(STORE, 0, 2, loads=numbered)}
    return ClusterView(stores, regions, overloaded=frozenset([Worker(STORE, WorkerId(0))]))


def sized(key: bytes, stored_mib: int, live_mib: int | None, keys: int = 0) -> RegionLoad:
    live = None if live_mib is None else (live_mib * MIB, keys)
    return replace(IDLE, size_bytes=stored_mib * MIB, keys=keys, middle_key=key, live=live)


@pytest.mark.parametrize(
    ("load", "is_split"),
    [
        pytest.param(sized(b"user:5", 300, None), True, id="plain keys"),
        pytest.param(sized(SHOP, 300, None), True, id="a part of a table"),
        pytest.param(sized(SHOP, 1000, 1000), False, id="a whole table"),
        pytest.param(sized(SHOP, 200, 200, keys=3_000_000), False, id="a million small partitions"),
        pytest.param(sized(ORDER, 1000, 1000, keys=15_000_000), False, id="a large partition"),
        pytest.param(sized(ORDER, 1100, 1100), True, id="a partition above the limit"),
        pytest.param(sized(ORDER, 900, 900, keys=17_000_000), True, id="a partition with too many keys"),
        pytest.param(sized(JOB, 20_000, 40), False, id="a queue without a backlog"),
        pytest.param(sized(JOB, 20_000, 1100), True, id="a queue with a backlog"),
        pytest.param(sized(b"q:job;", 20_000, 100), False, id="a queue with small neighbours"),
        pytest.param(sized(b"q:job;", 20_000, 300), True, id="a queue with large neighbours"),
    ],
)
def test_a_structure_is_cut_only_if_its_live_data_exceed_its_limit(load: RegionLoad, is_split: bool) -> None:
    assert len(finish(split_by_size(view_of(load), SETTINGS))) == needs_attention([load], SETTINGS) == is_split


def test_the_parts_of_a_table_are_not_split_by_size_while_they_may_be_joined_again() -> None:
    table = Structure(StructureKind.TABLE, b"_table/t/", b"_table/t0")
    view = replace(view_of(sized(SHOP, 400, None)), on_trial=frozenset([table]))
    assert finish(split_by_size(view, SETTINGS)) == []


@pytest.mark.parametrize(("multi_partition_percent", "splits"), [(0, 1), (100, 0)])
def test_a_boundary_between_partitions_adds_no_cost_to_local_calls(multi_partition_percent: int, splits: int) -> None:
    load = replace(BUSY, load_key=SHOP, multi_partition_percent=multi_partition_percent)
    assert len(finish(split_by_load(view_of(load), SETTINGS))) == splits


@pytest.mark.parametrize("load_key", [ORDER, SHOP, b""])
@pytest.mark.parametrize(("start", "keys"), [(b"", (SHOP, SHOP + b"\x80")), (SHOP, (SHOP + b"\x80",))])
def test_a_hot_partition_gets_its_own_region(load_key: bytes, start: bytes, keys: tuple[bytes, ...]) -> None:
    load = replace(BUSY, load_key=load_key, hot_partition=SHOP, multi_partition_percent=0)
    (plan,) = finish(split_by_load(view_of(load, boundaries=(start, b"")), SETTINGS))
    assert plan.steps == (SplitAt(keys),)


def test_the_first_cut_inside_a_partition_needs_room_for_its_cost() -> None:
    load = replace(BUSY, load_key=ORDER, multi_partition_percent=0)
    assert finish(split_by_load(view_of(load, boundaries=(SHOP, SHOP + b"\x80")), SETTINGS)) == []


@pytest.mark.parametrize(
    ("boundary", "automatic", "live_mib", "merges"),
    [(JOB, True, 250, 1), (JOB, True, 260, 0), (JOB, False, 1, 0), (b"q:claim:", True, 1, 0)],
)
def test_an_automatic_boundary_inside_a_queue_is_removed_under_load(
    boundary: bytes, automatic: bool, live_mib: int, merges: int
) -> None:
    load = replace(BUSY, size_bytes=5000 * MIB, live=(live_mib * MIB, 1000))
    view = view_of(load, load, boundaries=(b"", boundary, b""), automatic=automatic)
    assert len(finish(merge_small(view, SETTINGS))) == merges
