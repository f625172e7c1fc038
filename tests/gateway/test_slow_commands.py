"""Slow commands take effect once: their clients keep waiting, or their work is dropped when the clients give up."""

import asyncio
import socket
import struct
import time
from contextlib import asynccontextmanager
from functools import reduce

import pytest
import redis
import redis.asyncio

from nokv import AsyncTxn
from nokv.client._async.transactions.background_commits import BackgroundCommits
from nokv.gateway import server as server_module
from nokv.gateway.batching.transactions import Transactions
from nokv.gateway.clients import presence
from nokv.gateway.commands import keys
from nokv.gateway.commands.table import COMMANDS
from nokv.gateway.data.keyspace import Keyspace
from nokv.gateway.data.listing import PAGE_KEYS
from nokv.gateway.fairness.turns import TimeSlice
from nokv.gateway.request_timer import REQUEST_S
from nokv.gateway.resp import OK, Requests
from tests.gateway.memory_gateway import MemoryGateway, serving

TIMEOUT_S = 1.2
"""A busy machine must get this long to send a sign of life. Twice this time must stay below REQUEST_S."""


class Gate:
    """Stops the calls of a function after its work, until `opened` is set."""

    def __init__(self):
        self.reached, self.opened = asyncio.Event(), asyncio.Event()

    def behind(self, function):
        async def gated(*args, **kwargs):
            result = await function(*args, **kwargs)
            self.reached.set()
            await self.opened.wait()
            return result

        return gated


@pytest.fixture
def gate(monkeypatch):
    """The gate of RPUSH."""
    gate, push = Gate(), COMMANDS[b"RPUSH"]
    monkeypatch.setitem(COMMANDS, b"RPUSH", push._replace(run=gate.behind(push.run)))
    return gate


@asynccontextmanager
async def slow(gate):
    """A server whose gate stays shut for longer than TIMEOUT_S. It must get only one connection."""
    async with serving() as (port, metrics):
        asyncio.get_running_loop().call_later(2 * TIMEOUT_S, gate.opened.set)
        yield port
        assert metrics.accepted == 1


@pytest.mark.parametrize(
    "call",
    [
        lambda db: db.rpush("q", "a"),
        lambda db: db.eval("return redis.call('RPUSH', 'q', 'a')", 0),
        lambda db: db.pipeline().rpush("q", "a").execute()[0],
        lambda db: db.pipeline(transaction=False).ping().rpush("q", "a").execute()[1],
    ],
    ids=["command", "script", "transaction", "pipeline"],
)
async def test_redis_py_waits_for_a_command_that_takes_longer_than_its_timeout(gate, call):
    async with slow(gate) as port:
        with redis.Redis(port=port, socket_timeout=TIMEOUT_S) as db:
            assert await asyncio.to_thread(lambda: (call(db), db.llen("q"))) == (1, 1)


@pytest.fixture
def outage(monkeypatch):
    """A gate before all transactions."""
    gate, execute = Gate(), Transactions.execute

    async def late(*args, **kwargs):
        await gate.opened.wait()
        return await execute(*args, **kwargs)

    monkeypatch.setattr(Transactions, "execute", late)
    return gate


@pytest.mark.parametrize(
    "call",
    [
        lambda db: db.get("k"),
        lambda db: db.hget("h", "f"),
        lambda db: db.set("k", "v", ex=60),
        lambda db: db.pipeline(transaction=False).get("k").hget("h", "f").execute(),
        lambda db: reduce(lambda pipeline, key: pipeline.get(key), range(1, 300), db.pipeline()).execute(),
    ],
    ids=["GET", "HGET", "SET", "pipeline", "transaction"],
)
async def test_redis_py_keeps_its_timeout_if_a_repetition_is_harmless_even_after_an_earlier_write(outage, call):
    async with serving() as (port, _metrics):
        with redis.Redis(port=port, socket_timeout=TIMEOUT_S, retry=None) as db:
            outage.opened.set()
            await asyncio.to_thread(db.incr, "n")
            outage.opened.clear()
            asyncio.get_running_loop().call_later(2 * TIMEOUT_S, outage.opened.set)

            with pytest.raises(redis.TimeoutError):
                await asyncio.to_thread(call, db)
            outage.opened.set()


@pytest.mark.parametrize(
    ("call", "reply"),
    [
        (lambda db: db.set("k", "v", nx=True), True),
        (lambda db: db.publish("news", "v"), 0),
        (lambda db: db.pipeline().get("k").set("k", "v").execute(), [None, True]),
    ],
    ids=["SET NX", "PUBLISH", "GET and SET"],
)
async def test_redis_py_waits_if_a_repetition_would_have_another_result(outage, call, reply):
    async with slow(outage) as port:
        with redis.Redis(port=port, socket_timeout=TIMEOUT_S) as db:
            assert await asyncio.to_thread(call, db) == reply


