"""Snapshots for lagging replicas, with real worker cores on virtual time."""

import msgspec
import pytest

from nokv.config import LimitsSection
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import LogIndex, StoreId
from nokv.proto.raft import (
    Entry,
    EntryType,
    Message,
    MessageType,
    SnapshotChunk,
    decode_ack,
    decode_chunk,
    decode_message,
)
from nokv.storage.engine import ColumnFamily
from nokv.storage.keys import staged_chunk_key
from nokv.storage.snapshot import DROPPED_CHUNKS_MAX, read_staged
from nokv.workers.replica.replica import PAUSED
from nokv.workers.replica.states import State
from tests.server.workers.cluster import Cluster, region
from tests.server.workers.regions import ONE, SHORT_LOGS, data_on, has_caught_up, leave_behind, snapshots_installed


def small(*regions: object, seed: int = 1) -> Cluster:
    return Cluster(config=SHORT_LOGS, seed=seed)


@pytest.mark.slow
@pytest.mark.parametrize("down", [True, False])
def test_a_replica_gets_a_snapshot_if_its_next_entries_are_no_longer_in_the_log(down: bool) -> None:
    """The snapshot contains all column families. After the installation, the replica continues with log entries."""
    cluster = small()
    leader, away = leave_behind(cluster, down=down)
    if down:
        cluster.restart(away)
    else:
        cluster.heal()
    cluster.until(lambda: cluster.core(leader).metrics.report().raft.snapshots.snapshots_sending == 1)
    cluster.until(has_caught_up(cluster, leader, away), within_ms=30_000)
    cluster.until(lambda: cluster.core(leader).metrics.report().raft.snapshots.snapshots_sending == 0, within_ms=500)
    assert snapshots_installed(cluster, away) == 1
    sent = cluster.core(leader).host.meter
    assert sent.snapshots_begun == 1 and sent.snapshot_chunks_sent > 10
    assert data_on(cluster, away) == data_on(cluster, leader)
    assert all(data_on(cluster, away)), "the test data must contain values, locks and rollback records"
    assert not cluster.answer(cluster.put(leader, b"after", b"v")).refused
    cluster.until(has_caught_up(cluster, leader, away))
    assert data_on(cluster, away) == data_on(cluster, leader)
    assert read_staged(cluster.stores[StoreId(away)].engine, ONE) is None


def test_the_rate_limit_can_change_during_a_transfer() -> None:
    cluster = small()
    leader, away = leave_behind(cluster)
    slow = msgspec.structs.replace(SHORT_LOGS.raft, snapshot_bytes_per_s=1)
    cluster.core(leader).apply_settings(msgspec.structs.replace(SHORT_LOGS, raft=slow))
    cluster.restart(away)
    sent = cluster.core(leader).host.meter
    cluster.until(lambda: sent.snapshot_chunks_sent > 0, within_ms=30_000)
    cluster.run(500)
    assert 3 <= sent.snapshot_chunks_sent <= 8, "the sender must send one chunk per tick"
    cluster.core(leader).apply_settings(SHORT_LOGS)
    cluster.until(has_caught_up(cluster, leader, away), within_ms=1_500)


def test_a_replica_can_lead_after_it_has_installed_a_snapshot() -> None:
    cluster = small()
    leader, away = leave_behind(cluster)
    cluster.restart(away)
    cluster.until(has_caught_up(cluster, leader, away), within_ms=30_000)
    third = next(int(store) for store in cluster.stores if store not in (leader, away))
    cluster.core(leader).host.replicas[ONE].transfer_leader(StoreId(away))
    cluster.run(1500)
    cluster.crash(third)
    assert cluster.leader() == away
    assert cluster.value(cluster.answer(cluster.get(away, b"k0007"))) == b"v7" * 20
    cluster.crash(away)
    cluster.restart(away)
    cluster.restart(third)
    cluster.leader()


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("who", ["receiver", "sender", "both"])
def test_a_transfer_completes_despite_random_crashes_of_either_end(seed: int, who: str) -> None:
    cluster = small(seed=seed)
    leader, away = leave_behind(cluster, puts=60)
    cluster.restart(away)
    for _ in range(12):
        cluster.run(cluster.rng.randrange(1, 250))
        victims = {"receiver": [away], "sender": [leader], "both": [leader, away]}[who]
        for victim in victims:
            cluster.crash(victim)
        cluster.run(cluster.rng.randrange(1, 40))
        for victim in victims:
            cluster.restart(victim)
    cluster.run(8000)
    now = cluster.leader()
    for number in range(0, 60, 7):
        assert cluster.value(cluster.answer(cluster.get(now, b"k%04d" % number))) == b"v%d" % number * 20
    cluster.run(3000)  # lost acknowledgements are repeated within this time
    assert data_on(cluster, 1) == data_on(cluster, 2) == data_on(cluster, 3)


