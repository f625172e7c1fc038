"""The links between the processes of a node: Unix sockets from each router to each other process, and from the manifest
to each worker. Every request passes through a link, mostly in a separate message. A ZeroMQ socket would wake two more
threads for each message and cost four to five times as much CPU time.

- No call blocks.
- Messages arrive complete, in order and at most once.
- If a process does not read, a limited number of messages waits for it. `send` refuses a message if too many
  messages are waiting.
- The side that has connected keeps its unsent messages while the other side is down.
- A process that connects again replaces its earlier connection.
- Every process that can access the run directory may connect.

Grammar::

    message := bytes u32 (little-endian)  parts      `parts` is a MessagePack array of binaries

The first message on a connection has one part, which is the sender's name, such as b"w3" for worker 3.
"""

import errno
import logging
import os
import socket
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from struct import Struct
from sys import maxsize
from typing import Final

import msgspec

from nokv.events.routing import LINK_CLOSED
from nokv.events.writer import log_event
from nokv.system.polling import READABLE, WRITABLE, Poller
from nokv.system.sockets import unix_socket

READ_BYTES: Final = 64 << 10
"""Maximum number of bytes of one read. Reads of 4 times this maximum are slower, because the allocator maps new memory
for each read."""
READS_MAX: Final = 16
"""Maximum number of reads of one connection in one pass, if each read returns the maximum."""
MESSAGE_BYTES_MAX: Final = 1 << 30
"""Longest message. A longer message is not sent. If a longer one is received, the connection is closed."""
SPARES: Final = 16
"""Number of file descriptors that a listener reserves for its links. Without this reserve, a restarted worker could not
connect while clients hold all free descriptors."""

_LENGTH: Final = Struct("<I")
_LENGTH_BYTES: Final = _LENGTH.size
_encode_parts: Final = msgspec.msgpack.Encoder().encode
_decode_parts: Final = msgspec.msgpack.Decoder(list[bytes]).decode

log = logging.getLogger("nokv.link")


class LinkClosedError(Exception):
    """The other process has closed the connection."""


def encode_message(parts: Sequence[bytes]) -> bytes:
    """The encoded message."""
    encoded = _encode_parts(parts)
    return _LENGTH.pack(len(encoded)) + encoded


