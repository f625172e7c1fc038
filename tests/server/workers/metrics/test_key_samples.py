"""The key that divides the requests of a region, and the reasons why there may be none."""

from collections.abc import Callable
from functools import partial
from random import Random

import pytest

from nokv.mvcc.footprint import footprint_of
from nokv.proto import kv
from nokv.proto.ids import LATEST, Ts
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.stats import Skew
from nokv.region.structures import StructureKind, structures_cut_by
from nokv.tables.values import encode
from nokv.workers.metrics.key_samples import PERIOD_SAMPLES_MAX, PERIODS, PERIODS_MIN, CallSamples, KeySamples


def sampled(key_at: Callable[[int], int], periods: int = PERIODS) -> KeySamples:
    """The samples of a load whose request number n has the key `key_at(n)`."""
    samples = KeySamples()
    for number in range(periods * PERIOD_SAMPLES_MAX):
        samples.add(b"%06d" % key_at(number), is_write=number % 4 == 0)
        if (number + 1) % PERIOD_SAMPLES_MAX == 0:
            samples.end_period()
    return samples


def division_of(*calls: tuple[int, Callable[[int], bytes]]) -> tuple[bytes, Skew]:
    return samples_of(*calls).division()


def samples_of(*calls: tuple[int, Callable[[int], bytes]]) -> KeySamples:
    """The samples of a load. Each kind of call has a weight, and makes its key from a random number below 1000."""
    rng, samples = Random(1), KeySamples()
    for _ in range(PERIODS):
        for _weight, key_of in rng.choices(calls, [weight for weight, _key_of in calls], k=PERIOD_SAMPLES_MAX):
            samples.add(key_of(rng.randrange(1000)), is_write=True)
        samples.end_period()
    return samples


def table(number: int) -> bytes:
    return b"_table/users/r/%03d" % number


def queue(number: int) -> bytes:
    return b"q:%s:%016x" % ((b"claim", b"intake", b"job")[number % 3], number)


def lock(number: int) -> bytes:
    return b"lock" if number % 3 == 0 else b"lock\0nokv:wait:%016x" % number


def low(number: int) -> bytes:
    return b"A%03d" % number


def high(number: int) -> bytes:
    return b"z%03d" % number


@pytest.mark.parametrize("seed", range(5))
def test_evenly_spread_requests_are_divided_in_the_middle(seed: int) -> None:
    rng = Random(seed)
    key, skew = sampled(lambda _number: rng.randrange(1000)).division()
    assert (400 < int(key) < 600, skew) == (True, Skew.NONE)


def test_two_busy_keys_are_separated() -> None:
    assert sampled(lambda number: 5 + number % 2).division() == (b"000006", Skew.NONE)


@pytest.mark.parametrize("hot", [0, 500, 999])
def test_a_key_with_most_requests_prevents_a_split(hot: int) -> None:
    rng = Random(hot)
    samples = sampled(lambda number: hot if number % 10 else rng.randrange(1000))
    assert samples.division() == (b"", Skew.HOT_KEY)
    ((key, reads, writes),) = samples.hot_keys()
    assert (int(key), reads, writes) == (hot, pytest.approx(0.7, abs=0.02), pytest.approx(0.2, abs=0.02))


@pytest.mark.parametrize("jitter", [1, 50])
@pytest.mark.parametrize("step", [1, -1])
def test_keys_that_only_grow_or_fall_prevent_a_split(step: int, jitter: int) -> None:
    rng = Random(1)
    assert sampled(lambda number: 1000 + step * number + rng.randrange(jitter)).division() == (b"", Skew.MOVING_KEYS)


@pytest.mark.parametrize("streams", [2, 3, 8])
def test_several_growing_streams_are_separated(streams: int) -> None:
    key, _skew = sampled(lambda number: number % streams * 10_000 + number).division()
    assert 0 < int(key) < streams * 10_000


def test_a_large_request_counts_with_all_its_keys() -> None:
    """Otherwise a split would separate a few single calls from a batch that has all the load."""
    samples = KeySamples()
    for number in range(PERIODS * 10):
        samples.add(b"a%d" % (number % 7), is_write=False)
        samples.add(b"b%03d" % number, is_write=True, weight=100)
        if number % 10 == 9:
            samples.end_period()
    assert samples.division() == (b"", Skew.MOVING_KEYS)


def test_a_short_measurement_has_no_result() -> None:
    assert sampled(lambda number: number % 7, PERIODS_MIN - 1).division() == (b"", Skew.NONE)


def test_old_samples_are_forgotten() -> None:
    samples = sampled(lambda number: number % 2 if number >= 5 * PERIOD_SAMPLES_MAX else 77, 5 + PERIODS)
    assert samples.division() == (b"000001", Skew.NONE)


@pytest.mark.parametrize(
    ("structure", "start", "end"),
    [(table, b"_table/users/", b"_table/users0"), (queue, b"q:claim:", b"q:job;"), (lock, b"lock", b"lock\0nokv;")],
)
def test_a_structure_in_the_middle_is_separated_from_its_busier_neighbour(
    structure: Callable[[int], bytes], start: bytes, end: bytes
) -> None:
    assert division_of((25, low), (70, structure), (5, high)) == (start, Skew.NONE)
    assert division_of((5, low), (70, structure), (25, high)) == (end, Skew.NONE)


@pytest.mark.parametrize("structure", [table, queue, lock])
def test_a_structure_with_nearly_all_requests_is_divided_inside(structure: Callable[[int], bytes]) -> None:
    key, skew = division_of((5, low), (90, structure), (5, high))
    assert key in sorted(map(structure, range(1000)))[400:600] and skew is Skew.NONE


