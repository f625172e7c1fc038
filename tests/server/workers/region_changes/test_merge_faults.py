"""Merges with crashes, lagging replicas, elections and other changes. In the end, the regions are merged or both of
them serve again."""

import msgspec
import pytest

from nokv.config import LimitsSection
from nokv.mvcc.gc import NO_GC_STATE, GcState, read_gc_state, write_gc_state
from nokv.proto import errors, kv
from nokv.proto.control import Assign
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import LATEST, ClusterId, RegionId, StoreId, Ts
from nokv.proto.placement.moves import MoveWorkerRequest
from nokv.proto.raft import decode_chunk
from nokv.proto.region import Region, RegionEpoch, RegionState
from nokv.proto.replication.region_changes import (
    MergeRequest,
    PeerChange,
    PeerChangeKind,
    PeerRemoved,
    RollbackMerge,
)
from nokv.region.membership import with_changes, without_peers
from nokv.region.merge import thawed
from nokv.storage.engine import ColumnFamily
from nokv.storage.keys import encode_bounds, merge_target_key
from nokv.workers.replica.proposals import PendingWrite, Waiter
from nokv.workers.replica.replica import PAUSED
from nokv.workers.replica.states import State
from nokv.workers.state.merge_entries import merged_gc_state
from nokv.workers.state.state_machine import RegionStateMachine
from nokv.workers.state.stored_state import stored_region
from tests.server.workers.cluster import WORKER, Cluster, Store, region
from tests.server.workers.regions import (
    FAMILIES,
    LEFT,
    RIGHT,
    SHORT_LOGS,
    assigned_without_data,
    cut_off_after_check,
    data_on,
    freeze_source,
    get,
    hold_merge_entries,
    is_frozen,
    merged_region,
    put,
    region_at_leader,
    release_merge_entries,
    replica_on,
    replicas_agree,
    replicas_on,
    request_merge,
    request_split,
    split_regions,
    transfer_leadership,
    two_regions,
)

# ---- frozen regions -------------------------------------------------------------------------------------------------


@pytest.mark.pure_python
def test_a_frozen_region_refuses_reads_writes_and_splits() -> None:
    """Writes that were already proposed when the region was frozen are refused too."""
    cluster = two_regions()
    put(cluster, b"a", b"old")
    leader = cluster.leader(1)
    source = replica_on(cluster, leader, 1)
    assert source is not None
    freeze_source(cluster, 1, 2)
    late = cluster.put(leader, b"a", b"late", epoch=source.region.epoch)
    assert isinstance(cluster.answer(late).detail, errors.ServerIsBusy)
    read = cluster.send(leader, Kind.KV_GET, kv.GetRequest(source.region.epoch, b"a", LATEST))
    assert isinstance(cluster.answer(read).detail, errors.ServerIsBusy)
    before = data_on(cluster, leader)
    mutation = kv.Mutation(kv.MutationOp.PUT, b"a", b"slipped")
    body = kv.OnePhaseRequest(source.region.epoch, (mutation,), cluster.timestamp(), True)
    frame = encode(Kind.KV_ONE_PHASE, 9, 1, encode_body(body), deadline_ms=1000)
    source.proposals.add(PendingWrite(b"Cz", 9, cluster.now_ms + 5000, frame, cluster.timestamp(), assign_ts=True))
    cluster.core(leader).host.touch(source)
    assert cluster.answer((b"Cz", 9)).detail == errors.StaleCommand(LEFT)
    split = cluster.answer(request_split(cluster, leader, b"c", region=source.region))
    assert isinstance(split.detail, errors.ServerIsBusy)
    assert data_on(cluster, leader) == before and known_state(cluster, leader) is RegionState.MERGING
    release_merge_entries(cluster, 2)
    cluster.until(lambda: replicas_agree(cluster))
    assert get(cluster, b"a") == b"old"


def known_state(cluster: Cluster, store_id: int, region_id: int = 1) -> RegionState:
    replica = replica_on(cluster, store_id, region_id)
    assert replica is not None
    return replica.region.state


