"""Chooses the replica for a follower read, so that the read stays in the zone of the client.

- A follower in the zone comes first, then the leader if it is in the zone, then a learner there, which may still be
  copying the region. If the zone has no replica, or the client has no zone, any follower is taken.
- A store that has not answered is left out for a while. Otherwise every read would wait for it first.
"""

from typing import Final

from nokv.client.routing.region_cache import RegionCache
from nokv.proto.control import RegionRoute
from nokv.proto.ids import StoreId
from nokv.proto.region import PeerRole

AVOID_S: Final = 10.0
"""Time for which a store that has not answered gets no follower reads."""
RELOAD_S: Final = 60.0
"""If a region has no known replica in the client's zone, the client reloads the labels of the nodes at most this
often."""


class LocalReads:
    """The choices of one client. Times are seconds of its clock. Threads may share it: all state is only a hint."""

    def __init__(self, cache: RegionCache, zone: str) -> None:
        self._cache: Final = cache
        self._zone: Final = zone
        self._avoided_until: Final[dict[StoreId, float]] = {}
        self._next_load = 0.0

    def wants_labels(self, route: RegionRoute, now: float) -> bool:
        """Whether to load the routes before the read. If the cache knows no replica in the client's zone, its zone
        labels may be outdated, and the routes include the current labels."""
        if not self._zone or now < self._next_load or self._cache.in_zone(route, self._zone):
            return False
        self._next_load = now + RELOAD_S
        return True

    def choose(self, route: RegionRoute, number: int, now: float) -> StoreId:
        """The store to ask first. `number` chooses among equally good ones."""
        if not self._zone:
            return self._cache.follower(route, number)
        leader = route.leader_store
        local = self._cache.in_zone(route, self._zone)
        ranks = {
            peer.store_id: (
                now < self._avoided_until.get(peer.store_id, 0.0),
                peer not in local,
                peer.role is PeerRole.LEARNER,
                peer.store_id == leader,
            )
            for peer in route.region.peers
        }
        lowest = min(ranks.values())
        best = [store_id for store_id, rank in ranks.items() if rank == lowest]
        return best[number % len(best)]

    def unanswered(self, store_id: StoreId, now: float) -> None:
        """Record that a store has not answered a read."""
        self._avoided_until[store_id] = now + AVOID_S
