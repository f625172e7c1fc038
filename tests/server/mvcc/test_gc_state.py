"""The log of a region determines the region's safe point and the progress of its garbage collection."""

import pytest

from nokv.mvcc.evaluate import evaluate, evaluate_read
from nokv.mvcc.gc import NO_GC_STATE, GcState, read_gc_state, write_gc_state
from nokv.mvcc.limits import ApplyLimits
from nokv.proto.errors import LockNotFound, SnapshotTooOld, TxnNotFound
from nokv.proto.ids import RegionId, Ts
from nokv.proto.kv import (
    BatchGetRequest,
    BatchRollbackRequest,
    CheckTxnStatusReply,
    CheckTxnStatusRequest,
    CommitRequest,
    GcReply,
    GcRequest,
    GetReply,
    GetRequest,
    Mutation,
    MutationOp,
    OnePhaseRequest,
    PrewriteRequest,
    ScanReply,
    ScanRequest,
)
from nokv.proto.region import FIRST_EPOCH as E
from nokv.storage.engine import ColumnFamily, CorruptionError
from nokv.storage.keys import gc_state_key
from nokv.storage.memory_engine import MemoryEngine
from tests.server.mvcc.backends.ask import ms

REGION = RegionId(7)


def step(at_ms: int, start: bytes = b"", limit: int = 9) -> GcRequest:
    return GcRequest(E, ms(at_ms), start, limit)


def test_a_limit_of_zero_only_sets_the_safe_point() -> None:
    points = NO_GC_STATE.after(step(100, limit=0), GcReply(0, b"a"))
    assert points == GcState(ms(100), Ts(0), None)
    engine = MemoryEngine()
    for at in (1, 2):
        put = OnePhaseRequest(E, (Mutation(MutationOp.PUT, b"k", b"v"),), ms(at))
        evaluate(engine, put, commit_ts=Ts(ms(at) + 1), ts_limit=ms(9))
    before = list(engine.scan(ColumnFamily.WRITE, b"", b""))
    assert evaluate(engine, step(100, limit=0)) == GcReply(0, b"k")
    assert list(engine.scan(ColumnFamily.WRITE, b"", b"")) == before
    assert evaluate(engine, step(100)) == GcReply(1, b"")


def test_a_pass_covers_the_region_from_beginning_to_end() -> None:
    points = NO_GC_STATE.after(step(100), GcReply(1, b"m"))
    assert points == GcState(ms(100), ms(100), b"m")
    points = points.after(step(100, b"m"), GcReply(1, b"t"))
    assert points == GcState(ms(100), ms(100), b"t")
    points = points.after(step(100, b"t"), GcReply(0, b""))
    assert points == GcState(ms(100), ms(100), None)
    assert points.after(step(100), GcReply(0, b"m")) == points, "a second pass at the same point has nothing to do"


def test_a_step_that_leaves_a_gap_does_not_end_the_pass() -> None:
    points = NO_GC_STATE.after(step(100), GcReply(1, b"d"))
    assert points.after(step(100, b"x"), GcReply(1, b"")).cursor == b"d"
    assert NO_GC_STATE.after(step(100, b"x"), GcReply(1, b"")) == GcState(ms(100), ms(100), b"")


def test_the_safe_point_never_decreases() -> None:
    points = GcState(ms(100), ms(80), None)
    assert points.after(step(50), GcReply(0, b"")) == points
    assert points.after(step(90, limit=0), GcReply(0, b"")) == points


def test_the_state_is_stored_and_damage_is_detected() -> None:
    engine = MemoryEngine()
    assert read_gc_state(engine, REGION) == NO_GC_STATE
    points = GcState(ms(100), ms(80), b"k")
    write_gc_state(engine, REGION, points)
    assert read_gc_state(engine, REGION) == points
    assert read_gc_state(engine, RegionId(8)) == NO_GC_STATE
    engine.put(ColumnFamily.META, gc_state_key(REGION), b"\xc1")
    with pytest.raises(CorruptionError):
        read_gc_state(engine, REGION)