@pytest.mark.slow
def test_a_transfer_completes_although_the_receiver_crashes_again_and_again() -> None:
    cluster = small()
    leader, away = leave_behind(cluster, puts=400)
    seen_staged = seen_restoring = 0
    for wait_ms in range(1, 400, 7):
        cluster.restart(away)
        cluster.run(200 + wait_ms)
        replica = cluster.core(away).host.replicas.get(ONE)
        seen_staged += read_staged(cluster.stores[StoreId(away)].engine, ONE) is not None
        seen_restoring += replica is not None and replica.state is State.RESTORING
        cluster.crash(away)
    assert seen_staged
    cluster.restart(away)
    cluster.until(has_caught_up(cluster, leader, away), within_ms=60_000)
    cluster.run(500)
    assert data_on(cluster, away) == data_on(cluster, leader)


def test_a_restarted_receiver_continues_with_the_first_missing_chunk() -> None:
    cluster = small()
    leader, away = leave_behind(cluster)
    numbers: list[int] = []

    def tap(_source: int, _target: int, frame: Frame) -> bool:
        if frame.kind == Kind.SNAPSHOT_CHUNK:
            numbers.append(decode_chunk(frame.body).number)
        return False

    def staged() -> int:
        found = read_staged(cluster.stores[StoreId(away)].engine, ONE)
        return 0 if found is None else found.chunks

    cluster.loses = tap
    cluster.restart(away)
    cluster.until(lambda: staged() >= 4)
    cluster.checkpoint(away)
    cluster.crash(away)
    assert staged() >= 4 and not received_all(cluster, away)
    numbers.clear()
    cluster.restart(away)
    cluster.until(has_caught_up(cluster, leader, away), within_ms=60_000)
    assert numbers and min(numbers) >= 4
    assert data_on(cluster, away) == data_on(cluster, leader)


def received_all(cluster: Cluster, store_id: int) -> bool:
    found = read_staged(cluster.stores[StoreId(store_id)].engine, ONE)
    return found is None or found.complete


def test_staged_chunks_that_are_not_durable_are_not_offered_to_a_restarted_replica() -> None:
    """The replica stops and starts again because its move to another worker was cancelled.

    If chunks without a checkpoint were offered to Raft, a crash could lose the snapshot and keep a log that continues
    after it.
    """
    cluster = small()
    leader, away = leave_behind(cluster)
    checkpoint, engine = cluster.checkpoint, cluster.stores[StoreId(away)].engine
    cluster.checkpoint = lambda store_id: None if store_id == away else checkpoint(store_id)  # type: ignore[method-assign]
    cluster.restart(away)
    cluster.until(lambda: read_staged(engine, ONE) is not None and received_all(cluster, away))
    core = cluster.core(away)
    stopped = core.host.stop(ONE, PAUSED)
    stopped.write_apply_state()
    core.host.start_region(ONE, cluster.now_ms)
    cluster.run(500)
    cluster.crash(away, tear=False)
    cluster.checkpoint = checkpoint  # type: ignore[method-assign]
    cluster.restart(away)
    cluster.until(has_caught_up(cluster, leader, away), within_ms=30_000)
    assert data_on(cluster, away) == data_on(cluster, leader)


def test_older_entries_are_not_applied_during_an_installation() -> None:
    """Older entries could restore a lock that was resolved, or keys of another region."""
    limits = LimitsSection(apply_turn_bytes=1)
    cluster = Cluster(config=msgspec.structs.replace(SHORT_LOGS, limits=limits))
    leader, away = leave_behind(cluster, puts=40)
    cluster.restart(away)
    core = cluster.core(away)
    peers = core.host.replicas
    cluster.until(lambda: ONE in peers and peers[ONE].state is State.RESTORING, within_ms=60_000)
    replica = core.host.replicas[ONE]
    applied = replica.applied
    old = Entry(replica.term, LogIndex(applied + 1), EntryType.NORMAL, b"")
    replica._to_apply.append(Message(MessageType.STORAGE_APPLY, replica.peer_id, replica.peer_id, entries=(old,)))
    core.host.touch(replica)
    cluster.run(1)
    assert replica.state is State.RESTORING and replica.applied == applied
    cluster.until(has_caught_up(cluster, leader, away), within_ms=60_000)
    assert data_on(cluster, away) == data_on(cluster, leader)


