"""ZeroMQ sockets for clients. One socket is one connection, and a monitor reports its end.

By default libzmq reconnects silently and queues without limit. Then a request could reach a node long after its caller
has got an error. So each socket connects only once (RECONNECT_IVL -1) and drops unsent messages (LINGER 0).

- There is one context per process, and it is never terminated. Termination waits for sockets, so it would block the
  garbage collector if a client was dropped without being closed.
- If data or TCP keepalive probes stay unacknowledged for STALL_MS, the kernel ends the half-open connection, even while
  the program is busy. ZMTP heartbeats are not used, because they can abort either side (nokv.router.sockets).
- The receive queue has no limit of its own, because each message in it answers a request of this client.
"""

import errno
import os
import sys
from contextlib import ExitStack, suppress
from functools import partial
from socket import IPPROTO_TCP
from socket import socket as tcp_socket
from typing import Final, NamedTuple, cast
from weakref import finalize

import zmq
from zmq.backend import Socket, zmq_poll

from nokv.client.base.forks import leave_to_parent
from nokv.client.connections.connection import Endpoint, Listener, Loop
from nokv.client.connections.link import NO_DESCRIPTORS
from nokv.proto.frame import FRAME_BYTES_MAX
from nokv.runtime.io_threads import IO_THREADS, affinity_of, host_name_of
from nokv.runtime.ip_versions import connect_again, has_wrong_version, set_version
from nokv.runtime.socket_events import events_of, has_message

