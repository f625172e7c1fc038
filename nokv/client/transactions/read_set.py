"""The keys and ranges that an open transaction has read. At its commit, a serializable transaction *refreshes* these
reads: it checks that they are unchanged. Every transaction also uses them to find the atomic updates whose keys it has
read.

- A key counts as read even if it had no value. The range of an unfinished scan counts as read up to the last pair that
  the scan has returned.
- Beyond READS_MAX reads, the set is dropped. A transaction that writes nothing does not need the set, so only a commit
  that needs it raises LimitError. A set with `further_keys` keeps that many more keys, because keys that are also
  written do not count towards READS_MAX.
"""

from collections.abc import Collection, Container, Iterable, Sequence
from typing import Final, NamedTuple

from nokv.client.errors import LimitError
from nokv.client.key_range import KeyRange, range_with, successor
from nokv.proto.kv import SPANS_MAX, Span

READS_MAX: Final = 100_000
"""Keys and scans that a transaction remembers. They take about 15 MB, and their refresh about a second."""
WRITTEN_READS_MAX: Final = 1 << 20
"""The additional keys that a transaction remembers for reads with `isolation="serializable"`. A table reads each record
in this way before it writes the record."""
ENTRY_PAIRS_MAX: Final = 512
"""The most scanned pairs that the log entry of a commit refreshes. A region reads up to four times as many records to
refresh them."""


class ScannedRange:
    """The part of its range that a scan has read."""

    __slots__ = ("_reverse", "_wanted", "pairs", "reached", "rest")

    def __init__(self, wanted: KeyRange, *, reverse: bool) -> None:
        self._wanted: Final = wanted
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
        self.rest = KeyRange(self._wanted.start, key) if self._reverse else KeyRange(successor(key), self._wanted.end)

    def read(self) -> KeyRange | None:
        """The keys that the results depend on."""
        wanted = self._wanted
        reached = self.reached
        if reached is None:
            return None if wanted.is_empty else wanted
        if not reached:
            return None
        return KeyRange(reached, wanted.end) if self._reverse else KeyRange(wanted.start, successor(reached))


class ReadSet:
    """The keys and ranges that a transaction has read."""

    __slots__ = ("_further_keys", "dropped", "keys", "scans")

    def __init__(self, further_keys: int = 0) -> None:
        self._further_keys: Final = further_keys
        self.keys: dict[bytes, bool] = {}
        """For each key that was read, whether its value may expire."""
        self.scans: list[ScannedRange] = []
        self.dropped = 0
        """Number of reads that the set has forgotten because of its limit."""

    def __len__(self) -> int:
        return len(self.keys) + len(self.scans) + self.dropped

    def add_key(self, key: bytes, expire_ms: int | None) -> None:
        """Add a key that was read. `expire_ms` is 0 if the key has no value that expires, and None if the expiry is
        unknown."""
        self.keys[key] = expire_ms != 0
        if len(self.keys) > READS_MAX + self._further_keys:
            self._drop()

    def add_scan(self, scanned: ScannedRange) -> None:
        """Add a scan, which keeps `scanned` up to date."""
        self.scans.append(scanned)
        if len(self.scans) > READS_MAX:
            self._drop()

    def _drop(self) -> None:
        self.dropped = len(self)
        self.keys = {}
        self.scans = []

    def covered(self, keys: Iterable[bytes]) -> list[bytes]:
        """The keys that were read, or may have been read."""
        ranges = _merged(self.scans)
        return [key for key in keys if self.dropped or key in self.keys or range_with(ranges, key) is not None]


class ReadSpans(NamedTuple):
    """The reads that a commit refreshes."""

    spans: tuple[Span, ...]
    """Disjoint, in key order."""
    fits_entry: bool
    """Whether one log entry can probably refresh all of them."""

    def ranges(self) -> list[tuple[bytes, bytes]]:
        """The ranges that were read, without the single keys."""
        return [(start, end) for start, end in self.spans if end is not None]

    def with_keys(self, keys: Collection[bytes]) -> ReadSpans:
        """A copy that also includes these keys."""
        if not keys:
            return self
        ranges = self.ranges()
        spans = dict(self.spans) | {key: None for key in keys if not ranges or range_with(ranges, key) is None}
        return ReadSpans(tuple(sorted(spans.items())), self.fits_entry and len(spans) <= SPANS_MAX)


NO_READS: Final = ReadSpans((), True)


def read_spans(sets: Sequence[ReadSet], written: Container[bytes]) -> ReadSpans:
    """Combine read sets into the spans that the commit refreshes.

    A written key is left out, because its write already conflicts with every other change. An expiry causes no such
    conflict, so a key whose value may expire stays in.

    Raises:
        LimitError: the transaction has read too many keys and ranges.
    """
    count = 0
    keys = set[bytes]()
    scans: list[ScannedRange] = []
    for one in sets:
        count += len(one)
        scans += one.scans
        keys.update([key for key, may_expire in one.keys.items() if may_expire or key not in written])
    if count > READS_MAX and count - sum(key in written for one in sets for key in one.keys) > READS_MAX:
        raise LimitError("txn_reads_max", READS_MAX, count)
    if not scans:
        return NO_READS.with_keys(keys)
    ranges = tuple(_merged(scans))
    fits_entry = len(ranges) <= SPANS_MAX and sum([scan.pairs for scan in scans]) <= ENTRY_PAIRS_MAX
    return ReadSpans(ranges, fits_entry).with_keys(keys)


def _merged(scans: Iterable[ScannedRange]) -> list[tuple[bytes, bytes]]:
    """The keys of the scans as disjoint ranges in key order."""
    merged: list[tuple[bytes, bytes]] = []
    for start, end in sorted((read.start, read.end) for scan in scans if (read := scan.read()) is not None):
        if not merged or b"" < merged[-1][1] < start:
            merged.append((start, end))
        elif merged[-1][1] and (not end or end > merged[-1][1]):
            merged[-1] = merged[-1][0], end
    return merged
