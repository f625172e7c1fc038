"""A workload of races between four transactions on two lists, one race at a time. It finds commit timestamps that are
too low for a refresh, which the busier `serial-lists` hides: every read forces later commits of its region above it.

| transaction | after its begin |
|---|---|
| refreshing | pauses, reads x and appends to y |
| outdated | pauses, reads x and appends to x, with the timestamp from before the pause |
| blind | appends to y at once; it begins late, so it raises the commit of the refreshing transaction |
| observing | reads x and y when the others have probably ended |
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import ClassVar, Final

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.operations import AppendTo, ListTransaction, ReadList, Step
from nokv.testing.checkers.serializability.lists import check_serial_lists
from nokv.testing.workloads.lists import decode_list
from nokv.testing.workloads.naming import key_of
from nokv.testing.workloads.serializable.running import use_once
from nokv.testing.workloads.site import Actor, Site

STEP_S: Final = 0.01
"""The unit of delays and pauses: a few round trips of most simulated clusters."""


class Races:
    """See the module docstring. Each race has new lists, which are adjacent in half of the races."""

    name: ClassVar[str] = "races"

    def __init__(self) -> None:
        self._turn = asyncio.Lock()

    async def prepare(self, site: Site) -> None:
        """Lists start empty, so only the cluster needs a preparation."""
        await use_once(site)

    async def work(self, site: Site, operations: int) -> None:
        """Run races, in turns with the other clients."""
        site = site._replace(pace_s=0.0)
        actors = [Actor(site) for _ in range(4)]
        for _ in range(operations // len(actors)):
            async with self._turn:
                if site.stopping():
                    break
                await _race(site, actors)
        for actor in actors:
            await actor.settle()

    async def conclude(self, site: Site) -> None:
        """Do nothing: each race has its own reads."""

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return violations of strict serializability."""
        return check_serial_lists(calls, total_max=0)


async def _race(site: Site, actors: Sequence[Actor]) -> None:
    number, uniform = actors[0].new_value(), site.random.uniform
    x, y = f"{number}/x", f"{site.random.choice((number, -number))}/y"

    async def run(actor: Actor, delay: float, pause: float, *steps: Step) -> None:
        await asyncio.sleep(delay * STEP_S)
        await actor.perform(ListTransaction(steps), partial(_transact, site, pause * STEP_S))

    refreshing, outdated, blind, observing = actors
    await asyncio.gather(
        run(refreshing, 0, uniform(2, 5), ReadList(x), AppendTo(y, 1)),
        run(outdated, 0, uniform(3, 9), ReadList(x), AppendTo(x, 2)),
        run(blind, uniform(0.5, 3), 0, AppendTo(y, 3)),
        run(observing, uniform(0, 2), 10, ReadList(x), ReadList(y)),
    )


async def _transact(site: Site, pause_s: float, planned: ListTransaction) -> ListTransaction:
    steps: list[Step] = []
    async with site.db.begin(isolation="serializable") as tx:
        await asyncio.sleep(pause_s)
        for step in planned.steps:
            key = key_of(step.key.partition("/")[0]) + step.key.encode()
            if isinstance(step, AppendTo):
                await tx.append(key, b" %d" % step.element)
            steps.append(step if isinstance(step, AppendTo) else ReadList(step.key, decode_list(await tx.get(key))))
    return ListTransaction(tuple(steps), tx.start_ts)
