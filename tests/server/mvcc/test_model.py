"""nokv.mvcc and a simple model give the same replies to random sequences of requests, and all stored records are valid.

NOKV_MVCC_SEQUENCES sets the number of sequences (1,500 by default).
"""

import os
from copy import deepcopy
from random import Random
from typing import Final

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from nokv.mvcc.evaluate import evaluate, evaluate_read
from nokv.mvcc.footprint import footprint_of
from nokv.mvcc.limits import APPLY_LIMITS, LIMITS, ApplyLimits, Limits
from nokv.mvcc.records import CommitRecord, TxnRecordTag, WriteKind, decode_commit, decode_lock, decode_txn_record
from nokv.mvcc.watch.recent_changes import RecentChanges
from nokv.proto.errors import ErrorDetail, KeyIsLocked, LockNotFound, SnapshotTooOld, TxnNotFound, WriteConflict
from nokv.proto.ids import LATEST, Ts, physical_ms
from nokv.proto.kv import (
    AtomicOp,
    AtomicReply,
    AtomicRequest,
    BatchGetRequest,
    BatchRollbackRequest,
    ChangesReply,
    ChangesRequest,
    CheckTxnStatusRequest,
    CommitRequest,
    DeleteRangeReply,
    DeleteRangeRequest,
    GcReply,
    GcRequest,
    GetReply,
    GetRequest,
    KeyChange,
    KvReply,
    KvRequest,
    Mutation,
    MutationOp,
    OnePhaseRequest,
    PrewriteRequest,
    ReadRequest,
    ResolveLockReply,
    ResolveLockRequest,
    ScanReply,
    ScanRequest,
    TxnHeartbeatRequest,
    TxnOutcome,
    WriteRequest,
)
from nokv.proto.region import FIRST_EPOCH as E
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.engine import ColumnFamily as CF
from nokv.storage.keys import decode_versioned_key
from nokv.storage.memory_engine import MemoryEngine
from tests.server.mvcc.backends.ask import LONG, ms
from tests.server.mvcc.backends.model import Model

SEQUENCES: Final = int(os.environ.get("NOKV_MVCC_SEQUENCES", "1500"))
"""Total number of random sequences in all tests of this file."""
STEPS_MAX: Final = 24
KEYS: Final = (b"a", b"a\0", b"b", b"c" * 9)
TTLS: Final = (0, 0, 0, 1, 4, 12)
VALUES: Final = (b"", b"1", b"-7", b"text", LONG, b"5")
TINY: Final = Limits(scan_pairs_max=2, scan_bytes_max=8, scan_visited_max=3)
TINY_APPLY: Final = ApplyLimits(
    gc_visited_max=1, gc_records_max=1, gc_bytes_max=1, delete_range_keys_max=2, delete_range_visited_max=2
)

