"""The router's loop: poll, read a bounded number of messages from each socket, dispatch them, and send. This module has
all code that uses a socket or a clock, and dispatch.py decides where each message goes.

- No send and no receive blocks.
- A pass reads at most `messages_per_turn_max` messages from clients, and as many from other stores, and starts no
  further message once it has handled `frames_per_turn_max` frames.
- All frames for one receiver are sent as one message.
- Replies are read before requests, so that a flood of requests does not delay them.
- The loop polls the descriptors of the ZeroMQ sockets itself, because zmq_poll makes two system calls for each socket
  in each pass. Such a descriptor is edge-triggered. So a socket is read again in the next pass unless it was found
  empty after its last use.
- A socket is read until it raises `zmq.Again`. But this exception costs twice as much as asking the socket whether it
  has a message, and most passes of a quiet node have only one message. So after the first message, the loop asks before
  it reads on.
"""

import errno
import logging
import os
import resource
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import zmq
from msgspec.structs import replace

from nokv.config import NodeConfig
from nokv.events.administration import CHANGE_REQUESTED
from nokv.events.journal import EventType
from nokv.events.routing import HANDSHAKE_FAILED, NODE_KEYS_INVALID, SENDER_REFUSED
from nokv.events.writer import log_event, log_record
from nokv.proto.control import CONFIRMATION_TERM, PeerTsoGrant, Routing
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.replication.link import MANIFEST, STAMP_BYTES, TO_ROUTER
from nokv.proto.replication.memory import UnreadReplies
from nokv.router.allow_lists import AllowLists
from nokv.router.auth import Gate
from nokv.router.client_hello import must_reconnect
from nokv.router.curve import CLIENTS_ALLOW, PEERS_ALLOW
from nokv.router.dispatch import Dispatcher
from nokv.router.frames import PREFIX
from nokv.router.guard import REPEATED_MS, Guard
from nokv.router.probation import Probation
from nokv.router.queues import Batch
from nokv.router.refusals import RefusalLog
from nokv.router.sockets import Socket, Sockets
from nokv.router.unread import COUNTED_BYTES_MIN, UnreadBytes
from nokv.runtime.socket_events import has_message
from nokv.status.process_status import ProcessStatus
from nokv.status.status_file import StatusFileWriter
from nokv.system import clocks
from nokv.system.polling import READABLE, WakeUp
from nokv.system.processes import resident_bytes_reader

log = logging.getLogger("nokv.router")

NOBLOCK: Final = int(zmq.NOBLOCK)
MORE: Final = int(zmq.NOBLOCK | zmq.SNDMORE)

EVENTS_PER_TURN_MAX: Final = 1024
"""Maximum number of connection events of each socket that are read in one pass."""

READY_MAX: Final = 32
"""Maximum number of ready descriptors in one pass. The other descriptors come first in the next pass."""

_CONNECTION_FAULTS: Final[dict[int, str]] = {
    zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH: "only one side uses CURVE encryption",
    zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC: "the sender uses a wrong public key for this node",
}
"""Handshake errors that concern keys. libzmq refuses such handshakes without asking the ZAP handler."""

_KIND_AT: Final = len(PREFIX)
_CHANGES: Final = {int(kind): kind.name for kind in (Kind.CHANGE_SETTINGS, Kind.CHANGE_ACCESS, Kind.RAISE_FORMAT)}
"""Requests whose senders are logged. Only the first frame of a message is examined, to keep other requests cheap."""


