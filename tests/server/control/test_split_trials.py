"""Splits of a table by load stay only if they have helped, and failed splits are not repeated soon."""

import pytest
from msgspec.structs import replace

from nokv.config import MIB, ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, StoreView, Worker
from nokv.control.execution.operations import OperationPlan
from nokv.control.execution.steps import TransferLeader
from nokv.control.observations.load_history import LoadHistory
from nokv.control.observations.split_trials import SplitTrials
from nokv.control.schedulers.merges import merge_small
from nokv.control.schedulers.splits import split_by_load
from nokv.control.schedulers.worker_loads import WorkerLoads
from nokv.control.work import finish
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.placement.scheduling import OperationKind, RegionLoad
from nokv.proto.stats import WorkerStats
from tests.server.control.builders import region

STORE, KEY = StoreId(1), b"_table/t/r/5"


class Node:
    """A node whose load is in one region, or in two on different workers."""

    def __init__(self, key: bytes = KEY, workers: int = 4, multi_key_percent: int = 100) -> None:
        self.key, self.workers, self.multi_key_percent = key, workers, multi_key_percent
        self.settings, self.size_bytes = ScheduleSection(), MIB
        self.multi_partition_percent, self.pending = 100, list[OperationPlan]()
        self.wait_ms = 0
        self.stores = [(1,), (1,)]
        self.history, self.trials, self.now_ms = LoadHistory(lambda: self.pending), SplitTrials(), 0

    def _view(self, parts: int, cores: float, served: tuple[float, ...]) -> ClusterView:
        boundaries, regions, loads = (b"", self.key, b"") if parts == 2 else (b"", b""), {}, {}
        for at in range(parts):
            id_ = RegionId(at + 1)
            loads[id_] = RegionLoad(
                id_,
                WorkerId(at),
                cores * 1e6,
                leads=True,
                size_bytes=self.size_bytes,
                load_key=self.key,
                served_per_s=tuple(rate / parts for rate in served),
                multi_key_percent=self.multi_key_percent,
                multi_partition_percent=self.multi_partition_percent,
            )
            description = replace(
                region(id_, boundaries[at], boundaries[at + 1], stores=self.stores[at]), automatic_start=at > 0
            )
            regions[id_] = RegionView(description, STORE, epoch_age_ms=0, load=loads[id_])
        cpu = {WorkerId(at): WorkerStats(input_wait_ms=self.wait_ms) for at in range(parts)}
        return ClusterView({STORE: StoreView(STORE, 0, self.workers, loads=loads, cpu=cpu)}, regions)

    def plans(
        self, parts: int, cores: float = 1.0, served: tuple[float, ...] = (0, 1000, 0), minutes: float = 1
    ) -> list[str]:
        """Keep a load until a scheduler plans something, and return the names of the schedulers."""
        measured, settings = self._view(parts, cores, served), self.settings
        for _ in range(round(minutes * 12)):
            self.now_ms += 5000
            view = finish(self.history.annotate(measured, settings, self.now_ms))
            view = finish(self.trials.annotate(view, settings, self.now_ms))
            if plans := finish(split_by_load(view, settings)) + finish(merge_small(view, settings)):
                finish(self.trials.record(plans[0], view, settings, self.now_ms))
                return [plan.scheduler for plan in plans]
        return []


SPLIT, MERGE = ["split-by-load"], ["merge-small"]


@pytest.mark.parametrize(
    ("key", "workers", "multi_key_percent", "plans"),
    [(KEY, 2, 100, []), (KEY, 2, 10, SPLIT), (KEY, 4, 100, SPLIT), (b"q:job:", 8, 100, []), (b"user:5", 2, 100, SPLIT)],
)
def test_a_structure_is_cut_only_if_workers_can_take_the_added_cost(
    key: bytes, workers: int, multi_key_percent: int, plans: list[str]
) -> None:
    assert Node(key, workers, multi_key_percent).plans(1) == plans


