"""When a repair holds a rolling restart back, and when a full disk holds a repair back, in a simulated cluster."""

from collections.abc import Callable, Iterator

import pytest
from msgspec.structs import replace

from nokv.config import MIB, ScheduleSection
from nokv.manifest.core import ManifestCore
from nokv.proto.formats import NEWEST_FORMAT
from nokv.proto.region import PeerRole
from nokv.status.health import ClusterHealth
from nokv.storage.engine import CorruptionError
from tests.sim.environment.loop import US_PER_S
from tests.sim.environment.machine import simulated_machine
from tests.sim.environment.node import MANIFEST
from tests.sim.health import HealthCheck
from tests.sim.impairments.kinds import PROBER
from tests.sim.options import MS
from tests.sim.world import World, calm

WORKER = "worker-0"
REGIONS = 3


class Scene:
    """Three nodes, of which node 1 gets damaged. Only the scheduler `repair` adds replicas."""

    def __init__(self) -> None:
        options = calm(stores=3, regions=REGIONS, schedule=ScheduleSection(replicas=0)).options
        self.world = World(replace(options, data_format=NEWEST_FORMAT))
        self.nodes = self.world.cluster.nodes
        self._health = HealthCheck(self.world.cluster, self.world.watch)

    def until(self, condition: Callable[[], object], within_s: int = 40) -> None:
        for _ in range(10 * within_s):
            if condition():
                return
            self.world.loop.run_for(100 * MS)
        raise AssertionError([report.sentence for report in self.reports()])

    def until_files_are_replaced(self) -> None:
        loop = self.world.loop
        loop.run_until(lambda: not self.is_damaged(), until_us=loop.now_us + 20 * US_PER_S)
        assert self.votes() == 0

    def reports(self) -> list[ClusterHealth]:
        return self._health.reports()

    def is_ready(self) -> bool:
        """Whether all nodes allow a restart, as `restart_pods` requires."""
        reports = self.reports()
        return len(reports) == len(self.nodes) and all(report.ready for report in reports)

    def says(self, text: str) -> bool:
        return any(text in problem.cause for report in self.reports() for problem in report.problems)

    def manifest(self, store_id: int) -> ManifestCore:
        return self.nodes[store_id].children[MANIFEST].core

    def votes(self) -> int:
        """The number of regions in which node 1 has a vote."""
        peers = (peer for region in self.manifest(3).machine.state.directory for peer in region.peers)
        return sum(peer.store_id == 1 and peer.role is PeerRole.VOTER for peer in peers)

    def damage(self, store_id: int = 1) -> None:
        node = self.nodes[store_id]
        node.damaged = True
        node.parts[WORKER].engine.damage(share=0.0)
        process = node.children[WORKER]
        process.exit(process.on_damage(CorruptionError("simulated finding of a scrub")))
        self.until(lambda: self.says(f"node {store_id}: the data of worker 0 are damaged"))

    def is_damaged(self) -> bool:
        return self.nodes[1].parts[WORKER].engine.is_damaged

    def put(self) -> None:
        async def work() -> None:
            await self.world.clients.connect(PROBER, 15.0).put(b"key", b"value")

        self.world.loop.run_until_complete(work(), within_us=20 * US_PER_S)

    def exhaust_disk(self, store_id: int) -> None:
        self.nodes[store_id].parts[WORKER].disk.fill(16 * MIB)
        self.nodes[store_id].children[WORKER].core.host.meter.file_bytes = 1000 * MIB  # no simulated file is measured


@pytest.fixture
def scene() -> Iterator[Scene]:
    made = Scene()
    with simulated_machine(made.world.loop, 1):
        made.world.cluster.start()
        made.world.loop.run_for(4 * US_PER_S)
        made.until(made.is_ready)
        yield made
    made.world.loop.end()


@pytest.mark.slow
@pytest.mark.parametrize("loses_power", [False, True])
def test_the_cluster_is_ready_only_when_the_repaired_node_has_its_votes(scene: Scene, loses_power: bool) -> None:
    scene.damage()
    if loses_power:
        scene.until_files_are_replaced()
        scene.nodes[1].power_off()
        scene.nodes[1].start()

    scene.until(scene.is_ready)

    assert (scene.is_damaged(), scene.votes()) == (False, REGIONS)


@pytest.mark.slow
def test_a_repair_that_waited_for_a_node_holds_the_next_restart_back(scene: Scene) -> None:
    scene.nodes[2].kill()
    scene.world.loop.run_for(4 * US_PER_S)
    scene.damage()
    scene.until(lambda: scene.says("serves what it can prove"))
    scene.put()

    scene.nodes[2].start()
    scene.until(scene.is_ready)

    assert (scene.is_damaged(), scene.votes()) == (False, REGIONS)


@pytest.mark.slow
def test_nothing_waits_for_replicas_that_do_not_fit_until_they_fit(scene: Scene) -> None:
    scene.damage()
    scene.until_files_are_replaced()
    scene.nodes[1].kill()
    disk = scene.nodes[1].parts[WORKER].disk
    disk.fill(scene.nodes[1].config.storage.free_bytes_min + MIB)
    scene.nodes[1].start()

    scene.until(scene.is_ready)
    assert scene.votes() == 0
    assert scene.says("node 1 gets 3 replicas again")

    disk.clear()
    scene.until(lambda: scene.votes() == REGIONS)


def test_nothing_waits_for_a_repair_without_an_intact_majority_and_no_loss_is_promised(scene: Scene) -> None:
    scene.nodes[3].kill()
    scene.world.loop.run_for(4 * US_PER_S)
    scene.damage(1)
    scene.damage(2)
    scene.nodes[3].start()

    scene.until(scene.is_ready)

    assert scene.is_damaged()
    assert not any(report.survives.losses["node"] for report in scene.reports())


@pytest.mark.slow
@pytest.mark.parametrize("is_closed", [False, True])
def test_writes_continue_while_the_full_disk_of_another_node_prevents_the_repair(scene: Scene, is_closed: bool) -> None:
    if is_closed:
        for store_id in scene.nodes:  # keeps the removals back until the disk is full
            scene.manifest(store_id)._scheduler.settings = ScheduleSection(replicas=0, repair=False)
        scene.damage()
        scene.until(lambda: scene.says("the cluster replaces them"))
    scene.exhaust_disk(2)
    scene.until(lambda: scene.manifest(1).heartbeats.space(0))
    if not is_closed:
        scene.damage()

    scene.until(lambda: scene.says("needs node 2, whose disk is full"))
    for _ in range(3):
        scene.put()
    assert (scene.is_damaged(), scene.votes()) == (True, REGIONS)

    for store_id in scene.nodes:
        scene.manifest(store_id).apply_settings(scene.nodes[store_id].config)
    scene.nodes[2].parts[WORKER].disk.clear()
    scene.until(scene.is_ready)
    assert (scene.is_damaged(), scene.votes()) == (False, REGIONS)
