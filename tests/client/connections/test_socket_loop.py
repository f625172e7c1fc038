"""AsyncClient on a loop that cannot watch descriptors, such as the default loop of Windows."""

import asyncio
import gc
import selectors
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest

import nokv
from nokv.client.connections import socket_loop
from nokv.client.connections.socket_loop import SocketLoop
from nokv.runtime.hidden_threads import start_hidden
from tests.client.fakes.any_client import AnyClient, ProactorLoop
from tests.client.fakes.fake_nodes import FakeNodes

LONG_S = 60


@pytest.fixture
def threads(monkeypatch: pytest.MonkeyPatch) -> list[threading.Event]:
    """For each thread that has waited for descriptors, an event that is set at its end."""
    ends: list[threading.Event] = []

    def start(work: Callable[[], None]) -> bool:
        ended = threading.Event()
        ends.append(ended)

        def run() -> None:
            work()
            ended.set()

        return start_hidden(run)

    monkeypatch.setattr(socket_loop, "start_hidden", start)
    return ends


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    with asyncio.Runner(loop_factory=ProactorLoop) as runner:
        yield runner


def test_concurrent_calls_to_several_nodes_share_one_thread_that_ends_with_the_client(
    nodes: FakeNodes, runner: asyncio.Runner, threads: list[threading.Event]
) -> None:
    async def count(db: nokv.AsyncClient, key: bytes) -> None:
        for number in range(20):
            await db.put(key, b"%d" % number)
            assert await db.get(key) == b"%d" % number

    async def main() -> None:
        async with nokv.AsyncClient(nodes.url, timeout=LONG_S) as db:
            await asyncio.gather(*(count(db, bytes([letter])) for letter in b"abijyz"))

    runner.run(main())

    assert [ended.wait(LONG_S) for ended in threads] == [True]


@pytest.mark.parametrize("kind", ["asyncio", "uvloop"])
def test_other_loops_need_no_thread(db: AnyClient, threads: list[threading.Event]) -> None:
    db.put(b"a", b"1")
    assert threads == []


def test_a_client_continues_in_the_next_loop_and_its_thread_ends_when_it_is_dropped(
    nodes: FakeNodes, threads: list[threading.Event]
) -> None:
    db = nokv.AsyncClient(nodes.url, timeout=LONG_S)

    with asyncio.Runner(loop_factory=ProactorLoop) as runner:
        runner.run(db.put(b"a", b"1"))
    with asyncio.Runner(loop_factory=ProactorLoop) as runner:
        assert runner.run(db.get(b"a")) == b"1"
    with pytest.warns(ResourceWarning):
        del db
        gc.collect()

    assert [ended.wait(LONG_S) for ended in threads] == [True, True]


def test_a_refused_connection_is_noticed(free_port: int, runner: asyncio.Runner) -> None:
    async def main() -> None:
        async with nokv.AsyncClient(f"nokv://127.0.0.1:{free_port}", timeout=LONG_S) as db:
            await db.get(b"a")

    with pytest.raises(nokv.ConnectError, match="connection refused"):
        runner.run(main())


def test_a_process_that_cannot_start_the_thread_gets_an_error_of_the_client(
    nodes: FakeNodes, runner: asyncio.Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket_loop, "start_hidden", lambda _work: False)

    async def main() -> None:
        async with nokv.AsyncClient(nodes.url, timeout=LONG_S, connect_timeout=0.5) as db:
            await db.get(b"a")

    with pytest.raises(nokv.ConnectError, match="no thread can be started"):
        runner.run(main())


@pytest.mark.parametrize("selector", [selectors.PollSelector, selectors.SelectSelector])
def test_a_descriptor_stays_watched_while_others_are_closed_and_their_numbers_reused(
    selector: type[selectors.BaseSelector], runner: asyncio.Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket_loop, "Selector", selector)

    async def main() -> None:
        loop = SocketLoop(asyncio.get_running_loop())
        received: asyncio.Queue[bytes] = asyncio.Queue()

        def watched() -> tuple[socket.socket, socket.socket]:
            sender, receiver = socket.socketpair()
            receiver.setblocking(False)

            def read() -> None:
                with suppress(BlockingIOError):
                    received.put_nowait(receiver.recv(1))

            loop.add_reader(receiver.fileno(), read)
            return sender, receiver

        def close(sender: socket.socket, receiver: socket.socket) -> None:
            loop.remove_reader(receiver.fileno())
            receiver.close()
            sender.close()

        lasting = watched()
        for _ in range(200):
            passing = watched()
            passing[0].send(b"p")
            lasting[0].send(b"l")
            assert {await received.get(), await received.get()} == {b"p", b"l"}
            close(*passing)
        close(*lasting)

    runner.run(asyncio.wait_for(main(), LONG_S))
