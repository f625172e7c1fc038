"""Python processes that repeat one call in a closed loop, through the client of NoKV, etcd or PostgreSQL.

All systems get their requests from this one program, so they differ only in their module of `calls`. A process is
either blocking, with one call at a time, or runs several asyncio tasks.

`run` starts the program, which imports the library once and forks the clients, so that a measurement starts quickly.
The program prints a `Started` and a `Load`, and ends when its standard input is closed.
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

COMMAND: Final = (sys.executable, "-m", "ops.bench.python_clients")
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


def run(command: Sequence[str], environ: Mapping[str, str], spec: Spec, watch: Watch) -> Load:
    """Run this program with `command`, and `watch` beside it.

    Raises:
        RuntimeError: the program has failed.
    """
    arguments = (*command, msgspec.json.encode(spec).decode())
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=os.environ | environ) as child:
        assert child.stdout is not None
        try:
            started = msgspec.json.decode(child.stdout.readline(), type=Started)
            watch(started.pids, started.begin_s, started.begin_s + spec.period.seconds)
            return msgspec.json.decode(child.stdout.readline(), type=Load)
        except msgspec.DecodeError:
            raise RuntimeError(f"the clients of {spec.case.name} have failed; their error is printed above") from None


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
        self._parent.send((self._times.pack(), self._errors))
        self._parent.poll(GRACE_S)


def _receive(client: Connection, timeout_s: float) -> Any:
    if not client.poll(timeout_s):
        raise TimeoutError(f"a client process has not answered for {timeout_s:g} s")
    return client.recv()


def _print(message: Struct) -> None:
    print(msgspec.json.encode(message).decode(), flush=True)


def main() -> int:
    """Run the measurement that the first argument describes (a `Spec` as JSON)."""
    spec = msgspec.json.decode(sys.argv[1], type=Spec)
    calls = cast(Calls, import_module(spec.calls))
    for number in range(min(spec.case.layout.keys, KEYS_KEPT) if spec.case.is_single else 0):
        key_of(number)  # fills the cache for all clients
    context = multiprocessing.get_context("fork")
    clients, pids = [], []
    for index in range(min(spec.case.processes, spec.case.in_flight)):
        ours, theirs = context.Pipe()
        process = context.Process(target=Client(spec, calls, index, theirs).run, daemon=True)
        process.start()
        theirs.close()
        clients.append(ours)
        pids.append(process.pid or 0)
    for client in clients:
        _receive(client, GRACE_S)
    begin_s = time.monotonic() + spec.period.warmup_s
    _print(Started(pids, begin_s))
    for client in clients:
        client.send(begin_s)
    times, errors = Histogram(), 0
    for client in clients:
        packed, failed = _receive(client, spec.period.warmup_s + spec.period.seconds + GRACE_S)
        times.add(Histogram.unpack(packed))
        errors += failed
    p50_ms, p99_ms = times.percentile(50) / 1000, times.percentile(99) / 1000
    _print(Load(times.count, times.count / spec.period.seconds, p50_ms, p99_ms, errors))
    sys.stdin.read()
    return 0


if __name__ == "__main__":
    sys.exit(main())
