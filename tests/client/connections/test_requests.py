"""Messages, timestamps, cancellation, limits in flight, locks and closing, on virtual time."""

import asyncio
from collections import Counter
from itertools import pairwise
from typing import Any

import pytest
import zmq

import nokv
from nokv.client.batching.write_ids import BLOCK_SIZE
from nokv.client.connections.async_net import AsyncNet
from nokv.client.connections.connection import Connection, Endpoint, Listener
from nokv.client.connections.link import UNSENT, Session
from nokv.client.connections.net import NetSettings
from nokv.client.errors import NokvError
from nokv.proto.errors import KeyIsLocked, ServerIsBusy
from nokv.proto.frame import Kind, split
from nokv.proto.ids import TS_STEP, RegionId, StoreId, Ts
from nokv.proto.kv import CommitRequest, Mutation, MutationOp, OnePhaseRequest, PrewriteRequest
from nokv.proto.region import Region, RegionEpoch
from tests.client.fakes.fake_cluster import FakeCluster, Fault, ReceivedRequest
from tests.client.fakes.simulation import LATENCY_S, Simulation

EPOCH = RegionEpoch(1, 1)
NOWHERE = Region(RegionId(9), b"", b"", EPOCH, ())


def nothing(_region: Region) -> bytes:
    """An empty body, because the node's answer does not matter."""
    return b""


# ---- coalescing -----------------------------------------------------------------------------------------------------


def test_calls_of_one_iteration_share_a_message_per_node() -> None:
    sim = Simulation(FakeCluster(cuts=(b"m",)))

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            await asyncio.gather(db.get(b"a"), db.get(b"z"))  # connects to both nodes
            sim.cluster.messages.clear()
            await asyncio.gather(*(db.get(b"%c%d" % (97 + i % 26, i)) for i in range(500)))

    sim.run(scenario())
    assert sim.cluster.messages == Counter({1: 1, 2: 1})


def test_large_batches_are_sent_in_messages_of_limited_size() -> None:
    sim = Simulation()
    sizes: list[int] = []

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            await asyncio.gather(*(db.put(b"%d" % i, b"x" * 100_000) for i in range(50)))
            sizes.extend(len(message) for connection in sim.net.connections for message in connection.sent)
            assert len(await db.get_many(b"%d" % i for i in range(50))) == 50

    sim.run(scenario())
    assert max(sizes) <= 1 << 20
    assert sum(size > 500_000 for size in sizes) >= 4


def test_requests_wait_while_the_connection_is_full() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            sim.net.full = True
            reads = [asyncio.ensure_future(db.get(b"%d" % i)) for i in range(10)]
            await asyncio.sleep(0.1)
            more = asyncio.ensure_future(db.get(b"later"))
            await asyncio.sleep(0.1)
            assert not sim.cluster.count(Kind.KV_GET) + sim.cluster.count(Kind.KV_BATCH_GET)
            sim.net.make_room()
            await asyncio.gather(more, *reads)

    sim.run(scenario())
    assert (sim.cluster.count(Kind.KV_GET), sim.cluster.count(Kind.KV_BATCH_GET)) == (1, 1)


# ---- timestamps -----------------------------------------------------------------------------------------------------


def test_concurrent_writes_share_a_request_for_timestamps() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            await asyncio.gather(*(db.add(b"%d" % i, 1) for i in range(300)))

    sim.run(scenario())
    assert sim.cluster.tso_batches == [300 + BLOCK_SIZE]
    stamps = [request.start_ts for request in sim.cluster.requests(Kind.KV_ATOMIC)]  # type: ignore[attr-defined]
    assert len(set(stamps)) == 300


def test_a_call_never_joins_a_timestamp_request_in_flight() -> None:
    """A timestamp must be issued after the call that uses it began."""
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            first = [asyncio.ensure_future(db.now()) for _ in range(3)]
            await asyncio.sleep(LATENCY_S * 1.5)  # issued, but not received yet
            issued = sim.cluster.last_ts
            late = [asyncio.ensure_future(db.now()) for _ in range(5)]
            assert max(await asyncio.gather(*first)) <= issued
            assert min(await asyncio.gather(*late)) > issued

    sim.run(scenario())
    assert sim.cluster.tso_batches == [3, 5]


