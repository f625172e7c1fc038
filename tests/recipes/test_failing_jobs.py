"""What programs see of failing jobs, and how they steer them. test_queue_model.py has the usual cases."""

import asyncio
import logging
from contextlib import suppress
from copy import deepcopy
from datetime import UTC, datetime, timedelta

import pytest
from prometheus_client import CollectorRegistry

import nokv
from nokv.access.draining import stored_pairs
from nokv.proto import kv
from nokv.proto.access import denial
from nokv.proto.frame import Kind, encode, encode_body, split
from nokv.recipes import AsyncQueue, AsyncQueueCollector, LeaseLostError, Queue, QueueCollector, work
from nokv.testing import AsyncMemoryClient, MemoryClient, MemoryStore
from tests.client.fakes.full_store import FULL_QUOTA
from tests.client.fakes.memory_stores import DenyingStore
from tests.recipes.support import in_virtual_time

HISTORIES = (b"q:intake:moved:", b"q:intake:past:")


@pytest.fixture
def queue(db):
    return Queue(db, b"q:", nokv.Int(), backoff=60)


def fail_next(queue, error=None):
    with suppress(OSError), queue.get(0):
        raise error or OSError("no route")


class CountingStore(MemoryStore):
    requests = 0
    replied_bytes = 0

    def receive(self, message):
        self.requests += len(list(split(message)))
        reply = super().receive(message)
        self.replied_bytes += len(reply)
        return reply


class StoreWithoutHistories(MemoryStore):
    """Refuses the writes of histories: all of them like a missing permission, or only the puts like a full quota."""

    refusal = None

    def receive(self, message):
        return b"".join(map(self._reply_to, split(message)))

    def _reply_to(self, frame):
        decoder = kv.WRITE_DECODERS.get(kv.PLAIN_KINDS.get(frame.kind, frame.kind))
        request = decoder and decoder.decode(frame.body)
        if self.refusal is FULL_QUOTA:
            keys = [key for key, _ in stored_pairs(request)]
        else:
            keys = [mutation.key for mutation in getattr(request, "mutations", ())]
        if self.refusal and any(key.startswith(HISTORIES) for key in keys):
            return encode(Kind.ERROR, frame.request_id, frame.region_id, encode_body(self.refusal))
        return super().receive(frame.whole)


@pytest.mark.parametrize("refusal", [denial("no right"), FULL_QUOTA], ids=["permission", "space"])
@pytest.mark.parametrize("is_late", [False, True], ids=["from the start", "after the first retry"])
def test_a_job_is_retried_even_if_its_error_cannot_be_stored(clock, refusal, is_late):
    store = StoreWithoutHistories(clock=clock)
    with MemoryClient(store) as db:
        queue = Queue(db, b"q:", nokv.Int(), backoff=0)
        queue.put(1, key="k")
        store.refusal = None if is_late else refusal
        fail_next(queue)
        with suppress(OSError), queue.get(0):
            store.refusal = refusal
            raise OSError
        assert [(job.state, job.attempts, job.error) for job in queue.jobs()] == [("ready", 2, None)]

        with queue.get(0) as job:
            db.run(lambda tx: job.postpone(0, tx=tx))
        with queue.get(0) as job:
            assert (job.attempt, job.key, job.due) == (3, "k", None)
        assert queue.size() == 0


@pytest.mark.parametrize("refusal", [denial("no right"), FULL_QUOTA], ids=["permission", "space"])
@pytest.mark.parametrize("polls", [False, True], ids=["claim by the leader", "claim by a transaction"])
@pytest.mark.parametrize("is_running", [False, True])
def test_a_retry_runs_and_ends_if_histories_are_refused_meanwhile(clock, refusal, polls, is_running):
    store = StoreWithoutHistories(clock=clock)
    with MemoryClient(store) as db:
        queue = Queue(db, b"q:", nokv.Int(), backoff=1)
        queue.put(1)
        fail_next(queue)
        if polls:
            with pytest.raises(nokv.TimeoutError):
                queue.get(0)
        clock.advance(1)
        store.refusal = None if is_running else refusal
        with queue.get(0) as job:
            store.refusal = refusal
        assert (job.attempt, queue.size()) == (2, 0)


def test_a_postponed_job_without_a_history_has_no_due_time_instead_of_a_wrong_one(clock):
    store = StoreWithoutHistories(clock=clock)
    store.refusal = FULL_QUOTA
    with MemoryClient(store) as db:
        queue = Queue(db, b"q:", nokv.Int())
        queue.put(1)
        queue.get(0).postpone(3600)
        clock.advance(3600)
        with queue.get(0) as job:
            assert job.due is None


