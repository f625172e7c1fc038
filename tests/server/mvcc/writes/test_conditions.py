"""Conditions of a commit, and requests for sequences."""

import random

import msgspec
import pytest
from msgspec.structs import replace

from nokv.mvcc.conditions import VISITED_MAX
from nokv.mvcc.evaluate import evaluate
from nokv.mvcc.limits import LIMITS
from nokv.mvcc.reader import get
from nokv.mvcc.scan_index.range_index import index_of
from nokv.mvcc.sequence import free_names
from nokv.mvcc.validate import validate
from nokv.proto import errors, kv
from nokv.proto.ids import Ts, end_of_step
from nokv.proto.lanes import lane_for, rank_of
from nokv.proto.region import FIRST_EPOCH
from tests.server.mvcc.backends.ask import LONG, Store, delete, lock, ms, one_phase, prewrite, put
from tests.server.mvcc.backends.counting_engine import CountingEngine


def apply(store: Store, request: kv.WriteRequest, at: int) -> object:
    is_chosen = isinstance(request, kv.SequenceRequest) and not (request.claim and request.claim.listed_ts)
    assert validate(replace(request, names=()) if is_chosen else request, LIMITS) is None
    return evaluate(store.engine, request, commit_ts=Ts(ms(at) + 1), ts_limit=end_of_step(ms(at)))


def write_if(*conditions: kv.Condition, before: int = 0) -> kv.ConditionalWriteRequest:
    return kv.ConditionalWriteRequest(FIRST_EPOCH, (put(b"z"),), ms(1), True, Ts(0), (), conditions, ms(before))


@pytest.fixture
def store() -> Store:
    store = Store()
    mutations = (
        put(b"short", b"1"),
        put(b"long", LONG),
        put(b"deleted"),
        kv.Mutation(kv.MutationOp.PUT, b"timed", b"1", 50),
        kv.Mutation(kv.MutationOp.PUT, b"old", b"1", 5),
    )
    apply(store, one_phase(10, *mutations), 10)
    apply(store, one_phase(11, delete(b"deleted"), lock(b"short")), 11)
    return store


@pytest.mark.parametrize(
    ("condition", "holds"),
    [
        (kv.Condition(b"short", b"1"), True),
        (kv.Condition(b"short", b"2"), False),
        (kv.Condition(b"short"), False),
        (kv.Condition(b"long", LONG), True),
        (kv.Condition(b"never"), True),
        (kv.Condition(b"never", b""), False),
        (kv.Condition(b"deleted"), True),
        (kv.Condition(b"timed", b"1"), True),
        (kv.Condition(b"timed", kv.WithExpiry(b"1", 60)), True),
        (kv.Condition(b"timed", kv.WithExpiry(b"2", 60)), False),
        (kv.Condition(b"timed", kv.WithExpiry(b"1", 61)), False),
        (kv.Condition(b"timed", kv.WithExpiry(b"1", 0)), False),
        (kv.Condition(b"short", kv.WithExpiry(b"1", 0)), True),
        (kv.Condition(b"old", kv.WithExpiry(b"1", 15)), False),
        (kv.Condition(b"old"), True),
        (kv.Condition(b"old", b"1"), False),
        (kv.Condition(b"a", None, b"long"), True),
        (kv.Condition(b"m", None, b"p"), True),
        (kv.Condition(b"a", None, b"long\0"), False),
    ],
)
def test_a_commit_needs_its_conditions(store: Store, condition: kv.Condition, holds: bool) -> None:
    answer = apply(store, write_if(condition), 20)
    assert isinstance(answer, kv.OnePhaseReply if holds else errors.ReadConflict)
    assert store.value(b"z", 21) == (b"v" if holds else None)


def test_a_repeated_request_keeps_its_outcome_when_the_condition_changes(store: Store) -> None:
    accepted, refused = write_if(kv.Condition(b"k")), replace(write_if(kv.Condition(b"k", b"v")), start_ts=ms(2))
    first = apply(store, accepted, 20)
    assert isinstance(apply(store, refused, 21), errors.ReadConflict)
    apply(store, one_phase(22, put(b"k")), 22)

    assert apply(store, accepted, 23) == first
    assert isinstance(apply(store, refused, 23), errors.WriteConflict)


@pytest.mark.parametrize("end", [None, b"l"])
def test_a_lock_delays_a_condition_unless_it_changes_nothing(store: Store, end: bytes | None) -> None:
    store.ask(prewrite(15, put(b"k"), lock(b"j")))
    assert isinstance(apply(store, write_if(kv.Condition(b"k", None, end)), 20), errors.KeyIsLocked)
    assert isinstance(apply(store, write_if(kv.Condition(b"j", None, end and b"k")), 20), kv.OnePhaseReply)


