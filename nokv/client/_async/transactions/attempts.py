"""Repeats a transaction until it commits. `run`, `attempts` and the decorators all use `AsyncAttempts`.

- An attempt is repeated only if it has written nothing (TransientError with the outcome "not_applied"), or if its
  block has exceeded a limit that the cluster has raised since.
- After a conflict, the next attempt begins when it has reserved the keys of the failed attempt (reservations.py).
"""

import warnings
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Hashable, Iterable, Mapping, Sequence
from operator import attrgetter
from random import Random
from types import TracebackType
from typing import Concatenate, ParamSpec, TypeVar

from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client._async.transactions.txn_view import TxnParts
from nokv.client._async.writes import check_size
from nokv.client.call_context import CallContext
from nokv.client.connections.async_net import AsyncNet
from nokv.client.deadline import block_deadline
from nokv.client.errors import (
    ConflictError,
    LimitError,
    LockedError,
    NokvError,
    TimeoutError,
    TransientError,
    UnavailableError,
    UsageError,
)
from nokv.client.routing.backoff import Backoff
from nokv.client.routing.retry import may_run_again, txn_log
from nokv.client.transactions.contention import LOOPS, Reservation, identity_of, is_nested
from nokv.client.transactions.read_set import Isolation
from nokv.client.transactions.txn_function import (
    check_async,
)
from nokv.client.transactions.write import ConditionError, Write
from nokv.client.transactions.write_buffer import mutations_of
from nokv.proto.ids import Ts
from nokv.proto.kv import Condition, Span

P = ParamSpec("P")
R = TypeVar("R")

OnRetry = Callable[[NokvError, int], None]
"""Called before a retry, with the error and the number of the attempt that failed."""


