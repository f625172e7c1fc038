"""Moves of regions between the workers of a node, with crashes, and starts of a node with another number of workers."""

from random import Random
from typing import TYPE_CHECKING

from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, WorkerId
from nokv.proto.placement.moves import MoveWorkerRequest
from tests.sim.faults.kinds import Undo, fault
from tests.sim.options import MS

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

KILL_US_MAX = 300 * MS
"""Approximate duration of the move of a small region."""


@fault("change")
def move_worker(cluster: Cluster, rng: Random) -> None:
    """An administrator moves a node's replica of a region to another worker."""
    _move(cluster, rng)


@fault("change")
def move_kill(cluster: Cluster, rng: Random) -> None:
    """A process of a node is killed while a replica moves between its workers: one of the two workers, the manifest or
    the router."""
    store_id = _move(cluster, rng)
    if not store_id:
        return
    node, name_at, after_us = cluster.nodes[store_id], rng.random(), rng.randrange(KILL_US_MAX)

    def kill() -> None:
        names = sorted(node.children)
        if names:
            node.kill_child(names[int(name_at * len(names))])

    cluster.loop.after(after_us, kill)


@fault("change", longest_ms=1500)
def move_power(cluster: Cluster, rng: Random) -> Undo | None:
    """A node loses its power while a replica moves between its workers, or shortly afterwards."""
    store_id = _move(cluster, rng)
    if not store_id:
        return None
    node = cluster.nodes[store_id]
    mended: list[bool] = []

    def cut() -> None:
        if node.on and not mended:
            node.power_off()

    def repair() -> None:
        mended.append(True)
        cluster.start_again(store_id)

    cluster.loop.after(rng.randrange(KILL_US_MAX), cut)
    return repair


@fault("change", longest_ms=1500)
def other_workers(cluster: Cluster, rng: Random) -> Undo | None:
    """A node is killed, or loses its power, and starts again with another number of workers."""
    node = cluster.nodes[rng.choice(cluster.stores())]
    if not node.on:
        return None
    if rng.random() < 0.5:
        node.power_off()
    else:
        node.kill()
    node.set_workers(rng.choice((1, 2, 3, 4)))
    return lambda: cluster.start_again(node.store_id)


def _move(cluster: Cluster, rng: Random) -> int:
    """Request the move of a replica. Returns the store, or 0 if no node has two workers."""
    replicas = [
        (store_id, int(process.name.removeprefix("worker-")), region_id)
        for store_id in cluster.stores()
        for process in cluster.nodes[store_id].processes()
        if len(cluster.nodes[store_id].names) > 3
        for region_id in sorted(process.core.host.replicas)
        if region_id != GROUP_ZERO
    ]
    if not replicas:
        return 0
    store_id, worker, region_id = rng.choice(replicas)
    others = [one for one in range(len(cluster.nodes[store_id].names) - 2) if one != worker]
    target = rng.choice(others)
    cluster.trace.event(f"n{store_id} move r{region_id} from worker {worker} to {target}")
    body = encode_body(MoveWorkerRequest(region_id, WorkerId(target)))
    cluster.tell(store_id, encode(Kind.MOVE_WORKER, 4, GROUP_ZERO, body, deadline_ms=1000))
    return store_id
