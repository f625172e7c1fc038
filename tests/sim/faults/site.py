"""Faults at fault sites, which are named places between two durable steps: a process crashes, fails or stalls there.

nokv.runtime.fault_sites lists the sites.
"""

from functools import partial
from random import Random
from typing import TYPE_CHECKING

from nokv.runtime.fault_sites import SITES
from nokv.storage.engine import StorageError
from tests.sim.environment.process import LoopProcess
from tests.sim.environment.sites import Act, Crashed
from tests.sim.faults.kinds import fault
from tests.sim.options import MS, log_uniform

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

SIMULATED_SITES = tuple(name for name in SITES if not name.startswith(("compaction.", "repair.")))
"""The engine of the simulator has no file to compact or to put aside."""


@fault("site")
def kill_at_site(cluster: Cluster, rng: Random) -> None:
    """A process is killed between two steps."""
    store_id = rng.choice(cluster.stores())
    _arm(cluster, rng, store_id, kill_action(cluster, store_id))


@fault("site")
def power_off_at_site(cluster: Cluster, rng: Random) -> None:
    """A node loses its power between two steps of one of its processes, and starts again later."""
    store_id, dark_us = rng.choice(cluster.stores()), int(log_uniform(rng, 50 * MS, 4000 * MS))
    _arm(cluster, rng, store_id, power_off_action(cluster, store_id, dark_us))


@fault("site")
def fail_at_site(cluster: Cluster, rng: Random) -> None:
    """The disk fails between two steps."""

    def act(_process: LoopProcess) -> None:
        raise StorageError("simulated I/O error at a fault site")

    _arm(cluster, rng, rng.choice(cluster.stores()), act)


@fault("site")
def stall_at_site(cluster: Cluster, rng: Random) -> None:
    """A process stalls between two steps, and continues late."""
    stall_us = int(log_uniform(rng, 10 * MS, 5000 * MS))

    def act(process: LoopProcess) -> None:
        process.stall_us += stall_us

    _arm(cluster, rng, rng.choice(cluster.stores()), act)


def kill_action(cluster: Cluster, store_id: int) -> Act:
    """Create an action that kills the process that passes the site."""

    def act(process: LoopProcess) -> None:
        raise Crashed(partial(cluster.nodes[store_id].kill_child, process.name))

    return act


def power_off_action(cluster: Cluster, store_id: int, dark_us: int) -> Act:
    """Create an action that takes the power from the node of the process that passes the site, for some time."""

    def power_off() -> None:
        cluster.nodes[store_id].power_off()
        cluster.loop.after(dark_us, cluster.start_again, store_id)

    def act(_process: LoopProcess) -> None:
        raise Crashed(power_off)

    return act


def _arm(cluster: Cluster, rng: Random, store_id: int, act: Act) -> None:
    name, count = rng.choice(SIMULATED_SITES), 1 + int(rng.expovariate(1.0))
    cluster.trace.event(f"n{store_id} armed: {name} at passing {count}")

    def noted(process: LoopProcess) -> None:
        cluster.trace.event(f"n{store_id} {process.name} is at {name}")
        act(process)

    cluster.sites.arm(store_id, name, count, noted)
