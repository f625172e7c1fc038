"""A block has what single reads give, refuses damage, and lets LMDB touch no damaged page."""

import os
from contextlib import closing
from random import Random

import pytest

from nokv.storage.engine import Block, ColumnFamily, CorruptionError, StorageError, first_block
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.lmdb_engine.file_format import DATA_FILE, seal, verify_all
from nokv.storage.lmdb_engine.reader import LmdbReader
from ops.cluster_tests.damage.faults import PAGE_BYTES, WAYS, damage_page, hide_keys, pages_of_records, used_pages

WRITE = ColumnFamily.WRITE
KEYS = [b"key-%05d" % number for number in range(1500)]
NO_LIMIT = 1 << 30


def open_engine(path):
    return closing(LmdbEngine(path, preallocate_bytes=PAGE_BYTES))


def change(engine, model, random, long_share):
    """Change scattered keys, and delete or write adjacent ones."""
    first = random.randrange(len(KEYS))
    adjacent = KEYS[first : first + random.randrange(300)]
    deleted = {*random.sample(KEYS, 20), *(adjacent if random.random() < 0.4 else ())}
    for key in [*random.sample(KEYS, 200), *adjacent]:
        model[key] = random.randbytes(random.randrange(9000 if random.random() < long_share else 100))
        engine.put(WRITE, key, model[key])
    for key in sorted(deleted):
        engine.delete(WRITE, key)
        model.pop(key, None)


def some_read(random):
    start, end = sorted(random.choice(KEYS) + random.choice([b"", b"x"]) for _ in range(2))
    start = random.choice([start, start, b"", b"z"])
    end = random.choice([end, end, b"", start])
    return start, end, random.choice([1, 2, 40, 512]), random.choice([1, 100, 5000, NO_LIMIT])


def block_in(model, start, end, records_max, bytes_max):
    pairs = sorted(pair for pair in model.items() if pair[0] >= start and (not end or pair[0] < end))
    return first_block(pairs, records_max, bytes_max)


@pytest.mark.slow
@pytest.mark.parametrize("long_share", [0, 0.03])
@pytest.mark.parametrize("seed", range(3))
def test_a_block_has_the_first_records_of_its_range(tmp_path, seed, long_share):
    random, model, committed = Random(seed), {}, {}
    with open_engine(tmp_path) as engine:
        assert engine.read_block(WRITE, b"", b"", 1, 1) == Block([], [], b"")
        for _ in range(8):
            change(engine, model, random, long_share)
            if random.random() < 0.6:
                engine.checkpoint()
                committed = dict(model)
            engine.set_guarded(guarded=random.random() < 0.2)

            with closing(engine.snapshot()) as snapshot:
                for read in (some_read(random) for _ in range(25)):
                    assert snapshot.read_block(WRITE, *read) == block_in(committed, *read)
                    assert engine.read_block(WRITE, *read) == block_in(model, *read)
                    assert engine.read_block_uncached(WRITE, *read) == block_in(model, *read)
                assert dict(snapshot.scan(WRITE, b"", b"")) == committed


def test_any_changed_bit_of_a_block_names_its_record():
    keys = [b"a", b"bb", b"ccc"]
    stored = [seal(WRITE, key, key * 3) for key in keys]
    verify_all(WRITE, keys, stored)

    for at, value in enumerate(stored):
        for bit in range(8 * len(value)):
            changed = (int.from_bytes(value) ^ 1 << bit).to_bytes(len(value))
            with pytest.raises(CorruptionError) as caught:
                verify_all(WRITE, keys, [*stored[:at], changed, *stored[at + 1 :]])
            assert caught.value.key == keys[at]


@pytest.fixture
def stored(tmp_path):
    """A data file, its records, and an earlier content of the file."""
    model, random, file = {}, Random(1), tmp_path / DATA_FILE
    with open_engine(tmp_path) as engine:
        for _ in range(5):
            earlier = file.read_bytes()
            change(engine, model, random, 0.01)
            engine.checkpoint()
    return file, dict(sorted(model.items())), earlier


def all_blocks(reader, records_max):
    found, start = {}, b""
    while True:
        keys, values, start = reader.read_block(WRITE, start, b"", records_max, NO_LIMIT)
        found.update(zip(keys, values, strict=True))
        if not start:
            return found


def compare_on_damaged_file(directory, model, records_max, is_stale):
    """Returns whether blocks have refused the file. They accept it only if single reads give the same records."""
    try:
        opened = open_engine(directory)
    except StorageError:  # LMDB itself refuses some damaged roots
        return True
    try:
        with opened as engine, closing(engine.snapshot()) as snapshot:
            found = all_blocks(snapshot, records_max)
            with engine.checking_scans():
                assert dict(engine.scan(WRITE, b"", b"")) == found
    except CorruptionError:
        return True
    with LmdbReader(directory) as reader:
        assert dict(reader.scan(WRITE, b"", b"")) == found
        assert all(reader.get(WRITE, key) == value for key, value in found.items())
    assert is_stale or found == model  # a stale page may be a valid earlier state
    return False


@pytest.mark.slow
@pytest.mark.sample(4)
@pytest.mark.parametrize("seed", range(20))
def test_a_damaged_file_is_refused_or_read_completely_and_never_crashes_the_process(stored, seed):
    file, model, earlier = stored
    whole, pages, random, refused = file.read_bytes(), used_pages(file), Random(seed), 0
    of_records = set().union(*(path for _key, path in pages_of_records(file)[b"write"]))
    leaves = sorted(of_records.intersection(pages["leaf"]))  # without the main database, which LMDB reads at its start
    for _ in range(64):
        file.write_bytes(whole)
        way = random.choice([*WAYS, "header bit", "bit"])
        damage_page(file, random.choice([leaves, leaves, pages["inner"], pages["overflow"]]), way, earlier, random)

        refused += compare_on_damaged_file(file.parent, model, random.choice([7, 512]), way == "stale")

    assert refused > 32


@pytest.mark.parametrize("position", [0, 400, -1])
def test_a_leaf_that_would_crash_lmdb_is_refused_wherever_a_block_begins(stored, position):
    file, _model, _earlier = stored
    key, path = pages_of_records(file)[b"write"][position]
    (page,) = path.intersection(used_pages(file)["leaf"])
    with open(file, "r+b") as opened:
        os.pwrite(opened.fileno(), b"\x01", page * PAGE_BYTES + 10)  # the flag of a branch

    with open_engine(file.parent) as engine, closing(engine.snapshot()) as snapshot:
        for start in (b"", key):
            for read in (snapshot.read_block, engine.read_block, engine.read_block_uncached):
                with pytest.raises(CorruptionError, match="wrong header"):
                    read(WRITE, start, b"", NO_LIMIT, NO_LIMIT)


def test_damage_behind_the_range_does_not_stop_its_blocks(stored):
    file, model, _earlier = stored
    keys = list(model)
    hide_keys(file, keys[500])

    with open_engine(file.parent) as engine:
        assert engine.read_block(WRITE, b"", keys[300], 512, NO_LIMIT).keys == keys[:300]
