"""Planted bugs of serializable transactions and atomic operations. Only the checkers of the history may find them: a
bug of the refresh must close a cycle, or change the end of a transaction with an outdated read."""

from collections.abc import Sequence
from typing import Any, Final
from unittest.mock import patch

from nokv.client._async.transactions.locking_commit import LockingCommit
from nokv.client._async.transactions.txn_view import TxnView
from nokv.client.key_range import KeyRange, successor
from nokv.client.lookup import Found, Query
from nokv.client.transactions.read_set import ReadSet, ScannedRange
from nokv.commits.machine import KeyGroup
from nokv.commits.refresh_progress import RefreshProgress
from nokv.commits.requests import RegionRequest
from nokv.mvcc import one_phase, refresh
from nokv.mvcc.key_state import KeyState, read_key_state
from nokv.mvcc.two_phase import prewrite_updates
from nokv.proto import updates
from nokv.proto.errors import LimitExceeded, ReadConflict
from nokv.proto.frame import Kind
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import RefreshReply, Span
from nokv.workers.replica import proposals
from nokv.workers.replica.proposals import Proposals
from nokv.workers.replica.reads import PendingRead
from nokv.workers.replica.replica import Replica
from tests.sim.mutants.kinds import CYCLE, Patches, mutant, unstamped

REPEATED: Final = "duplicate element|internal|G1a"
"""Matches the anomalies of a transaction that has taken effect twice, or once although it has failed."""


@mutant(faults="", workload="serial-ranges", anomaly=CYCLE, seconds=4)
def phantom_at_a_region_boundary() -> Patches:
    """The refresh of a range ends at the boundary of its first region."""
    confirm = RefreshProgress.confirm

    def patched(self: RefreshProgress, asked: Sequence[Span], reply: RefreshReply) -> None:
        self._ends.update(asked)
        confirm(self, asked, reply)

    return [patch.object(RefreshProgress, "confirm", patched)]


@mutant(faults="", workload="serial-lists", anomaly=CYCLE, seconds=4)
def refresh_before_the_commit_timestamp() -> Patches:
    """A commit in two phases refreshes its reads at a timestamp from before its prewrites."""
    decide, refreshes = LockingCommit._decide, RefreshProgress.requests
    early: dict[Ts, Ts] = {}

    async def hasty(self: LockingCommit) -> None:
        early[self._attempt.snapshot_ts] = await self._parts.oracle.get_timestamp(self._ctx)
        await decide(self)

    def patched(self: RefreshProgress, groups: Sequence[KeyGroup], start_ts: Ts, _ts: Ts) -> list[RegionRequest]:
        return refreshes(self, groups, start_ts, early[start_ts])

    return [
        patch.object(LockingCommit, "_decide", hasty),
        patch.object(RefreshProgress, "requests", patched),
        patch("nokv.proto.coordination.KEYS_MAX", 0),  # clients drive all commits, because the bug is in their code
    ]


@mutant(faults="", workload="serial-ranges", anomaly=CYCLE, seconds=3)
def expiry_is_no_change() -> Patches:
    """A refresh accepts a value that has expired since the transaction has read it."""
    change = refresh._Check._change

    def patched(*given: Any) -> ReadConflict | None:
        conflict = change(*given)
        return conflict if conflict is not None and conflict.conflict_commit_ts else None

    return [patch.object(refresh._Check, "_change", patched)]


@mutant(faults="", workload="serial-lists", anomaly=CYCLE, seconds=4)
def refresh_ignores_locks() -> Patches:
    """A refresh passes the lock of a transaction that may commit below it."""
    return [patch.object(refresh, "blocks", lambda *_given: False)]


