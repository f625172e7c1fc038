"""Several jobs in one call, and a queue compared with a list."""

import asyncio
from contextlib import suppress
from itertools import takewhile

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

import nokv
from nokv.recipes import AsyncQueue, LeaseLostError, Queue
from nokv.testing import ManualClock, MemoryClient
from tests.recipes.support import ClusterLikeClient, in_virtual_time, now

SPLITS = [(), (b"queue:i",), (b"queue:job:0",), (b"queue:claim:0", b"queue:h")]


@pytest.fixture(params=SPLITS, ids=["one region", "claims apart", "jobs apart", "three regions"])
def queue(request: pytest.FixtureRequest):
    with MemoryClient(splits=request.param) as db:
        yield Queue(db, b"queue:", nokv.Int())


def finish(jobs: list) -> list[int]:
    for job in jobs:
        job.finish()
    return [job.value for job in jobs]


@pytest.mark.slow
def test_many_jobs_are_added_and_taken_in_their_order(queue: Queue) -> None:
    queue.put_many(range(300))
    queue.put_many([])
    assert [finish(queue.get_many(limit)) for limit in (2, 1000, 1000)] == [
        [0, 1],
        [*range(2, 258)],
        [*range(258, 300)],
    ]
    with pytest.raises(nokv.TimeoutError):
        queue.get_many(5, timeout=0)


def test_no_job_is_added_if_one_is_invalid(queue: Queue) -> None:
    with pytest.raises(TypeError):
        queue.put_many([1, "two"])
    with pytest.raises(nokv.LimitError, match="txn_keys_max"):
        queue.put_many(range(10_001))
    with pytest.raises(nokv.LimitError, match="18000"):
        queue.put_many(range(9000), delay=1)
    with pytest.raises(TypeError, match="list of jobs"):
        queue.put_many("12")
    assert queue.size() == 0


@pytest.mark.parametrize("limit", [0, -1, 1.5, "3", True, None])
def test_a_wrong_limit_is_refused(queue: Queue, limit: object) -> None:
    with pytest.raises(nokv.UsageError, match="limit"):
        queue.get_many(limit)


def test_a_job_that_cannot_be_decoded_does_not_hide_the_others(queue: Queue) -> None:
    other = Queue(queue._db, b"queue:", nokv.Utf8())
    queue.put(1)
    other.put("not a number, and long")
    queue.put(2)
    assert finish(queue.get_many(5)) == [1, 2]
    assert [job.raw for job in queue.jobs("retrying")] == [b"not a number, and long"]


@pytest.mark.parametrize("error", [None, OSError, KeyboardInterrupt])
def test_the_end_of_the_block_frees_the_jobs_that_were_not_begun(queue: Queue, error) -> None:
    queue.put_many(range(4))
    with suppress(OSError, KeyboardInterrupt), queue.get_many(4) as jobs:
        jobs[0].finish()
        with jobs[1]:
            pass
        if error is not None:
            raise error
    with queue.get_many(4, timeout=5) as again:
        assert [(job.value, job.attempt) for job in again] == [(2, 1), (3, 1)]
    with pytest.raises(LeaseLostError):
        jobs[2].finish()


@pytest.mark.parametrize("splits", SPLITS)
def test_a_job_that_kills_its_worker_does_not_kill_its_batch(splits: tuple[bytes, ...]) -> None:
    clock, done = ManualClock(), []
    with MemoryClient(splits=splits, clock=clock) as db:
        queue = Queue(db, b"queue:", nokv.Int(), ttl=60, max_attempts=2)
        queue.put_many(range(5))
        with suppress(nokv.TimeoutError):
            while jobs := queue.get_many(10, timeout=0):
                if jobs[0].value == 0:
                    clock.advance(61)
                else:
                    done += finish(jobs)
        assert (done, [dead.value for dead in queue.dead()]) == ([1, 2, 3, 4], [0])


def test_only_the_job_that_a_bulk_call_refuses_ends_dead(db: MemoryClient) -> None:
    queue, done = Queue(db, b"queue:", nokv.Int(), backoff=0, max_attempts=2), []
    queue.put_many(range(6))
    for _ in range(5):
        with suppress(OSError), queue.get_many(3, timeout=5) as jobs:
            if any(job.value == 1 for job in jobs):
                raise OSError("refused")
            done += finish(jobs)
    assert done == [3, 4, 5, 0, 2]
    assert [(dead.value, dead.attempts, dead.error) for dead in queue.dead()] == [(1, 2, "OSError: refused")]


