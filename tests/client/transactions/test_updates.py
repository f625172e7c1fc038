"""Atomic operations in transactions: their results, and when they conflict."""

import asyncio
from collections.abc import Iterator

import pytest

import nokv
from nokv.client.transactions.precedence import DEADLOCK_S
from nokv.proto.errors import ServerIsBusy
from nokv.proto.fixed_texts import RESERVED
from nokv.proto.frame import Kind
from nokv.proto.updates import STEPS_MAX
from nokv.testing import ManualClock, MemoryClient
from tests.client.fakes.fake_cluster import FakeCluster, Fault
from tests.client.fakes.simulation import LATENCY_S, Simulation

LAYOUTS = {"one phase": (), "two phases": (b"b", b"o")}


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture(params=LAYOUTS)
def db(request: pytest.FixtureRequest, clock: ManualClock) -> Iterator[MemoryClient]:
    with MemoryClient(splits=LAYOUTS[request.param], clock=clock) as made:
        yield made


def commit(db: nokv.Client, *steps) -> None:
    """One attempt that also updates "a" and puts "z", which may be in other regions."""
    with db.begin() as tx:
        tx.add(b"a")
        tx.put(b"z", b"written")
        for step in steps:
            step(tx)


def test_operations_are_evaluated_on_the_value_at_the_commit(db: MemoryClient) -> None:
    newer = {b"n": b"10", b"low": b"1", b"high": b"9", b"log": b"x" * 300}
    commit(
        db,
        lambda tx: (tx.add(b"n", 5), tx.min(b"low", 3), tx.max(b"high", 3), tx.append(b"log", b"y")),
        lambda tx: db.put_many(newer),
    )
    assert db.get_many([*newer, b"a"]) == newer | {b"n": b"15", b"log": b"x" * 300 + b"y", b"a": b"1"}


def test_operations_on_one_key_take_effect_in_their_order(db: MemoryClient) -> None:
    commit(db, lambda tx: (tx.add(b"n", 7), tx.add(b"n"), tx.min(b"n", 5), tx.append(b"n", b"0"), tx.add(b"n", -1)))
    assert db.get(b"n") == b"49"


def test_an_operation_follows_an_earlier_write_and_a_later_write_replaces_it(db: MemoryClient) -> None:
    db.put_many({b"d": b"100", b"r": b"100"})
    commit(
        db,
        lambda tx: (tx.put(b"p", b"5", ttl=60), tx.add(b"p")),
        lambda tx: (tx.delete(b"d"), tx.add(b"d")),
        lambda tx: (tx.add(b"r"), tx.put(b"r", b"new")),
    )
    assert (db.get_many([b"p", b"d", b"r"]), db.ttl(b"p")) == ({b"p": b"6", b"d": b"1", b"r": b"new"}, 60)


def test_any_number_of_plain_adds_fits_but_bounded_adds_have_a_limit(db: MemoryClient) -> None:
    commit(db, lambda tx: [tx.add(b"n") for _ in range(2 * STEPS_MAX)])
    assert db.get(b"n") == b"%d" % (2 * STEPS_MAX)
    with pytest.raises(nokv.LimitError, match="operations_per_key_max"):
        commit(db, lambda tx: [tx.add(b"n", min=0) for _ in range(2 * STEPS_MAX)])


# ---- refusals -------------------------------------------------------------------------------------------------------

