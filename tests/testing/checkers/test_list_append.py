"""The checker of lists finds and names planted anomalies, agrees with the definition of snapshot isolation on 4,000
small histories, and checks large histories in time."""

from itertools import combinations
from random import Random

import pytest

from nokv.testing.checkers.history import Call, Outcome
from nokv.testing.checkers.list_append import check_lists
from nokv.testing.checkers.operations import AppendTo, ListTransaction, ReadList, Step
from tests.testing.checkers.making import call, intervals

pytestmark = pytest.mark.slow

Lists = dict[str, tuple[int, ...]]

# ---- the definition of snapshot isolation, as a slow search ---------------------------------------------------------


def is_snapshot_isolated(calls: list[Call]) -> bool:
    """Whether all committed and some unknown transactions can get a time for their start and for their commit, such
    that

    - each transaction reads what had been committed at its start,
    - no transaction appends to a list to which another one has appended since its start,
    - a transaction that ended before another one began has committed before the other one's start.
    """
    known = [one for one in calls if one.outcome is Outcome.OK]
    unknown = [one for one in calls if one.outcome is Outcome.UNKNOWN]
    return any(
        _place([*known, *chosen], {}, {}, set())
        for count in range(len(unknown) + 1)
        for chosen in combinations(unknown, count)
    )


def _place(calls: list[Call], lists: Lists, started: dict[int, Lists], committed: set[int]) -> bool:
    """Try to place the remaining starts and commits, one after the other."""
    if len(committed) == len(calls):
        return True
    for at, one in enumerate(calls):
        assert isinstance(one.operation, ListTransaction)
        if at not in started:
            in_time = all(other in committed for other in range(len(calls)) if calls[other].precedes(one))
            if in_time and _reads_fit(one, lists) and _place(calls, lists, {**started, at: lists}, committed):
                return True
        elif at not in committed:
            appends = [step for step in one.operation.steps if isinstance(step, AppendTo)]
            if all(started[at].get(step.key, ()) == lists.get(step.key, ()) for step in appends):
                after = dict(lists)
                for step in appends:
                    after[step.key] = (*after.get(step.key, ()), step.element)
                if _place(calls, after, started, committed | {at}):
                    return True
    return False


def _reads_fit(one: Call, snapshot: Lists) -> bool:
    assert isinstance(one.operation, ListTransaction)
    own = dict(snapshot)
    for step in one.operation.steps:
        if isinstance(step, AppendTo):
            own[step.key] = (*own.get(step.key, ()), step.element)
        elif one.told and step.elements is not None and step.elements != own.get(step.key, ()):
            return False
    return True


# ---- histories written by hand --------------------------------------------------------------------------------------


def r(key: str, *elements: int) -> ReadList:
    return ReadList(key, elements)


def a(key: str, element: int) -> AppendTo:
    return AppendTo(key, element)


def txn(began: int, ended: int | None, *steps: Step, failed: bool = False) -> Call:
    return call(ListTransaction(steps), began, ended, failed=failed)


