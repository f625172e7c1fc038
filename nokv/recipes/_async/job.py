"""A job that a worker has claimed, and the writes that move a job. `queue_layout` describes the keys."""

import os
from asyncio import CancelledError
from functools import partial
from types import TracebackType
from typing import Final, Generic, Self, TypeVar

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import NokvError
from nokv.client.hooks import observed
from nokv.client.transactions.write import Write
from nokv.proto.kv import Condition, Mutation, MutationOp
from nokv.proto.region import printable
from nokv.recipes._async.lease import AsyncLease, remove_lease
from nokv.recipes._async.retries import Retries, clean_up, commit_if, log, transact
from nokv.recipes.arguments import checked_kind
from nokv.recipes.errors import error_text
from nokv.recipes.lease_terms import TTL_S, Terms
from nokv.recipes.queue_layout import DELAYED, TS_DIGITS, QueueKeys, RetryPolicy, job_id_at

ERROR_CHARACTERS_MAX: Final = 1000
"""Of the error that is stored with a dead job."""
DEFAULT_POLICY: Final = RetryPolicy(TTL_S)
SHUTDOWNS: Final = (KeyboardInterrupt, SystemExit, CancelledError)
"""Exceptions that stop a worker and say nothing about its job."""

V = TypeVar("V")


async def add_job(tx: AsyncTxn, keys: QueueKeys, suffix: bytes, value: bytes, delay_s: float = 0.0) -> bytes:
    """Add a job that is due after `delay_s`, and return its ID."""
    await tx.start()
    job_id = job_id_at(tx.start_ts, suffix, delay_s)
    await tx.put(keys.jobs + job_id, value)
    if delay_s:
        await tx.put(keys.claims + job_id, DELAYED, ttl=delay_s)
    return job_id


async def remove_job(tx: AsyncTxn, keys: QueueKeys, job_id: bytes) -> None:
    """Remove a job with its claim."""
    await tx.delete_many((keys.jobs + job_id, keys.claims + job_id, keys.attempts(job_id)))


async def make_dead(tx: AsyncTxn, keys: QueueKeys, job_id: bytes, value: bytes, attempts: int, error: str) -> None:
    """Move a job to the dead jobs."""
    await remove_job(tx, keys, job_id)
    await tx.put(keys.dead_jobs + job_id, value)
    text = error[:ERROR_CHARACTERS_MAX].encode(errors="backslashreplace")
    await tx.put(keys.dead_reasons + job_id, b"%d %s" % (attempts, text))


async def fail_job(
    tx: AsyncTxn, keys: QueueKeys, policy: RetryPolicy, job_id: bytes, value: bytes, attempts: int, error: str
) -> None:
    """Move a job to the end of the queue, or after its last attempt to the dead jobs."""
    if policy.is_exhausted(attempts):
        await make_dead(tx, keys, job_id, value, attempts, error)
    else:
        await remove_job(tx, keys, job_id)
        job_id = await add_job(tx, keys, job_id[TS_DIGITS:], value, policy.delay_s(attempts))
        await tx.put(keys.attempts(job_id), b"%d" % attempts)


async def give_back_job(tx: AsyncTxn, keys: QueueKeys, job_id: bytes, claim: Terms, attempt: int) -> None:
    """Undo a claim, so that the job is free at once and the attempt does not count.

    This needs the claim: without it, the count may belong to the next worker, whose attempt has the same number.
    """
    if not await remove_lease(tx, claim) or (value := await tx.get(keys.jobs + job_id)) is None:
        return
    if attempt > 1:
        await tx.put(keys.attempts(job_id), b"%d" % (attempt - 1))
    else:
        await tx.delete(keys.attempts(job_id))
    await tx.put(keys.jobs + job_id, value)  # wakes an idle worker


def _is_shutdown(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_shutdown, error.exceptions))
    return isinstance(error, SHUTDOWNS)