@pytest.mark.parametrize(
    ("cores", "served", "plans"),
    [
        pytest.param(1.0, (1200, 1200, 0), [], id="more calls"),
        pytest.param(1.0, (900, 900, 0), MERGE, id="more requests for fewer calls"),
        pytest.param(0.9, (0, 1000, 0), MERGE, id="the same calls for more CPU time"),
        pytest.param(0.5, (0, 1000, 0), [], id="the same calls for the same CPU time"),
        pytest.param(0.25, (0, 500, 0), [], id="the load has fallen"),
    ],
)
def test_a_split_is_undone_unless_it_has_helped(cores: float, served: tuple[float, ...], plans: list[str]) -> None:
    node = Node()
    assert node.plans(1) == SPLIT
    assert node.plans(2, cores, served) == plans


def two_saturated_workers(second_per_s: int) -> ClusterView:
    boundaries, regions, loads = (b"", KEY, b""), {}, {}
    for at, (key, per_s) in enumerate([(b"_table/t/r/2", 1000), (b"_table/t/r/7", second_per_s)]):
        id_ = RegionId(at + 1)
        loads[id_] = RegionLoad(id_, WorkerId(at), 1e6, writes_per_s=per_s, leads=True, size_bytes=MIB, load_key=key)
        description = region(id_, boundaries[at], boundaries[at + 1], stores=(1,))
        regions[id_] = RegionView(description, STORE, load=loads[id_], peak_us_per_s=1e6)
    busy = frozenset(Worker(STORE, WorkerId(at)) for at in range(2))
    return ClusterView({STORE: StoreView(STORE, 0, 8, loads=loads)}, regions, overloaded=busy)


@pytest.mark.parametrize(("second_per_s", "split"), [(1100, [1, 2]), (1350, [2]), (2000, [2])])
def test_of_saturated_workers_the_one_with_far_more_calls_is_split_first(second_per_s: int, split: list[int]) -> None:
    view = two_saturated_workers(second_per_s)
    assert [plan.region_id for plan in finish(split_by_load(view, ScheduleSection()))] == split


@pytest.mark.parametrize("unmeasured", [[], [Worker(STORE, WorkerId(1))]])
def test_the_spare_workers_are_kept_for_a_busier_worker_that_has_just_got_its_region(unmeasured: list[Worker]) -> None:
    overloaded = frozenset({Worker(STORE, WorkerId(0))})
    view = replace(two_saturated_workers(2000), overloaded=overloaded, unmeasured=frozenset(unmeasured))
    assert finish(split_by_load(view, ScheduleSection())) == []


@pytest.mark.parametrize(("workers", "split"), [(3, []), (4, [1])])
def test_a_split_does_not_take_the_spare_worker_of_an_earlier_split(workers: int, split: list[int]) -> None:
    view = two_saturated_workers(1000)
    regions = {id_: replace(part, busy=id_ == 2) for id_, part in view.regions.items()}
    stores = {STORE: replace(view.stores[STORE], workers=workers)}
    view = replace(view, stores=stores, regions=regions, is_at_rest=False)
    assert [plan.region_id for plan in finish(split_by_load(view, ScheduleSection()))] == split


@pytest.mark.parametrize(("workers", "overloaded"), [(7, 0), (8, 7)])
def test_equally_busy_workers_are_overloaded_while_one_worker_is_idle(workers: int, overloaded: int) -> None:
    loads = {RegionId(at + 1): RegionLoad(RegionId(at + 1), WorkerId(at), 1e6) for at in range(7)}
    view = ClusterView({STORE: StoreView(STORE, 0, workers, loads=loads)}, {})
    assert len(WorkerLoads(view, ScheduleSection()).overloaded()) == overloaded


def test_a_boundary_that_no_call_crosses_stays_when_the_load_gets_more_expensive() -> None:
    node = Node()
    assert node.plans(1) == SPLIT
    node.multi_partition_percent = 0
    assert node.plans(2, served=(0, 100, 0)) == []


def test_a_split_is_not_judged_while_its_part_is_being_moved() -> None:
    node = Node()
    assert node.plans(1) == SPLIT
    node.pending = [OperationPlan(OperationKind.TRANSFER_LEADER, RegionId(2), (TransferLeader(StoreId(2)),), "", "")]
    assert node.plans(2, minutes=3) == []
    node.pending = []
    assert node.plans(2) == MERGE


