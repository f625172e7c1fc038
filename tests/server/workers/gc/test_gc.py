"""Garbage collection by region leaders, on virtual time: old locks are resolved, and old versions are removed."""

from typing import TypeVar

import msgspec
import pytest

from nokv.config import GcSection, NodeConfig, RaftSection
from nokv.mvcc.garbage import survey
from nokv.mvcc.key_state import read_lock
from nokv.proto import errors, kv
from nokv.proto.control import PeerTxnStatusReply, PeerTxnStatusRequest
from nokv.proto.frame import Kind, encode
from nokv.proto.ids import LATEST, RegionId, StoreId, Ts, physical_ms, ts_of
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.replication.region_changes import SplitRequest
from nokv.storage.engine import ColumnFamily
from nokv.workers.gc import collector
from nokv.workers.gc.lock_cleanup import EXPIRED_SCAN_MS, GRACE_MS
from nokv.workers.snapshots.sender import SnapshotSender
from nokv.workers.state.state_machine import RegionStateMachine
from tests.server.workers.cluster import WALL_MS, Cluster, region

CONFIG = NodeConfig(
    raft=RaftSection(log_retain_entries=16), gc=GcSection(turn_ms=100, keys_per_turn=2, locks_per_turn=3)
)
FAR_MS = 3_600_000
"""A time by which all locks of these tests have expired."""

Reply = TypeVar("Reply", bound=msgspec.Struct)


def make_cluster(**arguments: int) -> Cluster:
    """A cluster with two regions. Region 1 has the keys below m, and region 2 the keys from m on."""
    return Cluster(region(1, b"", b"m"), region(2, b"m", b""), config=CONFIG, **arguments)


def at(key: bytes) -> int:
    return 1 if key < b"m" else 2


def ask(cluster: Cluster, kind: Kind, request: msgspec.Struct, key: bytes) -> msgspec.Struct | errors.ErrorDetail:
    region_id = at(key)
    answer = cluster.answer(cluster.send(cluster.leader(region_id), kind, request, region_id=region_id))
    return answer.detail if answer.refused else kv.REPLY_DECODERS[kind].decode(answer.frame.body)


def put(cluster: Cluster, key: bytes, value: bytes) -> None:
    mutation = kv.Mutation(kv.MutationOp.PUT, key, value)
    request = kv.OnePhaseRequest(FIRST_EPOCH, (mutation,), cluster.timestamp(), True)
    assert isinstance(ask(cluster, Kind.KV_ONE_PHASE, request, key), kv.OnePhaseReply)


def get(cluster: Cluster, key: bytes, ts: Ts = LATEST) -> object:
    reply = ask(cluster, Kind.KV_GET, kv.GetRequest(FIRST_EPOCH, key, ts), key)
    return reply.value if isinstance(reply, kv.GetReply) else reply


def lock(
    cluster: Cluster, key: bytes, primary: bytes, start_ts: Ts, *, ttl_ms: int = 3000, min_commit: int = 0
) -> None:
    mutation = kv.Mutation(kv.MutationOp.PUT, key, b"locked")
    request = kv.PrewriteRequest(FIRST_EPOCH, (mutation,), primary, start_ts, ttl_ms, Ts(min_commit))
    assert ask(cluster, Kind.KV_PREWRITE, request, key) == kv.PrewriteReply()


def commit(cluster: Cluster, key: bytes, start_ts: Ts) -> Ts:
    commit_ts = cluster.timestamp()
    request = kv.CommitRequest(FIRST_EPOCH, (key,), start_ts, commit_ts)
    assert ask(cluster, Kind.KV_COMMIT, request, key) == kv.CommitReply(commit_ts)
    return commit_ts


def machine(cluster: Cluster, store_id: int, region_id: int) -> RegionStateMachine:
    found = cluster.core(store_id).host.replicas[RegionId(region_id)].machine
    assert isinstance(found, RegionStateMachine)
    return found


