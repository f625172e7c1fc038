"""Each job of a queue is finished exactly once, whatever happens to its workers."""

import asyncio
import threading

import pytest

import nokv
from nokv.proto.frame import Kind
from nokv.recipes import AsyncQueue, LeaseLostError, Queue
from nokv.testing import AsyncMemoryClient, ManualClock, MemoryClient
from tests.client.fakes.memory_stores import CountingStore
from tests.recipes.support import claim_as_older_version


def queue_in(db: nokv.Client, *, ttl: float = 30) -> Queue[str]:
    return Queue(db, b"queue:", nokv.Utf8(), ttl=ttl)


def test_jobs_are_taken_in_the_order_in_which_they_were_added(db: MemoryClient) -> None:
    queue = queue_in(db)
    with db.begin() as tx:
        queue.put("wash", tx=tx)
        queue.put("dry", tx=tx)
        assert queue.size() == 0
    queue.put("iron")
    assert queue.size() == 3
    with queue.get() as first, queue.get() as second:
        assert (first.value, second.value) == ("wash", "dry")
        assert queue.size() == 3
    with queue.get() as third:
        assert third.value == "iron"
    assert queue.size() == 0
    with pytest.raises(nokv.TimeoutError, match="no free job"):
        queue.get(timeout=0)


def test_a_waiting_worker_gets_a_new_job(db: MemoryClient) -> None:
    queue, done = queue_in(db), list[str]()

    def work() -> None:
        for job in queue:
            with job:
                done.append(job.value)
            if job.value == "last":
                return

    worker = threading.Thread(target=work)
    worker.start()
    for text in ("one", "two", "last"):
        queue.put(text)
    worker.join(10)
    assert done == ["one", "two", "last"]


def test_a_job_that_has_failed_is_taken_again_after_the_ttl(db: MemoryClient, clock: ManualClock) -> None:
    queue = queue_in(db)
    queue.put("wash")
    with pytest.raises(ZeroDivisionError), queue.get() as failed:
        raise ZeroDivisionError
    assert failed.attempt == 1
    with pytest.raises(nokv.TimeoutError, match="no free job"):
        queue.get(timeout=0.05)
    found = list[str]()

    def work() -> None:
        with queue.get(timeout=10) as job:
            found.append(f"{job.value} {job.attempt}")

    worker = threading.Thread(target=work)
    worker.start()
    clock.advance(30)
    worker.join(10)
    assert found == ["wash 2"]
    assert list(db.scan(prefix=b"queue:")) == []
    with pytest.raises(LeaseLostError):
        failed.finish()


def test_the_results_of_a_worker_that_was_paused_too_long_are_refused(db: MemoryClient, clock: ManualClock) -> None:
    queue = queue_in(db)
    queue.put("wash")

    def finish(tx: nokv.Txn, job: object, result: bytes) -> None:
        job.finish(tx)  # type: ignore[attr-defined]
        tx.put(b"result", result)

    paused = queue.get()
    clock.advance(30)
    with queue.get() as job:
        db.run(finish, job, b"by the second")
    with pytest.raises(LeaseLostError), paused:
        db.run(finish, paused, b"by the first")
    assert db.get(b"result") == b"by the second"
    assert queue.size() == 0


def test_the_claim_of_a_long_job_is_renewed(db: MemoryClient) -> None:
    queue = queue_in(db, ttl=0.15)
    queue.put("slow")
    with queue.get() as job, db.watch(prefix=b"queue:claim:") as changes, nokv.deadline(10):
        assert [next(changes).kind for _ in range(3)] == ["put"] * 3
        assert job.value == "slow"


def test_a_job_that_the_codec_cannot_read_is_reported(db: MemoryClient) -> None:
    Queue(db, b"queue:", nokv.Raw()).put(b"\xff")
    with pytest.raises(nokv.CodecError, match=r'^key "queue:job:'):
        queue_in(db).get()


def test_wrong_queues_are_refused(db: MemoryClient) -> None:
    with pytest.raises(nokv.UsageError, match="prefix"):
        Queue(db, b"", nokv.Raw())
    with pytest.raises(TypeError, match="encode"):
        Queue(db, "queue:", nokv.Raw())  # type: ignore[arg-type]
    with pytest.raises(nokv.UsageError, match="above 0"):
        Queue(db, b"queue:", nokv.Raw(), ttl=0)


async def test_a_claim_needs_the_same_requests_after_many_finished_jobs() -> None:
    store = CountingStore()
    async with AsyncMemoryClient(store) as db:
        queue = AsyncQueue(db, b"queue:", nokv.Utf8())
        costs = []
        for _ in range(150):
            await queue.put("job")
            before = store.requests.total() - store.requests[Kind.TSO]
            async with await queue.get():
                costs.append(store.requests.total() - store.requests[Kind.TSO] - before)
        assert set(costs) == {1}


