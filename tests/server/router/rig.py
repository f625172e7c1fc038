"""A router with real sockets in a thread of the test, and sockets that play clients, workers and other stores."""

import os
import select
import shutil
import socket
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable
from types import TracebackType

import msgspec
import zmq
from msgspec.structs import astuple

from nokv.config import CurveSection, ListenSection, NodeConfig, NodeSection, link_path
from nokv.proto.control import Routing
from nokv.proto.frame import Kind, encode, split
from nokv.proto.ids import Incarnation
from nokv.proto.stats import RouterStats
from nokv.router.auth import Gate
from nokv.router.curve import node_keys
from nokv.router.dispatch import Dispatcher
from nokv.router.link import Links
from nokv.router.loop import Loop
from nokv.router.sockets import BindRefused, Sockets
from nokv.runtime.key_files import KeyPair
from tests.ports import reserved_port
from tests.server.router.wire import hello, routing, routing_message

DEADLINE_S = 30.0
"""Maximum time to wait for an event that is expected soon."""

Socket = zmq.Socket[bytes]


def wait_until(holds: Callable[[], object], what: str, deadline_s: float = DEADLINE_S) -> None:
    """Wait until a condition in another thread or process holds."""
    end = time.monotonic() + deadline_s
    while not holds():
        assert time.monotonic() < end, f"the condition did not hold within {deadline_s} s: {what}"
        time.sleep(0.005)


def node_config(run_dir: str, curve_dir: str = "", **router: object) -> NodeConfig:
    """A configuration with free ports. `router` overrides limits."""
    client, peer = reserved_port(), reserved_port()
    config = NodeConfig(
        node=NodeSection(run_dir=run_dir),
        listen=ListenSection(client=f"127.0.0.1:{client}", peer=f"127.0.0.1:{peer}"),
        curve=CurveSection(dir=curve_dir),
    )
    return msgspec.structs.replace(config, router=msgspec.structs.replace(config.router, **router))


class LinkEnd:
    """A single link to a listener, which polls its socket itself."""

    def __init__(self, path: str, name: bytes, *, waiting_max: int, linger_ms: int = 0) -> None:
        self._poll, self._linger_ms = select.epoll(), linger_ms
        self.links = Links(self._poll, waiting_max=waiting_max)
        link = self.links.connect(b"router", path, own_name=name)
        self.fd, self.send, self.waiting = self._poll.fileno(), link.send, link.waiting

    def receive(self, most: int) -> list[list[bytes]]:
        return [parts[1:] for parts in self.links.receive(dict(self._poll.poll(0)), most)]

    def close(self) -> None:
        self.links.close(self._linger_ms)
        self._poll.close()


class Process:
    """The connection of a worker or the manifest to the router, with blocking calls. The connection reads only when a
    test asks for a message."""

    def __init__(self, config: NodeConfig, name: bytes) -> None:
        self._link = LinkEnd(link_path(config), name, waiting_max=1 << 20)
        self._received: deque[list[bytes]] = deque()

    def poll(self, wait_ms: int) -> bool:
        """Whether a message arrives in time."""
        end = time.monotonic() + wait_ms / 1000
        while not self._received:
            left_s = end - time.monotonic()
            if not select.select([self._link.fd], [], [], max(0.0, left_s))[0] and left_s <= 0:
                return False
            self._received += self._link.receive(1)
        return True

    def receive(self) -> list[bytes]:
        """The next message. Fails if no message arrives."""
        return self._received.popleft()

    def send(self, *parts: bytes) -> None:
        """Send a message, and wait until the kernel has accepted the data."""
        assert self._link.send(parts)
        while self._link.waiting:
            select.select([self._link.fd], [], [])
            self._received += self._link.receive(1)

    def close(self) -> None:
        """Close the connection as if the process had ended. The method may be called again."""
        link, self._link = self._link, None  # type: ignore[assignment]
        if link is not None:
            link.close()


