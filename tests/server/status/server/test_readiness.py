"""/readyz beside slow disks and beside nodes that catch up."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from nokv.proto.ids import StoreId
from nokv.proto.labels import Layout
from nokv.proto.placement.scheduling import Replication
from nokv.proto.stats import NodeStatus, Problem, WorkerStats
from nokv.status.node_monitor import NodeMonitor
from nokv.status.problems import DISK_SLOW
from nokv.status.server.api import PAGE_REGIONS_MAX, Api, Sample
from nokv.status.view import view_of
from tests.server.status.node_maker import cluster_state, healthy, region


def api_with_slow_disks(*slow: int) -> Api:
    def reporting(node: NodeStatus) -> NodeStatus:
        problem = Problem(DISK_SLOW, "the disk is too slow", "replace it", StoreId(node.store_id))
        return replace(node, problems=(problem,)) if node.store_id in slow else node

    return api_with(reporting)


def api_with_returned_node(store_id: int) -> Api:
    def reporting(node: NodeStatus) -> NodeStatus:
        stats = WorkerStats(state="up", regions=100, is_starting=node.store_id == store_id)
        return replace(node, workers=tuple(replace(one, stats=stats) for one in node.workers))

    return api_with(reporting)


def api_with(changed: Callable[[NodeStatus], NodeStatus], regions: int = 2) -> Api:
    """The API of store 1 of three."""

    def reporting(node: NodeStatus) -> NodeStatus:
        workers = tuple(replace(one, stats=replace(one.stats, regions=regions)) for one in node.workers)
        return changed(replace(node, workers=workers, replication=Replication((1, 2, 3), (), 3, 3, 3)))

    monitor = NodeMonitor(2)
    state = cluster_state(1, heard={2: 1, 3: 1}, leaders=dict.fromkeys(range(1, regions + 1), 1))
    healthy(monitor, 1)
    peers = {
        store_id: replace(peer, heartbeat=replace(peer.heartbeat, node=reporting(peer.heartbeat.node)))
        for store_id, peer in state.peers.items()
    }
    own = replace(state.own, node=reporting(state.own.node), layout=Layout(region(0), {}, ""))
    state, api = replace(state, own=own, peers=peers), Api({})
    api.sample = Sample(monitor, state, view_of(state, monitor.summary(()), 1))
    return api


@pytest.mark.parametrize(("slow", "status"), [((), 200), ((1,), 503), ((2,), 200), ((1, 2), 200), ((1, 2, 3), 200)])
def test_a_node_with_a_slow_disk_is_unready_only_if_the_others_are_a_majority(slow: tuple[int], status: int) -> None:
    assert api_with_slow_disks(*slow).get("/readyz").status == status


@pytest.mark.parametrize(("slow", "status"), [((), 200), ((2,), 503), ((1, 2, 3), 503)])
def test_the_cluster_is_ready_for_a_restart_only_without_slow_disks(slow: tuple[int], status: int) -> None:
    assert api_with_slow_disks(*slow).get("/readyz", "cluster").status == status


@pytest.mark.parametrize(
    ("query", "unready_for"),
    [("", []), ("cluster", [1, 2]), ("cluster&no-caught-up", []), ("caught-up", [1]), ("cluster&caught-up", [1, 2])],
)
@pytest.mark.parametrize("returned", [0, 1, 2])
def test_missed_writes_count_for_the_cluster_or_on_request(query: str, unready_for: list[int], returned: int) -> None:
    response = api_with_returned_node(returned).get("/readyz", query)

    if returned in unready_for:
        assert response.status == 503
        assert response.body.startswith(b"node %d still applies the writes that it has missed" % returned)
    else:
        assert response.status == 200


def test_a_node_has_not_caught_up_before_its_first_status() -> None:
    assert Api({}).get("/readyz", "caught-up").status == 503


@pytest.mark.parametrize(("wanted", "status"), [(3, 200), (5, 503)])
def test_the_wanted_voters_count_for_the_cluster_or_on_request(wanted: int, status: int) -> None:
    report = Replication((1, 2, 3), (), replicas=wanted, region_voters=wanted, control_voters=3)
    api = api_with(lambda node: replace(node, replication=report))

    response = api.get("/readyz", "cluster&replicated")

    assert (response.status, response.body) == (status, b"ok\n" if status == 200 else b"regions 1, 2: 3 of 5 voters\n")
    implied = api.get("/readyz", "cluster")
    assert (implied.status, b"no-replicated" in implied.body) == (status, status == 503)
    assert api.get("/readyz", "cluster&no-replicated").status == api.get("/readyz").status == 200
    assert Api({}).get("/readyz", "replicated").status == 503


@pytest.mark.parametrize(("last_voters", "status"), [((1, 2, 3), 200), ((1,), 503)])
def test_the_probe_checks_more_regions_than_a_status_page_lists(last_voters: tuple[int, ...], status: int) -> None:
    api = api_with(lambda node: node, regions=PAGE_REGIONS_MAX + 1)
    assert api.sample is not None and api.sample.cluster is not None
    *routes, last = api.sample.cluster.routes
    routes.append(replace(last, region=region(last.region.id, last.region.start, stores=last_voters)))
    state = replace(api.sample.cluster, routes=tuple(routes))
    api.sample = Sample(api.sample.monitor, state, view_of(state, api.sample.monitor.summary(()), 1))

    assert api.get("/readyz", "cluster").status == status


@pytest.mark.parametrize("query", ["cluster&replicate", "cluster&replicated=true", "replicated&no-replicated", "\x1b"])
def test_an_unknown_or_contradictory_option_is_refused(query: str) -> None:
    response = api_with_slow_disks().get("/readyz", query)

    assert response.status == 400
    assert b"replicated" in response.body
    assert b"\x1b" not in response.body
