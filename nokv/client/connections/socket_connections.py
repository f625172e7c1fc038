"""The ZeroMQ connections of one thread of a blocking client. The thread sends and waits by itself, without a loop.

`BlockingNet` lends the connections to one exchange at a time, and closes them if an exception interrupts it.
"""

import logging
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import zmq
from zmq.backend import Socket, zmq_poll

from nokv.client.connections.connection import Endpoint
from nokv.client.connections.forks import Forkable, restart_after_fork
from nokv.client.connections.latch import Latch
from nokv.client.connections.link import UNSENT, Answer, Link, LinkState, Session, request_frame, sole_answer
from nokv.client.connections.net import AnswerSlot, NetSettings, Request
from nokv.client.connections.zmq_socket import (
    NOBLOCK,
    POLLIN,
    POLLOUT,
    CurveKey,
    close_socket,
    close_with,
    descriptor_of,
    failure_of,
    has_host_name,
    open_socket,
    read_progress,
)
from nokv.client.errors import AuthError, ClientForkedError, NokvError
from nokv.client.routing.backoff import BACKOFF_S_MAX, Backoff
from nokv.runtime.socket_events import events_of

POLL_MS_MAX: Final = 100
"""A waiting thread checks at this interval whether the client was closed. Nothing else can wake it."""
UNWATCHED_S_MAX: Final = 0.1
"""After this time without a look at all sockets, their events are read before requests are sent. A request to a node
that has closed its connection meanwhile then counts as unsent, so its outcome is known."""

_log: Final = logging.getLogger("nokv.net")
_READY: Final = LinkState.READY


class _Node:
    """One node as a thread sees it: the link, its sockets, and when to connect again."""

    __slots__ = ("__weakref__", "backoff", "dealer", "link", "monitor", "retry_at", "unsent", "watched")

    def __init__(self, link: Link, dealer: "zmq.Socket[bytes]", monitor: "zmq.Socket[bytes]", backoff: Backoff) -> None:
        self.link = link
        self.dealer = dealer
        self.monitor = monitor
        self.backoff = backoff
        self.retry_at = 0.0
        self.unsent: list[bytes] = []
        self.watched: list[tuple[Any, int]] = [(dealer, POLLIN), (descriptor_of(monitor), POLLIN)]
        """What a single request waits for. The monitor was read during the handshake, so its descriptor signals the
        next event, and libzmq need not be asked."""
        close_with(self, dealer, monitor)


