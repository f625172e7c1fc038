"""A store with a full disk refuses writes, accepts reads and deletes, and transfers its leaderships."""

import pytest

from nokv.config import StorageSection
from nokv.proto import errors, kv
from nokv.proto.frame import DRAINS, Frame, Kind
from nokv.proto.ids import StoreId
from nokv.proto.raft import MessageType, decode_message
from nokv.proto.region import FIRST_EPOCH
from tests.server.workers.cluster import Cluster, region


def followers(cluster: Cluster, leader: int) -> list[int]:
    return [int(store_id) for store_id in cluster.stores if store_id != leader]


def fill(cluster: Cluster, *store_ids: int) -> None:
    """Fill the disks of these stores, so that their logs cannot grow."""
    for store_id in store_ids:
        disk = cluster.stores[StoreId(store_id)].disk
        disk.capacity_bytes = sum(map(disk.size, disk.names()))


def test_a_full_disk_refuses_writes_and_accepts_deletes_until_space_is_free() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    cluster.answer(cluster.put(leader, b"k", b"v"))
    cluster.core(leader).set_disk(free_bytes=1, full=True)
    # Writes are accepted again when more space is free than the amount below which they are refused.
    full = errors.DiskFull(StoreId(leader), 1, StorageSection().free_bytes_resume)
    assert cluster.answer(cluster.put(leader, b"k", b"w")).detail == full
    assert cluster.value(cluster.answer(cluster.get(leader, b"k"))) == b"v"
    delete = kv.OnePhaseRequest(FIRST_EPOCH, (kv.Mutation(kv.MutationOp.DELETE, b"k"),), cluster.timestamp(), True)
    assert not cluster.answer(cluster.send(leader, Kind.KV_ONE_PHASE, delete)).refused
    cluster.core(leader).set_disk(free_bytes=1 << 40, full=False)
    assert not cluster.answer(cluster.put(leader, b"k", b"w")).refused


@pytest.mark.parametrize("kind", [Kind.KV_ONE_PHASE, Kind.KV_ONE_PHASE_PREFETCHED, Kind.KV_PREWRITE])
def test_draining_may_use_half_of_the_space_of_a_full_disk(kind: Kind) -> None:
    cluster = Cluster()
    leader = cluster.leader()

    def drains_with(free_bytes: int) -> bool:
        cluster.core(leader).set_disk(free_bytes=free_bytes, full=True)
        put, ts = kv.Mutation(kv.MutationOp.PUT, b"%d" % free_bytes, b"v"), cluster.timestamp()
        prewrite = kv.PrewriteRequest(FIRST_EPOCH, (put,), put.key, ts, 3000)
        request = prewrite if kind is Kind.KV_PREWRITE else kv.OnePhaseRequest(FIRST_EPOCH, (put,), ts, True)
        return not cluster.answer(cluster.send(leader, kind, request, deadline_ms=5000 | DRAINS)).refused

    assert list(map(drains_with, (1000, 501, 500, 600))) == [True, True, False, True]


def test_deletes_are_refused_if_garbage_collection_needs_the_space_but_a_begun_one_commits() -> None:
    cluster = Cluster()
    leader, start_ts = cluster.leader(), cluster.timestamp()
    cluster.core(leader).set_disk(free_bytes=1, full=True)
    prewrite = kv.PrewriteRequest(FIRST_EPOCH, (kv.Mutation(kv.MutationOp.DELETE, b"k"),), b"k", start_ts, 3000)
    assert not cluster.answer(cluster.send(leader, Kind.KV_PREWRITE, prewrite)).refused
    cluster.core(leader).state.note_data_file(reusable_bytes=0, gc_needs_last_space=True)
    commit = kv.CommitRequest(FIRST_EPOCH, (b"k",), start_ts, cluster.timestamp())
    assert not cluster.answer(cluster.send(leader, Kind.KV_COMMIT, commit)).refused
    delete = kv.DeleteRangeRequest(FIRST_EPOCH, b"a", b"z", cluster.timestamp(), 10)
    assert isinstance(cluster.answer(cluster.send(leader, Kind.KV_DELETE_RANGE, delete)).detail, errors.DiskFull)


