"""Moves replicas so that all stores hold about the same amount of data.

The fullest disk limits how much a cluster can hold, and a new store is useful only when it has data. A replica moves
only if the difference between the two stores is more than twice its size, with some slack. So the source store still
holds more afterwards, and no replica ever moves back. Learners stay where they are.
"""

from collections.abc import Mapping
from typing import Final

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, StoreView, after_copy, replica_weight
from nokv.control.operations import OperationPlan
from nokv.control.schedulers.common import COPIES_MAX, accepts_replicas, has_room, pending_copies, settled_regions
from nokv.control.steps import AddLearner, Replace
from nokv.proto.ids import StoreId
from nokv.proto.placement.scheduling import OperationKind

SLACK: Final = 20
"""The slack is the data on the source store divided by this number. Slack is needed because sizes are estimates."""


def balance_replicas(view: ClusterView, _settings: ScheduleSection) -> list[OperationPlan]:
    """Move replicas from stores with more data to stores with less."""
    plans: list[OperationPlan] = []
    weights = {id_: score for id_, score in view.replica_bytes.items() if accepts_replicas(view.stores[id_])}
    candidates = list(settled_regions(view))
    room = COPIES_MAX // 2 - pending_copies(view)
    stores = dict(view.stores)
    while len(plans) < room and len(weights) > 1:
        move = _best(candidates, weights, stores)
        if move is None:
            break
        region, source, target = move
        why = f"store {source} holds {weights[source] >> 20} MiB, store {target} {weights[target] >> 20}"
        steps = (AddLearner(target), Replace(target, source))
        plans.append(OperationPlan(OperationKind.REPLACE_PEER, region.id, steps, "balance-replicas", why))
        weights[source] -= replica_weight(region)
        weights[target] += replica_weight(region)
        stores[target] = after_copy(stores[target], region)
        candidates.remove(region)
    return plans


def _best(
    candidates: list[RegionView], weights: dict[StoreId, int], stores: Mapping[StoreId, StoreView]
) -> tuple[RegionView, StoreId, StoreId] | None:
    """The largest replica that can move from the fullest store, as (region, from, to). Followers move before
    leaders."""
    emptiest = sorted(weights, key=lambda store_id: (weights[store_id], store_id))
    for source in reversed(emptiest):
        best: tuple[tuple[bool, int, int], RegionView, StoreId] | None = None
        for region in candidates:
            if source not in region.voters:
                continue
            others = (store_id for store_id in emptiest if store_id not in region.stores)
            target = next((store_id for store_id in others if has_room(stores[store_id], region)), None)
            if target is None:
                continue
            size = replica_weight(region)
            if weights[source] - weights[target] <= 2 * size + weights[source] // SLACK:
                continue
            rank = (region.leader != source, size, -region.id)
            if best is None or rank > best[0]:
                best = rank, region, target
        if best is not None:
            return best[1], source, best[2]
    return None
