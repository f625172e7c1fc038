"""Changes of a region's members, with real worker cores on virtual time."""

import msgspec
import pytest

from nokv.proto import errors, kv
from nokv.proto.frame import Frame, Kind
from nokv.proto.ids import LATEST, PeerId, RegionId, StoreId
from nokv.proto.raft import Message, MessageType, decode_message, encode_message
from nokv.proto.region import Peer, PeerRole, RegionEpoch
from nokv.proto.replication.region_changes import ChangeRefusalReason
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily
from nokv.workers.region_changes.moves import moves
from nokv.workers.replica.states import State
from nokv.workers.state.move_record import read_move_records
from tests.server.workers.cluster import region
from tests.server.workers.region_changes.members import (
    ADD,
    DEMOTE,
    PROMOTE,
    REMOVE,
    VOTER,
    MemberCluster,
    fill,
    has_only_tombstone,
    member_cluster,
    roles,
)
from tests.server.workers.regions import (
    ONE,
    SHORT_LOGS,
    data_on,
    merged_region,
    request_merge,
    request_split,
    split_regions,
)


def refusal_reason(cluster: MemberCluster, token: tuple[bytes, int]) -> ChangeRefusalReason:
    detail = cluster.answer(token).detail
    assert isinstance(detail, errors.ChangeRefused), detail
    return ChangeRefusalReason(detail.code)


def test_a_new_learner_gets_a_snapshot_and_is_promoted() -> None:
    cluster = member_cluster()
    fill(cluster)
    added = cluster.change((ADD, 4))
    assert roles(cluster)[4] is PeerRole.LEARNER and added.epoch == RegionEpoch(1, 2)
    assert added.peer_on(StoreId(4)).id >= 5000, "the id of the new peer must be from group 0"  # type: ignore[union-attr]
    promoted = cluster.change((PROMOTE, 4))
    assert roles(cluster) == {1: VOTER, 2: VOTER, 3: VOTER, 4: VOTER} and promoted.epoch == RegionEpoch(1, 3)
    cluster.until(lambda: cluster.has_caught_up(4))
    assert data_on(cluster, 4) == data_on(cluster, 1)
    cluster.write(b"after", b"v")
    cluster.until(lambda: cluster.has_caught_up(4))
    assert data_on(cluster, 4) == data_on(cluster, 1)


def test_a_learner_that_has_died_after_its_copy_is_not_promoted() -> None:
    cluster = member_cluster()
    cluster.change((ADD, 4))
    cluster.until(lambda: cluster.has_caught_up(4))
    cluster.crash(4)
    cluster.run(2500)
    assert (
        refusal_reason(cluster, cluster.request_change(cluster.leader(), (PROMOTE, 4)))
        is ChangeRefusalReason.NOT_CAUGHT_UP
    )
    assert roles(cluster)[4] is PeerRole.LEARNER


def test_a_change_is_refused_with_a_description_of_the_pending_one() -> None:
    cluster = member_cluster()
    leader = cluster.leader()
    cluster.oracle_answers = False  # the first change waits for an id
    first = cluster.request_change(leader, (ADD, 4))
    cluster.run(10)
    detail = cluster.answer(cluster.request_change(leader, (REMOVE, 2))).detail
    reason = "another change is under way (add a learner on store 4), for 4.5 s at most"
    assert detail == errors.ChangeRefused(ONE, ChangeRefusalReason.PENDING, reason)
    cluster.oracle_answers = True
    assert not cluster.answer(first).refused


def test_a_replica_is_replaced_in_one_joint_step_under_writes() -> None:
    """No data is lost, and the removed store keeps no data of the region."""
    cluster = member_cluster()
    fill(cluster)
    leader = cluster.leader()
    old = next(store for store in (1, 2, 3) if store != leader)
    cluster.change((ADD, 4))
    tokens = []
    for number in range(40):
        tokens.append(cluster.put(leader, b"during%02d" % number, b"v", epoch=cluster.newest_region().epoch))
        cluster.run(3)
    after = cluster.change((PROMOTE, 4), (REMOVE, old))
    assert roles(cluster) == {store: VOTER for store in (1, 2, 3, 4) if store != old}
    assert after.epoch.conf_ver == 6, (
        "conf_ver rises by 1 for the learner, and by 2 each for entering and leaving the joint configuration"
    )
    for number, token in enumerate(tokens):
        if not cluster.answer(token).refused:
            assert cluster.read(b"during%02d" % number) == b"v"
    cluster.until(lambda: has_only_tombstone(cluster, old), within_ms=20_000)
    assert cluster.read(b"k0007") == b"v7" * 20
    cluster.until(lambda: cluster.has_caught_up(4))
    assert data_on(cluster, 4) == data_on(cluster, cluster.leader())


