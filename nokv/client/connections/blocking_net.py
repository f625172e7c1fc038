"""Sends requests over connections of the calling thread. The twin for event loops is `async_net`.

ZeroMQ sockets belong to one thread. With its own connections, a thread sends and waits without a loop or another
thread.

Every request ends with an answer, a lost connection or a timeout. At most `max_inflight` requests of all threads are in
flight. Closing the net wakes every waiting thread.

A signal handler may interrupt a call at any point, use the same client, and raise an exception:

- A handler's calls use separate connections, so they never receive an answer that belongs to the interrupted call. The
  next handler reuses these connections.
- If an exception interrupts a request, the state of its connections is not known, so they are closed.
- A handler never deadlocks on a lock that its own thread holds: each lock is reentrant, or is taken and released inside
  one C function. `threading.Event` and `threading.Semaphore` are written in Python and not reentrant, so they are not
  used here.
"""

import logging
import math
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Final, Union

import zmq

from nokv.client.connections.connection import BlockingDial, Endpoint
from nokv.client.connections.direct_connections import DirectConnections
from nokv.client.connections.forks import Forkable, notice_fork, restart_after_fork
from nokv.client.connections.guard import Guard
from nokv.client.connections.latch import Latch
from nokv.client.connections.link import UNSENT, Answer, Link, LinkState, Session
from nokv.client.connections.net import BUSY, AnswerSlot, BuildBody, NetSettings, Request
from nokv.client.connections.zmq_socket import (
    POLLIN,
    POLLOUT,
    CurveKey,
    close_socket,
    close_with,
    failure_of,
    has_host_name,
    open_socket,
    read_progress,
)
from nokv.client.errors import AuthError, ClientClosedError, ClientForkedError, NokvError
from nokv.client.limits import EXPIRY_TS_AGE_S_MAX
from nokv.client.routing.backoff import BACKOFF_S_MAX, Backoff
from nokv.proto.region import Region
from nokv.runtime.socket_events import events_of

RenewTimestamp = Callable[[], None]
"""Takes a new timestamp for a request that has waited long; see `Writes`."""

POLL_MS_MAX: Final = 100
"""A waiting thread checks at this interval whether the client was closed. Nothing else can wake it."""

THREADS_MAX: Final = 32_768
"""A higher `max_inflight` has no effect: a thread waits for one request at a time."""

_log: Final = logging.getLogger("nokv.net")

_Connections = Union["SocketConnections", DirectConnections]


class _Slot:
    """The right to have a request in flight. If a signal handler raises, the finalizer returns the slot to the pool."""

    __slots__ = ("_others",)

    def __init__(self, others: "weakref.ref[SimpleQueue[_Slot]]") -> None:
        self._others = others

    def __del__(self) -> None:
        others = self._others()
        if others is not None:
            others.put(_Slot(self._others))


class _ThreadState(threading.local):
    """What each thread has for itself."""

    def __init__(self) -> None:
        self.free: list[_Connections] = []
        """The connections that no request uses. There are several if signal handlers use the client."""
        self.calls = 0
        """Calls of the user that have begun and not ended. There are several if signal handlers use the client."""
        self.takes_slot = False
        """Whether a request of this thread has a slot or waits for one."""


