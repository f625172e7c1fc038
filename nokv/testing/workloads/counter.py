"""A workload that adds to counters, either with `add` or by a transaction that reads and writes. A lost or repeated
addition remains visible, because it makes the counter too small or too large by one."""

from collections.abc import Sequence
from functools import partial
from typing import ClassVar, Literal, get_args

import nokv
from nokv.testing.checkers.counter import check_counters
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.operations import Add, Get
from nokv.testing.workloads.naming import key_of, of_value, to_value
from nokv.testing.workloads.registers import add, read
from nokv.testing.workloads.site import Actor, Site, until_answered

By = Literal["add", "run"]


class Counter:
    """A workload with `counters` keys for each method in `By`. Every tenth operation is a read. All other operations
    add one."""

    name: ClassVar[str] = "counter"

    def __init__(self, counters: int = 2) -> None:
        self._keys: dict[str, By] = {f"c{at}.{way}": way for way in get_args(By) for at in range(counters)}

    async def prepare(self, site: Site) -> None:
        """Do nothing: counters start without a value."""

    async def work(self, site: Site, operations: int) -> None:
        """Add one to random counters."""
        actor = Actor(site)
        for _ in site.turns(operations):
            key = site.random.choice(list(self._keys))
            if site.random.random() < 0.1:
                await actor.perform(Get(key), partial(read, site))
            else:
                await actor.perform(Add(key, 1), partial(add_one, site, by=self._keys[key]))
        await actor.settle()

    async def conclude(self, site: Site) -> None:
        """Read every counter."""
        actor = Actor(site)
        for key in self._keys:
            await until_answered(actor, Get(key), partial(read, site))

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return reads with impossible values."""
        return check_counters(calls)


async def add_one(site: Site, asked: Add, by: By) -> Add:
    """Add one with the given method."""
    if by == "add":
        return await add(site, asked)
    return Add(asked.key, asked.by, await site.db.run(increment, key_of(asked.key), isolation="snapshot"))


async def increment(tx: nokv.AsyncTxn, key: bytes) -> int:
    """Read the counter, add one and write the sum. Returns the sum."""
    total = (of_value(await tx.get(key)) or 0) + 1
    await tx.put(key, to_value(total))
    return total
