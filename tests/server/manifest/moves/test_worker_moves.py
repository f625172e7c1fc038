"""Moves of replicas between workers: workers learn only durable decisions, and a crash of any process leaves one
replica."""

from itertools import pairwise

from nokv.events.attempts import REPEAT_MS
from nokv.events.journal import Journal
from nokv.manifest.catalog import Catalog
from nokv.manifest.moves.worker_moves import (
    BUSY_REST_MS,
    BUSY_RETRY_MS,
    QUEUE_MAX,
    REST_MS,
    SILENT_MS,
    STOPPED_MS_MAX,
    WorkerMoves,
)
from nokv.proto import errors
from nokv.proto.frame import Kind, split
from nokv.proto.ids import Incarnation, PeerId, RegionId, StoreId, WorkerId
from nokv.proto.placement.moves import (
    MoveDecision,
    MoveProgress,
    MoveStage,
    MoveWorkerReply,
    MoveWorkerRequest,
    StartMove,
    decode_message,
)
from nokv.proto.region import FIRST_EPOCH, Peer, Region, RegionEpoch
from nokv.proto.replication.link import worker_address
from nokv.storage.memory_engine import MemoryEngine
from nokv.workers.base.effects import Effects

REGION = RegionId(7)
W0, W1, W2 = WorkerId(0), WorkerId(1), WorkerId(2)


class Manifest:
    """A manifest's `WorkerMoves` with a catalog in memory. The class records the messages to workers."""

    def __init__(self) -> None:
        self.engine = MemoryEngine()
        self.catalog = Catalog(self.engine, StoreId(1))
        self.catalog.place(Region(REGION, b"", b"", FIRST_EPOCH, (Peer(PeerId(1), StoreId(1)),)), W0)
        self.catalog.confirm(REGION)
        self.effects = Effects({})
        self.routed = 0
        self.now_ms = 1000
        self.journal = Journal()
        self.moves = WorkerMoves(self.catalog, Incarnation(5), 3, self.journal, moved=self._route)
        self.checkpoint()

    def checkpoint(self) -> None:
        """Take a checkpoint."""
        self.engine.checkpoint()
        self.moves.checkpointed(self.effects, self.now_ms)

    def _route(self, _effects: Effects) -> None:
        self.routed += 1

    def ask(self, worker: WorkerId, *, start: bool = True) -> MoveWorkerReply:
        """Request a move as a client does."""
        reply = self.moves.request(MoveWorkerRequest(REGION, worker, start), self.now_ms)
        assert isinstance(reply, MoveWorkerReply)
        return reply

    def tick(self, after_ms: int = 100) -> None:
        """Advance the time."""
        self.now_ms += after_ms
        self.moves.tick(self.effects, self.now_ms, writable=True)

    def report(
        self,
        id: int,
        worker: WorkerId,
        stage: MoveStage,
        *,
        is_target: bool = False,
        writable: bool = True,
        temporary: bool = False,
    ) -> None:
        """Report the progress of a move as a worker does."""
        report = MoveProgress(id, REGION, worker, stage, is_target, "why", temporary=temporary)
        self.moves.report(report, self.effects, self.now_ms, writable=writable)

    def take_messages(self) -> list[tuple[bytes, StartMove | MoveDecision]]:
        """The messages to workers since the last call."""
        sent, self.effects.local = self.effects.local, []
        found = []
        for address, message in sent:
            for frame in split(message):
                assert frame.kind == Kind.MOVE
                body = decode_message(frame.body)
                assert isinstance(body, StartMove | MoveDecision)
                found.append((address, body))
        return found

    def begun(self) -> int:
        """Begin a move to worker 1, which the source worker has confirmed. Returns the id of the move."""
        assert not self.ask(W1).done
        self.tick()
        [(address, begin)] = self.take_messages()
        assert address == worker_address(W0)
        assert isinstance(begin, StartMove)
        self.report(begin.id, W0, MoveStage.COPYING)
        return begin.id

    def decision(self, id: int, *, moved: bool) -> list[tuple[bytes, MoveDecision]]:
        """The messages that tell both workers the same decision."""
        return [(worker_address(worker), MoveDecision(id, REGION, moved)) for worker in (W1, W0)]


def test_workers_learn_a_decision_only_when_it_is_durable() -> None:
    manifest = Manifest()
    id = manifest.begun()
    manifest.report(id, W0, MoveStage.STOPPED)
    manifest.report(id, W1, MoveStage.READY, is_target=True)
    assert manifest.moves.wants_checkpoint
    manifest.report(id, W0, MoveStage.STOPPED)
    manifest.report(id + 9, W0, MoveStage.STOPPED)
    assert not manifest.moves.registered(W1, manifest.effects, manifest.now_ms)
    assert not manifest.moves.registered(W0, manifest.effects, manifest.now_ms)
    assert manifest.moves.registered(W2, manifest.effects, manifest.now_ms)
    assert manifest.take_messages() == []
    manifest.checkpoint()
    assert manifest.take_messages() == manifest.decision(id, moved=True)
    assert manifest.routed == 1
    assert manifest.ask(W1).done


