"""Five watchers follow all keys while regions are split, merged and moved, and leaders are killed.

Writers commit transactions of one to four keys in any regions: puts, deletes, and values that expire. One watcher has a
blocking client, one asks for previous values, one pauses again and again, and one continually makes a new client and
continues at its position.

The run passes if each watcher has got every acknowledged change exactly once, in commit order and with the whole
transaction, and no change of a failed transaction; if all planned changes and faults have happened in `--seconds`; and
if no log contains a traceback.
"""

import asyncio
import math
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final

import uvloop
from msgspec import Struct

import nokv
from nokv.testing.checkers.history import History, tally
from nokv.testing.checkers.operations import Follow, SeenChange, SeenCommit
from nokv.testing.cluster import LocalCluster
from nokv.testing.workloads.naming import of_value
from nokv.testing.workloads.site import Actor, Site
from nokv.testing.workloads.watch import Watching, write_together
from ops.cluster_tests.load import SHOWN, WAIT_S
from ops.cluster_tests.program import Log, Program
from ops.cluster_tests.watching.damage import REGION_CHANGES, Damage, new_cluster

CONNECTED_S: Final = 0.5
"""The watcher that reconnects keeps a client for a random time up to this."""
PAUSE_S: Final = 2.0
"""The watcher that pauses does so this long, after reading for as long."""
REGION_PAUSE_S: Final = 1.0


class Options(Struct, frozen=True):
    """Options of a run."""

    changes: int = 100_000
    kills: int = 3
    writers: int = 32
    keys: int = 5000
    seconds: float = 900.0
    seed: int = 1


class Report(Struct):
    """The result of a run."""

    seconds: float
    acknowledged_changes: int
    transactions: dict[str, int]
    """By their outcome."""
    faults: dict[str, int]
    received: dict[str, int]
    """The changes that each watcher has got, with expiries. A delete of a key without a value is no change."""
    reconnects: int
    findings: list[str]

    @property
    def passed(self) -> bool:
        """Whether there are no findings."""
        return not self.findings


class Watcher:
    """Collects the commits after `since`, until it has passed `until`."""

    def __init__(self, url: str, names: dict[bytes, str], since: int) -> None:
        self._url: Final = url
        self._names: Final = names
        self.position = since
        self.until = math.inf
        self.commits: list[SeenCommit] = []
        self.reconnects = 0

    def _add(self, changes: Iterable[nokv.Change[bytes, bytes]], position: int) -> None:
        own = [change for change in changes if change.kind != "progress"]
        if own:
            seen = tuple(SeenChange(change.kind, self._names[change.key], of_value(change.value)) for change in own)
            self.commits.append(SeenCommit(own[0].commit_ts, seen))
        self.position = position

    async def follow(self, *, previous: bool = False, pause_s: float = 0.0) -> None:
        """Follow with one watch."""
        async with (
            nokv.AsyncClient(self._url) as db,
            db.watch(since=self.position, batches=True, progress=True, previous=previous) as watch,
        ):
            paused_at = time.monotonic()
            while self.position < self.until:
                self._add(await anext(watch), watch.position)
                if pause_s and time.monotonic() > paused_at + pause_s:
                    await asyncio.sleep(pause_s)
                    paused_at = time.monotonic()

    def follow_blocking(self) -> None:
        """Follow with one watch of a blocking client."""
        with nokv.Client(self._url) as db, db.watch(since=self.position, batches=True, progress=True) as watch:
            while self.position < self.until:
                with suppress(nokv.TimeoutError), nokv.deadline(PAUSE_S):  # `until` also ends a run that has failed
                    self._add(next(watch), watch.position)

    async def follow_reconnecting(self, random: Random) -> None:
        """Follow with new clients. Each one is closed at a random time after its first result, whatever it is doing."""
        while self.position < self.until:
            async with nokv.AsyncClient(self._url) as db:
                watch = db.watch(since=self.position, batches=True, progress=True)
                with suppress(TimeoutError, nokv.UnreachableError):
                    self._add(await anext(watch), watch.position)
                    async with asyncio.timeout(random.uniform(0, CONNECTED_S)):
                        async for changes in watch:
                            self._add(changes, watch.position)
            self.reconnects += 1


