"""An asynchronous client with more calls than can finish in time. The cluster runs on virtual time."""

import asyncio
from collections import Counter
from contextlib import suppress

import pytest

import nokv
from nokv.testing import AsyncMemoryClient
from tests.client.fakes.simulation import Simulation

KEYS = [b"%04d" % number for number in range(1000)]


@pytest.fixture
def sim():
    return Simulation()


async def write(tx, key):
    await tx.put(key, await tx.get(key, b"") + b"x")


async def in_block(db, key):
    async with db.begin() as tx:
        await write(tx, key)


CALLS = {
    "run": lambda db, key: db.run(write, key),
    "begin": in_block,
    "put": lambda db, key: db.put(key, b"x"),
    "put_many": lambda db, key: db.put_many({key: b"x"}),
}


def outcomes_of(results):
    return Counter((one.code, one.outcome) if isinstance(one, Exception) else "ok" for one in results)


@pytest.mark.slow
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_the_first_calls_finish_and_the_others_have_no_effect(sim, call):
    async def scenario():
        async with sim.client(timeout=1, txn_timeout=1, call_window=2) as db:
            await db.connect()
            sim.net.reply_s = 0.05
            results = await asyncio.gather(*(call(db, key) for key in KEYS * 3), return_exceptions=True)
            done = {key for key, result in zip(KEYS * 3, results, strict=True) if not isinstance(result, Exception)}
            assert outcomes_of(results).keys() == {"ok", ("overloaded", "not_applied")}
            sim.net.reply_s = 0.001
            assert (await db.get_many(KEYS)).keys() == done

    sim.run(scenario())


def test_a_write_whose_time_has_passed_in_a_busy_loop_is_not_sent(sim):
    async def stall():
        asyncio.get_running_loop().clock.now += 1.5

    async def scenario():
        async with sim.client(timeout=1, call_window=4) as db:
            await db.put(b"warm", b"")
            results = await asyncio.gather(*(db.put(key, b"x") for key in KEYS[:50]), stall(), return_exceptions=True)
            assert all("overloaded" in str(error) and error.outcome == "not_applied" for error in results[:-1])
            assert not await db.get_many(KEYS)

    sim.run(scenario())


@pytest.mark.parametrize("window", [0, 16])
def test_the_window_grows_for_a_distant_cluster(sim, window):
    async def scenario():
        async with sim.client(timeout=3, call_window=window) as db:
            await db.connect()
            sim.net.reply_s = 0.1
            assert await asyncio.gather(*map(db.get, KEYS)) == [None] * len(KEYS)

    sim.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("state", ["down", "stalled"])
def test_waiting_calls_outlast_an_outage(sim, state):
    async def scenario():
        async with sim.client(call_window=16) as db:
            await db.connect()
            for store in sim.cluster.stores:
                sim.net.crash(store) if state == "down" else sim.net.stalled.add(store)
            asyncio.get_running_loop().call_later(2.5, getattr(sim.net, state).clear)
            assert await asyncio.gather(*map(db.get, KEYS)) == [None] * len(KEYS)

    sim.run(scenario())


def test_calls_inside_a_begun_transaction_do_not_wait_behind_new_ones(sim):
    async def nested(tx, key):
        begun.append(key)
        await db.get(key)
        await db.run(write, b"inner" + key)
        return len(begun)

    async def scenario():
        async with db:
            await db.connect()
            assert (await asyncio.gather(*(db.run(nested, key) for key in KEYS[:200])))[0] < 20

    db, begun = sim.client(call_window=2), []
    sim.run(scenario())


def test_steady_reads_do_not_overtake_a_transaction(sim):
    async def read(db):
        while True:
            await db.get(b"a")

    async def scenario():
        async with sim.client(call_window=4) as db:
            await db.connect()
            sim.net.reply_s = 0.01
            readers = [asyncio.create_task(read(db)) for _ in range(500)]
            await asyncio.sleep(0.001)
            async with asyncio.timeout(1):
                await db.run(write, b"b")
            for task in readers:
                task.cancel()
            assert await db.get(b"b") == b"x"

    sim.run(scenario())


def test_transactions_that_wait_for_each_other_hold_no_places(sim):
    async def scenario():
        barrier = asyncio.Barrier(50)

        async def meet(tx, key):
            await tx.put(key, b"x")
            await barrier.wait()

        async with sim.client(call_window=4) as db:
            await asyncio.gather(*(db.run(meet, key) for key in KEYS[:50]))
            assert len([pair async for pair in db.scan()]) == 50

    sim.run(scenario())


