"""Transactions (MULTI, EXEC, WATCH) and the other state of a connection."""

import asyncio

import pytest

from nokv import NokvError
from nokv.client.hooks import Hooks
from nokv.gateway.request_timer import RequestTimer
from nokv.gateway.resp import NO_LIST, OK
from nokv.gateway.session import QUEUE_BYTES_MAX, QUEUED, TOO_LATE, Session
from nokv.testing import ManualClock
from tests.gateway.memory_gateway import MemoryGateway, answers

ABORTED = "EXECABORT Transaction discarded because of previous errors."


async def test_queued_commands_are_executed_by_exec() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        other = gateway.connect()
        assert await gateway("SET a 1", "MULTI", "INCR a") == [OK, OK, QUEUED]
        assert await gateway("GET a", session=other) == [b"1"]
        assert await gateway("GET a", "EXEC", "GET a") == [QUEUED, [2, b"2"], b"2"]
        assert await gateway("MULTI", "INCR a", "DISCARD", "GET a") == [OK, QUEUED, OK, b"2"]


async def test_exec_executes_nothing_after_an_unknown_command() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        unknown, queued, reply, value = (await gateway("MULTI", "PFCOUNT a", "INCR a", "EXEC", "GET a"))[1:]
        assert str(unknown).startswith("ERR unknown command 'PFCOUNT'")
        assert (queued, reply, value) == (QUEUED, ABORTED, None)


async def test_a_command_with_a_wrong_type_fails_alone_but_a_limit_fails_the_transaction() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        replies = await gateway("MULTI", "SET a x", "INCR a", "SET b 1", "EXEC")
        assert replies[-1] == [OK, "ERR value is not an integer or out of range", OK]
        long = "k" * 9000
        refused = await gateway("MULTI", "SET a 2", f"SET {long} 1", "EXEC")
        assert refused[-1] == "ERR the limit redis_key_bytes_max is 8200, the actual value is 9000"
        assert await gateway("MGET a b", f"SET {long[:400]} 7") == [[b"x", b"1"], OK]
        assert (await gateway("MULTI", f"GET {long[:400]}", "PING", "EXEC"))[-1] == [b"7", "PONG"]


async def test_a_select_in_a_failed_transaction_has_no_effect() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway("SET a 1", "MULTI", "SELECT 1", f"SET {'k' * 9000} 1", "EXEC")
        assert await gateway("GET a") == [b"1"]


async def test_a_counter_keeps_its_expiry_in_a_transaction() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway("SET n 1 PX 60000")
        gateway.clock.advance(10)
        assert (await gateway("MULTI", "PTTL n", "INCR n", "PTTL n", "EXEC"))[-1] == [50_000, 2, 50_000]
        assert await gateway("PTTL n") == [50_000]
        assert (await gateway("MULTI", "INCR n", "EXPIRE n 70", "TTL n", "EXEC"))[-1] == [3, 1, 70]
        assert (await gateway("MULTI", "SET new 1 EX 5", "INCR new", "EXEC", "PTTL new"))[-2:] == [[OK, 2], 5000]


async def test_many_transactions_do_not_prolong_the_life_of_a_counter() -> None:
    """Each commit is later than its snapshot. These differences must not add up."""

    class SlowCommits(Hooks):
        def start(self, operation: str) -> None:
            if operation == "commit":
                gateway.clock.advance(0.02)

    gateway = MemoryGateway(SlowCommits())
    async with gateway.db:
        end = gateway.clock() + 60
        await gateway("SET n 0 PX 60000")
        for _ in range(50):
            await gateway("MULTI", "INCR n", "INCR n", "EXEC")
        [left_ms] = await gateway("PTTL n")
        assert isinstance(left_ms, int)
        assert gateway.clock() > end - 59.5
        assert abs(gateway.clock() + left_ms / 1000 - end) <= 0.1


async def test_parallel_transactions_lose_nothing() -> None:
    gateway = MemoryGateway()
    async with gateway.db:

        async def transfer() -> None:
            session = gateway.connect()
            for _ in range(10):
                assert isinstance((await gateway("MULTI", "DECR a", "INCR z", "EXEC", session=session))[-1], list)

        await asyncio.gather(*(transfer() for _ in range(8)))
        assert await gateway("MGET a z") == [[b"-80", b"80"]]
        assert gateway.metrics.commands["incr"] == gateway.metrics.commands["exec"] == 80


async def test_transactions_are_serializable() -> None:
    """Of two transactions that each read the key that the other one writes, one finds it."""
    gateway = MemoryGateway()
    async with gateway.db:
        for _ in range(10):
            await gateway("DEL on off")
            both = (
                gateway("MULTI", "SET on 1", "GET off", "EXEC", session=gateway.connect()),
                gateway("MULTI", "SET off 1", "GET on", "EXEC", session=gateway.connect()),
            )
            found = [replies[-1][1] for replies in await asyncio.gather(*both)]  # type: ignore[index]
            assert sorted(value is None for value in found) == [False, True]


async def test_transactions_that_read_the_same_key_wait_for_each_other() -> None:
    """Each commits at its first attempt. Otherwise the last ones of many would run out of time."""
    retries: list[NokvError] = []

    class Watcher(Hooks):
        def retry(self, operation: str, attempt: int, cause: NokvError, delay_s: float, trace: str) -> None:
            if operation == "txn":
                retries.append(cause)

    gateway = MemoryGateway(Watcher())
    async with gateway.db:
        await gateway("SET busy 1", "SET other 2")
        transactions = (
            gateway("MULTI", f"GET {one}", f"GET {two}", f"SET k{at} 1", "EXEC", session=gateway.connect())
            for at, (one, two) in enumerate([("busy", "other"), ("other", "busy")] * 16)
        )
        for replies in await asyncio.gather(*transactions):
            assert replies[-1] in ([b"1", b"2", OK], [b"2", b"1", OK])
    assert not retries


