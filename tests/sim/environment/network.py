"""The network between stores and clients, with everything that can go wrong on it.

Clients have connections that keep the order of messages and deliver each message once, like TCP. The client protocol
relies on ordered and reliable connections. Messages between stores can also be lost, repeated or reordered, because
Raft must handle the replacement of a connection.

- A connection between stores holds a limited number of messages.
- A message that arrives at a cut link is either dropped or held. Held messages are delivered in order when the
  link is repaired, like data in the buffers of a kernel. The sender does not notice at once that a link is cut.
- A *late* message is held until a fault releases it, while newer ones overtake it. A late request ends the connection
  of its client, like a proxy that has accepted the request and still forwards it.
- A link that loses packets delivers every message in order, like TCP: a connection stalls until a retransmission gets
  through, and then delivers all waiting messages at once.
"""

from collections.abc import Callable
from enum import Enum
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple, Protocol

import zmq

from nokv.client.connections.connection import Endpoint, Listener
from tests.sim.environment.loop import VirtualLoop
from tests.sim.trace import Trace

FIRST_CLIENT: Final = 101
"""Number of the first client. Places with lower numbers are stores."""
PIPE_MESSAGES_MAX: Final = 4096
RETRANSMIT_US: Final = 200_000
"""Time after which TCP repeats a lost packet. It doubles with each further loss."""
RETRANSMITS_MAX: Final = 5
"""Limits a stall to 6.2 s. Real connections are replaced after 8 s (`router.heartbeat_timeout_ms`)."""


class Cut(Enum):
    """What happens to messages that arrive at a cut link."""

    DROP = "they are gone"
    HOLD = "they arrive, late, when it heals"


class RouterEnd(Protocol):
    """The part of a store's router that the network uses."""

    alive: bool
    connections: dict[bytes, ClientConnection]

    def deliver_peer(self, message: bytes) -> None: ...
    def deliver_client(self, identity: bytes, message: bytes) -> None: ...


class Transit(NamedTuple):
    """A request of a client, or a message between stores, that is leaving."""

    source: int
    message: bytes
    hold: Callable[[], Callable[[], None]]
    """Makes the message late, and returns the function that releases it."""


Interceptor = Callable[[Transit], bool]
"""Returns whether it has held the message."""


