"""Commits wait while a node has a data format that is too low, and errors name what prevents a raise."""

from collections.abc import Awaitable, Callable

import pytest

import nokv
from nokv.proto.errors import FormatTooLow, ServerIsBusy
from nokv.proto.formats import NEWEST_FORMAT
from nokv.proto.frame import Kind
from nokv.proto.ids import StoreId
from nokv.testing import MemoryClient
from tests.client.fakes.fake_cluster import FakeCluster
from tests.client.fakes.simulation import Simulation

NEWER_KINDS = (Kind.KV_CONDITIONAL_WRITE, Kind.KV_EXTENDED_ONE_PHASE, Kind.KV_PREWRITE_UPDATES, Kind.KV_REFRESH)

Transaction = Callable[[nokv.AsyncTxn], Awaitable[None]]


async def in_one_region(tx: nokv.AsyncTxn) -> None:
    await tx.add(b"a")


async def with_updates(tx: nokv.AsyncTxn) -> None:
    await tx.put(b"k", b"1")
    await tx.add(b"a")
    await tx.add(b"z")


async def with_reads(tx: nokv.AsyncTxn) -> None:
    await tx.get_many([b"k", b"z"])
    await tx.put(b"a", b"1")


transactions = pytest.mark.parametrize("transaction", [in_one_region, with_updates, with_reads])


def cluster() -> Simulation:
    return Simulation(FakeCluster(cuts=(b"h", b"p")))


def commit(sim: Simulation, transaction: Transaction) -> tuple[nokv.NokvError | None, dict[bytes, bytes]]:
    """Run a serializable transaction, which must end at once and leave no lock. Returns its error and all data."""

    async def scenario() -> tuple[nokv.NokvError | None, dict[bytes, bytes]]:
        async with sim.client(isolation="serializable") as db:
            error = None
            try:
                await db.run(transaction)
            except nokv.NokvError as failure:
                error = failure
            return error, await db.get_many([b"a", b"k", b"z"])

    began_s = sim.now()
    outcome = sim.run(scenario())
    assert sim.now() - began_s < 3
    assert sim.cluster.locks() == 0
    return outcome


@transactions
def test_a_commit_waits_until_the_leader_has_learned_the_format(transaction: Transaction) -> None:
    sim = cluster()
    for kind in NEWER_KINDS:
        sim.cluster.fail_next(kind, FormatTooLow(4), ServerIsBusy("the region's leader waits for data format 7"))
    error, data = commit(sim, transaction)
    assert (error, data[b"a"]) == (None, b"1")
    assert sim.cluster.count(Kind.RAISE_FORMAT) == 0


def test_a_commit_in_a_cluster_that_keeps_a_low_format_names_the_command() -> None:
    sim = Simulation(FakeCluster())
    sim.cluster.rule(lambda received: FormatTooLow(4) if received.kind in NEWER_KINDS else None)

    async def scenario() -> None:
        async with sim.client() as db:
            with pytest.raises(nokv.TimeoutError, match="nokv-node ctl data-format --raise") as caught:
                await db.run(in_one_region)
            assert caught.value.outcome == "not_applied"

    sim.run(scenario())


def test_a_refused_raise_names_the_nodes_that_prevent_it_at_once() -> None:
    sim = cluster()
    sim.cluster.fail_next(Kind.RAISE_FORMAT, FormatTooLow(7, (StoreId(1), StoreId(2)), (StoreId(3),)))

    async def scenario() -> nokv.UpgradeRequiredError:
        async with sim.client() as db:
            with pytest.raises(nokv.UpgradeRequiredError) as caught:
                await db.cluster.raise_data_format()
            return caught.value

    error = sim.run(scenario())
    assert (error.outcome, error.retryable, error.outdated, error.silent) == ("not_applied", False, (1, 2), (3,))
    assert all(words in str(error) for words in ("all nodes must be upgraded", "stores 1, 2", "store 3"))


def test_a_store_in_memory_has_the_newest_format() -> None:
    with MemoryClient() as db:
        assert db.cluster.raise_data_format() == db.cluster.status().nodes[0].status.formats.cluster == NEWEST_FORMAT