def count(cluster: Cluster, store_id: int, family: ColumnFamily) -> int:
    return sum(1 for _ in cluster.core(store_id).engine.scan(family, b"", b""))


def cleared(cluster: Cluster, region_id: int) -> Ts:
    leader = cluster.core(cluster.leader(region_id))
    return leader.gc.lock_cleanup.cleared_ts(leader.host.replicas[RegionId(region_id)].region)


def wait_cleared(cluster: Cluster, safe_point: Ts) -> None:
    cluster.until(lambda: min(cleared(cluster, 1), cleared(cluster, 2)) == safe_point, within_ms=30_000)


def is_collected(cluster: Cluster, collect_ts: Ts) -> bool:
    engines = [store.core.engine for store in cluster.stores.values() if store.core is not None]
    return all(due > collect_ts for engine in engines for due in survey(engine, b"", b"", 10_000)[0].values())


def wait_collected(cluster: Cluster, collect_ts: Ts) -> None:
    cluster.until(lambda: is_collected(cluster, collect_ts), within_ms=60_000)


def later(cluster: Cluster) -> Ts:
    """A safe point at which all locks of these tests have expired."""
    return ts_of(physical_ms(cluster.timestamp()) + FAR_MS)


# ---- versions -------------------------------------------------------------------------------------------------------


def test_collection_removes_only_versions_that_no_read_can_see() -> None:
    cluster = make_cluster()
    keys = [b"a", b"b", b"c", b"x", b"y"]
    for version in range(4):
        for key in keys:
            put(cluster, key, b"%d" % version)
    middle = cluster.timestamp()
    for key in keys:
        put(cluster, key, b"new")
    assert count(cluster, 1, ColumnFamily.WRITE) == 25
    cluster.push_safe_points(middle)
    wait_cleared(cluster, middle)
    cluster.run(1000)
    assert count(cluster, 1, ColumnFamily.WRITE) == 25, "nothing is removed before group 0 allows it"
    cluster.push_safe_points(middle, middle)
    wait_collected(cluster, middle)
    for store in (1, 2, 3):
        assert count(cluster, store, ColumnFamily.WRITE) == 10
    for key in keys:
        assert get(cluster, key, middle) == b"3"
        assert get(cluster, key) == b"new"
    assert get(cluster, b"a", Ts(middle - 1)) == errors.SnapshotTooOld(Ts(middle - 1), middle)


def test_transactions_that_begin_below_the_safe_point_are_refused() -> None:
    cluster = make_cluster()
    old = cluster.timestamp()
    safe_point = cluster.timestamp()
    cluster.push_safe_points(safe_point)
    wait_cleared(cluster, safe_point)
    mutation = kv.Mutation(kv.MutationOp.PUT, b"k", b"v")
    refusal = errors.SnapshotTooOld(old, safe_point)
    prewrite = kv.PrewriteRequest(FIRST_EPOCH, (mutation,), b"k", old, 3000)
    assert ask(cluster, Kind.KV_PREWRITE, prewrite, b"k") == refusal
    assert ask(cluster, Kind.KV_ONE_PHASE, kv.OnePhaseRequest(FIRST_EPOCH, (mutation,), old), b"k") == refusal


def test_the_next_leader_continues_the_collection() -> None:
    cluster = make_cluster()
    for number in range(30):
        for value in (b"1", b"2"):
            put(cluster, b"k%02d" % number, value)
    safe_point = cluster.timestamp()
    cluster.push_safe_points(safe_point, safe_point)
    first = cluster.leader(1)
    cluster.until(lambda: count(cluster, first, ColumnFamily.WRITE) < 50, within_ms=30_000)
    cluster.crash(first)
    others = [store for store in (1, 2, 3) if store != first]
    cluster.until(lambda: any(cluster.core(store).host.replicas[RegionId(1)].serves_reads for store in others))
    assert not is_collected(cluster, safe_point)
    cluster.push_safe_points(safe_point, safe_point)
    wait_collected(cluster, safe_point)
    for store in others:
        assert count(cluster, store, ColumnFamily.WRITE) == 30


