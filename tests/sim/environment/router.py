"""A simulated router process: the real dispatcher, with queues instead of sockets.

A pass does the same steps in the same order as router/loop.py: it handles replies before requests, and flushes links
before replies. No send blocks. If a pipe is full, the message goes back to the dispatcher.

The process also checks that a client's timestamps were issued after its request had arrived. The window for such a
fault is too short for the checkers of histories.
"""

from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from nokv.config import NodeConfig
from nokv.proto.control import TsoReply
from nokv.proto.frame import Kind, split
from nokv.proto.ids import GROUP_ZERO, Incarnation
from nokv.proto.replication.link import MANIFEST, STAMP_BYTES
from nokv.router.dispatch import Dispatcher
from nokv.status.process_status import router_name
from nokv.version import __version__
from tests.sim.environment.clock import NodeClock
from tests.sim.environment.loop import VirtualLoop
from tests.sim.environment.network import ClientConnection
from tests.sim.environment.process import LoopProcess, Process

LINK_US: Final = 60
"""Delay of a connection between two processes of a node."""


class RouterProcess(Process):
    """One run of a node's router. `processes` maps link identities to the other processes of the node."""

    def __init__(
        self,
        loop: VirtualLoop,
        index: int,
        *,
        config: NodeConfig,
        incarnation: Incarnation,
        clock: NodeClock,
        processes: Mapping[bytes, LoopProcess],
        turn_us: int,
        exited: Callable[[Process, int], None],
    ) -> None:
        super().__init__(loop, router_name(index), turn_us=turn_us, exited=exited)
        self._clock: Final = clock
        self._processes: Final = processes
        self._config: Final = config
        self.dispatcher: Final = Dispatcher(config, __version__, incarnation, index)
        self.connections: dict[bytes, ClientConnection] = {}
        self._from_link: deque[list[bytes]] = deque()
        self._from_peers: deque[bytes] = deque()
        self._from_clients: deque[tuple[bytes, bytes]] = deque()
        self._next_report_ms = 0
        self._unissued: dict[tuple[bytes, int], int] = {}
        """(client, id of a timestamp request) -> the oracle's next timestamp when the request arrived."""
        self.wake(loop.now_us)

    # ---- arrivals --------------------------------------------------------------------------------------------------

    def deliver_peer(self, message: bytes) -> None:
        """Receive a message of another store."""
        self._from_peers.append(message)
        self.wake(self._events.now_us)

    def deliver_client(self, identity: bytes, message: bytes) -> None:
        """Receive a message of a client."""
        self._from_clients.append((identity, message))
        manifest = self._processes.get(b"m")
        if manifest is not None and manifest.alive and manifest.core.machine.oracle.leading:
            for frame in split(message):
                if frame.kind == Kind.TSO and frame.region_id == GROUP_ZERO:
                    self._unissued[identity, frame.request_id] = manifest.core.machine.oracle._next
        self.wake(self._events.now_us)

    def deliver_link(self, identity: bytes, parts: list[bytes]) -> None:
        """Receive a message of the manifest or a worker."""
        if self.alive:
            self._from_link.append([identity, *parts])
            self.wake(self._events.now_us)

    # ---- one pass --------------------------------------------------------------------------------------------------

    def run_pass(self) -> int:
        """See Process.run_pass."""
        dispatcher, most = self.dispatcher, self._config.router.messages_per_turn_max
        now_ms = self._clock.boot_ms()
        if now_ms >= self._next_report_ms:
            self._next_report_ms = now_ms + dispatcher.report_ms
            dispatcher.report(1)
        for _ in range(min(most, len(self._from_link))):
            dispatcher.from_link(self._from_link.popleft())
        for _ in range(min(most, len(self._from_peers))):
            dispatcher.from_peer(self._from_peers.popleft())
        for _ in range(min(most, len(self._from_clients))):
            dispatcher.from_client(*self._from_clients.popleft())
        self._flush_links(now_ms)
        for identity, message in dispatcher.take_replies(now_ms):
            self._check_timestamps(identity, message)
            connection = self.connections.get(identity)
            if connection is None:
                dispatcher.client_gone(identity, message)
            else:
                connection.reply(message, self.stall_us)
        if self._from_link or self._from_peers or self._from_clients:
            return self._events.now_us
        wait_ms = dispatcher.wait_ms(now_ms, self._next_report_ms - now_ms)
        return self._clock.true_us_at(now_ms + wait_ms)

    def _check_timestamps(self, identity: bytes, message: bytes) -> None:
        for frame in split(message) if self._unissued else ():
            lowest = self._unissued.pop((identity, frame.request_id), None)
            if lowest is not None and frame.kind == Kind.OK:
                first = msgspec.msgpack.decode(frame.body, type=TsoReply).first
                assert first >= lowest, f"the timestamp {first} was issued before its request arrived"

    def _flush_links(self, now_ms: int) -> None:
        dispatcher = self.dispatcher
        for identity, batches in dispatcher.take_links(now_ms):
            process = self._processes.get(identity)
            for at, batch in enumerate(batches):
                if process is None or not process.alive or process.link is None:
                    dispatcher.link_gone(identity, batches[at:])
                    break
                if process.link.full:
                    dispatcher.link_full(identity, batches[at:], now_ms)
                    break
                stamp = [] if identity == MANIFEST else [(self._events.now_us // 1000).to_bytes(STAMP_BYTES)]
                send_to(process, batch.parts + stamp, self._events, self.stall_us)

    def kill(self) -> None:
        """See Process.kill. All connections of the router break."""
        super().kill()
        connections, self.connections = self.connections, {}
        for connection in connections.values():
            connection.break_off("connection closed by the node")


def send_to(process: LoopProcess, parts: list[bytes], events: VirtualLoop, stall_us: int) -> None:
    """Send a message over a link. `stall_us`: for how long the sender is suspended first."""
    assert process.link is not None
    process.link.in_flight += 1
    events.after(LINK_US + stall_us, _deliver, process, parts)


def _deliver(process: LoopProcess, parts: list[bytes]) -> None:
    assert process.link is not None
    process.link.in_flight -= 1
    if process.alive:
        process.link.deliver(parts)
