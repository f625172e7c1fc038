"""Calls give a slow cluster more time instead of repeating their requests, and still leave a silent node early."""

import asyncio

import pytest

from nokv.proto.frame import Kind
from tests.client.fakes.fake_cluster import FakeCluster
from tests.client.fakes.simulation import LATENCY_S, Simulation


@pytest.mark.parametrize("keys", [[b"a"], [b"a", b"z"]], ids=["one region", "two regions"])
def test_only_the_first_call_repeats_its_requests_while_all_answers_are_slow(keys: list[bytes]) -> None:
    sim = Simulation(FakeCluster(store_count=1, cuts=(b"m",)))

    async def main() -> None:
        async with sim.client(timeout=30) as db:
            await db.get_many(keys)
            sim.net.reply_s = 1.5
            await db.get_many(keys)
            sim.cluster.received.clear()
            await db.get_many(keys)
            sent = len(sim.cluster.received)
            for _ in range(20):
                await db.get_many(keys)
            assert len(sim.cluster.received) == 21 * sent
            assert sim.cluster.count(Kind.ROUTES) == 0

    sim.run(main())


@pytest.mark.parametrize("is_idle", [False, True])
def test_a_call_leaves_a_silent_node_after_a_second_once_answers_are_fast_again(is_idle: bool) -> None:
    sim = Simulation()

    async def main() -> None:
        async with sim.client(timeout=30) as db:
            await db.get(b"a")
            sim.net.reply_s = 1.5
            await db.get(b"a")
            sim.net.reply_s = LATENCY_S
            for _ in range(21):
                await asyncio.sleep(1)
                assert is_idle or await db.get(b"a") is None
            region = sim.cluster.region_of(b"a")
            sim.net.stalled.add(leader := sim.cluster.leaders[region.id])
            sim.cluster.leaders[region.id], began = leader % 3 + 1, sim.now()
            await db.get(b"a")
            assert 1 <= sim.now() - began < 1.1

    sim.run(main())