@pytest.mark.pure_python
def test_requests_that_wait_while_a_region_is_frozen_are_refused() -> None:
    cluster = two_regions()
    leader = cluster.leader(1)
    source = replica_on(cluster, leader, 1)
    assert source is not None
    hold_merge_entries(cluster, 2)
    request_merge(cluster, 1, 2)
    cluster.until(lambda: len(source.pipeline) > 0)
    source.lease.drop()
    cluster.delay_ms = 20  # the read then needs a confirmation that arrives after the entry
    tokens = [cluster.put(leader, b"a", b"lost"), cluster.get(leader, b"a")]
    for token in tokens:
        assert isinstance(cluster.answer(token).detail, errors.EpochNotMatch | errors.StaleCommand)
    release_merge_entries(cluster, 2)
    cluster.until(lambda: replicas_agree(cluster))
    assert get(cluster, b"a") is None


def test_a_write_to_the_merged_region_stays_above_reads_of_the_source() -> None:
    """The leader of the merged region proposes nothing before it has a timestamp that it requested after the merge."""
    cluster = two_regions()
    transfer_leadership(cluster, 1, 2)
    transfer_leadership(cluster, 2, 1)
    put(cluster, b"a", b"old")
    early = cluster.timestamp()
    ts = cluster.timestamp()
    source = region_at_leader(cluster, 1)
    read = cluster.send(2, Kind.KV_GET, kv.GetRequest(source.epoch, b"a", ts))
    assert cluster.value(cluster.answer(read)) == b"old"
    cluster.oracle_answers = False
    one = merged_region(cluster.answer(request_merge(cluster, 1, 2)))
    target = replica_on(cluster, 1, 2)
    assert target is not None
    target.receive_timestamp(Ts(early), target.term, cluster.now_ms, one.epoch.version - 1)
    assert not target.has_timestamp_floor, "this timestamp was requested before the source was frozen"
    body = kv.OnePhaseRequest(one.epoch, (kv.Mutation(kv.MutationOp.PUT, b"a", b"new"),), early, True)
    token = cluster.send(1, Kind.KV_ONE_PHASE, body, region_id=2)
    cluster.run(300)
    assert token not in cluster.answers
    cluster.oracle_answers = True
    assert not cluster.answer(token).refused
    again = cluster.send(1, Kind.KV_GET, kv.GetRequest(one.epoch, b"a", ts), region_id=2)
    assert cluster.value(cluster.answer(again)) == b"old"


def test_a_merged_region_has_the_higher_safe_point_and_scans_again() -> None:
    """Versions below the higher safe point may be gone. If a merged region has not finished its scan, the scan begins
    again."""
    low, high = GcState(Ts(50), Ts(40), None), GcState(Ts(90), Ts(70), b"k")
    for one, other in ((low, high), (high, low)):
        assert merged_gc_state(one, other) == GcState(Ts(90), Ts(70), b"")
    assert merged_gc_state(low, low) == low
    assert merged_gc_state(low, NO_GC_STATE) == GcState(Ts(50), Ts(40), b"")
    cluster = two_regions()
    for store_id in (1, 2, 3):
        replica = replica_on(cluster, store_id, 1)
        assert replica is not None
        assert isinstance(replica.machine, RegionStateMachine)
        replica.machine.gc_state = GcState(Ts(50), Ts(40), None)
        write_gc_state(cluster.core(store_id).engine, LEFT, GcState(Ts(50), Ts(40), None))
    merged_region(cluster.answer(request_merge(cluster, 1, 2)))
    cluster.until(lambda: replicas_agree(cluster))
    assert read_gc_state(cluster.core(2).engine, RIGHT) == GcState(Ts(50), Ts(40), b"")


# ---- slow replicas --------------------------------------------------------------------------------------------------


@pytest.mark.pure_python
@pytest.mark.parametrize(("source", "target"), [(1, 2), (2, 1)])
def test_a_lagging_replica_of_the_source_gets_its_entries_from_the_log_of_the_target(source: int, target: int) -> None:
    """The lagging replica was unreachable from the check of the merge until the other replicas of the source had
    ended."""
    cluster = two_regions()
    put(cluster, b"a", b"1")
    put(cluster, b"z", b"1")
    leader = cluster.leader(source)
    away = next(store_id for store_id in (1, 2, 3) if store_id not in (leader, cluster.leader(target)))
    hold_merge_entries(cluster, target)
    token = request_merge(cluster, source, target)
    cut_off_after_check(cluster, source, away)
    release_merge_entries(cluster, target)
    merged_region(cluster.answer(token))
    for store_id in (1, 2, 3):
        if store_id != away:
            cluster.checkpoint(store_id)
    put(cluster, b"a", b"2")
    put(cluster, b"z", b"2")
    behind = replica_on(cluster, away, source)
    assert behind is not None and not behind.frozen, "an unreachable replica of the source cannot know of the merge"
    cluster.heal()
    cluster.until(lambda: replicas_agree(cluster), within_ms=20_000)
    assert data_on(cluster, 1) == data_on(cluster, 2) == data_on(cluster, 3)
    assert get(cluster, b"a") == get(cluster, b"z") == b"2"


