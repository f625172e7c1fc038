"""Replicas serve while a checkpoint is being synced, and only the changes that it contains count as durable."""

import pytest

from nokv.proto.frame import Frame, Kind
from nokv.proto.ids import StoreId
from nokv.storage.snapshot import read_staged
from nokv.workers.state.move_record import is_log_empty
from tests.server.workers.cluster import Cluster
from tests.server.workers.region_changes.members import ADD, REMOVE, fill, member_cluster
from tests.server.workers.regions import (
    LEFT,
    ONE,
    SHORT_LOGS,
    SlowSyncs,
    get,
    merged_region,
    put,
    replicas_agree,
    request_merge,
    request_split,
    split_regions,
    two_regions,
)

NEW = StoreId(4)


def test_a_replica_that_is_split_off_during_a_sync_stays_new_until_the_next_checkpoint() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    syncs = SlowSyncs(cluster, leader)
    syncs.begin()
    _left, right = split_regions(cluster.answer(request_split(cluster, leader, b"m")))

    syncs.end()
    syncs.begin()
    put(cluster, b"z", b"v")
    assert list(cluster.core(leader).host.new_replicas) == [right.id]

    syncs.end()
    assert not cluster.core(leader).host.new_replicas


@pytest.mark.parametrize("crashes", [False, True])
def test_a_region_that_is_merged_during_a_sync_keeps_its_log_until_the_next_checkpoint(crashes: bool) -> None:
    cluster = two_regions()
    put(cluster, b"a", b"v")
    core = cluster.core(1)
    syncs = SlowSyncs(cluster, 1)
    syncs.begin()
    merged_region(cluster.answer(request_merge(cluster, 1, 2)))

    syncs.end()
    syncs.begin()
    assert get(cluster, b"a") == b"v"
    assert not is_log_empty(core.wal, LEFT)

    if crashes:
        cluster.crash(1)
        cluster.restart(1)
        cluster.until(lambda: replicas_agree(cluster))
    else:
        syncs.end()
        assert is_log_empty(core.wal, LEFT)


def test_a_replica_that_is_removed_during_a_sync_returns_only_after_its_log_is_deleted() -> None:
    cluster = member_cluster()
    fill(cluster, 10)
    away = next(store_id for store_id in (1, 2, 3) if store_id != cluster.leader())
    core = cluster.core(away)
    syncs = SlowSyncs(cluster, away)
    syncs.begin()
    cluster.change((REMOVE, away))
    cluster.until(lambda: cluster.replica(away) is None)
    cluster.change((ADD, away))

    for _ in range(2):
        cluster.run(3000)
        assert cluster.replica(away) is None and not is_log_empty(core.wal, ONE)
        syncs.end()
        syncs.begin()

    syncs.stop()
    cluster.until(lambda: cluster.has_caught_up(away))


def has_whole_snapshot(cluster: Cluster, store_id: int) -> bool:
    staged = read_staged(cluster.core(store_id).engine, ONE)
    return staged is not None and staged.complete


def test_a_snapshot_that_arrives_during_a_sync_is_installed_after_the_next_checkpoint() -> None:
    cluster = member_cluster()
    fill(cluster, 10)
    syncs = SlowSyncs(cluster, NEW)
    syncs.begin()
    cluster.change((ADD, NEW))
    cluster.until(lambda: has_whole_snapshot(cluster, NEW))

    syncs.end()
    assert cluster.core(NEW).wants_checkpoint
    syncs.begin()
    cluster.run(2000)
    replica = cluster.replica(NEW)
    assert replica is not None and not replica.log.last_index()

    syncs.end()
    cluster.until(lambda: cluster.has_caught_up(NEW))


def test_a_snapshot_waits_for_another_checkpoint_if_its_replica_splits_during_the_sync() -> None:
    """The snapshot discards the log that would repeat the split after a crash."""
    cluster = Cluster(config=SHORT_LOGS)
    leader = cluster.leader()
    slow = next(store_id for store_id in (1, 2, 3) if store_id != leader)
    delayed: list[bytes] = []

    def delays_appends(_source: int, target: int, frame: Frame) -> bool:
        if target == slow and frame.kind == Kind.RAFT:
            delayed.append(frame.whole)
        return target == slow and frame.kind == Kind.RAFT

    cluster.run(500)
    cluster.loses = delays_appends
    split_regions(cluster.answer(request_split(cluster, leader, b"m")))
    cluster.run(200)
    cluster.cut(slow)
    cluster.loses = lambda _source, _target, _frame: False
    for number in range(60):
        put(cluster, b"%02d" % number, b"v")
        cluster.checkpoint(leader)
        cluster.run(20)
    syncs = SlowSyncs(cluster, slow)
    cluster.heal()
    cluster.until(lambda: has_whole_snapshot(cluster, slow))
    syncs.begin()
    cluster.stores[StoreId(slow)].inbox.append((b"P", b"".join(delayed)))
    cluster.until(lambda: bool(cluster.core(slow).host.new_replicas))

    syncs.end()
    syncs.begin()
    cluster.run(1000)
    assert not cluster.core(slow).host.meter.snapshots_taken

    syncs.stop()
    cluster.until(lambda: cluster.core(slow).host.meter.snapshots_taken == 1)
