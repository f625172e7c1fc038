"""Decides how long a disk counts as full after the quota of a user or group has refused a write. The free space of the
file system does not show such a quota, so a worker can only pause, and then accept writes on trial."""

from typing import Final

from nokv.runtime.backoff import Backoff

PAUSE_MS_MIN: Final = 5_000
PAUSE_MS_MAX: Final = 60_000
"""The pause doubles with each failed trial. A trial has succeeded once it has lasted for the longest pause."""


class DiskQuota:
    """What one worker knows about its quota."""

    def __init__(self) -> None:
        self.is_full = False
        self._backoff: Final = Backoff(PAUSE_MS_MIN, PAUSE_MS_MAX)
        self._trial_ms = 0
        """When the next trial may begin, or when the current trial has begun."""

    def refused(self, now_ms: int) -> None:
        """Record that the quota has refused a write."""
        if self.is_full:
            return
        if now_ms - self._trial_ms > PAUSE_MS_MAX:
            self._backoff.reset()
        self.is_full = True
        self._trial_ms = now_ms + self._backoff.next()

    def check(self, now_ms: int, *, is_failing: bool) -> None:
        """Begin a trial after the pause, unless the refused write still fails."""
        if self.is_full and not is_failing and now_ms >= self._trial_ms:
            self.is_full = False
            self._trial_ms = now_ms