def test_every_timestamp_is_issued_after_its_call_began() -> None:
    sim = Simulation(seed=3)
    random = sim.random

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()

            async def caller() -> None:
                for _ in range(30):
                    await asyncio.sleep(random.uniform(0, 0.003))
                    before = sim.cluster.last_ts
                    ts = await db.now()
                    assert before < ts <= sim.cluster.last_ts

            await asyncio.gather(*(caller() for _ in range(40)))

    sim.run(scenario())
    assert sum(sim.cluster.tso_batches) == 1200
    assert len(sim.cluster.tso_batches) < 300


@pytest.mark.parametrize(("count_max", "batches"), [(1 << 16, [1024, 1024, 452]), (1000, [1024, 1024, 500])])
def test_many_calls_are_served_by_several_timestamp_requests(count_max: int, batches: list[int]) -> None:
    sim = Simulation()
    sim.cluster.tso_count_max = count_max

    async def scenario() -> list[int]:
        async with sim.client(max_inflight=5000) as db:
            await db.connect()
            return await asyncio.gather(*(db.now() for _ in range(2500)))

    assert len(set(sim.run(scenario()))) == 2500
    assert sim.cluster.tso_batches == batches


def test_the_client_follows_the_oracle_to_another_leader() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            for leader in (1, 3, 2):
                sim.cluster.set_leader(0, leader)
                await db.now()

    sim.run(scenario())


def test_without_an_oracle_each_call_ends_at_its_own_deadline() -> None:
    sim = Simulation()
    sim.cluster.rule(lambda received: Fault.LOSE_REQUEST if received.kind == Kind.TSO else None)

    async def bounded(db: nokv.AsyncClient, seconds: float) -> float:
        began = sim.now()
        with nokv.deadline(seconds), pytest.raises(nokv.TimeoutError) as caught:
            await db.now()
        assert caught.value.outcome == "not_applied"
        return sim.now() - began

    async def scenario() -> list[float]:
        async with sim.client() as db:
            await db.connect()
            return list(await asyncio.gather(bounded(db, 0.3), bounded(db, 1.2), bounded(db, 3.0)))

    assert sim.run(scenario()) == pytest.approx([0.3, 1.2, 3.0], abs=0.02)


# ---- cancellation ---------------------------------------------------------------------------------------------------


def test_the_late_reply_of_a_cancelled_call_is_dropped() -> None:
    sim = Simulation()
    sim.cluster.put([(b"k", b"v")])

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            call = asyncio.ensure_future(db.get(b"k"))
            await asyncio.sleep(LATENCY_S * 1.2)
            assert sim.cluster.count(Kind.KV_GET) == 1
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call
            assert [len(link.pending) for link in db._net._links.by_address.values()] == [0]
            assert await db.get(b"k") == b"v"
            assert db._net._inflight == 0

    sim.run(scenario())


def test_a_write_cancelled_before_the_handshake_is_never_sent() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            sim.cluster.set_leader(1, 2)
            await db.get(b"k")  # now the client knows that store 2 leads
            sim.net.crash(2)
            await asyncio.sleep(0.5)
            sim.net.revive(2)
            ts = await db.now()
            assert ts
            call = asyncio.ensure_future(db.put(b"k", b"v"))
            while not any(c.store_id == 2 and c.sent for c in sim.net.connections[-1:]):
                await asyncio.sleep(LATENCY_S / 4)
            await asyncio.sleep(LATENCY_S / 2)  # the handshake is in flight, and the write waits for it
            call.cancel()
            await asyncio.sleep(1)
            assert sim.cluster.count(Kind.KV_ONE_PHASE) == 0

    sim.run(scenario())


def test_asyncio_timeout_cancels_a_call() -> None:
    sim = Simulation()
    sim.cluster.rule(lambda received: Fault.LOSE_REQUEST if received.kind == Kind.KV_GET else None)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            with pytest.raises(TimeoutError) as caught:
                async with asyncio.timeout(0.2):
                    await db.get(b"k")
            assert not isinstance(caught.value, nokv.NokvError)
            assert await db.now()

    sim.run(scenario())


# ---- max_inflight ---------------------------------------------------------------------------------------------------


