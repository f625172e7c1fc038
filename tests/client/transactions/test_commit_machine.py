"""The commit state machine: with every fault at every step of a model, and each transition by itself."""

import random
from collections import Counter
from collections.abc import Iterable, Sequence

import msgspec
import pytest

from nokv.client.transactions.commit_machine import (
    BATCH_BYTES_MAX,
    BATCH_KEYS_MAX,
    HEARTBEAT_MS,
    LOCK_TTL_MS,
    LOCK_TTL_MS_MAX,
    ONE_PHASE_KEYS_MAX,
    CommitMachine,
    KeyGroup,
    Phase,
    RegionRequest,
    lock_ttl_ms,
)
from nokv.proto import kv
from nokv.proto.control import RegionRoute
from nokv.proto.errors import (
    AlreadyCommitted,
    AlreadyExists,
    CommitTsTooLow,
    DeadlineExceeded,
    EpochNotMatch,
    ErrorDetail,
    KeyIsLocked,
    LockNotFound,
    NotLeader,
    OutcomeUnknown,
    RolledBack,
    ServerFault,
    ServerIsBusy,
    SnapshotTooOld,
    WriteConflict,
)
from nokv.proto.frame import Kind
from nokv.proto.ids import RegionId, StoreId, Ts
from nokv.proto.kv import Mutation, MutationOp
from nokv.proto.region import Region, RegionEpoch
from tests.client.transactions.commit_model import CommitModel, Script, every_run, run_commit

SHAPES = {
    "one key": ((), (b"b",)),
    "two keys in one region": ((), (b"b", b"d")),
    "two regions": ((b"m",), (b"b", b"z")),
    "three keys in two regions": ((b"m",), (b"b", b"d", b"z")),
}


def mutations_of(keys: Sequence[bytes], ttl_ms: int = 0) -> list[Mutation]:
    """Mutations of these keys: a put, a delete and a lock."""
    ops = [MutationOp.PUT, MutationOp.DELETE, MutationOp.LOCK]
    put, *others = [Mutation(op, key) for op, key in zip(ops, keys, strict=False)]
    return [Mutation(put.op, put.key, b"v", ttl_ms), *others]


class TwoPhases(CommitMachine):
    """Always takes two phases, like a commit that has to wait."""

    def __init__(self, mutations: Iterable[Mutation], start_ts: Ts, *, begun_s: float) -> None:
        super().__init__(mutations, start_ts, begun_s=begun_s)
        self.phase = Phase.PREWRITE


KINDS = [CommitMachine, TwoPhases]


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("shape", SHAPES)
def test_commits_are_atomic_with_every_pair_of_faults(shape: str, kind: type[CommitMachine]) -> None:
    """The reported outcome is final, all keys share it, and no answered read becomes wrong."""
    cuts, keys = SHAPES[shape]
    ends: Counter[str] = Counter()

    def run(script: Script) -> None:
        model = CommitModel(script, cuts)
        ends[run_commit(model, mutations_of(keys), kind)] += 1

    runs = sum(1 for _ in every_run(run, deviations=2))
    assert runs == sum(ends.values())
    assert runs > 200
    assert min(ends["committed"], ends["failed"], ends["unknown"]) > 0, f"{ends} shows nothing"


RUNS, RUNS_MAX = 1500, 6000
"""Commits of one seed. Rare endings may need more of them."""


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", range(4))
def test_commits_are_atomic_with_many_random_faults(seed: int, kind: type[CommitMachine]) -> None:
    generator = random.Random(seed)
    ends: Counter[str] = Counter()
    few = 10 if kind is TwoPhases else 20  # more requests before the decision mean more faults before it
    for at in range(RUNS_MAX):
        if at >= RUNS and min(ends["committed"], ends["failed"], ends["unknown"]) > few:
            break
        cuts, keys = SHAPES[generator.choice(list(SHAPES))]
        rate = generator.choice((0.1, 0.3, 0.6))

        def choose(options: int, rate: float = rate) -> int:
            return generator.randrange(options) if generator.random() < rate else 0

        ttl_ms = at % 2 << 40  # every other commit has expiring values
        ends[run_commit(CommitModel(choose, cuts), mutations_of(keys, ttl_ms), kind)] += 1
    assert min(ends["committed"], ends["failed"], ends["unknown"]) > few, ends


