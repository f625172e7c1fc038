"""`run` takes its snapshot late and guesses. The function cannot see that, except that it may run again."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial

import pytest

import nokv
from nokv.client.lookup import Query
from nokv.client.transactions import txn_function
from nokv.proto.frame import Kind
from nokv.testing import AsyncMemoryClient, MemoryClient
from tests.client.fakes.fake_cluster import FakeCluster, Fault
from tests.client.fakes.simulation import Simulation

REGIONS = pytest.mark.parametrize("splits", [(), (b"m",)], ids=["one region", "two regions"])


@pytest.mark.parametrize(
    "call",
    [
        lambda db: db.get(b"x"),
        lambda db: db.get_many([b"x"]),
        lambda db: db.put(b"x", b""),
        lambda db: db.now(),
        lambda db: list(db.scan()),
        lambda db: db.delete_range(prefix=b"x"),
        lambda db: db.run(lambda tx: tx.get(b"x")),
    ],
)
def test_a_call_inside_the_function_comes_after_the_snapshot(call) -> None:
    with MemoryClient() as db, MemoryClient(db.store) as other:

        def read(tx: nokv.Txn) -> bytes | None:
            call(db)
            with ThreadPoolExecutor(1) as pool:
                pool.submit(other.put, b"k", b"later").result()
            return tx.get(b"k")

        assert db.run(read) is None


def test_a_write_conflicts_with_commits_after_it() -> None:
    with MemoryClient() as db, ThreadPoolExecutor(1) as pool:

        def write(tx: nokv.Txn) -> int:
            tx.put(b"k", b"ours")
            if tx.attempt == 1:
                pool.submit(db.put, b"k", b"theirs").result()
            return tx.attempt

        assert db.run(write) == 2


def start_ts_of(tx: nokv.Txn | nokv.AsyncTxn) -> int:
    return tx.start_ts


def test_start_ts_takes_the_snapshot() -> None:
    with MemoryClient() as db:
        before = db.now()
        assert before < db.run(lambda tx: start_ts_of(tx)) < db.now()


@pytest.mark.parametrize("catches", [False, True])
async def test_an_async_function_that_needs_start_ts_first_begins_again_once(catches: bool, monkeypatch) -> None:
    monkeypatch.setattr(txn_function, "_users_of_start_ts", set())
    attempts = []

    async def stamp(tx: nokv.AsyncTxn) -> None:
        attempts.append(tx.attempt)
        with suppress(BaseException) if catches else nullcontext():
            await tx.put(b"ts", b"%d" % start_ts_of(tx))

    async with AsyncMemoryClient() as db:
        before = await db.now()
        await db.run(stamp)
        assert int(await db.get(b"ts")) > before
        await db.run(stamp)
    assert attempts == [1, 1, 1]


def test_a_key_is_read_once() -> None:
    sim = Simulation()
    sim.cluster.put([(b"k", b"1")])

    async def read(tx: nokv.AsyncTxn) -> list[object]:
        return [await tx.get(b"k"), await tx.get(b"k"), await tx.get_many([b"k"])]

    async def scenario() -> list[object]:
        async with sim.client() as db:
            await db.connect()
            return await db.run(read)

    assert sim.run(scenario()) == [b"1", b"1", {b"k": b"1"}]
    assert sum(map(sim.cluster.count, (Kind.KV_LOOKUP, Kind.KV_GET, Kind.KV_BATCH_GET))) == 1


# ---- guesses --------------------------------------------------------------------------------------------------------


def guessed(tx: nokv.Txn, key: bytes, value: bytes | None) -> bytes | None:
    return tx.lookup(Query((key,)), expected={key: value}).values[key]


@REGIONS
@pytest.mark.parametrize("stored", [None, b"guess", b"other"])
@pytest.mark.parametrize("guess", [None, b"guess"])
@pytest.mark.parametrize("end", ["writes", "reads", "raises"])
def test_only_a_right_guess_has_an_effect(splits, stored: bytes | None, guess: bytes | None, end: str) -> None:
    def copy(tx: nokv.Txn) -> tuple[int, bytes | None]:
        value = guessed(tx, b"a", guess)
        if end == "raises":
            raise KeyError((tx.attempt, value))
        if end == "writes":
            tx.put(b"z", value or b"none")
        return tx.attempt, value

    with MemoryClient(splits=splits) as db:
        db.cas(b"a", None, stored)
        try:
            result = db.run(copy)
        except KeyError as error:
            (result,) = error.args
        assert result == (1 if stored == guess else 2, stored)
        assert db.get(b"z") == (stored or b"none" if end == "writes" else None)


def test_a_transaction_that_cannot_be_repeated_does_not_guess() -> None:
    with MemoryClient() as db:
        db.put(b"a", b"stored")
        with db.begin() as tx:
            assert guessed(tx, b"a", None) == b"stored"
        assert db.attempts(max_attempts=1).run(guessed, b"a", None) == b"stored"


@pytest.mark.parametrize("fault", Fault)
@pytest.mark.parametrize("splits", [False, True], ids=["", "split"])
def test_a_blind_commit_takes_effect_once(fault: Fault, splits: bool) -> None:
    sim = Simulation(FakeCluster())

    @sim.cluster.rule
    def split_after_the_first(received) -> None:
        if splits and received.kind == Kind.KV_CONDITIONAL_WRITE and sim.cluster.count(received.kind) == 2:
            sim.cluster.split(b"m")

    async def insert(tx: nokv.AsyncTxn) -> None:
        if (await tx.lookup(Query((b"a",)), expected={b"a": None})).values[b"a"] is None:
            await tx.put(b"a", b"1")
        await tx.add(b"z")

    async def scenario() -> dict[bytes, bytes]:
        async with sim.client() as db:
            await db.connect()
            sim.cluster.fail_next(Kind.KV_CONDITIONAL_WRITE, fault)
            await db.run(insert)
            await asyncio.sleep(1)
            return await db.get_many([b"a", b"z"])

    assert sim.run(scenario()) == {b"a": b"1", b"z": b"1"}


@pytest.mark.parametrize("way", ["argument", "keyword", "closure", "partial", "decorator"])
def test_a_function_with_an_iterator_is_not_repeated_for_a_duplicate(way: str) -> None:
    def load(tx: nokv.Txn, records) -> None:
        for record in records:
            with suppress(nokv.UniqueError):
                table.on(tx).insert(record)

    with MemoryClient() as db:
        table = nokv.Table(db, "t", nokv.Json(dict), key="id")
        table.create()
        table.insert({"id": 1})
        given = ({"id": number} for number in range(3))
        {
            "argument": lambda: db.run(load, given),
            "keyword": lambda: db.run(load, records=given),
            "closure": lambda: db.run(lambda tx: load(tx, given)),
            "partial": lambda: db.run(partial(load, records=given)),
            "decorator": lambda: nokv.transactional(load)(db, given),
        }[way]()
        assert table.count() == 3
