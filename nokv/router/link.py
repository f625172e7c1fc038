"""The link between a router and the other processes of its node: one Unix socket for each process. Every request
passes through a link, mostly in a separate message. A ZeroMQ socket would wake two more threads for each message and
cost four to five times as much CPU time.

- No call blocks.
- Messages arrive complete, in order and at most once.
- If a process does not read, a limited number of messages waits for it. `send` refuses a message if too many
  messages are waiting.
- A process that connects again replaces its earlier connection.
- Every process that can access the run directory may connect.

Grammar::

    message := bytes u32 (little-endian)  parts      `parts` is a MessagePack array of binaries

The first message on a connection has one part, which is the sender's name: b"m" for the manifest, b"w3" for worker 3.
"""

import errno
import logging
import os
import select
import socket
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from struct import Struct
from sys import maxsize
from typing import Final

import msgspec

READ_BYTES: Final = 64 << 10
"""Maximum number of bytes of one read. Reads of 4 times this maximum are slower, because the allocator maps new memory
for each read."""
READS_MAX: Final = 16
"""Maximum number of reads of one connection in one pass, if each read returns the maximum."""
MESSAGE_BYTES_MAX: Final = 1 << 30
"""Longest message. A longer message is not sent. If a longer one is received, the connection is closed."""
SPARES: Final = 16
"""Number of file descriptors that the router reserves for its links. libzmq uses all free descriptors for waiting
clients."""
NEVER_MS: Final = 1 << 30
"""A timeout that means that the process need not wake up for the link."""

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


class _Connection:
    """One end of a connection. `waiting`: encoded messages that the kernel has not accepted yet."""

    __slots__ = ("_blocked", "_chunks", "_poll", "_sent", "_wanted", "behind", "name", "socket", "waiting")

    def __init__(self, connected: socket.socket, poll: select.epoll, waiting: deque[bytes]) -> None:
        """`poll` watches the socket until it is closed."""
        connected.setblocking(False)
        self.socket: Final = connected
        self.waiting: Final = waiting
        self._poll: Final = poll
        self.name = b""
        """Name of the other process. Empty until the name of the other process is known."""
        self.behind = False
        """Whether complete messages were read but not yet returned."""
        self._blocked = False
        self._sent = 0  # number of sent bytes of the first waiting message
        self._chunks: list[bytes] = []  # data that was read and not returned yet
        self._wanted = 0  # number of bytes at which the chunks contain a complete message
        poll.register(connected, select.EPOLLIN)

    def flush(self) -> None:
        """Send waiting messages as far as the kernel accepts them.

        Raises:
            LinkClosedError: the other process has closed the connection.
        """
        waiting, send = self.waiting, self.socket.send
        try:
            while waiting:
                message = waiting[0]
                self._sent += send(memoryview(message)[self._sent :] if self._sent else message)
                if self._sent == len(message):
                    waiting.popleft()
                    self._sent = 0
        except BlockingIOError:
            pass
        except OSError as error:
            with suppress(OSError):  # after any error, the link is closed once the remaining data is read
                self.socket.shutdown(socket.SHUT_RDWR)
            raise LinkClosedError from error
        if self._blocked != bool(waiting):
            self._blocked = not self._blocked
            self._poll.modify(self.socket, select.EPOLLIN | (select.EPOLLOUT if self._blocked else 0))

    def receive(self, most: int = maxsize) -> list[list[bytes]]:
        """Return up to `most` received messages.

        Raises:
            LinkClosedError: the connection was closed and all of its messages were returned, or a message is invalid.
        """
        if self._blocked:
            with suppress(LinkClosedError):  # there may be unread data
                self.flush()
        if not self.behind and not self._read():
            return []
        data = self._chunks[0] if len(self._chunks) == 1 else b"".join(self._chunks)
        messages: list[list[bytes]] = []
        at, size = 0, len(data)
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
        self._chunks, self._wanted = [data[at:]] if at < size else [], end - at
        return messages

    def _read(self) -> bool:
        """Read from the socket. Returns whether there may be a complete message now."""
        chunks, recv = self._chunks, self.socket.recv
        for read in range(READS_MAX):
            try:
                chunk = recv(READ_BYTES)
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

    def close(self) -> None:
        """Close the connection. A partly sent message is dropped, because it must not arrive twice."""
        self._poll.unregister(self.socket)
        self.socket.close()
        if self._sent:
            self.waiting.popleft()


