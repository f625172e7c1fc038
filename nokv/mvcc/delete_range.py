"""Range deletion: deletes the keys of a range that were visible at start_ts and were not changed since. Each request
deletes a bounded number of keys. Deleting key by key would cost one request for each key.

- A key that is written after start_ts keeps its new value, as if the deletion had come first. So the deletion never
  conflicts, and a repeated request never deletes later writes.
- A transaction that committed a LOCK on a key was promised that the key does not change before this commit. So the
  deletion of such a key gets a higher commit_ts than the LOCK.
- Each key is deleted exactly once.
- The whole request is refused if a key to be deleted is locked, or if a lock in the range may still commit a change
  that is visible at start_ts.

gc.py removes the dead versions later.
"""

from dataclasses import dataclass

from nokv.mvcc.key_state import (
    ROLLED_BACK,
    StoredCommit,
    locked_error,
    newest_version,
    outcome_of,
)
from nokv.mvcc.limits import ApplyLimits
from nokv.mvcc.reader import blocks
from nokv.mvcc.records import (
    NO_TS,
    CommitRecord,
    WriteKind,
    decode_commit,
    decode_lock,
    encode_commit,
    encode_raised_record,
    is_deletion,
    is_lock,
    is_permanent_put,
)
from nokv.mvcc.runs import Run, commit_run, has_any
from nokv.mvcc.scan import Skips, versions_up
from nokv.proto.errors import KeyIsLocked, SnapshotTooOld, WriteConflict
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import DeleteRangeReply, DeleteRangeRequest
from nokv.storage.engine import ColumnFamily, Engine, Reader
from nokv.storage.keys import TS_BYTES, after_versions, decode_key, decode_ts, encode_bounds, encode_ts


@dataclass
class _Targets:
    """The keys that one request deletes, and the key at which it stopped."""

    keys: dict[bytes, Ts]
    """Encoded keys in order. Each key is mapped to the timestamp at which an earlier execution of this request deleted
    the key, or to 0."""
    newest: dict[bytes, Ts]
    """The newest commit of each key."""
    resume: bytes = b""
    """Encoded key at which the next request continues, b"" at the end of the range."""


def delete_range(
    engine: Engine,
    request: DeleteRangeRequest,
    *,
    commit_ts: Ts,
    ts_limit: Ts,
    region_start: bytes,
    region_end: bytes,
    limits: ApplyLimits,
    safe_point: Ts = NO_TS,
) -> DeleteRangeReply | KeyIsLocked | WriteConflict | SnapshotTooOld:
    """Delete up to `limit` keys of start <= key < end that were visible at start_ts and not changed since.

    The deletion is committed at `commit_ts`, or just above the newest committed LOCK on one of the keys, up to
    `ts_limit`. A WriteConflict has one of two reasons. With conflict_commit_ts 0, the transaction was rolled back on
    one of the keys. With another conflict_commit_ts, the required timestamp is above `ts_limit`, and the request may
    succeed after the leader has learned a later timestamp, for example from a read.

    REQUIRES: validate(request) found nothing; commit_ts > start_ts and > every timestamp this region has read at. The
    leader must treat start_ts as a read timestamp, so that no later write is committed below start_ts.
    """
    assert commit_ts > request.start_ts
    if request.start_ts < safe_point:
        return SnapshotTooOld(request.start_ts, safe_point)
    end = min(request.end or region_end, region_end or request.end)
    low, high = encode_bounds(max(request.start, region_start), end)
    if (reply := _delete_run(engine, request, low, high, commit_ts, limits)) is not None:
        return reply

    targets = _collect(engine, request, low, high, limits)
    stopped = _first_lock(engine, request, low, high, targets, limits) or _first_rollback(engine, request, targets)
    if stopped is not None:
        return stopped
    new = {encoded: targets.newest[encoded] for encoded, deleted_ts in targets.keys.items() if not deleted_ts}
    if new:
        highest = max(new, key=new.__getitem__)
        if new[highest] >= max(commit_ts, ts_limit):
            return WriteConflict(decode_key(highest), b"", request.start_ts, request.start_ts, new[highest])
        commit_ts = max(commit_ts, Ts(new[highest] + 1))
    for encoded, newest_ts in new.items():
        _delete(engine, encoded, request.start_ts, commit_ts, raised=newest_ts > request.start_ts)
    return DeleteRangeReply(
        deleted=len(targets.keys),
        more=bool(targets.resume),
        resume=decode_key(targets.resume) if targets.resume else b"",
        commit_ts=Ts(max((deleted_ts or commit_ts for deleted_ts in targets.keys.values()), default=0)),
    )


