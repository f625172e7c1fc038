"""A queue with `keep` stores how each job has ended, and a hook gets each dead job once."""

import asyncio
import math
import threading
from contextlib import suppress
from datetime import timedelta

import pytest

import nokv
from nokv.recipes import AsyncQueue, JobNotFoundError, Queue, async_work, work
from nokv.testing import AsyncMemoryClient, MemoryClient
from tests.client.fakes.memory_stores import CountingStore

DAY = timedelta(days=1)


@pytest.fixture
def queue(db):
    return Queue(db, b"q:", nokv.Int(), keep=DAY, backoff=timedelta(seconds=5))


def fail(job):
    raise OSError(f"no luck with {job.value}")


def count_death(tx, job):
    tx.add(b"deaths/%d" % job.value)


def deaths(db):
    return {int(key.removeprefix(b"deaths/")): int(number) for key, number in db.scan(prefix=b"deaths/")}


# ---- outcomes --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("boundary", [b"z", b"q:outcome:"])
def test_the_lookup_of_an_ended_job_takes_one_request_in_any_region(boundary):
    store = CountingStore([boundary])
    with MemoryClient(store) as db:
        queue = Queue(db, b"q:", nokv.Int(), keep=DAY)
        job_id = queue.put(1)
        queue.get().finish(result=2)
        queue.job(job_id)  # waits for the locks of the commit
        store.requests.clear()

        assert queue.job(job_id).result == 2
        assert store.requests.total() == 1


def test_an_outcome_has_the_result_and_each_attempt(queue, clock):
    job_id = queue.put(4, delay=timedelta(seconds=1))
    clock.advance(2)
    work(queue, fail, until_idle=True)
    clock.advance(6)

    def double(job):
        clock.advance(3)
        assert queue.job(job.id).log == job.log
        return {"double": 2 * job.value}

    work(queue, double, until_idle=True)

    job = queue.job(job_id)
    first, second = job.log
    assert (job.state, job.result, job.attempts) == ("finished", {"double": 8}, 2)
    assert (first.error, first.error_class) == ("OSError: no luck with 4", "builtins.OSError")
    assert "in fail" in first.traceback and second.error is None and first.worker == second.worker != ""
    times = job.due, first.started, second.started, job.ended
    assert [round((time - job.put_at).total_seconds()) for time in times] == [1, 2, 8, 11]


def test_an_error_that_is_no_valid_unicode_is_stored_with_escapes(queue):
    job_id = queue.put(1)
    queue.get().fail(OSError("\ud800"))

    (attempt,) = queue.job(job_id).log
    assert attempt.error == attempt.traceback.strip() == r"OSError: \ud800"


def test_a_result_is_stored_only_with_the_commit_of_its_transaction(db, queue):
    job_id = queue.put(1)
    job = queue.get()
    with db.begin() as tx:
        job.finish(tx, result="first")
        tx.rollback()
    assert queue.job(job_id).state == "running"

    with job:
        db.run(lambda tx: job.finish(tx, result="second"))

    assert queue.job(job_id).result == "second"


@pytest.mark.parametrize("result", [object(), "x" * (2 << 20)], ids=["no JSON", "too long"])
@pytest.mark.parametrize("way", ["return", "finish", "transaction", "caught"])
def test_a_result_that_cannot_be_stored_makes_the_job_dead_at_once(db, queue, result, way):
    def handle(job):
        if way == "transaction":
            db.run(lambda tx: job.finish(tx, result=result))
        elif way != "return":
            with suppress(nokv.NokvError if way == "caught" else ()):
                job.finish(result=result)
        return result

    job_id = queue.put(1)
    work(queue, handle, until_idle=True)

    job = queue.wait(job_id)
    assert (job.state, job.attempts) == ("dead", 1) and "its result cannot be stored" in job.error


def test_other_queues_refuse_outcomes_and_ignore_what_handlers_return(db):
    queue = Queue(db, b"q:", nokv.Int())
    job_id = queue.put(1)
    calls = queue.job, queue.wait, lambda one: queue.cancel(id=one), lambda _: queue.jobs("finished")
    for call in calls:
        with pytest.raises(nokv.UsageError, match="keep="):
            call(job_id)

    work(queue, lambda job: object(), until_idle=True)

    assert list(db.scan()) == []


@pytest.mark.parametrize("job_id", ["", "unknown", "fe" * 12, "a:value", "\ud800", "f" * 5000], ids=range(6))
def test_an_unknown_id_is_not_found(queue, job_id):
    assert queue.job(job_id) is None and not queue.cancel(id=job_id)
    with pytest.raises(JobNotFoundError, match="expired"):
        queue.wait(job_id)