class Link:
    """One end of a link.

    The object can outlive its connection, and then keeps its unsent messages for the next connection.
    """

    def __init__(self, name: bytes, poll: Poller, waiting_max: int, waiting_bytes_max: int) -> None:
        self.name = name
        """Name of the other process. Empty until the name is known."""
        self._poll: Final = poll
        self._waiting_max: Final = waiting_max
        self._waiting_bytes_max: Final = waiting_bytes_max
        self.waiting: Final[deque[bytes]] = deque()
        """Encoded messages that the kernel has not accepted yet."""
        self.waiting_bytes = 0
        self.socket: socket.socket | None = None
        self.is_broken = False
        """Whether a send has failed. `receive` notices the end after reading the remaining data."""
        self.behind = False
        """Whether complete messages were read but not yet returned."""
        self._blocked = False
        self._sent = 0  # number of sent bytes of the first waiting message
        self._chunks: list[bytes] = []  # data that was read and not returned yet
        self._wanted = 0  # number of bytes at which the chunks contain a complete message

    def open(self, connected: socket.socket) -> None:
        """Use a new connection."""
        connected.setblocking(False)
        self.socket = connected
        self._poll.register(connected, READABLE)
        self._flush(connected)

    def send(self, parts: Sequence[bytes]) -> bool:
        """Send a message, or queue it until the other process accepts it. Returns False if the message was dropped,
        because it is too long or the queue is full."""
        if len(self.waiting) >= self._waiting_max or self.waiting_bytes >= self._waiting_bytes_max:
            return False
        message = encode_message(parts)
        size = len(message)
        if size > MESSAGE_BYTES_MAX:
            return False
        self.waiting_bytes += size
        self.waiting.append(message)
        if len(self.waiting) == 1 and self.socket is not None:
            self._flush(self.socket)
        return True

    def _flush(self, connected: socket.socket) -> None:
        """Send waiting messages as far as the kernel accepts them."""
        waiting = self.waiting
        try:
            while waiting:
                message = waiting[0]
                self._sent += connected.send(memoryview(message)[self._sent :] if self._sent else message)
                if self._sent == len(message):
                    waiting.popleft()
                    self.waiting_bytes -= self._sent
                    self._sent = 0
        except BlockingIOError:
            pass
        except OSError:
            self.is_broken = True
            with suppress(OSError):
                connected.shutdown(socket.SHUT_RDWR)
        if self._blocked != bool(waiting):
            self._blocked = not self._blocked
            self._poll.modify(connected, READABLE | (WRITABLE if self._blocked else 0))

    def receive(self, most: int) -> list[list[bytes]]:
        """Return up to `most` received messages.

        Raises:
            LinkClosedError: the connection was closed and all of its messages were returned, or a message is invalid.
        """
        assert self.socket is not None
        if self._blocked:
            self._flush(self.socket)
        if not self.behind and not self._read(self.socket):
            return []
        data = self._chunks[0] if len(self._chunks) == 1 else b"".join(self._chunks)
        messages: list[list[bytes]] = []
        at = 0
        size = len(data)
        self.behind = False
        while (end := at + _LENGTH_BYTES) <= size:
            length: int = _LENGTH.unpack_from(data, at)[0]
            if length > MESSAGE_BYTES_MAX:
                raise LinkClosedError(f"the message has {length} bytes, and the limit is {MESSAGE_BYTES_MAX}")
            end += length
            if end > size:
                break
            if len(messages) >= most:
                self.behind = True
                break
            try:
                messages.append(_decode_parts(memoryview(data)[at + _LENGTH_BYTES : end]))
            except msgspec.DecodeError as error:
                raise LinkClosedError(f"the message is malformed: {error}") from error
            at = end
        self._chunks = [data[at:]] if at < size else []
        self._wanted = end - at
        return messages

    def _read(self, connected: socket.socket) -> bool:
        """Read from the socket. Returns whether there may be a complete message now."""
        chunks = self._chunks
        for read in range(READS_MAX):
            try:
                chunk = connected.recv(READ_BYTES)
            except BlockingIOError:
                break
            except OSError:
                chunk = b""
            if not chunk and not read:  # the connection is closed, and all earlier data were read
                raise LinkClosedError
            chunks.append(chunk)
            if len(chunk) < READ_BYTES:
                break
        return bool(chunks) and (len(chunks) == 1 or self._wanted <= sum(map(len, chunks)))

    def close(self, linger_ms: int = 0) -> None:
        """Close the connection. A partly sent message is dropped, because it must not arrive twice."""
        assert self.socket is not None
        if linger_ms:
            self.socket.settimeout(linger_ms / 1000)
            self._flush(self.socket)
        self._poll.unregister(self.socket)
        self.socket.close()
        if self._sent:
            self.waiting_bytes -= len(self.waiting.popleft())
        self.socket = None
        self._sent = 0
        self._chunks = []
        self.is_broken = self.behind = self._blocked = False


