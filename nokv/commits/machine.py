"""The general commit protocol as a state machine: which requests to send next, and what each answer means. It has no
socket and no clock, so tests can try every lost message, refusal and region split at every step. A client drives it
(`LockingCommit`), or the leader of the primary's region (nokv.workers.transactions.coordinator).

The protocol has two forms:

- **One phase in the last region.** The keys outside the primary's region are locked. Then the primary's region checks,
  writes and commits its keys in one request (the last agent of Gray's two-phase commit). This form needs all atomic
  updates and reads to lie in that region.
- **Two phases**, as in Percolator: lock all keys, take a timestamp, refresh the reads, and commit the primary. A commit
  in the first form changes to two phases if it meets a lock or takes long, because only a locked primary can have
  heartbeats.

A large write is locked, and later finished, one *window* of keys at a time. This bounds the requests in flight and the
work of each step.

Invariants:

1. The commit timestamp is taken after the last prewrite was answered. It is not below the `min_commit_ts` of any
   prewrite, which is above all reads that the region served before the lock.
2. Secondaries are committed only after the primary, by the leaders or else by this machine.
3. A rollback starts with the primary. It is never sent while an answer to a commit of the primary is missing.
4. Updates are locked before the other keys, one request at a time in key order (precedence.py).
5. The reads are refreshed at the commit timestamp, and again whenever that timestamp changes.
6. The error of a failed update, such as BoundsError, is reported only if a refresh shows that the reads and the other
   keys are unchanged. If they have changed, the update's arguments may come from outdated values, so the commit reports
   a conflict instead. A commit in one phase follows the same rule.
"""

from collections import deque
from collections.abc import Sequence
from enum import StrEnum
from typing import Final, Protocol

from nokv.commits.attempt import CommitAttempt
from nokv.commits.content import BATCH_BYTES_MAX, BATCH_KEYS_MAX, WINDOW_BATCHES, chunks_of
from nokv.commits.refresh_progress import RefreshProgress
from nokv.commits.requests import RegionRequest, is_failed_update, is_temporary
from nokv.proto import errors, kv
from nokv.proto.control import RegionRoute
from nokv.proto.errors import ErrorDetail
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import CommitRequest, ResolveLockRequest, TxnOutcome
from nokv.proto.region import Region
from nokv.proto.waiting.reservations import reserved_key

LOCK_TTL_MS: Final = 3000
"""Lifetime of a lock after the last heartbeat. Readers may have to wait this long for a client that died."""
LOCK_TTL_MS_MAX: Final = 20_000
"""Lifetime for the largest transactions, whose prewrites take longer."""
LARGE_TXN_BYTES: Final = 1 << 20
"""Above this size the lifetime grows with the square root of the size, as in TiKV."""
SIZED_KEYS_MAX: Final = 16_384
"""Only the bytes of this many keys count for the lifetime, because heartbeats renew the lock between the windows."""
HEARTBEAT_MS: Final = LOCK_TTL_MS // 3
"""Heartbeat interval: two heartbeats may be lost."""


class Phase(StrEnum):
    """The state of a commit."""

    PREWRITE_OTHERS = "lock the keys outside the primary's region"
    ONE_PHASE = "the driver commits the other keys in one request"
    PREWRITE = "lock all keys"
    TIMESTAMP = "the driver takes the commit timestamp"
    REFRESH = "confirm that the reads are the same at the commit timestamp"
    COMMIT = "commit the primary, which commits the transaction"
    COMMIT_SENT = "wait for the answer to this commit"
    IN_DOUBT = "repeat this commit, because an answer is missing"
    COMMIT_SECONDARIES = "commit the other keys"
    ROLLBACK_PRIMARY = "roll back the primary, which rolls back the transaction"
    ROLLBACK_SECONDARIES = "roll back the other keys"
    DONE = "nothing is left to send"
    UNKNOWN = "the transaction may be committed, and other clients resolve its locks"


class Trigger(StrEnum):
    """What may end a phase."""

    FINISHED = "the work of the phase is complete"
    DELAYED = "the commit has met a lock or takes long"
    SENT = "the requests are leaving"
    REFUSED = "a request has had no effect, and may succeed later"
    LOST = "a request has no answer"
    OUTDATED = "the commit needs a new timestamp"
    COMMITTED = "the primary is committed"
    FAILED = "no request can commit the transaction any more"
    STOPPED = "the caller gives up"


