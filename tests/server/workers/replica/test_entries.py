"""Log entries: which requests need an entry, which data must be durable first, and how replicas handle invalid
entries."""

import msgspec
import pytest

from nokv.config import LimitsSection, NodeConfig
from nokv.proto import control, errors, kv, raft
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import LATEST, TS_STEP, Incarnation, PeerId, RegionId, StoreId, Term, Ts, WorkerId
from nokv.proto.placement import scheduling
from nokv.proto.raft import Message, MessageType, encode_message
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.replication import command, group_heartbeats, region_changes
from nokv.proto.updates import Add, encode_steps
from nokv.storage.engine import CorruptionError
from nokv.workers.replica.replica import Replica
from tests.server.workers.cluster import Cluster, region
from tests.server.workers.regions import data_on, get, request_split, split_regions

ONE = RegionId(1)
NEVER_MS = 1 << 40


def peer_of(cluster: Cluster, store_id: int) -> Replica:
    return cluster.core(store_id).host.replicas[ONE]


def one_of_each_kind(cluster: Cluster) -> dict[int, kv.KvRequest]:
    """A request of each kind, in an order in which every request has an effect."""
    put = kv.Mutation(kv.MutationOp.PUT, b"locked", b"v")
    add = kv.Mutation(kv.MutationOp.UPDATE, b"sum", encode_steps((Add(1),)))
    reads = ((b"read", None),)
    first, second, third = (cluster.timestamp() for _ in range(3))
    return {
        Kind.KV_ONE_PHASE: kv.OnePhaseRequest(FIRST_EPOCH, (kv.Mutation(kv.MutationOp.PUT, b"k", b"1"),), first, True),
        Kind.KV_ATOMIC: kv.AtomicRequest(FIRST_EPOCH, kv.AtomicOp.ADD, b"k", b"1", cluster.timestamp()),
        Kind.KV_PREWRITE: kv.PrewriteRequest(FIRST_EPOCH, (put,), b"locked", second, 3000),
        Kind.KV_TXN_HEARTBEAT: kv.TxnHeartbeatRequest(FIRST_EPOCH, b"locked", second, 9000),
        Kind.KV_CHECK_TXN_STATUS: kv.CheckTxnStatusRequest(FIRST_EPOCH, b"locked", second, third, third),
        Kind.KV_COMMIT: kv.CommitRequest(FIRST_EPOCH, (b"locked",), second, cluster.timestamp()),
        Kind.KV_BATCH_ROLLBACK: kv.BatchRollbackRequest(FIRST_EPOCH, (b"undone",), third),
        Kind.KV_RESOLVE_LOCK: kv.ResolveLockRequest(FIRST_EPOCH, third, Ts(0), (b"undone",)),
        Kind.KV_DELETE_RANGE: kv.DeleteRangeRequest(FIRST_EPOCH, b"l", b"m", cluster.timestamp(), 10),
        Kind.KV_GET: kv.GetRequest(FIRST_EPOCH, b"k", LATEST),
        Kind.KV_BATCH_GET: kv.BatchGetRequest(FIRST_EPOCH, (b"k", b"locked"), cluster.timestamp()),
        Kind.KV_SCAN: kv.ScanRequest(FIRST_EPOCH, b"", b"", 10, cluster.timestamp()),
        Kind.KV_CHANGES: kv.ChangesRequest(FIRST_EPOCH, b"", b"", first, cluster.timestamp(), 10),
        Kind.KV_REFRESH: kv.RefreshRequest(FIRST_EPOCH, reads, first, cluster.timestamp()),
        Kind.KV_EXTENDED_ONE_PHASE: kv.ExtendedOnePhaseRequest(FIRST_EPOCH, (add,), cluster.timestamp(), reads=reads),
        Kind.KV_CONDITIONAL_WRITE: kv.ConditionalWriteRequest(
            FIRST_EPOCH, (add,), cluster.timestamp(), conditions=(kv.Condition(b"absent"),)
        ),
        Kind.KV_SEQUENCE: kv.SequenceRequest(FIRST_EPOCH, b"receipt", cluster.timestamp(), b"item:", ((b"", b"v"),)),
        Kind.KV_LOOKUP: kv.LookupRequest(FIRST_EPOCH, (b"k",), Ts(0), b"item:", b"item;", 10),
        Kind.KV_PREWRITE_UPDATES: kv.PrewriteUpdatesRequest(FIRST_EPOCH, (add,), b"sum", cluster.timestamp(), 3000),
        Kind.KV_CHECKED_PREWRITE: kv.CheckedPrewriteRequest(
            FIRST_EPOCH, (put,), b"locked", cluster.timestamp(), 3000, conditions=(kv.Condition(b"locked"),)
        ),
    }


