"""Transactions on virtual time: requests, faults, locks and outcomes. tests/client/conformance checks isolation."""

import asyncio
import pickle
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from itertools import pairwise

import pytest
from msgspec.structs import replace

import nokv
from nokv.client._async.transactions import background_commits
from nokv.commits import attempt as commit_attempt
from nokv.commits.machine import HEARTBEAT_MS, LOCK_TTL_MS
from nokv.proto import kv
from nokv.proto.control import StoreInfo
from nokv.proto.errors import CommitTsTooLow, KeyIsLocked, LimitExceeded, NotLeader, ServerIsBusy
from nokv.proto.frame import Kind
from nokv.proto.ids import LATEST, PeerId, RegionId, StoreId, Ts, physical_ms, ts_of
from nokv.proto.kv import Mutation, MutationOp
from nokv.proto.region import Peer, RegionEpoch
from tests.client.fakes.fake_cluster import FakeCluster, Fault, ReceivedRequest
from tests.client.fakes.simulation import LATENCY_S, Simulation

EPOCH = RegionEpoch(1, 1)
KEYS = [b"a", b"k", b"z"]
"""One key in each region of `three_regions`."""
ROUND_TRIP_S = 2 * LATENCY_S


def three_regions(*, live_clock: bool = False) -> Simulation:
    """Regions split at "h" and "p", led by stores 1, 2 and 3. With `live_clock`, the oracle's clock advances."""
    sim = Simulation(FakeCluster(cuts=(b"h", b"p")))
    if live_clock:

        def tick(received: ReceivedRequest) -> None:
            if received.kind == Kind.TSO:
                now_ms = physical_ms(Ts(sim.cluster.first_ts)) + int(sim.now() * 1000)
                sim.cluster.last_ts = max(sim.cluster.last_ts, ts_of(now_ms))

        sim.cluster.rule(tick)
    return sim


@pytest.fixture
def two_phases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Commit every transaction in two phases."""
    monkeypatch.setattr(commit_attempt, "ONE_PHASE_KEYS_MAX", 0)


@pytest.fixture(params=["decided at once", "in two phases"])
def either_way(request: pytest.FixtureRequest) -> None:
    """Run the test with both ways to commit a transaction in several regions."""
    if request.param == "in two phases":
        request.getfixturevalue("two_phases")


def locks_of(sim: Simulation) -> list[bytes]:
    """The locked keys."""
    found = []
    for key in [*KEYS, b"b"]:
        lock = sim.cluster.apply(kv.ResolveLockRequest(EPOCH, Ts(1), Ts(0), (key,)))  # has no effect
        assert isinstance(lock, kv.ResolveLockReply)
        refused = sim.cluster.apply(
            kv.PrewriteRequest(EPOCH, (Mutation(MutationOp.CHECK_NOT_EXISTS, key),), key, Ts(LATEST - 1), 1)
        )
        assert isinstance(refused, kv.PrewriteReply)
        found += [key for error in refused.errors if isinstance(error, KeyIsLocked)]
    return found


async def put_all(tx: nokv.AsyncTxn, value: bytes = b"v", keys: list[bytes] = KEYS) -> None:
    for key in keys:
        await tx.put(key, value)


async def increment(tx: nokv.AsyncTxn, key: bytes) -> int:
    value = int(await tx.get(key, b"0")) + 1
    await tx.put(key, b"%d" % value)
    return value


# ---- round trips ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("keys", "round_trips"), [([b"a"], 1), ([b"a", b"b"], 1), ([b"a", b"z"], 2), (KEYS, 2)])
@pytest.mark.usefixtures("own_secondaries")
def test_a_commit_takes_one_round_trip_in_one_region_and_two_in_several(keys: list[bytes], round_trips: int) -> None:
    """Requests to one node are sent together."""
    assert round_trips_of_commit(keys) == (round_trips, 0)


@pytest.mark.usefixtures("two_phases")
@pytest.mark.usefixtures("own_secondaries")
def test_a_two_phase_commit_takes_three_round_trips() -> None:
    """One of them is for the commit timestamp."""
    assert round_trips_of_commit(KEYS) == (3, 1)


def round_trips_of_commit(keys: list[bytes]) -> tuple[int, int]:
    """The round trips of a commit, and the number of requests for timestamps."""
    sim = three_regions()
    took: list[float] = []

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            await db.get_many(KEYS)  # connects to all nodes
            async with db.begin() as tx:
                await put_all(tx, keys=keys)
                sim.cluster.messages.clear()
                sim.cluster.tso_batches.clear()
                began = sim.now()
                await tx.commit()
                took.append((sim.now() - began) / ROUND_TRIP_S)
            await asyncio.sleep(1)
        if len(keys) == 3:
            # A prewrite and a commit for stores 2 and 3. For store 1 one request, or three with the timestamp.
            assert sim.cluster.messages == Counter({1: 3 if sim.cluster.tso_batches else 1, 2: 2, 3: 2})

    sim.run(scenario())
    assert sim.cluster.count(Kind.KV_TXN_HEARTBEAT) == 0
    assert took[0] == pytest.approx(round(took[0]))
    return round(took[0]), len(sim.cluster.tso_batches)


def test_heartbeats_follow_the_leader_of_the_primarys_region() -> None:
    """The commit waits for an older lock in another region. Meanwhile the primary's region gets only heartbeats."""
    sim = three_regions(live_clock=True)
    primary_at: list[int] = []

    def tap(received: ReceivedRequest) -> None:
        if received.kind == Kind.KV_TXN_HEARTBEAT:
            primary_at.append(received.store_id)

    sim.cluster.rule(tap)

    async def move_leaders() -> None:
        await asyncio.sleep(1.5)
        for region in sim.cluster.regions.values():
            sim.cluster.set_leader(region.id, sim.cluster.leaders[region.id] % 3 + 1)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.get_many(KEYS)
            older = Ts(await db.now())
            mutation = Mutation(MutationOp.PUT, b"z", b"older")
            sim.cluster.apply(kv.PrewriteRequest(EPOCH, (mutation,), b"z", older, 9000))
            moving = asyncio.create_task(move_leaders())
            async with db.begin() as tx:
                await put_all(tx)
            await moving

    sim.run(scenario())
    assert len(set(primary_at)) == 2, "the old leader, which refuses, and the new one"
    assert len(primary_at) - primary_at.index(primary_at[-1]) >= 4, "from then on only the new one"


