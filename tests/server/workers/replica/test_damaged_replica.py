"""An entry that meets damage ends its process once. Afterwards it costs at most its own replica."""

from collections.abc import Generator, Iterator

import pytest

from nokv.proto import errors, kv
from nokv.proto.frame import Kind
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.region import FIRST_EPOCH
from nokv.storage.datadir import Condition
from nokv.storage.engine import ColumnFamily, CorruptionError
from nokv.storage.keys import encode_key
from nokv.storage.memory_engine import MemoryEngine
from nokv.workers.metrics.region_reports import status_of
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.states import State
from tests.server.workers.cluster import Cluster, region
from tests.server.workers.regions import data_on, get, transfer_leadership

BAD = b"bad"


class Engine(MemoryEngine):
    """While `is_damaged` is set, the versions of the key BAD cannot be read."""

    is_damaged = False
    passes_checks = False

    def seek(self, cf: ColumnFamily, key: bytes) -> tuple[bytes, bytes] | None:
        self._meet_damage(cf, key)
        return super().seek(cf, key)

    def scan(
        self, cf: ColumnFamily, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        self._meet_damage(cf, start)
        return super().scan(cf, start, end, reverse=reverse)

    def _meet_damage(self, cf: ColumnFamily, key: bytes) -> None:
        if self.is_damaged and cf is ColumnFamily.WRITE and key.startswith(encode_key(BAD)):
            raise CorruptionError("simulated damage")

    def check_file(self) -> Generator[None]:
        while self.is_damaged and not self.passes_checks:
            yield


def two_regions(stores: int = 3) -> Cluster:
    cluster = Cluster(region(1, b"", b"m", stores), region(2, b"m", b"", stores), stores=stores, new_engine=Engine)
    for region_id in (1, 2):
        cluster.leader(region_id)
    return cluster


def replica_on(cluster: Cluster, store_id: int, region_id: int = 1) -> Replica:
    cluster.until(lambda: region_id in cluster.core(store_id).host.replicas)
    return cluster.core(store_id).host.replicas[RegionId(region_id)]


def restart_after_damage(cluster: Cluster, store_id: int) -> None:
    with pytest.raises(CorruptionError) as caught:
        cluster.run(2000)
    cluster.core(store_id).state.findings.process_ends(caught.value, None)
    cluster.kill(store_id)
    cluster.restart(store_id)


def with_stopped_replica_on_store_1() -> Cluster:
    cluster = two_regions()
    transfer_leadership(cluster, 1, 2)
    cluster.stores[StoreId(1)].engine.is_damaged = True
    cluster.put(cluster.leader(), BAD, b"new")
    restart_after_damage(cluster, 1)
    cluster.until(lambda: replica_on(cluster, 1).state is State.DAMAGED)
    return cluster


def put(cluster: Cluster, key: bytes, region_id: int) -> None:
    assert not cluster.answer(cluster.put(cluster.leader(region_id), key, b"v", region_id=region_id)).refused


def test_a_stopped_replica_keeps_the_majority_of_its_region_and_the_other_replica_runs() -> None:
    cluster = with_stopped_replica_on_store_1()
    stopped_at = replica_on(cluster, 1).applied

    cluster.crash(3)
    put(cluster, b"a", 1)
    put(cluster, b"z", 2)

    assert get(cluster, BAD) == b"new"
    assert replica_on(cluster, 1).applied == stopped_at
    assert replica_on(cluster, 1).log.last_index() == replica_on(cluster, 2).log.last_index()
    cluster.until(lambda: replica_on(cluster, 1, 2).applied == replica_on(cluster, 2, 2).applied)
    assert isinstance(cluster.answer(cluster.get(1, b"a")).detail, errors.NotLeader)


def test_a_stopped_replica_with_the_longest_log_passes_its_entries_to_an_intact_leader() -> None:
    cluster = with_stopped_replica_on_store_1()
    cluster.cut(3)
    put(cluster, b"a", 1)

    cluster.crash(2)
    cluster.heal()

    assert cluster.leader() == 3
    assert get(cluster, b"a") == b"v"


def test_a_stopped_replica_continues_when_the_file_passes_its_check() -> None:
    cluster = with_stopped_replica_on_store_1()
    put(cluster, b"a", 1)

    cluster.stores[StoreId(1)].engine.is_damaged = False

    cluster.until(lambda: replica_on(cluster, 1).applied == replica_on(cluster, 2).applied)
    assert data_on(cluster, 1) == data_on(cluster, 2)
    assert not cluster.stores[StoreId(1)].condition.failed_entries


def test_an_entry_that_fails_again_after_a_check_is_not_tried_a_third_time() -> None:
    cluster = with_stopped_replica_on_store_1()
    cluster.stores[StoreId(1)].engine.passes_checks = True

    restart_after_damage(cluster, 1)

    cluster.run(3000)
    assert replica_on(cluster, 1).state is State.DAMAGED


def test_a_follower_with_known_damage_stops_without_ending_its_process() -> None:
    cluster = two_regions()
    transfer_leadership(cluster, 1, 2)
    store = cluster.stores[StoreId(1)]
    store.engine.is_damaged = True
    store.condition = Condition(finding="found by a scrub")
    cluster.kill(1)
    cluster.restart(1)

    put(cluster, BAD, 1)

    cluster.until(lambda: replica_on(cluster, 1).state is State.DAMAGED)


def test_a_sole_replica_abandons_its_own_entry_and_then_refuses_such_writes() -> None:
    cluster = two_regions(stores=1)
    cluster.stores[StoreId(1)].engine.is_damaged = True
    cluster.put(1, BAD, b"new")

    restart_after_damage(cluster, 1)

    put(cluster, b"a", 1)
    assert isinstance(cluster.answer(cluster.put(1, BAD, b"new")).detail, errors.ServerFault)
    deletion = kv.DeleteRangeRequest(FIRST_EPOCH, BAD, b"c", cluster.timestamp(), 100)
    assert isinstance(cluster.answer(cluster.send(1, Kind.KV_DELETE_RANGE, deletion)).detail, errors.ServerFault)


def test_a_sole_replica_stops_before_an_acknowledged_entry_and_the_other_region_serves() -> None:
    cluster = two_regions(stores=1)
    put(cluster, BAD, 1)
    cluster.kill(1)
    cluster.stores[StoreId(1)].engine.is_damaged = True
    cluster.restart(1)

    restart_after_damage(cluster, 1)

    put(cluster, b"z", 2)
    assert isinstance(cluster.answer(cluster.get(1, b"a")).detail, errors.ServerFault)
    assert not cluster.stores[StoreId(1)].condition.abandoned
    assert not status_of(replica_on(cluster, 1), WorkerId(0)).leader_peer
