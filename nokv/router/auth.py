"""Decides who may connect. libzmq asks for each connection through the ZAP protocol (ZeroMQ RFC 27), and this module
answers from two lists of keys: a client's key gives access only to the client plane. The key of a store gives access to
both planes of all nodes, because a node's gateway and tools are clients of the whole cluster.

- A node with keys accepts only connections whose key is listed. An expired key counts as not listed.
- While access control is enabled, the keys of users give access to the client plane too.
- A node without keys accepts every unencrypted connection of the current ZMTP version.
- A request that violates RFC 27 is answered with a refusal.
- The key of a store that has left the cluster still allows the peer plane. The router recognises that store's messages
  by the key, and their only effect is a reply that the store has left.
"""

from collections.abc import Iterable, Sequence
from enum import Enum
from typing import Final

from msgspec import Struct
from zmq.utils import z85

from nokv.proto.public_keys import decode_key

CLIENT_DOMAIN: Final = b"client"
PEER_DOMAIN: Final = b"peer"

NEVER: Final = 1 << 62
"""Expiry of a key without an expiry date, in seconds since the epoch."""

_VERSION: Final = b"1.0"
_REFUSED_FOR_GOOD: Final = b"400"
"""The client receives the refusal, and its libzmq does not retry the connection. So the client library reports the
error at once."""
_REFUSED_FOR_NOW: Final = b"300"
"""The connection is closed without a reason, and libzmq retries it. So a store whose key is added later connects
without a restart of either side."""
_REQUEST_PARTS_MIN: Final = 6
"""A ZAP request has these parts: version, request id, domain, address, routing id and mechanism. With CURVE, the
client's binary public key follows."""


class Allowed(Struct, frozen=True):
    """An accepted public key: binary, with the last second of its validity and a comment."""

    key: bytes
    until_s: int = NEVER
    note: str = ""


class Decision(Struct, frozen=True):
    """The parts of the answer, and the reason of a refusal ("" = accepted)."""

    reply: tuple[bytes, ...]
    source: str
    refusal: str = ""


class Standing(Enum):
    """The status that a CURVE key has on the client plane."""

    REFUSED = "the key may not connect, or not any more"
    CLIENT = "the key is in clients.allow, or belongs to a user"
    JOINING = "the key may connect, and is in peers.allow too, but no store has it"
    NODE = "the key may connect, and is that of this node or of another store"