def test_each_write_is_a_log_entry_and_reads_are_not() -> None:
    """Replicas apply changes only from the log, so all of them have the same data."""
    cluster = Cluster()
    leader = cluster.leader()
    requests = one_of_each_kind(cluster)
    assert set(requests) | {Kind.KV_GC} == set(kv.REQUEST_OF), (
        "the test must send every kind of request except KV_GC, which is refused"
    )
    for kind, request in requests.items():
        before = peer_of(cluster, leader).log.last_index()
        answer = cluster.answer(cluster.send(leader, Kind(kind), request))
        assert not answer.refused, answer.detail
        kv.REPLY_DECODERS[kind].decode(answer.frame.body)
        assert peer_of(cluster, leader).log.last_index() - before == (kind in kv.WRITE_KINDS), Kind(kind).name
    cluster.run(300)
    assert data_on(cluster, 1) == data_on(cluster, 2) == data_on(cluster, 3)
    assert peer_of(cluster, 1).machine.commands == len(requests) - len(kv.READ_KINDS)


def test_a_write_is_acknowledged_after_a_majority_has_synced_it() -> None:
    """All three replicas have the entry in memory. The client gets its reply when two of the three replicas have
    synced the entry."""
    cluster = Cluster()
    leader = cluster.leader()
    cluster.run(300)
    cluster.sync_delay_ms = NEVER_MS
    token = cluster.put(leader, b"k", b"v")
    cluster.run(500)
    assert len({peer_of(cluster, store_id).log.last_index() for store_id in (1, 2, 3)}) == 1
    assert token not in cluster.answers
    follower = next(store for store in cluster.stores.values() if store.store_id != leader)
    follower.sync_at_ms = cluster.now_ms
    cluster.run(50)
    assert token not in cluster.answers, "a write that only one of three replicas has synced must not be acknowledged"
    cluster.stores[StoreId(leader)].sync_at_ms = cluster.now_ms
    assert not cluster.answer(token, within_ms=50).refused


def test_a_vote_is_sent_after_it_is_durable() -> None:
    """A voter that forgets its vote in a crash could vote twice."""
    cluster = Cluster()
    old = cluster.leader()
    cluster.run(300)
    term = peer_of(cluster, old).term
    cluster.crash(old)
    others = [store for store in cluster.stores.values() if store.store_id != old]
    cluster.until(lambda: any(peer_of(cluster, store.store_id).term > term for store in others))
    cluster.sync_delay_ms = NEVER_MS
    for store in others:
        store.sync_at_ms = NEVER_MS
    cluster.run(3000)
    assert not any(peer_of(cluster, store.store_id).leads for store in others)
    cluster.sync_delay_ms = 1
    for store in others:
        store.sync_at_ms = cluster.now_ms
    assert cluster.leader() != old


def test_an_entry_of_an_older_epoch_has_no_effect() -> None:
    """The epoch was right when the write was proposed, but the previous entry has split the region."""
    cluster = Cluster()
    leader = cluster.leader()
    split = request_split(cluster, leader, b"m")
    cluster.until(lambda: len(peer_of(cluster, leader).pipeline) > 0)
    large = b"v" * (1 << 17)  # so large that the write does not wait for proposals in flight
    tokens = [cluster.put(leader, key, large) for key in (b"a", b"z")]
    cluster.until(lambda: len(peer_of(cluster, leader).pipeline) > 1)
    assert len(split_regions(cluster.answer(split))) == 2
    assert [cluster.answer(token).detail for token in tokens] == [errors.StaleCommand(ONE)] * 2
    assert get(cluster, b"a") is None and get(cluster, b"z") is None


