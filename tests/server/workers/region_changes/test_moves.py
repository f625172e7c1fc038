"""Moves between two workers of one node, mainly with full disks and crashes. The simulator and tests/processes test
moves without such problems."""

from collections.abc import Callable

import pytest

from nokv.config import LimitsSection, NodeConfig, RaftSection
from nokv.proto import raft
from nokv.proto.errors import NotLeader, ServerIsBusy
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.placement.moves import (
    CopyAck,
    CopyChunk,
    MoveDecision,
    MoveMessage,
    MoveProgress,
    MoveStage,
    StartMove,
    decode_message,
)
from nokv.proto.replication.link import worker_address
from nokv.storage.engine import ColumnFamily, SnapshotExpiredError
from nokv.storage.keys import encode_key
from nokv.workers import replica_host
from nokv.workers.region_changes.moves import source
from nokv.workers.region_changes.moves.moves import DELETED_RECORDS_MAX, DISK_FULL, WorkerMoves
from nokv.workers.region_changes.moves.target import IncomingCopy
from nokv.workers.replica.replica import Replica
from nokv.workers.state.move_record import MoveRecord, RangeDeletion, read_move_records
from tests.server.storage.read_engine import ReadEngine
from tests.server.workers.cluster import Cluster, Store, region
from tests.server.workers.regions import SlowSyncs, put, request_split, split_regions, undo_split_on_one_store

CONFIG = NodeConfig(raft=RaftSection(snapshot_piece_bytes=512))
"""Chunks contain few records, so that little data leads to many chunks."""
MOVED, MOVE, KEYS = RegionId(1), 77, 100
STORE = StoreId(1)


class Worker(Cluster):
    """One worker. A worker's messages about a move go to the other worker. The test plays the manifest and receives
    all other messages."""

    def __init__(self, region_id: int, start: bytes, end: bytes) -> None:
        self.reports: list[MoveProgress] = []
        self.other: Worker | None = None
        self.full = False
        super().__init__(region(region_id, start, end, stores=1), stores=1, config=CONFIG)
        self.leader(region_id)

    @property
    def moves(self) -> WorkerMoves:
        return self.core(1).host.changes.moves

    @property
    def copy(self) -> IncomingCopy | None:
        """The incoming copy of a replica."""
        return self.moves._incoming.get(MOVED)

    def stage(self) -> MoveStage | None:
        """The last stage of the move that the worker has reported."""
        return self.reports[-1].stage if self.reports else None

    def receive_from_manifest(self, message: MoveMessage) -> None:
        """Deliver a message of the manifest."""
        self.stores[STORE].inbox.append((b"M", encode(Kind.MOVE, 0, MOVED, encode_body(message))))

    def fill(self) -> None:
        """Fill the disk, so that no checkpoint succeeds."""
        self.full = True
        self.core(1).set_disk(free_bytes=0, full=True)

    def repair(self) -> None:
        """Let checkpoints succeed again and take one. The disk is still nearly full."""
        self.full = False
        self.checkpoint(1)

    def checkpoint(self, store_id: int) -> None:
        if not self.full:
            super().checkpoint(store_id)
            return
        self.core(store_id).host.begin_checkpoint()
        self.core(store_id).end_checkpoint(committed=False)

    def _manifest(self, store: Store, frame: Frame) -> None:
        if frame.kind != Kind.MOVE:
            super()._manifest(store, frame)
            return
        message = decode_message(frame.body)
        if isinstance(message, MoveProgress):
            self.reports.append(message)
        elif self.other is not None:
            address = worker_address(0 if isinstance(message, CopyChunk) else 1)
            self.other.stores[STORE].inbox.append((address, frame.whole))


