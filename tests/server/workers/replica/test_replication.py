"""Writes and reads through real worker cores on virtual time: replication, refusals, leadership, crashes."""

from itertools import count

import msgspec
import pytest

from nokv.config import NodeConfig, RaftSection
from nokv.proto import errors, kv
from nokv.proto.control import TransferLeaderRequest
from nokv.proto.frame import Kind, encode, split
from nokv.proto.ids import LATEST, LogIndex, RegionId, StoreId, Term, Ts, ts_of
from nokv.proto.raft import Message, MessageType
from nokv.proto.region import FIRST_EPOCH, RegionEpoch
from nokv.raft import Role
from nokv.workers.metrics.region_reports import status_of
from nokv.workers.replica.replica import PAUSED, TO_LEADERS
from tests.server.workers.cluster import WALL_MS, WORKER, Cluster, region


def others(cluster: Cluster, store_id: int) -> list[int]:
    return [int(other) for other in cluster.stores if other != store_id]


def test_a_put_is_acknowledged_and_reaches_every_replica() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    assert not cluster.answer(cluster.put(leader, b"k", b"v")).refused
    assert cluster.value(cluster.answer(cluster.get(leader, b"k"))) == b"v"
    cluster.run(300)
    applied = {core.host.replicas[RegionId(1)].applied for core in map(cluster.core, (1, 2, 3))}
    assert len(applied) == 1
    tables = [list(cluster.stores[StoreId(i)].engine.scan(2, b"", b"")) for i in (1, 2, 3)]
    assert tables[0] == tables[1] == tables[2] and tables[0]


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("stores", [1, 3])
def test_writes_continue_while_logs_are_truncated(stores: int) -> None:
    """The log entry that truncates logs must end its proposal like any other entry. If the proposal never ended, small
    writes would wait for ever."""
    cluster = Cluster(stores=stores)
    leader = cluster.leader()
    replica = cluster.core(leader).host.replicas[RegionId(1)]
    for number in range(200):
        assert not cluster.answer(cluster.put(leader, b"k%d" % number, b"v")).refused
        cluster.run(50)  # leaders need some time to truncate their logs
    cluster.checkpoint(leader)
    assert replica.log.first_index() > 100
    assert not cluster.answer(cluster.put(leader, b"k", b"v")).refused


def test_the_first_leader_campaigns_until_the_other_stores_have_started() -> None:
    """The stores of a new cluster start at different times. Still, each region gets the leader that the topology
    names."""
    cluster = Cluster()
    cluster.cut(1)  # store 1, the first leader by the topology, becomes reachable after its first campaign
    cluster.run(700)
    cluster.heal()
    assert cluster.leader() == 1


@pytest.mark.parametrize("kind", sorted(TO_LEADERS))
def test_a_late_response_of_a_higher_term_does_not_make_a_follower_leave_its_leader(kind: MessageType) -> None:
    """The lease of the leader relies on this follower not voting for other candidates."""
    cluster = Cluster()
    leader = cluster.leader()
    cluster.run(300)
    follower, third = (cluster.core(store_id).host.replicas[RegionId(1)] for store_id in others(cluster, leader))
    term, now_ms = Term(follower.term + 1), cluster.now_ms
    follower.step(Message(kind, follower.peer_id, third.peer_id, term, reject=True), now_ms)
    vote = Message(
        MessageType.VOTE,
        follower.peer_id,
        third.peer_id,
        term,
        log_term=term,
        index=LogIndex(follower.log.last_index() + 9),
    )
    follower.step(vote, now_ms)
    assert follower.node.basic_status().term == term - 1


