"""A leader transfers its leadership if its disk is slow, blocked or full, and another store can lead."""

import pytest

from nokv.proto import errors
from nokv.proto.control import Stores, TransferLeaderRequest
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.replication.region_changes import PeerChangeKind
from nokv.workers import replica_host
from tests.server.workers.cluster import Cluster, Store, region
from tests.server.workers.region_changes.members import MemberCluster

ONE = RegionId(1)
NEVER_MS = 1 << 50
SLOW_MS = 3000


def others(cluster: Cluster, store_id: int) -> list[int]:
    return [int(other) for other in cluster.stores if other != store_id]


def terms(cluster: Cluster) -> set[int]:
    """The terms of all replicas."""
    return {cluster.core(store_id).host.replicas[ONE].term for store_id in cluster.stores}


def write(cluster: Cluster, leader: int, ms: int) -> None:
    """Write for some time."""
    for at in range(0, ms, 50):
        cluster.put(leader, b"k%d" % at, b"v")
        cluster.run(50)


def report_degraded_disks(cluster: Cluster, *store_ids: int) -> None:
    """Tell all workers which stores have a slow or nearly full disk, as their manifests do."""
    body = encode_body(Stores((), degraded_disks=tuple(map(StoreId, store_ids))))
    for store in cluster.stores.values():
        store.inbox.append((b"M", encode(Kind.STORES, 0, 0, body)))


def fill_disks(cluster: Cluster, *store_ids: int) -> None:
    """Leave these stores less free space than `storage.free_bytes_min`."""
    for store_id in store_ids:
        cluster.core(store_id).set_disk(free_bytes=1, full=True)
    report_degraded_disks(cluster, *store_ids)


# ---- a log that is not synced ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("slow_ms", [SLOW_MS, NEVER_MS])
@pytest.mark.parametrize("busy", [False, True])
def test_a_leader_with_a_blocked_disk_transfers_its_leadership(slow_ms: int, busy: bool) -> None:
    """Heartbeats need no disk, so no other replica would start an election."""
    cluster = Cluster()
    leader = cluster.leader()
    cluster.run(300)
    cluster.stores[StoreId(leader)].slow_ms = slow_ms
    cluster.put(leader, b"k", b"v")
    if busy:
        write(cluster, leader, 1000)
    cluster.run(1500 - 1000 * busy)
    new = cluster.leader(among=iter(others(cluster, leader)))
    assert cluster.value(cluster.answer(cluster.get(new, b"k"), within_ms=100)) == b"v"
    assert not cluster.answer(cluster.put(new, b"k", b"w"), within_ms=100).refused


@pytest.mark.slow
def test_occasional_slow_syncs_cause_no_transfer() -> None:
    cluster = Cluster()
    leader, before = cluster.leader(), terms(cluster)
    for _ in range(4):
        cluster.stores[StoreId(leader)].slow_ms = 800
        write(cluster, leader, 1500)
        cluster.stores[StoreId(leader)].slow_ms = 0
        write(cluster, leader, 1500)
    assert terms(cluster) == before


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("slow_ms", [300, 800])
def test_a_store_with_a_slow_disk_loses_its_leaderships_and_gets_none_back(slow_ms: int) -> None:
    cluster = Cluster()
    leader = cluster.leader()
    cluster.stores[StoreId(leader)].slow_ms = slow_ms
    write(cluster, leader, 8000)
    new = cluster.leader(among=iter(others(cluster, leader)))
    report_degraded_disks(cluster, leader)
    before = terms(cluster)
    write(cluster, new, 8000)
    assert terms(cluster) == before
    assert cluster.core(leader).host.leader_eviction.slow


@pytest.mark.soak
def test_a_disk_counts_as_fast_again_after_a_longer_time() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    cluster.stores[StoreId(leader)].slow_ms = 500
    write(cluster, leader, 8000)
    new = cluster.leader(among=iter(others(cluster, leader)))
    cluster.stores[StoreId(leader)].slow_ms = 0
    write(cluster, new, 20_000)
    assert cluster.core(leader).host.leader_eviction.slow, (
        "a disk must still count as slow after a short time without slow syncs"
    )
    write(cluster, new, 12_000)
    assert not cluster.core(leader).host.leader_eviction.slow


def test_a_store_with_a_blocked_disk_reports_that_it_declines_leaderships() -> None:
    """Schedulers would otherwise transfer leaderships to the blocked store, because it leads the fewest regions."""
    cluster = Cluster()
    leader = cluster.leader()
    follower = others(cluster, leader)[0]
    assert not cluster.core(follower).metrics.stats().slow_disk
    cluster.stores[StoreId(follower)].slow_ms = NEVER_MS
    write(cluster, leader, 2500)
    assert cluster.core(follower).metrics.stats().slow_disk


@pytest.mark.slow
def test_a_store_that_leads_nothing_reports_its_slow_disk() -> None:
    """Schedulers would otherwise transfer leaderships to the slow store repeatedly."""
    cluster = Cluster()
    leader = cluster.leader()
    follower = others(cluster, leader)[0]
    cluster.stores[StoreId(follower)].slow_ms = 400
    write(cluster, leader, 8000)
    assert cluster.core(follower).metrics.stats().slow_disk


