"""A continuous backup restores each moment that it covers exactly, and refuses all others."""

import asyncio
import errno
import os
import re
import shutil
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from datetime import datetime
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from nokv.backup.clocks import ClusterTime
from nokv.backup.continuous import appenders, follow, locks, log, replay
from nokv.backup.continuous.archive import Archive
from nokv.backup.continuous.metrics import FollowerMetrics
from nokv.backup.continuous.moments import last_time_up_to, parse_moment, time_of
from nokv.backup.continuous.prune import PrunePlan, prune
from nokv.backup.continuous.replay import verify_span
from nokv.backup.dump import back_up
from nokv.backup.errors import BackupDamagedError, BackupRefusedError
from nokv.backup.files import Directory
from nokv.backup.restore import restore
from nokv.backup.selection import Selection
from nokv.backup.setup import Setup, read_setup
from nokv.cli.cluster.continuous_backup import show
from nokv.client import tail
from nokv.proto.ids import TS_STEP, Ts, physical_ms, ts_of
from nokv.system.clocks import wall_ms
from nokv.testing import AsyncMemoryClient, ManualClock
from tests.cli.backup.following import (
    assert_sound,
    following,
    history,
    moment_of,
    restored,
    state_at,
    state_of,
)


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in ((tail, "PERIOD_S"), (tail, "IDLE_S"), (follow, "SYNC_S"), (follow, "RETRY_S")):
        monkeypatch.setattr(module, name, 0.005)
    monkeypatch.setattr(appenders, "SEGMENT_BYTES_MIN", 200)
    monkeypatch.setattr(locks, "LOCK_ATTEMPTS", 1)


@pytest.fixture
async def db() -> AsyncIterator[AsyncMemoryClient]:
    async with AsyncMemoryClient(splits=[b"k10", b"k20"]) as client:
        yield client


def segments(path: Path) -> list[Path]:
    return sorted(path.glob("span-*/log-*"))


# ---- restore --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("ends_after", [0, 1, 3], ids=["not ended", "ended in the first part", "ended later"])
async def test_a_large_transaction_is_logged_in_parts_and_restored_as_a_whole(
    db: AsyncMemoryClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ends_after: int
) -> None:
    append, sizes = appenders.FileAppender.append, list[int]()

    def counting(appender: appenders.FileAppender, end: log.LogEnd, position: int, changes: Any) -> log.LogEnd:
        end = append(appender, end, position, changes)
        sizes.append(len(changes))
        if len(sizes) == ends_after:
            raise RuntimeError("the process ends")
        return end

    monkeypatch.setattr(tail, "WINDOW_BYTES_MAX", 50_000)
    monkeypatch.setattr(follow, "BUFFER_BYTES", 50_000)
    moments = [*await history(db, tmp_path, 1), await moment_of(db)]
    await db.put_many({b"k%04d" % number: os.urandom(200) for number in range(2000)})
    moments.append(await moment_of(db))
    await db.put(b"k0001", b"later")
    monkeypatch.setattr(appenders.FileAppender, "append", counting)
    if ends_after:
        async with following(db, tmp_path, wait=False) as ended:
            await asyncio.wait((ended.task,))
        assert ended.task.exception() and state_at(tmp_path, None) == moments[1][1]

    async with following(db, tmp_path):
        moments.append(await moment_of(db))

    assert max(sizes) < 400
    assert_sound(tmp_path, moments)


@pytest.mark.slow
@pytest.mark.parametrize("run_bytes", [replay.RUN_BYTES, 1000])
async def test_each_moment_is_restored_as_its_snapshot(
    db: AsyncMemoryClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run_bytes: int
) -> None:
    monkeypatch.setattr(replay, "RUN_BYTES", run_bytes)
    monkeypatch.setattr(replay, "RUNS_MAX", 3)
    await db.put_many({b"k05": b"in the base", b"z": b"x" * 100_000})
    moments = await history(db, tmp_path, 3)
    db.store.split(b"k15")
    await db.loader((b"k%02d" % at, b"while no follower runs") for at in range(0, 30, 3)).run()
    moments += [await moment_of(db), *await history(db, tmp_path, 2)]

    assert [await restored(tmp_path, ts) for ts, _state in moments] == [state for _ts, state in moments]
    assert await restored(tmp_path) == await state_of(db)


