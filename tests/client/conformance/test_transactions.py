"""Transactions and spaces give the same results with every kind of client, in memory and on a real cluster."""

import asyncio
import threading
from typing import Any

import pytest

import nokv
from nokv import Counter, Int, Tuple, Utf8
from tests.client.conformance.backends import Backend

ACCOUNTS = [b"0", b"b", b"q"]
"""One key in each region."""


async def transfer_awaited(tx: nokv.AsyncTxn, amount: int) -> None:
    for key, sign in ((ACCOUNTS[0], -1), (ACCOUNTS[2], 1)):
        await tx.put(key, b"%d" % (int(await tx.get(key, b"0")) + sign * amount))


def transfer(tx: nokv.Txn, amount: int) -> None:
    for key, sign in ((ACCOUNTS[0], -1), (ACCOUNTS[2], 1)):
        tx.put(key, b"%d" % (int(tx.get(key, b"0")) + sign * amount))


def mover(db: Backend) -> Any:
    return transfer if isinstance(db.client, nokv.Client) else transfer_awaited


@pytest.mark.sample(1)
def test_a_transaction_over_several_regions_takes_effect_completely_or_not_at_all(db: Backend) -> None:
    for key in ACCOUNTS:
        db.put(key, b"100")
    db.run(mover(db), 30)
    assert db.get_many(ACCOUNTS) == {b"0": b"70", b"b": b"100", b"q": b"130"}

    def give_up(tx: Any) -> Any:
        return mover(db)(tx, 30)

    def fail(_tx: Any) -> Any:
        raise RuntimeError("changed my mind")

    with pytest.raises(RuntimeError, match="changed my mind"):
        db.within(db.client.begin, give_up, fail)
    assert db.get_many(ACCOUNTS) == {b"0": b"70", b"b": b"100", b"q": b"130"}


def test_a_transaction_reads_its_own_writes_above_its_snapshot(db: Backend) -> None:
    for key in ACCOUNTS:
        db.put(key, b"old")
    steps = (
        lambda tx: tx.put(b"b", b"new"),
        lambda tx: tx.delete(b"q"),
        lambda tx: tx.put(b"bb", b"mine"),
        lambda tx: tx.get_many([b"0", b"b", b"q"]),
        lambda tx: tx.scan(),
        lambda tx: tx.scan(reverse=True, limit=2),
    )
    *_, many, up, down = db.within(db.client.begin, *steps)
    assert many == {b"0": b"old", b"b": b"new"}
    assert up == [(b"0", b"old"), (b"b", b"new"), (b"bb", b"mine")]
    assert down == up[:0:-1]
    assert db.scan() == up


def test_the_second_of_two_transactions_that_write_one_key_fails(db: Backend) -> None:
    """If two transactions write the same key, the first one to commit succeeds, and the other one fails without
    writing anything."""
    db.put(b"b", b"0")
    with pytest.raises(nokv.ConflictError) as caught:
        db.within(
            db.client.begin,
            lambda tx: tx.get(b"b"),
            lambda tx: tx.put(b"0", b"second"),
            lambda tx: tx.put(b"b", b"second"),
            lambda _: db.client.put(b"b", b"first"),
        )
    assert caught.value.outcome == "not_applied"
    assert db.get_many([b"b", b"0"]) == {b"b": b"first"}


@pytest.mark.parametrize("locked", [False, True])
def test_write_skew_is_prevented_by_locks_alone(db: Backend, locked: bool) -> None:
    """Snapshot isolation: each of two transactions may read a key that the other one writes, unless it
    locks the key."""
    db.put_many({b"b": b"on call"})
    db.put(b"q", b"on call")

    def other(_: Any) -> Any:
        return db.client.put(b"q", b"at home")

    reads = [lambda tx: tx.get(b"q", for_update=locked), other, lambda tx: tx.put(b"b", b"at home")]
    if locked:
        with pytest.raises(nokv.ConflictError):
            db.within(lambda: db.client.begin(isolation="snapshot"), *reads)
        assert db.get(b"b") == b"on call"
    else:
        db.within(lambda: db.client.begin(isolation="snapshot"), *reads)
        assert db.get(b"b") == b"at home"


def test_concurrent_increments_are_all_counted(db: Backend) -> None:
    if isinstance(db.client, nokv.Client):

        def bump(tx: nokv.Txn) -> None:
            tx.put(b"b", b"%d" % (int(tx.get(b"b", b"0")) + 1))

        threads = [threading.Thread(target=lambda: [db.client.run(bump) for _ in range(10)]) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    else:

        async def bump_awaited(tx: nokv.AsyncTxn) -> None:
            await tx.put(b"b", b"%d" % (int(await tx.get(b"b", b"0")) + 1))

        async def everybody() -> None:
            await asyncio.gather(*(db.client.run(bump_awaited) for _ in range(40)))

        db.wait(everybody())
    assert db.get(b"b") == b"40"


@pytest.mark.sample(1)
@pytest.mark.parametrize("other", [b"1", b"q"], ids=["one region", "two regions"])
def test_the_time_to_live_in_a_transaction_begins_with_the_commit(db: Backend, other: bytes) -> None:
    steps = (lambda tx: tx.put(b"0", b"v", ttl=3.0), lambda _: db.pause(2.0), lambda tx: tx.put(other, b"w"))
    db.within(db.client.begin, *steps)
    assert db.get_many([b"0", other]) == {b"0": b"v", other: b"w"}
    # if the time to live began with the put, at most 1 s would be left; a slow machine may need some of it
    assert 1.1 < db.ttl(b"0") <= 3.0
    db.pause(3.1)
    assert db.get_many([b"0", other]) == {other: b"w"}


def test_transactions_and_snapshots_can_use_spaces(db: Backend) -> None:
    scores = db.client.space(b"s:", key=Tuple(Utf8(), Int()), value=Counter())
    for name, level in (("ada", 2), ("ada", -1), ("bob", 5)):
        db.wait(scores.put((name, level), 10 * level))
    assert db.wait(scores.add(("ada", 2), 1)) == 21
    assert db.wait(scores.scan()) == [(("ada", -1), -10), (("ada", 2), 21), (("bob", 5), 50)]
    assert db.wait(scores.scan_keys(prefix=Tuple(Utf8(), Int()).prefix("ada"))) == [("ada", -1), ("ada", 2)]
    steps = (
        lambda tx: scores.on(tx).delete(("bob", 5)),
        lambda tx: scores.on(tx).put(("eve", 0), 7),
        lambda tx: scores.on(tx).scan(reverse=True, limit=1),
    )
    assert db.within(db.client.begin, *steps)[-1] == [(("eve", 0), 7)]
    assert db.wait(scores.get_many([("bob", 5), ("eve", 0)])) == {("eve", 0): 7}
    assert db.wait(scores.count()) == 3
    assert db.wait(scores.delete_range()) == 3


def test_a_finished_transaction_is_closed(db: Backend) -> None:
    kept: list[Any] = []
    db.within(db.client.begin, lambda tx: kept.append(tx) or tx.put(b"b", b"1"))  # type: ignore[func-returns-value]
    assert kept[0].outcome == "committed"
    assert kept[0].commit_ts > kept[0].start_ts
    with pytest.raises(nokv.TxnClosedError):
        db.wait(kept[0].put(b"b", b"2"))