def test_no_more_than_max_inflight_requests_are_in_flight() -> None:
    sim = Simulation()
    most = 0

    def watch(received: ReceivedRequest) -> None:
        nonlocal most
        most = max(most, Counter(a.kind for a in sim.cluster.received)[Kind.KV_GET] - done)

    sim.cluster.rule(watch)
    done = 0

    async def scenario() -> None:
        nonlocal done
        async with sim.client(max_inflight=8) as db:
            await db.connect()

            async def one(i: int) -> None:
                nonlocal done
                await db.get(b"%d" % i)
                done += 1

            await asyncio.gather(*(one(i) for i in range(100)))

    sim.run(scenario())
    assert done == 100
    assert most <= 8


def test_a_call_without_a_free_slot_until_its_deadline_is_a_busy_error() -> None:
    sim = Simulation()
    sim.cluster.rule(lambda received: Fault.LOSE_REQUEST if received.kind == Kind.KV_GET else None)

    async def scenario() -> None:
        async with sim.client(max_inflight=2) as db:
            await db.connect()
            blockers = []
            for i in range(2):  # in separate iterations of the loop, so that they do not share a request
                blockers.append(asyncio.ensure_future(db.get(b"%d" % i)))
                await asyncio.sleep(LATENCY_S)
            began = sim.now()
            with nokv.deadline(0.5), pytest.raises(nokv.BusyError) as caught:
                await db.get(b"k")
            assert caught.value.code == "max_inflight"
            assert sim.now() - began <= 0.5
            ended = await asyncio.gather(*blockers, return_exceptions=True)
            assert all(isinstance(error, NokvError) for error in ended)

    sim.run(scenario())


def test_waiting_for_a_slot_does_not_shorten_the_attempt() -> None:
    """Each earlier call takes a whole attempt."""
    sim = Simulation()
    sim.cluster.fail_next(Kind.KV_GET, *[Fault.LOSE_REQUEST] * 4)

    async def scenario() -> None:
        async with sim.client(max_inflight=1, timeout=30) as db:
            await db.connect()
            calls = []
            for i in range(4):  # in separate iterations of the loop, so that they do not share a request
                calls.append(asyncio.ensure_future(db.get(b"%d" % i)))
                await asyncio.sleep(LATENCY_S)
            assert await asyncio.gather(*calls) == [None] * 4

    sim.run(scenario())
    assert min(received.deadline_ms for received in sim.cluster.received if received.kind == Kind.KV_GET) > 900


def test_a_slot_that_becomes_free_at_the_deadline_is_not_lost() -> None:
    """The slot becomes free and the deadline passes in one iteration of the loop, in either order."""
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client(max_inflight=1) as db:
            await db.connect()
            for late_s in (-1e-10, 0.0, 1e-10):
                first = asyncio.ensure_future(db.get(b"a"))
                await asyncio.sleep(LATENCY_S)  # so that they do not share a request
                with nokv.deadline(LATENCY_S + late_s):
                    second = asyncio.ensure_future(db.get(b"z"))
                _found, ended = await asyncio.gather(first, second, return_exceptions=True)
                assert ended is None or isinstance(ended, NokvError), ended

    sim.run(scenario())


def test_a_request_that_cannot_be_sent_releases_its_slot() -> None:
    """The node cannot be reached, so the request ends at once and the next one is sent."""
    sim = Simulation()
    reachable, other = Endpoint("store1:6658"), Endpoint("store2:6658")

    def dial(endpoint: Endpoint, listener: Listener) -> Connection:
        if endpoint == other:
            raise zmq.ZMQError
        return sim.net(endpoint, listener)

    async def scenario() -> list[int]:
        net = AsyncNet(NetSettings(max_inflight=1), Session(), dial)
        net.check()
        due = net.now() + 1.0
        received = (
            net.request(endpoint, Kind.KV_GET, NOWHERE, nothing, due=due) for endpoint in (reachable, other, reachable)
        )
        answers = await asyncio.gather(*received)
        await net.close(0)
        return [code for code, _ in answers]

    assert sim.run(scenario()) == [Kind.ERROR, UNSENT, Kind.ERROR]


