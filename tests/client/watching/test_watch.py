"""Watches return each committed change exactly once and in order. The store in memory answers as a node."""

import asyncio
import tempfile
import threading
from collections.abc import Callable, Iterator
from itertools import islice

import pytest

import nokv
from nokv.client._async.twins import watch_feed as feed
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts, physical_ms
from nokv.testing import AsyncMemoryClient, ManualClock, MemoryClient, MemoryStore
from tests.client.fakes.memory_stores import CollectingStore, CountingStore

Seen = tuple[str, bytes, bytes | None]


def seen(changes: Iterator[nokv.Change[bytes, bytes]], count: int) -> list[Seen]:
    """The next changes."""
    with nokv.deadline(10):
        return [(change.kind, change.key, change.value) for change in islice(changes, count)]


def nothing_follows(changes: Iterator[object]) -> bool:
    with nokv.deadline(0.05), pytest.raises(nokv.TimeoutError):
        next(changes)
    return True


def test_puts_and_deletes_are_returned_in_commit_order() -> None:
    with MemoryClient(regions=4) as db, db.watch() as changes:
        db.put(b"z", b"1")
        db.put(b"a", b"2")
        db.delete(b"z")
        db.delete(b"never")
        db.put(b"m", b"3")
        assert seen(changes, 4) == [
            ("put", b"z", b"1"),
            ("put", b"a", b"2"),
            ("delete", b"z", None),
            ("put", b"m", b"3"),
        ]
        assert nothing_follows(changes)


@pytest.mark.parametrize(
    ("watch", "expected"),
    [
        (lambda db: db.watch(b"b"), [b"b"]),
        (lambda db: db.watch(b"b", b"c"), [b"b", b"b1"]),
        (lambda db: db.watch(prefix=b"b"), [b"b", b"b1"]),
        (lambda db: db.watch(b"b1", prefix=b"b"), [b"b1"]),
        (lambda db: db.watch(), [b"a", b"b", b"b1", b"c"]),
    ],
)
def test_only_the_keys_of_the_range_are_returned(
    watch: Callable[[nokv.Client], nokv.Watch[nokv.Change[bytes, bytes]]], expected: list[bytes]
) -> None:
    with MemoryClient() as db, watch(db) as changes:
        for key in (b"a", b"b", b"b1", b"c"):
            db.put(key, b"v")
        assert [key for _kind, key, _value in seen(changes, len(expected))] == expected
        assert nothing_follows(changes)


def test_a_snapshot_and_a_watch_from_its_timestamp_are_a_complete_copy() -> None:
    with MemoryClient(regions=3) as db:
        for number in range(30):
            db.put(b"%02d" % number, b"old")
        with db.snapshot() as snapshot:
            db.put(b"05", b"new")
            db.delete(b"06")
            copy = dict(snapshot.scan())
        with db.watch(since=snapshot.ts) as changes:
            db.put(b"99", b"newer")
            for kind, key, value in seen(changes, 3):
                if kind == "put":
                    copy[key] = value or b""
                else:
                    del copy[key]
        assert copy == dict(db.scan())


def test_a_transaction_is_one_batch_in_all_regions() -> None:
    with MemoryClient(regions=4) as db, db.watch(batches=True) as batches:
        for number in range(5):
            with db.begin() as tx:
                for key in (b"0", b"a", b"k", b"z"):
                    tx.put(key, b"%d" % number)
        with nokv.deadline(10):
            found = list(islice(batches, 5))
    assert [[(change.key, change.value) for change in batch] for batch in found] == [
        [(key, b"%d" % number) for key in (b"0", b"a", b"k", b"z")] for number in range(5)
    ]


def test_a_watch_continues_at_the_position_of_another_one() -> None:
    with MemoryClient() as db, db.watch() as first:
        db.put_many({b"a": b"1", b"b": b"1"})
        db.put(b"c", b"1")
        assert seen(first, 2) == [("put", b"a", b"1"), ("put", b"b", b"1")]
        with db.watch(since=first.position) as second:
            assert seen(second, 1) == [("put", b"c", b"1")]
        assert seen(first, 1) == [("put", b"c", b"1")]


