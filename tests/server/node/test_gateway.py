"""A node with --redis checks, runs and supervises a gateway."""

import io
import os
import signal
import socket
from collections.abc import Iterator
from contextlib import closing

import pytest
import redis

from nokv.access.rights import Rights
from nokv.cli.common.entry import run
from nokv.cli.node import node as nokv_node
from nokv.proto.access import Role
from nokv.proto.gateway_keys import SWEEPS
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_FINE, EXIT_PORT
from nokv.testing.cluster import LocalCluster
from nokv.testing.local_node import is_alive
from nokv.testing.ports import PortLease
from tests.processes.waiting import wait_until


@pytest.fixture
def addresses() -> Iterator[list[str]]:
    with closing(PortLease(2)) as lease:
        yield [f"127.0.0.1:{port}" for port in lease.ports]


def command(*arguments: str) -> int:
    return run(nokv_node, "nokv-node", list(arguments))


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ("6379", "listen.redis: '6379' is not host:port"),
        ("127.0.0.1:70000", "invalid port"),
        ("localhost:6658", "is also listen.client"),
        ("127.0.0.1:6660", "is also listen.http"),
        ("0.0.0.0:6379", "not loopback: give redis.tls_cert"),
        ("127.0.0.1:6379 --set redis.metrics_addr=0.0.0.0:6381", "not loopback: give redis.metrics_token_file"),
        ("127.0.0.1:6379 --set redis.tls_cert=missing.pem", "needs both"),
        ("127.0.0.1:6379 --set redis.tls_cert=missing.pem --set redis.tls_key=missing.pem", "missing.pem"),
        ("127.0.0.1:6379 --set redis.sentinel_names=a,", "redis.sentinel_names contains an empty name"),
        ("127.0.0.1:6379 --set redis.worker_keys=a(", "redis.worker_keys is invalid: missing"),
        ("127.0.0.1:6379 --set redis.sentinels=a:1,b:0", "redis.sentinels: no client can reach b:0"),
        ("127.0.0.1:6379 --set redis.advertise=0.0.0.0:6379", "no client can reach"),
        ("127.0.0.1:6379 --set redis.key_file=gateway.key", "no CURVE keys"),
    ],
)
def test_invalid_settings_are_refused(arguments: str, text: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert command("start", "--check", "--redis", *arguments.split()) == EXIT_CONFIG
    assert text in capsys.readouterr().err


def test_a_taken_port_is_refused(addresses: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        taken = f"127.0.0.1:{other.getsockname()[1]}"
        listen = "--listen", addresses[0], "--peer-listen", addresses[1], "--set", "listen.http=off"
        assert command("start", "--check", *listen, "--redis", taken) == EXIT_PORT
    assert f"listen.redis {taken} cannot be used: in use" in capsys.readouterr().err


def test_the_right_gateway_includes_the_records_of_gateways_and_no_database() -> None:
    written = Rights([Role("redis", gateway=True)]).write
    assert [written.has(key) for key in (SWEEPS, b"\xff\xffdb1:key", b"key")] == [True, False, False]


@pytest.mark.soak
@pytest.mark.processes
@pytest.mark.timeout(240)
@pytest.mark.parametrize(("curve", "ending"), [(True, signal.SIGKILL), (False, signal.SIGTERM)])
def test_the_gateway_starts_and_ends_with_its_node_and_returns_after_a_crash(
    curve: bool, ending: signal.Signals, addresses: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    settings = {"listen.redis": addresses[0], "redis.require_auth": False}
    with LocalCluster(nodes=1, curve=curve, settings=settings) as cluster:
        node = cluster.nodes[0]

        def top() -> str:
            command("top", "--once", "--view", "nodes", "--url", cluster.url)
            return capsys.readouterr().out

        assert command("wait-ready", "--url", cluster.url) == EXIT_FINE
        with redis.Redis.from_url(f"redis://{addresses[0]}") as client:
            assert client.rpush("jobs", "first") == 1
        node.signal_child("gateway", signal.SIGKILL)
        wait_until(lambda: "%, restart 1" in top(), "the restarted gateway in top")
        with redis.Redis.from_url(f"redis://{addresses[0]}") as client:
            assert client.lpop("jobs") == b"first"
        (gateway,) = node.children("gateway")
        os.kill(node.pid, ending)
        assert node.exit_code() == (EXIT_FINE if ending is signal.SIGTERM else -ending)
        wait_until(lambda: not is_alive(gateway), "the end of the gateway")
        assert not cluster.complaints() and "did not end in time" not in node.log_tail()


@pytest.mark.slow
def test_the_gateway_of_a_node_with_keys_is_ready_but_closed_until_a_user_has_a_password(
    addresses: list[str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with LocalCluster(nodes=1, curve=True, settings={"listen.redis": addresses[0]}) as cluster:

        def status() -> str:
            capsys.readouterr()
            command("status", "--url", cluster.url)
            return capsys.readouterr().out

        assert command("wait-ready", "--url", cluster.url) == EXIT_FINE
        with (
            redis.Redis.from_url(f"redis://{addresses[0]}", retry=None) as client,
            pytest.raises(redis.AuthenticationError),
        ):
            client.get("a")
        assert "access user password" in status() and "access user password" in cluster.nodes[0].log_tail()

        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"a-long-secret-1234\n")))
        for line in ("role add shop --write-all", "user add shop --role shop", "user password shop"):
            assert command("access", *line.split(), "--url", cluster.url) == EXIT_FINE
        wait_until(lambda: "HEALTHY" in status(), "a healthy node")
        with redis.Redis.from_url(f"redis://shop:a-long-secret-1234@{addresses[0]}") as client:
            assert client.set("a", 1)
