"""A single write is one message with a start timestamp from a block, and continues as a plain write if it has to."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import nokv
from nokv.client.batching.write_ids import AGE_S_MAX, BLOCK_SIZE
from nokv.client.routing.silent_oracle import SILENT_ORACLE_S
from nokv.proto.errors import ErrorDetail, ServerIsBusy, SnapshotTooOld
from nokv.proto.fixed_texts import ORACLE_IS_SILENT, OVERTAKEN
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts
from nokv.proto.kv import UNISSUED_START_TS
from nokv.testing import ManualClock, MemoryClient
from tests.client.fakes.fake_cluster import FakeCluster, Fault, ReceivedRequest
from tests.client.fakes.simulation import Simulation

WRITES: dict[str, Callable[[nokv.AsyncClient], Awaitable[object]]] = {
    "put": lambda db: db.put(b"k", b"v", ttl=60),
    "delete": lambda db: db.delete(b"k"),
    "put_many": lambda db: db.put_many({b"k": b"v", b"l": b"v"}),
    "cas": lambda db: db.cas(b"k", None, b"v"),
    "add": lambda db: db.add(b"k"),
    "concurrent puts": lambda db: asyncio.gather(db.put(b"k", b"v"), db.put(b"l", b"v")),
}
SILENT = ServerIsBusy(ORACLE_IS_SILENT)
TOO_OLD = SnapshotTooOld(Ts(1), Ts(2))

Scenario = Callable[[nokv.AsyncClient], Awaitable[None]]


def run_with_block(sim: Simulation, scenario: Scenario) -> None:
    """Run a scenario with a client that has a block. The cluster records only the requests of the scenario."""

    async def whole() -> None:
        async with sim.client(timeout=3) as db:
            await db.get(b"first")
            await db.put(b"first", b"v")
            sim.cluster.received.clear()
            await scenario(db)

    sim.run(whole())


def sent(sim: Simulation) -> list[str]:
    names = {Kind.TSO: "timestamp", Kind.KV_GET: "get", Kind.KV_ONE_PHASE: "plain", Kind.KV_ATOMIC: "plain"}
    return ["stamped" if got.stamped else names[got.kind] for got in sim.cluster.received if got.kind in names]


def start_timestamps(sim: Simulation) -> list[int]:
    requests: list[Any] = sim.cluster.requests(Kind.KV_ATOMIC)
    return [request.start_ts for request in requests]


@pytest.fixture
def sim() -> Simulation:
    return Simulation(FakeCluster(store_count=1))


@pytest.mark.parametrize("name", WRITES)
def test_a_write_in_one_region_is_one_message(sim: Simulation, name: str) -> None:
    async def scenario(db: nokv.AsyncClient) -> None:
        await WRITES[name](db)

    run_with_block(sim, scenario)
    assert sent(sim) == ["stamped"]


def test_the_write_after_the_end_of_a_block_fetches_the_next_one(sim: Simulation) -> None:
    async def scenario(db: nokv.AsyncClient) -> None:
        for total in range(1, BLOCK_SIZE + 3):
            assert await db.add(b"k") == total

    run_with_block(sim, scenario)
    assert sent(sim) == ["stamped"] * BLOCK_SIZE + ["timestamp", "plain", "stamped"]


@pytest.mark.parametrize(("lifetime_ms", "idle_s"), [(600_000, AGE_S_MAX), (1000, 0.1)])
def test_an_old_block_is_not_used(lifetime_ms: int, idle_s: float) -> None:
    sim = Simulation(FakeCluster(store_count=1, limits={"gc_lifetime_ms": lifetime_ms}))

    async def scenario(db: nokv.AsyncClient) -> None:
        await asyncio.sleep(idle_s)
        await db.add(b"k")

    run_with_block(sim, scenario)
    assert sent(sim) == ["timestamp", "plain"]


def test_a_block_is_not_used_after_a_new_connection(sim: Simulation) -> None:
    async def scenario(db: nokv.AsyncClient) -> None:
        sim.net.crash(1)
        sim.net.revive(1)
        await db.get(b"k")
        sim.cluster.received.clear()
        await db.add(b"k")

    run_with_block(sim, scenario)
    assert sent(sim) == ["timestamp", "plain"]


@pytest.mark.parametrize("refusal", [SILENT, TOO_OLD, UNISSUED_START_TS])
def test_a_refused_write_continues_with_a_new_timestamp(sim: Simulation, refusal: ErrorDetail) -> None:
    async def scenario(db: nokv.AsyncClient) -> None:
        sim.cluster.fail_next(Kind.KV_ATOMIC, refusal)
        assert await db.add(b"k") == 1
        assert await db.add(b"k") == 2

    run_with_block(sim, scenario)
    assert sent(sim) == ["stamped", "timestamp", "plain", "timestamp", "plain"]
    assert len(set(start_timestamps(sim))) == 3


def test_an_overtaken_write_continues_as_a_plain_write_without_a_pause(sim: Simulation) -> None:
    async def scenario(db: nokv.AsyncClient) -> None:
        sim.cluster.fail_next(Kind.KV_ATOMIC, ServerIsBusy(OVERTAKEN))
        assert await db.add(b"k") == 1
        assert await db.add(b"k") == 2

    run_with_block(sim, scenario)
    assert sent(sim) == ["stamped", "timestamp", "plain", "stamped"]


def test_a_leader_without_timestamps_is_asked_again_only_after_a_pause(sim: Simulation) -> None:
    async def scenario(db: nokv.AsyncClient) -> None:
        sim.cluster.fail_next(Kind.KV_ATOMIC, SILENT)
        for pause_s in (0, 0, SILENT_ORACLE_S, 0, 0):
            await db.add(b"k")
            await asyncio.sleep(pause_s)

    run_with_block(sim, scenario)
    assert sent(sim) == ["stamped", *["timestamp", "plain"] * 3, "stamped", "stamped"]


@pytest.mark.parametrize("refusal", [SILENT])
@pytest.mark.parametrize("fault", Fault)
def test_a_write_without_an_answer_keeps_its_identity_and_commits_above_a_new_timestamp(
    sim: Simulation, fault: Fault, refusal: ErrorDetail
) -> None:
    async def scenario(db: nokv.AsyncClient) -> None:
        before = sim.cluster.next_ts()
        sim.cluster.fail_next(Kind.KV_ATOMIC, fault, refusal)
        assert await db.add(b"k") == 1
        assert sent(sim) == ["stamped", "stamped", "timestamp", "get", "plain"]
        async with db.snapshot(before) as snapshot:
            assert await snapshot.get(b"k") is None

    run_with_block(sim, scenario)
    assert len(set(start_timestamps(sim))) == 1


def test_a_write_without_an_answer_is_not_repeated_below_the_safe_point(sim: Simulation) -> None:
    async def scenario(db: nokv.AsyncClient) -> None:
        sim.cluster.fail_next(Kind.KV_ATOMIC, Fault.LOSE_REPLY, TOO_OLD)
        with pytest.raises(nokv.SnapshotTooOldError) as caught:
            await db.add(b"k")
        assert caught.value.outcome == "unknown"
        assert await db.get(b"k") == b"1"

    run_with_block(sim, scenario)


@pytest.mark.parametrize(("faults", "outcome"), [((), "not_applied"), ((Fault.LOSE_REPLY,), "unknown")])
@pytest.mark.parametrize("name", ["put", "concurrent puts"])
def test_the_outcome_is_told_truthfully_while_the_oracle_is_down(
    sim: Simulation, name: str, faults: tuple[Fault, ...], outcome: str
) -> None:
    def no_oracle(got: ReceivedRequest) -> Fault | None:
        return Fault.LOSE_REQUEST if got.kind == Kind.TSO else None

    async def scenario(db: nokv.AsyncClient) -> None:
        sim.cluster.fail_next(Kind.KV_ONE_PHASE, *faults, SILENT)
        sim.cluster.rule(no_oracle)
        with pytest.raises(nokv.UnreachableError) as caught:
            await WRITES[name](db)
        assert caught.value.outcome == outcome
        sim.cluster.rules.clear()
        if faults:
            assert await db.resolve(caught.value) is not None

    run_with_block(sim, scenario)
    assert "plain" not in sent(sim)


def test_the_ttl_begins_at_the_write_and_not_at_the_block() -> None:
    clock = ManualClock()
    with MemoryClient(clock=clock) as db:
        for _ in range(2):
            db.put(b"first", b"v")
        clock.advance(3600)

        db.put(b"k", b"v", ttl=10)

        clock.advance(9)
        assert db.get(b"k") == b"v"