def crashes(sim: Simulation) -> None:
    sim.net.crash(1)
    sim.cluster.set_leader(1, 3)


def falls_silent(sim: Simulation) -> None:
    sim.net.stalled.add(StoreId(1))
    sim.cluster.set_leader(1, 3)


def hands_over_to_a_new_store(sim: Simulation) -> None:
    new, region = StoreId(4), sim.cluster.regions[RegionId(1)]
    sim.cluster.stores[new] = StoreInfo(new, "store4:6658", "store4:6659")
    sim.cluster.regions[region.id] = replace(region, epoch=RegionEpoch(1, 2), peers=(Peer(PeerId(104), new),))
    sim.cluster.set_leader(1, new)


def leads_another_region_that_nobody_tells_of_at_first(sim: Simulation) -> None:
    region = sim.cluster.regions.pop(RegionId(1))
    sim.cluster.add_region(region.start, region.end, RegionEpoch(2, 1), StoreId(1))
    sim.cluster.fail_next(Kind.ROUTES, *[ServerIsBusy("starting")] * 3)


@pytest.mark.parametrize(
    "leader",
    [crashes, falls_silent, hands_over_to_a_new_store, leads_another_region_that_nobody_tells_of_at_first],
)
def test_heartbeats_find_the_next_leader(leader: Callable[[Simulation], None]) -> None:
    """The commit waits for an older lock in another region. Readers that meet its locks must not roll it back."""
    sim = three_regions(live_clock=True)
    sim.cluster.set_leader(0, 2)

    async def look_on(reader: nokv.AsyncClient) -> None:
        await asyncio.sleep(1.5)
        leader(sim)
        await asyncio.sleep(5)
        assert await reader.get_many([b"a"]) == {}, "a snapshot must resolve the lock"

    async def scenario() -> None:
        async with sim.client(txn_timeout=20.0) as db, sim.client() as reader:
            await db.get_many(KEYS)
            older = Ts(await db.now())
            mutation = Mutation(MutationOp.PUT, b"z", b"older")
            sim.cluster.apply(kv.PrewriteRequest(EPOCH, (mutation,), b"z", older, 9000))
            looking = asyncio.create_task(look_on(reader))
            async with db.begin() as tx:
                await put_all(tx)
            await looking
            assert await reader.get(b"a") == b"v"

    sim.run(scenario())


@pytest.mark.usefixtures("own_secondaries")
def test_heartbeats_do_not_wait_for_the_cleanup_of_other_commits() -> None:
    """A region with locks of earlier commits does not answer. The open commit still needs its heartbeats in time."""
    sim = three_regions(live_clock=True)
    beats: list[float] = []

    def tap(received: ReceivedRequest) -> Fault | None:
        if received.kind == Kind.KV_TXN_HEARTBEAT:
            beats.append(sim.now())
        return Fault.LOSE_REQUEST if received.region_id == 3 and _is_commit(received) else None

    sim.cluster.rule(tap)

    async def scenario() -> None:
        async with sim.client(txn_timeout=20.0) as db:
            await db.get_many(KEYS)
            older = Ts(await db.now())
            mutation = Mutation(MutationOp.PUT, b"k", b"older")
            sim.cluster.apply(kv.PrewriteRequest(EPOCH, (mutation,), b"k", older, 7000))
            under_way = asyncio.create_task(commit_once(db, b"v", [b"a", b"k"]))
            for number in range(4):
                await asyncio.sleep(0.7)
                await db.run(put_all, b"v", [b"b%d" % number, b"z%d" % number])
            await under_way

    sim.run(scenario())
    gaps_s = [later - earlier for earlier, later in pairwise(beats)]
    assert max(gaps_s) < 1.1 * HEARTBEAT_MS / 1000


def test_a_transaction_without_writes_commits_without_a_request() -> None:
    sim = three_regions()

    async def scenario() -> None:
        async with sim.client() as db:
            async with db.begin() as tx:
                assert await tx.get(b"a") is None
                received = len(sim.cluster.received)
            assert len(sim.cluster.received) == received
            assert (tx.outcome, tx.commit_ts) == ("committed", None)

    sim.run(scenario())


