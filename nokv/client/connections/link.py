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
from bisect import bisect_right
from collections.abc import Callable
from enum import Enum
from itertools import accumulate, islice
from typing import Final

import msgspec

from nokv.client.connections.connection import Connection, Endpoint
from nokv.client.errors import AuthError, ConnectError, NokvError, ProtocolError, error_of
from nokv.client.limits import Limits
from nokv.client.priority import DRAINS_TRACE, LOW_PRIORITY_TRACE, PASSES_TRACE
from nokv.proto.control import Hello, HelloReply
from nokv.proto.errors import ClusterMismatch, ProtocolMismatch, decode_error
from nokv.proto.frame import (
    DRAINS,
    HEADER,
    HEADER_BYTES,
    LOW_PRIORITY,
    MAGIC,
    PASSES,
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
Deliver = Callable[[Answer], object]
"""Receives the end of a request."""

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
"""Begins the reason of an UNSENT request whose time limit has passed before the handshake was complete."""

MESSAGE_BYTES_MAX: Final = 1 << 20
"""Requests are combined into messages of about this size. A larger request is sent alone."""
WRONG_NODE_S: Final = 1.0
"""How long a link to the wrong node of the cluster gets requests, before the name is resolved again."""
EXPIRY_SLACK_S: Final = 0.001
"""Timers of event loops fire up to a millisecond early, so a deadline this close counts as passed."""

_OK: Final = int(Kind.OK)
_ERROR: Final = int(Kind.ERROR)
_decode_hello_reply: Final = msgspec.msgpack.Decoder(HelloReply).decode


def _is_never_wrong(_address: str, _store_id: int) -> bool:
    return False


class Session:
    """What all links of a client have in common: the cluster and its limits."""

    def __init__(
        self,
        *,
        client_name: str = "",
        cluster_id: int = 0,
        is_wrong_node: Callable[[str, int], bool] = _is_never_wrong,
    ) -> None:
        self.is_wrong_node = is_wrong_node
        """See RegionCache."""
        self.client_name = client_name
        self.cluster_id = cluster_id
        self.limits = Limits()
        self.knows_limits = False
        """Whether a node has sent `limits`. Until then they are the defaults."""
        self.limits_due = 0.0
        """The time from which the client may ask a node for the limits again."""
        self.handshakes = 0
        """The number of connections that nodes have accepted. Each new connection may lead to a cluster that was
        founded again."""
        self.new_nodes = 0
        """The number of handshakes with a node whose data directory was new to the client."""
        self._directories: dict[int, bytes] = {}
        self.lost_nodes: dict[int, bytes] = {}
        """The stores that were declared lost when the cluster was recovered, each with the digest of its data
        directory. The client refuses these nodes, because several of them could start again and form a second, outdated
        cluster."""
        self._foreign_addresses: set[str] = set()

    def hello(self) -> Hello:
        """The body of the Hello."""
        return Hello(VERSION, ClusterId(self.cluster_id), self.client_name)

    def mismatch(self, reply: HelloReply) -> ProtocolError | None:
        """Why the client must not use a node, or None."""
        if reply.protocol != VERSION:
            return _other_protocol(reply.protocol)
        if not reply.reads_passes or reply.version.startswith("0.10."):  # such a node does not know SERVING_FORMAT
            return ProtocolError(f"the node runs NoKV {reply.version}: upgrade the nodes to 0.11 or later first")
        if self.cluster_id and reply.cluster_id != self.cluster_id:
            text = f"the node belongs to cluster {reply.cluster_id}, not to {self.cluster_id}"
            return ProtocolError(text, code="cluster_mismatch", ours=self.cluster_id, theirs=reply.cluster_id)
        if self.is_lost(reply.store_id, reply.directory):
            return _lost_node(reply.store_id)
        return None

    def accept(self, reply: HelloReply) -> ProtocolError | None:
        """Check a node's reply and take its limits. Returns the reason if the node does not match."""
        if (mismatch := self.mismatch(reply)) is not None:
            return mismatch
        self.lost_nodes.update(reply.lost)
        self.cluster_id = reply.cluster_id
        self.take_limits(reply)
        self.knows_limits = True
        self.handshakes += 1
        if not reply.directory or self._directories.get(reply.store_id) != reply.directory:
            self._directories[reply.store_id] = reply.directory
            self.new_nodes += 1
        return None

    def take_limits(self, reply: HelloReply) -> None:
        """Use the limits of a node. A node that has just started may not know the cluster's data format yet. So the
        client lowers its known format only if the node has another data directory."""
        limits = dict(reply.limits)
        if "data_format" in limits and self._directories.get(reply.store_id, reply.directory) == reply.directory:
            limits["data_format"] = max(limits["data_format"], self.limits.data_format)
        self.limits = Limits.from_hello(limits)

    def is_lost(self, store_id: int, directory: bytes) -> bool:
        """Whether a recovery has given up this node.

        A cluster that was founded again may reuse the store id. The node counts as such a new node only if both
        directory digests are known and differ.
        """
        lost = self.lost_nodes.get(store_id)
        return lost is not None and (not lost or not directory or lost == directory)

    def note_foreign(self, address: str) -> bool:
        """Record that the node at this address belongs to another cluster. Returns True if the address is recorded for
        the first time, and the client has been connected to its own cluster before."""
        is_new = self.handshakes > 0 and address not in self._foreign_addresses
        self._foreign_addresses.add(address)
        return is_new


def _other_protocol(version: int) -> ProtocolError:
    if not version:
        return ProtocolError("the server on this port is not a NoKV node")
    return ProtocolError(f"the node speaks protocol {version}, the client {VERSION}", ours=VERSION, theirs=version)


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
    """The requests of one connection, and its Listener. `on_change` is called with each new state."""

    def __init__(
        self, address: str, session: Session, on_change: Callable[[Link], None], hello_id: int, handshake_due: float
    ) -> None:
        # Constant
        self.address = address
        self.handshake_due = handshake_due
        self._hello_id = hello_id
        self._session = session
        self._on_change = on_change

        # Volatile
        self.state = LinkState.HANDSHAKE
        self.refusal: NokvError | None = None
        """Why the link has ended."""
        self.checked: Endpoint | None = None
        """The endpoint whose node this open link is known to reach. Each new list of stores creates new endpoint
        objects, which causes a new check."""
        self.replace_at = math.inf
        """When a new link takes the place of this one, because it has reached the wrong node."""
        self.retry_after_s = 0.0
        """How long the node has asked to wait, if it was too busy for the handshake."""
        self.ready_at = math.inf
        """When the handshake has succeeded. The owner of the link sets this."""
        self.pending: dict[int, tuple[Deliver, float]] = {}
        """The requests that have not ended, by id, with their deadlines."""
        self.outbox: dict[int, bytes] = {}
        """The frames of the pending requests that were not sent yet."""
        self._connection: Connection | None = None
        """Removes the flags from a trace that the node is not known to understand."""
        self._node: tuple[int, bytes] = (0, b"")
        self._silence = NO_REPLY
        """The reason if the handshake times out."""

    def open(self, connection: Connection) -> None:
        """Begin the handshake on a connection that was dialled with this link as its listener."""
        self._connection = connection
        self.restarted()

    def check_node(self, endpoint: Endpoint, now: float) -> None:
        """After the handshake, check whether the link has reached the node that owns its address. If so, set `checked`.
        Otherwise set `replace_at`, so that the link is replaced soon."""
        if self.state is not _READY:
            return
        if self._session.is_wrong_node(self.address, self._node[0]):
            self.replace_at = min(self.replace_at, now + WRONG_NODE_S)
        else:
            self.replace_at = math.inf
            self.checked = endpoint

    # ---- requests ---------------------------------------------------------------------------------------------------

    def add(self, request_id: int, frame: bytes, deliver: Deliver, due: float) -> None:
        """Add a request (see `request_frame`) to the outbox. If the link has ended, the request ends at once."""
        if self.refusal is None:
            self.outbox[request_id] = frame
            self.pending[request_id] = deliver, due
        else:
            deliver((UNSENT, str(self.refusal).encode()))

    def forget(self, request_id: int) -> None:
        """Cancel a request. If it was not sent yet, it never will be."""
        self.pending.pop(request_id, None)
        self.outbox.pop(request_id, None)

    def writable(self) -> None:
        """Send the outbox in as few messages as possible, as far as the connection accepts them."""
        while self.outbox and self.state is _READY:
            assert self._connection is not None
            # The frames leave the outbox first, so that they count as sent if a signal handler raises.
            frames = self.outbox
            self.outbox = {}
            if len(frames) > 1:
                frames, self.outbox = _first_message(frames, self._session.limits.message_frames_max)
            if not self._connection.send(b"".join(frames.values())):
                self.outbox = frames | self.outbox
                return

    # ---- events -----------------------------------------------------------------------------------------------------

    def received(self, message: bytes) -> bool:
        """See Listener. Late answers are dropped. Bytes that are not frames end the link."""
        if self._session.lost_nodes and self._session.is_lost(*self._node):
            self._end(LinkState.REFUSED, _lost_node(self._node[0]))
        at = 0
        size = len(message)
        while size - at >= HEADER_BYTES:
            magic, version, kind, _, body_bytes, _, request_id, _ = HEADER.unpack_from(message, at)
            start = at + HEADER_BYTES
            at = start + body_bytes
            if magic != MAGIC or version != VERSION or at > size:
                self._end(LinkState.REFUSED, _other_protocol(version if magic == MAGIC else 0))
            elif (entry := self.pending.pop(request_id, None)) is not None:
                entry[0]((kind, message[start:at]))
            elif request_id == self._hello_id and self.state is LinkState.HANDSHAKE:
                self._finish_handshake(kind, message[start:at])
        return self.state is _READY and not self.pending

    def looks_up(self, ongoing: bool) -> None:
        """See Listener."""
        self._silence = UNKNOWN_HOST if ongoing else NO_REPLY

    def restarted(self) -> None:
        """See Listener. Send the Hello again. No request was lost, because requests wait for the handshake."""
        assert self._connection is not None
        self._connection.send(encode(Kind.HELLO, self._hello_id, 0, encode_body(self._session.hello())))

    def lost(self, reason: str, *, refused_key: bool = False) -> None:
        """See Listener. All requests end now."""
        error = (AuthError if refused_key else ConnectError)(f"{self.address}: {reason}", address=self.address)
        self._end(LinkState.REFUSED if refused_key else LinkState.LOST, error)

    def expire(self, now: float) -> float:
        """End the requests that are due. Returns when the next one is due (inf: none)."""
        now += EXPIRY_SLACK_S
        next_due = self.handshake_due if self.state is LinkState.HANDSHAKE else math.inf
        if self.state is LinkState.HANDSHAKE and next_due <= now:
            self.lost(self._silence)
            return math.inf
        unsent = NOT_YET + f": {self.address}: {UNKNOWN_HOST}".encode() if self._silence == UNKNOWN_HOST else NOT_YET
        for request_id, (deliver, due) in list(self.pending.items()):
            if due > now:
                next_due = min(next_due, due)
                continue
            answer = (UNSENT, unsent) if request_id in self.outbox else (NO_ANSWER, b"no answer in time")
            self.forget(request_id)
            deliver(answer)
        return next_due

    def take_warning(self) -> str | None:
        """The warning for a node of another cluster, once for each address. Without the warning, a watch of a replaced
        cluster would wait for ever without any message."""
        refusal = self.refusal
        if refusal is None or refusal.code != "cluster_mismatch" or not self._session.note_foreign(self.address):
            return None
        if self._session.is_lost(*self._node):
            return f"{self.address}: {refusal}"
        return f"{self.address}: {refusal}; if the cluster was replaced, create a new client or restart the program"

    def _end(self, state: LinkState, refusal: NokvError) -> None:
        if self.refusal is not None:
            return
        self.checked = None
        self.state = state
        self.refusal = refusal
        ended = self.pending
        self.pending = {}
        for request_id, (deliver, _due) in ended.items():
            deliver((UNSENT if self.outbox.pop(request_id, None) else LOST_ANSWER, str(refusal).encode()))
        if self._connection is not None:
            self._connection.close()
        self._on_change(self)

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
                    self.retry_after_s = getattr(refusal, "retry_after", 0.0)
                    self.lost(str(refusal))  # e.g. busy because the node is starting
                    return
            else:
                refusal = ProtocolError(f"the node answered the handshake with a frame of kind {kind}")
        except msgspec.MsgspecError as error:
            refusal = ProtocolError(f"unreadable answer to the handshake: {error}")
        if refusal is not None:
            self._end(LinkState.REFUSED, refusal)
        else:
            self.state = LinkState.READY
            self._on_change(self)
            self.writable()


def request_frame(request_id: int, kind: int, region_id: int, body: bytes, left_s: float, trace: int) -> bytes:
    """The frame of a request whose answer is due in `left_s` seconds."""
    deadline_ms = int(left_s * 1000) if left_s > 0.001 else 1
    if trace > TRACE_MASK:
        if trace & LOW_PRIORITY_TRACE and (kind in REQUEST_OF or kind in PLAIN_KINDS):
            deadline_ms |= LOW_PRIORITY
        if trace & DRAINS_TRACE and (kind in WRITE_KINDS or kind in PLAIN_KINDS):
            deadline_ms |= DRAINS
        if trace & PASSES_TRACE and (kind in REQUEST_OF or kind in PLAIN_KINDS):
            deadline_ms |= PASSES
        trace &= TRACE_MASK
    return HEADER.pack(MAGIC, VERSION, kind, trace, len(body), deadline_ms, request_id, region_id) + body


def _first_message(frames: dict[int, bytes], frames_max: int) -> tuple[dict[int, bytes], dict[int, bytes]]:
    """The first frames that fit into one message, and the others."""
    ends = list(accumulate(map(len, islice(frames.values(), frames_max))))
    items = iter(frames.items())
    return dict(islice(items, max(1, bisect_right(ends, MESSAGE_BYTES_MAX)))), dict(items)
