"""What `Commits.commit` reports and sends after lost answers, splits and ends of leases."""

import asyncio
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

import nokv
from nokv.client.transactions.write import ConditionError, PendingWrite, Write
from nokv.commits.machine import HEARTBEAT_MS, CommitMachine
from nokv.proto.errors import KeyIsLocked, ReadConflict, ServerFault, ServerIsBusy
from nokv.proto.fixed_texts import NO_LEASE, ORACLE_IS_SILENT
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts
from nokv.proto.kv import Condition, Mutation, MutationOp
from nokv.proto.region import RegionEpoch
from nokv.recipes import AsyncQueue
from tests.client.fakes.fake_cluster import FakeCluster, Fault, ReceivedRequest
from tests.client.fakes.full_store import FULL_DISK
from tests.client.fakes.simulation import Simulation

EPOCH = RegionEpoch(1, 1)
LOSSES = pytest.mark.parametrize("loss", Fault, ids=lambda loss: loss.name)


def puts(*keys: bytes) -> tuple[Mutation, ...]:
    return tuple(Mutation(MutationOp.PUT, key, b"v") for key in keys)


async def commit(db: nokv.AsyncClient, *keys: bytes, ttl: float | None = None) -> None:
    async with db.begin() as tx:
        for key in keys:
            await tx.put(key, b"v", ttl=ttl)


@pytest.fixture
def sim() -> Simulation:
    return Simulation(FakeCluster(cuts=(b"h", b"p")))


# ---- outcomes -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("keys", [(b"a",), (b"a", b"z")])
@pytest.mark.usefixtures("own_secondaries")
def test_an_unreadable_reply_leaves_the_outcome_unknown(sim: Simulation, keys: tuple[bytes, ...]) -> None:
    sim.cluster.rule(lambda one: repr(sim.cluster.apply(one.decoded())) if one.kind == Kind.KV_ONE_PHASE else None)

    async def scenario() -> None:
        async with sim.client() as db:
            with pytest.raises(nokv.AsyncCommitUnknownError) as caught:
                await commit(db, *keys)
            assert await caught.value.resolve()

    sim.run(scenario())
    assert not sim.cluster.count(Kind.KV_BATCH_ROLLBACK)


@pytest.mark.parametrize("keys", [(b"a",), (b"a", b"z")])
@pytest.mark.usefixtures("own_secondaries")
def test_a_lost_answer_on_a_full_disk_leaves_the_outcome_unknown_and_names_the_disk(sim: Simulation, keys) -> None:
    answers = iter([Fault.LOSE_REPLY])
    sim.cluster.rule(lambda one: next(answers, FULL_DISK) if one.kind == Kind.KV_ONE_PHASE else None)

    async def scenario() -> None:
        async with sim.client() as db:
            with pytest.raises(nokv.AsyncCommitUnknownError, match="the disk is full") as caught:
                await commit(db, *keys)
            assert await caught.value.resolve()

    sim.run(scenario())


@pytest.mark.parametrize(("before", "outcome"), [((), "not_applied"), ((Fault.LOSE_REPLY,), "unknown")])
def test_a_final_refusal_says_nothing_about_a_lost_request(sim: Simulation, before, outcome: str) -> None:
    sim.cluster.fail_next(Kind.KV_ONE_PHASE, *before, ServerFault("checksum", "x"))

    async def scenario() -> None:
        async with sim.client() as db:
            with pytest.raises(nokv.NokvError) as caught:
                await commit(db, b"a")
            assert caught.value.outcome == outcome

    sim.run(scenario())
    assert not sim.cluster.count(Kind.KV_BATCH_ROLLBACK)


@LOSSES
def test_a_commit_that_gives_up_after_a_lost_answer_asks_for_its_outcome(sim: Simulation, loss: Fault) -> None:
    async def scenario() -> None:
        async with sim.client() as db:
            with pytest.raises(nokv.LockedError) if loss is Fault.LOSE_REQUEST else nullcontext():
                async with db.begin() as tx:
                    await tx.put(b"a", b"v")
                    younger = KeyIsLocked(b"a", b"q", sim.cluster.next_ts(), 3000, 0, Ts(0))
                    sim.cluster.fail_next(Kind.KV_ONE_PHASE, loss, younger)
            assert tx.outcome == ("rolled_back" if loss is Fault.LOSE_REQUEST else "committed")
            assert sim.cluster.requests(Kind.KV_CHECK_TXN_STATUS)[-1].lock_ts == tx.start_ts

    sim.run(scenario())


