"""Relays that delay connections, and clocks that can be set wrong, without a node."""

import asyncio
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from nokv.system.tcp import opener_of
from nokv.testing.node_clock import NodeClock
from nokv.testing.ports import PortLease
from nokv.testing.slow_network import EVERYBODY, SlowNetwork

DELAY_S = 0.1


@pytest.fixture
def echo() -> Iterator[int]:
    """The port of a server that returns what it gets."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve(connection: socket.socket) -> None:
            with connection:
                while data := connection.recv(1 << 16):
                    connection.sendall(data)

        def accept() -> None:
            while True:
                try:
                    connection, _address = server.accept()
                except OSError:
                    return
                threading.Thread(target=serve, args=(connection,), daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
        yield server.getsockname()[1]
        server.shutdown(socket.SHUT_RDWR)


def round_trip_s(connection: socket.socket, data: bytes = b"x") -> float:
    began = time.monotonic()
    connection.sendall(data)
    received = b""
    while len(received) < len(data):
        received += connection.recv(1 << 20)
    assert received == data
    return time.monotonic() - began


def test_a_relay_delays_both_directions_and_keeps_all_data_in_order(echo: int) -> None:
    lease = PortLease(1)
    network = SlowNetwork(lambda *_ports: 1)
    network.relay(lease.ports[0], 2, echo, for_nodes=True)
    with socket.create_connection(("127.0.0.1", lease.ports[0])) as connection:
        for slow in (EVERYBODY, {2}, {1}):
            network.set_delay(DELAY_S, slow)
            assert round_trip_s(connection) >= 2 * DELAY_S, "node 1 has opened the connection to node 2"
        network.set_delay(0)
        round_trip_s(connection, bytes(range(256)) * 1000)
        network.close()
        assert connection.recv(1) == b""
    network.close()
    lease.close()


def test_a_late_chunk_arrives_after_its_sender_has_lost_the_connection() -> None:
    lease, network = PortLease(1), SlowNetwork(lambda *_ports: 1)
    network.lateness = lambda _connection, data: DELAY_S if data == b"late" else None
    with socket.create_server(("127.0.0.1", 0)) as server:
        network.relay(lease.ports[0], 2, server.getsockname()[1], for_nodes=False)
        with socket.create_connection(("127.0.0.1", lease.ports[0]), timeout=10) as sender, server.accept()[0] as node:
            began = time.monotonic()
            sender.sendall(b"late")

            with suppress(ConnectionResetError):
                assert sender.recv(1) == b""
            assert node.recv(4) == b"late"
            assert time.monotonic() - began >= DELAY_S
    network.close()
    lease.close()


def test_closing_the_relays_logs_no_error_for_an_open_connection(echo: int, caplog: pytest.LogCaptureFixture) -> None:
    lease, network = PortLease(1), SlowNetwork(lambda *_ports: 1)
    network.relay(lease.ports[0], 2, echo, for_nodes=False)
    with socket.create_connection(("127.0.0.1", lease.ports[0])) as connection:
        round_trip_s(connection)
        network.close()
    lease.close()
    assert not caplog.text


def test_closing_the_relays_ends_a_connection_that_is_just_being_accepted(echo: int) -> None:
    lease = PortLease(1)
    for _ in range(50):
        network = SlowNetwork(lambda *_ports: 1)
        network.relay(lease.ports[0], 2, echo, for_nodes=True)
        with socket.create_connection(("127.0.0.1", lease.ports[0]), timeout=10) as connection:
            network.close()
            assert not asyncio.all_tasks(network._loop)
            with suppress(ConnectionResetError):
                assert connection.recv(1) == b""
    lease.close()


def test_a_delay_applies_to_the_connections_of_the_chosen_nodes() -> None:
    network = SlowNetwork(lambda *_ports: 0)
    assert network.delay_s({1, 2}) == 0
    network.set_delay(DELAY_S)
    assert network.delay_s({1, 2}) == network.delay_s({0, 3}) == DELAY_S
    network.set_delay(DELAY_S, {1})
    assert (network.delay_s({1, 2}), network.delay_s({0, 1}), network.delay_s({2, 3})) == (DELAY_S, DELAY_S, 0)
    network.close()


def test_the_process_that_has_opened_a_connection_is_found(echo: int) -> None:
    with socket.create_connection(("127.0.0.1", echo)) as connection:
        port: int = connection.getsockname()[1]
        assert opener_of(port, echo, [os.getppid(), os.getpid()]) == os.getpid()
        assert opener_of(port, echo, [os.getppid()]) == 0
        assert opener_of(port, port, [os.getpid()]) == 0, "both ports must match"
    assert opener_of(port, echo, [os.getpid()]) == 0, "a closed connection has no socket"


def test_the_clock_of_a_process_can_be_set_wrong_while_it_runs(tmp_path: Path) -> None:
    clock = NodeClock(tmp_path / "clock")
    code = "import time\nwhile True: input(); print(time.time(), time.time_ns() / 1e9, time.monotonic(), flush=True)"
    with subprocess.Popen(
        [sys.executable, "-P", "-c", code], env=clock.environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        for seconds in (0, 3600, -86_400, 0):
            clock.set_wrong(seconds)
            process.stdin.write("\n")
            process.stdin.flush()
            wall, wall_ns, monotonic = map(float, process.stdout.readline().split())
            assert wall - time.time() == pytest.approx(seconds, abs=5)
            assert wall_ns == pytest.approx(wall, abs=5)
            assert monotonic == pytest.approx(time.monotonic(), abs=5)
        process.kill()


def test_another_module_that_customises_python_still_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text("print('there')\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    environ = NodeClock(tmp_path / "clock").environ
    done = subprocess.run([sys.executable, "-c", ""], env=environ, capture_output=True, text=True, check=True)
    assert (done.stdout, done.stderr) == ("there\n", "")
