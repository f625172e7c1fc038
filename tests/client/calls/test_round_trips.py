"""The round trips of application calls, counted on virtual time. See docs/architecture/round-trips.md."""

import asyncio
from dataclasses import dataclass
from itertools import count, pairwise

import pytest

import nokv
from nokv.proto.errors import ServerIsBusy
from nokv.proto.fixed_texts import ORACLE_IS_SILENT
from nokv.proto.frame import Kind
from nokv.recipes import AsyncLock, AsyncQueue
from tests.client.fakes.fake_cluster import COORDINATING, FakeCluster
from tests.client.fakes.simulation import LATENCY_S, Simulation

CALLS = ("get", "find", "page", "insert", "update", "order", "job", "lock")
IN_ONE_REGION = dict(zip(CALLS, (1, 1, 1, 1, 3, 4, 3, 2), strict=True))
IN_VERSION_0_3 = dict(zip(CALLS, (1, 3, 3, 7, 8, 8, 11, 9), strict=True))
"""With the regions of CUTS."""
CUTS = (b"_table/orders/", b"_table/users/", b"_table/users/\0", b"_table/users/r", b"jobs:h", b"lock:7\0", b"stock")


@dataclass
class User:
    id: int
    email: str
    city: str
    age: int = 0


class Shop:
    """The calls of an application."""

    def __init__(self, db: nokv.AsyncClient) -> None:
        self.db = db
        indexes = {"email": nokv.Index("email", unique=True), "place": nokv.Index("city", "age")}
        self.users = nokv.AsyncTable(db, "users", nokv.Json(User), key="id", indexes=indexes)
        self.orders = nokv.AsyncTable(db, "orders", nokv.Json(dict), key="id", indexes={"user": nokv.Index("user")})
        self.jobs = AsyncQueue(db, b"jobs:", nokv.Int())
        self.numbers = count(100)

    async def open(self) -> None:
        await self.users.create()
        await self.orders.create()
        await self.users.put_many([User(number, f"{number}@example.com", "Oslo") for number in range(30)])
        for name in CALLS:  # the first call of each kind reads definitions, samples and a block of timestamps
            await getattr(self, name)()

    async def get(self) -> None:
        assert await self.users.get(7)

    async def find(self) -> None:
        assert (await self.users.find("email", "7@example.com").first()).id == 7

    async def page(self) -> None:
        assert len((await self.users.find("place", "Oslo").page(20)).records) == 20

    async def insert(self) -> None:
        number = next(self.numbers)
        await self.users.insert(User(number, f"{number}@example.com", "Rome"))

    async def update(self) -> None:
        async def change(tx: nokv.AsyncTxn) -> None:
            user = await self.users.on(tx).get(7)
            user.age += 1
            await self.users.on(tx).put(user)

        await self.db.run(change)

    async def order(self) -> None:
        async def place(tx: nokv.AsyncTxn, number: int) -> None:
            assert await self.users.on(tx).get(8)
            await tx.add(b"stock", -1)
            await self.orders.on(tx).insert({"id": number, "user": 8})

        await self.db.run(place, next(self.numbers), isolation="serializable")

    async def job(self) -> None:
        await self.jobs.put(1)
        async with await self.jobs.get(timeout=1) as job:
            assert job.value == 1

    async def lock(self) -> None:
        async with AsyncLock(self.db, b"lock:7"):
            pass


def round_trips(cluster: FakeCluster) -> dict[str, int]:
    sim, counted = Simulation(cluster), {}

    async def scenario() -> None:
        async with sim.client() as db:
            shop = Shop(db)
            await shop.open()
            for name in CALLS:
                await asyncio.sleep(0.1)  # cleanup in the background ends
                began_s = sim.now()
                await getattr(shop, name)()
                counted[name] = round((sim.now() - began_s) / (2 * LATENCY_S))

    sim.run(scenario())
    return counted


def test_calls_in_one_region() -> None:
    assert round_trips(FakeCluster()) == IN_ONE_REGION