byte = st.integers(0, 255)
Draw = tuple[int, int, int, int, int, int]
draws = st.lists(st.tuples(byte, byte, byte, byte, byte, byte), min_size=1, max_size=STEPS_MAX)
fast = settings(
    max_examples=SEQUENCES // 2,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)


class Mirror:
    """The store and the model, with the same safe point."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.model = Model()
        self.safe_point = Ts(0)
        self.recent = RecentChanges(1, engine)
        self.recent.known_at(Ts(0))

    def ask(self, request: KvRequest, commit_ts: Ts, ts_limit: Ts) -> None:
        """Send a request to the store and to the model, and compare the replies."""
        if isinstance(request, ResolveLockRequest) and request.others and self.safe_point:
            own = TxnOutcome(request.start_ts, request.commit_ts, request.keys)
            for one in (own, *request.others):  # some of these transactions may have begun below the safe point
                alone = ResolveLockRequest(request.epoch, one.start_ts, one.commit_ts, one.keys)
                self.ask(alone, commit_ts, ts_limit)
            return
        if 0 < time_of(request) < self.safe_point:
            self.ask_late(request, commit_ts, ts_limit)
            return
        found = self.answer(request, commit_ts, ts_limit)
        if isinstance(request, ChangesRequest) and request.after_ts < self.safe_point:
            assert found == SnapshotTooOld(request.after_ts, self.safe_point)
            return
        expected = self.model.run(request, commit_ts, ts_limit)
        expired = isinstance(expected, GetReply) and 0 < expected.expire_ms <= physical_ms(self.safe_point)
        if expired and found == GetReply(None, passed_ts=expected.passed_ts):
            return  # a read at LATEST may return an expired value, which may be collected already
        if isinstance(request, AtomicRequest) and self.safe_point and found != expected:
            # Garbage collection has removed the version that the first execution read, so the client must start again.
            assert not isinstance(expected, AtomicReply) or not expected.swapped
            assert found == WriteConflict(request.key, b"", request.start_ts, request.start_ts, Ts(0))
            return
        assert found == expected, request

    def ask_late(self, request: KvRequest, commit_ts: Ts, ts_limit: Ts) -> None:
        """Transactions below the safe point change nothing. The store may have collected their records. So the store
        must not claim that a transaction with collected records never committed, or that it committed at another
        time."""
        if isinstance(request, BatchRollbackRequest):
            return  # the rollback succeeds, and leaves an unnecessary record
        at, before = time_of(request), self.records()
        found = self.answer(request, commit_ts, ts_limit)
        assert self.records() == before, request
        if isinstance(request, ReadRequest | DeleteRangeRequest):
            assert found == SnapshotTooOld(at, self.safe_point), request
        assert not isinstance(found, LockNotFound), request
        assert not isinstance(request, CheckTxnStatusRequest) or not isinstance(found, TxnNotFound), request
        stands = getattr(found, "commit_ts", 0)
        commits = [commit for row in self.model.rows.values() for commit in row.commits]
        assert not stands or any((commit.at, commit.start) == (stands, at) for commit in commits), request

    def answer(self, request: KvRequest, commit_ts: Ts, ts_limit: Ts) -> KvReply | ErrorDetail:
        """The store's reply."""
        if isinstance(request, ScanRequest):
            return self.scan(request)
        if isinstance(request, ChangesRequest):
            found = self.changes(request, None)
            assert found == self.changes(request, self.recent)
            return found
        if isinstance(request, ReadRequest):
            return evaluate_read(self.engine, request, safe_point=self.safe_point)
        if isinstance(request, DeleteRangeRequest):
            return self.delete_range(request, commit_ts, ts_limit)
        return evaluate(
            self.recent.writer,
            request,
            commit_ts=commit_ts,
            ts_limit=ts_limit,
            safe_point=self.safe_point,
            collected=self.safe_point,
        )

    def records(self) -> list[tuple[bytes, bytes]]:
        """All records of the store."""
        return [record for cf in (CF.DEFAULT, CF.LOCK, CF.WRITE) for record in self.engine.scan(cf, b"", b"")]

    def delete_range(self, request: DeleteRangeRequest, commit_ts: Ts, ts_limit: Ts) -> KvReply | ErrorDetail:
        """Delete a range in pages of two keys if the request will succeed with its own commit timestamp. Otherwise
        delete the range in one page, because a refused page does not undo earlier pages."""
        probe = deepcopy(self.model).run(request, commit_ts, ts_limit)
        by_pages = isinstance(probe, DeleteRangeReply) and probe.commit_ts <= commit_ts
        limits = TINY_APPLY if by_pages else APPLY_LIMITS
        deleted, last = 0, Ts(0)
        while True:
            reply = evaluate(
                self.recent.writer,
                request,
                commit_ts=commit_ts,
                ts_limit=ts_limit,
                safe_point=self.safe_point,
                limits=limits,
            )
            if not isinstance(reply, DeleteRangeReply):
                return reply
            deleted, last = deleted + reply.deleted, max(last, reply.commit_ts)
            if not reply.more:
                return DeleteRangeReply(deleted, False, b"", last)
            request = replace(request, start=reply.resume)

    def scan(self, request: ScanRequest) -> KvReply | ErrorDetail:
        """All pages of a scan with very low limits."""
        pairs: list[tuple[bytes, bytes | None]] = []
        start, end = request.start, request.end
        while True:
            left = request.limit - len(pairs)
            page = ScanRequest(E, start, end, left, request.ts, request.reverse, request.keys_only)
            reply = evaluate_read(self.engine, page, safe_point=self.safe_point, limits=TINY)
            if not isinstance(reply, ScanReply):
                return reply
            pairs.extend(reply.pairs)
            if not reply.more or len(pairs) >= request.limit:
                return ScanReply(tuple(pairs))
            assert reply.resume not in (start, end)
            if request.reverse:
                end = reply.resume
            else:
                start = reply.resume

    def changes(self, request: ChangesRequest, recent: RecentChanges | None) -> KvReply | ErrorDetail:
        """All pages of a read of changes with very low limits."""
        found: list[KeyChange] = []
        while True:
            reply = evaluate_read(self.engine, request, safe_point=self.safe_point, limits=TINY, recent=recent)
            if not isinstance(reply, ChangesReply):
                return reply
            found += reply.changes
            if not reply.more:
                return ChangesReply(tuple(found))
            assert (reply.resume, -(reply.resume_ts or LATEST)) > (request.start, -(request.start_ts or LATEST))
            request = replace(request, start=reply.resume, start_ts=reply.resume_ts)

    def collect(self, wanted: Ts) -> None:
        """Raise the safe point as far as pending locks allow, and collect garbage in the smallest steps."""
        locks = [row.lock.start for row in self.model.rows.values() if row.lock is not None]
        self.safe_point = max(self.safe_point, min([wanted, *locks]))
        if not self.safe_point:
            return
        start = b""
        while True:
            reply = evaluate(self.engine, GcRequest(E, self.safe_point, start, 9), limits=TINY_APPLY)
            assert isinstance(reply, GcReply)
            if not reply.resume:
                return
            start = reply.resume


def time_of(request: KvRequest) -> Ts:
    """The start or read timestamp of the request."""
    for name in ("start_ts", "lock_ts", "ts"):
        if (at := getattr(request, name, Ts(0))) and at != LATEST:
            return Ts(at)
    return Ts(0)


def keys_of(number: int) -> tuple[bytes, ...]:
    """One or more keys in random order."""
    chosen = tuple(key for bit, key in enumerate(KEYS) if number >> bit & 1) or (KEYS[number >> 4 & 3],)
    return chosen[::-1] if number & 64 else chosen


def mutations_of(keys: int, ops: int, values: int) -> tuple[Mutation, ...]:
    """A mutation for each key. Puts are twice as likely as other mutations."""
    kinds = (*(op for op in MutationOp if op is not MutationOp.UPDATE), MutationOp.PUT)
    found = []
    for at, key in enumerate(keys_of(keys)):
        op = kinds[(ops >> at) % len(kinds)]
        ttl_ms = TTLS[(ops + values + at) % len(TTLS)] if op in (MutationOp.PUT, MutationOp.INSERT) else 0
        found.append(Mutation(op, key, VALUES[(values >> at) % len(VALUES)], ttl_ms))
    return tuple(found)


def request_of(draw: Draw, base: int) -> KvRequest:
    """A request that is derived from six random bytes. The timestamps of the request are at most 15 ms above the safe
    point `base`."""
    kind, a, b, c, d, e = draw
    start, later = ms(base + 1 + b % 15), ms(base + 1 + c % 15)
    if a & 128 and d & 128:
        start = ms(max(1, base - b % 5))
    commit = Ts(max(later, start) + 1 + (d & 1)) if d & 2 else Ts(max(later, start + 1))
    key = KEYS[a & 3]
    flag = bool(e & 1)
    low, high = sorted((KEYS[d & 3], KEYS[d >> 2 & 3] + b"\0"))
    match kind % 17:
        case 0 | 1 | 2:
            min_commit = (Ts(0), Ts(start + 1), later)[e % 3]
            keys = mutations_of(a, d, e)
            primary = keys[0].key if e & 8 else KEYS[e >> 4 & 3]
            return PrewriteRequest(E, keys, primary, start, c % 9, min_commit, len(keys), bool(e & 2))
        case 3 | 4:
            return CommitRequest(E, keys_of(a), start, commit)
        case 5:
            return BatchRollbackRequest(E, keys_of(a), start)
        case 6:
            named = keys_of(a) if e & 2 else ()
            others = (
                (TxnOutcome(later, Ts(later + 1 + c % 9) if e & 4 else Ts(0), keys_of(d)),) if named and e & 8 else ()
            )
            return ResolveLockRequest(E, start, commit if flag else Ts(0), named, others=others)
        case 7:
            caller = (Ts(0), later, LATEST)[d % 3]
            return CheckTxnStatusRequest(E, key, start, caller, ms(base + d % 25), flag)
        case 8:
            return TxnHeartbeatRequest(E, key, start, c % 30)
        case 9 | 10:
            return OnePhaseRequest(E, mutations_of(a, d, e), start, flag, later if e & 6 == 6 else Ts(0))
        case 11:
            op = AtomicOp(c % 6)
            text = VALUES[d % len(VALUES)]
            if op is AtomicOp.COMPARE_AND_SET:
                expect = (None, *VALUES)[e % 7]
                return AtomicRequest(E, op, key, None if flag else text, start, expect, TTLS[d % len(TTLS)])
            if op is AtomicOp.TOUCH:
                return AtomicRequest(E, op, key, None, start, None, TTLS[d % len(TTLS)])
            return AtomicRequest(E, op, key, text if op is AtomicOp.APPEND else b"%d" % (e - 99), start)
        case 12:
            return DeleteRangeRequest(E, b"" if flag else low, b"" if e & 2 else high, start, 99)
        case 13:
            at = LATEST if e % 5 == 0 else start
            return GetRequest(E, key, at)
        case 14:
            return BatchGetRequest(E, keys_of(a), start)
        case 15:
            after = Ts(ms(base) + (c % 12 << 18) if e & 4 else 0)
            return ChangesRequest(
                E, b"" if flag else low, b"" if e & 2 else high, after, start, 9, previous=bool(e & 8)
            )
        case _:
            return ScanRequest(E, b"" if flag else low, b"" if e & 2 else high, c % 6, start, bool(e & 4), bool(e & 8))


def assigned(request: KvRequest, number: int) -> tuple[Ts, Ts]:
    """A commit timestamp above start_ts, and an upper limit for it. In some cases, the limit allows a higher
    timestamp."""
    start = getattr(request, "start_ts", Ts(0))
    commit_ts = Ts(start + 1 + (number >> 4) * (1 << 16))
    return commit_ts, Ts(commit_ts + (number & 15) * (1 << 17))


def audit(mirror: Mirror) -> None:
    """Check the rules that all stored records must satisfy."""
    commits: dict[bytes, dict[Ts, CommitRecord]] = {}
    for stored, raw in mirror.engine.scan(ColumnFamily.WRITE, b"", b""):
        key, at = decode_versioned_key(stored)
        commits.setdefault(key, {})[at] = decode_commit(raw)
    owners = {
        (key, record.start_ts) for key, own in commits.items() for record in own.values() if record.has_txn_record
    }
    for own in commits.values():
        for at, record in own.items():
            record.check()
            assert record.start_ts < at
            if record.kind is WriteKind.LOCK and record.last_change >= mirror.safe_point:
                versions = [ts for ts, other in own.items() if ts < at and other.kind is not WriteKind.LOCK]
                assert record.last_change == max(versions, default=0)
            newer = any(record.start_ts < ts < at for ts in own)
            assert record.raised or not newer
    for stored, raw in mirror.engine.scan(ColumnFamily.DEFAULT, b"", b""):
        key, start = decode_versioned_key(stored)
        txn_record = decode_txn_record(raw)
        lock_raw = mirror.engine.get(ColumnFamily.LOCK, stored[:-8])
        pending = lock_raw is not None and decode_lock(lock_raw).start_ts == start
        if txn_record.tag is TxnRecordTag.VALUE:
            assert pending or (key, start) in owners
        elif txn_record.tag is TxnRecordTag.RAISED:
            assert commits[key][txn_record.ts].start_ts == start
        else:
            assert not pending
            assert (key, start) not in owners


@fast
@given(draws)
def test_the_model_gives_the_same_answers(sequence: list[Draw]) -> None:
    """The requests have any order, and include duplicates, mixed phases and misused timestamps."""
    mirror = Mirror(MemoryEngine())
    for draw in sequence:
        base = mirror.safe_point >> 18
        if draw[0] >= 240:
            mirror.collect(ms(base + draw[1] % 8))
            continue
        request = request_of(draw, base)
        mirror.ask(request, *assigned(request, draw[5]))
    audit(mirror)
    for key in KEYS:
        for at in range(max(1, mirror.safe_point >> 18), (mirror.safe_point >> 18) + 20):
            mirror.ask(GetRequest(E, key, ms(at)), Ts(0), Ts(0))
    for at in range(20):
        after, until = Ts(mirror.safe_point + (at // 2 << 18)), Ts(mirror.safe_point + (at << 18) + 1)
        mirror.ask(ChangesRequest(E, b"", b"", after, until, 9, previous=bool(at & 1)), Ts(0), Ts(0))


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(4))
def test_the_model_gives_the_same_answers_over_long_histories(seed: int) -> None:
    """In these histories, the safe point has passed many of the writes."""
    rng = Random(seed)
    for _ in range(100):
        mirror = Mirror(MemoryEngine())
        for _ in range(60):
            draw: Draw = (byte_of(rng), byte_of(rng), byte_of(rng), byte_of(rng), byte_of(rng), byte_of(rng))
            base = physical_ms(mirror.safe_point)
            if draw[0] >= 245:
                mirror.collect(ms(base + draw[1] % 8))
                continue
            request = request_of(draw, base)
            mirror.ask(request, *assigned(request, draw[5]))
        audit(mirror)


def byte_of(rng: Random) -> int:
    return rng.randrange(256)


@pytest.mark.soak
@fast
@given(draws)
def test_an_answered_read_never_changes(sequence: list[Draw]) -> None:
    """Snapshot isolation holds if leader and clients follow their rules.

    Timestamps come from a counter, as from the oracle. A client takes its commit timestamp after its last prewrite, and
    the leader assigns timestamps above those of all reads. With such timestamps, a repeated read always gets the same
    reply.
    """
    engine = MemoryEngine()
    now = ms(1)
    read_ts_max = Ts(0)
    open_transactions: list[tuple[Ts, tuple[bytes, ...]]] = []
    answers: dict[tuple[bytes, Ts], KvReply | ErrorDetail] = {}
    for kind, a, b, c, d, e in sequence:
        now = Ts(now + 16)
        request: WriteRequest | None = None
        match kind % 7:
            case 0 | 1:
                old = Ts(now - 16 * (c % 6))
                mutations = mutations_of(a, d, e)
                if kind & 8:
                    request = OnePhaseRequest(E, mutations, old, bool(e & 1))
                else:
                    request = PrewriteRequest(E, mutations, mutations[0].key, old, 9, Ts(old + 1))
                    locked = tuple(m.key for m in mutations if m.op is not MutationOp.CHECK_NOT_EXISTS)
                    open_transactions.append((old, locked))
            case 2 if open_transactions:
                start, keys = open_transactions[b % len(open_transactions)]
                request = CommitRequest(E, keys, start, now)
            case 3 if open_transactions:
                start, keys = open_transactions[b % len(open_transactions)]
                request = CheckTxnStatusRequest(E, keys[0] if keys else KEYS[0], start, Ts(now - 1), now, False)
            case 4:
                request = DeleteRangeRequest(E, b"", b"", Ts(now - 16 * (c % 6)), 99)
            case 5:
                request = AtomicRequest(E, AtomicOp.APPEND, KEYS[a & 3], b"x", Ts(now - 16 * (c % 6)))
            case _:
                for key in keys_of(a):
                    at = Ts(now - d % 64)
                    reply = evaluate_read(engine, GetRequest(E, key, at))
                    read_ts_max = max(read_ts_max, at)
                    if not isinstance(reply, KeyIsLocked):
                        assert answers.setdefault((key, at), reply) == reply
        if request is not None:
            read_ts_max = max(read_ts_max, footprint_of(request).read_ts)
            evaluate(engine, request, commit_ts=Ts(read_ts_max + 1), ts_limit=Ts(now + 15))
            # A leader may only assign timestamps below the next timestamp of the oracle.
            now = Ts(max(now, (read_ts_max // 16 + 1) * 16))
    for (key, at), reply in answers.items():
        again = evaluate_read(engine, GetRequest(E, key, at))
        assert again == reply or isinstance(again, KeyIsLocked)


def test_the_limits_of_the_comparison_are_tiny() -> None:
    assert TINY != LIMITS
    assert TINY_APPLY != APPLY_LIMITS
    assert isinstance(evaluate(MemoryEngine(), ResolveLockRequest(E, ms(1), Ts(0))), ResolveLockReply)
