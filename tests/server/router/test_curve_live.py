"""Encryption with CURVE on real sockets: which clients and stores can connect, and which refusals are logged."""

import contextlib
import logging
from collections.abc import Iterator
from datetime import date
from pathlib import Path

import pytest
import zmq

from nokv.proto.frame import Kind, encode
from nokv.router.curve import CLIENTS_ALLOW, PEERS_ALLOW, allow, make_node_dir
from nokv.runtime.key_files import KeyPair, new_pair
from tests.server.router.rig import Rig, Socket, closed_by_router, receive_link, served, silent, wait_until
from tests.server.router.wire import get, hello, peer_hello, raft, routing, routing_message

CLIENT, PEER, STRANGER = new_pair(), new_pair(), new_pair()
GREETING = b"\xff\0\0\0\0\0\0\0\1\x7f\3\0"
"""The first bytes of a ZMTP 3.0 connection. The name of the security mechanism follows these bytes."""


pytestmark = pytest.mark.timeout(90)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    made = tmp_path / "curve"
    make_node_dir(made)
    allow(made / CLIENTS_ALLOW, CLIENT.public.decode(), note="the client")
    allow(made / PEERS_ALLOW, PEER.public.decode(), note="store 2")
    return made


@pytest.fixture
def rig(folder: Path) -> Iterator[Rig]:
    with Rig(str(folder), stats_ms=20, handshake_ms=500) as made:
        yield made


def refused(rig: Rig) -> int:
    """Number of refused connections. If the mechanisms differ, the side that notices the difference first decides how
    it is counted."""
    return rig.stats.auth_refused + rig.stats.handshakes_failed


def gets_in(rig: Rig, keys: KeyPair | None, **options: object) -> bool:
    """Whether a client with these keys gets a reply. If the client is refused, the refusal must be counted."""
    before = refused(rig)
    client = rig.client(keys=keys, greet=False, sndtimeo=100, **options)  # type: ignore[arg-type]
    # the client was refused before it sent anything, and libzmq does not try again
    with contextlib.suppress(zmq.Again):
        client.send(hello(0))
    wait_until(lambda: client.poll(0) or refused(rig) > before, "the router answers or refuses the client")
    answered = bool(client.poll(0))
    client.close()
    return answered


def assert_gets_in(rig: Rig, keys: KeyPair) -> None:
    """Wait only for the reply. `gets_in` may take the late end of an earlier connection for this client's refusal."""
    client = rig.client(keys=keys, greet=False)
    client.send(hello(0))
    wait_until(lambda: client.poll(0), "the router answers the client")
    client.close()


def replace_clients(folder: Path, text: str) -> None:
    """Replace the list in one step. Otherwise the router, which checks it every 20 ms, could find it empty twice."""
    (folder / "new").write_text(text)
    (folder / "new").replace(folder / CLIENTS_ALLOW)


def test_both_planes_use_curve(rig: Rig) -> None:
    assert rig.keys is not None
    for plane, domain in ((rig.sockets.client, b"client"), (rig.sockets.peer, b"peer")):
        assert plane.mechanism == zmq.CURVE and plane.curve_server == 1
        assert plane.zap_domain == domain and plane.getsockopt(zmq.ZAP_ENFORCE_DOMAIN) == 1


def test_allowed_clients_and_the_node_itself_can_connect(rig: Rig) -> None:
    rig.manifest()
    worker = rig.worker(0)
    assert served(rig.client(keys=CLIENT), worker, get(1, 1))
    assert served(rig.client(keys=rig.keys), worker, get(2, 1))
    assert rig.stats.auth_refused == 0


