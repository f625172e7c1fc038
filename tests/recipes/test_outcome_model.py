"""A queue with priorities and outcomes behaves like a sorted list of jobs beside a dict of their ends."""

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from random import Random

import pytest

import nokv
from nokv.proto.library_keys import is_library_key
from nokv.recipes import JobNotFoundError, Queue
from nokv.testing import ManualClock, MemoryClient

TTL_S = 100
BACKOFF_S = 22  # each kind of delay has its own last digit, so jobs from different times are never due together
KEEP_S = 500
MAX_ATTEMPTS = 2
EXPIRED = "the claim has expired"
BOUNDARIES = [b"", b"", b"q:claim:-", b"q:d", b"q:job:", b"q:job:+50", b"q:job:-", b"q:job:-50", b"q:job:0", b"q:o"]


@dataclass(eq=False)
class Entry:
    value: int
    priority: int
    key: str | None
    place: tuple
    """The due time, and the step at which the job got it."""
    id: str = ""
    was_taken: bool = False
    held_until: int = 0
    errors: list = field(default_factory=list)
    """One item for each attempt."""
    end: str | None = None
    ended_at: int = 0
    result: int | None = None
    is_discarded: bool = False

    def state(self, now):
        if self.end or self.held_until > now:
            return self.end or "running"
        if self.place[0] <= now:
            return "ready"
        return "retrying" if self.errors else "delayed"


