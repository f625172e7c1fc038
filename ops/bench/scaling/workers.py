"""Measures how many times as many calls eight workers serve as one, also on a machine with few cores.

    python -m ops.bench.scaling.workers [--rounds 3] [--automatic] [--own-clients] [LOAD...]

A control group limits each worker of a real node to a share of a core, which needs root. So the workers are the
bottleneck, and the real cores suffice for the routers, the oracle and the clients. The keys are cut into one region of
equal size for each worker. The program prints a JSON line for each load, and exits with 1 if a limit is missed.

    put, get       single keys
    separate       inserts into eight tables, each in its own region
    owned          inserts into one table with the key (shop, id) and two local indexes
    owned-get      reads of its records by key
    owned-find     reads by its unique index
    owned-update   transactions that read a record and change an indexed field
    global         inserts into one table with a growing id and two global indexes
    global-find    reads by its unique index
    jobs           jobs that are added, taken and finished, in eight queues by a hash of the shop
    owned-job      transactions with an insert of `owned` and its job. Each worker has a part of the table and a queue

Two asyncio clients make the calls, so concurrent calls may share requests. With --own-clients, each concurrent call has
its own client, as each blocking process has.

With --automatic, a further run begins with one region and leaves all cuts to the schedulers. Their CPU threshold is
scaled to the share, and all other settings have their defaults. The calls for eight workers then wait for seconds at
the first worker.
"""

import argparse
import asyncio
import json
import multiprocessing
import os
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, MutableSequence, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate, count, cycle, islice
from multiprocessing.synchronize import Event
from random import Random
from statistics import mean, median
from typing import Any, Final, NamedTuple
from zlib import crc32

import nokv
from nokv.config import ScheduleSection
from nokv.recipes import AsyncQueue
from nokv.system import cgroups
from nokv.testing.cluster import LocalCluster
from ops.bench.comparison.cpu_time import cpu_seconds

FACTORS_MIN: Final = {
    "put": 5.0,
    "get": 5.0,
    "separate": 6.5,
    "owned": 5.5,
    "owned-get": 5.0,
    "owned-find": 5.5,
    "owned-update": 5.0,
    "global": 1.2,
    "global-find": 2.5,
    "jobs": 5.0,
    "owned-job": 3.0,
}
"""The loads, and the lowest accepted ratio of the rate of eight workers to that of one."""
OF_MANUAL_MIN: Final = 0.7
"""The schedulers must reach this share of the rate with manual cuts. The loads with global indexes are exempt."""
OF_ONE_WORKER_MIN: Final = 0.9
"""The schedulers must leave each load at this share of the rate of one worker."""

KEYS: Final = 5000
SHOPS: Final = 200
ORDERS: Final = 20_000
TABLES: Final = 8
QUEUES: Final = 8
PROCESSES: Final = 2
CALLS_PER_WORKER: Final = 64
"""Concurrent calls, which saturate a worker."""
OWN_CLIENTS_PER_WORKER: Final = 16
"""Fewer calls saturate a worker if they share no requests."""
WARM_UP_S: Final = 4.0
PAUSE_S: Final = 7.0
"""The schedulers forget the load of the preparation in this time, which has no limit of CPU time."""
WINDOW_S: Final = 10.0
"""The rate under the schedulers is measured in periods of this length."""
PERIOD_US: Final = 20_000
"""A worker gets its share of each such period."""
QUOTA_US_MIN: Final = 1000
"""The kernel accepts no lower quota, so a very small share needs a longer period."""


@dataclass
class Order:
    """The record of all tables."""

    shop: int
    id: int
    number: str
    state: str
    note: str = "n" * 100


def order_of(id_: int) -> Order:
    """The order with an id. Consecutive ids belong to different shops, and have distant numbers."""
    return Order(id_ % SHOPS, id_, f"n{id_ * 7919 % 1_000_003}.{id_}", f"s{id_ // SHOPS % 5}")


def tables_of(db: nokv.AsyncClient, load: str) -> list[nokv.AsyncTable[Any, Order]]:
    """The tables of a load."""
    if load.startswith("global"):
        indexes = {"number": nokv.Index("number", unique=True), "state": nokv.Index("shop", "state")}
        return [nokv.AsyncTable(db, "t", nokv.Json(Order), key="id", indexes=indexes)]
    indexes = {
        "number": nokv.Index("shop", "number", unique=True, local=True),
        "state": nokv.Index("shop", "state", local=True),
    }
    names = [f"t{number}" for number in range(TABLES if load == "separate" else 1)]
    return [nokv.AsyncTable(db, name, nokv.Json(Order), key=("shop", "id"), indexes=indexes) for name in names]


