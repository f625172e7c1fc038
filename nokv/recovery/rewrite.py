"""Changes the data of one survivor as a plan says. The manifest's database records the step that comes next, and each
step can be repeated. So a rewrite continues after a crash at any point.

    SETTLE    completes interrupted moves and snapshots
    REPLAY    applies the old logs
    REPLACE   deletes the old replicas and logs, resolves the locks, and creates the new regions on the remaining data
    DONE      written in one checkpoint with the new catalog, the new state of group 0 and the identity

Until DONE the store has no readable identity, so that no version of NoKV starts on the directory.
"""

from enum import IntEnum
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from nokv.manifest.catalog import Catalog
from nokv.manifest.identity import StoreIdentity, read_identity, withdraw_identity, write_identity
from nokv.manifest.moves.rehoming import Part
from nokv.mvcc.gc import GcState, write_gc_state
from nokv.mvcc.records import decode_lock
from nokv.mvcc.two_phase.commit import commit_lock
from nokv.mvcc.two_phase.rollback import rollback_lock
from nokv.proto.ids import GROUP_ZERO, StoreId, Ts, WorkerId
from nokv.proto.raft import NO_PEER, HardState, SnapshotMetadata
from nokv.proto.region import Region
from nokv.proto.stores import StoreStart
from nokv.recovery.plan import Loss, Plan, PlannedRange, RecoveryRefusedError
from nokv.recovery.replay import StoppedStore, clear_range, replay, settle
from nokv.recovery.survey import fingerprint_of
from nokv.recovery.transactions import TxnState
from nokv.region.membership import conf_state_of
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily, Engine, Reader, decode_stored
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.log import Wal
from nokv.workers.replica.startup import make_replica
from nokv.workers.state.move_record import START_RECORDS, checkpoint_if_large, delete_log
from nokv.workers.state.stored_state import write_applied, write_region

_META: Final = ColumnFamily.META
_REPLICA_PREFIXES: Final = (
    keys.REGION_STATE_PREFIX,
    keys.APPLY_STATE_PREFIX,
    keys.REGION_RECORDS_PREFIX,
    keys.MOVE_RECORD_PREFIX,
)


class Step(IntEnum):
    """The next step of a rewrite. The values of this enum are on disks, so they must not change."""

    SETTLE = 0
    REPLAY = 1
    REPLACE = 2
    DONE = 3


class Progress(Struct, array_like=True, frozen=True):
    """The progress of a store's last recovery. `identity` and `start` have the values from before the recovery."""

    plan_digest: bytes
    step: Step
    identity: StoreIdentity
    start: StoreStart


def read_progress(manifest: Reader) -> Progress | None:
    """The progress of the store's last recovery, None if there was none. Raises CorruptionError."""
    found = manifest.get(_META, keys.RECOVERY_KEY)
    return None if found is None else decode_stored(found, Progress, "the record of the last recovery is not valid")


def check_plan(store: StoppedStore, plan: Plan, start: StoreStart) -> Progress:
    """Check that a plan fits a store, and return the Progress record to begin or continue with. Nothing is changed.

    Raises:
        RecoveryRefusedError: the plan was not made for this store in its present state.
    """
    progress = read_progress(store.manifest.engine)
    if progress is not None and progress.plan_digest == plan.digest():
        if progress.step is Step.DONE and progress.start != start:
            raise RecoveryRefusedError(
                f"store {progress.identity.store_id} has carried out this plan, and has run since: another recovery "
                "needs new surveys and a new plan"
            )
        return progress
    if progress is not None and progress.step is not Step.DONE:
        raise RecoveryRefusedError(
            f"store {progress.identity.store_id} has begun a recovery with another plan: finish that one first, with "
            "nokv-node recover --data-dir DIR --yes"
        )
    identity = read_identity(store.manifest.engine)
    assert identity is not None
    survivor = plan.survivor(identity.store_id)
    if identity.cluster_id != plan.cluster_id or survivor is None:
        raise RecoveryRefusedError(
            f"store {identity.store_id} of cluster {identity.cluster_id} is not a survivor in this plan"
        )
    if survivor.fingerprint != fingerprint_of(store, identity, start):
        raise RecoveryRefusedError(
            f"store {identity.store_id} was started or changed after its survey: stop all survivors, and make new "
            "surveys and a new plan"
        )
    return Progress(plan.digest(), Step.SETTLE, identity, start)


def begin_rewrite(store: StoppedStore, progress: Progress) -> None:
    """Durably bind a store to the plan that `check_plan` has accepted. Raises StorageError."""
    if progress.step is Step.SETTLE:
        withdraw_identity(store.manifest.engine)
        _record(store.manifest.engine, progress, Step.SETTLE)


