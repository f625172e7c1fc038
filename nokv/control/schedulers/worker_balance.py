"""Spreads load over the workers of the cluster, and data over the workers of each node.

One process serves a replica, so a node with one busy worker and three idle ones uses a single core.

- CPU time is compared and not the number of requests, because requests differ in cost.
- An overloaded worker can transfer a leadership, move a replica to another worker of its node, or move a replica to
  another node. The option with the best ratio of gain to effort is chosen (`worker_loads`).
- A short peak moves nothing, and workers whose replicas have changed are measured again first (`load_history`).
- A replica that causes the whole load of a worker does not move. `splits` divides its region instead.
- The parts of a split stay on their worker. So replicas with negligible load are spread by their size, before any load
  arrives that would require moving them.
"""

from collections.abc import Iterator
from typing import Final

from nokv.config import MIB, ScheduleSection
from nokv.control.cluster_view import ROOM_BYTES, ClusterView, StoreView, Worker
from nokv.control.execution.operations import OperationPlan
from nokv.control.execution.steps import MoveToWorker, TransferLeader
from nokv.control.schedulers.common import (
    BATCH,
    COPIES_MAX,
    evens_bytes,
    format_cores,
    is_fresh,
    may_split,
    pending_copies,
)
from nokv.control.schedulers.worker_loads import Shift, WorkerLoads
from nokv.control.work import Work, select
from nokv.proto.ids import RegionId
from nokv.proto.placement.scheduling import UNKNOWN_BYTES, OperationKind

GAIN_MIN: Final = 0.02
"""Load is moved only if the gain (`WorkerLoads.gain`) is at least this share of the source worker's load. A worker with
very many regions may have no replica that is so busy. Such a worker may move any replica, if the target worker then
still has less load than the source."""
GAP_BYTES_MIN: Final = 128 * MIB
"""Workers count as balanced if their data differ by less than this. If load arrives, this much can be moved within
seconds."""


def balance_workers(view: ClusterView, settings: ScheduleSection) -> Work[list[OperationPlan]]:
    """Relieve overloaded workers. On the other nodes, move data from full workers to empty ones."""
    loads = WorkerLoads(view, settings)
    plans = (yield from _by_load(view, settings, loads)) if view.overloaded else []
    taken = {plan.region_id for plan in plans}
    busy_stores = {store_id for region_id in taken for store_id in view.regions[region_id].stores}
    for store in view.stores.values():
        if len(plans) >= BATCH:
            break
        if store.id not in busy_stores and (plan := (yield from _by_bytes(store, view, loads, taken))):
            plans.append(plan)
            taken.add(plan.region_id)
    return plans


def useful_shifts(source: Worker, loads: WorkerLoads, taken: set[RegionId]) -> Iterator[list[Shift]]:
    """For each replica of a worker, the shifts that relieve the worker. Regions in `taken` are left out."""
    least = GAIN_MIN * loads.costs[source]
    replicas = [(region, load) for region, load in loads.replicas(source) if region.id not in taken]
    are_small = all(load.cost_us_per_s < least for _region, load in replicas)
    for region, load in replicas:
        shifts = loads.shifts(source, region, load)
        yield [shift for shift in shifts if loads.gain(shift) >= (shift.shed if are_small else least) > 0]


def _by_load(view: ClusterView, settings: ScheduleSection, loads: WorkerLoads) -> Work[list[OperationPlan]]:
    taken: set[RegionId] = set()
    copies_left = COPIES_MAX // 2 - pending_copies(view)
    plans: list[OperationPlan] = []

    def is_possible(shift: Shift) -> bool:
        if settings.balance_leaders and isinstance(shift.steps[-1], TransferLeader):
            return False  # while `balance-leaders` is on, this scheduler leaves transfers to it
        return shift.target not in view.unmeasured and (shift.kind != OperationKind.REPLACE_PEER or copies_left > 0)

    def rank(shift: Shift) -> tuple[float, RegionId, Worker]:
        return -loads.gain(shift) / shift.effort, shift.region.id, shift.target

    ready = view.overloaded - view.unmeasured
    while len(plans) < BATCH and (source := next(filter(ready.__contains__, loads.overloaded()), None)):
        best = []
        yield
        for shifts in useful_shifts(source, loads, taken):
            yield
            best += sorted(filter(is_possible, shifts), key=rank)[:1]
        shift = min(best, key=rank, default=None)
        if shift is None:
            ready -= {source}
            continue
        ours = format_cores(loads.costs[source])
        theirs = format_cores(loads.costs[shift.target])
        why = f"{source.describe()} uses {ours}, {shift.target.describe()} {theirs}"
        plans.append(OperationPlan(shift.kind, shift.region.id, shift.steps, "balance-workers", why))
        loads.apply(shift)
        taken.add(shift.region.id)
        copies_left -= shift.kind == OperationKind.REPLACE_PEER
    return plans


def _by_bytes(
    store: StoreView, view: ClusterView, loads: WorkerLoads, taken: set[RegionId]
) -> Work[OperationPlan | None]:
    """Move a replica from the worker with the most data to the worker with the least. The largest replica that makes
    the two more equal is chosen. A node moves one replica at a time, and none while it sends or receives one.

    The file of the source shrinks only when most of it is free. So each move uses additional disk space, and no move is
    planned if the node has less free space than data. Nor is one planned while a worker is starting or a size is
    unknown, because the worker would seem to be empty.
    """
    if store.workers < 2 or not is_fresh(store) or store.disk_full or not store.up_ms:
        return None
    replicas = yield from select(store.loads.values(), lambda load: load.region_id in view.regions)
    held = dict.fromkeys(store.worker_costs, 0)
    for load in replicas:
        yield
        if (region := view.regions[load.region_id]).busy or region.size_bytes == UNKNOWN_BYTES:
            return None
        if load.worker_id in held:
            held[load.worker_id] += region.size_bytes
    source = max(held, key=held.__getitem__)
    target = min(held, key=held.__getitem__)
    if held[source] - held[target] < GAP_BYTES_MIN or 0 <= store.free_bytes < sum(held.values()) + ROOM_BYTES:
        return None
    best: tuple[int, ...] = ()
    for load in replicas:
        yield
        if (
            load.worker_id == source
            and (region := view.regions[load.region_id]).id not in taken
            and store.id in region.stores
            and may_split(region, view)
            and region.size_bytes >= GAP_BYTES_MIN // 8
            and evens_bytes(region.size_bytes, held[source], held[target])
            and not loads.disturbs(load.cost_us_per_s, Worker(store.id, source), Worker(store.id, target))
        ):
            best = max(best, (not region.peak_us_per_s, region.size_bytes, -region.id))
    if not best:
        return None
    why = f"on store {store.id} worker {source} holds {held[source] >> 20} MiB, worker {target} {held[target] >> 20}"
    step = MoveToWorker(store.id, target)
    return OperationPlan(OperationKind.MOVE_WORKER, RegionId(-best[2]), (step,), "balance-workers", why)
