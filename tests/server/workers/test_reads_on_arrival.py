"""A leader with a lease answers a small read on its arrival, under the same rules as a queued read."""

from nokv.proto.ids import LATEST, RegionId
from nokv.proto.kv import GetReply, GetRequest
from nokv.workers.region_host import RegionHost
from nokv.workers.replica.replica import Replica
from nokv.workers.replica_host import READS_PASS_MS
from tests.server.workers.cluster import Cluster


def leader_with_lease(cluster: Cluster) -> tuple[RegionHost, Replica, GetRequest]:
    leader = cluster.leader()
    cluster.answer(cluster.put(leader, b"k", b"v"))
    cluster.answer(cluster.get(leader, b"k"))
    host = cluster.core(leader).host
    replica = host.replicas[RegionId(1)]
    return host, replica, GetRequest(replica.region.epoch, b"k", LATEST)


def test_a_read_waits_when_the_time_of_its_pass_is_spent() -> None:
    host, replica, get = leader_with_lease(cluster := Cluster())

    assert isinstance(host.read_at_once(replica, get, cluster.now_ms), GetReply)
    assert host.read_at_once(replica, get, cluster.now_ms - READS_PASS_MS) is None


def test_a_read_waits_while_a_checkpoint_blocks_the_engine() -> None:
    host, replica, get = leader_with_lease(cluster := Cluster())

    host.begin_checkpoint()

    assert host.read_at_once(replica, get, cluster.now_ms) is None


def test_the_answer_is_dropped_if_the_lease_ends_during_the_read() -> None:
    _, replica, get = leader_with_lease(cluster := Cluster())

    assert replica.read_at_once(get, cluster.now_ms, lambda: cluster.now_ms + 10_000) is None


def test_only_a_read_at_a_timestamp_waits_for_a_proposed_write() -> None:
    host, replica, get = leader_with_lease(cluster := Cluster())
    assert replica.node.has_applied_all(replica.commit)

    cluster.put(cluster.leader(), b"k", b"new")
    cluster.until(lambda: len(replica.pipeline) > 0)

    assert not replica.node.has_applied_all(replica.commit)
    assert host.read_at_once(replica, GetRequest(get.epoch, b"k", cluster.timestamp()), cluster.now_ms) is None
    assert isinstance(host.read_at_once(replica, get, cluster.now_ms), GetReply)
