"""The interface between the client and a network: open a connection, send messages, and receive messages and events.

The client runs unchanged over ZeroMQ, over function calls in one process, and over the simulated network of the tests.

- A connection is opened once and never reconnects by itself. After `lost`, nothing more comes from it.
- No callback runs inside `dial`, `send` or `close`.
- The `dial` of a blocking client has no callbacks. Its connections return the answers from `exchange`; see
  `DirectConnection`.
"""

from collections.abc import Callable
from typing import Protocol

from msgspec import Struct


class Endpoint(Struct, frozen=True):
    """The address of a node: "host:port" and, with CURVE, its public key."""

    address: str
    server_key: str = ""


class Timer(Protocol):
    """A callback that a loop will call later."""

    def cancel(self) -> None: ...


class Loop(Protocol):
    """The methods of an event loop that connections need. A thread of a blocking client has a `ThreadLoop`, and an
    asynchronous client has a `SocketLoop`."""

    def call_soon(self, callback: Callable[[], object], /) -> object: ...
    def call_later(self, delay_s: float, callback: Callable[[], object], /) -> Timer: ...
    def add_reader(self, descriptor: int, callback: Callable[[], object], /) -> object: ...
    def remove_reader(self, descriptor: int, /) -> object: ...


class Listener(Protocol):
    """Receives the events of a connection."""

    def received(self, message: bytes) -> bool | None:
        """A whole message has arrived. Returns True if no further message is needed before the next `send`."""

    def writable(self) -> None:
        """After `send` has returned False: sending may work again."""

    def looks_up(self, ongoing: bool) -> None:
        """The lookup of the host name has started (`ongoing`) or finished."""

    def restarted(self) -> None:
        """The attempt to connect has begun again with another IP version. The messages sent so far were dropped."""

    def lost(self, reason: str, *, refused_key: bool = False) -> None:
        """The connection has failed or ended. `refused_key` means that the other side has not accepted our key."""


class Connection(Protocol):
    """One connection to one node."""

    def send(self, message: bytes) -> bool:
        """Send a message without waiting. Returns False if the send queue is full. `writable` is then called later."""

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


class DirectConnection:
    """A Connection by function calls, to a node in the same process. An answer that `exchange` does not return never
    comes, and its request ends with a timeout."""

    def __init__(self, loop: Loop, dial: BlockingDial, endpoint: Endpoint, listener: Listener) -> None:
        self._connection = dial(endpoint)
        self._listener = listener
        self._loop = loop
        self._open = True

    def send(self, message: bytes) -> bool:
        """Send a message. The queue is never full."""
        self._loop.call_soon(lambda: self._exchange(message))
        return True

    def close(self) -> None:
        """Drop pending answers."""
        self._open = False
        self._connection.close()

    def _exchange(self, message: bytes) -> None:
        try:
            if self._open:
                self._listener.received(self._connection.exchange(message))
        except ConnectionError as error:
            self._listener.lost(str(error))
