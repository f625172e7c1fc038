"""Backups in an object store lose nothing, although it has no locks and requests fail, repeat and arrive late."""

import asyncio
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest

from nokv.backup.continuous import appenders, archive, follow
from nokv.backup.continuous.appenders import ReplacingAppender
from nokv.backup.continuous.archive import Archive
from nokv.backup.continuous.log import Log, empty_segment
from nokv.backup.continuous.prune import prune
from nokv.backup.continuous.status import status_of, verify_archive
from nokv.backup.dump import back_up
from nokv.backup.errors import BackupRefusedError, StorageConfigError, StorageUnavailableError, WriteConflictError
from nokv.backup.files import Directory, state_in
from nokv.backup.index import ALL_KEYS
from nokv.backup.locations import s3
from nokv.backup.locations.cipher import Cipher
from nokv.backup.locations.local import LocalLocation
from nokv.backup.locations.location import ABSENT, Location
from nokv.backup.source import open_source
from nokv.client import tail
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import KeyChange
from nokv.system.clocks import wall_ms
from nokv.testing import AsyncMemoryClient, ManualClock
from ops.cluster_tests.program import Skipped
from ops.cluster_tests.s3_server import BUCKET, s3_server
from tests.cli.backup.buckets import BadNetwork, Intercepted, MemoryBucket, deliver, lose
from tests.cli.backup.following import assert_sound, following, history, moment_of, restored, state_at, state_of

CIPHER = Cipher(bytes(32))
REAL = pytest.param("server", marks=[pytest.mark.soak, pytest.mark.processes])


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, names in ((tail, ("PERIOD_S", "IDLE_S")), (follow, ("SYNC_S", "UPLOAD_S", "RETRY_S"))):
        for name in names:
            monkeypatch.setattr(module, name, 0.005)
    monkeypatch.setattr(archive, "WATCH_S", 0)
    monkeypatch.setattr(archive, "WATCH_PAUSE_S", 0.005)
    monkeypatch.setattr(appenders, "SEALED_BYTES", 300)
    monkeypatch.setattr(appenders, "SEGMENT_BYTES_MIN", 300)
    monkeypatch.setattr(s3, "PAGE_KEYS", 2)


@pytest.fixture(scope="module")
def server() -> Iterator[Any]:
    try:
        with s3_server():
            yield s3.connect()
    except Skipped as reason:
        pytest.skip(str(reason))


@pytest.fixture(params=["memory", REAL])
def client(request: pytest.FixtureRequest) -> Intercepted:
    return Intercepted(MemoryBucket() if request.param == "memory" else request.getfixturevalue("server"))


@pytest.fixture
def place(client: Intercepted) -> Location:
    return s3.S3Location(s3.Server(lambda: client, attempts=1), BUCKET, f"tests/a b+é/{os.urandom(8).hex()}", CIPHER)


@pytest.fixture
async def db() -> AsyncIterator[AsyncMemoryClient]:
    async with AsyncMemoryClient(splits=[b"k15"]) as store:
        await store.put_many({b"a": b"1", b"z": b"2"})
        yield store


def copy(source: Location, target: Location) -> Location:
    for file, _size in source.walk():
        name = file.relative_to(source)
        if target.local:
            (target / os.path.dirname(name)).make()
        (target / name).write(b"" if name.endswith(".lock") else file.read()[0], ABSENT)
    return target


@pytest.mark.parametrize("seed", range(3))
async def test_a_backup_and_its_increment_are_complete_after_failed_uploads(
    db: AsyncMemoryClient, client: Intercepted, place: Location, seed: int
) -> None:
    client.send = BadNetwork(seed)
    for name, since in (("full", None), ("more", place / "full")):
        await db.put(b"z", name.encode())
        while not ((index := Directory(place / name).read_index()) and index.complete):
            with suppress(StorageUnavailableError):
                await back_up(db, place / name, since=since)
        assert await restored(place / name) == await state_of(db)


