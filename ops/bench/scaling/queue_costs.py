"""Measures the CPU time of a job of a queue, in the clients and the node together.

    python -m ops.bench.scaling.queue_costs steady [--minutes 30]
    python -m ops.bench.scaling.queue_costs cuts [--blocking]
    python -m ops.bench.scaling.queue_costs scrape
    python -m ops.bench.scaling.queue_costs waiting|outcomes [--jobs 1000000]
    python -m ops.bench.scaling.queue_costs lanes [--borders '' job:]

`steady` saturates one queue without a backlog on a node with default settings, and prints a line for each minute. The
rate of the last minutes must keep 0.9 of that of the first ones. `cuts` empties a backlog that has a boundary at each
of several places, where a job may cost three times as much as in one region. `scrape` collects the metrics of a queue
with 20,000 jobs and of a queue with a million jobs in turns, where the second may cost twice as much.

The other programs run two nodes with one queue each, and use them in turns, so a busy machine slows both alike.
`waiting` and `outcomes` look up, claim and finish jobs beside 1,000 and beside a million waiting jobs or kept outcomes.
A lookup or a claim in the large queue may take no further request, and 1.25 times the CPU time. `lanes` takes jobs
beside delayed jobs of one priority and of all priorities, where a job in one region may cost twice as much.

The exit code is 1 if a limit is missed.
"""

import argparse
import asyncio
import multiprocessing
import os
import random
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, MutableSequence, Sequence
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from multiprocessing.synchronize import Event
from statistics import median
from typing import Any, Final, NamedTuple
from unittest.mock import patch

import psutil
from msgspec.structs import replace

import nokv
from nokv.client.connections.link import Link
from nokv.proto.lanes import PRIORITY_MAX
from nokv.recipes import AsyncQueue, Queue, QueueCollector
from nokv.recipes.queue_layout import NO_KEY, QueueKeys, decode_label, encode_label, job_id_at, new_suffix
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
FEW_JOBS: Final = 1000
SIZE_COST_MAX: Final = 1.25
LANES_COST_MAX: Final = 2.0
TURNS: Final = 15
CALLS_PER_TURN: Final = 40
DAY: Final = timedelta(days=1)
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


def _supervisor(cluster: LocalCluster) -> psutil.Process:
    parent = psutil.Process(cluster.status(cluster.nodes[0]).node.workers[0].pid).parent()
    assert parent is not None
    return parent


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
    node = _supervisor(cluster)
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


# ---- two queues in turns ---------------------------------------------------------------------------------------------


class Cost(NamedTuple):
    """The cost of one call. The times are microseconds of CPU time."""

    client_us: float
    node_us: float
    requests: float

    @property
    def total_us(self) -> float:
        """The CPU time of the client and the node."""
        return self.client_us + self.node_us

    def __str__(self) -> str:
        return f"client {self.client_us:,.0f} + node {self.node_us:,.0f} µs, {self.requests:.2f} requests"


class Subject:
    """A queue on a node of its own, and the costs of its calls."""

    def __init__(self, cluster: LocalCluster, db: nokv.Client, keep: timedelta | None) -> None:
        self.cluster = cluster
        self.db = db
        self.queue = Queue(db, PREFIX, nokv.Int(), keep=keep, ttl=600)
        self.ids = list[str]()
        """The ids to look up."""
        self.costs = defaultdict[str, list[Cost]](list)
        self._pids = [child.pid for child in _supervisor(cluster).children()]

    @contextmanager
    def measuring(self, call: str) -> Iterator[None]:
        """Measure a block that makes CALLS_PER_TURN calls."""
        requests = 0
        send = Link.add

        def count_and_send(*arguments: Any) -> None:
            nonlocal requests
            requests += 1
            send(*arguments)

        node_s = sum(map(cpu_seconds, self._pids))
        client_s = time.process_time()
        with patch.object(Link, "add", count_and_send):  # the counters of the node's status lag behind
            yield
        client_s = time.process_time() - client_s
        node_s = sum(map(cpu_seconds, self._pids)) - node_s
        self.costs[call].append(Cost(*(one / CALLS_PER_TURN for one in (client_s * 1e6, node_s * 1e6, requests))))

    def take_turn(self) -> None:
        """Measure each call. The number of waiting jobs stays the same."""
        if self.ids:
            wanted = random.sample(self.ids, CALLS_PER_TURN)
            with self.measuring("job(id)"):
                assert all(map(self.queue.job, wanted)), "a job was not found"
        with self.measuring("put"):
            for number in range(CALLS_PER_TURN):
                self.queue.put(number)
        with self.measuring("claim"):
            jobs = [self.queue.get(timeout=30) for _ in range(CALLS_PER_TURN)]
        with self.measuring("finish"):
            for job in jobs:
                job.finish()

    def cost(self, call: str) -> Cost:
        """The medians of all turns."""
        return Cost(*map(median, zip(*self.costs[call], strict=True)))


@contextmanager
def subject(options: argparse.Namespace, *, keep: timedelta | None, fixed_layout: bool) -> Iterator[Subject]:
    """Run a node with one region during the block."""
    settings = settings_of(options.set)
    with (
        LocalCluster(1, options.workers, regions=1, fixed_layout=fixed_layout, settings=settings) as cluster,
        nokv.Client(cluster.url, timeout=60, txn_timeout=60) as db,
    ):
        db.cluster.raise_data_format()
        yield Subject(cluster, db, keep)


