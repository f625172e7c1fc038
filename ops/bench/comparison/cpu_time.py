"""Measures how much CPU time each kind of process takes in a period.

On a machine whose cores are busy, this is what limits the rate of requests, and it varies much less than the rate.
"""

import time
from collections.abc import Mapping, Sequence
from typing import Final

CLIENT: Final = "client"


def cpu_seconds(pid: int) -> float:
    """The CPU time that all threads of a process have taken, with those that have ended.

    Raises:
        OSError: there is no such process.
    """
    return time.clock_gettime((~pid << 3) | 2)  # clock_getcpuclockid() of glibc


class CpuTime:
    """The CPU time of the processes of a cluster and of its clients."""

    def __init__(self, processes: Mapping[str, Sequence[int]]) -> None:
        """`processes` are the process ids of the cluster by kind."""
        self._processes = processes
        self.seconds: dict[str, float] = {}
        """By kind, for the last period."""

    def watch(self, clients: Sequence[int], begin_s: float, end_s: float) -> None:
        """Wait until `end_s` on the monotonic clock, and measure from `begin_s` on.

        Raises:
            OSError: a process has ended before.
        """
        processes = {CLIENT: clients, **self._processes}
        began = self._read(processes, begin_s)
        ended = self._read(processes, end_s)
        self.seconds = {kind: ended[kind] - began[kind] for kind in processes}

    def _read(self, processes: Mapping[str, Sequence[int]], at_s: float) -> dict[str, float]:
        time.sleep(max(0.0, at_s - time.monotonic()))
        return {kind: sum(map(cpu_seconds, pids)) for kind, pids in processes.items()}
