"""Several routers of one node: shared ports, addresses, the links of a worker, and shared limits."""

import errno
import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from nokv.config import NodeConfig, NodeSection, RouterSection, io_thread_count, link_path, router_count
from nokv.proto.frame import Kind, encode
from nokv.proto.ids import Incarnation
from nokv.proto.replication.link import by_link, client_prefix, combiner_address, oracle_address
from nokv.router.dispatch import Dispatcher
from nokv.router.link import Links
from nokv.router.queues import LinkQueue, SlowClients
from nokv.router.sockets import link_share
from nokv.runtime import ports
from nokv.testing.ports import PortLease, is_free
from nokv.workers.transport.process_links import ProcessLinks
from tests.server.router.rig import wait_until
from tests.server.router.wire import get, links, routing, routing_message


@pytest.mark.parametrize(
    ("workers", "setting", "routers", "io_threads"),
    [(1, 0, 1, 1), (2, 0, 1, 1), (3, 0, 3, 2), (8, 0, 8, 2), (256, 0, 64, 2), (8, 1, 1, 1), (1, 2, 2, 2)],
)
def test_the_number_of_routers_follows_the_workers(workers: int, setting: int, routers: int, io_threads: int) -> None:
    config = NodeConfig(node=NodeSection(workers=workers, routers=setting))
    assert (router_count(config), io_thread_count(config)) == (routers, io_threads)


# ---- ports ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def address() -> Iterator[tuple[str, int]]:
    with closing(PortLease(1)) as lease:
        yield "127.0.0.1", lease.ports[0]


def assert_refused_to_other_nodes(address: tuple[str, int]) -> None:
    assert not is_free(address[1])
    with pytest.raises(OSError, match="in use"):
        ports.listen(address, backlog=1, shared=False)
    for host in (address[0], "0.0.0.0"):
        with pytest.raises(OSError, match="in use"):
            ports.claim((host, address[1]))


def test_a_claimed_port_is_refused_to_other_nodes_also_while_no_router_runs(address: tuple[str, int]) -> None:
    with ports.claim(address):
        assert ports.can_share(address)
        assert_refused_to_other_nodes(address)
        with ports.listen(address, backlog=1, shared=True), ports.listen(address, backlog=1, shared=True):
            assert_refused_to_other_nodes(address)
        assert_refused_to_other_nodes(address)
        with socket.socket() as client:
            assert client.connect_ex(address) == errno.ECONNREFUSED
    assert is_free(address[1])


