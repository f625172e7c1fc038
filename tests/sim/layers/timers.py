"""A workload of jobs with keys and schedules. Workers fail, postpone and drop jobs.

Every transaction also writes what it has done into a ledger, so the checks need no outcome of a call:

- A transaction that puts a key adds a *wish*. The job removes the wishes that it sees after its claim, and so does a
  cancellation. No wish remains, so no put has relied on a job that had already begun.
- Each job is finished at most once, and each time of a schedule has at most one job.
- Each schedule exists once and still fires at the end. Then no label remains.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import ClassVar, Final

import nokv
from nokv.recipes import AsyncJob, AsyncQueue, LeaseLostError
from nokv.recipes.errors import is_temporary
from nokv.recipes.queue_layout import due_ms
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.operations import PutJob, TakeJob
from nokv.testing.workloads.naming import key_of
from nokv.testing.workloads.serializable.running import pause_perhaps, run_client, split_at, use_once
from nokv.testing.workloads.site import Actor, Site

PREFIX: Final = key_of("timers") + b"/"
WISHES: Final = PREFIX[:-1] + b"0wishes/"
COUNTS: Final = key_of("counts") + b"/"
BORDERS: Final = (b"d", b"intake:m", b"job:")
KEYS: Final = tuple("abcdefgh")
SCHEDULES: Final = ("first", "second")


class WorkFailed(Exception):
    """The error of a job."""


class Timers:
    """See the module docstring."""

    name: ClassVar[str] = "timers"

    def __init__(self) -> None:
        self._anomalies: list[Anomaly] = []
        self._seen: set[str] = set()
        self._times: dict[tuple[str, int], str] = {}

    async def prepare(self, site: Site) -> None:
        """Perhaps split the keys of the queue, and store the schedules."""
        await use_once(site)
        if site.random.random() < 0.5:
            await split_at(site, [PREFIX + site.random.choice(BORDERS)])
        for name in SCHEDULES:
            await _repeated(partial(_schedule, site, name))

    async def work(self, site: Site, operations: int) -> None:
        """Change keys and schedules, and work on jobs."""
        await run_client(site, operations, partial(self._operate, _queue(site)))

    async def conclude(self, site: Site) -> None:
        """Let the schedules fire again, empty the queue, and read the ledger."""
        queue = _queue(site)
        work = partial(self._take, site, queue, TakeJob(), is_reliable=True)
        before = await _repeated(queue.schedules)
        if tuple(one.name for one in before) != SCHEDULES:
            self._anomalies.append(Anomaly("wrong schedules", str(before)))
        while set(before) & set(await _repeated(queue.schedules)):
            await _repeated(work)
        for name in SCHEDULES:
            await _repeated(partial(queue.unschedule, name))
        while await _repeated(queue.size):
            await _repeated(work)
        await _repeated(partial(self._read_ledger, site.db))

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return what the workers and the ledger have shown."""
        return self._anomalies

    async def _operate(self, queue: AsyncQueue[str], site: Site, actor: Actor) -> None:
        if site.random.random() < 0.5:
            await actor.perform(PutJob(actor.new_value()), partial(_change, site, queue))
        else:
            await actor.perform(TakeJob(), partial(self._take, site, queue))

    async def _take(self, site: Site, queue: AsyncQueue[str], asked: TakeJob, *, is_reliable: bool = False) -> TakeJob:
        try:
            job = await queue.get(site.random.choice((0.0, 0.3)))
        except nokv.TimeoutError:
            return asked
        self._note_time(job)
        way = "finish" if is_reliable else site.random.choice(["drop", "fail", "postpone", *["finish"] * 12])
        if way == "drop":
            return asked
        with suppress(WorkFailed, LeaseLostError):
            async with job:
                wishes = [key async for key, _ in site.db.scan(prefix=WISHES + job.value.encode() + b"/")]
                await pause_perhaps(site)
                if way == "fail":
                    raise WorkFailed
                await (job.postpone(0.05) if way == "postpone" else site.db.run(_finish, job, wishes))
        return asked

    def _note_time(self, job: AsyncJob[str]) -> None:
        """Until a job is moved, its stored ID has the time of its schedule."""
        if job.value in SCHEDULES and job.attempt == 1 and job.id not in self._seen:
            time = job.value, due_ms(job._id) // 1000
            if self._times.setdefault(time, job.id) != job.id:
                self._anomalies.append(Anomaly("doubled time", str(time)))
        self._seen.add(job.id)

    async def _read_ledger(self, db: nokv.AsyncClient) -> None:
        self._anomalies += [Anomaly("lost job", str(key)) async for key, _ in db.scan(prefix=WISHES)]
        self._anomalies += [
            Anomaly("label without job", str(key)) async for key, _ in db.scan(prefix=PREFIX + b"intake:")
        ]
        async for key, count in db.scan(prefix=COUNTS):
            if count != b"1":
                self._anomalies.append(Anomaly("job finished twice", str(key)))


def _queue(site: Site) -> AsyncQueue[str]:
    return AsyncQueue(site.db, PREFIX, nokv.Utf8(), ttl=1.0, backoff=0.02)


async def _repeated[R](call: Callable[[], Awaitable[R]]) -> R:
    while True:
        try:
            return await call()
        except nokv.NokvError as error:
            if not is_temporary(error):
                raise
        await asyncio.sleep(0.05)


async def _schedule(site: Site, name: str) -> None:
    await _queue(site).schedule(name, name, cron="* * * * * *", zone=site.random.choice(("UTC", "Asia/Tokyo")))


async def _change(site: Site, queue: AsyncQueue[str], asked: PutJob) -> PutJob:
    key = site.random.choice(KEYS)
    wishes = WISHES + key.encode() + b"/"

    async def put(tx: nokv.AsyncTxn) -> None:
        await queue.put(key, key=key, delay=site.random.choice((0, 0, 0.1)), replace=site.random.random() < 0.3, tx=tx)
        await tx.put(wishes + b"%d" % asked.job, b"")
        await pause_perhaps(site)

    async def cancel(tx: nokv.AsyncTxn) -> None:
        if await queue.cancel(key, tx=tx):
            await tx.delete_many([wish async for wish, _ in tx.scan(prefix=wishes)])

    dice = site.random.random()
    if dice < 0.1:
        await _schedule(site, site.random.choice(SCHEDULES))
    elif dice < 0.25:
        await site.db.run(cancel, isolation="serializable")
    else:
        await site.db.run(put)
    return asked


async def _finish(tx: nokv.AsyncTxn, job: AsyncJob[str], wishes: list[bytes]) -> None:
    await job.finish(tx)
    await tx.delete_many(wishes)
    await tx.add(COUNTS + job.id.encode())
