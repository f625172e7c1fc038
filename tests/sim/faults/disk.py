"""Faults of disks: slow syncs, errors, full file systems and damaged data."""

from random import Random
from typing import TYPE_CHECKING

from nokv.runtime.exit_codes import EXIT_UNEXPECTED
from nokv.storage.engine import StorageError
from tests.sim.faults.kinds import Undo, fault
from tests.sim.options import MS, log_uniform

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster


@fault("disk")
def disk_stall(cluster: Cluster, rng: Random) -> Undo:
    """Each sync of a node takes longer by a random time, which is at most the duration of this fault."""
    pace = cluster.nodes[rng.choice(cluster.stores())].pace
    pace.stalled_until_us = cluster.loop.now_us + int(log_uniform(rng, 50 * MS, 5000 * MS))
    return lambda: setattr(pace, "stalled_until_us", 0)


@fault("disk")
def disk_error(cluster: Cluster, rng: Random) -> None:
    """The next call of a certain kind on a node's disk fails (EIO). The process that made the call ends."""
    node = cluster.nodes[rng.choice(cluster.stores())]
    part = node.parts[rng.choice(node.names[1:])]
    error = StorageError(f"simulated I/O error, exit {EXIT_UNEXPECTED}")
    operation = rng.choice(("append", "sync", "sync", "read", "create", "remove", "sync_directory", "checkpoint"))
    if operation == "checkpoint":
        part.engine.fail_next_checkpoint(error)
    else:
        part.disk.fail_next(operation, error)


@fault("disk", longest_ms=4000)
def disk_full(cluster: Cluster, rng: Random) -> Undo:
    """A node's file system has little or no free space."""
    node = cluster.nodes[rng.choice(cluster.stores())]
    free_bytes = rng.choice((0, 100, 5000, 1 << 20))
    for part in node.parts.values():
        part.disk.fill(free_bytes)

    def repair() -> None:
        for part in node.parts.values():
            part.disk.clear()

    return repair


@fault("disk", longest_ms=2000)
def bit_rot(cluster: Cluster, rng: Random) -> Undo | None:
    """A bit in the middle of a log flips while its node is down. The node must detect the damage. It refuses to
    start, unless the cluster can repair the worker."""
    store_id = cluster.damaged_store or rng.choice(cluster.stores())
    node = cluster.nodes[store_id]
    if not node.on or cluster.options.stores < 3:
        return None
    cluster.damaged_store = store_id
    node.kill()
    part = node.parts[rng.choice(node.names[1:])]
    name = next(iter(part.disk.names()), "")  # a node that has just joined has no log yet
    if name and (middle := part.durable_middle(name)):
        node.damaged = True
        at = rng.randrange(middle)
        part.disk.flip_bit(name, at, rng.randrange(8))
        cluster.trace.event(f"n{store_id} bit flipped in {name} at {at} of {part.disk.size(name)}")
    return lambda: cluster.start_again(store_id)