class Node:
    """Two workers. The first worker has been told to move a region to the second one."""

    def __init__(self, *, full: bool = False) -> None:
        self.source, self.target = Worker(MOVED, b"", b"m"), Worker(2, b"m", b"")
        self.source.other, self.target.other = self.target, self.source
        for number in range(KEYS):
            assert not self.source.answer(self.source.put(1, b"k%04d" % number, b"v" * 100)).refused
        self.source.checkpoint(1)
        if full:
            self.target.fill()
        self.source.receive_from_manifest(StartMove(MOVE, MOVED, WorkerId(1)))

    def until(self, condition: Callable[[], bool]) -> None:
        """Run both workers until the condition holds."""

        def turned() -> bool:
            self.target.run(1)
            return condition()

        self.source.until(turned)

    def cancel_after_refusal(self) -> None:
        """Wait until the source gives up the move because of the disk, and cancel the move as the manifest does."""
        self.until(lambda: self.source.stage() is MoveStage.FAILED)
        assert self.source.reports[-1].reason == DISK_FULL
        assert MOVED in self.source.core(1).host.replicas
        self.target.receive_from_manifest(MoveDecision(MOVE, MOVED, moved=False))


def test_a_copy_that_arrives_during_a_sync_is_acknowledged_after_the_next_checkpoint() -> None:
    node = Node()
    target = node.target
    syncs = SlowSyncs(target, 1)
    syncs.begin()
    node.until(lambda: target.copy is not None and target.copy.complete)

    syncs.end()
    syncs.begin()
    put(target, b"other", b"v")
    assert target.copy is not None and not target.copy.durable

    syncs.end()
    node.until(lambda: target.stage() is MoveStage.READY)


def test_a_copy_that_is_dropped_during_its_sync_is_not_acknowledged() -> None:
    node = Node()
    target = node.target
    syncs = SlowSyncs(target, 1)
    node.until(lambda: target.copy is not None and target.copy.complete)
    copy = target.copy
    syncs.begin()
    target.receive_from_manifest(MoveDecision(MOVE, MOVED, moved=False))
    target.until(lambda: target.copy is None)

    syncs.end()

    assert copy is not None and not copy.durable


def test_the_source_serves_until_the_checkpoint_that_it_has_copied_is_durable() -> None:
    """A crash could undo a split in this checkpoint, which only the log of the moving replica can repeat."""
    node = Node()
    syncs = SlowSyncs(node.source, 1)
    syncs.begin()
    node.until(lambda: node.target.copy is not None and node.target.copy.durable)

    until_ms = node.source.now_ms + 1000
    node.until(lambda: node.source.now_ms >= until_ms)
    assert node.source.stage() is MoveStage.COPYING
    put(node.source, b"k", b"v")

    syncs.end()
    node.until(lambda: node.target.stage() is MoveStage.READY)


def test_a_deletion_leaves_half_of_the_transaction_to_entries_during_a_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node()
    worker = node.source
    node.until(lambda: node.target.stage() is MoveStage.READY)
    syncs = SlowSyncs(worker, 1)
    syncs.begin()
    engine = worker.core(1).engine
    engine.put(ColumnFamily.META, b"\xff", bytes(100_000))
    monkeypatch.setattr(replica_host, "TRANSACTION_BYTES_MAX", 2 * engine.dirty_bytes())

    worker.receive_from_manifest(MoveDecision(MOVE, MOVED, moved=True))
    worker.run(1000)
    assert MOVED in read_move_records(engine) and list(engine.scan(ColumnFamily.WRITE, b"", b""))

    syncs.stop()
    worker.until(lambda: not worker.moves.under_way)


def test_a_worker_with_a_full_disk_refuses_a_copy() -> None:
    node = Node(full=True)
    node.cancel_after_refusal()
    assert read_move_records(node.target.core(1).engine) == {}


@pytest.mark.parametrize("complete", [False, True])
def test_a_move_fails_when_the_target_disk_fills_and_leaves_no_data(complete: bool) -> None:
    """The move also fails if all records have arrived and only a checkpoint is missing."""
    node = Node()
    target, engine = node.target, node.target.core(1).engine
    if complete:
        target.full = True
    node.until(lambda: target.copy is not None and target.copy.next_chunk > 3 and target.copy.complete is complete)
    target.fill()
    records = engine.statistics().entries
    node.cancel_after_refusal()
    assert engine.statistics().entries == records
    target.repair()
    node.until(lambda: not target.moves.under_way)
    assert read_move_records(engine) == {}
    assert not any(list(engine.scan(family, b"", b"")) for family in (ColumnFamily.DEFAULT, ColumnFamily.WRITE))


