"""Finds leaders, and the links between groups of places, for faults that affect certain stores."""

from random import Random
from typing import TYPE_CHECKING

from nokv.workers.replica.replica import Replica
from tests.sim.environment.network import FIRST_CLIENT, Cut
from tests.sim.faults.kinds import Undo

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster


def leading(cluster: Cluster) -> list[tuple[int, Replica]]:
    """(store, replica) of all replicas that consider themselves leader."""
    return [
        (store_id, peer)
        for store_id in cluster.stores()
        for process in cluster.nodes[store_id].processes()
        for peer in process.core.host.replicas.values()
        if peer.leads
    ]


def between(left: list[int], right: list[int]) -> list[tuple[int, int]]:
    """All links between two groups of places, in both directions."""
    return [way for one in left for other in right for way in ((one, other), (other, one))]


def cut_all(cluster: Cluster, rng: Random, ways: list[tuple[int, int]]) -> Undo:
    """Cut links. Either all cut links drop messages, or all cut links hold messages."""
    how = rng.choice((Cut.DROP, Cut.HOLD))
    for way in ways:
        cluster.net.cut(*way, how)
    cluster.trace.event(f"cut {how.name.lower()} {ways}")

    def repair() -> None:
        for way in ways:
            cluster.net.heal(*way)

    return repair


def cut_with_clients(cluster: Cluster, rng: Random, store_id: int, *, deaf: bool) -> Undo:
    """Cut off a store and about half of the clients from all other places. With `deaf`, the other stores still receive
    messages of the isolated store."""
    clients = [place for place in cluster.places() if place >= FIRST_CLIENT]
    inside = [store_id, *(client for client in clients if rng.random() < 0.5)]
    outside = [place for place in cluster.places() if place not in inside]
    ways = between(inside, outside)
    if deaf:
        heard = cluster.stores()
        ways = [way for way in ways if way[0] != store_id or way[1] not in heard]
    return cut_all(cluster, rng, ways)
