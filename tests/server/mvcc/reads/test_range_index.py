"""Scans with and without the index of empty ranges return the same rows, for all orders of writes."""

from collections.abc import Iterator
from itertools import groupby
from random import Random

import pytest

from nokv.mvcc.reader import get
from nokv.mvcc.records import CommitRecord, WriteKind, encode_commit, encode_put
from nokv.mvcc.scan import scan
from nokv.mvcc.scan_index.empty_ranges import EmptyRange
from nokv.mvcc.scan_index.range_index import END, IndexLimits, RangeIndex
from nokv.proto.errors import KeyIsLocked
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import ScanReply
from nokv.proto.region import KEY_BYTES_MAX
from nokv.storage.engine import ColumnFamily
from nokv.storage.keys import TS_BYTES, after_versions, decode_key, decode_ts, encode_key, encode_ts
from nokv.storage.memory_engine import MemoryEngine
from tests.server.mvcc.backends.ask import ms
from tests.server.mvcc.backends.counting_engine import CountingEngine

WRITE = ColumnFamily.WRITE
FINE = IndexLimits(
    range_keys_max=3,
    run_keys_min=2,
    explore_every=2,
    pending_max=3,
    explore_keys_max=5,
    ranges_max=12,
    page_ranges_max=3,
)
"""Limits that are so low that a few keys reach all of them."""


class Store:
    """An engine with its index, to which tests write records as transactions do."""

    def __init__(self, limits: IndexLimits = FINE, engine: MemoryEngine | None = None) -> None:
        self.limits = limits
        self.engine = engine or MemoryEngine()
        self.index = RangeIndex(self.engine, limits)

    def put(self, number: int, at: int, *, lives: int = 0) -> None:
        """Commit a value at millisecond `at`."""
        raw = encode_put(ms(at - 1), b"v%d" % at, expire_ms=(ms(at) >> 18) + lives if lives else 0)
        self.engine.put(WRITE, encode_key(key_of(number)) + encode_ts(ms(at)), raw)

    def commit(self, number: int, at: int, kind: WriteKind) -> None:
        """Commit a deletion."""
        raw = encode_commit(CommitRecord(kind, ms(at - 1)))
        self.engine.put(WRITE, encode_key(key_of(number)) + encode_ts(ms(at)), raw)

    def restart(self) -> None:
        """Lose all data since the last checkpoint, and open the engine again."""
        self.engine.crash()
        self.index = RangeIndex(self.engine, self.limits)

    def found(self, ts: Ts, *, reverse: bool, indexed: bool, limit: int = 4, visited_max: int = 9) -> Iterator[object]:
        """The result of a scan over all keys, page by page."""
        start = end = b""
        while True:
            index = self.index if indexed else None
            page = scan(
                self.engine, start, end, ts, limit, bytes_max=99, visited_max=visited_max, reverse=reverse, index=index
            )
            if isinstance(page, KeyIsLocked):
                yield page
                return
            yield from page.pairs
            if not page.more:
                return
            start, end = (start, page.resume) if reverse else (page.resume, end)


def key_of(number: int) -> bytes:
    return b"key-%04d" % number


def check(store: Store, rng: Random, now: int) -> None:
    """Check that scans with and without the index agree at any time, and that each range is correct."""
    before: EmptyRange | None = None
    for one in store.index.ranges:
        assert one.start < one.end and (before is None or before.end <= one.start), (before, one)
        before = one
        records = store.engine.scan(WRITE, one.start, one.end)
        for encoded, times in groupby(records, key=lambda record: record[0][:-TS_BYTES]):
            later = [time for stored, _raw in times if (time := decode_ts(stored)) > one.since]
            for ts in (one.since, *later):
                assert get(store.engine, decode_key(encoded), ts).value is None, (one, encoded, ts)
    for ts in (ms(now), ms(rng.randrange(1, now + 9)), LATEST):
        for reverse in (False, True):
            plain = list(store.found(ts, reverse=reverse, indexed=False))
            assert list(store.found(ts, reverse=reverse, indexed=True)) == plain, (ts, reverse)


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(12))
def test_scans_with_and_without_the_index_find_the_same(seed: int) -> None:
    """A random sequence has puts, values that expire, deletions, locks, collected records, installed snapshots,
    crashes and programs of other versions."""
    rng, store = Random(seed), Store()
    keys = rng.choice((6, 20, 60))
    liveliness = rng.random()
    for now in range(10, 10 + 12 * 40, 12):
        number = rng.randrange(keys)
        for step in range(rng.choice((1, 1, 1, 8))):  # often several neighbouring keys
            draw, at = rng.random(), now + step
            if draw < liveliness * 0.6:
                store.put(number, at)
            elif draw < liveliness * 0.7 + 0.1:
                store.put(number, at, lives=rng.choice((1, 5, 50, 500, 5000)))
            elif draw < 0.95:
                store.commit(number, at, WriteKind.DELETE)
            number = (number + 1) % keys
        if rng.random() < 0.2:
            lose_history(store, rng, keys)
        if rng.random() < 0.2:
            store.engine.checkpoint()
        if rng.random() < 0.1:
            store.restart()
        if rng.random() < 0.05:
            write_unseen(store, rng, keys, now)
        check(store, rng, now)


