"""Seeds in which a majority of the nodes is lost. `./run sim --recover` runs more of them."""

import pytest

from tests.sim.runner import Job, one


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", [*range(30), 874357319])
def test_a_recovery_keeps_the_writes_of_the_survivors_and_reports_all_other_differences(seed: int) -> None:
    report = one(seed, Job(recover=True))
    assert not report.failure, report.failure