def test_secondaries_of_many_transactions_share_requests() -> None:
    sim = three_regions()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            await db.get_many(KEYS)
            sim.cluster.messages.clear()
            await asyncio.gather(*(db.run(put_all, b"v", [b"a%d" % i, b"z%d" % i]) for i in range(100)))

    sim.run(scenario())
    assert sim.cluster.locks() == 0
    assert sim.cluster.count(Kind.KV_COMMIT) + sim.cluster.count(Kind.KV_RESOLVE_LOCK) <= 3, (
        "many commits share a request"
    )
    assert sim.cluster.messages[StoreId(3)] <= 4, "one message of prewrites, few of secondaries"


@pytest.mark.usefixtures("own_secondaries")
def test_secondaries_are_sent_separately_after_a_shared_request_has_failed() -> None:
    """Each commit sends its own request if one of them may be the reason. No lock is left."""
    sim = three_regions()
    sim.cluster.limits["txn_keys_max"] = 7
    too_low = CommitTsTooLow(b"z1", Ts(1), Ts(2), Ts(3))
    too_many = LimitExceeded("txn_keys_max", 5, 6)
    faults = (NotLeader(RegionId(3)), too_low, Fault.LOSE_REPLY, ServerIsBusy("x"), too_many, Fault.LOSE_REQUEST)
    sim.cluster.fail_next(Kind.KV_RESOLVE_LOCK, *faults)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            await asyncio.gather(*(db.run(put_all, b"v", [b"a%d" % i, b"z%d" % i, b"zz%d" % i]) for i in range(30)))
            await asyncio.sleep(4)
            assert sim.cluster.locks() == 0

    sim.run(scenario())
    alone = {getattr(request, "start_ts", 0) for request in sim.cluster.requests(Kind.KV_COMMIT)}
    assert len(alone) == 2 * 3, "after the two refusals that may concern one commit, with three transactions each"


@pytest.mark.usefixtures("own_secondaries")
def test_secondaries_find_the_next_leader() -> None:
    """No other call updates the routes, and the first store to try has died."""
    sim = three_regions()
    sim.cluster.set_leader(3, 1)
    dead: list[ReceivedRequest] = []

    def die(received: ReceivedRequest) -> Fault | None:
        if received.region_id == 3 and received.store_id == 1 and (dead or received.kind == Kind.KV_RESOLVE_LOCK):
            dead.append(received)
            sim.cluster.leaders[RegionId(3)] = StoreId(2)
            return Fault.LOSE_REQUEST
        return None

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            await db.get_many(KEYS)
            sim.cluster.rule(die)
            await asyncio.gather(*(db.run(put_all, b"v", [b"a%d" % i, b"z%d" % i]) for i in range(5)))
            await asyncio.sleep(4)
            assert dead and sim.cluster.locks() == 0

    sim.run(scenario())


# ---- lost and refused messages --------------------------------------------------------------------------------------


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("kind", [Kind.KV_ONE_PHASE, Kind.KV_PREWRITE, Kind.KV_COMMIT])
@pytest.mark.parametrize("fault", [Fault.LOSE_REQUEST, Fault.LOSE_REPLY, ServerIsBusy("x"), NotLeader(RegionId(1))])
def test_a_commit_survives_any_single_fault(kind: Kind, fault: Fault | ServerIsBusy | NotLeader) -> None:
    """After a lost reply the request is repeated, and returns the first commit timestamp."""
    sim = three_regions()
    sim.cluster.fail_next(kind, fault)
    keys = [b"a", b"b"] if kind == Kind.KV_ONE_PHASE else KEYS

    async def scenario() -> None:
        async with sim.client() as db:
            async with db.begin() as tx:
                await put_all(tx, keys=keys)
            assert tx.outcome == "committed"
            assert await db.get_many(keys) == dict.fromkeys(keys, b"v")

    sim.run(scenario())
    assert locks_of(sim) == []


@pytest.mark.parametrize("kind", [Kind.KV_ONE_PHASE, Kind.KV_PREWRITE, Kind.KV_COMMIT])
@pytest.mark.usefixtures("own_secondaries")
def test_a_commit_survives_splits_in_every_phase(kind: Kind) -> None:
    """Keys are grouped by region again."""
    sim = three_regions()
    keys = [b"a", b"b", b"c"] if kind == Kind.KV_ONE_PHASE else [b"a", b"b", b"c", b"q", b"r", b"s"]
    done = []

    def split(received: ReceivedRequest) -> None:
        if received.kind == kind and not done:
            done.append(received)
            sim.cluster.split(b"b")
            sim.cluster.split(b"c")
            sim.cluster.split(b"r")

    sim.cluster.rule(split)

    async def scenario() -> None:
        async with sim.client() as db:
            async with db.begin() as tx:
                await put_all(tx, keys=keys)
            assert await db.get_many(keys) == dict.fromkeys(keys, b"v")

    sim.run(scenario())
    assert done
    assert locks_of(sim) == []


