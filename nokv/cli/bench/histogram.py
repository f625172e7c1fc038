"""A latency histogram for benchmarks: recording takes constant time, and histograms of several processes can be added.

Values are whole microseconds. Values below 64 have a bucket each; above, each power of two has 32 buckets, so a
reported percentile is at most 1/32 (3.1 %) too high. Maximum and sum are exact.
"""

from typing import Final

from msgspec import Struct, field

LINEAR: Final = 64
"""Values below this have a bucket each; a power of two."""
SUB_BITS: Final = 5
"""Every power of two from LINEAR on has 2**SUB_BITS buckets."""
_SUB: Final = 1 << SUB_BITS
_FIRST_BITS: Final = LINEAR.bit_length()
VALUE_MAX: Final = (1 << 40) - 1
"""The highest recorded value, 12 days in microseconds. Larger values are recorded as VALUE_MAX."""

assert 1 << SUB_BITS == LINEAR // 2


def bucket_of(value: int) -> int:
    """The bucket of a value in microseconds."""
    assert 0 <= value <= VALUE_MAX
    if value < LINEAR:
        return value
    bits = value.bit_length()
    return LINEAR + (bits - _FIRST_BITS) * _SUB + (value >> (bits - SUB_BITS - 1)) - _SUB


def upper_end(bucket: int) -> int:
    """The highest value of a bucket."""
    if bucket < LINEAR:
        return bucket
    power, sub = divmod(bucket - LINEAR, _SUB)
    shift = power + _FIRST_BITS - SUB_BITS - 1
    return ((sub + _SUB + 1) << shift) - 1


_BUCKETS: Final = bucket_of(VALUE_MAX) + 1


class Histogram(Struct):
    """Counts for each bucket."""

    counts: list[int] = field(default_factory=lambda: [0] * _BUCKETS)
    count: int = 0
    sum_us: int = 0
    max_us: int = 0

    def record(self, value_us: int) -> None:
        """Count one value; below zero counts as zero."""
        value_us = min(max(value_us, 0), VALUE_MAX)
        self.counts[bucket_of(value_us)] += 1
        self.count += 1
        self.sum_us += value_us
        if value_us > self.max_us:
            self.max_us = value_us

    def add(self, other: Histogram) -> None:
        """Add the counts of `other` to this histogram."""
        self.counts = [mine + theirs for mine, theirs in zip(self.counts, other.counts, strict=True)]
        self.count += other.count
        self.sum_us += other.sum_us
        self.max_us = max(self.max_us, other.max_us)

    def percentile(self, percent: float) -> int:
        """An upper bound, in microseconds, for at least `percent` percent of the values. It is the end of the first
        bucket that reaches this share, but at most the maximum value. Returns 0 if the histogram is empty."""
        assert 0 < percent <= 100
        wanted = percent / 100 * self.count
        seen = 0
        for bucket, count in enumerate(self.counts):
            seen += count
            if count and seen >= wanted - 1e-9:
                return min(upper_end(bucket), self.max_us)
        return self.max_us

    def mean_us(self) -> float:
        """The exact mean, 0 if empty."""
        return self.sum_us / self.count if self.count else 0.0