class Network:
    """All links between places. `routers` has the running routers of each store."""

    def __init__(self, loop: VirtualLoop, rng: Random, trace: Trace, *, base_us: int) -> None:
        self._loop: Final = loop
        self._rng: Final = rng
        self._trace: Final = trace
        self.routers: Final[dict[int, list[RouterEnd]]] = {}

        self.base_us = base_us
        self.slow_us: Final[dict[tuple[int, int], int]] = {}
        """Additional delay of slow links."""
        self.packet_loss: Final[dict[tuple[int, int], float]] = {}
        """Share of the packets that lossy links lose."""
        self.loss = 0.0
        self.client_loss = 0.0
        self.duplication = 0.0
        self.reordering = 0.0
        self.pipe_messages_max = PIPE_MESSAGES_MAX
        self._cuts: dict[tuple[int, int], Cut] = {}
        self._held: dict[tuple[int, int], list[tuple[Callable[..., None], tuple[Any, ...]]]] = {}
        self.on_peer_message: Callable[[bytes], None] = lambda _message: None
        """Called for every message from one store to another."""
        self.interceptors: Final[list[Interceptor]] = []
        self._next_identity = 0
        self._connections: dict[int, list[ClientConnection]] = {}
        self.lost = self.repeated = self.reordered = self.held = 0

    # ---- cuts ------------------------------------------------------------------------------------------------------

    def cut(self, source: int, target: int, how: Cut) -> None:
        """Cut the link from `source` to `target`."""
        self._cuts[source, target] = how

    def heal(self, source: int, target: int) -> None:
        """Repair the link. Held messages are delivered before new ones."""
        if self._cuts.pop((source, target), None) is None:
            return
        for callback, args in self._held.pop((source, target), ()):
            self._loop.after(self.delay_us(source, target), callback, *args)

    def heal_all(self) -> None:
        """Repair all links, and make them fast and reliable again."""
        for source, target in sorted(self._cuts):
            self.heal(source, target)
        self.slow_us.clear()
        self.packet_loss.clear()
        self.loss = self.client_loss = self.duplication = self.reordering = 0.0

    @property
    def whole(self) -> bool:
        """Whether no link is cut."""
        return not self._cuts

    def is_cut_off(self, place: int) -> bool:
        """Whether a place reaches no store."""
        return all((place, store_id) in self._cuts for store_id in self.routers)

    # ---- moving ----------------------------------------------------------------------------------------------------

    def delay_us(self, source: int, target: int) -> int:
        """The delay of the next message between two places."""
        base_us = self.base_us
        return base_us + self._rng.randrange(base_us) + self.slow_us.get((source, target), 0)

    def arrival_us(self, source: int, target: int, at_us: int, previous_us: int) -> int:
        """When a message arrives that would arrive at `at_us` without packet loss. `previous_us`: arrival of the
        previous message of the connection. A message that waits for it is in the same retransmission."""
        if at_us <= previous_us:
            return previous_us
        loss = self.packet_loss.get((source, target), 0.0)
        for attempt in range(RETRANSMITS_MAX):
            if not self.chance(loss):
                break
            at_us += RETRANSMIT_US << attempt
        return at_us

    def move(self, source: int, target: int, at_us: int, callback: Callable[..., None], args: tuple[Any, ...]) -> None:
        """Call `callback` at the target at `at_us`, unless the link is cut."""
        cut = self._cuts.get((source, target))
        if cut is None:
            self._loop.at(at_us, callback, *args)
        elif cut is Cut.HOLD:
            self.held += 1
            self._held.setdefault((source, target), []).append((callback, args))
        else:
            self.lost += 1

    def is_intercepted(self, transit: Transit) -> bool:
        """Offer a message to the interceptors. Returns whether one of them holds it."""
        return any(intercept(transit) for intercept in tuple(self.interceptors))

    def chance(self, probability: float) -> bool:
        """Decide by chance whether something with this probability happens now."""
        return probability > 0.0 and self._rng.random() < probability

    def accepting_router(self, store_id: int) -> RouterEnd | None:
        """The router that gets a new connection to a store, as the kernel would choose it. None if no router runs."""
        routers = self.routers.get(store_id)
        if not routers:
            return None
        return self._rng.choice(routers) if len(routers) > 1 else routers[0]

    def peer_pipe(self, source: int, target: int, stall_us: Callable[[], int]) -> PeerPipe:
        """Open a connection from a process to another store's peer plane."""
        return PeerPipe(self, self._loop, source, target, stall_us)

    def arrive_at_peer(self, pipe: PeerPipe, message: bytes, counted: bool) -> None:
        """Deliver a message of another store."""
        pipe.under_way -= counted
        if pipe.router is None or not pipe.router.alive:
            pipe.router = self.accepting_router(pipe.target)
        router = pipe.router
        if router is not None:
            self._trace.message(pipe.source, pipe.target, message, "peer")
            router.deliver_peer(message)

    # ---- clients ---------------------------------------------------------------------------------------------------

    def dialer(self, place: int, addresses: dict[str, int]) -> Callable[[Endpoint, Listener], ClientConnection]:
        """A function that connects the client at `place`. `addresses` maps the address of each store to the store's
        place."""
        connections = self._connections.setdefault(place, [])

        def dial(endpoint: Endpoint, listener: Listener) -> ClientConnection:
            self._next_identity += 1
            identity = b"\0" + self._next_identity.to_bytes(4, "big")
            connection = ClientConnection(
                self, self._loop, self._trace, place, addresses[endpoint.address], identity, listener
            )
            if self._connections.get(place) is connections:
                connections.append(connection)
            else:  # a task of a dead process
                connection.close()
            return connection

        return dial

    def silence(self, place: int) -> None:
        """Close the connections of the dead process at this place, and let the process send and
        receive nothing more. A later `dialer` belongs to a new process."""
        for connection in self._connections.pop(place, ()):
            connection.close()


class PeerPipe:
    """A DEALER socket to another store, with the methods that the transport uses."""

    def __init__(self, net: Network, loop: VirtualLoop, source: int, target: int, stall_us: Callable[[], int]) -> None:
        self._net: Final = net
        self._loop: Final = loop
        self.source: Final = source
        self.target: Final = target
        self._stall_us: Final = stall_us
        self._last_at_us = 0
        self.under_way = 0
        self.router: RouterEnd | None = None
        """The router that has accepted the connection."""

    def connect(self, _address: str) -> None:
        """Do nothing: the socket is always connected."""

    def send(self, message: bytes, _flags: int = 0, *, copy: bool = True) -> None:
        """See zmq.Socket."""
        net, source, target = self._net, self.source, self.target
        if self.under_way >= net.pipe_messages_max:
            raise zmq.Again
        net.on_peer_message(message)
        way = (source, target)
        if not net.routers.get(target) and way not in net._cuts:
            raise zmq.Again
        if net.chance(net.loss):
            net.lost += 1
            return
        if net.interceptors and net.is_intercepted(Transit(source, message, partial(self._hold, message))):
            return
        at_us = self._loop.now_us + self._stall_us() + net.delay_us(source, target)
        if net.chance(net.reordering):
            net.reordered += 1
            at_us += 5 * net.delay_us(source, target)
        else:
            self._last_at_us = at_us = net.arrival_us(source, target, at_us, self._last_at_us)
        if net._cuts.get(way) is not Cut.DROP:
            self.under_way += 1
        net.move(source, target, at_us, net.arrive_at_peer, (self, message, True))
        if net.chance(net.duplication):
            net.repeated += 1
            again_us = at_us + net.delay_us(source, target)
            net.move(source, target, again_us, net.arrive_at_peer, (self, message, False))

    def _hold(self, message: bytes) -> Callable[[], None]:
        net = self._net
        return lambda: net.move(self.source, self.target, self._loop.now_us, net.arrive_at_peer, (self, message, False))

    def close(self, linger: int = 0) -> None:
        """See zmq.Socket."""


