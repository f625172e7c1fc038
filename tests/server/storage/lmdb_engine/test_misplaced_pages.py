"""If a disk has written one leaf over another, a read gives the stored records or an error."""

import os
from itertools import islice, permutations

import pytest

from nokv.storage.engine import ColumnFamily, CorruptionError
from nokv.storage.lmdb_engine.engine import LmdbEngine

PAGE_BYTES = os.sysconf("SC_PAGESIZE")
KEYS = [b"key-%03d-version!" % number for number in range(50)]
VALUE = bytes(PAGE_BYTES // 12)


def reads(engine, cf, key):
    """The reads at a key, each with its right result."""
    at = KEYS.index(key)

    def page(start, end, reverse):
        engine.note_scans()
        try:
            return [found for found, _value in islice(engine.scan(cf, start, end, reverse=reverse), 4)]
        finally:
            engine.confirm_scans()

    yield lambda: engine.get(cf, key), VALUE
    yield lambda: engine.seek_key(cf, key[:-8]), key
    yield lambda: engine.seek_back(cf, key + b"\0"), (key, VALUE)
    yield lambda: page(key, b"", False), KEYS[at : at + 4]
    yield lambda: page(b"", key, True), KEYS[:at][::-1][:4]
    yield lambda: page(KEYS[max(at - 3, 0)], key, True), KEYS[:at][::-1][:3]


@pytest.mark.parametrize("cf", [ColumnFamily.WRITE, ColumnFamily.LOCK, ColumnFamily.DEFAULT])
def test_no_leaf_hides_the_keys_of_another_leaf(tmp_path, cf):
    engine = LmdbEngine(tmp_path, preallocate_bytes=PAGE_BYTES)
    engine.put_run(cf, KEYS, [VALUE] * len(KEYS))
    engine.checkpoint()
    assert all(read() == right for key in KEYS for read, right in reads(engine, cf, key))
    raw = (tmp_path / "data.mdb").read_bytes()
    pages = {at: raw[at : at + PAGE_BYTES] for at in range(0, len(raw), PAGE_BYTES)}
    leaves = [at for at, page in pages.items() if b"!" + VALUE in page]
    assert len(leaves) >= 4

    errors = 0
    with open(tmp_path / "data.mdb", "r+b", buffering=0) as file:
        for source, target in permutations(leaves, 2):
            os.pwrite(file.fileno(), pages[source], target)
            for key in KEYS:
                for read, right in reads(engine, cf, key):
                    try:
                        assert read() == right, (source, target, key)
                    except CorruptionError:
                        errors += 1
            os.pwrite(file.fileno(), pages[target], target)
            engine.set_guarded(guarded=False)  # new cursors, because the content of their pages has changed
    engine.close()
    assert errors
