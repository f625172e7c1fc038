"""Transport sends the messages of one process to other stores, over two connections to each store.

The second connection is for large messages. A log entry can have 24 MiB. On a slow link, heartbeats that follow such an
entry on the same connection would be late by more than an election timeout. The followers would elect another leader
and never get the entry.

- Sending never blocks. If the queue to a store is full, the message is dropped and counted, and the store is
  reported to Raft as unreachable. Raft repeats the message.
- All frames of a pass for the same store and connection are sent as one message, up to
  `peer_message_bytes_max`.
- Each message begins with the hello frame, so the receiver knows the cluster and the store after any reconnect.
- A socket is replaced if libzmq has given it up, if it has reached the wrong node, or if it has the wrong IP version.
- An invalid address or key of a store does not end the process.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import zmq

from nokv.config import NodeConfig
from nokv.events import cluster
from nokv.events.writer import log_event
from nokv.proto.control import StoreInfo, Stores
from nokv.proto.ids import StoreId
from nokv.runtime.ip_versions import has_wrong_version
from nokv.status.process_status import DialFault, DialMetrics
from nokv.workers.transport.connection_monitor import CannotConnectError, ConnectionMonitor
from nokv.workers.transport.large_frame import LargeFrame

log = logging.getLogger("nokv.transport")

OpenSocket = Callable[[StoreInfo], "zmq.Socket[bytes]"]
"""A function that creates a socket to a store. The socket is not connected yet."""


class Connections:
    """One socket to each other store, which is opened again when necessary. Used by one thread."""

    def __init__(self, open_socket: OpenSocket, monitor: ConnectionMonitor | None) -> None:
        """`monitor` watches the sockets. The monitor is None for simulated sockets."""
        self._open_socket: Final = open_socket
        self._monitor: Final = monitor

        self._sockets: dict[StoreId, tuple[StoreInfo, zmq.Socket[bytes]]] = {}
        self._given_up: dict[StoreId, StoreInfo] = {}
        """Stores whose socket is opened again at the next call of `update`."""
        self._refused: dict[StoreId, StoreInfo] = {}
        """Store -> its description when `_refuse` last logged an error for it. This only suppresses repeated log lines,
        and does not prevent further attempts to connect."""

    def follow(self, stores: Mapping[StoreId, StoreInfo]) -> None:
        """Keep connections to exactly these stores, at their current addresses."""
        for store_id in sorted(self._sockets):
            if stores.get(store_id) != self._sockets[store_id][0]:
                self._close(store_id, again=store_id in stores)  # a new address keeps the count of failures
        self._given_up.clear()
        for store_id in sorted(stores):
            if store_id not in self._sockets:
                self._open(stores[store_id])

    def send(self, store_id: StoreId, message: bytes) -> bool:
        """Send a message. Returns False if the store is not connected, or if its queue is full."""
        found = self._sockets.get(store_id)
        if found is None:
            return False
        try:
            found[1].send(message, zmq.NOBLOCK, copy=True)
        except zmq.Again:
            return False
        return True

    def update(self) -> DialMetrics:
        """Return the metrics of the connections, and reopen the sockets that libzmq has given up.

        `update` is called once a second, which is also the pause between two attempts to open a socket.
        """
        if self._monitor is None:
            return DialMetrics()
        metrics = self._monitor.update()
        given_up = self._monitor.given_up()
        for store_id in sorted(self._sockets.keys() - metrics.connected):
            info, socket = self._sockets[store_id]
            if store_id in given_up or has_wrong_version(socket, info.peer_addr):
                self.give_up(store_id)
        waiting = self._given_up
        self._given_up = {}
        for info in waiting.values():
            self._open(info)
        return metrics

    def give_up(self, store_id: StoreId) -> None:
        """Close the socket of a store, if it has one. `update` opens a new one."""
        if store_id in self._sockets:
            self._given_up[store_id] = self._close(store_id, again=True)

    def close(self) -> None:
        """Close all sockets. Unsent messages are dropped."""
        for store_id in tuple(self._sockets):
            self._close(store_id)

    def _open(self, info: StoreInfo) -> None:
        """Open a socket and begin to connect."""
        try:
            socket = self._open_socket(info)
        except CannotConnectError as error:
            self._refuse(info, error.fault)
            return
        except zmq.ZMQError as error:
            log_event(log, cluster.SOCKET_FAILED, node=info.id, cause=error)
            self._given_up[info.id] = info
            return
        if self._monitor is not None:
            # before the socket connects, because a quick failure would otherwise be missed
            self._monitor.watch(info.id, socket)
        self._sockets[info.id] = info, socket
        try:
            socket.connect(f"tcp://{info.peer_addr}")
        except zmq.ZMQError:
            self._close(info.id)
            self._refuse(info, DialFault.BAD_ADDRESS)

    def _refuse(self, info: StoreInfo, fault: DialFault) -> None:
        """Report to the monitor that a store's address or key is unusable. The error is logged only if the store's
        description has changed since the last such error. The next call of `follow` tries to connect again."""
        if self._refused.get(info.id) != info:
            self._refused[info.id] = info
            log_event(log, cluster.ADDRESS_INVALID, node=info.id, address=info.peer_addr, cause=fault.value)
        if self._monitor is not None:
            self._monitor.refuse(info.id, fault)

    def _close(self, store_id: StoreId, *, again: bool = False) -> StoreInfo:
        """Close the socket of a store. With `again`, a new socket follows and keeps the count of failures."""
        if self._monitor is not None:
            self._monitor.forget(store_id, again=again)
        info, socket = self._sockets.pop(store_id)
        socket.close(linger=0)
        return info


class Transport:
    """Sends frames to all other stores. Used by one thread."""

    def __init__(
        self,
        config: NodeConfig,
        hello_to: Callable[[StoreId], bytes],
        open_socket: OpenSocket,
        monitor: ConnectionMonitor | None = None,
    ) -> None:
        """Create a transport without connections.

        Args:
            hello_to: returns the frame that identifies this process to a store.
            open_socket: creates a socket that is not connected yet.
            monitor: watches the sockets. None for simulated sockets.
        """
        self._config: Final = config
        self._hello_to: Final = hello_to
        self._normal: Final = Connections(open_socket, monitor)
        self._large: Final = Connections(open_socket, None if monitor is None else ConnectionMonitor())

        self._blocked: frozenset[StoreId] = frozenset()

        self.sent = 0
        self.dropped = 0

    def set_stores(self, stores: Stores) -> None:
        """Use new addresses, close connections to removed stores, and block the stores that tests have cut off."""
        own = StoreId(self._config.node.store_id)
        wanted = {info.id: info for info in stores.stores if info.id != own}
        self._normal.follow(wanted)
        self._large.follow(wanted)
        self._blocked = frozenset(stores.blocked)

    def send(self, store_id: StoreId, frames: Sequence[bytes]) -> bool:
        """Send frames in as few messages as possible. Returns False if some of them were dropped."""
        if store_id in self._blocked:
            self.dropped += len(frames)
            return False
        if LargeFrame not in map(type, frames):
            return self._send(self._normal, store_id, frames)
        large = [frame for frame in frames if type(frame) is LargeFrame]
        normal = [frame for frame in frames if type(frame) is not LargeFrame]
        complete = not normal or self._send(self._normal, store_id, normal)
        return self._send(self._large, store_id, large) and complete

    def update(self) -> DialMetrics:
        """Return the metrics of the connections (see Connections.update). Called once a second."""
        metrics = self._normal.update()
        for store_id, fault in metrics.reasons.items():
            if fault is DialFault.WRONG_NODE:
                # Reopen the connection for large messages too. By itself, it would notice the wrong node only after it
                # has lost a message.
                self._large.give_up(store_id)
        self._large.update()
        return metrics

    def close(self) -> None:
        """Close all connections. Unsent messages are dropped."""
        self._normal.close()
        self._large.close()

    def _send(self, connections: Connections, store_id: StoreId, frames: Sequence[bytes]) -> bool:
        hello = self._hello_to(store_id)
        limit = self._config.raft.peer_message_bytes_max
        batch = [hello]
        size = len(hello)
        complete = True
        for frame in frames:
            if size + len(frame) > limit and len(batch) > 1:
                complete &= self._send_message(connections, store_id, batch)
                batch = [hello]
                size = len(hello)
            batch.append(frame)
            size += len(frame)
        return self._send_message(connections, store_id, batch) and complete

    def _send_message(self, connections: Connections, store_id: StoreId, batch: Sequence[bytes]) -> bool:
        if not connections.send(store_id, b"".join(batch)):
            self.dropped += len(batch) - 1
            return False
        self.sent += 1
        return True