class SocketConnections(Forkable):
    """The ZeroMQ connections of one thread."""

    def __init__(
        self,
        settings: NetSettings,
        session: Session,
        curve: CurveKey | None,
        closed: Latch,
    ) -> None:
        # Constant
        self._closed = closed
        self._settings = settings
        self._session = session
        self._curve = curve

        # Volatile
        self._is_forked = False
        self._nodes: dict[str, _Node] = {}
        self._failures: dict[str, str] = {}
        """Why no socket to an address could be opened."""
        self._poller = zmq.Poller()
        self._node_of_socket: dict[object, _Node] = {}
        self._next_id = 0
        self._polled_at = 0.0
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable. The sockets belong to the parent. If a signal handler forked, the interrupted request also
        belongs to the parent."""
        self._is_forked = True
        self._nodes, self._node_of_socket, self._poller = {}, {}, zmq.Poller()

    def exchange(self, requests: Sequence[Request]) -> list[Answer]:
        """Send requests and return all answers. After an exception the connections can only be closed."""
        if len(requests) == 1 and (answer := self._exchange_one(requests[0])) is not None:
            return [answer]
        if time.monotonic() > self._polled_at + UNWATCHED_S_MAX:
            self._poll(0)
        slots = [AnswerSlot() for _ in requests]
        last_due = 0.0
        for slot, (endpoint, kind, region_id, body, due, trace) in zip(slots, requests, strict=True):
            node = self._connect(endpoint)
            if node is None:
                slot.set_result((UNSENT, self._refusal_text(endpoint)))
                continue
            self._next_id += 1
            frame = request_frame(self._next_id, kind, region_id, body, due - time.monotonic(), trace)
            node.link.add(self._next_id, frame, slot, due)
            last_due = max(last_due, due)
        self._flush()
        for slot in slots:
            while slot.answer is None:
                self._process_events(last_due)
        return [slot.answer for slot in slots if slot.answer is not None]

    def _exchange_one(self, request: Request) -> Answer | None:
        """Send a request on a ready connection, and wait for that connection only. None: it cannot be sent at once.

        This is a fast path for case `get-16b-1r` of the benchmarks. If anything but the answer happens first, the link
        takes over the request.
        """
        endpoint, kind, region_id, body, due, trace = request
        node = self._nodes.get(endpoint.address)
        if node is None or node.link.state is not _READY or node.unsent or node.link.is_given_up():
            return None
        self._next_id = request_id = self._next_id + 1
        left_s = due - time.monotonic()
        try:
            Socket.send(node.dealer, request_frame(request_id, kind, region_id, body, left_s, trace), NOBLOCK)
        except zmq.Again:
            return None
        message = b""
        events = zmq_poll(node.watched, POLL_MS_MAX if left_s * 1000 > POLL_MS_MAX else max(0, int(left_s * 1000)))
        if events and events[0][0] is node.dealer and not self._is_forked:
            message = node.dealer.recv(NOBLOCK)
            if (answer := sole_answer(message, request_id)) is not None:
                return answer
        slot = AnswerSlot()
        node.link.add_sent(request_id, slot, due)
        if node.link.feed(message):
            self._disconnected(node)
        while slot.answer is None:
            self._process_events(due)
        return slot.answer

    def refusal(self, endpoint: Endpoint) -> NokvError | None:
        """Why the node cannot be used at all, or None."""
        node = self._nodes.get(endpoint.address)
        return node.link.refusal if node is not None and node.link.state is LinkState.REFUSED else None

    def close(self) -> None:
        """Close all sockets. Another thread may call this once the owner does not use them any more."""
        for node in self._nodes.values():
            if node.link.usable():
                node.link.lose("the client was closed")
                close_socket(node.dealer, node.monitor)
        self._nodes.clear()
        self._node_of_socket.clear()

    # ---- events -----------------------------------------------------------------------------------------------------

    def _process_events(self, until: float) -> None:
        """Wait for the next events, but not beyond `until` or the next deadline, and process them."""
        if self._is_forked:
            raise ClientForkedError("the process was forked during this call, which only the parent continues")
        now = time.monotonic()
        wake_at = until
        for node in self._nodes.values():
            if node.link.usable():
                wake_at = min(wake_at, node.link.expire(now))
                if not node.link.usable():
                    self._disconnected(node)
                    return
        if self._closed.is_set():
            self.close()  # ends every request, and tells the callers which ones were sent
            return
        self._poll(min(POLL_MS_MAX, max(0, math.ceil((wake_at - now) * 1000))))

    def _poll(self, wait_ms: int) -> None:
        """Wait for events of all sockets, and process them."""
        for socket, events in self._poller.poll(wait_ms):
            entry = self._node_of_socket.get(socket)
            if entry is None:
                continue  # an event of the other socket has just ended this connection
            if socket is entry.monitor:
                self._read_monitor(entry)
            else:
                self._receive(entry, events)
        self._polled_at = time.monotonic()
        self._flush()

    def _receive(self, node: _Node, events: int) -> None:
        while events & POLLIN and node.link.usable():
            node.link.feed(node.dealer.recv(NOBLOCK))
            events = events_of(node.dealer)
        if not node.link.usable():
            self._disconnected(node)
        elif node.link.state is LinkState.READY:
            node.backoff = Backoff(self._settings.random)

    def _read_monitor(self, node: _Node) -> None:
        progress = read_progress(node.monitor)
        if progress.found:
            node.link.looks_up = False
        if not progress.end:
            return
        self._receive(node, events_of(node.dealer))  # answers that arrived before the end are valid
        address = node.link.address
        if not node.link.usable():
            return
        if progress.refused_key:
            node.link.refuse(AuthError(f"{address}: {progress.end}", address=address))
        else:
            node.link.lose(progress.end)
        self._disconnected(node)

    def _flush(self) -> None:
        """Send the outboxes. Messages that do not fit into a socket's queue wait for the next call."""
        for node in self._nodes.values():
            if node.link.sendable or node.unsent:
                node.unsent += node.link.take()
                while node.unsent:
                    try:
                        node.dealer.send(node.unsent[0], NOBLOCK)
                    except zmq.Again:
                        break
                    del node.unsent[0]
                self._poller.modify(node.dealer, POLLIN | POLLOUT if node.unsent else POLLIN)

    # ---- connections ------------------------------------------------------------------------------------------------

    def _connect(self, endpoint: Endpoint) -> _Node | None:
        """The connection to a node, or a new one. None during the pause after a connection has failed."""
        node = self._nodes.get(endpoint.address)
        if node is not None and node.link.usable():
            return node
        now = time.monotonic()
        if node is not None and now < node.retry_at:
            return None
        self._next_id += 1
        handshake_due = now + self._settings.connect_timeout_s
        link = Link(endpoint.address, self._session, hello_id=self._next_id, handshake_due=handshake_due)
        connect_ms = max(1, int(self._settings.connect_timeout_s * 1000))
        try:
            dealer, monitor = open_socket(endpoint, connect_ms=connect_ms, curve=self._curve)
        except zmq.ZMQError as error:
            self._failures[endpoint.address] = failure = f"{endpoint.address}: {failure_of(error)}"
            _log.info("no connection to a node: %s", failure)
            return None
        self._failures.pop(endpoint.address, None)
        link.looks_up = has_host_name(endpoint)
        new = _Node(link, dealer, monitor, node.backoff if node is not None else Backoff(self._settings.random))
        self._nodes[endpoint.address] = new
        for socket in (dealer, monitor):
            self._poller.register(socket, POLLIN)
            self._node_of_socket[socket] = new
        # If the connection was refused already, the socket accepts nothing. The monitor will tell the reason.
        with suppress(zmq.Again):
            dealer.send(link.hello_message(), NOBLOCK)
        return new

    def _disconnected(self, node: _Node) -> None:
        """Close the sockets of a link that has ended, and pause before the next connection."""
        _log.info("no connection to a node: %s", node.link.refusal)
        if warning := node.link.take_warning():
            _log.warning("%s", warning)
        pause_s = BACKOFF_S_MAX if node.link.state is LinkState.REFUSED else node.backoff.next()
        node.retry_at = time.monotonic() + pause_s
        node.unsent.clear()
        for socket in (node.dealer, node.monitor):
            if self._node_of_socket.pop(socket, None) is not None:
                self._poller.unregister(socket)
        close_socket(node.dealer, node.monitor)

    def _refusal_text(self, endpoint: Endpoint) -> bytes:
        node = self._nodes.get(endpoint.address)
        if node is None or node.link.refusal is None or endpoint.address in self._failures:
            return self._failures.get(endpoint.address, f"{endpoint.address}: no connection").encode()
        return str(node.link.refusal).encode()
