"""Values with a TTL and deleted ranges, on virtual time."""

import asyncio
import pickle
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from typing import Any

import pytest

import nokv
from nokv.client.transactions.write import ConditionError, Write
from nokv.proto.errors import NotLeader, ServerIsBusy, WriteConflict
from nokv.proto.frame import Kind, split
from nokv.proto.ids import RegionId, Ts, physical_ms, ts_of
from nokv.proto.kv import (
    WRITE_KINDS,
    Condition,
    DeleteRangeRequest,
    Mutation,
    MutationOp,
    OnePhaseRequest,
    PrewriteRequest,
    Until,
    WithExpiry,
)
from nokv.proto.region import RegionEpoch
from nokv.testing import ManualClock, MemoryClient, MemoryStore
from tests.client.fakes.fake_cluster import FakeCluster, Fault, ReceivedRequest
from tests.client.fakes.simulation import Simulation


def pass_time(cluster: FakeCluster, ms: int) -> None:
    """Advance the oracle's clock."""
    cluster.last_ts = ts_of(physical_ms(Ts(cluster.last_ts)) + ms)


def test_put_until_expires_at_its_time_however_long_the_transaction_takes() -> None:
    clock = ManualClock()
    with MemoryClient(MemoryStore(clock=clock)) as db:
        end_ms = round(clock() * 1000) + 9000
        with db.begin() as tx:
            for key in (b"a", b"replaced"):
                tx.put_until(key, b"1", end_ms)
            tx.put(b"replaced", b"2")
            tx.put_until(b"past", b"3", end_ms - 60_000)
            clock.advance(0.5)
        clock.advance(0.001)
        assert {pair.key: pair.expire_ms for pair in db.scan()} == {b"a": end_ms, b"replaced": 0}


@pytest.mark.parametrize("moment", [None, "5", datetime(2030, 1, 1, tzinfo=UTC)])
def test_put_until_names_the_unit_if_the_time_is_not_a_number(moment: Any) -> None:
    with MemoryClient() as db, db.begin() as tx, pytest.raises(TypeError, match="milliseconds since 1970"):
        tx.put_until(b"k", b"1", moment)


END_MS = 1 << 30


def slow_cluster() -> Simulation:
    """Two regions, in which each write takes 7 ms."""
    cluster = FakeCluster(cuts=(b"h",))

    @cluster.rule
    def delay(received: ReceivedRequest) -> None:
        if received.kind in WRITE_KINDS:
            pass_time(cluster, 7)

    return Simulation(cluster)


async def put_in_two_phases(db: nokv.AsyncClient, expire_ms: int) -> int:
    """Returns the expiry that both values have got."""
    async with db.begin(isolation="serializable") as tx:
        await tx.get_many([b"b", b"y"])
        for key in (b"a", b"z"):
            await tx.put_until(key, b"1", expire_ms)
        await tx.add(b"a")
    (stored_ms,) = {pair.expire_ms async for pair in db.scan()}
    return stored_ms


def test_expiry_times_are_exact_in_a_slow_commit() -> None:
    sim = slow_cluster()

    async def scenario() -> None:
        async with sim.client() as db:
            assert await put_in_two_phases(db, END_MS) == END_MS

    sim.run(scenario())


@pytest.mark.parametrize("key", [b"b", b"z"])
def test_a_blind_write_names_and_checks_an_expiry(key: bytes) -> None:
    sim = slow_cluster()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.commit(Write([Mutation(MutationOp.PUT, b"a", b"1", Until(END_MS))]))
            expire_ms, change = END_MS, [Mutation(MutationOp.PUT, key, b"2")]
            with pytest.raises(ConditionError):
                await db.commit(Write(change, [Condition(b"a", WithExpiry(b"1", expire_ms + 1))]))
            await db.commit(Write(change, [Condition(b"a", WithExpiry(b"1", expire_ms))]))
            assert await db.get(key) == b"2"

    sim.run(scenario())


