"""The replies of the HTTP server as values, and the server with real connections: limits, security,
read-only access."""

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import psutil
import pytest
from prometheus_client.parser import text_string_to_metric_families

import nokv.status
from nokv.config import NodeConfig
from nokv.proto.control import STATUS_FRESH_MS
from nokv.proto.vitals import STATUS_STALE_MS
from nokv.status.server import http
from nokv.status.server.api import LOOP_HANGS_MS, Api, Response
from nokv.status.server.http import HttpServer
from nokv.testing.ports import PortLease
from tests.server.status.node_maker import api_at, supervisor_status, update

PATHS = ("status", "workers", "regions", "nodes", "txns", "events", "heat", "config")


# ---- answers ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", PATHS)
def test_every_document_has_a_schema(name: str) -> None:
    response = api_at().get(f"/api/v1/{name}")
    assert response.status == 200
    assert json.loads(response.body)["schema"] == f"nokv.{name}.v1"


@pytest.mark.parametrize("name", ["status", "workers", "regions", "nodes", "txns"])
def test_before_the_first_sample_the_api_is_unavailable(name: str) -> None:
    assert Api({}).get(f"/api/v1/{name}").status == 503
    assert Api({}).get("/metrics").status == 503
    assert Api({}).get("/livez").status == 200
    assert Api({}).get("/readyz").status == 503


def test_unknown_paths_are_not_found() -> None:
    for path in ("/nothing", "/api/v1/", "/web/index.html", "/../records.py", "/%2e%2e/records.py", "//etc/passwd"):
        assert api_at().get(path).status == 404


def test_the_api_returns_the_effective_configuration() -> None:
    config = json.loads(api_at().get("/api/v1/config").body)["config"]
    assert config["raft"]["tick_ms"] == NodeConfig().raft.tick_ms


def test_livez_fails_if_the_loop_of_the_manifest_hangs() -> None:
    assert api_at(drawn_ms=10_000 + 1 - LOOP_HANGS_MS).get("/livez").status == 200
    assert api_at(20_000, drawn_ms=20_000 - LOOP_HANGS_MS).get("/livez").status == 503


def test_livez_does_not_depend_on_a_quorum() -> None:
    assert api_at(leaders={1: 0, 2: 0}, control_leader=0).get("/livez").status == 200


@pytest.mark.parametrize(
    ("drawing", "fault"),
    [
        ({"draining": True}, "the node drains"),
        ({"states": ("up", "down")}, "workers 1 are not up"),
        ({"control_leader": 0}, "no leader of group 0 is known"),
    ],
)
def test_readyz_says_what_is_missing(drawing: dict[str, object], fault: str) -> None:
    assert api_at().get("/readyz").status == 200
    response = api_at(**drawing).get("/readyz", "verbose")
    assert response.status == 503
    assert fault in response.body.decode()


def test_an_update_has_the_history_after_its_cursor_or_all_of_it() -> None:
    api = api_at()
    first = json.loads(api.get("/api/v1/update").body)
    api.heat.add(2, api.sample.cluster.routes, [], [])
    api.series.add(api.sample.view)

    def update(cursor: str) -> tuple[bool, list[int], int, int]:
        found = json.loads(api.get("/api/v1/update", f"after={cursor}").body)
        return (
            found["continues"],
            [one["wall_ms"] for one in found["columns"]],
            len(found["points"]),
            len(found["rows"]),
        )

    assert update(first["cursor"]) == (True, [2], 1, 0)
    assert update(json.loads(api_at().get("/api/v1/update").body)["cursor"]) == (False, [1, 2], 2, 1)
    assert update(first["cursor"] + "x") == (False, [1, 2], 2, 1)


def test_a_page_gets_no_update_from_a_manifest_that_hangs() -> None:
    response = api_at(drawn_ms=10_000 - STATUS_FRESH_MS).get("/api/v1/update")

    assert (response.status, b"silent" in response.body) == (503, True)


