"""Starts many more calls of one asynchronous client than can finish within their timeout, and counts the outcomes.

    python -m ops.bench.overload [--timeout 10] [--factors 10 50] [CALL...]

The best rate is that of 256 or 2,048 tasks that repeat the call. Then `factor` times as many calls as that rate
finishes within the timeout start at once. The program prints their successes per second of the timeout, and per second
of the whole burst, which includes the time in which asyncio starts and ends the tasks. The exit code is 1 if the first
rate is below half of the best rate, or if a failed call has had an effect or does not say "overloaded".
"""

import argparse
import asyncio
import json
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from itertools import count
from typing import Any, Final, NamedTuple

import nokv
from nokv.recipes import AsyncQueue
from nokv.testing.cluster import LocalCluster

RATE_MIN: Final = 0.5
TASKS_MAX: Final = 600_000
"""They take about 4 GB."""
USERS: Final = 20_000
CALLS: Final = ("update", "insert", "find", "run", "begin", "get", "put", "job")


@dataclass
class User:
    """A record with two indexes."""

    id: int
    email: str
    visits: int = 0


class Burst(NamedTuple):
    """The result of one burst. The shares are its rates of successes, divided by the best rate."""

    call: str
    factor: int
    best_per_s: float
    timeout_share: float
    burst_share: float
    is_missed: bool


class Calls:
    """The calls. Each one gets a new number."""

    def __init__(self, db: nokv.AsyncClient) -> None:
        indexes: dict[str, nokv.Index[Any]] = {
            "email": nokv.Index("email", unique=True),
            "visits": nokv.Index("visits"),
        }
        self.db, self.queue = db, AsyncQueue(db, b"job:", nokv.Json(int))
        self.users = nokv.AsyncTable[int, User](db, "users", nokv.Json(User), key="id", indexes=indexes)

    async def update(self, number: int) -> None:
        """Change an indexed field."""
        await self.users.update(number % USERS, lambda user: replace(user, visits=user.visits + 1))

    async def insert(self, number: int) -> None:
        """Add a record."""
        await self.users.insert(User(USERS + number, f"new{number}"))

    async def find(self, number: int) -> None:
        """Look a record up by its unique index."""
        await self.users.find("email", f"user{number % USERS}").first()

    async def run(self, number: int) -> None:
        """Read and write a key in a repeated transaction."""
        await self.db.run(self._copy, b"key:%d" % number)

    async def begin(self, number: int) -> None:
        """The same in a single attempt."""
        async with self.db.begin() as tx:
            await self._copy(tx, b"key:%d" % number)

    async def get(self, number: int) -> None:
        """Read a key."""
        await self.db.get(b"other:%d" % number)

    async def put(self, number: int) -> None:
        """Write a key."""
        await self.db.put(b"key:%d" % number, b"")

    async def job(self, number: int) -> None:
        """Add a job."""
        await self.queue.put(number)

    async def effects(self) -> int:
        """The number of writes that have been applied."""
        keys = sum([1 async for _ in self.db.scan(prefix=b"key:", keys_only=True)])
        return keys + await self.queue.size() + sum([user.visits + 1 async for user in self.users.scan()])

    @staticmethod
    async def _copy(tx: nokv.AsyncTxn, key: bytes) -> None:
        await tx.put(key, await tx.get(key, b""))


async def outcome_of(call: Awaitable[None]) -> str:
    """The code of the error, or "ok"."""
    try:
        await call
    except nokv.NokvError as error:
        code = "overloaded" if "overloaded" in str(error) else error.code
        return code if error.outcome == "not_applied" else f"{code} ({error.outcome})"
    return "ok"


async def steady_rate(call: Callable[[], Awaitable[None]], tasks: int) -> float:
    """Calls per second of tasks that repeat the call for a second."""

    async def repeat() -> int:
        done = 0
        while time.monotonic() < began_s + 1:
            await call()
            done += 1
        return done

    began_s = time.monotonic()
    return sum(await asyncio.gather(*(repeat() for _ in range(tasks)))) / (time.monotonic() - began_s)


async def measure(url: str, name: str, timeout_s: float, factors: Sequence[int]) -> list[Burst]:
    """Print and return the results of one call."""
    async with (
        nokv.AsyncClient(url, timeout=60, txn_timeout=60) as patient_db,
        nokv.AsyncClient(url, timeout=timeout_s, txn_timeout=timeout_s) as db,
    ):
        patient = Calls(patient_db)
        numbers = count()
        bursts = []
        await patient.users.create()
        for first in range(0, USERS, 1000):
            await patient.users.put_many(User(id_, f"user{id_}") for id_ in range(first, first + 1000))
        rates = [await steady_rate(lambda: getattr(patient, name)(next(numbers)), tasks) for tasks in (256, 2048)]
        call = getattr(Calls(db), name)
        await call(next(numbers))
        for factor in factors:
            calls, before, began_s = int(factor * max(rates) * timeout_s), await patient.effects(), time.monotonic()
            if calls > TASKS_MAX:
                print(f"{name}: {factor} times is not measured, because it needs {calls:,} tasks")
                continue
            outcomes = Counter(await asyncio.gather(*(outcome_of(call(next(numbers))) for _ in range(calls))))
            burst_s, done = time.monotonic() - began_s, outcomes["ok"]
            stray = await patient.effects() - before - (0 if name in ("find", "get") else done)
            share = done / timeout_s / max(rates)
            burst_share = done / burst_s / max(rates)
            print(f"{name}: best {max(rates):,.0f}/s; {factor} times: {share:.2f} of it within the timeout", end=", ")
            print(f"{burst_share:.2f} in {burst_s:.1f} s; {dict(outcomes)}; {stray} stray effects")
            is_missed = share < RATE_MIN or bool(stray or outcomes.keys() - {"ok", "overloaded"})
            bursts.append(Burst(name, factor, max(rates), share, burst_share, is_missed))
        return bursts


def main(arguments: Sequence[str] | None = None) -> bool:
    """Run the command. Returns whether a limit was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("calls", nargs="*", metavar="CALL", help=f"default: {' '.join(CALLS)}")
    parser.add_argument("--timeout", type=float, default=10.0, help="seconds")
    parser.add_argument("--factors", type=int, nargs="+", default=[10, 50])
    parser.add_argument("--json", action="store_true", help="end with one report of all results")
    options = parser.parse_args(arguments)
    if unknown := set(options.calls) - {*CALLS}:
        parser.error(f"unknown calls: {', '.join(sorted(unknown))}; choose from {', '.join(CALLS)}")
    bursts: list[Burst] = []
    for name in options.calls or CALLS:
        with LocalCluster(1, 1, regions=1) as cluster:
            bursts += asyncio.run(measure(cluster.url, name, options.timeout, options.factors))
    is_missed = any(burst.is_missed for burst in bursts)
    if options.json:
        print(json.dumps({"results": [burst._asdict() for burst in bursts], "passed": not is_missed}))
    return is_missed


if __name__ == "__main__":
    sys.exit(main())
