"""Remembers when the unparsed bytes of a connection have arrived. A client that shares one connection continues to send
while its requests wait, and each request's time counts from its own arrival (request_timer.py).

A *position* is a number of bytes since the connection was made.
"""

from collections import deque
from typing import Final, NamedTuple

TOGETHER_S: Final = 0.5
"""Bytes that begin to wait within this time count as one arrival, at the time of the last byte.

With a deadline for each packet, every request of a backlog would start just before its deadline. It would fail even if
the cluster had returned, and so the backlog would never end.
"""
ARRIVALS_MAX: Final = 128
"""The number of remembered arrivals, which cover twice the time of a queue's request. Older bytes count as a part of
the oldest remembered arrival."""


class _Arrival(NamedTuple):
    end: int
    time_s: float


class Arrivals:
    """The arrivals of one connection. The newest arrival ends at the position `end`, and has the time `last_s`."""

    def __init__(self) -> None:
        self.end = 0
        self.last_s = 0.0
        self._first_s = 0.0
        self._earlier: Final[deque[_Arrival]] = deque(maxlen=ARRIVALS_MAX)

    def add(self, size_bytes: int, pending_bytes: int, now_s: float) -> None:
        """Record that bytes have arrived behind `pending_bytes` that are not parsed yet."""
        if not pending_bytes:
            self._earlier.clear()
            self._first_s = now_s
        elif now_s - self._first_s > TOGETHER_S:
            self._earlier.append(_Arrival(self.end, self.last_s))
            self._first_s = now_s
        self.end += size_bytes
        self.last_s = now_s

    def oldest_bytes(self, pending_bytes: int) -> int:
        """How many of the unparsed bytes belong to their oldest arrival."""
        parsed = self.end - pending_bytes
        for arrival in self._earlier:
            if arrival.end > parsed:
                return arrival.end - parsed
        return pending_bytes

    def take(self, ends: list[int]) -> list[float]:
        """The arrival times of the requests that end at these ascending positions. Earlier arrivals are forgotten."""
        times = []
        for end in ends:
            while self._earlier and self._earlier[0].end < end:
                self._earlier.popleft()
            times.append(self._earlier[0].time_s if self._earlier else self.last_s)
        return times