def test_a_put_with_a_new_id_adds_its_job_once_in_any_state(queue, clock):
    job_id = queue.new_id()
    assert queue.job(job_id) is None
    for handler in (fail, lambda job: job.value, fail):
        assert queue.put(1, id=job_id, priority=3) == queue.put(2, id=job_id) == job_id
        work(queue, handler, until_idle=True)
        clock.advance(6)

    job = queue.job(job_id)
    assert (job.state, job.result, job.attempts, job.priority, queue.size()) == ("finished", 1, 2, 3, 0)


def test_put_takes_only_an_id_from_new_id(queue):
    for arguments in ({"id": "order-5"}, {"id": queue.new_id(), "key": "order-5"}):
        with pytest.raises(nokv.UsageError, match="key"):
            queue.put(1, **arguments)


def test_the_end_of_a_block_stores_the_result_and_tells_its_time(queue):
    job_id = queue.put(1)
    with queue.get() as job:
        job.result = "done"
        job.log = "an attribute of the program"
        assert job.ended is None
    assert (queue.job(job_id).result, queue.job(job_id).ended) == ("done", job.ended)


def test_the_result_of_a_transaction_that_has_rolled_back_is_forgotten(db, queue):
    job_id = queue.put(1)
    with queue.get() as job:
        with suppress(KeyError), db.begin() as tx:
            job.finish(tx, result="booked")
            raise KeyError
        db.run(job.finish)
    assert (queue.job(job_id).state, queue.job(job_id).result) == ("finished", None)


@pytest.mark.parametrize("result", [{"v": math.nan}, [b"x"], {1: "a", "1": "b"}])
def test_a_result_that_json_would_change_is_refused(queue, result):
    job_id = queue.put(1)
    work(queue, lambda job: result, until_idle=True)
    assert queue.job(job_id).state == "dead"


@pytest.mark.parametrize("state", [None, "running", "delayed", "retrying"])
def test_pages_have_each_job_once(queue, state):
    for priority in (5, 0, -5):
        queue.put_many(range(6), priority=priority)
    for number, job in enumerate(queue.get_many(18)):
        if number % 2:
            with suppress(OSError), job:
                fail(job)
        else:
            job._lease.stop()

    jobs = queue.jobs(state, 1)
    for _ in range(20):
        jobs += queue.jobs(state, 1, after=jobs[-1].position)

    assert jobs == queue.jobs(state)
    assert len(jobs) == (9 if state else 18)


def test_the_jobs_of_a_schedule_have_outcomes(queue, clock):
    queue.schedule("tick", 1, cron="* * * * *")
    clock.advance(61)
    with queue.get(0) as job:
        assert queue.job(job.id).state == "running"
    assert queue.job(job.id).state == "finished"


def test_a_caller_waits_through_a_retry_until_the_end():
    async def handle(job):
        if job.attempt == 1:
            raise OSError
        return job.value + 1

    async def main():
        async with AsyncMemoryClient() as db:
            queue = AsyncQueue(db, b"q:", nokv.Int(), keep=DAY, backoff=0, result=nokv.Int())
            job_id = await queue.put(1)
            with pytest.raises(nokv.TimeoutError, match=r"has not ended within 0\.01 s"):
                await queue.wait(job_id, timedelta(milliseconds=10))
            job, _ = await asyncio.gather(queue.wait(job_id, 30), async_work(queue, handle, until_idle=True))
            assert (job.result, job.attempts) == (2, 2)

    asyncio.run(main())


# ---- the hook for dead jobs ------------------------------------------------------------------------------------------


def test_each_death_after_the_first_hook_reaches_it_once(db, clock):
    queue = Queue(db, b"q:", nokv.Int(), max_attempts=1)
    queue.put(0)
    work(queue, fail, until_idle=True)

    queue.put(1)
    work(queue, fail, until_idle=True, on_dead=count_death)
    assert deaths(db) == {1: 1}

    queue.put(2)
    work(queue, fail, until_idle=True)
    queue.put(3)
    queue.get()._lease.stop()  # the worker has died
    clock.advance(60)
    for _ in range(2):
        work(queue, fail, until_idle=True, on_dead=count_death)

    assert deaths(db) == {1: 1, 2: 1, 3: 1}
    assert [job.attempts for job in queue.dead()] == [1] * 4


def test_until_idle_runs_the_hook_for_a_job_that_dies_in_the_last_claim(db, clock):
    queue = Queue(db, b"q:", nokv.Int(), max_attempts=1)
    queue.put(1)
    queue.get()._lease.stop()  # the worker has died
    clock.advance(60)

    work(queue, fail, until_idle=True, on_dead=count_death)

    assert deaths(db) == {1: 1}


