"""Commit, the second phase: replaces locks by commit records. The transaction is committed when its primary's commit
record is written; the other keys are committed later, by the client or by a reader that finds their locks
(Percolator, section 2.2).

- A refused request changes no key.
- A committed key keeps its first commit timestamp. A repeated commit succeeds, whatever has happened to the key
  since.
- commit_ts > start_ts and commit_ts >= min_commit_ts.

resolve.py finishes the locks of transactions whose outcome is already known.
"""

from collections.abc import Iterable
from typing import Final

from nokv.mvcc.key_state import ROLLED_BACK, locked_error, newest_commit, outcome_of, read_value
from nokv.mvcc.records import (
    NO_TS,
    CommitRecord,
    LockRecord,
    WriteKind,
    decode_lock,
    encode_commit,
    encode_put,
    encode_raised_record,
    lock_head_bytes,
)
from nokv.mvcc.runs import RUN_KEYS_MIN, commit_run, read_run
from nokv.proto.errors import CommitTsTooLow, KeyIsLocked, LockNotFound, RolledBack, SnapshotTooOld
from nokv.proto.ids import LATEST, Ts, physical_ms
from nokv.proto.kv import CommitReply, CommitRequest, Until
from nokv.storage.engine import ColumnFamily, Engine, Reader
from nokv.storage.keys import encode_key, encode_ts

_LOCK: Final = ColumnFamily.LOCK
_WRITE: Final = ColumnFamily.WRITE
_PUT: Final = WriteKind.PUT
CommitRefusal = KeyIsLocked | LockNotFound | RolledBack | CommitTsTooLow | SnapshotTooOld


def commit(engine: Engine, request: CommitRequest, *, collected: Ts = NO_TS) -> CommitReply | CommitRefusal:
    """Commit the transaction on its keys. If one key cannot be committed, no key is committed.

    Returns SnapshotTooOld if no record of the transaction was found and the transaction began below `collected`. Such a
    transaction may have committed, and garbage collection may have removed its records.

    REQUIRES: validate(request) found nothing.
    """
    if len(request.keys) >= RUN_KEYS_MIN and commit_locks(engine, request.keys, request.start_ts, request.commit_ts):
        return CommitReply(request.commit_ts)

    stands: Ts | None = None
    ready: list[tuple[bytes, LockRecord]] = []
    for key in dict.fromkeys(request.keys):
        encoded = encode_key(key)
        raw = engine.get(_LOCK, encoded)
        lock = None if raw is None else decode_lock(raw)
        if lock is not None and lock.start_ts == request.start_ts:
            if lock.is_pinned:
                return locked_error(key, lock)
            if (low := check_commit_ts(key, lock, request.commit_ts)) is not None:
                return low
            ready.append((encoded, lock))
            continue
        outcome = outcome_of(engine, encoded, request.start_ts)
        if outcome == ROLLED_BACK:
            return RolledBack(key, request.start_ts)
        if outcome is None and request.start_ts < collected:
            return SnapshotTooOld(request.start_ts, collected)
        if outcome is None:
            return LockNotFound(key, request.start_ts) if lock is None else locked_error(key, lock)
        stands = outcome if stands is None else stands
    for encoded, lock in ready:
        commit_lock(engine, encoded, lock, request.commit_ts)
    return CommitReply(request.commit_ts if stands is None else stands)


