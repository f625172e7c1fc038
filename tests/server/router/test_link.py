"""The connection between the router and other processes, with real sockets: messages of any shape, processes that do
not read, and restarts."""

import os
import resource
import select
import socket
import struct
from collections.abc import Callable, Iterable
from pathlib import Path
from random import Random

import pytest

from nokv.router.link import SPARES, Links, encode_message
from tests.server.router.rig import LinkEnd, Rig, open_descriptors, wait_until

pytestmark = pytest.mark.pure_python  # PolledLinks extends a class that is compiled otherwise


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    return "link"


class PolledLinks(Links):
    """Links that poll their sockets themselves, which is otherwise the task of the router's loop."""

    def __init__(self, path: str, waiting_max: int) -> None:
        self.poll = select.epoll()
        super().__init__(self.poll, waiting_max=waiting_max)
        self.listen(path, backlog=16)

    def receive(self, ready: Iterable[int] = (), most: int = 1 << 30) -> list[list[bytes]]:
        return super().receive(dict(self.poll.poll(0)), most)

    def close(self, linger_ms: int = 0) -> None:
        super().close(linger_ms)
        self.poll.close()


def links_at(path: str, waiting_max: int = 4) -> PolledLinks:
    return PolledLinks(path, waiting_max)


def end_at(path: str, name: bytes = b"w0", waiting_max: int = 4) -> LinkEnd:
    return LinkEnd(path, name, waiting_max=waiting_max, linger_ms=200)


def collect(receive: Callable[[], list[list[bytes]]], count: int) -> list[list[bytes]]:
    """The next `count` messages."""
    found: list[list[bytes]] = []

    def enough() -> bool:
        found.extend(receive())
        return len(found) >= count

    wait_until(enough, f"{count} messages arrive")
    return found


@pytest.mark.soak
def test_messages_of_any_shape_arrive_whole_and_in_order(path: str) -> None:
    random = Random(5)
    links, end = links_at(path, 10_000), end_at(path, waiting_max=10_000)
    assert collect(lambda: [[b""]] if links.receive() or b"w0" in links.named else [], 1), (
        "the router must know the worker"
    )
    sizes = (0, 1, 7, 300, 65_535, 65_536, 3_000_000)
    sent = [[random.randbytes(random.choice(sizes)) for _ in range(random.randrange(5))] for _ in range(60)]
    there: list[list[bytes]] = []
    back: list[list[bytes]] = []
    for message in sent:
        assert end.send(message) and links.named[b"w0"].send(message)
        there += links.receive()
        back += end.receive(1)

    def all_arrived() -> bool:
        there.extend(links.receive())
        back.extend(end.receive(3))
        return len(there) == len(back) == len(sent)

    wait_until(all_arrived, "all messages have arrived")
    assert there == [[b"w0", *message] for message in sent]
    assert back == sent
    end.close()
    links.close()


def test_messages_that_were_read_but_not_returned_are_reported(path: str) -> None:
    links, end = links_at(path, 100), end_at(path)
    wait_until(lambda: links.receive() or b"w0" in links.named, "the router knows the worker")
    for number in range(5):
        assert links.named[b"w0"].send([b"%d" % number])
    assert end.receive(2) == [[b"0"], [b"1"]] and end.links.behind
    assert end.receive(2) == [[b"2"], [b"3"]] and end.links.behind
    assert end.receive(2) == [[b"4"]] and not end.links.behind
    assert end.receive(2) == []
    end.close()
    links.close()


def test_messages_for_a_process_that_does_not_read_are_refused_and_none_is_lost(path: str) -> None:
    links, end = links_at(path), end_at(path)

    def page(number: int) -> bytes:
        return number.to_bytes(50_000)

    to_router = to_worker = 0
    while end.send([page(to_router)]):
        to_router += 1
    there: list[list[bytes]] = []
    wait_until(lambda: b"w0" in links.named or there.extend(links.receive()), "the router knows the worker")
    while links.named[b"w0"].send([page(to_worker)]):
        to_worker += 1
    assert to_router >= 4 and to_worker >= 4

    def turn() -> list[list[bytes]]:
        there.extend(links.receive())  # this call also sends waiting messages
        return end.receive(100)

    assert collect(turn, to_worker) == [[page(number)] for number in range(to_worker)]
    unasked: list[list[bytes]] = []
    wait_until(lambda: unasked.extend(turn()) or len(there) >= to_router, "all messages have come back")
    assert not unasked
    assert there == [[b"w0", page(number)] for number in range(to_router)]
    assert links.named[b"w0"].send([b"more"]) and collect(lambda: end.receive(100), 1) == [[b"more"]]
    end.close()
    links.close()


