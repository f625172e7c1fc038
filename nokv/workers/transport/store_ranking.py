"""StoreRanking orders the other stores by how fast they acknowledge appends, which includes their distance and their
disks. Leaders send entries at once to the first stores of this order, so that a commit waits for the fastest majority.

- All regions of a process share one order, so their entries share messages and syncs.
- In each tick, at most one append to each store is timed, so the cost does not depend on the number of regions. The
  time counts from when the append is actually sent, so followers whose appends are delayed are measured too.
- At first, each store prefers the stores whose ids follow its own id. A preferred store has more work, and this rule
  spreads that work over all stores.
- A store loses its place only to a store that is clearly faster.
"""

from collections import deque
from typing import Final, NamedTuple

from nokv.proto.ids import U64_MAX, LogIndex, RegionId, StoreId
from nokv.proto.raft import Message
from nokv.proto.region import Peer
from nokv.workers.base.meter import Meter

SAMPLES_MAX: Final = 16
"""Round trips that are kept for each store. Under steady writes, they cover more time than a checkpoint takes."""
SAMPLES_MIN: Final = 5
"""A store with fewer round trips is not compared."""
MARGIN_FACTOR: Final = 1.25
MARGIN_US: Final = 300
"""A store is clearly slower than another store if it takes MARGIN_FACTOR times as long, plus this time."""
UNANSWERED_US: Final = 1_000_000
"""An append that is not acknowledged within this time counts as a round trip of this length."""


class TimedAppend(NamedTuple):
    """An append whose acknowledgement is awaited."""

    region_id: RegionId
    last_index: LogIndex
    sent_us: int


class RoundTrips:
    """The latest times from an append to its acknowledgement, for one store."""

    def __init__(self) -> None:
        self._samples_us: Final[deque[int]] = deque(maxlen=SAMPLES_MAX)
        self.usual_us = UNANSWERED_US
        """The median of the round trips, or UNANSWERED_US while there are fewer than SAMPLES_MIN."""
        self.unloaded_us = 0
        """The time that the store would need if it were not preferred. A preferred store gets more messages, so an
        append may wait for the previous sync, which doubles its time. If the doubled time were compared, equally fast
        stores would keep replacing each other as the preferred store."""

    def add(self, took_us: int) -> None:
        """Record a round trip."""
        self._samples_us.append(took_us)
        if len(self._samples_us) >= SAMPLES_MIN:
            ordered = sorted(self._samples_us)
            self.usual_us = ordered[len(ordered) // 2]
            self.unloaded_us = max(ordered[0], self.usual_us // 2)


class StoreRanking:
    """The order of stores for all leaders of a process. `meter` has the time of the current pass."""

    def __init__(self, meter: Meter, own: StoreId) -> None:
        self._meter: Final = meter
        self._own: Final = own
        self._round_trips: Final[dict[StoreId, RoundTrips]] = {}
        self._ranks: dict[StoreId, int] = {}

        self.timed: Final[dict[StoreId, TimedAppend | None]] = {}
        """Store -> the append that is being timed, or None if it was acknowledged in this tick.

        No further append is timed for these stores.
        """

    def rank(self, peer: Peer) -> int:
        """The sort key of a replica. Stores that were never timed come last."""
        return self._ranks.get(peer.store_id, len(self._ranks) + self._place_in_ring(peer.store_id))

    def _place_in_ring(self, store_id: StoreId) -> int:
        return (store_id - self._own) % U64_MAX

    def sent(self, store_id: StoreId, region_id: RegionId, append: Message) -> None:
        """Time an append with entries. REQUIRES: the store is not in `timed`."""
        self.timed[store_id] = TimedAppend(region_id, append.entries[-1].index, self._meter.now_us)
        if store_id not in self._round_trips:
            self._round_trips[store_id] = RoundTrips()

    def acknowledged(self, store_id: StoreId, region_id: RegionId, response: Message) -> None:
        """Handle the response to an append."""
        append = self.timed.get(store_id)
        if append is None or append.region_id != region_id:
            return
        if response.index >= append.last_index and not response.reject:
            self._round_trips[store_id].add(self._meter.now_us - append.sent_us)
            self.timed[store_id] = None

    def tick(self) -> None:
        """Update the order, and let the next appends be timed."""
        if not self.timed:
            return
        for store_id, append in tuple(self.timed.items()):
            if append is None:
                del self.timed[store_id]
            elif self._meter.now_us - append.sent_us >= UNANSWERED_US:
                self._round_trips[store_id].add(UNANSWERED_US)
                del self.timed[store_id]
        self._reorder()

    def _reorder(self) -> None:
        """Give each place to the first remaining store that is not clearly slower than the fastest remaining store."""
        trips = self._round_trips
        remaining = [*self._ranks, *sorted(trips.keys() - self._ranks.keys(), key=self._place_in_ring)]
        by_speed = sorted(remaining, key=lambda store_id: trips[store_id].usual_us)
        self._ranks = {}
        while remaining:
            limit_us = trips[by_speed[0]].usual_us * MARGIN_FACTOR + MARGIN_US
            chosen = next(store_id for store_id in remaining if trips[store_id].unloaded_us <= limit_us)
            self._ranks[chosen] = len(self._ranks)
            remaining.remove(chosen)
            by_speed.remove(chosen)
