"""Divides the keys of an engine into buckets, and counts the bytes, records and keys in each. The engine reports every
change of WRITE and DEFAULT, so the counts do not drift, whichever code writes.

- The buckets cover all keys. A bucket begins at an encoded key, or between two versions of a key that has very many.
- A key is counted in the bucket that contains its encoded key, which sorts before all of its versions.
- A bucket that is not `estimated` has exactly the counts that a scan would find.

Each bucket also has a *summary* of its commits, with which watches skip it (nokv.mvcc.watch.search): upper bounds of
the timestamps and of the expiries, and a list of the latest commits (recent_keys.py). A bound that is too low would
lose events. So removals and scans without checksums never lower a bound, and a bound is unknown unless it is proven.

Each checkpoint stores the changed buckets in the same transaction as the data, together with the transaction's number.
If a program without buckets, such as an older version, has changed the data, the stored number (the *stamp*) differs
from the number of the engine's last transaction. The buckets are then replaced by the engine's estimate.

Format in META (keys.py): the stamp, and pages. A page is a MessagePack array of consecutive Buckets.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Final

import msgspec

from nokv.proto.ids import Ts, physical_ms
from nokv.storage.engine import (
    COUNTED_FAMILIES,
    SCAN_COST_BYTES,
    UNKNOWN_BOUND,
    Bucket,
    ColumnFamily,
    Engine,
    decode_stored,
)
from nokv.storage.expiry import EXPIRES, expiry_of
from nokv.storage.keys import BUCKET_PAGE_PREFIX, BUCKETS_KEY, TS_BYTES, has_timestamp, prefix_bounds
from nokv.storage.sizes.recent_keys import RecentKeys

BUCKET_RECORDS_MAX: Final = 8192
"""A bucket with more records is large, and must be cut. A scan of this many records takes 5 to 10 ms."""
BUCKET_BYTES_MAX: Final = 8 << 20
"""A bucket with more bytes is large too. This limit matters for long values."""
PAGE_BUCKETS: Final = 32
"""Number of buckets in a new page. A page is divided when it has twice as many. Random writes change most buckets
between two checkpoints, so storing each bucket under its own key would double the number of writes."""
NEW_COMMITS_MAX: Final = 4096
"""Number of commits that are collected before they enter the summaries together. For the adjacent keys of a bulk load,
this is much cheaper than entering each commit."""
RUN_RECORDS_MIN: Final = 8
"""Fewer new records of a bucket are counted faster one by one."""
TAIL_COST_MAX: Final = 64
"""Limit of the scan of one column family in `cut_before_run`. The scan delays a write, and may be in vain."""

_META: Final = ColumnFamily.META
_STAMP: Final = b"1 %d"
"""Version of the format, and the transaction whose data the buckets match."""
_TRACKED_STAMP: Final = b"2 %d"
"""A variant of _STAMP. It says that the stored records of the engine's Tracker (the garbage map) also match the data.

