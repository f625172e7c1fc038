"""Planted bugs of transactions and their timestamps."""

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from nokv.client._async.transactions.commits import Commits
from nokv.client._async.transactions.locking_commit import LockingCommit
from nokv.client._async.transactions.locks import LockResolver
from nokv.client._async.transactions.reservations import Reservations
from nokv.client._async.transactions.txn_view import TxnView
from nokv.client.batching.write_ids import WriteIds
from nokv.client.calls.call_context import CallContext
from nokv.client.transactions.write import Write
from nokv.commits.attempt import CommitAttempt
from nokv.commits.machine import CommitMachine
from nokv.control.replicated.state import ControlState
from nokv.mvcc import evaluate, key_state, one_phase, reader
from nokv.mvcc.key_state import ROLLED_BACK, outcome_of
from nokv.mvcc.two_phase import rollback
from nokv.proto import kv
from nokv.proto.control import PeerTsoGrant
from nokv.proto.frame import Frame
from nokv.proto.ids import Ts
from nokv.router.timestamps import TimestampCombiner
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily, Engine
from nokv.workers.base.effects import Effects
from nokv.workers.gc.lock_cleanup import LockCleanup
from nokv.workers.replica.proposals import Proposals
from nokv.workers.timestamps.write_timestamps import WriteTimestamps
from tests.sim.mutants.kinds import Patches, mutant


@mutant(faults="process,net", workload="bank", seconds=8)
def rollback_over_a_commit() -> Patches:
    """A rollback also removes the data of a committed transaction."""
    undo = rollback.rollback

    def patched(engine: Engine, request: kv.BatchRollbackRequest) -> Any:
        for key in request.keys:
            _forget(engine, key, request.start_ts)
        return undo(engine, request)

    return [
        patch.object(evaluate, "rollback", patched),
        patch.object(evaluate, "check_txn_status", _rolls_back(vars(evaluate)["check_txn_status"])),
    ]


def _rolls_back(check: Callable[..., Any]) -> Callable[..., Any]:
    def status(engine: Engine, request: kv.CheckTxnStatusRequest, **given: Any) -> Any:
        _forget(engine, request.primary, request.lock_ts)
        return check(engine, request, **given)

    return status


def _forget(engine: Engine, key: bytes, start_ts: Ts) -> None:
    encoded = keys.encode_key(key)
    outcome = outcome_of(engine, encoded, start_ts)
    if outcome is not None and outcome != ROLLED_BACK:
        engine.delete(ColumnFamily.WRITE, encoded + keys.encode_ts(outcome))


@mutant(faults="net", workload="bank", seconds=5)
def commit_below_an_answered_read() -> Patches:
    """A one-phase write may commit below the timestamp of a snapshot that a client has already read."""
    return [
        patch.object(Proposals, "note_read", lambda self, ts: None),
        patch.object(Proposals, "set_timestamp_floor", lambda self, ts: setattr(self, "has_timestamp_floor", True)),
    ]


@mutant(faults="net,process", workload="bank", seconds=8)
def locks_not_seen_by_readers() -> Patches:
    """Snapshot reads ignore locks whose transactions may have committed below them."""

    def patched(lock: Any, key: bytes, ts: Ts) -> bool:
        return False

    return [patch.object(reader, "blocks", patched), patch("nokv.mvcc.scan.blocks", patched)]


@mutant(faults="net", workload="counter", seconds=5)
def retry_not_recognised() -> Patches:
    """A repeated write does not find the commit record of its first attempt."""

    def patched(*_given: Any) -> None:
        return None

    return [
        patch.object(key_state, "outcome_of", patched),
        patch.object(one_phase, "commit_short", lambda *_given: False),
    ]


@mutant(faults="", workload="order", seconds=4)
def timestamp_requested_before_the_write() -> Patches:
    """A leader fetches its timestamps in advance: writes get the grant for the request before theirs."""
    receive = WriteTimestamps.receive
    previous: dict[WriteTimestamps, PeerTsoGrant] = {}

    def patched(self: WriteTimestamps, grant: PeerTsoGrant, effects: Effects, now_ms: int) -> None:
        early, previous[self] = previous.get(self, grant), grant
        receive(self, replace(early, version=grant.version), effects, now_ms)

    return [patch.object(WriteTimestamps, "receive", patched)]


@mutant(faults="", workload="counter", seconds=3)
def identity_used_twice() -> Patches:
    """A client gives each prefetched start timestamp to two writes."""
    take = WriteIds.take
    spare: dict[WriteIds, Ts] = {}

    def patched(self: WriteIds) -> Ts:
        return spare.pop(self) if self in spare else spare.setdefault(self, take(self))

    return [patch.object(WriteIds, "take", patched)]


