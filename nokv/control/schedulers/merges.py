"""Merges small neighbouring regions with few requests.

Every region costs heartbeats, memory and an entry in each table, even if it is empty. Two neighbours are merged if

- the border between them is automatic;
- they have their replicas on the same stores, and all of these stores have sent a heartbeat lately: each of these
  stores is asked before the merge begins;
- they were measured and have not changed for `merge_after_s`;
- together they are far below the limits at which a region is split again.

The smaller region is merged into the larger one. Before that, its replicas move to the workers of the larger one,
because a merge happens inside one process.
"""

from itertools import pairwise

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView
from nokv.control.operations import OperationPlan
from nokv.control.schedulers.common import BATCH, is_fresh, settled_regions
from nokv.control.steps import MergeInto, MoveToWorker, Step, worker_of
from nokv.proto.placement.scheduling import OperationKind
from nokv.region.merge import merge_fault


def merge_small(view: ClusterView, settings: ScheduleSection) -> list[OperationPlan]:
    """Merge adjacent regions whose combined size and request rate are low."""
    unchanged = {region.id for region in settled_regions(view) if _is_unchanged(region, settings)}
    taken: set[int] = set()
    plans: list[OperationPlan] = []
    for left, right in pairwise(view.regions.values()):
        if len(plans) >= BATCH:
            break
        if left.id not in unchanged or right.id not in unchanged or {left.id, right.id} & taken:
            continue
        plan = _merge(left, right, view, settings)
        if plan is not None:
            plans.append(plan)
            taken |= {left.id, right.id}
    return plans


def _is_unchanged(region: RegionView, settings: ScheduleSection) -> bool:
    return region.size_bytes >= 0 and region.epoch_age_ms >= settings.merge_after_s * 1000


def _merge(left: RegionView, right: RegionView, view: ClusterView, settings: ScheduleSection) -> OperationPlan | None:
    size_bytes = left.size_bytes + right.size_bytes
    if not right.automatic_start or merge_fault(left.description, right.description):
        return None
    if left.keys + right.keys > settings.split_keys // 2:
        return None  # split-by-size also counts keys
    if size_bytes > settings.merge_bytes or left.requests_per_s + right.requests_per_s > settings.merge_requests_per_s:
        return None
    source, target = sorted((left, right), key=lambda region: (region.size_bytes, region.id))
    steps: list[Step] = []
    for store_id in sorted(source.stores):
        here, there = worker_of(source.id, store_id, view), worker_of(target.id, store_id, view)
        if here is None or there is None or not is_fresh(view.stores[store_id]):
            return None
        if here != there:
            steps.append(MoveToWorker(store_id, there))
    steps.append(MergeInto(target.id))
    why = f"{size_bytes} bytes together with region {target.id}"
    return OperationPlan(OperationKind.MERGE, source.id, tuple(steps), "merge-small", why)
