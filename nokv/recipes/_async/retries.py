"""Lets recipes continue after an outage or a long pause, and clean up after a call that was cancelled or has failed."""

import logging
import math
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from random import Random
from typing import Concatenate, Final, Protocol

from msgspec.structs import astuple

from nokv.client._async.client import AsyncClient
from nokv.client._async.interface import CLOCK_S
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.background.async_helper import AsyncHelper
from nokv.client.base.backoff import retry_backoff
from nokv.client.deadline import block_deadline
from nokv.client.errors import NokvError, TimeoutError, UsageError
from nokv.client.limits import Duration, checked_seconds
from nokv.client.priority import DRAINS_TRACE, Flagged
from nokv.client.transactions.write import ConditionError, Write
from nokv.proto.kv import Mutation, MutationOp
from nokv.recipes.errors import DeclinedError, is_outdated, is_temporary
from nokv.runtime.backoff import Backoff

CLEANUP_WAIT_S: Final = 0.5
"""How long a cancelled or interrupted call waits for its cleanup, because the program may end next."""
UNANSWERED_PAUSE_S: Final = 1.0
"""Pause before the cleanup after a write that the cluster has not answered."""
ISOLATION: Final = "snapshot"
"""The isolation level of all transactions of recipes, whatever the level of the client. Recipes lock the keys that they
depend on, and serializable scans of a queue would only add conflicts.
"""


log: Final = logging.getLogger("nokv.recipes")


