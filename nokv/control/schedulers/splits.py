"""Splits regions that are too large, or too busy for one worker.

A region has one log and uses one core. Two regions can use two cores and two stores. But each log entry has a fixed
cost, and the same writes need more entries in more regions. So a region is split by load only if its worker is
overloaded, no whole replica can move instead, and another worker has room for a part.

- A region is split only at a key that its leader has measured. This key is in the middle of the data or of the
  requests, or at an end of the *structure* (table, partition, queue or lock) that lies there (nokv.region.structures).
- If one key gets most requests, or the requests move on to ever new keys, the leader reports no key for a split by load
  (nokv.workers.metrics.key_samples).
- A split by size cuts through a structure only above `structure_bytes`, measured without old versions.
- Calls that span two regions need more CPU time. So a split by load cuts through a structure only if other workers can
  take this added load. nokv.control.observations.split_trials checks the result. A hot partition first gets a region of
  its own. A queue stays whole, because all its calls use its first or its last keys.
- Every replica pays for the smaller entries after a split. So a region is not split for one worker while an overloaded
  worker of another node waits to move its replica.
- The new regions are measured before they are split again, so there are no unnecessary splits.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, Worker
from nokv.control.execution.operations import OperationPlan
from nokv.control.execution.steps import SplitAt
from nokv.control.schedulers.common import (
    BATCH,
    US_PER_S,
    cuts_structure,
    format_cores,
    is_large,
    may_split,
    size_limits,
)
from nokv.control.schedulers.worker_balance import useful_shifts
from nokv.control.schedulers.worker_loads import Shift, WorkerLoads
from nokv.control.work import Work, ranked, select
from nokv.proto.ids import RegionId
from nokv.proto.placement.scheduling import OperationKind
from nokv.region.structures import StructureKind, partition_of, structure_cut_by, structures_cut_by

SPLIT_COST_MIN: Final = 0.75
"""A region is split by load only if its leader uses this share of `schedule.worker_busy_min`. Two regions are merged
only if their combined load is less than half as high (merges.MERGE_COST_MAX), so splits and merges do not undo each
other."""
SPLIT_GAIN_MIN: Final = 0.05
"""Smallest share of a worker's load that a split must take away, since the second region has a cost too."""
OTHER_NODE_FACTOR: Final = 3
"""If only other nodes have spare CPU time, a region is split only if its worker uses this many times
`schedule.worker_busy_min`. The other nodes already apply all writes as followers, so they relieve the worker less than
another worker of its own node does."""
BUSIER_FACTOR: Final = 1.2
"""If a worker serves this many times as many calls of a table as another worker, the regions of the busier worker are
split first. Split keys come from samples, so the parts differ, and the largest part limits the throughput of the table.
The value lies just above the noise of the rates."""
RIVAL_FACTOR: Final = 2
"""While replicas move, a worker with this many times `schedule.worker_busy_min` may be saturated: the CPU time of a
copy is not part of its load."""
TABLE_CUT: Final = 3.0, 2.2
OTHER_CUT: Final = 4.5, 3.0
"""Parameters for the first split inside a table or a partition (TABLE_CUT), and inside another structure (OTHER_CUT).

The first number is the multiple of `schedule.worker_busy_min` that the worker must use. The second number is the factor
by which the split makes calls with several keys more expensive. For tables, this factor was measured with two workers
(ops/bench/scaling/workers.py). For other structures it is an estimate, since one request becomes a transaction with
conflicts.
"""


def split_by_size(view: ClusterView, settings: ScheduleSection) -> Work[list[OperationPlan]]:
    """Split regions of more than `split_bytes` or `split_keys`, the largest first."""
    large = yield from select(view.regions.values(), lambda one: one.load is not None and is_large(one.load, settings))
    plans = []
    for region in (yield from ranked(large, lambda region: (-region.size_bytes, region.id))):
        yield
        assert region.load is not None
        key = region.load.middle_key
        (size_bytes, keys) = region.live
        is_on_trial = structure_cut_by(key) in view.on_trial
        if _cuts(region, key) and may_split(region, view) and is_large(region.load, settings, is_on_trial=is_on_trial):
            limits = size_limits(settings, of_structure=cuts_structure(region.load))
            why = f"{size_bytes} bytes in {keys} keys, the limits are {limits[0]} and {limits[1]}"
            plans.append(OperationPlan(OperationKind.SPLIT, region.id, (SplitAt((key,)),), "split-by-size", why))
            if len(plans) == BATCH:
                break
    return plans