@pytest.mark.parametrize("keys", [[b"a"], KEYS])
@pytest.mark.parametrize("applied", [True, False])
@pytest.mark.usefixtures("own_secondaries")
def test_a_commit_without_an_answer_can_be_resolved_later(keys: list[bytes], applied: bool) -> None:
    """The error can be pickled, and resolves to the true outcome."""
    sim = three_regions(live_clock=True)
    fault = Fault.LOSE_REPLY if applied else Fault.LOSE_REQUEST
    decides = {Kind.KV_ONE_PHASE, Kind.KV_COMMIT}
    rule = sim.cluster.rule(lambda received: fault if received.kind in decides else None)
    caught: list[nokv.AsyncCommitUnknownError] = []

    async def scenario() -> None:
        async with sim.client() as db:
            with pytest.raises(nokv.AsyncCommitUnknownError) as error:
                async with db.begin(timeout=2) as tx:
                    await put_all(tx, keys=keys)
            caught.append(error.value)
            assert (tx.outcome, error.value.outcome) == ("unknown", "unknown")
            assert not error.value.retryable
            assert isinstance(error.value.__cause__, nokv.TimeoutError)
            assert (error.value.start_ts, error.value.primary) == (tx.start_ts, b"a")
            assert sim.cluster.count(Kind.KV_BATCH_ROLLBACK) == 0, "a commit that may be applied is never rolled back"
            sim.cluster.rules.remove(rule)
            commit_ts = await error.value.resolve()
            assert (commit_ts is not None) == applied
            assert (await db.get(b"a") is not None) == applied
            with pytest.raises(nokv.TxnClosedError):
                await tx.get(b"a")

    sim.run(scenario())
    again = pickle.loads(pickle.dumps(caught[0]))
    assert (type(again), again.start_ts, again.primary) == (type(caught[0]), caught[0].start_ts, b"a")
    with pytest.raises(nokv.UsageError, match="client"):
        nokv.CommitUnknownError.resolve(again)

    async def later() -> None:
        async with other.client() as db:
            commit_ts = await again.resolve(db)
            assert (commit_ts is not None) == applied
            assert await again.resolve(db, timeout=1) == commit_ts

    other = Simulation(sim.cluster)
    other.run(later())


def test_a_commit_with_an_unknown_outcome_is_not_repeated() -> None:
    sim = three_regions()
    sim.cluster.rule(lambda received: Fault.LOSE_REPLY if received.kind == Kind.KV_ONE_PHASE else None)
    calls = []

    async def body(tx: nokv.AsyncTxn) -> None:
        calls.append(tx.attempt)
        await tx.put(b"a", b"v")

    async def scenario() -> None:
        async with sim.client(txn_timeout=3.0) as db:
            with pytest.raises(nokv.CommitUnknownError):
                await db.run(body)

    sim.run(scenario())
    assert calls == [1]


@pytest.mark.usefixtures("two_phases")
def test_heartbeats_keep_the_locks_while_the_oracle_is_unreachable() -> None:
    """While the locks are kept, readers do not roll back the transaction, and its commit succeeds."""
    sim = three_regions(live_clock=True)
    away = []

    def no_oracle(received: ReceivedRequest) -> Fault | None:
        prewritten = sim.cluster.count(Kind.KV_PREWRITE) >= 3
        if received.kind == Kind.TSO and prewritten and len(away) < 60 and sim.now() < 1007:
            away.append(received)
            return Fault.LOSE_REQUEST
        return None

    sim.cluster.rule(no_oracle)

    async def scenario() -> None:
        async with sim.client(txn_timeout=20.0) as db, sim.client() as reader:
            assert await reader.get(b"q") is None
            async with db.begin() as tx:
                await put_all(tx)
            assert sim.now() > 1000 + 2 * LOCK_TTL_MS / 1000, "the first TTL of the locks has passed"
            assert await reader.get_many(KEYS) == dict.fromkeys(KEYS, b"v")

    sim.run(scenario())
    beats = sim.cluster.requests(Kind.KV_TXN_HEARTBEAT)
    assert len(beats) >= 5
    assert all(isinstance(beat, kv.TxnHeartbeatRequest) and beat.primary == b"a" for beat in beats)


def test_the_lock_ttl_includes_the_age_of_the_transaction() -> None:
    """Servers count the TTL from start_ts."""
    sim = three_regions(live_clock=True)
    sim.cluster.limits = {"lock_ttl_ms_max": 60_000}

    async def scenario() -> None:
        async with sim.client(txn_timeout=100.0) as db:
            async with db.begin() as tx:
                await put_all(tx)
                await asyncio.sleep(9)
            (first, *_) = sim.cluster.requests(Kind.KV_PREWRITE)
            assert isinstance(first, kv.PrewriteRequest)
            assert first.lock_ttl_ms == pytest.approx(9000 + LOCK_TTL_MS, abs=50)
            with pytest.raises(nokv.LimitError, match="lock_ttl_ms_max"):
                async with db.begin() as tx:
                    await put_all(tx)
                    await asyncio.sleep(58)
            assert tx.outcome == "rolled_back"

    sim.run(scenario())
    assert sim.cluster.count(Kind.KV_PREWRITE) == 2


# ---- locks of other transactions ------------------------------------------------------------------------------------