def test_a_disk_without_a_free_byte_refuses_deletes() -> None:
    """The delete would stay in the log's buffer, and scans would wait for it."""
    cluster = Cluster()
    leader = cluster.leader()
    cluster.core(leader).set_disk(free_bytes=0, full=True)
    delete = kv.DeleteRangeRequest(FIRST_EPOCH, b"a", b"z", cluster.timestamp(), 10)
    assert isinstance(cluster.answer(cluster.send(leader, Kind.KV_DELETE_RANGE, delete)).detail, errors.DiskFull)


def test_a_full_disk_accepts_deletes_that_span_regions() -> None:
    """Deletes in several regions write locks first. A request that also contains a put is refused."""
    cluster = Cluster()
    leader = cluster.leader()
    cluster.answer(cluster.put(leader, b"k", b"v"))
    cluster.core(leader).set_disk(free_bytes=1, full=True)
    start_ts = cluster.timestamp()

    def prewrite(*mutations: kv.Mutation) -> kv.PrewriteRequest:
        return kv.PrewriteRequest(FIRST_EPOCH, mutations, b"k", start_ts, 3000)

    delete, put = kv.Mutation(kv.MutationOp.DELETE, b"k"), kv.Mutation(kv.MutationOp.PUT, b"l", b"v")
    mixed = cluster.answer(cluster.send(leader, Kind.KV_PREWRITE, prewrite(delete, put)))
    assert isinstance(mixed.detail, errors.DiskFull)
    assert not cluster.answer(cluster.send(leader, Kind.KV_PREWRITE, prewrite(delete))).refused
    commit = kv.CommitRequest(FIRST_EPOCH, (b"k",), start_ts, cluster.timestamp())
    assert not cluster.answer(cluster.send(leader, Kind.KV_COMMIT, commit)).refused
    assert cluster.value(cluster.answer(cluster.get(leader, b"k"))) is None


def test_a_full_disk_accepts_the_definition_of_a_table_but_not_its_other_keys() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    cluster.core(leader).set_disk(free_bytes=1, full=True)
    keys = (b"_table/t/", b"_table/t/a", b"_table/t/m", b"_table/t/r/1")
    assert [cluster.answer(cluster.put(leader, key, b"{}")).refused for key in keys] == [False, False, True, True]


def test_a_store_that_cannot_write_its_log_transfers_its_leaderships() -> None:
    """A store without space for its log could not apply committed entries, so it could not even answer reads. The
    leaderships of idle regions are transferred too."""
    cluster = Cluster(region(1, b"", b"m"), region(2, b"m", b""))
    leader = cluster.leader(1)
    assert cluster.leader(2) == leader
    cluster.run(300)
    fill(cluster, leader)
    cluster.put(leader, b"k", b"v")
    new, quiet = (cluster.leader(region_id, among=iter(followers(cluster, leader))) for region_id in (1, 2))
    assert cluster.value(cluster.answer(cluster.get(new, b"k"))) == b"v"
    assert not cluster.answer(cluster.put(quiet, b"z", b"v", region_id=2)).refused


def test_a_successor_that_does_not_take_over_is_replaced_by_another() -> None:
    """The first successor may be installing a snapshot, or its disk may be full too."""
    cluster = Cluster()
    leader = cluster.leader()
    first, second = followers(cluster, leader)

    def deaf(_source: int, target: int, frame: Frame) -> bool:
        return (
            target == first and frame.kind == Kind.RAFT and decode_message(frame.body).type is MessageType.TIMEOUT_NOW
        )

    cluster.loses = deaf
    fill(cluster, leader)
    cluster.put(leader, b"k", b"v")
    assert cluster.leader(among=iter((first, second))) == second


@pytest.mark.parametrize("full", [2, 3])
def test_a_leader_answers_reads_when_too_many_logs_are_full(full: int) -> None:
    """No other leader could be elected, because votes must be written to a log."""
    cluster = Cluster()
    leader = cluster.leader()
    assert not cluster.answer(cluster.put(leader, b"k", b"v")).refused
    cluster.run(300)
    fill(cluster, leader, *followers(cluster, leader)[: full - 1])
    cluster.put(leader, b"k", b"w")
    for _ in range(4):
        cluster.run(1000)
        assert cluster.value(cluster.answer(cluster.get(leader, b"k"), within_ms=200)) == b"v"