@pytest.mark.slow
@pytest.mark.parametrize("job_bytes", [10, 100_000])
@pytest.mark.parametrize("boundary", [b"claim:0", b"dead-job:", b"intake:8", b"job:"])
def test_workers_of_a_cut_queue_take_the_jobs_in_order_without_a_transaction(boundary: bytes, job_bytes: int) -> None:
    store, jobs = CountingStore([b"queue:" + boundary]), [f"{number:02}".ljust(job_bytes) for number in range(30)]
    with MemoryClient(store) as db:
        workers = [queue_in(db) for _ in range(3)]
        workers[0].put_many(jobs)
        store.requests.clear()
        held = [workers[number % 3].get(timeout=0) for number in range(30)]
        assert [job.value for job in held] == jobs
        assert 30 <= store.requests[Kind.KV_SEQUENCE] <= 36
        assert not store.requests[Kind.KV_PREWRITE] + store.requests[Kind.KV_ONE_PHASE_PREFETCHED]
        assert claim_as_older_version(db) is None
        for job in held:
            job.finish()
        assert list(db.scan()) == []


async def test_many_workers_do_each_job_once() -> None:
    async with AsyncMemoryClient(regions=2) as db:
        queue, done = AsyncQueue(db, b"queue:", nokv.Utf8()), list[str]()

        async def work() -> None:
            async for job in queue:
                async with job:
                    done.append(job.value)

        workers = [asyncio.create_task(work()) for _ in range(8)]
        for number in range(60):
            await queue.put(str(number))
        async with db.watch(prefix=b"queue:job:") as changes, asyncio.timeout(20):
            while await queue.size():
                await anext(changes)
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)
        assert sorted(done, key=int) == [str(number) for number in range(60)]


def fail_next(queue: Queue[str]) -> tuple[str, int]:
    with pytest.raises(OSError, match="no water"), queue.get(timeout=0) as job:
        raise OSError("no water")
    return job.value, job.attempt


def is_idle(queue: Queue[str]) -> bool:
    try:
        queue.get(timeout=0)
    except nokv.TimeoutError:
        return True
    return False


def test_a_delayed_job_waits_for_workers_of_all_versions(db: MemoryClient, clock: ManualClock) -> None:
    queue = queue_in(db)
    queue.put("last", delay=60)
    with db.begin() as tx:
        queue.put("later", tx=tx, delay=20)
    queue.put("now")
    assert queue.size() == 3
    with queue.get() as job:
        assert job.value == "now"
    clock.advance(19)
    assert is_idle(queue)
    assert claim_as_older_version(db) is None
    clock.advance(1)
    with queue.get(timeout=0) as job:
        assert (job.value, job.attempt) == ("later", 1)
    clock.advance(40)
    assert claim_as_older_version(db) == b"last"
    assert is_idle(queue)


def test_the_pause_after_a_failure_doubles_until_the_job_is_dead(db: MemoryClient, clock: ManualClock) -> None:
    queue = Queue(db, b"queue:", nokv.Utf8(), backoff=2, max_attempts=3)
    queue.put("wash")
    for attempt, pause_s in ((1, 2), (2, 4)):
        assert fail_next(queue) == ("wash", attempt)
        clock.advance(pause_s - 0.5)
        assert is_idle(queue)
        clock.advance(0.5)
    assert fail_next(queue) == ("wash", 3)
    assert queue.size() == 0
    (dead,) = queue.dead()
    assert (dead.value, dead.attempts, dead.error) == ("wash", 3, "OSError: no water")
    assert queue.requeue(dead)
    assert not queue.requeue(dead.id)
    with queue.get(timeout=0) as job:
        assert (job.value, job.attempt) == ("wash", 1)
    assert list(db.scan()) == []


def test_a_job_that_kills_its_workers_lets_others_pass_and_ends_dead(db: MemoryClient, clock: ManualClock) -> None:
    queue, taken = Queue(db, b"queue:", nokv.Utf8(), max_attempts=2), []
    queue.put("bad")
    queue.put("good")
    for _ in range(3):
        job = queue.get(timeout=0)
        taken.append(job.value)
        clock.advance(15 if job.value == "bad" else 0)
    assert taken == ["bad", "bad", "good"]
    assert is_idle(queue)
    (dead,) = queue.dead()
    assert (dead.value, dead.attempts) == ("bad", 2)
    assert queue.discard(dead)
    assert queue.dead() == []


def test_the_loop_leaves_an_undecodable_job_to_a_newer_worker(db: MemoryClient, clock: ManualClock) -> None:
    newer = Queue(db, b"queue:", nokv.Raw())
    newer.put(b"\xff")
    queue = queue_in(db)
    queue.put("wash")

    with next(queue) as job:
        assert job.value == "wash"

    clock.advance(60)
    assert newer.get(timeout=0).value == b"\xff"


