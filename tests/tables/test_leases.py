"""Calls in other regions than that of the definition rely on a lease, and a change of the definition waits for it."""

import asyncio
from itertools import count

import pytest

import nokv
from nokv.client._async.transactions.value_leases import LEASE_MS
from nokv.client.connections.link import Session
from nokv.proto.control import HelloReply
from nokv.proto.errors import ServerIsBusy
from nokv.proto.frame import VERSION, Kind
from nokv.proto.ids import ts_of
from nokv.proto.waiting.reservations import RESERVED
from tests.client.fakes.fake_cluster import FakeCluster
from tests.client.fakes.simulation import Simulation

DEFINITION = b"_table/t/"


def simulation() -> Simulation:
    """The definition has its own region, and the oracle follows the virtual time."""
    sim = Simulation(FakeCluster(cuts=(DEFINITION + b"\0",)))
    first_ts, began_s = sim.cluster.last_ts, sim.now()

    @sim.cluster.rule
    def follow_the_clock(_received: object) -> None:
        sim.cluster.last_ts = max(sim.cluster.last_ts, first_ts + ts_of(int((sim.now() - began_s) * 1000)))

    return sim


def table_of(db: nokv.AsyncClient, *indexes: str) -> nokv.AsyncTable:
    return nokv.AsyncTable(db, "t", nokv.Json(dict), key="id", indexes={name: nokv.Index(name) for name in indexes})


async def insert_for(table: nokv.AsyncTable, numbers, calls: int) -> None:
    for _ in range(calls):
        await table.insert({"id": (number := next(numbers)), "a": number, "b": -number})
        assert (await table.find("a", number).first())["id"] == number
        await asyncio.sleep(0.02)


def test_busy_clients_share_leases_and_leave_no_lock() -> None:
    sim, numbers = simulation(), count()

    async def scenario() -> int:
        async with sim.client() as one, sim.client() as other:
            await table_of(one, "a").create()
            sim.cluster.received.clear()
            await asyncio.gather(*(insert_for(table_of(db, "a"), numbers, 150) for db in (one, other)))
            region_id = sim.cluster.region_of(DEFINITION).id
            asked = sum(received.region_id == region_id for received in sim.cluster.received)
            await asyncio.sleep(3 * LEASE_MS / 1000)
            return asked

    assert sim.run(scenario()) < 600 / 4, "the leader of the definition must not get a request for each call"
    assert sim.cluster.locks() == 0


def test_a_client_with_few_calls_takes_no_lease() -> None:
    sim = simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await (table := table_of(db, "a")).create()
            sim.cluster.received.clear()
            for _ in range(10):
                assert await table.find("a", 1).first() is None
                await asyncio.sleep(0.5)

    sim.run(scenario())
    assert sim.cluster.count(Kind.KV_PREWRITE) == 0


def test_an_index_that_is_added_while_writers_have_leases_is_complete() -> None:
    sim, numbers = simulation(), count()

    async def scenario() -> None:
        async with sim.client() as one, sim.client() as other, sim.client() as admin:
            await table_of(admin, "a").create()
            writers = asyncio.gather(*(insert_for(table_of(db, "a"), numbers, 400) for db in (one, other)))
            await asyncio.sleep(1.5)
            await (table := table_of(admin, "a", "b")).create()
            assert not writers.done(), "the leases must not delay the change for long"
            await writers
            report = await table.check()
            assert (report.records, report.entries, report.differences) == (800, {"a": 800, "b": 800}, ())

    sim.run(scenario())


def test_a_commit_that_arrives_after_the_lease_is_repeated_with_the_new_definition() -> None:
    sim, numbers = simulation(), count()

    async def scenario() -> None:
        async with sim.client() as db, sim.client() as admin:
            await (table := table_of(db, "a")).create()
            await insert_for(table, numbers, 10)
            lease = db._txn_parts.leases.use(DEFINITION)
            assert lease is not None
            await asyncio.sleep(3)
            await (changed := table_of(admin, "a", "b")).create()
            db._txn_parts.leases.use = lambda _key: lease  # as if the client's clock had stopped
            await insert_for(table, numbers, 1)
            assert (await changed.check()).entries == {"a": 11, "b": 11}

    sim.run(scenario())


@pytest.mark.parametrize("max_attempts", [None, 5], ids=["any number of attempts", "five attempts"])
def test_a_counter_beside_a_table_is_not_locked_between_two_leases(max_attempts: int | None) -> None:
    sim, numbers = simulation(), count()

    async def order(tx: nokv.AsyncTxn, table: nokv.AsyncTable, number: int) -> None:
        await table.on(tx).insert({"id": number})
        await tx.add(b"stock", 1)

    async def order_for(db: nokv.AsyncClient, table: nokv.AsyncTable, calls: int) -> None:
        for _ in range(calls):
            await db.attempts(max_attempts=max_attempts).run(order, table, next(numbers))
            await asyncio.sleep(0.01)

    async def scenario() -> bytes | None:
        async with sim.client() as db:
            await (table := table_of(db)).create()
            await order_for(db, table, 10)
            sim.cluster.received.clear()
            await order_for(db, table, 300)
            return await db.get(b"stock")

    assert sim.run(scenario()) == b"310"
    assert sim.cluster.count(Kind.KV_PREWRITE_UPDATES) == 0


def test_only_a_node_with_an_unknown_directory_ends_the_leases_of_a_client() -> None:
    session, counts = Session(), []
    for directory in (b"first", b"first", b"founded again", b"", b""):
        session.accept(HelloReply(VERSION, 1, 1, "test", directory=directory))
        counts.append(session.new_nodes)
    assert counts == [1, 1, 2, 3, 4]


def test_no_lease_begins_while_a_writer_waits_for_the_definition() -> None:
    sim = simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await (table := table_of(db, "a")).create()
            sim.cluster.received.clear()
            sim.cluster.fail_next(Kind.KV_PREWRITE, ServerIsBusy(RESERVED, key=DEFINITION))
            for _ in range(30):
                assert await table.find("a", 1).first() is None
                await asyncio.sleep(0.02)
            assert (sim.cluster.count(Kind.KV_PREWRITE), sim.cluster.locks()) == (1, 0)

    sim.run(scenario())


@pytest.mark.parametrize("counters", [(), (b"stock",), (b"0", b"stock")], ids=["table", "one counter", "two regions"])
@pytest.mark.parametrize("is_changed", [False, True])
def test_the_end_of_a_lease_repeats_a_function_only_if_the_definition_has_changed(counters, is_changed: bool) -> None:
    sim = simulation()

    async def scenario() -> None:
        async with sim.client() as db, sim.client() as admin:
            await (table := table_of(db, "a")).create()
            await insert_for(table, count(), 10)
            lease = db._txn_parts.leases.use(DEFINITION)
            db._txn_parts.leases.use = lambda _key: lease  # as if the client's clock had stopped

            async def order(tx: nokv.AsyncTxn) -> int:
                await table.on(tx).insert({"id": 10, "a": 1, "b": 1})
                for key in counters:
                    await tx.add(key)
                await asyncio.sleep(3)
                if is_changed:
                    await table_of(admin, "a", "b").create()
                return tx.attempt

            assert await db.run(order) == 1 + is_changed
            assert await db.get_many(counters) == dict.fromkeys(counters, b"1")
            assert set((await table.check()).entries.values()) == {11}

    sim.run(scenario())
