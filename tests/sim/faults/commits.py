"""Faults at the steps of coordinated commits. A fault at a random time rarely hits the moment between two of them."""

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Final

from nokv.commits.machine import Phase
from nokv.workers.worker import Worker
from tests.sim.environment.network import FIRST_CLIENT
from tests.sim.faults.aim import between, cut_all
from tests.sim.faults.kinds import Undo, fault
from tests.sim.faults.process import pause
from tests.sim.options import MS

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

STEPS: Final = (
    *(Phase.PREWRITE_OTHERS, Phase.ONE_PHASE, Phase.PREWRITE, Phase.TIMESTAMP),
    *(Phase.REFRESH, Phase.COMMIT_SENT, Phase.ROLLBACK_PRIMARY),
)
LOOK_EVERY_US: Final = 300
CHOOSY_US: Final = 150 * MS
"""For how long a fault waits for the step that it has chosen. Afterwards it takes any step."""
WAIT_US: Final = 400 * MS

Strike = Callable[[int, str], Undo | None]
"""Gets the store and the name of a worker."""


@fault("commit", shortest_ms=500)
def kill_in_commit(cluster: Cluster, rng: Random) -> Undo:
    """The worker of a coordinator or of a participant is killed at a step of a commit."""

    def strike(store_id: int, name: str) -> None:
        cluster.nodes[store_id].kill_child(name)

    return _at_step(cluster, rng, strike)


@fault("commit", shortest_ms=500)
def pause_in_commit(cluster: Cluster, rng: Random) -> Undo:
    """Such a worker is suspended, and continues when others may have taken over."""
    return _at_step(cluster, rng, lambda store_id, name: pause(cluster, store_id, [name]))


@fault("commit", shortest_ms=500)
def cut_in_commit(cluster: Cluster, rng: Random) -> Undo:
    """The store of such a worker is cut off from the other stores, from the clients, or from both."""

    def strike(store_id: int, _name: str) -> Undo:
        stores = [other for other in cluster.stores() if other != store_id]
        clients = [place for place in cluster.places() if place >= FIRST_CLIENT]
        return cut_all(cluster, rng, between([store_id], rng.choice((stores, clients, stores + clients))))

    return _at_step(cluster, rng, strike)


def _at_step(cluster: Cluster, rng: Random, strike: Strike) -> Undo:
    step = rng.choice(STEPS)
    began_us = cluster.loop.now_us
    undos: list[Undo | None] = []

    def look() -> None:
        waited_us = cluster.loop.now_us - began_us
        if undos or waited_us > WAIT_US:
            return
        workers = [
            (store_id, process.name, process.core)
            for store_id in cluster.stores()
            for process in cluster.nodes[store_id].processes()
            if isinstance(process.core, Worker)
        ]
        for _store_id, _name, core in workers:
            for commit in core._coordinator.running:
                if commit.machine.phase is step or waited_us > CHOOSY_US:
                    region_id = rng.choice(commit.routes).region.id
                    for store_id, name, other in workers:
                        if region_id in other.host.replicas and other.host.replicas[region_id].leads:
                            cluster.trace.event(f"n{store_id} {name} is struck at {commit.machine.phase.name}")
                            undos.append(strike(store_id, name))
                            return
        cluster.loop.after(LOOK_EVERY_US, look)

    def repair() -> None:
        for undo in filter(None, undos):
            undo()
        undos.append(None)

    look()
    return repair
