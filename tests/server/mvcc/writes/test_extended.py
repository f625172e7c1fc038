"""Updates and refreshes in a region: repetitions, locks, limits and invalid requests. The results that a program sees
are tested in tests/client/transactions."""

import pytest
from msgspec.structs import replace

from nokv.mvcc.footprint import footprint_of
from nokv.mvcc.limits import APPLY_LIMITS, LIMITS
from nokv.mvcc.records import LockRecord, WriteKind, decode_lock, encode_lock
from nokv.proto import errors, kv
from nokv.proto.fixed_texts import REFRESH_LIMIT
from nokv.proto.ids import end_of_step
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.updates import STEPS_MAX, Add, Append, Step, encode_steps
from tests.server.mvcc.backends.ask import (
    LONG,
    Store,
    check,
    collect,
    commit_keys,
    delete,
    lock,
    ms,
    one_phase,
    prewrite,
    put,
    rollback,
)


def update(key: bytes, *steps: Step) -> kv.Mutation:
    return kv.Mutation(kv.MutationOp.UPDATE, key, encode_steps(steps))


def extended(start: int, *mutations: kv.Mutation, reads: tuple[kv.Span, ...] = ()) -> kv.ExtendedOnePhaseRequest:
    return kv.ExtendedOnePhaseRequest(FIRST_EPOCH, mutations, ms(start), reads=reads)


def prewrite_updates(start: int, *mutations: kv.Mutation) -> kv.PrewriteUpdatesRequest:
    return kv.PrewriteUpdatesRequest(FIRST_EPOCH, mutations, mutations[0].key, ms(start), 3000)


def refresh(start: int, at: int, *reads: kv.Span) -> kv.RefreshRequest:
    return kv.RefreshRequest(FIRST_EPOCH, reads, ms(start), ms(at))


SPANS = pytest.mark.parametrize("span", [(b"k", None), (b"a", b"m"), (b"", b"")])

# ---- updates --------------------------------------------------------------------------------------------------------


def test_a_repeated_commit_finds_its_outcome_below_later_commits_and_changes_nothing() -> None:
    store = Store()
    store.committed(b"n", b"1", 20, 21)
    request = extended(10, update(b"n", Add(5)), put(b"z"), reads=((b"z", None),))
    first = store.expect(kv.OnePhaseReply, request)
    store.committed(b"n", b"100", 30, 31)
    before = store.dump()

    assert (store.ask(request), store.dump()) == (first, before)
    assert (first.commit_ts, store.value(b"n", 22)) == (ms(21) + 1, b"6")


def test_a_duplicate_of_a_refused_update_stays_refused_although_it_would_now_succeed() -> None:
    store, request = Store(), extended(10, update(b"n", Add(-1, low=0)))
    assert store.ask(request) == errors.OutOfBounds(b"n", 0, -1, 0)
    store.committed(b"n", b"5", 20, 21)

    store.expect(errors.WriteConflict, request)
    assert store.value(b"n", 30) == b"5"


def test_updates_do_not_commit_above_the_limit_of_the_leader() -> None:
    store = Store()
    store.leader.ts_limit = end_of_step(ms(10))
    answers = [store.ask(replace(extended(10, update(b"n", Add(1))), start_ts=ms(10) - 16 * age)) for age in range(16)]

    assert [answer.commit_ts for answer in answers[:15]] == list(range(ms(10) + 1, ms(10) + 16))
    assert isinstance(answers[15], errors.CommitTsTooLow)


@pytest.mark.parametrize("old", [b"short", LONG])
def test_an_update_that_is_locked_above_a_newer_commit_takes_effect_once(old: bytes) -> None:
    store, request = Store(), prewrite_updates(10, update(b"k", Append(b"!")))
    store.committed(b"k", old, 20, 21)
    assert store.ask(request) == store.ask(request) == kv.PrewriteUpdatesReply()

    store.expect(errors.CommitTsTooLow, commit_keys(10, 21, b"k"))
    assert store.ask(commit_keys(10, 30, b"k")) == store.ask(commit_keys(10, 30, b"k")) == kv.CommitReply(ms(30))

    assert isinstance(store.ask(request).errors[0], errors.WriteConflict)
    assert store.ask(check(b"k", 10, roll_back=True)).commit_ts == ms(30)
    assert (store.value(b"k", 29), store.value(b"k", 30)) == (old, old + b"!")
    store.ask(one_phase(40, delete(b"k")))
    store.ask(collect(50))
    assert store.dump() == []


def test_an_update_is_refused_after_its_rollback() -> None:
    store = Store()
    store.ask(rollback(10, b"n"))
    assert isinstance(store.ask(prewrite_updates(10, update(b"n", Add(1)))).errors[0], errors.WriteConflict)
    store.expect(errors.WriteConflict, extended(10, update(b"n", Add(1))))


def test_the_prewrite_of_updates_reports_the_first_expiry_also_when_it_is_repeated() -> None:
    store, request = Store(), prewrite_updates(20, update(b"a", Add(1)), update(b"b", Add(1)), update(b"c", Add(1)))
    store.ask(one_phase(10, replace(put(b"a", b"1"), ttl_ms=90), replace(put(b"b", b"1"), ttl_ms=50)))
    assert store.ask(request).first_expiry == store.ask(request).first_expiry == (60, b"b")


