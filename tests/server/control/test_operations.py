"""The queue of scheduler operations: its limits, repeated requests, and how operations end."""

from itertools import pairwise

import msgspec
import pytest

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView
from nokv.control.execution.operations import (
    CATCH_UP_MS,
    HISTORY_MAX,
    REPORT_TIMEOUT_MS,
    STEP_RETRY_MS,
    TIMEOUT_MS,
    Operation,
    OperationPlan,
    OperationQueue,
)
from nokv.control.execution.steps import (
    AddLearner,
    MergeInto,
    MoveToWorker,
    RemovePeer,
    Replace,
    SplitAt,
    TransferLeader,
)
from nokv.control.schedulers.common import LEARNER_COPIES_MS, may_split
from nokv.control.schedulers.leader_balance import limit_leaders
from nokv.control.schedulers.repair import urgent_repairs
from nokv.control.work import finish
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.placement.repairs import RepairNeeds
from nokv.proto.placement.scheduling import OperationKind, OperationState, RegionLoad
from nokv.region.split import with_fixed_start
from tests.server.control.model import Model, key_at


def transfer(region_id: int, to_store: int) -> OperationPlan:
    step = TransferLeader(StoreId(to_store))
    return OperationPlan(OperationKind.TRANSFER_LEADER, RegionId(region_id), (step,), "test", "for a test")


def model(regions: int = 6) -> Model:
    made = Model(1, stores=3, regions=regions, replicas=3)
    made.leaders = dict.fromkeys(made.regions, StoreId(1))
    return made


def queue(**settings: int) -> OperationQueue:
    return OperationQueue(**{"queue_max": 8, "burst": 4, "cooldown_ms": 5000, **settings})


def state_of(operations: OperationQueue, id_: int, now_ms: int = 0) -> OperationState:
    return next(one.state for one in operations.statuses(now_ms, history=HISTORY_MAX) if one.id == id_)


def test_a_region_has_at_most_one_pending_operation_of_a_kind() -> None:
    operations = queue()
    assert operations.offer(transfer(1, 2), 0)
    assert operations.offer(transfer(1, 3), 0) is None
    split = OperationPlan(OperationKind.SPLIT, RegionId(1), (SplitAt((key_at(0.01),)),), "test", "")
    assert operations.offer(split, 0), "a region can have operations of different kinds at the same time"
    assert operations.queue_status(0).doubled == 1


@pytest.mark.parametrize(("source", "target"), [(1, 2), (2, 1)])
def test_a_merge_is_cancelled_when_its_boundary_becomes_fixed(source: int, target: int) -> None:
    operations, cluster = queue(), model()
    plan = OperationPlan(OperationKind.MERGE, RegionId(source), (MergeInto(RegionId(target)),), "test", "")
    operation = operations.offer(plan, 0)
    assert operation is not None and operations.tick(cluster.view(), 0)
    cluster.regions[RegionId(2)] = with_fixed_start(cluster.regions[RegionId(2)])
    assert operations.tick(cluster.view(), STEP_RETRY_MS) == []
    assert operation.state is OperationState.CANCELLED and "is fixed" in operation.waiting


@pytest.mark.parametrize(
    ("store", "is_cancelled"),
    [
        ({"leaving": True, "disk_full": True}, True),
        ({"leaving": True, "age_ms": REPORT_TIMEOUT_MS}, True),
        ({"leaving": True}, False),
        ({"disk_full": True}, False),
    ],
)
def test_a_merge_does_not_hold_up_a_leaving_store_that_cannot_take_part(store: dict, is_cancelled: bool) -> None:
    operations, cluster = queue(), model()
    plan = OperationPlan(OperationKind.MERGE, RegionId(1), (MergeInto(RegionId(2)),), "test", "")
    operation = operations.offer(plan, 0)
    assert operation is not None and operations.tick(cluster.view(), 0)

    cluster.stores[StoreId(3)] = msgspec.structs.replace(cluster.stores[StoreId(3)], **store)
    operations.tick(cluster.view(), STEP_RETRY_MS)

    assert (operation.state is OperationState.CANCELLED) == is_cancelled


def test_a_full_queue_drops_and_counts_further_plans() -> None:
    operations = queue(queue_max=2)
    assert [operations.offer(transfer(region, 2), 0) is not None for region in (1, 2, 3, 4)] == [
        True,
        True,
        False,
        False,
    ]
    assert operations.queue_status(0).dropped == 2


