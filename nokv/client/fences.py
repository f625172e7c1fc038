"""Makes the gets of a client consistent with the timestamps that the client has given to the program.

A timestamp of the oracle is not a point in real time for a region until the region was read at or above it: a write
that began earlier can still commit below the timestamp. Such a read is a *fence*. A get at LATEST is no fence. So with
`t = now(); get(key); watch(key, since=t)`, a write could commit after the get and below `t`, and neither would show it.

- After the program has got a timestamp, the first get in each region sends a fence first.
- A get at LATEST passes the lock on a primary, whose transaction may have its commit timestamp already. If that
  transaction began below the program's timestamp, the get is repeated at a new timestamp.
- A commit takes a new timestamp if the process has got a timestamp since the transaction began (`last_given`). So a
  snapshot does not contain a transaction whose commit was called after the snapshot was taken. For timestamps of
  other processes, a commit takes a new timestamp if the transaction is older than START_TS_AGE_S_MAX.
- A program that asks for no timestamps has no additional cost.
"""

from typing import Final

from nokv.proto.control import RegionRoute
from nokv.proto.ids import RegionId, Ts
from nokv.proto.region import RegionEpoch

START_TS_AGE_S_MAX: Final = 0.02
"""A younger transaction may commit just above its start timestamp, which saves one of its three to five round trips."""

_last_given: Final = [object()]


def last_given() -> object:
    """A value that changes whenever a client of this process gives a timestamp to the program or takes a snapshot."""
    return _last_given[0]


def note_given() -> None:
    """Change `last_given`."""
    _last_given[0] = object()


class Fences:
    """The regions that were read since the program has got its last timestamp. Any thread may use it."""

    __slots__ = ("fenced", "ts")

    def __init__(self) -> None:
        self.ts = Ts(0)
        """The highest timestamp that the program has got. 0: none."""
        self.fenced: set[tuple[RegionId, RegionEpoch]] = set()
        """A reader takes this set before it requests its timestamp, and adds the region after the reply."""

    def give_out(self, ts: Ts) -> Ts:
        """Record that the program gets this timestamp, and return it."""
        self.ts, self.fenced = max(self.ts, ts), set()
        note_given()
        return ts

    def is_needed(self, route: RegionRoute | None) -> bool:
        """Whether a get in this region must send a fence first. REQUIRES: `ts` is not 0."""
        return route is None or (route.region.id, route.region.epoch) not in self.fenced
