"""Spreads the voters of each region over failure domains, and moves leaders into the preferred zone.

The other schedulers choose new replicas by the same rules (nokv.region.spread), never make the spread of a healthy
region worse, and move no leader out of the preferred zone for balance. So nothing undoes the work of the two schedulers
in this module.

- `spread_replicas` corrects the remaining cases: regions that are older than the labels, replicas that `repair` had to
  put into the remaining zones while a zone was lost, and moves by hand. Each move lowers the region's *cost*, which
  measures how badly its voters are spread (`Spread.cost`).
- `prefer_zone` transfers a leadership only to a store that has been running steadily. If the zone has no such store,
  the leaders stay where they are. `schedule.max_leaders` takes precedence.
"""

from collections.abc import Mapping
from typing import Final

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, StoreView, after_copy, replica_weight
from nokv.control.execution.operations import OperationPlan
from nokv.control.execution.steps import AddLearner, Replace, TransferLeader
from nokv.control.schedulers.common import (
    BATCH,
    COPIES_MAX,
    accepts_leader_of,
    accepts_leaders,
    accepts_replicas,
    has_replica,
    has_room,
    is_settled,
    may_change_stores,
    may_split,
    pending_copies,
    spread_of,
)
from nokv.control.work import Work
from nokv.proto.ids import StoreId
from nokv.proto.placement.scheduling import OperationKind
from nokv.region.spread import Cost, Spread

STEADY_MS: Final = 10_000
"""A store gets preferred leaders when it has run for this long. It has then usually caught up, and a node that crashes
after each start gets none."""


def spread_replicas(view: ClusterView, settings: ScheduleSection) -> Work[list[OperationPlan]]:
    """Move voters that share a failure domain to stores outside of it."""
    spread = spread_of(view, settings)
    regions = yield from misplaced_regions(view, spread)
    if not regions:
        return []
    room = min(BATCH, COPIES_MAX - pending_copies(view))
    weights = yield from view.replica_bytes()
    stores = dict(view.stores)
    plans: list[OperationPlan] = []
    for region in regions:
        yield
        if len(plans) >= room:
            break
        if not is_settled(region, view) or not may_change_stores(region, view, settings):
            continue
        move = _best_move(region, spread, stores, weights)
        if move is None:
            continue
        source, target = move
        weights[source] -= stores[source].weigh(replica_weight(region))
        weights[target] += stores[target].weigh(replica_weight(region))
        stores[target] = after_copy(stores[target], region)
        why = f"the voters on stores {', '.join(map(str, region.voters))} are placed better with store {target}"
        steps = (AddLearner(target), Replace(target, source))
        plans.append(OperationPlan(OperationKind.REPLACE_PEER, region.id, steps, "spread-replicas", why))
    return plans


def misplaced_regions(view: ClusterView, spread: Spread) -> Work[list[RegionView]]:
    """The regions whose voters could be spread better over the stores that accept replicas, the worst first."""
    if not spread:
        return []
    candidates = [store.id for store in view.stores.values() if accepts_replicas(store)]
    lowest: dict[int, Cost] = {}
    found: dict[Cost, list[RegionView]] = {}
    for region in view.regions.values():
        yield
        voters = region.voters
        if len(voters) not in lowest:
            lowest[len(voters)] = spread.cost(spread.choose((), candidates, len(voters)))
        if (cost := spread.cost(voters)) > lowest[len(voters)]:
            found.setdefault(cost, []).append(region)
    return [region for cost in sorted(found, reverse=True) for region in found[cost]]


def _best_move(
    region: RegionView, spread: Spread, stores: Mapping[StoreId, StoreView], weights: Mapping[StoreId, int]
) -> tuple[StoreId, StoreId] | None:
    """The move that spreads the voters best, as (from, to). Among equally good moves, followers move before leaders,
    and from a store with much data to a store with little."""
    voters = region.voters
    taken = region.stores
    targets = [
        id_ for id_, one in stores.items() if id_ not in taken and accepts_replicas(one) and has_room(one, region)
    ]

    def rank(move: tuple[StoreId, StoreId]) -> tuple[Cost, bool, int]:
        source, target = move
        return spread.cost_after(voters, source, target), source == region.leader, weights[target] - weights[source]

    moves = [(source, target) for source in voters for target in targets if spread.improves(voters, source, target)]
    return min(moves, key=rank, default=None)


def prefer_zone(view: ClusterView, settings: ScheduleSection) -> Work[list[OperationPlan]]:
    """Transfer leaders to the voters in `leader_zone` that lead the fewest regions."""
    preferred = spread_of(view, settings).preferred
    ready = {id_ for id_ in preferred if takes_preferred_leaders(view.stores[id_])}
    if not ready:
        return []
    leads = dict(view.leader_counts)
    plans: list[OperationPlan] = []
    for region in view.regions.values():
        yield
        if len(plans) >= BATCH:
            break
        if region.leader in preferred or not may_split(region, view):
            continue
        targets = [id_ for id_ in region.voters if id_ in ready and has_replica(view.stores[id_], region.id)]
        targets = [id_ for id_ in targets if accepts_leader_of(region, id_, view)]
        target = min(targets, key=lambda id_: (leads[id_], id_), default=None)
        if target is None or 0 < settings.max_leaders <= leads[target]:
            continue
        leads[target] += 1
        why = f"store {region.leader} is not in zone {settings.leader_zone}"
        steps = (TransferLeader(target),)
        plans.append(OperationPlan(OperationKind.TRANSFER_LEADER, region.id, steps, "prefer-zone", why))
    return plans


def takes_preferred_leaders(store: StoreView) -> bool:
    """Whether a store is healthy and has been running steadily."""
    return accepts_leaders(store) and store.up_ms >= STEADY_MS


def waits_for_zones(view: ClusterView, settings: ScheduleSection) -> Work[bool]:
    """Whether a region is misplaced, or led outside the preferred zone."""
    spread = spread_of(view, settings)
    if settings.spread_replicas and (yield from misplaced_regions(view, spread)):
        return True
    return bool(spread.preferred) and any(region.leader not in spread.preferred for region in view.regions.values())