def test_gets_of_missing_records_and_update_need_no_further_round_trips() -> None:
    sim = Simulation()

    async def scenario() -> list[int]:
        async with sim.client() as db:
            await (shop := Shop(db)).open()
            await shop.users.get(-1)
            times = [sim.now()]
            for call in (shop.users.get(-2), shop.users.update(7, lambda user: setattr(user, "age", 9))):
                await call
                times.append(sim.now())
            return [round((end - start) / (2 * LATENCY_S)) for start, end in pairwise(times)]

    assert sim.run(scenario()) == [1, 2]


def test_an_insert_in_a_transaction_reads_its_key_and_its_unique_values_together() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await (shop := Shop(db)).open()
            async with db.begin() as tx:
                sim.cluster.received.clear()
                await shop.users.on(tx).insert(User(50, "new", "Rome"))
                with pytest.raises(nokv.UniqueError, match="records 7 and 51"):
                    await shop.users.on(tx).insert(User(51, "7@example.com", "Rome"))
                assert len(sim.cluster.received) == 2

    sim.run(scenario())


def test_calls_in_several_regions_need_no_more_than_in_version_0_3() -> None:
    counted = round_trips(FakeCluster(cuts=CUTS))
    assert {name: trips for name, trips in counted.items() if trips > IN_VERSION_0_3[name]} == {}


def test_an_insert_into_several_regions_sends_one_request_and_still_finds_duplicates() -> None:
    sim = Simulation(FakeCluster(cuts=(b"_table/users/r",), limits=COORDINATING))

    async def scenario() -> None:
        async with sim.client() as db:
            await (shop := Shop(db)).open()
            await asyncio.sleep(0.05)
            await shop.insert()
            sim.cluster.received.clear()
            await shop.insert()
            await asyncio.sleep(0.05)
            assert [one.kind for one in sim.cluster.received] == [Kind.KV_COORDINATED]

            for duplicate in (User(7, "new", "Rome"), User(50, "7@example.com", "Rome")):
                with pytest.raises(nokv.UniqueError):
                    await shop.users.insert(duplicate)
            await shop.users.delete(7)
            await shop.users.insert(User(7, "new", "Bern"))
            await shop.users.insert(User(50, "7@example.com", "Bern"))
            assert [user.id async for user in shop.users.find("place", "Bern")] == [7, 50]

    sim.run(scenario())


def test_calls_work_while_the_leaders_get_no_timestamps() -> None:
    cluster = FakeCluster()
    refused = {Kind.KV_CONDITIONAL_WRITE, Kind.KV_SEQUENCE, Kind.KV_LOOKUP}
    cluster.rule(lambda one: ServerIsBusy(ORACLE_IS_SILENT) if one.kind in refused else None)

    assert round_trips(cluster)["find"] == 3
    assert sum(map(cluster.count, refused)) == 1


@pytest.mark.parametrize("name", ["find", "insert", "order"])
def test_concurrent_tasks_share_their_messages(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    sim, messages = Simulation(), []
    receive = sim.cluster.receive

    async def scenario() -> None:
        async with sim.client() as db:
            shop = Shop(db)
            await shop.open()
            monkeypatch.setattr(sim.cluster, "receive", lambda *given: messages.append(given) or receive(*given))
            await asyncio.gather(*(getattr(shop, name)() for _ in range(10)))

    sim.run(scenario())
    assert len(messages) == IN_ONE_REGION[name]


def test_a_transaction_does_not_lose_against_the_locks_of_its_clients_last_commit() -> None:
    sim, runs = Simulation(FakeCluster(cuts=(b"m",))), []
    sim.cluster.commits_secondaries = False

    async def write(tx: nokv.AsyncTxn, value: bytes) -> None:
        runs.append(value)
        await tx.write_many({b"a": value, b"z": value})

    async def scenario() -> None:
        async with sim.client() as db:
            await db.run(write, b"1")
            await db.run(write, b"2")
            assert await db.get(b"z") == b"2"

    sim.run(scenario())

    assert runs == [b"1", b"2"]
