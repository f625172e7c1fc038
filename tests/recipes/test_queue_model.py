"""A queue with keys, schedules, retries and restores behaves like a list of jobs beside a cron daemon."""

import asyncio
from contextlib import AsyncExitStack, suppress
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import count
from random import Random

import pytest

import nokv
from nokv.backup.dump import back_up
from nokv.backup.files import Directory
from nokv.backup.restore import restore
from nokv.recipes import AsyncQueue
from nokv.testing import AsyncMemoryClient, ManualClock

TTL_S = 100
BACKOFF_S = 20
MAX_ATTEMPTS = 3


@dataclass(eq=False)
class Entry:
    value: int
    due: float
    id: str | None = None
    key: str | None = None
    schedule: object = None
    attempts: int = 0
    was_taken: bool = False
    held_until: float = 0


@dataclass(eq=False)
class Cron:
    value: int
    period_s: int


@dataclass
class Model:
    now: int
    jobs: list = field(default_factory=list)
    dead: list = field(default_factory=list)
    schedules: dict = field(default_factory=dict)

    def advance_to(self, time):
        while self.now < time:
            self.now += 1
            for cron in self.schedules.values():
                is_waiting = any(job.schedule is cron and not job.was_taken for job in self.jobs)
                if self.now % cron.period_s == 0 and not is_waiting:
                    self.jobs.append(Entry(cron.value, self.now, schedule=cron))

    def waiting(self):
        return [job for job in self.jobs if job.held_until <= self.now]

    def bury(self, job):
        self.jobs.remove(job)
        self.dead.append(job)


