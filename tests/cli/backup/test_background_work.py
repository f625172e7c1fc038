"""Sweeps of Redis gateways and changes of tables damage neither a running nor a finished restore."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

import nokv
from nokv.backup import restore as restoring
from nokv.backup.dump import back_up
from nokv.backup.files import Directory
from nokv.backup.restore import restore
from nokv.backup.selection import Selection
from nokv.gateway.data import keyspace
from nokv.gateway.data.collection import Collection
from nokv.gateway.data.layout import MARK, decode_metadata
from nokv.gateway.sweeping import sweeper
from nokv.gateway.sweeping.sweeper import sweep
from nokv.gateway.sweeping.usage import ReadOnlyStore, checked_collections, used_ranges
from nokv.gateway.types import lists
from nokv.gateway.types.sorted_sets import rank_index
from nokv.gateway.types.streams import stream
from nokv.recipes import AsyncQueue
from nokv.testing import AsyncMemoryClient
from tests.cli.backup.following import state_of
from tests.gateway.memory_gateway import MemoryGateway

READS = {
    "string": ["GET {k}"],
    "hash": ["HLEN {k}", "HGETALL {k}"],
    "set": ["SCARD {k}", "SMEMBERS {k}", "SMISMEMBER {k} 0 1 2 3 4 5 6 7"],
    "zset": ["ZRANGE {k} 0 -1 WITHSCORES", "ZRANK {k} 5"],
    "list": ["LLEN {k}", "LRANGE {k} 0 -1"],
    "stream": ["XINFO STREAM {k} FULL COUNT 0"],
}
ADDITIONS = {
    "string": ["APPEND {k} {n}"],
    "hash": ["HSET {k} {n} {m}"],
    "set": ["SADD {k} {n}"],
    "zset": ["ZADD {k} {m} {n}"],
    "list": ["RPUSH {k} {n}", "LPUSH {k} {m}"],
    "stream": ["XADD {k} * f {n}", "XGROUP CREATE {k} g{m} 0", "XREADGROUP GROUP g{m} c COUNT 2 STREAMS {k} >"],
}
REMOVALS = {
    "string": ["SET {k} {n}"],
    "hash": ["HDEL {k} {n}"],
    "set": ["SREM {k} {n}"],
    "zset": ["ZPOPMIN {k} {n}"],
    "list": ["LTRIM {k} {m} {n}"],
    "stream": ["XTRIM {k} MAXLEN {n}", "XGROUP DESTROY {k} g{m}"],
}
LIFETIMES = [["DEL {k}"], ["EXPIRE {k} 1"], ["EXPIRE {k} 1", "EXPIRE {k} 9999"], ["EXPIRE {k} 1", "PERSIST {k}"]]
NAMES = {f"{prefix}{kind}": kind for kind in READS for prefix in ("a:", "z:")}


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Short collections then need sweeps of several steps, and several batches."""
    monkeypatch.setattr(keyspace, "SMALL_DROPS_MAX", 0)
    monkeypatch.setattr(lists, "DELETES_MAX", 1)
    monkeypatch.setattr(stream, "DELETED_ENTRIES_MAX", 1)
    monkeypatch.setattr(rank_index, "BUCKET_POSITIONS_MAX", 4)
    monkeypatch.setattr(sweeper, "STEP_KEYS", sweeper.OTHER_KEYS + 4)
    monkeypatch.setattr(sweeper, "SWEEP_KEYS_MIN", 1)
    monkeypatch.setattr(restoring, "BATCH_KEYS", 6)


@pytest.fixture
async def gateway() -> AsyncIterator[MemoryGateway]:
    gateway = MemoryGateway()
    async with gateway.db:
        yield gateway


def table_in(db: nokv.AsyncClient, **options: Any) -> nokv.AsyncTable[int, Any]:
    return nokv.AsyncTable(db, "t", nokv.Json(dict), key="id", indexes={"n": nokv.Index("n")}, **options)


def before_commits(wait: Callable[[], Awaitable[None]]) -> Any:
    """A context in which transactions wait between their reads and their commit."""
    commit = nokv.AsyncTxn.__aexit__

    async def delayed(tx: nokv.AsyncTxn, *error: Any) -> Any:
        await wait()
        return await commit(tx, *error)

    return patch.object(nokv.AsyncTxn, "__aexit__", delayed)


