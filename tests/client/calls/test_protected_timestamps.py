"""Long snapshots hold the safe point of garbage collection. Short and ended ones do not."""

import asyncio
import gc
import time
from typing import Any

import pytest

import nokv
from nokv.proto.access import denial
from nokv.proto.control import HoldSafePointRequest
from nokv.proto.errors import ErrorDetail, LimitExceeded, ServerIsBusy
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts
from tests.client.fakes.fake_cluster import FakeCluster, Fault, ReceivedRequest
from tests.client.fakes.fake_nodes import FakeNodes
from tests.client.fakes.simulation import Simulation

LIFETIME_S = 600.0
HALF_S = LIFETIME_S / 2


def holds_of(sim: Simulation) -> list[HoldSafePointRequest]:
    return sim.cluster.holds


def test_short_snapshots_send_no_hold() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            for _ in range(20):
                async with db.snapshot() as snapshot:
                    await snapshot.get(b"k")
                    await asyncio.sleep(HALF_S / 2)
                async with db.begin() as tx:
                    await tx.get(b"k")
                _ = [pair async for pair in db.scan()]
            await asyncio.sleep(HALF_S)

    sim.run(scenario())
    assert holds_of(sim) == []


def test_a_long_snapshot_is_held_renewed_and_released() -> None:
    sim = Simulation()

    async def scenario() -> int:
        async with sim.client() as db:
            async with db.snapshot() as snapshot:
                await asyncio.sleep(HALF_S - 1)
                assert holds_of(sim) == []
                await asyncio.sleep(4 * LIFETIME_S)
                ts = snapshot.ts
            await asyncio.sleep(LIFETIME_S)
            assert holds_of(sim)[-1].ts == 0, "released"
            count = len(holds_of(sim))
            await asyncio.sleep(4 * LIFETIME_S)
            assert len(holds_of(sim)) == count
            return ts

    ts = sim.run(scenario())
    held = holds_of(sim)[:-1]
    assert {(one.ts, one.ttl_ms) for one in held} == {(ts, 600_000)}
    assert len({one.name for one in holds_of(sim)}) == 1
    assert len(held) >= 4 * 3 - 1, "the hold is renewed three times per lifetime"


def test_the_lowest_timestamp_of_all_snapshots_is_held() -> None:
    sim = Simulation()

    async def scenario() -> tuple[int, int]:
        async with sim.client(txn_timeout=10 * LIFETIME_S) as db:
            async with db.begin() as tx:
                first = tx.start_ts
                await asyncio.sleep(1)
                scan = db.scan(page=1)
                async with db.snapshot() as snapshot:
                    await asyncio.sleep(LIFETIME_S)
                    assert holds_of(sim)[-1].ts == first
                await tx.put(b"a", b"1")
            async with db.snapshot() as snapshot:
                await asyncio.sleep(2 * LIFETIME_S)
                assert holds_of(sim)[-1].ts == snapshot.ts
                assert not [pair async for pair in scan if pair.key != b"a"]
                return first, snapshot.ts

    first, second = sim.run(scenario())
    assert first < second


def test_a_snapshot_at_a_given_timestamp_is_held_at_once() -> None:
    """The timestamp may have been taken long ago in another process."""
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            at = await db.now()
            async with db.snapshot(at) as snapshot:
                await snapshot.get(b"k")
                await asyncio.sleep(1)
                assert [one.ts for one in holds_of(sim)] == [at]
                async with db.snapshot(at + 16):
                    await asyncio.sleep(1)
            assert [one.ts for one in holds_of(sim)] == [at], "a higher timestamp needs no other hold"

    sim.run(scenario())
    assert holds_of(sim)[-1].ts == 0, "closing the client releases the hold"


def test_a_garbage_collected_scan_is_released() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put_many({b"a": b"1", b"b": b"2"})
            scan = db.scan(page=1)
            assert (await anext(scan)).key == b"a"
            await asyncio.sleep(LIFETIME_S)
            assert holds_of(sim)
            del scan
            gc.collect()
            await asyncio.sleep(LIFETIME_S)
            assert holds_of(sim)[-1].ts == 0

    sim.run(scenario())


