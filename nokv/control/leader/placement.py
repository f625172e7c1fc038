"""Chooses the store that leads group 0. Every write waits for a timestamp from that store.

The first rule that applies decides:

1. The leader belongs in `schedule.leader_zone`.
2. The leader follows the region leaders that send nearly all requests for timestamps (oracle_placement.py).

No rule chooses a store that is leaving, or whose disk or network has a fault.
"""

from collections.abc import Sequence
from typing import Final, Protocol

from nokv.config import ScheduleSection
from nokv.control.cluster_view import StoreView
from nokv.control.leader.oracle_placement import OraclePlacement
from nokv.control.schedulers.zones import STEADY_MS, takes_preferred_leaders
from nokv.proto.ids import StoreId


class ControlGroup(Protocol):
    """Group 0 as the store `store_id` sees it."""

    @property
    def store_id(self) -> StoreId: ...

    def zone_of(self, store_id: StoreId) -> str: ...

    def voters(self, now_ms: int) -> Sequence[StoreView]:
        """The stores with a voter. The call is expensive in a cluster with many regions."""


class LeaderPlacement:
    """The choices of one store. Times are monotonic milliseconds."""

    def __init__(self, group: ControlGroup) -> None:
        self._group: Final = group
        self.oracle: Final = OraclePlacement(group.store_id)
        self._next_search_ms = 0

    def begin(self, now_ms: int) -> None:
        """Begin a leadership."""
        self._next_search_ms = now_ms + STEADY_MS

    def choose(self, leader: StoreId, settings: ScheduleSection, now_ms: int, *, may_hand_over: bool) -> StoreId | None:
        """The store that should lead instead of this store, if any. Followers call this too, at every tick. `leader` is
        the current leader, or 0 if it is unknown."""
        group = self._group
        busiest = self.oracle.tick(leader, now_ms)
        if not may_hand_over:
            return None

        zone = settings.leader_zone
        if zone and (busiest is None or group.zone_of(busiest) != zone):
            if group.zone_of(group.store_id) == zone:
                return None
            if now_ms >= self._next_search_ms:
                self._next_search_ms = now_ms + STEADY_MS
                for store in self._candidates(now_ms):
                    if store.labels.zone == zone and takes_preferred_leaders(store):
                        return store.id
        if busiest is not None and any(store.id == busiest for store in self._candidates(now_ms)):
            return busiest
        return None

    def _candidates(self, now_ms: int) -> list[StoreView]:
        return [store for store in self._group.voters(now_ms) if not _has_fault(store)]


def _has_fault(store: StoreView) -> bool:
    has_bad_disk = store.disk_full or store.slow_disk or bool(store.repairs.damaged_workers)
    return store.leaving or store.lossy_network or has_bad_disk
