"""KeySamples keeps a sample of the keys that a region's requests have named in the last seconds. It finds the key at
which a split divides the load, or the reason why there is none.

A split helps only if both parts keep their share of the requests. So the split key must divide the oldest samples as
well as the newest samples. If the requested keys only grow, such as timestamps or counters, there is no such key.

If possible, the split key does not lie inside a table, a partition, a queue or a lock (nokv.region.structures).
"""

from bisect import bisect_left, bisect_right
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate, chain, filterfalse, islice
from operator import itemgetter
from typing import Final

from nokv.mvcc.footprint import Footprint
from nokv.proto import kv
from nokv.proto.stats import Skew
from nokv.region.structures import defines_table, nearest_end, partition_of

PERIODS: Final = 9
"""Number of periods whose samples are kept. A period is one measurement of the load, about a second."""
PERIOD_SAMPLES_MAX: Final = 40
"""Samples of one period. With all periods full, the share of a part has a standard error of 2.6 %."""
PERIODS_MIN: Final = 3
SAMPLES_MIN: Final = 48
"""Minimum numbers of periods and samples for a result."""
PART_MIN: Final = 0.15
"""Minimum share of the requests for each part when a region is split by load. With a smaller share, the other part
would be nearly as busy as before."""
HOT_SHARE_MIN: Final = 0.1
HOT_SAMPLES_MIN: Final = 4
"""A key is hot if it gets HOT_SHARE_MIN of its region's requests, and appears in at least HOT_SAMPLES_MIN samples.

Random variation alone does not reach both limits.
"""
HOT_PARTITION_MIN: Final = 0.5
"""A partition is hot if it gets this share of its region's requests."""
KEYS_EXAMINED_MAX: Final = 16

_COMMITS: Final = kv.OnePhaseRequest, kv.SequenceRequest, kv.AtomicRequest
_key_of: Final = itemgetter(0)
_weight_of: Final = itemgetter(2)

_Sample = tuple[bytes, bool, float]
"""A sampled key, whether it was written, and its weight: how many keys of its request the sample represents."""