def queue_prefix(number: int) -> bytes:
    """The prefix of one of the queues."""
    return b"queue:%d:" % number


def call_of(db: nokv.AsyncClient, load: str, random: Random, new_ids: Iterator[int]) -> Callable[[], Awaitable[None]]:
    """The call of a load, which checks its result."""
    pick, tables = random.randrange, tables_of(db, load)
    # With --automatic, the requests of a job wait longer at the first worker than a claim lasts by default.
    queues = [AsyncQueue(db, queue_prefix(number), nokv.Int(), ttl=120) for number in range(QUEUES)]

    def queue_of(shop: int) -> AsyncQueue[int]:
        return queues[crc32(b"%d" % shop) % QUEUES]

    async def insert_with_job(tx: nokv.AsyncTxn, order: Order) -> None:
        await tables[0].on(tx).insert(order)
        await queue_of(order.shop).put(order.id, tx=tx)

    async def change_state(key: tuple[int, int], tx: nokv.AsyncTxn) -> None:
        order = await tables[0].on(tx).get(key)
        assert order is not None
        await tables[0].on(tx).put(replace(order, state=f"s{pick(1000)}"))

    async def call() -> None:
        if load == "put":
            await db.put(b"k%05d" % pick(KEYS), b"w" * 128)
        elif load == "get":
            assert await db.get(b"k%05d" % pick(KEYS))
        elif load == "owned-get":
            known = order_of(pick(ORDERS))
            assert await tables[0].get((known.shop, known.id)) == known
        elif load.endswith("find"):
            known = order_of(pick(ORDERS))
            value = (known.shop, known.number) if load == "owned-find" else (known.number,)
            assert await tables[0].find("number", *value).first() == known
        elif load == "owned-update":
            known = order_of(pick(ORDERS))
            await db.run(partial(change_state, (known.shop, known.id)))
        elif load == "jobs":
            queue = queue_of(shop := pick(SHOPS))
            await queue.put(shop)
            async with await queue.get() as job:
                assert queue_of(job.value) is queue
        elif load == "owned-job":
            await db.run(insert_with_job, order_of(next(new_ids) * SHOPS + pick(SHOPS)))
        else:
            new = order_of(next(new_ids) * SHOPS + pick(SHOPS))
            await tables[new.id % len(tables)].insert(new)

    return call


