"""A scan that leaves the page cache as it was."""

import os
import resource
from contextlib import closing
from pathlib import Path

import pytest

from nokv.storage.engine import ColumnFamily
from nokv.storage.lmdb_engine.engine import LmdbEngine

FAMILY = ColumnFamily.DEFAULT


def blocks_to_scan(engine: LmdbEngine, expected: list[tuple[bytes, bytes]]) -> int:
    before = resource.getrusage(resource.RUSAGE_THREAD).ru_inblock
    for at in range(0, len(expected), 100):
        keys, values, _following = engine.read_block_uncached(FAMILY, expected[at][0], b"", 100, 1 << 30)
        assert list(zip(keys, values, strict=True)) == expected[at : at + 100]
    return resource.getrusage(resource.RUSAGE_THREAD).ru_inblock - before


@pytest.mark.parametrize("value_bytes", [300, 9000])
def test_cold_pages_stay_cold_and_cached_pages_stay_cached(tmp_path: Path, value_bytes: int) -> None:
    pairs = [(b"key%06d" % number, bytes(value_bytes)) for number in range(2_000_000 // value_bytes)]
    with closing(LmdbEngine(tmp_path)) as engine:
        for key, value in pairs:
            engine.put(FAMILY, key, value)
        engine.checkpoint()
    with closing(LmdbEngine(tmp_path)) as engine, (tmp_path / "data.mdb").open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

        first = blocks_to_scan(engine, pairs)
        assert blocks_to_scan(engine, pairs) >= 0.9 * first

        file.read()
        blocks_to_scan(engine, pairs)
        assert blocks_to_scan(engine, pairs) <= 0.1 * first
