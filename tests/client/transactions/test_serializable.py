"""Serializable transactions: what they protect, in one region and in several, and what their commits cost."""

import asyncio
from collections.abc import Iterator
from functools import partial, wraps

import pytest

import nokv
from nokv.mvcc.limits import APPLY_LIMITS, LIMITS
from nokv.proto.frame import Kind
from nokv.proto.ids import ts_of
from nokv.testing import ManualClock, MemoryClient
from tests.client.fakes.fake_cluster import FakeCluster, Fault
from tests.client.fakes.memory_stores import CountingStore
from tests.client.fakes.simulation import Simulation

LAYOUTS = {"one region": (), "several regions": (b"d", b"f", b"w")}


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture(params=LAYOUTS)
def db(request: pytest.FixtureRequest, clock: ManualClock) -> Iterator[MemoryClient]:
    with MemoryClient(splits=LAYOUTS[request.param], clock=clock, isolation="serializable") as made:
        made.put_many(dict.fromkeys((b"c", b"e", b"g"), b"1"))
        yield made


def conflict_of(db: nokv.Client, read, change, **options) -> nokv.ConflictError | None:
    """Run a transaction that reads and then writes "z", while another call changes something."""
    try:
        with db.begin(**options) as tx:
            read(tx)
            change()
            tx.put(b"z", b"written")
    except nokv.ConflictError as conflict:
        assert db.get(b"z") is None
        return conflict
    assert db.get(b"z") == b"written"
    return None


# ---- keys -----------------------------------------------------------------------------------------------------------

READS = {
    "get": lambda tx, key: tx.get(key),
    "exists": lambda tx, key: tx.exists(key),
    "get_many": lambda tx, key: tx.get_many([b"a", key]),
    "written_at": lambda tx, key: tx.written_at(key),
}


@pytest.mark.parametrize("key", [b"e", b"absent"])
@pytest.mark.parametrize("read", READS)
def test_a_write_of_a_key_that_was_read_is_a_conflict(db: MemoryClient, read: str, key: bytes) -> None:
    conflict = conflict_of(db, lambda tx: READS[read](tx, key), lambda: db.put(key, b"2"))
    assert (conflict.key, conflict.range) == (key, None)
    assert key.decode() in str(conflict)


def test_a_write_of_another_key_is_no_conflict(db: MemoryClient) -> None:
    assert conflict_of(db, lambda tx: tx.get(b"e"), lambda: db.put(b"e\0", b"2")) is None


def test_a_committed_lock_is_no_change(db: MemoryClient) -> None:
    assert conflict_of(db, lambda tx: list(tx.scan()), lambda: db.run(lambda tx: tx.lock(b"e", b"ee"))) is None


def test_a_read_only_transaction_never_conflicts_and_sends_no_write() -> None:
    store = CountingStore()
    with MemoryClient(store, isolation="serializable") as db, db.begin() as tx:
        assert list(tx.scan()) == []
        db.put(b"k", b"v")
        store.requests.clear()
    assert (tx.outcome, store.requests) == ("committed", {})


# ---- ranges ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("key", [b"b", b"d", b"e", b"e\xff", b"f", b"g\xff"])
def test_a_write_anywhere_in_a_scanned_range_is_a_conflict(db: MemoryClient, key: bytes, reverse: bool) -> None:
    conflict = conflict_of(db, lambda tx: list(tx.scan(b"b", b"h", reverse=reverse)), lambda: db.put(key, b"2"))
    assert (conflict.key, conflict.range) == (key, (b"b", b"h"))
    assert "range" in str(conflict)


@pytest.mark.parametrize("key", [b"a\xff", b"h"])
def test_a_write_next_to_a_scanned_range_is_no_conflict(db: MemoryClient, key: bytes) -> None:
    assert conflict_of(db, lambda tx: list(tx.scan(b"b", b"h")), lambda: db.put(key, b"2")) is None


def test_a_scan_without_an_end_protects_the_rest_of_the_key_space(db: MemoryClient) -> None:
    assert conflict_of(db, lambda tx: list(tx.scan(b"e")), lambda: db.put(b"\xff\xff", b"2")).range == (b"e", None)


STOPPED = {
    "limit": (lambda tx: list(tx.scan(limit=2)), [b"a", b"d", b"e"], [b"e\0", b"g"]),
    "break": (lambda tx: next(tx.scan()), [b"a", b"c"], [b"c\0", b"e"]),
    "reverse": (lambda tx: list(tx.scan(end=b"y", reverse=True, limit=1)), [b"g", b"x"], [b"f", b"e"]),
    "not begun": (lambda tx: tx.scan(), [], [b"a", b"c"]),
}


@pytest.mark.parametrize("name", STOPPED)
def test_a_scan_that_stops_early_protects_only_what_it_has_passed(db: MemoryClient, name: str) -> None:
    read, passed, beyond = STOPPED[name]
    for key in passed + beyond:
        db.delete_range(b"")
        db.put_many(dict.fromkeys((b"c", b"e", b"g"), b"1"))
        conflict = conflict_of(db, read, lambda key=key: db.put(key, b"2"))
        assert (conflict is not None) == (key in passed), key


