"""A new replica installs the chunks of its first snapshot as they arrive, and catches up with its region."""

import msgspec
import pytest

from nokv.proto.control import WorkerHeartbeat
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import StoreId, WorkerId
from nokv.proto.placement.moves import MoveProgress, MoveStage, StartMove, decode_message
from nokv.proto.raft import decode_chunk
from nokv.storage.engine import ColumnFamily
from nokv.storage.keys import encode_key, staged_chunk_key
from nokv.storage.snapshot import read_staged
from nokv.workers.region_changes.moves import moves
from nokv.workers.snapshots import sender
from tests.server.workers.cluster import Store
from tests.server.workers.region_changes.members import (
    ADD,
    REMOVE,
    MemberCluster,
    fill,
    has_only_tombstone,
    member_cluster,
)
from tests.server.workers.regions import ONE, SHORT_LOGS, data_on, request_split, snapshots_installed, split_regions

NEW = StoreId(4)
CHUNKS = 3


def half_copied() -> MemberCluster:
    """A cluster in which store 4 has received the first chunks of its replica. All further chunks are lost."""

    def is_later_chunk(_source: int, _target: int, frame: Frame) -> bool:
        return frame.kind == Kind.SNAPSHOT_CHUNK and decode_chunk(frame.body).number >= CHUNKS

    def has_first_chunks() -> bool:
        staged = read_staged(cluster.stores[NEW].engine, ONE)
        return staged is not None and staged.chunks == CHUNKS

    cluster = member_cluster()
    fill(cluster, 30)
    cluster.loses = is_later_chunk
    cluster.change((ADD, NEW))
    cluster.until(has_first_chunks)
    return cluster


def complete(cluster: MemberCluster) -> None:
    """Deliver all chunks, and check that the new replica equals the leader."""
    cluster.loses = lambda _source, _target, _frame: False
    cluster.until(lambda: cluster.has_caught_up(NEW))
    assert data_on(cluster, NEW) == data_on(cluster, cluster.leader())


def test_the_chunks_for_a_new_replica_are_written_only_once() -> None:
    cluster = half_copied()
    assert any(data_on(cluster, NEW))
    assert cluster.stores[NEW].engine.get(ColumnFamily.META, staged_chunk_key(ONE, 0)) is None
    complete(cluster)


def test_a_new_replica_continues_its_snapshot_after_a_crash() -> None:
    cluster = half_copied()
    cluster.checkpoint(NEW)
    cluster.crash(NEW)
    cluster.restart(NEW)
    complete(cluster)
    assert cluster.core(cluster.leader()).host.meter.snapshots_begun == 1


def test_the_next_snapshot_deletes_the_records_of_a_failed_one() -> None:
    cluster = half_copied()
    cluster.stores[NEW].engine.put(ColumnFamily.LOCK, encode_key(b"resolved since"), b"lock")
    cluster.crash(cluster.leader())
    complete(cluster)


def test_the_removal_of_a_new_replica_deletes_the_records_of_its_snapshot() -> None:
    cluster = half_copied()
    cluster.change((REMOVE, NEW))
    cluster.until(lambda: has_only_tombstone(cluster, NEW))


def test_a_snapshot_waits_for_a_checkpoint_that_contains_its_region() -> None:
    """No checkpoint contains a region that a split has just created, or that has just come from another worker."""
    cluster = member_cluster()
    cluster.manifests_notify = False
    leader = cluster.leader()
    cluster.change((ADD, NEW))
    _left, right = split_regions(cluster.answer(request_split(cluster, leader, b"k", region=cluster.newest_region())))
    cluster.assign(cluster.stores[NEW], right)
    cluster.until(lambda: snapshots_installed(cluster, NEW) == 1, within_ms=300)


@pytest.mark.slow
def test_one_snapshot_is_enough_although_the_region_is_written_and_split_meanwhile() -> None:
    cluster = half_copied()
    leader = cluster.leader()
    for number in range(4 * SHORT_LOGS.raft.log_lag_entries_max):
        cluster.write(b"during%02d" % number, b"v")
        if number % 10 == 0:
            cluster.run(100)
            cluster.checkpoint(leader)
    cluster.manifests_notify = False
    _left, right = split_regions(cluster.answer(request_split(cluster, leader, b"k", region=cluster.newest_region())))
    complete(cluster)
    assert right.id in cluster.core(NEW).host.replicas
    assert snapshots_installed(cluster, NEW) == 1


@pytest.mark.pure_python
def test_a_receiver_with_a_full_disk_holds_no_transfer_open(monkeypatch: pytest.MonkeyPatch) -> None:
    """An open transfer keeps the log and the old pages of the leader's engine."""
    monkeypatch.setattr(sender, "SILENCE_MS_MAX", 2000)
    cluster = half_copied()
    host = cluster.core(cluster.leader()).host
    cluster.core(NEW).set_disk(free_bytes=0, full=True)
    cluster.until(lambda: host.meter.snapshots_send_failed == 3, within_ms=3000)
    assert cluster.core(NEW).host.meter.snapshots_refused == 2
    cluster.core(NEW).set_disk(free_bytes=1 << 40, full=False)
    complete(cluster)


