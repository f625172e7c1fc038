"""Batches of concurrent single-key calls: one request per region, but a result, an error and a deadline for each
call."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

import nokv
from nokv.client.batching.async_coalescer import WAIT_CALLS_MIN, WAIT_LIMIT_S_MIN
from nokv.client.batching.write_ids import BLOCK_SIZE
from nokv.client.calls.contention import tenant
from nokv.mvcc.evaluate import evaluate
from nokv.proto.errors import DiskFull, KeyIsLocked, ServerIsBusy
from nokv.proto.frame import Kind
from nokv.proto.ids import StoreId
from nokv.proto.kv import BatchGetRequest, Mutation, MutationOp
from tests.client.fakes.fake_cluster import FakeCluster, Fault, ReceivedRequest
from tests.client.fakes.simulation import LATENCY_S, Simulation

KEYS = [b"%c%d" % (97 + number % 26, number) for number in range(52)]


def written(sim: Simulation) -> list[list[bytes]]:
    """The keys of each write request."""
    requests: list[Any] = sim.cluster.requests(Kind.KV_ONE_PHASE)
    return [[mutation.key for mutation in request.mutations] for request in requests]


def test_concurrent_calls_share_one_request_per_region() -> None:
    sim = Simulation(FakeCluster(cuts=(b"m",)))

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            await asyncio.gather(*(db.put(key, b"v" + key) for key in KEYS))
            assert await asyncio.gather(*(db.get(key) for key in [*KEYS, b"none"])) == [b"v" + key for key in KEYS] + [
                None
            ]
            await asyncio.gather(*(db.delete(key) for key in KEYS))
            assert await asyncio.gather(*(db.exists(key) for key in KEYS)) == [False] * len(KEYS)

    sim.run(scenario())
    assert [len(keys) for keys in written(sim)] == [24, 28, 24, 28]
    assert sim.cluster.tso_batches == [2 + BLOCK_SIZE] * 2
    assert (sim.cluster.count(Kind.KV_BATCH_GET), sim.cluster.count(Kind.KV_GET)) == (4, 0)


def test_a_single_call_is_sent_separately() -> None:
    sim = Simulation(FakeCluster(cuts=(b"m",)))

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            await db.put(b"a", b"1")
            assert await db.get(b"a") == b"1"
            assert await asyncio.gather(db.get(b"a"), db.get(b"z")) == [b"1", None]
            with nokv.deadline(1.0):  # too little time for a batch
                assert await asyncio.gather(db.get(b"a"), db.get(b"a")) == [b"1", b"1"]
            await asyncio.gather(db.put(b"a", b"x" * 5000), db.put(b"b", b"x" * 5000))

    sim.run(scenario())
    assert sim.cluster.count(Kind.KV_BATCH_GET) == 0
    assert written(sim) == [[b"a"], [b"a"], [b"b"]]


async def put_after(db: nokv.AsyncClient, seconds: float, key: bytes) -> None:
    await asyncio.sleep(seconds)
    await db.put(key, b"v")


def test_calls_wait_for_the_next_batch_while_many_are_in_flight() -> None:
    """The waiting calls are sent together when the earlier ones are answered."""
    sim = Simulation(FakeCluster(cuts=(b"m",)))

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            first_calls = (db.put(b"%d" % number, b"v") for number in range(WAIT_CALLS_MIN))
            others = (put_after(db, LATENCY_S * at / 10, key) for at, key in enumerate((b"a", b"x", b"b", b"y"), 1))
            await asyncio.gather(*first_calls, *others)

    sim.run(scenario())
    assert [len(keys) for keys in written(sim)] == [WAIT_CALLS_MIN, 2, 2]


def test_calls_that_are_alone_for_their_regions_form_rounds_too() -> None:
    """A call that starts while a round is in flight is sent with the next calls of that round's tasks."""
    keys = [b"%c" % letter for letter in b"abcdefghijklmnopqrstuvwxyz"[: WAIT_CALLS_MIN + 1]]
    sim = Simulation(FakeCluster(cuts=tuple(keys[1:])))

    async def scenario() -> None:
        async with sim.client() as db:

            async def put_twice(key: bytes) -> None:
                await db.put(key, b"1")
                await db.put(key, b"2")

            await db.connect()
            await asyncio.gather(*map(put_twice, keys[1:]), put_after(db, LATENCY_S / 10, keys[0]))

    sim.run(scenario())
    assert sim.cluster.tso_batches == [WAIT_CALLS_MIN + BLOCK_SIZE, WAIT_CALLS_MIN + 1 + BLOCK_SIZE]


