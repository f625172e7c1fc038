"""`backup --data-dir` has what the stopped nodes had committed, names what they lack, and changes nothing."""

import json
import os
import shutil
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest

import nokv
from nokv.backup.clocks import source_time_ms
from nokv.backup.errors import BackupDamagedError, BackupRefusedError
from nokv.backup.files import Directory
from nokv.backup.restore import restore
from nokv.cli import node as node_cli
from nokv.cli.common import entry
from nokv.node.admin import AdminError, AdminRequest
from nokv.proto import kv
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import Ts
from nokv.proto.region import Region
from nokv.recovery import survey
from nokv.storage.lmdb_engine.file_format import keep_head
from nokv.system.clocks import wall_ms
from nokv.testing import AsyncMemoryClient, faults
from nokv.testing.cluster import LocalCluster
from tests.cli.backup.following import State, following, restored, state_of
from tests.docs.pages import blocks
from tests.processes.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("stopped-nodes")]


class Stopped(NamedTuple):
    """Nodes 1 and 2 were killed. Node 3 lacks the keys from "t" on, and was stopped before the last writes."""

    data_dirs: list[Path]
    state: State
    last_ts: int
    refused_while_running: int


def back_up(path: Path, *data_dirs: Path, options: tuple[str, ...] = ()) -> int:
    sources = [word for data_dir in data_dirs for word in ("--data-dir", str(data_dir))]
    return entry.run(node_cli.node, "nokv-node", ["backup", str(path), *sources, *options])


async def accepted(path: Path) -> State:
    """The keys of a backup that may lack writes."""
    async with AsyncMemoryClient() as db:
        await restore(db, Directory(path), accept_loss=True)
        return await state_of(db)


def send(cluster: LocalCluster, region: Region, kind: Kind, request: msgspec.Struct) -> None:
    def is_answered() -> bool:
        for peer in region.peers:
            try:
                address = cluster.node(peer.store_id).address
                cluster.admin.request(AdminRequest(address, kind, encode_body(request), region.id), kv.REPLY_OF[kind])
            except AdminError:
                continue
            return True
        return False

    wait_until(is_answered, f"the leader of region {region.id} to answer")


def leave_locks(cluster: LocalCluster, db: nokv.Client, name: bytes, *, commit_primary: bool) -> None:
    """A transaction in two regions whose client has died."""
    start_ts, primary, regions = Ts(db.now()), b"a-" + name, [route.region for route in db.cluster.regions()]
    for region, key in zip(regions, (primary, b"m-" + name), strict=False):
        put = kv.Mutation(kv.MutationOp.PUT, key, name * 100)
        send(cluster, region, Kind.KV_PREWRITE, kv.PrewriteRequest(region.epoch, (put,), primary, start_ts, 60_000))
    if commit_primary:
        send(
            cluster, regions[0], Kind.KV_COMMIT, kv.CommitRequest(regions[0].epoch, (primary,), start_ts, Ts(db.now()))
        )


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Stopped:
    root = tmp_path_factory.mktemp("stopped")
    settings = {"storage.checkpoint_ms": 600_000}  # all writes are only in the logs
    with (
        LocalCluster(nodes=3, regions=1, data_dir=root, settings=settings) as cluster,
        nokv.Client(cluster.url, timeout=60) as db,
    ):
        db.cluster.split(b"m", b"t")
        db.cluster.remove_peer(db.cluster.regions()[2].region.id, 3)
        third = cluster.node(3)
        wait_until(lambda: {one.region.end for one in cluster.status(third).regions} == {b"m", b"t"}, "the removal")
        db.put_many({b"a": b"old", b"gone": b"x", b"n": b"x" * 1000, b"z": b"x"})
        db.put(b"session", b"x", ttl=3600)
        db.put(b"over", b"x", ttl=0.001)
        db.delete(b"gone")
        data_dirs = sorted(path.parent for path in root.glob("*/START"))
        refused = back_up(root / "refused", data_dirs[0])
        third.stop()
        db.put(b"a", b"new")
        state = {**dict(db.scan()), b"a-done": b"done" * 100, b"m-done": b"done" * 100}
        state.pop(b"over", None)
        leave_locks(cluster, db, b"done", commit_primary=True)
        leave_locks(cluster, db, b"open", commit_primary=False)
        last_ts = db.now()
        faults.kill_everything(cluster.nodes)
    return Stopped(data_dirs, state, last_ts, refused)


def contents(data_dirs: list[Path]) -> dict[Path, object]:
    paths = [path for data_dir in data_dirs for path in data_dir.rglob("*")]
    return {path: (path.stat().st_mtime_ns, path.stat().st_size) for path in paths}


@pytest.mark.slow
@pytest.mark.parametrize("listed", [survey.COMMITS_MAX, 1])
@pytest.mark.parametrize("stores", [(3, 2, 1), (1, 2)])
async def test_a_majority_gives_every_commit_and_stays_unchanged(
    stopped: Stopped,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    stores: tuple[int, ...],
    listed: int,
) -> None:
    monkeypatch.setattr(survey, "COMMITS_MAX", listed)
    before = contents(stopped.data_dirs)
    assert back_up(tmp_path, *(stopped.data_dirs[store - 1] for store in stores)) == 0
    assert "every acknowledged write" in capsys.readouterr().out
    assert contents(stopped.data_dirs) == before
    async with AsyncMemoryClient() as db:
        await restore(db, Directory(tmp_path))
        assert await state_of(db) == stopped.state
        assert await db.ttl(b"session") is not None
        assert await db.now() > stopped.last_ts


