"""Pauses that double after each failure, so that repetitions cost little while a fault lasts."""

from math import inf
from random import Random


class Backoff[Duration: (int, float)]:
    """Pauses that double from `first` up to `longest`, in the unit of these limits. `pause` is the next pause."""

    __slots__ = ("_first", "_longest", "pause")

    def __init__(self, first: Duration, longest: Duration) -> None:
        self._first: Duration = first
        self._longest: Duration = longest
        self.pause: Duration = first

    def next(self) -> Duration:
        """Return the current pause, and double the pause for the next call, up to `longest`."""
        pause = self.pause
        self.pause = min(2 * pause, self._longest)
        return pause

    def next_random(self, random: Random, at_least: float = 0.0, at_most: float = inf) -> float:
        """A random time up to the next pause (full jitter), and up to `at_most`. The result is never below `at_least`,
        even if `at_least` exceeds these two limits."""
        return max(at_least, random.uniform(0.0, min(self.next(), at_most)))

    def reset(self) -> None:
        """Begin with the first pause again."""
        self.pause = self._first
