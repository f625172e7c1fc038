"""Whole clusters keep their promises under random faults, and a seed always gives the same run.

`./run sim --seeds A:B` runs more seeds. The message of a failure contains the command that repeats the run.
"""

import re
from collections import Counter
from collections.abc import Sequence
from itertools import combinations

import pytest

from tests.sim.__main__ import replay, summary
from tests.sim.faults import FAULTS, kinds_of
from tests.sim.mutants.kinds import CYCLE
from tests.sim.options import SERIALIZABLE, USUAL, draw
from tests.sim.runner import Job, many, one
from tests.sim.world import Report

SEEDS = 60
"""Number of fixed seeds. Every commit runs the first batch, and `./run soak` runs the others and new seeds."""
BATCH = 10
FOUND = (381, 668, 964, 1039, 1135, 1425, 1661, 1702, 1931, 1932, 125807622)
"""Further seeds that have found a bug."""
FOUND_BY_JOBS = (
    (1, Job("bank", "net")),
    (3, Job("bank")),
    (3, Job("registers", "process,disk,change")),
    (17, Job("bank")),
    (134, Job("lists", "merge,transfer-leader,split,client-loss,slow-link")),
    *((seed, Job("lists")) for seed in (1197, 1271, 1326, 442563416)),
    *((seed, Job("counter")) for seed in (720, 1587)),
    (1186, Job("ring")),
    (1289, Job("scans")),
    (559, Job("serial-lists")),
    (690, Job("serial-ranges")),
)
"""Seeds that have found a bug with a certain workload or certain faults."""
KINDS = kinds_of("all")
SHORT = Job(seconds=8)
"""A job that takes less than half the usual time. `./run soak` runs seeds for the whole time."""


def check(reports: Sequence[Report]) -> None:
    """Check that no run has an anomaly or lost data, that clusters serve every region after healing, and that few runs
    are void."""
    print(summary(list(reports), 0.0))
    failed = [f"{replay(report.seed, SHORT)}\n{report.failure}" for report in reports if report.failure]
    assert not failed, "\n".join(failed)
    void = [report.describe() for report in reports if report.void]
    assert len(void) <= BATCH // 5, "\n".join(void)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("repeated", [3, pytest.param(BATCH, marks=pytest.mark.soak)])
def test_the_first_seeds_pass_and_do_not_depend_on_the_hash_seed(repeated: int) -> None:
    reports = list(many(range(BATCH), SHORT, jobs=1, hash_seed=1))
    again = many(range(repeated), SHORT, jobs=1, hash_seed=2)
    check(reports)
    assert [report.describe() for report in reports[:repeated]] == [report.describe() for report in again]


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("first", range(BATCH, SEEDS, BATCH))
def test_clusters_keep_their_promises_under_random_faults(first: int) -> None:
    check([one(seed, SHORT) for seed in range(first, first + BATCH)])


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("seed", "job"), [*((seed, Job()) for seed in FOUND), *FOUND_BY_JOBS])
def test_seeds_that_have_found_a_bug_pass(seed: int, job: Job) -> None:
    """The run of a seed changes with the code, so a seed may no longer reach the bug that it has found."""
    report = one(seed, job)
    assert not report.failure, report.failure


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_watches_return_each_change_once_under_random_faults() -> None:
    """Seeds choose among the other workloads, so that their runs stay the same."""
    report = one(2, Job("watch", seconds=10))
    assert not report.failure, report.failure


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(BATCH))
def test_commits_keep_their_order_across_regions_under_random_faults(seed: int) -> None:
    report = one(seed, Job("order", seconds=8))
    assert not report.failure, report.failure


