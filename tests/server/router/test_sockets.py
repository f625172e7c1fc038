"""The router with real sockets: options, client and peer connections, full and missing workers, and invalid
connections."""

import time
from collections.abc import Iterator

import msgspec
import pytest
import zmq
from zmq.utils.monitor import recv_monitor_message

from nokv.cli.doctor.cluster_facts import connection_error
from nokv.proto.control import RouterReport, StoreInfo
from nokv.proto.errors import EpochNotMatch, MalformedFrame, ProtocolMismatch, ServerIsBusy
from nokv.proto.frame import Kind, Plane, encode, plane_allows, split
from nokv.proto.ids import RegionId
from nokv.router.sockets import KEEPALIVE_INTERVAL_S, KEEPALIVE_PROBES
from nokv.workers.transport.sockets import open_peer_sender
from tests.server.router.rig import (
    DEADLINE_S,
    Process,
    Rig,
    closed_by_router,
    greeted,
    open_descriptors,
    receive,
    receive_link,
    served,
    silent,
    wait_until,
)
from tests.server.router.slow_link import SlowLink
from tests.server.router.wire import OTHER, PLACEMENT, answers, get, peer_hello, raft, routing

pytestmark = pytest.mark.timeout(90)


@pytest.fixture
def rig() -> Iterator[Rig]:
    with Rig() as made:
        yield made


def test_every_relevant_option_is_set() -> None:
    rig = Rig()
    limits, sockets = rig.config.router, rig.sockets
    for plane in (sockets.client, sockets.peer):
        assert plane.type == zmq.ROUTER
        assert plane.maxmsgsize == limits.message_bytes_max
        assert plane.handshake_ivl == limits.handshake_ms == 3000
        assert plane.heartbeat_ivl == 0
        assert plane.linger == limits.linger_ms
        assert plane.rcvhwm == limits.receive_hwm
        assert plane.backlog == limits.backlog
        assert plane.ipv6 == 0
        assert plane.tcp_keepalive == 1
        assert plane.tcp_keepalive_idle == limits.keepalive_idle_s
        assert (plane.tcp_keepalive_intvl, plane.tcp_keepalive_cnt) == (KEEPALIVE_INTERVAL_S, KEEPALIVE_PROBES)
        assert plane.tcp_maxrt == limits.stall_ms
        assert (plane.reconnect_ivl, plane.reconnect_ivl_max) == (limits.reconnect_ms, limits.reconnect_ms_max)
        assert plane.curve_server == 0 and plane.mechanism == zmq.NULL
        assert plane.getsockopt(zmq.ZAP_ENFORCE_DOMAIN) == 1
    assert (sockets.client.zap_domain, sockets.peer.zap_domain) == (b"client", b"peer")
    assert sockets.client.sndhwm == limits.client_send_hwm
    assert sockets.peer.sndhwm == 1
    with rig:
        pass


def test_a_request_goes_to_its_worker_and_its_answer_comes_back(rig: Rig) -> None:
    rig.manifest()
    workers = [rig.worker(0), rig.worker(1)]
    client = rig.client()
    for region_id, index in PLACEMENT.items():
        assert served(client, workers[index], get(region_id, region_id))
    assert greeted(client)
    assert rig.stats.clients == 1 and rig.stats.replies == len(PLACEMENT)


def test_requests_with_an_unknown_region_or_invalid_bytes_are_answered(rig: Rig) -> None:
    rig.manifest()
    worker, client = rig.worker(0), rig.client()
    alien = bytearray(get(5, 1))
    alien[2] = 9
    for message, expected in (
        (get(4, 999), (4, 999, EpochNotMatch(RegionId(999)))),
        (bytes(alien), (5, 1, ProtocolMismatch(ours=1, theirs=9))),
        (b"x" * 40, (0, 0, MalformedFrame("bad magic b'xx': this is not a NoKV frame"))),
    ):
        client.send(message)
        assert list(answers(receive(client))) == [expected]
    client.send_multipart([b"", get(1, 1)])
    ((_, _, detail),) = answers(receive(client))
    assert isinstance(detail, MalformedFrame)
    client.send_multipart([b"part"] * 10_000)
    ((_, _, detail),) = answers(receive(client))
    assert isinstance(detail, MalformedFrame)
    assert served(client, worker, get(6, 1)), "the connection must still work after an invalid message"


