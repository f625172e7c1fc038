"""What the engine reads from the disk when its file is not in memory."""

import os
import random
import resource
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from nokv.mvcc.garbage import due_of, survey
from nokv.mvcc.reader import get
from nokv.mvcc.records import encode_put, encode_value_record
from nokv.mvcc.scan import scan
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import ScanReply
from nokv.storage.engine import ColumnFamily
from nokv.storage.keys import encode_key, encode_ts
from nokv.storage.lmdb_engine.engine import MIB, LmdbEngine
from nokv.storage.lmdb_engine.file_format import DATA_FILE
from nokv.storage.snapshot import BEGIN, read_chunk

KEYS = [b"%0100d" % number for number in range(8000)]
PAGE_BYTES = resource.getpagesize()
Work = Callable[[LmdbEngine], object]


def put(engine: LmdbEngine, key: bytes, size_bytes: int = 500) -> None:
    engine.get(ColumnFamily.LOCK, encoded := encode_key(key))
    engine.put(ColumnFamily.WRITE, encoded + encode_ts(Ts(2)), encode_put(Ts(1), None))
    engine.put(ColumnFamily.DEFAULT, encoded + encode_ts(Ts(1)), encode_value_record(bytes(size_bytes)))


def evict(directory: Path) -> None:
    with open(directory / DATA_FILE, "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def cost_of(work: Callable[[], object]) -> tuple[int, int]:
    """The pages that `work` reads from the disk, and the page faults that start a read."""
    before = resource.getrusage(resource.RUSAGE_THREAD)
    work()
    after = resource.getrusage(resource.RUSAGE_THREAD)
    return (after.ru_inblock - before.ru_inblock) * 512 // PAGE_BYTES, after.ru_majflt - before.ru_majflt


@pytest.fixture
def cold(tmp_path: Path) -> Iterator[LmdbEngine]:
    """An engine that was written in random order, after a point read."""
    with closing(LmdbEngine(tmp_path)) as engine:
        for key in random.Random(1).sample(KEYS, len(KEYS)):
            put(engine, key)
        put(engine, b"long", MIB)
        engine.checkpoint()
    evict(tmp_path)
    with closing(
        LmdbEngine(tmp_path, map_bytes_initial=2 * MIB, map_bytes_step=2 * MIB, map_margin_bytes=MIB)
    ) as engine:
        evict(tmp_path)
        if not cost_of(lambda: get(engine, KEYS[0], LATEST))[0]:
            pytest.skip("the file system reports no reads from a disk")
        yield engine


def page(engine: LmdbEngine, start: bytes = b"", limit: int = len(KEYS), *, reverse: bool = False) -> None:
    scan(engine, start, b"a", LATEST, limit, bytes_max=16 * MIB, visited_max=100_000, reverse=reverse)


def compact(engine: LmdbEngine) -> None:
    engine.begin_compaction(keep_free_bytes=0)
    while not (copy := engine.continue_compaction()).is_ready:
        assert copy.failure is None
    engine.checkpoint()


def grow(engine: LmdbEngine) -> None:
    before = engine.statistics().map_bytes
    put(engine, b"longer", before)
    engine.checkpoint()
    assert engine.statistics().map_bytes > before


@pytest.mark.slow
@pytest.mark.parametrize("before", [lambda engine: page(engine, limit=30), compact, grow])
def test_point_accesses_read_only_their_pages(cold: LmdbEngine, tmp_path: Path, before: Work) -> None:
    before(cold)
    evict(tmp_path)
    for at in range(500, 7000, 1000):
        assert cost_of(partial(get, cold, KEYS[at], LATEST))[0] <= 8
        assert cost_of(partial(put, cold, KEYS[at + 200]))[0] <= 8
        assert cost_of(partial(page, cold, KEYS[at + 400], 10))[0] <= 12


@pytest.mark.slow
@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("rows", [50, 150, 400, 1000])
def test_a_scan_reads_a_small_multiple_of_what_it_uses(cold: LmdbEngine, rows: int, reverse: bool) -> None:
    start, end = KEYS[3000], KEYS[3000 + rows]
    read = partial(scan, cold, start, end, LATEST, rows, bytes_max=16 * MIB, visited_max=100_000, reverse=reverse)
    pages, _faults = cost_of(read)
    assert pages * PAGE_BYTES < 16 * rows * 600


@pytest.mark.slow
@pytest.mark.parametrize("reverse", [False, True])
def test_short_pages_of_a_long_scan_read_ahead_beside_other_reads(cold: LmdbEngine, reverse: bool) -> None:
    def read_pages() -> None:
        start, end = b"", b"a"
        for _ in range(len(KEYS) // 50):
            found = scan(cold, start, end, LATEST, 50, bytes_max=MIB, visited_max=1000, reverse=reverse)
            assert isinstance(found, ScanReply)
            start, end = (start, found.resume) if reverse else (found.resume, end)
            get(cold, KEYS[0], LATEST)

    pages, faults = cost_of(read_pages)
    assert pages > 4 * faults


def test_garbage_collection_of_scattered_keys_does_not_read_ahead(cold: LmdbEngine) -> None:
    pages, faults = cost_of(lambda: [due_of(cold, encode_key(key)) for key in KEYS[::40]])
    assert pages < 2 * faults


def test_a_long_value_is_read_at_once_and_alone(cold: LmdbEngine) -> None:
    pages, faults = cost_of(lambda: get(cold, b"long", LATEST))
    assert faults <= 8
    assert pages <= MIB // PAGE_BYTES + 8


BULK: dict[str, Work] = {
    "scan": page,
    "reverse scan": lambda engine: page(engine, reverse=True),
    "copy": lambda engine: read_chunk(engine.snapshot(), ((ColumnFamily.DEFAULT, b"", b""),), BEGIN, 50_000),
    "survey": lambda engine: survey(engine, b"", b"", len(KEYS)),
    "sizes": lambda engine: engine.record_sizes(ColumnFamily.WRITE, b"", b"", len(KEYS)),
    "deletion": lambda engine: engine.delete_run(ColumnFamily.WRITE, b"", b"", len(KEYS)),
    "compaction": compact,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", BULK)
def test_work_on_a_range_reads_ahead(cold: LmdbEngine, name: str) -> None:
    pages, faults = cost_of(lambda: BULK[name](cold))
    assert pages > 4 * faults
