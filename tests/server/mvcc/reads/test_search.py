"""With summaries, reads of changes and of expiring values return what a full search returns, and read much less."""

import os
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from random import Random

import msgspec
import pytest

from nokv.mvcc.evaluate import evaluate_read
from nokv.mvcc.limits import LIMITS, Limits
from nokv.mvcc.records import NO_TS, LockRecord, WriteKind, encode_lock, encode_put, encode_without_value
from nokv.mvcc.scan_index.range_index import index_of
from nokv.mvcc.watch.search import Search
from nokv.proto.errors import KeyIsLocked
from nokv.proto.ids import Ts, ts_of
from nokv.proto.kv import ChangesRequest, ScanRequest
from nokv.proto.region import FIRST_EPOCH
from nokv.storage.engine import ColumnFamily, CorruptionError, Engine
from nokv.storage.keys import BUCKET_PAGE_PREFIX, encode_bounds, encode_key, prefix_bounds, versioned_key
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.lmdb_engine.file_format import DATA_FILE
from nokv.storage.memory_engine import MemoryEngine
from nokv.storage.sizes import buckets, recent_keys, size_map
from nokv.storage.sizes.buckets import buckets_of, lacks_summary
from nokv.storage.sizes.size_map import Budget, SizeMap
from tests.server.storage.sizes.true_changes import missed_by_summaries

WRITE, META = ColumnFamily.WRITE, ColumnFamily.META
PLENTY = 1 << 40
NOW = ts_of(1_000_000)
SHORT_PAGES = Limits(scan_pairs_max=3, scan_visited_max=7)

pytestmark = pytest.mark.pure_python


