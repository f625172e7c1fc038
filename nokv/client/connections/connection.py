"""The interface between the client and a network: open a connection, send messages, and receive messages and events.

The client runs unchanged over ZeroMQ, over function calls in one process, and over the simulated network of the tests.

- A connection is opened once and never reconnects by itself. After `lost`, nothing more comes from it.
- No callback runs inside `dial`, `send` or `close`.
- A blocking client has no callbacks. There `exchange` returns the answers.
"""

from typing import Protocol

from msgspec import Struct


class Endpoint(Struct, frozen=True):
    """The address of a node: "host:port" and, with CURVE, its public key."""

    address: str
    server_key: str = ""


class Listener(Protocol):
    """Receives the events of a connection."""

    def received(self, message: bytes) -> None:
        """A whole message has arrived."""

    def writable(self) -> None:
        """After `send` has returned False: sending may work again."""

    def looks_up(self, ongoing: bool) -> None:
        """The lookup of the host name has started (`ongoing`) or finished."""

    def lost(self, reason: str, *, refused_key: bool = False) -> None:
        """The connection has failed or ended. `refused_key`: the other side has not accepted our key."""


class Connection(Protocol):
    """One connection to one node."""

    def send(self, message: bytes) -> bool:
        """Send a message without waiting. False: the send queue is full, and `writable` will be called."""

    def close(self) -> None:
        """Close the connection. Unsent messages are dropped."""


class Dial(Protocol):
    """Opens connections."""

    def __call__(self, endpoint: Endpoint, listener: Listener) -> Connection:
        """Begin to connect, and return at once. Messages may be sent immediately; they leave when it is connected."""


class BlockingConnection(Protocol):
    """One connection to one node, for callers that wait."""

    def exchange(self, message: bytes) -> bytes:
        """Send a message and return all answers as one message, b"" if there are none.

        Raises:
            ConnectionError: the connection is lost.
        """

    def close(self) -> None:
        """Close the connection."""


class BlockingDial(Protocol):
    """Opens connections for callers that wait."""

    def __call__(self, endpoint: Endpoint) -> BlockingConnection:
        """Connect.

        Raises:
            ConnectionError: nobody listens there.
        """
