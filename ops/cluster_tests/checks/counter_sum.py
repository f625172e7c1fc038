"""The counter program: clients increment one counter, and its final value must equal the number of increments.

This is the shortest program that shows a lost update, a repeated increment or a lost acknowledgement. With `add` the
store increments; with `run` a transaction reads and writes, and runs again after a conflict.
"""

import asyncio
import time
from collections.abc import Callable

import uvloop
from msgspec import Struct

import nokv
from nokv.testing.cluster import LocalCluster
from nokv.testing.workloads.counter import increment
from nokv.testing.workloads.naming import key_of, of_value

KEY = key_of("sum")


class Options(Struct, frozen=True):
    """Settings of a run: `clients` clients increment `count` times each, by "add" or "run"."""

    by: str = "add"
    clients: int = 32
    count: int = 1000
    nodes: int = 3
    workers: int = 2


class Sum(Struct):
    """The result of a run."""

    by: str
    clients: int
    count: int
    acknowledged: int = 0
    unknown: int = 0
    """Increments with an unknown outcome. Each client continues until `count` are acknowledged."""
    refused: int = 0
    found: int = 0
    seconds: float = 0.0

    @property
    def passed(self) -> bool:
        """Whether all clients finished, and the counter equals the acknowledged increments plus at most the unknown
        ones."""
        complete = self.acknowledged == self.clients * self.count
        return complete and self.acknowledged <= self.found <= self.acknowledged + self.unknown


def add_up(options: Options, *, say: Callable[[str], None]) -> Sum:
    """Run the counter program without faults.

    Raises:
        ClusterError: the cluster did not start.
    """
    with (
        LocalCluster(options.nodes, options.workers) as cluster,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        done = runner.run(_add_up(cluster.url, options))
    rate = done.acknowledged / done.seconds
    say(
        f"{done.clients} clients x {done.count} by {done.by}: acknowledged {done.acknowledged}, "
        f"unknown {done.unknown}, refused {done.refused}, found {done.found}, {rate:.0f}/s"
    )
    return done


async def _add_up(url: str, options: Options) -> Sum:
    done = Sum(options.by, options.clients, options.count)
    began = time.monotonic()
    async with nokv.AsyncClient(url) as db:
        await asyncio.gather(*(_adder(db, options, done) for _ in range(options.clients)))
        done.seconds = time.monotonic() - began
        done.found = of_value(await db.get(KEY)) or 0
    return done


async def _adder(db: nokv.AsyncClient, options: Options, done: Sum) -> None:
    """One client: continues until all its increments are acknowledged."""
    left = options.count
    while left:
        try:
            if options.by == "add":
                await db.add(KEY, 1)
            else:
                await db.run(increment, KEY)
        except nokv.NokvError as error:
            if error.outcome == "unknown":
                done.unknown += 1
            else:
                done.refused += 1
            continue
        left -= 1
        done.acknowledged += 1
