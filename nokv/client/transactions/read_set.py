"""The keys and ranges that an open transaction has read. At its commit, a serializable transaction *refreshes* these
reads: it checks that they are unchanged. Every transaction also uses them to find the atomic updates whose keys it has
read.

- A key counts as read even if it had no value. The range of an unfinished scan counts as read up to the last pair that
  the scan has returned.
- Beyond READS_MAX reads, the set is *widened* to a few ranges that contain all of them. The commit then also depends on
  keys between the reads, which may cause needless conflicts, but never a wrong result. A set with `further_keys` keeps
  that many more keys, because keys that are also written do not count towards READS_MAX.
"""

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from heapq import nsmallest
from itertools import chain, pairwise, takewhile
from typing import Final

from nokv.client.key_range import KeyRange, successor
from nokv.commits.content import NO_READS, ReadSpans, range_with
from nokv.proto.kv import SPANS_MAX

READS_MAX: Final = 100_000
"""Keys and scans that a transaction remembers exactly. They take about 15 MB, and their refresh about a second."""
WRITTEN_READS_MAX: Final = 1 << 20
"""The additional keys that a transaction remembers for reads with `isolation="serializable"`. A table reads each record
in this way before it writes the record."""
WIDE_RANGES_MAX: Final = 16
"""The ranges of a widened set. So reads with up to this many different prefixes do not cover the keys between them."""
ENTRY_PAIRS_MAX: Final = 512
"""The most scanned pairs that the log entry of a commit refreshes. A region reads up to four times as many records to
refresh them."""

type Range = tuple[bytes, bytes]


class ScannedRange:
    """The part of its range that a scan has read."""

    __slots__ = ("_reverse", "pairs", "reached", "rest", "wanted")

    def __init__(self, wanted: KeyRange, *, reverse: bool) -> None:
        self.wanted: Final = wanted
        self._reverse: Final = reverse
        self.reached: bytes | None = b""
        """The last key that the scan has passed. It is b"" before the first key, and None when the scan has reached the
        end of its range."""
        self.pairs = 0
        self.rest = wanted
        """The keys that `advance` has not passed yet."""

    def advance(self, key: bytes) -> None:
        """Record that the scan has passed a key."""
        self.pairs += 1
        # A finished scan can still return a key that the transaction writes later. The whole range then stays read.
        if self.reached is not None:
            self.reached = key
        self.rest = KeyRange(self.wanted.start, key) if self._reverse else KeyRange(successor(key), self.wanted.end)

    def read(self) -> KeyRange | None:
        """The keys that the results depend on."""
        wanted = self.wanted
        reached = self.reached
        if reached is None:
            return None if wanted.is_empty else wanted
        if not reached:
            return None
        return KeyRange(reached, wanted.end) if self._reverse else KeyRange(wanted.start, successor(reached))


class ReadSet:
    """The keys and ranges that a transaction has read."""

    __slots__ = ("_further_keys", "keys", "scans", "wide")

    def __init__(self, further_keys: int = 0) -> None:
        self._further_keys: Final = further_keys
        self.keys: dict[bytes, bool] = {}
        """For each key that was read, whether its value may expire."""
        self.scans: list[ScannedRange] = []
        self.wide: list[Range] = []
        """Ranges that contain the reads for which `keys` and `scans` had no room."""

    def add_key(self, key: bytes, expire_ms: int | None) -> None:
        """Add a key that was read. `expire_ms` is 0 if the key has no value that expires, and None if the expiry is
        unknown."""
        self.keys[key] = expire_ms != 0
        if len(self.keys) > READS_MAX + self._further_keys:
            self._widen()

    def add_scan(self, scanned: ScannedRange) -> None:
        """Add a scan, which keeps `scanned` up to date."""
        self.scans.append(scanned)
        if len(self.scans) > READS_MAX:
            self._widen()

    def _widen(self) -> None:
        # A scan may still continue, so its whole range counts.
        scans = [(scan.wanted.start, scan.wanted.end) for scan in self.scans if not scan.wanted.is_empty]
        self.wide = _widened(chain(self.wide, scans), self.keys)
        self.keys = {}
        self.scans = []

    def covered(self, keys: Iterable[bytes]) -> list[bytes]:
        """The keys that were read, or may have been read."""
        ranges = _merged(chain(self.wide, _scanned(self.scans))) if self.wide or self.scans else []
        return [key for key in keys if key in self.keys or range_with(ranges, key) is not None]


def with_wide(
    reads: ReadSpans,
    readable: Callable[[bytes, bytes | None], Iterable[tuple[bytes, bytes | None]]],
    skipped: Collection[bytes],
) -> ReadSpans:
    """A copy of `reads` whose spans include the `readable` parts of the wide ranges, except for the keys `skipped`."""
    ranges = reads.ranges()
    for low, high in reads.wide:
        for start, end in readable(low, high or None):
            holes = sorted(filter(KeyRange(start, end or b"").has, skipped))
            ranges += zip((start, *map(successor, holes)), (*holes, end or b""), strict=True)
    filled = _merged(one for one in ranges if not KeyRange(*one).is_empty)
    return ReadSpans(tuple(filled), False).with_keys([start for start, end in reads.spans if end is None])


def read_spans(sets: Sequence[ReadSet], written: Container[bytes]) -> ReadSpans:
    """Combine read sets into the spans that the commit refreshes.

    A written key is left out, because its write already conflicts with every other change. An expiry causes no such
    conflict, so a key whose value may expire stays in.
    """
    keys = set[bytes]()
    scans: list[ScannedRange] = []
    wide: list[Range] = []
    for one in sets:
        scans += one.scans
        wide += one.wide
        keys.update([key for key, may_expire in one.keys.items() if may_expire or key not in written])
    count = len(keys) + len(scans)
    if count > READS_MAX and count - sum(key in written for key in keys) > READS_MAX:
        return ReadSpans((), False, _widened(chain(wide, _scanned(scans)), keys))
    if not scans and not wide:
        return NO_READS.with_keys(keys)
    ranges = tuple(_merged(_scanned(scans)))
    fits_entry = len(ranges) <= SPANS_MAX and sum([scan.pairs for scan in scans]) <= ENTRY_PAIRS_MAX
    return ReadSpans(ranges, fits_entry, wide).with_keys(keys)


def _scanned(scans: Iterable[ScannedRange]) -> Iterator[Range]:
    return ((read.start, read.end) for scan in scans if (read := scan.read()) is not None)


def _widened(ranges: Iterable[Range], keys: Iterable[bytes]) -> list[Range]:
    """At most WIDE_RANGES_MAX ranges around all ranges and keys. The gaps stay where neighbours differ earliest."""
    merged = _merged(chain(ranges, ((key, successor(key)) for key in keys)))

    def common_bytes(at: int) -> int:
        return sum(takewhile(bool, map(int.__eq__, merged[at - 1][1], merged[at][0], strict=False)))

    gaps = sorted(nsmallest(WIDE_RANGES_MAX - 1, range(1, len(merged)), key=common_bytes))
    return [(merged[first][0], merged[end - 1][1]) for first, end in pairwise((0, *gaps, len(merged))) if merged]


def _merged(ranges: Iterable[Range]) -> list[Range]:
    """The same keys as disjoint ranges in key order."""
    merged: list[Range] = []
    for start, end in sorted(ranges):
        if not merged or b"" < merged[-1][1] < start:
            merged.append((start, end))
        elif merged[-1][1] and (not end or end > merged[-1][1]):
            merged[-1] = merged[-1][0], end
    return merged
