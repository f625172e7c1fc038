"""Faults of clocks: wrong rates, and wall clocks that are set or stopped."""

from random import Random
from typing import TYPE_CHECKING

from tests.sim.faults.kinds import Undo, fault
from tests.sim.options import log_uniform

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster


@fault("clock")
def drift(cluster: Cluster, rng: Random) -> Undo:
    """The clocks of a node run up to 5 % too fast or too slow."""
    clock = cluster.nodes[rng.choice(cluster.stores())].clock
    clock.drift(rng.randint(-50_000, 50_000))
    return lambda: clock.drift(0)


@fault("clock")
def jump(cluster: Cluster, rng: Random) -> None:
    """The wall clock of a node is set forward or back, by a second to a year."""
    clock = cluster.nodes[rng.choice(cluster.stores())].clock
    clock.jump(int(log_uniform(rng, 1000, 365 * 86_400_000)) * rng.choice((1, -1)))


@fault("clock")
def freeze(cluster: Cluster, rng: Random) -> Undo:
    """The wall clock of a node stops."""
    clock = cluster.nodes[rng.choice(cluster.stores())].clock
    clock.freeze()
    return clock.thaw
