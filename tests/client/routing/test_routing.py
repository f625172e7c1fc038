"""Retries: which store is asked after a redirect, a refusal or a timeout, and when a call gives up.

The tests run the real client with a fake cluster on virtual time.
"""

import asyncio
import contextlib

import msgspec
import pytest

import nokv
from nokv.client.connections.connection import Endpoint
from nokv.client.routing.region_cache import RegionCache
from nokv.proto.control import RegionRoute, RoutesReply, RoutesRequest, StoreInfo
from nokv.proto.errors import (
    DiskFull,
    EpochNotMatch,
    NotLeader,
    OutcomeUnknown,
    ServerFault,
    ServerIsBusy,
    ShuttingDown,
    StaleCommand,
    WriteConflict,
)
from nokv.proto.frame import Kind
from nokv.proto.ids import PeerId, RegionId, StoreId, Ts
from nokv.proto.kv import OnePhaseRequest
from nokv.proto.region import Peer, Region, RegionEpoch
from nokv.region.route_table import tiling_fault
from tests.client.fakes.fake_cluster import FakeCluster, Fault, ReceivedRequest
from tests.client.fakes.simulation import Simulation


def start_timestamps(cluster: FakeCluster) -> list[int]:
    """The start timestamps of all one-phase writes, in the order of their arrival."""
    return [request.start_ts for request in cluster.requests(Kind.KV_ONE_PHASE) if isinstance(request, OnePhaseRequest)]


def test_the_client_follows_leaders_that_move_often() -> None:
    sim = Simulation(FakeCluster(cuts=(b"m",)))

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            for leader in (2, 3, 1, 3):
                sim.cluster.set_leader(1, leader)
                sim.cluster.set_leader(2, leader)
                await db.put(b"alfa", b"%d" % leader)
                await db.put(b"zoo", b"%d" % leader)
                assert await db.get(b"alfa") == b"%d" % leader
                assert await db.get(b"zoo") == b"%d" % leader

    sim.run(scenario())


def test_redirects_that_name_the_leader_are_followed_without_a_pause() -> None:
    sim = Simulation()
    sim.cluster.fail_next(
        Kind.KV_GET,
        NotLeader(RegionId(1), StoreId(2)),
        NotLeader(RegionId(1), StoreId(3)),
        NotLeader(RegionId(1), StoreId(1)),
    )

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            began = sim.now()
            assert await db.get(b"k") is None
            assert sim.now() - began < 0.01, "redirects that name a leader cause no delay"

    sim.run(scenario())
    assert sim.cluster.count(Kind.KV_GET) == 4


def test_a_redirect_is_followed_at_once_after_a_long_wait() -> None:
    sim = Simulation()
    sim.cluster.set_leader(1, 0)
    named_at: list[float] = []
    served_at: list[float] = []

    def note(received: ReceivedRequest) -> None:
        if received.kind == Kind.KV_GET and sim.cluster.leaders[RegionId(1)]:
            (served_at if received.store_id == 3 else named_at).append(sim.now())

    sim.cluster.rule(note)

    async def scenario() -> None:
        async with sim.client(timeout=30) as db:
            await db.connect()
            call = asyncio.ensure_future(db.get(b"k"))
            await asyncio.sleep(4.0)
            sim.cluster.set_leader(1, 3)
            await call

    sim.run(scenario())
    assert len(served_at) == 1
    assert all(served_at[0] - at < 0.01 for at in named_at), "one round trip"


def test_a_call_that_waits_for_an_election_retries_four_times_a_second() -> None:
    sim = Simulation()
    sim.cluster.set_leader(1, 0)

    async def scenario() -> None:
        async with sim.client(timeout=30) as db:
            await db.connect()
            for _ in range(8):
                sim.cluster.set_leader(1, 0)
                call = asyncio.ensure_future(db.get(b"k"))
                await asyncio.sleep(4.0)
                sim.cluster.set_leader(1, 2)
                began = sim.now()
                await call
                assert sim.now() - began < 0.3

    sim.run(scenario())


