"""Evaluation of requests: the only entry point of this package for reads on a snapshot and for writes at apply. With a
single entry point, all replicas evaluate a command in the same way.

A result depends only on the engine's state and the arguments: there is no clock, randomness, hash order or
configuration of the node. A refusal is returned, not raised, and is the same on all replicas too.

The leader assigns commit_ts and ts_limit and checks requests before it proposes them (nokv.workers, validate.py).
"""

from typing import Final, assert_never

from nokv.mvcc.atomic import atomic
from nokv.mvcc.checked_scan import checked_scan
from nokv.mvcc.count import count
from nokv.mvcc.delete_range import delete_range
from nokv.mvcc.gc import gc
from nokv.mvcc.limits import APPLY_LIMITS, LIMITS, ApplyLimits, Limits
from nokv.mvcc.lookup import Leaders, NewestValues, lookup
from nokv.mvcc.one_phase import one_phase
from nokv.mvcc.reader import batch_get, get
from nokv.mvcc.records import NO_TS
from nokv.mvcc.refresh import refresh
from nokv.mvcc.scan import scan
from nokv.mvcc.scan_index.range_index import RangeIndex
from nokv.mvcc.sequence import write_sequence
from nokv.mvcc.two_phase.commit import commit
from nokv.mvcc.two_phase.lease import write_lease
from nokv.mvcc.two_phase.prewrite import checked_prewrite, prewrite
from nokv.mvcc.two_phase.prewrite_updates import prewrite_updates
from nokv.mvcc.two_phase.resolve import resolve
from nokv.mvcc.two_phase.rollback import rollback
from nokv.mvcc.two_phase.txn_status import check_txn_status, heartbeat
from nokv.mvcc.validate import validate
from nokv.mvcc.watch.changes import changes
from nokv.mvcc.watch.recent_changes import RecentChanges
from nokv.mvcc.watch.search import Search
from nokv.proto.errors import ErrorDetail, SnapshotTooOld
from nokv.proto.ids import Ts
from nokv.proto.kv import (
    AtomicRequest,
    BatchGetRequest,
    BatchRollbackRequest,
    ChangesRequest,
    CheckedPrewriteRequest,
    CheckedScan,
    CheckTxnStatusRequest,
    CommitRequest,
    ConditionalWriteRequest,
    DeleteRangeRequest,
    ExtendedOnePhaseRequest,
    GcRequest,
    GetRequest,
    KvReply,
    LeaseCommand,
    LookupRequest,
    OnePhaseRequest,
    PrewriteRequest,
    PrewriteUpdatesRequest,
    ReadRequest,
    RefreshRequest,
    ResolveLockRequest,
    ScanRequest,
    SequenceRequest,
    TxnHeartbeatRequest,
    WriteRequest,
)
from nokv.storage.engine import Engine, Reader

__all__ = ["NEEDS_COMMIT_TS", "evaluate", "evaluate_read", "validate"]

NEEDS_COMMIT_TS: Final = frozenset(
    {
        OnePhaseRequest,
        ExtendedOnePhaseRequest,
        ConditionalWriteRequest,
        SequenceRequest,
        PrewriteRequest,
        CheckedPrewriteRequest,
        PrewriteUpdatesRequest,
        AtomicRequest,
        DeleteRangeRequest,
    }
)
"""Requests for which the region's leader assigns a commit timestamp, or a lower bound of it, when it proposes them."""


