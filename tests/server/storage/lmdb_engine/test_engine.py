"""The LMDB engine's own behaviour: threads, growth, full disks, checksums, one handle for each environment."""

import errno
import os
import random
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from functools import reduce
from pathlib import Path

import lmdb
import pytest

from nokv.proto.ids import Ts
from nokv.runtime import fault_sites
from nokv.storage.engine import (
    Bucket,
    ColumnFamily,
    CorruptionError,
    OutOfSpaceError,
    SnapshotExpiredError,
    StorageError,
)
from nokv.storage.keys import TS_BYTES, versioned_key
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.lmdb_engine.file_format import seal, unseal
from nokv.storage.lmdb_engine.reader import LmdbReader, parse_reader_table, reader_table
from nokv.storage.sizes.buckets import buckets_of, joined

CF = ColumnFamily
KIB = 1 << 10
MIB = 1 << 20


def small_engine(path: Path, reserve_bytes: int = 0) -> LmdbEngine:
    """An engine with so small a map and file that they must grow."""
    return LmdbEngine(
        path,
        map_bytes_initial=MIB,
        map_bytes_step=MIB,
        map_margin_bytes=256 * KIB,
        map_reserve_bytes=reserve_bytes,
        preallocate_bytes=64 * KIB,
    )


def test_only_checkpointed_writes_survive_a_crash(tmp_path: Path) -> None:
    engine = LmdbEngine(tmp_path / "db")
    engine.put(CF.WRITE, b"kept", b"1")
    engine.checkpoint()
    engine.put(CF.WRITE, b"lost", b"1")
    engine.delete(CF.WRITE, b"kept")
    engine.close()
    engine.close()
    again = LmdbEngine(tmp_path / "db")
    assert list(again.scan(CF.WRITE, b"", b"")) == [(b"kept", b"1")]
    again.close()


two_formats = pytest.mark.skipif(not hasattr(lmdb.Environment, "lib_version"), reason="needs py-lmdb 3")


@two_formats
def test_new_files_have_the_format_of_lmdb_0_9_whatever_the_default_is(tmp_path: Path) -> None:
    code = f"from {LmdbEngine.__module__} import LmdbEngine; LmdbEngine({str(tmp_path)!r}).close()"
    subprocess.run([sys.executable, "-c", code], env={**os.environ, "LMDB_DEFAULT_LIB_VERSION": "1"}, check=True)
    with lmdb.open(str(tmp_path)) as env:
        assert env.lib_version()[0] == 0


@two_formats
def test_a_file_of_lmdb_1_is_opened_and_checked(tmp_path: Path) -> None:
    lmdb.open(str(tmp_path), lib_version=1).close()
    for number in range(3):
        engine = small_engine(tmp_path)
        assert len(list(engine.scan(CF.WRITE, b"", b""))) == number
        engine.put(CF.WRITE, b"%d" % number, bytes(100 * KIB))
        engine.checkpoint()
        engine.close()
    os.truncate(tmp_path / "data.mdb", 100 * KIB)
    with pytest.raises(CorruptionError, match="was cut off"):
        small_engine(tmp_path)


def test_transaction_numbers_continue_when_the_engine_is_opened_again(tmp_path: Path) -> None:
    engine = LmdbEngine(tmp_path / "db")
    engine.put(CF.WRITE, b"a", b"1")
    engine.checkpoint()
    number = engine.transaction()
    engine.put(CF.WRITE, b"lost", b"1")
    engine.close()
    for _ in range(2):
        again = LmdbEngine(tmp_path / "db")
        assert again.transaction() == number
        again.close()


