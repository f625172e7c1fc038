"""Limits the rate of background work, and distributes it evenly.

Work that comes in bursts delays other work by a whole burst, even if its average rate is low.
"""

from typing import Final

CATCH_UP_MS: Final = 20
"""Maximum delay for which the limiter compensates. Timers and other work delay each chunk a little. Without a
correction for these delays, the average rate would be lower than configured."""


class RateLimit:
    """Determines when the next chunk of background work may be done. Times are monotonic milliseconds."""

    def __init__(self, bytes_per_s: int, *, pause_ms_max: int) -> None:
        """`pause_ms_max` is the longest pause after one chunk. This cap ensures progress even at the lowest
        rate."""
        self.bytes_per_s = bytes_per_s
        """The allowed rate, which may be changed at any time."""
        self._pause_us_max: Final = pause_ms_max * 1000
        self._next_us = 0

    @property
    def due_ms(self) -> int:
        """Time at which the next chunk may be done."""
        return -(-self._next_us // 1000)

    def spend(self, size_bytes: int, now_ms: int) -> None:
        """Record that a chunk of this size was done."""
        pause_us = min(size_bytes * 1_000_000 // self.bytes_per_s, self._pause_us_max)
        self._next_us = max(self._next_us, (now_ms - CATCH_UP_MS) * 1000) + pause_us
