"""The checkers of strict serializability find and name planted anomalies, agree with the definition on 4,000 small
histories each, and check large histories in time."""

from collections.abc import Callable, Sequence
from random import Random
from typing import TypeVar

import pytest
from msgspec.structs import replace

from nokv.testing.checkers.history import FOREVER, Call, Outcome
from nokv.testing.checkers.operations import (
    AppendTo,
    Exclude,
    ExcludeRange,
    Include,
    ListTransaction,
    RangeStep,
    RangeTransaction,
    ReadList,
    ScanKeys,
    Step,
)
from nokv.testing.checkers.serializability.lists import check_serial_lists
from nokv.testing.checkers.serializability.ranges import check_serial_ranges
from tests.testing.checkers.making import call, intervals

pytestmark = pytest.mark.slow

State = TypeVar("State")
Lists = dict[str, tuple[AppendTo, ...]]
Keys = dict[str, bool]
"""Inserted key -> whether it is still present."""

TOTAL_MAX = 2

# ---- the definition of strict serializability, as a slow search -----------------------------------------------------


def has_serial_order[State](calls: list[Call], state: State, run: Callable[[Call, State], State | None]) -> bool:
    """Whether all committed and some unknown operations can run one after the other, in an order that agrees with real
    time. `run` returns the state after an operation, or None if the operation would have another result."""
    if all(one.outcome is not Outcome.OK for one in calls):
        return True
    for one in calls:
        if one.outcome is Outcome.FAIL or any(other.outcome is Outcome.OK and other.precedes(one) for other in calls):
            continue
        after = run(one, state)
        if after == state and one.outcome is Outcome.UNKNOWN:
            continue  # it may as well not run
        if after is not None and has_serial_order([other for other in calls if other is not one], after, run):
            return True
    return False


def on_lists(steps: Sequence[Step], before: Lists) -> tuple[tuple[Step, ...], Lists | None]:
    """The steps with their results, and the lists afterwards. None: a counter passes a bound."""
    lists, answered, is_within = dict(before), [], True
    for step in steps:
        if isinstance(step, AppendTo):
            lists[step.key] = (*lists.get(step.key, ()), step)
        appends = lists.get(step.key, ())
        total = sum(one.amount for one in appends)
        is_within &= 0 <= total <= TOTAL_MAX
        elements = tuple(one.element for one in appends)
        answered.append(step if isinstance(step, AppendTo) else ReadList(step.key, elements, total))
    return tuple(answered), lists if is_within else None


def run_on_lists(one: Call, lists: Lists) -> Lists | None:
    assert isinstance(one.operation, ListTransaction)
    answered, after = on_lists(one.operation.steps, lists)
    return after if not one.told or answered == one.operation.steps else None


def on_keys(steps: Sequence[RangeStep], before: Keys) -> tuple[tuple[RangeStep, ...], Keys]:
    """The steps with their results, and the keys afterwards."""
    keys, answered = dict(before), []
    for step in steps:
        if isinstance(step, ScanKeys):
            found = sorted((key for key in keys if keys[key] and step.first <= key < step.end), reverse=step.reverse)
            answered.append(replace(step, keys=tuple(found[: step.limit or None])))
            continue
        if isinstance(step, Include) or step.key in keys:
            keys[step.key] = isinstance(step, Include)
        answered.append(step)
    return tuple(answered), keys


def run_on_keys(one: Call, keys: Keys) -> Keys | None:
    assert isinstance(one.operation, RangeTransaction)
    answered, after = on_keys(one.operation.steps, keys)
    return after if not one.told or answered == one.operation.steps else None


