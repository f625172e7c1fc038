"""The checker of registers finds planted violations, agrees with the definition of linearizability on 4,000 small
histories, and checks large histories in time."""

from itertools import combinations, permutations
from random import Random

import msgspec
import pytest

from nokv.testing.checkers.history import FOREVER, Call, Outcome, ProcessId
from nokv.testing.checkers.linearizability import TooManyConfigurations, check_registers
from nokv.testing.checkers.operations import Add, Cas, Delete, Get, Put, RegisterOperation
from nokv.testing.checkers.register import Impossible, State, step
from tests.testing.checkers.making import call, in_sequence, intervals, respects_time

pytestmark = pytest.mark.slow

# ---- the definition of linearizability, as a slow search ------------------------------------------------------------


def can_be_ordered(calls: list[Call]) -> bool:
    """Whether all known operations and some of the unknown ones have a valid order that respects real time."""
    known = [one for one in calls if one.outcome is Outcome.OK]
    unknown = [one for one in calls if one.outcome is Outcome.UNKNOWN]
    return any(
        is_legal(order)
        for count in range(len(unknown) + 1)
        for chosen in combinations(unknown, count)
        for order in permutations([*known, *chosen])
    )


def is_legal(order: tuple[Call, ...]) -> bool:
    state: State = None
    for one in order:
        assert isinstance(one.operation, RegisterOperation)
        after = step(state, one.operation, told=one.told)
        if isinstance(after, Impossible):
            return False
        state = after
    return respects_time(order)


# ---- histories written by hand --------------------------------------------------------------------------------------

LEGAL: dict[str, list[Call]] = {
    "nothing": [],
    "one after the other": in_sequence([Get("k"), Put("k", 1), Get("k", 1), Delete("k"), Get("k"), Add("k", 2, 2)]),
    "a read beside a write shows either": [call(Put("k", 1), 0, 5), call(Get("k"), 1, 2), call(Get("k", 1), 3, 4)],
    "an unknown write takes effect late": [call(Put("k", 1), 0), call(Get("k"), 1, 2), call(Get("k", 1), 3, 4)],
    "an unknown write never takes effect": [call(Put("k", 1), 0), call(Get("k"), 1, 2), call(Get("k"), 3, 4)],
    "an unknown delete": [call(Put("k", 1), 0, 1), call(Delete("k"), 2), call(Get("k", 1), 3, 4), call(Get("k"), 5, 6)],
    "a failed write is no write": [call(Put("k", 1), 0, 1, failed=True), call(Get("k"), 2, 3)],
    "swaps in a chain": in_sequence(
        [Cas("k", None, 1, True), Cas("k", 5, 6, False, 1), Cas("k", 1, None, True), Cas("k", 1, 2, False, None)]
    ),
    "two unknown additions, one happened": [
        call(Add("k", 1), 0),
        call(Add("k", 1), 1),
        call(Get("k", 1), 2, 3),
        call(Add("k", 1, 2), 4, 5),
    ],
    "keys are judged alone": [call(Put("a", 1), 0, 1), call(Get("b"), 2, 3), call(Get("a", 1), 4, 5)],
}

ILLEGAL: dict[str, list[Call]] = {
    "stale read": [call(Put("k", 1), 0, 1), call(Put("k", 2), 2, 3), call(Get("k", 1), 4, 5)],
    "lost write": [call(Put("k", 1), 0, 1), call(Get("k"), 2, 3)],
    "a value from nowhere": in_sequence([Put("k", 1), Get("k", 7)]),
    "two readers disagree on the order": [
        call(Put("k", 1), 0, 20),
        call(Put("k", 2), 1, 19),
        call(Get("k", 1), 2, 3),
        call(Get("k", 2), 4, 5),
        call(Get("k", 1), 6, 7),
    ],
    "a value is seen and gone again": [call(Put("k", 1), 0), call(Get("k", 1), 1, 2), call(Get("k"), 3, 4)],
    "a failed write was seen": [call(Put("k", 1), 0, 1, failed=True), call(Get("k", 1), 2, 3)],
    "an unknown write was seen before it began": [call(Get("k", 1), 0, 1), call(Put("k", 1), 2)],
    "both swaps won": in_sequence([Put("k", 0), Cas("k", 0, 1, True), Cas("k", 0, 2, True)]),
    "a swap that says it met what was not there": in_sequence([Put("k", 1), Cas("k", 5, 6, False, 2)]),
    "a retried addition counted twice": in_sequence([Add("k", 1, 1), Add("k", 1, 3)]),
    "an unknown addition counted twice": [call(Add("k", 1), 0), call(Get("k", 2), 1, 2)],
    "a deleted value came back": in_sequence([Put("k", 1), Delete("k"), Get("k", 1)]),
}