class LinkEnd:
    """The end of a link in a worker or the manifest. This end reconnects when the router restarts, and keeps unsent
    messages."""

    def __init__(
        self,
        path: str,
        name: bytes,
        *,
        waiting_max: int,
        retry_ms: int,
        linger_ms: int,
        shared_poll: select.epoll | None = None,
    ) -> None:
        """`name`: name of this process. `waiting_max`: maximum number of messages that wait while the router is down
        or does not read. `shared_poll`: watches the links to all routers, and belongs to the caller."""
        self._path: Final = path
        self._name: Final = name
        self._waiting_max: Final = waiting_max
        self._retry_ms: Final = retry_ms
        self._linger_s: Final = linger_ms / 1000
        self._owns_poll: Final = shared_poll is None
        self._poll: Final = select.epoll() if shared_poll is None else shared_poll
        self.fd: Final = self._poll.fileno()
        """Readable when there is something to receive."""
        self._waiting: Final[deque[bytes]] = deque()
        self._connection: _Connection | None = None
        self.socket_fd = -1
        """The descriptor that the epoll reports for this link; -1 while the link is not connected."""
        self.look()

    @property
    def behind(self) -> bool:
        """Whether more messages can be received, although the socket may not be readable."""
        return self._connection is not None and self._connection.behind

    def look(self) -> int:
        """Connect if necessary. Returns the maximum number of milliseconds until the next call."""
        if self._connection is not None:
            return NEVER_MS
        connected = _connect(self._path, encode_message([self._name]))
        if connected is None:
            return self._retry_ms
        self._connection = _Connection(connected, self._poll, self._waiting)
        self.socket_fd = connected.fileno()
        self._flush()
        return NEVER_MS

    def send(self, parts: Sequence[bytes]) -> bool:
        """Send a message, or queue it until the router accepts it. Returns False if the message was dropped, because
        it is too long or the queue is full."""
        if len(self._waiting) >= self._waiting_max:
            return False
        message = encode_message(parts)
        if len(message) > MESSAGE_BYTES_MAX:
            return False
        self._waiting.append(message)
        if len(self._waiting) == 1:
            self._flush()
        return True

    def receive(self, most: int) -> list[list[bytes]]:
        """Received messages, at most this number."""
        if self._connection is None:
            return []
        try:
            return self._connection.receive(most)
        except LinkClosedError as closed:
            if str(closed):  # an empty reason means that the router has ended, which the supervisor reports
                log.warning("link to the router closed: %s", closed)
            self._connection.close()
            self._connection, self.socket_fd = None, -1
            return []

    def close(self) -> None:
        """Send waiting messages within the linger time, and close."""
        if self._connection is not None:
            with suppress(OSError, LinkClosedError):
                self._connection.socket.settimeout(self._linger_s)
                self._connection.flush()
            self._connection.close()
            self._connection = None
        if self._owns_poll:
            self._poll.close()

    def _flush(self) -> None:
        if self._connection is not None:
            try:
                self._connection.flush()
            except LinkClosedError:
                return  # `receive` notices the end after reading the remaining data