PLANTED: dict[str, list[Call]] = {
    "G0": [
        txn(0, 10, a("x", 1), a("y", 1)),
        txn(1, 11, a("x", 2), a("y", 2)),
        txn(20, 21, r("x", 1, 2), r("y", 2, 1)),
    ],
    "G1a": [txn(0, 1, a("x", 1), failed=True), txn(2, 3, r("x", 1))],
    "G1b": [txn(0, 10, a("x", 1), a("x", 2)), txn(1, 9, r("x", 1)), txn(20, 21, r("x", 1, 2))],
    "G1c": [txn(0, 10, a("x", 1), r("y", 1)), txn(1, 11, a("y", 1), r("x", 1))],
    "lost update": [
        txn(0, 10, r("x"), a("x", 1)),
        txn(1, 11, r("x"), a("x", 2)),
        txn(20, 21, r("x", 1, 2)),
    ],
    "G-single": [
        txn(0, 10, a("x", 1), a("y", 1)),
        txn(1, 11, r("x", 1), r("y")),
        txn(20, 21, r("x", 1), r("y", 1)),
    ],
    "G-nonadjacent": [
        # a long fork: two readers see the commits of two writers in different orders
        txn(0, 10, a("x", 1)),
        txn(1, 11, a("y", 1)),
        txn(2, 12, r("x", 1), r("y")),
        txn(3, 13, r("x"), r("y", 1)),
        txn(20, 21, r("x", 1), r("y", 1)),
    ],
    "G0-realtime": [txn(0, 1, a("x", 1)), txn(2, 3, a("x", 2)), txn(4, 5, r("x", 2, 1))],
    "G1c-realtime": [txn(0, 1, r("x", 1)), txn(2, 3, a("x", 1)), txn(4, 5, r("x", 1))],
    "G-single-realtime": [txn(0, 1, a("x", 1)), txn(2, 3, r("x")), txn(4, 5, r("x", 1))],
    "internal": [txn(0, 1, a("x", 1), r("x")), txn(2, 3, r("x", 1))],
    "duplicate element": [txn(0, 1, a("x", 1)), txn(2, 3, r("x", 1, 1))],
    "phantom element": [txn(0, 1, a("x", 1)), txn(2, 3, r("x", 1, 7))],
    "incompatible order": [
        txn(0, 10, a("x", 1)),
        txn(1, 11, a("x", 2)),
        txn(2, 12, r("x", 2)),
        txn(20, 21, r("x", 1, 2)),
    ],
}


@pytest.mark.parametrize("name", PLANTED)
def test_each_anomaly_is_reported_with_its_name(name: str) -> None:
    assert not is_snapshot_isolated(PLANTED[name])
    found = check_lists(PLANTED[name])
    assert name in {anomaly.name for anomaly in found}, [anomaly.describe() for anomaly in found]


FINE: dict[str, list[Call]] = {
    "nothing": [],
    "write skew": [
        txn(0, 10, r("x"), a("y", 1)),
        txn(1, 11, r("y"), a("x", 1)),
        txn(20, 21, r("x", 1), r("y", 1)),
    ],
    "an acknowledged append that nobody reads": [txn(0, 1, a("x", 1)), txn(2, 3, a("x", 2))],
    "an unknown transaction that happened late": [
        txn(0, None, a("x", 1), a("y", 1)),
        txn(1, 2, r("x"), r("y")),
        txn(3, 4, r("y", 1), r("x", 1)),
    ],
    "an unknown transaction that never happened": [txn(0, None, a("x", 1)), txn(1, 2, r("x")), txn(3, 4, r("x"))],
    "own appends are seen, others' only as of the start": [
        txn(0, 10, r("x"), a("x", 1), r("x", 1), a("x", 2), r("x", 1, 2)),
        txn(1, 9, r("x")),
        txn(11, 12, r("x", 1, 2)),
    ],
    "a failed transaction that nobody saw": [txn(0, 1, a("x", 1), failed=True), txn(2, 3, r("x"))],
    "a read while the commit is under way shows either": [
        txn(0, 10, a("x", 1)),
        txn(1, 2, r("x", 1)),
        txn(3, 11, r("x", 1)),
    ],
}


@pytest.mark.parametrize("name", FINE)
def test_what_snapshot_isolation_allows_is_not_reported(name: str) -> None:
    assert is_snapshot_isolated(FINE[name])
    assert check_lists(FINE[name]) == []


def test_a_partly_visible_transaction_of_unknown_outcome_is_found() -> None:
    calls = [
        txn(0, None, a("x", 1), a("y", 1)),
        txn(1, 2, r("x", 1), r("y")),
        txn(3, 4, r("x", 1), r("y")),
    ]
    assert not is_snapshot_isolated(calls)
    assert {anomaly.name for anomaly in check_lists(calls)} == {"G-single"}


def test_a_cycle_is_described_in_words() -> None:
    (anomaly,) = check_lists(PLANTED["G-single"])
    assert anomaly.proof.splitlines() == [
        "T0 [append x 1, append y 1] was read by",
        "  T1 [r x (1), r y ()] did not see",
        "  T0",
    ]
    (anomaly,) = check_lists(PLANTED["G-single-realtime"])
    assert "T0 [append x 1] had ended before the begin of" in anomaly.proof