def test_calls_without_an_answer_delay_only_the_next_round() -> None:
    sim = Simulation()
    sim.cluster.rule(lambda received: Fault.LOSE_REQUEST if b"stalled" in received.body else None)

    async def scenario() -> float:
        async with sim.client(timeout=3.0) as db:
            await db.connect()
            stalled = [asyncio.create_task(db.put(b"%d" % number, b"stalled")) for number in range(WAIT_CALLS_MIN)]
            await put_after(db, LATENCY_S, b"a")
            began = sim.now()
            await db.put(b"a", b"again")
            took_s = sim.now() - began
            await asyncio.gather(*stalled, return_exceptions=True)
            return took_s

    assert sim.run(scenario()) < WAIT_LIMIT_S_MIN


def test_a_batch_without_an_answer_delays_new_calls_only_briefly() -> None:
    sim = Simulation()

    def stall(received: ReceivedRequest) -> Fault | None:
        return Fault.LOSE_REQUEST if received.kind == Kind.KV_ONE_PHASE and b"stalled" in received.body else None

    sim.cluster.rule(stall)

    async def scenario() -> float:
        async with sim.client(timeout=3.0) as db:
            await db.connect()
            first_calls = [asyncio.create_task(db.put(b"%d" % number, b"stalled")) for number in range(WAIT_CALLS_MIN)]
            began = sim.now()
            await asyncio.gather(*(put_after(db, LATENCY_S, key) for key in (b"a", b"b")))
            took_s = sim.now() - began
            await asyncio.gather(*first_calls, return_exceptions=True)
            return took_s

    assert WAIT_LIMIT_S_MIN <= sim.run(scenario()) < WAIT_LIMIT_S_MIN + 10 * LATENCY_S


def test_a_call_cancelled_before_its_batch_is_sent_writes_nothing() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            first_calls = [asyncio.create_task(db.put(b"%d" % number, b"v")) for number in range(WAIT_CALLS_MIN)]
            late = [asyncio.create_task(put_after(db, LATENCY_S / 10, key)) for key in (b"a", b"b", b"c")]
            await asyncio.sleep(LATENCY_S / 2)
            late[1].cancel()
            await asyncio.gather(*first_calls, *late, return_exceptions=True)
            assert await db.get_many([b"a", b"b", b"c"]) == {b"a": b"v", b"c": b"v"}

    sim.run(scenario())


def test_the_later_of_two_concurrent_writes_to_a_key_wins() -> None:
    """Concurrent calls may take effect in any order."""
    sim = Simulation()

    async def scenario() -> bytes | None:
        async with sim.client() as db:
            await db.connect()
            await asyncio.gather(db.put(b"k", b"1"), db.put(b"other", b"1"), db.delete(b"k"), db.put(b"k", b"2"))
            return await db.get(b"k")

    assert sim.run(scenario()) == b"2"
    assert written(sim) == [[b"k", b"other"]]


def test_a_locked_key_delays_only_its_own_call() -> None:
    """Only the call for the locked key waits until the lock expires."""
    sim = Simulation()
    lock = KeyIsLocked(b"locked", b"primary", sim.cluster.next_ts(), 0, 0, sim.cluster.next_ts())
    until = sim.now() + 0.5
    ended: dict[str, float] = {}

    def locked(received: ReceivedRequest) -> KeyIsLocked | None:
        request: Any = received.decoded() if received.kind == Kind.KV_ONE_PHASE else None
        met = request is not None and any(mutation.key == b"locked" for mutation in request.mutations)
        return lock if met and sim.now() < until else None

    sim.cluster.rule(locked)

    async def note(name: str, call: Any) -> Any:
        began = sim.now()
        result = await call
        ended[name] = sim.now() - began
        return result

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            keys = [b"a", b"locked", b"z"]
            await asyncio.gather(*(note(f"put {key.decode()}", db.put(key, b"v")) for key in keys))
            assert await asyncio.gather(*(db.get(key) for key in keys)) == [b"v"] * 3

    sim.run(scenario())
    assert ended["put a"] == ended["put z"] < 10 * LATENCY_S
    assert 0.5 < ended["put locked"] < 2.0
    assert written(sim)[:2] == [[b"a", b"locked", b"z"], [b"a", b"z"]]