@pytest.mark.slow
def test_a_power_failure_after_a_written_checkpoint_returns_to_the_previous_one(tmp_path: Path) -> None:
    """The result is the same for any subset of the checkpoint's pages on the disk. Once the checkpoint is synced, it
    stays."""
    engine, rng = small_engine(tmp_path / "db"), random.Random(1)
    data, head = tmp_path / "db" / "data.mdb", tmp_path / "db" / "head"
    seen: dict[str, tuple[bytes, bytes]] = {}

    def look(name: str) -> None:
        seen[name] = data.read_bytes(), head.read_bytes()

    def state(after: bytes, kept: bytes) -> list[tuple[bytes, bytes]]:
        """The state that an engine finds when it opens these files."""
        place = tmp_path / "after"
        shutil.rmtree(place, ignore_errors=True)
        place.mkdir()
        (place / "data.mdb").write_bytes(after)
        (place / "head").write_bytes(kept)
        again = small_engine(place)
        found = list(again.scan(CF.WRITE, b"", b""))
        fill = {b"%04d" % number: b"w" * 50 for number in range(300)}
        for key, value in fill.items():
            again.put(CF.DEFAULT, key, value)
        again.checkpoint()
        assert dict(again.scan(CF.DEFAULT, b"", b"")) == fill, "it can be written as ever"
        again.close()
        return found

    for round_ in range(12):
        before, old = data.read_bytes(), list(engine.scan(CF.WRITE, b"", b""))
        for _ in range(400):
            engine.put(CF.WRITE, b"%03d" % rng.randrange(600), b"%d" % round_ * rng.randrange(1, 60))
        new = list(engine.scan(CF.WRITE, b"", b""))
        fault_sites.arm(look)
        try:
            engine.checkpoint()
        finally:
            fault_sites.arm(None)
        written, kept = seen["checkpoint.written"]
        before = before.ljust(len(written), b"\0")
        for share in (0.0, 0.1, 0.5, 0.9, 1.0):
            pages = range(0, len(written), 4096)
            torn = b"".join((written if rng.random() < share else before)[at : at + 4096] for at in pages)
            assert state(torn, kept) == old
        assert state(*seen["checkpoint.committed"]) == new
    engine.close()


def test_a_crash_while_the_head_is_saved_loses_nothing(tmp_path: Path) -> None:
    """The crash may come while the first head is saved, after a regular shutdown, or at any other time."""
    place = tmp_path / "db"
    data, head = place / "data.mdb", place / "head"

    def value() -> bytes | None:
        engine = small_engine(place)
        found = engine.get(CF.WRITE, b"k")
        engine.close()
        return found

    engine = small_engine(place)
    engine.put(CF.WRITE, b"k", b"1")
    engine.checkpoint()
    first = head.read_bytes()
    engine.put(CF.WRITE, b"k", b"2")
    engine.checkpoint()
    durable, second = data.read_bytes(), head.read_bytes()
    engine.close()
    nothing, half = bytes(len(first)), len(first) // 2
    for before, after in ((nothing, second), (first, second), (second, nothing)):
        for cut in (1, 100, half - 1, half, half + 1, half + 100):
            data.write_bytes(durable)
            head.write_bytes(after[:cut] + before[cut:])
            found = value()
            assert found == b"2" or (found == b"1" and before == first and cut < half), (cut, found)
    data.write_bytes(durable)
    head.unlink()
    (place / "head.new").write_bytes(second[:100])
    assert value() == b"2"


def test_commits_of_other_programs_after_a_crash_are_not_undone(tmp_path: Path) -> None:
    engine = small_engine(tmp_path / "db")
    engine.put(CF.WRITE, b"k", b"1")
    engine.checkpoint()
    kept = (tmp_path / "db" / "head").read_bytes()
    engine.close()
    with lmdb.open(str(tmp_path / "db"), max_dbs=8) as env:
        table = env.open_db(b"write")
        for value in (b"2", b"3"):
            with env.begin(write=True) as txn:
                txn.put(b"k", seal(CF.WRITE, b"k", value), db=table)
    (tmp_path / "db" / "head").write_bytes(kept)
    engine = small_engine(tmp_path / "db")
    assert engine.get(CF.WRITE, b"k") == b"3"
    engine.close()


def interrupt_a_commit(place: Path) -> tuple[bytes, bytes]:
    """Leave 200 keys with the value "synced", and a written commit of other values. Returns the data file before and
    after that commit."""
    engine, files = small_engine(place), []
    for value in (b"oldest", b"old", b"synced", b"unsynced"):
        kept = (place / "head").read_bytes()
        for number in range(200):
            engine.put(CF.WRITE, b"%03d" % number, value.ljust(50))
        engine.checkpoint()
        files.append((place / "data.mdb").read_bytes())
    engine.close()
    (place / "head").write_bytes(kept)
    return files[-2], files[-1]


