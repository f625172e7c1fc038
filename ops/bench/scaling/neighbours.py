"""Measures how much a batch job delays the gets and puts of another client, and how much it yields to them.

    python -m ops.bench.scaling.neighbours [--nodes 3] [--users] [--job scan]

The other client makes one call at a time, with 2 ms between its calls. Each result is the median of the rounds.
"""

import asyncio
import json
import multiprocessing
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from statistics import median, quantiles
from typing import Final, NamedTuple

import click

import nokv
from nokv.testing.cluster import LocalCluster
from nokv.testing.users import Users

CALLS: Final = 8
CALL_KEYS: Final = 5000
SLOWDOWN_MAX: Final = 5
KEPT_RATE_MIN: Final = 1 / 3


class Job(NamedTuple):
    """CALLS concurrent calls of one method, divided among processes."""

    method: str
    processes: int


JOBS: Final = {
    "scan": Job("scan", 1),
    "scan-processes": Job("scan", CALLS),
    "put_many": Job("put_many", 1),
    "put_many-processes": Job("put_many", CALLS),
}


def pairs_of(part: int) -> dict[bytes, bytes]:
    return {b"batch:%d:%06d" % (part, number): b"v" * 100 for number in range(CALL_KEYS)}


def work(url: str, method: str, parts: range, until: float) -> int:
    """Repeat one call for each part. Returns the number of keys of the calls that have ended in time."""

    async def repeat(db: nokv.AsyncClient, part: int) -> int:
        pairs, keys = pairs_of(part), -CALL_KEYS
        while time.monotonic() < until:
            if method == "put_many":
                await db.put_many(pairs)
            else:
                async for _ in db.scan(prefix=b"batch:%d:" % part):
                    pass
            keys += CALL_KEYS
        return keys

    async def run() -> int:
        async with nokv.AsyncClient(url, timeout=60) as db:
            return sum(await asyncio.gather(*(repeat(db, part) for part in parts)))

    return asyncio.run(run())


def latencies(db: nokv.Client, seconds: float) -> tuple[list[float], list[float]]:
    """The durations of gets and of puts."""

    def timed(call: Callable[[], object]) -> float:
        time.sleep(0.002)
        began = time.perf_counter()
        call()
        return time.perf_counter() - began

    until, gets, puts = time.monotonic() + seconds, [], []
    while time.monotonic() < until or len(gets) < 2:
        gets.append(timed(lambda: db.get(b"web:1")))
        puts.append(timed(lambda: db.put(b"web:1", b"x")))
    return gets, puts


def measure(job: Job, batch_url: str, web: nokv.Client, seconds: float) -> tuple[float, ...]:
    """One round: the rate alone, the share that is kept, the slowdown of gets and puts, and their 99th percentile."""

    def arguments() -> list[tuple[str, str, range, float]]:
        until = time.monotonic() + seconds
        return [(batch_url, job.method, range(first, CALLS, job.processes), until) for first in range(job.processes)]

    with multiprocessing.get_context("fork").Pool(job.processes) as pool:
        alone = sum(pool.starmap(work, arguments(), 1))
        time.sleep(2)
        idle_gets, idle_puts = latencies(web, 2)
        running = pool.starmap_async(work, arguments(), 1)
        gets, puts = latencies(web, seconds)
        beside = sum(running.get())
    slowdowns = median(gets) / median(idle_gets), median(puts) / median(idle_puts)
    return alone / seconds, beside / alone, *slowdowns, quantiles(gets + puts, n=100, method="inclusive")[-1]


@click.command(help=__doc__)
@click.option("--nodes", default=1, type=click.IntRange(1, 5))
@click.option("--users", "has_users", is_flag=True, help="The two programs are different users.")
@click.option("--job", "names", multiple=True, default=tuple(JOBS), type=click.Choice(tuple(JOBS)))
@click.option("--rounds", default=3, type=click.IntRange(1))
@click.option("--seconds", default=6.0, type=click.FloatRange(3))
@click.option("--json", "as_json", is_flag=True, help="End with one report of all results.")
def main(nodes: int, has_users: bool, names: tuple[str, ...], rounds: int, seconds: float, as_json: bool) -> None:
    has_passed = True
    rows = []
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(nodes, 1, regions=1, curve=has_users))
        batch_url = web_url = cluster.url
        if has_users:
            users = stack.enter_context(Users(cluster))
            batch_url, web_url = users.add("batch", write=[b"batch:"]), users.add("web", write=[b"web:"])
        with nokv.Client(batch_url, timeout=60) as db:
            for part in range(CALLS):
                db.put_many(pairs_of(part))
        web = stack.enter_context(nokv.Client(web_url, timeout=60))
        print("| job | keys/s alone | rate kept | median get | median put | p99 of both |\n|---|---|---|---|---|---|")
        for name in names:
            results = [measure(JOBS[name], batch_url, web, seconds) for _ in range(rounds)]
            rate, kept, get, put, p99 = map(median, zip(*results, strict=True))
            print(f"| {name} | {rate:,.0f} | {kept:.2f} | {get:.1f} times | {put:.1f} times | {p99 * 1000:.0f} ms |")
            rows.append({**JOBS[name]._asdict(), "per_s": rate, "kept": kept, "get": get, "put": put, "p99_s": p99})
            has_passed &= max(get, put) <= SLOWDOWN_MAX and kept >= KEPT_RATE_MIN
    if as_json:
        print(json.dumps({"rounds": rounds, "results": rows, "passed": has_passed}))
    sys.exit(not has_passed)


if __name__ == "__main__":
    main()
