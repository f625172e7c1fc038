"""Decides how many calls of an asynchronous client may be in flight. `async_admission` lets the others wait.

The rule is that of a gradient limiter. After each *round*, in which a whole window of calls ends:

    size = size * target duration / measured duration        at most twice the size, and at least the floor

The target duration is a small part of the timeout, but at least twice the shortest round. This minimum is for a distant
cluster, whose calls are slow however small the window is. The floor is `call_window`. If even this floor overloads the
cluster, the window restarts from a small floor, as in TCP's slow start. After such a restart, the target duration is
the shortest round plus a small part of the timeout.
"""

import math
from typing import Final

RESTART_SIZE: Final = 64
"""The initial and smallest size of a window that has restarted because of overload. A plain call counts as 1."""
TARGET_PART: Final = 1 / 24
"""The fraction of its timeout that an admitted call should take."""
SLOW_PART: Final = 2 * TARGET_PART
"""An answer counts as slow if its call has used more than this fraction of its timeout."""
QUICK_PART: Final = SLOW_PART / 8
"""An answer counts as quick below this fraction. While the recent answers are quick, further quick answers are not
recorded."""
SMOOTHING: Final = 1 / 16
"""The weight of one answer in the moving average of `Congestion`."""


class CallWindow:
    """The number of places for calls in flight. Times are seconds."""

    def __init__(self, size: int, floor: int, now: float, *, is_restarted: bool = False) -> None:
        self.size = max(size, floor)
        self.floor: Final = floor
        self.is_restarted: Final = is_restarted
        self.rate = math.inf
        """How many places became free per second during the last round."""
        self._call_s: float | None = None
        self._shortest_s = math.inf
        self.begin_round(now)

    def begin_round(self, now: float) -> None:
        """Begin to count the places that become free."""
        self._since_s = now
        self._freed = 0

    def add_freed(self, places: int, timeout_s: float, now: float) -> None:
        """Record that finished calls have freed `places` in the window. Adapt the size once all places were freed."""
        self._freed += places
        if self._freed < self.size or now <= self._since_s:
            return
        self.rate = self._freed / (now - self._since_s)
        self._call_s = self.size / self.rate  # Little's law
        # The window cannot shrink below its floor, so a duration at the floor is the shortest that is possible now.
        if self._call_s < self._shortest_s or self.size == self.floor:
            self._shortest_s = self._call_s
        target_s = max(TARGET_PART * timeout_s, 2 * self._shortest_s)
        if self.is_restarted:  # the cluster is known to be at its limit
            target_s = self._shortest_s + SLOW_PART * timeout_s
        self.size = max(self.floor, round(self.size * min(2.0, target_s / self._call_s)))
        self.begin_round(now)

    def needed_s(self, timeout_s: float, *, has_backlog: bool) -> float:
        """The time that a call must have left to be admitted. `has_backlog` means that more calls wait than can finish
        in time.

        With a backlog, each call is admitted at the last moment, with only this time left. A small delay would make it
        time out, and a write would have an unknown outcome. So the result includes a larger reserve in that case.
        """
        if self._call_s is None:
            return timeout_s / 4
        if has_backlog:
            return min(2 * timeout_s / 3, 6 * self._call_s)
        return min(timeout_s / 3, 2 * self._call_s)


class Congestion:
    """Tells when the window must restart: many begun calls time out, and the answers to the others are slow.

    Neither sign suffices alone. An outage causes timeouts, and a distant cluster gives slow answers.
    """

    def __init__(self) -> None:
        self.is_quiet = True
        """Whether the recent answers were quick, and no recent timeout counts towards a restart."""
        self._used_part = 0.0
        self._lost_places = 0.0

    @property
    def is_slow(self) -> bool:
        """Whether the recent answers were slow."""
        return self._used_part > SLOW_PART

    def add_answer(self, used_part: float, places: int) -> None:
        """Record a call that has succeeded after this part of its time."""
        self._used_part += SMOOTHING * (used_part - self._used_part)
        if self._lost_places > 0:
            self._lost_places -= SMOOTHING * places
        self.is_quiet = self._used_part < QUICK_PART and self._lost_places <= 0

    def add_timeout(self, places: int) -> bool:
        """Record a call that has timed out. Returns whether the window must restart."""
        if self.is_slow:
            self._lost_places += places
        if self._lost_places < RESTART_SIZE:
            return False
        self._lost_places = 0.0
        return True