def test_a_tick_starts_at_most_a_burst_of_operations() -> None:
    operations, cluster = queue(burst=2), model()
    for region in (1, 2, 3, 4, 5):
        operations.offer(transfer(region, 2), 0)
    view = cluster.view()
    begun = [{request.region_id for _, request in operations.tick(view, now_ms)} for now_ms in (0, 100, 200, 300)]
    assert begun == [{1, 2}, {3, 4}, {5}, set()]


def test_two_operations_of_one_kind_on_a_region_are_a_cooldown_apart() -> None:
    operations, cluster = queue(burst=1, cooldown_ms=80), model()
    applied = []
    for now_ms in range(0, 400, 10):
        operations.offer(transfer(1, 3 - (cluster.leaders[RegionId(1)] == 3)), now_ms)
        for _operation, request in operations.tick(cluster.view(), now_ms):
            applied.append(now_ms)
            cluster.do(request)
    assert len(applied) >= 3
    assert min(b - a for a, b in pairwise(applied)) >= 80


def test_without_a_queue_operations_start_at_once_or_are_dropped() -> None:
    operations, cluster = queue(queue_max=0, burst=1), model()
    for region in (1, 2, 3):
        assert operations.offer(transfer(region, 2), 0) is not None
    assert operations.queue_status(0).running == 3
    assert len(operations.tick(cluster.view(), 0)) == 3
    for _ in (1, 2, 3):
        cluster.leaders[RegionId(1)] = StoreId(2)
    operations.tick(cluster.view(), 100)
    assert operations.offer(transfer(1, 3), 200) is None, (
        "a transfer during the cooldown must be dropped, because there is no queue"
    )
    assert operations.queue_status(200).dropped == 1


def test_observers_are_called_when_an_operation_ends() -> None:
    operations, cluster = queue(), model()
    ended: list[Operation] = []
    operations.observers.append(ended.append)
    operations.offer(transfer(1, 2), 0)
    for _operation, request in operations.tick(cluster.view(), 0):
        cluster.do(request)
    assert ended == [], "observers must not be called before the operation has ended"
    operations.tick(cluster.view(), 100)
    assert [(one.id, one.state) for one in ended] == [(1, OperationState.DONE)]


def test_a_request_is_repeated_until_its_effect_is_visible() -> None:
    operations, cluster = queue(), model()
    operations.offer(transfer(1, 2), 0)
    view = cluster.view()
    requested = [now_ms for now_ms in range(0, 5000, 100) if operations.tick(view, now_ms)]
    assert requested == [0, STEP_RETRY_MS, 2 * STEP_RETRY_MS]


def test_an_operation_times_out_and_keeps_the_last_reason() -> None:
    operations, cluster = queue(), model()
    operations.offer(transfer(1, 2), 0)
    operations.tick(cluster.view(), 0)
    operations.step_refused(1, "the store is busy", 10, final=False)
    operations.tick(cluster.view(), TIMEOUT_MS[OperationKind.TRANSFER_LEADER])
    status = operations.statuses(20_000, history=1)[0]
    assert (status.state, status.waiting) == (OperationState.TIMED_OUT, "the store is busy")
    assert status.ended_ms == TIMEOUT_MS[OperationKind.TRANSFER_LEADER]


def copying() -> tuple[OperationQueue, Model, StoreId]:
    """An operation that replaces the only replica of a region. Returns the store that has the new learner."""
    operations, cluster = queue(), Model(1, stores=2, regions=1, replicas=1)
    (old,) = (peer.store_id for peer in cluster.regions[RegionId(1)].peers)
    new = StoreId(3 - old)
    steps = (AddLearner(new), Replace(new, old))
    operations.offer(OperationPlan(OperationKind.REPLACE_PEER, RegionId(1), steps, "test", ""), 0)
    for _operation, request in operations.tick(cluster.view(), 0):
        cluster.do(request)
    return operations, cluster, new


def test_a_copy_may_take_long_while_its_store_reports_the_replica() -> None:
    operations, cluster, new = copying()
    for now_ms in range(0, 3 * REPORT_TIMEOUT_MS, 1000):
        operations.tick(cluster.view(), now_ms)
    assert state_of(operations, 1) is OperationState.RUNNING
    cluster.stores[new] = msgspec.structs.replace(cluster.stores[new], age_ms=REPORT_TIMEOUT_MS)
    operations.tick(cluster.view(), now_ms + REPORT_TIMEOUT_MS)
    assert state_of(operations, 1) is OperationState.TIMED_OUT