class TrueSyncs(Cluster):
    """A cluster in which a sync covers only data that was written before the sync began."""

    def _flush(self, store: Store) -> None:
        begins = store.sync_at_ms < 0
        super()._flush(store)
        if begins:
            store.flushed = self.core(store.store_id).wal.position

    def _run_once(self, store: Store) -> None:
        if 0 <= store.sync_at_ms <= self.now_ms:
            core, store.sync_at_ms = self.core(store.store_id), -1
            core.wal.sync()
            core.host.synced(store.flushed)
            if core.wal.position > store.flushed:
                self._flush(store)
        super()._run_once(store)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("slow_ms", [300, 700])
def test_equally_slow_disks_cause_no_transfer(slow_ms: int) -> None:
    cluster = TrueSyncs()
    leader, before = cluster.leader(), terms(cluster)
    for _ in range(40):
        for store in cluster.stores.values():
            store.slow_ms = cluster.rng.randrange(slow_ms // 2, 3 * slow_ms // 2)
        write(cluster, leader, 500)
    assert terms(cluster) == before


@pytest.mark.slow
def test_an_election_ends_although_its_syncs_take_longer_than_the_election_timeout() -> None:
    cluster = TrueSyncs()
    leader = cluster.leader()
    for store_id in others(cluster, leader):
        cluster.stores[StoreId(store_id)].slow_ms = 1500
        cluster.core(store_id).host.meter.note_sync(1_500_000)

    cluster.cut(leader)

    replicas = [cluster.core(store_id).host.replicas[ONE] for store_id in others(cluster, leader)]
    cluster.until(lambda: any(replica.leads for replica in replicas), within_ms=90_000)  # votes often split
    assert sum(replica.leads for replica in replicas) == 1


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("apart_ms", [0, 1000, 1900])
def test_simultaneously_blocked_disks_cause_no_transfer(apart_ms: int) -> None:
    """A transfer of a leadership needs more syncs. If a follower's sync ends first, the follower has more of the log
    than the leader."""
    cluster = TrueSyncs()
    leader, before = cluster.leader(), terms(cluster)
    cluster.run(300)
    for store in cluster.stores.values():
        store.slow_ms = SLOW_MS
        store.sync_at_ms = cluster.now_ms + 1000 + apart_ms * (store.store_id == leader)
    write(cluster, leader, 12_000)
    assert terms(cluster) == before
    replica = cluster.core(leader).host.replicas[ONE]
    assert not any(replica.node.declined(other.id) for other in replica.region.peers), (
        "the leader must not even try to transfer its leadership"
    )


def test_a_suspended_machine_is_not_taken_for_a_slow_disk() -> None:
    cluster = Cluster()
    leader, before = cluster.leader(), terms(cluster)
    store = cluster.stores[StoreId(leader)]
    store.slow_ms = 500
    for _ in range(3):
        cluster.put(leader, b"k", b"v")
        cluster.run(150)
        cluster.now_ms += 2000
        store.sync_at_ms += 2000
        cluster.run(600)
    assert terms(cluster) == before


def test_the_only_replica_of_a_region_continues_to_lead() -> None:
    cluster = Cluster(stores=1)
    leader, before = cluster.leader(), terms(cluster)
    assert not cluster.answer(cluster.put(leader, b"k", b"v")).refused
    cluster.stores[StoreId(leader)].slow_ms = SLOW_MS
    cluster.put(leader, b"k", b"w")
    cluster.run(2000)
    assert cluster.value(cluster.answer(cluster.get(leader, b"k"), within_ms=100)) == b"v"
    assert terms(cluster) == before


# ---- a disk that is nearly full -------------------------------------------------------------------------------------


def test_a_store_with_a_nearly_full_disk_transfers_all_leaderships() -> None:
    """The leaderships of hibernating regions are transferred too, because the writes that would wake these regions are
    refused."""
    cluster = Cluster(region(1, b"", b"m"), region(2, b"m", b""))
    leader = cluster.leader(1)
    assert cluster.leader(2) == leader
    cluster.until(lambda: cluster.core(leader).host.replicas[RegionId(2)].hibernating)
    fill_disks(cluster, leader)
    for region_id, key in ((1, b"k"), (2, b"z")):
        new = cluster.leader(region_id, among=iter(others(cluster, leader)))
        assert not cluster.answer(cluster.put(new, key, b"v", region_id=region_id)).refused


def test_a_follower_with_a_full_disk_refers_clients_to_the_leader() -> None:
    """If the follower returned DiskFull, the client would wait for this store instead of asking the leader."""
    cluster = Cluster()
    leader = cluster.leader()
    full = others(cluster, leader)[0]
    fill_disks(cluster, full)
    refusal = cluster.answer(cluster.put(full, b"k", b"v")).detail
    assert isinstance(refusal, errors.NotLeader)
    assert refusal.leader_store == leader


@pytest.mark.sample(1)
@pytest.mark.parametrize("full", [2, 3])
def test_leaderships_stay_if_a_majority_of_the_disks_is_full(full: int) -> None:
    cluster = Cluster()
    leader, before = cluster.leader(), terms(cluster)
    fill_disks(cluster, leader, *others(cluster, leader)[: full - 1])
    cluster.run(10_000)
    assert terms(cluster) == before
    assert isinstance(cluster.answer(cluster.put(leader, b"k", b"v")).detail, errors.DiskFull)


def test_a_transfer_to_a_store_with_a_full_disk_is_refused() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    full = others(cluster, leader)[0]
    fill_disks(cluster, full)
    refusal = cluster.answer(cluster.send(leader, Kind.TRANSFER_LEADER, TransferLeaderRequest(StoreId(full)))).detail
    assert isinstance(refusal, errors.InvalidArgument)
    assert "nearly full or slow" in refusal.reason


@pytest.mark.slow
def test_a_store_that_has_space_again_can_lead_again() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    fill_disks(cluster, leader)
    new = cluster.leader(among=iter(others(cluster, leader)))
    cluster.core(leader).set_disk(free_bytes=1 << 40, full=False)
    report_degraded_disks(cluster)
    cluster.answer(cluster.send(new, Kind.TRANSFER_LEADER, TransferLeaderRequest(StoreId(leader))))
    assert cluster.leader(among=iter([leader])) == leader
    before = terms(cluster)
    write(cluster, leader, 5000)
    assert terms(cluster) == before


# ---- no room for a checkpoint ---------------------------------------------------------------------------------------


def fill_transactions(cluster: Cluster, leader: int, *store_ids: int) -> None:
    """Fill the open transactions of these stores, and let their checkpoints fail."""
    for store_id in store_ids:
        cluster.stores[StoreId(store_id)].engine.capacity_bytes = 0
    assert not cluster.answer(cluster.put(leader, b"large", b"v" * 20_000)).refused
    cluster.run(300)
    for store_id in cluster.stores:
        cluster.checkpoint(store_id)
    cluster.run(200)


@pytest.fixture(autouse=True)
def small_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_host, "TRANSACTION_BYTES_MAX", 20_000)


