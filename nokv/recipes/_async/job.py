"""A job that a worker has claimed, and the ways in which it ends. `queue_layout` describes the keys."""

import os
from asyncio import CancelledError
from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from functools import cached_property, partial
from types import TracebackType
from typing import Final, NamedTuple, Self

from msgspec.structs import replace

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import CodecError, LimitError, NokvError, UsageError
from nokv.client.hooks import observed
from nokv.client.limits import Duration, frozen
from nokv.client.priority import draining
from nokv.client.transactions.write import Write
from nokv.proto.kv import Condition, Mutation, MutationOp
from nokv.proto.lanes import priority_of
from nokv.proto.region import printable
from nokv.recipes._async.jobs.histories import REFUSALS, Histories
from nokv.recipes._async.jobs.job_writes import Stored, fail_job, give_back_job, make_dead, move_job
from nokv.recipes._async.leases.lease import AsyncLease, remove_lease
from nokv.recipes._async.retries import Retries, add_to, clean_up, commit_if, log, transact
from nokv.recipes.arguments import checked_delay, checked_kind
from nokv.recipes.attempt_log import JobAttempt, with_failure, worker_name
from nokv.recipes.errors import WrongHandler, call_program, error_text
from nokv.recipes.leases.lease_terms import TTL_S
from nokv.recipes.queue_layout import (
    ATTEMPT,
    Due,
    History,
    Outcome,
    QueueKeys,
    RetryPolicy,
    suffix_of,
)
lazy from nokv.recipes._async.queue import AsyncQueue

DEFAULT_POLICY: Final = RetryPolicy(TTL_S)
SHUTDOWNS: Final = (KeyboardInterrupt, SystemExit, CancelledError, WrongHandler)
"""Exceptions that stop a worker and say nothing about its job."""


def _is_shutdown(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_shutdown, error.exceptions))
    return isinstance(error, SHUTDOWNS)


class Postponement(NamedTuple):
    """The arguments of the last call of `postpone`, which may have failed."""

    due: Due
    tx: AsyncTxn | None

    @property
    def is_withdrawn(self) -> bool:
        """Whether the program has rolled the transaction back, or a later attempt has replaced the transaction."""
        return self.tx is not None and self.tx.outcome == "rolled_back" and not self.tx.has_failed


class Running(NamedTuple):
    """What the outcome of a job needs to know about this attempt."""

    raw: bytes
    started: datetime
    clock_s: float
    """The client's expiry clock at the time `started`."""


