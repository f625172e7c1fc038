"""What became of a write whose answer was lost."""

import asyncio
import pickle
from collections.abc import Awaitable, Callable

import pytest

import nokv
from nokv.client.transactions.write import Write
from nokv.proto.frame import Kind
from nokv.proto.kv import COMMIT_KINDS, Condition, Mutation, MutationOp
from nokv.testing import MemoryClient
from tests.client.fakes.fake_cluster import COORDINATING, FakeCluster, Fault
from tests.client.fakes.simulation import Simulation

WRITES: dict[str, Callable[[nokv.AsyncClient], Awaitable[object]]] = {
    "put": lambda db: db.put(b"k", b"v"),
    "long put": lambda db: db.put(b"k", b"v" * 9000),
    "delete": lambda db: db.delete(b"k"),
    "put_many in one region": lambda db: db.put_many({b"k": b"v", b"l": b"v"}),
    "put_many in two regions": lambda db: db.put_many({b"a": b"v", b"k": b"v"}),
    "cas": lambda db: db.cas(b"k", b"5", b"v"),
    "add": lambda db: db.add(b"k"),
    "append": lambda db: db.append(b"k", b"v"),
    "touch": lambda db: db.touch(b"k", 60),
}


@pytest.mark.parametrize("fault", Fault)
@pytest.mark.parametrize("name", WRITES)
def test_the_outcome_of_every_write_can_be_looked_up(name: str, fault: Fault) -> None:
    cluster = FakeCluster(cuts=(b"h",))
    cluster.put([(b"k", b"5")])
    sim = Simulation(cluster)

    async def scenario() -> None:
        async with sim.client(timeout=3) as db:
            before = await db.now()
            rule = cluster.rule(lambda got: fault if got.kind in COMMIT_KINDS else None)
            with pytest.raises(nokv.NokvError) as caught:
                await WRITES[name](db)
            assert caught.value.outcome == "unknown"
            cluster.rules.remove(rule)
            commit_ts = await db.resolve(pickle.loads(pickle.dumps(caught.value)))
            if fault is Fault.LOSE_REPLY:
                assert commit_ts is not None and before < commit_ts <= await db.now()
            else:
                assert commit_ts is None
                assert await db.get(b"k") == b"5"

    sim.run(scenario())


def test_concurrent_writes_in_one_request_each_have_an_outcome() -> None:
    cluster = FakeCluster()
    sim = Simulation(cluster)

    async def scenario() -> None:
        async with sim.client(timeout=3) as db:
            await db.get(b"k")
            rule = cluster.rule(lambda got: Fault.LOSE_REPLY if got.kind == Kind.KV_ONE_PHASE else None)
            errors = await asyncio.gather(*(db.put(b"%d" % at, b"v") for at in range(5)), return_exceptions=True)
            cluster.rules.remove(rule)
            assert cluster.count(Kind.KV_ONE_PHASE) < 5 * 2
            for error in errors:
                assert isinstance(error, nokv.TimeoutError)
                assert await db.resolve(error) is not None

    sim.run(scenario())


def test_errors_without_an_unknown_write_need_no_request() -> None:
    with MemoryClient() as db:
        assert db.resolve(nokv.BusyError("busy")) is None
        with pytest.raises(nokv.UsageError, match="single"):
            db.resolve(nokv.NokvError("a part of a range is deleted", outcome="unknown"))


@pytest.mark.parametrize("fault", Fault)
def test_combined_puts_of_one_key_all_have_an_outcome(fault: Fault) -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client(timeout=3) as db:
            await db.connect()
            rule = sim.cluster.rule(lambda got: fault if got.kind == Kind.KV_ONE_PHASE else None)
            errors = await asyncio.gather(db.put(b"k", b"1"), db.put(b"k", b"2"), return_exceptions=True)
            sim.cluster.rules.remove(rule)

            first, second = [await db.resolve(error) for error in errors]

            assert first == second
            assert (first is not None) == (fault is Fault.LOSE_REPLY)

    sim.run(scenario())


def test_an_unreadable_reply_leaves_the_outcome_of_a_range_delete_unknown() -> None:
    cluster = FakeCluster()
    cluster.put([(b"k", b"5")])
    cluster.rule(lambda got: repr(cluster.serve(got)) if got.kind == Kind.KV_DELETE_RANGE else None)
    sim = Simulation(cluster)

    async def scenario() -> None:
        async with sim.client() as db:
            with pytest.raises(nokv.ProtocolError) as caught:
                await db.delete_range(prefix=b"k")
            assert (caught.value.outcome, await db.get(b"k")) == ("unknown", None)

    sim.run(scenario())


def test_an_insert_that_times_out_before_the_first_request_of_its_batch_may_still_be_applied() -> None:
    cluster = FakeCluster(cuts=(b"h",), limits=COORDINATING)
    sim = Simulation(cluster)

    def insert(*keys: bytes) -> Write:
        return Write([Mutation(MutationOp.PUT, key, b"v") for key in keys], [Condition(key) for key in keys])

    async def scenario() -> None:
        async with sim.client(timeout=20) as db:
            await db.get(b"z")
            db._sender.cache.forget(db._sender.cache.lookup(b"z"))
            until = sim.now() + 4
            cluster.rule(lambda got: Fault.LOSE_REQUEST if got.kind == Kind.ROUTES and sim.now() < until else None)

            hasty = db.commit(insert(b"a1", b"z1"), timeout=3)
            error, _ = await asyncio.gather(hasty, db.commit(insert(b"a2", b"z2")), return_exceptions=True)

            assert await db.get(b"a1") == b"v"
            assert error.outcome == "unknown"
            assert await db.resolve(error)

    sim.run(scenario())