@LOSSES
def test_a_split_after_a_lost_answer_leads_to_no_prewrite(sim: Simulation, loss: Fault) -> None:
    sim.cluster.fail_next(Kind.KV_ONE_PHASE, loss)
    sim.loop.call_later(0.5, sim.cluster.split, b"b")

    async def scenario() -> None:
        async with sim.client() as db:
            with pytest.raises(nokv.ConflictError) if loss is Fault.LOSE_REQUEST else nullcontext():
                await commit(db, b"a", b"b")
            sim.cluster.apply(sim.cluster.requests(Kind.KV_ONE_PHASE)[0])  # a late duplicate
            assert len(await db.get_many([b"a", b"b"])) == (0 if loss is Fault.LOSE_REQUEST else 2)

    sim.run(scenario())
    assert not sim.cluster.count(Kind.KV_PREWRITE)


def test_a_large_commit_that_ends_in_doubt_does_not_announce_success(sim: Simulation) -> None:
    sim.cluster.fail_next(Kind.KV_COMMIT, Fault.LOSE_REQUEST, ServerFault("internal", "a fault"))
    announce = Mock()

    async def scenario() -> None:
        async with sim.client() as db:
            with pytest.raises(nokv.CommitUnknownError):
                async with db.begin(timeout=60) as tx:
                    tx.before_cleanup = announce
                    await tx.write_many({b"%d" % number: b"" for number in range(db.limits.txn_keys_max + 1)})

    sim.run(scenario())
    assert not announce.called


