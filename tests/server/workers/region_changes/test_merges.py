"""Merges of regions, with real worker cores on virtual time."""

import msgspec
import pytest

from nokv.proto import errors, kv
from nokv.proto.control import SafePoints, WorkerHeartbeat
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import Incarnation, RegionId, StoreId
from nokv.proto.region import FIRST_EPOCH, PeerRole, Region, RegionEpoch, RegionState
from nokv.proto.replication.region_changes import MergeRequest
from nokv.region.merge import frozen
from nokv.storage.engine import ColumnFamily
from nokv.storage.keys import region_records_bounds
from nokv.workers.metrics.region_reports import TOMBSTONES_MAX, RegionReports
from nokv.workers.region_changes.merge_requests import BUSY_RETRY_MS, RESERVED_MS
from nokv.workers.replica.replica import PAUSED
from nokv.workers.state.stored_state import stored_region
from tests.server.workers.cluster import Cluster, Store, region
from tests.server.workers.regions import (
    LEFT,
    RIGHT,
    data_on,
    get,
    merged_region,
    put,
    region_at_leader,
    replica_on,
    replicas_agree,
    replicas_on,
    request_merge,
    request_split,
    transfer_leadership,
    two_regions,
)


@pytest.mark.parametrize(("source", "target"), [(1, 2), (2, 1)])
def test_two_regions_are_merged_within_a_few_round_trips(source: int, target: int) -> None:
    cluster = two_regions()
    for key in (b"a", b"l", b"m", b"z"):
        put(cluster, key, b"old")
    began_ms = cluster.now_ms
    one = merged_region(cluster.answer(request_merge(cluster, source, target)))
    assert (one.id, one.start, one.end, one.state) == (target, b"", b"", RegionState.RUNNING)
    assert one.epoch == RegionEpoch(3, 1)
    assert cluster.now_ms - began_ms < 100, "a merge must take only a few round trips and syncs"
    for key in (b"a", b"l", b"m", b"z"):
        assert get(cluster, key) == b"old"
        put(cluster, key, b"new")
        assert get(cluster, key) == b"new"
    cluster.until(lambda: replicas_agree(cluster))
    assert data_on(cluster, 1) == data_on(cluster, 2) == data_on(cluster, 3)
    for store_id in (1, 2, 3):
        assert [replica.region_id for replica in replicas_on(cluster, store_id)] == [target]


def test_only_a_tombstone_of_the_source_is_left() -> None:
    """The log of the source is deleted after the next checkpoint."""
    cluster = two_regions()
    put(cluster, b"a", b"v")
    merged_region(cluster.answer(request_merge(cluster, 1, 2)))
    cluster.until(lambda: replicas_agree(cluster))
    for store_id in (1, 2, 3):
        cluster.checkpoint(store_id)
        cluster.run(50)
        core = cluster.core(store_id)
        left = stored_region(core.engine, LEFT)
        assert left is not None and left.state is RegionState.TOMBSTONE and left.epoch == RegionEpoch(2, 2)
        assert not list(core.engine.scan(ColumnFamily.META, *region_records_bounds(LEFT)))
        assert core.wal.group(LEFT).last_index == 0
        cluster.crash(store_id)
        cluster.restart(store_id)
    cluster.leader(2)
    assert [replica.region_id for replica in replicas_on(cluster, 1)] == [RIGHT]
    assert get(cluster, b"a") == b"v"


def test_requests_to_the_source_are_refused_with_the_merged_region() -> None:
    cluster = two_regions()
    leader = cluster.leader(1)
    one = merged_region(cluster.answer(request_merge(cluster, 1, 2)))
    assert cluster.answer(cluster.put(leader, b"a", b"v")).detail == errors.EpochNotMatch(LEFT, (one,))
    again = MergeRequest(FIRST_EPOCH, RIGHT, FIRST_EPOCH)
    assert cluster.answer(cluster.send(leader, Kind.MERGE_REGION, again)).detail == errors.EpochNotMatch(LEFT, (one,))
    cluster.checkpoint(leader)
    cluster.crash(leader)
    cluster.restart(leader)
    cluster.leader(2)
    assert cluster.answer(cluster.put(leader, b"a", b"v")).detail == errors.EpochNotMatch(LEFT, (one,))


