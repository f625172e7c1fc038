"""Python processes that repeat one call in a closed loop, through the client of NoKV, etcd or PostgreSQL.

All systems get their requests from this one program, so they differ only in their module of `calls`. A process is
either blocking, with one call at a time, or runs several asyncio tasks.

A `Launcher` starts the program, which imports the library once and forks new clients for each measurement: the imports
take about as long as a measurement. For each `Spec` on its standard input, the program prints a `Started`, waits for an
empty line, ends the clients and prints a `Load`.
"""

import asyncio
import multiprocessing
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from importlib import import_module
from multiprocessing.connection import Connection
from random import Random
from typing import Any, Final, cast

import msgspec
import uvloop
from msgspec import Struct

from nokv.cli.bench.clients import Watch
from nokv.cli.bench.histogram import Histogram
from nokv.cli.bench.load import KEYS_KEPT, key_of
from ops.bench.calls import AsyncCall, Calls
from ops.bench.comparison.cases import Case
from ops.bench.comparison.rounds import Load, Period

COMMAND: Final = (sys.executable, "-m", "ops.bench.systems.python_clients")
GRACE_S: Final = 60.0
"""Time in which a client must connect, and must report after the end of the measurement."""


class Spec(Struct, frozen=True):
    """One measurement. `calls` is the name of a module of ops.bench.calls."""

    calls: str
    url: str
    case: Case
    period: Period
    seed: int


class Started(Struct, frozen=True):
    """The client processes, and the begin of the measured time on the monotonic clock."""

    pids: list[int]
    begin_s: float


class Launcher:
    """Runs this program with `command`, from the first measurement until `stop`."""

    def __init__(self, command: Sequence[str] = COMMAND, environ: Mapping[str, str] | None = None) -> None:
        self._command = command
        self._environ = {**os.environ, **(environ or {})}
        self._program: subprocess.Popen[bytes] | None = None

    def run(self, spec: Spec, watch: Watch) -> Load:
        """Run one measurement, and `watch` beside it.

        Raises:
            RuntimeError: the program has failed.
        """
        try:
            started = msgspec.json.decode(self._ask(msgspec.json.encode(spec)), type=Started)
            watch(started.pids, started.begin_s, started.begin_s + spec.period.seconds)
            return msgspec.json.decode(self._ask(b""), type=Load)
        except msgspec.DecodeError, BrokenPipeError:
            raise RuntimeError(f"the clients of {spec.case.name} have failed; their error is printed above") from None

    def stop(self) -> None:
        """End the program, if it runs."""
        if self._program is not None:
            self._program.communicate()
            self._program = None

    def _ask(self, line: bytes) -> bytes:
        if self._program is None:
            pipe = subprocess.PIPE
            self._program = subprocess.Popen(self._command, stdin=pipe, stdout=pipe, env=self._environ)
        assert self._program.stdin is not None
        assert self._program.stdout is not None
        self._program.stdin.write(line + b"\n")
        self._program.stdin.flush()
        return self._program.stdout.readline()


class Client:
    """One client process. Calls count if they begin in the measured time."""

    def __init__(self, spec: Spec, calls: Calls, index: int, parent: Connection) -> None:
        self._calls = calls
        self._spec = spec
        self._parent = parent
        self._random = Random(spec.seed * 1000 + index)
        self._tasks = len(range(index, spec.case.in_flight, spec.case.processes))
        self._begin_s = self._end_s = 0.0
        self._times = Histogram()
        self._errors = 0

    def run(self) -> None:
        """Connect, make calls, and send the result to the parent, which ends the process afterwards."""
        if self._spec.case.blocking:
            self._run_blocking()
        else:
            uvloop.run(self._run_tasks())

    def _run_blocking(self) -> None:
        with self._calls.blocking(self._spec.url, self._spec.case, self._random) as call:
            call()
            self._wait_for_start()
            while (began_s := time.monotonic()) < self._end_s:
                try:
                    self._count(began_s, call())
                except self._calls.FAILURES:
                    self._errors += 1
            self._report()

    async def _run_tasks(self) -> None:
        async def repeat(call: AsyncCall) -> None:
            while (began_s := time.monotonic()) < self._end_s:
                try:
                    self._count(began_s, await call())
                except self._calls.FAILURES:
                    self._errors += 1

        async with self._calls.tasks(self._spec.url, self._spec.case, self._random, self._tasks) as calls:
            await asyncio.gather(*(call() for call in calls))
            self._wait_for_start()
            await asyncio.gather(*map(repeat, calls))
            self._report()

    def _count(self, began_s: float, is_right: bool) -> None:
        if not is_right:
            self._errors += 1
        elif began_s >= self._begin_s:
            self._times.record(int((time.monotonic() - began_s) * 1e6))

    def _wait_for_start(self) -> None:
        self._parent.send(None)
        self._begin_s = self._parent.recv()
        self._end_s = self._begin_s + self._spec.period.seconds

    def _report(self) -> None:
        """The process stays alive afterwards, because its CPU time can only be read while it runs."""
        self._parent.send((self._times, self._errors))
        self._parent.poll(GRACE_S)


def _receive(client: Connection, timeout_s: float) -> Any:
    if not client.poll(timeout_s):
        raise TimeoutError(f"a client process has not answered for {timeout_s:g} s")
    return client.recv()


def _print(message: Struct) -> None:
    print(msgspec.json.encode(message).decode(), flush=True)


def _measure(spec: Spec) -> Load:
    calls = cast(Calls, import_module(spec.calls))
    for number in range(min(spec.case.layout.keys, KEYS_KEPT) if spec.case.is_single else 0):
        key_of(number)  # fills the cache for all clients
    context = multiprocessing.get_context("fork")
    clients, processes = [], []
    for index in range(min(spec.case.processes, spec.case.in_flight)):
        ours, theirs = context.Pipe()
        process = context.Process(target=Client(spec, calls, index, theirs).run, daemon=True)
        process.start()
        theirs.close()
        clients.append(ours)
        processes.append(process)
    for client in clients:
        _receive(client, GRACE_S)
    begin_s = time.monotonic() + spec.period.warmup_s
    _print(Started([process.pid or 0 for process in processes], begin_s))
    for client in clients:
        client.send(begin_s)
    times, errors = Histogram(), 0
    for client in clients:
        own, failed = _receive(client, spec.period.warmup_s + spec.period.seconds + GRACE_S)
        times.add(own)
        errors += failed
    sys.stdin.readline()  # the launcher has read the CPU time of the clients
    for process in processes:
        process.kill()
    for process in processes:
        process.join()
    p50_ms, p99_ms = times.percentile(50) / 1000, times.percentile(99) / 1000
    return Load(times.count, times.count / spec.period.seconds, p50_ms, p99_ms, errors)


def main() -> int:
    """Run the measurements that the standard input describes, until it is closed."""
    while line := sys.stdin.readline():
        _print(_measure(msgspec.json.decode(line, type=Spec)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
