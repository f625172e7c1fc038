"""Interruptible computations over all regions. They must be able to pause, because their process also issues the
timestamps.

Such a computation is a generator that yields for each region, and returns its result. Its caller decides at which yield
to pause. Other code runs in a pause, so the generator must not iterate over a collection that can change.
"""

from collections.abc import Callable, Generator, Iterable, Iterator
from heapq import heappop, heappush

type Work[T] = Generator[None, None, T]


def finish[T](work: Work[T]) -> T:
    """Run a computation without a pause."""
    try:
        while True:
            next(work)
    except StopIteration as end:
        result: T = end.value
        return result


def select[T](items: Iterable[T], is_wanted: Callable[[T], object]) -> Work[list[T]]:
    """The wanted items, in their order."""
    found = []
    for item in items:
        yield
        if is_wanted(item):
            found.append(item)
    return found


def ranked[T](items: Iterable[T], rank: Callable[[T], tuple[float, ...]]) -> Work[Iterator[T]]:
    """Like `sorted`. Most of the sorting is done while the result is read."""
    heap: list[tuple[tuple[float, ...], int, T]] = []
    for item in items:
        yield
        heappush(heap, (rank(item), len(heap), item))
    return (heappop(heap)[2] for _ in range(len(heap)))
