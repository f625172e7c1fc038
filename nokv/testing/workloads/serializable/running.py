"""Runs the transactions of the serializable workloads, at times that make them overlap. Most bugs of a commit need
three or four operations within a few round trips, which independent clients rarely produce.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from statistics import median
from typing import Final

import nokv
from nokv.client.limits import Isolation
from nokv.testing.checkers.history import Phase
from nokv.testing.workloads.naming import key_of
from nokv.testing.workloads.site import Actor, Site, until_done

Operate = Callable[[Site, Actor], Awaitable[None]]
"""Plans and performs one operation."""
type Source = nokv.AsyncClient | nokv.AsyncTxn | nokv.AsyncSnapshot
"""Everything that can read keys at one timestamp."""

AUDITING: Final = 0.25
"""Share of the operations that are audits."""
READ_SHARES: Final = (0.0, 0.0, 0.5, 0.5, 0.5, 0.5, 0.5, 1.0)
"""Each planned transaction picks one of these values as the probability that a step is a read."""
PAUSING: Final = 0.15
"""Probability of a pause after the begin of a transaction, and of a pause before its commit."""
PAUSE_S_MAX: Final = 0.1
STEP_PAUSING: Final = 0.5
"""Probability of a short pause after the begin of a transaction and before its commit, in a workload that uses
`strict`."""
STEP_PAUSE_S_MAX: Final = 0.008
READING_LATE: Final = 0.15
"""Share of the operations of a strict workload that call `read_late`."""
LANES: Final = 3
"""Operations of a client in one burst."""
FIRST_USE: Final = 0.8
"""Probability that a run begins with a serializable commit. The first such commit needs all nodes."""


async def use_once(site: Site) -> None:
    """In most runs, commit a serializable transaction with an atomic operation before the faults begin. The remaining
    runs test what happens if the first such commit comes during faults."""

    async def use() -> None:
        async with site.db.begin() as tx:
            await tx.max(key_of("first use"), 1)

    if site.random.random() < FIRST_USE:
        await until_done(site, use)


async def split_at(site: Site, boundaries: Sequence[bytes]) -> None:
    """Let regions begin at these keys. A store in memory must have the boundaries already."""

    async def split() -> None:
        starts = {route.region.start for route in await site.db.cluster.regions()}
        if not starts.issuperset(boundaries):
            await site.db.cluster.split(*boundaries)

    await until_done(site, split)


async def run_client(site: Site, operations: int, operate: Operate) -> None:
    """Call `operate` up to `operations` times. If `site.pace_s` is set, the client keeps that mean rate, but begins
    LANES operations at about the same time."""
    if not site.pace_s:
        await _run_lane(site, operations, operate, beat_s=0.0)
        return
    lanes = [site._replace(client=site.client * LANES + at, pace_s=0.0) for at in range(LANES)]
    await asyncio.gather(*(_run_lane(lane, operations // LANES, operate, LANES * site.pace_s) for lane in lanes))


async def _run_lane(site: Site, operations: int, operate: Operate, beat_s: float) -> None:
    """Begin each operation shortly after a multiple of `beat_s`. The delay is at most the duration of a typical
    operation, so the operations of all clients overlap, however fast the cluster is."""
    actor = Actor(site)
    now = asyncio.get_running_loop().time
    durations_s = deque([0.0], maxlen=9)
    for _ in range(operations):
        if beat_s:
            await asyncio.sleep(beat_s - now() % beat_s + min(beat_s, median(durations_s)) * site.random.random())
        if site.stopping():
            break
        began_s = now()
        await operate(site, actor)
        durations_s.append(now() - began_s)
    await actor.settle()


def strict(site: Site, actor: Actor) -> Site:
    """A copy of `site` for a strict workload. Its transactions often make short pauses, and record the moments of their
    snapshots and commits through `actor`."""
    return site._replace(step_pause_s=STEP_PAUSE_S_MAX, note=actor.note)


async def pause_perhaps(site: Site) -> None:
    """Sometimes wait, usually for a short time."""
    if site.step_pause_s and site.random.random() < STEP_PAUSING:
        await asyncio.sleep(site.step_pause_s * site.random.random() ** 3)
    elif site.random.random() < PAUSING:
        await asyncio.sleep(PAUSE_S_MAX * site.random.random() ** 2)


async def transact[Done](site: Site, isolation: Isolation, steps: Callable[[nokv.AsyncTxn], Awaitable[Done]]) -> Done:
    """Run the steps in a transaction, either with `begin` (one attempt) or with `run` (retries). These two calls wait
    for locks in different ways.

    `run` may take its snapshot as late as the first read. So `steps` must call `site.note(Phase.SNAPSHOT)` after each
    read.
    """

    async def attempt(tx: nokv.AsyncTxn) -> Done:
        if tx.attempt > 1:
            site.note(Phase.RETRY)
        await pause_perhaps(site)
        done = await steps(tx)
        await pause_perhaps(site)
        if tx.size_bytes:
            site.note(Phase.COMMIT)
        return done

    level = None if isolation == "serializable" else isolation  # the checker also tests the client's default
    if site.random.random() < 0.6:
        return await site.db.attempts(isolation=level).run(attempt)
    async with site.db.begin(isolation=level) as tx:
        site.note(Phase.SNAPSHOT)
        return await attempt(tx)


async def audit[Done](site: Site, read: Callable[[nokv.AsyncTxn], Awaitable[Done]]) -> Done:
    """Take a snapshot during a burst of operations, and read it after a delay. An immediate read would force later
    commits above the snapshot's timestamp, and so would hide a bug that makes commit timestamps too low."""
    async with site.db.begin(isolation="snapshot") as tx:
        await _wait_with_snapshot(site)
        return await read(tx)


async def read_late[Done](site: Site, read: Callable[[nokv.AsyncSnapshot], Awaitable[Done]]) -> Done:
    """As `audit`, with `snapshot()` or with a timestamp of `now()`."""
    if site.random.random() < 0.5:
        async with site.db.snapshot() as snapshot:
            await _wait_with_snapshot(site)
            return await read(snapshot)
    ts = await site.db.now()
    await _wait_with_snapshot(site)
    async with site.db.snapshot(ts) as snapshot:
        return await read(snapshot)


async def _wait_with_snapshot(site: Site) -> None:
    site.note(Phase.SNAPSHOT)
    await asyncio.sleep(PAUSE_S_MAX * site.random.random())