def test_repeated_splits_of_a_region_cause_no_pause() -> None:
    sim = Simulation()

    def cut(received: ReceivedRequest) -> None:
        if received.kind == Kind.KV_GET and len(sim.cluster.regions) < 8:
            sim.cluster.split(b"%d" % (9 - len(sim.cluster.regions)))

    sim.cluster.rule(cut)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            began = sim.now()
            assert await db.get(b"0") is None
            assert sim.now() - began < 0.02

    sim.run(scenario())
    assert len(sim.cluster.regions) == 8


def test_the_leader_of_a_split_region_is_asked_first_for_the_new_one() -> None:
    sim = Simulation()
    sim.cluster.set_leader(1, 3)

    async def scenario() -> None:
        async with sim.client() as db:
            assert await db.get(b"z") is None
            sim.cluster.set_leader(sim.cluster.split(b"m").id, 3)
            assert await db.get(b"z") is None

    sim.run(scenario())
    assert [received.store_id for received in sim.cluster.received if received.kind == Kind.KV_GET][-2:] == [3, 3]


def test_a_new_region_is_found_before_the_directory_lists_it() -> None:
    """The leader of the old region lists the new one, so a call need not wait for the directory."""
    sim = Simulation()
    before = sim.cluster.routes(RoutesRequest())
    sim.cluster.rule(lambda received: before if received.kind == Kind.ROUTES else None)
    ready_at = 0.0

    def not_yet(received: ReceivedRequest) -> EpochNotMatch | None:
        early = received.kind == Kind.KV_GET and received.region_id != 1 and sim.now() < ready_at
        return EpochNotMatch(received.region_id) if early else None

    sim.cluster.rule(not_yet)

    async def scenario() -> None:
        nonlocal ready_at
        async with sim.client() as db:
            assert await db.get(b"z") is None
            sim.cluster.split(b"m")
            ready_at = sim.now() + 0.05
            assert await db.get(b"z") is None
            assert sim.now() - ready_at < 0.2

    sim.run(scenario())


def test_a_merge_between_two_pages_of_the_directory_causes_no_overlap() -> None:
    sim = Simulation(FakeCluster(cuts=(b"d", b"h", b"p")))
    merges: list[bytes] = []

    def pages_of_two(received: ReceivedRequest) -> object:
        if received.kind != Kind.ROUTES:
            return None
        page = sim.cluster.routes(RoutesRequest(msgspec.msgpack.decode(received.body, type=RoutesRequest).start, 2))
        if merges:
            sim.cluster.merge(merges.pop())
        return page

    sim.cluster.rule(pages_of_two)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            merges.append(b"h")
            regions = [route.region for route in await db.cluster.regions()]
            assert tiling_fault(regions) is None
            assert len(regions) == 3

    sim.run(scenario())


def test_nodes_that_name_each_other_do_not_cause_a_busy_loop() -> None:
    sim = Simulation()

    def blame(received: ReceivedRequest) -> NotLeader | None:
        if received.kind != Kind.KV_GET:
            return None
        return NotLeader(RegionId(1), StoreId(received.store_id % 3 + 1))

    sim.cluster.rule(blame)

    async def scenario() -> None:
        async with sim.client(timeout=5.0) as db:
            await db.connect()
            with pytest.raises(nokv.UnavailableError) as caught:
                await db.get(b"k")
            assert caught.value.outcome == "not_applied"
            assert caught.value.retryable
            assert set(caught.value.nodes_seen) == {1, 2, 3}
            assert caught.value.region == 1
            assert isinstance(caught.value.__cause__, nokv.TransientError)
            assert 4.9 < caught.value.elapsed < 5.2

    sim.run(scenario())
    assert 5 < sim.cluster.count(Kind.KV_GET) < 60


def test_without_a_known_leader_every_replica_is_asked_in_turn() -> None:
    """The refusals name no leader."""
    sim = Simulation()
    sim.cluster.leaders[RegionId(1)] = StoreId(3)
    sim.cluster.rule(
        lambda received: NotLeader(RegionId(1)) if received.kind == Kind.KV_GET and received.store_id != 3 else None
    )

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            route = db._sender.cache.routes()[0]
            db._sender.cache.leader_unreachable(route, route.leader_store)
            assert await db.get(b"k") is None

    sim.run(scenario())
    assert [received.store_id for received in sim.cluster.received if received.kind == Kind.KV_GET] == [1, 2, 3]


