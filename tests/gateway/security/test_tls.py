"""TLS of the gateway: clients, renewal, invalid files and failed handshakes. The tests run on uvloop."""

import asyncio
import shutil
import ssl
import subprocess
from collections.abc import Callable, Coroutine
from datetime import UTC, datetime, timedelta
from functools import wraps
from pathlib import Path
from typing import Any, ParamSpec

import pytest
import redis.asyncio
import uvloop

from nokv.cli.common import entry
from nokv.cli.node import node
from nokv.gateway import listener, server
from nokv.gateway.security import tls as tls_module
from nokv.gateway.security.tls import Tls, TlsFileError, TlsFiles
from nokv.gateway.security.validity import validities
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_USAGE
from tests.gateway.memory_gateway import serving
from tests.gateway.security.certificates import Authority

pytestmark = pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")

P = ParamSpec("P")


def on_uvloop[**P](test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    @wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(asyncio.wait_for(test(*args, **kwargs), 30))

    return run


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path, "authority")


@pytest.fixture
def files(authority: Authority) -> TlsFiles:
    return TlsFiles(*authority.issue("gateway"))


async def talk(port: int, context: ssl.SSLContext | None, data: bytes = b"PING\r\nQUIT\r\n") -> bytes:
    """Everything that arrives until the server closes the connection; b"" if the connection fails."""
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        try:
            writer.write(data)
            return await reader.read()
        finally:
            writer.close()
    except OSError:
        return b""


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.005)


@on_uvloop
async def test_redis_py_sends_long_pipelines_over_tls(authority: Authority, files: TlsFiles) -> None:
    value = b"v" * 200_000
    async with serving(tls=Tls(files)) as (port, _metrics):
        db = redis.asyncio.from_url(f"rediss://localhost:{port}", ssl_ca_certs=authority.certificate)
        pipe = db.pipeline(transaction=False)
        for _ in range(20):
            pipe.set("k", value).get("k")
        assert await pipe.execute() == [True, value] * 20
        await db.aclose()


@on_uvloop
async def test_a_client_without_tls_is_logged_once(files: TlsFiles, caplog: pytest.LogCaptureFixture) -> None:
    async with serving(tls=Tls(files)) as (port, metrics):
        for _ in range(3):
            assert b"PONG" not in await talk(port, None)
        await until(lambda: metrics.handshake_failures == 3)
    assert caplog.messages == ["TLS handshake failed: the client does not use TLS; it needs rediss:// or --tls"]


@on_uvloop
async def test_clients_need_a_certificate_of_the_client_ca(
    authority: Authority, files: TlsFiles, tmp_path: Path
) -> None:
    clients = Authority(tmp_path, "clients")
    async with serving(tls=Tls(files._replace(client_ca=clients.certificate))) as (port, metrics):
        assert await talk(port, authority.client_context()) == b""
        assert await talk(port, authority.client_context(authority.issue("stranger"))) == b""
        assert await talk(port, authority.client_context(clients.issue("app"))) == b"+PONG\r\n+OK\r\n"
        assert metrics.accepted == 1


@on_uvloop
async def test_a_client_ca_need_not_be_a_root_and_admits_only_its_own_clients(
    authority: Authority, files: TlsFiles, tmp_path: Path
) -> None:
    team = Authority(tmp_path, "team", parent=authority)
    async with serving(tls=Tls(files._replace(client_ca=team.certificate))) as (port, _metrics):
        assert await talk(port, authority.client_context(team.issue("app"))) == b"+PONG\r\n+OK\r\n"
        assert await talk(port, authority.client_context(authority.issue("stranger"))) == b""


