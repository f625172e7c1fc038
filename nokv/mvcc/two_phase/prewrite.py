"""Prewrite, the first phase: checks every key, then locks every key. While a key is locked, no other transaction writes
it until the outcome of the primary is known (Percolator, figure 6).

- If one key is refused, no key is changed.
- If a key has several faults, the first of these is reported: KeyIsLocked, WriteConflict, AlreadyExists.
- An existing lock of the same transaction is not changed.
"""

from collections.abc import Container, Iterable
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from nokv.mvcc.key_state import KeyState, committed_keys, locked_error, read_key_state, seek_commit, value_at
from nokv.mvcc.records import NO_TS, SHORT_VALUE_BYTES_MAX, LockRecord, WriteKind, encode_lock, encode_value_record
from nokv.mvcc.runs import RUN_KEYS_MIN, free_run
from nokv.proto.errors import AlreadyExists, ReadConflict, SnapshotTooOld
from nokv.proto.ids import Ts
from nokv.proto.kv import (
    CheckedPrewriteRequest,
    Mutation,
    MutationOp,
    PrewriteError,
    PrewriteReply,
    PrewriteRequest,
    Until,
)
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

_LOCK: Final = ColumnFamily.LOCK
_PUT_OP: Final = MutationOp.PUT
_DELETE_OP: Final = MutationOp.DELETE
_key: Final = attrgetter("key")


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
    if request.start_ts >= safe_point and _lock_free_keys(engine, request, min_commit_ts):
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
            write_lock(engine, state.encoded, _lock_of(request, mutation, min_commit_ts))
    if not request.assign_min_commit_ts:
        return PrewriteReply()
    # A repeated request returns the min_commit_ts of the existing locks, which is still safe: every read since the
    # first request has seen these locks.
    assigned = [state.lock.min_commit_ts for state in states if state.lock is not None]
    return PrewriteReply((), max([*assigned, min_commit_ts] if missing or not assigned else assigned))


def checked_prewrite(
    engine: Engine, request: CheckedPrewriteRequest, *, commit_ts: Ts, safe_point: Ts
) -> PrewriteReply | SnapshotTooOld | ReadConflict:
    """Like `prewrite`, but refused if a condition does not hold at start_ts. A key without a conflict has not changed
    since then, and the lock keeps it so."""
    start_ts = request.start_ts
    absent = {condition.key for condition in request.conditions if condition.value is None}
    if len(absent) == len(request.conditions) and start_ts >= safe_point:  # an insert needs no reads of its own
        min_commit_ts = max(request.min_commit_ts, commit_ts) if request.assign_min_commit_ts else request.min_commit_ts
        if _lock_free_keys(engine, request, min_commit_ts, absent):
            return PrewriteReply((), min_commit_ts) if request.assign_min_commit_ts else PrewriteReply()

    for condition in request.conditions:
        encoded = encode_key(condition.key)
        version_ts, value, expire_ms = value_at(engine, encoded, seek_commit(engine, encoded, start_ts), start_ts)
        if condition.holds_for(value, expire_ms):
            continue
        if start_ts < safe_point:
            return SnapshotTooOld(start_ts, safe_point)
        # A lock may hide the true value, and a newer commit makes the write repeat its reads. So report these first.
        state = read_key_state(engine, condition.key, start_ts)
        error = _refusal(engine, request, Mutation(_PUT_OP, condition.key), state)
        return ReadConflict(condition.key, start_ts, version_ts) if error is None else PrewriteReply((error,))
    return prewrite(engine, request, commit_ts=commit_ts, safe_point=safe_point)


def _lock_free_keys(engine: Engine, request: PrewriteRequest, min_commit_ts: Ts, absent: Container[bytes] = ()) -> bool:
    """Lock all keys if a quick check shows that they are free, and that the keys `absent` were never written.

    False does not mean that a key is refused, but only that nothing was written and the caller must do the full check.
    """
    start_ts = request.start_ts
    is_run = len(request.mutations) >= RUN_KEYS_MIN
    mutations = sorted(request.mutations, key=_key) if is_run else request.mutations
    keys = [encode_key(mutation.key) for mutation in mutations]
    committed: dict[bytes, bool] | None
    if is_run:
        _run, committed = free_run(engine, keys, start_ts, start_ts) or (None, None)
    else:
        committed = committed_keys(engine, keys, start_ts, start_ts)
    if committed is None:
        return False
    for mutation, key in zip(mutations, keys, strict=True):
        if mutation.op in NEEDS_ABSENCE and (key in committed or mutation.op not in KIND_OF):
            return False
        if key in committed and mutation.key in absent:
            return False

    if is_run and are_short(mutations):
        put = encode_lock(_lock_of(request, Mutation(_PUT_OP, b""), min_commit_ts))
        deletion = encode_lock(_lock_of(request, Mutation(_DELETE_OP, b""), min_commit_ts))
        engine.put_run(_LOCK, keys, [put + one.value if one.op is _PUT_OP else deletion for one in mutations])
        return True
    for mutation, key in zip(mutations, keys, strict=True):
        write_lock(engine, key, _lock_of(request, mutation, min_commit_ts))
    return True


def are_short(mutations: Iterable[Mutation]) -> bool:
    """Whether all mutations are deletes, or puts of short values that do not expire."""
    for mutation in mutations:
        is_plain = mutation.op is _PUT_OP or mutation.op is _DELETE_OP
        if not is_plain or mutation.ttl_ms or len(mutation.value) > SHORT_VALUE_BYTES_MAX:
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


def _lock_of(request: PrewriteRequest, mutation: Mutation, min_commit_ts: Ts) -> LockRecord:
    kind = KIND_OF[mutation.op]
    ttl_ms = mutation.ttl_ms if kind is WriteKind.PUT else 0
    return LockRecord(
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


def write_lock(engine: Engine, encoded: bytes, lock: LockRecord) -> None:
    """Store a lock that contains its value. A long value goes to the transaction record."""
    if lock.value is not None and len(lock.value) > SHORT_VALUE_BYTES_MAX:
        engine.put(ColumnFamily.DEFAULT, encoded + encode_ts(lock.start_ts), encode_value_record(lock.value))
        lock = replace(lock, value=None)
    engine.put(_LOCK, encoded, encode_lock(lock))