@pytest.mark.pure_python
def test_reads_stop_when_the_time_of_a_pass_is_over(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    leader = cluster.leader()
    assert not cluster.answer(cluster.put(leader, b"k", b"v")).refused
    clock = count(cluster.now_ms)
    monkeypatch.setattr(cluster.core(leader).host, "_clock_ms", lambda: next(clock))
    tokens = [cluster.get(leader, b"k") for _ in range(100)]
    cluster.until(lambda: any(token in cluster.answers for token in tokens))
    assert not all(token in cluster.answers for token in tokens)
    assert [cluster.value(cluster.answer(token)) for token in tokens] == [b"v"] * 100


MUTATION = kv.Mutation(kv.MutationOp.PUT, b"k", b"v")
FAR_TS = ts_of(WALL_MS + 1_000_000_000)


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (Kind.KV_ONE_PHASE, kv.OnePhaseRequest(FIRST_EPOCH, (MUTATION,), ts_of(WALL_MS), True, FAR_TS)),
        (Kind.KV_PREWRITE, kv.PrewriteRequest(FIRST_EPOCH, (MUTATION,), b"k", ts_of(WALL_MS), 1000, FAR_TS)),
        (Kind.KV_COMMIT, kv.CommitRequest(FIRST_EPOCH, (b"k",), ts_of(WALL_MS), FAR_TS)),
    ],
)
def test_timestamps_far_ahead_of_the_oracle_are_refused(kind: Kind, body: msgspec.Struct) -> None:
    """If a timestamp far in the future were accepted, no client could write the key again before that time."""
    cluster = Cluster()
    leader = cluster.leader()
    first = cluster.answer(cluster.send(leader, kind, body)).detail
    assert isinstance(first, errors.ServerIsBusy), (
        "the node must first ask the oracle, because its own clock may be wrong"
    )
    cluster.run(100)
    detail = cluster.answer(cluster.send(leader, kind, body)).detail
    assert isinstance(detail, errors.InvalidArgument)
    assert detail.field == "commit_ts"


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (Kind.KV_PREWRITE, kv.PrewriteRequest(FIRST_EPOCH, (), b"k", Ts(1), 1000, assign_min_commit_ts=True)),
        (Kind.KV_COMMIT, kv.CommitRequest(FIRST_EPOCH, (), Ts(1), Ts(2))),
        (Kind.KV_BATCH_ROLLBACK, kv.BatchRollbackRequest(FIRST_EPOCH, (), Ts(1))),
    ],
)
def test_requests_without_keys_are_handled(kind: Kind, body: msgspec.Struct) -> None:
    """All replicas apply a request without keys, and apply it again after each restart."""
    cluster = Cluster()
    leader = cluster.leader()
    safe_point = cluster.timestamp()
    cluster.push_safe_points(safe_point)
    cluster.run(1000)
    assert not cluster.answer(cluster.send(leader, kind, body)).refused
    assert not cluster.answer(cluster.put(leader, b"k", b"v")).refused


def test_a_follower_names_the_leader() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    cluster.run(300)
    follower = others(cluster, leader)[0]
    for token in (cluster.put(follower, b"k", b"v"), cluster.get(follower, b"k")):
        detail = cluster.answer(token).detail
        assert isinstance(detail, errors.NotLeader)
        assert detail.leader_store == leader


@pytest.mark.parametrize("epoch", [RegionEpoch(2, 1), RegionEpoch(1, 2), RegionEpoch(0, 0)])
def test_a_request_with_another_epoch_is_refused_with_the_current_region(epoch: RegionEpoch) -> None:
    """Version and `conf_ver` of the request must both be equal to those of the region. Followers refuse such requests
    in the same way as leaders."""
    cluster = Cluster()
    leader = cluster.leader()
    for store_id in (leader, *others(cluster, leader)):
        detail = cluster.answer(cluster.put(store_id, b"k", b"v", epoch=epoch)).detail
        assert isinstance(detail, errors.EpochNotMatch)
        assert [one.id for one in detail.regions] == [1]