async def commit_once(db: nokv.AsyncClient, value: bytes, keys: Sequence[bytes]) -> None:
    """A transaction with a single attempt waits for locks instead of giving way."""
    async with db.begin() as tx:
        await put_all(tx, value, keys)


def prewrite(sim: Simulation, keys: list[bytes], start_ts: Ts, ttl_ms: int = LOCK_TTL_MS) -> None:
    """Create the locks of a transaction whose client has died. The primary is the first key."""
    puts = tuple(Mutation(MutationOp.PUT, key, b"theirs") for key in keys)
    reply = sim.cluster.apply(kv.PrewriteRequest(EPOCH, puts, KEYS[0], start_ts, ttl_ms, Ts(start_ts + 1), len(KEYS)))
    assert reply == kv.PrewriteReply()


@pytest.mark.parametrize("committed", [True, False])
def test_readers_and_writers_resolve_the_locks_of_a_dead_client(committed: bool) -> None:
    """If the primary is committed, a reader commits the other locks at once. Otherwise it rolls the locks back when
    the TTL has passed."""
    sim = three_regions(live_clock=True)

    async def scenario() -> None:
        async with sim.client(timeout=10.0, txn_timeout=20.0) as db:
            start_ts = Ts(await db.now())
            prewrite(sim, KEYS, start_ts)
            if committed:
                sim.cluster.apply(kv.CommitRequest(EPOCH, (b"a",), start_ts, Ts(await db.now())))
            began = sim.now()
            found = await db.get_many(KEYS)
            took_s = sim.now() - began
            assert found == (dict.fromkeys(KEYS, b"theirs") if committed else {})
            assert took_s < 0.5 if committed else LOCK_TTL_MS / 1000 - 0.5 < took_s < LOCK_TTL_MS / 1000 + 2
            await db.run(put_all, b"ours")
            assert await db.get_many(KEYS) == dict.fromkeys(KEYS, b"ours")

    sim.run(scenario())
    assert locks_of(sim) == []


def test_a_write_continues_soon_after_a_lock_has_expired() -> None:
    """The lock contains its TTL."""
    sim = three_regions(live_clock=True)

    async def scenario() -> None:
        async with sim.client(timeout=20.0, txn_timeout=20.0) as db:
            for write in (lambda: db.put(KEYS[0], b"ours"), lambda: commit_once(db, b"ours", KEYS)) * 4:
                began = sim.now()
                prewrite(sim, KEYS[:1], Ts(await db.now()))
                await write()
                assert sim.now() - began < LOCK_TTL_MS / 1000 + 0.1

    sim.run(scenario())


@pytest.mark.usefixtures("either_way")
@pytest.mark.usefixtures("own_secondaries")
def test_a_reader_does_not_roll_back_a_transaction_before_its_primary_is_locked() -> None:
    """A reader may meet a secondary's lock first."""
    sim = three_regions(live_clock=True)
    held = []

    def hold(received: ReceivedRequest) -> Fault | None:
        if received.kind in (Kind.KV_PREWRITE, Kind.KV_ONE_PHASE) and received.region_id == 1 and not held:
            held.append(received)
            return Fault.LOSE_REQUEST  # it is repeated after a second
        return None

    sim.cluster.rule(hold)

    async def scenario() -> None:
        async with sim.client() as db, sim.client() as reader:
            await reader.now()

            async def write() -> int:
                async with db.begin() as tx:
                    await put_all(tx)
                assert tx.commit_ts is not None
                return tx.commit_ts

            writing = asyncio.ensure_future(write())
            await asyncio.sleep(0.3)
            assert locks_of(sim) == [b"k", b"z"]
            ts = await reader.now()
            async with reader.snapshot(ts) as snapshot:
                assert await snapshot.get_many([b"k", b"z"]) == {}
            assert await writing > ts

    sim.run(scenario())
    received = [r for r in sim.cluster.requests(Kind.KV_CHECK_TXN_STATUS) if isinstance(r, kv.CheckTxnStatusRequest)]
    assert received
    assert not any(request.rollback_if_not_exist for request in received)


def test_a_commit_waits_for_older_lock_owners_and_fails_for_younger_ones() -> None:
    """With this rule, transactions cannot wait for each other in a circle."""
    sim = three_regions(live_clock=True)

    async def scenario() -> None:
        async with sim.client(txn_timeout=20.0) as db:
            with pytest.raises(nokv.LockedError) as caught:
                async with db.begin() as tx:
                    await put_all(tx)
                    prewrite(sim, [b"z"], Ts(tx.start_ts + 5))
            assert (caught.value.key, caught.value.outcome, tx.outcome) == (b"z", "not_applied", "rolled_back")
            await asyncio.sleep(0.1)
            assert locks_of(sim) == [b"z"], "the own locks are rolled back in the background"

            older = Ts(await db.now())
            prewrite(sim, [b"k"], older)
            began = sim.now()
            async with db.begin() as tx:
                await put_all(tx, keys=[b"b", b"k"])
            assert tx.outcome == "committed"
            assert sim.now() - began > LOCK_TTL_MS / 1000 - 0.5

    sim.run(scenario())


