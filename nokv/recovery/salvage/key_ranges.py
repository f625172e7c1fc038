"""A set of key ranges that grows. As everywhere, a range includes its start, and an empty end means no bound."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from typing import Final

from nokv.proto.region import KEY_BYTES_MAX, prefix_end
from nokv.storage.keys import ABOVE_ALL_KEYS, successor

Bounds = tuple[bytes, bytes]


def key_after(key: bytes) -> bytes:
    """The lowest valid key above a key, or b"" if there is none."""
    return successor(key) if len(key) < KEY_BYTES_MAX else prefix_end(key)


def only(key: bytes) -> Bounds:
    """The range of a single key."""
    return key, key_after(key)


class KeyRanges:
    """Disjoint ranges in key order. Adjacent ranges are joined."""

    def __init__(self, ranges: Iterable[Bounds] = ()) -> None:
        self._bounds: Final[list[bytes]] = []
        """The start and the end of each range in turn. ABOVE_ALL_KEYS stands for no bound."""
        for bounds in ranges:
            self.add(bounds)

    def __bool__(self) -> bool:
        return bool(self._bounds)

    def __iter__(self) -> Iterator[Bounds]:
        return self.within((b"", b""))

    def __contains__(self, key: bytes) -> bool:
        return bisect_right(self._bounds, key) % 2 == 1

    def add(self, bounds: Bounds) -> None:
        """Add a range, which may be empty."""
        start = bounds[0]
        end = bounds[1] or ABOVE_ALL_KEYS
        if start >= end:
            return
        low = bisect_left(self._bounds, start)
        high = bisect_right(self._bounds, end)
        # An odd position lies within a range, whose own bound stays.
        self._bounds[low:high] = [bound for bound, at in ((start, low), (end, high)) if at % 2 == 0]

    def within(self, bounds: Bounds) -> Iterator[Bounds]:
        """The parts of the ranges that lie in `bounds`."""
        end = bounds[1] or ABOVE_ALL_KEYS
        for at in range(bisect_right(self._bounds, bounds[0]) // 2 * 2, len(self._bounds), 2):
            low = max(self._bounds[at], bounds[0])
            high = min(self._bounds[at + 1], end)
            if low >= high:
                return
            yield low, b"" if high == ABOVE_ALL_KEYS else high

    def overlaps(self, bounds: Bounds) -> bool:
        """Whether a key of `bounds` is in the set."""
        return next(self.within(bounds), None) is not None
