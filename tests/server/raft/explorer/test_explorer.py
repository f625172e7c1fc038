"""Random runs of the Raft core break no rule of Raft, and the same runs find bugs that are planted in the core.
`python -m tests.server.raft.explorer --seeds 0:2000 --jobs 2` runs more seeds."""

from collections.abc import Callable

import pytest

from tests.server.raft.explorer import __main__ as explorer
from tests.server.raft.explorer.mutants import MUTANTS, Patches, applied
from tests.server.raft.explorer.world import World

pytestmark = pytest.mark.slow

SEEDS = 60
MUTANT_SEEDS_MAX = 400
FOUND_LATE = {"read_without_quorum": 123, "stored_in_any_term": 213, "two_changes_at_once": 634}
"""Planted bugs that few seeds find -> a seed that finds them, which is tried first."""


@pytest.mark.sample(1)
@pytest.mark.parametrize("seeds", explorer.batches(range(SEEDS)), ids=str)
def test_random_runs_break_no_rule_of_raft(seeds: range) -> None:
    """In the second phase of each run, the group also recovers from all faults."""
    assert explorer.report([explorer.failures_in(seeds)]) == 0


def test_the_same_seed_gives_the_same_run() -> None:
    for seed in range(5):
        assert World(seed).run() == World(seed).run()


@pytest.mark.soak
def test_random_runs_elect_commit_restart_and_change_the_configuration() -> None:
    """Few runs get stuck for a known reason."""
    outcomes = [World(seed).run() for seed in range(40)]
    assert sum(outcome.committed for outcome in outcomes) > 1000
    assert sum(outcome.changes > 5 for outcome in outcomes) > 20
    assert sum(outcome.term > 5 for outcome in outcomes) > 10
    assert sum(outcome.left_behind for outcome in outcomes) < 4


@pytest.mark.pure_python
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.__name__)
def test_random_runs_find_each_planted_bug(mutant: Callable[[], Patches]) -> None:
    """The seed that finds a planted bug passes without the bug."""
    seeds = [FOUND_LATE.get(mutant.__name__, 0), *range(MUTANT_SEEDS_MAX)]
    with applied(mutant):
        found = next((seed for seed in seeds if explorer.failure_of(seed)), None)
    assert found is not None, f"{mutant.__name__} was not found by {MUTANT_SEEDS_MAX} seeds"
    print(f"{mutant.__name__} was found by seed {found}")
    assert not explorer.failure_of(found)


def test_a_failure_is_printed_with_the_command_that_repeats_it(capsys: pytest.CaptureFixture[str]) -> None:
    assert explorer.report([[(7, "Violation: two leaders\n")], []]) == 1
    printed = capsys.readouterr().out
    assert "seed 7 failed" in printed
    assert "replay: python -m tests.server.raft.explorer --seeds 7:8 --trace" in printed