def test_collection_survives_a_crash_of_all_stores() -> None:
    cluster = make_cluster()
    put(cluster, b"a", b"1")
    put(cluster, b"a", b"2")
    safe_point = cluster.timestamp()
    cluster.push_safe_points(safe_point, safe_point)
    wait_collected(cluster, safe_point)
    for store in (1, 2, 3):
        if store == 2:
            cluster.checkpoint(store)
        cluster.crash(store)
    for store in (1, 2, 3):
        cluster.restart(store)
    cluster.until(lambda: all(len(cluster.core(store).host.replicas) == 2 for store in (1, 2, 3)))
    cluster.until(lambda: all(machine(cluster, store, 1).gc_state.collected == safe_point for store in (1, 2, 3)))
    tables = [
        [
            list(cluster.core(store).engine.scan(family, b"", b""))
            for family in (ColumnFamily.WRITE, ColumnFamily.DEFAULT)
        ]
        for store in (1, 2, 3)
    ]
    assert tables[0] == tables[1] == tables[2]
    assert get(cluster, b"a", Ts(safe_point - 1)) == errors.SnapshotTooOld(Ts(safe_point - 1), safe_point)


def test_followers_propose_no_collection_steps() -> None:
    cluster = make_cluster()
    leaders = {cluster.leader(1), cluster.leader(2)}
    safe_point = cluster.timestamp()
    cluster.push_safe_points(safe_point)
    wait_cleared(cluster, safe_point)
    for store in {1, 2, 3} - leaders:
        assert cluster.core(store).gc.steps == 0


# ---- old locks ------------------------------------------------------------------------------------------------------


def test_an_old_lock_of_a_committed_transaction_is_committed() -> None:
    """The commit record of the primary key is the only proof of the commit, and this key is in another region."""
    cluster = make_cluster()
    start = cluster.timestamp()
    lock(cluster, b"a", b"a", start)
    lock(cluster, b"x", b"a", start)
    commit(cluster, b"a", start)
    put(cluster, b"a", b"over it")  # reads no longer need the old commit record
    safe_point = cluster.timestamp()
    cluster.push_safe_points(safe_point)
    wait_cleared(cluster, safe_point)
    assert get(cluster, b"x") == b"locked"
    cluster.push_safe_points(safe_point, safe_point)
    wait_collected(cluster, safe_point)
    assert get(cluster, b"x", safe_point) == b"locked"
    assert count(cluster, 1, ColumnFamily.LOCK) == 0


@pytest.mark.parametrize("with_primary", [True, False])
def test_old_locks_of_a_failed_transaction_are_rolled_back(with_primary: bool) -> None:
    """The lock of the primary key has expired, or was never written. A late commit of the transaction is refused."""
    cluster = make_cluster()
    start = cluster.timestamp()
    if with_primary:
        lock(cluster, b"a", b"a", start)
    for key in (b"x", b"y", b"z", b"zz"):
        lock(cluster, key, b"a", start)
    safe_point = later(cluster)
    cluster.push_safe_points(safe_point)
    wait_cleared(cluster, safe_point)
    assert count(cluster, 1, ColumnFamily.LOCK) == 0
    assert get(cluster, b"x") is None
    request = kv.CommitRequest(FIRST_EPOCH, (b"a",), start, cluster.timestamp())
    assert ask(cluster, Kind.KV_COMMIT, request, b"a") == errors.RolledBack(b"a", start)


