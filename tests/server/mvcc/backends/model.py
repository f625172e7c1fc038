"""A simple model of nokv.mvcc: it keeps every commit in a list, and searches the whole list for every reply.

nokv.mvcc replies in constant time because it relies on the order of records and on pointers. The model has neither an
order nor pointers, but searches its list. The model follows the rules of the scenario files and the docstrings, and
forgets nothing. The model does not limit the work of requests or the size of replies, and has no garbage collection. So
the product must agree with the model on reads above the safe point.
"""

from dataclasses import dataclass, field

from nokv.proto.errors import (
    AlreadyCommitted,
    AlreadyExists,
    CommitTsTooLow,
    ErrorDetail,
    KeyIsLocked,
    LockNotFound,
    RolledBack,
    TxnNotFound,
    TypeMismatch,
    WriteConflict,
)
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import (
    AtomicOp,
    AtomicReply,
    AtomicRequest,
    BatchGetReply,
    BatchGetRequest,
    BatchRollbackReply,
    BatchRollbackRequest,
    ChangesReply,
    ChangesRequest,
    CheckTxnStatusReply,
    CheckTxnStatusRequest,
    CommitReply,
    CommitRequest,
    DeleteRangeReply,
    DeleteRangeRequest,
    GetReply,
    GetRequest,
    KeyChange,
    KvReply,
    KvRequest,
    MutationOp,
    OnePhaseReply,
    OnePhaseRequest,
    PrewriteError,
    PrewriteReply,
    PrewriteRequest,
    ResolveLockReply,
    ResolveLockRequest,
    ScanReply,
    ScanRequest,
    TxnAction,
    TxnHeartbeatReply,
    TxnHeartbeatRequest,
    TxnOutcome,
)

PUT, DELETE, LOCK = "put", "delete", "lock"
EFFECT = {
    MutationOp.PUT: PUT,
    MutationOp.INSERT: PUT,
    MutationOp.DELETE: DELETE,
    MutationOp.LOCK: LOCK,
    MutationOp.CHECK_NOT_EXISTS: None,
}
MUST_BE_ABSENT = (MutationOp.INSERT, MutationOp.CHECK_NOT_EXISTS)
ZERO = Ts(0)


@dataclass
class Commit:
    at: Ts
    start: Ts
    effect: str
    value: bytes | None
    expire_ms: int = 0

    def seen(self, at: int) -> bytes | None:
        """The value that a read at `at` finds. `at` must not be below the commit."""
        return self.value if not self.expire_ms or at == LATEST or at >> 18 < self.expire_ms else None


@dataclass
class Lock:
    start: Ts
    primary: bytes
    effect: str
    value: bytes | None
    ttl: int
    min_commit: Ts
    txn_size: int
    value_ttl: int = 0


def expiry(at: Ts, ttl: int) -> int:
    return (at >> 18) + ttl if ttl else 0


@dataclass
class Row:
    commits: list[Commit] = field(default_factory=list)
    lock: Lock | None = None
    rollbacks: set[Ts] = field(default_factory=set)
    looked_at: dict[Ts, bytes | None] = field(default_factory=dict)
    """For an atomic operation without effect: the value that the operation read."""

    def newest(self) -> Commit | None:
        return max(self.commits, key=lambda commit: commit.at, default=None)

    def newest_ts(self) -> int:
        newest = self.newest()
        return newest.at if newest else 0

    def version(self, at: int) -> Commit | None:
        seen = [commit for commit in self.commits if commit.effect != LOCK and commit.at <= at]
        return max(seen, key=lambda commit: commit.at, default=None)

    def value(self, at: int = LATEST) -> bytes | None:
        version = self.version(at)
        return version.seen(at) if version else None

    def value_now(self, at: int) -> bytes | None:
        """The newest value, unless the value has expired at `at`. `at` may be below the commit timestamp."""
        version = self.version(LATEST)
        return version.seen(at) if version else None

    def outcome(self, start: Ts) -> Ts | None:
        """The commit timestamp of a transaction. 0: rolled back. None: unknown."""
        for commit in self.commits:
            if commit.start == start:
                return commit.at
        return ZERO if start in self.rollbacks else None


