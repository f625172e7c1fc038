"""The short paths and the runs give the same replies and bytes as the general paths, which older replicas take.
And counts agree with scans."""

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest

from nokv.mvcc import delete_range, one_phase, reader, runs
from nokv.mvcc.evaluate import evaluate, evaluate_read
from nokv.mvcc.garbage import NEVER, due_of
from nokv.mvcc.limits import ApplyLimits, Limits
from nokv.mvcc.scan_index.range_index import IndexLimits, RangeIndex
from nokv.mvcc.two_phase import commit, prewrite, resolve
from nokv.mvcc.watch.recent_changes import RecentChanges
from nokv.proto import kv
from nokv.proto.errors import KeyIsLocked
from nokv.proto.ids import LATEST, Ts, ts_of
from nokv.proto.kv import Mutation, MutationOp
from nokv.proto.region import FIRST_EPOCH
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.keys import TS_BYTES, encode_key
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.memory_engine import MemoryEngine
from nokv.storage.sizes.buckets import buckets_of
from nokv.workers.state.garbage_map import GarbageMap, MapLimits

pytestmark = pytest.mark.pure_python

KEYS = sorted([b"k%02d" % number for number in range(40)] + [b"abcdefgh", b"abcdefgh\0", b"a"])
FAMILIES = (ColumnFamily.LOCK, ColumnFamily.WRITE, ColumnFamily.DEFAULT)
LIMITS = ApplyLimits(delete_range_visited_max=25)
STEPS = 60


def some_keys(random: Random) -> list[bytes]:
    """A few keys, adjacent keys, or scattered keys, in any order."""
    first = random.randrange(len(KEYS))
    keys = random.choice([KEYS[first : first + 1], KEYS[first : first + random.randint(2, 30)], KEYS[first % 7 :: 7]])
    return random.sample(keys, len(keys))


def some_mutations(random: Random) -> tuple[Mutation, ...]:
    plain = [(MutationOp.PUT, b"v%d" % random.randrange(9), 0), (MutationOp.DELETE, b"", 0)]
    rare = [
        (MutationOp.PUT, b"v", random.randint(1, 12)),
        (MutationOp.PUT, b"v" * 300, 0),
        (MutationOp.INSERT, b"i", 0),
        (MutationOp.LOCK, b"", 0),
        (MutationOp.CHECK_NOT_EXISTS, b"", 0),
    ]
    long = [(MutationOp.PUT, b"v" * size, 0) for size in (255, 256, 3000)]
    kinds = random.choice(
        [plain[:1], plain[:1], plain[1:], plain, plain, [*plain, random.choice(rare)], long[1:], plain + long]
    )
    return tuple(
        Mutation(op, key, value, ttl) for key in some_keys(random) for op, value, ttl in [random.choice(kinds)]
    )


def some_requests(seed: int) -> Iterator[tuple[kv.WriteRequest, Ts]]:
    """Requests, each with the timestamp that the leader gives it. Time advances by 1 ms for each request."""
    random = Random(seed)
    earlier: list[kv.WriteRequest] = []
    unfinished: list[kv.PrewriteRequest] = []
    for step in range(10, 10 + STEPS):
        now = ts_of(step)
        start_ts = Ts(ts_of(step - random.choice([0, 0, 0, 1, 3])) + step * 16)
        now = Ts(now + 16 * (10 + STEPS))
        mutations = some_mutations(random)
        kind = random.choice(["write"] * 4 + ["if", "prewrite", "prewrite", "range", "range", "again", "rollback"])
        request: kv.WriteRequest
        if unfinished and random.random() < 0.6:
            locked = unfinished.pop()
            keys = tuple(one.key for one in locked.mutations)
            request = random.choice(
                [
                    kv.CommitRequest(FIRST_EPOCH, keys, locked.start_ts, now),
                    kv.CommitRequest(FIRST_EPOCH, keys, locked.start_ts, now),
                    kv.ResolveLockRequest(FIRST_EPOCH, locked.start_ts, now, keys),
                    kv.ResolveLockRequest(FIRST_EPOCH, locked.start_ts, Ts(0), keys),
                ]
            )
        elif kind == "again" and earlier:
            request = random.choice(earlier[-4:])
        elif kind == "prewrite":
            assigns = random.random() < 0.5
            request = kv.PrewriteRequest(
                FIRST_EPOCH, mutations, mutations[0].key, start_ts, 1000, Ts(start_ts + 1), assign_min_commit_ts=assigns
            )
            unfinished.append(request)
        elif kind == "if":
            conditions = (kv.Condition(mutations[0].key, None), kv.Condition(random.choice(KEYS), b"v1"))
            conditions = conditions[: random.randint(1, 2)]
            request = kv.ConditionalWriteRequest(FIRST_EPOCH, mutations, start_ts, blind=True, conditions=conditions)
        elif kind == "range":
            start, end = sorted(random.sample(KEYS, 2))
            request = kv.DeleteRangeRequest(
                FIRST_EPOCH, start, random.choice([end, b""]), start_ts, random.randint(1, 30)
            )
        elif kind == "rollback":
            request = kv.BatchRollbackRequest(FIRST_EPOCH, (random.choice(KEYS),), start_ts)
            earlier.append(kv.DeleteRangeRequest(FIRST_EPOCH, b"", b"", start_ts, 30))
            earlier.append(kv.OnePhaseRequest(FIRST_EPOCH, mutations, start_ts, blind=True))
        else:
            request = kv.OnePhaseRequest(FIRST_EPOCH, mutations, start_ts, blind=random.random() < 0.7)
        earlier.append(request)
        yield request, now