class Run:
    def __init__(self, seed, db, clock):
        self.random = Random(seed)
        self.db = db
        self.clock = clock
        self.steps = count()
        self.entries = []
        self.held = []
        self.keeps = seed % 4 != 0
        if boundary := self.random.choice(BOUNDARIES):
            db.store.split(boundary)
        options = {"ttl": TTL_S, "backoff": BACKOFF_S, "max_attempts": MAX_ATTEMPTS}
        self.queue = Queue(db, b"q:", nokv.Int(), keep=KEEP_S if self.keeps else None, **options)
        self.workers = [self.queue, Queue(db, b"q:", nokv.Int(), **options)]  # a job knows whether it is kept

    @property
    def now(self):
        return int(self.clock())

    def place(self, delay_s=0):
        return self.now + delay_s, next(self.steps)

    def call(self, method, *args, **options):
        if self.random.random() < 0.3:
            return self.db.run(lambda tx: method(*args, **options, tx=tx))
        return method(*args, **options)

    def close(self, entry, end):
        entry.end = end
        entry.ended_at = self.now
        entry.held_until = 0

    def waiting(self):
        return [entry for entry in self.entries if not entry.end and entry.held_until <= self.now]

    def put(self):
        delay_s = self.random.choice([0, 0, 0, 11, 93])
        priority = self.random.choice([-100, -7, -1, 0, 0, 0, 1, 7, 100])
        entry = Entry(next(self.steps), priority, self.random.choice([None, None, "a", "b"]), self.place(delay_s))
        replace = bool(entry.key) and self.random.random() < 0.5
        options = {"delay": delay_s, "priority": priority, "key": entry.key, "replace": replace}
        entry.id = self.call(self.queue.put, entry.value, **options)
        same = [other for other in self.waiting() if entry.key and other.key == entry.key and not other.was_taken]
        if same and not replace:
            assert [entry.id] == [other.id for other in same]
            return
        for other in same:
            self.close(other, "cancelled")
        self.entries.append(entry)

    def cancel(self):
        if self.keeps and self.entries and self.random.random() < 0.7:
            entry = self.random.choice(self.entries[-8:])
            wanted = [entry] if entry in self.waiting() else []
            assert self.call(self.queue.cancel, id=entry.id) == bool(wanted)
        else:
            wanted = [entry for entry in self.waiting() if entry.key == "a"]
            assert self.call(self.random.choice(self.workers).cancel, "a") == bool(wanted)
        for entry in wanted:
            self.close(entry, "cancelled")

    def advance(self):
        self.clock.advance(self.random.choice([10, 10, 30, 200]))
        for _job, entry in self.held:
            if entry.held_until <= self.now:
                entry.errors[-1] = EXPIRED
        self.held = [(job, entry) for job, entry in self.held if entry.held_until > self.now]

    def take(self):
        jobs = []
        with suppress(TimeoutError):
            jobs = self.random.choice(self.workers).get_many(self.random.choice([1, 1, 3]), 0)
        dead = {job.job_id for job in self.queue.dead()}
        for entry in self.waiting():  # a worker buries the exhausted jobs that it passes
            if len(entry.errors) == MAX_ATTEMPTS and (entry.id in dead or not jobs):
                self.close(entry, "dead")
        free = [entry for entry in self.waiting() if entry.place[0] <= self.now]
        free.sort(key=lambda entry: (-entry.priority, entry.place))
        assert bool(jobs) == bool(free)
        assert [(job.id, job.priority) for job in jobs] == [(entry.id, entry.priority) for entry in free[: len(jobs)]]
        for job, entry in zip(jobs, free, strict=False):
            if entry.errors:
                entry.place = self.place()
            entry.errors.append(None)
            entry.was_taken = True
            entry.held_until = self.now + TTL_S
            self.held.append((job, entry))

    def end(self):
        if not self.held:
            return
        job, entry = self.held.pop(self.random.randrange(len(self.held)))
        way = self.random.choice(["block", "finish", "postpone", "raise", "raise", "fail"])
        number = next(self.steps)
        with suppress(ZeroDivisionError), job:
            if way == "finish":
                entry.result = number if self.keeps else None
                self.call(job.finish, result=entry.result)
            elif way == "postpone":
                self.call(job.postpone, 34)
            elif way == "fail":
                self.call(job.fail, ZeroDivisionError(number))
            elif way == "raise":
                raise ZeroDivisionError(number)
        entry.held_until = 0
        if way in ("block", "finish"):
            self.close(entry, "finished")
        elif way == "postpone":
            entry.errors.pop()
            entry.place = self.place(34)
        else:
            entry.errors[-1] = f"ZeroDivisionError: {number}"
            entry.place = self.place(BACKOFF_S)
            if way == "fail" or len(entry.errors) == MAX_ATTEMPTS:
                self.close(entry, "dead")

    def requeue_or_discard(self):
        for entry in self.entries:
            if entry.end != "dead" or entry.is_discarded:
                continue
            queue = self.random.choice(self.workers)
            if self.random.random() < 0.3:
                entry.is_discarded = self.call(queue.discard, entry.id)
                assert entry.is_discarded
            else:
                assert self.call(queue.requeue, entry.id)
                entry.end = entry.key = None
                entry.errors = []
                entry.place = self.place()

    def pages(self, state=None):
        jobs = []
        while page := self.queue.jobs(state, 3, after=jobs[-1].position if jobs else None):
            jobs += page
        return jobs

    def is_kept(self, entry):
        return not entry.end or self.now < entry.ended_at + KEEP_S

    def compare(self):
        live = sorted((one for one in self.entries if not one.end), key=lambda one: (-one.priority, one.place))
        dead = [entry for entry in self.entries if entry.end == "dead" and not entry.is_discarded]
        listed = [(job.id, job.priority, job.state) for job in self.pages()]
        assert listed[: len(live)] == [(entry.id, entry.priority, entry.state(self.now)) for entry in live]
        assert sorted(listed[len(live) :]) == sorted((entry.id, entry.priority, "dead") for entry in dead)

        states = Counter(entry.state(self.now) for entry in live)
        stats = self.queue.stats()
        assert (stats.ready, stats.running, stats.retrying) == (states["ready"], states["running"], states["retrying"])
        assert stats.oldest_age == self.now - min([self.now, *(entry.place[0] for entry in live)])
        assert self.queue.size() == len(live)
        if self.keeps:
            self.compare_outcomes()

    def compare_outcomes(self):
        for entry in self.random.sample(self.entries, min(4, len(self.entries))):
            job = self.queue.job(entry.id)
            if not self.is_kept(entry):
                assert job is None
                with pytest.raises(JobNotFoundError):
                    self.queue.wait(entry.id)
                continue
            assert (job.state, job.value, job.priority) == (entry.state(self.now), entry.value, entry.priority)
            assert (job.attempts, job.result) == (len(entry.errors), entry.result)
            assert [attempt.error and attempt.error.partition(": the")[0] for attempt in job.log] == entry.errors
            assert (job.ended and job.ended.timestamp()) == (entry.ended_at if entry.end else None)
            if entry.end:
                assert self.queue.wait(entry.id) == job

        state = self.random.choice(["finished", "cancelled"])
        ended = {entry.id: entry.result for entry in self.entries if entry.end == state and self.is_kept(entry)}
        assert [(job.id, job.result) for job in self.pages(state)] == sorted(ended.items())

    def empty(self):
        self.clock.advance(1000)
        with suppress(TimeoutError):
            while True:
                self.queue.get(0).finish()
        for dead in self.queue.dead():
            self.queue.discard(dead)
        self.clock.advance(KEEP_S + 1)


@pytest.mark.sample(6)
@pytest.mark.parametrize("seed", [pytest.param(seed, marks=pytest.mark.slow if seed > 5 else ()) for seed in range(60)])
def test_priorities_ids_and_outcomes_agree_with_the_model(seed):
    clock = ManualClock(1_800_000_000)
    with MemoryClient(clock=clock) as db:
        run = Run(seed, db, clock)
        weights = {run.put: 10, run.take: 10, run.end: 10, run.advance: 4, run.cancel: 2, run.requeue_or_discard: 2}
        for step in run.random.choices(list(weights), list(weights.values()), k=100):
            step()
            run.compare()
        assert [key for key, _ in db.scan() if not is_library_key(key)] == []

        run.empty()

        assert list(db.scan()) == []
