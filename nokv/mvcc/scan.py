"""Reads of key ranges at a timestamp, in pages of bounded work. A range may have few live keys between many dead
versions. So a page ends when it reaches a limit on pairs, bytes or records read, and says where the next page starts.
The scan is complete only when `more` is False. An empty page does not mean the end of the range.

- Every page makes progress. `versions_up` and `_versions_down` yield each key at most once, because the next page may
  begin at any yielded key. If a key were yielded twice, a page could end at the key at which it began, and the scan
  would never advance.
- The scan returns KeyIsLocked for the first blocking lock in its direction. Locks beyond the end of the page are
  ignored.
- The scan reads a limited number of records for each key, however many versions the key has. An index lets
  scans skip *runs* of dead keys, which are adjacent keys whose values were deleted or have expired.

evaluate.py clips the range to the region.
"""

from collections.abc import Iterator
from typing import Final

from nokv.mvcc.key_state import StoredCommit, locked_error, read_value, seek_commit, visible_version
from nokv.mvcc.reader import blocks
from nokv.mvcc.records import NO_TS, decode_commit, decode_lock, is_deletion, is_permanent_put, permanent_short_value
from nokv.mvcc.scan_index.range_index import RangeIndex
from nokv.mvcc.watch.search import Search
from nokv.proto.errors import KeyIsLocked
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import ScanReply
from nokv.storage.engine import ColumnFamily, Reader
from nokv.storage.keys import (
    TS_BYTES,
    after_versions,
    decode_key,
    decode_keys,
    encode_bounds,
    encode_ts,
    successor,
)

_LOCK: Final = ColumnFamily.LOCK
_WRITE: Final = ColumnFamily.WRITE
STEPS_MAX: Final = 8
"""Number of versions of one key that are read one by one before a seek skips the remaining ones. A seek costs about as
much as a few steps, and most keys have fewer versions."""

Found = tuple[bytes, StoredCommit | None, int]
"""An encoded key, its newest commit at or below the read timestamp, and the number of records read for it."""


def scan(
    reader: Reader,
    start: bytes,
    end: bytes,
    ts: Ts,
    limit: int,
    *,
    bytes_max: int,
    visited_max: int,
    reverse: bool = False,
    keys_only: bool = False,
    expiring_only: bool = False,
    index: RangeIndex | None = None,
    dead_since: Ts = NO_TS,
    search: Search | None = None,
) -> ScanReply | KeyIsLocked:
    """A page of the pairs of start <= key < end (b"" as end: unbounded) that are visible at `ts`.

    The page ends after the pair or record that reaches `bytes_max` or `visited_max`. If `more` is set, `resume` is the
    `start` of the next page, or its `end` with `reverse`. `index` is the range index of the engine that `reader` reads.
    With `expiring_only`, `search` skips the ranges without expiries. Both affect only where pages end. A scan at LATEST
    also returns expired values, so it skips only the keys that have had no value from `dead_since` on.
    With a `visited_max` of 0, the page is empty and only says where the next page starts.
    """
    assert limit >= 0
    assert bytes_max > 0
    assert visited_max >= 0
    if limit == 0:
        return ScanReply(())
    low, high = encode_bounds(start, end)
    empty_since = dead_since if ts == LATEST else ts
    skips = Skips(index if empty_since else None, ts, empty_since=empty_since)
    locks = Locks(reader, low, high, ts, reverse)

    if reverse:
        versions = _versions_down(reader, low, high, skips)
    elif expiring_only and search is not None:
        versions = _versions_that_may_expire(reader, low, high, skips, search)
    else:
        versions = versions_up(reader, low, high, skips)

    encoded_keys: list[bytes] = []
    values: list[bytes | None] = []
    expiries: list[tuple[int, int]] = []
    count = size = visited = 0

    def page(encoded: bytes = b"") -> ScanReply:
        """A page that ends before the key `encoded`, or the last page."""
        found = tuple(zip(decode_keys(encoded_keys), values))  # noqa: B905  # `strict` is slow
        if not encoded:
            return ScanReply(found, expiries=tuple(expiries))
        key = decode_key(encoded)
        return ScanReply(found, True, successor(key) if reverse else key, tuple(expiries))

    for encoded, commit, cost in versions:
        if count >= limit or size >= bytes_max or visited + skips.explored >= visited_max:
            return page(locks.nearer(encoded))
        while locks.encoded and locks.reached(encoded):
            if visited >= visited_max:
                return page(locks.encoded)
            blocked = locks.step()
            if blocked is not None:
                return blocked
            visited += 1
        visited += cost
        if commit is None:
            continue
        value = permanent_short_value(commit[1])  # This fast path avoids decoding the record (benchmark `scan`).
        if value is None or expiring_only:
            version = visible_version(reader, encoded, commit, ts)
            if version is None:
                continue
            skips.dead = 0  # `Skips` counts a key whose newest commit is a LOCK as dead, but this key has a value.
            if expiring_only and not version[1].expire_ms:
                continue
            if version[1].expire_ms:
                expiries.append((count, version[1].expire_ms))
            value = None if keys_only else read_value(reader, encoded, version[1])
        elif keys_only:
            value = None
        encoded_keys.append(encoded)
        values.append(value)
        count += 1
        size += len(encoded) // 9 * 8 + encoded[-1] - 0xFF + len(value or b"")  # the length of the decoded key
    while locks.encoded:
        if count >= limit or size >= bytes_max or visited >= visited_max:
            return page(locks.encoded)
        blocked = locks.step()
        if blocked is not None:
            return blocked
        visited += 1
    return page()


