"""Transaction status: returns the outcome of a transaction, as recorded at its primary. A reader that has found a lock
of the transaction learns from the outcome whether to commit or to roll back the lock. If the lock's TTL has passed, the
status check rolls the transaction back. The client that owns the lock extends the TTL with heartbeats.

- The answers "committed" and "rolled back" are final.
- TTLs are compared with oracle timestamps from the request, never with a clock.
- Only the primary key is changed. resolve.py handles the locks on other keys.
"""

from msgspec.structs import replace

from nokv.mvcc.key_state import ROLLED_BACK, locked_error, outcome_of
from nokv.mvcc.records import NO_TS, LockRecord, decode_lock, encode_lock
from nokv.mvcc.two_phase.rollback import rollback_lock, write_rollback_record
from nokv.proto.errors import KeyIsLocked, SnapshotTooOld, TxnNotFound
from nokv.proto.ids import LATEST, Ts, physical_ms
from nokv.proto.kv import (
    CheckTxnStatusReply,
    CheckTxnStatusRequest,
    TxnAction,
    TxnHeartbeatReply,
    TxnHeartbeatRequest,
)
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.keys import encode_key


def check_txn_status(
    engine: Engine, request: CheckTxnStatusRequest, *, collected: Ts = NO_TS
) -> CheckTxnStatusReply | TxnNotFound | KeyIsLocked | SnapshotTooOld:
    """Return the outcome of the transaction `lock_ts` on `primary`, and decide it where necessary.

    - An expired lock is rolled back.
    - The min_commit_ts of a live lock, if it has one, is raised above the caller's timestamp. After min_commit_ts
      was raised, the caller may ignore the lock.
    - A transaction without any record is rolled back if the caller asks for it, so that a late prewrite must fail.
      If the caller does not ask for a rollback, the answer is TxnNotFound, or KeyIsLocked if another transaction
      has locked the key.
    - KeyIsLocked is also the answer if the transaction's lock names another key as primary: this key cannot decide
      the outcome.
    - The answer is SnapshotTooOld if the transaction began below `collected` and has no commit record, which may have
      been collected. A rollback record then proves nothing: a coordinator that repeats the commit may have written it
      after the collection.

    REQUIRES: validate(request) found nothing.
    """
    encoded = encode_key(request.primary)
    raw = engine.get(ColumnFamily.LOCK, encoded)
    lock = None if raw is None else decode_lock(raw)
    if lock is not None and lock.start_ts == request.lock_ts:
        if lock.primary != request.primary:
            return locked_error(request.primary, lock)
        if expired(lock, request.current_ts):
            rollback_lock(engine, encoded, lock)
            return CheckTxnStatusReply(TxnAction.TTL_EXPIRE_ROLLBACK, NO_TS, 0)
        return _alive(engine, encoded, lock, request)
    outcome = outcome_of(engine, encoded, request.lock_ts)
    if outcome:
        return CheckTxnStatusReply(TxnAction.NONE, outcome, 0)
    if request.lock_ts < collected:
        return SnapshotTooOld(request.lock_ts, collected)
    if outcome == ROLLED_BACK:
        return CheckTxnStatusReply(TxnAction.LOCK_NOT_EXIST_ROLLBACK, NO_TS, 0)
    if request.rollback_if_not_exist:
        write_rollback_record(engine, encoded, request.lock_ts)
        return CheckTxnStatusReply(TxnAction.LOCK_NOT_EXIST_ROLLBACK, NO_TS, 0)
    return TxnNotFound(request.primary, request.lock_ts) if lock is None else locked_error(request.primary, lock)


def expired(lock: LockRecord, current_ts: Ts) -> bool:
    """Whether the lock's TTL has passed."""
    return physical_ms(lock.start_ts) + lock.ttl_ms < physical_ms(current_ts)


def _alive(engine: Engine, encoded: bytes, lock: LockRecord, request: CheckTxnStatusRequest) -> CheckTxnStatusReply:
    """The reply for a live lock. The lock's min_commit_ts is raised if this allows the caller to ignore the lock.

    For a caller that reads at LATEST, min_commit_ts stays unchanged. It cannot be raised above LATEST, and need not be,
    because such a read ignores the lock on a primary.
    """
    caller = request.caller_start_ts
    min_commit_ts = lock.min_commit_ts
    if lock.may_be_pushed and min_commit_ts <= caller < LATEST:
        min_commit_ts = Ts(max(caller + 1, request.current_ts))
        pushed = replace(lock, min_commit_ts=min_commit_ts)
        engine.put(ColumnFamily.LOCK, encoded, encode_lock(pushed))
    action = TxnAction.MIN_COMMIT_TS_PUSHED if min_commit_ts > caller > 0 else TxnAction.NONE
    return CheckTxnStatusReply(action, NO_TS, lock.ttl_ms, min_commit_ts)


def heartbeat(engine: Engine, request: TxnHeartbeatRequest) -> TxnHeartbeatReply | TxnNotFound:
    """Extend the lock's TTL, and close the lock if requested.

    Readers cannot raise the min_commit_ts of a closed lock. A heartbeat never shortens a TTL or reopens a lock.

    REQUIRES: validate(request) found nothing.
    """
    encoded = encode_key(request.primary)
    raw = engine.get(ColumnFamily.LOCK, encoded)
    lock = None if raw is None else decode_lock(raw)
    if lock is None or lock.start_ts != request.start_ts:
        return TxnNotFound(request.primary, request.start_ts)
    changed = replace(lock, ttl_ms=max(lock.ttl_ms, request.advise_ttl_ms), is_closed=lock.is_closed or request.closes)
    if changed != lock:
        engine.put(ColumnFamily.LOCK, encoded, encode_lock(changed))
    return TxnHeartbeatReply(changed.ttl_ms)
