"""Decides when a process that normally sends only changes sends its complete state again.

Heartbeats contain only what has changed, and a heartbeat can be lost. So the complete state is sent RESYNC_MS after a
change, and then again after pauses that double up to RESYNC_MS_MAX. As a result, an idle node with a thousand regions
rarely sends its complete state.
"""

from typing import Final

from nokv.runtime.backoff import Backoff

RESYNC_MS: Final = 5000
RESYNC_MS_MAX: Final = 80_000


class ResyncBackoff:
    """Computes when the complete state is sent next. Times are monotonic milliseconds."""

    def __init__(self) -> None:
        self._due_ms = 0
        self._backoff = Backoff(RESYNC_MS, RESYNC_MS_MAX)

    def due(self, now_ms: int) -> bool:
        """Whether the complete state must be sent now. A new object returns True."""
        return now_ms >= self._due_ms

    def sent(self, now_ms: int) -> None:
        """Record that the complete state was sent."""
        self._due_ms = now_ms + self._backoff.next()

    def changed(self, now_ms: int) -> None:
        """Record that a change was sent."""
        self._due_ms = min(self._due_ms, now_ms + RESYNC_MS)
        self._backoff.reset()

    def reset(self) -> None:
        """Let the complete state be sent now, because a receiver has restarted."""
        self._due_ms = 0
        self._backoff.reset()
