"""Runs a batch of jobs in one transaction, with as few round trips as their `Access` allows.

A job never gets the error of another job: if a shared transaction fails without an effect, its jobs run again.
After a refusal by a full quota or disk, the jobs that drain data (such as pops, see draining.py) run again, and may
then use a reserve of space beyond the limit.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import nullcontext
from functools import partial
from math import inf
from time import monotonic
from typing import Final, NamedTuple

import nokv
from nokv import AsyncAttempts, AsyncClient, AsyncTxn
from nokv.client.deadline import move_deadline
from nokv.client.errors import is_disk_full
from nokv.client.limits import COMMIT_LIMITS
from nokv.client.priority import DRAINS_TRACE, NO_DISK_WAIT_TRACE, Flagged
from nokv.gateway.arguments import CommandError
from nokv.gateway.batching.draining import records_popped_task
from nokv.gateway.batching.jobs import Access, Job
from nokv.gateway.call import Request
from nokv.gateway.data.guesses import Guesses
from nokv.gateway.data.keyspace import Keyspace, read_strings
from nokv.gateway.fairness.share import EXECUTION_S, SMALL_KEYS_MAX, Demand
from nokv.gateway.fairness.turns import START_S
from nokv.gateway.outcomes import commit_ts_of
from nokv.gateway.request_timer import LARGE_REQUEST_S
from nokv.gateway.resp import Reply

BATCH_KEYS_MAX: Final = 256
"""The number of keys at which a batch is full. Nodes treat a request with more keys as bulk work."""
SMALL_JOBS_MAX: Final = 8
"""A batch with more jobs than this counts as bulk work. Its replies are sent in groups of this size."""
SHARED_READ_S: Final = 0.25
"""The timeout of the first read that jobs with different keys share. After a timeout, the jobs run separately."""
RETRY_S: Final = 0.05
"""Pause after a failure of the cluster."""
DISK_RETRY_S: Final = 0.2
DISK_WAIT_S: Final = 4.0
"""A job that a full disk has refused is repeated for this long, because another node may take over. Most clients wait
5 s for a reply."""
FULL_DISK_S: Final = 30.0
"""For this long after a job has failed because of a full disk, other jobs do not wait for another node."""

_Results = list[tuple[Job, list[Reply]]]


class _SeparateError(Exception):
    """Aborts a transaction without an effect, so that its remaining jobs run again.

    There are three causes:

    - One job has failed, and its changes must not be committed (`_fence`, `_run_job`).
    - Unrelated jobs would delay each other (`_Transaction._attempt`, `_KeepAlive.prolong`).
    - A job has met a limit, and the cluster's limits have changed meanwhile (`_Transaction._run_jobs`).
    """


class _Shared(NamedTuple):
    """What all transactions of a gateway use. `Transactions` describes the callbacks."""

    now_ms: Callable[[], int]
    prefetch: Callable[[Keyspace, Iterable[Request]], Awaitable[None]]
    committed: Callable[[Keyspace], None]
    guesses: Guesses


class Transactions:
    """The transactions of all connections. The class is for one event loop only.

    Args:
        bulk_db: the client for large transactions. With two clients, nodes can serve the small transactions of `db`
            first.
        prefetch: reads the elements that the given requests will probably need from the loaded collections.
        committed: is called after each successful transaction, before its jobs get their results.
    """

    def __init__(
        self,
        db: AsyncClient,
        bulk_db: AsyncClient,
        now_ms: Callable[[], int],
        prefetch: Callable[[Keyspace, Iterable[Request]], Awaitable[None]],
        committed: Callable[[Keyspace], None],
        worker_keys: re.Pattern[bytes],
    ) -> None:
        self._worker_keys: Final = worker_keys
        self._db: Final = db
        self._bulk_db: Final = bulk_db
        self._shared: Final = _Shared(now_ms, prefetch, committed, Guesses())
        self._refused_s = -inf

    async def execute(self, jobs: list[Job], *, drains: bool = False) -> list[Job]:
        """Give each job its result or its own error. Returns the jobs that should be repeated after DISK_RETRY_S."""
        postponed: list[Job] = []
        while jobs := [job for job in jobs if not job.result.done() and job not in postponed]:
            try:
                await self._commit(jobs, drains=drains)
            except _SeparateError:
                continue
            except nokv.NokvError as error:
                postponed += await self._handle_failure(jobs, error, drains=drains)
        return postponed

    async def _handle_failure(self, jobs: list[Job], error: nokv.NokvError, *, drains: bool) -> list[Job]:
        """Handle a transaction that has failed without an effect.

        Returns the jobs to postpone. The other jobs have ended, or `execute` runs them again.
        """
        is_alone = len(jobs) == 1
        if is_disk_full(error) or isinstance(error, nokv.QuotaExceededError):
            if not drains and (draining := [job for job in jobs if job.drains(self._worker_keys)]):
                return await self.execute(draining, drains=True)
            if drains and is_alone and any(map(records_popped_task, jobs[0].requests)):
                jobs[0].session.extend_time()  # the worker pops no further task while it waits
                return jobs
            if is_alone and is_disk_full(error):
                return self._postpone(jobs[0], error)

        if error.retryable:
            _fail_expiring(jobs, error)
            if not all(job.result.done() for job in jobs):
                await asyncio.sleep(RETRY_S)
            return []

        if is_alone:
            jobs[0].fail(error)
            return []

        middle = len(jobs) // 2
        postponed = await self.execute(jobs[:middle], drains=drains)
        return postponed + await self.execute(jobs[middle:], drains=drains)

    def _postpone(self, job: Job, error: nokv.NokvError) -> list[Job]:
        """Return a job that a full disk has refused, or end it if it has waited long enough."""
        now_s = monotonic()
        job.refused_s = job.refused_s or now_s
        has_time = job.session.timer.left_s() > DISK_RETRY_S + 2 * EXECUTION_S
        if has_time and self._refused_s + FULL_DISK_S < now_s < job.refused_s + DISK_WAIT_S:
            return [job]
        self._refused_s = now_s
        job.fail(error)
        return []

    async def try_unrelated(self, jobs: list[Job]) -> bool:
        """Try once to run jobs with different keys in one transaction.

        Returns False if the attempt had no effect, so that the jobs must run separately.
        """
        try:
            await self._commit(jobs, are_unrelated=True)
        except _SeparateError, nokv.NokvError:
            return False
        return True

    async def _commit(self, jobs: list[Job], *, are_unrelated: bool = False, drains: bool = False) -> None:
        """Run jobs in one transaction, and give them their results. After an exception, nothing was written."""
        share = jobs[0].session.share
        keys = list({key: None for job in jobs for key in job.keys})
        commands = sum([len(job.requests) for job in jobs])
        is_busy = not are_unrelated and (len(jobs) > SMALL_JOBS_MAX or commands > SMALL_KEYS_MAX)
        is_large = not are_unrelated and len(keys) > SMALL_KEYS_MAX
        demand = Demand(keys, jobs[0].only_reads, is_large=is_large, is_busy=is_busy)
        left_s = min([job.session.timer.left_s() for job in jobs])
        try:
            with nokv.deadline(left_s), Flagged(NO_DISK_WAIT_TRACE | DRAINS_TRACE * drains):
                transact = partial(self._transact, jobs, keys, are_unrelated=are_unrelated, drains=drains)
                results = await share.resources.run(share.user, demand, left_s, transact)
        except nokv.NokvError as error:
            if error.outcome != "unknown":
                raise
            for job in jobs:
                job.fail(error)
            return
        for at, (job, replies) in enumerate(results):
            if is_busy and at % SMALL_JOBS_MAX == SMALL_JOBS_MAX - 1 and share.resources.has_several_keys:
                await share.resources.turns.wait(share.user, SMALL_JOBS_MAX * START_S)
            if not job.result.done():
                job.result.set_result(replies)

    async def _transact(self, jobs: list[Job], keys: list[bytes], *, are_unrelated: bool, drains: bool) -> _Results:
        """Get the replies of the jobs: from a single read if all are GETs of strings, otherwise from a transaction."""
        db = self._bulk_db if len(keys) > 2 * BATCH_KEYS_MAX else self._db
        access = jobs[0].access if [job.access for job in jobs].count(jobs[0].access) == len(jobs) else Access.UPDATE
        if access is Access.GET and len(keys) <= BATCH_KEYS_MAX:
            results = await _get_strings(db, jobs, keys, are_unrelated=are_unrelated)
            if results is not None:
                return results
        return await _Transaction(
            self._shared, db, jobs, keys, access, are_unrelated=are_unrelated, drains=drains
        ).run()


def _fail_expiring(jobs: list[Job], error: nokv.NokvError) -> None:
    """End the jobs with the least time left, and those with too little for another attempt, unless they may wait."""
    ended_s = max(2 * EXECUTION_S, min(job.session.timer.left_s() for job in jobs))
    for job in jobs:
        if job.session.timer.left_s() <= ended_s and not job.session.timer.may_wait:
            job.fail(error)


async def _get_strings(db: AsyncClient, jobs: list[Job], keys: list[bytes], *, are_unrelated: bool) -> _Results | None:
    """Answer GETs without a transaction. Returns None if a key may hold a collection, which needs a transaction."""
    with nokv.deadline(SHARED_READ_S if are_unrelated else inf):
        values = await read_strings(db, keys, jobs[0].session.share)
    if values is None:
        return None
    return [(job, [values.get(one[1]) for one in job.requests]) for job in jobs if _may_start(job)]


class _Transaction:
    """The transaction of one batch. Its steps have this order:

    1. Attempt. `_attempt` loads the keys, runs the jobs, and holds their replies back.
    2. Fence. Shortly before the commit is decided, `_fence` aborts it if a Redis client has given up.
    3. Commit. A conflict or a wrong guess leads back to step 1. If the answer is lost, `_confirm_commit` asks for it.
    4. Announcement. `_announce` tells the rest of the gateway about the commit, once and before any reply.
    5. Reply. `run` returns the replies, and `Transactions._commit` gives them to the jobs.
    6. Cleanup. The NoKV client removes the locks, usually in the background. If it removes them before its commit
       call returns, it first calls `_reply_early`, which does steps 4 and 5.

    Args:
        are_unrelated: the jobs have different keys, and share the transaction only to save round trips. No job should
            wait for the keys of another job. So the transaction uses no guesses, and gives up if its first read is
            slow, if it needs a second attempt, or if it becomes large. queues.py then runs the jobs separately.
        drains: the jobs use the reserve of a full quota or disk.
    """

    _store: Keyspace
    """The keyspace of the latest attempt."""
    _keep_alive: _KeepAlive

    def __init__(
        self,
        shared: _Shared,
        db: AsyncClient,
        jobs: list[Job],
        keys: list[bytes],
        access: Access,
        *,
        are_unrelated: bool,
        drains: bool,
    ) -> None:
        self._shared: Final = shared
        self._db: Final = db
        self._jobs: Final = jobs
        self._keys: Final = keys
        self._access: Final = access
        self._are_unrelated: Final = are_unrelated
        self._drains: Final = drains
        self._announced = False
        """Whether the commit of the latest attempt has been announced."""
        self._results: Final[_Results] = []

    async def run(self) -> _Results:
        """Commit and announce the transaction. Returns the jobs that have run, with their replies."""
        await self._commit()
        if not self._jobs[0].only_reads and self._access is not Access.OVERWRITE:
            self._shared.guesses.learn(self._store.first_reads, self._store.tx.mutations)
        if not self._announced:
            self._announce()
        return self._results

    async def _commit(self) -> None:
        """Make attempts until one commits."""
        attempts = self._db.attempts(timeout=LARGE_REQUEST_S, isolation="snapshot", lazy=True)
        attempts.reserves = _may_reserve(self._jobs, self._keys)
        self._keep_alive = _KeepAlive(self._jobs, attempts, are_unrelated=self._are_unrelated)
        try:
            await attempts.run_expecting(self._attempt)
        except nokv.CommitUnknownError as error:
            await _confirm_commit(self._db, error, self._jobs)
        finally:
            self._keep_alive.stop()

    async def _attempt(self, tx: AsyncTxn) -> None:
        """Load the keys, run the jobs, and pass their changes to `tx`. The caller commits `tx`."""
        jobs = self._jobs
        session = jobs[0].session
        self._results.clear()
        self._announced = False
        tx.before_cleanup = self._reply_early
        # The fence is not a method, because `tx` keeps it after the commit, which would leave a reference cycle.
        tx.fence = None if session.presence.finishes_abandoned else partial(_fence, self._results)
        assumes = tx.attempt == 1 and not self._are_unrelated
        guesses = self._shared.guesses if assumes and self._may_guess() else None
        now_ms = self._shared.now_ms()
        store = self._store = Keyspace(
            tx, self._db.limits, now_ms, session.share, guesses, self._keep_alive.prolong, lacks_space=self._drains
        )
        if self._are_unrelated and tx.attempt > 1:
            raise _SeparateError
        with nokv.deadline(SHARED_READ_S) if self._are_unrelated else nullcontext():
            if self._access is Access.OVERWRITE and not self._are_unrelated:
                await store.load_to_overwrite(self._keys, assumes=assumes)
            else:
                await store.load(self._keys)
                await self._shared.prefetch(store, [request for job in jobs for request in job.requests])
        await self._run_jobs(store)

    def _may_guess(self) -> bool:
        """Whether the jobs may run on remembered values (data/guesses.py), instead of reading their keys first."""
        # A single INCR reads first. In an outage it then fails with a known outcome, and its client may repeat it.
        return self._access is Access.ELEMENTS or (self._access is Access.COUNTERS and len(self._jobs) > 1)

    async def _run_jobs(self, store: Keyspace) -> None:
        jobs = self._jobs
        time_slice = jobs[0].session.share.time_slice()
        try:
            for job in jobs:
                if len(self._results) > SMALL_JOBS_MAX and time_slice.is_over:
                    await time_slice.pause()
                if _may_start(job):
                    self._results.append((job, await _run_job(job, store, is_alone=len(jobs) == 1)))
            if not jobs[0].only_reads:
                await store.write()
        finally:
            if store.has_met_limit and await self._db.current_limits() != store.limits:
                raise _SeparateError  # the limit was outdated, so the jobs run again with the current limits

    def _announce(self) -> None:
        self._announced = True
        self._store.tx.before_cleanup = None  # breaks the reference cycle between this object and `tx`
        self._shared.committed(self._store)
        for function in self._store.after_commit:
            function()

    def _reply_early(self) -> None:
        """Reply as soon as the commit is decided, before its locks are removed.

        Removing many locks takes long, and a client that timed out meanwhile would repeat a committed command.
        """
        self._announce()
        for job, replies in self._results:
            if not job.result.done():
                job.result.set_result(replies)


class _KeepAlive:
    """Extends the deadlines and the key reservations of a large transaction while the transaction advances.

    The `Keyspace` keeps `prolong` as a callback. A method of `_Transaction` in its place would form a reference cycle.
    """

    def __init__(self, jobs: list[Job], attempts: AsyncAttempts, *, are_unrelated: bool) -> None:
        self._jobs: Final = jobs
        self._attempts: Final = attempts
        self._are_unrelated: Final = are_unrelated
        self._renewal: asyncio.Task[None] | None = None

    def prolong(self, extra_s: float) -> None:
        """Record that the transaction has advanced, and that its next step needs `extra_s` more than the usual time."""
        if self._are_unrelated:
            raise _SeparateError
        for job in self._jobs:
            job.is_large = True
            job.session.timer.prolong(extra_s)
        move_deadline(min(job.session.timer.left_s() for job in self._jobs))
        # Renew the reservations of the keys. Otherwise writers on other gateways would win every conflict.
        if self._renewal is None or self._renewal.done():
            self._renewal = asyncio.create_task(self._attempts.keep_reserved())

    def stop(self) -> None:
        if self._renewal is not None:
            self._renewal.cancel()


def _fence(results: _Results, *, is_late: bool) -> None:
    """Abort the commit if a client has given up (clients/presence.py). Its job fails, and the other jobs run again."""
    if abandoned := [job for job, _replies in results if not job.session.presence.may_commit(is_late=is_late)]:
        for job in abandoned:
            job.fail(ConnectionError("the client has given up"))
        raise _SeparateError
    for job, _replies in results:
        if not job.only_reads:
            job.session.presence.passed_fence()


def _may_reserve(jobs: Sequence[Job], keys: Sequence[bytes]) -> bool:
    """Whether the user may write all keys that the transaction could reserve after a conflict."""
    rights = jobs[0].session.login.rights
    if jobs[0].only_reads or rights.write.is_everything:
        return True
    if any(job.access is Access.SCRIPT for job in jobs):  # a script may read keys that it has not declared
        return all(rights.write.has_range(start, end or b"") for start, end in rights.read.parts_of(b"", None))
    return rights.write.first_missing(keys) is None


async def _confirm_commit(db: AsyncClient, error: nokv.CommitUnknownError, jobs: Sequence[Job]) -> None:
    """Ask for the outcome of a commit as long as one of its jobs may wait. Raises as `commit_ts_of`."""
    while True:
        try:
            await commit_ts_of(db, error)
            return
        except nokv.CommitUnknownError:
            for job in jobs:
                if not job.session.timer.may_wait:
                    job.fail(error)
            if all(job.result.done() for job in jobs):
                raise
        await asyncio.sleep(RETRY_S)


def _may_start(job: Job) -> bool:
    try:
        job.check()
    except (CommandError, ConnectionError) as error:
        job.fail(error)
    return not job.result.done()


async def _run_job(job: Job, store: Keyspace, *, is_alone: bool) -> list[Reply]:
    """Run a job.

    If the job exceeds a limit of its own, its changes cannot be undone separately. So the job fails, and the other jobs
    of the batch run again.
    """
    job.session.script_growths.clear()
    try:
        return await job.run(store)
    except nokv.LimitError as error:
        await store.start()  # checks the guessed values, because a wrong guess may have caused the error
        if is_alone or store.has_met_limit or error.what in (*COMMIT_LIMITS, "user_buffer_bytes"):
            raise
        job.fail(error)
        raise _SeparateError from error
