"""One connection to one node: the handshake, the requests in flight, and how each of them ends.

Answers may arrive in any order, late or never. Each request ends exactly once, and a new connection inherits nothing
from an old one.

States::

    HANDSHAKE ── HelloReply matches ──► READY ── connection lost ──► LOST
        │                             (requests flow)                 ▲
        ├── does not match ──► REFUSED                                │
        └── no reply in time, connection lost, node is starting ──────┘

- Before the handshake is complete, nothing but the Hello is sent.
- A request that was not sent ends with UNSENT. One that was sent but not answered ends with NO_ANSWER or LOST_ANSWER.
- A cancelled request is not sent any more, and a late answer to it is dropped.
- LOST and REFUSED are final. A new connection has a new link.
"""

import math
from enum import Enum
from typing import Final, Protocol

import msgspec

from nokv.client.errors import ConnectError, NokvError, ProtocolError, error_of
from nokv.client.limits import Limits
from nokv.client.priority import DRAINS_TRACE, LOW_PRIORITY_TRACE
from nokv.proto.control import Hello, HelloReply
from nokv.proto.errors import ClusterMismatch, ProtocolMismatch, decode_error
from nokv.proto.frame import (
    DRAINS,
    HEADER,
    HEADER_BYTES,
    LOW_PRIORITY,
    MAGIC,
    TRACE_MASK,
    VERSION,
    Kind,
    encode,
    encode_body,
)
from nokv.proto.ids import ClusterId
from nokv.proto.kv import PLAIN_KINDS, REQUEST_OF, WRITE_KINDS

Answer = tuple[int, bytes]
"""The end of a request: Kind.OK or Kind.ERROR with the body, or one of the codes below with a reason in UTF-8."""

UNSENT: Final = -1
"""The request has not left this process."""
NO_ANSWER: Final = -2
"""The request was sent, and its time limit has passed."""
LOST_ANSWER: Final = -3
"""The request was sent, and the connection was lost."""

UNKNOWN_HOST: Final = "the host name cannot be resolved: check its spelling and the name server"
NO_REPLY: Final = "no answer to the handshake: the node is not running, or this is not a NoKV port"
NO_DESCRIPTORS: Final = (
    "too many open files: this process has no file descriptors left for a connection; close files or clients, use "
    "fewer threads, or raise the limit (ulimit -n)"
)

NOT_YET: Final = b"not connected yet"
"""The reason of an UNSENT request whose time limit has passed before the handshake was complete."""

MESSAGE_BYTES_MAX: Final = 1 << 20
"""Requests are combined into messages of about this size. A larger request is sent alone."""
EXPIRY_SLACK_S: Final = 0.001
"""Timers of event loops fire up to a millisecond early, so a deadline this close counts as passed."""

_OK: Final = int(Kind.OK)
_ERROR: Final = int(Kind.ERROR)
_decode_hello_reply: Final = msgspec.msgpack.Decoder(HelloReply).decode


class Waiter(Protocol):
    """Waits for an answer. asyncio.Future is one."""

    def done(self) -> bool:
        """Whether it has ended, e.g. by cancellation."""

    def set_result(self, answer: Answer, /) -> None:
        """End it."""