async def test_redis_py_waits_for_a_plain_set_that_depends_on_a_watched_key(outage):
    async with serving() as (port, metrics):
        with redis.Redis(port=port, socket_timeout=TIMEOUT_S) as db, db.pipeline() as pipeline:
            outage.opened.set()
            await asyncio.to_thread(pipeline.watch, "n")
            pipeline.multi()
            outage.opened.clear()
            asyncio.get_running_loop().call_later(2 * TIMEOUT_S, outage.opened.set)

            assert await asyncio.to_thread(pipeline.set("n", 1).execute) == [True]
        assert metrics.accepted == 1


async def test_redis_py_waits_for_a_read_behind_the_answered_write_of_its_pipeline(monkeypatch):
    gate, length = Gate(), COMMANDS[b"LLEN"]
    monkeypatch.setitem(COMMANDS, b"LLEN", length._replace(run=gate.behind(length.run)))
    monkeypatch.setattr(server_module, "PIPELINE_MAX", 1)
    async with slow(gate) as port:
        with redis.Redis(port=port, socket_timeout=TIMEOUT_S) as db:
            assert await asyncio.to_thread(db.pipeline(transaction=False).rpush("q", "a").llen("q").execute) == [1, 1]


async def test_redis_py_waits_for_a_large_read_that_has_made_progress(monkeypatch):
    gate = Gate()
    steps = 8  # on a busy machine, thousands of keys would use up the client's timeout before the gate
    monkeypatch.setattr("nokv.gateway.data.keyspace.PROGRESS_STEPS", steps)
    monkeypatch.setattr(Keyspace, "load", gate.behind(Keyspace.load))
    async with slow(gate) as port:
        with redis.Redis(port=port, socket_timeout=TIMEOUT_S) as db:
            assert await asyncio.to_thread(db.exists, *range(steps)) == 0


async def test_redis_py_waits_for_a_listing_of_keys_that_has_made_progress(monkeypatch):
    gate, stored_names = Gate(), keys.stored_names

    async def slow_names(*arguments):
        async for found in stored_names(*arguments):
            yield found
            await gate.opened.wait()

    monkeypatch.setattr(keys, "stored_names", slow_names)
    monkeypatch.setattr(TimeSlice, "is_over", True)
    async with slow(gate) as port:
        with redis.Redis(port=port, socket_timeout=TIMEOUT_S) as db:
            assert await asyncio.to_thread(lambda: db.set("k", "v") and db.keys()) == [b"k"]


@pytest.mark.parametrize("protocol", [2, 3])
async def test_a_client_that_limits_the_time_of_each_reply_waits_for_a_long_transaction(gate, protocol):
    async with slow(gate) as port, redis.asyncio.Redis(port=port, socket_timeout=TIMEOUT_S, protocol=protocol) as db:
        pipeline = db.pipeline()
        for _ in range(300):
            pipeline.rpush("q", "a")
        assert await pipeline.execute() == list(range(1, 301))


async def test_a_client_that_waits_for_each_queued_gets_it():
    async with serving() as (port, _metrics):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        for sent, expected in (
            (b"MULTI\r\n", b"+OK\r\n"),
            (b"INCR n\r\n", b"+QUEUED\r\n"),
            (b"INCR n\r\nEX", b"+QUEUED\r\n"),
        ):
            writer.write(sent)
            assert await reader.readline() == expected
        writer.close()


async def test_a_blocked_command_times_out_as_with_redis():
    async with serving() as (port, _metrics):
        with redis.Redis(port=port, socket_timeout=TIMEOUT_S, retry=None) as db, pytest.raises(redis.TimeoutError):
            await asyncio.to_thread(db.blpop, "q", 10)


async def test_a_client_that_has_closed_only_its_side_gets_the_reply_to_a_slow_command(gate):
    async with slow(gate) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"RPUSH q a\r\n")
        writer.write_eof()
        assert await reader.read() == b":1\r\n"
        writer.close()


@pytest.mark.parametrize(
    ("library", "finishes_abandoned", "length"),
    [("redis-py", False, 0), ("redis-py", True, 1), ("script", False, 1)],
    ids=["given up", "given up with the option", "sent without waiting"],
)
async def test_the_running_command_of_a_lost_connection_is_dropped_only_if_its_client_gave_up(
    gate, monkeypatch, library, finishes_abandoned, length
):
    monkeypatch.setattr(presence, "CLOSED_S", 60)
    async with serving(finishes_abandoned=finishes_abandoned) as (port, metrics):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(f"CLIENT SETINFO LIB-NAME {library}\r\n".encode())
        await reader.readline()
        writer.write(b"RPUSH q a\r\n")
        await gate.reached.wait()

        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.close()
        async with redis.asyncio.Redis(port=port) as db:
            await db.ping()
            gate.opened.set()
            while metrics.active > 1:
                await db.ping()

            assert await db.llen("q") == length