def test_a_port_is_refused_to_other_nodes_before_its_claim_is_complete(
    address: tuple[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    shutdown = socket.socket.shutdown

    def shut_down_and_compete(holder: socket.socket, how: int) -> None:
        monkeypatch.undo()
        assert_refused_to_other_nodes(address)
        shutdown(holder, how)
        assert_refused_to_other_nodes(address)
        with pytest.raises(OSError, match="in use"):
            rival.listen()

    with socket.socket() as rival:  # another node, which has bound the port first but does not listen yet
        rival.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        rival.bind(address)
        monkeypatch.setattr(socket.socket, "shutdown", shut_down_and_compete)
        ports.claim(address).close()


def test_the_port_of_a_single_router_cannot_be_claimed(address: tuple[str, int]) -> None:
    with ports.listen(address, backlog=1, shared=False):
        assert_refused_to_other_nodes(address)


@pytest.mark.parametrize("shared", [False, True])
def test_closed_connections_of_an_earlier_run_do_not_block_the_port(address: tuple[str, int], shared: bool) -> None:
    with ports.listen(address, backlog=1, shared=shared) as listener, socket.create_connection(address):
        select.select([listener], [], [], 10)
        listener.accept()[0].close()
    with ports.claim(address), ports.listen(address, backlog=1, shared=True):
        pass


# ---- addresses ------------------------------------------------------------------------------------------------------


def test_replies_go_to_their_router_routing_to_all_and_local_messages_to_the_first() -> None:
    alice, twin = client_prefix(1) + b"alice", client_prefix(2) + b"alice"
    parts = [b"R", b"1", alice, b"2", b"M", b"3", twin, b"4", combiner_address(2), b"5", b"W1", b"6", b"P", b"7"]
    shares = by_link(parts, 3)
    assert {router[0]: b"".join(share[1::2]) for router, share in shares.items()} == {0: b"1367", 1: b"12", 2: b"145"}


def test_a_router_takes_no_reply_for_the_same_identity_at_another_router() -> None:
    first, second = (Dispatcher(NodeConfig(), "9.9", Incarnation(1), index) for index in range(2))
    second.from_link(routing_message(routing()))
    second.from_client(b"alice", get(1, 1))
    ((address, _request),) = links(second)[b"w0"]
    reply = encode(Kind.OK, 1, 1)
    for router in (first, second):
        router.from_link([b"w0", address, reply])
    assert (first.take_replies(0), second.take_replies(0)) == ([], [(b"alice", reply)])


# ---- the links of a worker ------------------------------------------------------------------------------------------


def receive(links: ProcessLinks, most: int) -> list[list[bytes]]:
    return links.receive(most) if links.fd in links.wait(0) else []


def test_a_descriptor_of_the_loop_ends_a_wait_only_while_it_may_wake(tmp_path: Path) -> None:
    config = NodeConfig(node=NodeSection(run_dir=str(tmp_path), routers=1))
    readable, writer = socket.socketpair()
    with readable, writer, closing(ProcessLinks(config, 0)) as worker:
        writer.send(b"x")
        for wakes in (True, False, True):
            worker.watch(readable.fileno(), wakes=wakes)
            assert list(worker.wait(0)) == [readable.fileno()] * wakes


def test_a_worker_serves_every_router_and_a_restart_concerns_one_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    config = NodeConfig(node=NodeSection(run_dir=".", routers=2))
    with ExitStack() as opened:
        poll = opened.enter_context(select.epoll())

        def start_router(index: int) -> Links:
            router = Links(poll, waiting_max=8)
            router.listen(link_path(config, index), backlog=4)
            return router

        routers = [start_router(index) for index in range(2)]
        opened.callback(lambda: [router.close() for router in routers])
        worker = opened.enter_context(closing(ProcessLinks(config, 0)))
        arrived: list[tuple[int, bytes]] = []

        def has_arrived(*expected: tuple[int, bytes]) -> bool:
            worker.wait(0)
            for index, router in enumerate(routers):
                arrived.extend((index, parts[2]) for parts in router.receive(dict(poll.poll(0))))
            return sorted(arrived) == list(expected)

        assert worker.send([client_prefix(1), b"b", client_prefix(0), b"a"])
        wait_until(lambda: has_arrived((0, b"a"), (1, b"b")), "each router has its reply")

        for number in (b"1", b"2"):
            assert routers[0].named[b"w0"].send([b"a" + number]) and routers[1].named[b"w0"].send([b"b" + number])
        assert sorted(receive(worker, 2)) == [[b"a1"], [b"b1"]] and worker.fd in worker.wait(60_000)
        assert sorted(receive(worker, 2)) == [[b"a2"], [b"b2"]] and not worker.wait(0)

        arrived.clear()
        routers.pop().close()
        assert receive(worker, 2) == []
        assert worker.send([b"R", b"c"])
        wait_until(lambda: has_arrived((0, b"c")), "the remaining router is served")
        routers.append(start_router(1))
        wait_until(lambda: has_arrived((0, b"c"), (1, b"c")), "the new router gets the waiting message")


def test_workers_reach_the_oracle_without_a_router_and_after_its_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    config, address = NodeConfig(node=NodeSection(run_dir=".", routers=1)), oracle_address(1)
    with closing(ProcessLinks(config, 0)) as other, closing(ProcessLinks(config, 1)) as worker:
        for _start in range(2):
            assert worker.send([address, b"request"])
            with closing(ProcessLinks(config, None)) as manifest:
                assert not manifest.send([address, b"grant for a worker that is down"])
                worker.wait(0)
                other.wait(0)
                assert receive(manifest, 9) + receive(manifest, 9) == [[address, b"request"]]
                assert manifest.send([address, b"grant"])
                assert (receive(worker, 9), receive(other, 9)) == ([[address, b"grant"]], [])
            assert receive(worker, 9) == receive(other, 9) == []


# ---- limits ---------------------------------------------------------------------------------------------------------


def test_routers_share_the_limit_of_a_worker_that_does_not_read() -> None:
    queue = LinkQueue(b"w0", RouterSection(worker_queue_bytes_max=1000), {}, routers=4)
    queue.add(b"C", bytes(250), 1)
    assert not queue.full
    queue.put_back(queue.take(), 0)
    assert queue.full


def test_routers_share_the_limit_for_clients_that_do_not_read() -> None:
    slow = SlowClients(RouterSection(client_queue_bytes_max=100, clients_queue_bytes_max=800), routers=4)
    assert slow.put_back(b"a", bytes(100), 0) + slow.put_back(b"b", bytes(100), 0) == []
    assert slow.put_back(b"c", bytes(1), 0) == [bytes(100)]


@pytest.mark.parametrize(("total", "routers", "share"), [(64, 1, 64), (64, 8, 8), (64, 64, 4), (2, 3, 2), (1, 8, 1)])
def test_routers_share_the_messages_that_wait_in_the_links_to_a_worker(total: int, routers: int, share: int) -> None:
    assert link_share(NodeConfig(node=NodeSection(routers=routers), router=RouterSection(link_send_hwm=total))) == share