def test_a_range_with_many_deleted_keys_counts_as_not_empty(store: Store) -> None:
    apply(store, one_phase(15, *(delete(b"k%d" % number) for number in range(VISITED_MAX + 1))), 15)
    assert isinstance(apply(store, write_if(kv.Condition(b"k", None, b"l")), 20), errors.ReadConflict)


@pytest.mark.parametrize(("before", "holds"), [(21, True), (20, False)])
def test_a_commit_stays_below_its_limit(store: Store, before: int, holds: bool) -> None:
    assert isinstance(apply(store, write_if(before=before), 20), kv.OnePhaseReply if holds else errors.ReadConflict)


# ---- sequences ------------------------------------------------------------------------------------------------------

CLAIM = kv.Claim(2, (kv.Mark(kv.MutationOp.PUT, b"claim:", b"", b"mine", 50),), (b"claim:",), (b"held:",))


def append(store: Store, at: int, *values: bytes) -> object:
    items = tuple((value, value) for value in values)
    return apply(store, kv.SequenceRequest(FIRST_EPOCH, b"receipt:" + values[0], ms(1), b"item:", items), at)


def proposed(store: Store, at: int, claim: kv.Claim = CLAIM) -> kv.SequenceRequest:
    request = kv.SequenceRequest(FIRST_EPOCH, b"receipt:%d" % at, Ts(ms(1) + at * 16), b"item:", claim=claim)
    return replace(request, names=free_names(store.engine, request, b"", ms(at), b""))


def claimed(store: Store, at: int, claim: kv.Claim = CLAIM) -> list[bytes]:
    return [item.value for item in apply(store, proposed(store, at, claim), at).claimed]


def test_claims_get_the_items_in_the_order_of_their_commits_until_a_mark_expires(store: Store) -> None:
    append(store, 20, b"b", b"c")
    append(store, 21, b"a")
    assert [claimed(store, at) for at in (30, 31, 32, 80)] == [[b"b", b"c"], [b"a"], [], [b"b", b"c"]]


def test_a_repeated_request_appends_and_claims_nothing(store: Store) -> None:
    first = append(store, 20, b"a", b"b", b"c")
    assert append(store, 21, b"a", b"b", b"c") == kv.SequenceReply(first.commit_ts, None)
    request = proposed(store, 30)
    apply(store, request, 30)
    assert apply(store, replace(request, names=proposed(store, 31).names), 31).claimed is None
    assert claimed(store, 32) == [b"c"]


def test_items_that_are_not_due_locked_or_marked_are_passed(store: Store) -> None:
    names = [kv.name_at(ms(at)) for at in (12, 13, 14, 99)]
    apply(store, one_phase(15, *(put(b"item:" + name, name) for name in names), put(b"held:" + names[0] + b"x")), 15)
    store.ask(prewrite(16, delete(b"item:" + names[1])))
    assert claimed(store, 30) == [names[2]]


def test_an_item_that_was_taken_since_the_proposal_is_left_out(store: Store) -> None:
    append(store, 20, b"a", b"b")
    late = proposed(store, 30)
    assert claimed(store, 31, replace(CLAIM, limit=1)) == [b"a"]
    assert [item.value for item in apply(store, late, 32).claimed] == [b"b"]


def item_names(priority: int, due: int, count: int) -> list[bytes]:
    return [lane_for(priority) + kv.name_at(ms(due)) + b"%02d" % number for number in range(count)]


@pytest.mark.parametrize("seed", range(20))
def test_due_items_are_found_by_rank_among_deleted_and_future_items(store: Store, seed: int) -> None:
    rng = random.Random(seed)
    index = index_of(store.engine) if seed % 4 else None
    deleted, due, future = ([], [], [])
    for priority in {100, -100, *rng.sample(range(-100, 101), 12)}:
        deleted += item_names(priority, 12, rng.choice([0, 1, 20])) + item_names(priority, 98, rng.choice([0, 1, 20]))
        due += item_names(priority, rng.choice([11, 13]), rng.choice([0, 0, 2]))
        future += item_names(priority, 99, rng.choice([0, 1, 6]))
    apply(store, one_phase(15, *(put(b"item:" + name) for name in deleted + due + future)), 15)
    apply(store, one_phase(16, *(delete(b"item:" + name) for name in deleted)), 16)
    ranked = sorted(due, key=rank_of)

    request = proposed(store, 30, replace(CLAIM, limit=3))

    for at, after in enumerate([b"", *map(rank_of, ranked)]):
        assert free_names(store.engine, request, after, ms(30), b"", index) == tuple(ranked[at : at + 3])


