"""Chooses the store that leads group 0. Every write waits for a timestamp from that store.

The first rule that applies decides:

1. The leader leaves a store whose workers are all starved (nokv.control.observations.starvation).
2. The leader belongs in `schedule.leader_zone`.
3. The leader follows the region leaders that send nearly all requests for timestamps (oracle_placement.py).

No rule chooses a store that is leaving, whose disk or network has a fault, or that has a worker in its pause.
"""

from collections.abc import Sequence
from typing import Final, Protocol

from nokv.config import ScheduleSection
from nokv.control.cluster_view import StoreView, Worker
from nokv.control.leader.oracle_placement import OraclePlacement
from nokv.control.observations.starvation import Starvation, is_delayed
from nokv.control.schedulers.zones import STEADY_MS, takes_preferred_leaders
from nokv.proto.ids import StoreId, WorkerId

STARVED_INTERVAL_MS: Final = 3_000
"""Time between two searches for the successor of a starved leader. It exceeds the time that a transfer may take."""


class ControlGroup(Protocol):
    """Group 0 as the store `store_id` sees it."""

    @property
    def store_id(self) -> StoreId: ...

    def zone_of(self, store_id: StoreId) -> str: ...

    def has_caught_up(self, store_id: StoreId) -> bool:
        """Whether the voter on a store responds, and has the entries that this leader has applied."""

    def voters(self, now_ms: int) -> Sequence[StoreView]:
        """The stores with a voter. The call is expensive in a cluster with many regions."""


class LeaderPlacement:
    """The choices of one store. Times are monotonic milliseconds."""

    def __init__(self, group: ControlGroup, starvation: Starvation) -> None:
        self._group: Final = group
        self._starvation: Final = starvation
        self.oracle: Final = OraclePlacement(group.store_id)
        self._next_search_ms = 0
        self._next_starved_search_ms = 0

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

        successor = self._instead_of_starved(settings, now_ms)
        if successor is not None:
            return successor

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

    def _instead_of_starved(self, settings: ScheduleSection, now_ms: int) -> StoreId | None:
        group = self._group
        starved = self._starvation.starved
        if not (settings.spread_leaders or settings.balance_leaders) or now_ms < self._next_starved_search_ms:
            return None
        if Worker(group.store_id, WorkerId(0)) not in starved:
            return None
        self._next_starved_search_ms = now_ms + STARVED_INTERVAL_MS

        own = [store for store in group.voters(now_ms) if store.id == group.store_id]
        if not all(Worker(store.id, WorkerId(index)) in starved for store in own for index in range(store.workers)):
            return None
        healthy = [store for store in self._candidates(now_ms) if _is_healthy(store) and group.has_caught_up(store.id)]
        best = min(healthy, key=lambda store: (store.labels.zone != settings.leader_zone, store.id), default=None)
        return None if best is None else best.id

    def _candidates(self, now_ms: int) -> list[StoreView]:
        paused = {worker.store for worker in self._starvation.limits}
        return [store for store in self._group.voters(now_ms) if store.id not in paused and not _has_fault(store)]


def _is_healthy(store: StoreView) -> bool:
    """Whether a store can relieve a starved leader."""
    is_slow = bool(store.behind) or any(map(is_delayed, store.cpu.values()))
    return takes_preferred_leaders(store) and not is_slow


def _has_fault(store: StoreView) -> bool:
    has_bad_disk = store.disk_full or store.slow_disk or bool(store.repairs.damaged_workers)
    return store.leaving or store.lossy_network or has_bad_disk
