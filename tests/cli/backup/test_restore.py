"""A restore keeps the remaining life of values and the order of timestamps, whatever the clocks did, and accounts for
keys that the backup lacks."""

from pathlib import Path
from random import Random

import pytest
from msgspec import structs

from nokv import HistoryChangedError, QuotaExceededError
from nokv.backup.dump import back_up
from nokv.backup.errors import BackupDamagedError, BackupRefusedError
from nokv.backup.files import Directory
from nokv.backup.restore import BATCH_KEYS, restore
from nokv.backup.restore_space import check_disks
from nokv.cli.cluster.backup import explained_failures
from nokv.cli.common.entry import CommandError
from nokv.proto.access import AccessPolicy, AccessReply, Role, RoleUsage, User
from nokv.proto.frame import split
from nokv.proto.ids import TS_STEP, ts_of
from nokv.proto.kv import COMMIT_KINDS, STAMPED_KINDS
from nokv.proto.stats import WorkerStats
from nokv.testing import AsyncMemoryClient, MemoryClient, MemoryStore

NOW_S = 1_800_000_000.0
YEAR_S = 365 * 86_400


class Clock:
    """A wall clock that can also be set back."""

    def __init__(self, now_s: float = NOW_S) -> None:
        self.now_s = now_s

    def __call__(self) -> float:
        return self.now_s


async def cluster(*, at_s: float = NOW_S, lead_s: int = 0) -> AsyncMemoryClient:
    """A cluster whose clock shows `at_s`, and was `lead_s` ahead for a moment."""
    clock = Clock(at_s + lead_s)
    db = AsyncMemoryClient(clock=clock)
    await db.now()
    clock.now_s = at_s
    return db


async def sessions(path: Path, *, at_s: float = NOW_S, lead_s: int = 0) -> int:
    """Back up values that live for 50 s, 600 s and for ever. Returns the timestamp of the backup."""
    async with await cluster(at_s=at_s, lead_s=lead_s) as db:
        await db.put(b"short", b"x", ttl=50)
        await db.put(b"session", b"x", ttl=600)
        await db.put(b"user", b"x")
        return (await back_up(db, path)).ts


@pytest.mark.parametrize("reset_clock", [False, True])
@pytest.mark.parametrize("target_lead_s", [0, 3600, 2 * YEAR_S])
@pytest.mark.parametrize("source_lead_s", [0, 20, YEAR_S])
async def test_values_keep_their_remaining_life_whichever_oracle_is_ahead(
    tmp_path: Path, source_lead_s: int, target_lead_s: int, reset_clock: bool
) -> None:
    backup_ts = await sessions(tmp_path, lead_s=source_lead_s)
    async with await cluster(at_s=NOW_S + 100, lead_s=target_lead_s) as db:
        before = await db.now()
        done = await restore(db, Directory(tmp_path), reset_clock=reset_clock)
        assert (done.keys, done.expired) == (2, 1)
        assert await db.ttl(b"session") == pytest.approx(500, abs=0.01)
        assert await db.ttl(b"user") is None
        assert (await db.now() > backup_ts) == (before > backup_ts or not reset_clock)


async def test_a_backup_from_clocks_that_were_still_ahead_gives_no_longer_life(tmp_path: Path) -> None:
    backup_ts = await sessions(tmp_path, at_s=NOW_S + YEAR_S)
    async with await cluster() as db:
        await restore(db, Directory(tmp_path))
        assert await db.ttl(b"session") == pytest.approx(600, abs=0.01)
        assert await db.now() > backup_ts


async def test_a_repeated_restore_does_not_move_the_oracle_again(tmp_path: Path) -> None:
    await sessions(tmp_path, lead_s=YEAR_S)
    async with await cluster() as db:
        assert (await restore(db, Directory(tmp_path))).jump_ms == pytest.approx(YEAR_S * 1000, abs=10)
        assert (await restore(db, Directory(tmp_path), overwrite=True)).jump_ms == 0
        assert await db.ttl(b"session") == pytest.approx(600, abs=0.01)


async def test_a_watch_position_of_the_lost_cluster_is_refused_after_the_oracle_has_passed_it(tmp_path: Path) -> None:
    position = await sessions(tmp_path, lead_s=YEAR_S) + ts_of(5_000)
    async with await cluster(at_s=NOW_S + 100) as db:
        await restore(db, Directory(tmp_path))
        assert await db.now() > position
        with pytest.raises(HistoryChangedError):
            async with db.watch(prefix=b"user", since=position):
                pass


async def test_a_jump_that_would_expire_values_of_the_cluster_is_refused(tmp_path: Path) -> None:
    await sessions(tmp_path, lead_s=YEAR_S)
    async with await cluster() as db:
        await db.put(b"mine", b"x", ttl=60)
        with pytest.raises(BackupRefusedError, match=r"b'mine'.*--replace"):
            await restore(db, Directory(tmp_path), overwrite=True)
        assert [pair.key async for pair in db.scan()] == [b"mine"]


async def test_a_backup_without_a_valid_time_is_damaged(tmp_path: Path) -> None:
    await sessions(tmp_path)
    folder = Directory(tmp_path)
    folder.write_index(structs.replace(folder.need_index(), made="Monday"))
    async with await cluster() as db:
        with pytest.raises(BackupDamagedError, match="Monday"):
            await restore(db, folder)


