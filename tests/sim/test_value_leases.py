"""Workers rely on leases instead of asking for a table's definition, and a change of the definition waits for them.
Real clients and nodes run on virtual time."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any

import pytest

import nokv
from nokv.client.connections.link import Session
from nokv.mvcc.key_state import read_lock
from nokv.proto.control import HelloReply
from nokv.proto.frame import VERSION, Kind, split
from nokv.proto.replication.link import FROM_CLIENT
from nokv.workers.replica.reads import PendingRead
from nokv.workers.replica.replica import Replica
from nokv.workers.transactions.relay import Relay
from nokv.workers.transactions.value_leases import LEASE_MS
from nokv.workers.worker import Worker
from tests.sim.environment.loop import US_PER_S
from tests.sim.world import World, calm

DEFINITION = b"_table/t/"
Table = nokv.AsyncTable[Any, dict[str, Any]]


def table_of(db: nokv.AsyncClient, *indexes: str) -> Table:
    declared: dict[str, nokv.Index[Any]] = {name: nokv.Index("shop", name, local=True) for name in indexes}
    return nokv.AsyncTable(db, "t", nokv.Json(dict), key=("shop", "id"), indexes=declared)


class Shop:
    """A node on which the definition of a table has its own region and worker."""

    def __init__(self, world: World) -> None:
        self.world, self.numbers, self._seats = world, count(), count(0, 3)
        self.admin = self.connect()
        self.definition_region = 0
        self.requests = Counter[tuple[bool, Kind]]()
        """The requests of clients and coordinators, by whether they went to the definition's region."""

    def connect(self) -> nokv.AsyncClient:
        return self.world.clients.connect(next(self._seats))

    async def open(self) -> None:
        await self.admin.cluster.raise_data_format()
        await table_of(self.admin, "a").create()
        await self.admin.cluster.split(DEFINITION + b"r/")
        await asyncio.sleep(1)
        first, second = await self.admin.cluster.regions()
        await self.admin.cluster.move_worker(second.region.id, 1, 1)
        self.definition_region = first.region.id

    async def use(self, table: Table, calls: int, pause_s: float = 0.02) -> None:
        for _ in range(calls):
            await table.insert({"shop": 1, "id": (number := next(self.numbers)), "a": number, "b": -number})
            assert (await table.find("a", 1, number).first() or {})["id"] == number
            await asyncio.sleep(pause_s)

    def is_locked(self) -> bool:
        cores = [process.core for process in self.world.cluster.nodes[1].processes()]
        return any(read_lock(core.engine, DEFINITION) for core in cores if isinstance(core, Worker))


Scenario = Callable[[Shop], Awaitable[None]]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Callable[[Scenario], None]:
    def run(scenario: Scenario) -> None:
        world, receive = calm(workers=2), Worker.receive

        async def main() -> None:
            def counting(worker: Worker, address: bytes, message: bytes, now_ms: int) -> None:
                for frame in split(message) if address[0] == FROM_CLIENT else ():
                    shop.requests[frame.region_id == shop.definition_region, Kind(frame.kind)] += 1
                receive(worker, address, message, now_ms)

            def relaying(relay: Relay, caller: Any, request: Any, *others: Any) -> int:
                shop.requests[request.route.region.id == shop.definition_region, Kind(request.kind)] += 1
                return send(relay, caller, request, *others)

            send = Relay.send
            await (shop := Shop(world)).open()
            monkeypatch.setattr(Relay, "send", relaying)
            monkeypatch.setattr(Worker, "receive", counting)
            await scenario(shop)

        world.cluster.start()
        try:
            world.loop.run_for(2 * US_PER_S)
            world.loop.run_until_complete(main(), within_us=60 * US_PER_S)
        finally:
            world.loop.end()

    return run


@pytest.mark.slow
def test_each_call_of_quiet_clients_is_one_request_to_the_worker_of_its_records(run: Any) -> None:
    async def scenario(shop: Shop) -> None:
        async def use(number: int, calls: int) -> None:
            await asyncio.sleep(number / 10)
            await shop.use(tables[number], calls, pause_s=1)

        tables = [table_of(shop.connect(), "a") for _ in range(10)]
        await asyncio.gather(*(use(number, 1) for number in range(10)))
        await shop.use(tables[0], 5)
        shop.requests.clear()
        await asyncio.gather(*(use(number, 4) for number in range(10)))
        assert shop.requests == {(False, Kind.KV_LEASED_WRITE): 40, (False, Kind.KV_LOOKUP): 40}

    run(scenario)


def test_lookups_alone_get_a_lease_and_leave_no_lock(run: Any) -> None:
    async def scenario(shop: Shop) -> None:
        table = table_of(shop.admin, "a")
        await shop.use(table, 1)
        await asyncio.sleep(8)
        assert not shop.is_locked()
        for number in range(60):
            if number == 10:
                shop.requests.clear()
            assert await table.find("a", 1, 0).first()
            await asyncio.sleep(0.05)
        assert shop.requests == {(False, Kind.KV_LOOKUP): 50}

    run(scenario)


