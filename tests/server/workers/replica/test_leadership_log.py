"""A replica records each change of its leadership with the term and the cause."""

import pytest

from nokv.config import NodeConfig
from nokv.node.settings import with_changes
from tests.server.workers.cluster import Cluster


def events(cluster, store):
    return [(record.type.name, record.message) for record in cluster.core(store).host.journal.take()]


@pytest.fixture
def cluster():
    cluster = Cluster(config=NodeConfig())
    cluster.leader()
    cluster.run(3000)
    for store in cluster.stores:
        events(cluster, store)
    return cluster


@pytest.mark.slow
def test_requests_and_idle_time_cause_no_event(cluster):
    assert not cluster.answer(cluster.put(cluster.leader(), b"k", b"v")).refused
    cluster.run(20_000)

    assert not any(events(cluster, store) for store in cluster.stores)


@pytest.mark.slow
def test_both_sides_of_a_partition_explain_the_failover(cluster):
    old = cluster.leader()

    cluster.cut(old)
    cluster.put(old, b"k", b"v")
    cluster.run(12_000)
    cluster.heal()
    cluster.run(3000)

    new = cluster.leader()
    term = cluster.core(new).host.replicas[1].term
    elected = (
        f"region 1: node {new} is elected leader in term {term}: the former leader on node {old} has fallen silent"
    )
    assert events(cluster, new) == [("leader_elected", elected)]
    of_old = dict(events(cluster, old))
    assert list(of_old) == ["leadership_lost", "leader_missing", "leader_found"]
    assert "no majority has answered" in of_old["leadership_lost"]


@pytest.mark.parametrize("succeeds", [True, False])
def test_a_transfer_names_its_successor_and_its_cause(cluster, succeeds):
    old = cluster.leader()
    new = old % 3 + 1
    cluster.answer(cluster.put(old, b"k", b"v"))
    host = cluster.core(old).host
    if not succeeds:
        cluster.cut(new)

    assert host.replicas[1].transfer_leader(new, "its disk is slow") is None
    host.touch(host.replicas[1])
    cluster.run(2500)

    ((name, message),) = events(cluster, old)
    assert name == ("leadership_lost" if succeeds else "transfer_failed")
    assert f"node {new}" in message and message.endswith("because its disk is slow")
    assert (f"node {old} has transferred" in str(events(cluster, new))) == succeeds


def test_the_decisions_of_raft_are_recorded_only_while_the_level_is_debug(cluster):
    core = cluster.core(cluster.leader())

    for level, expected in [("debug", ["raft"]), ("info", [])]:
        core.apply_settings(with_changes(core.host.config, {"log.level": level}))
        core.host.replicas[1].node.campaign()

        assert [record.type.name for record in core.host.journal.take()] == expected
