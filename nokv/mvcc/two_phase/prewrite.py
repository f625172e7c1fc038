"""Prewrite, the first phase: checks every key, then locks every key. While a key is locked, no other transaction writes
it until the outcome of the primary is known (Percolator, figure 6).

- If one key is refused, no key is changed.
- If a key has several faults, the first of these is reported: KeyIsLocked, WriteConflict, AlreadyExists.
- An existing lock of the same transaction is not changed.
"""

from typing import Final

from msgspec.structs import replace

from nokv.mvcc.key_state import KeyState, committed_keys, locked_error, read_key_state
from nokv.mvcc.records import NO_TS, SHORT_VALUE_BYTES_MAX, LockRecord, WriteKind, encode_lock, encode_value_record
from nokv.proto.errors import AlreadyExists, SnapshotTooOld
from nokv.proto.ids import Ts
from nokv.proto.kv import Mutation, MutationOp, PrewriteError, PrewriteReply, PrewriteRequest, Until
from nokv.storage.engine import ColumnFamily, Engine, Reader
from nokv.storage.keys import encode_key, encode_ts

KIND_OF: Final = {
    MutationOp.PUT: WriteKind.PUT,
    MutationOp.INSERT: WriteKind.PUT,
    MutationOp.DELETE: WriteKind.DELETE,
    MutationOp.LOCK: WriteKind.LOCK,
}
"""The kind of record that each mutation writes. CHECK_NOT_EXISTS writes no record."""
NEEDS_ABSENCE: Final = frozenset({MutationOp.INSERT, MutationOp.CHECK_NOT_EXISTS})
"""Mutations that are refused if the key has a value."""


def prewrite(
    engine: Engine, request: PrewriteRequest, *, commit_ts: Ts = NO_TS, safe_point: Ts = NO_TS
) -> PrewriteReply | SnapshotTooOld:
    """Lock the keys of a transaction, or return the reason for each refused key.

    Returns SnapshotTooOld if garbage collection may have removed a record that would refuse the request. `commit_ts` is
    above every read timestamp of this region, like the timestamp that the leader would assign to a one-phase write.
    With `assign_min_commit_ts`, the transaction may not commit below `commit_ts`.

    REQUIRES: validate(request) found nothing.
    """
    min_commit_ts = max(request.min_commit_ts, commit_ts) if request.assign_min_commit_ts else request.min_commit_ts
    keys = [encode_key(mutation.key) for mutation in request.mutations]
    if request.start_ts >= safe_point and _are_free(engine, request, keys):
        for mutation, key in zip(request.mutations, keys, strict=True):
            _lock(engine, request, mutation, key, min_commit_ts)
        return PrewriteReply((), min_commit_ts) if request.assign_min_commit_ts else PrewriteReply()
    states = [read_key_state(engine, mutation.key, request.start_ts) for mutation in request.mutations]
    errors = [
        error
        for mutation, state in zip(request.mutations, states, strict=True)
        if (error := _refusal(engine, request, mutation, state)) is not None
    ]
    if errors:
        return PrewriteReply(tuple(errors))
    missing = [pair for pair in zip(request.mutations, states, strict=True) if not pair[1].locked_by_self]
    if missing and request.start_ts < safe_point:
        return SnapshotTooOld(request.start_ts, safe_point)
    for mutation, state in missing:
        if mutation.op is not MutationOp.CHECK_NOT_EXISTS:
            _lock(engine, request, mutation, state.encoded, min_commit_ts)
    if not request.assign_min_commit_ts:
        return PrewriteReply()
    # A repeated request returns the min_commit_ts of the existing locks, which is still safe: every read since the
    # first request has seen these locks.
    assigned = [state.lock.min_commit_ts for state in states if state.lock is not None]
    return PrewriteReply((), max([*assigned, min_commit_ts] if missing or not assigned else assigned))


def _are_free(reader: Reader, request: PrewriteRequest, keys: list[bytes]) -> bool:
    """A quick check that all encoded keys can be locked.

    False does not mean that a key is refused, but only that the caller must do the full check.
    """
    committed = committed_keys(reader, keys, request.start_ts, request.start_ts)
    if committed is None:
        return False
    for mutation, key in zip(request.mutations, keys, strict=True):
        if mutation.op in NEEDS_ABSENCE and (key in committed or mutation.op not in KIND_OF):
            return False
    return True


def _refusal(reader: Reader, request: PrewriteRequest, mutation: Mutation, state: KeyState) -> PrewriteError | None:
    """The reason why this key cannot be locked, or None if it can."""
    if state.lock is not None:
        # If the lock belongs to the transaction itself, the request is a repetition. For a repeated prewrite, the first
        # checks are still valid, because the lock has blocked all other writers.
        return None if state.locked_by_self else locked_error(state.key, state.lock)
    if (conflict := state.conflict(request.primary)) is not None:
        return conflict
    assert state.outcome is None, "a committed transaction has a commit above its start_ts"
    if mutation.op in NEEDS_ABSENCE and state.has_value(reader, request.start_ts):
        return AlreadyExists(state.key)
    return None


def _lock(engine: Engine, request: PrewriteRequest, mutation: Mutation, encoded: bytes, min_commit_ts: Ts) -> None:
    kind = KIND_OF[mutation.op]
    ttl_ms = mutation.ttl_ms if kind is WriteKind.PUT else 0
    lock = LockRecord(
        kind=kind,
        primary=request.primary,
        start_ts=request.start_ts,
        ttl_ms=request.lock_ttl_ms,
        min_commit_ts=min_commit_ts,
        txn_size=request.txn_size,
        value=mutation.value if kind is WriteKind.PUT else None,
        value_ttl_ms=0 if isinstance(ttl_ms, Until) else ttl_ms,
        value_expire_ms=ttl_ms.expire_ms if isinstance(ttl_ms, Until) else 0,
    )
    write_lock(engine, encoded, lock)


def write_lock(engine: Engine, encoded: bytes, lock: LockRecord) -> None:
    """Store a lock that contains its value. A long value goes to the transaction record."""
    if lock.value is not None and len(lock.value) > SHORT_VALUE_BYTES_MAX:
        engine.put(ColumnFamily.DEFAULT, encoded + encode_ts(lock.start_ts), encode_value_record(lock.value))
        lock = replace(lock, value=None)
    engine.put(ColumnFamily.LOCK, encoded, encode_lock(lock))
