"""The findings about a stopped node's data on a real disk. Only for damaged data, the remedy is a new store."""

import os
import struct
from pathlib import Path

import pytest
from google_crc32c import extend

from nokv.cli.doctor.data_checks import check_data
from nokv.cli.doctor.data_facts import data_facts
from nokv.cli.doctor.finding import Finding, Level
from nokv.storage.engine import REJOIN_REMEDY, ColumnFamily
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.wal.segments import segment_name


def lose_power_in_a_commit(part: Path) -> None:
    """Change the data as if the machine had lost power during a commit and the node had not started since."""
    engine = LmdbEngine(part / "lmdb")
    for value in (b"1", b"2"):
        kept = (part / "lmdb" / "head").read_bytes()
        engine.put(ColumnFamily.WRITE, b"k", value)
        engine.checkpoint()
    engine.close()
    (part / "lmdb" / "head").write_bytes(kept)


def complaints(node: Path) -> list[Finding]:
    return [finding for finding in check_data([data_facts(node, deep=False)]) if finding.level is not Level.OK]


def test_healthy_data_on_disk_have_no_findings(node: Path) -> None:
    assert complaints(node) == []


@pytest.mark.parametrize("part", ["manifest", "worker-00"])
def test_a_node_that_lost_power_during_a_commit_has_no_findings(node: Path, part: str) -> None:
    lose_power_in_a_commit(node / part)
    assert complaints(node) == []


@pytest.mark.parametrize("part", ["manifest", "worker-00"])
def test_an_interrupted_commit_is_no_damage_if_there_is_no_space_for_a_copy(
    node: Path, part: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lose_power_in_a_commit(node / part)
    monkeypatch.setattr("nokv.storage.lmdb_engine.reader.free_bytes", lambda _path: 0)
    (found,) = complaints(node)
    assert found.level is Level.UNKNOWN
    assert "set TMPDIR" in found.text
    assert found.text.endswith("start the node, which rolls the commit back")
    assert found.fix == ()


def test_a_log_of_a_newer_version_is_not_reported_as_damaged(node: Path) -> None:
    header = struct.pack("<8sIQQ", b"NOKVWAL\n", 99, 1, 1)
    (node / "worker-00" / "wal" / segment_name(1)).write_bytes(header + extend(0, header).to_bytes(4, "little"))
    (found,) = complaints(node)
    assert found.level is Level.FAIL
    assert found.text.endswith("use a matching nokv")
    assert found.fix == ()


def test_for_a_damaged_log_the_remedy_is_a_new_store(node: Path) -> None:
    header = struct.pack("<8sIQQ", b"NOKVWAL\n", 1, 1, 1)
    (node / "worker-00" / "wal" / segment_name(1)).write_bytes(header + b"\xff" * 4)
    (found,) = complaints(node)
    assert found.level is Level.FAIL
    assert found.fix == (REJOIN_REMEDY.replace("STORE --force", "1 --force"),)
    assert REJOIN_REMEDY not in found.text


def test_a_database_that_was_cut_off_is_named(node: Path) -> None:
    os.truncate(node / "worker-00" / "lmdb" / "data.mdb", 3 * 4096)
    (found,) = complaints(node)
    assert "data.mdb was cut off" in found.text
    assert found.fix[0].startswith("replace the store: run nokv-node decommission 1 --force")


def test_a_damaged_record_of_starts_is_named_with_its_remedy(node: Path) -> None:
    (node / "START").write_text("text")
    (found,) = complaints(node)
    assert "remove that file and start the node" in found.text
