"""Waiters are served in order at a constant cost, and outlast dead waiters, outages and jumps of the oracle's clock."""

import asyncio
import functools
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, nullcontext, suppress
from typing import Any, ParamSpec, TypeVar

import pytest

import nokv
from nokv.client.background.async_helper import AsyncHelper
from nokv.proto.frame import Kind, split
from nokv.proto.ids import Ts
from nokv.recipes import AsyncLock, AsyncQueue, AsyncRegistration
from nokv.testing import MemoryStore
from tests.client.fakes.memory_stores import CollectingStore
from tests.recipes.support import ClusterLikeClient, in_virtual_time, keys_of, now

KEY = b"lock"
P = ParamSpec("P")
R = TypeVar("R")


def virtual[**P](test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        in_virtual_time(test(*args, **kwargs))

    return run


@pytest.fixture(autouse=True)
def _rare_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Watches poll the store in memory. At the usual rate, seconds of virtual time would be slow."""
    monkeypatch.setattr("nokv.client._async.twins.watch_reader.ASK_AGAIN_S", 0.1)


class Store(MemoryStore):
    """Follows the clock of the loop, and counts all requests except the polls that a node would not get."""

    def __init__(self) -> None:
        self.ahead_s = 0.0
        self.requests: Counter[int] = Counter()
        super().__init__(clock=lambda: 1e9 + now() + self.ahead_s)

    def receive(self, message: bytes) -> bytes:
        self.requests.update(frame.kind for frame in split(message) if frame.kind != Kind.KV_AWAIT_CHANGE)
        return super().receive(message)


async def start_in_order[R](works: list[Coroutine[Any, Any, R]]) -> list[asyncio.Task[R]]:
    tasks = []
    for work in works:
        tasks.append(asyncio.create_task(work))
        await asyncio.sleep(0.002)
    return tasks


async def requests_per_turn(waiters: int, *, shares_client: bool, of_queue: bool) -> float:
    """Also checks the order."""
    store, served = Store(), []
    async with AsyncExitStack() as stack:
        db = await stack.enter_async_context(ClusterLikeClient(store))

        async def wait(number: int) -> None:
            own = db if shares_client else await stack.enter_async_context(ClusterLikeClient(store))
            async with await AsyncQueue(own, b"queue:", nokv.Int()).get() if of_queue else AsyncLock(own, KEY):
                served.append(number)

        async with AsyncLock(db, KEY):
            tasks = await start_in_order([wait(number) for number in range(waiters)])
        for number in range(waiters if of_queue else 0):
            await AsyncQueue(db, b"queue:", nokv.Int()).put(number)
            await tasks[number]
        await asyncio.gather(*tasks)
        assert served == list(range(waiters))
        assert await keys_of(db, b"") == []
    return store.requests.total() / waiters


@pytest.mark.slow
@pytest.mark.parametrize("of_queue", [False, True])
@pytest.mark.parametrize("shares_client", [False, True])
@virtual
async def test_waiters_are_served_in_order_at_a_constant_cost(shares_client: bool, of_queue: bool) -> None:
    few = await requests_per_turn(4, shares_client=shares_client, of_queue=of_queue)
    many = await requests_per_turn(40, shares_client=shares_client, of_queue=of_queue)
    assert many < 1.5 * few


@pytest.mark.parametrize(("dead", "limit_s"), [(3, 4.5), (30, 9.5)])
@virtual
async def test_dead_waiters_delay_the_living_ones_by_seconds_and_keep_their_order(dead: int, limit_s: float) -> None:
    store, served = Store(), []
    async with AsyncExitStack() as stack:
        db = await stack.enter_async_context(ClusterLikeClient(store))

        async def wait(number: int) -> None:
            async with ClusterLikeClient(store) as own, AsyncLock(own, KEY):
                served.append(number)

        async with AsyncLock(db, KEY):
            await db.put_many({KEY + b"\0nokv:wait:%016x" % number: b"" for number in range(dead)}, ttl=600)
            first = await start_in_order([wait(0), wait(1)])
            await asyncio.sleep(1.5)
            last = await start_in_order([wait(2), wait(3)])
            await asyncio.sleep(2 if dead == 3 else 7)  # the last waiters check next
        released = now()
        await asyncio.gather(*first, *last)
        assert served == [0, 1, 2, 3]
        assert now() < released + limit_s


@virtual
async def test_a_free_lock_is_taken_within_the_timeout_despite_a_dead_waiter() -> None:
    async with ClusterLikeClient(Store()) as db:
        await db.put(KEY + b"\0nokv:wait:%016x" % 1, b"", ttl=600)
        lock = AsyncLock(db, KEY)
        for timeout in (0, 0.1):
            assert await lock.acquire(timeout)
            await lock.release()


@pytest.mark.parametrize("ttl", [0.5, 2, 5, 15])
@pytest.mark.parametrize("is_waiting", [False, True])
@virtual
async def test_two_holders_never_overlap_when_the_clock_of_the_oracle_jumps(ttl: float, is_waiting: bool) -> None:
    store = Store()
    async with ClusterLikeClient(store) as db:
        cut_off, rival = AsyncLock(db, KEY, ttl=ttl, auto_renew=False), AsyncLock(db, KEY)
        assert await cut_off.acquire()
        store.ahead_s = 3
        while not await rival.acquire(None if is_waiting else 0):
            await asyncio.sleep(0.1)
        assert not cut_off.is_held
        assert now() < ttl + 0.5


@virtual
async def test_two_workers_never_hold_a_job_when_the_clock_of_the_oracle_jumps() -> None:
    store = Store()
    async with ClusterLikeClient(store) as db:
        queue = AsyncQueue(db, b"queue:", nokv.Int(), ttl=2)
        await queue.put(1)
        first = await queue.get()
        store.ahead_s = 3
        async with await queue.get(timeout=0):
            assert not first.is_held


@virtual
async def test_a_waiter_gets_the_short_lock_of_a_dead_holder_after_its_ttl() -> None:
    async with ClusterLikeClient(Store()) as db:
        assert await AsyncLock(db, KEY, ttl=2, auto_renew=False).acquire()
        assert await AsyncLock(db, KEY).acquire()
        assert 2 <= now() < 2.3


@virtual
async def test_the_leases_of_dropped_locks_and_jobs_expire() -> None:
    async with ClusterLikeClient(Store()) as db:
        queue, kept = AsyncQueue(db, b"queue:", nokv.Int()), AsyncLock(db, b"kept")
        await queue.put(1)
        await queue.get()
        await kept.acquire()
        await AsyncLock(db, KEY).acquire()
        await asyncio.sleep(16)
        assert [pair.key async for pair in db.scan() if pair.expire_ms] == [b"kept", b"kept\0nokv:held"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["unreachable", "losing_answers"])
@virtual
async def test_the_loop_of_a_worker_and_a_waiter_for_a_lock_outlast_an_outage(fault: str) -> None:
    store, done = Store(), []
    async with ClusterLikeClient(store) as db:
        queue, lock = AsyncQueue(db, b"queue:", nokv.Int()), AsyncLock(db, KEY)

        async def work() -> None:
            async for job in queue:
                async with job:
                    await asyncio.sleep(1)
                    done.append(job.value)

        await queue.put(1)
        await queue.put(2)
        workers = [asyncio.create_task(work())]
        await asyncio.sleep(0.5)
        with getattr(store, fault)():
            workers.append(asyncio.create_task(work()))
            waiter = asyncio.create_task(lock.acquire())
            await asyncio.sleep(25)
        assert await waiter
        assert lock.is_held
        await asyncio.sleep(20)
        assert set(done) == {1, 2}
        assert await queue.size() == 0
        for worker in workers:
            assert worker.cancel()
            with suppress(asyncio.CancelledError):
                await worker


@virtual
async def test_a_wait_ends_at_its_timeout_during_an_outage() -> None:
    store = Store()
    async with ClusterLikeClient(store) as db, AsyncLock(db, KEY):
        waiters = [asyncio.create_task(AsyncLock(db, KEY).acquire(timeout=2)) for _ in range(2)]
        await asyncio.sleep(0.5)
        with store.unreachable():
            assert await asyncio.gather(*waiters) == [False, False]
        assert now() < 3.5


@virtual
async def test_a_waiter_continues_after_garbage_collection() -> None:
    store = CollectingStore()
    async with ClusterLikeClient(store) as db:
        queue = AsyncQueue(db, b"queue:", nokv.Int())
        async with AsyncLock(db, KEY):
            waiter, worker = asyncio.create_task(AsyncLock(db, KEY).acquire()), asyncio.create_task(queue.get())
            await asyncio.sleep(0.5)
            store.safe_point = Ts(await db.now())
        await queue.put(1)
        assert await waiter
        assert (await worker).value == 1


@virtual
async def test_an_idle_worker_wakes_when_a_job_is_due() -> None:
    async with ClusterLikeClient(Store()) as db:
        queue = AsyncQueue(db, b"queue:", nokv.Int())
        await queue.put(2, delay=600)
        worker = asyncio.create_task(queue.get())
        await asyncio.sleep(1)
        await queue.put(1, delay=3)
        assert (await worker).value == 1
        assert 4 <= now() < 4.2


async def requests_of_idle_worker(priorities: Sequence[int], *, delayed: int, boundary: bytes) -> tuple[int, int]:
    """The requests with which a worker begins to wait, and those of the next ten seconds."""
    store = Store()
    store.split(boundary)
    async with ClusterLikeClient(store) as db:
        queue = AsyncQueue(db, b"queue:", nokv.Int(), keep=1000)
        async with db.begin() as tx:
            for priority in priorities:
                await queue.put(0, priority=priority, tx=tx)
                await queue.put_many([0] * delayed, priority=priority, delay=1000, tx=tx)
        for job in await queue.get_many(len(priorities)):
            await job.finish()
        await queue.put(0, delay=1000)

        store.requests.clear()
        worker = asyncio.create_task(AsyncQueue(db, b"queue:", nokv.Int(), keep=1000).get())
        await asyncio.sleep(1)
        at_first = store.requests.total()
        await asyncio.sleep(10)
        later = store.requests.total() - at_first

        await queue.put(1, priority=priorities[0])
        assert (await worker).value == 1
    return at_first, later


@pytest.mark.parametrize("delayed", [0, 2])
@pytest.mark.parametrize("is_cut", [False, True])
@virtual
async def test_an_idle_worker_sends_no_more_requests_with_all_priorities_than_with_one(
    is_cut: bool, delayed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nokv.recipes._async.leases.turns.POLL_S", 0.5)
    count = functools.partial(requests_of_idle_worker, delayed=delayed, boundary=b"queue:job:" if is_cut else b"z")

    first_of_one, later_of_one = await count([0])
    first_of_all, later_of_all = await count(range(-100, 101))

    assert later_of_all <= later_of_one
    # In a cut queue, the worker itself must read the delayed jobs of each priority before it waits.
    assert first_of_all <= first_of_one or (is_cut and delayed)


@virtual
async def test_a_renewal_that_begins_at_any_step_of_a_guarded_transaction_does_not_end_it() -> None:
    async with ClusterLikeClient(Store()) as db, AsyncLock(db, KEY, auto_renew=False) as lock:

        async def renew_after(steps: int) -> None:
            for _ in range(steps):
                await asyncio.sleep(0)
            await lock.renew()

        for steps in range(20):
            renewal = asyncio.create_task(renew_after(steps))
            async with db.begin() as tx:
                await lock.guard(tx)
            await renewal


@virtual
async def test_waiters_keep_their_order_longer_than_the_ttl_of_a_ticket(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nokv.client._async.twins.watch_reader.ASK_AGAIN_S", 5.0)
    async with ClusterLikeClient(Store()) as db, AsyncLock(db, KEY, ttl=3000):
        waiters = [asyncio.create_task(AsyncLock(db, KEY).acquire(timeout=1000)) for _ in range(3)]
        await asyncio.sleep(1)
        tickets = await keys_of(db, prefix := KEY + b"\0nokv:wait:")
        await asyncio.sleep(900)
        assert len(tickets) == 3
        assert await keys_of(db, prefix) == tickets
        assert await asyncio.gather(*waiters) == [False] * 3
        assert await keys_of(db, prefix) == []


@virtual
async def test_the_job_of_a_cancelled_worker_goes_to_an_idle_worker_as_the_same_attempt() -> None:
    async with ClusterLikeClient(Store()) as db:
        queue = AsyncQueue(db, b"queue:", nokv.Int(), max_attempts=1)
        await queue.put(1)

        async def work() -> None:
            async with await queue.get():
                await asyncio.sleep(60)

        [worker] = await start_in_order([work()])
        idle = asyncio.create_task(queue.get(timeout=2))
        await asyncio.sleep(1)
        worker.cancel()
        assert (await idle).attempt == 1
        assert now() < 1.5


@virtual
async def test_only_an_unfinished_job_that_is_dropped_causes_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    def warnings() -> list[str]:
        return [text for text in caplog.messages if "dropped" in text and "queue:" in text]

    async with ClusterLikeClient(Store()) as db:
        queue = AsyncQueue(db, b"queue:", nokv.Int())
        await queue.put(1)
        await db.run((await queue.get()).finish)
        await asyncio.sleep(16)
        assert await keys_of(db, b"") == []
        assert not warnings()
        await queue.put(2)
        await queue.get()
        await asyncio.sleep(16)
        assert warnings()


@pytest.mark.parametrize("overlap_s", [0, 3, 6, 42])
@pytest.mark.parametrize("new_ttl", [6, 15, 60])
@virtual
async def test_the_entry_stays_during_an_overlapping_restart(overlap_s: float, new_ttl: float) -> None:
    async with ClusterLikeClient(Store()) as db:
        workers = db.space(b"worker:", key=nokv.Int(), value=nokv.Int())
        old = AsyncRegistration(workers, 1, 80)
        await old.start()
        async with AsyncRegistration(workers, 1, 80, ttl=new_ttl):
            await asyncio.sleep(overlap_s)
            assert old.is_held
            await old.close()
            assert await workers.get(1) == 80
        assert await keys_of(db, b"") == []


@pytest.mark.parametrize("dies", [False, True])
@virtual
async def test_a_registration_takes_the_entry_back_when_its_successor_ends(dies: bool) -> None:
    async with ClusterLikeClient(Store()) as db:
        workers = db.space(b"worker:", key=nokv.Int(), value=nokv.Int())
        async with AsyncRegistration(workers, 1, 80) as old:
            async with ClusterLikeClient(db.store) as other:
                new = AsyncRegistration(workers.on(other), 1, 80)
                await new.start()
                await asyncio.sleep(7)
                if not dies:
                    await new.close()
                    await asyncio.sleep(5)
            for _ in range(30):
                assert old.is_held
                assert await workers.get(1) == 80
                await asyncio.sleep(1)
        assert await keys_of(db, b"") == []


@virtual
async def test_tasks_that_share_a_lock_wake_a_constant_number_of_times(monkeypatch: pytest.MonkeyPatch) -> None:
    waits, wait_for = list[float](), AsyncHelper.wait_for

    async def counted(helper: AsyncHelper, condition: Callable[[], bool], seconds: float) -> bool:
        waits.append(seconds)
        return await wait_for(helper, condition, seconds)

    async def waits_per_turn(tasks: int) -> float:
        async def hold() -> None:
            async with lock:
                await asyncio.sleep(1)

        waits.clear()
        await asyncio.gather(*(hold() for _ in range(tasks)))
        return len(waits) / tasks

    monkeypatch.setattr(AsyncHelper, "wait_for", counted)
    async with ClusterLikeClient(Store()) as db:
        lock = AsyncLock(db, KEY)
        assert await waits_per_turn(100) < 1.5 * await waits_per_turn(10)


@virtual
async def test_workers_that_share_a_client_do_not_conflict_with_each_other() -> None:
    store = Store()
    async with ClusterLikeClient(store) as db:
        queue = AsyncQueue(db, b"queue:", nokv.Int())
        for number in range(30):
            await queue.put(number)
        store.requests.clear()
        jobs = await asyncio.gather(*(queue.get() for _ in range(30)))
        assert [job.value for job in jobs] == list(range(30))
        assert store.requests[Kind.KV_SEQUENCE] == 30


async def connected_queue(stack: AsyncExitStack, store: Store) -> AsyncQueue[int]:
    db = await stack.enter_async_context(ClusterLikeClient(store))
    await db.now()
    return AsyncQueue(db, b"queue:", nokv.Int())


@pytest.mark.parametrize(("workers", "clients"), [(1, 1), (2, 1), (2, 2), (12, 3)])
@virtual
async def test_a_job_for_a_waiting_worker_takes_one_further_write_and_no_read(workers: int, clients: int) -> None:
    store = Store()
    async with AsyncExitStack() as stack:
        queues = [await connected_queue(stack, store) for _ in range(clients)]
        store.requests.clear()
        waits = await start_in_order([queues[number % clients].get() for number in range(workers)])
        for number, wait in enumerate(waits):
            await queues[0].put(number)
            async with await wait as job:
                assert job.value == number
        del store.requests[Kind.TSO]
        assert store.requests == {Kind.KV_SEQUENCE: 3 * workers, Kind.KV_CONDITIONAL_WRITE: workers}


@virtual
async def test_workers_pass_a_dead_worker_within_seconds_and_keep_their_order() -> None:
    store = Store()
    async with AsyncExitStack() as stack, ClusterLikeClient(store) as db:
        queues = [await connected_queue(stack, store) for _ in range(3)]
        await db.put(b"queue:idle-worker:%016x" % 1, b"", ttl=600)
        waits = []
        for queue in queues:
            waits.append(asyncio.create_task(queue.get()))
            await asyncio.sleep(0.5)
        await queues[0].put_many(range(3))
        assert [job.value for job in await asyncio.gather(*waits)] == [0, 1, 2]
        assert now() < 4.5


@pytest.mark.parametrize("loses_answers", [False, True])
@virtual
async def test_an_idle_worker_that_is_cancelled_at_any_step_leaves_no_ticket(loses_answers: bool) -> None:
    store = Store()
    async with AsyncExitStack() as stack, ClusterLikeClient(store) as db:
        queue = await connected_queue(stack, store)
        for steps in range(30):
            with store.losing_answers() if loses_answers else nullcontext():
                wait = asyncio.create_task(queue.get())
                for _ in range(steps):
                    await asyncio.sleep(0)
            wait.cancel()
            await asyncio.sleep(5)
            assert wait.cancelled()
            assert await keys_of(db, b"") == []


@virtual
async def test_an_idle_worker_ends_at_its_timeout_or_deadline() -> None:
    async with AsyncExitStack() as stack:
        queue = await connected_queue(stack, Store())
        with pytest.raises(nokv.TimeoutError, match="no free job"):
            await queue.get(4)
        with pytest.raises(nokv.TimeoutError, match="deadline"), nokv.deadline(1):
            await queue.get()
        assert now() == pytest.approx(5, abs=0.01)


@virtual
async def test_the_first_call_of_a_client_joins_the_line_without_a_read() -> None:
    store = Store()
    async with ClusterLikeClient(store) as db:
        queue = AsyncQueue(db, b"queue:", nokv.Int())
        [wait] = await start_in_order([queue.get()])
        await queue.put(1)
        assert (await wait).value == 1
        assert store.requests.keys().isdisjoint({Kind.KV_SCAN, Kind.KV_LOOKUP})


@virtual
async def test_a_worker_that_polls_an_empty_queue_knows_that_it_took_nothing_in_an_outage() -> None:
    store = Store()
    async with AsyncExitStack() as stack:
        queue = await connected_queue(stack, store)
        with pytest.raises(nokv.TimeoutError):
            await queue.get(1)
        with store.losing_answers(), pytest.raises(nokv.NokvError) as raised:
            await queue.get(1)
        assert raised.value.outcome == "not_applied"