def test_a_slot_is_never_used_by_two_requests() -> None:
    """While a slot is passed to a waiting request, no other request may use it."""
    sim = Simulation()

    async def scenario() -> None:
        net = AsyncNet(NetSettings(max_inflight=1), Session(), sim.net)
        net.check()

        async def ask(kind: Kind, *, seconds: float = 1.0) -> None:
            due = net.now() + seconds
            await net.request(Endpoint("store1:6658"), kind, NOWHERE, nothing, due=due, unbounded=kind == Kind.STATUS)

        async def ask_on(kind: Kind) -> None:
            for _ in range(10):
                await ask(kind)

        await ask(Kind.KV_GET)  # connects
        first = asyncio.create_task(ask(Kind.KV_GET))
        late = asyncio.create_task(ask(Kind.KV_GET, seconds=2 * LATENCY_S + 1e-10))
        net.loop.call_later(2 * LATENCY_S + 2e-10, late.cancel)  # in one iteration: answer, deadline, this
        await asyncio.wait((first, late))
        assert late.cancelled()
        await asyncio.gather(*(ask_on(kind) for kind in (Kind.KV_GET, Kind.KV_GET, Kind.STATUS, Kind.KV_GET)))
        await net.close(0)

    sim.run(scenario())
    for message in sim.net.connections[0].sent:
        assert [frame.kind for frame in split(message)].count(Kind.KV_GET) <= 1


def test_a_cancelled_waiter_passes_its_slot_on() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client(max_inflight=1) as db:
            await db.connect()
            calls = [asyncio.ensure_future(db.get(b"%d" % i)) for i in range(6)]
            await asyncio.sleep(LATENCY_S)
            calls[1].cancel()
            calls[3].cancel()
            ended = await asyncio.gather(*calls, return_exceptions=True)
            assert [isinstance(result, asyncio.CancelledError) for result in ended] == [
                False,
                True,
                False,
                True,
                False,
                False,
            ]

    sim.run(scenario())


# ---- locks ----------------------------------------------------------------------------------------------------------


def lock_by(sim: Simulation, *keys: bytes, primary: bytes, ttl_ms: int = 3000) -> Ts:
    """Create the locks of an unfinished transaction. Returns its start timestamp."""
    ts = sim.cluster.next_ts()
    mutations = tuple(Mutation(MutationOp.PUT, key, b"locked") for key in keys)
    sim.cluster.apply(PrewriteRequest(EPOCH, mutations, primary, ts, ttl_ms, txn_size=len(keys)))
    return ts


def test_reads_and_writes_roll_back_expired_locks() -> None:
    """A client must neither skip nor overwrite the locks of a dead transaction."""
    sim = Simulation(FakeCluster(cuts=(b"m",)))
    sim.cluster.put([(b"a", b"1"), (b"n", b"2"), (b"z", b"3")])
    lock_by(sim, b"a", b"b", b"n", b"z", primary=b"a", ttl_ms=1)
    sim.cluster.last_ts += 10 << 18  # ten milliseconds later

    async def scenario() -> None:
        async with sim.client() as db:
            assert await db.get(b"z") == b"3"
            assert [kv async for kv in db.scan()] == [(b"a", b"1"), (b"n", b"2"), (b"z", b"3")]
            await db.put(b"b", b"mine")
            assert await db.get_many([b"a", b"b"]) == {b"a": b"1", b"b": b"mine"}

    sim.run(scenario())


def test_reads_commit_the_locks_of_a_committed_transaction() -> None:
    sim = Simulation(FakeCluster(cuts=(b"m",)))
    ts = lock_by(sim, b"a", b"z", primary=b"a")
    sim.cluster.apply(CommitRequest(EPOCH, (b"a",), ts, sim.cluster.next_ts()))

    async def scenario() -> None:
        async with sim.client() as db:
            assert await db.get(b"z") == b"locked"
            assert sim.cluster.count(Kind.KV_RESOLVE_LOCK) == 1

    sim.run(scenario())


def test_a_read_waits_for_a_live_lock() -> None:
    sim = Simulation()
    ts = lock_by(sim, b"p", b"k", primary=b"p")

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            commit_ts = sim.cluster.next_ts()
            read = asyncio.ensure_future(db.get(b"k"))
            await asyncio.sleep(0.2)
            assert not read.done()
            sim.cluster.apply(CommitRequest(EPOCH, (b"p", b"k"), ts, commit_ts))
            assert await read == b"locked"

    sim.run(scenario())
    assert sim.cluster.count(Kind.KV_GET) < 15


