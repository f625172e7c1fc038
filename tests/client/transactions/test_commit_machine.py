"""The commit state machine: with every fault at every step of a model, and each transition by itself."""

import random
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import count

import pytest
from msgspec.structs import replace

from nokv.client import outcome
from nokv.client.limits import Limits
from nokv.client.outcome import Outcome
from nokv.client.transactions.precedence import Precedence
from nokv.client.transactions.write import Write, first_attempt
from nokv.commits.attempt import ONE_PHASE_KEYS_MAX
from nokv.commits.content import BATCH_BYTES_MAX, BATCH_KEYS_MAX
from nokv.commits.machine import (
    LOCK_TTL_MS,
    LOCK_TTL_MS_MAX,
    TRANSITIONS,
    CommitMachine,
    Phase,
    Trigger,
    lock_ttl_ms,
)
from nokv.commits.requests import RegionRequest
from nokv.mvcc.footprint import footprint_of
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
from nokv.proto.frame import Kind, encode_body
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


KINDS = ["stamped", "plain", "two phases"]


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.pure_python
def test_commits_are_atomic_with_every_pair_of_faults(shape: str, kind: str) -> None:
    """The reported outcome is final, all keys share it, and no answered read becomes wrong."""
    cuts, keys = SHAPES[shape]
    ends: Counter[str] = Counter()

    def run(script: Script) -> None:
        model = CommitModel(script, cuts)
        ends[run_commit(model, mutations_of(keys), kind)] += 1

    runs = sum(1 for _ in every_run(run, deviations=2))
    assert runs == sum(ends.values())
    assert runs > 100
    assert min(ends["committed"], ends["failed"], ends["unknown"]) > 0, f"{ends} shows nothing"


@pytest.mark.slow
@pytest.mark.pure_python
def test_commits_in_several_windows_are_atomic_with_every_pair_of_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nokv.commits.machine.BATCH_KEYS_MAX", 1)
    monkeypatch.setattr("nokv.commits.machine.WINDOW_BATCHES", 2)
    test_commits_are_atomic_with_every_pair_of_faults("three keys in two regions", "two phases")


RUNS, RUNS_MAX = 1500, 6000
"""Commits of one seed. Rare endings may need more of them."""


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.pure_python
def test_commits_are_atomic_with_many_random_faults(seed: int, kind: str) -> None:
    generator = random.Random(seed)
    ends: Counter[str] = Counter()
    few = 10 if kind == "two phases" else 20  # more requests before the decision mean more faults before it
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


def plant(bug: str, patch: pytest.MonkeyPatch) -> None:
    last_request, set_timestamp, requests = (
        CommitMachine.last_request,
        CommitMachine.set_timestamp,
        CommitMachine.requests,
    )

    def all_at_once(machine, groups, now_s):
        parts = [[group] for group in groups] if machine.phase is Phase.COMMIT else [groups]
        return [request for part in parts for request in requests(machine, part, now_s)]

    match bug:
        case "a commit in doubt is rolled back":
            patch.setitem(TRANSITIONS[Phase.IN_DOUBT], Trigger.STOPPED, Phase.ROLLBACK_PRIMARY)
        case "a missing answer counts as a refusal":
            patch.setitem(TRANSITIONS[Phase.COMMIT_SENT], Trigger.LOST, Phase.COMMIT)
        case "a lost last request is rolled back":
            patch.setitem(TRANSITIONS[Phase.ONE_PHASE], Trigger.STOPPED, Phase.ROLLBACK_PRIMARY)
            patch.setitem(outcome.TRANSITIONS[Outcome.UNKNOWN], outcome.Event.WITHDRAWN, Outcome.NOT_APPLIED)
        case "the prewrites do not raise the timestamp":
            patch.setattr(CommitMachine, "last_request", lambda *given: replace(last_request(*given), min_commit_ts=0))
        case "the commit precedes a prewrite":
            patch.setitem(TRANSITIONS[Phase.PREWRITE], Trigger.LOST, Phase.TIMESTAMP)
        case "the timestamp precedes the prewrites":
            patch.setattr(
                CommitMachine, "set_timestamp", lambda one, _ts: set_timestamp(one, one.attempt.snapshot_ts + 1)
            )
        case "secondaries commit with the primary":
            patch.setattr(CommitMachine, "requests", all_at_once)


