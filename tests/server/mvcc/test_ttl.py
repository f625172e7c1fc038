"""Values that expire: the oracle's time in a request decides, to the millisecond and equally on all replicas."""

from typing import NamedTuple

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.mvcc.evaluate import evaluate
from nokv.mvcc.limits import LIMITS, VALUE_TTL_MS_MAX, ApplyLimits
from nokv.mvcc.validate import validate
from nokv.proto.errors import AlreadyExists, InvalidArgument, LimitExceeded, WriteConflict
from nokv.proto.ids import LATEST, Ts, physical_ms
from nokv.proto.kv import (
    AtomicOp,
    AtomicReply,
    AtomicRequest,
    BatchGetReply,
    BatchGetRequest,
    Condition,
    DeleteRangeReply,
    ExtendedOnePhaseRequest,
    GcReply,
    GetReply,
    GetRequest,
    Mutation,
    MutationOp,
    OnePhaseReply,
    PrewriteUpdatesRequest,
    ScanReply,
    ScanRequest,
    Until,
)
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.updates import Assign, encode_steps
from tests.server.mvcc.backends.ask import (
    LONG,
    Store,
    atomic,
    check,
    collect,
    commit_keys,
    delete,
    delete_range,
    heartbeat,
    insert,
    lock,
    ms,
    one_phase,
    prewrite,
    put,
    resolve,
    scan,
)


@pytest.fixture
def store() -> Store:
    return Store()


def living(key: bytes, value: bytes, ttl: int | Until) -> Mutation:
    return Mutation(MutationOp.PUT, key, value, ttl)


def swap(key: bytes, expect: bytes | None, new: bytes | None, start: int, ttl: int = 0) -> AtomicRequest:
    return AtomicRequest(FIRST_EPOCH, AtomicOp.COMPARE_AND_SET, key, new, ms(start), expect, ttl)


def touch(key: bytes, start: int, ttl: int = 0) -> AtomicRequest:
    return AtomicRequest(FIRST_EPOCH, AtomicOp.TOUCH, key, None, ms(start), None, ttl)


def latest(store: Store, key: bytes) -> GetReply:
    return store.expect(GetReply, GetRequest(FIRST_EPOCH, key, LATEST))


@pytest.mark.parametrize("value", [b"", b"short", LONG])
@pytest.mark.parametrize("phases", [1, 2])
def test_a_value_is_seen_until_the_last_millisecond(store: Store, value: bytes, phases: int) -> None:
    """Every kind of read returns the value until then. Neighbouring values without expiry are kept."""
    store.committed(b"a", b"1", 1, 2)
    if phases == 1:
        store.expect(OnePhaseReply, one_phase(10, living(b"k", value, 5)))
    else:
        store.ask(prewrite(5, living(b"k", value, 5)))
        store.ask(commit_keys(5, 10, b"k"))
    store.committed(b"z", b"2", 1, 2)
    pairs = [(b"a", b"1"), (b"k", value), (b"z", b"2")]
    for at in (10, 11, 14, 15, 16, 1000):
        visible = [pair for pair in pairs if pair[0] != b"k" or at < 15]
        read_at = Ts(ms(at) + 5)  # the leader assigned the next free timestamp of the millisecond
        assert store.expect(GetReply, GetRequest(FIRST_EPOCH, b"k", read_at)).value == (value if at < 15 else None)
        asked = BatchGetRequest(FIRST_EPOCH, (b"a", b"k"), read_at)
        assert store.ask(asked) == BatchGetReply((b"1", value if at < 15 else None), (0, 15 if at < 15 else 0))
        for reverse in (False, True):
            for keys_only in (False, True):
                request = ScanRequest(FIRST_EPOCH, b"", b"", 100, read_at, reverse, keys_only)
                page = store.expect(ScanReply, request)
                wanted = [(key, None if keys_only else found) for key, found in visible]
                assert list(page.pairs) == (wanted[::-1] if reverse else wanted)
    assert store.value(b"k", 9) is None


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("limit", [1, 2, 10])
def test_scans_return_the_expiry_of_each_value(store: Store, reverse: bool, limit: int) -> None:
    for at, (key, ttl) in enumerate(((b"a", 0), (b"b", 50), (b"c", 0), (b"d", 60))):
        store.ask(one_phase(10 + at, living(key, b"v", ttl)))
    page = store.expect(ScanReply, scan(20, limit=limit, reverse=reverse))
    ends = [(page.pairs[at][0], expire_ms) for at, expire_ms in page.expiries]
    wanted = [(b"b", 61), (b"d", 73)]
    found = [key for key, _ in page.pairs]
    assert ends == [pair for pair in (wanted[::-1] if reverse else wanted) if pair[0] in found]


