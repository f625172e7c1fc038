"""Creates and places regions for a bulk load or a restore before the data arrives.

Splitting an empty range and moving an empty replica cost nearly nothing, while written data must be copied. So a client
that is about to write much announces the keys at which regions should begin (`PrepareLoadRequest`).

- When this module compares stores and workers, an announced region counts as filled (`filled_bytes`). The other
  schedulers count the region as filled only once it is *ready*, that is, needs no more splits or moves. Otherwise they
  could move a region with data instead of the empty region.
- A replica moves only while its region is nearly empty. The target must have at least half a filled region less data
  than the source would have without the replica. So the differences shrink with each move, and the moves end.
- Each plan carries the name of the scheduler that would otherwise make the change after the load, such as
  `split-by-size`. A plan is made only if that scheduler is on.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView
from nokv.control.execution.operations import OperationPlan
from nokv.control.execution.steps import AddLearner, MoveToWorker, Replace, SplitAt, Step
from nokv.control.schedulers.common import (
    BATCH,
    accepts_replicas,
    has_room,
    is_fresh,
    may_change_stores,
    settled_regions,
    spread_of,
)
from nokv.control.work import Work
from nokv.proto.ids import StoreId, WorkerId
from nokv.proto.placement.scheduling import UNKNOWN_BYTES, OperationKind
from nokv.proto.replication.region_changes import SPLIT_KEYS_MAX

FILLED_SHARE: Final = 0.75
"""A load fills a region up to this share of the limits for a split, which leaves space for later writes."""
EMPTY_SHARE: Final = 0.125
"""A region counts as empty up to this share of `split_bytes`. It may already have some data, because a loader does not
wait long for its region."""
WHY: Final = "a bulk load or restore is about to write there"


class Preparation(NamedTuple):
    """The next operations, and the announced keys whose regions need no further operation."""

    plans: list[OperationPlan]
    ready: set[bytes]


def filled_bytes(settings: ScheduleSection) -> int:
    """The size up to which a load fills a region."""
    return max(1, int(settings.split_bytes * FILLED_SHARE))


def filled_keys(settings: ScheduleSection) -> int:
    """The number of keys up to which a load fills a region."""
    return max(1, int(settings.split_keys * FILLED_SHARE))


def prepare_loads(view: ClusterView, settings: ScheduleSection, pending: Collection[bytes]) -> Work[Preparation]:
    """Plan the splits and moves for `pending`, the start keys of the announced regions that are not ready."""
    settled = {region.description.start: region for region in (yield from settled_regions(view))}
    plans = _splits(settled, pending)
    being_split = {plan.region_id for plan in plans}
    ready: set[bytes] = set()
    placement = _Placement(view, settings)
    yield from placement.count_bytes()
    plans_max = BATCH - sum(region.busy and region.description.start in pending for region in view.regions.values())
    for start in sorted(pending):
        yield
        if len(plans) >= plans_max:
            break
        region = settled.get(start)
        if region is None or region.id in being_split or not _workers_are_known(region, view):
            continue
        plan = placement.plan(region) if region.size_bytes <= settings.split_bytes * EMPTY_SHARE else None
        if plan is None:
            ready.add(start)
        elif region.size_bytes != UNKNOWN_BYTES:
            plans.append(plan)
    return Preparation(plans, ready)


def _splits(settled: dict[bytes, RegionView], keys: Iterable[bytes]) -> list[OperationPlan]:
    """Split the regions that contain some of the keys. `settled` maps start keys to regions, in key order."""
    starts = list(settled)
    inside: dict[bytes, list[bytes]] = {}
    for key in sorted(keys):
        at = bisect_right(starts, key) - 1
        if at >= 0 and key != starts[at] and settled[starts[at]].description.covers(key):
            inside.setdefault(starts[at], []).append(key)
    return [
        OperationPlan(
            OperationKind.SPLIT, settled[start].id, (SplitAt(tuple(cuts[:SPLIT_KEYS_MAX])),), "split-by-size", WHY
        )
        for start, cuts in inside.items()
    ][:BATCH]


def _workers_are_known(region: RegionView, view: ClusterView) -> bool:
    """Whether each running store of a region has reported the worker of its replica."""
    running = (id_ for id_ in region.stores if id_ in view.stores and is_fresh(view.stores[id_]))
    return all(view.worker_id_of(region.id, id_) is not None for id_ in running)


class _Placement:
    """The bytes that stores and workers will have after the loads, and the moves that make them more equal."""

    def __init__(self, view: ClusterView, settings: ScheduleSection) -> None:
        self._view: Final = view
        self._settings: Final = settings
        self._spread: Final = spread_of(view, settings)
        self._filled_bytes: Final = filled_bytes(settings)
        self._store_bytes: Final = Counter[StoreId]()
        self._worker_bytes: Final = Counter[tuple[StoreId, WorkerId | None]]()

    def count_bytes(self) -> Work[None]:
        """Add the bytes of all regions."""
        for region in self._view.regions.values():
            yield
            size_bytes = max(region.size_bytes, self._filled_bytes if region.announced else 0)
            for store_id in region.stores:
                store = self._view.stores.get(store_id)
                self._store_bytes[store_id] += size_bytes if store is None else store.weigh(size_bytes)
                self._worker_bytes[store_id, self._view.worker_id_of(region.id, store_id)] += size_bytes

    def plan(self, region: RegionView) -> OperationPlan | None:
        """The next move of an empty, announced region: first to other stores, then to other workers."""
        if self._settings.balance_replicas and (steps := self._to_other_stores(region)):
            return OperationPlan(OperationKind.REPLACE_PEER, region.id, steps, "balance-replicas", WHY)
        if self._settings.balance_workers and (steps := self._to_other_workers(region)):
            return OperationPlan(OperationKind.MOVE_WORKER, region.id, steps, "balance-workers", WHY)
        return None

    def _to_other_stores(self, region: RegionView) -> tuple[Step, ...]:
        held = self._store_bytes
        stores = self._view.stores
        if not may_change_stores(region, self._view, self._settings):
            return ()
        others = (store for store in stores.values() if store.id not in region.stores)
        targets = [store.id for store in others if accepts_replicas(store) and has_room(store, region)]
        fullest = sorted(region.voters, key=lambda id_: (-held[id_], id_ == region.leader, id_))
        steps: list[Step] = []
        voters = set(region.voters)
        targets.sort(key=lambda id_: (held[id_], id_))
        for source in fullest:
            target = next((id_ for id_ in targets if self._spread.allows(voters, source, id_)), None)
            if target is None:
                continue
            removed = stores[source].weigh(self._filled_bytes)
            added = stores[target].weigh(self._filled_bytes)
            if _helps((removed + added) // 2, held[source], held[target]):
                targets.remove(target)
                voters ^= {source, target}
                held[source] -= removed
                held[target] += added
                steps += [AddLearner(target), Replace(target, source)]
        return tuple(steps)

    def _to_other_workers(self, region: RegionView) -> tuple[Step, ...]:
        held = self._worker_bytes
        steps: list[Step] = []
        for store in self._view.stores.values():
            if store.id not in region.stores or store.workers < 2 or not accepts_replicas(store):
                continue
            source = store.id, self._view.worker_id_of(region.id, store.id)
            target = min(((store.id, WorkerId(index)) for index in range(store.workers)), key=lambda one: held[one])
            if _helps(self._filled_bytes, held[source], held[target]):
                held[source] -= self._filled_bytes
                held[target] += self._filled_bytes
                steps.append(MoveToWorker(*target))
        return tuple(steps)


def _helps(size_bytes: int, source_bytes: int, target_bytes: int) -> bool:
    return source_bytes - size_bytes - target_bytes >= size_bytes / 2
