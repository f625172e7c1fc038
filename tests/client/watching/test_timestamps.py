"""`at` and `since` take timestamps of the store's own history and datetimes. Other values raise an error."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import pytest

import nokv
from nokv.proto.ids import ts_of
from nokv.testing import ManualClock, MemoryClient, MemoryStore
from tests.client.fakes.memory_stores import RebuiltStore


def time_of(clock: ManualClock) -> datetime:
    return datetime.fromtimestamp(clock(), UTC)


def test_handlers_for_old_timestamps_also_catch_numbers_that_are_too_small() -> None:
    with MemoryClient() as db:
        with pytest.raises(nokv.SnapshotTooOldError) as caught, db.snapshot(at=1000):
            pass
        with pytest.raises(nokv.WatchCompactedError), db.watch(since=1000):
            pass

        assert (caught.value.ts, caught.value.code) == (1000, "snapshot_too_old")


@pytest.mark.parametrize("unix_time", [5, 1_800_000_000, 1_800_000_000_000, 1_800_000_000_000_000])
def test_a_unix_time_is_refused_as_a_timestamp(unix_time: int) -> None:
    with MemoryClient() as db:
        with pytest.raises(nokv.UsageError, match="Unix time"), db.snapshot(at=unix_time):
            pass
        with pytest.raises(nokv.UsageError, match="Unix time"):
            db.snapshot(at=unix_time).get(b"k")
        with pytest.raises(nokv.UsageError, match="Unix time"), db.watch(since=unix_time):
            pass
        with pytest.raises(nokv.UsageError, match="Unix time"):
            db.locks.status(b"k", unix_time)
        with pytest.raises(TypeError, match="pass a datetime"):
            db.snapshot(at=float(unix_time))  # type: ignore[arg-type]


@pytest.mark.parametrize("start_s", [0, 1_800_000_000])
def test_a_datetime_divides_the_history_like_a_timestamp(start_s: int) -> None:
    clock = ManualClock(start_s)
    with MemoryClient(clock=clock) as db:
        db.put(b"k", b"1")
        moments = [db.now(), time_of(clock), time_of(clock).astimezone().replace(tzinfo=None)]
        clock.advance(5)
        db.put(b"k", b"2")
        for moment in moments:
            with db.snapshot(at=moment) as snapshot, db.watch(since=moment) as changes:
                assert (snapshot.get(b"k"), next(changes).value) == (b"1", b"2")


def test_a_datetime_may_be_in_the_future_only_by_the_skew_of_clocks() -> None:
    clock = ManualClock()
    with MemoryClient(clock=clock) as db:
        with db.snapshot(at=time_of(clock) + timedelta(seconds=0.5)) as snapshot:
            assert snapshot.ts < db.now()
        with pytest.raises(nokv.UsageError, match="in the future"), db.snapshot(at=time_of(clock) + timedelta(hours=1)):
            pass


def test_before_the_cluster_existed_there_is_no_snapshot_and_a_watch_returns_all_changes() -> None:
    clock = ManualClock()
    earlier = time_of(clock) - timedelta(minutes=1)
    with MemoryClient(clock=clock) as db:
        db.put(b"k", b"1")
        with pytest.raises(nokv.SnapshotTooOldError, match="older than this cluster"), db.snapshot(at=earlier):
            pass
        for since in (earlier, 1):
            with db.watch(since=since) as changes, db.watch(since=changes.position) as again:
                assert next(changes).value == next(again).value == b"1"


@pytest.mark.parametrize("later_s", [-60, 60])
def test_a_position_of_another_cluster_is_refused(later_s: int) -> None:
    with MemoryClient(clock=ManualClock(1e9)) as old, MemoryClient(clock=ManualClock(1e9 + later_s)) as db:
        position = old.now()
        with pytest.raises(nokv.HistoryChangedError) as caught, db.watch(since=position):
            pass
        assert caught.value.position == position
        with db.watch(since=caught.value.earliest):
            pass


def test_an_open_watch_fails_after_the_cluster_was_founded_again_even_if_its_position_is_plausible() -> None:
    store, clock = RebuiltStore(clock=ManualClock(1e9)), ManualClock(1e9 - 60)
    successor = MemoryStore(clock=clock)
    clock.advance(61)  # as a restore moves the oracle
    with MemoryClient(store) as db, db.watch() as old:
        store.successor = successor
        with db.watch() as new, nokv.deadline(5):
            db.put(b"k", b"1")
            with pytest.raises(nokv.HistoryChangedError, match="founded again"):
                next(old)
            assert next(new).value == b"1"


def rebuild(store: RebuiltStore, *, at: float) -> None:
    store.successor, store.breaks_connection = MemoryStore(clock=ManualClock(at)), True


@pytest.mark.parametrize(
    "read",
    [lambda view: view.get(b"k"), lambda view: view.get_many([b"k"]), lambda view: list(view.scan())],
    ids=["get", "get_many", "scan"],
)
@pytest.mark.parametrize("kind", ["snapshot", "begin"])
def test_an_open_snapshot_or_transaction_fails_after_the_cluster_was_founded_again(
    kind: str, read: Callable[[nokv.Snapshot | nokv.Txn], object]
) -> None:
    store = RebuiltStore(clock=ManualClock(1e9))
    with MemoryClient(store) as db:
        db.put(b"k", b"1")
        with pytest.raises(nokv.SnapshotTooOldError, match="older than this cluster"), getattr(db, kind)() as view:
            assert view.get(b"missing") is None
            rebuild(store, at=1e9 + 60)
            read(view)
        assert db.get_many([b"k"]) == {}


def test_a_scan_fails_instead_of_ending_early_after_the_cluster_was_founded_again() -> None:
    store = RebuiltStore(clock=ManualClock(1e9))
    with MemoryClient(store) as db:
        db.put_many({b"a": b"1", b"b": b"2"})
        pairs = db.scan(page=1)
        assert next(pairs).key == b"a"
        rebuild(store, at=1e9 + 60)
        with pytest.raises(nokv.SnapshotTooOldError, match="older than this cluster"):
            next(pairs)


def test_a_snapshot_without_a_block_refuses_a_timestamp_from_before_the_cluster() -> None:
    with MemoryClient(clock=ManualClock(1e9)) as lost:
        ts = lost.now()
    with MemoryClient(clock=ManualClock(1e9 + 60)) as db, pytest.raises(nokv.SnapshotTooOldError):
        db.snapshot(at=ts).get(b"k")


def test_a_snapshot_without_a_block_refuses_a_timestamp_in_the_future() -> None:
    with MemoryClient(clock=ManualClock(1e9)) as db:
        db.put(b"k", b"1")
        ahead = db.snapshot(at=db.now() + ts_of(10))
        for read in (lambda: ahead.get(b"k"), lambda: ahead.get_many([b"k"]), lambda: list(ahead.scan())):
            with pytest.raises(nokv.UsageError, match="future"):
                read()
        assert db.snapshot(at=db.now()).get_many([b"k"]) == {b"k": b"1"}