def lose_history(store: Store, rng: Random, keys: int) -> None:
    """Remove records as the deletion of a replica does, beginning with the newest record of each key. After this,
    write some of the records again, as a snapshot does."""
    low, high = sorted((rng.randrange(keys), rng.randrange(keys + 1)))
    records = list(store.engine.scan(WRITE, encode_key(key_of(low)), encode_key(key_of(high))))
    for stored, _raw in records:
        store.engine.delete(WRITE, stored)
        check(store, rng, 600)
    for stored, raw in records if rng.random() < 0.5 else ():
        store.engine.put(WRITE, stored, raw)
        check(store, rng, 600)


def write_unseen(store: Store, rng: Random, keys: int, now: int) -> None:
    """Write as another version of the program does, which has no index."""
    store.engine.crash()
    store.put(rng.randrange(keys), now + 9)
    store.engine.checkpoint()
    store.restart()


# ---- cost of scans --------------------------------------------------------------------------------------------------

KEYS = 3000
CALLS_MAX = 20
"""Maximum number of engine calls for a scan that finds one row after any number of deleted keys."""


def order_of(way: str) -> list[int]:
    """Orders in which the keys are deleted."""
    numbers = list(range(1, KEYS + 1))
    if way == "at random":
        Random(7).shuffle(numbers)
    return numbers[::-1] if way == "backwards" else numbers


def counted() -> tuple[Store, CountingEngine]:
    """A store with two live keys, and KEYS other keys between them."""
    engine = CountingEngine()
    store = Store(IndexLimits(), engine)
    for number in range(KEYS + 2):
        store.put(number, 10)
    return store, engine


def calls_of_one_row(store: Store, engine: CountingEngine, at: int, *, reverse: bool, expected: int) -> int:
    """Number of engine calls for a scan from one live key that finds the other live key."""
    ends = (b"", key_of(KEYS + 1)) if reverse else (key_of(1), b"")
    engine.calls.clear()
    page = scan(engine, *ends, ms(at), 1, bytes_max=99, visited_max=10**6, reverse=reverse, index=store.index)
    assert isinstance(page, ScanReply)
    assert [key for key, _value in page.pairs] == [key_of(expected)]
    return engine.calls.total()


@pytest.mark.slow
@pytest.mark.parametrize("way", ["in order", "backwards", "at random"])
@pytest.mark.parametrize("expires", [False, True])
def test_the_first_row_after_many_dead_keys_costs_a_few_calls(way: str, expires: bool) -> None:
    store, engine = counted()
    for at, number in enumerate(order_of(way), start=20):
        if expires:
            store.put(number, at, lives=5)
        else:
            store.commit(number, at, WriteKind.DELETE)
    for reverse, expected in ((False, KEYS + 1), (True, 0)):
        assert calls_of_one_row(store, engine, 99_999, reverse=reverse, expected=expected) <= CALLS_MAX


def test_a_scan_that_began_before_the_latest_deletions_skips_the_older_ones() -> None:
    """The keys are a queue: some clients finish jobs while others search for the next job."""
    store, engine = counted()
    for number in order_of("in order"):
        store.commit(number, 20 + number, WriteKind.DELETE)
    seen = KEYS - 10
    calls = calls_of_one_row(store, engine, 20 + seen, reverse=False, expected=seen + 1)
    assert calls <= CALLS_MAX + 2 * store.limits.range_keys_max


def test_values_that_expire_later_do_not_keep_a_scan_from_skipping_their_deleted_neighbours() -> None:
    """The keys are two queues. Each has claims that expire and counters of attempts, followed by its jobs."""
    engine, jobs = CountingEngine(), 600
    store = Store(IndexLimits(), engine)
    for number in range(jobs):
        at, claims = 10 + 4 * number, 4000 * (number % 2)
        claim, job, bounds = claims + number, claims + 2000 + number, (key_of(claims + 2000), key_of(claims + 3000))
        store.put(job, at)
        page = scan(engine, *bounds, ms(at), 1, bytes_max=99, visited_max=9999, index=store.index)
        assert page == ScanReply(((key_of(job), b"v%d" % at),))
        store.put(claim, at + 1, lives=15_000)
        store.put(claim + 1, at + 1)
        for finished in (job, claim, claim + 1):
            store.commit(finished, at + 2, WriteKind.DELETE)
    assert engine.calls["step"] <= 5 * jobs
    assert len(store.index.ranges) <= jobs // 10


