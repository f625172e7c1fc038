"""Impairments: problems of one store or one link that last long, while everything else is healthy.

With a fault that heals within seconds, a cluster might pass the checks by simply waiting for the repair. An impairment
lasts until the run has measured how the cluster serves clients during the impairment (availability.py). An impairment
affects one store, or the link between two stores. Clients reach every store that runs.

To add an impairment, write a function with the decorator `impairment`, which impairs a store and returns a function
that repairs the store.
"""

from random import Random
from typing import TYPE_CHECKING, Final

from nokv.proto.ids import GROUP_ZERO
from tests.sim.environment.loop import US_PER_S
from tests.sim.environment.network import FIRST_CLIENT
from tests.sim.faults.aim import between, cut_all, leading
from tests.sim.faults.kinds import Begin, Undo
from tests.sim.options import MS

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

IMPAIRMENTS: Final[dict[str, Begin]] = {}

HOLD_US: Final = 22 * US_PER_S
"""How long an impairment lasts. The cluster needs less time to detect problems that are visible only in averages."""
DETECTION_US: Final = {"node-lossy": 10 * US_PER_S}
"""Additional time for impairments that show only by chance. Packet loss is usually detected within 4 s, but in one of
300 runs the connections have too few stalls for 12 s."""
PROBER: Final = 98
"""The number of the client that writes to every region."""


def impairment(begin: Begin) -> Begin:
    """Register an impairment under its function's name."""
    IMPAIRMENTS[begin.__name__.replace("_", "-")] = begin
    return begin


def impairments_of(selection: str) -> tuple[str, ...]:
    """Names from a list such as "link-cut,disk-slow". "all" selects every impairment.

    Raises:
        ValueError: there is no such impairment.
    """
    names = tuple(IMPAIRMENTS) if selection == "all" else tuple(filter(None, selection.split(",")))
    for name in names:
        if name not in IMPAIRMENTS:
            raise ValueError(f"there is no impairment named {name!r}; there are {', '.join(IMPAIRMENTS)}")
    return names


def _some_store(cluster: Cluster, rng: Random) -> int:
    """Choose a store, usually one that leads a region or group 0."""
    leaders = sorted({store_id for store_id, _peer in leading(cluster)})
    return rng.choice(leaders if leaders and rng.random() < 0.8 else cluster.stores())


def _some_link(cluster: Cluster, rng: Random) -> tuple[int, int]:
    """Choose two stores in any order, usually including group 0's leader."""
    control = [store_id for store_id, replica in leading(cluster) if replica.region_id == GROUP_ZERO]
    one = rng.choice(control if control and rng.random() < 0.7 else cluster.stores())
    other = rng.choice([store_id for store_id in cluster.stores() if store_id != one])
    return (one, other) if rng.random() < 0.5 else (other, one)


# ---- links -----------------------------------------------------------------------------------------------------------


@impairment
def link_cut(cluster: Cluster, rng: Random) -> Undo:
    """Two stores cannot reach each other. Both stores can reach all other stores."""
    one, other = _some_link(cluster, rng)
    return cut_all(cluster, rng, between([one], [other]))


@impairment
def link_one_way(cluster: Cluster, rng: Random) -> Undo:
    """One store does not receive the messages of another store. Messages in the other direction arrive."""
    return cut_all(cluster, rng, [_some_link(cluster, rng)])


@impairment
def isolated(cluster: Cluster, rng: Random) -> Undo:
    """One store and all other stores cannot reach each other. Clients reach all stores."""
    one = _some_store(cluster, rng)
    return cut_all(cluster, rng, between([one], [other for other in cluster.stores() if other != one]))


@impairment
def isolated_one_way(cluster: Cluster, rng: Random) -> Undo:
    """One store can only receive messages of other stores, or only send messages. Clients reach all stores."""
    one, mute = _some_store(cluster, rng), rng.random() < 0.5
    others = [other for other in cluster.stores() if other != one]
    return cut_all(cluster, rng, [(one, other) if mute else (other, one) for other in others])


