"""Makes small calls, and samples memory and CPU time, while the steps run. It has its own process, so that a busy
client of a step does not delay its calls."""

import multiprocessing
import os
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import count
from multiprocessing.connection import Connection
from typing import Final, NamedTuple

import psutil

import nokv
from nokv.config import MIB

KEY: Final = b"observer"
PAUSE_S: Final = 0.02
SAMPLE_S: Final = 0.5
END_PERIOD: Final = "period"
END_CALLS: Final = "calls"


class FailedCall(NamedTuple):
    """A small call that has raised an error."""

    call: str
    time: str
    """When the call began, in UTC like the logs of the nodes."""
    after_s: float
    """The same, counted from the beginning of the period."""
    took_s: float
    cause: str


class Observed(NamedTuple):
    """The results of a period."""

    seconds: float
    cpu_s: float
    memory_mib: int
    p99_ms: float
    failed_calls: list[FailedCall]


class Observer:
    """The process. It ends with `close`, or with its parent."""

    def __init__(self, url: str) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipe, other_end = context.Pipe()
        self._process: Final = context.Process(target=_observe, args=(url, other_end), daemon=True)
        self._process.start()
        other_end.close()

    def take(self) -> Observed:
        """End the present period, and begin the next one."""
        self._pipe.send(END_PERIOD)
        observed: Observed = self._pipe.recv()
        return observed

    def end_calls(self) -> None:
        """Make no more calls in the present period."""
        self._pipe.send(END_CALLS)

    def close(self) -> None:
        """End the process."""
        self._process.kill()
        self._process.join()
        self._pipe.close()


class _Usage:
    """The resources that the program and its descendants have used in a period, without this process."""

    def __init__(self) -> None:
        self._program: Final = psutil.Process(os.getppid())
        self._cpu_s_of: Final[dict[int, float]] = {}
        self.memory_bytes = 0
        self.sample()
        self._earlier_cpu_s: Final = sum(self._cpu_s_of.values())

    def sample(self) -> None:
        memory_bytes = 0
        for process in (self._program, *self._program.children(recursive=True)):
            if process.pid != os.getpid():
                with suppress(psutil.NoSuchProcess):
                    memory, times = process.memory_info(), process.cpu_times()
                    memory_bytes += memory.rss - memory.shared
                    self._cpu_s_of[process.pid] = times.user + times.system
        self.memory_bytes = max(self.memory_bytes, memory_bytes)

    @property
    def cpu_s(self) -> float:
        return sum(self._cpu_s_of.values()) - self._earlier_cpu_s


def _observe(url: str, pipe: Connection) -> None:
    with nokv.Client(url) as db, suppress(EOFError):
        while True:
            pipe.send(_period(db, pipe))


def _period(db: nokv.Client, pipe: Connection) -> Observed:
    first_s = sampled_s = time.monotonic()
    usage = _Usage()
    durations_s = []
    failed_calls = []
    for number in count():
        began_s = time.monotonic()
        try:
            db.put(KEY, b"v") if number % 2 else db.get(KEY)
        except nokv.NokvError as error:
            failed_calls.append(_failed_call("put" if number % 2 else "get", error, began_s, first_s))
        durations_s.append(time.monotonic() - began_s)

        if began_s >= sampled_s + SAMPLE_S:
            sampled_s = began_s
            usage.sample()
        if pipe.poll(PAUSE_S):
            break

    if pipe.recv() == END_CALLS:
        while not pipe.poll(SAMPLE_S):
            usage.sample()
        pipe.recv()

    seconds = time.monotonic() - first_s
    usage.sample()
    p99_s = sorted(durations_s)[len(durations_s) * 99 // 100]
    return Observed(seconds, usage.cpu_s, usage.memory_bytes // MIB, p99_s * 1000, failed_calls)


def _failed_call(call: str, error: nokv.NokvError, began_s: float, period_began_s: float) -> FailedCall:
    took_s = time.monotonic() - began_s
    began = datetime.now(UTC) - timedelta(seconds=took_s)
    return FailedCall(
        call=call,
        time=began.isoformat(timespec="milliseconds"),
        after_s=round(began_s - period_began_s, 2),
        took_s=round(took_s, 2),
        cause=f"{type(error).__name__}: {error}",
    )
