"""Uses the acknowledgements of writes to measure when each region serves and how long it pauses.

So a test can check that every region accepts writes again after a fault, or that other regions never paused, without
relying on what nodes report. A region counts as serving after a mark only if it acknowledges a write that began after
the mark. Times are seconds of one monotonic clock.
"""

from bisect import bisect_right
from collections.abc import Collection, Sequence

from nokv.proto.region import Region


class RegionProgress:
    """Acknowledgements by region. Pass `note` as `on_ack` to nokv.testing.lost_writes.writers."""

    def __init__(self, regions: Sequence[Region]) -> None:
        """`regions` must cover the key space and must not change meanwhile."""
        ordered = sorted(regions, key=lambda region: region.start)
        self._starts = [region.start for region in ordered]
        self._ids: list[int] = [region.id for region in ordered]

        self._mark = 0.0
        self._served: dict[int, float] = {}
        """Region -> when the first write that began after the mark was acknowledged."""
        self._last: dict[int, float] = {}
        self._gap: dict[int, float] = {}
        """Region -> longest time between two acknowledgements since the mark."""

        self.acknowledged = 0

    def region_of(self, key: bytes) -> int:
        """The region of a key."""
        return self._ids[bisect_right(self._starts, key) - 1]

    def note(self, key: bytes, began: float, ended: float) -> None:
        """Note an acknowledged write."""
        region_id = self.region_of(key)
        self.acknowledged += 1
        last = self._last.get(region_id, self._mark)
        self._gap[region_id] = max(self._gap.get(region_id, 0.0), ended - last)
        self._last[region_id] = ended
        if began >= self._mark:
            self._served.setdefault(region_id, ended)

    def mark(self, now: float) -> None:
        """Start again at `now`."""
        self._mark = now
        self._served.clear()
        self._gap.clear()

    def served(self) -> dict[int, float]:
        """The regions that have acknowledged a write since the mark, each with the seconds until the first one."""
        return {region_id: at - self._mark for region_id, at in self._served.items()}

    def missing(self, regions: Collection[int]) -> list[int]:
        """The regions among `regions` that have not acknowledged a write since the mark."""
        return sorted(set(regions) - set(self._served))

    def longest_gap(self, regions: Collection[int]) -> float:
        """The longest pause in seconds between two acknowledgements of one of `regions` since the mark."""
        return max((self._gap.get(region_id, 0.0) for region_id in regions), default=0.0)