class NeverInDoubt(CommitMachine):
    """Rolls back or prewrites although the transaction may be committed."""

    may_be_committed = property(lambda _: False)


class Unfenced(CommitMachine):
    """Ignores the min_commit_ts of the prewrites."""

    def accepted(self, request: RegionRequest, reply: object) -> None:
        super().accepted(request, kv.PrewriteReply() if reply and isinstance(reply, kv.PrewriteReply) else reply)


class Hasty(CommitMachine):
    """Commits before the other regions are locked."""

    def _one_phase(self, groups: Sequence[KeyGroup], now_s: float) -> list[RegionRequest]:
        return super()._one_phase(groups[:1], now_s) + self._prewrites(groups[1:], now_s)


class EarlyTimestamp(TwoPhases):
    """Takes its commit timestamp before the prewrites."""

    def set_timestamp(self, ts: Ts, now_s: float) -> None:
        super().set_timestamp(Ts(self.start_ts + 1), now_s)


class AllAtOnce(TwoPhases):
    """Commits secondaries together with the primary."""

    def requests(self, groups: Sequence[KeyGroup], now_s: float) -> list[RegionRequest]:
        if self.phase is Phase.COMMIT:
            return self._request_all(Kind.KV_COMMIT, groups)
        return super().requests(groups, now_s)


class Forgetful(CommitMachine):
    """Treats a missing answer as a refusal."""

    def unanswered(self, request: RegionRequest) -> None:
        self.not_sent(request)


@pytest.mark.parametrize("mutant", [NeverInDoubt, Unfenced, Hasty, EarlyTimestamp, AllAtOnce, Forgetful])
def test_the_model_detects_planted_bugs(mutant: type[CommitMachine]) -> None:
    cuts, keys = SHAPES["three keys in two regions"]

    def run(script: Script) -> None:
        run_commit(CommitModel(script, cuts), mutations_of(keys), mutant)

    with pytest.raises(AssertionError):
        list(every_run(run, deviations=3))


# ---- transitions ----------------------------------------------------------------------------------------------------

ONE = RegionRoute(Region(RegionId(1), b"", b"m", RegionEpoch(1, 1), ()), StoreId(1))
TWO = RegionRoute(Region(RegionId(2), b"m", b"", RegionEpoch(1, 1), ()), StoreId(2))
START = Ts(1000)


def new_commit(*keys: bytes, kind: type[CommitMachine] = CommitMachine) -> CommitMachine:
    return kind([Mutation(MutationOp.PUT, key, b"v") for key in keys], START, begun_s=5.0)


def send_all(machine: CommitMachine, *, now_s: float = 5.0) -> list[RegionRequest]:
    """Send all requests of the machine. Keys below "m" are in region ONE."""
    grouped: dict[bool, list[bytes]] = {}
    pending = machine.keys()
    for key in pending:
        grouped.setdefault(key < b"m", []).append(key)
    requests = machine.requests([(ONE if low else TWO, keys) for low, keys in grouped.items()], now_s)
    for request in requests:
        machine.sent(request)
    return requests


def in_phase(phase: Phase) -> tuple[CommitMachine, list[RegionRequest]]:
    """A two-phase commit of "a" and "z" that has sent the requests of a phase."""
    machine = new_commit(b"a", b"z", kind=TwoPhases)
    requests = send_all(machine)
    if phase is not Phase.PREWRITE:
        for request in requests:
            machine.accepted(request, kv.PrewriteReply())
        machine.set_timestamp(Ts(2000), 0.0)
        requests = send_all(machine)
    if phase is Phase.COMMIT_SECONDARIES:
        machine.accepted(requests[0], kv.CommitReply(Ts(2000)))
        requests = send_all(machine)
    assert machine.phase is phase
    return machine, requests


