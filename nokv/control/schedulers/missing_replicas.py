"""Explains why regions lack replicas, for `nokv-node status` and `nokv-node ctl operations`.

A scheduler that can do nothing returns no plan and gives no reason. This module applies the rules of `add-replicas` and
`repair` to each region that lacks a replica, and names the first rule that prevents a new replica.

- A region lacks replicas if it has fewer voters than the stores allow, or a voter on a store that is gone.
- Every such region gets exactly one reason. Regions with the same reason are listed together.
"""

from collections.abc import Iterable, Mapping, Set
from typing import Final, NamedTuple

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, StoreView
from nokv.control.execution.operations import Operation
from nokv.control.execution.steps import describe
from nokv.control.schedulers.common import (
    COPIES_MAX,
    can_change,
    had_copy_timeout,
    has_room,
    is_fresh,
    is_gone,
    spread_of,
    voters_wanted,
)
from nokv.control.schedulers.repair import possible_stores
from nokv.control.schedulers.replica_count import COOLDOWNS, has_just_changed, next_voters
from nokv.control.work import Work
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.placement.scheduling import MissingReplicas

LISTED_MAX: Final = 8
"""Number of regions that are listed for each reason. Further regions are only counted."""


class _Reason(NamedTuple):
    """Why a region lacks replicas. `remedy` says what an administrator must do, and is "" if the cluster needs no
    help."""

    text: str
    remedy: str = ""


def explain_missing_replicas(
    view: ClusterView, settings: ScheduleSection, enabled: Mapping[str, bool], pending: Iterable[Operation]
) -> Work[tuple[MissingReplicas, ...]]:
    """The reasons for all missing replicas, first those that need an administrator.

    Args:
        view: the cluster as it is, without the effects of pending operations.
        enabled: whether each scheduler is on.
    """
    wanted = voters_wanted(sum(not store.leaving for store in view.stores.values()), settings.replicas)
    gone = {store.id for store in view.stores.values() if is_gone(store, settings)}
    operations = {operation.plan.region_id: operation for operation in pending}
    found: dict[_Reason, list[RegionId]] = {}
    for region in view.regions.values():
        yield
        voters = region.voters
        if len(voters) < wanted or not gone.isdisjoint(voters):
            operation = operations.get(region.id)
            reason = _progress(operation) if operation else _obstacle(region, view, settings, enabled, gone)
            found.setdefault(reason, []).append(region.id)
    return tuple(
        MissingReplicas(len(region_ids), tuple(region_ids[:LISTED_MAX]), reason.text, reason.remedy)
        for reason, region_ids in sorted(found.items(), key=lambda item: not item[0].remedy)
    )


def _progress(operation: Operation) -> _Reason:
    step = describe(operation.plan.steps[operation.step_index])
    return _Reason(f"the step to {step} waits for: {operation.waiting or 'its start'}")


def _obstacle(
    region: RegionView, view: ClusterView, settings: ScheduleSection, enabled: Mapping[str, bool], gone: Set[StoreId]
) -> _Reason:
    """Why no operation gives a region its replicas."""
    stores = view.stores
    vacated = [id_ for id_ in region.stores if id_ in gone or id_ not in stores or stores[id_].leaving]
    scheduler = "repair" if vacated else "add-replicas"
    if not enabled[scheduler]:
        return _Reason(f"the scheduler {scheduler} is off", f"nokv-node ctl schedulers on {scheduler}")
    if vacated and region.differs:
        return _Reason("the replicas differ, so each is kept", "resolve the difference that nokv-node status names")
    if not can_change(region, view):
        return _Reason("no leader has reported lately", "start the nodes that are down")
    if region.description.joint:
        return _Reason("a change of members is not complete")
    if vacated:
        has_learner = len(region.voters) < len(region.stores)
        has_target = has_learner or bool(possible_stores(region, dict.fromkeys(gone, "is gone"), stores))
    else:
        has_target = bool(
            next_voters(region, stores, dict.fromkeys(stores, 0), settings.replicas, spread_of(view, settings))
        )
    if not has_target:
        return _lack_of_stores(region, stores, vacated)
    if not vacated and has_just_changed(region, settings):
        return _Reason(f"replicas are added {COOLDOWNS * settings.cooldown_ms / 1000:g} s after the last change")
    return _Reason(f"other regions come first: at most {COPIES_MAX} replicas are created at a time")


def _lack_of_stores(region: RegionView, stores: Mapping[StoreId, StoreView], vacated: list[StoreId]) -> _Reason:
    others = [store for store in stores.values() if store.id not in region.voters]
    refusals = [f"store {store.id} {why}" for store in others if (why := _refusal(store, region))]
    if refusals:
        return _Reason(" and ".join(refusals), "repair these nodes or free disk space there, or add a node with --join")
    lost = f"store {vacated[0]} is gone or leaving, and " if vacated else ""
    return _Reason(f"{lost}no further store can take a replica", "add a node with --join")


def _refusal(store: StoreView, region: RegionView) -> str:
    """Why a store accepts no replica of a region, or "" if it does."""
    checks = (
        (store.leaving, "is leaving"),
        (not store.seen or not is_fresh(store), "sends no heartbeats"),
        (bool(store.repairs.damaged_workers), "has damaged files"),
        (store.disk_full, "has a full disk"),
        (had_copy_timeout(store), "has failed to create a replica in time within the last hour"),
        (region.size_bytes > store.allowed_bytes, "has repeatedly filled its disk with this much data"),
        (not has_room(store, region), f"has less free space than twice the region plus {store.kept_bytes >> 20:,} MiB"),
    )
    return next((why for applies, why in checks if applies), "")
