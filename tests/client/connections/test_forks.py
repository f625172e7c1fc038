"""Clients in the child of a fork: they connect again there, and the parent notices nothing."""

import asyncio
import os
import threading
import traceback
import warnings
from collections.abc import Callable
from contextlib import suppress
from unittest import mock

import pytest

import nokv
from tests.client.fakes.fake_cluster import FakeCluster
from tests.client.fakes.fake_nodes import FakeNodes
from tests.processes.waiting import wait_until


@pytest.fixture(autouse=True, params=["with hooks", "without hooks"])
def kind_of_fork(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """uWSGI runs none of Python's fork hooks. Here the hook of the client runs, but sees the id of the parent."""
    fork = os.fork

    def fork_unnoticed() -> int:
        with mock.patch("os.getpid", return_value=os.getpid()):
            return fork()

    if request.param == "without hooks":
        monkeypatch.setattr(os, "fork", fork_unnoticed)


def in_child(work: Callable[[], object]) -> str:
    """The result of `work` in a forked child, as text."""
    read_end, write_end = os.pipe()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        child = os.fork()
    if child == 0:
        try:
            text = str(work())
        except BaseException:  # noqa: BLE001  # nothing may leave the child
            text = traceback.format_exc()
        try:
            os.write(write_end, text.encode())
        finally:
            os._exit(0)
    os.close(write_end)
    with os.fdopen(read_end) as pipe:
        text = pipe.read()
    os.waitpid(child, 0)
    return text


class Traces:
    """Hooks that keep the trace ids of calls."""

    def __init__(self) -> None:
        self.ids: list[str] = []

    def start(self, operation: str) -> None: ...
    def retry(self, operation: str, attempt: int, cause: nokv.NokvError, delay_s: float, trace: str) -> None: ...
    def end(self, operation: str, elapsed_s: float, error: BaseException | None, trace: str) -> None:
        self.ids.append(trace)

    def commit(self, start_ts: int, outcome: str, elapsed_s: float) -> None: ...


def test_a_client_that_the_parent_has_used_connects_again_in_the_child(nodes: FakeNodes) -> None:
    with nokv.Client(nodes.url) as db:
        db.put_many({b"a": b"1", b"z": b"1"})  # two regions: a thread of the parent completes the commit

        def child() -> object:
            db.put_many({b"a": b"2", b"z": b"2"})
            found = db.run(lambda tx: tx.get_many([b"a", b"z"]))
            db.close()
            return found

        assert in_child(child) == "{b'a': b'2', b'z': b'2'}"
        assert db.get(b"a") == b"2", "the parent's connections are untouched"


def test_an_async_client_connects_again_in_the_child_on_its_new_loop(nodes: FakeNodes) -> None:
    db = nokv.AsyncClient(nodes.url)

    async def write_and_read(value: bytes) -> object:
        await asyncio.gather(*(db.put(b"%d" % number, value) for number in range(20)))
        return await db.get_many([b"0", b"19"])

    async def parent() -> str:
        await write_and_read(b"1")
        waiting = asyncio.create_task(write_and_read(b"2"))
        await asyncio.sleep(0)  # it has begun
        found = in_child(lambda: asyncio.run(write_and_read(b"3")))
        await waiting
        await db.close()
        return found

    assert asyncio.run(parent()) == "{b'0': b'3', b'19': b'3'}"


@pytest.mark.slow
def test_a_child_is_not_blocked_by_threads_that_used_the_client_during_the_fork(nodes: FakeNodes) -> None:
    with nokv.Client(nodes.url) as db:
        stop = threading.Event()

        def use(number: int) -> None:
            while not stop.is_set():
                db.put_many({b"a%d" % number: b"v", b"z%d" % number: b"v"})

        threads = [threading.Thread(target=use, args=(number,)) for number in range(2)]
        for thread in threads:
            thread.start()
        try:
            for _ in range(3):
                assert in_child(lambda: db.put_many({b"a": b"child", b"z": b"child"})) == "None"
        finally:
            stop.set()
            for thread in threads:
                thread.join()


def test_transactions_and_scans_of_the_parent_are_errors_in_the_child(nodes: FakeNodes) -> None:
    with nokv.Client(nodes.url) as db:
        db.put_many({b"a": b"1", b"b": b"1"})
        scan = db.scan()
        next(scan)

        def refused(use: Callable[[], object]) -> str:
            with pytest.raises(nokv.WrongThreadError, match="before the fork") as caught:
                use()
            return type(caught.value).__name__

        with db.begin() as tx:
            tx.put(b"a", b"2")
            assert in_child(lambda: refused(lambda: next(scan))) == "WrongThreadError"
            assert in_child(lambda: refused(tx.commit)) == "WrongThreadError"
            assert in_child(lambda: refused(lambda: tx.get(b"b"))) == "WrongThreadError"
        assert db.get(b"a") == b"2"
        assert next(scan).key == b"b"


def test_the_child_makes_its_own_watches(nodes: FakeNodes) -> None:
    with nokv.Client(nodes.url) as db, db.watch() as changes:
        db.put(b"a", b"1")
        assert next(changes).value == b"1"

        def child() -> object:
            with pytest.raises(nokv.WrongThreadError, match="the parent process"):
                next(changes)
            with db.watch() as own:
                db.put(b"a", b"2")
                return next(own).value

        assert in_child(child) == "b'2'"
        assert next(changes).value == b"2"


def test_parent_and_child_never_use_the_same_ids(nodes: FakeNodes) -> None:
    traces = Traces()
    with nokv.Client(nodes.url, hooks=[traces]) as db:
        db.put(b"a", b"1")
        before = len(traces.ids)

        def child() -> str:
            for _ in range(5):
                db.get(b"a")
            return " ".join(traces.ids[before:])

        of_child = {*in_child(child).split(), *in_child(child).split()}
        assert len(of_child) == 10
        for _ in range(5):
            db.get(b"a")
        assert not of_child & set(traces.ids)


def test_parent_and_child_protect_their_snapshots_under_different_names(nodes: FakeNodes, cluster: FakeCluster) -> None:
    """With a common name, the end of one snapshot would let the cluster remove versions that the other one reads."""
    with nokv.Client(nodes.url) as db:
        ts = db.now()
        with db.snapshot(at=ts):  # an old timestamp is protected at once
            wait_until(lambda: cluster.holds, "the hold of the parent")
        names = {hold.name for hold in cluster.holds}
        held, tell_held = os.pipe()

        def watch() -> None:
            wait_until(lambda: {hold.name for hold in cluster.holds} - names, "the hold of the child")
            os.write(tell_held, b".")

        def child() -> None:
            with db.snapshot(at=ts):
                os.read(held, 1)

        watcher = threading.Thread(target=watch)
        watcher.start()
        assert in_child(child) == "None"
        watcher.join()
        os.close(held)
        os.close(tell_held)


def test_a_closed_client_stays_closed_in_the_child(nodes: FakeNodes) -> None:
    db = nokv.Client(nodes.url)
    db.get(b"a")
    db.close()

    def child() -> str:
        with suppress(nokv.ClientClosedError):
            db.get(b"a")
            return "open"
        return "closed"

    assert in_child(child) == "closed"


def test_parent_and_child_never_use_the_same_prefetched_timestamp(nodes: FakeNodes) -> None:
    with nokv.Client(nodes.url) as db:
        assert [db.add(b"k") for _ in range(3)] == [1, 2, 3]
        assert nodes.cluster.received[-1].stamped

        assert in_child(lambda: [db.add(b"k"), db.add(b"k")]) == "[4, 5]"

        assert db.add(b"k") == 6
