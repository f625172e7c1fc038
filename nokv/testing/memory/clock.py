"""A clock that tests move by hand, so that hours pass in no time."""

from datetime import timedelta
from typing import Final

EPOCH_S: Final = 1_800_000_000.0
"""Default start: a day in January 2027, so that times in the output of a test look like dates."""


class ManualClock:
    """Seconds since 1970. Call the object to read the time."""

    def __init__(self, now: float = EPOCH_S) -> None:
        self._now_us = round(now * 1e6)

    def __call__(self) -> float:
        return self._now_us / 1e6

    def advance(self, seconds: float | timedelta) -> None:
        """Move the clock forward. The clock counts whole microseconds, so floating-point errors do not add up.

        Raises:
            ValueError: `seconds` is negative.
        """
        if isinstance(seconds, timedelta):
            seconds = seconds.total_seconds()
        if not seconds >= 0:
            raise ValueError(f"cannot advance the clock by {seconds!r} seconds: give 0 or more")
        self._now_us += round(seconds * 1e6)