@mutant(faults="", workload="races", anomaly=CYCLE, seconds=3)
def refresh_is_not_a_read() -> Patches:
    """A leader does not remember the timestamp of a refresh, so a later write may commit below it."""
    offer = Replica.offer_read

    def patched(self: Replica, read: PendingRead, ts: Ts = LATEST) -> Any:
        if read.kind != Kind.KV_REFRESH:
            return offer(self, read, ts)
        with patch.object(Proposals, "note_read", lambda *_given: None):
            return offer(self, read, ts)

    return [patch.object(Replica, "offer_read", patched), *unstamped()]


@mutant(faults="", workload="races", anomaly=CYCLE, seconds=4)
def write_below_a_refreshing_commit() -> Patches:
    """An update raises a one-phase commit to a later step, and a key that it has read is then written below it."""
    return [patch.object(proposals, "_refreshes", lambda _write: False), *unstamped()]


@mutant(faults="", workload="serial-lists", anomaly=CYCLE, seconds=4)
def absent_key_is_not_remembered() -> Patches:
    """A read that finds no value does not add its key to the read set."""
    read = TxnView.read

    async def patched(self: TxnView, name: str, query: Query, reads: ReadSet | None) -> Found:
        found = await read(self, name, query, reads if query.limit else None)
        for key in found.present(found.values):
            if reads is not None:
                reads.add_key(key, found.expiries.get(key, 0))
        return found

    return [patch.object(TxnView, "read", patched)]


@mutant(faults="", workload="serial-ranges", anomaly=CYCLE, seconds=3)
def stopped_scan_forgets_its_last_key() -> Patches:
    """The range of a scan that has stopped early ends before the last key that it has returned."""
    read = ScannedRange.read

    def patched(self: ScannedRange) -> KeyRange | None:
        whole, last = read(self), self.reached
        if whole is None or not last:
            return whole
        rest = KeyRange(successor(last), whole.end) if self._reverse else KeyRange(whole.start, last)
        return None if rest.is_empty else rest

    return [patch.object(ScannedRange, "read", patched)]


@mutant(faults="transfer-cut,leader-cut,kill-child", workload="serial-lists", anomaly=REPEATED, seconds=6)
def update_is_applied_twice() -> Patches:
    """A repeated one-phase commit of updates does not find the outcome of its first attempt."""

    def patched(*given: Any) -> KeyState:
        state = read_key_state(*given)
        state.outcome = None
        return state

    return [patch.object(one_phase, "read_key_state", patched)]


@mutant(faults="", workload="serial-lists", anomaly="bound passed", seconds=3)
def locked_update_ignores_its_bounds() -> Patches:
    """The prewrite of an addition does not check its bounds."""

    def patched(value: bytes) -> list[updates.Step]:
        return [updates.Add(one.n) if isinstance(one, updates.Add) else one for one in updates.decode_steps(value)]

    return [patch.object(prewrite_updates, "decode_steps", patched)]


@mutant(faults="", workload="serial-lists", anomaly="commit after an outdated read", seconds=3)
def read_misses_an_expiry() -> Patches:
    """A read adds its keys to the read set, but not that their values expire."""
    add_key = ReadSet.add_key
    return [patch.object(ReadSet, "add_key", lambda self, key, _expire_ms: add_key(self, key, 0))]


@mutant(faults="", workload="serial-lists", anomaly="BoundsError after an outdated read", seconds=3)
def bounds_before_the_refresh() -> Patches:
    """A commit in two phases reports a failed update without a refresh of its reads."""
    return [patch("nokv.commits.machine.is_failed_update", lambda _detail: False)]


@mutant(faults="", workload="serial-lists", anomaly="commit after an outdated read", seconds=3)
def refresh_ends_at_its_limit() -> Patches:
    """A one-phase commit accepts the reads that it has not checked because of the limit of a log entry."""
    refresh_in_entry = one_phase.refresh_in_entry

    def patched(*given: Any) -> Any:
        refusal = refresh_in_entry(*given)
        return None if isinstance(refusal, LimitExceeded) else refusal

    return [patch.object(one_phase, "refresh_in_entry", patched)]
