"""Reads of changes: the puts and deletes of a range that were committed between two timestamps. Clients use these reads
to watch a range.

- Like a scan, a read of changes is a snapshot read at `ts`: a lock that may still commit at or below `ts` refuses the
  request. So the pages have every change of the range up to `ts`, and no transaction is only partly included.
- A delete of a key without a value is no change, and neither is a committed LOCK.
- A page ends when it reaches a limit on changes, bytes or records read, even between the changes of one key, and says
  where the next page starts. Every page makes progress.
- If the region keeps its recent commits in memory (recent_changes.py), only the recorded commits are read. Otherwise
  a search finds the keys that have changed (search.py).

evaluate.py clips the range to the region and refuses requests whose changes may have been collected.
"""

from collections.abc import Iterator
from typing import Final

from nokv.mvcc.key_state import newest_commit, newest_version, read_value
from nokv.mvcc.limits import Limits
from nokv.mvcc.records import NO_TS, CommitRecord, WriteKind, decode_commit, permanent_short_value
from nokv.mvcc.scan import Locks
from nokv.mvcc.watch.recent_changes import Entry, RecentChanges
from nokv.mvcc.watch.search import Search
from nokv.proto.errors import KeyIsLocked
from nokv.proto.ids import Ts
from nokv.proto.kv import ChangesReply, ChangesRequest, KeyChange
from nokv.storage.engine import ColumnFamily, Reader
from nokv.storage.keys import (
    TS_BYTES,
    decode_key,
    decode_own_key,
    decode_ts,
    encode_bounds,
    encode_key,
    encode_ts,
)

_WRITE: Final = ColumnFamily.WRITE


def changes(
    reader: Reader,
    request: ChangesRequest,
    start: bytes,
    end: bytes,
    *,
    limits: Limits,
    recent: RecentChanges | None = None,
    search: Search | None = None,
) -> ChangesReply | KeyIsLocked:
    """A page of the changes of start <= key < end (b"" as end: unbounded) with after_ts < commit_ts <= ts.

    `recent` has the recent commits of the region that contains the range, and `search` the summaries of the engine.
    They affect the cost and the ends of pages, but not the changes.

    REQUIRES: validate(request) found nothing.
    """
    low, high = encode_bounds(start, end)
    after_ts = request.after_ts
    ts = request.ts
    locks = Locks(reader, low, high, ts, reverse=False)
    if after_ts == ts:
        return _fence(locks, limits)
    recorded = None if recent is None else recent.commits(low, high, after_ts)
    page = _Page(reader, limits, limit=request.limit, previous=request.previous)
    if recorded is None:
        candidates = (search or Search(None)).changed(reader, low, high, after_ts, ts)
    elif locks.encoded or request.start_ts:
        candidates = ((key, 1) for key in dict.fromkeys([entry[1][:-TS_BYTES] for entry in recorded]))
    else:
        return page.of_recorded(recorded, ts)
    continued = encode_key(request.start) if request.start_ts else b""
    for encoded, cost in candidates:
        if page.is_full():
            return page.ended_before(locks.nearer(encoded))
        while locks.reached(encoded):
            if page.is_full():
                return page.ended_before(locks.encoded)
            if (blocked := locks.step()) is not None:
                return blocked
            page.visited += 1
        first_ts = min(ts, request.start_ts) if encoded == continued else ts
        rest_ts = page.add_key(encoded, first_ts, after_ts)
        if rest_ts:
            return page.ended_before(encoded, rest_ts)
        page.visited += cost
    while locks.encoded:
        if page.is_full():
            return page.ended_before(locks.encoded)
        if (blocked := locks.step()) is not None:
            return blocked
        page.visited += 1
    return ChangesReply(tuple(page.changes))


def _fence(locks: Locks, limits: Limits) -> ChangesReply | KeyIsLocked:
    """Answer a fence, which is a request with after_ts == ts. A fence returns no changes and only checks for locks.

    A fence reports only locks on the primaries of transactions, because a read at LATEST ignores these locks. Other
    locks need no report, because they block every read anyway.
    """
    visited = 0
    while locks.encoded:
        if visited >= limits.scan_visited_max:
            return ChangesReply((), more=True, resume=decode_key(locks.encoded))
        blocked = locks.step()
        if blocked is not None:
            if blocked.key == blocked.primary:
                return blocked
            locks.skip()
        visited += 1
    return ChangesReply(())