@asynccontextmanager
async def paused(work: Callable[[], Any], at_commit: int = 1) -> AsyncIterator[None]:
    """Begin work, hold one of its commits back during the block, and then let the work finish."""
    reached, resumed, commits = asyncio.Event(), asyncio.Event(), iter(range(1, at_commit))

    async def wait() -> None:
        if not reached.is_set() and not next(commits, 0):
            reached.set()
            await resumed.wait()

    with before_commits(wait):
        task = asyncio.create_task(work())
        await asyncio.wait_for(reached.wait(), 10)
        yield
        resumed.set()
        await task


@pytest.mark.slow
@pytest.mark.parametrize("batch_keys", [3, 500])
@pytest.mark.parametrize("prefixes", [[], [b"a:"]], ids=["all", "prefix"])
@pytest.mark.parametrize(
    "mistake",
    ["DEL a:hash", "EXPIRE a:set 1", "LTRIM a:list 0 0", "XTRIM a:stream MAXLEN 0", "XGROUP DESTROY a:stream g1"],
)
async def test_a_sweep_that_has_begun_before_a_restore_deletes_nothing_after_it(
    gateway: MemoryGateway, tmp_path: Path, mistake: str, prefixes: list[bytes], batch_keys: int
) -> None:
    await gateway(*(one.format(k=f"a:{kind}", n=n, m=1) for kind in READS for n in range(3) for one in ADDITIONS[kind]))
    saved = await state_of(gateway.db)
    await back_up(gateway.db, tmp_path)
    await gateway(mistake)
    gateway.clock.advance(2)

    async with paused(lambda: sweep(gateway.db)):
        with patch.object(restoring, "BATCH_KEYS", batch_keys):
            await restore(gateway.db, Directory(tmp_path), selection=Selection(prefixes), replace=True)

    assert await state_of(gateway.db) == saved


@pytest.mark.slow
@pytest.mark.parametrize("at_commit", [1, 2, 3])
@pytest.mark.parametrize("mistake", ["DEL s", "XTRIM s MAXLEN 0", "XGROUP DESTROY s g"])
async def test_a_sweep_deletes_nothing_of_batches_that_overtake_another_commit(
    gateway: MemoryGateway, tmp_path: Path, mistake: str, at_commit: int
) -> None:
    await gateway(*["XADD s * f v"] * 9, "XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >")
    saved = await state_of(gateway.db)
    await back_up(gateway.db, tmp_path)
    await gateway(mistake)

    async with paused(lambda: restore(gateway.db, Directory(tmp_path), replace=True), at_commit):
        for _ in range(200):
            await asyncio.sleep(0)
        await sweep(gateway.db)

    assert await state_of(gateway.db) == saved


async def test_a_drop_that_has_begun_before_a_restore_deletes_nothing_after_it(tmp_path: Path) -> None:
    async with AsyncMemoryClient() as db:
        await (table := table_in(db)).create()
        await table.put_many({"id": at, "n": at} for at in range(9))
        saved = await state_of(db)
        await back_up(db, tmp_path)

        async with paused(table.drop, at_commit=2):
            await restore(db, Directory(tmp_path), replace=True)

        assert await state_of(db) == saved


async def test_a_migration_stops_when_a_restore_brings_the_former_version_back(tmp_path: Path) -> None:
    async with AsyncMemoryClient() as db:
        await (table := table_in(db)).create()
        await table.put({"id": 1, "n": 1})
        saved = await state_of(db)
        await back_up(db, tmp_path)

        with pytest.raises(nokv.TableError, match="has returned to version 1"):
            async with paused(table_in(db, migrations={2: nokv.Migration()}).migrate, at_commit=2):
                await restore(db, Directory(tmp_path), replace=True)

        assert await state_of(db) == saved


# ---- random histories -----------------------------------------------------------------------------------------------


async def change_randomly(gateway: MemoryGateway, random: Random) -> None:
    """Change all data, and leave sweeps that are due."""
    for name, kind in NAMES.items():
        ends = random.choice([[], REMOVALS[kind], REMOVALS[kind], random.choice(LIFETIMES), random.choice(LIFETIMES)])
        for lines in (ADDITIONS[kind] * random.randrange(9), *([line] for line in ends)):
            await gateway(*(line.format(k=name, n=random.randrange(8), m=random.randrange(2)) for line in lines))
    table, queue = table_in(gateway.db), AsyncQueue(gateway.db, b"queue/", nokv.Json(int))
    if random.random() < 0.2:
        await table.drop()
    await table.create()
    await table.put_many({"id": at, "n": random.randrange(3)} for at in random.sample(range(12), 4))
    await table.delete(random.randrange(12))
    await queue.put_many(random.sample(range(1000), 3))
    gateway.clock.advance(2)
    await (await queue.get()).finish()


