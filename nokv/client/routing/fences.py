"""Makes the gets of a client consistent with the timestamps that the client has given to the program.

After the oracle has issued a timestamp, a write that began earlier can still commit below it. A region prevents this
only once it was read at or above the timestamp. Such a read is a *fence*. A get at LATEST is no fence. So with `t =
now(); get(key); watch(key, since=t)`, a write could commit after the get and below `t`, and neither the get nor the
watch would show the write.

- After the program has got a timestamp, the first get in each region sends a fence first.
- A get at LATEST does not wait for the lock on a primary, although the lock's transaction may have its commit timestamp
  already. If that transaction began below the program's timestamp, `Reads.get_newest` repeats the get at a new
  timestamp.
- The gets of a program that asks for no timestamps have no additional cost.
"""

from nokv.client.errors import SnapshotTooOldError
from nokv.proto.control import RegionRoute
from nokv.proto.errors import ErrorDetail, InvalidArgument
from nokv.proto.ids import RegionId, Ts
from nokv.proto.region import RegionEpoch


class Fences:
    """The regions that were read since the program has got its last timestamp. Any thread may use it."""

    __slots__ = ("_origin", "fenced", "ts")

    def __init__(self) -> None:
        self.ts = Ts(0)
        """The highest timestamp that the program has got, or 0."""
        self._origin = Ts(0)
        self.fenced: set[tuple[RegionId, RegionEpoch]] = set()
        """The regions that are fenced at `ts`. A reader takes a reference to this set before it reads `ts`, and adds
        its region after the reply. So a fence at an old timestamp never enters a newer set."""

    def give_out(self, ts: Ts, origin: Ts) -> Ts:
        """Record that the program gets this timestamp of the history that began at `origin`, and return it."""
        # A new origin means that the cluster was replaced, so drop the old cluster's timestamp. It may lie in the new
        # cluster's future, and a fence there would hide later commits until that time.
        highest = max(self.ts, ts) if origin in (0, self._origin) else ts
        self.ts = highest
        self._origin = origin or self._origin
        self.fenced = set()
        return ts

    def is_needed(self, route: RegionRoute | None) -> bool:
        """Whether a get in this region must send a fence first. REQUIRES: `ts` is not 0."""
        return route is None or (route.region.id, route.region.epoch) not in self.fenced


def end_if_not_issued(detail: ErrorDetail) -> None:
    """End a fence whose timestamp is refused for being far ahead of the oracle. Such a timestamp comes from a cluster
    that was replaced. No watch can begin at it, so it needs no fence."""
    if isinstance(detail, InvalidArgument):
        raise SnapshotTooOldError(detail.reason)
