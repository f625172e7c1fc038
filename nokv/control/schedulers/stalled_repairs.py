"""Finds the stores that want their votes back after a repair, but whose regions cannot get a further voter. A rolling
restart waits for all other repairs (nokv.status.health).

The result is a moment old when `wait-ready` reads it. So it ignores the obstacles that can end by themselves, such as a
silent node or a region of unknown size. Otherwise `wait-ready` could succeed just when the repair continues.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, StoreView
from nokv.control.schedulers.common import spread_of
from nokv.control.schedulers.repair import returning_stores
from nokv.control.schedulers.replica_count import next_voters
from nokv.control.work import Work
from nokv.proto.ids import StoreId


def stalled_repairs(
    view: ClusterView, settings: ScheduleSection, enabled: Mapping[str, bool]
) -> Work[tuple[StoreId, ...]]:
    """The stores none of whose wanted regions can get a voter. `enabled` says whether each scheduler is on."""
    asking = [store for store in view.stores.values() if store.repairs.wanted]
    if not asking:
        return ()
    stores = {id_: _at_best(store) for id_, store in view.stores.items()}
    spread = spread_of(view, settings)
    weights = dict.fromkeys(stores, 0)

    def can_get_voter(region: RegionView) -> bool:
        region = replace(region, expected_bytes=max(region.expected_bytes, 0))
        if region.description.joint or (enabled["repair"] and returning_stores(region, stores)):
            return True
        is_short = enabled["add-replicas"] and len(region.voters) < settings.replicas
        return is_short and bool(next_voters(region, stores, weights, settings.replicas, spread))

    stalled = []
    for store in asking:
        for region_id in store.repairs.wanted:
            yield
            region = view.regions.get(region_id)
            # If the region is unknown or has the voter, the view and the store's report differ in age.
            if region is None or store.id in region.voters or can_get_voter(region):
                break
        else:
            stalled.append(store.id)
    return tuple(stalled)


def _at_best(store: StoreView) -> StoreView:
    """The store without the faults for which `wait-ready` waits anyway: silence and a full disk."""
    if store.disk_full:
        store = replace(store, disk_full=False, free_bytes=-1)
    return replace(store, age_ms=0, seen=True)