def test_lookups_take_no_timestamp_while_they_renew_their_lease(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(shop: Shop) -> None:
        await shop.use(table := table_of(shop.admin, "a"), 1)
        monkeypatch.setattr(Replica, "offer_unstamped", counting)
        for _ in range(60):
            assert await table.find("a", 1, 0).first()
            await asyncio.sleep(0.05)

    def counting(replica: Replica, read: PendingRead) -> object:
        stamped.append(read)
        return offer(replica, read)

    stamped: list[PendingRead] = []
    offer = Replica.offer_unstamped
    run(scenario)
    assert len(stamped) <= 1


def test_few_lookups_take_no_lease(run: Any) -> None:
    async def scenario(shop: Shop) -> None:
        table = table_of(shop.admin, "a")
        assert await table.find("a", 1, 1).first() is None
        await asyncio.sleep(8)
        for _ in range(5):
            assert await table.find("a", 1, 1).page(1)
            await asyncio.sleep(1.1)
            assert not shop.is_locked()

    run(scenario)


@pytest.mark.slow
def test_an_index_that_is_added_beside_writers_is_complete(run: Any) -> None:
    async def scenario(shop: Shop) -> None:
        writers = asyncio.gather(*(shop.use(table_of(shop.connect(), "a"), 150, 0.04) for _ in range(2)))
        await asyncio.sleep(1.5)
        await (table := table_of(shop.admin, "a", "b")).create()
        assert not writers.done(), "the leases must not delay the change for long"
        await writers
        report = await table.check()
        assert (report.records, report.entries, report.differences) == (300, {"a": 300, "b": 300}, ())

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("write", ["put", "transaction", "delete_range"])
def test_any_writer_of_the_definition_waits_for_at_most_one_lease(run: Any, write: str) -> None:
    async def scenario(shop: Shop) -> None:
        db, now, table = shop.admin, shop.world.loop.time, table_of(shop.connect(), "a")
        await shop.use(table, 1)

        async def read() -> None:
            while True:
                await table.find("a", 1, 0).first()
                await asyncio.sleep(0.02)

        reader, stored = asyncio.create_task(read()), await db.get(DEFINITION) or b""
        await asyncio.sleep(2)
        began_s = now()
        assert shop.is_locked()
        if write == "put":
            await db.put(DEFINITION, stored)
        elif write == "transaction":
            await db.run(lambda tx: tx.put(DEFINITION, stored))
        else:
            await db.delete_range(DEFINITION, DEFINITION + b"\0")
        reader.cancel()
        assert 0.4 < (now() - began_s) / (LEASE_MS / 1000) < 1.5

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("max_attempts", [None, 5], ids=["any number of attempts", "five attempts"])
def test_a_counter_beside_a_table_is_not_locked_between_two_leases(run: Any, max_attempts: int | None) -> None:
    async def scenario(shop: Shop) -> None:
        async def order(tx: nokv.AsyncTxn, number: int) -> None:
            await table.on(tx).insert({"shop": 1, "id": number, "a": 0})
            await tx.add(b"stock", 1)

        table = table_of(shop.admin, "a")
        for number in range(60):
            await shop.admin.attempts(max_attempts=max_attempts).run(order, number)
            await asyncio.sleep(0.05)
        assert await shop.admin.get(b"stock") == b"60"
        assert not shop.requests[False, Kind.KV_PREWRITE_UPDATES]

    run(scenario)


def test_a_commit_in_two_phases_does_not_check_a_leased_definition(run: Any) -> None:
    async def scenario(shop: Shop) -> None:
        async def order(tx: nokv.AsyncTxn) -> None:
            await table.on(tx).insert({"shop": 1, "id": -1, "a": -1})
            await tx.add(b"stock")
            await tx.add(b"zone")

        await shop.admin.cluster.split(b"t")
        await shop.use(table := table_of(shop.admin, "a"), 10)
        shop.requests.clear()
        await shop.admin.run(order)
        assert shop.requests[False, Kind.KV_PREWRITE_UPDATES] == 2
        assert not [kind for is_definition, kind in shop.requests if is_definition]

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("counter", [b"0", b"stock"], ids=["below the table", "above the table"])
def test_frequent_commits_in_two_phases_get_a_lease_without_any_lookup(run: Any, counter: bytes) -> None:
    async def scenario(shop: Shop) -> None:
        async def order(tx: nokv.AsyncTxn, number: int) -> None:
            await table.on(tx).insert({"shop": 1, "id": number, "a": number})
            await tx.add(counter)
            await tx.add(b"zone")

        await shop.admin.cluster.split(b"1", b"t")
        shop.definition_region = (await shop.admin.cluster.regions())[1].region.id
        table = table_of(shop.admin, "a")
        await shop.admin.run(order, -1)
        shop.requests.clear()
        for number in range(200):
            await shop.admin.run(order, number)
            await asyncio.sleep(0.01)
        assert shop.requests[False, Kind.KV_PREWRITE_UPDATES] >= 400
        assert shop.requests[True, Kind.KV_REFRESH] <= 40

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("counters", [(), (b"stock",), (b"0", b"stock")], ids=["table", "one counter", "two regions"])
@pytest.mark.parametrize("is_changed", [False, True])
def test_the_end_of_a_lease_repeats_a_function_only_if_the_definition_has_changed(
    run: Any, counters: tuple[bytes, ...], is_changed: bool
) -> None:
    async def scenario(shop: Shop) -> None:
        await shop.use(table := table_of(db := shop.connect(), "a"), 10)

        async def order(tx: nokv.AsyncTxn) -> int:
            await table.on(tx).insert({"shop": 1, "id": 10, "a": 1, "b": 1})
            for key in counters:
                await tx.add(key)
            await asyncio.sleep(2)
            if is_changed:
                await table_of(shop.admin, "a", "b").create()
            return tx.attempt

        assert await db.run(order) == 1 + is_changed
        assert await db.get_many(counters) == dict.fromkeys(counters, b"1")
        assert set((await table.check()).entries.values()) == {11}

    run(scenario)


def test_only_a_node_with_an_unknown_directory_ends_the_leases_that_a_client_knows() -> None:
    session, counts = Session(), []
    for directory in (b"first", b"first", b"founded again", b"", b""):
        session.accept(HelloReply(VERSION, 1, 1, "test", directory=directory, reads_passes=True))  # type: ignore[arg-type]
        counts.append(session.new_nodes)
    assert counts == [1, 1, 2, 3, 4]