def test_a_final_refusal_cancels_the_operation() -> None:
    """After the cancellation, the region can get the next operation of this kind."""
    operations, cluster = queue(), model()
    operations.offer(transfer(1, 2), 0)
    operations.tick(cluster.view(), 0)
    operations.step_refused(1, "no such replica", 10, final=True)
    assert state_of(operations, 1) is OperationState.CANCELLED
    operations.step_refused(1, "late", 20, final=True)
    operations.step_accepted(1, "late")
    assert operations.offer(transfer(1, 3), 30) is not None
    assert operations.tick(cluster.view(), 10 + 5000), "the new operation starts after the cooldown"


@pytest.mark.parametrize("change", ["gone", "moved"])
def test_an_operation_that_has_become_impossible_is_cancelled(change: str) -> None:
    operations, cluster = queue(), model()
    operations.offer(transfer(1, 2), 0)
    operations.tick(cluster.view(), 0)
    view = cluster.view()
    if change == "gone":
        view = ClusterView(view.stores, {id_: one for id_, one in view.regions.items() if id_ != 1})
    else:
        view = view.with_replica_moved(RegionId(1), gone=StoreId(2), new=StoreId(0))
    operations.tick(view, 100)
    assert state_of(operations, 1) is OperationState.CANCELLED
    assert operations.queue_status(100).cancelled == 1


def test_a_replica_is_not_promoted_on_a_store_that_has_begun_to_leave() -> None:
    """A store that is leaving may end as soon as it has no voter."""
    operations, cluster, new = copying()
    cluster.stores[new] = msgspec.structs.replace(cluster.stores[new], leaving=True)
    assert operations.tick(cluster.view(), 100) == []
    assert state_of(operations, 1) is OperationState.CANCELLED


def test_steps_that_are_already_complete_are_skipped() -> None:
    operations, cluster = queue(), model()
    steps = (TransferLeader(StoreId(1)), TransferLeader(StoreId(2)))
    operations.offer(OperationPlan(OperationKind.TRANSFER_LEADER, RegionId(1), steps, "test", ""), 0)
    ((operation, request),) = operations.tick(cluster.view(), 0)
    assert operation.step_index == 1
    cluster.do(request)
    operations.tick(cluster.view(), 100)
    assert state_of(operations, 1) is OperationState.DONE


def test_an_operation_waits_while_its_region_has_no_leader() -> None:
    operations, cluster = queue(), model()
    operations.offer(transfer(1, 2), 0)
    cluster.leaders[RegionId(1)] = StoreId(0)
    assert operations.tick(cluster.view(), 0) == []
    assert "lead" in operations.statuses(0, history=0)[0].waiting
    cluster.leaders[RegionId(1)] = StoreId(3)
    ((_, request),) = operations.tick(cluster.view(), 100)
    assert request.store_id == 3


def test_schedulers_see_pending_operations_as_done() -> None:
    operations, cluster = queue(), model()
    settings = ScheduleSection(max_leaders=2)
    for plan in finish(limit_leaders(cluster.view(), settings)):
        operations.offer(plan, 0)
    expected = finish(operations.expected_view(cluster.view()))
    assert dict(expected.leader_counts) == {1: 2, 2: 2, 3: 2}
    assert finish(limit_leaders(expected, settings)) == []


def test_cancelling_an_operation_does_not_affect_others() -> None:
    operations = queue()
    operations.offer(transfer(1, 2), 0)
    operations.offer(transfer(2, 2), 0)
    operations.cancel([1], "switched off", 10)
    assert [one.id for one in operations.pending()] == [2]
    assert operations.statuses(10, history=9)[-1].waiting == "switched off"


def test_the_history_is_limited_and_begins_with_the_newest() -> None:
    operations, cluster = queue(cooldown_ms=0), model()
    for number in range(HISTORY_MAX + 10):
        operations.offer(transfer(1, 1), number)
        operations.tick(cluster.view(), number)
    ids = [one.id for one in operations.statuses(1000, history=1000)]
    assert ids == sorted(ids, reverse=True)
    assert len(ids) == HISTORY_MAX


def test_the_status_of_an_operation_can_be_encoded() -> None:
    operations = queue()
    operations.offer(transfer(1, 2), 5)
    status = operations.statuses(15, history=0)[0]
    again = msgspec.msgpack.decode(msgspec.msgpack.encode(status), type=type(status))
    assert again == status
    assert (again.plan, again.age_ms) == (("transfer the leader to store 2",), 10)


def with_copied(view: ClusterView, copied_bytes: int) -> ClusterView:
    """The view in which the leader of the only region reports a copy that began some minutes ago."""
    (region,) = view.regions.values()
    store = view.stores[region.leader]
    load = msgspec.structs.replace(store.loads[region.id], copied_bytes=copied_bytes)
    stores = {**view.stores, store.id: msgspec.structs.replace(store, loads={region.id: load})}
    region = msgspec.structs.replace(region, load=load, members_age_ms=2 * LEARNER_COPIES_MS, abandoned=())
    return ClusterView(stores, {region.id: region})