@pytest.mark.slow
@pytest.mark.parametrize(("stores", "code"), [((1, 2, 3), 0), ((1,), 3), ((3,), 3)])
async def test_skipping_damage_changes_nothing_for_intact_nodes(
    stopped: Stopped, tmp_path: Path, stores: tuple[int, ...], code: int
) -> None:
    data_dirs = [stopped.data_dirs[store - 1] for store in stores]

    assert back_up(tmp_path / "plain", *data_dirs) == code
    assert back_up(tmp_path / "skipping", *data_dirs, options=("--skip-damaged",)) == code

    assert await accepted(tmp_path / "skipping") == await accepted(tmp_path / "plain")


async def test_the_command_of_the_manual_reads_one_survivor(
    stopped: Stopped, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    page = "".join(block.text for block in blocks("docs/operate/backup.md", "sh"))
    line = next(line for line in page.splitlines() if "--data-dir" in line)
    line = line.replace("/backup/rescued", str(tmp_path)).replace("/var/lib/nokv", str(stopped.data_dirs[0]))
    assert entry.run(node_cli.node, "nokv-node", line.split()[1:]) == 3
    assert "may lack writes" in capsys.readouterr().out
    assert entry.run(node_cli.node, "nokv-node", ["backup", str(tmp_path), "--verify"]) == 3
    assert "incomplete" in capsys.readouterr().out
    assert json.loads((tmp_path / "losses.json").read_text())["ranges"][0]["loss"] == "recent"
    with pytest.raises(BackupRefusedError, match="--accept-loss"):
        await restored(tmp_path)
    assert await accepted(tmp_path) == stopped.state


async def test_a_missing_range_is_reported_and_a_restore_leaves_its_keys_alone(
    stopped: Stopped, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert back_up(tmp_path, stopped.data_dirs[2], options=("--json",)) == 3
    ranges = json.loads(capsys.readouterr().out)["ranges"]
    assert ranges[0]["loss"] == "recent"
    assert (ranges[-1]["start"], ranges[-1]["loss"]) == ("t", "all")
    async with AsyncMemoryClient() as db:
        await db.put_many({b"b": b"x", b"u": b"x"})
        done = await restore(db, Directory(tmp_path), replace=True, accept_loss=True)
        assert [(keys.start, keys.end) for keys in done.missing] == [(b"t", b"")]
        assert await db.get_many([b"b", b"u"]) == {b"u": b"x"}
        with pytest.raises(BackupRefusedError, match="stopped nodes"):
            async with following(db, tmp_path):
                pass


async def test_a_commit_that_a_power_failure_left_unfinished_is_undone_in_a_copy(
    stopped: Stopped, tmp_path: Path
) -> None:
    data_dir = shutil.copytree(stopped.data_dirs[0], tmp_path / "node")
    database, page_bytes = data_dir / "worker-00" / "lmdb", os.sysconf("SC_PAGESIZE")
    with open(database / "data.mdb", "r+b") as file:
        keep_head(database, file.fileno(), page_bytes)
        file.write(b"torn" * 64)
    before = contents([data_dir])
    assert back_up(tmp_path / "backup", data_dir) == 3
    assert contents([data_dir]) == before
    assert await accepted(tmp_path / "backup") == stopped.state


async def test_the_times_of_the_files_do_not_expire_values(stopped: Stopped, tmp_path: Path) -> None:
    data_dir = shutil.copytree(stopped.data_dirs[0], tmp_path / "node")
    for path in data_dir.rglob("*"):
        os.utime(path, (1_700_000_000, 1_700_000_000))
    assert back_up(tmp_path / "backup", data_dir) == 3
    assert await accepted(tmp_path / "backup") == stopped.state


@pytest.mark.parametrize("options", [(), ("--skip-damaged",)])
def test_the_backup_of_a_minority_keeps_the_expiry_times(stopped: Stopped, tmp_path: Path, options) -> None:
    back_up(tmp_path, stopped.data_dirs[0], options=options)
    later_ms = wall_ms() + 3_600_000
    assert source_time_ms(Directory(tmp_path).read_index(), later_ms) == later_ms


def test_a_directory_that_cannot_be_written_is_read(
    stopped: Stopped, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "access", lambda _path, mode: not mode & os.W_OK)  # root may write despite any mode
    assert back_up(tmp_path, stopped.data_dirs[0]) == 3


async def test_an_interrupted_backup_is_not_restored_and_can_be_repeated(stopped: Stopped, tmp_path: Path) -> None:
    back_up(tmp_path, stopped.data_dirs[0])
    index_path = tmp_path / "backup.json"
    index_path.write_text(index_path.read_text().replace('"done": true', '"done": false'))
    with pytest.raises(BackupDamagedError, match="not complete"):
        await restored(tmp_path)
    assert back_up(tmp_path, stopped.data_dirs[0]) == 3
    assert await accepted(tmp_path) == stopped.state


def test_replacing_an_interrupted_backup_gives_a_warning(
    stopped: Stopped, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    back_up(tmp_path, stopped.data_dirs[0])
    assert "replaced" not in capsys.readouterr().err
    index_path = tmp_path / "backup.json"
    index_path.write_text(index_path.read_text().replace('"done": true', '"done": false'))

    assert back_up(tmp_path, stopped.data_dirs[0]) == 3

    assert "will be replaced" in capsys.readouterr().err


def test_running_nodes_and_wrong_directories_are_refused(stopped: Stopped, tmp_path: Path) -> None:
    first, target = stopped.data_dirs[0], tmp_path / "backup"
    assert (stopped.refused_while_running, back_up(target, tmp_path.parent / "none")) == (6, 2)
    assert back_up(target, first / "manifest") == 6
    assert back_up(target, first, first) == 2
    assert back_up(first / "backup", first) == 3
    assert back_up(first.parent, first) == 3
    assert not target.exists() and not (first / "backup").exists()