@pytest.mark.slow
@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("way", ["in order", "backwards", "at random"])
@pytest.mark.parametrize("lives", [(0,), (30,), (400,), (10**6,), (0, 5, 10**6)], ids=str)
def test_a_scan_of_keys_that_come_and_go_does_not_get_slower(lives: tuple[int, ...], way: str, reverse: bool) -> None:
    """Three keys are alive, like the tickets of a line. Most are deleted before they expire."""
    rng = Random(1)
    engine = CountingEngine()
    store = Store(IndexLimits(), engine)
    store.index.learn(encode_key(key_of(0)), ms(10**9))  # a scan in the future has no lasting effect
    alive: list[int] = []
    costs = []
    for turn, number in enumerate(order_of(way)[:1000]):
        at = 10 + 2 * turn
        engine.calls.clear()
        store.put(number, at, lives=rng.choice(lives))
        alive.append(number)
        if len(alive) > 3:
            store.commit(alive.pop(rng.randrange(3)), at + 1, WriteKind.DELETE)
        bounds = rng.choice((b"", key_of(number))), rng.choice((b"", key_of(number + 1)))
        scan(engine, *bounds, ms(at + 1), 9, bytes_max=999, visited_max=10**6, reverse=reverse, index=store.index)
        costs.append(engine.calls.total())
    assert sum(costs[-200:]) <= 1.25 * sum(costs[100:300])


@pytest.mark.parametrize("lives", [0, 10**6])
def test_ranges_stay_small_if_random_keys_come_and_go(lives: int) -> None:
    """A scan that began just before a deletion reads the whole range of the deleted key."""
    store = Store(IndexLimits())
    for turn, number in enumerate(order_of("at random")[:1000]):
        store.put(number, 10 + 2 * turn, lives=lives)
        store.commit(number, 11 + 2 * turn, WriteKind.DELETE)
        store.index.process_pending()
    assert len(store.index.ranges) >= 1000 // store.limits.range_keys_max


def test_the_range_index_is_complete_after_a_crash() -> None:
    store, engine = counted()
    for number in order_of("at random"):
        store.commit(number, 20 + number, WriteKind.DELETE)
    engine.checkpoint()
    store.put(1, 99_990)
    store.restart()
    assert calls_of_one_row(store, engine, 99_999, reverse=False, expected=KEYS + 1) <= CALLS_MAX


def test_data_of_a_version_without_an_index_is_indexed_by_the_scans_that_read_it() -> None:
    engine = CountingEngine()
    unaware = Store(IndexLimits(), engine)
    engine.crash()  # from this point on, no index follows the changes of the engine
    for number in range(KEYS + 2):
        unaware.put(number, 10)
        if 0 < number <= KEYS:
            unaware.commit(number, 20, WriteKind.DELETE)
    store = Store(IndexLimits(), engine)
    assert calls_of_one_row(store, engine, 99_999, reverse=False, expected=KEYS + 1) > KEYS
    assert calls_of_one_row(store, engine, 99_999, reverse=False, expected=KEYS + 1) <= CALLS_MAX
    assert calls_of_one_row(store, engine, 99_999, reverse=True, expected=0) <= CALLS_MAX


def test_the_index_stays_small_whatever_is_deleted() -> None:
    """Every other group of neighbouring keys is deleted, and the index has space for a fifth of these groups."""
    store = Store(IndexLimits(ranges_max=32, page_ranges_max=8))
    for number in range(KEYS):
        if number // 10 % 2:
            store.put(number, 10)
            store.commit(number, 20, WriteKind.DELETE)
        else:
            store.put(number, 10)
    assert 8 <= len(store.index.ranges) <= 33


def test_collected_keys_leave_the_index() -> None:
    store, engine = counted()
    for number in order_of("in order"):
        store.commit(number, 20, WriteKind.DELETE)
    store.index.process_pending()
    assert len(store.index.ranges) > KEYS // 100
    for stored, _raw in list(engine.scan(WRITE, encode_key(key_of(1)), encode_key(key_of(KEYS + 1)))):
        engine.delete(WRITE, stored)
    assert len(store.index.ranges) == 0


def test_the_upper_bound_is_above_every_key_and_equals_the_bound_in_stored_ranges() -> None:
    assert after_versions(encode_key(b"\xff" * KEY_BYTES_MAX)) < END
    assert END == b"\xff" * 452