async def transact[**P, R](
    db: AsyncClient, function: Callable[Concatenate[AsyncTxn, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
) -> R:
    """Run a transaction that gets its timestamp only with its first read.

    The transaction is marked as freeing space, so it may use the reserve of a full quota or disk. Therefore it must not
    be used to put new jobs.
    """
    with Flagged(DRAINS_TRACE):
        return await db.attempts(isolation=ISOLATION, lazy=True).run(function, *args, **kwargs)


async def transact_first[R](db: AsyncClient, function: Callable[[AsyncTxn], Awaitable[R]]) -> R:
    """Like `transact`, but the transaction goes ahead of other transactions that have reserved its keys."""
    with Flagged(DRAINS_TRACE):
        attempts = db.attempts(isolation=ISOLATION, lazy=True)
        attempts.goes_first = True
        return await attempts.run(function)


async def commit_if(db: AsyncClient, write: Write) -> bool:
    """Commit a write. Returns False if one of its conditions does not hold."""
    try:
        await db.commit(write)
    except ConditionError:
        return False
    return True


async def add_to(tx: AsyncTxn, mutations: Iterable[Mutation]) -> None:
    """Make puts, deletes and locks a part of a transaction."""
    for op, key, value, ttl_ms in map(astuple, mutations):
        if op is MutationOp.PUT:
            # `put` rounds up to whole milliseconds. Subtract 0.5, so that a float error cannot add a millisecond.
            await tx.put(key, value, ttl=(ttl_ms - 0.5) / 1000 if ttl_ms else None)
        else:
            await (tx.lock if op is MutationOp.LOCK else tx.delete)(key)


class Gate(Protocol):
    """Lets the caller decide when a waiting call may take its resource. For example, `work` needs a free slot for each
    job. Both methods may raise DeclinedError, which ends the call."""

    @property
    def may_take(self) -> bool:
        """Whether the call may take the resource without `before_take`."""

    def before_wait(self, ticket: bytes) -> None:
        """Called before the call waits. The call then takes nothing until `before_take`. `ticket` is the key of its
        ticket, or empty if the ticket is unchanged."""

    def before_take(self) -> None:
        """Called when the resource is free, just before the call takes it."""


class Retries:
    """The time that one call may wait, and its pauses after failures."""

    def __init__(self, subject: str, timeout: Duration | None = None, gate: Gate | None = None) -> None:
        """`subject` names the call in the log. With a `timeout` of None it waits as long as necessary.

        Raises:
            TypeError, UsageError: the timeout is not a number.
        """
        if timeout is not None:
            timeout = checked_seconds("timeout", timeout)
            if math.isnan(timeout):
                raise UsageError("timeout must be a number of seconds or None, not nan")
        self._subject = subject
        self.gate = gate
        self.helper = AsyncHelper("nokv-wait")
        self._until = math.inf if timeout is None else self.helper.now() + timeout
        self._backoff: Backoff[float] | None = None

    @property
    def left_s(self) -> float:
        """Seconds until the timeout, at least 0."""
        return max(0.0, self._until - self.helper.now())

    @property
    def has_failed(self) -> bool:
        """Whether an attempt has failed."""
        return self._backoff is not None

    def before_wait(self, ticket: bytes = b"") -> None:
        """See Gate."""
        if self.gate is not None:
            self.gate.before_wait(ticket)

    def before_take(self) -> None:
        """See Gate."""
        if self.gate is not None:
            self.gate.before_take()

    async def wait_for(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Wait until a condition holds, at most `seconds`. `helper.notify` tells that it may have changed.

        Raises:
            TimeoutError: the program's `deadline` has passed.
        """
        allowed_s = block_deadline() - self.helper.now()
        if condition() or await self.helper.wait_for(condition, min(seconds, allowed_s)):
            return True
        if allowed_s < seconds:
            raise TimeoutError(f"{self._subject}: the deadline has passed")
        return False

    async def pause_after(self, error: NokvError) -> None:
        """Pause before the next attempt, which must begin by reading the current state.

        Raises:
            NokvError: `error`, if another attempt cannot help or there is no time for it.
        """
        if not is_temporary(error) or not (self.left_s or is_outdated(error)):
            raise error
        level = logging.INFO if self.has_failed else logging.WARNING
        self._backoff = self._backoff or retry_backoff()
        pause_s = min(self._backoff.next_random(Random()), self.left_s)
        if self.helper.now() + pause_s + CLOCK_S >= block_deadline():
            raise error
        self.before_wait()
        log.log(level, "%s continues after an error: %s", self._subject, error)
        await self.wait_for(lambda: False, pause_s)

    async def run[R](self, attempt: Callable[[], Awaitable[R]]) -> R:
        """Repeat a call until it succeeds. It must be safe to apply twice. Raises as `pause_after`."""
        while True:
            try:
                return await attempt()
            except NokvError as error:
                await self.pause_after(error)


async def clean_up[R](work: Callable[[], Awaitable[R]], *, after: BaseException, within_s: float) -> None:
    """Run `work` in the background, where neither cancellation nor the program's `deadline` ends it.

    Args:
        after: the exception that has ended the caller.
        within_s: how long to try. The keys that `work` removes must expire by themselves.
    """
    if isinstance(after, GeneratorExit):  # a coroutine is being destroyed, maybe without its loop
        return
    # DeclinedError is frequent, so run this cleanup directly instead of in the background. With a blocking client, each
    # background thread would need new connections.
    if isinstance(after, DeclinedError):
        try:
            await work()
        except BaseException as error:
            await clean_up(work, after=error, within_s=within_s)
            if not isinstance(error, NokvError):
                raise
        return
    helper = AsyncHelper("nokv-cleanup")
    is_error = isinstance(after, NokvError)
    pause_s = UNANSWERED_PAUSE_S if isinstance(after, NokvError) and after.outcome == "unknown" else 0.0

    async def main() -> None:
        try:
            await helper.wait_for(lambda: False, pause_s)
            await Retries("a cleanup", within_s).run(work)
        except NokvError as error:
            log.info("a cleanup failed, so its keys stay until they expire: %s", error)
        finally:
            helper.end()

    with suppress(RuntimeError):  # no thread can start while the interpreter exits
        helper.start(main)
        if not is_error:
            await helper.wait_for(lambda: helper.is_ending, CLEANUP_WAIT_S)