def order(shop: int, number: int = 0) -> bytes:
    return b"_table/orders/r/" + encode((shop, number))


def any_shop(number: int) -> bytes:
    return order(number % 20, number)


def test_the_load_of_a_table_is_divided_between_two_partitions() -> None:
    samples = samples_of((1, any_shop))
    key, skew = samples.division()
    assert order(8) < key < order(12) and skew is Skew.NONE
    assert [one.kind for one in structures_cut_by(key)] == [StructureKind.TABLE]
    assert samples.hot_partition() == (b"", 0, 0)


@pytest.mark.parametrize(("others", "share"), [(any_shop, 0.62), (lambda _number: b"_table/orders/", 1.0)])
def test_a_partition_with_most_requests_is_hot(others: Callable[[int], bytes], share: float) -> None:
    start, _reads, writes = samples_of((60, partial(order, 7)), (40, others)).hot_partition()
    assert (start, writes) == (b"_table/orders/r/" + encode((7,)), pytest.approx(share, abs=0.06))


def test_a_hot_record_is_no_hot_partition() -> None:
    assert samples_of((1, lambda _number: b"_table/users/r/" + encode((7,)))).hot_partition() == (b"", 0, 0)


def test_several_queues_are_divided_between_two_queues() -> None:
    key, skew = division_of(*[(1, lambda number, name=name: b"%d" % name + queue(number)) for name in range(4)])
    assert b"1q:" < key < b"3q:" and skew is Skew.NONE and not structures_cut_by(key)


@pytest.mark.parametrize(("other", "spans"), [(order(7, 2), 0), (order(8), 1), (b"_table/orders/i/number/1", 1)])
def test_only_calls_with_keys_outside_one_partition_span_partitions(other: bytes, spans: int) -> None:
    puts = tuple(kv.Mutation(kv.MutationOp.PUT, key, b"v") for key in (order(7, 1), other))
    write = calls_of(kv.OnePhaseRequest(FIRST_EPOCH, puts, Ts(1)), is_write=True)
    assert (write.multi_key, write.multi_partition) == (write.writes, spans * write.writes)
    find = kv.LookupRequest(FIRST_EPOCH, (b"_table/orders/",), LATEST, other, other + b"1", 1, follow=kv.Follow(b"r/"))
    assert calls_of(find, is_write=False).multi_partition == (b"/i/" in other)


def calls_of(*requests: kv.KvRequest, is_write: bool) -> CallSamples:
    calls = CallSamples()
    for request in requests:
        calls.add(footprint_of(request), is_write=is_write)
    return calls


def test_a_transaction_commits_the_same_keys_in_any_number_of_regions() -> None:
    puts = tuple(kv.Mutation(op=kv.MutationOp.PUT, key=key, value=b"v") for key in (b"a", b"b"))
    whole = calls_of(kv.OnePhaseRequest(FIRST_EPOCH, puts, Ts(1)), is_write=True)
    prewrites = [kv.PrewriteRequest(FIRST_EPOCH, (put,), b"a", Ts(1), 3000, txn_size=2) for put in puts]
    commits = [kv.CommitRequest(FIRST_EPOCH, (put.key,), Ts(1), Ts(2)) for put in puts]
    deciding = kv.ConditionalWriteRequest(FIRST_EPOCH, puts[:1], Ts(1), secondaries=((1, 2, (b"b",)),))
    for cut in calls_of(*prewrites, *commits, is_write=True), calls_of(prewrites[1], deciding, is_write=True):
        assert whole.served(0, whole.writes) == cut.served(0, cut.writes) == (0, 0, 2)
    assert whole.multi_key == whole.writes


def test_a_find_needs_several_keys_and_a_get_of_a_record_does_not() -> None:
    get = calls_of(kv.LookupRequest(FIRST_EPOCH, (b"_table/t/r/1", b"_table/t/"), LATEST), is_write=False)
    find = kv.LookupRequest(FIRST_EPOCH, (b"_table/t/",), LATEST, b"a", b"b", 1, follow=kv.Follow(b"_table/t/r/"))
    found = calls_of(find, is_write=False)
    assert (get.served(5, 0), get.multi_key) == ((5, 0, 0), 0)
    assert (found.served(5, 0), found.multi_key) == ((0, 5, 0), 1)


def test_finds_that_share_a_request_count_like_separate_finds() -> None:
    pages = (kv.Page(b"a", b"b", 1), kv.Page(b"c", b"d", 1))
    shared = kv.LookupRequest(FIRST_EPOCH, (b"_table/t/",), Ts(0), follow=kv.Follow(b"_table/t/r/"), pages=pages)
    found = calls_of(shared, is_write=False)
    assert (found.served(5, 0), found.multi_key) == ((0, 5, 0), 2)


@pytest.mark.parametrize("seed", range(5))
def test_dropped_periods_do_not_affect_the_results(seed: int) -> None:
    rng = Random(seed)
    keys = [b"_table/users/r/" + encode((number // 8, number)) for number in range(10)]
    with_history, fresh = KeySamples(), KeySamples()

    for receivers in [(with_history,)] * PERIODS + [(with_history, fresh)] * PERIODS:
        period = [(key, rng.random() < 0.5, rng.choice((1.0, 2.5))) for key in rng.choices(keys, k=20)]
        for samples in receivers:
            for key, is_write, weight in period:
                samples.add(key, is_write=is_write, weight=weight)
            samples.end_period()

    assert fresh.hot_partition()[0]
    assert with_history.hot_partition() == fresh.hot_partition()
    assert with_history.division() == fresh.division()
