"""A process that damaged data end again and again is not started any more."""

import itertools
import os
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

from nokv.proto.ids import ClusterId, StoreId, WorkerId
from nokv.storage.damage import ENDS_MAX, lasting_damage, record_damage
from nokv.storage.datadir import DataDir, DirectoryKind, missing_files
from nokv.storage.disk import RealDisk
from nokv.storage.engine import ColumnFamily, CorruptionError
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.wal.log import Wal
from nokv.storage.wal.segments import segment_name


@pytest.fixture
def new_process(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """Another process id at each call of `next`."""

    def begin() -> Iterator[int]:
        for pid in itertools.count(1000):
            monkeypatch.setattr(os, "getpid", lambda pid=pid: pid)
            yield pid

    return begin()


@pytest.fixture
def worker(tmp_path: Path) -> Path:
    """The data of a worker with a damaged value."""
    node = DataDir.open(tmp_path / "data")
    part = DataDir.open(node.worker(WorkerId(0)), DirectoryKind.WORKER)
    part.claim(ClusterId(77), StoreId(1))
    engine = LmdbEngine(part.part("lmdb"))
    engine.put(ColumnFamily.WRITE, b"key", b"a value to damage")
    engine.checkpoint()
    engine.close()
    Wal(RealDisk(part.part("wal")))
    part.close()
    node.close()
    data = part.path / "lmdb" / "data.mdb"
    data.write_bytes(data.read_bytes().replace(b"a value to damage", b"a value to damaGe"))
    return part.path


def test_a_process_that_the_same_damaged_value_has_ended_three_times_stays_stopped(
    worker: Path, new_process: Iterator[int]
) -> None:
    for _ in range(ENDS_MAX):
        assert missing_files(worker) == ""
        next(new_process)
        engine = LmdbEngine(worker / "lmdb")
        for _again in range(5):
            with pytest.raises(CorruptionError):
                engine.get(ColumnFamily.WRITE, b"key")
        engine.close()
    assert "fails its checksum; replace the store" in missing_files(worker)


def test_a_start_of_the_node_tries_again(worker: Path, new_process: Iterator[int]) -> None:
    for _pid in itertools.islice(new_process, ENDS_MAX):
        record_damage(worker / "lmdb", "damage")
    assert missing_files(worker)
    DataDir.open(worker.parent).close()
    assert missing_files(worker) == ""


def test_different_damage_is_counted_from_the_beginning(tmp_path: Path, new_process: Iterator[int]) -> None:
    for text in ("one", "one", "two", "two"):
        next(new_process)
        record_damage(tmp_path, text)
    assert lasting_damage(tmp_path) == ""


def test_a_process_that_cannot_open_its_damaged_log_stays_stopped(worker: Path, new_process: Iterator[int]) -> None:
    (worker / "wal" / segment_name(1)).write_bytes(struct.pack("<8sIQQ", b"NOKVWAL\n", 1, 1, 1) + b"\xff" * 4)
    for _pid in itertools.islice(new_process, ENDS_MAX):
        assert missing_files(worker) == ""
        with pytest.raises(CorruptionError):
            Wal(RealDisk(worker / "wal"))
    assert "log segment" in missing_files(worker)
