"""Spreads the leaders of regions over the stores.

The leader does most of the work of a region, and the CPU of its store is usually the first limit. `limit_leaders` keeps
stores below a maximum, `spread_leaders` equalises the leader counts, and `balance_leaders` equalises the leader counts
in an idle cluster and the CPU time in a busy one.

- These schedulers only transfer leaderships, to voters on stores that accept leaders. The target ends up with fewer
  leaders than the source had, so the sum of the squared leader counts never rises and the transfers come to an end.
- The cluster's total CPU time decides whether leaders are balanced by count or by CPU time. Transfers do not change
  this total, so the two modes cannot undo each other's work.
- Balancing by count does not move the leader of a busy region if `balance-workers` would move the load back.
- `spread_leaders` and `balance_leaders` first take leaders from the workers that lack CPU time (starvation.py).
- Only these transfers and those of `limit_leaders` take a leadership out of the preferred zone.
"""

from collections.abc import Iterable
from functools import partial
from typing import Final

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, Worker
from nokv.control.execution.operations import OperationPlan
from nokv.control.execution.steps import TransferLeader
from nokv.control.schedulers.common import (
    BATCH,
    US_PER_S,
    accepts_leader_of,
    accepts_leaders,
    format_cores,
    is_settled,
    may_split,
    settled_regions,
    spread_of,
)
from nokv.control.schedulers.worker_loads import WorkerLoads
from nokv.control.work import Work, select
from nokv.proto.ids import StoreId
from nokv.proto.placement.scheduling import OperationKind
from nokv.region.spread import Spread

SETTLE_MS: Final = 10_000
"""Time after a transfer until the measured loads include its effect."""
MIN_GAP: Final = 0.2
"""Load is moved only if two stores differ by at least this share of the higher load. Smaller differences are noise."""
MIN_GAIN: Final = 0.03
"""Smallest improvement that justifies a transfer, as a share of the higher load."""


def limit_leaders(view: ClusterView, settings: ScheduleSection) -> Work[list[OperationPlan]]:
    """Transfer leaders from stores with more than `max_leaders` to stores with fewer. 0 means no limit."""
    limit = settings.max_leaders
    if limit <= 0:
        return []
    plans: list[OperationPlan] = []
    leads = dict(view.leader_counts)
    for region in (yield from settled_regions(view)):
        yield
        if leads[region.leader] <= limit or len(plans) >= BATCH:
            continue
        target = _least_loaded_voter(region, region.voters, view, leads)
        if target is not None and leads[target] < limit:
            why = f"store {region.leader} leads {leads[region.leader]} regions, the limit is {limit}"
            plans.append(_transfer(region, target, leads, "limit-leaders", why))
    return plans


def spread_leaders(view: ClusterView, settings: ScheduleSection) -> Work[list[OperationPlan]]:
    """Spread leaders evenly by number, unless `balance_leaders` takes the place of this scheduler."""
    if settings.balance_leaders:
        return []
    shed = yield from _shed(view, settings, "spread-leaders")
    return shed or (yield from _by_count(view, settings, "spread-leaders"))


def balance_leaders(view: ClusterView, settings: ScheduleSection) -> Work[list[OperationPlan]]:
    """Spread leaders evenly, by CPU time in a busy cluster and by number in an idle one."""
    if shed := (yield from _shed(view, settings, "balance-leaders")):
        return shed
    costs = {id_: sum(load.cost_us_per_s for load in store.loads.values()) for id_, store in view.stores.items()}
    total = sum(costs.values())
    if total >= settings.worker_busy_min * US_PER_S:
        return (yield from _by_cost(view, costs, settings.max_leaders, spread_of(view, settings)))
    return (yield from _by_count(view, settings, "balance-leaders")) if _is_idle(total, settings) else []


def _shed(view: ClusterView, settings: ScheduleSection, scheduler: str) -> Work[list[OperationPlan]]:
    """Transfer the busiest leaders of the workers that lead more regions than their `leader_limits` allow."""
    plans: list[OperationPlan] = []
    leads = dict(view.leader_counts)
    for worker, leaders_max in sorted(view.leader_limits.items()):
        spread = spread_of(view, settings)
        led = yield from select(view.regions.values(), partial(_is_led_by, worker, view))
        excess = len(led) - leaders_max
        for region in sorted(led, key=lambda region: -region.peak_us_per_s):
            yield
            if excess <= 0 or len(plans) >= BATCH:
                break
            voters = [id_ for id_ in region.voters if not 0 < settings.max_leaders <= leads.get(id_, 0)]
            in_zone = [id_ for id_ in voters if spread.allows_leader(region.leader, id_)]
            target = _least_loaded_voter(region, in_zone, view, leads) or _least_loaded_voter(
                region, voters, view, leads
            )
            if target is not None and may_split(region, view):
                plans.append(_transfer(region, target, leads, scheduler, f"{worker.describe()} waits for CPU time"))
                excess -= 1
    return plans


def _is_led_by(worker: Worker, view: ClusterView, region: RegionView) -> bool:
    return region.leader == worker.store and view.worker_of(region, worker.store) == worker


def _is_idle(cost_us_per_s: float, settings: ScheduleSection) -> bool:
    """Whether the total CPU time of all regions is so low that leaders are balanced by number.

    The limit is half of `worker_busy_min`. Between this limit and `worker_busy_min` nothing is transferred. Without
    this gap, a load near the limit would switch again and again between balancing by number and by CPU time.
    """
    return cost_us_per_s < settings.worker_busy_min * US_PER_S / 2


