"""A lease on the value of a key, and the demand for it. `_async/transactions/value_leases.py` takes the leases."""

from typing import NamedTuple

from nokv.client.errors import ConflictError
from nokv.proto.errors import ErrorDetail
from nokv.proto.ids import Ts
from nokv.proto.waiting.reservations import reserved_key


class ValueLease(NamedTuple):
    """A key has `value` at all timestamps from `since` and below `until`. That is at about the time `ends_s`."""

    value: bytes | None
    since: Ts
    until: Ts
    ends_s: float
    new_nodes: int
    """A node that the client meets later may belong to a cluster that was founded again."""


class Demand:
    """The calls that have needed a key in the period that ends at `ends_s`, and the lease for that period."""

    __slots__ = ("ends_s", "is_asking", "lease", "may_ask", "own_ts", "uses")

    def __init__(self, ends_s: float, *, may_ask: bool) -> None:
        self.ends_s = ends_s
        self.may_ask = may_ask
        """Whether the client may ask for a lease before the period ends."""
        self.is_asking = not may_ask
        self.uses = 0
        self.lease: ValueLease | None = None
        self.own_ts = Ts(0)
        """The start_ts of the lock, if this client has written it."""


def yield_to_writer(detail: ErrorDetail) -> None:
    """A repeated request would be admitted in spite of the reservation."""
    if key := reserved_key(detail):
        raise ConflictError("a writer waits for the key", key=key)
