"""Connections over real sockets: wrong addresses, encryption, threads and event loops."""

import _thread
import asyncio
import gc
import os
import resource
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import uvloop
import zmq
from msgspec.structs import replace

import nokv
from nokv.client._sync import scan as sync_scan
from nokv.client.connections import zmq_socket
from nokv.client.connections.link import Link, Session
from nokv.proto.control import HelloReply
from nokv.proto.errors import ClusterMismatch, ProtocolMismatch, ServerIsBusy, encode_error
from nokv.proto.frame import HEADER, MAGIC, VERSION, Kind, encode, encode_body
from nokv.proto.ids import ClusterId, StoreId
from nokv.runtime.key_files import make_key_file
from tests.client.fakes.any_client import AnyClient
from tests.client.fakes.fake_cluster import FakeCluster, Fault
from tests.client.fakes.fake_nodes import FakeNodes
from tests.processes.waiting import wait_until


@pytest.fixture
def silent_port() -> Iterator[int]:
    """A TCP server that accepts connections and sends nothing, like another service on a wrong port."""
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        server.listen(16)
        yield int(server.getsockname()[1])


class FixedServer:
    """A ROUTER that answers every message with the same bytes."""

    def __init__(self, answer: bytes) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._socket = self._context.socket(zmq.ROUTER)
        self._socket.setsockopt(zmq.LINGER, 0)
        self.port = self._socket.bind_to_random_port("tcp://127.0.0.1")
        self._answer = answer
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        while not self._stop.is_set():
            if self._socket.poll(50):
                client, _ = self._socket.recv_multipart()
                self._socket.send_multipart((client, self._answer))

    def close(self) -> None:
        self._stop.set()
        self._thread.join()
        self._context.destroy(0)


def timed(db: AnyClient, error: type[nokv.NokvError], text: str = ".") -> float:
    began = time.monotonic()
    with pytest.raises(error, match=text):
        db.connect()
    return time.monotonic() - began


def test_connecting_fails_if_nobody_listens(kind: str, free_port: int) -> None:
    db = AnyClient(kind, f"nokv://127.0.0.1:{free_port}?connect_timeout=300ms&timeout=60s")
    assert 0.25 < timed(db, nokv.ConnectError, "refused") < 30
    with pytest.raises(nokv.ConnectError) as caught:
        db.put(b"k", b"v")
    assert caught.value.outcome == "not_applied"
    assert isinstance(caught.value, ConnectionError)
    db.end()


def test_a_wrong_port_fails_within_two_seconds(silent_port: int) -> None:
    db = AnyClient("blocking", f"nokv://127.0.0.1:{silent_port}?timeout=60s")
    assert db.client.config.connect_timeout == 2
    assert 1.9 < timed(db, nokv.ConnectError) < 30
    db.end()


def test_a_wrong_port_fails_within_connect_timeout(kind: str, silent_port: int) -> None:
    db = AnyClient(kind, f"nokv://127.0.0.1:{silent_port}?connect_timeout=300ms&timeout=60s")
    assert 0.25 < timed(db, nokv.ConnectError) < 30
    db.end()


def test_a_deadline_also_limits_connecting(silent_port: int) -> None:
    with nokv.Client(f"nokv://127.0.0.1:{silent_port}?connect_timeout=60s&timeout=60s") as db:
        began = time.monotonic()
        with nokv.deadline(0.3), pytest.raises(nokv.ConnectError):
            db.get(b"k")
        assert time.monotonic() - began < 30


def test_one_working_seed_is_enough(kind: str, silent_port: int, free_port: int, nodes: FakeNodes) -> None:
    url = f"nokv://127.0.0.1:{silent_port},127.0.0.1:{free_port},{nodes.address(2)}"
    db = AnyClient(kind, url)
    began = time.monotonic()
    db.put(b"k", b"v")
    assert db.get(b"k") == b"v"
    assert time.monotonic() - began < 4.5
    db.end()


def test_a_node_may_start_after_the_client(kind: str, free_port: int) -> None:
    cluster = FakeCluster(store_count=1)
    db = AnyClient(kind, f"nokv://127.0.0.1:{free_port}?connect_timeout=5s")
    nodes = FakeNodes(cluster, listen_at=f"tcp://127.0.0.1:{free_port}")
    starter = threading.Timer(0.3, nodes.__enter__)
    starter.start()
    db.connect()
    db.put(b"k", b"v")
    db.end()
    starter.join()
    nodes.__exit__(None, None, None)


