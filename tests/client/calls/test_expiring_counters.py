"""`add` with a `ttl` gives only a new key an expiry. tests/testing/test_memory_model.py tests mixed calls."""

import asyncio

import pytest

import nokv
from nokv.proto.frame import Kind
from tests.client.fakes.fake_cluster import FakeCluster, Fault
from tests.client.fakes.simulation import Simulation


@pytest.fixture
def sim() -> Simulation:
    return Simulation(FakeCluster(cuts=(b"h", b"p")))


def test_concurrent_calls_all_count_and_only_the_first_sets_the_expiry(sim: Simulation) -> None:
    async def scenario() -> None:
        async with sim.client() as db:
            assert sorted(await asyncio.gather(*[db.add(b"k", ttl=60) for _ in range(8)])) == list(range(1, 9))
            assert await db.add(b"k", ttl=1000) == 9
            assert 50 < await db.ttl(b"k") <= 60

    sim.run(scenario())
    assert sim.cluster.count(Kind.KV_ATOMIC) == 9


@pytest.mark.parametrize("keys", [(b"a", b"b", b"c"), (b"a", b"k", b"z")], ids=["one region", "three regions"])
def test_a_transaction_gives_only_new_keys_the_ttl(sim: Simulation, keys: tuple[bytes, ...]) -> None:
    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(keys[0], b"1")
            await db.put(keys[1], b"1", ttl=1000)
            async with db.begin() as tx:
                for key in keys:
                    await tx.add(key, ttl=60)
                    await tx.add(key, ttl=5)
            assert list((await db.get_many(keys)).values()) == [b"3", b"3", b"2"]
            assert [await db.ttl(key) for key in keys] == [None, pytest.approx(1000, abs=5), pytest.approx(60, abs=5)]

    sim.run(scenario())


def test_a_put_can_keep_the_ttl_of_a_counter_that_its_transaction_creates(sim: Simulation) -> None:
    async def scenario() -> None:
        async with sim.client() as db:
            async with db.begin() as tx:
                await tx.add(b"k", ttl=60)
                await tx.put(b"k", b"7", keep_ttl=True)
            assert await db.ttl(b"k") == pytest.approx(60, abs=5)

    sim.run(scenario())


def test_a_call_counts_once_if_its_reply_is_lost() -> None:
    sim = Simulation(FakeCluster())
    sim.cluster.fail_next(Kind.KV_ATOMIC, *Fault)

    async def scenario() -> None:
        async with sim.client(timeout=60) as db:
            assert await db.add(b"k", ttl=600) == 1

    sim.run(scenario())


def test_a_refused_call_changes_nothing(sim: Simulation) -> None:
    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"k", b"text")
            with pytest.raises(nokv.WrongTypeError):
                await db.add(b"k", ttl=60)
            with pytest.raises(nokv.UsageError, match="above 0"):
                await db.add(b"new", ttl=0)
            assert dict([pair async for pair in db.scan()]) == {b"k": b"text"}

    sim.run(scenario())
