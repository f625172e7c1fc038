"""Splits of regions, with real worker cores on virtual time."""

import msgspec
import pytest

from nokv.config import LimitsSection, NodeConfig
from nokv.proto import errors, kv
from nokv.proto.control import Assign, TransferLeaderRequest
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import LATEST, ClusterId, PeerId, RegionId, StoreId, Term
from nokv.proto.raft import Message, MessageType, encode_message
from nokv.proto.region import FIRST_EPOCH, RegionEpoch
from nokv.proto.replication.region_changes import PeerIdsGrant, PeerRemoved, SplitRequest
from nokv.region.route_table import tiling_fault
from nokv.region.split import ids_needed, split
from nokv.workers.replica.states import State
from tests.server.workers.cluster import WORKER, Cluster
from tests.server.workers.regions import (
    ONE,
    SHORT_LOGS,
    assigned_without_data,
    data_on,
    get,
    put,
    replicas_agree,
    replicas_on,
    request_split,
    split_regions,
    undo_split_on_one_store,
)


def test_a_read_that_was_admitted_before_a_split_is_refused_after_it() -> None:
    """The leader of the new region may have accepted writes to the key since the split."""
    cluster = Cluster()
    put(cluster, b"k", b"v")
    (replica,) = [replica for store_id in cluster.stores for replica in replicas_on(cluster, store_id) if replica.leads]
    read = kv.GetRequest(FIRST_EPOCH, b"k", LATEST)
    assert isinstance(replica.machine.read(read), kv.GetReply)
    assert not cluster.answer(request_split(cluster, replica.region.peer(replica.peer_id).store_id, b"h")).refused
    refused = replica.machine.read(read)
    assert isinstance(refused, errors.EpochNotMatch)
    assert refused.regions == (replica.region,)


def test_both_regions_serve_at_once_after_a_split() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    for key in (b"a", b"m", b"z"):
        cluster.answer(cluster.put(leader, key, b"old"))
    left, right = split_regions(cluster.answer(request_split(cluster, leader, b"m")))
    assert (left.id, left.end, right.start, right.end) == (1, b"m", b"m", b"")
    assert left.epoch == right.epoch == RegionEpoch(2, 1)
    assert cluster.leader(right.id) == leader
    for key in (b"a", b"m", b"z"):
        assert get(cluster, key) == b"old"
        put(cluster, key, b"new")
        assert get(cluster, key) == b"new"
    cluster.until(lambda: replicas_agree(cluster))
    assert data_on(cluster, 1) == data_on(cluster, 2) == data_on(cluster, 3)
    assert len(replicas_on(cluster, 1)) == 2


@pytest.mark.parametrize("seed", range(8))
def test_a_new_region_has_a_leader_within_a_few_round_trips(seed: int) -> None:
    """A few round trips take much less than a tick of 100 ms. The other stores apply the split after the first vote
    request."""
    cluster = Cluster(seed=seed)
    leader = cluster.leader()
    cluster.run(10 * (seed % 8))
    _left, right = split_regions(cluster.answer(request_split(cluster, leader, b"m")))
    began_ms = cluster.now_ms
    assert cluster.leader(right.id) == leader
    assert cluster.now_ms - began_ms < 25


def test_one_request_splits_a_region_at_many_keys() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    keys = tuple(b"%02d" % number for number in range(20))
    parts = split_regions(cluster.answer(request_split(cluster, leader, *keys)))
    assert len(parts) == 21 and tiling_fault(parts) is None
    for part in parts:
        cluster.leader(part.id)
    cluster.until(lambda: replicas_agree(cluster))
    for number, key in enumerate(keys):
        put(cluster, key, b"%d" % number)
        assert get(cluster, key) == b"%d" % number


def test_requests_with_the_old_epoch_are_refused_with_both_regions() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    left, right = split_regions(cluster.answer(request_split(cluster, leader, b"m")))
    for key in (b"a", b"z"):
        detail = cluster.answer(cluster.put(leader, key, b"v")).detail
        assert detail == errors.EpochNotMatch(ONE, (left, right))


def test_requests_that_were_admitted_before_a_split_are_refused_after_it() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    cluster.answer(cluster.put(leader, b"z", b"old"))
    replica = cluster.core(leader).host.replicas[ONE]
    followers = [store_id for store_id in cluster.stores if store_id != leader]
    split = request_split(cluster, leader, b"m")
    cluster.until(lambda: len(replica.pipeline) > 0)
    replica.lease.drop()
    cluster.delay_ms = 20  # the read then needs a confirmation that arrives after the entry
    tokens = [cluster.put(leader, b"z", b"lost"), cluster.get(leader, b"z"), cluster.put(leader, b"a", b"lost")]
    assert followers and not cluster.answer(split).refused
    for token in tokens:
        answer = cluster.answer(token)
        assert isinstance(answer.detail, errors.EpochNotMatch | errors.StaleCommand)
    assert get(cluster, b"z") == b"old" and get(cluster, b"a") is None


