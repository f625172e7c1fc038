"""A client on a slow link gets large replies, and the kernel ends a connection that stalls."""

import socket
import time

import pytest
import zmq

from nokv.client.connections import zmq_socket
from nokv.client.connections.connection import Endpoint
from nokv.client.connections.zmq_socket import STALL_MS, close_socket, open_socket, read_progress
from nokv.proto.frame import Kind, encode
from tests.server.router.rig import Rig, receive_link
from tests.server.router.slow_link import SlowLink
from tests.server.router.wire import get

BYTES_PER_S = 1 << 18


@pytest.mark.soak
def test_a_reply_may_be_on_its_way_for_longer_than_a_connection_may_stall() -> None:
    reply = encode(Kind.OK, 1, 1, bytes(BYTES_PER_S * (STALL_MS // 1000 + 4)))
    with Rig() as rig, SlowLink(rig.config.listen.client, bytes_per_s=BYTES_PER_S) as link:
        rig.manifest()
        worker = rig.worker(0)
        dealer, monitor = open_socket(Endpoint(link.address), connect_ms=3000, curve=None)
        try:
            dealer.send(get(1, 1))
            ((address, _request),) = receive_link(worker)
            worker.send(address, reply)
            began = time.monotonic()
            assert dealer.poll(30_000, zmq.POLLIN) and dealer.recv() == reply
            assert time.monotonic() - began > STALL_MS / 1000 and link.connections == 1
        finally:
            close_socket(dealer, monitor)


@pytest.mark.parametrize("on_macos", [False, True])
def test_the_kernel_watches_a_connection_without_heartbeats(on_macos: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """An option of Linux stands in for the option of macOS."""
    monkeypatch.setattr(zmq_socket, "_ON_MACOS", on_macos)
    monkeypatch.setattr(zmq_socket, "TCP_RXT_CONNDROPTIME", socket.TCP_LINGER2)
    with Rig() as rig:
        dealer, monitor = open_socket(Endpoint(rig.config.listen.client), connect_ms=3000, curve=None)
        try:
            dealer.send(encode(Kind.PING, 1, 0))
            assert dealer.poll(30_000) and read_progress(monitor).found
            with socket.fromfd(dealer.recv(copy=False).get(zmq.SRCFD), socket.AF_INET, socket.SOCK_STREAM) as tcp:
                idle_s, interval_s, probes, stall_ms, macos_s = (
                    tcp.getsockopt(socket.IPPROTO_TCP, getattr(socket, f"TCP_{name}"))
                    for name in ("KEEPIDLE", "KEEPINTVL", "KEEPCNT", "USER_TIMEOUT", "LINGER2")
                )
            assert (idle_s + interval_s * probes) * 1000 == stall_ms == STALL_MS
            assert (macos_s * 1000 == STALL_MS) == on_macos
            assert dealer.heartbeat_ivl == dealer.rcvhwm == 0
        finally:
            close_socket(dealer, monitor)
