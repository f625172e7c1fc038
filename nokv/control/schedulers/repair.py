"""Replaces replicas on stores that are gone or leaving, and replicas that their stores have given up.

If one of three replicas is lost, the next failure stops the region, so the replica is replaced without waiting for an
administrator.

- One replica of a region is replaced at a time, and the new one is added first. So a region never has fewer replicas
  than before. The exception is a leaving store when all other stores already have a replica.
- The new replica goes where it spreads the region best. If a whole zone is gone, the replica goes to another zone, and
  `spread-replicas` moves it back when the zone returns.
- A store is gone after `store_gone_s` without a heartbeat, and not earlier: copying replicas that come back is a waste.
- A learner that an interrupted replacement has left behind takes the place of the lost replica. A learner is not
  removed for its age alone, because copying can take hours, and some learners are permanent. But if its store has not
  even begun to copy in time, and another store accepts a replica, the learner is removed.
- A learner that a scheduler has added is removed if its operation was lost and the live stores allow no further voter,
  or if the learner's disk is full or its store is down.
- A replica that its store has given up is removed before its replacement is added. A store gives a replica up if its
  files are damaged or its disk is full. When the store asks for the region again, it gets a learner with a new peer id
  (nokv.manifest.repairs). Neither the removal nor the addition waits for `schedule.cooldown_ms`.
"""

from collections.abc import Mapping, Set
from typing import Final

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, StoreView, after_copy, replica_weight
from nokv.control.execution.operations import OperationPlan, OperationQueue
from nokv.control.execution.steps import AddLearner, GiveVotes, RemovePeer, Replace
from nokv.control.schedulers.common import (
    BATCH,
    COPIES_MAX,
    accepts_replicas,
    can_change,
    had_copy_timeout,
    has_replica,
    has_room,
    is_fresh,
    pending_copies,
    spread_of,
    stores_to_vacate,
    voters_wanted,
)
from nokv.control.work import Work, select
from nokv.proto.ids import StoreId
from nokv.proto.placement.scheduling import OperationKind
from nokv.proto.region import PeerRole
from nokv.region.membership import is_majority
from nokv.region.spread import Spread

ABANDONED_MS: Final = 10_000
"""If a region with a lost voter and a learner has not changed for this long, `repair` assumes that a change of
group 0's leader has interrupted the replacement of the voter. `repair` may complete the replacement even if an
administrator is doing the same, because a region accepts only one change at a time."""


def repair(view: ClusterView, settings: ScheduleSection) -> Work[list[OperationPlan]]:
    """Replace replicas on stores that are gone or leaving, and complete interrupted replacements."""
    bad = stores_to_vacate(view, settings)
    impaired = yield from impaired_regions(view, bad)
    if not impaired:
        return []
    room = COPIES_MAX - pending_copies(view)
    weights = yield from view.replica_bytes()
    stores = dict(view.stores)
    spread = spread_of(view, settings)
    plans: list[OperationPlan] = []
    for region in impaired:
        yield
        if len(plans) >= BATCH:
            break
        if not can_change(region, view) or region.description.joint:
            continue
        has_learner = len(region.voters) < len(region.stores)
        if given_up := view.given_up(region):
            plan = _removal_plan(region, given_up[0], stores)
        elif len(plans) >= room:
            continue
        elif returning := returning_stores(region, stores):
            plan = _return_plan(region, returning[0], stores)
        elif region.differs:
            continue  # any of the differing replicas may be the only correct one, so none is replaced
        elif has_learner:
            unfit = dict.fromkeys(filter(view.is_too_small, set(region.abandoned) - set(region.voters)), "is full")
            plan = _learner_plan(region, unfit | bad, stores)
            plan = plan or _cleanup_plan(region, bad, stores, settings.replicas)
            plan = plan or _silent_learner_plan(region, stores)
        else:
            plan = _replacement_plan(region, bad, stores, weights, spread)
        if plan is not None:
            plans.append(plan)
    return plans