@pytest.mark.slow
def test_each_failure_makes_the_pause_longer() -> None:
    node = Node()
    assert node.plans(1) == SPLIT
    for minutes in (30, 120):
        assert node.plans(2) == MERGE
        assert node.plans(1, minutes=minutes - 1) == []
        assert not node.trials.is_busy
        assert node.plans(1, minutes=2) == SPLIT


@pytest.mark.parametrize(("workers", "cores"), [(8, 0.7), (4, 1.0)])
def test_more_workers_or_more_load_end_the_pause_once(workers: int, cores: float) -> None:
    node = Node()
    assert [node.plans(1, 0.7), node.plans(2), node.plans(1, 0.7)] == [SPLIT, MERGE, []]
    node.workers = workers
    assert [node.plans(1, cores), node.plans(2), node.plans(1, cores)] == [SPLIT, MERGE, []]


def test_a_split_of_ordinary_keys_stays() -> None:
    node = Node(b"user:5")
    assert [node.plans(1), node.plans(2)] == [SPLIT, []]


@pytest.mark.parametrize(("part_mib", "plans"), [(400, MERGE), (520, [])])
def test_a_split_stays_if_the_parts_have_outgrown_one_region(part_mib: int, plans: list[str]) -> None:
    node = Node()
    assert node.plans(1) == SPLIT
    node.size_bytes = part_mib * MIB
    assert node.plans(2) == plans


# ---- plain keys ---------------------------------------------------------------------------------------------------

PUTS, FEWER_PUTS = (0, 0, 1000), (0, 0, 750)


def split_plain_keys(wait_ms: int = 50) -> Node:
    node = Node(b"user:5")
    node.wait_ms = wait_ms
    assert node.plans(1, served=PUTS) == SPLIT
    return node


@pytest.mark.parametrize(
    ("waits_ms", "served", "plans"),
    [
        pytest.param((50, 50), FEWER_PUTS, MERGE, id="fewer calls are served"),
        pytest.param((50, 0), FEWER_PUTS, [], id="fewer calls arrive"),
        pytest.param((50, 50), (0, 0, 1500), [], id="more calls are served"),
        pytest.param((0, 0), FEWER_PUTS, MERGE, id="a quota stops the router too"),
        pytest.param((0, 0), PUTS, [], id="the same calls arrive"),
    ],
)
def test_a_split_of_plain_keys_is_undone_if_it_slows_saturated_workers(waits_ms, served, plans) -> None:
    node = split_plain_keys(waits_ms[0])
    node.wait_ms = waits_ms[1]

    assert node.plans(2, served=served) == plans


def test_a_split_of_plain_keys_stays_if_a_merge_would_need_a_copy() -> None:
    node = split_plain_keys()
    node.stores = [(1, 2), (1, 3)]

    assert node.plans(2, served=FEWER_PUTS) == []
    assert not node.trials.is_busy


def test_plain_keys_stay_whole_after_a_failed_trial_until_the_calls_are_of_another_kind() -> None:
    node = split_plain_keys()
    assert node.plans(2, served=FEWER_PUTS) == MERGE

    assert node.plans(1, served=PUTS, minutes=10) == []
    assert node.plans(1, served=(1000, 0, 0)) == SPLIT


def test_a_failed_trial_of_plain_keys_does_not_protect_the_tables_in_their_range() -> None:
    node = split_plain_keys()
    assert node.plans(2, served=FEWER_PUTS) == MERGE

    node.key = KEY

    assert node.plans(1, served=PUTS) == SPLIT


def test_workers_that_join_during_a_trial_delay_its_verdict_and_allow_another_trial() -> None:
    node = split_plain_keys()
    for _ in range(6):
        node.workers += 1
        assert node.plans(2, served=FEWER_PUTS, minutes=1 / 3) == []

    assert node.plans(2, served=FEWER_PUTS) == MERGE
    assert node.plans(1, served=PUTS) == SPLIT