def test_an_entry_of_another_process_completes_no_request() -> None:
    """Each process numbers its proposals from 1, so the number alone does not identify an entry."""
    cluster = Cluster()
    leader = cluster.leader()
    replica, ts = peer_of(cluster, leader), cluster.timestamp()
    number = replica.pipeline.next_sequence() + 1  # the number that the next write of this process will get
    theirs = kv.OnePhaseRequest(FIRST_EPOCH, (kv.Mutation(kv.MutationOp.PUT, b"theirs", b"v"),), ts, True)
    origin = command.Origin(command.COMMANDS, Incarnation(77), number, 1, 1, ts)
    frame = encode(Kind.KV_ONE_PHASE, 1, 1, encode_body(theirs))
    replica.node.propose(command.encode_commands(origin, [(ts + 1, frame)]))
    token = cluster.put(leader, b"ours", b"v")
    reply = kv.REPLY_DECODERS[Kind.KV_ONE_PHASE].decode(cluster.answer(token).frame.body)
    found = kv.REPLY_DECODERS[Kind.KV_GET].decode(cluster.answer(cluster.get(leader, b"ours")).frame.body)
    assert isinstance(reply, kv.OnePhaseReply) and isinstance(found, kv.GetReply)
    assert reply.commit_ts == found.commit_ts != ts + 1
    assert get(cluster, b"theirs") == b"v"


def test_a_write_that_is_too_large_for_an_entry_is_refused() -> None:
    cluster = Cluster(config=NodeConfig(limits=LimitsSection(entry_bytes_max=1000)))
    leader = cluster.leader()
    detail = cluster.answer(cluster.put(leader, b"k", b"v" * 1000)).detail
    assert isinstance(detail, errors.EntryTooLarge)
    assert (detail.region_id, detail.limit_bytes) == (ONE, 1000)
    assert not cluster.answer(cluster.put(leader, b"k", b"v" * 500)).refused


@pytest.mark.parametrize("data", [b"\x00", b"\x01 cut short", b"\xff" * 60, b"\x04" + bytes(40) + b"\xc1"])
def test_an_invalid_entry_is_refused_by_all_replicas(data: bytes) -> None:
    """An invalid entry has no effect, and the following entries are applied."""
    cluster = Cluster()
    leader = cluster.leader()
    peer_of(cluster, leader).node.propose(data)
    cluster.core(leader).host.touch(peer_of(cluster, leader))
    assert not cluster.answer(cluster.put(leader, b"k", b"v")).refused
    cluster.run(300)
    assert data_on(cluster, 1) == data_on(cluster, 2) == data_on(cluster, 3)
    assert len({peer_of(cluster, store_id).applied for store_id in (1, 2, 3)}) == 1


@pytest.mark.pure_python
def test_a_store_that_cannot_apply_stops_and_the_others_continue(monkeypatch: pytest.MonkeyPatch) -> None:
    """The process of the store ends with an error, and applies the entry after its restart."""
    cluster = Cluster()
    leader = cluster.leader()
    follower = next(int(store_id) for store_id in cluster.stores if store_id != leader)

    def damaged(*_args: object, **_more: object) -> None:
        raise CorruptionError("a record is not what was written")

    with monkeypatch.context() as patched:
        patched.setattr(peer_of(cluster, follower).machine, "apply", damaged)
        assert not cluster.answer(cluster.put(leader, b"k", b"v")).refused
        with pytest.raises(CorruptionError):
            cluster.run(1000)
    cluster.crash(follower)
    assert not cluster.answer(cluster.put(leader, b"l", b"v")).refused
    cluster.restart(follower)
    cluster.until(lambda: ONE in cluster.core(follower).host.replicas)
    cluster.until(lambda: peer_of(cluster, follower).applied == peer_of(cluster, leader).applied)
    assert data_on(cluster, follower) == data_on(cluster, leader)


