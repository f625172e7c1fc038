"""The decorators for transactions, and transactions in threads."""

import asyncio
import functools
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

import nokv
from nokv.client.background import blocking_task
from nokv.proto.frame import Kind
from nokv.testing import AsyncMemoryClient, MemoryClient
from tests.client.fakes.fake_cluster import FakeCluster, Fault
from tests.client.fakes.fake_nodes import FakeNodes
from tests.client.fakes.simulation import Simulation


@nokv.transactional
def move(tx: nokv.Txn, source: bytes, target: bytes, amount: int) -> int:
    """Moves money."""
    for key, sign in ((source, -1), (target, 1)):
        tx.put(key, b"%d" % (int(tx.get(key, b"0")) + sign * amount))
    return amount


@nokv.transactional
def move_twice(tx: nokv.Txn, source: bytes, target: bytes, amount: int) -> int:
    return move(tx, source, target, amount) + move(tx, source, target, amount=amount)


@nokv.transactional_async
async def move_awaited(tx: nokv.AsyncTxn, source: bytes, target: bytes, amount: int) -> int:
    for key, sign in ((source, -1), (target, 1)):
        await tx.put(key, b"%d" % (int(await tx.get(key, b"0")) + sign * amount))
    return amount


@nokv.transactional_async
async def move_awaited_twice(tx: nokv.AsyncTxn, source: bytes, target: bytes, amount: int) -> int:
    return await move_awaited(tx, source, target, amount) + await move_awaited(tx, source, target, amount=amount)


def test_decorated_functions_can_call_each_other(nodes: FakeNodes) -> None:
    with nokv.Client(nodes.url) as db:
        assert move(db, b"a", b"z", 5) == 5
        assert move_twice(db, b"a", b"z", 10) == 20
        assert db.get_many([b"a", b"z"]) == {b"a": b"-25", b"z": b"25"}
        with db.begin() as tx:
            assert move_twice(tx, b"a", b"z", 100) == 200
            assert db.get(b"z") == b"25", "a joined transaction is not committed yet"
            assert tx.get(b"z") == b"225"
        assert db.get(b"z") == b"225"
        assert db.run(move, b"z", b"a", amount=25) == 25
        assert db.get(b"z") == b"200"
    assert move.__name__ == "move"
    assert move.__doc__ == "Moves money."


def test_decorated_async_functions_can_call_each_other() -> None:
    sim = Simulation(FakeCluster(cuts=(b"m",)))

    async def scenario() -> None:
        async with sim.client() as db:
            assert await move_awaited(db, b"a", b"z", 5) == 5
            assert await move_awaited_twice(db, b"a", b"z", 10) == 20
            async with db.begin() as tx:
                assert await move_awaited_twice(tx, b"a", b"z", 100) == 200
                assert await db.get(b"z") == b"25"
            assert await db.run(move_awaited, b"z", b"a", amount=25) == 25
            assert await db.get_many([b"a", b"z"]) == {b"a": b"-200", b"z": b"200"}

    sim.run(scenario())


class Bank:
    """Methods as transactions."""

    fee = 1

    @nokv.transactional
    def move(self, tx: nokv.Txn, source: bytes, target: bytes, amount: int) -> int:
        return move(tx, source, target, amount) + move(tx, source, b"fees", self.fee)

    @nokv.transactional(timeout=5)
    def rename(self, accounts: nokv.Space[str, int], old: str, new: str) -> None:
        accounts[new] = accounts.pop(old)

    @classmethod
    @nokv.transactional
    def open_account(cls, tx: nokv.Txn, name: bytes) -> None:
        tx.put(name, b"%d" % cls.fee)


class Accounts(nokv.Space[str, int]):
    """A space with transactions as methods, and its own arguments."""

    def __init__(self, db: nokv.Client) -> None:
        super().__init__(db, b"account:", nokv.Utf8(), nokv.Counter())

    @nokv.transactional
    def move(self, source: str, target: str, amount: int) -> int:
        self[source] = self.get(source, 0) - amount
        self[target] = self.get(target, 0) + amount
        return self[source]


@nokv.transactional
def move_between(accounts: nokv.Space[str, int], source: str, target: str, amount: int) -> None:
    accounts[source] = accounts.get(source, 0) - amount
    accounts[target] = accounts.get(target, 0) + amount
    if accounts[source] < -100:
        raise ValueError("not enough money")


