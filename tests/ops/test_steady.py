"""The verdict and the loads of `python -m ops.cluster_tests steady`."""

import pytest

from nokv.testing import MemoryClient
from ops.cluster_tests.steady.costs import Minute, missed_limits, ratios_of, with_sum
from ops.cluster_tests.steady.loads import QueueLoad, WrongResultError

pytestmark = pytest.mark.slow


def minutes(count: int, worker: float, delivered: float = 1.0) -> list[Minute]:
    return [Minute(100, 0.5, {"queue": delivered}, {"rss_mib": with_sum({"worker": worker, "client": 500})})] * count


@pytest.mark.parametrize(("last", "passes"), [(120, True), (121, False)])
def test_the_servers_in_the_last_minutes_are_compared_with_minutes_20_to_30(last: int, passes: bool) -> None:
    run = minutes(20, 1) + minutes(10, 100) + minutes(5, 900) + minutes(10, last)
    assert ratios_of(run) == {"rss_mib": {"servers": last / 100, "worker": last / 100, "client": 1}}
    assert (missed_limits(run, 0.95) == []) == passes


def test_overlapping_minutes_are_not_compared() -> None:
    assert ratios_of(minutes(39, 100)) == {}


def test_a_load_that_falls_behind_misses_a_limit() -> None:
    run = minutes(35, 100) + minutes(10, 100, delivered=0.9)
    assert missed_limits(run, 0.95) == ["queue made 90.0% of its calls in the last minutes, less than 95%"]


def test_an_unexpected_job_is_a_wrong_result() -> None:
    with MemoryClient() as db:
        load = QueueLoad(db)
        load.step(0)
        with pytest.raises(WrongResultError, match="found 1, expected 2"):
            load.step(2)
