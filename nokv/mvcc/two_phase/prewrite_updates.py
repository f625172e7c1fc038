"""The prewrite of updates, for transactions that cannot commit them in one phase. An update is evaluated on the newest
value of its key, and the result is locked like a put. The lock keeps the value unchanged until the commit.

- Newer commits of the key are no conflict. The lock's flag `raised` records that the update will commit above these
  commits.
- The result keeps the expiry of the value. The client must not commit at or after this time, because the update would
  then have read a value that has expired. If the key has no value, the result gets the update's time to live.
- If one key is refused, no key is changed. A repeated request does not evaluate a locked key again.
"""

from nokv.mvcc.key_state import KeyState, current_value, locked_error, read_key_state
from nokv.mvcc.limits import ApplyLimits
from nokv.mvcc.records import NO_TS, LockRecord, WriteKind
from nokv.mvcc.two_phase.prewrite import write_lock
from nokv.proto.errors import SnapshotTooOld
from nokv.proto.ids import Ts
from nokv.proto.kv import PrewriteError, PrewriteUpdatesReply, PrewriteUpdatesRequest
from nokv.proto.updates import StepRefusal, apply_steps, decode_steps
from nokv.storage.engine import Engine


def prewrite_updates(
    engine: Engine, request: PrewriteUpdatesRequest, *, commit_ts: Ts, limits: ApplyLimits, safe_point: Ts = NO_TS
) -> PrewriteUpdatesReply | StepRefusal | SnapshotTooOld:
    """Evaluate and lock the updates. Values that have expired at `commit_ts` count as absent.

    REQUIRES: validate(request) found nothing.
    """
    states = [read_key_state(engine, mutation.key, request.start_ts) for mutation in request.mutations]
    if errors := tuple(error for state in states if (error := _refusal(state, request.primary)) is not None):
        return PrewriteUpdatesReply(errors)
    locks = {state.key: state.lock for state in states if state.lock is not None}
    if len(locks) < len(states) and request.start_ts < safe_point:
        return SnapshotTooOld(request.start_ts, safe_point)
    for mutation, state in zip(request.mutations, states, strict=True):
        if state.lock is not None:
            continue
        above_ts = Ts(state.newest_ts + 1)
        _, current, expire_ms = current_value(engine, state, max(commit_ts, above_ts))
        value = apply_steps(state.key, current, decode_steps(mutation.value), limits.append_bytes_max)
        if not isinstance(value, bytes):
            return value
        assert isinstance(mutation.ttl_ms, int), "validate refuses an update with a fixed expiry"
        raised = state.newest_ts > request.start_ts
        locks[state.key] = LockRecord(
            kind=WriteKind.PUT,
            primary=request.primary,
            start_ts=request.start_ts,
            ttl_ms=request.lock_ttl_ms,
            min_commit_ts=max(request.min_commit_ts, above_ts) if raised else request.min_commit_ts,
            txn_size=request.txn_size,
            value=value,
            value_ttl_ms=mutation.ttl_ms if current is None else 0,
            value_expire_ms=expire_ms,
            raised=raised,
            is_update=True,
        )
    for state in states:
        if state.lock is None:
            write_lock(engine, state.encoded, locks[state.key])
    expiring = [(lock.value_expire_ms, key) for key, lock in locks.items() if lock.value_expire_ms]
    return PrewriteUpdatesReply(first_expiry=min(expiring, default=None))


def _refusal(state: KeyState, primary: bytes) -> PrewriteError | None:
    if state.lock is not None:
        return None if state.locked_by_self else locked_error(state.key, state.lock)
    return None if state.outcome is None else state.conflict(primary)