def test_a_source_is_not_frozen_while_a_replica_lags_too_far() -> None:
    cluster = two_regions()
    leader = cluster.leader(1)
    away = next(store_id for store_id in (1, 2, 3) if store_id != leader)
    source = replica_on(cluster, leader, 1)
    assert source is not None
    cluster.blocked = {(leader, away)}
    for number in range(20):
        put(cluster, b"a%d" % number, b"v" * 100_000)
    cluster.blocked.clear()
    cluster.stores[StoreId(away)].paused = True
    token = request_merge(cluster, 1, 2)
    cluster.run(200)
    assert not source.frozen and token not in cluster.answers
    cluster.stores[StoreId(away)].paused = False
    merged_region(cluster.answer(token))


@pytest.mark.slow
def test_a_snapshot_of_the_target_ends_a_replica_of_the_source_that_missed_the_merge() -> None:
    cluster = two_regions(config=SHORT_LOGS)
    put(cluster, b"a", b"1")
    put(cluster, b"z", b"1")
    leader = cluster.leader(1)
    transfer_leadership(cluster, 2, leader)
    away = next(store_id for store_id in (1, 2, 3) if store_id != leader)
    token = request_merge(cluster, 1, 2)
    cut_off_after_check(cluster, 1, away)
    merged_region(cluster.answer(token))
    for number in range(60):
        put(cluster, b"a%02d" % number, b"v" * 50)
        put(cluster, b"z%02d" % number, b"v" * 50)
        cluster.run(100)
        cluster.checkpoint(leader)
    assert replica_on(cluster, away, 1) is not None
    cluster.heal()
    cluster.until(lambda: replicas_agree(cluster), within_ms=30_000)
    assert cluster.core(away).host.meter.snapshots_taken == 1
    assert data_on(cluster, 1) == data_on(cluster, 2) == data_on(cluster, 3)
    cluster.crash(away)
    cluster.restart(away)
    cluster.until(lambda: replicas_agree(cluster), within_ms=30_000)
    assert data_on(cluster, 1) == data_on(cluster, away)


def test_a_crash_while_the_snapshot_of_a_merged_region_is_installed_is_recovered() -> None:
    """Raft's decision to install the snapshot is in the log, but not in the engine. After the restart, the replica of
    the source ends, as the snapshot requires."""
    cluster = two_regions(config=SHORT_LOGS)
    put(cluster, b"a", b"1")
    leader = cluster.leader(1)
    transfer_leadership(cluster, 2, leader)
    away = next(store_id for store_id in (1, 2, 3) if store_id != leader)
    token = request_merge(cluster, 1, 2)
    cut_off_after_check(cluster, 1, away)
    merged_region(cluster.answer(token))
    for number in range(60):
        put(cluster, b"a%02d" % number, b"v" * 50)
        cluster.run(100)
        cluster.checkpoint(leader)
    cluster.heal()
    target = replica_on(cluster, away, 2)
    assert target is not None
    cluster.until(lambda: target.state is State.RESTORING, within_ms=30_000)
    cluster.core(away).set_disk(free_bytes=0, full=True)  # the installation cannot begin
    cluster.run(3)
    assert replica_on(cluster, away, 1) is not None
    cluster.crash(away, tear=False)
    cluster.restart(away)
    cluster.run(10)
    assert [replica.region_id for replica in replicas_on(cluster, away)] == [RIGHT]
    cluster.until(lambda: replicas_agree(cluster), within_ms=30_000)
    assert data_on(cluster, 1) == data_on(cluster, 2) == data_on(cluster, 3)
    for number in range(60):
        assert get(cluster, b"a%02d" % number) == b"v" * 50


