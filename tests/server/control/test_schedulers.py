"""Schedulers on model clusters: each one reaches its goal in a limited time and then plans nothing more."""

from collections import Counter
from itertools import pairwise
from pathlib import Path

import msgspec
import pytest

from nokv.config import MIB, ScheduleSection
from nokv.control.cluster_view import ClusterView
from nokv.control.execution.operations import Operation, OperationPlan, OperationQueue
from nokv.control.execution.steps import (
    AddLearner,
    GiveVotes,
    RemovePeer,
    Replace,
    Step,
    TransferLeader,
    step_fault,
    view_after,
)
from nokv.control.schedulers import SCHEDULERS, configured_switches, with_switches
from nokv.control.schedulers.common import (
    COPIES_MAX,
    COPY_TIMEOUT_PAUSE_MS,
    LEARNER_STAYS_MS,
    settled_regions,
)
from nokv.control.schedulers.leader_balance import balance_leaders, limit_leaders, spread_leaders
from nokv.control.schedulers.repair import ABANDONED_MS
from nokv.control.work import finish
from nokv.proto.ids import PeerId, RegionId, StoreId, WorkerId
from nokv.proto.placement.repairs import RepairNeeds
from nokv.proto.placement.scheduling import OperationKind, OperationState
from nokv.proto.region import Peer, PeerRole
from nokv.proto.vitals import FRESH_MS
from nokv.testing.cluster import FIXED_LAYOUT
from tests.server.control.model import Model

SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (2, 3, 4))]
QUIET = 60


def settle(model: Model, *names: str, lost: float = 0.0, ticks: int = 400, **settings: object) -> list[Operation]:
    """Run schedulers until they come to rest. Returns the operations, except those that timed out because all their
    requests were lost. Fails if there are plans in the last QUIET ticks."""
    section = ScheduleSection(**settings)  # type: ignore[arg-type]
    ended, last = model.run(names, section, ticks=ticks, lost=lost)
    assert last <= ticks - QUIET, f"still at work in tick {last}: {ended[-1].plan}"
    return [one for one in ended if not (lost and one.state is OperationState.TIMED_OUT and not one.step_index)]


def leads(model: Model) -> Counter[StoreId]:
    return Counter(dict.fromkeys(model.stores, 0)) + Counter(model.leaders.values())


# ---- leaders --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", SEEDS)
def test_limit_leaders_moves_only_the_leaders_above_the_limit(seed: int) -> None:
    """Only the leaders above the limit move, to the stores with the fewest leaders."""
    model = Model(seed, stores=3, regions=6, replicas=3)
    model.leaders = dict.fromkeys(model.regions, StoreId(1))
    done = settle(model, "limit-leaders", max_leaders=2, lost=0.3 * (seed % 2))
    assert leads(model) == {1: 2, 2: 2, 3: 2}
    assert {one.plan.kind for one in done} == {OperationKind.TRANSFER_LEADER}
    assert len(done) == 4, "no transfer more than needed"


def test_without_a_limit_no_leader_moves() -> None:
    model = Model(1, stores=3, regions=6, replicas=3)
    model.leaders = dict.fromkeys(model.regions, StoreId(1))
    assert settle(model, "limit-leaders", max_leaders=0) == []


def test_an_impossible_limit_does_not_move_leaders_back_and_forth() -> None:
    model = Model(1, stores=3, regions=12, replicas=3)
    model.leaders = dict.fromkeys(model.regions, StoreId(1))
    done = settle(model, "limit-leaders", max_leaders=2)
    assert leads(model) == {1: 8, 2: 2, 3: 2}
    assert len(done) == 4


@pytest.mark.parametrize("seed", SEEDS)
def test_in_an_idle_cluster_stores_lead_equally_many_regions(seed: int) -> None:
    model = Model(seed, stores=3 + seed % 3, regions=24, replicas=3)
    before = leads(model)
    done = settle(model, "balance-leaders", lost=0.3 * (seed % 2))
    counts = [leads(model)[store] for store in model.stores]
    if len(model.stores) == 3:
        assert max(counts) - min(counts) <= 1
        assert len(done) == sum(max(0, before[store] - 8) for store in model.stores), "each transfer counts"
    assert max(counts) <= max(before.values())
    assert len({one.plan.region_id for one in done}) >= len(done) - 2, "few regions move twice"


def test_by_default_leaders_are_spread_by_number_however_busy_stores_are() -> None:
    model = Model(1, stores=3, regions=9, replicas=3)
    model.leaders = dict.fromkeys(model.regions, StoreId(1))
    model.spots = [(0.0, 1.0, 12_000.0)]
    settle(model, "spread-leaders")
    assert leads(model) == {1: 3, 2: 3, 3: 3}


