"""The schedulers of a manifest: when they run, the requests that they send, and how they handle refusals."""

import itertools
from collections import Counter
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from nokv.config import NodeConfig, ScheduleSection
from nokv.control.execution.operations import REPORT_TIMEOUT_MS, STALL_MS
from nokv.control.replicated.state import ControlState
from nokv.control.schedulers.common import COPIES_MAX
from nokv.control.stores.heartbeats import Heartbeats
from nokv.events.journal import Journal
from nokv.manifest.group_zero.scheduling import SLICE_US, STEP_SHIFT, SchedulerDriver, is_final
from nokv.proto import errors
from nokv.proto.control import PutRegion, RegionRoute, StoreHeartbeat, TransferLeaderRequest
from nokv.proto.formats import NEWEST_FORMAT
from nokv.proto.frame import Kind, encode, encode_body, split
from nokv.proto.ids import ClusterId, Incarnation, PeerId, RegionId, StoreId, Term, WorkerId
from nokv.proto.placement.moves import MoveWorkerReply, MoveWorkerRequest
from nokv.proto.placement.scheduling import (
    OperationKind,
    OperationOutcome,
    OperationsReply,
    OperationsRequest,
    OperationState,
    OperationStep,
    RegionLoad,
    SchedulersReply,
    SchedulersRequest,
    SchedulerStatus,
    decode_outcome,
    decode_step,
)
from nokv.proto.region import PeerRole, Region
from nokv.proto.replication.region_changes import ChangeRefusalReason, PeerChangeKind, decode_change_request
from nokv.proto.stats import NodeStatus, RouterStats, WorkerStats, WorkerStatus
from nokv.proto.stores import StoreRecord
from nokv.region.membership import with_changes, without_joint
from nokv.storage.memory_engine import MemoryEngine
from nokv.workers.base.effects import Effects
from tests.server.control.builders import region, store

OWN = StoreId(2)
OFF = (
    "spread_leaders",
    "balance_replicas",
    "balance_workers",
    "split_by_size",
    "split_by_load",
    "merge_small",
    "spread_replicas",
)


