"""Clients that use the same keys all make progress. Real clients and nodes run on virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random
from typing import Any

import pytest

import nokv
from tests.sim.environment.loop import US_PER_S
from tests.sim.environment.network import FIRST_CLIENT
from tests.sim.runner import Job, one
from tests.sim.world import World, calm

Call = Callable[[nokv.AsyncClient], Awaitable[object]]


def run(scenario: Callable[[World, list[bytes]], Awaitable[None]]) -> None:
    """Run a scenario on one node with three regions. The scenario gets one key of each region."""
    world = calm(regions=3)
    world.cluster.start()
    try:
        world.loop.run_for(2 * US_PER_S)
        keys = [region.start + b"hot" for region in world.cluster.regions]
        world.loop.run_until_complete(scenario(world, keys), within_us=30 * US_PER_S)
    finally:
        world.loop.end()


async def increment(tx: nokv.AsyncTxn, keys: list[bytes], think_s: float = 0.0) -> None:
    found = await tx.get_many(keys)
    await asyncio.sleep(think_s)
    await tx.put_many({key: b"%d" % (int(found.get(key, b"0")) + 1) for key in keys})


async def repeat(world: World, seat: int, call: Call, seconds: float) -> list[float]:
    """The durations of calls that follow each other for some time."""
    now, times = world.loop.time, list[float]()
    async with world.clients.connect(seat) as db:
        until = now() + seconds
        while (began := now()) < until:
            await call(db)
            times.append(now() - began)
    return times


@pytest.mark.slow
@pytest.mark.parametrize("reads", [False, True], ids=["put_many", "increment"])
def test_many_writers_of_the_same_keys_share_the_rate_of_one_writer(reads: bool) -> None:
    async def scenario(world: World, keys: list[bytes]) -> None:
        def call(db: nokv.AsyncClient) -> Awaitable[None]:
            return db.run(increment, keys) if reads else db.put_many(dict.fromkeys(keys, b"0"))

        alone = len(await repeat(world, 0, call, 0.3)) / 0.3
        each = [len(times) for times in await asyncio.gather(*(repeat(world, at, call, 1.0) for at in range(8)))]

        assert sum(each) > 0.7 * alone
        assert min(each) > max(each) / 2

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("each_region", "chosen", "seconds"), [(1, 2, 1.0), (120, 180, 0.1)], ids=["small", "large"])
def test_transactions_whose_keys_overlap_in_part_take_turns(each_region: int, chosen: int, seconds: float) -> None:
    async def scenario(world: World, keys: list[bytes]) -> None:
        random, keys = Random(1), [key + b"%d" % at for key in keys for at in range(each_region)]

        def call(db: nokv.AsyncClient) -> Awaitable[None]:
            return db.run(increment, random.sample(keys, chosen))

        each = await asyncio.gather(*(repeat(world, at, call, seconds) for at in range(8)))

        assert max(map(max, each)) < 0.25

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["get", "put", "add", "delete_range"])
def test_a_call_for_one_key_is_not_starved_by_a_writer_of_several_regions(name: str) -> None:
    async def scenario(world: World, keys: list[bytes]) -> None:
        calls: dict[str, Call] = {
            "get": lambda db: db.get(keys[1]),
            "put": lambda db: db.put(keys[1], b"1"),
            "add": lambda db: db.add(keys[1]),
            "delete_range": lambda db: db.delete_range(prefix=keys[1]),
        }
        writes, times = await asyncio.gather(
            repeat(world, 0, lambda db: db.put_many(dict.fromkeys(keys, b"0")), 0.5), repeat(world, 1, calls[name], 0.5)
        )

        assert max(times) < 0.1
        assert max(writes) < 0.1

    run(scenario)


@pytest.mark.slow
def test_a_slow_transaction_commits_beside_fast_writers_of_its_key() -> None:
    async def scenario(world: World, keys: list[bytes]) -> None:
        slow, *fast = await asyncio.gather(
            repeat(world, 0, lambda db: db.run(increment, keys[:1], 0.1), 0.5),
            repeat(world, 1, lambda db: db.add(keys[0]), 0.5),
            repeat(world, 2, lambda db: db.run(increment, keys[:1]), 0.5),
        )

        assert max(slow) < 0.35
        async with world.clients.connect(0) as db:
            assert await db.get(keys[0]) == b"%d" % sum(map(len, (slow, *fast)))

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("regions", [1, 3])
def test_transactions_that_do_not_queue_neither_stop_the_queue_nor_starve(regions: int) -> None:
    async def scenario(world: World, keys: list[bytes]) -> None:
        keys, commits = keys[:regions], list[None]()

        async def single_attempt(db: nokv.AsyncClient) -> None:
            with suppress(nokv.ConflictError, nokv.LockedError):
                async with db.begin() as tx:
                    await increment(tx, keys)
                commits.append(None)

        *queued, unqueued = await asyncio.gather(
            *(repeat(world, at, lambda db: db.run(increment, keys, 0.02), 0.6) for at in range(3)),
            repeat(world, 3, single_attempt, 0.6),
        )

        assert max(map(max, queued)) < 0.5
        assert max(unqueued) < 0.5
        assert len(commits) > 3

    run(scenario)


async def hold(world: World, db: nokv.AsyncClient, key: bytes, second_attempt: Callable[[], Awaitable[Any]]) -> None:
    """Lose a conflict, and then await `second_attempt` with a reservation of the key."""
    async with world.clients.connect(9) as other:
        async for attempt in db.attempts():
            async with attempt as tx:
                await tx.put(key, b"mine")
                await (other.put(key, b"other") if tx.attempt == 1 else second_attempt())
                await tx.commit()


@pytest.mark.parametrize(("end", "within_s"), [("cancelled", 0.02), ("killed", 0.5)])
def test_other_writers_continue_after_the_holder_of_a_reservation_has_ended(end: str, within_s: float) -> None:
    async def scenario(world: World, keys: list[bytes]) -> None:
        async with world.clients.connect(0) as db, world.clients.connect(1) as writer:
            holder = asyncio.ensure_future(hold(world, db, keys[0], lambda: asyncio.sleep(60)))
            await asyncio.sleep(0.05)
            put = asyncio.ensure_future(writer.put(keys[0], b"next"))
            await asyncio.sleep(0.05)
            assert not put.done()

            if end == "killed":
                world.cluster.net.silence(FIRST_CLIENT)
            else:
                holder.cancel()

            await asyncio.wait_for(put, within_s)
            holder.cancel()

    run(scenario)


@pytest.mark.parametrize(("reads", "error"), [(True, nokv.ConflictError), (False, nokv.TimeoutError)])
def test_a_call_whose_time_ends_in_the_queue_names_the_cause(reads: bool, error: type[nokv.NokvError]) -> None:
    async def scenario(world: World, keys: list[bytes]) -> None:
        async def slow(tx: nokv.AsyncTxn, other: nokv.AsyncClient) -> None:
            await tx.put(keys[0], b"0")
            await (other.put(keys[0], b"0") if tx.attempt == 1 else asyncio.sleep(0))
            await asyncio.sleep(1)

        async with world.clients.connect(0) as db, world.clients.connect(1) as other:
            holder = asyncio.ensure_future(db.run(slow, other))
            await asyncio.sleep(1.1)

            with nokv.deadline(0.8), pytest.raises(error, match="older transactions wait") as caught:
                await (other.run(increment, keys) if reads else other.put_many(dict.fromkeys(keys, b"0")))

            assert caught.value.outcome == "not_applied"
            await holder

    run(scenario)


def test_a_write_inside_a_transaction_does_not_wait_for_its_reservation() -> None:
    async def scenario(world: World, keys: list[bytes]) -> None:
        async with world.clients.connect(0) as db:
            writes = [*(db.put(keys[0], b"inside") for _ in range(3)), asyncio.sleep(0)]
            began = world.loop.time()

            await hold(world, db, keys[0], lambda: writes.pop(0))

            assert world.loop.time() - began < 0.1
            assert await db.get(keys[0]) == b"mine"

    run(scenario)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(1, 5))
def test_every_client_of_hot_keys_makes_progress_after_random_faults(seed: int) -> None:
    report = one(seed, Job("contention", seconds=6))
    assert not report.failure, report.failure


@pytest.mark.slow
@pytest.mark.parametrize("counts", [False, True], ids=["range", "range and counter"])
def test_serializable_writers_of_one_range_in_several_regions_take_turns(counts: bool) -> None:
    async def scenario(world: World, keys: list[bytes]) -> None:
        random = Random(1)

        async def keep_three(tx: nokv.AsyncTxn) -> None:
            found = [key async for key, _ in tx.scan(keys[1])]
            assert len(found) <= 3
            await (
                tx.delete(found[0]) if len(found) == 3 else tx.put(random.choice(keys[1:]) + random.randbytes(4), b"")
            )
            if counts:
                await tx.add(keys[0])

        def call(db: nokv.AsyncClient) -> Awaitable[None]:
            return db.run(keep_three, isolation="serializable")

        await repeat(world, 0, call, 0.01)  # raises the data format
        each = await asyncio.gather(*(repeat(world, at, call, 0.7) for at in range(8)))

        assert max(map(max, each)) < 0.4

    run(scenario)


@pytest.mark.slow
def test_a_slow_serializable_scan_commits_beside_fast_writers_of_its_range() -> None:
    async def scenario(world: World, keys: list[bytes]) -> None:
        random = Random(1)

        async def count(tx: nokv.AsyncTxn) -> None:
            found = [pair async for pair in tx.scan(prefix=keys[1])]
            await asyncio.sleep(0.1)
            await tx.put(keys[0], b"%d" % len(found))

        def slow_call(db: nokv.AsyncClient) -> Awaitable[None]:
            return db.run(count, isolation="serializable")

        await repeat(world, 0, slow_call, 0.01)  # raises the data format
        slow, *fast = await asyncio.gather(
            repeat(world, 0, slow_call, 0.5),
            *(repeat(world, at, lambda db: db.put(keys[1] + random.randbytes(1), b""), 1.0) for at in (1, 2)),
        )

        assert max(slow) < 0.45
        assert max(map(max, fast)) < 0.45

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("begin_s", [0.0, 0.117])
def test_a_single_add_is_not_starved_by_transactions_that_add_in_several_regions(begin_s: float) -> None:
    async def scenario(world: World, keys: list[bytes]) -> None:
        async def add_to_all(db: nokv.AsyncClient) -> None:
            async with db.begin() as tx:
                for key in keys:
                    await tx.add(key)

        async def add_to_each(db: nokv.AsyncClient) -> None:
            await db.connect()  # with this timing, an add arrives directly behind a commit and has a conflict
            for key in keys[:2]:
                await db.add(key)

        if begin_s:
            await asyncio.sleep(begin_s)
        single, *_ = await asyncio.gather(
            repeat(world, 0, add_to_each, 1.0), *(repeat(world, at, add_to_all, 1.0) for at in range(1, 5))
        )

        assert max(single) < 0.25

    run(scenario)


def test_transactions_in_the_queue_of_a_hot_key_hold_no_places_of_their_client() -> None:
    world = calm(workers=1)

    async def slow(tx: nokv.AsyncTxn) -> None:
        await tx.put(b"hot", await tx.get(b"hot", b"") + b"x")
        await asyncio.sleep(0.1)

    async def main() -> None:
        db = world.clients.connect(0, 20, call_window=16)
        tasks = [asyncio.create_task(db.run(slow)) for _ in range(40)]
        await asyncio.sleep(1)
        async with asyncio.timeout(0.3):
            await db.run(lambda tx: tx.put(b"other", b""))
        await asyncio.gather(*tasks)
        assert await db.get(b"hot") == b"x" * 40

    world.cluster.start()
    try:
        world.loop.run_for(2 * US_PER_S)
        world.loop.run_until_complete(main(), within_us=60 * US_PER_S)
    finally:
        world.loop.end()