def test_unknown_regions_and_keys_out_of_range_are_refused() -> None:
    """The refusal contains the current region if the key is outside of it, and no region if the region is unknown."""
    cluster = Cluster(region(1, b"", b"m"), region(2, b"m", b""))
    leader = cluster.leader()
    unknown = cluster.send(leader, Kind.KV_GET, kv.GetRequest(FIRST_EPOCH, b"k", LATEST), region_id=999)
    assert cluster.answer(unknown).detail == errors.EpochNotMatch(RegionId(999))
    detail = cluster.answer(cluster.put(leader, b"zoo", b"v")).detail
    assert isinstance(detail, errors.EpochNotMatch) and detail.regions[0].end == b"m"


def test_bad_requests_are_refused_before_they_are_proposed() -> None:
    """The requests have an empty key, a key or value that is too large, no deadline, no epoch or invalid bytes. The
    worker continues to work."""
    cluster = Cluster()
    leader = cluster.leader()
    last = cluster.core(leader).host.replicas[RegionId(1)].log.last_index()
    assert isinstance(cluster.answer(cluster.put(leader, b"", b"v")).detail, errors.InvalidArgument)
    assert isinstance(cluster.answer(cluster.put(leader, b"k" * 401, b"v")).detail, errors.LimitExceeded)
    too_long = b"v" * (1 << 20 | 1)
    assert isinstance(cluster.answer(cluster.put(leader, b"k", too_long)).detail, errors.LimitExceeded)
    late = cluster.send(leader, Kind.KV_GET, kv.GetRequest(FIRST_EPOCH, b"k", LATEST), deadline_ms=0)
    assert isinstance(cluster.answer(late).detail, errors.DeadlineExceeded)
    garbage = cluster.send(leader, Kind.KV_GET, kv.GetReply(b"x"))
    assert isinstance(cluster.answer(garbage).detail, errors.MalformedFrame)
    far = Ts(LATEST - 1)
    future = cluster.send(leader, Kind.KV_GET, kv.GetRequest(FIRST_EPOCH, b"k", far))
    if isinstance(cluster.answer(future).detail, errors.ServerIsBusy):  # the worker asks the oracle first
        cluster.run(50)
        future = cluster.send(leader, Kind.KV_GET, kv.GetRequest(FIRST_EPOCH, b"k", far))
    assert isinstance(cluster.answer(future).detail, errors.InvalidArgument)
    assert cluster.core(leader).host.replicas[RegionId(1)].log.last_index() == last
    assert not cluster.answer(cluster.put(leader, b"k", b"v")).refused


def test_a_timestamp_ahead_of_the_clock_is_accepted_if_the_oracle_issued_it() -> None:
    """The clock of the oracle's node has jumped a year ahead, and the clock of this node has not."""
    cluster = Cluster()
    leader = cluster.leader()
    cluster.run(1500)
    cluster.oracle_ms += 365 * 24 * 3600 * 1000
    assert isinstance(cluster.answer(cluster.put(leader, b"k", b"v")).detail, errors.ServerIsBusy)
    cluster.run(50)
    assert not cluster.answer(cluster.put(leader, b"k", b"v")).refused


def test_a_pending_request_id_is_refused_on_the_same_connection_only() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    cluster.cut(leader)
    request = kv.GetRequest(FIRST_EPOCH, b"k", LATEST)
    cluster.run(
        1000
    )  # the lease has expired, so the reads wait; the leader has not noticed yet that it is disconnected
    first = cluster.send(leader, Kind.KV_GET, request, request_id=9001)
    again = cluster.send(leader, Kind.KV_GET, request, request_id=9001)
    other = cluster.send(leader, Kind.KV_GET, request, request_id=9001, client=b"Cy")
    cluster.run(5)
    assert first == again
    assert [answer.detail for answer in cluster.answers[first]] == [errors.DuplicateRequest(9001)]
    assert other not in cluster.answers