def test_values_expire_by_the_oracles_clock() -> None:
    """The expiry is exact to the millisecond in all reads, and does not depend on the clock of any process."""
    sim = Simulation(FakeCluster(cuts=(b"h",)))

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"a", b"1", ttl=2.5)
            await db.put_many({b"b": b"2", b"c": b"3"}, ttl=5)
            await db.put(b"d", b"4")
            before = await db.now()
            pass_time(sim.cluster, 2499)
            assert await db.get(b"a") == b"1"
            pass_time(sim.cluster, 1)
            assert await db.get(b"a") is None
            assert not await db.exists(b"a")
            assert await db.get_many([b"a", b"b"]) == {b"b": b"2"}
            assert [pair.key async for pair in db.scan()] == [b"b", b"c", b"d"]
            async with db.snapshot(before) as snapshot:
                assert await snapshot.get(b"a") == b"1"
            pass_time(sim.cluster, 100_000_000)
            assert [pair.key async for pair in db.scan(keys_only=True)] == [b"d"]

    sim.run(scenario())


def test_scans_return_when_values_expire() -> None:
    """A copy of a store needs the expiry."""
    sim = Simulation(FakeCluster(cuts=(b"b", b"d")))

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"a", b"1")
            await db.put(b"b", b"2", ttl=5)
            await db.put(b"c", b"3", ttl=9)
            ends = [pair.expire_ms - physical_ms(Ts(sim.cluster.last_ts)) async for pair in db.scan(page=1)]
            assert ends == [-physical_ms(Ts(sim.cluster.last_ts)), 5000, 9000]
            found = [pair async for pair in db.scan()]
            assert found == [(b"a", b"1"), (b"b", b"2"), (b"c", b"3")]
            assert [pickle.loads(pickle.dumps(pair)).expire_ms for pair in found] == [p.expire_ms for p in found]
            async with db.begin() as tx:
                await tx.put(b"c", b"4")
                assert [pair.expire_ms > 0 async for pair in tx.scan()] == [False, True, False]

    sim.run(scenario())


def test_only_reads_of_expiring_values_need_a_timestamp() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"a", b"1")
            await db.put(b"b", b"2", ttl=5)
            drawn = len(sim.cluster.tso_batches)
            assert await db.get(b"a") == b"1"
            assert len(sim.cluster.tso_batches) == drawn
            assert await db.get(b"b") == b"2"
            assert len(sim.cluster.tso_batches) == drawn + 1

    sim.run(scenario())


def test_a_value_renewed_before_its_expiry_is_found() -> None:
    """The leader returns the old value. It is renewed before the reader learns that it has expired."""
    sim = Simulation()
    cluster = sim.cluster

    def renew(received: ReceivedRequest) -> None:
        if received.kind == Kind.KV_GET and not renewed:
            renewed.append(received)
            sim.loop.call_later(0.0004, later)

    def later() -> None:
        pass_time(cluster, 500)
        cluster.put([(b"k", b"new")])
        pass_time(cluster, 1000)

    renewed: list[Any] = []

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"k", b"old", ttl=1)
            cluster.rule(renew)
            assert await db.get(b"k") == b"new"

    sim.run(scenario())
    assert cluster.count(Kind.KV_GET) == 2


def test_ttl_and_touch_read_and_change_the_expiry() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            assert await db.ttl(b"k") == 0.0
            await db.put(b"k", b"v")
            assert await db.ttl(b"k") is None
            assert await db.touch(b"k", 3)
            assert await db.ttl(b"k") == 3.0
            pass_time(sim.cluster, 1250)
            assert await db.ttl(b"k") == 1.75
            assert await db.touch(b"k", None)
            assert await db.ttl(b"k") is None
            assert await db.touch(b"k", 0.0004)
            assert await db.ttl(b"k") == 0.001
            pass_time(sim.cluster, 1)
            assert await db.ttl(b"k") == 0.0
            assert not await db.touch(b"k", 5)
            assert await db.get(b"k") is None

    sim.run(scenario())


