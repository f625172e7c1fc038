"""Each request of a thread ends with its own answer, its deadline or the loss of its connection."""

import threading
import time
from collections.abc import Iterator

import pytest

from nokv.client.connections.blocking_net import BlockingNet
from nokv.client.connections.connection import Endpoint
from nokv.client.connections.link import LOST_ANSWER, NO_ANSWER, Session
from nokv.client.connections.net import NetSettings, Request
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
def connections(nodes: FakeNodes) -> Iterator[BlockingNet]:
    """Connections whose handshake with store 1 is complete."""
    made = BlockingNet(NetSettings(connect_timeout_s=PATIENCE_S), Session())
    assert made.request_many([routes(nodes)])[0][0] == Kind.OK
    yield made
    made.close(0)


def test_a_late_answer_is_not_taken_for_that_of_the_next_request(connections: BlockingNet, nodes: FakeNodes) -> None:
    expected = connections.request_many([routes(nodes)])
    for _ in range(20):
        connections.request_many([timestamp(nodes, seconds=0)])
        assert connections.request_many([routes(nodes)]) == expected


def test_a_request_without_an_answer_ends_when_it_is_due(connections: BlockingNet, nodes: FakeNodes) -> None:
    nodes.stall(1)
    assert connections.request_many([routes(nodes, seconds=0.01)])[0][0] == NO_ANSWER


def test_a_request_ends_when_its_connection_is_lost(
    connections: BlockingNet, nodes: FakeNodes, cluster: FakeCluster
) -> None:
    def kill_after_arrival() -> None:
        wait_until(lambda: cluster.count(Kind.TSO) > 0, "the request has arrived")
        nodes.kill(1)

    cluster.fail_next(Kind.TSO, Fault.LOSE_REPLY)
    killer = threading.Thread(target=kill_after_arrival)
    killer.start()
    ((code, _),) = connections.request_many([timestamp(nodes)])
    killer.join()
    assert code == LOST_ANSWER