def test_methods_can_be_transactions() -> None:
    with MemoryClient(regions=3) as db:
        bank = Bank()
        assert bank.move(db, b"a", b"z", 5) == 6
        Bank.open_account(db, b"new")
        assert db.get_many([b"a", b"fees", b"new", b"z"]) == {b"a": b"-6", b"fees": b"1", b"new": b"1", b"z": b"5"}
        with db.begin() as tx:
            bank.move(tx, b"z", b"a", 4)
            assert db.get(b"z") == b"5", "a joined transaction is not committed yet"
        assert db.run(bank.move, b"z", b"a", 0) == 1
        assert db.get(b"fees") == b"3"


def test_functions_and_methods_of_spaces_can_be_transactions() -> None:
    with MemoryClient(regions=3) as db:
        accounts = Accounts(db)
        assert accounts.move("ada", "bob", 5) == -5
        move_between(accounts, "bob", "eve", 2)
        assert dict(accounts) == {"ada": -5, "bob": 3, "eve": 2}
        with pytest.raises(ValueError, match="money"):
            move_between(accounts, "ada", "bob", 1000)
        assert accounts["ada"] == -5, "nothing is written after an error"
        Bank().rename(accounts, "eve", "zoe")
        with db.begin() as tx:
            accounts.on(tx).move("zoe", "ada", 2)
            move_between(accounts.on(tx), "bob", "ada", 3)
            assert accounts["ada"] == -5
        assert dict(accounts) == {"ada": 0, "bob": 0, "zoe": 0}
        with db.snapshot() as snapshot, pytest.raises(nokv.UsageError, match="snapshot"):
            accounts.on(snapshot).move("ada", "bob", 1)


async def test_async_methods_and_spaces_can_be_transactions() -> None:
    class Counters(nokv.AsyncSpace[str, int]):
        @nokv.transactional_async
        async def swap(self, one: str, other: str) -> None:
            values = await self.get_many([one, other])
            await self.put_many({one: values[other], other: values[one]})

    class Service:
        @nokv.transactional_async(max_attempts=5)
        async def double(self, tx: nokv.AsyncTxn, key: bytes) -> None:
            await tx.put(key, 2 * (await tx.get(key, b"")))

    async with AsyncMemoryClient(regions=3) as db:
        counters = Counters(db, b"n:", nokv.Utf8(), nokv.Counter())
        await counters.put_many({"a": 1, "z": 2})
        await counters.swap("a", "z")
        await Service().double(db, b"n:a")
        assert {name: number async for name, number in counters.items()} == {"a": 22, "z": 1}


def test_calls_without_a_client_get_an_error_that_says_what_to_pass() -> None:
    with pytest.raises(nokv.UsageError, match="a Client, Txn or Space as its first argument"):
        move(b"a", b"z", 5)  # type: ignore[call-arg,arg-type]
    with pytest.raises(nokv.UsageError, match="@classmethod is below"):
        nokv.transactional(classmethod(lambda cls, tx: None))  # type: ignore[call-overload]


def test_the_decorators_pass_their_options_on(nodes: FakeNodes) -> None:
    reported: list[int] = []

    @nokv.transactional(max_attempts=3, timeout=9.0, on_retry=lambda error, attempt: reported.append(attempt))
    def stubborn(tx: nokv.Txn) -> None:
        raise nokv.ConflictError("always")

    with nokv.Client(nodes.url) as db, pytest.raises(nokv.ConflictError, match="gave up after 3 attempts") as caught:
        stubborn(db)
    assert caught.value.attempts == 3
    assert reported == [1, 2]


def test_a_deadline_ends_the_attempts_with_the_last_error() -> None:
    sim = Simulation()

    async def stubborn(tx: nokv.AsyncTxn) -> None:
        raise nokv.ConflictError("always")

    async def scenario() -> float:
        async with sim.client() as db:
            began = sim.now()
            with nokv.deadline(0.3), pytest.raises(nokv.ConflictError):
                await db.run(stubborn)
            return sim.now() - began

    assert sim.run(scenario()) < 0.3


def test_generators_are_refused_at_decoration() -> None:
    def generates(tx: Any) -> Iterator[int]:
        yield 1

    async def generates_awaited(tx: Any) -> AsyncIterator[int]:
        yield 1

    async def awaited(tx: Any) -> None: ...

    def plain(tx: Any) -> None: ...

    decorators: list[Any] = [nokv.transactional, nokv.transactional_async, nokv.transactional(timeout=1)]
    for decorate in decorators:
        for wrong in (generates, generates_awaited):
            with pytest.raises(nokv.UsageError, match="generator"):
                decorate(wrong)
    with pytest.raises(nokv.UsageError, match="async"):
        nokv.transactional(awaited)
    with pytest.raises(nokv.UsageError, match="async"):
        nokv.transactional_async(plain)  # type: ignore[arg-type]


