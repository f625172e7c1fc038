"""Regions get missing replicas without a measurement, and each missing replica has a reason."""

import pytest
from msgspec.structs import replace

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView
from nokv.control.execution.operations import Operation
from nokv.control.schedulers import SCHEDULERS
from nokv.control.schedulers.missing_replicas import explain_missing_replicas
from nokv.control.work import finish
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.placement.scheduling import MissingReplicas
from tests.server.control.model import Model

SETTINGS = ScheduleSection()
ONE = RegionId(1)
GONE_MS = 1_900_000


def cluster(stores: int, replicas: int, **region_fields: object) -> ClusterView:
    """A cluster with one region whose size is unknown."""
    view = Model(1, stores=stores, regions=1, replicas=replicas).view()
    return view.with_changed_region(replace(view.regions[ONE], load=None, **region_fields))


def with_store(view: ClusterView, store_id: StoreId, **fields: object) -> ClusterView:
    return ClusterView({**view.stores, store_id: replace(view.stores[store_id], **fields)}, view.regions)


def without_a_follower(view: ClusterView) -> ClusterView:
    region = view.regions[ONE]
    return with_store(view, next(id_ for id_ in region.voters if id_ != region.leader), age_ms=GONE_MS)


def explain(view: ClusterView, *pending: Operation, on: bool = True) -> tuple[MissingReplicas, ...]:
    return finish(explain_missing_replicas(view, SETTINGS, dict.fromkeys(SCHEDULERS, on), pending))


def test_replicas_are_added_and_replaced_before_the_size_is_known() -> None:
    assert finish(SCHEDULERS["add-replicas"].plan(cluster(3, 1), SETTINGS))
    assert finish(SCHEDULERS["repair"].plan(without_a_follower(cluster(4, 3)), SETTINGS))


@pytest.mark.parametrize(("stores", "replicas"), [(1, 1), (2, 1), (3, 3), (5, 3)])
def test_a_region_with_all_possible_replicas_needs_no_reason(stores: int, replicas: int) -> None:
    assert explain(cluster(stores, replicas)) == ()


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"seen": False}, "sends no heartbeats"),
        ({"age_ms": GONE_MS}, "sends no heartbeats"),
        ({"disk_full": True}, "has a full disk"),
        ({"copy_timeout_age_ms": 0}, "has failed to create a replica"),
        ({"free_bytes": 1 << 20}, "has less free space"),
    ],
)
def test_a_store_that_accepts_no_replica_is_named(fields: dict[str, object], reason: str) -> None:
    view = cluster(3, 2)
    store_id = next(id_ for id_ in view.stores if id_ not in view.regions[ONE].stores)
    (missing,) = explain(with_store(view, store_id, **fields))
    assert missing.describe().startswith(f"region 1: store {store_id} {reason}")
    assert missing.remedy


@pytest.mark.parametrize(
    ("view", "on", "reason", "needs_help"),
    [
        (cluster(3, 1), False, "the scheduler add-replicas is off", True),
        (without_a_follower(cluster(4, 3)), False, "the scheduler repair is off", True),
        (without_a_follower(cluster(3, 3)), True, "no further store can take a replica", True),
        (cluster(3, 1, age_ms=60_000), True, "no leader has reported", True),
        (cluster(3, 1, members_age_ms=0), True, "30 s after the last change", False),
        (cluster(3, 1), True, "other regions come first", False),
    ],
)
def test_the_rule_that_holds_a_region_back_is_named(view: ClusterView, on: bool, reason: str, needs_help: bool) -> None:
    (missing,) = explain(view, on=on)
    assert reason in missing.reason
    assert bool(missing.remedy) is needs_help


def test_a_pending_operation_says_what_it_waits_for() -> None:
    view = cluster(3, 1)
    (plan,) = finish(SCHEDULERS["add-replicas"].plan(view, SETTINGS))
    (missing,) = explain(view, Operation(1, plan, 0))
    assert "add a replica on store" in missing.reason and missing.reason.endswith("a free slot")


def test_regions_with_the_same_reason_are_listed_together() -> None:
    (missing,) = explain(Model(1, stores=3, regions=20, replicas=1).view(), on=False)
    assert missing.describe() == "regions 1, 2, 3, 4, 5, 6, 7, 8 and 12 more: the scheduler add-replicas is off"