def test_readyz_fails_without_a_router_or_a_working_loop() -> None:
    assert api_at(drawn_ms=10_000 - STATUS_FRESH_MS).get("/readyz").status == 503
    api = api_at()
    assert api.sample is not None
    update(api.sample.monitor, 10_100, supervisor_status(10_100, "router"))
    assert b"the router is down" in api.get("/readyz").body


def test_a_node_with_a_full_disk_is_ready() -> None:
    assert api_at(states=("disk_full", "up")).get("/readyz").status == 200
    assert b"[+] disk: full" in api_at(states=("disk_full", "up")).get("/readyz", "verbose").body
    assert b"[+] disk: ok" in api_at().get("/readyz", "verbose").body


def test_a_node_is_ready_in_a_degraded_cluster_and_shows_its_problems() -> None:
    response = api_at(states=("disk_full", "up")).get("/readyz", "verbose")
    assert response.status == 200
    *_checks, ready, cluster, problem, remedy = response.body.decode().splitlines()
    assert (ready, cluster.split("  ")[0]) == ("ready", "cluster: DEGRADED")
    assert (problem, remedy.split(":")[0]) == ("problem: the disk of node 1 is full", "  remedy")


def test_metrics_can_be_parsed_and_show_a_stalled_worker() -> None:
    api = api_at()
    assert api.sample is not None
    families = {family.name: family for family in text_string_to_metric_families(api.get("/metrics").body.decode())}
    assert {sample.value for sample in families["nokv_process_up"].samples} == {1.0}
    late = 10_000 + STATUS_STALE_MS
    update(api.sample.monitor, late, supervisor_status(late, "worker 1", restarts=1))
    families = {family.name: family for family in text_string_to_metric_families(api.get("/metrics").body.decode())}
    up = {(s.labels["role"], s.labels["worker"]): s.value for s in families["nokv_process_up"].samples}
    assert up["worker", "0"] == up["worker", "1"] == 0.0
    ages = {s.labels["worker"]: s.value for s in families["nokv_worker_beat_age_seconds"].samples}
    assert ages["0"] == STATUS_STALE_MS / 1000


# ---- HTTP ---------------------------------------------------------------------------------------------------------


@pytest.fixture
def port() -> Iterator[int]:
    lease = PortLease(1)
    yield lease.ports[0]
    lease.close()


@asynccontextmanager
async def serving(port: int, hosts: str = "") -> AsyncIterator[HttpServer]:
    server = HttpServer(f"127.0.0.1:{port}", hosts, api_at().get)
    await server.start()
    try:
        yield server
    finally:
        await server.close()


async def ask(port: int, request: str | bytes) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(request.encode() if isinstance(request, str) else request)
    try:
        return await asyncio.wait_for(reader.read(), 10)
    except ConnectionError:
        return b""
    finally:
        writer.close()


def get(path: str, port: int, *, host: str = "", method: str = "GET", more: str = "") -> str:
    return f"{method} {path} HTTP/1.1\r\nHost: {host or f'127.0.0.1:{port}'}\r\nConnection: close\r\n{more}\r\n"


async def test_replies_have_security_headers(port: int) -> None:
    async with serving(port):
        head, _, body = (await ask(port, get("/api/v1/status", port))).partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200 OK")
    assert b"default-src 'self'" in head
    assert b"nosniff" in head
    assert json.loads(body)["schema"] == "nokv.status.v1"