def test_a_leader_that_is_to_be_removed_transfers_its_leadership_first() -> None:
    cluster = member_cluster()
    fill(cluster, 10)
    leader = cluster.leader()
    term = cluster.replica(leader).term  # type: ignore[union-attr]
    cluster.change((REMOVE, leader))
    assert leader not in roles(cluster) and len(roles(cluster)) == 2
    replica = cluster.replica(cluster.leader())
    assert replica is not None and replica.term == term + 1, (
        "the leadership was not transferred, but a follower had an election timeout"
    )
    cluster.until(lambda: has_only_tombstone(cluster, leader), within_ms=20_000)
    assert cluster.read(b"k0003") == b"v3" * 20


def test_a_replica_on_a_failed_store_is_replaced() -> None:
    cluster = member_cluster()
    fill(cluster)
    dead = next(store for store in (1, 2, 3) if store != cluster.leader())
    cluster.crash(dead)
    cluster.change((ADD, 4))
    cluster.change((PROMOTE, 4), (REMOVE, dead))
    assert dead not in roles(cluster)
    cluster.restart(dead)
    cluster.until(lambda: has_only_tombstone(cluster, dead), within_ms=20_000)
    cluster.write(b"after", b"v")
    assert cluster.read(b"after") == b"v"


def test_a_removal_that_would_cost_the_quorum_is_refused() -> None:
    cluster = member_cluster()
    fill(cluster, 5)
    leader = cluster.leader()
    others = [store for store in (1, 2, 3) if store != leader]
    cluster.crash(others[0])
    cluster.run(3000)
    assert refusal_reason(cluster, cluster.request_change(leader, (REMOVE, others[1]))) is ChangeRefusalReason.QUORUM
    cluster.change((REMOVE, others[0]))
    assert set(roles(cluster)) == {leader, others[1]}


def test_each_refusal_has_its_reason() -> None:
    cluster = member_cluster()
    fill(cluster, 5)
    leader = cluster.leader()
    cluster.oracle_answers = False
    assert refusal_reason(cluster, cluster.request_change(leader, (ADD, 4))) is ChangeRefusalReason.NOT_READY, (
        "group 0 has not allocated an id for the new replica yet"
    )
    first, second = cluster.request_change(leader, (ADD, 4)), cluster.request_change(leader, (REMOVE, 3))
    assert refusal_reason(cluster, second) is ChangeRefusalReason.PENDING
    assert refusal_reason(cluster, first) is ChangeRefusalReason.NOT_READY
    cluster.oracle_answers = True
    cluster.manifests_notify = False
    cluster.change((ADD, 4))
    assert refusal_reason(cluster, cluster.request_change(leader, (PROMOTE, 4))) is ChangeRefusalReason.NOT_CAUGHT_UP, (
        "store 4 has not created its replica yet"
    )
    assert refusal_reason(cluster, cluster.request_change(leader, (PROMOTE, 9))) is ChangeRefusalReason.IMPOSSIBLE
    stale = cluster.answer(cluster.request_change(leader, (REMOVE, 4), region=region())).detail
    assert stale == errors.EpochNotMatch(ONE, (cluster.newest_region(),))
    follower = next(store for store in (1, 2, 3) if store != leader)
    assert isinstance(cluster.answer(cluster.request_change(follower, (REMOVE, 4))).detail, errors.NotLeader)
    assert cluster.change((REMOVE, 4)) == cluster.change((REMOVE, 4)), "a repeated change has no effect"