@pytest.mark.slow
@pytest.mark.parametrize("crash", [False, True])
def test_the_snapshot_of_a_merged_region_deletes_source_keys_that_belong_to_a_newer_region(crash: bool) -> None:
    """The merged region was split again, so some keys of the source belong to a new region.

    Old keys that were not deleted would get into the new region's replica. So the store gets no replica of this region
    until they are deleted.
    """
    cluster = two_regions(config=SHORT_LOGS)
    put(cluster, b"a", b"1")
    put(cluster, b"z", b"1")
    leader = cluster.leader(2)
    transfer_leadership(cluster, 1, leader)
    away = next(store_id for store_id in (1, 2, 3) if store_id != leader)
    token = request_merge(cluster, 2, 1)
    cut_off_after_check(cluster, 2, away)
    whole = merged_region(cluster.answer(token))
    assert not cluster.answer(request_split(cluster, leader, b"m", region=whole)).refused
    for number in range(60):
        put(cluster, b"a%02d" % number, b"v" * 50)
        cluster.run(100)
        cluster.checkpoint(leader)
    cluster.heal()
    receiver = cluster.core(away).host.snapshot_receiver
    cluster.until(
        lambda: receiver.snapshot_range(LEFT) is not None and replica_on(cluster, away, 2) is None, within_ms=30_000
    )
    reach = receiver.snapshot_range(LEFT)
    assert reach is not None and (reach.start, reach.end) == (b"", b"")
    other = region(9, b"x", b"y")
    assert cluster.core(away).host.occupies(other)
    if crash:
        cluster.checkpoint(away)
        cluster.crash(away)
        cluster.restart(away)
    target = replica_on(cluster, leader, 1)
    assert target is not None
    cluster.until(lambda: applied(cluster, away) == target.applied, within_ms=30_000)
    assert [replica.region_id for replica in replicas_on(cluster, away)] == [LEFT]
    assert not cluster.core(away).host.occupies(other)
    engine = cluster.stores[StoreId(away)].engine
    for family in FAMILIES:
        assert list(engine.scan(family, *encode_bounds(b"m", b""))) == []


@pytest.mark.slow
def test_a_replica_that_an_incoming_snapshot_will_end_is_not_removed_before() -> None:
    """The merged region is split again while its snapshot arrives.

    If the source's replica were removed first, the deletion of its data would destroy data of the snapshot, and a
    replica of the new region would get the same keys.
    """
    cluster = two_regions(config=SHORT_LOGS)
    put(cluster, b"a", b"1")
    put(cluster, b"z", b"1")
    leader = cluster.leader(2)
    transfer_leadership(cluster, 1, leader)
    away = next(store_id for store_id in (1, 2, 3) if store_id != leader)
    token = request_merge(cluster, 2, 1)
    cut_off_after_check(cluster, 2, away)
    whole = merged_region(cluster.answer(token))
    for number in range(60):
        put(cluster, b"z%02d" % number, b"v" * 50)
        cluster.run(100)
        cluster.checkpoint(leader)
    cluster.loses = lambda _from, _to, frame: frame.kind == Kind.SNAPSHOT_CHUNK and decode_chunk(frame.body).last
    cluster.heal()
    core = cluster.core(away)
    cluster.until(lambda: core.host.meter.snapshot_bytes_received > 0, within_ms=30_000)
    _left, part = split_regions(cluster.answer(request_split(cluster, leader, b"m", region=whole)))
    source = replica_on(cluster, away, 2)
    assert source is not None
    gone = encode_body(PeerRemoved(source.peer_id, without_peers(source.region)))
    core.receive(b"M", encode(Kind.PEER_REMOVED, 0, 2, gone), cluster.now_ms)
    cluster.run(100)
    cluster.checkpoint(away)
    cluster._flush(cluster.stores[StoreId(away)])
    cluster.run(100)
    assign = Assign(ClusterId(5), StoreId(away), WORKER, (assigned_without_data(part),), ())
    core.receive(b"M", encode(Kind.ASSIGN, 0, 0, encode_body(assign)), cluster.now_ms)
    cluster.run(200)
    assert replica_on(cluster, away, part.id) is None, (
        "the worker must not create the replica, because the split of the snapshot's region will create it"
    )
    assert replica_on(cluster, away, 2) is source and core.host.changes.merges.is_busy(source), (
        "the source's replica must stay on this worker until the snapshot is installed"
    )
    cluster.loses = lambda _from, _to, _frame: False
    cluster.until(lambda: len(replicas_on(cluster, away)) == 2 and replicas_agree(cluster), within_ms=30_000)
    assert replica_on(cluster, away, 2) is None
    assert data_on(cluster, 1) == data_on(cluster, 2) == data_on(cluster, 3)


