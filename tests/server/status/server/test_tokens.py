"""The token of the status page: its file, the requests that need it, and the commands that send it."""

import asyncio
import http.client
import logging
from base64 import b64encode
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

import nokv
from nokv.cli.common import entry
from nokv.cli.node import node
from nokv.config import ListenSection, NodeConfig
from nokv.node.http_queries import TOKEN_FILE_VARIABLE, read_pages, token_headers
from nokv.node.startup.preflight import check_bind
from nokv.proto.control import KEYLESS_PAGE_PATH, STATUS_PAGE_PATH, StatusPage
from nokv.runtime.exit_codes import EXIT_CONFIG
from nokv.status.server.api import STREAM_PATH, load_assets
from nokv.status.server.http import HttpServer
from nokv.status.server.tokens import REREAD_MS, TokenFileError, Tokens, read_tokens
from nokv.testing.cluster import LocalCluster
from nokv.testing.ports import PortLease
from tests.server.status.node_maker import api_at
from tests.server.status.server.live import wait_for

TOKEN, NEXT_TOKEN = "0123456789abcdef:g", "fedcba9876543210"
DOCUMENTS = ("status", "workers", "regions", "nodes", "txns", "events", "heat", "config")
PATHS = (*load_assets(), *(f"/api/v1/{name}" for name in DOCUMENTS), "/metrics", STATUS_PAGE_PATH, STREAM_PATH)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "token"
    path.write_text(f"# status page\r\n{TOKEN}\r\n\r\n")
    return path


@pytest.fixture
async def port(file: Path) -> AsyncIterator[int]:
    """The port of a node that drains, and so is alive but not ready."""
    lease = PortLease(1)
    server = HttpServer(f"127.0.0.1:{lease.ports[0]}", "", api_at(draining=True).get, tokens=Tokens(str(file), int))
    await server.start()
    yield lease.ports[0]
    await server.close()
    lease.close()


async def ask(port: int, path: str, authorization: str = "") -> tuple[int, bytes, list[str]]:
    """The status, the body and the schemes of authentication that the server offers."""

    def request() -> tuple[int, bytes, list[str]]:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
        connection.request("GET", path, headers={"Authorization": authorization} if authorization else {})
        with connection.getresponse() as answer:
            body = b"" if answer.getheader("Content-Type") == "text/event-stream" else answer.read()
        connection.close()
        return answer.status, body, [one.split()[0] for one in answer.headers.get_all("WWW-Authenticate", [])]

    return await asyncio.to_thread(request)


def basic(credentials: str) -> str:
    return f"Basic {b64encode(credentials.encode()).decode()}"


async def test_every_path_except_the_probes_needs_the_token(port: int) -> None:
    for path in PATHS:
        status, _body, schemes = await ask(port, path)
        assert (status, schemes) == (401, ["Basic", "Bearer"]), path
        assert (await ask(port, path, f"Bearer {TOKEN}"))[0] == 200, path
        assert (await ask(port, path, basic(f"anybody:{TOKEN}")))[0] == 200, path
    assert (await ask(port, f"/metrics?token={TOKEN}"))[0] == 401, "URLs are written to logs"


async def test_probes_without_the_token_get_only_their_status(port: int) -> None:
    assert await ask(port, "/livez") == (200, b"ok\n", [])
    assert await ask(port, "/readyz?verbose") == (503, b"not ok\n", [])
    assert b"the node drains" in (await ask(port, "/readyz?verbose", f"Bearer {TOKEN}"))[1]


@pytest.mark.parametrize(
    "header",
    [
        *("", "Bearer", "Bearer ", TOKEN, f"Bearer {TOKEN[:-1]}", f"Bearer {TOKEN}x", f"Digest {TOKEN}"),
        *("Bearer # status page", "Basic", "Basic ä", f"Basic {TOKEN}", basic(TOKEN), basic(f"{TOKEN}:")),
    ],
)
def test_other_credentials_are_refused(file: Path, header: str) -> None:
    assert not Tokens(str(file), int).accepts(header.encode())


def test_a_token_is_replaced_without_a_restart(file: Path, caplog: pytest.LogCaptureFixture) -> None:
    now_ms = 0
    tokens = Tokens(str(file), lambda: now_ms)

    def accepted_with(content: str) -> list[str]:
        nonlocal now_ms
        file.write_text(content)
        now_ms += REREAD_MS
        return [token for token in (TOKEN, NEXT_TOKEN) if tokens.accepts(f"bearer {token}".encode())]

    assert accepted_with(f"{NEXT_TOKEN}\n{TOKEN}\n") == [TOKEN, NEXT_TOKEN]
    assert accepted_with(NEXT_TOKEN) == [NEXT_TOKEN]
    assert accepted_with("") == accepted_with("") == [NEXT_TOKEN]
    assert [record.levelno for record in caplog.records] == [logging.ERROR]


