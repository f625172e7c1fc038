"""After an unanswered request, only the primary's region proves that a write is not applied."""

import asyncio

import pytest

import nokv
from nokv.proto import errors, kv
from nokv.proto.coordination import decode_coordinated
from nokv.proto.fixed_texts import HANDED_BACK
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts
from tests.client.fakes.fake_cluster import COORDINATING, FakeCluster, Fault
from tests.client.fakes.simulation import Simulation

TOO_OLD = errors.SnapshotTooOld(Ts(1), Ts(2))


@pytest.fixture
def sim():
    return Simulation(FakeCluster(cuts=(b"h",), limits=dict(COORDINATING)))


def start_timestamps(cluster):
    """Those of all requests that lock or commit."""
    coordinated = [decode_coordinated(one.body) for one in cluster.received if one.kind == Kind.KV_COORDINATED]
    return {one.start_ts for one in (*coordinated, *cluster.requests(Kind.KV_PREWRITE))}


def lose_and_hand_back(cluster):
    """The first commit gets no answer, and its repetition is handed back with a lock on the primary. Returns a function
    that lets the first coordinator commit that lock."""
    seen = []

    @cluster.rule
    def answer(received):
        if received.kind != Kind.KV_COORDINATED or len(seen) == 2:
            return None
        seen.append(request := decode_coordinated(received.body))
        if len(seen) == 1:
            return Fault.LOSE_REQUEST
        cluster.apply(kv.PrewriteRequest(request.epoch, request.mutations, b"a", request.start_ts, 60_000))
        return errors.ServerIsBusy(HANDED_BACK)

    return lambda: cluster.apply(kv.CommitRequest(seen[0].epoch, (b"a", b"z"), seen[0].start_ts, cluster.next_ts()))


async def write_both(tx):
    await tx.put(b"a", b"%d" % tx.attempt)
    await tx.put(b"z", b"%d" % tx.attempt)


def test_a_commit_that_is_handed_back_after_a_lost_answer_is_rolled_back_before_it_fails(sim):
    commit_late = lose_and_hand_back(sim.cluster)

    async def scenario():
        async with sim.client() as db:
            with pytest.raises(nokv.ConflictError) as caught:
                async with db.begin() as tx:
                    await write_both(tx)
            assert caught.value.outcome == "not_applied"
            assert isinstance(commit_late(), errors.RolledBack)

    sim.run(scenario())
    assert sim.cluster.locks() == 0


def test_a_function_runs_again_only_after_the_rollback_of_its_handed_back_commit(sim):
    commit_late = lose_and_hand_back(sim.cluster)

    async def function(tx):
        if tx.attempt == 2:
            assert isinstance(commit_late(), errors.RolledBack)
        await write_both(tx)

    async def scenario():
        async with sim.client() as db:
            await db.run(function)
            return await db.get_many([b"a", b"z"])

    assert sim.run(scenario()) == {b"a": b"2", b"z": b"2"}


def test_a_write_keeps_its_start_timestamp_if_that_is_collected_after_a_lost_answer(sim):
    sim.cluster.fail_next(Kind.KV_COORDINATED, Fault.LOSE_REPLY, TOO_OLD)

    async def scenario():
        async with sim.client() as db:
            with pytest.raises(nokv.NokvError) as caught:
                await db.put_many({b"a": b"v", b"z": b"v"})
            return caught.value

    error = sim.run(scenario())
    assert (error.outcome, {error.start_ts}) == ("unknown", start_timestamps(sim.cluster))


def test_an_error_of_resolve_keeps_the_outcome_of_the_write_unknown(sim):
    sim.cluster.fail_next(Kind.KV_COORDINATED, Fault.LOSE_REPLY, TOO_OLD)
    sim.cluster.fail_next(Kind.KV_CHECK_TXN_STATUS, TOO_OLD)

    async def scenario():
        async with sim.client() as db:
            with pytest.raises(nokv.CommitUnknownError) as unknown:
                await db.run(write_both)
            with pytest.raises(nokv.SnapshotTooOldError) as caught:
                await unknown.value.resolve()
            return caught.value.outcome, await db.resolve(caught.value)

    outcome, commit_ts = sim.run(scenario())
    assert outcome == "unknown" and commit_ts


def test_a_write_whose_only_request_was_too_old_takes_a_new_start_timestamp(sim):
    sim.cluster.fail_next(Kind.KV_COORDINATED, TOO_OLD)

    async def scenario():
        async with sim.client() as db:
            await db.put_many({b"a": b"v", b"z": b"v"})

    sim.run(scenario())
    assert len(start_timestamps(sim.cluster)) == 2