@pytest.mark.soak
def test_no_kind_is_accepted_on_the_wrong_plane(rig: Rig) -> None:
    """The test sends all 256 kinds from clients and from stores. A frame whose kind the sender may not use reaches no
    process of the node."""
    rig.manifest()
    worker, client, peer = rig.worker(0), rig.client(), rig.peer()
    for kind in range(256):
        client.send(encode(kind, kind, 1, b"client"))
        peer.send(peer_hello() + encode(kind, kind, 1, b"peer"))
    expected = {(b"C", kind) for kind in range(16, 80) if plane_allows(Plane.CLIENT, kind)}
    expected |= {(b"P", kind) for kind in range(94, 112) if plane_allows(Plane.PEER, kind)}
    arrived: set[tuple[bytes, int]] = set()
    while len(arrived) < len(expected):
        for address, frames in receive_link(worker):
            for frame in split(frames):
                assert frame.body == (b"client" if address[:1] == b"C" else b"peer")
                arrived.add((address[:1], frame.kind))
    refused_client = sum(not plane_allows(Plane.CLIENT, kind) for kind in range(256))
    refused_peer = 256 - sum(94 <= kind < 112 for kind in range(256))
    wait_until(
        lambda: rig.stats.refused_plane == refused_client + refused_peer,
        "the router has refused every frame of a wrong kind",
    )
    assert arrived == expected and silent(worker)
    assert silent(peer), "the router never answers a peer"


def test_messages_of_another_cluster_or_store_are_dropped(rig: Rig) -> None:
    rig.manifest(routing(blocked=(9,)))
    worker, peer = rig.worker(0), rig.peer()
    for greeting in (peer_hello(cluster=1), peer_hello(to=5), peer_hello(protocol=3), peer_hello(store=1), b""):
        peer.send(greeting + raft(1, b"bad"))
    peer.send(peer_hello(store=9) + raft(1, b"blocked"))
    peer.send_multipart([peer_hello(), raft(1, b"in parts")])
    peer.send(peer_hello() + raft(1, b"good"))
    assert receive_link(worker) == [(b"P", raft(1, b"good"))]
    assert (rig.stats.refused_plane, rig.stats.blocked) == (4, 1)


def test_requests_for_a_missing_worker_are_refused_until_it_restarts(rig: Rig) -> None:
    rig.manifest()
    client = rig.client()
    client.send(get(1, 3))
    assert list(answers(receive(client))) == [(1, 3, ServerIsBusy("worker 1 is down", 20))]
    first = rig.worker(1)  # this worker no longer works, but the router cannot know this yet
    assert served(client, first, get(2, 3))
    second = rig.worker(1)
    assert served(client, second, get(3, 3)) and silent(first)
    second.close()

    def down() -> bool:
        client.send(get(4, 3))
        # the request was sent before the router noticed the worker's end, and was lost with the worker
        if silent(client):
            return False
        ((_, _, detail),) = answers(receive(client))
        return detail == ServerIsBusy("worker 1 is down", 20)

    wait_until(down, "the router notices the end of worker 1")


def test_a_worker_that_does_not_read_does_not_affect_others() -> None:
    with Rig(link_send_hwm=1, worker_queue_frames_max=20, worker_queue_ms_max=100_000) as rig:
        rig.manifest()
        stuck, other = rig.worker(0), rig.worker(1)
        client, neighbour = rig.client(rcvhwm=100_000), rig.client()
        sent = 0
        while silent(client, 0):  # until the kernel's buffers and the queue are full
            assert sent < 5000
            client.send(get(sent, 1, b"x" * 60_000))
            assert served(neighbour, other, get(sent, 3))
            sent += 1
        ((_, _, detail),) = answers(receive(client))
        assert detail == ServerIsBusy("the queue of worker 0 is full", 20)
        assert served(neighbour, other, get(sent, 3))

        arrived = 0
        while stuck.poll(500):
            arrived += sum(sum(1 for _ in split(frames)) for _, frames in receive_link(stuck))
        refused = 1 + sum(1 for _ in iter(lambda: client.poll(0) and client.recv(), 0))
        assert arrived + refused == sent, "each request must either reach the worker or be refused"
        assert served(client, stuck, get(sent, 1)), "the worker must get new requests after it reads again"