def test_a_disconnected_leader_never_returns_an_old_value() -> None:
    """The disconnected leader returns the newest acknowledged value, refuses the read, or does not answer."""
    for after_ms in range(0, 2500, 250):
        cluster = Cluster(seed=after_ms + 1)
        old = cluster.leader()
        assert not cluster.answer(cluster.put(old, b"k", b"old")).refused
        cluster.value(cluster.answer(cluster.get(old, b"k")))  # the read obtains a lease
        cluster.cut(old)
        cluster.run(after_ms)
        new = cluster.leader(among=iter(others(cluster, old)))
        assert not cluster.answer(cluster.put(new, b"k", b"new")).refused
        token = cluster.get(old, b"k")
        cluster.run(4000)
        answers = cluster.answers.get(token, [])
        assert all(answer.refused or cluster.value(answer) == b"new" for answer in answers)


def test_a_leader_that_was_stopped_returns_no_old_value() -> None:
    """While the leader is suspended (SIGSTOP), another leader accepts a new value. After SIGCONT, the waiting read
    must not return the old value."""
    cluster = Cluster()
    old = cluster.leader()
    cluster.answer(cluster.put(old, b"k", b"old"))
    cluster.value(cluster.answer(cluster.get(old, b"k")))
    cluster.stores[StoreId(old)].paused = True
    new = cluster.leader(among=iter(others(cluster, old)))
    cluster.answer(cluster.put(new, b"k", b"new"))
    token = cluster.get(old, b"k")
    cluster.stores[StoreId(old)].paused = False
    cluster.run(4000)
    assert all(a.refused or cluster.value(a) == b"new" for a in cluster.answers.get(token, []))


def test_without_leases_a_paused_machine_returns_no_old_value() -> None:
    """A hypervisor that pauses a machine also stops the machine's clock. The first case shows that, after such a
    pause, a lease seems valid although it has expired."""

    def read_after_the_pause(raft: RaftSection) -> bytes | None:
        cluster = Cluster(config=NodeConfig(raft=raft))
        old = cluster.leader()
        cluster.answer(cluster.put(old, b"k", b"old"))
        assert cluster.value(cluster.answer(cluster.get(old, b"k"))) == b"old"
        store, paused_ms = cluster.stores[StoreId(old)], cluster.now_ms
        store.paused = True
        new = cluster.leader(among=iter(others(cluster, old)))
        assert not cluster.answer(cluster.put(new, b"k", b"new")).refused
        store.paused, store.clock_lost_ms = False, cluster.now_ms - paused_ms
        store.inbox.clear()  # messages that arrived during the pause are handled after the request
        answer = cluster.answer(cluster.get(old, b"k"))
        return None if answer.refused else cluster.value(answer)

    assert read_after_the_pause(RaftSection()) == b"old"
    assert read_after_the_pause(RaftSection(leases=False)) is None


def test_lost_leadership_answers_pending_proposals_at_once() -> None:
    """Pending proposals do not wait for their deadline. The outcome of pending proposals is unknown, and the client
    can ask for it."""
    cluster = Cluster()
    old = cluster.leader()
    cluster.cut(old)
    token = cluster.put(old, b"k", b"v")
    cluster.run(50)
    assert token not in cluster.answers
    cluster.leader(among=iter(others(cluster, old)))
    cluster.heal()
    assert isinstance(cluster.answer(token, within_ms=1500).detail, errors.OutcomeUnknown)


def test_a_restarted_replica_does_not_answer_its_earlier_proposals() -> None:
    """A cancelled move to another worker restarts a replica, and an older proposal may be committed
    after the restart."""
    cluster = Cluster()
    leader = cluster.leader()
    core, other = cluster.core(leader), others(cluster, leader)
    cluster.crash(other[0])
    cluster.cut(other[1])
    cluster.put(leader, b"old", b"v")
    first = core.host.replicas[RegionId(1)]
    cluster.until(lambda: not first.leads)
    core.host.stop(RegionId(1), PAUSED)
    first.write_apply_state()
    core.host.start_region(first.region_id, cluster.now_ms)
    cluster.heal()
    cluster.sync_delay_ms = 20  # so that the next write is proposed before the old one is committed
    second = core.host.replicas[RegionId(1)]
    cluster.until(lambda: second.has_timestamp_floor)
    before = cluster.timestamp()
    token = cluster.put(leader, b"new", b"v")
    cluster.until(lambda: len(second.pipeline) > 0)
    assert second.applied == first.applied
    reply = kv.REPLY_DECODERS[Kind.KV_ONE_PHASE].decode(cluster.answer(token).frame.body)
    assert isinstance(reply, kv.OnePhaseReply)
    assert reply.commit_ts > before


