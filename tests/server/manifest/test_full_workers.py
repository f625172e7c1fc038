"""A node gives up the replicas of a full worker only if that is necessary and helps."""

import pytest
from msgspec.structs import replace

from nokv.config import MIB, NodeConfig
from nokv.manifest.full_workers import FullWorkers
from nokv.proto.ids import WorkerId
from nokv.proto.stats import WorkerStats

EXHAUSTED = WorkerStats(
    state="disk_full", free_bytes=100 * MIB, free_bytes_resume=384 * MIB, file_bytes=1000 * MIB, disk_exhausted=True
)


def workers_with(*reports: WorkerStats) -> FullWorkers:
    workers = FullWorkers(NodeConfig())
    for index, stats in enumerate(reports):
        workers.report(WorkerId(index), stats)
    return workers


def chosen_at(workers: FullWorkers, *seconds: int, copies_mib: int = 0) -> list[int | None]:
    chosen: list[int | None] = []
    for second in seconds:
        workers.choose(lambda _worker_id: True, copies_mib * MIB, 1_800_000, 1000 * second)
        chosen.append(workers.chosen)
    return chosen


def test_the_largest_worker_comes_first_and_each_waits_as_long_as_its_copy_takes() -> None:
    workers = workers_with(EXHAUSTED, replace(EXHAUSTED, file_bytes=2000 * MIB))
    assert chosen_at(workers, 0, 100, 120, 500) == [None, None, 1, 1]
    workers.forget(WorkerId(1))
    assert chosen_at(workers, 501, 550, 560) == [None, None, 0]


def test_a_voter_whose_snapshot_does_not_fit_is_given_up_until_space_returns() -> None:
    workers = workers_with(replace(EXHAUSTED, disk_exhausted=False, snapshot_lacks_space=True))
    assert chosen_at(workers, 0, 60) == [None, 0]
    workers.report(WorkerId(0), WorkerStats(state="up"))
    assert chosen_at(workers, 61) == [None]


@pytest.mark.parametrize("stats", [replace(EXHAUSTED, disk_exhausted=False), replace(EXHAUSTED, file_bytes=200 * MIB)])
def test_replicas_stay_if_they_can_follow_or_if_other_files_fill_the_disk(stats: WorkerStats) -> None:
    assert chosen_at(workers_with(stats), 0, 10_000) == [None, None]


def test_replicas_stay_until_new_copies_would_fit() -> None:
    workers = workers_with(EXHAUSTED)
    assert chosen_at(workers, 0, 1000, copies_mib=900) == [None, None]
    assert chosen_at(workers, 1001, 1100, copies_mib=600) == [None, 0]
