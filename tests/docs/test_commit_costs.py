"""The table of round trips in docs/transactions.md agrees with the client, on virtual time."""

import re
from collections.abc import Sequence

from tests.client.fakes.fake_cluster import FakeCluster
from tests.client.fakes.simulation import LATENCY_S, Simulation
from tests.docs.pages import read


def commit_round_trips(*, reads: Sequence[bytes] = (), puts: Sequence[bytes] = (), adds: Sequence[bytes] = ()) -> int:
    """The regions begin at "b" and "c"."""
    sim = Simulation(FakeCluster(cuts=(b"b", b"c")))

    async def scenario() -> int:
        async with sim.client(isolation="serializable") as db:
            await db.get_many([b"a", b"b", b"c"])  # connects to all leaders
            async with db.begin() as tx:
                await tx.get_many(reads)
                for key in puts:
                    await tx.put(key, b"1")
                for key in adds:
                    await tx.add(key)
                began = sim.now()
            return round((sim.now() - began) / (2 * LATENCY_S))

    return sim.run(scenario())


def test_commits_take_the_round_trips_that_the_page_lists() -> None:
    section = read("docs/transactions.md").partition("## What a commit costs")[2]
    assert [int(count) for count in re.findall(r"\| (\d+) \|$", section, re.MULTILINE)] == [
        commit_round_trips(puts=[b"a"]),
        commit_round_trips(puts=[b"a", b"b"]),
        commit_round_trips(puts=[b"a%d" % number for number in range(4097)]),
        commit_round_trips(reads=[b"b"], puts=[b"a"]),
        commit_round_trips(adds=[b"a", b"b"]),
        commit_round_trips(reads=[b"a1"], puts=[b"c"], adds=[b"a", b"b"]),
    ]