async def test_a_transaction_larger_than_all_buffers_is_restored_whole_or_not_at_all(
    db: AsyncMemoryClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follow, "BUFFER_BYTES", 10_000)
    monkeypatch.setattr(tail, "WINDOW_BYTES_MAX", 10_000)
    pairs = {b"k%04d" % at: b"v" for at in range(0, 3000, 2)}
    async with following(db, tmp_path), db.watch() as changes:
        await db.put_many(pairs)
        commit_ts = (await anext(changes)).commit_ts
    assert (state_at(tmp_path, Ts(commit_ts - 1)), state_at(tmp_path, Ts(commit_ts))) == ({}, pairs)


async def test_a_prefix_is_restored_into_the_live_cluster_and_other_keys_stay(
    db: AsyncMemoryClient, tmp_path: Path
) -> None:
    await db.put_many({b"k0": b"old", b"k1a": b"old", b"k1b": b"old", b"k2": b"old"})
    async with following(db, tmp_path):
        before = Ts(await db.now())
        await db.delete_range(prefix=b"k1")
        await db.put_many({b"k0": b"new", b"k1a": b"new", b"k1c": b"new", b"k2a": b"new"})
        others = {b"k0": b"new", b"k2": b"old", b"k2a": b"new"}

        with pytest.raises(BackupRefusedError, match="choose a moment with --at"):
            await restore(db, Directory(tmp_path), selection=Selection([b"k1"]), replace=True)
        with pytest.raises(BackupRefusedError, match=r"keys with this prefix.*--replace"):
            await restore(db, Directory(tmp_path), at=before, selection=Selection([b"k1"]))
        assert (
            await restore(db, Directory(tmp_path), at=before, selection=Selection([b"k1"]), overwrite=True)
        ).kept == 1
        assert (
            await restore(db, Directory(tmp_path), at=before, selection=Selection([b"k1"]), replace=True)
        ).deleted == 1
        assert await state_of(db) == {**others, b"k1a": b"old", b"k1b": b"old"}


async def test_a_prefix_of_an_ordinary_backup_is_restored_but_no_other_moment(
    db: AsyncMemoryClient, tmp_path: Path
) -> None:
    await db.put_many({b"a": b"1", b"\xff": b"2", b"\xff\xff": b"3"})
    index = await back_up(db, tmp_path)
    await db.delete_range(prefix=b"\xff")
    with pytest.raises(BackupRefusedError, match="only the moment"):
        await restore(db, Directory(tmp_path), at=Ts(index.ts + 1), selection=Selection([b"\xff"]))
    assert (await restore(db, Directory(tmp_path), selection=Selection([b"\xff"]))).keys == 2


async def test_values_keep_their_time_of_expiry(tmp_path: Path) -> None:
    clock = ManualClock()
    async with AsyncMemoryClient(clock=clock) as db:
        async with following(db, tmp_path):
            await db.put(b"long", b"x", ttl=600)
            await db.put(b"short", b"older")
            await db.put(b"short", b"x", ttl=50)
            before = Ts(await db.now())
            await db.delete(b"long")
            clock.advance(100)
        done = await restore(db, Directory(tmp_path), at=before)
        assert (done.keys, done.expired, await db.ttl(b"long")) == (1, 1, pytest.approx(500, abs=0.001))


async def test_timestamps_after_a_restore_exceed_those_after_the_restored_moment(tmp_path: Path) -> None:
    clock = ManualClock(time.time() + 86_400)
    async with AsyncMemoryClient(clock=clock) as db, following(db, tmp_path):
        moment = Ts(await db.now())
        clock.advance(3600)
        token = await db.now()
    async with AsyncMemoryClient() as target:
        await restore(target, Directory(tmp_path), at=moment)
        assert await target.now() > token


async def test_moments_outside_the_backup_are_refused_with_the_covered_times(
    db: AsyncMemoryClient, tmp_path: Path
) -> None:
    before = Ts(await db.now())
    await history(db, tmp_path, 1)
    for ts, place in ((before, "before the beginning"), (Ts(await db.now()), "after the end")):
        with pytest.raises(BackupRefusedError, match=f"{place}.*covers 2"):
            await restored(tmp_path, ts)


# ---- follower -------------------------------------------------------------------------------------------------------


async def test_an_idle_cluster_advances_the_backup_without_growing_it(db: AsyncMemoryClient, tmp_path: Path) -> None:
    async with following(db, tmp_path) as follower:
        sizes = [file.stat().st_size for file in segments(tmp_path)]
        later = [await follower.caught_up() for _ in range(5)]
    assert [file.stat().st_size for file in segments(tmp_path)] == sizes
    assert state_at(tmp_path, later[-1]) == {}