_UNDECIDED: Final = {Trigger.FAILED: Phase.ROLLBACK_PRIMARY, Trigger.STOPPED: Phase.ROLLBACK_PRIMARY}
_DECIDING: Final = {**_UNDECIDED, Trigger.STOPPED: Phase.UNKNOWN, Trigger.COMMITTED: Phase.COMMIT_SECONDARIES}
_COMMITTING: Final = {**_DECIDING, Trigger.OUTDATED: Phase.TIMESTAMP}
TRANSITIONS: Final[dict[Phase, dict[Trigger, Phase]]] = {
    Phase.PREWRITE_OTHERS: {**_UNDECIDED, Trigger.FINISHED: Phase.ONE_PHASE, Trigger.DELAYED: Phase.PREWRITE},
    Phase.ONE_PHASE: {**_DECIDING, Trigger.DELAYED: Phase.PREWRITE},
    Phase.PREWRITE: {**_UNDECIDED, Trigger.FINISHED: Phase.TIMESTAMP},
    Phase.TIMESTAMP: {**_UNDECIDED, Trigger.FINISHED: Phase.REFRESH},
    Phase.REFRESH: {**_UNDECIDED, Trigger.FINISHED: Phase.COMMIT},
    Phase.COMMIT: {**_UNDECIDED, Trigger.SENT: Phase.COMMIT_SENT, Trigger.OUTDATED: Phase.TIMESTAMP},
    Phase.COMMIT_SENT: {**_COMMITTING, Trigger.REFUSED: Phase.COMMIT, Trigger.LOST: Phase.IN_DOUBT},
    Phase.IN_DOUBT: _COMMITTING,
    Phase.COMMIT_SECONDARIES: {Trigger.FINISHED: Phase.DONE},
    Phase.ROLLBACK_PRIMARY: {Trigger.FINISHED: Phase.ROLLBACK_SECONDARIES, Trigger.COMMITTED: Phase.COMMIT_SECONDARIES},
    Phase.ROLLBACK_SECONDARIES: {Trigger.FINISHED: Phase.DONE},
    Phase.DONE: {},
    Phase.UNKNOWN: {},
}
"""The next phase after each trigger. Other triggers leave the phase as it is."""

_LOCKING: Final = (Phase.PREWRITE_OTHERS, Phase.PREWRITE)
_SECONDARIES: Final = (Phase.COMMIT_SECONDARIES, Phase.ROLLBACK_SECONDARIES)
_MAY_BE_EMPTY: Final = (*_LOCKING, *_SECONDARIES, Phase.REFRESH)

KeyGroup = tuple[RegionRoute, Sequence[bytes]]
"""Keys of one region."""


class Limits(Protocol):
    """The limits of the cluster."""

    @property
    def txn_keys_max(self) -> int: ...
    @property
    def txn_bytes_max(self) -> int: ...
    @property
    def lock_ttl_ms_max(self) -> int: ...


class Decision(Protocol):
    """What the driver knows about the requests that can commit the primary without a lock on it."""

    @property
    def is_refused(self) -> bool:
        """Whether each such request has had its answer, so that a rollback may begin."""

    @property
    def may_be_repeated(self) -> bool:
        """Whether a duplicate could commit, so that the primary needs a rollback even if no key has a lock."""


def lock_ttl_ms(elapsed_s: float, size_bytes: int) -> int:
    """The TTL for locks that are taken `elapsed_s` seconds after start_ts. Servers count the TTL from start_ts."""
    base_ms = float(LOCK_TTL_MS)
    if size_bytes > LARGE_TXN_BYTES:
        base_ms = min(float(LOCK_TTL_MS_MAX), LOCK_TTL_MS * 2 * (size_bytes / LARGE_TXN_BYTES) ** 0.5)
    return int(elapsed_s * 1000 + base_ms)