def others_locked(*keys: bytes) -> CommitMachine:
    """A commit in both regions that has locked its keys in region TWO, where 1700 was the latest read."""
    machine = new_commit(*keys)
    (lock,) = send_all(machine)
    assert (lock.kind, lock.route) == (Kind.KV_PREWRITE, TWO)
    decoded = kv.REQUEST_DECODERS[Kind.KV_PREWRITE].decode(lock.body)
    assert isinstance(decoded, kv.PrewriteRequest)
    assert (decoded.primary, decoded.assign_min_commit_ts) == (keys[0], True)
    assert not machine.may_be_committed
    machine.accepted(lock, kv.PrewriteReply((), Ts(1701)))
    return machine


def test_the_primarys_region_commits_in_one_phase_after_the_others_are_locked() -> None:
    """The commit timestamp of the primary's region is above all reads in the other regions, which are committed
    afterwards."""
    machine = others_locked(b"a", b"b", b"y", b"z")
    (decision,) = send_all(machine)
    decoded = kv.REQUEST_DECODERS[Kind.KV_ONE_PHASE].decode(decision.body)
    assert isinstance(decoded, kv.OnePhaseRequest)
    assert ([mutation.key for mutation in decoded.mutations], decoded.min_commit_ts) == ([b"a", b"b"], 1701)
    assert machine.may_be_committed
    machine.accepted(decision, kv.OnePhaseReply(Ts(1801)))
    assert (machine.committed, machine.commit_ts, machine.is_open) == (True, 1801, False)
    (rest,) = send_all(machine)
    assert (rest.kind, rest.keys) == (Kind.KV_COMMIT, (b"y", b"z"))
    machine.accepted(rest, kv.CommitReply(Ts(1801)))
    assert machine.phase is Phase.DONE


def test_expiring_values_need_a_current_timestamp() -> None:
    plain = CommitMachine([Mutation(MutationOp.PUT, b"b", b"v")], Ts(5), begun_s=1.0)
    machine = CommitMachine([Mutation(MutationOp.PUT, b"b", b"v", 800)], Ts(5), begun_s=1.0)
    assert (plain.needs_timestamp(0.0), machine.needs_timestamp(0.0)) == (False, True)
    machine.set_timestamp(Ts(70), 0.0)
    (request,) = send_all(machine)
    assert msgspec.msgpack.decode(request.body, type=kv.OnePhaseRequest).min_commit_ts == 70


def test_a_refused_commit_takes_a_newer_timestamp() -> None:
    """Unless an earlier request may have been executed."""
    machine, (request,) = in_phase(Phase.COMMIT)
    assert not machine.refused(request, ServerIsBusy("x"))
    machine.set_timestamp(Ts(3000), 0.0)
    (request,) = send_all(machine)
    assert msgspec.msgpack.decode(request.body, type=kv.CommitRequest).commit_ts == 3000
    machine.unanswered(request)
    machine.set_timestamp(Ts(4000), 0.0)
    assert send_all(machine)[0].body == request.body


def test_a_refusal_by_the_primarys_region_rolls_back_the_other_locks() -> None:
    machine = others_locked(b"a", b"z")
    (decision,) = send_all(machine)
    assert machine.refused(decision, WriteConflict(b"a", b"a", START, Ts(1500), Ts(1600)))
    assert [request.keys for request in send_all(machine)] == [(b"a",)], "the primary comes first"


def test_a_commit_that_meets_a_lock_takes_two_phases() -> None:
    """Only a locked primary can be kept alive by heartbeats."""
    machine = new_commit(b"a", b"z")
    (lock,) = send_all(machine)
    machine.accepted(lock, kv.PrewriteReply((KeyIsLocked(b"z", b"q", Ts(900), 3000, 0, Ts(0)),)))
    assert machine.phase is Phase.PREWRITE
    assert [request.keys for request in send_all(machine)] == [(b"a",), (b"z",)]