class Load:
    """Writes and damages until the planned numbers are reached."""

    def __init__(self, workload: Watching, damage: Damage, options: Options) -> None:
        self._workload: Final = workload
        self._damage: Final = damage
        self._options: Final = options
        self._due: Final = time.monotonic() + options.seconds
        self.changes = 0
        """Puts and deletes of acknowledged transactions."""

    def lacks(self) -> list[str]:
        """What has not happened often enough yet."""
        options, done = self._options, {**self._damage.done, "change": self.changes}
        planned = {"change": options.changes, "kill leader": options.kills, **dict.fromkeys(REGION_CHANGES, 1)}
        return [
            f"{name}: {done.get(name, 0)} of {count}" for name, count in planned.items() if done.get(name, 0) < count
        ]

    def _goes_on(self) -> bool:
        return time.monotonic() < self._due and bool(self.lacks())

    async def write(self, site: Site) -> None:
        """One writer."""
        actor = Actor(site)
        while self._goes_on():
            write = self._workload.random_write(site, actor.new_value())
            if await actor.perform(write, partial(write_together, site)) is not None:
                self.changes += len(write.puts) + len(write.deletes)
        await actor.settle()

    async def change_regions(self) -> None:
        """Change regions, also while a node is down."""
        while self._goes_on():
            await self._damage.change_regions()
            await asyncio.sleep(REGION_PAUSE_S)

    async def kill_leaders(self) -> None:
        """Kill leaders at equal distances in the changes."""
        options = self._options
        for number in range(1, options.kills + 1):
            while self._goes_on() and self.changes < options.changes * number / (options.kills + 1):
                await asyncio.sleep(0.05)
            if self._goes_on():
                await self._damage.hurt("kill leader")


async def watch_under_faults(cluster: LocalCluster, options: Options, log: Log) -> Report:
    """Run writers, watchers and faults, and check the history."""
    began, history, workload = time.monotonic(), History(), Watching(options.keys)
    async with nokv.AsyncClient(cluster.url) as db:
        since, damage = await db.now(), Damage(cluster, db, options.seed, log)
        load = Load(workload, damage, options)
        watchers = {
            name: Watcher(cluster.url, workload.names, since)
            for name in ("plain", "previous", "pausing", "blocking", "reconnecting")
        }
        _record(history, [Follow(number, since, since) for number in range(len(watchers))])
        following = asyncio.gather(
            watchers["plain"].follow(),
            watchers["previous"].follow(previous=True),
            watchers["pausing"].follow(pause_s=PAUSE_S),
            asyncio.to_thread(watchers["blocking"].follow_blocking),
            watchers["reconnecting"].follow_reconnecting(Random(options.seed)),
        )
        sites = [
            Site(db, Random(f"{options.seed}/{client}"), time.monotonic_ns, history, client)
            for client in range(1, options.writers + 1)
        ]
        try:
            await asyncio.gather(load.change_regions(), load.kill_leaders(), *map(load.write, sites))
            until = await db.now()
            for watcher in watchers.values():
                watcher.until = until
            with suppress(TimeoutError):  # reported below
                await asyncio.wait_for(following, WAIT_S)
        finally:
            for watcher in watchers.values():
                watcher.until = 0
    transactions = {str(outcome): count for outcome, count in tally(history.calls()).items()}
    transactions["ok"] -= len(watchers)
    _record(history, [Follow(at, since, one.position, tuple(one.commits)) for at, one in enumerate(watchers.values())])
    findings = [f"the watcher `{name}` has not caught up" for name, one in watchers.items() if one.position < until]
    findings += [f"not done in {options.seconds:g} s, {text}" for text in load.lacks()]
    findings += [anomaly.describe() for anomaly in workload.check(history.calls())[:SHOWN]]
    return Report(
        round(time.monotonic() - began, 1),
        load.changes,
        transactions,
        damage.done,
        {
            name: sum(len(commit.changes) for commit in one.commits if commit.ts <= until)
            for name, one in watchers.items()
        },
        watchers["reconnecting"].reconnects,
        findings + cluster.complaints()[:SHOWN],
    )


def _record(history: History, follows: Iterable[Follow]) -> None:
    """The checker requires all writes that were acknowledged between the first and the last operation of a watcher."""
    for follow in follows:
        process = history.new_process()
        history.invoke(process, Follow(follow.watcher), time.monotonic_ns())
        history.ok(process, follow, time.monotonic_ns())


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError."""
    with new_cluster() as cluster, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(watch_under_faults(cluster, options, log))


PROGRAM: Final = Program(
    "nokv.watches.v1",
    Options,
    run,
    __doc__,
    {"kills": {"help": "nodes that are killed while they lead"}, "seconds": {"help": "fail after this time"}},
)