def test_a_read_of_a_locked_key_leaves_the_batch() -> None:
    sim = Simulation()
    sim.cluster.put([(b"a", b"1"), (b"b", b"2"), (b"c", b"3")])
    lock = KeyIsLocked(b"b", b"b", sim.cluster.next_ts(), 0, 0, sim.cluster.next_ts())
    sim.cluster.fail_next(Kind.KV_BATCH_GET, lock)

    async def scenario() -> list[bytes | None]:
        async with sim.client() as db:
            await db.connect()
            return list(await asyncio.gather(*(db.get(key) for key in (b"a", b"b", b"c"))))

    assert sim.run(scenario()) == [b"1", b"2", b"3"]
    received: list[Any] = sim.cluster.requests(Kind.KV_BATCH_GET)
    assert [request.keys for request in received if isinstance(request, BatchGetRequest)] == [
        (b"a", b"b", b"c"),
        (b"a", b"c"),
    ]


def test_a_throttled_key_delays_only_its_own_call() -> None:
    sim = Simulation()
    until = sim.now() + 0.5

    def throttled(received: ReceivedRequest) -> ServerIsBusy | None:
        request: Any = received.decoded() if received.kind == Kind.KV_ONE_PHASE else None
        met = request is not None and any(mutation.key == b"hot" for mutation in request.mutations)
        left_s = until - sim.now()
        return ServerIsBusy("limits.key_writes_per_s_max", int(left_s * 1000), b"hot") if met and left_s > 0 else None

    sim.cluster.rule(throttled)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            hot = asyncio.create_task(db.put(b"hot", b"v"))
            await asyncio.gather(db.put(b"a", b"v"), db.put(b"z", b"v"))
            assert sim.now() < until
            await hot
            assert sim.now() >= until

    sim.run(scenario())
    assert written(sim)[:2] == [[b"hot", b"a", b"z"], [b"a", b"z"]]


def test_a_full_disk_accepts_the_deletes_of_a_refused_batch() -> None:
    sim = Simulation()
    sim.cluster.put([(b"a", b"1"), (b"b", b"2")])

    def full(received: ReceivedRequest) -> DiskFull | None:
        request: Any = received.decoded() if received.kind == Kind.KV_ONE_PHASE else None
        puts = request is not None and any(mutation.op != MutationOp.DELETE for mutation in request.mutations)
        return DiskFull(StoreId(1), 10, 100) if puts else None

    sim.cluster.rule(full)

    async def scenario() -> None:
        async with sim.client(timeout=5.0) as db:
            await db.connect()
            put = asyncio.create_task(db.put(b"c", b"3"))
            began = sim.now()
            await asyncio.gather(db.delete(b"a"), db.delete(b"b"))
            assert sim.now() - began < 10 * LATENCY_S
            with pytest.raises(nokv.TimeoutError) as caught:
                await put
            assert caught.value.outcome == "not_applied"
            assert await db.get_many([b"a", b"b", b"c"]) == {}

    sim.run(scenario())
    assert len(written(sim)[0]) == 3, "they were in one batch"


def test_a_failed_batch_is_repeated_and_reported_to_the_hooks_of_every_call() -> None:
    sim = Simulation()
    reported: list[str] = []
    traces: set[str] = set()

    class Hooks:
        def start(self, operation: str) -> None:
            reported.append(f"start {operation}")

        def retry(self, operation: str, attempt: int, cause: nokv.NokvError, delay_s: float, trace: str) -> None:
            reported.append(f"retry {operation} {type(cause).__name__}")
            traces.add(trace)

        def end(self, operation: str, elapsed_s: float, error: BaseException | None, trace: str) -> None:
            reported.append(f"end {operation} {error}")
            if operation == "put":
                traces.add(trace)

        def commit(self, start_ts: int, outcome: str, elapsed_s: float) -> None:
            reported.append("commit")

    sim.cluster.fail_next(Kind.KV_ONE_PHASE, ServerIsBusy("test", 10), Fault.LOSE_REPLY)

    async def scenario() -> None:
        async with sim.client(hooks=(Hooks(),)) as db:
            await db.connect()
            reported.clear()
            await asyncio.gather(db.put(b"a", b"1"), db.put(b"b", b"2"))
            assert await db.get_many([b"a", b"b"]) == {b"a": b"1", b"b": b"2"}

    sim.run(scenario())
    requests: list[Any] = sim.cluster.requests(Kind.KV_ONE_PHASE)
    assert {(request.start_ts, len(request.mutations)) for request in requests} == {(requests[0].start_ts, 2)}
    assert reported[:2] == ["start put"] * 2
    retries = [line for line in reported if line.startswith("retry")]
    assert retries[:4] == ["retry put BusyError"] * 2 + ["retry put ConnectError"] * 2
    assert reported.count("end put None") == 2
    received = {f"{one.trace:08x}" for one in sim.cluster.received if one.kind == Kind.KV_ONE_PHASE}
    assert received == traces and len(traces) == 1, "the calls of a batch share a trace"


