"""The checker of scans finds planted violations, and agrees with the definition on 4,000 small histories."""

from itertools import combinations, permutations
from random import Random

import pytest

from nokv.testing.checkers.history import Call, Outcome
from nokv.testing.checkers.operations import Exclude, Include, ScanKeys
from nokv.testing.checkers.scans import check_scans
from tests.testing.checkers.making import call, in_sequence, intervals, respects_time

pytestmark = pytest.mark.slow


def scan(*keys: str, first: str = "", end: str = "", reverse: bool = False) -> ScanKeys:
    return ScanKeys(first, end, reverse, keys)


PLANTED: dict[str, list[Call]] = {
    "incomplete scan": in_sequence([Include("a"), Include("b"), scan("a")]),
    "stale scan": in_sequence([Include("a"), Exclude("a"), scan("a")]),
    "scan out of order": in_sequence([Include("a"), Include("b"), scan("b", "a")]),
    "scan out of range": in_sequence([Include("a"), Include("b"), scan("a", "b", end="b")]),
}

FINE: dict[str, list[Call]] = {
    "nothing": [],
    "all that is there": in_sequence([Include("b"), Include("a"), scan("a", "b"), scan("b", "a", reverse=True)]),
    "only the range": in_sequence([Include("a"), Include("b"), Include("c"), scan("b", first="b", end="c")]),
    "what comes meanwhile may be in it or not": [
        call(Include("a"), 0, 9),
        call(scan("a"), 1, 5),
        call(scan(), 2, 6),
    ],
    "an unknown exclusion": [
        call(Include("a"), 0, 1),
        call(Exclude("a"), 2),
        call(scan(), 3, 4),
        call(scan("a"), 5, 6),
    ],
    "a failed inclusion": [call(Include("a"), 0, 1, failed=True), call(scan(), 2, 3)],
}


@pytest.mark.parametrize("name", PLANTED)
def test_each_anomaly_is_reported_with_its_name(name: str) -> None:
    assert [anomaly.name for anomaly in check_scans(PLANTED[name])] == [name]


@pytest.mark.parametrize("name", FINE)
def test_valid_histories_are_not_reported(name: str) -> None:
    assert check_scans(FINE[name]) == []


def test_a_scanned_key_that_no_client_has_created_is_reported() -> None:
    assert [anomaly.name for anomaly in check_scans(in_sequence([scan("z")]))] == ["stale scan"]


# ---- the definition of a correct scan, as a slow search -------------------------------------------------------------


def can_be_ordered(calls: list[Call]) -> bool:
    """Whether, for each key alone, all known writes, some unknown writes and the scan have an order that explains the
    scan."""
    (look,) = (one for one in calls if isinstance(one.operation, ScanKeys))
    assert isinstance(look.operation, ScanKeys)
    shown = look.operation.keys or ()
    for key in "ab":
        writes = [one for one in calls if isinstance(one.operation, Include | Exclude) and one.operation.key == key]
        known = [one for one in writes if one.outcome is Outcome.OK]
        unknown = [one for one in writes if one.outcome is Outcome.UNKNOWN]
        if not any(
            explains(order, look, key in shown)
            for count in range(len(unknown) + 1)
            for chosen in combinations(unknown, count)
            for order in permutations([look, *known, *chosen])
        ):
            return False
    return True


def explains(order: tuple[Call, ...], look: Call, shown: bool) -> bool:
    there = False
    for one in order:
        if one is look:
            return there == shown and respects_time(order)
        there = isinstance(one.operation, Include)
    raise AssertionError("the order lacks the scan")


def random_history(random: Random) -> list[Call]:
    spans = intervals(random, random.randint(2, 6), random.randint(1, 3))
    looking = random.randrange(len(spans))
    calls = []
    there = {"a": False, "b": False}
    for at, (began, ended) in enumerate(spans):
        if at == looking:
            keys = [key for key in "ab" if there[key] == (random.random() < 0.85)]
            calls.append(call(scan(*keys), began, ended))
            continue
        key = random.choice("ab")
        includes = random.random() < 0.6
        unknown, failed = random.random() < 0.15, random.random() < 0.1
        there[key] = there[key] if failed else includes
        operation = Include(key) if includes else Exclude(key)
        calls.append(call(operation, began, None if unknown else ended, failed=failed))
    return calls


def test_small_random_histories_get_the_verdict_of_the_definition() -> None:
    verdicts = {True: 0, False: 0}
    for seed in range(4000):
        calls = random_history(Random(seed))
        legal = can_be_ordered(calls)
        assert (check_scans(calls) == []) == legal, f"seed {seed}: {[one.describe() for one in calls]}"
        verdicts[legal] += 1
    assert min(verdicts.values()) > 800, f"the random histories have too few legal or illegal cases: {verdicts}"