def test_the_lock_of_an_update_is_stored_completely() -> None:
    record = LockRecord(
        WriteKind.PUT, b"p", ms(10), 3000, ms(11), 2, b"v", value_expire_ms=60, raised=True, is_update=True
    )
    assert decode_lock(encode_lock(record)) == record


# ---- refreshes ------------------------------------------------------------------------------------------------------


@SPANS
def test_a_refresh_ignores_commits_above_its_timestamp_but_the_entry_of_a_commit_does_not(span: kv.Span) -> None:
    store = Store()
    store.committed(b"k", b"v", 25, 30)

    assert store.ask(extended(10, put(b"z"), reads=(span,))) == errors.ReadConflict(b"k", ms(10), ms(30))
    assert store.ask(refresh(10, 29, span)) == kv.RefreshReply(1)
    assert store.ask(refresh(10, 30, span)) == errors.ReadConflict(b"k", ms(10), ms(30))


@SPANS
@pytest.mark.parametrize(
    ("locking", "blocks"),
    [
        (prewrite(15, put(b"k")), True),
        (prewrite(5, delete(b"k")), True),
        (prewrite(10, put(b"k")), False),
        (prewrite(15, lock(b"k")), False),
        (prewrite(15, put(b"k"), min_commit=21), False),
    ],
    ids=["younger", "older", "own", "no change", "commits later"],
)
def test_a_refresh_stops_at_a_lock_that_may_change_a_read(span: kv.Span, locking, blocks: bool) -> None:
    store = Store()
    store.ask(locking)
    assert isinstance(store.ask(refresh(10, 20, span)), errors.KeyIsLocked if blocks else kv.RefreshReply)


@pytest.mark.parametrize("obstacle", [None, "commit", "lock"])
@pytest.mark.parametrize("visited_max", [1, 2, 5])
def test_a_refresh_in_small_pages_reaches_the_last_key(visited_max: int, obstacle: str | None) -> None:
    store = Store()
    store.leader.limits = replace(LIMITS, scan_visited_max=visited_max)
    store.ask(one_phase(1, *(put(b"k%d" % number) for number in range(8))))
    store.ask(prewrite(10, *(put(b"k%d own" % number) for number in range(8))))
    if obstacle:
        store.ask((one_phase if obstacle == "commit" else prewrite)(15, put(b"k9")))
    spans: list[kv.Span] = [(b"a", None), (b"b", b"c"), (b"k", b"l")]

    for _ in range(40):
        answer = store.ask(refresh(10, 20, *spans))
        if not isinstance(answer, kv.RefreshReply) or answer.done == len(spans):
            break
        spans = [(answer.resume, spans[answer.done][1]), *spans[answer.done + 1 :]]

    assert answer == kv.RefreshReply(len(spans)) if obstacle is None else answer.key == b"k9"


def test_a_commit_whose_reads_exceed_the_limit_of_an_entry_changes_nothing() -> None:
    store = Store(replace(APPLY_LIMITS, refresh_visited_max=3))
    store.ask(one_phase(1, *(put(b"k%d" % number) for number in range(8))))
    before = store.dump()

    refusal = store.expect(errors.LimitExceeded, extended(10, put(b"z"), reads=((b"k", b"l"),)))

    assert (refusal.what, store.dump()) == (REFRESH_LIMIT, before)


# ---- invalid requests -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "request_",
    [
        one_phase(10, update(b"k", Add(1))),
        prewrite(10, update(b"k", Add(1))),
        prewrite_updates(10, update(b"k", Add(1)), put(b"l")),
        extended(10, kv.Mutation(kv.MutationOp.UPDATE, b"k", b"\xc1")),
        extended(10, update(b"k")),
        extended(10, update(b"k", Add(2**63))),
        extended(10, update(b"k", *[Add(1)] * (STEPS_MAX + 1))),
        extended(10, replace(update(b"k", Add(1)), ttl_ms=-5)),
        extended(10, replace(update(b"k", Add(1)), ttl_ms=kv.Until(5))),
        extended(10, update(b"k", Append(b"x" * (LIMITS.value_bytes_max + 1)))),
        extended(10, reads=((b"k", None),)),
        replace(extended(10, put(b"k")), blind=True),
        refresh(10, 9, (b"k", None)),
        refresh(10, 20, (b"", None)),
        refresh(10, 20, (b"k" * 500, b"")),
        refresh(10, 20, *[(b"k", None)] * (kv.SPANS_MAX + 1)),
    ],
)
def test_an_invalid_request_is_refused(request_: kv.KvRequest) -> None:
    assert isinstance(Store().ask(request_), errors.InvalidArgument | errors.LimitExceeded)


@pytest.mark.parametrize(
    ("span", "inside"),
    [((b"d", b"m"), True), ((b"l", None), True), ((b"m", None), False), ((b"c", b"e"), False), ((b"e", b""), False)],
)
def test_a_region_refreshes_only_spans_that_lie_completely_inside_it(span: kv.Span, inside: bool) -> None:
    for request in (refresh(10, 20, span), extended(10, put(b"e"), reads=(span,))):
        assert footprint_of(request).is_within(b"d", b"m") == inside