def with_removals(calls: Sequence[Call]) -> list[Call]:
    """The transactions, and one more for each expiry and for each key of a range deletion."""
    transactions = [one for one in calls if isinstance(one.operation, RangeTransaction)]
    inserts = [(one, step) for one in transactions for step in one.operation.steps if isinstance(step, Include)]
    for insert, step in inserts:
        if step.ttl_ms:
            transactions.append(ranges(insert.began, None, Exclude(step.key)))
        for one in calls:
            deletion = one.operation
            if isinstance(deletion, ExcludeRange) and deletion.first <= step.key < deletion.end:
                is_certain = insert.precedes(one) and one.ended != FOREVER
                if one.outcome is not Outcome.FAIL and not one.precedes(insert):
                    transactions.append(ranges(one.began, one.ended if is_certain else None, Exclude(step.key)))
    return transactions


# ---- planted anomalies ----------------------------------------------------------------------------------------------


def lists(began: int, ended: int | None, *steps: Step, failed: bool = False) -> Call:
    return call(ListTransaction(steps), began, ended, failed=failed)


def ranges(began: int, ended: int | None, *steps: RangeStep, failed: bool = False) -> Call:
    return call(RangeTransaction(steps), began, ended, failed=failed)


def get(began: int, ended: int, *elements: int) -> Call:
    return call(ListTransaction((ReadList("x", elements),), is_single_read=True), began, ended)


def timed(one: Call, *, snapshot_by: int | None = None, commit_from: int | None = None) -> Call:
    return replace(one, snapshot_by=snapshot_by, commit_from=commit_from)


def read(key: str, *elements: int, total: int | None = None) -> ReadList:
    return ReadList(key, elements, total)


def scan(*keys: str, limit: int = 0, reverse: bool = False) -> ScanKeys:
    return ScanKeys("a", "n", reverse, keys, limit)


X1, X2, Y1 = AppendTo("x", 1), AppendTo("x", 2), AppendTo("y", 1)

LIST_CASES: dict[str, tuple[str | None, list[Call]]] = {
    "write skew": ("G2-item", [lists(0, 2, read("x"), Y1), lists(1, 3, read("y"), X1)]),
    "one of the two has failed": (None, [lists(0, 2, read("x"), Y1), lists(1, 3, read("y"), X1, failed=True)]),
    "a reader sees the later writer only": (
        "G2-item",
        [lists(0, 5, read("x"), Y1), lists(1, 2, X1), lists(3, 4, read("x", 1), read("y"))],
    ),
    "lost append": ("G-single-realtime", [lists(0, 1, X1), lists(2, 3, read("x"))]),
    "late append of unknown outcome": (None, [lists(0, None, X1), lists(2, 3, read("x")), lists(4, 5, read("x", 1))]),
    "a snapshot contains a later commit": (
        "G1c-realtime",
        [timed(lists(0, 4, X1), commit_from=3), timed(lists(1, 5, read("x", 1)), snapshot_by=2)],
    ),
    "a snapshot contains a commit in flight": (
        None,
        [timed(lists(0, 4, X1), commit_from=2), timed(lists(1, 5, read("x", 1)), snapshot_by=3)],
    ),
    "a snapshot contains a later commit of unknown outcome": (
        "G1c-realtime",
        [timed(lists(0, None, X1), commit_from=3), timed(lists(1, 5, read("x", 1)), snapshot_by=2)],
    ),
    "a writer reads a commit after its snapshot": (
        "G1c-realtime",
        [timed(lists(0, 5, read("x", 1), Y1), snapshot_by=1, commit_from=4), lists(2, 3, X1)],
    ),
    "a commit is ordered before a write that had ended": (
        "G-single-realtime",
        [timed(lists(0, 5, read("x"), Y1), commit_from=4), lists(2, 3, X1)],
    ),
    "a get misses an acknowledged append": ("stale get", [lists(0, 1, X1), get(2, 3)]),
    "a get misses an append that was read": ("stale get", [lists(0, None, X1), get(1, 2, 1), get(3, 4)]),
    "a get passes a commit that is under way": (
        None,
        [lists(0, 7, X1), timed(lists(1, 6, read("x", 1)), snapshot_by=2), get(3, 4)],
    ),
    "a get finds a later commit": ("G1c-realtime", [timed(lists(0, 4, X1), commit_from=3), get(1, 2, 1)]),
    "a snapshot misses what a get has found": (
        "G-single-realtime",
        [lists(0, None, X1), get(1, 2, 1), lists(3, 4, read("x"))],
    ),
    "repeated append": ("duplicate element", [lists(0, 1, X1), lists(2, 3, read("x", 1, 1))]),
    "second append lost": (
        "incomplete append",
        [lists(0, 1, X1, X2), lists(2, 3, AppendTo("x", 3)), lists(4, 5, read("x", 1, 3))],
    ),
    "lost maximum": (
        "wrong extremes",
        [lists(0, 1, AppendTo("x", 1), AppendTo("x", 2)), lists(2, 3, ReadList("x", (1, 2), extremes=(1, 1)))],
    ),
    "repeated addition": ("wrong total", [lists(0, 1, AppendTo("x", 1, 1)), lists(2, 3, read("x", 1, total=2))]),
    "bound passed between two reads": (
        "bound passed",
        [lists(0, 1, AppendTo("x", 1, -1)), lists(2, 3, AppendTo("x", 2, 1)), lists(4, 5, read("x", 1, 2, total=0))],
    ),
}