def test_a_commit_that_takes_long_takes_two_phases() -> None:
    machine = others_locked(b"a", b"z")
    (decision,) = send_all(machine)
    assert not machine.refused(decision, NotLeader(RegionId(1)))
    assert [request.kind for request in send_all(machine, now_s=5.5)] == [Kind.KV_ONE_PHASE]
    machine.not_sent(decision)
    (prewrite,) = send_all(machine, now_s=5.1 + HEARTBEAT_MS / 1000)
    assert (prewrite.kind, prewrite.keys) == (Kind.KV_PREWRITE, (b"a",))
    machine.accepted(prewrite, kv.PrewriteReply())
    assert machine.phase is Phase.TIMESTAMP


def test_a_late_duplicate_that_commits_also_commits_the_other_regions() -> None:
    machine = others_locked(b"a", b"z")
    (decision,) = send_all(machine)
    assert machine.refused(decision, KeyIsLocked(b"a", b"q", Ts(900), 3000, 0, Ts(0)))
    machine.give_up()
    (undo,) = send_all(machine)
    assert machine.refused(undo, AlreadyCommitted(b"a", START, Ts(1801)))
    (rest,) = send_all(machine)
    assert (rest.kind, rest.keys, machine.commit_ts) == (Kind.KV_COMMIT, (b"z",), 1801)


def test_all_prewrites_are_sent_together_with_the_primary_first() -> None:
    """The prewrites contain a min_commit_ts, so readers can push the transaction."""
    requests = in_phase(Phase.PREWRITE)[1]
    assert [(request.kind, request.route, request.keys) for request in requests] == [
        (Kind.KV_PREWRITE, ONE, (b"a",)),
        (Kind.KV_PREWRITE, TWO, (b"z",)),
    ]
    for request in requests:
        decoded = kv.REQUEST_DECODERS[Kind.KV_PREWRITE].decode(request.body)
        assert isinstance(decoded, kv.PrewriteRequest)
        assert (decoded.primary, decoded.start_ts, decoded.min_commit_ts) == (b"a", START, START + 1)
        assert (decoded.lock_ttl_ms, decoded.txn_size) == (LOCK_TTL_MS, 2)


def test_the_primary_is_committed_before_the_secondaries() -> None:
    """The timestamp is taken after the last prewrite, and secondaries are sent after the answer for the primary."""
    machine, requests = in_phase(Phase.PREWRITE)
    machine.accepted(requests[0], kv.PrewriteReply())
    assert machine.phase is Phase.PREWRITE
    machine.accepted(requests[1], kv.PrewriteReply())
    assert machine.phase is Phase.TIMESTAMP
    machine.set_timestamp(Ts(2000), 0.0)
    (commit,) = send_all(machine)
    assert (commit.kind, commit.keys) == (Kind.KV_COMMIT, (b"a",))
    assert machine.may_be_committed
    machine.accepted(commit, kv.CommitReply(Ts(2000)))
    assert machine.committed
    assert not machine.is_open
    assert not machine.may_be_committed
    (rest,) = send_all(machine)
    assert (rest.kind, rest.keys) == (Kind.KV_COMMIT, (b"z",))
    machine.accepted(rest, kv.CommitReply(Ts(2000)))
    assert machine.phase is Phase.DONE
    assert machine.committed


def test_keys_in_the_primarys_region_are_committed_with_the_primary() -> None:
    machine = new_commit(b"a", b"b", b"z", kind=TwoPhases)
    for request in send_all(machine):
        machine.accepted(request, kv.PrewriteReply())
    machine.set_timestamp(Ts(2000), 0.0)
    assert [request.keys for request in send_all(machine)] == [(b"a", b"b")]