@pytest.mark.parametrize("keys", [(), (b"",), (b"b", b"a"), (b"k" * 401,), tuple(b"%03d" % n for n in range(65))])
def test_invalid_split_requests_are_refused(keys: tuple[bytes, ...]) -> None:
    cluster = Cluster()
    leader = cluster.leader()
    assert isinstance(cluster.answer(request_split(cluster, leader, *keys)).detail, errors.InvalidArgument)
    follower = next(int(store_id) for store_id in cluster.stores if store_id != leader)
    cluster.run(300)
    assert isinstance(cluster.answer(request_split(cluster, follower, b"m")).detail, errors.NotLeader)
    garbage = cluster.send(leader, Kind.SPLIT_REGION, kv.GetReply(b"x"))
    assert isinstance(cluster.answer(garbage).detail, errors.MalformedFrame)
    unknown = cluster.send(leader, Kind.SPLIT_REGION, SplitRequest(FIRST_EPOCH, (b"m",)), region_id=77)
    assert cluster.answer(unknown).detail == errors.EpochNotMatch(RegionId(77))


def test_a_repeated_split_at_an_existing_boundary_succeeds() -> None:
    """A client that has not received the reply repeats the request."""
    cluster = Cluster()
    leader = cluster.leader()
    left, right = split_regions(cluster.answer(request_split(cluster, leader, b"m")))
    assert isinstance(cluster.answer(request_split(cluster, leader, b"m")).detail, errors.EpochNotMatch)
    assert isinstance(cluster.answer(request_split(cluster, leader, b"m", region=left)).detail, errors.InvalidArgument)
    cluster.leader(right.id)
    assert split_regions(cluster.answer(request_split(cluster, leader, b"m", region=right))) == (right,)


def test_a_second_split_is_refused_while_the_first_one_is_pending() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    tokens = [request_split(cluster, leader, b"g"), request_split(cluster, leader, b"t")]
    answers = [cluster.answer(token) for token in tokens]
    assert [answer.refused for answer in answers] == [False, True]
    assert isinstance(answers[1].detail, errors.ServerIsBusy)


def test_a_split_waits_for_its_ids_until_its_deadline() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    cluster.oracle_answers = False
    assert isinstance(cluster.answer(request_split(cluster, leader, b"m")).detail, errors.DeadlineExceeded)
    token = request_split(cluster, leader, b"m")
    cluster.run(500)
    cluster.oracle_answers = True
    assert len(split_regions(cluster.answer(token))) == 2


def test_raft_messages_for_an_unknown_region_create_no_replica() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    for kind in (MessageType.APP, MessageType.VOTE, MessageType.HEARTBEAT, MessageType.SNAP):
        body = encode_message(Message(type=kind, to=PeerId(5001), sender=PeerId(5002), term=Term(6)))
        cluster.core(leader).receive(b"P", encode(Kind.RAFT, 0, 5000, body), cluster.now_ms)
    cluster.run(100)
    assert [replica.region_id for replica in replicas_on(cluster, leader)] == [1]
    assert len(split_regions(cluster.answer(request_split(cluster, leader, b"m")))) == 2
    cluster.until(lambda: replicas_agree(cluster))


def test_a_write_to_the_new_region_stays_above_reads_before_the_split() -> None:
    """The first leader of the new region knows which reads the old region has answered."""
    cluster = Cluster()
    leader = cluster.leader()
    cluster.answer(cluster.put(leader, b"z", b"old"))
    early = cluster.timestamp()
    ts = cluster.timestamp()
    assert cluster.value(cluster.answer(cluster.get(leader, b"z", ts=ts))) == b"old"
    _left, right = split_regions(cluster.answer(request_split(cluster, leader, b"m")))
    cluster.oracle_answers = False  # the new leader needs no timestamp from the oracle
    cluster.leader(right.id)
    mutation = kv.Mutation(kv.MutationOp.PUT, b"z", b"new")
    body = kv.OnePhaseRequest(right.epoch, (mutation,), early, True)
    cluster.answer(cluster.send(leader, Kind.KV_ONE_PHASE, body, region_id=right.id))
    again = cluster.send(leader, Kind.KV_GET, kv.GetRequest(right.epoch, b"z", ts), region_id=right.id)
    assert cluster.value(cluster.answer(again)) == b"old"