def test_closing_waits_for_the_calls_in_the_queue_and_skips_cancelled_ones(sim):
    async def scenario():
        async with sim.client(call_window=4) as db:
            await db.connect()
            tasks = [asyncio.create_task(db.put(key, b"x")) for key in KEYS[:100]]
            await asyncio.sleep(0)
            tasks.pop().cancel()
        await asyncio.gather(*tasks)
        async with sim.client() as other:
            assert len(await other.get_many(KEYS)) == 99

    sim.run(scenario())


async def test_the_first_concurrent_inserts_of_a_table_share_their_preparation():
    class Operations(nokv.Hooks, Counter):
        def start(self, operation):
            self[operation] += 1

    async with AsyncMemoryClient(hooks=[operations := Operations()]) as db:
        table = nokv.AsyncTable(db, "t", nokv.Json(dict), key="id", indexes={"n": nokv.Index("n", unique=True)})
        await table.create()
        operations.clear()
        await asyncio.gather(*(table.insert({"id": number, "n": number}) for number in range(300)))

    assert operations.pop("commit") == 300 and operations.total() < 15


def now():
    return asyncio.get_running_loop().time()


async def commits_per_s(db, tasks, seconds):
    """The rate of tasks that repeat a transaction with 60 ms of CPU time."""

    async def work(tx, key):
        await write(tx, key)
        asyncio.get_running_loop().clock.now += 0.06

    async def repeat(key):
        commits = 0
        while now() < began + seconds:
            with suppress(nokv.NokvError):
                await db.run(work, key)
                commits += 1
        return commits

    began = now()
    return sum(await asyncio.gather(*map(repeat, KEYS[:tasks]))) / (now() - began)


async def burst_s(sim, db):
    """The duration of 1,000 concurrent reads, if a round trip takes 0.1 s."""
    sim.net.reply_s = 0.1
    began = now()
    await asyncio.gather(*map(db.get, KEYS))
    return now() - began


@pytest.mark.slow
@pytest.mark.parametrize("tasks", [200, 600])
def test_the_window_is_small_for_as_long_as_an_overload_lasts(sim, tasks):
    async def scenario():
        async with sim.client() as db:
            assert await commits_per_s(db, tasks, 60) > 0.7 / 0.06
            await asyncio.sleep(2)
            assert await burst_s(sim, db) < 0.25

    sim.run(scenario())


@pytest.mark.parametrize("window", [1000, 1024])
def test_an_explicit_window_applies_also_after_timeouts(sim, window):
    async def scenario():
        async with sim.client(call_window=window) as db:
            assert await commits_per_s(db, 200, 1) < 1
            await db.get_many(KEYS)
            assert await burst_s(sim, db) < 0.25

    sim.run(scenario())


@pytest.mark.parametrize("state", ["down", "stalled"])
def test_timeouts_in_an_outage_do_not_shrink_the_window(sim, state):
    async def scenario():
        async with sim.client() as db:
            await burst_s(sim, db)
            for store in sim.cluster.stores:
                sim.net.crash(store) if state == "down" else sim.net.stalled.add(store)
            assert "ok" not in outcomes_of(await asyncio.gather(*map(db.get, KEYS[:200]), return_exceptions=True))
            getattr(sim.net, state).clear()
            await db.get_many(KEYS)
            assert await burst_s(sim, db) < 0.25

    sim.run(scenario())


def test_waiting_calls_end_by_their_deadline_also_behind_calls_with_more_time(sim):
    async def duration_s(call):
        began = now()
        with suppress(nokv.TimeoutError):
            await call
        return now() - began

    async def scenario():
        async with sim.client(timeout=1, txn_timeout=30, call_window=4) as db:
            await db.connect()
            sim.net.reply_s = 0.2
            writes = asyncio.gather(*(db.run(write, key) for key in KEYS[:50]))
            assert max(await asyncio.gather(*(duration_s(db.get(key)) for key in KEYS * 5))) < 1.01
            await writes

    sim.run(scenario())


def test_calls_that_miss_tight_deadlines_do_not_shrink_the_window(sim):
    async def get_within(db, seconds):
        with nokv.deadline(seconds):
            return outcomes_of(await asyncio.gather(*map(db.get, KEYS[:200]), return_exceptions=True))

    async def scenario():
        async with sim.client() as db:
            await burst_s(sim, db)
            assert await get_within(db, 0.5) == {"ok": 200}
            assert "ok" not in await get_within(db, 0.04)
            await db.get_many(KEYS)
            assert await burst_s(sim, db) < 0.25

    sim.run(scenario())
