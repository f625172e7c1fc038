"""`python ops/bench/scaling/watch_scaling.py`: measures whether the cost of watches for each item stays the same at ten
times the size.

Each case runs on a new node. The cost is the CPU time of the client and the node together, and the bytes that the
client receives. Exit code 0 if no cost grows by more than `--ratio`; else 3.
"""

import argparse
import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final
from unittest.mock import patch

import psutil

import nokv
from nokv.client.connections.link import Link
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from nokv.testing.cluster import LocalCluster

BATCH_BYTES: Final = 500_000
"""Values that one call writes."""


class Meter:
    """Measures the cost of one block of code."""

    def __init__(self) -> None:
        self.cpu_s = 0.0
        self.received_bytes = 0

    @contextmanager
    def measuring(self) -> Iterator[None]:
        """Count everything that this process and its node do during the block."""
        feed = Link.received

        def counting(link: Link, message: bytes) -> bool:
            self.received_bytes += len(message)
            return feed(link, message)

        before_s = _cpu_s()
        with patch.object(Link, "received", counting):
            yield
        self.cpu_s = _cpu_s() - before_s


def _cpu_s() -> float:
    nodes = psutil.Process().children(recursive=True)
    return time.process_time() + sum(sum(process.cpu_times()[:2]) for process in nodes)


async def catch_up(db: nokv.AsyncClient, meter: Meter, count: int, *, is_hot: bool, size: int, paused: bool) -> None:
    """Read a backlog of one hot key, or of distinct keys. `paused`: the watch has read a change before the backlog."""
    async with db.watch() as changes:
        for _ in range(2 if paused else 0):
            await db.put(b"first", b"")
            await anext(changes)
        step = 1 if is_hot else BATCH_BYTES // max(size, 500)
        for first in range(0, count, step):
            numbers = range(first, min(count, first + step))
            await db.put_many({b"%09d" % (0 if is_hot else at * 7919 % count): bytes(size) for at in numbers})
        with meter.measuring():
            for _ in range(count):
                await anext(changes)


async def open_watches(db: nokv.AsyncClient, meter: Meter, count: int, *, is_shared: bool) -> None:
    """Open watches one after the other, and let each one wait. Then change their keys, and close them."""
    keys = [b"%09d" % (0 if is_shared else at) for at in range(count)]
    with meter.measuring():
        watches, waits = [], []
        for key in keys:
            watches.append(await db.watch(key).__aenter__())
            waits.append(asyncio.ensure_future(anext(watches[-1])))
    await db.put_many(dict.fromkeys(keys, b"v"))
    await asyncio.gather(*waits)
    for changes in watches:
        changes.close()


Case = Callable[[nokv.AsyncClient, Meter, int], Awaitable[None]]
CASES: Final[dict[str, tuple[Case, int]]] = {
    "hot-key": (partial(catch_up, is_hot=True, size=100_000, paused=False), 200),
    "many-keys": (partial(catch_up, is_hot=False, size=100, paused=False), 20_000),
    "paused": (partial(catch_up, is_hot=False, size=4_000, paused=True), 4_000),
    "open-keys": (partial(open_watches, is_shared=False), 600),
    "open-one-key": (partial(open_watches, is_shared=True), 600),
}
"""Each case with its smaller size."""


def measure(case: Case, count: int) -> tuple[float, float]:
    """The CPU time in microseconds and the received bytes, for each item."""
    meter = Meter()

    async def run(url: str) -> None:
        async with nokv.AsyncClient(url, timeout=60.0) as db:
            await db.connect()
            await case(db, meter, count)

    with LocalCluster(nodes=1, workers=1, regions=1) as cluster:
        asyncio.run(run(cluster.url))
    return meter.cpu_s * 1e6 / count, meter.received_bytes / count


def main() -> int:
    """Run the cases, and print one line for each."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=list(CASES))
    parser.add_argument("--ratio", type=float, default=1.5)
    arguments = parser.parse_args()
    worst = 0.0
    for name in arguments.cases:
        case, count = CASES[name]
        (small_us, small_bytes), (large_us, large_bytes) = measure(case, count), measure(case, 10 * count)
        worst = max(worst, large_us / small_us, large_bytes / small_bytes)
        print(
            f"{name}, {count:,} and {10 * count:,} items: {small_us:.0f} and {large_us:.0f} µs each "
            f"({large_us / small_us:.2f} times), {small_bytes:,.0f} and {large_bytes:,.0f} bytes each",
            flush=True,
        )
    return EXIT_FINE if worst <= arguments.ratio else EXIT_DEGRADED


if __name__ == "__main__":
    sys.exit(main())