async def test_a_follower_replaces_what_a_crash_left_after_the_end_of_the_log(
    db: AsyncMemoryClient, tmp_path: Path
) -> None:
    moments = await history(db, tmp_path, 2)
    span = Archive(tmp_path).spans()[0]
    with open(segments(tmp_path)[-1], "ab") as file:
        file.write(b"\x40\0\0\0torn")
    appenders.appender_of(span.log).recover(log.empty_segment(span.state.position - 1, 0))
    assert_sound(tmp_path, moments)
    assert_sound(tmp_path, moments + await history(db, tmp_path, 3))


@pytest.mark.slow
@pytest.mark.parametrize("failing", range(0, 24, 3))
async def test_a_follower_continues_after_any_sync_has_failed(
    db: AsyncMemoryClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing: int
) -> None:
    await history(db, tmp_path, 0)
    calls, fsync = count(), os.fsync

    def full_disk(handle: int) -> None:
        if next(calls) - failing in (0, 1, 3):
            raise OSError(errno.ENOSPC, "No space left on device")
        fsync(handle)

    await db.put_many({b"k%02d" % at: os.urandom(20) for at in range(20)})
    monkeypatch.setattr("nokv.system.files.sync_file", full_disk)
    assert_sound(tmp_path, await history(db, tmp_path, 3))


async def test_the_lag_rises_while_the_cluster_is_unreachable(tmp_path: Path) -> None:
    async with AsyncMemoryClient(timeout=0.05) as db:
        async with following(db, tmp_path) as follower:
            with db.store.unreachable():
                began = time.monotonic()
                await follower.until(lambda: follower.metrics.failures)
                assert follower.metrics.complete_at < began
            await follower.until(lambda: follower.metrics.complete_at > began)
        assert b"\nnokv_backup_lag_seconds " in follower.metrics.page("/metrics", "").body


