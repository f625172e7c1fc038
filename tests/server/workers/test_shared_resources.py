"""No client reads in the future, and the locks and waiting requests of a user do not exclude other users."""

import msgspec
import pytest

from nokv.access.policy import ENABLED_RECORD
from nokv.proto import kv
from nokv.proto.access import User
from nokv.proto.control import CONFIRMATION_TERM, PeerTsoGrant, Stores
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import Ts, ts_of
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.replication.cluster_records import ClusterRecords
from nokv.proto.replication.link import TO_MANIFEST, TO_ROUTER, caller_tag, client_prefix
from nokv.proto.waiting.changes import AwaitChangeRequest, decode_await_reply
from nokv.proto.waiting.reservations import ReserveRequest
from nokv.workers.gc.lock_cleanup import NEW_LEADER_MS
from nokv.workers.timestamps.issued_timestamps import UNCONFIRMED
from nokv.workers.transactions.user_locks import OLD_MS
from nokv.workers.waiting import change_waits, wait_queues
from tests.server.workers.cluster import Cluster

ANN, BOB = (client_prefix(0) + caller_tag(name * 40, is_node=False) for name in "ab")
PUT = (kv.Mutation(kv.MutationOp.PUT, b"k", b"v"),)


def with_users() -> tuple[Cluster, int]:
    cluster = Cluster()
    leader = cluster.leader()
    users = {f"access/user/{name}": encode_body(User(name, (name * 40,))) for name in "ab"}
    stores = Stores(cluster.core(leader).stores.stores, records=ClusterRecords(1, {ENABLED_RECORD: b"", **users}))
    cluster.stores[leader].inbox.append((TO_MANIFEST, encode(Kind.STORES, 0, 0, encode_body(stores))))
    return cluster, leader


def soon(cluster: Cluster) -> Ts:
    """A timestamp within the tolerance of all checks that use a clock. The oracle stands until the clock is there."""
    cluster.oracle_ms = cluster.timestamp() // ts_of(1) + 5000
    cluster.answer(cluster.get(cluster.leader(), b"k", ts=cluster.timestamp()))
    return Ts(cluster.timestamp() + ts_of(10))


def test_a_read_just_ahead_of_the_oracle_is_refused_and_hides_no_later_write() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    assert "is in the future" in cluster.answer(cluster.get(leader, b"k", ts=soon(cluster))).detail.reason
    cluster.answer(cluster.put(leader, b"k", b"v"))
    assert cluster.value(cluster.answer(cluster.get(leader, b"k", ts=cluster.timestamp()))) == b"v"


def test_an_answer_to_an_earlier_question_refutes_no_timestamp() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    answer_ts = Ts(soon(cluster) - ts_of(8))
    reads = [cluster.get(leader, b"k", ts=ts) for ts in (cluster.timestamp(), Ts(answer_ts + ts_of(1)))]
    assert not any(cluster.answer(read).refused for read in reads)


def test_a_timestamp_that_the_router_has_seen_needs_no_oracle() -> None:
    cluster = Cluster()
    leader, ts = cluster.leader(), cluster.timestamp()
    cluster.oracle_answers = False
    assert cluster.answer(cluster.get(leader, b"k", ts=ts)).detail == UNCONFIRMED
    seen = encode(Kind.PEER_TSO_GRANT, 0, 0, encode_body(PeerTsoGrant(ts, CONFIRMATION_TERM)))
    cluster.stores[leader].inbox.append((TO_ROUTER, seen))
    assert not cluster.answer(cluster.get(leader, b"k", ts=ts)).refused


def test_a_user_cannot_read_in_the_future_with_a_write() -> None:
    cluster, leader = with_users()
    ts = soon(cluster)
    for kind, request in (
        (Kind.KV_PREWRITE, kv.PrewriteRequest(FIRST_EPOCH, PUT, b"k", ts, 3000)),
        (Kind.KV_ONE_PHASE, kv.OnePhaseRequest(FIRST_EPOCH, PUT, ts)),
        (Kind.KV_DELETE_RANGE, kv.DeleteRangeRequest(FIRST_EPOCH, b"a", b"z", ts, 10)),
    ):
        assert cluster.answer(cluster.send(leader, kind, request, client=ANN)).detail.field == "start_ts"


def test_only_an_administrator_can_renew_a_lock_without_end() -> None:
    cluster, leader = with_users()
    ts = cluster.timestamp()
    prewrite = kv.PrewriteRequest(FIRST_EPOCH, PUT, b"k", ts, 20_000)
    assert not cluster.answer(cluster.send(leader, Kind.KV_PREWRITE, prewrite, client=ANN)).refused
    cluster.oracle_ms += 15_000
    cluster.answer(cluster.get(leader, b"other", ts=cluster.timestamp()))
    cluster.answer(cluster.send(leader, Kind.KV_PREWRITE, prewrite, client=ANN))
    for client, ttl_ms, is_refused in ((ANN, 24_000, False), (ANN, 30_000, True), (b"Cx", 30_000, False)):
        heartbeat = kv.TxnHeartbeatRequest(FIRST_EPOCH, b"k", ts, ttl_ms)
        assert (
            cluster.answer(cluster.send(leader, Kind.KV_TXN_HEARTBEAT, heartbeat, client=client)).refused == is_refused
        )


