"""Faults of the network between stores, and between clients and stores."""

from random import Random
from typing import TYPE_CHECKING

from tests.sim.environment.network import FIRST_CLIENT, PIPE_MESSAGES_MAX
from tests.sim.faults.aim import between, cut_all, cut_with_clients, leading
from tests.sim.faults.kinds import Undo, fault
from tests.sim.options import MS, log_uniform

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster


@fault("net")
def loss(cluster: Cluster, rng: Random) -> Undo:
    """Single messages between stores are lost."""
    cluster.net.loss = log_uniform(rng, 0.01, 0.4)
    return lambda: setattr(cluster.net, "loss", 0.0)


@fault("net")
def client_loss(cluster: Cluster, rng: Random) -> Undo:
    """Requests and replies of clients are lost."""
    cluster.net.client_loss = log_uniform(rng, 0.01, 0.3)
    return lambda: setattr(cluster.net, "client_loss", 0.0)


@fault("net")
def duplication(cluster: Cluster, rng: Random) -> Undo:
    """Messages between stores arrive twice."""
    cluster.net.duplication = log_uniform(rng, 0.01, 0.5)
    return lambda: setattr(cluster.net, "duplication", 0.0)


@fault("net")
def reordering(cluster: Cluster, rng: Random) -> Undo:
    """Messages between stores arrive in another order."""
    cluster.net.reordering = log_uniform(rng, 0.01, 0.5)
    return lambda: setattr(cluster.net, "reordering", 0.0)


@fault("net")
def slow_link(cluster: Cluster, rng: Random) -> Undo:
    """Messages in one direction between two places are slow."""
    source, target = rng.sample(cluster.places(), 2)
    cluster.net.slow_us[source, target] = int(log_uniform(rng, 5 * MS, 2000 * MS))

    def repair() -> None:
        cluster.net.slow_us.pop((source, target), None)

    return repair


@fault("net")
def halves(cluster: Cluster, rng: Random) -> Undo:
    """The cluster, including the clients, is divided into two groups that cannot reach each other."""
    places = cluster.places()
    rng.shuffle(places)
    at = rng.randint(1, len(places) - 1)
    return cut_all(cluster, rng, between(places[:at], places[at:]))


@fault("net")
def isolate(cluster: Cluster, rng: Random) -> Undo:
    """One store cannot reach the other stores. Clients may still reach the isolated store."""
    one = rng.choice(cluster.stores())
    others = [place for place in cluster.stores() if place != one]
    return cut_all(cluster, rng, between([one], others))


@fault("net")
def one_way(cluster: Cluster, rng: Random) -> Undo:
    """One store can only receive messages, or only send messages."""
    one = rng.choice(cluster.stores())
    others = [place for place in cluster.stores() if place != one]
    out = rng.random() < 0.5
    return cut_all(cluster, rng, [(one, other) if out else (other, one) for other in others])


@fault("net")
def partial(cluster: Cluster, rng: Random) -> Undo:
    """Two stores cannot reach each other. Both stores can reach all other stores."""
    left, right = rng.sample(cluster.stores(), 2)
    return cut_all(cluster, rng, between([left], [right]))


@fault("net")
def ring(cluster: Cluster, rng: Random) -> Undo:
    """Each store reaches only its two neighbours on a ring. So every store reaches a majority, but a different one."""
    order = cluster.stores()
    rng.shuffle(order)
    count, reach = len(order), len(order) // 2
    ways = [
        (one, other)
        for at, one in enumerate(order)
        for to, other in enumerate(order)
        if one != other and min((at - to) % count, (to - at) % count) > (reach + 1) // 2
    ]
    return cut_all(cluster, rng, ways or between(order[:1], order[1:2]))


@fault("net")
def leader_cut(cluster: Cluster, rng: Random) -> Undo | None:
    """The leader of some region is cut off. Some clients still reach the isolated leader."""
    leaders = leading(cluster)
    return cut_with_clients(cluster, rng, rng.choice(leaders)[0], deaf=rng.random() < 0.2) if leaders else None


@fault("net", longest_ms=3000)
def flapping(cluster: Cluster, rng: Random) -> Undo:
    """A store is cut off and reachable again, alternating every 100 ms."""
    one = rng.choice(cluster.stores())
    others = [place for place in cluster.stores() if place != one]
    state: dict[str, Undo | None] = {"undo": None, "over": None}

    def flap() -> None:
        if state["over"] is not None:
            return
        undo, state["undo"] = state["undo"], None
        if undo is not None:
            undo()
        else:
            state["undo"] = cut_all(cluster, rng, between([one], others))
        cluster.loop.after(100 * MS, flap)

    def repair() -> None:
        state["over"] = repair
        if state["undo"] is not None:
            state["undo"]()

    flap()
    return repair


@fault("net")
def client_cut(cluster: Cluster, rng: Random) -> Undo:
    """A client cannot reach one store, in one direction or in both."""
    client = FIRST_CLIENT + rng.randrange(cluster.options.clients)
    store = rng.choice(cluster.stores())
    ways = between([client], [store])
    return cut_all(cluster, rng, ways if rng.random() < 0.5 else [rng.choice(ways)])


@fault("net")
def small_pipes(cluster: Cluster, rng: Random) -> Undo:
    """Connections between stores hold only a few messages."""
    cluster.net.pipe_messages_max = rng.choice((1, 2, 8))
    return lambda: setattr(cluster.net, "pipe_messages_max", PIPE_MESSAGES_MAX)