def test_a_range_delete_is_a_conflict(db: MemoryClient) -> None:
    assert conflict_of(db, lambda tx: list(tx.scan(b"d", b"f")), lambda: db.delete_range(b"a", b"x")).key == b"e"


def test_a_split_after_the_scan_hides_no_change(db: MemoryClient) -> None:
    def change() -> None:
        db.store.split(b"m")
        db.put(b"m", b"2")

    assert conflict_of(db, lambda tx: list(tx.scan(b"k", b"p")), change).key == b"m"


@pytest.mark.slow
@pytest.mark.parametrize("changed", [False, True])
@pytest.mark.parametrize("keys", ["live", "deleted"])
def test_a_range_with_more_keys_than_one_request_reads_is_refreshed_to_its_end(keys: str, changed: bool) -> None:
    count = LIMITS.scan_visited_max + 10 if keys == "live" else APPLY_LIMITS.refresh_visited_max + 10
    with MemoryClient(isolation="serializable") as db:
        db.put_many({b"k%06d" % number: b"" for number in range(count)})
        if keys == "deleted":
            db.delete_range(prefix=b"k")
        change = lambda: db.put(b"k999999" if changed else b"l", b"")  # noqa: E731
        assert (conflict_of(db, lambda tx: list(tx.scan(prefix=b"k")), change) is not None) == changed


# ---- expiry ---------------------------------------------------------------------------------------------------------

EXPIRING_READS = {
    "get": lambda tx: tx.get(b"e"),
    "exists": lambda tx: tx.exists(b"e"),
    "written_at": lambda tx: tx.written_at(b"e"),
    "get_many": lambda tx: tx.get_many([b"c", b"e"]),
    "get_many for update": lambda tx: tx.get_many([b"e"], for_update=True),
    "scan": lambda tx: list(tx.scan(b"d", b"f")),
    "scan of keys": lambda tx: list(tx.scan(b"d", b"f", keys_only=True, reverse=True)),
    "get and put": lambda tx: tx.put(b"e", tx.get(b"e") + b"0", ttl=None),
}


@pytest.mark.parametrize("waited_s", [4, 6])
@pytest.mark.parametrize("read", EXPIRING_READS)
def test_a_value_that_expires_before_the_commit_is_a_conflict(
    db: MemoryClient, clock: ManualClock, read: str, waited_s: int
) -> None:
    db.put(b"e", b"1", ttl=5)
    conflict = conflict_of(db, EXPIRING_READS[read], lambda: clock.advance(waited_s))
    assert conflict is None if waited_s < 5 else "has expired" in str(conflict)


@pytest.mark.parametrize("read", ["get", "get_many", "scan"])
def test_a_short_transaction_notices_an_expiry(read: str) -> None:
    """Without a pause before its commit, only the expiry makes the transaction take a new timestamp."""
    sim = Simulation()

    async def scenario() -> None:
        async with sim.client(isolation="serializable") as db:
            await db.put(b"e", b"1", ttl=0.1)
            with pytest.raises(nokv.ConflictError, match="has expired"):
                async with db.begin() as tx:
                    assert await (anext(tx.scan(b"e")) if read == "scan" else READS[read](tx, b"e"))
                    sim.cluster.last_ts += ts_of(150)
                    await tx.put(b"z", await tx.get(b"z", b""))

    sim.run(scenario())


# ---- levels ---------------------------------------------------------------------------------------------------------

LEVELLED_READS = {
    "get": lambda tx, level: tx.get(b"e", isolation=level),
    "get_many": lambda tx, level: tx.get_many([b"e"], isolation=level),
    "scan": lambda tx, level: list(tx.scan(isolation=level)),
    "space": lambda tx, level: list(nokv.Space(tx, b"e", nokv.Raw(), nokv.Raw()).scan(isolation=level)),
}


@pytest.mark.parametrize(("own", "other"), [("snapshot", "serializable"), ("serializable", "snapshot")])
@pytest.mark.parametrize("read", LEVELLED_READS)
def test_a_read_can_have_another_level_than_its_transaction(db: MemoryClient, read: str, own: str, other: str) -> None:
    conflict = conflict_of(db, lambda tx: LEVELLED_READS[read](tx, own), lambda: db.put(b"e", b"2"), isolation=other)
    assert (conflict is not None) == (own == "serializable")


def test_every_way_to_begin_a_transaction_takes_a_level() -> None:
    def level(tx: nokv.Txn) -> str:
        return tx.isolation

    with MemoryClient() as db:
        assert db.run(level) == db.begin().isolation == "serializable"
        assert db.begin(isolation="snapshot").isolation == "snapshot"
        assert db.run(level, isolation="snapshot") == "snapshot"
        assert db.attempts(isolation="snapshot").run(level) == "snapshot"
        assert nokv.transactional(isolation="snapshot")(level)(db) == "snapshot"
    assert nokv.Client("nokv://host?isolation=snapshot").config.isolation == "snapshot"