def commit_locks(engine: Engine, keys: Iterable[bytes], start_ts: Ts, commit_ts: Ts) -> int:
    """Commit many keys in one pass (runs.py), and return their number.

    Returns 0 and writes nothing, unless each key has a lock of the transaction for a delete or a permanent put.
    """
    encoded = sorted(set(map(encode_key, keys)))
    records = []
    head_bytes = 0
    commit_heads: dict[bytes, bytes] = {}  # by the head of a lock; both are followed by the same short value
    for found in read_run(engine, _LOCK, encoded).records:
        if found is None:
            return 0
        raw = found[1]
        commit_head = commit_heads.get(raw[:head_bytes])
        if commit_head is None:
            commit_head = _commit_head(decode_lock(raw), start_ts, commit_ts)
            if commit_head is None:
                return 0
            head_bytes = lock_head_bytes(raw)
            commit_heads[raw[:head_bytes]] = commit_head
        records.append(commit_head + raw[head_bytes:])

    commit_run(engine, read_run(engine, _WRITE, encoded), commit_ts, records)
    for key in encoded:
        engine.delete(_LOCK, key)
    return len(encoded)


def _commit_head(lock: LockRecord, start_ts: Ts, commit_ts: Ts) -> bytes | None:
    """The commit record of a lock without its value. None if `commit_lock` must handle the lock."""
    if lock.start_ts != start_ts or check_commit_ts(b"", lock, commit_ts) is not None:
        return None
    if lock.kind is WriteKind.DELETE:
        return encode_commit(CommitRecord(WriteKind.DELETE, start_ts))
    if lock.kind is not _PUT or lock.raised or lock.value_ttl_ms or lock.value_expire_ms:
        return None
    return encode_put(start_ts, None if lock.value is None else b"")


def check_commit_ts(key: bytes, lock: LockRecord, commit_ts: Ts) -> CommitTsTooLow | None:
    """The refusal if the commit timestamp is below the lock's min_commit_ts, on which readers rely."""
    if commit_ts > lock.start_ts and commit_ts >= lock.min_commit_ts:
        return None
    return CommitTsTooLow(key, lock.start_ts, commit_ts, Ts(max(lock.min_commit_ts, lock.start_ts + 1)))


def expiry_ms(commit_ts: Ts, value_ttl_ms: int | Until) -> int:
    """The expiry of a value that is committed at `commit_ts`, in the oracle's physical milliseconds.

    Returns 0 if the value never expires.
    """
    if isinstance(value_ttl_ms, Until):
        return max(value_ttl_ms.expire_ms, physical_ms(commit_ts) + 1)
    return physical_ms(commit_ts) + value_ttl_ms if value_ttl_ms else 0


def commit_lock(engine: Engine, encoded: bytes, lock: LockRecord, commit_ts: Ts) -> None:
    """Replace the lock by its commit record. A long value was stored by prewrite and is not moved."""
    assert check_commit_ts(b"", lock, commit_ts) is None
    if lock.kind is _PUT:
        expire_ms = lock.value_expire_ms
        if not lock.is_update or lock.value_ttl_ms:
            expire_ms = expiry_ms(commit_ts, Until(expire_ms) if expire_ms else lock.value_ttl_ms)
        record = encode_put(lock.start_ts, lock.value, raised=lock.raised, expire_ms=expire_ms)
        if lock.raised:
            long_value = read_value(engine, encoded, CommitRecord(_PUT, lock.start_ts)) if lock.value is None else None
            txn_record = encode_raised_record(commit_ts, long_value)
            engine.put(ColumnFamily.DEFAULT, encoded + encode_ts(lock.start_ts), txn_record)
    else:
        record = encode_commit(CommitRecord(lock.kind, lock.start_ts, last_change=_last_change(engine, encoded, lock)))
    engine.put(_WRITE, encoded + encode_ts(commit_ts), record)
    held = engine.delete(_LOCK, encoded)
    assert held


def _last_change(reader: Reader, encoded: bytes, lock: LockRecord) -> Ts:
    """The `last_change` of a commit record. For a LOCK, `last_change` is the commit timestamp of the newest PUT or
    DELETE of the key, or 0 if there is none. For other kinds, `last_change` is 0."""
    newest = newest_commit(reader, encoded, LATEST) if lock.kind is WriteKind.LOCK else None
    if newest is None:
        return NO_TS
    return newest[1].last_change if newest[1].kind is WriteKind.LOCK else newest[0]
