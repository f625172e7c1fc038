"""A transaction does not commit below a timestamp that was issued before its commit was called."""

import asyncio

import pytest

from nokv.proto.frame import Kind
from tests.client.fakes.fake_cluster import FakeCluster
from tests.client.fakes.simulation import Simulation

ONE_OR_TWO_REGIONS = pytest.mark.parametrize("keys", [[b"k"], [b"a", b"k"]], ids=["one region", "two regions"])


@ONE_OR_TWO_REGIONS
def test_a_snapshot_that_has_read_nothing_does_not_contain_a_later_commit(keys: list[bytes]) -> None:
    sim = Simulation(FakeCluster(cuts=(b"h",)))

    async def scenario() -> None:
        async with sim.client() as db, sim.client() as other:
            await db.connect()
            async with other.begin() as tx, db.snapshot() as snapshot:
                await tx.put_many(dict.fromkeys(keys, b"new"))
                await tx.commit()

                assert await snapshot.get_many(keys) == {}

    sim.run(scenario())


@ONE_OR_TWO_REGIONS
def test_a_transaction_that_has_paused_commits_above_the_timestamps_of_other_processes(keys: list[bytes]) -> None:
    sim = Simulation(FakeCluster(cuts=(b"h",)))

    async def scenario() -> None:
        async with sim.client() as db, db.begin() as tx:
            await tx.put_many(dict.fromkeys(keys, b"new"))
            await asyncio.sleep(0.002)
            elsewhere = sim.cluster.next_ts()
            await tx.commit()

            assert tx.commit_ts > elsewhere

    sim.run(scenario())


def test_a_short_transaction_takes_one_timestamp() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            async with db.begin() as tx:
                await tx.put(b"k", b"new")

            assert sim.cluster.count(Kind.TSO) == 1

    sim.run(scenario())