HELLO_OF_ANOTHER_CLUSTER = encode(
    Kind.OK, 1, 0, encode_body(HelloReply(VERSION, ClusterId(99), StoreId(1), "x", reads_passes=True))
)


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (encode(Kind.ERROR, 1, 0, encode_error(ProtocolMismatch(VERSION + 1, VERSION))), "protocol 2"),
        (HEADER.pack(MAGIC, VERSION + 1, Kind.OK, 0, 0, 0, 1, 0), "protocol 2"),
        (HELLO_OF_ANOTHER_CLUSTER, "cluster 99, not to 5"),
        (b"* OK IMAP4 ready, this is no database at all", "not a NoKV node"),
    ],
)
def test_a_server_that_is_not_a_matching_node_is_refused_at_once(kind: str, answer: bytes, text: str) -> None:
    """A mismatch is reported at once, not after connect_timeout."""
    server = FixedServer(answer)
    db = AnyClient(kind, f"nokv://127.0.0.1:{server.port}?cluster_id=5&connect_timeout=60s&timeout=60s")
    try:
        assert timed(db, nokv.ProtocolError, text) < 30
    finally:
        db.end()
        server.close()


def test_the_error_says_that_a_node_is_starting(kind: str) -> None:
    server = FixedServer(encode(Kind.ERROR, 1, 0, encode_error(ServerIsBusy("starting"))))
    db = AnyClient(kind, f"nokv://127.0.0.1:{server.port}?connect_timeout=300ms&timeout=60s")
    try:
        assert 0.25 < timed(db, nokv.ConnectError, "starting") < 30
    finally:
        db.end()
        server.close()


def test_a_node_refuses_a_client_of_another_cluster(kind: str, nodes: FakeNodes) -> None:
    db = AnyClient(kind, nodes.url + "&cluster_id=5")
    timed(db, nokv.ProtocolError, "belongs to cluster 77, not to 5")
    db.end()


def test_a_connected_client_warns_once_about_a_node_of_another_cluster() -> None:
    session = Session()
    session.accept(HelloReply(VERSION, ClusterId(5), StoreId(1), "test", FakeCluster().limits, reads_passes=True))
    warnings = []
    for _ in range(2):
        link = Link("node:6658", session, lambda _link: None, hello_id=1, handshake_due=0)
        link.received(encode(Kind.ERROR, 1, 0, encode_error(ClusterMismatch(ClusterId(77), ClusterId(5)))))
        warnings.append(link.take_warning())
    assert "node:6658: the node belongs to cluster 77, not to 5" in str(warnings[0])
    assert warnings[1] is None


@pytest.mark.slow
def test_an_address_that_cannot_be_resolved_is_a_connect_error(kind: str) -> None:
    db = AnyClient(kind, "nokv://no-such-host.invalid?connect_timeout=2s")
    timed(db, nokv.ConnectError, "the host name cannot be resolved")
    db.end()


# ---- CURVE ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def secure(tmp_path: Path) -> Iterator[tuple[FakeNodes, str, Path]]:
    """An encrypted node that accepts one client key: (nodes, URL with the server's key, the client's key file)."""
    pair = make_key_file(tmp_path / "client.key")
    public, secret = zmq.curve_keypair()
    nodes = FakeNodes(FakeCluster(store_count=1), curve=(public, secret, pair.public))
    with nodes:
        quoted = "".join(f"%{byte:02x}" for byte in public)
        yield (
            nodes,
            f"nokv+curve://{nodes.address(1)}?connect_timeout=15s&server_key={quoted}",
            tmp_path / "client.key",
        )


def test_an_encrypted_client_reaches_an_encrypted_node(kind: str, secure: tuple[FakeNodes, str, Path]) -> None:
    _, url, key = secure
    db = AnyClient(kind, f"{url}&key={key}")
    db.put(b"k", b"v")
    assert db.get(b"k") == b"v"
    db.end()


def test_a_client_key_that_is_not_allowed_is_an_auth_error(kind: str, secure: tuple[FakeNodes, str, Path]) -> None:
    _, url, _ = secure
    db = AnyClient(kind, url, connect_timeout=2, timeout=60)
    assert timed(db, nokv.AuthError, "key") < 30
    db.end()


