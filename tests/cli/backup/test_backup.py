"""Backups of real clusters contain one snapshot, can be interrupted and continued, and are restored completely."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import nokv
from nokv.backup.dump import back_up
from nokv.backup.files import Directory, chain, state_in
from nokv.backup.index import BackupIndex
from nokv.testing.cluster import LocalCluster
from nokv.testing.lost_writes.ledger import Ledger
from nokv.testing.lost_writes.writers import Writers, key_of
from tests.processes.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(180)]

VALUE = bytes(range(256))


@pytest.fixture(scope="module")
def source() -> Iterator[LocalCluster]:
    """Three nodes and six regions with 3,000 keys."""
    with LocalCluster(nodes=3, workers=1, regions=6) as cluster:
        asyncio.run(fill(cluster.url, 3000))
        yield cluster


async def fill(url: str, count: int) -> None:
    async with nokv.AsyncClient(url, timeout=30.0) as db:
        for at in range(0, count, 500):
            await asyncio.gather(*(db.put(key_of(number), VALUE) for number in range(at, at + 500)))


def command(*arguments: str) -> subprocess.CompletedProcess[str]:
    line = [sys.executable, "-m", "nokv.cli.node", *arguments]
    return subprocess.run(line, capture_output=True, text=True, check=False, timeout=150)


def content_at(url: str, ts: int | None = None) -> dict[bytes, bytes]:
    with nokv.Client(url, timeout=30.0) as db, db.snapshot(at=ts) as snapshot:
        return dict(snapshot.scan())


def state(indexes: list[tuple[Directory, BackupIndex]]) -> dict[bytes, bytes]:
    return {key: value for key, value, _expire_ms in state_in(indexes, b"", b"")}


def test_a_backup_under_load_restores_exactly_its_snapshot(source: LocalCluster, tmp_path: Path) -> None:
    """The backup is restored into a new cluster of another size, while 16 clients write to the old one."""
    full, more = tmp_path / "full", tmp_path / "more"

    async def under_load() -> None:
        async with nokv.AsyncClient(source.url, timeout=30.0) as db:
            writers = Writers(db, Ledger(), count=16, keys_each=40)
            writers.start()
            await asyncio.sleep(0.5)
            await asyncio.to_thread(taken, full)
            await asyncio.gather(*(db.delete(key_of(number)) for number in range(1000, 1050)))
            await asyncio.to_thread(taken, more, "--since", str(full))
            await writers.stop()

    def taken(folder: Path, *arguments: str) -> None:
        done = command("backup", str(folder), "--url", source.url, *arguments)
        assert done.returncode == 0, done.stderr

    asyncio.run(under_load())
    indexes = chain(Directory(more))
    wanted = content_at(source.url, indexes[0][1].ts)
    assert state(indexes[:1]) == wanted
    later = content_at(source.url, indexes[1][1].ts)
    assert state(indexes) == later
    assert wanted != later and key_of(1000) in wanted and key_of(1000) not in later
    increment = sum(part.changes for part in indexes[1][1].parts)
    assert increment < len(later) / 2, "an increment contains only differences"
    assert command("backup", str(more), "--verify").returncode == 0

    with LocalCluster(nodes=1, workers=2, regions=4) as fresh:
        done = command("restore", str(full), "--url", fresh.url, "--json")
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout)["keys"] == len(wanted)
        assert content_at(fresh.url) == wanted, "every key has its old value"
        refused = command("restore", str(more), "--url", fresh.url)
        assert refused.returncode == 3 and "holds keys already" in refused.stderr
        with nokv.Client(fresh.url) as db:
            db.delete_range(b"", None)
        assert command("restore", str(more), "--url", fresh.url).returncode == 0
        assert content_at(fresh.url) == later


def test_a_restored_value_expires_at_its_original_time(source: LocalCluster, tmp_path: Path) -> None:
    """A restored value must still expire, and a value that has expired must not return."""
    with nokv.Client(source.url, timeout=30.0) as db:
        db.put(b"ttl long", b"x", ttl=1000.0)
        db.put(b"ttl short", b"x", ttl=6.0)  # longer than the backup takes on a busy machine
        assert command("backup", str(tmp_path / "b"), "--url", source.url).returncode == 0
        wait_until(lambda: not db.exists(b"ttl short"), "the short one to end")
        with LocalCluster(nodes=1, workers=1) as fresh, nokv.Client(fresh.url, timeout=30.0) as restored:
            done = command("restore", str(tmp_path / "b"), "--url", fresh.url, "--json")
            assert done.returncode == 0, done.stderr
            assert json.loads(done.stdout)["expired"] == 1
            assert not restored.exists(b"ttl short")
            before, after = db.ttl(b"ttl long"), restored.ttl(b"ttl long")
            assert before is not None and after == pytest.approx(before, abs=2.0)
            assert restored.ttl(key_of(1)) is None
        db.delete(b"ttl long")


def test_an_interrupted_backup_continues_at_the_same_timestamp(source: LocalCluster, tmp_path: Path) -> None:
    folder = tmp_path / "b"
    arguments = [sys.executable, "-m", "nokv.cli.node", "backup", str(folder), "--url", source.url, "--jobs", "1"]
    running = subprocess.Popen(arguments, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    wait_until(lambda: list(folder.glob("*.nkb")) or running.poll() is not None, "a first part")
    os.kill(running.pid, signal.SIGKILL)
    running.wait()
    cut = Directory(folder).read_index()
    assert cut is not None
    with nokv.Client(source.url, timeout=30.0) as db:
        db.put(b"written after", b"the backup began")
    done = command("backup", str(folder), "--url", source.url, "--json")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["at"] == cut.ts
    assert state(chain(Directory(folder))) == content_at(source.url, cut.ts)


def test_a_backup_interrupted_while_it_wrote_its_first_index_can_be_repeated(
    source: LocalCluster, tmp_path: Path
) -> None:
    (tmp_path / "backup.new").write_text("{")
    done = command("backup", str(tmp_path), "--url", source.url)
    assert done.returncode == 0, done.stderr
    assert Directory(tmp_path).need_index().complete


def test_impossible_backups_and_restores_are_refused_with_the_reason(source: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "letter").write_text("mine")
    cases = (
        (["backup", str(tmp_path / "full"), "--url", source.url], 3, "not empty"),
        (["backup", str(tmp_path / "none"), "--url", "nokv://127.0.0.1:1", "--timeout", "0.3"], 4, "to continue"),
        (["backup", str(tmp_path / "full"), "--verify"], 3, "not a backup"),
        (["restore", str(tmp_path / "full"), "--url", source.url], 3, "not a backup"),
    )
    for arguments, code, words in cases:
        done = command(*arguments)
        assert (done.returncode, words in done.stderr) == (code, True), (arguments, done.stderr)
        assert done.stderr.count("\n") == 1, "an error is one line without a traceback"
    assert [entry.name for entry in (tmp_path / "full").iterdir()] == ["letter"]


def test_a_backup_of_another_cluster_is_not_continued(source: LocalCluster, tmp_path: Path) -> None:
    folder = tmp_path / "b"

    async def begin(url: str) -> None:
        async with nokv.AsyncClient(url, timeout=30.0) as db:
            await back_up(db, folder)

    asyncio.run(begin(source.url))
    done = command("backup", str(folder), "--url", source.url)
    assert "choose another directory" in done.stderr
    assert done.returncode == 3 and "already has a backup" in done.stderr, (
        "otherwise a daily backup would always be the first one"
    )
    with LocalCluster(nodes=1, workers=1) as other:
        done = command("backup", str(folder), "--url", other.url)
        assert done.returncode == 3 and "is a backup of cluster" in done.stderr