async def test_a_pipeline_is_read_completely_while_its_client_reads_no_replies(monkeypatch):
    monkeypatch.setattr(server_module, "READ_AHEAD_BYTES", 1 << 20)
    async with serving() as (port, metrics):
        with redis.Redis(port=port) as db:
            pipeline = db.pipeline(transaction=False).incr("n")
            for _ in range(300):
                pipeline.echo(b"x" * 100_000)
            assert (await asyncio.to_thread(pipeline.execute))[0] == 1
        assert metrics.accepted == 1


@pytest.mark.slow
@pytest.mark.parametrize(("transaction", "count"), [(False, b"1"), (True, None)])
async def test_an_oversized_value_gets_an_error_on_a_connection_that_stays_open(transaction, count):
    async with serving() as (port, metrics):
        with redis.Redis(port=port) as db:
            pipeline = db.pipeline(transaction=transaction).incr("n").set("report", bytes(17 << 20))
            with pytest.raises(redis.ResponseError, match="bytes in an argument exceed the limit of 16777216"):
                await asyncio.to_thread(pipeline.execute)
            assert await asyncio.to_thread(db.mget, "n", "report") == [count, None]
        assert metrics.accepted == 1


async def test_a_client_that_gives_up_leaves_a_shared_transaction_to_the_identical_command_of_another(monkeypatch):
    gateway, gate = MemoryGateway(), Gate()
    monkeypatch.setattr(Keyspace, "write", gate.behind(Keyspace.write))
    async with gateway.db:
        sessions = gateway.connect(), gateway.connect()
        abandoned, other = (asyncio.create_task(gateway("RPUSH q a", session=session)) for session in sessions)
        await gate.reached.wait()

        sessions[0].presence.closed()
        gate.opened.set()

        with pytest.raises(ConnectionError):
            await abandoned
        assert await other + await gateway("LLEN q") == [1, 1]


@pytest.mark.pure_python
async def test_a_large_command_gets_its_reply_before_its_locks_are_removed(monkeypatch):
    gateway, gate, clean_up_now = MemoryGateway(), Gate(), BackgroundCommits.clean_up_now

    async def late(*arguments):
        gate.reached.set()
        await gate.opened.wait()
        await clean_up_now(*arguments)

    monkeypatch.setattr(BackgroundCommits, "clean_up_now", late)
    async with gateway.db:
        count = (await gateway.db.current_limits()).txn_keys_max + 1

        replies = await asyncio.wait_for(gateway("RPUSH q" + " a" * count), 20)

        assert replies == [count] and gate.reached.is_set()
        gate.opened.set()
        assert await gateway("RPUSH q b", "LINDEX q -2") == [count + 1, b"a"]


async def test_a_flush_ends_without_its_client_and_before_its_repetition(monkeypatch):
    gateway, gate = MemoryGateway(), Gate()
    monkeypatch.setattr(keys, "FLUSHED_KEYS", 2)
    async with gateway.db:
        await gateway("MSET a 1 b 2 c 3", "SADD d x", "SADD e x", "SET f 4")
        delete_many, session = AsyncTxn.delete_many, gateway.connect()
        monkeypatch.setattr(AsyncTxn, "delete_many", gate.behind(delete_many))
        abandoned = asyncio.create_task(gateway("FLUSHDB", session=session))
        await gate.reached.wait()
        monkeypatch.setattr(AsyncTxn, "delete_many", delete_many)

        session.presence.closed()
        repeated = asyncio.create_task(gateway("FLUSHDB", "SET f new"))
        assert not (await asyncio.wait([repeated], timeout=0.1))[0]
        gate.opened.set()

        assert await abandoned + await repeated + await gateway("KEYS *") == [OK, OK, OK, [b"f"]]


@pytest.mark.parametrize("command", ["DBSIZE", "KEYS *", "SCAN 0"])
async def test_a_listing_ends_with_its_client_among_the_elements_of_deleted_collections(monkeypatch, command):
    gateway = MemoryGateway()
    monkeypatch.setattr(TimeSlice, "is_over", True)
    async with gateway.db:
        for name in "ab":
            await gateway(f"RPUSH {name}" + " x" * PAGE_KEYS)
        await gateway("DEL a b")
        # The client leaves at the first progress, which is also the condition for signs of life.
        monkeypatch.setattr(gateway.session.timer, "prolong", lambda _extra_s: gateway.session.presence.closed())

        with pytest.raises(ConnectionError):
            await gateway(command)


@pytest.mark.soak
async def test_a_command_whose_parsing_outlasts_the_time_limit_is_executed(monkeypatch):
    parts = 32
    parse = Requests.next

    def parse_slowly(requests, **options):
        time.sleep((REQUEST_S + 1) / parts)
        return parse(requests, **options)

    monkeypatch.setattr(Requests, "next", parse_slowly)
    values = ["x"] * parts * server_module.STEPS
    async with serving() as (port, metrics):
        with redis.Redis(port=port, socket_timeout=REQUEST_S) as db:
            assert await asyncio.to_thread(db.rpush, "q", *values) == len(values)
        assert metrics.accepted == 1
