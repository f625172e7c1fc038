"""Spreads the load of each node over its worker processes.

One process serves a region, so a node with one busy worker and three idle ones uses a single core.

- CPU time is compared and not the number of requests, because requests differ in cost.
- On each node one replica moves at a time, and the next plan waits until the new load is measured.
- The target worker stays below the load that the busiest worker had. So the sum of the squared loads falls with each
  move, and the moves come to an end.
- A replica that causes the whole load of a worker does not move. `splits` divides its region instead.
"""

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, StoreView
from nokv.control.operations import OperationPlan
from nokv.control.schedulers.common import MIN_GAIN, MIN_GAP, SETTLE_MS, US_PER_S, format_cores, is_fresh
from nokv.control.steps import MoveToWorker
from nokv.proto.ids import RegionId, WorkerId
from nokv.proto.placement.scheduling import OperationKind


def balance_workers(view: ClusterView, settings: ScheduleSection) -> list[OperationPlan]:
    """On each node, move one replica from the busiest worker to the idlest one, if that helps."""
    busy_with = {store_id for region in view.regions.values() if region.busy for store_id in region.stores}
    plans: list[OperationPlan] = []
    taken: set[RegionId] = set()
    for store in view.stores.values():
        if store.workers < 2 or not is_fresh(store) or store.id in busy_with or store.last_move_age_ms < SETTLE_MS:
            continue
        move = _best(store, view, taken, settings.worker_busy_min * US_PER_S)
        if move is not None:
            region_id, source, target, loads = move
            most, least = format_cores(loads[source]), format_cores(loads[target])
            why = f"on store {store.id} worker {source} uses {most}, worker {target} {least}"
            taken.add(region_id)
            step = MoveToWorker(store.id, target)
            plans.append(OperationPlan(OperationKind.MOVE_WORKER, region_id, (step,), "balance-workers", why))
    return plans


def _best(
    store: StoreView, view: ClusterView, taken: set[RegionId], busy_us: float
) -> tuple[RegionId, WorkerId, WorkerId, dict[WorkerId, float]] | None:
    """The replica whose move makes the two workers most equal, as (region, from, to, loads). Regions in `taken` are
    left out."""
    loads = {WorkerId(index): 0.0 for index in range(store.workers)}
    for load in store.loads.values():
        if load.worker_id in loads:
            loads[load.worker_id] += load.cost_us_per_s
    source = max(loads, key=lambda worker: (loads[worker], -worker))
    target = min(loads, key=lambda worker: (loads[worker], worker))
    gap = loads[source] - loads[target]
    if loads[source] < busy_us or gap < MIN_GAP * loads[source]:
        return None
    best: tuple[float, RegionId] | None = None
    for region_id, load in sorted(store.loads.items()):
        region = None if region_id in taken else view.regions.get(region_id)
        gain = min(load.cost_us_per_s, gap - load.cost_us_per_s)
        movable = load.worker_id == source and region is not None and store.id in region.stores
        if movable and gain >= MIN_GAIN * loads[source] and (best is None or gain > best[0]):
            best = gain, region_id
    return None if best is None else (best[1], source, target, loads)