@pytest.mark.parametrize("file_time", [1, 4_000_000_000])
def test_a_reader_sees_the_synced_state_whichever_page_of_a_later_commit_is_lost(
    tmp_path: Path, file_time: int
) -> None:
    old, new = interrupt_a_commit(tmp_path)
    data, kept, size = tmp_path / "data.mdb", (tmp_path / "head").read_bytes(), os.sysconf("SC_PAGE_SIZE")
    written = [at for at in range(0, len(new), size) if new[at : at + size] != old[at : at + size]]
    for left in (new, *(new[:at] + old[at : at + size] + new[at + size :] for at in written)):
        data.write_bytes(left)
        os.utime(data, (file_time, file_time))
        with LmdbReader(tmp_path) as reader:
            assert [value.strip() for _key, value in reader.scan(CF.WRITE, b"", b"")] == [b"synced"] * 200
        assert (data.read_bytes(), (tmp_path / "head").read_bytes()) == (left, kept)


def test_readers_of_several_interrupted_commits_are_open_at_the_same_time(tmp_path: Path) -> None:
    for name in "ab":
        interrupt_a_commit(tmp_path / name)
    with LmdbReader(tmp_path / "a") as one, LmdbReader(tmp_path / "b") as other:
        assert one.get(CF.WRITE, b"000") == other.get(CF.WRITE, b"000") == b"synced".ljust(50)


def test_a_reader_opens_a_path_that_is_not_utf_8(tmp_path: Path) -> None:
    small_engine(tmp_path / "db").close()
    with LmdbReader((tmp_path / "db").rename(tmp_path / "caf\udce9")) as reader:
        assert reader.get(CF.WRITE, b"k") is None


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (lambda whole: whole[: 5 * 4096 + 17], "was cut off"),
        (lambda whole: whole[:4096], "is not a database"),
        (lambda _whole: b"", "is empty"),
        (lambda _whole: b"another file\n" * 1000, "is not a database"),
        (lambda whole: bytes(len(whole)), "is not a database"),
        (lambda whole: whole[:20] + b"\7" + whole[21:], "is not a database"),
        (lambda whole: whole[: 4096 + 20] + b"\7" + whole[4096 + 21 :], "is not a database"),
    ],
    ids=["cut", "one-page", "empty", "text", "zeros", "first-version", "second-version"],
)
def test_a_damaged_file_is_refused_before_it_is_mapped(
    tmp_path: Path, content: Callable[[bytes], bytes], cause: str
) -> None:
    """A read behind the end of the file would end the process without a message."""
    engine = small_engine(tmp_path)
    for number in range(100):
        engine.put(CF.WRITE, b"%d" % number, b"v" * 1000)
    engine.checkpoint()
    engine.close()
    data = tmp_path / "data.mdb"
    damaged = content(data.read_bytes())
    data.write_bytes(damaged)
    for tool in (LmdbReader, reader_table):
        with pytest.raises(CorruptionError, match=cause):
            tool(tmp_path)
    if damaged:  # an empty file is a new engine's, unless the data directory knows better
        with pytest.raises(CorruptionError, match=cause):
            small_engine(tmp_path)
    assert data.read_bytes() == damaged


def test_a_file_without_read_permission_is_not_reported_as_damaged(tmp_path: Path) -> None:
    (tmp_path / "data.mdb").mkdir()
    with pytest.raises(StorageError, match="run the command as the user who owns") as caught:
        LmdbReader(tmp_path)
    assert not isinstance(caught.value, CorruptionError)


