"""Repeats a transaction until it commits. `run`, `attempts` and the decorators all use `AsyncAttempts`.

- An attempt is repeated only if it has written nothing (TransientError with the outcome "not_applied"), or if its
  block has exceeded a limit that the cluster has raised since.
- After a conflict, the next attempt begins when it has reserved the keys of the failed attempt (reservations.py).
"""

import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Hashable, Mapping
from operator import attrgetter
from random import Random
from types import TracebackType
from typing import Concatenate, cast

from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client._async.transactions.txn_view import TxnParts, admit
from nokv.client.calls.call_context import CallContext
from nokv.client.calls.contention import LOOPS, Reservation, identity_of, is_nested
from nokv.client.connections.async_net import AsyncNet
from nokv.client.deadline import block_deadline, innermost_block
from nokv.client.errors import (
    ConflictError,
    LimitError,
    LockedError,
    NokvError,
    TransientError,
    UsageError,
)
from nokv.client.hooks import observed_transaction
from nokv.client.limits import Isolation
from nokv.client.transactions.retry_state import OnRetry, RetryState
from nokv.client.transactions.txn_function import check_async
from nokv.client.transactions.write import ConditionError, Write, check_size
from nokv.client.transactions.write_buffer import mutations_of
from nokv.proto.kv import Condition