def test_calls_succeed_if_a_split_separates_their_batch() -> None:
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            sim.cluster.split(b"m")
            await asyncio.gather(*(db.put(key, b"v") for key in KEYS))
            sim.cluster.split(b"c")
            assert await asyncio.gather(*(db.get(key) for key in KEYS)) == [b"v"] * len(KEYS)

    sim.run(scenario())


def test_each_call_of_a_batch_keeps_its_own_deadline() -> None:
    """Without an answer, each call ends at its deadline, and its error says that the write may be applied."""
    sim = Simulation()
    sim.cluster.rule(lambda received: Fault.LOSE_REPLY if received.kind == Kind.KV_ONE_PHASE else None)

    async def bounded(db: nokv.AsyncClient, key: bytes, seconds: float) -> tuple[float, str]:
        began = sim.now()
        with nokv.deadline(seconds), pytest.raises(nokv.TimeoutError) as caught:
            await db.put(key, b"v")
        assert caught.value.region == 1
        return round(sim.now() - began, 1), caught.value.outcome

    async def scenario() -> list[tuple[float, str]]:
        async with sim.client() as db:
            await db.connect()
            calls = (bounded(db, b"%d" % number, seconds) for number, seconds in enumerate((2.5, 4.0, 3.0)))
            return list(await asyncio.gather(*calls))

    assert sim.run(scenario()) == [(2.5, "unknown"), (4.0, "unknown"), (3.0, "unknown")]


def test_unanswered_reads_have_the_outcome_not_applied() -> None:
    sim = Simulation()
    sim.cluster.rule(lambda received: Fault.LOSE_REQUEST if received.kind == Kind.KV_BATCH_GET else None)

    async def scenario() -> list[Any]:
        async with sim.client(timeout=3.0) as db:
            await db.connect()
            return list(await asyncio.gather(db.get(b"a"), db.get(b"b"), return_exceptions=True))

    errors = sim.run(scenario())
    assert [(type(error), error.outcome) for error in errors] == [(nokv.TimeoutError, "not_applied")] * 2


def test_a_batch_is_not_repeated_after_all_its_calls_have_ended() -> None:
    sim = Simulation()
    received: list[float] = []

    def silent(one: ReceivedRequest) -> Fault | None:
        if one.kind != Kind.KV_ONE_PHASE:
            return None
        received.append(sim.now())
        return Fault.LOSE_REQUEST

    sim.cluster.rule(silent)

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            calls = [asyncio.ensure_future(db.put(b"%d" % number, b"v")) for number in range(3)]
            await asyncio.sleep(0.1)
            assert len(received) == 1
            calls[0].cancel()
            await asyncio.sleep(1.5)
            assert len(received) > 1, "two calls still wait"
            for call in calls:
                call.cancel()
            so_far = len(received)
            await asyncio.sleep(10)
            assert len(received) == so_far
            assert await db.get(b"k") is None

    sim.run(scenario())