def test_run_refuses_generators(nodes: FakeNodes) -> None:
    def generates(tx: nokv.Txn) -> Iterator[int]:
        yield 1

    async def awaited(tx: Any) -> None: ...

    with nokv.Client(nodes.url) as db:
        for wrong in (generates, awaited):
            with pytest.raises(nokv.UsageError):
                db.run(wrong)
        assert db.run(functools.partial(lambda tx, n: n, n=7)) == 7


# ---- threads --------------------------------------------------------------------------------------------------------


def test_threads_use_a_transaction_in_turn(nodes: FakeNodes) -> None:
    with nokv.Client(nodes.url) as db:
        with db.begin() as tx:
            for call in (lambda: tx.put(b"a", b"v"), lambda: tx.put(b"b", tx.get(b"c", b"") + tx.get(b"a", b""))):
                thread = threading.Thread(target=call)
                thread.start()
                thread.join(10)
        assert db.get(b"b") == b"v"


@pytest.mark.slow
def test_threads_share_the_background_threads_of_a_client(
    nodes: FakeNodes, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One thread cleans up commits, another one sends heartbeats. close() waits for both."""
    monkeypatch.setattr(blocking_task, "IDLE_S", 60)  # longer than this test may take
    count, rounds = 6, 10
    of_earlier_tests = set(threading.enumerate())

    def work(db: nokv.Client, number: int) -> None:
        for _ in range(rounds):
            move(db, b"a%d" % number, b"z", 1)

    with nokv.Client(nodes.url, txn_timeout=60) as db:
        threads = [threading.Thread(target=work, args=(db, number)) for number in range(count)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        helpers = [thread for thread in set(threading.enumerate()) - of_earlier_tests if thread.name == "nokv-helper"]
        assert 1 <= len(helpers) <= 2, "the second one only if a commit took two phases"
    for helper in helpers:
        helper.join(5)
        assert not helper.is_alive()
    with nokv.Client(nodes.url) as db:
        assert db.get(b"z") == b"%d" % (count * rounds)


@pytest.mark.usefixtures("own_secondaries")
def test_close_waits_for_the_cleanup_of_commits(nodes: FakeNodes, cluster: FakeCluster) -> None:
    with nokv.Client(nodes.url) as db:
        for at in range(5):
            db.put_many({b"a%d" % at: b"v", b"z%d" % at: b"v"})
    assert cluster.count(Kind.KV_ONE_PHASE) == 5 and cluster.locks() == 0


@pytest.mark.usefixtures("own_secondaries")
def test_the_blocking_commit_error_resolves_without_await(nodes: FakeNodes, cluster: FakeCluster) -> None:
    rule = cluster.rule(lambda received: Fault.LOSE_REPLY if received.kind == Kind.KV_ONE_PHASE else None)
    with nokv.Client(nodes.url) as db:
        with pytest.raises(nokv.CommitUnknownError) as caught, db.begin(timeout=1.5) as tx:
            tx.put(b"a", b"v")
            tx.put(b"z", b"v")
        assert not isinstance(caught.value, nokv.AsyncCommitUnknownError)
        assert tx.outcome == "unknown"
        cluster.rules.remove(rule)
        commit_ts = caught.value.resolve()
        assert commit_ts is not None
        assert commit_ts > tx.start_ts
        assert db.get_many([b"a", b"z"]) == {b"a": b"v", b"z": b"v"}

    async def elsewhere() -> int | None:
        async with nokv.AsyncClient(nodes.url) as other:
            return await other.locks.outcome(caught.value.primary, caught.value.start_ts)

    assert asyncio.run(elsewhere()) == commit_ts


def test_a_decorator_says_that_it_has_got_the_other_kind_of_client() -> None:
    async def awaited(tx: nokv.AsyncTxn) -> None:
        pass

    with pytest.raises(nokv.UsageError, match=r"called with MemoryClient: use @transactional$"):
        asyncio.run(nokv.transactional_async(awaited)(MemoryClient()))
    with pytest.raises(nokv.UsageError, match="called with AsyncMemoryClient: use @transactional_async"):
        nokv.transactional(lambda tx: None)(AsyncMemoryClient())
