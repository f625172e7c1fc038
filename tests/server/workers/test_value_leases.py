"""A worker checks the definition of a table by a lease, which the leader of the definition writes as a lock."""

from functools import partial
from itertools import product

import pytest

from nokv.config import NodeConfig, RaftSection
from nokv.mvcc.evaluate import evaluate
from nokv.mvcc.key_state import read_lock
from nokv.proto import errors, kv
from nokv.proto.fixed_texts import NO_LEASE, OVERTAKEN
from nokv.proto.formats import SERVING_FORMAT
from nokv.proto.frame import Kind
from nokv.proto.ids import LATEST, StoreId, physical_ms, ts_of
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.replication.txn_messages import LeaseRequest, StatusInquiry, encode_txn_message
from nokv.storage.memory_engine import MemoryEngine
from nokv.workers.state.pinned_locks import PinnedLocks
from nokv.workers.transactions.value_leases import LEASE_MS, LEASE_MS_MAX, is_lease
from tests.server.workers.cluster import Cluster, region
from tests.server.workers.regions import (
    merged_region,
    replicas_on,
    request_merge,
    request_split,
    split_regions,
    transfer_leadership,
)

DEFINITION, RECORD = b"_table/t/", b"_table/t/r/1"
JUMP_MS = 10_000


class Table:
    """The definition lies in region 1, and the records in region 2."""

    def __init__(self) -> None:
        self.cluster = cluster = Cluster(region(1, b"", b"_table/t/r"), region(2, b"_table/t/r", b""))
        cluster.run(1000)
        assert not cluster.answer(cluster.put(cluster.leader(1), DEFINITION, b"old")).refused

    def send(self, expected: bytes = b"old", key: bytes = DEFINITION, **options):
        put, conditions = kv.Mutation(kv.MutationOp.PUT, RECORD, b"leased"), (kv.Condition(key, expected),)
        request = kv.ConditionalWriteRequest(FIRST_EPOCH, (put,), self.cluster.timestamp(), True, conditions=conditions)
        return self.cluster.send(self.cluster.leader(2), Kind.KV_LEASED_WRITE, request, region_id=2, **options)

    def write(self, *given, **options):
        return self.cluster.answer(self.send(*given, **options))

    def store_unpinned_lease(self) -> None:
        """Write the lock of a lease as nodes did in data format 7."""
        lock = kv.Mutation(kv.MutationOp.LOCK, DEFINITION)
        request = kv.PrewriteRequest(FIRST_EPOCH, (lock,), DEFINITION, self.cluster.timestamp(), LEASE_MS)
        assert not self.cluster.answer(self.cluster.send(self.cluster.leader(1), Kind.KV_PREWRITE, request)).refused
        assert is_lease(self.lock())

    def lock(self, store_id: int = 1):
        return read_lock(self.cluster.core(store_id).engine, DEFINITION)

    def spread(self, **settings_of_stores: RaftSection) -> Table:
        """Let store 1 lead the definition and store 2 the records. `n1=` restarts store 1 with other settings."""
        cluster = self.cluster
        for name, raft in settings_of_stores.items():
            cluster.config = NodeConfig(raft=raft)
            cluster.kill(int(name[1]))
            cluster.restart(int(name[1]))
            cluster.run(3000)
        transfer_leadership(cluster, 1, 1)
        transfer_leadership(cluster, 2, 2)
        return self

    def lookup(self) -> kv.LookupReply:
        """Look up the record at store 2, without a timestamp if possible."""
        cluster = self.cluster
        cluster.answer(cluster.send(2, Kind.KV_GET, kv.GetRequest(FIRST_EPOCH, RECORD, LATEST), region_id=2))
        cluster.run(10)  # the leader has renewed its own lease
        request = kv.LookupRequest(FIRST_EPOCH, (RECORD,), LATEST, stable=DEFINITION)
        answer = cluster.answer(cluster.send(2, Kind.KV_LOOKUP, request, region_id=2))
        return kv.REPLY_DECODERS[Kind.KV_LOOKUP].decode(answer.frame.body)

    def lease(self) -> int:
        """Let store 2 get a lease that it cannot renew. Returns the time of its request."""
        asked_ms = self.cluster.now_ms
        assert not self.write().refused
        self.cluster.directory_answers = False
        return asked_ms

    def home(self):
        """The region of the definition."""
        return next(one.region for one in replicas_on(self.cluster, 3) if one.region.covers(DEFINITION))

    def ask(self, kind: Kind, request_type: type, *fields):
        """Send a request to the leader of the definition."""
        cluster = self.cluster
        home = self.home()
        request = request_type(home.epoch, *fields)
        return cluster.answer(cluster.send(cluster.leader(home.id), kind, request, region_id=home.id))

    def wait_as_writer(self) -> int:
        """Check the status of the lease until it is rolled back, and return the time."""
        start_ts = self.lock(self.cluster.leader(self.home().id)).start_ts
        for _ in range(400):
            now_ts = self.cluster.timestamp()
            answer = self.ask(Kind.KV_CHECK_TXN_STATUS, kv.CheckTxnStatusRequest, DEFINITION, start_ts, 0, now_ts)
            if not kv.REPLY_DECODERS[Kind.KV_CHECK_TXN_STATUS].decode(answer.frame.body).lock_ttl_ms:
                return self.cluster.now_ms
            self.cluster.run(10)
        raise AssertionError("the lease has not ended")