class Locks:
    """The locks of a range in scan direction. `encoded` is the key of the next lock, or b"" at the end."""

    __slots__ = ("_records", "_reverse", "_ts", "encoded", "raw")

    def __init__(self, reader: Reader, low: bytes, high: bytes, ts: Ts, reverse: bool) -> None:
        self._records = reader.scan(_LOCK, low, high, reverse=reverse)
        self._ts = ts
        self._reverse = reverse
        self.encoded, self.raw = next(self._records, (b"", b""))

    def reached(self, encoded: bytes) -> bool:
        """Whether the next lock lies at or before `encoded` in scan direction."""
        if not self.encoded:
            return False
        return self.encoded >= encoded if self._reverse else self.encoded <= encoded

    def nearer(self, encoded: bytes) -> bytes:
        """The next lock's key or `encoded`, whichever the scan reaches first."""
        return self.encoded if self.reached(encoded) else encoded

    def step(self) -> KeyIsLocked | None:
        """Move to the next lock, or return the refusal if the current one blocks the scan."""
        key = decode_key(self.encoded)
        lock = decode_lock(self.raw)
        if blocks(lock, key, self._ts):
            return locked_error(key, lock)
        self.skip()
        return None

    def skip(self) -> None:
        """Move to the next lock, even if the current one blocks."""
        self.encoded, self.raw = next(self._records, (b"", b""))


class Skips:
    """Finds the runs of adjacent deleted or expired keys that one scan can skip."""

    __slots__ = ("_empty_since", "_index", "_position", "dead", "explored", "ts")

    def __init__(self, index: RangeIndex | None, ts: Ts, *, empty_since: Ts) -> None:
        """The scan reads at `ts`, and skips keys that have had no value from `empty_since` on."""
        self._index: Final = index
        self._empty_since: Final = empty_since
        self._position = b""
        """The last dead key, or the end of the run that was skipped after it."""
        self.dead = 0
        """Number of keys without a value that were read one by one since the last key with a value."""
        self.explored = 0
        """Number of records that the index has read for this scan."""
        self.ts: Final = ts

    def beyond(self, encoded: bytes, raw: bytes, *, reverse: bool = False) -> bytes:
        """The key at which the scan continues after a key with this commit record.

        Returns b"" if nothing can be skipped.
        """
        index = self._index
        if index is None or _has_value(raw, self._empty_since):
            self.dead = 0
            return b""
        if not self.dead:
            index.before_scan()
        self.dead += 1
        if self.dead >= index.limits.run_keys_min:
            index.close_gap(encoded if reverse else self._position)
            self.explored += index.learn(encoded, self._empty_since)
        skip = index.skip_down if reverse else index.skip_up
        found = skip(encoded, self._empty_since)
        self._position = found or encoded
        return found


def _has_value(raw: bytes, ts: Ts) -> bool:
    """`CommitRecord.has_value_at` for the bytes of a record. Deletions and permanent values need not be decoded."""
    return not is_deletion(raw) and (is_permanent_put(raw) or decode_commit(raw).has_value_at(ts))


def versions_up(reader: Reader, low: bytes, high: bytes, skips: Skips) -> Iterator[Found]:
    """All keys of the range that have commits, in order, each with its newest commit at or below the timestamp.

    The walk reads record by record. It seeks only past a key with many versions, or a run of keys without a value.
    """
    read_at = encode_ts(skips.ts)
    while not high or low < high:
        current = b""
        decided = True
        cost = 0
        for commit in reader.scan(_WRITE, low, high):
            stored, raw = commit
            encoded = stored[:-TS_BYTES]
            if encoded != current:
                if not decided:
                    yield current, None, cost
                current = encoded
                decided = False
                cost = 0
            cost += 1
            if not decided and stored[-TS_BYTES:] >= read_at:  # newer timestamps sort first
                decided = True
                yield encoded, commit, cost
                if is_permanent_put(raw):
                    skips.dead = 0
                elif low := skips.beyond(encoded, raw):
                    break
            elif cost > STEPS_MAX:
                if not decided:
                    yield current, seek_commit(reader, current, skips.ts), cost + 1
                low = after_versions(current)
                break
        else:
            if not decided:
                yield current, None, cost
            return


def _versions_that_may_expire(reader: Reader, low: bytes, high: bytes, skips: Skips, search: Search) -> Iterator[Found]:
    """Like `versions_up`, but without the ranges in which no value has an expiry."""
    for start, end in search.expiring(low, high, skips.ts):
        skips.dead = 0  # the keys before `start` may have values
        for found in versions_up(reader, start, end, skips):
            search.records += found[2]
            yield found


def _versions_down(reader: Reader, low: bytes, high: bytes, skips: Skips) -> Iterator[Found]:
    """Like `versions_up`, but in descending order. One seek finds a key, and another seek finds its version."""
    bound = high
    read_at = encode_ts(skips.ts)
    while True:
        below = reader.seek_back(_WRITE, bound)
        if below is None or below[0] < low:
            return
        bound = encoded = below[0][:-TS_BYTES]
        if below[0][-TS_BYTES:] < read_at:  # newer timestamps sort first
            yield encoded, None, 1
            continue
        found = reader.seek(_WRITE, encoded + read_at)
        assert found is not None
        yield encoded, found, 2
        if is_permanent_put(found[1]):
            skips.dead = 0
        else:
            bound = skips.beyond(encoded, found[1], reverse=True) or encoded
