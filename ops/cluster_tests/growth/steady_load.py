"""Gets and puts at a fixed rate, from processes of their own. Every answer is checked, and every call is timed.

A call begins when it is due, whether or not earlier calls have ended. So a stall counts for every call that it delays.
Gets read the loaded keys. Puts write other keys between them, and each process reads its keys back at the end.
"""

import asyncio
import multiprocessing
import signal
import time
from collections.abc import Iterable
from itertools import cycle
from multiprocessing.connection import Connection
from random import Random
from typing import Final, NamedTuple

import uvloop
from msgspec import Struct

import nokv
from nokv.cli.bench.histogram import Histogram
from nokv.testing.cluster import ClusterError
from nokv.testing.lost_writes.audit import read_back
from nokv.testing.lost_writes.ledger import Ledger, encode_version
from ops.cluster_tests.growth.data import VALUE_BYTES, key_of, value_of

PROCESSES: Final = 2
PUT_SHARE: Final = 0.5
TIMEOUT_S_MAX: Final = 60.0
REWRITE_S: Final = 2 * TIMEOUT_S_MAX
"""Time between two puts of one key. It exceeds the timeout of a call, so a key has at most one put in progress."""
ANSWER_S: Final = 120.0
"""Time in which a process must answer its parent. It includes reading the keys back."""


class Call(NamedTuple):
    """A call that has ended. `began_s` is on the monotonic clock, which all processes share."""

    began_s: float
    took_s: float
    is_put: bool
    failure: str
    """The error or wrong answer; "": none."""


class Latency(Struct, frozen=True):
    """The durations of some calls."""

    calls: int
    p50_ms: float
    p99_ms: float
    max_ms: float


def latency_of(calls: Iterable[Call]) -> Latency:
    """The durations of `calls`; zeros if there are none."""
    times = Histogram()
    for call in calls:
        times.record(round(call.took_s * 1e6))
    return Latency(times.count, times.percentile(50) / 1000, times.percentile(99) / 1000, times.max_us / 1000)


class SteadyLoad:
    """The processes of the load. They run inside a `with` block, or until `finish`."""

    def __init__(self, url: str, keys: int, rate: float, timeout_s: float) -> None:
        """`keys`: the number of loaded keys. `rate`: calls per second of all processes together."""
        context = multiprocessing.get_context("spawn")
        self._pipes = [context.Pipe() for _ in range(PROCESSES)]
        self._processes = [
            context.Process(target=_run_process, args=(theirs, url, keys, rate / PROCESSES, timeout_s, index))
            for index, (_ours, theirs) in enumerate(self._pipes)
        ]
        self.calls: list[Call] = []
        """The calls that had ended at the last `collect`."""

    def __enter__(self) -> SteadyLoad:
        for process, (_ours, theirs) in zip(self._processes, self._pipes, strict=True):
            process.start()
            theirs.close()
        return self

    def __exit__(self, *_exc: object) -> None:
        for process, (ours, _theirs) in zip(self._processes, self._pipes, strict=True):
            process.kill()
            process.join()
            ours.close()

    def collect(self) -> list[Call]:
        """Add the calls that have ended since the last time to `calls`, and return them. Raises ClusterError."""
        known = len(self.calls)
        self._ask(stop=False)
        return self.calls[known:]

    def finish(self) -> int:
        """Stop the load. Returns the number of keys whose acknowledged write is lost. Raises ClusterError."""
        return self._ask(stop=True)

    def _ask(self, *, stop: bool) -> int:
        lost = 0
        try:
            for ours, _theirs in self._pipes:
                ours.send(stop)
            for ours, _theirs in self._pipes:
                if not ours.poll(ANSWER_S):
                    raise ClusterError(f"a process of the load has not answered for {ANSWER_S:g} s")
                calls, lost_keys = ours.recv()
                self.calls += calls
                lost += lost_keys
        except (EOFError, OSError) as error:
            raise ClusterError("a process of the load has ended; its error is printed above") from error
        return lost


class _Caller:
    """The load of one process."""

    def __init__(self, db: nokv.AsyncClient, keys: int, rate: float, index: int) -> None:
        self._db = db
        self._keys = keys
        self._rate = rate
        self._random = Random(index)
        self._own_keys = cycle(
            key_of(self._random.randrange(keys)) + b"/%d/%d" % (index, at) for at in range(int(rate * REWRITE_S) + 1)
        )
        self.ledger = Ledger()
        self._calls: list[Call] = []

    async def run(self, parent: Connection) -> list[Call]:
        """Make calls and answer the parent, until it asks to stop. Returns the calls that the parent has not got."""
        due_s = time.monotonic() + self._random.random() / self._rate
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(max(0.0, due_s - time.monotonic()))
                due_s += 1 / self._rate
                tasks.create_task(self._call())
                if parent.poll():
                    if parent.recv():
                        break
                    parent.send((self._calls, 0))
                    self._calls.clear()
        return self._calls

    async def _call(self) -> None:
        is_put, began_s, failure = self._random.random() < PUT_SHARE, time.monotonic(), ""
        try:
            if is_put:
                await self._put(next(self._own_keys))
            elif await self._db.get(key_of(number := self._random.randrange(self._keys))) != value_of(number):
                failure = f"wrong value of {key_of(number)!r}"
        except nokv.NokvError as error:
            failure = f"{type(error).__name__}: {error}"
        self._calls.append(Call(began_s, time.monotonic() - began_s, is_put, failure))

    async def _put(self, key: bytes) -> None:
        version = self.ledger.attempt(key)
        try:
            await self._db.put(key, encode_version(version, VALUE_BYTES))
        except nokv.NokvError as error:
            record = self.ledger.lose_sight if error.outcome == "unknown" else self.ledger.refuse
            record(key, version)
            raise
        self.ledger.acknowledge(key, version)


def _run_process(parent: Connection, url: str, keys: int, rate: float, timeout_s: float, index: int) -> None:
    async def run() -> None:
        async with nokv.AsyncClient(url, timeout=timeout_s) as db:
            caller = _Caller(db, keys, rate, index)
            calls = await caller.run(parent)
        async with nokv.AsyncClient(url, timeout=TIMEOUT_S_MAX) as db:
            parent.send((calls, len(await read_back(db, caller.ledger))))

    signal.signal(signal.SIGINT, signal.SIG_IGN)  # after Ctrl+C, the parent ends this process
    uvloop.run(run())
