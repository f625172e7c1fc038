"""Two-phase transactions through real worker cores on virtual time: replication, conflicts, and limits of entries."""

from nokv.proto import errors, kv
from nokv.proto.frame import Kind
from nokv.proto.ids import RegionId, StoreId, Ts
from nokv.proto.region import FIRST_EPOCH
from nokv.storage.engine import ColumnFamily
from tests.server.workers.cluster import Answer, Cluster


def prewrite(start_ts: Ts, *keys: bytes) -> kv.PrewriteRequest:
    mutations = tuple(kv.Mutation(kv.MutationOp.PUT, key, b"v") for key in keys)
    return kv.PrewriteRequest(FIRST_EPOCH, mutations, keys[0], start_ts, 3000, Ts(start_ts + 1))


def prewritten(answer: Answer) -> tuple[kv.PrewriteError, ...]:
    reply = kv.REPLY_DECODERS[Kind.KV_PREWRITE].decode(answer.frame.body)
    assert isinstance(reply, kv.PrewriteReply)
    return reply.errors


def test_prewrite_and_commit_reach_every_replica_and_leave_no_lock() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    start_ts = cluster.timestamp()
    assert prewritten(cluster.answer(cluster.send(leader, Kind.KV_PREWRITE, prewrite(start_ts, b"a", b"b")))) == ()
    commit_ts = cluster.timestamp()
    commit = kv.CommitRequest(FIRST_EPOCH, (b"a", b"b"), start_ts, commit_ts)
    assert not cluster.answer(cluster.send(leader, Kind.KV_COMMIT, commit)).refused
    cluster.run(300)
    for store in cluster.stores.values():
        assert not list(store.engine.scan(ColumnFamily.LOCK, b"", b""))
        assert len(list(store.engine.scan(ColumnFamily.WRITE, b"", b""))) == 2
    for key in (b"a", b"b"):
        assert cluster.value(cluster.answer(cluster.get(leader, key, ts=commit_ts))) == b"v"


def test_conflicting_requests_are_ordered_and_do_not_delay_others() -> None:
    """The order of the log replaces latches. Three requests for the same key arrive in one pass, and one of them
    succeeds. A request for another key is in the same entry."""
    cluster = Cluster()
    leader = cluster.leader()
    replica = cluster.core(leader).host.replicas[RegionId(1)]
    proposals = replica.pipeline.meter.proposed
    starts = [cluster.timestamp() for _ in range(4)]
    wanted = [b"same", b"same", b"same", b"other"]
    tokens = [
        cluster.send(leader, Kind.KV_PREWRITE, prewrite(start, key)) for start, key in zip(starts, wanted, strict=True)
    ]
    errors_of = [prewritten(cluster.answer(token)) for token in tokens]
    assert errors_of[0] == errors_of[3] == ()
    for refused in errors_of[1:3]:
        (detail,) = refused
        assert isinstance(detail, errors.KeyIsLocked)
        assert (detail.key, detail.start_ts) == (b"same", starts[0])
    assert replica.pipeline.meter.proposed == proposals + 1


def test_the_work_of_one_entry_is_limited() -> None:
    """Small requests can cause much work. For example, resolving locks without a list of keys scans thousands of
    locks. So only a few requests with much work share an entry."""
    cluster = Cluster()
    leader = cluster.leader()
    replica = cluster.core(leader).host.replicas[RegionId(1)]
    proposals = replica.pipeline.meter.proposed
    requests: list[tuple[Kind, kv.WriteRequest]] = [
        (Kind.KV_RESOLVE_LOCK, kv.ResolveLockRequest(FIRST_EPOCH, cluster.timestamp(), Ts(0))) for _ in range(16)
    ]
    requests += [
        (Kind.KV_DELETE_RANGE, kv.DeleteRangeRequest(FIRST_EPOCH, b"", b"", cluster.timestamp(), 10)) for _ in range(16)
    ]
    tokens = [cluster.send(leader, kind, request) for kind, request in requests]
    assert not any(cluster.answer(token).refused for token in tokens)
    assert replica.pipeline.meter.proposed == proposals + 5, (
        "the 32 requests need five entries, because an entry takes at most seven of them"
    )
    before = replica.pipeline.meter.proposed
    keys = tuple(b"%05d" % number for number in range(3000))
    rollbacks = [kv.BatchRollbackRequest(FIRST_EPOCH, keys, cluster.timestamp()) for _ in range(4)]
    tokens = [cluster.send(leader, Kind.KV_BATCH_ROLLBACK, request) for request in rollbacks]
    assert not any(cluster.answer(token).refused for token in tokens)
    assert replica.pipeline.meter.proposed == before + 4, "large requests are admitted one by one"
    for store_id in (1, 2, 3):
        assert cluster.core(store_id).host.replicas[RegionId(1)].machine.refused == 0
    assert {StoreId(store_id) for store_id in (1, 2, 3)} == set(cluster.stores)
