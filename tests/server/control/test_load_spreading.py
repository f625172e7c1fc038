"""The default schedulers together, on model clusters: they spread load with few regions, rest, and merge again."""

from collections import Counter

import pytest
from msgspec.structs import replace

from nokv.config import MIB, ScheduleSection
from nokv.control.cluster_view import StoreView
from nokv.control.execution.operations import Operation, OperationPlan
from nokv.control.execution.steps import MoveToWorker, Replace, Step, TransferLeader, request_for, step_fault
from nokv.control.observations.load_history import LoadHistory
from nokv.control.schedulers import SCHEDULERS
from nokv.control.schedulers.splits import split_by_load
from nokv.control.work import finish
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.placement.scheduling import OperationKind, RegionLoad
from nokv.proto.region import PeerRole
from tests.server.control.model import CORE, Model

DEFAULTS = [name for name in SCHEDULERS if SCHEDULERS[name].is_on(ScheduleSection())]


def run(model: Model, seconds: int, *, rest: int = 0, **settings: object) -> list[Operation]:
    """Run the default schedulers. They must plan nothing in the last `rest` seconds."""
    section = ScheduleSection(**settings)  # type: ignore[arg-type]
    ended, last = model.run([name for name in DEFAULTS if SCHEDULERS[name].is_on(section)], section, ticks=seconds)
    assert last <= seconds - rest, f"still at work after {last} s: {ended[-1].plan}"
    return ended


def costs(model: Model) -> list[float]:
    """The CPUs of all workers, in ascending order."""
    return sorted(cost / 1e6 for store in model.view().stores.values() for cost in store.worker_costs.values())


def node(workers: int = 4) -> Model:
    return Model(1, stores=1, regions=1, replicas=1, workers=workers)


def test_a_saturated_node_gets_one_region_for_each_worker() -> None:
    model = node(8)
    model.spots = [(0.0, 1.0, 6.4 * CORE)]
    run(model, 120, rest=40)
    assert costs(model) == pytest.approx([0.8] * 8)
    assert len(model.regions) == 8


def test_a_pending_move_outdates_the_loads_of_its_source_and_target_but_not_those_of_other_nodes() -> None:
    model = Model(1, stores=3, regions=1, replicas=3, workers=2)
    model.spots = [(0.0, 1.0, CORE)]
    view = model.view()
    (load,) = view.stores[StoreId(2)].loads.values()
    move = MoveToWorker(StoreId(2), WorkerId(1 - load.worker_id))
    plan = OperationPlan(OperationKind.MOVE_WORKER, load.region_id, (move,), "balance-workers", "")

    annotated = finish(LoadHistory(lambda: [plan]).annotate(view, ScheduleSection(), 1000))

    assert annotated.unmeasured == {(2, 0), (2, 1)}


def test_a_load_uses_no_more_workers_than_it_keeps_busy() -> None:
    model = node(8)
    model.spots = [(0.0, 1.0, 0.36 * CORE)]
    run(model, 90, rest=60)
    assert costs(model) == pytest.approx([0.0] * 6 + [0.18] * 2)


@pytest.mark.parametrize(
    ("stores", "workers", "spot"),
    [
        pytest.param(1, 4, (0.0, 1.0, 0.15 * CORE), id="the worker is not busy"),
        pytest.param(1, 1, (0.0, 1.0, CORE), id="there is no other worker"),
        pytest.param(1, 4, (0.3, 0.3 + 1e-15, CORE), id="one key"),
        pytest.param(3, 1, (0.0, 1.0, 0.5 * CORE), id="only followers have room"),
    ],
)
def test_nothing_is_split_without_a_gain(stores: int, workers: int, spot: tuple[float, float, float]) -> None:
    model = Model(1, stores=stores, regions=1, replicas=stores, workers=workers)
    model.spots = [spot]
    assert run(model, 60) == []


@pytest.mark.parametrize(
    ("start", "key", "cores", "splits"),
    [
        (b"", b"_table/t/", 0.5, 1),
        (b"", b"_table/t/r/5", 0.5, 0),
        (b"_table/t/", b"_table/t/r/5", 0.5, 0),
        (b"_table/t/i/", b"_table/t/r/5", 0.5, 1),
        (b"", b"_table/t/r/5", 0.7, 1),
        (b"", b"q:job:", 1.0, 0),
        (b"q:intake:", b"q:job:", 1.0, 0),
        (b"_table/t/r/\x12", b"_table/t/r/\x12\x21", 0.5, 0),
        (b"_table/t/r/\x12", b"_table/t/r/\x12\x21", 0.7, 1),
        (b"_table/t/r/\x12\x20", b"_table/t/r/\x12\x21", 0.5, 1),
        (b"", b"lock\0nokv:fence", 0.8, 0),
        (b"", b"lock\0nokv:fence", 1.0, 1),
    ],
)
def test_the_first_cut_of_a_structure_needs_a_busier_worker(
    start: bytes, key: bytes, cores: float, splits: int
) -> None:
    model, history, settings = node(), LoadHistory(), ScheduleSection()
    model.spots = [(0.0, 1.0, cores * CORE)]
    ((id_, region),) = model.view().regions.items()
    assert region.load is not None
    load = replace(region.load, load_key=key)
    region = replace(region, description=replace(region.description, start=start), load=load)
    for now_ms in range(1000, 20_000, 1000):
        view = finish(history.annotate(replace(model.view(), regions={id_: region}), settings, now_ms))
    assert len(finish(split_by_load(view, settings))) == splits


