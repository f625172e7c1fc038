"""Measures the CPU time of a job of a queue, in the clients and the node together.

    python -m ops.bench.scaling.queue_costs steady [--minutes 30]
    python -m ops.bench.scaling.queue_costs cuts [--blocking]
    python -m ops.bench.scaling.queue_costs scrape

`steady` saturates one queue without a backlog on a node with default settings, and prints a line for each minute. The
rate of the last minutes must keep 0.9 of that of the first ones. `cuts` empties a backlog that has a boundary at each
of several places, where a job may cost three times as much as in one region. `scrape` collects the metrics of a queue
with 20,000 jobs and of a queue with a million jobs in turns, where the second may cost twice as much. The exit code is
1 if a limit is missed.
"""

import argparse
import asyncio
import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Iterator, MutableSequence, Sequence
from contextlib import ExitStack, contextmanager
from multiprocessing.synchronize import Event
from statistics import median
from typing import Final, NamedTuple

import psutil

import nokv
from nokv.recipes import AsyncQueue, Queue, QueueCollector
from nokv.testing.cluster import LocalCluster
from ops.bench.comparison.cpu_time import cpu_seconds
from ops.cluster_tests.program import SETTINGS, settings_of

PREFIX: Final = b"jobs:"
BOUNDARIES: Final = (b"", b"job:", b"intake:8", b"held:", b"dead-job:", b"claim:0")
"""The boundaries of `cuts`, after the prefix. b"": none. A boundary among the jobs acts like "job:" behind the head."""
KEPT_RATE_MIN: Final = 0.9
CUT_COST_MAX: Final = 3.0
SCRAPED_JOBS: Final = (20_000, 1_000_000)
SCRAPE_COST_MAX: Final = 2.0
BLOCKING_PROCESSES: Final = 8
ASYNC_PROCESSES: Final = 2
TASKS: Final = 8


class Period(NamedTuple):
    """A measurement. The times are microseconds of CPU time for one job."""

    per_s: float
    clients_us: float
    node_us: float

    def __str__(self) -> str:
        return f"{self.per_s:,.0f} jobs/s, CPU µs per job: clients {self.clients_us:,.0f} + node {self.node_us:,.0f}"


def _consume(url: str, job: str, is_blocking: bool, number: int, jobs: MutableSequence[int], stop: Event) -> None:
    """Finish jobs until `stop`. Before each one, add `job` unless it is empty."""

    async def repeat(queue: AsyncQueue[str]) -> None:
        while not stop.is_set():
            if job:
                await queue.put(job)
            async with await queue.get(timeout=30):
                jobs[number] += 1

    async def main() -> None:
        async with nokv.AsyncClient(url, timeout=30, txn_timeout=30) as db:
            queue = AsyncQueue(db, PREFIX, nokv.Utf8())
            await asyncio.gather(*(repeat(queue) for _ in range(TASKS)))

    if not is_blocking:
        asyncio.run(main())
        return
    with nokv.Client(url, timeout=30, txn_timeout=30) as db:
        queue = Queue(db, PREFIX, nokv.Utf8())
        while not stop.is_set():
            if job:
                queue.put(job)
            with queue.get(timeout=30):
                jobs[number] += 1


@contextmanager
def consumers(cluster: LocalCluster, job: str, *, is_blocking: bool) -> Iterator[Callable[[float], Period]]:
    """Run the consumers during the block. Yields a function that measures for some seconds."""
    spawn, count = multiprocessing.get_context("spawn"), BLOCKING_PROCESSES if is_blocking else ASYNC_PROCESSES
    jobs, stop = spawn.RawArray("q", count), spawn.Event()
    node = psutil.Process(cluster.status(cluster.nodes[0]).node.workers[0].pid).parent()
    assert node is not None
    with ExitStack() as stack:
        clients = [
            spawn.Process(target=_consume, args=(cluster.url, job, is_blocking, number, jobs, stop), daemon=True)
            for number in range(count)
        ]
        for client in clients:
            client.start()
            stack.callback(client.join)
        stack.callback(stop.set)

        def counts() -> tuple[float, ...]:
            used = (sum(cpu_seconds(one.pid or 0) for one in group) for group in (clients, node.children()))
            return time.monotonic(), sum(jobs), *used

        def measure(seconds: float) -> Period:
            before = counts()
            time.sleep(seconds)
            assert all(client.is_alive() for client in clients), "a consumer has failed"
            seconds, done, *used = (new - old for new, old in zip(counts(), before, strict=True))
            return Period(done / seconds, *(one * 1e6 / max(1, done) for one in used))

        while not all(jobs):
            measure(0.1)
        measure(0.5)
        yield measure