def test_previous_values_are_returned_on_request() -> None:
    with MemoryClient() as db, db.watch(previous=True) as changes:
        db.put(b"k", b"1")
        db.put(b"k", b"2")
        db.delete(b"k")
        with nokv.deadline(10):
            assert [change.previous for change in islice(changes, 3)] == [None, b"1", b"2"]


def test_an_expired_value_is_a_change_at_its_time_unless_it_was_renewed() -> None:
    clock = ManualClock()
    with MemoryClient(clock=clock) as db:
        db.put(b"before", b"1", ttl=5)
        db.put(b"for ever", b"1")
        with db.watch(previous=True) as changes:
            db.put(b"renewed", b"2", ttl=5)
            db.put(b"short", b"3", ttl=4)
            assert db.touch(b"renewed", 100)
            seen(changes, 3)
            clock.advance(7)
            db.put(b"later", b"4")
            with nokv.deadline(10):
                found = list(islice(changes, 3))
            assert [(change.kind, change.key, change.previous) for change in found] == [
                ("expire", b"short", b"3"),
                ("expire", b"before", b"1"),
                ("put", b"later", None),
            ]
            assert physical_ms(Ts(found[0].commit_ts)) == (clock() - 3) * 1000
            assert nothing_follows(changes)


def test_nothing_is_lost_or_repeated_while_regions_are_split() -> None:
    with MemoryClient() as db, db.watch() as changes:
        expected = []
        for number in range(60):
            key = b"%02d" % (number * 37 % 60)
            db.put(key, b"%d" % number)
            expected.append(("put", key, b"%d" % number))
            if number % 10 == 5:
                db.store.split(key)
            if number % 15 == 0:
                count = len(expected)
                assert seen(changes, count) == expected
                expected.clear()
        assert seen(changes, len(expected)) == expected


def test_a_watch_waits_while_the_store_cannot_be_reached() -> None:
    with MemoryClient() as db, db.watch() as changes:
        db.put(b"k", b"1")
        assert seen(changes, 1) == [("put", b"k", b"1")]
        with db.store.unreachable():
            assert nothing_follows(changes)
        db.put(b"k", b"2")
        assert seen(changes, 1) == [("put", b"k", b"2")]


def test_progress_is_returned_while_nothing_changes() -> None:
    clock = ManualClock()
    with MemoryClient(clock=clock) as db, db.watch(progress=True) as changes:
        before = db.now()
        clock.advance(2)
        with nokv.deadline(10):
            found = next(changes)
        assert found.kind == "progress"
        assert found.commit_ts > before
        assert changes.position == found.commit_ts


def test_progress_is_returned_at_once_when_it_is_requested() -> None:
    with MemoryClient(clock=ManualClock()) as db, db.watch(prefix=b"k") as changes:
        for _ in range(20):  # while the watch waits, and while it does not
            wanted = db.now()
            while changes.position < wanted:
                changes.request_progress()
                with nokv.deadline(0.5):
                    assert next(changes).kind == "progress"
        db.put(b"k", b"1")
        assert seen(changes, 1) == [("put", b"k", b"1")]


async def test_progress_can_be_requested_while_an_iteration_waits() -> None:
    async with AsyncMemoryClient() as db, db.watch(b"k") as changes:
        waiting = asyncio.ensure_future(anext(changes))
        await asyncio.wait((waiting,), timeout=0.02)
        changes.request_progress()
        async with asyncio.timeout(0.5):
            assert (await waiting).kind == "progress"


def test_a_space_decodes_changes() -> None:
    with MemoryClient() as db:
        users = db.space(b"user:", key=nokv.Utf8(), value=nokv.Json(int))
        with users.watch(previous=True) as changes, users.watch("bob") as of_bob, users.watch(errors="ignore") as some:
            db.put(b"other", b"{}")
            users["ada"] = 5
            db.put(b"user:bad", b"{")
            users["bob"] = 6
            users["ada"] = 7
            with nokv.deadline(10):
                first = next(changes)
                assert (first.kind, first.key, first.value, first.previous) == ("put", "ada", 5, None)
                with pytest.raises(nokv.CodecError, match="user:bad"):
                    next(changes)
                assert [(one.key, one.value, one.previous) for one in islice(changes, 2)] == [
                    ("bob", 6, None),
                    ("ada", 7, 5),
                ]
                assert next(of_bob).value == 6
                assert [one.key for one in islice(some, 3)] == ["ada", "bob", "ada"]


