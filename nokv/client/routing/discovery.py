"""Tells clients which nodes have joined or moved, also while the clients make no calls. Otherwise a client could no
longer find its cluster once all nodes that it knows have left.

One hidden thread serves all clients of a process, from their first connection until they are closed or dropped. It
needs neither their event loops nor their connections, which may have ended long ago.

- Clients that know the same nodes share one request. Its connection is closed after the reply.
- The result only adds nodes that a client can ask for the routes. So it never changes a route that works.
- The thread counts its pauses and reads no clock, because the tests of a program may run on virtual time.
"""

import os
import weakref
from _queue import SimpleQueue  # gevent replaces the class in `queue`
from collections import defaultdict
from contextlib import suppress
from functools import partial
from random import SystemRandom
from typing import Final

import msgspec
import zmq

from nokv.client.connections.connection import Endpoint
from nokv.client.connections.link import Session
from nokv.client.connections.net import Closable
from nokv.client.connections.zmq_socket import CurveKey, close_socket, open_socket, read_progress
from nokv.client.routing.region_cache import RegionCache
from nokv.proto.access import is_denial
from nokv.proto.control import HelloReply, RoutesReply, RoutesRequest, StoreInfo
from nokv.proto.errors import decode_error
from nokv.proto.frame import DECODE_ERRORS, FrameError, Kind, encode, encode_body, split
from nokv.proto.ids import GROUP_ZERO
from nokv.runtime.hidden_threads import pause, start_hidden
from nokv.runtime.ip_versions import begin_lookup
from nokv.runtime.socket_events import has_message

SINGLE_NODE_S: Final = 3
"""Time between two requests if the cluster has one node."""
SEVERAL_NODES_S: Final = 15
"""Time between two requests for a larger cluster, which a client loses only if all its nodes are replaced."""
REFUSED_S: Final = 600
"""Time between two requests after a node has refused the client's key. It is long, because nodes log and count each
refusal."""
WAIT_MS: Final = 3000
"""Longest wait for the connection, and for each reply."""

_newcomers: Final[dict[int, SimpleQueue[_Client]]] = {}
"""For each process id: the clients that the thread does not serve yet."""


class _RefusedError(Exception):
    """A node does not accept the client's key."""


class Discovery:
    """Registers one client with the background thread that asks for new nodes.

    Each process has one such thread, so a client that connects after a fork registers again.
    """

    def __init__(self, cache: RegionCache, session: Session) -> None:
        self._cache = cache
        self._session = session
        self._pid = 0

    def begin(self, net: Closable, curve: CurveKey | None) -> None:
        """See net.OnConnect."""
        pid = os.getpid()
        if self._pid == pid:
            return
        made: SimpleQueue[_Client] = SimpleQueue()
        newcomers = _newcomers.setdefault(pid, made)
        if newcomers is made and not start_hidden(partial(_serve, made)):
            del _newcomers[pid]
            return
        newcomers.put(_Client(self._cache, self._session, net, curve))
        self._pid = pid


class _Client:
    """What the thread knows about a client."""

    def __init__(self, cache: RegionCache, session: Session, net: Closable, curve: CurveKey | None) -> None:
        self.cache = cache
        self.session = session
        self.waited_s = 0
        self._net = weakref.ref(net)
        self._curve = curve
        self._is_refused = False

    def is_open(self) -> bool:
        net = self._net()
        return net is not None and not net.is_closing

    def is_due(self) -> bool:
        if not self.session.handshakes or not self.cache.knows_stores:
            return False
        if self._is_refused:
            return self.waited_s >= REFUSED_S
        return self.waited_s >= (SINGLE_NODE_S if len(self.cache.newest_stores) == 1 else SEVERAL_NODES_S)

    def list_stores(self) -> tuple[StoreInfo, ...] | None:
        """The stores according to any node; () if no node answers, None if the key is refused."""
        members = [Endpoint(store.client_addr, store.server_key) for store in self.cache.newest_stores]
        # Vary the order, because a first node that is cut off from the cluster would always return an outdated list.
        SystemRandom().shuffle(members)
        self._is_refused = False
        for endpoint in dict.fromkeys((*members, *self.cache.endpoints())):
            try:
                stores = self._ask(endpoint)
            except _RefusedError:
                self._is_refused = True
                continue
            if stores:
                self._is_refused = False
                return stores
        return None if self._is_refused else ()

    def _ask(self, endpoint: Endpoint) -> tuple[StoreInfo, ...]:
        if self._curve is not None and not endpoint.server_key:
            return ()
        with suppress(ConnectionError, zmq.ZMQError, FrameError, *DECODE_ERRORS):
            dealer, monitor = open_socket(endpoint, connect_ms=WAIT_MS, curve=self._curve)
            try:
                body = _exchange(dealer, monitor, Kind.HELLO, self.session.hello())
                node = msgspec.msgpack.decode(body, type=HelloReply)
                if self.session.mismatch(node) is None:
                    body = _exchange(dealer, monitor, Kind.ROUTES, RoutesRequest(limit=1))
                    return msgspec.msgpack.decode(body, type=RoutesReply).stores
            except TimeoutError:
                begin_lookup(endpoint.address)  # the next attempt may need IPv6
            finally:
                close_socket(dealer, monitor)
        return ()


def _serve(newcomers: SimpleQueue[_Client]) -> None:
    clients: list[_Client] = []
    while True:
        while not clients or not newcomers.empty():
            clients.append(newcomers.get())
        pause(1)
        clients = [client for client in clients if client.is_open()]
        _after_a_second(clients)


def _after_a_second(clients: list[_Client]) -> None:
    for client in clients:
        client.waited_s += 1
    if not any(client.is_due() for client in clients):
        return
    groups: defaultdict[object, list[_Client]] = defaultdict(list)
    for client in clients:
        groups[client.session.cluster_id, client.cache.newest_stores].append(client)
    for group in groups.values():
        _update(group)


def _update(group: list[_Client]) -> None:
    """Ask for the stores with the key of one client, and tell all clients."""
    asker = next((client for client in group if client.is_due()), None)
    if asker is None:
        return
    asker.waited_s = 0
    stores = asker.list_stores()
    if stores is None:
        return
    for client in group:
        client.waited_s = 0
        if stores:
            client.cache.newest_stores = stores


def _exchange(dealer: zmq.Socket[bytes], monitor: zmq.Socket[bytes], kind: Kind, request: msgspec.Struct) -> bytes:
    """Send a request, and return the body of its reply.

    Raises:
        ConnectionError, TimeoutError, _RefusedError: there is no such reply.
    """
    with suppress(zmq.Again):  # if sending fails, the loop below reads the reason from the monitor
        dealer.send(encode(kind, 1, GROUP_ZERO, encode_body(request), deadline_ms=WAIT_MS), zmq.NOBLOCK)
    while not has_message(dealer):
        progress = read_progress(monitor)
        if progress.refused_key:
            raise _RefusedError
        if progress.end:
            raise ConnectionError
        if not zmq.zmq_poll([(dealer, zmq.POLLIN), (monitor, zmq.POLLIN)], WAIT_MS):
            raise TimeoutError
    for reply in split(dealer.recv(zmq.NOBLOCK)):
        if reply.kind == Kind.OK:
            return bytes(reply.body)
        if is_denial(decode_error(reply.body)):
            raise _RefusedError
    raise ConnectionError