B, C, Z = Include("b"), Include("c"), Include("z")
FINDS_Z, MISSES_Z = ScanKeys("z", "z\0", keys=("z",)), ScanKeys("z", "z\0", keys=())

RANGE_CASES: dict[str, tuple[str | None, list[Call]]] = {
    "phantoms": ("G2", [ranges(0, 2, scan(), B), ranges(1, 3, scan(), C)]),
    "write skew of deletes": (
        "G2-item",
        [ranges(0, 1, B, C), ranges(2, 4, scan("b", "c"), Exclude("b")), ranges(3, 5, scan("b", "c"), Exclude("c"))],
    ),
    "insert beyond the limit": (
        None,
        [ranges(0, 1, B), ranges(2, 4, scan("b", limit=1), Z), ranges(3, 5, MISSES_Z, C)],
    ),
    "insert before the limit of a reverse scan": (
        "G2",
        [ranges(0, 1, B), ranges(2, 4, scan("b", limit=1, reverse=True), Z), ranges(3, 5, MISSES_Z, C)],
    ),
    "expiry before a commit": (
        "G2",
        [ranges(0, 1, Include("b", 5)), ranges(2, 5, scan("b"), Z), ranges(3, 4, scan(), MISSES_Z)],
    ),
    "expiry after a commit": (
        None,
        [ranges(0, 1, Include("b", 5)), ranges(2, 5, scan("b"), Z), ranges(3, 4, scan(), FINDS_Z)],
    ),
    "expired key returns": (
        "G-single-realtime",
        [ranges(0, 1, Include("b", 5)), ranges(2, 3, scan()), ranges(4, 5, scan("b"))],
    ),
    "neither before the insert nor after the expiry": (
        "G-single",
        [ranges(0, 7, Include("b", 5), Z), ranges(1, 2, scan(), FINDS_Z), ranges(3, 4, scan("b"))],
    ),
    "key survives a range deletion": (
        "G-single-realtime",
        [ranges(0, 1, B), call(ExcludeRange("a", "c"), 2, 3), ranges(4, 5, scan("b"))],
    ),
    "concurrent insert survives": (
        None,
        [ranges(0, 3, B), call(ExcludeRange("a", "c"), 1, 2), ranges(4, 5, scan("b"))],
    ),
    "half of an unknown transaction": (
        "G-single",
        [ranges(0, 1, B), ranges(2, None, Exclude("b"), C), ranges(4, 5, scan())],
    ),
    "a snapshot lacks a key that is deleted later": (
        "G-single-realtime",
        [ranges(0, 1, B), timed(ranges(2, 7, scan()), snapshot_by=3), ranges(4, 5, Exclude("b"))],
    ),
    "a snapshot lacks a key that is deleted meanwhile": (
        None,
        [ranges(0, 1, B), timed(ranges(2, 7, scan()), snapshot_by=4), ranges(3, 5, Exclude("b"))],
    ),
    "aborted insert": ("G1a", [ranges(0, 1, B, failed=True), ranges(2, 3, scan("b"))]),
    "own insert is missing": ("internal", [ranges(0, 1, B, scan())]),
    "wrong order": ("internal", [ranges(0, 1, B, C), ranges(2, 3, scan("c", "b"))]),
    "key of nobody": ("unknown key", [ranges(0, 1, scan("b"))]),
}