These records cannot have a separate stamp, because version 0.3 would not delete that stamp when a compaction renumbers
the transactions. An outdated stamp could then match a new number by chance.
"""
_encode: Final = msgspec.msgpack.Encoder().encode


def buckets_of(engine: Engine) -> Buckets:
    """The buckets of an engine. The first call opens them, and should come before the first write."""
    tally = engine.tally()
    return tally if isinstance(tally, Buckets) else Buckets(engine)


def cut_before_run(engine: Engine, key: bytes) -> None:
    """Begin a new bucket at an encoded key, from which on the caller is about to write many new keys.

    This counts only the few records above the key. Without it, `SizeMap.cut_large` would read every record of an
    ascending load again, which takes a fifth of the worker's time in a restore.
    """
    buckets = engine.tally()
    if not isinstance(buckets, Buckets) or engine.is_guarded:
        return
    at = buckets.index(key)
    whole = buckets.items[at]
    end = buckets.end(at)
    is_small = whole.records + whole.size_bytes // SCAN_COST_BYTES <= BUCKET_RECORDS_MAX // 2
    if is_small or whole.estimated or whole.start == key or has_timestamp(end):
        return

    commits, more_commits = engine.record_sizes(ColumnFamily.WRITE, key, end, TAIL_COST_MAX)
    txn_records, more_txn_records = engine.record_sizes(ColumnFamily.DEFAULT, key, end, TAIL_COST_MAX)
    if more_commits or more_txn_records:
        return
    records = commits + txn_records
    keys = {stored[:-TS_BYTES] for stored, _size in commits}
    upper = Bucket(key, sum([size for _key, size in records]), len(records), len(keys))
    buckets.replace(at, remainder(whole, upper, whole.start), upper)


def remainder(whole: Bucket, part: Bucket, start: bytes) -> Bucket:
    """A bucket from `start` on, with the counts of `whole` that are not in `part`."""
    return Bucket(
        start,
        max(whole.size_bytes - part.size_bytes, 0),
        max(whole.records - part.records, 0),
        max(whole.keys - part.keys, 0),
        whole.estimated,
    )


def was_tracked(engine: Engine) -> bool:
    """Whether a Tracker has stored its records with the last checkpoint, and nothing has changed since."""
    return _has_stamp(engine, _TRACKED_STAMP)


def _has_stamp(engine: Engine, stamp: bytes) -> bool:
    return engine.get(_META, BUCKETS_KEY) == stamp % (engine.transaction() - 1) and not engine.dirty_bytes()


class Buckets:
    """The buckets of one engine, in key order. This class is the engine's Tally."""

    __slots__ = ("_changed", "_engine", "_new_commits", "_pages", "_starts", "items", "large", "recent", "unknown")

    def __init__(self, engine: Engine) -> None:
        self._engine: Final = engine
        self._pages: Final[list[bytes]] = []
        """The lowest key of each stored page. A page has the buckets that start below the next page."""
        stored = self._load()
        self.items: Final = stored or _estimate(engine)
        self._starts: Final = [bucket.start for bucket in self.items]
        self._changed: Final[set[bytes]] = set() if stored else set(self._starts)
        """Starts of the buckets that were changed, added or removed since the last checkpoint."""
        self.large: Final = {bucket.start for bucket in self.items if is_large(bucket)}
        """Starts of the buckets that may be large."""
        self.unknown: Final = {bucket.start for bucket in self.items if lacks_summary(bucket)}
        """Starts of the buckets that may lack a summary."""
        self.recent: Final = RecentKeys()
        self._new_commits: Final[list[bytes]] = []
        """Keys of WRITE that `newest_ts` and `recent` do not cover yet."""
        engine.count(self)

    def index(self, key: bytes) -> int:
        """Index of the bucket that contains a stored key."""
        return bisect_right(self._starts, key) - 1

    def span(self, low: bytes, high: bytes) -> tuple[int, int]:
        """Slice of the buckets with low <= start < high (b"" as high: unbounded)."""
        return bisect_left(self._starts, low), bisect_left(self._starts, high) if high else len(self._starts)

    def end(self, at: int) -> bytes:
        """The end of a bucket; b"" for the last one."""
        return self._starts[at + 1] if at + 1 < len(self._starts) else b""

    def overlapping(self, low: bytes, high: bytes) -> range:
        """The indexes of the buckets with keys of a range. Their summaries are complete until the next write."""
        self._enter_new_commits()
        return range(self.index(low), self.span(low, high)[1])

    def replace(self, at: int, *parts: Bucket) -> None:
        """Replace a bucket by buckets that cover the same range. They inherit its summary."""
        whole = self.items[at]
        assert parts[0].start == whole.start
        # Without a new summary, one value with a long TTL would make all parts of a growing range seem to expire.
        has_doubtful_expiry = len(parts) > 1 and whole.expire_ms > physical_ms(Ts(whole.newest_ts))
        listed = self.recent.take(whole)
        for part in parts:
            part.newest_ts = whole.newest_ts
            part.expire_ms = whole.expire_ms
        if has_doubtful_expiry:
            parts[0].expire_ms = UNKNOWN_BOUND
        self._set(at, parts)
        self._enter(listed)

    def join(self, at: int) -> None:
        """Join a bucket with the next one."""
        following = self.items.pop(at + 1)
        self._changed.add(self._starts.pop(at + 1))
        listed = self.recent.take(self.items[at]) + self.recent.take(following)
        self._set(at, [joined(self.items[at], following)])
        self._enter(listed)

    def _set(self, at: int, parts: Sequence[Bucket]) -> None:
        starts = [part.start for part in parts]
        self.items[at : at + 1] = parts
        self._starts[at : at + 1] = starts
        self._changed.update(starts)
        self.large.update(part.start for part in parts if is_large(part))
        self.unknown.update(part.start for part in parts if lacks_summary(part))

    # ---- summaries ---------------------------------------------------------------------------------------------------

    def set_summary(self, at: int, newest_ts: int, expire_ms: int) -> None:
        """Set the bounds of a bucket. REQUIRES: a scan that verifies checksums and pages has just found them."""
        bucket = self.items[at]
        if bucket.newest_ts == UNKNOWN_BOUND:
            bucket.newest_ts = newest_ts
        bucket.expire_ms = expire_ms
        self._changed.add(bucket.start)

    def _enter_new_commits(self) -> None:
        self._enter(self._new_commits)
        self._new_commits.clear()

    def _enter(self, commits: list[bytes]) -> None:
        """Add keys of WRITE to the summaries of their buckets."""
        commits.sort()
        first = 0
        while first < len(commits):
            at = self.index(commits[first])
            end = self.end(at)
            last = bisect_left(commits, end, first) if end else len(commits)
            self.recent.add(self.items[at], commits[first:last])
            self._changed.add(self._starts[at])
            first = last

    # ---- Tally -------------------------------------------------------------------------------------------------------

    def added(self, key: bytes, size_bytes: int, is_first: bool, commit: bytes) -> None:
        """See Tally."""
        bucket = self.items[bisect_right(self._starts, key) - 1]
        bucket.size_bytes += size_bytes
        bucket.records += 1
        self._changed.add(bucket.start)
        if bucket.records > BUCKET_RECORDS_MAX or bucket.size_bytes > BUCKET_BYTES_MAX:
            self.large.add(bucket.start)
        if commit:
            if commit[0] & EXPIRES:
                bucket.expire_ms = max(bucket.expire_ms, expiry_of(commit))
            self._new_commits.append(key)
            if len(self._new_commits) >= NEW_COMMITS_MAX:
                self._enter_new_commits()
        if is_first:
            if bucket.start > key[:-TS_BYTES]:
                bucket = self._bucket_of_key(key)
            bucket.keys += 1

    def removed(self, key: bytes, size_bytes: int, *, was_last: bool, estimated: bool) -> None:
        """See Tally."""
        at = self.index(key)
        bucket = self.items[at]
        self._changed.add(bucket.start)
        if was_last:
            owner = bucket if bucket.start <= key[:-TS_BYTES] else self._bucket_of_key(key)
            owner.keys = max(owner.keys - 1, 0)
        bucket.estimated |= estimated
        if bucket.records > 1:
            bucket.size_bytes = max(bucket.size_bytes - size_bytes, 0)
            bucket.records -= 1
            return
        # Empty neighbours are joined, so that a range whose replica has left this engine leaves no buckets behind.
        bucket.size_bytes = bucket.records = 0
        if self.end(at) and not self.items[at + 1].records:
            self.join(at)
        if at and not self.items[at - 1].records:
            self.join(at - 1)

    def added_run(
        self, keys: Sequence[bytes], sizes: Sequence[int], are_first: Sequence[bool], commits: Sequence[bytes]
    ) -> None:
        """See Tally."""
        first = 0
        while first < len(keys):
            at = self.index(keys[first])
            bucket = self.items[at]
            end = self.end(at)
            last = bisect_left(keys, end, first) if end else len(keys)
            # A bucket may begin between two versions of the first key. That key is counted in another bucket.
            if last - first < RUN_RECORDS_MIN or bucket.start > keys[first][:-TS_BYTES]:
                for one in range(first, last):
                    self.added(keys[one], sizes[one], are_first[one], commits[one])
            else:
                part = slice(first, last)
                self._added_to(bucket, keys[part], sizes[part], are_first[part], commits[part])
            first = last

    def _added_to(
        self,
        bucket: Bucket,
        keys: Sequence[bytes],
        sizes: Sequence[int],
        are_first: Sequence[bool],
        commits: Sequence[bytes],
    ) -> None:
        bucket.size_bytes += sum(sizes)
        bucket.records += len(keys)
        bucket.keys += sum(are_first)
        self._changed.add(bucket.start)
        if is_large(bucket):
            self.large.add(bucket.start)
        if any(commits):
            expiries = [expiry_of(commit) for commit in commits if commit and commit[0] & EXPIRES]
            bucket.expire_ms = max([bucket.expire_ms, *expiries])
            self.recent.add(bucket, list(keys))

    def removed_run(
        self, keys: Sequence[bytes], sizes: Sequence[int], were_last: Sequence[bool], *, estimated: bool
    ) -> None:
        """See Tally."""
        at = 0
        while at < len(keys):
            index = self.index(keys[at])
            bucket = self.items[index]
            end = self.end(index)
            last = min(bisect_left(keys, end, at) if end else len(keys), at + bucket.records) - 1
            if at < last and bucket.start <= keys[at][:-TS_BYTES]:
                bucket.size_bytes = max(bucket.size_bytes - sum(sizes[at:last]), 0)
                bucket.records -= last - at
                bucket.keys = max(bucket.keys - sum(were_last[at:last]), 0)
                at = last
            # The last record goes through `removed`, because it may empty the bucket.
            self.removed(keys[at], sizes[at], was_last=were_last[at], estimated=estimated)
            at += 1

    def _bucket_of_key(self, key: bytes) -> Bucket:
        """The bucket that counts the key of a record. The caller changes the bucket."""
        bucket = self.items[self.index(key[:-TS_BYTES])]
        self._changed.add(bucket.start)
        return bucket

    # ---- storage -----------------------------------------------------------------------------------------------------

    def before_checkpoint(self) -> None:
        """Store the changed pages, and the number of the transaction to which they belong."""
        self._enter_new_commits()
        pages = self._pages
        if not pages:
            pages.append(b"")
        for number in sorted({bisect_right(pages, start) - 1 for start in self._changed}, reverse=True):
            self._store_page(number)
        self._changed.clear()
        stamp = _STAMP if self._engine.tracker() is None else _TRACKED_STAMP
        self._engine.put(_META, BUCKETS_KEY, stamp % self._engine.transaction())

    def _store_page(self, number: int) -> None:
        """Write a page. An empty page is deleted, and a full page is divided."""
        engine = self._engine
        pages = self._pages
        low = pages[number]
        first, last = self.span(low, pages[number + 1] if number + 1 < len(pages) else b"")
        if first == last:
            engine.delete(_META, BUCKET_PAGE_PREFIX + pages.pop(number))
            return
        while last - first >= 2 * PAGE_BUCKETS:
            at = last - PAGE_BUCKETS
            pages.insert(number + 1, self._starts[at])
            engine.put(_META, BUCKET_PAGE_PREFIX + self._starts[at], _encode(self.items[at:last]))
            last = at
        engine.put(_META, BUCKET_PAGE_PREFIX + low, _encode(self.items[first:last]))

    def _load(self) -> list[Bucket]:
        """The stored buckets if they match the data. Otherwise they are deleted, and the result is empty."""
        engine = self._engine
        records = list(engine.scan(_META, *prefix_bounds(BUCKETS_KEY)))
        if not (_has_stamp(engine, _STAMP) or was_tracked(engine)):
            for key, _raw in records:
                engine.delete(_META, key)
            return []
        self._pages.extend(key.removeprefix(BUCKET_PAGE_PREFIX) for key, _raw in records[1:])
        pages = [decode_stored(raw, list[Bucket], "stored sizes of key ranges") for _key, raw in records[1:]]
        return [bucket for page in pages for bucket in page]