def test_a_restarted_router_receives_the_waiting_messages(path: str) -> None:
    end = end_at(path)
    assert end.links.down, "the messages wait, because no router is connected yet"
    assert end.send([b"first"])
    links = links_at(path)
    end.links.reconnect()
    assert collect(links.receive, 1) == [[b"w0", b"first"]]
    links.close()
    wait_until(lambda: not end.receive(1) and end.links.down, "the worker notices the end of the router")
    assert [end.send([b"%d" % number]) for number in range(5)] == [True] * 4 + [False], (
        "only the allowed number of messages may wait"
    )
    links = links_at(path)
    end.links.reconnect()
    assert collect(links.receive, 4) == [[b"w0", b"%d" % number] for number in range(4)]
    end.close()
    links.close()


def test_a_restarted_process_replaces_its_earlier_connection(path: str) -> None:
    links = links_at(path)
    assert b"w0" not in links.named
    first = end_at(path)
    assert first.send([b"first"]) and collect(links.receive, 1)
    second = end_at(path)
    assert second.send([b"second"]) and collect(links.receive, 1) == [[b"w0", b"second"]]
    assert links.named[b"w0"].send([b"hello"]) and collect(lambda: second.receive(9), 1) == [[b"hello"]]
    first.close()
    second.send([b"last words"])
    second.close()
    assert collect(links.receive, 1) == [[b"w0", b"last words"]]
    wait_until(lambda: links.receive() or not links.named, "the router notices the end of the process")
    links.close()


def test_a_process_reads_data_that_were_sent_before_the_other_end_closed(path: str) -> None:
    links, end = links_at(path), end_at(path)
    assert end.send([b"hello"]) and collect(links.receive, 1)
    page = bytes(50_000)
    while links.named[b"w0"].send([page]):
        pass  # until the socket is blocked; the router must notice the close in both ways of sending
    end.send([b"last words"])
    end.close()
    assert collect(links.receive, 1) == [[b"w0", b"last words"]]
    other = end_at(path)
    assert other.send([b"hello"]) and collect(links.receive, 1)
    other.send([b"last words"])
    other.close()
    links.named[b"w0"].send([b"too late"])
    assert links.named[b"w0"].is_broken
    assert collect(links.receive, 1) == [[b"w0", b"last words"]]
    links.close()


def test_invalid_data_close_only_their_connection(path: str, caplog: pytest.LogCaptureFixture) -> None:
    base = open_descriptors()
    links, good = links_at(path), end_at(path, b"m")
    too_long = encode_message([b"w7"]) + struct.pack("<I", (1 << 30) + 1)
    nameless = encode_message([])
    for garbage in (b"\xff" * 100, struct.pack("<IB", 1, 7), too_long, nameless, nameless):
        with socket.socket(socket.AF_UNIX) as stranger:
            stranger.connect(path)
            stranger.sendall(garbage)
            stranger.settimeout(0.01)

            def closed(stranger: socket.socket = stranger) -> bool:
                links.receive()
                try:
                    return not stranger.recv(1)
                except TimeoutError:
                    return False
                except ConnectionResetError:
                    return True

            wait_until(closed, "the router closes the connection")
    assert len(caplog.messages) == 5 and "closed: the message has" in caplog.text
    assert good.send([b"fine"]) and collect(links.receive, 1) == [[b"m", b"fine"]]
    good.close()
    links.close()
    assert open_descriptors() <= base and not os.path.exists(path)


@pytest.mark.parametrize("lost", [0, SPARES - 1])
def test_a_worker_connects_when_clients_have_taken_all_descriptors(
    path: str, monkeypatch: pytest.MonkeyPatch, lost: int
) -> None:
    """`lost` is how often a client takes the descriptor that was released for the worker."""
    links, worker = links_at(path), socket.socket(socket.AF_UNIX)
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_descriptors() + 50, before[1]))
    taken: list[int] = []
    try:
        with pytest.raises(OSError, match="Too many open files"):
            while True:
                taken.append(os.dup(worker.fileno()))
        worker.connect(path)
        worker.sendall(encode_message([b"w0"]) + encode_message([b"hello"]))
        close, most = os.close, len(taken) + lost

        def close_for_others(descriptor: int) -> None:
            close(descriptor)
            if len(taken) < most:
                taken.append(os.dup(worker.fileno()))

        with monkeypatch.context() as patched:
            patched.setattr(os, "close", close_for_others)
            assert collect(links.receive, 1) == [[b"w0", b"hello"]]
    finally:
        for descriptor in taken:
            os.close(descriptor)
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
        worker.close()
        links.close()


def test_descriptors_lost_to_clients_are_reserved_again() -> None:
    router = Rig()
    spares = router.sockets.link._spares
    while spares:
        os.close(spares.pop())
    with router:
        wait_until(lambda: len(spares) == SPARES, "the router has its spare descriptors again")


def test_other_users_cannot_connect(path: str) -> None:
    links = links_at(path)
    assert os.stat(path).st_mode & 0o077 == 0
    links.close()
