"""The table of round trips in docs/architecture/transactions.md agrees with the client, on virtual time."""

import re
from collections.abc import Sequence

import pytest

from tests.client.fakes.fake_cluster import FakeCluster
from tests.client.fakes.simulation import LATENCY_S, Simulation
from tests.docs.pages import read


def commit_round_trips(
    *, reads: Sequence[bytes] = (), puts: Sequence[bytes] = (), adds: Sequence[bytes] = (), value: bytes = b"1"
) -> int:
    """The regions begin at "b" and "c". The client drives the commit, because this cluster has no coordinator."""
    sim = Simulation(FakeCluster(cuts=(b"b", b"c"), limits={"lacks_coordinator": 1}))

    async def scenario() -> int:
        async with sim.client(isolation="serializable") as db:
            await db.get_many([b"a", b"b", b"c"])  # connects to all leaders
            async with db.begin() as tx:
                await tx.get_many(reads)
                for key in puts:
                    await tx.put(key, value)
                for key in adds:
                    await tx.add(key)
                began = sim.now()
            return round((sim.now() - began) / (2 * LATENCY_S))

    return sim.run(scenario())


def keys(count: int) -> list[bytes]:
    return [b"a%d" % number for number in range(count)]


def listed() -> list[tuple[str, int]]:
    """The rows of the table: a kind of transaction, and its round trips."""
    section = read("docs/architecture/transactions.md").partition("## What a commit costs")[2].partition("\n## ")[0]
    return [(kind, int(count)) for kind, count in re.findall(r"^\| (.+) \| (\d+) \|$", section, re.MULTILINE)]


def test_small_commits_take_the_round_trips_that_the_page_lists() -> None:
    assert [count for kind, count in listed() if not kind[0].isdigit()] == [
        commit_round_trips(puts=[b"a"]),
        commit_round_trips(puts=[b"a", b"b"]),
        commit_round_trips(reads=[b"b"], puts=[b"a"]),
        commit_round_trips(adds=[b"a", b"b"]),
        commit_round_trips(reads=[b"a1"], puts=[b"c"], adds=[b"a", b"b"]),
    ]


@pytest.mark.slow
def test_large_commits_take_the_listed_round_trips_at_both_ends_of_each_range() -> None:
    large = [(kind, count) for kind, count in listed() if kind[0].isdigit()]
    assert len(large) == 4
    for kind, count in large:
        numbers = [int(number) for number in re.findall(r"\d+", kind.replace(",", ""))]
        for key_count in numbers[:2]:
            assert commit_round_trips(puts=keys(key_count)) == count, kind
        if mebibytes := numbers[2:]:
            for key_count in (mebibytes[0] + 1, mebibytes[1]):  # each pair has just under 1 MiB
                assert commit_round_trips(puts=keys(key_count), value=bytes((1 << 20) - 100)) == count, kind