def split_by_load(view: ClusterView, settings: ScheduleSection) -> Work[list[OperationPlan]]:
    """Split regions of overloaded workers if another worker has room for a part.

    If `split_requests_per_s` is set, split the regions with more requests instead, the busiest first.
    """
    if settings.split_requests_per_s:
        return (yield from _split_by_requests(view, settings.split_requests_per_s))
    ready = view.overloaded - view.unmeasured
    if not ready or not (settings.balance_workers or settings.balance_leaders):
        return []
    loads = WorkerLoads(view, settings)
    sources = [worker for worker in loads.overloaded() if worker in ready]
    to_move = (yield from _regions_to_move(sources, loads)) if settings.balance_workers else set()
    taken = set[RegionId]()
    plans: list[OperationPlan] = []
    for source in sources:
        if len(plans) >= BATCH:
            break
        yield
        if (yield from _is_relieved_by_moves(source, loads, taken, settings)):
            continue
        shifts = _shifts_of_parts(source, view, loads, taken | to_move, settings)
        shift = max(shifts, key=lambda one: (loads.gain(one) / one.effort, -one.region.id), default=None)
        if shift is not None:
            ours = format_cores(loads.costs[source])
            theirs = format_cores(loads.costs[shift.target])
            why = f"{source.describe()} uses {ours}, {shift.target.describe()} {theirs}"
            step = SplitAt(_load_keys(shift.region))
            plans.append(OperationPlan(OperationKind.SPLIT, shift.region.id, (step,), "split-by-load", why))
            loads.apply(shift)  # so that later plans do not count on the same spare CPU time of the target
            taken.add(shift.region.id)
    return plans


def _regions_to_move(sources: list[Worker], loads: WorkerLoads) -> Work[set[RegionId]]:
    """The regions whose move within a node would relieve one of these workers."""
    found = set[RegionId]()
    for source in sources:
        for shifts in useful_shifts(source, loads, set()):
            yield
            found.update(shift.region.id for shift in shifts if shift.target.store == source.store)
    return found


def _is_relieved_by_moves(
    source: Worker, loads: WorkerLoads, taken: set[RegionId], settings: ScheduleSection
) -> Work[bool]:
    for shifts in useful_shifts(source, loads, taken):
        yield
        if any(_will_be_made(shift, settings) for shift in shifts):
            return True
    return False


def _shifts_of_parts(
    source: Worker, view: ClusterView, loads: WorkerLoads, taken: set[RegionId], settings: ScheduleSection
) -> Iterator[Shift]:
    """The moves of load (`Shift`) that would relieve a worker if one of its regions were split."""
    busy = settings.worker_busy_min * US_PER_S
    cost = loads.costs[source]
    for region, load in loads.replicas(source):
        if region.id in taken or not _load_keys(region) or region.peak_us_per_s < SPLIT_COST_MIN * busy:
            continue
        if load.cost_us_per_s < SPLIT_COST_MIN * busy / 2:
            continue
        if not _may_cut(region, source, view, loads, busy):
            continue
        if _has_busier_part(region, view, loads, busy) or _are_spare_workers_taken(region, source, view, loads, busy):
            continue
        # If no worker can take half of the load, the split is still useful if a worker can take a quarter after a
        # second split.
        shares = (0.5, 0.25) if region.peak_us_per_s >= 2 * SPLIT_COST_MIN * busy else (0.5,)
        for shift in (shift for share in shares for shift in loads.shifts(source, region, load, share=share)):
            if shift.target in view.unmeasured:
                continue  # a worker that has just got a replica, or will get one, only seems to have room
            is_worth_it = shift.target.store == source.store or cost >= OTHER_NODE_FACTOR * busy
            if is_worth_it and _will_be_made(shift, settings) and loads.gain(shift) >= SPLIT_GAIN_MIN * cost:
                yield shift


def _will_be_made(shift: Shift, settings: ScheduleSection) -> bool:
    """Whether an enabled scheduler would carry out `shift` after the split. REQUIRES: `balance_workers` or
    `balance_leaders` is on."""
    return settings.balance_workers or shift.kind is OperationKind.TRANSFER_LEADER


def _split_by_requests(view: ClusterView, most_per_s: float) -> Work[list[OperationPlan]]:
    hot = yield from select(view.regions.values(), lambda one: one.requests_per_s > most_per_s and may_split(one, view))
    plans = []
    for region in (yield from ranked(hot, lambda region: (-region.requests_per_s, region.id))):
        yield
        key = b"" if region.load is None else region.load.load_key
        if _cuts(region, key):
            why = f"{region.requests_per_s:.0f} requests/s, the limit is {most_per_s:.0f}"
            plans.append(OperationPlan(OperationKind.SPLIT, region.id, (SplitAt((key,)),), "split-by-load", why))
            if len(plans) == BATCH:
                break
    return plans