@impairment
def node_lossy(cluster: Cluster, rng: Random) -> Undo:
    """One node loses half of the packets that it receives, sends, or both. This includes those of clients."""
    one, (receives, sends) = _some_store(cluster, rng), rng.choice(((True, False), (False, True), (True, True)))
    others = [place for place in (*cluster.places(), FIRST_CLIENT + PROBER) if place != one]
    ways = [(other, one) for other in others if receives] + [(one, other) for other in others if sends]
    cluster.net.packet_loss.update(dict.fromkeys(ways, 0.5))
    cluster.trace.event(f"n{one} loses packets on {ways}")
    return cluster.net.packet_loss.clear


# ---- disks -----------------------------------------------------------------------------------------------------------


@impairment
def disk_full(cluster: Cluster, rng: Random) -> Undo:
    """A store's file system has no space for its logs."""
    return _fill(cluster, _some_store(cluster, rng), rng.choice((0, 100, 5000)))


@impairment
def disk_nearly_full(cluster: Cluster, rng: Random) -> Undo:
    """A store's file system has less free space than `storage.free_bytes_min`, but enough for its logs."""
    return _fill(cluster, _some_store(cluster, rng), cluster.options.config.storage.free_bytes_min // 2)


@impairment
def disk_slow(cluster: Cluster, rng: Random) -> Undo:
    """Each sync of one store takes some hundred milliseconds longer than on other stores."""
    pace = cluster.nodes[_some_store(cluster, rng)].pace
    pace.extra_us = rng.choice((300, 400, 700)) * MS
    return lambda: setattr(pace, "extra_us", 0)


@impairment
def disk_hangs(cluster: Cluster, rng: Random) -> Undo:
    """A sync of one store does not end until the impairment ends."""
    pace = cluster.nodes[_some_store(cluster, rng)].pace
    pace.stalled_until_us = cluster.loop.now_us + HOLD_US
    return lambda: setattr(pace, "stalled_until_us", 0)


def _fill(cluster: Cluster, store_id: int, free_bytes: int) -> Undo:
    parts = tuple(cluster.nodes[store_id].parts.values())
    for part in parts:
        part.disk.fill(free_bytes)
    cluster.trace.event(f"n{store_id} has {free_bytes} bytes free")

    def repair() -> None:
        for part in parts:
            part.disk.clear()

    return repair


# ---- processes -------------------------------------------------------------------------------------------------------


@impairment
def node_paused(cluster: Cluster, rng: Random) -> Undo:
    """A machine is suspended: it accepts connections, but answers no request."""
    node = cluster.nodes[_some_store(cluster, rng)]
    return _pause(cluster, node.store_id, sorted(node.children))


@impairment
def process_paused(cluster: Cluster, rng: Random) -> Undo:
    """One process of a store is suspended, and the other processes run."""
    node = cluster.nodes[_some_store(cluster, rng)]
    return _pause(cluster, node.store_id, [rng.choice(sorted(node.children))])


@impairment
def node_down(cluster: Cluster, rng: Random) -> Undo:
    """A node is down."""
    store_id = _some_store(cluster, rng)
    cluster.nodes[store_id].power_off()
    return lambda: cluster.start_again(store_id)


@impairment
def node_restarting(cluster: Cluster, rng: Random) -> Undo:
    """A node is killed repeatedly, each time some seconds after its start."""
    node, mended = cluster.nodes[_some_store(cluster, rng)], list[bool]()
    lives_us, off_us = rng.randrange(1000, 8000) * MS, rng.randrange(100, 3000) * MS

    def kill() -> None:
        if not mended:
            node.kill()
            cluster.loop.after(off_us, start)

    def start() -> None:
        if not mended:
            cluster.start_again(node.store_id)
            cluster.loop.after(lives_us, kill)

    def repair() -> None:
        mended.append(True)
        cluster.start_again(node.store_id)

    kill()
    return repair


def _pause(cluster: Cluster, store_id: int, names: list[str]) -> Undo:
    stopped = [cluster.nodes[store_id].children[name] for name in names]
    for child in stopped:
        child.stop()
    cluster.trace.event(f"n{store_id} stopped {' '.join(names)}")

    def repair() -> None:
        for child in stopped:
            if child.alive:
                child.cont()

    return repair
