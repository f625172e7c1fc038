"""`backup --data-dir --skip-damaged` saves the intact keys, and lists every key that is missing or older."""

import errno
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest

from nokv.backup.dump import back_up
from nokv.backup.errors import BackupRefusedError
from nokv.backup.files import Directory
from nokv.backup.index import PARTIAL_FORMAT, SALVAGE_FORMAT
from nokv.backup.restore import restore
from nokv.cli import node as node_cli
from nokv.cli.common import entry
from nokv.proto.key_text import decode
from nokv.proto.region import KEY_BYTES_MAX
from nokv.storage.datadir import Condition, write_condition
from nokv.storage.keys import encode_key
from nokv.storage.lmdb_engine.file_format.head import HEAD_FILE
from nokv.testing import AsyncMemoryClient
from ops.cluster_tests.damage.faults import PAGE_BYTES, TREE_PLACES, WAYS, damage_page, used_pages
from ops.cluster_tests.damage.saved import Saved, is_unnoticeable, salvage
from tests.cli.backup.following import State, following, restored, state_of
from tests.cli.backup.stopped_directories import KEYS, Nodes

pytestmark = pytest.mark.xdist_group("skip-damaged")

DATA = Path("worker-00/lmdb/data.mdb")
SEEDS = int(os.environ.get("NOKV_SALVAGE_SEEDS", "2"))
"""Number of damages for each place and way."""


class Written(NamedTuple):
    """Stopped nodes whose last writes are only in their logs, and a copy of the first node from an earlier time."""

    paths: list[Path]
    model: State
    earlier: Path

    def copy(self, root: Path) -> list[Path]:
        return [shutil.copytree(path, root / path.name) for path in self.paths]


def written(root: Path, count: int) -> Written:
    random = Random(1)
    with Nodes(root, count) as nodes:
        for step in range(5):
            nodes.write_randomly(random, 20)
            nodes.leave_locks(b"k0699-%d" % step, b"k1999-%d" % step, commit_primary=step % 2 == 0)
            nodes.checkpoint(compact=step == 2)
            if step == 2:
                shutil.copytree(nodes.paths[0], root / "earlier")
        nodes.write_randomly(random, 12)
    return Written(nodes.paths, nodes.model, root / "earlier")


@pytest.fixture(scope="module")
def single(tmp_path_factory: pytest.TempPathFactory) -> Written:
    return written(tmp_path_factory.mktemp("single"), 1)


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Written:
    return written(tmp_path_factory.mktemp("three"), 3)


def run(*words: object) -> int:
    return entry.run(node_cli.node, "nokv-node", list(map(str, words)))


def zero(path: Path, page: int) -> None:
    damage_page(path, [page], "zeros", b"", Random(0))


def leaf_with(path: Path, key: bytes) -> int:
    """The leaf of WRITE or LOCK that has a key with a short value."""
    content = path.read_bytes()
    return next(one for one in used_pages(path)["leaf"] if encode_key(key) in content[one * PAGE_BYTES :][:PAGE_BYTES])