def test_collection_waits_for_a_live_transaction() -> None:
    """The client of the transaction still sends heartbeats. No region in the cluster collects anything until the
    transaction ends."""
    cluster = make_cluster()
    start = cluster.timestamp()
    lock(cluster, b"a", b"a", start, ttl_ms=30_000)
    lock(cluster, b"x", b"a", start, ttl_ms=30_000)
    safe_point = cluster.timestamp()
    cluster.push_safe_points(safe_point)
    cluster.run(10_000)
    assert cleared(cluster, 1) == cleared(cluster, 2) == Ts(0)
    assert count(cluster, cluster.leader(1), ColumnFamily.LOCK) == 2
    commit(cluster, b"a", start)
    wait_cleared(cluster, safe_point)
    assert get(cluster, b"x") == b"locked"


def test_locks_above_the_safe_point_do_not_delay_collection() -> None:
    cluster = make_cluster()
    safe_point = cluster.timestamp()
    lock(cluster, b"a", b"a", cluster.timestamp(), ttl_ms=0)
    cluster.push_safe_points(safe_point)
    wait_cleared(cluster, safe_point)
    assert count(cluster, cluster.leader(1), ColumnFamily.LOCK) == 1


def test_a_lost_inquiry_about_a_transaction_is_repeated() -> None:
    cluster = make_cluster()
    start = cluster.timestamp()
    lock(cluster, b"x", b"a", start)
    safe_point = later(cluster)
    cluster.directory_answers = False
    cluster.push_safe_points(safe_point)
    cluster.run(5000)
    assert cleared(cluster, 2) == Ts(0)
    assert cleared(cluster, 1) == safe_point
    cluster.directory_answers = True
    wait_cleared(cluster, safe_point)


def test_a_lock_that_a_split_has_moved_is_not_resolved_in_the_old_region() -> None:
    """The log of the old region must not change keys of the new region. The leader of the new region finds the lock."""
    cluster = make_cluster()
    start = cluster.timestamp()
    lock(cluster, b"x", b"a", start)
    leader = cluster.leader(2)
    core = cluster.core(leader)
    cluster.directory_answers = False
    cluster.push_safe_points(later(cluster))
    cluster.until(lambda: core.gc.lock_cleanup.queries_sent > 0)
    split = cluster.answer(cluster.send(leader, Kind.SPLIT_REGION, SplitRequest(FIRST_EPOCH, (b"t",)), region_id=2))
    assert not split.refused, split.detail
    verdict = msgspec.msgpack.encode(PeerTxnStatusReply(start, Ts(0), primary=b"a"))
    core.receive(b"P", encode(Kind.PEER_TXN_STATUS_REPLY, 0, 2, verdict), cluster.now_ms)
    cluster.run(1000)
    assert [count(cluster, store_id, ColumnFamily.LOCK) for store_id in cluster.stores] == [1, 1, 1]


@pytest.mark.parametrize(("primary", "left"), [(b"a", [b"y"]), (b"c", [b"x", b"y"]), (b"", [b"x", b"y"])])
def test_a_status_decides_only_the_locks_with_its_primary(primary: bytes, left: list[bytes]) -> None:
    """Users choose their start_ts, so the transactions of two users may have the same."""
    cluster = make_cluster()
    start = cluster.timestamp()
    lock(cluster, b"x", b"a", start)
    lock(cluster, b"y", b"b", start)
    core = cluster.core(cluster.leader(2))
    cluster.directory_answers = False
    cluster.push_safe_points(later(cluster))
    cluster.until(lambda: core.gc.lock_cleanup.queries_sent > 0)

    verdict = msgspec.msgpack.encode(PeerTxnStatusReply(start, Ts(0), primary=primary))
    core.receive(b"P", encode(Kind.PEER_TXN_STATUS_REPLY, 0, 2, verdict), cluster.now_ms)
    cluster.run(1000)

    assert [key for key in (b"x", b"y") if read_lock(core.engine, key)] == left


