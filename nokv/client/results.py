"""The results of calls that return more than bytes. The CLI prints the same fields as JSON."""

from typing import Generic, Literal, NamedTuple, Self, TypeVar

from msgspec import Struct

from nokv.proto.control import StoreInfo
from nokv.proto.kv import ScanReply
from nokv.proto.stats import NodeStatus

K = TypeVar("K")
V = TypeVar("V")


class KV(NamedTuple):
    """A pair of a scan. With keys_only, `value` is b""."""

    key: bytes
    value: bytes

    @property
    def expire_ms(self) -> int:
        """When the value expires, in milliseconds since 1970 by the oracle's clock. 0: never. Tools that copy data use
        this to preserve the expiry."""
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


class Change(NamedTuple, Generic[K, V]):
    """A change that a watch returns.

    `kind`: "put", "delete", "expire" (the value has expired), or "progress" (every change up to `commit_ts` was
    returned; it has no key). `value`: only of a put. `previous`: the value before, if the watch was asked for it.
    """

    kind: Literal["put", "delete", "expire", "progress"]
    key: K
    value: V | None
    commit_ts: int
    """The commit timestamp of the transaction, or the time of the expiry."""
    previous: V | None = None


class CasResult(NamedTuple):
    """The result of a compare-and-set. `current` is the key's value now, None if it has none."""

    swapped: bool
    current: bytes | None


class TxnStatus(Struct, frozen=True):
    """The status of a transaction in the primary's region.

    `state` is "committed" (at `commit_ts`), "rolled_back", or "alive" (its lock expires in `ttl_left` seconds unless it
    is renewed).
    """

    state: Literal["committed", "rolled_back", "alive"]
    commit_ts: int = 0
    ttl_left: float = 0.0


class SpaceCas(NamedTuple, Generic[V]):
    """The result of a compare-and-set in a space. `current` is the key's value now, None if it has none."""

    swapped: bool
    current: V | None


class NodeView(Struct, frozen=True):
    """One node with its `status`, or with an `error` if it did not answer."""

    store: StoreInfo
    status: NodeStatus | None = None
    error: str = ""


class ClusterStatus(Struct, frozen=True):
    """All known nodes. `state` is "healthy" (all nodes answer, and the control plane and every region have a leader),
    "degraded" or "unavailable"."""

    state: str
    nodes: tuple[NodeView, ...]
    regions: int
    regions_without_leader: int


def pairs_of(reply: ScanReply) -> list[KV]:
    """The pairs of a page."""
    pairs = [tuple.__new__(KV, (key, value or b"")) for key, value in reply.pairs]  # `KV()` runs Python code
    for at, expire_ms in reply.expiries:
        if 0 <= at < len(pairs):
            pairs[at] = ExpiringKV(*pairs[at], expire_ms)
    return pairs