def test_a_refusal_updates_the_routes_after_a_split() -> None:
    sim = Simulation()
    sim.cluster.put([(b"a", b"1"), (b"z", b"2")])

    async def scenario() -> None:
        async with sim.client() as db:
            assert await db.get(b"z") == b"2"
            routes = sim.cluster.count(Kind.ROUTES)
            sim.cluster.split(b"m")
            assert await db.get(b"z") == b"2"
            assert await db.get(b"a") == b"1"
            assert sim.cluster.count(Kind.ROUTES) == routes, "the refusal contains the routes"

    sim.run(scenario())


def test_a_refusal_without_regions_loads_the_routes() -> None:
    sim = Simulation()
    sim.cluster.put([(b"z", b"2")])

    async def scenario() -> None:
        async with sim.client() as db:
            assert await db.get(b"z") == b"2"
            sim.cluster.split(b"m")
            sim.cluster.rule(
                lambda received: (
                    EpochNotMatch(received.region_id)
                    if received.kind == Kind.KV_GET and received.region_id == 1
                    else None
                )
            )
            assert await db.get(b"z") == b"2"

    sim.run(scenario())


def test_a_region_that_no_store_has_is_removed_from_the_cache() -> None:
    """After a rebuild, the directory has another region with a lower version. It replaces the cached one."""
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            (region_id,) = sim.cluster.regions
            del sim.cluster.regions[region_id]
            rebuilt = sim.cluster.add_region(b"", b"", RegionEpoch(1, 1), StoreId(2))
            assert await db.get(b"z") is None
            assert sim.cluster.received[-1].region_id == rebuilt.id

    sim.run(scenario())


def test_an_outdated_refusal_does_not_replace_newer_routes() -> None:
    """A deposed leader returns older routes. The client asks another store instead."""
    sim = Simulation()
    old = sim.cluster.regions[RegionId(1)]

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            sim.cluster.split(b"m")
            sim.cluster.set_leader(1, 2)
            assert await db.get(b"a") is None
            sim.cluster.fail_next(Kind.KV_GET, EpochNotMatch(RegionId(1), (old,)))
            assert await db.get(b"a") is None
            assert len(db._sender.cache.routes()) == 2

    sim.run(scenario())


@pytest.mark.parametrize(
    "detail",
    [ServerIsBusy("queue", 20), StaleCommand(RegionId(1)), OutcomeUnknown(RegionId(1)), ShuttingDown(StoreId(1))],
)
def test_temporary_refusals_are_retried_with_the_same_timestamp(detail: ServerIsBusy) -> None:
    sim = Simulation()
    sim.cluster.fail_next(Kind.KV_ONE_PHASE, detail, detail, detail)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"k", b"v")
            assert await db.get(b"k") == b"v"

    sim.run(scenario())
    assert len(set(start_timestamps(sim.cluster))) == 1, "every attempt has the same timestamp"


def test_a_node_that_stays_busy_is_left_for_the_new_leader() -> None:
    """A node answers "busy" while a worker is down. The region has another leader long before the worker is back."""
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"k", b"v")
            gone = sim.cluster.leaders[RegionId(1)]
            sim.cluster.set_leader(1, gone % 3 + 1)
            sim.cluster.rule(
                lambda received: (
                    ServerIsBusy("worker 0 is down", 20)
                    if received.store_id == gone and received.region_id == 1
                    else None
                )
            )
            began = sim.now()
            await db.put(b"k", b"w")
            assert await db.get(b"k") == b"w"
            assert sim.now() - began < 0.5

    sim.run(scenario())


