"""If the connection to one store fails, the failure is reported, the connection is made again, and other connections
are not disturbed."""

import logging
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
import zmq

from nokv.config import NodeConfig
from nokv.proto.control import StoreInfo, Stores
from nokv.proto.ids import StoreId
from nokv.runtime.io_threads import IO_THREADS, affinity_of
from nokv.status.process_status import DialFault, DialMetrics
from nokv.workers.transport.connection_monitor import FAILURES_MAX, ConnectionMonitor
from nokv.workers.transport.connections import Transport
from nokv.workers.transport.large_frame import LargeFrame
from nokv.workers.transport.sockets import open_peer_sender
from tests.processes.waiting import wait_until
from tests.server.router.slow_link import SlowLink


def test_an_invalid_address_does_not_disturb_other_connections(caplog: pytest.LogCaptureFixture) -> None:
    """Every process of the cluster reads the address of a new store, even if this address is invalid."""
    config = NodeConfig()
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    listener = context.socket(zmq.ROUTER)
    port = listener.bind_to_random_port("tcp://127.0.0.1")
    transport = Transport(config, lambda _to: b"hello", lambda info: open_peer_sender(context, config, None, info))
    stores = (
        StoreInfo(StoreId(2), "127.0.0.1:1", "$(POD_IP):6659"),
        StoreInfo(StoreId(3), "127.0.0.1:2", f"127.0.0.1:{port}"),
    )
    with caplog.at_level(logging.ERROR, logger="nokv.transport"):
        transport.set_stores(Stores(stores))
    assert "store 2 cannot be reached" in caplog.text
    assert not transport.send(StoreId(2), [b"frame"])
    while not transport.send(StoreId(3), [b"frame"]):
        assert not listener.poll(10)
    assert listener.poll(10_000)
    assert listener.recv_multipart()[-1] == b"helloframe"
    transport.close()
    context.destroy(linger=0)


def speak_curve(listener: zmq.Socket[bytes]) -> None:
    listener.curve_server = 1
    listener.curve_secretkey = zmq.curve_keypair()[1]


@pytest.mark.parametrize(
    ("other", "prepare", "reason"),
    [(zmq.ROUTER, speak_curve, DialFault.ONE_SIDED_CURVE), (zmq.PUB, lambda _listener: None, DialFault.NO_HANDSHAKE)],
    ids=["CURVE on one side only", "another program on the port"],
)
def test_a_store_is_connected_again_after_a_refused_handshake(
    other: int, prepare: Callable[[zmq.Socket[bytes]], None], reason: DialFault
) -> None:
    """libzmq gives up a socket after a protocol error. Without a new socket, the replicas on the other store would lag
    for ever."""
    config, context = NodeConfig(), zmq.Context[zmq.Socket[bytes]]()
    wrong, right = context.socket(other), context.socket(zmq.ROUTER)
    prepare(wrong)
    address = f"127.0.0.1:{wrong.bind_to_random_port('tcp://127.0.0.1')}"
    open_pipe = partial(open_peer_sender, context, config, None)
    transport = Transport(config, lambda _to: b"hello", open_pipe, ConnectionMonitor())
    transport.set_stores(Stores((StoreInfo(StoreId(2), "", address),)))
    wait_until(lambda: transport.update().reasons == {StoreId(2): reason}, "the attempts to connect fail")
    wrong.close(linger=0)
    wait_until(lambda: binds(right, address), "the port is free again")
    wait_until(lambda: transport.update().connected == (StoreId(2),), "the store is connected")
    assert transport.update().unreachable == ()
    assert transport.send(StoreId(2), [b"frame"])
    assert right.poll(10_000)
    assert right.recv_multipart()[-1] == b"helloframe"
    transport.close()
    context.destroy(linger=0)


def test_a_small_frame_does_not_wait_for_a_large_one() -> None:
    """If heartbeats waited for a large entry, followers would elect another leader."""
    config, context = NodeConfig(), zmq.Context[zmq.Socket[bytes]]()
    listener = context.socket(zmq.ROUTER)
    port = listener.bind_to_random_port("tcp://127.0.0.1")
    with SlowLink(f"127.0.0.1:{port}", bytes_per_s=8 << 20) as link:
        transport = Transport(
            config, lambda _to: b"hello", partial(open_peer_sender, context, config, None), ConnectionMonitor()
        )
        transport.set_stores(Stores((StoreInfo(StoreId(2), "", link.address),)))
        wait_until(lambda: transport.send(StoreId(2), [LargeFrame(b"first"), b"first"]), "both connections")
        assert transport.send(StoreId(2), [LargeFrame(4 << 20), b"heartbeat"])
        later = [b"hellofirst"]
        while b"hellofirst" in later:
            assert listener.poll(10_000)
            later = [listener.recv_multipart()[-1]]
        assert later == [b"helloheartbeat"]
        transport.close()
    context.destroy(linger=0)