def test_a_finished_scan_is_released() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put_many({b"a": b"1", b"b": b"2"})
            scan = db.scan()
            assert [pair.key async for pair in scan] == [b"a", b"b"]
            await asyncio.sleep(2 * LIFETIME_S)
            assert holds_of(sim) == []

    sim.run(scenario())


def test_a_long_delete_range_is_held() -> None:
    """Without a hold, the safe point could pass the timestamp of the deletion, and its last pages would be refused."""
    sim = Simulation(FakeCluster(cuts=(b"m",), limits={"gc_lifetime_ms": 1000}))
    until = sim.now() + 2.0

    def slow(received: ReceivedRequest) -> ServerIsBusy | None:
        return ServerIsBusy("test") if received.region_id == 2 and sim.now() < until else None

    sim.cluster.rule(slow)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.delete_range(b"")
            pages: list[Any] = sim.cluster.requests(Kind.KV_DELETE_RANGE)
            assert {one.ts for one in holds_of(sim)} == {page.start_ts for page in pages}
            await asyncio.sleep(10)
            assert holds_of(sim)[-1].ts == 0, "released"

    sim.run(scenario())


def test_lost_hold_requests_are_repeated() -> None:
    sim = Simulation()
    lost = 0

    def lose(received: ReceivedRequest) -> Fault | None:
        nonlocal lost
        if received.kind == Kind.HOLD_SAFE_POINT and lost < 20:
            lost += 1
            return Fault.LOSE_REQUEST
        return None

    sim.cluster.rules.append(lose)

    async def scenario() -> None:
        async with sim.client() as db, db.snapshot():
            await asyncio.sleep(LIFETIME_S)
            assert holds_of(sim)

    sim.run(scenario())
    assert lost == 20


@pytest.mark.parametrize("refusal", [LimitExceeded("gc_holders_max", 1024, 1025), denial("user a may not read")])
def test_a_hold_refused_by_a_limit_or_for_lack_of_rights_is_requested_again(refusal: ErrorDetail) -> None:
    sim = Simulation()
    sim.cluster.fail_next(Kind.HOLD_SAFE_POINT, refusal)

    async def scenario() -> None:
        async with sim.client() as db, db.snapshot() as snapshot:
            await asyncio.sleep(LIFETIME_S)
            assert holds_of(sim)[0].ts == snapshot.ts

    sim.run(scenario())


def test_a_snapshot_below_the_safe_point_is_not_held() -> None:
    """Reads of such a snapshot fail. The client continues to hold its other snapshots."""
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            old = await db.now()
            async with db.snapshot() as fine:
                sim.cluster.safe_point = Ts(fine.ts)
                async with db.snapshot(old) as snapshot:
                    await asyncio.sleep(1)
                    with pytest.raises(nokv.SnapshotTooOldError):
                        await snapshot.get(b"k")
                    await asyncio.sleep(LIFETIME_S)
                    assert {one.ts for one in holds_of(sim)} == {fine.ts}

    sim.run(scenario())


def test_the_blocking_client_holds_long_snapshots() -> None:
    """The blocking client renews its holds on a background thread, so this test uses real time."""
    cluster = FakeCluster(limits={"gc_lifetime_ms": 100})
    with FakeNodes(cluster) as nodes, nokv.Client(nodes.url) as db:
        db.get(b"k")
        with db.snapshot() as snapshot:
            until = time.monotonic() + 20
            while not cluster.holds:
                assert time.monotonic() < until
                time.sleep(0.01)
            assert cluster.holds[0].ts == snapshot.ts
    assert cluster.holds[-1].ts == 0


def test_a_given_timestamp_is_held_at_once_after_short_snapshots_have_outlasted_a_hold() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            async with db.snapshot(await db.now()):
                await asyncio.sleep(1)
            at = await db.now()
            for _ in range(9):
                async with db.snapshot():
                    await asyncio.sleep(LIFETIME_S / 8 + 1)
            async with db.snapshot(at):
                await asyncio.sleep(1)
                assert holds_of(sim)[-1].ts == at

    sim.run(scenario())