def evaluate(
    engine: Engine,
    request: WriteRequest,
    *,
    commit_ts: Ts = NO_TS,
    ts_limit: Ts = NO_TS,
    safe_point: Ts = NO_TS,
    collected: Ts = NO_TS,
    region_start: bytes = b"",
    region_end: bytes = b"",
    limits: ApplyLimits = APPLY_LIMITS,
) -> KvReply | ErrorDetail:
    """Apply one write request.

    Args:
        commit_ts: assigned by the leader for the requests in NEEDS_COMMIT_TS: above start_ts and every read timestamp.
        ts_limit: highest commit timestamp of a blind write or an atomic operation: below every future start_ts.
        safe_point: the region's safe point, from its own log. New writes below the safe point are refused, because
            garbage collection may have removed the records that identify a duplicate.
        collected: records of transactions that began below this timestamp may have been removed by garbage collection.
        region_start, region_end: the region's range (b"": unbounded), for requests that name no keys.
        limits: equal on all replicas.

    REQUIRES: validate(request) found nothing on the node that proposed it.
    """
    match request:
        case OnePhaseRequest():
            return one_phase(
                engine, request, commit_ts=commit_ts, ts_limit=ts_limit, limits=limits, safe_point=safe_point
            )
        case SequenceRequest():
            return write_sequence(engine, request, commit_ts=commit_ts, region_end=region_end, safe_point=safe_point)
        case LeaseCommand():
            return write_lease(engine, request, safe_point=safe_point)
        case PrewriteUpdatesRequest():
            return prewrite_updates(engine, request, commit_ts=commit_ts, limits=limits, safe_point=safe_point)
        case CheckedPrewriteRequest():
            return checked_prewrite(engine, request, commit_ts=commit_ts, safe_point=safe_point)
        case PrewriteRequest():
            return prewrite(engine, request, commit_ts=commit_ts, safe_point=safe_point)
        case CommitRequest():
            return commit(engine, request, collected=collected)
        case BatchRollbackRequest():
            return rollback(engine, request)
        case ResolveLockRequest():
            return resolve(engine, request, region_start=region_start, region_end=region_end, limits=limits)
        case CheckTxnStatusRequest():
            return check_txn_status(engine, request, collected=collected)
        case TxnHeartbeatRequest():
            return heartbeat(engine, request)
        case AtomicRequest():
            return atomic(engine, request, commit_ts=commit_ts, ts_limit=ts_limit, limits=limits, safe_point=safe_point)
        case DeleteRangeRequest():
            return delete_range(
                engine,
                request,
                commit_ts=commit_ts,
                ts_limit=ts_limit,
                region_start=region_start,
                region_end=region_end,
                limits=limits,
                safe_point=safe_point,
            )
        case GcRequest():
            return gc(engine, request, region_start=region_start, region_end=region_end, limits=limits)
        case _:
            assert_never(request)


def evaluate_read(
    reader: Reader,
    request: ReadRequest,
    *,
    safe_point: Ts = NO_TS,
    region_start: bytes = b"",
    region_end: bytes = b"",
    limits: Limits = LIMITS,
    index: RangeIndex | None = None,
    recent: RecentChanges | None = None,
    search: Search | None = None,
    leaders: Leaders | None = None,
    newest: NewestValues | None = None,
) -> KvReply | ErrorDetail:
    """Answer one read request from the state of `reader`. Ranges are clipped to the region.

    A read at timestamp 0 is never refused, because no version exists at this timestamp that could have been collected.
    `index` is passed to `scan`, `recent` to `changes`, and `search` to both. They only make reads faster.

    REQUIRES: validate(request, limits) found nothing; the caller has checked that this replica may serve reads.
    """
    if NO_TS < request.ts < safe_point:
        return SnapshotTooOld(request.ts, safe_point)
    match request:
        case GetRequest():
            return get(reader, request.key, request.ts)
        case BatchGetRequest():
            return batch_get(reader, request.keys, request.ts, bytes_max=limits.batch_get_bytes_max)
        case ScanRequest():
            start = max(request.start, region_start)
            end = min(request.end or region_end, region_end or request.end)
            limit = min(request.limit, limits.scan_pairs_max)
            if request.count_only and not (request.reverse or request.expiring_only):
                return count(reader, start, end, request.ts, limit, limits.scan_visited_max, request.records, index)
            if isinstance(request, CheckedScan) and not (request.reverse or request.keys_only or request.expiring_only):
                return checked_scan(
                    reader,
                    start,
                    end,
                    request.ts,
                    limit,
                    bytes_max=limits.scan_bytes_max,
                    visited_max=limits.scan_visited_max,
                    work_max=request.work_max,
                    index=index,
                )
            return scan(
                reader,
                start,
                end,
                request.ts,
                limit,
                bytes_max=limits.scan_bytes_max,
                visited_max=limits.scan_visited_max,
                reverse=request.reverse,
                keys_only=request.keys_only,
                expiring_only=request.expiring_only,
                index=index,
                search=search,
            )
        case LookupRequest():
            return lookup(reader, request, region_start, region_end, limits, index, leaders, NO_TS, newest)
        case ChangesRequest():
            if request.after_ts < safe_point:  # versions above this timestamp may have been collected
                return SnapshotTooOld(request.after_ts, safe_point)
            return changes(
                reader,
                request,
                max(request.start, region_start),
                min(request.end or region_end, region_end or request.end),
                limits=limits,
                recent=recent,
                search=search,
            )
        case RefreshRequest():
            if request.start_ts < safe_point:  # deletions above this timestamp may have been collected
                return SnapshotTooOld(request.start_ts, safe_point)
            return refresh(
                reader,
                request.reads,
                request.start_ts,
                request.ts,
                versions_ts=request.ts,
                visited_max=limits.scan_visited_max,
                index=index,
            )
        case _:
            assert_never(request)