def costs(model: Model) -> list[float]:
    return sorted(sum(load.cost_us_per_s for load in store.loads.values()) for store in model.view().stores.values())


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_in_a_busy_cluster_leaders_are_spread_by_cpu_time(seed: int) -> None:
    """The number of leaders is the wrong measure when some regions are busy."""
    model = Model(seed, stores=3, regions=12, replicas=3)
    for number, region_id in enumerate(model.regions):
        model.leaders[region_id] = StoreId(1 + number // 4)
    model.spots = [(0.0, 4 / 12, 12_000.0), (0.0, 1.0, 1_000.0)]  # one store leads all busy regions
    before = costs(model)
    assert before[2] > 1.8 * before[0]
    done = settle(model, "balance-leaders", lost=0.3 * (seed % 2))
    after = costs(model)
    assert after[2] < 1.25 * after[0]
    assert len(done) <= 8
    assert max(Counter(one.plan.region_id for one in done).values()) <= 2, "no leader moves back and forth"


def test_balance_leaders_respects_the_limit_of_leaders() -> None:
    """If the schedulers `balance-leaders` and `limit-leaders` disagreed, they would undo each other's work for ever."""
    model = Model(1, stores=3, regions=9, replicas=3)
    for number, region_id in enumerate(model.regions):
        model.leaders[region_id] = StoreId(1 + number // 3)
    model.spots = [(0.0, 3 / 9, 12_000.0), (0.0, 1.0, 1_000.0)]
    settle(model, "limit-leaders", "balance-leaders", max_leaders=3)
    assert max(leads(model).values()) <= 3


@pytest.mark.parametrize(
    ("heartbeat_ms", "age_ms", "moves"), [(1000, 2000, False), (5000, 5000, True), (100, 900, True)]
)
def test_a_store_gets_leaders_unless_its_heartbeat_is_overdue(heartbeat_ms: int, age_ms: int, moves: bool) -> None:
    model = Model(1, stores=3, regions=6, replicas=3)
    model.leaders = dict.fromkeys(model.regions, StoreId(1))
    view = model.view()
    stores = {
        id_: msgspec.structs.replace(store, heartbeat_ms=heartbeat_ms, age_ms=age_ms)
        for id_, store in view.stores.items()
    }

    assert bool(finish(spread_leaders(ClusterView(stores, view.regions), ScheduleSection()))) == moves


@pytest.mark.parametrize("scheduler", [limit_leaders, balance_leaders, spread_leaders])
def test_regions_without_a_recent_report_are_not_changed(scheduler: object) -> None:
    model = Model(1, stores=3, regions=6, replicas=3)
    model.leaders = dict.fromkeys(model.regions, StoreId(1))
    settings = ScheduleSection(max_leaders=1)
    view = model.view()
    assert finish(SCHEDULERS["limit-leaders"].plan(view, settings))
    stale = ClusterView(
        view.stores, {k: msgspec.structs.replace(v, age_ms=FRESH_MS + 1) for k, v in view.regions.items()}
    )
    busy = view.with_busy_regions(view.regions)
    leaderless = ClusterView(view.stores, {k: msgspec.structs.replace(v, leader=0) for k, v in view.regions.items()})
    for other in (stale, busy, leaderless):
        assert finish(scheduler(other, settings)) == []  # type: ignore[operator]


@pytest.mark.parametrize("why", [{"age_ms": FRESH_MS + 1}, {"leaving": True}, {"disk_full": True}, {"slow_disk": True}])
def test_stores_that_accept_nothing_get_no_leaders(why: dict[str, object]) -> None:
    model = Model(1, stores=3, regions=6, replicas=3)
    model.leaders = dict.fromkeys(model.regions, StoreId(1))
    model.stores[StoreId(2)] = msgspec.structs.replace(model.stores[StoreId(2)], **why)
    settle(model, "balance-leaders")
    assert leads(model) == {1: 3, 3: 3}


# ---- splits ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", SEEDS)
def test_large_regions_are_split_until_none_is_left(seed: int) -> None:
    model = Model(seed, stores=3, regions=1 + seed % 4, replicas=3)
    model.bytes_total = 1000 * MIB
    done = settle(model, "split-by-size", split_bytes=96 * MIB, lost=0.3 * (seed % 2))
    sizes = [one.size_bytes for one in model.view().regions.values()]
    assert max(sizes) <= 96 * MIB
    assert min(sizes) >= 40 * MIB, "no unnecessary splits"
    assert len(done) == len(model.regions) - (1 + seed % 4)
    assert {one.state for one in done} == {OperationState.DONE}
    ordered = sorted(model.regions.values(), key=lambda region: region.start)
    assert all(left.end == right.start for left, right in pairwise(ordered))


def test_regions_with_too_many_keys_are_split() -> None:
    """Keys of the model have 100 bytes."""
    model = Model(1, stores=3, regions=1, replicas=3)
    model.bytes_total = 80.0 * MIB
    assert settle(model, "split-by-size") == []
    settle(model, "split-by-size", "merge-small", split_keys=300_000, merge_after_s=0.0, merge_bytes=64 * MIB)
    assert max(one.keys for one in model.view().regions.values()) <= 300_000
    assert len(model.regions) == 4


@pytest.mark.parametrize(("is_third_store_down", "regions"), [(False, 2), (True, 1)])
def test_a_region_is_not_split_while_its_majority_needs_a_damaged_replica(
    is_third_store_down: bool, regions: int
) -> None:
    model = Model(1, stores=3, regions=1, replicas=3)
    model.bytes_total = 150 * MIB
    (region,) = model.regions.values()
    model.leaders[region.id] = StoreId(1)
    needs = RepairNeeds((WorkerId(0),), {region.id: region.peer_on(StoreId(2)).id})
    model.stores[StoreId(2)] = msgspec.structs.replace(model.stores[StoreId(2)], repairs=needs)
    if is_third_store_down:
        lose(model, 3)

    settle(model, "split-by-size", split_bytes=96 * MIB)

    assert len(model.regions) == regions


def test_regions_without_measurements_are_not_split() -> None:
    model = Model(1, stores=3, regions=2, replicas=3)
    assert settle(model, "split-by-size", split_bytes=96 * MIB) == []


@pytest.mark.parametrize("seed", SEEDS)
def test_a_range_with_many_requests_is_split_until_no_region_has_too_many(seed: int) -> None:
    model = Model(seed, stores=3, regions=2, replicas=3)
    low = model.rng.random() * 0.9
    model.spots = [(low, low + 0.01 + model.rng.random() * 0.09, 20_000.0), (0.0, 1.0, 500.0)]
    settle(model, "split-by-load", split_requests_per_s=3000.0, lost=0.3 * (seed % 2))
    rates = [one.requests_per_s for one in model.view().regions.values()]
    assert max(rates) <= 3000.0
    assert len(rates) <= 2 + 20_500 / 1500, "no unnecessary splits"


def test_a_region_with_one_busy_key_is_not_split() -> None:
    model = Model(1, stores=3, regions=2, replicas=3)
    model.spots = [(0.3, 0.3 + 1e-15, 20_000.0)]
    assert settle(model, "split-by-load", split_requests_per_s=3000.0) == []


# ---- stores that are gone or leave ----------------------------------------------------------------------------------


def regions_on(model: Model, store: int) -> list[int]:
    return [region.id for region in model.regions.values() if region.peer_on(StoreId(store))]


def lose(model: Model, store: int) -> None:
    """The store is silent from now on, and other stores lead its regions."""
    model.stores[StoreId(store)] = msgspec.structs.replace(model.stores[StoreId(store)], age_ms=1_900_000)
    for region in model.regions.values():
        if model.leaders[region.id] == store:
            model.leaders[region.id] = next(peer.store_id for peer in region.peers if peer.store_id != store)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("how", ["gone", "leaving"])
def test_replicas_on_a_lost_or_leaving_store_are_replaced(seed: int, how: str) -> None:
    model = Model(seed, stores=4 + seed % 3, regions=20, replicas=3)
    had = regions_on(model, 2)
    if how == "gone":
        lose(model, 2)
    else:
        model.stores[StoreId(2)] = msgspec.structs.replace(model.stores[StoreId(2)], leaving=True)
    done = settle(model, "repair", lost=0.3 * (seed % 2))
    assert regions_on(model, 2) == []
    assert sorted(one.plan.region_id for one in done) == sorted(had), "each is replaced once"
    assert {len(region.peers) for region in model.regions.values()} == {3}
    counts = [len(regions_on(model, store)) for store in model.stores if store != 2]
    assert max(counts) - min(counts) <= 20 // 2


def test_replicas_that_differ_stay_where_they_are() -> None:
    class Differing(Model):
        def view(self) -> ClusterView:
            view = super().view()
            return view.with_changed_region(msgspec.structs.replace(view.regions[kept.id], differs=True))

    model = Differing(1, stores=4, regions=8, replicas=3)
    kept = next(region for region in model.regions.values() if region.peer_on(StoreId(2)))
    lose(model, 2)
    settle(model, *SCHEDULERS)
    assert regions_on(model, 2) == [kept.id]
    assert model.regions[kept.id] == kept


def test_the_only_replica_of_a_region_can_leave_its_store() -> None:
    """The only voter leads. It can transfer the leadership only when the new replica is a voter."""
    model = Model(1, stores=2, regions=3, replicas=1)
    model.stores[StoreId(1)] = msgspec.structs.replace(model.stores[StoreId(1)], leaving=True)
    had = regions_on(model, 1)
    done = settle(model, "repair")
    assert had and regions_on(model, 1) == []
    assert [one.state for one in done] == [OperationState.DONE] * len(had)


def test_an_interrupted_move_of_the_only_replica_is_completed() -> None:
    """The leader of group 0 changed after the new replica became a voter and before the old one was removed."""
    model = Model(1, stores=2, regions=2, replicas=2)
    model.replicas = 1
    model.stores[StoreId(1)] = msgspec.structs.replace(model.stores[StoreId(1)], leaving=True)
    settle(model, "repair")
    assert regions_on(model, 1) == [] and len(regions_on(model, 2)) == 2


@pytest.mark.slow
@pytest.mark.parametrize("why", [{"free_bytes": 0}, {"disk_full": True}, {"age_ms": FRESH_MS + 1}, {"seen": False}])
def test_one_of_two_replicas_stays_until_a_third_store_accepts_replicas(why: dict[str, object]) -> None:
    """Removing it at once would leave the region with one replica."""
    model = Model(1, stores=2, regions=4, replicas=2)
    third = msgspec.structs.replace(model.stores[StoreId(1)], id=StoreId(3))
    model.stores[StoreId(2)] = msgspec.structs.replace(model.stores[StoreId(2)], leaving=True)
    model.stores[StoreId(3)] = msgspec.structs.replace(third, **why)
    assert settle(model, "repair") == []
    model.stores[StoreId(3)] = third
    settle(model, "repair")
    assert regions_on(model, 2) == [] and len(regions_on(model, 3)) == 4


def test_one_of_two_replicas_does_not_wait_for_a_store_that_is_gone() -> None:
    model = Model(1, stores=2, regions=1, replicas=2)
    model.replicas = 1  # one is removed with its store
    gone_ms = int(ScheduleSection().store_gone_s * 1000) + 1
    model.stores[StoreId(3)] = msgspec.structs.replace(model.stores[StoreId(1)], id=StoreId(3), age_ms=gone_ms)
    model.stores[StoreId(2)] = msgspec.structs.replace(model.stores[StoreId(2)], leaving=True)
    settle(model, "repair")
    assert regions_on(model, 2) == [] and len(regions_on(model, 1)) == 1


@pytest.mark.parametrize(("copies_before", "leaving"), [(2, 1), (3, 1), (3, 2), (5, 2)])
def test_a_store_can_leave_if_all_others_already_have_a_replica(copies_before: int, leaving: int) -> None:
    """The administrator who decommissioned the store has accepted fewer replicas."""
    model = Model(1, stores=copies_before, regions=4, replicas=copies_before)
    model.replicas = copies_before - leaving
    for store_id in map(StoreId, range(1, leaving + 1)):
        model.stores[store_id] = msgspec.structs.replace(model.stores[store_id], leaving=True)
    settle(model, "repair", "add-replicas")
    assert voter_counts(model) == {copies_before - leaving}
    assert not any(regions_on(model, store_id) for store_id in range(1, leaving + 1))


def test_a_dead_store_of_three_is_removed_only_if_it_was_decommissioned() -> None:
    """The time for which the store has been dead does not matter. A dead store that was not decommissioned may return,
    and two replicas are fewer than three."""
    gone_ms = int(ScheduleSection().store_gone_s * 1000) + 1
    model = Model(1, stores=3, regions=2, replicas=3)
    model.replicas = 2
    dead = model.stores[StoreId(3)] = msgspec.structs.replace(model.stores[StoreId(3)], age_ms=gone_ms, leaving=True)
    settle(model, "repair")
    assert voter_counts(model) == {2} and regions_on(model, 3) == []
    model = Model(1, stores=3, regions=2, replicas=3)
    model.stores[StoreId(1)] = msgspec.structs.replace(model.stores[StoreId(1)], leaving=True)
    model.stores[StoreId(4)] = msgspec.structs.replace(dead, id=StoreId(4), leaving=False)
    assert settle(model, "repair") == []


def test_replicas_are_created_only_on_stores_with_enough_space() -> None:
    """A full disk would stop more replicas than the lost one."""
    model = Model(1, stores=5, regions=12, replicas=3)
    model.bytes_total = 12 * 96.0 * MIB
    full, roomy = (msgspec.structs.replace(model.stores[StoreId(4)], free_bytes=free << 20) for free in (1100, 4000))
    model.stores[StoreId(4)] = full
    model.stores[StoreId(5)] = msgspec.structs.replace(roomy, id=StoreId(5))
    had = regions_on(model, 4)
    lose(model, 2)
    settle(model, "repair", "balance-replicas")
    assert set(regions_on(model, 4)) <= set(had)
    assert len(regions_on(model, 5)) > 3


def test_pending_copies_count_as_used_space() -> None:
    """Several copies begin at once, and each of them needs space."""
    model = Model(1, stores=4, regions=12, replicas=3)
    model.bytes_total = 12 * 512.0 * MIB
    spare = min(model.stores, key=lambda store: len(regions_on(model, store)))
    model.stores[spare] = msgspec.structs.replace(model.stores[spare], free_bytes=4 << 30)
    lost = next(store for store in model.stores if store != spare)
    lose(model, lost)
    view = model.view()
    planned = finish(SCHEDULERS["repair"].plan(view, ScheduleSection()))
    taken = [one for one in planned if AddLearner(spare) in one.steps]
    assert len(taken) <= 3, "twice 512 MiB each, and 1 GiB stays free"
    after = view
    for one in taken:
        after = view_after(one.steps[-1], one.region_id, after)
    assert after.stores[spare].free_bytes < 2 << 30


def test_operations_of_other_schedulers_do_not_delay_repair() -> None:
    """Merges and leader transfers are often pending. They must not delay the repair."""
    model = Model(1, stores=4, regions=30, replicas=3)
    lose(model, 2)
    queue = OperationQueue(queue_max=64, burst=4, cooldown_ms=5000)
    for region in model.regions.values():
        if region.peer_on(StoreId(2)) is None or region.id % 2:
            step = TransferLeader(model.leaders[region.id])
            queue.offer(OperationPlan(OperationKind.TRANSFER_LEADER, region.id, (step,), "balance-leaders", ""), 0)
    assert len(queue.pending()) > COPIES_MAX
    for planned in finish(SCHEDULERS["repair"].plan(finish(queue.expected_view(model.view())), ScheduleSection())):
        queue.offer(planned, 0)
    copied = [one for one in queue.pending() if one.plan.kind is OperationKind.REPLACE_PEER]
    assert len(copied) == COPIES_MAX
    assert finish(SCHEDULERS["repair"].plan(finish(queue.expected_view(model.view())), ScheduleSection())) == []


def test_a_learner_on_an_unknown_or_full_store_is_removed_before_a_repair() -> None:
    model = Model(1, stores=5, regions=1, replicas=3)
    region = model.regions[RegionId(1)]
    spare = next(store for store in model.stores if region.peer_on(store) is None)
    lose(model, region.peers[0].store_id)
    model.stores[spare] = msgspec.structs.replace(model.stores[spare], disk_full=True)
    for store_id in (StoreId(99), spare):
        peers = (*region.peers, Peer(PeerId(9), store_id, PeerRole.LEARNER))
        model.regions[RegionId(1)] = msgspec.structs.replace(region, peers=peers)
        (plan,) = finish(SCHEDULERS["repair"].plan(model.view(), ScheduleSection()))
        assert plan.steps == (RemovePeer(store_id),)


def test_replicas_on_a_store_that_is_silent_for_a_short_time_stay() -> None:
    model = Model(1, stores=4, regions=12, replicas=3)
    lose(model, 2)
    assert settle(model, "repair", store_gone_s=2000.0) == []


def test_without_another_store_nothing_can_be_repaired() -> None:
    model = Model(1, stores=3, regions=12, replicas=3)
    lose(model, 2)
    assert settle(model, "repair") == []


def test_a_learner_is_removed_only_if_its_store_is_lost() -> None:
    """An administrator may have created the learner, and the copy of its data may take hours."""
    model = Model(1, stores=4, regions=1, replicas=3)
    region = model.regions[RegionId(1)]
    spare = next(store for store in model.stores if region.peer_on(store) is None)
    peers = (*region.peers, Peer(PeerId(9), spare, PeerRole.LEARNER))
    model.regions[RegionId(1)] = msgspec.structs.replace(region, peers=peers)
    assert settle(model, "repair") == []
    lose(model, spare)
    done = settle(model, "repair")
    assert [one.plan.kind for one in done] == [OperationKind.REMOVE_PEER]
    assert model.regions[RegionId(1)].peers == region.peers


def test_an_interrupted_replacement_is_completed_after_ten_seconds() -> None:
    """The leader of group 0 changed after the learner was created, so the operation was lost."""
    model = Model(1, stores=2, regions=1, replicas=1)
    region = model.regions[RegionId(1)]
    (old,) = (peer.store_id for peer in region.peers)
    new = next(store for store in model.stores if store != old)
    model.stores[old] = msgspec.structs.replace(model.stores[old], leaving=True)
    peers = (*region.peers, Peer(PeerId(9), new, PeerRole.LEARNER))
    model.regions[RegionId(1)] = msgspec.structs.replace(region, peers=peers)
    view = model.view()

    def planned(epoch_age_ms: int) -> list[Step]:
        regions = {id_: msgspec.structs.replace(one, epoch_age_ms=epoch_age_ms) for id_, one in view.regions.items()}
        plan = finish(SCHEDULERS["repair"].plan(ClusterView(view.stores, regions), ScheduleSection()))
        return [step for one in plan for step in one.steps]

    assert planned(ABANDONED_MS - 1) == []
    assert planned(ABANDONED_MS) == [Replace(new, old)]


def test_a_learner_that_was_never_created_is_removed_and_a_slow_one_stays() -> None:
    model = Model(1, stores=5, regions=1, replicas=3)
    region = model.regions[RegionId(1)]
    late, other = (store for store in model.stores if region.peer_on(store) is None)
    lost = region.peers[0].store_id
    lose(model, lost)
    peers = (*region.peers, Peer(PeerId(9), late, PeerRole.LEARNER))
    model.regions[RegionId(1)] = msgspec.structs.replace(region, peers=peers)

    def planned(copy_timeout_age_ms: int, *, made: bool, full: bool = False) -> tuple[Step, ...]:
        stores = dict(model.view().stores)
        stores[late] = msgspec.structs.replace(stores[late], copy_timeout_age_ms=copy_timeout_age_ms)
        stores[late] = stores[late] if made else msgspec.structs.replace(stores[late], loads={})
        stores[other] = msgspec.structs.replace(stores[other], disk_full=full)
        (plan,) = finish(SCHEDULERS["repair"].plan(ClusterView(stores, model.view().regions), ScheduleSection()))
        return plan.steps

    assert planned(COPY_TIMEOUT_PAUSE_MS - 1, made=False) == (RemovePeer(late),)
    assert planned(COPY_TIMEOUT_PAUSE_MS - 1, made=True) == (Replace(late, lost),)
    assert planned(COPY_TIMEOUT_PAUSE_MS - 1, made=False, full=True) == (Replace(late, lost),), "full"
    assert planned(COPY_TIMEOUT_PAUSE_MS, made=False) == (Replace(late, lost),), "the store gets another chance"


def test_a_region_with_an_old_learner_can_be_changed() -> None:
    """An interrupted replacement leaves a learner, and its region must still be split, merged and moved."""
    model = Model(1, stores=5, regions=6, replicas=3)
    for region in model.regions.values():
        voters = tuple(Peer(PeerId(region.id * 100 + store), StoreId(store)) for store in (1, 2, 3))
        learner = Peer(PeerId(region.id * 100 + 4), StoreId(4), PeerRole.LEARNER)
        model.regions[region.id] = msgspec.structs.replace(region, peers=(*voters, learner))
        model.workers.update({(region.id, StoreId(store)): WorkerId(0) for store in (1, 2, 3, 4)})
        model.leaders[region.id] = StoreId(1)
    one = model.view().regions[RegionId(1)]
    for age_ms, planned in ((LEARNER_STAYS_MS - 1, []), (LEARNER_STAYS_MS, [one.id])):
        view = ClusterView(model.view().stores, {one.id: msgspec.structs.replace(one, epoch_age_ms=age_ms)})
        assert [each.id for each in finish(settled_regions(view))] == planned, "a replacement may be in progress"
    settle(model, "limit-leaders", max_leaders=2)
    assert leads(model) == {1: 2, 2: 2, 3: 2}
    model.bytes_total = 900.0 * MIB
    settle(model, "balance-replicas")
    assert regions_on(model, 4) == list(model.regions) and len(regions_on(model, 5)) >= 3
    roles = [sorted(peer.role for peer in region.peers) for region in model.regions.values()]
    assert roles == [[PeerRole.VOTER] * 3 + [PeerRole.LEARNER]] * len(roles)


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", SEEDS)
def test_a_new_store_gets_replicas_and_leaders(seed: int) -> None:
    model = Model(seed, stores=3, regions=24, replicas=3)
    model.bytes_total = 24 * 50 * MIB * 1.0
    model.stores[StoreId(4)] = msgspec.structs.replace(model.stores[StoreId(1)], id=StoreId(4))
    done = settle(model, "balance-replicas", "balance-leaders", lost=0.3 * (seed % 2))
    counts = {store: len(regions_on(model, store)) for store in model.stores}
    assert max(counts.values()) - min(counts.values()) <= 3
    moved = [one for one in done if one.plan.kind is OperationKind.REPLACE_PEER]
    assert len(moved) == counts[StoreId(4)], "nothing moves between the old stores"
    assert max(leads(model).values()) - min(leads(model).values()) <= 2


# ---- more copies ----------------------------------------------------------------------------------------------------


def voter_counts(model: Model) -> set[int]:
    """The numbers of voters that regions have. Fails if there are learners."""
    assert all(peer.role is PeerRole.VOTER for region in model.regions.values() for peer in region.peers)
    return {len(region.peers) for region in model.regions.values()}


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", SEEDS[:4])
def test_regions_get_replicas_on_stores_that_join(seed: int) -> None:
    """One node founds the cluster, and others join."""
    model = Model(seed, stores=1, regions=12, replicas=1)
    for stores, made in ((1, 1), (2, 1), (3, 3), (4, 3), (5, 3)):
        model.stores[StoreId(stores)] = msgspec.structs.replace(model.stores[StoreId(1)], id=StoreId(stores))
        done = settle(model, "repair", "add-replicas", "balance-replicas", lost=0.3 * (seed % 2))
        assert voter_counts(model) == {made}, f"with {stores} stores"
        assert sum(one.plan.kind is OperationKind.ADD_PEER for one in done) == (12 if stores == 3 else 0)
    settle(model, "add-replicas", replicas=5)
    assert voter_counts(model) == {5}


@pytest.mark.parametrize(("stores", "replicas", "made"), [(2, 2, 2), (4, 5, 3), (4, 4, 4), (6, 7, 5), (3, 0, 1)])
def test_add_replicas_reaches_the_configured_number_or_an_odd_one(stores: int, replicas: int, made: int) -> None:
    """The configured number if possible, else an odd number: an even one survives no more failures than the odd one
    below."""
    model = Model(1, stores=stores, regions=4, replicas=1)
    settle(model, "add-replicas", replicas=replicas)
    assert voter_counts(model) == {made}
    settle(model, "add-replicas", replicas=1)
    assert voter_counts(model) == {made}, "replicas are never removed"


@pytest.mark.parametrize(("stores", "replicas", "made"), [(3, 3, 1), (4, 3, 3), (5, 5, 3), (3, 2, 2)])
def test_a_store_that_is_down_does_not_count_when_voters_are_added(stores: int, replicas: int, made: int) -> None:
    model = Model(1, stores=stores, regions=1, replicas=1)
    dead = next(store for store in model.stores if model.regions[RegionId(1)].peer_on(store) is None)
    model.stores[dead] = msgspec.structs.replace(model.stores[dead], age_ms=20_000)
    settle(model, "repair", "add-replicas", replicas=replicas)
    assert voter_counts(model) == {made}


def test_a_region_keeps_one_voter_and_loses_its_learners_if_a_joining_store_dies_during_its_copy() -> None:
    model = Model(1, stores=3, regions=1, replicas=1)
    region = model.regions[RegionId(1)]
    alive, dead = (store for store in model.stores if region.peer_on(store) is None)
    learners = (Peer(PeerId(90 + store), store, PeerRole.LEARNER) for store in (alive, dead))
    model.regions[region.id] = msgspec.structs.replace(region, peers=(*region.peers, *learners))
    model.stores[dead] = msgspec.structs.replace(model.stores[dead], age_ms=20_000)

    assert step_fault(GiveVotes((alive, dead)), region.id, model.view()) == f"store {dead} sends no heartbeats"
    assert settle(model, "repair", "add-replicas") == []

    view = model.view()
    for abandoned in ((alive, dead), (alive,)):
        left = {region.id: msgspec.structs.replace(view.regions[region.id], abandoned=abandoned)}
        (plan,) = finish(SCHEDULERS["repair"].plan(ClusterView(view.stores, left), ScheduleSection()))
        assert plan.steps == (RemovePeer(abandoned[-1]),)


def test_a_removed_replica_is_not_added_again_for_an_even_number() -> None:
    """One of two replicas was removed with its store. Two stores that accept replicas are needed to add more."""
    model = Model(1, stores=2, regions=4, replicas=2)
    model.replicas = 1
    model.stores[StoreId(2)] = msgspec.structs.replace(model.stores[StoreId(2)], leaving=True)
    settle(model, "repair", "add-replicas")
    assert regions_on(model, 2) == [] and voter_counts(model) == {1}
    model.stores[StoreId(3)] = msgspec.structs.replace(model.stores[StoreId(1)], id=StoreId(3))
    model.stores[StoreId(4)] = msgspec.structs.replace(model.stores[StoreId(1)], id=StoreId(4), disk_full=True)
    assert settle(model, "repair", "add-replicas") == []
    model.stores[StoreId(4)] = msgspec.structs.replace(model.stores[StoreId(4)], disk_full=False)
    settle(model, "repair", "add-replicas")
    assert regions_on(model, 2) == [] and voter_counts(model) == {3}


def test_existing_learners_are_promoted_first_once_a_region_has_not_changed() -> None:
    """An operation that was lost with the leader of group 0 has left a learner."""
    model = Model(1, stores=4, regions=1, replicas=1)
    region = model.regions[RegionId(1)]
    spare, *_ = reversed([store for store in model.stores if region.peer_on(store) is None])
    peers = (*region.peers, Peer(PeerId(9), spare, PeerRole.LEARNER))
    model.regions[RegionId(1)] = msgspec.structs.replace(region, peers=peers)
    view, settings = model.view(), ScheduleSection(cooldown_ms=1000)

    def planned(**changed: object) -> list[Step]:
        regions = {id_: msgspec.structs.replace(one, **changed) for id_, one in view.regions.items()}
        plan = finish(SCHEDULERS["add-replicas"].plan(ClusterView(view.stores, regions), settings))
        return [step for one in plan for step in one.steps]

    other = next(store for store in model.stores if store != spare and region.peer_on(store) is None)
    assert planned(members_age_ms=6000, epoch_age_ms=0) == [AddLearner(other), GiveVotes((spare, other))]
    for changed in ({"members_age_ms": 5999}, {"busy": True}, {"leader": StoreId(0)}, {"age_ms": FRESH_MS + 1}):
        assert planned(**changed) == []
    view = view_with(view, spare, copy_timeout_age_ms=0)
    assert planned() == [AddLearner(other), GiveVotes((spare, other))], "it is only slow"
    view = view_with(view, spare, loads={})
    assert spare not in planned()[-1].stores, "it was never made"


def view_with(view: ClusterView, store_id: StoreId, **changed: object) -> ClusterView:
    store = msgspec.structs.replace(view.stores[store_id], **changed)
    return ClusterView({**view.stores, store_id: store}, view.regions)


# ---- workers --------------------------------------------------------------------------------------------------------


def busiest_share(model: Model) -> float:
    loads = Counter[int]()
    for load in model.view().stores[StoreId(1)].loads.values():
        loads[load.worker_id] += round(load.cost_us_per_s)
    return max(loads.values()) / sum(loads.values())


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", SEEDS)
def test_workers_of_a_node_share_its_load(seed: int) -> None:
    model = Model(seed, stores=1 + 2 * (seed % 2), regions=16, replicas=1 + 2 * (seed % 2), workers=4)
    model.spots = [(0.0, 1.0, 20_000.0)]
    assert busiest_share(model) == 1.0
    settle(model, "balance-workers", lost=0.3 * (seed % 2))
    assert busiest_share(model) < 0.4


def test_a_busy_range_is_split_and_spread_over_the_workers() -> None:
    """One of four workers has more than 70 % of the load at first, and less than 40 % at the end."""
    model = Model(3, stores=1, regions=4, replicas=1, workers=4)
    model.workers = {key: WorkerId(number) for number, key in enumerate(sorted(model.workers))}
    model.spots = [(0.05, 0.15, 12_000.0), (0.0, 1.0, 2_000.0)]
    assert busiest_share(model) > 0.7
    done = settle(model, "split-by-load", "balance-workers")
    assert busiest_share(model) < 0.4
    moved = Counter(one.plan.region_id for one in done if one.plan.kind is OperationKind.MOVE_WORKER)
    assert max(moved.values()) <= 2, "no region moves back and forth"


def test_replicas_of_an_idle_node_do_not_move() -> None:
    model = Model(1, stores=1, regions=8, replicas=1, workers=4)
    model.spots = [(0.0, 1.0, 100.0)]
    assert settle(model, "balance-workers") == []


# ---- merges ---------------------------------------------------------------------------------------------------------


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", SEEDS)
def test_small_neighbours_with_few_requests_are_merged(seed: int) -> None:
    model = Model(seed, stores=3, regions=20, replicas=3, workers=2)
    model.bytes_total = 20.0 * MIB
    for key in model.workers:
        model.workers[key] = WorkerId(model.rng.randrange(2))
    settle(model, "merge-small", lost=0.3 * (seed % 2), merge_bytes=8 * MIB)
    ordered = sorted(model.regions.values(), key=lambda region: region.start)
    assert 3 <= len(ordered) <= 8
    assert (ordered[0].start, ordered[-1].end) == (b"", b"")
    assert all(left.end == right.start for left, right in pairwise(ordered))


def test_regions_with_requests_or_recent_changes_are_not_merged() -> None:
    model = Model(1, stores=3, regions=4, replicas=3)
    model.bytes_total, model.spots = 4.0 * MIB, [(0.0, 1.0, 4000.0)]
    assert settle(model, "merge-small") == []
    model.spots = []
    view = model.view()
    young = {id_: msgspec.structs.replace(one, epoch_age_ms=1000) for id_, one in view.regions.items()}
    assert finish(SCHEDULERS["merge-small"].plan(ClusterView(view.stores, young), ScheduleSection())) == []


def test_regions_with_a_replica_on_a_silent_store_are_not_merged() -> None:
    """Each store is asked before a merge begins, so the merge would wait."""
    model = Model(1, stores=4, regions=4, replicas=3)
    model.bytes_total = 4.0 * MIB
    for region in model.regions.values():
        model.regions[region.id] = msgspec.structs.replace(region, peers=model.regions[RegionId(1)].peers)
        model.leaders[region.id] = model.leaders[RegionId(1)]
        model.workers.update({(region.id, store): WorkerId(0) for store in model.stores})
    assert finish(SCHEDULERS["merge-small"].plan(model.view(), ScheduleSection()))
    silent = next(
        peer.store_id for peer in model.regions[RegionId(1)].peers if peer.store_id != model.leaders[RegionId(1)]
    )
    model.stores[silent] = msgspec.structs.replace(model.stores[silent], age_ms=FRESH_MS + 1)
    assert finish(SCHEDULERS["merge-small"].plan(model.view(), ScheduleSection())) == []


# ---- all together ---------------------------------------------------------------------------------------------------


@pytest.mark.soak
@pytest.mark.parametrize("seed", SEEDS[:3])
def test_all_schedulers_together_come_to_rest(seed: int) -> None:
    model = Model(seed, stores=3 + seed % 4, regions=3 + seed % 7, replicas=(3, 1, 2)[seed % 3], workers=1 + seed % 4)
    model.bytes_total = 2000 * MIB
    model.spots = [(0.2, 0.25, 9_000.0), (0.0, 1.0, 2_000.0)]
    names = [name for name in SCHEDULERS if name != "spread-leaders"]  # which balance-leaders replaces
    settle(model, *names, lost=0.2, ticks=600, max_leaders=20)


ON_BY_DEFAULT = [name for name, scheduler in SCHEDULERS.items() if scheduler.is_on(ScheduleSection())]


@pytest.mark.parametrize("added", [name for name in SCHEDULERS if name not in ON_BY_DEFAULT])
def test_a_further_scheduler_comes_to_rest_beside_the_default_ones(added: str) -> None:
    model = Model(0, stores=3, regions=6, replicas=3)
    model.bytes_total = 1200 * MIB  # so that the regions neither merge nor split
    model.leaders = dict.fromkeys(model.regions, StoreId(2))

    settle(model, *ON_BY_DEFAULT, added, ticks=2 * QUIET)

    assert len(model.regions) == 6


def test_the_reference_describes_each_scheduler() -> None:
    page = (Path(__file__).parents[3] / "docs/reference/schedulers.md").read_text(encoding="utf-8")
    assert [name for name in SCHEDULERS if f"| `{name}` |" not in page] == []


def test_by_default_regions_are_repaired_split_merged_and_spread() -> None:
    off = [name for name in SCHEDULERS if name not in ON_BY_DEFAULT]
    assert off == ["limit-leaders", "prefer-zone", "balance-leaders"], "list a new scheduler that is off by default"
    assert not SCHEDULERS["add-replicas"].is_on(ScheduleSection(replicas=0))
    assert SCHEDULERS["limit-leaders"].is_on(ScheduleSection(max_leaders=3))


def test_a_fixed_layout_switches_off_each_scheduler_that_changes_healthy_regions() -> None:
    fixed = ScheduleSection(**{path.removeprefix("schedule."): on for path, on in FIXED_LAYOUT.items()})

    running = {name for name, scheduler in SCHEDULERS.items() if scheduler.is_on(fixed)}

    kept = {"repair", "add-replicas", "spread-replicas", "spread-leaders"}
    assert running == kept, "add the setting of a new scheduler to FIXED_LAYOUT in nokv/testing/cluster.py"


@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_switch_changes_no_other_scheduler(name: str) -> None:
    before = configured_switches(ScheduleSection())
    for on in (True, False):
        after = configured_switches(with_switches(ScheduleSection(), {name: on}))
        assert after | {name: on} == before | {name: on}
