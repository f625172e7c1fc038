"""Two of three nodes cannot reach each other, and every region continues to accept writes."""

import pytest

import nokv
from nokv.testing.cluster import LocalCluster
from nokv.testing.faults import block
from tests.processes.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(120), pytest.mark.xdist_group("lost_link")]


def test_a_leader_that_cannot_reach_the_leader_of_group_zero_accepts_writes() -> None:
    """The leader needs timestamps from the leader of group 0. The third node relays them."""
    with (
        LocalCluster(nodes=3, workers=1, regions=1, settings={"chaos.enabled": True}) as cluster,
        nokv.Client(cluster.url, timeout=10.0) as db,
    ):
        region = cluster.topology.regions[0].id
        db.put(b"k", b"before")
        wait_until(lambda: cluster.status(cluster.nodes[0]).node.control_leader, "a leader of the control plane")
        control = cluster.status(cluster.nodes[0]).node.control_leader
        cut_off, third = (node for node in cluster.nodes if node.store_id != control)
        db.cluster.transfer_leader(region, third.store_id)
        block(cluster.admin, cut_off, [control])
        try:
            db.cluster.transfer_leader(region, cut_off.store_id)
            db.put(b"k", b"beside the lost link")
            assert db.get(b"k") == b"beside the lost link"
            # Ask the node of the region's leader, because the leader of group 0 cannot learn of the transfer.
            routes = cluster.admin.routes(cut_off.address).regions
            assert next(route for route in routes if route.region.id == region).leader_store
        finally:
            block(cluster.admin, cut_off, [])
