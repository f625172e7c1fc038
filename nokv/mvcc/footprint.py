"""Describes a request by the keys, timestamps and work that it involves.

A worker computes this footprint once for each request, so that its queues, checks and statistics need not tell the
kinds of requests apart.

Every decoded request has a footprint, even if `validate` refuses it.
"""

from collections.abc import Sequence
from operator import attrgetter
from typing import Final, assert_never

from nokv.mvcc.records import NO_TS
from nokv.proto import kv
from nokv.proto.ids import LATEST, Ts, start_of_step

RANGE_KEYS: Final = 1024
"""The estimated cost (`Footprint.work`) of a command over a range, in keys.

Such a command may read thousands of keys (ApplyLimits), and each read takes a microsecond.
"""
REFRESHED_RANGE_KEYS: Final = 256
"""The estimated cost (`Footprint.work`) of checking that the ranges which a transaction has read are unchanged.

The check reads up to ApplyLimits.refresh_visited_max records, at 1 µs each.
"""

_BLIND_OPS: Final = frozenset({kv.MutationOp.PUT, kv.MutationOp.DELETE})
_UPDATES: Final = frozenset({kv.MutationOp.UPDATE})
_key: Final = attrgetter("key")
_op: Final = attrgetter("op")
_span: Final = attrgetter("key", "end")


class Footprint:
    """A request, together with the facts that a leader needs before the request is evaluated."""

    def __init__(
        self,
        request: kv.KvRequest,
        keys: tuple[bytes, ...] = (),
        read_ts: Ts = NO_TS,
        commit_ts: Ts = NO_TS,
        bounds: tuple[bytes, bytes] | None = None,
        spans: Sequence[kv.Span] = (),
        observes: bool = True,
        has_snapshot: bool = True,
        refreshes: bool = False,
        calls: int = 1,
        size: int = 1,
        page: int = 0,
        work: int = 1,
    ) -> None:
        self.request = request
        self.keys = keys
        """The keys that the request reads or writes."""
        self.read_ts = read_ts
        """The timestamp at which the request reads, or 0.

        The leader assigns only higher commit timestamps afterwards. Writes have a read timestamp too, because the
        result of a check or of a delete_range must remain valid at start_ts.
        """
        self.commit_ts = commit_ts
        """The commit timestamp in the request, or a lower bound for it. 0 if the request has neither."""
        self.bounds = bounds
        """The range that the request reads or writes. An empty end means the end of the region."""
        self.spans = spans
        """Further keys and ranges that the request depends on."""

        self.observes = observes
        """Whether the request depends on the data at `read_ts`.

        A write without this dependency, such as a blind put, commits above all existing versions.
        """
        self.has_snapshot = has_snapshot
        """Whether the client has read a snapshot at start_ts.

        If not, start_ts only identifies the write and does not show how old the write is.
        """
        self.refreshes = refreshes
        """Whether applying the write also checks that the transaction's reads are unchanged (refresh.py)."""

        self.calls = calls
        """The number of client calls in the request. A client combines the calls of concurrent tasks."""
        self.size = size
        """The number of keys or items that the request names."""
        self.page = page
        """The number of keys that the request may find in its range."""
        self.work = work
        """The cost of applying a write, in keys. A small request can cause much work."""

    def names(self, key: bytes) -> bool:
        """Whether the request reads or writes a key."""
        if self.bounds is not None and self.bounds[0] <= key and (not self.bounds[1] or key < self.bounds[1]):
            return True
        return key in self.keys

    def is_within(self, region_start: bytes, region_end: bytes) -> bool:
        """Whether everything that the request names lies in the region. An empty `region_end` is unbounded."""
        for key in self.keys:
            if (key < region_start or b"" < region_end <= key) and type(self.request) is not kv.LookupRequest:
                # A lookup is exempt: it reads an outside key from the region that has the key, or leaves the key out.
                return False
        if self.bounds is not None:
            start, end = self.bounds
            if start < region_start or (region_end and (start >= region_end or end > region_end)):
                return False
        return not self.spans or kv.are_within(self.spans, region_start, region_end)