def test_a_limit_counts_only_what_is_found(store: Store) -> None:
    for at, key in enumerate((b"a", b"b", b"c", b"d")):
        store.ask(one_phase(10 + at, living(key, b"v", 5) if key in b"bc" else put(key)))
    assert [key for key, _ in store.expect(ScanReply, scan(50, limit=2)).pairs] == [b"a", b"d"]


def test_a_read_at_latest_returns_the_value_with_its_expiry(store: Store) -> None:
    """The leader does not know the current time, so the reader asks the oracle."""
    reply = store.expect(OnePhaseReply, one_phase(10, living(b"k", b"v", 5)))
    assert latest(store, b"k") == GetReply(b"v", reply.commit_ts, 15)
    assert store.ask(BatchGetRequest(FIRST_EPOCH, (b"k",), LATEST)) == BatchGetReply((b"v",), (15,))
    store.ask(one_phase(11, put(b"k", b"w")))
    assert latest(store, b"k").expire_ms == 0
    assert store.ask(BatchGetRequest(FIRST_EPOCH, (b"k",), LATEST)) == BatchGetReply((b"w",))


def test_the_expiry_of_a_version_does_not_affect_later_ones(store: Store) -> None:
    store.ask(one_phase(10, living(b"k", b"v", 5)))
    store.ask(one_phase(12, put(b"k", b"w")))
    assert [store.value(b"k", at) for at in (11, 14, 15, 99)] == [b"v", b"w", b"w", b"w"]


def test_an_older_version_never_comes_back(store: Store) -> None:
    """An expired value hides the value that it replaced, like a deletion."""
    store.ask(one_phase(5, put(b"k", b"old")))
    store.ask(one_phase(10, living(b"k", b"v", 5)))
    assert [store.value(b"k", at) for at in (6, 11, 15, 99)] == [b"old", b"v", None, None]


def test_a_committed_lock_above_a_version_does_not_change_its_expiry(store: Store) -> None:
    store.ask(one_phase(10, living(b"k", b"v", 10)))
    store.ask(prewrite(12, lock(b"k")))
    store.ask(commit_keys(12, 13, b"k"))
    assert [store.value(b"k", at) for at in (14, 19, 20)] == [b"v", b"v", None]


def test_the_lifetime_begins_with_the_commit(store: Store) -> None:
    """The expiry of a value does not depend on the duration of the transaction, a raised min_commit_ts, a heartbeat or
    a resolve request."""
    store.ask(prewrite(10, living(b"k", b"v", 5), living(b"l", LONG, 5), ttl=100, min_commit=10))
    store.ask(check(b"k", 10, caller=20, current=20))
    store.ask(heartbeat(b"k", 10, 500))
    store.ask(commit_keys(10, 40, b"k"))
    store.ask(resolve(10, 40, b"l"))
    assert [store.value(b"k", at) for at in (39, 40, 44, 45)] == [None, b"v", b"v", None]
    assert [store.value(b"l", at) for at in (39, 40, 44, 45)] == [None, LONG, LONG, None]


def test_the_lifetime_of_a_raised_write_begins_at_its_raised_timestamp(store: Store) -> None:
    store.committed(b"k", b"other", 18, 20)
    reply = store.expect(OnePhaseReply, one_phase(10, living(b"k", LONG, 5), blind=True))
    assert physical_ms(reply.commit_ts) == 20
    assert [store.value(b"k", at) for at in (21, 24, 25)] == [LONG, LONG, None]
    assert store.ask(one_phase(10, living(b"k", LONG, 5), blind=True)) == reply


def test_conflicts_do_not_expire(store: Store) -> None:
    """A version can conflict with later writes although no read returns it any more."""
    store.ask(one_phase(10, living(b"k", b"v", 5)))
    assert isinstance(store.ask(one_phase(9, put(b"k"))), WriteConflict)
    reply = store.ask(prewrite(9, put(b"k")))
    assert [type(error) for error in reply.errors] == [WriteConflict]  # type: ignore[union-attr]


