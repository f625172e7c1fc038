"""Reads of changes return the puts and deletes between two timestamps. test_model.py compares them with a model."""

from random import Random

import pytest

from nokv.mvcc.evaluate import evaluate_read
from nokv.mvcc.records import encode_put
from nokv.mvcc.watch.recent_changes import RecentChanges
from nokv.proto.errors import InvalidArgument, KeyIsLocked
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import ChangesReply, ChangesRequest, KeyChange, Mutation, MutationOp, ScanReply, ScanRequest
from nokv.proto.region import FIRST_EPOCH
from nokv.storage.engine import ColumnFamily
from nokv.storage.keys import encode_bounds, versioned_key
from nokv.storage.memory_engine import MemoryEngine
from tests.server.mvcc.backends.ask import Store, commit_keys, delete, lock, ms, one_phase, prewrite, put
from tests.server.mvcc.backends.counting_engine import CountingEngine


@pytest.fixture
def store() -> Store:
    return Store()


def changes(after: int, until: int, *, previous: bool = False) -> ChangesRequest:
    return ChangesRequest(FIRST_EPOCH, b"", b"", ms(after), ms(until), 100, previous=previous)


def found(store: Store, request: ChangesRequest) -> list[KeyChange]:
    return list(store.expect(ChangesReply, request).changes)


def test_changes_above_the_first_and_up_to_the_second_timestamp_are_returned(store: Store) -> None:
    for at in (10, 20, 30):
        store.committed(b"k", b"%d" % at, at - 5, at)
    assert found(store, changes(10, 30)) == [KeyChange(b"k", ms(30), b"30"), KeyChange(b"k", ms(20), b"20")]
    assert found(store, changes(30, 90)) == []


def test_an_open_lock_refuses_the_read_until_its_transaction_is_decided(store: Store) -> None:
    """Otherwise the change would appear below a timestamp up to which the client has seen everything."""
    store.ask(prewrite(10, put(b"k")))
    assert isinstance(store.ask(changes(0, 20)), KeyIsLocked)
    assert found(store, changes(0, 9)) == []
    store.ask(commit_keys(10, 15, b"k"))
    assert found(store, changes(0, 20)) == [KeyChange(b"k", ms(15), b"v")]


def test_only_the_lock_on_a_primary_refuses_a_fence(store: Store) -> None:
    store.ask(prewrite(10, put(b"secondary"), primary=b"elsewhere"))
    assert found(store, changes(20, 20)) == []
    store.ask(prewrite(11, put(b"z")))
    assert isinstance(store.ask(changes(20, 20)), KeyIsLocked)


def test_deletes_of_missing_keys_and_locks_are_no_changes(store: Store) -> None:
    store.ask(one_phase(10, delete(b"a"), lock(b"b"), put(b"c")))
    assert [change.key for change in found(store, changes(0, 90))] == [b"c"]
    store.ask(one_phase(100, delete(b"c")))
    (change,) = found(store, changes(90, 200, previous=True))
    assert (change.key, change.value, change.previous) == (b"c", None, b"v")


def test_a_delete_after_the_expiry_of_the_value_is_no_change(store: Store) -> None:
    store.ask(one_phase(10, Mutation(MutationOp.PUT, b"k", b"v", 50)))
    store.ask(one_phase(60, delete(b"k")))
    assert [change.expire_ms for change in found(store, changes(0, 90))] == [60]


def test_impossible_timestamps_and_limits_are_refused(store: Store) -> None:
    for request in (
        ChangesRequest(FIRST_EPOCH, b"", b"", Ts(0), LATEST, 1),
        ChangesRequest(FIRST_EPOCH, b"", b"", LATEST, Ts(1), 1),
        ChangesRequest(FIRST_EPOCH, b"", b"", Ts(0), Ts(1), 0),
    ):
        assert isinstance(store.ask(request), InvalidArgument)


def test_only_expiring_values_are_scanned_on_request(store: Store) -> None:
    store.ask(one_phase(10, put(b"a"), Mutation(MutationOp.PUT, b"b", b"v", 500), put(b"c")))
    request = ScanRequest(FIRST_EPOCH, b"", b"", 9, ms(20), keys_only=True, expiring_only=True)
    assert store.ask(request) == ScanReply(((b"b", None),), expiries=((0, 510),))


# ---- records of recent changes --------------------------------------------------------------------------------------


def committed(recent: RecentChanges, key: bytes, at: int) -> None:
    recent.writer.put(ColumnFamily.WRITE, versioned_key(key, ms(at)), encode_put(ms(at - 1), b"v"))


def test_a_record_is_used_only_from_the_first_timestamp_after_its_beginning() -> None:
    recent = RecentChanges(1, MemoryEngine())
    committed(recent, b"k", 10)
    assert recent.commits(b"", b"", ms(5)) is None
    recent.known_at(ms(7))
    recent.known_at(ms(9))
    assert recent.commits(b"", b"", ms(6)) is None
    assert len(recent.commits(b"", b"", ms(7)) or ()) == 1
    assert recent.commits(b"", b"", ms(10)) == []


def test_a_record_forgets_its_older_half_by_timestamp() -> None:
    recent = RecentChanges(1, MemoryEngine())
    recent.known_at(Ts(0))
    for at in (20, 10, 30, 40, 50):  # a commit in two phases may be applied after a later one
        committed(recent, b"%d" % at, at)
    recent.forget_older_half()
    assert recent.commits(b"", b"", ms(20)) is None
    assert len(recent.commits(b"", b"", ms(31)) or ()) == 2


def test_a_record_finds_commits_that_were_applied_after_later_ones() -> None:
    recent = RecentChanges(1, MemoryEngine())
    recent.known_at(Ts(0))
    for at in (10, 30, 50, 20, 40):
        committed(recent, b"k", at)
        recent.take_new()
    assert [entry[0] for entry in recent.commits(b"", b"", ms(20)) or ()] == [ms(50), ms(40), ms(30)]


def test_a_large_record_returns_the_commits_of_any_range_and_time() -> None:
    rng, recent, stored = Random(1), RecentChanges(1, MemoryEngine()), list[tuple[bytes, int]]()
    recent.known_at(Ts(0))
    for _ in range(100):
        for _ in range(rng.choice((1, 5, 5, 150))):
            key, at = b"%02d" % rng.randrange(100), len(stored) + 2
            committed(recent, key, at)
            stored.append((versioned_key(key, ms(at)), at))
        if len(recent) > 900:
            recent.forget_older_half()
        low, high = encode_bounds(*sorted(b"%02d" % number for number in rng.sample(range(100), 2)))
        after = max(0, len(stored) - rng.randrange(400))
        entries = recent.commits(low, high, ms(after))
        assert entries is not None
        assert [entry[1] for entry in entries] == sorted(key for key, at in stored if low <= key < high and at > after)


def test_with_a_record_the_cost_does_not_depend_on_the_size_of_the_range(store: Store) -> None:
    store.engine = store.leader.engine = engine = CountingEngine()
    for number in range(200):
        store.ask(one_phase(1, put(b"%03d" % number)))
    recent = RecentChanges(1, engine)
    recent.known_at(ms(10))
    store.leader.engine = recent.writer  # type: ignore[assignment]
    store.ask(one_phase(20, put(b"100")))
    store.leader.engine = engine
    engine.calls.clear()
    reply = evaluate_read(engine, changes(10, 30), recent=recent)
    assert isinstance(reply, ChangesReply)
    assert [change.key for change in reply.changes] == [b"100"]
    assert engine.calls.total() <= 3
