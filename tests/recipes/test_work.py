"""`work` and `async_work` with a store in memory. The rules that both share are tested with tasks, in virtual time."""

import asyncio
import functools
import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from contextvars import ContextVar
from random import Random

import pytest

import nokv
from nokv.recipes import AsyncQueue, Queue, async_work, work
from nokv.testing import AsyncMemoryClient, MemoryStore
from tests.client.fakes.memory_stores import DenyingStore
from tests.processes.waiting import wait_until
from tests.recipes.support import in_virtual_time, keys_of, now


def virtual(test):
    return functools.wraps(test)(lambda **arguments: in_virtual_time(test(**arguments)))


def queues_of(db, count, **options):
    return [AsyncQueue(db, b"q%d:" % number, nokv.Int(), **options) for number in range(count)]


@asynccontextmanager
async def working(queues, handler, **options):
    stop = asyncio.Event()
    task = asyncio.create_task(async_work(queues, handler, stop=stop, **options))
    try:
        await asyncio.sleep(0.5)
        yield task
    finally:
        stop.set()
        await task


class Sleeper:
    """A handler that takes as many seconds as the value of its job."""

    def __init__(self):
        self.begun = []
        self.done = []

    async def __call__(self, job):
        self.begun.append(job.value)
        await asyncio.sleep(job.value)
        self.done.append(job.value)


# ---- threads --------------------------------------------------------------------------------------------------------


