"""Common operations stay short, measured in calls of Python functions (ops/bench/profiles/path_length.py)."""

from collections import Counter

import pytest

from ops.bench.profiles.path_length import measure, typical_calls

CALLS_MAX = {
    "get": {"client": 44, "router": 30, "manifest": 0, "worker": 88},
    "insert": {"client": 135, "router": 30, "manifest": 56, "worker": 460},
    "job": {"client": 265, "router": 90, "manifest": 168, "worker": 1640},
}
"""Lower a limit when a path becomes shorter. Raise it only for work that each such operation needs."""


@pytest.mark.processes
@pytest.mark.pure_python
@pytest.mark.timeout(180)
def test_no_process_exceeds_its_calls_for_an_operation() -> None:
    counted = measure()

    wrong = [
        f"{operation} takes {calls} calls in the {process}, and the limit is {limit}"
        for operation, limits in CALLS_MAX.items()
        for process, limit in limits.items()
        if not min(1, limit) <= (calls := counted[operation][process].total()) <= limit
    ]
    assert not wrong, "\n".join([*wrong, "`python -m ops.bench.profiles.path_length --top 30` names the functions"])


def test_timers_do_not_count_even_if_they_run_in_half_of_the_repetitions() -> None:
    requests = [(at_ns, "request") for at_ns in range(15, 90, 10)]
    timers = [(at_ns, "timer") for at_ns in range(1, 50, 10)]

    assert typical_calls(requests + timers, range(10, 100, 10), requests=2) == Counter(request=2)