@pytest.mark.slow
async def test_a_long_log_gets_another_base(
    db: AsyncMemoryClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    moments = await history(db, tmp_path, 3)
    monkeypatch.setattr(follow, "BASE_LOG_BYTES_MIN", 500)
    async with following(db, tmp_path) as follower:
        await follower.until(lambda: len(follower.archive.spans()[0].bases()) == 2)
    assert_sound(tmp_path, [*moments, *await history(db, tmp_path, 1)])


async def test_an_ordinary_backup_is_continued_and_its_increments_stay_valid(
    db: AsyncMemoryClient, tmp_path: Path
) -> None:
    await db.put(b"a", b"1")
    first = await back_up(db, tmp_path / "live")
    await db.put(b"a", b"2")
    await back_up(db, tmp_path / "more", since=tmp_path / "live")
    moments = await history(db, tmp_path / "live", 2)
    assert_sound(tmp_path / "live", [(Ts(first.ts), {b"a": b"1"}), *moments])
    assert await restored(tmp_path / "more") == {b"a": b"2"}
    for path, since in ((tmp_path / "live", None), (tmp_path / "other", tmp_path / "live")):
        with pytest.raises(BackupRefusedError, match="continuous backup"):
            await back_up(db, path, since=since)


async def test_a_stopping_follower_stores_the_last_setup(db, tmp_path, monkeypatch):
    async def setup_of(*_args, **_options):
        return setups[-1]

    setups, stop, archive = [Setup(False)], asyncio.Event(), Archive(tmp_path)
    monkeypatch.setattr(follow, "setup_of", setup_of)
    running = asyncio.create_task(follow.follow(db, archive, stop, FollowerMetrics(), lambda _line: None))
    while not any(tmp_path.glob("span-*/cluster.json")):
        assert not (await asyncio.wait((running,), timeout=0.005))[0]
    setups.append(Setup(True))
    stop.set()
    await running
    assert read_setup(archive.last_span().path, "") == (Setup(True), "")


async def test_a_second_follower_and_a_directory_with_other_files_are_refused(
    db: AsyncMemoryClient, tmp_path: Path
) -> None:
    async with following(db, tmp_path / "live"):
        for path, reason in ((tmp_path / "live", "in use"), (tmp_path, "not empty")):
            with pytest.raises(BackupRefusedError, match=reason):
                await history(db, path)
    assert os.listdir(tmp_path) == ["live"]


async def test_a_new_history_leaves_a_named_gap_and_keeps_earlier_moments(tmp_path: Path) -> None:
    clock = ManualClock(time.time() - 1000)
    async with AsyncMemoryClient(clock=clock) as lost:
        moments = await history(lost, tmp_path, 2)
    async with AsyncMemoryClient() as db:
        async with following(db, tmp_path, wait=False) as follower:
            await follower.until(lambda: follower.metrics.gaps)
            moments.append((await follower.caught_up(), {}))
        assert any(line.startswith("gap: ") and "history" in line for line in follower.lines)
        assert_sound(tmp_path, moments)
        with pytest.raises(BackupRefusedError, match=r"in a gap \(the history"):
            await restored(tmp_path, ts_of(wall_ms() - 500_000))
        with pytest.raises(BackupRefusedError, match="choose a moment with --at"):
            await restore(db, Directory(tmp_path))
    with pytest.raises(BackupRefusedError, match=r"several histories.*--at"):
        await restored(tmp_path)
    assert await restored(tmp_path, moments[-1][0]) == {}

    prune(Archive(tmp_path), ts_of(wall_ms() - 500_000), wall_ms())
    assert len(Archive(tmp_path).spans()) == 1
    assert_sound(tmp_path, moments[-1:])


async def test_a_cluster_that_starts_from_older_disks_leaves_a_gap(tmp_path: Path) -> None:
    clock = ManualClock()
    async with AsyncMemoryClient(clock=clock) as db, AsyncMemoryClient(clock=clock) as older:
        await older.put(b"a", b"1")
        async with following(db, tmp_path):
            await db.put_many({b"a": b"1", b"b": b"2"})
        clock.advance(10)
        async with following(older, tmp_path, wait=False) as follower:
            await follower.until(lambda: follower.metrics.gaps)
            assert state_at(tmp_path, await follower.caught_up()) == {b"a": b"1"}
        with pytest.raises(BackupRefusedError, match="choose a moment with --at"):
            await restore(older, Directory(tmp_path), replace=True)
    with pytest.raises(BackupRefusedError, match="several histories"):
        await restored(tmp_path)


async def test_pruning_keeps_the_ordinary_backup_on_which_an_increment_builds(db, tmp_path):
    await db.put(b"a", b"1")
    await back_up(db, tmp_path / "live")
    await db.put(b"b", b"2")
    await back_up(db, tmp_path / "increment", since=tmp_path / "live")
    moments = await history(db, tmp_path / "live", 3)

    prune(Archive(tmp_path / "live"), moments[-1][0], wall_ms())

    assert await restored(tmp_path / "increment") == {b"a": b"1", b"b": b"2"}
    assert_sound(tmp_path / "live", moments[-1:])
    [base] = (tmp_path / "live").glob("span-*/base-*")
    assert await restored(base) == moments[-1][1]
    with pytest.raises(BackupRefusedError, match="which pruning changes"):
        await back_up(db, tmp_path / "other", since=base)


@pytest.mark.parametrize(("given", "files"), [(None, 0o600), (0o755, 0o600), (0o2750, 0o640), (0o750, 0o640)])
async def test_only_the_owner_and_an_invited_group_can_read_a_backup(db, tmp_path, given, files):
    path = tmp_path / "live"
    if given:
        path.mkdir()
        path.chmod(given)
    await back_up(db, path)
    moments = await history(db, path, 3)
    prune(Archive(path), moments[1][0], wall_ms())

    assert path.stat().st_mode & 0o7777 == (given or 0o700)
    modes = {(entry.is_dir(), entry.stat().st_mode & 0o777) for entry in path.rglob("*")}
    assert modes == {(False, files), (True, files | files >> 2 & 0o110)}


async def test_timestamps_after_a_restore_exceed_those_after_a_gap(tmp_path: Path) -> None:
    clock = ManualClock(time.time() + 86_400)
    async with AsyncMemoryClient(clock=clock) as db, AsyncMemoryClient(clock=clock) as older:
        moment, _state = (await history(db, tmp_path, 1))[0]
        await db.put(b"lost", b"x")
        await history(db, tmp_path, 0)
        clock.advance(3600)
        async with following(older, tmp_path, wait=False) as follower:
            await follower.until(lambda: follower.metrics.gaps)
            token = await follower.caught_up()
    async with AsyncMemoryClient() as target:
        await restore(target, Directory(tmp_path), at=moment)
        assert await target.now() > token


async def test_the_follower_tracks_a_clock_that_is_ahead(
    db: AsyncMemoryClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lead_ms = 15_000

    async def ahead(_db: object) -> ClusterTime:
        now = Ts(await db.now())
        return ClusterTime(now, physical_ms(now) - lead_ms)

    monkeypatch.setattr(follow, "cluster_time", ahead)
    monkeypatch.setattr(follow, "LEAD_S", 0.005)
    monkeypatch.setattr(follow, "RENEW_S", 3600)
    async with following(db, tmp_path) as follower:
        lead_ms = 0
        await follower.until(lambda: follower.archive.spans()[0].state.lead_ms == 0)


# ---- damage ---------------------------------------------------------------------------------------------------------


def flip(path: Path, at: int) -> None:
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)


def edit_position(path: Path) -> None:
    state = next(path.glob("span-*/span.json"))
    state.write_text(state.read_text().replace('"position": 4', '"position": 5').replace('"lead_ms": ', '"lead_ms": 1'))


DAMAGE: dict[str, Callable[[Path], object]] = {
    "first segment missing": lambda path: segments(path)[0].unlink(),
    "middle segment missing": lambda path: segments(path)[1].unlink(),
    "last segment missing": lambda path: segments(path)[-1].unlink(),
    "middle segment without blocks": lambda path: os.truncate(segments(path)[1], 24),
    "last segment truncated": lambda path: os.truncate(segments(path)[-1], segments(path)[-1].stat().st_size - 1),
    "header": lambda path: flip(segments(path)[0], 21),
    "block": lambda path: flip(segments(path)[1], -5),
    "base": lambda path: flip(next(path.glob("span-*/base-*/part-*")), -1),
    "state": edit_position,
}


async def test_damaged_and_missing_files_are_noticed(db: AsyncMemoryClient, tmp_path: Path) -> None:
    await history(db, tmp_path / "sound", 4)
    for name, damage in DAMAGE.items():
        damage(path := shutil.copytree(tmp_path / "sound", tmp_path / name))
        with pytest.raises(BackupDamagedError):
            verify_span(Archive(path).spans()[0])
        with pytest.raises(BackupDamagedError):
            state_at(path, None)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["last segment missing", "last segment truncated"])
