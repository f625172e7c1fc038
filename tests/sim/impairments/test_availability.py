"""Every region continues to accept writes while one store or one link is impaired.

`./run sim --impair all --seeds A:B` runs more seeds than these tests.
"""

import pytest

from tests.sim.__main__ import replay
from tests.sim.impairments.kinds import IMPAIRMENTS, impairments_of
from tests.sim.runner import Job, one

SEEDS = 1
"""Seeds for each impairment."""
FOUND = ((723, "disk-slow"), (853159356, "disk-full"))
"""Further seeds that have found a bug. 723: schedulers transferred leaderships to a store with a slow
disk repeatedly. 853159356: a region is split just before the planned end of the impairment."""
VARIANTS = ("link-cut", "isolated", "disk-nearly-full", "node-paused", "node-down")
"""Only `./run soak` runs these impairments. Every commit runs a similar impairment for each."""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "impairment", [pytest.param(name, marks=pytest.mark.soak if name in VARIANTS else ()) for name in IMPAIRMENTS]
)
def test_regions_accept_writes_during_an_impairment(impairment: str) -> None:
    job = Job(impaired=impairment)
    for seed in range(SEEDS):
        report = one(seed, job)
        assert not report.failure, f"{replay(seed, job)}\n{report.failure}"
        assert report.faults == {impairment: 1}


@pytest.mark.soak
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("seed", "impairment"), FOUND)
def test_seeds_that_have_found_a_bug_pass(seed: int, impairment: str) -> None:
    job = Job(impaired=impairment)
    report = one(seed, job)
    assert not report.failure, f"{replay(seed, job)}\n{report.failure}"


def test_impairments_are_chosen_by_name() -> None:
    assert impairments_of("all") == tuple(IMPAIRMENTS)
    assert impairments_of("disk-slow,link-cut") == ("disk-slow", "link-cut")
    assert impairments_of("") == ()
    with pytest.raises(ValueError, match="nonsense"):
        impairments_of("nonsense")