def test_a_disk_that_fills_after_the_stop_does_not_prevent_the_move() -> None:
    """Little data is left to send at this point, and the source cannot serve the replica again without a decision of
    the manifest."""
    node = Node()
    node.until(lambda: node.source.stage() is MoveStage.STOPPED)
    assert node.target.stage() is not MoveStage.READY
    node.target.fill()
    node.until(lambda: node.target.stage() is MoveStage.READY)


def test_deletion_waits_while_checkpoints_fail() -> None:
    """Each step of the deletion would enlarge the open transaction, until the next checkpoint needs more space than
    the disk has."""
    target = Worker(2, b"m", b"")
    target.run(200)  # the first ticks store the record of the scrub
    core, rest = target.core(1), region(1, b"", b"m", stores=1)
    for number in range(3 * DELETED_RECORDS_MAX):
        core.engine.put(ColumnFamily.DEFAULT, b"k%06d" % number, b"v")
    core.host.changes.moves.delete_removed(rest)
    target.checkpoint(1)
    target.fill()
    target.checkpoint(1)
    before = core.engine.statistics().entries
    target.run(100)
    assert core.engine.statistics().entries == before
    assert core.host.changes.moves.due_ms > target.now_ms
    target.repair()
    target.until(lambda: not list(core.engine.scan(ColumnFamily.DEFAULT, b"", b"")))


def test_all_deletions_share_the_limit_of_one_pass() -> None:
    """Many replicas may end at once, and the next checkpoint needs space for all deleted records.

    A deletion that only waits for its log does not use up the limit.
    """
    worker = Worker(4, b"m", b"")
    core = worker.core(1)
    starts = (b"a", b"b", b"c")
    for start in starts[1:]:
        for number in range(2 * DELETED_RECORDS_MAX):
            core.engine.put(ColumnFamily.DEFAULT, start + b"%06d" % number, b"v")
    for region_id, start in enumerate(starts, 1):
        core.host.changes.moves.delete_removed(region(region_id, start, start + b"z", stores=1))

    def left() -> list[int]:
        return [len(list(core.engine.scan(ColumnFamily.DEFAULT, start, start + b"z"))) for start in starts]

    worker.run(1)
    assert sum(left()) == 3 * DELETED_RECORDS_MAX
    worker.run(1)
    assert left() == [0, 0, 2 * DELETED_RECORDS_MAX], (
        "the ranges must be deleted one after the other, so that the first ones are free early"
    )
    worker.until(lambda: not any(left()))


def test_deletion_reads_no_values() -> None:
    """Reading a thousand long values in one pass would take seconds. Records outside the range are kept."""
    engine, inside = ReadEngine(), [b"b", b"c", b"d"]
    for key in (b"a", *inside, b"m"):
        engine.put(ColumnFamily.DEFAULT, encode_key(key), bytes(1000))
    sweep = RangeDeletion(engine, MOVED, MoveRecord(b"b", b"m"))
    assert not sweep.step(2, log_deleted=True)
    assert engine.statistics().entries == 3
    assert sweep.step(2, log_deleted=True)
    assert engine.read_bytes == 0
    assert [key for key, _value in engine.scan(ColumnFamily.DEFAULT, b"", b"")] == [encode_key(b"a"), encode_key(b"m")]


def test_the_move_of_a_region_that_is_being_split_fails_temporarily() -> None:
    source = Worker(MOVED, b"", b"m")
    source.oracle_answers = False  # the split waits for its ids
    split = request_split(source, 1, b"c")
    source.run(5)
    source.receive_from_manifest(StartMove(MOVE, MOVED, WorkerId(1)))
    source.until(lambda: bool(source.reports))
    assert (source.reports[-1].stage, source.reports[-1].temporary) == (MoveStage.FAILED, True)
    source.oracle_answers = True
    assert not source.answer(split).refused


