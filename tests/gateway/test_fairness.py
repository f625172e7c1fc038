"""No user or connection can stall the others, or use up what they share."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from random import Random
from unittest.mock import AsyncMock

import pytest
import redis.asyncio
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

import nokv
from nokv.gateway import databases, server
from nokv.gateway.databases import Cursors
from nokv.gateway.fairness import share, turns, window
from nokv.gateway.fairness.pools import Holding, Pool
from nokv.gateway.fairness.share import Demand, Resources
from nokv.gateway.fairness.turns import SLICE_S, Turns
from nokv.gateway.notes import Notes
from nokv.gateway.resp import Requests
from nokv.gateway.security.users import Users
from nokv.proto.access import Role
from nokv.testing import AsyncMemoryClient
from tests.gateway.memory_gateway import MemoryGateway, serving
from tests.gateway.security.policies import apply

ROLES = Role("batch", write=(b"",)), Role("web", write=(b"",))
HOT = Demand([b"hot"], only_reads=False)


@pytest.fixture(autouse=True)
def _others_stay_active(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(share, "ACTIVE_S", 600)


@pytest.fixture
async def users() -> Users:
    made = Users(lambda: 0.0)
    await apply(made, *ROLES)
    return made


def client(port: int, user: str) -> redis.asyncio.Redis:
    return redis.asyncio.Redis(
        host="127.0.0.1", port=port, username=user, password=f"{user}-secret", retry=Retry(NoBackoff(), 0)
    )


async def iterations() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


async def done() -> bool:
    return True


@asynccontextmanager
async def hanging(resources: Resources, demands: list[Demand], running: int) -> AsyncIterator[None]:
    """Commands of the user batch that hang during the block. Exactly `running` of them must have started."""
    started, released = asyncio.Semaphore(0), asyncio.Event()

    async def hang() -> None:
        started.release()
        await released.wait()

    async with asyncio.TaskGroup() as tasks:
        for demand in demands:
            tasks.create_task(resources.run("batch", demand, 60, hang))
        for _ in range(running):
            await started.acquire()
        yield
        assert started.locked()
        released.set()


async def test_a_user_cannot_take_all_requests_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(share, "REQUESTS_MAX", 20)
    resources = Resources(1)
    async with hanging(resources, [Demand([b"%d" % at], only_reads=False) for at in range(50)], 16):
        assert await resources.run("web", HOT, 0, done)
        assert await resources.run(
            "web", Demand([b"%d" % at for at in range(99)], only_reads=True, is_large=True), 0, done
        )
        with pytest.raises(nokv.BusyError, match="too many commands in progress"):
            await resources.run("batch", HOT, 0, done)


async def test_large_commands_of_a_user_wait_for_each_other_unless_they_are_stalled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    resources, large = Resources(1), Demand([b"%d" % at for at in range(600)], only_reads=False, is_large=True)
    await resources.run("web", HOT, 0, done)
    for stalled_s, running in ((600, 1), (0, 3)):
        monkeypatch.setattr(window, "STALLED_S", stalled_s)
        async with hanging(resources, [large] * 3, running):
            assert await resources.run("batch", HOT, 0, done)
            assert await resources.run("web", large, 0, done)


async def test_bulk_work_waits_for_small_commands_and_users_take_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns, "PAUSE_S", 600)
    scheduler, order = Turns(), []

    async def work(user: str) -> None:
        await scheduler.wait(user, SLICE_S)
        order.append(user)

    answered = asyncio.Event()
    waiting = asyncio.gather(scheduler.run_small(answered.wait), *map(work, "aaaabb"))
    await iterations()
    assert order == []
    answered.set()
    await waiting
    assert "".join(order) == "ababaa"


@pytest.mark.parametrize("line", ["PING", "GET k", "INCR k", "LPUSH k a"])
async def test_a_small_command_waits_for_no_turn_even_if_the_process_was_paused(
    line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(turns, "SLICE_S", 0)
    monkeypatch.setattr(Turns, "wait", wait := AsyncMock(return_value=0.0))
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway(line)
    wait.assert_not_called()


def test_a_pool_grants_four_fifths_of_the_rest_and_loses_nothing() -> None:
    random, pool = Random(1), Pool(1000)
    model = {Holding(pool): ("a", 0) for _ in range(12)}
    for _ in range(2000):
        holding, owner, amount = random.choice(list(model)), random.choice("abc"), random.randrange(6) * 50
        held: Counter[str] = Counter()
        for name, size in (model | {holding: (owner, amount)}).values():
            held[name] += size
        shrinks = not amount or (owner == model[holding][0] and amount <= model[holding][1])
        is_allowed = shrinks or held[owner] <= 4 * (1000 - held.total())
        assert holding.change(owner, amount) == is_allowed
        if is_allowed:
            model[holding] = owner, amount
        assert pool.free == 1000 - sum(size for _name, size in model.values())


async def test_a_user_cannot_take_all_connections(users: Users, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 10)
    async with serving(users=users) as (port, metrics), AsyncExitStack() as stack:
        *allowed, refused = [await stack.enter_async_context(client(port, "batch")) for _ in range(9)]
        for db in allowed:
            assert await db.set("a", 1)
        with pytest.raises(redis.ConnectionError, match="max number of clients"):
            await refused.get("a")
        async with client(port, "web") as web:
            assert await web.get("a") == b"1"
        assert metrics.refused == 1


@pytest.mark.parametrize(
    "data",
    [
        b"MGET a b c d\r\n",
        b"".join(b"WATCH %08000d\r\n" % number for number in range(25)),
        b"MULTI\r\n" + b"GETRANGE a 1 -1\r\n" * 4 + b"EXEC\r\n",
        b"MULTI\r\n" + b"GET a\r\n" * 2000,
        b"*9000\r\n" + b"$0\r\n\r\n" * 4000,
    ],
    ids=["values", "watched", "replies", "queued", "incomplete"],
)
async def test_a_user_cannot_take_all_memory(users: Users, data: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(share, "BUFFER_BYTES_MAX", 100_000)
    async with serving(users=users) as (port, _metrics), client(port, "web") as web:
        for key in "abcd":
            await web.set(key, b"v" * 50_000)
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"AUTH batch batch-secret\r\n" + data)
        while not (line := await reader.readuntil()).startswith(b"-"):
            pass
        assert line.startswith(b"-ERR the limit user_buffer_bytes is 80000")
        writer.write_eof()
        await reader.read()
        writer.close()
        for _ in range(5):  # memory is given back
            assert await web.mget("a", "b") == [b"v" * 50_000] * 2


async def test_the_cursors_of_one_user_do_not_displace_those_of_another(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(databases, "CURSORS_MAX", 4)
    cursors = Cursors(Random(1), Notes(AsyncMemoryClient()))
    kept = await cursors.add(b"w", "web")
    for _ in range(10):
        await cursors.add(b"b", "batch")
    assert await cursors.next_key(b"%d" % kept) == b"w"


def test_a_long_request_is_parsed_in_steps() -> None:
    requests = Requests()
    requests.feed(b"\r\n" * 19 + b"*30\r\n" + b"$1\r\na\r\n" * 30)
    for _ in range(4):
        assert requests.next(steps_max=10) is None and requests.is_interrupted
    assert requests.next(steps_max=10) == [b"a"] * 30
    assert requests.next(steps_max=10) is None and not requests.is_interrupted


async def test_reads_of_several_pages_keep_values_and_expiries() -> None:
    gateway, numbers = MemoryGateway(), range(1, 600)
    async with gateway.db:
        await gateway(*(f"SET k{at} {at} EX {at}" for at in numbers))
        assert await gateway("MGET x " + " ".join(f"k{at}" for at in numbers)) == [
            [None, *(b"%d" % at for at in numbers)]
        ]
        assert await gateway(*(f"TTL k{at}" for at in numbers)) == list(numbers)
