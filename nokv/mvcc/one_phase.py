"""One-phase commit: a transaction inside one region checks and commits in one log entry, exactly once. Most
transactions write to one region only, and need neither locks nor a second round trip. All kinds of this request are
evaluated as a ConditionalWriteRequest.

- A repeated request finds the first outcome and writes nothing, whatever has happened to the keys since. A
  repeated request may also contain only some of the mutations, but no others (`_repeated`).
- Blind writes and updates do not conflict with newer commits of their keys. The whole transaction commits above these
  commits, up to `ts_limit`. An update is evaluated on the newest value.
- The request is refused if a key that the transaction has read has any version above start_ts, even a version above the
  commit timestamp. The result of this check thus does not depend on the commit timestamp, so a duplicate of the request
  is refused too.
- A refused request changes nothing, unless a duplicate could succeed later. A duplicate could succeed if the request is
  blind or has a condition or an update. So the final refusal of such a request leaves a rollback record.
- Three refusals are not final: KeyIsLocked; CommitTsTooLow, after which the request needs a new timestamp; and
  LimitExceeded for REFRESH_LIMIT, after which the client commits in two phases.
- Deletes and puts that do not expire take a shorter path if their keys have no conflicts, and many such keys take one
  pass (runs.py). Both write the same bytes as the general path. The shorter path saves a fifth of the time for each key
  (`nokv-node bench`).

nokv.workers.replica.proposals chooses commit_ts and ts_limit on the leader. The documentation of the package
`nokv.mvcc` explains why the region's leader may choose the commit timestamp.
"""

from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from msgspec.structs import astuple, replace