def test_a_write_commits_only_with_the_value_of_the_lease() -> None:
    table = Table()
    assert not table.write().refused
    assert table.write(b"other").detail == errors.ServerIsBusy(NO_LEASE)


def test_only_definitions_are_leased() -> None:
    table = Table()
    table.cluster.answer(table.cluster.put(1, b"_table/t/i/1", b"old"))
    assert table.write(key=b"_table/t/i/1").detail == errors.ServerIsBusy(NO_LEASE)


def test_the_definition_is_locked_on_each_replica_without_a_gap_between_leases() -> None:
    table = Table()
    table.write()
    table.cluster.run(300)
    ends = {store_id: [] for store_id in table.cluster.stores}
    for step in range(2000):
        if step % 50 == 0:
            table.send()
        table.cluster.run(1)
        for store_id, seen in ends.items():
            lock = table.lock(store_id)
            assert is_lease(lock)
            seen.append(physical_ms(lock.start_ts) + lock.ttl_ms)
    assert all(seen == sorted(seen) and 3 <= len(set(seen)) <= 6 for seen in ends.values())


def test_a_write_whose_timestamp_comes_after_its_lease_is_refused() -> None:
    table = Table()
    table.write()
    token = table.send()
    table.cluster.oracle_ms += 2 * LEASE_MS
    assert isinstance(table.cluster.answer(token).detail, errors.ReadConflict)
    assert not table.write().refused


@pytest.mark.parametrize("after_ms", [0, 2 * LEASE_MS])
def test_a_lookup_uses_a_lease_without_a_promise_only_at_its_timestamps(after_ms: int, monkeypatch) -> None:
    monkeypatch.setattr(PinnedLocks, "promised_ms", lambda *_given: 0)
    table = Table()
    table.write()
    lock, cluster = table.lock(), table.cluster
    assert not cluster.answer(cluster.send(1, Kind.TRANSFER_LEADER, (2,))).refused
    cluster.run(100)
    cluster.oracle_ms += after_ms
    request = kv.LookupRequest(FIRST_EPOCH, (RECORD,), (1 << 64) - 1, stable=DEFINITION)
    answer = cluster.answer(cluster.send(1, Kind.KV_LOOKUP, request, region_id=2))
    reply = kv.REPLY_DECODERS[Kind.KV_LOOKUP].decode(answer.frame.body)
    assert reply.values == {RECORD: b"leased"} | ({} if after_ms else {DEFINITION: b"old"})
    assert reply.leased_until == (0 if after_ms else ts_of(physical_ms(lock.start_ts) + LEASE_MS))