def test_the_loop_continues_after_a_claim_was_lost(db: MemoryClient, clock: ManualClock) -> None:
    queue = queue_in(db)
    queue.put("nobody else took it")
    with next(queue):
        clock.advance(60)
    assert queue.size() == 0
    queue.put("another worker took it")
    with next(queue):
        clock.advance(60)
        assert claim_as_older_version(db)
    assert queue.size() == 1


@pytest.mark.parametrize("isolation", ["snapshot", "serializable"])
def test_renewals_do_not_conflict_with_finishing_a_job(db: MemoryClient, isolation) -> None:
    queue = queue_in(db, ttl=0.15)
    queue.put("slow")
    with queue.get() as job, nokv.deadline(10):
        with db.begin(isolation=isolation) as tx, db.watch(prefix=b"queue:claim:") as renewals:
            next(renewals)
            job.finish(tx)
            next(renewals)
        assert not job.is_held
        with pytest.raises(LeaseLostError):
            db.run(job.finish)
    assert list(db.scan()) == []


def test_a_worker_of_an_older_version_ends_a_finishing_transaction(db: MemoryClient, clock: ManualClock) -> None:
    queue = queue_in(db)
    queue.put("wash")
    with pytest.raises(nokv.ConflictError), queue.get() as job, db.begin() as tx:
        job.finish(tx)
        clock.advance(30)
        assert claim_as_older_version(db) == b"wash"
    clock.advance(15)
    assert queue.get(timeout=0).attempt == 3


def test_a_job_whose_transaction_was_rolled_back_is_tried_again(db: MemoryClient, clock: ManualClock) -> None:
    queue = queue_in(db)
    queue.put("wash")
    with queue.get() as job, db.begin() as tx:
        job.finish(tx)
        tx.rollback()
    clock.advance(30)
    assert queue.get(timeout=0).attempt == 2


def test_a_free_job_is_found_behind_several_pages_of_claims(db: MemoryClient) -> None:
    pairs = {b"queue:job:%032x" % number: b"%d" % number for number in range(400)}
    db.put_many(pairs)
    for number in range(399):
        db.put_many({b"queue:claim:%032x%s" % (number, suffix): b"1" for suffix in (b"", b":attempt")}, ttl=30)
    db.delete(b"queue:claim:%032x:attempt" % 0)  # a page ends between the two keys of a job
    assert queue_in(db).get(timeout=0).value == "399"


async def test_a_cancellation_at_any_step_loses_no_job_and_no_attempt() -> None:
    async with AsyncMemoryClient() as db:
        queue = AsyncQueue(db, b"queue:", nokv.Int())
        for steps in range(40):
            await queue.put(steps)
            task = asyncio.create_task(queue.get())
            for _ in range(steps):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            async with await queue.get(timeout=10) if task.cancelled() else task.result() as job:
                assert (job.value, job.attempt) == (steps, 1)


@pytest.mark.parametrize("stop", [KeyboardInterrupt(), SystemExit(0), BaseExceptionGroup("", [SystemExit()])])
@pytest.mark.parametrize("failures", [0, 1])
def test_a_worker_that_is_shut_down_gives_its_job_back(db: MemoryClient, stop: BaseException, failures: int) -> None:
    queue = Queue(db, b"queue:", nokv.Utf8(), backoff=0, max_attempts=failures + 1)
    queue.put("wash")
    for error in [OSError()] * failures + [stop, stop]:
        with pytest.raises(type(error)), queue.get(timeout=10):
            raise error
    with queue.get(timeout=10) as job:
        assert (job.value, job.attempt) == ("wash", failures + 1)
    assert list(db.scan(prefix=b"queue:")) == []


def test_a_shutdown_does_not_bring_back_a_finished_job(db: MemoryClient) -> None:
    queue = queue_in(db)
    queue.put("wash")

    def work() -> None:
        with queue.get() as job:
            db.run(job.finish)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        work()
    assert queue.size() == 0


@pytest.mark.parametrize("wrong", [1e18, float("inf")])
def test_the_error_about_a_long_delay_names_the_argument(db: MemoryClient, wrong: float) -> None:
    with pytest.raises(nokv.UsageError, match="delay must be at most"):
        queue_in(db).put("wash", delay=wrong)
    with pytest.raises(nokv.UsageError, match="backoff must be at most"):
        Queue(db, b"queue:", nokv.Raw(), backoff=wrong)


@pytest.mark.parametrize("wrong", [-1, float("nan")])
def test_wrong_delays_and_limits_are_refused(db: MemoryClient, wrong: float) -> None:
    with pytest.raises(nokv.UsageError, match="delay must be 0 or more"):
        queue_in(db).put("wash", delay=wrong)
    with pytest.raises(nokv.UsageError, match="backoff must be 0 or more"):
        Queue(db, b"queue:", nokv.Raw(), backoff=wrong)
    with pytest.raises(nokv.UsageError, match="max_attempts must be 1 or more, not 0"):
        Queue(db, b"queue:", nokv.Raw(), max_attempts=0)
