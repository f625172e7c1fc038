"""Crashes between the durable steps of moves: between the workers of a node, after a change of the number of workers,
and to a new store.

Random runs choose fault sites at random, and rarely a site in the middle of a move. The tests of this module crash a
process at each site, and a second time during the recovery. The node is the only store, so no other store has a copy of
the data.

world.py checks the result: the promises to clients, and one replica of each region on each node.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress

import pytest

from nokv import NokvError
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, StoreId, WorkerId
from nokv.proto.placement.moves import MoveWorkerRequest
from nokv.runtime.fault_sites import SITES
from tests.sim.cluster import Cluster
from tests.sim.faults.site import kill_action, power_off_action
from tests.sim.options import MS
from tests.sim.world import World, calm

ONLY = 1
"""The id of the only store."""
NEW = 4
"""The store that gets a new replica, in a cluster of four stores."""
MOVE_SITES = [name for name in SITES if name.startswith("move.")]
REHOME_SITES = [name for name in SITES if name.startswith("rehome.") and name != "rehome.renamed"]
"""`rehome.parts` concerns directories, which the simulator does not have. tests/processes/regions/test_move_sites.py
tests `rehome.parts`."""
OPENERS = {"move.dropped": "move.stopped", "move_record.settle": "move.durable"}
"""Site -> the site of an earlier crash, without which the process does not pass the first one."""
DEATHS = ["kill", "power"]


def crash_at(cluster: Cluster, crashes: Sequence[tuple[str, str]], store_id: int = ONLY) -> None:
    """Arm the first site. When a process crashes at a site, arm the next site."""
    if not crashes:
        return
    (name, how), later = crashes[0], crashes[1:]
    act = kill_action(cluster, store_id) if how == "kill" else power_off_action(cluster, store_id, 200 * MS)

    def die(process: object) -> None:
        crash_at(cluster, later, store_id)
        act(process)  # type: ignore[arg-type]

    cluster.sites.arm(store_id, name, 1, die)


def repeat(cluster: Cluster, what: Callable[[], None], every_us: int) -> None:
    """Repeat an action until the clients end."""

    def again() -> None:
        if cluster.loop.now_us < cluster.options.seconds * 1000 * MS:
            what()
            cluster.loop.after(every_us, again)

    cluster.loop.after(1500 * MS, again)


def check(world: World, crashes: int) -> None:
    report = world.run()
    assert not report.failure, report.failure
    assert not report.void and report.succeeded > 100
    assert world.cluster.sites.hit == crashes


@pytest.mark.slow
@pytest.mark.sample(3)
@pytest.mark.parametrize("how", DEATHS)
@pytest.mark.parametrize("name", [*MOVE_SITES, "move_record.end", "move_record.settle"])
def test_a_move_completes_despite_two_crashes(name: str, how: str) -> None:
    world = calm(workers=2, regions=2)
    cluster = world.cluster

    def move() -> None:
        """Move region 1 to the other worker."""
        for process in cluster.nodes[ONLY].processes():
            if 1 in process.core.host.replicas:
                other = WorkerId(1 - int(process.name.removeprefix("worker-")))
                body = encode_body(MoveWorkerRequest(1, other))  # type: ignore[arg-type]
                cluster.tell(ONLY, encode(Kind.MOVE_WORKER, 4, GROUP_ZERO, body, deadline_ms=1000))

    opener = OPENERS.get(name)
    crash_at(cluster, [(name, how) if opener is None else (opener, "kill"), (name, how)])
    repeat(cluster, move, 300 * MS)
    check(world, 2)


@pytest.mark.sample(1)
@pytest.mark.parametrize("how", DEATHS)
@pytest.mark.parametrize("name", REHOME_SITES)
def test_a_start_with_another_number_of_workers_completes_despite_two_crashes(name: str, how: str) -> None:
    world = calm(workers=2, regions=4, seconds=9)
    cluster = world.cluster
    wanted = [3, 1, 2] * 5

    def start_with_others() -> None:
        node = cluster.nodes[ONLY]
        if node.on:
            node.kill()
            node.set_workers(wanted.pop(0))
            cluster.start_again(ONLY)

    crash_at(cluster, [(name, how), (name, how)])
    repeat(cluster, start_with_others, 900 * MS)
    check(world, 2)
    assert cluster.nodes[ONLY].rehomed > 2


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("how", DEATHS)
@pytest.mark.parametrize("name", ["arrival.placed", "arrival.made"])
def test_a_new_replica_is_created_despite_two_crashes(name: str, how: str) -> None:
    """The manifest or the worker crashes before the replica without data is durable."""
    world = calm(stores=4)
    cluster = world.cluster
    (region,) = cluster.regions
    old = next(peer.store_id for peer in region.peers if peer.store_id != NEW)

    async def replace() -> None:
        while True:
            with suppress(NokvError):
                await world.clients.operator.cluster.replace_peer(region.id, old, NEW)
                return

    def begin() -> None:
        cluster.loop.create_task(replace()).add_done_callback(cluster.loop.note_end)

    assert region.peer_on(StoreId(NEW)) is None
    crash_at(cluster, [(name, how), (name, how)], NEW)
    cluster.loop.after(2500 * MS, begin)
    check(world, 2)
    assert {store_id for store_id, _process, _peer in world.watch.replicas()[region.id]} == {1, 2, 3, NEW} - {old}