async def test_a_follower_reads_a_lost_end_of_the_log_again(db: AsyncMemoryClient, tmp_path: Path, name: str) -> None:
    moments = await history(db, tmp_path, 3)
    DAMAGE[name](tmp_path)
    assert_sound(tmp_path, moments + await history(db, tmp_path, 2))


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("pattern", ["span-*/log-*", "span-*/base-*/part-*"])
async def test_a_follower_counts_a_gap_and_writes_a_new_base_after_the_loss_of_a_file(
    db: AsyncMemoryClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pattern: str, is_running: bool
) -> None:
    await history(db, tmp_path, 4)
    if is_running:
        monkeypatch.setattr(follow, "BASE_CHECK_S", 0.005)
    async with following(db, tmp_path, wait=is_running) as follower:
        min(tmp_path.glob(pattern)).unlink()

        await follower.until(lambda: follower.metrics.gaps)

        assert state_at(tmp_path, await follower.caught_up()) == await state_of(db)
        assert follower.metrics.gaps == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in DAMAGE if name not in ("base", "state")])
async def test_a_damaged_log_names_the_last_moment_that_can_be_restored(
    db: AsyncMemoryClient, tmp_path: Path, name: str
) -> None:
    await history(db, tmp_path / "sound", 4)
    DAMAGE[name](path := shutil.copytree(tmp_path / "sound", tmp_path / "copy"))
    with pytest.raises(BackupDamagedError, match="the log is intact up to") as raised:
        state_at(path, None)
    intact = Ts(int(str(raised.value).split()[-1]))
    assert state_at(path, intact) == state_at(tmp_path / "sound", intact)
    with pytest.raises(BackupDamagedError):
        state_at(path, Ts(intact + 1))


