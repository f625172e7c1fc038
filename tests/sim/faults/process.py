"""Faults of processes and machines: killed, suspended, slow, or without power."""

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from tests.sim.faults.kinds import Undo, fault
from tests.sim.options import MS, log_uniform

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster


@fault("process")
def kill_child(cluster: Cluster, rng: Random) -> None:
    """A router, manifest or worker is killed. The supervisor restarts the process."""
    node = cluster.nodes[rng.choice(cluster.stores())]
    if node.children:
        node.kill_child(rng.choice(sorted(node.children)))


@fault("process")
def kill_client(cluster: Cluster, rng: Random) -> None:
    """A client is killed during its operations, and a new client replaces it."""
    cluster.kill_client(rng.randrange(cluster.options.clients))


@fault("process", longest_ms=4000)
def kill_node(cluster: Cluster, rng: Random) -> Undo | None:
    """All processes of a node are killed, including the supervisor. The node starts again later."""
    return _down(cluster, rng.choice(cluster.stores()), power=False)


@fault("process", longest_ms=4000)
def power_off(cluster: Cluster, rng: Random) -> Undo | None:
    """A node loses its power and all data that was not synced."""
    return _down(cluster, rng.choice(cluster.stores()), power=True)


@fault("process", longest_ms=500)
def power_off_all(cluster: Cluster, rng: Random) -> Undo:
    """All nodes lose their power at once."""
    undos = [_down(cluster, store_id, power=True) for store_id in cluster.stores()]

    def repair() -> None:
        for undo in undos:
            if undo is not None:
                undo()

    return repair


@fault("process")
def pause_child(cluster: Cluster, rng: Random) -> Undo | None:
    """A process is suspended (SIGSTOP) and resumed later."""
    node = cluster.nodes[rng.choice(cluster.stores())]
    return pause(cluster, node.store_id, [rng.choice(sorted(node.children))] if node.children else [])


@fault("process")
def pause_node(cluster: Cluster, rng: Random) -> Undo | None:
    """A whole machine is suspended: it accepts connections, but answers no request."""
    node = cluster.nodes[rng.choice(cluster.stores())]
    return pause(cluster, node.store_id, sorted(node.children))


@fault("process")
def stall_in_turn(cluster: Cluster, rng: Random) -> Undo:
    """Processes of a node are suspended in the middle of a pass, after they have read the clock."""
    node = cluster.nodes[rng.choice(cluster.stores())]
    chance = log_uniform(rng, 0.02, 0.5)
    longest_us = int(log_uniform(rng, 100 * MS, 5000 * MS))

    def stall_us() -> int:
        return rng.randrange(longest_us) if rng.random() < chance else 0

    _set_stall(cluster, node.store_id, stall_us)
    return lambda: _set_stall(cluster, node.store_id, None)


@fault("process")
def slow_node(cluster: Cluster, rng: Random) -> Undo:
    """The processes of a node get little CPU time."""
    node = cluster.nodes[rng.choice(cluster.stores())]
    usual_us = cluster.options.turn_us[(node.store_id - 1) % cluster.options.stores]
    _set_pass_time(cluster, node.store_id, int(log_uniform(rng, 5 * MS, 150 * MS)))
    return lambda: _set_pass_time(cluster, node.store_id, usual_us)


def _down(cluster: Cluster, store_id: int, *, power: bool) -> Undo | None:
    node = cluster.nodes[store_id]
    if not node.on:
        return None
    if power:
        node.power_off()
    else:
        node.kill()
    return lambda: cluster.start_again(store_id)


def pause(cluster: Cluster, store_id: int, names: list[str]) -> Undo | None:
    """Suspend some processes of a node."""
    node = cluster.nodes[store_id]
    stopped = [node.children[name] for name in names]
    if not stopped:
        return None
    for child in stopped:
        child.stop()
    cluster.trace.event(f"n{store_id} stopped {' '.join(names)}")

    def repair() -> None:
        for child in stopped:
            if child.alive:
                child.cont()

    return repair


def _set_stall(cluster: Cluster, store_id: int, stall_us: Callable[[], int] | None) -> None:
    node = cluster.nodes[store_id]
    node.clock_stall_us = stall_us
    for process in node.processes():
        process.clock_stall_us = stall_us


def _set_pass_time(cluster: Cluster, store_id: int, turn_us: int) -> None:
    node = cluster.nodes[store_id]
    node.turn_us = turn_us
    for child in node.children.values():
        child.turn_us = turn_us