@pytest.mark.parametrize("before", [(), (Fault.LOSE_REQUEST,)], ids=["first", "after a lost answer"])
def test_a_conflict_needs_no_further_request(sim, before):
    conflict = errors.WriteConflict(b"z", b"a", Ts(1), Ts(2), Ts(3))
    sim.cluster.fail_next(Kind.KV_COORDINATED, *before, conflict)

    async def scenario():
        async with sim.client() as db:
            with pytest.raises(nokv.ConflictError) as caught:
                async with db.begin() as tx:
                    await write_both(tx)
            return caught.value

    assert sim.run(scenario()).outcome == "not_applied"
    assert sim.cluster.count(Kind.KV_CHECK_TXN_STATUS) == sim.cluster.count(Kind.KV_BATCH_ROLLBACK) == 0


def test_a_conflict_of_a_range_deletion_says_nothing_about_its_lost_request(sim):
    sim.cluster.put([(b"a", b"v")])
    conflict = errors.WriteConflict(b"b", b"", Ts(1), Ts(1), Ts(3))
    sim.cluster.fail_next(Kind.KV_DELETE_RANGE, Fault.LOSE_REPLY, conflict, *[errors.ServerIsBusy("queue")] * 1000)

    async def scenario():
        async with sim.client() as db:
            with pytest.raises(nokv.TimeoutError) as caught:
                await db.delete_range(b"a", b"c")
            return caught.value.outcome, await db.get(b"a")

    assert sim.run(scenario()) == ("unknown", None)


def test_a_range_deletion_may_be_applied_if_a_late_request_could_delete_more_than_its_repetition(sim):
    sim.cluster.fail_next(Kind.KV_DELETE_RANGE, Fault.LOSE_REQUEST, None, errors.ServerFault("checksum", "damaged"))

    async def scenario():
        async with sim.client() as db:
            with pytest.raises(nokv.NokvError) as caught:
                await db.delete_range(b"a", b"z")
            return caught.value.outcome

    assert sim.run(scenario()) == "unknown"


def test_combined_writes_are_not_sent_again_if_a_hook_fails_after_a_lost_answer(sim):
    class Failing(nokv.Hooks):
        def retry(self, *_facts):
            raise RuntimeError("a faulty hook")

    async def scenario():
        async with sim.client(hooks=(Failing(),)) as db:
            await db.get(b"a")
            sim.cluster.fail_next(Kind.KV_ONE_PHASE, Fault.LOSE_REPLY)
            return await asyncio.gather(db.put(b"a", b"v"), db.put(b"b", b"v"), return_exceptions=True)

    assert [type(result) for result in sim.run(scenario())] == [RuntimeError] * 2
    assert sim.cluster.count(Kind.KV_ONE_PHASE) == 1


def test_a_loader_asks_for_the_outcome_of_a_lost_write_that_has_become_too_large_for_one_request(sim):
    keys = [b"a%d" % number for number in range(4)]

    async def scenario():
        async with sim.client(timeout=3) as db, sim.client() as other:
            loader = db.loader(dict.fromkeys(keys, b"loaded"))
            losing = sim.cluster.rule(lambda one: Fault.LOSE_REPLY if one.kind == Kind.KV_ONE_PHASE else None)
            with pytest.raises(nokv.NokvError):
                await loader.run()
            sim.cluster.rules.remove(losing)
            await other.put(keys[1], b"later")
            sim.cluster.limits["txn_keys_max"] = 2
            await db.current_limits()
            sim.cluster.fail_next(Kind.KV_ONE_PHASE, errors.LimitExceeded("txn_keys_max", 2, 4))

            await loader.run()
            return await other.get(keys[1])

    assert sim.run(scenario()) == b"later"


def test_a_reader_removes_a_lock_whose_transaction_is_older_than_garbage_collection(sim):
    put = kv.Mutation(kv.MutationOp.PUT, b"z", b"never")
    sim.cluster.apply(kv.PrewriteRequest(sim.cluster.region_of(b"z").epoch, (put,), b"a", Ts(16), 1))
    sim.cluster.rule(lambda one: TOO_OLD if one.kind == Kind.KV_CHECK_TXN_STATUS else None)

    async def scenario():
        async with sim.client() as db:
            return await db.get_many([b"z"])

    assert sim.run(scenario()) == {}
    assert sim.cluster.locks() == 0
