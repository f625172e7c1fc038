"""While many regions are written, their leaders tell the followers later what is committed."""

import pytest

from nokv.proto import kv
from nokv.proto.frame import Kind
from nokv.proto.ids import LATEST, RegionId
from nokv.proto.region import FIRST_EPOCH
from nokv.workers.hibernation import hibernation
from nokv.workers.hibernation.hibernation import ANNOUNCE_TICKS
from nokv.workers.replica.replica import Replica
from tests.server.workers.cluster import TICK_MS, Cluster

pytestmark = pytest.mark.pure_python


def replicas(cluster: Cluster) -> list[Replica]:
    return [cluster.core(store_id).host.replicas[RegionId(1)] for store_id in cluster.stores]


def agree(cluster: Cluster) -> bool:
    return len({replica.applied for replica in replicas(cluster)}) == 1


def hibernate(cluster: Cluster) -> bool:
    return all(replica.hibernating for replica in replicas(cluster))


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """A cluster whose leader hibernates although its followers have not applied the last write."""
    cluster = Cluster()
    cluster.leader()
    cluster.until(lambda: hibernate(cluster))
    monkeypatch.setattr(hibernation, "MANY_REGIONS", 1)
    assert not cluster.answer(cluster.put(cluster.leader(), b"k", b"v")).refused
    cluster.until(lambda: hibernate(cluster))
    assert not agree(cluster)
    return cluster


def test_followers_apply_the_last_write_without_a_further_request(cluster: Cluster) -> None:
    cluster.run((ANNOUNCE_TICKS + 2) * TICK_MS)
    assert agree(cluster) and hibernate(cluster)


def test_a_lost_announcement_is_repeated(cluster: Cluster) -> None:
    cluster.run((ANNOUNCE_TICKS - 1) * TICK_MS)
    cluster.cut(cluster.leader())
    cluster.run(2 * TICK_MS)
    cluster.heal()
    assert not agree(cluster)
    cluster.run((ANNOUNCE_TICKS + 2) * TICK_MS)
    assert agree(cluster)


def test_a_read_of_a_follower_does_not_wait_for_the_announcement(cluster: Cluster) -> None:
    read = kv.GetRequest(FIRST_EPOCH, b"k", LATEST, mode=kv.ReadMode.FOLLOWER)
    sent = cluster.send(cluster.leader() % 3 + 1, Kind.KV_GET, read)
    assert cluster.value(cluster.answer(sent, within_ms=2 * TICK_MS)) == b"v"


def test_an_entry_without_writes_is_announced_at_the_next_tick(cluster: Cluster) -> None:
    host = cluster.core(cluster.leader()).host
    host.replicas[RegionId(1)].propose_empty()
    host.touch(host.replicas[RegionId(1)])
    cluster.run(2 * TICK_MS)
    assert agree(cluster)


def test_the_next_leader_has_the_write(cluster: Cluster) -> None:
    cluster.crash(cluster.leader())
    assert cluster.value(cluster.answer(cluster.get(cluster.leader(), b"k"))) == b"v"
