"""Calls whose result a program may not expect."""

import asyncio
import contextvars
import math
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import is_dataclass, make_dataclass
from typing import Any

import msgspec
import pytest

import nokv
from nokv.recipes import Lock, Queue
from nokv.testing import AsyncMemoryClient, MemoryClient


@pytest.mark.parametrize("expire_ms", [0, int(time.time()) + 3600], ids=["never", "seconds"])
def test_put_until_refuses_a_time_in_1970(expire_ms: int) -> None:
    with MemoryClient() as db, db.begin() as tx, pytest.raises(nokv.UsageError, match="a time in 1970"):
        tx.put_until(b"a", b"v", expire_ms)


async def test_a_task_has_the_deadline_of_a_block_only_until_the_block_ends() -> None:
    async def read(go: asyncio.Event) -> bytes | None:
        await go.wait()
        return await db.get(b"a")

    async with AsyncMemoryClient() as db:
        await db.put(b"a", b"v")
        inside, after = asyncio.Event(), asyncio.Event()
        with nokv.deadline(0):
            with nokv.deadline(60):
                early, late = asyncio.create_task(read(inside)), asyncio.create_task(read(after))
            inside.set()
            with pytest.raises(nokv.TimeoutError):
                await early
        after.set()
        assert await late == b"v"


def test_a_generator_may_leave_a_deadline_in_another_context() -> None:
    def lines():
        with nokv.deadline(60):
            yield 1

    steps = lines()
    assert [contextvars.copy_context().run(next, steps, None) for _ in range(2)] == [1, None]


@pytest.mark.parametrize("kind", [dict, dict[str, Any], make_dataclass("Event", [("data", dict)])])
@pytest.mark.parametrize(
    ("data", "text"),
    [
        ({"a": [math.inf]}, "is inf"),
        ({"a": (math.nan, None)}, "is nan"),
        ({"a": {1: 1, "1": 2}}, "two keys"),
        ({"a": {"b": b"x"}}, "is bytes"),
        ({"a": {bytes(1)}}, "is bytes"),
        ({"a": {b"key": 1}}, "is bytes"),
    ],
)
def test_json_refuses_a_loss_in_a_part_without_a_type(kind, data, text) -> None:
    value = kind(data) if is_dataclass(kind) else data
    with pytest.raises(nokv.CodecError, match=text):
        nokv.Json(kind).encode(value)
    assert nokv.Msgpack(kind).encode(value)


def test_json_accepts_declared_bytes_beside_a_part_without_a_type() -> None:
    kind = make_dataclass("Upload", [("digest", bytes), ("data", dict)])
    codec = nokv.Json(kind)
    assert codec.decode(codec.encode(kind(b"x", {"size": (1, 2)}))) == kind(b"x", {"size": [1, 2]})
    with pytest.raises(nokv.CodecError, match="is bytes"):
        codec.encode(kind(b"x", {"copy": b"x"}))


@pytest.mark.parametrize("text", [b'{ "a": 1 }', b"1.500", rb'"\u0041"'])
def test_json_accepts_raw_text_that_has_a_shorter_form(text) -> None:
    assert nokv.Json(dict).encode({"a": msgspec.Raw(text)}) == b'{"a":%s}' % text


def test_json_accepts_none_or_converted_keys() -> None:
    assert nokv.Json(dict).encode({1: None, 2: (1.5, "null")}) == b'{"1":null,"2":[1.5,"null"]}'


def test_the_clock_keeps_its_fixed_beginning(nokv_clock) -> None:
    assert nokv_clock() == 1_800_000_000


def test_a_program_computes_an_expiry_from_the_time_beside_the_clock(nokv_memory, nokv_time) -> None:
    nokv_memory.run(lambda tx: tx.put_until(b"a", b"v", int(1000 * (time.time() + 600))))
    nokv_time.advance(500)
    assert nokv_memory.exists(b"a")
    nokv_time.advance(200)
    assert not nokv_memory.exists(b"a")


def test_the_time_follows_the_clock_on_request(nokv_memory, nokv_time) -> None:
    nokv_time.advance(86_400)
    nokv_memory.run(lambda tx: tx.put_until(b"a", b"v", time.time_ns() // 10**6 + 60_000))
    nokv_time.advance(59)
    assert nokv_memory.exists(b"a") and time.time() == nokv_time()
    nokv_time.advance(1)
    assert not nokv_memory.exists(b"a")


def in_turn(steps):
    """Take each item as Starlette does: in any thread, with a copy of the request's context."""
    while True:
        with ThreadPoolExecutor(1) as pool:
            if (item := pool.submit(contextvars.copy_context().run, next, steps, None).result()) is None:
                return
        yield item


def test_every_object_of_a_blocking_client_may_change_its_thread_between_calls(nokv_memory) -> None:
    db, codec = nokv_memory, nokv.Json(dict)
    table = nokv.Table(db, "t", codec, key="id", indexes={"n": nokv.Index("n")})
    space, queue = db.space(b"s:", key=nokv.Int(), value=codec), Queue(db, b"q:", codec)
    table.create()
    table.put_many({"id": number, "n": 1} for number in range(40))
    space.put_many({key: {} for key in range(3)})
    queue.put_many([{}] * 3)

    def response():
        with db.snapshot() as snapshot:
            yield "snapshot"
            yield from ("record" for _ in table.on(snapshot).scan())
        yield from ("found" for _ in table.find("n", 1))
        yield from ("pair" for _ in space.scan(page=1))
        with Lock(db, b"lock") as lock, queue.get() as job, table.watch() as changes:
            yield "held"
            for attempt in db.attempts():
                with attempt as tx:
                    yield "attempt"
                    lock.guard(tx)
                    job.finish(tx)
                    for record in table.on(tx).find("n", 1):
                        table.on(tx).put(record | {"n": 2})
                        yield "moved"
                    tx.commit()
            yield from (next(changes).kind for _ in range(2))
        with queue.get_many(5) as jobs:
            for job in jobs:
                with job:
                    yield "job"

    counts = {"snapshot": 1, "record": 40, "found": 40, "pair": 3, "held": 1, "attempt": 1, "moved": 40}
    assert Counter(in_turn(response())) == counts | {"put": 2, "job": 2}
    assert (queue.size(), Lock(db, b"lock").holder(), table.find("n", 2).count()) == (0, None, 40)


def test_requests_in_one_thread_of_a_pool_wait_for_each_other_at_a_shared_lock(nokv_memory) -> None:
    lock, first, second = Lock(nokv_memory, b"lock"), contextvars.Context(), contextvars.Context()
    assert first.run(lock.acquire)
    assert not second.run(lock.acquire, timeout=0)
    with pytest.raises(nokv.UsageError, match="already holds"):
        first.run(lock.acquire)
    contextvars.Context().run(lock.release)
    assert second.run(lock.acquire, timeout=0)
    lock.release()


def test_a_lookup_continues_in_the_next_event_loop() -> None:
    table = nokv.AsyncTable(db := AsyncMemoryClient(), "t", nokv.Json(dict), key="id")

    async def begin():
        await table.create()
        await table.put_many({"id": number} for number in range(100))
        await anext(records)

    async def rest():
        async with db:
            return [record["id"] async for record in records]

    records = aiter(table.scan())
    asyncio.run(begin())
    assert asyncio.run(rest()) == list(range(1, 100))