def test_a_learner_does_not_count_for_the_quorum() -> None:
    cluster = member_cluster()
    fill(cluster, 5)
    cluster.change((ADD, 4))
    cluster.until(lambda: cluster.has_caught_up(4))
    leader = cluster.leader()
    others = [store for store in (1, 2, 3) if store != leader]
    for store in others:
        cluster.crash(store)
    token = cluster.put(leader, b"lonely", b"v", epoch=cluster.newest_region().epoch)
    assert cluster.answer(token).refused
    cluster.restart(others[0])
    cluster.write(b"company", b"v")
    assert cluster.read(b"company") == b"v"


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(4))
def test_a_joint_configuration_survives_a_crash_of_all_stores(seed: int) -> None:
    """The next leader leaves the joint configuration."""
    cluster = member_cluster(seed=seed)
    fill(cluster, 20)
    old = next(store for store in (1, 2, 3) if store != cluster.leader())
    cluster.change((ADD, 4))
    cluster.until(lambda: cluster.has_caught_up(4), within_ms=20_000)
    cluster.make_joint((PROMOTE, 4), (REMOVE, old))
    cluster.run(500)
    if seed % 2:
        for store in cluster.stores:
            cluster.checkpoint(store)
    for store in cluster.stores:
        cluster.crash(store)
    for store in cluster.stores:
        cluster.restart(store)
    cluster.run(2000)
    assert cluster.newest_region().joint, (
        "the region must stay joint while the entry that ends this configuration is lost"
    )
    joint = [
        replica for store in cluster.stores if (replica := cluster.replica(store)) is not None and replica.region.joint
    ]
    for replica in joint:
        config = replica.node.status().config
        assert config.joint and len(config.outgoing) == 3 and len(config.incoming) == 3
    cluster.allow_leaving_joint()
    cluster.until(lambda: not cluster.newest_region().joint, within_ms=20_000)
    assert roles(cluster) == {store: VOTER for store in (1, 2, 3, 4) if store != old}
    cluster.until(lambda: has_only_tombstone(cluster, old), within_ms=20_000)
    assert cluster.read(b"k0007") == b"v7" * 20


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_removed_replica_still_votes_until_the_others_durably_know_of_its_removal(seed: int) -> None:
    """The removed replica is the first to learn that its removal is committed.

    After the removed replica has learned of its removal, the other stores lose data that was not durable, and need the
    vote of the removed replica.
    """
    cluster = member_cluster(seed=seed)
    fill(cluster, 20)
    leader = cluster.leader()
    old, dead = (store for store in (1, 2, 3) if store != leader)
    cluster.change((ADD, 4))
    cluster.until(lambda: cluster.has_caught_up(4), within_ms=20_000)
    cluster.make_joint((PROMOTE, 4), (REMOVE, old))
    cluster.crash(dead)
    cluster.allow_leaving_joint()

    def has_heard() -> bool:
        replica = cluster.replica(old)
        return replica is None or replica.state is State.REMOVED

    cluster.until(has_heard, within_ms=20_000)
    for store in (leader, 4):
        cluster.crash(store, tear=False)
        cluster.restart(store)
    cluster.run(500)
    cluster.until(lambda: not cluster.newest_region().joint, within_ms=20_000)
    assert cluster.read(b"k0007") == b"v7" * 20
    cluster.write(b"after", b"v")
    cluster.until(lambda: has_only_tombstone(cluster, old), within_ms=20_000)


def test_one_majority_of_a_joint_configuration_cannot_commit() -> None:
    cluster = member_cluster(5)
    fill(cluster, 10)
    leader = cluster.leader()
    old = [store for store in (1, 2, 3) if store != leader]
    cluster.change((ADD, 4))
    cluster.change((ADD, 5))
    cluster.until(lambda: cluster.has_caught_up(4) and cluster.has_caught_up(5), within_ms=20_000)
    cluster.make_joint((PROMOTE, 4), (PROMOTE, 5), (REMOVE, old[0]), (REMOVE, old[1]))
    cluster.run(300)
    for store in old:
        cluster.crash(store)
    cluster.allow_leaving_joint()
    cluster.run(5000)
    assert cluster.newest_region().joint, "the region must stay joint without a majority of the old voters"
    cluster.restart(old[0])
    cluster.until(lambda: not cluster.newest_region().joint, within_ms=30_000)
    assert set(roles(cluster)) == {leader, 4, 5}


def test_a_replica_that_was_unreachable_during_its_removal_ends_later() -> None:
    cluster = member_cluster()
    fill(cluster)
    away = next(store for store in (1, 2, 3) if store != cluster.leader())
    cluster.cut(away)
    cluster.manifests_notify = False
    cluster.change((REMOVE, away))
    cluster.run(3000)
    assert cluster.replica(away) is not None, "an unreachable replica cannot know that it was removed"
    term = cluster.replica(cluster.leader()).term  # type: ignore[union-attr]
    cluster.heal()
    cluster.run(3000)
    cluster.manifests_notify = True
    cluster.until(lambda: has_only_tombstone(cluster, away), within_ms=20_000)
    assert cluster.replica(cluster.leader()).term == term, "the removed replica must not cause an election"  # type: ignore[union-attr]