# ---- random histories -----------------------------------------------------------------------------------------------


class DiceStore:
    """A store that returns the results of snapshot isolation, unless one of its bugs occurs."""

    BUGS = ("stale", "mixed", "late", "split", "blind", "undead", "lost", "none", "none", "none")

    def __init__(self, random: Random) -> None:
        self.random = random
        self.bug = random.choice(self.BUGS)
        self.committed: list[tuple[float, float, dict[str, list[int]], dict[str, float]]] = []
        """(start, commit, appends, key -> time at which they become visible)"""

    def strikes(self, bug: str) -> bool:
        return self.bug == bug and self.random.random() < 0.5

    def commit(self, start: float, moment: float, appends: dict[str, list[int]]) -> Outcome:
        meanwhile = {key for _, other, keys, _ in self.committed if start < other < moment for key in keys}
        if meanwhile & set(appends) and not self.strikes("blind"):
            if not self.strikes("undead"):
                return Outcome.FAIL
            outcome = Outcome.FAIL
        else:
            outcome = Outcome.OK
        if self.strikes("lost"):
            return outcome
        visible = {key: moment + (self.random.choice((0, 3)) if self.strikes("split") else 0) for key in appends}
        self.committed.append((start, moment, appends, visible))
        return outcome

    def read(self, key: str, start: float) -> tuple[int, ...]:
        if self.strikes("mixed") or self.strikes("stale"):
            start -= 3
        elif self.strikes("late"):
            start += 3
        seen = [(visible[key], appends[key]) for _, _, appends, visible in self.committed if key in appends]
        return tuple(element for at, elements in sorted(seen) if at <= start for element in elements)


def random_history(random: Random, *, finals: bool) -> list[Call]:
    """Up to four transactions on two lists. With `finals`, a last transaction reads both lists after all others have
    ended."""
    spans = intervals(random, random.randint(2, 4), random.randint(1, 3))
    store = DiceStore(random)
    elements = iter(range(1, 100))
    planned = []
    for began, ended in spans:
        start = random.uniform(began, ended)
        moment = random.uniform(start, ended)
        steps = [
            AppendTo(key, next(elements)) if random.random() < 0.5 else ReadList(key)
            for key in random.choices("xy", k=random.randint(1, 3))
        ]
        planned.append((moment, start, began, ended, steps))
    planned.sort(key=lambda one: one[0])
    outcomes = []
    for moment, start, _began, _ended, steps in planned:
        appends: dict[str, list[int]] = {}
        for step in steps:
            if isinstance(step, AppendTo):
                appends.setdefault(step.key, []).append(step.element)
        outcomes.append(store.commit(start, moment, appends))
    calls = []
    for (_moment, start, began, ended, steps), outcome in zip(planned, outcomes, strict=True):
        answered = _answers(steps, start, store)
        if random.random() < 0.15:
            calls.append(txn(began, None, *steps))
        else:
            calls.append(txn(began, ended, *answered, failed=outcome is Outcome.FAIL))
    if finals:
        end = spans[-1][1] + 100
        calls.append(txn(end, end + 1, ReadList("x", store.read("x", end)), ReadList("y", store.read("y", end))))
    return sorted(calls, key=lambda one: one.began)


def _answers(steps: list[Step], start: float, store: DiceStore) -> list[Step]:
    own: Lists = {}
    base: Lists = {}
    answered: list[Step] = []
    for step in steps:
        if isinstance(step, AppendTo):
            own[step.key] = (*own.get(step.key, ()), step.element)
            answered.append(step)
        else:
            if step.key not in base or store.bug == "mixed":
                base[step.key] = tuple(e for e in store.read(step.key, start) if e not in own.get(step.key, ()))
            answered.append(ReadList(step.key, base[step.key] + own.get(step.key, ())))
    return answered