class Loop:
    """Runs the router's sockets until it is stopped."""

    def __init__(
        self,
        config: NodeConfig,
        sockets: Sockets,
        dispatcher: Dispatcher,
        gate: Gate,
        status_file: StatusFileWriter | None = None,
    ) -> None:
        """Create the loop and read the allow files. `status_file` is written once a second."""
        self._limits: Final = config.router
        self._allow_lists: Final = AllowLists(config.curve.dir) if config.curve.dir else None
        self._sockets: Final = sockets
        self._dispatcher: Final = dispatcher
        self._gate: Final = gate
        self._guard: Final = Guard(config.router, dispatcher, gate)
        self._probation: Final = Probation(config, time.monotonic_ns() // 1_000_000)
        self._status_file: Final = status_file
        self._refusals: Final = RefusalLog(config.router.auth_log_ms)
        self._change_requests: Final = RefusalLog(REPEATED_MS)
        self._wake_up: Final = WakeUp()
        self._wake_fd: Final = self._wake_up.fd
        self._resident_bytes: Final = resident_bytes_reader()  # clients may take all free descriptors
        self._send_to_client: Final = partial(zmq.backend.Socket.send, sockets.client)
        """The client socket's `send`, without pyzmq's wrapper for draft options.

        The wrapper would make a call 60 % more expensive.
        """

        self._reply_bytes: Final = UnreadBytes(config, dispatcher.index, self._wake_up.set)
        self._told_replies = UnreadReplies(dispatcher.index)
        self._told_bytes = 0
        """`_told_replies` is the last report about unread replies that the workers got.

        `_told_bytes` is the size of the unread replies at the last check.
        """
        self._stopping = False
        self._busy_ns = 0
        self._next_report_ms = 0
        self._connections = 0
        self._told_ts: Final[dict[bytes, int]] = {}
        self._routing: Routing | None = None
        """The routing that the gate and the guard know."""

        self._client_fd: Final = sockets.client.fileno()
        self._readers: Final[dict[int, Callable[[int], bool]]] = {
            sockets.zap.fileno(): self._drain_zap,
            sockets.client_events.fileno(): self._drain_client_events,
            sockets.peer_events.fileno(): self._drain_peer_events,
            sockets.peer.fileno(): self._drain_peer,
            self._client_fd: self._drain_client,
        }
        """Maps each descriptor to a function that reads it, and returns whether messages may be left.

        A pass calls the functions in this order, so requests are read last.
        """
        self._unread = set(self._readers)
        """Descriptors that the next pass reads without waiting for a signal."""
        for descriptor in (*self._readers, self._wake_fd):
            sockets.poll.register(descriptor, READABLE)
        self._read_allow_files()

    def stop(self) -> None:
        """Stop after the current pass. A signal handler may call this method."""
        self._stopping = True
        self._wake_up.set()

    def run(self) -> None:
        """Run until `stop` is called. Raises ProcessRefused if the node has bootstrapped a second cluster."""
        poll = self._sockets.poll.poll
        wait_ms = 0
        while not self._stopping:
            ready = dict(poll(0 if self._unread else wait_ms / 1000, READY_MAX))
            began_ns = time.monotonic_ns()
            self._run_pass(ready, began_ns // 1_000_000)
            ended_ns = time.monotonic_ns()
            self._busy_ns += ended_ns - began_ns
            now_ms = ended_ns // 1_000_000
            wait_ms = self._dispatcher.wait_ms(now_ms, max(0, self._next_report_ms - now_ms))

    def _run_pass(self, ready: dict[int, int], now_ms: int) -> None:
        """Read the `ready` descriptors, and send the results."""
        dispatcher = self._dispatcher
        unread = self._unread
        if now_ms >= self._next_report_ms:
            self._each_second(now_ms)
        for message in self._sockets.link.receive(ready):
            dispatcher.from_link(message)
        if dispatcher.routing is not self._routing:
            self._follow_routing()
        for descriptor, read in self._readers.items():
            if descriptor in ready or descriptor in unread:
                if read(now_ms):
                    unread.add(descriptor)
                else:
                    unread.discard(descriptor)
        if self._guard.journal.records:
            for record in self._guard.journal.take():
                log_record(log, record)
        if self._guard.is_active and (rates := self._guard.quotas.early_rates(now_ms)):
            dispatcher.report(os.getpid(), rates)
        for name, batches in dispatcher.take_links(now_ms):
            self._send_batches(name, batches, now_ms)
        has_replies = dispatcher.replies or dispatcher.slow.identities
        if has_replies and (replies := dispatcher.take_replies(now_ms)):
            self._send_replies(replies, now_ms)
        if self._wake_fd in ready:
            self._wake_up.take()
            self._tell_unread()
        elif self._reply_bytes.bytes + dispatcher.slow.bytes != self._told_bytes:
            self._tell_unread()

    # ---- reading ----------------------------------------------------------------------------------------------------

    def _drain_client(self, now_ms: int) -> bool:
        socket = self._sockets.client
        dispatcher = self._dispatcher
        guard = self._guard
        has_keys = self._gate.names_senders
        recv = socket.recv
        counters = dispatcher.counters
        frames_end = counters.client_frames + self._limits.frames_per_turn_max
        for read in range(self._limits.messages_per_turn_max):
            if read == 1 and not has_message(socket):
                return False
            try:
                identity = recv(NOBLOCK)
            except zmq.Again:
                return False
            part = recv(NOBLOCK, copy=False)
            key = str(part.get("User-Id")) if has_keys else ""
            if part.more:
                _skip(recv, part)
                guard.from_client_in_parts(identity, key)
            elif self._probation.is_active and not self._probation.admits(part.bytes, now_ms):
                dispatcher.refuse_while_starting(identity, part.bytes, self._probation.serves_at_ms - now_ms)
            elif guard.is_active:
                guard.from_client(identity, key, part.bytes, now_ms)
            else:
                message = part.bytes
                dispatcher.from_client(identity, message)
                if len(message) > _KIND_AT and message[_KIND_AT] in _CHANGES:
                    self._log_change_request(_address_of(part), _CHANGES[message[_KIND_AT]], now_ms)
            if counters.client_frames >= frames_end:
                break
        return True

    def _drain_peer(self, now_ms: int) -> bool:
        socket = self._sockets.peer
        dispatcher = self._dispatcher
        gate = self._gate
        recv = socket.recv
        counters = dispatcher.counters
        frames_end = counters.peer_frames + self._limits.frames_per_turn_max
        for read in range(self._limits.messages_per_turn_max):
            if read == 1 and not has_message(socket):
                return False
            try:
                identity = recv(NOBLOCK)
            except zmq.Again:
                return False
            part = recv(NOBLOCK, copy=False)
            source = part
            if part.more:
                _skip(recv, part)
                refusal = dispatcher.from_peer(b"")
            else:
                if self._probation.is_active:
                    self._probation.check_peer(part.bytes)
                key = str(part.get("User-Id")) if gate.names_senders else ""
                refusal = dispatcher.from_peer(part.bytes, former=key in gate.former, key=key.encode())
            if refusal:
                self._log_refusal("peer plane", _address_of(source), refusal, now_ms)
                if must_reconnect(part.bytes, refusal, dispatcher.routing):
                    with suppress(zmq.ZMQError):  # the sender has left, or has not read the previous reply
                        socket.send_multipart([identity, refusal.encode()], NOBLOCK)
            if counters.peer_frames >= frames_end:
                break
        return True

    def _drain_zap(self, now_ms: int) -> bool:
        zap = self._sockets.zap
        gate = self._gate
        now_s = int(time.time())
        for _ in range(EVENTS_PER_TURN_MAX):
            if not has_message(zap):
                return False
            asker, empty, *request = zap.recv_multipart(NOBLOCK)
            decision = gate.decide(request, now_s)
            if decision.refusal:
                self._dispatcher.counters.auth_refused += 1
                self._log_refusal("connection", decision.source, decision.refusal, now_ms)
            zap.send_multipart([asker, empty, *decision.reply], NOBLOCK)
        return True

    def _drain_client_events(self, now_ms: int) -> bool:
        self._connections += self._drain_events(self._sockets.client_events, "client plane", now_ms)
        # The count can be negative for a moment, because one I/O thread can report the end of a connection before
        # another thread has reported its beginning.
        self._dispatcher.counters.clients = max(0, self._connections)
        return has_message(self._sockets.client_events)

    def _drain_peer_events(self, now_ms: int) -> bool:
        self._drain_events(self._sockets.peer_events, "peer plane", now_ms)
        return has_message(self._sockets.peer_events)

    def _drain_events(self, events: Socket, plane: str, now_ms: int) -> int:
        """Count failed handshakes. Returns the change of the number of connections."""
        change = 0
        counters = self._dispatcher.counters
        for _ in range(EVENTS_PER_TURN_MAX):
            try:
                packed, _endpoint = events.recv_multipart(NOBLOCK)
            except zmq.Again:
                break
            event = int.from_bytes(packed[:2], "little")
            value = int.from_bytes(packed[2:6], "little")
            if event == zmq.EVENT_ACCEPTED:
                change += 1
            elif event == zmq.EVENT_DISCONNECTED:
                change -= 1
            elif event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL and value in _CONNECTION_FAULTS:
                counters.auth_refused += 1
                self._log_refusal(plane, "a connection", _CONNECTION_FAULTS[value], now_ms)
            elif event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL and value == errno.ECONNRESET:
                # Not counted as a refusal, because `doctor` and load balancers check a port by connecting and leaving.
                continue
            # An authentication failure is skipped, because the ZAP handler has already counted it.
            elif event != zmq.EVENT_HANDSHAKE_FAILED_AUTH:
                counters.handshakes_failed += 1
                self._log_refusal(
                    plane, "a connection", "the ZeroMQ handshake is invalid or late", now_ms, HANDSHAKE_FAILED
                )
        return change

    # ---- sending ----------------------------------------------------------------------------------------------------

    def _send_batches(self, name: bytes, batches: list[Batch], now_ms: int) -> None:
        """Send batches to a process.

        A worker is first told the newest timestamp that this router has passed to a client. If a request uses that
        timestamp, the worker then need not ask the oracle whether it was issued
        (nokv.workers.timestamps.issued_timestamps).
        """
        dispatcher = self._dispatcher
        link = self._sockets.link.named.get(name)
        ts = dispatcher.timestamps.last_ts
        news = []
        if ts != self._told_ts.get(name, 0) and name != MANIFEST:
            self._told_ts[name] = ts
            news = [TO_ROUTER, encode(Kind.PEER_TSO_GRANT, 0, 0, encode_body(PeerTsoGrant(ts, CONFIRMATION_TERM)))]
        stamp = [] if name == MANIFEST else [now_ms.to_bytes(STAMP_BYTES)]
        for at, batch in enumerate(batches):
            taken = link is not None and link.send([*news, *batch.parts, *stamp])
            if link is None or link.is_broken:
                dispatcher.link_gone(name, batches[at:])
                return
            if not taken:
                dispatcher.link_full(name, batches[at:], now_ms)
                return
            news = []

    def _send_replies(self, replies: list[tuple[bytes, bytes]], now_ms: int) -> None:
        dispatcher = self._dispatcher
        guard = self._guard
        send = self._send_to_client
        for client, message in replies:
            identity, shown = guard.to_client(client, message) if guard.is_active else (client, message)
            is_large = len(shown) >= COUNTED_BYTES_MIN
            if is_large and not self._reply_bytes.accepts(client):
                dispatcher.client_full(client, message, now_ms)
                continue
            try:
                send(identity, MORE)
                send(self._reply_bytes.counted(client, shown) if is_large else shown, NOBLOCK)
            except zmq.Again:
                dispatcher.client_full(client, message, now_ms)
            except zmq.ZMQError as error:
                if error.errno != zmq.EHOSTUNREACH:
                    raise
                dispatcher.client_gone(client, message)
        # Sending may have consumed the edge-triggered signal for a message that has arrived.
        if has_message(self._sockets.client):
            self._unread.add(self._client_fd)

    def _tell_unread(self, *, again: bool = False) -> None:
        """Tell the workers which clients have too many unread replies, if that has changed."""
        slow = self._dispatcher.slow
        state = self._reply_bytes.update(slow.bytes_by_client())
        self._told_bytes = self._reply_bytes.bytes + slow.bytes
        if again or state != self._told_replies:
            self._told_replies = state
            self._dispatcher.tell_workers(encode(Kind.UNREAD_REPLIES, 0, 0, encode_body(state)))

    # ---- periodic tasks ---------------------------------------------------------------------------------------------

    def _each_second(self, now_ms: int) -> None:
        self._next_report_ms = now_ms + self._dispatcher.report_ms
        self._write_status()
        if self._told_replies.behind or self._told_replies.is_full:
            self._tell_unread(again=True)
        self._sockets.link.reserve()
        self._log_if_out_of_descriptors(now_ms)
        self._dispatcher.report(os.getpid(), self._guard.quotas.take_rates(now_ms))
        self._read_allow_files()

    def _log_if_out_of_descriptors(self, now_ms: int) -> None:
        """Log if no more clients can connect for lack of file descriptors.

        The router tests this itself, because libzmq's events would report each failed attempt, thousands of times a
        second.
        """
        try:
            os.close(os.open("/", os.O_RDONLY))
        except OSError as error:
            self._log_refusal("both planes", "the system", f"no more connections: {error.strerror}", now_ms)

    def _write_status(self) -> None:
        if self._status_file is None:
            return
        used = resource.getrusage(resource.RUSAGE_SELF)
        rss_bytes = self._resident_bytes()
        self._status_file.write(
            ProcessStatus(
                os.getpid(),
                clocks.boot_ms(),
                clocks.wall_ms(),
                int((used.ru_utime + used.ru_stime) * 1e6),
                rss_bytes,
                self._busy_ns // 1000,
                replace(self._dispatcher.report_metrics(), users=self._guard.quotas.loads()),
            )
        )

    def _read_allow_files(self) -> None:
        lists = self._allow_lists
        if lists is not None and lists.refresh():
            self._gate.set_files(lists.entries[CLIENTS_ALLOW], lists.entries[PEERS_ALLOW])
        self._guard.forget_keys(int(time.time()))

    def _follow_routing(self) -> None:
        """Take the keys, users and roles of a new routing, before any further request is read."""
        routing = self._routing = self._dispatcher.routing
        assert routing is not None
        bad = self._gate.set_pushed(routing.client_keys, routing.peer_keys, routing.removed_store_keys)
        if bad:
            log_event(log, NODE_KEYS_INVALID, count=bad)
        self._guard.follow(routing)
        self._guard.forget_keys(int(time.time()))

    def _log_refusal(
        self, plane: str, source: str, reason: str, now_ms: int, event: EventType = SENDER_REFUSED
    ) -> None:
        passed_over = self._refusals.note(f"{plane} {source} {reason}", now_ms)
        if passed_over is not None:
            more = f" ({passed_over} more since the last line)" if passed_over else ""
            log_event(log, event, plane=plane, source=source, cause=reason, repeats=more)

    def _log_change_request(self, address: str, request: str, now_ms: int) -> None:
        """Without CURVE, only its address identifies a client, and the manifest does not learn the address."""
        if self._change_requests.note(f"{address} {request}", now_ms) is not None:
            log_event(log, CHANGE_REQUESTED, address=address, request=request)


def _skip(recv: Callable[..., zmq.Frame], part: zmq.Frame) -> None:
    """Read and drop the remaining parts of a message."""
    while part.more:
        part = recv(NOBLOCK, copy=False)


def _address_of(part: zmq.Frame) -> str:
    """The address from which a message came, as libzmq recorded it when the connection was accepted."""
    try:
        return str(part.get("Peer-Address"))
    except zmq.ZMQError:
        return "unknown"