def test_a_client_that_does_not_read_needs_bounded_memory_and_does_not_affect_others() -> None:
    with Rig(client_send_hwm=1, client_queue_bytes_max=1 << 20) as rig:
        rig.manifest()
        worker, good = rig.worker(0), rig.client()
        lazy = rig.client(rcvhwm=1)
        lazy.send(get(0, 1))
        ((address, _),) = receive_link(worker)
        page = encode(Kind.OK, 0, 1, b"x" * 100_000)
        sent = 0
        while not rig.stats.dropped_reply:
            assert sent < 5000
            worker.send(address, page)
            sent += 1
            if sent % 10 == 0:
                assert served(good, worker, get(sent, 1))
        assert rig.dispatcher.slow.bytes <= 1 << 20
        assert served(good, worker, get(1, 1))
        lazy.close()
        wait_until(lambda: rig.dispatcher.slow.bytes == 0, "the router drops the queue of the closed client")


def test_a_stolen_identity_does_not_disturb_its_owner(rig: Rig) -> None:
    rig.manifest()
    worker = rig.worker(0)
    owner = rig.client(identity=b"alice")
    thief = rig.client(identity=b"alice", greet=False)
    for i in range(20):
        thief.send(get(1000 + i, 1))
        assert owner_is_served(owner, worker, get(i, 1))
    wait_until(lambda: rig.stats.clients == 2, "both clients are connected")
    for i in range(20, 40):
        assert owner_is_served(owner, worker, get(i, 1))
    thief.close()
    for i in range(40, 60):
        assert owner_is_served(owner, worker, get(i, 1))


def owner_is_served(owner: zmq.Socket[bytes], worker: Process, request: bytes) -> bool:
    """Like `served`, but with requests of other clients in between, which also get replies."""
    owner.send(request)
    (wanted,) = split(request)
    while True:
        for address, frames in receive_link(worker):
            for frame in split(frames):
                worker.send(address, encode(Kind.OK, frame.request_id, 1))
                if frame.request_id == wanted.request_id:
                    assert address == b"C\0alice"
                    return receive(owner) == encode(Kind.OK, wanted.request_id, 1)
                assert address != b"C\0alice", "a thief's request never carries the owner's name"


def test_invalid_handshakes_are_dropped_in_time() -> None:
    with Rig(handshake_ms=300) as rig:
        rig.manifest()
        worker, good = rig.worker(0), rig.client()
        base = open_descriptors()
        greeting = b"\xff\0\0\0\0\0\0\0\1\x7f\3\0"
        openings = [
            b"",
            b"\xff",
            greeting,
            greeting + b"NULL".ljust(20, b"\0") + bytes(32),
            greeting + b"CURVE".ljust(20, b"\0") + bytes(32),
            greeting + b"NULL".ljust(20, b"\0") + bytes(32) + b"\4\xff" + b"\5READY" + b"\xff" * 200,
            b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
            b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(100),
            bytes(1000),
            b"\xff" * 1000,
        ]
        connections = []
        for opening in openings * 20:
            connection = rig.raw()
            connection.sendall(opening)
            connections.append(connection)
        began = time.monotonic()
        for connection in connections:
            assert closed_by_router(connection)
            connection.close()
        assert time.monotonic() - began < 3
        wait_until(lambda: rig.stats.clients == 1, "only the valid client remains connected")
        wait_until(lambda: open_descriptors() <= base, "the descriptors of the closed connections are free")
        assert rig.stats.handshakes_failed >= 100
        assert served(good, worker, get(1, 1))


def test_the_port_check_of_doctor_is_no_failed_handshake(rig: Rig) -> None:
    assert connection_error(rig.config.listen.client, DEADLINE_S) == ""
    rig.client()
    wait_until(lambda: rig.stats.clients == 1, "only the client is connected")
    assert rig.stats.handshakes_failed == 0