@pytest.mark.slow
def test_a_corrupt_chunk_is_refused_and_sent_again() -> None:
    cluster = small()
    leader, away = leave_behind(cluster)
    corrupted = 0

    def corrupt(source: int, target: int, frame: Frame) -> bool:
        """Replace the first three chunks by corrupt ones."""
        nonlocal corrupted
        if frame.kind != Kind.SNAPSHOT_CHUNK or corrupted == 3:
            return False
        corrupted += 1
        chunk = decode_chunk(frame.body)
        bad = msgspec.structs.replace(chunk, data=chunk.data[:-1] + bytes([chunk.data[-1] ^ 1]))
        message = encode(frame.kind, frame.request_id, frame.region_id, encode_body(bad))
        cluster.flight.append((cluster.now_ms + 1, source, target, message))
        return True

    cluster.loses = corrupt
    cluster.restart(away)
    cluster.until(has_caught_up(cluster, leader, away), within_ms=60_000)
    assert corrupted == 3 and cluster.core(away).host.meter.snapshots_refused
    assert data_on(cluster, away) == data_on(cluster, leader)


@pytest.mark.slow
def test_a_transfer_completes_despite_lost_and_repeated_chunks() -> None:
    cluster = small()
    leader, away = leave_behind(cluster)

    def lose_or_repeat(source: int, target: int, frame: Frame) -> bool:
        """Lose 30 % of the chunks, and repeat 20 %."""
        if frame.kind != Kind.SNAPSHOT_CHUNK:
            return False
        roll = cluster.rng.random()
        if 0.3 <= roll < 0.5:
            cluster.flight.append((cluster.now_ms + 5, source, target, frame.whole))
        return roll < 0.3

    cluster.loses = lose_or_repeat
    cluster.restart(away)
    cluster.until(has_caught_up(cluster, leader, away), within_ms=120_000)
    assert data_on(cluster, away) == data_on(cluster, leader)


@pytest.mark.slow
def test_a_leader_that_misses_the_final_acknowledgement_requests_it_again() -> None:
    cluster = small()
    leader, away = leave_behind(cluster)
    cluster.restart(away)
    cluster.loses = lambda source, _target, frame: (
        source == away
        and frame.kind == Kind.RAFT
        and not decode_message(frame.body).reject
        and not snapshots_installed(cluster, away)
    )
    cluster.until(lambda: snapshots_installed(cluster, away) == 1, within_ms=10_000)
    assert not cluster.answer(cluster.put(leader, b"after", b"v")).refused
    cluster.until(has_caught_up(cluster, leader, away), within_ms=3000)
    assert snapshots_installed(cluster, away) == 1


def test_a_replica_that_lags_only_a_little_needs_no_snapshot() -> None:
    cluster = small()
    leader = cluster.leader()
    away = next(int(store) for store in cluster.stores if store != leader)
    cluster.run(300)
    cluster.crash(away)
    for number in range(10):
        cluster.answer(cluster.put(leader, b"k%d" % number, b"v"))
    cluster.restart(away)
    cluster.until(has_caught_up(cluster, leader, away))
    assert snapshots_installed(cluster, away) == 0


def test_the_log_is_kept_for_an_unreachable_follower_and_truncated_afterwards() -> None:
    cluster = small()
    leader = cluster.leader()
    away = next(int(store) for store in cluster.stores if store != leader)
    cluster.run(300)
    log, before = cluster.core(leader).host.replicas[ONE].log, cluster.core(away).host.replicas[ONE].applied

    def write(count: int, mark: bytes) -> None:
        for number in range(count):
            assert not cluster.answer(cluster.put(leader, mark + b"%d" % number, b"v")).refused
            cluster.run(100)
        cluster.checkpoint(leader)

    cluster.cut(away)
    write(15, b"during")
    assert cluster.core(away).host.replicas[ONE].applied == before
    assert log.first_index() <= before + 1, "the log must be kept for the slowest replica"
    cluster.heal()
    cluster.until(has_caught_up(cluster, leader, away))
    assert snapshots_installed(cluster, away) == 0 and data_on(cluster, away) == data_on(cluster, leader)
    write(10, b"after")
    assert log.first_index() > before + 1


