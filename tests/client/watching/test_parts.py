"""The parts of a watch that need no store: windows of changes, expiring values, and the delivery of results."""

import os
from random import Random

import pytest

import nokv
from nokv.client.errors import CodecError
from nokv.client.results import Change
from nokv.client.watching import spool
from nokv.client.watching.delivery import Commit, Delivery
from nokv.client.watching.expiries import Expiries
from nokv.client.watching.spool import CHANGE_BYTES
from nokv.client.watching.window import Window
from nokv.proto.ids import Ts, ts_of
from nokv.proto.kv import KeyChange
from nokv.testing import MemoryClient


def change(key: bytes, ts: int, value: bytes | None = b"", expire_ms: int = 0) -> KeyChange:
    return KeyChange(key, Ts(ts), value, expire_ms)


@pytest.mark.parametrize("seed", range(20))
def test_consecutive_windows_return_each_change_once_in_order_however_small_they_are(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Pages come in key order. A window that becomes too large drops its latest changes."""
    rng = Random(seed)
    monkeypatch.setattr(spool, "CHUNK_BYTES", CHANGE_BYTES * rng.randint(1, 8))
    monkeypatch.setattr(spool, "FILE_BYTES_MAX", CHANGE_BYTES * rng.randint(1, 150))
    history = [change(b"%d" % key, ts) for ts in range(1, 60) for key in rng.sample(range(50), rng.randint(0, 4))]
    after, found = Ts(0), list[KeyChange]()
    while after < 60:
        window = Window(after, Ts(60), bytes_max=CHANGE_BYTES * rng.randint(1, 40))
        by_key = sorted(history, key=lambda one: (one.key, -one.commit_ts))
        while by_key:
            size = rng.randint(1, 9)
            page, by_key = by_key[:size], by_key[size:]
            window.add(one for one in page if after < one.commit_ts <= window.until)
        window.finish()
        while not window.is_done:
            before, part = window.taken_ts, window.take()
            assert all(before < one.commit_ts <= window.taken_ts for one in part)
            found += part
        assert window.until > after
        assert window.is_shortened == (window.until < 60)
        after = window.until
    assert found == sorted(history, key=lambda one: (one.commit_ts, one.key))


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_the_child_of_a_fork_can_close_a_window_that_its_parent_reads() -> None:
    history = [change(b"k", ts, b"%04d" % ts * 250) for ts in range(1, 401)]
    window, found = Window(Ts(0), Ts(400), bytes_max=100_000), list[KeyChange]()
    window.add(history)
    window.finish()
    while not window.is_done:
        found += window.take()
        if not (pid := os.fork()):
            try:
                window.close()
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
    assert found == history


def test_a_commit_is_never_divided_between_windows() -> None:
    window = Window(Ts(0), Ts(9), bytes_max=CHANGE_BYTES)
    window.add(change(b"%d" % number, 5) for number in range(10))
    window.finish()
    assert len(window.take()) == 10
    assert window.taken_ts == 9


def test_values_expire_in_order_unless_they_were_replaced_before() -> None:
    expiries = Expiries([(b"a", 30), (b"b", 20), (b"c", 10)], ts_of(1))
    expiries.changed(change(b"b", ts_of(5), b"v"))
    expiries.changed(change(b"a", ts_of(6), b"v", expire_ms=40))
    expiries.changed(change(b"d", ts_of(7), b"v", expire_ms=10))
    assert expiries.take(Ts(ts_of(10) - 1)) == []
    assert [(one.ts, one.key) for one in expiries.take(ts_of(10))] == [(ts_of(10), b"c"), (ts_of(10), b"d")]
    assert [one.key for one in expiries.take(ts_of(99))] == [b"a"]
    assert len(expiries) == 0


def test_a_value_that_is_renewed_often_needs_no_more_memory() -> None:
    expiries = Expiries([], Ts(0))
    for number in range(10_000):
        expiries.changed(change(b"k", ts_of(number), b"v", expire_ms=number + 10))
    assert len(expiries._queue) < 100
    assert [one.ts for one in expiries.take(ts_of(99_999))] == [ts_of(10_009)]


def test_the_position_is_below_a_commit_of_which_a_change_is_left() -> None:
    changes = tuple(Change("put", b"%d" % key, b"", 7) for key in range(2))
    delivery: Delivery[Change[bytes, bytes]] = Delivery(batches=False)
    delivery.add([Commit(7, changes), Commit(9, changes[:1])])
    positions = []
    while delivery.take() is not None:
        positions.append(delivery.position(12))
    assert positions == [6, 8, 12]


def test_the_error_of_a_batch_has_its_readable_changes() -> None:
    def decode(given: Change[bytes, bytes]) -> Change[bytes, bytes]:
        if given.key == b"bad":
            raise CodecError("no")
        return given

    delivery: Delivery[tuple[Change[bytes, bytes], ...]] = Delivery(batches=True, decode=decode)
    delivery.add([Commit(5, tuple(Change("put", key, b"", 5) for key in (b"a", b"bad", b"b", b"bad")))])
    with pytest.raises(CodecError) as raised:
        delivery.take()
    assert [change.key for change in raised.value.changes] == [b"a", b"b"]
    assert delivery.position(9) == 9
    assert delivery.take() is None


def test_after_a_change_that_cannot_be_decoded_comes_the_next_one() -> None:
    def decode(given: Change[bytes, bytes]) -> Change[bytes, bytes] | None:
        if given.key == b"bad":
            raise CodecError("no")
        return None if given.key == b"ignored" else given

    delivery: Delivery[Change[bytes, bytes]] = Delivery(batches=False, decode=decode)
    delivery.add([Commit(1, tuple(Change("put", key, b"", 1) for key in (b"ignored", b"bad", b"good")))])
    with pytest.raises(CodecError):
        delivery.take()
    found = delivery.take()
    assert found is not None
    assert found.key == b"good"


def test_a_watch_returns_no_part_of_a_transaction_with_an_unreadable_change() -> None:
    with MemoryClient() as db, db.space(b"s", key=nokv.Raw(), value=nokv.Json(int)).watch(batches=True) as watch:
        db.put_many({b"sa": b"1", b"sb": b"?", b"sc": b"3"})
        db.put(b"sd", b"4")

        with pytest.raises(CodecError, match=r"other changes from error\.changes") as raised:
            next(watch)

        assert [change.key for change in raised.value.changes] == [b"a", b"c"]
        assert [change.key for change in next(watch)] == [b"d"]