def test_two_locks_that_name_each_other_as_primary_are_rolled_back() -> None:
    """No NoKV client leaves locks that name each other as primary. Such locks must not stop garbage collection in the
    whole cluster."""
    cluster = make_cluster()
    start = cluster.timestamp()
    lock(cluster, b"a", b"x", start)
    lock(cluster, b"x", b"a", start)
    safe_point = later(cluster)
    cluster.push_safe_points(safe_point)
    wait_cleared(cluster, safe_point)
    assert get(cluster, b"a") is None
    assert get(cluster, b"x") is None


def test_a_lock_whose_min_commit_ts_is_above_the_commit_timestamp_is_committed() -> None:
    """No NoKV client leaves such a lock."""
    cluster = make_cluster()
    start = cluster.timestamp()
    lock(cluster, b"a", b"a", start)
    lock(cluster, b"x", b"a", start, min_commit=ts_of(WALL_MS + 20_000))
    commit(cluster, b"a", start)
    safe_point = later(cluster)
    cluster.push_safe_points(safe_point)
    wait_cleared(cluster, safe_point)
    assert count(cluster, 1, ColumnFamily.LOCK) == 0
    assert get(cluster, b"x") == b"locked"


def test_more_old_locks_than_one_scan_reads_are_all_resolved() -> None:
    cluster = make_cluster()
    for number in range(20):
        start = cluster.timestamp()
        lock(cluster, b"a%02d" % number, b"x%02d" % number, start)
        lock(cluster, b"x%02d" % number, b"x%02d" % number, start)
        if number % 2:
            commit(cluster, b"x%02d" % number, start)
    safe_point = later(cluster)
    cluster.push_safe_points(safe_point)
    wait_cleared(cluster, safe_point)
    for number in range(20):
        for key in (b"a%02d" % number, b"x%02d" % number):
            assert get(cluster, key) == (b"locked" if number % 2 else None)


# ---- locks whose owners are gone, without any safe point ------------------------------------------------------------

GONE_MS = 3000 + GRACE_MS + 2 * EXPIRED_SCAN_MS + 500
"""Time within which an expired lock is resolved: its time to live, the grace period, two scans (the first one requests
the current time), and the inquiry about the transaction."""


def locks_left(cluster: Cluster) -> int:
    """The locks of both regions, which share one engine."""
    return count(cluster, cluster.leader(1), ColumnFamily.LOCK)


@pytest.mark.slow
@pytest.mark.parametrize("committed", [True, False])
def test_expired_locks_are_resolved_without_a_reader_or_a_safe_point(committed: bool) -> None:
    cluster = make_cluster()
    start = cluster.timestamp()
    for key in (b"a", b"b", b"x", b"y", b"z", b"zz"):
        lock(cluster, key, b"a", start)
    if committed:
        commit(cluster, b"a", start)
    cluster.run(2000)
    assert locks_left(cluster) > 0, "the locks must stay while their client may be alive"
    cluster.run(GONE_MS - 2000)
    assert locks_left(cluster) == 0
    for key in (b"a", b"b", b"x", b"zz"):
        assert get(cluster, key) == (b"locked" if committed else None)


@pytest.mark.soak
def test_locks_of_a_transaction_with_heartbeats_are_kept() -> None:
    """A heartbeat extends the time to live of the primary lock only.

    The other locks expire, but an inquiry shows that the transaction is alive.
    """
    cluster = make_cluster()
    start = cluster.timestamp()
    lock(cluster, b"a", b"a", start)
    lock(cluster, b"x", b"a", start)
    beat = kv.TxnHeartbeatRequest(FIRST_EPOCH, b"a", start, 30_000)
    assert isinstance(ask(cluster, Kind.KV_TXN_HEARTBEAT, beat, b"a"), kv.TxnHeartbeatReply)
    cluster.run(2 * GONE_MS)
    assert locks_left(cluster) == 2
    commit(cluster, b"a", start)
    cluster.run(GONE_MS)
    assert get(cluster, b"x") == b"locked"
    assert locks_left(cluster) == 0


