"""The planner copes with any mix of slow workers, while nodes join and fail and the control plane's leader changes."""

from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise
from random import Random

import pytest

from nokv.config import ScheduleSection
from nokv.control.cluster_view import Worker
from nokv.control.observations.starvation import PAUSE_MS_MAX, PAUSE_MS_MIN
from nokv.proto.ids import StoreId, WorkerId
from tests.server.control.loaded_model import LoadedModel

MINUTE_MS = 60_000
EVENTS_MS = 4 * MINUTE_MS
"""Joins, the loss of a node, elections and batch jobs happen within this time."""
STEADY_FROM_MS = 14 * MINUTE_MS
END_MS = 24 * MINUTE_MS
RETRY_MS = 3 * MINUTE_MS
"""The operations that the beginning or the end of a limit causes are over after this time."""
BURST_OPERATIONS_MAX = 6
"""For each region, in the last ten minutes."""
QUIET_TICK_MS = 10_000


@dataclass
class Limit:
    began_ms: int
    ended_ms: int | None = None
    is_starved: bool = False


class Scenario:
    """A cluster and its fate, drawn from a seed."""

    def __init__(self, seed: int) -> None:
        rng = self.rng = Random(seed)
        stores = rng.randint(3, 9)
        zones = rng.choice([0, 3, 3])
        self.settings = ScheduleSection(
            leader_zone="a" if zones and rng.random() < 0.25 else "",
            balance_leaders=rng.random() < 0.2,
            store_gone_s=60,
            merge_small=False,
        )
        model = self.model = LoadedModel(
            seed, self.settings, stores=stores, regions=rng.randint(3, 12), workers=rng.choice([1, 1, 2]), zones=zones
        )
        model.clients = rng.choice([32, 64, 128])
        model.client_s = model.clients / rng.choice([5_000, 10_000, 20_000])
        model.write_share = rng.choice([0.0, 0.1, 1.0])

        self.kind = rng.choice(["steady", "steady", "bursts", "alike"])
        workers = [worker for id_ in model.stores for worker in model.workers_of(id_)]
        if self.kind == "alike":
            self.slow = dict.fromkeys(workers, rng.uniform(0.02, 0.3))
        else:
            nodes = rng.sample(sorted(model.stores), rng.randint(0, stores - 1))
            capacities = rng.choice([[0.02], [0.1], [0.01, 0.03, 0.1]])
            is_partly_slow = rng.random() < 0.3
            chosen = [one for one in workers if one.store in nodes and (not is_partly_slow or rng.random() < 0.6)]
            self.slow = {worker: rng.choice(capacities) for worker in chosen}
        self.burst_ms, self.gap_ms = rng.randint(15, 60) * 1000, rng.randint(3, 40) * 1000

        events = [event for event in (self._join, self._lose, self._elect, self._begin_job) if rng.random() < 0.4]
        self.events = [(rng.randrange(EVENTS_MS - MINUTE_MS), event) for event in events]

        self.calls = self.best_calls = 0.0
        self.has_healthy_voters = True
        self.limit_changes_ms: list[int] = []
        self.limits: dict[Worker, list[Limit]] = defaultdict(list)

    def _join(self) -> None:
        self.model.join()
        if self.kind == "alike":
            self.slow |= dict.fromkeys(self.model.workers_of(max(self.model.stores)), min(self.slow.values()))

    def _lose(self) -> None:
        if len(self.model.stores) > 3:
            self.model.lose(self.rng.choice(self.model.live_stores()))

    def _elect(self) -> None:
        self.model.hand_over(self.rng.choice(self.model.live_stores()))

    def _begin_job(self) -> None:
        start = self.rng.uniform(0, 0.9)
        self.model.set_spots([(0.0, 1.0, 1.0), (start, start + 0.1, 1.0)])
        self.events.append((self.model.now_ms + 40_000, lambda: self.model.set_spots([(0.0, 1.0, 1.0)])))

    def run(self) -> None:
        model = self.model
        changed_ms = 0
        conditions: object = None
        while model.now_ms < END_MS:
            for event in [one for one in self.events if one[0] <= model.now_ms]:
                self.events.remove(event)
                event[1]()
            is_in_gap = self.kind == "bursts" and model.now_ms % (self.burst_ms + self.gap_ms) >= self.burst_ms
            model.capacities = {} if is_in_gap else self.slow

            # Passes are further apart while nothing happens, which makes the test several times faster.
            before, conditions = conditions, (model.throughput, is_in_gap)
            if before != conditions or model.planner.queue.pending():
                changed_ms = model.now_ms
            step_ms = (
                1000 if model.planner.queue.pending() else 2500 if model.now_ms < changed_ms + 15_000 else QUIET_TICK_MS
            )
            self._tick(min(step_ms, 3000) if self.kind == "bursts" else step_ms)

    def _tick(self, passed_ms: int) -> None:
        model = self.model
        limits = model.planner.starvation.limits
        model.tick(passed_ms)
        if model.planner.starvation.limits != limits:
            self.limit_changes_ms.append(model.now_ms)
        starvation = model.planner.starvation
        for worker in starvation.limits.keys() - limits.keys():
            self.limits[worker].append(Limit(model.now_ms))
        for worker in limits.keys() - starvation.limits.keys():
            self.limits[worker][-1].ended_ms = model.now_ms
        for worker in starvation.starved:
            self.limits[worker][-1].is_starved = True

        if model.best is None:
            self.has_healthy_voters = False
        elif model.now_ms > EVENTS_MS:
            self.calls += model.throughput * passed_ms
            self.best_calls += model.best * passed_ms