def rewrite(store: StoppedStore, plan: Plan) -> None:
    """Do all remaining steps. REQUIRES: `begin_rewrite` has returned. Raises StorageError."""
    engine = store.manifest.engine
    progress = read_progress(engine)
    assert progress is not None and progress.plan_digest == plan.digest()
    store_id = progress.identity.store_id
    if progress.step is Step.SETTLE:
        settle(store, store_id)
        progress = _record(engine, progress, Step.REPLAY)
    if progress.step is Step.REPLAY:
        replay(store)
        progress = _record(engine, progress, Step.REPLACE)
    if progress.step is Step.REPLACE:
        placed = _placement(plan, store_id)
        for worker_id, part in store.workers.items():
            ranges = [planned for planned, worker in placed if worker == worker_id]
            _replace_replicas(part, ranges, plan, store.checkpoint_bytes)
        _replace_control(store.manifest, plan, progress.identity)
        _record(engine, progress, Step.DONE)


def _record(engine: Engine, progress: Progress, step: Step) -> Progress:
    after = replace(progress, step=step)
    engine.put(_META, keys.RECOVERY_KEY, msgspec.msgpack.encode(after))
    engine.checkpoint()
    return after


def _placement(plan: Plan, store_id: StoreId) -> list[tuple[PlannedRange, WorkerId]]:
    """The ranges with a replica on a store, in key order, each with its worker."""
    return [
        (planned, worker_id)
        for planned in plan.ranges
        for peer, worker_id in zip(planned.region.peers, planned.workers, strict=True)
        if peer.store_id == store_id
    ]


def _replace_replicas(part: Part, ranges: list[PlannedRange], plan: Plan, checkpoint_bytes: int) -> None:
    engine = part.engine
    _delete_records(engine, *_REPLICA_PREFIXES)
    _delete_logs(part.wal)
    kept = [planned.region for planned in ranges if planned.loss is not Loss.ALL]
    for start, end in _gaps(kept):
        clear_range(engine, start, end, checkpoint_bytes)
    _resolve_locks(engine, plan, checkpoint_bytes)
    for planned in ranges:
        make_replica(engine, RaftLog(part.wal, planned.region.id), planned.region)
        # The new safe point refuses all transactions and snapshots from before the recovery, because they may have read
        # writes that are lost.
        write_gc_state(engine, planned.region.id, GcState(safe_point=plan.origin))
    part.wal.flush()
    part.wal.sync()
    engine.checkpoint()


def _gaps(regions: list[Region]) -> list[tuple[bytes, bytes]]:
    """The ranges that these regions do not cover. The regions are disjoint and in key order."""
    gaps = []
    reached = b""
    for region in regions:
        if reached < region.start:
            gaps.append((reached, region.start))
        reached = region.end
    return gaps if regions and not reached else [*gaps, (reached, b"")]


def _resolve_locks(engine: Engine, plan: Plan, checkpoint_bytes: int) -> None:
    decided = (txn for txn in plan.transactions if txn.state is not TxnState.UNDECIDED)
    outcomes = {(txn.start_ts, txn.primary): txn.commit_ts for txn in decided}
    found = engine.seek(ColumnFamily.LOCK, b"")
    while found is not None:
        key = found[0]
        lock = decode_lock(found[1])
        commit_ts = outcomes.get((lock.start_ts, lock.primary))
        if commit_ts:
            commit_lock(engine, key, lock, Ts(max(commit_ts, lock.min_commit_ts)))
        elif commit_ts is not None:
            rollback_lock(engine, key, lock)
        checkpoint_if_large(engine, checkpoint_bytes)
        found = engine.seek(ColumnFamily.LOCK, key + b"\0")


def _replace_control(manifest: Part, plan: Plan, identity: StoreIdentity) -> None:
    """Write the new log of group 0 durably, and everything else to the open transaction."""
    engine = manifest.engine
    control = plan.control
    (term, index) = plan.control.position
    _delete_logs(manifest.wal)
    log = RaftLog(manifest.wal, GROUP_ZERO)
    log.apply_snapshot(SnapshotMetadata(conf_state_of(control.region), index, term))
    log.set_hard_state(HardState(term, NO_PEER, index))
    manifest.wal.flush()
    manifest.wal.sync()
    _delete_records(engine, *_REPLICA_PREFIXES, keys.CONTROL_PREFIX, keys.CATALOG_PREFIX, keys.STORE_IDENTITY_KEY)
    _delete_records(engine, keys.FORMER_VOTER_PREFIX)
    for key, value in control.records:
        engine.put(_META, key, value)
    write_region(engine, control.region)
    write_applied(engine, GROUP_ZERO, index, term)
    catalog = Catalog(engine, identity.store_id)
    for planned, worker_id in _placement(plan, identity.store_id):
        catalog.place(planned.region, worker_id)
        catalog.confirm(planned.region.id)
    survivor = plan.survivor(identity.store_id)
    assert survivor is not None
    write_identity(engine, replace(identity, nonce=survivor.nonce))


def _delete_records(engine: Engine, *prefixes: bytes) -> None:
    for prefix in prefixes:
        while engine.delete_run(_META, *keys.prefix_bounds(prefix), START_RECORDS):
            pass


def _delete_logs(wal: Wal) -> None:
    for region_id in sorted(wal.groups):
        delete_log(wal, region_id)