@pytest.mark.parametrize(
    "refusal",
    [
        WriteConflict(b"z", b"a", START, Ts(1500), Ts(1600)),
        AlreadyExists(b"z"),
    ],
)
def test_a_failed_prewrite_rolls_back_the_primary_first(refusal: ErrorDetail) -> None:
    machine, requests = in_phase(Phase.PREWRITE)
    machine.accepted(requests[0], kv.PrewriteReply())
    machine.accepted(requests[1], kv.PrewriteReply((refusal,)))  # type: ignore[arg-type]
    assert machine.failure == refusal
    assert not machine.is_open
    assert machine.has_cleanup
    (first,) = send_all(machine)
    assert (first.kind, first.keys) == (Kind.KV_BATCH_ROLLBACK, (b"a",))
    machine.accepted(first, kv.BatchRollbackReply())
    (second,) = send_all(machine)
    assert (second.kind, second.keys) == (Kind.KV_BATCH_ROLLBACK, (b"z",))
    machine.accepted(second, kv.BatchRollbackReply())
    assert machine.phase is Phase.DONE
    assert not machine.committed


@pytest.mark.parametrize("detail", [SnapshotTooOld(START, Ts(5000)), ServerFault("checksum", "x")])
def test_final_refusals_end_the_commit_in_every_phase(detail: ErrorDetail) -> None:
    for phase in (Phase.PREWRITE, Phase.COMMIT):
        machine, requests = in_phase(phase)
        assert machine.refused(requests[0], detail)
        assert machine.failure == detail
        assert machine.phase is Phase.ROLLBACK_PRIMARY
    one = new_commit(b"a")
    (request,) = send_all(one)
    assert one.refused(request, detail)
    assert one.phase is Phase.DONE
    one = new_commit(b"a")
    (request,) = send_all(one)
    one.unanswered(request)
    (request,) = send_all(one)
    assert one.refused(request, detail)
    assert one.phase is Phase.UNKNOWN, "the lost request may have been executed"


@pytest.mark.parametrize(
    "detail", [NotLeader(RegionId(1)), EpochNotMatch(RegionId(1)), ServerIsBusy("x"), DeadlineExceeded("x")]
)
@pytest.mark.parametrize("phase", [Phase.PREWRITE, Phase.COMMIT, Phase.COMMIT_SECONDARIES])
def test_refusals_because_of_routes_or_load_repeat_the_same_requests(detail: ErrorDetail, phase: Phase) -> None:
    machine, requests = in_phase(phase)
    for request in requests:
        assert not machine.refused(request, detail)
    assert machine.phase is phase
    assert not machine.may_be_committed
    assert [request.keys for request in send_all(machine)] == [request.keys for request in requests]


def test_a_commit_without_an_answer_is_never_rolled_back() -> None:
    for lose in (
        CommitMachine.unanswered,
        lambda machine, request: machine.refused(request, OutcomeUnknown(RegionId(1))),
    ):
        machine, (request,) = in_phase(Phase.COMMIT)
        lose(machine, request)
        assert machine.may_be_committed
        assert send_all(machine)[0].body == request.body, "the same request is repeated"
        machine.unanswered(request)
        machine.give_up()
        assert machine.phase is Phase.UNKNOWN
        assert not machine.has_cleanup


def test_a_commit_that_gives_up_with_an_open_decision_checks_the_status() -> None:
    """The lost request may have committed the transaction, and the commit must not wait for the younger lock owner."""
    for commit_ts in (Ts(0), Ts(1801)):
        one = new_commit(b"a")
        one.unanswered(send_all(one)[0])
        younger = KeyIsLocked(b"a", b"q", Ts(START + 16), 3000, 0, Ts(0))
        assert one.refused(send_all(one)[0], younger)
        one.locks_met.clear()
        assert not one.may_wait_for(younger)
        one.give_up(younger)
        (question,) = send_all(one)
        assert (question.kind, question.keys) == (Kind.KV_CHECK_TXN_STATUS, (b"a",))
        one.accepted(question, kv.CheckTxnStatusReply(kv.TxnAction.NONE, commit_ts, 0))
        assert not one.is_open
        assert one.committed == bool(commit_ts)
        assert one.phase is not Phase.UNKNOWN


