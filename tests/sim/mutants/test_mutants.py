"""The simulator finds each planted bug with its recorded seed. A checker that has never failed proves nothing."""

from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from tests.sim.mutants import MUTANTS, Mutant
from tests.sim.runner import job_of, one

BROKEN_PATCH = ("TypeError", "AttributeError", "NameError", "ValueError")
"""Errors of a patch that no longer fits the code. A run with such an error has not found the planted bug."""
EVERY_COMMIT = {
    "leaders-need-no-answers",
    "hung-disks-count-as-replicas",
    "vote-not-persisted",
    "applied-index-outside-the-transaction",
    "commit-without-majority",
    "lease-by-own-settings",
    "oracle-window-not-persisted",
    "lease-not-looked-at-again",
    "rollback-over-a-commit",
    "identity-used-twice",
    "refresh-is-not-a-read",
    "watch-with-a-gap-after-a-split",
    "live-lock-counts-as-rollback",
    "collected-start-counts-as-rollback",
    "correction-of-the-last-tick",
}
"""Bugs that different checkers find quickly. `./run soak` searches for all bugs."""


def test_there_are_enough_planted_bugs() -> None:
    """A few planted bugs would say little about the checkers."""
    assert len(MUTANTS) >= 15
    assert MUTANTS.keys() >= EVERY_COMMIT


@pytest.mark.pure_python
@pytest.mark.parametrize("name", MUTANTS)
def test_a_planted_bug_patches_code_that_exists(name: str) -> None:
    with ExitStack() as stack:
        assert [stack.enter_context(patch) for patch in MUTANTS[name].plant()]


@pytest.mark.slow
@pytest.mark.pure_python
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    "mutant",
    [
        pytest.param(bug, id=name, marks=() if name in EVERY_COMMIT else pytest.mark.soak)
        for name, bug in MUTANTS.items()
    ],
)
def test_a_planted_bug_is_found(mutant: Mutant) -> None:
    report = one(mutant.seed, job_of(mutant))
    assert mutant.is_found_by(report.failure), (
        f"seed {mutant.seed} misses the bug: run ./run sim --mutants {mutant.name} --renew\n{report.failure}"
    )
    verdict = report.failure.splitlines()[-1]
    assert not verdict.startswith(BROKEN_PATCH), f"{mutant.name} no longer fits the code: {report.failure}"
    print(f"{mutant.name}: seed {report.seed}: {verdict}")


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("mutant", MUTANTS.values(), ids=lambda mutant: mutant.name)
def test_the_seed_that_finds_a_planted_bug_is_clean_without_it(mutant: Mutant) -> None:
    report = one(mutant.seed, replace(job_of(mutant), mutant=""))
    assert not report.failure, report.failure
