"""Faults of clocks: wrong rates, and wall clocks that are set or stopped."""

from random import Random
from typing import TYPE_CHECKING, Final

from nokv.proto.ids import GROUP_ZERO
from tests.sim.faults.aim import leading
from tests.sim.faults.kinds import Undo, fault
from tests.sim.options import MS, log_uniform

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

YEAR_MS: Final = 365 * 86_400_000
STEPPING: Final = ("jump", "step", "steps-in-turns")
"""The faults that can put a majority of the clocks, and so the oracle, far ahead."""


def has_stepped(cluster: Cluster) -> bool:
    """Whether one of the faults in STEPPING has occurred."""
    return any(cluster.faults[name] for name in STEPPING)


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
    clock.jump(int(log_uniform(rng, 1000, YEAR_MS)) * rng.choice((1, -1)))


@fault("clock")
def freeze(cluster: Cluster, rng: Random) -> Undo:
    """The wall clock of a node stops."""
    clock = cluster.nodes[rng.choice(cluster.stores())].clock
    clock.freeze()
    return clock.thaw


@fault("clock", shortest_ms=1)
def step(cluster: Cluster, rng: Random) -> Undo:
    """A wall clock is wrong for some time, by a millisecond to a year. Often it is the clock of the oracle's node."""
    oracles = [store_id for store_id, replica in leading(cluster) if replica.region_id == GROUP_ZERO]
    store_id = rng.choice(oracles if oracles and rng.random() < 0.5 else cluster.stores())
    step_ms = int(log_uniform(rng, 1, YEAR_MS)) * rng.choice((1, -1))
    cluster.trace.event(f"the clock of n{store_id} steps by {step_ms} ms")
    clock = cluster.nodes[store_id].clock
    clock.jump(step_ms)
    return lambda: clock.jump(-step_ms)


@fault("clock", shortest_ms=500)
def steps_in_turns(cluster: Cluster, rng: Random) -> Undo:
    """One wall clock after another is wrong. Each is corrected at the moment at which the next one steps."""
    step_ms = int(log_uniform(rng, 1000, YEAR_MS)) * rng.choice((1, -1))
    turn_us = int(log_uniform(rng, 50 * MS, 2000 * MS))
    wrong = [cluster.nodes[rng.choice(cluster.stores())].clock]
    wrong[0].jump(step_ms)

    def pass_on() -> None:
        if wrong:
            wrong[0].jump(-step_ms)
            wrong[0] = cluster.nodes[rng.choice(cluster.stores())].clock
            wrong[0].jump(step_ms)
            cluster.loop.after(turn_us, pass_on)

    cluster.loop.after(turn_us, pass_on)
    return lambda: wrong.pop().jump(-step_ms)
