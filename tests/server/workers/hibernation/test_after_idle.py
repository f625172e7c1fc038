"""The first request after a pause does not wait for a tick."""

import pytest

from nokv.config import NodeConfig, RaftSection
from nokv.proto.frame import Kind
from nokv.proto.ids import LATEST
from nokv.proto.kv import GetRequest, ReadMode
from nokv.proto.region import FIRST_EPOCH
from tests.server.workers.cluster import TICK_MS, Cluster

ROUND_TRIP_MS = 2 * 2
"""Duration of a round trip. Messages of the cluster take 1 or 2 ms in each direction."""
SYNC_MS = 2
TURN_MS = 1
PAUSE_MS = 2000
"""A pause that is longer than a lease, and longer than the time after which an idle region hibernates."""


def idle_cluster(stores: int, *, sleeps: bool) -> tuple[Cluster, int]:
    """A cluster that was idle for PAUSE_MS after a write and is in the middle of a tick, and the store
    of its leader."""
    cluster = Cluster(stores=stores, config=NodeConfig(raft=RaftSection(hibernate_ticks=5 if sleeps else 0)))
    leader = cluster.leader()
    assert not cluster.answer(cluster.put(leader, b"k", b"v")).refused
    cluster.run(PAUSE_MS + TICK_MS // 3)
    assert all(replica.hibernating == sleeps for replica in cluster.core(leader).host.replicas.values())
    return cluster, leader


@pytest.mark.parametrize("mode", [ReadMode.LEASE, ReadMode.READ_INDEX])
@pytest.mark.parametrize("sleeps", [False, True])
@pytest.mark.parametrize("stores", [1, 3])
def test_the_first_get_after_a_pause_waits_for_one_round_trip_at_most(
    stores: int, sleeps: bool, mode: ReadMode
) -> None:
    cluster, leader = idle_cluster(stores, sleeps=sleeps)
    round_trip_ms = ROUND_TRIP_MS if stores > 1 else 0
    token = cluster.send(leader, Kind.KV_GET, GetRequest(FIRST_EPOCH, b"k", LATEST, mode))
    assert cluster.value(cluster.answer(token, within_ms=round_trip_ms + 2 * TURN_MS)) == b"v"


@pytest.mark.parametrize("sleeps", [False, True])
@pytest.mark.parametrize("stores", [1, 3])
def test_the_first_put_after_a_pause_waits_for_the_disk_and_one_round_trip_at_most(stores: int, sleeps: bool) -> None:
    cluster, leader = idle_cluster(stores, sleeps=sleeps)
    round_trip_ms = ROUND_TRIP_MS if stores > 1 else 0
    token = cluster.put(leader, b"k", b"w")
    assert not cluster.answer(token, within_ms=round_trip_ms + SYNC_MS + 2 * TURN_MS).refused