@pytest.mark.parametrize("refusing", [(1,), (1, 2), (1, 2, 3)])
def test_a_connected_client_gets_an_auth_error_if_most_nodes_refuse_its_key_and_none_answers(
    kind: str, refusing: tuple[int, ...], tmp_path: Path
) -> None:
    pair, (public, secret) = make_key_file(tmp_path / "client.key"), zmq.curve_keypair()
    with FakeNodes(FakeCluster(), curve=(public, secret, pair.public)) as nodes:
        for store in nodes.cluster.stores.values():
            nodes.cluster.stores[store.id] = replace(store, server_key=public.decode())
        timeout = 20 if len(refusing) > 1 else 0.5
        url = f"nokv+curve://{nodes.address(1)}?connect_timeout=15s&timeout=20s"
        db = AnyClient(kind, url, server_key=public.decode(), key_file=str(tmp_path / "client.key"))
        db.get(b"k")

        nodes.withdraw_key()
        for store_id in (1, 2, 3):
            nodes.kill(store_id)
        for store_id in refusing:
            nodes.revive(store_id)

        with nokv.deadline(timeout), pytest.raises(nokv.UnreachableError) as raised:
            db.get(b"k")
        assert isinstance(raised.value, nokv.AuthError) == (len(refusing) > 1)
        db.end()


def test_a_client_without_encryption_cannot_use_an_encrypted_node(
    kind: str, secure: tuple[FakeNodes, str, Path]
) -> None:
    nodes, _, _ = secure
    db = AnyClient(kind, f"nokv://{nodes.address(1)}?connect_timeout=300ms&timeout=60s")
    assert timed(db, nokv.ConnectError) < 30
    db.end()


def test_a_wrong_server_key_is_an_auth_error(kind: str, secure: tuple[FakeNodes, str, Path]) -> None:
    nodes, _, key = secure
    other, _ = zmq.curve_keypair()
    db = AnyClient(
        kind, f"nokv+curve://{nodes.address(1)}?connect_timeout=300ms&timeout=60s&key={key}", server_key=other.decode()
    )
    assert timed(db, nokv.ConnectError) < 30
    db.end()


@pytest.mark.parametrize(
    ("mode", "text", "reason"),
    [
        (0o644, None, "gives other users access"),
        (0o600, "public x\n", "1 characters"),
        (0o600, "public " + "0" * 40 + "\nsecret " + "0" * 40 + "\n", "does not match the secret key"),
        (0o600, "public " + '"' * 40 + "\nsecret " + '"' * 40 + "\n", "Z85"),
    ],
)
def test_invalid_key_files_are_usage_errors(
    kind: str, tmp_path: Path, mode: int, text: str | None, reason: str
) -> None:
    path = tmp_path / "k"
    make_key_file(path)
    if text is not None:
        path.write_text(text)
    path.chmod(mode)
    with pytest.raises(nokv.UsageError, match=reason):
        AnyClient(kind, f"nokv+curve://h?server_key={'0' * 40}&key={path}").connect()


# ---- threads, loops --------------------------------------------------------------------------------------------------


def test_an_async_client_belongs_to_one_loop(nodes: FakeNodes) -> None:
    db = nokv.AsyncClient(nodes.url)

    async def use() -> bytes | None:
        return await db.get(b"k")

    async def use_and_close() -> None:
        await use()
        await db.close()

    with asyncio.Runner() as runner:
        runner.run(use())
        with asyncio.Runner() as other, pytest.raises(nokv.WrongThreadError, match="loop"):
            other.run(use())
        runner.run(use_and_close())


def test_tasks_use_a_scan_in_turn_but_not_at_once(nodes: FakeNodes) -> None:
    async def scenario() -> None:
        async with nokv.AsyncClient(nodes.url) as db:
            for i in range(3):
                await db.put(b"%d" % i, b"v")
            scan = db.scan()
            first, second = await asyncio.gather(anext(scan), anext(scan), return_exceptions=True)
            assert first == (b"0", b"v") and isinstance(second, nokv.WrongThreadError)
            assert (await asyncio.ensure_future(anext(scan))).key == b"1"
            assert len([pair async for pair in scan]) == 1

    asyncio.run(scenario())


