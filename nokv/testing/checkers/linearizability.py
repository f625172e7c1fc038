"""Checks that each key is linearizable: every operation seems to take effect at one instant between its request and its
response. Linearizability is what the store promises for single keys. Each key is checked alone, because a set of
linearizable registers is linearizable as a whole (Herlihy and Wing, 1990).

The algorithm is just-in-time linearization (Lowe, "Testing for linearizability", 2016). The checker replays the
requests and responses of a key in order, and keeps the set of all possible configurations. A configuration is the state
of the register and the set of pending operations that have already taken effect. When an operation returns, only those
configurations remain in which the operation has taken effect; pending operations are tried in all orders to reach them.
If no configuration remains, then no order explains the history.

Four rules keep the set of configurations small without changing the result:

- A read takes effect as soon as its result fits, because it changes nothing for other operations.
- An operation of unknown outcome may take effect at any later time or never. So leaving it unused keeps more options
  open. Configuration A *covers* configuration B if they differ only in that A has used a subset of B's unknown
  operations. A can then explain everything that B can. A covered configuration is dropped.
- Of several equal unknown operations, the oldest is used first.
- An unknown write is ignored if no operation depends on the value that it writes.

Many unknown additions of different amounts to one key cannot be checked in reasonable time, because they can be
combined to almost any value. So the workloads write each value only once, and always add the same amount to a key.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple, assert_never, cast

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, Outcome
from nokv.testing.checkers.operations import Add, Cas, Delete, Get, Match, Put, RegisterOperation
from nokv.testing.checkers.register import Impossible, State, only_looks, step

CONFIGURATIONS_MAX: Final = 50_000
"""Maximum number of configurations of a key at one event. A register with 20 concurrent writers needs far fewer."""
STATES_SHOWN: Final = 5


class TooManyConfigurations(RuntimeError):
    """The history of a key cannot be checked, because too many of its operations overlap."""


def check_registers(calls: Iterable[Call]) -> list[Anomaly]:
    """Return one anomaly for each key whose operations have no valid order.

    Raises:
        TooManyConfigurations: too many operations overlap.
    """
    by_key: dict[str, list[Call]] = {}
    for call in calls:
        if isinstance(call.operation, RegisterOperation) and call.outcome is not Outcome.FAIL:
            by_key.setdefault(call.operation.key, []).append(call)
    found = (_Key(key, of_key).judge() for key, of_key in by_key.items())
    return [anomaly for anomaly in found if anomaly is not None]


def values_seen(calls: Iterable[Call]) -> set[State] | None:
    """The states that the result of any call depends on. Returns None if the results may depend on any state."""
    seen: set[State] = set()
    untold: list[Cas] = []
    for call in calls:
        match call.operation:
            case Get() if call.told:
                seen.add(call.operation.value)
            case Match():
                seen.update(call.operation.among)
            case Cas() if call.told:
                seen.add(call.operation.expect if call.operation.swapped else call.operation.found)
            case Cas():
                untold.append(call.operation)
            case Add() if call.told and call.operation.total is not None:
                before = call.operation.total - call.operation.by
                seen |= {before, None} if before == 0 else {before}
            case Add():
                return None
            case _:
                pass
    while missed := {cas.expect for cas in untold if cas.new in seen and cas.expect not in seen}:
        # A compare-and-set with an unknown result may have written a value in `seen`. It can have done so only if the
        # register held its expected value, so add the expected value to `seen` too.
        seen |= missed
    return seen


class _Pending(NamedTuple):
    """An operation that has begun and not ended. `bit` is the position of the operation in a mask. Operations of
    unknown outcome have a separate mask."""

    call: Call
    operation: RegisterOperation
    bit: int
    unknown: bool

    @property
    def looks(self) -> bool:
        return only_looks(self.operation, told=self.call.told)


_Configurations = dict[tuple[State, int], list[int]]
"""A set of configurations. Each key is a state of the register, with the bit mask of the pending known operations that
have taken effect. The value lists the ways to reach that key, each as the bit mask of the unknown operations that it
uses. No mask in a list is a subset of another mask in the list."""


class _Key:
    """The history of one key."""

    def __init__(self, key: str, calls: list[Call]) -> None:
        self._key = key
        self._calls = calls
        self._seen = values_seen(calls)

        self._known: dict[int, _Pending] = {}
        """The pending operations with a known outcome, by the position of their requests in the history."""
        self._unknown: list[_Pending] = []
        self._free_bits: list[int] = []
        self._bits = 0
        self._configurations: _Configurations = {(None, 0): [0]}

    def judge(self) -> Anomaly | None:
        """Return the first operation whose result no order explains."""
        for _, call, begins in self._events():
            if begins:
                self._begin(call)
            else:
                before = self._configurations
                pending = self._known[call.began]
                self._configurations = self._all_with(pending)
                if not self._configurations:
                    return self._anomaly(call, before)
                self._forget(pending)
        return None

    def _events(self) -> Iterator[tuple[int, Call, bool]]:
        """Requests and responses in order. Unknown operations that cannot explain any result are left out."""
        events = []
        for call in self._calls:
            known = call.outcome is Outcome.OK
            if known or self._matters(cast(RegisterOperation, call.operation)):
                events.append((call.began, call, True))
            if known:
                events.append((call.ended, call, False))
        events.sort(key=lambda event: event[0])
        return iter(events)

    def _matters(self, operation: RegisterOperation) -> bool:
        """Whether an unknown operation can explain a result. It cannot if no other operation has seen its value."""
        match operation:
            case Get():
                return False
            case Put():
                return self._seen is None or operation.value in self._seen
            case Cas():
                return self._seen is None or operation.new in self._seen
            case Delete():
                return self._seen is None or None in self._seen
            case Add():
                return True
            case Match():
                return operation.deletes
            case _:
                assert_never(operation)

    # ---- operations come and go ----

    def _begin(self, call: Call) -> None:
        operation = cast(RegisterOperation, call.operation)
        if call.outcome is Outcome.UNKNOWN:
            self._unknown.append(_Pending(call, operation, 1 << len(self._unknown), True))
            return
        if not self._free_bits:
            self._free_bits.append(1 << self._bits)
            self._bits += 1
        pending = _Pending(call, operation, self._free_bits.pop(), False)
        self._known[call.began] = pending
        if pending.looks:
            settled: _Configurations = {}
            for (state, done), masks in self._configurations.items():
                after = self._look(state, done, (pending,))
                for used in masks:
                    _admit(settled, state, after, used)
            self._configurations = settled

    def _forget(self, ended: _Pending) -> None:
        """Free the bit of an operation that has taken effect in all configurations."""
        del self._known[ended.call.began]
        self._free_bits.append(ended.bit)
        self._configurations = {
            (state, done & ~ended.bit): masks for (state, done), masks in self._configurations.items()
        }

    # ---- configurations ----

    def _all_with(self, wanted: _Pending) -> _Configurations:
        """All configurations in which `wanted` has taken effect and that can be reached from the current ones."""
        result: _Configurations = {}
        seen: _Configurations = {}
        frontier = []
        for (state, done), masks in self._configurations.items():
            for used in masks:
                if done & wanted.bit:
                    _admit(result, state, done, used)
                elif _admit(seen, state, done, used):
                    frontier.append((state, done, used))
        while frontier:
            following = []
            for state, done, used in frontier:
                for next_state, next_done, next_used in self._steps(state, done, used):
                    if next_done & wanted.bit:
                        _admit(result, next_state, next_done, next_used)
                    elif _admit(seen, next_state, next_done, next_used):
                        following.append((next_state, next_done, next_used))
            if len(seen) + len(result) > CONFIGURATIONS_MAX:
                raise TooManyConfigurations(f"key {self._key} has more than {CONFIGURATIONS_MAX} possible states")
            frontier = following
        return result

    def _steps(self, state: State, done: int, used: int) -> Iterator[tuple[State, int, int]]:
        """The configurations that result when one more pending operation takes effect."""
        looking = [pending for pending in self._known.values() if pending.looks and not done & pending.bit]
        for pending in self._known.values():
            if pending.looks or done & pending.bit:
                continue
            after = step(state, pending.operation, told=pending.call.told)
            if not isinstance(after, Impossible):
                yield after, self._look(after, done | pending.bit, looking), used
        tried = set()
        for pending in self._unknown:
            if used & pending.bit or pending.operation in tried:
                continue
            tried.add(pending.operation)
            after = step(state, pending.operation, told=False)
            if not isinstance(after, Impossible) and after != state:
                yield after, self._look(after, done, looking), used | pending.bit

    def _look(self, state: State, done: int, looking: Iterable[_Pending]) -> int:
        """Return `done` with the bits of all reads whose results fit the state."""
        for pending in looking:
            if not isinstance(step(state, pending.operation, told=pending.call.told), Impossible):
                done |= pending.bit
        return done

    # ---- words ----

    def _anomaly(self, call: Call, before: _Configurations) -> Anomaly:
        states = sorted({state for state, _ in before}, key=lambda state: (state is not None, state))
        shown = ", ".join("no value" if state is None else str(state) for state in states[:STATES_SHOWN])
        under_way = [pending.call.describe() for pending in self._known.values() if pending.call is not call]
        lines = [
            f"key {self._key}: no order explains {call.describe()}",
            f"before it the register could hold {shown}{', ...' if len(states) > STATES_SHOWN else ''}",
            *(f"also under way: {text}" for text in under_way),
        ]
        return Anomaly("not linearizable", "\n  ".join(lines))


def _admit(into: _Configurations, state: State, done: int, used: int) -> bool:
    """Add a configuration unless an existing one covers it, and remove existing ones that the new one covers."""
    masks = into.setdefault((state, done), [])
    if any(mask & used == mask for mask in masks):
        return False
    masks[:] = [mask for mask in masks if used & mask != used]
    masks.append(used)
    return True