def test_an_expired_certificate_does_not_replace_a_valid_one(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    files = TlsFiles(*authority.issue("gateway", days=20_000))  # dates from 2050 on have another encoding
    tls = Tls(files, lambda: datetime.now(UTC) + timedelta(days=3))
    first = tls.context
    authority.issue("gateway", days=2)
    tls.refresh()
    tls.refresh()
    (message,) = caplog.messages
    assert tls.context is first and f"previous files: TLS certificate {files.certificate} has expired at" in message


def test_a_certificate_that_is_not_valid_yet_is_used_when_its_time_comes(files: TlsFiles, authority: Authority) -> None:
    def begin() -> datetime:
        return validities("", Path(files.certificate).read_bytes())[0].begin

    now = begin()
    tls = Tls(files, lambda: now)
    first = tls.context
    while begin() == now:  # the dates of certificates are whole seconds
        authority.issue("gateway")
    tls.refresh()
    assert tls.context is first
    now = begin()
    tls.refresh()
    assert tls.context is not first


def test_certificates_that_expire_while_they_are_used_are_logged_once(
    files: TlsFiles, authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    now = datetime.now(UTC) + timedelta(hours=1)
    tls = Tls(files._replace(client_ca=authority.certificate), lambda: now)
    for _ in range(3):
        tls.refresh()
        now += timedelta(days=3)
    expected = [f"TLS certificate {files.certificate}", f"TLS client CA {authority.certificate}"]
    assert [message.partition(" has expired at ")[0] for message in caplog.messages] == expected


@on_uvloop
async def test_a_certificate_is_renewed_while_connections_stay_open(
    authority: Authority,
    files: TlsFiles,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(tls_module, "CHECK_S", 0.005)
    successor = Authority(tmp_path, "successor")
    certificate, key = successor.issue("renewed")
    tls = Tls(files)
    first = tls.context
    async with serving(tls=tls) as (port, _metrics):
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=authority.client_context())

        Path(certificate).replace(files.certificate)
        await until(lambda: "does not belong to the certificate" in caplog.text)
        assert await talk(port, authority.client_context()) == b"+PONG\r\n+OK\r\n"
        Path(key).replace(files.key)
        await until(lambda: tls.context is not first)

        assert await talk(port, successor.client_context()) == b"+PONG\r\n+OK\r\n"
        writer.write(b"PING\r\n")
        assert await reader.readline() == b"+PONG\r\n"
        writer.close()


@on_uvloop
async def test_silent_handshakes_count_as_connections_until_their_timeout(
    authority: Authority, files: TlsFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 1)
    async with serving(tls=Tls(files)) as (port, metrics):
        _reader, silent = await asyncio.open_connection("127.0.0.1", port)
        assert await talk(port, authority.client_context()) == b""
        assert metrics.refused == 1
        silent.close()
    monkeypatch.setattr(listener, "HANDSHAKE_S", 0.01)
    async with serving(tls=Tls(files)) as (port, metrics):
        assert await talk(port, None, b"") == b""
        await until(lambda: metrics.handshake_failures == 1)


def test_the_error_for_an_invalid_file_names_file_and_fault(
    authority: Authority, files: TlsFiles, tmp_path: Path
) -> None:
    missing, encrypted = str(tmp_path / "missing"), str(tmp_path / "encrypted")
    command = ["openssl", "pkey", "-in", files.key, "-out", encrypted, "-aes128", "-passout", "pass:secret"]
    subprocess.run(command, check=True)
    for field, path, fault in (
        ("certificate", missing, "No such file"),
        ("certificate", files.key, "contains no certificate"),
        ("certificate", str(tmp_path), "contains no certificate|Is a directory"),
        ("key", missing, "No such file"),
        ("key", files.certificate, "contains no private key"),
        ("key", encrypted, "is encrypted"),
        ("key", authority.issue("other")[1], "does not belong to the certificate"),
        ("client_ca", missing, "No such file"),
        ("client_ca", files.key, "contains no certificate"),
    ):
        with pytest.raises(TlsFileError, match=f"{path}:? ({fault})"):
            Tls(files._replace(**{field: path}))


@pytest.mark.parametrize(
    ("options", "code", "text"),
    [
        ("--tls-cert a.crt", EXIT_USAGE, "needs both --tls-cert and --tls-key"),
        ("--tls-client-ca a.crt", EXIT_USAGE, "needs both --tls-cert and --tls-key"),
        ("--tls-cert a.crt --tls-key a.key", EXIT_CONFIG, "TLS certificate a.crt: No such file"),
        ("--addr 0.0.0.0:6380", EXIT_CONFIG, "0.0.0.0 is not loopback"),
        ("--addr localhost:70000", EXIT_USAGE, "is not an address"),
        ("--metrics-addr 0.0.0.0:6381", EXIT_CONFIG, "give --metrics-token-file"),
        ("--metrics-token-file a.token", EXIT_CONFIG, "token file a.token: No such file"),
    ],
)
def test_the_gateway_does_not_start_with_invalid_options(
    options: str, code: int, text: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    no_cluster = ["--topology", str(tmp_path / "missing.json")]
    assert entry.run(node, "nokv-node", ["redis", *no_cluster, *options.split()]) == code
    assert text in capsys.readouterr().err