@pytest.mark.slow
@pytest.mark.pure_python
def test_the_snapshot_of_a_merged_region_waits_for_a_replica_that_must_repeat_a_split() -> None:
    """The source was split, and a crash has undone the split on this store.

    Only the log of the source can create the new region's replica again, and the log of the new region contains votes.
    """
    cluster = two_regions(config=msgspec.structs.replace(SHORT_LOGS, limits=LimitsSection(apply_turn_bytes=1)))
    leader = cluster.leader(2)
    transfer_leadership(cluster, 1, leader)
    away = next(store_id for store_id in (1, 2, 3) if store_id != leader)
    for number in range(9):
        put(cluster, b"n%d" % number, b"v")
    _left, part = split_regions(
        cluster.answer(request_split(cluster, leader, b"t", region=region_at_leader(cluster, 2)))
    )
    cluster.until(lambda: replicas_agree(cluster))
    token = request_merge(cluster, 2, 1)
    cut_off_after_check(cluster, 2, away)
    merged_region(cluster.answer(token))
    for number in range(60):
        put(cluster, b"a%02d" % number, b"v" * 50)
        cluster.run(100)
        cluster.checkpoint(leader)
    cluster.crash(away, tear=False)
    cluster.heal()
    cluster.restart(away)
    cluster.until(lambda: replica_on(cluster, away, 2) is not None)
    source = replica_on(cluster, away, 2)
    assert source is not None and replica_on(cluster, away, part.id) is None
    source.apply = lambda _turn: False  # type: ignore[method-assign]  # as if there were much to apply
    cluster.run(1500)
    assert replica_on(cluster, away, 2) is source and cluster.core(away).host.meter.snapshot_bytes_received
    del source.apply  # type: ignore[method-assign]
    cluster.core(away).host.touch(source)
    cluster.until(lambda: replicas_agree(cluster))
    assert replica_on(cluster, away, 2) is None and replica_on(cluster, away, part.id) is not None


def applied(cluster: Cluster, store_id: int) -> int:
    """The applied index of region 1 on a store."""
    replica = replica_on(cluster, store_id, 1)
    return 0 if replica is None else replica.applied


# ---- rollback -------------------------------------------------------------------------------------------------------


@pytest.mark.pure_python
def test_a_merge_is_rolled_back_if_the_target_has_changed() -> None:
    """The source serves again with a new epoch. The client gets the current descriptions of both regions."""
    cluster = two_regions()
    put(cluster, b"a", b"old")
    token = freeze_source(cluster, 1, 2)
    split = request_split(cluster, cluster.leader(2), b"t", region=region_at_leader(cluster, 2))
    assert not cluster.answer(split).refused
    detail = cluster.answer(token).detail
    assert isinstance(detail, errors.EpochNotMatch)
    ours, theirs = detail.regions
    assert ours.state is RegionState.RUNNING and ours.epoch.version == 3 and theirs.end == b"t"
    release_merge_entries(cluster, 2)
    assert get(cluster, b"a") == b"old"
    put(cluster, b"a", b"new")
    for store_id in (1, 2, 3):
        cluster.until(lambda store_id=store_id: not is_frozen(cluster, store_id))
        assert cluster.core(store_id).engine.get(ColumnFamily.META, merge_target_key(LEFT)) is None
    merged_region(cluster.answer(request_merge(cluster, 1, 2)))
    assert get(cluster, b"a") == b"new"
    cluster.until(lambda: replicas_agree(cluster))


@pytest.mark.pure_python
@pytest.mark.parametrize("merged_perhaps", [False, True])
def test_a_store_without_a_replica_of_the_target_lets_another_one_decide(merged_perhaps: bool) -> None:
    """The target's replica on this store was removed, perhaps before it had applied the commit of the merge.

    If the target still has the version from before the merge, the merge was not committed, and the source can serve
    again.
    """
    cluster = two_regions()
    put(cluster, b"a", b"1")
    transfer_leadership(cluster, 1, 3)
    transfer_leadership(cluster, 2, 1)
    freeze_source(cluster, 1, 2)
    target = replica_on(cluster, 3, 2)
    assert target is not None
    others = tuple(peer for peer in target.region.peers if peer.store_id != 3)
    removed = msgspec.structs.replace(target.region, peers=others, epoch=RegionEpoch(1 + merged_perhaps, 2))
    gone = encode_body(PeerRemoved(target.peer_id, removed))
    cluster.core(3).receive(b"M", encode(Kind.PEER_REMOVED, 0, 2, gone), cluster.now_ms)
    cluster.until(lambda: replica_on(cluster, 3, 2) is None)
    if not merged_perhaps:
        cluster.until(lambda: not any(is_frozen(cluster, store_id) for store_id in (1, 2, 3)))
        assert cluster.leader(1) == 3
        return
    cluster.until(lambda: cluster.leader(1) != 3)
    assert all(is_frozen(cluster, store_id) for store_id in (1, 2, 3))
    release_merge_entries(cluster, 2)
    cluster.until(lambda: replica_on(cluster, 1, 1) is None and replica_on(cluster, 2, 1) is None)
    assert get(cluster, b"a") == b"1"