def test_a_repeated_write_is_applied_once() -> None:
    """The client sends the same write, with the same start_ts, to two leaders. The second leader finds the commit of
    the first attempt."""
    cluster = Cluster()
    leader = cluster.leader()
    mutation = kv.Mutation(kv.MutationOp.PUT, b"k", b"v")
    request = kv.OnePhaseRequest(FIRST_EPOCH, (mutation,), cluster.timestamp(), True)
    first = cluster.answer(cluster.send(leader, Kind.KV_ONE_PHASE, request))
    assert not cluster.answer(cluster.put(leader, b"k", b"later")).refused
    again = cluster.answer(cluster.send(leader, Kind.KV_ONE_PHASE, request))
    assert first.frame.body == again.frame.body
    assert cluster.value(cluster.answer(cluster.get(leader, b"k"))) == b"later"


def test_without_a_majority_writes_end_with_an_unknown_outcome_at_their_deadline() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    cluster.cut(leader)
    token = cluster.put(leader, b"k", b"v")
    assert isinstance(cluster.answer(token, within_ms=3500).detail, errors.OutcomeUnknown)


def test_a_new_leader_proposes_nothing_before_it_has_a_timestamp_floor() -> None:
    """Snapshot reads that the old leader has answered must stay valid, so new commit timestamps must be above these
    snapshots."""
    cluster = Cluster()
    old = cluster.leader()
    cluster.answer(cluster.put(old, b"k", b"1"))
    start_ts = cluster.timestamp()  # issued before the timestamp of the snapshot
    snapshot = cluster.timestamp()
    assert cluster.value(cluster.answer(cluster.get(old, b"k", ts=snapshot))) == b"1"
    cluster.oracle_answers = False
    cluster.crash(old)
    rest = others(cluster, old)
    cluster.until(lambda: any(cluster.core(i).host.replicas[RegionId(1)].serves_reads for i in rest))
    new = next(i for i in rest if cluster.core(i).host.replicas[RegionId(1)].leads)
    mutation = kv.Mutation(kv.MutationOp.PUT, b"k", b"2")
    request = kv.OnePhaseRequest(FIRST_EPOCH, (mutation,), start_ts, True)
    token = cluster.send(new, Kind.KV_ONE_PHASE, request)
    cluster.run(500)
    assert token not in cluster.answers
    cluster.oracle_answers = True
    reply = kv.REPLY_DECODERS[Kind.KV_ONE_PHASE].decode(cluster.answer(token).frame.body)
    assert isinstance(reply, kv.OnePhaseReply)
    assert reply.commit_ts > snapshot
    assert cluster.value(cluster.answer(cluster.get(new, b"k", ts=snapshot))) == b"1"


def test_a_restarted_voter_ignores_vote_requests_for_an_election_timeout() -> None:
    """Before the restart, the voter may have acknowledged its leader, whose lease relies on this acknowledgement."""
    cluster = Cluster()
    leader = cluster.leader()
    cluster.run(300)
    a, b = others(cluster, leader)
    term = cluster.core(leader).host.replicas[RegionId(1)].term
    cluster.value(cluster.answer(cluster.get(leader, b"k")))  # stores a and b grant the lease
    cluster.cut(leader)
    for follower in (a, b):
        cluster.crash(follower)
        cluster.restart(follower)
    cluster.until(lambda: all(RegionId(1) in cluster.core(i).host.replicas for i in (a, b)))
    cluster.core(a).host.replicas[RegionId(1)].node.campaign()
    cluster.core(a).host.touch(cluster.core(a).host.replicas[RegionId(1)])
    cluster.run(800)
    assert all(cluster.core(i).host.replicas[RegionId(1)].term == term for i in (a, b))
    assert cluster.leader(among=iter((a, b))) in (a, b)


