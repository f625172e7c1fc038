"""The files of a backup: truncated files are continued, and damaged files are refused."""

import asyncio
from pathlib import Path
from typing import cast

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv import AsyncClient, SnapshotTooOldError
from nokv.backup.blocks import FILE_HEAD, Change, Scan, encode_block, encode_end
from nokv.backup.dump import PAGE, back_up
from nokv.backup.errors import BackupDamagedError, BackupRefusedError
from nokv.backup.files import Directory, PartWriter, chain, overlay, state_in
from nokv.backup.index import CHAIN_MAX, FORMAT, BackupIndex, Parent, Part, decode, encode, parts_of
from nokv.backup.restore import BATCH_KEYS, batches, verify
from nokv.cli.cluster.backup import run_or_refuse
from nokv.cli.common.entry import CommandError
from nokv.client.limits import Limits
from nokv.runtime.exit_codes import EXIT_DEGRADED
from nokv.runtime.topology import presplit
from nokv.testing import AsyncMemoryClient
from tests.cli.top.sample_maker import STORES

changes_lists = st.dictionaries(
    st.binary(max_size=12), st.tuples(st.none() | st.binary(max_size=40), st.integers(0, 1 << 50)), max_size=30
).map(lambda found: [(key, *found[key]) for key in sorted(found)])


def written(*blocks: list[Change]) -> bytes:
    return FILE_HEAD + b"".join(map(encode_block, blocks)) + encode_end(sum(map(len, blocks)))


@pytest.mark.slow
@given(changes_lists, st.integers(1, 7))
def test_a_part_contains_the_changes_that_were_written(changes: list[Change], per_block: int) -> None:
    blocks = [changes[at : at + per_block] for at in range(0, len(changes), per_block)]
    scan = Scan("x", written(*blocks))
    assert [change for block in scan for change in block] == changes
    assert scan.complete and scan.changes == len(changes)


@pytest.mark.slow
@given(changes_lists.filter(bool), st.data())
def test_a_truncated_part_yields_only_complete_blocks(changes: list[Change], data: st.DataObject) -> None:
    content = written(changes[:5], changes[5:]) if changes[5:] else written(changes)
    cut = data.draw(st.integers(0, len(content) - 1))
    scan = Scan("x", content[:cut])
    found = [change for block in scan for change in block]
    assert not scan.complete
    assert found == changes[: len(found)]
    assert scan.good_bytes <= cut


@pytest.mark.slow
@given(changes_lists.filter(bool), st.data())
def test_a_flipped_bit_is_never_read_as_data(changes: list[Change], data: st.DataObject) -> None:
    content = bytearray(written(changes))
    at = data.draw(st.integers(0, len(content) - 1))
    content[at] ^= 1 << data.draw(st.integers(0, 7))
    try:
        scan = Scan("x", bytes(content))
        found = [change for block in scan for change in block]
    except BackupDamagedError:
        return
    assert not scan.complete, "only a damaged length can look like the end of a truncated file"
    assert found == [] or found == changes


def test_keys_out_of_order_and_data_after_the_end_are_damage() -> None:
    for content in (written([(b"b", b"1", 0)], [(b"a", b"2", 0)]), written([(b"a", b"1", 0)]) + b"x"):
        with pytest.raises(BackupDamagedError):
            list(Scan("x", content))


# ---- folders --------------------------------------------------------------------------------------------------------


def make(
    path: Path, changes: list[Change], *, ts: int, parent: Parent | None = None, boundary: bytes = b"m"
) -> Directory:
    """A complete backup of two parts."""
    path.mkdir(parents=True)
    folder = Directory(path)
    bounds = ((b"", boundary), (boundary, b""))
    parts = [Part(f"part-{at}.nkb", low.hex(), high.hex()) for at, (low, high) in enumerate(bounds)]
    index = BackupIndex(FORMAT, 7, ts, "2026-01-01T00:00:00Z", "0", tuple(parts), parent)
    for part, (low, high) in zip(parts, bounds, strict=True):
        writer = PartWriter(folder, part)
        writer.add([change for change in changes if change[0] >= low and (not high or change[0] < high)])
        index = index.with_part(writer.finish())
    folder.write_index(index)
    return folder