@pytest.mark.parametrize("name", LEGAL)
def test_linearizable_histories_are_not_reported(name: str) -> None:
    assert can_be_ordered(LEGAL[name]) or name == "keys are judged alone"
    assert check_registers(LEGAL[name]) == []


@pytest.mark.parametrize("name", ILLEGAL)
def test_a_key_without_a_valid_order_is_reported_once(name: str) -> None:
    assert not can_be_ordered(ILLEGAL[name])
    (anomaly,) = check_registers(ILLEGAL[name])
    assert anomaly.name == "not linearizable"
    assert "key k: no order explains" in anomaly.proof


def test_the_proof_names_the_operation_the_possible_states_and_pending_operations() -> None:
    calls = [call(Put("k", 1), 0, 1), call(Put("k", 2), 2, 9), call(Get("k", 3), 4, 5)]
    (anomaly,) = check_registers(calls)
    assert '{"type":"get","key":"k","value":3}' in anomaly.proof
    assert "could hold 1" in anomaly.proof
    assert 'also under way: process 3 at 2: {"type":"put","key":"k","value":2}' in anomaly.proof


def test_an_operation_that_is_known_to_be_applied_must_take_effect() -> None:
    put = msgspec.structs.replace(call(Put("k", 1), 0, 3), told=False)
    assert check_registers([put, call(Get("k"), 1, 2), call(Get("k", 1), 4, 5)]) == []
    assert check_registers([put, call(Get("k"), 4, 5)]) != []


# ---- random histories -----------------------------------------------------------------------------------------------

VALUES = (None, 1, 2)


def random_history(random: Random) -> list[Call]:
    """A history of up to six operations on a register. Most results in the history are those of a correct register."""
    calls = []
    state: State = None
    kept = random.random()
    for began, ended in intervals(random, random.randint(2, 6), random.randint(1, 3)):
        operation = _answered(random, random_operation(random), state if random.random() < 0.8 else None)
        unknown = random.random() < 0.2
        if random.random() < kept and not (unknown and random.random() < 0.5):
            after = step(state, operation, told=False)
            state = state if isinstance(after, Impossible) else after
        calls.append(call(operation, began, None if unknown else ended))
    return calls


def random_operation(random: Random) -> RegisterOperation:
    value = random.choice((1, 2, 3))
    match random.randrange(6):
        case 0 | 1:
            return Get("k")
        case 2:
            return Put("k", value)
        case 3:
            return Delete("k")
        case 4:
            return Cas("k", random.choice(VALUES), random.choice(VALUES))
        case _:
            return Add("k", random.choice((1, 2)))


def _answered(random: Random, operation: RegisterOperation, state: State) -> RegisterOperation:
    """The operation with the result of a register in `state`, or sometimes with another result."""
    seen = state if random.random() < 0.85 else random.choice(VALUES)
    match operation:
        case Get(key):
            return Get(key, seen)
        case Cas(key, expect, new):
            return Cas(key, expect, new, True) if seen == expect else Cas(key, expect, new, False, seen)
        case Add(key, by):
            return Add(key, by, (seen or 0) + by)
        case _:
            return operation


def test_small_random_histories_get_the_verdict_of_the_definition() -> None:
    verdicts = {True: 0, False: 0}
    for seed in range(4000):
        calls = random_history(Random(seed))
        legal = can_be_ordered(calls)
        assert (check_registers(calls) == []) == legal, f"seed {seed}: {[one.describe() for one in calls]}"
        verdicts[legal] += 1
    assert min(verdicts.values()) > 800, f"the random histories have too few legal or illegal cases: {verdicts}"