def test_a_short_peak_changes_nothing() -> None:
    model = node()
    model.spots = [(0.0, 1.0, CORE)]
    assert run(model, 9) == []


def test_a_saturated_leader_shares_its_load_with_its_followers() -> None:
    model = Model(1, stores=3, regions=1, replicas=3)
    model.spots = [(0.0, 1.0, CORE)]
    run(model, 120, rest=60)
    assert max(costs(model)) <= 0.72
    assert len(model.regions) <= 3


def test_leaders_stay_if_no_scheduler_may_move_them() -> None:
    model = Model(1, stores=3, regions=6, replicas=3, workers=2)
    model.leaders = dict.fromkeys(model.regions, StoreId(1))
    model.spots = [(0.0, 1.0, 2 * CORE)]
    done = run(model, 120, rest=30, spread_leaders=False)
    assert set(model.leaders.values()) == {1}
    assert {one.plan.kind for one in done} == {OperationKind.MOVE_WORKER}


def test_a_worker_with_very_many_regions_is_relieved() -> None:
    """No single replica has a noticeable share of its load."""
    model = Model(1, stores=1, regions=80, replicas=1, workers=2)
    model.spots = [(0.0, 1.0, CORE)]
    run(model, 90, rest=20, merge_small=False)
    assert max(costs(model)) <= 0.6


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(8))
def test_a_noisy_load_is_spread_over_nodes_and_workers_and_regions_merge_afterwards(seed: int) -> None:
    stores, workers = (4, 2) if seed == 0 else (5, 8)
    model = Model(seed, stores=stores, regions=1, replicas=3, workers=workers)
    cores = 0.3 * stores * workers
    model.spots = (
        [(0.0, 1.0, cores * CORE)] if seed % 2 else [(0.0, 1.0, cores * CORE / 2), (0.6, 0.61, cores * CORE / 2)]
    )
    model.bytes_total, model.noise = 50.0 * MIB, 0.03
    run(model, 200 if seed == 0 else 600, rest=60 if seed == 0 else 200)
    assert max(costs(model)) <= 1.3 * sum(costs(model)) / (stores * workers)
    assert len(model.regions) <= 2 * stores * workers
    model.spots, model.noise = [], 0.0
    run(model, 400)
    assert len(model.regions) == 1


def test_a_pause_in_the_load_merges_nothing() -> None:
    model = node()
    model.spots = [(0.0, 1.0, 3 * CORE)]
    run(model, 80)
    model.spots = []
    assert run(model, 40) == []


def test_a_pause_between_two_writes_moves_no_follower_to_a_busy_node() -> None:
    model, history, settings = Model(1, stores=3, regions=12, replicas=3), LoadHistory(), ScheduleSection()
    model.spots = [(0.0, 1.0, CORE)]
    busy = model.view()
    hot_key = RegionLoad(RegionId(99), WorkerId(0), 1e6, leads=True)
    other = replace(busy.stores[StoreId(1)], id=StoreId(4), loads={hot_key.region_id: hot_key})
    busy = replace(busy, stores={**busy.stores, other.id: other})

    def without_writes(store: StoreView) -> StoreView:
        loads = {id_: load if load.leads else replace(load, cost_us_per_s=0.0) for id_, load in store.loads.items()}
        return replace(store, loads=loads)

    paused = replace(busy, stores={id_: without_writes(store) for id_, store in busy.stores.items()})

    plans = [
        finish(SCHEDULERS["balance-replicas"].plan(finish(history.annotate(view, settings, now_ms)), settings))
        for now_ms, view in ((0, busy), (10_000, paused), (300_000, paused))
    ]

    assert [bool(planned) for planned in plans] == [False, False, True]


def test_fixed_boundaries_stay_unless_the_operator_allows_their_removal() -> None:
    model = Model(1, stores=3, regions=4, replicas=3)
    model.regions = {id_: replace(region, automatic_start=id_ == 3) for id_, region in model.regions.items()}
    run(model, 30)
    assert len(model.regions) == 3
    run(model, 30, merge_fixed=True)
    assert len(model.regions) == 1


def test_single_replicas_stay_while_nodes_join_that_will_replicate_them() -> None:
    """A move would be wasted, and the region would wait for its replicas once more."""
    model = Model(1, stores=1, regions=8, replicas=1)
    model.bytes_total = 1600.0 * MIB
    model.stores[StoreId(2)] = replace(model.stores[StoreId(1)], id=StoreId(2))
    assert run(model, 20) == []
    model.stores[StoreId(3)] = replace(model.stores[StoreId(1)], id=StoreId(3))
    assert OperationKind.REPLACE_PEER not in {one.plan.kind for one in run(model, 60)}


