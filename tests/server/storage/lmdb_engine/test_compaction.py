"""An LMDB engine is copied into a smaller file while it is written, and no crash or failure loses a checkpoint."""

import errno
import os
import shutil
import struct
from collections.abc import Iterator
from pathlib import Path
from random import Random

import lmdb
import pytest

from nokv.proto.ids import Ts
from nokv.runtime import fault_sites
from nokv.storage.engine import ColumnFamily, OutOfSpaceError, Reader, SnapshotExpiredError, StorageError
from nokv.storage.keys import EMPTY_RANGES_KEY, versioned_key
from nokv.storage.lmdb_engine.compaction import FileCopy
from nokv.storage.lmdb_engine.engine import MIB, LmdbEngine, LmdbSnapshot
from nokv.storage.lmdb_engine.file_format import DATA_FILE, FreePages
from nokv.storage.lmdb_engine.reader import LmdbReader
from nokv.storage.sizes.buckets import buckets_of
from nokv.system import files

WRITE, META = ColumnFamily.WRITE, ColumnFamily.META
KEYS = 6000
SITES = [name for name in fault_sites.SITES if name.startswith("compaction.")]
FILES = {"data.mdb", "lock.mdb", "head"}


def key_of(number: int) -> bytes:
    return versioned_key(b"%06d" % number, Ts(1))


