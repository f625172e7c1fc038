"""Decides which jobs form a batch, and when the batch starts. The queues only improve speed: isolation comes from the
transactions (data/keyspace.py).

- A job waits while a batch of its user writes one of its keys. Reads wait only for reads of the same keys.
- Under load, jobs with different keys share a transaction too. If the first read of this transaction is slow, for
  example because of a lock or a region without a leader, the jobs continue separately.
- A large write keeps its keys until it ends, because any other write of these keys would cause a conflict and restart
  the large write. The deadlines of the jobs that wait for it are extended meanwhile.
- A batch is cancelled when all its clients have given up. This rolls back a commit that is not decided yet.
- A job that a full disk has refused waits outside the queues, so that it does not delay pops, which may still run on a
  full disk (draining.py).
"""

import asyncio
from collections.abc import Awaitable, Hashable, Iterable
from contextvars import Context
from typing import Final

import nokv
from nokv.client._async.interface import tenant
from nokv.gateway.batching.jobs import Access, Job
from nokv.gateway.batching.transactions import BATCH_KEYS_MAX, DISK_RETRY_S, SMALL_JOBS_MAX, Transactions
from nokv.gateway.fairness.share import EXECUTION_S, SMALL_KEYS_MAX
from nokv.gateway.resp import Reply

BATCH_COMMANDS_MAX: Final = 1024
BATCH_JOBS_MAX: Final = 128
"""A batch takes no further job once it has reached one of these two limits, or BATCH_KEYS_MAX."""
UNRELATED_MIN: Final = 4
"""Batches with different keys share a transaction only if there are at least this many.

Fewer batches run separately, because a commit in several regions takes two phases.
"""
PATIENCE_S: Final = 2.0
"""The longest time that jobs wait behind a batch, unless the batch is a large write.

The batch may hang on a key that the waiting jobs do not need, and its deadline may be later than theirs.
"""
REQUEST_ITERATIONS: Final = 5
"""Number of iterations of the event loop between a job's result and the next job of a fast client.
`_await_next_requests` stops waiting after this many iterations without a new job."""
WAITED_TOO_LONG: Final = "too many commands wait for this key: this one was not executed"


class _Batch:
    """Jobs that share keys, and the jobs that wait for this batch to end."""

    __slots__ = ("commands", "is_large", "is_open", "jobs", "keys", "queues", "waiting")

    def __init__(self) -> None:
        self.jobs: Final[list[Job]] = []
        self.keys: Final[set[bytes]] = set()
        self.commands = 0
        self.is_open = True
        self.is_large = False
        self.queues: list[Hashable] = []
        self.waiting: list[Job] = []

    def add(self, job: Job) -> None:
        self.jobs.append(job)
        self.keys.update(job.keys)
        self.commands += len(job.requests)
        self.is_open = (
            self.commands < BATCH_COMMANDS_MAX and len(self.jobs) < BATCH_JOBS_MAX and len(self.keys) < BATCH_KEYS_MAX
        )

    def add_waiting(self, job: Job) -> None:
        self.waiting.append(job)
        left_s = job.session.timer.left_s()
        if left_s < PATIENCE_S:
            asyncio.get_running_loop().call_later(left_s, self._expire, job)

    def _expire(self, job: Job) -> None:
        """End a job that still waits at its deadline, unless a large batch extends this deadline."""
        if job in self.waiting and not any(one.is_large for one in self.jobs):
            self.waiting.remove(job)
            job.fail(nokv.BusyError(WAITED_TOO_LONG))

    @property
    def is_small(self) -> bool:
        return len(self.jobs) <= SMALL_JOBS_MAX and len(self.keys) <= SMALL_KEYS_MAX


