"""The refresh of a serializable transaction: confirms that its reads would have the same results at its commit
timestamp. The transaction then behaves as if it had run entirely at that timestamp.

- A *span* is a key or range that the transaction has read. It has changed if one of its keys has a version above
  start_ts, or a value that has expired since start_ts. A committed LOCK is no change. The keys of a range include those
  that did not exist at start_ts.
- A lock of another transaction that may commit at or below the commit timestamp refuses the refresh, as it would refuse
  any read.
- The work of one call is bounded. The reply says where the next call continues, and every call makes progress.

The leader ensures that nothing commits in the spans below the commit timestamp afterwards. The documentation of the
package `nokv.mvcc` explains why this makes transactions serializable.
"""

from collections.abc import Sequence
from typing import Final

from nokv.mvcc.key_state import StoredCommit, locked_error, newest_version, seek_commit
from nokv.mvcc.reader import blocks
from nokv.mvcc.records import decode_commit, decode_lock, is_permanent_put
from nokv.mvcc.scan import Skips, versions_up
from nokv.mvcc.scan_index.range_index import RangeIndex
from nokv.proto.errors import KeyIsLocked, ReadConflict
from nokv.proto.ids import Ts
from nokv.proto.kv import RefreshReply, Span
from nokv.storage.engine import ColumnFamily, Reader
from nokv.storage.keys import decode_key, decode_ts, encode_bounds, encode_key

_LOCK: Final = ColumnFamily.LOCK

RefreshRefusal = ReadConflict | KeyIsLocked


def refresh(
    reader: Reader,
    spans: Sequence[Span],
    start_ts: Ts,
    ts: Ts,
    *,
    versions_ts: Ts,
    visited_max: int,
    index: RangeIndex | None = None,
) -> RefreshReply | RefreshRefusal:
    """Check that the spans have not changed between `start_ts` and `ts`.

    Args:
        versions_ts: versions up to this timestamp count as changes. It is at least `ts`.
        visited_max: number of records after which the check ends.
        index: lets the check skip dead keys. The index differs between replicas and affects where the check ends, so a
            refresh within a log entry must pass None, or replicas could diverge.

    REQUIRES: the spans lie in the region.
    """
    check = _Check(reader, start_ts, ts, versions_ts, visited_max)
    for done, (start, end) in enumerate(spans):
        if check.visited >= visited_max:
            return RefreshReply(done, start)
        outcome = check.key(start) if end is None else check.range(start, end, index)
        if isinstance(outcome, bytes):
            return RefreshReply(done, outcome)
        if outcome is not None:
            return outcome
    return RefreshReply(len(spans))


class _Check:
    """The timestamps and the work of one refresh."""

    __slots__ = ("_reader", "_start_ts", "_ts", "_versions_ts", "_visited_max", "visited")

    def __init__(self, reader: Reader, start_ts: Ts, ts: Ts, versions_ts: Ts, visited_max: int) -> None:
        self._reader: Final = reader
        self._start_ts: Final = start_ts
        self._ts: Final = ts
        self._versions_ts: Final = versions_ts
        self._visited_max: Final = visited_max
        self.visited = 0

    def key(self, key: bytes) -> RefreshRefusal | None:
        """Check one key."""
        self.visited += 1
        encoded = encode_key(key)
        commit = seek_commit(self._reader, encoded, self._versions_ts)
        if commit is not None and (changed := self._change(encoded, commit)) is not None:
            return changed
        raw = self._reader.get(_LOCK, encoded)
        return None if raw is None else self._lock(encoded, raw)

    def range(self, start: bytes, end: bytes, index: RangeIndex | None) -> RefreshRefusal | bytes | None:
        """Check a range. If the limit is reached, returns the first key that was not checked."""
        self.visited += 1
        low, high = encode_bounds(start, end)
        resume = b""
        locked: KeyIsLocked | None = None
        for count, (encoded, raw) in enumerate(self._reader.scan(_LOCK, low, high)):
            if count >= self._visited_max:
                high = encoded
                resume = decode_key(encoded)
                break
            self.visited += 1
            if (locked := self._lock(encoded, raw)) is not None:
                break
        skips = Skips(index, self._versions_ts, empty_since=self._start_ts)
        is_first = True
        for encoded, commit, cost in versions_up(self._reader, low, high, skips):
            if not is_first and self.visited + skips.explored >= self._visited_max:
                resume = decode_key(encoded)
                break
            self.visited = self.visited + cost
            is_first = False
            if commit is not None and (changed := self._change(encoded, commit)) is not None:
                return changed
        self.visited += skips.explored
        return locked or resume or None

    def _change(self, encoded: bytes, commit: StoredCommit) -> ReadConflict | None:
        """Return a conflict if the key was changed or has expired since start_ts.

        `commit` is the key's newest commit.
        """
        commit_ts = decode_ts(commit[0])
        if commit_ts <= self._start_ts and is_permanent_put(commit[1]):
            return None
        version = newest_version(self._reader, encoded, (commit_ts, decode_commit(commit[1])))
        if version is None:
            return None
        if version[0] > self._start_ts:
            return ReadConflict(decode_key(encoded), self._start_ts, version[0])
        if version[1].has_value_at(self._start_ts) and not version[1].has_value_at(self._ts):
            return ReadConflict(decode_key(encoded), self._start_ts)
        return None

    def _lock(self, encoded: bytes, raw: bytes) -> KeyIsLocked | None:
        key = decode_key(encoded)
        lock = decode_lock(raw)
        return locked_error(key, lock) if lock.start_ts != self._start_ts and blocks(lock, key, self._ts) else None