class Rig:
    """A router that runs while the context manager is active. At the end, the rig closes every socket that it has
    returned."""

    def __init__(self, curve_dir: str = "", **router: object) -> None:
        # a short path, because the path of a socket must be short
        self.run_dir = tempfile.mkdtemp(prefix="nokv-router-", dir="/tmp")
        self.keys: KeyPair | None = node_keys(curve_dir)
        for attempt in range(5):
            self.config = node_config(self.run_dir, curve_dir, **router)
            try:
                self.sockets = Sockets(self.config, self.keys)
                break
            except BindRefused:
                if attempt == 4:
                    raise
        self.dispatcher = Dispatcher(self.config, "9.9", Incarnation(1), 0, self.sockets.link.waiting_bytes)
        self.gate = Gate(self.keys.public if self.keys else None)
        self.loop = Loop(self.config, self.sockets, self.dispatcher, self.gate)
        self._thread = threading.Thread(target=self._run, name="router")
        self._failure: BaseException | None = None
        self.context = zmq.Context[Socket]()
        self._held: list[Socket] = []  # a socket without references is closed at once
        self._processes: list[Process] = []

    def _run(self) -> None:
        try:
            self.loop.run()
        except BaseException as error:
            self._failure = error
            raise

    def __enter__(self) -> Rig:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.loop.stop()
        self._thread.join(DEADLINE_S)
        alive = self._thread.is_alive()
        for process in self._processes:
            process.close()
        self.context.destroy(linger=0)
        self.sockets.close()
        shutil.rmtree(self.run_dir)
        assert not alive and self._failure is None

    def pause(self) -> None:
        """End the router's loop. Its sockets stay open."""
        self.loop.stop()
        self._thread.join(DEADLINE_S)

    @property
    def stats(self) -> RouterStats:
        return RouterStats(*astuple(self.dispatcher.counters))

    # ---- clients, workers and peers ---------------------------------------------------------------------------------

    def link(self, name: bytes) -> Process:
        """Connect a worker or the manifest."""
        made = Process(self.config, name)
        self._processes.append(made)
        return made

    def manifest(self, table: Routing | None = None) -> Process:
        """Connect a manifest that has sent a routing table, and wait until the router uses the table."""
        made = self.link(b"m")
        made.send(*routing_message(table or routing())[1:])
        wait_until(lambda: self.dispatcher.routing is not None, "the router uses the new routing")
        return made

    def worker(self, index: int) -> Process:
        """A worker whose connection the router has accepted."""
        made = self.link(b"w%d" % index)
        before = self.dispatcher.counters.malformed
        made.send(b"X", b"")  # an invalid message, which the router counts
        wait_until(lambda: self.dispatcher.counters.malformed > before, f"worker {index} is connected")
        return made

    def client(
        self,
        *,
        identity: bytes = b"",
        keys: KeyPair | None = None,
        server_key: bytes | None = None,
        greet: bool = True,
        **options: int,
    ) -> Socket:
        """Connect a client. By default, the function waits for the reply to the client's HELLO."""
        made = self._dealer(identity, options, keys, server_key)
        made.connect(f"tcp://{self.config.listen.client}")
        if greet:
            made.send(encode(Kind.PING, 0, 0))
            assert receive(made) == encode(Kind.OK, 0, 0)
        return made

    def peer(self, *, keys: KeyPair | None = None, server_key: bytes | None = None) -> Socket:
        """Connect another store."""
        made = self._dealer(b"", {"sndtimeo": 100}, keys, server_key)
        made.connect(f"tcp://{self.config.listen.peer}")
        return made

    def raw(self, address: str | None = None) -> socket.socket:
        """A TCP connection to the client plane, without ZeroMQ."""
        host, port = (address or self.config.listen.client).split(":")
        return socket.create_connection((host, int(port)), timeout=DEADLINE_S)

    def _dealer(
        self,
        identity: bytes,
        options: dict[str, int],
        keys: KeyPair | None = None,
        server_key: bytes | None = None,
    ) -> Socket:
        made = self.context.socket(zmq.DEALER)
        self._held.append(made)
        made.linger = 0
        made.sndtimeo = int(DEADLINE_S * 1000)
        if identity:
            made.identity = identity
        for name, value in options.items():
            setattr(made, name, value)
        if keys is not None:
            made.curve_publickey, made.curve_secretkey = keys.public, keys.secret
            made.curve_serverkey = server_key or (self.keys or keys).public
        return made


def receive(source: Socket, deadline_s: float = DEADLINE_S) -> bytes:
    """The next message. The test fails if the message has several parts."""
    assert source.poll(int(deadline_s * 1000)), "no message has arrived in time"
    return source.recv()


def silent(source: Socket | Process, wait_ms: int = 100) -> bool:
    """Whether no message arrives within `wait_ms`."""
    return not source.poll(wait_ms)


def receive_link(source: Process) -> list[tuple[bytes, bytes]]:
    """The next message to a process as (address, frames) pairs."""
    assert source.poll(int(DEADLINE_S * 1000)), "no message has arrived in time"
    parts = source.receive()
    return list(zip(parts[::2], parts[1::2], strict=False))  # without the stamp


def served(client: Socket, worker: Process, request: bytes) -> bool:
    """Send a request, reply to it as the worker, and check that the client gets the reply."""
    client.send(request)
    received = []
    while not received:  # the router also reports unread replies
        received = [pair for pair in receive_link(worker) if pair[0] != b"R"]
    ((address, frames),) = received
    assert frames == request and address[:1] == b"C"
    (frame,) = split(request)
    worker.send(address, encode(Kind.OK, frame.request_id, frame.region_id))
    return receive(client) == encode(Kind.OK, frame.request_id, frame.region_id)


def greeted(client: Socket) -> bool:
    """Whether the router replies to this client's HELLO within a second."""
    client.send(hello(0))
    return bool(client.poll(1000)) and next(iter(split(client.recv()))).kind == Kind.OK


def closed_by_router(connection: socket.socket) -> bool:
    """Whether the router closes the connection. Earlier data is read and ignored."""
    try:
        while connection.recv(4096):
            pass
    except ConnectionResetError:
        pass
    except TimeoutError:
        return False
    return True


def open_descriptors() -> int:
    """Number of open file descriptors of this process."""
    return len(os.listdir("/proc/self/fd"))