def test_compare_and_set_can_implement_a_lease() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            assert await db.cas(b"leader", None, b"me", ttl=10) == nokv.CasResult(True, b"me")
            pass_time(sim.cluster, 9999)
            assert await db.cas(b"leader", None, b"you", ttl=10) == nokv.CasResult(False, b"me")
            pass_time(sim.cluster, 1)
            assert await db.cas(b"leader", None, b"you", ttl=10) == nokv.CasResult(True, b"you")
            assert await db.ttl(b"leader") == 10.0

    sim.run(scenario())


def test_a_lease_is_renewed_once_if_the_answer_is_lost() -> None:
    """The repeated request finds its own commit, although the value has expired meanwhile."""
    sim = Simulation()
    sim.cluster.fail_next(Kind.KV_ATOMIC, Fault.LOSE_REPLY)

    def expire(received: ReceivedRequest) -> None:
        if received.kind == Kind.KV_ATOMIC:
            pass_time(sim.cluster, 20_000)

    sim.cluster.rule(expire)

    async def scenario() -> None:
        async with sim.client(timeout=20) as db:
            assert await db.cas(b"k", None, b"v", ttl=10) == nokv.CasResult(True, b"v")
            assert await db.get(b"k") is None

    sim.run(scenario())
    received = [request.start_ts for request in sim.cluster.requests(Kind.KV_ATOMIC)]  # type: ignore[attr-defined]
    assert len(received) > 1
    assert len(set(received)) == 1


WRITES_THAT_EXPIRE: dict[str, Callable[[nokv.AsyncClient], Awaitable[object]]] = {
    "put": lambda db: db.put(b"k", b"v", ttl=2),
    "batched puts": lambda db: asyncio.gather(db.put(b"k", b"v", ttl=2), db.put(b"j", b"v", ttl=2)),
    "put_many in two regions": lambda db: db.put_many({b"k": b"v", b"z": b"v"}, ttl=2),
    "cas": lambda db: db.cas(b"k", b"old", b"v", ttl=2),
    "touch": lambda db: db.touch(b"k", 2),
    "transaction": lambda db: db.run(lambda tx: tx.put(b"k", b"v", ttl=2)),
}


@pytest.mark.parametrize("write", WRITES_THAT_EXPIRE.values(), ids=WRITES_THAT_EXPIRE)
@pytest.mark.parametrize("trouble", ["busy", "busy, only store", "locked", "no free slot"])
def test_the_ttl_begins_when_the_write_succeeds(
    write: Callable[[nokv.AsyncClient], Awaitable[object]], trouble: str
) -> None:
    """If the TTL began at a refused attempt or during a wait, a lease could expire before its holder gets it."""
    sim = Simulation(FakeCluster(cuts=(b"m",), store_count=1 if "only" in trouble else 3))
    cluster = sim.cluster
    busy_until = 0.0

    def refuse(received: ReceivedRequest) -> ServerIsBusy | None:
        cluster.last_ts = max(cluster.last_ts, ts_of(int(sim.now() * 1000) + 5_000_000))  # the oracle's clock advances
        writes = received.kind in (Kind.KV_ONE_PHASE, Kind.KV_ATOMIC)
        return ServerIsBusy("x") if writes and sim.now() < busy_until else None

    cluster.rule(refuse)

    async def scenario() -> None:
        nonlocal busy_until
        async with sim.client(timeout=20, max_inflight=1) as db:
            await db.put(b"k", b"old")
            others = []
            if trouble == "locked":  # by a client that has died
                lock = (Mutation(MutationOp.LOCK, b"k"),)
                cluster.apply(PrewriteRequest(RegionEpoch(1, 1), lock, b"k", cluster.next_ts(), 3000))
            elif "busy" in trouble:
                busy_until = sim.now() + 3
            else:  # a request without an answer uses the only slot
                cluster.fail_next(Kind.KV_GET, Fault.LOSE_REQUEST)
                others.append(asyncio.create_task(db.get(b"j")))
                await asyncio.sleep(0.01)
            await write(db)
            assert await db.ttl(b"k") == pytest.approx(2, abs=0.15)
            await asyncio.gather(*others)

    sim.run(scenario())


