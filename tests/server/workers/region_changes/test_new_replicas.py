"""A new replica installs the chunks of its first snapshot as they arrive, and catches up with its region."""

from nokv.proto.frame import Frame, Kind
from nokv.proto.ids import StoreId
from nokv.proto.raft import decode_chunk
from nokv.storage.engine import ColumnFamily
from nokv.storage.keys import encode_key, staged_chunk_key
from nokv.storage.snapshot import read_staged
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