class Links:
    """The ends of all links in the router."""

    def __init__(self, path: str, poll: select.epoll, *, backlog: int, waiting_max: int) -> None:
        """Listen at `path`, for this user only. All sockets are registered with `poll`, on which the caller waits.
        `waiting_max`: maximum number of messages that wait for one process.

        Raises:
            OSError: the path cannot be bound.
        """
        self._path: Final = path
        self._waiting_max: Final = waiting_max
        self._listener: Final = _listen(path, backlog)
        self._poll: Final = poll
        self._poll.register(self._listener, select.EPOLLIN)
        self._spares: Final[list[int]] = []
        self.reserve()
        self._connections: dict[int, _Connection] = {}  # descriptor -> connection
        self._processes: dict[bytes, _Connection] = {}  # name of a process -> its connection

    def receive(self, ready: Iterable[int]) -> list[list[bytes]]:
        """Messages from one read of each connection that is `ready`, each preceded by the name of its sender. Other
        descriptors in `ready` are ignored."""
        received: list[list[bytes]] = []
        for descriptor in ready:
            connection = self._connections.get(descriptor)
            if connection is None:
                if descriptor == self._listener.fileno():
                    self._accept()
                continue
            try:
                messages = connection.receive()
                if messages and not connection.name:
                    self._introduce(connection, messages.pop(0))
            except LinkClosedError as closed:
                self._drop(connection, closed)
                continue
            for parts in messages:
                parts.insert(0, connection.name)
            received += messages
        return received

    def send(self, name: bytes, parts: Sequence[bytes]) -> bool:
        """Send a message to a process. Returns False if the message was not accepted, because too many messages are
        waiting.

        Raises:
            LinkClosedError: no process of this name is connected.
        """
        connection = self._processes.get(name)
        if connection is None:
            raise LinkClosedError
        if len(connection.waiting) >= self._waiting_max:
            return False
        connection.waiting.append(encode_message(parts))
        if len(connection.waiting) == 1:
            try:
                connection.flush()
            except LinkClosedError:
                del self._processes[name]  # `receive` removes the connection after reading the remaining data
                raise
        return True

    def close(self) -> None:
        """Close all connections and remove the socket."""
        for connection in self._connections.values():
            connection.close()
        self._listener.close()
        for spare in self._spares:
            os.close(spare)
        with suppress(OSError):
            os.unlink(self._path)

    def reserve(self) -> None:
        """Reserve file descriptors, because clients may have taken all other descriptors when a worker reconnects."""
        with suppress(OSError):
            while len(self._spares) < SPARES:
                self._spares.append(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))

    def _accept(self) -> None:
        """Accept a connection. If accepting fails, the connection stays in the queue, and the next pass tries again."""
        while True:
            try:
                connected, _address = self._listener.accept()
                self._connections[connected.fileno()] = _Connection(connected, self._poll, deque())
            except OSError as error:
                if error.errno not in (errno.EMFILE, errno.ENFILE) or not self._spares:
                    return
                os.close(self._spares.pop())  # a client may have taken the descriptor; then the next pass tries again
            else:
                self.reserve()
                return

    def _introduce(self, connection: _Connection, parts: Sequence[bytes]) -> None:
        """Read the first message. A process that has restarted replaces its earlier connection.

        Raises:
            LinkClosedError: the message contains no name.
        """
        if len(parts) != 1 or not parts[0]:
            raise LinkClosedError("the first message has no process name")
        connection.name = parts[0]
        before = self._processes.get(connection.name)
        if before is not None:
            self._drop(before, LinkClosedError())
        self._processes[connection.name] = connection

    def _drop(self, connection: _Connection, closed: LinkClosedError) -> None:
        if str(closed):  # an empty reason means that the process has ended, which the supervisor reports
            log.warning("link with %r closed: %s", connection.name, closed)
        del self._connections[connection.socket.fileno()]
        if self._processes.get(connection.name) is connection:
            del self._processes[connection.name]
        connection.close()
        self.reserve()


def _connect(path: str, greeting: bytes) -> socket.socket | None:
    """Open a connection and send `greeting`. Returns None if no process listens at `path`, or if there is no free
    descriptor."""
    try:
        made = socket.socket(socket.AF_UNIX)
    except OSError:
        return None
    try:
        made.setblocking(False)
        made.connect(path)
        made.send(greeting)  # a new connection always has space for it
    except OSError:
        made.close()
        return None
    return made


def _listen(path: str, backlog: int) -> socket.socket:
    """Create a listening socket. A socket that a killed router has left at `path` is removed. The lock of the data
    directory ensures that no other router uses the path."""
    listener = socket.socket(socket.AF_UNIX)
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