@pytest.mark.parametrize(("source", "target"), [(1, 2), (2, 1)])
def test_regions_with_leaders_on_different_stores_are_merged(source: int, target: int) -> None:
    cluster = two_regions()
    put(cluster, b"a", b"v")
    transfer_leadership(cluster, target, 2)
    transfer_leadership(cluster, source, 3)
    one = merged_region(cluster.answer(request_merge(cluster, source, target)))
    assert one.id == target
    assert get(cluster, b"a") == b"v"
    cluster.until(lambda: replicas_agree(cluster))


def test_invalid_merge_requests_are_refused_before_anything_is_frozen() -> None:
    cluster = Cluster(region(1, b"", b"g"), region(2, b"g", b"m"), region(3, b"m", b""))
    leader = cluster.leader(1)
    for region_id in (2, 3):
        cluster.leader(region_id)
    far = cluster.answer(request_merge(cluster, 1, 3)).detail
    assert isinstance(far, errors.InvalidArgument) and "not neighbours" in far.reason
    itself = cluster.answer(request_merge(cluster, 2, 2)).detail
    assert isinstance(itself, errors.InvalidArgument)
    follower = next(store_id for store_id in (1, 2, 3) if store_id != leader)
    assert isinstance(cluster.answer(request_merge(cluster, 1, 2, store_id=follower)).detail, errors.NotLeader)
    stale = MergeRequest(RegionEpoch(9, 9), RIGHT, FIRST_EPOCH)
    assert isinstance(cluster.answer(cluster.send(leader, Kind.MERGE_REGION, stale)).detail, errors.EpochNotMatch)
    stale = MergeRequest(FIRST_EPOCH, RIGHT, RegionEpoch(9, 9))
    assert isinstance(cluster.answer(cluster.send(leader, Kind.MERGE_REGION, stale)).detail, errors.EpochNotMatch)
    unknown = MergeRequest(FIRST_EPOCH, RegionId(77), FIRST_EPOCH)
    assert isinstance(cluster.answer(cluster.send(leader, Kind.MERGE_REGION, unknown)).detail, errors.InvalidArgument)
    garbage = cluster.send(leader, Kind.MERGE_REGION, kv.GetReply(b"x"))
    assert isinstance(cluster.answer(garbage).detail, errors.MalformedFrame)
    nowhere = cluster.send(leader, Kind.MERGE_REGION, unknown, region_id=88)
    assert cluster.answer(nowhere).detail == errors.EpochNotMatch(RegionId(88))
    assert region_at_leader(cluster, 1).epoch == FIRST_EPOCH, "a refused request must not freeze a region"


def test_regions_on_different_stores_are_not_merged() -> None:
    cluster = Cluster(region(1, b"", b"m"), region(2, b"m", b"", stores=2))
    cluster.leader(1)
    cluster.leader(2)
    detail = cluster.answer(request_merge(cluster, 1, 2)).detail
    assert isinstance(detail, errors.InvalidArgument) and "not on the same stores" in detail.reason


def test_a_refusal_names_the_store_that_serves_the_regions_in_two_workers() -> None:
    cluster = two_regions()
    transfer_leadership(cluster, 1, 1)
    cluster.core(3).host.stop(RIGHT, PAUSED)
    detail = cluster.answer(request_merge(cluster, 1, 2)).detail
    assert detail == errors.InvalidArgument("workers", "merge: the regions are on different workers of store 3")
    assert region_at_leader(cluster, 1).epoch == FIRST_EPOCH


@pytest.mark.slow
def test_regions_are_not_merged_while_a_store_does_not_answer() -> None:
    cluster = two_regions()
    leader = cluster.leader(1)
    away = next(store_id for store_id in (1, 2, 3) if store_id != leader)
    cluster.cut(away)
    token = request_merge(cluster, 1, 2)
    answer = cluster.answer(token)
    assert answer.detail == errors.DeadlineExceeded(f"merge: no answer from store {away}")
    put(cluster, b"a", b"served")
    cluster.heal()
    cluster.run(500)
    merged_region(cluster.answer(request_merge(cluster, 1, 2)))


def test_a_merge_with_a_region_that_is_being_changed_is_refused_temporarily() -> None:
    cluster = two_regions()
    replica = replica_on(cluster, cluster.leader(1), 2)
    assert replica is not None
    usual, peers = replica.machine.region, replica.region.peers
    changing = (*peers[:2], msgspec.structs.replace(peers[2], role=PeerRole.DEMOTING_VOTER))
    replica.machine.region = msgspec.structs.replace(usual, peers=changing)
    detail = cluster.answer(request_merge(cluster, 1, 2)).detail
    assert detail == errors.ServerIsBusy("merge: the replicas of region 2 are being changed", BUSY_RETRY_MS)
    replica.machine.region = usual
    merged_region(cluster.answer(request_merge(cluster, 1, 2)))


