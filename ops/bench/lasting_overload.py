"""Overloads a slow worker from one asynchronous client, and measures the successes and how late calls end.

    python -m ops.bench.lasting_overload [--timeout 2] [--seconds 15] [--arrival-seconds 60] [CALL...]

A control group limits the worker to 6 % of a core, which needs root. First 16 tasks repeat the call, and then 512.
Then calls arrive at six times the better rate. Each phase has a new client, and lasts until its last call has ended.
The exit code is 1 if 512 tasks reach less than 0.7 of the rate of 16, or a call ends over 0.5 s after its deadline.
"""

import argparse
import asyncio
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from itertools import count
from typing import Final

import nokv
from nokv.testing.cluster import LocalCluster
from ops.bench.overload import USERS, Calls, User, outcome_of
from ops.bench.scaling.workers import limited

CPU_SHARE: Final = 0.06
RATE_MIN: Final = 0.7
LATE_S_MAX: Final = 0.5
ARRIVAL_FACTOR: Final = 6


class Phase:
    """One kind of load, and its results."""

    def __init__(self, call: Callable[[], Awaitable[None]]) -> None:
        self._call = call
        self._began_s = time.monotonic()
        self.outcomes = Counter[str]()
        self.longest_s = 0.0
        self.rate = 0.0

    async def repeat(self, tasks: int, seconds: float) -> None:
        """Let each task begin a call when its last call has ended."""

        async def task() -> None:
            while self._elapsed_s() < seconds:
                await self._measure_call()

        await asyncio.gather(*(task() for _ in range(tasks)))

    async def arrive(self, per_s: float, seconds: float) -> None:
        """Begin calls at a fixed rate."""
        async with asyncio.TaskGroup() as group:
            for number in range(int(per_s * seconds)):
                if (early_s := number / per_s - self._elapsed_s()) > 0:
                    await asyncio.sleep(early_s)
                group.create_task(self._measure_call())

    def _elapsed_s(self) -> float:
        return time.monotonic() - self._began_s

    async def _measure_call(self) -> None:
        began_s = time.monotonic()
        outcome = await outcome_of(self._call())
        self.outcomes[outcome] += 1
        self.longest_s = max(self.longest_s, time.monotonic() - began_s)
        self.rate = self.outcomes["ok"] / self._elapsed_s()


async def measure(cluster: LocalCluster, name: str, timeout_s: float, seconds: float, arrival_s: float) -> bool:
    """Print the results of one call. Returns whether a limit was missed."""
    numbers = count()

    @asynccontextmanager
    async def phase_of(title: str) -> AsyncIterator[Phase]:
        async with nokv.AsyncClient(cluster.url, timeout=timeout_s, txn_timeout=timeout_s) as db:
            call = getattr(Calls(db), name)
            await outcome_of(call(next(numbers)))
            phase = Phase(lambda: call(next(numbers)))
            yield phase
        print(f"{name}, {title}: {phase.rate:,.0f}/s; longest call {phase.longest_s:.2f} s; {dict(phase.outcomes)}")

    async with nokv.AsyncClient(cluster.url, timeout=60, txn_timeout=60) as db:
        users = Calls(db).users
        await users.create()
        for first in range(0, USERS, 1000):
            await users.put_many(User(id_, f"user{id_}") for id_ in range(first, first + 1000))
    (worker,) = cluster.status(cluster.nodes[0]).node.workers
    with limited(worker.pid, CPU_SHARE):
        async with phase_of("16 tasks") as few:
            await few.repeat(16, seconds)
        async with phase_of("512 tasks") as many:
            await many.repeat(512, seconds)
        async with phase_of(f"{ARRIVAL_FACTOR} times the capacity") as arrivals:
            await arrivals.arrive(ARRIVAL_FACTOR * max(few.rate, many.rate), arrival_s)
    return many.rate < RATE_MIN * few.rate or max(many.longest_s, arrivals.longest_s) > timeout_s + LATE_S_MAX


def main(arguments: Sequence[str] | None = None) -> bool:
    """Run the command. Returns whether a limit was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("calls", nargs="*", metavar="CALL", help="default: insert update")
    parser.add_argument("--timeout", type=float, default=2.0, help="seconds")
    parser.add_argument("--seconds", type=float, default=15.0, help="for each number of tasks")
    parser.add_argument("--arrival-seconds", type=float, default=60.0)
    options = parser.parse_args(arguments)
    is_missed = False
    for name in options.calls or ("insert", "update"):
        with LocalCluster(1, 1, regions=1) as cluster:
            is_missed |= asyncio.run(measure(cluster, name, options.timeout, options.seconds, options.arrival_seconds))
    return is_missed


if __name__ == "__main__":
    sys.exit(main())
