"""When a child process that has ended is started again, in virtual time."""

from random import Random

import pytest

from nokv.node.supervision.restarts import (
    BACKOFF_MS,
    BACKOFF_MS_MAX,
    HEALTHY_MS,
    START_ATTEMPTS_MAX,
    GiveUp,
    RestartAt,
    RestartPolicy,
)
from nokv.node.supervision.supervisor import describe_exit


def waits(policy: RestartPolicy, deaths: int, *, lifetime_ms: int = 1) -> list[int]:
    """The delays between restarts if each process lives for `lifetime_ms`."""
    now_ms, found = 0, []
    for _ in range(deaths):
        policy.started(now_ms)
        now_ms += lifetime_ms
        verdict = policy.on_exit(now_ms, 1, node_was_ready=True)
        assert isinstance(verdict, RestartAt)
        found.append(verdict.at_ms - now_ms)
        now_ms = verdict.at_ms
    return found


def test_the_delay_doubles_up_to_its_limit_and_is_shortened_by_at_most_half() -> None:
    for seed in range(50):
        expected = BACKOFF_MS
        for wait in waits(RestartPolicy(Random(seed)), 12):
            assert expected // 2 <= wait <= expected
            expected = min(2 * expected, BACKOFF_MS_MAX)


def test_delays_depend_on_the_given_random_generator() -> None:
    assert waits(RestartPolicy(Random(1)), 9) == waits(RestartPolicy(Random(1)), 9)
    assert waits(RestartPolicy(Random(1)), 9) != waits(RestartPolicy(Random(2)), 9)


def test_after_ten_healthy_seconds_the_delay_begins_anew() -> None:
    policy = RestartPolicy(Random(3))
    waits(policy, 8)
    assert all(wait <= BACKOFF_MS for wait in waits(policy, 1, lifetime_ms=HEALTHY_MS))
    assert policy.restarts == 9


def test_the_delay_also_doubles_if_no_process_can_be_created() -> None:
    """The previous lifetime of the child does not matter. A process that was never created is not counted as a
    restart."""
    policy = RestartPolicy(Random(4))
    policy.started(0)
    verdict = policy.on_exit(HEALTHY_MS, -9, node_was_ready=True)
    expected = BACKOFF_MS
    for _ in range(8):
        assert isinstance(verdict, RestartAt)
        now_ms, expected = verdict.at_ms, min(2 * expected, BACKOFF_MS_MAX)
        verdict = policy.start_failed(now_ms)
        assert expected // 2 <= verdict.at_ms - now_ms <= expected
    assert policy.restarts == 1


@pytest.mark.parametrize("code", [2, 5, 6, 7])
def test_a_permanent_failure_before_the_node_is_ready_stops_it_at_once(code: int) -> None:
    policy = RestartPolicy(Random(1))
    policy.started(0)
    assert policy.on_exit(10, code, node_was_ready=False) == GiveUp(code)


@pytest.mark.parametrize("code", [2, 5, 6, 7])
def test_the_same_failure_after_the_node_was_ready_causes_a_restart(code: int) -> None:
    policy = RestartPolicy(Random(1))
    policy.started(0)
    assert isinstance(policy.on_exit(10, code, node_was_ready=True), RestartAt)


@pytest.mark.parametrize(("code", "ending"), [(1, 1), (-9, 1), (0, 1)])
def test_before_the_node_is_ready_the_number_of_failures_is_limited(code: int, ending: int) -> None:
    policy = RestartPolicy(Random(1))
    for attempt in range(START_ATTEMPTS_MAX):
        policy.started(attempt * 100)
        verdict = policy.on_exit(attempt * 100 + 1, code, node_was_ready=False)
        assert isinstance(verdict, GiveUp) is (attempt == START_ATTEMPTS_MAX - 1)
    assert verdict == GiveUp(ending)


def test_the_end_of_a_child_is_described_also_for_a_signal_without_a_name() -> None:
    assert [describe_exit(code) for code in (3, -9, -40)] == ["code 3", "SIGKILL", "signal 40"]
