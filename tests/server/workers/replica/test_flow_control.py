"""A slow or disconnected replica costs the other replicas only a limited amount of memory and bandwidth."""

import msgspec
import pytest

from nokv.config import LimitsSection, NodeConfig, RaftSection
from nokv.proto import errors, kv
from nokv.proto.frame import Frame, Kind, split
from nokv.proto.ids import RegionId
from nokv.proto.raft import SNAPSHOT_WINDOW, MessageType, SnapshotChunk, decode_chunk, decode_message
from nokv.proto.region import FIRST_EPOCH
from tests.server.workers.cluster import Cluster
from tests.server.workers.regions import SHORT_LOGS, data_on, has_caught_up, leave_behind, snapshots_installed

ONE = RegionId(1)
KIB = 1 << 10


def entry_bytes(frame: Frame) -> int:
    """Number of bytes of entries in a Raft frame."""
    if frame.kind != Kind.RAFT:
        return 0
    message = decode_message(frame.body)
    return sum(len(entry.data) for entry in message.entries) if message.type is MessageType.APP else 0


def under_way(cluster: Cluster, target: int) -> int:
    """Number of bytes of entries that were sent to a store and have not arrived."""
    return sum(entry_bytes(frame) for item in cluster.flight if item[2] == target for frame in split(item[3]))


def test_appends_to_a_lagging_follower_are_limited() -> None:
    """Data that was sent and not acknowledged occupies memory, and on a long path this can be much."""
    raft = RaftSection(max_message_bytes=4 * KIB, max_inflight_bytes=16 * KIB)
    cluster = Cluster(config=NodeConfig(raft=raft))
    leader = cluster.leader()
    away = next(int(store) for store in cluster.stores if store != leader)
    cluster.cut(away)
    for number in range(60):
        assert not cluster.answer(cluster.put(leader, b"k%02d" % number, b"v" * 2 * KIB)).refused
    cluster.delay_ms = 40
    cluster.heal()
    most = 0
    while not has_caught_up(cluster, leader, away)():
        cluster.run(1)
        most = max(most, under_way(cluster, away))
    assert 8 * KIB < most <= (16 + 4) * KIB


def test_the_bytes_of_waiting_writes_are_limited() -> None:
    """A disconnected leader refuses further writes. The accepted writes end with an unknown outcome."""
    limits = LimitsSection(entry_batch_bytes=8 * KIB)
    cluster = Cluster(config=NodeConfig(raft=RaftSection(uncommitted_bytes=256 * KIB), limits=limits))
    leader = cluster.leader()
    cluster.cut(leader)
    tokens = [cluster.put(leader, b"k%03d" % number, b"v" * 16 * KIB) for number in range(100)]
    cluster.run(10)
    refused = [token for token in tokens if token in cluster.answers]
    assert all(isinstance(cluster.answer(token).detail, errors.ServerIsBusy) for token in refused)
    taken_bytes = (len(tokens) - len(refused)) * 16 * KIB
    assert 256 * KIB <= taken_bytes <= 2 * 256 * KIB, (
        "the limit holds once for writes in the log, and once for writes that wait for the log"
    )
    for token in tokens:
        assert isinstance(cluster.answer(token).detail, errors.ServerIsBusy | errors.OutcomeUnknown | errors.NotLeader)


def test_snapshots_are_sent_in_small_chunks_at_a_limited_rate() -> None:
    """No store must hold a whole snapshot in memory, and writes continue during the transfer."""
    piece_bytes, bytes_per_s = 512, 10_000
    raft = msgspec.structs.replace(SHORT_LOGS.raft, snapshot_piece_bytes=piece_bytes, snapshot_bytes_per_s=bytes_per_s)
    cluster = Cluster(config=NodeConfig(raft=raft))
    leader, away = leave_behind(cluster)
    sent: list[tuple[int, SnapshotChunk]] = []

    def tap(_source: int, _target: int, frame: Frame) -> bool:
        if frame.kind == Kind.SNAPSHOT_CHUNK:
            sent.append((cluster.now_ms, decode_chunk(frame.body)))
        return False

    cluster.loses = tap
    cluster.restart(away)
    cluster.until(has_caught_up(cluster, leader, away), within_ms=60_000)
    assert snapshots_installed(cluster, away) == 1 and data_on(cluster, away) == data_on(cluster, leader)
    total = sum(len(chunk.data) for _at, chunk in sent)
    took_ms = sent[-1][0] - sent[0][0]
    assert max(len(chunk.data) for _at, chunk in sent) < 2 * piece_bytes, (
        "a chunk may exceed the limit only by its last record"
    )
    assert total > 10_000
    assert total * 1000 / (took_ms + 100) < bytes_per_s * 1.6, "each tick may exceed the rate by one chunk"
    assert SNAPSHOT_WINDOW * piece_bytes < total


@pytest.mark.slow
def test_a_lagging_replica_applies_a_limited_share_per_pass() -> None:
    """Thousands of entries arrive at once. While a pass applies entries, other regions and heartbeats wait."""
    cluster = Cluster(config=NodeConfig(limits=LimitsSection(apply_turn_bytes=4 * KIB, entry_batch_bytes=300)))
    leader = cluster.leader()
    away = next(int(store) for store in cluster.stores if store != leader)
    cluster.cut(away)
    tokens = [cluster.put(leader, b"k%03d" % number, b"v" * 200) for number in range(300)]
    assert not any(cluster.answer(token).refused for token in tokens)
    cluster.heal()
    behind = cluster.core(away).host.replicas[ONE]
    most, before = 0, behind.applied
    while not has_caught_up(cluster, leader, away)():
        cluster.run(1)
        most, before = max(most, behind.applied - before), behind.applied
    assert 1 < most <= 4, "at most four small entries may be applied per pass, because each counts as a KiB"


def test_a_large_write_waits_longer_for_its_result() -> None:
    """A slow link needs more time for a large write. If the client gave up, it would send the whole write again."""
    cluster = Cluster()
    leader = cluster.leader()
    for store_id in cluster.stores:
        cluster.stores[store_id].slow_ms = 0 if store_id == leader else 60_000
    body = kv.Mutation(kv.MutationOp.PUT, b"large", bytes(900 << 10))
    request = kv.OnePhaseRequest(FIRST_EPOCH, (body,), cluster.timestamp(), True)
    small = cluster.put(leader, b"small", b"v")
    large = cluster.send(leader, Kind.KV_ONE_PHASE, request, deadline_ms=60_000)
    cluster.run(5000)
    assert isinstance(cluster.answer(small).detail, errors.OutcomeUnknown)
    assert large not in cluster.answers