def urgent_repairs(view: ClusterView, settings: ScheduleSection, queue: OperationQueue) -> Work[list[OperationPlan]]:
    """The urgent plans for regions that `repair` would skip only because they have a displaceable operation."""
    if not any(store.repairs.given_up or store.repairs.wanted for store in view.stores.values()):
        return []
    delayed = {one.plan.region_id for one in queue.pending() if one.is_displaceable}
    if not delayed:
        return []
    expected = yield from queue.expected_view(view, for_urgent=True)
    plans = yield from repair(expected, settings)
    return [plan for plan in plans if plan.is_urgent and plan.region_id in delayed]


def impaired_regions(view: ClusterView, bad: Mapping[StoreId, str]) -> Work[list[RegionView]]:
    """Regions that have a learner, or a replica on a store of `bad`, or a replica that a store has given up or wants
    back. Usually there are none."""
    sound = view.stores.keys() - bad.keys()
    asked = {id_ for store in view.stores.values() for id_ in (*store.repairs.given_up, *store.repairs.wanted)}
    return select(view.regions.values(), lambda region: region.id in asked or not _is_sound(region, sound))


def _removal_plan(region: RegionView, store_id: StoreId, stores: Mapping[StoreId, StoreView]) -> OperationPlan | None:
    """Remove a replica that its store has given up. Returns None unless the other intact replicas are a majority."""
    intact = {id_ for id_, store in stores.items() if id_ != store_id and region.id not in store.repairs.damaged}
    if not is_majority(region.description, intact):
        return None
    steps = (RemovePeer(store_id, on_request=True),)
    why = f"store {store_id} cannot use its replica"
    return OperationPlan(OperationKind.REMOVE_PEER, region.id, steps, "repair", why, is_urgent=True)


def returning_stores(region: RegionView, stores: Mapping[StoreId, StoreView]) -> list[StoreId]:
    """The stores that want their vote in a region back, and can take a replica."""
    asking = [one for one in stores.values() if region.id in one.repairs.wanted and one.id not in region.voters]
    return [one.id for one in asking if accepts_replicas(one) and (one.id in region.stores or has_room(one, region))]


def _return_plan(region: RegionView, store_id: StoreId, stores: dict[StoreId, StoreView]) -> OperationPlan:
    """Give a store a new voter. Updates `stores`."""
    stores[store_id] = after_copy(stores[store_id], region)
    steps = (AddLearner(store_id), GiveVotes((store_id,)))
    why = f"store {store_id} gets its replica again"
    return OperationPlan(OperationKind.ADD_PEER, region.id, steps, "repair", why, is_urgent=True)


def _is_sound(region: RegionView, sound: Set[StoreId]) -> bool:
    return all(peer.role is PeerRole.VOTER and peer.store_id in sound for peer in region.description.peers)


def _replacement_plan(
    region: RegionView,
    bad: dict[StoreId, str],
    stores: dict[StoreId, StoreView],
    weights: dict[StoreId, int],
    spread: Spread,
) -> OperationPlan | None:
    """Plan the replacement of a replica on a bad store. None if there is no such replica, or no store accepts a new
    one. Updates `stores` and `weights`."""
    lost = [store_id for store_id in region.stores if store_id in bad or store_id not in stores]
    if not lost:
        return None
    possible = possible_stores(region, bad, stores)
    gone = min(lost, key=lambda store_id: (bad.get(store_id) == "is leaving", store_id))
    if not possible:
        # If all other stores already have a replica, the one on the leaving store is removed without a replacement:
        # the administrator who decommissioned the store has accepted that. Otherwise wait, because a store without a
        # replica may get space or come back. If all stores without a replica are gone, wait only if the region has more
        # than two voters.
        others = [store for id_, store in stores.items() if id_ not in region.stores and not store.leaving]
        waits = any(store.id not in bad or len(region.voters) > 2 for store in others)
        if not waits and gone in stores and stores[gone].leaving and len(lost) < len(region.voters):
            return OperationPlan(
                OperationKind.REMOVE_PEER, region.id, (RemovePeer(gone),), "repair", f"store {gone} is leaving"
            )
        return None
    staying = [store_id for store_id in region.voters if store_id not in lost]
    (new,) = spread.choose(staying, sorted(possible, key=lambda store_id: (weights[store_id], store_id)), 1)
    weights[new] += stores[new].weigh(replica_weight(region))
    stores[new] = after_copy(stores[new], region)
    steps = (AddLearner(new), Replace(new, gone))
    why = f"store {gone} {bad.get(gone, 'is unknown')}"
    return OperationPlan(OperationKind.REPLACE_PEER, region.id, steps, "repair", why)


