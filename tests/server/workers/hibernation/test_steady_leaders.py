"""The leaders of several written regions skip most ticks, unless something waits for a tick."""

from collections import Counter

import pytest

from nokv.config import NodeConfig
from nokv.proto import kv
from nokv.proto.frame import Kind
from nokv.proto.ids import LATEST
from nokv.proto.raft import MessageType, decode_message
from nokv.proto.region import FIRST_EPOCH
from nokv.workers.hibernation.hibernation import STEADY_TICKS
from tests.server.workers.cluster import TICK_MS, Cluster, region

REGIONS = range(1, 6)
"""Each of them gets its ticks at another time."""
LEADER, PREFERRED, DELAYED = 1, 2, 3


def write(cluster: Cluster, ticks: int, value: bytes = b"v") -> int:
    """Write each region twice in each tick. Returns the duration of the slowest write in milliseconds."""
    slowest_ms = 0
    for _ in range(2 * ticks):
        began_ms = cluster.now_ms
        sent = [cluster.put(LEADER, b"%d" % number, value, region_id=number) for number in REGIONS]
        assert not any(cluster.answer(one).refused for one in sent)
        slowest_ms = max(slowest_ms, cluster.now_ms - began_ms)
        cluster.run(began_ms + TICK_MS // 2 - cluster.now_ms)
    return slowest_ms


def replicas(cluster: Cluster, store_id: int) -> list:
    return [cluster.core(store_id).host.replicas[number] for number in REGIONS]


@pytest.fixture
def cluster() -> Cluster:
    regions = [region(number, b"%d" % number, b"%d" % (number + 1)) for number in REGIONS]
    cluster = Cluster(*regions, config=NodeConfig())
    assert {cluster.leader(number) for number in REGIONS} == {LEADER}
    write(cluster, 3 * STEADY_TICKS)
    return cluster


def test_a_written_region_sends_little_more_than_its_entries(cluster: Cluster) -> None:
    appends = Counter()

    def count(_source, target, frame) -> bool:
        appends[target] += frame.kind == Kind.RAFT and decode_message(frame.body).type is MessageType.APP
        return False

    cluster.loses = count
    write(cluster, 20)
    entries = 2 * 20 * len(REGIONS)
    assert entries <= appends[PREFERRED] <= 1.15 * entries
    assert appends[DELAYED] <= 0.55 * entries


def test_every_follower_has_the_entries_after_one_tick(cluster: Cluster) -> None:
    cluster.run(TICK_MS)
    ends = [[one.log.last_index() for one in replicas(cluster, store_id)] for store_id in cluster.stores]
    assert ends[0] == ends[1] == ends[2]


def test_all_replicas_apply_the_last_write_and_hibernate(cluster: Cluster) -> None:
    cluster.run((STEADY_TICKS + 3) * TICK_MS)
    for store_id in cluster.stores:
        assert all(one.hibernating and one.applied == one.log.last_index() for one in replicas(cluster, store_id))


@pytest.mark.slow
@pytest.mark.parametrize("follower", [PREFERRED, DELAYED])
def test_a_read_of_a_follower_waits_at_most_one_tick(cluster: Cluster, follower: int) -> None:
    write(cluster, 1, b"new")
    reads = {
        number: kv.GetRequest(FIRST_EPOCH, b"%d" % number, LATEST, mode=kv.ReadMode.FOLLOWER) for number in REGIONS
    }
    sent = [cluster.send(follower, Kind.KV_GET, read, region_id=number) for number, read in reads.items()]
    cluster.run(TICK_MS + 10)
    assert {cluster.value(cluster.answer(one, within_ms=1)) for one in sent} == {b"new"}


def test_the_loss_of_the_preferred_follower_delays_writes_only_briefly(cluster: Cluster) -> None:
    cluster.crash(PREFERRED)
    assert write(cluster, 2) <= TICK_MS + 10
    assert write(cluster, 2) <= 10


def test_a_leader_that_is_cut_off_steps_down_and_is_replaced(cluster: Cluster) -> None:
    cluster.cut(LEADER)
    cluster.run((2 * NodeConfig().raft.election_ticks + STEADY_TICKS) * TICK_MS)
    assert not any(one.leads for one in replicas(cluster, LEADER))
    assert all(cluster.leader(number) != LEADER for number in REGIONS)
