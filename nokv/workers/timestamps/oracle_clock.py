"""A worker's estimate of the oracle's time. With access control, it limits commit timestamps and the lives of locks.
Timestamps of reads are checked exactly (issued_timestamps.py).

The estimate never depends on timestamps of clients, which could raise it step by step. A wall clock that is ahead does
not raise it either, once the oracle has sent a timestamp. An estimate that is too low only delays a request.
"""

from typing import Final

from nokv.proto.ids import Ts, physical_ms

TOLERANCE_MS: Final = 50
"""How far a timestamp may be ahead of the estimate, so that ordinary differences between clocks delay no request."""
EXTRAPOLATED_MS_MAX: Final = 1000
"""Longest time by which the estimate advances beyond the last granted timestamp, unless the wall clock agrees.

The limit is needed because an oracle that is ahead of the clocks runs at half speed.
"""


class OracleClock:
    """The oracle's last grant, plus the time that has passed since. Times are monotonic milliseconds."""

    def __init__(self) -> None:
        self.wall_ms = 0
        """This node's wall clock at the last tick."""
        self._wall_offset_ms = 0
        self._granted_ms = 0
        self._granted_at_ms = 0

    def tick(self, wall_ms: int, now_ms: int) -> None:
        """Record the wall clock."""
        self.wall_ms = wall_ms
        self._wall_offset_ms = wall_ms - now_ms

    def granted(self, ts: Ts, now_ms: int) -> None:
        """Record a timestamp that the oracle has just sent."""
        self._granted_ms = physical_ms(ts)
        self._granted_at_ms = now_ms

    def is_ahead(self, ts: Ts, now_ms: int) -> bool:
        """Whether the oracle cannot have issued the timestamp yet, as far as this worker knows."""
        return physical_ms(ts) - TOLERANCE_MS > self.time_ms(now_ms)

    def time_ms(self, now_ms: int) -> int:
        """The estimate, in milliseconds since 1970."""
        wall_ms = now_ms + self._wall_offset_ms
        if not self._granted_ms:
            return wall_ms
        passed_ms = now_ms - self._granted_at_ms
        return self._granted_ms + min(passed_ms, max(EXTRAPOLATED_MS_MAX, wall_ms - self._granted_ms))