class SchedulingManifest:
    """The manifest of store 2. Store 1 leads all regions, and the limit is two leaders."""

    def __init__(self, count: int = 6, *, stores: tuple[int, ...] = (1, 2, 3), **settings: Any) -> None:
        """`stores`: the stores with a replica, for each region."""
        schedule = ScheduleSection(**{"max_leaders": 2, **dict.fromkeys(OFF, False), **settings})
        config = NodeConfig(schedule=schedule)
        config = msgspec.structs.replace(config, node=msgspec.structs.replace(config.node, store_id=int(OWN)))
        state = ControlState(MemoryEngine())
        self.regions = [
            region(id_, b"%d" % id_ if id_ > 1 else b"", b"%d" % (id_ + 1) if id_ < count else b"", stores=stores)
            for id_ in range(1, count + 1)
        ]
        for one in self.regions:
            state.apply(PutRegion(one))
        self.infos = tuple(store(id_) for id_ in (1, 2, 3))
        self.listed = SimpleNamespace(
            stores=lambda: self.infos,
            store_record=lambda _id: None,
            directory=state.directory,
            records=state.records,
            data_format=NEWEST_FORMAT,
        )
        self.heartbeats = Heartbeats()
        self.replica = SimpleNamespace(
            serves_reads=True, leads=True, term=Term(5), not_leader=lambda: errors.NotLeader(RegionId(0))
        )
        self.moves = SimpleNamespace(
            request_of_scheduler=lambda wanted, *_others: MoveWorkerReply(done=False, worker_id=wanted.worker_id)
        )
        self.stopwatch: Iterator[int] = itertools.repeat(0)
        self.journal = Journal()
        parts: tuple[Any, ...] = config, self.listed, self.replica, self.heartbeats, self.moves
        self.scheduling = SchedulerDriver(*parts, self.journal, lambda: next(self.stopwatch))
        self.directory = state.directory
        self.now_ms = 1_000
        self.lead = dict.fromkeys((one.id for one in self.regions), StoreId(1))
        self.state = state
        self.middle_keys: dict[int, bytes] = {}
        """The measured middle of regions."""
        self.cost_us_per_s = 0.0
        """The measured CPU time of each replica."""
        self.workers: dict[int, tuple[WorkerStatus, ...]] = {}
        self.silent: set[int] = set()
        self.deaf: set[int] = set()
        """Stores that send heartbeats but cannot be reached, so they never create replicas."""

    def tick(self) -> list[tuple[int, int, OperationStep]]:
        """Advance the time by a second. Returns the steps that were sent: (receiver, region in the header, step)."""
        self.now_ms += 1_000
        for info in self.infos:
            if info.id in self.silent:
                continue
            leads = tuple(RegionRoute(one, info.id) for one in self.regions if self.lead[one.id] == info.id)
            workers = self.workers.get(info.id, ())
            node = NodeStatus(ClusterId(7), info.id, "0", 0, 1, 1, workers, RouterStats(), "follower", OWN, 5, 0, 0, 0)
            here = () if info.id in self.deaf else (one.id for one in self.regions if one.peer_on(info.id))
            loads = tuple(
                RegionLoad(
                    id_,
                    WorkerId(0),
                    self.cost_us_per_s,
                    leads=self.lead[id_] == info.id,
                    size_bytes=1000,
                    middle_key=self.middle_keys.get(id_, b""),
                )
                for id_ in here
            )
            learners = self.scheduling.learners.all() if info.id == OWN else ()
            heartbeat = StoreHeartbeat(info, Incarnation(1), leads, node, loads=loads, added_learners=learners)
            self.heartbeats.record(heartbeat, self.now_ms)
        for region_id, leader in self.lead.items():
            self.directory.note_leader(region_id, leader, Term(self.now_ms))
        effects = Effects({})
        self.scheduling.tick(effects, self.now_ms)
        return self._sent(effects)

    def finish_pass(self) -> list[tuple[int, int, OperationStep]]:
        """Run the rest of a pass that has paused. Returns the same as `tick`."""
        effects = Effects({})
        while self.scheduling.is_in_pass:
            self.scheduling.resume(effects)
        return self._sent(effects)

    def _sent(self, effects: Effects) -> list[tuple[int, int, OperationStep]]:
        sent = [(int(to), frame) for to, frames in effects.peers.items() for frame in frames]
        sent += [(int(OWN), frame) for _address, frame in effects.local]
        return [(to, one.region_id, decode_step(one.body)) for to, frame in sent for one in split(frame)]

    def count_looks(self) -> list[int]:
        """Rises with every pass over all regions."""
        looks: list[int] = []

        class Counted:
            def __iter__(_self) -> Iterator[Region]:
                looks.append(self.now_ms)
                return iter(self.directory)

            def __len__(_self) -> int:
                return len(self.directory)

            def __getattr__(_self, name: str) -> Any:
                return getattr(self.directory, name)

        self.listed.directory = Counted()
        return looks

    def carry_out(self, step: OperationStep, region_id: int) -> None:
        """Change the peers of a region, as its leader does. A learner that does not exist is not promoted."""
        wanted = decode_change_request(step.body)
        at = next(at for at, one in enumerate(self.regions) if one.id == region_id)
        if any(
            one.kind is PeerChangeKind.PROMOTE and one.store_id in self.deaf | self.silent for one in wanted.changes
        ):
            refused = errors.ChangeRefused(RegionId(region_id), ChangeRefusalReason.NOT_CAUGHT_UP, "it lacks 9 entries")
            self.receive(step.number, Kind.ERROR, errors.encode_error(refused))
        elif wanted.epoch == self.regions[at].epoch:
            named = [msgspec.structs.replace(one, peer_id=PeerId(self.now_ms)) for one in wanted.changes]
            after = with_changes(self.regions[at], named)
            self.regions[at] = without_joint(after) if after.joint else after
            self.state.apply(PutRegion(self.regions[at]))

    def repair(self, seconds: int) -> list[int]:
        """Advance the time and carry out all steps. Returns the regions that still lack a voter on a healthy store."""
        for _ in range(seconds):
            for _to, region_id, step in self.tick():
                self.carry_out(step, region_id)
        sound = {info.id for info in self.infos} - self.silent - self.deaf
        voters = {one.id: {peer.store_id for peer in one.peers if peer.role is PeerRole.VOTER} for one in self.regions}
        return [id_ for id_, stores in voters.items() if len(stores & sound) < 3]

    def receive(self, number: int, kind: int, body: bytes) -> None:
        frame = encode(Kind.OPERATION_OUTCOME, 0, 0, encode_body(OperationOutcome(number, kind, body)))
        assert self.scheduling.frame(next(split(frame)), Effects({}), self.now_ms)

    def operations(self) -> OperationsReply:
        reply = self.scheduling.answer(OperationsRequest(), self.now_ms)
        assert isinstance(reply, OperationsReply)
        return reply

    def operations_of(self, kind: OperationKind) -> list[OperationState]:
        return [one.state for one in self.operations().operations if one.kind is kind]

    def switches(self) -> tuple[SchedulerStatus, ...]:
        reply = self.scheduling.answer(SchedulersRequest(), self.now_ms)
        assert isinstance(reply, SchedulersReply)
        return reply.schedulers


