"""Freshness says how old the applied state of a replica can be, so that the replica answers reads with `max_staleness`
without the leader. Only the replica's own clock is used.

If a ReadIndex round began at time t and the replica has applied the index that the round returned, the replica has all
writes that were acknowledged before t. This stays true whatever happens to leaders and members later. It also holds for
writes that other regions have accepted for the replica's keys:

- Another region accepts writes of the keys only after a split or a freeze was committed in this region's log. If this
  happened before t, the replica has applied the entry, and refuses the keys.
- A merge into this region brings all writes of the new keys. A snapshot replaces the state with a newer one.
- Nothing is stored. After a restart, a move or the split that created it, a replica starts without a confirmed round.
"""

from typing import Final

from nokv.proto.ids import LogIndex

NEVER_MS: Final = -(1 << 62)
CLOCK_SLOW_PERCENT_MAX: Final = 10
"""How much slower than true time the clock may run. Leases have about the same margin."""


def age_limit_ms(staleness_ms: int) -> int:
    """The highest age on this node's clock that guarantees a true age of at most `staleness_ms`. The difference of two
    clock values can be up to a millisecond too small."""
    return staleness_ms * (100 - CLOCK_SLOW_PERCENT_MAX) // 100 - 1


class Freshness:
    """The confirmed ReadIndex rounds of one replica. Times are monotonic milliseconds at which rounds began."""

    def __init__(self) -> None:
        self.confirmed_ms = NEVER_MS
        """Time at which the newest confirmed round began."""
        self._index = LogIndex(0)
        self._applied_ms = NEVER_MS  # an earlier round still counts while the replica catches up with the newest one

    def confirm(self, started_ms: int, index: LogIndex) -> None:
        """Note that all writes that were acknowledged before `started_ms` are at or below `index`."""
        self.confirmed_ms = started_ms
        self._index = index

    def complete_until_ms(self, applied: LogIndex) -> int:
        """The state at `applied` has all writes that were acknowledged before this time."""
        if applied >= self._index:
            self._applied_ms = self.confirmed_ms
        return self._applied_ms