def test_a_live_lock_is_the_cause_of_a_timeout() -> None:
    sim = Simulation()
    lock_by(sim, b"p", b"k", primary=b"p", ttl_ms=60_000)

    async def scenario() -> None:
        async with sim.client(timeout=1) as db:
            with pytest.raises(nokv.TimeoutError) as caught:
                await db.put(b"k", b"v")
            assert caught.value.outcome == "not_applied"
            cause = caught.value.__cause__
            assert isinstance(cause, nokv.LockedError)
            assert cause.key == b"k"
            assert cause.ttl_left > 0

    sim.run(scenario())


def test_the_locks_of_a_large_transaction_are_resolved_in_one_request() -> None:
    sim = Simulation()
    keys = [b"%03d" % i for i in range(100)]
    lock_by(sim, *keys, primary=keys[0], ttl_ms=1)
    sim.cluster.last_ts += 10 << 18

    async def scenario() -> None:
        async with sim.client() as db:
            assert [kv async for kv in db.scan()] == []

    sim.run(scenario())
    assert sim.cluster.count(Kind.KV_RESOLVE_LOCK) <= 2


def test_a_failed_lock_resolution_is_reported_as_the_lock() -> None:
    sim = Simulation()
    lock = KeyIsLocked(b"k", b"k", Ts(5), 1000, 0, Ts(0))
    sim.cluster.rule(lambda received: lock if received.kind == Kind.KV_GET else None)
    sim.cluster.rule(lambda received: ServerIsBusy("x") if received.kind == Kind.KV_CHECK_TXN_STATUS else None)

    async def scenario() -> None:
        async with sim.client(timeout=1) as db:
            with pytest.raises(nokv.TimeoutError) as caught:
                await db.get(b"k")
            assert isinstance(caught.value.__cause__, nokv.LockedError)

    sim.run(scenario())


# ---- many keys ------------------------------------------------------------------------------------------------------


def test_get_many_asks_all_regions_at_the_same_time() -> None:
    sim = Simulation(FakeCluster(cuts=(b"g", b"p")))
    sim.cluster.put([(b"a", b"1"), (b"k", b"2"), (b"z", b"3")])

    async def scenario() -> None:
        async with sim.client() as db:
            await db.get_many([b"a", b"k", b"z"])
            async with db.snapshot() as snapshot:
                began = sim.now()
                found = await snapshot.get_many([b"z", b"nothing", b"a", b"k", b"a"])
            assert list(found.items()) == [(b"z", b"3"), (b"a", b"1"), (b"k", b"2")]
            assert sim.now() - began == pytest.approx(4 * LATENCY_S), "one for all regions, one to check the history"

    sim.run(scenario())


def test_get_many_repeats_only_failed_requests() -> None:
    sim = Simulation(FakeCluster(cuts=(b"g", b"p")))
    pairs = [(b"%c%d" % (97 + i % 26, i), b"%d" % i) for i in range(200)]
    sim.cluster.put(pairs)

    async def scenario() -> None:
        async with sim.client() as db:
            assert await db.get_many(key for key, _ in pairs) == dict(pairs)
            sim.cluster.set_leader(sim.cluster.split(b"c").id, 1)
            sim.cluster.set_leader(2, 3)
            sim.net.crash(2)
            sim.cluster.fail_next(Kind.KV_BATCH_GET, ServerIsBusy("x"))
            assert await db.get_many(key for key, _ in pairs) == dict(pairs)
            assert await db.get_many([]) == {}

    sim.cluster.set_leader(2, 2)
    sim.run(scenario())


def test_get_many_sends_smaller_requests_if_replies_are_too_large() -> None:
    sim = Simulation()
    sim.cluster.put([(b"%d" % i, b"x" * (1 << 20)) for i in range(40)])

    async def scenario() -> None:
        async with sim.client() as db:
            assert len(await db.get_many(b"%d" % i for i in range(40))) == 40

    sim.run(scenario())