@pytest.mark.parametrize("cancelled", [False, True])
def test_a_write_reported_as_not_applied_is_never_applied_later(cancelled: bool) -> None:
    """The next attempt of the batch must not contain the write of an ended call. It could overwrite a later one."""
    sim = Simulation()
    leaderless = [True]
    sim.cluster.rule(
        lambda received: ServerIsBusy("no leader") if received.kind == Kind.KV_ONE_PHASE and leaderless[0] else None
    )

    async def scenario() -> tuple[bytes | None, bytes | None]:
        async with sim.client(timeout=20.0) as db:
            await db.connect()
            other = asyncio.create_task(db.put(b"j", b"other"))
            third = asyncio.create_task(db.put(b"i", b"third"))
            if cancelled:
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(2.5):
                        await db.put(b"k", b"old")
            else:
                with nokv.deadline(2.5), pytest.raises(nokv.NokvError) as caught:
                    await db.put(b"k", b"old")
                assert caught.value.outcome == "not_applied"
            leaderless[0] = False
            await db.put(b"k", b"new")
            await asyncio.gather(other, third)
            return await db.get(b"k"), await db.get(b"j")

    assert sim.run(scenario()) == (b"new", b"other")


@pytest.mark.parametrize("fault", [Fault.LOSE_REQUEST, Fault.LOSE_REPLY])
@pytest.mark.parametrize("cancelled", [False, True])
def test_an_abandoned_write_never_overwrites_a_later_one(cancelled: bool, fault: Fault) -> None:
    """The write may be applied or not. The next attempt of the batch must not apply it after a later write."""
    sim = Simulation()
    sim.cluster.fail_next(Kind.KV_ONE_PHASE, fault, fault)

    async def scenario() -> dict[bytes, bytes]:
        async with sim.client(timeout=20.0) as db:
            await db.connect()
            others = [asyncio.create_task(db.put(key, b"other")) for key in (b"i", b"j")]
            if cancelled:
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(2.5):
                        await db.put(b"k", b"old")
            else:
                with nokv.deadline(2.5), pytest.raises(nokv.TimeoutError) as caught:
                    await db.put(b"k", b"old")
                assert caught.value.outcome == "unknown"
            await db.put(b"k", b"new")
            await asyncio.gather(*others)
            return await db.get_many([b"i", b"j", b"k"])

    assert sim.run(scenario()) == {b"i": b"other", b"j": b"other", b"k": b"new"}
    requests: list[Any] = sim.cluster.requests(Kind.KV_ONE_PHASE)
    assert len({request.start_ts for request in requests if len(request.mutations) > 1}) == 1, "one write to the store"


@pytest.mark.parametrize("no_free_slot", [False, True])
def test_a_call_cancelled_before_its_request_is_sent_is_left_out(no_free_slot: bool) -> None:
    """The request waits for the handshake of the leader's node, or for a free slot of max_inflight."""
    sim = Simulation()
    sim.cluster.set_leader(1, 2)
    sim.cluster.fail_next(Kind.KV_GET, Fault.LOSE_REQUEST)

    async def scenario() -> dict[bytes, bytes]:
        async with sim.client(max_inflight=1) as db, sim.client() as other:
            await other.put(b"k", b"first")
            await db.connect()
            tasks = []
            if no_free_slot:
                tasks.append(asyncio.create_task(db.get(b"slow")))
                await asyncio.sleep(10 * LATENCY_S)
            else:
                sim.net.handshake_s = 0.9
            tasks.append(asyncio.create_task(db.put(b"j", b"other")))
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.3):
                    await db.put(b"k", b"old")
            await other.put(b"k", b"new")
            await asyncio.gather(*tasks)
            return await other.get_many([b"j", b"k"])

    assert sim.run(scenario()) == {b"j": b"other", b"k": b"new"}


def test_the_outcome_is_checked_with_a_key_that_is_still_in_the_batch() -> None:
    """The status check must name a key of the attempt that may have been applied."""
    sim = Simulation()
    faults = [Fault.LOSE_REQUEST, Fault.LOSE_REPLY]
    leader = StoreId(1)
    sim.cluster.rule(
        lambda received: (
            faults.pop(0) if faults and (received.kind, received.store_id) == (Kind.KV_ONE_PHASE, leader) else None
        )
    )

    async def scenario() -> None:
        async with sim.client(timeout=20.0) as db:
            await db.connect()
            left = asyncio.create_task(db.put(b"a", b"left"))
            others = [asyncio.create_task(db.put(key, b"other")) for key in (b"i", b"j")]
            await asyncio.sleep(0.5)
            left.cancel()
            await asyncio.sleep(1.0)
            sim.cluster.split(b"j")
            await asyncio.gather(*others)
            assert await db.get_many([b"a", b"i", b"j"]) == {b"i": b"other", b"j": b"other"}

    sim.run(scenario())
    assert sim.cluster.count(Kind.KV_CHECK_TXN_STATUS) == 2
    assert [b"i"] not in written(sim), "no call was repeated separately"