def test_after_a_failed_sync_the_engine_refuses_further_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Linux reports a failed write once. The next sync would succeed, although pages were lost."""
    engine = small_engine(tmp_path / "db")
    engine.put(CF.WRITE, b"k", b"1")
    engine.checkpoint()
    engine.put(CF.WRITE, b"k", b"2")

    def broken(_handle: int) -> None:
        raise OSError(errno.EIO, "broken")

    written = threading.Event()
    with monkeypatch.context() as patches:
        patches.setattr("nokv.system.files.sync_data", broken)
        engine.begin_checkpoint(lambda: None, written.set)
        assert written.wait(10)
        engine.resume()
        with pytest.raises(StorageError, match="broken"):
            engine.finish_checkpoint()
    with pytest.raises(AssertionError, match="has failed"):
        engine.put(CF.WRITE, b"k", b"3")
    engine.close()
    engine = small_engine(tmp_path / "db")
    assert engine.get(CF.WRITE, b"k") == b"1"
    engine.close()


def test_the_saved_head_can_be_used_if_one_of_its_copies_is_damaged(tmp_path: Path) -> None:
    place = tmp_path / "db"
    engine = small_engine(place)
    engine.put(CF.WRITE, b"k", b"v")
    engine.checkpoint()
    data, kept = (place / "data.mdb").read_bytes(), bytearray((place / "head").read_bytes())
    engine.put(CF.WRITE, b"k", b"later")
    engine.checkpoint()
    engine.close()
    assert not any((place / "head").read_bytes()), "whoever writes the environment now is not undone"
    for damaged, value in ((100, b"v"), (len(kept) // 2 + 100, b"v"), (None, None)):
        (place / "data.mdb").write_bytes(data)
        copies = bytearray(kept)
        for at in (100, len(kept) // 2 + 100) if damaged is None else (damaged,):
            copies[at] ^= 1
        (place / "head").write_bytes(copies)
        if value is None:
            with pytest.raises(CorruptionError, match="head"):
                small_engine(place)
        else:
            engine = small_engine(place)
            assert engine.get(CF.WRITE, b"k") == value
            engine.close()


def test_a_checkpoint_runs_on_the_engines_thread_and_never_on_the_owners(tmp_path: Path) -> None:
    engine = LmdbEngine(tmp_path / "db")
    threads: list[str] = []
    done = threading.Event()

    def on_done() -> None:
        threads.append(threading.current_thread().name)
        done.set()

    for number in range(20):
        for key in range(50):
            engine.put(CF.WRITE, b"%d-%d" % (number, key), b"v" * 100)
        done.clear()
        engine.begin_checkpoint(on_done)
        assert done.wait(30)
        engine.finish_checkpoint()
    # The callback of a checkpoint that has already ended is called at once, by the owner's thread.
    assert all(name.startswith("checkpoint") or name == "MainThread" for name in threads)
    assert engine.statistics().entries == 1000
    engine.close()


def test_the_map_grows_before_a_bounded_transaction_can_fill_it(tmp_path: Path) -> None:
    engine = small_engine(tmp_path / "db")
    sizes = []
    for round_ in range(60):
        for key in range(40):
            engine.put(CF.WRITE, b"%d-%d" % (round_, key), b"v" * 2500)
        engine.checkpoint()
        statistics = engine.statistics()
        assert statistics.used_bytes + 256 * KIB <= statistics.map_bytes
        sizes.append(statistics.map_bytes)
    assert len(set(sizes)) >= 3
    assert engine.statistics().entries == 2400
    engine.close()
    again = small_engine(tmp_path / "db")
    assert again.get(CF.WRITE, b"59-39") == b"v" * 2500
    assert again.statistics().map_bytes >= again.statistics().used_bytes + 256 * KIB
    again.close()


def test_one_write_may_be_larger_than_the_map(tmp_path: Path) -> None:
    """A transaction with 10,000 keys in one region is one log entry, which is applied before the next checkpoint."""
    engine = small_engine(tmp_path / "db")
    for number in range(2000):
        engine.put(CF.DEFAULT, b"%05d" % number, bytes(1600))
    engine.checkpoint()
    engine.close()


def test_snapshots_stay_open_while_the_map_grows_into_its_reserve(tmp_path: Path) -> None:
    engine = small_engine(tmp_path / "db", reserve_bytes=64 * MIB)
    engine.put(CF.WRITE, b"a", b"1")
    engine.checkpoint()
    snapshot = engine.snapshot()
    for key in range(3):
        engine.put(CF.DEFAULT, b"%d" % key, bytes(MIB))
        engine.checkpoint()
    assert engine.statistics().map_bytes > 3 * MIB
    assert snapshot.get(CF.WRITE, b"a") == b"1"
    engine.close()


def test_growing_the_map_beyond_its_reserve_expires_snapshots(tmp_path: Path) -> None:
    engine = small_engine(tmp_path / "db")
    engine.put(CF.WRITE, b"a", b"1")
    engine.checkpoint()
    snapshot = engine.snapshot()
    scan = snapshot.scan(CF.WRITE, b"", b"")
    assert next(scan) == (b"a", b"1")
    before = engine.statistics().map_bytes
    for key in range(400):
        engine.put(CF.WRITE, b"%d" % key, b"v" * 2500)
        if key % 40 == 39:
            engine.checkpoint()
    assert engine.statistics().map_bytes > before
    with pytest.raises(SnapshotExpiredError):
        snapshot.get(CF.WRITE, b"a")
    with pytest.raises(SnapshotExpiredError):
        snapshot.seek(CF.WRITE, b"a")
    with pytest.raises(SnapshotExpiredError):
        snapshot.seek_back(CF.WRITE, b"")
    with pytest.raises(SnapshotExpiredError):
        next(scan)
    with pytest.raises(SnapshotExpiredError):
        next(snapshot.scan(CF.WRITE, b"", b""))
    snapshot.close()
    fresh = engine.snapshot()
    assert fresh.get(CF.WRITE, b"a") == b"1"
    fresh.close()
    engine.close()


def test_snapshots_can_be_read_while_a_checkpoint_runs(tmp_path: Path) -> None:
    engine = LmdbEngine(tmp_path / "db")
    for key in range(1000):
        engine.put(CF.WRITE, b"%04d" % key, b"old")
    engine.checkpoint()
    snapshot = engine.snapshot()
    for key in range(1000):
        engine.put(CF.WRITE, b"%04d" % key, b"new")
    engine.begin_checkpoint(lambda: None)
    assert {value for _, value in snapshot.scan(CF.WRITE, b"", b"")} == {b"old"}
    engine.finish_checkpoint()
    assert {value for _, value in snapshot.scan(CF.WRITE, b"", b"")} == {b"old"}
    snapshot.close()
    with pytest.raises(AssertionError):
        snapshot.get(CF.WRITE, b"0000")
    engine.close()


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_a_full_disk_refuses_the_checkpoint_and_keeps_the_transaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    engine = small_engine(tmp_path / "db")
    engine.put(CF.WRITE, b"before", b"1")
    engine.checkpoint()
    file_bytes = (tmp_path / "db" / "data.mdb").stat().st_size

    def full(handle: int, offset: int, length: int) -> None:
        os.ftruncate(handle, offset + length // 2)
        raise OSError(code, os.strerror(code))

    for key in range(100):
        engine.put(CF.WRITE, b"%d" % key, b"v" * 2500)
    with monkeypatch.context() as patch:
        patch.setattr("nokv.system.files.allocate", full)
        for _ in range(3):
            with pytest.raises(OutOfSpaceError):
                engine.checkpoint()
            assert engine.get(CF.WRITE, b"7") == b"v" * 2500
            assert engine.seek(CF.WRITE, b"before") == (b"before", b"1")
            engine.put(CF.WRITE, b"more", b"1")
            assert (tmp_path / "db" / "data.mdb").stat().st_size == file_bytes
    engine.checkpoint()
    engine.close()
    again = small_engine(tmp_path / "db")
    assert again.statistics().entries == 102
    again.close()


def test_an_allocated_file_opens_although_the_file_system_refuses_to_allocate_it_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_arguments: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    engine = small_engine(tmp_path / "db")
    engine.put(CF.WRITE, b"before", b"1")
    engine.checkpoint()
    engine.close()
    monkeypatch.setattr("nokv.system.files.allocate", full)

    again = small_engine(tmp_path / "db")
    assert again.get(CF.WRITE, b"before") == b"1"
    assert not again.has_holes
    again.close()


def test_commits_stay_within_the_allocated_file(tmp_path: Path) -> None:
    rng = random.Random(1)
    engine = LmdbEngine(
        tmp_path / "db",
        map_bytes_initial=32 * MIB,
        map_bytes_step=32 * MIB,
        map_margin_bytes=16 * MIB,
        preallocate_bytes=64 * KIB,
    )
    file = tmp_path / "db" / "data.mdb"
    for _ in range(80):
        for _ in range(rng.choice([1, 20, 200])):
            key = b"%06d" % rng.randrange(3000)
            if rng.random() < 0.3:
                engine.delete(rng.choice([CF.WRITE, CF.LOCK]), key)
            else:
                engine.put(
                    rng.choice([CF.WRITE, CF.LOCK]), key, rng.randbytes(rng.choice([5, 200, 1900, 2100, 30_000]))
                )
        bound = engine._bound.limit()
        before = engine.statistics().used_bytes
        engine.checkpoint()
        assert engine.statistics().used_bytes <= before + bound * 4096
        assert engine.statistics().used_bytes <= engine._file_bytes == file.stat().st_size
        assert file.stat().st_blocks * 512 >= file.stat().st_size
    engine.close()


@pytest.mark.parametrize(("key_bytes", "value_bytes"), [(8, 20), (500, 900), (8, 2100)])
def test_runs_have_the_effect_of_single_writes_and_stay_within_the_allocated_file(
    tmp_path: Path, key_bytes: int, value_bytes: int
) -> None:
    """An open snapshot prevents the reuse of pages, so every written page enlarges the file."""
    rng, engine, expected = random.Random(3), LmdbEngine(tmp_path / "db"), dict[bytes, bytes]()
    snapshot = engine.snapshot()
    for _ in range(20):
        first, count = rng.randrange(4000), rng.choice([1, 30, 500])
        keys = [(b"%06d" % number).ljust(key_bytes) for number in range(first, first + count)]
        if rng.random() < 0.6:
            values = [rng.randbytes(value_bytes) for _ in keys]
            engine.put_run(CF.WRITE, keys, values)
            expected.update(zip(keys, values, strict=True))
        else:
            end = rng.choice([b"", keys[-1]])
            doomed = [key for key in sorted(expected) if key >= keys[0] and (not end or key < end)][:300]
            assert engine.delete_run(CF.WRITE, keys[0], end, 300) == len(doomed)
            for key in doomed:
                del expected[key]
        limit_bytes = engine.statistics().used_bytes + engine._bound.limit() * 4096
        engine.checkpoint()
        assert engine.statistics().used_bytes <= limit_bytes
    assert list(engine.scan(CF.WRITE, b"", b"")) == sorted(expected.items())
    assert engine.delete_run(CF.WRITE, b"", b"", 10_000) == len(expected)
    assert engine.delete_run(CF.WRITE, b"", b"", 10_000) == 0
    snapshot.close()
    engine.close()


def test_runs_are_counted_exactly_if_they_divide_the_versions_of_a_key(tmp_path: Path) -> None:
    rng, engine = random.Random(4), LmdbEngine(tmp_path / "db")
    buckets = buckets_of(engine)
    keys = sorted(versioned_key(b"%02d" % key, Ts(ts)) for key in range(20) for ts in range(1, 4))
    buckets.replace(0, Bucket(b""), Bucket(keys[31]))
    for _ in range(200):
        first = rng.randrange(len(keys))
        run = keys[first : first + rng.randrange(1, 8)]
        if rng.random() < 0.5:
            engine.put_run(CF.WRITE, run, [b"value"] * len(run))
        else:
            engine.delete_run(CF.WRITE, run[0], b"", len(run))
        stored, total = list(engine.scan(CF.WRITE, b"", b"")), reduce(joined, buckets.items)
        user_keys = {key[:-TS_BYTES] for key, _value in stored}
        exact = Bucket(b"", sum(len(key + value) for key, value in stored), len(stored), len(user_keys))
        exact.newest_ts, exact.expire_ms = total.newest_ts, total.expire_ms  # test_search.py checks the summaries
        assert total == exact
    engine.close()


def test_dirty_bytes_is_an_upper_estimate_of_what_is_written(tmp_path: Path) -> None:
    rng = random.Random(2)
    engine = LmdbEngine(tmp_path / "db")
    for key in range(20_000):
        engine.put(CF.WRITE, b"%06d" % key, b"v" * 128)
    engine.checkpoint()
    assert engine.dirty_bytes() < 100 * KIB
    for _ in range(500):
        engine.put(CF.WRITE, b"%06d" % rng.randrange(20_000), b"w" * 128)
    written_bytes = engine.dirty_bytes()
    used_bytes = engine.statistics().used_bytes
    engine.checkpoint()
    assert engine.statistics().used_bytes - used_bytes <= written_bytes <= 3 * MIB
    engine.close()


def test_a_failed_commit_closes_the_engine_for_good(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(handle: int, offset: int, length: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    engine = small_engine(tmp_path / "db")
    engine.put(CF.WRITE, b"a", b"1")
    with monkeypatch.context() as patch:
        patch.setattr("nokv.system.files.allocate", broken)
        for key in range(100):
            engine.put(CF.WRITE, b"%d" % key, b"v" * 2500)
        with pytest.raises(StorageError) as caught:
            engine.checkpoint()
    assert not isinstance(caught.value, OutOfSpaceError)
    calls: list[Callable[[], object]] = [engine.checkpoint, engine.snapshot, lambda: engine.get(CF.WRITE, b"a")]
    for call in calls:
        with pytest.raises(AssertionError):
            call()
    engine.close()
    again = small_engine(tmp_path / "db")
    assert again.statistics().entries == 0
    again.close()


def test_an_environment_cannot_be_opened_twice(tmp_path: Path) -> None:
    """Another path to the same environment, such as a symbolic link, does not matter."""
    engine = LmdbEngine(tmp_path / "db")
    (tmp_path / "link").symlink_to(tmp_path / "db")
    for path in (tmp_path / "db", tmp_path / "link"):
        with pytest.raises(AssertionError, match="already open"):
            LmdbEngine(path)
    engine.put(CF.WRITE, b"a", b"1")
    engine.checkpoint()
    engine.close()
    LmdbEngine(tmp_path / "link").close()


def test_a_failed_open_leaves_no_handle(tmp_path: Path) -> None:
    (tmp_path / "db").mkdir()
    (tmp_path / "db" / "data.mdb").write_bytes(b"not LMDB at all" * 1000)
    for _ in range(2):
        with pytest.raises(CorruptionError):
            LmdbEngine(tmp_path / "db")
    with pytest.raises(StorageError):
        LmdbEngine(tmp_path / "missing" / "db")


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_cannot_use_the_engine(tmp_path: Path) -> None:
    engine = LmdbEngine(tmp_path / "db")
    engine.put(CF.WRITE, b"a", b"1")
    child = os.fork()
    if child == 0:
        refused = 0
        calls: list[Callable[[], object]] = [
            lambda: engine.get(CF.WRITE, b"a"),
            lambda: engine.put(CF.WRITE, b"a", b"2"),
            engine.checkpoint,
        ]
        for call in calls:
            try:
                call()
            except AssertionError as error:
                refused += "fork" in str(error)
        engine.close()
        os._exit(0 if refused == 3 else 1)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 0
    engine.checkpoint()
    assert engine.get(CF.WRITE, b"a") == b"1"
    engine.close()


@pytest.mark.slow
def test_every_flipped_bit_in_a_value_is_detected(tmp_path: Path) -> None:
    rng = random.Random(3)
    engine = LmdbEngine(tmp_path / "db", preallocate_bytes=64 * KIB)
    pairs = {b"%04d" % key: rng.randbytes(rng.choice([40, 300, 3000])) for key in range(300)}
    for key, value in pairs.items():
        engine.put(CF.WRITE, key, value)
    engine.checkpoint()
    engine.close()
    clean = (tmp_path / "db" / "data.mdb").read_bytes()
    for _ in range(60):
        key = rng.choice(sorted(pairs))
        at, bit = rng.randrange(len(pairs[key])), 1 << rng.randrange(8)
        damaged = bytearray(pairs[key])
        damaged[at] ^= bit
        # All copies must be changed, because a split page keeps an unused copy of the keys in the other half.
        flipped = clean.replace(pairs[key], bytes(damaged))
        assert flipped != clean
        (tmp_path / "db" / "data.mdb").write_bytes(flipped)
        engine = LmdbEngine(tmp_path / "db", preallocate_bytes=64 * KIB)
        with pytest.raises(CorruptionError, match=key.hex()):
            engine.get(CF.WRITE, key)
        with pytest.raises(CorruptionError):
            list(engine.scan(CF.WRITE, b"", b""))
        with pytest.raises(CorruptionError):
            list(engine.scan(CF.WRITE, b"", b"", reverse=True))
        with pytest.raises(CorruptionError):
            engine.seek(CF.WRITE, key)
        with pytest.raises(CorruptionError):
            engine.seek_back(CF.WRITE, key + b"\0")
        engine.close()


def test_the_checksum_of_a_value_includes_its_key_and_column_family(tmp_path: Path) -> None:
    sealed = seal(CF.WRITE, b"key", b"value")
    assert unseal(CF.WRITE, b"key", sealed) == b"value"
    for cf, key, stored in [
        (CF.LOCK, b"key", sealed),
        (CF.WRITE, b"kez", sealed),
        (CF.WRITE, b"ke", b"y" + sealed),
        (CF.WRITE, b"key", sealed[1:]),
        (CF.WRITE, b"key", sealed + b"\0"),
        (CF.WRITE, b"key", b""),
        (CF.WRITE, b"key", b"abc"),
    ]:
        with pytest.raises(CorruptionError):
            unseal(cf, key, stored)


WRITER = """
import sys
from nokv.storage.engine import ColumnFamily as CF
from nokv.storage.lmdb_engine.engine import LmdbEngine