class Replica:
    """An engine with everything that is derived from its commits."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.index = RangeIndex(engine, IndexLimits(range_keys_max=8, run_keys_min=2, pending_max=2))
        self.garbage = GarbageMap(engine, MapLimits(listed_max=4))
        self.changes = RecentChanges(1, engine)

    def apply(self, request: kv.WriteRequest, now: Ts) -> object:
        return evaluate(self.changes.writer, request, commit_ts=Ts(now + 1), ts_limit=Ts(now + 15), limits=LIMITS)

    def state(self) -> object:
        buckets = buckets_of(self.engine)
        sizes = [(one.size_bytes, one.records, one.keys) for one in buckets.items]
        summaries = [(buckets.items[at].newest_ts, buckets.items[at].expire_ms) for at in buckets.overlapping(b"", b"")]
        records = [list(self.engine.scan(cf, b"", b"")) for cf in FAMILIES]
        return records, sizes, summaries, self.garbage.produced, sorted(self.changes.take_new())

    def read(self, ts: Ts, *, count_only: bool, limits: Limits) -> object:
        """The keys or their number, in pages, or the key of the first blocking lock."""
        start, keys, count = b"", [], 0
        while True:
            request = kv.ScanRequest(FIRST_EPOCH, start, b"", 5, ts, keys_only=True, count_only=count_only)
            page = evaluate_read(self.engine, request, limits=limits, index=self.index)
            if isinstance(page, KeyIsLocked):
                return page.key
            keys += [key for key, _ in page.pairs]
            count += page.count if count_only else 0
            assert not count_only or (page.count <= 5 and not page.pairs)
            if not page.more:
                return count if count_only else keys
            start = page.resume

    def assert_knows_garbage(self) -> None:
        for key in map(encode_key, KEYS):
            if (due := due_of(self.engine, key)) < NEVER:
                assert self.garbage.first_due(key, key + b"\xff" * (TS_BYTES + 1), due) is not None


@contextmanager
def with_runs(keys_min: int = 2) -> Iterator[None]:
    with ExitStack() as stack:
        for module in (one_phase, prewrite, commit, resolve):
            stack.enter_context(patch.object(module, "RUN_KEYS_MIN", keys_min))
        stack.enter_context(patch.multiple(runs, STEPS_MAX=3, SEARCHES=2))
        yield


@contextmanager
def general_paths() -> Iterator[None]:
    with (
        patch.object(one_phase, "are_plain", lambda *_given: False),
        patch.object(prewrite, "_lock_free_keys", lambda *_given: False),
        patch.object(commit, "commit_locks", lambda *_given: 0),
        patch.object(resolve, "commit_locks", lambda *_given: 0),
        patch.object(delete_range, "_delete_run", lambda *_given: None),
    ):
        yield


def compare(seed: int, engine: Engine, run_keys_min: int = 2) -> None:
    fast, general = Replica(engine), Replica(MemoryEngine())
    for request, now in some_requests(seed):
        with with_runs(run_keys_min):
            reply = fast.apply(request, now)
        with general_paths():
            assert reply == general.apply(request, now), request
        assert fast.state() == general.state(), request

        ts = Random(now).choice([now + 16, now + 16, now - ts_of(2)])
        keys = general.read(ts, count_only=False, limits=Limits())
        assert fast.read(ts, count_only=False, limits=Limits()) == keys
        assert fast.read(ts, count_only=True, limits=Limits(scan_visited_max=7)) == (
            len(keys) if isinstance(keys, list) else keys
        )
        for at in (ts, LATEST):
            batch = kv.BatchGetRequest(FIRST_EPOCH, tuple(sorted(some_keys(Random(now)), reverse=now % 5 == 0)), at)
            with patch.object(reader, "KEYS_PER_GAP", 2):
                values = evaluate_read(fast.engine, batch)
            assert values == evaluate_read(general.engine, batch)
    fast.assert_knows_garbage()


@pytest.mark.parametrize("seed", [*range(12), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(12, 400))])
def test_runs_and_general_paths_agree_and_counts_agree_with_scans(seed: int) -> None:
    compare(seed, MemoryEngine())


@pytest.mark.parametrize("seed", range(500, 512))
def test_short_paths_for_several_keys_agree_with_the_general_paths(seed: int) -> None:
    compare(seed, MemoryEngine(), run_keys_min=len(KEYS) + 1)


@pytest.mark.parametrize("seed", range(1000, 1004))
def test_they_also_agree_in_lmdb(seed: int, tmp_path: Path) -> None:
    with closing(LmdbEngine(tmp_path / "db")) as engine:
        compare(seed, engine)


def test_the_requests_take_each_kind_of_run() -> None:
    taken = Counter[str]()
    for seed in range(12):
        replica = Replica(MemoryEngine())
        for request, now in some_requests(seed):
            with (
                with_runs(),
                patch.object(MemoryEngine, "_put_new", autospec=True, side_effect=MemoryEngine._put_new) as put_new,
            ):
                replica.apply(request, now)
            taken[type(request).__name__] += put_new.called

    kinds = "OnePhase", "ConditionalWrite", "Prewrite", "Commit", "ResolveLock", "DeleteRange"
    assert [kind for kind in kinds if not taken[f"{kind}Request"]] == []


def test_adjacent_deletions_are_skipped_by_the_next_scan() -> None:
    replica = Replica(MemoryEngine())
    puts = tuple(Mutation(MutationOp.PUT, key, b"v") for key in KEYS)
    replica.apply(kv.OnePhaseRequest(FIRST_EPOCH, puts, ts_of(1)), ts_of(2))

    replica.apply(kv.DeleteRangeRequest(FIRST_EPOCH, b"", b"", ts_of(3), 20), ts_of(4))

    assert replica.index.skip_up(encode_key(KEYS[0]), ts_of(5)) == encode_key(KEYS[20])
