"""KeySamples keeps a sample of the keys that a region's requests have named in the last seconds. It finds the key at
which a split divides the load, or the reason why there is none.

A split helps only if both parts keep their share of the requests. So the key must divide the oldest samples as well as
the newest ones. With keys that only grow, such as timestamps or counters, no key does.
"""

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Sequence
from itertools import chain, islice
from typing import Final

from nokv.proto.stats import Skew

PERIODS: Final = 9
"""Number of periods whose samples are kept. A period is one measurement of the load, about a second."""
PERIOD_SAMPLES_MAX: Final = 40
"""Samples of one period. With all periods full, the share of a part has a standard error of 2.6 %."""
PERIODS_MIN: Final = 3
SAMPLES_MIN: Final = 48
"""Minimum numbers of periods and samples for a result."""
PART_MIN: Final = 0.15
"""Minimum share of the requests for each part when a region is split by load. With a smaller share, the other part
would be nearly as busy as before."""
HOT_SHARE_MIN: Final = 0.1
"""A key is hot if it gets at least this share of its region's requests. Random variation alone does not reach this
share."""


class KeySamples:
    """The samples of one region."""

    __slots__ = ("_current", "_periods")

    def __init__(self) -> None:
        self._periods: Final[deque[Sequence[tuple[bytes, bool]]]] = deque(maxlen=PERIODS)
        self._current: deque[tuple[bytes, bool]] = deque(maxlen=PERIOD_SAMPLES_MAX)

    def add(self, key: bytes, *, is_write: bool) -> None:
        """Add the key of a request."""
        self._current.append((key, is_write))

    def end_period(self) -> None:
        """Begin a new period, and drop the oldest one. A period without samples does not count."""
        if self._current:
            self._periods.append(self._current)
            self._current = deque(maxlen=PERIOD_SAMPLES_MAX)

    def division(self) -> tuple[bytes, Skew]:
        """The key that divides the requests most evenly. Without such a key, b"" and the reason if it is known."""
        periods = self._periods
        keys = sorted(key for period in periods for key, _is_write in period)
        if len(keys) < SAMPLES_MIN or len(periods) < PERIODS_MIN:
            return b"", Skew.NONE
        middle = keys[len(keys) // 2]
        before, behind = bisect_left(keys, middle), bisect_left(keys, middle + b"\0")
        at = min(before, behind, key=lambda border: abs(2 * border - len(keys)))
        if not PART_MIN * len(keys) <= at <= (1 - PART_MIN) * len(keys):
            return b"", Skew.HOT_KEY
        third = len(periods) // 3
        for part in (islice(periods, third), islice(reversed(periods), third)):
            below = [key < keys[at] for period in part for key, _is_write in period]
            if not PART_MIN / 2 * len(below) <= sum(below) <= (1 - PART_MIN / 2) * len(below):
                return b"", Skew.MOVING_KEYS
        return keys[at], Skew.NONE

    def hot_keys(self) -> list[tuple[bytes, float, float]]:
        """The hot keys, each with the shares of all requests that read it and that write it."""
        samples = Counter(chain.from_iterable(self._periods))
        total = samples.total()
        if total < SAMPLES_MIN:
            return []
        counts = ((key, samples[key, False], samples[key, True]) for key in dict.fromkeys(key for key, _ in samples))
        return [
            (key, reads / total, writes / total)
            for key, reads, writes in counts
            if reads + writes >= HOT_SHARE_MIN * total
        ]