@pytest.mark.parametrize("seed", range(5))
def test_rival_appenders_on_a_bad_network_log_each_commit_once(client: Intercepted, place: Location, seed: int) -> None:
    random, log = Random(seed), Log(place)
    commits = [KeyChange(key, Ts(ts), random.randbytes(20)) for ts in range(2, 30) for key in (b"a", b"b")]
    rivals = {ReplacingAppender(log): (empty_segment(1, seed), 1) for _ in range(3)}
    client.send = BadNetwork(seed)
    while behind := [rival for rival, (_end, position) in rivals.items() if position < 29]:
        end, position = rivals[rival := random.choice(behind)]
        until = position + random.randint(1, 5)
        with suppress(StorageUnavailableError):
            end = rival.append(end, position, [change for change in commits if position < change.commit_ts <= until])
            rivals[rival] = end, until
            assert list(log.changes(1, until, end)) == [change for change in commits if change.commit_ts <= until]
    assert [list(log.changes(1, LATEST, end)) for end, _position in rivals.values()] == [commits] * 3


@pytest.mark.slow
async def test_a_follower_on_a_bad_network_and_a_pruner_beside_it_lose_nothing(
    db: AsyncMemoryClient, client: Intercepted, place: Location
) -> None:
    moments = []
    async with following(db, place) as follower:
        client.send = BadNetwork(1)
        for step in range(8):
            await db.put(b"k%d" % step, os.urandom(200))
            moments.append(await moment_of(db))
            await follower.caught_up()
        while Archive(place).spans()[0].first != moments[3][0]:
            await db.add(b"prunings", 1)
            with suppress(StorageUnavailableError):
                await asyncio.to_thread(prune, Archive(place), moments[3][0], wall_ms())
        moments.append(await moment_of(db))
    assert_sound(place, moments[3:])


async def test_a_second_follower_is_refused_and_one_that_is_not_noticed_loses_nothing(
    db: AsyncMemoryClient, place: Location, monkeypatch: pytest.MonkeyPatch
) -> None:
    moments = []
    async with following(db, place, wait=False) as first:
        await first.caught_up()
        with monkeypatch.context() as patch, pytest.raises(BackupRefusedError, match="in use"):
            patch.setattr(archive, "WATCH_S", 60)
            await history(db, place)
        async with following(db, place, wait=False) as second:
            while not (await asyncio.wait((first.task, second.task), timeout=0.005))[0]:
                await db.put(b"k", os.urandom(100))
                moments.append(await moment_of(db))
            loser, winner = (first, second) if first.task.done() else (second, first)
            assert "another `backup --follow` has changed" in repr(loser.task.exception())
            moments.append(await moment_of(db))
            await winner.caught_up()
    assert_sound(place, moments[-5:])


async def test_a_follower_continues_after_commits_that_span_json_lacks(db: AsyncMemoryClient, place: Location) -> None:
    moments = await history(db, place, 1)
    state = Archive(place).spans()[0].state
    moments += await history(db, place, 2)
    Archive(place).spans()[0].write(state)
    assert_sound(place, moments + await history(db, place, 1))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("client", "stride"), [("memory", 1), pytest.param("server", 13, marks=REAL.marks)], indirect=["client"]
)
async def test_pruning_keeps_all_later_moments_after_a_failure_at_any_step(
    db: AsyncMemoryClient, client: Intercepted, place: Location, stride: int
) -> None:
    async with AsyncMemoryClient(clock=ManualClock(wall_ms() / 1000 - 1000)) as lost:
        await back_up(lost, place / "whole")
        await history(lost, place / "whole", 1)
    async with following(db, place / "whole", wait=False) as follower:
        await follower.until(lambda: follower.metrics.gaps)
    moments = await history(db, place / "whole", 3)
    for step in count(step=stride):
        pruned, is_done = Archive(copy(place / "whole", place / str(step))), False
        network = iter([deliver] * step)
        client.send = lambda request, network=network: next(network, lose)(request)
        with suppress(StorageUnavailableError):
            prune(pruned, moments[1][0], wall_ms())
            is_done = True
        client.send = deliver
        verify_archive(pruned)
        prune(pruned, moments[1][0], wall_ms())
        assert_sound(pruned.path, moments[1:])
        assert sum(file.name.endswith(".nkb") for file, _size in (pruned.path / "span-00002").walk()) == 2
        assert pruned.path.entries().directories == ["span-00002"]
        if is_done:
            break
    assert step > 10


