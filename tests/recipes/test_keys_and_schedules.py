"""Keys, times and schedules of jobs: conflicts, older workers, time zones and mistakes. See also test_queue_model."""

import asyncio
import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from unittest.mock import MagicMock
from zoneinfo import ZoneInfo

import pytest

import nokv
from nokv.proto.frame import split
from nokv.recipes import AsyncQueue, LeaseLostError, Queue
from nokv.recipes.jobs import cron
from nokv.testing import ManualClock, MemoryClient, MemoryStore
from tests.recipes.support import ClusterLikeClient, claim_as_older_version, in_virtual_time, now


@pytest.fixture
def queue(db):
    return Queue(db, b"queue:", nokv.Int())


def drain(queue):
    values = []
    with suppress(nokv.TimeoutError):
        while True:
            with queue.get(0) as job:
                values.append(job.value)
    return values


def finish_as_older_version(db):
    key, _ = next(iter(db.scan(prefix=b"queue:job:")))
    db.delete(key)


CHANGES = {
    "keep": lambda queue, tx: queue.put(2, key="k", tx=tx),
    "replace": lambda queue, tx: queue.put(2, key="k", replace=True, tx=tx),
    "cancel": lambda queue, tx: queue.cancel("k", tx=tx),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_of_a_waiting_job_conflicts_with_its_claim(db, queue, change):
    queue.put(1, key="k")
    with db.begin() as tx:
        CHANGES[change](queue, tx)
        with queue.get(0), pytest.raises(nokv.ConflictError):
            tx.commit()


def test_only_one_of_two_transactions_adds_a_job_but_both_may_keep_it(db, queue):
    with db.begin() as tx:
        queue.put(1, key="k", tx=tx)
        added = queue.on(db).put(2, key="k")
        with pytest.raises(nokv.ConflictError):
            tx.commit()
    with db.begin() as tx:
        assert queue.put(3, key="k", tx=tx) == queue.on(db).put(4, key="k") == added
    assert re.fullmatch("[0-9a-f]{24}", added)
    assert drain(queue) == [2]


def test_a_transaction_sees_its_own_keys_and_schedules(db, queue, clock):
    with db.begin() as tx:
        assert queue.put(1, key="k", tx=tx) == queue.put(2, key="k", tx=tx)
        assert queue.cancel("k", tx=tx)
        queue.put(3, key="k", tx=tx)
        queue.schedule("k", 4, cron="* * * * *", tx=tx)
        queue.schedule("k", 5, cron="* * * * *", tx=tx)
    clock.advance(60)
    assert drain(queue) == [3, 5]


def test_keys_with_the_same_hash_do_not_merge(queue, monkeypatch):
    monkeypatch.setattr("nokv.recipes.queue_layout.HASH_DIGITS", 0)
    monkeypatch.setattr("nokv.recipes.queue_layout.SUFFIX_DIGITS", 18)
    for value, key in enumerate("abab"):
        queue.put(value, key=key)
    assert queue.cancel("a")
    assert drain(queue) == [1]


def test_a_refused_replacement_leaves_the_job(db):
    queue = Queue(db, b"queue:", nokv.Raw())
    queue.put(b"old", key="k")
    with db.begin() as tx, pytest.raises(nokv.LimitError):
        queue.put(bytes(db.limits.value_bytes_max + 1), key="k", replace=True, tx=tx)
    assert drain(queue) == [b"old"]


def test_a_job_is_not_finished_after_a_failed_postpone(db, queue, clock):
    queue.put(1)
    with queue.get(0) as job, db.store.unreachable(), nokv.deadline(0.01), pytest.raises(nokv.NokvError):
        job.postpone(5)
    clock.advance(16)
    assert drain(queue) == [1]
    with pytest.raises(LeaseLostError):
        job.postpone(5)


def test_a_key_costs_its_worker_one_read_and_its_producer_as_many_as_a_delay(clock):
    class Store(MemoryStore):
        requests = 0

        def receive(self, message):
            self.requests += len(list(split(message)))
            return super().receive(message)

    def cost(**options):
        store.requests = 0
        queue.put(1, **options)
        of_put = store.requests
        clock.advance(0.01)
        queue.get(0).finish()
        return of_put, store.requests - of_put

    store = Store(clock=clock)
    with MemoryClient(store) as db:
        queue = Queue(db, b"queue:", nokv.Int())
        cost()
        assert cost(delay=0.001) == (2, 2)
        assert cost(key="k") == cost(key="k", delay=0.001) == (2, 3)


def test_a_worker_removes_the_keys_that_older_workers_have_left(db, queue):
    for number in range(50):
        queue.put(number, key=str(number))
        finish_as_older_version(db)
    assert not queue.cancel("0")
    queue.put(99, key="1")
    assert drain(Queue(db, b"queue:", nokv.Int())) == [99]
    assert list(db.scan(prefix=b"queue:")) == []


def test_a_busy_worker_continues_a_schedule_whose_job_an_older_worker_has_finished(db, queue, clock):
    queue.schedule("s", -1, cron="* * * * *")
    clock.advance(60)
    finish_as_older_version(db)
    worker = Queue(db, b"queue:", nokv.Int())
    for _ in range(6):
        queue.put(1)
        worker.get(0).finish()
        clock.advance(10)
    with worker.get(0) as job:
        assert job.value == -1


def test_a_schedule_continues_while_a_dead_or_older_worker_has_its_job(db, queue, clock):
    queue.schedule("s", 1, cron="* * * * * *")
    clock.advance(100)
    assert claim_as_older_version(db)
    assert drain(queue) == []
    clock.advance(1)
    assert drain(queue) == [1]


def test_a_schedule_outlives_a_worker_that_knows_neither_its_value_nor_its_zone(db, queue, clock, monkeypatch, caplog):
    texts = Queue(db, b"queue:", nokv.Utf8())
    texts.schedule("s", "x", cron="* * * * *", zone="Europe/Oslo")
    clock.advance(60)
    with monkeypatch.context() as patch:
        patch.setattr("zoneinfo.ZoneInfo", {}.__getitem__)
        with pytest.raises(nokv.CodecError):
            queue.get(0)
    assert "cannot continue the schedule 's'" in caplog.text
    clock.advance(60)
    assert drain(texts) == ["x"]


def test_a_restore_that_keeps_newer_keys_does_not_double_a_schedule(db, queue, clock):
    queue.schedule("s", 1, cron="* * * * *")
    clock.advance(60)
    backup = dict(db.scan(prefix=b"queue:"))
    for _ in range(3):
        clock.advance(60)
        drain(queue)
    db.put_many(backup)
    for _ in range(3):
        assert drain(queue) == [1]
        clock.advance(60)
    assert queue.unschedule("s")
    assert drain(queue) == [1]
    assert list(db.scan(prefix=b"queue:")) == []


@pytest.mark.parametrize("by", ["schedule", "worker"])
def test_a_schedule_that_has_lost_its_next_job_is_repaired(db, queue, clock, by):
    queue.schedule("s", 1, cron="* * * * *")
    db.delete_many([key for key, _ in db.scan(prefix=b"queue:") if b"label" not in key])
    if by == "schedule":
        queue.schedule("s", 1, cron="* * * * *")
    else:
        assert drain(queue) == []
    for _ in range(2):
        clock.advance(60)
        assert drain(queue) == [1]


def test_a_postponement_that_is_rolled_back_has_no_effect(db, queue):
    queue.put(1)
    with queue.get(0) as job, db.begin() as tx:
        job.postpone(5, tx=tx)
        tx.rollback()
    assert queue.size() == 0


def test_a_job_can_be_put_into_a_mock_of_a_transaction(queue):
    tx = MagicMock()
    queue.put(1, tx=tx)
    tx.put.assert_called_once()


def test_an_idle_worker_of_a_cut_queue_continues_a_schedule_after_an_older_worker():
    async def main():
        store = MemoryStore(clock=lambda: 1e9 + now())
        store.split(b"queue:job:")
        async with ClusterLikeClient(store) as db:
            queue = AsyncQueue(db, b"queue:", nokv.Int())
            await queue.schedule("s", 1, cron="*/5 * * * * *")
            await asyncio.sleep(5.1)
            with MemoryClient(store) as older:
                assert claim_as_older_version(older)
            await (await queue.get()).finish()
            return now()

    assert 10 <= in_virtual_time(main()) < 13.1


def test_a_waiting_worker_gets_each_time_of_a_new_schedule_at_once():
    async def main():
        async with ClusterLikeClient(MemoryStore(clock=lambda: 1e9 + now())) as db:
            times = []

            async def take_three():
                queue = AsyncQueue(db, b"queue:", nokv.Int())
                for _ in range(3):
                    async with await queue.get():
                        times.append(now())

            worker = asyncio.create_task(take_three())
            await asyncio.sleep(0.5)
            await AsyncQueue(db, b"queue:", nokv.Int()).schedule("s", 1, cron="* * * * * *")
            await worker
            return times

    assert in_virtual_time(main()) == pytest.approx([1, 2, 3], abs=0.05)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("day", "expression", "expected"),
    [
        ("2027-03-28", "30 2 * * *", ["03:00+0200"]),
        ("2027-03-28", "0 30 2 * * *", ["03:00+0200"]),
        ("2027-03-28", "0,30 2,3 * * *", ["03:00+0200", "03:30+0200"]),
        ("2027-03-28", "30 * * * *", ["01:30+0100", "03:30+0200", "04:30+0200", "05:30+0200"]),
        ("2027-10-31", "30 2 * * *", ["02:30+0200"]),
        ("2027-10-31", "0 30 2 * * *", ["02:30+0200"]),
        ("2027-10-31", "30 * * * *", ["01:30+0200", "02:30+0200", "02:30+0100", "03:30+0100"]),
    ],
)
def test_a_fixed_time_fires_once_when_daylight_saving_time_changes(day, expression, expected):
    oslo = ZoneInfo("Europe/Oslo")
    clock = ManualClock(datetime.fromisoformat(f"{day}T01:00").replace(tzinfo=oslo).timestamp())
    fired = []
    with MemoryClient(clock=clock) as db:
        queue = Queue(db, b"queue:", nokv.Int())
        for step in range(24):
            queue.schedule("s", step, cron=expression, zone=oslo)  # a replacement repeats no time
            clock.advance(600)
            fired += [f"{datetime.fromtimestamp(clock(), oslo):%H:%M%z}" for _ in drain(queue)]
    assert fired == expected