def test_invalid_ranges_and_timestamps_are_refused() -> None:
    with MemoryClient() as db:
        with pytest.raises(nokv.UsageError, match="empty"):
            db.watch(b"b", b"a")
        with pytest.raises(TypeError, match="bytes"):
            db.watch("key")  # type: ignore[call-overload]
        with pytest.raises(nokv.UsageError, match="in the future"), db.watch(since=db.now() + (1 << 40)):
            pass
        with pytest.raises(nokv.UsageError, match="has not begun"):
            db.watch(since=db.now()).position  # noqa: B018


def test_closing_a_watch_in_another_thread_ends_its_iteration() -> None:
    with MemoryClient() as db:
        changes = db.watch()
        thread = threading.Timer(0.05, changes.close)
        thread.start()
        assert list(changes) == []
        thread.join()


def test_closing_the_client_ends_its_watches_with_an_error() -> None:
    db = MemoryClient()
    changes = db.watch()
    thread = threading.Timer(0.05, db.close)
    thread.start()
    with pytest.raises(nokv.ClientClosedError):
        next(changes)
    thread.join()


def test_a_history_that_does_not_fit_into_memory_is_read_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feed, "WINDOW_BYTES_MAX", 20_000)
    with MemoryClient(regions=3) as db:
        start = db.now()
        for number in range(300):
            db.put(b"%02d" % (number * 7 % 30), b"%d" % number)
        with db.watch(since=start) as changes:
            assert [value for _kind, _key, value in seen(changes, 300)] == [b"%d" % number for number in range(300)]
            db.put(b"last", b"1")
            assert seen(changes, 1) == [("put", b"last", b"1")]


class MeasuringStore(MemoryStore):
    sent_bytes = 0

    def receive(self, message: bytes) -> bytes:
        reply = super().receive(message)
        self.sent_bytes += len(reply)
        return reply


@pytest.mark.slow
@pytest.mark.parametrize("keys", [1, 400])
@pytest.mark.parametrize("has_file", [True, False])
def test_catching_up_transfers_each_change_once(monkeypatch: pytest.MonkeyPatch, keys: int, has_file: bool) -> None:
    monkeypatch.setattr(feed, "WINDOW_BYTES_MAX", 100_000)
    if not has_file:
        monkeypatch.setattr(tempfile, "tempdir", "/no/such/directory")
    store = MeasuringStore()
    values = [b"%010000d" % number for number in range(400)]
    with MemoryClient(store) as db:
        start = db.now()
        for number, value in enumerate(values):
            db.put(b"%03d" % (number * 7 % keys), value)
        store.sent_bytes = 0
        with db.watch(since=start) as changes:
            assert [value for _kind, _key, value in seen(changes, len(values))] == values
    assert store.sent_bytes < (1.05 if has_file else 1.35) * sum(map(len, values))  # one page before the file fails


