"""Makes the gets of a client consistent with the timestamps that the client has given to the program.

A timestamp of the oracle is not a point in real time for a region until the region was read at or above it: a write
that began earlier can still commit below the timestamp. Such a read is a *fence*. A get at LATEST is no fence. So with
`t = now(); get(key); watch(key, since=t)`, a write could commit after the get and below `t`, and neither would show it.

- After the program has got a timestamp, the first get in each region sends a fence first.
- A get at LATEST passes the lock on a primary, whose transaction may have its commit timestamp already. If that
  transaction began below the program's timestamp, the get is repeated at a new timestamp.
- A commit takes a new timestamp if the process has got a timestamp since the transaction began (`last_given`). So a
  snapshot does not contain a transaction whose commit was called after the snapshot was taken. For timestamps of
  other processes, a commit takes a new timestamp if the transaction has paused or is old (`may_be_behind`).
- The gets of a program that asks for no timestamps have no additional cost.
"""

from typing import Final

from nokv.proto.control import RegionRoute
from nokv.proto.ids import RegionId, Ts
from nokv.proto.region import RegionEpoch

PAUSE_S_MAX: Final = 0.001
"""After a longer pause before its commit, a transaction may have heard from another process."""
START_TS_AGE_S_MAX: Final = 0.25
"""A younger transaction without a pause commits just above its start timestamp, which saves a round trip. The limit is
above the duration of short transactions on a saturated cluster."""

_last_given: Final = [object()]


def last_given() -> object:
    """A value that changes whenever a client of this process gives a timestamp to the program or takes a snapshot."""
    return _last_given[0]


def may_be_behind(given: object, *, age_s: float, pause_s: float) -> bool:
    """Whether a commit needs a new timestamp. `given` is `last_given()` at the beginning of the transaction, and
    `pause_s` the time since it has received its timestamp or the result of its last get."""
    return given is not _last_given[0] or pause_s > PAUSE_S_MAX or age_s > START_TS_AGE_S_MAX


def note_given() -> None:
    """Change `last_given`."""
    _last_given[0] = object()


class Fences:
    """The regions that were read since the program has got its last timestamp. Any thread may use it."""

    __slots__ = ("_origin", "fenced", "ts")

    def __init__(self) -> None:
        self.ts = Ts(0)
        """The highest timestamp that the program has got. 0: none."""
        self._origin = Ts(0)
        self.fenced: set[tuple[RegionId, RegionEpoch]] = set()
        """A reader takes this set before it reads `ts`, and adds the region after the reply."""

    def give_out(self, ts: Ts, origin: Ts) -> Ts:
        """Record that the program gets this timestamp of the history that began at `origin`, and return it."""
        # A timestamp of another history may be in the future, where a fence would hide later commits.
        highest = max(self.ts, ts) if origin in (0, self._origin) else ts
        self.ts, self._origin, self.fenced = highest, origin or self._origin, set()
        note_given()
        return ts

    def is_needed(self, route: RegionRoute | None) -> bool:
        """Whether a get in this region must send a fence first. REQUIRES: `ts` is not 0."""
        return route is None or (route.region.id, route.region.epoch) not in self.fenced