@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("localhost:{port}", b"200"),
        ("127.0.0.1:{port}", b"200"),
        ("page.example:{port}", b"200"),
        ("page.example", b"200"),
        ("evil.example:{port}", b"421"),
        ("localhost:8080", b"200"),
        ("LOCALHOST", b"200"),
        ("127.0.0.1:8080", b"200"),
        ("[::1]:8080", b"200"),
        ("192.168.7.7:8080", b"200"),
        ("evil.example:8080", b"421"),
        ("localhost.evil.example:8080", b"421"),
        ("localhost:8080.evil.example", b"421"),
        ("", b"421"),
        ("127.0.0.1.evil.example:{port}", b"421"),
    ],
)
async def test_requests_with_a_foreign_host_name_are_refused(port: int, host: str, status: bytes) -> None:
    """A web page whose host name resolves to this machine must not be able to read the status. Localhost and addresses
    cannot be such names; through a tunnel they have another port."""
    async with serving(port, "page.example:80"):
        for path in ("/api/v1/status", "/api/v1/stream" if status != b"200" else "/"):
            request = get(path, port).replace(f"127.0.0.1:{port}", host.format(port=port))
            assert (await ask(port, request)).split()[1] == status


async def test_outside_loopback_any_address_is_served_but_no_foreign_name(port: int) -> None:
    """The probes of an orchestrator use the address of the pod. A host name could belong to an attacker."""
    server = HttpServer(f"0.0.0.0:{port}", "", api_at().get)
    await server.start()
    try:
        assert (await ask(port, get("/readyz", port, host=f"10.1.2.3:{port}"))).split()[1] == b"200"
        assert (await ask(port, get("/readyz", port, host=f"evil.example:{port}"))).split()[1] == b"421"
    finally:
        await server.close()


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "OPTIONS", "PATCH"])
async def test_only_get_and_head_are_allowed(port: int, method: str) -> None:
    async with serving(port):
        answer = await ask(port, get("/api/v1/status", port, method=method, more="Content-Length: 0\r\n"))
    assert answer.split()[1] == b"405"
    assert b"Allow: GET, HEAD" in answer or b"allow: GET, HEAD" in answer


async def test_head_returns_the_length_without_a_body(port: int) -> None:
    async with serving(port):
        head, _, body = (await ask(port, get("/livez", port, method="HEAD"))).partition(b"\r\n\r\n")
    assert b"ontent-Length: 3" in head
    assert body == b""


async def test_files_of_the_page_can_be_cached_by_their_etag(port: int) -> None:
    async with serving(port):
        head = (await ask(port, get("/", port))).partition(b"\r\n\r\n")[0]
        tag = next(line.split(b": ")[1] for line in head.split(b"\r\n") if line.lower().startswith(b"etag")).decode()
        for known in (tag, f'"other", {tag}', f"W/{tag}"):
            head, _, body = (await ask(port, get("/", port, more=f"If-None-Match: {known}\r\n"))).partition(b"\r\n\r\n")
            assert (head.split()[1], body) == (b"304", b"")
            assert b"content-length" not in head.lower(), "it would be the length of the file"
            assert tag.encode() in head
        assert (await ask(port, get("/", port, more='If-None-Match: "other"\r\n'))).split()[1] == b"200"


@pytest.mark.parametrize(
    "garbage",
    [
        b"\x00\x01\x02\r\n\r\n",
        b"GET /" + b"a" * (http.HEAD_BYTES_MAX + 100) + b" HTTP/1.1\r\n\r\n",
        b"GET / HTTP/1.1\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: a\r\nHost: b\r\nConnection: close\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999\r\n\r\n" + b"z" * (http.BODY_BYTES_MAX + 1),
    ],
)
async def test_invalid_requests_get_an_error_and_the_server_continues(port: int, garbage: bytes) -> None:
    async with serving(port):
        answer = await ask(port, garbage)
        assert answer == b"" or answer.split()[1] in (b"400", b"413", b"414", b"421", b"431")
        assert (await ask(port, get("/livez", port))).split()[1] == b"200"