def test_a_failed_batch_does_not_use_the_only_attempt_of_its_jobs(db: MemoryClient) -> None:
    queue = Queue(db, b"queue:", nokv.Int(), max_attempts=1)
    queue.put_many(range(3))
    with suppress(OSError), queue.get_many(3):
        raise OSError
    assert (finish(queue.get_many(3, timeout=0)), list(queue.dead())) == ([0, 1, 2], [])


def test_an_error_that_is_caught_inside_the_block_uses_no_attempt(db: MemoryClient) -> None:
    queue = Queue(db, b"queue:", nokv.Int(), max_attempts=2)
    queue.put_many(range(3))
    with queue.get_many(3), suppress(OSError):
        raise OSError
    with queue.get_many(3, timeout=0) as again:
        assert [(job.value, job.attempt) for job in again] == [(0, 1), (1, 1), (2, 1)]


def test_an_outage_before_the_first_job_uses_no_attempt_on_request(db: MemoryClient) -> None:
    queue = Queue(db, b"queue:", nokv.Int(), max_attempts=2)
    queue.put_many(range(3))
    for _ in range(3):
        with suppress(OSError), queue.get_many(3, timeout=0, error_fails_all=False) as jobs:
            assert [(job.value, job.attempt) for job in jobs] == [(0, 1), (1, 1), (2, 1)]
            raise OSError


def test_a_failed_batch_leaves_a_job_to_the_worker_that_has_it_now(db: MemoryClient, clock: ManualClock) -> None:
    queue = Queue(db, b"queue:", nokv.Int(), ttl=60)
    queue.put(1)
    paused = queue.get_many(2)
    clock.advance(61)
    with queue.get(timeout=0), suppress(OSError), paused:
        raise OSError
    assert list(db.scan()) == []


class QueueAsList(RuleBasedStateMachine):
    """The model has the free jobs in their order, as pairs of the value and the attempts so far."""

    @initialize(splits=st.sampled_from(SPLITS), ttl=st.sampled_from([5, 60]))
    def connect(self, splits: tuple[bytes, ...], ttl: int) -> None:
        self.clock = ManualClock()
        self.db = MemoryClient(splits=splits, clock=self.clock)
        self.queue = Queue(self.db, b"queue:", nokv.Int(), ttl=ttl, backoff=0)
        self.jobs: list[list[int]] = []
        self.held: dict[int, nokv.recipes.Job] = {}
        self.dead: list[list[int]] = []
        self.ids: list[str] = []
        self.next = 0

    @rule(size=st.integers(1, 4), in_transaction=st.booleans())
    def put(self, size: int, in_transaction: bool) -> None:
        values, self.next = range(self.next, self.next + size), self.next + size
        if in_transaction:
            self.ids += self.db.run(lambda tx: self.queue.put_many(values, tx=tx))
        else:
            self.ids += self.queue.put_many(values)
        self.jobs += [[value, 0] for value in values]

    @rule(limit=st.integers(1, 3))
    def get(self, limit: int) -> None:
        self.take(limit)

    def take(self, limit: int) -> list:
        free = [job for job in self.jobs if job[0] not in self.held][:limit]
        free = list(takewhile(lambda job: not job[1], free)) or free[:1]
        try:
            taken = self.queue.get_many(limit, timeout=0)
        except nokv.TimeoutError:
            taken = []
        assert sorted([job.value, job.attempt - 1] for job in taken) == sorted(free)
        self.held.update((job.value, job) for job in taken)
        for job in sorted(free):
            if job[1]:
                self.jobs.remove(job)
                self.jobs.append(job)
            job[1] += 1
        return taken

    @rule(limit=st.integers(1, 3), error=st.sampled_from([OSError, SystemExit]))
    def fail_batch(self, limit: int, error: type[BaseException]) -> None:
        if taken := self.take(limit):
            with pytest.raises(error), taken:
                raise error
        for value in sorted(job.value for job in taken):
            del self.held[value]
            self.ended(value, error)

    @precondition(lambda self: len(self.jobs) > len(self.held))
    @rule(is_last_attempt=st.booleans())
    def meet_older_worker(self, is_last_attempt: bool) -> None:
        job = next(job for job in self.jobs if job[0] not in self.held)
        older = Queue(self.db, b"queue:", nokv.Json(str), backoff=0, max_attempts=job[1] + 2 - is_last_attempt)
        with pytest.raises(nokv.CodecError, match="dead jobs" if is_last_attempt else "end of the queue"):
            older.get(timeout=0)
        job[1] += 1
        self.jobs.remove(job)
        (self.dead if is_last_attempt else self.jobs).append(job)

    @precondition(lambda self: self.ids)
    @rule(data=st.data(), keeps=st.booleans())
    def requeue_or_discard(self, data: st.DataObject, keeps: bool) -> None:
        value = data.draw(st.sampled_from([*dict(self.dead), 0]))
        is_dead = value in dict(self.dead)
        assert (self.queue.requeue if keeps else self.queue.discard)(self.ids[value]) == is_dead
        self.dead = [job for job in self.dead if job[0] != value]
        if is_dead and keeps:
            self.jobs.append([value, 0])

    @precondition(lambda self: self.held)
    @rule(data=st.data(), error=st.sampled_from([None, OSError, SystemExit]))
    def end(self, data: st.DataObject, error: type[BaseException] | None) -> None:
        value = data.draw(st.sampled_from(sorted(self.held)))
        with suppress(OSError, SystemExit), self.held.pop(value):
            if error is not None:
                raise error
        self.ended(value, error)

    def ended(self, value: int, error: type[BaseException] | None) -> None:
        (job,) = [job for job in self.jobs if job[0] == value]
        if error is SystemExit:
            job[1] -= 1
            return
        self.jobs.remove(job)
        if error is not None:
            self.jobs.append(job)

    @invariant()
    def has_the_size(self) -> None:
        assert self.queue.size() == len(self.jobs)

    @invariant()
    def has_the_dead_jobs(self) -> None:
        found = {job.job_id: job.attempts for job in self.queue.dead()}
        assert found == {self.ids[value]: attempts for value, attempts in self.dead}

    def teardown(self) -> None:
        if hasattr(self, "db"):
            finish(list(self.held.values()))
            self.db.close()


