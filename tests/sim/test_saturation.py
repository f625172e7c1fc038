"""With default settings, splits by load leave no saturated table slower than it is in one region."""

import pytest

from ops.bench.scaling.split_costs import CALLS
from tests.sim.saturation import RATE_MIN, measured_costs, saturate

pytestmark = pytest.mark.soak


@pytest.mark.parametrize("workers", [2, 4, 8])
@pytest.mark.parametrize("call", CALLS)
def test_a_saturated_table_keeps_its_rate(call: str, workers: int) -> None:
    costs = measured_costs(call)
    assert saturate(call, workers, costs).rate >= RATE_MIN * saturate(call, workers, costs, splits=False).rate


def test_splits_that_cost_more_than_expected_are_undone_under_load() -> None:
    outcome = saturate("find", 4, {1: 100, 2: 300, 4: 600})
    assert outcome.regions == 1 < outcome.regions_max
    assert outcome.rate >= RATE_MIN * 10_000