@pytest.mark.parametrize("is_split", [False, True], ids=["answered", "lost before a split"])
def test_a_foreign_commit_with_the_start_ts_of_a_batch_loses_none_of_its_writes(is_split: bool) -> None:
    sim = Simulation()

    def commit_first_key(received: ReceivedRequest) -> Fault | None:
        if received.kind != Kind.KV_ONE_PHASE or sim.cluster.count(Kind.KV_ONE_PHASE) > 1:
            return None
        request = sim.cluster.requests(Kind.KV_ONE_PHASE)[0]
        foreign = replace(request, mutations=(Mutation(MutationOp.PUT, b"a", b"foreign"),))
        evaluate(sim.cluster.engine, foreign, commit_ts=request.start_ts + 1)
        if not is_split:
            return None
        sim.cluster.split(b"m")
        return Fault.LOSE_REQUEST

    async def scenario() -> dict[bytes, bytes]:
        async with sim.client() as db:
            await db.connect()
            sim.cluster.rule(commit_first_key)
            await asyncio.gather(db.put(b"a", b"own"), db.put(b"z", b"own"))
            return await db.get_many([b"a", b"z"])

    assert sim.run(scenario()) == {b"a": b"own", b"z": b"own"}
    assert written(sim)[0] == [b"a", b"z"]


def test_writes_of_different_tenants_do_not_share_a_request() -> None:
    sim = Simulation()

    async def put_as(db: nokv.AsyncClient, key: bytes) -> None:
        tenant.set(key[:1].decode())
        await db.put(key, b"v")

    async def scenario() -> None:
        async with sim.client() as db:
            await db.connect()
            await asyncio.gather(*(put_as(db, key) for key in (b"a1", b"b1", b"a2", b"b2")))

    sim.run(scenario())
    assert written(sim) == [[b"a1", b"a2"], [b"b1", b"b2"]]


@pytest.mark.parametrize("turns", range(6))
def test_closing_the_client_ends_a_call_at_every_stage(turns: int) -> None:
    """One of the stages is the wait for a timestamp that was not requested yet."""
    sim = Simulation()

    async def scenario() -> object:
        db = sim.client()
        await db.connect()
        call = asyncio.ensure_future(db.put(b"k", b"v"))
        for _ in range(turns):
            await asyncio.sleep(0)
        await db.close(timeout=0)
        return (await asyncio.gather(asyncio.wait_for(call, 5.0), return_exceptions=True))[0]

    assert isinstance(sim.run(scenario()), nokv.ClientClosedError)


def test_a_cancelled_close_still_closes_the_client() -> None:
    sim = Simulation()
    sim.cluster.rule(lambda received: Fault.LOSE_REQUEST if received.kind == Kind.KV_GET else None)

    async def scenario() -> object:
        db = sim.client(timeout=60)
        await db.connect()
        call = asyncio.ensure_future(db.get(b"k"))
        await asyncio.sleep(0.1)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1.0):
                await db.close(timeout=30)
        return (await asyncio.gather(asyncio.wait_for(call, 5.0), return_exceptions=True))[0]

    assert isinstance(sim.run(scenario()), nokv.ClientClosedError)


def test_closing_the_client_ends_batched_calls() -> None:
    sim = Simulation()
    sim.cluster.rule(
        lambda received: Fault.LOSE_REQUEST if received.kind in (Kind.KV_ONE_PHASE, Kind.KV_BATCH_GET) else None
    )

    async def scenario() -> list[Any]:
        db = sim.client(timeout=60)
        await db.connect()
        calls = [asyncio.ensure_future(call) for key in (b"a", b"b") for call in (db.put(key, b"v"), db.get(key))]
        await asyncio.sleep(0.1)
        await db.close(timeout=0.5)
        return list(await asyncio.gather(*calls, return_exceptions=True))

    errors = sim.run(scenario())
    assert [type(error) for error in errors] == [nokv.ClientClosedError] * 4
    assert [error.outcome for error in errors] == ["unknown", "not_applied"] * 2
