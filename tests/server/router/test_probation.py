"""A cluster of one node ends if another cluster addresses it before its first write, and never afterwards."""

import pytest
from msgspec.structs import replace

from nokv.config import NodeConfig
from nokv.proto.control import PeerHello
from nokv.proto.frame import VERSION, Kind, encode, encode_body
from nokv.router.probation import Probation, record_run, refuse_second_cluster
from nokv.runtime.process import ProcessRefused

READ, WRITE = (encode(kind, 1, 1) for kind in (Kind.KV_GET, Kind.KV_ONE_PHASE))
LATER_MS = 5_000


def hello(to_store_id):
    return encode(Kind.HELLO, 0, 0, encode_body(PeerHello(VERSION, 99, 2, to_store_id)))


@pytest.fixture
def router(tmp_path):
    """Starts a router of a node that has bootstrapped a cluster in its first run."""
    record_run(tmp_path, is_new=True, previous_run=0, run=1)
    config = NodeConfig()
    return lambda: Probation(replace(config, node=replace(config.node, data_dir=str(tmp_path), store_id=1)), 0)


def test_clients_wait_until_other_nodes_could_reconnect(router):
    assert [router().admits(READ, now_ms) for now_ms in (1_000, LATER_MS)] == [False, True]


def test_no_router_serves_a_write_after_another_cluster_has_addressed_the_node(router, tmp_path):
    one, other = router(), router()
    assert one.admits(READ, LATER_MS)
    one.check_peer(hello(3))

    with pytest.raises(ProcessRefused, match=r"Mount the disk.*--join.*stop the old peers"):
        one.check_peer(hello(1))

    assert not other.admits(READ + WRITE, LATER_MS)
    with pytest.raises(ProcessRefused):
        refuse_second_cluster(tmp_path)


def test_no_router_stops_a_node_that_has_served_a_write(router):
    one, other = router(), router()
    assert one.admits(WRITE, LATER_MS)
    other.check_peer(hello(1))
    assert [probation.is_active for probation in (one, other, router())] == [False] * 3


@pytest.mark.parametrize(("previous_run", "continues"), [(1, True), (2, False)])
def test_the_probation_continues_unless_another_version_has_run(router, tmp_path, previous_run, continues):
    record_run(tmp_path, is_new=False, previous_run=previous_run, run=previous_run + 1)
    assert router().is_active == continues