async def results_of(gateway: MemoryGateway) -> dict[str, object]:
    """What programs read. It takes all jobs."""
    table, queue = table_in(gateway.db), AsyncQueue(gateway.db, b"queue/", nokv.Json(int))
    results: dict[str, object] = {"names": await gateway("KEYS ?:*"), "records": [one async for one in table.scan()]}
    results["index"] = [one for n in range(3) async for one in table.find("n", n)]
    for name, kind in NAMES.items():
        results[name] = await gateway(*(line.format(k=name) for line in READS[kind]), f"EXPIRETIME {name}")
    while await queue.size():
        async with await queue.get() as job:
            results[job.id] = job.value
    return results


async def garbage_in(db: nokv.AsyncClient) -> list[bytes]:
    async with db.snapshot() as snapshot:
        used = []
        for name in map(str.encode, NAMES):
            if record := await snapshot.get(name + MARK):
                found = Collection(ReadOnlyStore(snapshot), name, decode_metadata(record))
                used += [(found.prefix + start, found.prefix + end) for start, end in await used_ranges(found)]
        elements = [key async for key, _ in snapshot.scan() if key.partition(MARK)[2]]
    return [key for key in elements if not any(start <= key < end for start, end in used)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "rounds"), [(0, 4), (1, 4), *(pytest.param(seed, 25, marks=pytest.mark.soak) for seed in range(2, 14))]
)
async def test_programs_read_the_restored_moment_when_all_sweeps_have_ended(
    gateway: MemoryGateway, tmp_path: Path, seed: int, rounds: int
) -> None:
    random, pauses, db, moments = Random(seed), Random(seed), gateway.db, []

    async def let_others_run() -> None:
        for _ in range(pauses.choice((1, 5, 40, 200))):
            await asyncio.sleep(0)

    async def sweep_beside(task: asyncio.Task[Any], has_begun: asyncio.Event) -> None:
        await has_begun.wait()
        async with AsyncMemoryClient(gateway.store) as own:
            while not task.done():
                await let_others_run()
                await sweep(own)

    async def restore_beside_gateways(path: Path, selection: Selection) -> None:
        has_begun, first_keys = asyncio.Event(), random.choice((0, 1, 30))

        def progress(_file: str, keys: int, _bytes: int) -> None:
            if keys >= first_keys:
                has_begun.set()

        with before_commits(let_others_run), patch.object(restoring, "BATCH_KEYS", random.choice((3, 8, 50))):
            task = asyncio.create_task(
                restore(db, Directory(path), selection=selection, replace=True, progress=progress)
            )
            task.add_done_callback(lambda _task: has_begun.set())
            await asyncio.gather(task, sweep_beside(task, has_begun), sweep_beside(task, has_begun))
        await sweep(db)

    for number in range(rounds):
        await change_randomly(gateway, random)
        await back_up(db, tmp_path / str(number))
        moments.append((tmp_path / str(number), await results_of(gateway)))
        await change_randomly(gateway, random)
        path, expected = random.choice(moments)
        prefixes = [] if number < rounds // 2 else [b"a:", b"z:", b"_table/", b"queue/"]  # the sweeps stay as they are

        await restore_beside_gateways(path, Selection(prefixes))

        assert await results_of(gateway) == expected
        async with db.snapshot() as snapshot:
            assert [name async for name, is_complete in checked_collections(snapshot) if not is_complete] == []
        assert prefixes or await garbage_in(db) == []


async def test_a_restore_publishes_no_message_again(gateway: MemoryGateway, tmp_path: Path) -> None:
    await gateway("SET k v", "PUBLISH channel message")
    await back_up(gateway.db, tmp_path / "backup")
    await gateway.db.delete_many([pair.key async for pair in gateway.db.scan()])

    await restore(gateway.db, Directory(tmp_path / "backup"))

    assert [pair.key async for pair in gateway.db.scan()] == [b"k"]
