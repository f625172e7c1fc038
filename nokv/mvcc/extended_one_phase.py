"""One-phase commit of a transaction with updates or with reads to refresh. One log entry checks the reads, evaluates
the updates and commits, so such a transaction needs no more round trips than any other.

- An update does not conflict with newer commits of its key. It is evaluated on the newest value, and the whole
  transaction commits above that value, up to `ts_limit`.
- Every version above start_ts refuses the reads, even if it is above the commit timestamp. So the refusal is final.
- An update that fails leaves a rollback record, because a duplicate could succeed on a later value.
- Three refusals are not final: KeyIsLocked; CommitTsTooLow, after which the client sends a new `min_commit_ts`; and
  LimitExceeded for REFRESH_LIMIT, after which the client commits in two phases.

All other rules are those of one_phase.py.
"""

from nokv.mvcc.atomic import current_value
from nokv.mvcc.key_state import KeyState, locked_error, read_key_state
from nokv.mvcc.limits import ApplyLimits
from nokv.mvcc.one_phase import (
    OnePhaseRefusal,
    are_short_puts,
    commit_short_puts,
    existence_refusal,
    repeated_outcome,
    ts_above_commits,
    write_commit,
    write_mutation,
)
from nokv.mvcc.records import NO_TS, WriteKind
from nokv.mvcc.refresh import RefreshRefusal, refresh
from nokv.mvcc.two_phase.rollback import write_rollback_record
from nokv.proto.errors import CommitTsTooLow, LimitExceeded, ReadConflict, SnapshotTooOld, WriteConflict
from nokv.proto.ids import LATEST, Ts, end_of_step
from nokv.proto.kv import REFRESH_LIMIT, ExtendedOnePhaseRequest, Mutation, MutationOp, OnePhaseReply, RefreshReply
from nokv.proto.updates import StepRefusal, apply_steps, decode_steps
from nokv.storage.engine import Engine


def extended_one_phase(
    engine: Engine,
    request: ExtendedOnePhaseRequest,
    *,
    commit_ts: Ts,
    ts_limit: Ts,
    limits: ApplyLimits,
    safe_point: Ts = NO_TS,
) -> OnePhaseReply | OnePhaseRefusal | ReadConflict | StepRefusal | CommitTsTooLow:
    """Commit the mutations at `commit_ts`, or just above the versions that the updates replace.

    REQUIRES: as for one_phase. If the request has reads, `ts_limit` is the end of the step of `commit_ts`, and the
    leader assigns no timestamp of an earlier step afterwards.
    """
    assert commit_ts > request.start_ts
    start_ts, commit_ts = request.start_ts, max(commit_ts, request.min_commit_ts)
    stale = refresh_in_entry(engine, request, commit_ts, limits)
    is_simple = stale is None and start_ts >= safe_point and are_short_puts(request)
    if is_simple and commit_short_puts(engine, request, commit_ts):
        return OnePhaseReply(commit_ts)
    states = [read_key_state(engine, mutation.key, start_ts) for mutation in request.mutations]
    if (repeated := repeated_outcome(request, states, safe_point)) is not None:
        return repeated
    if start_ts < safe_point:
        return SnapshotTooOld(start_ts, safe_point)
    for state in states:
        if state.lock is not None:
            return locked_error(state.key, state.lock)
    changes = list(zip(request.mutations, states, strict=True))
    refusal = _conflict(changes) or stale or existence_refusal(engine, request.mutations, states, start_ts)
    if refusal is not None:
        return refusal
    effective_ts = ts_above_commits(states, commit_ts)
    if effective_ts > max(commit_ts, ts_limit):
        return CommitTsTooLow(states[0].key, start_ts, commit_ts, effective_ts)
    updated: list[tuple[KeyState, bytes, int]] = []
    for mutation, state in changes:
        if mutation.op is MutationOp.UPDATE:
            _, current, expire_ms = current_value(engine, state, effective_ts)
            value = apply_steps(state.key, current, decode_steps(mutation.value), limits.append_bytes_max)
            if not isinstance(value, bytes):
                write_rollback_record(engine, states[0].encoded, start_ts)
                return value
            updated.append((state, value, expire_ms))
    for state, value, expire_ms in updated:
        write_commit(engine, state, WriteKind.PUT, value, effective_ts, expire_ms=expire_ms)
    for mutation, state in changes:
        if mutation.op is not MutationOp.UPDATE:
            write_mutation(engine, mutation, state, effective_ts)
    return OnePhaseReply(effective_ts)


def refresh_in_entry(
    engine: Engine, request: ExtendedOnePhaseRequest, commit_ts: Ts, limits: ApplyLimits
) -> RefreshRefusal | LimitExceeded | None:
    """Why the reads of the request do not hold for the whole step of `commit_ts`. None if they hold."""
    if not request.reads:
        return None
    visited_max = limits.refresh_visited_max
    ts = end_of_step(commit_ts)
    outcome = refresh(engine, request.reads, request.start_ts, ts, versions_ts=LATEST, visited_max=visited_max)
    if not isinstance(outcome, RefreshReply):
        return outcome
    return None if outcome.done == len(request.reads) else LimitExceeded(REFRESH_LIMIT, visited_max, visited_max + 1)


def _conflict(changes: list[tuple[Mutation, KeyState]]) -> WriteConflict | None:
    """The first conflict. An update is refused only if the transaction was rolled back on its key."""
    for mutation, state in changes:
        if (mutation.op is not MutationOp.UPDATE or state.outcome is not None) and (conflict := state.conflict()):
            return conflict
    return None