def test_small_random_histories_get_the_verdict_of_the_definition() -> None:
    """If the last state of all lists is known, the checker is exact."""
    verdicts = {True: 0, False: 0}
    names: set[str] = set()
    for seed in range(4000):
        calls = random_history(Random(seed), finals=True)
        legal = is_snapshot_isolated(calls)
        found = check_lists(calls)
        assert (not found) == legal, f"seed {seed}: {[one.describe() for one in calls]} {found}"
        verdicts[legal] += 1
        names |= {anomaly.name for anomaly in found}
    assert min(verdicts.values()) > 500, f"the random histories have too few legal or illegal cases: {verdicts}"
    assert len(names) >= 8, f"the random histories have only these anomalies: {sorted(names)}"


def test_valid_histories_without_the_last_state_are_not_reported() -> None:
    for seed in range(4000):
        calls = random_history(Random(seed), finals=False)
        assert not check_lists(calls) or not is_snapshot_isolated(calls), f"seed {seed}"


# ---- large histories ------------------------------------------------------------------------------------------------


def large_history(seed: int, transactions: int, *, keys: int, clients: int) -> list[Call]:
    """A history of concurrent clients on a store that keeps snapshot isolation."""
    random = Random(seed)
    free = [0.0] * clients
    planned = []
    for number in range(transactions):
        client = min(range(clients), key=free.__getitem__)
        began = free[client] + random.random()
        start = began + random.random()
        moment = start + random.random()
        ended = free[client] = moment + random.random()
        steps: list[Step] = [
            AppendTo(key, 10 * number + at) if random.random() < 0.5 else ReadList(key)
            for at, key in enumerate(f"k{min(random.randrange(keys), random.randrange(keys))}" for _ in range(3))
        ]
        planned.append((moment, start, began, ended, steps))
    order = sorted(range(transactions), key=lambda at: planned[at][0])
    lists: dict[str, list[tuple[float, int]]] = {}
    conflicts = set()
    for at in order:
        moment, start, _began, _ended, steps = planned[at]
        appended = [step for step in steps if isinstance(step, AppendTo)]
        if any(lists.get(step.key, [(-1.0, 0)])[-1][0] > start for step in appended):
            conflicts.add(at)
            continue
        for step in appended:
            lists.setdefault(step.key, []).append((moment, step.element))
    ends = sorted((place, at, which) for at, one in enumerate(planned) for which, place in enumerate(one[2:4]))
    places = {(at, which): place for place, (_, at, which) in enumerate(ends)}
    calls = []
    for at, (_moment, start, _began, _ended, steps) in enumerate(planned):
        own: Lists = {}
        answered: list[Step] = []
        for step in steps:
            if isinstance(step, AppendTo):
                own[step.key] = (*own.get(step.key, ()), step.element)
                answered.append(step)
            else:
                seen = tuple(element for when, element in lists.get(step.key, []) if when <= start)
                answered.append(ReadList(step.key, seen + own.get(step.key, ())))
        calls.append(txn(places[at, 0], places[at, 1], *answered, failed=at in conflicts))
    return calls


@pytest.mark.timeout(60)
def test_ten_thousand_transactions_pass_in_time() -> None:
    calls = large_history(3, 10_000, keys=300, clients=16)
    assert sum(one.outcome is Outcome.OK for one in calls) > 7000
    assert check_lists(calls) == []


def test_one_outdated_read_in_a_large_history_is_found() -> None:
    """One read returns the list without its last element, although that element had been acknowledged."""
    found = 0
    for seed in range(3):
        calls = large_history(seed, 2000, keys=30, clients=8)
        random = Random(seed)
        long_ago = [at for at, one in enumerate(calls) if at > 1000 and _first_long_read(one) is not None and one.told]
        at = random.choice(long_ago)
        step = _first_long_read(calls[at])
        assert step is not None and step.elements is not None
        stale = ReadList(step.key, step.elements[: len(step.elements) // 2])
        calls[at] = txn(calls[at].began, calls[at].ended, stale)
        found += bool(check_lists(calls))
    assert found == 3


def _first_long_read(one: Call) -> ReadList | None:
    assert isinstance(one.operation, ListTransaction)
    step = one.operation.steps[0]
    return step if isinstance(step, ReadList) and len(step.elements or ()) > 8 else None
