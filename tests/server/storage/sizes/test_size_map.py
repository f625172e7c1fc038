"""The sizes and middle keys of key ranges, compared with a full scan on both engines."""

from collections.abc import Callable, Iterator
from hashlib import sha1
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest

from nokv.mvcc.records import encode_put
from nokv.mvcc.runs import commit_run, read_run
from nokv.proto.ids import Ts
from nokv.proto.placement.scheduling import UNKNOWN_BYTES
from nokv.storage.engine import COUNTED_FAMILIES, ColumnFamily, Engine
from nokv.storage.keys import BUCKETS_KEY, decode_key, encode_bounds, encode_key, prefix_bounds, versioned_key
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.lmdb_engine.file_format import DATA_FILE, sample_tree
from nokv.storage.lmdb_engine.writes import LONG_READ_BYTES_MAX
from nokv.storage.memory_engine import MemoryEngine
from nokv.storage.sizes import buckets, size_map
from nokv.storage.sizes.buckets import BUCKET_RECORDS_MAX, buckets_of
from nokv.storage.sizes.size_map import Budget, RangeSize, SizeMap
from tests.server.storage.sizes.true_size import true_size

WRITE, DEFAULT = ColumnFamily.WRITE, ColumnFamily.DEFAULT
PLENTY = 1 << 40


class Store:
    """An engine that can be opened again."""

    def __init__(self, path: Path | None) -> None:
        self.path = path
        self.engine: Engine = MemoryEngine() if path is None else LmdbEngine(path)

    def restart(self) -> None:
        """Lose the open transaction and the tally."""
        self.engine.close()
        if isinstance(self.engine, MemoryEngine):
            self.engine.crash()
        elif self.path is not None:
            self.engine = LmdbEngine(self.path)

    def put(self, key: bytes, ts: int, value_bytes: int) -> None:
        """Write a version. As in MVCC, a long value has a record of its own."""
        is_long = value_bytes > 255
        self.engine.put(WRITE, versioned_key(key, Ts(2 * ts + 1)), bytes(9 if is_long else value_bytes))
        if is_long:
            self.engine.put(DEFAULT, versioned_key(key, Ts(2 * ts)), bytes(value_bytes))

    def clear(self, start: bytes = b"", end: bytes = b"", records: int = 1 << 30) -> None:
        for family in COUNTED_FAMILIES:
            for key, _value in list(self.engine.scan(family, *encode_bounds(start, end)))[:records]:
                self.engine.delete(family, key)

    def measure(self, start: bytes = b"", end: bytes = b"", cost: int = PLENTY) -> RangeSize:
        return SizeMap(self.engine).measure(start, end, Budget(cost))

    def share_below(self, key: bytes, start: bytes = b"", end: bytes = b"") -> float:
        assert start < key
        return true_size(self.engine, start, key)[0] / true_size(self.engine, start, end)[0]


