"""The state of a ZeroMQ socket, for loops that poll its descriptor. The descriptor signals only changes, so a loop
must ask the socket before it waits."""

from typing import Final

import zmq

_POLLIN: Final = int(zmq.POLLIN)


def events_of(socket: zmq.Socket[bytes]) -> int:
    """The events that the socket is ready for: POLLIN, POLLOUT."""
    events = socket.getsockopt(zmq.EVENTS)
    assert isinstance(events, int)
    return events


def has_message(socket: zmq.Socket[bytes]) -> bool:
    """Whether a message can be received. If not, the descriptor of the socket signals the next message."""
    return bool(zmq.zmq_poll([(socket, _POLLIN)], 0))
