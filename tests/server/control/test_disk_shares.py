"""Replicas are placed by the space of the disks."""

import pytest
from msgspec.structs import replace

from nokv.config import MIB, ScheduleSection
from nokv.control.cluster_view import kept_bytes_of
from nokv.control.execution.steps import GiveVotes, RemovePeer, step_fault
from nokv.control.observations.disk_shares import LIMIT_MS, Overflows, with_byte_weights
from nokv.control.schedulers.common import has_room
from nokv.control.schedulers.repair import repair
from nokv.control.work import finish
from nokv.proto.ids import PeerId, RegionId, StoreId
from nokv.proto.region import Peer, PeerRole
from nokv.proto.stats import WorkerStats
from tests.server.control.model import Model

GIB = 1024 * MIB
FIRST = StoreId(1)
REGION = RegionId(1)


def model_of(*capacities_gib: int, regions: int = 40, seed: int = 1) -> Model:
    model = Model(seed, stores=len(capacities_gib), regions=regions, replicas=3)
    model.bytes_total = regions * 31.0 * MIB
    for store, size in zip(tuple(model.stores.values()), capacities_gib, strict=True):
        model.stores[store.id] = replace(store, capacity_bytes=size * GIB, free_bytes=size * GIB)
    model.stores = with_byte_weights(model.stores)
    return model


def balanced_counts(model: Model) -> list[int]:
    _ended, last_tick = model.run(["balance-replicas"], ScheduleSection(), ticks=100)
    assert last_tick < 70
    return [len(store.loads) for store in model.view().stores.values()]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_unequal_disks_get_shares_by_their_size(seed: int) -> None:
    assert balanced_counts(model_of(10, 10, 20, 40, seed=seed)) == pytest.approx([20, 20, 40, 40], abs=3)


def test_similar_disks_and_a_shared_file_system_get_equal_amounts() -> None:
    assert {store.byte_weight for store in model_of(85, 90, 100).stores.values()} == {1}
    shared = {id_: replace(one, free_bytes=GIB, byte_weight=1) for id_, one in model_of(1, 20, 20).stores.items()}
    assert with_byte_weights(shared) == shared


def test_replicas_leave_a_full_store() -> None:
    model = model_of(10, 10, 10, 10)
    model.stores[FIRST] = replace(model.stores[FIRST], disk_full=True)
    assert balanced_counts(model) == [0, 40, 40, 40]


def test_nothing_moves_if_all_disks_are_full() -> None:
    model = model_of(10, 10, 20, 40)
    model.stores = {id_: replace(store, disk_full=True) for id_, store in model.stores.items()}
    assert model.run(["balance-replicas", "repair"], ScheduleSection(), ticks=5) == ([], 0)


def test_the_needed_space_follows_from_the_size_of_the_region() -> None:
    view = model_of(1, 1, 1).view()
    kept_bytes = kept_bytes_of([WorkerStats(free_bytes_min=256 * MIB, free_bytes_resume=384 * MIB)])
    store = replace(view.stores[FIRST], free_bytes=590_000_000, kept_bytes=kept_bytes)
    region = view.regions[REGION]
    assert has_room(store, region)
    assert not has_room(store, replace(region, expected_bytes=100 * MIB))
    assert not has_room(store, replace(region, load=None))


def test_a_copy_that_has_filled_its_disk_is_given_up() -> None:
    model = model_of(10, 10, 10, 10, regions=1)
    region = model.regions[REGION]
    (spare,) = (store_id for store_id in model.stores if not region.peer_on(store_id))
    model.regions[REGION] = replace(region, peers=(*region.peers, Peer(PeerId(9), spare, PeerRole.LEARNER)))
    model.stores[spare] = replace(model.stores[spare], disk_full=True)
    view = model.view().with_changed_region(replace(model.view().regions[REGION], abandoned=(spare,)))
    assert "has become full" in step_fault(GiveVotes((spare,)), REGION, view)
    assert [plan.steps for plan in finish(repair(view, ScheduleSection(replicas=4)))] == [(RemovePeer(spare),)]


def test_a_store_that_overflows_repeatedly_waits_ever_longer_unless_the_data_or_the_disk_change() -> None:
    overflows = Overflows()
    view = model_of(10, 10, 10, regions=1).view()
    full = replace(view, stores={**view.stores, FIRST: replace(view.stores[FIRST], disk_full=True)})
    emptied = view.with_replica_moved(REGION, gone=FIRST, new=StoreId(0))
    copied_at = []
    for period in range(40):
        if has_room(
            finish(overflows.annotate(emptied, ScheduleSection(), period * LIMIT_MS)).stores[FIRST],
            view.regions[REGION],
        ):
            copied_at.append(period)
            finish(overflows.annotate(full, ScheduleSection(), period * LIMIT_MS))
    assert copied_at == [0, 1, 3, 6, 11, 20, 37]

    shrunk = replace(view.regions[REGION], load=None, expected_bytes=20 * MIB)
    assert has_room(finish(overflows.annotate(emptied, ScheduleSection(), 40 * LIMIT_MS)).stores[FIRST], shrunk)
    enlarged = replace(emptied, stores=model_of(20, 10, 10).stores)
    assert has_room(
        finish(overflows.annotate(enlarged, ScheduleSection(), 40 * LIMIT_MS)).stores[FIRST], view.regions[REGION]
    )