def steady(job: str, options: argparse.Namespace) -> bool:
    """Run `steady`. Returns whether the rate was kept."""
    rates = []
    with (
        LocalCluster(1, options.workers, fixed_layout=False, settings=settings_of(options.set)) as cluster,
        consumers(cluster, job, is_blocking=options.blocking) as measure,
    ):
        for number in range(1, max(1, round(options.minutes * 60 / options.period)) + 1):
            period = measure(options.period)
            rates.append(period.per_s)
            stored_mib = sum(one.stat().st_blocks for one in cluster.data_root.rglob("*.mdb")) >> 11
            print(
                f"{number * options.period:.0f} s: {period}, {len(cluster.routes())} regions, {stored_mib:,} MiB",
                flush=True,
            )
    some = max(1, len(rates) // 6)
    kept = median(rates[-some:]) / median(rates[:some])
    print(f"the last {some} periods keep {kept:.2f} of the rate of the first {some} (limit {KEPT_RATE_MIN})")
    return kept >= KEPT_RATE_MIN


def cuts(job: str, options: argparse.Namespace) -> bool:
    """Run `cuts`. Returns whether all boundaries are cheap enough."""
    costs = []
    for boundary in options.borders or BOUNDARIES:
        with LocalCluster(1, options.workers, regions=1, settings=settings_of(options.set)) as cluster:
            with nokv.Client(cluster.url, timeout=30) as db:
                db.cluster.raise_data_format()
                for _ in range(options.backlog // 100):
                    Queue(db, PREFIX, nokv.Utf8()).put_many([job] * 100)
                if boundary:
                    db.cluster.split(PREFIX + boundary)
                    db.cluster.move_worker(db.cluster.regions()[1].region.id, 1, options.workers - 1)
            with consumers(cluster, "", is_blocking=options.blocking) as measure:
                period = measure(options.seconds)
        costs.append(period.clients_us + period.node_us)
        print(
            f"boundary {boundary.decode() or 'none'}: {period}, {costs[-1] / costs[0]:.2f} times the cost", flush=True
        )
    return max(costs) <= CUT_COST_MAX * costs[0]


def scrape(_job: str, options: argparse.Namespace) -> bool:
    """Run `scrape`. Half of the jobs are due, and the others are delayed. Returns whether the cost is low enough."""
    with (
        LocalCluster(1, options.workers, settings=settings_of(options.set)) as cluster,
        nokv.Client(cluster.url, timeout=60, txn_timeout=60) as db,
    ):
        collectors = {}
        for count in SCRAPED_JOBS:
            queue = Queue(db, b"jobs-%d:" % count, nokv.Int())
            for _ in range(count // 10_000):
                queue.put_many(range(5000))
                queue.put_many(range(5000), delay=86_400)
            collectors[count] = QueueCollector(queue)

        seconds: dict[int, list[float]] = {count: [] for count in SCRAPED_JOBS}
        for _ in range(15):
            for count, collector in collectors.items():
                start = time.perf_counter()
                is_up, *_ = collector.collect()
                seconds[count].append(time.perf_counter() - start)
                assert is_up.samples[0].value, "a scrape has failed"
    few, many = map(median, seconds.values())
    print(f"median of a scrape: {few * 1000:.0f} ms and {many * 1000:.0f} ms, {many / few:.2f} times the cost")
    return many <= SCRAPE_COST_MAX * few


PROGRAMS: Final = {"steady": steady, "cuts": cuts, "scrape": scrape}


def main(arguments: Sequence[str] | None = None) -> bool:
    """Run the command. Returns whether a limit was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", choices=PROGRAMS)
    parser.add_argument("--job-bytes", type=int, default=5000)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--blocking", action="store_true", help=f"{BLOCKING_PROCESSES} blocking processes as consumers")
    parser.add_argument("--set", **{**{key: one for key, one in SETTINGS.items() if key != "flags"}, "default": []})
    parser.add_argument("--minutes", type=float, default=30, help="steady: the duration")
    parser.add_argument("--period", type=float, default=60, help="steady: seconds for each line")
    parser.add_argument("--borders", nargs="+", type=str.encode, help="cuts: the first one should be ''")
    parser.add_argument("--backlog", type=int, default=20_000, help="cuts: jobs, which must outlast the measurement")
    parser.add_argument("--seconds", type=float, default=3, help="cuts: of each measurement")
    options = parser.parse_args(arguments)
    job = os.urandom(options.job_bytes // 2 + 1).hex()
    return not PROGRAMS[options.program](job, options)


if __name__ == "__main__":
    sys.exit(main())