def test_a_busy_leader_without_a_successor_is_asked_again() -> None:
    sim = Simulation()
    sim.cluster.fail_next(Kind.KV_GET, *[ServerIsBusy("proposals_max", 20)] * 7)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"k", b"v")
            began = sim.now()
            assert await db.get(b"k") == b"v"
            assert sim.now() - began < 2.0

    sim.run(scenario())


def test_the_delay_respects_the_servers_retry_after() -> None:
    sim = Simulation()
    sim.cluster.fail_next(Kind.KV_GET, ServerIsBusy("queue", 700))

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            began = sim.now()
            await db.get(b"k")
            assert 0.7 <= sim.now() - began < 0.75

    sim.run(scenario())


def test_a_full_disk_is_the_cause_of_a_timeout() -> None:
    sim = Simulation()
    sim.cluster.rule(lambda received: DiskFull(StoreId(1), 10, 100) if received.kind == Kind.KV_ONE_PHASE else None)

    async def scenario() -> None:
        async with sim.client(timeout=3) as db:
            with pytest.raises(nokv.TimeoutError) as caught:
                await db.put(b"k", b"v")
            assert caught.value.outcome == "not_applied"
            cause = caught.value.__cause__
            assert isinstance(cause, nokv.BusyError)
            assert cause.code == "disk_full"

    sim.run(scenario())


def test_a_full_store_that_transfers_its_leadership_causes_no_pause() -> None:
    sim = Simulation()

    def full(received: ReceivedRequest) -> DiskFull | None:
        if received.kind != Kind.KV_ONE_PHASE or received.store_id != 1:
            return None
        sim.cluster.set_leader(1, 2)
        return DiskFull(StoreId(1), 10, 100)

    sim.cluster.rule(full)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            began = sim.now()
            await db.put(b"k", b"v")
            assert sim.now() - began < 0.02

    sim.run(scenario())


@pytest.mark.parametrize(
    ("refusal", "code"), [(DiskFull(StoreId(1), 10, 100), "disk_full"), (ServerIsBusy("no format"), "busy")]
)
def test_the_refusal_of_the_leader_stays_the_cause_after_attempts_at_other_stores(refusal, code) -> None:
    """One other store only redirects the client to the leader, and one is down."""
    sim = Simulation()
    sim.net.down.add(StoreId(3))
    sim.cluster.rule(
        lambda received: refusal if received.kind == Kind.KV_ONE_PHASE and received.store_id == 1 else None
    )

    async def scenario() -> None:
        async with sim.client(timeout=3) as db:
            for _ in range(20):
                with pytest.raises(nokv.TimeoutError) as caught:
                    await db.put(b"k", b"v")
                cause = caught.value.__cause__
                assert isinstance(cause, nokv.BusyError)
                assert cause.code == code

    sim.run(scenario())


def test_a_lost_reply_is_repeated_with_the_same_timestamp() -> None:
    sim = Simulation()
    sim.cluster.fail_next(Kind.KV_ATOMIC, Fault.LOSE_REPLY, Fault.LOSE_REQUEST, Fault.LOSE_REPLY)

    async def scenario() -> None:
        async with sim.client(timeout=20) as db:
            assert await db.add(b"n") == 1
            assert await db.add(b"n") == 2

    sim.run(scenario())
    first = [request.start_ts for request in sim.cluster.requests(Kind.KV_ATOMIC)][:4]  # type: ignore[attr-defined]
    assert len(set(first)) == 1


def test_a_lost_reply_at_the_deadline_is_an_unknown_outcome() -> None:
    sim = Simulation()
    sim.cluster.rule(lambda received: Fault.LOSE_REPLY if received.kind == Kind.KV_ONE_PHASE else None)

    async def scenario() -> None:
        async with sim.client(timeout=2) as db:
            began = sim.now()
            with pytest.raises(nokv.TimeoutError) as caught:
                await db.put(b"k", b"v")
            assert isinstance(caught.value, TimeoutError)
            assert caught.value.outcome == "unknown"
            assert caught.value.attempts > 2
            assert isinstance(caught.value.__cause__, nokv.ConnectError)
            assert 2.0 <= sim.now() - began < 2.1
            assert await db.get(b"k") == b"v"

    sim.run(scenario())
    assert len(set(start_timestamps(sim.cluster))) == 1