@pytest.mark.parametrize("seed", [*range(1000), *(pytest.param(n, marks=pytest.mark.slow) for n in range(1000, 2000))])
@pytest.mark.sample(20)
def test_any_mix_of_slow_workers_costs_little_throughput_and_the_operations_end(seed, record_property) -> None:
    scenario = Scenario(seed)
    model = scenario.model

    scenario.run()

    ratio = scenario.calls / max(1.0, scenario.best_calls)
    record_property("throughput_ratio", ratio)
    if scenario.kind == "steady" and scenario.has_healthy_voters and not scenario.settings.leader_zone:
        assert ratio >= 0.7

    for limits in scenario.limits.values():
        pause_ms = PAUSE_MS_MIN
        for limit, following in zip(limits, [*limits[1:], None], strict=True):
            if limit.is_starved and limit.ended_ms is not None:
                assert limit.ended_ms - limit.began_ms >= pause_ms
            is_forgotten = following is not None and following.began_ms - limit.ended_ms >= PAUSE_MS_MAX - QUIET_TICK_MS
            pause_ms = PAUSE_MS_MIN if is_forgotten else min(2 * pause_ms, PAUSE_MS_MAX)

    changes_ms = [one.offered_ms for one in model.operations] + [at_ms for at_ms, _store in model.handovers]
    late_ms = [at_ms for at_ms in changes_ms if at_ms > STEADY_FROM_MS]
    if scenario.kind == "bursts":
        assert len(late_ms) <= BURST_OPERATIONS_MAX * len(model.regions)
    else:
        retries_ms = scenario.limit_changes_ms
        assert not [at for at in late_ms if not any(0 <= at - retry <= RETRY_MS for retry in retries_ms)]


def with_slow_control_leader(slow_workers: int, **settings: object) -> LoadedModel:
    """Three nodes with two workers serve writes. Node 1 leads the control plane."""
    model = LoadedModel(1, ScheduleSection(merge_small=False, **settings), stores=3, regions=12, workers=2, zones=3)
    model.write_share = 1.0
    model.capacities = {Worker(StoreId(1), WorkerId(index)): 0.02 for index in range(slow_workers)}
    return model


@pytest.mark.parametrize(
    ("slow_workers", "settings", "hands_over"),
    [(2, {}, True), (1, {}, False), (2, {"spread_leaders": False, "leader_zone": "a"}, False)],
)
def test_a_node_hands_the_control_plane_over_if_all_its_workers_are_starved(slow_workers, settings, hands_over) -> None:
    model = with_slow_control_leader(slow_workers, **settings)

    for _ in range(90):
        model.tick()

    assert len(model.handovers) == hands_over


def test_a_starved_node_in_the_leader_zone_gets_the_control_plane_back_only_after_growing_pauses() -> None:
    model = with_slow_control_leader(2, leader_zone="a")
    slow = model.capacities

    while model.now_ms < 20 * MINUTE_MS:
        model.capacities = slow if model.control_leader == 1 else {}  # it looks healthy whenever it has no work
        model.tick(2000)

    returns_ms = [at_ms for at_ms, store_id in model.handovers if store_id == 1]
    assert [round((later - earlier) / MINUTE_MS) for earlier, later in pairwise(returns_ms)] == [2, 4, 8]