def test_steps_go_to_region_leaders_and_end_with_their_effect() -> None:
    manifest = SchedulingManifest()
    steps = manifest.tick()
    assert [(to, step.kind, step.store_id) for to, _region, step in steps] == [(1, Kind.TRANSFER_LEADER, OWN)] * 4
    assert len({region_id for _to, region_id, _step in steps}) == 4
    for number, (_to, region_id, _step) in enumerate(steps):
        manifest.lead[RegionId(region_id)] = StoreId(2 + number % 2)
    assert manifest.tick() == []
    done = manifest.operations().operations
    assert {(one.kind, one.state) for one in done} == {(OperationKind.TRANSFER_LEADER, OperationState.DONE)}


def test_a_client_can_ask_for_any_length_of_history() -> None:
    manifest = SchedulingManifest()
    manifest.tick()
    assert isinstance(manifest.scheduling.answer(OperationsRequest(history=1 << 63), manifest.now_ms), OperationsReply)


def test_only_a_leader_that_serves_reads_runs_schedulers() -> None:
    manifest = SchedulingManifest()
    manifest.replica.serves_reads = False
    assert manifest.tick() == []
    assert isinstance(manifest.scheduling.answer(OperationsRequest(), 0), errors.ServerIsBusy)
    manifest.replica.leads = False
    assert isinstance(manifest.scheduling.answer(OperationsRequest(), 0), errors.NotLeader)


def test_a_new_leadership_has_an_empty_queue_and_new_numbers() -> None:
    manifest = SchedulingManifest()
    first = {step.number for _to, _region, step in manifest.tick()}
    manifest.scheduling.answer(SchedulersRequest("limit-leaders", on=False), manifest.now_ms)
    manifest.replica.term = Term(6)
    second = {step.number for _to, _region, step in manifest.tick()}
    assert second, "the switch was the old leader's"
    assert not first & second


def test_a_refusal_is_shown_and_a_final_one_cancels_the_operation() -> None:
    manifest = SchedulingManifest()
    (_, region_id, step), (_, other_id, other), *_ = manifest.tick()
    manifest.receive(step.number, Kind.ERROR, errors.encode_error(errors.ServerIsBusy("a split is under way")))
    final = errors.InvalidArgument("to_store", "no replica there")
    manifest.receive(other.number, Kind.ERROR, errors.encode_error(final))
    shown = {one.region_id: one for one in manifest.operations().operations}
    assert "a split is under way" in shown[RegionId(region_id)].waiting
    assert shown[RegionId(region_id)].state is OperationState.RUNNING
    assert shown[RegionId(other_id)].state is OperationState.CANCELLED


def test_a_split_whose_parts_are_reported_one_after_the_other_is_done() -> None:
    manifest = SchedulingManifest(max_leaders=0, split_by_size=True, split_bytes=100, repair=False)
    manifest.middle_keys[1] = b"1m"
    manifest.tick()
    manifest.state.apply(PutRegion(region(1, b"", b"1m", version=2)))
    manifest.tick()
    assert manifest.operations_of(OperationKind.SPLIT) == [OperationState.RUNNING]
    manifest.state.apply(PutRegion(region(50, b"1m", b"2", version=2)))
    manifest.tick()
    assert manifest.operations_of(OperationKind.SPLIT) == [OperationState.DONE]


def test_outcomes_of_other_steps_and_leaders_are_ignored() -> None:
    manifest = SchedulingManifest()
    (_, _, step), *_ = manifest.tick()
    refusal = errors.encode_error(errors.InvalidArgument("to_store", "no replica there"))
    for number in (step.number + 1, step.number + (1 << STEP_SHIFT) * 1000, 0):
        manifest.receive(number, Kind.ERROR, refusal)
    assert {one.state for one in manifest.operations().operations} == {OperationState.RUNNING}