engine = LmdbEngine(sys.argv[1])
stored = engine.get(CF.META, b"round")
number = 0 if stored is None else int(stored)
while True:
    number += 1
    for key in range(200):
        engine.put(CF.WRITE, b"%03d" % key, b"%d" % number * 50)
    engine.put(CF.META, b"round", b"%d" % number)
    engine.begin_checkpoint(lambda: None)
    engine.finish_checkpoint()
    print(number, flush=True)
"""


@pytest.mark.slow
@pytest.mark.processes
def test_a_killed_process_leaves_exactly_one_checkpoint(tmp_path: Path) -> None:
    rng = random.Random(4)
    acknowledged = 0
    for _ in range(6):
        writer = subprocess.Popen(
            [sys.executable, "-c", WRITER, str(tmp_path / "db")], stdout=subprocess.PIPE, text=True
        )
        assert writer.stdout is not None
        try:
            for _ in range(rng.randint(1, 40)):
                acknowledged = int(writer.stdout.readline())
        finally:
            writer.send_signal(signal.SIGKILL)
            with writer:
                rest = writer.stdout.read()  # communicate() would miss the lines that readline() has buffered
        acknowledged = max([acknowledged, *(int(line) for line in rest.splitlines() if line)])
        engine = LmdbEngine(tmp_path / "db")
        stored = engine.get(CF.META, b"round")
        assert stored is not None
        number = int(stored)
        assert acknowledged <= number <= acknowledged + 1
        assert [value for _, value in engine.scan(CF.WRITE, b"", b"")] == [b"%d" % number * 50] * 200
        engine.close()


TOOL = """
import sys, time
import lmdb

environment = lmdb.open(sys.argv[1], readonly=True, max_dbs=16)
reading = environment.begin()
print("reads", flush=True)
time.sleep(60)
"""


@pytest.mark.processes
def test_the_reader_slot_of_a_dead_process_is_freed(tmp_path: Path) -> None:
    """Pages that it reads could not be overwritten. The reader table stays as long as any process has it open."""
    place, tools = tmp_path / "db", []
    LmdbEngine(place).close()
    try:
        for _ in range(2):
            command = [sys.executable, "-c", TOOL, str(place)]
            tools.append(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            assert tools[-1].stdout is not None and tools[-1].stdout.readline()
        dead, alive = tools
        dead.kill()
        dead.wait(timeout=30)
        assert {slot.pid for slot in reader_table(place)} == {dead.pid, alive.pid}
        engine = LmdbEngine(place)
        assert {slot.pid for slot in parse_reader_table(engine._env.readers(), 0)} == {alive.pid}
        engine.close()
    finally:
        for process in tools:
            process.kill()
            process.communicate(timeout=30)