def test_a_split_of_a_frozen_region_is_refused_temporarily() -> None:
    cluster = two_regions()
    leader = cluster.leader(1)
    source = replica_on(cluster, leader, 1)
    assert source is not None
    source.machine.region = frozen(source.region)
    detail = cluster.answer(request_split(cluster, leader, b"c", region=source.region)).detail
    assert detail == PAUSED


def test_a_merged_region_is_free_for_other_changes_at_once() -> None:
    cluster = two_regions()
    merged_region(cluster.answer(request_merge(cluster, 1, 2)))
    cluster.until(lambda: replicas_agree(cluster))
    assert [cluster.core(store_id).host.changes.merges.merge_of(RIGHT) for store_id in (1, 2, 3)] == ["", "", ""]


@pytest.mark.slow
def test_regions_are_free_for_other_changes_soon_after_a_refused_merge() -> None:
    cluster = two_regions()
    leader = cluster.leader(1)
    away = next(store_id for store_id in (1, 2, 3) if store_id != leader)
    cluster.cut(away)
    token = request_merge(cluster, 1, 2)
    cluster.run(4000)
    others = [store_id for store_id in (1, 2, 3) if store_id != away]
    reasons = {
        cluster.core(store_id).host.changes.merges.merge_of(region_id)
        for store_id in others
        for region_id in (LEFT, RIGHT)
    }
    assert reasons == {"region 1 is about to be merged into region 2"}
    assert cluster.answer(token).refused
    cluster.run(RESERVED_MS + 200)
    assert not any(cluster.core(store_id).host.changes.merges.merge_of(LEFT) for store_id in others)


def record_tombstones(cluster: Cluster) -> list[tuple[int, tuple[Region, ...]]]:
    """Record the store and the tombstones of each following heartbeat."""
    reports: list[tuple[int, tuple[Region, ...]]] = []

    def listen(store: Store, frame: Frame) -> None:
        if frame.kind == Kind.WORKER_HEARTBEAT:
            reports.append((store.store_id, msgspec.msgpack.decode(frame.body, type=WorkerHeartbeat).gone))

    cluster.on_manifest_frame = listen
    return reports


def test_tombstones_are_reported_to_the_manifest_after_a_checkpoint_and_after_a_restart() -> None:
    cluster = two_regions()
    reports = record_tombstones(cluster)
    merged_region(cluster.answer(request_merge(cluster, 1, 2)))
    cluster.run(1200)
    assert reports and not any(gone for _store_id, gone in reports)
    cluster.checkpoint(2)
    reports.clear()
    cluster.run(1200)
    assert {store_id for store_id, gone in reports if gone} == {2}
    tombstone = next(gone for store_id, gone in reports if store_id == 2)
    assert [(one.id, one.state) for one in tombstone] == [(LEFT, RegionState.TOMBSTONE)]
    cluster.crash(2)
    cluster.restart(2)
    reports.clear()
    cluster.run(1200)
    assert tombstone in [gone for store_id, gone in reports if store_id == 2]


def test_all_new_tombstones_are_reported_once_and_the_newest_ones_again() -> None:
    reporting = RegionReports(Cluster().core(1).host)
    reporting.removed(region(number, b"", b"") for number in range(1, 3 * TOMBSTONES_MAX + 1))
    assert [one.id for one in reporting.take(0)[1]] == [*range(1, 3 * TOMBSTONES_MAX + 1)]
    reporting.manifest_heard(Incarnation(7))
    assert [one.id for one in reporting.take(1)[1]] == [*range(2 * TOMBSTONES_MAX + 1, 3 * TOMBSTONES_MAX + 1)]


def test_tombstones_are_reported_again_to_a_restarted_manifest() -> None:
    cluster = two_regions()
    merged_region(cluster.answer(request_merge(cluster, 1, 2)))
    cluster.run(50)
    cluster.checkpoint(2)
    for _ in range(50):
        cluster.core(2)._heartbeat(cluster.now_ms)
    cluster.run(50)
    reports = record_tombstones(cluster)
    cluster.run(1500)
    assert reports and not any(gone for _store_id, gone in reports)
    anew = encode(Kind.SAFE_POINTS, 0, 0, encode_body(SafePoints(incarnation=Incarnation(7))))
    cluster.stores[StoreId(2)].inbox.append((b"M", anew))
    cluster.run(1500)
    assert [one.id for store_id, gone in reports if store_id == 2 for one in gone] == [LEFT]