@pytest.mark.pure_python
def test_a_merge_is_cancelled_if_the_targets_leader_lacks_entries_of_the_source() -> None:
    cluster = two_regions()
    leader = cluster.leader(1)
    transfer_leadership(cluster, 2, leader)
    token = freeze_source(cluster, 1, 2)
    source = replica_on(cluster, leader, 1)
    assert source is not None
    source.log.compact(source.applied)
    release_merge_entries(cluster, 2)
    assert isinstance(cluster.answer(token).detail, errors.EpochNotMatch)
    assert region_at_leader(cluster, 2).epoch.version == 2 and region_at_leader(cluster, 2).start == b"m"
    put(cluster, b"a", b"served")
    merged_region(cluster.answer(request_merge(cluster, 1, 2)))


def test_two_regions_that_are_merged_into_each_other_at_once_serve_again() -> None:
    cluster = two_regions()
    transfer_leadership(cluster, 1, 1)
    transfer_leadership(cluster, 2, 2)
    tokens = [request_merge(cluster, 1, 2), request_merge(cluster, 2, 1)]
    answers = [cluster.answer(token) for token in tokens]
    cluster.until(lambda: replicas_agree(cluster) and not any(is_frozen(cluster, 1, one) for one in (1, 2)))
    if all(answer.refused for answer in answers):
        assert len(replicas_on(cluster, 1)) == 2
    for key in (b"a", b"z"):
        put(cluster, key, b"v")
        assert get(cluster, key) == b"v"


def test_a_rollback_without_a_merge_is_refused() -> None:
    cluster = two_regions()
    leader = cluster.leader(1)
    source = replica_on(cluster, leader, 1)
    assert source is not None
    source.proposals.propose_admin(encode_body(RollbackMerge(RIGHT)), source.region.epoch, Waiter(b"Cz", 5, 9_000_000))
    cluster.core(leader).host.touch(source)
    assert cluster.answer((b"Cz", 5)).detail == errors.StaleCommand(LEFT)
    assert source.region.epoch == region_at_leader(cluster, 1).epoch


# ---- crashes and elections ------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.pure_python
@pytest.mark.parametrize("who", ["leader", "all"])
@pytest.mark.parametrize("after", ["frozen", "durable", "grown"])
def test_a_merge_continues_after_a_restart_between_two_steps(who: str, after: str) -> None:
    cluster = two_regions()
    put(cluster, b"a", b"old")
    put(cluster, b"z", b"old")
    freeze_source(cluster, 1, 2)
    if after == "durable":
        for store_id in (1, 2, 3):
            cluster.until(lambda store_id=store_id: is_frozen(cluster, store_id))
            cluster.checkpoint(store_id)
    if after == "grown":
        release_merge_entries(cluster, 2)
        cluster.until(lambda: replica_on(cluster, cluster.leader(2), 1) is None)
    victims = (1, 2, 3) if who == "all" else (cluster.leader(2),)
    for victim in victims:
        cluster.crash(victim)
    release_merge_entries(cluster, 2)
    cluster.run(20)
    for victim in victims:
        cluster.restart(victim)
    cluster.until(lambda: replicas_agree(cluster) and len(replicas_on(cluster, 1)) == 1, within_ms=30_000)
    assert [replica.region_id for replica in replicas_on(cluster, 1)] == [RIGHT]
    assert data_on(cluster, 1) == data_on(cluster, 2) == data_on(cluster, 3)
    for key in (b"a", b"z"):
        assert get(cluster, key) == b"old"
        put(cluster, key, b"new")
        assert get(cluster, key) == b"new"