class CommitMachine:
    """One attempt with locks. The driver sends the `requests` and reports each answer. It may read the machine's
    attributes, but does not change them."""

    def __init__(self, attempt: CommitAttempt, decision: Decision, last_region: Region | None, limits: Limits) -> None:
        """Begin a commit. `last_region` commits in one phase. With None, the commit has two phases.

        REQUIRES: the attempt has a snapshot, and no `conditions_to_read`. If it has conditions, it is not `delayed`.
        """
        self.attempt: Final = attempt
        self._decision: Final = decision
        self.primary: Final = attempt.mutations[0].key
        self._chunk_max: Final = min(BATCH_KEYS_MAX, limits.txn_keys_max), min(BATCH_BYTES_MAX, limits.txn_bytes_max)
        window_max = WINDOW_BATCHES * self._chunk_max[0], WINDOW_BATCHES * self._chunk_max[1]
        self._windows: Final = iter([attempt.mutations]) if last_region else chunks_of(attempt.mutations, *window_max)
        self._mutations = {mutation.key: mutation for mutation in next(self._windows)}
        """The mutations that the commit processes now, by key. A large write is divided into several such *windows*."""
        self.locked_windows: Final[deque[list[kv.Mutation]]] = deque()
        """The other windows that have locks."""
        self._last_region: Final = last_region
        self._size_bytes: Final = sum([len(one.key) + len(one.value) for one in attempt.mutations[:SIZED_KEYS_MAX]])
        self._delegates: Final = len(attempt.mutations) <= kv.SECONDARIES_MAX
        """Whether the request that commits the primary names the secondaries, so that the leaders commit them."""
        self._ttl_ms_max: Final = limits.lock_ttl_ms_max
        self._was_pushed = False

        self.phase = Phase.PREWRITE if last_region is None else Phase.PREWRITE_OTHERS
        self.commit_ts = attempt.min_commit_ts
        """Before the decision, this is the lowest possible commit timestamp. Afterwards it is the actual commit
        timestamp, or 0 if the write has not committed."""
        self.failure: ErrorDetail | None = None
        self._life_limit: errors.LimitExceeded | None = None
        self.locked: Final[set[bytes]] = set()
        self._prewrites: Final[dict[bytes, int]] = {}
        """For each key of the window that may have a lock, the number of requests that may have written it."""
        self._refresh = RefreshProgress(())
        self._expiries: Final[list[tuple[int, bytes]]] = []
        """The expiry times of updated values, with their keys. The commit timestamp must be below all these times."""
        self._skip_empty_phase()

    @property
    def is_open(self) -> bool:
        """Whether the outcome is not decided yet."""
        return Trigger.FAILED in TRANSITIONS[self.phase]

    @property
    def must_close(self) -> bool:
        """Whether the driver should close the primary before it takes a commit timestamp.

        Readers push the `min_commit_ts` of the primary's lock, which forces the commit to take a new timestamp. Readers
        cannot push a *closed* lock.
        """
        return self._was_pushed or bool(self.locked_windows)

    @property
    def has_cleanup(self) -> bool:
        """Whether keys are left to commit or roll back after the decision. The caller need not wait for them."""
        return self.phase is Phase.ROLLBACK_PRIMARY or self.phase in _SECONDARIES

    # ---- requests ---------------------------------------------------------------------------------------------------

    def keys(self) -> Sequence[bytes]:
        """The keys that the phase has to process next."""
        if self.phase is Phase.REFRESH:
            return self._refresh.starts()
        if self.phase not in _LOCKING:
            others = {} if self.locked_windows else self._prewrites
            return list(self._prewrites if self.phase in _SECONDARIES else {self.primary: 0} | others)
        last = self._last_region if self.phase is Phase.PREWRITE_OTHERS else None
        unlocked = [key for key in self._mutations if key not in self.locked and not (last and last.covers(key))]
        return [key for key in unlocked if self._mutations[key].op is kv.MutationOp.UPDATE] or unlocked

    def requests(self, groups: Sequence[KeyGroup], now_s: float) -> list[RegionRequest]:
        """The requests to send now. `groups` are the `keys()` by region, in their order."""
        if self.phase is Phase.REFRESH:
            return self._refresh.requests(groups, self.attempt.snapshot_ts, self.commit_ts)
        if self.locked_windows and self.phase not in _LOCKING + _SECONDARIES:
            # A large commit sends its primary alone, because a small request does not queue behind large writes.
            return [self._finish(groups[0][0], [self.attempt.mutations[0]])]
        find = self._mutations.__getitem__
        chunks = [(route, chunk) for route, keys in groups for chunk in chunks_of(map(find, keys), *self._chunk_max)]
        if self.phase in _LOCKING:
            ttl_ms = self.lock_ttl_ms(now_s)
            are_updates = chunks[0][1][0].op is kv.MutationOp.UPDATE
            return [self._prewrite(route, chunk, ttl_ms) for route, chunk in (chunks[:1] if are_updates else chunks)]
        if self.phase in _SECONDARIES:
            return [self._finish(route, chunk) for route, chunk in chunks]
        route, chunk = chunks[0]
        return [self._finish(route, chunk, groups[1:])]  # the primary goes together with the keys of its region

    def last_request(self, groups: Sequence[KeyGroup]) -> CommitAttempt:
        """What the driver commits in ONE_PHASE. `groups` are the `keys()` by region."""
        return self.attempt.last_request(self.locked, self.commit_ts, self._delegated(groups[1:]))

    def lock_ttl_ms(self, now_s: float) -> int:
        """The TTL for a prewrite or heartbeat that is sent now."""
        return lock_ttl_ms(now_s - self.attempt.begun_s, self._size_bytes)

    def heartbeat(self, route: RegionRoute, now_s: float, *, closes: bool = False) -> RegionRequest:
        """A request that keeps the lock on the primary alive. With `closes`, the request closes the lock instead (see
        `must_close`)."""
        lock = self.primary, self.attempt.snapshot_ts, 1 if closes else min(self.lock_ttl_ms(now_s), self._ttl_ms_max)
        body = kv.TxnHeartbeatRequest(route.region.epoch, *lock, len(self.locked), closes)
        return RegionRequest(Kind.KV_TXN_HEARTBEAT, route, body)

    def _prewrite(self, route: RegionRoute, chunk: list[kv.Mutation], ttl_ms: int) -> RegionRequest:
        kind = Kind.KV_PREWRITE_UPDATES if chunk[0].op is kv.MutationOp.UPDATE else Kind.KV_PREWRITE
        start_ts = self.attempt.snapshot_ts
        assigns = self.phase is Phase.PREWRITE_OTHERS
        # A reader that meets the lock can push min_commit_ts above its read timestamp instead of waiting. After each
        # push, the commit must check its reads again, so repeated pushes could starve it. So the commit stops them
        # later (`must_close`).
        min_commit_ts = Ts(start_ts + 1)
        lock = route.region.epoch, tuple(chunk), self.primary, start_ts, ttl_ms, min_commit_ts
        size = len(self.attempt.mutations)
        if self.attempt.conditions and kind == Kind.KV_PREWRITE:
            keys = {mutation.key for mutation in chunk}
            if conditions := tuple([one for one in self.attempt.conditions if one.key in keys]):
                checked = kv.CheckedPrewriteRequest(*lock, size, assigns, conditions)
                return RegionRequest(Kind.KV_CHECKED_PREWRITE, route, checked)
        return RegionRequest(kind, route, kv.REQUEST_OF[kind](*lock, size, assigns))

    def _finish(self, route: RegionRoute, chunk: list[kv.Mutation], others: Sequence[KeyGroup] = ()) -> RegionRequest:
        locks = route.region.epoch, tuple([mutation.key for mutation in chunk]), self.attempt.snapshot_ts
        if self.commit_ts:
            return RegionRequest(
                Kind.KV_COMMIT, route, kv.CommitRequest(*locks, self.commit_ts, self._delegated(others))
            )
        return RegionRequest(Kind.KV_BATCH_ROLLBACK, route, kv.BatchRollbackRequest(*locks))

    def _delegated(self, groups: Sequence[KeyGroup]) -> kv.Secondaries:
        named = [(route.leader_store, route.region.id, tuple(keys)) for route, keys in groups if route.leader_store]
        return tuple(named) if self._delegates else ()

    # ---- events of the driver ---------------------------------------------------------------------------------------

    def inherit_locks(self) -> None:
        """Record that another driver of the same commit may have locked any key."""
        self._prewrites.update(dict.fromkeys(self._mutations, 1))

    def sent(self, request: RegionRequest) -> None:
        """Record that the request is leaving and may have an effect from now on."""
        if isinstance(request.body, kv.PrewriteRequest):
            self._count_prewrite(request.body, 1)
        self._move(Trigger.SENT)

    def set_timestamp(self, ts: Ts) -> None:
        """End TIMESTAMP with a new timestamp of the oracle."""
        attempt = self.attempt
        reads = self.attempt.reads
        self.commit_ts = max(self.commit_ts, ts)  # a read in the future can push min_commit_ts above `ts`
        if self.failure is not None:
            reads = reads.with_keys(attempt.conflicting_keys)
        elif self._expiries and physical_ms(self.commit_ts) >= (first := min(self._expiries))[0]:
            self.fail(errors.ReadConflict(first[1], attempt.snapshot_ts))
            return
        if attempt.leased and self.commit_ts >= attempt.leased_until:
            reads = reads.with_keys([one.key for one in attempt.leased])
        self._refresh = RefreshProgress(reads.spans)
        self._move(Trigger.FINISHED)

    def delayed(self) -> None:
        """Change to two phases."""
        self._move(Trigger.DELAYED)

    def committed(self, commit_ts: Ts, delegated: kv.Secondaries = ()) -> None:
        """Record that the primary is committed, by a request that has named these secondaries."""
        self.commit_ts = commit_ts
        for _store_id, _region_id, keys in delegated:
            for key in keys:
                self._prewrites.pop(key, None)
        self._move(Trigger.COMMITTED)

    def heartbeat_answered(self, result: kv.KvReply | ErrorDetail) -> None:
        """Remember if a heartbeat of a large commit has exceeded the limit on the lifetime of locks.

        If the lock then expires, the commit reports this limit, because every further attempt would exceed it too.
        """
        if isinstance(result, errors.LimitExceeded) and self.locked_windows:
            self._life_limit = result

    def fail(self, detail: ErrorDetail) -> None:
        """Roll the commit back. REQUIRES: no request of this driver can commit it."""
        self.failure = detail
        self._move(Trigger.FAILED)

    def give_up(self) -> None:
        """Stop the commit. Its locks are rolled back unless the transaction may be committed."""
        is_refused = self.phase is Phase.ONE_PHASE and self._decision.is_refused
        self._move(Trigger.FAILED if is_refused else Trigger.STOPPED)

    # ---- answers ----------------------------------------------------------------------------------------------------

    def answered(self, request: RegionRequest, result: kv.KvReply | ErrorDetail) -> list[errors.KeyIsLocked]:
        """Handle the answer to a request. Returns the locks of other transactions that block the commit."""
        match request.body:
            case _ if is_temporary(result):
                self._postponed(request, result)
            case kv.PrewriteRequest() if self.phase in _LOCKING:
                return self._prewrite_answered(request.body, result)
            case kv.RefreshRequest(reads=asked) if self.phase is Phase.REFRESH:
                if not isinstance(result, kv.RefreshReply):
                    return self._refused((result,))
                self._refresh.confirm(asked, result)
                self._skip_empty_phase()
            case kv.CommitRequest() if self.is_open and isinstance(result, ErrorDetail):
                self._commit_refused(result)
            case kv.CommitRequest(keys=keys, secondaries=delegated):
                self._finished([*keys, *[key for _, _, part in delegated for key in part]], result)
            case kv.BatchRollbackRequest(keys=keys):
                self._finished(keys, result)
        return []

    def _postponed(self, request: RegionRequest, detail: ErrorDetail) -> None:
        self._move(Trigger.LOST if isinstance(detail, errors.OutcomeUnknown) else Trigger.REFUSED)
        if self.phase is Phase.COMMIT and self.attempt.has_ttl:
            self._move(Trigger.OUTDATED)
        if isinstance(request.body, kv.PrewriteRequest) and reserved_key(detail):
            # The refused prewrite has locked nothing, so it needs no rollback. The log entries of a rollback would
            # delay the holder of the reservation.
            self._count_prewrite(request.body, -1)

    def _prewrite_answered(
        self, body: kv.PrewriteRequest, result: kv.KvReply | ErrorDetail
    ) -> list[errors.KeyIsLocked]:
        if not isinstance(result, kv.PrewriteReply) or result.errors:
            return self._refused(result.errors if isinstance(result, kv.PrewriteReply) else (result,))
        self.commit_ts = max(self.commit_ts, result.min_commit_ts)
        if isinstance(result, kv.PrewriteUpdatesReply) and result.first_expiry is not None:
            self._expiries.append(result.first_expiry)
        self.locked.update([mutation.key for mutation in body.mutations])
        self._skip_empty_phase()
        return []

    def _refused(self, details: Sequence[kv.KvReply | ErrorDetail]) -> list[errors.KeyIsLocked]:
        """Handle the refusals of a prewrite or a refresh."""
        final = next((one for one in details if not isinstance(one, errors.KeyIsLocked)), None)
        if not isinstance(final, ErrorDetail):
            self._move(Trigger.DELAYED)
            return [one for one in details if isinstance(one, errors.KeyIsLocked)]
        if is_failed_update(final) and not self.attempt.has_only_updates:
            self.failure = final
            self._move(Trigger.FINISHED)
        else:
            self.fail(final)
        return []

    def _commit_refused(self, detail: ErrorDetail) -> None:
        if isinstance(detail, errors.CommitTsTooLow):
            # The lock's min_commit_ts never falls, so a delayed duplicate of the refused commit is refused as well. It
            # is therefore safe to commit with a new timestamp.
            self.commit_ts = detail.min_commit_ts
            self._was_pushed = True
            self._move(Trigger.OUTDATED)
        elif isinstance(detail, errors.RolledBack | errors.LockNotFound | errors.KeyIsLocked):
            # Neither our lock nor a commit record exists: the lock expired, and another client rolled it back for good.
            self.fail(self._life_limit or errors.RolledBack(self.primary, self.attempt.snapshot_ts))
        else:
            self.failure = detail
            self._move(Trigger.REFUSED)
            self._move(Trigger.STOPPED)

    def _finished(self, keys: Sequence[bytes], result: kv.KvReply | ErrorDetail) -> None:
        """Handle the answer to a commit or rollback of these keys. A refusal means that another client has resolved
        their locks."""
        for key in keys:
            self._prewrites.pop(key, None)
        if isinstance(result, kv.CommitReply | errors.AlreadyCommitted) and self.phase not in _SECONDARIES:
            # Even a rollback can find the primary committed, if another driver has committed meanwhile.
            self.committed(result.commit_ts)
        elif self.phase is Phase.ROLLBACK_PRIMARY or not (self._prewrites or self._next_window()):
            self._move(Trigger.FINISHED)

    def _count_prewrite(self, body: kv.PrewriteRequest, change: int) -> None:
        for mutation in body.mutations:
            if count := self._prewrites.pop(mutation.key, 0) + change:
                self._prewrites[mutation.key] = count

    # ---- transitions ------------------------------------------------------------------------------------------------

    def _move(self, trigger: Trigger) -> None:
        if (phase := TRANSITIONS[self.phase].get(trigger)) is not None:
            if phase is Phase.ROLLBACK_PRIMARY:
                # Clear the timestamp before the phase changes. Otherwise an interrupt between the two assignments would
                # leave a rollback that looks committed.
                self.commit_ts = Ts(0)
            self.phase = phase
            self._skip_empty_phase()

    def _next_window(self) -> bool:
        """Continue the phase with another window, if there is one."""
        if self.phase is Phase.PREWRITE and (window := next(self._windows, None)):
            self.locked_windows.append(list(self._mutations.values()))
            self._prewrites.clear()
            self._mutations = {mutation.key: mutation for mutation in window}
        elif self.phase in _SECONDARIES and self.locked_windows:
            self._mutations = {mutation.key: mutation for mutation in self.locked_windows.popleft()}
            self._prewrites.update(dict.fromkeys(self._mutations, 1))
        else:
            return False
        return True

    def _skip_empty_phase(self) -> None:
        if self.phase is Phase.ROLLBACK_PRIMARY:
            if not (self._prewrites or self.locked_windows) and not self._decision.may_be_repeated:
                self._move(Trigger.FINISHED)
        elif self.phase in _MAY_BE_EMPTY and not self.keys() and not self._next_window():
            self._move(Trigger.FAILED if self.is_open and self.failure is not None else Trigger.FINISHED)


CleanupBatch = list[tuple[CommitMachine, RegionRequest]]
"""Requests that are sent as one: a single request of any kind, or the secondaries of several commits in one region."""


def shared_request(batch: CleanupBatch) -> RegionRequest:
    """Combine a batch into one request. Several commits share a request only if all are committed, so a request that
    resolves their locks commits their secondaries."""
    first = batch[0][1]
    if len(batch) == 1:
        return first
    bodies = [request.body for _, request in batch if isinstance(request.body, CommitRequest)]
    one, *others = [TxnOutcome(body.start_ts, body.commit_ts, body.keys) for body in bodies]
    body = ResolveLockRequest(first.route.region.epoch, one.start_ts, one.commit_ts, one.keys, others=tuple(others))
    return RegionRequest(Kind.KV_RESOLVE_LOCK, first.route, body)