class BlockingNet(Forkable):
    """The connections of one Client, separate for each thread."""

    def __init__(self, settings: NetSettings, session: Session, dial: BlockingDial | None = None) -> None:
        # Constant
        self._settings = settings
        self._session = session
        self._dial = dial
        self._curve = settings.curve_key()
        self._close_callbacks: list[Callable[[float], None]] = []

        # Volatile
        self._closing = False
        self._reset()
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable. A client that the parent has closed stays closed."""
        self._settings.random.seed()  # the parent has the same generator
        self._reset()

    def _reset(self) -> None:
        # Shared by all threads
        self._closed = Latch()
        self._slots: SimpleQueue[_Slot] = SimpleQueue()
        for _ in range(min(self._settings.max_inflight, THREADS_MAX)):
            self._slots.put(_Slot(weakref.ref(self._slots)))
        self._guard = Guard()
        self._idle = self._guard.condition()
        self._calls = 0
        self._connections: weakref.WeakSet[_Connections] = weakref.WeakSet()
        """The connections of all threads. The set is weak, because connections end with their thread, and a thread may
        end without notice."""
        self._running: dict[str, threading.RLock] = {}

        self._thread = _ThreadState()

    @property
    def is_direct(self) -> bool:
        """Whether nodes are reached by function calls (`dial`). Then there are no background threads."""
        return self._dial is not None

    # ---- checks and clock -------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check that the client can be used.

        Raises:
            ClientClosedError: the client is closed.
        """
        notice_fork()
        if self._closing:
            raise ClientClosedError("the client is closed")

    def now(self) -> float:
        """The monotonic clock, in seconds."""
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        """Wait. Returns early if the client is closed."""
        self._closed.wait(seconds)

    # ---- requests ---------------------------------------------------------------------------------------------------

    def request(
        self,
        endpoint: Endpoint,
        kind: int,
        region: Region,
        build: BuildBody,
        *,
        due: float,
        trace: int = 0,
        unbounded: bool = False,
        slot_due: float = 0.0,
        renew_timestamp: RenewTimestamp | None = None,
    ) -> Answer:
        """Send one request and wait for its answer until `due`.

        If max_inflight requests are in flight, the request waits for a free slot until `slot_due`, and `due` is
        extended by the time waited. The body is made when the request is sent, after `renew_timestamp` if the wait was
        long. `unbounded` requests need no slot.
        """
        thread = self._thread
        if unbounded or thread.takes_slot:
            # A signal handler must not wait for the slot of the request that it interrupts.
            return self.request_many(((endpoint, kind, region.id, build(region), due, trace),))[0]
        began, slot_due = time.monotonic(), max(due, slot_due)
        slot: _Slot | None = None
        try:
            thread.takes_slot = True
            slot = self._slots.get(timeout=max(0.0, slot_due - began))
            if renew_timestamp is not None and time.monotonic() > began + EXPIRY_TS_AGE_S_MAX:
                renew_timestamp()
            due = min(due + time.monotonic() - began, slot_due)
            return self.request_many(((endpoint, kind, region.id, build(region), due, trace),))[0]
        except Empty:
            return BUSY, b"max_inflight requests are in flight"
        finally:
            thread.takes_slot = False
            if slot is not None:
                self._slots.put(slot)

    def request_many(self, requests: Sequence[Request]) -> list[Answer]:
        """Send requests together and return all answers in their order. These requests need no slots.

        Raises:
            ClientClosedError: the client was closed.
        """
        free = self._thread.free
        with self._guard:
            if self._closed.is_set():
                raise ClientClosedError("the client was closed")
            connections = free.pop() if free else self._new_connections()
            connections.busy = True
        try:
            answers = connections.exchange(requests)
        except BaseException:
            connections.close()  # a signal handler may have raised anywhere, so their state is unknown
            raise
        with self._guard:
            connections.busy = False
            free.append(connections)
            if self._closed.is_set():
                connections.close()
        return answers

    def refusal(self, endpoint: Endpoint) -> NokvError | None:
        """Why the node cannot be used at all (protocol, cluster or key), or None."""
        free = self._thread.free
        return free[-1].refusal(endpoint) if free else None

    def _new_connections(self) -> _Connections:
        new: _Connections
        if self._dial is not None:
            new = DirectConnections(self._settings, self._session, self._dial, self._closed)
        else:
            new = SocketConnections(self._settings, self._session, self._curve, self._closed)
        self._connections.add(new)
        return new

    # ---- calls and closing ------------------------------------------------------------------------------------------

    def run_shared(self, name: str, work: Callable[[float], None], *, due: float) -> None:
        """Run `work(due)`. If another thread is running it, wait for its end or for `due` instead.

        `work` takes at most `connect_timeout`. If the other thread takes longer, an exception has stopped it. A signal
        handler does not wait for its own thread, but runs `work`, too.

        Raises:
            NokvError: the error of `work`.
        """
        lock = self._running.setdefault(name, threading.RLock())
        if lock.acquire(blocking=False):
            try:
                work(due)
            finally:
                lock.release()
        elif lock.acquire(timeout=min(self._settings.connect_timeout_s, max(0.0, due - time.monotonic()))):
            lock.release()
        else:
            work(due)

    def call_started(self) -> None:
        """Count a call of the user."""
        with self._guard:
            self._calls += 1
            self._thread.calls += 1

    def call_ended(self) -> None:
        """See `call_started`."""
        with self._guard:
            self._calls -= 1
            self._thread.calls -= 1
            self._idle.notify_all()

    def on_close(self, finish: Callable[[float], None]) -> None:
        """Call `finish(seconds)` on closing, after the calls have ended and before the connections close."""
        self._close_callbacks.append(finish)

    def close(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for calls in flight, then end everything. Closing twice has no effect.

        A signal handler does not wait for the interrupted call, because that call cannot continue until the handler
        returns.
        """
        notice_fork()
        until = time.monotonic() + timeout_s
        own_calls = self._thread.calls
        with self._guard:
            if self._closing:
                return
            self._closing = True
        try:
            with self._guard:
                self._idle.wait_for(lambda: self._calls <= own_calls, timeout_s)
            for finish in self._close_callbacks:
                finish(max(0.0, until - time.monotonic()))
        finally:  # also if an exception interrupts this thread
            with self._guard:
                self._closed.set()
                # Connections that are not busy can be closed here, because their thread cannot use them again. Busy
                # ones are closed by their threads, which check `_closed` every POLL_MS_MAX.
                for connections in list(self._connections):
                    if not connections.busy:
                        connections.close()

    @property
    def is_open(self) -> bool:
        """Whether connections were made and not closed."""
        return not self._closing and bool(self._connections)


class _Node:
    """One node as a thread sees it: the link, its sockets, and when to connect again."""

    __slots__ = ("__weakref__", "backoff", "dealer", "link", "monitor", "retry_at", "unsent")

    def __init__(self, link: Link, dealer: "zmq.Socket[bytes]", monitor: "zmq.Socket[bytes]", backoff: Backoff) -> None:
        self.link = link
        self.dealer = dealer
        self.monitor = monitor
        self.backoff = backoff
        self.retry_at = 0.0
        self.unsent: list[bytes] = []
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

        # Volatile. The net's lock protects `busy`; the rest belongs to the thread that uses the connections.
        self.busy = False
        self._is_forked = False
        self._nodes: dict[str, _Node] = {}
        self._failures: dict[str, str] = {}
        """Why no socket to an address could be opened."""
        self._poller = zmq.Poller()
        self._node_of_socket: dict[object, _Node] = {}
        self._next_id = 0
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable. The sockets belong to the parent. If a signal handler forked, the interrupted request also
        belongs to the parent."""
        self._is_forked = True
        self._nodes, self._node_of_socket, self._poller = {}, {}, zmq.Poller()

    def exchange(self, requests: Sequence[Request]) -> list[Answer]:
        """Send requests and return all answers. After an exception the connections can only be closed."""
        slots = [AnswerSlot() for _ in requests]
        last_due = 0.0
        for slot, (endpoint, kind, region_id, body, due, trace) in zip(slots, requests, strict=True):
            node = self._connect(endpoint)
            if node is None:
                slot.set_result((UNSENT, self._refusal_text(endpoint)))
                continue
            self._next_id += 1
            deadline_ms = max(1, int((due - time.monotonic()) * 1000))
            node.link.add(
                self._next_id, kind, region_id, body, waiter=slot, due=due, deadline_ms=deadline_ms, trace=trace
            )
            last_due = max(last_due, due)
        self._flush()
        for slot in slots:
            while slot.answer is None:
                self._process_events(last_due)
        return [slot.answer for slot in slots if slot.answer is not None]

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
        wait_ms = min(POLL_MS_MAX, max(0, math.ceil((wake_at - now) * 1000)))
        for socket, events in self._poller.poll(wait_ms):
            entry = self._node_of_socket.get(socket)
            if entry is None:
                continue  # an event of the other socket has just ended this connection
            if socket is entry.monitor:
                self._read_monitor(entry)
            else:
                self._receive(entry, events)
        self._flush()

    def _receive(self, node: _Node, events: int) -> None:
        while events & POLLIN and node.link.usable():
            node.link.feed(node.dealer.recv(zmq.NOBLOCK))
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
                        node.dealer.send(node.unsent[0], zmq.NOBLOCK)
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
            dealer.send(link.hello_message(), zmq.NOBLOCK)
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


class _Owner(threading.local):
    def __init__(self) -> None:
        self.current = object()


class _Owners(Forkable):
    """An object for each thread of this process."""

    def __init__(self) -> None:
        self.begin_anew()

    def begin_anew(self) -> None:
        """See Forkable. Otherwise the child could continue a transaction of the parent, and both would commit it."""
        self.thread = _Owner()


_owners: Final = _Owners()
restart_after_fork(_owners)


def current_owner() -> object:
    """The current thread of this process. Iterators and transactions compare it with the thread that first used
    them."""
    notice_fork()
    return _owners.thread.current
