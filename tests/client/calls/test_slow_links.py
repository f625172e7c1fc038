"""A client on a slow link gets large replies."""

import time

import pytest
import zmq

from nokv.client.connections.connection import Endpoint
from nokv.client.connections.zmq_socket import STALL_MS, close_socket, open_socket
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
