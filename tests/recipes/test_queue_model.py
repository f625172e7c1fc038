"""A queue with keys, schedules, retries and restores behaves like a list of jobs beside a cron daemon, also if some
of its workers have the last release."""

import asyncio
from collections import Counter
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
from nokv.recipes import AsyncQueue, Queue
from nokv.testing import AsyncMemoryClient, ManualClock, MemoryClient
from ops.cluster_tests.program import Skipped
from tests.recipes.last_release import import_last_release

TTL_S = 100
BACKOFF_S = 20
MAX_ATTEMPTS = 3
EXPIRED = "the claim has expired"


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
    first_due: float | None = None
    shown_key: str | None = None
    error: str | None = None
    has_expired: bool = False
    """Whether an attempt has ended without a result."""
    met_old_worker: bool = False

    def __post_init__(self):
        self.first_due = self.due if self.first_due is None else self.first_due
        self.shown_key = self.shown_key or self.key

    def state(self, now):
        if self.held_until > now:
            return "running"
        if self.due <= now:
            return "ready"
        return "retrying" if self.attempts else "delayed"

    def check(self, job):
        """Compare what a job, or its line in a list, says about its past."""
        if not self.met_old_worker or self.schedule:
            assert job.due == datetime.fromtimestamp(self.first_due, UTC)
        elif job.due is not None:
            assert job.due >= datetime.fromtimestamp(self.first_due, UTC)
        assert job.key == self.shown_key or (self.met_old_worker and not self.key and job.key is None)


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

    def bury(self, job, error):
        self.jobs.remove(job)
        self.dead.append(job)
        job.key = None
        job.error = error


class Run:
    def __init__(self, seed, directory, stack, old):
        self.old = old
        self.random = Random(seed)
        self.directory = directory
        self.stack = stack
        self.clock = ManualClock(1_800_000_000)
        self.model = Model(int(self.clock()))
        self.numbers = count(1)
        self.backup = None

    async def connect(self):
        self.db = await self.stack.enter_async_context(AsyncMemoryClient(clock=self.clock))
        if boundary := self.random.choice([b"", b"", b"q:d", b"q:intake:m", b"q:intake:p", b"q:job:"]):
            self.db.store.split(boundary)
        self.queue = self.new_queue()
        self.queues = [self.queue]
        if self.old:
            old_db = await self.stack.enter_async_context(self.old.testing.AsyncMemoryClient(self.db.store))
            options = {"ttl": TTL_S, "backoff": BACKOFF_S, "max_attempts": MAX_ATTEMPTS}
            self.queues.append(self.old.recipes.AsyncQueue(old_db, b"q:", self.old.Int(), **options))
        self.held = []

    def new_queue(self):
        backoff = self.random.choice([BACKOFF_S, lambda attempt: BACKOFF_S * attempt])  # equal for two attempts
        return AsyncQueue(self.db, b"q:", nokv.Int(), ttl=TTL_S, backoff=backoff, max_attempts=MAX_ATTEMPTS)

    async def call(self, method, *args, **options):
        """Call a method alone or in a transaction."""
        if isolation := self.random.choice([None, "snapshot", "serializable"]):
            return await method.__self__._db.run(lambda tx: method(*args, **options, tx=tx), isolation=isolation)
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
        assert await self.call(self.random.choice(self.queues).cancel, key) == bool(waiting)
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
        for entry in self.model.jobs:
            entry.has_expired |= 0 < entry.held_until <= self.model.now
        self.held = [(job, entry) for job, entry in self.held if entry.held_until > self.model.now]

    async def take(self):
        model = self.model
        jobs = []
        queue = self.random.choice(self.queues)
        with suppress(TimeoutError):
            jobs = await queue.get_many(self.random.choice([1, 3]), 0)
        dead = {job.job_id for job in await self.queue.dead()}
        for entry in model.waiting():  # a worker buries the exhausted jobs that it passes
            if entry.attempts == MAX_ATTEMPTS and (entry.id in dead or not jobs):
                entry.met_old_worker |= queue is not self.queue
                model.bury(entry, EXPIRED)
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
            if queue is self.queue:
                entry.check(job)
                assert (job.queue, job.is_last_attempt) == (queue, job.attempt == MAX_ATTEMPTS)
            else:
                entry.met_old_worker = True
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
        way = self.random.choice(["block", "finish", "postpone", "raise", "raise", "raise", "fail"])
        if way == "fail" and not hasattr(job, "fail"):
            way = "raise"
        error = f"ZeroDivisionError: {next(self.numbers)}"
        pause_s = self.random.choice([0, 30])
        with suppress(ZeroDivisionError):
            async with job:
                if way == "finish":
                    await self.call(job.finish)
                elif way == "postpone":
                    await self.call(job.postpone, pause_s)
                elif way == "fail":
                    await self.call(job.fail, error)
                elif way == "raise":
                    raise ZeroDivisionError(error.split()[-1])
        entry.held_until = 0
        if way == "postpone":
            entry.attempts -= 1
            entry.due = self.model.now + pause_s
        elif way in ("block", "finish"):
            self.model.jobs.remove(entry)
        elif way == "fail" or entry.attempts == MAX_ATTEMPTS:
            self.model.bury(entry, error)
        else:
            entry.error = error
            entry.has_expired = False
            entry.due = self.model.now + BACKOFF_S * 2 ** (entry.attempts - 1)

    async def retry(self):
        model = self.model
        retrying = [entry for entry in model.jobs if entry.state(model.now) == "retrying"]
        chosen = self.random.choice([None, *(entry.id for entry in model.jobs)])
        retrying = [entry for entry in retrying if chosen in (None, entry.id)]
        assert await self.queue.retry(chosen) == len(retrying)
        for entry in retrying:
            entry.due = model.now

    async def requeue_or_discard(self):
        while self.model.dead and self.random.random() < 0.8:
            dead = self.model.dead.pop(self.random.randrange(len(self.model.dead)))
            queue = self.random.choice(self.queues)
            if self.random.random() < 0.3:
                assert await queue.discard(dead.id)
                continue
            assert await queue.requeue(dead.id)
            entry = Entry(dead.value, self.model.now, dead.id, first_due=dead.first_due, shown_key=dead.shown_key)
            entry.met_old_worker = dead.met_old_worker or queue is not self.queue
            self.model.jobs.append(entry)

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
        await self.compare_states()
        if not self.old:
            await self.compare_keys()

    async def compare_states(self):
        model = self.model
        states = {entry: entry.state(model.now) for entry in model.jobs} | dict.fromkeys(model.dead, "dead")
        listed = await self.queue.jobs()
        assert Counter((job.value, job.state, job.attempts) for job in listed) == Counter(
            (entry.value, state, entry.attempts) for entry, state in states.items()
        )
        for entry in states:
            for job in (job for job in listed if job.id == entry.id):
                entry.check(job)
                if job.state == "dead":
                    assert job.error.startswith(entry.error)
                elif not entry.has_expired:
                    assert job.error == entry.error or (entry.met_old_worker and job.error is None)

        state = self.random.choice(["ready", "running", "delayed", "retrying", "dead"])
        wanted = [job for job in listed if state == job.state or (state, job.state) == ("delayed", "retrying")]
        assert await self.queue.jobs(state, limit=2) == wanted[:2]

        counts = Counter(states.values())
        counts["delayed"] += counts["retrying"]
        counts["attempts_max"] = max((entry.attempts for entry in model.jobs), default=0)
        limit = self.random.choice([None, 1, 3])
        stats = await self.queue.stats(limit)
        assert limit or not stats.lower_bounds
        for name in ("ready", "running", "delayed", "retrying", "dead", "attempts_max"):
            assert getattr(stats, name) <= counts[name]
            assert getattr(stats, name) == counts[name] or name in stats.lower_bounds
        assert stats.oldest_age == model.now - min([model.now, *(entry.due for entry in model.jobs)])

    async def compare_keys(self):
        stored = [key async for key, _ in self.db.scan(prefix=b"q:")]
        labelled = sum(bool(job.key) for job in self.model.jobs) + len(self.model.schedules)
        histories = [key for key in stored if key.startswith((b"q:intake:moved:", b"q:intake:past:"))]
        assert sum(key.startswith(b"q:intake:") for key in stored) == 2 * labelled + len(histories)
        for key in histories:
            assert key.replace(b"intake:moved:", b"job:").replace(b"intake:past:", b"dead-job:") in stored

    async def empty(self):
        """End all jobs, and let a new worker find that the queue is empty."""
        for name in self.model.schedules:
            await self.queue.unschedule(name)
        self.clock.advance(1000)
        with suppress(TimeoutError):
            while True:
                await (await self.queues[-1].get(0)).finish()
        for dead in await self.queues[-1].dead():
            await self.queues[-1].discard(dead)
        with pytest.raises(TimeoutError):
            await self.new_queue().get(0)