class Session:
    """What all links of a client have in common: the cluster and its limits."""

    def __init__(self, *, client_name: str = "", cluster_id: int = 0) -> None:
        self.client_name = client_name
        self.cluster_id = cluster_id
        self.limits = Limits()
        self.knows_limits = False
        """Whether a node has sent `limits`. Until then they are the defaults."""
        self.limits_due = 0.0
        """The time from which the client may ask a node for the limits again."""
        self.handshakes = 0
        """Connections that nodes have accepted. Each new one may lead to a cluster that was founded again."""
        self.new_nodes = 0
        """The `handshakes` whose node had a data directory that the client did not know."""
        self._directories: dict[int, bytes] = {}
        self._lost_nodes: dict[int, bytes] = {}
        """The stores that a recovery has given up, with the digests of their directories. If several of them run again,
        they may form the old cluster."""
        self._foreign_addresses: set[str] = set()

    def hello(self) -> bytes:
        """The body of the Hello."""
        return encode_body(Hello(VERSION, ClusterId(self.cluster_id), self.client_name))

    def accept(self, reply: HelloReply) -> ProtocolError | None:
        """Check a node's reply and take its limits. Returns the reason if the node does not match."""
        if reply.protocol != VERSION:
            text = f"the node speaks protocol {reply.protocol}, the client {VERSION}"
            return ProtocolError(text, ours=VERSION, theirs=reply.protocol)
        if self.cluster_id and reply.cluster_id != self.cluster_id:
            text = f"the node belongs to cluster {reply.cluster_id}, not to {self.cluster_id}"
            return ProtocolError(text, code="cluster_mismatch", ours=self.cluster_id, theirs=reply.cluster_id)
        if self.is_lost(reply.store_id, reply.directory):
            return _lost_node(reply.store_id)
        self._lost_nodes.update(reply.lost)
        self.cluster_id = reply.cluster_id
        self.limits = Limits.from_hello(reply.limits)
        self.knows_limits = True
        self.handshakes += 1
        if not reply.directory or self._directories.get(reply.store_id) != reply.directory:
            self._directories[reply.store_id] = reply.directory
            self.new_nodes += 1
        return None

    def is_lost(self, store_id: int, directory: bytes) -> bool:
        """Whether a recovery has given up a node. Only two known digests can prove that the node is another one, of a
        cluster that was founded again."""
        lost = self._lost_nodes.get(store_id)
        return lost is not None and (not lost or not directory or lost == directory)

    def note_foreign(self, address: str) -> bool:
        """Note that a node belongs to another cluster. Returns whether that is new to a client that was connected."""
        is_new = self.handshakes > 0 and address not in self._foreign_addresses
        self._foreign_addresses.add(address)
        return is_new


def _lost_node(store_id: int) -> ProtocolError:
    text = f"the node is store {store_id}, which a recovery has removed from the cluster: stop it"
    return ProtocolError(text, code="cluster_mismatch")


class LinkState(Enum):
    """The state of a connection; see the diagram in the module docstring."""

    HANDSHAKE = "waiting for the node's HelloReply"
    READY = "requests flow"
    REFUSED = "the node has another protocol, cluster or key"
    LOST = "the connection is lost"


_READY: Final = LinkState.READY