STALL_MS: Final = 6_000
"""A connection ends when the other machine has acknowledged nothing for this long."""
SEND_HWM: Final = 4_096
"""The most messages in the socket's send queue. `max_inflight` normally applies long before this limit."""
LOOKUP_POLL_S: Final = 0.02
"""Time between two checks of a connection whose host name is not resolved yet."""
KEEPALIVE_IDLE_S: Final = 2
KEEPALIVE_INTERVAL_S: Final = 1
KEEPALIVE_PROBES: Final = (STALL_MS // 1000 - KEEPALIVE_IDLE_S) // KEEPALIVE_INTERVAL_S
"""libzmq ignores this number on Windows, which sends 10 probes."""
TCP_RXT_CONNDROPTIME: Final = 0x80
"""The socket option of macOS for the time of retransmissions, in seconds. libzmq's TCP_MAXRT has no effect there."""
_ON_MACOS: Final[bool] = sys.platform == "darwin"

POLLIN: Final = int(zmq.POLLIN)
POLLOUT: Final = int(zmq.POLLOUT)
NOBLOCK: Final = int(zmq.NOBLOCK)
"""Plain integers, because `&` with an enum flag takes a microsecond."""

REFUSED: Final = "connection refused: no node listens there (`nokv-node start` starts one)"
_ENDS: Final = {
    zmq.Event.DISCONNECTED: "connection closed by the node",
    zmq.Event.CLOSED: REFUSED,
    zmq.Event.CLOSE_FAILED: REFUSED,
    zmq.Event.HANDSHAKE_FAILED_NO_DETAIL: "handshake failed",
    zmq.Event.HANDSHAKE_FAILED_PROTOCOL: "handshake failed: only one side uses CURVE; check the URL's scheme",
    zmq.Event.HANDSHAKE_FAILED_AUTH: "the node does not accept the client's key",
}
_FOUND: Final = (zmq.Event.CONNECT_DELAYED, zmq.Event.CONNECTED)
"""These events show that the host name was resolved. libzmq reports no event if the lookup fails."""
_MONITORED: Final = sum(int(event) for event in (*_ENDS, *_FOUND))
_REFUSED_KEY: Final = (zmq.Event.HANDSHAKE_FAILED_AUTH, zmq.Event.HANDSHAKE_FAILED_PROTOCOL)


SOCKETS_MAX: Final = 32_768
"""Sockets of all clients of the process. Each connection has two. A build of libzmq may allow fewer, such as 16,383 on
Windows."""
_DESCRIPTORS_PER_SIGNAL: Final = 1 if sys.platform == "linux" else 2
"""libzmq wakes each socket and thread through an eventfd on Linux, and through a pair of sockets elsewhere."""
CONNECTION_DESCRIPTORS: Final = 3 * _DESCRIPTORS_PER_SIGNAL + 1
"""File descriptors of a connection: the socket, both ends of its monitor, and TCP."""
CONTEXT_DESCRIPTORS: Final = (IO_THREADS + 2) * (_DESCRIPTORS_PER_SIGNAL + 1)
"""File descriptors of the context and its threads."""
_NO_DESCRIPTORS: Final = (errno.EMFILE, errno.ENFILE)

_contexts: Final[dict[int, zmq.Context[zmq.Socket[bytes]]]] = {}


class CurveKey(NamedTuple):
    """The client's CURVE key pair, in Z85."""

    public: bytes
    secret: bytes


class MonitorReport(NamedTuple):
    """What a monitor has reported."""

    found: bool = False
    """The address of the node is known, and libzmq connects to it."""
    end: str = ""
    """Why the connection has ended, "" if it has not."""
    refused_key: bool = False


class ZmqConnection:
    """A DEALER socket and its monitor on a loop, which watches their file descriptors. `zmq.asyncio` would create a
    future for every message, which halves the throughput.

    The descriptors are edge-triggered. So a callback reads until nothing is left or needed, and each send checks for
    new messages, because sending may have consumed the edge.

    Raises:
        zmq.ZMQError: see `open_socket`.
        ConnectionError: the loop lacks the resources to watch the sockets.
    """

    def __init__(
        self, loop: Loop, connect_s: float, curve: CurveKey | None, endpoint: Endpoint, listener: Listener
    ) -> None:
        self._dealer, self._monitor = open_socket(endpoint, connect_ms=max(1, int(connect_s * 1000)), curve=curve)
        self._close_sockets = partial(_close_here, os.getpid(), self._dealer, self._monitor)
        # The garbage collector could close the monitor first. Then libzmq's thread would wait for ever for a reader of
        # its events, and all clients of the process would hang. So a finalizer closes the sockets in the right order.
        finalize(self, self._close_sockets).atexit = False
        self._loop = loop
        self._listener = listener
        self._closed = False
        self._wanted_events = POLLIN
        self._address = endpoint.address
        self._looks_up = bool(host_name_of(endpoint.address))
        self._descriptors: list[int] = []
        self._timer = loop.call_later(LOOKUP_POLL_S, self._check_version) if self._looks_up else None
        try:
            for socket, drain in ((self._dealer, self._drain), (self._monitor, self._drain_monitor)):
                descriptor = cast("int", socket.getsockopt(zmq.FD))
                loop.add_reader(descriptor, drain)
                self._descriptors.append(descriptor)
                loop.call_soon(drain)  # read once now, because events before `add_reader` trigger no callback
        except OSError as error:
            self.close()
            raise ConnectionError(failure_of(error)) from error

    def send(self, message: bytes) -> bool:
        """Send a message. Returns False if the queue is full, or if the connection has ended and the monitor will tell
        why."""
        try:
            Socket.send(self._dealer, message, NOBLOCK)
            self._wanted_events = POLLIN
        except zmq.Again:
            self._wanted_events = POLLIN | POLLOUT
        if zmq_poll([(self._dealer, self._wanted_events)], 0):
            self._loop.call_soon(self._drain)
        return self._wanted_events == POLLIN

    def close(self) -> None:
        """Stop watching and close the sockets."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        while self._descriptors:
            self._loop.remove_reader(self._descriptors.pop())
        self._close_sockets()

    def _drain(self) -> None:
        events = 0 if self._closed else POLLIN  # nearly always there is a message, so the socket is not asked first
        try:
            while events & POLLIN:
                try:
                    if self._listener.received(self._dealer.recv(NOBLOCK)) or self._closed:
                        return
                except zmq.Again:
                    pass
                events = events_of(self._dealer)
        except zmq.ZMQError:
            raise
        except BaseException:  # a signal handler may raise at any point
            self._loop.call_soon(self._drain)  # the descriptor will not signal the unread messages again
            raise
        if events & self._wanted_events:
            self._listener.writable()

    def _drain_monitor(self) -> None:
        if self._closed:
            return
        progress = read_progress(self._monitor)
        if progress.end:
            self._drain()  # answers that arrived before the end are valid
            self._listener.lost(progress.end, refused_key=progress.refused_key)
        elif self._looks_up:
            self._looks_up = not progress.found
            self._listener.looks_up(self._looks_up)

    def _check_version(self) -> None:
        """Connect again with another IP version if the host name needs it. A timer calls this, because libzmq does not
        report a failed lookup."""
        self._drain_monitor()
        if self._closed or not self._looks_up:
            return
        if has_wrong_version(self._dealer, self._address):
            connect_again(self._dealer, self._address)
            self._listener.restarted()
        self._timer = self._loop.call_later(LOOKUP_POLL_S, self._check_version)


def shared_context() -> zmq.Context[zmq.Socket[bytes]]:
    """The context of this process. A forked child gets its own."""
    context = _contexts.get(os.getpid())
    if context is None:
        made = zmq.Context(io_threads=IO_THREADS)
        made.set(zmq.MAX_SOCKETS, min(SOCKETS_MAX, made.get(zmq.SOCKET_LIMIT)))
        context = _contexts.setdefault(os.getpid(), made)
        if context is not made:
            made.term()  # another thread, or a signal handler, was faster
    return context


def open_socket(
    endpoint: Endpoint, *, connect_ms: int, curve: CurveKey | None
) -> tuple[zmq.Socket[bytes], zmq.Socket[bytes]]:
    """A DEALER socket that begins to connect, and the PAIR socket of its monitor. The caller closes both.

    Raises:
        zmq.ZMQError: the address is invalid, or there are too few file descriptors; see `failure_of`.
    """
    _check_descriptors(CONNECTION_DESCRIPTORS + (0 if os.getpid() in _contexts else CONTEXT_DESCRIPTORS))
    dealer = shared_context().socket(zmq.DEALER)
    dealer.setsockopt(zmq.LINGER, 0)
    dealer.setsockopt(zmq.AFFINITY, affinity_of(endpoint.address))
    dealer.setsockopt(zmq.RECONNECT_IVL, -1)
    dealer.setsockopt(zmq.CONNECT_TIMEOUT, connect_ms)
    dealer.setsockopt(zmq.HANDSHAKE_IVL, connect_ms)
    dealer.setsockopt(zmq.TCP_MAXRT, STALL_MS)
    dealer.setsockopt(zmq.SNDHWM, SEND_HWM)
    dealer.setsockopt(zmq.RCVHWM, 0)
    dealer.setsockopt(zmq.MAXMSGSIZE, 2 * FRAME_BYTES_MAX)
    dealer.setsockopt(zmq.TCP_KEEPALIVE, 1)
    dealer.setsockopt(zmq.TCP_KEEPALIVE_IDLE, KEEPALIVE_IDLE_S)
    dealer.setsockopt(zmq.TCP_KEEPALIVE_INTVL, KEEPALIVE_INTERVAL_S)
    dealer.setsockopt(zmq.TCP_KEEPALIVE_CNT, KEEPALIVE_PROBES)
    set_version(dealer, endpoint.address)
    if curve is not None:
        dealer.curve_serverkey = endpoint.server_key.encode()
        dealer.curve_publickey = curve.public
        dealer.curve_secretkey = curve.secret
    try:
        monitor = dealer.get_monitor_socket(_MONITORED)
    except zmq.ZMQError:  # another thread has taken the last descriptors
        dealer.close(0)
        raise
    monitor.setsockopt(zmq.LINGER, 0)
    try:
        dealer.connect(f"tcp://{endpoint.address}")
    except zmq.ZMQError:
        close_socket(dealer, monitor)
        raise
    return dealer, monitor


def _check_descriptors(count: int) -> None:
    """Raise a ZMQError unless `count` descriptors are free. Without them, libzmq aborts the process while it starts its
    threads, and reports nothing if it cannot open a TCP socket."""
    with ExitStack() as opened:
        try:
            for _ in range(count):
                opened.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        except OSError as error:
            if error.errno in _NO_DESCRIPTORS:
                raise zmq.ZMQError(error.errno) from error


def failure_of(error: zmq.ZMQError | OSError) -> str:
    """Why a connection could not be opened."""
    return NO_DESCRIPTORS if error.errno in _NO_DESCRIPTORS else f"cannot connect: {error}"


def close_socket(dealer: zmq.Socket[bytes], monitor: zmq.Socket[bytes]) -> None:
    """Close both sockets. Unsent messages are dropped."""
    if not dealer.closed:
        dealer.disable_monitor()
    monitor.close(0)
    dealer.close(0)


def _close_here(pid: int, dealer: zmq.Socket[bytes], monitor: zmq.Socket[bytes]) -> None:
    """In a forked child the sockets belong to the parent, so they stay open."""
    if os.getpid() == pid:
        close_socket(dealer, monitor)
    else:
        leave_to_parent(dealer, monitor)


def read_progress(monitor: zmq.Socket[bytes]) -> MonitorReport:
    """All that the monitor reports now, up to the end of the connection. Does not wait."""
    found = False
    while has_message(monitor):
        head, address = monitor.recv_multipart(zmq.NOBLOCK)
        event = zmq.Event(int.from_bytes(head[:2], "little"))
        if event not in _FOUND:
            return MonitorReport(found, _ENDS.get(event, "connection ended"), event in _REFUSED_KEY)
        found = True
        if event is zmq.Event.CONNECTED and _ON_MACOS:
            _limit_retransmissions(int.from_bytes(head[2:6], "little"), int(address.rpartition(b":")[2]))
    return MonitorReport(found)


def _limit_retransmissions(descriptor: int, port: int) -> None:
    """Apply STALL_MS on macOS. libzmq may have closed the descriptor meanwhile, and its number may now belong to
    another socket. So the option is set only if the peer has the expected port."""
    with suppress(OSError):
        connection = tcp_socket(fileno=descriptor)
        try:
            if connection.getpeername()[1:2] == (port,):
                connection.setsockopt(IPPROTO_TCP, TCP_RXT_CONNDROPTIME, STALL_MS // 1000)
        finally:
            connection.detach()
