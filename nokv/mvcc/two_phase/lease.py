"""Writes the lock of a value lease (nokv.workers.transactions.value_leases). The lock is *pinned*: it has no owner who
could end it, so commits, rollbacks and resolutions leave it alone.

- A pinned lock ends only if a status check finds it expired, or if the next lease replaces it. The region's leader
  decides about both (nokv.workers.state.pinned_locks).
- A refused lease leaves the old lock in its place.
"""

from nokv.mvcc.key_state import locked_error, read_key_state
from nokv.mvcc.records import NO_TS, LockRecord, WriteKind
from nokv.mvcc.two_phase.prewrite import write_lock
from nokv.mvcc.two_phase.rollback import rollback_lock
from nokv.proto.errors import SnapshotTooOld
from nokv.proto.ids import Ts
from nokv.proto.kv import LeaseCommand, PrewriteReply
from nokv.storage.engine import Engine


def write_lease(engine: Engine, request: LeaseCommand, *, safe_point: Ts = NO_TS) -> PrewriteReply | SnapshotTooOld:
    """Lock the primary, or return the reason why this is refused, as `prewrite` does."""
    key = request.primary
    state = read_key_state(engine, key, request.start_ts)
    if state.lock is not None and state.lock.start_ts != request.replaces:
        return PrewriteReply((locked_error(key, state.lock),))
    if (conflict := state.conflict(key)) is not None:
        return PrewriteReply((conflict,))
    if request.start_ts < safe_point:
        return SnapshotTooOld(request.start_ts, safe_point)

    if state.lock is not None:
        rollback_lock(engine, state.encoded, state.lock)
    lock = LockRecord(WriteKind.LOCK, key, request.start_ts, request.lock_ttl_ms, NO_TS, txn_size=0, is_pinned=True)
    write_lock(engine, state.encoded, lock)
    return PrewriteReply()