def test_a_conflict_takes_a_new_timestamp() -> None:
    sim = Simulation()
    conflict = WriteConflict(b"k", b"k", Ts(1), Ts(2), Ts(3))
    sim.cluster.fail_next(Kind.KV_ONE_PHASE, Fault.LOSE_REQUEST, conflict, conflict)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"k", b"v")
            assert await db.get(b"k") == b"v"

    sim.run(scenario())
    stamps = start_timestamps(sim.cluster)
    assert stamps[0] == stamps[1] < stamps[2] < stamps[3]


def test_conflicts_until_the_deadline_have_the_outcome_not_applied() -> None:
    sim = Simulation()
    sim.cluster.fail_next(Kind.KV_ONE_PHASE, Fault.LOSE_REQUEST)
    sim.cluster.rule(
        lambda received: WriteConflict(b"k", b"k", Ts(1), Ts(2), Ts(3)) if received.kind == Kind.KV_ONE_PHASE else None
    )

    async def scenario() -> None:
        async with sim.client(timeout=3) as db:
            with pytest.raises(nokv.TimeoutError) as caught:
                await db.put(b"k", b"v")
            assert caught.value.outcome == "not_applied", "the store has excluded it"
            assert isinstance(caught.value.__cause__, nokv.ConflictError)

    sim.run(scenario())


def test_an_internal_error_of_a_node_is_raised_at_once() -> None:
    sim = Simulation()
    sim.cluster.fail_next(Kind.KV_GET, ServerFault("bad_checksum", "the value is damaged"))

    async def scenario() -> None:
        async with sim.client() as db:
            with pytest.raises(nokv.ServerError) as caught:
                await db.get(b"k")
            assert (caught.value.code, caught.value.region, caught.value.attempts) == ("bad_checksum", 1, 1)

    sim.run(scenario())


def test_after_a_crash_of_the_leader_the_next_store_is_asked_at_once() -> None:
    """The connection is lost, so the client need not wait for a timeout."""
    sim = Simulation(FakeCluster(cuts=(b"m",)))

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"k", b"v")
            sim.net.crash(1)
            sim.cluster.set_leader(1, 2)
            sim.cluster.set_leader(0, 3)
            began = sim.now()
            assert await db.get(b"k") == b"v"
            await db.put(b"k", b"w")
            assert sim.now() - began < 0.2
            sim.net.revive(1)
            sim.cluster.set_leader(1, 1)
            assert await db.get(b"k") == b"w"

    sim.run(scenario())


def test_requests_in_flight_survive_a_crash() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            writes = [asyncio.ensure_future(db.put(b"%d" % i, b"v")) for i in range(50)]
            await asyncio.sleep(0.0022)  # the writes have arrived, but their answers have not
            sim.net.crash(1)
            sim.cluster.set_leader(1, 2)
            sim.cluster.set_leader(0, 2)
            await asyncio.gather(*writes)
            assert len(await db.get_many(b"%d" % i for i in range(50))) == 50

    sim.run(scenario())


def test_after_one_timeout_of_the_leader_the_next_store_is_asked() -> None:
    """A stopped process does not answer, but its connections stay open."""
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"k", b"v")
            sim.net.stalled.add(StoreId(1))
            sim.cluster.set_leader(1, 2)
            sim.cluster.set_leader(0, 2)
            began = sim.now()
            assert await db.get(b"k") == b"v"
            assert 0.9 < sim.now() - began < 1.3

    sim.run(scenario())


def test_the_client_works_if_one_node_is_down_from_the_start() -> None:
    """New clients need only one live node."""
    sim = Simulation()
    sim.net.down.add(StoreId(1))
    sim.cluster.set_leader(0, 2)
    sim.cluster.set_leader(1, 3)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"k", b"v")
            assert await db.get(b"k") == b"v"
            status = await db.cluster.status()
            assert status.state == "degraded"
            assert [node.error != "" for node in status.nodes] == [True, False, False]

    sim.run(scenario())


