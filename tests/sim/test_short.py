"""Short runs of the simulator: the order of transactions in real time, and tables, queues and locks.

`./run sim --short --seeds 0:1000` runs more seeds.
"""

import pytest

from nokv.testing.checkers.operations import ListTransaction
from tests.sim.__main__ import replay
from tests.sim.options import LAYERS, STRICT
from tests.sim.runner import Job, many, one
from tests.sim.short import ShortWorld, draw_short


@pytest.mark.sample(4)
@pytest.mark.parametrize("seed", range(20))
def test_snapshots_and_commits_follow_real_time(seed: int) -> None:
    job = Job(short=True)
    report = one(seed, job)
    assert not report.failure, f"{replay(seed, job)}\n{report.failure}"


@pytest.mark.parametrize("workload", LAYERS)
def test_the_layers_keep_their_promises(workload: str) -> None:
    job = Job(workload, short=True)
    report = one(5, job)
    assert not report.failure, f"{replay(report.seed, job)}\n{report.failure}"
    assert report.succeeded > 20


def test_a_strict_history_has_snapshots_commits_gets_and_single_writes() -> None:
    world = ShortWorld(draw_short(2, kinds=(), workload="strict-lists"))

    world.run()

    calls = [call for call in world.history.calls() if call.told]
    operations = [call.operation for call in calls if isinstance(call.operation, ListTransaction)]
    assert any(call.snapshot_by and call.commit_from for call in calls)
    assert any(call.snapshot_by and not call.commit_from for call in calls)
    assert any(operation.is_single_read for operation in operations)
    assert any(operation.is_single_write for operation in operations)


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("workload", [*STRICT, *LAYERS])
def test_a_short_run_depends_only_on_its_seed(workload: str) -> None:
    first, second = (list(many(range(5), Job(workload, short=True), jobs=1, hash_seed=seed)) for seed in (1, 2))
    assert [report.fingerprint for report in first] == [report.fingerprint for report in second]