def test_a_commit_cancelled_in_flight_has_an_unknown_outcome() -> None:
    machine, _ = in_phase(Phase.COMMIT)
    machine.give_up()
    assert machine.phase is Phase.UNKNOWN


def test_a_commit_that_was_not_sent_is_rolled_back() -> None:
    machine, (request,) = in_phase(Phase.COMMIT)
    machine.not_sent(request)
    machine.give_up()
    assert machine.phase is Phase.ROLLBACK_PRIMARY
    assert not machine.committed


def test_a_commit_pushed_by_a_reader_takes_a_new_timestamp() -> None:
    machine, (request,) = in_phase(Phase.COMMIT)
    machine.unanswered(request)
    (request,) = send_all(machine)
    assert machine.refused(request, CommitTsTooLow(b"a", START, Ts(2000), Ts(2500)))
    assert machine.phase is Phase.TIMESTAMP
    assert not machine.may_be_committed
    machine.set_timestamp(Ts(3000), 0.0)
    (request,) = send_all(machine)
    machine.accepted(request, kv.CommitReply(Ts(3000)))
    assert (machine.committed, machine.commit_ts) == (True, 3000)


@pytest.mark.parametrize(
    "detail",
    [
        RolledBack(b"a", START),
        LockNotFound(b"a", START),
        KeyIsLocked(b"a", b"a", Ts(1500), 3000, 0, Ts(0)),
    ],
)
def test_a_transaction_rolled_back_by_another_client_fails(detail: ErrorDetail) -> None:
    machine, (request,) = in_phase(Phase.COMMIT)
    machine.unanswered(request)
    (request,) = send_all(machine)
    assert machine.refused(request, detail)
    assert machine.failure == RolledBack(b"a", START)
    assert machine.phase is Phase.ROLLBACK_PRIMARY


def test_a_secondary_committed_by_another_client_is_done() -> None:
    machine, requests = in_phase(Phase.COMMIT_SECONDARIES)
    assert machine.refused(requests[0], LockNotFound(b"z", START))
    assert machine.phase is Phase.DONE
    assert machine.committed


def test_a_one_phase_commit_in_a_split_region_checks_the_status_before_it_continues() -> None:
    """After a one-phase request without an answer, keys are never prewritten."""
    machine = new_commit(b"a", b"b")
    (request,) = send_all(machine)
    assert request.kind == Kind.KV_ONE_PHASE
    assert not machine.refused(request, EpochNotMatch(RegionId(1)))
    (lock,) = machine.requests([(ONE, (b"a",)), (TWO, (b"b",))], 5.0)
    assert (lock.kind, lock.keys) == (Kind.KV_PREWRITE, (b"b",))

    for commit_ts, failure in ((Ts(2000), None), (Ts(0), RolledBack(b"a", START))):
        machine = new_commit(b"a", b"b")
        (request,) = send_all(machine)
        machine.unanswered(request)
        (ask,) = machine.requests([(ONE, (b"a",)), (TWO, (b"b",))], 5.0)
        machine.sent(ask)
        assert machine.phase is Phase.CHECK_STATUS
        assert (ask.kind, ask.keys) == (Kind.KV_CHECK_TXN_STATUS, (b"a",))
        machine.accepted(ask, kv.CheckTxnStatusReply(kv.TxnAction.NONE, commit_ts, 0))
        assert machine.phase is Phase.DONE
        assert (machine.committed, machine.commit_ts, machine.failure) == (bool(commit_ts), commit_ts, failure)


def test_a_one_phase_commit_that_met_a_lock_is_rolled_back() -> None:
    machine = new_commit(b"a")
    (request,) = send_all(machine)
    lock = KeyIsLocked(b"a", b"q", Ts(900), 3000, 0, Ts(0))
    assert machine.refused(request, lock)
    assert machine.locks_met == [lock]
    machine.locks_met.clear()
    machine.give_up()
    (undo,) = send_all(machine)
    assert undo.kind == Kind.KV_BATCH_ROLLBACK