def test_a_blocking_watch_works_where_the_default_event_loop_has_no_selector(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(asyncio, "new_event_loop", lambda: pytest.fail("on Windows this loop cannot wait for sockets"))
    with MemoryClient() as db, db.watch() as changes:
        db.put(b"k", b"1")
        assert seen(changes, 1) == [("put", b"k", b"1")]


# ---- event loops ----------------------------------------------------------------------------------------------------


async def test_a_cancelled_iteration_loses_nothing() -> None:
    async with AsyncMemoryClient(regions=3) as db, db.watch() as changes:
        found: list[bytes] = []
        for number in range(40):
            await db.put(b"%c" % (97 + number % 26), b"%d" % number)
            try:
                async with asyncio.timeout(0.001 * (number % 8)):
                    found.append((await anext(changes)).value or b"")
            except TimeoutError:
                pass
        while len(found) < 40:
            found.append((await anext(changes)).value or b"")
        assert found == [b"%d" % number for number in range(40)]


async def test_an_iteration_can_continue_before_the_cancelled_one_has_ended() -> None:
    store = CountingStore()
    async with AsyncMemoryClient(store) as db, db.watch() as changes:
        cancelled = asyncio.ensure_future(anext(changes))
        while not store.requests[Kind.KV_AWAIT_CHANGE]:
            await asyncio.sleep(0)
        cancelled.cancel()
        put = asyncio.ensure_future(db.put(b"a", b"1"))
        async with asyncio.timeout(5):
            assert (await anext(changes)).key == b"a"
        await put


async def test_watches_of_the_same_range_share_their_requests() -> None:
    store = CountingStore()
    async with AsyncMemoryClient(store) as db:
        watches = [db.watch(b"k") for _ in range(200)]
        for changes in watches:
            await changes.__aenter__()
        store.requests.clear()  # each watch has sent one fence
        tasks = [asyncio.ensure_future(anext(changes)) for changes in watches]
        await asyncio.sleep(0)
        await db.put(b"k", b"v")
        assert {change.value for change in await asyncio.gather(*tasks)} == {b"v"}
        assert store.requests[Kind.KV_CHANGES] <= 5


async def test_a_watch_that_does_not_read_causes_no_requests_and_misses_nothing() -> None:
    store = CountingStore()
    async with AsyncMemoryClient(store) as db, db.watch() as idle, db.watch() as busy:
        for number in range(20):
            await db.put(b"k", b"%d" % number)
            assert (await anext(busy)).value == b"%d" % number
        busy.close()
        await asyncio.sleep(0.02)
        before = store.requests.total()
        await asyncio.sleep(0.05)
        assert store.requests.total() == before
        assert [(await anext(idle)).value for _ in range(20)] == [b"%d" % number for number in range(20)]


async def test_a_watch_takes_few_bytes_at_once_so_it_keeps_little_when_it_stops_reading() -> None:
    async with AsyncMemoryClient() as db, db.watch() as changes:
        for number in range(4):
            await db.put(b"%d" % number, bytes(feed.TAKEN_BYTES_MAX // 2))
        assert (await anext(changes)).key == b"0"
        assert changes._delivery.is_empty
        assert [(await anext(changes)).key for _ in range(3)] == [b"1", b"2", b"3"]


# ---- garbage collection ---------------------------------------------------------------------------------------------


def test_a_watch_whose_next_changes_were_collected_raises_an_error_with_the_earliest_timestamp() -> None:
    store = CollectingStore()
    with MemoryClient(store) as db, db.watch() as changes:
        db.put(b"k", b"1")
        seen(changes, 1)
        position = changes.position
        db.put(b"k", b"2")
        store.safe_point = Ts(db.now())
        with pytest.raises(nokv.WatchCompactedError) as caught:
            seen(changes, 1)
        assert (caught.value.earliest, caught.value.position) == (store.safe_point, position)
        with db.watch(since=caught.value.earliest) as later:
            db.put(b"k", b"3")
            assert seen(later, 1) == [("put", b"k", b"3")]


async def test_a_watch_does_not_fail_because_the_changes_of_an_older_watch_were_collected() -> None:
    store = CollectingStore()
    async with AsyncMemoryClient(store) as db:
        old = await db.now()
        store.safe_point = Ts(await db.now())
        async with db.watch(b"k", since=old) as late, db.watch(b"k") as new:
            await db.put(b"k", b"1")
            failure, change = await asyncio.gather(anext(late), anext(new), return_exceptions=True)
    assert isinstance(failure, nokv.WatchCompactedError)
    assert failure.position == old
    assert isinstance(change, nokv.Change)
    assert change.value == b"1"


@pytest.mark.parametrize("behind_s", [0, 60])
async def test_a_watch_does_not_wait_for_the_backlog_of_an_older_watch(
    monkeypatch: pytest.MonkeyPatch, behind_s: int
) -> None:
    monkeypatch.setattr(feed, "WINDOW_BYTES_MAX", 2_000)
    clock = ManualClock()
    async with AsyncMemoryClient(clock=clock) as db:
        old = await db.now()
        for number in range(600):
            await db.put(b"k", b"%d" % number)
        clock.advance(behind_s)
        async with db.watch(b"k", since=old) as late, db.watch(b"k") as new:
            await db.put(b"k", b"new")
            first, change = await asyncio.gather(anext(late), anext(new))
            assert (first.value, change.value) == (b"0", b"new")
            assert late._source._feed is not None
            assert late._source._feed.end < new.position