async def test_the_base_stays_restorable_if_the_log_and_the_cluster_are_lost(tmp_path: Path) -> None:
    async with AsyncMemoryClient(clock=ManualClock(time.time() - 1000)) as lost:
        await history(lost, tmp_path, 2)
        await lost.put(b"last", b"x")
        await history(lost, tmp_path, 0)
        state = await state_of(lost)
    prune(Archive(tmp_path), ts_of(wall_ms()), wall_ms())
    base_ts = Archive(tmp_path).spans()[0].first
    DAMAGE["last segment truncated"](tmp_path)
    async with AsyncMemoryClient() as db, following(db, tmp_path, wait=False) as follower:
        await follower.until(lambda: follower.metrics.gaps)
    assert state_at(tmp_path, base_ts) == state


async def test_a_backup_without_a_base_is_not_sound(db: AsyncMemoryClient, tmp_path: Path) -> None:
    await history(db, tmp_path, 1)
    shutil.rmtree(next(tmp_path.glob("span-*/base-*")))
    with pytest.raises(BackupDamagedError, match="base is missing"):
        show(Archive(tmp_path), verify=True, as_json=False)


# ---- pruning --------------------------------------------------------------------------------------------------------


class Crash(BaseException):
    """The process has died."""


def crash_at(step: int, patch: pytest.MonkeyPatch) -> None:
    """Let every change of a directory fail from a step on."""
    steps: Iterator[int] = count()

    def failing(call: Callable[..., object]) -> Callable[..., object]:
        def wrapper(*arguments: Any, **options: Any) -> object:
            if next(steps) >= step:
                raise Crash
            return call(*arguments, **options)

        return wrapper

    for name in ("rename", "replace", "unlink", "rmdir"):
        patch.setattr(os, name, failing(getattr(os, name)))


@pytest.mark.slow
@pytest.mark.parametrize("continues_ordinary_backup", [False, True])
async def test_pruning_keeps_all_later_moments_after_a_crash_at_any_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, continues_ordinary_backup: bool
) -> None:
    async with AsyncMemoryClient() as db:
        if continues_ordinary_backup:
            await back_up(db, tmp_path / "whole")
        moments = await history(db, tmp_path / "whole", 4)
    monkeypatch.setattr("nokv.system.files.sync_file", lambda _handle: None)
    for step in count():
        path, is_done = shutil.copytree(tmp_path / "whole", tmp_path / str(step)), False
        with monkeypatch.context() as patch, suppress(Crash):
            crash_at(step, patch)
            prune(Archive(path), moments[2][0], wall_ms())
            is_done = True
        assert_sound(path, moments[2:])
        prune(Archive(path), moments[2][0], wall_ms())
        assert len(list(path.glob("span-*/*/*.nkb"))) == 1
        assert len(segments(path)) < len(segments(tmp_path / "whole"))
        with pytest.raises(BackupRefusedError, match="before the beginning"):
            state_at(path, moments[1][0])
        if is_done:
            break
    assert step > 5


@pytest.mark.parametrize("damaged", ["span-00002/base-*/part-*", "span-00002/log-*"])
async def test_pruning_removes_nothing_if_a_file_that_stays_is_damaged(tmp_path: Path, damaged: str) -> None:
    async with AsyncMemoryClient(clock=ManualClock(time.time() - 1000)) as lost:
        moments = await history(lost, tmp_path, 1)
    async with AsyncMemoryClient() as db, following(db, tmp_path, wait=False) as follower:
        await follower.until(lambda: follower.metrics.gaps)
        await db.put(b"new", b"x")
        await follower.caught_up()
    flip(max(tmp_path.glob(damaged)), -1)
    with pytest.raises(BackupDamagedError):
        prune(Archive(tmp_path), ts_of(wall_ms() - 500_000), wall_ms())
    assert state_at(tmp_path, moments[0][0]) == moments[0][1]


async def test_pruning_frees_a_disk_that_has_no_space_for_a_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with AsyncMemoryClient(clock=ManualClock(time.time() - 1000)) as lost:
        await history(lost, tmp_path, 1)
    async with AsyncMemoryClient() as db:
        async with following(db, tmp_path, wait=False) as follower:
            await follower.until(lambda: follower.metrics.gaps)
            await db.put(b"new", b"x")
            await follower.caught_up()
        mkdir = os.mkdir

        def needing_space(path: Path, mode: int = 0o777) -> None:
            if (tmp_path / "span-00001").exists() and not os.path.exists(path):
                raise OSError(errno.ENOSPC, "No space left on device")
            mkdir(path, mode)

        monkeypatch.setattr(os, "mkdir", needing_space)
        prune(Archive(tmp_path), ts_of(wall_ms()), wall_ms())
        assert await restored(tmp_path) == {b"new": b"x"}