@pytest.mark.slow
@pytest.mark.parametrize("replace", [False, True])
@pytest.mark.parametrize("seed", range(3))
async def test_keys_that_the_backup_lacks_are_counted_or_deleted(tmp_path: Path, seed: int, replace: bool) -> None:
    rng, keys = Random(seed), [b"%04d" % number for number in range(900)]
    saved = dict.fromkeys(rng.sample(keys, (0, 30, 600)[seed % 3]), b"saved")
    present = dict.fromkeys(rng.sample(keys, 700), b"present")
    async with AsyncMemoryClient(splits=[b"0400"]) as db:
        await db.put_many(saved)
        await back_up(db, tmp_path)
    async with AsyncMemoryClient(splits=[b"0200"]) as db:
        await db.put_many(present)
        done = await restore(db, Directory(tmp_path), overwrite=not replace, replace=replace)
        extra = len(present.keys() - saved.keys())
        assert (done.kept, done.deleted) == ((0, extra) if replace else (extra, 0))
        assert {key: value async for key, value in db.scan()} == (saved if replace else present | saved)


async def test_replace_deletes_a_key_whose_value_in_the_backup_has_expired(tmp_path: Path) -> None:
    await sessions(tmp_path)
    async with await cluster(at_s=NOW_S + 100) as db:
        await db.put(b"short", b"newer")
        await restore(db, Directory(tmp_path), replace=True)
        assert not await db.exists(b"short")


class LateCommits(MemoryStore):
    """Lets another program read just before each of the first `count` commits, which moves the commit 7 ms later."""

    def __init__(self, count: int) -> None:
        self.time, self.count = Clock(NOW_S + 1), count
        super().__init__(regions=1, clock=self.time)

    def receive(self, message: bytes) -> bytes:
        if self.count and any(frame.kind in {*COMMIT_KINDS, *STAMPED_KINDS} for frame in split(message)):
            self.count -= 1
            self.time.now_s += 0.007
            with MemoryClient(self) as other, other.snapshot() as snapshot:
                snapshot.get(b"other")
        return super().receive(message)


@pytest.mark.slow
@pytest.mark.parametrize("lead_s", [0, YEAR_S])
async def test_equal_expiry_times_stay_equal_although_commits_are_late(tmp_path: Path, lead_s: int) -> None:
    async with await cluster(lead_s=lead_s) as db:
        await db.put_many({b"%04d" % number: b"x" for number in range(BATCH_KEYS + 1)}, ttl=100)
        await back_up(db, tmp_path)
    store = LateCommits(20)
    with MemoryClient(store) as other:
        async with AsyncMemoryClient(store) as db:
            await restore(db, Directory(tmp_path), reset_clock=True)
        assert len({pair.expire_ms for pair in other.scan()}) == 1


async def test_values_with_different_ttls_are_written_in_batches(tmp_path: Path) -> None:
    async with await cluster() as db:
        async with db.begin() as tx:
            for number in range(2 * BATCH_KEYS):
                await tx.put(b"%04d" % number, b"x", ttl=100 + number)
        await back_up(db, tmp_path)
    async with await cluster(at_s=NOW_S + 1) as db:
        since = await db.now()
        await restore(db, Directory(tmp_path))
        assert await db.now() - since < 20 * TS_STEP, "each commit takes a timestamp"
        assert await db.ttl(b"0777") == pytest.approx(876, abs=0.01)


@pytest.mark.parametrize("ttl", [None, 600])
async def test_only_changed_keys_are_written_and_must_fit_into_the_quota(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ttl: int | None
) -> None:
    values, usage = dict.fromkeys((b"k-expiry", b"k-same", b"k-value"), bytes(1000)), {"app": RoleUsage(8500)}
    policy = AccessPolicy(True, (User("ann", (), ("app",)),), (Role("app", write=(b"",), max_bytes=10_000),))

    async def read_access(*_arguments: object) -> AccessReply:
        return AccessReply(policy, "ann", usage)

    async with await cluster() as db:
        await db.put_many(values, ttl=ttl)
        backup_ts = (await back_up(db, tmp_path)).ts
        await db.put(b"k-expiry", bytes(1000), ttl=5)
        await db.put(b"k-value", b"wrong", ttl=ttl)
        monkeypatch.setattr(type(db.access), "read", read_access)
        with pytest.raises(QuotaExceededError, match="has 1,500 left"):
            await restore(db, Directory(tmp_path), replace=True)
        assert await db.get(b"k-value") == b"wrong"
        usage["app"] = RoleUsage(7500)
        assert (await restore(db, Directory(tmp_path), replace=True)).keys == 3
        assert await db.get_many(values) == values
        assert await db.ttl(b"k-expiry") == pytest.approx(ttl, abs=0.1)
        async with db.begin() as tx:
            assert await tx.written_at(b"k-same") < backup_ts


def test_a_restore_needs_disk_space_for_a_quorum() -> None:
    small = WorkerStats(free_bytes=300, free_bytes_min=250, reclaimable_bytes=50)
    nodes = [[WorkerStats(free_bytes=10_000)], [small], [WorkerStats(free_bytes=300, state="disk_full")]]
    check_disks(100, nodes, replicas=3)
    with pytest.raises(CommandError, match="needs 101 bytes") as refusal, explained_failures():
        check_disks(101, nodes, replicas=3)
    assert refusal.value.ending == 4, "as for a disk that fills up during the restore"
