"""Transactions that need many requests. Low limits make their windows small."""

import asyncio
from contextlib import nullcontext

import pytest

import nokv
from nokv.mvcc.limits import APPLY_LIMITS
from nokv.proto import kv
from nokv.proto.errors import LimitExceeded, RolledBack
from nokv.proto.frame import Kind
from tests.client.fakes.fake_cluster import FakeCluster, Fault
from tests.client.fakes.simulation import Simulation

KEYS = [b"%03d" % number for number in range(400)]
LIMITS = {"txn_keys_max": 5, "txn_bytes_max": 1000, "commit_keys_max": len(KEYS), "commit_bytes_max": 10_000}
WINDOW_KEYS = 40


@pytest.fixture
def sim() -> Simulation:
    return Simulation(FakeCluster(cuts=(b"200",), limits=dict(LIMITS)))


def put_all(sim: Simulation, pairs: dict[bytes, bytes]) -> None:
    """Run one transaction, and check its result after the cleanup."""

    async def scenario() -> None:
        async with sim.client() as db:
            try:
                await db.attempts(timeout=600.0, max_attempts=1).run(nokv.AsyncTxn.put_many, pairs)
            finally:
                await asyncio.sleep(60)
            assert sim.cluster.locks() == 0
            assert await db.get_many(KEYS) == pairs

    sim.run(scenario())


@pytest.mark.parametrize(("keys", "value_bytes", "request_keys"), [(400, 1, 5), (6, 1, 5), (4, 900, 1), (10, 900, 1)])
def test_each_request_keeps_its_limits(sim: Simulation, keys: int, value_bytes: int, request_keys: int) -> None:
    put_all(sim, dict.fromkeys(KEYS[:keys], bytes(value_bytes)))
    sizes = [len(request.mutations) for request in sim.cluster.requests(Kind.KV_PREWRITE)]
    assert (sum(sizes), max(sizes), sim.cluster.locks()) == (keys, request_keys, 0)


@pytest.mark.parametrize(("value_bytes", "name"), [(1, "commit_keys_max"), (100, "commit_bytes_max")])
def test_a_transaction_beyond_a_limit_sends_nothing(sim: Simulation, value_bytes: int, name: str) -> None:
    with pytest.raises(nokv.LimitError, match=name):
        put_all(sim, dict.fromkeys([*KEYS, b"last"], bytes(value_bytes)))
    assert not sim.cluster.count(Kind.KV_PREWRITE)


def test_a_refusal_rolls_back_the_earlier_windows_and_sends_no_later_one(sim: Simulation) -> None:
    sim.cluster.fail_next(Kind.KV_PREWRITE, *[None] * 20, LimitExceeded("value_bytes_max", 0, 1))
    with pytest.raises(nokv.LimitError):
        put_all(sim, dict.fromkeys(KEYS, b"v"))
    undone = {key for request in sim.cluster.requests(Kind.KV_BATCH_ROLLBACK) for key in request.keys}
    assert (undone, sim.cluster.locks()) == (set(KEYS[: 3 * WINDOW_KEYS]), 0)


def test_a_slow_cleanup_continues_while_it_makes_progress(sim: Simulation) -> None:
    sim.cluster.fail_next(Kind.KV_COMMIT, None, *[Fault.LOSE_REQUEST, *[None] * 8] * 10)
    put_all(sim, dict.fromkeys(KEYS, b"v"))
    assert sim.cluster.locks() == 0


def test_requests_that_time_out_together_double_the_next_attempt_once(sim: Simulation) -> None:
    sim.cluster.fail_next(Kind.KV_PREWRITE, *[Fault.LOSE_REQUEST] * 16)

    async def scenario() -> None:
        async with sim.client() as db:
            began_s = asyncio.get_running_loop().time()
            await db.attempts(timeout=600.0).run(nokv.AsyncTxn.put_many, dict.fromkeys(KEYS, b"v"))
            assert 3 <= asyncio.get_running_loop().time() - began_s < 6

    sim.run(scenario())


@pytest.mark.parametrize(("written_bytes", "is_large"), [(10, False), (600_000, True)])
def test_the_reads_of_a_large_transaction_have_its_timeout(written_bytes: int, is_large: bool) -> None:
    sim = Simulation(FakeCluster())

    async def write_and_read(tx: nokv.AsyncTxn) -> None:
        await tx.put_many(dict.fromkeys(KEYS[:3], bytes(written_bytes)))
        sim.cluster.fail_next(Kind.KV_GET, *[Fault.LOSE_REQUEST] * 8)
        await tx.get(b"other")

    async def scenario() -> None:
        async with sim.client() as db:
            with nullcontext() if is_large else pytest.raises(nokv.TimeoutError):
                await db.attempts(timeout=600.0, max_attempts=1).run(write_and_read)

    sim.run(scenario())


def test_a_commit_that_outlasts_the_locks_of_a_user_names_the_limit(sim: Simulation) -> None:
    sim.cluster.fail_next(Kind.KV_PREWRITE, *[None] * 15, Fault.LOSE_REQUEST, Fault.LOSE_REQUEST)
    sim.cluster.fail_next(Kind.KV_TXN_HEARTBEAT, LimitExceeded("lock_life_ms_max", 25_000, 26_000))
    sim.cluster.fail_next(Kind.KV_COMMIT, RolledBack(KEYS[0], sim.cluster.next_ts()))
    with pytest.raises(nokv.LimitError, match="lock_life_ms_max") as caught:
        put_all(sim, dict.fromkeys(KEYS, b"v"))
    assert (caught.value.outcome, sim.cluster.locks()) == ("not_applied", 0)


def test_a_reader_resolves_only_one_page_of_left_locks() -> None:
    sim, keys = Simulation(cluster := FakeCluster()), [b"%04d" % number for number in range(9000)]
    epoch, start_ts = cluster.region_of(keys[0]).epoch, cluster.next_ts()
    puts = tuple(kv.Mutation(kv.MutationOp.PUT, key, b"v") for key in keys)
    cluster.apply(kv.PrewriteRequest(epoch, puts, keys[0], start_ts, 3000, txn_size=len(keys)))
    cluster.apply(kv.CommitRequest(epoch, (keys[0],), start_ts, cluster.next_ts()))

    async def scenario() -> None:
        async with sim.client() as db:
            assert await db.get(keys[4500]) == b"v"

    sim.run(scenario())
    assert cluster.locks() == len(keys) - 1 - APPLY_LIMITS.resolve_visited_max
