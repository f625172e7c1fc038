"""A guarded engine refuses the calls that need a damaged page, and answers all others as a dict does."""

from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from random import Random

import pytest

from nokv.storage.engine import ColumnFamily, CorruptionError
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.lmdb_engine.file_format import database_name
from nokv.storage.sizes.buckets import buckets_of
from ops.cluster_tests.damage.faults import damage_page, pages_of_records, used_pages

WRITE = ColumnFamily.WRITE
KEYS = [b"%05d" % number + b"." * 100 for number in range(4000)]
SCANNED = 30


def new_value(random: Random) -> bytes:
    return random.randbytes(5000 if random.random() < 0.02 else 60)


def damaged_file(path: Path, place: str, way: str, random: Random) -> dict[bytes, bytes]:
    model = {key: new_value(random) for key in KEYS[::2]}
    with closing(LmdbEngine(path, preallocate_bytes=1 << 20)) as engine:
        for key, value in model.items():
            engine.put(WRITE, key, value)
        engine.checkpoint()
    file = path / "data.mdb"
    pages = used_pages(file)[place]
    # The first leaf is the main database, and the first inner page is the root. All keys need these pages.
    damage_page(file, pages[1:], way, b"", random)
    return model


def call(engine: LmdbEngine, model: dict[bytes, bytes], random: Random) -> None:
    key = random.choice(KEYS)
    match random.choice(("get", "seek", "seek_back", "scan", "scan_back", "put", "delete", "delete")):
        case "get":
            assert engine.get(WRITE, key) == model.get(key)
        case "seek":
            assert engine.seek_key(WRITE, key) == min((one for one in model if one >= key), default=None)
        case "seek_back":
            below = max((one for one in model if one < key), default=None)
            assert engine.seek_back(WRITE, key) == (below and (below, model[below]))
        case "scan":
            found = list(islice(engine.scan(WRITE, key, b""), SCANNED))
            assert found == [(one, model[one]) for one in sorted(model) if one >= key][:SCANNED]
        case "scan_back":
            found = list(islice(engine.scan(WRITE, b"", key, reverse=True), SCANNED))
            assert found == [(one, model[one]) for one in sorted(model, reverse=True) if one < key][:SCANNED]
        case "put":
            engine.put(WRITE, key, value := new_value(random))
            model[key] = value
        case "delete":
            # A run of deletions empties pages, so that LMDB merges them.
            for one in KEYS[KEYS.index(key) :][:8]:
                assert engine.delete(WRITE, one) == (one in model)
                model.pop(one, None)


@pytest.mark.slow
@pytest.mark.parametrize("is_counted", [False, True])
@pytest.mark.parametrize("way", ["zeros", "header bit", "bit"])
@pytest.mark.parametrize("place", ["leaf", "inner", "overflow"])
def test_a_call_is_right_or_refused_and_the_engine_stays_usable(
    tmp_path: Path, place: str, way: str, is_counted: bool
) -> None:
    random = Random(f"{place} {way} {is_counted}")
    model = damaged_file(tmp_path, place, way, random)
    refused = 0

    with closing(LmdbEngine(tmp_path, preallocate_bytes=1 << 20)) as engine:
        engine.set_guarded(guarded=True)
        if is_counted:
            buckets_of(engine)  # the engine then writes through its cursors
        for number in range(1, 801):
            try:
                call(engine, model, random)
            except CorruptionError:
                refused += 1
            if number % 200 == 0:
                engine.checkpoint()

    assert refused < (600 if place == "inner" else 40)


def test_a_zeroed_leaf_costs_only_its_own_records(tmp_path: Path) -> None:
    model = damaged_file(tmp_path, "leaf", "zeros", Random(1))
    unreadable = []

    with closing(LmdbEngine(tmp_path, preallocate_bytes=1 << 20)) as engine:
        engine.set_guarded(guarded=True)
        for at, (key, value) in enumerate(model.items()):
            try:
                assert engine.get(WRITE, key) == value
            except CorruptionError:
                unreadable.append(at)

    assert 0 < len(unreadable) <= 4096 // 160
    assert unreadable == list(range(unreadable[0], unreadable[-1] + 1))


@pytest.mark.parametrize("seed", range(100, 120))
def test_deletions_in_a_sparse_tree_merge_no_leaf_with_a_zeroed_page(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    keys = [b"%05d" % number + b"." * 20 for number in range(800)]
    with closing(LmdbEngine(tmp_path, preallocate_bytes=1 << 20)) as engine:
        for key in random.sample(keys, len(keys)):
            engine.put(WRITE, key, b"v" * 50)
        for key in random.sample(keys, 480):
            engine.delete(WRITE, key)
        engine.checkpoint()
    file = tmp_path / "data.mdb"
    records = pages_of_records(file)[database_name(WRITE)]
    zeroed = [one for one in used_pages(file)["leaf"] if any(one in pages for _key, pages in records)][3]
    damaged = [at for at, (_key, pages) in enumerate(records) if zeroed in pages]
    below = [key for key, _pages in records[: damaged[0]]]
    above = [key for key, _pages in records[damaged[-1] + 1 :]]
    damage_page(file, [zeroed], "zeros", b"", random)

    with closing(LmdbEngine(tmp_path, preallocate_bytes=1 << 20)) as engine:
        engine.set_guarded(guarded=True)
        for key in random.sample(above, len(above)) if seed % 2 else above:
            with suppress(CorruptionError):
                engine.delete(WRITE, key)
        engine.checkpoint()

        assert all(engine.get(WRITE, key) for key in below)
        assert engine.statistics().entries < len(records) - len(above) // 2
