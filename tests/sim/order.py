"""A workload of single writes all over the key space, and of snapshots that look at the latest ones. It checks that
commits keep the order of real time across regions, which no workload on separate keys or on transactions can see.

Each write creates a new key, so a snapshot shows exactly which writes are below its timestamp. A snapshot is read some
time after its timestamp was taken: a read would force later commits of the region above it, and so hide the error.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import ClassVar, Final

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, Outcome
from nokv.testing.checkers.operations import Audit, Include
from nokv.testing.workloads.naming import key_of
from nokv.testing.workloads.site import Actor, Site, until_answered

WATCHED: Final = 32
"""Number of the latest writes that a snapshot looks at."""
SNAPSHOT_SHARE: Final = 0.15
DELAY_S_MAX: Final = 0.3
"""Longest time between taking a timestamp and reading at it."""


class Order:
    """See the module docstring. In an `Audit`, a key has the balance 1 if it exists."""

    name: ClassVar[str] = "order"

    def __init__(self) -> None:
        self._latest: deque[str] = deque(maxlen=WATCHED)

    async def prepare(self, site: Site) -> None:
        """Do nothing: there are no keys at the start."""

    async def work(self, site: Site, operations: int) -> None:
        """Write in short bursts, so that a write often begins directly after the reply to another one."""
        paced, hasty = Actor(site), Actor(site._replace(pace_s=0.0))
        for _ in range(operations):
            if site.stopping():
                return
            if site.random.random() < SNAPSHOT_SHARE:
                await paced.perform(Audit(), partial(self._look, site))
                continue
            name = f"o{paced.new_value()}"
            self._latest.append(name)
            await site.random.choice((paced, hasty)).perform(Include(name), partial(_create, site))

    async def conclude(self, site: Site) -> None:
        """Look at the last writes."""
        await until_answered(Actor(site), Audit(), partial(self._look, site))

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return the snapshots that lack a write although they began after it, or show a write that began after it."""
        writes = {call.operation.key: call for call in calls if isinstance(call.operation, Include)}
        found = []
        for call in calls:
            if not isinstance(call.operation, Audit) or not call.told:
                continue
            shown = [writes[name] for name, exists in call.operation.balances if exists]
            missing = [writes[name] for name, exists in call.operation.balances if not exists]
            last = max([call, *shown], key=lambda one: one.began)
            at = f"the snapshot at {call.operation.start_ts}"
            found += [
                Anomaly("commits out of order", f"{at} lacks {write.describe()}, which preceded {last.describe()}")
                for write in missing
                if write.outcome is Outcome.OK and write.precedes(last)
            ]
            found += [
                Anomaly("failed yet done", f"{at} shows {write.describe()}")
                for write in shown
                if write.outcome is Outcome.FAIL
            ]
        return found

    async def _look(self, site: Site, _asked: Audit) -> Audit:
        ts = await site.db.now()
        await asyncio.sleep(site.random.uniform(0.0, DELAY_S_MAX))
        keys = {name: key_of(name) for name in self._latest}
        async with site.db.snapshot(ts) as snapshot:
            values = await snapshot.get_many(keys.values())
        return Audit(tuple((name, int(key in values)) for name, key in keys.items()), ts)


async def _create(site: Site, asked: Include) -> Include:
    key, dice = key_of(asked.key), site.random.random()
    if dice < 0.6:
        await site.db.put(key, b"1")
    elif dice < 0.8:
        await site.db.add(key, 1)
    else:
        await site.db.put_many({key: b"1", key + b".": b"1"})
    return asked
