"""Decisions about which connections are accepted (ZAP): keys from files, keys from the manifest, and expired keys."""

import pytest
import zmq
from zmq.utils import z85

from nokv.router.auth import CLIENT_DOMAIN, PEER_DOMAIN, Allowed, Decision, Gate

OWN, CLIENT, PEER = (zmq.curve_keypair()[0] for _ in range(3))
NOW_S = 1_800_000_000


def ask(gate: Gate, public: bytes, domain: bytes, now_s: int = NOW_S) -> Decision:
    request = [b"1.0", b"7", domain, b"10.0.0.9", b"", b"CURVE", z85.decode(public)]
    return gate.decide(request, now_s)


@pytest.fixture
def gate() -> Gate:
    made = Gate(OWN)
    made.set_files([Allowed(z85.decode(CLIENT))], [Allowed(z85.decode(PEER))])
    return made


def test_each_plane_has_its_own_list(gate: Gate) -> None:
    allowed = {(CLIENT, CLIENT_DOMAIN), (PEER, PEER_DOMAIN), (OWN, CLIENT_DOMAIN)}
    for public in (OWN, CLIENT, PEER, zmq.curve_keypair()[0]):
        for domain in (CLIENT_DOMAIN, PEER_DOMAIN, b"", b"other"):
            decision = ask(gate, public, domain)
            if (public, domain) in allowed:
                assert decision.reply == (b"1.0", b"7", b"200", b"OK", public, b"") and not decision.refusal
            else:
                status = b"300" if domain == PEER_DOMAIN else b"400"
                assert decision.reply[:3] == (b"1.0", b"7", status) and "not allowed" in decision.refusal
            assert decision.source == "10.0.0.9"


def test_without_lists_only_the_node_itself_is_a_client() -> None:
    gate = Gate(OWN)
    assert not ask(gate, OWN, CLIENT_DOMAIN).refusal
    assert ask(gate, CLIENT, CLIENT_DOMAIN).refusal and ask(gate, OWN, PEER_DOMAIN).refusal


def test_keys_from_the_manifest_are_added_to_those_from_files(gate: Gate) -> None:
    extra = zmq.curve_keypair()[0]
    assert gate.set_pushed([extra.decode(), "no key", "é" * 40], []) == 2
    assert not ask(gate, extra, CLIENT_DOMAIN).refusal and not ask(gate, CLIENT, CLIENT_DOMAIN).refusal
    assert gate.set_pushed([], []) == 0
    assert ask(gate, extra, CLIENT_DOMAIN).refusal


def test_a_store_is_a_client_of_all_nodes_until_it_leaves(gate: Gate) -> None:
    member = zmq.curve_keypair()[0]
    gate.set_pushed([], [member.decode()])
    assert not ask(gate, member, CLIENT_DOMAIN).refusal
    assert ask(gate, PEER, CLIENT_DOMAIN).refusal, "a line in peers.allow makes no store"
    gate.set_pushed([], [], [member.decode()])
    assert ask(gate, member, CLIENT_DOMAIN).refusal


def test_a_store_that_has_left_is_accepted_and_recognised(gate: Gate) -> None:
    left = zmq.curve_keypair()[0]
    anew = zmq.curve_keypair()[0]
    assert gate.set_pushed([], [anew.decode()], [left.decode(), PEER.decode(), anew.decode(), "no key"]) == 1
    assert not ask(gate, left, PEER_DOMAIN).refusal and ask(gate, left, CLIENT_DOMAIN).refusal
    assert gate.former.keys() == {left.decode(), PEER.decode()}, (
        "a removed store's key counts as former even if a file of peers still has it"
    )
    plain = Gate(None)
    plain.set_pushed([], [], [left.decode()])
    assert not plain.former, "without encryption, there are no former keys"


def test_a_revoked_key_is_refused_at_its_next_connection(gate: Gate) -> None:
    gate.set_files([], [])
    assert ask(gate, CLIENT, CLIENT_DOMAIN).refusal and ask(gate, PEER, PEER_DOMAIN).refusal


def test_a_key_expires_after_its_last_second() -> None:
    gate = Gate(OWN)
    gate.set_files([Allowed(z85.decode(CLIENT), until_s=NOW_S)], [])
    assert not ask(gate, CLIENT, CLIENT_DOMAIN, NOW_S).refusal
    assert ask(gate, CLIENT, CLIENT_DOMAIN, NOW_S + 1).refusal


@pytest.mark.parametrize(
    "request_parts",
    [
        [],
        [b"1.0"],
        [b"2.0", b"7", b"client", b"a", b"", b"CURVE", z85.decode(OWN)],
        [b"1.0", b"7", b"client", b"a", b"", b"NULL"],
        [b"1.0", b"7", b"client", b"a", b"", b"PLAIN", b"user", b"password"],
        [b"1.0", b"7", b"client", b"a", b"", b"CURVE"],
        [b"1.0", b"7", b"client", b"\xff", b"", b"CURVE", z85.decode(OWN), b"more"],
    ],
)
def test_invalid_requests_are_refused(gate: Gate, request_parts: list[bytes]) -> None:
    decision = gate.decide(request_parts, NOW_S)
    assert decision.refusal and decision.reply[2] == b"400"
    assert decision.reply[1] == (b"7" if len(request_parts) > 1 else b"")


def test_a_node_without_keys_accepts_unencrypted_connections_only() -> None:
    gate = Gate(None)
    for domain in (CLIENT_DOMAIN, PEER_DOMAIN):
        decision = gate.decide([b"1.0", b"7", domain, b"10.0.0.9", b"", b"NULL"], NOW_S)
        assert decision.reply[2] == b"200" and not decision.refusal
    assert ask(gate, CLIENT, CLIENT_DOMAIN).refusal