@pytest.mark.parametrize("blind", [False, True])
def test_an_insert_may_follow_an_expired_value(store: Store, blind: bool) -> None:
    store.ask(one_phase(10, living(b"k", b"v", 5)))
    assert store.ask(one_phase(14, insert(b"k", b"w"), blind=blind)) == AlreadyExists(b"k")
    store.expect(OnePhaseReply, one_phase(15, insert(b"k", b"w"), blind=blind))
    assert store.value(b"k", 16) == b"w"


def test_the_start_timestamp_of_an_insert_decides_whether_a_value_has_expired(store: Store) -> None:
    store.ask(one_phase(10, living(b"k", b"v", 5)))
    refused = store.ask(prewrite(14, insert(b"k", b"w")))
    assert refused.errors == (AlreadyExists(b"k"),)  # type: ignore[union-attr]
    assert store.ask(prewrite(15, insert(b"k", b"w"))).errors == ()  # type: ignore[union-attr]


def test_compare_and_set_treats_expired_values_as_missing(store: Store) -> None:
    first = store.expect(AtomicReply, swap(b"k", None, b"me", 10, ttl=5))
    assert first.swapped
    assert store.expect(AtomicReply, swap(b"k", None, b"you", 14, ttl=5)) == AtomicReply(False, b"me")
    assert store.expect(AtomicReply, swap(b"k", b"me", b"you", 15)) == AtomicReply(False, None)
    assert store.expect(AtomicReply, swap(b"k", None, b"you", 16, ttl=5)).swapped
    assert [store.value(b"k", at) for at in (14, 15, 17, 21)] == [b"me", None, b"you", None]


def test_a_repeated_compare_and_set_gets_the_first_reply(store: Store) -> None:
    """The reply does not depend on the values that have expired since the first attempt."""
    requests = [swap(b"k", None, b"me", 10, ttl=5), swap(b"k", None, b"you", 14), swap(b"k", b"me", b"x", 15)]
    answers = [store.ask(request) for request in requests]
    assert [answer.swapped for answer in answers] == [True, False, False]  # type: ignore[union-attr]
    before = store.dump()
    for at in (16, 30):
        for request, answer in zip(requests, answers, strict=True):
            assert evaluate(store.engine, request, commit_ts=ms(at), ts_limit=ms(99)) == answer
    assert store.dump() == before


@pytest.mark.parametrize(
    ("op", "operand", "result"),
    [
        (AtomicOp.ADD, b"2", b"7"),
        (AtomicOp.MAX, b"9", b"9"),
        (AtomicOp.MIN, b"1", b"1"),
        (AtomicOp.APPEND, b"x", b"5x"),
    ],
)
def test_operations_keep_the_expiry_and_start_again_after_it(
    store: Store, op: AtomicOp, operand: bytes, result: bytes
) -> None:
    store.ask(one_phase(10, living(b"n", b"5", 5)))
    store.ask(atomic(op, b"n", operand, 12))
    assert [store.value(b"n", at) for at in (11, 13, 14, 15)] == [b"5", result, result, None]
    store.ask(atomic(op, b"n", operand, 15))
    assert [store.value(b"n", at) for at in (16, 999)] == [operand, operand]


@pytest.mark.parametrize("value", [b"", b"v", LONG])
def test_touch_changes_the_expiry(store: Store, value: bytes) -> None:
    store.ask(one_phase(10, living(b"k", value, 5)))
    reply = store.expect(AtomicReply, touch(b"k", 14, 10))
    assert reply.swapped
    assert reply.current is None
    assert [store.value(b"k", at) for at in (15, 23, 24)] == [value, value, None]
    assert store.expect(AtomicReply, touch(b"k", 24, 10)) == AtomicReply(False, None)
    assert store.expect(AtomicReply, touch(b"absent", 24, 10)) == AtomicReply(False, None)
    assert store.ask(touch(b"k", 14, 10)) == reply
    assert store.value(b"k", 25) is None


def test_touch_can_remove_the_expiry(store: Store) -> None:
    store.ask(one_phase(10, living(b"k", b"v", 5)))
    assert store.expect(AtomicReply, touch(b"k", 12)).swapped
    assert store.value(b"k", 1 << 30) == b"v"
    assert latest(store, b"k").expire_ms == 0


def test_delete_range_ignores_expired_values(store: Store) -> None:
    for key, ttl in ((b"a", 5), (b"b", 50), (b"c", 0)):
        store.ask(one_phase(10, living(key, b"v", ttl)))
    reply = store.expect(DeleteRangeReply, delete_range(20))
    assert reply.deleted == 2
    assert store.expect(DeleteRangeReply, delete_range(20)) == reply
    assert not store.expect(ScanReply, scan(21)).pairs


