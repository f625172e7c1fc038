"""Collection by the map of garbage, compared with a pass over all keys on both engines."""

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from nokv.mvcc.evaluate import evaluate
from nokv.mvcc.limits import ApplyLimits
from nokv.mvcc.scan_index.range_index import index_of
from nokv.mvcc.watch.recent_changes import RecentChanges
from nokv.proto import kv
from nokv.proto.ids import Ts, ts_of
from nokv.proto.region import FIRST_EPOCH
from nokv.storage.engine import COUNTED_FAMILIES, ColumnFamily, Engine
from nokv.storage.keys import GARBAGE_PREFIX, TS_BYTES, decode_key, encode_bounds, prefix_bounds
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.memory_engine import MemoryEngine
from nokv.storage.sizes.buckets import buckets_of
from nokv.storage.sizes.size_map import Budget, SizeMap
from nokv.workers.gc.steps import SURVEY_COST, StepLimits, plan_step
from nokv.workers.state.garbage_map import GarbageMap, MapLimits
from tests.server.storage.sizes.true_size import true_size
from tests.server.workers.cluster import region

LIMITS = MapLimits(listed_max=4, survey_keys=20)
STEP = StepLimits(keys=8, records=16, requests=8)
PUT, DELETE, LOCK = kv.MutationOp.PUT, kv.MutationOp.DELETE, kv.MutationOp.LOCK


class Store:
    """An engine with its map. Each timestamp is one millisecond after the last."""

    def __init__(self, path: Path | None) -> None:
        self.path = path
        self.engine: Engine = MemoryEngine() if path is None else LmdbEngine(path)
        self.map = GarbageMap(self.engine, LIMITS)
        self.now_ms = 100
        self.cursor = b""
        self.cost = 0

    def ts(self) -> Ts:
        self.now_ms += 1
        return ts_of(self.now_ms)

    def crash(self, *, tracks: bool = True) -> None:
        self.engine.close()
        if isinstance(self.engine, MemoryEngine):
            self.engine.crash()
        elif self.path is not None:
            self.engine = LmdbEngine(self.path)
        buckets_of(self.engine)
        if tracks:
            self.map = GarbageMap(self.engine, LIMITS)

    def restart(self, *, tracks: bool = True) -> None:
        self.engine.checkpoint()
        self.crash(tracks=tracks)

    def compact(self) -> None:
        if isinstance(self.engine, LmdbEngine) and not self.engine.is_compacting:
            copy = self.engine.begin_compaction(keep_free_bytes=0)
            while not copy.is_ready:
                assert self.engine.continue_compaction().failure is None
        self.engine.checkpoint()

    def apply(self, request: kv.WriteRequest) -> None:
        ts = self.ts()
        evaluate(self.engine, request, commit_ts=ts, ts_limit=ts)

    def put(self, numbers: range, ttl_ms: int = 0) -> None:
        mutations = tuple(kv.Mutation(PUT, b"%04d" % number, b"v", ttl_ms) for number in numbers)
        self.apply(kv.OnePhaseRequest(FIRST_EPOCH, mutations, self.ts()))

    def cut_buckets(self, *keys: bytes) -> None:
        for key in keys:
            SizeMap(self.engine).measure(key, b"", Budget(1 << 30))

    def step(self, ts: Ts, start: bytes = b"", end: bytes = b"", *, is_lost: bool = False) -> int:
        """Plan and apply a step. Returns the number of removed records."""
        step = plan_step(self.engine, self.map, region(1, start, end), self.cursor, ts, STEP)
        self.cursor, self.cost, removed = step.cursor, self.cost + step.records, 0
        for request in () if is_lost else step.requests:
            reply = evaluate(self.engine, request, region_start=start, region_end=end)
            assert isinstance(reply, kv.GcReply) and reply.removed, "a request was planned where no garbage is"
            self.map.refresh(*encode_bounds(request.start, reply.resume or end))
            removed += reply.removed
        return removed

    def collect(self, ts: Ts, start: bytes = b"", end: bytes = b"") -> list[int]:
        removed: list[int] = []
        while self.map.first_due(*encode_bounds(start, end), ts) is not None:
            removed.append(self.step(ts, start, end))
            assert len(removed) < 1000, "the collection does not end"
        return removed


