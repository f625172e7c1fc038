"""The calls of locks and registrations."""

import nokv
from nokv.recipes import AsyncLock, AsyncRegistration
from tests.client.outcomes.contracts import atomic, completed, read_only, undone
from tests.client.outcomes.scenario import DAY_S, Subject, scenarios


class Free(Subject):
    splits = (b"lock\0", b"t", b"w")

    async def arrange(self):
        self.lock = AsyncLock(self.db, b"lock", ttl=DAY_S, owner="ada")
        workers = self.db.space(b"worker:", key=nokv.Utf8(), value=nokv.Utf8())
        self.registration = AsyncRegistration(workers, "ada", "host", ttl=DAY_S)

    async def read(self):
        return await AsyncLock(self.other, b"lock").holder(), await self.other.get_many([b"ticket", b"worker:ada"])


class Held(Free):
    async def arrange(self):
        await super().arrange()
        await self.lock.acquire()
        await self.registration.start()


class Contended(Free):
    """Another program has died with the lock, so `acquire` waits in line."""

    async def arrange(self):
        await super().arrange()
        await AsyncLock(self.other, b"lock", ttl=DAY_S, auto_renew=False).acquire()
        await self.other.touch(b"lock", 0.03)

    async def read(self):
        return await AsyncLock(self.other, b"lock").holder() == "ada"


class HalfExpired(Held):
    async def arrange(self):
        await super().arrange()
        await self.other.touch(b"lock", DAY_S / 2)

    async def read(self):
        return await self.other.ttl(b"lock") > DAY_S / 2


async def wait_for_lock(s):
    with nokv.deadline(2):
        await s.lock.acquire()


async def guarded_write(tx, lock):
    await lock.guard(tx)
    await tx.append(b"ticket", b"x")


RELEASES = {"Lock.release": lambda s: s.lock.release(), "Registration.close": lambda s: s.registration.close()}

SCENARIOS = [
    *scenarios(Held, read_only, {"Lock.holder": lambda s: s.lock.holder()}),
    *scenarios(Free, undone, {"Lock.acquire": lambda s: s.lock.acquire(5)}),
    *scenarios(Contended, undone, {"Lock.acquire: after a wait": wait_for_lock}, only="asyncio"),
    *scenarios(Free, atomic, {"Registration.start": lambda s: s.registration.start()}),
    *scenarios(Held, atomic, {"Lock.guard": lambda s: s.db.run(guarded_write, s.lock)}),
    *scenarios(HalfExpired, atomic, {"Lock.renew": lambda s: s.lock.renew()}),
    *scenarios(Held, completed, RELEASES),
]