def test_a_cluster_without_a_control_leader_is_degraded() -> None:
    """Without timestamps nothing can be written."""
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            assert (await db.cluster.status()).state == "healthy"
            sim.cluster.set_leader(0, 0)
            assert (await db.cluster.status()).state == "degraded"

    sim.run(scenario())


def test_a_seed_that_does_not_answer_leaves_time_for_the_others() -> None:
    sim = Simulation()
    sim.net.gone.add(StoreId(1))
    sim.cluster.set_leader(0, 2)
    sim.cluster.set_leader(1, 3)

    async def scenario() -> None:
        async with sim.client() as db:
            began = sim.now()
            await db.connect()
            assert sim.now() - began < 1.5
            assert await db.get(b"k") is None

    sim.run(scenario())


def test_the_refusal_of_routes_is_shown_as_text() -> None:
    sim = Simulation()
    sim.cluster.rule(lambda received: ServerIsBusy("it is starting") if received.kind == Kind.ROUTES else None)

    async def scenario() -> None:
        async with sim.client() as db:
            with pytest.raises(nokv.ConnectError, match="the node is busy: it is starting"):
                await db.connect()

    sim.run(scenario())


def test_calls_fail_while_all_nodes_are_down_and_succeed_afterwards() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client(timeout=2) as db:
            await db.put(b"k", b"v")
            for store in (1, 2, 3):
                sim.net.crash(store)
            began = sim.now()
            with pytest.raises(nokv.UnavailableError) as caught:
                await db.put(b"k", b"w")
            assert caught.value.outcome == "not_applied"
            assert sim.now() - began < 2.1
            for store in (1, 2, 3):
                sim.net.revive(store)
            assert await db.get(b"k") == b"v"

    sim.run(scenario())


async def puts_until_one_succeeds(db: nokv.AsyncClient) -> int:
    """The number of calls until one succeeds."""
    for calls in range(1, 10):
        with contextlib.suppress(nokv.UnavailableError, nokv.TimeoutError):
            await db.put(b"k", b"v")
            return calls
    raise AssertionError("the client does not find the cluster any more")


def test_the_client_follows_the_replacement_of_all_stores() -> None:
    """Stores that have left do not answer. They must not delay all later calls."""
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"k", b"v")
            for old in range(1, 10):
                sim.cluster.replace_store(old)
                await db.put(b"k", b"%d" % old)
                await db.now()  # a put need not ask group 0
                sim.net.gone.add(StoreId(old))
                began = sim.now()
                assert await db.get(b"k") == b"%d" % old
                await db.put(b"k", b"v")
                assert sim.now() - began < 0.1

    sim.run(scenario())


def test_the_next_call_continues_the_search_for_the_control_leader() -> None:
    """There are more stores without an answer than one call has time for."""
    sim = Simulation(FakeCluster(store_count=11))
    sim.cluster.set_leader(0, 9)
    sim.cluster.set_leader(1, 11)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"k", b"v")
            sim.net.gone.update(map(StoreId, range(1, 9)))
            sim.net.crash(9)
            sim.cluster.set_leader(0, 10)
            assert await puts_until_one_succeeds(db) <= 2

    sim.run(scenario())


def test_seeds_are_asked_after_all_known_stores_have_left() -> None:
    """All stores that the client knows have left the cluster, but a seed of its URL leads to a new one."""
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client(url="nokv://store1:6658,spare:6658") as db:
            await db.put(b"k", b"v")
            for old in (1, 2, 3):
                sim.cluster.replace_store(old, "spare:6658" if old == 1 else "")
                sim.net.gone.add(StoreId(old))
            assert await puts_until_one_succeeds(db) <= 3

    sim.run(scenario())


def test_a_partitioned_node_is_not_the_only_source_of_routes() -> None:
    """A node without a connection to the others answers with outdated routes."""
    sim = Simulation()
    sim.cluster.set_leader(0, 2)
    sim.cluster.set_leader(1, 2)
    before = sim.cluster.routes(RoutesRequest())
    sim.cluster.rule(lambda received: before if received.kind == Kind.ROUTES and received.store_id == 1 else None)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put(b"k", b"v")
            sim.cluster.replace_store(2)
            began = sim.now()
            await db.put(b"k", b"v")
            assert sim.now() - began < 0.1

    sim.run(scenario())