def test_other_connections_are_refused_counted_and_logged_once(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    rig.manifest()
    worker, good = rig.worker(0), rig.client(keys=CLIENT)
    with caplog.at_level(logging.WARNING, "nokv.router"):
        for _ in range(3):
            assert not gets_in(rig, None), "a client without keys must be refused"
            for mechanism in (b"NULL", b"PLAIN"):
                with rig.raw() as connection:
                    connection.sendall(GREETING + mechanism.ljust(20, b"\0") + bytes(32))
                    assert closed_by_router(connection)
            assert not gets_in(rig, STRANGER), "a client with an unknown key must be refused"
            assert not gets_in(rig, PEER), "a peer's key must not open the port for clients"
            assert not gets_in(rig, CLIENT, server_key=STRANGER.public), (
                "a client that expects another server's key must not connect"
            )
        wait_until(lambda: len(caplog.messages) >= 3, "three messages are logged")
    assert len(caplog.messages) == len(set(caplog.messages)) == 3
    assert rig.stats.auth_refused >= 15
    assert sum("127.0.0.1" in line and "not allowed on the client plane" in line for line in caplog.messages) == 1
    assert sum("uses CURVE encryption" in line for line in caplog.messages) == 1
    assert sum("public key" in line for line in caplog.messages) == 1
    for key in (STRANGER.public, STRANGER.secret, CLIENT.secret):
        assert key.decode() not in caplog.text
    assert served(good, worker, get(1, 1)), "refused connections must not affect an accepted client"


def test_only_peer_keys_reach_the_peer_plane(rig: Rig) -> None:
    rig.manifest()
    worker = rig.worker(0)
    for keys in (CLIENT, STRANGER, rig.keys, None):
        before = refused(rig)
        peer = rig.peer(keys=keys)
        with contextlib.suppress(zmq.Again):
            peer.send(peer_hello() + raft(1, b"bad"))
        wait_until(lambda before=before: refused(rig) > before, "the peer is refused")  # type: ignore[misc]
    wrong_server = rig.peer(keys=PEER, server_key=STRANGER.public)
    wrong_server.send(peer_hello() + raft(1, b"bad"))
    rig.peer(keys=PEER).send(peer_hello() + raft(1, b"good"))
    assert receive_link(worker) == [(b"P", raft(1, b"good"))] and silent(worker)


def test_only_heartbeats_of_a_store_that_has_left_are_accepted(rig: Rig) -> None:
    """The store may have connected before it left."""
    member = routing(peer_keys=(STRANGER.public.decode(),))
    manifest, worker = rig.manifest(member), rig.worker(0)
    peer = rig.peer(keys=STRANGER)
    peer.send(peer_hello() + raft(1))
    assert receive_link(worker) == [(b"P", raft(1))]
    manifest.send(*routing_message(routing(removed_store_keys=member.peer_keys))[1:])
    wait_until(lambda: rig.gate.former, "the router uses the new keys")
    beat = encode(Kind.STORE_HEARTBEAT, 0, 0)
    for caller in (peer, rig.peer(keys=STRANGER)):
        caller.send(peer_hello() + raft(1) + beat)
        wait_until(lambda: (b"F", beat) in receive_link(manifest), "the manifest gets the heartbeat")
    assert silent(worker)
    rig.peer(keys=PEER).send(peer_hello() + raft(1))
    assert receive_link(worker) == [(b"P", raft(1))], "other stores' messages are still accepted"


def test_a_peer_that_is_allowed_later_connects_without_a_restart(rig: Rig, folder: Path) -> None:
    rig.manifest()
    worker, peer = rig.worker(0), rig.peer(keys=STRANGER)
    peer.send(peer_hello() + raft(1))
    wait_until(lambda: rig.stats.auth_refused >= 2, "the peer is refused twice")
    allow(folder / PEERS_ALLOW, STRANGER.public.decode())
    assert receive_link(worker) == [(b"P", raft(1))]


def test_keys_can_be_added_and_removed_without_a_restart(rig: Rig, folder: Path) -> None:
    manifest = rig.manifest()
    assert not gets_in(rig, STRANGER)
    allow(folder / CLIENTS_ALLOW, STRANGER.public.decode())
    wait_until(lambda: gets_in(rig, STRANGER), "the router accepts the key that was added to the file")

    replace_clients(folder, "# nobody\n")
    wait_until(lambda: not gets_in(rig, CLIENT), "the router refuses the key that was removed from the file")
    manifest.send(*routing_message(routing(client_keys=(CLIENT.public.decode(),)))[1:])
    wait_until(lambda: gets_in(rig, CLIENT), "the router accepts the key from the manifest")
    assert not gets_in(rig, STRANGER)


def test_a_damaged_list_changes_nothing(rig: Rig, folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    rig.manifest()
    replace_clients(folder, "garbage\n")
    wait_until(lambda: "not changed" in caplog.text, "the router logs that the file is invalid")
    assert_gets_in(rig, CLIENT)


def test_an_invalid_line_concerns_only_its_own_key(rig: Rig, folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    rig.manifest()
    allow(folder / CLIENTS_ALLOW, STRANGER.public.decode())
    wait_until(lambda: gets_in(rig, STRANGER), "the file is read again")
    replace_clients(folder, f"{CLIENT.public.decode()}\n{STRANGER.public.decode()} UNTIL=2020-12-31\n")
    wait_until(lambda: not gets_in(rig, STRANGER), "the key is withdrawn")
    assert_gets_in(rig, CLIENT)
    assert "clients.allow:2: " in caplog.text


def test_an_expired_key_is_refused(rig: Rig, folder: Path) -> None:
    rig.manifest()
    replace_clients(folder, "")
    allow(folder / CLIENTS_ALLOW, CLIENT.public.decode(), until=date(2020, 1, 1))
    allow(folder / CLIENTS_ALLOW, STRANGER.public.decode(), until=date(2100, 1, 1))
    wait_until(lambda: gets_in(rig, STRANGER), "the router accepts the key that is still valid")
    assert not gets_in(rig, CLIENT)


def test_a_connection_with_a_used_identity_cannot_read_its_replies(rig: Rig) -> None:
    rig.manifest()
    worker = rig.worker(0)
    owner = rig.client(identity=b"alice", keys=CLIENT)
    thieves: list[Socket] = [
        rig.client(identity=b"alice", greet=False),
        rig.client(identity=b"alice", keys=STRANGER, greet=False),
        rig.client(identity=b"alice", keys=rig.keys, greet=False),
    ]
    for thief in thieves:
        thief.sndtimeo = 100
        with contextlib.suppress(zmq.Again):
            thief.send(encode(Kind.PING, 1, 0))
    wait_until(lambda: refused(rig) >= 2, "two connections are refused")
    for i in range(20):
        assert served(owner, worker, get(i, 1))
    assert all(silent(thief, 10) for thief in thieves), "no reply may reach another connection"


def test_invalid_handshakes_are_dropped(rig: Rig) -> None:
    rig.manifest()
    worker, good = rig.worker(0), rig.client(keys=CLIENT)
    greeting = GREETING + b"CURVE".ljust(20, b"\0") + bytes(32)
    hello_command = b"\4\xc8\5HELLO" + bytes(194)
    connections = []
    for opening in (b"", greeting, greeting + hello_command, greeting + b"\4\xff" + b"\xff" * 255, bytes(500)) * 10:
        connections.append(rig.raw())
        connections[-1].sendall(opening)
    for connection in connections:
        assert closed_by_router(connection)
        connection.close()
    wait_until(lambda: rig.stats.clients == 1, "only the valid client remains connected")
    assert served(good, worker, get(1, 1))
