"""Delays between attempts: full jitter under a ceiling that doubles from 10 ms to 1 s.

Jitter over the whole interval, from the first retry on, separates callers that conflict. They finish with about a tenth
of the attempts that fixed doubling takes. A server's hint (`retry_after`) is always respected, even above the ceiling.
"""

from random import Random
from typing import Final

BACKOFF_S_MIN: Final = 0.010
BACKOFF_S_MAX: Final = 1.0
SLOW_S: Final = 0.3
"""An answer that takes longer comes close to the time limit of a first attempt."""
SLOW_MEMORY_S: Final = 10.0
"""How long a slow answer extends the time limits of attempts."""


class Backoff:
    """The delays of one call, in seconds. A seeded `random` makes them repeatable."""

    __slots__ = ("_ceiling_s", "_random")

    def __init__(self, random: Random) -> None:
        self._random = random
        self._ceiling_s = BACKOFF_S_MIN

    def next(self, at_least_s: float = 0.0, at_most_s: float = BACKOFF_S_MAX) -> float:
        """The next delay: random up to the ceiling, but not below `at_least_s`. The ceiling doubles with each call."""
        delay_s = self._random.uniform(0.0, min(self._ceiling_s, at_most_s))
        self._ceiling_s = min(BACKOFF_S_MAX, 2 * self._ceiling_s)
        return max(delay_s, at_least_s)


class AttemptTimeout:
    """The time that attempts get while the cluster answers slowly.

    The repetition of a request that only waits in a worker's queue adds to that queue, until the worker does nothing
    else. So after a timeout the client measures its answers, and all its calls wait three times as long as the slowest
    recent answer took (`python -m ops.bench.scaling.workers --automatic`). A silent node gives no answers, so it
    extends nothing. The usual time applies again at most 2 * SLOW_MEMORY_S after the last slow answer.
    """

    __slots__ = ("_until", "attempt_s")

    def __init__(self) -> None:
        self.attempt_s = 0.0
        """0 while answers are fast. They are then measured only in calls that have had a timeout."""
        self._until = 0.0

    def answered(self, sent: float, now: float) -> None:
        """Record the times of a successful attempt."""
        attempt_s = 3 * (now - sent) if now - sent > SLOW_S else 0.0
        if attempt_s > self.attempt_s or now >= self._until:
            self.attempt_s, self._until = attempt_s, now + SLOW_MEMORY_S

    def at(self, now: float) -> float:
        """The time for an attempt that starts now, or 0 for the usual time."""
        return self.attempt_s if now < self._until + SLOW_MEMORY_S else 0.0


def pause_for_lock(ttl_s: float) -> float:
    """The longest useful pause for a lock that expires in `ttl_s` seconds."""
    return max(BACKOFF_S_MIN, ttl_s)