def test_a_decision_waits_until_the_engine_can_be_written() -> None:
    manifest = Manifest()
    id = manifest.begun()
    manifest.report(id, W1, MoveStage.READY, is_target=True, writable=False)
    assert not manifest.moves.wants_checkpoint
    manifest.tick()
    assert manifest.moves.wants_checkpoint


def test_a_restarted_worker_cancels_a_move_that_is_not_decided() -> None:
    for worker in (W0, W1):
        manifest = Manifest()
        id = manifest.begun()
        assert manifest.moves.registered(worker, manifest.effects, manifest.now_ms)
        assert manifest.take_messages() == manifest.decision(id, moved=False)
        assert "restarted" in manifest.ask(W1, start=False).failed
        manifest.report(id, W1, MoveStage.READY, is_target=True)
        assert manifest.take_messages() == [(worker_address(W1), MoveDecision(id, REGION, moved=False))], (
            "a worker that reports READY after the cancellation is told to undo the move"
        )
        assert manifest.catalog.placement() == ((REGION, W0),)


def test_moves_of_an_earlier_process_are_decided_by_the_catalog() -> None:
    manifest = Manifest()
    manifest.report(99, W0, MoveStage.STOPPED)
    manifest.report(99, W1, MoveStage.READY, is_target=True)
    assert manifest.take_messages() == [
        (worker_address(W0), MoveDecision(99, REGION, moved=False)),
        (worker_address(W1), MoveDecision(99, REGION, moved=False)),
    ]
    manifest.catalog.move(REGION, W1)
    manifest.report(99, W0, MoveStage.STOPPED)
    manifest.report(99, W1, MoveStage.READY, is_target=True)
    manifest.report(99, W1, MoveStage.COPYING, is_target=True)
    assert [decision for _address, decision in manifest.take_messages()] == [MoveDecision(99, REGION, moved=True)] * 3


def test_a_region_moves_only_when_its_entry_is_durable() -> None:
    """If the process crashed before this, no record would say which worker has the replica."""
    manifest = Manifest()
    manifest.catalog.update(Region(REGION, b"", b"m", RegionEpoch(2, 1), (Peer(PeerId(1), StoreId(1)),)))
    assert manifest.ask(W1).state == "waiting"
    manifest.tick()
    assert manifest.take_messages() == []
    assert manifest.moves.wants_checkpoint
    manifest.checkpoint()
    assert not manifest.moves.wants_checkpoint
    manifest.begun()


def test_a_region_without_an_entry_stays_with_its_source() -> None:
    """After a restart of the manifest, both workers ask about a move that it does not know. The source continues to
    serve the replica."""
    manifest = Manifest()
    for worker, is_target in ((W0, False), (W1, True)):
        report = MoveProgress(99, RegionId(8), worker, MoveStage.READY if is_target else MoveStage.STOPPED, is_target)
        manifest.moves.report(report, manifest.effects, manifest.now_ms, writable=True)
    decisions = [decision for _address, decision in manifest.take_messages()]
    assert decisions == [MoveDecision(99, RegionId(8), moved=False)] * 2


def test_a_move_that_does_not_end_is_cancelled() -> None:
    manifest = Manifest()
    id = manifest.begun()
    manifest.tick(SILENT_MS)
    assert manifest.take_messages() == manifest.decision(id, moved=False)
    assert manifest.ask(W1).state == "pausing after the last attempt"
    manifest.tick(REST_MS)
    [(_address, begin)] = manifest.take_messages()
    manifest.report(begin.id, W0, MoveStage.STOPPED)
    manifest.tick(STOPPED_MS_MAX)
    assert manifest.take_messages() == manifest.decision(begin.id, moved=False)
    assert "not ready in time" in manifest.ask(W1, start=False).failed


def test_a_failure_at_the_source_is_reported() -> None:
    manifest = Manifest()
    id = manifest.begun()
    manifest.report(id, W0, MoveStage.FAILED)
    assert manifest.take_messages() == manifest.decision(id, moved=False)
    assert manifest.ask(W1, start=False) == MoveWorkerReply(done=False, worker_id=W0, failed="why", last_failure="why")


def test_the_move_of_a_busy_region_is_tried_again() -> None:
    manifest = Manifest()
    id = manifest.begun()
    for _ in range(50):
        manifest.report(id, W0, MoveStage.FAILED, temporary=True)
        assert manifest.take_messages() == manifest.decision(id, moved=False)
        assert manifest.ask(W1, start=False) == MoveWorkerReply(
            done=False, worker_id=W0, state="waiting: why", last_failure="why"
        )
        manifest.tick(BUSY_REST_MS)
        [(_address, begin)] = manifest.take_messages()
        assert isinstance(begin, StartMove)
        id = begin.id
    manifest.report(id, W1, MoveStage.READY, is_target=True)
    manifest.checkpoint()
    assert manifest.ask(W1, start=False).done


