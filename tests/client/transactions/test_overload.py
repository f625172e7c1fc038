"""An asynchronous client with more transactions than can finish in time. The cluster runs on virtual time."""

import asyncio
from collections import Counter

import pytest

import nokv
from nokv.client._async.transactions import attempts
from nokv.client.connections import async_admission
from tests.client.fakes.simulation import Simulation


@pytest.fixture
def sim(monkeypatch: pytest.MonkeyPatch) -> Simulation:
    for module in (attempts, async_admission):
        monkeypatch.setattr(module, "CALLS_MAX", 4)
    return Simulation()


def test_the_first_transactions_finish_and_the_others_have_no_effect(sim: Simulation) -> None:
    async def write(tx: nokv.AsyncTxn, key: bytes) -> None:
        await tx.put(key, await tx.get(key, b"") + b"x")

    async def scenario() -> None:
        async with sim.client(txn_timeout=1) as db:
            sim.net.reply_s, keys = 0.02, [b"%04d" % number for number in range(1000)]
            results = await asyncio.gather(*(db.run(write, key) for key in keys), return_exceptions=True)
            outcomes = Counter(result and (result.code, result.outcome) for result in results)
            assert outcomes.keys() == {None, ("overloaded", "not_applied")} and outcomes[None] > 30
            assert await db.get_many(keys) == dict.fromkeys(keys[: outcomes[None]], b"x")

    sim.run(scenario())


def test_transactions_that_wait_for_each_other_hold_no_places(sim: Simulation) -> None:
    async def scenario() -> None:
        barrier = asyncio.Barrier(50)

        async def meet(tx: nokv.AsyncTxn, key: bytes) -> None:
            await tx.put(key, b"x")
            await barrier.wait()

        async with sim.client() as db:
            await asyncio.gather(*(db.run(meet, b"%d" % number) for number in range(50)))
            assert len([pair async for pair in db.scan()]) == 50

    sim.run(scenario())