class Store:
    """An engine with summaries, which can be opened again. Times are milliseconds."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self.engine: Engine = MemoryEngine() if path is None else LmdbEngine(path)
        self._open_summaries()

    def _open_summaries(self) -> None:
        self.sizes = SizeMap(self.engine)
        self.search = Search(buckets_of(self.engine))

    def _reopen(self) -> None:
        self.engine.close()
        if self._path is None:
            self.engine.crash()
        else:
            self.engine = LmdbEngine(self._path)

    def restart(self) -> None:
        self._reopen()
        self._open_summaries()

    def restart_after_uncounted_write(self, key: bytes, at_ms: int) -> None:
        """Write as a tool without buckets does."""
        self._reopen()
        self.put(key, at_ms, expire_ms=at_ms + 500)
        self.engine.checkpoint()
        self._open_summaries()

    def restart_as_stored_by_0_8(self) -> None:
        self.engine.checkpoint()
        for key, page in list(self.engine.scan(META, *prefix_bounds(BUCKET_PAGE_PREFIX))):
            self.engine.put(META, key, msgspec.msgpack.encode([row[:5] for row in msgspec.msgpack.decode(page)]))
        self.engine.checkpoint()
        self.restart()

    def compact(self) -> None:
        if isinstance(self.engine, LmdbEngine):
            copy = self.engine.begin_compaction(keep_free_bytes=0)
            while not copy.is_ready:
                self.engine.continue_compaction()
            self.engine.checkpoint()
            while self.engine.is_compacting:
                os.sched_yield()

    def put(self, key: bytes, at_ms: int, *, expire_ms: int = 0) -> None:
        self.engine.put(WRITE, versioned_key(key, ts_of(at_ms)), encode_put(Ts(1), b"v", expire_ms=expire_ms))

    def delete(self, key: bytes, at_ms: int) -> None:
        record = encode_without_value(WriteKind.DELETE, Ts(1), NO_TS, raised=False)
        self.engine.put(WRITE, versioned_key(key, ts_of(at_ms)), record)

    def load(self, keys: int) -> None:
        for number in range(keys):
            self.put(b"%05d" % number, 1 + number // 100)
            self.sizes.cut_large(Budget(PLENTY))
            self.sizes.summarise(Budget(PLENTY))

    def changes(self, after: Ts, search: Search | None, start=b"", end=b"", limits=LIMITS) -> list | KeyIsLocked:
        found, start_ts = [], NO_TS
        while True:
            request = ChangesRequest(FIRST_EPOCH, start, end, after, NOW, 1000, start_ts, previous=True)
            reply = evaluate_read(self.engine, request, limits=limits, search=search)
            if isinstance(reply, KeyIsLocked):
                return reply
            found += reply.changes
            if not reply.more:
                return found
            assert (reply.resume, reply.resume_ts) != (start, start_ts)
            start, start_ts = reply.resume, reply.resume_ts

    def expiring(self, ts: Ts, search: Search | None, start=b"", end=b"", limits=LIMITS) -> list | KeyIsLocked:
        found = []
        while True:
            request = ScanRequest(FIRST_EPOCH, start, end, 1000, ts, keys_only=True, expiring_only=True)
            reply = evaluate_read(self.engine, request, limits=limits, search=search, index=index_of(self.engine))
            if isinstance(reply, KeyIsLocked):
                return reply
            found += [(reply.pairs[at][0], expire_ms) for at, expire_ms in reply.expiries]
            if not reply.more:
                return found
            start = reply.resume


@pytest.fixture(autouse=True)
def tiny_buckets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buckets, "BUCKET_RECORDS_MAX", 16)
    monkeypatch.setattr(buckets, "PAGE_BUCKETS", 2)
    monkeypatch.setattr(buckets, "NEW_COMMITS_MAX", 7)
    monkeypatch.setattr(size_map, "BUCKET_RECORDS_MAX", 16)
    monkeypatch.setattr(size_map, "SCAN_COST_MAX", 5)
    monkeypatch.setattr(size_map, "JOINED_COST_MAX", 8)
    monkeypatch.setattr(recent_keys, "LISTED_MAX", 4)


@pytest.fixture(params=["lmdb", "memory"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    made = Store(tmp_path / "db" if request.param == "lmdb" else None)
    yield made
    made.engine.close()


@pytest.fixture
def loaded() -> Store:
    """1,000 keys, of which the newest was written at 10 ms."""
    made = Store(None)
    made.load(1000)
    return made


def play(store: Store, seed: int) -> None:
    """Change the store at random, and compare the searches after each step."""
    rng, clock = Random(seed), count(100, 5)

    def key() -> bytes:
        return b"hot" if rng.random() < 0.15 else rng.choice((b"a", b"hot", b"user:000")) + b"%d" % rng.randrange(50)

    def write() -> None:
        for _ in range(rng.choice((1, 3, 30))):
            at_ms = next(clock) - rng.choice((0, 0, 0, 52))  # a two-phase commit may be applied late
            if rng.random() < 0.2:
                store.delete(key(), at_ms)
            else:
                store.put(key(), at_ms, expire_ms=(at_ms + rng.choice((20, 5000))) * (rng.random() < 0.1))

    def receive_snapshot(start: bytes, end: bytes) -> None:
        """Replace a range by its copy, which has further commits."""
        records = dict(store.engine.scan(WRITE, *encode_bounds(start, end)))
        for at_ms in (next(clock), next(clock)):
            records[versioned_key(start, ts_of(at_ms))] = encode_put(
                Ts(1), b"v", expire_ms=rng.choice((0, at_ms + 9000))
            )
        store.engine.delete_run(WRITE, *encode_bounds(start, end), PLENTY)
        pairs, step = sorted(records.items()), rng.choice((3, 50))
        for at in range(0, len(pairs), step):
            store.engine.put_run(WRITE, *zip(*pairs[at : at + step], strict=True))
            store.sizes.cut_large(Budget(rng.choice((0, PLENTY))))

    common = ("write", "write", "write", "write", "snapshot", "maintain", "measure", "cut", "summarise", "summarise")
    steps = (*common * 3, "collect", "checkpoint", "restart", "crash", "compact", "0.8", "tool")
    for _ in range(80):
        start, end = sorted((key(), key()))
        start, end = b"" if rng.random() < 0.3 else start, b"" if rng.random() < 0.3 or start == end else end
        budget = Budget(rng.choice((40, 200, PLENTY, PLENTY)))
        match rng.choice(steps):
            case "write":
                write()
            case "snapshot":
                receive_snapshot(start, end)
            case "collect":
                store.engine.delete_run(WRITE, *encode_bounds(start, end), rng.choice((1, 20)))
            case "maintain":
                store.sizes.maintain(start, end, budget)
            case "measure":
                store.sizes.measure(start, end, budget)
            case "cut":
                store.sizes.cut_large(budget)
            case "summarise":
                store.sizes.summarise(budget)
            case "checkpoint":
                store.engine.checkpoint()
            case "restart":
                write()
                store.engine.checkpoint()
                store.restart()
            case "crash":
                store.restart()
            case "compact":
                store.compact()
            case "0.8":
                store.restart_as_stored_by_0_8()
            case "tool":
                store.restart_after_uncounted_write(key(), next(clock))

        if rng.random() < 0.3:
            continue  # a search enters the new commits into the summaries, which the next step must not rely on
        assert not missed_by_summaries(store.engine)
        ts, limits = ts_of(max(1, next(clock) - rng.choice((10, 60, 400)))), rng.choice((LIMITS, SHORT_PAGES))
        assert store.changes(ts, store.search, start, end, limits) == store.changes(ts, None, start, end)
        assert store.expiring(ts, store.search, start, end, limits) == store.expiring(ts, None, start, end)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 60))])
def test_searches_equal_a_full_search_after_any_operations(store: Store, seed: int, monkeypatch) -> None:
    monkeypatch.setattr(recent_keys, "BYTES_MAX", (1 << 20, 2000)[seed % 2])

    play(store, seed)


def test_a_search_of_scattered_changes_scans_nothing(loaded: Store) -> None:
    for number in range(0, 1000, 10):
        loaded.put(b"%05d" % number, 50)

    assert len(loaded.changes(ts_of(20), loaded.search)) == 100
    assert loaded.expiring(ts_of(20), loaded.search) == []
    assert loaded.search.records == 0


def test_after_a_restart_only_the_changed_buckets_are_scanned(loaded: Store) -> None:
    loaded.put(b"00500", 50)
    loaded.engine.checkpoint()
    loaded.restart()

    assert len(loaded.changes(ts_of(20), loaded.search)) == 1
    assert 0 < loaded.search.records <= 16


def test_a_lock_in_a_skipped_range_refuses_the_read(loaded: Store) -> None:
    lock = LockRecord(WriteKind.PUT, b"00500", ts_of(15), 1000, NO_TS, 1, b"v")
    loaded.engine.put(ColumnFamily.LOCK, encode_key(b"00500"), encode_lock(lock))

    assert isinstance(loaded.changes(ts_of(20), loaded.search), KeyIsLocked)
    assert isinstance(loaded.expiring(ts_of(20), loaded.search), KeyIsLocked)


def test_one_value_with_a_long_ttl_does_not_spoil_the_keys_that_are_loaded_beside_it() -> None:
    store = Store(None)
    store.put(b"session", 1, expire_ms=900_000)
    store.load(1000)

    assert store.expiring(ts_of(20), store.search) == [(b"session", 900_000)]
    assert store.search.records <= 17


def test_values_that_have_expired_are_not_scanned(loaded: Store) -> None:
    loaded.put(b"00500", 12, expire_ms=19)

    assert loaded.expiring(ts_of(19), loaded.search) == []
    assert loaded.search.records == 0


def test_data_of_0_8_are_searched_until_they_have_summaries(loaded: Store) -> None:
    loaded.restart_as_stored_by_0_8()
    assert loaded.changes(ts_of(20), loaded.search) == []
    assert loaded.search.records == 1000

    loaded.sizes.summarise(Budget(PLENTY))

    assert loaded.changes(ts_of(20), loaded.search) == []
    assert loaded.expiring(ts_of(20), loaded.search) == []
    assert loaded.search.records == 1000


def test_the_lists_stay_within_their_memory_and_keep_the_latest_commits(loaded: Store, monkeypatch) -> None:
    monkeypatch.setattr(recent_keys, "BYTES_MAX", 20_000)
    for at_ms, number in enumerate(Random(1).sample(range(1000), 1000), 20):
        loaded.put(b"%05d" % number, at_ms)

    assert len(loaded.changes(ts_of(1009), loaded.search)) == 10
    assert buckets_of(loaded.engine).recent.size_bytes <= 20_000
    assert loaded.search.records <= 2 * 32


def test_a_damaged_record_gives_its_bucket_no_summary(tmp_path: Path) -> None:
    store = Store(tmp_path / "db")
    store.put(b"damaged", 50, expire_ms=0x1122334455)
    store.restart_as_stored_by_0_8()
    file = tmp_path / "db" / DATA_FILE
    with file.open("r+b") as opened:
        opened.write(file.read_bytes().replace((0x1122334455).to_bytes(8), bytes(8)))

    with pytest.raises(CorruptionError):
        store.sizes.summarise(Budget(PLENTY))

    assert all(map(lacks_summary, buckets_of(store.engine).items))
    store.engine.close()