def test_run_passes_isolation_to_a_function_that_has_such_a_parameter() -> None:
    with MemoryClient() as db:
        assert db.run(lambda tx, isolation: (tx.isolation, isolation), isolation="x") == ("serializable", "x")
        assert db.run(lambda tx, **options: options, isolation="ward 3") == {"isolation": "ward 3"}


def test_run_with_isolation_evaluates_no_annotation_of_the_function() -> None:
    class Service:
        def level(self, tx: OnlyForTypeCheckers) -> str:  # noqa: F821
            return tx.isolation

    method = Service().level
    with MemoryClient() as db:
        for function in (method, partial(method), wraps(method)(lambda tx: method(tx))):
            assert db.run(function, isolation="serializable") == "serializable"


def test_a_serializable_function_makes_the_transaction_that_it_joins_serializable(db: MemoryClient) -> None:
    @nokv.transactional(isolation="serializable")
    def nothing(tx: nokv.Txn) -> None:
        pass

    conflict = conflict_of(db, lambda tx: (tx.get(b"e"), nothing(tx)), lambda: db.put(b"e", b"2"), isolation="snapshot")
    assert conflict.key == b"e"


@pytest.mark.parametrize(
    "call",
    [
        lambda db: db.begin(isolation="SERIALIZABLE"),
        lambda db: db.run(lambda tx: None, isolation="read committed"),
        lambda db: db.run(lambda tx: tx.get(b"k", isolation="none")),
        lambda db: nokv.Client("nokv://host?isolation=strict"),
        lambda db: nokv.transactional(isolation="strict")(lambda tx: None),
    ],
)
def test_an_unknown_level_is_refused(call) -> None:
    with MemoryClient() as db, pytest.raises(nokv.UsageError, match='must be "snapshot" or "serializable"'):
        call(db)


# ---- requests -------------------------------------------------------------------------------------------------------

COMMIT_KINDS = (Kind.KV_CONDITIONAL_WRITE, Kind.KV_PREWRITE, Kind.KV_REFRESH, Kind.KV_COMMIT)


async def copy(tx: nokv.AsyncTxn, read: list[bytes], written: list[bytes]) -> None:
    values = [await tx.get(key, b"") for key in read]
    await tx.put_many(dict.fromkeys(written, b"".join(values) + b"+"))


@pytest.mark.parametrize(
    ("read", "written", "kinds"),
    [
        ([b"a", b"b"], [b"c"], [Kind.KV_CONDITIONAL_WRITE]),
        ([b"a", b"z"], [b"b", b"z"], [Kind.KV_PREWRITE, Kind.KV_CONDITIONAL_WRITE]),
        ([b"a", b"z"], [b"b"], [Kind.KV_PREWRITE, Kind.KV_REFRESH, Kind.KV_REFRESH, Kind.KV_COMMIT]),
    ],
)
def test_reads_need_their_own_requests_only_if_they_lie_outside_the_deciding_region(read, written, kinds) -> None:
    sim, sent = Simulation(FakeCluster(cuts=(b"h", b"p"))), []
    sim.cluster.rule(lambda received: sent.append(received.kind))

    async def scenario() -> list[Kind]:
        async with sim.client(isolation="serializable") as db:
            await db.run(copy, read, written)
            return [kind for kind in sent if kind in COMMIT_KINDS]

    assert sim.run(scenario()) == kinds


@pytest.mark.parametrize("fault", Fault)
@pytest.mark.parametrize("kind", COMMIT_KINDS)
def test_a_lost_message_does_not_make_a_transaction_conflict_with_itself(kind: Kind, fault: Fault) -> None:
    sim = Simulation(FakeCluster(cuts=() if kind is Kind.KV_CONDITIONAL_WRITE else (b"h",)))
    sim.cluster.fail_next(kind, fault)

    async def scenario() -> bytes | None:
        async with sim.client(isolation="serializable") as db:
            async with db.begin() as tx:
                assert [pair async for pair in tx.scan()] == []
                await tx.put(b"a", b"once")
            return await db.get(b"a")

    assert sim.run(scenario()) == b"once"
    assert sim.cluster.count(kind) > 1


@pytest.mark.parametrize("cuts", [(), (b"duty:2", b"duty:5")])
def test_concurrent_transactions_keep_a_rule_about_a_range(cuts: tuple[bytes, ...]) -> None:
    sim = Simulation(FakeCluster(cuts=cuts))

    async def leave(tx: nokv.AsyncTxn, doctor: int) -> None:
        if len([pair async for pair in tx.scan(prefix=b"duty:")]) < 3:
            await tx.put(b"duty:%d" % doctor, b"off")

    async def scenario() -> int:
        async with sim.client(isolation="serializable") as db:
            await asyncio.gather(*(db.run(leave, doctor) for doctor in range(8)))
            return len([pair async for pair in db.scan(prefix=b"duty:")])

    assert sim.run(scenario()) == 3
    assert sim.cluster.locks() == 0
