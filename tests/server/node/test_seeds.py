"""How the current addresses of the nodes that `--join` names are found."""

from collections.abc import Iterator

import pytest
from msgspec import structs

from nokv.node.admin import Address, AdminClient
from nokv.node.startup.seeds import find_stores
from nokv.proto.control import StatusReply
from nokv.proto.ids import ClusterId, StoreId
from tests.cli.fake_node import FakeNode
from tests.server.control.builders import store
from tests.server.status.node_maker import node_status


@pytest.fixture
def nodes() -> Iterator[list[FakeNode]]:
    """Stores 1 and 2 of cluster 77, and store 3 of another cluster."""
    made = [FakeNode() for _ in range(3)]
    for number, fake in enumerate(made, 1):
        node = structs.replace(node_status(number), store_id=StoreId(number), cluster_id=ClusterId(77 + number // 3))
        fake.status, fake.routes = StatusReply(node), ()
        fake.stores = tuple(structs.replace(store(at), client_addr=fake.address) for at in (1, 2, 3))
    yield made
    for fake in made:
        fake.close()


def test_each_node_is_trusted_only_for_its_own_address(nodes: list[FakeNode]) -> None:
    seeds = {fake.address: Address(fake.address) for fake in nodes}
    with AdminClient() as admin:
        stores = find_stores(admin, seeds, ClusterId(77))
    assert {info.id: info.client_addr for info in stores} == {1: nodes[0].address, 2: nodes[1].address}
