"""Makes small calls and samples the memory while the steps run. It has its own process, so that a busy client of a step
does not delay its calls."""

import multiprocessing
import os
import time
from contextlib import suppress
from itertools import count
from multiprocessing.connection import Connection
from typing import Final, NamedTuple

import psutil

import nokv
from nokv.config import MIB

KEY: Final = b"observer"
PAUSE_S: Final = 0.02
SAMPLE_S: Final = 0.5


class Observed(NamedTuple):
    """The results of a period."""

    memory_mib: int
    p99_ms: float
    failed_calls: int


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
        self._pipe.send(None)
        observed: Observed = self._pipe.recv()
        return observed

    def close(self) -> None:
        """End the process."""
        self._process.kill()
        self._process.join()
        self._pipe.close()


def _observe(url: str, pipe: Connection) -> None:
    program = psutil.Process(os.getppid())
    with nokv.Client(url) as db, suppress(EOFError):
        while True:
            observed = _period(db, pipe, program)
            pipe.recv()
            pipe.send(observed)


def _period(db: nokv.Client, pipe: Connection, program: psutil.Process) -> Observed:
    durations_s = []
    failed_calls = memory_bytes = 0
    sampled_s = 0.0
    for number in count():
        began_s = time.monotonic()
        try:
            db.put(KEY, b"v") if number % 2 else db.get(KEY)
        except nokv.NokvError:
            failed_calls += 1
        durations_s.append(time.monotonic() - began_s)

        if began_s >= sampled_s + SAMPLE_S:
            sampled_s = began_s
            memory_bytes = max(memory_bytes, _memory_bytes(program))
        if pipe.poll(PAUSE_S):
            break
    p99_s = sorted(durations_s)[len(durations_s) * 99 // 100]
    return Observed(memory_bytes // MIB, round(p99_s * 1000, 1), failed_calls)


def _memory_bytes(program: psutil.Process) -> int:
    total = 0
    for process in (program, *program.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            memory = process.memory_info()
            total += memory.rss - memory.shared
    return total