@pytest.mark.parametrize(
    ("is_pushable", "closes", "locked_keys", "is_refused"),
    [(True, False, 2, False), (True, False, 1, True), (False, False, 2, True), (True, True, 2, True)],
    ids=["progress", "no progress", "readers cannot pass", "closed"],
)
def test_progress_extends_the_life_of_locks_that_readers_can_pass(
    is_pushable: bool, closes: bool, locked_keys: int, is_refused: bool
) -> None:
    cluster, leader = with_users()
    ts = cluster.timestamp()
    prewrite = kv.PrewriteRequest(FIRST_EPOCH, PUT, b"k", ts, 20_000, Ts((ts + 1) * is_pushable))
    first = kv.TxnHeartbeatRequest(FIRST_EPOCH, b"k", ts, 20_000, 1, closes)
    for kind, request in ((Kind.KV_PREWRITE, prewrite), (Kind.KV_TXN_HEARTBEAT, first)):
        assert not cluster.answer(cluster.send(leader, kind, request, client=ANN)).refused
    cluster.oracle_ms += 15_000
    cluster.answer(cluster.get(leader, b"other", ts=cluster.timestamp()))

    later = kv.TxnHeartbeatRequest(FIRST_EPOCH, b"k", ts, 30_000, locked_keys)

    assert cluster.answer(cluster.send(leader, Kind.KV_TXN_HEARTBEAT, later, client=ANN)).refused == is_refused


@pytest.mark.parametrize(("txn_size", "is_spared"), [(1, False), (100_000, True)])
def test_a_new_leader_waits_for_the_heartbeat_of_a_large_commit(txn_size: int, is_spared: bool) -> None:
    cluster = Cluster()
    leader, ts = cluster.leader(), cluster.timestamp()
    cluster.answer(
        cluster.send(leader, Kind.KV_PREWRITE, kv.PrewriteRequest(FIRST_EPOCH, PUT, b"k", ts, 1, 0, txn_size))
    )

    def is_alive() -> bool:
        status = kv.CheckTxnStatusRequest(FIRST_EPOCH, b"k", ts, Ts(0), Ts(ts + ts_of(10)))
        answer = cluster.answer(cluster.send(leader, Kind.KV_CHECK_TXN_STATUS, status))
        return bool(msgspec.msgpack.decode(answer.frame.body, type=kv.CheckTxnStatusReply).lock_ttl_ms)

    assert is_alive() == is_spared
    cluster.run(NEW_LEADER_MS)
    assert not is_alive()


def test_a_new_lock_of_an_old_transaction_blocks_no_earlier_snapshot_and_can_commit() -> None:
    cluster, leader = with_users()
    start_ts, backup_ts = cluster.timestamp(), cluster.timestamp()
    cluster.oracle_ms += OLD_MS
    cluster.answer(cluster.get(leader, b"k", ts=backup_ts))
    prewrite = kv.PrewriteRequest(FIRST_EPOCH, PUT, b"k", start_ts, 20_000)
    cluster.answer(cluster.send(leader, Kind.KV_PREWRITE, prewrite, client=ANN))
    assert cluster.value(cluster.answer(cluster.get(leader, b"k", ts=backup_ts))) is None
    commit = kv.CommitRequest(FIRST_EPOCH, (b"k",), start_ts, cluster.timestamp())
    assert not cluster.answer(cluster.send(leader, Kind.KV_COMMIT, commit, client=ANN)).refused


@pytest.mark.parametrize("kind", [Kind.KV_AWAIT_CHANGE, Kind.KV_RESERVE])
@pytest.mark.pure_python
def test_a_user_gets_half_of_the_free_places_for_waiting(kind: Kind, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (change_waits, wait_queues):
        monkeypatch.setattr(module, "WAITING_MAX", 8)
    cluster, leader = with_users()
    first = AwaitChangeRequest(FIRST_EPOCH, b"a", b"b", cluster.timestamp(), 0)
    recorder = decode_await_reply(cluster.answer(cluster.send(leader, Kind.KV_AWAIT_CHANGE, first)).frame.body).recorder
    fence = kv.ChangesRequest(FIRST_EPOCH, b"a", b"b", first.after_ts, cluster.timestamp(), 1, recorder=recorder)
    cluster.answer(cluster.send(leader, Kind.KV_CHANGES, fence))

    def request() -> AwaitChangeRequest | ReserveRequest:
        if kind == Kind.KV_RESERVE:
            return ReserveRequest(FIRST_EPOCH, (b"k",), cluster.timestamp(), 200, 0)
        return AwaitChangeRequest(FIRST_EPOCH, b"a", b"b", cluster.timestamp(), 200)

    for _round in range(2):
        sent = [[cluster.send(leader, kind, request(), client=user) for _ in range(8)] for user in (ANN, BOB)]
        assert [sum(not cluster.answer(one).refused for one in own) for own in sent] == [4, 2]
