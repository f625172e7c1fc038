"""Connections to the server: raw sockets to a store in memory, and a gateway process in front of real nodes."""

import asyncio
import json
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
import redis
from redis.backoff import ExponentialBackoff
from redis.exceptions import ClusterDownError, TryAgainError
from redis.retry import Retry

import nokv
from nokv.gateway import server as server_module
from nokv.gateway.security.users import Users
from nokv.testing import LocalCluster
from nokv.testing.ports import PortLease
from tests.gateway.memory_gateway import serving


async def talk(port: int, data: bytes, *, half_close: bool = False) -> bytes:
    """Send bytes. Returns everything that arrives until the server closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(data)
    if half_close:
        writer.write_eof()
    found = await asyncio.wait_for(reader.read(), 10)
    writer.close()
    return found


async def test_requests_before_a_protocol_error_are_answered() -> None:
    async with serving() as (port, metrics):
        found = await talk(port, b"SET a 1\r\nGET a\r\n*1\r\n:\r\nGET a\r\n")
        assert found == b"+OK\r\n$1\r\n1\r\n-ERR Protocol error: expected '$', got ':'\r\n"
        assert metrics.errors == 1


async def test_a_server_with_an_idle_time_closes_a_silent_connection_without_a_reply() -> None:
    async with serving(idle_s=0.05) as (port, _metrics):
        assert await talk(port, b"PING\r\n") == b"+PONG\r\n"


async def test_long_pipelines_are_answered_in_order_until_quit() -> None:
    count = 3 * server_module.PIPELINE_MAX
    async with serving() as (port, _metrics):
        lines = [f"SET k{at} {at}\r\nINCR n\r\nGET k{at}\r\n" for at in range(count)]
        found = await talk(port, "".join([*lines, "QUIT\r\nSET k0 late\r\n"]).encode())
        replies = [f"+OK\r\n:{at + 1}\r\n${len(str(at))}\r\n{at}\r\n" for at in range(count)]
        assert found.decode() == "".join([*replies, "+OK\r\n"])
        assert await talk(port, b"GET k0\r\nQUIT\r\n") == b"$1\r\n0\r\n+OK\r\n"


async def test_a_client_may_close_its_side_after_its_last_request() -> None:
    async with serving() as (port, _metrics):
        assert await talk(port, b"SET a 1\r\nINCR a\r\nGET a", half_close=True) == b"+OK\r\n:2\r\n"


async def test_a_client_may_send_a_long_pipeline_before_it_reads_a_reply() -> None:
    """If the server stopped reading while its replies wait, neither side could continue."""
    count = 2000

    def exchange(port: int) -> int:
        with socket.create_connection(("127.0.0.1", port), timeout=20) as client:
            client.sendall(
                b"SET k " + b"v" * 20_000 + b"\r\n" + (b"GET k " + b" " * 5000 + b"\r\n") * count + b"QUIT\r\n"
            )
            received = 0
            while data := client.recv(1 << 20):
                received += len(data)
            return received

    async with serving() as (port, _metrics):
        assert await asyncio.to_thread(exchange, port) == len(b"+OK\r\n") * 2 + count * (
            20_000 + len(b"$20000\r\n\r\n")
        )


@pytest.mark.parametrize("head", ["POST / HTTP/1.1\r\n", "GET / HTTP/1.1\r\nHost: 127.0.0.1:6380\r\n"])
async def test_commands_in_an_http_request_are_not_executed(head: str) -> None:
    async with serving() as (port, _metrics):
        found = await talk(port, f"{head}Content-Type: text/plain\r\n\r\nSET a 1\r\n".encode())
        assert found.endswith(b"-ERR Protocol error: this is no HTTP server\r\n")
        assert await talk(port, b"GET a\r\nQUIT\r\n") == b"$-1\r\n+OK\r\n"


async def test_hello_changes_the_protocol_from_its_reply_on() -> None:
    async with serving() as (port, _metrics):
        found = await talk(port, b"GET a\r\nHELLO 4\r\nHELLO 3\r\nGET a\r\nHELLO 2\r\nGET a\r\nQUIT\r\n")
        assert found.startswith(b"$-1\r\n-NOPROTO unsupported protocol version\r\n%7\r\n$6\r\nserver\r\n")
        assert b"\r\n_\r\n*14\r\n" in found
        assert found.endswith(b"$-1\r\n+OK\r\n")


async def test_a_connection_without_a_login_is_closed_without_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client would take the error for the reply to its next command."""
    monkeypatch.setattr(server_module, "LOGIN_S", 0.05)
    async with serving(users=Users(lambda: 0.0, always_required=True)) as (port, _metrics):
        assert await talk(port, b"RESET\r\n*1\r\n") == b"+RESET\r\n"


async def test_a_client_that_reads_no_replies_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "WRITE_S", 0.1)
    async with serving() as (port, metrics):
        _reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1)
        writer.write(b"SET k " + b"v" * 50_000 + b"\r\n" + b"GET k\r\n" * 600)
        async with asyncio.timeout(10):
            while not metrics.accepted or metrics.active:
                await asyncio.sleep(0.01)
        writer.close()


async def test_connections_above_the_limit_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "CONNECTIONS_MAX", 1)
    async with serving() as (port, metrics):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"PING\r\n")
        assert await reader.readline() == b"+PONG\r\n"
        assert await talk(port, b"") == b"-ERR max number of clients reached\r\n"
        writer.close()
        assert (metrics.accepted, metrics.refused) == (1, 1)