def test_errors_are_logged_and_the_job_returns_when_the_clock_has_advanced(db, clock, caplog):
    queue = Queue(db, b"q:", nokv.Json(int), backoff=60, max_attempts=2)
    Queue(db, b"q:", nokv.Raw()).put(b"not a number")
    bad, _ = queue.put_many([0, 5])
    results = []

    work(queue, lambda job: results.append(10 // job.value), until_idle=True)
    assert (results, queue.size()) == ([2], 2)
    assert f"attempt 1 of job {bad} " in caplog.text

    clock.advance(61)
    work(queue, lambda job: 10 // job.value, until_idle=True)
    assert [dead.error.partition(":")[0] for dead in queue.dead()] == ["cannot be decoded", "ZeroDivisionError"]


@pytest.mark.parametrize("order", ["priority", "turns"])
def test_until_idle_includes_the_jobs_that_jobs_add(db, order):
    queues = [Queue(db, b"q%d:" % number, nokv.Int()) for number in range(3)]

    def branch(tx, job):
        job.finish(tx)
        tx.add(b"done")
        if job.value:
            queues[job.value % 3].put_many([job.value - 1] * 2, tx=tx)

    queues[2].put(4)
    work(queues, lambda job: db.run(branch, job), concurrency=4, order=order, until_idle=True)

    assert db.get(b"done") == b"31"


@pytest.mark.parametrize(("order", "expected"), [("priority", [1, 2, 3, 7, 8]), ("turns", [1, 7, 2, 8, 3])])
def test_queues_are_served_by_priority_or_in_turn(db, order, expected):
    queues = [Queue(db, b"q%d:" % number, nokv.Int()) for number in range(3)]
    queues[2].put_many([7, 8])
    queues[0].put_many([1, 2, 3])
    seen = []

    work(queues, lambda job: seen.append(job.value), order=order, until_idle=True)

    assert seen == expected


def test_a_scheduled_job_that_is_postponed_returns_without_using_an_attempt(db, clock):
    queue = Queue(db, b"q:", nokv.Int(), max_attempts=1)
    queue.schedule("hourly", 1, cron="0 * * * *")
    attempts = []

    def handle(job):
        attempts.append(job.attempt)
        queue.unschedule("hourly")
        if len(attempts) == 1:
            job.postpone(30)

    for seconds, expected in ((0, []), (3600, [1]), (29, [1]), (2, [1, 1]), (3600, [1, 1])):
        clock.advance(seconds)
        work(queue, handle, concurrency=2, until_idle=True)
        assert attempts == expected


def test_a_waiting_worker_fires_schedules(db, clock):
    queues = [Queue(db, b"q%d:" % number, nokv.Int()) for number in range(2)]
    queues[1].schedule("often", 1, cron="* * * * *")
    stop = threading.Event()

    with ThreadPoolExecutor() as pool:
        worker = pool.submit(work, queues, lambda job: stop.set(), stop=stop)
        try:
            wait_until(lambda: list(db.scan(prefix=b"q1:idle-worker:")), "the worker to wait")
            clock.advance(60)
            assert stop.wait(10)
        finally:
            stop.set()
        worker.result()


def test_threads_run_jobs_at_the_same_time(db):
    queue = Queue(db, b"q:", nokv.Int())
    queue.put_many(range(8))
    together = threading.Barrier(4)

    work(queue, lambda job: together.wait(10), concurrency=4, until_idle=True)

    assert queue.size() == 0


def test_a_thread_keeps_its_claim_after_the_timeout_and_the_grace_period(db, caplog):
    queue = Queue(db, b"q:", nokv.Int(), max_attempts=1)
    queue.put(1)
    stop = threading.Event()
    release = threading.Event()
    held = []

    def hang(job):
        release.wait(30)
        held.append(job.is_held)

    with ThreadPoolExecutor() as pool:
        worker = pool.submit(work, queue, hang, timeout=0.01, grace=0, stop=stop)
        try:
            wait_until(lambda: "keeps its claim" in caplog.text, "the warning")
        finally:
            stop.set()
        worker.result()
    with pytest.raises(nokv.TimeoutError):
        queue.get(timeout=0)
    assert queue.dead() == []

    release.set()
    wait_until(queue.dead, "the end of the attempt")
    assert held == [True]
    assert queue.dead()[0].error == "TimeoutError: the handler has exceeded its timeout of 0.01 s"


def test_the_timeout_ends_the_calls_of_a_thread(db):
    queue = Queue(db, b"q:", nokv.Int(), max_attempts=1)
    queue.put(1)

    work(queue, lambda job: Queue(db, b"empty:", nokv.Int()).get(), timeout=0.05, until_idle=True)

    assert queue.dead()[0].error.startswith("TimeoutError")


def test_a_handler_that_exits_stops_the_worker_and_uses_an_attempt(db):
    queue = Queue(db, b"q:", nokv.Int(), max_attempts=1)
    queue.put(1)

    def leave(job):
        raise SystemExit(3)

    with pytest.raises(SystemExit, match="3"):
        work(queue, leave, concurrency=3)
    assert [dead.value for dead in queue.dead()] == [1]


async def test_the_context_and_the_cancellation_of_a_job_do_not_reach_the_next_job(db):
    tenant = ContextVar("tenant", default=None)
    seen = []

    def handle(job):
        seen.append(tenant.get())
        tenant.set(job.value)

    async def handle_and_cancel(job):
        handle(job)
        asyncio.current_task().cancel()
        await asyncio.sleep(1)

    queue = Queue(db, b"q:", nokv.Int())
    queue.put_many([1, 2])
    work(queue, handle, until_idle=True)
    queue.put_many([3, 4])
    async with AsyncMemoryClient(db.store) as async_db:
        await async_work(AsyncQueue(async_db, b"q:", nokv.Int()), handle_and_cancel, until_idle=True)
    assert seen == [None] * 4


def test_an_error_that_no_retry_can_help_ends_the_worker(db):
    db.close()
    with pytest.raises(nokv.ClientClosedError):
        work(Queue(db, b"q:", nokv.Int()), print)


@pytest.mark.parametrize(
    "mistake", [{"concurrency": 0}, {"timeout": 0}, {"grace": -1}, {"order": "fair"}, {"stop": True}, {"queues": []}]
)
def test_an_invalid_argument_is_named(db, mistake):
    with pytest.raises((TypeError, nokv.UsageError), match=next(iter(mistake))):
        work(**{"queues": Queue(db, b"q:", nokv.Int()), "handler": print, **mistake})


async def test_mixing_threads_and_asyncio_is_refused_and_uses_no_attempt(db):
    async def handle(job):
        pass

    async with AsyncMemoryClient(db.store) as other:
        queue = Queue(db, b"q:", nokv.Int())
        twin = AsyncQueue(other, b"q:", nokv.Int())
        queue.put(1)
        for arguments in ((queue, handle), (queue, Sleeper()), (twin, print), ([twin], print)):
            with pytest.raises(TypeError, match="async_work"):
                work(*arguments)
        for arguments in ((twin, repr), (queue, handle)):
            with pytest.raises(TypeError, match="async_work"):
                await async_work(*arguments)
    with queue.get(timeout=10) as job:
        assert job.attempt == 1


# ---- tasks ----------------------------------------------------------------------------------------------------------


@virtual
async def test_a_timeout_cancels_the_task_and_uses_an_attempt():
    async with AsyncMemoryClient() as db:
        (queue,) = queues_of(db, 1, backoff=0, max_attempts=2)
        await queue.put_many([9, 1])
        handler = Sleeper()

        await async_work(queue, handler, timeout=2, until_idle=True)

        assert (handler.begun, handler.done) == ([9, 1, 9], [1])
        assert (await queue.dead())[0].error == "TimeoutError: the handler has exceeded its timeout of 2 s"


@virtual
async def test_a_cancellation_inside_the_handler_is_a_failure_of_its_job():
    async def handle(job):
        future = asyncio.Future()
        future.cancel()
        await future

    async with AsyncMemoryClient() as db:
        (queue,) = queues_of(db, 1, max_attempts=1)
        await queue.put_many([1, 2])
        await async_work(queue, handle, until_idle=True)
        assert len(await queue.dead()) == 2


@virtual
async def test_a_stop_lets_jobs_finish_within_the_grace_period_and_frees_the_rest():
    async with AsyncMemoryClient() as db:
        queues = queues_of(db, 2)
        await queues[1].put_many([2, 99, 0])
        handler = Sleeper()

        async with working(queues, handler, concurrency=2, grace=3):
            pass

        assert (handler.begun, handler.done) == ([2, 99], [2])
        assert 3.5 <= now() < 4
        assert await keys_of(db, b"q0:") == []
        async with await queues[1].get_many(9, timeout=0) as jobs:
            assert [(job.value, job.attempt) for job in jobs] == [(99, 1), (0, 1)]


@virtual
async def test_cancelling_the_worker_frees_its_jobs_and_tickets_at_once():
    async with AsyncMemoryClient() as db:
        queues = queues_of(db, 2)
        await queues[0].put(99)

        with pytest.raises(TimeoutError):
            await asyncio.wait_for(async_work(queues, Sleeper(), concurrency=3), 1)

        assert now() < 1.5
        assert await keys_of(db, b"q") == await keys_of(db, b"q0:job:") != []
        assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("nokv-work")]


@pytest.mark.parametrize("boundary", [b"z", b"q0:d"], ids=["one region", "two regions"])
@virtual
async def test_a_busy_worker_claims_nothing_and_takes_the_urgent_job_next(boundary):
    store = MemoryStore(regions=1)
    store.split(boundary)
    async with AsyncMemoryClient(store) as db:
        urgent, other = queues_of(db, 2)
        await other.put_many([2, 1])
        handler = Sleeper()

        async with working([urgent, other], handler):
            await urgent.put(0)
            await asyncio.sleep(1)
            assert await keys_of(db, b"q0:") == await keys_of(db, b"q0:job:")
            await asyncio.sleep(1)

        assert handler.done == [2, 0, 1]


@virtual
async def test_empty_queues_and_idle_runners_add_no_calls_to_a_job():
    calls = Counter()

    class Calls(nokv.Observer):
        def call_start(self, call):
            calls[call.name] += call.waits_for_job

    async with AsyncMemoryClient(hooks=[Calls()]) as db:
        queues = queues_of(db, 3)
        async with working(queues, Sleeper(), concurrency=50):
            for _ in range(5):
                await queues[2].put(0)
                await asyncio.sleep(0.2)

    assert calls == {"q0:": 1, "q1:": 1, "q2:": 6}


@pytest.mark.slow
@virtual
async def test_other_queues_are_served_during_an_outage_and_the_worker_continues_after_it():
    store = MemoryStore()
    async with AsyncMemoryClient(store, timeout=1) as failing, AsyncMemoryClient() as db:
        queues = queues_of(failing, 1) + queues_of(db, 1)
        await queues[0].put(1)
        await queues[1].put_many([0] * 20)
        handler = Sleeper()

        with store.unreachable():
            worker = asyncio.create_task(async_work(queues, handler))
            await asyncio.sleep(3)
            assert handler.done == [0] * 20
        await asyncio.sleep(5)

        assert handler.done[20:] == [1]
        worker.cancel()
        await asyncio.wait([worker])


@pytest.mark.slow
@pytest.mark.parametrize("backlog", [0, 30])
@pytest.mark.parametrize("order", ["priority", "turns"])
@virtual
async def test_a_worker_reports_lost_rights_once_and_continues_when_they_return(backlog, order, caplog):
    store = DenyingStore()
    async with AsyncMemoryClient(store) as db:
        queues = queues_of(db, 2)
        await queues[0].put_many([1] * backlog)
        handler = Sleeper()

        async with working(queues, handler, concurrency=3, order=order):
            for outages in (1, 2):
                store.denies = True
                await asyncio.sleep(60)
                store.denies = False
                await queues[1].put(0)
                await asyncio.sleep(30)

                assert handler.done.count(0) == outages
                assert caplog.text.count("has lost access") == 2 * outages
    assert store.denied < 500


@virtual
async def test_a_worker_that_starts_without_the_rights_for_one_of_its_queues_fails():
    store = DenyingStore()
    store.denies = True
    async with AsyncMemoryClient() as db, AsyncMemoryClient(store) as denied:
        queues = queues_of(db, 1) + queues_of(denied, 1)
        await queues[0].put_many([1] * 5)

        with pytest.raises(nokv.PermissionDeniedError):
            await asyncio.wait_for(async_work(queues, Sleeper(), concurrency=3), 10)


def test_a_thread_that_waits_for_its_rights_stops(caplog):
    store = DenyingStore()
    stop = threading.Event()

    def withdraw(job):
        store.denies = True

    with nokv.testing.MemoryClient(store) as db, ThreadPoolExecutor() as pool:
        queue = Queue(db, b"q:", nokv.Int())
        queue.put(1)
        worker = pool.submit(work, queue, withdraw, stop=stop)
        try:
            wait_until(lambda: "has lost access" in caplog.text, "the warning")
        finally:
            stop.set()
        assert worker.result(10) is None


@virtual
async def test_sigterm_reaches_all_workers_and_the_former_handler_which_is_then_restored():
    signals = []

    def former(number, frame):
        signals.append(number)

    original = signal.signal(signal.SIGTERM, former)
    try:
        async with AsyncMemoryClient() as db:
            queues = queues_of(db, 3)
            for queue, seconds in zip(queues, (1, 3, 2), strict=True):
                await queue.put_many([seconds, 0])
            handler = Sleeper()
            asyncio.get_running_loop().call_later(0.5, signal.raise_signal, signal.SIGTERM)

            await asyncio.gather(*(async_work(queue, handler) for queue in queues))

        assert (handler.done, signals) == ([1, 2, 3], [signal.SIGTERM])
        assert signal.getsignal(signal.SIGTERM) is former
    finally:
        signal.signal(signal.SIGTERM, original)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
@virtual
async def test_random_jobs_run_once_and_use_all_slots_but_no_more(seed):
    random = Random(seed)
    concurrency = random.randint(1, 4)
    running = {}
    begun = []

    async def handle(job):
        begun.append(job.id)
        running[job.id] = asyncio.Event()
        await running[job.id].wait()

    store = MemoryStore(regions=1)
    store.split(b"q1:d")
    async with AsyncMemoryClient(store) as db:
        queues = queues_of(db, random.randint(1, 4))
        options = {"concurrency": concurrency, "order": ("priority", "turns")[seed % 2], "grace": 0}
        async with working(queues, handle, **options), working(queues, handle, **options):
            unfinished = 0
            for _ in range(20):
                for job_id in random.sample(list(running), random.randint(0, len(running))):
                    running.pop(job_id).set()
                    unfinished -= 1
                for queue in random.choices(queues, k=random.randrange(3)):
                    unfinished += len(await queue.put_many([0] * random.randint(1, concurrency + 1)))
                await asyncio.sleep(0.3)

                claims = [key for key in await keys_of(db, b"q") if key.endswith(b":attempt")]
                assert len(claims) == len(running) == min(unfinished, 2 * concurrency)
            assert len(set(begun)) == len(begun)


# ---- jobs whose claims have expired ---------------------------------------------------------------------------------


async def expire_claims(db, queue, count):
    """Leave the first jobs as a worker does that dies."""
    await queue.get_many(count)
    claims = await keys_of(db, b"q0:claim:")
    await db.delete_many([key for key in claims if not key.endswith(b":attempt")])


@virtual
async def test_a_job_whose_claim_has_expired_runs_alone():
    async with AsyncMemoryClient() as db:
        (queue,) = queues_of(db, 1)
        await queue.put_many(range(12))
        await expire_claims(db, queue, 4)
        running = set()
        neighbours = {}

        async def handle(job):
            running.add(job.value)
            before = len(running)
            await asyncio.sleep(1)
            neighbours[job.value] = (job.attempt, max(before, len(running)) - 1)
            running.remove(job.value)

        await async_work(queue, handle, concurrency=4, until_idle=True)

        assert [neighbours[value] for value in range(4)] == [(2, 0)] * 4
        assert max(neighbours.values(), key=lambda pair: pair[1]) == (1, 3)
        assert await queue.size() == 0


@virtual
async def test_a_job_that_waits_to_run_alone_has_used_no_further_attempt():
    async with AsyncMemoryClient() as db:
        other, first = queues_of(db, 2)[::-1]
        await other.put(100)
        await first.put(1)
        await expire_claims(db, first, 1)
        sleeper = Sleeper()

        async with working([other, first], sleeper, concurrency=2, order="turns"):
            assert sleeper.begun == [100]
            assert [(job.state, job.attempts) for job in await first.jobs()] == [("running", 1)]

        assert [(job.state, job.attempts) for job in await first.jobs()] == [("ready", 1)]


@virtual
async def test_jobs_that_have_raised_an_error_run_together_again():
    async with AsyncMemoryClient() as db:
        (queue,) = queues_of(db, 1, backoff=0)
        await queue.put_many(range(3))
        barrier = asyncio.Barrier(3)

        async def handle(job):
            if job.attempt == 1:
                raise OSError
            await barrier.wait()

        await async_work(queue, handle, concurrency=3, timeout=60, until_idle=True)

        assert now() < 60


def test_a_thread_runs_a_job_whose_claim_has_expired_alone(db, clock):
    queue = Queue(db, b"q:", nokv.Int())
    queue.put_many(range(8))
    queue.get_many(4)
    clock.advance(60)
    events = []

    def handle(job):
        events.append(job.value)
        queue.size()
        events.append(job.value)

    work(queue, handle, concurrency=4, until_idle=True)

    assert sorted(events) == sorted([*range(8)] * 2)
    for value in range(4):
        begin = events.index(value)
        assert events[begin + 1] == value
        assert set(Counter(events[:begin]).values()) <= {2}