@pytest.fixture(params=["lmdb", "memory"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    made = Store(tmp_path / "db" if request.param == "lmdb" else None)
    yield made
    made.engine.close()


def records(engine: Engine) -> list[tuple[ColumnFamily, bytes, bytes]]:
    return [(family, *record) for family in COUNTED_FAMILIES for record in engine.scan(family, b"", b"")]


def after_full_pass(engine: Engine, ts: Ts, start: bytes, end: bytes) -> Engine:
    copy = MemoryEngine()
    for record in records(engine):
        copy.put(*record)
    reply = evaluate(copy, kv.GcRequest(FIRST_EPOCH, ts, start, 8192), region_start=start, region_end=end)
    assert isinstance(reply, kv.GcReply) and not reply.resume
    return copy


def random_key(rng: Random) -> bytes:
    if rng.random() < 0.3:
        return rng.choice((b"hot", b"hot", b"hot\0", b"1234567", b"1234567\0"))
    return rng.choice((b"a", b"hot", b"user:0")) + b"%d" % rng.randrange(40)


def write_at_random(store: Store, rng: Random) -> None:
    for _ in range(rng.choice((1, 5, 60))):
        key, start_ts, op = random_key(rng), store.ts(), rng.choice((PUT, PUT, PUT, DELETE, LOCK))
        value, ttl_ms = (bytes(rng.choice((1, 300))), rng.choice((0, 0, 5, 900))) if op is PUT else (b"", 0)
        mutations = (kv.Mutation(op, key, value, ttl_ms),)
        rollback = kv.BatchRollbackRequest(FIRST_EPOCH, (key,), start_ts)
        match rng.randrange(8):
            case 0:
                store.apply(rollback)
            case 1:
                store.apply(kv.AtomicRequest(FIRST_EPOCH, kv.AtomicOp.COMPARE_AND_SET, key, b"v", start_ts, b"other"))
            case 2:
                store.apply(kv.PrewriteRequest(FIRST_EPOCH, mutations, key, start_ts, 1000))
                store.apply(rng.choice((rollback, kv.CommitRequest(FIRST_EPOCH, (key,), start_ts, store.ts()))))
            case 3:  # a blind write above newer commits
                store.apply(kv.OnePhaseRequest(FIRST_EPOCH, mutations, Ts(start_ts - ts_of(50) + 16), True))
            case _:
                store.apply(kv.OnePhaseRequest(FIRST_EPOCH, mutations, start_ts))


def copy_again(store: Store, start: bytes, end: bytes, run: int) -> None:
    """Remove a range and write it again, as a move to another worker and back does."""
    engine, bounds = store.engine, encode_bounds(start, end)
    kept = {family: list(engine.scan(family, *bounds)) for family in COUNTED_FAMILIES}
    for family in kept:
        engine.delete_run(family, *bounds, 1 << 30)
    store.map.survey(*bounds, store.ts())
    for family, pairs in kept.items():
        for at in range(0, len(pairs), run):
            engine.put_run(family, *zip(*pairs[at : at + run], strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 60))])
def test_collection_equals_a_full_pass_after_any_operations(store: Store, seed: int) -> None:
    rng, removed = Random(seed), 0
    weights = {"write": 20, "collect": 12, "step": 6, "copy": 4, "cut": 4, "restart": 3, "crash": 1, "old version": 1}
    weights |= {"checkpoint": 3, "compact": 1}
    for operation in rng.choices(list(weights), list(weights.values()), k=150):
        low, high = sorted((random_key(rng), random_key(rng) + b"x"))
        start, end = rng.choice((b"", low)), rng.choice((b"", high))
        ts = Ts(ts_of(store.now_ms - rng.randrange(90)) + rng.randrange(-1, 2))
        match operation:
            case "write":
                write_at_random(store, rng)
            case "collect":
                expected = records(after_full_pass(store.engine, ts, start, end))
                removed += sum(store.collect(ts, start, end))
                assert records(store.engine) == expected
            case "step":
                store.step(ts, start, end, is_lost=rng.random() < 0.5)
            case "copy":
                copy_again(store, start, end, rng.choice((1, 3, 50)))
            case "cut":
                store.cut_buckets(low, high)
            case "old version":
                store.restart(tracks=False)
                write_at_random(store, rng)
                store.restart()
            case "checkpoint":
                store.engine.checkpoint()
            case _:
                getattr(store, operation)()
    assert removed > 100


@pytest.mark.parametrize("seed", range(3))
def test_runs_of_deleted_keys_are_collected_in_few_bounded_requests(store: Store, seed: int) -> None:
    rng, limits = Random(seed), StepLimits(keys=50, records=80, requests=8)
    kept = rng.sample(range(600), 3)
    for first in range(0, 600, 50):
        store.put(range(first, first + 50))
        deletes = [kv.Mutation(DELETE, b"%04d" % at) for at in range(first, first + 50) if at not in kept]
        store.apply(kv.OnePhaseRequest(FIRST_EPOCH, tuple(deletes), store.ts()))
    safe_point, cursor, requests = store.ts(), b"", 0
    store.put(range(kept[0], kept[0] + 1))
    watched = RecentChanges(1, store.engine).writer
    while store.map.first_due(b"", b"", safe_point) is not None:
        step = plan_step(store.engine, store.map, region(1), cursor, safe_point, limits)
        replies = [evaluate(watched, one, commit_ts=Ts(0), ts_limit=Ts(0)) for one in step.requests]
        assert sum(reply.removed for reply in replies) <= 2 * limits.records  # deletions are not counted
        cursor, requests = step.cursor, requests + len(replies)
    left = [decode_key(key[:-TS_BYTES]) for key, _raw in store.engine.scan(ColumnFamily.WRITE, b"", b"")]
    assert left == sorted(b"%04d" % at for at in (*kept, kept[0]))
    assert SizeMap(store.engine).measure(b"", b"", Budget(1 << 30))[:2] == true_size(store.engine, b"", b"")
    assert requests < 40


