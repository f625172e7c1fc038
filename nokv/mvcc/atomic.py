"""Atomic operations read, modify and write one key inside one log entry, exactly once. Atomic operations need no lock
and no retry, because they are evaluated when the entry is applied, in log order.

A repeated request gets the same reply as the first one. This reply is derived from the record that
the first execution has left:

- a commit record, if the operation changed the key;
- otherwise a REFUSED record, which names the version that was read. A repeated operation is evaluated on the
  version that the first execution has read. If the value had expired at the first execution, the record names no
  version, so a repetition finds no value either. So the reply to a repeated request does not change with time.

If garbage collection has removed the version that was read, the reply is WriteConflict. WriteConflict is a correct
reply too: the operation had no effect and never will have one, so the caller may start again with another start_ts.

An atomic operation gets its commit timestamp in the same way as a blind write in one_phase.py.
"""

from typing import Final

from msgspec import Struct

from nokv.mvcc.key_state import (
    ROLLED_BACK,
    KeyState,
    current_value,
    locked_error,
    newest_commit,
    read_key_state,
    read_txn_record,
    read_value,
)
from nokv.mvcc.limits import ApplyLimits
from nokv.mvcc.one_phase import write_commit
from nokv.mvcc.records import NO_TS, TxnRecordTag, WriteKind, decode_commit, encode_refused_record
from nokv.mvcc.two_phase.commit import expiry_ms
from nokv.mvcc.two_phase.rollback import write_rollback_record
from nokv.proto.errors import KeyIsLocked, SnapshotTooOld, WriteConflict
from nokv.proto.ids import Ts
from nokv.proto.kv import AtomicOp, AtomicReply, AtomicRequest
from nokv.proto.updates import Add, Append, Max, Min, Step, StepRefusal, apply_steps
from nokv.storage.engine import ColumnFamily, Engine, Reader
from nokv.storage.keys import encode_ts

INTEGER_OPS: Final = frozenset({AtomicOp.ADD, AtomicOp.MIN, AtomicOp.MAX})
RENEWING_OPS: Final = frozenset({AtomicOp.COMPARE_AND_SET, AtomicOp.TOUCH})
"""Operations that set a new expiry of the value. All other operations keep the expiry of an existing value, as in
Redis."""

AtomicRefusal = KeyIsLocked | WriteConflict | SnapshotTooOld | StepRefusal


class Swap(Struct, frozen=True, gc=False):
    """The operation succeeds. `value` is the key's new value, or None if the key is deleted."""

    value: bytes | None


class NoSwap(Struct, frozen=True, gc=False):
    """The comparison failed: the key keeps its value."""


def atomic(
    engine: Engine,
    request: AtomicRequest,
    *,
    commit_ts: Ts,
    ts_limit: Ts,
    limits: ApplyLimits,
    safe_point: Ts = NO_TS,
) -> AtomicReply | AtomicRefusal:
    """Apply the operation to the newest committed value.

    After KeyIsLocked the same request may succeed later, as in one_phase. Every other refusal is final for this
    start_ts.

    REQUIRES: validate(request) found nothing; commit_ts and ts_limit as for one_phase.
    """
    assert commit_ts > request.start_ts
    state = read_key_state(engine, request.key, request.start_ts)
    if state.outcome is not None:
        return _repeated(engine, request, state, limits)
    if request.start_ts < safe_point:
        return SnapshotTooOld(request.start_ts, safe_point)
    if state.lock is not None:
        return locked_error(state.key, state.lock)
    effective_ts = max(commit_ts, Ts(state.newest_ts + 1))
    seen_ts, current, expire_ms = current_value(engine, state, effective_ts)
    outcome = operate(request, current, value_bytes_max=limits.append_bytes_max)
    if not isinstance(outcome, Swap):
        txn_record = encode_refused_record(seen_ts)
        engine.put(ColumnFamily.DEFAULT, state.encoded + encode_ts(request.start_ts), txn_record)
        return AtomicReply(False, current) if isinstance(outcome, NoSwap) else outcome
    if effective_ts > max(commit_ts, ts_limit):
        write_rollback_record(engine, state.encoded, request.start_ts)
        conflict = state.conflict()
        assert conflict is not None
        return conflict
    if outcome.value is None:
        write_commit(engine, state, WriteKind.DELETE, None, effective_ts)
    else:
        if request.op in RENEWING_OPS or current is None:
            expire_ms = expiry_ms(effective_ts, request.ttl_ms)
        write_commit(engine, state, WriteKind.PUT, outcome.value, effective_ts, expire_ms=expire_ms)
    return AtomicReply(True, None if request.op is AtomicOp.TOUCH else outcome.value, effective_ts)


def operate(request: AtomicRequest, current: bytes | None, *, value_bytes_max: int) -> Swap | NoSwap | StepRefusal:
    """Evaluate the operation on the value `current` (None: absent)."""
    if request.op is AtomicOp.COMPARE_AND_SET:
        return Swap(request.operand) if current == request.expect else NoSwap()
    if request.op is AtomicOp.TOUCH:
        return NoSwap() if current is None else Swap(current)
    assert request.operand is not None
    value = apply_steps(request.key, current, (_step(request.op, request.operand),), value_bytes_max)
    return Swap(value) if isinstance(value, bytes) else value


def _step(op: AtomicOp, operand: bytes) -> Step:
    if op is AtomicOp.APPEND:
        return Append(operand)
    number = int(operand)
    return Add(number) if op is AtomicOp.ADD else Min(number) if op is AtomicOp.MIN else Max(number)


def _repeated(
    reader: Reader, request: AtomicRequest, state: KeyState, limits: ApplyLimits
) -> AtomicReply | WriteConflict | StepRefusal:
    """The reply to a repeated request, which is the same as for the first one."""
    assert state.outcome is not None
    if state.outcome != ROLLED_BACK:
        written = newest_commit(reader, state.encoded, state.outcome)
        assert written is not None and written[0] == state.outcome
        tells = written[1].kind is not WriteKind.LOCK and request.op is not AtomicOp.TOUCH
        value = read_value(reader, state.encoded, written[1]) if tells else None
        return AtomicReply(True, value, state.outcome)
    refused = WriteConflict(state.key, b"", state.start_ts, state.start_ts, NO_TS)
    txn_record = read_txn_record(reader, state.encoded, state.start_ts)
    assert txn_record is not None
    if txn_record.tag is not TxnRecordTag.REFUSED:
        return refused
    current: bytes | None = None
    if txn_record.ts:
        raw = reader.get(ColumnFamily.WRITE, state.encoded + encode_ts(txn_record.ts))
        if raw is None:
            return refused
        current = read_value(reader, state.encoded, decode_commit(raw))
    outcome = operate(request, current, value_bytes_max=limits.append_bytes_max)
    if isinstance(outcome, Swap):
        # The first execution had no effect, but this request would have one. So it is a different request that reuses
        # the start_ts.
        return refused
    return AtomicReply(False, current) if isinstance(outcome, NoSwap) else outcome
