"""Runs a follower in the event loop of a test."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from random import Random

import nokv
from nokv.backup.continuous.archive import Archive
from nokv.backup.continuous.follow import follow
from nokv.backup.continuous.metrics import FollowerMetrics
from nokv.backup.continuous.replay import verify_span
from nokv.backup.files import Directory, state_in
from nokv.backup.index import ALL_KEYS
from nokv.backup.locations.location import Location
from nokv.backup.restore import restore
from nokv.backup.source import open_source
from nokv.proto.ids import Ts
from nokv.testing import AsyncMemoryClient

State = dict[bytes, bytes]
Moments = list[tuple[Ts, State]]


class Following:
    """A running follower."""

    def __init__(self, db: nokv.AsyncClient, path: Path | Location) -> None:
        self.archive = Archive(path)
        self.metrics = FollowerMetrics()
        self.lines: list[str] = []
        self.task = asyncio.create_task(follow(db, self.archive, asyncio.Event(), self.metrics, self.lines.append))
        self._db = db

    async def until(self, is_reached: Callable[[], object]) -> None:
        """Wait for a condition. Raises the error of a follower that has ended."""
        async with asyncio.timeout(60):
            while not is_reached():
                if (await asyncio.wait((self.task,), timeout=0.005))[0]:
                    self.task.result()

    async def caught_up(self) -> Ts:
        """Wait until the present moment can be restored, and return it."""
        await self.until(lambda: self.metrics.has_base)
        now = Ts(await self._db.now())
        await self.until(lambda: (span := self.archive.last_span()) and span.first and span.state.position >= now)
        return now


@asynccontextmanager
async def following(db: nokv.AsyncClient, path: Path | Location, *, wait: bool = True) -> AsyncIterator[Following]:
    """A follower, which ends without a last write. `wait`: enter and leave the block when it has caught up."""
    follower = Following(db, path)
    try:
        if wait:
            await follower.caught_up()
        yield follower
        if wait:
            await follower.caught_up()
    finally:
        follower.task.cancel()
        await asyncio.wait((follower.task,))


async def state_of(db: nokv.AsyncClient) -> State:
    """All keys and values."""
    return {pair.key: pair.value async for pair in db.scan()}


async def moment_of(db: nokv.AsyncClient) -> tuple[Ts, State]:
    """A snapshot."""
    async with db.snapshot() as snapshot:
        return Ts(snapshot.ts), {pair.key: pair.value async for pair in snapshot.scan()}


async def restored(path: Path | Location, at: Ts | None = None) -> State:
    """The state after a restore into an empty cluster."""
    async with AsyncMemoryClient() as target:
        await restore(target, Directory(path), at=at)
        return await state_of(target)


async def history(db: AsyncMemoryClient, path: Path | Location, steps: int = 6) -> Moments:
    """Follow transactions over several regions, deletes and range deletes. Returns a snapshot after each step."""
    random, moments = Random(steps), Moments()
    async with following(db, path) as follower:
        for _ in range(steps):
            await db.put_many({b"k%02d" % random.randrange(30): random.randbytes(60) for _ in range(8)})
            await db.delete(b"k%02d" % random.randrange(30))
            moments.append(await moment_of(db))
            await db.delete_range(b"k%02d" % (low := random.randrange(28)), b"k%02d" % (low + 2))
            await follower.caught_up()
    return moments


def state_at(path: Path | Location, at: Ts | None) -> State:
    with ExitStack() as files:
        source = open_source(files, Directory(path), at, ALL_KEYS)
        return {key: value for key, value, _expire_ms in state_in(source.chain, b"", b"")}


def assert_sound(path: Path | Location, moments: Moments) -> None:
    for span in Archive(path).spans():
        verify_span(span)
    assert [state_at(path, ts) for ts, _state in moments] == [state for _ts, state in moments]
