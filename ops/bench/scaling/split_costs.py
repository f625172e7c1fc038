"""`python -m ops.bench.scaling.split_costs`: measures the CPU time that workers need for a call on a split table.

A real node has 1, 2, 4 or 8 workers, and each leads one equal part of the table. CLIENTS clients make TASKS calls at
a time for each worker. The program prints microseconds per call for all workers together, as in
tests/sim/split_costs.json.

With fewer cores than workers, the workers are not saturated. They then handle fewer requests in a pass than they would
with a core each, so the results for many workers are too high rather than too low.
"""

import asyncio
import json
import statistics
from contextlib import AsyncExitStack
from dataclasses import dataclass
from random import Random
from typing import Final

import nokv
from nokv.testing.cluster import LocalCluster
from ops.bench.comparison.cpu_time import cpu_seconds

WORKERS: Final = (1, 2, 4, 8)
CALLS: Final = ("insert", "find", "page")
USERS: Final = 2_000
CITIES: Final = 100
ID_STEP: Final = 1 << 32
"""The distance between the ids of the first users. New users get random ids between them."""
CLIENTS: Final = 4
TASKS: Final = 16
ROUND_CALLS: Final = 1024
ROUNDS: Final = 3


@dataclass
class User:
    """A record with a unique and a second index."""

    id: int
    email: str
    city: str
    note: str = "n" * 100


def _user(id_: int) -> User:
    return User(id_, f"{id_ % 9973:04}.{id_}@example.com", f"city{id_ // ID_STEP % CITIES}")


class Application:
    """The calls of one client."""

    def __init__(self, db: nokv.AsyncClient, seed: int) -> None:
        indexes = {"email": nokv.Index("email", unique=True), "city": nokv.Index("city")}
        self.users: Final = nokv.AsyncTable[int, User](db, "users", nokv.Json(User), key="id", indexes=indexes)
        self._pick: Final = Random(seed).randrange

    async def fill(self) -> None:
        """Create the table with its first users."""
        await self.users.create()
        for first in range(0, USERS, 500):
            await self.users.put_many([_user(at * ID_STEP) for at in range(first, first + 500)])

    async def call(self, name: str, times: int = 1) -> None:
        """Make one of CALLS."""
        for _ in range(times):
            known = _user(self._pick(USERS) * ID_STEP)
            if name == "insert":
                await self.users.insert(_user(known.id + self._pick(1, ID_STEP)))
            elif name == "find":
                assert await self.users.find("email", known.email).first() == known
            else:
                assert len((await self.users.find("city", known.city).page(20)).records) == 20


async def _spread(db: nokv.AsyncClient, workers: int) -> None:
    keys = [key async for key, _value in db.scan()]
    if workers > 1:
        await db.cluster.split(*(keys[len(keys) * at // workers] for at in range(1, workers)))
    for at, route in enumerate(await db.cluster.regions()):
        await db.cluster.move_worker(route.region.id, 1, at % workers)


async def _measure(url: str, pids: list[int]) -> dict[str, int]:
    async with AsyncExitStack() as stack:
        db, *others = [await stack.enter_async_context(nokv.AsyncClient(url, timeout=60)) for _ in range(CLIENTS + 1)]
        await db.cluster.raise_data_format()
        await Application(db, 0).fill()
        await _spread(db, len(pids))
        clients = [Application(other, seed) for seed, other in enumerate(others * (TASKS * len(pids) // CLIENTS))]

        async def cost_us(name: str, times: int) -> float:
            before = sum(map(cpu_seconds, pids))
            await asyncio.gather(*(client.call(name, times) for client in clients))
            return (sum(map(cpu_seconds, pids)) - before) * 1e6 / times / len(clients)

        costs = {}
        for name in CALLS:
            await cost_us(name, 3)
            costs[name] = round(
                statistics.median([await cost_us(name, ROUND_CALLS // len(clients)) for _ in range(ROUNDS)])
            )
        return costs


def main() -> None:
    """Run the command."""
    costs = {}
    for workers in WORKERS:
        with LocalCluster(1, workers, regions=1, settings={"node.routers": 1}) as cluster:
            pids = [worker.pid for worker in cluster.status(cluster.nodes[0]).node.workers]
            costs[workers] = asyncio.run(_measure(cluster.url, pids))
    print(json.dumps(costs, indent=1))


if __name__ == "__main__":
    main()