def test_a_lock_of_a_transaction_is_no_lease() -> None:
    table = Table()
    cluster, lock = table.cluster, kv.Mutation(kv.MutationOp.LOCK, DEFINITION)
    prewrite = kv.PrewriteRequest(FIRST_EPOCH, (lock,), DEFINITION, ts := cluster.timestamp(), LEASE_MS, txn_size=1)
    cluster.answer(cluster.send(1, Kind.KV_PREWRITE, prewrite))
    assert table.write().detail == errors.ServerIsBusy(NO_LEASE)
    assert table.lock().start_ts == ts


def test_a_write_without_an_answer_about_its_lease_is_refused_in_time_and_can_be_repeated() -> None:
    table = Table()
    table.cluster.directory_answers = False
    detail = table.cluster.answer(table.send(deadline_ms=1000), within_ms=900).detail
    assert isinstance(detail, errors.ServerIsBusy)
    assert detail.reason != NO_LEASE
    table.cluster.directory_answers = True
    table.cluster.run(LEASE_MS)
    assert not table.write().refused


def test_a_later_write_of_a_connection_is_not_undone_by_a_write_that_waits_for_a_lease() -> None:
    table = Table()
    waiting = table.send()
    later = table.cluster.put(1, RECORD, b"later", region_id=2)
    assert table.cluster.answer(waiting).detail == errors.ServerIsBusy(OVERTAKEN)
    assert not table.cluster.answer(later).refused


# ---- lookups without a timestamp ------------------------------------------------------------------------------------


def test_a_lookup_uses_a_lease_while_the_oracle_does_not_answer() -> None:
    table = Table().spread()
    table.lease()
    table.cluster.oracle_answers = False

    reply = table.lookup()

    assert (reply.ts, reply.values) == (LATEST, {RECORD: b"leased", DEFINITION: b"old"})


@pytest.mark.parametrize(
    ("settings", "certain_ms"),
    [({}, 900), ({"n1": RaftSection(lease_drift_ms=300)}, 700), ({"n2": RaftSection(lease_drift_ms=300)}, 700)],
    ids=["defaults", "drift of the leader", "drift of the holder"],
)
def test_a_lease_counts_from_its_request_less_the_larger_drift(settings: dict, certain_ms: int) -> None:
    table = Table().spread(**settings)
    cluster = table.cluster
    cluster.stores[StoreId(1)].distance_ms = 25
    asked_ms = table.lease()  # the leader takes a round trip for the lock, and its reply takes half of one

    cluster.run(asked_ms + certain_ms - 100 - cluster.now_ms)
    assert table.lookup().ts == LATEST
    cluster.run(asked_ms + certain_ms - 60 - cluster.now_ms)
    assert table.lookup().ts != LATEST


@pytest.mark.parametrize("store", ["n1", "n2"], ids=["leader", "holder"])
def test_a_lookup_takes_a_timestamp_if_a_node_trusts_no_clock(store: str) -> None:
    table = Table().spread(**{store: RaftSection(leases=False)})
    table.lease()

    reply = table.lookup()

    assert reply.ts != LATEST and reply.values[DEFINITION] == b"old"


def test_a_lookup_does_not_use_a_lease_that_the_oracle_is_known_to_have_passed() -> None:
    table = Table().spread()
    table.lease()
    cluster = table.cluster
    cluster.oracle_ms += JUMP_MS
    cluster.answer(cluster.send(2, Kind.KV_LOOKUP, kv.LookupRequest(FIRST_EPOCH, (RECORD,), 0), region_id=2))

    assert DEFINITION not in table.lookup().values


def test_a_pinned_lease_replaces_an_unpinned_one_of_stored_data() -> None:
    table = Table().spread()
    table.store_unpinned_lease()

    table.lease()

    assert table.lookup().ts == LATEST


def test_below_the_serving_format_a_leader_writes_no_lease() -> None:
    table = Table().spread()
    table.cluster.core(1).state.data_format = table.cluster.data_format = SERVING_FORMAT - 1

    assert table.write().refused
    assert table.lock() is None


# ---- the lock lasts in real time ------------------------------------------------------------------------------------