@observed("_db", lambda self, call: ("queue", self._key.rpartition(b"job:")[0], call), __aexit__="end_job")
class AsyncJob(Generic[V]):
    """A job that this program has claimed, for a `with` block. The job is finished at the end of the block, which waits
    for the end of an outage.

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
    ) -> None:
        """Get jobs from a queue. `raises_if_lost`: whether the end of the block reports a lost claim as an error."""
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
        self.id = self._id[TS_DIGITS:].decode("latin-1")
        """What `put` has returned."""
        self.value = value
        """What was put into the queue."""
        self.attempt = attempt
        """How often the job was taken, from 1."""

        # Volatile
        self._is_finished = False
        self._may_be_finished = False
        """Whether this object has sent a commit that removes the job."""
        self._is_given_back = False
        self._entered_pid = 0

    @property
    def is_held(self) -> bool:
        """Whether nobody else can have the job, as far as this object knows without a request."""
        return self._lease.is_held

    async def finish(self, tx: AsyncTxn | None = None) -> None:
        """Remove the job from the queue. With `tx` this happens when that transaction commits, with all its writes.

        Raises:
            LeaseLostError: the claim has expired, so another worker may have the job. Nothing is changed.
            NokvError: the request has failed.
        """
        if tx is None:
            self._lease.stop()
            if not await self._remove(needs_claim=True):
                raise self._lease.lost()
            self._is_finished = True
        elif await self._is_ours(checked_kind("tx", tx, AsyncTxn), needs_claim=True):
            # Renewals write the claim, so it is removed later. A worker that takes the job conflicts on the count.
            await tx.delete_many((self._key, self._keys.attempts(self._id)))
            self._lease.ends_with = tx
        else:
            raise self._lease.lost()

    async def __aenter__(self) -> Self:
        self._entered_pid = os.getpid()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._is_finished or self._entered_pid not in (0, os.getpid()):  # the parent of a fork ends its own block
            return
        self._lease.stop()
        finishing = self._lease.ends_with
        if error is not None and _is_shutdown(error):
            self._is_given_back = True
            await clean_up(partial(transact, self._db, self._give_back), after=error, within_s=self._lease.terms.ttl)
        elif error is not None:
            await self._end_unfinished(error_text(error), error)
        elif finishing is None:
            await self._finish_block()
        elif finishing.outcome != "open":  # else the transaction decides later, and the claim expires
            await self._end_unfinished("the transaction that finishes the job has not committed", None)

    async def _finish_block(self) -> None:
        """The work is done. After an outage, it counts as long as no other worker has taken the job."""
        retries = Retries(f"finishing the job {printable(self._key)}")

        async def finish() -> bool:
            return await self._remove(needs_claim=self._raises_if_lost and not retries.has_failed)

        try:
            self._is_finished = await retries.run(finish)
        except BaseException as error:
            await clean_up(finish, after=error, within_s=self._lease.terms.ttl)
            raise
        if not self._is_finished and not (retries.has_failed and self._may_be_finished):
            if self._raises_if_lost:
                raise self._lease.lost()
            log.warning("%s, so the job may be done twice", self._lease.lost())

    def _abandon(self) -> bool:
        """Stop the renewals of a job that the program has not begun. Returns whether it was such a job."""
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
                await self._move(tx, reason)

        within_s = self._lease.terms.ttl
        if error is not None and not isinstance(error, Exception):  # the program may end next
            await clean_up(partial(transact, self._db, end), after=error, within_s=within_s)
            return
        terms = self._lease.terms
        removal = Write(terms.removal(), [Condition(terms.key, terms.value)])
        try:
            if not (self._has_committed and await commit_if(self._db, removal)):
                await transact(self._db, end)
        except BaseException as failure:
            await clean_up(partial(transact, self._db, end), after=failure, within_s=within_s)
            if not isinstance(failure, NokvError):  # else the claim expires by itself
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
        # A serializable read would conflict with renewals. Callers write the count, which conflicts with other workers.
        values = self._ownership(needs_claim=needs_claim)
        return await tx.get_many(values, isolation="snapshot") == values

    async def _remove(self, *, needs_claim: bool) -> bool:
        """Remove the job with its claim, if it is still ours."""
        values, keys = self._ownership(needs_claim=needs_claim), (self._key, self._keys.attempts(self._id))
        deletes = [*[Mutation(MutationOp.DELETE, key) for key in keys], *self._lease.terms.removal()]
        write = Write(deletes, list(map(Condition, values, values.values())))
        try:
            return await commit_if(self._db, write)
        finally:
            self._may_be_finished |= write.progress.state != "rolled_back"

    async def _move(self, tx: AsyncTxn, reason: str) -> None:
        if (value := await tx.get(self._key)) is not None:
            await fail_job(tx, self._keys, self._policy, self._id, value, int(self._attempts), reason)


class AsyncJobs(list[AsyncJob[V]]):
    """The list of jobs from `get_many`. The end of a `with` block frees those that the program has not begun, and their
    attempt does not count. An error before the first job is a failure of all jobs, or the same batch would return for
    ever. With `max_attempts=1` it is not, because the good jobs of the batch would become dead too."""

    _error_fails_all = True

    async def __aenter__(self) -> Self:
        self._entered_pid, self._entered_jobs = os.getpid(), len(self)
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
                    await job._move(tx, error_text(error))

        if not unused:
            return
        db, within_s = unused[0]._db, unused[0]._lease.terms.ttl
        try:
            if error is None:
                await transact(db, give_back)
                return
        except BaseException as failure:
            await clean_up(partial(transact, db, give_back), after=failure, within_s=within_s)
            raise
        await clean_up(partial(transact, db, give_back), after=error, within_s=within_s)
