"""Measures key ranges by adding up their buckets, and cuts and joins buckets so that this stays exact and cheap.

To cut a bucket, SizeMap scans its first part; the rest gets the remaining counts. So no range is ever scanned as a
whole.

A bucket is cut

- at the ends of a measured range, so that the size of the range is exact,
- near the middle of a measured range, if no bucket begins there, and at other keys that may divide the range,
- when it is large, so that later cuts at the ends and the middle of a range are cheap,
- before a run of a bulk load, if the bucket is half full and has only a few records above the run (buckets.py),
- while it is estimated, until all of it has been scanned.

Each cut is complete in itself, so writes may come between any two calls. Reads are paid from a Budget. With an empty
Budget, no method uses the engine.
"""

from bisect import bisect_left, bisect_right
from itertools import accumulate
from sys import maxsize
from typing import Final, NamedTuple

from nokv.proto.placement.scheduling import UNKNOWN_BYTES
from nokv.storage.engine import COUNTED_FAMILIES, SCAN_COST_BYTES, Bucket, ColumnFamily, Engine
from nokv.storage.expiry import expiry_of
from nokv.storage.keys import TS_BYTES, after_versions, decode_own_key, decode_ts, encode_bounds, has_timestamp
from nokv.storage.sizes.buckets import BUCKET_RECORDS_MAX, buckets_of, is_large, joined, lacks_summary, remainder

SCAN_COST_MAX: Final = 2000
"""Limit of one scan of one column family (see Engine.record_sizes), which takes 1 to 2 ms. It is just below half of
JOINED_COST_MAX, so that the results of two scans can be joined."""
CALL_COST: Final = 32
"""Cost of a few seeks, in the unit of SCAN_COST_MAX."""
JOINED_COST_MAX: Final = BUCKET_RECORDS_MAX // 2
"""Two buckets are joined only if a scan of both costs at most this much, so that they are not cut again soon."""
MIDDLE_ERROR_MAX: Final = 0.05
"""Largest distance between the middle key and the true middle, as a share of the range's bytes. The distance can be
greater if a single key near the middle has many bytes."""
PART_MIN: Final = 0.1
"""Minimum share of the bytes on each side of a middle key. A range in which one key has nearly all bytes cannot be
halved."""


class RangeSize(NamedTuple):
    """The size of a key range.

    `size_bytes` counts the stored keys and values of all versions. `keys` counts the keys with at least one commit
    record. About half of the bytes are below `middle_key`, which is b"" if there is no such key. `live` estimates the
    bytes and keys without old versions and deleted keys, as in RegionLoad.
    """

    size_bytes: int = UNKNOWN_BYTES
    keys: int = 0
    middle_key: bytes = b""
    live: tuple[int, int] | None = None


class Budget:
    """How much a caller may still read, in the cost units of `Engine.record_sizes`.

    The last scan may exceed the budget.
    """

    __slots__ = ("cost",)

    def __init__(self, cost: int) -> None:
        self.cost = cost

    @property
    def spent(self) -> bool:
        """Whether no further read is allowed. Work may have been left for a later call."""
        return self.cost <= 0


class _Scanned(NamedTuple):
    """The records from the start of a bucket to `end`, each as its stored key and its size in bytes. `commits` come
    from WRITE, and `txn_records` from DEFAULT. Both lists may continue beyond `end`."""

    commits: list[tuple[bytes, int]]
    txn_records: list[tuple[bytes, int]]
    end: bytes


class _Middle(NamedTuple):
    """The middle of a range, as far as the existing buckets show it.

    `key` is the encoded key nearest to the middle at which a bucket begins, or b"" if no such key is near enough. `at`
    is the index of the bucket with the true middle, and `offset_bytes` is the position of the middle in that bucket.
    `is_best` says that further cuts would gain nothing.
    """

    key: bytes
    at: int
    offset_bytes: int
    is_best: bool