class Links:
    """The links of one process: those that it has accepted, and those that it has connected."""

    def __init__(self, poll: Poller, *, waiting_max: int, waiting_bytes_max: int = maxsize) -> None:
        """Begin without any links.

        Args:
            poll: the poller on which the caller waits. All sockets are registered with it.
            waiting_max: the maximum number of messages that wait for one process.
            waiting_bytes_max: once this many bytes wait for a process, further messages for it are refused.
        """
        self._poll: Final = poll
        self._waiting_max: Final = waiting_max
        self._waiting_bytes_max: Final = waiting_bytes_max
        self.named: Final[dict[bytes, Link]] = {}
        """Name of the other process -> link. An accepted link disappears with its connection."""
        self.down: Final[set[Link]] = set()
        """The links that wait for `reconnect`."""
        self.behind: list[Link] = []
        """The links with messages that `receive` has read but not returned."""
        self._open: Final[dict[int, Link]] = {}  # by descriptor
        self._targets: Final[dict[Link, tuple[str, bytes]]] = {}  # path and greeting
        self._listeners: Final[dict[int, socket.socket]] = {}  # by descriptor
        self._spares: Final[list[int]] = []

    def listen(self, path: str, backlog: int) -> None:
        """Accept links at `path`, for this user only.

        Raises:
            OSError: the path cannot be bound.
        """
        listener = _listen(path, backlog)
        self._listeners[listener.fileno()] = listener
        self._poll.register(listener, READABLE)
        self.reserve()

    def connect(self, name: bytes, path: str, *, own_name: bytes) -> Link:
        """Add a link to the process that listens at `path`, now or later."""
        link = self.named[name] = Link(name, self._poll, self._waiting_max, self._waiting_bytes_max)
        self._targets[link] = path, encode_message([own_name])
        self.down.add(link)
        self.reconnect()
        return link

    def waiting_bytes(self, name: bytes) -> int:
        """The size of the messages that a process has not accepted yet."""
        link = self.named.get(name)
        return 0 if link is None else link.waiting_bytes

    def reconnect(self) -> None:
        """Try to connect the links that are down."""
        for link in tuple(self.down):
            connected = _connect(*self._targets[link])
            if connected is not None:
                self.down.remove(link)
                self._add(link, connected)

    def receive(self, ready: Iterable[int], most: int = maxsize) -> list[list[bytes]]:
        """Messages from one read of each link that is `ready`, each preceded by the name of its sender. Other
        descriptors in `ready` are ignored. The limit of `most` messages is divided equally among the links with data,
        but each link may return at least one message."""
        links = self.behind
        self.behind = []
        for descriptor in ready:
            if descriptor in self._listeners:
                self._accept(self._listeners[descriptor])
            elif (link := self._open.get(descriptor)) is not None and not link.behind:
                links.append(link)
        received: list[list[bytes]] = []
        for link in links:
            if link.socket is None:
                continue  # a new connection has replaced the link
            try:
                messages = link.receive(most // len(links) or 1)
                if messages and not link.name:
                    self._introduce(link, messages.pop(0))
            except LinkClosedError as closed:
                self._drop(link, closed)
                continue
            if link.behind:
                self.behind.append(link)
            for parts in messages:
                parts.insert(0, link.name)
            received += messages
        return received

    def close(self, linger_ms: int = 0) -> None:
        """Close all sockets. The waiting messages of each link have `linger_ms` to be sent."""
        for link in self._open.values():
            link.close(linger_ms)
        for listener in self._listeners.values():
            with suppress(OSError):
                os.unlink(listener.getsockname())
            listener.close()
        for spare in self._spares:
            os.close(spare)

    def reserve(self) -> None:
        """Reserve file descriptors, because clients may have taken all other descriptors when a worker reconnects."""
        with suppress(OSError):
            while len(self._spares) < SPARES:
                self._spares.append(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))

    def _accept(self, listener: socket.socket) -> None:
        """Accept a connection. If accepting fails, Linux keeps the connection in the queue, and the next pass tries
        again. macOS closes it, and the other process connects again."""
        while True:
            try:
                self._add(Link(b"", self._poll, self._waiting_max, self._waiting_bytes_max), listener.accept()[0])
            except OSError as error:
                if error.errno not in (errno.EMFILE, errno.ENFILE) or not self._spares:
                    return
                # Free a spare descriptor, and try again. A client may take the descriptor first, so several attempts
                # may be needed.
                os.close(self._spares.pop())
            else:
                self.reserve()
                return

    def _add(self, link: Link, connected: socket.socket) -> None:
        link.open(connected)
        self._open[connected.fileno()] = link

    def _introduce(self, link: Link, parts: Sequence[bytes]) -> None:
        """Read the first message. A process that has restarted replaces its earlier connection.

        Raises:
            LinkClosedError: the message contains no name.
        """
        if len(parts) != 1 or not parts[0]:
            raise LinkClosedError("the first message has no process name")
        before = self.named.get(parts[0])
        if before in self._targets:
            raise LinkClosedError(f"the name {parts[0]!r} belongs to a process that listens")
        if before is not None:
            self._drop(before, LinkClosedError())
        link.name = parts[0]
        self.named[link.name] = link

    def _drop(self, link: Link, closed: LinkClosedError) -> None:
        if str(closed):  # an empty reason means that the process has ended, which the supervisor reports
            log_event(log, LINK_CLOSED, other_process=repr(link.name), cause=str(closed))
        assert link.socket is not None
        del self._open[link.socket.fileno()]
        link.close()
        if link in self._targets:
            self.down.add(link)
        else:
            self.named.pop(link.name, None)
            self.reserve()


def _connect(path: str, greeting: bytes) -> socket.socket | None:
    """Open a connection and send `greeting`. Returns None if no process listens at `path`, or if there is no free
    descriptor."""
    try:
        made = unix_socket()
    except OSError:
        return None
    try:
        made.setblocking(False)
        made.connect(path)
        made.send(greeting)  # the buffer of a new connection always has space for the greeting
    except OSError:
        made.close()
        return None
    return made


def _listen(path: str, backlog: int) -> socket.socket:
    """Create a listening socket. A socket that a killed process has left at `path` is removed. The lock of the data
    directory ensures that no other process uses the path."""
    listener = unix_socket()
    umask = os.umask(0o077)
    try:
        with suppress(FileNotFoundError):
            os.unlink(path)
        listener.bind(path)
        listener.listen(backlog)
        listener.setblocking(False)
    except BaseException:
        listener.close()
        raise
    finally:
        os.umask(umask)
    return listener
