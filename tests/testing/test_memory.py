"""Features that only the store in memory has. tests/client/conformance has the tests for stores of all kinds."""

import asyncio
import socket
import subprocess
import sys
import threading
from typing import Any

import pytest

import nokv
from nokv.proto.control import Hello, HoldSafePointRequest
from nokv.proto.errors import ClusterMismatch, MalformedFrame, ProtocolMismatch, UnknownKind, decode_error
from nokv.proto.frame import Kind, encode, encode_body, split
from nokv.proto.ids import TS_STEP, ClusterId, Ts, physical_ms
from nokv.proto.kv import CommitRequest, Mutation, MutationOp, PrewriteRequest
from nokv.testing import AsyncMemoryClient, ManualClock, MemoryClient, MemoryStore


def test_memory_clients_are_real_clients() -> None:
    with MemoryClient() as db:
        assert isinstance(db, nokv.Client)
        db.put(b"k", b"v")
        assert db.get(b"k") == b"v"
        assert isinstance(AsyncMemoryClient(), nokv.AsyncClient)


def test_a_memory_client_starts_no_thread_and_opens_no_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    def forbidden(*_: Any, **__: Any) -> None:
        raise AssertionError("a client in memory must not use threads or sockets")

    monkeypatch.setattr(threading.Thread, "start", forbidden)
    monkeypatch.setattr(socket, "socket", forbidden)
    monkeypatch.setattr("zmq.Context.socket", forbidden)
    with MemoryClient(regions=4) as db:
        db.put(b"k", b"v")
        db.put_many({b"1": b"1", b"b": b"2", b"g": b"3"})
        with db.begin() as tx:
            for key in (b"1", b"b", b"g", b"z"):
                tx.put(key, b"v" + (tx.get(key) or b""))
        assert len(list(db.scan())) == 5


def test_several_clients_can_share_a_store() -> None:
    store = MemoryStore(splits=[b"h", b"p"])
    with MemoryClient(store) as one, MemoryClient(store) as other:
        one.put(b"k", b"v")
        assert other.get(b"k") == b"v"

        async def read() -> bytes | None:
            async with AsyncMemoryClient(store) as third:
                return await third.get(b"k")

        assert asyncio.run(read()) == b"v"
    assert [region.start for region in store.regions] == [b"", b"h", b"p"]