# ---- large histories ------------------------------------------------------------------------------------------------


def large_history(seed: int, operations: int, *, keys: int, clients: int, unknown: float) -> list[Call]:
    """A history of `clients` concurrent clients on correct registers: each operation takes effect between its begin and
    its end.

    As in the workloads, every second key is only added to. The values that are written to other keys are unique.
    """
    random = Random(seed)
    states: dict[str, State] = {}
    free = [0] * clients
    moments = []
    for number in range(operations):
        client = min(range(clients), key=free.__getitem__)
        began = free[client] + random.randint(1, 10)
        happens = began + random.randint(1, 30)
        ended = happens + random.randint(1, 30)
        free[client] = ended
        lost = random.random() < unknown
        if lost:
            happens += random.randint(0, 500)  # the request takes effect although its client has given up
        moments.append((happens, number, began, ended, lost))
    calls = []
    for _happens, number, began, ended, lost in sorted(moments):
        at = random.randrange(keys)
        key = f"k{at}"
        asked = large_operation(random, key, 10 + number, states.get(key), is_sum=at % 2 == 1)
        operation = exact(asked, states.get(key))
        never = lost and random.random() < 0.5
        after = step(states.get(key), operation, told=True)
        assert not isinstance(after, Impossible)
        if not never:
            states[key] = after
        end = FOREVER if lost else ended * operations + number
        outcome = Outcome.UNKNOWN if lost else Outcome.OK
        calls.append(
            Call(
                ProcessId(number),
                asked if lost else operation,
                outcome,
                began * operations + number,
                end,
                began,
                told=not lost,
            )
        )
    return sorted(calls, key=lambda one: one.began)


def large_operation(random: Random, key: str, unique: int, state: State, *, is_sum: bool) -> RegisterOperation:
    dice = random.randrange(10)
    if is_sum:
        return Get(key) if dice < 5 else Add(key, 1)
    if dice < 5:
        return Get(key)
    if dice < 7:
        return Put(key, unique)
    if dice < 8:
        return Delete(key)
    return Cas(key, state if random.random() < 0.7 else unique - 1, unique)


def exact(operation: RegisterOperation, state: State) -> RegisterOperation:
    match operation:
        case Get(key):
            return Get(key, state)
        case Cas(key, expect, new):
            return Cas(key, expect, new, True) if state == expect else Cas(key, expect, new, False, state)
        case Add(key, by):
            return Add(key, by, (state or 0) + by)
        case _:
            return operation


@pytest.mark.sample(1)
@pytest.mark.timeout(60)
@pytest.mark.parametrize(
    ("operations", "keys", "clients", "unknown"),
    [(10_000, 1, 8, 0.0), (10_000, 1, 4, 0.01), (10_000, 10, 32, 0.02), (20_000, 500, 16, 0.05)],
)
def test_large_histories_of_correct_registers_pass_in_time(
    operations: int, keys: int, clients: int, unknown: float
) -> None:
    assert check_registers(large_history(7, operations, keys=keys, clients=clients, unknown=unknown)) == []


@pytest.mark.timeout(120)
def test_a_history_that_is_too_complex_raises_an_error() -> None:
    """Forty unknown additions of forty different amounts can result in any sum."""
    calls = [call(Add("k", 1 << bit), bit) for bit in range(40)]
    calls.append(call(Get("k", (1 << 40) + 1), 40, 41))
    with pytest.raises(TooManyConfigurations, match="key k has more than"):
        check_registers(calls)


def test_one_wrong_result_in_a_large_history_is_found() -> None:
    found = 0
    for seed in range(10):
        calls = large_history(seed, 2000, keys=4, clients=8, unknown=0.01)
        random = Random(seed)
        reads = [at for at, one in enumerate(calls) if isinstance(one.operation, Get) and one.told]
        at = random.choice(reads)
        wrong = Get(calls[at].operation.key, 9)  # type: ignore[union-attr]
        calls[at] = msgspec.structs.replace(calls[at], operation=wrong)
        found += len(check_registers(calls))
    assert found == 10