@pytest.mark.slow
@pytest.mark.parametrize("workload", ["snapshot-lists", "snapshot-ranges"])
def test_the_serializable_workloads_have_cycles_with_snapshot_isolation(workload: str) -> None:
    failures = (one(seed, Job(workload, faults="", seconds=4)).failure for seed in range(BATCH))
    assert re.match(CYCLE, next(filter(None, failures), ""))


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(BATCH))
def test_no_write_commits_below_a_refresh_under_random_faults(seed: int) -> None:
    report = one(seed, Job("races"))
    assert not report.failure, report.failure


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_reads_are_at_most_as_stale_as_allowed_under_random_faults() -> None:
    failed = [report.describe() for report in many(range(BATCH), Job("stale"), jobs=1) if report.failure]
    assert not failed, "\n".join(failed)


@pytest.mark.slow
def test_no_run_starts_after_the_time_limit() -> None:
    """The option `./run sim --minutes` limits the time of a run. The first seeds run in any case."""
    reports = list(many(range(1000), Job(workload="registers", faults="", seconds=1), jobs=1, minutes=1e-6))
    assert 0 < len(reports) < 20


@pytest.mark.slow
def test_printing_a_trace_does_not_change_the_run(capsys: pytest.CaptureFixture[str]) -> None:
    """A trace is useful only if it shows exactly the run that has failed."""
    job = Job(workload="registers", seconds=4)
    quiet, shown = one(3, job), one(3, job, trace=True)
    lines = capsys.readouterr().out.splitlines()
    assert quiet.fingerprint == shown.fingerprint
    assert len(lines) > shown.messages
    assert any(" fault " in line for line in lines)
    assert one(4, job).fingerprint != quiet.fingerprint


@pytest.mark.sample(1)
@pytest.mark.parametrize("workload", sorted({*USUAL, *SERIALIZABLE}))
def test_without_faults_operations_fail_only_because_of_conflicts(workload: str) -> None:
    """No operation has an unknown outcome either."""
    report = one(1, Job(workload=workload, faults="", seconds=6))
    assert not report.failure, report.failure
    assert not report.void
    assert report.unknown == 0
    assert report.succeeded > 40
    assert report.faults == {}


@pytest.mark.slow
def test_every_fault_is_left_out_of_half_of_the_seeds() -> None:
    """Of 1,000 seeds, each fault occurs in 40 to 60 %, and each pair of faults in at least 15 %."""
    drawn = [set(draw(seed, kinds=KINDS, workload="").rates) for seed in range(1000)]
    alone = Counter(kind for kinds in drawn for kind in kinds)
    pairs = Counter(pair for kinds in drawn for pair in combinations(sorted(kinds), 2))
    assert all(400 <= alone[kind] <= 600 for kind in KINDS), alone
    assert min(pairs[pair] for pair in combinations(sorted(KINDS), 2)) >= 150


def test_faults_are_chosen_by_group_and_name() -> None:
    """The option `--faults` uses `kinds_of`. Unknown names are refused."""
    assert kinds_of("all") == tuple(FAULTS)
    assert set(kinds_of("clock")) == {"drift", "jump", "freeze", "step", "steps-in-turns"}
    assert sorted(kinds_of("power-off,drift")) == ["drift", "power-off"]
    assert kinds_of("") == ()
    with pytest.raises(ValueError, match="nonsense"):
        kinds_of("nonsense")


@pytest.mark.slow
def test_a_run_without_any_of_the_chosen_faults_is_void() -> None:
    """In this test, faults were chosen and none occurred."""
    report = one(0, Job(workload="registers", faults="power-off", seconds=2))
    assert report.failure == ""
    if not report.faults and draw(0, kinds=kinds_of("power-off"), workload="registers").rates:
        assert report.void == "no fault has occurred"


def test_a_report_has_the_command_that_repeats_the_run() -> None:
    """The command is one line and contains all options on which the run depends."""
    assert replay(7, Job()) == "./run sim --seeds 7 --trace"
    assert replay(7, Job(data_format=8)) == "./run sim --seeds 7 --trace --format 8"
    assert replay(7, Job(faults="")) == "./run sim --seeds 7 --trace --faults ''"
    job = Job("bank", "net", 5, "read-index-skipped")
    wanted = "./run sim --seeds 7 --trace --workload bank --faults net --mutant read-index-skipped --seconds 5"
    assert replay(7, job) == wanted