from nokv.mvcc.conditions import check_conditions
from nokv.mvcc.key_state import KeyState, committed_keys, current_value, locked_error, read_key_state
from nokv.mvcc.limits import APPLY_LIMITS, ApplyLimits
from nokv.mvcc.records import (
    NO_TS,
    SHORT_VALUE_BYTES_MAX,
    WriteKind,
    encode_put,
    encode_raised_record,
    encode_value_record,
    encode_without_value,
)
from nokv.mvcc.refresh import RefreshRefusal, refresh
from nokv.mvcc.runs import RUN_KEYS_MIN, Run, commit_run, free_run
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
from nokv.proto.fixed_texts import REFRESH_LIMIT
from nokv.proto.ids import LATEST, Ts, end_of_step
from nokv.proto.kv import (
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
_DEFAULT: Final = ColumnFamily.DEFAULT
_PUT: Final = WriteKind.PUT
_DELETE: Final = WriteKind.DELETE
_LOCK: Final = WriteKind.LOCK
_PUT_OP: Final = MutationOp.PUT
_DELETE_OP: Final = MutationOp.DELETE
_UPDATE: Final = MutationOp.UPDATE
_key: Final = attrgetter("key")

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
    the request has reads or conditions, all commit timestamps that the leader assigns later are at least
    `start_of_step(commit_ts)`.
    """
    assert commit_ts > request.start_ts
    start_ts = request.start_ts
    commit_ts = max(commit_ts, request.min_commit_ts)
    if are_plain(request.mutations) and start_ts >= safe_point and commit_short(engine, request, commit_ts, limits):
        return OnePhaseReply(commit_ts)

    write = request if isinstance(request, ConditionalWriteRequest) else ConditionalWriteRequest(*astuple(request))
    if isinstance(request, ConditionalWriteRequest) and (write.reads or write.conditions):
        # The reads and conditions are known to hold only up to the oracle's next timestamp after commit_ts
        # (proto.ids.TS_STEP). So the commit timestamp may be raised only as long as it stays below that timestamp.
        ts_limit = end_of_step(commit_ts)
    states = [read_key_state(engine, mutation.key, start_ts) for mutation in write.mutations]
    effective_ts = commit_ts
    locked = None
    for state in states:
        if state.outcome:
            return _repeated(write, states, state, safe_point)
        if state.lock is not None:
            locked = locked or locked_error(state.key, state.lock)
        if state.newest_ts >= effective_ts:
            effective_ts = Ts(state.newest_ts + 1)
    if start_ts < safe_point:
        # An earlier copy of this request may have committed, and garbage collection may have removed its record. So
        # check the safe point before the conflicts: a WriteConflict would wrongly tell the client that nothing was
        # written.
        return SnapshotTooOld(start_ts, safe_point)
    if locked is not None:
        return locked

    highest_ts = max(commit_ts, ts_limit)
    conflict = _conflict(write, states, passes_commits=write.blind and effective_ts <= highest_ts)
    checked = conflict or _check_dependencies(engine, write, states, commit_ts, effective_ts, limits)
    if not isinstance(checked, int):
        may_pass = write.blind or (isinstance(checked, ReadConflict) and bool(write.conditions or write.commit_before))
        if may_pass and states[0].outcome is None and not isinstance(checked, KeyIsLocked):
            write_rollback_record(engine, states[0].encoded, start_ts)
        return checked
    if checked > highest_ts:
        return CommitTsTooLow(states[0].key, start_ts, commit_ts, checked)
    return _commit(engine, write.mutations, states, checked, limits)


def _conflict(write: OnePhaseRequest, states: Sequence[KeyState], *, passes_commits: bool) -> WriteConflict | None:
    """The first write conflict, or None.

    Updates ignore newer commits, and with `passes_commits` all mutations do. Such a mutation conflicts only if its
    transaction was rolled back on the key.
    """
    for at, state in enumerate(states):
        is_exempt = state.outcome is None and (passes_commits or write.mutations[at].op is _UPDATE)
        if not is_exempt and (conflict := state.conflict()) is not None:
            return conflict
    return None


def _check_dependencies(
    engine: Engine,
    write: ConditionalWriteRequest,
    states: Sequence[KeyState],
    commit_ts: Ts,
    effective_ts: Ts,
    limits: ApplyLimits,
) -> Ts | OnePhaseRefusal:
    """Check the reads, the conditions, the keys that must have no value, and `commit_before`. Returns the first
    refusal, or `effective_ts` raised above the versions that satisfy the conditions. `commit_short` passes no
    `states`, because puts and deletes do not require their keys to be absent.
    """
    if write.reads and (stale := refresh_in_entry(engine, write, commit_ts, limits)) is not None:
        return stale
    if write.conditions:
        newest = check_conditions(engine, write.conditions, states, write.start_ts, commit_ts)
        if not isinstance(newest, int):
            return newest
        effective_ts = max(effective_ts, Ts(newest + 1))
    # Whether a key has a value depends on the timestamp, because values expire. A blind request checks the expiry at
    # its commit timestamp, and other requests check the expiry at their snapshot.
    seen_ts = effective_ts if write.blind else write.start_ts
    for at, state in enumerate(states):
        if write.mutations[at].op in NEEDS_ABSENCE and state.has_value(engine, seen_ts):
            return AlreadyExists(state.key)
    is_late = 0 < write.commit_before <= effective_ts
    return ReadConflict(write.mutations[0].key, write.start_ts) if is_late else effective_ts


def _commit(
    engine: Engine, mutations: Sequence[Mutation], states: Sequence[KeyState], commit_ts: Ts, limits: ApplyLimits
) -> OnePhaseReply | StepRefusal:
    """Evaluate the updates, and write all mutations unless an update fails."""
    versions: list[tuple[KeyState, WriteKind, bytes, int]] = []
    for at, mutation in enumerate(mutations):
        state = states[at]
        if mutation.op is _UPDATE:
            _, current, expire_ms = current_value(engine, state, commit_ts)
            updated = apply_steps(state.key, current, decode_steps(mutation.value), limits.append_bytes_max)
            if not isinstance(updated, bytes):
                write_rollback_record(engine, states[0].encoded, state.start_ts)
                return updated
            if current is None and mutation.ttl_ms:
                expire_ms = expiry_ms(commit_ts, mutation.ttl_ms)
            versions.append((state, _PUT, updated, expire_ms))
        elif (kind := KIND_OF.get(mutation.op)) is not None:
            expire_ms = expiry_ms(commit_ts, mutation.ttl_ms) if mutation.ttl_ms else 0
            versions.append((state, kind, mutation.value, expire_ms))
    for state, kind, value, expire_ms in versions:
        write_commit(engine, state, kind, value, commit_ts, expire_ms)
    return OnePhaseReply(commit_ts)


def refresh_in_entry(
    engine: Engine, request: ExtendedOnePhaseRequest, commit_ts: Ts, limits: ApplyLimits
) -> RefreshRefusal | LimitExceeded | None:
    """Check that the reads of the request stay valid up to `end_of_step(commit_ts)`. Returns a refusal or None."""
    visited_max = limits.refresh_visited_max
    ts = end_of_step(commit_ts)
    outcome = refresh(engine, request.reads, request.start_ts, ts, versions_ts=LATEST, visited_max=visited_max)
    if not isinstance(outcome, RefreshReply):
        return outcome
    return None if outcome.done == len(request.reads) else LimitExceeded(REFRESH_LIMIT, visited_max, visited_max + 1)


def _repeated(
    request: OnePhaseRequest, states: Sequence[KeyState], committed: KeyState, safe_point: Ts
) -> OnePhaseReply | WriteConflict | SnapshotTooOld:
    """The reply if the key `committed` has a commit with the request's start_ts.

    Clients choose the start_ts, so the commit may belong to another request, even of another user. The request is a
    repetition only if all keys that it writes have the same commit, or still have a lock of the same transaction.

    The caller must write nothing, not even a rollback record. Replicas of version 0.3 write nothing for such a request,
    and all replicas must store the same data. A refusal is still final, because every duplicate meets the same commit.
    """
    assert committed.outcome
    if all(
        state.outcome == committed.outcome or state.locked_by_self or mutation.op is MutationOp.CHECK_NOT_EXISTS
        for mutation, state in zip(request.mutations, states, strict=True)
    ):
        return OnePhaseReply(committed.outcome)
    if request.start_ts < safe_point:  # garbage collection may have removed the other records
        return SnapshotTooOld(request.start_ts, safe_point)
    return WriteConflict(committed.key, b"", request.start_ts, request.start_ts, committed.outcome)


def write_commit(
    engine: Engine, state: KeyState, kind: WriteKind, value: bytes | None, commit_ts: Ts, expire_ms: int = 0
) -> None:
    """Write the newest commit record of the key, and the transaction record that a long value or a RAISED commit needs.

    REQUIRES: the state of the key has not changed since it was read, the key has no lock, and its newest commit is
    below `commit_ts`. Only a PUT uses `value` and `expire_ms`.
    """
    assert state.newest_ts < commit_ts
    start_ts = state.start_ts
    raised = state.newest_ts > start_ts
    long_value: bytes | None = None
    if kind is _PUT:
        assert value is not None
        if len(value) > SHORT_VALUE_BYTES_MAX:
            long_value = value
            value = None
        record = encode_put(start_ts, value, raised=raised, expire_ms=expire_ms)
    else:
        last_change = state.last_change if kind is _LOCK else NO_TS
        record = encode_without_value(kind, start_ts, last_change, raised=raised)
    engine.put(_WRITE, state.encoded + encode_ts(commit_ts), record)
    if raised:
        txn_record = encode_raised_record(commit_ts, long_value)
        engine.put(_DEFAULT, state.encoded + encode_ts(start_ts), txn_record)
    elif long_value is not None:
        engine.put(_DEFAULT, state.encoded + encode_ts(start_ts), encode_value_record(long_value))


# ---- plain puts and deletes -----------------------------------------------------------------------------------------


def are_plain(mutations: Sequence[Mutation]) -> bool:
    """Whether all mutations are deletes, or puts of values that do not expire."""
    for mutation in mutations:  # a generator would be slower for the usual single mutation
        if (mutation.op is not _PUT_OP and mutation.op is not _DELETE_OP) or mutation.ttl_ms:
            return False
    return True


def commit_short(engine: Engine, request: OnePhaseRequest, commit_ts: Ts, limits: ApplyLimits) -> bool:
    """Commit at `commit_ts`. Returns False if nothing was changed and the general path must check the keys.

    REQUIRES: the mutations `are_plain`, and the keys are distinct.
    """
    start_ts = request.start_ts
    is_run = len(request.mutations) >= RUN_KEYS_MIN
    mutations = sorted(request.mutations, key=_key) if is_run else request.mutations
    keys = [encode_key(mutation.key) for mutation in mutations]
    below_ts = commit_ts if request.blind else start_ts
    run: Run | None = None
    newer: dict[bytes, bool] | None
    if is_run:
        run, newer = free_run(engine, keys, start_ts, below_ts) or (None, None)
    else:
        newer = committed_keys(engine, keys, start_ts, below_ts)
    if newer is None:
        return False

    if type(request) is not OnePhaseRequest:
        write = request if isinstance(request, ConditionalWriteRequest) else ConditionalWriteRequest(*astuple(request))
        if write.conditions:  # a key without a commit or a lock need not be read again
            new = {mutations[at].key for at, key in enumerate(keys) if key not in newer}
            left = [one for one in write.conditions if not (one.value is None and one.end is None and one.key in new)]
            write = replace(write, conditions=tuple(left))
        if _check_dependencies(engine, write, (), commit_ts, commit_ts, limits) != commit_ts:
            return False

    if run is not None and True not in newer.values():
        _write_run(engine, run, mutations, start_ts, commit_ts)
        return True

    committed = encode_ts(commit_ts)
    for at, key in enumerate(keys):
        raised = newer.get(key, False)
        value = mutations[at].value
        long_value: bytes | None = None
        if mutations[at].op is not _PUT_OP:
            record = encode_without_value(_DELETE, start_ts, NO_TS, raised=raised)
        elif len(value) <= SHORT_VALUE_BYTES_MAX:
            record = encode_put(start_ts, value, raised=raised)
        else:
            record = encode_put(start_ts, None, raised=raised)
            long_value = value
        engine.put(_WRITE, key + committed, record)
        if raised:
            engine.put(_DEFAULT, key + encode_ts(start_ts), encode_raised_record(commit_ts, long_value))
        elif long_value is not None:
            engine.put(_DEFAULT, key + encode_ts(start_ts), encode_value_record(long_value))
    return True


def _write_run(engine: Engine, run: Run, mutations: Sequence[Mutation], start_ts: Ts, commit_ts: Ts) -> None:
    """Write the mutations of a run's keys. REQUIRES: no key has a commit above `start_ts`."""
    short_put = encode_put(start_ts, b"")
    long_put = encode_put(start_ts, None)
    deletion = encode_without_value(_DELETE, start_ts, NO_TS, raised=False)
    started = encode_ts(start_ts)
    records: list[bytes] = []
    value_keys: list[bytes] = []
    value_records: list[bytes] = []
    for key, mutation in zip(run.keys, mutations, strict=True):
        if mutation.op is not _PUT_OP:
            records.append(deletion)
        elif len(mutation.value) <= SHORT_VALUE_BYTES_MAX:
            records.append(short_put + mutation.value)
        else:
            records.append(long_put)
            value_keys.append(key + started)
            value_records.append(encode_value_record(mutation.value))

    commit_run(engine, run, commit_ts, records)
    if value_keys:
        engine.put_run(_DEFAULT, value_keys, value_records)