def restart_replicas(cluster: Cluster, *store_ids: int) -> None:
    for store_id in store_ids:
        cluster.kill(store_id)
        cluster.restart(store_id)
    cluster.until(lambda: all(RegionId(1) in cluster.core(i).host.replicas for i in store_ids))


def test_restarted_voters_elect_the_target_of_a_transfer_at_once() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    cluster.run(300)
    a, b = others(cluster, leader)
    cluster.cut(b)
    restart_replicas(cluster, b)
    cluster.send(leader, Kind.TRANSFER_LEADER, TransferLeaderRequest(StoreId(a)))
    cluster.until(lambda: cluster.core(a).host.replicas[RegionId(1)].node.basic_status().role is Role.CANDIDATE)
    cluster.heal()
    cluster.cut(leader)
    cluster.until(lambda: cluster.core(a).host.replicas[RegionId(1)].leads, within_ms=400)


@pytest.mark.parametrize("lost_ms", [0, 250])
def test_restarted_voters_elect_a_leader_that_resumes_after_a_move(lost_ms: int) -> None:
    """The voters may be in a move themselves, and then lose the first vote requests."""
    cluster = Cluster()
    leader = cluster.leader()
    cluster.run(300)
    term = cluster.core(leader).host.replicas[RegionId(1)].term
    restart_replicas(cluster, *cluster.stores)
    cluster.cut(leader)
    host = cluster.core(leader).host
    moved = host.replicas[RegionId(1)]
    moved.resume_leadership(term)
    host.touch(moved)
    cluster.run(lost_ms)
    cluster.heal()
    cluster.until(lambda: moved.leads, within_ms=300)
    assert moved.term == term + 1


def test_a_transfer_succeeds_although_its_target_has_lost_the_request_to_campaign() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    cluster.run(300)
    target, _other = others(cluster, leader)
    cluster.cut(target)
    cluster.send(leader, Kind.TRANSFER_LEADER, TransferLeaderRequest(StoreId(target)))
    cluster.run(150)
    cluster.heal()
    cluster.until(lambda: cluster.core(target).host.replicas[RegionId(1)].leads, within_ms=300)


@pytest.mark.parametrize("power_cut", [True, False])
def test_vote_requests_leave_after_the_new_term_is_durable(power_cut: bool) -> None:
    """After a power failure, the candidate would otherwise begin the same term again. The candidate could then lead
    the term twice, with two different logs."""
    cluster = Cluster()
    old = cluster.leader()
    cluster.run(300)
    new, third = (cluster.stores[StoreId(store_id)] for store_id in others(cluster, old))
    new.sync_at_ms = cluster.now_ms + 100  # the disk of the store is busy until this time
    cluster.send(old, Kind.TRANSFER_LEADER, TransferLeaderRequest(new.store_id))
    cluster.run(90)
    before, after = (cluster.core(store.store_id).host.replicas[RegionId(1)].term for store in (third, new))
    assert after == before + 1
    if power_cut:
        cluster.crash(new.store_id, tear=False)
        cluster.restart(new.store_id)
        cluster.until(lambda: bool(cluster.core(new.store_id).host.replicas))
        assert cluster.core(new.store_id).host.replicas[RegionId(1)].term == before
    else:
        cluster.until(lambda: cluster.core(new.store_id).host.replicas[RegionId(1)].leads, within_ms=20)


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(8))
def test_nothing_acknowledged_is_lost_when_all_stores_lose_power(seed: int) -> None:
    """The power fails at a random time during writes. The ends of the logs are incomplete, and the engines return to
    their last checkpoint."""
    cluster = Cluster(seed=seed)
    acknowledged: dict[bytes, bytes] = {}
    for round_ in range(3):
        leader = cluster.leader()
        tokens = {}
        for n in range(20):
            key = b"%d.%d" % (round_, n)
            tokens[cluster.put(leader, key, key)] = key
            cluster.run(cluster.rng.randrange(3))
            if n == 10 and cluster.rng.random() < 0.5:
                cluster.checkpoint(leader)
        acknowledged |= {
            key: key
            for token, key in tokens.items()
            if token in cluster.answers and not cluster.answers[token][0].refused
        }
        for store_id in (1, 2, 3):
            cluster.crash(store_id)
        for store_id in (1, 2, 3):
            cluster.restart(store_id)
    leader = cluster.leader()
    for key, value in acknowledged.items():
        assert cluster.value(cluster.answer(cluster.get(leader, key))) == value
    assert acknowledged
    cluster.run(500)
    assert len({core.host.replicas[RegionId(1)].applied for core in map(cluster.core, (1, 2, 3))}) == 1
    tables = [list(cluster.stores[StoreId(i)].engine.scan(2, b"", b"")) for i in (1, 2, 3)]
    assert tables[0] == tables[1] == tables[2]