def test_an_interrupted_scan_continues_with_the_same_page(nodes: FakeNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example in a notebook, when the user presses Ctrl-C and runs the loop again."""
    with nokv.Client(nodes.url) as db:
        for i in range(6):
            db.put(b"%d" % i, b"v")
        scan = db.scan(page=2, limit=5)
        found = [next(scan).key, next(scan).key]

        def interrupted(_reply: object) -> None:
            raise KeyboardInterrupt

        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(sync_scan, "pairs_of", interrupted)
            next(scan)
        assert found + [pair.key for pair in scan] == [b"0", b"1", b"2", b"3", b"4"]


def test_connections_of_foreign_threads_end_with_the_thread(nodes: FakeNodes) -> None:
    """`is_alive` stays true for threads that `threading` did not start, so it cannot show that they have ended."""
    with nokv.Client(nodes.url) as db:
        db.put(b"k", b"v")
        before = len(os.listdir("/proc/self/fd"))
        for _ in range(10):
            done = _thread.allocate_lock()
            done.acquire()

            def use(done: _thread.LockType = done) -> None:
                db.get(b"k")
                done.release()

            _thread.start_new_thread(use, ())
            assert done.acquire(timeout=30)
        wait_until(lambda: len(os.listdir("/proc/self/fd")) <= before + 6, "their sockets closed")


def test_a_thread_that_ends_passes_its_connections_on(nodes: FakeNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmq_socket, "open_socket", opened := Mock(wraps=zmq_socket.open_socket))
    with nokv.Client(nodes.url) as db:
        counts = []
        for _ in range(10):
            thread = threading.Thread(target=db.get, args=(b"k",))
            thread.start()
            thread.join()
            counts.append(opened.call_count)
    assert counts[0] == counts[-1]


def test_threads_use_a_scan_in_turn(nodes: FakeNodes) -> None:
    with nokv.Client(nodes.url) as db:
        db.put_many({b"%d" % i: b"v" for i in range(3)})
        scan, keys = db.scan(page=1), []
        for _ in range(3):
            thread = threading.Thread(target=lambda: keys.append(next(scan).key))
            thread.start()
            thread.join()
        assert keys == [b"0", b"1", b"2"]


@pytest.mark.slow
@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_a_client_continues_in_the_next_loop_and_leaves_no_connections(nodes: FakeNodes, new_loop) -> None:
    db, descriptors = nokv.AsyncClient(nodes.url), []

    async def add(tx: nokv.AsyncTxn) -> None:
        await tx.put_many({key: await tx.get(key, b"") + b"x" for key in (b"a", b"z")})

    async def use() -> None:
        await asyncio.gather(db.run(add), db.get(b"a"), db.get(b"b"))
        descriptors.append(len(os.listdir("/proc/self/fd")))

    for _ in range(20):
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(use())
    assert asyncio.run(db.get(b"z")) == b"x" * 20
    asyncio.run(db.close())
    assert min(descriptors[-5:]) <= max(descriptors[:5])


def test_many_threads_can_share_a_client(nodes: FakeNodes, cluster: FakeCluster) -> None:
    """Each thread has its own sockets. The sums stay correct while regions split and leaders change."""
    errors: list[BaseException] = []
    with nokv.Client(nodes.url, timeout=20) as db:

        def work(number: int) -> None:
            try:
                for i in range(25):
                    db.add(b"sum")
                    db.put(b"%c%d" % (97 + (number * 7 + i) % 26, i), b"v")
                    assert len(db.get_many([b"sum"])) == 1
            except (nokv.NokvError, AssertionError) as error:
                errors.append(error)

        threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
        for thread in threads:
            thread.start()
        for at, cut in enumerate((b"c", b"t", b"k")):
            cluster.split(cut)
            cluster.set_leader(at, at % 3 + 1)
        for thread in threads:
            thread.join()
        assert errors == []
        assert db.get(b"sum") == b"200"


def test_closing_the_client_wakes_waiting_threads(nodes: FakeNodes) -> None:
    db = nokv.Client(nodes.url, timeout=60)
    db.put(b"a", b"v")
    for store in (1, 2, 3):
        nodes.stall(store)
    ended: list[nokv.NokvError] = []

    def work() -> None:
        try:
            db.get(b"a")
        except nokv.NokvError as error:
            ended.append(error)

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    wait_until(lambda: nodes.ignored >= len(threads), "the requests of all threads")
    began = time.monotonic()
    db.close(timeout=0.2)
    for thread in threads:
        thread.join()
    assert time.monotonic() - began < 30
    assert [type(error) for error in ended] == [nokv.ClientClosedError] * 4


def test_closing_the_client_reports_which_writes_may_be_applied(nodes: FakeNodes, cluster: FakeCluster) -> None:
    db = nokv.Client(nodes.url)
    cluster.fail_next(Kind.KV_ATOMIC, *[Fault.LOSE_REPLY] * 100)
    ended: list[nokv.NokvError] = []

    def work() -> None:
        try:
            db.add(b"n")
        except nokv.NokvError as error:
            ended.append(error)

    thread = threading.Thread(target=work)
    thread.start()
    wait_until(lambda: cluster.count(Kind.KV_ATOMIC) > 0, "the write asked for")
    db.close(timeout=0)
    thread.join()
    assert [(type(error), error.outcome) for error in ended] == [(nokv.ClientClosedError, "unknown")]


def test_max_inflight_limits_all_threads_together(nodes: FakeNodes) -> None:
    db = nokv.Client(nodes.url, max_inflight=1, timeout=60)
    db.put(b"a", b"v")
    for store in (1, 2, 3):
        nodes.stall(store)

    def block() -> None:
        with pytest.raises(nokv.NokvError):
            db.get(b"a")

    blocker = threading.Thread(target=block)
    blocker.start()
    wait_until(lambda: nodes.ignored, "the request that takes the slot")
    with nokv.deadline(0.2), pytest.raises(nokv.BusyError):
        db.get(b"a")
    db.close(timeout=0)
    blocker.join()


def test_unclosed_clients_warn_and_are_garbage_collected(nodes: FakeNodes) -> None:
    """Dropping a client causes a warning, but never a hang."""

    def drop() -> None:
        db = nokv.Client(nodes.url)
        db.put(b"k", b"v")
        db.self_reference = db  # type: ignore[attr-defined]

    with pytest.warns(ResourceWarning, match="Client was not closed"):
        drop()
        gc.collect()


def sockets_of(links: Any) -> list[Any]:
    return [(link._connection._dealer, link._connection._monitor) for link in links.by_address.values()]


def test_the_sockets_of_an_ended_thread_are_closed_with_the_client(nodes: FakeNodes) -> None:
    """If the monitor is closed first, libzmq's thread can hang, and with it all clients of the process."""
    sockets: list[Any] = []

    def use(db: nokv.Client) -> None:
        db.get(b"k")
        ((_loop, links),) = db._net._local.state.free
        sockets.extend(sockets_of(links))

    with nokv.Client(nodes.url) as db:
        thread = threading.Thread(target=use, args=(db,))
        thread.start()
        thread.join()
    assert sockets and all(dealer.closed and monitor.closed for dealer, monitor in sockets)


def test_sockets_are_closed_when_their_loop_is_garbage_collected(nodes: FakeNodes) -> None:
    loop = asyncio.new_event_loop()

    async def drop() -> list[Any]:
        db = nokv.AsyncClient(nodes.url)
        await db.put(b"k", b"v")
        return sockets_of(db._net._links)

    with pytest.warns(ResourceWarning, match="Client was not closed"):
        sockets = loop.run_until_complete(drop())
        loop.close()
        del loop
        gc.collect()
    assert sockets and all(dealer.closed and monitor.closed for dealer, monitor in sockets)


def test_the_sockets_of_ended_threads_do_not_accumulate(nodes: FakeNodes) -> None:
    def use(barrier: threading.Barrier) -> None:
        db.get(b"k")
        barrier.wait()

    with nokv.Client(nodes.url) as db:
        barrier = threading.Barrier(20)
        threads = [threading.Thread(target=use, args=(barrier,)) for _ in range(20)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert len(db._net._pool.threads) + len(db._net._pool.spare) <= 2


def test_idle_clients_lose_their_spare_connections_and_a_busy_one_keeps_them(
    nodes: FakeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_socket = zmq_socket.open_socket
    opened = []

    def recording(*args: Any, **kwargs: Any) -> Any:
        opened.append(open_socket(*args, **kwargs))
        return opened[-1]

    def connections_for_request(db: nokv.Client) -> int:
        before = len(opened)
        thread = threading.Thread(target=db.get, args=(b"k",))
        thread.start()
        thread.join()
        return len(opened) - before

    monkeypatch.setattr(zmq_socket, "open_socket", recording)
    with ExitStack() as stack:
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
        busy, *tenants = [stack.enter_context(closing(nokv.Client(nodes.url))) for _ in range(40)]
        own = connections_for_request(busy)
        for tenant in tenants:
            assert connections_for_request(tenant) > 0
            assert connections_for_request(busy) == 0
        assert sum(not dealer.closed for dealer, _monitor in opened) <= 32 + own