class Model:
    """Evaluates requests like `nokv.mvcc.evaluate`. The caller assigns the timestamps."""

    def __init__(self) -> None:
        self.rows: dict[bytes, Row] = {}

    def row(self, key: bytes) -> Row:
        return self.rows.setdefault(key, Row())

    def run(self, request: KvRequest, commit_ts: Ts = ZERO, ts_limit: Ts = ZERO) -> KvReply | ErrorDetail:
        match request:
            case GetRequest():
                return self.get(request)
            case BatchGetRequest():
                return self.batch_get(request)
            case ScanRequest():
                return self.scan(request)
            case ChangesRequest():
                return self.changes(request)
            case PrewriteRequest():
                return self.prewrite(request, commit_ts)
            case CommitRequest():
                return self.commit(request)
            case BatchRollbackRequest():
                return self.rollback(request)
            case ResolveLockRequest():
                return self.resolve(request)
            case CheckTxnStatusRequest():
                return self.check(request)
            case TxnHeartbeatRequest():
                return self.heartbeat(request)
            case OnePhaseRequest():
                return self.one_phase(request, commit_ts, ts_limit)
            case AtomicRequest():
                return self.atomic(request, commit_ts, ts_limit)
            case DeleteRangeRequest():
                return self.delete_range(request, commit_ts, ts_limit)
            case _:
                raise NotImplementedError(request)

    # ---- reads ----

    def get(self, request: GetRequest) -> GetReply | KeyIsLocked:
        row = self.row(request.key)
        if self.stops(request.key, request.ts):
            return self.locked(request.key)
        version = row.version(request.ts)
        passed_ts = self.passed(request.key, request.ts)
        if version is None or version.seen(request.ts) is None:
            return GetReply(None, passed_ts=passed_ts)
        return GetReply(version.value, version.at, version.expire_ms, passed_ts)

    def passed(self, key: bytes, ts: Ts) -> Ts:
        """The transaction whose lock a read at LATEST passes, although it would stop a read at any other time."""
        is_passed = ts == LATEST and self.stops(key, Ts(LATEST - 1))
        return self.locked(key).start_ts if is_passed else Ts(0)

    def batch_get(self, request: BatchGetRequest) -> BatchGetReply | KeyIsLocked:
        for key in request.keys:
            if self.stops(key, request.ts):
                return self.locked(key)
        values = tuple(self.row(key).value(request.ts) for key in request.keys)
        passed = tuple(self.passed(key, request.ts) for key in request.keys)
        found = [self.get(GetRequest(request.epoch, key, request.ts)) for key in request.keys]
        expires = tuple(one.expire_ms for one in found if isinstance(one, GetReply))
        is_sent = request.ts != LATEST or any(expires)
        return BatchGetReply(values, expires if is_sent else (), passed if any(passed) else ())

    def scan(self, request: ScanRequest) -> ScanReply | KeyIsLocked:
        pairs: list[tuple[bytes, bytes | None]] = []
        inside = [key for key in self.rows if request.start <= key and (not request.end or key < request.end)]
        for key in sorted(inside, reverse=request.reverse):
            if len(pairs) >= request.limit:
                break
            if self.stops(key, request.ts):
                return self.locked(key)
            value = self.row(key).value(request.ts)
            if value is not None:
                pairs.append((key, None if request.keys_only else value))
        return ScanReply(tuple(pairs))

    def changes(self, request: ChangesRequest) -> ChangesReply | KeyIsLocked:
        found: list[KeyChange] = []
        for key in sorted(self.rows):
            if not request.start <= key or (request.end and key >= request.end):
                continue
            if self.stops(key, request.ts) and (request.after_ts != request.ts or self.locked(key).primary == key):
                return self.locked(key)
            row = self.row(key)
            for commit in sorted(row.commits, key=lambda commit: commit.at, reverse=True):
                replaced = row.version(commit.at - 1)
                before = replaced.seen(commit.at) if replaced else None
                if commit.effect == LOCK or not request.after_ts < commit.at <= request.ts:
                    continue
                if commit.effect == PUT or before is not None:
                    shown = before if request.previous else None
                    found.append(KeyChange(key, commit.at, commit.value, commit.expire_ms, shown))
        return ChangesReply(tuple(found))

    def stops(self, key: bytes, ts: Ts) -> bool:
        lock = self.row(key).lock
        if lock is None or lock.effect == LOCK or lock.start > ts or lock.min_commit > ts:
            return False
        return ts != LATEST or lock.primary != key

    def locked(self, key: bytes) -> KeyIsLocked:
        lock = self.row(key).lock
        assert lock is not None
        kind = {PUT: 0, DELETE: 1, LOCK: 2}[lock.effect]
        return KeyIsLocked(key, lock.primary, lock.start, lock.ttl, kind, lock.min_commit, lock.txn_size)

    # ---- two phases ----

    def own(self, key: bytes, start: Ts) -> Lock | None:
        lock = self.row(key).lock
        return lock if lock is not None and lock.start == start else None

    def prewrite(self, request: PrewriteRequest, commit_ts: Ts) -> PrewriteReply:
        errors: list[PrewriteError] = []
        for mutation in request.mutations:
            row = self.row(mutation.key)
            newest = row.newest()
            if row.lock is not None:
                if row.lock.start != request.start_ts:
                    errors.append(self.locked(mutation.key))
            elif request.start_ts in row.rollbacks:
                errors.append(WriteConflict(mutation.key, request.primary, request.start_ts, request.start_ts, ZERO))
            elif newest is not None and newest.at > request.start_ts:
                errors.append(WriteConflict(mutation.key, request.primary, request.start_ts, newest.start, newest.at))
            elif mutation.op in MUST_BE_ABSENT and row.value_now(request.start_ts) is not None:
                errors.append(AlreadyExists(mutation.key))
        if errors:
            return PrewriteReply(tuple(errors))
        least, fence = (
            max(request.min_commit_ts, commit_ts) if request.assign_min_commit_ts else request.min_commit_ts,
            ZERO,
        )
        for mutation in request.mutations:
            row, effect = self.row(mutation.key), EFFECT[mutation.op]
            if row.lock is None and effect is not None:
                row.lock = Lock(
                    request.start_ts,
                    request.primary,
                    effect,
                    mutation.value if effect == PUT else None,
                    request.lock_ttl_ms,
                    least,
                    request.txn_size,
                    mutation.ttl_ms if effect == PUT else 0,
                )
            fence = max(fence, row.lock.min_commit if row.lock is not None else least)
        return PrewriteReply((), fence if request.assign_min_commit_ts else ZERO)

    def commit(self, request: CommitRequest) -> KvReply | ErrorDetail:
        stands = None
        for key in request.keys:
            own, outcome = self.own(key, request.start_ts), self.row(key).outcome(request.start_ts)
            if own is not None:
                if request.commit_ts < own.min_commit:
                    return CommitTsTooLow(key, own.start, request.commit_ts, Ts(max(own.min_commit, own.start + 1)))
            elif outcome == 0:
                return RolledBack(key, request.start_ts)
            elif outcome is None:
                if self.row(key).lock is not None:
                    return self.locked(key)
                return LockNotFound(key, request.start_ts)
            elif stands is None:
                stands = outcome
        for key in request.keys:
            if self.own(key, request.start_ts) is not None:
                self.finish(key, request.commit_ts)
        return CommitReply(request.commit_ts if stands is None else stands)

    def finish(self, key: bytes, commit_ts: Ts) -> None:
        """Commit the lock on the key, or roll the lock back if `commit_ts` is 0."""
        row = self.row(key)
        lock, row.lock = row.lock, None
        assert lock is not None
        if commit_ts:
            row.commits.append(
                Commit(commit_ts, lock.start, lock.effect, lock.value, expiry(commit_ts, lock.value_ttl))
            )
        else:
            row.rollbacks.add(lock.start)

    def rollback(self, request: BatchRollbackRequest) -> KvReply | ErrorDetail:
        for key in request.keys:
            outcome = self.row(key).outcome(request.start_ts)
            if self.own(key, request.start_ts) is None and outcome:
                return AlreadyCommitted(key, request.start_ts, outcome)
        for key in request.keys:
            if self.own(key, request.start_ts) is not None:
                self.finish(key, ZERO)
            self.row(key).rollbacks.add(request.start_ts)
        return BatchRollbackReply()

    def resolve(self, request: ResolveLockRequest) -> KvReply | ErrorDetail:
        first = TxnOutcome(request.start_ts, request.commit_ts, request.keys or tuple(sorted(self.rows)))
        held: dict[bytes, Ts] = {}
        for decided in (first, *request.others):
            commit_ts = decided.commit_ts
            for key in decided.keys:
                own = self.own(key, decided.start_ts)
                if own is None or key in held:
                    continue
                if commit_ts and commit_ts < own.min_commit:
                    return CommitTsTooLow(key, own.start, commit_ts, Ts(max(own.min_commit, own.start + 1)))
                held[key] = commit_ts
        for key, commit_ts in held.items():
            self.finish(key, commit_ts)
        return ResolveLockReply(len(held))

    def check(self, request: CheckTxnStatusRequest) -> KvReply | ErrorDetail:
        row, own = self.row(request.primary), self.own(request.primary, request.lock_ts)
        if own is not None:
            if own.primary != request.primary:
                return self.locked(request.primary)
            if (own.start >> 18) + own.ttl < request.current_ts >> 18:
                self.finish(request.primary, ZERO)
                return CheckTxnStatusReply(TxnAction.TTL_EXPIRE_ROLLBACK, ZERO, 0)
            if own.min_commit and own.min_commit <= request.caller_start_ts != LATEST:
                own.min_commit = Ts(max(request.caller_start_ts + 1, request.current_ts))
            pushed = request.caller_start_ts and own.min_commit > request.caller_start_ts
            action = TxnAction.MIN_COMMIT_TS_PUSHED if pushed else TxnAction.NONE
            return CheckTxnStatusReply(action, ZERO, own.ttl, own.min_commit)
        outcome = row.outcome(request.lock_ts)
        if outcome:
            return CheckTxnStatusReply(TxnAction.NONE, outcome, 0)
        if outcome is None and not request.rollback_if_not_exist:
            return TxnNotFound(request.primary, request.lock_ts) if row.lock is None else self.locked(request.primary)
        row.rollbacks.add(request.lock_ts)
        return CheckTxnStatusReply(TxnAction.LOCK_NOT_EXIST_ROLLBACK, ZERO, 0)

    def heartbeat(self, request: TxnHeartbeatRequest) -> KvReply | ErrorDetail:
        own = self.own(request.primary, request.start_ts)
        if own is None:
            return TxnNotFound(request.primary, request.start_ts)
        own.ttl = max(own.ttl, request.advise_ttl_ms)
        return TxnHeartbeatReply(own.ttl)

    # ---- one phase ----

    def one_phase(self, request: OnePhaseRequest, commit_ts: Ts, ts_limit: Ts) -> KvReply | ErrorDetail:
        commit_ts = max(commit_ts, request.min_commit_ts)
        rows = [(mutation, self.row(mutation.key)) for mutation in request.mutations]
        unlocked = [
            row
            for mutation, row in rows
            if EFFECT[mutation.op] is not None and (row.lock is None or row.lock.start != request.start_ts)
        ]
        for mutation, row in rows:
            outcome = row.outcome(request.start_ts)
            if outcome and any(other.outcome(request.start_ts) != outcome for other in unlocked):
                return WriteConflict(mutation.key, b"", request.start_ts, request.start_ts, outcome)
            if outcome:
                return OnePhaseReply(outcome)
        for mutation, row in rows:
            if row.lock is not None:
                return self.locked(mutation.key)
        refusal = self.one_phase_refusal(request, commit_ts, ts_limit)
        if refusal is not None:
            first = rows[0][1]
            if request.blind:
                first.rollbacks.add(request.start_ts)
            return refusal
        if request.blind:
            commit_ts = Ts(max([commit_ts] + [row.newest_ts() + 1 for _, row in rows]))
        for mutation, row in rows:
            effect = EFFECT[mutation.op]
            if effect is not None:
                value = mutation.value if effect == PUT else None
                expire_ms = expiry(commit_ts, mutation.ttl_ms) if effect == PUT else 0
                row.commits.append(Commit(commit_ts, request.start_ts, effect, value, expire_ms))
        return OnePhaseReply(commit_ts)

    def one_phase_refusal(self, request: OnePhaseRequest, commit_ts: Ts, ts_limit: Ts) -> ErrorDetail | None:
        top = max(self.row(mutation.key).newest_ts() for mutation in request.mutations)
        hopeless = top + 1 > commit_ts and top + 1 > ts_limit
        for mutation in request.mutations:
            row = self.row(mutation.key)
            newest = row.newest()
            if request.start_ts in row.rollbacks:
                return WriteConflict(mutation.key, b"", request.start_ts, request.start_ts, ZERO)
            if newest is not None and newest.at > request.start_ts and (hopeless or not request.blind):
                return WriteConflict(mutation.key, b"", request.start_ts, newest.start, newest.at)
        seen_ts = max(commit_ts, top + 1) if request.blind else request.start_ts
        for mutation in request.mutations:
            if mutation.op in MUST_BE_ABSENT and self.row(mutation.key).value_now(seen_ts) is not None:
                return AlreadyExists(mutation.key)
        return None

    def atomic(self, request: AtomicRequest, commit_ts: Ts, ts_limit: Ts) -> KvReply | ErrorDetail:
        row = self.row(request.key)
        outcome = row.outcome(request.start_ts)
        never = WriteConflict(request.key, b"", request.start_ts, request.start_ts, ZERO)
        if outcome:
            (own,) = [commit for commit in row.commits if commit.start == request.start_ts]
            return AtomicReply(True, None if request.op is AtomicOp.TOUCH else own.value, outcome)
        if outcome == 0:
            if request.start_ts not in row.looked_at:
                return never
            refusal = self.operate(request, row.looked_at[request.start_ts])
            return never if isinstance(refusal, bytes) or refusal is None else refusal
        if row.lock is not None:
            return self.locked(request.key)
        at = Ts(max(commit_ts, row.newest_ts() + 1))
        current = row.value_now(at)
        outcome = self.operate(request, current)
        newest = row.newest()
        if isinstance(outcome, bytes) or outcome is None:
            if at > commit_ts and at > ts_limit:
                assert newest is not None
                row.rollbacks.add(request.start_ts)
                return WriteConflict(request.key, b"", request.start_ts, newest.start, newest.at)
            version = row.version(LATEST)
            expire_ms = version.expire_ms if version is not None and current is not None else 0
            if request.op in (AtomicOp.COMPARE_AND_SET, AtomicOp.TOUCH):
                expire_ms = expiry(at, request.ttl_ms)
            effect = DELETE if outcome is None else PUT
            row.commits.append(Commit(at, request.start_ts, effect, outcome, 0 if outcome is None else expire_ms))
            return AtomicReply(True, None if request.op is AtomicOp.TOUCH else outcome, at)
        row.rollbacks.add(request.start_ts)
        row.looked_at[request.start_ts] = current
        return outcome

    def operate(self, request: AtomicRequest, current: bytes | None) -> bytes | AtomicReply | TypeMismatch | None:
        """The new value, or the reply of an operation without effect."""
        if request.op == AtomicOp.COMPARE_AND_SET:
            return request.operand if current == request.expect else AtomicReply(False, current)
        if request.op == AtomicOp.TOUCH:
            return AtomicReply(False, None) if current is None else current
        assert request.operand is not None
        if request.op == AtomicOp.APPEND:
            return (current or b"") + request.operand
        if current is None:
            return request.operand
        if not current.lstrip(b"-").isdigit():
            return TypeMismatch(request.key, "value is not an integer or out of range")
        pair = (int(current), int(request.operand))
        number = {AtomicOp.ADD: sum(pair), AtomicOp.MIN: min(pair), AtomicOp.MAX: max(pair)}[request.op]
        return str(number).encode()

    def delete_range(self, request: DeleteRangeRequest, commit_ts: Ts, ts_limit: Ts) -> KvReply | ErrorDetail:
        victims: list[bytes] = []
        done: list[Ts] = []
        for key in sorted(self.rows):
            row = self.row(key)
            if not (request.start <= key and (not request.end or key < request.end)):
                continue
            outcome = row.outcome(request.start_ts)
            if outcome:
                done.append(outcome)
            elif row.value(request.start_ts) is not None and row.version(LATEST) is row.version(request.start_ts):
                victims.append(key)
            if row.lock is not None and (key in victims or self.stops(key, request.start_ts)):
                return self.locked(key)
        for key in victims:
            if request.start_ts in self.row(key).rollbacks:
                return WriteConflict(key, b"", request.start_ts, request.start_ts, ZERO)
        newest = max((self.row(key).newest_ts() for key in victims), default=0)
        if newest >= max(commit_ts, ts_limit):
            key = next(key for key in victims if self.row(key).newest_ts() == newest)
            return WriteConflict(key, b"", request.start_ts, request.start_ts, Ts(newest))
        commit_ts = Ts(max(commit_ts, newest + 1))
        for key in victims:
            self.row(key).commits.append(Commit(commit_ts, request.start_ts, DELETE, None))
        at = max(done + [commit_ts] * bool(victims), default=ZERO)
        return DeleteRangeReply(len(done) + len(victims), False, b"", at)