class AsyncAttempts(RetryState, AsyncIterator["AsyncAttempt"]):
    """The result of `attempts`: an iterator that yields transactions until one has committed.

    Use each of them in a `with` block, and end a block that writes with `tx.commit()`. The block suppresses an error
    that the next attempt may avoid.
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
        isolation: Isolation = "serializable",
        lazy: bool = False,
    ) -> None:
        super().__init__(parts.sender.session, parts.hooks, net.now, random, deadline, max_attempts, on_retry)
        self._parts = parts
        self._net = net
        self._isolation = isolation
        self.starts_late = lazy
        self.observers = parts.hooks
        """The hooks that see each attempt as a transaction."""
        self._function: Hashable = LOOPS
        self._last: AsyncAttempt | None = None

    def __aiter__(self) -> AsyncAttempts:
        return self

    async def __anext__(self) -> AsyncAttempt:
        self._suppressed = ""
        if self._last is not None and not self._last.was_entered:
            raise UsageError("the previous attempt was not entered: use every attempt in a with block")
        if not self._continues:
            raise StopAsyncIteration
        if self._last is None and not self._count and self.reserves and not self.goes_first:
            self._reservation = self._parts.reservations.hot_keys.predict(self._function)
        elif self._delay_s and self._reservation is None:
            await self._net.sleep(self._delay_s)
        self._count += 1
        self._continues = False
        self._limits = self._parts.sender.session.limits
        attempt = AsyncAttempt(
            self._parts, self, deadline=self._deadline, isolation=self._isolation, attempt=self._count
        )
        if self._last is not None:
            self._last._next = attempt
        self._last = attempt
        return attempt

    async def run[**P, R](
        self, function: Callable[Concatenate[AsyncTxn, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Call the function with a transaction until one has committed, and return its result.

        Raises:
            NokvError: the last attempt failed, or its outcome is unknown. Any error of the function.
        """
        if self.observers:
            observers = self.observers
            self.observers = ()
            with observed_transaction(observers):
                return await self.run(function, *args, **kwargs)
        check_async(function)
        self._function = identity_of(function)
        try:
            async for attempt in self:
                async with attempt as tx:
                    result = await function(tx, *args, **kwargs)
                if not self._continues:
                    return result
                result = cast("R", None)  # free the result of the failed attempt, which may be large
        finally:
            # Switch off the warning of `__del__`: an interrupt between two attempts is no mistake of the program.
            self._suppressed = ""
        raise AssertionError("the last attempt neither committed nor raised")

    async def run_expecting[R](self, function: Callable[[AsyncTxn], Awaitable[R]]) -> R:
        """Like `run`, for a function whose first attempt guesses stored values with `tx.expect`. If a guess is wrong,
        the function runs again."""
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
        except LimitError:  # leave this to `run`, which asks whether the cluster has raised the limit
            return False
        if self._parts.admission is not None:
            await admit(self._parts.admission, self._net.now(), self._deadline)
        self._count = 1
        write = Write(sorted(mutations, key=attrgetter("key")), conditions, stable=stable)
        try:
            await self._parts.commits.commit_transaction(self._parts.begin("commit", self._deadline), write)
        except ConditionError as error:
            self.repeat_without_guesses(ConflictError(error.args[0], key=error.key))
        except TransientError as error:
            if not self.may_go_on(error):
                raise
        return bool(write.progress.commit_ts)

    async def reserve(self, ctx: CallContext, reservation: Reservation) -> None:
        """Wait until the keys are reserved for the current attempt. If they cannot be reserved, or if the previous
        failure was no conflict, also wait for the rest of the backoff delay.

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
        """Renew the reservation until this call is cancelled. Run it in a separate task if the attempts outlast a
        reservation."""
        if self._reservation is not None and self._reservation.trace:
            await self._parts.reservations.keep(self._reservation)

    def committed(self, written: Collection[bytes], attempt_s: float) -> None:
        """Record that the current attempt has committed these keys in `attempt_s` seconds."""
        # A call with `goes_first` neither uses nor records hot keys. If it recorded them, calls of the same function
        # without `goes_first` would reserve these keys in advance, and would wait in the queue.
        if not self.goes_first:
            self._parts.reservations.hot_keys.record(self._function, self._reservation, written, attempt_s)

    def repeat_with_start_ts(self) -> None:
        """Repeat the current attempt without counting it. The repetition is not lazy: it takes its snapshot when its
        block is entered."""
        self._count = self._count - 1
        self._continues = True
        self.starts_late = False


class AsyncAttempt(AsyncTxn):
    """A transaction of `AsyncAttempts`."""

    def __init__(
        self, parts: TxnParts, attempts: AsyncAttempts, *, deadline: float, isolation: Isolation, attempt: int
    ) -> None:
        super().__init__(
            parts, deadline=deadline, isolation=isolation, attempt=attempt, managed=attempts._function is not LOOPS
        )
        self._attempts = weakref.ref(attempts)  # this object must not keep a dropped iterator alive
        self._observers = attempts.observers
        self._reservation = attempts.reservation
        self._may_queue = attempts.reserves and not attempts.is_last
        self._first_begun_s = attempts.begun_s
        self._starts_late = attempts.starts_late and self._reservation is None
        self._next: AsyncAttempt | None = None
        self._commit_error: NokvError | None = None
        """The error of a `commit` in the block. The block may have caught it."""

    @property
    def has_failed(self) -> bool:
        """Whether the latest attempt that the program has entered has failed."""
        latest = self
        while latest._next is not None and latest._next.was_entered:
            latest = latest._next
        return latest._has_failed

    async def __aenter__(self) -> AsyncTxn:
        try:
            await super().__aenter__()
        except BaseException:
            self._has_failed = True
            if self._reservation is not None:
                self._parts.reservations.release(self._reservation)
            raise
        if self._reservation is not None and not is_nested():
            self._reservation.use()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        reservation = self._reservation
        written = self._buffer.keys()
        if reservation is not None:
            reservation.is_in_use = False
        is_followed = False
        try:
            await super().__aexit__(kind, error, trace)
        except NokvError as failure:
            is_followed = self._is_followed(failure, at_commit=True)
            if not is_followed:
                raise
            if self._view.is_large:
                failure.__traceback__ = None  # its frames form a cycle, which would keep the writes in memory
        else:
            if (cause := error or self._commit_error) is not None and self._outcome == "rolled_back":
                is_followed = self._is_followed(cause, at_commit=self._commit_error is not None)
            elif self._outcome == "committed" and (attempts := self._attempts()) is not None:
                attempts.committed(written, self._net.now() - self._view.begun_s)
        finally:
            self._commit_error = cause = None  # avoid reference cycles through the traceback
            if reservation is not None and is_followed:
                self._parts.reservations.end_renewals(reservation)
            elif reservation is not None:
                self._parts.reservations.release(reservation, written if self._outcome == "committed" else ())
        return is_followed

    async def commit(self) -> None:
        """Commit in the block of a loop. Another attempt follows a conflict, even if the block catches the error.

        Raises:
            NokvError: as for other transactions.
        """
        if not self._managed and self._reservation is not None:
            self._reservation.is_in_use = False
        try:
            await super().commit()
        except NokvError as error:
            if self._has_failed and self._commit_error is None:
                self._commit_error = error
            raise

    async def _end_block(self) -> None:
        # A block cannot tell its end from a `return` or `break`, after which no attempt would follow a conflict.
        if not self._managed and (len(self._buffer) or self._before_commit):
            self._outcome = "rolled_back"
            self._has_failed = True
            raise UsageError("the block of attempts() has ended without tx.commit(), so nothing was written: add it")
        await self._commit()

    async def _begin(self) -> None:
        if self._starts_late:
            return
        with self._parts.begin("begin", self._deadline) as ctx:
            if self._reservation is not None and (attempts := self._attempts()) is not None:
                await attempts.reserve(ctx, self._reservation)
            self._view.adopt(await self._parts.oracle.get_timestamp(ctx))

    def _prepare_commit(self, ctx: CallContext) -> None:
        if self._reservation is not None:
            ctx.reservation = self._reservation
            ctx.trace = self._reservation.trace or ctx.trace

    def _yields(self) -> bool:
        until = self._deadline if innermost_block() is None else min(self._deadline, block_deadline())
        return self._may_queue and self._parts.reservations.can_queue(until - self._first_begun_s)

    def _is_followed(self, error: BaseException, *, at_commit: bool) -> bool:
        """Whether another attempt follows. Always False after the program has dropped the iterator."""
        attempts = self._attempts()
        if attempts is None:
            return False
        if at_commit and not isinstance(error, TransientError):
            return False
        if at_commit and attempts.reserves and isinstance(error, ConflictError | LockedError):
            # `_write` is still None if a `before_commit` step has raised the conflict.
            write = self._write or Write(list(self._buffer.mutations()))
            written = write.conflicting_keys
            spans = write.reads.spans
            attempts.add_conflict(error.key, written, spans, self._view.ts, self._net.now() - self._view.begun_s)
        return attempts.may_go_on(error)
