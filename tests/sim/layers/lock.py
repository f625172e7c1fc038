"""A workload of clients that compete for two locks, and write in guarded transactions while they hold one.

Some holders do not renew their lease, and continue to write after it has expired. In half of the runs, the keys of a
lock begin in several regions.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import ClassVar, Final, get_args

from msgspec.structs import replace

import nokv
from nokv.client.limits import Isolation
from nokv.recipes import AsyncLock
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, Phase
from nokv.testing.checkers.operations import ReadTokens, UseLock
from nokv.testing.workloads.lists import decode_list
from nokv.testing.workloads.naming import key_of
from nokv.testing.workloads.serializable.running import pause_perhaps, split_at, use_once
from nokv.testing.workloads.site import Actor, Site, until_answered
from ops.cluster_tests.checks.locks import check_locks

LOGS: Final = {"near": key_of("near") + b"/log", "far": key_of("log of far")}
"""Name of a lock -> the key that its guarded transactions write."""
TTL_S: Final = 0.6
LAPSING_TTL_S: Final = 0.25
LAPSING: Final = 0.2
"""Probability that a holder does not renew its lease, which has the duration LAPSING_TTL_S."""
OUTLASTING: Final = 0.03
"""Probability that another holder pauses for longer than the time between two renewals."""
TIMEOUTS_S: Final = (0.0, 0.5, 0.5)


class Locking:
    """See the module docstring."""

    name: ClassVar[str] = "lock"

    async def prepare(self, site: Site) -> None:
        """Perhaps split between the key of a lock and its further keys."""
        await use_once(site)
        if site.random.random() < 0.5:
            await split_at(site, [key_of(site.random.choice(list(LOGS))) + b"\0"])

    async def work(self, site: Site, operations: int) -> None:
        """Acquire a lock, write up to two times, and release the lock."""
        actor = Actor(site._replace(pace_s=0.0))
        for _ in range(operations):
            if site.stopping():
                break
            await _hold(site, actor, site.random.choice(list(LOGS)), site.random.choice(TIMEOUTS_S))
            await asyncio.sleep(site.random.uniform(0.0, 2 * site.pace_s))
        await actor.settle()

    async def conclude(self, site: Site) -> None:
        """Wait for each lock, which dead holders and waiters must not block for long. Then read its log."""
        actor = Actor(site)
        for name in LOGS:
            await _hold(site, actor, name, None)
            await until_answered(actor, ReadTokens(name), partial(_read_log, site))

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return tokens that do not rise, and holders that have not excluded each other."""
        return check_locks(calls)


async def _hold(site: Site, actor: Actor, name: str, timeout_s: float | None) -> None:
    random = site.random
    lapses = random.random() < LAPSING
    ttl_s = LAPSING_TTL_S if lapses else TTL_S
    lock = AsyncLock(site.db, key_of(name), ttl=ttl_s, owner=str(site.client), auto_renew=not lapses)

    async def acquire(asked: UseLock) -> UseLock:
        return replace(asked, token=lock.token) if await lock.acquire(timeout_s) else asked

    async def append(tx: nokv.AsyncTxn, token: int) -> None:
        await lock.guard(tx)
        await tx.append(LOGS[name], b" %d" % token)
        if lapses or random.random() < OUTLASTING:
            await asyncio.sleep(random.uniform(0.0, 2 * LAPSING_TTL_S))
        await pause_perhaps(site)
        actor.note(Phase.COMMIT)

    async def write(asked: UseLock) -> UseLock:
        await site.db.run(lambda tx: append(tx, asked.token), isolation=random.choice(get_args(Isolation)))
        return asked

    async def release(asked: UseLock) -> UseLock:
        await lock.release()
        return asked

    held = await actor.perform(UseLock(name, "acquire"), acquire)
    if held is not None and held.token:
        for _ in range(random.randint(0, 2)):
            await actor.perform(replace(held, call="write"), write)
        await actor.perform(replace(held, call="release"), release)


async def _read_log(site: Site, asked: ReadTokens) -> ReadTokens:
    key = LOGS[asked.lock]
    return replace(asked, tokens=decode_list((await site.db.get_many([key])).get(key)))
