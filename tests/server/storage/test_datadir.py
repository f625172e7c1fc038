"""A data directory is either refused without a change, or locked and stamped for one owner."""

import errno
import os
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from nokv.proto.ids import ClusterId, StoreId, WorkerId
from nokv.storage import datadir
from nokv.storage.datadir import (
    FORMAT,
    DamagedDataError,
    DataDir,
    DataDirLockedError,
    DataDirRefusedError,
    DirectoryKind,
    ForeignDirectoryError,
    FormatTooNewError,
    FormatTooOldError,
    MissingDataError,
    Stamp,
    claim_node,
    format_stamp,
    inspect,
    missing_files,
    parse_stamp,
    raise_format,
)
from nokv.storage.engine import OutOfSpaceError
from nokv.storage.lmdb_engine.engine import LmdbEngine


def contents(path: Path) -> dict[str, tuple[int, bytes]]:
    """All files below a directory, with modification times."""
    return {
        str(file.relative_to(path)): (file.stat().st_mtime_ns, b"" if file.is_dir() else file.read_bytes())
        for file in sorted(path.rglob("*"))
    }


def assert_refused(
    path: Path, error: type[DataDirRefusedError], *words: str, holds: DirectoryKind = DirectoryKind.NODE
) -> None:
    before = contents(path)
    with pytest.raises(error) as caught:
        DataDir.open(path, holds)
    assert contents(path) == before
    text = str(caught.value)
    assert "\n" not in text
    assert str(path) in text
    for word in words:
        assert word in text


def test_a_missing_directory_is_created(tmp_path: Path) -> None:
    directory = DataDir.open(tmp_path / "a" / "b")
    assert (tmp_path / "a" / "b" / "VERSION").read_bytes() == b"nokv data directory\nformat 8\nholds node\n"
    assert directory.stamp == Stamp(FORMAT, DirectoryKind.NODE)
    directory.close()
    directory.close()


@pytest.mark.parametrize("left", [[], ["LOCK"], ["LOCK", "VERSION.new"], ["lost+found"]])
def test_empty_and_incomplete_directories_are_completed(tmp_path: Path, left: list[str]) -> None:
    for name in left:
        (tmp_path / name).write_bytes(b"")
    DataDir.open(tmp_path).close()
    assert parse_stamp(tmp_path, (tmp_path / "VERSION").read_bytes()) == Stamp(FORMAT, DirectoryKind.NODE)


def test_reopening_keeps_the_stamp_and_finds_the_parts(tmp_path: Path) -> None:
    directory = DataDir.open(tmp_path)
    directory.claim(ClusterId(77), StoreId(3))
    for number in (10, 2, 0):
        assert directory.worker(WorkerId(number)).is_dir()
    assert directory.manifest() == tmp_path / "manifest"
    assert directory.manifest().is_dir()
    directory.close()
    again = DataDir.open(tmp_path)
    assert again.stamp == Stamp(FORMAT, DirectoryKind.NODE, ClusterId(77), StoreId(3))
    assert again.workers() == [0, 2, 10]
    assert not again.has_remains()
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "LOCK",
        "VERSION",
        "manifest",
        "worker-00",
        "worker-02",
        "worker-10",
    ]
    again.claim(ClusterId(77), StoreId(3))
    again.close()


def test_a_directory_that_is_being_removed_belongs_to_no_worker(tmp_path: Path) -> None:
    directory = DataDir.open(tmp_path)
    directory.worker(WorkerId(1)).rename(tmp_path / "worker-01.gone")
    assert directory.workers() == []
    assert directory.has_remains()


@pytest.mark.parametrize(("cluster", "store"), [(78, 3), (77, 4)])
def test_another_cluster_or_store_is_refused(tmp_path: Path, cluster: int, store: int) -> None:
    directory = DataDir.open(tmp_path)
    directory.claim(ClusterId(77), StoreId(3))
    before = contents(tmp_path)
    with pytest.raises(ForeignDirectoryError, match="belongs to cluster 77 store 3"):
        directory.claim(ClusterId(cluster), StoreId(store))
    assert contents(tmp_path) == before
    directory.close()


def test_a_newer_format_is_refused(tmp_path: Path) -> None:
    (tmp_path / "VERSION").write_bytes(b"nokv data directory\nformat 9\nsomething else that only format 9 has\n")
    assert_refused(tmp_path, FormatTooNewError, "format 9", "install a newer nokv")


