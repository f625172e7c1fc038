"""One-phase commit: a transaction inside one region checks and commits in one log entry, exactly once. Most
transactions write to one region only, and need neither locks nor a second round trip. All kinds of this request are
evaluated as a ConditionalWriteRequest.

- A repeated request finds the first outcome and writes nothing, whatever has happened to the keys since. A
  repeated request may also contain only some of the mutations, but no others (`repeated_outcome`).
- Blind writes and updates do not conflict with newer commits of their keys. The whole transaction commits above these
  commits, up to `ts_limit`. An update is evaluated on the newest value.
- Every version above start_ts refuses the reads, even if it is above the commit timestamp. So the refusal is final.
- A refused request changes nothing, unless a duplicate could succeed later. So a blind request, a condition or an
  update that is refused for good leaves a rollback record.
- Three refusals are not final: KeyIsLocked; CommitTsTooLow, after which the request needs a new timestamp; and
  LimitExceeded for REFRESH_LIMIT, after which the client commits in two phases.
- Puts of short values to keys without conflicts take a shorter path: three lookups and one write for each key,
  and one more of each for a blind put of a key that has a commit between start_ts and commit_ts.
  Every replica applies every write, so the cost of applying writes matters most. The path for short puts writes
  the same bytes as the general path, which tests/server/mvcc/writes/test_short_puts.py checks. `nokv-node bench` shows
  the difference in writes per second.

nokv.workers.replica.proposals chooses commit_ts and ts_limit on the leader. The documentation of the package
`nokv.mvcc` explains why the region's leader may choose the commit timestamp.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import astuple

from nokv.mvcc.conditions import check_conditions
from nokv.mvcc.key_state import KeyState, current_value, keys_with_newer_commits, locked_error, read_key_state
from nokv.mvcc.limits import APPLY_LIMITS, ApplyLimits
from nokv.mvcc.records import (
    NO_TS,
    SHORT_VALUE_BYTES_MAX,
    CommitRecord,
    WriteKind,
    encode_commit,
    encode_put,
    encode_raised_record,
    encode_value_record,
)
from nokv.mvcc.refresh import RefreshRefusal, refresh
from nokv.mvcc.two_phase.commit import expiry_ms
from nokv.mvcc.two_phase.prewrite import KIND_OF, NEEDS_ABSENCE
from nokv.mvcc.two_phase.rollback import write_rollback_record
from nokv.proto.errors import (
    AlreadyExists,
    CommitTsTooLow,
    KeyIsLocked,
    LimitExceeded,
    ReadConflict,
    SnapshotTooOld,
    WriteConflict,
)
from nokv.proto.ids import LATEST, Ts, end_of_step
from nokv.proto.kv import (
    REFRESH_LIMIT,
    ConditionalWriteRequest,
    ExtendedOnePhaseRequest,
    Mutation,
    MutationOp,
    OnePhaseReply,
    OnePhaseRequest,
    RefreshReply,
)
from nokv.proto.updates import StepRefusal, apply_steps, decode_steps
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.keys import encode_key, encode_ts

_WRITE: Final = ColumnFamily.WRITE
_PUT: Final = MutationOp.PUT
_UPDATE: Final = MutationOp.UPDATE

OnePhaseRefusal = (
    KeyIsLocked | WriteConflict | AlreadyExists | SnapshotTooOld | ReadConflict | StepRefusal | CommitTsTooLow
)


def one_phase(
    engine: Engine,
    request: OnePhaseRequest,
    *,
    commit_ts: Ts,
    ts_limit: Ts,
    limits: ApplyLimits = APPLY_LIMITS,
    safe_point: Ts = NO_TS,
) -> OnePhaseReply | OnePhaseRefusal:
    """Commit the mutations at `commit_ts`, or just above the versions that they replace or depend on.

    After KeyIsLocked the same request may succeed later, when the lock is gone. If the lock belongs to the transaction
    itself, the transaction must end in two phases, because keys in other regions may depend on this lock. A caller that
    gives up after KeyIsLocked rolls the keys back first.

    REQUIRES: validate(request) found nothing; commit_ts > start_ts and > every timestamp this region has read at. If
    the request has reads or conditions, the leader assigns no timestamp of an earlier step afterwards.
    """
    assert commit_ts > request.start_ts
    commit_ts = max(commit_ts, request.min_commit_ts)
    if type(request) is OnePhaseRequest:
        if _commits_at_once(engine, request, commit_ts, safe_point):
            return OnePhaseReply(commit_ts)
        return _check_and_commit(engine, _general(request), commit_ts, ts_limit, None, limits, safe_point)
    write = _general(request)
    if write is request and (write.reads or write.conditions):
        ts_limit = end_of_step(commit_ts)  # the leader protects the reads of a stamped write only for its own step
    stale: Ts | _Stale = refresh_in_entry(engine, write, commit_ts, limits) or check_conditions(
        engine, write.conditions, write.start_ts, commit_ts
    )
    is_valid = isinstance(stale, int) and stale < commit_ts and not 0 < write.commit_before <= commit_ts
    if is_valid and _commits_at_once(engine, write, commit_ts, safe_point):
        return OnePhaseReply(commit_ts)
    return _check_and_commit(engine, write, commit_ts, ts_limit, stale, limits, safe_point)


_Stale = RefreshRefusal | LimitExceeded


def _general(request: OnePhaseRequest) -> ConditionalWriteRequest:
    return request if isinstance(request, ConditionalWriteRequest) else ConditionalWriteRequest(*astuple(request))


def _commits_at_once(engine: Engine, request: OnePhaseRequest, commit_ts: Ts, safe_point: Ts) -> bool:
    return are_short_puts(request) and request.start_ts >= safe_point and commit_short_puts(engine, request, commit_ts)


def _check_and_commit(
    engine: Engine,
    write: ConditionalWriteRequest,
    commit_ts: Ts,
    ts_limit: Ts,
    read: Ts | _Stale | None,
    limits: ApplyLimits,
    safe_point: Ts,
) -> OnePhaseReply | OnePhaseRefusal:
    """`read`: the refusal of the reads or conditions, or else the newest version that the conditions depend on."""
    start_ts = write.start_ts
    states = [read_key_state(engine, mutation.key, start_ts) for mutation in write.mutations]
    if (repeated := repeated_outcome(write, states, safe_point)) is not None:
        return repeated
    if start_ts < safe_point:
        # This check comes before the check for conflicts. WriteConflict tells the client that nothing was written. But
        # the transaction may have committed, and garbage collection may have removed its record.
        return SnapshotTooOld(start_ts, safe_point)
    for state in states:
        if state.lock is not None:
            return locked_error(state.key, state.lock)

    changes, highest_ts = list(zip(write.mutations, states, strict=True)), max(commit_ts, ts_limit)
    effective_ts = ts_above_commits(states, commit_ts)
    refusal: OnePhaseRefusal | None = _conflict(changes, passes_commits=write.blind and effective_ts <= highest_ts)
    if isinstance(read, int):
        effective_ts = max(effective_ts, Ts(read + 1))
    else:
        refusal = refusal or read
    # Whether a key has a value depends on the timestamp, because values expire. A blind request checks the expiry at
    # its commit timestamp, and other requests check the expiry at their snapshot.
    refusal = refusal or existence_refusal(engine, write.mutations, states, effective_ts if write.blind else start_ts)
    if refusal is None and 0 < write.commit_before <= effective_ts:
        refusal = ReadConflict(states[0].key, start_ts)
    if refusal is not None:
        may_pass = write.blind or (isinstance(refusal, ReadConflict) and bool(write.conditions or write.commit_before))
        if may_pass and states[0].outcome is None and not isinstance(refusal, KeyIsLocked):
            write_rollback_record(engine, states[0].encoded, start_ts)
        return refusal
    if effective_ts > highest_ts:
        return CommitTsTooLow(states[0].key, start_ts, commit_ts, effective_ts)
    return _commit(engine, changes, effective_ts, limits)


def _commit(
    engine: Engine, changes: Sequence[tuple[Mutation, KeyState]], commit_ts: Ts, limits: ApplyLimits
) -> OnePhaseReply | StepRefusal:
    """Evaluate the updates, and write all mutations unless an update fails."""
    updated: list[tuple[KeyState, bytes, int]] = []
    for mutation, state in changes:
        if mutation.op is _UPDATE:
            _, current, expire_ms = current_value(engine, state, commit_ts)
            value = apply_steps(state.key, current, decode_steps(mutation.value), limits.append_bytes_max)
            if not isinstance(value, bytes):
                write_rollback_record(engine, changes[0][1].encoded, state.start_ts)
                return value
            updated.append((state, value, expire_ms))
    for state, value, expire_ms in updated:
        write_commit(engine, state, WriteKind.PUT, value, commit_ts, expire_ms=expire_ms)
    for mutation, state in changes:
        if mutation.op is not _UPDATE:
            write_mutation(engine, mutation, state, commit_ts)
    return OnePhaseReply(commit_ts)


def refresh_in_entry(
    engine: Engine, request: ExtendedOnePhaseRequest, commit_ts: Ts, limits: ApplyLimits
) -> _Stale | None:
    """Why the reads of the request do not hold for the whole step of `commit_ts`. None if they hold."""
    if not request.reads:
        return None
    visited_max = limits.refresh_visited_max
    ts = end_of_step(commit_ts)
    outcome = refresh(engine, request.reads, request.start_ts, ts, versions_ts=LATEST, visited_max=visited_max)
    if not isinstance(outcome, RefreshReply):
        return outcome
    return None if outcome.done == len(request.reads) else LimitExceeded(REFRESH_LIMIT, visited_max, visited_max + 1)


def repeated_outcome(
    request: OnePhaseRequest, states: Sequence[KeyState], safe_point: Ts
) -> OnePhaseReply | WriteConflict | SnapshotTooOld | None:
    """The reply if a key has a commit with the request's start_ts. None if no key has such a commit.

    Clients choose the start_ts, so the commit may belong to another request, even of another user. The request is a
    repetition only if all keys that it writes have the same commit, or a lock that this commit decides.

    The caller must write nothing, not even a rollback record: replicas of version 0.3 write nothing for such a request,
    and differ only in their reply. The refusal is final nevertheless, because the commit refuses every duplicate.
    """
    committed = next((state for state in states if state.outcome), None)
    if committed is None:
        return None
    assert committed.outcome
    if all(
        state.outcome == committed.outcome or state.locked_by_self or mutation.op is MutationOp.CHECK_NOT_EXISTS
        for mutation, state in zip(request.mutations, states, strict=True)
    ):
        return OnePhaseReply(committed.outcome)
    if request.start_ts < safe_point:  # garbage collection may have removed the other records
        return SnapshotTooOld(request.start_ts, safe_point)
    return WriteConflict(committed.key, b"", request.start_ts, request.start_ts, committed.outcome)


def write_mutation(engine: Engine, mutation: Mutation, state: KeyState, commit_ts: Ts) -> None:
    """Commit one mutation that is not an update. REQUIRES: as for `write_commit`."""
    if mutation.op is MutationOp.CHECK_NOT_EXISTS:
        return
    kind = KIND_OF[mutation.op]
    if kind is WriteKind.PUT:
        write_commit(engine, state, kind, mutation.value, commit_ts, expire_ms=expiry_ms(commit_ts, mutation.ttl_ms))
    else:
        write_commit(engine, state, kind, None, commit_ts)


def ts_above_commits(states: Sequence[KeyState], commit_ts: Ts) -> Ts:
    """The lowest timestamp at or above `commit_ts` that is above every commit of the keys."""
    return Ts(max(commit_ts, max(state.newest_ts for state in states) + 1))


def write_commit(
    engine: Engine, state: KeyState, kind: WriteKind, value: bytes | None, commit_ts: Ts, *, expire_ms: int = 0
) -> None:
    """Write the newest commit record of the key, and the transaction record that a long value or a RAISED commit needs.

    REQUIRES: the state of the key has not changed since it was read, the key has no lock, and its newest commit is
    below `commit_ts`.
    """
    assert state.newest_ts < commit_ts
    start_ts = state.start_ts
    raised = state.newest_ts > start_ts
    long_value: bytes | None = None
    if kind is WriteKind.PUT:
        assert value is not None
        if len(value) > SHORT_VALUE_BYTES_MAX:
            long_value, value = value, None
        record = encode_put(start_ts, value, raised=raised, expire_ms=expire_ms)
    else:
        last_change = state.last_change if kind is WriteKind.LOCK else NO_TS
        record = encode_commit(CommitRecord(kind, start_ts, None, last_change, raised))
    engine.put(ColumnFamily.WRITE, state.encoded + encode_ts(commit_ts), record)
    if raised:
        txn_record = encode_raised_record(commit_ts, long_value)
        engine.put(ColumnFamily.DEFAULT, state.encoded + encode_ts(start_ts), txn_record)
    elif long_value is not None:
        engine.put(ColumnFamily.DEFAULT, state.encoded + encode_ts(start_ts), encode_value_record(long_value))


def _conflict(changes: Sequence[tuple[Mutation, KeyState]], *, passes_commits: bool) -> WriteConflict | None:
    """The first conflict. An update, or any mutation with `passes_commits`, conflicts only with its own rollback."""
    for mutation, state in changes:
        is_exempt = state.outcome is None and (passes_commits or mutation.op is _UPDATE)
        if not is_exempt and (conflict := state.conflict()) is not None:
            return conflict
    return None


def existence_refusal(
    engine: Engine, mutations: Sequence[Mutation], states: Sequence[KeyState], seen_ts: Ts
) -> AlreadyExists | None:
    """The first key that must have no value, but has one at `seen_ts`."""
    for mutation, state in zip(mutations, states, strict=True):
        if mutation.op in NEEDS_ABSENCE and state.has_value(engine, seen_ts):
            return AlreadyExists(state.key)
    return None


# ---- short puts -----------------------------------------------------------------------------------------------------


def are_short_puts(request: OnePhaseRequest) -> bool:
    """Whether the request consists of puts of short values that do not expire."""
    for mutation in request.mutations:
        if mutation.op is not _PUT or mutation.ttl_ms or len(mutation.value) > SHORT_VALUE_BYTES_MAX:
            return False
    return True


def commit_short_puts(engine: Engine, request: OnePhaseRequest, commit_ts: Ts) -> bool:
    """Commit the puts at `commit_ts`. Returns False if nothing was changed and the general path must check the keys.

    REQUIRES: are_short_puts(request), and the keys are distinct.
    """
    mutations, start_ts = request.mutations, request.start_ts
    keys = [encode_key(mutation.key) for mutation in mutations]
    newer = keys_with_newer_commits(engine, keys, start_ts, commit_ts if request.blind else start_ts)
    if newer is None:
        return False
    raised = set(newer)
    put, committed = engine.put, encode_ts(commit_ts)
    for key, mutation in zip(keys, mutations, strict=True):
        put(_WRITE, key + committed, encode_put(start_ts, mutation.value, raised=key in raised))
        if key in raised:
            put(ColumnFamily.DEFAULT, key + encode_ts(start_ts), encode_raised_record(commit_ts, None))
    return True