def test_a_message_above_the_limit_ends_its_connection_only() -> None:
    with Rig(message_bytes_max=1 << 20) as rig:
        rig.manifest()
        worker, good, greedy = rig.worker(0), rig.client(), rig.client()
        assert served(good, worker, get(1, 1, b"x" * ((1 << 20) - 32)))
        greedy.send(get(2, 1, b"x" * ((1 << 20) - 31)))
        assert silent(worker) and silent(greedy)
        assert served(good, worker, get(3, 1))


def test_connections_to_other_stores_use_keepalive_instead_of_heartbeats() -> None:
    with Rig(heartbeat_ms=1500) as rig:
        sender = open_peer_sender(rig.context, rig.config, None, StoreInfo(OTHER, "", rig.config.listen.peer))
        assert (sender.heartbeat_ivl, sender.tcp_keepalive_idle, sender.tcp_keepalive_intvl) == (0, 2, 2)
        assert sender.tcp_maxrt == rig.config.router.heartbeat_timeout_ms
        sender.close()


def test_all_requests_of_a_client_with_heartbeats_fit_into_its_receive_queue() -> None:
    """libzmq does not read a connection whose queue is full, and can then abort. So the end of the connection must be
    reported although the router has read none of the requests."""
    with Rig() as rig:
        deadline_ms = int(DEADLINE_S * 1000)
        # By default the timeout equals the interval, so the client would end the connection after one late answer.
        client = rig.client(heartbeat_ivl=1, heartbeat_timeout=deadline_ms, sndhwm=0, linger=deadline_ms)
        wait_until(lambda: rig.stats.clients == 1, "the router has counted the client")
        rig.pause()
        for number in range(1024):  # the default of max_inflight
            client.send(encode(Kind.PING, number + 1, 0))
        client.close()
        assert rig.sockets.client_events.poll(deadline_ms)
        assert recv_monitor_message(rig.sockets.client_events)["event"] == zmq.EVENT_DISCONNECTED


def test_a_message_between_stores_may_take_longer_than_the_heartbeat_timeout() -> None:
    large = peer_hello() + raft(1, bytes(1 << 20))
    with Rig(heartbeat_ms=50, heartbeat_timeout_ms=300) as rig:
        rig.manifest()
        worker = rig.worker(0)
        with SlowLink(rig.config.listen.peer, bytes_per_s=1 << 20) as link:
            sender = open_peer_sender(rig.context, rig.config, None, StoreInfo(OTHER, "", link.address))
            sender.connect(f"tcp://{link.address}")
            sender.sndtimeo = int(DEADLINE_S * 1000)
            sender.send(large)
            ((_address, frames),) = receive_link(worker)
            assert (frames, link.connections) == (large[len(peer_hello()) :], 1)


def test_a_reply_may_take_longer_than_the_heartbeat_timeout() -> None:
    with Rig(heartbeat_ms=50, heartbeat_timeout_ms=2000) as rig:
        rig.manifest()
        worker = rig.worker(0)
        with SlowLink(rig.config.listen.client, bytes_per_s=1 << 18) as link:
            client = rig.context.socket(zmq.DEALER)
            client.connect(f"tcp://{link.address}")
            client.send(get(1, 1))
            ((address, _request),) = receive_link(worker)
            assert silent(client), "the client has no reply yet"
            reply = encode(Kind.OK, 1, 1, bytes(1 << 20))
            worker.send(address, reply)
            assert (receive(client), link.connections) == (reply, 1)


def test_the_manifest_gets_reports() -> None:
    with Rig(stats_ms=50) as rig:
        manifest = rig.manifest()
        client = rig.client()
        client.send(get(1, 999))
        receive(client)

        def reported() -> bool:
            for address, frames in receive_link(manifest):
                (frame,) = split(frames)
                assert (address, frame.kind) == (b"R", Kind.ROUTER_STATS)
                stats = _report(frame.body).stats
            return stats.unknown_region == 1 and stats.clients == 1

        wait_until(reported, "the manifest gets the router's counters")


def _report(body: bytes) -> RouterReport:
    return msgspec.msgpack.decode(body, type=RouterReport)