def flip(path: Path, offset: int) -> None:
    with open(path, "r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 1]), offset)


def fail_reads(monkeypatch: pytest.MonkeyPatch, path: Path, page: int) -> None:
    pread: Callable[[int, int, int], bytes] = os.pread

    def failing(fd: int, size_bytes: int, offset: int) -> bytes:
        is_hit = offset < (page + 1) * PAGE_BYTES and page * PAGE_BYTES < offset + size_bytes
        if is_hit and os.path.samestat(os.fstat(fd), path.stat()):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return pread(fd, size_bytes, offset)

    monkeypatch.setattr(os, "pread", failing)


def target_of(part: Path, place: str, random: Random) -> tuple[Path, list[int]]:
    if place in TREE_PLACES or place == "meta":
        file = part / "lmdb" / "data.mdb"
        return file, [0, 1] if place == "meta" else used_pages(file)[place]
    file = random.choice(sorted((part / "wal").iterdir())[-2:])
    return file, [0] if place == "segment header" else list(range(-(-file.stat().st_size // PAGE_BYTES)))


@pytest.mark.slow
@pytest.mark.parametrize("way", [*WAYS, "read error"])
@pytest.mark.parametrize("place", [*TREE_PLACES, "meta", "log", "segment header"])
def test_each_missing_or_older_key_lies_in_a_listed_range(
    single: Written, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str, way: str
) -> None:
    for seed in range(SEEDS):
        random = Random(f"{place} {way} {seed}")
        root = tmp_path / str(seed)
        (node,) = single.copy(root)
        file, pages = target_of(node / random.choice(["worker-00", "worker-01"]), place, random)
        earlier = single.earlier / file.relative_to(node)
        if way == "read error":
            fail_reads(monkeypatch, file, random.choice(pages))
        else:
            damage_page(file, pages, way, earlier.read_bytes() if earlier.exists() else b"", random)

        saved = salvage([node], root / "backup")

        monkeypatch.undo()
        assert not saved.unlisted(single.model) or (way == "stale" and is_unnoticeable(file)), seed
        assert saved.share(single.model) > 0.25, seed  # the other worker is intact
        shutil.rmtree(root)


async def test_intact_directories_give_an_ordinary_backup(
    single: Written, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("backup", tmp_path, "--data-dir", single.paths[0], "--skip-damaged") == 0

    assert "every acknowledged write" in capsys.readouterr().out
    assert Directory(tmp_path).need_index().format == PARTIAL_FORMAT
    assert await restored(tmp_path) == single.model


def test_a_plain_backup_names_the_option(single: Written, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (node,) = single.copy(tmp_path)
    zero(node / DATA, leaf_with(node / DATA, b"k0699-0"))

    assert run("backup", tmp_path / "backup", "--data-dir", node) == 6
    assert "--skip-damaged" in capsys.readouterr().err
    assert run("backup", tmp_path / "backup", "--skip-damaged") == 2


async def test_a_damaged_version_in_a_meta_page_is_reported_and_loses_no_key(
    single: Written, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (node,) = single.copy(tmp_path)
    (node / DATA).with_name(HEAD_FILE).unlink()
    flip(node / DATA, 20)

    assert run("backup", tmp_path / "backup", "--data-dir", node, "--skip-damaged") == 0

    assert "meta page 0 is wrong" in "".join(capsys.readouterr())
    assert await restored(tmp_path / "backup") == single.model


@pytest.fixture
def small(tmp_path: Path) -> Nodes:
    """A node with short values in its checkpoint. The test may write more, and must close it."""
    nodes = Nodes(tmp_path)
    for region in nodes.regions:
        nodes.write(dict.fromkeys(filter(region.covers, KEYS), b"value"))
    nodes.checkpoint()
    return nodes


def with_lost_leaf(nodes: Nodes, key: bytes) -> Path:
    zero(nodes.paths[0] / DATA, leaf_with(nodes.paths[0] / DATA, key))
    return nodes.paths[0]


async def test_a_restore_needs_an_option_and_leaves_the_missing_keys_alone(
    small: Nodes, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with small:
        small.write({b"k1000": None})
    node = with_lost_leaf(small, b"k0300")
    before = {path: path.read_bytes() for path in node.rglob("*") if path.is_file()}
    backup = tmp_path / "backup"

    assert run("backup", backup, "--data-dir", node, "--skip-damaged", "--json") == 12

    report = json.loads(capsys.readouterr().out)
    (missing,) = report["missing"]
    assert {path: path.read_bytes() for path in node.rglob("*") if path.is_file()} == before
    assert json.loads((backup / "losses.json").read_text()).items() <= report.items()
    assert decode(missing["start"]) <= b"k0300" < decode(missing["end"]) < b"k0500"
    async with AsyncMemoryClient() as db:
        await db.put_many(dict.fromkeys([b"k0300", b"k0900", b"k1000"], b"earlier"))
        with pytest.raises(BackupRefusedError, match="--accept-loss"):
            await restore(db, Directory(backup), replace=True)
        await restore(db, Directory(backup), replace=True, accept_loss=True)
        assert await db.get_many([b"k0300", b"k0900", b"k1000"]) == {b"k0300": b"earlier", b"k0900": b"value"}


async def test_no_other_backup_builds_on_it_or_overwrites_it(
    small: Nodes, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with small:
        pass
    node = with_lost_leaf(small, b"k0300")
    backup = tmp_path / "backup"
    salvage([node], backup)
    index = Directory(backup).need_index()

    assert (index.format, index.complete) == (SALVAGE_FORMAT, True)
    assert run("backup", backup, "--verify") == 3
    assert "losses.json, so a restore needs --accept-loss" in capsys.readouterr().out
    assert run("backup", backup, "--data-dir", node, "--skip-damaged") == 3
    assert run("backup", backup, "--status") == run("backup", backup, "--prune", "1d", "--yes") == 3
    async with AsyncMemoryClient() as db:
        with pytest.raises(BackupRefusedError, match="may lack"):
            await back_up(db, tmp_path / "increment", since=backup)
        with pytest.raises(BackupRefusedError):
            await back_up(db, backup)
        with pytest.raises(BackupRefusedError, match="stopped nodes"):
            async with following(db, backup):
                pass
    assert Directory(backup).need_index() == index


async def test_a_gap_may_end_at_a_key_of_the_maximum_length(tmp_path: Path) -> None:
    keys = [key.ljust(KEY_BYTES_MAX, b"\xff") for key in KEYS[:100]]
    with Nodes(tmp_path) as nodes:
        nodes.write(dict.fromkeys(keys, b"value"))
        nodes.checkpoint()

    saved = salvage([with_lost_leaf(nodes, keys[50])], tmp_path / "backup")

    assert not saved.unlisted(nodes.model)
    async with AsyncMemoryClient() as db:
        await restore(db, Directory(tmp_path / "backup"), replace=True, accept_loss=True)
        assert len(await state_of(db)) > 85


def test_a_write_that_names_an_unreadable_key_is_not_replayed(small: Nodes, tmp_path: Path) -> None:
    with small:
        small.write({b"k0300": b"new", b"k0600": b"new"})
        small.write({b"k0601": b"new"})

    saved = salvage([with_lost_leaf(small, b"k0300")], tmp_path / "backup")

    assert [saved.pairs.get(key) for key in (b"k0300", b"k0600", b"k0601")] == [None, b"value", b"new"]
    assert list(saved.doubtful) == [(b"k0600", b"k0600\0")]


def test_a_damaged_long_value_costs_no_later_write_of_another_key(tmp_path: Path) -> None:
    with Nodes(tmp_path) as nodes:
        nodes.write({KEYS[5]: b"x" * 50_000, KEYS[6]: b"old"})
        nodes.checkpoint()
        nodes.write({KEYS[6]: b"new"})
    file = nodes.paths[0] / DATA
    zero(file, used_pages(file)["overflow"][1])

    saved = salvage(nodes.paths, tmp_path / "backup")

    assert saved.pairs == {KEYS[6]: b"new"}
    assert (list(saved.missing), list(saved.doubtful)) == ([(KEYS[5], KEYS[5] + b"\0")], [])


def test_a_lock_whose_primary_is_unreadable_is_listed(small: Nodes, tmp_path: Path) -> None:
    with small:
        small.leave_locks(b"k0300", b"k1500", commit_primary=True)
        small.checkpoint()
    node = small.paths[0]

    zero(node / DATA, leaf_with(node / DATA, b"k0301"))
    saved = salvage([node], tmp_path / "backup")

    assert [(lock.key, lock.primary) for lock in saved.locks] == [(b"k1500", b"k0300")]
    assert saved.pairs[b"k1500"] == b"value"
    assert b"k1500" in saved.doubtful


def test_the_leaves_below_a_lost_branch_are_found(single: Written, tmp_path: Path) -> None:
    (node,) = single.copy(tmp_path)
    for page in used_pages(node / DATA)["inner"]:
        zero(node / DATA, page)

    assert is_whole(salvage([node], tmp_path / "backup"), single.model)


def is_whole(saved: Saved, model: State) -> bool:
    return saved.pairs == model and not saved.missing and not saved.doubtful


def damage_entry(node: Path, value: bytes) -> None:
    (segment,) = [path for path in (node / "worker-00/wal").iterdir() if value in path.read_bytes()]
    flip(segment, segment.read_bytes().index(value))


def test_an_unreadable_entry_that_is_applied_costs_nothing(small: Nodes, tmp_path: Path) -> None:
    with small:
        small.write({b"k0001": b"applied"})
        small.checkpoint()
    damage_entry(small.paths[0], b"applied")

    assert is_whole(salvage(small.paths, tmp_path / "backup"), small.model)


def test_the_replay_of_a_region_stops_at_its_first_unreadable_entry(small: Nodes, tmp_path: Path) -> None:
    with small:
        small.write({b"k0001": b"before"})
        small.write({b"k0002": b"unreadable"})
        small.write({b"k0003": b"after"})
        small.write({b"k0800": b"other region"})
    damage_entry(small.paths[0], b"unreadable")

    saved = salvage(small.paths, tmp_path / "backup")

    assert saved.pairs == small.model | {b"k0002": b"value", b"k0003": b"value"}
    assert list(saved.doubtful) == [(b"", b"k0700")]


@pytest.mark.parametrize("options", [(), ("--skip-damaged",)])
async def test_abandoned_writes_have_no_effect(small: Nodes, tmp_path: Path, options: tuple[str, ...]) -> None:
    with small:
        small.write({b"k0001": b"abandoned"})
    write_condition(small.paths[0] / "worker-00", Condition(finding="withdrawn", abandoned={1: 1}))

    assert run("backup", tmp_path / "backup", "--data-dir", small.paths[0], *options) == 0

    assert (await restored(tmp_path / "backup"))[b"k0001"] == b"value"


def overwrite(path: Path) -> None:
    path.write_bytes(b"\x55" * max(path.stat().st_size if path.exists() else 0, 100))


@pytest.mark.parametrize("harm", [overwrite, lambda path: path.unlink(missing_ok=True)], ids=["overwritten", "removed"])
@pytest.mark.slow
def test_any_single_file_may_be_lost(single: Written, tmp_path: Path, harm: Callable[[Path], Any]) -> None:
    files = {path.relative_to(single.paths[0]) for path in single.paths[0].glob("[mw]*/**/*") if path.is_file()}
    files |= {Path("START"), Path("worker-00/CONDITION"), DATA.with_name(HEAD_FILE)}
    newest_segments = {max(file for file in files if file.parent == one.parent) for one in files if "wal" in one.parts}
    # The removal of the newest segment is like an earlier content of the whole log.
    for number, file in enumerate(sorted(files if harm is overwrite else files - newest_segments)):
        if file.parts[0] != "worker-01":
            (node,) = single.copy(tmp_path / str(number))
            harm(node / file)

            saved = salvage([node], tmp_path / str(number) / "backup")

            assert not saved.unlisted(single.model), file
            assert saved.share(single.model) > (0.25 if file.parts[0] == "worker-00" else 0.99), file


def test_a_lost_control_plane_costs_only_the_settings_and_users(
    single: Written, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (node,) = single.copy(tmp_path)
    overwrite(node / "manifest/lmdb/data.mdb")

    assert run("backup", tmp_path / "backup", "--data-dir", node, "--skip-damaged") == 12

    assert capsys.readouterr().out.splitlines()[1:] == [
        "this backup has losses, so its restore needs --accept-loss",
        "missing: the settings, users and roles",
        "the backup has every acknowledged write",
    ]
    assert (tmp_path / "backup").stat().st_mode & 0o077 == 0


@pytest.mark.slow
@pytest.mark.parametrize("given", [2, 3])
def test_an_intact_replica_wins_over_a_damaged_replica(three: Written, tmp_path: Path, given: int) -> None:
    nodes = three.copy(tmp_path)[:given]
    for node, key in zip(nodes, (b"k0699-0", b"k1300"), strict=False):
        zero(node / DATA, leaf_with(node / DATA, key))

    saved = salvage(nodes, tmp_path / "backup")

    assert is_whole(saved, three.model)
    assert Directory(tmp_path / "backup").need_index().format == PARTIAL_FORMAT


def test_a_replica_with_a_damaged_log_does_not_count_for_the_majority(tmp_path: Path) -> None:
    with Nodes(tmp_path, 3) as nodes:
        nodes.write({b"k0001": b"old"})
        del nodes.stores[1]
        nodes.write({b"k0001": b"unreadable"})
    damage_entry(nodes.paths[0], b"unreadable")

    assert list(salvage(nodes.paths[:2], tmp_path / "two").doubtful) == [(b"", b"k0700")]
    assert is_whole(salvage(nodes.paths, tmp_path / "three"), nodes.model)