@pytest.mark.slow
async def test_pruning_waits_for_readers_and_the_follower_continues(db: AsyncMemoryClient, tmp_path: Path) -> None:
    moments = await history(db, tmp_path, 3)
    async with following(db, tmp_path) as follower:
        with follower.archive.reading():
            plans: list[PrunePlan] = []
            call = asyncio.to_thread(prune, follower.archive, moments[2][0], wall_ms(), plans.append)
            pruning = asyncio.create_task(call)
            await follower.until(lambda: plans)
            await db.put(b"later", b"x")
            await follower.caught_up()
            assert_sound(tmp_path, moments)
        await pruning
        moments.append(await moment_of(db))
    assert_sound(tmp_path, moments[2:])


async def test_pruning_keeps_the_newest_moment_and_refuses_the_future(db: AsyncMemoryClient, tmp_path: Path) -> None:
    await history(db, tmp_path, 1)
    tomorrow_ms = wall_ms() + 86_400_000
    with pytest.raises(BackupRefusedError, match="future"):
        prune(Archive(tmp_path), ts_of(tomorrow_ms), wall_ms())
    prune(Archive(tmp_path), ts_of(tomorrow_ms), tomorrow_ms)
    assert await restored(tmp_path) == await state_of(db)


# ---- moments --------------------------------------------------------------------------------------------------------

NOW_MS = 1_800_000_000_000


@pytest.mark.parametrize(
    ("text", "moment_ms"),
    [
        ("2027-01-15T08:00:00Z", NOW_MS),
        ("2027-01-15T09:00:00.250+01:00", NOW_MS + 250),
        (datetime.fromtimestamp(NOW_MS // 1000).isoformat(" "), NOW_MS),
        ("20270115T030000,25-0500", NOW_MS + 250),
        ("2027-01-15_03:00-05", NOW_MS),
        ("2027-01-15 09:00:00 +0100", NOW_MS),
        ("2027-W02-5T08Z", NOW_MS),
        ("90s", NOW_MS - 90_000),
        ("1h30min", NOW_MS - 5_400_000),
        ("7d", NOW_MS - 7 * 86_400_000),
        ("999999999d", 0),
    ],
)
def test_a_time_means_the_last_timestamp_of_its_millisecond(text: str, moment_ms: int) -> None:
    assert parse_moment(text, NOW_MS) == ts_of(moment_ms + 1) - TS_STEP


@pytest.mark.parametrize("text", ["", "yesterday", "1800000000", "-5m", "1969-01-01", "9" * 20, "9999-12-31"])
def test_other_texts_are_no_moments(text: str) -> None:
    with pytest.raises(ValueError, match="give a time such as"):
        parse_moment(text, NOW_MS)


@pytest.fixture
def _berlin() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("_berlin")
@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("2027-01-15 08.30", "write 2027-01-15T08:30:00"),
        ("2027-01-15_08-10", "write 2027-01-15T08:10:00"),
        ("2027-01-15T08:30.15Z", "write 2027-01-15T08:30:15Z"),
        ("2027-01-15T08:30-45", "write 2027-01-15T08:30:45"),
        ("2027-01-15T8,30+01:00", "write 2027-01-15T08:30:00+01:00"),
        ("2027-01-15T08.5", "invalid time of day"),
        ("2027-01-15+01:00", "write 2027-01-15T00:00+01:00"),
        ("2027-01-15-05:00", "write 2027-01-15T00:00-05:00 for midnight, or 2027-01-15T05:00"),
        ("2026-10-25 02:30", "twice in the local zone, because the clocks change: write 2026-10-25T02:30:00+02:00 or"),
        ("2027-03-28 02:30", "does not occur"),
        ("1M", "minutes or months"),
        ("7", "has no unit"),
    ],
)
def test_an_ambiguous_moment_is_refused_with_its_likely_spelling(text: str, advice: str) -> None:
    with pytest.raises(ValueError, match=re.escape(advice)):
        parse_moment(text, NOW_MS)


def test_the_times_that_are_shown_for_a_span_lie_inside_it() -> None:
    first, last = ts_of(NOW_MS, 32), ts_of(NOW_MS + 5, 32)
    assert parse_moment(str(first), 0) == first <= parse_moment(time_of(first), 0)
    assert physical_ms(parse_moment(last_time_up_to(last), 0)) == NOW_MS + 4