def test_neither_late_messages_nor_old_assignments_recreate_a_removed_replica() -> None:
    """An assignment with a newer description of the region creates a new replica."""
    cluster = member_cluster()
    fill(cluster)
    founding = cluster.newest_region()
    gone = next(store for store in (1, 2, 3) if store != cluster.leader())
    cluster.change((REMOVE, gone))
    cluster.until(lambda: has_only_tombstone(cluster, gone), within_ms=20_000)
    store = cluster.stores[StoreId(gone)]
    old_id = founding.peer_on(StoreId(gone)).id  # type: ignore[union-attr]
    vote = Message(MessageType.VOTE, to=old_id, sender=PeerId(101), term=99)  # type: ignore[arg-type]
    from nokv.proto.frame import encode

    store.inbox.append((b"P", encode(Kind.RAFT, 1, ONE, encode_message(vote))))
    cluster.assign(store, founding)
    cluster.run(2000)
    assert has_only_tombstone(cluster, gone)
    cluster.crash(gone)
    cluster.restart(gone)
    cluster.assign(store, founding)
    cluster.run(2000)
    assert has_only_tombstone(cluster, gone)
    back = cluster.change((ADD, gone))
    assert back.peer_on(StoreId(gone)).id > old_id  # type: ignore[union-attr]
    cluster.change((PROMOTE, gone))
    cluster.until(lambda: cluster.has_caught_up(gone), within_ms=20_000)
    assert data_on(cluster, gone) == data_on(cluster, cluster.leader())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_the_data_of_a_removed_replica_is_deleted_despite_crashes(seed: int) -> None:
    cluster = member_cluster(seed=seed)
    fill(cluster)
    gone = next(store for store in (1, 2, 3) if store != cluster.leader())
    cluster.change((REMOVE, gone))
    for round in range(5):
        cluster.run(seed % 6 * 7 + round * 13)
        if (seed + round) % 2:
            cluster.checkpoint(gone)
        cluster.crash(gone)
        cluster.restart(gone)
        cluster.run(30)
    cluster.until(lambda: has_only_tombstone(cluster, gone), within_ms=30_000)
    cluster.crash(gone)
    cluster.restart(gone)
    cluster.until(lambda: has_only_tombstone(cluster, gone), within_ms=30_000)
    low, _high = keys.encode_bounds(b"", b"")
    assert cluster.stores[StoreId(gone)].engine.get(ColumnFamily.META, keys.apply_state_key(ONE)) is None and low == b""