def test_a_commit_waits_only_for_locks_of_older_transactions() -> None:
    machine = new_commit(b"a")
    assert machine.may_wait_for(KeyIsLocked(b"a", b"q", Ts(START - 1), 3000, 0, Ts(0)))
    assert not machine.may_wait_for(KeyIsLocked(b"a", b"q", Ts(START + 1), 3000, 0, Ts(0)))


def test_keys_that_must_not_exist_are_checked_but_not_locked() -> None:
    checked = Mutation(MutationOp.CHECK_NOT_EXISTS, b"a")
    machine = TwoPhases([checked, Mutation(MutationOp.PUT, b"z", b"v")], START, begun_s=0.0)
    assert machine.primary == b"z"
    requests = send_all(machine)
    assert [request.keys for request in requests] == [(b"z",), (b"a",)]
    for request in requests:
        machine.accepted(request, kv.PrewriteReply())
    machine.set_timestamp(Ts(2000), 0.0)
    (commit,) = send_all(machine)
    assert commit.keys == (b"z",)
    machine.accepted(commit, kv.CommitReply(Ts(2000)))
    assert machine.phase is Phase.DONE


def test_large_transactions_are_sent_in_several_requests() -> None:
    keys = [b"a%05d" % at for at in range(ONE_PHASE_KEYS_MAX + 1)]
    machine = new_commit(*keys)
    assert machine.phase is Phase.PREWRITE, "too many keys for one log entry"
    requests = send_all(machine)
    assert max(len(request.keys) for request in requests) == BATCH_KEYS_MAX
    assert [key for request in requests for key in request.keys] == keys
    fat = CommitMachine([Mutation(MutationOp.PUT, b"a%d" % at, b"x" * 400_000) for at in range(20)], START, begun_s=0.0)
    requests = send_all(fat)
    assert max(len(request.body) for request in requests) <= BATCH_BYTES_MAX
    assert sum(len(request.keys) for request in requests) == 20


def test_the_lock_ttl_counts_from_the_start_timestamp() -> None:
    """Servers count the TTL from start_ts, so the elapsed time is added. Large transactions get a longer TTL."""
    assert lock_ttl_ms(0.0, 100) == LOCK_TTL_MS
    assert lock_ttl_ms(7.5, 100) == 7500 + LOCK_TTL_MS
    assert LOCK_TTL_MS < lock_ttl_ms(0.0, 4 << 20) < lock_ttl_ms(0.0, 9 << 20) < lock_ttl_ms(0.0, 1 << 30)
    assert lock_ttl_ms(0.0, 1 << 40) == LOCK_TTL_MS_MAX


def test_heartbeats_are_sent_only_while_the_primary_is_locked() -> None:
    machine = new_commit(b"a", b"z", kind=TwoPhases)
    epoch = RegionEpoch(1, 1)
    assert machine.heartbeat(epoch, 6.0, 60_000) is None
    requests = send_all(machine)
    body = machine.heartbeat(epoch, 7.0, 60_000)
    assert body is not None
    decoded = kv.REQUEST_DECODERS[Kind.KV_TXN_HEARTBEAT].decode(body)
    assert decoded == kv.TxnHeartbeatRequest(epoch, b"a", START, 2000 + LOCK_TTL_MS)
    body = machine.heartbeat(epoch, 700.0, 60_000)
    assert body is not None
    assert kv.REQUEST_DECODERS[Kind.KV_TXN_HEARTBEAT].decode(body).advise_ttl_ms == 60_000  # type: ignore[union-attr]
    for request in requests:
        machine.accepted(request, kv.PrewriteReply())
    machine.set_timestamp(Ts(2000), 0.0)
    (commit,) = send_all(machine)
    machine.accepted(commit, kv.CommitReply(Ts(2000)))
    assert machine.heartbeat(epoch, 8.0, 60_000) is None
