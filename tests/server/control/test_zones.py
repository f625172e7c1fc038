"""All schedulers together on model clusters with labels: they spread the replicas, keep them spread, and come to
rest."""

from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace

from nokv.config import MIB, ScheduleSection
from nokv.control.cluster_view import StoreView
from nokv.control.execution.operations import Operation
from nokv.control.execution.steps import StepRequest, view_after
from nokv.control.schedulers import SCHEDULERS
from nokv.control.schedulers.bulk_loads import prepare_loads
from nokv.control.schedulers.common import HEARD_MS
from nokv.control.schedulers.zones import STEADY_MS
from nokv.control.work import finish
from nokv.proto.ids import StoreId
from nokv.proto.region import Region
from nokv.region.spread import Spread
from tests.server.control.builders import labelled
from tests.server.control.model import CORE, Model

QUIET_TICKS = 25
GONE_MS = 1_900_000
SEEDS = range(2)


class Zones(Model):
    """A model whose replicas are placed at random, without regard to the labels of its stores."""

    def __init__(self, seed: int, labels: str, *, regions: int = 12, replicas: int = 3, workers: int = 1) -> None:
        super().__init__(seed, stores=len(labels.split()), regions=regions, replicas=replicas, workers=workers)
        self.may_narrow = False
        """Whether a step may make the spread of a region worse."""
        self.label(labels)

    def label(self, labels: str) -> None:
        for store_id, one in labelled(labels).items():
            self.stores[store_id] = replace(self.stores.get(store_id, StoreView(store_id, 0, workers=1)), labels=one)

    def change(self, *stores: int, **fields: object) -> None:
        """Change stores. The leaders of silent ones are replaced."""
        for store_id in map(StoreId, stores):
            self.stores[store_id] = replace(self.stores[store_id], **fields)
        for region in self.regions.values():
            if self.stores[self.leaders[region.id]].age_ms:
                self.leaders[region.id] = next(id_ for id_ in voters_of(region) if not self.stores[id_].age_ms)

    @property
    def spread(self) -> Spread:
        return Spread({id_: store.labels for id_, store in self.stores.items()})

    def do(self, request: StepRequest) -> None:
        before = self.regions.get(request.region_id)
        super().do(request)
        after = self.regions.get(request.region_id)
        if before and after and len(voters_of(before)) == len(voters_of(after)) and not self.may_narrow:
            assert self.spread.cost(voters_of(after)) <= self.spread.cost(voters_of(before)), after.describe()

    def settle(self, *, ticks: int = 70, **settings: object) -> list[Operation]:
        """Run the schedulers that the settings switch on. Fails unless they come to rest."""
        section = ScheduleSection(**{"merge_small": False, **settings})  # type: ignore[arg-type]
        ended, last = self.run([name for name in SCHEDULERS if SCHEDULERS[name].is_on(section)], section, ticks=ticks)
        assert last <= ticks - QUIET_TICKS, f"still at work in tick {last}: {ended[-1].plan}"
        return ended

    def zones(self) -> set[str]:
        """The different placements, such as "aab"."""
        return {"".join(sorted(self.zone(id_) for id_ in voters_of(one))) for one in self.regions.values()}

    def zone(self, store_id: StoreId) -> str:
        return self.stores[store_id].labels.zone or "-"

    def leader_zones(self) -> Counter[str]:
        return Counter(map(self.zone, self.leaders.values()))

    def held(self) -> Counter[int]:
        return Counter(id_ for region in self.regions.values() for id_ in voters_of(region))


def voters_of(region: Region) -> list[StoreId]:
    return sorted(region.quorums()[0])


# ---- replicas -------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("labels", "replicas", "expected"),
    [
        ("a a b b c c", 3, {"abc"}),
        ("a a a a b c", 3, {"abc"}),
        ("a a a b b b", 3, {"aab", "abb"}),
        ("a a a b b b c c c", 5, {"aabbc", "aabcc", "abbcc"}),
    ],
)
def test_an_existing_cluster_is_spread_over_its_zones(
    seed: int, labels: str, replicas: int, expected: set[str]
) -> None:
    model = Zones(seed, labels, replicas=replicas)
    model.settle(replicas=replicas)
    assert model.zones() <= expected
    for zone in "abc":
        held = [count for id_, count in model.held().items() if model.zone(StoreId(id_)) == zone] or [0]
        assert max(held) - min(held) <= 1, "the stores of a zone hold equally many replicas"


def test_within_one_zone_replicas_are_spread_over_racks_and_then_over_hosts() -> None:
    model = Zones(1, "a/r1/h1 a/r1/h1 a/r1/h2 a/r2/h3 a/r2/h3")
    model.settle()
    for region in model.regions.values():
        assert {model.stores[id_].labels.host for id_ in voters_of(region)} == {"h1", "h2", "h3"}


def test_new_replicas_are_created_in_other_zones_at_once() -> None:
    model = Zones(1, "a a a b b c", replicas=1)
    ended = model.settle()
    assert model.zones() == {"abc"}
    assert "spread-replicas" not in {one.plan.scheduler for one in ended}


@pytest.mark.parametrize("why", [{"age_ms": GONE_MS}, {"leaving": True}])
def test_the_replicas_of_a_lost_or_leaving_store_stay_in_its_zone(why: dict[str, object]) -> None:
    model = Zones(1, "a a b b c c")
    model.settle()
    model.change(5, **why)
    model.settle()
    assert model.zones() == {"abc"} and not model.held()[5]