def test_invalid_messages_for_one_region_do_not_disturb_others() -> None:
    """One message contains invalid frames for one region, followed by frames that another region needs."""
    cluster = Cluster(region(1, b"", b"m"), region(2, b"m", b""))
    leader = cluster.leader()
    cluster.leader(2)
    cluster.run(300)
    core = cluster.core(leader)

    def from_another(region_id: int, kind: MessageType) -> bytes:
        replica = core.host.replicas[RegionId(region_id)]
        sender = next(one.id for one in replica.region.peers if one.id != replica.peer_id)
        return encode_message(Message(type=kind, to=replica.peer_id, sender=sender, term=replica.term))

    # the message claims to be from a second leader of the term, which cannot exist
    rival = from_another(1, MessageType.APP)
    frames = [encode(Kind.RAFT, 0, 1, body) for body in (b"\xc1", rival, b"")]
    frames.append(encode(Kind.RAFT, 0, 2, from_another(2, MessageType.HEARTBEAT_RESP)))
    counts, refused = core.host.meter, core.host.meter.peer_frames_refused
    taken = counts.peer_frames
    core.receive(b"P", b"".join(frames), cluster.now_ms)
    assert (counts.peer_frames - taken, counts.peer_frames_refused - refused) == (4, 3)
    for region_id, key in ((1, b"a"), (2, b"z")):
        put = kv.OnePhaseRequest(FIRST_EPOCH, (kv.Mutation(kv.MutationOp.PUT, key, b"v"),), cluster.timestamp(), True)
        token = cluster.send(cluster.leader(region_id), Kind.KV_ONE_PHASE, put, region_id=region_id)
        assert not cluster.answer(token, within_ms=100).refused


TWO = StoreId(2)
OF_PEERS: dict[int, msgspec.Struct] = {
    Kind.RAFT: Message(type=MessageType.HEARTBEAT, to=PeerId(101), sender=PeerId(102), term=Term(1)),
    Kind.GROUP_HEARTBEATS: group_heartbeats.GroupHeartbeats(TWO, WorkerId(0), Incarnation(1)),
    Kind.PEER_TSO_GRANT: control.PeerTsoGrant(Ts(1), Term(1)),
    Kind.PEER_IDS_GRANT: region_changes.PeerIdsGrant(1, 1, Term(1)),
    Kind.PEER_TXN_STATUS: control.PeerTxnStatusRequest(TWO, ONE, b"k", Ts(1), Ts(2)),
    Kind.PEER_TXN_STATUS_REPLY: control.PeerTxnStatusReply(Ts(1), Ts(2)),
    Kind.PEER_MERGE: region_changes.MergeCheckRequest(TWO, ONE, 1),
    Kind.PEER_REMOVED: region_changes.PeerRemoved(PeerId(101), region()),
    Kind.OPERATION_STEP: scheduling.OperationStep(TWO, 1, Kind.TRANSFER_LEADER, b""),
    Kind.SNAPSHOT_CHUNK: raft.SnapshotChunk(PeerId(101), PeerId(102), 1, 0, b"", 0),
    Kind.SNAPSHOT_ACK: raft.SnapshotAck(PeerId(101), PeerId(102), 1, 0),
}


def test_no_message_of_another_store_stops_a_worker() -> None:
    """Unknown nested arrays after a valid body are skipped, and may be nested too deeply."""
    cluster = Cluster()
    core = cluster.core(cluster.leader())
    for kind, good in OF_PEERS.items():
        body, refused = msgspec.msgpack.encode(good), core.host.meter.peer_frames_refused
        hostile = bytes([body[0] + 1]) + body[1:] + b"\x91" * 1_000_000 + b"\xc0"
        core.receive(b"P", encode(kind, 0, ONE, hostile), cluster.now_ms)
        assert core.host.meter.peer_frames_refused == refused + 1, Kind(kind)


@pytest.mark.parametrize("slot", [1, TS_STEP - 2, TS_STEP - 1])
def test_no_write_gets_a_timestamp_that_the_oracle_may_issue_next(slot: int) -> None:
    """Clients may read at a commit timestamp, which lies between two timestamps of the oracle."""
    cluster = Cluster()
    leader = cluster.leader()
    start_ts, read_ts = cluster.timestamp(), Ts(cluster.timestamp() + slot)
    cluster.value(cluster.answer(cluster.get(leader, b"k", ts=read_ts)))
    for number in range(TS_STEP):
        put = kv.Mutation(kv.MutationOp.PUT, b"k", b"%d" % number)
        request = kv.OnePhaseRequest(FIRST_EPOCH, (put,), Ts(start_ts - number), True)
        answer = cluster.answer(cluster.send(leader, Kind.KV_ONE_PHASE, request))
        if not answer.refused:
            reply = kv.REPLY_DECODERS[Kind.KV_ONE_PHASE].decode(answer.frame.body)
            assert isinstance(reply, kv.OnePhaseReply)
            assert reply.commit_ts > read_ts and reply.commit_ts % TS_STEP
