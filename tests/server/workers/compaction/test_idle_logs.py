"""The log of a region without writes is truncated on all replicas, as far as all of them have its entries."""

from nokv.config import KIB, MIB
from nokv.storage.wal.reclaimer import LogReclaimer
from nokv.workers.compaction.idle_logs import IDLE_MS, IdleLogs
from tests.server.workers.cluster import Cluster

STORES = (1, 2, 3)


def write(cluster: Cluster, leader: int) -> None:
    """Write 3 MiB, and make a checkpoint of them."""
    for number in range(12):
        assert not cluster.answer(cluster.put(leader, b"k%d" % number, bytes(256 * KIB))).refused
    cluster.run(300)
    for store in STORES:
        cluster.checkpoint(store)


def live_bytes_after_sweeps(cluster: Cluster, interval_ms: int) -> list[int]:
    logs = [IdleLogs(cluster.core(store).host, cluster.core(store).wal) for store in STORES]
    for sweep in range(4):
        for one in logs:
            one.sweep(sweep * interval_ms, all_logs=False)
        cluster.run(300)
    return [cluster.core(store).wal.statistics().live_bytes for store in STORES]


def test_an_idle_log_is_truncated_on_all_replicas_and_its_segment_is_freed() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    write(cluster, leader)
    assert min(live_bytes_after_sweeps(cluster, IDLE_MS // 10)) > 3 * MIB, "the log is not idle yet"
    assert max(live_bytes_after_sweeps(cluster, IDLE_MS)) < 128 * KIB
    wal = cluster.core(leader).wal
    reclaimer = LogReclaimer(wal)
    for _ in range(3):
        wal.flush()
        wal.sync()
        reclaimer.step()
    assert wal.statistics().log_bytes < 128 * KIB
    cluster.crash(leader)
    cluster.restart(leader)
    assert cluster.value(cluster.answer(cluster.get(cluster.leader(), b"k11"))) == bytes(256 * KIB)


def test_entries_that_a_replica_lacks_are_kept() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    behind = leader % 3 + 1
    cluster.cut(behind)
    write(cluster, leader)
    sizes = live_bytes_after_sweeps(cluster, IDLE_MS)
    assert all(sizes[store - 1] > 3 * MIB for store in STORES if store != behind)
