"""Calls with more keys than one request may have."""

import pytest

import nokv
from nokv.proto.frame import Kind
from nokv.testing import MemoryClient
from tests.client.fakes.fake_cluster import FakeCluster
from tests.client.fakes.simulation import Simulation

KEYS = [b"%c%05d" % (97 + number % 26, number) for number in range(20_000)]


@pytest.mark.slow
def test_calls_with_many_keys_are_split_into_few_requests() -> None:
    cluster = FakeCluster(cuts=(b"n",), limits={"txn_keys_max": 2000})
    sim = Simulation(cluster)

    async def scenario() -> None:
        async with sim.client() as db:
            some = dict.fromkeys(KEYS[:5000], b"v")
            await db.put_many(some)
            assert cluster.count(Kind.KV_PREWRITE) <= 6
            assert await db.get_many(KEYS) == some
            sizes = [len(request.keys) for request in cluster.requests(Kind.KV_BATCH_GET)]  # type: ignore[attr-defined]
            assert sum(sizes) == len(KEYS)
            assert len(sizes) <= 22
            async with db.snapshot() as snapshot, db.begin() as tx:
                await db.delete_many(some)
                assert len(await snapshot.get_many(KEYS)) == len(await tx.get_many(KEYS)) == 5000
            assert await db.get_many(KEYS[:3000]) == {}

    sim.run(scenario())


def test_large_writes_are_all_or_nothing() -> None:
    """A reader sees either none or all of the keys, whenever it looks."""
    cluster = FakeCluster(cuts=(b"n",), limits={"txn_keys_max": 1500})
    sim = Simulation(cluster)

    async def scenario() -> None:
        async with sim.client() as db, sim.client() as other:
            writing = sim.loop.create_task(db.put_many(dict.fromkeys(KEYS[:3000], b"v")))
            seen = {0}
            while 3000 not in seen:
                seen.add(len(await other.get_many(KEYS[:3000])))
            await writing
            assert seen == {0, 3000}
            assert cluster.locks() == 0, "the next reader need not resolve them"

    sim.run(scenario())


@pytest.mark.slow
def test_large_writes_work_in_memory() -> None:
    with MemoryClient(regions=2) as db:
        db.put_many(dict.fromkeys(KEYS[:10_001], b"v"))
        assert len(db.get_many(KEYS)) == 10_001


def test_nodes_with_a_low_limit_refuse_large_writes_before_anything_is_sent() -> None:
    cluster = FakeCluster(limits={"txn_keys_max": 100})
    sim = Simulation(cluster)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            for write in (db.put_many(dict.fromkeys(KEYS[:101], b"")), db.delete_many(KEYS[:101])):
                try:
                    await write
                except nokv.LimitError as error:
                    assert error.what == "txn_keys_max"
                else:
                    raise AssertionError("no error")
            assert not cluster.count(Kind.KV_ONE_PHASE) + cluster.count(Kind.KV_PREWRITE)

    sim.run(scenario())
