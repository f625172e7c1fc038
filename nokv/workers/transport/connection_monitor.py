"""ConnectionMonitor watches the connections to other stores. The monitor reports connections that cannot be made, with
the reason, and connections that must be opened again.

libzmq silently drops messages to a store that is down. After a protocol error libzmq never connects again, although the
socket looks as before. A protocol error occurs when only one side uses CURVE, when the other store does not know the
key of this store yet, or when another program used the port for a moment.

- A store is reported as unreachable after FAILURES_MAX failed attempts in a row, until a handshake succeeds.
- A socket counts as given up by libzmq if it has lost its connection and reports no new attempt between two calls of
  `update`.
- A socket that receives a message has reached the wrong node. It is given up, so that the name is resolved again.
- No call blocks. libzmq pauses between its attempts, which limits the number of events.
"""

import time
from dataclasses import dataclass
from itertools import count
from typing import Final

import zmq
from zmq.utils.monitor import parse_monitor_message

from nokv.proto.ids import StoreId
from nokv.runtime.socket_events import has_message
from nokv.status.process_status import DialFault, DialMetrics

FAILURES_MAX: Final = 3

_HANDSHAKE_FAILED: Final = (
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)
_EVENTS: Final = (
    zmq.EVENT_CONNECT_DELAYED
    | zmq.EVENT_CONNECT_RETRIED
    | zmq.EVENT_CLOSED
    | zmq.EVENT_DISCONNECTED
    | zmq.EVENT_HANDSHAKE_SUCCEEDED
    | _HANDSHAKE_FAILED
)
_ENDS: Final = zmq.EVENT_CLOSED | zmq.EVENT_DISCONNECTED | _HANDSHAKE_FAILED
"""The end of an attempt or a connection. If libzmq tries again, CONNECT_RETRIED follows at once."""


_names: Final = count()
"""Each monitor needs a new name, because libzmq frees names some time after their socket was closed."""
_RANKS: Final = {fault: rank for rank, fault in enumerate(DialFault)}


class CannotConnectError(Exception):
    """A connection to a store is impossible, so no attempt is made."""

    def __init__(self, fault: DialFault) -> None:
        super().__init__(fault.value)
        self.fault: Final = fault


@dataclass(slots=True, eq=False)
class _Watched:
    """A socket to a store, and its events."""

    socket: zmq.Socket[bytes]
    events: zmq.Socket[bytes]
    connected: bool = False
    ended: bool = False
    """Whether the last event was the end of an attempt or a connection, without another attempt."""
    given_up: bool = False
    """Whether `ended` was already true at the previous call of `update`, or the socket has reached a wrong node."""


class ConnectionMonitor:
    """Watches all connections of one process. Used by one thread."""

    def __init__(self) -> None:
        self._sockets: dict[StoreId, _Watched] = {}
        self._failures: dict[StoreId, tuple[int, DialFault]] = {}
        """Store -> number of failed attempts in a row, and reason of the last failure."""

        self._begun = 0
        self._failed = 0
        self._failed_ms = 0

    def watch(self, store_id: StoreId, socket: zmq.Socket[bytes]) -> None:
        """Watch a new socket. Call this method before the socket connects. If the socket connected first, a quick
        failure could be missed."""
        endpoint = f"inproc://dials-{next(_names)}"
        socket.monitor(endpoint, _EVENTS)
        events = socket.context.socket(zmq.PAIR)
        events.linger = 0
        events.rcvhwm = 0  # no limit, because the thread of libzmq would wait for room
        events.connect(endpoint)
        self._sockets[store_id] = _Watched(socket, events)

    def forget(self, store_id: StoreId, *, again: bool = False) -> None:
        """Stop watching a socket, which is about to be closed. With `again`, a new socket follows and keeps the count
        of failures."""
        watched = self._sockets.pop(store_id)
        watched.socket.disable_monitor()  # before anything else, because libzmq blocks if its events are not read
        watched.events.close(linger=0)
        if not again:
            self._failures.pop(store_id, None)

    def refuse(self, store_id: StoreId, fault: DialFault) -> None:
        """Record that a store has no socket, because no connection can succeed."""
        self._failures[store_id] = FAILURES_MAX, fault

    def update(self) -> DialMetrics:
        """Process the events since the last call, and return the metrics."""
        for store_id, watched in self._sockets.items():
            watched.given_up = watched.ended
            while watched.events.poll(0):
                message = parse_monitor_message(watched.events.recv_multipart())
                self._note(store_id, watched, message["event"], message["value"])
                watched.given_up = False
            if has_message(watched.socket):
                watched.connected = False
                watched.given_up = True
                self._fail(store_id, DialFault.WRONG_NODE)
                self.refuse(store_id, DialFault.WRONG_NODE)
        reasons = {store_id: why for store_id, (count, why) in self._failures.items() if count >= FAILURES_MAX}
        connected = sorted(store_id for store_id, watched in self._sockets.items() if watched.connected)
        return DialMetrics(
            self._begun, self._failed, tuple(sorted(reasons)), self._failed_ms, reasons, tuple(connected)
        )

    def given_up(self) -> list[StoreId]:
        """Stores whose sockets do not connect again by themselves, as of the last call of `update`."""
        return [store_id for store_id, watched in self._sockets.items() if watched.given_up]

    def _note(self, store_id: StoreId, watched: _Watched, event: int, value: int) -> None:
        ended_before = watched.ended
        watched.ended = bool(event & _ENDS)
        if event == zmq.EVENT_CONNECT_DELAYED:
            self._begun += 1
        elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            watched.connected = True
            self._failures.pop(store_id, None)
        elif event == zmq.EVENT_CLOSED:
            self._fail(store_id, DialFault.NO_ANSWER)
        elif event & _HANDSHAKE_FAILED:
            self._fail(store_id, _fault_of(event, value))
        elif event == zmq.EVENT_DISCONNECTED:
            # Count a disconnect before the handshake as a failure. It is the only sign of incompatible socket types.
            if not watched.connected and not ended_before:
                self._fail(store_id, DialFault.NO_HANDSHAKE)
            watched.connected = False
        elif event == zmq.EVENT_CONNECT_RETRIED and not ended_before:
            self._fail(store_id, DialFault.NO_NAME)

    def _fail(self, store_id: StoreId, fault: DialFault) -> None:
        self._failed += 1
        self._failed_ms = time.time_ns() // 1_000_000
        failures, known = self._failures.get(store_id, (0, fault))
        # The wrong node no longer answers at this address, so the new fault replaces WRONG_NODE.
        if known is DialFault.WRONG_NODE:
            known = fault
        self._failures[store_id] = failures + 1, min(fault, known, key=_RANKS.__getitem__)


def _fault_of(event: int, value: int) -> DialFault:
    if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
        return DialFault.KEY_REFUSED
    if event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL and value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH:
        return DialFault.ONE_SIDED_CURVE
    return DialFault.NO_HANDSHAKE
