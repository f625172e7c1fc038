"""Finds the keys of a range that a watch must read: those with new commits, and those whose values will expire.

The summaries of the engine's buckets (nokv.storage.sizes.buckets) let a search skip the rest, so that a watch costs
what changes and not what is stored. `python -m ops.bench.watch_search` measures this.

- A search may also return unchanged keys. It returns keys in ascending order, each at most once.
- A bucket whose summary is unknown, or does not go back far enough, is scanned.
- A search knows nothing about locks. The caller checks the locks of the whole range.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from nokv.proto.ids import LATEST, Ts, physical_ms
from nokv.storage.engine import ColumnFamily, Reader
from nokv.storage.keys import TS_BYTES, after_versions, encode_ts, has_timestamp, next_key
from nokv.storage.sizes.buckets import Buckets

_STEPS_MAX: Final = 8
"""Number of commits of one key that a scan steps over before a seek skips the remaining ones."""
_SCANNED_MAX: Final = 1024
"""Number of records that a scan reads before the caller can check its limits."""

Candidate = tuple[bytes, int]
"""An encoded key that may have changed, and the number of records that were read to find it."""


class Search:
    """The searches in one engine. Ranges are encoded keys, low <= key < high (b"" as high: unbounded)."""

    __slots__ = ("_buckets", "_scanning", "records")

    def __init__(self, buckets: Buckets | None) -> None:
        """`buckets` must have seen every commit that the readers of this search contain. With None, all is scanned."""
        self._buckets: Final = buckets
        self._scanning: set[Ts] = set()
        self.records = 0
        """Number of records that all searches have scanned."""

    def take_scanning(self) -> set[Ts]:
        """The timestamps of the reads that have scanned since the last call. All pages of a read have one timestamp."""
        taken = self._scanning
        self._scanning = set()
        return taken

    def changed(self, reader: Reader, low: bytes, high: bytes, after_ts: Ts, ts: Ts) -> Iterator[Candidate]:
        """Yield at least the keys that have a commit above `after_ts`, for a read at `ts`."""
        last = b""
        for start, end, listed in self._changed_parts(low, high, after_ts):
            candidates: Iterable[Candidate]
            if listed is None:
                self._scanning.add(ts)
                candidates = self._scan(reader, start, end, after_ts)
            else:
                candidates = [(stored[:-TS_BYTES], 1) for stored in sorted(listed) if _within(stored, start, end)]
            for candidate in candidates:
                if candidate[0] > last:  # a key may have several listed commits, or versions in several buckets
                    last = candidate[0]
                    yield candidate

    def _changed_parts(
        self, low: bytes, high: bytes, after_ts: Ts
    ) -> Iterator[tuple[bytes, bytes, list[bytes] | None]]:
        """The parts of a range that may have changed, each with its new commits, or with None if it needs a scan."""
        buckets = self._buckets
        if buckets is None:
            yield low, high, None
            return
        for at in buckets.overlapping(low, high):
            bucket = buckets.items[at]
            if bucket.newest_ts > after_ts:
                yield max(low, bucket.start), _lower_end(high, buckets.end(at)), buckets.recent.above(bucket, after_ts)

    def _scan(self, reader: Reader, low: bytes, high: bytes, after_ts: Ts) -> Iterator[Candidate]:
        """Yield the keys whose first commit in the range is above `after_ts`.

        To report its cost, the scan also yields an unchanged key after _SCANNED_MAX records, and its last key.
        """
        after = encode_ts(after_ts)
        current = b""
        cost = 0
        while not high or low < high:
            steps = 0
            for stored, _raw in reader.scan(ColumnFamily.WRITE, low, high):
                encoded = stored[:-TS_BYTES]
                steps = steps + 1
                cost = cost + 1
                if encoded != current:
                    current = encoded
                    steps = 0
                    if stored[-TS_BYTES:] < after or cost >= _SCANNED_MAX:  # later timestamps sort first
                        self.records += cost
                        yield encoded, cost
                        cost = 0
                elif steps >= _STEPS_MAX:
                    low = after_versions(current)
                    break
            else:
                break
        if cost:
            self.records += cost
            yield current, cost

    def expiring(self, low: bytes, high: bytes, ts: Ts) -> Iterator[tuple[bytes, bytes]]:
        """Yield disjoint ranges that contain every key whose value at `ts` has an expiry.

        The caller scans the ranges, and adds to `records`.
        """
        buckets = self._buckets
        if buckets is None:
            yield low, high
            return
        expired_ms = 0 if ts == LATEST else physical_ms(ts)  # a read at LATEST also returns expired values
        for at in buckets.overlapping(low, high):
            bucket = buckets.items[at]
            if bucket.expire_ms > expired_ms:
                # A newer version in another bucket may hide the expiring one, so a range has whole keys.
                start = bucket.start[:-TS_BYTES] if has_timestamp(bucket.start) else bucket.start
                end = buckets.end(at)
                end = _lower_end(high, next_key(end[:-TS_BYTES]) if has_timestamp(end) else end)
                self._scanning.add(ts)
                yield max(low, start), end
                low = end


def _within(key: bytes, low: bytes, high: bytes) -> bool:
    return low <= key and (not high or key < high)


def _lower_end(one: bytes, other: bytes) -> bytes:
    """The lower of two ends, of which b"" is unbounded."""
    return min(one or other, other or one)
