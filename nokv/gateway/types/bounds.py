"""The range of subkeys in which an ordered index has its elements. A scan of the store has to step over deleted keys
until garbage collection removes them, so an index that serves as a queue must not be scanned from its beginning."""

from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from nokv.gateway.data.collection import Collection
from nokv.gateway.data.layout import END

SLACK_KEYS: Final = 128
"""The number of deleted keys that a scan may have to skip before the bounds are adjusted.

Skipping this many keys costs less than the round trip of an adjustment.
"""


class Bounds(Struct, array_like=True):
    """All elements have `low <= subkey < high`. This is stored data."""

    low: bytes = END
    high: bytes = b""
    gap: tuple[bytes, bytes] | None = None
    """A range between the bounds that has no elements.

    When an urgent element is added in front of a queue, the keys that earlier pops have deleted lie between it and the
    other elements. Scans skip these keys.
    """
    removals: int = 0
    slack: int = 0
    """The number of removals since the bounds became too wide, which happens when the first or last element is removed
    without a pop. At SLACK_KEYS, both bounds are moved to the remaining elements."""
    pops_high: bool = False
    """Whether the last pop was at the high end. That end, or otherwise the low end, counts as the front of the queue
    (see `gap`)."""

    def include(self, subkey: bytes) -> None:
        """Record a new element."""
        after = subkey + b"\0"
        if self.gap is not None and self.gap[0] <= subkey < self.gap[1]:
            self.gap = (self.gap[0], subkey) if self.pops_high else (after, self.gap[1])
        elif self.gap is None and self.low < self.high and self.removals >= SLACK_KEYS:
            start, end = (self.high, subkey) if self.pops_high else (after, self.low)
            self.gap = (start, end) if start < end else None
        self.low = min(self.low, subkey)
        self.high = max(self.high, after)

    async def removed(self, collection: Collection, subkeys: Sequence[bytes]) -> None:
        """Record removals at any position."""
        self.removals += len(subkeys)
        if self.slack or self.low in subkeys or self.high[:-1] in subkeys:
            self.slack += len(subkeys)
        if self.slack >= SLACK_KEYS:
            self.slack = 0
            await self._tighten(collection, reverse=False)
            await self._tighten(collection, reverse=True)

    async def popped(self, collection: Collection, count: int, *, reverse: bool) -> None:
        """Record removals at one end, and move that bound to the next element."""
        self.removals = self.removals + count
        self.pops_high = reverse
        await self._tighten(collection, reverse=reverse)

    async def _tighten(self, collection: Collection, *, reverse: bool) -> None:
        if not (found := await self.scan(collection, b"", END, 1, reverse=reverse)):
            self.low = END
            self.high = b""
        elif reverse:
            self.high = found[0][0] + b"\0"
        else:
            self.low = found[0][0]
        if self.gap is not None and not self.low < self.gap[0] < self.high:
            self.gap = None

    async def scan(
        self, collection: Collection, start: bytes, end: bytes, limit: int, *, reverse: bool = False
    ) -> list[tuple[bytes, bytes]]:
        """Like `Collection.scan`, without the ranges that are known to be empty."""
        parts = [(self.low, self.high)] if self.gap is None else [(self.low, self.gap[0]), (self.gap[1], self.high)]
        found: list[tuple[bytes, bytes]] = []
        ordered = reversed(parts) if reverse else parts
        for low, high in ordered:
            found += await collection.scan(max(start, low), min(end, high), limit=limit - len(found), reverse=reverse)
        return found
