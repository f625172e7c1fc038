"""A store that has reached the wrong node is told so, and connects again."""

from contextlib import closing
from functools import partial

import pytest

from nokv.config import NodeConfig
from nokv.proto.control import PeerHello, StoreInfo, Stores
from nokv.proto.frame import VERSION, Kind, encode, encode_body
from nokv.proto.ids import ClusterId, StoreId
from nokv.status.process_status import DialFault
from nokv.workers.transport.connection_monitor import ConnectionMonitor
from nokv.workers.transport.connections import Transport
from nokv.workers.transport.sockets import open_context, open_peer_sender
from tests.server.router.rig import Rig, silent, wait_until
from tests.server.router.wire import CLUSTER, OTHER, STORE


def hello(cluster: int, sender: int, receiver: int, *, reconnects: bool = True) -> bytes:
    body = PeerHello(VERSION, ClusterId(cluster), StoreId(sender), StoreId(receiver), reconnects=reconnects)
    return encode(Kind.HELLO, 0, 0, encode_body(body))


@pytest.mark.parametrize(
    "frame",
    [hello(CLUSTER, OTHER, 99), hello(CLUSTER + 1, OTHER, STORE), hello(CLUSTER, STORE, OTHER)],
    ids=["another store", "another cluster", "the sender itself"],
)
def test_a_store_reports_a_wrong_node_and_connects_again(frame: bytes) -> None:
    config = NodeConfig()
    target = StoreId(99)
    with Rig() as rig, open_context() as context:
        rig.manifest()
        open_socket = partial(open_peer_sender, context, config, None)
        with closing(Transport(config, lambda _to: frame, open_socket, ConnectionMonitor())) as transport:
            transport.set_stores(Stores((StoreInfo(target, "", rig.config.listen.peer),)))
            wait_until(lambda: transport.send(target, [b""]), "the first connection")
            wait_until(lambda: transport.update().reasons == {target: DialFault.WRONG_NODE}, "the report")
            wait_until(lambda: transport.update().connected == (target,), "the second connection")


def test_the_right_node_does_not_reply_and_no_node_replies_to_an_older_store() -> None:
    with Rig() as rig:
        rig.manifest()
        peer = rig.peer()
        peer.send(hello(CLUSTER, OTHER, STORE))
        peer.send(hello(CLUSTER, OTHER, 99, reconnects=False))
        wait_until(lambda: rig.stats.peer_messages >= 2, "both messages have arrived")
        assert silent(peer)