def possible_stores(
    region: RegionView, bad: Mapping[StoreId, str], stores: Mapping[StoreId, StoreView]
) -> list[StoreId]:
    """The stores that accept another replica of a region."""
    possible = [id_ for id_, store in stores.items() if accepts_replicas(store) and id_ not in bad]
    return [store_id for store_id in possible if store_id not in region.stores and has_room(stores[store_id], region)]


def _cleanup_plan(
    region: RegionView, bad: Mapping[StoreId, str], stores: Mapping[StoreId, StoreView], replicas: int
) -> OperationPlan | None:
    """Remove a learner that a lost operation has left behind, unless the region can get another voter. The learner
    would keep the region from being split."""
    if not region.abandoned or not bad.keys().isdisjoint(region.voters):
        return None
    live = {id_ for id_, store in stores.items() if is_fresh(store) and id_ not in bad}
    if len(region.voters) < voters_wanted(len(live.union(region.voters)), replicas):
        return None
    learner = min(region.abandoned, key=lambda store_id: store_id in live)
    why = f"the operation that added the learner on store {learner} has ended"
    return OperationPlan(OperationKind.REMOVE_PEER, region.id, (RemovePeer(learner),), "repair", why)


def _silent_learner_plan(region: RegionView, stores: Mapping[StoreId, StoreView]) -> OperationPlan | None:
    """Remove a scheduler's learner on a store that is down, because it keeps the region from being split. Other
    learners are promoted first, which a removal would delay."""
    learners = set(region.stores) - set(region.voters)
    if not region.abandoned or any(id_ in stores and is_fresh(stores[id_]) for id_ in learners):
        return None
    why = f"store {region.abandoned[0]}, which has a learner, sends no heartbeats"
    return OperationPlan(OperationKind.REMOVE_PEER, region.id, (RemovePeer(region.abandoned[0]),), "repair", why)


def _learner_plan(
    region: RegionView, bad: dict[StoreId, str], stores: Mapping[StoreId, StoreView]
) -> OperationPlan | None:
    """Remove a learner that is lost or useless, or let it replace a lost voter."""
    learners = [peer.store_id for peer in region.description.peers if peer.role is PeerRole.LEARNER]
    why_bad = _why_unusable(region, learners, bad, stores)
    dead = [store_id for store_id in learners if store_id in why_bad]
    if dead:
        why = f"store {dead[0]}, which has a learner, {why_bad[dead[0]]}"
        return OperationPlan(OperationKind.REMOVE_PEER, region.id, (RemovePeer(dead[0]),), "repair", why)

    lost = [store_id for store_id in region.voters if store_id in why_bad]
    if not learners or not lost or region.epoch_age_ms < ABANDONED_MS:
        return None

    created = [store_id for store_id in learners if has_replica(stores[store_id], region.id)]
    new = (created or learners)[0]
    if not created and had_copy_timeout(stores[new]) and possible_stores(region, bad, stores):
        why = f"store {new} has not created its learner"
        return OperationPlan(OperationKind.REMOVE_PEER, region.id, (RemovePeer(new),), "repair", why)
    why = f"store {lost[0]} {why_bad[lost[0]]}, and store {new} has a learner"
    return OperationPlan(OperationKind.REPLACE_PEER, region.id, (Replace(new, lost[0]),), "repair", why)


def _why_unusable(
    region: RegionView, learners: list[StoreId], bad: dict[StoreId, str], stores: Mapping[StoreId, StoreView]
) -> dict[StoreId, str]:
    """The stores whose replicas are of no use to a region, each with the reason."""
    why_bad = {store_id: "is unknown" for store_id in region.stores if store_id not in stores} | bad
    if why_bad.keys().isdisjoint(region.voters):
        return why_bad

    # A voter is lost. A learner on a full disk cannot replace it, but a learner on another store can.
    full = [store_id for store_id in learners if store_id in stores and stores[store_id].disk_full]
    return dict.fromkeys(full, "is full") | why_bad
