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
