"""The damaged files of a worker are replaced safely."""

from pathlib import Path

import pytest

from nokv.config import NodeConfig
from nokv.runtime import fault_sites
from nokv.runtime.exit_codes import EXIT_DATA_DIR
from nokv.storage.datadir import Condition, missing_files, read_condition, start_obstacle, write_condition
from nokv.storage.disk import RealDisk
from nokv.storage.engine import CorruptionError, StorageError
from nokv.storage.keys import decode_key
from nokv.storage.wal.log import Wal
from nokv.storage.wal.segments import segment_name
from nokv.storage.worker_files import ASIDE, RECORDS_PER_LOG, aside_bytes, discard_files, replace_files
from nokv.workers.damage.process import AsideFiles, load_findings
from tests.processes.waiting import wait_until

FILES = ("lmdb/data.mdb", f"wal/{segment_name(1)}", f"wal/{segment_name(2)}")


@pytest.fixture
def part(tmp_path: Path) -> Path:
    for name in FILES:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(b"damaged")
    write_condition(tmp_path, Condition("a finding"))
    return tmp_path


@pytest.mark.parametrize("steps", range(len(FILES) + 1))
def test_an_interrupted_replacement_is_completed_and_keeps_the_old_files(part: Path, steps: int) -> None:
    passed: list[str] = []

    def fail(name: str) -> None:
        if name.startswith("repair."):
            passed.append(name)
        if len(passed) > steps:
            raise StorageError(name)

    fault_sites.arm(fail)
    try:
        with pytest.raises(StorageError):
            replace_files(part)
    finally:
        fault_sites.arm(None)
    assert "being replaced" in missing_files(part)
    assert start_obstacle(part) == ""

    replace_files(part)

    assert missing_files(part) == ""
    assert read_condition(part) == Condition(replacements=1)
    assert {(part / ASIDE / name).read_bytes() for name in FILES} == {b"damaged"}
    wal = Wal(RealDisk(part / "wal"))
    assert wal.durable_position == RECORDS_PER_LOG
    wal.close()


def test_only_the_last_files_are_kept_and_only_while_there_is_space(part: Path) -> None:
    replace_files(part)
    replace_files(part)
    assert not (part / ASIDE / FILES[2]).exists()
    aside = AsideFiles(NodeConfig(), part)

    aside.observe(free_bytes=1 << 40)
    assert aside_bytes(part)
    aside.observe(free_bytes=1 << 30)

    wait_until(lambda: not (part / ASIDE).exists(), "the deletion")


def test_a_missing_file_stops_the_worker_in_spite_of_a_finding(part: Path) -> None:
    (part / FILES[0]).unlink()
    assert "are missing" in start_obstacle(part)


def test_a_record_that_cannot_be_decoded_is_no_proof_of_damage(tmp_path: Path) -> None:
    with pytest.raises(CorruptionError) as raised:
        decode_key(b"no key")

    assert load_findings(tmp_path).process_ends(raised.value, None) == EXIT_DATA_DIR
    assert read_condition(tmp_path) == Condition()


def test_the_time_of_a_repair_is_stored_and_a_full_disk_does_not_change_it(part: Path) -> None:
    assert load_findings(part).repair_age_ms(5000) == -1

    replace_files(part, wall_ms=1000)
    discard_files(part)

    assert load_findings(part).repair_age_ms(5000) == 4000
