"""A workload of transactions and of watches that see their changes. The watches reconnect at their position again and
again, while regions split, move and lose their leaders.

Keys are spread over all regions, so a transaction usually concerns several of them.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import ClassVar, Final, Literal

import nokv
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.operations import Follow, GetAfterStart, SeenChange, SeenCommit, WriteTogether
from nokv.testing.checkers.watch import check_watches
from nokv.testing.workloads.naming import key_of, of_value, to_value
from nokv.testing.workloads.site import Actor, Site

FOLLOW_SHARE: Final = 0.25
RACE_SHARE: Final = 0.4
"""Share of the transactions during which a watch starts."""
RACE_DELAY_S: Final = 0.004
"""The watch starts up to this long after the transaction, so that the commit is in flight."""
RECONNECT_SHARE: Final = 0.3
HURRY_SHARE: Final = 0.5
"""Share of the reads of a watch that do not wait for a change."""
FOLLOW_S: Final = 10.0
"""How long a watcher waits until it has all changes. A cluster may have no leaders for seconds."""
TTL_MS: Final = (0, 0, 0, 200, 1500)
"""Each write picks one of these TTLs. With 0, its values do not expire."""
LAST_TRIES: Final = 20
_SOURCES: Final[tuple[Literal["watch", "now"], ...]] = ("watch", "now")


class Watching:
    """A workload with `keys` keys. If `expires` is set, some values have a TTL."""

    name: ClassVar[str] = "watch"

    def __init__(self, keys: int = 50, *, expires: bool = True) -> None:
        self.names: Final = {key_of(f"w{at}"): f"w{at}" for at in range(keys)}
        """The name of each key."""
        self._choices: Final = list(self.names.values())
        self._expires: Final = expires

    async def prepare(self, site: Site) -> None:
        """Do nothing: the keys have no values at first."""

    async def work(self, site: Site, operations: int) -> None:
        """Write transactions, and follow all changes of all clients."""
        actor = Actor(site)
        racer = Actor(site)
        follower = _Follower(site, self.names)
        for _ in site.turns(operations):
            if site.random.random() < FOLLOW_SHARE:
                await actor.perform(Follow(follower.number), follower.follow)
                continue
            write = self.random_write(site, actor.new_value())
            if site.random.random() < RACE_SHARE:
                await _race(site, actor, racer, write)
            else:
                await actor.perform(write, partial(write_together, site))
        await actor.settle()
        follower.close()

    async def conclude(self, site: Site) -> None:
        """Read all changes since the beginning, if garbage collection has not removed any."""
        actor = Actor(site)
        follower = _Follower(site, self.names, since=1)
        for _ in range(LAST_TRIES):
            if await actor.perform(Follow(follower.number), follower.follow) is not None or follower.is_compacted:
                break
        follower.close()

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return changes that were missed, repeated, incomplete or out of order."""
        return check_watches(calls)

    def random_write(self, site: Site, number: int) -> WriteTogether:
        """A transaction with at least one put."""
        names = site.random.sample(self._choices, site.random.randint(1, 4))
        puts = site.random.randint(1, len(names))
        ttl_ms = site.random.choice(TTL_MS) if self._expires else 0
        return WriteTogether(number, tuple(sorted(names[:puts])), tuple(sorted(names[puts:])), ttl_ms)


async def write_together(site: Site, asked: WriteTogether) -> WriteTogether:
    """Commit the transaction."""
    async with site.db.begin(isolation="snapshot") as tx:
        for name in asked.puts:
            if asked.ttl_ms:
                await tx.put(key_of(name), to_value(asked.number), ttl=asked.ttl_ms / 1000)
            else:
                await tx.put(key_of(name), to_value(asked.number))
        for name in asked.deletes:
            await tx.delete(key_of(name))
    return asked


async def _race(site: Site, writer: Actor, reader: Actor, write: WriteTogether) -> None:
    """Commit a transaction while a watch of its first key starts."""
    get = GetAfterStart(write.puts[0], site.random.choice(_SOURCES))
    # After a call of `now`, the client's first get in a region also sends a fence: a read that forces later commits
    # above that timestamp (nokv.client.routing.fences). During the race, such a fence could hide a bug of the watch. So
    # trigger the fence now, with an extra get.
    with suppress(nokv.NokvError):
        await site.db.get(key_of(get.key))
    await asyncio.gather(
        writer.perform(write, partial(write_together, site)), reader.perform(get, partial(_get_after_start, site))
    )


async def _get_after_start(site: Site, asked: GetAfterStart) -> GetAfterStart:
    key = key_of(asked.key)
    await asyncio.sleep(site.random.uniform(0, RACE_DELAY_S))
    if asked.source == "now":
        position = await site.db.now()
    else:
        async with site.db.watch(key) as changes:
            position = changes.position
    return GetAfterStart(asked.key, asked.source, position, of_value(await site.db.get(key)))


class _Follower:
    """The watch of one client. It is sometimes closed and reopened at the same position, to test reconnection."""

    def __init__(self, site: Site, names: dict[bytes, str], *, since: int = 0) -> None:
        self._site = site
        self._names = names
        self._watch: nokv.AsyncWatch[tuple[nokv.Change[bytes, bytes], ...]] | None = None
        self._position = since
        self._recorded = since
        """The position after the last operation that succeeded."""
        self._commits: list[SeenCommit] = []
        """The commits that the watch has returned after the position `_recorded`."""
        self._restarts = 0
        self.is_compacted = False

    @property
    def number(self) -> int:
        """The id of this watcher in the history. A watcher that has lost its position gets a new id."""
        return self._site.client * 1000 + self._restarts

    async def follow(self, _asked: Follow) -> Follow:
        """Read until all changes from before this call are there."""
        until = await self._site.db.now()
        try:
            with nokv.deadline(FOLLOW_S):
                await self._read(until)
        except nokv.WatchCompactedError:
            self.close()
            self._position = 0
            self._commits = []
            self.is_compacted = True
            self._restarts += 1
            raise
        since = self._recorded
        self._recorded = self._position
        commits = self._commits
        self._commits = []
        return Follow(self.number, since, self._position, tuple(commits))

    async def _read(self, until: int) -> None:
        if self._watch is not None and self._site.random.random() < RECONNECT_SHARE:
            self.close()
        if self._watch is None:
            watch = self._site.db.watch(since=self._position or None, batches=True, progress=True)
            self._watch = await watch.__aenter__()
            if not self._position:
                self._position = self._recorded = self._watch.position
        while self._position < until:
            if self._site.random.random() < HURRY_SHARE:
                self._watch.request_progress()
            changes = await anext(self._watch)
            self._position = self._watch.position
            own = tuple(
                SeenChange(change.kind, self._names[change.key], of_value(change.value))
                for change in changes
                if change.key in self._names
            )
            if own:
                self._commits.append(SeenCommit(changes[0].commit_ts, own))

    def close(self) -> None:
        """End the watch."""
        if self._watch is not None:
            self._watch.close()
            self._watch = None
