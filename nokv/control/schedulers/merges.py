"""Merges neighbouring regions whose boundary is no longer justified by their size or their load.

Every region costs heartbeats, memory and an entry in each table, even if it is empty. Two neighbours are merged if

- the boundary between them is automatic (a scheduler has made it), or `merge_fixed` is on;
- they were measured and have not changed for `merge_after_s`;
- together they are far below the limits at which a region is split again, and have been so for some time;
- no bulk load has announced one of them;
- all of their stores have sent a heartbeat lately: each store is asked before the merge begins.

A boundary whose split has not helped (nokv.control.observations.split_trials) is removed at once and under any load,
unless the result would be split by size. A boundary inside a queue is removed in the same way, as soon as both parts
together fit into half of the size limit.

The smaller region is merged into the larger region. Before that, its replicas move to the stores and workers of the
larger region, because a merge happens inside one process. If the smaller region is spread better over failure domains,
the larger region moves instead.
"""

from collections.abc import Iterator
from itertools import pairwise, product
from typing import Final

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView
from nokv.control.execution.operations import OperationPlan
from nokv.control.execution.steps import AddLearner, MergeInto, MoveToWorker, Replace, Step
from nokv.control.schedulers.common import (
    BATCH,
    COPIES_MAX,
    US_PER_S,
    accepts_replicas,
    has_room,
    is_fresh,
    is_settled,
    may_change_worker,
    pending_copies,
    size_limits,
    spread_of,
)
from nokv.control.work import Work, select
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.placement.scheduling import OperationKind
from nokv.proto.region import RegionState
from nokv.region.merge import merge_fault, touches
from nokv.region.spread import Spread
from nokv.region.structures import StructureKind, structure_cut_by

MERGE_COST_MAX: Final = 1 / 3
"""Two regions are merged only if the recent CPU time of both leaders together is at most this share of
`schedule.worker_busy_min`."""
MERGE_WAIT_MS_MAX: Final = 120_000
"""Longest time for which a coming merge keeps other schedulers from moving a region."""


def merge_small(view: ClusterView, settings: ScheduleSection) -> Work[list[OperationPlan]]:
    """Merge adjacent regions whose combined size and load are low."""
    pairs = yield from unneeded_boundaries(view, settings)
    if not pairs:
        return []
    copies_left = COPIES_MAX // 2 - pending_copies(view)
    spread = spread_of(view, settings)
    taken = set[RegionId]()
    plans: list[OperationPlan] = []
    for left, right in pairs:
        yield
        if len(plans) >= BATCH:
            break
        is_harmful = bool(_harm(right, view, settings))
        if left.id in taken or (
            min(left.epoch_age_ms, right.epoch_age_ms) < settings.merge_after_s * 1000 and not is_harmful
        ):
            continue
        if not (is_settled(left, view) and is_settled(right, view)):
            continue
        source, target = sorted((left, right), key=lambda region: (region.size_bytes, region.id))
        if spread.cost(source.voters) < spread.cost(target.voters):
            source, target = target, source
        copies = len(set(target.stores) - set(source.stores))
        if (copies and copies_left <= 0) or (steps := _steps_to_join(source, target, view, spread)) is None:
            continue
        why = f"{left.size_bytes + right.size_bytes} bytes together with region {target.id}"
        why = f"the split from region {target.id} {_harm(right, view, settings)}" if is_harmful else why
        merge = MergeInto(target.id, even_if_fixed=settings.merge_fixed)
        plans.append(OperationPlan(OperationKind.MERGE, source.id, (*steps, merge), "merge-small", why))
        taken |= {left.id, right.id}
        copies_left -= copies
    return plans


def unneeded_boundaries(view: ClusterView, settings: ScheduleSection) -> Work[list[tuple[RegionView, RegionView]]]:
    """The neighbours that are merged as soon as they have not changed for long enough."""
    return select(pairwise(view.regions.values()), lambda pair: _is_unneeded(*pair, view, settings))


