"""A repair is stalled only if no scheduler can add a voter, and the obstacle does not end by itself."""

import pytest
from msgspec.structs import replace

from nokv.config import MIB, ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, StoreView
from nokv.control.schedulers import SCHEDULERS
from nokv.control.schedulers.stalled_repairs import stalled_repairs
from nokv.control.work import finish
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.placement.repairs import RepairNeeds
from nokv.proto.placement.scheduling import UNKNOWN_BYTES
from tests.server.control.builders import region

GIB = 1024 * MIB
NO_ROOM = {"free_bytes": 100 * MIB, "kept_bytes": 50 * MIB}


def is_stalled(
    fields: dict[str, object], *, stores: int = 3, off: tuple[str, ...] = (), sizes: tuple[int, ...] = (GIB,)
) -> bool:
    """Whether the repair of store 1, which has `fields`, is stalled. Stores 2 and 3 have regions of these sizes."""
    regions = {
        RegionId(id_): RegionView(region(id_, stores=(2, 3)), StoreId(2), expected_bytes=size)
        for id_, size in enumerate(sizes, start=1)
    }
    views = {StoreId(id_): StoreView(StoreId(id_), 0) for id_ in range(1, stores + 1)}
    views[StoreId(1)] = replace(views[StoreId(1)], repairs=RepairNeeds(wanted=tuple(regions)), **fields)
    enabled = {name: name not in off for name in SCHEDULERS}
    return finish(stalled_repairs(ClusterView(views, regions), ScheduleSection(), enabled)) == (1,)


@pytest.mark.parametrize(
    "fields", [NO_ROOM, {"leaving": True}, {"copy_timeout_age_ms": 0}, {"free_bytes": 9 * GIB, "allowed_bytes": MIB}]
)
def test_a_store_that_takes_no_replica_stalls_its_repair_unless_another_store_takes_it(fields) -> None:
    assert is_stalled(fields)
    assert not is_stalled(fields, stores=4)


@pytest.mark.parametrize("fields", [{}, {"age_ms": 60_000}, {"seen": False}, {"disk_full": True, **NO_ROOM}])
def test_a_fault_for_which_wait_ready_waits_anyway_stalls_no_repair(fields) -> None:
    assert not is_stalled(fields)


@pytest.mark.parametrize("size", [MIB, UNKNOWN_BYTES])
def test_a_repair_proceeds_while_one_region_may_fit(size: int) -> None:
    assert not is_stalled(NO_ROOM, sizes=(GIB, size))


def test_a_repair_is_stalled_only_if_both_schedulers_are_off() -> None:
    assert is_stalled({}, off=("repair", "add-replicas"))
    assert not is_stalled({}, off=("repair",))
    assert not is_stalled({}, off=("add-replicas",))