async def test_the_time_for_queueing_a_block_does_not_count() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        session = Session(gateway.commands, gateway.metrics, RequestTimer(gateway.clock))
        await gateway("MULTI", session=session)
        for _ in range(3):
            await gateway("INCR n", session=session)
            gateway.clock.advance(2)
        assert await gateway("EXEC", session=session) == [[1, 2, 3]]


async def test_queued_commands_have_a_limit_in_bytes() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        large = [b"SET", b"k", b"v" * (QUEUE_BYTES_MAX // 4)]
        replies = await answers(gateway.session, [[b"MULTI"], *[large] * 4, [b"EXEC"]])
        assert replies == [OK, QUEUED, QUEUED, QUEUED, "ERR the transaction has more than 256 MiB", ABORTED]


@pytest.mark.parametrize("change", ["SET a 2", "DEL a", "EXPIRE a 100", "SET b 1"])
async def test_exec_does_nothing_if_a_watched_key_has_changed(change: str) -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway("SET a 1", "WATCH a", "WATCH b a")
        await gateway(change, session=gateway.connect())
        assert (await gateway("MULTI", "SET c 1", "EXEC"))[-1] is NO_LIST
        assert (await gateway("MULTI", "EXISTS c", "EXEC"))[-1] == [0]


@pytest.mark.parametrize("before", [None, b"1"])
async def test_exec_fails_after_the_python_client_has_changed_a_watched_key_back(before: bytes | None) -> None:
    gateway = MemoryGateway()
    async with gateway.db as db:
        if before:
            await db.put(b"a", before)
        await gateway("WATCH a")
        await db.put(b"a", b"2")
        await (db.put(b"a", before) if before else db.delete(b"a"))
        assert (await gateway("MULTI", "SET c 1", "EXEC"))[-1] is NO_LIST


@pytest.mark.parametrize("create", ["SET a 1", "RPUSH a 1"])
async def test_exec_fails_after_a_watched_key_has_expired(create: str) -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway(create, "EXPIRE a 5", "WATCH a")
        gateway.clock.advance(6)
        assert (await gateway("MULTI", "SET c 1", "EXEC"))[-1] is NO_LIST


async def test_each_watched_key_counts_changes_from_its_own_watch() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway("WATCH a", "SET b 1", "WATCH b")
        assert (await gateway("MULTI", "SET c 1", "EXEC"))[-1] == [OK]


async def test_parallel_increments_with_watch_lose_nothing() -> None:
    gateway = MemoryGateway()
    async with gateway.db:

        async def increment() -> None:
            session = gateway.connect()
            while True:
                _, value = await gateway("WATCH n", "GET n", session=session)
                number = int(value) if isinstance(value, bytes) else 0
                if (await gateway("MULTI", f"SET n {number + 1}", "EXEC", session=session))[-1] is not NO_LIST:
                    return

        await asyncio.gather(*(increment() for _ in range(10)))
        assert await gateway("GET n") == [b"10"]


async def test_requests_behind_a_slow_one_are_refused_and_not_executed() -> None:
    gateway, clock = MemoryGateway(), ManualClock()
    async with gateway.db:
        session = Session(gateway.commands, gateway.metrics, RequestTimer(clock))
        clock.advance(4)
        replies = await gateway("INCR n", "MULTI", "INCR n", "EXEC", "PING", session=session)
        assert replies == [TOO_LATE, OK, QUEUED, TOO_LATE, "PONG"]
        assert await gateway("EXISTS n") == [0]


async def test_a_disconnected_client_has_no_further_requests_executed() -> None:
    gateway, timer = MemoryGateway(), RequestTimer(lambda: 0.0)
    async with gateway.db:
        session = Session(gateway.commands, gateway.metrics, timer)
        replies = session.answer([[b"INCR", b"n"], [b"FLUSHDB"]])
        assert await anext(replies) == [1]
        session.presence.closed()
        with pytest.raises(ConnectionError):
            await anext(replies)
        assert await gateway("GET n") == [b"1"]


async def test_clients_are_listed_with_their_names() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway("CLIENT SETNAME worker", "CLIENT SETINFO LIB-NAME redis-py", "SELECT 3")
        [listed] = await gateway("CLIENT LIST")
        assert isinstance(listed, bytes)
        assert {b"name=worker", b"lib-name=redis-py", b"db=3"} <= set(listed.split())
        needed_by_redis_py_5 = b"id age idle db sub psub multi qbuf qbuf-free obl argv-mem oll omem tot-mem".split()
        assert set(needed_by_redis_py_5) <= {field.partition(b"=")[0] for field in listed.split()}


async def test_info_has_the_fields_that_clients_check() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        [everything, server] = await gateway("INFO", "INFO server")
        assert isinstance(everything, bytes) and isinstance(server, bytes)
        lines = everything.split(b"\r\n")
        assert {b"redis_version:7.0.0", b"loading:0", b"role:master", b"redis_mode:standalone"} <= set(lines)
        assert server.startswith(b"# Server\r\n") and b"role:" not in server
