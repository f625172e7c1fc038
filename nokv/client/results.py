"""The results of calls that return more than bytes. The CLI prints the same fields as JSON."""

from collections.abc import Sequence
from typing import Literal, NamedTuple, Self

import msgspec
from msgspec import Struct

from nokv.client.errors import error_of
from nokv.proto.access import is_denial
from nokv.proto.control import RegionRoute, StatusReply, StoreInfo
from nokv.proto.errors import decode_error
from nokv.proto.frame import Kind
from nokv.proto.kv import ScanReply
from nokv.proto.stats import NodeStatus, has_control_leader


class KV(NamedTuple):
    """A `key` and its `value`, as a scan returns them. With `keys_only`, the value is empty."""

    key: bytes
    value: bytes

    @property
    def expire_ms(self) -> int:
        """When the value expires, in milliseconds since 1970 by the oracle's clock. It is 0 if the value never expires.
        Tools that copy data use this to preserve the expiry."""
        return 0


class ExpiringKV(KV):
    """A pair whose value expires. It is equal to a `KV` with the same key and value."""

    def __new__(cls, key: bytes, value: bytes, expire_ms: int) -> Self:
        pair = super().__new__(cls, key, value)
        pair._expire_ms = expire_ms
        return pair

    _expire_ms: int

    @property
    def expire_ms(self) -> int:
        return self._expire_ms

    def __reduce__(self) -> tuple[type[Self], tuple[bytes, bytes, int]]:
        return type(self), (self.key, self.value, self._expire_ms)


class Change[K, V](NamedTuple):
    """A change of a `key`, as a watch returns it.

    `kind` is "put", "delete", "expire" (the value has expired), or "progress" (every change up to `commit_ts` was
    returned; it has no key). Only a put has a `value`. `previous` is the earlier value, if the watch was asked for it.
    """

    kind: Literal["put", "delete", "expire", "progress"]
    key: K
    value: V | None
    commit_ts: int
    """The commit timestamp of the transaction, or the time of the expiry."""
    previous: V | None = None


class CasResult(NamedTuple):
    """The result of `cas`. `swapped` says whether the call has written. `current` is the key's value now, or None."""

    swapped: bool
    current: bytes | None


class TxnStatus(Struct, frozen=True):
    """The status of a transaction, as `client.locks.status` returns it.

    `state` is "committed" (at `commit_ts`), "rolled_back", or "alive" (its lock expires in `ttl_left` seconds unless it
    is renewed).
    """

    state: Literal["committed", "rolled_back", "alive"]
    commit_ts: int = 0
    ttl_left: float = 0.0


class SpaceCas[V](NamedTuple):
    """The result of a space's `cas`. `swapped` says whether the call has written. `current` is the key's value now, or
    None."""

    swapped: bool
    current: V | None


class NodeView(Struct, frozen=True):
    """One node (`store`) with its `status`, or with an `error` if it did not answer."""

    store: StoreInfo
    status: NodeStatus | None = None
    error: str = ""


class ClusterStatus(Struct, frozen=True):
    """All known `nodes`, and the numbers of `regions` and `regions_without_leader`. `state` is "healthy" (all nodes
    answer, and the control plane and every region have a leader), "degraded" or "unavailable"."""

    state: str
    nodes: tuple[NodeView, ...]
    regions: int
    regions_without_leader: int


def pairs_of(reply: ScanReply) -> list[KV]:
    """The pairs of a page."""
    # `tuple.__new__` is faster than `KV()`, whose constructor is written in Python.
    pairs = [tuple.__new__(KV, (key, value or b"")) for key, value in reply.pairs]
    for at, expire_ms in reply.expiries:
        if 0 <= at < len(pairs):
            pairs[at] = ExpiringKV(*pairs[at], expire_ms)
    return pairs


def cluster_status(
    answers: Sequence[tuple[StoreInfo, tuple[int, bytes]]], routes: Sequence[RegionRoute]
) -> ClusterStatus:
    """Combine the answers of all nodes. Raises PermissionDeniedError if a node has denied its status."""
    nodes = tuple(_node_view(store, code, reply) for store, (code, reply) in answers)
    leaderless = sum(not route.leader_store for route in routes)
    answering = sum(node.status is not None for node in nodes)
    led = has_control_leader({node.store.id: node.status.control_leader if node.status else 0 for node in nodes})
    healthy = led and answering == len(nodes) and not leaderless
    state = "healthy" if healthy else "degraded" if answering else "unavailable"
    return ClusterStatus(state, nodes, len(routes), leaderless)


def _node_view(store: StoreInfo, code: int, body: bytes) -> NodeView:
    try:
        if code == Kind.OK:
            return NodeView(store, status=msgspec.msgpack.decode(body, type=StatusReply).node)
        if code == Kind.ERROR:
            if is_denial(detail := decode_error(body)):
                raise error_of(detail)
            return NodeView(store, error=str(error_of(detail)))
    except msgspec.MsgspecError as error:
        return NodeView(store, error=f"unreadable answer: {error}")
    return NodeView(store, error=body.decode(errors="replace"))