class Link:
    """The requests of one connection. The owner of the link does the I/O."""

    __slots__ = (
        "_first_unsent",
        "_has_cancelled",
        "_node",
        "_outbox",
        "_pending",
        "_session",
        "address",
        "handshake_due",
        "hello_id",
        "looks_up",
        "refusal",
        "state",
    )

    def __init__(self, address: str, session: Session, *, hello_id: int, handshake_due: float) -> None:
        # Constant
        self.address = address
        self.hello_id = hello_id
        self.handshake_due = handshake_due
        self._session = session

        # Volatile
        self.state = LinkState.HANDSHAKE
        self.refusal: NokvError | None = None
        self._node: tuple[int, bytes] = (0, b"")
        self.looks_up = False
        """Whether the address of the host name is not known yet."""
        self._pending: dict[int, tuple[Waiter, float]] = {}
        self._outbox: list[bytes] = []
        # Ids increase, so all requests from this one on are still in the outbox.
        self._first_unsent: float = math.inf
        self._has_cancelled = False

    def usable(self) -> bool:
        """Whether it accepts requests."""
        return self.state is _READY or self.state is LinkState.HANDSHAKE

    def is_given_up(self) -> bool:
        """Whether the client has learned since the handshake that a recovery has given up this node."""
        return self._session.is_lost(self._node[0], self._node[1])

    @property
    def sendable(self) -> bool:
        """Whether `take` returns messages."""
        return self.state is _READY and bool(self._outbox)

    def __len__(self) -> int:
        """The number of requests in flight."""
        return len(self._pending)

    def hello_message(self) -> bytes:
        """The first message of the connection."""
        return encode(Kind.HELLO, self.hello_id, 0, self._session.hello())

    # ---- requests ---------------------------------------------------------------------------------------------------

    def add(self, request_id: int, frame: bytes, waiter: Waiter, due: float) -> None:
        """Add a request (see `request_frame`) to the next `take`. Ids must increase from call to call."""
        self._outbox.append(frame)
        if self._first_unsent > request_id:
            self._first_unsent = float(request_id)
        self._pending[request_id] = (waiter, due)

    def add_sent(self, request_id: int, waiter: Waiter, due: float) -> None:
        """Wait for the answer to a request that the owner has sent by itself, while the outbox was empty."""
        assert not self._outbox
        self._pending[request_id] = (waiter, due)

    def forget(self, request_id: int) -> None:
        """Cancel a request. If it was not sent yet, it never will be."""
        if self._pending.pop(request_id, None) is not None and request_id >= self._first_unsent:
            self._has_cancelled = True

    def take(self) -> list[bytes]:
        """All waiting requests in as few messages as possible. They count as sent from now on."""
        if self.state is not _READY or not self._outbox:
            return []
        frames = self._without_cancelled() if self._has_cancelled else self._outbox
        self._outbox = []
        self._first_unsent = math.inf
        if len(frames) == 1:
            return frames
        frames_max = self._session.limits.message_frames_max
        if len(frames) <= frames_max and sum(map(len, frames)) <= MESSAGE_BYTES_MAX:
            return [b"".join(frames)] if frames else []
        return _packed(frames, frames_max)

    def _without_cancelled(self) -> list[bytes]:
        self._has_cancelled = False
        return [frame for frame in self._outbox if HEADER.unpack_from(frame)[6] in self._pending]

    # ---- events -----------------------------------------------------------------------------------------------------

    def feed(self, message: bytes) -> bool:
        """Take a message from the node. Returns whether the link's state has changed.

        Late answers are dropped. Bytes that are not frames end the link.
        """
        before = self.state
        if self.is_given_up():
            self.refuse(_lost_node(self._node[0]))
            return self.state is not before
        pending = self._pending
        unpack = HEADER.unpack_from
        at, size = 0, len(message)
        while size - at >= HEADER_BYTES:
            magic, version, kind, _, body_bytes, _, request_id, _ = unpack(message, at)
            start = at + HEADER_BYTES
            at = start + body_bytes
            if magic != MAGIC or version != VERSION or at > size:
                self._refuse_protocol(version if magic == MAGIC else 0)
                return True
            entry = pending.pop(request_id, None)
            if entry is not None:
                if not entry[0].done():
                    entry[0].set_result((kind, message[start:at]))
            elif request_id == self.hello_id and self.state is LinkState.HANDSHAKE:
                self._finish_handshake(kind, message[start:at])
        return self.state is not before

    def expire(self, now: float) -> float:
        """End the requests that are due. Returns when the next one is due (inf: none)."""
        now += EXPIRY_SLACK_S
        next_due = math.inf
        if self.state is LinkState.HANDSHAKE:
            if self.handshake_due <= now:
                self.lose(UNKNOWN_HOST if self.looks_up else NO_REPLY)
                return math.inf
            next_due = self.handshake_due
        for request_id, (waiter, due) in list(self._pending.items()):
            if due > now:
                next_due = min(next_due, due)
                continue
            unsent = request_id >= self._first_unsent
            self.forget(request_id)
            if not waiter.done():
                waiter.set_result((UNSENT, NOT_YET) if unsent else (NO_ANSWER, b"no answer in time"))
        return next_due

    def lose(self, reason: str) -> None:
        """The connection is lost. All requests end now."""
        self._end(LinkState.LOST, ConnectError(f"{self.address}: {reason}", address=self.address))

    def refuse(self, refusal: NokvError) -> None:
        """The node does not match, and a new connection would not change that."""
        self._end(LinkState.REFUSED, refusal)

    def take_warning(self) -> str | None:
        """The warning for a node of another cluster, once for each address. Watches would wait silently otherwise."""
        refusal = self.refusal
        if refusal is None or refusal.code != "cluster_mismatch" or not self._session.note_foreign(self.address):
            return None
        if self.is_given_up():
            return f"{self.address}: {refusal}"
        return f"{self.address}: {refusal}; if the cluster was replaced, create a new client or restart the program"

    def _end(self, state: LinkState, refusal: NokvError) -> None:
        if not self.usable():
            return
        self.state = state
        self.refusal = refusal
        ended, self._pending = self._pending, {}
        reason = str(refusal).encode()
        for request_id, (waiter, _due) in ended.items():
            if not waiter.done():
                waiter.set_result((UNSENT if request_id >= self._first_unsent else LOST_ANSWER, reason))
        self._outbox = []
        self._first_unsent = math.inf

    def _finish_handshake(self, kind: int, body: bytes) -> None:
        try:
            if kind == _OK:
                reply = _decode_hello_reply(body)
                self._node = (reply.store_id, reply.directory)
                refusal: NokvError | None = self._session.accept(reply)
            elif kind == _ERROR:
                detail = decode_error(body)
                refusal = error_of(detail)
                if not isinstance(detail, ProtocolMismatch | ClusterMismatch):
                    self.lose(str(refusal))  # e.g. busy because the node is starting
                    return
            else:
                refusal = ProtocolError(f"the node answered the handshake with a frame of kind {kind}")
        except msgspec.MsgspecError as error:
            refusal = ProtocolError(f"unreadable answer to the handshake: {error}")
        if refusal is not None:
            self.refuse(refusal)
        else:
            self.state = LinkState.READY

    def _refuse_protocol(self, version: int) -> None:
        if version:
            text = f"the node speaks protocol {version}, the client {VERSION}"
            self.refuse(ProtocolError(text, ours=VERSION, theirs=version))
        else:
            self.refuse(ProtocolError("the server on this port is not a NoKV node"))


