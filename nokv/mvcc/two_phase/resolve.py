"""Resolves locks of transactions whose outcome is known. A client that crashes after the primary was decided leaves
locks on other keys. A reader that finds the lock of a crashed client asks the primary's region for the outcome
(txn_status.py) and then resolves the locks. Clients also use ResolveLock for their own transactions, many at once.

- Keys without a lock of the transaction are skipped and get no rollback record. The reply counts only the locks that
  this request committed or rolled back. Pinned locks are skipped too (lease.py).
- A request reads a bounded number of locks and returns the key at which the next request continues.
- A request resolves all locks that it has found. But if one commit timestamp is too low, it resolves no lock.
"""

from collections.abc import Iterator

from nokv.mvcc.limits import ApplyLimits
from nokv.mvcc.records import LockRecord, decode_lock
from nokv.mvcc.runs import RUN_KEYS_MIN
from nokv.mvcc.two_phase.commit import check_commit_ts, commit_lock, commit_locks
from nokv.mvcc.two_phase.rollback import rollback_lock
from nokv.proto.errors import CommitTsTooLow
from nokv.proto.ids import Ts
from nokv.proto.kv import ResolveLockReply, ResolveLockRequest, TxnOutcome
from nokv.storage.engine import ColumnFamily, Engine, Reader
from nokv.storage.keys import decode_key, encode_bounds, encode_key

Held = dict[bytes, tuple[bytes, LockRecord, Ts]]
"""The locks to resolve, by encoded key. Each has its key, its record, and the commit_ts, or 0 for a rollback."""


def resolve(
    engine: Engine, request: ResolveLockRequest, *, region_start: bytes, region_end: bytes, limits: ApplyLimits
) -> ResolveLockReply | CommitTsTooLow:
    """Commit (commit_ts > 0) or roll back (0) the locks of each transaction on the keys that the request names. A
    request without keys resolves one transaction's locks anywhere in the region.

    REQUIRES: validate(request) found nothing.
    """
    is_run = len(request.keys) >= RUN_KEYS_MIN and not request.others
    if is_run and (count := commit_locks(engine, request.keys, request.start_ts, request.commit_ts)):
        return ResolveLockReply(count, False, b"")

    resume = b""
    if request.keys:
        held: Held = {}
        for decided in _all_decided(request):
            _find(engine, decided, held)
    else:
        start = max(region_start, request.start)
        held, resume = _held_in(engine, request, start, region_end, limits.resolve_visited_max)
    for key, lock, commit_ts in held.values():
        if commit_ts and (low := check_commit_ts(key, lock, commit_ts)) is not None:
            return low
    for encoded, (_, lock, commit_ts) in held.items():
        if commit_ts:
            commit_lock(engine, encoded, lock, commit_ts)
        else:
            rollback_lock(engine, encoded, lock)
    return ResolveLockReply(len(held), bool(resume), resume)


def _all_decided(request: ResolveLockRequest) -> Iterator[TxnOutcome]:
    yield TxnOutcome(request.start_ts, request.commit_ts, request.keys)
    yield from request.others


def _find(reader: Reader, decided: TxnOutcome, held: Held) -> None:
    """Add the transaction's locks on the named keys."""
    for key in decided.keys:
        encoded = encode_key(key)
        raw = reader.get(ColumnFamily.LOCK, encoded)
        if raw is not None and (lock := decode_lock(raw)).start_ts == decided.start_ts and not lock.is_pinned:
            held.setdefault(encoded, (key, lock, decided.commit_ts))


def _held_in(
    reader: Reader, request: ResolveLockRequest, start: bytes, end: bytes, visited_max: int
) -> tuple[Held, bytes]:
    """The transaction's locks among the first `visited_max` locks of a range, and the key at which to continue. That
    key is b"" if the range is finished.
    """
    held: Held = {}
    low, high = encode_bounds(start, end)
    for visited, (encoded, raw) in enumerate(reader.scan(ColumnFamily.LOCK, low, high)):
        if visited >= visited_max:
            return held, decode_key(encoded)
        lock = decode_lock(raw)
        if lock.start_ts == request.start_ts and not lock.is_pinned:
            held[encoded] = decode_key(encoded), lock, request.commit_ts
    return held, b""