def test_an_index_whose_parts_do_not_cover_all_keys_is_refused() -> None:
    parts = parts_of(presplit(STORES[0].id, STORES, regions=5).regions)  # type: ignore[arg-type]
    index = BackupIndex(FORMAT, 1, 5, "now", "0", parts)
    assert decode("x", encode(index)) == index and not index.complete
    for bad in (parts[1:], parts[:-1], (parts[0], *parts[2:]), ()):
        with pytest.raises(BackupDamagedError, match="do not cover"):
            decode("x", encode(msgspec.structs.replace(index, parts=bad)))
    with pytest.raises(BackupDamagedError, match="format 9"):
        decode("x", encode(msgspec.structs.replace(index, format=9)))
    with pytest.raises(BackupDamagedError):
        decode("x", b"{}")


def test_a_truncated_part_continues_after_its_last_complete_block(tmp_path: Path) -> None:
    folder, part = Directory(tmp_path), Part("p.nkb", "", "")
    writer = PartWriter(folder, part)
    writer.add([(b"a", b"1", 0)])
    writer.add([(b"b", b"2", 9)])
    writer.close()
    path = tmp_path / "p.nkb"
    path.write_bytes(path.read_bytes()[:-3])
    again = PartWriter(folder, part)
    assert (again.last_key, again.changes) == (b"a", 1)
    again.add([(b"b", b"3", 7)])
    done = again.finish()
    assert list(folder.blocks(done)) == [[(b"a", b"1", 0)], [(b"b", b"3", 7)]]
    folder.verify(done)


def test_a_complete_part_can_be_finished_again_if_the_index_was_not_written(tmp_path: Path) -> None:
    folder, part = Directory(tmp_path), Part("p.nkb", "", "")
    writer = PartWriter(folder, part)
    writer.add([(b"a", b"1", 0)])
    first = writer.finish()
    again = PartWriter(folder, part)
    assert again.last_key == b"a"
    assert again.finish() == first


def test_damage_is_found_before_anything_is_restored(tmp_path: Path) -> None:
    folder = make(tmp_path / "b", [(b"a", b"1", 0), (b"z", b"2", 0)], ts=5)
    index = folder.need_index()
    path = folder.path.local / index.parts[1].file
    good = path.read_bytes()
    path.write_bytes(good[:-1] + bytes([good[-1] ^ 1]))
    with pytest.raises(BackupDamagedError, match="sha256"):
        folder.verify(index.parts[1])
    path.unlink()
    with pytest.raises(BackupDamagedError, match="is missing"):
        folder.verify(index.parts[1])
    with pytest.raises(BackupDamagedError, match="not a backup"):
        Directory(tmp_path).need_index()


@pytest.mark.slow
@given(st.lists(changes_lists, min_size=1, max_size=4))
def test_changes_of_newer_increments_replace_older_ones(levels: list[list[Change]]) -> None:
    """A backup and its increments, oldest first."""
    wanted: dict[bytes, Change] = {}
    merged = iter(list[Change]())
    for level in levels:
        wanted.update({change[0]: change for change in level})
        merged = overlay(merged, iter(level))
    assert list(merged) == [wanted[key] for key in sorted(wanted)]


def test_a_change_that_a_backup_repeats_is_read_once_but_two_values_of_a_key_are_damage(tmp_path: Path) -> None:
    """Scans of earlier versions could return a key twice."""
    repeated = make(tmp_path / "repeated", [(b"a", b"1", 0), (b"a", b"1", 0), (b"b", b"2", 0)], ts=5)
    assert list(state_in(verify(repeated), b"", b"")) == [(b"a", b"1", 0), (b"b", b"2", 0)]
    with pytest.raises(BackupDamagedError, match="out of order"):
        verify(make(tmp_path / "two", [(b"a", b"1", 0), (b"a", b"2", 0)], ts=5))


async def test_a_backup_has_each_key_once_after_a_transaction_has_locked_them(tmp_path: Path) -> None:
    keys = [b"%04d" % number for number in range(PAGE + 100)]
    async with AsyncMemoryClient() as db:
        await db.put_many(dict.fromkeys(keys, b"v"))
        async with db.begin() as tx:
            await tx.lock(*keys)
        assert sum(part.changes for part in (await back_up(db, tmp_path)).parts) == len(keys)