@pytest.mark.parametrize(("finished", "seeks"), [(0, 1), (10, 2)])
def test_a_lane_without_due_items_costs_a_claim_at_most_two_seeks(finished: int, seeks: int) -> None:
    store = Store()
    engine = store.engine = store.leader.engine = CountingEngine()
    index = index_of(engine)
    for at, priority in enumerate(range(1, 101), 20):
        apply(store, one_phase(at, *(put(b"item:" + name) for name in item_names(priority, 9999, 5))), at)
    for at, priority in enumerate(range(1, 101) if finished else (), 200):
        apply(store, one_phase(at, *(delete(b"item:" + name) for name in item_names(priority, 12, finished))), at)
    append(store, 400, b"a")
    request = proposed(store, 500)
    free_names(engine, request, b"", ms(500), b"", index)  # completes the index
    engine.calls.clear()

    assert len(free_names(engine, request, b"", ms(500), b"", index)) == 1
    assert engine.calls.total() <= 100 * seeks + 20


def offered(at: int, *names: bytes) -> kv.SequenceRequest:
    claim = replace(CLAIM, listed_ts=ms(at))
    return kv.SequenceRequest(FIRST_EPOCH, b"claim:a:receipt", ms(at), b"item:", claim=claim, names=names)


def test_a_listed_claim_takes_the_first_names_whose_marks_were_not_written_since(store: Store) -> None:
    apply(store, one_phase(15, put(b"claim:a"), delete(b"claim:d")), 15)
    apply(store, one_phase(25, delete(b"claim:b")), 25)
    store.ask(prewrite(40, lock(b"claim:c")))
    request = offered(20, b"a", b"b", b"c", b"d", b"e", b"f")
    assert free_names(store.engine, request, b"", ms(30), b"") == (b"d", b"e")
    assert [item.name for item in apply(store, replace(request, names=(b"b", b"d")), 30).claimed] == [b"d"]


def test_a_listing_from_before_the_safe_point_claims_nothing(store: Store) -> None:
    request = replace(offered(20, b"a"), start_ts=ms(29))
    reply = evaluate(store.engine, request, commit_ts=Ts(ms(30) + 1), ts_limit=end_of_step(ms(30)), safe_point=ms(21))
    assert reply.claimed == ()


def test_a_listed_claim_needs_only_the_region_of_its_marks_and_a_new_format() -> None:
    request = offered(20, b"a", b"b")
    request = replace(request, claim=replace(request.claim, unless_prefixed=()))
    assert kv.are_within(request.spans, b"claim:a", b"claim:c")
    assert not kv.are_within(request.spans, b"claim:a", b"claim:b")


def test_a_listed_claim_has_the_fields_that_nodes_of_format_6_know() -> None:
    assert len(msgspec.msgpack.decode(kv.encode_request(offered(30, b"a")))[5]) == 5


JOINING = replace(CLAIM, line=kv.Line(b"idle:", joins=b"me", ttl_ms=500))


def test_a_claim_joins_its_line_without_an_item_and_leaves_it_with_one(store: Store) -> None:
    request = proposed(store, 20, JOINING)
    ticket = apply(store, request, 20).ticket
    leaving = replace(CLAIM, line=kv.Line(b"idle:", leaves=ticket.removeprefix(b"idle:")))
    assert claimed(store, 21, leaving) == []
    assert get(store.engine, ticket, ms(22)).value == b""
    append(store, 22, b"a")
    assert claimed(store, 23, leaving) == [b"a"]
    assert get(store.engine, ticket, ms(24)).value is None


def test_a_claim_that_gets_an_item_does_not_join_its_line(store: Store) -> None:
    append(store, 20, b"a")
    reply = apply(store, proposed(store, 21, JOINING), 21)
    assert (len(reply.claimed), reply.ticket) == (1, b"")


def test_a_claim_without_a_listing_has_the_fields_that_older_nodes_know(store: Store) -> None:
    body = kv.encode_request(request := proposed(store, 30))
    assert len(msgspec.msgpack.decode(body)[5]) == 4
    assert msgspec.msgpack.decode(body, type=kv.SequenceRequest) == request


@pytest.mark.parametrize("names", [(), (b"",), (b"b", b"a"), (b"a", b"a"), [b"%05d" % at for at in range(5000)]])
def test_invalid_names_of_a_listed_claim_are_refused(names: tuple[bytes, ...]) -> None:
    assert isinstance(validate(offered(20, *names), LIMITS), errors.InvalidArgument)


def test_a_mark_that_deletes_pops_the_items(store: Store) -> None:
    append(store, 20, b"a", b"b", b"c")
    pop = kv.Claim(2, (kv.Mark(kv.MutationOp.DELETE, b"item:"),))
    assert [claimed(store, at, pop) for at in (30, 31, 32)] == [[b"a", b"b"], [b"c"], []]


@pytest.mark.parametrize(
    "change",
    [{"appended": ()}, {"claim": CLAIM}, {"names": (b"x",)}, {"prefix": b""}, {"receipt": b"item:1"}, {"receipt": b""}],
)
def test_an_invalid_request_for_a_sequence_is_refused(change: dict) -> None:
    request = kv.SequenceRequest(FIRST_EPOCH, b"receipt", ms(1), b"item:", ((b"", b"v"),))
    assert isinstance(validate(replace(request, **change), LIMITS), errors.InvalidArgument)
