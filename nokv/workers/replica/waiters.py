"""Clients that wait for the result of a command."""

from collections.abc import Callable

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
    """Start timestamp of the transaction, or 0 if the request has none.

    For a stamped write, the leader replaces this value with a new timestamp. The frame keeps the original timestamp.
    """
    assign_ts: bool = False
    """Whether the leader chooses the commit timestamp."""
    observes: bool = False
    """Whether the write depends on the data at `start_ts`, so that it counts as a snapshot read at `start_ts`."""
    refreshes: bool = False
    """Whether the write checks that the reads of its serializable transaction are still valid.

    These reads must then stay valid up to every timestamp at which the write may commit.
    """
    stamped: bool = False
    """Whether the write waits for a new timestamp (nokv.workers.policies.timestamps)."""
    keys: tuple[bytes, ...] = ()
    """The keys of a blind stamped write.

    A later write of the same connection to one of these keys must not overtake this write.
    """
    complete: Callable[[Ts, dict[bytes, bytes]], bytes] | None = None
    """Builds the final frame of a stamped write that depends on the data, just before the write is proposed.

    For example, a claim must name the items that are free. The arguments are the timestamp at which to read, and a dict
    that maps each sequence to the last name that earlier claims of the same entry have taken.
    """
    work_bytes: int = 0
    """Cost of applying the write, as extra bytes that count towards the size limit of an entry."""
    cost_bytes: int = 0
    """Length of the frame plus `work_bytes`. Set when the write is gathered."""
    is_awaited: bool = False
    """Whether other calls may wait for this write: it ends a transaction, or its call has queued for its keys."""
    on_success: Callable[[bytes], object] | None = None
    """Called with the body of the reply if the write is applied and not refused."""