def test_transactions_that_lock_each_others_keys_do_not_deadlock() -> None:
    """One of them fails at once, and run() repeats it."""
    sim = three_regions(live_clock=True)
    retries = []

    async def scenario() -> None:
        async with sim.client(txn_timeout=30.0) as db:
            for _ in range(20):
                await asyncio.gather(
                    db.run(put_all, b"1", [b"a", b"z"]),
                    db.run(put_all, b"2", [b"z", b"a"]),
                    db.run(put_all, b"3", [b"a", b"k", b"z"]),
                )
            retries.append(sim.now() - 1000)
            found = await db.get_many([b"a", b"z"])
            assert len(set(found.values())) == 1

    sim.run(scenario())
    assert retries[0] < 20, "no transaction waited for a lock to expire"


def test_locks_can_be_inspected_and_resolved_by_hand() -> None:
    sim = three_regions(live_clock=True)

    async def scenario() -> None:
        async with sim.client() as db:
            orphan = Ts(await db.now())
            prewrite(sim, KEYS, orphan)
            status = await db.locks.status(b"a", orphan)
            assert (status.state, status.commit_ts) == ("alive", 0)
            assert 0 < status.ttl_left <= LOCK_TTL_MS / 1000
            await asyncio.sleep(LOCK_TTL_MS / 2000)
            assert (await db.locks.status(b"a", orphan)).ttl_left <= LOCK_TTL_MS / 2000
            await asyncio.sleep(LOCK_TTL_MS / 2000 + 0.1)
            assert (await db.locks.status(b"a", orphan)).state == "rolled_back"
            assert await db.locks.resolve(KEYS, orphan, 0) == 2, "the primary's lock is gone already"
            async with db.begin() as tx:
                await put_all(tx)
            assert tx.commit_ts is not None
            assert await db.locks.status(b"a", tx.start_ts) == nokv.TxnStatus("committed", tx.commit_ts)
            assert await db.locks.outcome(b"a", tx.start_ts) == tx.commit_ts
            assert (await db.locks.status(b"a", 12345)).state == "rolled_back", (
                "an unknown transaction is rolled back for good"
            )
            for wrong in (0, -1, LATEST):
                with pytest.raises(nokv.UsageError):
                    await db.locks.status(b"a", wrong)

    sim.run(scenario())


# ---- conflicts and attempts -----------------------------------------------------------------------------------------


def test_a_lost_update_is_refused() -> None:
    sim = three_regions()

    async def scenario() -> None:
        async with sim.client() as db:
            for keys in ([b"a"], KEYS):
                with pytest.raises(nokv.ConflictError) as caught:
                    async with db.begin() as tx:
                        await tx.get(b"a")
                        await put_all(tx, keys=keys)
                        await db.put(b"a", b"first")
                assert caught.value.key == b"a"
                assert caught.value.other_ts > tx.start_ts
                assert (caught.value.retryable, caught.value.outcome) == (True, "not_applied")
                assert (tx.outcome, tx.commit_ts) == ("rolled_back", None)
                assert await db.get(b"a") == b"first"

    sim.run(scenario())
    assert locks_of(sim) == []


@pytest.mark.parametrize("protect", ["nothing", "lock", "for_update"])
@pytest.mark.parametrize("pair", [(b"a", b"b"), (b"a", b"z")])
def test_locks_prevent_write_skew(protect: str, pair: tuple[bytes, bytes]) -> None:
    """Each of two doctors may go off call if the other one stays. Snapshot isolation alone lets both go."""
    sim = three_regions()

    async def leave(tx: nokv.AsyncTxn, who: bytes) -> bool:
        on_call = [await tx.get(key, for_update=protect == "for_update") for key in pair]
        if protect == "lock":
            await tx.lock(*pair)
        if on_call.count(b"on") < 2:
            return False
        await tx.put(who, b"off")
        return True

    async def scenario() -> None:
        async with sim.client() as db:
            await db.put_many(dict.fromkeys(pair, b"on"))
            left = await asyncio.gather(*(db.run(leave, who, isolation="snapshot") for who in pair))
            assert sum(left) == (2 if protect == "nothing" else 1)
            assert list((await db.get_many(pair)).values()).count(b"off") == sum(left)

    sim.run(scenario())


def test_concurrent_increments_are_counted_exactly_once() -> None:
    """Transactions and the store's `add` lose no increment, and count none twice."""
    sim = three_regions(live_clock=True)

    async def scenario() -> None:
        async with sim.client(txn_timeout=60.0, timeout=60.0) as db:

            async def client() -> None:
                for _ in range(8):
                    await db.run(increment, b"k")
                    await db.add(b"n")

            await asyncio.gather(*(client() for _ in range(12)))
            assert await db.get_many([b"k", b"n"]) == {b"k": b"96", b"n": b"96"}

    sim.run(scenario())


class Watch:
    """Hooks that record their calls."""

    def __init__(self) -> None:
        self.lines: list[tuple[object, ...]] = []

    def start(self, operation: str) -> None: ...

    def retry(self, operation: str, attempt: int, cause: nokv.NokvError, delay_s: float, trace: str) -> None:
        if operation == "txn":
            self.lines.append(("retry", attempt, cause.code))

    def end(self, operation: str, elapsed_s: float, error: BaseException | None, trace: str) -> None: ...

    def commit(self, start_ts: int, outcome: str, elapsed_s: float) -> None:
        assert start_ts > 0
        assert elapsed_s >= 0
        self.lines.append((outcome,))