@observed("_db", lambda self, call: ("queue", self._key.rpartition(b"job:")[0], call), __aexit__="end_job")
class AsyncJob[V]:
    """A job that this program has claimed, for a `with` block. The job is finished at the end of the block. During an
    outage, the end of the block waits until the cluster is back.

    If the block raises, the job moves to the end of the queue and is tried again after a pause, or becomes a dead job.
    After KeyboardInterrupt, SystemExit or a cancellation, the job is free at once and the attempt does not count.
    """

    def __init__(
        self,
        db: AsyncClient,
        key: bytes,
        claim_key: bytes,
        value: V,
        attempt: int,
        lease: AsyncLease,
        *,
        policy: RetryPolicy = DEFAULT_POLICY,
        raises_if_lost: bool = True,
        queue: AsyncQueue[V] | None = None,
        history: History | None = None,
        running: Running | None = None,
    ) -> None:
        """Programs get jobs from a queue. With `raises_if_lost`, the end of the block raises an error if the claim was
        lost. A job has `running` if its outcome is kept."""
        # Constant
        self._db = db
        prefix, _, self._id = key.rpartition(b"job:")
        self._keys = QueueKeys(prefix)
        self._key = key
        self._claim_key = claim_key
        self._lease = lease
        self._policy = policy
        self._raises_if_lost = raises_if_lost
        self._attempts = b"%d" % attempt
        self._queue = queue
        self._read_history = history
        self._running = running
        self.value = value
        """The value that was put into the queue."""
        self.attempt = attempt
        """How often the job was taken, from 1."""
        self.result: object = None
        """The result that the end of the job's block stores, if the job's outcome is kept."""
        self.ended: datetime | None = None
        """When the end of the job's block or `finish()` without a transaction has stored the outcome, in UTC."""

        # Volatile
        self._is_finished = False
        self._may_be_finished = False
        """Whether this object has sent a commit that removes or postpones the job."""
        self._is_given_back = False
        self._postponement: Postponement | None = None
        self._failure: str | None = None
        """The error of the last call of `fail`, which may have failed itself."""
        self._given_result: object = None
        """The argument of the last call of `finish`, which may have failed."""
        self._is_fatal = False
        """Whether `_failure` says that the result cannot be stored. A retry would only repeat the job's work."""
        self._entered_pid = 0
        self._open_blocks = 0
        self._nested_error: BaseException | None = None
        """The exception that has left a nested block. The job is not done then, even if the program catches it."""

    @property
    def is_held(self) -> bool:
        """Whether nobody else can have the job, as far as this object knows without a request."""
        return self._lease.is_held

    # The following attributes are computed on first use, because most handlers need none of them.

    @cached_property
    def id(self) -> str:
        """The id that `put` has returned."""
        return suffix_of(self._id).decode("latin-1")

    @cached_property
    def queue(self) -> AsyncQueue[V]:
        """The queue object that has returned the job."""
        if self._queue is None:
            raise UsageError("the job was not made by a queue")
        return self._queue

    @cached_property
    def key(self) -> str | None:
        """The key that `put` has given the job, also after `requeue`. None for other jobs and for schedules."""
        return self._history.key or None

    @cached_property
    def priority(self) -> int:
        """The priority that `put` has given the job."""
        return priority_of(self._id)

    @cached_property
    def log(self) -> tuple[JobAttempt, ...]:
        """The last attempts including this one, if the job's outcome is kept."""
        kept = self._history.kept
        if kept is None or self._running is None:
            return ()
        return kept.log_of(self.attempt, JobAttempt(self.attempt, worker_name(), self._running.started))

    @cached_property
    def put_at(self) -> datetime | None:
        """When the job was put, in UTC, if its outcome is kept."""
        return None if self._history.kept is None else self._history.kept.put_at

    @cached_property
    def due(self) -> datetime | None:
        """The time for which the job was first planned, in UTC, also after a retry, `postpone` or `requeue`. None if
        that time is known to be lost."""
        return self._history.due

    @cached_property
    def is_last_attempt(self) -> bool:
        """Whether the job becomes a dead job if this attempt fails."""
        return self._policy.is_exhausted(int(self._attempts))

    @cached_property
    def _history(self) -> History:
        return self._read_history or self._keys.implied_history(self._id, int(self._attempts) - 1)

    @cached_property
    def _histories(self) -> Histories:
        return Histories(self._db, self._keys) if self._queue is None else self._queue._histories

    async def finish(self, tx: AsyncTxn | None = None, *, result: object = None) -> None:
        """Remove the job from the queue. With `tx` this happens when that transaction commits, with all its writes.

        Args:
            result: is stored in the same commit. The queue must keep outcomes.

        Raises:
            CodecError, LimitError: the result cannot be stored. The end of the job's block makes it a dead job.
            LeaseLostError: the claim has expired, so another worker may have the job. Nothing is changed.
            NokvError: the request has failed.
        """
        if result is not None and self._running is None:
            raise UsageError("the queue keeps no results: give it keep=, such as keep=timedelta(days=1)")
        self._given_result = result
        if tx is None:
            self._lease.stop()
            if not await self._remove(needs_claim=True):
                raise self._lease.lost()
            self._is_finished = True
        elif await self._is_ours(checked_kind("tx", tx, AsyncTxn), needs_claim=True):
            outcome = () if self._running is None else self._outcome_puts(self._running)[0]
            # Deleting the claim here would conflict with its renewals, so the claim is removed later. If another worker
            # takes the job, this transaction still conflicts on the job's count of attempts.
            await tx.delete_many((*self._keys.of_job(self._id), *await self._histories.keys_to_delete(self._id)))
            if outcome:
                await add_to(tx, outcome)
            self._lease.ends_with = tx
            self._postponement = None
            self._failure = None
            self._is_fatal = False
        else:
            raise self._lease.lost()

    async def postpone(self, seconds: Duration, *, tx: AsyncTxn | None = None) -> None:
        """Put the job back, so that it is due again after `seconds`. This attempt does not count, and the end of the
        job's block does not finish the job. With `tx` this happens when that transaction commits. If the transaction
        fails and the program catches the error, the end of the block postpones the job.

        Raises:
            LeaseLostError: the job has ended, or its claim has expired. Nothing is changed.
            UsageError: the time is invalid.
            NokvError: the request has failed. The end of the block then counts a failed attempt.
        """
        due = Due(checked_delay("seconds", seconds))

        async def move(tx: AsyncTxn, value: bytes) -> None:
            await move_job(tx, self._histories, self._stored(value), due)

        self._postponement = Postponement(due, tx if isinstance(tx, AsyncTxn) else None)
        self._is_fatal = False
        self._failure = None
        await self._end_with(move, tx)

    async def fail(self, error: str | BaseException, *, tx: AsyncTxn | None = None) -> None:
        """Make the job a dead job now, whatever attempts it has left. With `tx` this happens when that transaction
        commits. If the job does not become dead, the end of its block counts a failed attempt.

        Args:
            error: a text or an exception, which is stored with the dead job.

        Raises:
            LeaseLostError: the job has ended, or its claim has expired. Nothing is changed.
            NokvError: the request has failed.
        """
        reason = error_text(error) if isinstance(error, BaseException) else str(error)

        async def move(tx: AsyncTxn, value: bytes) -> None:
            failed = self._failed(value, reason, error if isinstance(error, BaseException) else None)
            await make_dead(tx, self._histories, failed, reason)

        self._postponement = None
        self._failure = reason
        await self._end_with(move, tx)

    async def _end_with(self, move: Callable[[AsyncTxn, bytes], Awaitable[None]], tx: AsyncTxn | None) -> None:
        """Call `move` with the stored value if the job is still ours, in the program's transaction or in a new one."""

        async def move_if_ours(tx: AsyncTxn) -> None:
            value = await tx.get(self._key, isolation="snapshot")
            if value is None or not await self._is_ours(tx, needs_claim=True):
                raise self._lease.lost()
            await move(tx, value)

        async def move_and_release(tx: AsyncTxn) -> None:
            await tx.get_many((self._key, *self._ownership(needs_claim=True)))  # one request for all reads
            await move_if_ours(tx)
            await remove_lease(tx, self._lease.terms)

        if tx is None:
            if not self._has_committed:
                self._lease.ends_with = None
            self._lease.stop()
            await self._histories.transact(move_and_release)
            self._is_finished = True
        else:
            await move_if_ours(checked_kind("tx", tx, AsyncTxn))
            self._lease.ends_with = tx

    def _stored(self, value: bytes) -> Stored:
        """The job without this attempt."""
        return Stored(self._id, value, int(self._attempts) - 1, replace(self._history, has_expired=False))

    def _failed(self, value: bytes, reason: str, error: BaseException | None) -> Stored:
        """The job after this attempt has failed."""
        history = replace(self._history, has_expired=False)
        if self._running is not None:
            history = history.after_attempt(with_failure(self._ended_attempt(self._running), reason, error))
        return Stored(self._id, value, int(self._attempts), history)

    def _ended_attempt(self, running: Running) -> JobAttempt:
        took = timedelta(seconds=self._db.expiry_clock().now() - running.clock_s)
        return JobAttempt(int(self._attempts), worker_name(), running.started, running.started + took)

    def _outcome_puts(self, running: Running) -> tuple[list[Mutation], datetime | None]:
        """The mutations that store the outcome of the finished job, and its time. Raises CodecError or LimitError."""
        bytes_max = self._db.limits.value_bytes_max
        value = self.result if self._given_result is None else self._given_result
        try:
            result = None if value is None else frozen(call_program(self.queue._codecs.result.encode, value))
        except ValueError as error:
            raise self._fatal(CodecError(f"the result cannot be encoded: {error}")) from error
        if result is not None and len(result) > bytes_max:
            raise self._fatal(LimitError("value_bytes_max", bytes_max, len(result)))

        attempt = self._ended_attempt(running)
        history = self._history.after_attempt(attempt)
        outcome = Outcome(self._id, "finished", attempt.ended, attempt.number, history)
        return self._keys.outcome_puts(outcome, running.raw, result, bytes_max), attempt.ended

    def _fatal(self, error: NokvError) -> NokvError:
        """Record that the outcome cannot be stored, so that the job becomes a dead job."""
        self._failure = f"the job is done, but its result cannot be stored: {error}"
        self._is_fatal = True
        return error

    async def _count_attempt(self, *, is_counted: bool) -> None:
        """Store whether this attempt counts if the claim expires. Only a counted attempt may begin.

        Raises:
            LeaseLostError: the claim has expired.
            NokvError: the request has failed.
        """
        count = Mutation(MutationOp.PUT, self._keys.attempts(self._id), b"%d" % (self.attempt - (not is_counted)))
        with draining():
            is_held = await commit_if(self._db, Write([count], [Condition(self._claim_key, self._lease.terms.value)]))
        if not is_held:
            raise self._lease.lost()

    async def __aenter__(self) -> Self:
        self._entered_pid = os.getpid()
        self._open_blocks += 1
        self._nested_error = None
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._open_blocks -= 1
        is_nested = self._open_blocks > 0
        if error is None:
            error = self._nested_error
        self._nested_error = error if is_nested else None

        # The child of a fork must not end the job, which belongs to the parent.
        if self._is_finished or self._entered_pid not in (0, os.getpid()):
            return
        # A timeout reaches a nested block as a cancellation. Only the outermost block sees whether the worker stops.
        if is_nested and error is not None and _is_shutdown(error):
            return

        self._lease.stop()
        if error is None:
            await self._end_after_return()
        elif _is_shutdown(error):
            self._is_given_back = True
            await clean_up(partial(transact, self._db, self._give_back), after=error, within_s=self._lease.terms.ttl)
        else:
            await self._end_unfinished(error_text(error), error)

    async def _end_after_return(self) -> None:
        """End the job after a block without an error. docs/reference/recipes.md has these cases as a table."""
        tx = self._lease.ends_with
        postponement = self._postponement
        if self._failure is not None and (tx is None or tx.outcome != "open"):
            await self._end_unfinished(self._failure, None)
        elif tx is None and postponement is None:
            await self._complete(self._remove)
        elif tx is None:
            await self._end_unfinished("postponing the job has failed", None)
        elif tx.outcome == "open":
            pass  # the transaction can still end the job, so the claim stays until it expires
        elif postponement is None or tx.outcome == "committed":
            await self._end_unfinished("the transaction that finishes the job has not committed", None)
        elif tx.outcome == "rolled_back" and postponement.is_withdrawn:
            await self._complete(self._remove)
        else:
            log.warning(
                "the transaction that postpones the job %s has failed, so the job stays in the queue; "
                "call job.finish() if the job is done",
                printable(self._key),
            )
            await self._complete(partial(self._put_back, postponement.due), may_have_ended=tx.outcome == "unknown")

    async def _complete(self, write: Callable[[bool], Awaitable[object]], *, may_have_ended: bool = False) -> None:
        """Repeat `_remove` or `_put_back` until the cluster answers. After an outage, this works even with an expired
        claim, unless another worker has taken the job.

        With `may_have_ended`, a transaction of the program may have committed, so a missing job is no error.
        """
        retries = Retries(f"finishing the job {printable(self._key)}")

        async def attempt() -> bool:
            return bool(await write(self._raises_if_lost and not retries.has_failed and not may_have_ended))

        try:
            self._is_finished = await retries.run(attempt) or may_have_ended
        except BaseException as error:
            if self._is_fatal:
                await self._end_unfinished(error_text(error), error)
            else:
                await clean_up(attempt, after=error, within_s=self._lease.terms.ttl)
            raise
        if not self._is_finished and not (retries.has_failed and self._may_be_finished):
            if self._raises_if_lost:
                raise self._lease.lost()
            log.warning("%s, so the job may be done twice", self._lease.lost())

    def _abandon(self) -> bool:
        """If the program has not begun this job, stop renewing its claim and return True."""
        if self._entered_pid or self._is_finished or self._lease.ends_with is not None:
            return False
        self._lease.stop()
        self._is_given_back = True
        return True

    async def _give_back(self, tx: AsyncTxn) -> None:
        await give_back_job(tx, self._keys, self._id, self._lease.terms, int(self._attempts))

    async def _end_unfinished(self, reason: str, error: BaseException | None) -> None:
        """Remove the claim. Unless a transaction has finished the job, retry it later or make it a dead job."""

        async def end(tx: AsyncTxn) -> None:
            await remove_lease(tx, self._lease.terms)
            if not self._has_committed and await self._is_ours(tx, needs_claim=False):
                await self._move(tx, reason, error)

        within_s = self._lease.terms.ttl
        # After a KeyboardInterrupt, a cancellation or the like, the program may be about to exit. So end the job with
        # `clean_up`, which works in the background and waits only briefly.
        if error is not None and not isinstance(error, Exception):
            await clean_up(partial(self._histories.transact, end), after=error, within_s=within_s)
            return
        terms = self._lease.terms
        removal = Write(terms.removal(), [Condition(terms.key, terms.value)])
        try:
            if not (self._has_committed and await commit_if(self._db, removal)):
                await self._histories.transact(end)
        except BaseException as failure:
            await clean_up(partial(self._histories.transact, end), after=failure, within_s=within_s)
            if not isinstance(failure, NokvError):  # a NokvError is ignored, because the claim expires by itself
                raise

    @property
    def _has_committed(self) -> bool:
        """Whether a transaction of the program has finished the job."""
        return self._lease.ends_with is not None and self._lease.ends_with.outcome == "committed"

    def _ownership(self, *, needs_claim: bool) -> dict[bytes, bytes]:
        """The stored values that show that the job is unfinished and no other worker has taken it since."""
        claim = {self._claim_key: self._lease.terms.value} if needs_claim or self._is_given_back else {}
        return {self._keys.attempts(self._id): self._attempts, **claim}

    async def _is_ours(self, tx: AsyncTxn, *, needs_claim: bool) -> bool:
        # Read with snapshot isolation, because a serializable read would conflict with the claim's renewals. This is
        # safe: every caller writes the job's count of attempts, and so does any worker that takes the job. So the two
        # transactions conflict anyway.
        values = self._ownership(needs_claim=needs_claim)
        return await tx.get_many(values, isolation="snapshot") == values

    async def _remove(self, needs_claim: bool) -> bool:
        """Remove the job with its claim, if it is still ours."""
        values = self._ownership(needs_claim=needs_claim)
        history_keys: tuple[bytes, ...] = ()
        if self._queue is not None and self._read_history is None:  # the queue has found the ID to be plain
            keys: tuple[bytes, ...] = self._key, self._claim_key + ATTEMPT
        else:
            history_keys = await self._histories.keys_to_delete(self._id)
            keys = self._keys.of_job(self._id) + history_keys
        deletes = [*[Mutation(MutationOp.DELETE, key) for key in keys], *self._lease.terms.removal()]
        outcome, ended = ([], None) if self._running is None else self._outcome_puts(self._running)
        write = Write(deletes + outcome, list(map(Condition, values, values.values(), strict=True)))
        try:
            if not outcome:
                return await commit_if(self._db, write)
            with draining():
                is_removed = await commit_if(self._db, write)
            if is_removed:
                self.ended = ended
            return is_removed
        except REFUSALS as refusal:
            if not history_keys:
                if outcome:
                    self._fatal(refusal)
                raise
            self._histories.note_refusal(refusal)
        finally:
            self._may_be_finished |= write.progress.state != "rolled_back"
        return await self._remove(needs_claim)

    async def _put_back(self, due: Due, needs_claim: bool) -> bool:
        """Postpone the job and remove its claim, if the job is still ours."""

        async def move(tx: AsyncTxn) -> bool:
            value = await tx.get(self._key)
            is_ours = await self._is_ours(tx, needs_claim=needs_claim)
            await remove_lease(tx, self._lease.terms)
            if value is None or not is_ours:
                return False
            await move_job(tx, self._histories, self._stored(value), due)
            self._may_be_finished = True
            return True

        return await self._histories.transact(move)

    async def _move(self, tx: AsyncTxn, reason: str, error: BaseException | None) -> None:
        policy = self._policy
        if self._is_fatal and self._failure is not None:
            policy = policy._replace(max_attempts=1)
            reason = self._failure
        if (value := await tx.get(self._key)) is not None:
            await fail_job(tx, self._histories, policy, self._failed(value, reason, error), reason)