def _by_cost(view: ClusterView, costs: dict[StoreId, float], most: int, spread: Spread) -> Work[list[OperationPlan]]:
    """Transfer one leader from the busiest store that has a useful transfer. The next plan waits until the new load is
    measured.

    `most` is the maximum number of leaders of a store, or 0 for no limit.
    """
    full = {store_id for store_id, count in view.leader_counts.items() if 0 < most <= count}
    moving = any(region.busy for region in view.regions.values())
    if moving or any(store.last_move_age_ms < SETTLE_MS for store in view.stores.values()):
        return []
    settled = yield from settled_regions(view)
    for source in sorted(costs, key=lambda store_id: (-costs[store_id], store_id)):
        best: tuple[float, RegionView, StoreId] | None = None
        for region in settled:
            yield
            if region.leader == source:
                for target in set(_may_lead(region, spread)) - {source}:
                    if target in full or not accepts_leader_of(region, target, view):
                        continue
                    gap = costs[source] - costs[target]
                    more = _leading_costs(region, target, view)
                    gain = min(more, gap - more)
                    is_worth_it = gap >= MIN_GAP * costs[source] and gain >= MIN_GAIN * costs[source]
                    if is_worth_it and (best is None or gain > best[0]):
                        best = gain, region, target
        if best is not None:
            _gain, region, target = best
            why = f"store {source} uses {format_cores(costs[source])}, store {target} {format_cores(costs[target])}"
            steps = (TransferLeader(target),)
            return [OperationPlan(OperationKind.TRANSFER_LEADER, region.id, steps, "balance-leaders", why)]
    return []


def _leading_costs(region: RegionView, target: StoreId, view: ClusterView) -> float:
    """How much more CPU time the leader of a region uses than the region's replica on `target`."""
    here, there = (view.stores[store_id].loads.get(region.id) for store_id in (region.leader, target))
    return 0.0 if here is None or there is None else here.cost_us_per_s - there.cost_us_per_s


def _by_count(view: ClusterView, settings: ScheduleSection, scheduler: str) -> Work[list[OperationPlan]]:
    """Transfer leaders between stores whose leader counts differ by at least two."""
    leads = dict(view.leader_counts)
    lowest = min((leads[id_] for id_, store in view.stores.items() if accepts_leaders(store)), default=None)
    if lowest is None or max(leads.values()) - lowest < 2:
        return []  # the usual case, checked before visiting thousands of regions
    plans: list[OperationPlan] = []
    led: dict[StoreId, list[RegionView]] = {store_id: [] for store_id in leads}
    for region in view.regions.values():
        yield
        if region.leader in led:
            led[region.leader].append(region)
    loads = WorkerLoads(view, settings)
    while len(plans) < BATCH and (best := (yield from _best_by_count(led, leads, lowest, view, loads))):
        region, target = best
        led[region.leader].remove(region)
        why = f"store {region.leader} leads {leads[region.leader]} regions, store {target} {leads[target]}"
        plans.append(_transfer(region, target, leads, scheduler, why))
        if (change := _change(region, target, view)) is not None:
            loads.move(*change)
    return plans


def _best_by_count(
    led: dict[StoreId, list[RegionView]], leads: dict[StoreId, int], lowest: int, view: ClusterView, loads: WorkerLoads
) -> Work[tuple[RegionView, StoreId] | None]:
    """Find the transfer with the largest difference of leader counts. Its source is the store with the most leaders
    from which any transfer is possible."""
    for source in sorted(leads, key=lambda store_id: (-leads[store_id], store_id)):
        if leads[source] - lowest < 2:
            break
        possible: dict[int, tuple[RegionView, StoreId]] = {}  # by the number of leaders of the target
        for one in led[source]:
            yield
            to = _least_loaded_voter(one, _may_lead(one, loads.spread), view, leads) if is_settled(one, view) else None
            if to is None or leads[source] - leads[to] < 2 or leads[to] in possible:
                continue
            if not _disturbs(one, to, view, loads):
                possible[leads[to]] = one, to
        if possible:
            return possible[min(possible)]
    return None


def _disturbs(region: RegionView, target: StoreId, view: ClusterView, loads: WorkerLoads) -> bool:
    """Whether a transfer could overload the worker that gets the leadership."""
    change = _change(region, target, view)
    return bool(view.unmeasured) if change is None else loads.disturbs(*change)


def _change(region: RegionView, target: StoreId, view: ClusterView) -> tuple[float, Worker, Worker] | None:
    """The load that a transfer moves, with the workers that lose and get it. None if a replica is not reported."""
    here, there = (view.stores[store_id].loads.get(region.id) for store_id in (region.leader, target))
    if here is None or there is None:
        return None
    cost = max(0.0, region.peak_us_per_s - there.cost_us_per_s)
    return cost, Worker(region.leader, here.worker_id), Worker(target, there.worker_id)


def _may_lead(region: RegionView, spread: Spread) -> list[StoreId]:
    """The stores of the voters to which the leadership may move for balance."""
    return [store_id for store_id in region.voters if spread.allows_leader(region.leader, store_id)]


def _least_loaded_voter(
    region: RegionView, voters: Iterable[StoreId], view: ClusterView, leads: dict[StoreId, int]
) -> StoreId | None:
    """Of the stores in `voters`, the one with the fewest leaders. The current leader's store is
    excluded. None if there is no other store."""
    others = [
        store_id for store_id in voters if store_id != region.leader and accepts_leader_of(region, store_id, view)
    ]
    return min(others, key=lambda store_id: (leads[store_id], store_id), default=None)


def _transfer(
    region: RegionView, target: StoreId, leads: dict[StoreId, int], scheduler: str, why: str
) -> OperationPlan:
    leads[region.leader] -= 1
    leads[target] += 1
    return OperationPlan(OperationKind.TRANSFER_LEADER, region.id, (TransferLeader(target),), scheduler, why)