def finish_jobs(store: Store, rng: Random) -> None:
    """Leave runs of deleted keys and receipts, between which a few keys have other records."""
    for number in range(0, 800, 2):
        key, value = b"%04d" % number, bytes(rng.choice((1, 300, 5000)))
        put, lock, delete = kv.Mutation(PUT, key, value), kv.Mutation(LOCK, key), kv.Mutation(DELETE, key)
        usual = rng.choice(([put, delete], [put, lock, put, delete], [lock]))
        for mutation in usual if rng.random() < 0.98 else rng.choice(([put], [put, lock], [delete, put])):
            start_ts = store.ts()
            if mutation is delete:  # a blind write above newer commits
                start_ts = Ts(start_ts - ts_of(50) + 16)
            store.apply(kv.OnePhaseRequest(FIRST_EPOCH, (mutation,), start_ts, mutation is delete))
        if rng.random() < 0.02:
            store.apply(kv.BatchRollbackRequest(FIRST_EPOCH, (b"%04d" % (number + rng.randrange(2)),), store.ts()))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(4, 60))])
def test_a_run_is_collected_exactly_like_single_keys(store: Store, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replicas of older versions collect all keys one by one, and must stop at the same record."""
    rng, reference, index = Random(seed), MemoryEngine(), index_of(store.engine)
    finish_jobs(store, rng)
    store.cut_buckets(*(b"%04d" % rng.randrange(800) for _ in range(12)))
    for record in records(store.engine):
        reference.put(*record)
    for _ in range(40):
        ts, start = ts_of(store.now_ms - rng.randrange(300)), b"%04d" % rng.randrange(800)
        request = kv.GcRequest(FIRST_EPOCH, ts, start, rng.choice((16, 25, 99)))
        limits = ApplyLimits(gc_records_max=rng.randrange(30, 90), gc_bytes_max=rng.choice((400, 1 << 20)))
        with monkeypatch.context() as patch:
            patch.setattr("nokv.mvcc.gc.RUN_KEYS_MIN", 1 << 30)
            expected = evaluate(reference, request, limits=limits)
        assert evaluate(store.engine, request, limits=limits) == expected
        assert records(store.engine) == records(reference)
        assert SizeMap(store.engine).measure(start, b"", Budget(1 << 30))[:2] == true_size(store.engine, start, b"")
        assert all(next(store.engine.scan(ColumnFamily.WRITE, one.start, one.end), None) for one in index.ranges)


def test_loaded_keys_are_never_visited(store: Store) -> None:
    store.put(range(500))
    store.compact()
    store.restart()
    assert store.collect(store.ts()) == []


def test_scattered_overwrites_are_collected_without_a_survey_after_a_restart(store: Store) -> None:
    store.put(range(1000))
    store.cut_buckets(*(b"%04d" % number for number in range(0, 1000, 100)))
    before = store.ts()
    store.put(range(0, 1000, 50))
    store.restart()
    assert store.collect(before) == []
    assert sum(store.collect(store.ts())) == store.cost == 20


def test_values_are_not_visited_before_they_expire(store: Store) -> None:
    store.put(range(100), ttl_ms=1000)
    assert store.collect(ts_of(store.now_ms + 999)) == []
    assert sum(store.collect(ts_of(store.now_ms + 1000))) == 100


def test_untracked_data_is_read_once_across_restarts(store: Store) -> None:
    store.restart(tracks=False)
    store.put(range(10 * LIMITS.survey_keys))
    for _ in range(3):
        store.restart()
        store.step(store.ts())
    store.collect(store.ts())
    store.restart()
    assert store.collect(store.ts()) == []
    assert store.cost == 10 * SURVEY_COST
    assert len(list(store.engine.scan(ColumnFamily.META, *prefix_bounds(GARBAGE_PREFIX)))) == 1


@pytest.mark.parametrize("rollbacks", [False, True])
def test_a_key_with_much_garbage_is_collected_in_small_steps(store: Store, rollbacks: bool) -> None:
    store.put(range(1))
    for _ in range(10 * STEP.records):
        if rollbacks:
            store.apply(kv.BatchRollbackRequest(FIRST_EPOCH, (b"0000",), store.ts()))
        else:
            store.put(range(1))
    assert store.collect(store.ts()) == [STEP.records] * 10


def test_the_map_forgets_a_range_whose_replica_has_left(store: Store) -> None:
    store.put(range(100), ttl_ms=1)
    store.engine.delete_run(ColumnFamily.WRITE, b"", b"", 100)
    store.engine.checkpoint()
    assert store.map.first_due(b"", b"", store.ts()) is None