def conflicting(db: nokv.AsyncClient, times: int) -> Callable[[nokv.AsyncTxn], Awaitable[int]]:
    """A function that meets a conflict in its first `times` attempts."""

    async def body(tx: nokv.AsyncTxn) -> int:
        await tx.put(b"a", b"mine")
        if tx.attempt <= times:
            await db.put(b"a", b"theirs")
        return tx.attempt

    return body


def test_attempts_are_counted_and_reported() -> None:
    sim = three_regions()
    watch = Watch()
    reported: list[tuple[str, int]] = []

    async def scenario() -> None:
        async with sim.client(hooks=(watch,)) as db:
            assert await db.run(conflicting(db, 3)) == 4
            assert await db.get(b"a") == b"mine"
            with pytest.raises(nokv.ConflictError) as caught:
                async for tx in db.attempts(max_attempts=2, on_retry=lambda error, n: reported.append((error.code, n))):
                    async with tx:
                        await conflicting(db, 9)(tx)
                        await tx.commit()
            assert caught.value.outcome == "not_applied"
            with pytest.raises(nokv.ConflictError):
                async for tx in db.attempts(timeout=0.3):
                    async with tx:
                        await conflicting(db, 10**9)(tx)
                        await tx.commit()
            assert tx.attempt > 3
            with pytest.raises(nokv.UsageError, match="max_attempts"):
                db.attempts(max_attempts=0)
            with pytest.raises(nokv.UsageError, match="with block"):
                async for _ in db.attempts():
                    pass

    sim.run(scenario())
    assert watch.lines[:7] == [
        *[line for n in (1, 2, 3) for line in (("rolled_back",), ("retry", n, "conflict"))],
        ("committed",),
    ]
    assert reported == [("conflict", 1)]


def test_errors_of_the_body_are_raised_unchanged() -> None:
    sim = three_regions()

    class Mine(Exception):
        pass

    async def scenario() -> None:
        async with sim.client() as db:
            for keys in ([], KEYS):
                mine = Mine()
                with pytest.raises(Mine) as caught:
                    async with db.begin() as tx:
                        await put_all(tx, keys=keys)
                        raise mine
                assert caught.value is mine
                assert tx.outcome == "rolled_back"

                async def body(tx: nokv.AsyncTxn, keys: list[bytes] = keys, error: Mine = mine) -> None:
                    await put_all(tx, keys=keys)
                    raise error

                with pytest.raises(Mine) as caught:
                    await db.run(body)
                assert caught.value is mine

    sim.run(scenario())
    assert sim.cluster.count(Kind.KV_PREWRITE) == sim.cluster.count(Kind.KV_ONE_PHASE) == 0


def test_transient_errors_of_the_body_repeat_it() -> None:
    """For example a conflict in another transaction that the function runs."""
    sim = three_regions()

    async def body(tx: nokv.AsyncTxn) -> int:
        if tx.attempt < 3:
            raise nokv.ConflictError("elsewhere")
        return tx.attempt

    async def scenario() -> None:
        async with sim.client() as db:
            assert await db.run(body) == 3

    sim.run(scenario())


# ---- cancellation and closing ---------------------------------------------------------------------------------------


@pytest.mark.usefixtures("two_phases")
@pytest.mark.parametrize("after_round_trips", [0.5, 1.5, 2.5])
def test_a_cancelled_commit_is_rolled_back_unless_it_was_sent(after_round_trips: float) -> None:
    """Once the commit was sent, its outcome is unknown."""
    sim = three_regions(live_clock=True)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.get_many(KEYS)
            tx = db.begin()

            async def write() -> None:
                async with tx:
                    await put_all(tx)

            writing = asyncio.ensure_future(write())
            await asyncio.sleep((1 + after_round_trips) * ROUND_TRIP_S)  # the first round trip is for start_ts
            writing.cancel()
            with pytest.raises(asyncio.CancelledError):
                await writing
            assert tx.outcome == ("rolled_back" if after_round_trips < 2 else "unknown")
            await asyncio.sleep(0.5)
            if tx.outcome == "rolled_back":
                assert locks_of(sim) == []
                assert await db.get_many(KEYS) == {}
            else:
                found = await db.get_many(KEYS)
                assert found in ({}, dict.fromkeys(KEYS, b"v"))

    sim.run(scenario())


@pytest.mark.usefixtures("own_secondaries")
def test_close_waits_until_secondaries_are_committed() -> None:
    sim = three_regions()

    async def scenario() -> None:
        db = sim.client()
        await asyncio.gather(*(db.run(put_all, b"v", [b"a%d" % i, b"z%d" % i]) for i in range(50)))
        await db.close()
        assert sim.cluster.count(Kind.KV_ONE_PHASE) == 50 and sim.cluster.locks() == 0

    sim.run(scenario())


