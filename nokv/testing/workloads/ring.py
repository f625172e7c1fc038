"""A workload on a ring of nodes, each of which stores the name of its successor. Each rotation reads three pointers
and changes them, so a single rotation that was based on old pointers breaks the ring for good."""

from collections.abc import Sequence
from functools import partial
from typing import ClassVar

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.operations import Rotate, Walk
from nokv.testing.checkers.ring import check_ring
from nokv.testing.workloads.naming import key_of, to_value
from nokv.testing.workloads.site import Actor, Declined, Site, until_answered, write_first


class Ring:
    """A ring of `nodes` nodes. `nodes` must be at least 4."""

    name: ClassVar[str] = "ring"

    def __init__(self, nodes: int = 16) -> None:
        assert nodes >= 4
        self._nodes = nodes

    async def prepare(self, site: Site) -> None:
        """Point every node to the next one."""
        for node in range(self._nodes):
            await write_first(site, _key(node), to_value((node + 1) % self._nodes))

    async def work(self, site: Site, operations: int) -> None:
        """Walk around the ring once for every four rotations."""
        actor = Actor(site)
        for _ in site.turns(operations):
            if site.random.random() < 0.2:
                await actor.perform(Walk(), partial(self._walk, site))
            else:
                rotate = Rotate(site.random.randrange(self._nodes))
                await actor.perform(rotate, partial(_rotate, site))
        await actor.settle()

    async def conclude(self, site: Site) -> None:
        """Do a final walk."""
        await until_answered(Actor(site), Walk(), partial(self._walk, site))

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return walks that found no complete ring."""
        return check_ring(calls, self._nodes)

    async def _walk(self, site: Site, _asked: Walk) -> Walk:
        nodes = {_key(node): node for node in range(self._nodes)}
        async with site.db.snapshot() as snapshot:
            values = await snapshot.get_many(nodes)
            return Walk(tuple((nodes[key], int(value)) for key, value in values.items()), snapshot.ts)


async def _rotate(site: Site, rotate: Rotate) -> Rotate:
    """Turn a -> b -> c -> d into a -> c -> b -> d."""
    async with site.db.begin(isolation="snapshot") as tx:
        way = [rotate.start]
        for _ in range(3):
            value = await tx.get(_key(way[-1]))
            if value is None:
                raise Declined("a node has no successor")
            way.append(int(value))
        a, b, c, d = way
        if len({a, b, c}) < 3:
            raise Declined("the ring is broken")  # the checker reports a broken ring
        await tx.put(_key(a), to_value(c))
        await tx.put(_key(c), to_value(b))
        await tx.put(_key(b), to_value(d))
    return rotate


def _key(node: int) -> bytes:
    return key_of(f"n{node}")