@pytest.mark.parametrize(("name", "calls"), LIST_CASES.values(), ids=LIST_CASES)
def test_an_anomaly_of_lists_is_found_and_named(name: str | None, calls: list[Call]) -> None:
    assert [one.name for one in check_serial_lists(calls, total_max=TOTAL_MAX)] == ([name] if name else [])


@pytest.mark.parametrize(("name", "calls"), RANGE_CASES.values(), ids=RANGE_CASES)
def test_an_anomaly_of_ranges_is_found_and_named(name: str | None, calls: list[Call]) -> None:
    assert [one.name for one in check_serial_ranges(calls)] == ([name] if name else [])


def test_the_proof_shows_the_transactions_of_a_cycle() -> None:
    (anomaly,) = check_serial_ranges(RANGE_CASES["expiry before a commit"][1])
    assert anomaly.describe().splitlines() == [
        "G2: T1 [scan a..n (b), insert z] did not see",
        "  the expiry of b was read by",
        "  T2 [scan a..n (), scan z ()] did not see the insert of",
        "  T1 [scan a..n (b), insert z]",
    ]


def test_the_proof_names_the_snapshot_and_the_commit_that_real_time_orders() -> None:
    (anomaly,) = check_serial_lists(LIST_CASES["a snapshot contains a later commit"][1], total_max=0)
    assert anomaly.describe().splitlines() == [
        "G1c-realtime: the commit of T0 [append x 1] was read by",
        "  the snapshot of T1 [r x (1)] had ended before the begin of",
        "  the commit of T0 [append x 1]",
    ]


# ---- random histories -----------------------------------------------------------------------------------------------


def timeline(random: Random, count: int, processes: int) -> list[tuple[int, int]]:
    """Intervals from position 2 on, in the order of a random moment of each."""
    spans = [(began + 2, ended + 2) for began, ended in intervals(random, count, processes)]
    return sorted(spans, key=lambda span: random.uniform(*span))


def outcome_of(random: Random, done: Call, planned: Call) -> tuple[Call, bool]:
    """What the client records, and whether the writes take effect. The two contradict each other in some cases."""
    dice = random.random()
    if dice < 0.15:
        return planned, random.random() < 0.5
    if dice < 0.25:
        return call(planned.operation, done.began, done.ended, failed=True), random.random() < 0.1
    return done, random.random() < 0.97


def random_lists(random: Random) -> list[Call]:
    """Up to five transactions that sometimes read an old state, and a last one that reads all lists."""
    states: list[Lists] = [{}]
    elements, calls = iter(range(1, 100)), []
    for began, ended in timeline(random, random.randint(2, 5), random.randint(1, 4)):
        steps: list[Step] = [
            AppendTo(key, next(elements), random.choice((0, 0, 0, 1, 1, -1)))
            if random.random() < 0.5
            else ReadList(key)
            for key in random.choices("xy", k=random.randint(1, 3))
        ]
        answered, _ = on_lists(steps, random.choice(states[-random.choice((1, 3)) :]))
        recorded, is_applied = outcome_of(random, lists(began, ended, *answered), lists(began, None, *steps))
        if on_lists(steps, states[-1])[1] is None and random.random() < 0.9:
            recorded, is_applied = lists(began, ended, *steps, failed=True), False
        calls.append(recorded)
        after = dict(states[-1])
        for step in steps:
            if is_applied and isinstance(step, AppendTo):
                after[step.key] = (*after.get(step.key, ()), step)
        states.append(after)
    calls.append(lists(100, 101, *on_lists((ReadList("x"), ReadList("y")), states[-1])[0]))
    return sorted(calls, key=lambda one: one.began)