@pytest.mark.parametrize("ttl", [0, -1, float("nan"), float("-inf")])
def test_invalid_ttls_are_refused(ttl: float) -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            for call in (db.put(b"k", b"v", ttl=ttl), db.touch(b"k", ttl), db.put_many({b"k": b"v"}, ttl=ttl)):
                with pytest.raises(nokv.UsageError, match="above 0"):
                    await call
            with pytest.raises(nokv.UsageError, match="above 0"):
                await db.cas(b"k", None, b"v", ttl=ttl)

    sim.run(scenario())
    assert sim.cluster.received == []


def test_ttls_that_are_too_long_or_not_numbers_are_refused() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            for ttl in (float("inf"), 1e10):
                with pytest.raises(nokv.LimitError, match="value_ttl_ms_max"):
                    await db.put(b"k", b"v", ttl=ttl)
            with pytest.raises(TypeError, match="seconds"):
                await db.put(b"k", b"v", ttl="5")  # type: ignore[arg-type]
            await db.put(b"k", b"v", ttl=1_099_511_627)

    sim.run(scenario())


def test_numbers_are_checked_before_anything_is_sent() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            for wrong in (1 << 63, -(1 << 63) - 1):
                with pytest.raises(nokv.UsageError, match="64 bits"):
                    await db.add(b"n", wrong)
            with pytest.raises(TypeError, match="int"):
                await db.max(b"n", 1.5)  # type: ignore[arg-type]

    sim.run(scenario())
    assert sim.cluster.received == []


# ---- ranges ---------------------------------------------------------------------------------------------------------


def filled(count: int = 2600) -> Simulation:
    """Three regions. Most keys are in the middle one."""
    sim = Simulation(FakeCluster(cuts=(b"h", b"p")))
    sim.cluster.put([(b"a%d" % i, b"v") for i in range(5)])
    sim.cluster.put((b"k%04d" % i, b"v") for i in range(count))
    sim.cluster.put([(b"z%d" % i, b"v") for i in range(5)])
    return sim


def test_delete_range_deletes_in_pages_over_all_regions() -> None:
    sim = filled()

    async def scenario() -> None:
        async with sim.client() as db:
            assert await db.delete_range(b"a3", b"z2") == 2 + 2600 + 2
            left = [pair.key async for pair in db.scan(keys_only=True)]
            assert left == [b"a0", b"a1", b"a2", b"z2", b"z3", b"z4"]
            assert await db.delete_range(prefix=b"z") == 3
            assert await db.delete_range(prefix=b"z") == 0
            assert await db.delete_range(b"") == 3

    sim.run(scenario())
    pages = sim.cluster.requests(Kind.KV_DELETE_RANGE)[:5]
    assert len({page.start_ts for page in pages if isinstance(page, DeleteRangeRequest)}) == 1


@pytest.mark.parametrize(("pages", "outcome"), [(0, "not_applied"), (1, "unknown")])
def test_a_partial_delete_range_has_an_unknown_outcome(pages: int, outcome: str) -> None:
    sim = filled(10)
    sim.cluster.rule(
        lambda received: (
            ServerIsBusy("x") if received.kind == Kind.KV_DELETE_RANGE and received.region_id == pages + 1 else None
        )
    )

    async def scenario() -> None:
        async with sim.client(timeout=1) as db:
            with pytest.raises(nokv.TimeoutError) as caught:
                await db.delete_range(b"")
            assert caught.value.outcome == outcome
            assert len([pair async for pair in db.scan()]) == 20 - 5 * pages

    sim.run(scenario())


