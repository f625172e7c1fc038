"""Shows the last minute of a metric as a small chart in one line of text.

A series has at most `span_s` seconds and POINTS_MAX points. The newest value is on the right, and the highest value of
the series fills the line's height.
"""

from collections import deque
from collections.abc import Hashable, Sequence
from typing import Final

SPAN_S: Final = 60.0
POINTS_MAX: Final = 600
"""Number of points of one minute at the shortest interval, which is 0.1 s."""
BARS: Final = "▁▂▃▄▅▆▇█"


class History:
    """Series of (time, value) by key."""

    def __init__(self, span_s: float = SPAN_S) -> None:
        self._span_s: Final = span_s
        self._series: dict[Hashable, deque[tuple[float, float]]] = {}

    def note(self, key: Hashable, at_s: float, value: float) -> None:
        """Add a point. The times of the points of a key must increase."""
        series = self._series.setdefault(key, deque(maxlen=POINTS_MAX))
        series.append((at_s, value))
        while series[0][0] <= at_s - self._span_s:
            series.popleft()

    def line(self, key: Hashable, at_s: float, width: int) -> str:
        """Draw a series with `width` characters."""
        return spark(self.buckets(key, at_s, width))

    def buckets(self, key: Hashable, at_s: float, count: int) -> list[float | None]:
        """Divide the span that ends at `at_s` into `count` equal parts, and return the mean of each part. A part
        without points gives None."""
        sums = [0.0] * count
        points = [0] * count
        for when, value in self._series.get(key, ()):
            age = at_s - when
            if not 0 <= age < self._span_s:
                continue
            part = count - 1 - int(age / self._span_s * count)
            sums[part] += value
            points[part] += 1
        return [total / points[at] if points[at] else None for at, total in enumerate(sums)]


def spark(values: Sequence[float | None]) -> str:
    """Draw a character for each value: a blank for None, else a bar whose height is relative to the highest value."""
    top = max((value for value in values if value is not None), default=0.0)
    chars = []
    for value in values:
        if value is None:
            chars.append(" ")
        elif top <= 0:
            chars.append(BARS[0])
        else:
            chars.append(BARS[min(len(BARS) - 1, int(value / top * len(BARS)))])
    return "".join(chars)