def compare(first: Subject, second: Subject) -> dict[str, tuple[Cost, Cost]]:
    """Use two queues in turns. Prints and returns the costs of each call."""
    for _ in range(TURNS):
        first.take_turn()
        second.take_turn()
    pairs = {call: (first.cost(call), second.cost(call)) for call in first.costs}
    for call, (one, other) in pairs.items():
        print(f"  {call}: {one}; {other}; {other.total_us / one.total_us:.2f} times the cost", flush=True)
    return pairs


def _load_waiting(subject: Subject, count: int) -> list[bytes]:
    """Store copies of a waiting job, which is much faster than `put_many`. Returns their ids."""
    keys = QueueKeys(PREFIX)
    stored = subject.db.get(keys.label_by_suffix(subject.queue.put(0).encode()))
    assert stored is not None
    label = decode_label(stored)
    value = subject.db.get(keys.jobs + label.job_id, b"")
    suffixes = [NO_KEY + new_suffix() for _ in range(count)]
    ts = subject.db.now()
    job_ids = [job_id_at(ts, suffix) for suffix in suffixes]
    subject.db.loader((keys.label(one), encode_label(replace(label, job_id=one))) for one in job_ids).run()
    subject.db.loader((keys.label_times + one, b"") for one in job_ids).run()
    subject.db.loader((keys.jobs + one, value) for one in job_ids).run()
    return suffixes


def _load_outcomes(subject: Subject, count: int) -> list[bytes]:
    """Store copies of the outcome of a job. Returns their ids."""
    keys = QueueKeys(PREFIX)
    job_id = subject.queue.put(0)
    subject.queue.get(timeout=30).finish(result=1)
    stored = [subject.db.get(key, b"") for key in keys.of_outcome(job_id.encode())]
    suffixes = [NO_KEY + new_suffix() for _ in range(count)]
    pairs = (pair for suffix in suffixes for pair in sorted(zip(keys.of_outcome(suffix), stored, strict=True)))
    subject.db.loader(pairs, ttl=DAY).run()
    return suffixes


def _compare_sizes(load: Callable[[Subject, int], list[bytes]], options: argparse.Namespace) -> bool:
    with (
        subject(options, keep=DAY, fixed_layout=False) as small,
        subject(options, keep=DAY, fixed_layout=False) as large,
    ):
        for one, count in ((small, FEW_JOBS), (large, options.jobs)):
            # The turns take the first jobs, and the lookups should find only waiting jobs or only outcomes.
            one.ids = [suffix.decode() for suffix in load(one, count)[TURNS * CALLS_PER_TURN :]]
        time.sleep(options.settle)  # the node splits regions and has further background work after a load
        boundaries = [route.region.start for route in large.cluster.routes()[1:]]
        print(f"{FEW_JOBS:,} and {options.jobs:,} jobs; boundaries of the large queue: {boundaries}")
        pairs = compare(small, large)
    return all(
        many.total_us <= SIZE_COST_MAX * few.total_us and round(many.requests) <= round(few.requests)
        for few, many in (pairs["job(id)"], pairs["claim"])
    )


def waiting(_job: str, options: argparse.Namespace) -> bool:
    """Run `waiting`. Returns whether the costs are independent of the number of waiting jobs."""
    return _compare_sizes(_load_waiting, options)


def outcomes(_job: str, options: argparse.Namespace) -> bool:
    """Run `outcomes`. Returns whether the costs are independent of the number of kept outcomes."""
    return _compare_sizes(_load_outcomes, options)


def lanes(_job: str, options: argparse.Namespace) -> bool:
    """Run `lanes`. Returns whether the delayed jobs of other priorities are cheap enough."""
    is_cheap = True
    for boundary in options.borders or (b"", b"job:"):
        with (
            subject(options, keep=None, fixed_layout=True) as single,
            subject(options, keep=None, fixed_layout=True) as full,
        ):
            for one, priorities in ((single, [0]), (full, range(-PRIORITY_MAX, PRIORITY_MAX + 1))):
                for priority in priorities:
                    one.queue.put_many(range(20), priority=priority, delay=DAY)
                if boundary:
                    one.db.cluster.split(PREFIX + boundary)
            print(f"delayed jobs with one priority and with all; boundary {boundary.decode() or 'none'}")
            pairs = compare(single, full).values()
        few, many = (sum(cost.total_us for cost in costs) for costs in zip(*pairs, strict=True))
        print(f"  a whole job: {many / few:.2f} times the cost")
        is_cheap &= bool(boundary) or many <= LANES_COST_MAX * few
    return is_cheap


PROGRAMS: Final = {program.__name__: program for program in (steady, cuts, scrape, waiting, outcomes, lanes)}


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
    parser.add_argument(
        "--borders", nargs="+", type=str.encode, help="cuts: the first one should be ''; also for lanes"
    )
    parser.add_argument("--backlog", type=int, default=20_000, help="cuts: jobs, which must outlast the measurement")
    parser.add_argument("--seconds", type=float, default=3, help="cuts: of each measurement")
    parser.add_argument("--jobs", type=int, default=1_000_000, help="waiting and outcomes: of the large queue")
    parser.add_argument("--settle", type=float, default=60, help="waiting and outcomes: pause after the load")
    options = parser.parse_args(arguments)
    job = os.urandom(options.job_bytes // 2 + 1).hex()
    return not PROGRAMS[options.program](job, options)


if __name__ == "__main__":
    sys.exit(main())
