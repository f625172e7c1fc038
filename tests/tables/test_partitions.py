"""A table with local indexes while its regions are split, moved and merged."""

import asyncio
from collections.abc import Awaitable
from random import Random

import pytest

import nokv
from nokv.proto.frame import Kind
from nokv.proto.ids import ts_of
from nokv.tables import values
from tests.client.fakes.fake_cluster import FakeCluster
from tests.client.fakes.simulation import LATENCY_S, Simulation
from tests.tables.support import EMAIL, PLACE, User

RECORDS = b"_table/t/r/"
INDEXES = {
    "state": nokv.Index("shop", "state", local=True),
    "number": nokv.Index("shop", "number", unique=True, local=True),
}


def order(shop: int, number: int) -> dict[str, object]:
    return {"shop": shop, "id": number, "state": "open", "number": number}


async def filled(db: nokv.AsyncClient, shops: int, size: int) -> nokv.AsyncTable:
    await (table := nokv.AsyncTable(db, "t", nokv.Json(dict), key=("shop", "id"), indexes=INDEXES)).create()
    await table.put_many([order(shop, number) for shop in range(shops) for number in range(size)])
    return table


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("index", [None, "state"])
def test_pages_over_all_shops_survive_splits_and_merges(index: str | None, reverse: bool) -> None:
    sim, random = Simulation(), Random(1)

    async def scenario() -> list[object]:
        async with sim.client() as db:
            table = await filled(db, 6, 7)
            keys = random.sample([key async for key, _ in db.scan(prefix=RECORDS)], 30)
            found = table.scan(reverse=reverse) if index is None else table.find(index, reverse=reverse)
            pages = [await found.page(4)]
            while pages[-1].next_token:
                sim.cluster.split(keys.pop())
                sim.cluster.split(boundary := keys.pop())
                pages.append(await found.page(4, after=pages[-1].next_token))
                sim.cluster.merge(boundary)
            return [record for page in pages for record in page.records]

    expected = [order(shop, number) for shop in range(6) for number in range(7)]
    assert sim.run(scenario()) == (expected[::-1] if reverse else expected)


def test_calls_for_one_shop_use_one_region_while_the_table_spreads_over_eight_and_returns() -> None:
    sim = Simulation(FakeCluster(store_count=8))
    cluster, boundaries = sim.cluster, [RECORDS + values.encode([shop]) for shop in range(1, 8)]

    async def regions_of(call: Awaitable[object]) -> list[int]:
        """The region of each read and write of a call."""
        cluster.received.clear()
        assert await call != []
        return [one.region_id for one in cluster.received if one.region_id]

    async def check(table: nokv.AsyncTable, number: int) -> None:
        for shop in range(8):  # the client learns the routes, the nodes and the type of the key
            await table.scan(shop).first()
        await asyncio.sleep(3)
        cluster.last_ts += ts_of(3000)
        for shop in range(8):  # it gets a lease
            await table.put(order(shop, number))
        for shop in range(8):
            own = cluster.region_of(RECORDS + values.encode([shop, 0])).id
            assert await regions_of(table.insert(order(shop, number + 1))) == [own]
            for found in (table.find("state", shop, "open"), table.find("number", shop, number), table.scan(shop)):
                assert await regions_of(found.page(20)) == [own]
        assert (await table.check()).ok

    async def scenario() -> None:
        async with sim.client() as db:
            await check(table := await filled(db, 8, 40), 100)
            definition = await db.get(b"_table/t/")
            for store, boundary in enumerate(boundaries, 2):
                cluster.split(boundary)
                cluster.set_leader(cluster.region_of(boundary).id, store)
            await check(table, 200)
            for boundary in boundaries:
                cluster.merge(boundary)
            await check(table, 300)
            assert len(cluster.regions) == 1 and await db.get(b"_table/t/") == definition

    sim.run(scenario())


def test_an_update_in_a_transaction_does_not_involve_the_region_of_an_entry_that_it_keeps() -> None:
    sim = Simulation(FakeCluster(cuts=(b"_table/users/i/email/", b"_table/users/i/place/")))

    async def scenario() -> None:
        async with sim.client() as db:
            indexes = {"email": EMAIL, "place": PLACE}
            users = nokv.AsyncTable(db, "users", nokv.Json(User), key="id", indexes=indexes)
            await users.create()
            await users.put(User(1, "ada"))
            await asyncio.sleep(0.1)
            sim.cluster.received.clear()
            await db.run(lambda tx: users.on(tx).put(User(1, "ada", age=31)))

    sim.run(scenario())
    assert sim.cluster.region_of(b"_table/users/i/email/").id not in {one.region_id for one in sim.cluster.received}


@pytest.mark.parametrize("is_damaged", [False, True])
def test_an_update_in_a_transaction_relies_on_the_lease_of_the_definition(is_damaged: bool) -> None:
    """With a damaged entry, the lease ends too. So the commit is refused twice, and needs three start timestamps."""
    sim, runs = Simulation(FakeCluster(cuts=(RECORDS,))), []

    async def scenario() -> int:
        async with sim.client() as db:
            table = await filled(db, 1, 1)

            async def change(tx: nokv.AsyncTxn, state: str) -> None:
                runs.append(state)
                await table.on(tx).put(await table.on(tx).get((0, 0)) | {"state": state})

            for state in "abcdefgh":
                await db.run(change, state)
            await asyncio.sleep(0.1)
            if is_damaged:
                await db.delete(await anext(key async for key, _ in db.scan(prefix=RECORDS) if b"state" in key))
                sim.cluster.rule(end_the_lease)
            sim.cluster.received.clear()
            began_s = sim.now()
            await db.run(change, "last")
            trips = round((sim.now() - began_s) / (2 * LATENCY_S))
            assert await table.find("state", 0, "last").count() == 1 and (await table.check()).ok
            return trips

    def end_the_lease(received) -> None:
        if received.kind == Kind.KV_CONDITIONAL_WRITE:
            sim.cluster.last_ts = max(sim.cluster.last_ts, received.decoded().commit_before)

    trips = sim.run(scenario())
    assert runs.count("last") == 1
    if is_damaged:
        assert len({one.start_ts for one in sim.cluster.requests(Kind.KV_CONDITIONAL_WRITE)[:2]}) == 2
    else:
        assert trips == 3