@pytest.mark.parametrize("jump_ms", [0, JUMP_MS])
def test_a_writer_waits_for_one_lease_whatever_the_oracle_does(jump_ms: int) -> None:
    table = Table().spread()
    asked_ms = table.lease()
    table.cluster.oracle_ms += jump_ms

    assert LEASE_MS <= table.wait_as_writer() - asked_ms < LEASE_MS + 100


def test_the_cleanup_of_expired_locks_waits_for_a_lease() -> None:
    table = Table()
    cluster = table.cluster
    inquiry = partial(StatusInquiry, store_id=2, region_id=2, primary=DEFINITION, read_ts=0)
    table.write()
    cluster.oracle_ms += JUMP_MS

    for pause_ms, is_locked in ((LEASE_MS // 2, True), (LEASE_MS // 2, False)):
        cluster.run(pause_ms)
        message = inquiry(start_ts=table.lock().start_ts, current_ts=cluster.timestamp())
        cluster.stores[StoreId(1)].inbox.append((b"P", encode_txn_message(message, 1)))
        cluster.run(20)
        assert (table.lock() is not None) == is_locked


def test_no_request_of_a_client_ends_a_lease() -> None:
    table = Table()
    table.write()
    lock, keys, now_ts = table.lock(), (DEFINITION,), table.cluster.timestamp()

    assert table.ask(Kind.KV_BATCH_ROLLBACK, kv.BatchRollbackRequest, keys, lock.start_ts).detail == lock
    assert table.ask(Kind.KV_COMMIT, kv.CommitRequest, keys, lock.start_ts, now_ts).detail == lock
    for fields in product((0, now_ts), (keys, ())):
        assert not table.ask(Kind.KV_RESOLVE_LOCK, kv.ResolveLockRequest, lock.start_ts, *fields).refused
    table.ask(Kind.KV_CHECK_TXN_STATUS, kv.CheckTxnStatusRequest, DEFINITION, lock.start_ts, 0, LATEST - 1)
    mutations = (kv.Mutation(kv.MutationOp.LOCK, DEFINITION),)
    assert table.ask(Kind.KV_LEASE, kv.LeaseCommand, mutations, DEFINITION, now_ts, 1).refused

    assert table.lock() == lock


def test_a_refused_renewal_leaves_the_lease_in_its_place() -> None:
    engine = MemoryEngine()
    lease = partial(kv.LeaseCommand, FIRST_EPOCH, (kv.Mutation(kv.MutationOp.LOCK, DEFINITION),), DEFINITION)
    evaluate(engine, lease(10, LEASE_MS))
    evaluate(engine, kv.BatchRollbackRequest(FIRST_EPOCH, (DEFINITION,), 20))

    assert evaluate(engine, lease(20, LEASE_MS, replaces=10)).errors
    assert evaluate(engine, lease(30, LEASE_MS, replaces=9)).errors
    assert isinstance(evaluate(engine, lease(30, LEASE_MS, replaces=10), safe_point=31), errors.SnapshotTooOld)
    assert read_lock(engine, DEFINITION).start_ts == 10


def test_a_renewal_after_a_jump_of_the_oracle_lasts_as_long_as_the_lease_that_it_replaces() -> None:
    table = Table()
    cluster = table.cluster
    asked_ms = cluster.now_ms

    for duration_ms in (LEASE_MS_MAX, LEASE_MS):
        request = LeaseRequest(store_id=2, region_id=2, key=DEFINITION, number=1, duration_ms=duration_ms)
        cluster.stores[StoreId(1)].inbox.append((b"P", encode_txn_message(request, 1)))
        cluster.run(20)
        cluster.oracle_ms += JUMP_MS
        cluster.answer(cluster.send(1, Kind.KV_LOOKUP, kv.LookupRequest(FIRST_EPOCH, (b"a",), 0)))

    assert table.lock().ttl_ms < LEASE_MS_MAX
    assert table.wait_as_writer() - asked_ms >= LEASE_MS_MAX


def elect(cluster: Cluster) -> None:
    transfer_leadership(cluster, 1, 3)


def restart(cluster: Cluster) -> None:
    for store_id in cluster.stores:
        cluster.kill(store_id)
        cluster.restart(store_id)
    cluster.leader(1)


def split(cluster: Cluster) -> None:
    _left, right = split_regions(cluster.answer(request_split(cluster, 1, b"_")))
    cluster.run(50)
    transfer_leadership(cluster, right.id, 3)


def merge(cluster: Cluster) -> None:
    merged_region(cluster.answer(request_merge(cluster, 1, 2)))
    cluster.run(50)


@pytest.mark.parametrize("change", [elect, restart, split, merge])
def test_a_new_leader_waits_a_whole_lease(change) -> None:
    table = Table().spread()
    table.lease()
    change(table.cluster)
    changed_ms = table.cluster.now_ms
    table.cluster.oracle_ms += JUMP_MS

    assert LEASE_MS <= table.wait_as_writer() - changed_ms < LEASE_MS + 100


def test_a_new_leader_keeps_a_lease_although_it_makes_no_promises_itself() -> None:
    table = Table().spread(n3=RaftSection(leases=False))
    cluster = table.cluster
    asked_ms = table.lease()
    elect(cluster)
    cluster.oracle_ms += JUMP_MS

    assert table.wait_as_writer() - asked_ms >= LEASE_MS


def test_a_leader_that_applies_its_lock_late_promises_nothing() -> None:
    engine, times = MemoryEngine(), [0]
    pinned = PinnedLocks(engine, bool, lambda: times[-1])
    pinned.note_proposal(DEFINITION, 10, LEASE_MS)
    times.append(LEASE_MS)
    pinned.tick(LEASE_MS)
    assert not pinned.may_expire(DEFINITION, 10)

    evaluate(engine, kv.LeaseCommand(FIRST_EPOCH, (), DEFINITION, 10, LEASE_MS))

    assert pinned.promised_ms(DEFINITION, 10) == 0


@pytest.mark.parametrize("write_lease", [Table.store_unpinned_lease, Table.lease])
@pytest.mark.parametrize("is_cleanup", [False, True], ids=["writer", "cleanup"])
def test_a_delayed_write_of_the_definition_commits_after_the_lease(write_lease, is_cleanup: bool) -> None:
    table = Table()
    cluster = table.cluster
    write_lease(table)
    lock = table.lock()
    during_ts = cluster.timestamp()
    cluster.run(LEASE_MS + 50)

    if is_cleanup:
        inquiry = StatusInquiry(
            store_id=2,
            region_id=2,
            primary=DEFINITION,
            start_ts=lock.start_ts,
            current_ts=cluster.timestamp(),
            read_ts=0,
        )
        cluster.stores[StoreId(1)].inbox.append((b"P", encode_txn_message(inquiry, 1)))
        cluster.run(20)
    else:
        table.wait_as_writer()
    put = kv.Mutation(kv.MutationOp.PUT, DEFINITION, b"new")
    answer = table.ask(Kind.KV_ONE_PHASE, kv.OnePhaseRequest, (put,), during_ts, True)

    commit_ts = kv.REPLY_DECODERS[Kind.KV_ONE_PHASE].decode(answer.frame.body).commit_ts
    assert physical_ms(commit_ts) >= physical_ms(lock.start_ts) + lock.ttl_ms


def test_the_end_of_a_lease_does_not_overtake_a_write_with_an_earlier_timestamp() -> None:
    table = Table()
    cluster = table.cluster
    table.lease()
    lock = table.lock()
    cluster.run(LEASE_MS - 100)
    cluster.sync_delay_ms = 300  # the next two requests wait behind this put, and share an entry
    cluster.put(1, b"A", b"")
    cluster.run(10)

    put = kv.Mutation(kv.MutationOp.PUT, DEFINITION, b"new")
    write = cluster.send(
        1, Kind.KV_ONE_PHASE_PREFETCHED, kv.OnePhaseRequest(FIRST_EPOCH, (put,), lock.start_ts + 1, True)
    )
    cluster.run(150)
    table.ask(Kind.KV_CHECK_TXN_STATUS, kv.CheckTxnStatusRequest, DEFINITION, lock.start_ts, 0, cluster.timestamp())

    assert table.lock() is None and isinstance(cluster.answer(write).detail, errors.KeyIsLocked)
