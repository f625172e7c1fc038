"""The calls of queues and jobs.

Other queue objects prepare the jobs, because an object makes further requests when it first meets a job's history.
"""

from contextlib import suppress

import nokv
from nokv.recipes import AsyncQueue
from tests.client.outcomes.contracts import atomic, completed, read_only, resumable, undone
from tests.client.outcomes.scenario import DAY_S, Subject, scenarios


def queue_of(db, **options):
    return AsyncQueue(db, b"q:", nokv.Utf8(), ttl=DAY_S, backoff=lambda attempt: DAY_S, **options)


async def fail_in(block):
    with suppress(KeyError):
        async with block:
            raise KeyError


class Empty(Subject):
    splits = (b"q:d", b"q:i", b"q:j", b"t")

    async def arrange(self):
        self.queue = queue_of(self.db)

    async def read(self):
        queue = queue_of(self.other)
        jobs = sorted((job.value, job.state, job.attempts, job.key, job.error) for job in await queue.jobs())
        return jobs, await queue.schedules(), await self.other.get(b"ticket")

    async def add_failed(self, name, **options):
        queue = queue_of(self.other, **options)
        await queue.put(name, key=name)
        await fail_in(await queue.get(1))


class Timers(Empty):
    async def arrange(self):
        await super().arrange()
        await self.queue.put("waiting", key="waiting", delay=DAY_S)
        await self.queue.schedule("report", "report", cron="@yearly")


class Cancelled(Empty):
    async def arrange(self):
        self.queue = queue_of(self.db, keep=DAY_S)
        other = queue_of(self.other, keep=DAY_S)
        self.job_id = await other.put("cancelled", priority=1)
        await other.cancel(id=self.job_id)


async def state_of(job):
    return (await job).state


class Retrying(Empty):
    async def arrange(self):
        await super().arrange()
        await self.add_failed("first")
        await self.add_failed("second")


class Dead(Empty):
    async def arrange(self):
        await super().arrange()
        await self.add_failed("dead", max_attempts=1)
        (self.dead,) = await self.queue.dead()


class Ready(Empty):
    async def arrange(self):
        await super().arrange()
        await self.queue.put_many(["first", "second"])


class ReadyAgain(Empty):
    async def arrange(self):
        await super().arrange()
        await self.add_failed("first")
        await queue_of(self.other).retry()


class Running(Ready):
    async def arrange(self):
        await super().arrange()
        self.jobs = await self.queue.get_many(2, 1)
        self.job = self.jobs[0]


class RunningAgain(ReadyAgain):
    async def arrange(self):
        await super().arrange()
        self.job = await self.queue.get(1)


async def length(call):
    """For results with random ids or with times."""
    return len(await call)


async def count_delayed(s):
    return (await s.queue.stats()).delayed


async def get(s):
    s.job = await s.queue.get(5)
    return s.job.value, s.job.attempt


async def get_many(s):
    s.jobs = await s.queue.get_many(2, 5)
    return [job.value for job in s.jobs]


async def iterate(s):
    async for job in s.queue:
        s.job = job
        break


async def pass_through(block):
    async with block:
        pass


def alone_and_in_transaction(calls):
    """Each `call(s, tx)` without a transaction, and in a transaction that also has a write of its own."""

    async def function(tx, s, call):
        await tx.append(b"ticket", b"x")
        return await call(s, tx)

    both = {}
    for name, call in calls.items():
        both[name] = lambda s, call=call: call(s, None)
        both[variant(name, "in a transaction")] = lambda s, call=call: s.db.run(function, s, call)
    return both


def with_history(calls):
    return {variant(name, "with a history"): call for name, call in calls.items()}


def variant(name, text):
    return f"{name}, {text}" if ":" in name else f"{name}: {text}"


READS = {
    "Queue.size": lambda s: s.queue.size(),
    "Queue.stats": count_delayed,
    "Queue.jobs": lambda s: length(s.queue.jobs()),
    "Queue.schedules": lambda s: s.queue.schedules(),
}
OUTCOME_READS = {
    "Queue.job": lambda s: state_of(s.queue.job(s.job_id)),
    "Queue.wait": lambda s: state_of(s.queue.wait(s.job_id, 5)),
}
ADDITIONS = {
    "Queue.put": lambda s, tx: length(s.queue.put("new", tx=tx)),
    "Queue.put: delayed": lambda s, tx: length(s.queue.put("new", delay=DAY_S, tx=tx)),
    "Queue.put: with a key": lambda s, tx: length(s.queue.put("new", key="new", tx=tx)),
    "Queue.put_many": lambda s, tx: length(s.queue.put_many(["first", "second"], tx=tx)),
    "Queue.schedule": lambda s, tx: s.queue.schedule("report", "report", cron="@yearly", tx=tx),
}
TIMER_CHANGES = {
    "Queue.put: replacing": lambda s, tx: length(s.queue.put("new", key="waiting", replace=True, tx=tx)),
    "Queue.cancel": lambda s, tx: s.queue.cancel("waiting", tx=tx),
    "Queue.unschedule": lambda s, tx: s.queue.unschedule("report", tx=tx),
}
RETRY_CHANGES = {"Queue.cancel: with a history": lambda s, tx: s.queue.cancel("first", tx=tx)}
DEAD_JOB_CHANGES = {
    "Queue.requeue": lambda s: s.queue.requeue(s.dead),
    "Queue.discard": lambda s: s.queue.discard(s.dead),
}
CLAIMS = {"Queue.get": get, "Queue.get_many": get_many, "Queue.get: in a loop": iterate}
JOB_ENDS = {
    "Job.finish": lambda s, tx: s.job.finish(tx),
    "Job.postpone": lambda s, tx: s.job.postpone(DAY_S, tx=tx),
    "Job.fail": lambda s, tx: s.job.fail("hopeless", tx=tx),
}
BLOCKS = {"Job.__exit__": lambda s: pass_through(s.job), "Job.__exit__: after an error": lambda s: fail_in(s.job)}
LIST_BLOCKS = {
    "Jobs.__exit__": lambda s: pass_through(s.jobs),
    "Jobs.__exit__: after an error": lambda s: fail_in(s.jobs),
}

SCENARIOS = [
    *scenarios(Timers, read_only, READS),
    *scenarios(Cancelled, read_only, OUTCOME_READS),
    *scenarios(Dead, read_only, {"Queue.dead": lambda s: length(s.queue.dead())}),
    *scenarios(Empty, atomic, alone_and_in_transaction(ADDITIONS)),
    *scenarios(Timers, atomic, alone_and_in_transaction(TIMER_CHANGES)),
    *scenarios(Retrying, atomic, alone_and_in_transaction(RETRY_CHANGES)),
    *scenarios(Retrying, resumable, {"Queue.retry": lambda s: s.queue.retry()}),
    *scenarios(Dead, atomic, DEAD_JOB_CHANGES),
    *scenarios(Ready, undone, CLAIMS),
    *scenarios(ReadyAgain, undone, with_history({"Queue.get": get})),
    *scenarios(Running, atomic, alone_and_in_transaction(JOB_ENDS)),
    *scenarios(RunningAgain, atomic, alone_and_in_transaction(with_history(JOB_ENDS))),
    *scenarios(Running, completed, BLOCKS | LIST_BLOCKS),
    *scenarios(RunningAgain, completed, with_history(BLOCKS)),
]
