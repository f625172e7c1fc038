"""An operation reads as many records after thousands of repetitions as after a hundred, without garbage collection.

Each load is a generator that yields after every repetition, and keeps its live data constant.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from random import Random

import pytest

import nokv
from nokv import AsyncClient
from nokv.recipes import AsyncElection, AsyncLock, AsyncQueue, AsyncRegistration
from tests.gateway.memory_gateway import MemoryGateway
from tests.recipes.support import in_virtual_time
from tests.server.mvcc.backends.counting_engine import CountingEngine
from tests.server.workers.served_worker import ServedWorker

EARLY = 100
MEASURED = 64
"""Repetitions in one measurement. The range index works in batches, so single repetitions differ."""
LIVE = 10
SECOND_REGION = b"z"

Steps = AsyncGenerator[None]
Load = Callable[[list[AsyncClient], Random], Steps]


async def busy_queue(
    clients: list[AsyncClient], rng: Random, *, ttl: float = 15, across_regions: bool = False
) -> Steps:
    db = clients[0]
    queue = AsyncQueue(db, b"queue:", nokv.Int(), ttl=ttl)
    await queue.put(-1, delay=100_000)
    for number in count():
        if across_regions:
            async with db.begin() as tx:
                await tx.add(SECOND_REGION)
                await queue.put(number, tx=tx)
        else:
            await queue.put(number)
        if rng.random() < 0.5:
            assert await queue.size() == 2
        async with await queue.get() as job:
            assert job.value == number
        yield


async def polled_queue(clients: list[AsyncClient], rng: Random) -> Steps:
    queue = AsyncQueue(clients[0], b"queue:", nokv.Int())
    for number in count():
        with pytest.raises(nokv.TimeoutError):
            await queue.get(rng.choice((0, 0.01)))
        await queue.put(number)
        await (await queue.get(0)).finish()
        yield


async def idle_queue(clients: list[AsyncClient], rng: Random, *, delay: float = 0, attempts: int = 1) -> Steps:
    queues = [AsyncQueue(db, b"queue:", nokv.Int(), backoff=0.02) for db in clients]
    done = asyncio.Queue[int]()

    async def work(queue: AsyncQueue[int]) -> None:
        async for job in queue:
            with suppress(ArithmeticError):
                async with job:
                    if job.attempt < attempts:
                        raise ArithmeticError
                done.put_nowait(job.value)

    workers = [asyncio.create_task(work(queue)) for queue in (*queues, queues[0])]
    try:
        for number in count():
            await asyncio.sleep(0.005)
            await rng.choice(queues).put(number, delay=delay)
            assert await done.get() == number
            yield
    finally:
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)


async def contended_lock(clients: list[AsyncClient], rng: Random, *, ttl: float = 15) -> Steps:
    async def hold(db: AsyncClient) -> None:
        async with AsyncLock(db, b"lock", ttl=ttl):
            await asyncio.sleep(rng.uniform(0.01, 0.02))

    while True:
        await asyncio.gather(*map(hold, clients))
        yield


async def election(clients: list[AsyncClient], _rng: Random) -> Steps:
    leaders = AsyncElection(clients[2], b"leader").leaders()
    assert await anext(leaders) is None

    async def lead(db: AsyncClient, name: str) -> None:
        async with AsyncElection(db, b"leader", owner=name):
            while await anext(leaders) != name:
                pass

    for number in count():
        await asyncio.gather(lead(clients[0], f"a{number}"), lead(clients[1], f"b{number}"))
        yield


async def registrations(clients: list[AsyncClient], rng: Random, *, is_ordered: bool) -> Steps:
    members = clients[0].space(b"member:", key=nokv.Int(), value=nokv.Int())
    for number in count():
        name = number if is_ordered else rng.getrandbits(60)
        async with AsyncRegistration(members, name, 1):
            assert [key async for key, _ in members.scan()] == [name]
        yield


async def lasting_watch(clients: list[AsyncClient], rng: Random) -> Steps:
    async with clients[0].watch(prefix=b"session:") as watch:
        while True:
            key = b"session:%d" % rng.getrandbits(60)
            await clients[1].put(key, b"", ttl=60)
            await clients[1].delete(key)
            assert [(await anext(watch)).kind for _ in range(2)] == ["put", "delete"]
            yield


async def new_watches(clients: list[AsyncClient], _rng: Random) -> Steps:
    for number in count():
        key = b"session:%06d" % number
        async with clients[0].watch(prefix=b"session:") as watch:
            await clients[1].put(key, b"", ttl=0.02)
            assert [(await anext(watch)).key for _ in range(2)] == [key, key]
        yield


@dataclass
class Order:
    id: int
    state: str


async def pages(clients: list[AsyncClient], _rng: Random, *, reverse: bool) -> Steps:
    """The deleted records lie before the first page."""
    orders = nokv.AsyncTable(clients[0], "orders", nokv.Json(Order), key="id", indexes={"state": nokv.Index("state")})
    step = -1 if reverse else 1
    await orders.create()
    await orders.put_many([Order(number * step, "open") for number in range(LIVE)])
    for oldest in count(0, step):
        await orders.insert(Order(oldest + LIVE * step, "open"))
        await orders.delete(oldest)
        for query in (orders.scan(reverse=reverse), orders.find("state", "open", reverse=reverse)):
            assert (await query.page(3)).records[0].id == oldest + step
        yield


async def redis(add: str, others: list[str], clients: list[AsyncClient], rng: Random, *, live: int = LIVE) -> Steps:
    gateway = MemoryGateway(db=clients[0])
    for number in count(1):
        commands = [add, *others] if number > live else [add]
        for command in commands:
            (reply,) = await gateway(command.format(n=number, old=number - live, any=rng.getrandbits(40)))
            assert reply
            assert isinstance(reply, int | bytes | list | tuple), reply
        yield


LIST_ENDS = ["LRANGE k 0 2", "LRANGE k -3 -1"]
SET_ENDS = ["ZRANGE k 0 2", "ZREVRANGE k 0 2", "ZRANGEBYSCORE k -inf +inf LIMIT 0 3"]
STREAM_ENDS = ["XRANGE k - + COUNT 3", "XREVRANGE k + - COUNT 3"]
LOADS: dict[str, Load] = {
    "queue": busy_queue,
    "queue-short-claims": partial(busy_queue, ttl=2),
    "queue-across-regions": partial(busy_queue, across_regions=True),
    "queue-polled": polled_queue,
    "queue-waiters": idle_queue,
    "queue-delays": partial(idle_queue, delay=0.02),
    "queue-retries": partial(idle_queue, attempts=2),
    "lock": contended_lock,
    "lock-short": partial(contended_lock, ttl=2),
    "election": election,
    "registrations-ordered": partial(registrations, is_ordered=True),
    "registrations-random": partial(registrations, is_ordered=False),
    "watch-lasting": lasting_watch,
    "watch-new": new_watches,
    "pages-up": partial(pages, reverse=False),
    "pages-down": partial(pages, reverse=True),
    "list-left": partial(redis, "RPUSH k {n}", [*LIST_ENDS, "LPOP k"]),
    "list-right": partial(redis, "LPUSH k {n}", [*LIST_ENDS, "RPOP k"]),
    "list-stack": partial(redis, "RPUSH k {n}", [*LIST_ENDS, "RPOP k"]),
    "list-emptied": partial(redis, "LPUSH k {n}", [*LIST_ENDS, "RPOP k"], live=0),
    "zset-min": partial(redis, "ZADD k {n} {any}", [*SET_ENDS, "ZPOPMIN k"]),
    "zset-max": partial(redis, "ZADD k -{n} {any}", [*SET_ENDS, "ZPOPMAX k"]),
    "zset-random": partial(redis, "ZADD k {any} {n}", [*SET_ENDS, "ZREM k {old}"]),
    "zset-emptied": partial(redis, "ZADD k {n} {any}", [*SET_ENDS, "ZPOPMIN k"], live=0),
    "stream-oldest": partial(redis, "XADD k {n}-1 f v", [*STREAM_ENDS, f"XTRIM k MAXLEN {LIVE}"]),
    "stream-newest": partial(redis, "XADD k {n}-1 f v", ["XDEL k {n}-1", *STREAM_ENDS]),
}
FAST = ("queue-waiters", "queue-across-regions", "registrations-ordered", "watch-new", "pages-down", "stream-newest")


async def early_and_late_reads(load: Load, repetitions: int) -> tuple[float, float]:
    engine = CountingEngine()
    worker = ServedWorker(engine, SECOND_REGION)
    clients = [worker.client(seed) for seed in range(3)]
    reads = []
    async with clients[0], clients[1], clients[2], aclosing(load(clients, Random(1))) as steps:
        for _ in range(repetitions + MEASURED):
            engine.calls.clear()
            async with asyncio.timeout(2):
                await anext(steps)
            reads.append(engine.calls["get"] + engine.calls["seek"] + engine.calls["step"])
    return sum(reads[EARLY : EARLY + MEASURED]) / MEASURED, sum(reads[-MEASURED:]) / MEASURED


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "repetitions"),
    [*[(name, 300) for name in FAST], *[pytest.param(name, 5000, marks=pytest.mark.soak) for name in LOADS]],
)
def test_the_records_that_an_operation_reads_grow_by_at_most_half(name: str, repetitions: int) -> None:
    early, late = in_virtual_time(early_and_late_reads(LOADS[name], repetitions))
    assert 0 < late <= 1.5 * early
