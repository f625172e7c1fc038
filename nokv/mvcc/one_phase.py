"""One-phase commit: a transaction inside one region checks and commits in one log entry, exactly once. Most
transactions write to one region only, and need neither locks nor a second round trip.

- A repeated request finds the first outcome and writes nothing, whatever has happened to the keys since. A
  repeated request may also contain only some of the mutations, but no others (`repeated_outcome`).
- A refused request changes nothing, with one exception: a *blind* request that is refused for good leaves a
  rollback record, because the conflict alone would not refuse a repeated request.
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

from nokv.mvcc.key_state import KeyState, keys_with_newer_commits, locked_error, read_key_state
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
from nokv.mvcc.two_phase.commit import expiry_ms
from nokv.mvcc.two_phase.prewrite import KIND_OF, NEEDS_ABSENCE
from nokv.mvcc.two_phase.rollback import write_rollback_record
from nokv.proto.errors import AlreadyExists, KeyIsLocked, SnapshotTooOld, WriteConflict
from nokv.proto.ids import Ts
from nokv.proto.kv import Mutation, MutationOp, OnePhaseReply, OnePhaseRequest
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.keys import encode_key, encode_ts

_WRITE: Final = ColumnFamily.WRITE
_PUT: Final = MutationOp.PUT
OnePhaseRefusal = KeyIsLocked | WriteConflict | AlreadyExists | SnapshotTooOld


def one_phase(
    engine: Engine, request: OnePhaseRequest, *, commit_ts: Ts, ts_limit: Ts, safe_point: Ts = NO_TS
) -> OnePhaseReply | OnePhaseRefusal:
    """Commit the mutations at `commit_ts`. A blind request is committed just above the versions that it replaces, up to
    `ts_limit`.

    After KeyIsLocked the same request may succeed later, when the lock is gone. If the lock belongs to the transaction
    itself, the transaction must end in two phases, because keys in other regions may depend on this lock. A caller that
    gives up after KeyIsLocked rolls the keys back first.

    REQUIRES: validate(request) found nothing; commit_ts > start_ts and > every timestamp this region has read at.
    """
    assert commit_ts > request.start_ts
    commit_ts = max(commit_ts, request.min_commit_ts)
    if are_short_puts(request) and request.start_ts >= safe_point and commit_short_puts(engine, request, commit_ts):
        return OnePhaseReply(commit_ts)
    states = [read_key_state(engine, mutation.key, request.start_ts) for mutation in request.mutations]
    if (repeated := repeated_outcome(request, states, safe_point)) is not None:
        return repeated
    if request.start_ts < safe_point:
        # This check comes before the check for conflicts. WriteConflict tells the client that nothing was written. But
        # the transaction may have committed, and garbage collection may have removed its record.
        return SnapshotTooOld(request.start_ts, safe_point)
    for state in states:
        if state.lock is not None:
            return locked_error(state.key, state.lock)
    effective_ts = commit_ts
    if request.blind:
        effective_ts = ts_above_commits(states, commit_ts)
    too_high = effective_ts > max(commit_ts, ts_limit)
    # Whether a key has a value depends on the timestamp, because values expire. A blind request checks the expiry at
    # its commit timestamp, and other requests check the expiry at their snapshot.
    seen_ts = effective_ts if request.blind else request.start_ts
    conflict = _conflict(states, request.blind, too_high)
    refusal = conflict or existence_refusal(engine, request.mutations, states, seen_ts)
    if refusal is not None:
        if request.blind and states[0].outcome is None:
            write_rollback_record(engine, states[0].encoded, request.start_ts)
        return refusal
    for mutation, state in zip(request.mutations, states, strict=True):
        write_mutation(engine, mutation, state, effective_ts)
    return OnePhaseReply(effective_ts)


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


def _conflict(states: Sequence[KeyState], blind: bool, too_high: bool) -> WriteConflict | None:
    """The first conflict. For a blind request, a newer commit is a conflict only if committing above it would exceed
    `ts_limit`."""
    for state in states:
        conflict = state.conflict()
        if conflict is not None and (not blind or too_high or state.outcome is not None):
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
