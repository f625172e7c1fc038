"""Checks whether clients and other stores belong to the same cluster as this node. A client sends one HELLO frame, and
learns at once if it has connected to the wrong cluster. Other stores begin every message with a HELLO frame, because
peer messages are one-way. So a message of another cluster, store or protocol never reaches a Raft group.

Before the first ROUTING message of the manifest, the router serves no client and no store, because it does not know its
own ids. The result for a store depends only on the bytes of its HELLO frame and on the routing. So the check of a HELLO
frame is cached until the routing changes.
"""

from collections.abc import Mapping
from hashlib import sha256
from typing import Final

import msgspec

from nokv.proto.control import Hello, HelloReply, PeerHello, Routing
from nokv.proto.errors import ClusterMismatch, ErrorDetail, MalformedFrame, ProtocolMismatch, ServerIsBusy
from nokv.proto.frame import DECODE_ERRORS, HEADER_BYTES, VERSION
from nokv.proto.stores import LOST_NONCE_PREFIX
from nokv.router.frames import hello_end

RESULTS_MAX: Final = 1024
"""Maximum number of cached results. Each store of the cluster needs one result, so only invalid messages reach this
limit."""
DIGEST_BYTES: Final = 8
ACCEPTED: Final = ""
"""Messages of the store are accepted."""
BLOCKED: Final = "blocked by fault injection"
"""Fault injection has cut off this store. Messages of the store are dropped and counted, but not logged."""
NO_ROUTING: Final = "this node is still starting"
"""The manifest has sent no ROUTING yet. Messages that are dropped before the first ROUTING are not logged, because
their senders repeat them."""
LOST_VOTES: Final = (
    "the store has lost its data and its votes, and was founded again with an empty data directory; or only one of the "
    "two nodes has taken part in a recovery"
)
"""A store that has lost its data has forgotten its votes. The router accepts only heartbeats from such a store, and the
store is told to stop."""
DUPLICATE_STORE: Final = "the process runs on a copy of the store's data, or on an older image of the store's disk"
"""The message comes from a second process with the identity of a store. The router accepts only heartbeats from such a
process."""
WRONG_STORE: Final = "the message is for store "
"""The prefix of the refusal for a message that was meant for another store, which had this address before. The router
accepts only heartbeats from the sender, so that the sender gets a reply."""

_hello: Final = msgspec.msgpack.Decoder(Hello)
_peer_hello: Final = msgspec.msgpack.Decoder(PeerHello)


def answer_hello(
    body: bytes, routing: Routing | None, busy: ServerIsBusy, *, version: str, limits: Mapping[str, int]
) -> HelloReply | ErrorDetail:
    """The reply to a client's HELLO. Without a routing, the reply is `busy`. `limits` are used unless the routing
    contains limits."""
    try:
        hello = _hello.decode(body)
    except DECODE_ERRORS:
        return MalformedFrame("the body is not a Hello")
    if hello.protocol != VERSION:
        return ProtocolMismatch(ours=VERSION, theirs=hello.protocol)
    if routing is None:
        return busy
    if hello.cluster_id not in (0, routing.cluster_id):
        return ClusterMismatch(ours=routing.cluster_id, theirs=hello.cluster_id)
    lost = tuple(
        (store_id, _digest(nonce.removeprefix(LOST_NONCE_PREFIX)))
        for store_id, nonce in routing.nonces
        if nonce.startswith(LOST_NONCE_PREFIX)
    )
    # Clients compare `own` with the `lost` lists of other stores. If two parts of a cluster were recovered separately,
    # the other part lists this store with its nonce from before the recovery, which no longer matches. So a recovered
    # store sends no digest, and clients compare only its id.
    own = b"" if lost else _digest(dict(routing.nonces).get(routing.store_id, b""))
    limits = routing.limits or dict(limits)
    return HelloReply(VERSION, routing.cluster_id, routing.store_id, version, limits, own, lost, reads_passes=True)


def must_reconnect(message: bytes, refusal: str, routing: Routing | None) -> bool:
    """Whether the sender of a refused message has reached the wrong node, and has asked to be told so.

    The refusal LOST_VOTES can also mean a wrong node, because a store of another cluster with the same ids looks like a
    store that has lost its votes.
    """
    try:
        hello = _peer_hello.decode(message[HEADER_BYTES : hello_end(message)])
    except DECODE_ERRORS:
        return False
    if routing is None or not hello.reconnects:
        return False
    return hello.cluster_id != routing.cluster_id or hello.to_store_id != routing.store_id or refusal == LOST_VOTES


def _digest(nonce: bytes) -> bytes:
    """Identifies a data directory without revealing its nonce. Empty if the registry has no nonce yet."""
    return nonce and sha256(nonce).digest()[:DIGEST_BYTES]


class PeerChecks:
    """Cached results for other stores, by the bytes of their HELLO frames."""

    __slots__ = ("_results", "_routing")

    def __init__(self) -> None:
        """Create the checks. Every store is refused until there is a routing."""
        self._routing: Routing | None = None
        self._results: dict[bytes, str] = {}

    def set_routing(self, routing: Routing) -> None:
        """Use this routing from now on."""
        self._routing = routing
        self._results.clear()

    def of(self, hello_frame: bytes) -> str:
        """ACCEPTED, BLOCKED, or the reason why messages that begin with this HELLO frame are refused."""
        result = self._results.get(hello_frame)
        if result is None:
            result = self._check(hello_frame)
            if len(self._results) >= RESULTS_MAX:
                self._results.clear()
            self._results[hello_frame] = result
        return result

    def _check(self, hello_frame: bytes) -> str:
        routing = self._routing
        if routing is None:
            return NO_ROUTING
        try:
            hello = _peer_hello.decode(memoryview(hello_frame)[HEADER_BYTES:])
        except DECODE_ERRORS:
            return "the sender's hello is malformed"
        if hello.protocol != VERSION:
            return f"the sender speaks protocol {hello.protocol}, this node speaks {VERSION}"
        if hello.cluster_id != routing.cluster_id:
            return f"the sender belongs to cluster {hello.cluster_id}, this node to {routing.cluster_id}"
        if hello.store_id == routing.store_id:
            return f"the sender claims to be store {hello.store_id}, which is this node"
        if hello.store_id in routing.blocked:
            return BLOCKED
        known = dict(routing.nonces).get(hello.store_id, b"")
        if known and hello.nonce not in (b"", known):
            return LOST_VOTES
        start = hello.start
        run = dict(routing.runs).get(hello.store_id)
        is_other = run is not None and start.count and start.token != run.token
        if run is not None and is_other and (start.count <= run.count or start.token in routing.copied_runs):
            return DUPLICATE_STORE
        if hello.to_store_id != routing.store_id:
            return f"{WRONG_STORE}{hello.to_store_id}, this node is store {routing.store_id}"
        return ACCEPTED