@pytest.mark.parametrize("is_full", [False, True])
def test_a_directory_keeps_its_format_until_it_is_raised(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_full: bool
) -> None:
    def full(_path: Path, _data: bytes) -> None:
        raise OutOfSpaceError("no space left")

    DataDir.open(tmp_path, new_format=1).close()
    DataDir.open(tmp_path).close()
    claim_node(tmp_path, ClusterId(77), StoreId(3))
    if is_full:
        monkeypatch.setattr(datadir, "replace_file", full)
    assert [raise_format(tmp_path, wanted) for wanted in (1, 2, 1)] == [1, 2, 2]
    assert inspect(tmp_path, DirectoryKind.NODE) == Stamp(2, DirectoryKind.NODE, ClusterId(77), StoreId(3))


def test_an_older_format_is_refused(tmp_path: Path) -> None:
    (tmp_path / "VERSION").write_bytes(b"nokv data directory\nformat 0\nholds node\n")
    assert_refused(tmp_path, FormatTooOldError, "format 0", "upgrade")


def test_files_without_a_stamp_are_refused(tmp_path: Path) -> None:
    (tmp_path / "letters.txt").write_text("dear")
    assert_refused(tmp_path, ForeignDirectoryError, "letters.txt", "choose an empty directory")


def test_parts_without_a_stamp_are_damage(tmp_path: Path) -> None:
    DataDir.open(tmp_path).close()
    (tmp_path / "worker-00").mkdir()
    (tmp_path / "VERSION").unlink()
    assert_refused(tmp_path, ForeignDirectoryError, "worker-00", "damaged")


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"nokv data directory\n",
        b"nokv data directory\nformat one\nholds node\n",
        b"nokv data directory\nformat 1\nholds everything\n",
        b"nokv data directory\nformat 1\nholds node\nmore\n",
        b"nokv data directory\nformat 1\nholds node",
        b"nokv data directory\nformat 1\nholds node\ncluster x\nstore 1\n",
        b"nokv data directory\nformat 1\nholds node\nstore 1\n",
        b"another data directory\nformat 1\nholds node\n",
        b"\xff\xfe",
    ],
)
def test_an_unknown_stamp_is_refused(tmp_path: Path, text: bytes) -> None:
    (tmp_path / "VERSION").write_bytes(text)
    assert_refused(tmp_path, ForeignDirectoryError, "VERSION")


def test_a_directory_of_another_process_is_refused(tmp_path: Path) -> None:
    DataDir.open(tmp_path, DirectoryKind.WORKER).close()
    assert_refused(tmp_path, ForeignDirectoryError, "data of a worker", "not of a node")


def test_a_file_in_place_of_the_directory_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_text("x")
    with pytest.raises(ForeignDirectoryError, match="is not a directory"):
        DataDir.open(path)


def test_stamps_round_trip(tmp_path: Path) -> None:
    for holds in DirectoryKind:
        for cluster, store in ((0, 0), (1, 1), ((1 << 63) - 1, 12)):
            stamp = Stamp(FORMAT, holds, ClusterId(cluster), StoreId(store))
            assert parse_stamp(tmp_path, format_stamp(stamp)) == stamp


def test_inspecting_changes_nothing(tmp_path: Path) -> None:
    assert inspect(tmp_path / "missing", DirectoryKind.NODE) is None
    assert inspect(tmp_path, DirectoryKind.NODE) is None
    assert list(tmp_path.iterdir()) == []


def test_a_second_owner_is_refused_with_the_process_id_of_the_first(tmp_path: Path) -> None:
    first = DataDir.open(tmp_path)
    assert_refused(tmp_path, DataDirLockedError, f"process {os.getpid()}")
    first.close()
    DataDir.open(tmp_path).close()


def test_opening_waits_for_a_short_time_until_the_lock_is_free(tmp_path: Path) -> None:
    first = DataDir.open(tmp_path)
    ending = threading.Timer(0.1, first.close)
    ending.start()
    DataDir.open(tmp_path, wait_s=20).close()
    ending.join()


def test_the_lock_file_keeps_its_block_for_a_start_on_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    DataDir.open(tmp_path).close()
    (tmp_path / datadir.LOCK_FILE).write_text("123456789012\n")
    pwrite = os.pwrite

    def on_full_disk(fd: int, data: bytes, offset: int) -> int:
        if not os.fstat(fd).st_size:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return pwrite(fd, data, offset)

    monkeypatch.setattr(os, "pwrite", on_full_disk)
    DataDir.open(tmp_path).close()

    assert (tmp_path / datadir.LOCK_FILE).read_text() == f"{os.getpid()}\n"