async def test_a_pruner_that_overtakes_another_and_a_restore_loses_nothing(
    db: AsyncMemoryClient, client: Intercepted, place: Location
) -> None:
    def overtake(request: Any) -> Any:
        if request.keywords["Key"].endswith("backup.json"):
            client.send = deliver
            prune(Archive(place), moments[2][0], wall_ms())
        return request()

    moments = await history(db, place, 4)
    with ExitStack() as files:
        source = open_source(files, Directory(place), moments[0][0], ALL_KEYS)
        client.send = overtake
        with pytest.raises(BackupRefusedError, match="another `backup --prune` runs"):
            prune(Archive(place), moments[0][0], wall_ms())
        assert {key: value for key, value, _expire_ms in state_in(source.chain, b"", b"")} == moments[0][1]
    assert_sound(place, moments[2:])
    with pytest.raises(BackupRefusedError, match="before the beginning"):
        state_at(place, moments[0][0])


@pytest.mark.slow
async def test_a_backup_continues_after_it_is_copied_between_a_directory_and_a_bucket(
    db: AsyncMemoryClient, place: Location, tmp_path: Path
) -> None:
    moments = await history(db, source := LocalLocation(tmp_path / "first"), 1)
    for target in (place, LocalLocation(tmp_path / "encrypted", CIPHER), LocalLocation(tmp_path / "plain")):
        moments = moments[-1:] + await history(db, source := copy(source, target), 2)
        prune(Archive(target), moments[0][0], wall_ms())
        verify_archive(Archive(target))
        assert_sound(target, moments)


async def test_the_status_names_a_dead_follower_and_each_missing_file(
    db: AsyncMemoryClient, place: Location, tmp_path: Path
) -> None:
    for path in (place, LocalLocation(tmp_path)):
        await history(db, path, 3)
        assert [problem[:11] for problem in status_of(Archive(path)).problems] == ["no follower"]
        files = [file for file, _size in (path / "span-00001").walk() if file.name.startswith(("log", "part", "back"))]
        for file in files:
            content, _version = file.read()
            file.remove()
            assert "missing" in status_of(Archive(path)).problems[0], str(file)
            file.write(content, ABSENT)
        assert len(files) >= 6


def test_a_listing_has_all_pages_and_no_emptied_directory(place: Location) -> None:
    bases, logs = [f"base-{number}" for number in range(8)], [f"log-{number}" for number in range(5)]
    for name in ("a", "base", *(f"{base}/part" for base in bases), *logs, "z"):
        (place / "span" / name).write(b"x", ABSENT)
    for name in bases[:5]:
        (place / "span" / name).remove_tree()
    assert place.entries() == ({}, ["span"])
    assert (place / "span").entries("base-") == ({}, bases[5:])
    assert list((place / "span").entries("log-", "log-0").files) == logs[1:]
    assert list((place / "span").entries("z").files) == ["z"]


def test_a_server_that_ignores_conditions_is_refused(client: Intercepted, place: Location) -> None:
    client.send = lambda request: request.func(**{name: request.keywords[name] for name in ("Bucket", "Key", "Body")})
    with pytest.raises(StorageConfigError, match="ignores conditional writes"):
        place.make()


@pytest.mark.parametrize("client", [REAL], indirect=True)
def test_a_large_file_is_uploaded_in_chunks_and_only_once(place: Location) -> None:
    place.upload(content := os.urandom(s3.UPLOAD_BYTES + 1))
    with pytest.raises(WriteConflictError):
        place.upload(content[::-1])
    assert place.content()[:] == content


@pytest.mark.parametrize("client", [REAL], indirect=True)
def test_a_missing_bucket_and_wrong_credentials_are_named(client: Intercepted, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(StorageConfigError, match="has no bucket missing"):
        Directory(s3.S3Location(s3.Server(lambda: client, attempts=1), "missing", "daily")).read_index()
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(StorageConfigError, match="check the credentials"):
        Directory(s3.S3Location(s3.Server(), BUCKET, "daily")).read_index()