def test_an_old_list_of_stores_removes_no_address() -> None:
    sim = Simulation()
    before = sim.cluster.routes(RoutesRequest())

    async def scenario() -> None:
        async with sim.client() as db:
            sim.cluster.replace_store(1)
            await db.put(b"k", b"v")
            db._sender.cache.learn_routes(before)
            received = sim.cluster.count(Kind.ROUTES)
            await db.put(b"k", b"v")
            assert sim.cluster.count(Kind.ROUTES) == received

    sim.run(scenario())


def test_the_routes_of_a_cluster_that_was_founded_again_on_other_stores_replace_newer_versions() -> None:
    def listing(store_id: StoreId, region_id: RegionId, version: int) -> RoutesReply:
        region = Region(region_id, b"", b"", RegionEpoch(version, 1), (Peer(PeerId(store_id), store_id),))
        stores = (StoreInfo(store_id, f"host-{store_id}:6658", f"host-{store_id}:6659"),)
        return msgspec.structs.replace(empty, stores=stores, regions=(RegionRoute(region, store_id),))

    cache, empty = RegionCache(), FakeCluster().routes(RoutesRequest())
    founded_again = listing(StoreId(1), RegionId(1), version=1)
    cache.learn_routes(listing(StoreId(4), RegionId(9), version=7))
    cache.learn_routes(founded_again)
    assert cache.routes() == founded_again.regions


def test_an_address_belongs_to_its_newest_store() -> None:
    """A new store may use the address of one that has left, with another key."""
    cache = RegionCache()
    for store_id, key in ((1, "old"), (2, "new")):
        cache.learn_stores((StoreInfo(StoreId(store_id), "host:6658", "host:6659", server_key=key),))
    assert cache.endpoints() == (Endpoint("host:6658", "new"),)


def test_nested_deadlines_only_shorten_the_time() -> None:
    sim = Simulation()
    sim.cluster.rule(lambda received: ServerIsBusy("x") if received.kind == Kind.KV_GET else None)

    async def scenario() -> None:
        async with sim.client(timeout=5) as db:
            await db.connect()
            began = sim.now()
            with nokv.deadline(0.5), nokv.deadline(60), pytest.raises(nokv.TimeoutError):
                await db.get(b"k")
            assert 0.5 <= sim.now() - began < 0.52
            with nokv.deadline(0), pytest.raises(nokv.TimeoutError) as caught:
                await db.get(b"k")
            assert caught.value.attempts == 0

    sim.run(scenario())


def test_each_request_carries_the_remaining_time() -> None:
    sim = Simulation()
    sim.cluster.fail_next(Kind.KV_GET, ServerIsBusy("x", 300))

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            with nokv.deadline(0.8):
                await db.get(b"k")

    sim.run(scenario())
    budgets = [received.deadline_ms for received in sim.cluster.received if received.kind == Kind.KV_GET]
    assert len(budgets) == 2
    assert 0 < budgets[1] < budgets[0] <= 400


def test_equal_seeds_send_equal_requests() -> None:
    def trace() -> list[tuple[int, int, bytes]]:
        sim = Simulation(FakeCluster(cuts=(b"m",)), seed=7)
        sim.cluster.fail_next(Kind.KV_ONE_PHASE, ServerIsBusy("x"), Fault.LOSE_REPLY, ServerIsBusy("y"))

        async def scenario() -> None:
            async with sim.client() as db:
                await asyncio.gather(*(db.put(b"%d" % i, b"v") for i in range(20)))
                sim.net.crash(2)
                sim.cluster.set_leader(2, 1)
                await asyncio.gather(*(db.get(b"z%d" % i) for i in range(20)))

        sim.run(scenario())
        return [(received.store_id, received.kind, received.body) for received in sim.cluster.received]

    assert trace() == trace()
