"""Faults that try to end the lease on a table's definition early, while a worker relies on it without a timestamp.

Random faults seldom combine a jump of the oracle, a new leader and a waiting writer within one lease.
"""

from random import Random
from typing import TYPE_CHECKING, Final

from nokv.mvcc.footprint import footprint_of
from nokv.mvcc.key_state import read_lock
from nokv.proto import kv
from nokv.proto.errors import KeyIsLocked
from nokv.proto.frame import Kind
from nokv.proto.ids import StoreId, Ts
from nokv.proto.replication.txn_messages import StatusInquiry
from nokv.workers.gc.lock_cleanup import propose_command
from nokv.workers.replica.replica import Replica
from nokv.workers.transactions.value_leases import is_lease
from nokv.workers.worker import Worker
from tests.sim.faults.kinds import Undo, fault
from tests.sim.options import MS

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

ASK_EVERY_US: Final = 10 * MS
WRITER_US_MAX: Final = 600 * MS
"""Longest time between the jump and the writer. The lease may be renewed meanwhile."""
DRIFT_PPM: Final = 50_000


@fault("lease", shortest_ms=2000, longest_ms=4000)
def definition_rushed(cluster: Cluster, rng: Random) -> Undo | None:
    """The oracle's time jumps past a lease. Perhaps the definition gets a new leader, or the holder's clock is slower
    than all others. Then a writer waits for the definition: it stops the renewals, and sends status checks."""
    if not (trusted := trusted_keys(cluster)):
        return None
    holder, key = rng.choice(trusted)
    jump_ms, drift_ppm = rng.randint(3000, 10_000), rng.choice((0, DRIFT_PPM))
    for store_id in cluster.stores():
        cluster.nodes[store_id].clock.jump(jump_ms)
        cluster.nodes[store_id].clock.drift(-drift_ppm if store_id == holder else drift_ppm)
    for _now_ms, _worker, replica, _lock in _leased(cluster, key):
        if rng.random() < 0.5:
            replica.transfer_leader(rng.choice(replica.region.peers).store_id)
    is_asking = True

    def ask() -> None:
        if not is_asking:
            return
        for now_ms, worker, replica, lock in _leased(cluster, key):
            write = kv.OnePhaseRequest(replica.region.epoch, (kv.Mutation(kv.MutationOp.DELETE, key),), Ts(1))
            worker._granted_leases.pause_renewals(footprint_of(write), now_ms)
            inquiry = StatusInquiry(
                store_id=StoreId(worker.store_id),
                region_id=replica.region_id,
                primary=key,
                start_ts=lock.start_ts,
                current_ts=worker.host.issued.passed_ts(),
                read_ts=Ts(0),
            )
            worker.gc.lock_cleanup.receive(replica, inquiry, now_ms)
        cluster.loop.after(ASK_EVERY_US, ask)

    def repair() -> None:
        nonlocal is_asking
        is_asking = False
        for store_id in cluster.stores():
            cluster.nodes[store_id].clock.drift(0)

    cluster.loop.after(rng.choice((0, rng.randrange(WRITER_US_MAX))), ask)
    return repair


@fault("lease")
def definition_unlocked(cluster: Cluster, rng: Random) -> None:
    """A tool commits, rolls back or resolves the lock of a lease, which it takes for the lock of a dead client."""
    if not (trusted := trusted_keys(cluster)):
        return
    _holder, key = rng.choice(trusted)
    for now_ms, worker, replica, lock in _leased(cluster, key):
        epoch, start_ts = replica.region.epoch, lock.start_ts
        requests: list[tuple[Kind, kv.WriteRequest]] = [
            (Kind.KV_COMMIT, kv.CommitRequest(epoch, (key,), start_ts, Ts(start_ts + 1))),
            (Kind.KV_BATCH_ROLLBACK, kv.BatchRollbackRequest(epoch, (key,), start_ts)),
            (Kind.KV_RESOLVE_LOCK, kv.ResolveLockRequest(epoch, start_ts, Ts(0), rng.choice(((), (key,))))),
        ]
        propose_command(replica, *rng.choice(requests), now_ms)
        worker.host.touch(replica)


def trusted_keys(cluster: Cluster, for_ms: int = 0) -> list[tuple[int, bytes]]:
    """(store, key) of the leases that some worker's clock allows it to use without a timestamp, for `for_ms` from
    now."""
    return [
        (store_id, key)
        for store_id, worker in _workers(cluster)
        for key, (_lease, until_ms) in worker.host.value_leases.items()
        if cluster.nodes[store_id].clock.boot_ms() + for_ms < until_ms
    ]


def _workers(cluster: Cluster) -> list[tuple[int, Worker]]:
    return [
        (store_id, process.core)
        for store_id in cluster.stores()
        for process in cluster.nodes[store_id].processes()
        if isinstance(process.core, Worker)
    ]


def _leased(cluster: Cluster, key: bytes) -> list[tuple[int, Worker, Replica, KeyIsLocked]]:
    """(time of its clock, worker, replica, lock) of each leader that has a lease on the key."""
    return [
        (cluster.nodes[store_id].clock.boot_ms(), worker, replica, lock)
        for store_id, worker in _workers(cluster)
        for replica in worker.host.replicas.values()
        if replica.leads and replica.region.covers(key) and not worker.host.checkpoint.blocks_engine
        if (lock := read_lock(worker.engine, key)) is not None and is_lease(lock)
    ]
