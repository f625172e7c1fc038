"""The check of the control plane's files, on virtual time."""

import pytest

from nokv.manifest.core import ManifestCore
from nokv.proto.frame import Kind
from nokv.proto.replication.scrub import ScrubRequest, ScrubStatus
from nokv.status.scrub import CONTROL_DAMAGED, scrub_problems
from nokv.storage.engine import StorageError
from nokv.workers.scrub.scrubber import START_DELAY_MS
from tests.server.manifest.cores import Cores


def status(cores: Cores, store_id: int) -> ScrubStatus:
    found = cores.core(store_id).node_status(cores.now_ms).control_scrub
    assert found is not None
    return found


def events(core: ManifestCore) -> list[str]:
    return [one.type.name for one in core.host.journal.take() if one.type.name.startswith("control_files")]


def test_a_requested_check_reports_a_damaged_log_and_the_store_continues() -> None:
    cores = Cores(3)
    cores.leader()
    disk = cores.nodes[2].disk
    segment = disk.names()[0]
    disk.overwrite(segment, 40, bytes([disk.read(segment, 40, 1)[0] ^ 1]))

    for store_id in (1, 2):
        cores.ask_store(store_id, Kind.SCRUB, ScrubRequest(7))
    cores.until(lambda: status(cores, 1).finished == status(cores, 2).finished == (7,))

    nodes = [cores.core(store_id).node_status(cores.now_ms) for store_id in cores.nodes]
    assert [(by, problem.kind) for by, problem in scrub_problems(nodes)] == [(2, CONTROL_DAMAGED)]
    assert (events(cores.core(1)), events(cores.core(2))) == (["control_files_intact"], ["control_files_damaged"])
    assert cores.routes(2).stores


@pytest.mark.slow
def test_the_files_are_checked_once_soon_after_the_start() -> None:
    cores = Cores(1)

    cores.run(START_DELAY_MS - 1000)
    assert not status(cores, 1).is_checked
    cores.run(3000)

    assert events(cores.core(1)) == ["control_files_intact"]


@pytest.mark.slow
def test_a_check_that_fails_for_another_reason_reports_no_damage_and_is_repeated() -> None:
    cores = Cores(1)
    cores.leader()
    cores.nodes[1].disk.fail_next("read", StorageError("Too many open files"))

    cores.ask_store(1, Kind.SCRUB, ScrubRequest(7))
    cores.run(START_DELAY_MS + 2000)

    assert events(cores.core(1)) == ["control_files_unchecked", "control_files_intact"]
    assert status(cores, 1).finished == (7,)
