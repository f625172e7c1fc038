"""LMDB's lock file needs no new space after a crash, because a full disk would end the process with SIGBUS."""

import os
import shutil

from nokv.storage.engine import ColumnFamily
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.lmdb_engine.lock_file import LOCK_FILE


def test_the_lock_file_has_its_blocks_and_keeps_them_when_a_commit_is_undone(tmp_path):
    engine = LmdbEngine(tmp_path / "live")
    old_head = (tmp_path / "live" / "head").read_bytes()
    engine.put(ColumnFamily.WRITE, b"key", b"value")
    engine.checkpoint()
    crashed = shutil.copytree(tmp_path / "live", tmp_path / "crashed")
    engine.close()
    (crashed / "head").write_bytes(old_head)

    with open(crashed / LOCK_FILE, "rb") as before:
        engine = LmdbEngine(crashed)
        assert engine.get(ColumnFamily.WRITE, b"key") is None
        engine.close()
        found = os.fstat(before.fileno())

    assert (found.st_nlink, found.st_blocks * 512 >= found.st_size) == (1, True)
