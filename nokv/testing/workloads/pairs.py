"""A workload whose registers and counters each consist of two keys, which usually lie in different regions. So every
write is a commit over several regions, and most of them are coordinated by a leader.

The writes do not conflict with each other: a register is overwritten blindly, and a counter gets atomic additions. So
nothing but the commit protocol keeps a late or repeated request from being applied a second time.
"""

from collections.abc import Sequence
from functools import partial
from typing import ClassVar, Final

import nokv
from nokv.testing.checkers.counter import check_counters
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.linearizability import check_registers
from nokv.testing.checkers.operations import Add, Delete, Get, Put
from nokv.testing.workloads.naming import key_of, of_value, to_value
from nokv.testing.workloads.site import Actor, Site, until_answered

TORN: Final = -1
"""The result of a read that finds different values in the two keys. No write has this value."""


class Pairs:
    """A workload with `registers` pairs that are overwritten, and `counters` pairs that are only added to."""

    name: ClassVar[str] = "pairs"

    def __init__(self, registers: int = 100, counters: int = 50) -> None:
        self._registers = [f"p{at}" for at in range(registers)]
        self._counters = [f"q{at}" for at in range(counters)]

    async def prepare(self, site: Site) -> None:
        """Do nothing: all keys start without a value."""

    async def work(self, site: Site, operations: int) -> None:
        """Read, write, delete and add at random."""
        actor = Actor(site)
        for _ in site.turns(operations):
            register = site.random.choice(self._registers)
            counter = site.random.choice(self._counters)
            dice = site.random.random()
            if dice < 0.25:
                await actor.perform(Get(site.random.choice((register, counter))), partial(_read, site))
            elif dice < 0.55:
                await actor.perform(Put(register, actor.new_value()), partial(_put, site))
            elif dice < 0.6:
                await actor.perform(Delete(register), partial(_delete, site))
            else:
                await actor.perform(Add(counter, 1), partial(_add, site))
        await actor.settle()

    async def conclude(self, site: Site) -> None:
        """Read every register and counter."""
        actor = Actor(site)
        for name in (*self._registers, *self._counters):
            await until_answered(actor, Get(name), partial(_read, site))

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return registers whose operations have no valid order, and counters with impossible values."""
        of_registers = [
            call
            for call in calls
            if isinstance(call.operation, Get | Put | Delete) and call.operation.key in self._registers
        ]
        return check_registers(of_registers) + check_counters(calls)


def _keys_of(name: str) -> tuple[bytes, bytes]:
    return key_of(f"{name}.left"), key_of(f"{name}.right")


async def _read(site: Site, asked: Get) -> Get:
    keys = _keys_of(asked.key)
    values = await site.db.get_many(keys)
    left, right = [of_value(values.get(key)) for key in keys]
    return Get(asked.key, left if left == right else TORN)


async def _put(site: Site, asked: Put) -> Put:
    await site.db.put_many(dict.fromkeys(_keys_of(asked.key), to_value(asked.value)))
    return asked


async def _delete(site: Site, asked: Delete) -> Delete:
    await site.db.delete_many(_keys_of(asked.key))
    return asked


async def _add(site: Site, asked: Add) -> Add:
    """Add in a transaction that is repeated after a conflict, or in one that is not."""

    async def add_to_both(tx: nokv.AsyncTxn) -> None:
        for key in _keys_of(asked.key):
            await tx.add(key, asked.by)

    if site.random.random() < 0.5:
        await site.db.run(add_to_both)
    else:
        async with site.db.begin() as tx:
            await add_to_both(tx)
    return asked