@pytest.mark.pure_python
@pytest.mark.parametrize("restart", [False, True])
def test_a_region_with_a_new_range_returns_after_its_old_data_is_deleted(
    restart: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker finds the unfinished deletion by the region's id.

    A restart during the deletion would otherwise delete the log of the new replica.
    """
    cluster = MemberCluster(region(1, b"m", b""), region(2, b"", b"m", stores=2), config=SHORT_LOGS)
    cluster.write(b"z", b"v")
    monkeypatch.setattr(moves, "DELETED_RECORDS_MAX", 0)  # no data is deleted
    cluster.change((REMOVE, 3))
    whole = merged_region(cluster.answer(request_merge(cluster, 2, 1)))
    left, _right = split_regions(cluster.answer(request_split(cluster, cluster.leader(), b"m", region=whole)))
    assert (left.id, left.start, left.end) == (ONE, b"", b"m")
    cluster.change((ADD, 3))
    cluster.run(1500)
    assert read_move_records(cluster.core(3).engine)
    if restart:
        cluster.checkpoint(3)
        cluster.crash(3)
        cluster.restart(3)
    else:
        monkeypatch.undo()
    cluster.until(lambda: cluster.has_caught_up(3))
    assert not read_move_records(cluster.core(3).engine)


def is_append(frame: Frame) -> bool:
    return frame.kind == Kind.RAFT and decode_message(frame.body).type is MessageType.APP


@pytest.mark.parametrize("lost_ms", [0, 2000])
def test_a_follower_catches_up_from_a_leader_that_it_does_not_know(lost_ms: int) -> None:
    """The leader was added while the follower was unreachable, so the follower replies to the address in the message.

    If the new leader's first append is lost, only the reply to a heartbeat makes the leader send another append.
    """
    cluster = member_cluster()
    fill(cluster, 30)
    leader = cluster.leader()
    away, old = (store for store in (1, 2, 3) if store != leader)
    cluster.cut(away)
    cluster.change((ADD, 4))
    cluster.change((PROMOTE, 4))
    cluster.until(lambda: cluster.has_caught_up(4), within_ms=20_000)
    cluster.replica(cluster.leader()).transfer_leader(StoreId(4))  # type: ignore[union-attr]
    cluster.until(lambda: cluster.leader() == 4)
    cluster.loses = lambda source, target, frame: (source, target) == (4, away) and is_append(frame)
    cluster.heal()
    cluster.run(lost_ms)
    cluster.loses = lambda _source, _target, _frame: False
    if lost_ms:
        cluster.until(lambda: cluster.has_caught_up(away), within_ms=5000)
    cluster.crash(leader)
    cluster.until(lambda: cluster.leader() == 4 and cluster.has_caught_up(away), within_ms=30_000)
    cluster.write(b"with", b"it")
    assert old in cluster.stores, (
        "the write needed the voter that was unreachable, because another of the four voters is down"
    )
    assert cluster.replica(away).region == cluster.newest_region()  # type: ignore[union-attr]


def test_a_region_with_one_replica_moves_to_another_store() -> None:
    cluster = MemberCluster(region(stores=1), stores=2, config=SHORT_LOGS)
    fill(cluster, 10)
    cluster.change((ADD, 2))
    cluster.change((PROMOTE, 2))
    cluster.change((REMOVE, 1))
    assert roles(cluster) == {2: VOTER}
    cluster.until(lambda: has_only_tombstone(cluster, 1), within_ms=20_000)
    assert cluster.read(b"k0003") == b"v3" * 20


def test_a_leader_is_demoted_to_a_learner() -> None:
    cluster = member_cluster()
    fill(cluster, 5)
    leader = cluster.leader()
    cluster.change((DEMOTE, leader))
    assert roles(cluster)[leader] is PeerRole.LEARNER and cluster.leader() != leader
    cluster.write(b"after", b"v")
    cluster.until(lambda: cluster.has_caught_up(leader))
    assert data_on(cluster, leader) == data_on(cluster, cluster.leader())
    assert RegionId(1) == ONE


def test_a_leadership_transfer_to_a_learner_is_refused() -> None:
    """Raft would ignore the transfer, but the leader would have given up its lease."""
    cluster = member_cluster()
    fill(cluster)
    cluster.change((ADD, 4))
    store_id = cluster.leader()
    leader = cluster.core(store_id).host.replicas[ONE]
    before = leader.pipeline.meter.lease_reads
    assert isinstance(leader.transfer_leader(StoreId(4)), errors.InvalidArgument)
    for _ in range(3):
        request = kv.GetRequest(cluster.newest_region().epoch, b"k", LATEST)
        assert not cluster.answer(cluster.send(store_id, Kind.KV_GET, request)).refused
    assert leader.pipeline.meter.lease_reads > before


@pytest.mark.pure_python
@pytest.mark.parametrize(
    ("voters", "learners", "wanted"),
    [
        ([], [], True),
        ([5, 5], [], False),
        ([9, 5], [], True),
        ([9, 9], [], True),
        ([5, 5, 9], [], True),
        ([], [0], True),
        ([5], [9], False),
    ],
)
def test_a_leader_waits_for_its_own_sync_only_if_another_voter_has_more(
    voters: list[int], learners: list[int], wanted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = member_cluster()
    leader = cluster.core(cluster.leader()).host.replicas[ONE]
    matches = {leader.peer_id: 5} | {PeerId(1000 + at): match for at, match in enumerate(voters + learners)}
    members = [
        Peer(peer_id, StoreId(peer_id), PeerRole.LEARNER if at > len(voters) else PeerRole.VOTER)
        for at, peer_id in enumerate(matches)
    ]
    monkeypatch.setattr(type(leader.node), "match_indexes", lambda _node: matches)
    leader.machine.region = msgspec.structs.replace(leader.region, peers=tuple(members))
    assert leader.wants_own_sync() == wanted