def test_invalid_chunks_are_refused_and_leave_no_data() -> None:
    cluster = Cluster(region(1, b"", b"m"), region(2, b"m", b""), config=SHORT_LOGS)
    leader = cluster.leader()
    cluster.leader(2)
    away = next(int(store) for store in cluster.stores if store != leader)
    for number in range(120):
        cluster.answer(cluster.put(leader, b"k%04d" % number, b"v" * 50))
        if number == 3:
            cluster.run(300)
            cluster.crash(away)
        if number % 8 == 0:
            cluster.run(100)
            cluster.checkpoint(leader)
    chunks: list[SnapshotChunk] = []

    def record(_source: int, _target: int, frame: Frame) -> bool:
        if frame.kind == Kind.SNAPSHOT_CHUNK and frame.region_id == ONE:
            chunks.append(decode_chunk(frame.body))
        return False

    cluster.loses = record
    cluster.restart(away)
    cluster.until(has_caught_up(cluster, leader, away), within_ms=60_000)
    first = next(chunk for chunk in chunks if chunk.head is not None)
    assert first.head is not None
    wide = msgspec.structs.replace(first.head.region, end=b"")
    before = data_on(cluster, away)
    replace = msgspec.structs.replace
    for bad in (
        replace(first, id=7, data=first.data[:-1]),
        replace(first, id=8, data=b"\x09" + first.data[1:]),
        replace(first, id=9, head=replace(first.head, region=wide)),
        replace(first, id=10, head=replace(first.head, message=b"x")),
        replace(first, id=11, to_peer=999),
        replace(first, id=12, number=5, head=None),
    ):
        frame = encode(Kind.SNAPSHOT_CHUNK, 0, 1, encode_body(bad))
        cluster.core(away).receive(b"P", frame, cluster.now_ms)
        cluster.core(away).receive(b"P", encode(Kind.SNAPSHOT_ACK, 0, 1, b"garbage"), cluster.now_ms)
        cluster.run(150)
    assert data_on(cluster, away) == before
    assert not cluster.answer(cluster.put(leader, b"k", b"v")).refused


def test_a_repeated_last_chunk_is_acknowledged_during_the_installation() -> None:
    """Without an acknowledgement, the sender would repeat the last chunk, and finally the whole snapshot."""
    cluster = small()
    leader, away = leave_behind(cluster)
    last: list[Frame] = []
    answers: list[int] = []

    def tap(_source: int, _target: int, frame: Frame) -> bool:
        if frame.kind == Kind.SNAPSHOT_CHUNK and decode_chunk(frame.body).last:
            last.append(frame)
        if frame.kind == Kind.SNAPSHOT_ACK:
            answers.append(decode_ack(frame.body).wanted)
        return False

    cluster.loses = tap
    cluster.restart(away)
    receiver = cluster.core(away).host.snapshot_receiver
    peers = cluster.core(away).host.replicas
    cluster.until(lambda: ONE in peers and peers[ONE].state is State.RESTORING, within_ms=30_000)
    answers.clear()
    cluster.core(away).receive(b"P", last[0].whole, cluster.now_ms)
    cluster.run(2)
    assert peers[ONE].state is State.RESTORING, "the installation is still running"
    assert answers == [decode_chunk(last[0].body).number + 1]
    assert receiver.due_ms > 0
    cluster.until(has_caught_up(cluster, leader, away), within_ms=30_000)
    assert snapshots_installed(cluster, away) == 1


@pytest.mark.slow
def test_a_full_disk_pauses_the_transfer() -> None:
    """The open transaction could not be made durable, and would grow until the engine fails."""
    cluster = small()
    leader, away = leave_behind(cluster)
    cluster.restart(away)
    receiver = cluster.core(away).host.snapshot_receiver
    cluster.until(lambda: cluster.core(away).host.meter.snapshot_bytes_received > 0, within_ms=30_000)
    cluster.core(away).set_disk(free_bytes=0, full=True)
    before = cluster.core(away).host.meter.snapshot_bytes_received
    cluster.run(3000)
    assert cluster.core(away).host.meter.snapshot_bytes_received == before
    assert receiver.due_ms > cluster.now_ms
    cluster.core(away).set_disk(free_bytes=1 << 40, full=False)
    cluster.until(has_caught_up(cluster, leader, away), within_ms=60_000)


@pytest.mark.slow
@pytest.mark.parametrize("crashes", [False, True])
def test_the_chunks_of_a_replaced_snapshot_are_deleted_in_steps(crashes: bool) -> None:
    cluster = small()
    leader, away = leave_behind(cluster, puts=400)
    engine = cluster.stores[StoreId(away)].engine
    chunks = DROPPED_CHUNKS_MAX + 5

    def staged_chunks() -> int:
        return len(list(engine.scan(ColumnFamily.META, staged_chunk_key(ONE, 0), staged_chunk_key(ONE, 10_000))))

    def is_later_chunk(source: int, _target: int, frame: Frame) -> bool:
        return source == leader and frame.kind == Kind.SNAPSHOT_CHUNK and decode_chunk(frame.body).number >= chunks

    cluster.loses = is_later_chunk
    cluster.restart(away)
    cluster.until(lambda: staged_chunks() == chunks)
    (successor,) = set(cluster.stores) - {leader, away}
    cluster.checkpoint(successor)  # truncates its log too
    cluster.core(leader).host.replicas[ONE].transfer_leader(successor)
    cluster.until(lambda: staged_chunks() < chunks)
    assert staged_chunks() == 5
    if crashes:
        cluster.checkpoint(away)
        cluster.crash(away)
        cluster.restart(away)
    cluster.until(has_caught_up(cluster, successor, away), within_ms=30_000)
    assert data_on(cluster, away) == data_on(cluster, successor)
    assert staged_chunks() == 0
