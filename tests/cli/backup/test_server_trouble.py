"""Backup commands outlast the ordinary trouble of an S3 server, and name the trouble that does not end."""

import asyncio
import os
import threading
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from random import Random

import pytest
from msgspec import structs

from nokv.backup.continuous import appenders, archive, follow
from nokv.backup.continuous.archive import Archive
from nokv.backup.continuous.log import Log, LogEnd, empty_segment
from nokv.backup.continuous.metrics import FollowerMetrics
from nokv.backup.continuous.prune import prune
from nokv.backup.continuous.status import status_of, verify_archive
from nokv.backup.dump import back_up
from nokv.backup.errors import (
    BackupDamagedError,
    BackupRefusedError,
    CredentialsExpiredError,
    StorageConfigError,
    StorageUnavailableError,
    WriteConflictError,
)
from nokv.backup.locations import s3
from nokv.backup.locations.address import S3Url, open_location
from nokv.backup.locations.cipher import Cipher
from nokv.backup.locations.location import ABSENT, Location
from nokv.cli.cluster.continuous_backup import run_pruner
from nokv.client import tail
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import KeyChange
from nokv.system.clocks import wall_ms
from nokv.testing import AsyncMemoryClient
from tests.cli.backup.following import Following, following, history, moment_of, restored, state_of
from tests.cli.backup.http_bucket import HttpBucket, RandomFaults, Reply, Request, http_bucket, refusal

URL = S3Url("backups", "shop")
COMMITS = [KeyChange(b"k", Ts(ts), Random(ts).randbytes(100)) for ts in range(2, 42)]


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[HttpBucket]:
    for module, names in ((tail, ("PERIOD_S", "IDLE_S")), (follow, ("SYNC_S", "UPLOAD_S", "RETRY_S", "STOP_S"))):
        for name in names:
            monkeypatch.setattr(module, name, 0.02)
    monkeypatch.setattr(archive, "WATCH_S", 0)
    monkeypatch.setattr(s3, "PAUSE_S_MIN", 0.0001)
    with http_bucket() as bucket:
        yield bucket


@pytest.fixture
def place(bucket: HttpBucket) -> Location:
    return open_location(URL)


@pytest.fixture
async def db() -> AsyncIterator[AsyncMemoryClient]:
    async with AsyncMemoryClient(splits=[b"k15"]) as store:
        await store.put_many({b"a": Random(0).randbytes(1500), b"z": b"2"})
        yield store


async def stored(follower: Following) -> None:
    """Wait for the present moment, without requests to the server."""
    now = time.monotonic()
    await follower.until(lambda: follower.metrics.has_base and follower.metrics.complete_at > now)