async def prepare(url: str, load: str, regions: int) -> None:
    """Write the data of a load, and give each of the first `regions` workers an equal part."""
    async with nokv.AsyncClient(url, timeout=60) as db:
        await db.cluster.raise_data_format()
        tables = [] if load in ("put", "get", "jobs") else tables_of(db, load)
        if load in ("put", "get"):
            await db.put_many({b"k%05d" % number: b"v" * 128 for number in range(KEYS)})
        for number, table in enumerate(tables):
            await table.create()
            ids = range(number, ORDERS, len(tables))
            for first in range(0, len(ids), 1000):
                await table.put_many(map(order_of, ids[first : first + 1000]))
        if regions == 1:
            return
        queues = [queue_prefix(QUEUES * part // regions) for part in range(regions)]
        if load == "jobs":
            boundaries = queues[1:]
        elif load == "separate":
            boundaries = [b"_table/t%d/" % (TABLES * part // regions) for part in range(1, regions)]
        else:
            boundaries = equal_parts({key: len(key) + len(value) async for key, value in db.scan()}, regions)
        if load == "owned-job":
            boundaries += queues
        await db.cluster.split(*boundaries)
        for number, route in enumerate(await db.cluster.regions()):
            await db.cluster.move_worker(route.region.id, 1, number % regions)


def equal_parts(sizes: dict[bytes, int], parts: int) -> list[bytes]:
    """The keys that divide ascending keys into parts of equal size."""
    total, first_keys = sum(sizes.values()), dict[int, bytes]()
    for key, below in zip(sizes, accumulate(sizes.values(), initial=0), strict=False):
        first_keys.setdefault(below * parts // total, key)
    return list(first_keys.values())[1:]


def _client(
    url: str, load: str, process: int, tasks: int, clients: int, calls: MutableSequence[int], stop: Event
) -> None:
    """Keep `tasks` calls in flight with some clients, and count them in `calls`."""
    random, new_ids, is_running = Random(process), count(ORDERS + process, PROCESSES), True

    async def repeat(call: Callable[[], Awaitable[None]]) -> None:
        while is_running:
            await call()
            calls[process] += 1

    async def main() -> None:
        nonlocal is_running
        async with AsyncExitStack() as stack:
            of_clients = []
            for _ in range(clients):
                db = await stack.enter_async_context(nokv.AsyncClient(url, timeout=60, txn_timeout=60))
                of_clients.append(call := call_of(db, load, random, new_ids))
                for _ in range(24 if clients == 1 else 2):  # the first calls of a table read more
                    await call()
            async with asyncio.TaskGroup() as group:
                for call in islice(cycle(of_clients), tasks):
                    group.create_task(repeat(call))
                while not stop.is_set() and os.getppid() != 1:
                    await asyncio.sleep(0.2)
                is_running = False

    asyncio.run(main())


@contextmanager
def limited(pid: int, share: float) -> Iterator[None]:
    """Limit a process to a share of a core during the block."""
    quota_us = max(QUOTA_US_MIN, round(share * PERIOD_US))
    period_us = round(quota_us / share)
    groups = list(cgroups.directories(cgroups.PROC_SELF, "cpu"))
    of_version_1 = [one for one in groups if (one / "cpu.cfs_quota_us").exists()]
    # In version 2, only the top group can have both processes and limited children.
    root = of_version_1[0] if of_version_1 else groups[-1]
    limits: dict[str, object] = {"cpu.max": f"{quota_us} {period_us}"}
    if of_version_1:
        limits = {"cpu.cfs_period_us": period_us, "cpu.cfs_quota_us": quota_us}
    group = root / f"nokv-bench-{pid}"
    group.mkdir()
    try:
        for name, value in {**limits, "cgroup.procs": pid}.items():
            (group / name).write_text(str(value))
        yield
    finally:
        for member in (group / "cgroup.procs").read_text().split():
            (root / "cgroup.procs").write_text(member)
        group.rmdir()


class Period(NamedTuple):
    """A measurement. `busy`: the part of its share that each worker has used. The times are CPU time per call."""

    per_s: float
    busy: list[float]
    regions: int
    workers_us: float
    routers_us: float


@contextmanager
def under_load(
    load: str, workers: int, share: float, *, automatic: bool = False, own_clients: bool = False
) -> Iterator[Callable[[float], Period]]:
    """Saturate a new node. Yields a function that measures for some seconds. `share` 1: the workers are not limited."""
    settings = {"schedule.worker_busy_min": ScheduleSection().worker_busy_min * share} if automatic else {}
    with LocalCluster(1, workers, regions=1, settings=settings, fixed_layout=False) as cluster:
        asyncio.run(prepare(cluster.url, load, 1 if automatic else workers))
        time.sleep(PAUSE_S * automatic)
        in_flight = (OWN_CLIENTS_PER_WORKER if own_clients else CALLS_PER_WORKER) * workers
        with saturated(cluster, load, share, in_flight, own_clients=own_clients) as measure:
            yield measure


@contextmanager
def saturated(
    cluster: LocalCluster, load: str, share: float, in_flight: int, *, own_clients: bool = False
) -> Iterator[Callable[[float], Period]]:
    """Limit the workers of a prepared cluster, and keep calls in flight. Yields the same as `under_load`."""
    spawn = multiprocessing.get_context("spawn")
    calls = spawn.RawArray("q", PROCESSES)
    stop = spawn.Event()
    with ExitStack() as stack:
        pids = [worker.pid for node in cluster.nodes for worker in cluster.status(node).node.workers]
        processes = [one for node in cluster.nodes for one in node.processes()]
        routers = [one.pid for one in processes if " router" in " ".join(one.cmdline())]
        tasks = in_flight // PROCESSES
        shape = tasks, tasks if own_clients else 1
        clients = [
            spawn.Process(target=_client, args=(cluster.url, load, process, *shape, calls, stop), daemon=True)
            for process in range(PROCESSES)
        ]
        for client in clients:
            client.start()
            stack.callback(client.join)
        stack.callback(stop.set)
        for pid in pids if share < 1 else ():
            stack.enter_context(limited(pid, share))

        def measure(seconds: float) -> Period:
            began, calls_before, cpu_before = time.monotonic(), sum(calls), list(map(cpu_seconds, pids))
            routers_before = sum(map(cpu_seconds, routers))
            time.sleep(seconds)
            seconds, made = time.monotonic() - began, sum(calls) - calls_before
            busy = [(cpu_seconds(pid) - old) / seconds / share for pid, old in zip(pids, cpu_before, strict=True)]
            assert all(client.is_alive() for client in clients), "a call has failed"
            used_s = sum(busy) * share * seconds, sum(map(cpu_seconds, routers)) - routers_before
            costs = (one * 1e6 / max(1, made) for one in used_s)
            return Period(made / seconds, [round(one, 1) for one in busy], len(cluster.routes()), *costs)

        while not all(calls):
            measure(0.1)
        measure(WARM_UP_S)
        yield measure


def with_manual_cuts(load: str, workers: int, options: argparse.Namespace) -> Period:
    """Measure a load with one region for each worker."""
    with under_load(load, workers, options.share, own_clients=options.own_clients) as measure:
        return measure(options.seconds)


def with_schedulers(load: str, goal_per_s: float | None, options: argparse.Namespace) -> dict[str, int]:
    """Leave the cuts to the schedulers until a rate is reached, or the time is over. The result is the last rate."""
    rates: list[float] = []
    with under_load(load, options.workers, options.share, automatic=True, own_clients=options.own_clients) as measure:
        began = time.monotonic() - WARM_UP_S
        while time.monotonic() - began + WINDOW_S <= options.within or not rates:
            per_s, busy, regions, *_costs = measure(WINDOW_S)
            rates.append(per_s)
            seconds = round(time.monotonic() - began)
            print(f"{load} after {seconds} s: {per_s:.0f} calls/s, {regions} regions, busy {busy}", file=sys.stderr)
            if goal_per_s is not None and mean(rates[-2:]) >= goal_per_s:
                break
    return {"automatic": round(mean(rates[-2:])), "automatic_after_s": seconds, "automatic_regions": regions}


def run(load: str, options: argparse.Namespace) -> dict[str, Any]:
    """The results of one load, with its missed limits."""
    counts = sorted({1, *options.between, options.workers})
    rounds = [[with_manual_cuts(load, workers, options) for workers in counts] for _ in range(options.rounds)]
    rates = [round(median(periods[at].per_s for periods in rounds)) for at in range(len(counts))]
    one, many = rates[0], rates[-1]
    factor = round(median(periods[-1].per_s / periods[0].per_s for periods in rounds), 2)
    result = {"load": load, "workers": counts, "per_s": rates, "factor": factor, "busy": rounds[-1][-1].busy}
    for name in ("workers_us", "routers_us"):
        result[name] = round(median(getattr(periods[-1], name) for periods in rounds))
    has_limit = options.workers == 8 and not options.own_clients
    missed = [f"the factor is below {FACTORS_MIN[load]}"] if has_limit and factor < FACTORS_MIN[load] else []
    if options.automatic:
        goal_per_s = None if load.startswith("global") else max(OF_MANUAL_MIN * many, one)
        automatic = with_schedulers(load, goal_per_s, options)
        result |= automatic
        if automatic["automatic"] < (least := max(goal_per_s or 0, OF_ONE_WORKER_MIN * one)):
            missed.append(f"the schedulers do not reach {least:.0f} calls per second")
    return {**result, "missed": missed}


def main(arguments: Sequence[str] | None = None) -> bool:
    """Run the command. Returns whether a limit was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("loads", nargs="*", metavar="LOAD", help="default: all")
    parser.add_argument("--workers", type=int, default=8, choices=range(2, TABLES + 1))
    parser.add_argument("--between", type=int, action="append", default=[], help="a further number of workers")
    parser.add_argument("--share", type=float, default=0.06, help="of a core for each worker; 1: no limit")
    parser.add_argument("--seconds", type=float, default=6, help="of each measurement")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--automatic", action="store_true", help="also measure the cuts of the schedulers")
    parser.add_argument("--own-clients", action="store_true", help="a client for each concurrent call")
    parser.add_argument("--within", type=float, default=300, help="seconds that the schedulers get")
    parser.add_argument("--json", action="store_true", help="end with one report of all loads")
    options, results = parser.parse_args(arguments), []
    if unknown := set(options.loads) - FACTORS_MIN.keys():
        parser.error(f"unknown loads: {', '.join(sorted(unknown))}; choose from {', '.join(FACTORS_MIN)}")
    if options.share < 1 and os.geteuid():
        parser.error("a control group needs root; with a core for each worker, use --share 1")
    for load in options.loads or FACTORS_MIN:
        results.append(run(load, options))
        print(json.dumps(results[-1]), flush=True)
    missed = [f"{result['load']}: {line}" for result in results for line in result["missed"]]
    if options.json:
        conditions = {"rounds": options.rounds, "share": options.share}
        print(json.dumps({**conditions, "loads": results, "passed": not missed, "missed": missed}))
    return bool(missed)


if __name__ == "__main__":
    sys.exit(main())