def random_ranges(random: Random, count: int, *, is_correct: bool = False) -> list[Call]:
    """An insert of two keys, and `count` operations. Unless the store `is_correct`, some scans read an old state."""
    ttls = {key: random.choice((0, 0, 5)) for key in ("b", "e")}
    calls = [ranges(0, 1, *(Include(key, ttl_ms) for key, ttl_ms in ttls.items()))]
    states: list[Keys] = [dict.fromkeys(ttls, True)]
    acknowledged = dict.fromkeys(ttls, 1)
    for began, ended in timeline(random, count, random.randint(1, 4)):
        state = {key: True for key, is_present in states[-1].items() if is_present}
        state = {key: True for key in state if not ttls[key] or random.random() < 0.6}
        first, end = sorted(random.sample("acdfg", 2))
        if random.random() < 0.1:
            calls.append(call(ExcludeRange(first, end), began, ended))
            states = [*states[-2:], {key: True for key in state if not first <= key < end}]
            continue
        steps: list[RangeStep] = []
        for _ in range(random.randint(1, 3)):
            dice, key = random.random(), f"{random.choice('abcdef')}{len(ttls)}"
            deletable = [key for key in state if acknowledged.get(key, FOREVER) < began]
            if dice < 0.5:
                bounds = random.choice(((first, end), ("a", "g")))
                steps.append(ScanKeys(*bounds, random.random() < 0.5, limit=random.choice((0, 0, 1, 2))))
            elif dice < 0.7 and deletable:
                steps.append(Exclude(random.choice(deletable)))
            else:
                steps.append(Include(key, ttls.setdefault(key, random.choice((0, 5)))))
        answered, _ = on_keys(steps, state if is_correct or random.random() < 0.1 else random.choice(states))
        recorded, is_applied = outcome_of(random, ranges(began, ended, *answered), ranges(began, None, *steps))
        if is_correct and recorded.outcome is not Outcome.UNKNOWN:
            is_applied = recorded.outcome is Outcome.OK
        if recorded.outcome is Outcome.OK:
            acknowledged |= {step.key: ended for step in steps if isinstance(step, Include)}
        calls.append(recorded)
        states = [*states[-2:], on_keys(steps, state)[1] if is_applied else state]
    return sorted(calls, key=lambda one: one.began)


def test_small_random_histories_of_lists_get_the_verdict_of_the_definition() -> None:
    verdicts = {True: 0, False: 0}
    for seed in range(4000):
        calls = random_lists(Random(seed))
        legal, found = has_serial_order(calls, {}, run_on_lists), check_serial_lists(calls, total_max=TOTAL_MAX)
        assert (not found) == legal, f"seed {seed}: {[one.describe() for one in calls]} {found}"
        verdicts[legal] += 1
    assert min(verdicts.values()) > 500, f"the random histories have too few legal or illegal cases: {verdicts}"


def test_small_random_histories_of_ranges_get_the_verdict_of_the_definition() -> None:
    verdicts = {True: 0, False: 0}
    for seed in range(4000):
        calls = random_ranges(Random(seed), 2 + seed % 3)
        legal, found = has_serial_order(with_removals(calls), {}, run_on_keys), check_serial_ranges(calls)
        assert (not found) == legal, f"seed {seed}: {[one.describe() for one in calls]} {found}"
        verdicts[legal] += 1
    assert min(verdicts.values()) > 500, f"the random histories have too few legal or illegal cases: {verdicts}"


@pytest.mark.timeout(60)
def test_a_large_history_of_ranges_passes_in_time() -> None:
    assert check_serial_ranges(random_ranges(Random(1), 600, is_correct=True)) == []