async def play(seed, directory, old=None):
    async with AsyncExitStack() as stack:
        run = Run(seed, directory, stack, old)
        await run.connect()
        weights = {run.put: 8, run.take: 12, run.end: 12, run.advance: 5, run.cancel: 2, run.schedule: 3}
        weights |= {run.unschedule: 1, run.retry: 2, run.requeue_or_discard: 2, run.back_up_or_restore: 1}
        for step in run.random.choices(list(weights), list(weights.values()), k=150):
            await step()
            await run.compare()
        await run.empty()
        assert [key async for key, _ in run.db.scan(prefix=b"q:")] == []


@pytest.fixture(scope="module")
def last_release(tmp_path_factory):
    try:
        return import_last_release(tmp_path_factory.mktemp("release"))
    except Skipped as reason:
        pytest.skip(str(reason))


@pytest.mark.sample(6)
@pytest.mark.parametrize("seed", [pytest.param(seed, marks=pytest.mark.slow if seed > 5 else ()) for seed in range(60)])
def test_a_queue_behaves_like_its_model(seed, tmp_path):
    asyncio.run(play(seed, tmp_path))


@pytest.mark.slow
@pytest.mark.xdist_group("last release")
@pytest.mark.sample(4)
@pytest.mark.parametrize("seed", range(60))
def test_workers_of_the_last_release_lose_no_job_and_their_leftovers_are_swept(seed, tmp_path, last_release):
    asyncio.run(play(seed, tmp_path, last_release))


@pytest.mark.slow
@pytest.mark.xdist_group("last release")
def test_a_worker_of_the_last_release_loses_no_job_with_a_priority_or_an_outcome(last_release):
    clock = ManualClock()
    done = []

    def fail_once(job):
        if job.attempt == 1 and job.value % 2:
            raise OSError
        done.append(job.value)

    with MemoryClient(clock=clock) as db, last_release.testing.MemoryClient(db.store) as old_db:
        queue = Queue(db, b"q:", nokv.Int(), keep=600)
        ids = [
            queue.put(number, priority=number // 2, key=f"{number}" if number % 3 else None) for number in range(-6, 7)
        ]
        for _ in range(2):
            last_release.recipes.work(
                last_release.recipes.Queue(old_db, b"q:", last_release.Int()), fail_once, until_idle=True
            )
            clock.advance(60)

        assert sorted(done) == list(range(-6, 7))
        assert {queue.wait(job_id).state for job_id in ids} == {"finished"}