@pytest.mark.soak
def test_expired_locks_wait_for_the_oracle_and_for_the_status_of_the_transaction() -> None:
    cluster = make_cluster()
    start = cluster.timestamp()
    lock(cluster, b"x", b"a", start)
    cluster.oracle_answers = False
    cluster.run(2 * GONE_MS)
    assert locks_left(cluster) == 1, "only the oracle's clock shows that a lock has expired"
    cluster.oracle_answers, cluster.directory_answers = True, False
    cluster.run(2 * GONE_MS)
    assert locks_left(cluster) == 1
    cluster.directory_answers = True
    cluster.run(GONE_MS)
    assert locks_left(cluster) == 0


def test_more_expired_locks_than_one_scan_reads_are_all_resolved() -> None:
    cluster = make_cluster()
    for number in range(40):
        lock(cluster, b"x%02d" % number, b"a%02d" % number, cluster.timestamp())
    cluster.run(GONE_MS + 40 * 100)
    assert locks_left(cluster) == 0


@pytest.mark.slow
def test_the_locks_of_a_large_transaction_are_resolved_in_few_turns() -> None:
    config = msgspec.structs.replace(CONFIG, gc=msgspec.structs.replace(CONFIG.gc, locks_per_turn=300))
    cluster = Cluster(region(1, b"", b""), config=config)
    puts = tuple(kv.Mutation(kv.MutationOp.PUT, b"a%04d" % number) for number in range(6000))
    request = kv.PrewriteRequest(FIRST_EPOCH, puts, puts[0].key, cluster.timestamp(), 3000)
    assert ask(cluster, Kind.KV_PREWRITE, request, b"a") == kv.PrewriteReply()
    cluster.run(GONE_MS)
    assert locks_left(cluster) == 0
    assert cluster.core(cluster.leader(1)).gc.lock_cleanup.queries_sent == 3


@pytest.mark.slow
@pytest.mark.slow
def test_the_locks_of_a_large_transaction_are_resolved_first_where_a_reader_waits() -> None:
    cluster = Cluster(region(1, b"", b""), config=CONFIG)
    start = cluster.timestamp()
    puts = tuple(kv.Mutation(kv.MutationOp.PUT, b"a%04d" % number, b"v") for number in range(6000))
    request = kv.PrewriteRequest(FIRST_EPOCH, puts, puts[0].key, start, 30_000, txn_size=len(puts))
    assert ask(cluster, Kind.KV_PREWRITE, request, b"a") == kv.PrewriteReply()
    commit(cluster, puts[0].key, start)
    cluster.run(1000)
    cleanup = cluster.core(cluster.leader(1)).gc.lock_cleanup

    for key in (b"a5000", b"a5001"):
        get(cluster, key, cluster.timestamp())
        cluster.run(20)
        cleanup.hurry(RegionId(1))  # the router asks for this if the user cannot resolve all locks
        cluster.run(200)

    assert get(cluster, b"a5999") == b"v"


def test_a_region_without_locks_requests_no_timestamps() -> None:
    cluster = make_cluster()
    put(cluster, b"a", b"1")
    asked = cluster.oracle_ms
    cluster.run(10 * EXPIRED_SCAN_MS)
    assert cluster.oracle_ms == asked


def test_malformed_inquiries_are_refused_and_counted() -> None:
    cluster = make_cluster()
    leader = cluster.core(cluster.leader(1))
    before = leader.host.meter.peer_frames_refused
    outside = PeerTxnStatusRequest(StoreId(1), RegionId(2), b"zzz", Ts(5), Ts(9))
    nobody = PeerTxnStatusRequest(StoreId(1), RegionId(2), b"", Ts(5), Ts(9))
    for kind, region_id, body in (
        (Kind.PEER_TXN_STATUS, 99, msgspec.msgpack.encode(outside)),
        (Kind.PEER_TXN_STATUS, 1, msgspec.msgpack.encode(outside)),
        (Kind.PEER_TXN_STATUS, 1, msgspec.msgpack.encode(nobody)),
        (Kind.PEER_TXN_STATUS, 1, b"\xc1"),
        (Kind.PEER_TXN_STATUS_REPLY, 1, b"\xc1"),
    ):
        leader.receive(b"P", encode(kind, 0, region_id, body), cluster.now_ms)
    leader.receive(
        b"P", encode(Kind.PEER_TXN_STATUS_REPLY, 0, 1, msgspec.msgpack.encode(PeerTxnStatusReply(Ts(5), Ts(6)))), 1
    )
    cluster.run(500)
    assert leader.host.meter.peer_frames_refused == before + 5
    put(cluster, b"a", b"1")