def test_a_store_that_cannot_be_reached_does_not_delay_repair() -> None:
    """The store has announced a wrong address, for example. It has the least data, so the schedulers would choose it
    again and again."""
    manifest = SchedulingManifest(max_leaders=0, store_gone_s=30.0)
    manifest.infos = tuple(store(id_) for id_ in range(1, 6))
    manifest.silent, manifest.deaf = {3}, {4}
    assert len(manifest.repair(60)) == 3, "stores 4 and 5 have got three regions each"
    assert manifest.repair(REPORT_TIMEOUT_MS // 1000) == []
    assert [one for one in manifest.regions if one.peer_on(StoreId(4))] == []


def test_a_store_that_dies_during_a_copy_is_replaced_soon() -> None:
    """If the schedulers waited until the operation times out, the region would have only two replicas until then."""
    manifest = SchedulingManifest(max_leaders=0, store_gone_s=30.0)
    manifest.infos = tuple(store(id_) for id_ in range(1, 6))
    manifest.silent = {3}
    while not any(one.peer_on(StoreId(4)) for one in manifest.regions):
        manifest.repair(1)
    manifest.silent = {3, 4}
    assert manifest.repair(60) != []
    assert manifest.repair(REPORT_TIMEOUT_MS // 1000) == []


@pytest.mark.slow
def test_the_only_possible_store_may_take_longer_for_a_replica() -> None:
    """The slow store keeps its learner, and gets further replicas as soon as it has created this one."""
    manifest = SchedulingManifest(COPIES_MAX + 1, max_leaders=0, store_gone_s=30.0)
    manifest.infos = tuple(store(id_) for id_ in range(1, 5))
    manifest.silent, manifest.deaf = {3}, {4}
    assert len(manifest.repair(2 * REPORT_TIMEOUT_MS // 1000)) == COPIES_MAX + 1
    assert sum(one.peer_on(StoreId(4)) is not None for one in manifest.regions) == COPIES_MAX
    manifest.deaf = set()
    assert manifest.repair(60) == []


def test_a_store_that_cannot_be_reached_does_not_delay_copies_on_others() -> None:
    """Replicas are added in pairs. The other store of a pair must not count as failed."""
    manifest = SchedulingManifest(4, stores=(1,), max_leaders=0)
    manifest.infos = tuple(store(id_) for id_ in range(1, 5))
    manifest.deaf = {3}
    assert len(manifest.repair(60)) == 3, "store 3 is one of the two in three regions"
    assert manifest.repair(REPORT_TIMEOUT_MS // 1000) == []


def test_a_new_leader_removes_the_learners_of_lost_operations_but_not_those_of_an_administrator() -> None:
    manifest = SchedulingManifest(2, max_leaders=0, balance_replicas=True)
    manifest.infos = tuple(store(id_) for id_ in range(1, 5))
    ((_to, moved, step),) = manifest.tick()
    manifest.carry_out(step, moved)
    manifest.carry_out(step, 3 - moved)  # an administrator adds a learner to the other region
    manifest.tick()
    config = NodeConfig(schedule=ScheduleSection(**dict.fromkeys(OFF, False)))
    manifest.scheduling = SchedulerDriver(
        config, manifest.listed, manifest.replica, manifest.heartbeats, manifest.moves, manifest.journal, lambda: 0
    )
    manifest.scheduling.tick(Effects({}), manifest.now_ms)
    manifest.repair(15)
    assert [one.id for one in manifest.regions if one.peer_on(StoreId(4))] == [3 - moved]
    assert manifest.scheduling.learners.all() == ()


def test_a_store_that_joins_an_idle_cluster_gets_replicas_at_once() -> None:
    manifest = SchedulingManifest(max_leaders=0, balance_replicas=True)
    assert not any(manifest.tick() for _ in range(5))
    manifest.infos, manifest.silent = tuple(store(id_) for id_ in range(1, 5)), {4}
    assert not manifest.tick()
    manifest.silent = set()
    assert manifest.tick()


def test_the_leadership_is_not_given_away_while_that_would_lose_an_operation_or_a_switch() -> None:
    manifest = SchedulingManifest(1, max_leaders=0, spread_leaders=True)
    manifest.tick()
    assert manifest.scheduling.may_hand_over
    manifest.scheduling.answer(SchedulersRequest("repair", on=False), manifest.now_ms)
    assert not manifest.scheduling.may_hand_over
    manifest = SchedulingManifest(6, max_leaders=0, spread_leaders=True)
    assert manifest.tick() and not manifest.scheduling.may_hand_over


def test_schedulers_rarely_run_in_an_idle_cluster() -> None:
    """A pass over thousands of regions delays the oracle, which is in the same process."""
    manifest = SchedulingManifest(9, max_leaders=0, balance_leaders=True, **dict.fromkeys(OFF, True))
    looks = manifest.count_looks()
    for _ in range(60):
        for _to, region_id, step in manifest.tick():
            manifest.lead[RegionId(region_id)] = msgspec.msgpack.decode(step.body, type=TransferLeaderRequest).to_store
    assert Counter(manifest.lead.values()) == {1: 3, 2: 3, 3: 3}
    looks.clear()
    assert not any(manifest.tick() for _ in range(60))
    assert len(looks) <= 2


def test_schedulers_run_every_second_under_load_and_rarely_while_its_peak_fades() -> None:
    manifest = SchedulingManifest(max_leaders=0)
    looks = manifest.count_looks()
    passes = []
    for manifest.cost_us_per_s in (100_000.0, 0.0, 100_000.0):
        assert not any(manifest.tick() for _ in range(30))
        passes.append(len(set(looks)))
        looks.clear()
    assert passes == [30, 3, 30]


@pytest.mark.parametrize("why", ["disk was rolled back", "it was down"])
def test_a_store_gets_replicas_as_soon_as_it_returns(why: str) -> None:
    manifest = SchedulingManifest(stores=(1, 2), max_leaders=0, store_gone_s=10.0)
    if why == "it was down":
        manifest.silent.add(3)
    else:
        reverted = StoreRecord(disk_reverted=True)
        manifest.listed.store_record = lambda id_: reverted if id_ == 3 else None
    assert not any(manifest.tick() for _ in range(90))
    manifest.silent.clear()
    manifest.listed.store_record = lambda _id: None
    assert any(manifest.tick() for _ in range(5))


def test_switching_a_scheduler_off_cancels_its_operations() -> None:
    manifest = SchedulingManifest()
    manifest.tick()
    reply = manifest.scheduling.answer(SchedulersRequest("limit-leaders", on=False), manifest.now_ms)
    assert isinstance(reply, SchedulersReply)
    assert [one.name for one in reply.schedulers if one.on] == ["add-replicas", "repair"]
    assert {one.state for one in manifest.operations().operations} == {OperationState.CANCELLED}
    manifest.now_ms += 10_000
    assert manifest.tick() == []
    assert isinstance(manifest.scheduling.answer(SchedulersRequest("nobody", on=True), 0), errors.InvalidArgument)


def test_a_manifest_serves_steps_that_move_replicas_between_its_workers() -> None:
    manifest, effects = SchedulingManifest(), Effects({})
    body = encode_body(MoveWorkerRequest(RegionId(3), WorkerId(1)))
    step = OperationStep(StoreId(9), 77, Kind.MOVE_WORKER, body, RegionId(3))
    frame = next(split(encode(Kind.OPERATION_STEP, 0, 0, encode_body(step))))
    assert manifest.scheduling.frame(frame, effects, 0)
    (answer,) = effects.peers[StoreId(9)]
    outcome = decode_outcome(next(split(answer)).body)
    assert (outcome.number, outcome.kind) == (77, Kind.OK)
    other = OperationStep(StoreId(9), 77, Kind.KV_GET, body, RegionId(3))
    assert not manifest.scheduling.frame(next(split(encode(Kind.OPERATION_STEP, 0, 0, encode_body(other)))), effects, 0)
    with pytest.raises(msgspec.DecodeError):
        manifest.scheduling.frame(next(split(encode(Kind.OPERATION_STEP, 0, 0, b"\xc1"))), effects, 0)


def test_refusals_that_a_retry_cannot_change_are_final() -> None:
    one = RegionId(1)
    assert is_final(errors.ChangeRefused(one, ChangeRefusalReason.IMPOSSIBLE, ""))
    assert not is_final(errors.ChangeRefused(one, ChangeRefusalReason.NOT_CAUGHT_UP, ""))
    assert not is_final(errors.NotLeader(one))
    assert not is_final(errors.EpochNotMatch(one))
    assert is_final(errors.UnknownKind(57))


def test_changed_settings_apply_in_the_next_pass() -> None:
    """A scheduler that an administrator has switched stays as it is, unless its own setting has changed."""
    manifest = SchedulingManifest(max_leaders=0, replicas=0, interval_ms=600_000)
    assert manifest.tick() == []
    manifest.scheduling.answer(SchedulersRequest("repair", on=False), manifest.now_ms)
    before = manifest.scheduling.settings
    manifest.scheduling.settings = msgspec.structs.replace(before, max_leaders=2, burst=1)
    assert len(manifest.tick()) == 1, "one of a burst, at once and not in ten minutes"
    assert [one.name for one in manifest.switches() if one.on] == ["limit-leaders"]
    manifest.scheduling.settings = before
    assert manifest.tick() == []
    assert [one.name for one in manifest.switches() if one.on or one.configured] == ["repair"]
    assert {one.state for one in manifest.operations().operations} == {OperationState.CANCELLED}


def paused_after(yields: int) -> SchedulingManifest:
    manifest = SchedulingManifest()
    manifest.stopwatch = itertools.count(step=SLICE_US // yields)
    assert manifest.tick() == []
    assert manifest.scheduling.is_in_pass
    return manifest


def test_a_pass_with_pauses_sends_the_same_steps() -> None:
    assert paused_after(1).finish_pass() == SchedulingManifest().tick() != []


@pytest.mark.parametrize("yields", [1, 10, 40])
def test_a_scheduler_that_is_switched_off_in_a_pause_sends_nothing(yields: int) -> None:
    manifest = paused_after(yields)
    manifest.scheduling.answer(SchedulersRequest("limit-leaders", on=False), manifest.now_ms)
    assert manifest.finish_pass() + manifest.tick() + manifest.finish_pass() == []


def test_a_pass_ends_with_its_leadership() -> None:
    manifest = paused_after(10)
    manifest.replica.term += 1
    assert manifest.finish_pass() == []
    assert manifest.tick() + manifest.finish_pass() != []


def test_tiny_disks_get_no_equal_share_of_the_replicas() -> None:
    manifest = SchedulingManifest(9, stores=(1,), replicas=1, max_leaders=0, balance_replicas=True)
    for store_id, free_gib in ((1, 1000), (2, 2), (3, 2)):
        stats = WorkerStats(state="up", free_bytes=free_gib << 30, file_bytes=1)
        manifest.workers[store_id] = (WorkerStatus(WorkerId(0), 1, "up", 0, 0, stats),)

    assert not any(manifest.tick() for _ in range(100))


def test_an_operation_logs_its_plan_each_new_failure_and_its_end() -> None:
    manifest = SchedulingManifest()
    (_, region_id, step), *_ = manifest.tick()
    for entries in (9, 8):
        manifest.receive(step.number, Kind.ERROR, errors.encode_error(errors.ServerIsBusy(f"lacks {entries} entries")))
    manifest.receive(step.number, Kind.OK, b"")
    assert manifest.operations().operations[0].last_failure == "lacks 8 entries"
    manifest.replica.serves_reads = False
    manifest.tick()
    manifest.tick()
    logged = [record.type.name for record in manifest.journal.take() if record.fields["region"] == region_id]
    assert logged == ["operation_planned", "operation_step_failed", "operation_failed"]


def test_a_promotion_logs_its_wait_once_and_only_if_the_copy_stalls() -> None:
    manifest = SchedulingManifest(1, stores=(1, 2), repair=True)
    refusal = errors.ChangeRefused(RegionId(1), ChangeRefusalReason.NOT_CAUGHT_UP, "it lacks 9 entries")
    _, region_id, add_learner = next(step for _ in range(600) for step in manifest.tick())
    manifest.carry_out(add_learner, region_id)

    def failures_within(seconds: int) -> int:
        for _ in range(seconds):
            for _, _, promotion in manifest.tick():
                manifest.receive(promotion.number, Kind.ERROR, errors.encode_error(refusal))
        return sum(record.type.name == "operation_step_failed" for record in manifest.journal.take())

    assert failures_within(STALL_MS // 1000 - 5) == 0
    waiting = manifest.operations().operations[0]
    assert (waiting.waiting, waiting.last_failure) == ("the copy of the data (it lacks 9 entries)", "")
    assert failures_within(60) == 1
    assert "it lacks 9 entries" in manifest.operations().operations[0].last_failure
