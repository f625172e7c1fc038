"""Decides whether a transaction gets another attempt, after which delay, and which keys that attempt reserves.
`_async/transactions/attempts.py` runs the attempts."""

import warnings
from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import Final

from nokv.client.base.backoff import retry_backoff
from nokv.client.calls.contention import Reservation
from nokv.client.connections.link import Session
from nokv.client.deadline import block_deadline
from nokv.client.errors import (
    ConflictError,
    LimitError,
    LockedError,
    NokvError,
    TimeoutError,
    UnavailableError,
    UsageError,
)
from nokv.client.hooks import Hooks
from nokv.client.routing.retry import may_run_again, txn_log
from nokv.proto.ids import Ts
from nokv.proto.kv import Span
from nokv.runtime.backoff import Backoff

OnRetry = Callable[[NokvError, int], None]
"""Called before a retry, with the error and the number of the attempt that failed."""
FIRST_PRIORITY_MAX: Final = 1 << 32
"""The upper limit of the priorities of calls with `goes_first`. Other calls use timestamps as priorities, which are all
higher and so are served later. A call with `goes_first` chooses a random priority, because a priority also identifies
its reservation."""


class RetryState:
    """The state that one transaction carries from its failed attempts to the next attempt."""

    def __init__(
        self,
        session: Session,
        hooks: Sequence[Hooks],
        now: Callable[[], float],
        random: Random,
        deadline: float,
        max_attempts: int | None,
        on_retry: OnRetry | None,
    ) -> None:
        # Constant
        self._session = session
        self._hooks = hooks
        self._now = now
        self._deadline = deadline
        self._max_attempts = max_attempts
        self._on_retry = on_retry
        self._random = random
        self.begun_s = now()

        # Volatile
        self._reservation: Reservation | None = None
        self.reserves = True
        """Whether a retry after a conflict reserves its keys. If False, the retry only pauses, so it delays no writer
        of the keys that it reads."""
        self.goes_first = False
        """If True, then after a conflict, the next attempt goes ahead of all reservations, as if this call were the
        oldest."""
        self._count = 0
        self._limits = session.limits
        """The limits with which the current attempt has begun."""
        self._backoff: Backoff[float] | None = None
        self._delay_s = 0.0
        self._is_conflict = False
        """Whether the last attempt has failed because of another transaction. The next attempt then waits for its
        reservation instead of the backoff delay."""
        self._continues = True
        self._suppressed = ""
        """The error of the last attempt, until the next attempt starts. `__del__` warns if it is still set. It is a
        text, because an exception would keep its frames alive."""

        # Check the argument last: `__del__` also runs if the constructor raises, and needs the fields above.
        if max_attempts is not None and not isinstance(max_attempts, int):
            raise TypeError(f"max_attempts must be an int, not {type(max_attempts).__name__}")
        if max_attempts is not None and max_attempts < 1:
            raise UsageError(f"max_attempts must be 1 or more, not {max_attempts}")

    @property
    def reservation(self) -> Reservation | None:
        """The keys that the attempts reserve. None before the first conflict."""
        return self._reservation

    @property
    def is_last(self) -> bool:
        """Whether `max_attempts` allows no attempt after the current one."""
        return self._max_attempts is not None and self._count >= self._max_attempts

    def add_conflict(
        self, key: bytes, written: Iterable[bytes], reads: Sequence[Span], start_ts: Ts, attempt_s: float
    ) -> None:
        """Let the next attempt reserve the keys and reads of a commit that has failed because of `key`."""
        if self._reservation is None:
            self._reservation = Reservation()
            if self.goes_first:
                self._reservation.priority = Ts(self._random.randint(1, FIRST_PRIORITY_MAX))
        self._reservation.add_conflict(key, written, start_ts, attempt_s)
        self._reservation.add_reads(key, reads)

    def may_go_on(self, error: BaseException) -> bool:
        """Whether another attempt follows after this error. If so, the error is suppressed."""
        now = self._now()
        if not isinstance(error, NokvError):
            return False
        if not (may_run_again(error) or self._is_lifted(error)):
            if self._count > 1 and isinstance(error, TimeoutError | UnavailableError):
                error.gave_up(self._count, now - self.begun_s)
            return False
        self._backoff = self._backoff or retry_backoff()
        delay_s = self._backoff.next_random(self._random, getattr(error, "retry_after", 0.0))
        if self.is_last or now + delay_s >= min(self._deadline, block_deadline()):
            error.gave_up(self._count, now - self.begun_s)
            return False
        self._announce_retry(error, delay_s)
        return True

    def repeat_without_guesses(self, wrong_guess: ConflictError) -> None:
        """Let the next attempt follow at once, because a key did not have its expected value."""
        self._announce_retry(wrong_guess, 0.0)

    def _announce_retry(self, error: NokvError, delay_s: float) -> None:
        self._delay_s = delay_s
        self._is_conflict = isinstance(error, ConflictError | LockedError)
        self._continues = True
        txn_log.debug(
            "attempt %d failed: %s/%s; next in %.3f s", self._count, type(error).__name__, error.code, delay_s
        )
        for hook in self._hooks:
            hook.retry("txn", self._count, error, delay_s, error.trace)
        if self._on_retry is not None:
            self._on_retry(error, self._count)
        self._suppressed = f"{type(error).__name__}: {error}"

    def _is_lifted(self, error: NokvError) -> bool:
        """Whether the error names a limit that was raised far enough during the current attempt."""
        if not isinstance(error, LimitError) or error.outcome != "not_applied":
            return False
        name = error.what.replace("txn_", "commit_")  # see Limits.check_commit
        before, now = (getattr(limits, name, 0) for limits in (self._limits, self._session.limits))
        return before < error.actual <= now

    def __del__(self) -> None:
        """Warn if a `return` or `break` behind the block has left the loop while a retry was pending.

        A finalizer cannot see an exception that leaves the loop, so a program may get both the exception and the
        warning.
        """
        if self._suppressed:
            text = (
                f"a transaction was NOT committed: attempt {self._count} failed ({self._suppressed}), and the loop "
                "over attempts() was left before the next one; "
                "return or break directly after tx.commit(), or after the loop"
            )
            txn_log.error("%s", text)
            warnings.warn(text, RuntimeWarning, stacklevel=2)
