"""A worker's estimate of the oracle's time. With access rights, a request must not name a later time.

After a read at a future timestamp, all writes of the region commit in the future, where snapshots do not see them. So
one user could hide and block the writes of another user whose keys are in the same region.

The estimate never depends on timestamps of clients, which could raise it step by step. An estimate that is too low only
delays a request.
"""

from typing import Final

from nokv.proto.ids import Ts, physical_ms

TOLERANCE_MS: Final = 50
"""How far a timestamp may be ahead of the estimate, so that ordinary differences between clocks delay no request."""
EXTRAPOLATED_MS_MAX: Final = 1000
"""How long the time of a granted timestamp is continued. An oracle that is ahead of the clocks runs at half speed."""


class OracleClock:
    """The later of this node's wall clock and the oracle's last grant. Times are monotonic milliseconds."""

    def __init__(self) -> None:
        self._wall_offset_ms = 0
        self._granted_ms = 0
        self._granted_at_ms = 0

    def tick(self, wall_ms: int, now_ms: int) -> None:
        """Record the wall clock."""
        self._wall_offset_ms = wall_ms - now_ms

    def granted(self, ts: Ts, now_ms: int) -> None:
        """Record a timestamp that the oracle has just sent."""
        self._granted_ms, self._granted_at_ms = physical_ms(ts), now_ms

    def is_ahead(self, ts: Ts, now_ms: int) -> bool:
        """Whether the oracle cannot have issued the timestamp yet, as far as this worker knows."""
        least_ms = physical_ms(ts) - TOLERANCE_MS
        if least_ms <= now_ms + self._wall_offset_ms:
            return False
        return least_ms > self._granted_ms + min(now_ms - self._granted_at_ms, EXTRAPOLATED_MS_MAX)
