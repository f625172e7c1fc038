"""A client whose connections have ended while it was idle finds the nodes that run again."""

import logging
from contextlib import contextmanager

import pytest

import nokv
from nokv.proto.frame import Kind
from tests.client.fakes.any_client import AnyClient
from tests.client.fakes.fake_cluster import FakeCluster, Fault
from tests.client.fakes.fake_nodes import FakeNodes


def restart(nodes, *store_ids):
    for store_id in store_ids:
        nodes.kill(store_id)
        nodes.revive(store_id)


def asked(cluster, kind):
    return [request.store_id for request in cluster.received if request.kind == kind]


def errors(db):
    return [node.error for node in db.wait(db.client.cluster.status()).nodes]


@contextmanager
def on_lost_connection(caplog, action):
    """Run `action` when the client notices that a connection has ended."""

    def act(record):
        if record.msg.startswith("no connection"):
            action()
        return True

    log = logging.getLogger("nokv.net")
    log.addFilter(act)
    try:
        with caplog.at_level(logging.INFO, log.name):
            yield
    finally:
        log.removeFilter(act)


@pytest.mark.parametrize("restarted", [(1,), (3,), (1, 2, 3)])
@pytest.mark.parametrize("first_call", ["status", "regions", "connect"])
def test_an_idle_client_sees_a_healthy_cluster_after_restarts(db, nodes, restarted, first_call):
    errors(db)
    restart(nodes, *restarted)

    if first_call == "regions":
        assert len(db.wait(db.client.cluster.regions())) == 3
    elif first_call == "connect":
        db.connect()

    assert errors(db) == ["", "", ""]


def test_an_idle_client_learns_the_new_limits_of_its_only_node(kind):
    with FakeNodes(FakeCluster(store_count=1, limits={"value_bytes_max": 10})) as nodes:
        db = AnyClient(kind, nodes.url)
        db.put(b"k", b"v")
        nodes.cluster.limits["value_bytes_max"] = 1000
        restart(nodes, 1)

        db.put(b"k", bytes(100))
        db.end()


def test_a_restarted_node_is_asked_for_routes_only_after_the_others(nodes, cluster):
    with nokv.Client(nodes.url) as db:
        db.cluster.status()
        restart(nodes, asked(cluster, Kind.ROUTES)[-1])
        restarted = asked(cluster, Kind.ROUTES)[-1]
        cluster.received.clear()

        db.cluster.regions()

    assert restarted not in asked(cluster, Kind.ROUTES)


@pytest.mark.parametrize("was_connected", [False, True])
def test_status_waits_once_for_the_handshake_of_a_paused_node(nodes, cluster, was_connected):
    with nokv.Client(f"nokv://{nodes.address(1)}?connect_timeout=1s&timeout=20s") as db:
        if was_connected:
            db.cluster.status()
            restart(nodes, 3)
        cluster.received.clear()
        cluster.rule(lambda request: Fault.LOSE_REQUEST if request.store_id == 3 else None)

        assert "handshake" in db.cluster.status().nodes[2].error

    assert asked(cluster, Kind.HELLO).count(3) == 1


def test_a_stopped_node_is_still_reported(db, nodes):
    errors(db)
    nodes.kill(3)
    restart(nodes, 2)

    assert [bool(error) for error in errors(db)] == [False, False, True]


def test_a_close_during_the_call_prevents_the_repetition(caplog):
    with FakeNodes(FakeCluster(store_count=1)) as nodes, nokv.Client(nodes.url) as db:
        db.cluster.regions()
        restart(nodes, 1)

        with on_lost_connection(caplog, db.close), pytest.raises(nokv.ConnectError):
            db.cluster.regions()