class SizeMap:
    """The sizes of the key ranges of one engine. Ranges are user keys, start <= key < end (b"" as end: unbounded)."""

    __slots__ = ("_buckets", "_engine")

    def __init__(self, engine: Engine) -> None:
        self._engine: Final = engine
        self._buckets: Final = buckets_of(engine)

    def measure(self, start: bytes, end: bytes, budget: Budget) -> RangeSize:
        """The size of a range. If the budget does not suffice, the size may be unknown or the middle key imprecise."""
        low, high = encode_bounds(start, end)
        if not (self._cut_at(low, budget) and self._cut_at(high, budget)):
            return RangeSize()
        middle = self._middle(low, high)
        while not middle.is_best and not budget.spent:
            found = self._cut_middle(middle, high, budget)
            middle = self._middle(low, high)
            if found:
                break
        first, last = self._buckets.span(low, high)
        inside = self._buckets.items[first:last]
        return RangeSize(
            sum([bucket.size_bytes for bucket in inside]),
            sum([bucket.keys for bucket in inside]),
            decode_own_key(middle.key) if middle.key else b"",
        )

    def smaller_share(self, start: bytes, key: bytes, end: bytes, budget: Budget) -> float | None:
        """The share of a range's bytes on the smaller side of `key`, or None if the budget does not suffice.

        A large bucket that contains `key` is cut there. A small bucket is not cut, because `maintain` would join it
        again, and it counts for neither side. So the result may be too low by twice MIDDLE_ERROR_MAX. REQUIRES:
        `measure` has returned the size of the range.
        """
        buckets = self._buckets
        items = self._buckets.items
        (low, high) = encode_bounds(start, end)
        (boundary, _) = encode_bounds(key, b"")
        total = self._bytes_between(low, high)
        needs_cut = items[buckets.index(boundary)].size_bytes > 2 * MIDDLE_ERROR_MAX * total
        if needs_cut and not self._cut_at(boundary, budget):
            return None
        above = self._bytes_between(boundary, high)
        around = items[buckets.index(boundary)]
        below = self._bytes_between(low, boundary) - (around.size_bytes if around.start != boundary else 0)
        return min(below, above) / max(total, 1)

    def parts(self, start: bytes, end: bytes, part_bytes: int) -> list[tuple[Bucket, bytes]]:
        """Divide a range into parts of at least `part_bytes`, except for the last one.

        Each part is returned as a Bucket and an end key. The counts are those of the whole part, but the start and the
        end are those of the part's largest bucket. REQUIRES: `measure` has returned the size of the range.
        """
        buckets = self._buckets
        parts = list[tuple[Bucket, bytes]]()
        first, last = buckets.span(*encode_bounds(start, end))
        while first < last:
            total = Bucket(b"")
            largest = first
            while first < last and total.size_bytes <= part_bytes:
                largest = first if buckets.items[first].size_bytes > buckets.items[largest].size_bytes else largest
                total = joined(total, buckets.items[first])
                first = first + 1
            parts.append((joined(Bucket(buckets.items[largest].start), total), buckets.end(largest)))
        return parts

    def _bytes_between(self, low: bytes, high: bytes) -> int:
        """The bytes of the buckets that begin in a range of encoded keys."""
        first, last = self._buckets.span(low, high)
        return sum([bucket.size_bytes for bucket in self._buckets.items[first:last]])

    # ---- maintenance -------------------------------------------------------------------------------------------------

    @property
    def has_large(self) -> bool:
        """Whether `cut_large` may have work."""
        return bool(self._buckets.large)

    def cut_large(self, budget: Budget) -> None:
        """Cut the buckets that writes have made large, in any range."""
        buckets = self._buckets
        for start in sorted(buckets.large):
            at = buckets.index(start)
            while is_large(buckets.items[at]) and not buckets.items[at].estimated:
                if budget.spent:
                    return
                buckets.large.discard(buckets.items[at].start)
                scanned = self._scan(at, buckets.end(at), budget)
                if not self._cut(at, scanned, scanned.end):
                    break
                at += 1
            buckets.large.difference_update((start, buckets.items[at].start))

    @property
    def lacks_summaries(self) -> bool:
        """Whether `summarise` may have work. In a damaged file, unknown summaries stay unknown."""
        return bool(self._buckets.unknown) and not self._engine.is_guarded

    def summarise(self, budget: Budget) -> None:
        """Scan the buckets whose summaries are unknown, in any range. One scan reads all commits of a bucket."""
        buckets = self._buckets
        while self.lacks_summaries and not budget.spent:
            at = buckets.index(buckets.unknown.pop())
            bucket = buckets.items[at]
            budget.cost -= 1
            # A bucket that may be too large is cut first, which adds its parts to `unknown` again.
            if lacks_summary(bucket) and not bucket.estimated and bucket.records <= BUCKET_RECORDS_MAX:
                buckets.set_summary(at, *self._bounds(bucket.start, buckets.end(at)))
                budget.cost -= CALL_COST + bucket.records

    def _bounds(self, low: bytes, high: bytes) -> tuple[int, int]:
        """The highest timestamp and the latest expiry among the commits of a range."""
        newest_ts = expire_ms = 0
        while True:
            keys, commits, low = self._engine.read_block_uncached(ColumnFamily.WRITE, low, high, SCAN_COST_MAX, maxsize)
            newest_ts = max([newest_ts, *map(decode_ts, keys)])
            expire_ms = max([expire_ms, *map(expiry_of, commits)])
            if not low:
                break
        return newest_ts, expire_ms

    def maintain(self, start: bytes, end: bytes, budget: Budget) -> None:
        """Replace the estimates in a range by counts, and then join its small buckets."""
        buckets = self._buckets
        low, high = encode_bounds(start, end)
        if not (self._cut_at(low, budget) and self._cut_at(high, budget)):
            return
        at, last = buckets.span(low, high)
        while at < last:
            if buckets.items[at].estimated:
                if budget.spent:
                    return
                scanned = self._scan(at, buckets.end(at), budget)
                last += self._cut(at, scanned, scanned.end)
            at += 1
        self._join_small(low, high)

    def _join_small(self, low: bytes, high: bytes) -> None:
        """Join neighbours, unless the result would soon be cut again."""
        buckets = self._buckets
        items = self._buckets.items
        first, last = buckets.span(low, high)
        bytes_max = 2 * MIDDLE_ERROR_MAX * self._bytes_between(low, high)
        for at in range(last - 2, first - 1, -1):
            left = items[at]
            right = items[at + 1]
            size_bytes = left.size_bytes + right.size_bytes
            cost = left.records + right.records + size_bytes // SCAN_COST_BYTES
            if size_bytes <= bytes_max and cost <= JOINED_COST_MAX:
                buckets.join(at)

    # ---- the middle --------------------------------------------------------------------------------------------------

    def _middle(self, low: bytes, high: bytes) -> _Middle:
        """Find the middle among the buckets as they are. REQUIRES: buckets begin at `low` and `high`."""
        first, last = self._buckets.span(low, high)
        inside = self._buckets.items[first:last]
        below = list(accumulate([bucket.size_bytes for bucket in inside], initial=0))
        total = below[-1]
        half = below[-1] // 2
        if not total:
            return _Middle(b"", first, 0, True)
        at = bisect_right(below, half) - 1
        left = at
        right = at + 1
        while left and has_timestamp(inside[left].start):
            left -= 1
        while right < len(inside) and has_timestamp(inside[right].start):
            right += 1
        best = left if half - below[left] <= below[right] - half else right
        error = abs(below[best] - half) / total
        is_best = error <= MIDDLE_ERROR_MAX or sum([bucket.keys for bucket in inside[left:right]]) <= 1
        key = inside[best].start if error <= 0.5 - PART_MIN and 0 < best < len(inside) else b""
        return _Middle(key, first + at, half - below[at], is_best)

    def _cut_middle(self, middle: _Middle, high: bytes, budget: Budget) -> bool:
        """Cut before and after the key that has the middle byte. Returns False if one scan has not reached this key."""
        at = middle.at
        scanned = self._scan(at, self._buckets.end(at), budget)
        records = sorted(_below(scanned.commits, scanned.end) + _below(scanned.txn_records, scanned.end))
        found = bisect_right(list(accumulate([size for _key, size in records])), middle.offset_bytes)
        if found == len(records):
            self._cut(at, scanned, scanned.end)
            return False
        key = records[found][0][:-TS_BYTES]
        if key > self._buckets.items[at].start:
            self._cut(at, scanned, key)
        following = self._first_record(after_versions(key), high)[:-TS_BYTES]
        self._cut_at(key, budget)
        self._cut_at(following, budget)
        return True

    # ---- cuts --------------------------------------------------------------------------------------------------------

    def _cut_at(self, key: bytes, budget: Budget) -> bool:
        """Let a bucket begin at an encoded key. Returns False if the budget does not suffice."""
        buckets = self._buckets
        while (bucket := buckets.items[at := buckets.index(key)]).start != key:
            if not bucket.records or (not budget.spent and not self._has_records(bucket.start, key, budget)):
                self._divide(at, key, Bucket(bucket.start, estimated=bucket.estimated))
            elif not budget.spent and self._ends_below(at, key, budget):
                self._divide(at, key, bucket)
            elif bucket.estimated and (budget.spent or is_large(bucket)):
                half = Bucket(bucket.start, bucket.size_bytes // 2, bucket.records // 2, bucket.keys // 2, True)
                self._divide(at, key, half)
            elif budget.spent:
                return False
            else:
                scanned = self._scan(at, key, budget)
                self._cut(at, scanned, scanned.end)
        return True

    def _scan(self, at: int, end: bytes, budget: Budget) -> _Scanned:
        """Read the first records of a bucket, at most up to `end`."""
        start = self._buckets.items[at].start
        txn_records, resume = self._engine.record_sizes(ColumnFamily.DEFAULT, start, end, SCAN_COST_MAX)
        commits, earlier = self._engine.record_sizes(ColumnFamily.WRITE, start, resume or end, SCAN_COST_MAX)
        records = commits + txn_records
        budget.cost -= CALL_COST + len(records) + sum([size for _key, size in records]) // SCAN_COST_BYTES
        stop = earlier or resume
        if stop[:-TS_BYTES] > start:
            stop = stop[:-TS_BYTES]  # keep the versions of a key together
        return _Scanned(commits, txn_records, stop or end)

    def _cut(self, at: int, scanned: _Scanned, end: bytes) -> bool:
        """Cut a bucket at `end`. The lower part gets the exact counts that the scan has found.

        Returns False if this part is the whole bucket.
        """
        start = self._buckets.items[at].start
        commits = _below(scanned.commits, end)
        records = commits + _below(scanned.txn_records, end)
        keys = {key[:-TS_BYTES] for key, _size in commits}
        if has_timestamp(end) and (self._engine.seek_key(ColumnFamily.WRITE, end) or b"").startswith(end[:-TS_BYTES]):
            keys.add(end[:-TS_BYTES])
        if has_timestamp(start):
            keys.discard(start[:-TS_BYTES])
        counted = Bucket(start, sum([size for _key, size in records]), len(records), len(keys))
        if end == self._buckets.end(at):
            self._buckets.replace(at, counted)
            return False
        self._divide(at, end, counted)
        return True

    def _divide(self, at: int, key: bytes, lower: Bucket) -> None:
        """Replace a bucket by `lower`, and by a bucket from `key` on with the remaining counts."""
        self._buckets.replace(at, lower, remainder(self._buckets.items[at], lower, key))

    def _ends_below(self, at: int, key: bytes, budget: Budget) -> bool:
        """Whether everything that a bucket counts is below `key`."""
        end = self._buckets.end(at)
        return not has_timestamp(end) and not self._has_records(key, end, budget)

    def _has_records(self, low: bytes, high: bytes, budget: Budget) -> bool:
        budget.cost -= CALL_COST
        return bool(self._first_record(low, high))

    def _first_record(self, low: bytes, high: bytes) -> bytes:
        """The lowest stored key with low <= key < high, or b""."""
        found = [self._engine.seek_key(family, low) for family in COUNTED_FAMILIES]
        return min([key for key in found if key is not None and (not high or key < high)], default=b"")


def _below(records: list[tuple[bytes, int]], end: bytes) -> list[tuple[bytes, int]]:
    return records[: bisect_left(records, (end, 0))] if end else records
