"""Adds replicas to regions that have fewer voters than `schedule.replicas`.

A cluster that was founded by one node has one replica of each region. Nodes that join add fault tolerance only when
they get replicas.

- Replicas are only added, never removed.
- The number of voters grows to the next odd number in one operation. Two voters survive no more failures than one, and
  fail more often. So the new replicas first copy the data as learners and then become voters together. A store that
  is down does not count, because it may never return.
- A region whose replicas have just changed is left alone, because an administrator may be working on it.
- An existing learner is promoted first. Such a learner remains when a change of group 0's leader interrupts an
  operation.
- A region whose size is not known yet counts as empty, so that its fault tolerance never waits for a measurement.
- Regions with a replica on a store that is gone or leaving are left to `repair`.
"""

from collections.abc import Mapping
from typing import Final

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, StoreView, after_copy, replica_weight
from nokv.control.execution.operations import OperationPlan
from nokv.control.execution.steps import AddLearner, GiveVotes, Step
from nokv.control.schedulers.common import (
    BATCH,
    COPIES_MAX,
    accepts_replicas,
    can_change,
    has_replica,
    has_room,
    pending_copies,
    spread_of,
    stores_to_vacate,
    voters_wanted,
)
from nokv.control.work import Work, select
from nokv.proto.ids import StoreId
from nokv.proto.placement.scheduling import OperationKind
from nokv.region.spread import Spread

COOLDOWNS: Final = 6
"""A region gets replicas only if its replicas have not changed for this many times `schedule.cooldown_ms`: by
default half a minute."""


def add_replicas(view: ClusterView, settings: ScheduleSection) -> Work[list[OperationPlan]]:
    """Add the missing voters, on the stores that spread the region best and have the least data."""
    if not (regions := (yield from underreplicated_regions(view, settings))):
        return []
    room = COPIES_MAX - pending_copies(view)
    weights = yield from view.replica_bytes()
    stores = dict(view.stores)
    spread = spread_of(view, settings)
    plans: list[OperationPlan] = []
    for region in regions:
        yield
        if len(plans) >= BATCH or room <= 0:
            break
        if not can_change(region, view) or region.description.joint or has_just_changed(region, settings):
            continue
        new = next_voters(region, stores, weights, settings.replicas, spread)
        if not new:
            continue
        added = [store_id for store_id in new if store_id not in region.stores]
        room -= len(new)
        for store_id in added:
            weights[store_id] += stores[store_id].weigh(replica_weight(region))
            stores[store_id] = after_copy(stores[store_id], region)
        steps: list[Step] = [AddLearner(store_id) for store_id in added]
        steps.append(GiveVotes(tuple(new)))
        why = f"{len(region.voters)} of {settings.replicas} replicas"
        plans.append(OperationPlan(OperationKind.ADD_PEER, region.id, tuple(steps), "add-replicas", why))
    return plans


def has_just_changed(region: RegionView, settings: ScheduleSection) -> bool:
    """Whether a region must stay unchanged for longer before it gets replicas."""
    return region.members_age_ms < COOLDOWNS * settings.cooldown_ms


def underreplicated_regions(view: ClusterView, settings: ScheduleSection) -> Work[list[RegionView]]:
    """Regions that have fewer voters than possible, and no replica on a store that is gone or leaving."""
    sound = view.stores.keys() - stores_to_vacate(view, settings).keys()
    goal = voters_wanted(len(sound), settings.replicas)
    return select(view.regions.values(), lambda region: len(region.voters) < goal and sound.issuperset(region.stores))


def next_voters(
    region: RegionView,
    stores: Mapping[StoreId, StoreView],
    weights: Mapping[StoreId, int],
    replicas: int,
    spread: Spread,
) -> list[StoreId]:
    """The stores whose replicas become voters next, so that the number of voters is odd again. Empty if too few
    stores accept a replica."""
    voters = region.voters
    begun = {
        id_
        for id_ in region.stores
        if id_ in stores and has_replica(stores[id_], region.id) and not stores[id_].disk_full
    }
    possible = [id_ for id_, store in stores.items() if id_ not in voters and (accepts_replicas(store) or id_ in begun)]
    possible = [id_ for id_ in possible if id_ in region.stores or has_room(stores[id_], region)]
    possible.sort(key=lambda id_: (weights[id_], id_))
    missing = voters_wanted(len(voters) + len(possible), replicas) - len(voters)
    count = min(missing, 1 + len(voters) % 2)
    learners = spread.choose(voters, [id_ for id_ in possible if id_ in region.stores], count)
    others = [id_ for id_ in possible if id_ not in region.stores]
    return learners + spread.choose([*voters, *learners], others, count - len(learners))
