"""Commits with new kinds of requests in a cluster that was upgraded, completely or in part."""

from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace

import nokv
from nokv.proto.control import StatusReply
from nokv.proto.errors import FormatTooLow, ServerIsBusy, UnknownKind
from nokv.proto.formats import NEWEST_FORMAT, NodeFormats
from nokv.proto.frame import Kind
from nokv.proto.ids import StoreId
from nokv.proto.kv import FORMAT_OF
from nokv.testing import MemoryClient
from tests.client.fakes.fake_cluster import FakeCluster, Fault, ReceivedRequest
from tests.client.fakes.simulation import Simulation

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


def refuse_new_kinds(sim: Simulation, control: FormatTooLow) -> None:
    sim.cluster.rule(lambda received: FormatTooLow(2) if received.kind in FORMAT_OF else None)
    sim.cluster.rule(lambda received: control if received.kind == Kind.RAISE_FORMAT else None)


@transactions
def test_a_commit_sends_no_additional_request_if_the_cluster_has_the_format(transaction: Transaction) -> None:
    sim = cluster()
    assert commit(sim, transaction)[0] is None
    assert sim.cluster.count(Kind.RAISE_FORMAT) == 0


@transactions
def test_the_first_commit_waits_until_the_format_is_raised(transaction: Transaction) -> None:
    sim = cluster()
    for kind in FORMAT_OF:
        sim.cluster.fail_next(kind, FormatTooLow(2), FormatTooLow(2))
    sim.cluster.fail_next(Kind.RAISE_FORMAT, ServerIsBusy("raising"), ServerIsBusy("raising"))
    error, data = commit(sim, transaction)
    assert (error, data[b"a"]) == (None, b"1")


@transactions
def test_a_commit_fails_at_once_and_names_the_nodes_that_prevent_the_format(transaction: Transaction) -> None:
    sim = cluster()
    refuse_new_kinds(sim, FormatTooLow(2, (StoreId(1), StoreId(2)), (StoreId(3),)))
    error, data = commit(sim, transaction)
    assert isinstance(error, nokv.UpgradeRequiredError)
    assert (error.outcome, error.retryable, error.outdated, error.silent) == ("not_applied", False, (1, 2), (3,))
    assert all(words in str(error) for words in ("all nodes must be upgraded", "stores 1, 2", "store 3"))
    assert data == {}
    assert sim.cluster.count(Kind.RAISE_FORMAT) == 1


@transactions
def test_older_nodes_are_named_although_they_do_not_know_the_requests(transaction: Transaction) -> None:
    sim = cluster()
    sim.cluster.fail_next(Kind.STATUS, ServerIsBusy("starting"))

    @sim.cluster.rule
    def older_nodes(received: ReceivedRequest) -> object:
        if received.kind == Kind.STATUS and received.store_id != 2:
            return StatusReply(replace(sim.cluster.status(received.store_id), formats=NodeFormats()))
        return UnknownKind(received.kind) if received.kind in {*FORMAT_OF, Kind.RAISE_FORMAT} else None

    error, data = commit(sim, transaction)
    assert isinstance(error, nokv.UpgradeRequiredError)
    assert (error.outcome, error.outdated, data) == ("not_applied", (1, 3), {})


@pytest.mark.parametrize("refusal", [FormatTooLow(2, holding=(StoreId(2),)), FormatTooLow(2, outdated=(StoreId(2),))])
def test_the_error_of_a_held_format_names_the_setting_and_the_command(refusal: FormatTooLow) -> None:
    """The second refusal is that of a leader of version 0.3."""
    sim = cluster()
    refuse_new_kinds(sim, refusal)
    holds = StatusReply(replace(sim.cluster.status(2), formats=NodeFormats(withheld=3)))
    sim.cluster.rule(lambda received: holds if received.kind == Kind.STATUS else None)
    error, data = commit(sim, with_updates)
    assert isinstance(error, nokv.UpgradeRequiredError)
    assert (error.outcome, error.outdated, error.holding, data) == ("not_applied", (), (2,), {})
    assert "node.hold_data_format of store 2" in str(error) and "nokv-node ctl data-format --raise" in str(error)


def test_the_outcome_is_known_although_an_earlier_attempt_got_no_answer() -> None:
    sim = cluster()
    sim.cluster.fail_next(Kind.KV_EXTENDED_ONE_PHASE, Fault.LOSE_REQUEST)
    refuse_new_kinds(sim, FormatTooLow(2, (StoreId(1),)))
    error, data = commit(sim, in_one_region)
    assert isinstance(error, nokv.UpgradeRequiredError)
    assert (error.outcome, data) == ("not_applied", {})


def test_a_store_in_memory_has_the_newest_format() -> None:
    with MemoryClient() as db:
        assert db.cluster.raise_data_format() == db.cluster.status().nodes[0].status.formats.cluster == NEWEST_FORMAT