@pytest.mark.slow
def test_a_store_that_missed_a_split_gets_snapshots_of_both_regions() -> None:
    """The log entry with the split was compacted while the store was away."""
    cluster = Cluster(config=SHORT_LOGS)
    leader = cluster.leader()
    away = next(int(store_id) for store_id in cluster.stores if store_id != leader)
    cluster.answer(cluster.put(leader, b"z", b"old"))
    cluster.run(300)
    cluster.crash(away)
    left, right = split_regions(cluster.answer(request_split(cluster, leader, b"m")))
    for number in range(60):
        put(cluster, b"a%02d" % number, b"v" * 50)
        put(cluster, b"z%02d" % number, b"v" * 50)
        cluster.run(100)
        cluster.checkpoint(leader)
    assert all(replica.log.first_index() > 20 for replica in replicas_on(cluster, leader))
    cluster.restart(away)
    cluster.run(3000)
    assert [replica.region for replica in replicas_on(cluster, away)] == [left]
    tell = Assign(ClusterId(5), StoreId(away), WORKER, (assigned_without_data(right),), ())
    for _ in range(2):
        cluster.stores[StoreId(away)].inbox.append((b"M", encode(Kind.ASSIGN, 0, 0, encode_body(tell))))
        cluster.run(5)
    assert len(replicas_on(cluster, away)) == 2
    cluster.crash(away)  # no checkpoint contains the new region yet
    cluster.restart(away)
    cluster.run(1000)
    cluster.stores[StoreId(away)].inbox.append((b"M", encode(Kind.ASSIGN, 0, 0, encode_body(tell))))
    cluster.until(lambda: replicas_agree(cluster), within_ms=30_000)
    assert data_on(cluster, 1) == data_on(cluster, 2) == data_on(cluster, 3)


def test_a_region_whose_split_is_repeated_after_a_crash_respects_the_lease_of_its_leader() -> None:
    """Before the crash, the replica has promised its leader not to vote for a while.

    After the restart, this store becomes leader of the old region. A new leader of the old region would normally start
    an election in the new region at once.
    """
    cluster = Cluster(config=NodeConfig(limits=LimitsSection(apply_turn_bytes=1)))
    leader = cluster.leader()
    away, third = (int(store_id) for store_id in cluster.stores if store_id != leader)
    for number in range(40):
        put(cluster, b"%02d" % number, b"v")
    _left, right = split_regions(cluster.answer(request_split(cluster, leader, b"m")))
    cluster.until(lambda: replicas_agree(cluster))
    old = cluster.core(leader).host.replicas[right.id]
    cluster.blocked = {(leader, third), (third, leader)}
    cluster.run(1500)  # after this time, the third store would vote for any candidate
    assert get(cluster, b"z") is None and old.lease.valid(old.term, cluster.now_ms)
    cluster.crash(away, tear=False)
    cluster.restart(away)
    cluster.until(lambda: bool(replicas_on(cluster, away)))
    (parent,) = replicas_on(cluster, away)
    cluster.send(leader, Kind.TRANSFER_LEADER, TransferLeaderRequest(StoreId(away)))
    cluster.until(lambda: parent.leads)
    cluster.cut(leader)
    assert replicas_on(cluster, away) == [parent], (
        "the new leader must have only the parent, because it has not applied the split yet"
    )
    cluster.until(lambda: any(replica.leads for replica in replicas_on(cluster, away) if replica is not parent))
    assert not old.lease.valid(old.term, cluster.now_ms)


def test_a_removed_replica_repeats_its_split_before_it_ends() -> None:
    """The log of the new region is already on this store. No other replica could create the replica that owns this
    log."""
    config = NodeConfig(limits=LimitsSection(apply_turn_bytes=1))
    cluster = Cluster(config=config)
    away, left, right = undo_split_on_one_store(cluster)
    (replica,) = replicas_on(cluster, away)
    others = tuple(one for one in left.peers if one.store_id != away)
    gone = PeerRemoved(replica.peer_id, msgspec.structs.replace(left, peers=others, epoch=RegionEpoch(2, 2)))
    for _ in range(20):
        cluster.stores[StoreId(away)].inbox.append((b"M", encode(Kind.PEER_REMOVED, 0, left.id, encode_body(gone))))
        cluster.run(100)
    assert [replica.region for replica in replicas_on(cluster, away)] == [right]