def test_the_hook_sees_when_a_kept_job_has_died(db):
    queue = Queue(db, b"q:", nokv.Int(), max_attempts=1, keep=DAY)
    job_id = queue.put(1)
    seen = []
    work(queue, fail, until_idle=True, on_dead=lambda tx, job: seen.append(job.ended))
    assert seen == [queue.job(job_id).ended]


def test_the_hook_can_write_after_the_timeout_of_the_job(db):
    queue = Queue(db, b"q:", nokv.Int(), max_attempts=1)
    queue.put(1)

    def hang(job):
        while True:
            db.get(b"bank")

    work(queue, hang, timeout=0.01, until_idle=True, on_dead=count_death)

    assert deaths(db) == {1: 1}


@pytest.mark.parametrize("ending", ["repair", "requeue", "discard"])
def test_a_hook_that_fails_is_retried_until_the_dead_job_is_gone(db, clock, ending):
    queue = Queue(db, b"q:", nokv.Int(), max_attempts=1, backoff=0)
    dead_id = queue.put(1)
    done = []

    def broken_hook(tx, job):
        count_death(tx, job)
        raise OSError

    queue.put(2)
    work(queue, lambda job: fail(job) if job.value == 1 else done.append(2), until_idle=True, on_dead=broken_hook)
    assert (done, deaths(db)) == ([2], {})
    if ending != "repair":
        getattr(queue, ending)(dead_id)
    clock.advance(60)
    work(queue, lambda job: None, until_idle=True, on_dead={queue: count_death})

    assert deaths(db) == ({1: 1} if ending == "repair" else {})
    assert list(db.scan(prefix=b"q:on-dead:job:")) == []


def test_a_running_worker_notices_the_deaths_of_others():
    with MemoryClient() as db:
        queue = Queue(db, b"q:", nokv.Int(), keep=DAY)
        work(queue, fail, until_idle=True, on_dead=count_death)
        job_id = queue.put(1)
        job = queue.get()
        stop = threading.Event()

        def discard(tx, dead):
            queue.discard(dead, tx=tx)
            stop.set()

        worker = threading.Thread(target=work, args=(queue, fail), kwargs={"on_dead": discard, "stop": stop})
        worker.start()
        job.fail("lost")
        worker.join()

        assert queue.dead() == [] and queue.job(job_id).error == "lost"


# ---- priorities ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("boundary", [b"z", b"q:d"])
def test_delayed_jobs_of_all_priorities_hide_no_due_job(db, boundary):
    db.store.split(boundary)
    queue = Queue(db, b"q:", nokv.Int())
    for priority in range(-100, 101, 5):
        queue.put_many([0] * (300 if priority in (-5, 5) else 9), priority=priority, delay=DAY)
    for priority in (-100, 0, 1):
        queue.put(priority, priority=priority)
    done = []

    work(queue, lambda job: done.append(job.value), until_idle=True)

    assert done == [1, 0, -100]


@pytest.mark.parametrize(("priority", "error"), [(101, nokv.UsageError), (-101, nokv.UsageError), (1.5, TypeError)])
def test_a_wrong_priority_is_refused(queue, priority, error):
    with pytest.raises(error, match="priority"):
        queue.put(1, priority=priority)


def test_until_idle_asks_an_empty_queue_again_only_after_it_has_got_a_job():
    class Claims(nokv.Hooks):
        count = 0

        def start(self, operation):
            self.count += 1

        def retry(self, *_arguments): ...
        def end(self, *_arguments): ...
        def commit(self, *_arguments): ...

    def calls(queues):
        with MemoryClient(hooks=[claims := Claims()]) as db:
            served = [Queue(db, b"q%d:" % number, nokv.Int()) for number in range(queues)]
            served[-1].put_many(range(100))
            done = []

            def handle(job):
                done.append(job.value)
                if job.value == 50:
                    Queue(db, b"q0:", nokv.Int()).put(-1)

            work(served, handle, until_idle=True)
        assert done.index(-1) == (51 if queues > 1 else 100)
        return claims.count

    assert calls(10) < calls(1) + 10 * 2 * 6


@pytest.mark.parametrize("order", ["priority", "turns"])
def test_until_idle_asks_an_empty_queue_again_when_its_next_job_is_due(db, clock, order):
    urgent, low = (Queue(db, prefix, nokv.Int()) for prefix in (b"urgent:", b"low:"))
    urgent.put(99, delay=25)
    low.put_many(range(5))
    done = []

    def handle(job):
        done.append(job.value)
        clock.advance(10)

    work([urgent, low], handle, order=order, until_idle=True)

    assert done == [0, 1, 2, 99, 3, 4]
