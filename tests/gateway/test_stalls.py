"""After a stall, the work of a client that has closed its connection continues only if it replaces no newer write."""

import asyncio
import socket
import time

import pytest

from nokv import AsyncTxn
from nokv.gateway import tcp
from nokv.gateway.clients import presence
from nokv.gateway.clients.presence import AT_ONCE_S, Presence
from nokv.gateway.clients.stalls import Stalls
from nokv.gateway.commands import keys
from nokv.gateway.request_timer import RequestTimer
from nokv.gateway.server import DROPPED, Server
from nokv.gateway.session import Session
from tests.gateway.memory_gateway import MemoryGateway, serving

ERROR = f"-{DROPPED}\r\n".encode()


@pytest.fixture
async def gateway():
    gateway = MemoryGateway()
    async with gateway.db:
        yield gateway


def connect(gateway, left_in_stall):
    timer = RequestTimer(gateway.clock)
    return Session(gateway.commands, gateway.metrics, timer, presence=Presence(timer.quiet_s, left_in_stall))


def pause_loop(seconds):
    time.sleep(seconds)


def after_first_call(monkeypatch, name, action):
    """Run `action` once, when a method of a transaction has returned."""
    method = getattr(AsyncTxn, name)

    async def interrupted(*args):
        monkeypatch.setattr(AsyncTxn, name, method)
        result = await method(*args)
        await action()
        return result

    monkeypatch.setattr(AsyncTxn, name, interrupted)


@pytest.mark.parametrize("step", ["delete_many", "written_at"], ids=["in the stall", "during the deletion"])
@pytest.mark.parametrize(
    ("old", "new", "read", "expected"),
    [
        ("SET k 1", "SET k 1", "GET k", b"1"),
        ("PING", "SET k 1", "GET k", b"1"),
        ("RPUSH k a", "RPUSH k b", "LRANGE k 0 -1", [b"a", b"b"]),
        ("RPUSH k a", "SET k 1", "GET k", b"1"),
        ("HSET k f 1", "HSET k f 1", "HGET k f", b"1"),
        ("SETRANGE k 1100000 a", "APPEND k b", "GETRANGE k -2 -1", b"ab"),
    ],
)
async def test_a_flush_that_has_begun_deletes_all_but_newer_writes(
    gateway, monkeypatch, step, old, new, read, expected
):
    monkeypatch.setattr(keys, "FLUSHED_KEYS", 1)
    monkeypatch.setattr(keys, "CHECKED_KEYS", 4)
    await gateway("MSET a 1 x 1 y 1", "SADD s x", "SETRANGE large 1100000 a", f"SET {'n' * 500} 1", old)
    has_left = asyncio.Event()

    async def leave():
        has_left.set()

    after_first_call(monkeypatch, step, lambda: gateway(new))
    after_first_call(monkeypatch, "delete_many", leave)

    await gateway("FLUSHALL", session=connect(gateway, has_left.is_set))

    assert await gateway("KEYS *", read) == [[b"k"], expected]


async def test_a_flush_does_not_begin_after_its_client_has_left(gateway):
    await gateway("SET k new")
    with pytest.raises(ConnectionError):
        await gateway("FLUSHDB", session=connect(gateway, lambda: True))
    assert await gateway("GET k") == [b"new"]


@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        (b"GET k\r\n", b"$-1\r\n"),
        (b"SET k 1\r\n", ERROR),
        (b"GET k\r\nSET k 1\r\n", ERROR),
        (b"XGROUP CREATE k g $ MKSTREAM\r\n", ERROR),
        (b"MULTI\r\nSET k 1\r\nEXEC\r\n", ERROR),
        (b"GET k\r\n" * 300 + b"SET k 1\r\n", ERROR),
    ],
    ids=["read", "write", "pipeline", "subcommand", "transaction", "unparsed write"],
)
async def test_a_half_close_gets_the_reply_to_a_read_and_an_error_for_a_write(monkeypatch, sent, expected):
    monkeypatch.setattr(Stalls, "may_have_delayed", lambda *_: True)
    async with serving() as (port, _metrics):
        client = socket.create_connection(("127.0.0.1", port))
        client.sendall(sent)
        pause_loop(3 * AT_ONCE_S)
        client.shutdown(socket.SHUT_WR)
        reader, writer = await asyncio.open_connection(sock=client)
        assert (await reader.read()).endswith(expected)
        writer.close()

        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"EXISTS k\r\n")
        assert await reader.readline() == b":0\r\n"
        writer.close()


async def test_a_client_that_closes_as_soon_as_it_has_connected_keeps_its_writes_through_a_pause(monkeypatch):
    monkeypatch.setattr(Stalls, "may_have_delayed", lambda *_: True)
    monkeypatch.setattr(presence, "AT_ONCE_S", 0.4)  # a busy machine may delay the client and the gateway
    monkeypatch.setattr(presence, "CLOSED_S", 10)
    async with serving() as (port, _metrics):
        client = socket.create_connection(("127.0.0.1", port))
        client.sendall(b"SET k 1\r\nINCR k\r\n")
        client.shutdown(socket.SHUT_WR)
        pause_loop(0.5)
        reader, writer = await asyncio.open_connection(sock=client)
        assert await reader.read() == b"+OK\r\n:2\r\n"
        writer.close()


def test_the_times_of_connections_advance_on_linux():
    assert tcp.times_advance()


@pytest.mark.parametrize(("has_stalled", "expected"), [(True, ERROR), (False, b"+OK\r\n")], ids=["stall", "no stall"])
async def test_without_times_a_closed_connection_is_older_than_a_stall(
    sandbox, gateway, monkeypatch, has_stalled, expected
):
    monkeypatch.setattr(presence, "AT_ONCE_S", 60)
    monkeypatch.setattr(presence, "CLOSED_S", 60)
    server = Server("127.0.0.1", 0, gateway.commands, gateway.metrics)
    client = socket.create_connection(("127.0.0.1", await server.start()))
    client.sendall(b"SET k abandoned\r\n")
    client.shutdown(socket.SHUT_WR)
    if has_stalled:  # a pause of a minute ends before the gateway accepts the connection
        with monkeypatch.context() as earlier:
            earlier.setattr(server.stalls, "now", lambda now=server.stalls.now: now() - 60)
            server.stalls.ticked()
        server.stalls.ticked()

    reader, writer = await asyncio.open_connection(sock=client)
    reply = await reader.read()
    writer.close()
    await server.close()

    assert reply == expected
    assert await gateway("EXISTS k") == [int(not has_stalled)]


@pytest.mark.parametrize(
    ("open_for_s", "may_half_close", "commits"), [(0, True, True), (0, False, False), (2 * AT_ONCE_S, True, False)]
)
def test_only_a_client_that_has_never_waited_commits_after_a_long_outage(open_for_s, may_half_close, commits):
    quiet_s = 0
    client = Presence(lambda: quiet_s, lambda: True)
    client.closed(may_half_close=may_half_close, open_for_s=open_for_s)
    quiet_s = 20
    assert client.may_commit(is_late=True) is commits
