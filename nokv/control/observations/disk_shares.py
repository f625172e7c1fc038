"""Tells the schedulers how much data each store should hold. A store's share depends on the size of its disk. A store
whose disk was full repeatedly is also limited to less data than it held at that time.

The free space does not show how much the logs and old versions of a replica will take. So a store that is too small
could fill up, lose a replica, and get the replica back because space is free again, without end. To end this cycle, the
amount of data on a store is limited for a while when the store loses a replica in this way for the second time. The
duration of the limit doubles with each further loss. Replicas that have shrunk enough to fit within the limit can still
return, and the limit ends if the disk is enlarged.
"""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, StoreView
from nokv.control.observations.observer import Observer
from nokv.control.work import Work, select
from nokv.proto.ids import RegionId, StoreId

SIMILAR_SHARE: Final = 0.8
"""A disk counts as equal to a larger disk if it has at least this share of the larger capacity. So unrelated files on a
disk do not cause replicas to move."""
SAME_FREE_SHARE: Final = 0.95
"""Two stores count as having the same free space if the lower value is at least this share of the higher value. Even
stores on one file system differ a little, because they measure at different moments."""
LIMIT_SHARE: Final = 0.75
"""While a store has a limit, it may hold this share of the data that it held when its disk was full."""
LIMIT_MS: Final = 60_000
LIMIT_MS_MAX: Final = 86_400_000
"""Durations of the first limit and of the longest limit. A store's history is forgotten when its disk has not been full
for twice the longest duration."""


def with_byte_weights(stores: Mapping[StoreId, StoreView]) -> dict[StoreId, StoreView]:
    """Set `byte_weight` of the stores whose capacity is known. If all stores have about the same free space, they
    probably share a file system, and keep equal weights. Their capacities then differ only by the data that they happen
    to hold."""
    known = [store for store in stores.values() if store.capacity_bytes and not store.leaving]
    free = [store.free_bytes for store in known]
    if not known or min(free) >= SAME_FREE_SHARE * max(free):
        return dict(stores)
    large_bytes = SIMILAR_SHARE * max(store.capacity_bytes for store in known)
    small = (store for store in known if store.capacity_bytes < large_bytes)
    return {**stores, **{one.id: replace(one, byte_weight=large_bytes / one.capacity_bytes) for one in small}}


class _Overflow:
    """The most recent period in which the disk of a store was full."""

    def __init__(self) -> None:
        self.region_ids: set[RegionId] = set()
        """The regions that had a replica on the store when the period began. Empty once the period is over."""
        self.held_bytes = 0
        self.capacity_bytes = 0
        self.seen_ms = 0
        self.limit_until_ms = 0
        self.next_limit_ms = 0


class Overflows(Observer):
    """The full disks that this process has seen as the leader of group 0. Times are monotonic milliseconds."""

    def __init__(self) -> None:
        self._last: dict[StoreId, _Overflow] = {}

    def begin(self) -> None:
        """Forget nothing, because the disks are still the same."""

    def annotate(self, view: ClusterView, settings: ScheduleSection, now_ms: int) -> Work[ClusterView]:
        """Record the full disks of a view, and set `allowed_bytes` of its stores."""
        self._last = {id_: last for id_, last in self._last.items() if now_ms - last.seen_ms < 2 * LIMIT_MS_MAX}
        stores = dict(view.stores)
        for store in view.stores.values():
            if store.disk_full:
                yield from self._record_full(store, view, now_ms)
            elif store.id in self._last:
                stores[store.id] = yield from self._with_limit(store, view, now_ms)
        return replace(view, stores=stores)

    def _record_full(self, store: StoreView, view: ClusterView, now_ms: int) -> Work[None]:
        last = self._last.setdefault(store.id, _Overflow())
        last.seen_ms = now_ms
        if not last.region_ids:
            sizes = yield from _sizes_on(store.id, view)
            last.region_ids = set(sizes)
            last.held_bytes = sum(sizes.values())
            last.capacity_bytes = store.capacity_bytes

    def _with_limit(self, store: StoreView, view: ClusterView, now_ms: int) -> Work[StoreView]:
        last = self._last[store.id]
        if not last.region_ids and now_ms >= last.limit_until_ms:
            return store
        sizes = yield from _sizes_on(store.id, view)
        if (last.region_ids & view.regions.keys()) - sizes.keys():
            last.limit_until_ms = now_ms + last.next_limit_ms
            last.next_limit_ms = min(2 * last.next_limit_ms or LIMIT_MS, LIMIT_MS_MAX)
        last.region_ids.clear()
        if now_ms >= last.limit_until_ms or last.capacity_bytes < SIMILAR_SHARE * store.capacity_bytes:
            return store
        return replace(store, allowed_bytes=int(LIMIT_SHARE * last.held_bytes) - sum(sizes.values()))


def _sizes_on(store_id: StoreId, view: ClusterView) -> Work[dict[RegionId, int]]:
    regions = yield from select(view.regions.values(), lambda region: store_id in region.stores)
    return {region.id: max(region.size_bytes, 0) for region in regions}
