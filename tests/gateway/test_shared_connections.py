"""A client may continue to send while it waits. Each of its requests keeps its own deadline. Time is virtual."""

import asyncio
from collections import deque
from unittest.mock import Mock

import pytest

import nokv
from nokv.gateway.batching.transactions import Transactions
from nokv.gateway.clients.arrivals import TOGETHER_S
from nokv.gateway.clients.stalls import Stalls
from nokv.gateway.fairness.share import Share
from nokv.gateway.progress import ClusterProgress
from nokv.gateway.request_timer import QUEUE_REQUEST_S, REQUEST_S
from nokv.gateway.resp import encode
from nokv.gateway.server import Connection, Server
from tests.client.fakes.simulation import VirtualLoop
from tests.gateway.memory_gateway import MemoryGateway

LATENCY_S = 0.2


def commands(*lines):
    return b"".join(encode(line.encode().split(), 2) for line in lines)


@pytest.fixture
def exchange(monkeypatch):
    """Sends packets during and after an outage. Returns the wait and the reply of each command."""

    async def talk(packets, *, pause_s, outage_s, only_key=None):
        now = asyncio.get_running_loop().time
        returns_s = now() + outage_s
        sent, replies = deque(), []

        def delay_s(keys):
            return max(0, returns_s - now()) if only_key is None or only_key in keys else 0

        async def execute(_self, jobs):
            [job] = jobs
            needed_s, left_s = delay_s(job.keys) + LATENCY_S, job.session.timer.left_s()
            await asyncio.sleep(min(needed_s, left_s))
            if needed_s > left_s:
                job.fail(nokv.TimeoutError("no answer " * 40))
            else:
                job.result.set_result([1] * len(job.requests))
            return []

        monkeypatch.setattr(Transactions, "execute", execute)
        monkeypatch.setattr(Stalls, "is_stalled", property(lambda _self: only_key is None and now() < returns_s))
        monkeypatch.setattr(ClusterProgress, "probe", lambda _self, keys: asyncio.sleep(delay_s(keys), result=True))
        gateway = MemoryGateway()
        connection = Connection(Server("", 0, gateway.commands, gateway.metrics), Share(gateway.resources), None)
        transport = Mock(get_extra_info=lambda _name: None, is_closing=lambda: False)
        transport.write = lambda data: replies.extend((now() - sent.popleft(), line) for line in data.splitlines())
        connection.connection_made(transport)

        for packet in packets:
            sent.extend([now()] * packet.count(b"*"))
            connection.data_received(packet)
            await asyncio.sleep(pause_s)
        await asyncio.sleep(2 * QUEUE_REQUEST_S)
        connection.connection_lost(None)
        await connection.stop()
        await gateway.db.close()
        assert not sent
        return replies

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        yield lambda packets, **options: runner.run(talk(packets, **options))


@pytest.mark.parametrize(
    ("lines", "limit_s"),
    [
        (["GET a"], REQUEST_S),
        (["GET a"] * 60, REQUEST_S),
        (["SET a 1"], REQUEST_S),
        (["GET a", "PING"], REQUEST_S),
        (["LLEN jobs"], QUEUE_REQUEST_S),
    ],
    ids=["calm", "busy", "writes", "pings", "queue"],
)
def test_each_request_waits_for_its_own_time_until_the_cluster_returns(exchange, lines, limit_s):
    replies = exchange([commands(*lines)] * int(40 * limit_s), pause_s=0.1, outage_s=3 * limit_s)

    waits = [wait_s for wait_s, reply in replies if reply.startswith(b"-")]
    assert limit_s - 0.01 < min(waits) <= max(waits) < limit_s + TOGETHER_S + 0.01
    assert len(waits) < 0.6 * len(replies)


def test_the_time_of_a_slowly_uploaded_request_begins_with_its_last_byte(exchange):
    packets = [bytes([byte]) for byte in commands("SET a 1")]
    [(_wait_s, reply)] = exchange(packets, pause_s=1, outage_s=len(packets) + 1)
    assert reply == b":1"


@pytest.mark.parametrize("only_key", [None, b"a"], ids=["cluster", "region"])
def test_a_pipeline_that_fails_during_its_upload_commits_no_later_part(exchange, only_key):
    parts = [commands("GET a") * 400] * 3 + [commands("INCR n") * 400] * 12
    replies = exchange(parts, pause_s=0.4, outage_s=6.5, only_key=only_key)
    assert all(reply.startswith(b"-TRYAGAIN") for _wait_s, reply in replies)


def test_a_client_that_only_writes_continues_after_an_outage(exchange):
    replies = exchange([commands("INCR n") * 20] * 100, pause_s=0.1, outage_s=6)
    assert {reply for _wait_s, reply in replies[20 * 65 :]} == {b":1"}


@pytest.mark.parametrize(("reads", "outage_s"), [(1, 60), (2000, 6)], ids=["one failure", "the region returns"])
def test_writes_to_other_regions_continue_after_failed_reads(exchange, reads, outage_s):
    packets = [commands("GET a") * reads] + [commands("INCR n") * 20] * 100
    replies = exchange(packets, pause_s=0.1, outage_s=outage_s, only_key=b"a")
    assert {reply for _wait_s, reply in replies[reads + 20 * 65 :]} == {b":1"}


def test_a_request_does_not_wait_beyond_its_deadline_behind_another_connection(monkeypatch):
    monkeypatch.setattr(Transactions, "execute", lambda *_: asyncio.Future())

    async def wait_s():
        now = asyncio.get_running_loop().time
        gateway = MemoryGateway()
        gateway.session.timer.limit_s = 0.5
        async with gateway.db:
            other = asyncio.create_task(gateway("GET a", session=gateway.connect()))
            await asyncio.sleep(0.1)
            began_s = now()
            [reply] = await asyncio.wait_for(gateway("GET a"), 60)
            other.cancel()
            assert reply.startswith("TRYAGAIN")
            return now() - began_s

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(wait_s()) == pytest.approx(0.5)
