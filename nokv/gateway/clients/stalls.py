"""Notices that the gateway was paused, or cut off from the cluster. During such a *stall*, clients give up and continue
on other gateways. Afterwards, their old commands look as if they had just arrived."""

from collections.abc import Callable
from math import inf
from typing import Final

TICK_S: Final = 0.25
"""How often the event loop reports that it runs."""
PAUSE_S: Final = 0.75
CUT_OFF_S: Final = 2.0
"""A stall is a gap of more than PAUSE_S between two ticks, or of more than CUT_OFF_S between two answers of the
cluster.

The gateway sends a request to the cluster every second.
"""
RETRANSMISSION_S_MAX: Final = 120.0
"""TCP doubles the pause between retransmissions up to this limit.

So after a stall has ended, the data that it has held up may be delayed once more by the duration of the stall.
"""


class Stalls:
    """The stalls of one gateway. `now` is a clock that continues while the machine sleeps, in seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.now: Final = now
        self._ticked_s = inf
        self._answered_s = inf
        self._due_s = inf
        """When a stall begins unless there is a further tick or answer."""
        self._ended_s = -inf
        self._delays_until_s = -inf

    def ticked(self) -> None:
        """Record that the event loop runs."""
        self._ticked_s = self._end_gap(self._ticked_s, PAUSE_S)
        self._set_due()

    def answered(self) -> None:
        """Record that the cluster has answered."""
        self._answered_s = self._end_gap(self._answered_s, CUT_OFF_S)
        self._set_due()

    @property
    def is_stalled(self) -> bool:
        """Whether a stall has begun and not ended."""
        return self.now() > self._due_s

    def may_have_delayed(self, since_s: float, received_s: float) -> bool:
        """Whether a stall may have held up a request that was sent after `since_s`, and received at `received_s`."""
        # Check the clock first, because a process that resumes continues its work before a tick records the stall.
        return self.now() > self._due_s or (since_s <= self._ended_s and received_s < self._delays_until_s)

    def _end_gap(self, last_s: float, limit_s: float) -> float:
        now_s = self.now()
        if now_s - last_s > limit_s:
            self._ended_s = now_s
            delay_s = min(now_s - last_s, RETRANSMISSION_S_MAX) + CUT_OFF_S
            self._delays_until_s = max(self._delays_until_s, now_s + delay_s)
        return now_s

    def _set_due(self) -> None:
        self._due_s = min(self._ticked_s + PAUSE_S, self._answered_s + CUT_OFF_S)
