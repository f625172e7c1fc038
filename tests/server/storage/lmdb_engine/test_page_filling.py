"""Ascending keys fill their pages, and the records behind them stay as they are."""

from contextlib import closing
from random import Random

import pytest

from nokv.storage.engine import ColumnFamily, CorruptionError
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.lmdb_engine.file_format import DATA_FILE
from ops.cluster_tests.damage.faults import PAGE_BYTES, hide_keys

WRITE = ColumnFamily.WRITE
VALUE = bytes(80)
RECORD_BYTES = 10 + 10 + len(VALUE) + 4


def keys_of(prefix, numbers):
    return [b"%s%08d" % (prefix, number) for number in numbers]


def put(engine, keys):
    engine.add_commits(keys, [VALUE] * len(keys), [True] * len(keys), is_adjacent=False)


@pytest.fixture
def engine(tmp_path):
    with closing(LmdbEngine(tmp_path, preallocate_bytes=PAGE_BYTES)) as opened:
        yield opened


@pytest.mark.parametrize("following", [0, 1, 2000])
@pytest.mark.parametrize("prefixes", [[b"a/"], [b"a/", b"b/", b"c/"]], ids=["one load", "three in each write"])
def test_an_ascending_load_fills_its_pages(engine, prefixes, following):
    if following:
        put(engine, keys_of(b"z/", range(following)))
    engine.checkpoint()

    for batch in range(20):
        put(engine, [key for prefix in prefixes for key in keys_of(prefix, range(batch * 500, batch * 500 + 500))])
        if batch % 3 == 0:
            engine.checkpoint()

    use = engine.file_use()
    assert use.records == len(prefixes) * 10_000 + following
    assert use.records * RECORD_BYTES / use.tree_bytes > 0.85


def test_values_of_a_kilobyte_fill_the_pages_at_the_end_of_the_tree(engine):
    for batch in range(10):
        engine.put_run(ColumnFamily.DEFAULT, keys_of(b"a/", range(batch * 30, batch * 30 + 30)), [bytes(1000)] * 30)

    assert engine.file_use().tree_bytes < 300 * 1400


@pytest.mark.parametrize("seed", range(4))
def test_runs_between_stored_keys_change_nothing_else_and_keep_the_bound_of_a_commit(engine, seed):
    random, model = Random(seed), {}
    for _ in range(25):
        for _ in range(random.randrange(1, 4)):
            first, step = random.randrange(10**6), random.choice([1, 1, 50, 3000])
            keys = [
                key
                for key in keys_of(b"k/", range(first, first + step * random.randrange(300), step))
                if key not in model
            ]
            values = [random.randbytes(random.randrange(5000 if random.random() < 0.01 else 150)) for _ in keys]
            if keys:
                engine.add_commits(keys, values, [True] * len(keys), is_adjacent=False)
                model.update(zip(keys, values, strict=True))
        limit_bytes = engine.statistics().used_bytes + engine.file_use().work_bytes - 2 * engine.dirty_bytes()

        engine.checkpoint()

        assert engine.statistics().used_bytes <= limit_bytes
    assert list(engine.scan(WRITE, b"", b"")) == sorted(model.items())
    assert all(step is None for step in engine.check_file())


class Changes:
    def __init__(self):
        self.keys = []

    def written_run(self, keys, _values, *, is_adjacent):
        self.keys += keys

    def before_checkpoint(self):
        pass


def test_a_watcher_hears_nothing_of_lifted_records(engine):
    put(engine, keys_of(b"z/", range(5)))
    engine.checkpoint()
    engine.watch(WRITE, changes := Changes())

    put(engine, keys_of(b"a/", range(500)))

    assert changes.keys == keys_of(b"a/", range(500))


@pytest.mark.parametrize("damaged", [b"a/00000060", b"z/00000030"], ids=["before", "behind"])
def test_nothing_is_lifted_beside_a_damaged_leaf(tmp_path, damaged):
    with closing(LmdbEngine(tmp_path)) as engine:
        put(engine, keys_of(b"a/", range(100)) + keys_of(b"z/", range(100)))
        engine.checkpoint()
    hide_keys(tmp_path / DATA_FILE, damaged)

    with closing(LmdbEngine(tmp_path)) as engine:
        before = engine.file_use().tree_bytes
        put(engine, keys_of(b"m/", range(2000)))
        engine.checkpoint()

        assert 2000 * RECORD_BYTES / (engine.file_use().tree_bytes - before) < 0.7
        with pytest.raises(CorruptionError, match="some are missing"):
            list(engine.check_file())


@pytest.mark.pure_python
def test_a_failure_before_the_lifted_records_are_back_aborts_the_transaction(tmp_path, monkeypatch):
    with closing(LmdbEngine(tmp_path)) as engine:
        put(engine, keys_of(b"z/", range(5)))
        engine.checkpoint()
        monkeypatch.setattr("nokv.storage.lmdb_engine.writes.seal_all", lambda _cf, keys, _values: [0] * len(keys))

        with pytest.raises(TypeError):
            put(engine, keys_of(b"a/", range(500)))
        with pytest.raises(AssertionError, match="lifted records"):
            engine.checkpoint()

    with closing(LmdbEngine(tmp_path)) as engine:
        assert [key for key, _value in engine.scan(WRITE, b"", b"")] == keys_of(b"z/", range(5))
