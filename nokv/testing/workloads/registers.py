"""A workload of single-key operations: get, put, delete and compare-and-set on some keys, and additions on other keys.
Every value is written only once, so a stale or lost write cannot be mistaken for another write of the same value.

Additions have separate keys. Many additions of unknown outcome on a key with other writes could explain any value, and
the checker could no longer find errors.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from itertools import cycle
from typing import ClassVar, Final

from nokv.client.limits import ReadModeName
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.linearizability import check_registers
from nokv.testing.checkers.operations import Add, Cas, Delete, Get, Put
from nokv.testing.workloads.naming import key_of, of_value, to_value
from nokv.testing.workloads.site import Actor, Site, until_answered

ABREAST: Final = 4
"""Number of clients that share a connection and may begin operations at the same time."""
ABREAST_SHARE: Final = 0.15
"""Probability that these clients begin their next operations at the same time."""
READ_MODES: Final[tuple[ReadModeName, ...]] = ("lease", "follower", "lease", "read-index", "follower")
"""The read modes that a client uses in turn. After one replica has returned a value, no other replica may return an
older one."""
STALENESS_S: Final = (0.05, 0.3, 1.0, 2.5)
"""The values of `max_staleness`: from shorter than a lease to longer than an election."""


class Registers:
    """A workload with `registers` keys that are written and `sums` keys that are only added to."""

    name: ClassVar[str] = "registers"

    def __init__(self, registers: int = 20, sums: int = 5, stale_readers: int = 0) -> None:
        """`stale_readers` is the number of additional tasks of each client that read with `max_staleness`."""
        self._stale_readers = stale_readers
        self._registers = [f"r{at}" for at in range(registers)]
        self._sums = [f"s{at}" for at in range(sums)]

    async def prepare(self, site: Site) -> None:
        """Do nothing: registers start without a value."""

    async def work(self, site: Site, operations: int) -> None:
        """Run random operations, half of which are reads. Some operations begin at the same time, so that the client
        batches them."""
        readers = [asyncio.create_task(self._read_stale(site)) for _ in range(self._stale_readers)]
        try:
            await self._operate(site, operations)
        finally:
            for reader in readers:
                reader.cancel()
        for ended in await asyncio.gather(*readers, return_exceptions=True):
            if isinstance(ended, Exception):
                raise ended

    async def _read_stale(self, site: Site) -> None:
        actor = Actor(site)
        while not site.stopping():
            await actor.perform(Get(site.random.choice(self._registers)), partial(_read_late, site))

    async def _operate(self, site: Site, operations: int) -> None:
        values = Actor(site).new_value
        clients = [_Client(site, self._registers, self._sums, values) for _ in range(ABREAST)]
        for _ in site.turns(operations):
            if site.random.random() < ABREAST_SHARE:
                await asyncio.gather(*(client.operate() for client in clients))
            else:
                await clients[0].operate()

    async def conclude(self, site: Site) -> None:
        """Read every key once."""
        actor = Actor(site)
        for key in (*self._registers, *self._sums):
            await until_answered(actor, Get(key), partial(read, site))

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return keys whose operations have no valid order."""
        return check_registers(calls)


class _Client:
    """One client, which remembers the last value of each register, so that some of its compare-and-set
    calls succeed."""

    def __init__(self, site: Site, registers: Sequence[str], sums: Sequence[str], new_value: Callable[[], int]) -> None:
        self._site = site
        self._registers = registers
        self._sums = sums
        self._actor = Actor(site)
        self._new_value = new_value
        self._seen: dict[str, int | None] = {}
        self._read_modes = cycle(READ_MODES)

    async def operate(self) -> None:
        """Run a random operation."""
        random = self._site.random
        at = random.randrange(len(self._registers) + len(self._sums))
        dice = random.random()
        if at >= len(self._registers):
            key = self._sums[at - len(self._registers)]
            await (self._get(key) if dice < 0.5 else self._actor.perform(Add(key, 1), partial(add, self._site)))
        else:
            key = self._registers[at]
            if dice < 0.5:
                await self._get(key)
            elif dice < 0.7:
                await self._put(key)
            elif dice < 0.8:
                await self._delete(key)
            else:
                await self._cas(key)

    async def _get(self, key: str) -> None:
        got = await self._actor.perform(Get(key), partial(read, self._site, read_mode=next(self._read_modes)))
        if got is not None:
            self._seen[key] = got.value

    async def _put(self, key: str) -> None:
        put = Put(key, self._new_value())
        if await self._actor.perform(put, partial(_put, self._site)) is not None:
            self._seen[key] = put.value

    async def _delete(self, key: str) -> None:
        if await self._actor.perform(Delete(key), partial(_delete, self._site)) is not None:
            self._seen[key] = None

    async def _cas(self, key: str) -> None:
        cas = Cas(key, self._seen.get(key), self._new_value())
        done = await self._actor.perform(cas, partial(_cas, self._site))
        if done is not None:
            self._seen[key] = done.new if done.swapped else done.found


async def read(site: Site, asked: Get, *, read_mode: ReadModeName = "lease") -> Get:
    """Read the register."""
    return Get(asked.key, of_value(await site.db.get(key_of(asked.key), read_mode=read_mode)))


async def _read_late(site: Site, asked: Get) -> Get:
    """Wait for a random time, then read with that time as `max_staleness`. The result must have been the register's
    value at some moment since the wait began. So the whole operation is linearizable."""
    seconds = site.random.choice(STALENESS_S)
    await asyncio.sleep(seconds)
    return Get(asked.key, of_value(await site.db.get(key_of(asked.key), max_staleness=seconds)))


async def _put(site: Site, asked: Put) -> Put:
    await site.db.put(key_of(asked.key), to_value(asked.value))
    return asked


async def _delete(site: Site, asked: Delete) -> Delete:
    await site.db.delete(key_of(asked.key))
    return asked


async def _cas(site: Site, asked: Cas) -> Cas:
    expect, new = (None if value is None else to_value(value) for value in (asked.expect, asked.new))
    result = await site.db.cas(key_of(asked.key), expect, new)
    found = None if result.swapped else of_value(result.current)
    return Cas(asked.key, asked.expect, asked.new, result.swapped, found)


async def add(site: Site, asked: Add) -> Add:
    """Add to the register."""
    return Add(asked.key, asked.by, await site.db.add(key_of(asked.key), asked.by))
