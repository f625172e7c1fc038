"""A thread that sends a single request watches only one connection. The request still ends as any other."""

import threading
import time
from collections.abc import Iterator

import pytest

from nokv.client.connections.connection import Endpoint
from nokv.client.connections.latch import Latch
from nokv.client.connections.link import LOST_ANSWER, NO_ANSWER, Session
from nokv.client.connections.net import NetSettings, Request
from nokv.client.connections.socket_connections import SocketConnections
from nokv.proto.control import RoutesRequest, TsoRequest
from nokv.proto.frame import Kind, encode_body
from tests.client.fakes.fake_cluster import FakeCluster, Fault
from tests.client.fakes.fake_nodes import FakeNodes
from tests.processes.waiting import wait_until

PATIENCE_S = 60.0


def routes(nodes: FakeNodes, seconds: float = PATIENCE_S) -> Request:
    return Endpoint(nodes.address(1)), Kind.ROUTES, 0, encode_body(RoutesRequest(b"")), time.monotonic() + seconds, 0


def timestamp(nodes: FakeNodes, seconds: float = PATIENCE_S) -> Request:
    return Endpoint(nodes.address(1)), Kind.TSO, 0, encode_body(TsoRequest(1)), time.monotonic() + seconds, 0


@pytest.fixture
def connections(nodes: FakeNodes) -> Iterator[SocketConnections]:
    """Connections whose handshake with store 1 is complete."""
    made = SocketConnections(NetSettings(connect_timeout_s=PATIENCE_S), Session(), None, Latch())
    assert made.exchange([routes(nodes)])[0][0] == Kind.OK
    yield made
    made.close()


def test_a_late_answer_is_not_taken_for_that_of_the_next_request(
    connections: SocketConnections, nodes: FakeNodes
) -> None:
    expected = connections.exchange([routes(nodes)])
    for _ in range(20):
        connections.exchange([timestamp(nodes, seconds=0)])
        assert connections.exchange([routes(nodes)]) == expected


def test_a_request_without_an_answer_ends_when_it_is_due(connections: SocketConnections, nodes: FakeNodes) -> None:
    nodes.stall(1)
    assert connections.exchange([routes(nodes, seconds=0.01)])[0][0] == NO_ANSWER


def test_a_request_ends_when_its_connection_is_lost(
    connections: SocketConnections, nodes: FakeNodes, cluster: FakeCluster
) -> None:
    def kill_after_arrival() -> None:
        wait_until(lambda: cluster.count(Kind.TSO) > 0, "the request has arrived")
        nodes.kill(1)

    cluster.fail_next(Kind.TSO, Fault.LOSE_REPLY)
    killer = threading.Thread(target=kill_after_arrival)
    killer.start()
    ((code, _),) = connections.exchange([timestamp(nodes)])
    killer.join()
    assert code == LOST_ANSWER