def binds(listener: zmq.Socket[bytes], address: str) -> bool:
    """Whether the port is free. A thread of libzmq closes the port some time after the socket."""
    try:
        listener.bind(f"tcp://{address}")
    except zmq.ZMQError:
        return False
    return True


def test_each_host_name_has_its_own_thread() -> None:
    names = [f"store-{at}.test:6659" for at in range(IO_THREADS - 1)]
    threads = list(map(affinity_of, names))
    assert {*threads, affinity_of("10.0.0.1:6659")} == {1 << at for at in range(IO_THREADS)}
    assert list(map(affinity_of, names)) == threads


def test_a_silent_name_server_does_not_delay_other_connections(tmp_path: Path) -> None:
    """libzmq looks up the name of a removed store again and again, and waits for a timeout each time."""
    if os.geteuid() != 0:
        pytest.skip("only root can replace the name server")
    pid = os.getpid()
    server = f"127.{pid >> 16 & 255}.{pid >> 8 & 255}.{pid & 255 | 1}"
    (tmp_path / "resolv.conf").write_text(f"nameserver {server}\noptions timeout:5 attempts:1\n")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as mute:
        mute.bind((server, 53))
        mute.settimeout(5)
        script = 'mount --bind "$0" /etc/resolv.conf || exit 77; exec "$@"'
        argv = ["unshare", "--mount", "sh", "-c", script, str(tmp_path / "resolv.conf")]
        argv += [sys.executable, "-m", "tests.server.workers.transport.silent_names"]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
        if done.returncode == 77 or "unshare" in done.stderr:
            pytest.skip(f"this machine allows no mounts: {done.stderr.strip()}")
        assert mute.recv(512), "the silent name server must have received a query"
    assert [float(line) < 3.0 for line in done.stdout.splitlines()] == [True, True], done


Socket = zmq.Socket[bytes]
OTHER = StoreId(2)


@pytest.fixture
def context() -> Iterator[zmq.Context[Socket]]:
    made: zmq.Context[Socket] = zmq.Context()
    yield made
    made.destroy(linger=0)


def test_a_store_is_unreachable_until_it_listens(context: zmq.Context[Socket]) -> None:
    listener = context.socket(zmq.ROUTER)
    port = listener.bind_to_random_port("tcp://127.0.0.1")
    address = f"tcp://127.0.0.1:{port}"
    listener.unbind(address)
    pipe, monitor = context.socket(zmq.DEALER), ConnectionMonitor()
    pipe.reconnect_ivl = 5
    monitor.watch(OTHER, pipe)
    pipe.connect(address)
    wait_until(lambda: monitor.update().unreachable == (OTHER,), "the attempts to connect fail")
    found = monitor.update()
    assert found.begun >= found.failed >= FAILURES_MAX
    assert 0 <= time.time() * 1000 - found.failed_ms < 60_000
    listener.bind(address)
    wait_until(lambda: not monitor.update().unreachable, "the store is connected")
    monitor.forget(OTHER)
    pipe.close()
    assert monitor.update().unreachable == ()


def test_an_unknown_host_name_is_reported_as_the_reason(context: zmq.Context[Socket]) -> None:
    """For an unknown host name, libzmq reports no attempt to connect, but only that it will try again."""
    pipe, monitor = context.socket(zmq.DEALER), ConnectionMonitor()
    pipe.reconnect_ivl = 5
    monitor.watch(OTHER, pipe)
    pipe.connect("tcp://no-such-store.invalid:6659")
    wait_until(lambda: monitor.update().reasons == {OTHER: DialFault.NO_NAME}, "the lookups of the name fail")
    monitor.forget(OTHER)
    pipe.close()


def test_a_new_monitor_reports_no_connections() -> None:
    assert ConnectionMonitor().update() == DialMetrics()


def test_monitors_have_unique_names(context: zmq.Context[Socket]) -> None:
    """libzmq frees the name of a monitor some time after its socket was closed."""

    class Pipe:
        def __init__(self) -> None:
            self.context = context
            self.names: list[str] = []

        def monitor(self, name: str, _events: int) -> None:
            self.names.append(name)

        def disable_monitor(self) -> None:
            pass

    pipe, monitor = Pipe(), ConnectionMonitor()
    for _ in range(3):
        monitor.watch(OTHER, pipe)  # type: ignore[arg-type]
        monitor.forget(OTHER)
    assert len(set(pipe.names)) == 3
