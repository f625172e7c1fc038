"""When the supervisor takes a router for hanging."""

import os
from collections.abc import Collection
from contextlib import closing
from pathlib import Path

from nokv.node.supervision.hanging_routers import SILENT_CHECKS_MAX, Activity, HangingRouters, activity_of
from nokv.status.process_status import ProcessStatus, SupervisorMetrics, router_name
from nokv.status.status_file import StatusFileWriter

FIRST, SECOND = 100, 101


class Routers:
    """Two routers that have each written a status, on a clock that the test advances."""

    def __init__(self, run_dir: Path, status_ms: int = 1000) -> None:
        self._run_dir = run_dir
        self._now_ms = 0
        self._activity = Activity(busy=False, cpu_ms=0)
        self._hanging = HangingRouters(str(run_dir), 2, status_ms, lambda _pid: self._activity)
        self.running = {FIRST, SECOND}
        self.run(1, writing=self.running)

    def run(self, steps: int, *, writing: Collection[int], step_ms: int = 1000, cpu_ms: int | None = None) -> list[int]:
        """The routers that were reported. `cpu_ms`: the routers are busy, and get this CPU time in each step."""
        found = []
        for _ in range(steps):
            self._now_ms += step_ms
            self._activity = Activity(cpu_ms is not None, self._activity.cpu_ms + (cpu_ms or 0))
            for pid in writing:
                with closing(StatusFileWriter(self._run_dir, router_name(pid - FIRST))) as writer:
                    writer.write(ProcessStatus(pid, self._now_ms, 0, 0, 0, 0, SupervisorMetrics("", (), ())))
            found += self._hanging.check(self._now_ms, self.running)
        return found


def test_a_router_hangs_if_it_stays_silent_while_another_router_works(tmp_path: Path) -> None:
    routers = Routers(tmp_path)
    assert routers.run(SILENT_CHECKS_MAX - 1, writing=[SECOND]) == []
    assert routers.run(1, writing=[FIRST, SECOND]) == []
    assert routers.run(SILENT_CHECKS_MAX - 1, writing=[SECOND]) == []
    assert routers.run(1, writing=[SECOND]) == [FIRST]


def test_a_pause_of_all_routers_or_of_the_machine_is_no_hang(tmp_path: Path) -> None:
    routers = Routers(tmp_path)
    assert routers.run(60, writing=[]) == []
    assert routers.run(1, writing=[SECOND]) == [], "one router continues before the other"
    assert routers.run(1, writing=[SECOND], step_ms=3_600_000) == []


def test_a_router_that_waits_for_a_cpu_does_not_hang(tmp_path: Path) -> None:
    assert Routers(tmp_path).run(60, writing=[SECOND], cpu_ms=10) == []


def test_a_router_in_an_endless_loop_hangs(tmp_path: Path) -> None:
    assert Routers(tmp_path).run(SILENT_CHECKS_MAX + 1, writing=[SECOND], cpu_ms=1000) == [FIRST]


def test_a_restarted_router_is_not_judged_by_the_status_of_the_previous_process(tmp_path: Path) -> None:
    routers = Routers(tmp_path)
    routers.running = {200, SECOND}
    assert routers.run(60, writing=[SECOND]) == []


def test_routers_may_be_silent_for_longer_if_they_report_less_often(tmp_path: Path) -> None:
    assert Routers(tmp_path, status_ms=30_000).run(60, writing=[SECOND]) == []


def test_a_running_process_is_busy_and_has_used_cpu_time() -> None:
    activity = activity_of(os.getpid())
    assert activity.busy and activity.cpu_ms > 0
