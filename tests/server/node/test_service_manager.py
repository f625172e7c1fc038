"""What the service manager is told: when the node is ready, that a recovery needs more time, and that no process
hangs."""

import os
import select
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from nokv.node.supervision.service_manager import EXTEND_EVERY_MS, LATE_MS, ServiceManager, watchdog_ms
from nokv.status.process_status import ProcessStatus, SupervisorMetrics
from nokv.status.status_file import StatusFileReader, StatusFileWriter
from nokv.testing.cluster import LocalCluster
from tests.processes.waiting import wait_until


class Manager:
    """The service manager's end of the socket."""

    def __init__(self, address: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind("\0" + address[1:] if address.startswith("@") else address)
        self._socket.setblocking(False)
        self.address = address

    def said(self) -> list[str]:
        found = []
        while select.select([self._socket], [], [], 0)[0]:
            found += self._socket.recv(4096).decode().split("\n")
        return found

    def close(self) -> None:
        self._socket.close()


@pytest.fixture(params=["path", "abstract"])
def manager(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Manager]:
    made = Manager(f"@nokv-test-{os.getpid()}" if request.param == "abstract" else str(tmp_path / "s"))
    yield made
    made.close()


def write_status(run_dir: Path, name: str, pid: int, *, age_ms: int = 0) -> None:
    writer = StatusFileWriter(run_dir, name)
    boot_ms = time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000 - age_ms
    writer.write(ProcessStatus(pid, boot_ms, 0, 0, 0, 0, SupervisorMetrics("serving", (), ())))
    writer.close()


def test_each_phase_of_a_node_is_reported(manager: Manager, tmp_path: Path) -> None:
    service = ServiceManager({"NOTIFY_SOCKET": manager.address}, str(tmp_path), [])
    service.set_phase("starting")
    service.tick(0)
    assert manager.said() == ["STATUS=starting", "EXTEND_TIMEOUT_USEC=30000000"]
    service.set_phase("starting")
    service.tick(EXTEND_EVERY_MS - 1)
    assert manager.said() == [], "nothing has changed"
    assert service.wait_ms(EXTEND_EVERY_MS - 100) == 100
    service.tick(EXTEND_EVERY_MS)
    assert manager.said() == ["EXTEND_TIMEOUT_USEC=30000000"]
    service.set_phase("serving")
    service.tick(EXTEND_EVERY_MS + 1)
    assert manager.said() == ["READY=1", "STATUS=serving", f"MAINPID={os.getpid()}"]
    assert service.wait_ms(0) is None, "without a watchdog there are no further messages"
    service.set_phase("draining")
    assert manager.said() == ["STOPPING=1", "STATUS=draining"]
    service.set_phase("leaving")
    assert manager.said() == ["STOPPING=1", "STATUS=leaving"]


def test_watchdog_messages_stop_if_a_running_process_hangs(manager: Manager, tmp_path: Path) -> None:
    """A process that has ended, or has not written a status since its start, is no reason to restart
    the healthy ones."""
    environ = {"NOTIFY_SOCKET": manager.address, "WATCHDOG_USEC": "3000000"}
    service = ServiceManager(environ, str(tmp_path), ["router", "worker-0"])
    service.set_phase("serving")
    manager.said()
    router, worker, next_worker = 11, 12, 13
    write_status(tmp_path, "router", router)
    service.tick(1000, {router, worker})
    assert manager.said() == ["WATCHDOG=1", "STATUS=serving"], "it has not written a status yet"
    write_status(tmp_path, "worker-0", worker, age_ms=LATE_MS + 1000)
    service.tick(2000, {router, worker})
    assert manager.said() == ["STATUS=not responding: worker-0"], "it hangs"
    service.tick(3000, {router})
    assert manager.said() == ["WATCHDOG=1", "STATUS=serving"], "it has ended"
    service.tick(4000, {router, next_worker})
    assert manager.said() == ["WATCHDOG=1", "STATUS=serving"], "the restarted process is reading its log"
    assert service.wait_ms(4000) == 1000, "three messages in an interval"


def test_a_restart_in_the_same_process_is_no_stop_and_feeds_the_watchdog(manager: Manager, tmp_path: Path) -> None:
    service = ServiceManager({"NOTIFY_SOCKET": manager.address, "WATCHDOG_USEC": "3000000"}, str(tmp_path), [])
    for phase, first in (("restarting", "RELOADING=1"), ("starting", "STATUS=starting")):
        service.set_phase(phase)
        service.tick(0)
        said = manager.said()
        assert (said[0], said[-2:]) == (first, ["EXTEND_TIMEOUT_USEC=30000000", "WATCHDOG=1"])
        assert service.wait_ms(0) == 1000


def test_a_service_manager_that_does_not_listen_is_no_error(tmp_path: Path) -> None:
    alone = ServiceManager({}, str(tmp_path), ["router"])
    alone.set_phase("serving")
    alone.tick(0)
    assert (alone.failed_sends, alone.wait_ms(0)) == (0, None)
    deaf = ServiceManager({"NOTIFY_SOCKET": str(tmp_path / "gone")}, str(tmp_path), [])
    deaf.set_phase("serving")
    assert deaf.failed_sends == 1


@pytest.mark.parametrize(
    ("environ", "wanted"),
    [
        ({}, 0),
        ({"WATCHDOG_USEC": "20000000"}, 20_000),
        ({"WATCHDOG_USEC": "20000000", "WATCHDOG_PID": "77"}, 20_000),
        ({"WATCHDOG_USEC": "20000000", "WATCHDOG_PID": "78"}, 0),
        ({"WATCHDOG_USEC": "never"}, 0),
    ],
)
def test_the_watchdog_interval_is_read_from_the_environment(environ: dict[str, str], wanted: int) -> None:
    assert watchdog_ms(environ, 77) == wanted


@pytest.mark.processes
@pytest.mark.soak
def test_a_real_node_reports_that_it_is_ready_and_that_its_workers_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = Manager(str(tmp_path / "s"))
    said: list[str] = []

    def heard(*words: str) -> bool:
        said.extend(service.said())
        return all(word in said for word in words)

    monkeypatch.setenv("NOTIFY_SOCKET", service.address)
    monkeypatch.setenv("WATCHDOG_USEC", "600000")
    cluster = LocalCluster(nodes=1, workers=2)
    try:
        cluster.start()
        wait_until(lambda: heard("READY=1"), "the node to be ready")
        assert said[0] == "STATUS=starting" and f"MAINPID={cluster.nodes[0].pid}" in said
        wait_until(lambda: heard("WATCHDOG=1"), "a watchdog message")
        status_file = StatusFileReader(cluster.run_root / "n1", "worker-1")
        wait_until(lambda: status_file.read() is not None, "its first status")
        worker = cluster.nodes[0].children("worker")[1]
        worker.suspend()
        wait_until(lambda: heard("STATUS=not responding: worker-1"), "the stopped worker to be reported")
        said.clear()
        worker.resume()
        wait_until(lambda: heard("WATCHDOG=1"), "watchdog messages again")
        assert cluster.nodes[0].stop() == 0
        assert heard("STOPPING=1", "STATUS=draining")
    finally:
        cluster.stop()
        service.close()
