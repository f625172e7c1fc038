"""The gateway does not list, write or delete the keys of tables, queues and locks."""

from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

import nokv
from nokv.gateway.resp import OK
from nokv.proto.ids import ts_of
from nokv.proto.library_keys import is_library_key
from nokv.recipes import AsyncLock, AsyncQueue
from nokv.recipes.queue_layout import job_id_at, new_suffix
from tests.gateway.memory_gateway import MemoryGateway, answers

PLAIN = [
    b"_table/orders",
    b"arq:job:06a1b2c3d4e54f60a7b8c9d0e1f2a3b4",
    b"bull:job:0123456789abcdef",
    b"lock:other",
    b"mail:job:1",
    b"patient:intake:1",
]
LOCKS = [b"lock:long", b"lock:short", b"lock:" + b"x" * 390]


@dataclass
class Order:
    id: int


async def fill(db: nokv.AsyncClient) -> list[object]:
    """Write each kind of key of tables, queues and locks. Returns the objects that hold leases."""
    orders = nokv.AsyncTable(db, "orders", nokv.Json(Order), key="id")
    await orders.create()
    await orders.put_many([Order(number) for number in range(20)])

    queue = AsyncQueue(db, b"mail:", value=nokv.Json(int), ttl=2, max_attempts=2)
    for number in range(3):
        await queue.put(number, key=f"key {number}")
    await queue.put(3)
    dead, moved, claimed = [await queue.get(timeout=0) for _ in range(3)]
    await dead.fail("error")
    with suppress(RuntimeError):
        async with moved:
            raise RuntimeError
    await queue.put(4, at=datetime.now(UTC) + timedelta(days=400))
    await queue.schedule("daily", 5, cron="0 0 * * *")

    locks = [AsyncLock(db, key, ttl=2 if key == b"lock:short" else 60, auto_renew=False) for key in LOCKS]
    for lock in locks:
        await lock.acquire()
    return [claimed, *locks]


async def contents(db: nokv.AsyncClient) -> dict[bytes, bytes]:
    return {key: value async for key, value in db.scan()}


@pytest.mark.parametrize(
    "flush",
    [["FLUSHDB"], ["SELECT 1", "FLUSHALL"], ["MULTI", "GET lock:long", "GET _table/orders/", "FLUSHDB", "EXEC"]],
)
async def test_a_flush_deletes_exactly_the_keys_that_are_listed(flush: list[str]) -> None:
    gateway = MemoryGateway()
    async with gateway.db as db:
        _leases = await fill(db)
        before = await contents(db)
        assert await answers(gateway.session, [[b"SETEX", key, b"99", b"1 a"] for key in PLAIN]) == [OK] * len(PLAIN)

        assert await gateway("KEYS *", "DBSIZE") == [PLAIN, len(PLAIN)]
        await gateway(*flush)

        assert await contents(db) == before


async def test_a_scan_hides_a_lock_at_the_end_of_a_page() -> None:
    gateway = MemoryGateway()
    async with gateway.db as db:
        await db.put(b"a", b"1")
        async with AsyncLock(db, b"lock"):
            assert await gateway("SCAN 0 COUNT 1") == [[b"0", [b"a"]]]


@pytest.mark.parametrize(
    "line",
    [
        "SET @ 1",
        "MSET other 1 @ 1",
        "SET @ 1 XX",
        "DEL @",
        "GETDEL @",
        "EXPIRE @ 500",
        "RENAME @ other",
        "MOVE @ 1",
        "EVAL return(redis.call('del',ARGV[1])) 0 @",
    ],
)
async def test_commands_that_would_change_a_reserved_key_have_no_effect(line: str) -> None:
    gateway = MemoryGateway()
    async with gateway.db as db:
        _leases = await fill(db)
        before = await contents(db)

        for key in before:
            [reply] = await answers(gateway.session, [[key if word == "@" else word.encode() for word in line.split()]])
            assert "is a key of a table, queue or lock" in str(reply), key

        assert await contents(db) == before


async def test_a_refused_command_does_not_affect_its_pipeline_or_other_databases() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        first, refused, last = await gateway("INCR n", "HSET _table/t/x f 1", "INCR n")
        assert (first, str(refused)[:4], last) == (1, "ERR ", 2)
        assert await gateway("SELECT 1", "SET _table/t/x 1", "KEYS *") == [OK, OK, [b"_table/t/x"]]


async def test_the_name_of_a_released_lock_is_a_plain_key() -> None:
    gateway = MemoryGateway()
    async with gateway.db as db:
        async with AsyncLock(db, b"lock"):
            pass
        assert await gateway("SET lock 1 EX 5", "KEYS *") == [OK, [b"lock"]]


async def test_a_holder_that_has_lost_its_lock_leaves_the_next_holder_protected() -> None:
    gateway = MemoryGateway()
    async with gateway.db as db:
        first, second = (AsyncLock(db, b"lock", auto_renew=False) for _ in range(2))
        await first.acquire()
        gateway.clock.advance(16)
        await second.acquire()
        with pytest.raises(nokv.NokvError):
            await first.release()

        assert await gateway("KEYS *") == [[]]


def test_tickets_of_waiters_and_jobs_of_version_0_3_are_recognised() -> None:
    time = b"%016x" % (1_800_000_000_000 << 18)
    tickets = [b"q:idle-worker:" + time, b"q:idle-worker:" + time + b"0" * 24, b"lock\0nokv:wait:" + time]
    assert all(map(is_library_key, [*tickets, b"q:job:" + time + b"00000001abcdef12"]))


def test_the_last_digits_of_a_timestamp_are_arbitrary() -> None:
    ids = [job_id_at(ts_of(1_800_000_000_000, logical), new_suffix()) for logical in (*range(16), 2**18 - 1)]
    assert all(is_library_key(b"q:job:" + job_id) for job_id in ids)