@pytest.mark.slow
@pytest.mark.pure_python
def test_a_stalled_transfer_makes_room_and_then_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """The receiver repeats its acknowledgement, but gets no further."""
    monkeypatch.setattr(sender, "TRANSFERS_MAX", 1)
    monkeypatch.setattr(sender, "SILENCE_MS_MAX", 2000)
    monkeypatch.setattr(sender, "STALL_MS_MAX", 4000)
    cluster = half_copied()
    leader = cluster.leader()
    meter, away = cluster.core(leader).host.meter, leader % 3 + 1
    cluster.change((REMOVE, away))
    cluster.until(lambda: has_only_tombstone(cluster, away))
    cluster.change((ADD, away))
    cluster.until(lambda: meter.snapshots_begun == 2)
    assert meter.snapshots_send_failed == 0
    cluster.until(lambda: meter.snapshots_send_failed == 1, within_ms=4000)


def test_a_snapshot_neither_needs_a_blocking_checkpoint_nor_waits_for_a_sync() -> None:
    """If checkpoints follow each other without a pause, nearly every request for a snapshot arrives during a sync."""
    cluster = member_cluster()
    fill(cluster, 30)
    core = cluster.core(cluster.leader())
    blocking: list[bool] = []
    take_checkpoint = cluster.checkpoint

    def leave_unsynced(store_id: int) -> None:
        if cluster.core(store_id) is not core:
            take_checkpoint(store_id)
        elif core.wants_checkpoint and not core.host.checkpoint.is_running:
            blocking.append(core.checkpoint_blocks_engine)
            core.host.begin_checkpoint()
            core.engine.checkpoint()
            core.host.checkpoint_written()

    cluster.checkpoint(cluster.leader())
    cluster.checkpoint = leave_unsynced  # type: ignore[method-assign]
    cluster.change((ADD, NEW))
    complete(cluster)
    assert blocking == [False]
    assert not core.wants_checkpoint


def try_move(cluster: MemberCluster, *, for_merge: bool = False) -> MoveProgress:
    """Ask the leader to move to another worker, and return its first report."""
    reports: list[MoveProgress] = []

    def listen(_store: Store, frame: Frame) -> None:
        if frame.kind == Kind.MOVE and isinstance(message := decode_message(frame.body), MoveProgress):
            reports.append(message)

    cluster.on_manifest_frame = listen
    start = encode(Kind.MOVE, 0, ONE, encode_body(StartMove(cluster.now_ms, ONE, WorkerId(1), for_merge)))
    cluster.stores[cluster.leader()].inbox.append((b"M", start))
    cluster.until(lambda: bool(reports))
    return reports[0]


def test_the_move_of_a_leader_waits_for_its_snapshot() -> None:
    cluster = half_copied()
    report = try_move(cluster)
    assert (report.stage, report.reason, report.temporary) == (MoveStage.FAILED, moves.SENDS_SNAPSHOT, True)
    complete(cluster)
    cluster.run(200)
    assert try_move(cluster).stage is MoveStage.COPYING


@pytest.mark.pure_python
def test_a_move_waits_for_a_snapshot_only_for_a_limited_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moves, "SNAPSHOT_WAIT_MS_MAX", 500)
    cluster = half_copied()
    assert try_move(cluster).stage is MoveStage.FAILED
    cluster.run(500)
    assert try_move(cluster).stage is MoveStage.COPYING


def test_a_move_for_a_merge_does_not_wait_for_a_snapshot() -> None:
    assert try_move(half_copied(), for_merge=True).stage is MoveStage.COPYING


@pytest.mark.slow
@pytest.mark.pure_python
def test_a_move_waits_for_as_long_as_an_earlier_snapshot_advances(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moves, "SNAPSHOT_WAIT_MS_MAX", 300)
    cluster = member_cluster()
    fill(cluster, 150)
    snapshots = cluster.core(cluster.leader()).host.snapshot_sender
    snapshots.rate_limit.per_s = 1
    cluster.change((ADD, NEW))
    cluster.until(lambda: bool(snapshots.accepted(ONE)))
    for _ in range(3):
        assert try_move(cluster).reason == moves.SENDS_SNAPSHOT
        cluster.run(300)


@pytest.mark.slow
def test_heartbeats_report_the_progress_of_a_snapshot_and_of_a_move() -> None:
    cluster = half_copied()
    leader = cluster.leader()
    reported = [0]

    def listen(store: Store, frame: Frame) -> None:
        if frame.kind == Kind.WORKER_HEARTBEAT and store.store_id == leader:
            reported.extend(
                load.copied_bytes for load in msgspec.msgpack.decode(frame.body, type=WorkerHeartbeat).loads
            )

    cluster.on_manifest_frame = listen
    cluster.until(lambda: reported[-1] >= CHUNKS * SHORT_LOGS.raft.snapshot_piece_bytes)
    complete(cluster)
    cluster.until(lambda: reported[-1] == 0)
    assert try_move(cluster).stage is MoveStage.COPYING
    cluster.on_manifest_frame = listen
    cluster.until(lambda: reported[-1] > 0)