@pytest.mark.pure_python
def test_new_leaders_of_both_regions_complete_a_merge() -> None:
    cluster = two_regions()
    put(cluster, b"a", b"old")
    freeze_source(cluster, 1, 2)
    for store_id in (1, 2, 3):
        cluster.until(lambda store_id=store_id: is_frozen(cluster, store_id))
    source_leader, target_leader = cluster.leader(1), cluster.leader(2)
    for region_id, leader in ((1, source_leader), (2, target_leader)):
        replica = replica_on(cluster, leader, region_id)
        assert replica is not None
        replica.transfer_leader(StoreId(leader % 3 + 1))
    cluster.run(1)
    release_merge_entries(cluster, 2)
    cluster.until(lambda: replicas_agree(cluster) and len(replicas_on(cluster, 1)) == 1, within_ms=30_000)
    assert get(cluster, b"a") == b"old"


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("who", ["one", "all"])
def test_random_crashes_during_merges_and_splits_lose_no_data(seed: int, who: str) -> None:
    cluster = Cluster(region(1, b"", b"3"), region(2, b"3", b"6"), region(3, b"6", b""), seed=seed)
    for region_id in (1, 2, 3):
        cluster.leader(region_id)
    rng = cluster.rng
    wanted: dict[bytes, bytes] = {}
    merges = 0
    for round_number in range(12):
        for number in range(3):
            key, value = b"%d-%d" % (rng.randrange(10), number), b"%d.%d" % (round_number, number)
            put(cluster, key, value)
            wanted[key] = value
        merges += ask_some_change(cluster)
        cluster.run(rng.randrange(14))
        if rng.random() < 0.5:
            cluster.checkpoint(rng.choice((1, 2, 3)))
        cluster.run(rng.randrange(6))
        victims = [rng.choice((1, 2, 3))] if who == "one" else [1, 2, 3]
        for victim in victims:
            cluster.crash(victim)
        cluster.run(rng.randrange(30))
        for victim in victims:
            cluster.restart(victim)
        cluster.run(rng.randrange(400))
    cluster.run(4000)
    cluster.until(lambda: replicas_agree(cluster), within_ms=30_000)
    assert merges > 0
    for key, value in wanted.items():
        assert get(cluster, key) == value
    cluster.run(1000)
    assert data_on(cluster, 1) == data_on(cluster, 2) == data_on(cluster, 3)


def ask_some_change(cluster: Cluster) -> int:
    """Request a split of some region, or the merge of a region with a neighbour on the same store. Returns the number
    of requested merges."""
    rng = cluster.rng
    leaders = [
        (store_id, replica)
        for store_id in (1, 2, 3)
        for replica in sorted(replicas_on(cluster, store_id), key=lambda replica: replica.region_id)
        if replica.leads
    ]
    if not leaders:
        return 0
    store_id, replica = rng.choice(leaders)
    if rng.random() < 0.4:
        at = b"%d-%d" % (rng.randrange(10), rng.randrange(100))
        if replica.region.covers(at) and replica.region.start != at:
            request_split(cluster, store_id, at, region=replica.region)
        return 0
    others: list[Region] = [other.region for other in replicas_on(cluster, store_id) if other is not replica]
    near = [one for one in others if one.end == replica.region.start != b"" or replica.region.end == one.start != b""]
    if not near:
        return 0
    target = near[rng.randrange(len(near))]
    request = MergeRequest(replica.region.epoch, target.id, target.epoch)
    cluster.send(store_id, Kind.MERGE_REGION, request, region_id=replica.region_id)
    return 1


def move_away(cluster: Cluster, store_id: int, region_id: int) -> list[MoveWorkerRequest]:
    """Move a region to another worker of its node. The region returns when the first worker requests it. Returns the
    first worker's requests for the region."""
    core, requests = cluster.core(store_id), list[MoveWorkerRequest]()

    def listen(_store: Store, frame: Frame) -> None:
        if frame.kind == Kind.MOVE_WORKER:
            requests.append(msgspec.msgpack.decode(frame.body, type=MoveWorkerRequest))
            if moved.region_id not in core.host.replicas:
                core.host.start_region(moved.region_id, cluster.now_ms)

    moved = core.host.stop(RegionId(region_id), PAUSED)
    cluster.on_manifest_frame = listen
    return requests


@pytest.mark.pure_python
def test_a_frozen_source_requests_the_target_from_another_worker() -> None:
    """The leader of the target commits the merge only if the frozen source is in the same worker."""
    cluster = two_regions()
    freeze_source(cluster, 1, 2)
    away = next(store_id for store_id in (1, 2, 3) if store_id not in (cluster.leader(1), cluster.leader(2)))
    cluster.until(lambda: is_frozen(cluster, away))
    requests = move_away(cluster, away, 2)
    cluster.until(lambda: replica_on(cluster, away, 2) is not None, within_ms=10_000)
    assert [(one.region_id, one.worker_id, one.for_merge) for one in requests] == [(RegionId(2), WORKER, False)]
    release_merge_entries(cluster, 2)
    cluster.until(lambda: replicas_agree(cluster) and not is_frozen(cluster, away), within_ms=20_000)
    assert data_on(cluster, 1) == data_on(cluster, 2) == data_on(cluster, 3)