def test_an_increment_can_be_read_only_with_its_own_parent(tmp_path: Path) -> None:
    make(tmp_path / "full", [(b"a", b"1", 0), (b"b", b"2", 0), (b"z", b"3", 8)], ts=5)
    parent = Parent("../full", 5)
    one = make(tmp_path / "one", [(b"b", None, 0), (b"c", b"4", 0)], ts=6, parent=parent, boundary=b"c")
    indexes = chain(one)
    assert list(state_in(indexes, b"", b"")) == [(b"a", b"1", 0), (b"c", b"4", 0), (b"z", b"3", 8)]
    assert list(state_in(indexes, b"b", b"z")) == [(b"c", b"4", 0)]
    wrong = make(tmp_path / "wrong", [], ts=7, parent=Parent("../full", 4))
    with pytest.raises(BackupDamagedError, match="not the parent"):
        chain(wrong)
    loop = make(tmp_path / "loop", [], ts=8, parent=Parent("../loop", 8))
    with pytest.raises(BackupDamagedError, match="build on each other"):
        chain(loop)


def test_the_path_of_a_parent_need_not_be_utf_8(tmp_path: Path) -> None:
    make(tmp_path / "caf\udce9", [(b"a", b"1", 0)], ts=5)
    increment = make(tmp_path / "one", [], ts=6, parent=Parent("../caf\udce9", 5))
    assert [index.ts for _folder, index in chain(increment)] == [5, 6]


async def test_the_parent_is_found_after_a_symbolic_link_to_it_has_changed(tmp_path: Path) -> None:
    """Operators often keep a link `latest`, and the folders may be behind a link to another disk."""
    (tmp_path / "disk" / "backups").mkdir(parents=True)
    (tmp_path / "here").symlink_to("disk/backups")
    latest = tmp_path / "latest"
    async with AsyncMemoryClient() as db:
        await db.put(b"a", b"1")
        await back_up(db, tmp_path / "monday")
        latest.symlink_to("monday")
        await db.put(b"b", b"2")
        await back_up(db, tmp_path / "here" / "tuesday", since=latest)
    latest.unlink()
    latest.symlink_to("here/tuesday")
    assert [(key, value) for key, value, _expiry in state_in(chain(Directory(latest)), b"", b"")] == [
        (b"a", b"1"),
        (b"b", b"2"),
    ]


async def test_a_backup_with_too_many_parents_is_refused_before_it_begins(tmp_path: Path) -> None:
    make(tmp_path / "0", [], ts=1)
    for at in range(1, CHAIN_MAX):
        make(tmp_path / str(at), [], ts=at + 1, parent=Parent(f"../{at - 1}", at))
    with pytest.raises(BackupRefusedError, match="make a full backup"):
        await back_up(cast(AsyncClient, None), tmp_path / "more", since=tmp_path / str(CHAIN_MAX - 1))
    assert not (tmp_path / "more").exists()


def test_each_batch_belongs_to_one_region_and_respects_the_limits() -> None:
    pairs = [(b"%04d" % at, b"v", 0) for at in range(2000)]
    found = list(batches([pairs], [b"", b"0700", b"1300"], Limits()))
    assert [pair for batch in found for pair in batch] == pairs
    assert all(len(batch) <= BATCH_KEYS for batch in found)
    for boundary in (b"0700", b"1300"):
        assert not any(batch[0][0] < boundary <= batch[-1][0] for batch in found)
    big = list(batches([[(b"a", bytes(400 << 10), 0), (b"b", bytes(400 << 10), 0)]], [b""], Limits()))
    assert [len(batch) for batch in big] == [1, 1]


def test_the_command_reports_the_error_of_a_parallel_task() -> None:
    """Several parts are read at once, and Python wraps the error of such a task into an exception group."""

    async def damaged() -> None:
        raise BackupDamagedError("part 3 is damaged")

    async def work() -> None:
        async with asyncio.TaskGroup() as parts:
            parts.create_task(damaged())

    with pytest.raises(CommandError, match="part 3 is damaged") as caught:
        run_or_refuse(work())
    assert caught.value.ending == EXIT_DEGRADED


def test_a_backup_whose_snapshot_was_collected_must_start_again() -> None:
    async def work() -> None:
        raise SnapshotTooOldError("collected up to 9")

    with pytest.raises(CommandError, match="collected up to 9; start again in another directory"):
        run_or_refuse(work())