class AsyncAttempts(AsyncIterator["AsyncAttempt"]):
    """The result of `attempts`: an iterator that yields transactions until one has committed.

    Use each of them in a `with` block. The block suppresses an error that the next attempt may avoid, so the loop must
    run to its end. After a `return` or `break` in the loop there is no next attempt. The block cannot see these
    statements, so the iterator issues a warning if it is dropped while a retry is pending.
    """

    def __init__(
        self,
        parts: TxnParts,
        net: AsyncNet,
        random: Random,
        *,
        deadline: float,
        max_attempts: int | None = None,
        on_retry: OnRetry | None = None,
        isolation: Isolation = "snapshot",
        lazy: bool = False,
    ) -> None:
        # Constant
        self._parts = parts
        self._net = net
        self._deadline = deadline
        self._isolation = isolation
        self._max_attempts = max_attempts
        self._on_retry = on_retry
        self._random = random
        self.begun_s = net.now()

        # Volatile
        self._function: Hashable = LOOPS
        self._reservation: Reservation | None = None
        self.starts_late = lazy
        self.reserves = True
        """False: attempts only pause after a conflict, so that they delay no writer of a key that they read."""
        self._count = 0
        self._limits = parts.sender.session.limits
        """The limits with which the current attempt has begun."""
        self._backoff: Backoff | None = None
        self._delay_s = 0.0
        self._is_conflict = False
        """Whether the last attempt has failed because of another transaction. A reservation replaces its delay."""
        self._continues = True
        self._last: AsyncAttempt | None = None
        self._suppressed = ""
        """The error of the last attempt, until the next attempt starts. Kept as text: an exception keeps frames
        alive."""

        # Checked last, because __del__ uses the fields above.
        if max_attempts is not None and not isinstance(max_attempts, int):
            raise TypeError(f"max_attempts must be an int, not {type(max_attempts).__name__}")
        if max_attempts is not None and max_attempts < 1:
            raise UsageError(f"max_attempts must be 1 or more, not {max_attempts}")

    def __aiter__(self) -> "AsyncAttempts":
        return self

    async def __anext__(self) -> "AsyncAttempt":
        self._suppressed = ""
        if self._last is not None and not self._last.was_entered:
            raise UsageError("the previous attempt was not entered: use every attempt in a with block")
        if not self._continues:
            raise StopAsyncIteration
        if self._last is None and not self._count and self.reserves:
            self._reservation = self._parts.reservations.hot_keys.predict(self._function)
        elif self._delay_s and self._reservation is None:
            await self._net.sleep(self._delay_s)
        self._count += 1
        self._continues, self._limits = False, self._parts.sender.session.limits
        self._last = AsyncAttempt(
            self._parts, self, deadline=self._deadline, isolation=self._isolation, attempt=self._count
        )
        return self._last

    async def run(
        self, function: Callable[Concatenate[AsyncTxn, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Call the function with a transaction until one has committed, and return its result.

        Raises:
            NokvError: the last attempt failed, or its outcome is unknown. Any error of the function.
        """
        check_async(function)
        self._function = identity_of(function)
        try:
            async for attempt in self:
                async with attempt as tx:
                    result = await function(tx, *args, **kwargs)
                if not self._continues:
                    return result
        finally:
            self._suppressed = ""  # an interrupt between two attempts is not a mistake in the program
        raise AssertionError("the last attempt neither committed nor raised")

    async def run_expecting(self, function: Callable[[AsyncTxn], Awaitable[R]]) -> R:
        """Like `run`, for a function whose first attempt calls `expect`. It runs again if a condition fails."""
        try:
            return await self.run(function)
        except ConditionError as error:
            self.repeat_without_guesses(ConflictError(error.args[0], key=error.key))
        return await self.run(function)

    async def try_blindly(
        self,
        changes: Mapping[bytes, bytes | None],
        ttl: float | None,
        conditions: list[Condition],
        stable: list[Condition],
    ) -> bool:
        """Make the first attempt with a blind `Write`. Returns False if the caller must continue with `run`.

        Raises:
            NokvError: as `run`.
        """
        if len(changes) > self._limits.txn_keys_max:
            return False
        try:
            check_size(mutations := mutations_of(changes, ttl, self._limits), self._limits)
        except LimitError:  # a transaction asks whether the limit still applies
            return False
        self._count, write = 1, Write(sorted(mutations, key=attrgetter("key")), conditions, stable=stable)
        try:
            await self._parts.commits.commit_transaction(self._parts.begin("commit", self._deadline), write)
        except ConditionError as error:
            self.repeat_without_guesses(ConflictError(error.args[0], key=error.key))
        except TransientError as error:
            if not self.may_go_on(error):
                raise
        return bool(write.progress.commit_ts)

    @property
    def reservation(self) -> Reservation | None:
        """The keys that the attempts reserve. None before the first conflict."""
        return self._reservation

    @property
    def is_last(self) -> bool:
        """Whether `max_attempts` allows no attempt after the current one."""
        return self._max_attempts is not None and self._count >= self._max_attempts

    async def reserve(self, ctx: CallContext, reservation: Reservation) -> None:
        """Wait until the keys are reserved for the current attempt, or else for the delay after the previous attempt.

        Raises:
            NokvError: see Reservations.acquire.
        """
        began_s = self._net.now()
        try:
            if await self._parts.reservations.acquire(ctx, reservation) and self._is_conflict:
                return
        except ConflictError as conflict:
            self._parts.reservations.hot_keys.record_timeout(self._function)
            conflict.gave_up(self._count, self._net.now() - self.begun_s)
            raise
        if (left_s := began_s + self._delay_s - self._net.now()) > 0:
            await self._net.sleep(left_s)

    async def keep_reserved(self) -> None:
        """Run this in another task beside attempts that take longer than a reservation lasts."""
        if self._reservation is not None and self._reservation.trace:
            await self._parts.reservations.keep(self._reservation)

    def add_conflict(
        self, key: bytes, written: Iterable[bytes], reads: Sequence[Span], start_ts: Ts, attempt_s: float
    ) -> None:
        """Let the next attempt reserve the keys and reads of a commit that has failed because of `key`."""
        self._reservation = self._reservation or Reservation()
        self._reservation.add_conflict(key, written, start_ts, attempt_s)
        self._reservation.add_reads(key, reads)

    def committed(self, written: Collection[bytes], attempt_s: float) -> None:
        """Record that the current attempt has committed these keys in `attempt_s` seconds."""
        self._parts.reservations.hot_keys.record(self._function, self._reservation, written, attempt_s)

    def repeat_with_start_ts(self) -> None:
        """Begin the current attempt again, with a snapshot from its beginning."""
        self._count, self._continues, self.starts_late = self._count - 1, True, False

    def may_go_on(self, error: BaseException) -> bool:
        """Whether another attempt follows after this error. If so, the error is suppressed."""
        now = self._net.now()
        if not isinstance(error, NokvError):
            return False
        if not (may_run_again(error) or self._is_lifted(error)):
            if self._count > 1 and isinstance(error, TimeoutError | UnavailableError):
                error.gave_up(self._count, now - self.begun_s)
            return False
        self._backoff = self._backoff or Backoff(self._random)
        delay_s = self._backoff.next(getattr(error, "retry_after", 0.0))
        if self.is_last or now + delay_s >= min(self._deadline, block_deadline()):
            error.gave_up(self._count, now - self.begun_s)
            return False
        self._announce_retry(error, delay_s)
        return True

    def repeat_without_guesses(self, wrong_guess: ConflictError) -> None:
        """Let the next attempt follow at once, because a key did not have its expected value."""
        self._announce_retry(wrong_guess, 0.0)

    def _announce_retry(self, error: NokvError, delay_s: float) -> None:
        self._delay_s, self._is_conflict = delay_s, isinstance(error, ConflictError | LockedError)
        self._continues = True
        txn_log.debug(
            "attempt %d failed: %s/%s; next in %.3f s", self._count, type(error).__name__, error.code, delay_s
        )
        for hook in self._parts.hooks:
            hook.retry("txn", self._count, error, delay_s, error.trace)
        if self._on_retry is not None:
            self._on_retry(error, self._count)
        self._suppressed = f"{type(error).__name__}: {error}"

    def _is_lifted(self, error: NokvError) -> bool:
        """Whether the error names a limit that was raised far enough during the current attempt."""
        if not isinstance(error, LimitError) or error.outcome != "not_applied":
            return False
        name = error.what.replace("txn_", "commit_")  # see Limits.check_commit
        before, now = (getattr(limits, name, 0) for limits in (self._limits, self._parts.sender.session.limits))
        return before < error.actual <= now

    def __del__(self) -> None:
        """Warn if the loop was left while a retry was pending, because the program may not have seen any error.

        A finalizer cannot see an exception that leaves the loop, so a program may get both the exception and the
        warning.
        """
        if self._suppressed:
            text = (
                f"a transaction was NOT committed: attempt {self._count} failed ({self._suppressed}), and the loop "
                "over attempts() was left before the next one; return or break after the loop, not inside it"
            )
            txn_log.error("%s", text)
            warnings.warn(text, RuntimeWarning, stacklevel=2)


class AsyncAttempt(AsyncTxn):
    """A transaction of `AsyncAttempts`."""

    def __init__(
        self, parts: TxnParts, attempts: AsyncAttempts, *, deadline: float, isolation: Isolation, attempt: int
    ) -> None:
        super().__init__(parts, deadline=deadline, isolation=isolation, attempt=attempt, managed=True)
        self._attempts = weakref.ref(attempts)  # this object must not keep a dropped iterator alive
        self._reservation = attempts.reservation
        self._may_queue = attempts.reserves and not attempts.is_last
        self._first_begun_s = attempts.begun_s
        self._starts_late = attempts.starts_late and self._reservation is None

    async def __aenter__(self) -> "AsyncTxn":
        if self._reservation is None:
            return await super().__aenter__()
        try:
            await super().__aenter__()
        except BaseException:
            self._parts.reservations.release(self._reservation)
            raise
        if not is_nested():
            self._reservation.use()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        reservation, written = self._reservation, self._buffer.keys()
        if reservation is not None:
            reservation.is_in_use = False
        is_followed = False
        try:
            await super().__aexit__(kind, error, trace)
        except NokvError as failure:
            is_followed = self._is_followed(failure, at_commit=True)
            if not is_followed:
                raise
        else:
            if error is not None:
                is_followed = self._is_followed(error, at_commit=False)
            elif (attempts := self._attempts()) is not None:
                attempts.committed(written, self._net.now() - self._view.begun_s)
        finally:
            if reservation is not None and not is_followed:
                self._parts.reservations.release(reservation, written if self._outcome == "committed" else ())
        return is_followed

    async def _begin(self) -> None:
        if self._starts_late:
            return
        with self._parts.begin("begin", self._deadline) as ctx:
            if self._reservation is not None and (attempts := self._attempts()) is not None:
                await attempts.reserve(ctx, self._reservation)
            self._view.adopt(await self._parts.oracle.get_timestamp(ctx))

    def _prepare_commit(self, ctx: CallContext) -> None:
        if self._reservation is not None:
            ctx.reservation, ctx.trace = self._reservation, self._reservation.trace or ctx.trace

    def _yields(self) -> bool:
        allowed_s = min(self._deadline, block_deadline()) - self._first_begun_s
        return self._may_queue and self._parts.reservations.can_queue(allowed_s)

    def _is_followed(self, error: BaseException, *, at_commit: bool) -> bool:
        """Whether another attempt follows. None does after the iterator was dropped."""
        attempts = self._attempts()
        if attempts is None:
            return False
        if at_commit and not isinstance(error, TransientError):
            return False
        if at_commit and attempts.reserves and isinstance(error, ConflictError | LockedError):
            write = self._write or Write(list(self._buffer.mutations()))  # `before_commit` may raise a conflict
            written, spans = write.conflicting_keys, write.reads.spans
            attempts.add_conflict(error.key, written, spans, self._view.ts, self._net.now() - self._view.begun_s)
        return attempts.may_go_on(error)