@pytest.mark.parametrize(
    ("bug", "kind"),
    [
        pytest.param("a commit in doubt is rolled back", "two phases", marks=pytest.mark.soak),
        pytest.param("a missing answer counts as a refusal", "two phases", marks=pytest.mark.soak),
        pytest.param("a lost last request is rolled back", "stamped", marks=pytest.mark.soak),
        ("the prewrites do not raise the timestamp", "plain"),
        ("the commit precedes a prewrite", "two phases"),
        ("the timestamp precedes the prewrites", "two phases"),
        ("secondaries commit with the primary", "two phases"),
    ],
)
@pytest.mark.pure_python
@pytest.mark.usefixtures("own_secondaries")
def test_the_model_detects_planted_bugs(bug: str, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cuts, keys = SHAPES["three keys in two regions"]
    plant(bug, monkeypatch)

    def run(script: Script) -> None:
        run_commit(CommitModel(script, cuts), mutations_of(keys), kind)

    with pytest.raises(AssertionError):
        [list(every_run(run, deviations=deviations)) for deviations in (1, 2, 3)]


# ---- transitions ----------------------------------------------------------------------------------------------------

ONE = RegionRoute(Region(RegionId(1), b"", b"m", RegionEpoch(1, 1), ()), StoreId(1))
TWO = RegionRoute(Region(RegionId(2), b"m", b"", RegionEpoch(1, 1), ()), StoreId(2))
START = Ts(1000)


def new_commit(*keys: bytes, two_phases: bool = False, value: bytes = b"v", ttl_ms: int = 0) -> CommitMachine:
    write = Write([Mutation(MutationOp.PUT, key, value, ttl_ms) for key in keys], snapshot_ts=START, begun_s=5.0)
    return CommitMachine(first_attempt(write), write.progress, None if two_phases else ONE.region, Limits())


def keys_in(request: RegionRequest) -> tuple[bytes, ...]:
    return tuple(footprint_of(request.body).keys)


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


def in_phase(phase: Phase, ttl_ms: int = 0) -> tuple[CommitMachine, list[RegionRequest]]:
    """A two-phase commit of "a" and "z" that has sent the requests of a phase."""
    machine = new_commit(b"a", b"z", two_phases=True, ttl_ms=ttl_ms)
    requests = send_all(machine)
    if phase is not Phase.PREWRITE:
        for request in requests:
            machine.answered(request, kv.PrewriteReply())
        machine.set_timestamp(Ts(2000))
        requests = send_all(machine)
    if phase is Phase.COMMIT_SECONDARIES:
        machine.answered(requests[0], kv.CommitReply(Ts(2000)))
        requests = send_all(machine)
    assert machine.phase is (Phase.COMMIT_SENT if phase is Phase.COMMIT else phase)
    return machine, requests


def others_locked(*keys: bytes) -> CommitMachine:
    """A commit in both regions that has locked its keys in region TWO, where 1700 was the latest read."""
    machine = new_commit(*keys)
    (lock,) = send_all(machine)
    assert (lock.kind, lock.route) == (Kind.KV_PREWRITE, TWO)
    decoded = lock.body
    assert isinstance(decoded, kv.PrewriteRequest)
    assert (decoded.primary, decoded.assign_min_commit_ts) == (keys[0], True)
    assert machine.phase not in (Phase.COMMIT_SENT, Phase.IN_DOUBT)
    machine.answered(lock, kv.PrewriteReply((), Ts(1701)))
    return machine


def test_the_primarys_region_commits_in_one_phase_after_the_others_are_locked() -> None:
    """The commit timestamp of the primary's region is above all reads in the other regions, which are committed
    afterwards."""
    machine = others_locked(b"a", b"b", b"y", b"z")
    last = machine.last_request(())
    assert ([mutation.key for mutation in last.mutations], last.min_commit_ts) == ([b"a", b"b"], 1701)
    assert machine.phase is Phase.ONE_PHASE
    machine.committed(Ts(1801))
    assert (machine.commit_ts, machine.is_open) == (1801, False)
    (rest,) = send_all(machine)
    assert (rest.kind, keys_in(rest)) == (Kind.KV_COMMIT, (b"y", b"z"))
    machine.answered(rest, kv.CommitReply(Ts(1801)))
    assert machine.phase is Phase.DONE


def test_a_refused_commit_takes_a_newer_timestamp() -> None:
    """Unless an earlier request may have been executed."""
    machine, (request,) = in_phase(Phase.COMMIT, ttl_ms=800)
    machine.answered(request, ServerIsBusy("x"))
    assert machine.phase is Phase.TIMESTAMP
    machine.set_timestamp(Ts(3000))
    (request,) = send_all(machine)
    assert request.body.commit_ts == 3000
    machine.answered(request, OutcomeUnknown(RegionId(1)))
    machine.answered(send_all(machine)[0], ServerIsBusy("x"))
    assert send_all(machine)[0].body == request.body


def test_a_refusal_by_the_primarys_region_rolls_back_the_other_locks() -> None:
    machine = others_locked(b"a", b"z")
    machine.give_up()
    assert [keys_in(request) for request in send_all(machine)] == [(b"a",)], "the primary comes first"


def test_a_commit_that_meets_a_lock_takes_two_phases() -> None:
    """Only a locked primary can be kept alive by heartbeats."""
    machine = new_commit(b"a", b"z")
    (lock,) = send_all(machine)
    machine.answered(lock, kv.PrewriteReply((KeyIsLocked(b"z", b"q", Ts(900), 3000, 0, Ts(0)),)))
    assert machine.phase is Phase.PREWRITE
    assert [keys_in(request) for request in send_all(machine)] == [(b"a",), (b"z",)]


def test_a_commit_that_takes_long_takes_two_phases() -> None:
    machine = others_locked(b"a", b"z")
    machine.delayed()
    (prewrite,) = send_all(machine)
    assert (prewrite.kind, keys_in(prewrite)) == (Kind.KV_PREWRITE, (b"a",))
    machine.answered(prewrite, kv.PrewriteReply())
    assert machine.phase is Phase.TIMESTAMP


def test_a_late_duplicate_that_commits_also_commits_the_other_regions() -> None:
    machine = others_locked(b"a", b"z")
    machine._decision.outcome = Outcome.BLOCKED
    machine.give_up()
    (undo,) = send_all(machine)
    machine.answered(undo, AlreadyCommitted(b"a", START, Ts(1801)))
    (rest,) = send_all(machine)
    assert (rest.kind, keys_in(rest), machine.commit_ts) == (Kind.KV_COMMIT, (b"z",), 1801)


def test_all_prewrites_are_sent_together_with_the_primary_first() -> None:
    """The prewrites contain a min_commit_ts, so readers can push the transaction."""
    requests = in_phase(Phase.PREWRITE)[1]
    assert [(request.kind, request.route, keys_in(request)) for request in requests] == [
        (Kind.KV_PREWRITE, ONE, (b"a",)),
        (Kind.KV_PREWRITE, TWO, (b"z",)),
    ]
    for request in requests:
        decoded = request.body
        assert isinstance(decoded, kv.PrewriteRequest)
        assert (decoded.primary, decoded.start_ts, decoded.min_commit_ts) == (b"a", START, START + 1)
        assert (decoded.lock_ttl_ms, decoded.txn_size) == (LOCK_TTL_MS, 2)


@pytest.mark.usefixtures("own_secondaries")
def test_the_primary_is_committed_before_the_secondaries() -> None:
    """The timestamp is taken after the last prewrite, and secondaries are sent after the answer for the primary."""
    machine, requests = in_phase(Phase.PREWRITE)
    machine.answered(requests[0], kv.PrewriteReply())
    assert machine.phase is Phase.PREWRITE
    machine.answered(requests[1], kv.PrewriteReply())
    assert machine.phase is Phase.TIMESTAMP
    machine.set_timestamp(Ts(2000))
    (commit,) = send_all(machine)
    assert (commit.kind, keys_in(commit)) == (Kind.KV_COMMIT, (b"a",))
    assert machine.phase is Phase.COMMIT_SENT
    machine.answered(commit, kv.CommitReply(Ts(2000)))
    assert machine.commit_ts
    assert not machine.is_open
    assert machine.phase not in (Phase.COMMIT_SENT, Phase.IN_DOUBT)
    (rest,) = send_all(machine)
    assert (rest.kind, keys_in(rest)) == (Kind.KV_COMMIT, (b"z",))
    machine.answered(rest, kv.CommitReply(Ts(2000)))
    assert machine.phase is Phase.DONE
    assert machine.commit_ts


def test_keys_in_the_primarys_region_are_committed_with_the_primary() -> None:
    machine = new_commit(b"a", b"b", b"z", two_phases=True)
    for request in send_all(machine):
        machine.answered(request, kv.PrewriteReply())
    machine.set_timestamp(Ts(2000))
    assert [keys_in(request) for request in send_all(machine)] == [(b"a", b"b")]


@pytest.mark.parametrize(
    "refusal",
    [
        WriteConflict(b"z", b"a", START, Ts(1500), Ts(1600)),
        AlreadyExists(b"z"),
    ],
)
def test_a_failed_prewrite_rolls_back_the_primary_first(refusal: ErrorDetail) -> None:
    machine, requests = in_phase(Phase.PREWRITE)
    machine.answered(requests[0], kv.PrewriteReply())
    machine.answered(requests[1], kv.PrewriteReply((refusal,)))  # type: ignore[arg-type]
    assert machine.failure == refusal
    assert not machine.is_open
    assert machine.has_cleanup
    (first,) = send_all(machine)
    assert (first.kind, keys_in(first)) == (Kind.KV_BATCH_ROLLBACK, (b"a",))
    machine.answered(first, kv.BatchRollbackReply())
    (second,) = send_all(machine)
    assert (second.kind, keys_in(second)) == (Kind.KV_BATCH_ROLLBACK, (b"z",))
    machine.answered(second, kv.BatchRollbackReply())
    assert machine.phase is Phase.DONE
    assert not machine.commit_ts


@pytest.mark.parametrize("detail", [SnapshotTooOld(START, Ts(5000)), ServerFault("checksum", "x")])
def test_final_refusals_end_the_commit_in_every_phase(detail: ErrorDetail) -> None:
    for phase in (Phase.PREWRITE, Phase.COMMIT):
        machine, requests = in_phase(phase)
        machine.answered(requests[0], detail)
        assert machine.failure == detail
        assert machine.phase is Phase.ROLLBACK_PRIMARY
    machine, (request,) = in_phase(Phase.COMMIT)
    machine.answered(request, OutcomeUnknown(RegionId(1)))
    machine.answered(send_all(machine)[0], detail)
    assert machine.phase is Phase.UNKNOWN, "the lost request may have been executed"


@pytest.mark.parametrize(
    "detail", [NotLeader(RegionId(1)), EpochNotMatch(RegionId(1)), ServerIsBusy("x"), DeadlineExceeded("x")]
)
@pytest.mark.parametrize("phase", [Phase.PREWRITE, Phase.COMMIT, Phase.COMMIT_SECONDARIES])
@pytest.mark.usefixtures("own_secondaries")
def test_refusals_because_of_routes_or_load_repeat_the_same_requests(detail: ErrorDetail, phase: Phase) -> None:
    machine, requests = in_phase(phase)
    for request in requests:
        machine.answered(request, detail)
    assert machine.phase is phase
    assert machine.phase not in (Phase.COMMIT_SENT, Phase.IN_DOUBT)
    assert [keys_in(request) for request in send_all(machine)] == [keys_in(request) for request in requests]


def test_a_commit_without_an_answer_is_never_rolled_back() -> None:
    machine, (request,) = in_phase(Phase.COMMIT)
    machine.answered(request, OutcomeUnknown(RegionId(1)))
    assert send_all(machine)[0].body == request.body, "the same request is repeated"
    machine.answered(request, NotLeader(RegionId(1)))
    machine.give_up()
    assert machine.phase is Phase.UNKNOWN
    assert not machine.has_cleanup


def test_a_commit_cancelled_in_flight_has_an_unknown_outcome() -> None:
    machine, _ = in_phase(Phase.COMMIT)
    machine.give_up()
    assert machine.phase is Phase.UNKNOWN


def test_a_commit_that_was_not_sent_is_rolled_back() -> None:
    machine, (request,) = in_phase(Phase.COMMIT)
    machine.answered(request, NotLeader(RegionId(1)))
    machine.give_up()
    assert machine.phase is Phase.ROLLBACK_PRIMARY
    assert not machine.commit_ts


def test_a_commit_pushed_by_a_reader_takes_a_new_timestamp() -> None:
    machine, (request,) = in_phase(Phase.COMMIT)
    machine.answered(request, OutcomeUnknown(RegionId(1)))
    (request,) = send_all(machine)
    machine.answered(request, CommitTsTooLow(b"a", START, Ts(2000), Ts(2500)))
    assert machine.phase is Phase.TIMESTAMP
    assert machine.phase not in (Phase.COMMIT_SENT, Phase.IN_DOUBT)
    machine.set_timestamp(Ts(3000))
    (request,) = send_all(machine)
    machine.answered(request, kv.CommitReply(Ts(3000)))
    assert (machine.is_open, machine.commit_ts) == (False, 3000)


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
    machine.answered(request, OutcomeUnknown(RegionId(1)))
    (request,) = send_all(machine)
    machine.answered(request, detail)
    assert machine.failure == RolledBack(b"a", START)
    assert machine.phase is Phase.ROLLBACK_PRIMARY


@pytest.mark.usefixtures("own_secondaries")
def test_a_secondary_committed_by_another_client_is_done() -> None:
    machine, requests = in_phase(Phase.COMMIT_SECONDARIES)
    machine.answered(requests[0], LockNotFound(b"z", START))
    assert machine.phase is Phase.DONE
    assert machine.commit_ts


def test_a_one_phase_commit_that_met_a_lock_is_rolled_back() -> None:
    machine = new_commit(b"a")
    machine._decision.outcome = Outcome.BLOCKED
    machine.give_up()
    (undo,) = send_all(machine)
    assert undo.kind == Kind.KV_BATCH_ROLLBACK


def test_a_commit_waits_only_for_locks_of_older_transactions() -> None:
    machine = new_commit(b"a")
    assert Precedence(machine.attempt, set()).waits_for(KeyIsLocked(b"a", b"q", Ts(START - 1), 3000, 0, Ts(0)), 0.0)
    assert not Precedence(machine.attempt, set()).waits_for(KeyIsLocked(b"a", b"q", Ts(START + 1), 3000, 0, Ts(0)), 0.0)


def test_large_transactions_are_sent_in_several_requests() -> None:
    keys = [b"a%05d" % at for at in range(ONE_PHASE_KEYS_MAX + 1)]
    machine = new_commit(*keys, two_phases=True)
    assert not machine.attempt.fits_entry, "too many keys for one log entry"
    requests = send_all(machine)
    assert max(len(keys_in(request)) for request in requests) == BATCH_KEYS_MAX
    assert [key for request in requests for key in keys_in(request)] == keys
    fat = new_commit(*keys[:20], two_phases=True, value=b"x" * 400_000)
    requests = send_all(fat)
    assert max(len(encode_body(request.body)) for request in requests) <= BATCH_BYTES_MAX
    assert sum(len(keys_in(request)) for request in requests) == 20


def test_the_lock_ttl_counts_from_the_start_timestamp() -> None:
    """Servers count the TTL from start_ts, so the elapsed time is added. Large transactions get a longer TTL."""
    assert lock_ttl_ms(0.0, 100) == LOCK_TTL_MS
    assert lock_ttl_ms(7.5, 100) == 7500 + LOCK_TTL_MS
    assert LOCK_TTL_MS < lock_ttl_ms(0.0, 4 << 20) < lock_ttl_ms(0.0, 9 << 20) < lock_ttl_ms(0.0, 1 << 30)
    assert lock_ttl_ms(0.0, 1 << 40) == LOCK_TTL_MS_MAX


def test_an_interrupt_in_a_failing_commit_does_not_commit_it() -> None:
    """Python runs signal handlers at the beginning of any function."""
    for calls in count():
        machine, (request,) = in_phase(Phase.COMMIT)
        left = count(calls, -1)

        def interrupt(_frame: object, event: str, _arg: object, left: Iterator[int] = left) -> None:
            if event == "call" and not next(left):
                raise KeyboardInterrupt

        try:
            sys.setprofile(interrupt)
            machine.answered(request, RolledBack(b"a", START))
            break
        except KeyboardInterrupt:
            machine.give_up()
        finally:
            sys.setprofile(None)
        assert machine.phase is Phase.UNKNOWN or not machine.commit_ts
    assert calls