REFUSED = {
    "below": (b"2", lambda tx: tx.add(b"n", -3, min=0), nokv.BoundsError, "2 -3 is below the minimum 0"),
    "above": (b"2", lambda tx: tx.add(b"n", 3, max=4), nokv.BoundsError, r"2 \+3 is above the maximum 4"),
    "between": (b"2", lambda tx: (tx.add(b"n", -3, min=0), tx.add(b"n", 9)), nokv.BoundsError, "minimum"),
    "deleted": (b"0", lambda tx: (tx.add(b"n", -1, min=0), tx.delete(b"n")), nokv.BoundsError, "minimum"),
    "replaced": (b"0", lambda tx: (tx.add(b"n", -1, min=0), tx.put(b"n", b"5")), nokv.BoundsError, "minimum"),
    "text": (b"two", lambda tx: tx.max(b"n", 3), nokv.WrongTypeError, "not an integer"),
    "overflow": (b"1", lambda tx: tx.add(b"n", 2**63 - 1), nokv.WrongTypeError, "overflow"),
    "too long": (b"x" * 2**20, lambda tx: tx.append(b"n", b"y"), nokv.LimitError, "append_bytes_max"),
    "no range": (b"2", lambda tx: tx.add(b"n", min=5, max=4), nokv.UsageError, "min is 5"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_an_operation_that_fails_ends_the_transaction_without_a_write(db: MemoryClient, name: str) -> None:
    value, step, error, text = REFUSED[name]
    db.put(b"n", value)
    with pytest.raises(error, match=text) as caught:
        commit(db, step)
    assert (caught.value.outcome, dict(db.scan())) == ("not_applied", {b"n": value})


DEPENDENCIES = {
    "get": ("serializable", lambda tx: tx.get(b"w")),
    "scan": ("serializable", lambda tx: list(tx.scan(b"p"))),
    "get and put": ("serializable", lambda tx: tx.put(b"w", tx.get(b"w"))),
    "one serializable read": ("snapshot", lambda tx: tx.get_many([b"w"], isolation="serializable")),
    "get for update": ("snapshot", lambda tx: tx.get(b"w", for_update=True)),
}


@pytest.mark.parametrize("read", DEPENDENCIES)
@pytest.mark.parametrize("name", ["below", "text", "too long"])
def test_an_operation_that_fails_after_an_outdated_read_is_repeated(db: MemoryClient, name: str, read: str) -> None:
    (value, step, error, _), (isolation, depend) = REFUSED[name], DEPENDENCIES[read]
    db.put_many({b"n": value, b"w": b"old"})
    attempts = []

    def work(tx: nokv.Txn) -> None:
        attempts.append(depend(tx))
        if tx.attempt == 1:
            db.put(b"w", b"new")
        step(tx)
        tx.add(b"a")

    with pytest.raises(error):
        db.run(work, isolation=isolation)
    assert (len(attempts), dict(db.scan())) == (2, {b"n": value, b"w": b"new"})


def test_a_sum_may_reach_its_bound(db: MemoryClient) -> None:
    db.put(b"n", b"2")
    commit(db, lambda tx: tx.add(b"n", -2, min=0, max=0))
    assert db.get(b"n") == b"0"


# ---- reads ----------------------------------------------------------------------------------------------------------

READS = {
    "get": lambda tx: tx.get(b"n"),
    "get_many": lambda tx: tx.get_many([b"n"])[b"n"],
    "scan": lambda tx: next(tx.scan(b"m")).value,
    "reverse scan": lambda tx: next(tx.scan(end=b"o", reverse=True)).value,
}


@pytest.mark.parametrize("read", READS)
def test_a_read_sees_the_result_of_an_operation(db: MemoryClient, read: str) -> None:
    db.put(b"n", b"10")
    seen = []
    commit(db, lambda tx: tx.add(b"n", 5), lambda tx: seen.append(READS[read](tx)), lambda tx: tx.add(b"n"))
    assert (seen, db.get(b"n")) == ([b"15"], b"16")


@pytest.mark.parametrize("order", [1, -1], ids=["before", "after"])
@pytest.mark.parametrize("read", [*READS, "lock"])
def test_a_read_or_lock_makes_an_operation_conflict(db: MemoryClient, read: str, order: int) -> None:
    db.put(b"n", b"10")
    steps = [READS.get(read, lambda tx: tx.lock(b"n")), lambda tx: tx.add(b"n", 5)][::order]
    with pytest.raises(nokv.ConflictError):
        commit(db, *steps, lambda tx: db.add(b"n"))
    assert db.get(b"n") == b"11"


def test_a_snapshot_read_does_not_make_an_operation_conflict(db: MemoryClient) -> None:
    seen = []
    commit(
        db,
        lambda tx: tx.add(b"n", 5),
        lambda tx: seen.append(tx.get(b"n", isolation="snapshot")),
        lambda tx: db.add(b"n"),
    )
    assert (seen, db.get(b"n")) == ([b"5"], b"6")


def test_a_space_adds_and_locks_in_a_transaction(db: MemoryClient) -> None:
    stock = db.space(b"stock:", key=nokv.Utf8(), value=nokv.Counter())
    stock["pen"] = 3
    commit(db, lambda tx: stock.on(tx).add("pen", -2, min=0), lambda tx: stock.on(db).add("pen", 10))
    assert stock["pen"] == 11
    for protect in (
        lambda tx: stock.on(tx).lock("pen"),
        lambda tx: stock.on(tx).get("pen", for_update=True),
        lambda tx: stock.on(tx).get_many(["pen"], for_update=True),
    ):
        with pytest.raises(nokv.ConflictError):
            commit(db, protect, lambda tx: stock.on(db).add("pen"))
    for refused in (
        lambda: stock.lock("pen"),
        lambda: stock.get("pen", for_update=True),
        lambda: stock.add("pen", min=0),
    ):
        with pytest.raises(nokv.UsageError, match="needs a transaction"):
            refused()


# ---- expiry ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_read", [False, True])
def test_the_key_keeps_its_expiry(db: MemoryClient, clock: ManualClock, is_read: bool) -> None:
    db.put(b"n", b"1", ttl=60)
    clock.advance(20)
    commit(db, lambda tx: tx.add(b"n"), lambda tx: is_read and tx.get(b"n"))
    assert (db.get(b"n"), db.ttl(b"n")) == (b"2", 40)


def test_a_value_that_has_expired_counts_as_absent(db: MemoryClient, clock: ManualClock) -> None:
    db.put(b"n", b"7", ttl=1)
    clock.advance(2)
    commit(db, lambda tx: tx.add(b"n"))
    assert (db.get(b"n"), db.ttl(b"n")) == (b"1", None)


# ---- concurrent transactions and faults -----------------------------------------------------------------------------

COUNTERS = (b"a", b"k", b"z")


async def count(db: nokv.AsyncClient, number: int) -> None:
    async with db.begin() as tx:
        for key in COUNTERS[:: -1 if number % 2 else 1]:
            await tx.add(key)
        await tx.put(b"order:%d" % number, b"")


@pytest.mark.slow
@pytest.mark.parametrize("cuts", [(), (b"h", b"p")])
def test_concurrent_transactions_with_operations_all_commit_in_their_only_attempt(cuts: tuple[bytes, ...]) -> None:
    sim = Simulation(FakeCluster(cuts=cuts))

    async def scenario() -> dict[bytes, bytes]:
        async with sim.client() as db:
            await asyncio.gather(*(count(db, number) for number in range(40)))
            return await db.get_many(COUNTERS)

    assert sim.run(scenario()) == dict.fromkeys(COUNTERS, b"40")
    assert sim.cluster.locks() == 0


@pytest.mark.parametrize(("max_attempts", "within_s"), [(None, 1), (1, DEADLOCK_S + 1)])
def test_transactions_that_each_add_to_the_key_that_the_other_puts_do_not_wait_for_ever(
    max_attempts: int | None, within_s: float
) -> None:
    sim = Simulation(FakeCluster(cuts=(b"h", b"p")))

    async def cross(tx: nokv.AsyncTxn, added: bytes, put: bytes) -> None:
        await tx.add(added)
        await tx.put(put, b"10")

    async def scenario() -> int:
        async with sim.client() as db:
            calls = (db.attempts(max_attempts=max_attempts).run(cross, *keys) for keys in ((b"a", b"z"), (b"z", b"a")))
            began_s = sim.now()
            outcomes = await asyncio.gather(*calls, return_exceptions=True)
            assert sim.now() - began_s < within_s
            return outcomes.count(None)

    assert sim.run(scenario()) == (1 if max_attempts else 2)
    assert sim.cluster.locks() == 0


def test_a_transaction_of_operations_commits_after_a_deadlock_with_a_younger_one() -> None:
    sim = Simulation(FakeCluster(cuts=(b"h", b"p")))

    async def put_and_add(db: nokv.AsyncClient) -> None:
        async with db.begin() as tx:
            await tx.put(b"a", b"10")
            await tx.add(b"z")
            while not sim.cluster.locks():
                await asyncio.sleep(LATENCY_S / 4)
            sim.cluster.fail_next(Kind.KV_PREWRITE_UPDATES, Fault.LOSE_REQUEST)  # delays the older transaction
            await asyncio.sleep(0.1)

    async def scenario() -> dict[bytes, bytes]:
        async with sim.client() as db:
            async with db.begin() as tx:
                await tx.add(b"a")
                await tx.add(b"z")
                younger = asyncio.ensure_future(put_and_add(db))
            await younger
            return await db.get_many([b"a", b"z"])

    assert sim.run(scenario()) == {b"a": b"11", b"z": b"2"}


@pytest.mark.parametrize("max_attempts", [None, 1])
def test_transactions_that_wait_for_a_counter_do_not_block_the_refresh_of_its_holder(max_attempts: int | None) -> None:
    sim = Simulation(FakeCluster(cuts=(b"h", b"p")))

    async def insert_and_count(tx: nokv.AsyncTxn, number: int) -> None:
        await tx.put(b"m%d" % number, b"%d" % len([pair async for pair in tx.scan(prefix=b"m")]))
        await tx.add(b"a")

    async def scenario() -> float:
        async with sim.client(isolation="serializable") as db:
            began_s = sim.now()
            calls = (db.attempts(max_attempts=max_attempts).run(insert_and_count, number) for number in range(8))
            committed = (await asyncio.gather(*calls, return_exceptions=True)).count(None)
            assert await db.get(b"a") == b"%d" % committed == (b"1" if max_attempts else b"8")
            return sim.now() - began_s

    assert sim.run(scenario()) < DEADLOCK_S


def test_a_commit_that_changes_to_two_phases_after_a_slow_prewrite_locks_its_updates() -> None:
    sim = Simulation(FakeCluster(cuts=(b"h", b"p")))
    sim.cluster.fail_next(Kind.KV_PREWRITE, Fault.LOSE_REQUEST, Fault.LOSE_REQUEST, Fault.LOSE_REQUEST)

    async def scenario() -> dict[bytes, bytes]:
        async with sim.client(txn_timeout=30) as db:
            async with db.begin() as tx:
                await tx.add(b"a")
                await tx.put(b"z", b"1")
            return await db.get_many([b"a", b"z"])

    assert sim.run(scenario()) == {b"a": b"1", b"z": b"1"}
    assert sim.cluster.count(Kind.KV_PREWRITE_UPDATES) == 1


@pytest.mark.parametrize("fault", Fault)
@pytest.mark.parametrize("kind", [Kind.KV_EXTENDED_ONE_PHASE, Kind.KV_PREWRITE_UPDATES, Kind.KV_COMMIT])
def test_an_operation_takes_effect_once_if_a_message_is_lost(kind: Kind, fault: Fault) -> None:
    sim = Simulation(FakeCluster(cuts=() if kind is Kind.KV_EXTENDED_ONE_PHASE else (b"h", b"p")))

    async def scenario() -> dict[bytes, bytes]:
        async with sim.client() as db:
            async with db.begin() as tx:
                for key in COUNTERS:
                    await db.add(key, 10)
                    await tx.add(key)
                sim.cluster.fail_next(kind, fault)
            return await db.get_many(COUNTERS)

    assert sim.run(scenario()) == dict.fromkeys(COUNTERS, b"11")


@pytest.mark.parametrize(("max_attempts", "puts"), [(None, False), (1, False), (1, True)])
def test_an_operation_waits_for_the_reservation_of_its_key(max_attempts: int | None, puts: bool) -> None:
    sim = Simulation(FakeCluster(cuts=(b"h", b"p")))
    refusals = [ServerIsBusy(RESERVED, 0, b"z")] * 4
    sim.cluster.rule(lambda one: refusals.pop() if refusals and sim.cluster.locks() else None)

    async def add(tx: nokv.AsyncTxn) -> int:
        await tx.add(b"a")
        await tx.add(b"z")
        await tx.put_many({b"order": b""} if puts else {})
        return tx.attempt

    async def scenario() -> int:
        async with sim.client() as db:
            return await db.attempts(max_attempts=max_attempts).run(add)

    assert (sim.run(scenario()), refusals, sim.cluster.count(Kind.KV_BATCH_ROLLBACK)) == (1, [], 0)