def test_a_worker_does_not_start_without_a_replica_that_it_had() -> None:
    """A voter that has lost its votes could vote twice. The manifest knows that the replica existed."""
    from nokv.storage.engine import CorruptionError
    from nokv.storage.memory_engine import MemoryEngine
    from tests.sim.environment.memory_disk import MemoryDisk

    cluster = Cluster()
    cluster.leader()
    cluster.run(300)  # the workers' heartbeats confirm their replicas
    cluster.crash(2)
    store = cluster.stores[StoreId(2)]
    store.engine, store.disk = MemoryEngine(), MemoryDisk()
    cluster.restart(2)
    with pytest.raises(CorruptionError, match="are missing in this worker's data directory"):
        cluster.run(500)


def test_a_replica_is_started_once() -> None:
    """A worker that registers late is assigned its regions twice, and keeps the replicas that it already has."""
    cluster = Cluster()
    leader = cluster.leader()
    store = cluster.stores[StoreId(leader)]
    before = dict(cluster.core(leader).host.replicas)
    for fresh in (False, True):
        store.fresh = fresh
        cluster._manifest(store, next(split(encode(Kind.REGISTER, 0, 0, b""))))
    assert store.inbox
    assert not cluster.answer(cluster.put(leader, b"k", b"v"), within_ms=100).refused
    assert cluster.core(leader).host.replicas == before


def test_a_failed_follower_does_not_delay_writes() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    cluster.crash(others(cluster, leader)[0])
    assert not cluster.answer(cluster.put(leader, b"k", b"v"), within_ms=100).refused


def test_invalid_raft_messages_change_nothing() -> None:
    """The messages have invalid bytes, unknown regions and peers, or very high terms for other replicas."""
    from nokv.proto.raft import Message, MessageType, encode_message

    cluster = Cluster()
    leader = cluster.leader()
    core = cluster.core(leader)
    term = core.host.replicas[RegionId(1)].term
    stray = encode_message(Message(type=MessageType.APP, to=9999, sender=1, term=term))
    for body, region_id in ((b"garbage", 1), (stray, 1), (stray, 77)):
        core.receive(b"P", encode(Kind.RAFT, 0, region_id, body), cluster.now_ms)
    assert core.host.meter.peer_frames_refused == 3
    assert not cluster.answer(cluster.put(leader, b"k", b"v")).refused


