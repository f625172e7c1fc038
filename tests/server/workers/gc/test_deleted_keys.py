"""Scans skip deleted keys on every replica, whether the deletions came from the log, in a snapshot or before a
restart."""

import pytest

from nokv.config import NodeConfig, RaftSection
from nokv.mvcc.scan import scan
from nokv.mvcc.scan_index.range_index import index_of
from nokv.proto.frame import Kind
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.kv import Mutation, MutationOp, OnePhaseRequest, ScanReply
from nokv.proto.region import FIRST_EPOCH
from tests.server.workers.cluster import Cluster

KEYS = [b"dead%04d" % number for number in range(200)]
VISITED_MAX = 20
"""Maximum number of records that a page may read, which is a tenth of the deleted keys."""
SHORT_LOGS = RaftSection(log_retain_entries=8, log_lag_entries_max=20, snapshot_bytes_per_s=1 << 20)


def write(cluster: Cluster, leader: int, op: MutationOp, *keys: bytes) -> None:
    mutations = tuple(Mutation(op, key, b"v" if op is MutationOp.PUT else b"") for key in keys)
    request = OnePhaseRequest(FIRST_EPOCH, mutations, cluster.timestamp(), True)
    assert not cluster.answer(cluster.send(leader, Kind.KV_ONE_PHASE, request)).refused


def is_at_once_at_the_first_row(cluster: Cluster, store_id: int) -> bool:
    """Whether one small page of a scan on this replica reaches the key after all deleted keys."""
    engine = cluster.stores[StoreId(store_id)].engine
    page = scan(engine, b"", b"", cluster.timestamp(), 1, bytes_max=99, visited_max=VISITED_MAX, index=index_of(engine))
    return isinstance(page, ScanReply) and page.pairs == ((b"last", b"v"),)


@pytest.mark.parametrize("away", ["reachable", "cut off, gets a snapshot", "killed, replays its log"])
def test_all_replicas_skip_deleted_keys_in_scans(away: str) -> None:
    cluster = Cluster(config=NodeConfig(raft=SHORT_LOGS))
    leader = cluster.leader()
    other = next(int(store_id) for store_id in cluster.stores if store_id != leader)
    write(cluster, leader, MutationOp.PUT, *KEYS, b"last")
    if away.startswith("cut off"):
        cluster.cut(other)
    for at in range(0, len(KEYS), 5):
        write(cluster, leader, MutationOp.DELETE, *KEYS[at : at + 5])
        cluster.run(50)
        if at % 50 == 0:
            cluster.checkpoint(leader)
    if away.startswith("cut off"):
        cluster.heal()
    elif away.startswith("killed"):
        cluster.checkpoint(other)
        write(cluster, leader, MutationOp.DELETE, b"absent")
        cluster.run(50)
        cluster.kill(other)
        cluster.restart(other)
    applied = cluster.core(leader).host.replicas[RegionId(1)].applied
    cluster.until(lambda: _has_applied(cluster, other, applied), within_ms=30_000)
    assert cluster.core(other).host.meter.snapshots_taken == away.startswith("cut off")
    assert all(is_at_once_at_the_first_row(cluster, store_id) for store_id in (leader, other))


def _has_applied(cluster: Cluster, store_id: int, index: int) -> bool:
    replica = cluster.core(store_id).host.replicas.get(RegionId(1))
    return replica is not None and replica.applied >= index