def begin_move(cluster: Cluster, store_id: int) -> list[MoveStage]:
    """Let a store's worker move a region to another worker, which acknowledges all messages at once. Returns the
    reported stages."""
    stages: list[MoveStage] = []

    def listen(store: Store, frame: Frame) -> None:
        message = decode_message(frame.body) if frame.kind == Kind.MOVE else None
        if isinstance(message, MoveProgress):
            stages.append(message.stage)
        elif isinstance(message, CopyChunk):
            ack = CopyAck(message.id, message.region_id, message.number + 1, durable=True)
            store.inbox.append((worker_address(1), encode(Kind.MOVE, 0, MOVED, encode_body(ack))))

    cluster.on_manifest_frame = listen
    begin = encode(Kind.MOVE, 0, MOVED, encode_body(StartMove(MOVE, MOVED, WorkerId(1))))
    cluster.stores[StoreId(store_id)].inbox.append((b"M", begin))
    return stages


def test_delayed_writes_learn_of_a_new_leader_while_a_checkpoint_of_the_source_hangs() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    host = cluster.core(leader).host
    credit = host.changes.moves.credit
    cluster.cut(leader)
    cluster.put(leader, b"uncommitted", bytes(100_000))
    begin_move(cluster, leader)
    cluster.until(lambda: credit.region_id == MOVED)
    cluster.put(leader, b"uses the credit", bytes(credit.size_bytes))
    cluster.until(lambda: not credit.allows_write)

    host.begin_checkpoint()
    cluster.until(lambda: not host.replicas[MOVED].leads)

    assert isinstance(cluster.answer(cluster.put(leader, b"k", b"v")).detail, NotLeader)


@pytest.mark.parametrize("stores", [1, 2, 3])
def test_a_leader_moves_under_load_and_keeps_its_leadership(stores: int) -> None:
    """No other replica is able to lead, as during the installation of a snapshot. The test starts the replica in the
    same worker again."""
    cluster = Cluster(region(stores=stores), stores=stores)
    leader = cluster.leader()
    cluster.run(1500)  # the voters have started long ago
    cluster.loses = lambda _source, _target, frame: (
        frame.kind == Kind.RAFT and raft.decode_message(frame.body).type is raft.MessageType.TIMEOUT_NOW
    )
    stages, tokens = begin_move(cluster, leader), list[tuple[bytes, int]]()

    def stopped() -> bool:
        tokens.append(cluster.put(leader, b"k%d" % len(tokens), b"v"))
        return MoveStage.STOPPED in stages

    cluster.until(stopped, within_ms=200)
    cluster.run(5)
    cancelled = encode(Kind.MOVE, 0, MOVED, encode_body(MoveDecision(MOVE, MOVED, moved=False)))

    def serves() -> bool:
        cluster.stores[StoreId(leader)].inbox.append((b"M", cancelled))
        replica = cluster.core(leader).host.replicas.get(MOVED)
        return replica is not None and replica.serves_reads

    cluster.until(serves, within_ms=50)
    answers = [cluster.answer(token) for token in tokens]
    assert all(isinstance(answer.detail, ServerIsBusy) for answer in answers if answer.refused)


def test_hibernating_followers_replace_a_leader_whose_move_is_not_decided() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    replicas = [cluster.core(store_id).host.replicas[MOVED] for store_id in cluster.stores]
    cluster.until(lambda: all(replica.hibernating for replica in replicas))
    stages = begin_move(cluster, leader)
    cluster.until(lambda: MoveStage.STOPPED in stages)
    cluster.until(lambda: sum(replica.leads for replica in replicas) == 2, within_ms=4000)


def test_a_lost_chunk_is_sent_again_although_the_target_repeats_its_acknowledgement() -> None:
    node = Node()
    node.until(lambda: node.target.copy is not None)
    node.source.other = None
    node.source.run(3)
    node.source.other = node.target
    node.until(lambda: node.target.stage() is MoveStage.READY)


