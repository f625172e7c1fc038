"""Addresses of stores that come back elsewhere: the choice of one node, and whole clusters."""

import pytest
from msgspec import structs

from nokv.manifest.stores.addresses import TRY_MS, Addresses, authenticated
from nokv.proto.control import AllocIdsReply, AllocIdsRequest, StoreInfo
from nokv.proto.frame import Kind
from nokv.proto.ids import StoreId
from nokv.proto.stores import StoreLocation, StoreStart
from tests.server.control.builders import store
from tests.server.manifest.cores import Cores

OLD, NEW, LISTED = (store(2, port=port) for port in (7000, 8000, 9000))
MEMBERS = (store(1), OLD)


def in_use(addresses: Addresses, now_ms: int, members: tuple[StoreInfo, ...] = MEMBERS) -> StoreInfo:
    return addresses.choose(members, now_ms)[1]


def known(*listed: StoreInfo) -> Addresses:
    return Addresses(StoreId(1), listed, MEMBERS)


def test_an_announced_address_is_used_at_once() -> None:
    addresses = known(LISTED)
    assert in_use(addresses, 0) == LISTED
    assert addresses.announced(NEW, StoreStart(2, b"b"), 10, receives_ours=False)
    assert in_use(addresses, 10) == NEW


def test_a_delayed_announcement_of_an_earlier_run_is_ignored() -> None:
    addresses = known()
    assert addresses.announced(NEW, StoreStart(3, b"c"), 10, receives_ours=False)
    assert not addresses.announced(OLD, StoreStart(2, b"b"), 20, receives_ours=True)
    addresses.add_hints((StoreLocation(OLD, StoreStart(2, b"b")),), 30)
    assert in_use(addresses, 30) == NEW


def test_an_address_stays_in_use_while_the_store_receives_our_heartbeats() -> None:
    """The file may have an address that the store itself does not know, such as a mapped port."""
    addresses = known(LISTED)
    for now_ms in range(0, 4 * TRY_MS, 1000):
        assert in_use(addresses, now_ms) == LISTED
        addresses.announced(OLD, StoreStart(1, b"a"), now_ms, receives_ours=True)


def test_all_known_addresses_of_a_silent_store_are_tried_in_turn() -> None:
    addresses = known(LISTED)
    addresses.add_hints((StoreLocation(NEW),), 0)
    tried = [in_use(addresses, now_ms) for now_ms in range(0, 4 * TRY_MS, TRY_MS)]
    assert tried[0] == tried[3] == NEW
    assert set(tried) == {NEW, LISTED, OLD}


def test_a_new_address_is_passed_on_until_the_registry_has_it() -> None:
    addresses = known()
    addresses.announced(NEW, StoreStart(2, b"b"), 0, receives_ours=True)
    assert addresses.unregistered() == (StoreLocation(NEW, StoreStart(2, b"b")),)
    addresses.choose((store(1), NEW), 10)
    assert addresses.unregistered() == ()


def test_with_curve_a_store_must_prove_its_key_to_announce_an_address() -> None:
    """A key that belongs to no store is accepted too, because it can be the new key of this store."""
    members = [structs.replace(store(at), server_key=str(at) * 40) for at in (1, 2, 3)]
    moved, as_store_3, new_key = (structs.replace(NEW, server_key=digit * 40) for digit in "239")
    assert authenticated(moved, "2" * 40, members) == moved
    assert authenticated(moved, "3" * 40, members) == members[1]
    assert authenticated(as_store_3, "3" * 40, members) == members[1]
    assert authenticated(new_key, "9" * 40, members) == new_key


def assert_all_serve(cores: Cores, within_ms: int = 20_000) -> None:
    """Wait until there is a leader, and all stores have its state and the addresses of all others."""
    there = {at: node.at for at, node in cores.nodes.items()}

    def agreed() -> bool:
        states = [cores.core(at).machine.state for at in cores.nodes]
        return all({info.id: info.peer_addr for info in state.stores()} == there for state in states)

    cores.until(agreed, within_ms=within_ms)
    cores.ask(Kind.ALLOC_IDS, AllocIdsRequest(1), AllocIdsReply)


def test_two_of_three_stores_can_move_if_they_know_the_third() -> None:
    cores = Cores()
    cores.leader()
    for at in (2, 3):
        cores.crash(at)
    for at in (2, 3):
        cores.move(at, store(at, port=8000))
    assert_all_serve(cores, within_ms=8000)


def test_all_stores_can_move_if_each_one_knows_another() -> None:
    cores = Cores()
    cores.leader()
    for at in (1, 2, 3):
        cores.crash(at)
    for at in (1, 2, 3):
        cores.move(at, store(at, port=8000), store(at % 3 + 1, port=8000))
    assert_all_serve(cores)


@pytest.mark.parametrize("chain", [(2, 3), (1, 2, 3)])
def test_stores_can_exchange_their_addresses(chain: tuple[int, ...]) -> None:
    cores = Cores()
    cores.leader()
    for at in chain:
        cores.crash(at)
    for at, taken in zip(chain, (*chain[1:], chain[0]), strict=True):
        cores.move(at, store(taken))
    assert_all_serve(cores)