def content(reader: Reader) -> list[list[tuple[bytes, bytes]]]:
    return [list(reader.scan(cf, b"", b"")) for cf in ColumnFamily]


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[LmdbEngine]:
    """An engine from which 90 % of the keys were deleted at random."""
    engine = LmdbEngine(tmp_path / "db", preallocate_bytes=MIB)
    engine.put_run(WRITE, [key_of(number) for number in range(KEYS)], [b"v" * 1000] * KEYS)
    engine.checkpoint()
    for number in Random(1).sample(range(KEYS), KEYS * 9 // 10):
        engine.delete(WRITE, key_of(number))
    engine.checkpoint()
    yield engine
    fault_sites.arm(None)
    engine.close()


def copy_all(engine: LmdbEngine, *, keep_free_bytes: int = 0) -> FileCopy:
    copy = engine.begin_compaction(keep_free_bytes=keep_free_bytes)
    while not (copy.is_ready or copy.failure):
        engine.continue_compaction()
    return copy


def punch_all(engine: LmdbEngine) -> None:
    while engine.punch_holes():
        pass


def wait_until_freed(engine: LmdbEngine) -> None:
    while engine.is_compacting:
        os.sched_yield()


def change_at_random(engine: LmdbEngine, rng: Random) -> None:
    """Change a few keys with each of the ways to write."""
    cf, number = rng.choice(tuple(ColumnFamily)), rng.randrange(KEYS)
    engine.put(cf, key_of(number), rng.randbytes(rng.choice((0, 100, 9000))))
    engine.delete(rng.choice(tuple(ColumnFamily)), key_of(rng.randrange(KEYS)))
    engine.delete_run(cf, key_of(rng.randrange(KEYS)), b"", 2)
    engine.put_run(cf, [versioned_key(b"%06d/%d" % (number, at), Ts(1)) for at in range(3)], [b"run"] * 3)


def test_a_file_with_sparse_pages_shrinks_to_the_size_of_its_records(engine: LmdbEngine, tmp_path: Path) -> None:
    before = content(engine)
    copy_all(engine)
    engine.checkpoint()
    assert (tmp_path / "db" / DATA_FILE).stat().st_size == MIB
    assert set(os.listdir(tmp_path / "db")) == FILES
    assert content(engine) == before


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_changes_during_compactions_are_in_the_new_file(engine: LmdbEngine, tmp_path: Path, seed: int) -> None:
    rng = Random(seed)
    for _round in range(2):
        copy = engine.begin_compaction(keep_free_bytes=0)
        for _ in range(4):
            for _ in range(10):
                change_at_random(engine, rng)
            engine.checkpoint()
            engine.continue_compaction()
            if copy.is_ready:
                break
        while not copy.is_ready:
            engine.continue_compaction()
        for _ in range(30):
            change_at_random(engine, rng)
        expected = content(engine)
        engine.checkpoint()
        assert copy.failure is None and engine.copy is None
        assert content(engine) == expected
        wait_until_freed(engine)
    engine.close()
    with LmdbReader(tmp_path / "db") as reader:
        assert content(reader) == expected


def test_the_copy_outruns_keys_that_are_appended_faster_than_a_step_copies(engine: LmdbEngine) -> None:
    copy, written = engine.begin_compaction(keep_free_bytes=0), 0
    while copy.records < KEYS // 10 + written:
        assert written < 20
        engine.put(WRITE, key_of(KEYS + written), bytes(MIB // 2))
        engine.put(WRITE, key_of(KEYS + written + 1), bytes(MIB // 2))
        written += 2
        engine.continue_compaction()


@pytest.mark.slow
def test_a_crash_at_each_step_leaves_the_old_or_the_new_checkpoint(engine: LmdbEngine, tmp_path: Path) -> None:
    """The files at a fault site are what a killed process leaves."""
    engine.put(WRITE, b"padding" + bytes(8), bytes(20 * MIB))
    engine.checkpoint()
    engine.delete(WRITE, b"padding" + bytes(8))
    engine.checkpoint()
    old = content(engine)
    engine.put(META, b"applied", b"new")
    new = content(engine)

    def keep_files(name: str) -> None:
        if name in SITES and not (tmp_path / name).exists():
            shutil.copytree(tmp_path / "db", tmp_path / name)

    fault_sites.arm(keep_files)
    punch_all(engine)
    copy_all(engine)
    engine.checkpoint()
    wait_until_freed(engine)
    fault_sites.arm(None)
    for at, name in enumerate(SITES):
        restarted = LmdbEngine(tmp_path / name)
        assert content(restarted) == (new if at >= SITES.index("compaction.renamed") else old), name
        restarted.put(META, b"later", b"")
        restarted.checkpoint()
        restarted.close()
        assert set(os.listdir(tmp_path / name)) == FILES
        shutil.rmtree(tmp_path / name)


def test_a_crash_in_the_first_commit_after_the_switch_returns_to_the_switch(engine: LmdbEngine, tmp_path: Path) -> None:
    copy_all(engine)
    engine.checkpoint()
    switched = content(engine)
    engine.put(META, b"unsynced", b"")

    def keep_files(name: str) -> None:
        if name == "checkpoint.written":
            shutil.copytree(tmp_path / "db", tmp_path / "crashed")

    fault_sites.arm(keep_files)
    engine.checkpoint()
    restarted = LmdbEngine(tmp_path / "crashed")
    assert content(restarted) == switched
    restarted.close()


def test_a_snapshot_reads_the_old_file_until_it_is_closed(engine: LmdbEngine) -> None:
    old, snapshot = content(engine), engine.snapshot()
    engine.delete_run(WRITE, b"", b"", KEYS)
    copy_all(engine)
    engine.checkpoint()
    assert content(snapshot) == old and engine.is_compacting
    snapshot.close()
    wait_until_freed(engine)


def test_snapshots_of_the_old_file_can_be_ended_to_free_it(engine: LmdbEngine) -> None:
    snapshot = engine.snapshot()
    copy_all(engine)
    engine.checkpoint()
    engine.cancel_compaction()
    wait_until_freed(engine)
    with pytest.raises(SnapshotExpiredError):
        content(snapshot)


def test_a_hard_link_to_the_old_file_keeps_its_content(engine: LmdbEngine, tmp_path: Path) -> None:
    engine.put(WRITE, b"padding" + bytes(8), bytes(20 * MIB))
    engine.checkpoint()
    (tmp_path / "linked").mkdir()
    os.link(tmp_path / "db" / DATA_FILE, tmp_path / "linked" / DATA_FILE)
    old = content(engine)
    copy_all(engine)
    engine.checkpoint()
    wait_until_freed(engine)
    with LmdbReader(tmp_path / "linked") as reader:
        assert content(reader) == old


def test_the_new_file_has_the_permissions_of_the_old_one(engine: LmdbEngine, tmp_path: Path) -> None:
    file = tmp_path / "db" / DATA_FILE
    file.chmod(0o640)
    copy_all(engine)
    engine.checkpoint()
    assert (file.stat().st_size, file.stat().st_mode & 0o777) == (MIB, 0o640)


def test_a_symbolic_link_to_the_data_file_is_not_replaced(engine: LmdbEngine, tmp_path: Path) -> None:
    file = tmp_path / "db" / DATA_FILE
    file.symlink_to(file.rename(tmp_path / "elsewhere"))
    with pytest.raises(StorageError, match="symbolic link"):
        copy_all(engine)
    engine.checkpoint()
    assert file.is_symlink() and set(os.listdir(tmp_path / "db")) == FILES


@pytest.mark.parametrize(("module", "call"), [(files, "allocate"), (files, "sync_data"), (os, "ftruncate")])
def test_a_failure_of_the_copy_leaves_the_engine_on_its_old_file(
    engine: LmdbEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, module: object, call: str
) -> None:
    real = getattr(module, call)

    def fail_for_copy(fd: int, *arguments: int) -> None:
        if "compaction-" in os.readlink(f"/proc/self/fd/{fd}"):
            raise OSError(errno.ENOSPC, "No space left on device")
        real(fd, *arguments)

    monkeypatch.setattr(module, call, fail_for_copy)
    copy = copy_all(engine)
    engine.put(META, b"later", b"")
    expected = content(engine)
    engine.checkpoint()
    assert copy.failure is not None
    engine.cancel_compaction()
    engine.close()
    assert set(os.listdir(tmp_path / "db")) == FILES
    with LmdbReader(tmp_path / "db") as reader:
        assert content(reader) == expected


def test_the_copy_leaves_the_space_that_others_need(engine: LmdbEngine) -> None:
    assert isinstance(copy_all(engine, keep_free_bytes=1 << 60).failure, OutOfSpaceError)


def test_sizes_stay_valid_and_unmaintained_stamps_are_deleted(engine: LmdbEngine, tmp_path: Path) -> None:
    """The new file counts its transactions anew, so an old stamp could match by chance."""
    engine.delete_run(WRITE, b"", b"", KEYS)
    buckets = buckets_of(engine)
    engine.put(WRITE, key_of(1), b"counted")
    engine.put(META, EMPTY_RANGES_KEY, b"1 7")
    copy_all(engine)
    engine.checkpoint()
    engine.close()
    restarted = LmdbEngine(tmp_path / "db")
    assert buckets_of(restarted).items == buckets.items and not buckets.items[0].estimated
    assert restarted.get(META, EMPTY_RANGES_KEY) is None
    restarted.close()


# ---- holes ----------------------------------------------------------------------------------------------------------


def test_each_page_is_either_in_a_tree_or_listed_as_free(engine: LmdbEngine, tmp_path: Path) -> None:
    """The snapshot lets the list grow to several levels, with records in leaves and in overflow pages."""
    rng, _snapshot = Random(1), engine.snapshot()
    for _ in range(150):
        change_at_random(engine, rng)
        engine.checkpoint()
    newest = engine.transaction() - 1
    engine.close()
    with lmdb.open(str(tmp_path / "db"), max_dbs=4, readonly=True) as env:
        dbs = [env.open_db(cf.name.lower().encode(), create=False) for cf in ColumnFamily]
        with env.begin() as txn:
            stats = [env.stat(), *map(txn.stat, dbs)]
    used = sum(stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"] for stat in stats)
    with open(tmp_path / "db" / DATA_FILE, "rb") as file:
        depth, *own = struct.unpack("<H3Q", os.pread(file.fileno(), 26, newest % 2 * 4096 + 46))
        free = FreePages(file.fileno(), 4096, newest)
        pages = [page for _key, first, count in free.runs(newest, MIB) for page in range(first, first + count)]
    assert depth > 1 and all(own)
    assert len(pages) == len(set(pages)) == free.last_page - 1 - used - sum(own)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_holes_change_neither_the_records_nor_open_snapshots(engine: LmdbEngine, tmp_path: Path, seed: int) -> None:
    rng, snapshots = Random(seed), list[tuple[LmdbSnapshot, object]]()
    for _ in range(12):
        if rng.random() < 0.3:
            snapshots.append((snapshot := engine.snapshot(), content(snapshot)))
        for _ in range(20):
            change_at_random(engine, rng)
        expected = content(engine)
        if rng.random() < 0.5:
            engine.punch_holes()  # the next sweep continues after a commit
        else:
            punch_all(engine)
            engine.cancel_compaction()
        engine.checkpoint()
        assert content(engine) == expected
        assert all(content(snapshot) == seen for snapshot, seen in snapshots)
        if snapshots and rng.random() < 0.3:
            snapshots.pop(0)[0].close()
    engine.close()
    with LmdbReader(tmp_path / "db") as reader:
        assert content(reader) == expected


def test_holes_return_the_free_pages_and_are_filled_again(engine: LmdbEngine, tmp_path: Path) -> None:
    engine.put(META, b"later", b"")
    engine.checkpoint()
    file, before = tmp_path / "db" / DATA_FILE, content(engine)
    punch_all(engine)
    assert file.stat().st_blocks * 512 < engine.file_use().tree_bytes + MIB // 4
    engine.fill_holes()
    wait_until_freed(engine)
    assert file.stat().st_blocks * 512 >= file.stat().st_size and not engine.has_holes
    assert content(engine) == before


@pytest.mark.pure_python
def test_a_file_system_without_fallocate_gets_no_holes_and_no_zeros(
    engine: LmdbEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There, posix_fallocate writes zeros, which could overwrite a commit."""

    def refuse(*_arguments: int) -> None:
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    emulated: list[object] = []
    monkeypatch.setattr(files, "fallocate", refuse)
    monkeypatch.setattr(files, "allocate", lambda *arguments: emulated.append(arguments))
    with pytest.raises(StorageError, match="not supported"):
        punch_all(engine)
    assert not engine.has_holes
    engine.fill_holes()
    wait_until_freed(engine)
    assert not emulated


def test_a_file_with_holes_opens_on_a_full_disk_and_postpones_its_checkpoints(
    engine: LmdbEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = content(engine)
    punch_all(engine)
    engine.close()
    with monkeypatch.context() as full_disk:
        full_disk.setattr("nokv.storage.lmdb_engine.engine.free_bytes", lambda _path: 0)
        restarted = LmdbEngine(tmp_path / "db", preallocate_bytes=MIB)
        assert content(restarted) == before
        restarted.put(META, b"later", b"")
        with pytest.raises(OutOfSpaceError):
            restarted.checkpoint()
    restarted.checkpoint()
    restarted.close()