class AsyncJobs[V](list[AsyncJob[V]]):
    """The list of jobs from `get_many`. The end of a `with` block frees the jobs that the program has not begun, and
    their attempt does not count.

    If the block raises before it has begun any job, each job loses one attempt. Otherwise workers could get the same
    batch and fail on it for ever. This rule does not apply with `max_attempts=1`, because the good jobs of the batch
    would become dead too.
    """

    _error_fails_all = True

    async def __aenter__(self) -> Self:
        self._entered_pid = os.getpid()
        self._entered_jobs = len(self)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        unused = [job for job in self if job._abandon()] if self._entered_pid == os.getpid() else []

        async def give_back(tx: AsyncTxn) -> None:
            await tx.get_many([key for job in unused for key in (job._key, job._claim_key)])
            for job in unused:
                if (
                    not (self._error_fails_all and isinstance(error, Exception))
                    or len(unused) < self._entered_jobs
                    or job._policy.max_attempts == 1
                ):
                    await job._give_back(tx)
                elif await remove_lease(tx, job._lease.terms):
                    await job._move(tx, error_text(error), error)

        if not unused:
            return
        give_back_all = partial(unused[0]._histories.transact, give_back)
        within_s = unused[0]._lease.terms.ttl
        try:
            if error is None:
                await give_back_all()
                return
        except BaseException as failure:
            await clean_up(give_back_all, after=failure, within_s=within_s)
            raise
        await clean_up(give_back_all, after=error, within_s=within_s)