@pytest.mark.pure_python
def test_a_target_that_waits_for_the_source_requests_it_from_another_worker() -> None:
    """The lagging replica of the source was moved to another worker after the check."""
    cluster = two_regions()
    put(cluster, b"a", b"1")
    leader = cluster.leader(1)
    away = next(store_id for store_id in (1, 2, 3) if store_id not in (leader, cluster.leader(2)))
    hold_merge_entries(cluster, 2)
    token = request_merge(cluster, 1, 2)
    cut_off_after_check(cluster, 1, away)
    release_merge_entries(cluster, 2)
    merged_region(cluster.answer(token))
    requests = move_away(cluster, away, 1)
    cluster.heal()
    cluster.until(lambda: replicas_agree(cluster), within_ms=20_000)
    assert [(one.region_id, one.worker_id) for one in requests] == [(RegionId(1), WORKER)]
    assert data_on(cluster, 1) == data_on(cluster, 2) == data_on(cluster, 3)


@pytest.mark.pure_python
@pytest.mark.parametrize("was_frozen", [False, True])
def test_an_outdated_replica_of_a_merged_region_ends_on_request_of_its_manifest(was_frozen: bool) -> None:
    """No log on this store will apply the merge, and no other store has a replica of the region."""
    cluster = two_regions()
    put(cluster, b"a", b"1")
    if was_frozen:
        freeze_source(cluster, 1, 2)
    left_over = replica_on(cluster, 3, 1)
    assert left_over is not None
    cluster.until(lambda: left_over.frozen == was_frozen)
    gone = encode_body(PeerRemoved(left_over.peer_id, without_peers(left_over.region)))
    cluster.core(3).receive(b"M", encode(Kind.PEER_REMOVED, 0, 1, gone), cluster.now_ms)
    cluster.until(lambda: replica_on(cluster, 3, 1) is None)
    assert not cluster.core(3).host.occupies(left_over.region)
    engine = cluster.stores[StoreId(3)].engine
    low, high = encode_bounds(left_over.region.start, left_over.region.end)
    cluster.until(lambda: not any(list(engine.scan(family, low, high)) for family in FAMILIES))


@pytest.mark.pure_python
def test_a_frozen_replica_that_missed_the_rollback_and_its_removal_ends() -> None:
    """No other replica sends anything to the frozen one. If the frozen replica did not end, the region could never
    return to this store."""
    cluster = two_regions()
    put(cluster, b"a", b"1")
    freeze_source(cluster, 1, 2)
    cluster.until(lambda: is_frozen(cluster, 3))
    cluster.cut(3)
    replica = replica_on(cluster, 3, 1)
    assert replica is not None
    newer = with_changes(thawed(replica.region), [PeerChange(PeerChangeKind.REMOVE, StoreId(3))])
    gone = encode_body(PeerRemoved(replica.peer_id, newer))
    cluster.core(3).receive(b"M", encode(Kind.PEER_REMOVED, 0, 1, gone), cluster.now_ms)
    cluster.until(lambda: replica_on(cluster, 3, 1) is None)
    tombstone = stored_region(cluster.stores[StoreId(3)].engine, LEFT)
    assert tombstone is not None and tombstone.epoch == newer.epoch


@pytest.mark.pure_python
def test_a_replica_that_is_frozen_by_a_snapshot_takes_part_in_the_merge() -> None:
    """The target's leader commits a merge only if its own worker knows that the source is frozen."""
    cluster = two_regions(config=SHORT_LOGS)
    leader = cluster.leader(1)
    away = next(store_id for store_id in (1, 2, 3) if store_id != leader)
    hold_merge_entries(cluster, 2)
    request_merge(cluster, 1, 2)
    cut_off_after_check(cluster, 1, away)
    cluster.until(lambda: is_frozen(cluster, leader))
    cluster.checkpoint(leader)
    source = cluster.core(leader).host.replicas[LEFT]
    source.log.compact(source.applied)
    cluster.heal()
    cluster.until(lambda: is_frozen(cluster, away))
    host = cluster.core(away).host
    assert host.meter.snapshots_taken == 1
    assert host.changes.merges.merge_of(RIGHT) == "region 1 is being merged into region 2"
