"""Checks counters: keys that clients only add to. An acknowledged addition that is missing, and a repeated addition
that counts twice, violate exactly-once execution. The checker finds missing and repeated additions in linear time.

The value that a read returns must contain

- every addition that was acknowledged before the read began,
- everything that earlier reads have returned, and every addition that began after such a read and was
  acknowledged before this read,
- no addition that has failed or that began after the read had ended.

If every addition adds one, these rules are equivalent to linearizability.

Additions must be positive. Only `Get` operations count as reads, and a missing value counts as 0.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import accumulate

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, Outcome
from nokv.testing.checkers.operations import Add, Get


def check_counters(calls: Iterable[Call]) -> list[Anomaly]:
    """Return every read with an impossible value. Keys without additions are ignored."""
    adds: dict[str, list[Call]] = {}
    reads: dict[str, list[Call]] = {}
    for call in calls:
        if isinstance(call.operation, Add):
            assert call.operation.by > 0, f"an addition of {call.operation.by} is not positive"
            adds.setdefault(call.operation.key, []).append(call)
        elif isinstance(call.operation, Get) and call.told:
            reads.setdefault(call.operation.key, []).append(call)
    return [anomaly for key in adds for anomaly in _check(key, adds[key], reads.get(key, []))]


def _check(key: str, adds: Sequence[Call], reads: Sequence[Call]) -> list[Anomaly]:
    acknowledged = _Sum((call.ended, _by(call)) for call in adds if call.outcome is Outcome.OK)
    attempted = _Sum((call.began, _by(call)) for call in adds if call.outcome is not Outcome.FAIL)
    events = [(call.ended, call, False) for call in adds if call.outcome is Outcome.OK]
    events += [(place, call, place == call.began) for call in reads for place in (call.began, call.ended)]
    floor = _Floor()
    due: dict[int, int] = {}
    """The least value that each read may return, by the position in the history at which the read began."""
    found = []
    for place, call, begins in sorted(events, key=lambda event: event[0]):
        if isinstance(call.operation, Add):
            floor.add(call.began, call.operation.by)
        elif begins:
            due[place] = floor.value
        else:
            assert isinstance(call.operation, Get)
            value = call.operation.value or 0
            if value < acknowledged.before(call.began):
                text = f"{acknowledged.before(call.began)} had been acknowledged"
                found.append(Anomaly("lost addition", f"{key}: {call.describe()}, {text}"))
            elif value < due[call.began]:
                text = f"earlier reads and additions since then make {due[call.began]}"
                found.append(Anomaly("counter went back", f"{key}: {call.describe()}, {text}"))
            elif value > attempted.before(call.ended):
                text = f"only {attempted.before(call.ended)} had been attempted"
                found.append(Anomaly("repeated addition", f"{key}: {call.describe()}, {text}"))
            floor.show(place, value)
    return found


class _Floor:
    """The least value that the counter may have now.

    Each finished read gives a lower bound: the value that the read returned, plus all acknowledged additions that began
    after the read had ended. `value` is the highest of these bounds.

    An addition that raises the bound of a read also raises the bounds of all earlier reads. So once an earlier read's
    bound has caught up with a later read's bound, the later read can be forgotten. For each remaining read, `_ends` has
    the position at which it ended, and `_gaps` has the amount by which its bound exceeds the previous bound.

    Example: read A returns 5, and later read B returns 7, so B's gap is 2. Then an addition of 3 is acknowledged, which
    began between the ends of A and B. B may already have seen this addition, so only A's bound rises, to 8. B is
    forgotten, and `value` becomes 8.
    """

    def __init__(self) -> None:
        self._ends = [-1]
        self._gaps = [0]
        self.value = 0

    def show(self, ended: int, value: int) -> None:
        """Record that a read has ended and returned `value`."""
        if value > self.value:
            self._ends.append(ended)
            self._gaps.append(value - self.value)
            self.value = value

    def add(self, began: int, amount: int) -> None:
        """Record that an addition was acknowledged."""
        later = bisect_left(self._ends, began)
        while amount and later < len(self._ends):
            taken = min(amount, self._gaps[later])
            amount -= taken
            self._gaps[later] -= taken
            if not self._gaps[later]:
                del self._ends[later], self._gaps[later]
        self.value += amount


def _by(call: Call) -> int:
    assert isinstance(call.operation, Add)
    return call.operation.by


class _Sum:
    """Amounts by position, with fast sums of everything before a position."""

    def __init__(self, amounts: Iterable[tuple[int, int]]) -> None:
        ordered = sorted(amounts)
        self._places = [place for place, _ in ordered]
        self._sums = [0, *accumulate(amount for _, amount in ordered)]

    def before(self, place: int) -> int:
        return self._sums[bisect_left(self._places, place)]