def test_the_histories_of_discarded_jobs_are_swept_behind_other_dead_jobs(db, queue, clock):
    for number in range(20):
        queue.put(number, key=str(number))
        queue.get(0).fail("hopeless")
    for dead in queue.dead()[10:]:  # as a command of 0.7 discards them
        db.delete_many([b"q:dead-job:" + dead.id.encode(), b"q:dead-reason:" + dead.id.encode()])
    for _ in range(4):
        clock.advance(30)
        work(queue, print, until_idle=True)
    assert len(list(db.scan(prefix=b"q:intake:"))) == 10


def test_a_job_keeps_its_time_and_tells_the_cause_when_its_workers_die(queue, clock):
    start = datetime.fromtimestamp(clock(), UTC)
    queue.put(1)
    for _ in range(3):
        job = queue.get(0)
        assert job.due == start
        clock.advance(timedelta(minutes=1))
    assert "the claim has expired" in queue.jobs()[0].error


def test_a_long_error_that_is_not_valid_unicode_is_stored_as_text(queue):
    queue.put(1)
    fail_next(queue, OSError("\udc80" + "x" * 5000))
    assert queue.jobs()[0].error == "OSError: \\udc80" + "x" * 990


def test_fail_in_a_transaction_that_does_not_commit_is_a_failed_attempt(db, queue):
    queue.put(1)
    with queue.get(0) as job, db.begin() as tx:
        job.fail("hopeless", tx=tx)
        tx.rollback()
    assert [(job.state, job.error) for job in queue.jobs()] == [("retrying", "hopeless")]


def test_a_job_is_not_finished_if_fail_raises_and_the_handler_returns(clock):
    store = DenyingStore(clock=clock)
    with MemoryClient(store) as db:
        queue = Queue(db, b"q:", nokv.Int())
        queue.put(1)
        with queue.get(0) as job:
            store.denies = True
            with pytest.raises(nokv.PermissionDeniedError):
                job.fail(ValueError("hopeless"))
            store.denies = False
        assert [(job.state, job.error) for job in queue.jobs()] == [("retrying", "ValueError: hopeless")]


def test_a_worker_that_has_lost_its_job_cannot_make_it_dead(queue, clock):
    queue.put(1)
    first = queue.get(0)
    clock.advance(60)
    with queue.get(0), pytest.raises(LeaseLostError):
        first.fail("late")
    assert queue.jobs() == []


@pytest.mark.parametrize(
    ("backoff", "pause_s", "is_logged"),
    [
        (lambda attempt: 3600 * attempt, 3600, False),
        (lambda attempt: timedelta(days=1), 86_400, False),
        (lambda attempt: [5][attempt], 15, True),
        (lambda attempt: None, 15, True),
        (lambda attempt: -1, 15, True),
        (lambda attempt: float("nan"), 15, True),
    ],
)
def test_a_function_gives_the_pause_and_its_faults_do_not_prevent_the_retry(db, backoff, pause_s, is_logged, caplog):
    queue = Queue(db, b"q:", nokv.Int(), backoff=backoff)
    queue.put(1)
    fail_next(queue)
    (job,) = queue.jobs("retrying")
    assert (job.time - job.due).total_seconds() == pause_s
    assert ("`backoff` has failed" in caplog.text) == is_logged


def test_retry_moves_large_jobs_in_several_transactions(db):
    queue = Queue(db, b"q:", nokv.Raw(), backoff=60)
    job_ids = queue.put_many([bytes(100_000)] * 8)
    for _ in job_ids:
        fail_next(queue)
    assert queue.retry() == 8
    assert [job.id for job in queue.jobs("ready")] == job_ids


def test_each_queue_of_a_mapping_has_its_handler_unless_a_handler_is_given(db, queue):
    other = Queue(db, b"other:", nokv.Utf8())
    seen = []
    handlers = {queue: lambda job: seen.append(job.value + 1), other: lambda job: seen.append(job.value.upper())}
    for handler in (None, lambda job: seen.append(job.queue)):
        queue.put(1)
        other.put("a")
        work(handlers, handler, until_idle=True)
    assert seen == [2, "A", queue, other]
    for mistake in (queue, [queue], {queue: "send"}):
        with pytest.raises(TypeError, match="the handler must be a function"):
            work(mistake, until_idle=True)


@pytest.mark.parametrize(("alias", "due"), [("@hourly", "01-15T09"), ("@weekly", "01-17T00"), ("@monthly", "02-01T00")])
def test_an_alias_is_stored_as_a_plain_expression(queue, alias, due):
    queue.schedule("s", 1, cron=alias)
    (schedule,) = queue.schedules()
    assert (len(schedule.cron.split()), schedule.due.isoformat()) == (5, f"2027-{due}:00:00+00:00")


