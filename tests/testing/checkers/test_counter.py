"""The checker of counters finds planted violations, and agrees with the definition of linearizability on 4,000 small
histories."""

from random import Random

import pytest

from nokv.testing.checkers.counter import check_counters
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.operations import Add, Get
from tests.testing.checkers.making import call, in_sequence, intervals
from tests.testing.checkers.test_linearizability import can_be_ordered

pytestmark = pytest.mark.slow

PLANTED: dict[str, list[Call]] = {
    "lost addition": in_sequence([Add("c", 1), Add("c", 1), Get("c", 1)]),
    "repeated addition": [call(Add("c", 1), 0), call(Add("c", 5), 1, 2, failed=True), call(Get("c", 2), 3, 4)],
    "counter went back": [call(Add("c", 1), 0), call(Get("c", 1), 1, 2), call(Get("c"), 3, 4)],
}

FINE: dict[str, list[Call]] = {
    "nothing": [],
    "nobody added": in_sequence([Get("c", 5)]),
    "an unknown addition comes late": [call(Add("c", 1), 0), call(Get("c"), 1, 2), call(Get("c", 1), 3, 4)],
    "reads beside each other disagree": [
        call(Add("c", 1), 0, 9),
        call(Get("c", 1), 1, 5),
        call(Get("c"), 2, 6),
    ],
    "amounts add up": in_sequence([Add("c", 3), Get("c", 3), Add("c", 4), Get("c", 7)]),
}


@pytest.mark.parametrize("name", PLANTED)
def test_each_anomaly_is_reported_with_its_name(name: str) -> None:
    assert [anomaly.name for anomaly in check_counters(PLANTED[name])] == [name]


@pytest.mark.parametrize("name", FINE)
def test_valid_histories_are_not_reported(name: str) -> None:
    assert check_counters(FINE[name]) == []


def random_history(random: Random) -> list[Call]:
    calls = []
    total = 0
    for began, ended in intervals(random, random.randint(2, 6), random.randint(1, 3)):
        if random.random() < 0.5:
            dice = random.random()
            total += dice < 0.85
            calls.append(call(Add("c", 1), began, None if dice > 0.7 else ended, failed=0.6 < dice < 0.7))
        else:
            shown = max(0, total + random.choice((0, 0, 0, 0, -1, 1)))
            calls.append(call(Get("c", shown or None), began, ended))
    return calls


def test_small_random_histories_get_the_verdict_of_the_definition() -> None:
    """If every addition adds one, the checker's rules are equivalent to linearizability."""
    verdicts = {True: 0, False: 0}
    for seed in range(4000):
        calls = random_history(Random(seed))
        if not any(isinstance(one.operation, Add) for one in calls):
            continue
        legal = can_be_ordered(calls)
        assert (check_counters(calls) == []) == legal, f"seed {seed}: {[one.describe() for one in calls]}"
        verdicts[legal] += 1
    assert min(verdicts.values()) > 800, f"the random histories have too few legal or illegal cases: {verdicts}"
