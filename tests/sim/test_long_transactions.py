"""Long and large transactions beside other clients. Real clients and nodes run on virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from random import Random
from typing import Any

import pytest

import nokv
from nokv.commits import machine as commit_machine
from nokv.proto.frame import Kind, split
from nokv.proto.waiting.reservations import HOLD_MS_MAX, RESERVED_KEYS_MAX
from nokv.recipes import AsyncLock
from nokv.workers.worker import Worker
from tests.sim.environment.loop import US_PER_S
from tests.sim.world import World, calm


def keys_of(count: int) -> list[bytes]:
    return [b"k%05d" % number for number in range(count)]


def run(scenario: Callable[[World, nokv.AsyncClient, nokv.AsyncClient], Awaitable[None]], keys: list[bytes]) -> None:
    """Run a scenario with two clients, on keys that have the value 0 and lie in two regions."""
    world = calm(workers=2)

    async def main() -> None:
        db, other = world.clients.connect(0, 20), world.clients.connect(3, 20)
        await db.cluster.raise_data_format()
        await db.cluster.split(keys[len(keys) // 2])
        for first in range(0, len(keys), 1000):
            await db.put_many(dict.fromkeys(keys[first : first + 1000], b"0"))
        await db.current_limits()
        await scenario(world, db, other)

    world.cluster.start()
    try:
        world.loop.run_for(2 * US_PER_S)
        world.loop.run_until_complete(main(), within_us=200 * US_PER_S)
    finally:
        world.loop.end()


async def keep_adding(db: nokv.AsyncClient, keys: list[bytes], added: list[bytes], way: str) -> None:
    async def add(tx: nokv.AsyncTxn, key: bytes) -> None:
        await tx.put(key, b"%d" % (int(await tx.get(key, b"")) + 1))

    random = Random(1)
    while True:
        key = random.choice(keys)
        with suppress(nokv.ConflictError, nokv.TimeoutError):
            await (db.run(add, key) if way == "transaction" else db.add(key))
            added.append(key)
        await asyncio.sleep(0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "way", "event"),
    [
        (100, "transaction", ""),
        (100, "single write", ""),
        (100, "transaction", "split"),
        (RESERVED_KEYS_MAX + 2000, "transaction", ""),
    ],
)
def test_a_repeated_attempt_gets_its_turn_at_any_duration_and_size(count: int, way: str, event: str) -> None:
    keys, added, attempts = keys_of(count), list[bytes](), list[int]()

    async def scenario(_world: World, db: nokv.AsyncClient, other: nokv.AsyncClient) -> None:
        async def change_all(tx: nokv.AsyncTxn) -> None:
            attempts.append(tx.attempt)
            values = await tx.get_many(keys)
            if event == "split" and tx.attempt == 2:
                await db.cluster.split(keys[10])
            await asyncio.sleep(8)
            await tx.put_many({key: b"%d" % (int(value) + 1000) for key, value in values.items()})

        writer = asyncio.create_task(keep_adding(other, keys[-100:], added, way))
        await db.attempts(timeout=60).run(change_all)
        writer.cancel()
        await asyncio.sleep(1)
        assert 0 <= sum(map(int, (await db.get_many(keys)).values())) - 1000 * count - len(added) <= 1

    run(scenario, keys)
    assert len(attempts) == (2 if way == "transaction" else 3)


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [1.2, 1.8])
def test_a_large_attempt_gets_its_turn_at_leaders_that_often_answer_late(
    delay_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys, receive, random = keys_of(3000), Worker.receive, Random(1)

    async def scenario(world: World, db: nokv.AsyncClient, other: nokv.AsyncClient) -> None:
        def with_slow_reservations(worker: Worker, address: bytes, message: bytes, now_ms: int) -> None:
            if any(frame.kind == Kind.KV_RESERVE for frame in split(message)) and random.random() < 0.25:
                world.loop.call_later(delay_s, lambda: receive(worker, address, message, now_ms + int(delay_s * 1000)))
            else:
                receive(worker, address, message, now_ms)

        async def change_all(tx: nokv.AsyncTxn) -> int:
            values = await tx.get_many(keys)
            await asyncio.sleep(12)
            await tx.put_many({key: b"%d" % (int(value) + 1000) for key, value in values.items()})
            return tx.attempt

        monkeypatch.setattr(Worker, "receive", with_slow_reservations)
        for module in ("calls.contention", "_async.transactions.reservations"):
            monkeypatch.setattr(f"nokv.client.{module}.RESERVED_KEYS_MAX", 200)
        writers = [asyncio.create_task(keep_adding(other, keys[-100:], [], "transaction")) for _ in range(2)]
        assert await db.attempts(timeout=150).run(change_all) == 2
        for writer in writers:
            writer.cancel()

    run(scenario, keys)


def test_a_long_serializable_attempt_gets_its_turn_for_the_keys_and_ranges_that_it_reads() -> None:
    keys = keys_of(200)

    async def scenario(_world: World, db: nokv.AsyncClient, other: nokv.AsyncClient) -> None:
        async def add_up(tx: nokv.AsyncTxn) -> int:
            values = [*(await tx.get_many(keys[:80:2])).values(), *[value async for _, value in tx.scan(keys[80])]]
            await asyncio.sleep(5)
            await tx.put(b"a sum", b"%d" % sum(map(int, values)))
            return tx.attempt

        writer = asyncio.create_task(keep_adding(other, [*keys[:80:2], *keys[80:]], [], "transaction"))
        assert await db.attempts(timeout=60, isolation="serializable").run(add_up) == 2
        writer.cancel()

    run(scenario, keys)


def test_others_wait_only_for_the_keys_of_a_long_attempt_and_only_while_its_client_lives() -> None:
    keys = keys_of(10)

    async def scenario(world: World, db: nokv.AsyncClient, other: nokv.AsyncClient) -> None:
        async def slow(tx: nokv.AsyncTxn) -> None:
            await tx.put_many(dict.fromkeys(keys[::2], b"slow"))
            if tx.attempt == 1:
                await other.put(keys[0], b"first")
            await asyncio.sleep(4 if tx.attempt == 1 else 100)

        async def duration_s(key: bytes) -> float:
            began_s = world.loop.time()
            await other.run(lambda tx: tx.put(key, b"other"))
            return world.loop.time() - began_s

        holder = asyncio.create_task(db.attempts(timeout=15).run(slow))
        await asyncio.sleep(10)
        assert await duration_s(keys[1]) < 0.1
        assert 4.9 < await duration_s(keys[2]) < 5.5 + HOLD_MS_MAX / 1000  # the timeout of the holder ends its turn
        holder.cancel()

    run(scenario, keys)


@pytest.mark.parametrize("limit_s", [3, 8])
def test_others_wait_for_a_long_attempt_at_most_for_its_reserve_timeout(limit_s: int) -> None:
    keys = keys_of(10)

    async def scenario(world: World, db: nokv.AsyncClient, other: nokv.AsyncClient) -> None:
        is_repeated = asyncio.Event()

        async def slow(tx: nokv.AsyncTxn) -> None:
            await tx.put_many(dict.fromkeys(keys, b"slow"))
            if tx.attempt == 1:
                await other.put(keys[0], b"first")
            else:
                is_repeated.set()
            await asyncio.sleep(4 if tx.attempt == 1 else 100)

        limited = world.clients.connect(6, 20, reserve_timeout=limit_s)
        holder = asyncio.create_task(limited.attempts(timeout=200).run(slow))
        await is_repeated.wait()
        began_s = world.loop.time()
        with pytest.raises(nokv.ConflictError, match="reserve_timeout=3"):
            await other.attempts(timeout=1).run(lambda tx: tx.put(keys[3], b"impatient"))
        await other.run(lambda tx: tx.put(keys[2], b"other"))
        assert limit_s - 1 < world.loop.time() - began_s < limit_s + 0.3
        holder.cancel()

    run(scenario, keys)


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["snapshot", "serializable"])
def test_readers_pass_the_locks_of_a_slow_commit_and_do_not_stop_it(
    isolation: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys, receive, seen = keys_of(400), Worker.receive, list[tuple[float, set[bytes]]]()

    async def scenario(world: World, db: nokv.AsyncClient, other: nokv.AsyncClient) -> None:
        def with_slow_prewrites(worker: Worker, address: bytes, message: bytes, now_ms: int) -> None:
            if any(frame.kind == Kind.KV_PREWRITE for frame in split(message)):
                world.loop.call_later(0.7, lambda: receive(worker, address, message, now_ms + 700))
            else:
                receive(worker, address, message, now_ms)

        async def keep_reading() -> None:
            while True:
                began_s = world.loop.time()
                values = {value async for _, value in other.scan(prefix=b"k")}
                await other.get(keys[1])
                seen.append((world.loop.time() - began_s, values))
                await asyncio.sleep(0.001 if b"1" in values or world.loop.time() > slow_until_s else 0.2)

        monkeypatch.setattr(Worker, "receive", with_slow_prewrites)
        monkeypatch.setattr(commit_machine, "BATCH_KEYS_MAX", 4)
        monkeypatch.setattr("nokv.commits.attempt.ONE_PHASE_KEYS_MAX", 4)
        slow_until_s, reader = world.loop.time() + 8.5, asyncio.create_task(keep_reading())
        async with db.begin(timeout=60, isolation=isolation) as tx:
            await tx.get(b"read")
            await tx.put_many(dict.fromkeys(keys, b"1"))
        await asyncio.sleep(0.3)
        reader.cancel()
        assert world.loop.time() > slow_until_s

    run(scenario, keys)
    assert max(duration_s for duration_s, _ in seen) < 1.5
    assert {frozenset(values) for _, values in seen} == {frozenset([b"0"]), frozenset([b"1"])}


@pytest.mark.slow
@pytest.mark.parametrize(("ttl", "isolation"), [(0.6, "snapshot"), (3, "snapshot"), (3, "serializable")])
def test_a_repeated_attempt_keeps_the_lock_that_guards_it(ttl: float, isolation: Any) -> None:
    keys = keys_of(10)

    async def scenario(_world: World, db: nokv.AsyncClient, other: nokv.AsyncClient) -> None:
        async def slow(tx: nokv.AsyncTxn) -> int:
            await lock.guard(tx)
            await tx.put(keys[0], await tx.get(keys[0], b"") + b"!")
            if tx.attempt < 3:  # not a nested call, so that the third attempt has a strict reservation
                await asyncio.create_task(other.put(keys[0], b"edited"), context=Context())
            else:
                await asyncio.sleep(3 * ttl)
            return tx.attempt

        async with AsyncLock(db, b"lock", ttl=ttl) as lock, AsyncLock(db, b"unrelated", ttl=ttl) as unrelated:
            assert await db.attempts(timeout=60, isolation=isolation).run(slow) == 3
            assert lock.is_held and unrelated.is_held

    run(scenario, keys)


def test_a_long_guarded_transaction_gets_its_turn_among_short_ones_of_the_same_lock() -> None:
    async def scenario(_world: World, db: nokv.AsyncClient, _other: nokv.AsyncClient) -> None:
        async def guarded(tx: nokv.AsyncTxn, key: bytes, seconds: float) -> int:
            await lock.guard(tx)
            await tx.put(key, b"")
            await asyncio.sleep(seconds)
            return tx.attempt

        async def keep_writing() -> None:
            while True:
                await db.run(guarded, b"short", 0.1)

        async with AsyncLock(db, b"lock", ttl=30) as lock:
            writer = asyncio.create_task(keep_writing())
            assert await db.run(guarded, b"long", 2) == 2
            writer.cancel()

    run(scenario, keys_of(10))


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [1.5, 10])
def test_a_lock_survives_a_repeated_attempt_that_reads_its_key_and_waits_for_a_short_one(seconds: float) -> None:
    keys = keys_of(10)

    async def scenario(_world: World, db: nokv.AsyncClient, other: nokv.AsyncClient) -> None:
        async def read_all(tx: nokv.AsyncTxn) -> None:
            await tx.put(b"count", b"%d" % len([pair async for pair in tx.scan()]))
            if tx.attempt == 1:
                await other.put(keys[0], b"edited")
            await asyncio.sleep(1.5 if tx.attempt == 1 else seconds)

        async with AsyncLock(other, b"lock", ttl=6) as lock:
            with suppress(nokv.ConflictError):
                await db.attempts(timeout=60, isolation="serializable", max_attempts=2).run(read_all)
            assert lock.is_held
            assert (await db.get(b"count") is not None) == (seconds < 2)

    run(scenario, keys)


def test_a_single_write_that_times_out_at_any_moment_names_reserve_timeout() -> None:
    keys = keys_of(10)

    async def scenario(_world: World, db: nokv.AsyncClient, other: nokv.AsyncClient) -> None:
        is_strict = asyncio.Event()

        async def slow(tx: nokv.AsyncTxn) -> None:
            await tx.put(keys[0], b"slow")
            if tx.attempt < 3:
                await asyncio.create_task(other.put(keys[0], b"first"), context=Context())
            else:
                is_strict.set()
                await asyncio.sleep(100)

        holder = asyncio.create_task(db.attempts(timeout=200).run(slow))
        await is_strict.wait()
        for number in range(40):
            with pytest.raises(nokv.TimeoutError, match="reserve_timeout=3"), nokv.deadline(0.1 + number / 2000):
                await other.put(keys[0], b"other")
        holder.cancel()

    run(scenario, keys)


@pytest.mark.slow
@pytest.mark.parametrize(("isolation", "attempts_max"), [(None, 4), ("snapshot", 1)])
def test_a_report_of_12_s_commits_beside_writers_and_expiring_keys(isolation: Any, attempts_max: int) -> None:
    keys, added, attempts = keys_of(200), list[bytes](), list[int]()

    async def scenario(_world: World, db: nokv.AsyncClient, other: nokv.AsyncClient) -> None:
        async def report(tx: nokv.AsyncTxn) -> None:
            attempts.append(tx.attempt)
            total = sum([int(value) async for _key, value in tx.scan(prefix=b"k")])
            await asyncio.sleep(12)
            await tx.put(b"report", b"%d" % total)

        await db.put_many({b"k-session-%d" % number: b"0" for number in range(5)}, ttl=5)
        writer = asyncio.create_task(keep_adding(other, keys, added, "transaction"))
        await db.attempts(timeout=90, isolation=isolation).run(report)
        writer.cancel()
        assert int(await db.get(b"report", b"")) <= len(added)

    run(scenario, keys)
    assert len(attempts) <= attempts_max


@pytest.mark.slow
def test_a_report_whose_keys_keep_expiring_names_the_remedy() -> None:
    async def scenario(_world: World, db: nokv.AsyncClient, _other: nokv.AsyncClient) -> None:
        async def report(tx: nokv.AsyncTxn) -> None:
            sessions = [pair async for pair in tx.scan(prefix=b"k")]
            await asyncio.sleep(12)
            await tx.put(b"report", b"%d" % len(sessions))

        for number in range(1, 20):
            await db.put(b"k-session-%d" % number, b"0", ttl=5 * number)
        with pytest.raises(nokv.ConflictError, match=r'has expired .*isolation="snapshot"'):
            await db.attempts(max_attempts=3, timeout=90).run(report)
        assert await db.get(b"report") is None

    run(scenario, keys_of(10))
