"""The record of a client's write during its admission."""

from collections.abc import Sequence

from msgspec import Struct

from nokv.mvcc.footprint import Footprint
from nokv.proto.frame import Frame
from nokv.workers.replica.replica import Replica


class IncomingWrite(Struct, frozen=True, gc=False):
    """A valid write whose region has a replica in this worker. `now_ms` is monotonic."""

    address: bytes
    frame: Frame
    footprint: Footprint
    replica: Replica
    is_stamped: bool
    """Whether the client has fetched the start_ts in advance, so that the write waits for a new timestamp."""
    large_pairs: Sequence[tuple[bytes, bytes]]
    """The keys with large values, and these values (gc/old_versions.py). Empty on a follower."""
    now_ms: int