def test_a_replaced_schedule_is_logged(queue, caplog):
    for cron in ("*/60 * * * *", "*/60 * * * *", "*/30 * * * *"):
        queue.schedule("s", 1, cron=cron)
    (replaced,) = (record.message for record in caplog.records if record.levelno == logging.WARNING)
    assert "'*/60 * * * *' in UTC becomes '*/30 * * * *' in UTC" in replaced


@pytest.mark.parametrize("cron", ["*/90 * * * *", "0 */36 * * *", "0 0 */45 * *", "*/61 * * * * *"])
def test_a_step_that_exceeds_its_field_is_refused(queue, cron):
    with pytest.raises(nokv.UsageError, match="has the step"):
        queue.schedule("s", 1, cron=cron)
    assert queue.schedules() == []


def test_the_error_of_a_group_names_its_distinct_exceptions(queue):
    queue.put(1)
    inner = ExceptionGroup("inner", [KeyError("ada")])

    queue.get().fail(ExceptionGroup("outer", [OSError("down"), OSError("down"), inner]))

    assert queue.dead()[0].error == "ExceptionGroup: OSError: down; ExceptionGroup: KeyError: 'ada'"


@pytest.mark.parametrize("codec", [nokv.Json, nokv.Msgpack])
@pytest.mark.parametrize("strict", [False, True])
def test_a_subclass_of_str_is_stored_as_its_text(codec, strict):
    class Safe(str):
        def __str__(self):
            return self

    for kind, value in (str, Safe("a")), (dict, {"html": [Safe("a")]}), (dict[str, int], {Safe("a"): 1}):
        one = deepcopy(codec(kind, strict=strict))
        assert one.decode(one.encode(value)) == value
    with pytest.raises(TypeError, match="unsupported"):
        codec(list).encode([Safe("a"), object()])


@pytest.mark.parametrize("call", [lambda q: q.stats(0), lambda q: q.jobs("failed"), lambda q: q.jobs(limit="5")])
def test_an_invalid_limit_or_state_is_refused(queue, call):
    with pytest.raises(nokv.UsageError, match="must be"):
        call(queue)


def test_the_cost_of_a_scrape_does_not_grow_with_the_backlog(clock):
    store = CountingStore(clock=clock)
    costs = []
    with MemoryClient(store) as db:
        queue = Queue(db, b"q:", nokv.Int())
        collector = QueueCollector(queue, limit=10)
        list(collector.collect())  # connects
        for count in (20, 1000):
            queue.put_many([1] * count)
            queue.put_many([1] * count, delay=60)
            store.requests = store.replied_bytes = 0
            list(collector.collect())
            costs.append((store.requests, store.replied_bytes))
    assert costs[0] == costs[1]


def test_timers_beyond_the_limit_do_not_hide_retries(queue):
    queue.put(1)
    fail_next(queue)
    queue.put_many([2] * 20, delay=30)
    stats = queue.stats(limit=10)
    assert (stats.delayed, stats.retrying, stats.attempts_max) == (11, 1, 1)


def test_a_scrape_has_the_numbers_and_survives_a_failure(clock):
    store = DenyingStore(clock=clock)
    with MemoryClient(store) as db:
        queue = Queue(db, b"q:", nokv.Int())
        registry = CollectorRegistry()
        registry.register(QueueCollector([queue]))
        queue.put_many([1, 2, 3])
        fail_next(queue)
        clock.advance(7)

        def sample(name, **labels):
            return registry.get_sample_value(f"nokv_queue_{name}", {"queue": "q:", **labels})

        assert [sample("jobs", state=state) for state in ("ready", "running", "delayed", "dead")] == [2, 0, 1, 0]
        assert [sample(name) for name in ("retrying_jobs", "attempts_max", "oldest_age_seconds", "up")] == [1, 1, 7, 1]
        store.denies = True
        assert (sample("up"), sample("retrying_jobs")) == (0, None)


def test_the_collector_for_asyncio_can_be_scraped_from_its_own_loop():
    async def main():
        async with AsyncMemoryClient() as db:
            queue = AsyncQueue(db, b"q:", nokv.Int())
            registry = CollectorRegistry()
            async with AsyncQueueCollector(queue) as collector:
                registry.register(collector)
                await queue.put(1)
                await asyncio.sleep(16)
                assert registry.get_sample_value("nokv_queue_jobs", {"queue": "q:", "state": "ready"}) == 1
            assert registry.get_sample_value("nokv_queue_up", {"queue": "q:"}) == 0

    in_virtual_time(main())