def merging_soon(view: ClusterView, settings: ScheduleSection) -> Work[set[RegionId]]:
    """The regions that will probably be merged soon: regions that only wait for `merge_after_s` to pass, and small
    regions whose load has just ended. Moving them would be a waste, and would delay their merge."""
    if not settings.merge_small:
        return set()
    waiting = set[RegionId]()
    waited_ms = min(settings.merge_after_s * 2000, MERGE_WAIT_MS_MAX)
    for left, right in (yield from unneeded_boundaries(view, settings)):
        yield
        if min(left.epoch_age_ms, right.epoch_age_ms) < waited_ms:
            waiting |= {left.id, right.id}
    most_bytes = settings.merge_bytes // 2
    small = yield from select(view.regions.values(), lambda one: one.peak_us_per_s and one.size_bytes <= most_bytes)
    return waiting | {one.id for one in small if one.load is None or 1.5 * one.load.cost_us_per_s < one.peak_us_per_s}


def _is_unneeded(left: RegionView, right: RegionView, view: ClusterView, settings: ScheduleSection) -> bool:
    if left.announced or right.announced or not (right.automatic_start or settings.merge_fixed):
        return False
    if min(left.size_bytes, right.size_bytes) < 0:
        return False
    if _harm(right, view, settings):
        parts = 1 if right.description.start in view.harmful_boundaries else 2
        limits = size_limits(settings, of_structure=structure_cut_by(right.description.start) is not None)
        sizes = zip(left.live, right.live, limits, strict=True)
        return all(lower + upper <= limit // parts for lower, upper, limit in sizes)
    if left.size_bytes + right.size_bytes > settings.merge_bytes:
        return False
    if left.keys + right.keys > settings.split_keys // 2:
        return False  # `split-by-size` would soon split the merged region again for its number of keys
    if left.requests_per_s + right.requests_per_s > settings.merge_requests_per_s:
        return False
    if not settings.split_by_load or settings.split_requests_per_s:
        return True
    return left.peak_us_per_s + right.peak_us_per_s <= MERGE_COST_MAX * settings.worker_busy_min * US_PER_S


def _harm(right: RegionView, view: ClusterView, settings: ScheduleSection) -> str:
    """The reason for merging `right` with its left neighbour even if both are busy, or "" if there is no such
    reason."""
    if right.description.start in view.harmful_boundaries:
        return "has not helped"
    is_free = right.automatic_start and not settings.split_requests_per_s
    structure = structure_cut_by(right.description.start) if is_free else None
    return "cuts a queue" if structure is not None and structure.kind is StructureKind.QUEUE else ""


def _steps_to_join(source: RegionView, target: RegionView, view: ClusterView, spread: Spread) -> list[Step] | None:
    """The steps that bring the replicas of `source` to those of `target`. None if that is not possible now."""
    stores = [view.stores.get(id_) for id_ in (*source.stores, *target.stores)]
    if any(one is None or not is_fresh(one) or (one.leaving and one.disk_full) for one in stores):
        return None
    gone = sorted(set(source.stores) - set(target.stores))
    new = sorted(set(target.stores) - set(source.stores))
    if not (_can_follow(source, target) if gone or new else not merge_fault(source.description, target.description)):
        return None
    if not all(accepts_replicas(view.stores[id_]) and has_room(view.stores[id_], source) for id_ in new):
        return None
    steps: list[Step] = []
    for gone_id, new_id in _moves(set(source.stores), set(target.stores), spread):
        steps += (AddLearner(new_id), Replace(new_id, gone_id))
    for store_id in sorted(target.stores):
        here = view.worker_id_of(source.id, store_id)
        there = view.worker_id_of(target.id, store_id)
        if there is None or (here is None and store_id not in new):
            return None
        if here != there:
            if not may_change_worker(source, view.stores[store_id]):
                return None
            steps.append(MoveToWorker(store_id, there))
    return steps


def _moves(voters: set[StoreId], goal: set[StoreId], spread: Spread) -> Iterator[tuple[StoreId, StoreId]]:
    """The moves (from, to) that turn `voters` into `goal`, in the order that keeps them spread best meanwhile."""
    while moves := list(product(voters - goal, goal - voters)):
        _cost, source, target = min((spread.cost_after(voters, *move), *move) for move in moves)
        voters ^= {source, target}
        yield source, target


def _can_follow(source: RegionView, target: RegionView) -> bool:
    """Whether replacing voters of `source` gives it the replicas of `target`."""
    counts = {len(stores) for region in (source, target) for stores in (region.voters, region.stores)}
    running = all(region.description.state is RegionState.RUNNING for region in (source, target))
    return len(counts) == 1 and running and touches(source.description, target.description)
