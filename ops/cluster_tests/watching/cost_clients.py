"""The clients of `watch-cost`. Each function runs in its own process, whose CPU time is measured separately.

Times are seconds of the monotonic clock, which all processes of a machine share.
"""

import asyncio
import time
import tracemalloc
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from multiprocessing.synchronize import Barrier
from random import Random
from typing import Any, Final, NamedTuple

import uvloop

import nokv
from nokv.testing.lost_writes.writers import key_of

KEYS: Final = tuple(map(key_of, range(10_000)))
NAME_BYTES: Final = 16
"""A value begins with a name that no other put has."""
FILLER: Final = bytes(100 - NAME_BYTES)
CATCH_UP_S: Final = 30.0
"""How long a watcher may need for the last changes."""
START_S: Final = 120.0
LARGE_BYTES: Final = 16 << 10
HOT_KEY: Final = b"watched"


class Period(NamedTuple):
    """Clients run until `end_s`, and are measured from `begin_s` on."""

    url: str
    begin_s: float
    end_s: float


class Times(NamedTuple):
    """When a client has learned of each put, by the name in its value, and the client's CPU time."""

    at_s: dict[bytes, float]
    cpu_s: float


def wait_for_others(barrier: Barrier) -> None:
    """Wait until all processes have started."""
    barrier.wait(START_S)


def in_loop[R](work: Callable[..., Coroutine[Any, Any, R]], *arguments: object) -> R:
    """Run one of the functions below."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(work(*arguments))


async def _cpu_time(period: Period) -> float:
    await asyncio.sleep(period.begin_s - time.monotonic())
    before = time.process_time()
    await asyncio.sleep(period.end_s - time.monotonic())
    return time.process_time() - before


async def write(period: Period, numbers: range, writers: int) -> Times:
    """Run the writers with these numbers. Returns the puts that were begun and acknowledged in the period.

    Each of the `writers` has its own keys, because a client combines concurrent puts of one key into one change.
    """
    random = Random()
    acknowledged: dict[bytes, float] = {}

    async def writer(db: nokv.AsyncClient, keys: tuple[bytes, ...]) -> None:
        while (began := time.monotonic()) < period.end_s:
            name = random.randbytes(NAME_BYTES)
            await db.put(random.choice(keys), name + FILLER)
            if began >= period.begin_s:
                acknowledged[name] = time.monotonic()

    async with nokv.AsyncClient(period.url) as db, asyncio.TaskGroup() as tasks:
        measured = tasks.create_task(_cpu_time(period))
        for number in numbers:
            tasks.create_task(writer(db, KEYS[number::writers]))
    return Times(acknowledged, measured.result())


async def watch(period: Period, since: int, stalled: int) -> Times:
    """Watch all keys until HOT_KEY is written, beside `stalled` watches that read one change and no more."""
    arrived: dict[bytes, float] = {}
    async with nokv.AsyncClient(period.url) as db, AsyncExitStack() as others, db.watch(since=since) as changes:
        measured = asyncio.create_task(_cpu_time(period))
        async with asyncio.timeout(period.end_s + CATCH_UP_S - time.monotonic()):
            stopping = [db.watch(since=since) for _ in range(stalled)]
            for other in stopping:
                others.callback(other.close)
            await asyncio.gather(*map(anext, stopping))
            async for change in changes:
                if change.key == HOT_KEY:
                    break
                arrived[(change.value or b"")[:NAME_BYTES]] = time.monotonic()
        return Times(arrived, await measured)


async def reach_all(url: str, watchers: int, clients: int, changes: int) -> list[float]:
    """For each of several puts of one key, the time from its beginning until the last watcher has it."""
    async with AsyncExitStack() as stack:
        writer = await stack.enter_async_context(nokv.AsyncClient(url))
        dbs = [await stack.enter_async_context(nokv.AsyncClient(url)) for _ in range(clients)]
        watches = [await stack.enter_async_context(dbs[at % clients].watch(HOT_KEY)) for at in range(watchers)]
        times_s = []
        for number in range(changes + 1):
            waiting = asyncio.gather(*(anext(changes) for changes in watches))
            await asyncio.sleep(0.2 + clients / 1000)  # the requests that wait reach the leader
            began = time.monotonic()
            await writer.put(HOT_KEY, b"%d" % number)
            arrived = await asyncio.wait_for(waiting, CATCH_UP_S)
            times_s.append(time.monotonic() - began)
            assert {change.value for change in arrived} == {b"%d" % number}
    return times_s[1:]  # the first change also opens connections


async def kept_bytes(url: str, stalled: int, written_bytes: int) -> int:
    """The memory that a client keeps for watches that have stopped reading, each at another time, while one goes on."""
    async with nokv.AsyncClient(url) as db, AsyncExitStack() as stack:
        reading = await stack.enter_async_context(db.watch())
        steps = max(1, stalled)
        each = max(1, written_bytes // LARGE_BYTES // steps)
        tracemalloc.start()
        for step in range(steps):
            stopping = await stack.enter_async_context(db.watch())
            await asyncio.gather(*(db.put(key_of(step * each + at), bytes(LARGE_BYTES)) for at in range(each)))
            with nokv.deadline(CATCH_UP_S):
                for _ in range(each):
                    await anext(reading)
                await anext(stopping)
        kept, _peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    return kept
