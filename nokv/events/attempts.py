"""Records the beginning and the end of changes that are retried until they succeed. A retry can come in every tick, so
a repeated beginning and a repeated reason are logged only once in REPEAT_MS."""

import re
from typing import Final, NamedTuple

from nokv.events.journal import EventType, Journal

REPEAT_MS: Final = 60_000
"""Time after which a change that keeps failing is logged again."""
FAILING_MAX: Final = 4096
"""The most unfinished changes that are remembered. The retry of a forgotten change is logged like a first attempt."""


class ChangeEvents(NamedTuple):
    """The events of one sort of change."""

    begun: EventType
    done: EventType
    failed: EventType


class Attempt:
    """One attempt of the change that `ids` identify. Times are monotonic milliseconds."""

    def __init__(self, ids: dict[str, object], now_ms: int) -> None:
        self.ids: Final = ids
        self.began_ms: Final = now_ms
        self.number = 1
        self.logged_ms = now_ms
        """Time at which the beginning of this or an earlier attempt was last logged."""
        self.reasons: set[str] = set()
        """The reasons that were logged since then."""


class Attempts:
    """The attempts of one sort of change in one process."""

    def __init__(self, journal: Journal, events: ChangeEvents) -> None:
        self._journal: Final = journal
        self._events: Final = events
        self._last: Final[dict[tuple[object, ...], Attempt]] = {}

    def begin(self, cause: str, now_ms: int, **ids: object) -> Attempt:
        """Record the beginning of an attempt. It is a retry if an attempt with the same `ids` has not succeeded."""
        key = tuple(ids.values())
        before = self._last.pop(key, None)
        attempt = self._last[key] = Attempt(ids, now_ms)
        if len(self._last) > FAILING_MAX:
            del self._last[next(iter(self._last))]

        if before is not None:
            attempt.number = before.number + 1
        if before is not None and now_ms - before.logged_ms < REPEAT_MS:
            attempt.logged_ms = before.logged_ms
            attempt.reasons = before.reasons
        else:
            self._journal.add(self._events.begun, **ids, cause=cause)
        return attempt

    def done(self, attempt: Attempt, now_ms: int, **results: object) -> None:
        """Record a success."""
        self._last.pop(tuple(attempt.ids.values()), None)
        duration_ms = max(0, now_ms - attempt.began_ms)
        self._journal.add(self._events.done, **attempt.ids, **results, duration_ms=duration_ms)

    def failed(self, attempt: Attempt, cause: str) -> None:
        """Record a failure."""
        reason = without_counts(cause)
        if reason not in attempt.reasons:
            attempt.reasons.add(reason)
            self._journal.add(self._events.failed, **attempt.ids, attempt=attempt.number, cause=cause)


def without_counts(cause: str) -> str:
    """The part of a cause that is the same in each retry: all but the numbers that are no ids."""
    return re.sub(r"(?<!node )(?<!store )(?<!worker )(?<!region )\b\d+", "", cause)