async def test_a_stream_ends_when_its_token_is_withdrawn(file: Path) -> None:
    now_ms, lease = 0, PortLease(1)
    server = HttpServer(f"127.0.0.1:{lease.ports[0]}", "", api_at().get, tokens=Tokens(str(file), lambda: now_ms))
    await server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", lease.ports[0])
    writer.write(f"GET {STREAM_PATH} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {TOKEN}\r\n\r\n".encode())
    await reader.readuntil(b"retry: 1000\n\n")
    server.publish(b"before")
    assert await reader.readuntil(b"\n\n") == b"data: before\n\n"

    file.write_text(NEXT_TOKEN)
    now_ms += REREAD_MS
    server.publish(b"after")

    assert await reader.read() == b""
    writer.close()
    await server.close()
    lease.close()


def test_a_server_whose_file_is_missing_refuses_everybody(tmp_path: Path) -> None:
    assert not Tokens(str(tmp_path / "missing"), int).accepts(b"Bearer ")


@pytest.mark.parametrize(
    ("content", "fault"),
    [
        (b"\n# none\n", "contains no token"),
        (b"\nsecret", "line 2: the token has 6 characters"),
        (b"secret with some spaces", "line 1: the token contains a space"),
        (b"secret" * 1000, "more than 4096 bytes"),
    ],
)
def test_the_error_for_an_invalid_file_does_not_show_its_content(file: Path, content: bytes, fault: str) -> None:
    file.write_bytes(content)
    with pytest.raises(TokenFileError, match=fault) as raised:
        read_tokens(str(file))
    assert "secret" not in str(raised.value).replace(str(file), "")


async def test_commands_send_the_token_of_their_file(port: int, file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sample = api_at().sample
    assert sample is not None and sample.cluster is not None
    addresses = {sample.cluster.stores[0].client_addr: f"127.0.0.1:{port}"}
    assert not await asyncio.to_thread(read_pages, addresses, timeout_ms=10_000, headers=token_headers())
    monkeypatch.setenv(TOKEN_FILE_VARIABLE, str(file))
    assert await asyncio.to_thread(read_pages, addresses, timeout_ms=10_000, headers=token_headers())


@pytest.mark.parametrize("command", ["status", "start --check --set listen.http_token_file=missing"])
def test_commands_refuse_a_missing_token_file(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(TOKEN_FILE_VARIABLE, "missing")
    assert entry.run(node, "nokv-node", command.split()) == EXIT_CONFIG
    assert "token file missing: No such file" in capsys.readouterr().err


@pytest.mark.processes
@pytest.mark.slow
def test_a_node_with_keys_but_without_access_control_shows_its_health_but_no_key_without_a_token() -> None:
    wanted = {"/api/v1/regions": 403, "/api/v1/self": 403, "/api/v1/stream": 403, "/metrics": 200, "/livez": 200}
    with LocalCluster(1, 1, regions=2, curve=True, http=True) as cluster:
        port = int(cluster.nodes[0].http_addr.rpartition(":")[2])

        with nokv.Client(cluster.url) as db:
            db.cluster.split(b"secret", b"secret\xff")
        keyless = ["--topology", str(cluster.topology_path)]

        def page() -> bytes:
            return asyncio.run(ask(port, KEYLESS_PAGE_PATH))[1]

        wait_for("the node to know its access rights", lambda: asyncio.run(ask(port, KEYLESS_PAGE_PATH))[0] == 200)
        wait_for("the splits", lambda: len(msgspec.msgpack.decode(page(), type=StatusPage).routes) == 4)
        assert b"secret" not in page() and b"secret".hex().encode() not in page()
        assert entry.run(node, "nokv-node", ["wait-ready", *keyless]) == 0
        assert entry.run(node, "nokv-node", ["regions", *keyless]) != 0
        assert {path: asyncio.run(ask(port, path))[0] for path in wanted} == wanted
        status, body, _schemes = asyncio.run(ask(port, "/readyz?replicate"))
        assert (status, body.startswith(b"unknown option 'replicate'")) == (400, True)


def test_a_page_with_a_token_may_be_outside_loopback(file: Path) -> None:
    check_bind(NodeConfig(listen=ListenSection(http="0.0.0.0:6660", http_token_file=str(file))))
