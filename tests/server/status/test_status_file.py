"""Status files: a reader always finds the newest complete status, and never an incomplete one."""

import os
import random
import threading
from pathlib import Path

import pytest

from nokv.proto.ids import RegionId, WorkerId
from nokv.proto.stats import RegionTraffic, WorkerStats
from nokv.status import status_file
from nokv.status.process_status import TRAFFIC_REGIONS_MAX, ProcessStatus, RaftMetrics, WorkerMetrics
from nokv.status.status_file import StatusFileError, StatusFileReader, StatusFileWriter


def status(number: int, *, regions: int = 0) -> ProcessStatus:
    traffic = tuple(
        RegionTraffic(RegionId((1 << 52) + at), WorkerId(255), 1 << 52, 1 << 52, 1 << 60, 1 << 40)
        for at in range(regions)
    )
    return ProcessStatus(
        7, number, number, number, number, number, WorkerMetrics(WorkerId(0), WorkerStats(), RaftMetrics(), traffic)
    )


def test_a_reader_returns_the_newest_status(tmp_path: Path) -> None:
    reader = StatusFileReader(tmp_path, "worker-0")
    assert reader.read() is None
    writer = StatusFileWriter(tmp_path, "worker-0")
    assert reader.read() is None
    for number in range(1, 6):
        writer.write(status(number))
        assert reader.read() == status(number)
        assert reader.read() is reader.read()
    assert StatusFileReader(tmp_path, "worker-0").read() == status(5)
    assert status_file.names(tmp_path) == ["worker-0"]


def test_a_restarted_process_continues_the_same_file(tmp_path: Path) -> None:
    first = StatusFileWriter(tmp_path, "router")
    reader = StatusFileReader(tmp_path, "router")
    for number in range(1, 4):
        first.write(status(number))
    assert reader.read() == status(3)
    first.close()
    StatusFileWriter(tmp_path, "router").write(status(9))
    assert reader.read() == status(9)


@pytest.mark.parametrize("seed", range(20))
def test_if_the_writer_dies_in_the_middle_the_previous_status_is_read(tmp_path: Path, seed: int) -> None:
    """The older slot is read whatever part of the newer one is damaged."""
    writer = StatusFileWriter(tmp_path, "manifest")
    writer.write(status(1))
    writer.write(status(2))
    rng = random.Random(seed)
    path = status_file.directory_of(tmp_path) / "manifest.beat"
    slot = status_file.HEAD_BYTES + 2 % 2 * status_file.SLOT_BYTES
    with path.open("r+b") as file:
        file.seek(slot + 8 + rng.randrange(40))
        torn = bytes(255 - byte for byte in file.read(4))
        file.seek(-4, os.SEEK_CUR)
        file.write(torn)
    reader = StatusFileReader(tmp_path, "manifest")
    assert reader.read() == status(1)
    StatusFileWriter(tmp_path, "manifest").write(status(3))
    assert reader.read() == status(3)


def test_a_concurrent_reader_sees_only_complete_statuses_in_order(tmp_path: Path) -> None:
    writer, reader = StatusFileWriter(tmp_path, "worker-1"), StatusFileReader(tmp_path, "worker-1")
    last = 3000

    def write() -> None:
        for number in range(1, last + 1):
            writer.write(status(number, regions=number % 50))

    thread = threading.Thread(target=write)
    thread.start()
    seen = 0
    while seen < last:
        found = reader.read()
        if found is None:
            continue
        assert found == status(found.boot_ms, regions=found.boot_ms % 50)
        assert found.boot_ms >= seen
        seen = found.boot_ms
    thread.join()


def test_the_status_of_a_worker_with_the_most_regions_fits(tmp_path: Path) -> None:
    full = status(1, regions=TRAFFIC_REGIONS_MAX)
    StatusFileWriter(tmp_path, "worker-2").write(full)
    assert StatusFileReader(tmp_path, "worker-2").read() == full


def test_another_format_is_not_read(tmp_path: Path) -> None:
    StatusFileWriter(tmp_path, "router").write(status(1))
    path = status_file.directory_of(tmp_path) / "router.beat"
    with path.open("r+b") as file:
        file.seek(7)
        file.write(bytes([status_file.FORMAT + 1]))
    assert StatusFileReader(tmp_path, "router").read() is None


def test_if_no_file_can_be_created_there_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "beats").write_text("in the way")
    with pytest.raises(StatusFileError):
        StatusFileWriter(tmp_path, "router")


def test_clear_removes_only_status_files(tmp_path: Path) -> None:
    StatusFileWriter(tmp_path, "router")
    (status_file.directory_of(tmp_path) / "notes").write_text("mine")
    status_file.clear(tmp_path)
    assert os.listdir(status_file.directory_of(tmp_path)) == ["notes"]
    (status_file.directory_of(tmp_path) / "notes").unlink()
    status_file.clear(tmp_path)
    assert not status_file.directory_of(tmp_path).exists()
    status_file.clear(tmp_path)