class _Page:
    """The changes of one reply."""

    __slots__ = ("_limit", "_limits", "_previous", "_reader", "_size", "changes", "visited")

    def __init__(self, reader: Reader, limits: Limits, *, limit: int, previous: bool) -> None:
        self._reader: Final = reader
        self._limits: Final = limits
        self._limit: Final = min(limit, limits.scan_pairs_max)
        self._previous: Final = previous

        self.changes: list[KeyChange] = []
        self._size = 0
        self.visited = 0
        """Number of records that were read."""

    def is_full(self) -> bool:
        """Whether a limit ends the page."""
        limits = self._limits
        return (
            len(self.changes) >= self._limit
            or self._size >= limits.scan_bytes_max
            or self.visited >= limits.scan_visited_max
        )

    def ended_before(self, encoded: bytes, rest_ts: Ts = NO_TS) -> ChangesReply:
        """The reply if the page ends before this key, or before the key's commit at `rest_ts`."""
        return ChangesReply(tuple(self.changes), more=True, resume=decode_key(encoded), resume_ts=rest_ts)

    def of_recorded(self, recorded: list[Entry], ts: Ts) -> ChangesReply:
        """Build the reply from recorded commits, for a range without locks. Most changes need no read of the engine.

        This is the usual case of a watch that keeps up. `python -m ops.cluster_tests watch-cost` measures it.
        """
        found = self.changes
        for commit_ts, stored, raw in recorded:
            if commit_ts > ts:
                continue
            encoded = stored[:-TS_BYTES]
            if self.is_full():
                return self.ended_before(encoded, commit_ts)
            value = None if self._previous else permanent_short_value(raw)
            if value is None:
                self._add_commit(encoded, commit_ts, decode_commit(raw))
            else:
                found.append(KeyChange(decode_own_key(encoded), commit_ts, value))
                self._size += len(encoded) + len(value)
        return ChangesReply(tuple(found))

    def add_key(self, encoded: bytes, first_ts: Ts, after_ts: Ts) -> Ts:
        """Add the changes of a key, the newest first. Returns the timestamp of the first commit that did not fit into
        the page, or 0."""
        is_first = True
        for commit_ts, record in _commits(self._reader, encoded, first_ts, after_ts):
            if self.is_full() and not is_first:
                return commit_ts
            is_first = False
            self._add_commit(encoded, commit_ts, record)
        return NO_TS

    def _add_commit(self, encoded: bytes, commit_ts: Ts, record: CommitRecord) -> None:
        """Add a commit if it is a change."""
        self.visited += 1
        if record.kind is WriteKind.LOCK:
            return
        is_delete = record.kind is WriteKind.DELETE
        replaced = self._replaced(encoded, commit_ts) if is_delete or self._previous else None
        if is_delete and replaced is None:
            return
        key = decode_key(encoded)
        value = read_value(self._reader, encoded, record)
        previous = read_value(self._reader, encoded, replaced) if self._previous and replaced is not None else None
        self.changes.append(KeyChange(key, commit_ts, value, record.expire_ms, previous))
        self._size += len(key) + len(value or b"") + len(previous or b"")

    def _replaced(self, encoded: bytes, commit_ts: Ts) -> CommitRecord | None:
        """The version whose value a commit has replaced, or None if the key had no value."""
        self.visited += 1
        version = newest_version(self._reader, encoded, newest_commit(self._reader, encoded, Ts(commit_ts - 1)))
        return version[1] if version is not None and version[1].has_value_at(commit_ts) else None


def _commits(reader: Reader, encoded: bytes, first_ts: Ts, after_ts: Ts) -> Iterator[tuple[Ts, CommitRecord]]:
    """The commits of a key at or below `first_ts` and above `after_ts`, the newest first."""
    for stored, raw in reader.scan(_WRITE, encoded + encode_ts(first_ts), encoded + encode_ts(after_ts)):
        yield decode_ts(stored), decode_commit(raw)