def test_a_stopped_replica_starts_again_only_when_its_log_is_durable() -> None:
    """A replica that starts assumes that its log is durable.

    If the log were not durable, a checkpoint could contain entries that the log loses in a crash.
    """
    cluster = Cluster()
    leader = cluster.leader()
    away = next(store_id for store_id in cluster.stores if store_id != leader)
    stages = begin_move(cluster, away)
    cluster.until(lambda: bool(stages))
    cluster.stores[away].slow_ms = 1 << 40
    put(cluster, b"k", b"v")
    cluster.until(lambda: MoveStage.STOPPED in stages)
    cancelled = encode(Kind.MOVE, 0, MOVED, encode_body(MoveDecision(MOVE, MOVED, moved=False)))
    for _ in range(300):  # long enough for the replica to learn what is committed
        cluster.stores[away].inbox.append((b"M", cancelled))
        cluster.run(1)
    cluster.checkpoint(away)
    cluster.crash(away, tear=False)
    cluster.restart(away)
    cluster.until(lambda: MOVED in cluster.core(away).host.replicas)


def test_a_stopped_replica_starts_again_on_an_idle_worker() -> None:
    """The end of the log may still be in the buffer, which is written only with the next record."""
    node = Node()
    source = node.source
    node.until(lambda: source.stage() is MoveStage.STOPPED)
    assert source.core(1).wal.durable_position < source.core(1).wal.position

    def taken_back() -> bool:
        source.receive_from_manifest(
            MoveDecision(MOVE, MOVED, moved=False)
        )  # the manifest repeats its decision after each report
        return MOVED in source.core(1).host.replicas

    source.until(taken_back)


def test_a_replica_that_must_repeat_a_split_does_not_move() -> None:
    """The log of the new region is in the source worker, with the votes that its replica gave before the crash.

    The target worker would begin with an empty log.
    """
    cluster = Cluster(config=NodeConfig(limits=LimitsSection(apply_turn_bytes=1)))
    away, _left, right = undo_split_on_one_store(cluster)
    stages = begin_move(cluster, away)
    cluster.until(lambda: bool(stages) and stages[-1] is not MoveStage.COPYING)
    assert stages[-1] is MoveStage.FAILED, "the move must fail, because the region has changed"
    assert right.id in cluster.core(away).host.replicas


def test_a_replica_under_steady_writes_moves(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the entries that were committed when the move began must be applied first."""
    monkeypatch.setattr(Replica, "can_catch_up", True)
    cluster = Cluster()
    leader = cluster.leader()
    put(cluster, b"k", b"v")
    stages = begin_move(cluster, leader)
    cluster.until(lambda: MoveStage.STOPPED in stages)


@pytest.mark.pure_python
def test_a_move_fails_if_the_engine_grows_before_the_first_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    """The view of the last checkpoint expires when the engine grows."""

    def expired(*_: object) -> None:
        raise SnapshotExpiredError

    monkeypatch.setattr(source, "records_to_copy", expired)
    cluster = Cluster()
    leader = cluster.leader()
    put(cluster, b"k", b"v")
    stages = begin_move(cluster, leader)
    cluster.until(lambda: MoveStage.FAILED in stages)
    assert not cluster.answer(cluster.put(leader, b"k", b"w")).refused


def test_the_move_of_a_new_replica_does_not_wait_for_the_next_regular_checkpoint() -> None:
    worker = Worker(MOVED, b"", b"")
    _left, right = split_regions(worker.answer(request_split(worker, 1, b"m")))
    assert right.id in worker.core(1).host.new_replicas
    worker.receive_from_manifest(StartMove(MOVE, right.id, WorkerId(1)))
    worker.until(lambda: not worker.core(1).host.new_replicas, within_ms=100)


@pytest.mark.parametrize(("written_during_move", "stage"), [(False, MoveStage.STOPPED), (True, MoveStage.FAILED)])
def test_only_the_log_that_is_written_during_a_move_can_cancel_it(written_during_move: bool, stage: MoveStage) -> None:
    """A leader keeps a long log for a replica that gets a snapshot."""
    cluster = Cluster(config=NodeConfig(raft=RaftSection(log_retain_bytes=1000, log_lag_bytes_max=1000)))
    leader = cluster.leader()
    if written_during_move:
        stages = begin_move(cluster, leader)
        cluster.until(lambda: bool(stages))
        cluster.put(leader, b"k", b"v" * 3000)
    else:
        put(cluster, b"k", b"v" * 3000)
        stages = begin_move(cluster, leader)
    cluster.until(lambda: stage in stages)