class Gate:
    """The accepted keys, from the node's files and from the manifest."""

    def __init__(self, own_public: bytes | None) -> None:
        """Create a gate with empty lists.

        Args:
            own_public: the node's own key (Z85), with which its tools and supervisor connect as clients. It is None if
                the node does not use CURVE.
        """
        self.names_senders: Final = own_public is not None
        """Whether libzmq adds the sender's key to each message."""
        self._own: Final = decode_key(own_public.decode()) if own_public is not None else None
        self._files: dict[bytes, tuple[Allowed, ...]] = {CLIENT_DOMAIN: (), PEER_DOMAIN: ()}
        self._pushed: dict[bytes, tuple[Allowed, ...]] = {CLIENT_DOMAIN: (), PEER_DOMAIN: ()}
        self.former: dict[str, bytes] = {}
        """Keys of stores that have left, as text: libzmq adds the sender's key to each message in this form. These keys
        give no normal access, even if a file still lists them."""
        self._users: tuple[Allowed, ...] = ()
        self.is_complete = True
        """Whether the keys of all users are known. While they are not, refusals are temporary, so clients try again."""

        # domain -> key -> last second of validity, derived from the lists
        self._merged: dict[bytes, dict[bytes, int]] = {}
        self._merge()

    def set_files(self, clients: Iterable[Allowed], peers: Iterable[Allowed]) -> None:
        """Set the keys that were read from files."""
        self._files = {CLIENT_DOMAIN: tuple(clients), PEER_DOMAIN: tuple(peers)}
        self._merge()

    def set_pushed(self, client_keys: Iterable[str], peer_keys: Iterable[str], former_keys: Iterable[str] = ()) -> int:
        """Set the keys that the manifest has sent (Z85 texts). Returns the number of invalid keys, which are
        ignored."""
        clients, bad_clients = _decoded(client_keys)
        peers, bad_peers = _decoded(peer_keys)
        former, bad_former = _decoded(former_keys)
        self._pushed = {CLIENT_DOMAIN: clients, PEER_DOMAIN: peers}
        if self._own is not None:  # without keys, messages do not name their senders
            # A store that has joined again with another id is a member, so its key must not count as former.
            members = {entry.key for entry in peers}
            self.former = {z85.encode(one.key).decode(): one.key for one in former if one.key not in members}
        self._merge()
        return bad_clients + bad_peers + bad_former

    def set_users(self, keys: Iterable[str], *, is_complete: bool) -> None:
        """Set the keys of users.

        Args:
            keys: the public keys as Z85 texts.
            is_complete: whether `keys` has the keys of all users.
        """
        self._users = _decoded(keys)[0]
        self.is_complete = is_complete
        self._merge()

    def standing(self, text: str, now_s: int) -> Standing:
        """Return the status of a client connection's key (Z85) at the wall clock time `now_s`."""
        key = decode_key(text)
        if not self.allows(CLIENT_DOMAIN, key, now_s):
            return Standing.REFUSED
        if key == self._own or any(key == member.key for member in self._pushed[PEER_DOMAIN]):
            return Standing.NODE
        return Standing.JOINING if self.allows(PEER_DOMAIN, key, now_s) else Standing.CLIENT

    def allows(self, domain: bytes, key: bytes, now_s: int) -> bool:
        """Whether a binary public key may use a plane at this time (wall clock, seconds)."""
        return self._merged.get(domain, {}).get(key, -1) >= now_s

    def decide(self, request: Sequence[bytes], now_s: int) -> Decision:
        """Answer a ZAP request, given as its parts from the version on."""
        if len(request) < _REQUEST_PARTS_MIN or request[0] != _VERSION:
            request_id = request[1] if len(request) > 1 else b""
            return _refuse(request_id, "unknown", _REFUSED_FOR_GOOD, "not a ZAP 1.0 request")
        _version, request_id, domain, address, _routing_id, mechanism = request[:_REQUEST_PARTS_MIN]
        source = address.decode(errors="replace")
        if self._own is None:
            if mechanism != b"NULL":
                return _refuse(request_id, source, _REFUSED_FOR_GOOD, "this node has no keys")
            return Decision((_VERSION, request_id, b"200", b"OK", b"", b""), source)
        if mechanism != b"CURVE" or len(request) != _REQUEST_PARTS_MIN + 1:
            return _refuse(request_id, source, _REFUSED_FOR_GOOD, "CURVE is required")
        key = request[_REQUEST_PARTS_MIN]
        former = domain == PEER_DOMAIN and key in self.former.values()
        if not former and not self.allows(domain, key, now_s):
            status = _REFUSED_FOR_NOW if domain == PEER_DOMAIN or not self.is_complete else _REFUSED_FOR_GOOD
            plane = domain.decode(errors="replace")
            return _refuse(request_id, source, status, f"key not allowed on the {plane} plane")
        reply = (_VERSION, request_id, b"200", b"OK", z85.encode(key), b"")
        return Decision(reply, source)

    def _merge(self) -> None:
        own = {self._own: NEVER} if self._own is not None else {}
        merged: dict[bytes, dict[bytes, int]] = {CLIENT_DOMAIN: own, PEER_DOMAIN: {}}
        for lists in (self._files, self._pushed, {CLIENT_DOMAIN: (*self._users, *self._pushed[PEER_DOMAIN])}):
            for domain, entries in lists.items():
                known = merged[domain]
                for entry in entries:
                    known[entry.key] = max(entry.until_s, known.get(entry.key, -1))
        self._merged = merged


def _decoded(keys: Iterable[str]) -> tuple[tuple[Allowed, ...], int]:
    """Binary keys, and the number of invalid texts."""
    good = []
    bad = 0
    for text in keys:
        try:
            good.append(Allowed(decode_key(text)))
        except ValueError:
            bad += 1
    return tuple(good), bad


def _refuse(request_id: bytes, source: str, status: bytes, reason: str) -> Decision:
    return Decision((_VERSION, request_id, status, reason.encode(), b"", b""), source, reason)