def test_the_next_time_lies_after_the_given_one():
    assert [cron.next_time_ms("*/30 * * * * *", "UTC", ms) for ms in (599_999, 600_000, 659_000)] == [
        600_000,
        630_000,
        660_000,
    ]


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        (lambda queue: queue.put(1, key=17), "key must be a str"),
        (lambda queue: queue.put(1, key=""), "1 to 1000"),
        (lambda queue: queue.put(1, replace=True), "needs the key"),
        (lambda queue: queue.put(1, at=30), "delay takes seconds"),
        (lambda queue: queue.put(1, at=datetime.fromisoformat("2030-01-01")), "no time zone"),
        (lambda queue: queue.put(1, at=datetime.now(UTC), delay=1), "only one"),
        (lambda queue: queue.put(1, at=datetime.now(UTC) + timedelta(days=36500)), "34 years"),
        (lambda queue: queue.schedule("s", 1, cron="daily"), "number of fields"),
        (lambda queue: queue.schedule("s", 1, cron="0 0 30 2 *"), "day-of-month"),
        (lambda queue: queue.schedule("s", 1, cron="0 7 * * *", zone="Oslo"), "unknown"),
        (lambda queue: queue.schedule("s", 1, cron="0 7 * * *", zone="Europe"), "unknown"),
    ],
)
def test_a_mistake_is_named_and_stores_nothing(db, queue, mistake, text):
    with pytest.raises((TypeError, nokv.UsageError), match=text):
        mistake(queue)
    assert list(db.scan(prefix=b"queue:")) == []


@pytest.mark.parametrize("schedules", [0, 2])
@pytest.mark.parametrize(("due", "delayed"), [(0, 3), (60, 0), (30, 30), (0, 60)])
def test_the_size_counts_the_jobs_before_and_after_the_times_of_schedules(due, delayed, schedules, monkeypatch) -> None:
    monkeypatch.setattr("nokv.recipes._sync.queue.SHORT_QUEUE_JOBS", 20)
    with MemoryClient(store=MemoryStore(clock=ManualClock())) as db:
        queue = Queue(db, b"q/", nokv.Json(int))
        queue.put_many(range(due))
        for delay in (60, 10 * 3600):
            queue.put_many(range(delayed), delay=delay)
        for times in ("@hourly", "@yearly")[:schedules]:
            queue.schedule(times, 0, cron=times)

        assert queue.size() == due + 2 * delayed
