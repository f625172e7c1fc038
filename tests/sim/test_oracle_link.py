"""A leader that cannot reach the oracle's node asks through another node, so its calls stay fast."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count

import pytest
from msgspec import Struct

import nokv
from nokv.config import ScheduleSection
from nokv.proto.ids import GROUP_ZERO
from nokv.recipes import AsyncQueue
from tests.sim.environment.loop import US_PER_S
from tests.sim.environment.machine import simulated_machine
from tests.sim.environment.network import Cut
from tests.sim.faults.aim import between, leading
from tests.sim.world import World, calm

pytestmark = [pytest.mark.slow, pytest.mark.pure_python]

MEASURED_S = 12
PAUSE_S = 0.1

Call = Callable[[], Awaitable[object]]


class User(Struct):
    id: int
    email: str


async def calls_of(db: nokv.AsyncClient) -> dict[str, Call]:
    indexes: dict[str, nokv.Index[User]] = {"email": nokv.Index("email", unique=True)}
    users = nokv.AsyncTable[int, User](db, "users", nokv.Json(User), key="id", indexes=indexes)
    await users.create()
    await users.insert(User(0, "0"))
    queue = AsyncQueue(db, b"queue:", nokv.Json(int))
    numbers = count(1)

    async def transaction(tx: nokv.AsyncTxn) -> None:
        await tx.put(b"copy", await tx.get(b"key") or b"")

    async def job() -> None:
        await queue.put(1)
        taken = await queue.get(timeout=0)
        assert taken is not None
        async with taken:
            pass

    return {
        "put": lambda: db.put(b"key", b"value"),
        "insert": lambda: users.insert(User(number := next(numbers), str(number))),
        "find": lambda: users.find("email", "0").first(),
        "transaction": lambda: db.run(transaction),
        "job": job,
    }


async def completed(world: World, call: Call) -> int:
    """How many calls end in MEASURED_S, with a pause after each."""
    until_s = world.loop.time() + MEASURED_S
    for number in count():
        await call()
        if world.loop.time() > until_s:
            return number
        await asyncio.sleep(PAUSE_S)
    raise AssertionError


def places(world: World) -> tuple[int, int]:
    """The stores of the oracle and of the only region's leader."""
    stores = {replica.region_id == GROUP_ZERO: store_id for store_id, replica in leading(world.cluster)}
    return stores[True], stores[False]


@pytest.mark.parametrize("kind", ["put", "insert", "find", "transaction", "job"])
def test_calls_keep_their_rate_while_the_link_between_leader_and_oracle_is_cut(kind: str) -> None:
    world = calm(stores=3, schedule=ScheduleSection(spread_leaders=False, split_by_load=False))

    async def measure() -> tuple[int, int]:
        db = world.clients.connect(0)
        call = (await calls_of(db))[kind]
        oracle = places(world)[0]
        leader = oracle % 3 + 1
        (route,) = await db.cluster.regions()
        await db.cluster.transfer_leader(route.region.id, leader)
        healthy = await completed(world, call)

        for way in between([leader], [oracle]):
            world.cluster.net.cut(*way, Cut.DROP)
        cut = await completed(world, call)

        assert places(world) == (oracle, leader)
        await db.close()
        return healthy, cut

    world.cluster.start()
    try:
        with simulated_machine(world.loop, seed=1):
            world.loop.run_for(3 * US_PER_S)
            healthy, cut = world.loop.run_until_complete(measure(), within_us=60 * US_PER_S)
    finally:
        world.loop.end()

    print(f"{kind}: {healthy} calls without a fault, {cut} with the link cut")
    assert cut >= 0.8 * healthy > 80
