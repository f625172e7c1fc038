"""A follower applies a few small entries together, but never keeps a read or the next tick waiting."""

from nokv.config import NodeConfig, RaftSection
from nokv.proto import kv
from nokv.proto.frame import Kind
from nokv.proto.ids import LATEST, RegionId, StoreId
from nokv.proto.region import FIRST_EPOCH
from nokv.workers.replica.replica import DEFERRED_BYTES_MAX, Replica
from tests.server.workers.cluster import Cluster


def follower_after_puts(value: bytes) -> tuple[Cluster, Replica]:
    """The follower on store 2, after four puts between two ticks."""
    cluster = Cluster(config=NodeConfig(raft=RaftSection(lazy_appends=0)))
    assert cluster.leader() == 1
    cluster.run(200)
    cluster.until(lambda: cluster.stores[StoreId(2)].ticking.due_ms - cluster.now_ms > 90)
    for _ in range(4):
        cluster.answer(cluster.put(1, b"k", value))
    return cluster, cluster.core(2).host.replicas[RegionId(1)]


def test_small_entries_wait_for_the_next_tick() -> None:
    cluster, follower = follower_after_puts(b"v")
    commit = follower.commit
    assert commit - follower.applied >= 2

    cluster.until(lambda: follower.applied >= commit, within_ms=100)


def test_large_entries_do_not_wait() -> None:
    _cluster, follower = follower_after_puts(bytes(DEFERRED_BYTES_MAX))
    assert follower.commit - follower.applied <= 1


def test_a_stale_read_gets_the_waiting_entries_applied() -> None:
    cluster, follower = follower_after_puts(b"v")
    commit = follower.commit

    cluster.send(2, Kind.KV_GET, kv.GetRequest(FIRST_EPOCH, b"k", LATEST, kv.ReadMode.FOLLOWER, 1000))
    cluster.run(1)

    assert follower.applied >= commit


def test_a_hibernating_follower_applies_its_waiting_entries_although_it_gets_no_ticks() -> None:
    """Its leader may have removed it, and then sends nothing more. The replica ends only when it has applied them."""
    cluster = Cluster(config=NodeConfig(raft=RaftSection(lazy_appends=0, hibernate_ticks=1)))
    assert cluster.leader() == 1
    host = cluster.core(2).host
    cluster.until(lambda: not host.awake)
    cluster.until(lambda: cluster.stores[StoreId(2)].ticking.due_ms - cluster.now_ms > 90)
    for _ in range(4):
        cluster.answer(cluster.put(1, b"k", b"v"))
    follower = host.replicas[RegionId(1)]
    assert follower.commit - follower.applied >= 2 and not host.awake
    cluster.blocked = {(1, 2), (2, 1)}

    cluster.until(lambda: follower.applied == follower.commit, within_ms=600)

    assert not host.awake