TestQueueAsList = QueueAsList.TestCase
TestQueueAsList.settings = settings(max_examples=25, stateful_step_count=30)


def test_a_short_claim_in_a_cut_queue_is_respected_by_a_worker_without_markers() -> None:
    async def main() -> float:
        clock = ManualClock()
        async with ClusterLikeClient(splits=[b"queue:d"], clock=clock) as db:
            await AsyncQueue(db, b"queue:", nokv.Int()).put(1)
            first = await AsyncQueue(db, b"queue:", nokv.Int(), ttl=1).get()
            clock.advance(1.5)  # the clock of the oracle jumps
            second = await AsyncQueue(db, b"queue:", nokv.Int(), ttl=60).get(timeout=0)
            assert (first.is_held, second.attempt) == (False, 2)
            return now()

    assert in_virtual_time(main()) >= 0.8


def test_the_claims_of_many_jobs_are_renewed_in_few_transactions() -> None:
    class Commits(nokv.Hooks):
        count = 0

        def commit(self, start_ts: int, outcome: str, seconds: float) -> None:
            self.count += 1

    async def scenario() -> int:
        async with ClusterLikeClient(clock=now, hooks=[commits := Commits()]) as db:
            queue = AsyncQueue(db, b"queue:", nokv.Int(), ttl=1)
            await queue.put_many(range(100))
            for job in await queue.get_many(100):
                async with job:
                    await asyncio.sleep(0.03)
            assert await queue.size() == 0
            return commits.count

    assert 100 < in_virtual_time(scenario()) < 100 + 9 * 4


def test_a_job_has_the_id_that_put_has_returned_in_all_attempts() -> None:
    with MemoryClient() as db:
        queue = Queue(db, b"queue:", nokv.Int(), backoff=0, max_attempts=2)
        ids, seen = [queue.put(0), *queue.put_many([1]), db.run(lambda tx: queue.put(2, tx=tx))], []
        for _ in range(6):
            with suppress(OSError), queue.get(timeout=5) as job:
                seen.append(job.id)
                raise OSError
        assert len(set(ids)) == 3 and seen == ids * 2 and [dead.job_id for dead in queue.dead()] == ids
        queue.requeue(queue.dead()[0])
        assert finish(jobs := queue.get_many(1)) == [0] and jobs[0].id == ids[0]


def test_the_jobs_of_a_transaction_keep_their_order_through_several_objects(db: MemoryClient) -> None:
    with db.begin() as tx:
        for number in range(20):
            Queue(db, b"queue:", nokv.Int()).put(number, tx=tx)
    assert finish(Queue(db, b"queue:", nokv.Int()).get_many(20)) == list(range(20))