class Queues:
    """The jobs of all connections. The class is for one event loop only."""

    def __init__(self, transactions: Transactions) -> None:
        self._transactions: Final = transactions
        self._arrived: list[Job] = []
        self._owners: Final[dict[Hashable, _Batch]] = {}
        """The batch at the head of each queue. A user has one queue for each written key, and one queue for each list
        of keys that jobs only read."""
        self._tasks: Final[set[asyncio.Task[None]]] = set()

    def submit(self, job: Job) -> Awaitable[list[Reply]]:
        """Execute a job. The result raises NokvError, or the error of `job.check`."""
        if not self._arrived:
            asyncio.get_running_loop().call_soon(self._start_arrived)
        self._arrived.append(job)
        return job.result

    def _start_arrived(self) -> None:
        jobs = self._arrived
        self._arrived = []
        unrelated: dict[tuple[str, bool], list[_Batch]] = {}
        for batch in self._form(jobs):
            if batch.is_small and all(job.access is not Access.SCRIPT for job in batch.jobs):
                first = batch.jobs[0]
                unrelated.setdefault((first.user, first.only_reads), []).append(batch)
            else:
                self._start([batch])
        for batches in unrelated.values():
            count = 1 if len(batches) < UNRELATED_MIN else BATCH_KEYS_MAX // max(1, *(len(one.keys) for one in batches))
            for at in range(0, len(batches), count):
                self._start(batches[at : at + count])

    def _form(self, jobs: Iterable[Job]) -> list[_Batch]:
        """Put each job into a new batch, or behind a batch that has one of its keys.

        The batch for which a job waits also takes over the other keys of the waiting job, so that later jobs cannot
        starve the job.
        """
        owners = self._owners
        formed = []
        for job in jobs:
            found = list(filter(None, map(owners.get, job.queues)))
            if not found:
                formed.append(_Batch())
            batch = found[0] if found else formed[-1]
            if batch.is_open and found.count(batch) == len(found):
                batch.add(job)
            else:
                batch = next((one for one in found if not one.is_open), batch) if batch.is_open else batch
                batch.add_waiting(job)
            for queue in job.queues:
                if queue not in owners and not batch.is_large:
                    owners[queue] = batch
                    batch.queues.append(queue)
        for batch in formed:
            batch.is_open = False
        return formed

    def _release(self, batches: Iterable[_Batch], *, has_ended: bool = True) -> None:
        waiting: list[Job] = []
        for batch in batches:
            for queue in batch.queues:
                del self._owners[queue]
            waiting += batch.waiting
            batch.queues = []
            batch.waiting = []
            if batch.is_large and not has_ended:
                batch.queues = list({queue for job in batch.jobs for queue in job.queues if queue not in self._owners})
                self._owners.update(dict.fromkeys(batch.queues, batch))
        for batch in self._form(waiting):
            for job in batch.jobs:
                if job.session.timer.left_s() < EXECUTION_S:
                    job.fail(nokv.BusyError(WAITED_TOO_LONG))
            self._start([batch])

    def _start(self, batches: list[_Batch]) -> None:
        task = asyncio.create_task(self._run(batches), context=Context())  # without the deadline of any connection
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _run(self, batches: list[_Batch]) -> None:
        jobs = [job for batch in batches for job in batch.jobs]
        tenant.set(jobs[0].user)
        loop = asyncio.get_running_loop()
        task = asyncio.current_task()
        timer: asyncio.TimerHandle

        def end_patience() -> None:
            nonlocal timer
            timer = loop.call_later(PATIENCE_S, end_patience)
            first = batches[0]
            if is_large := any(job.is_large for job in jobs):
                for job in first.waiting:
                    job.session.extend_time()
            if not first.is_large:
                first.is_large = is_large and not jobs[0].only_reads
                self._release(batches, has_ended=False)

        def cancel_if_abandoned() -> None:
            if task is not None and all(job.result.done() or not job.session.presence.may_commit() for job in jobs):
                task.cancel()

        timer = loop.call_later(PATIENCE_S, end_patience)
        for job in jobs:
            job.session.presence.on_change.append(cancel_if_abandoned)

        try:
            await self._execute(batches, jobs)
        except BaseException as error:  # a bug ends the connections that wait for the result
            for job in jobs:
                job.fail(error if isinstance(error, Exception) else ConnectionError("the client has disconnected"))
            raise
        finally:
            for job in jobs:
                job.session.presence.on_change.remove(cancel_if_abandoned)
            timer.cancel()
            self._release(batches)

    async def _execute(self, batches: list[_Batch], jobs: list[Job]) -> None:
        """Execute the jobs of the batches. If several batches cannot share a transaction, they leave the list and start
        separately."""
        if len(batches) == 1:
            for job in await self._transactions.execute(jobs):
                asyncio.get_running_loop().call_later(DISK_RETRY_S, self.submit, job)
            if len(jobs) > 1:
                await _await_next_requests(batches[0])
        elif not await self._transactions.try_unrelated(jobs):
            while batches:
                self._start([batches.pop()])


async def _await_next_requests(batch: _Batch) -> None:
    """Delay the next batch for these keys, so that the clients that have just got their replies can join it. Otherwise
    the clients of a busy key would form two groups, with a commit for each (ops/bench/gateway/compare_redis.py)."""
    expected = min(BATCH_JOBS_MAX, len(batch.jobs) + len(batch.waiting))
    idle = 0
    while (count := len(batch.waiting)) < expected and idle < REQUEST_ITERATIONS:
        await asyncio.sleep(0)
        idle = idle + 1 if len(batch.waiting) == count else 0
