"""Creates histories for tests of checkers, either by hand or at random. No database is involved."""

from collections.abc import Iterable, Sequence
from random import Random

from nokv.testing.checkers.history import FOREVER, Call, Outcome, ProcessId
from nokv.testing.checkers.operations import Operation


def call(operation: Operation, began: int, ended: int | None = None, *, failed: bool = False) -> Call:
    """An operation between two positions of a history. The outcome of an operation without `ended` is unknown."""
    process = ProcessId(began + 1)
    if ended is None:
        return Call(process, operation, Outcome.UNKNOWN, began, FOREVER, began)
    outcome = Outcome.FAIL if failed else Outcome.OK
    return Call(process, operation, outcome, began, ended, began, ended, told=not failed)


def in_sequence(operations: Iterable[Operation]) -> list[Call]:
    """Operations that run one after the other."""
    return [call(operation, 2 * at, 2 * at + 1) for at, operation in enumerate(operations)]


def intervals(random: Random, count: int, processes: int) -> list[tuple[int, int]]:
    """`count` pairs (begin, end) of different positions. At most `processes` pairs overlap at any position."""
    found: list[tuple[int, int]] = []
    opened: list[int] = []
    place = begun = 0
    while begun < count or opened:
        if begun < count and len(opened) < processes and (not opened or random.random() < 0.5):
            opened.append(place)
            begun += 1
        else:
            found.append((opened.pop(random.randrange(len(opened))), place))
        place += 1
    return sorted(found)


def respects_time(order: Sequence[Call]) -> bool:
    """Whether the order contains no operation before another one that had already ended when it began."""
    return not any(later.precedes(earlier) for at, earlier in enumerate(order) for later in order[at + 1 :])
