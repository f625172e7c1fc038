"""A cluster whose disks are all slow keeps serving, and a node whose checkpoints hang gives up its leaderships."""

import asyncio
from random import Random

import pytest
from msgspec.structs import replace

from nokv import NokvError
from nokv.config import NodeConfig
from tests.sim.environment.loop import US_PER_S
from tests.sim.environment.machine import simulated_machine
from tests.sim.faults.aim import leading
from tests.sim.faults.syncs import CHANGES, ChangeInSync
from tests.sim.health import FOR_EVER_US
from tests.sim.impairments.kinds import PROBER
from tests.sim.options import MS
from tests.sim.world import DEFAULT_TIMEOUT_S, World, calm


def put_repeatedly(world: World, count: int, timeout_s: float) -> None:
    """Raises NokvError if a put fails, except for the first three, in which the client learns that answers are slow."""

    async def work() -> None:
        client = world.clients.connect(PROBER, timeout_s)
        for number in range(count):
            try:
                await client.put(b"key", b"value")
            except NokvError:
                if number >= 3:
                    raise
            await asyncio.sleep(0.3)

    world.loop.run_until_complete(work(), within_us=120 * US_PER_S)


@pytest.mark.slow
@pytest.mark.parametrize("stores", [1, 3])
def test_puts_succeed_while_each_sync_of_each_node_takes_more_than_a_second(stores: int) -> None:
    world = World(replace(calm(stores=stores).options, config=NodeConfig()))
    with simulated_machine(world.loop, 1):
        world.cluster.start()
        world.loop.run_for(3 * US_PER_S)
        for node in world.cluster.nodes.values():
            node.pace.extra_us = 1200 * MS

        put_repeatedly(world, 15, DEFAULT_TIMEOUT_S)
    world.loop.end()


@pytest.mark.slow
@pytest.mark.parametrize("site", CHANGES)
def test_a_node_recovers_from_a_crash_after_a_change_that_arose_during_a_sync(site: str) -> None:
    stores = 3 if site == "merge.absorbed" else 4  # a merge needs both regions on the same stores
    world = calm(stores=stores, workers=2 if site == "move.copied" else 1, regions=4, seconds=10)
    faults: list[ChangeInSync] = []
    world.loop.after(1500 * MS, lambda: faults.append(ChangeInSync(world.cluster, Random(1), site)))

    report = world.run()

    assert not report.failure, report.failure
    assert faults[0].crashed and report.succeeded > 100


def test_writes_continue_after_the_checkpoints_of_the_leaders_have_begun_to_hang() -> None:
    world = calm(stores=3)
    with simulated_machine(world.loop, 1):
        world.cluster.start()
        world.loop.run_for(3 * US_PER_S)
        for part in world.cluster.nodes[leading(world.cluster)[0][0]].parts.values():
            part.engine.extra_us = FOR_EVER_US

        put_repeatedly(world, 20, 25.0)
    world.loop.end()
