"""A workload in which all clients write the same keys in several regions without a pause. It exists for the invariant
that every client makes progress: a livelock breaks no rule of consistency, so no other workload notices it.

Each client repeats one kind of call, so a kind that starves is noticed too:

- a transaction that reads all keys and increments them;
- `put_many` of the mirror keys, which the transactions also lock;
- `add` on the first key, followed by a `get`.
"""

from collections.abc import Sequence
from functools import partial
from typing import ClassVar, Final

import nokv
from nokv.testing.checkers.counter import check_counters
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.operations import Add, Get, Put
from nokv.testing.workloads.naming import key_of, of_value, to_value
from nokv.testing.workloads.registers import add, read
from nokv.testing.workloads.site import Actor, Site, until_answered

COUNTED: Final = "counted"
EQUAL: Final = tuple(key_of(f"equal{at}") for at in range(3))
"""Keys that only the transactions increment."""
MIRRORS: Final = tuple(key_of(f"mirror{at}") for at in range(4))
"""Keys to which each `put_many` writes one value."""
COMMITS_MIN: Final = 3
"""Operations that each client must complete."""


class Contention:
    """See the module docstring."""

    name: ClassVar[str] = "contention"

    def __init__(self) -> None:
        self._started = 0
        self._completed: dict[str, int] = {}
        """Client that is alive -> operations since `restart_counts`."""
        self._anomalies: list[Anomaly] = []

    async def prepare(self, site: Site) -> None:
        """Do nothing: the keys start without a value."""

    async def work(self, site: Site, operations: int) -> None:
        """Repeat one kind of call."""
        site = site._replace(pace_s=0.0)
        actor = Actor(site)
        kind = (self._increment, self._put_many, self._increment, self._put_many, self._add)[self._started % 5]
        self._started += 1
        name = f"client {site.client} ({kind.__name__.strip('_')})"
        self._completed[name] = 0
        try:
            for _ in range(operations):
                if site.stopping():
                    break
                if await kind(site, actor):
                    self._completed[name] += 1
        finally:
            del self._completed[name]
        await actor.settle()

    async def conclude(self, site: Site) -> None:
        """Read the counter."""
        await until_answered(Actor(site), Get(COUNTED), partial(read, site))

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return lost or repeated additions, and writes that were visible only in part."""
        return self._anomalies + check_counters(calls)

    def restart_counts(self) -> None:
        """Count the operations of each client from now on."""
        self._completed = dict.fromkeys(self._completed, 0)

    def lack_of_progress(self) -> str:
        """The clients that have completed too few operations. "": there are none."""
        return ", ".join(
            f"{name}: {count} operations" for name, count in self._completed.items() if count < COMMITS_MIN
        )

    async def _increment(self, site: Site, actor: Actor) -> bool:
        async def increment(tx: nokv.AsyncTxn) -> int:
            found = await tx.get_many((key_of(COUNTED), *EQUAL, *MIRRORS))
            for keys in (EQUAL, MIRRORS):
                if len({found.get(key) for key in keys}) > 1:
                    self._anomalies.append(Anomaly("half visible", f"the snapshot at {tx.start_ts} has {found}"))
            totals = {key: (of_value(found.get(key)) or 0) + 1 for key in (key_of(COUNTED), *EQUAL)}
            await tx.put_many({key: to_value(total) for key, total in totals.items()})
            await tx.lock(site.random.choice(MIRRORS))
            return totals[key_of(COUNTED)]

        async def attempt(asked: Add) -> Add:
            return Add(asked.key, asked.by, await site.db.run(increment))

        return await actor.perform(Add(COUNTED, 1), attempt) is not None

    async def _put_many(self, site: Site, actor: Actor) -> bool:
        async def attempt(asked: Put) -> Put:
            await site.db.put_many(dict.fromkeys(site.random.sample(MIRRORS, len(MIRRORS)), to_value(asked.value)))
            return asked

        return await actor.perform(Put("mirrors", actor.new_value()), attempt) is not None

    async def _add(self, site: Site, actor: Actor) -> bool:
        added = await actor.perform(Add(COUNTED, 1), partial(add, site))
        return await actor.perform(Get(COUNTED), partial(read, site)) is not None and added is not None