@pytest.fixture(params=["lmdb", "memory"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    made = Store(tmp_path / "db" if request.param == "lmdb" else None)
    yield made
    made.engine.close()


@pytest.fixture
def lmdb_store(tmp_path: Path) -> Iterator[Store]:
    made = Store(tmp_path / "db")
    yield made
    made.engine.close()


@pytest.fixture
def small_buckets(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limits with which a few hundred records need many buckets, scans and pages."""
    monkeypatch.setattr(buckets, "BUCKET_RECORDS_MAX", 16)
    monkeypatch.setattr(buckets, "PAGE_BUCKETS", 2)
    monkeypatch.setattr(size_map, "SCAN_COST_MAX", 5)
    monkeypatch.setattr(size_map, "JOINED_COST_MAX", 8)


SHAPES: dict[str, Callable[[int], tuple[bytes, int]]] = {
    "common prefix": lambda n: (b"user:%020d" % (n * 7919 % 100_003), 100),
    "hashes": lambda n: (sha1(b"%d" % n).digest(), 40),
    "sequential": lambda n: (n.to_bytes(8), 10),
    "long values": lambda n: (b"%d" % n, 600),
    "few huge values": lambda n: (b"%06d" % n, 20_000 if n % 1000 < 20 else 10),
    "many versions": lambda n: (b"%03d" % (n % 100), 20),
    "small tenants and a large one": lambda n: (b"%d/%d" % (5 if n % 10 else n, n), 60),
}
"""The key and the length of the value for each write."""


def fill(store: Store, shape: str, writes: int) -> None:
    for number in range(writes):
        key, value_bytes = SHAPES[shape](number)
        store.put(key, number, value_bytes)


@pytest.mark.slow
@pytest.mark.pure_python
@pytest.mark.usefixtures("small_buckets")
@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 40))])
def test_sizes_equal_a_full_scan_after_any_operations(store: Store, seed: int) -> None:
    rng, sizes = Random(seed), SizeMap(store.engine)

    def key() -> bytes:
        return b"hot" if rng.random() < 0.2 else rng.choice((b"a", b"hot", b"user:000")) + b"%d" % rng.randrange(60)

    def write() -> None:
        for _ in range(rng.randrange(40)):
            store.put(key(), rng.randrange(50), rng.choice((0, 20, 200, 300, 3000)))

    def copy_again(start: bytes, end: bytes) -> None:
        """Delete a range and write it again in runs, as a snapshot does."""
        for family in COUNTED_FAMILIES:
            records, step = list(store.engine.scan(family, *encode_bounds(start, end))), rng.choice((3, 50))
            while store.engine.delete_run(family, *encode_bounds(start, end), step):
                pass
            for at in range(0, len(records), step):
                store.engine.put_run(family, *zip(*records[at : at + step], strict=True))

    steps = ("write", "write", "write", "clear", "copy", "maintain", "cut", "checkpoint", "crash", "old version")
    for _ in range(120):
        start, end = sorted((key(), key()))
        start, end = b"" if rng.random() < 0.2 else start, b"" if rng.random() < 0.2 or start == end else end
        budget = Budget(rng.choice((0, 40, 200, PLENTY)))
        match rng.choice(steps):
            case "write":
                write()
            case "clear":
                store.clear(start, end, rng.choice((1, 20, 1000)))
            case "copy":
                copy_again(start, end)
            case "maintain":
                sizes.maintain(start, end, budget)
            case "cut":
                sizes.cut_large(budget)
            case "checkpoint":
                store.engine.checkpoint()
            case "crash":
                store.restart()
                sizes = SizeMap(store.engine)
            case _ if rng.random() < 0.3:
                store.restart()
                write()
                store.engine.checkpoint()
                sizes = SizeMap(store.engine)
        size = sizes.measure(start, end, budget)
        all_buckets = buckets_of(store.engine)
        inside = all_buckets.items[slice(*all_buckets.span(*encode_bounds(start, end)))]
        if size.size_bytes != UNKNOWN_BYTES and not any(bucket.estimated for bucket in inside):
            assert size[:2] == true_size(store.engine, start, end)
        assert not size.middle_key or start < size.middle_key < (end or b"\xff")
    sizes.maintain(b"", b"", Budget(PLENTY))
    assert store.measure()[:2] == true_size(store.engine)


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
def test_a_range_can_be_halved_again_and_again(lmdb_store: Store, shape: str) -> None:
    store = lmdb_store
    buckets_of(store.engine)
    fill(store, shape, 3000)
    start = b""
    for _ in range(3):
        size = store.measure(start)
        assert size[:2] == true_size(store.engine, start)
        assert store.share_below(size.middle_key, start) == pytest.approx(0.5, abs=0.05)
        start = size.middle_key


@pytest.mark.parametrize(("following", "needs_scans"), [(0, False), (5, False), (200, True)])
def test_an_ascending_load_gets_exact_buckets_without_being_read_again(
    store: Store, following: int, needs_scans: bool
) -> None:
    sizes = SizeMap(store.engine)
    for number in range(following):
        store.put(b"z%d" % (number // 2), 1 + number, 300 if number % 3 else 10)

    for first in range(0, 2 * BUCKET_RECORDS_MAX, 1024):
        keys = [encode_key(number.to_bytes(8)) for number in range(first, first + 1024)]
        run = read_run(store.engine, ColumnFamily.WRITE, keys)
        commit_run(store.engine, run, Ts(2), [encode_put(Ts(1), b"v")] * len(keys))

    assert sizes.has_large == needs_scans
    buckets = buckets_of(store.engine)
    for at, bucket in enumerate(buckets.items):
        bounds = [decode_key(key) if key else b"" for key in (bucket.start, buckets.end(at))]
        assert (bucket.size_bytes, bucket.keys) == true_size(store.engine, *bounds)


def test_a_large_range_is_halved_with_short_scans(lmdb_store: Store) -> None:
    sizes = SizeMap(lmdb_store.engine)
    fill(lmdb_store, "sequential", 4 * BUCKET_RECORDS_MAX)
    sizes.cut_large(Budget(PLENTY))
    boundary, budget = (10_000).to_bytes(8), Budget(BUCKET_RECORDS_MAX)
    left, right = sizes.measure(b"", boundary, budget), sizes.measure(boundary, b"", budget)
    assert not budget.spent and not sizes.has_large
    assert (left.keys, right.keys) == (10_000, 4 * BUCKET_RECORDS_MAX - 10_000)
    assert int.from_bytes(left.middle_key) == pytest.approx(5000, abs=500)
    assert int.from_bytes(right.middle_key) == pytest.approx(10_000 + right.keys / 2, abs=right.keys / 20)


@pytest.mark.pure_python
@pytest.mark.usefixtures("small_buckets")
@pytest.mark.parametrize(("below", "above", "middle"), [(0, 0, b""), (9, 9, b""), (90, 9, b"hot"), (9, 90, b"z00")])
def test_a_key_with_many_versions_is_split_off_only_from_enough_other_data(
    store: Store, below: int, above: int, middle: bytes
) -> None:
    sizes = SizeMap(store.engine)
    keys = [b"a%02d" % n for n in range(below)] + [b"hot"] * 300 + [b"z%02d" % n for n in range(above)]
    for ts, key in enumerate(keys):
        store.put(key, ts, 10)
    sizes.cut_large(Budget(PLENTY))
    assert store.measure()[1:] == (below + 1 + above, middle, None)
    budget = Budget(PLENTY)
    sizes.measure(b"", b"", budget)
    assert budget.cost == PLENTY, "the search for a better key must not be repeated"


def test_sizes_are_known_without_a_scan_after_a_restart(store: Store) -> None:
    buckets_of(store.engine)
    fill(store, "hashes", 500)
    before = store.measure(b"\x40", b"\xc0")
    store.engine.checkpoint()
    store.put(b"\x50 lost", 1, 100)
    store.restart()
    assert store.measure(b"\x40", b"\xc0", cost=0) == before
    assert not store.engine.dirty_bytes()


def test_sizes_are_not_used_after_a_program_without_sizes_has_changed_the_data(store: Store) -> None:
    buckets_of(store.engine)
    fill(store, "hashes", 500)
    store.engine.checkpoint()
    store.restart()
    store.clear(b"\x40")
    store.engine.checkpoint()
    store.restart()
    assert store.measure(cost=0)[:2] == pytest.approx(true_size(store.engine), rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("writes", [4000, pytest.param(300_000, marks=pytest.mark.soak)])
def test_data_without_sizes_is_estimated_without_a_scan(lmdb_store: Store, shape: str, writes: int) -> None:
    store = lmdb_store
    fill(store, shape, writes)
    store.engine.checkpoint()
    size, (size_bytes, keys) = store.measure(cost=0), true_size(store.engine)
    assert size.size_bytes == pytest.approx(size_bytes, rel=0.1)
    assert size.keys == pytest.approx(keys, abs=writes / 10)
    assert store.share_below(size.middle_key) == pytest.approx(0.5, abs=0.1)
    assert store.measure(size.middle_key, cost=0).size_bytes == pytest.approx(size_bytes / 2, rel=0.2)


def test_a_file_with_unknown_pages_is_estimated_as_a_whole(lmdb_store: Store, tmp_path: Path) -> None:
    tree = b"".join(number.to_bytes(8, "little") for number in (2 << 48, 1, 10, 5, 300, 1))
    for path in (tmp_path / "db" / DATA_FILE, Path(__file__)):
        with path.open("rb") as file:
            (bucket,) = sample_tree(file.fileno(), tree, 4096)
        assert (bucket.start, bucket.records, bucket.size_bytes) == (b"", 300, 11 * 4096)


def test_removing_many_huge_values_is_estimated_and_then_counted(lmdb_store: Store) -> None:
    store, sizes = lmdb_store, SizeMap(lmdb_store.engine)
    for number in range(14):
        store.put(b"%02d" % number, 1, LONG_READ_BYTES_MAX // 8)
    store.clear(b"", b"12")
    assert any(bucket.estimated for bucket in buckets_of(store.engine).items)
    assert store.measure(cost=0)[:2] == pytest.approx(true_size(store.engine), rel=0.01)
    sizes.maintain(b"", b"", Budget(PLENTY))
    assert store.measure()[:2] == true_size(store.engine)


@pytest.mark.pure_python
@pytest.mark.usefixtures("small_buckets")
def test_an_emptied_range_has_no_size_and_leaves_no_buckets(store: Store) -> None:
    sizes = SizeMap(store.engine)
    fill(store, "long values", 300)
    sizes.cut_large(Budget(PLENTY))
    store.engine.checkpoint()
    assert len(buckets_of(store.engine).items) > 30
    store.clear()
    store.engine.checkpoint()
    assert store.measure() == (0, 0, b"", None)
    assert len(buckets_of(store.engine).items) == 1
    assert len(list(store.engine.scan(ColumnFamily.META, *prefix_bounds(BUCKETS_KEY)))) == 2


def test_a_growing_range_keeps_few_buckets(store: Store) -> None:
    sizes = SizeMap(store.engine)
    for number in range(1000):
        store.put(b"%04d" % number, 1, 10)
        if number % 5 == 0:
            sizes.maintain(b"", b"", Budget(PLENTY))
            store.measure()
    assert len(buckets_of(store.engine).items) <= 20


def test_without_a_budget_a_new_boundary_makes_the_size_unknown(store: Store) -> None:
    buckets_of(store.engine)
    fill(store, "long values", 10)
    assert store.measure(b"5", cost=0) == RangeSize()
    assert [store.measure(*bounds).keys for bounds in pairwise((b"", b"5", b""))] == [5, 5]


@pytest.mark.parametrize(("number", "share"), [(0, 0.0), (150, 0.15), (700, 0.3)])
def test_the_share_beside_a_key_is_exact_enough_or_unknown(store: Store, number: int, share: float) -> None:
    sizes, key = SizeMap(store.engine), number.to_bytes(8)
    fill(store, "sequential", 1000)
    sizes.measure(b"", b"", Budget(PLENTY))
    assert sizes.smaller_share(b"", key, b"", Budget(0)) is None
    assert sizes.smaller_share(b"", key, b"", Budget(PLENTY)) == pytest.approx(share, abs=0.01)
    assert sizes.smaller_share(b"", key, b"", Budget(0)) == pytest.approx(share, abs=0.01)
