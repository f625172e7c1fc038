"""Reads prove their answers, and the check of the pages finds the damage that they cannot notice."""

import errno
import os
import shutil
from contextlib import closing
from random import Random

import lmdb
import pytest

from nokv.storage.crashes import CRASHES_MAX, has_crashed_repeatedly, record_crash
from nokv.storage.engine import ColumnFamily, CorruptionError
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.lmdb_engine.file_format import DATA_FILE, tree_check
from nokv.storage.lmdb_engine.file_format.pages import TREE, PageFile, Tree
from nokv.storage.lmdb_engine.reader import LmdbReader
from ops.cluster_tests.damage.faults import PAGE_BYTES, TREE_PLACES, WAYS, damage_page, hide_keys, used_pages

WRITE = ColumnFamily.WRITE
KEYS = [b"key-%05d" % number for number in range(400)]


def open_engine(path):
    return closing(LmdbEngine(path, preallocate_bytes=PAGE_BYTES))


def change(engine, model, random, count):
    for key in random.sample(KEYS, count):
        if random.random() < 0.2:
            engine.delete(WRITE, key)
            model.pop(key, None)
        else:
            model[key] = random.randbytes(random.randrange(9000 if random.random() < 0.05 else 200))
            engine.put(WRITE, key, model[key])


@pytest.fixture
def stored(tmp_path):
    """A data file, its records, and an earlier content of the file."""
    model, random, file = {}, Random(1), tmp_path / "lmdb" / DATA_FILE
    with open_engine(file.parent) as engine:
        for _ in range(5):
            earlier = file.read_bytes()
            change(engine, model, random, 200)
            engine.checkpoint()
    return file, dict(sorted(model.items())), earlier


def answers_and_expected(reader, model, key):
    above = [pair for pair in model.items() if pair[0] >= key]
    below = [pair for pair in model.items() if pair[0] < key][::-1]
    end, start = above[3][0] if len(above) > 3 else b"", below[2][0] if len(below) > 2 else b""
    yield lambda: reader.get(WRITE, key), model.get(key)
    yield lambda: reader.seek(WRITE, key), above[0] if above else None
    yield lambda: reader.seek_key(WRITE, key), above[0][0] if above else None
    yield lambda: reader.seek_back(WRITE, key), below[0] if below else None
    yield lambda: list(reader.scan(WRITE, key, end)), above[:3]
    yield lambda: list(reader.scan(WRITE, start, key, reverse=True)), below[:3]


@pytest.mark.slow
@pytest.mark.parametrize("place", ["inner", "leaf"])
def test_with_a_damaged_key_each_read_answers_like_a_dict_or_raises(stored, place):
    file, model, _earlier = stored
    whole, random, errors = file.read_bytes(), Random(2), 0
    offsets = (at for page in used_pages(file)[place] for at in range(page * PAGE_BYTES, (page + 1) * PAGE_BYTES))
    starts = [at for at in offsets if whole.startswith(b"key-", at)]
    for _ in range(12):
        content = bytearray(whole)
        content[random.choice(starts) + random.randrange(9)] ^= 1 << random.randrange(8)
        file.write_bytes(content)
        with LmdbReader(file.parent) as reader:
            for key in KEYS:
                for read, expected in answers_and_expected(reader, model, key):
                    try:
                        assert read() == expected
                    except CorruptionError:
                        errors += 1
    assert errors


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("place", TREE_PLACES)
def test_a_file_that_passes_the_check_has_all_its_records(stored, place, way):
    file, model, earlier = stored
    whole, pages, random, passed = file.read_bytes(), used_pages(file)[place], Random(3), 0
    for _ in range(12):
        file.write_bytes(whole)
        damage_page(file, pages, way, earlier, random)
        with open(file, "rb") as opened:
            try:
                list(tree_check.check_in_use(file, lambda: (opened.fileno(), 0)))
            except CorruptionError:
                continue
        passed += 1
        with LmdbReader(file.parent) as reader:
            assert way == "stale" or dict(reader.scan(WRITE, b"", b"")) == model
    assert passed < 12


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.pure_python
def test_commits_and_compactions_between_the_steps_are_not_taken_for_damage(stored, monkeypatch, seed):
    monkeypatch.setattr(tree_check, "STEP_S", 0)
    (file, model, _earlier), random = stored, Random(seed)
    with open_engine(file.parent) as engine:
        for step, _ in enumerate(engine.check_file()):
            change(engine, model, random, random.choice([1, 100]))
            if step == 12:
                engine.begin_compaction(keep_free_bytes=0)
                while not engine.continue_compaction().is_ready:
                    assert engine.copy.failure is None
            start = random.choice(KEYS)
            with engine.checking_scans():
                assert dict(engine.scan(WRITE, start, b"")) == {key: model[key] for key in model if key >= start}
            if random.random() < 0.5:
                engine.checkpoint()
        assert step > 12