@mutant(faults="process,jump", workload="registers", seconds=10)
def oracle_window_not_persisted() -> Patches:
    """A new leader of group 0 does not know which timestamps earlier leaders have issued."""

    def patched(self: ControlState, command: Any) -> None:
        return None

    return [patch.object(ControlState, "_apply_tso_ahead", patched)]


@mutant(faults="", workload="lists", seconds=4)
def late_request_joins_a_combined_request() -> Patches:
    """A router asks for spare timestamps, and gives them to the requests that it reads until the end of the pass in
    which the reply arrives."""
    take, answered, spare = TimestampCombiner.take, TimestampCombiner.answered, 8
    replies: dict[TimestampCombiner, list[Frame]] = {}

    def postponed(self: TimestampCombiner, frame: Frame) -> None:
        replies.setdefault(self, []).append(frame)

    def joining(self: TimestampCombiner, now_ms: int) -> list[bytes]:
        for frame in replies.pop(self, ()):
            if frame.request_id in self._sent and self._unsent:
                self._sent[frame.request_id].members += self._unsent.pop().members
            answered(self, frame)
        for combined in self._unsent:
            combined.count += spare
        return take(self, now_ms)

    return [patch.object(TimestampCombiner, "answered", postponed), patch.object(TimestampCombiner, "take", joining)]


@mutant(faults="kill-client", workload="bank", seconds=5)
def locks_of_the_dead_stay() -> Patches:
    """Leaders do not look for expired locks, so locks that no reader finds are never resolved."""
    return [patch.object(LockCleanup, "scan_expired", lambda *_given: None)]


@mutant(faults="", workload="registers", seconds=9)
def old_snapshots_are_not_refused() -> Patches:
    """A read below the safe point is not refused, although garbage collection has removed some of its versions."""
    read = vars(evaluate)["evaluate_read"]

    def patched(*given: Any, safe_point: Ts, **named: Any) -> Any:
        return read(*given, **named)

    return [patch("nokv.workers.state.state_machine.evaluate_read", patched)]


@mutant(faults="", workload="lists", seconds=9)
def commit_timestamp_before_the_prewrites() -> Patches:
    """A client requests its commit timestamp before it has locked all of its keys. Readers above such an early commit
    timestamp may already have read the keys without seeing locks."""
    decide, set_timestamp = LockingCommit._decide, CommitMachine.set_timestamp
    early: dict[Ts, Ts] = {}

    async def hasty(self: LockingCommit) -> None:
        early[self._attempt.snapshot_ts] = await self._parts.oracle.get_timestamp(self._ctx)
        await decide(self)

    def taken(self: CommitMachine, ts: Ts) -> None:
        set_timestamp(self, early.pop(self.attempt.snapshot_ts, ts))

    return [patch.object(LockingCommit, "_decide", hasty), patch.object(CommitMachine, "set_timestamp", taken)]


@mutant(faults="", workload="strict-lists,bank", short=True)
def decision_below_a_fence() -> Patches:
    """The last region chooses a commit timestamp below the timestamps of reads in the other regions."""
    last_request, send, read = CommitMachine.last_request, Commits._send, TxnView.read

    def patched(self: CommitMachine, _groups: object) -> CommitAttempt:
        return replace(last_request(self, ()), min_commit_ts=0)

    async def slow(self: Commits, ctx: CallContext, write: Write, attempt: CommitAttempt, *given: Any) -> None:
        """A delay after the client's timestamp is no bug, but lets other reads come between."""
        if write.snapshot_ts:
            attempt = replace(attempt, stamp_ts=await self._parts.oracle.get_timestamp(ctx))
            await self._sender.net.sleep(0.02)
        await send(self, ctx, write, attempt, *given)

    async def slow_read(self: TxnView, *given: Any) -> Any:
        """Nor is a pause between two reads, which lets a commit come between."""
        found = await read(self, *given)
        await self._net.sleep(0.03)
        return found

    delays = patch.object(Commits, "_send", slow), patch.object(TxnView, "read", slow_read)
    return [patch.object(CommitMachine, "last_request", patched), *delays]


@mutant(faults="", workload="contention", seconds=3)
def conflicting_commits_do_not_queue() -> Patches:
    """After a conflict, a transaction sleeps and begins again without its age, and a commit holds its locks while it
    sleeps for the lock of an older transaction."""

    async def no_wait(*_arguments: Any) -> None:
        return None

    return [
        patch.object(Reservations, "can_queue", lambda _self, _allowed_s: False),
        patch.object(Reservations, "_wait", no_wait),
        patch.object(LockResolver, "_await_unlock", no_wait),
    ]
