"""Limits the log lines about refused connections and messages. A broken or hostile sender can try thousands of times a
second. The log must name a sender that is refused, but must not grow with the number of its attempts.

At most SOURCES_MAX sources are remembered, and the oldest one is forgotten first. The dispatcher counts every refusal.
"""

from typing import Final

SOURCES_MAX: Final = 4096
"""Maximum number of sources that are remembered. The limit bounds the memory use during an attack from many
addresses."""


class RefusalLog:
    """Decides which refusals are logged."""

    __slots__ = ("_interval_ms", "_seen")

    def __init__(self, interval_ms: int) -> None:
        """Each source is logged at most once in `interval_ms`."""
        self._interval_ms: Final = interval_ms
        self._seen: dict[str, tuple[int, int]] = {}

    def note(self, source: str, now_ms: int) -> int | None:
        """Record a refusal. Returns None if the refusal must not be logged. If the refusal must be logged, the result
        is the number of earlier refusals that were not logged."""
        seen = self._seen.pop(source, None)
        if seen is not None and now_ms - seen[0] < self._interval_ms:
            self._seen[source] = (seen[0], seen[1] + 1)
            return None
        while len(self._seen) >= SOURCES_MAX:
            del self._seen[next(iter(self._seen))]
        self._seen[source] = (now_ms, 0)
        return seen[1] if seen is not None else 0
