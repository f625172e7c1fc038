"""Continuous backups with a real node: the commands of the manual, and garbage collection."""

import asyncio
import json
import os
import shlex
import signal
import subprocess
import sys
import urllib.request
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest

import nokv
from nokv.backup.continuous.archive import Archive
from nokv.backup.continuous.moments import time_of
from nokv.backup.dump import back_up
from nokv.backup.errors import BackupRefusedError
from nokv.cli import node as node_cli
from nokv.cli.common import entry
from nokv.proto.ids import Ts, physical_ms
from nokv.testing import AsyncMemoryClient
from nokv.testing.cluster import LocalCluster
from nokv.testing.ports import PortLease
from tests.cli.backup.following import following, restored
from tests.docs.pages import blocks
from tests.processes.waiting import wait_until

pytestmark = pytest.mark.processes


@pytest.mark.slow
def test_the_commands_of_the_manual_undo_a_mistake(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    page = "".join(block.text for block in blocks("docs/operate/point-in-time.md", "sh"))
    follow, status, verify, undo, restore_all, prune = page.replace("/backup/live", str(tmp_path)).splitlines()

    def run(line: str, code: int = 0) -> str:
        assert entry.run(node_cli.node, "nokv-node", shlex.split(line)[1:]) == code
        return capsys.readouterr().out

    def metrics() -> str:
        with suppress(OSError), urllib.request.urlopen(f"http://{address}/metrics", timeout=10) as reply:
            return str(reply.read().decode())
        return ""

    with LocalCluster(nodes=1, regions=2) as cluster, nokv.Client(cluster.url) as db, closing(PortLease(1)) as lease:
        monkeypatch.setenv("NOKV_URL", cluster.url)
        address = f"127.0.0.1:{lease.ports[0]}"
        db.put_many({b"user:ada": b"1815", b"other": b"old"})
        arguments = shlex.split(follow.replace("127.0.0.1:6390", address))[1:]
        with subprocess.Popen([sys.executable, "-m", "nokv.cli.node", *arguments]) as follower:
            try:
                wait_until(lambda: "\nnokv_backup_restorable 1" in metrics(), "the first base")
                good = time_of(db.now())
                wait_until(lambda: time_of(db.now()) > good, "the cluster's clock to advance")
                db.put_many({b"user:ada": b"wrong", b"user:bob": b"wrong", b"other": b"new"})
                assert "deleted 1 key" in run(undo.replace("2027-01-15T08:30:00Z", good))
                assert "a follower runs" in run(status)
                db.put(b"last", b"x")
                stopped_at = datetime.now(UTC).isoformat()
            finally:
                follower.terminate()
        assert follower.returncode == 0
        expected = [(b"last", b"x"), (b"other", b"new"), (b"user:ada", b"1815")]
        assert list(db.scan()) == expected
        assert "covers" in run(prune)
        assert "sound" in run(verify)
        assert json.loads(run(f"{status} --json", 3))["spans"][0]["last_time"] > stopped_at

        db.delete_range(b"")
        run(restore_all.replace("nokv://127.0.0.1:6658", cluster.url))
        assert list(db.scan()) == expected


@pytest.mark.slow
async def test_sigterm_removes_the_temporary_files_of_a_restore(tmp_path: Path) -> None:
    (scratch := tmp_path / "scratch").mkdir()
    async with AsyncMemoryClient() as db, following(db, tmp_path / "live"):
        await db.put(b"key", b"secret")
    with closing(PortLease(1)) as lease:  # no node answers, so the restore waits with its sorted changes
        url = f"nokv://127.0.0.1:{lease.ports[0]}?connect_timeout=60"
        command = [sys.executable, "-m", "nokv.cli.node", "restore", str(tmp_path / "live"), "--url", url]
        with subprocess.Popen(command, env=os.environ | {"TMPDIR": str(scratch)}) as restore:
            try:
                wait_until(lambda: list(scratch.glob("nokv-restore-*/*")), "the sorted changes")
            finally:
                restore.terminate()
    assert (restore.returncode, list(scratch.glob("nokv-restore-*"))) == (-signal.SIGTERM, [])


def test_a_restore_that_stops_half_way_says_how_to_continue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def make_backup() -> None:
        async with AsyncMemoryClient() as db:
            await db.put(b"key", b"value")
            await back_up(db, tmp_path)

    asyncio.run(make_backup())
    monkeypatch.setattr(AsyncMemoryClient, "put_many", Mock(side_effect=nokv.LimitError("value_bytes_max", 1, 5)))
    monkeypatch.setattr(nokv, "AsyncClient", lambda _url, **_options: AsyncMemoryClient())
    assert entry.run(node_cli.node, "nokv-node", ["restore", str(tmp_path)]) == 3
    assert "repeat the restore with --overwrite" in capsys.readouterr().err


@pytest.mark.parametrize(
    "options",
    [
        "--follow --status",
        "--exit-zero",
        "--prune tomorrow",
        "--metrics-addr 127.0.0.1:1",
        "--follow --metrics-addr 80",
    ],
)
def test_wrong_options_are_refused_and_create_nothing(tmp_path: Path, options: str) -> None:
    assert entry.run(node_cli.node, "nokv-node", ["backup", str(tmp_path / "new"), *options.split()]) == 2
    assert not (tmp_path / "new").exists()


@pytest.mark.soak
async def test_garbage_collection_waits_for_a_dead_follower_but_not_for_ever(tmp_path: Path) -> None:
    def is_collected(ts: int) -> bool:
        try:
            with blocking.watch(b"key", since=ts) as changes:  # unlike a snapshot, a watch holds nothing back
                next(changes)
        except nokv.WatchCompactedError:
            return True
        return False

    settings = {"gc.lifetime_ms": 2000, "gc.interval_ms": 100}
    with LocalCluster(nodes=1, regions=2, settings=settings) as cluster, nokv.Client(cluster.url) as blocking:
        async with nokv.AsyncClient(cluster.url) as db:
            before = await db.now()
            async with following(db, tmp_path):
                await db.put(b"key", b"1")
            await db.put(b"key", b"2")
            unread = Ts(await db.now())
            wait_until(lambda: is_collected(before) and db_age_ms(blocking, unread) > 3000, "a lifetime to pass")
            async with following(db, tmp_path):
                pass
            assert await restored(tmp_path, unread) == {b"key": b"2"}

            lost = Ts(await db.now())
            await db.put(b"key", b"3")
            wait_until(lambda: is_collected(lost), "the hold to expire")
            async with following(db, tmp_path, wait=False) as follower:
                await follower.until(lambda: follower.metrics.gaps)
                await follower.caught_up()

    assert "garbage collection" in Archive(tmp_path).spans()[1].state.gap
    assert (await restored(tmp_path, unread), await restored(tmp_path)) == ({b"key": b"2"}, {b"key": b"3"})
    with pytest.raises(BackupRefusedError, match="in a gap"):
        await restored(tmp_path, Ts(Archive(tmp_path).spans()[0].state.position + 1))


def db_age_ms(db: nokv.Client, ts: Ts) -> int:
    return physical_ms(Ts(db.now())) - physical_ms(ts)
