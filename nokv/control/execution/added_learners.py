"""Remembers which learners the schedulers have added, so that a lost operation leaves no learner behind.

Operations are lost when group 0 gets another leader. The new leader cannot tell from the directory whether a scheduler
or an administrator has added a learner, and an administrator's learner must stay. So each store lists the learners of
its own schedulers in its heartbeats, and a new leader takes over these lists.

- A learner is forgotten when it has become a voter or was removed.
- The lists are not stored. If all stores restart while a replica is being replaced, the new learner stays until it is
  removed by hand.
"""

from collections.abc import Callable, Iterable
from typing import Final

from nokv.proto.ids import RegionId, StoreId
from nokv.proto.region import PeerRole, Region

APPEARS_WITHIN_MS: Final = 30_000
"""Longest expected time from the request for a learner until the directory lists the learner. After this time the
request counts as failed, and the learner is forgotten."""


class AddedLearners:
    """The learners that schedulers have requested. Times are monotonic milliseconds."""

    def __init__(self) -> None:
        self._due_ms: dict[tuple[RegionId, StoreId], int] = {}
        """For each learner, the time by which it must appear in the directory, or 0 once it has appeared."""

    def add(self, learners: Iterable[tuple[RegionId, StoreId]], now_ms: int) -> None:
        """Remember learners that were requested."""
        self._due_ms.update(dict.fromkeys(learners, now_ms + APPEARS_WITHIN_MS))

    def forget_ended(self, region_of: Callable[[RegionId], Region | None], now_ms: int) -> None:
        """Forget the learners that the directory no longer lists as such."""
        for (region_id, store_id), due_ms in tuple(self._due_ms.items()):
            region = region_of(region_id)
            peer = None if region is None else region.peer_on(store_id)
            if peer is not None and peer.role is PeerRole.LEARNER:
                self._due_ms[region_id, store_id] = 0
            elif peer is not None or now_ms >= due_ms:
                del self._due_ms[region_id, store_id]

    def all(self) -> tuple[tuple[RegionId, StoreId], ...]:
        """(region, store) of all learners, for a heartbeat."""
        return tuple(self._due_ms)

    def existing(self) -> dict[RegionId, tuple[StoreId, ...]]:
        """The stores of the learners that the directory lists, by region."""
        found: dict[RegionId, tuple[StoreId, ...]] = {}
        for (region_id, store_id), due_ms in self._due_ms.items():
            if not due_ms:
                found[region_id] = (*found.get(region_id, ()), store_id)
        return found