@pytest.mark.parametrize(("safe_point", "left"), [(12, 1), (14, 1), (15, 0), (99, 0)])
@pytest.mark.parametrize("value", [b"v", LONG])
def test_garbage_collection_removes_expired_values(store: Store, safe_point: int, left: int, value: bytes) -> None:
    store.ask(one_phase(5, put(b"k", b"old")))
    store.ask(one_phase(10, living(b"k", value, 5)))
    reply = evaluate(store.engine, collect(safe_point))
    assert isinstance(reply, GcReply)
    assert len(store.history(b"k").commits) == left
    assert [store.value(b"k", at) for at in (14, 15)] == [value if left else None, None]
    if not left:
        assert store.dump() == []


def test_garbage_collection_keeps_an_expired_value_that_hides_others(store: Store) -> None:
    """Even if a collection step ends between two versions of a key, no older version becomes visible again."""
    for at in range(1, 6):
        store.ask(one_phase(at, put(b"k", b"old%d" % at)))
    store.ask(one_phase(10, living(b"k", b"v", 5)))
    for _ in range(6):
        evaluate(store.engine, collect(50), limits=ApplyLimits(gc_records_max=1))
        assert store.value(b"k", 50) is None
    assert store.dump() == []


@pytest.mark.parametrize(
    ("ttl", "op", "refusal"),
    [
        (-1, MutationOp.PUT, InvalidArgument),
        (VALUE_TTL_MS_MAX + 1, MutationOp.PUT, LimitExceeded),
        (5, MutationOp.DELETE, InvalidArgument),
        (5, MutationOp.LOCK, InvalidArgument),
        (5, MutationOp.CHECK_NOT_EXISTS, InvalidArgument),
        (5, MutationOp.INSERT, None),
        (VALUE_TTL_MS_MAX, MutationOp.PUT, None),
    ],
)
def test_mutations_with_an_invalid_ttl_are_refused(ttl: int, op: MutationOp, refusal: type | None) -> None:
    for request in (one_phase(10, Mutation(op, b"k", b"", ttl)), prewrite(10, Mutation(op, b"k", b"", ttl))):
        found = validate(request, LIMITS)
        assert found is None if refusal is None else isinstance(found, refusal)


def test_operations_with_an_invalid_ttl_are_refused() -> None:
    def wrong(op: AtomicOp, operand: bytes | None, ttl: int, expect: bytes | None = None) -> type:
        return type(validate(AtomicRequest(FIRST_EPOCH, op, b"k", operand, ms(9), expect, ttl), LIMITS))

    assert wrong(AtomicOp.COMPARE_AND_SET, b"v", -1) is InvalidArgument
    assert wrong(AtomicOp.COMPARE_AND_SET, b"v", VALUE_TTL_MS_MAX + 1) is LimitExceeded
    assert wrong(AtomicOp.MAX, b"1", 5) is InvalidArgument
    assert wrong(AtomicOp.ADD, b"1", -1) is InvalidArgument
    assert wrong(AtomicOp.APPEND, b"x", 5) is InvalidArgument
    assert wrong(AtomicOp.TOUCH, b"v", 5) is InvalidArgument
    assert wrong(AtomicOp.TOUCH, None, 5, b"v") is InvalidArgument
    assert wrong(AtomicOp.TOUCH, None, -5) is InvalidArgument
    assert wrong(AtomicOp.TOUCH, None, 0) is type(None)


# ---- compared with a list of all writes -----------------------------------------------------------------------------


class Seen(NamedTuple):
    """One committed state of a key."""

    at: Ts
    value: bytes | None
    expire: int


class Twin:
    """A simple model of the rule: a read returns the last state at or below its timestamp, unless the state has
    expired."""

    def __init__(self) -> None:
        self.states: list[Seen] = []

    def state(self, at: Ts) -> Seen:
        below = [state for state in self.states if state.at <= at]
        last = below[-1] if below else Seen(Ts(0), None, 0)
        return last if not last.expire or physical_ms(at) < last.expire else Seen(last.at, None, 0)