def test_the_replicas_of_a_lost_zone_are_replaced_only_when_it_is_gone_and_return_with_it() -> None:
    model = Zones(1, "a a b b c c")
    model.settle()
    model.change(5, 6, age_ms=60_000)
    model.settle()
    assert model.zones() == {"abc"}
    model.change(5, 6, age_ms=GONE_MS)
    model.may_narrow = True
    model.settle()
    assert model.zones() <= {"aab", "abb"}
    model.change(5, 6, age_ms=0)
    model.may_narrow = False
    model.settle()
    assert model.zones() == {"abc"} and set(model.held().values()) == {6}


def test_replicas_follow_changed_labels() -> None:
    model = Zones(1, "a a b b c c")
    model.settle()
    model.label("a b c a b c")
    model.settle()
    assert model.zones() == {"abc"}


def test_the_first_stores_with_labels_attract_no_replicas() -> None:
    model = Zones(1, "- - - - - -")
    model.settle()
    model.label("a - b - c -")
    assert model.settle() == []


def test_a_new_store_without_a_label_does_not_undo_the_spread() -> None:
    model = Zones(1, "a b c")
    model.label("a b c -")
    model.settle()
    assert model.zones() == {"abc"}


def test_a_full_store_gets_no_replicas_for_the_spread() -> None:
    model = Zones(1, "a a b b")
    model.label("a a b b c")
    model.change(5, free_bytes=MIB)
    model.settle()
    assert not model.held()[5]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("spread_replicas", [True, False])
def test_merges_keep_the_better_spread(seed: int, spread_replicas: bool) -> None:
    model = Zones(seed, "a b c c b a")
    assert "abc" in model.zones()
    model.may_narrow = not spread_replicas  # between two equally bad placements, a step may pass a better one
    model.settle(ticks=150, merge_small=True, spread_replicas=spread_replicas)
    assert len(model.regions) == 1 and model.zones() == {"abc"}


def test_the_regions_of_a_bulk_load_stay_spread() -> None:
    model = Zones(1, "a b c", regions=6)
    model.label("a b c a a a")
    view = model.view()
    view = replace(view, regions={id_: replace(region, announced=True) for id_, region in view.regions.items()})
    plans, _ready = finish(prepare_loads(view, ScheduleSection(), {region.start for region in model.regions.values()}))
    assert plans
    for plan in plans:
        for step in plan.steps:
            view = view_after(step, plan.region_id, view)
            assert sorted(map(model.zone, view.regions[plan.region_id].voters)) == ["a", "b", "c"]


# ---- leaders --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("balance_leaders", [False, True])
@pytest.mark.parametrize("labels", ["a a b b c c", "a a b b c d"])
def test_all_leaders_move_to_the_preferred_zone_and_share_its_stores(labels: str, balance_leaders: bool) -> None:
    model = Zones(1, labels)
    model.settle(leader_zone="b", balance_leaders=balance_leaders)
    assert Counter(model.leaders.values()) == {3: 6, 4: 6}
    assert all(len(set(zones)) == 3 for zones in model.zones())


def test_leaders_are_spread_while_the_preferred_zone_is_down_and_return_when_it_runs_steadily() -> None:
    model = Zones(1, "a b c")
    model.settle(leader_zone="b")
    model.change(2, age_ms=60_000)
    model.settle(leader_zone="b")
    assert model.leader_zones() == {"a": 6, "c": 6}
    model.change(2, age_ms=0)
    model.settle(leader_zone="b")
    assert model.leader_zones() == {"b": 12}


@pytest.mark.parametrize("why", [{"age_ms": HEARD_MS + 1}, {"up_ms": STEADY_MS - 1}, {"slow_disk": True}])
def test_a_store_that_is_not_healthy_gets_no_preferred_leaders(why: dict[str, object]) -> None:
    model = Zones(1, "a b c")
    model.change(2, **why)
    assert finish(SCHEDULERS["prefer-zone"].plan(model.view(), ScheduleSection(leader_zone="b"))) == []


def test_a_zone_that_does_not_exist_has_no_effect() -> None:
    model = Zones(1, "a b c")
    model.settle(leader_zone="typo")
    assert model.leader_zones() == {"a": 4, "b": 4, "c": 4}


def test_the_limit_of_leaders_comes_before_the_preferred_zone() -> None:
    model = Zones(1, "a b c")
    model.leaders = dict.fromkeys(model.leaders, StoreId(2))
    model.settle(leader_zone="b", max_leaders=8)
    assert model.leader_zones() == {"a": 2, "b": 8, "c": 2}


# ---- everything at once ---------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 40))])
def test_under_load_the_schedulers_come_to_rest_with_the_widest_spread(seed: int) -> None:
    rng = Random(seed)
    labels = " ".join(f"{rng.choice('abcd')}/{rng.choice('xy')}" for _ in range(rng.randint(4, 8)))
    model = Zones(seed, labels, regions=rng.randint(1, 8), workers=2)
    model.bytes_total, model.spots = rng.uniform(0, 2000) * MIB, [(0.0, rng.uniform(0.1, 1), rng.uniform(1, 4) * CORE)]
    leader_zone = rng.choice(["", model.zone(StoreId(1))])
    model.settle(ticks=500, merge_small=True, leader_zone=leader_zone, balance_leaders=rng.random() < 0.3)
    lowest = model.spread.cost(model.spread.choose((), list(model.stores), 3))
    assert {model.spread.cost(voters_of(region)) for region in model.regions.values()} == {lowest}
    assert not leader_zone or set(model.leader_zones()) == {leader_zone}