@pytest.mark.parametrize("kind", [OperationKind.REPLACE_PEER, OperationKind.MOVE_WORKER])
def test_a_copy_times_out_only_if_it_gets_no_further(kind: OperationKind) -> None:
    operations, cluster, new = copying()
    if kind is OperationKind.MOVE_WORKER:
        operations = queue()
        operations.offer(OperationPlan(kind, RegionId(1), (MoveToWorker(StoreId(3 - new), WorkerId(9)),), "", ""), 0)
    for minute in range(100):
        operations.tick(with_copied(cluster.view(), minute), minute * 60_000)
    assert state_of(operations, 1) is OperationState.RUNNING
    for minute in range(100, 131):  # the copy begins again and again
        operations.tick(with_copied(cluster.view(), minute % 5), minute * 60_000)
    assert state_of(operations, 1) is OperationState.TIMED_OUT


@pytest.mark.parametrize("copied_bytes", [0, 1 << 30])
def test_a_region_is_not_split_while_its_learner_gets_a_snapshot(copied_bytes: int) -> None:
    _operations, cluster, _new = copying()
    view = with_copied(cluster.view(), copied_bytes)
    assert may_split(view.regions[RegionId(1)], view) == (not copied_bytes)


def urgent_removal(region_id: int) -> OperationPlan:
    steps = (RemovePeer(StoreId(3)),)
    return OperationPlan(OperationKind.REMOVE_PEER, RegionId(region_id), steps, "repair", "", is_urgent=True)


def test_urgent_operations_begin_first_unless_they_have_failed_before() -> None:
    operations = queue(burst=1)
    failed = operations.offer(urgent_removal(2), 0)
    assert failed is not None
    operations.cancel([failed.id], "refused", 0)
    for plan in (transfer(1, 2), urgent_removal(2), urgent_removal(3), urgent_removal(4)):
        operations.offer(plan, 0)

    begun = [one.plan.region_id for now_ms in range(4) for one, _ in operations.tick(model().view(), now_ms)]

    assert begun == [3, 4, 1, 2]


def test_a_repair_displaces_a_queued_split_but_no_running_operation_and_no_merge() -> None:
    operations = queue()
    cluster = model(regions=3)
    damaged = StoreId(3)
    given_up = {one.id: peer.id for one in cluster.regions.values() if (peer := one.peer_on(damaged))}
    split = OperationPlan(OperationKind.SPLIT, RegionId(1), (SplitAt((key_at(0.01),)),), "test", "")
    merge = OperationPlan(OperationKind.MERGE, RegionId(3), (MergeInto(RegionId(2)),), "test", "")
    operations.offer(transfer(2, 2), 0)
    operations.tick(cluster.view(), 0)
    operations.offer(split, 0)
    operations.offer(merge, 0)
    cluster.stores[damaged] = msgspec.structs.replace(cluster.stores[damaged], repairs=RepairNeeds(given_up=given_up))

    (removal,) = finish(urgent_repairs(cluster.view(), ScheduleSection(), operations))
    operations.offer(removal, 0)

    assert (removal.region_id, removal.kind) == (1, OperationKind.REMOVE_PEER)
    assert [one.plan for one in operations.pending()] == [transfer(2, 2), merge, removal]


@pytest.mark.parametrize(("behind_ms", "requests"), [(60_000, 1), (CATCH_UP_MS + 20_000, 0)])
def test_a_move_gives_its_new_replica_time_to_apply_the_log(behind_ms: int, requests: int) -> None:
    caught_up = model().view()
    load = RegionLoad(RegionId(1), WorkerId(0))
    target = msgspec.structs.replace(caught_up.stores[StoreId(2)], loads={load.region_id: load})
    caught_up = msgspec.structs.replace(caught_up, stores={**caught_up.stores, target.id: target})
    target = msgspec.structs.replace(target, behind=frozenset({load.worker_id}))
    behind = msgspec.structs.replace(caught_up, stores={**caught_up.stores, target.id: target})
    operations = queue()
    steps = (AddLearner(target.id), TransferLeader(target.id))
    operations.offer(OperationPlan(OperationKind.REPLACE_PEER, load.region_id, steps, "test", ""), 0)

    early = [now_ms for now_ms in range(0, behind_ms, 1000) if operations.tick(behind, now_ms)]

    assert all(now_ms >= CATCH_UP_MS for now_ms in early)
    assert len(operations.tick(caught_up, behind_ms)) == requests
