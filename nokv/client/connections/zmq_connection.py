"""A ZeroMQ connection on an event loop, which watches the file descriptors of the sockets.

`zmq.asyncio` creates a future for every message, which halves the throughput. Here one callback receives everything
that has arrived.

ZeroMQ's file descriptor is edge-triggered. So each callback reads until nothing is left, and each send checks for new
messages, because sending may have consumed the edge. This works with asyncio and uvloop.
"""

import asyncio

import zmq
from zmq.backend import Socket

from nokv.client.connections.connection import Endpoint, Listener
from nokv.client.connections.zmq_socket import (
    NOBLOCK,
    POLLIN,
    POLLOUT,
    CurveKey,
    close_socket,
    close_with,
    descriptor_of,
    has_host_name,
    open_socket,
    read_progress,
)
from nokv.client.errors import UsageError
from nokv.runtime.socket_events import events_of, has_message


class ZmqDialer:
    """Opens connections on one loop; see connection.Dial."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, *, connect_timeout_s: float, curve: CurveKey | None = None
    ) -> None:
        self._loop = loop
        self._connect_ms = max(1, int(connect_timeout_s * 1000))
        self._curve = curve

    def __call__(self, endpoint: Endpoint, listener: Listener) -> "ZmqConnection":
        """Begin to connect.

        Raises:
            zmq.ZMQError: the address is invalid.
            UsageError: the loop cannot watch sockets.
        """
        dealer, monitor = open_socket(endpoint, connect_ms=self._connect_ms, curve=self._curve)
        try:
            return ZmqConnection(self._loop, dealer, monitor, listener, looks_up=has_host_name(endpoint))
        except NotImplementedError:
            close_socket(dealer, monitor)
            raise UsageError(
                f"{type(self._loop).__name__} cannot watch sockets; on Windows run AsyncClient on another loop: "
                "asyncio.Runner(loop_factory=asyncio.SelectorEventLoop)"
            ) from None


class ZmqConnection:
    """A DEALER socket and its monitor."""

    __slots__ = (
        "__weakref__",
        "_closed",
        "_dealer",
        "_dealer_fd",
        "_listener",
        "_looks_up",
        "_loop",
        "_monitor",
        "_monitor_fd",
        "_waits_to_write",
    )

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        dealer: "zmq.Socket[bytes]",
        monitor: "zmq.Socket[bytes]",
        listener: Listener,
        *,
        looks_up: bool,
    ) -> None:
        self._loop = loop
        self._dealer = dealer
        self._monitor = monitor
        self._listener = listener
        self._dealer_fd = descriptor_of(dealer)
        self._monitor_fd = descriptor_of(monitor)
        self._closed = False
        self._waits_to_write = False
        self._looks_up = looks_up
        close_with(self, dealer, monitor)
        loop.add_reader(self._dealer_fd, self._drain)
        loop.add_reader(self._monitor_fd, self._drain_monitor)
        # Events that arrived before add_reader do not trigger the callback.
        loop.call_soon(self._drain)
        loop.call_soon(self._drain_monitor)

    def send(self, message: bytes) -> bool:
        """Send a message. False: the queue is full."""
        if self._closed:
            return True  # the listener knows that the connection has ended, so nobody waits for this message
        try:
            Socket.send(self._dealer, message, NOBLOCK)
        except zmq.Again:
            self._waits_to_write = True
            return False
        if has_message(self._dealer):
            self._loop.call_soon(self._drain)
        return True

    def close(self) -> None:
        """Stop watching and close the sockets."""
        if self._closed:
            return
        self._closed = True
        if not self._loop.is_closed():
            self._loop.remove_reader(self._dealer_fd)
            self._loop.remove_reader(self._monitor_fd)
        close_socket(self._dealer, self._monitor)

    def _drain(self) -> None:
        if self._closed:
            return
        dealer, received = self._dealer, self._listener.received
        try:
            events = POLLIN  # the descriptor nearly always signals a message, so the socket is not asked first
            while events & POLLIN:
                try:
                    message = dealer.recv(NOBLOCK)
                except zmq.Again:
                    pass
                else:
                    received(message)
                # The listener may have closed the connection.
                events = 0 if self._closed else events_of(dealer)
        except zmq.ZMQError:
            raise
        except BaseException:  # a signal handler may raise at any point
            self._loop.call_soon(self._drain)  # the messages that are left cause no other event
            raise
        if self._waits_to_write and events & POLLOUT:
            self._waits_to_write = False
            self._listener.writable()

    def _drain_monitor(self) -> None:
        if self._closed:
            return
        progress = read_progress(self._monitor)
        if progress.end:
            self._drain()  # answers that arrived before the end are valid
            self.close()
            self._listener.lost(progress.end, refused_key=progress.refused_key)
        elif self._looks_up:
            self._looks_up = not progress.found
            self._listener.looks_up(self._looks_up)
