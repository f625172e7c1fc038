"""Measures how much CPU time each kind of process, and the busiest of its threads, takes in a period.

On a machine whose cores are busy, the sum limits the rate of requests, and it varies much less than the rate. On a
machine with enough cores, the busiest thread limits the rate.
"""

import resource
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import psutil

CLIENT: Final = "client"

Thread = tuple[str, int]
"""The name of a thread in results, and its id."""


def cpu_seconds(pid: int) -> float:
    """The CPU time that all threads of a process have taken, with those that have ended.

    Raises:
        OSError: there is no such process.
    """
    return time.clock_gettime((~pid << 3) | 2)  # clock_getcpuclockid() of glibc


def children_seconds(pid: int) -> float:
    """The CPU time that the children of a process have taken, with those that have ended."""
    parent, seconds = psutil.Process(pid), 0.0
    for child in parent.children():
        with suppress(OSError):  # it has just ended, and counts below
            seconds += cpu_seconds(child.pid)
    ended = parent.cpu_times()
    return seconds + ended.children_user + ended.children_system


def thread_seconds(kind: str, pid: int) -> dict[Thread, float]:
    """The CPU time of each running thread of a process.

    Threads are named after the kind of process: "router" is the main thread, "router I/O" a thread of ZeroMQ, and
    "router other" any other thread.
    """
    found = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        try:
            title, nanoseconds = (task / "comm").read_text(), (task / "schedstat").read_text().split()[0]
        except FileNotFoundError, ProcessLookupError:
            continue  # the thread has just ended
        role = "" if int(task.name) == pid else " I/O" if title.startswith("ZMQ") else " other"
        found[kind + role, int(task.name)] = int(nanoseconds) / 1e9
    return found


class CpuTime:
    """The CPU time of the processes of a cluster and of its clients."""

    def __init__(self, processes: Mapping[str, Sequence[int]], *, with_children: bool = False) -> None:
        """`processes` are the process ids of the cluster by kind.

        Args:
            with_children: their children count too, for servers whose processes start and end at any time.
        """
        self._processes = processes
        self._with_children = with_children
        self.seconds: dict[str, float] = {}
        """By kind, for the last period."""
        self.busiest: dict[str, float] = {}
        """For the last period, the seconds of the busiest thread of each name. Clients are left out."""

    def watch(self, clients: Sequence[int], begin_s: float, end_s: float) -> None:
        """Wait until `end_s` on the monotonic clock, and measure from `begin_s` on.

        Raises:
            OSError: a process has ended before.
        """
        time.sleep(max(0.0, begin_s - time.monotonic()))
        with self._measuring({CLIENT: clients, **self._processes}):
            time.sleep(max(0.0, end_s - time.monotonic()))

    @contextmanager
    def around_children(self) -> Iterator[None]:
        """Measure a block. The clients are the child processes that end in it."""
        began = resource.getrusage(resource.RUSAGE_CHILDREN)
        with self._measuring(self._processes):
            yield
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)
        self.seconds[CLIENT] = ended.ru_utime + ended.ru_stime - began.ru_utime - began.ru_stime

    @contextmanager
    def _measuring(self, processes: Mapping[str, Sequence[int]]) -> Iterator[None]:
        began = {kind: self._seconds(kind, pids) for kind, pids in processes.items()}
        threads_began = self._threads()
        yield
        self.seconds = {kind: self._seconds(kind, pids) - began[kind] for kind, pids in processes.items()}
        self.busiest = {}
        for (name, id_), seconds in self._threads().items():
            self.busiest[name] = max(self.busiest.get(name, 0.0), seconds - threads_began.get((name, id_), 0.0))

    def _seconds(self, kind: str, pids: Sequence[int]) -> float:
        children = sum(map(children_seconds, pids)) if self._with_children and kind != CLIENT else 0.0
        return sum(map(cpu_seconds, pids)) + children

    def _threads(self) -> dict[Thread, float]:
        found: dict[Thread, float] = {}
        for kind, pids in self._processes.items():
            for pid in pids:
                found |= thread_seconds(kind, pid)
                for child in psutil.Process(pid).children() if self._with_children else ():
                    with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
                        found |= thread_seconds(kind, child.pid)
        return found
