"""A running client follows limits and a `gc.lifetime_ms` that an operator changes."""

import asyncio

import pytest

import nokv
from nokv.proto.errors import SnapshotTooOld
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts
from tests.client.fakes.fake_cluster import Fault
from tests.client.fakes.simulation import Simulation

LARGE = bytes(200)


def with_small_values() -> Simulation:
    sim = Simulation()
    sim.cluster.limits["value_bytes_max"] = 100
    return sim


def test_a_transaction_is_repeated_only_if_its_limit_was_raised_far_enough() -> None:
    sim, attempts = with_small_values(), []

    async def put(tx: nokv.AsyncTxn) -> None:
        attempts.append(tx.attempt)
        await tx.put(b"k", LARGE)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            for limit in (100, 150):
                sim.cluster.limits["value_bytes_max"] = limit
                with pytest.raises(nokv.LimitError):
                    await db.run(put)
                await asyncio.sleep(2)
            sim.cluster.limits["value_bytes_max"] = len(LARGE)
            await db.run(put)
            assert await db.get(b"k") == LARGE

    sim.run(scenario())
    assert attempts == [1, 1, 1, 2]


@pytest.mark.parametrize("limit", ["key_bytes_max", "value_bytes_max"])
@pytest.mark.parametrize("call", ["put", "put_many", "cas", "append", "add", "loader"])
def test_every_write_uses_a_raised_limit(call: str, limit: str) -> None:
    sim = Simulation()
    sim.cluster.limits[limit] = 2
    pairs = [(b"key", LARGE)]
    arguments = {"put_many": (pairs,), "loader": (pairs,), "cas": (b"key", None, LARGE), "add": (b"key", 1)}

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            sim.cluster.limits[limit] = 400
            result = getattr(db, call)(*arguments.get(call, pairs[0]))
            await (result.run() if call == "loader" else result)
            assert await db.get(b"key") is not None

    sim.run(scenario())


@pytest.mark.parametrize("silent", [1, 2, 3])
def test_a_raised_limit_is_learned_while_a_node_is_silent(silent: int) -> None:
    sim = with_small_values()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            sim.cluster.rule(
                lambda one: Fault.LOSE_REQUEST if (one.kind, one.store_id) == (Kind.HELLO, silent) else None
            )
            sim.cluster.limits["value_bytes_max"] = len(LARGE)
            await db.put(b"k", LARGE)

    sim.run(scenario())


def test_an_open_snapshot_is_held_before_a_lowered_lifetime_ends() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db, db.snapshot() as snapshot:
            await asyncio.sleep(1)
            sim.cluster.limits["gc_lifetime_ms"] = 15_000
            await asyncio.sleep(10)
            assert [hold.ts for hold in sim.cluster.holds] == [snapshot.ts]

    sim.run(scenario())


def test_a_snapshot_that_is_too_old_makes_the_client_ask_for_the_lifetime() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db, db.snapshot() as snapshot:
            sim.cluster.limits["gc_lifetime_ms"] = 1000
            sim.cluster.fail_next(Kind.KV_GET, SnapshotTooOld(Ts(1), Ts(2)))
            with pytest.raises(nokv.SnapshotTooOldError):
                await snapshot.get(b"k")
            assert db.limits.gc_lifetime_ms == 1000

    sim.run(scenario())