def test_an_interrupt_after_two_phases_reports_no_rollback(sim: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
    sim.cluster.fail_next(Kind.KV_PREWRITE, Fault.LOSE_REQUEST, Fault.LOSE_REQUEST)
    monkeypatch.setattr(CommitMachine, "give_up", Mock(side_effect=KeyboardInterrupt))

    async def scenario() -> None:
        async with sim.client(timeout=20.0) as db:
            with pytest.raises(KeyboardInterrupt):
                await db.commit(write := Write(puts(b"a", b"z")))
            assert await db.get(b"a") == b"v"
            assert write.progress.state != "rolled_back"

    sim.run(scenario())


def test_each_call_of_write_if_has_its_own_outcome(sim: Simulation) -> None:
    async def scenario() -> None:
        async with sim.client() as db:
            write = PendingWrite(*puts(b"a"))
            assert await db.write_if(write, Condition(b"a"))
            assert await db.write_if(write, Condition(b"a")) is None

    sim.run(scenario())


def test_several_jobs_with_a_silent_oracle_have_the_errors_of_a_transaction(sim: Simulation) -> None:
    answers = {Kind.KV_SEQUENCE: ServerIsBusy(ORACLE_IS_SILENT), Kind.KV_ONE_PHASE: Fault.LOSE_REPLY}
    sim.cluster.rule(lambda one: answers.get(one.kind))

    async def scenario() -> None:
        async with sim.client() as db:
            with pytest.raises(nokv.AsyncCommitUnknownError) as caught:
                await AsyncQueue(db, b"jobs/", nokv.Json(int)).put_many([1, 2])
            assert await caught.value.resolve()

    sim.run(scenario())


# ---- time -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("keys", [(b"a",), (b"a", b"z")], ids=["one region", "two regions"])
@pytest.mark.parametrize("value", [b"old", b"new"])
@pytest.mark.parametrize("refusal", ["no lease", "late", "silent oracle"])
def test_a_blind_write_checks_a_stable_key_that_the_leader_cannot(sim: Simulation, refusal, value, keys) -> None:
    """The key is written just before the leader refuses."""
    cluster = sim.cluster
    cluster.put([(b"k", b"old")])

    @cluster.rule
    def refuse(received: ReceivedRequest) -> object:
        if not received.is_leased:
            return None
        if [one.is_leased for one in cluster.received].count(True) == 1:
            cluster.put([(b"k", value)])
        late = ReadConflict(b"a", received.decoded().start_ts)
        return {"no lease": ServerIsBusy(NO_LEASE), "late": late}.get(refusal, ServerIsBusy(ORACLE_IS_SILENT))

    async def scenario() -> None:
        async with sim.client(timeout=20.0) as db:
            with pytest.raises(ConditionError) if value == b"new" else nullcontext():
                await db.commit(Write(puts(*keys), stable=[Condition(b"k", b"old")]))
            assert len(await db.get_many(keys)) == (0 if value == b"new" else len(keys))

    sim.run(scenario())
    assert any(one.is_leased for one in cluster.received)


def test_a_plain_commit_of_an_expiring_value_renews_its_timestamp(sim: Simulation) -> None:
    sim.cluster.fail_next(Kind.KV_ONE_PHASE, ServerIsBusy(ORACLE_IS_SILENT), ServerIsBusy("x"))

    async def scenario() -> None:
        async with sim.client() as db:
            await commit(db, b"a", ttl=0.8)

    sim.run(scenario())
    _stamped, refused, accepted = sim.cluster.requests(Kind.KV_ONE_PHASE)
    assert accepted.start_ts == refused.start_ts < refused.min_commit_ts < accepted.min_commit_ts


@pytest.mark.usefixtures("own_secondaries")
def test_a_slow_commit_locks_its_primary_and_has_heartbeats_until_its_decision(sim: Simulation) -> None:
    cluster = sim.cluster
    cluster.limits = {"lock_ttl_ms_max": 7000}
    busy_until = {Kind.KV_ONE_PHASE: sim.now() + 20, Kind.KV_COMMIT: sim.now() + 6}
    cluster.rule(lambda one: ServerIsBusy("x") if sim.now() < busy_until.get(one.kind, 0) else None)

    async def scenario() -> None:
        async with sim.client(txn_timeout=10.0) as db:
            await commit(db, b"a", b"z")
            beats = cluster.count(Kind.KV_TXN_HEARTBEAT)
            await asyncio.sleep(3 * HEARTBEAT_MS / 1000)
            assert cluster.count(Kind.KV_TXN_HEARTBEAT) == beats

    sim.run(scenario())
    kinds = [one.kind for one in cluster.received]
    assert Kind.KV_PREWRITE not in kinds[kinds.index(Kind.KV_TXN_HEARTBEAT) :]
    ttls = [beat.advise_ttl_ms for beat in cluster.requests(Kind.KV_TXN_HEARTBEAT)]
    assert ttls[0] < ttls[-1] == 7000


# ---- traces and hooks -----------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("own_secondaries")
def test_the_cleanup_has_the_trace_and_the_priority_of_its_commit(sim: Simulation) -> None:
    async def scenario() -> None:
        async with sim.client() as db:
            with nokv.low_priority():
                await commit(db, b"a", b"z")

    sim.run(scenario())
    last = {one.kind: (one.trace, one.has_low_priority) for one in sim.cluster.received}
    assert last[Kind.KV_COMMIT] == last[Kind.KV_ONE_PHASE]


def test_hooks_see_a_transaction_that_is_too_old_to_commit(sim: Simulation) -> None:
    sim.cluster.limits, hooks = {"lock_ttl_ms_max": 4000}, Mock()

    async def scenario() -> None:
        async with sim.client(hooks=(hooks,)) as db:
            with pytest.raises(nokv.LimitError):
                async with db.begin() as tx:
                    await tx.put(b"a", b"v")
                    await asyncio.sleep(2)
            assert [call.args[:2] for call in hooks.commit.call_args_list] == [(tx.start_ts, "rolled_back")]
            assert hooks.end.call_args.args[0] == "commit"

    sim.run(scenario())


def test_hooks_see_a_settle_and_no_commit_of_a_write_that_never_began(sim: Simulation) -> None:
    hooks = Mock()

    async def scenario() -> None:
        async with sim.client(hooks=[hooks]) as db:
            assert await db.write_if(PendingWrite(*puts(b"a", b"z")), Condition(b"a")) is None
            hooks.commit.assert_not_called()
            await db.commit(write := Write(puts(b"a")))
            hooks.reset_mock()
            await db.settle(write)
            hooks.start.assert_called_once_with("settle")

    sim.run(scenario())