def footprint_of(request: kv.KvRequest) -> Footprint:
    """The footprint of a request."""
    match request:
        case kv.GetRequest():
            return Footprint(request, (request.key,), _snapshot(request.ts))
        case kv.OnePhaseRequest():
            return _one_phase(request)
        case kv.LookupRequest():
            keys = request.keys
            page = max(0, request.limit)
            bounds = (request.start, request.end) if page else None
            found = Footprint(request, keys, _snapshot(request.ts), bounds=bounds, size=len(keys), page=page)
            if request.pages:
                found.spans = [(one.start, one.end) for one in request.pages]
                found.calls = len(request.pages)
                found.size = max(found.size, sum([one.limit for one in request.pages]))
            return found
        case kv.SequenceRequest():
            keys = (request.receipt,)
            claim = request.claim
            spans = request.spans
            size = len(request.appended) if claim is None else claim.limit * len(claim.marks)
            work = size if claim is None else size + claim.limit * (1 + len(claim.unless) + len(claim.unless_prefixed))
            work += len(request.names)
            return Footprint(request, keys, request.start_ts, spans=spans, has_snapshot=False, size=size, work=work)
        case kv.BatchGetRequest():
            keys = request.keys
            return Footprint(request, keys, _snapshot(request.ts), calls=len(keys) or 1, size=len(keys))
        case kv.ScanRequest() | kv.ChangesRequest():
            bounds = request.start, request.end
            return Footprint(request, (), _snapshot(request.ts), bounds=bounds, page=max(0, request.limit))
        case kv.AtomicRequest():
            return Footprint(request, (request.key,), request.start_ts, observes=False, has_snapshot=False)
        case kv.PrewriteRequest():
            keys = tuple(map(_key, request.mutations))
            return Footprint(request, keys, request.start_ts, request.min_commit_ts, size=len(keys), work=len(keys))
        case kv.CommitRequest() | kv.BatchRollbackRequest():
            keys = request.keys
            commit_ts = request.commit_ts if isinstance(request, kv.CommitRequest) else NO_TS
            return Footprint(request, keys, NO_TS, commit_ts, size=len(keys), work=len(keys) or RANGE_KEYS)
        case kv.ResolveLockRequest():
            keys = request.keys + tuple([key for decided in request.others for key in decided.keys])
            commit_ts = max([request.commit_ts, *[decided.commit_ts for decided in request.others]])
            bounds = None if request.keys else (request.start, b"")
            calls = 1 + len(request.others)
            work = len(keys) or RANGE_KEYS
            return Footprint(request, keys, NO_TS, commit_ts, bounds, calls=calls, size=len(request.keys), work=work)
        case kv.RefreshRequest():
            return Footprint(request, (), _snapshot(request.ts), spans=request.reads, size=len(request.reads))
        case kv.CheckTxnStatusRequest():
            return Footprint(request, (request.primary,), commit_ts=_snapshot(request.caller_start_ts))
        case kv.TxnHeartbeatRequest():
            return Footprint(request, (request.primary,))
        case kv.DeleteRangeRequest():
            bounds = request.start, request.end
            return Footprint(request, (), request.start_ts, bounds=bounds, page=max(0, request.limit), work=RANGE_KEYS)
        case kv.GcRequest():
            return Footprint(request, bounds=(request.start, b""))
        case _:
            assert_never(request)


def _one_phase(write: kv.OnePhaseRequest) -> Footprint:
    keys = tuple(map(_key, write.mutations))
    ops = map(_op, write.mutations)
    found = Footprint(write, keys, write.start_ts, write.min_commit_ts, has_snapshot=not write.blind, size=len(keys))
    if not isinstance(write, kv.ExtendedOnePhaseRequest):
        found.calls = found.work = len(keys)
        found.observes = not (write.blind and _BLIND_OPS.issuperset(ops))
        return found
    conditions = write.conditions if isinstance(write, kv.ConditionalWriteRequest) else ()
    spans = found.spans = (*write.reads, *map(_span, conditions))
    # When the entry is applied, it checks the transaction's reads at min_commit_ts or later. Later writes must not
    # commit below that check. So record a read at min_commit_ts, rounded down to a timestamp of the oracle.
    found.read_ts = max(write.start_ts, start_of_step(write.min_commit_ts))
    found.observes = bool(spans) or not _UPDATES.issuperset(ops)
    found.refreshes = type(write) is kv.ExtendedOnePhaseRequest and bool(spans)
    ends = [end for _, end in spans if end is not None]
    found.work = len(keys) + len(spans) + (REFRESHED_RANGE_KEYS if ends else 0)
    return found


def _snapshot(ts: Ts) -> Ts:
    return NO_TS if ts == LATEST else ts