def request_frame(request_id: int, kind: int, region_id: int, body: bytes, left_s: float, trace: int) -> bytes:
    """The frame of a request whose answer is due in `left_s` seconds."""
    deadline_ms = int(left_s * 1000) if left_s > 0.001 else 1
    if trace > TRACE_MASK:
        if trace & LOW_PRIORITY_TRACE and (kind in REQUEST_OF or kind in PLAIN_KINDS):
            deadline_ms |= LOW_PRIORITY
        if trace & DRAINS_TRACE and (kind in WRITE_KINDS or kind in PLAIN_KINDS):
            deadline_ms |= DRAINS
        trace &= TRACE_MASK
    return HEADER.pack(MAGIC, VERSION, kind, trace, len(body), deadline_ms, request_id, region_id) + body


def sole_answer(message: bytes, request_id: int) -> Answer | None:
    """The answer to a request, if a message consists of it. `Link.feed` handles all other messages."""
    if len(message) < HEADER_BYTES:
        return None
    magic, version, kind, _, body_bytes, _, answered_id, _ = HEADER.unpack_from(message)
    if answered_id != request_id or magic != MAGIC or version != VERSION or HEADER_BYTES + body_bytes != len(message):
        return None
    return kind, message[HEADER_BYTES:]


def _packed(frames: list[bytes], frames_max: int) -> list[bytes]:
    """Join frames, in order, into messages of at most `frames_max` frames and about MESSAGE_BYTES_MAX."""
    messages: list[bytes] = []
    group: list[bytes] = []
    group_bytes = 0
    for frame in frames:
        if group and (len(group) == frames_max or group_bytes + len(frame) > MESSAGE_BYTES_MAX):
            messages.append(b"".join(group))
            group, group_bytes = [], 0
        group.append(frame)
        group_bytes += len(frame)
    if group:
        messages.append(b"".join(group))
    return messages