def test_the_lock_excludes_other_processes_until_its_owner_ends(tmp_path: Path) -> None:
    code = (
        "import sys; from nokv.storage.datadir import DataDir; d = DataDir.open(sys.argv[1]); "
        "print('ready', flush=True); sys.stdin.read()"
    )
    holder = subprocess.Popen(
        [sys.executable, "-c", code, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    try:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "ready\n"
        assert_refused(tmp_path, DataDirLockedError, f"process {holder.pid}")
    finally:
        holder.kill()
        holder.communicate(timeout=30)
    DataDir.open(tmp_path).close()


# ---- missing data ---------------------------------------------------------------------------------------------------


def test_a_directory_that_had_data_is_not_created_again(tmp_path: Path) -> None:
    with pytest.raises(MissingDataError, match="the data of the worker are missing"):
        DataDir.open(tmp_path / "worker-00", DirectoryKind.WORKER, make=False)
    assert list(tmp_path.iterdir()) == []


def test_an_open_directory_notices_that_it_was_moved_replaced_and_brought_back(tmp_path: Path) -> None:
    path, elsewhere = tmp_path / "data", tmp_path / "elsewhere"
    directory = DataDir.open(path)
    assert directory.displaced() == ""
    path.rename(elsewhere)
    assert "is gone" in directory.displaced()
    path.mkdir()
    assert "an empty directory is in the place" in directory.displaced()
    path.rmdir()
    DataDir.open(path).close()
    assert "another directory has taken the place" in directory.displaced()
    shutil.rmtree(path)
    elsewhere.rename(path)
    assert directory.displaced() == ""
    directory.close()


def test_parts_are_created_for_new_stores_only(tmp_path: Path) -> None:
    directory = DataDir.open(tmp_path)
    directory.make_parts(2)
    assert directory.workers() == [0, 1]
    assert directory.owner() is None
    directory.claim(ClusterId(77), StoreId(3))
    directory.make_parts(3)
    assert directory.workers() == [0, 1]
    directory.close()


def test_every_part_names_the_owner_of_the_directory(tmp_path: Path) -> None:
    directory = DataDir.open(tmp_path)
    directory.make_parts(1)
    worker = DataDir.open(directory.worker(WorkerId(0)), DirectoryKind.WORKER)
    worker.claim(ClusterId(77), StoreId(3))
    assert directory.owner() == Stamp(1, DirectoryKind.WORKER, ClusterId(77), StoreId(3))
    worker.close()
    directory.close()


def test_a_nodes_directory_is_bound_to_its_store_while_the_supervisor_has_it(tmp_path: Path) -> None:
    directory = DataDir.open(tmp_path)
    claim_node(tmp_path, ClusterId(77), StoreId(3))
    claim_node(tmp_path, ClusterId(77), StoreId(3))
    assert inspect(tmp_path, DirectoryKind.NODE) == Stamp(FORMAT, DirectoryKind.NODE, ClusterId(77), StoreId(3))
    with pytest.raises(ForeignDirectoryError, match="belongs to cluster 77 store 3"):
        claim_node(tmp_path, ClusterId(78), StoreId(3))
    directory.close()


@pytest.mark.parametrize("lost", ["lmdb/data.mdb", "wal/wal-0000000000000001"])
def test_a_part_without_its_records_or_its_log_lacks_files(tmp_path: Path, lost: str) -> None:
    LmdbEngine(tmp_path / "lmdb").close()
    (tmp_path / "wal").mkdir()
    (tmp_path / "wal" / "wal-0000000000000001").touch()
    assert missing_files(tmp_path) == ""
    (tmp_path / lost).unlink()
    assert str((tmp_path / lost).parent) in missing_files(tmp_path)


def test_a_part_whose_database_is_damaged_is_not_used(tmp_path: Path) -> None:
    """If the part were used, a restarted process would end again and again, and an empty file would become a new
    database."""
    LmdbEngine(tmp_path / "lmdb").close()
    (tmp_path / "wal").mkdir()
    (tmp_path / "wal" / "wal-0000000000000001").touch()
    os.truncate(tmp_path / "lmdb" / "data.mdb", 0)
    assert "data.mdb is empty" in missing_files(tmp_path)


def test_a_node_whose_control_plane_records_are_cut_off_does_not_start(tmp_path: Path) -> None:
    directory = DataDir.open(tmp_path)
    directory.make_parts(1)
    part = DataDir.open(directory.manifest(), DirectoryKind.MANIFEST)
    part.claim(ClusterId(77), StoreId(3))
    LmdbEngine(part.part("lmdb")).close()
    os.truncate(part.path / "lmdb" / "data.mdb", 3 * 4096)
    with pytest.raises(DamagedDataError, match="was cut off"):
        directory.owner()
    part.close()
    directory.close()