# ---- processes ------------------------------------------------------------------------------------------------------


class Gateway:
    """`nokv-node redis` before a cluster."""

    def __init__(self, cluster: LocalCluster, ports: tuple[int, ...]) -> None:
        self.cluster = cluster
        self.port, self._metrics_port = ports
        command = [sys.executable, "-m", "nokv.cli.node", "redis", "--url", cluster.url]
        command += ["--addr", f"127.0.0.1:{self.port}", "--metrics-addr", f"127.0.0.1:{self._metrics_port}"]
        command += ["--metrics-hosts", "gateway.example"]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        assert self.process.stdout is not None
        assert f"127.0.0.1:{self.port}" in self.process.stdout.readline()

    def page(self, path: str, host: str = "127.0.0.1") -> str:
        """What its HTTP server shows to somebody who calls it `host`."""
        port = self._metrics_port
        request = Request(f"http://127.0.0.1:{port}{path}", headers={"Host": f"{host}:{port}"})
        with urlopen(request, timeout=5) as page:
            text: str = page.read().decode()
        return text


@pytest.fixture(scope="module")
def gateway() -> Iterator[Gateway]:
    """One for all tests; it ends with 0 when it is told to."""
    lease = PortLease(2)
    with LocalCluster(nodes=3, workers=1, regions=4) as cluster:
        made = Gateway(cluster, lease.ports)
        yield made
        made.process.send_signal(signal.SIGTERM)
        assert made.process.wait(20) == 0
    lease.close()


@pytest.mark.processes
@pytest.mark.soak
def test_redis_py_and_the_sdk_see_the_same_keys(gateway: Gateway) -> None:
    with redis.Redis(port=gateway.port) as db, nokv.Client(gateway.cluster.url) as own:
        assert db.ping()
        assert db.set("hello", "world")
        assert own.get(b"hello") == b"world"
        own.put(b"n", b"41", ttl=100)
        assert (db.incr("n"), own.get(b"n")) == (42, b"42")
        assert 95 <= db.ttl("n") <= 100
        assert db.mget("hello", "none") == [b"world", None]
        assert (db.set("hello", "x", nx=True), db.delete("hello", "none"), db.exists("hello")) == (None, 1, 0)
        with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
            db.hgetall("n")
        pipe = db.pipeline(transaction=False)
        for number in range(1000):
            pipe.set(f"k{number}", number)
        assert pipe.execute() == [True] * 1000
        assert len(own.get_many(b"k%d" % number for number in range(1000))) == 1000


@pytest.mark.processes
@pytest.mark.soak
def test_counters_of_many_clients_lose_nothing(gateway: Gateway) -> None:

    def count(_number: int) -> None:
        with redis.Redis(port=gateway.port) as db:
            for _ in range(50):
                db.incr("counter")

    with ThreadPoolExecutor(32) as threads:
        list(threads.map(count, range(32)))
    with redis.Redis(port=gateway.port) as db:
        assert db.get("counter") == b"1600"


@pytest.mark.processes
@pytest.mark.soak
def test_pipelined_increments_are_applied_once_when_a_leader_dies(gateway: Gateway) -> None:
    """redis-py repeats pipelines with the settings of docs/redis.md."""
    clients, pipelines = 32, 200

    def count(_number: int) -> None:
        retry = Retry(ExponentialBackoff(cap=1, base=0.05), 20)
        errors: list[type[Exception]] = [TryAgainError, ClusterDownError]
        with redis.Redis(port=gateway.port, socket_timeout=10, retry=retry, retry_on_error=errors) as db:
            for _ in range(pipelines):
                first, second = db.pipeline().incr("pipelined").incr("pipelined").execute()
                assert second == first + 1

    cluster = gateway.cluster
    with ThreadPoolExecutor(clients) as threads, redis.Redis(port=gateway.port) as db:
        results = threads.map(count, range(clients))
        while int(db.get("pipelined") or 0) < clients * pipelines // 2:
            time.sleep(0.05)
        route = next(route for route in cluster.routes() if route.region.covers(b"pipelined"))
        leader = cluster.node(route.leader_store)
        leader.kill()
        list(results)
        assert db.get("pipelined") == b"%d" % (2 * clients * pipelines)
    leader.start()
    cluster.wait_ready()


@pytest.mark.processes
@pytest.mark.soak
def test_commands_are_counted_once(gateway: Gateway) -> None:

    def figures() -> dict[str, int]:
        found = json.loads(gateway.page("/debug/vars"))["redis"]
        return {"ping": found["commands"].get("ping", 0), **found}

    with redis.Redis(port=gateway.port) as db:
        db.ping()
        before = figures()
        for _ in range(10):
            db.ping()
        after = figures()
    assert after["ping"] - before["ping"] == after["commands_total"] - before["commands_total"] == 10
    assert after["errors_total"] == before["errors_total"]
    assert after["connections_active"] >= 1
    assert f'nokv_redis_commands_total{{command="ping"}} {after["ping"]}.0' in gateway.page("/metrics")


@pytest.mark.processes
@pytest.mark.soak
def test_the_metrics_page_accepts_only_its_own_host_names(gateway: Gateway) -> None:
    assert "nokv_redis_connections" in gateway.page("/metrics", "gateway.example")
    with pytest.raises(HTTPError) as refused:
        gateway.page("/metrics", "evil.example")
    with refused.value as answer:
        assert answer.code == 421 and b"--metrics-hosts" in answer.read()