def _cuts(region: RegionView, key: bytes) -> bool:
    """Whether `key` is still inside the region. The key may have been chosen before another split."""
    return bool(key) and region.description.start < key and region.description.covers(key)


def _load_keys(region: RegionView) -> tuple[bytes, ...]:
    """The keys at which a region is split for its load: the ends of its hot partition, or else the `load_key` that its
    leader has reported."""
    if region.load is None:
        return ()
    partition = partition_of(region.load.hot_partition)
    key = region.load.load_key
    ends = () if partition is None else tuple(end for end in (partition.start, partition.end) if _cuts(region, end))
    return ends or ((key,) if _cuts(region, key) else ())


def _parts_of_table(region: RegionView, view: ClusterView) -> list[RegionView]:
    """The regions of the table that a split by load would cut. Empty if the split cuts no table."""
    cut = structures_cut_by(_load_keys(region)[0])
    if not cut or cut[0].kind is not StructureKind.TABLE:
        return []
    return list(view.between(cut[0].start, cut[0].end))


def _are_spare_workers_taken(
    region: RegionView, source: Worker, view: ClusterView, loads: WorkerLoads, busy: float
) -> bool:
    """Whether earlier splits of the region's table need all spare workers of the node.

    The parts of a split move only when they are measured. A later split of a less busy worker could overtake them.
    """
    store = view.stores[source.store]
    parts = Counter[Worker]()
    for part in _parts_of_table(region, view):
        if part.id in store.loads:
            parts[Worker(store.id, store.loads[part.id].worker_id)] += 2 if part.busy else 1  # a pending split

    idle = {worker for worker, cost in loads.costs.items() if worker.store == store.id and cost < busy}
    spare = idle - parts.keys()
    waiting = {worker for worker, count in parts.items() if count > 1} - (idle - view.unmeasured) - {source}
    return not view.is_at_rest and 0 < len(spare) <= len(waiting)


def _has_busier_part(region: RegionView, view: ClusterView, loads: WorkerLoads, busy: float) -> bool:
    """Whether another worker serves far more calls of the region's table, and will need the spare workers.

    The rates of calls are compared instead of CPU time, because saturated workers all use the same CPU time: the busier
    worker just puts more calls into each log entry. For the same reason, uneven parts stay once all workers have one.
    So a worker also counts if it is not yet measured, or if a recent move may hide its overload.
    """
    assert region.load is not None
    calls = defaultdict[Worker, float](float)
    for part in _parts_of_table(region, view):
        if part.load is None:
            continue
        worker = Worker(part.leader, part.load.worker_id)
        keys = _load_keys(part)
        if worker in view.unmeasured:
            calls[worker] = max(calls[worker], part.requests_per_s)  # its parts are about to be separated
        elif keys and not view.forbids_split_by_load(keys[0]):
            calls[worker] += part.requests_per_s

    own = calls[Worker(region.leader, region.load.worker_id)]
    rivals = view.overloaded.union(view.unmeasured, loads.overloaded())
    if not view.is_at_rest:
        rivals |= {worker for worker in calls if loads.costs.get(worker, 0.0) >= RIVAL_FACTOR * busy}
    return any(calls[worker] > BUSIER_FACTOR * own for worker in rivals)


def _may_cut(region: RegionView, source: Worker, view: ClusterView, loads: WorkerLoads, busy: float) -> bool:
    """Whether a split by load may cut the plain keys or the structure that contain the split key."""
    key = _load_keys(region)[0]
    if view.forbids_split_by_load(key):
        return False
    if region.load is None or not (cut := structures_cut_by(key)):
        return True
    structure = cut[-1]
    percent = region.load.multi_key_percent
    if structure.kind is StructureKind.QUEUE:
        return False
    if not structure.lies_in(region.description):
        return True  # the structure already spans several regions, so the cost of its first split is paid
    if structure.kind is StructureKind.TABLE:
        percent = min(percent, region.load.multi_partition_percent)
    is_table = cut[0].kind is StructureKind.TABLE
    cost = loads.costs[source]
    busy_factor, cost_factor = TABLE_CUT if is_table else OTHER_CUT
    replicas = (store.loads[region.id] for store in view.stores.values() if region.id in store.loads)
    added = sum(load.cost_us_per_s for load in replicas) * (cost_factor - 1) * percent / 100
    free = [max(0.0, (1 - SPLIT_GAIN_MIN) * cost - other) for other in loads.costs.values()]
    # The parts of a table can use the spare CPU time of all workers. The calls of other structures all use the same few
    # keys, so a single worker must be able to take the added CPU time.
    return cost >= busy_factor * busy and added <= (sum(free) if is_table else max(free))