async def test_one_connection_can_send_many_requests(port: int) -> None:
    async with serving(port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        for _ in range(3):
            writer.write(get("/livez", port).replace("Connection: close\r\n", "").encode())
            answer = await asyncio.wait_for(reader.readuntil(b"ok\n"), 10)
            assert b" 200 " in answer
        writer.close()


async def test_the_numbers_of_connections_and_streams_are_limited(port: int) -> None:
    async with serving(port) as server:
        held = [await asyncio.open_connection("127.0.0.1", port) for _ in range(http.STREAMS_MAX)]
        for reader, writer in held:
            writer.write(get("/api/v1/stream", port).encode())
            await asyncio.wait_for(reader.readuntil(b"retry: 1000\n\n"), 10)
        assert server.streams == http.STREAMS_MAX
        assert (await ask(port, get("/api/v1/stream", port))).split()[1] == b"503"
        more = [await asyncio.open_connection("127.0.0.1", port) for _ in range(http.CONNECTIONS_MAX)]
        await asyncio.sleep(0)
        assert await ask(port, get("/livez", port)) == b""
        for _reader, writer in held + more:
            writer.close()
        for _ in range(200):
            if not server.streams:
                break
            await asyncio.sleep(0.01)
        assert (await ask(port, get("/livez", port))).split()[1] == b"200"


async def test_a_stream_gets_every_event_and_a_new_stream_the_last_one(port: int) -> None:
    async with serving(port) as server:
        server.publish(b'{"n":1}')
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(get("/api/v1/stream", port).encode())
        assert b"text/event-stream" in await asyncio.wait_for(reader.readuntil(b'data: {"n":1}\n\n'), 10)
        while not server.streams:
            await asyncio.sleep(0.01)
        server.publish(b'{"n":2}')
        assert await asyncio.wait_for(reader.readuntil(b"\n\n"), 10) == b'data: {"n":2}\n\n'
        writer.close()
        while server.streams:
            await asyncio.sleep(0.01)
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(get("/api/v1/stream", port).encode())
        while not server.streams:
            await asyncio.sleep(0.01)
        server.publish(b'{"n":3}')
        text = await asyncio.wait_for(reader.readuntil(b'data: {"n":3}\n\n'), 10)
        assert b'"n":2' not in text, "it is outdated"
        writer.close()


async def test_a_stream_whose_client_does_not_read_is_closed(port: int) -> None:
    async with serving(port) as server:
        _reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1024)
        writer.write(get("/api/v1/stream", port).encode())
        while not server.streams:
            await asyncio.sleep(0.01)
        for _ in range(200):
            server.publish(b"x" * (256 << 10))
            await asyncio.sleep(0)
            if not server.streams:
                break
        assert not server.streams
        writer.close()


async def test_a_connection_counts_until_its_descriptor_is_free(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """A reply that the client does not read would otherwise keep the descriptor, and the manifest needs some for its
    data."""
    monkeypatch.setattr(http, "WRITE_S", 0.1)
    monkeypatch.setattr(http, "CONNECTIONS_MAX", 1)

    def answer(path: str, _query: str) -> Response:
        if path == "/much":
            return Response(200, "text/plain", b"x" * (32 << 20))
        sockets = psutil.Process().net_connections("tcp")
        held = [found for found in sockets if found.laddr.port == port and found.status != psutil.CONN_LISTEN]
        return Response(200, "text/plain", b"%d held" % len(held))

    server = HttpServer(f"127.0.0.1:{port}", "", answer)
    await server.start()
    _reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1)
    writer.write(get("/much", port).encode())
    async with asyncio.timeout(10):
        while not (found := await ask(port, get("/", port))):
            await asyncio.sleep(0.01)
    assert found.endswith(b"\r\n1 held")
    writer.close()
    await server.close()


def test_the_page_is_small_and_loads_nothing_from_other_servers() -> None:
    folder = Path(nokv.status.__file__).parent / "web"
    files = [path for path in folder.iterdir() if path.is_file()]
    assert sum(path.stat().st_size for path in files) < 80_000
    for path in files:
        text = path.read_text()
        assert "http://" not in text.replace("http://www.w3.org/2000/svg", "")
        assert "https://" not in text
        assert "eval(" not in text