@pytest.mark.pure_python
def test_collection_waits_for_outgoing_snapshots_for_a_limited_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collector, "SNAPSHOT_PAUSE_MS_MAX", 10_000)
    parts = (region(1, end=b"m", stores=1), region(2, start=b"m", stores=1))
    cluster = Cluster(*parts, stores=1, config=CONFIG)
    put(cluster, b"a", b"old")
    put(cluster, b"a", b"v")
    safe_point = cluster.timestamp()
    cluster.push_safe_points(safe_point)
    wait_cleared(cluster, safe_point)
    garbage = cluster.core(1).gc
    steps, sending = garbage.steps, [True]
    monkeypatch.setattr(SnapshotSender, "__len__", lambda _self: sending[0])
    cluster.push_safe_points(safe_point, safe_point)
    cluster.run(5000)
    assert garbage.steps == steps
    sending[0] = False
    wait_collected(cluster, safe_point)

    put(cluster, b"a", b"new")
    sending[0], later_point = True, cluster.timestamp()
    cluster.push_safe_points(later_point, later_point)
    cluster.run(5000)
    assert machine(cluster, 1, 1).gc_state.collected == safe_point
    wait_collected(cluster, later_point)


def test_collection_keeps_up_with_writes_that_are_faster_than_its_settings() -> None:
    cluster = Cluster(region(1, stores=1), stores=1, config=CONFIG)
    mutations = tuple(kv.Mutation(kv.MutationOp.PUT, b"%02d" % number, b"v") for number in range(50))
    for _ in range(60):
        safe_point = cluster.timestamp()
        cluster.push_safe_points(safe_point, safe_point)
        ask(cluster, Kind.KV_ONE_PHASE, kv.OnePhaseRequest(FIRST_EPOCH, mutations, cluster.timestamp()), b"0")
        cluster.run(20)
    assert 50 <= count(cluster, 1, ColumnFamily.WRITE) <= 10 * 50


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys_per_turn", "is_deleted", "serves", "step_keys"),
    [(256, True, False, 1024), (256, True, True, 256), (256, False, False, 64), (400, True, False, 100)],
)
def test_steps_are_larger_only_in_deleted_keys_and_with_the_default_setting(
    keys_per_turn: int, is_deleted: bool, serves: bool, step_keys: int
) -> None:
    cluster = Cluster(region(1, stores=1), stores=1, config=NodeConfig(gc=GcSection(keys_per_turn=keys_per_turn)))
    keys = [b"%04d" % number for number in range(3000)]
    for op in (kv.MutationOp.PUT, kv.MutationOp.DELETE if is_deleted else kv.MutationOp.PUT):
        mutations = tuple(kv.Mutation(op, key) for key in keys)
        ask(cluster, Kind.KV_ONE_PHASE, kv.OnePhaseRequest(FIRST_EPOCH, mutations, cluster.timestamp()), b"0")
    cluster.run(3000)
    safe_point = cluster.timestamp()
    cluster.push_safe_points(safe_point, Ts(0))
    for _ in range(100 if serves else 0):
        get(cluster, b"a")
        cluster.run(10)

    cluster.push_safe_points(safe_point, safe_point)
    cluster.until(lambda: count(cluster, 1, ColumnFamily.WRITE) < 2 * len(keys))

    removed = 2 * len(keys) - count(cluster, 1, ColumnFamily.WRITE)
    assert removed == 2 * step_keys if is_deleted else removed <= step_keys


