"""The moment at which a transaction takes its snapshot, and the values that it expects instead of reading them."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial

import pytest

import nokv
from nokv.client.lookup import Query
from nokv.client.transactions.write import ConditionError
from nokv.proto.frame import Kind
from nokv.testing import MemoryClient
from tests.client.fakes.fake_cluster import FakeCluster, Fault
from tests.client.fakes.simulation import Simulation

REGIONS = pytest.mark.parametrize("splits", [(), (b"m",)], ids=["one region", "two regions"])


@pytest.mark.parametrize(
    "call",
    [
        lambda db: None,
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


def test_a_lazy_transaction_takes_its_snapshot_with_its_first_read() -> None:
    @nokv.transactional(lazy=True)
    def read(tx: nokv.Txn) -> list[bytes | None]:
        with pytest.raises(nokv.UsageError, match="no snapshot yet"):
            start_ts_of(tx)
        db.put(b"a", b"before")
        first = tx.get(b"a")
        db.put(b"b", b"after")
        return [first, tx.get(b"b")]

    with MemoryClient() as db:
        assert read(db) == [b"before", None]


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


# ---- conditions -----------------------------------------------------------------------------------------------------


def guessed(tx: nokv.Txn, key: bytes, value: bytes | None) -> bytes | None:
    return tx.lookup(Query((key,)), expected={key: value}).values[key]


@REGIONS
@pytest.mark.parametrize("stored", [None, b"guess", b"other"])
@pytest.mark.parametrize("guess", [None, b"guess"])
@pytest.mark.parametrize("end", ["writes", "reads"])
def test_only_a_right_guess_has_an_effect(splits, stored: bytes | None, guess: bytes | None, end: str) -> None:
    def copy(tx: nokv.Txn) -> None:
        assert tx.attempt == 1
        tx.expect({b"a": guess}, isolation="serializable")
        if end == "writes":
            tx.put(b"z", b"written")

    with MemoryClient(splits=splits) as db:
        db.cas(b"a", None, stored)
        with nullcontext() if stored == guess else pytest.raises(ConditionError):
            db.attempts(lazy=True).run(copy)
        assert db.exists(b"z") == (end == "writes" and stored == guess)


def test_a_transaction_of_a_program_does_not_guess() -> None:
    with MemoryClient() as db:
        db.put(b"a", b"stored")
        with db.begin() as tx:
            assert guessed(tx, b"a", None) == b"stored"
        assert db.run(guessed, b"a", None) == b"stored"


@pytest.mark.parametrize("fault", Fault)
@pytest.mark.parametrize("splits", [False, True], ids=["", "split"])
def test_a_blind_commit_takes_effect_once(fault: Fault, splits: bool) -> None:
    sim = Simulation(FakeCluster())

    @sim.cluster.rule
    def split_after_the_first(received) -> None:
        if splits and received.kind == Kind.KV_CONDITIONAL_WRITE and sim.cluster.count(received.kind) == 2:
            sim.cluster.split(b"m")

    async def insert(tx: nokv.AsyncTxn) -> None:
        tx.expect({b"a": None})
        await tx.put(b"a", b"1")
        await tx.add(b"z")

    async def scenario() -> dict[bytes, bytes]:
        async with sim.client() as db:
            await db.connect()
            sim.cluster.fail_next(Kind.KV_CONDITIONAL_WRITE, fault)
            await db.attempts(lazy=True).run(insert)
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