def is_large(bucket: Bucket) -> bool:
    """Whether a scan of the bucket would take too long."""
    return bucket.records > BUCKET_RECORDS_MAX or bucket.size_bytes > BUCKET_BYTES_MAX


def lacks_summary(bucket: Bucket) -> bool:
    """Whether a bound of the bucket is unknown."""
    return UNKNOWN_BOUND in (bucket.newest_ts, bucket.expire_ms)


def joined(left: Bucket, right: Bucket) -> Bucket:
    """One bucket with the start of `left`, and the counts and bounds of both."""
    return Bucket(
        left.start,
        left.size_bytes + right.size_bytes,
        left.records + right.records,
        left.keys + right.keys,
        left.estimated or right.estimated,
        max(left.newest_ts, right.newest_ts),
        max(left.expire_ms, right.expire_ms),
    )


def _estimate(engine: Engine) -> list[Bucket]:
    """Buckets for data that was not counted when it was written."""
    if engine.is_guarded:
        return [Bucket(b"", estimated=True)]  # an estimate would read pages that may be damaged
    if all(engine.seek_key(family, b"") is None for family in COUNTED_FAMILIES):
        return [Bucket(b"", newest_ts=0, expire_ms=0)]
    by_start = {b"": Bucket(b"", estimated=True)}
    for family in COUNTED_FAMILIES:
        for part in engine.estimate(family):
            start = part.start[:-TS_BYTES]
            keys = part.keys if family is ColumnFamily.WRITE else 0
            bucket = Bucket(start, part.size_bytes, part.records, keys, estimated=True)
            by_start[start] = joined(bucket, by_start[start]) if start in by_start else bucket
    return [by_start[start] for start in sorted(by_start)]
