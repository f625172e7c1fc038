"""Decides whether and when a child process that has ended is started again.

- The delay doubles from 50 ms to 2 s with each failure, and is shortened at random by up to half, so that several
  processes do not restart at the same time. After 10 s without a failure it begins at 50 ms again.
- While the node has never been ready, the node stops if a child cannot start: at once if its exit code shows that a
  restart does not help, else after START_ATTEMPTS_MAX failures.
- Once the node has been ready, its children are restarted without a limit, also if the system cannot create a process:
  the system may be short of memory for a moment, and the other children still work.
- At any time, all processes end if the store has left its cluster, or if its data are older than the state that its
  cluster has seen.
"""

from random import Random
from typing import Final

from msgspec import Struct

from nokv.runtime.backoff import Backoff
from nokv.runtime.exit_codes import (
    CHILD_OUTDATED,
    EXIT_CONFIG,
    EXIT_DATA_DIR,
    EXIT_PORT,
    EXIT_RETIRED,
    EXIT_UNEXPECTED,
    EXIT_USAGE,
)

BACKOFF_MS: Final = 50
BACKOFF_MS_MAX: Final = 2000
HEALTHY_MS: Final = 10_000
START_ATTEMPTS_MAX: Final = 5
PERMANENT_FAILURES: Final = frozenset({EXIT_USAGE, EXIT_CONFIG, EXIT_DATA_DIR, EXIT_PORT})
"""Exit codes of failures that a restart does not fix."""


class RestartAt(Struct, frozen=True):
    """Start the child at this time of the caller's clock, in milliseconds."""

    at_ms: int


class GiveUp(Struct, frozen=True):
    """Stop the node with this exit code."""

    exit_code: int


class RestartPolicy:
    """The failures of one child. Times are milliseconds of a monotonic clock."""

    def __init__(self, random: Random) -> None:
        self._random = random

        self._started_ms = 0
        self._failures = 0
        self._backoff = Backoff(BACKOFF_MS, BACKOFF_MS_MAX)

        self.restarts = 0
        """How often the child was started again."""

    def started(self, now_ms: int) -> None:
        """Record the start of the child."""
        self._started_ms = now_ms

    def on_exit(self, now_ms: int, code: int, *, node_was_ready: bool) -> RestartAt | GiveUp:
        """Decide what follows after an unexpected end of the child.

        `code` is as in Popen.returncode: negative if a signal killed it.
        """
        assert now_ms >= self._started_ms
        if now_ms - self._started_ms >= HEALTHY_MS:
            self._failures = 0
            self._backoff.reset()
        self._failures += 1
        if code in (EXIT_RETIRED, CHILD_OUTDATED):
            return GiveUp(code)
        if not node_was_ready:
            if code in PERMANENT_FAILURES:
                return GiveUp(code)
            if self._failures >= START_ATTEMPTS_MAX:
                return GiveUp(code if code > 0 else EXIT_UNEXPECTED)
        self.restarts += 1
        return self._after_backoff(now_ms)

    def start_failed(self, now_ms: int) -> RestartAt:
        """Plan another attempt after the system could not create the process."""
        self._failures += 1
        return self._after_backoff(now_ms)

    def _after_backoff(self, now_ms: int) -> RestartAt:
        wait_ms = self._backoff.next()
        return RestartAt(now_ms + wait_ms - self._random.randint(0, wait_ms // 2))
