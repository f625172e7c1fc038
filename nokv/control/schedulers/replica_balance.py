"""Moves replicas so that all stores hold about the same amount of data, or the same share of unequal disks.

The fullest disk limits how much a cluster can hold, and a new store is useful only when it has data. A replica moves
only if the difference between the two stores becomes clearly smaller, so no replica ever moves back. Three kinds of
replicas do not move: learners, replicas of regions that will soon be merged, and busy replicas that `balance-workers`
would move back. No move narrows the spread of a region over failure domains, so the stores of a small zone hold more
than the others.

A store with a full disk is relieved first. Its replicas move to any store with room, until it is no longer full.
"""

from collections.abc import Callable, Iterator, Mapping

from nokv.config import ScheduleSection
from nokv.control.cluster_view import (
    REPLICA_BYTES,
    UNLIMITED_BYTES,
    ClusterView,
    RegionView,
    StoreView,
    after_copy,
    replica_weight,
)
from nokv.control.execution.operations import OperationPlan
from nokv.control.execution.steps import AddLearner, Replace
from nokv.control.schedulers.common import (
    COPIES_MAX,
    accepts_replicas,
    evens_bytes,
    has_room,
    is_settled,
    may_change_stores,
    pending_copies,
)
from nokv.control.schedulers.merges import merging_soon
from nokv.control.schedulers.worker_loads import WorkerLoads
from nokv.control.work import Work, ranked, select
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.placement.scheduling import OperationKind


def balance_replicas(view: ClusterView, settings: ScheduleSection) -> Work[list[OperationPlan]]:
    """Move replicas from stores with more data to stores with less."""
    plans: list[OperationPlan] = []
    held = yield from view.replica_bytes()
    weights = {id_: score for id_, score in held.items() if accepts_replicas(view.stores[id_])}
    full = {id_ for id_, store in view.stores.items() if view.is_too_small(id_) and not store.leaving}
    weights |= {id_: UNLIMITED_BYTES + held[id_] for id_ in full}
    if len(weights) < 2 or not evens_bytes(REPLICA_BYTES, max(weights.values()), min(weights.values())):
        return []  # the usual case, checked before visiting thousands of regions
    room = COPIES_MAX // 2 - pending_copies(view)
    if room <= 0:
        return []
    staying = set[RegionId]() if any(held[id_] for id_ in full) else (yield from merging_soon(view, settings))
    loads = WorkerLoads(view, settings)
    stores = dict(view.stores)

    def movable(source: StoreId) -> Work[Iterator[RegionView]]:
        # A full store may not have applied recent splits, so its own list of regions can be incomplete.
        region_ids = view.regions if source in full else view.stores[source].loads
        regions = yield from select(
            filter(None, map(view.regions.get, region_ids)),
            lambda one: one.id not in staying and source in one.voters and is_settled(one, view),
        )
        regions = yield from select(regions, lambda one: may_change_stores(one, view, settings))
        return (yield from ranked(regions, lambda one: (one.leader == source, -replica_weight(one), one.id)))

    while len(plans) < room and (move := (yield from _best(movable, weights, stores, loads))):
        region, source, target = move
        why = _reason(stores[source], stores[target], weights)
        steps = (AddLearner(target), Replace(target, source))
        plans.append(OperationPlan(OperationKind.REPLACE_PEER, region.id, steps, "balance-replicas", why))
        weights[source] -= stores[source].weigh(replica_weight(region))
        weights[target] += stores[target].weigh(replica_weight(region))
        stores[target] = after_copy(stores[target], region)
        staying.add(region.id)
    return plans


def _reason(source: StoreView, target: StoreView, weights: Mapping[StoreId, int]) -> str:
    if source.disk_full:
        return f"the disk of store {source.id} is full"
    if source.byte_weight > 1 or target.byte_weight > 1:
        return f"store {source.id} uses a larger share of its disk than store {target.id}"
    return f"store {source.id} holds {weights[source.id] >> 20} MiB, store {target.id} {weights[target.id] >> 20}"


def _best(
    movable: Callable[[StoreId], Work[Iterator[RegionView]]],
    weights: dict[StoreId, int],
    stores: Mapping[StoreId, StoreView],
    loads: WorkerLoads,
) -> Work[tuple[RegionView, StoreId, StoreId] | None]:
    """The largest replica that can move from the fullest store, as (region, from, to). Followers move before
    leaders."""
    emptiest = sorted(weights, key=lambda store_id: (weights[store_id], store_id))
    for source in reversed(emptiest):
        if not evens_bytes(REPLICA_BYTES, weights[source], weights[emptiest[0]]):
            break
        # Cache the allowed targets for each set of voters. The cache matters if no replica may leave the source's zone,
        # because the loop then visits all regions of the source.
        allowed: dict[frozenset[StoreId], list[StoreId]] = {}
        for region in (yield from movable(source)):
            yield
            voters = frozenset(region.voters)
            if voters not in allowed:
                allowed[voters] = [
                    id_ for id_ in emptiest if id_ not in voters and loads.spread.allows(voters, source, id_)
                ]
            others = (store_id for store_id in allowed[voters] if store_id not in region.stores)
            with_room = (id_ for id_ in others if not stores[id_].disk_full and has_room(stores[id_], region))
            target = next((id_ for id_ in with_room if _evens(region, stores[source], stores[id_], weights)), None)
            if target is not None and (stores[source].disk_full or not loads.disturbs_store(region, source, target)):
                return region, source, target
    return None


def _evens(region: RegionView, source: StoreView, target: StoreView, weights: Mapping[StoreId, int]) -> bool:
    size_bytes = replica_weight(region)
    mean_weight = (source.weigh(size_bytes) + target.weigh(size_bytes)) // 2
    return evens_bytes(mean_weight, weights[source.id], weights[target.id])
