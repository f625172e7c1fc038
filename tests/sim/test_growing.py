"""A cluster that began with one node becomes fault-tolerant when other nodes join, without any further command."""

from random import Random

import pytest

from nokv.config import ScheduleSection
from nokv.proto.ids import GROUP_ZERO
from nokv.proto.region import PeerRole
from tests.sim.environment.loop import US_PER_S
from tests.sim.faults.stores import join
from tests.sim.world import World, calm

REGIONS = (GROUP_ZERO, 1, 2, 3)


def voters(world: World) -> dict[int, set[int]]:
    """The stores with voting replicas of each region, as its leader knows them."""
    return {
        region_id: {int(one.store_id) for one in replica.region.peers if one.role is PeerRole.VOTER}
        for region_id, replicas in world.watch.replicas().items()
        for _store_id, _process, replica in replicas
        if replica.leads
    }


@pytest.mark.soak
def test_two_nodes_that_join_a_single_one_get_replicas_and_votes() -> None:
    """Without new replicas, all data would have only one copy for ever, although the cluster would count as healthy."""
    world = calm(regions=3, seconds=30, schedule=ScheduleSection(cooldown_ms=500))
    loop, seen = world.cluster.loop, []
    for at_s in (3, 6):
        loop.at(at_s * US_PER_S, join, world.cluster, Random(at_s))
    loop.at(6 * US_PER_S, lambda: seen.append(voters(world)))
    report = world.run()
    assert not report.failure, report.failure
    assert seen == [{region_id: {1} for region_id in REGIONS}], (
        "with only two stores, a region keeps one replica, because two replicas survive no more failures"
    )
    assert voters(world) == {region_id: {1, 2, 3} for region_id in REGIONS}


@pytest.mark.slow
@pytest.mark.parametrize("dead_ms", [0, 1500, 5000, 12_000])
def test_a_node_that_has_joined_and_died_gives_no_group_two_voters(dead_ms: int) -> None:
    """The third node joins `dead_ms` after the death of the second node, which counts as alive for a while."""
    world = calm(regions=3, seconds=30, schedule=ScheduleSection(cooldown_ms=200))
    cluster = world.cluster
    seen: list[set[int]] = []
    cluster.loop.at(2 * US_PER_S, join, cluster, Random(0))
    cluster.loop.at(5 * US_PER_S, lambda: cluster.nodes[2].kill())
    cluster.loop.at(5 * US_PER_S + dead_ms * 1000, join, cluster, Random(0))
    for at_s in range(5, 25):
        cluster.loop.at(at_s * US_PER_S, lambda: seen.extend(voters(world).values()))
    cluster.loop.at(25 * US_PER_S, cluster.start_again, 2)
    report = world.run()
    assert not report.failure, report.failure
    assert seen and all(stores == {1} for stores in seen)
    assert voters(world) == {region_id: {1, 2, 3} for region_id in REGIONS}, "the second node has returned"
