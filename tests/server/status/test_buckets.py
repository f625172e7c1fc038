"""Latency histograms: every value has a bucket, errors are bounded, sums and differences are exact."""

from hypothesis import given
from hypothesis import strategies as st

from nokv.proto.stats import Histogram
from nokv.status.buckets import (
    BUCKETS,
    VALUE_US_MAX,
    Latency,
    at_most,
    bucket_of,
    difference,
    mean_us,
    merge,
    percentile_us,
    upper_us,
)

values = st.lists(st.integers(0, VALUE_US_MAX), max_size=60)


def filled(found: list[int]) -> Histogram:
    latency = Latency()
    for us in found:
        latency.add(us)
    return latency.histogram()


def test_every_value_belongs_to_exactly_one_bucket() -> None:
    for bucket in range(BUCKETS):
        assert bucket_of(upper_us(bucket)) == bucket
        if bucket + 1 < BUCKETS:
            assert bucket_of(upper_us(bucket) + 1) == bucket + 1
    assert upper_us(BUCKETS - 1) == VALUE_US_MAX


@given(st.integers(0, VALUE_US_MAX))
def test_the_end_of_a_bucket_is_at_most_a_quarter_above_its_values(us: int) -> None:
    assert us <= upper_us(bucket_of(us)) <= max(us * 1.25, us)


def test_values_out_of_range_are_counted_in_the_first_or_last_bucket() -> None:
    assert bucket_of(-5) == 0
    assert bucket_of(VALUE_US_MAX + 1) == bucket_of(1 << 60) == BUCKETS - 1


@given(values, values)
def test_merged_histograms_equal_one_with_all_values(left: list[int], right: list[int]) -> None:
    assert merge([filled(left), filled(right)]) == filled(left + right)


@given(values, values)
def test_the_difference_has_the_values_between_two_readings(before: list[int], after: list[int]) -> None:
    assert difference(filled(before + after), filled(before)) == filled(after)


def test_after_a_restart_the_difference_has_all_new_values() -> None:
    assert difference(filled([5, 5]), filled([5, 5, 900])) == filled([5, 5])
    assert difference(filled([100, 100]), filled([3])) == filled([100, 100])


@given(st.lists(st.integers(0, VALUE_US_MAX), min_size=1, max_size=60), st.sampled_from([50.0, 90.0, 99.0, 100.0]))
def test_a_percentile_is_in_the_bucket_of_the_true_value(found: list[int], percent: float) -> None:
    ordered = sorted(found)
    true = ordered[max(0, -(-len(ordered) * int(percent) // 100) - 1)]
    bucket = bucket_of(true)
    low = upper_us(bucket - 1) if bucket else 0
    assert low <= percentile_us(filled(found), percent) <= upper_us(bucket)


@given(values)
def test_the_mean_is_exact(found: list[int]) -> None:
    assert mean_us(filled(found)) == (sum(found) / len(found) if found else 0.0)


@given(values)
def test_cumulative_counts_at_powers_of_two_are_exact(found: list[int]) -> None:
    bounds = [(1 << power) - 1 for power in range(6, 25)]
    assert at_most(filled(found), bounds) == [sum(us <= bound for us in found) for bound in bounds]