@pytest.mark.pure_python
def test_a_leader_that_cannot_apply_entries_transfers_its_leadership() -> None:
    """The leader answers reads until it receives an entry that it cannot apply."""
    cluster = Cluster()
    leader = cluster.leader()
    fill_transactions(cluster, leader, leader)
    assert cluster.value(cluster.answer(cluster.get(leader, b"large"), within_ms=100)) == b"v" * 20_000
    cluster.core(leader).set_disk(free_bytes=1 << 40, full=False)  # the store accepts deletes even with a full disk
    cluster.put(leader, b"k", b"v")
    new = cluster.leader(among=iter(others(cluster, leader)))
    assert cluster.value(cluster.answer(cluster.get(new, b"k"))) == b"v"


@pytest.mark.pure_python
def test_a_follower_that_cannot_apply_entries_declines_the_leadership() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    successor = others(cluster, leader)[0]
    fill_transactions(cluster, leader, successor)
    before = terms(cluster)
    cluster.answer(cluster.send(leader, Kind.TRANSFER_LEADER, TransferLeaderRequest(StoreId(successor))))
    cluster.run(1500)
    assert terms(cluster) == before
    assert not cluster.answer(cluster.put(leader, b"k", b"v"), within_ms=100).refused


@pytest.mark.pure_python
def test_a_leader_that_is_to_be_removed_tries_another_successor_if_one_declines() -> None:
    cluster = MemberCluster()
    leader = cluster.leader()
    successor, other = others(cluster, leader)
    fill_transactions(cluster, leader, successor)
    region = cluster.change((PeerChangeKind.REMOVE, leader), within_ms=10_000)
    assert region.peer_on(StoreId(leader)) is None
    assert cluster.leader() == other


@pytest.mark.pure_python
def test_a_new_leader_that_cannot_apply_entries_transfers_its_leadership_at_once() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    first, second = others(cluster, leader)
    fill_transactions(cluster, leader, first)
    cluster.kill(leader)
    crowded, other = (cluster.core(store_id).host.replicas[ONE] for store_id in (first, second))
    crowded.node.election_timeout, other.node.election_timeout = 10, 100
    cluster.until(lambda: crowded.leads)
    cluster.until(lambda: other.serves_reads, within_ms=500)


@pytest.mark.pure_python
def test_the_leader_stays_if_no_store_can_apply_entries() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    fill_transactions(cluster, leader, *map(int, cluster.stores))
    before = terms(cluster)
    cluster.core(leader).set_disk(free_bytes=1 << 40, full=False)
    token = cluster.put(leader, b"k", b"v")
    cluster.run(4000)
    assert isinstance(cluster.answer(token).detail, errors.OutcomeUnknown)
    assert terms(cluster) == before
    for store in cluster.stores.values():
        store.engine.capacity_bytes = None
        cluster.checkpoint(store.store_id)
    assert cluster.value(cluster.answer(cluster.get(leader, b"k"), within_ms=1500)) == b"v"