def append(place: Location, commits: list[KeyChange], end: LogEnd | None = None) -> LogEnd:
    appender, end = appenders.ReplacingAppender(Log(place)), end or empty_segment(1, 0)
    for change in commits:
        end = appender.append(end, change.commit_ts - 1, [change])
    return end


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 24))])
async def test_no_command_fails_or_loses_data_with_random_faults(
    db: AsyncMemoryClient, bucket: HttpBucket, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(s3, "UPLOAD_BYTES", 1200)
    monkeypatch.setattr(appenders, "SEALED_BLOCKS", 2)
    random, moments, place = Random(seed), [], open_location(URL, None if seed & 1 else Cipher(bytes(32)))
    bucket.serve, bucket.has_unique_etags = (faults := RandomFaults(bucket, seed)), bool(seed & 2)
    live = place / ("full" if seed & 4 else "live")

    await back_up(db, place / "full")
    await db.delete(b"z")
    await back_up(db, place / "more", since=place / "full")
    assert await restored(place / "more") == await state_of(db)
    for is_restarted in (False, True):
        async with following(db, live, wait=False) as follower, asyncio.TaskGroup() as beside:
            await stored(follower)
            if is_restarted:
                beside.create_task(asyncio.to_thread(prune, Archive(live), moments[3][0], wall_ms()))
            for _ in range(5):
                await db.put_many({b"k%02d" % random.randrange(30): random.randbytes(60) for _ in range(4)})
                await db.delete(b"k%02d" % random.randrange(30))
                moments.append(await moment_of(db))
                await stored(follower)
        faults.deliver("span.json")  # later, the next follower would take such a write for a rival, and end

    verify_archive(Archive(live))
    assert [span.first for span in Archive(live).spans()] == [moments[3][0]]
    for ts, state in (random.choice(moments[3:-1]), moments[-1]):
        assert await restored(live, ts) == state
    assert all(faults.counts[kind] for kind in faults.KINDS)


@pytest.mark.slow
@pytest.mark.parametrize("is_chunked", [False, True])
async def test_a_backup_succeeds_if_the_first_reply_to_each_conditional_write_is_lost(
    db: AsyncMemoryClient, bucket: HttpBucket, place: Location, is_chunked: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def serve(request: Request) -> Reply | None:
        reply = bucket.apply(request)
        return None if reply.status == 200 and any(name.startswith("If-") for name in request.headers) else reply

    monkeypatch.setattr(s3, "UPLOAD_BYTES", 1000 if is_chunked else s3.UPLOAD_BYTES)
    bucket.serve, bucket.has_unique_etags = serve, True
    await back_up(db, place)
    assert await restored(place) == await state_of(db)


@pytest.mark.slow
@pytest.mark.parametrize("cut_at", [0, 20])
def test_cut_errors_listings_and_downloads_are_requested_again(
    bucket: HttpBucket, place: Location, cut_at: int
) -> None:
    (place / "file").write(content := bytes(range(50)), ABSENT)
    bucket.serve = lambda request: bucket.apply(request)._replace(cut_at=cut_at if len(bucket.seen) % 5 else None)
    assert place.read() == (None, ABSENT)
    assert place.entries().files == {"file": 50}
    assert (place / "file").read()[0] == content


@pytest.mark.slow
@pytest.mark.parametrize(("variables", "requests"), [({}, 1), ({"AWS_MAX_ATTEMPTS": "7"}, 7)])
def test_repetitions_end_with_the_error_of_the_server(
    bucket: HttpBucket, variables: dict[str, str], requests: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    os.environ.update(variables)
    monkeypatch.setattr(s3, "REPEAT_S", 0)
    bucket.serve = lambda _request: refusal(503, "SlowDown")
    with pytest.raises(StorageUnavailableError, match=r"GetObject with SlowDown \(words of the server\)"):
        open_location(URL).read()
    assert len(bucket.seen) == requests


async def test_a_follower_reports_a_failing_request_and_can_be_stopped_meanwhile(
    db: AsyncMemoryClient, bucket: HttpBucket, place: Location, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(s3, "REPEAT_S", 3600)
    bucket.serve, stop, metrics = lambda _request: refusal(503, "SlowDown"), asyncio.Event(), FollowerMetrics()
    await follow.follow(db, Archive(place), stop, metrics, lambda line: "SlowDown" in line and stop.set())
    assert metrics.failures == 1


@pytest.mark.slow
@pytest.mark.parametrize("refused", [refusal(400, "ExpiredToken"), refusal(403, "InvalidAccessKeyId")])
def test_renewed_credentials_are_read_from_their_file(bucket: HttpBucket, tmp_path: Path, refused: Reply) -> None:
    os.environ.update(AWS_ACCESS_KEY_ID="", AWS_SHARED_CREDENTIALS_FILE=str(file := tmp_path / "credentials"))
    file.write_text("[default]\naws_access_key_id=old\naws_secret_access_key=test\n")
    (place := open_location(URL)).write(b"x", ABSENT)
    file.write_text(file.read_text().replace("old", "new"))
    bucket.serve = lambda request: refused if "=old/" in request.headers["Authorization"] else bucket.apply(request)
    assert place.read()[0] == b"x"


@pytest.mark.slow
async def test_a_follower_ends_if_nobody_renews_its_credentials(
    db: AsyncMemoryClient, bucket: HttpBucket, place: Location, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(s3, "REPEAT_S", 0)
    async with following(db, place, wait=False) as follower:
        await stored(follower)
        bucket.serve = lambda _request: refusal(400, "ExpiredToken")
        with pytest.raises(ExceptionGroup) as ended:
            await follower.task
    assert ended.group_contains(CredentialsExpiredError)


def test_conditions_work_on_a_server_that_wants_etags_without_quotes(bucket: HttpBucket, place: Location) -> None:
    refused = refusal(412, "PreconditionFailed")
    bucket.serve = lambda request: refused if '"' in request.headers.get("If-Match", "") else bucket.apply(request)
    first = (file := place / "file").write(b"1", ABSENT)
    with pytest.raises(StorageUnavailableError, match="condition holds"):
        file.update(lambda _present: b"2")
    place.make()
    file.write(b"2", first)
    with pytest.raises(WriteConflictError):
        file.write(b"3", first)


@pytest.mark.slow
@pytest.mark.parametrize(("header", "status"), [("If-None-Match", 501), ("If-Match", 400), ("If-Match", 412)])
def test_a_server_without_conditional_writes_is_named(
    bucket: HttpBucket, place: Location, header: str, status: int
) -> None:
    bucket.serve = lambda request: refusal(status, "No") if header in request.headers else bucket.apply(request)
    with pytest.raises(StorageConfigError, match="does not support conditional writes"):
        place.make()


@pytest.mark.slow
def test_small_commits_are_uploaded_few_times_and_fetched_in_parallel(bucket: HttpBucket, place: Location) -> None:
    def serve(request: Request) -> Reply:
        if request.key:
            together.wait()
        return bucket.apply(request)

    end, together = append(place, COMMITS), threading.Barrier(place.jobs, timeout=30)
    assert sum(len(request.body) for request in bucket.seen) < 6 * sum(Log(place).segments().values())
    bucket.serve = serve
    assert (list(Log(place).changes(1, LATEST, end)), together.parties) == (COMMITS, 4)


@pytest.mark.slow
def test_the_log_is_intact_whichever_of_two_followers_with_different_limits_continues(
    place: Location, monkeypatch: pytest.MonkeyPatch
) -> None:
    common = append(place, COMMITS[:10])
    newer = append(place, COMMITS[10:12], common)
    monkeypatch.setattr(appenders, "SEALED_BLOCKS", 15)
    older = append(place, COMMITS[10:20], common)
    assert list(Log(place).changes(1, LATEST, newer)) == COMMITS[:12]
    assert list(Log(place).changes(1, LATEST, older)) == COMMITS[:20]


@pytest.mark.slow
async def test_a_pruned_archive_needs_no_object_from_before_its_first_moment(
    db: AsyncMemoryClient, bucket: HttpBucket, place: Location
) -> None:
    await history(db, place, 1)
    bucket.day = 1
    async with following(db, place):
        ts, state = await moment_of(db)
    prune(Archive(place), ts, wall_ms())
    assert [key for key, found in bucket.objects.items() if found.day == 0] == []
    assert await restored(place, ts) == state


@pytest.mark.slow
@pytest.mark.parametrize("cipher", [None, Cipher(bytes(32))], ids=["plain", "encrypted"])
async def test_pruning_saves_the_last_moment_of_a_stalled_follower_from_a_lifecycle_rule(
    db: AsyncMemoryClient, bucket: HttpBucket, cipher: Cipher | None
) -> None:
    place = open_location(URL, cipher)
    await history(db, place, 1)
    [stalled] = Archive(place).spans()
    for bucket.day in (1, 2, 3):
        prune(Archive(place), Ts(await db.now()), wall_ms())
        bucket.objects = {key: found for key, found in bucket.objects.items() if found.day == bucket.day}
        assert await restored(place) == await state_of(db)
    stalled.write(advanced := structs.replace(stalled.state, position=await db.now()))
    assert Archive(place).last_span().state == advanced


@pytest.mark.slow
async def test_an_archive_that_has_lost_its_index_is_continued_restored_and_repaired(
    db: AsyncMemoryClient, bucket: HttpBucket, place: Location
) -> None:
    await history(db, place, 0)
    del bucket.objects["shop/backup.json"]
    [(ts, state)] = await history(db, place, 1)
    assert await restored(place, ts) == state
    prune(Archive(place), ts, wall_ms())
    assert Archive(place).directory.read_index().cluster_id == await db.cluster.id()


@pytest.mark.slow
async def test_an_expired_state_before_a_gap_is_reported_and_spares_later_moments(
    db: AsyncMemoryClient, bucket: HttpBucket, place: Location
) -> None:
    await history(db, place, 0)
    async with AsyncMemoryClient() as founded:
        async with following(founded, place, wait=False) as follower:
            await follower.until(lambda: follower.metrics.gaps and follower.metrics.has_base)
        del bucket.objects["shop/span-00001/span.json"]
        with pytest.raises(BackupRefusedError, match="several histories"):
            await restored(place)
        [(ts, state)] = await history(founded, place, 1)
    prune(Archive(place), ts, wall_ms())
    assert await restored(place, ts) == state
    assert "span-00001/span.json is missing" in status_of(Archive(place)).problems[0]
    with pytest.raises(BackupDamagedError, match="span-00001"):
        verify_archive(Archive(place))


@pytest.mark.slow
async def test_a_follower_whose_whole_log_has_expired_continues_after_a_gap(
    db: AsyncMemoryClient, bucket: HttpBucket, place: Location
) -> None:
    await history(db, place, 1)
    bucket.objects = {key: found for key, found in bucket.objects.items() if "/log-" not in key}
    async with following(db, place) as follower:
        assert follower.metrics.gaps == 1
    assert await restored(place) == await state_of(db)


async def test_a_follower_warns_if_it_stops_without_the_last_changes(
    db: AsyncMemoryClient, bucket: HttpBucket, place: Location
) -> None:
    bucket.serve, stop, lines = lambda _request: refusal(503, "SlowDown"), asyncio.Event(), list[str]()
    stop.set()
    await follow.follow(db, Archive(place), stop, FollowerMetrics(), lines.append)
    assert any("stopping before the last changes" in line for line in lines)


@pytest.mark.slow
def test_an_archived_object_is_not_blamed_on_the_credentials(bucket: HttpBucket, place: Location) -> None:
    bucket.serve = lambda _request: refusal(403, "InvalidObjectState")
    with pytest.raises(StorageConfigError, match="archive storage class"):
        place.read()


def test_a_conflict_at_the_completion_of_an_upload_begins_a_new_upload(
    bucket: HttpBucket, place: Location, monkeypatch: pytest.MonkeyPatch
) -> None:
    def serve(request: Request) -> Reply:
        if request.method == "POST" and "uploadId" in request.query:
            completed.append(request.query["uploadId"])
            if completed[-1] == completed[0]:
                return refusal(409, "ConditionalRequestConflict")
        return bucket.apply(request)

    monkeypatch.setattr(s3, "UPLOAD_BYTES", 1000)
    bucket.serve, completed = serve, list[str]()

    (place / "large").upload(content := Random(0).randbytes(2500))

    assert (place / "large").content()[:] == content and len(completed) == 2


@pytest.mark.slow
async def test_an_age_in_a_bucket_counts_back_from_now_although_the_follower_has_stopped(
    db: AsyncMemoryClient, place: Location, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A lifecycle rule would otherwise remove the segments that the pruning keeps."""
    await history(db, place, 2)
    in_a_month_ms = wall_ms() + 31 * 86_400_000
    monkeypatch.setattr("nokv.system.clocks.wall_ms", lambda: in_a_month_ms)

    run_pruner(Archive(place), "7d", months=0, dry_run=False, yes=True, as_json=True)

    [span] = Archive(place).spans()
    assert span.first == span.state.position