@pytest.mark.slow
@pytest.mark.pure_python
def test_a_snapshot_waits_until_a_repeated_split_is_durable() -> None:
    """After the snapshot, the log begins after the split, so the store could not repeat the split again."""
    cluster = Cluster(config=msgspec.structs.replace(SHORT_LOGS, limits=LimitsSection(apply_turn_bytes=1)))
    leader = cluster.leader()
    away = next(int(store_id) for store_id in cluster.stores if store_id != leader)
    for number in range(9):
        put(cluster, b"%02d" % number, b"v")
    left, right = split_regions(cluster.answer(request_split(cluster, leader, b"m")))
    cluster.until(lambda: len(replicas_on(cluster, away)) == 2 and replicas_agree(cluster))
    cluster.crash(away, tear=False)
    for number in range(60):
        put(cluster, b"a%02d" % number, b"v" * 50)
        cluster.run(100)
        cluster.checkpoint(leader)
    cluster.restart(away)
    cluster.until(lambda: bool(replicas_on(cluster, away)))
    (replica,) = replicas_on(cluster, away)
    replica.apply = lambda _turn: False  # type: ignore[method-assign]  # as if there were much to apply
    cluster.run(1500)
    assert replica.state is not State.RESTORING and cluster.core(away).host.meter.snapshot_bytes_received
    del replica.apply  # type: ignore[method-assign]
    cluster.core(away).host.touch(replica)
    cluster.until(lambda: replica.pending_sync.restore_durable)
    cluster.crash(away, tear=False)
    cluster.restart(away)
    cluster.until(lambda: [replica.region for replica in replicas_on(cluster, away)] == [left, right])


def test_an_assigned_region_is_not_created_while_its_keys_belong_to_another_replica() -> None:
    """The directory may know a split that the log of this store does not contain yet."""
    cluster = Cluster()
    leader = cluster.leader()
    right = split(cluster.regions[0], (b"m",), 900)[1]
    tell = Assign(ClusterId(5), StoreId(leader), WORKER, (assigned_without_data(right),), ())
    cluster.stores[StoreId(leader)].inbox.append((b"M", encode(Kind.ASSIGN, 0, 0, encode_body(tell))))
    cluster.run(50)
    assert [replica.region_id for replica in replicas_on(cluster, leader)] == [1]


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("who", ["one", "all"])
def test_random_crashes_during_splits_lose_no_data(seed: int, who: str) -> None:
    cluster = Cluster(seed=seed)
    cluster.leader()
    rng = cluster.rng
    wanted: dict[bytes, bytes] = {}
    for round_number in range(10):
        for number in range(3):
            key, value = b"%d-%d" % (rng.randrange(10), number), b"%d.%d" % (round_number, number)
            put(cluster, key, value)
            wanted[key] = value
        at = b"%d-%d" % (rng.randrange(10), rng.randrange(100))
        for store_id in (1, 2, 3):
            for replica in replicas_on(cluster, store_id):
                if replica.leads and replica.region.covers(at) and replica.region.start != at:
                    request_split(cluster, store_id, at, region=replica.region)
        cluster.run(rng.randrange(12))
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
    assert len(replicas_on(cluster, 1)) > 3
    for key, value in wanted.items():
        assert get(cluster, key) == value
    cluster.run(1000)
    assert data_on(cluster, 1) == data_on(cluster, 2) == data_on(cluster, 3)
    assert all(cluster.stores[StoreId(store_id)].core is not None for store_id in (1, 2, 3))


def test_a_restarted_worker_ignores_an_assignment_for_its_predecessor() -> None:
    """The manifest may request a replica without data while the worker restarts.

    The new process must ignore this request and wait for its own, complete assignment.
    """
    cluster = Cluster()
    leader = cluster.leader()
    put(cluster, b"k", b"v")
    away = next(store_id for store_id in cluster.stores if store_id != leader)
    cluster.crash(away)
    cluster.restart(away)
    core = cluster.core(away)
    stray = msgspec.structs.replace(cluster.regions[0], id=RegionId(9), start=b"x")
    tell = Assign(ClusterId(5), StoreId(away), WORKER, (assigned_without_data(stray),), ())
    core.receive(b"M", encode(Kind.ASSIGN, 0, 0, encode_body(tell)), cluster.now_ms)
    assert not core.assigned and not core.host.replicas
    cluster.run(2000)
    assert set(core.host.replicas) == {ONE}


def test_ids_that_are_granted_twice_are_used_once() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    (left, _right) = split_regions(cluster.answer(request_split(cluster, leader, b"m")))
    replica = cluster.core(leader).host.replicas[left.id]
    twice = PeerIdsGrant(cluster.next_id - ids_needed(left, 1), ids_needed(left, 1), replica.term)
    cluster.oracle_answers = False
    token = request_split(cluster, leader, b"g", region=left)
    cluster.run(20)
    cluster.core(leader).receive(b"P", encode(Kind.PEER_IDS_GRANT, 0, left.id, encode_body(twice)), cluster.now_ms)
    cluster.run(20)
    assert token not in cluster.answers
    cluster.oracle_answers = True
    split_regions(cluster.answer(token))
    cluster.until(lambda: replicas_agree(cluster))