def test_reads_stay_linearizable_after_a_leadership_transfer() -> None:
    """After a transfer has begun, a leader gets no lease in the same term."""
    cluster = Cluster()
    old = cluster.leader()
    cluster.answer(cluster.put(old, b"k", b"v"))
    target = others(cluster, old)[0]
    assert not cluster.answer(cluster.send(old, Kind.TRANSFER_LEADER, TransferLeaderRequest(StoreId(target)))).refused
    assert (
        not cluster.core(old)
        .host.replicas[RegionId(1)]
        .lease.valid(cluster.core(old).host.replicas[RegionId(1)].term, cluster.now_ms)
    )
    cluster.until(lambda: cluster.core(target).host.replicas[RegionId(1)].leads, within_ms=2000)


def test_a_transfer_under_load_refuses_writes_for_a_few_round_trips_only() -> None:
    """Appends to one of the followers are delayed by up to a tick of 100 ms. If the delayed follower is the successor,
    it needs the entries at once."""
    cluster = Cluster()
    leader = cluster.leader()
    for successor in others(cluster, leader):
        before = cluster.leader()
        for number in range(400):  # afterwards the leader knows which follower it does not need for the majority
            cluster.put(before, b"k%d" % number, b"v")
            cluster.run(1)
        began_ms = cluster.now_ms
        cluster.send(before, Kind.TRANSFER_LEADER, TransferLeaderRequest(StoreId(successor)))
        cluster.until(lambda successor=successor: cluster.core(successor).host.replicas[RegionId(1)].leads)  # type: ignore[misc]
        assert cluster.now_ms - began_ms < 25


def test_no_replica_campaigns_before_its_election_timeout() -> None:
    """The timeout is random, between 10 and 20 ticks."""
    cluster = Cluster()
    old = cluster.leader()
    cluster.run(300)
    rest = others(cluster, old)
    cluster.crash(old)
    cluster.run(600)  # the last heartbeat came two ticks before, and the current tick of each follower has begun
    assert not any(cluster.core(store_id).host.replicas[RegionId(1)].leads for store_id in rest)
    cluster.until(lambda: any(cluster.core(i).host.replicas[RegionId(1)].leads for i in rest), within_ms=1800)


def test_a_returning_store_causes_no_election_and_a_leader_without_quorum_steps_down() -> None:
    """A disconnected follower asks for pre-votes before it raises its term. A leader without a quorum steps down."""
    cluster = Cluster()
    leader = cluster.leader()
    cluster.run(300)
    replica = cluster.core(leader).host.replicas[RegionId(1)]
    term = replica.term
    cluster.cut(others(cluster, leader)[0])
    cluster.run(5000)
    cluster.heal()
    cluster.run(2500)
    assert replica.leads and replica.term == term
    cluster.cut(leader)
    cluster.until(lambda: not replica.leads, within_ms=2100)


def test_the_same_seed_gives_the_same_run() -> None:
    def fingerprint() -> list[object]:
        cluster = Cluster(seed=3)
        leader = cluster.leader()
        cluster.answer(cluster.put(leader, b"k", b"v"))
        cluster.crash(leader)
        cluster.run(3000)
        return [status_of(cluster.core(i).host.replicas[RegionId(1)], WORKER) for i in others(cluster, leader)]

    assert fingerprint() == fingerprint()


def test_no_leadership_is_transferred_to_a_silent_store() -> None:
    """While Raft waits for the successor, the region accepts no writes."""
    cluster = Cluster()
    leader = cluster.leader()
    dead, alive = (store_id for store_id in cluster.stores if store_id != leader)
    cluster.kill(dead)
    cluster.run(3000)
    refused = cluster.answer(cluster.send(leader, Kind.TRANSFER_LEADER, TransferLeaderRequest(StoreId(dead))))
    assert isinstance(refused.detail, errors.ServerIsBusy)
    assert not cluster.answer(cluster.put(leader, b"k", b"v"), within_ms=200).refused
    assert not cluster.answer(cluster.send(leader, Kind.TRANSFER_LEADER, TransferLeaderRequest(StoreId(alive)))).refused
    cluster.until(lambda: cluster.leader() == alive)
