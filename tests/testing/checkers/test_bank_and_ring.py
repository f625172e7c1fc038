"""The checkers of banks and rings find planted violations. On small random histories, these checkers agree with a
search that tries all outcomes of unknown transfers."""

from itertools import combinations
from random import Random

import pytest

from nokv.testing.checkers.bank import check_bank
from nokv.testing.checkers.history import Call, Outcome
from nokv.testing.checkers.operations import Audit, Transfer, Walk
from nokv.testing.checkers.ring import check_ring
from tests.testing.checkers.making import call, in_sequence, intervals

pytestmark = pytest.mark.slow

OPENING = {"a": 10, "b": 10}


def audit(a: int, b: int) -> Audit:
    return Audit((("a", a), ("b", b)))


PLANTED: dict[str, list[Call]] = {
    "wrong total": [call(Transfer("a", "b", 3), 0, 9), call(audit(7, 10), 1, 2), call(audit(7, 13), 10, 11)],
    "negative balance": in_sequence([Transfer("a", "b", 10), Transfer("a", "b", 1), audit(-1, 21)]),
    "wrong accounts": in_sequence([Audit((("a", 20),))]),
    "wrong balance": in_sequence([Transfer("a", "b", 3), audit(10, 10)]),
}


@pytest.mark.parametrize("name", PLANTED)
def test_each_anomaly_is_reported_with_its_name(name: str) -> None:
    assert name in {anomaly.name for anomaly in check_bank(PLANTED[name], OPENING)}


def test_a_failed_transfer_that_took_effect_is_found() -> None:
    calls = [call(Transfer("a", "b", 3), 0, 1, failed=True), call(audit(7, 13), 2, 3)]
    assert {anomaly.name for anomaly in check_bank(calls, OPENING)} == {"wrong balance"}


def test_concurrent_transfers_and_unknown_outcomes_are_allowed() -> None:
    calls = [
        call(Transfer("a", "b", 3), 0, 5),
        call(audit(10, 10), 1, 2),
        call(audit(7, 13), 3, 4),
        call(Transfer("b", "a", 1), 6),
        call(Transfer("b", "a", 2), 7),
        call(audit(7, 13), 8, 9),
        call(audit(9, 11), 10, 11),
    ]
    assert check_bank(calls, OPENING) == []


def test_balances_are_not_checked_if_a_transfer_ends_after_the_last_audit() -> None:
    assert check_bank([call(audit(10, 10), 0, 1), call(Transfer("a", "b", 3), 2, 3)], OPENING) == []


def explained(calls: list[Call], last: Audit) -> bool:
    """Whether some choice of the unknown transfers, together with all known ones, leads to the last audit."""
    known = [one for one in calls if one.outcome is Outcome.OK]
    unknown = [one for one in calls if one.outcome is Outcome.UNKNOWN]
    for count in range(len(unknown) + 1):
        for chosen in combinations(unknown, count):
            balances = dict(OPENING)
            for one in (*known, *chosen):
                assert isinstance(one.operation, Transfer)
                balances[one.operation.source] -= one.operation.amount
                balances[one.operation.target] += one.operation.amount
            if tuple(balances.items()) == last.balances:
                return True
    return False


def test_last_audits_get_the_verdict_of_the_definition() -> None:
    """All transfers move one unit in the same direction. If all transfers have the same direction, the checker's
    bounds are as exact as trying every choice."""
    verdicts = {True: 0, False: 0}
    for seed in range(4000):
        random = Random(seed)
        calls = []
        moved = 0
        for began, ended in intervals(random, random.randint(1, 5), 3):
            unknown, failed = random.random() < 0.3, random.random() < 0.2
            moved += (not failed) if not unknown else random.random() < 0.5
            calls.append(call(Transfer("a", "b", 1), began, None if unknown else ended, failed=failed))
        moved = max(0, moved + random.choice((0, 0, 0, -1, 1)))
        last = audit(10 - moved, 10 + moved)
        legal = explained(calls, last)
        assert (check_bank([*calls, call(last, 100, 101)], OPENING) == []) == legal, f"seed {seed}"
        verdicts[legal] += 1
    assert min(verdicts.values()) > 800, f"the random histories have too few legal or illegal cases: {verdicts}"


RINGS: dict[str, tuple[tuple[tuple[int, int], ...], bool]] = {
    "as it was made": (((0, 1), (1, 2), (2, 3), (3, 0)), True),
    "rotated": (((0, 2), (2, 1), (1, 3), (3, 0)), True),
    "two rings": (((0, 1), (1, 0), (2, 3), (3, 2)), False),
    "two ways into one node": (((0, 1), (1, 2), (2, 1), (3, 0)), False),
    "a node without a successor": (((0, 1), (1, 2), (3, 0)), False),
    "a foreign node": (((0, 1), (1, 9), (9, 2), (2, 3), (3, 0)), False),
    "empty": ((), False),
}


@pytest.mark.parametrize("name", RINGS)
def test_a_ring_is_one_cycle_of_all_nodes(name: str) -> None:
    successors, whole = RINGS[name]
    found = check_ring(in_sequence([Walk(successors)]), 4)
    assert [anomaly.name for anomaly in found] == ([] if whole else ["broken ring"])


def test_all_rings_of_up_to_four_nodes_get_the_verdict_of_the_definition() -> None:
    """By definition, following the successors n times from node 0 visits every node and ends at node 0."""
    wholes = 0
    for nodes in (1, 2, 3, 4):
        for code in range(nodes**nodes):
            successors = {node: code // nodes**node % nodes for node in range(nodes)}
            met, at = [], 0
            for _ in range(nodes):
                met.append(at)
                at = successors[at]
            whole = at == 0 and len(set(met)) == nodes
            wholes += whole
            assert (check_ring(in_sequence([Walk(tuple(successors.items()))]), nodes) == []) == whole
    assert wholes == 1 + 1 + 2 + 6