def test_regions_with_garbage_take_turns() -> None:
    """So the load of garbage collection does not grow with the number of regions."""
    parts = (region(1, end=b"m", stores=1), region(2, start=b"m", stores=1))
    cluster = Cluster(*parts, stores=1, config=NodeConfig(gc=GcSection(turn_ms=1600, keys_per_turn=4)))
    for key in (b"a", b"b", b"c", b"x", b"y", b"z") * 2:
        put(cluster, key, b"v")
    safe_point = cluster.timestamp()
    cluster.push_safe_points(safe_point, safe_point)
    for steps in range(1, 7):
        cluster.until(lambda steps=steps: count(cluster, 1, ColumnFamily.WRITE) <= 12 - steps)  # type: ignore[misc]
        assert sorted(machine(cluster, 1, one).gc_commands for one in (1, 2)) == [steps // 2, (steps + 1) // 2]


# ---- idle regions ---------------------------------------------------------------------------------------------------


def idle_cluster() -> tuple[Cluster, Ts]:
    """Hibernating regions, of which region 1 has garbage, and a timestamp from before they were written."""
    cluster = make_cluster()
    old = cluster.timestamp()
    for key in (b"a", b"a", b"x"):
        put(cluster, key, b"v")
    cluster.until(lambda: not any(cluster.core(store).host.awake for store in cluster.stores))
    return cluster, old


def test_a_region_without_garbage_proposes_nothing_and_stays_asleep() -> None:
    cluster, old = idle_cluster()
    replica = cluster.core(cluster.leader(2)).host.replicas[RegionId(2)]
    last_index = replica.log.last_index()
    for _ in range(3):
        safe_point = cluster.timestamp()
        cluster.push_safe_points(safe_point, safe_point)
        wait_cleared(cluster, safe_point)
        wait_collected(cluster, safe_point)
        assert replica.hibernating and replica.log.last_index() == last_index
    assert get(cluster, b"x", old) == errors.SnapshotTooOld(old, safe_point)
    prewrite = kv.PrewriteRequest(FIRST_EPOCH, (kv.Mutation(kv.MutationOp.PUT, b"y", b"v"),), b"y", old, 3000)
    assert ask(cluster, Kind.KV_PREWRITE, prewrite, b"y") == errors.SnapshotTooOld(old, safe_point)


def test_a_leader_that_is_cut_off_does_not_clear_its_region() -> None:
    cluster, _old = idle_cluster()
    leader = cluster.leader(2)
    cluster.cut(leader)
    cluster.push_safe_points(cluster.timestamp())
    cluster.run(6000)
    assert cluster.core(leader).gc.lock_cleanup.cleared_ts(machine(cluster, leader, 2).region) == 0


def test_an_old_lock_that_the_next_leader_accepts_cannot_commit_below_the_safe_point_and_is_resolved() -> None:
    cluster, old = idle_cluster()
    safe_point = cluster.timestamp()
    cluster.push_safe_points(safe_point, safe_point)
    wait_cleared(cluster, safe_point)
    wait_collected(cluster, safe_point)
    for store in (1, 2, 3):
        cluster.crash(store)
        cluster.restart(store)  # the workers do not know the safe point now
    mutations = (kv.Mutation(kv.MutationOp.PUT, b"y", b"v"),)
    prewrite = kv.PrewriteRequest(FIRST_EPOCH, mutations, b"a", old, 3000, assign_min_commit_ts=True)

    reply = ask(cluster, Kind.KV_PREWRITE, prewrite, b"y")

    assert isinstance(reply, kv.PrewriteReply) and reply.min_commit_ts > safe_point
    cluster.push_safe_points(safe_point, safe_point)
    wait_cleared(cluster, safe_point)
    assert get(cluster, b"y") is None