class Run:
    def __init__(self, seed, directory, stack):
        self.random = Random(seed)
        self.directory = directory
        self.stack = stack
        self.clock = ManualClock(1_800_000_000)
        self.model = Model(int(self.clock()))
        self.numbers = count(1)
        self.backup = None

    async def connect(self):
        self.db = await self.stack.enter_async_context(AsyncMemoryClient(clock=self.clock))
        if border := self.random.choice([b"", b"", b"q:d", b"q:intake:m", b"q:job:"]):
            self.db.store.split(border)
        self.queue = AsyncQueue(self.db, b"q:", nokv.Int(), ttl=TTL_S, backoff=BACKOFF_S, max_attempts=MAX_ATTEMPTS)
        self.held = []

    async def call(self, method, *args, **options):
        """Call a method alone or in a transaction."""
        if isolation := self.random.choice([None, "snapshot", "serializable"]):
            return await self.db.run(lambda tx: method(*args, **options, tx=tx), isolation=isolation)
        return await method(*args, **options)

    async def put(self):
        model = self.model
        offset_s = self.random.choice([-50, 0, 10, 90])
        job = Entry(next(self.numbers), model.now + max(0, offset_s), key=self.random.choice([None, "a", "a", "b"]))
        when = self.random.choice(
            [{"delay": max(0, offset_s)}, {"at": datetime.fromtimestamp(model.now + offset_s, UTC)}]
        )
        replace = bool(job.key) and self.random.random() < 0.4
        job.id = await self.call(self.queue.put, job.value, key=job.key, replace=replace, **when)
        same = [other for other in model.jobs if job.key and other.key == job.key and not other.was_taken]
        if same and not replace:
            assert [job.id] == [other.id for other in same]
        else:
            model.jobs = [other for other in model.jobs if other not in same] + [job]

    async def cancel(self):
        key = self.random.choice("ab")
        waiting = [job for job in self.model.waiting() if job.key == key]
        assert await self.call(self.queue.cancel, key) == bool(waiting)
        self.model.jobs = [job for job in self.model.jobs if job not in waiting]

    async def schedule(self):
        name = self.random.choice("as")
        cron = self.model.schedules.setdefault(name, Cron(0, 0))
        if not cron.value or self.random.random() < 0.5:
            cron.value = next(self.numbers)
            cron.period_s = self.random.choice([60, 120])
        await self.call(self.queue.schedule, name, cron.value, cron=f"*/{cron.period_s // 60} * * * *")

    async def unschedule(self):
        name = self.random.choice("as")
        assert await self.call(self.queue.unschedule, name) == bool(self.model.schedules.pop(name, None))

    async def advance(self):
        self.clock.advance(self.random.choice([10, 10, 30, 200]))
        self.model.advance_to(int(self.clock()))
        self.held = [(job, entry) for job, entry in self.held if entry.held_until > self.model.now]

    async def take(self):
        model = self.model
        jobs = []
        with suppress(nokv.TimeoutError):
            jobs = await self.queue.get_many(self.random.choice([1, 3]), 0)
        dead = {job.job_id for job in await self.queue.dead()}
        for entry in model.waiting():  # a worker buries the exhausted jobs that it passes
            if entry.attempts == MAX_ATTEMPTS and (entry.id in dead or not jobs):
                model.bury(entry)
        free = [entry for entry in model.waiting() if entry.due <= model.now]
        assert bool(jobs) == bool(free)
        for job in jobs:
            (entry,) = [one for one in free if one.id == job.id] or [
                one for one in free if one.id is None and one.value == job.value
            ]
            assert (job.value, job.attempt, entry.due) == (
                entry.value,
                entry.attempts + 1,
                min(one.due for one in free),
            )
            free.remove(entry)
            if entry.attempts:
                entry.due = model.now
            entry.id = job.id
            entry.attempts += 1
            entry.was_taken = True
            entry.held_until = model.now + TTL_S
            self.held.append((job, entry))

    async def end(self):
        if not self.held:
            return
        job, entry = self.held.pop(self.random.randrange(len(self.held)))
        way = self.random.choice(["block", "finish", "postpone", "fail", "fail"])
        pause_s = self.random.choice([0, 30])
        with suppress(ZeroDivisionError):
            async with job:
                if way == "finish":
                    await self.call(job.finish)
                elif way == "postpone":
                    await self.call(job.postpone, pause_s)
                elif way == "fail":
                    raise ZeroDivisionError
        entry.held_until = 0
        if way == "postpone":
            entry.attempts -= 1
            entry.due = self.model.now + pause_s
        elif way != "fail":
            self.model.jobs.remove(entry)
        elif entry.attempts == MAX_ATTEMPTS:
            self.model.bury(entry)
        else:
            entry.due = self.model.now + BACKOFF_S * 2 ** (entry.attempts - 1)

    async def requeue(self):
        while self.model.dead:
            entry = self.model.dead.pop()
            assert await self.queue.requeue(entry.id)
            self.model.jobs.append(Entry(entry.value, self.model.now, entry.id))

    async def back_up_or_restore(self):
        if self.backup is None:
            self.backup = self.directory / str(next(self.numbers)), deepcopy(self.model)
            await back_up(self.db, self.backup[0])
            return
        path, self.model = self.backup
        self.backup = None
        await self.advance()
        await self.connect()
        await restore(self.db, Directory(path))

    async def compare(self):
        assert await self.queue.size() == len(self.model.jobs)
        assert {job.job_id for job in await self.queue.dead()} == {job.id for job in self.model.dead}
        assert [one.name for one in await self.queue.schedules()] == sorted(self.model.schedules)
        labelled = sum(bool(job.key) for job in self.model.jobs) + len(self.model.schedules)
        assert len([pair async for pair in self.db.scan(prefix=b"q:intake:")]) == 2 * labelled


@pytest.mark.parametrize("seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(6, 60))])
def test_a_queue_behaves_like_its_model(seed, tmp_path):
    async def main():
        async with AsyncExitStack() as stack:
            run = Run(seed, tmp_path, stack)
            await run.connect()
            weights = {run.put: 8, run.take: 12, run.end: 12, run.advance: 5, run.cancel: 2, run.schedule: 3}
            weights |= {run.unschedule: 1, run.requeue: 1, run.back_up_or_restore: 1}
            for step in run.random.choices(list(weights), list(weights.values()), k=150):
                await step()
                await run.compare()

    asyncio.run(main())
