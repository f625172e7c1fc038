"""Rollback: undoes a transaction on its keys and ensures that the transaction can never commit. A delayed prewrite may
arrive after the rollback and must be refused, so a rollback leaves a record even if nothing was prewritten.

- A committed key is never rolled back. If one key of the request is committed, no key is rolled back.
- Locks of other transactions are not changed.
- The rollback record is at (key, start_ts) in DEFAULT, where no commit record can be. So a rollback record and
  a commit record cannot overwrite each other, even if another transaction's commit_ts equals this start_ts.
"""

from nokv.mvcc.key_state import ROLLED_BACK, locked_error, outcome_of
from nokv.mvcc.records import ROLLBACK_RECORD, LockRecord, decode_lock
from nokv.proto.errors import AlreadyCommitted, KeyIsLocked
from nokv.proto.ids import Ts
from nokv.proto.kv import BatchRollbackReply, BatchRollbackRequest
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.keys import encode_key, encode_ts


def rollback(engine: Engine, request: BatchRollbackRequest) -> BatchRollbackReply | AlreadyCommitted | KeyIsLocked:
    """Roll the transaction back on all its keys. If the transaction is committed on one of these keys, or its lock is
    pinned (lease.py), no key is rolled back.

    REQUIRES: validate(request) found nothing.
    """
    held: list[tuple[bytes, LockRecord]] = []
    unmarked: list[bytes] = []
    for key in dict.fromkeys(request.keys):
        encoded = encode_key(key)
        raw = engine.get(ColumnFamily.LOCK, encoded)
        lock = None if raw is None else decode_lock(raw)
        if lock is not None and lock.start_ts == request.start_ts:
            if lock.is_pinned:
                return locked_error(key, lock)
            held.append((encoded, lock))
            continue
        outcome = outcome_of(engine, encoded, request.start_ts)
        if outcome is None:
            unmarked.append(encoded)
        elif outcome != ROLLED_BACK:
            return AlreadyCommitted(key, request.start_ts, outcome)
    for encoded, lock in held:
        rollback_lock(engine, encoded, lock)
    for encoded in unmarked:
        write_rollback_record(engine, encoded, request.start_ts)
    return BatchRollbackReply()


def rollback_lock(engine: Engine, encoded: bytes, lock: LockRecord) -> None:
    """Remove the lock and its value, and write the rollback record."""
    write_rollback_record(engine, encoded, lock.start_ts)
    held = engine.delete(ColumnFamily.LOCK, encoded)
    assert held


def write_rollback_record(engine: Engine, encoded: bytes, start_ts: Ts) -> None:
    """Write a rollback record. It overwrites a long value that the prewrite has stored under the same key.

    REQUIRES: the transaction is not committed on this key.
    """
    engine.put(ColumnFamily.DEFAULT, encoded + encode_ts(start_ts), ROLLBACK_RECORD)