def _delete_run(
    engine: Engine, request: DeleteRangeRequest, low: bytes, high: bytes, commit_ts: Ts, limits: ApplyLimits
) -> DeleteRangeReply | None:
    """Delete a page in one pass (runs.py). Returns None and writes nothing if the page has a lock, a commit above
    start_ts, a committed LOCK or a record of this transaction."""
    start_ts = request.start_ts
    started = encode_ts(start_ts)
    limit = min(request.limit, limits.delete_range_keys_max)
    keys: list[bytes] = []
    newest: list[StoredCommit | None] = []
    resume = b""
    visited = 0
    is_adjacent = True
    skipped = False  # whether a key without a value has followed the last key
    for encoded, commit, _cost in versions_up(engine, low, high, Skips(None, LATEST, empty_since=LATEST)):
        if len(keys) >= limit or visited >= limits.delete_range_visited_max:
            resume = encoded
            break
        visited += 1
        if commit is None or commit[0] < encoded + started:  # newer timestamps sort first
            return None
        raw = commit[1]
        if not is_permanent_put(raw):
            if is_lock(raw):
                return None
            if is_deletion(raw) or not decode_commit(raw).has_value_at(start_ts):
                skipped = bool(keys)
                continue
        if skipped:
            is_adjacent = False
        keys.append(encoded)
        newest.append(commit)

    if next(engine.scan(ColumnFamily.LOCK, low, resume or high), None) is not None:
        return None
    if has_any(engine, ColumnFamily.DEFAULT, keys, started):
        return None
    if keys:
        record = encode_commit(CommitRecord(WriteKind.DELETE, start_ts))
        commit_run(engine, Run(keys, newest, is_adjacent), commit_ts, [record] * len(keys))
    return DeleteRangeReply(
        len(keys), bool(resume), decode_key(resume) if resume else b"", commit_ts if keys else NO_TS
    )


def _collect(reader: Reader, request: DeleteRangeRequest, low: bytes, high: bytes, limits: ApplyLimits) -> _Targets:
    """Find the keys to delete, until a limit is reached."""
    limit = min(request.limit, limits.delete_range_keys_max)
    targets = _Targets({}, {})
    visited = 0
    found = reader.seek(ColumnFamily.WRITE, low)
    while found is not None and (not high or found[0] < high):
        encoded = found[0][:-TS_BYTES]
        if len(targets.keys) >= limit or visited >= limits.delete_range_visited_max:
            targets.resume = encoded
            break
        visited += 1
        deleted_ts = _deletion_ts(reader, request, encoded, found)
        if deleted_ts is not None:
            targets.keys[encoded], targets.newest[encoded] = deleted_ts, decode_ts(found[0])
        found = reader.seek(ColumnFamily.WRITE, after_versions(encoded))
    return targets


def _deletion_ts(reader: Reader, request: DeleteRangeRequest, encoded: bytes, newest: tuple[bytes, bytes]) -> Ts | None:
    """Decide whether the request deletes a key.

    Returns 0 if the key must be deleted, and None if it must stay. If an earlier execution of this request has deleted
    the key, returns the commit_ts of that deletion.
    """
    newest_ts = decode_ts(newest[0])
    start_ts = request.start_ts
    outcome = outcome_of(reader, encoded, start_ts) if newest_ts > start_ts else None
    if outcome:
        return outcome
    version = newest_version(reader, encoded, (newest_ts, decode_commit(newest[1])))
    visible = version is not None and version[0] <= start_ts and version[1].has_value_at(start_ts)
    return NO_TS if visible else None


def _delete(engine: Engine, encoded: bytes, start_ts: Ts, commit_ts: Ts, *, raised: bool) -> None:
    """Write the commit record. If the deletion is committed above another commit that is newer than start_ts, also
    write a RAISED record."""
    record = encode_commit(CommitRecord(WriteKind.DELETE, start_ts, None, NO_TS, raised))
    engine.put(ColumnFamily.WRITE, encoded + encode_ts(commit_ts), record)
    if raised:
        engine.put(ColumnFamily.DEFAULT, encoded + encode_ts(start_ts), encode_raised_record(commit_ts, None))


def _first_lock(
    reader: Reader, request: DeleteRangeRequest, low: bytes, high: bytes, targets: _Targets, limits: ApplyLimits
) -> KeyIsLocked | None:
    """The first lock that refuses the request. If there are too many locks to check, this shortens `targets`, so that
    the request ends before the first unchecked lock.
    """
    bound = targets.resume or high
    for visited, (encoded, raw) in enumerate(reader.scan(ColumnFamily.LOCK, low, bound)):
        if visited >= limits.delete_range_visited_max:
            targets.keys = {key: ts for key, ts in targets.keys.items() if key < encoded}
            targets.resume = encoded
            return None
        key = decode_key(encoded)
        lock = decode_lock(raw)
        if targets.keys.get(encoded) == 0 or blocks(lock, key, request.start_ts):
            return locked_error(key, lock)
    return None


def _first_rollback(reader: Reader, request: DeleteRangeRequest, targets: _Targets) -> WriteConflict | None:
    """The refusal if this start_ts was rolled back on a key to be deleted: a rolled back transaction never commits."""
    for encoded, deleted_ts in targets.keys.items():
        if not deleted_ts and outcome_of(reader, encoded, request.start_ts, NO_TS) == ROLLED_BACK:
            return WriteConflict(decode_key(encoded), b"", request.start_ts, request.start_ts, ROLLED_BACK)
    return None
