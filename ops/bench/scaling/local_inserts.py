"""Measures what more regions add to an insert into a table with local indexes.

    python -m ops.bench.scaling.local_inserts [--rounds 5] [--inserts 400]

It counts the requests of inserts on three nodes with eight regions. Then it compares the CPU time of one worker that
has eight regions with that of one worker that has one, in turns. The boundaries lie between shops, where the scheduler
puts them. The exit code is 1 if a limit is missed.
"""

import argparse
import asyncio
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, ExitStack
from itertools import count
from random import Random
from statistics import median
from typing import Any, Final
from unittest.mock import patch

import nokv
from nokv.client.connections.net import Links
from nokv.proto.frame import Kind
from nokv.tables.definition import Layout
from nokv.tables.values import encode
from nokv.testing.cluster import LocalCluster
from ops.bench.comparison.cpu_time import cpu_seconds
from ops.bench.scaling.workers import ORDERS, SHOPS, call_of, prepare, tables_of

REGIONS: Final = 8
REQUESTS_MAX: Final = 1.1
"""One request for each insert. The rest fetches timestamps in advance and renews the lease of the definition."""
COST_MAX: Final = 1.3

NEW_IDS: Final = count(ORDERS)


async def fill(url: str, regions: int) -> None:
    """Write the table, and cut it into regions with equally many shops."""
    await prepare(url, "owned", 1)
    async with nokv.AsyncClient(url, timeout=60) as db:
        records = Layout(tables_of(db, "owned")[0].name).records
        for part in range(1, regions):
            await db.cluster.split(records + encode((SHOPS * part // regions,)))


async def insert(url: str, clients: int, inserts: int, measure: Callable[[], Any]) -> tuple[Any, Any]:
    """Let concurrent clients share inserts. Returns `measure()` before and after them."""

    async def repeat(call: Callable[[], Any], times: int) -> None:
        for _ in range(times):
            await call()

    async with AsyncExitStack() as stack:
        dbs = [await stack.enter_async_context(nokv.AsyncClient(url, timeout=30)) for _ in range(clients)]
        calls = [call_of(db, "owned", Random(seed), NEW_IDS) for seed, db in enumerate(dbs)]
        await asyncio.gather(*(repeat(call, 40) for call in calls))  # the first calls of a table read more
        before = measure()
        await asyncio.gather(*(repeat(call, inserts // clients) for call in calls))
        return before, measure()


def requests_per_insert(inserts: int) -> dict[str, float]:
    """The requests of one client by their kind."""
    sent, start = Counter[str](), Links.start

    def counting(links: Links, request: Any, *arguments: Any) -> Any:
        sent[Kind(request[1]).name] += 1
        return start(links, request, *arguments)

    with LocalCluster(3, 1, regions=1) as cluster, patch.object(Links, "start", counting):
        asyncio.run(fill(cluster.url, REGIONS))
        before, after = asyncio.run(insert(cluster.url, 1, inserts, sent.copy))
    return {kind: round(number / inserts, 3) for kind, number in (after - before).most_common()}


def worker_us(cluster: LocalCluster, clients: int, inserts: int) -> float:
    """The CPU time of the only worker for each insert."""
    pid = cluster.status(cluster.nodes[0]).node.workers[0].pid
    before, after = asyncio.run(insert(cluster.url, clients, inserts, lambda: cpu_seconds(pid)))
    return float(after - before) * 1e6 / inserts


def main(arguments: Sequence[str] | None = None) -> bool:
    """Run the command. Returns whether a limit was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--inserts", type=int, default=400, help="of each measurement")
    options = parser.parse_args(arguments)

    requests = requests_per_insert(options.inserts)
    print(f"requests per insert on 3 nodes with {REGIONS} regions: {requests} (limit {REQUESTS_MAX})")
    is_missed = sum(requests.values()) > REQUESTS_MAX
    with ExitStack() as stack:
        whole, cut = (stack.enter_context(LocalCluster(1, 1, regions=1)) for _ in range(2))
        asyncio.run(fill(whole.url, 1))
        asyncio.run(fill(cut.url, REGIONS))
        for clients in (1, 8):
            rounds = [[worker_us(one, clients, options.inserts) for one in (whole, cut)] for _ in range(options.rounds)]
            one, many = (round(median(column)) for column in zip(*rounds, strict=True))
            ratio = median(of_many / of_one for of_one, of_many in rounds)
            costs = f"{one} µs in one region, {many} µs in {REGIONS}"
            print(f"{clients} clients: {costs}, median ratio {ratio:.2f} (limit {COST_MAX})")
            is_missed |= ratio > COST_MAX
    return is_missed


if __name__ == "__main__":
    sys.exit(main())