def test_additions_of_concurrent_threads_are_all_counted() -> None:
    with MemoryClient(regions=3) as db:

        def work() -> None:
            for _ in range(50):
                db.add(b"n")

        threads = [threading.Thread(target=work) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert db.get(b"n") == b"400"


async def test_compare_and_set_in_concurrent_tasks_loses_no_update() -> None:
    async with AsyncMemoryClient(regions=3) as db:

        async def bump(key: bytes) -> None:
            while True:
                seen = await db.get(key)
                if (await db.cas(key, seen, b"%d" % (int(seen or b"0") + 1))).swapped:
                    return

        await asyncio.gather(*(bump(key) for key in (b"a", b"z") * 20))
        assert await db.get_many([b"a", b"z"]) == {b"a": b"20", b"z": b"20"}


def test_regions_can_be_split_while_clients_use_them() -> None:
    """Each kind of call finds the new regions by itself."""
    with MemoryClient() as db:
        for number in range(100):
            db.put(b"k%02d" % number, b"v")
        scan = db.scan(page=10)
        seen = [next(scan) for _ in range(10)]
        for cut in (b"k05", b"k15", b"k50", b"k99"):
            db.store.split(cut)
        assert len(db.store.regions) == 5
        assert len(seen + list(scan)) == 100
        db.store.split(b"k70")
        assert len(db.get_many(b"k%02d" % number for number in range(100))) == 100
        db.store.split(b"k20")
        db.put(b"k21", b"w")
        with pytest.raises(ValueError, match="begins"):
            db.store.split(b"k20")
        assert db.delete_range(prefix=b"k") == 100


def test_a_write_after_a_split_is_invisible_to_earlier_snapshots() -> None:
    """A new region commits above all timestamps at which the region before the split has answered reads."""
    with MemoryClient(clock=ManualClock()) as db, db.snapshot() as snapshot:
        assert snapshot.get(b"z") is None
        db.store.split(b"m")
        db.put(b"z", b"v")
        assert snapshot.get(b"z") is None
        assert db.get(b"z") == b"v"


@pytest.mark.parametrize(
    "arguments",
    [
        {"regions": 0},
        {"regions": 2, "splits": [b"a"]},
        {"splits": [b"b", b"a"]},
        {"splits": [b"a", b"a"]},
        {"splits": [b""]},
    ],
)
def test_invalid_regions_and_split_keys_are_refused(arguments: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"region|split"):
        MemoryStore(**arguments)
    with pytest.raises(ValueError, match="cannot be combined"):
        MemoryClient(MemoryStore(), regions=2)


def test_the_time_of_the_store_follows_the_given_clock() -> None:
    clock = ManualClock(1000.0)
    with MemoryClient(clock=clock) as db:
        assert physical_ms(Ts(db.now())) == 1_000_000
        clock.advance(0.5)
        assert physical_ms(Ts(db.now())) == 1_000_500
        clock.advance(86_400 * 365)
        assert physical_ms(Ts(db.now())) == 1_000_500 + 86_400_000 * 365
    with pytest.raises(ValueError, match="cannot advance"):
        clock.advance(-1)


def test_timestamps_increase_even_if_the_clock_goes_back() -> None:
    times = iter([5.0, 4.0, 1e15, 0.0, -5.0, 6.0] * 20)
    with MemoryClient(clock=lambda: next(times)) as db:
        stamps = [db.now() for _ in range(100)]
        assert stamps == sorted(set(stamps))


def test_a_value_expires_for_all_clients_of_a_store() -> None:
    clock = ManualClock()
    store = MemoryStore(clock=clock)
    with MemoryClient(store) as one, MemoryClient(store) as other:
        one.put(b"k", b"v", ttl=60)
        clock.advance(59.999)
        assert other.get(b"k") == b"v"
        clock.advance(0.001)
        assert other.get(b"k") is None


def test_an_unreachable_store_makes_calls_fail_until_the_block_ends() -> None:
    with MemoryClient() as db:
        db.put(b"k", b"v")
        with db.store.unreachable(), nokv.deadline(0.05):
            with pytest.raises(nokv.NokvError) as caught:
                db.put(b"k", b"w")
            assert caught.value.retryable
        assert db.get(b"k") == b"v"


def test_a_lost_answer_leaves_a_write_with_an_unknown_outcome() -> None:
    with MemoryClient(regions=3) as db:
        with db.store.losing_answers(), nokv.deadline(1), pytest.raises(nokv.TimeoutError) as caught:
            db.add(b"n")
        assert caught.value.outcome == "unknown"
        assert db.resolve(caught.value) is not None
        assert db.get(b"n") == b"1", "repeated requests are recognised"
        with db.store.losing_answers(), pytest.raises(nokv.CommitUnknownError) as failed, db.begin(timeout=1) as tx:
            tx.put(b"a", b"v")
        assert failed.value.resolve() is not None


async def test_the_async_client_sees_the_same_faults() -> None:
    async with AsyncMemoryClient() as db:
        await db.put(b"k", b"v")
        with db.store.unreachable(), nokv.deadline(0.05), pytest.raises(nokv.NokvError):
            await db.get(b"k")
        with db.store.losing_answers(), nokv.deadline(1), pytest.raises(nokv.NokvError) as caught:
            await db.put(b"k", b"w")
        assert await db.resolve(caught.value) is not None
        assert await db.get(b"k") == b"w"


def ask(store: MemoryStore, kind: int, body: bytes, region: int = 0) -> Any:
    (frame,) = split(store.receive(encode(kind, 1, region, body, deadline_ms=100)))
    return decode_error(frame.body) if frame.kind == Kind.ERROR else frame.kind


def test_the_store_refuses_invalid_requests_like_a_node() -> None:
    store = MemoryStore()
    assert ask(store, Kind.HELLO, encode_body(Hello(9, ClusterId(0)))) == ProtocolMismatch(1, 9)
    assert ask(store, Kind.HELLO, encode_body(Hello(1, ClusterId(9)))) == ClusterMismatch(1, 9)
    assert ask(store, Kind.HELLO, encode_body(Hello(1, ClusterId(1)))) == Kind.OK
    assert ask(store, Kind.TRANSFER_LEADER, b"") == UnknownKind(Kind.TRANSFER_LEADER)
    assert isinstance(ask(store, Kind.TSO, b"\xc1"), MalformedFrame)
    assert ask(store, Kind.HOLD_SAFE_POINT, encode_body(HoldSafePointRequest("me", Ts(5), 1000))) == Kind.OK
    assert isinstance(ask(store, Kind.KV_GET, b"\xc1", 1), MalformedFrame)


@pytest.mark.parametrize("committed", [True, False])
def test_locks_of_a_large_transaction_are_cleared_in_every_region(committed: bool) -> None:
    """The client of the transaction has died. A read that finds one of the locks resolves all locks of the region."""
    clock = ManualClock()
    keys = [b"%c%02d" % (letter, number) for letter in b"akz" for number in range(10)]
    with MemoryClient(splits=[b"h", b"p"], clock=clock) as db:
        start_ts = Ts(db.now())
        for region in db.store.regions:
            puts = tuple(Mutation(MutationOp.PUT, key, b"v") for key in keys if region.covers(key))
            body = encode_body(PrewriteRequest(region.epoch, puts, keys[0], start_ts, 3000, txn_size=len(keys)))
            assert ask(db.store, Kind.KV_PREWRITE, body, region.id) == Kind.OK
        if committed:
            first = db.store.regions[0]
            body = encode_body(CommitRequest(first.epoch, (keys[0],), start_ts, Ts(db.now())))
            assert ask(db.store, Kind.KV_COMMIT, body, first.id) == Kind.OK
        clock.advance(3.1)
        value = b"v" if committed else None
        assert [db.get(key) for key in (b"k05", b"z09", b"a01")] == [value] * 3
        assert len(list(db.scan())) == (len(keys) if committed else 0)


@pytest.mark.slow
def test_importing_nokv_testing_loads_no_module_for_clusters() -> None:
    """Unit tests should start fast, so modules that only clusters need are not imported."""
    code = "import sys, nokv.testing\nnokv.testing.MemoryClient\nprint(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True, timeout=60)
    loaded = set(done.stdout.split())
    assert not loaded & {"psutil", "lmdb", "uvloop", "click", "nokv.testing.cluster", "nokv.workers", "pytest"}


def test_no_commit_gets_a_timestamp_that_the_oracle_issues_next() -> None:
    """A program may read at the last number before the oracle's next timestamp."""
    with MemoryClient(MemoryStore(clock=ManualClock())) as db, db.begin() as tx:
        with db.snapshot(db.now() + TS_STEP - 1) as snapshot:
            assert snapshot.get(b"other") is None
        tx.put(b"k", b"v")
        tx.commit()

        assert tx.commit_ts > snapshot.ts
        assert tx.commit_ts % TS_STEP
        assert db.now() > tx.commit_ts


def test_a_step_before_the_commit_can_write_or_refuse_the_commit() -> None:
    with MemoryClient() as db:
        with db.begin() as tx:
            tx.before_commit(lambda: tx.put(b"late", b"1"))
        with pytest.raises(nokv.UsageError), db.begin() as tx:
            tx.put(b"refused", b"1")
            tx.before_commit(lambda: tx.put(b"", b"1"))
        assert tx.outcome == "rolled_back"
        assert dict(db.scan()) == {b"late": b"1"}
