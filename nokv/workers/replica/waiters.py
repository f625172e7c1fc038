"""Clients that wait for the result of a command."""

from msgspec import Struct

from nokv.proto.ids import Ts


class Waiter(Struct, gc=False):
    """A client that waits for the result of one command. `deadline_ms` is monotonic."""

    address: bytes
    request_id: int
    deadline_ms: int


class PendingWrite(Waiter, gc=False):
    """A validated write request that waits to be proposed."""

    frame: bytes
    start_ts: Ts = Ts(0)
    """Start timestamp of the transaction. 0: the request has none. For a prefetched write, the leader replaces it with
    a new timestamp; the frame keeps the original."""
    assign_ts: bool = False
    """Whether the leader chooses the commit timestamp."""
    observes: bool = False
    """Whether the write depends on the data at `start_ts`, so that it counts as a snapshot read at `start_ts`."""
    refreshes: bool = False
    """Whether the write refreshes reads, which must then hold for every timestamp at which it may commit."""
    prefetched: bool = False
    """Whether the write must wait for a new timestamp: `start_ts` is older than the call, or the write follows such a
    write (nokv.workers.admission)."""
    keys: tuple[bytes, ...] = ()
    """The keys of a prefetched write."""
    work_bytes: int = 0
    """Cost of applying the write, as extra bytes that count towards the size limit of an entry."""
    cost_bytes: int = 0
    """Length of the frame plus `work_bytes`. Set when the write is gathered."""
    is_awaited: bool = False
    """Whether other calls may wait for this write: it ends a transaction, or its call has queued for its keys."""