def test_the_move_of_a_busy_region_ends_when_no_request_is_repeated() -> None:
    manifest = Manifest()
    id = manifest.begun()
    manifest.report(id, W0, MoveStage.FAILED, temporary=True)
    manifest.take_messages()
    manifest.tick(BUSY_RETRY_MS)
    assert manifest.take_messages() == []
    assert manifest.ask(W1, start=False) == MoveWorkerReply(done=False, worker_id=W0, failed="why", last_failure="why")


def test_a_queued_move_names_the_one_that_it_waits_for() -> None:
    manifest = Manifest()
    other = Region(RegionId(8), b"", b"", FIRST_EPOCH, (Peer(PeerId(2), StoreId(1)),))
    manifest.catalog.place(other, W0)
    manifest.checkpoint()
    manifest.begun()
    reply = manifest.moves.request(MoveWorkerRequest(other.id, W1), manifest.now_ms)
    assert reply == MoveWorkerReply(done=False, worker_id=W0, state=f"waiting: region {REGION} moves first")


def test_impossible_moves_are_refused() -> None:
    manifest = Manifest()
    request = MoveWorkerRequest(RegionId(8), W1)
    assert isinstance(manifest.moves.request(request, 0), errors.EpochNotMatch)
    assert isinstance(manifest.moves.request(MoveWorkerRequest(REGION, WorkerId(3)), 0), errors.InvalidArgument)
    for number in range(QUEUE_MAX):
        assert manifest.moves.enqueue(RegionId(100 + number), W1, "a test") is None
    assert isinstance(manifest.moves.enqueue(REGION, W1, "a test"), errors.ServerIsBusy)
    manifest.moves.draining = True
    assert isinstance(manifest.moves.enqueue(RegionId(100), W1, "a test"), errors.ServerIsBusy)


def test_only_a_worker_can_move_a_region_for_a_merge() -> None:
    for by_worker in (False, True):
        manifest = Manifest()
        request = MoveWorkerRequest(REGION, W1, for_merge=True)
        manifest.moves.request(request, manifest.now_ms, by_worker=by_worker)
        manifest.tick()
        [(_address, begin)] = manifest.take_messages()
        assert isinstance(begin, StartMove)
        assert begin.for_merge == by_worker


def test_a_move_that_keeps_failing_is_logged_once_a_minute() -> None:
    manifest = Manifest()
    for pause_ms in (REST_MS, REST_MS, REPEAT_MS, 0):
        manifest.report(manifest.begun(), W0, MoveStage.FAILED)
        manifest.take_messages()
        manifest.tick(pause_ms)
    move = "region 7: the move from worker 0 to worker 1"
    assert [record.message for record in manifest.journal.take()] == [
        f"{move} begins: a client has asked",
        f"{move} has failed in attempt 1: why",
        f"{move} begins: a client has asked",
        f"{move} has failed in attempt 4: why",
    ]


def test_a_move_of_an_earlier_manifest_is_logged_once_as_cancelled() -> None:
    manifest = Manifest()
    manifest.report(999, W0, MoveStage.COPYING)
    manifest.report(999, W1, MoveStage.COPYING, is_target=True)
    assert [record.type.name for record in manifest.journal.take()] == ["move_abandoned"]


def test_the_reason_of_a_temporary_failure_is_reported_during_the_next_attempt() -> None:
    manifest = Manifest()
    manifest.report(manifest.begun(), W0, MoveStage.FAILED, temporary=True)
    manifest.tick(BUSY_REST_MS)
    assert manifest.ask(W1) == MoveWorkerReply(done=False, worker_id=W0, state="copying", last_failure="why")


def test_a_move_that_damage_cancels_names_the_damage() -> None:
    manifest = Manifest()
    manifest.begun()
    manifest.moves.registered(W1, manifest.effects, manifest.now_ms, is_damaged=True)
    assert manifest.ask(W1).last_failure == "worker 1 has damaged files"


def test_a_scheduler_repeats_a_move_that_the_source_gives_up_after_growing_pauses() -> None:
    manifest = Manifest()
    began_s = []

    for second in range(200):
        manifest.moves.request_of_scheduler(MoveWorkerRequest(REGION, W1), 1, manifest.now_ms)
        manifest.tick(1000)
        for _address, message in manifest.take_messages():
            if isinstance(message, StartMove):
                began_s.append(second)
                manifest.report(message.id, W0, MoveStage.FAILED)

    assert [later - earlier - 1 for earlier, later in pairwise(began_s)] == [2, 4, 8, 16, 32, 60, 60]
    manifest.take_messages()
    assert manifest.begun()  # an operator need not wait