def test_reads_below_the_safe_point_are_refused_except_at_zero() -> None:
    """No write was ever committed at or below timestamp 0, so such a read cannot miss collected versions."""
    engine = MemoryEngine()
    refusal = SnapshotTooOld(ms(9), ms(10))
    for request in (
        GetRequest(E, b"k", ms(9)),
        BatchGetRequest(E, (b"k",), ms(9)),
        ScanRequest(E, b"", b"", 5, ms(9)),
    ):
        assert evaluate_read(engine, request, safe_point=ms(10)) == refusal
    assert evaluate_read(engine, GetRequest(E, b"k", ms(10)), safe_point=ms(10)) == GetReply(None)
    assert evaluate_read(engine, GetRequest(E, b"k", Ts(0)), safe_point=ms(10)) == GetReply(None)
    assert evaluate_read(engine, ScanRequest(E, b"", b"", 5, Ts(0)), safe_point=ms(10)) == ScanReply(())


def test_a_rollback_record_below_the_collection_does_not_deny_a_commit() -> None:
    """A coordinator that repeats a commit rolls its primary back, although the commit record may be collected."""
    engine = MemoryEngine()
    evaluate(engine, BatchRollbackRequest(E, (b"k",), ms(5)), safe_point=ms(10), collected=ms(10))
    check = CheckTxnStatusRequest(E, b"k", ms(5), Ts(0), ms(50))

    assert evaluate(engine, check, safe_point=ms(10), collected=ms(10)) == SnapshotTooOld(ms(5), ms(10))
    assert isinstance(evaluate(engine, check, safe_point=ms(10), collected=ms(5)), CheckTxnStatusReply)


def test_the_outcome_of_collected_transactions_is_reported_as_unknown() -> None:
    """The records of the transaction may be collected, so both "never committed" and a rollback record
    could be wrong."""
    engine = MemoryEngine()
    check = CheckTxnStatusRequest(E, b"k", ms(5), Ts(0), ms(50))
    commit = CommitRequest(E, (b"k",), ms(5), ms(6))
    assert evaluate(engine, check, safe_point=ms(10), collected=ms(10)) == SnapshotTooOld(ms(5), ms(10))
    assert evaluate(engine, commit, safe_point=ms(10), collected=ms(10)) == SnapshotTooOld(ms(5), ms(10))
    assert not list(engine.scan(ColumnFamily.DEFAULT, b"", b""))
    assert isinstance(evaluate(engine, commit, safe_point=ms(10), collected=ms(5)), LockNotFound)
    asks = CheckTxnStatusRequest(E, b"k", ms(5), Ts(0), ms(50), rollback_if_not_exist=False)
    assert isinstance(evaluate(engine, asks, safe_point=ms(10)), TxnNotFound)
    assert isinstance(evaluate(engine, check, safe_point=ms(10)), CheckTxnStatusReply)


def test_below_the_safe_point_new_transactions_are_refused_and_old_locks_can_be_committed() -> None:
    engine = MemoryEngine()
    lock = PrewriteRequest(E, (Mutation(MutationOp.PUT, b"k", b"v"),), b"k", ms(5), 100)
    evaluate(engine, lock)
    assert evaluate(engine, lock, safe_point=ms(10)) == evaluate(engine, lock), (
        "a repeated prewrite finds its own lock and succeeds, even below the safe point"
    )
    late = PrewriteRequest(E, (Mutation(MutationOp.PUT, b"j", b"v"),), b"j", ms(5), 100)
    assert evaluate(engine, late, safe_point=ms(10)) == SnapshotTooOld(ms(5), ms(10))
    assert not isinstance(evaluate(engine, CommitRequest(E, (b"k",), ms(5), ms(6)), safe_point=ms(10)), SnapshotTooOld)


def test_one_step_reads_a_bounded_number_of_bytes_and_makes_progress() -> None:
    """Each record is read completely. A key with many live versions must not stop the collection."""
    engine = MemoryEngine()
    value = b"v" * 200  # short enough to be stored in the commit record
    for number in range(6):
        for at in (1, 2):
            put = OnePhaseRequest(E, (Mutation(MutationOp.PUT, b"k%d" % number, value),), ms(at))
            evaluate(engine, put, commit_ts=Ts(ms(at) + 1), ts_limit=ms(9))
    limits = ApplyLimits(gc_bytes_max=300)
    start, steps, removed = b"", 0, 0
    while True:
        reply = evaluate(engine, step(50, start), limits=limits)
        assert isinstance(reply, GcReply)
        steps, removed = steps + 1, removed + reply.removed
        if not reply.resume:
            break
        assert reply.resume > start or reply.removed
        start = reply.resume
    assert removed == 6
    assert steps > 2
    for number in range(6):
        assert evaluate_read(engine, GetRequest(E, b"k%d" % number, ms(50))) == GetReply(value, Ts(ms(2) + 1))