class ClientConnection:
    """A client's connection to a store. Messages stay in order in both directions until the connection breaks."""

    def __init__(
        self,
        net: Network,
        loop: VirtualLoop,
        trace: Trace,
        place: int,
        store_id: int,
        identity: bytes,
        listener: Listener,
    ) -> None:
        self._net: Final = net
        self._loop: Final = loop
        self._trace: Final = trace
        self.place: Final = place
        self.store_id: Final = store_id
        self.identity: Final = identity
        self._listener: Final = listener
        self._open = True
        self._is_held = False
        self._router: RouterEnd | None = None
        self._last_arrival_us = 0
        self._back_at_us = 0
        self._send_to_store(self._accept)

    # ---- the client's end ------------------------------------------------------------------------------------------

    def send(self, message: bytes) -> bool:
        """See connection.Connection."""
        net = self._net
        if not self._open:
            return True
        if self._is_held:  # the message that ends the connection may be lost
            self._send_to_client(self._lost, "connection reset")
        elif net.chance(net.client_loss):
            net.lost += 1
        elif not net.is_intercepted(Transit(self.place, message, partial(self._hold, message))):
            self._send_to_store(self._request, message)
        return True

    def _hold(self, message: bytes) -> Callable[[], None]:
        self._is_held = True
        self._send_to_client(self._lost, "connection reset")
        return partial(self._send_to_store, self._request, message)

    def close(self) -> None:
        """See connection.Connection."""
        if self._open:
            self._open = False
            if not self._is_held:
                self._send_to_store(self._hang_up)

    def break_off(self, reason: str) -> None:
        """Close the connection because the store has closed its end."""
        self._router = None
        self._send_to_client(self._lost, reason)

    def reply(self, message: bytes, stall_us: int) -> None:
        """Deliver a message of the router to this client."""
        if self._net.chance(self._net.client_loss):
            self._net.lost += 1
        else:
            self._send_to_client(self._received, message, stall_us=stall_us)

    # ---- on the way ------------------------------------------------------------------------------------------------

    def _send_to_store(self, callback: Callable[..., None], *args: object) -> None:
        net, place, store_id = self._net, self.place, self.store_id
        at_us = net.arrival_us(
            place, store_id, self._loop.now_us + net.delay_us(place, store_id), self._last_arrival_us
        )
        self._last_arrival_us = at_us
        net.move(place, store_id, at_us, callback, args)

    def _send_to_client(self, callback: Callable[..., None], *args: object, stall_us: int = 0) -> None:
        net, place, store_id = self._net, self.place, self.store_id
        at_us = self._loop.now_us + stall_us + net.delay_us(store_id, place)
        self._back_at_us = at_us = net.arrival_us(store_id, place, at_us, self._back_at_us)
        net.move(store_id, place, at_us, callback, args)

    # ---- events at the store ---------------------------------------------------------------------------------------

    def _accept(self) -> None:
        router = self._net.accepting_router(self.store_id)
        if router is None:
            self._send_to_client(self._lost, "connection refused")
            return
        self._router = router
        router.connections[self.identity] = self

    def _request(self, message: bytes) -> None:
        if self._router is not None and self._router.alive:
            self._trace.message(self.place, self.store_id, message, "ask")
            self._router.deliver_client(self.identity, message)
        else:  # the message that ends the connection was lost
            self._send_to_client(self._lost, "connection reset")

    def _hang_up(self) -> None:
        if self._router is not None:
            self._router.connections.pop(self.identity, None)

    def _received(self, message: bytes) -> None:
        if self._open:
            self._trace.message(self.store_id, self.place, message, "reply")
            self._listener.received(message)

    def _lost(self, reason: str) -> None:
        if self._open:
            self._open = False
            self._listener.lost(reason)
