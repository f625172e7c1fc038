"""Finds routers that hang while other routers of the node work, so that the supervisor can replace them.

The kernel gives a hanging router its share of the new connections for as long as the process exists. The other routers
keep the node's leaderships alive, so no other node takes over.

An old status file does not prove that a router hangs, because the whole machine may have been paused. So each check
adds at most one interval to the time for which a router has been silent, and a new status resets that time.

- A check counts only if another router has written a status since the previous check. A single router, and the
  routers of a paused node, never count as hanging.
- If the router waits for a CPU or for the disk, only the CPU time that it has used counts as silence. So an overloaded
  machine does not look like a hang.
- A router that has not written a status since its start does not count as hanging: it may have no status file.
"""

from collections.abc import Callable, Container, Mapping
from typing import Final

import psutil
from msgspec import Struct

from nokv.status.process_status import router_name
from nokv.status.status_file import StatusFileReader

CHECK_MS: Final = 1000
"""Minimum time between two checks."""
SILENT_CHECKS_MAX: Final = 5
"""A router hangs if it has been silent for this number of intervals."""


class Activity(Struct, frozen=True):
    """The kernel's view of a process. `busy` says that the process runs, or waits for a CPU or for the disk."""

    busy: bool
    cpu_ms: int


def activity_of(pid: int) -> Activity:
    """The activity of a child. If the system does not reveal it, the child counts as waiting for a CPU."""
    try:
        process = psutil.Process(pid)
        times = process.cpu_times()
        busy = process.status() in (psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP)
    except psutil.Error, OSError:
        return Activity(busy=True, cpu_ms=0)
    return Activity(busy, int((times.user + times.system) * 1000))


class _Silence(Struct):
    """The time of a router's last status, how long it has been silent, and its CPU time at the last counted check."""

    status_ms: int
    silent_ms: int = 0
    cpu_ms: int | None = None


class HangingRouters:
    """Compares the status files of a node's routers."""

    def __init__(
        self, run_dir: str, routers: int, status_ms: int, activity: Callable[[int], Activity] = activity_of
    ) -> None:
        """`status_ms` is the time between two statuses of a router."""
        self._readers: Final = [StatusFileReader(run_dir, router_name(index)) for index in range(routers)]
        self._interval_ms: Final = max(CHECK_MS, status_ms)
        self._activity: Final = activity

        self._silences: Mapping[int, _Silence] = {}  # by process id
        self._next_ms = 0

    def wait_ms(self, now_ms: int) -> int:
        """Time until the next check is due."""
        return max(0, self._next_ms - now_ms)

    def check(self, now_ms: int, running: Container[int]) -> list[int]:
        """The process ids of the routers that hang, if a check is due.

        `running` has the process ids of the children.
        """
        if now_ms < self._next_ms:
            return []
        self._next_ms = now_ms + self._interval_ms
        silent: dict[int, _Silence] = {}
        fresh: dict[int, _Silence] = {}
        for reader in self._readers:
            status = reader.read()
            if status is None or status.pid not in running:
                continue
            before = self._silences.get(status.pid)
            if before is not None and before.status_ms == status.boot_ms:
                silent[status.pid] = before
            else:
                fresh[status.pid] = _Silence(status.boot_ms)
        self._silences = silent | fresh
        if not fresh:
            return []
        for pid, silence in silent.items():
            self._count(silence, self._activity(pid))
        return [pid for pid, silence in silent.items() if silence.silent_ms >= SILENT_CHECKS_MAX * self._interval_ms]

    def _count(self, silence: _Silence, activity: Activity) -> None:
        used_ms = 0 if silence.cpu_ms is None else max(0, activity.cpu_ms - silence.cpu_ms)
        silence.silent_ms += min(used_ms, self._interval_ms) if activity.busy else self._interval_ms
        silence.cpu_ms = activity.cpu_ms