@pytest.mark.parametrize(("free_gib", "cores"), [(0, 0.0), (0, 1.0), (3, 0.0)])
def test_moves_between_workers_leave_disk_space(free_gib: int, cores: float) -> None:
    model = Model(1, stores=1, regions=16, replicas=1, workers=4)
    model.bytes_total, model.spots = 3000.0 * MIB, [(0.0, 1.0, cores * CORE)]
    model.stores[StoreId(1)] = replace(model.stores[StoreId(1)], free_bytes=free_gib << 30)
    assert run(model, 30) == []


def test_no_healthy_replica_is_replaced_while_another_one_is_silent() -> None:
    model = Model(1, stores=3, regions=8, replicas=3)
    model.leaders = dict.fromkeys(model.regions, StoreId(1))
    model.bytes_total, model.spots = 1600.0 * MIB, [(0.0, 1.0, CORE)]
    model.stores[StoreId(4)] = replace(model.stores[StoreId(1)], id=StoreId(4))
    model.stores[StoreId(3)] = replace(model.stores[StoreId(3)], age_ms=60_000)
    assert OperationKind.REPLACE_PEER not in {one.plan.kind for one in run(model, 60)}
    view = model.view()
    assert "store 3 sends no heartbeats" in request_for(Replace(StoreId(4), StoreId(2)), view.regions[1], view)


@pytest.mark.parametrize("step", [TransferLeader(StoreId(3)), MoveToWorker(StoreId(3), WorkerId(1))])
def test_a_step_on_a_silent_store_is_given_up(step: Step) -> None:
    """Its region would stay busy, and the workers of that region would not be relieved."""
    model = Model(1, stores=3, regions=1, replicas=3, workers=2)
    assert step_fault(step, RegionId(1), model.view()) == ""
    model.stores[StoreId(3)] = replace(model.stores[StoreId(3)], age_ms=60_000)
    assert step_fault(step, RegionId(1), model.view()) == "store 3 sends no heartbeats"


def test_nothing_is_split_by_load_if_no_scheduler_moves_the_parts() -> None:
    model = node()
    model.spots = [(0.0, 1.0, CORE)]
    assert run(model, 60, balance_workers=False) == []


def test_a_hot_key_does_not_keep_other_data_on_its_worker() -> None:
    model = Model(1, stores=1, regions=16, replicas=1, workers=4)
    model.bytes_total, model.spots = 3000.0 * MIB, [(0.3, 0.3 + 1e-15, CORE / 2)]
    run(model, 120, rest=60)
    assert max(Counter(model.workers.values()).values()) <= 5


def test_a_large_region_with_a_permanent_learner_is_split() -> None:
    model = Model(1, stores=4, regions=1, replicas=4)
    (region,) = model.regions.values()
    follower = next(peer for peer in region.peers if peer.store_id != model.leaders[region.id])
    peers = tuple(replace(peer, role=PeerRole.LEARNER) if peer is follower else peer for peer in region.peers)
    model.regions[region.id], model.bytes_total = replace(region, peers=peers), 2000.0 * MIB
    view = model.view()
    view = view.with_changed_region(replace(view.regions[region.id], epoch_age_ms=0))
    assert len(finish(SCHEDULERS["split-by-size"].plan(view, ScheduleSection()))) == 1


def test_data_is_spread_over_idle_workers() -> None:
    model = node()
    model.bytes_total = 3000.0 * MIB
    done = run(model, 120, rest=60)
    assert Counter(model.workers[id_, StoreId(1)] for id_ in model.regions) == dict.fromkeys(range(4), 4)
    assert sum(one.plan.kind is OperationKind.MOVE_WORKER for one in done) <= 12


@pytest.mark.parametrize("missing", ["", "worker", "size"])
def test_no_data_moves_to_a_worker_whose_data_are_unknown(missing: str) -> None:
    model = Model(1, stores=1, regions=4, replicas=1, workers=2)
    model.bytes_total = 1000.0 * MIB
    model.workers = dict.fromkeys(model.workers, WorkerId(0))
    view = model.view()
    if missing == "worker":
        view = replace(view, stores={id_: replace(store, up_ms=0) for id_, store in view.stores.items()})
    elif missing == "size":
        view = view.with_changed_region(replace(next(iter(view.regions.values())), load=None))

    assert bool(finish(SCHEDULERS["balance-workers"].plan(view, ScheduleSection()))) == (not missing)


@pytest.mark.slow
@pytest.mark.parametrize("cores", [0.0, 0.1, 2.0])
@pytest.mark.parametrize("regions", [12, 13, 16])
def test_a_node_that_joins_gets_its_share_under_any_load(regions: int, cores: float) -> None:
    model = Model(regions, stores=3, regions=regions, replicas=3, workers=2)
    model.bytes_total, model.spots = 3000.0 * MIB, [(0.0, 1.0, cores * CORE)]
    model.stores[StoreId(4)] = replace(model.stores[StoreId(1)], id=StoreId(4))
    run(model, 240, rest=60)
    held = finish(model.view().replica_bytes()).values()
    assert max(held) <= 1.3 * min(held)
