"""A watch survives reads that take longer than the leaders' records and than `gc.lifetime_ms`.

Real clients and nodes run on virtual time. Short pages that take long stand in for millions of keys.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec import structs

import nokv
from nokv.config import GcSection
from nokv.proto.frame import Kind, split
from nokv.proto.replication.link import FROM_CLIENT
from nokv.recipes import AsyncCachedSpace
from nokv.storage.engine import Bucket
from nokv.storage.sizes.size_map import SizeMap
from nokv.workers.worker import Worker
from tests.sim.environment.loop import US_PER_S
from tests.sim.world import World, calm

KEYS = 500
PAGE_RECORDS = 10
PAGE_S = 0.8
SEARCH_S = KEYS // PAGE_RECORDS * PAGE_S
LIFETIME_S = 12

pytestmark = [pytest.mark.slow, pytest.mark.pure_python]


class Files:
    """A node with many keys. With the variant "unknown", no bucket gets a summary. With "expiring", all keys expire."""

    def __init__(self, world: World, variant: str) -> None:
        self.world = world
        self.variant = variant
        self.db = world.clients.connect(0, timeout_s=30)
        self.page_s = PAGE_S
        """The time of a request that reads a range; infinite if such requests are lost."""

    async def load(self) -> None:
        ttl = 10_000 if self.variant == "expiring" else None
        await self.db.put_many({b"file/%03d" % number: b"" for number in range(KEYS)}, ttl=ttl)
        for process in self.world.cluster.nodes[1].processes():
            if isinstance(process.core, Worker):
                host = process.core.host
                host.set_limits(structs.replace(host.limits, scan_visited_max=PAGE_RECORDS))

    async def delay_s(self, changes: AsyncIterator[Any]) -> float:
        """The time from a put until the watch returns it."""
        await self.db.put(b"file/new", b"")
        began = self.world.loop.time()
        assert (await anext(changes)).key == b"file/new"
        return self.world.loop.time() - began

    async def has_hold(self) -> bool:
        return bool(await self.db.cluster.holds())


Scenario = Callable[[Files], Awaitable[None]]
Run = Callable[..., None]


@pytest.fixture(params=["unknown", "expiring"])
def run(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    monkeypatch.setattr("nokv.mvcc.watch.search._SCANNED_MAX", PAGE_RECORDS)
    if request.param == "unknown":
        monkeypatch.setattr("nokv.storage.sizes.buckets._estimate", lambda _engine: [Bucket(b"")])
        monkeypatch.setattr(SizeMap, "lacks_summaries", False)

    def run(scenario: Scenario, lifetime_s: int = LIFETIME_S) -> None:
        options, receive = calm().options, Worker.receive
        gc = GcSection(lifetime_ms=1000 * lifetime_s, interval_ms=1000)
        world = World(structs.replace(options, config=structs.replace(options.config, gc=gc)))

        async def main() -> None:
            def with_slow_pages(worker: Worker, address: bytes, message: bytes, now_ms: int) -> None:
                kinds = {frame.kind for frame in split(message)} if address[0] == FROM_CLIENT else set()
                if kinds.isdisjoint({Kind.KV_CHANGES, Kind.KV_SCAN}):
                    receive(worker, address, message, now_ms)
                elif files.page_s < float("inf"):
                    world.loop.call_later(
                        files.page_s, receive, worker, address, message, now_ms + int(files.page_s * 1000)
                    )

            files = Files(world, request.param)
            await files.load()
            monkeypatch.setattr(Worker, "receive", with_slow_pages)
            await scenario(files)

        world.cluster.start()
        try:
            world.loop.run_for(2 * US_PER_S)
            world.loop.run_until_complete(main(), within_us=400 * US_PER_S)
        finally:
            world.loop.end()

    return run


@pytest.mark.parametrize("cause", ["split", "split during a wait", "pause"])
def test_a_watch_searches_at_most_once_after_its_leader_has_lost_the_record(run: Run, cause: str) -> None:
    async def scenario(files: Files) -> None:
        async with files.db.watch(prefix=b"file/") as changes:
            assert await files.delay_s(changes) >= SEARCH_S
            assert await files.delay_s(changes) < 3
            if cause == "split during a wait":
                waiting = asyncio.ensure_future(anext(changes))
                await asyncio.sleep(2)
                await files.db.cluster.split(b"other")
                await files.db.put(b"file/first", b"")
                await waiting
            else:
                await asyncio.sleep(2 if cause == "split" else 40)
                if cause == "split":
                    await files.db.cluster.split(b"other")
                assert await files.delay_s(changes) < SEARCH_S + 10

            assert await files.delay_s(changes) < 3

    run(scenario, lifetime_s=600)


def test_a_first_read_that_outlasts_the_lifetime_is_protected_until_the_watch_has_caught_up(run: Run) -> None:
    async def scenario(files: Files) -> None:
        async with files.db.watch(prefix=b"file/") as changes:
            first = asyncio.ensure_future(files.delay_s(changes))
            await asyncio.sleep(2 * LIFETIME_S)
            assert await files.has_hold()
            assert await first >= SEARCH_S

            files.page_s = 0
            for _ in range(2 * LIFETIME_S):
                assert await files.delay_s(changes) < 3
                await asyncio.sleep(0.5)
            assert not await files.has_hold()

    run(scenario)


def test_a_program_that_stops_waiting_loses_the_hold_and_gets_the_error(run: Run) -> None:
    async def scenario(files: Files) -> None:
        async with files.db.watch(prefix=b"file/") as changes:
            await files.delay_s(changes)
            await asyncio.sleep(2 * LIFETIME_S)

            assert not await files.has_hold()
            with pytest.raises(nokv.WatchCompactedError):
                await files.delay_s(changes)

    run(scenario)


def test_a_read_that_gets_no_pages_loses_the_hold(run: Run) -> None:
    async def scenario(files: Files) -> None:
        async with files.db.watch(prefix=b"file/") as changes:
            first = asyncio.ensure_future(files.delay_s(changes))
            await asyncio.sleep(LIFETIME_S)
            assert await files.has_hold()
            files.page_s = float("inf")
            await asyncio.sleep(2 * LIFETIME_S)

            assert not await files.has_hold()
            files.page_s = 0
            with pytest.raises(nokv.WatchCompactedError):
                await first

    run(scenario)


@pytest.mark.parametrize("run", ["unknown"], indirect=True)
def test_a_watch_that_reads_more_slowly_than_others_write_gets_the_error(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nokv.client._async.twins.watch_reader.PAGE", PAGE_RECORDS)

    async def scenario(files: Files) -> None:
        async def write() -> None:
            other = files.world.clients.connect(3)
            while True:
                await other.put_many({b"log/%02d" % at: b"" for at in range(PAGE_RECORDS)})
                await asyncio.sleep(PAGE_S / 2)

        writer = asyncio.ensure_future(write())
        with pytest.raises(nokv.WatchCompactedError):
            async for _change in files.db.watch(prefix=b"log/"):
                pass
        writer.cancel()

    run(scenario)


def test_a_cached_space_whose_load_outlasts_the_lifetime_is_loaded_once(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(files: Files) -> None:
        snapshot = Mock(wraps=files.db.snapshot)
        monkeypatch.setattr(files.db, "snapshot", snapshot)

        async with AsyncCachedSpace(files.db.space(b"file/", key=nokv.Raw(), value=nokv.Raw())) as cache:
            await files.db.put(b"file/new", b"")
            while b"new" not in cache:
                await asyncio.sleep(1)
            files.page_s = 0
            await asyncio.sleep(LIFETIME_S)

            assert (len(cache), snapshot.call_count, await files.has_hold()) == (KEYS + 1, 1, False)

    run(scenario)
