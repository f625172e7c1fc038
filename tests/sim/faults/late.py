"""Faults that separate a write from its answer. A late message arrives after its client has reconnected, has repeated
the call, or has given up."""

from collections.abc import Callable, Set
from random import Random
from typing import TYPE_CHECKING, Final

from nokv.proto.frame import Kind, split
from nokv.proto.kv import STAMPED_KINDS, WRITE_KINDS
from tests.sim.environment.network import FIRST_CLIENT, Cut, Transit
from tests.sim.faults.aim import between
from tests.sim.faults.kinds import Undo, fault
from tests.sim.options import MS, log_uniform

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

TARGETS: Final = (WRITE_KINDS | STAMPED_KINDS, {Kind.KV_COORDINATED})
"""A fault takes any write, or only coordinated commits, which have the most ways to continue."""
HELD_US: Final = (20 * MS, 12_000 * MS)
"""How long a message is late: from a few round trips to more than the timeout of a transaction."""
SILENCE_US: Final = (600 * MS, 1500 * MS)
"""Longer than a coordinator waits for another region, and shorter than the life of its locks."""


@fault("late", shortest_ms=500, longest_ms=12_000)
def late_requests(cluster: Cluster, rng: Random) -> Undo:
    """Connections of clients break while a proxy still has a write, and the proxy forwards the write later. In half of
    the cases, coordinators do not reach other regions until then."""
    held = _HeldMessages(cluster)
    kinds = rng.choice(TARGETS)
    share = log_uniform(rng, 0.05, 0.4)
    silent_until_us = 0

    def intercept(transit: Transit) -> bool:
        nonlocal silent_until_us
        silent_us = silent_until_us - cluster.loop.now_us
        if silent_us > 0:
            return _is_relayed(transit) and held.add(transit, silent_us)
        if not _is_request(cluster, transit, kinds) or rng.random() >= share:
            return False
        if rng.random() < 0.5:
            return held.add(transit, int(log_uniform(rng, *HELD_US)))
        silent_us = rng.randrange(*SILENCE_US)
        silent_until_us = cluster.loop.now_us + silent_us
        return held.add(transit, silent_us)

    return held.during(intercept)


@fault("late", shortest_ms=500, longest_ms=12_000)
def late_relays(cluster: Cluster, rng: Random) -> Undo:
    """Requests of coordinators, and the replies to them, arrive late."""
    held = _HeldMessages(cluster)
    share = log_uniform(rng, 0.01, 0.2)

    def intercept(transit: Transit) -> bool:
        return _is_relayed(transit) and rng.random() < share and held.add(transit, int(log_uniform(rng, *HELD_US)))

    return held.during(intercept)


@fault("late", shortest_ms=3000, longest_ms=9000)
def lost_answer(cluster: Cluster, rng: Random) -> Undo:
    """A write reaches its store, and its client is then cut off from all stores. The other clients continue."""
    net = cluster.net
    kinds = rng.choice(TARGETS)
    ways: list[tuple[int, int]] = []

    def cut_off(client: int) -> None:
        if intercept in net.interceptors and not any(map(net.is_cut_off, _clients(cluster))):
            cluster.trace.event(f"the client at {client} is cut off after a write")
            ways.extend(between([client], cluster.stores()))
            for way in ways:
                net.cut(*way, Cut.DROP)

    def intercept(transit: Transit) -> bool:
        if not ways and _is_request(cluster, transit, kinds):
            cluster.loop.after(0, cut_off, transit.source)
        return False

    def repair() -> None:
        net.interceptors.remove(intercept)
        for way in ways:
            net.heal(*way)

    net.interceptors.append(intercept)
    return repair


class _HeldMessages:
    """The late messages of one fault. Its end releases all of them."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster: Final = cluster
        self._sends: Final[list[Callable[[], None]]] = []

    def during(self, intercept: Callable[[Transit], bool]) -> Undo:
        """Offer all messages to `intercept` until the fault ends."""
        interceptors = self._cluster.net.interceptors
        interceptors.append(intercept)

        def repair() -> None:
            interceptors.remove(intercept)
            for send in self._sends.copy():
                self._release(send)

        return repair

    def add(self, transit: Transit, held_us: int) -> bool:
        """Hold a message, and return True."""
        self._cluster.trace.event(f"a message from {transit.source} is held for {held_us // MS} ms")
        send = transit.hold()
        self._sends.append(send)
        self._cluster.loop.after(held_us, self._release, send)
        return True

    def _release(self, send: Callable[[], None]) -> None:
        if send in self._sends:
            self._sends.remove(send)
            send()


def _clients(cluster: Cluster) -> range:
    return range(FIRST_CLIENT, FIRST_CLIENT + cluster.options.clients)


def _is_request(cluster: Cluster, transit: Transit, kinds: Set[int]) -> bool:
    """Whether a client of the workload sends one of these kinds."""
    return transit.source in _clients(cluster) and _has(transit, kinds)


def _is_relayed(transit: Transit) -> bool:
    return transit.source < FIRST_CLIENT and _has(transit, {Kind.PEER_RELAY})


def _has(transit: Transit, kinds: Set[int]) -> bool:
    return any(frame.kind in kinds for frame in split(transit.message))