def test_delete_range_survives_lost_answers_splits_and_new_leaders() -> None:
    sim = filled(300)
    sim.cluster.fail_next(
        Kind.KV_DELETE_RANGE,
        Fault.LOSE_REPLY,
        NotLeader(RegionId(1)),
        ServerIsBusy("x", 5),
        Fault.LOSE_REQUEST,
    )

    def split(received: ReceivedRequest) -> None:
        if received.kind == Kind.KV_DELETE_RANGE and len(sim.cluster.regions) == 3:
            sim.cluster.split(b"k0100")

    sim.cluster.rule(split)

    async def scenario() -> None:
        async with sim.client(timeout=30) as db:
            assert await db.delete_range(b"a", b"zz") == 310
            assert [pair async for pair in db.scan()] == []

    sim.run(scenario())
    assert len(sim.cluster.regions) == 4


def test_delete_range_keeps_keys_that_are_written_meanwhile() -> None:
    sim = filled(1500)

    def write(received: ReceivedRequest) -> None:
        if received.kind == Kind.KV_DELETE_RANGE and sim.cluster.count(Kind.KV_DELETE_RANGE) == 2:
            sim.cluster.put([(b"k1400", b"new"), (b"k2000", b"new")])

    sim.cluster.rule(write)

    async def scenario() -> None:
        async with sim.client() as db:
            assert await db.delete_range(prefix=b"k") == 1499
            assert [pair.key async for pair in db.scan(prefix=b"k")] == [b"k1400", b"k2000"]

    sim.run(scenario())


def test_delete_range_keeps_later_writes_if_it_has_met_a_locked_key() -> None:
    """A transaction that only locks a key leaves a commit record above all timestamps that the region has seen.

    The deletion has to commit above this record, but must not delete later writes.
    """

    class Store(MemoryStore):
        busy = False

        def receive(self, message: bytes) -> bytes:
            if not self.busy and any(frame.kind == Kind.KV_DELETE_RANGE for frame in split(message)):
                self.busy = True
                write_meanwhile(self)
            return super().receive(message)

    def write_meanwhile(store: MemoryStore) -> None:
        with MemoryClient(store) as other:
            other.put(b"new", b"1")
            with other.begin() as tx:
                assert tx.get(b"k1", for_update=True) == b"1"
                other.get_many([b"a"])  # the transaction commits above this timestamp
                tx.put(b"a", b"2")

    with MemoryClient(Store(splits=[b"k", b"m"])) as db:
        db.put_many({b"a": b"1", b"k1": b"1", b"k2": b"1", b"old": b"1"})
        assert db.delete_range(b"k") == 3
        assert [pair.key for pair in db.scan()] == [b"a", b"new"]


def test_delete_range_fails_if_its_timestamp_was_rolled_back() -> None:
    """With a new timestamp it would also delete later writes."""
    sim = filled(10)
    sim.cluster.fail_next(Kind.KV_DELETE_RANGE, WriteConflict(b"a0", b"", Ts(1), Ts(1), Ts(0)))

    async def scenario() -> None:
        async with sim.client() as db:
            with pytest.raises(nokv.ConflictError):
                await db.delete_range(b"a", b"b")

    sim.run(scenario())
    assert sim.cluster.count(Kind.KV_DELETE_RANGE) == 1


@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"start": b"b", "end": b"b"},
        {"start": b"c", "end": b"b"},
        {"start": b"a", "end": b""},
        {"start": b"c", "prefix": b"b"},
        {"end": b"a", "prefix": b"b"},
    ],
)
def test_invalid_ranges_are_refused(arguments: dict[str, bytes]) -> None:
    sim = filled(10)

    async def scenario() -> None:
        async with sim.client() as db:
            with pytest.raises(nokv.UsageError):
                await db.delete_range(**arguments)

    sim.run(scenario())
    assert sim.cluster.count(Kind.KV_DELETE_RANGE) == 0


def test_writes_carry_the_ttl_in_milliseconds() -> None:
    """The store computes the expiry from the TTL when it commits the write."""
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"k", b"v", ttl=0.5)
            await db.put(b"k", b"v")

    sim.run(scenario())
    mutations = [r.mutations[0] for r in sim.cluster.requests(Kind.KV_ONE_PHASE) if isinstance(r, OnePhaseRequest)]
    assert [(m.op, m.ttl_ms) for m in mutations] == [(MutationOp.PUT, 500), (MutationOp.PUT, 0)]
