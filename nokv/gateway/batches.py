"""Executes the commands that wait for the same keys together, in one transaction. So a busy key takes one commit for
all waiting commands instead of one for each, and the commands of one gateway seldom conflict.

A *job* is what one connection executes at a time: a command, a part of a pipeline, a MULTI block or a script.

- A job waits while a batch of its user writes one of its keys. Reads wait only for reads of the same keys.
- Under load, jobs with different keys share a transaction too. If its first read is slow, for example because of a lock
  or a region without a leader, they continue separately.
- A job never gets the error of another job: if a shared transaction fails without an effect, its jobs run again.
- The queues only improve speed. Isolation comes from the transactions (data/keyspace.py).
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from contextvars import Context
from enum import Enum
from functools import partial
from math import inf
from random import Random
from typing import Final

import nokv
from nokv import AsyncClient, AsyncTxn
from nokv.client.routing.backoff import Backoff
from nokv.client.transactions.contention import tenant
from nokv.gateway.arguments import CommandError
from nokv.gateway.call import Request, SessionState
from nokv.gateway.data.keyspace import Keyspace, read_strings
from nokv.gateway.fairness.share import EXECUTION_S, SMALL_KEYS_MAX, Demand
from nokv.gateway.fairness.turns import START_S
from nokv.gateway.outcomes import commit_ts_of, is_disk_full
from nokv.gateway.resp import Reply

BATCH_COMMANDS_MAX: Final = 1024
BATCH_JOBS_MAX: Final = 128
BATCH_KEYS_MAX: Final = 256
"""A batch takes no further job beyond one of these. Nodes take a request with more keys for bulk work."""
UNRELATED_MIN: Final = 4
"""Fewer jobs with different keys run separately, because a commit in several regions takes two phases."""
SHARED_READ_S: Final = 0.25
"""Time for the first read of jobs with different keys."""
PATIENCE_S: Final = 2.0
"""Longest wait for a batch. It may hang because of another key, and may have a later deadline."""
RETRY_S: Final = 0.05
"""Pause after a failure of the cluster."""
REQUEST_ITERATIONS: Final = 5
"""Iterations of the event loop from a result until the next request of a fast client has become a job."""
CROWD_JOBS: Final = 8
"""More jobs on one key are bulk work. They get their replies in turns of this many."""
EXPIRY_DELAY_MS_MAX: Final = 1000
"""A longer delay comes from a failure, and says nothing about the next commit."""


class Access(Enum):
    """What a job does with its keys."""

    READ = "it changes nothing"
    OVERWRITE = "it only sets strings, whatever the keys hold"
    UPDATE = "it reads and writes"
    SCRIPT = "it may also use other keys, and may take long"


class Job:
    """Requests of one connection.

    Args:
        check: raises CommandError or ConnectionError if the job must not start any more.
        run: executes the requests on the loaded keys. It may be called again, and then its earlier call had no effect.
        only_gets: `run` only returns the strings that the requests name.
    """

    __slots__ = ("access", "check", "keys", "lanes", "only_gets", "requests", "result", "run", "session", "user")

    def __init__(
        self,
        session: SessionState,
        requests: Sequence[Request],
        keys: Sequence[bytes],
        access: Access,
        check: Callable[[], None],
        run: Callable[[Keyspace], Awaitable[list[Reply]]],
        *,
        only_gets: bool = False,
    ) -> None:
        self.only_gets: Final = only_gets
        self.session: Final = session
        self.user: Final = session.share.user
        self.requests: Final = requests
        self.keys: Final = keys
        self.access: Final = access
        self.check: Final = check
        self.run: Final = run
        self.result: Final[asyncio.Future[list[Reply]]] = asyncio.get_running_loop().create_future()
        self.lanes: Final[Sequence[Hashable]] = (
            [(self.user, None, *keys)] if access is Access.READ else [(self.user, key) for key in keys]
        )
        """The queues in which the job waits."""

    def fail(self, error: Exception) -> None:
        """End the job with an error."""
        if not self.result.done():
            self.result.set_exception(error.copy() if isinstance(error, nokv.NokvError) else error)


class _Batch:
    """Jobs that share keys, and the jobs that wait for their end."""

    __slots__ = ("commands", "is_open", "jobs", "keys", "lanes", "waiting")

    def __init__(self) -> None:
        self.jobs: Final[list[Job]] = []
        self.keys: Final[set[bytes]] = set()
        self.commands = 0
        self.is_open = True
        self.lanes: list[Hashable] = []
        self.waiting: list[Job] = []

    def add(self, job: Job) -> None:
        self.jobs.append(job)
        self.keys.update(job.keys)
        self.commands += len(job.requests)
        self.is_open = (
            self.commands < BATCH_COMMANDS_MAX and len(self.jobs) < BATCH_JOBS_MAX and len(self.keys) < BATCH_KEYS_MAX
        )

    @property
    def is_small(self) -> bool:
        return len(self.jobs) <= CROWD_JOBS and len(self.keys) <= SMALL_KEYS_MAX


class _SeparateError(Exception):
    """A shared transaction ends without an effect, because of only some of its jobs."""


class Batches:
    """The jobs of all connections. The class is for one event loop only.

    Args:
        bulk_db: the client for large transactions. Nodes then let the small ones of `db` go first.
        prefetch: reads what these requests will need from their loaded keys.
        committed: is called after each transaction, before its jobs get their results.
    """

    def __init__(
        self,
        db: AsyncClient,
        bulk_db: AsyncClient,
        now_ms: Callable[[], int],
        random: Random,
        prefetch: Callable[[Keyspace, Iterable[Request]], Awaitable[None]],
        committed: Callable[[Keyspace], None],
    ) -> None:
        self._db: Final = db
        self._bulk_db: Final = bulk_db
        self._now_ms: Final = now_ms
        self._random: Final = random
        self._prefetch: Final = prefetch
        self._committed: Final = committed
        self._arrived: list[Job] = []
        self._owners: Final[dict[Hashable, _Batch]] = {}
        self._tasks: Final[set[asyncio.Task[None]]] = set()
        self._expiry_delay_ms = 0
        """The `expiry_delay_ms` of the last transaction that wrote expiry times, as an estimate for the next one."""

    def submit(self, job: Job) -> Awaitable[list[Reply]]:
        """Execute a job. The result raises NokvError, or the error of `job.check`."""
        if not self._arrived:
            asyncio.get_running_loop().call_soon(self._start_arrived)
        self._arrived.append(job)
        return job.result

    # ---- queues -----------------------------------------------------------------------------------------------------

    def _start_arrived(self) -> None:
        jobs, self._arrived = self._arrived, []
        unrelated: dict[tuple[str, bool], list[_Batch]] = {}
        for batch in self._form(jobs):
            if batch.is_small and all(job.access is not Access.SCRIPT for job in batch.jobs):
                unrelated.setdefault((batch.jobs[0].user, batch.jobs[0].access is Access.READ), []).append(batch)
            else:
                self._start([batch])
        for batches in unrelated.values():
            count = 1 if len(batches) < UNRELATED_MIN else BATCH_KEYS_MAX // max(1, *(len(one.keys) for one in batches))
            for at in range(0, len(batches), count):
                self._start(batches[at : at + count])

    def _form(self, jobs: Iterable[Job]) -> list[_Batch]:
        """Put each job into a new batch, or behind a batch that has one of its keys. That batch also gets the other
        keys of the job, so that later jobs cannot pass it for ever."""
        owners, formed = self._owners, []
        for job in jobs:
            found = [owners[lane] for lane in job.lanes if lane in owners]
            if not found:
                formed.append(_Batch())
            batch = found[0] if found else formed[-1]
            if batch.is_open and found.count(batch) == len(found):
                batch.add(job)
            else:
                batch = next((one for one in found if not one.is_open), batch)
                batch.waiting.append(job)
            for lane in job.lanes:
                if lane not in owners:
                    owners[lane] = batch
                    batch.lanes.append(lane)
        for batch in formed:
            batch.is_open = False
        return formed

    def _release(self, batches: Iterable[_Batch]) -> None:
        waiting: list[Job] = []
        for batch in batches:
            for lane in batch.lanes:
                del self._owners[lane]
            waiting += batch.waiting
            batch.lanes, batch.waiting = [], []
        for batch in self._form(waiting):
            for job in batch.jobs:
                if job.session.timer.left_s() < EXECUTION_S:
                    job.fail(nokv.BusyError("too many commands wait for this key: this one was not executed"))
            self._start([batch])

    def _start(self, batches: list[_Batch]) -> None:
        task = asyncio.create_task(self._run(batches), context=Context())  # without the deadline of any connection
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _run(self, batches: list[_Batch]) -> None:
        jobs = [job for batch in batches for job in batch.jobs]
        tenant.set(jobs[0].user)
        timer = asyncio.get_running_loop().call_later(PATIENCE_S, self._release, batches)
        try:
            if len(batches) == 1:
                await self._execute(jobs)
                if len(jobs) > 1:
                    await _await_next_requests(batches[0])
                return
            try:
                await self._commit(jobs, are_unrelated=True)
            except (_SeparateError, nokv.NokvError):
                while batches:
                    self._start([batches.pop()])
        except Exception as error:  # a bug ends the connections that wait for the result
            for job in jobs:
                job.fail(error)
            raise
        finally:
            timer.cancel()
            self._release(batches)

    # ---- transactions -----------------------------------------------------------------------------------------------

    async def _execute(self, jobs: list[Job]) -> None:
        """Give each job its result or its own error."""
        while jobs := [job for job in jobs if not job.result.done()]:
            try:
                await self._commit(jobs)
            except _SeparateError:
                continue
            except nokv.NokvError as error:
                is_final = not error.retryable or is_disk_full(error)
                has_time = all(job.session.timer.left_s() > EXECUTION_S for job in jobs)
                if len(jobs) > 1 and (not error.retryable or (is_final and has_time)):
                    await self._execute(jobs[: len(jobs) // 2])
                    continue
                ended_s = max(2 * EXECUTION_S, min(job.session.timer.left_s() for job in jobs))
                for job in jobs:
                    if is_final or (job.session.timer.left_s() <= ended_s and not job.session.timer.may_wait):
                        job.fail(error)
                if not all(job.result.done() for job in jobs):
                    await asyncio.sleep(RETRY_S)

    async def _commit(self, jobs: list[Job], *, are_unrelated: bool = False) -> None:
        """Run jobs in one transaction, and give them their results. After an exception, nothing was written."""
        share = jobs[0].session.share
        keys = list({key: None for job in jobs for key in job.keys})
        commands = sum([len(job.requests) for job in jobs])
        is_crowd = not are_unrelated and (len(jobs) > CROWD_JOBS or commands > SMALL_KEYS_MAX)
        is_large = not are_unrelated and len(keys) > SMALL_KEYS_MAX
        demand = Demand(keys, jobs[0].access is Access.READ, is_large=is_large, is_crowd=is_crowd)
        left_s = min(job.session.timer.left_s() for job in jobs)
        try:
            with nokv.deadline(left_s):
                transact = partial(self._transact, jobs, keys, are_unrelated=are_unrelated)
                results = await share.resources.run(share.user, demand, left_s, transact)
        except nokv.NokvError as error:
            if error.outcome != "unknown":
                raise
            for job in jobs:
                job.fail(error)
            return
        for at, (job, replies) in enumerate(results):
            if is_crowd and at % CROWD_JOBS == CROWD_JOBS - 1 and share.resources.has_several_keys:
                await share.resources.turns.wait(share.user, CROWD_JOBS * START_S)
            if not job.result.done():
                job.result.set_result(replies)

    async def _transact(
        self, jobs: list[Job], keys: list[bytes], *, are_unrelated: bool
    ) -> list[tuple[Job, list[Reply]]]:
        session, db = jobs[0].session, self._bulk_db if len(keys) > 2 * BATCH_KEYS_MAX else self._db
        results: list[tuple[Job, list[Reply]]] = []
        store: Keyspace
        if jobs[0].access is Access.READ and len(keys) <= BATCH_KEYS_MAX and all(job.only_gets for job in jobs):
            with nokv.deadline(SHARED_READ_S if are_unrelated else inf):
                values = await read_strings(db, keys, session.share)
            if values is not None:
                return [(job, [values[one[1]] for one in job.requests]) for job in jobs if _may_start(job)]

        async def attempt(tx: AsyncTxn) -> None:
            nonlocal store
            results.clear()
            store = Keyspace(tx, db.limits, self._now_ms(), session.share)
            if are_unrelated and tx.attempt > 1:
                raise _SeparateError
            with nokv.deadline(SHARED_READ_S if are_unrelated else inf):
                if not are_unrelated and all(job.access is Access.OVERWRITE for job in jobs):
                    await store.load_to_overwrite(keys)
                else:
                    await store.load(keys)
                    await self._prefetch(store, (request for job in jobs for request in job.requests))
            time_slice = session.share.time_slice()
            for job in jobs:
                if len(results) > CROWD_JOBS and time_slice.is_over:
                    await time_slice.pause()
                if _may_start(job):
                    results.append((job, await _run_job(job, store, is_alone=len(jobs) == 1)))
            if jobs[0].access is not Access.READ:
                await store.write(self._expiry_delay_ms)

        writable = session.login.rights.write
        try:
            if jobs[0].access is Access.READ or writable.is_everything or writable.first_missing(keys) is None:
                await db.run(attempt)
            else:
                await self._run_without_reserving(db, attempt, session)
        except nokv.CommitUnknownError as error:
            await _confirm_commit(db, error, jobs)
        if store.tx.expiry_delay_ms is not None:
            self._expiry_delay_ms = min(EXPIRY_DELAY_MS_MAX, store.tx.expiry_delay_ms)
        self._committed(store)
        for function in store.after_commit:
            function()
        return results

    async def _run_without_reserving(
        self, db: AsyncClient, attempt: Callable[[AsyncTxn], Awaitable[None]], session: SessionState
    ) -> None:
        """Like `AsyncClient.run`, for a transaction with keys that its user may only read. After a conflict `run` would
        reserve these keys, which delays their writers."""
        backoff = Backoff(self._random)
        while True:
            try:
                return await db.attempts(max_attempts=1).run(attempt)
            except nokv.TransientError as error:
                delay_s = backoff.next(getattr(error, "retry_after", 0.0))
                if error.outcome != "not_applied" or delay_s >= session.timer.left_s():
                    raise
            await asyncio.sleep(delay_s)


async def _await_next_requests(batch: _Batch) -> None:
    """Keep the keys while the clients that have just got their replies send further requests. Otherwise the clients of
    a busy key would form two groups, with a commit for each (ops/bench/compare_redis.py)."""
    expected, idle = min(BATCH_JOBS_MAX, len(batch.jobs) + len(batch.waiting)), 0
    while (count := len(batch.waiting)) < expected and idle < REQUEST_ITERATIONS:
        await asyncio.sleep(0)
        idle = idle + 1 if len(batch.waiting) == count else 0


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
    """Run a job. If it exceeds a limit of its own, its changes cannot be undone, so the others must run again."""
    try:
        return await job.run(store)
    except nokv.LimitError as error:
        if is_alone or error.what in ("txn_keys_max", "txn_bytes_max", "user_buffer_bytes"):
            raise
        job.fail(error)
        raise _SeparateError from error