@pytest.mark.usefixtures("own_secondaries")
def test_put_many_takes_one_request_if_all_keys_are_in_one_region() -> None:
    sim = Simulation(FakeCluster(cuts=(b"m",)))

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put_many({b"a": b"1", b"b": b"2"})
            await db.put_many([(b"x", b"old"), (b"x", b"3"), (b"y", b"4")])
            assert sim.cluster.count(Kind.KV_PREWRITE) == 0
            await db.put_many({b"a": b"9", b"z": b"9"})
            assert await db.get_many([b"a", b"b", b"x", b"z"]) == {b"a": b"9", b"b": b"2", b"x": b"3", b"z": b"9"}
            await db.delete_many([b"a", b"b"])
            await db.delete_many([b"b", b"y", b"z"])
            assert await db.get_many([b"a", b"b", b"x", b"y", b"z"]) == {b"x": b"3"}
            await db.put_many({})
            await db.delete_many([])

    sim.run(scenario())
    written = [len(r.mutations) for r in sim.cluster.requests(Kind.KV_ONE_PHASE) if isinstance(r, OnePhaseRequest)]
    assert written == [2, 2, 1, 2, 1]
    assert sim.cluster.count(Kind.KV_PREWRITE) == 2


@pytest.mark.parametrize("lost", [Fault.LOSE_REPLY, Fault.LOSE_REQUEST])
def test_a_write_is_applied_once_if_its_region_splits_after_a_lost_message(lost: Fault) -> None:
    """The write cannot be repeated in one phase after the split, so the client asks for its status first."""
    sim = Simulation()
    sim.cluster.fail_next(Kind.KV_ONE_PHASE, lost)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            write = asyncio.ensure_future(db.put_many({b"a": b"1", b"z": b"2"}))
            await asyncio.sleep(0.1)
            sim.cluster.split(b"m")
            await write
            assert await db.get_many([b"a", b"z"]) == {b"a": b"1", b"z": b"2"}

    sim.run(scenario())
    assert sim.cluster.count(Kind.KV_CHECK_TXN_STATUS) == 1
    assert sim.cluster.count(Kind.KV_PREWRITE) == (0 if lost is Fault.LOSE_REPLY else 1)


# ---- closing --------------------------------------------------------------------------------------------------------


def test_close_waits_for_calls_in_flight_and_refuses_new_ones() -> None:
    sim = Simulation()

    async def scenario() -> None:
        db = sim.client()
        await db.connect()
        writes = [asyncio.ensure_future(db.put(b"%d" % i, b"v")) for i in range(20)]
        await asyncio.sleep(0)
        await db.close()
        await asyncio.gather(*writes)
        with pytest.raises(nokv.ClientClosedError):
            await db.get(b"k")
        await db.close()

    sim.run(scenario())


def test_close_ends_calls_that_do_not_finish_in_time() -> None:
    sim = Simulation()
    sim.cluster.rule(lambda received: Fault.LOSE_REQUEST if received.kind in (Kind.KV_ONE_PHASE, Kind.KV_GET) else None)

    async def scenario() -> None:
        db = sim.client(timeout=60, max_inflight=2)
        await db.connect()
        calls: list[asyncio.Future[Any]] = [asyncio.ensure_future(db.put(b"k", b"v"))]
        await asyncio.sleep(0.1)
        for _ in range(2):  # the second one finds no free slot
            calls.append(asyncio.ensure_future(db.get(b"k")))
            await asyncio.sleep(0.05)
        began = sim.now()
        await db.close(timeout=0.5)
        assert sim.now() - began < 0.6
        ended = await asyncio.gather(*calls, return_exceptions=True)
        assert [type(error) for error in ended] == [nokv.ClientClosedError] * 3
        assert [error.outcome for error in ended if isinstance(error, NokvError)] == [
            "unknown",
            "not_applied",
            "not_applied",
        ]

    sim.run(scenario())


def test_timestamps_of_one_request_have_the_step_of_the_oracle() -> None:
    sim = Simulation()

    async def scenario() -> list[int]:
        async with sim.client() as db:
            await db.connect()
            return await asyncio.gather(*(db.now() for _ in range(4)))

    stamps = sim.run(scenario())
    assert [b - a for a, b in pairwise(stamps)] == [TS_STEP] * 3
    assert StoreId(1) in sim.cluster.messages
