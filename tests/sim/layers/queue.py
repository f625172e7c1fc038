"""A workload of clients that add jobs to one queue and work on them. Some workers fail, and some drop their jobs.

Workers finish a job with an odd number in a transaction that also counts it, and the other jobs at the end of their
block. In half of the runs, the queue begins in several regions.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import ClassVar, Final, get_args

import nokv
from nokv.client.limits import Isolation
from nokv.recipes import AsyncJob, AsyncQueue
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.operations import CountJobs, FinishJob, PutJob, TakeJob
from nokv.testing.workloads.naming import key_of
from nokv.testing.workloads.serializable.running import pause_perhaps, run_client, split_at, use_once
from nokv.testing.workloads.site import Actor, Site, until_answered
from ops.cluster_tests.checks.queues import check_queue

PREFIX: Final = key_of("queue") + b"/"
BORDERS: Final = (b"d", b"i", b"job:")
"""Places after the prefix: between the claims, the line of idle workers and the jobs."""
COUNTERS: Final = (PREFIX[:-1] + b"0counts/", key_of("counts") + b"/")
"""The prefixes of the counters: next to the queue, and elsewhere."""
TTL_S: Final = 1.0
BACKOFF_S: Final = 0.02
DELAY_S_MAX: Final = 0.3
TIMEOUTS_S: Final = (0.0, 0.0, 0.3)
ADDING: Final = 0.45
FAILING: Final = 0.1
"""Probability that the block of a job raises an error."""
DROPPING: Final = 0.05
"""Probability that a worker drops its job, so that the claim expires."""
LAST_WORKERS: Final = 4
"""Workers that empty the queue at the end."""


class WorkFailed(Exception):
    """The error of a job."""


class Queueing:
    """See the module docstring."""

    name: ClassVar[str] = "queue"

    async def prepare(self, site: Site) -> None:
        """Perhaps split the keys of the queue."""
        await use_once(site)
        if site.random.random() < 0.5:
            await split_at(site, [PREFIX + site.random.choice(BORDERS)])

    async def work(self, site: Site, operations: int) -> None:
        """Add jobs and work on jobs, in bursts."""
        await run_client(site, operations, partial(_operate, _queue(site)))

    async def conclude(self, site: Site) -> None:
        """Finish all jobs that are left, and read the counters."""
        await asyncio.gather(*(_empty(site._replace(pace_s=0.0)) for _ in range(LAST_WORKERS)))
        await until_answered(Actor(site), CountJobs(), partial(_count, site))

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return jobs that were lost, or claimed or finished too often."""
        return check_queue(calls)


def _queue(site: Site) -> AsyncQueue[int]:
    return AsyncQueue(site.db, PREFIX, nokv.Json(int), ttl=TTL_S, backoff=BACKOFF_S)


async def _operate(queue: AsyncQueue[int], site: Site, actor: Actor) -> None:
    if site.random.random() < ADDING:
        await actor.perform(PutJob(actor.new_value()), partial(_put, site, queue))
        return
    job, dice = await _take(queue, actor, site.random.choice(TIMEOUTS_S)), site.random.random()
    if job is None or dice < DROPPING:
        return
    if dice < DROPPING + FAILING:
        with suppress(WorkFailed):
            async with job:
                raise WorkFailed
    else:
        await pause_perhaps(site)
        await _finish(site, actor, job)


async def _empty(site: Site) -> None:
    actor, queue = Actor(site), _queue(site)
    while True:
        with suppress(nokv.UnreachableError):
            if not await queue.size():
                return
        if (job := await _take(queue, actor, max(TIMEOUTS_S))) is not None:
            await _finish(site, actor, job)


async def _put(site: Site, queue: AsyncQueue[int], asked: PutJob) -> PutJob:
    delay_s = site.random.uniform(0.0, DELAY_S_MAX) if site.random.random() < 0.2 else 0.0
    if site.random.random() < 0.7:
        await queue.put(asked.job, delay=delay_s)
    else:
        await site.db.run(lambda tx: queue.put(asked.job, tx=tx, delay=delay_s))
    return asked


async def _take(queue: AsyncQueue[int], actor: Actor, timeout_s: float) -> AsyncJob[int] | None:
    job: AsyncJob[int] | None = None

    async def take(asked: TakeJob) -> TakeJob:
        nonlocal job
        try:
            job = await queue.get(timeout_s)
        except nokv.TimeoutError:
            return asked
        return TakeJob(job.value, job.attempt)

    await actor.perform(TakeJob(), take)
    return job


async def _finish(site: Site, actor: Actor, job: AsyncJob[int]) -> None:
    async def count(tx: nokv.AsyncTxn) -> None:
        await job.finish(tx)
        await tx.add(COUNTERS[job.value // 2 % 2] + b"%d" % job.value)
        await pause_perhaps(site)

    async def finish(asked: FinishJob) -> FinishJob:
        async with job:
            if asked.is_counted:
                await site.db.run(count, isolation=site.random.choice(get_args(Isolation)))
        return asked

    await actor.perform(FinishJob(job.value, job.attempt, is_counted=job.value % 2 == 1), finish)


async def _count(site: Site, _asked: CountJobs) -> CountJobs:
    counts = []
    for prefix in COUNTERS:
        counts += [(int(key[len(prefix) :]), int(value)) async for key, value in site.db.scan(prefix=prefix)]
    return CountJobs(tuple(counts))