steps = st.lists(
    st.tuples(
        st.sampled_from(["put", "delete", "swap", "touch", "append", "collect"]),
        st.integers(1, 6),  # milliseconds since the last step
        st.integers(0, 12),  # time to live in milliseconds, 0 for none
        st.booleans(),  # a long value
    ),
    max_size=14,
)


@pytest.mark.slow
@given(steps)
def test_random_histories_give_the_same_values_as_a_simple_model(history: list[tuple[str, int, int, bool]]) -> None:
    store, twin = Store(), Twin()
    now, safe_point = 10, 0
    for number, (what, passed, ttl, is_long) in enumerate(history):
        now += passed
        value = b"%d" % number + (LONG if is_long else b"")
        commit_ts = Ts(ms(now) + 1)
        here = twin.state(commit_ts)
        life = now + ttl if ttl else 0
        if what == "put":
            store.expect(OnePhaseReply, one_phase(now, living(b"k", value, ttl)))
            twin.states.append(Seen(commit_ts, value, life))
        elif what == "delete":
            store.expect(OnePhaseReply, one_phase(now, delete(b"k")))
            twin.states.append(Seen(commit_ts, None, 0))
        elif what == "swap":
            reply = store.expect(AtomicReply, swap(b"k", here.value, value, now, ttl))
            assert reply == AtomicReply(True, value, commit_ts)
            twin.states.append(Seen(commit_ts, value, life))
        elif what == "touch":
            reply = store.expect(AtomicReply, touch(b"k", now, ttl))
            assert reply.swapped == (here.value is not None)
            if reply.swapped:
                twin.states.append(Seen(commit_ts, here.value, life))
        elif what == "append":
            reply = store.expect(AtomicReply, atomic(AtomicOp.APPEND, b"k", b"+", now))
            assert reply.current == (here.value or b"") + b"+"
            twin.states.append(Seen(commit_ts, reply.current, here.expire))
        else:
            safe_point = now
            evaluate(store.engine, collect(now))
    for at in range(safe_point, now + 20):
        for read_at in (Ts(ms(at) + 1), Ts(ms(at) + 2)):
            found = store.expect(GetReply, GetRequest(FIRST_EPOCH, b"k", read_at))
            assert found.value == twin.state(read_at).value, (at, store.history(b"k").describe())


@pytest.mark.parametrize(("named", "stored"), [(50, 50), (11, 11), (10, 11), (1, 11)])
@pytest.mark.parametrize("value", [b"short", LONG])
@pytest.mark.parametrize("phases", [1, 2])
def test_a_named_expiry_is_exact_if_it_is_after_the_commit(
    store: Store, phases: int, value: bytes, named: int, stored: int
) -> None:
    if phases == 1:
        store.ask(one_phase(10, living(b"k", value, Until(named))))
    else:
        store.ask(prewrite(5, living(b"k", value, Until(named))))
        store.ask(commit_keys(5, 10, b"k"))
    found = latest(store, b"k")
    assert (found.value, found.expire_ms) == (value, stored)


@pytest.mark.parametrize(("old", "kept"), [(50, 50), (3, 0)])
@pytest.mark.parametrize("phases", [1, 2])
def test_an_assignment_keeps_an_expiry_that_has_not_passed(store: Store, phases: int, old: int, kept: int) -> None:
    store.ask(one_phase(1, living(b"k", b"old", Until(old))))
    updates = (Mutation(MutationOp.UPDATE, b"k", encode_steps([Assign(b"new")])),)
    if phases == 1:
        store.ask(ExtendedOnePhaseRequest(FIRST_EPOCH, updates, ms(10)))
    else:
        store.ask(PrewriteUpdatesRequest(FIRST_EPOCH, updates, b"k", ms(5), 3000))
        store.ask(commit_keys(5, 10, b"k"))
    found = latest(store, b"k")
    assert (found.value, found.expire_ms) == (b"new", kept)


@pytest.mark.parametrize("expire_ms", [-1, 0, physical_ms(LATEST)])
def test_a_named_expiry_must_be_the_time_of_a_timestamp(expire_ms: int) -> None:
    assert isinstance(validate(one_phase(1, living(b"k", b"v", Until(expire_ms))), LIMITS), InvalidArgument)


def test_mutations_and_conditions_have_only_the_fields_that_released_nodes_accept() -> None:
    sent = msgspec.msgpack.encode([living(b"k", b"v", 5), Condition(b"k", b"v")])
    assert msgspec.msgpack.decode(sent) == [[0, b"k", b"v", 5], [b"k", b"v", None]]
