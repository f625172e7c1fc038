"""Administrative changes of regions and stores: the outcome that errors report, and the wait for slow changes."""

from collections.abc import Awaitable, Callable

import pytest

import nokv
from nokv.proto.control import RoutesRequest
from nokv.proto.errors import ServerIsBusy
from nokv.proto.frame import Kind
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.placement.moves import MoveWorkerReply
from tests.client.fakes.fake_cluster import FakeCluster, Fault, ReceivedRequest
from tests.client.fakes.simulation import Simulation

Call = Callable[[nokv.AsyncClient], Awaitable[object]]

CHANGES: dict[str, Call] = {
    "decommission": lambda db: db.cluster.decommission(2),
    "move_worker": lambda db: db.cluster.move_worker(1, 1, 0),
    "remove_peer": lambda db: db.cluster.remove_peer(1, 2),
    "split": lambda db: db.cluster.split(b"m"),
    "switch_scheduler": lambda db: db.cluster.switch_scheduler("repair", on=False),
    "transfer_leader": lambda db: db.cluster.transfer_leader(1, 2),
}
QUESTIONS: dict[str, Call] = {
    "operations": lambda db: db.cluster.operations(),
    "stores": lambda db: db.cluster.stores(),
}


def outcome(sim: Simulation, call: Call) -> str:
    """The outcome in the error of a call."""

    async def scenario() -> str:
        async with sim.client() as db:
            await db.connect()
            with pytest.raises(nokv.NokvError) as caught:
                await call(db)
            return caught.value.outcome

    return sim.run(scenario())


@pytest.mark.parametrize("name", [*CHANGES, *QUESTIONS])
def test_only_a_read_without_an_answer_has_certainly_changed_nothing(name: str) -> None:
    sim = Simulation()
    sim.cluster.rule(lambda received: None if received.kind in (Kind.HELLO, Kind.ROUTES) else Fault.LOSE_REQUEST)
    assert outcome(sim, (CHANGES | QUESTIONS)[name]) == ("unknown" if name in CHANGES else "not_applied")


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_that_was_not_sent_is_not_applied(name: str) -> None:
    sim = Simulation()
    sim.net.down.add(StoreId(1))  # the leader
    assert outcome(sim, CHANGES[name]) == "not_applied"


def test_a_leader_transfer_that_has_begun_has_an_unknown_outcome() -> None:
    assert outcome(Simulation(), CHANGES["transfer_leader"]) == "unknown"


def test_a_leader_transfer_ends_although_the_routes_do_not_show_the_new_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = Simulation()
    before = sim.cluster.routes(RoutesRequest(b"", 100))
    monkeypatch.setattr(sim.cluster, "routes", lambda _request: before)
    asked: list[StoreId] = []

    def transfer(received: ReceivedRequest) -> None:
        if received.kind == Kind.TRANSFER_LEADER:
            asked.append(received.store_id)
            sim.cluster.set_leader(1, 2)

    sim.cluster.rule(transfer)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.cluster.transfer_leader(1, 2)

    sim.run(scenario())
    assert asked[-1] == 2


def test_a_partial_split_has_an_unknown_outcome() -> None:
    sim = Simulation(FakeCluster(cuts=(b"m",)))
    second = RegionId(2)
    sim.cluster.rule(lambda received: ServerIsBusy("test") if received.region_id == second else None)
    assert outcome(sim, lambda db: db.cluster.split(b"a", b"z")) == "unknown"


def test_a_worker_move_that_times_out_says_what_it_waited_for() -> None:
    sim = Simulation()
    busy = "waiting: region 1 is being merged into region 2"
    sim.cluster.moves = [MoveWorkerReply(done=False, worker_id=WorkerId(1), state=busy)]

    async def scenario() -> None:
        async with sim.client(timeout=3) as db:
            with pytest.raises(nokv.TimeoutError, match="region 1 is being merged into region 2"):
                await db.cluster.move_worker(1, 1, 0)
            sim.cluster.moves.append(MoveWorkerReply(done=True, worker_id=WorkerId(0)))
            await db.cluster.move_worker(1, 1, 0)

    sim.run(scenario())


def test_the_list_of_regions_shows_a_split_of_this_client_although_the_node_learns_of_it_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sim = Simulation()
    listed_s = sim.now() + 1
    present, before = sim.cluster.routes, sim.cluster.routes(RoutesRequest(b"", 100))
    monkeypatch.setattr(sim.cluster, "routes", lambda request: before if sim.now() < listed_s else present(request))

    async def scenario() -> list[bytes]:
        async with sim.client() as db:
            await db.cluster.split(b"m")
            return [route.region.start for route in await db.cluster.regions()]

    assert sim.run(scenario()) == [b"", b"m"]


def test_a_merge_that_times_out_says_that_it_needs_all_nodes() -> None:
    sim = Simulation(FakeCluster(cuts=(b"m",)))
    sim.cluster.rule(lambda received: Fault.LOSE_REQUEST if received.kind == Kind.MERGE_REGION else None)

    async def scenario() -> None:
        async with sim.client() as db:
            with pytest.raises(nokv.TimeoutError, match="until all nodes with its replicas are up"):
                await db.cluster.merge(2, 1)

    sim.run(scenario())