@pytest.mark.pure_python
def test_a_check_that_every_step_interrupts_with_a_commit_reaches_the_last_record(stored, monkeypatch):
    monkeypatch.setattr(tree_check, "STEP_S", 0)
    file, model, _earlier = stored
    key, value = model.popitem()
    file.write_bytes(file.read_bytes().replace(key + value, key + bytes(len(value))))
    with open_engine(file.parent) as engine, pytest.raises(CorruptionError) as found:
        for step, _ in enumerate(engine.check_file()):
            assert step < 200
            engine.put(ColumnFamily.META, b"step", b"%d" % step)
            engine.checkpoint()
    assert found.value.key == key


def test_after_repeated_crashes_only_the_findings_of_a_check_count_as_damage(stored, tmp_path):
    file, _model, earlier = stored
    for _ in range(CRASHES_MAX):
        record_crash(file.parent)
    damaged = shutil.copytree(file.parent, tmp_path / "damaged")
    damage_page(damaged / DATA_FILE, used_pages(file)["leaf"][-1:], "zeros", earlier, Random(4))
    with open_engine(file.parent):
        assert not has_crashed_repeatedly(file.parent)
    with pytest.raises(CorruptionError, match=r"is damaged: page \d+ contains only zeros"):
        LmdbEngine(damaged)


@pytest.mark.parametrize("position", [0, 150, -1])
def test_a_copy_or_a_checking_scan_notices_a_leaf_that_has_lost_keys(stored, position):
    file, model, _earlier = stored
    hide_keys(file, list(model)[position])
    with open_engine(file.parent) as engine, closing(engine.snapshot()) as snapshot, engine.checking_scans():
        for reader in (snapshot, engine):
            with pytest.raises(CorruptionError, match="some are missing"):
                list(reader.scan(WRITE, b"", b""))


@pytest.mark.pure_python
def test_an_engine_that_fails_after_it_has_begun_its_transaction_does_not_hang(stored, monkeypatch):
    def refuse(*_arguments):
        raise lmdb.CorruptedError("root page")

    monkeypatch.setattr("nokv.storage.lmdb_engine.engine.bound_of", refuse)
    with pytest.raises(CorruptionError, match="root page"):
        LmdbEngine(stored[0].parent)


@pytest.mark.parametrize("lib_version", [0, 1])
def test_a_long_value_that_has_shrunk_within_a_transaction_is_no_damage(tmp_path, lib_version):
    if lib_version:
        pytest.importorskip("lmdb.verify")
        lmdb.open(str(tmp_path), lib_version=lib_version).close()
    with open_engine(tmp_path) as engine:
        engine.put(WRITE, b"key", bytes(30_000))
        engine.put(WRITE, b"key", bytes(9000))
        engine.checkpoint()
    record_crash(tmp_path, CRASHES_MAX)

    with LmdbReader(tmp_path, check=tuple(ColumnFamily)) as reader:
        assert lib_version or not reader.warnings
    with open_engine(tmp_path) as engine:
        assert engine.get(WRITE, b"key") == bytes(9000)


def test_findings_in_a_file_of_another_layout_are_warnings(tmp_path):
    pytest.importorskip("lmdb.verify")
    lmdb.open(str(tmp_path), lib_version=1).close()
    with open_engine(tmp_path) as engine:
        for key in KEYS[:3]:
            engine.put(WRITE, key, b"")
        engine.checkpoint()
    file = tmp_path / DATA_FILE
    file.write_bytes(file.read_bytes().replace(KEYS[0], KEYS[9]))

    with LmdbReader(tmp_path, check=tuple(ColumnFamily)) as reader:
        assert "out of order" in reader.warnings[0]


def test_a_wrong_number_of_leaves_in_a_description_is_damage(stored):
    file, model, _earlier = stored
    with open(file, "rb") as opened, closing(PageFile(file, opened.fileno())) as pages:
        trees = [Tree(*TREE.unpack(record[3])) for record in pages.leaf(pages.main.root)]
    (tree,) = [one for one in trees if one.records == len(model)]
    file.write_bytes(file.read_bytes().replace(TREE.pack(*tree), TREE.pack(*tree._replace(leaf_pages=999))))

    with pytest.raises(CorruptionError, match="leaves instead of 999"):
        tree_check.check_at_rest(file)


@pytest.mark.parametrize("fails", [False, True], ids=["readable", "an unused page is unreadable"])
def test_adjacent_leaves_are_read_together_and_otherwise_singly(tmp_path, monkeypatch, fails):
    with open_engine(tmp_path) as engine:
        for key in KEYS:
            engine.put(WRITE, key, bytes(1000))
        engine.checkpoint()
    leaves = len(KEYS) // 4
    reads = []
    preadv = os.preadv

    def read(fd, buffers, offset):
        if fails and len(buffers[0]) > PAGE_BYTES:
            raise OSError(errno.EIO, "unreadable")
        reads.append(offset)
        return preadv(fd, buffers, offset)

    monkeypatch.setattr(os, "preadv", read)

    assert tree_check.check_at_rest(tmp_path / DATA_FILE) == []
    assert len(reads) >= leaves if fails else len(reads) < leaves // 4