class KeySamples:
    """The samples of one region."""

    __slots__ = ("_current", "_keys", "_periods", "_sorted")

    def __init__(self) -> None:
        self._periods: Final[deque[Sequence[_Sample]]] = deque()
        self._current: Final[deque[_Sample]] = deque(maxlen=PERIOD_SAMPLES_MAX)
        self._sorted: Final[list[_Sample]] = []
        """The samples of `_periods`, by key and then from old to new. Each measurement replaces only a few of them."""
        self._keys: Final[list[bytes]] = []
        """The keys of `_sorted`."""

    def add(self, key: bytes, *, is_write: bool, weight: float = 1.0) -> None:
        """Add a key of a request.

        `weight` is the number of keys in the request, divided by the number of its keys that are sampled.
        """
        self._current.append((key, is_write, weight))

    def end_period(self) -> None:
        """Begin a new period, and drop the oldest one. A period without samples does not count."""
        if not self._current:
            return
        if len(self._periods) == PERIODS:
            for sample in self._periods.popleft():
                at = bisect_left(self._keys, sample[0])
                del self._keys[at]
                del self._sorted[at]

        for sample in self._current:
            at = bisect_right(self._keys, sample[0])
            self._keys.insert(at, sample[0])
            self._sorted.insert(at, sample)
        self._periods.append(tuple(self._current))
        self._current.clear()

    def division(self) -> tuple[bytes, Skew]:
        """Return the key at which a split divides the requests, and Skew.NONE.

        If there is no such key, return b"" and the reason, if the reason is known.
        """
        periods = self._periods
        samples = self._sorted
        if len(samples) < SAMPLES_MIN or len(periods) < PERIODS_MIN:
            return b"", Skew.NONE
        below = list(accumulate(map(_weight_of, samples), initial=0.0))
        total = below[-1]
        middle = samples[bisect_right(below, total / 2) - 1][0]
        before = bisect_left(self._keys, middle)
        behind = bisect_right(self._keys, middle)
        at = before if abs(2 * below[before] - total) <= abs(2 * below[behind] - total) else behind
        if not PART_MIN <= below[at] / total <= 1 - PART_MIN:
            return b"", Skew.HOT_KEY

        def share_at(end: bytes) -> float:
            return 0.5 - abs(0.5 - below[bisect_left(self._keys, end)] / total)

        key = nearest_end(samples[at][0], share_at, PART_MIN)
        third = len(periods) // 3
        for part in (islice(periods, third), islice(reversed(periods), third)):
            if not PART_MIN / 2 <= _share_below(key, part) <= 1 - PART_MIN / 2:
                return b"", Skew.MOVING_KEYS
        return key, Skew.NONE

    def hot_partition(self) -> tuple[bytes, float, float]:
        """Find the table partition that gets at least HOT_PARTITION_MIN of the region's requests.

        Returns its first key, the share of the requests that read it, and the share that write it. Requests for table
        definitions are not counted. Without such a partition, the key is b"".
        """
        samples = self._sorted
        partition = partition_of(samples[len(samples) // 2][0]) if len(samples) >= SAMPLES_MIN else None
        if partition is None:
            return b"", 0.0, 0.0
        # Exclude the key `partition.start` itself, which is a record that belongs to no partition.
        first = bisect_right(self._keys, partition.start)
        inside = samples[first : bisect_left(self._keys, partition.end)]
        if 4 * _weight(inside) < _weight(samples):
            # Skip the search for table definitions. A request names at most one definition, so leaving the
            # definitions out could not make the partition hot.
            return b"", 0.0, 0.0
        total = _weight(inside) + _weight([one for one in samples[:first] if not defines_table(one[0])])
        total += _weight(samples[first + len(inside) :])
        share = _weight(inside) / total
        writes = _weight([one for one in inside if one[1]]) / total
        return (partition.start, share - writes, writes) if share >= HOT_PARTITION_MIN else (b"", 0.0, 0.0)

    def hot_keys(self) -> list[tuple[bytes, float, float]]:
        """The hot keys, each with the shares of all requests that read it and that write it."""
        samples = list(chain.from_iterable(self._periods))
        if len(samples) < SAMPLES_MIN:
            return []
        total = _weight(samples)
        counts = Counter(map(_key_of, samples))
        shares = {key: [0.0, 0.0] for key, count in counts.items() if count >= HOT_SAMPLES_MIN}
        for key, is_write, weight in samples:
            if key in shares:
                shares[key][is_write] += weight / total
        return [(key, reads, writes) for key, (reads, writes) in shares.items() if reads + writes >= HOT_SHARE_MIN]


@dataclass
class CallSamples:
    """The sampled calls of one region, by the kinds that RegionLoad describes."""

    reads: float = 0.0
    writes: float = 0.0
    keys: float = 0.0
    ranges: float = 0.0
    commits: float = 0.0
    multi_key: float = 0.0
    multi_partition: float = 0.0

    def add(self, footprint: Footprint, *, is_write: bool) -> None:
        """Add a request."""
        request = footprint.request
        calls = footprint.calls
        # A lookup may read several pages. Use the range of the first page as the sample for all of them.
        if isinstance(request, kv.LookupRequest) and request.pages:
            footprint = Footprint(request, request.keys, bounds=(request.pages[0].start, request.pages[0].end))
        named = islice(chain(footprint.keys, map(_key_of, footprint.spans)), KEYS_EXAMINED_MAX)
        # Leave out table definitions. If a split puts a definition into another region, workers lease it
        # (value_leases.py), so the call still needs only one region.
        used = set(filterfalse(defines_table, named))
        keys = len(used)
        separate = 1 if is_write and footprint.has_snapshot else calls  # the keys of a transaction are one call
        if isinstance(request, kv.PrewriteRequest | kv.CommitRequest) or (
            isinstance(request, kv.ConditionalWriteRequest) and request.secondaries
        ):
            self.multi_key += calls  # the other keys are in other regions
            self.multi_partition += calls
        elif keys > separate or (isinstance(request, kv.LookupRequest) and request.follow is not None):
            self.multi_key += calls
            used.update(footprint.bounds[:1] if footprint.bounds else ())
            partition = partition_of(min(used, default=b""))
            self.multi_partition += calls * (partition is None or max(used) >= partition.end)
        if is_write:
            self.writes += calls
            self.commits += _committed_keys(footprint)
        else:
            self.reads += calls
            self.keys += max(keys, len(footprint.keys) - 1)
            self.ranges += calls * (footprint.bounds is not None)

    def served(self, reads_per_s: float, writes_per_s: float) -> tuple[float, ...]:
        """Estimate the keys read, ranges read and keys committed per second (RegionLoad.served_per_s), by scaling the
        samples to the exact rates of reads and writes."""
        read = reads_per_s / max(self.reads, 1e-9)
        write = writes_per_s / max(self.writes, 1e-9)
        return (self.keys * read, self.ranges * read, self.commits * write) if read or write else ()

    def fade(self, factor: float) -> None:
        """Give the samples so far less weight."""
        self.reads *= factor
        self.writes *= factor
        self.keys *= factor
        self.ranges *= factor
        self.commits *= factor
        self.multi_key *= factor
        self.multi_partition *= factor


def _committed_keys(footprint: Footprint) -> int:
    """The number of keys of the transaction that a request decides.

    Keys are counted instead of transactions, because the number of transactions falls when several calls share a
    transaction.
    """
    request = footprint.request
    if isinstance(request, kv.PrewriteRequest):
        return request.txn_size if request.primary in footprint.keys else 0
    if isinstance(request, kv.ConditionalWriteRequest) and request.secondaries:
        return len(footprint.keys) + sum([len(keys) for _, _, keys in request.secondaries])
    return len(footprint.keys) if isinstance(request, _COMMITS) else 0


def _share_below(key: bytes, periods: Iterable[Sequence[_Sample]]) -> float:
    below = total = 0.0
    for period in periods:
        for sampled, _is_write, weight in period:
            total += weight
            if sampled < key:
                below += weight
    return below / total


def _weight(samples: Sequence[_Sample]) -> float:
    # Without the 0.0, compiled code would expect an int.
    return sum(map(_weight_of, samples), 0.0)