@pytest.mark.pure_python
@pytest.mark.usefixtures("own_secondaries")
def test_a_full_cleanup_queue_makes_the_caller_clean_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the queue of the background cleanup is full, a commit returns only after its secondaries are committed."""
    monkeypatch.setattr(background_commits, "QUEUE_MAX", 0)
    sim = three_regions()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.get_many(KEYS)
            async with db.begin() as tx:
                await put_all(tx)
                began = sim.now()
            assert sim.now() - began == pytest.approx(3 * ROUND_TRIP_S)
            assert sim.cluster.count(Kind.KV_COMMIT) == 2
            with pytest.raises(nokv.ConflictError):
                async with db.begin() as tx:
                    await put_all(tx)
                    await db.put(b"z", b"first")
            assert locks_of(sim) == []
            assert await db.get_many(KEYS) == {b"a": b"v", b"k": b"v", b"z": b"first"}

    sim.run(scenario())


@pytest.mark.usefixtures("own_secondaries")
def test_close_ends_in_time_if_secondaries_cannot_be_committed() -> None:
    sim = three_regions()

    async def scenario() -> None:
        db = sim.client()
        await db.get_many(KEYS)
        async with db.begin() as tx:
            await put_all(tx)
            sim.cluster.rule(
                lambda received: Fault.LOSE_REQUEST if received.region_id == 3 and _is_commit(received) else None
            )
        began = sim.now()
        await db.close(timeout=0.7)
        assert sim.now() - began == pytest.approx(0.7, abs=0.01)

    sim.run(scenario())


def _is_commit(received: ReceivedRequest) -> bool:
    return received.kind == Kind.KV_COMMIT


# ---- rules for programs ---------------------------------------------------------------------------------------------


def test_a_transaction_has_one_call_at_a_time_and_ends_once() -> None:
    sim = three_regions()

    async def scenario() -> None:
        async with sim.client() as db:
            tx = db.begin()
            with pytest.raises(nokv.UsageError, match="enter its with block"):
                tx.start_ts  # noqa: B018
            with pytest.raises(nokv.UsageError, match="enter its with block"):
                await tx.get(b"a")
            async with tx:
                assert physical_ms(Ts(tx.start_ts)) > 0
                calls = (tx.get(b"a"), tx.put(b"a", b"v"), tx.commit(), tx.get_many([b"a"]), tx.lock(b"a"))
                first, *others = await asyncio.gather(*calls, return_exceptions=True)
                assert first is None and all(isinstance(error, nokv.WrongThreadError) for error in others)
                scan = tx.scan()
                await tx.put(b"a", b"v")
                await tx.commit()
                with pytest.raises(nokv.TxnClosedError):
                    await anext(scan)
            for call in (tx.get(b"a"), tx.put(b"a", b"v"), tx.delete(b"a"), tx.commit(), tx.rollback(), tx.lock(b"a")):
                with pytest.raises(nokv.TxnClosedError):
                    await call
            with pytest.raises(nokv.UsageError, match="already entered"):
                await tx.__aenter__()
            async with db.begin() as tx:
                await tx.put(b"a", b"never")
                await tx.rollback()
            assert tx.outcome == "rolled_back"
            assert await db.get(b"a") == b"v"

    sim.run(scenario())


def test_functions_cannot_end_a_managed_transaction() -> None:
    sim = three_regions()

    async def commits(tx: nokv.AsyncTxn) -> None:
        await tx.commit()

    async def rolls_back(tx: nokv.AsyncTxn) -> None:
        await tx.rollback()

    async def scenario() -> None:
        async with sim.client() as db:
            for body in (commits, rolls_back):
                with pytest.raises(nokv.UsageError):
                    await db.run(body)

    sim.run(scenario())


def test_transaction_limits_are_checked_before_anything_is_sent() -> None:
    """The error has the limit and the actual value. The transaction continues without the refused write."""
    sim = three_regions()
    sim.cluster.limits |= {"txn_keys_max": 3, "txn_bytes_max": 100, "commit_keys_max": 3, "commit_bytes_max": 100}

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            async with db.begin() as tx:
                await put_all(tx)
                with pytest.raises(nokv.LimitError) as caught:
                    await tx.put(b"more", b"v")
                assert (caught.value.what, caught.value.limit, caught.value.actual) == ("txn_keys_max", 3, 4)
                with pytest.raises(nokv.LimitError, match="txn_bytes_max"):
                    await tx.put(b"a", b"x" * 100)
                assert tx.size_bytes == 6
                await tx.put(b"a", b"x" * 90)
                assert tx.size_bytes == 95
                with pytest.raises(nokv.UsageError):
                    await tx.put(b"", b"v")
                with pytest.raises(TypeError):
                    await tx.put("a", b"v")  # type: ignore[arg-type]
            assert await db.get(b"a") == b"x" * 90
            assert await db.get(b"more") is None

    sim.run(scenario())


def test_the_deadline_of_a_transaction_limits_every_call_in_it() -> None:
    sim = three_regions()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.get_many(KEYS)
            sim.net.stalled.add(StoreId(2))
            for begin in (lambda: db.begin(timeout=1.5), db.begin):
                began = sim.now()
                with pytest.raises(nokv.TimeoutError) as caught, nokv.deadline(1.5):
                    async with begin() as tx:
                        await tx.get(b"k")
                assert caught.value.outcome == "not_applied"
                assert sim.now() - began == pytest.approx(1.5, abs=0.1)
            with pytest.raises(nokv.UsageError):
                db.begin(timeout=0)

    sim.run(scenario())
