"""Latency histograms with fixed logarithmic buckets: cheap to fill, and they can be added up over processes and nodes.

Values are whole microseconds. Each value below 8 has its own bucket. From 8 on, each power of two is divided into 4
buckets, so that the upper end of a bucket is at most a quarter above the true value. Values from 2^30 us (18 minutes)
on are counted in the last bucket. Benchmarks use the finer buckets of nokv.cli.bench.histogram.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Final

from nokv.proto.stats import Histogram

LINEAR: Final = 8
"""Values below this have a bucket each."""
VALUE_US_MAX: Final = (1 << 30) - 1
BUCKETS: Final = 8 + (30 - 4) * 4 + 4


def bucket_of(us: int) -> int:
    """The bucket of a value in microseconds. Negative values count as zero."""
    if us < LINEAR:
        return us if us > 0 else 0
    if us > VALUE_US_MAX:
        return BUCKETS - 1
    bits = us.bit_length()
    return LINEAR + ((bits - 4) << 2) + ((us >> (bits - 3)) & 3)


def upper_us(bucket: int) -> int:
    """The highest value of a bucket, in microseconds."""
    if bucket < LINEAR:
        return bucket
    power, quarter = divmod(bucket - LINEAR, 4)
    return ((5 + quarter) << (power + 1)) - 1


class Latency:
    """A histogram that is being filled."""

    __slots__ = ("counts", "sum_us")

    def __init__(self) -> None:
        self.counts = [0] * BUCKETS
        self.sum_us = 0

    def add(self, us: int) -> None:
        """Count a value."""
        self.counts[bucket_of(us)] += 1
        self.sum_us += us

    def histogram(self) -> Histogram:
        """The values counted so far."""
        return Histogram(self.sum_us, trimmed(self.counts))


# ---- arithmetic -----------------------------------------------------------------------------------------------------


def merge(histograms: Iterable[Histogram]) -> Histogram:
    """The sum of several histograms."""
    sum_us = 0
    counts = [0] * BUCKETS
    for histogram in histograms:
        sum_us += histogram.sum_us
        for bucket, count in enumerate(histogram.counts):
            counts[bucket] += count
    return Histogram(sum_us, trimmed(counts))


def difference(new: Histogram, old: Histogram) -> Histogram:
    """The values counted between two readings of a histogram.

    If the process has restarted in between, the result is all of `new`.
    """
    if len(old.counts) > len(new.counts) or new.sum_us < old.sum_us:
        return new
    counts = list(new.counts)
    for bucket, count in enumerate(old.counts):
        counts[bucket] -= count
        if counts[bucket] < 0:
            return new
    return Histogram(new.sum_us - old.sum_us, trimmed(counts))


def percentile_us(histogram: Histogram, percent: float) -> float:
    """The given percentile, interpolated within its bucket; 0.0 if the histogram is empty."""
    assert 0 < percent <= 100
    total = histogram.count
    wanted = percent / 100 * total
    seen = 0
    for bucket, count in enumerate(histogram.counts):
        if count and seen + count >= wanted - 1e-9:
            low = upper_us(bucket - 1) if bucket else 0
            return low + (upper_us(bucket) - low) * (wanted - seen) / count
        seen += count
    return 0.0


def mean_us(histogram: Histogram) -> float:
    """The exact mean; 0.0 if the histogram is empty."""
    count = histogram.count
    return histogram.sum_us / count if count else 0.0


def at_most(histogram: Histogram, bounds_us: Sequence[int]) -> list[int]:
    """How many values are at or below each bound. The bounds are upper ends of buckets (`upper_us`) in ascending
    order."""
    buckets = range(len(histogram.counts))
    totals = [0, *accumulate(histogram.counts)]
    return [totals[bisect_right(buckets, bound, key=upper_us)] for bound in bounds_us]


def trimmed(counts: Sequence[int]) -> tuple[int, ...]:
    """The counts without the zeros at their end."""
    end = len(counts)
    while end and not counts[end - 1]:
        end -= 1
    return tuple(counts[:end])
