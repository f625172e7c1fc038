"""A worker checks the definition of a table by a lease, which the leader of the definition writes as a lock."""

import pytest

from nokv.mvcc.key_state import read_lock
from nokv.proto import errors, kv
from nokv.proto.fixed_texts import NO_LEASE, OVERTAKEN
from nokv.proto.frame import Kind
from nokv.proto.ids import physical_ms, ts_of
from nokv.proto.region import FIRST_EPOCH
from nokv.workers.transactions.value_leases import LEASE_MS, is_lease
from tests.server.workers.cluster import Cluster, region

DEFINITION, RECORD = b"_table/t/", b"_table/t/r/1"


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

    def lock(self, store_id: int = 1):
        return read_lock(self.cluster.core(store_id).engine, DEFINITION)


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
def test_a_lookup_uses_a_lease_only_at_its_timestamps(after_ms: int) -> None:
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
