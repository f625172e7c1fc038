"""The status says which failures the cluster survives, from its actual voters and the nodes that work now."""

import msgspec
import pytest
from msgspec.structs import replace

from nokv.proto.control import RegionRoute, StatusReply
from nokv.proto.ids import PeerId, StoreId
from nokv.proto.labels import Layout
from nokv.proto.region import Peer, PeerRole, Region
from nokv.proto.replication.scrub import ScrubStatus
from nokv.proto.stats import Problem
from nokv.status.health import SETTLED_MS, ClusterHealth, HealthState, assess_health
from nokv.status.problems import DISK_SLOW, LAGGING, UNREACHABLE
from tests.server.control.builders import labelled, region, store
from tests.server.status.node_maker import node_status

SIX = "a a b b c c"
SPREAD = region(1, stores=(1, 3, 5))


def health(
    labels: str,
    *regions: Region,
    control: tuple[int, ...] = (1, 3, 5),
    down: tuple[int, ...] = (),
    full: tuple[int, ...] = (),
    lossy: tuple[int, ...] = (),
    damaged: tuple[int, ...] = (),
    leader_zone: str = "",
    problems: tuple[Problem, ...] = (),
) -> ClusterHealth:
    layout = Layout(region(0, stores=control), labelled(labels), leader_zone)
    stores = [store(store_id) for store_id in layout.labels]
    answers: dict[str, StatusReply | str] = {}
    for one in stores:
        node = replace(node_status(one.id), problems=problems, uptime_ms=SETTLED_MS)
        if one.id in full:
            node = replace(node, workers=tuple(replace(worker, state="disk_full") for worker in node.workers))
        if one.id in lossy:
            worker, *others = node.workers
            node = replace(node, workers=(replace(worker, stats=replace(worker.stats, lossy_network=True)), *others))
        if one.id in damaged:
            worker, *others = node.workers
            node = replace(node, workers=(replace(worker, scrub=ScrubStatus(is_damaged=True)), *others))
        answers[one.client_addr] = "no answer" if one.id in down else StatusReply(node, layout=layout)
    return assess_health(stores, answers, [RegionRoute(one, one.peers[0].store_id) for one in regions])


def lines(found: ClusterHealth) -> list[str]:
    assert found.survives is not None
    return found.survives.lines()


def test_a_spread_cluster_survives_any_zone() -> None:
    assert lines(health(SIX, SPREAD)) == ["survives: the loss of any 1 zone, or any 1 node"]


def test_without_labels_only_nodes_are_counted() -> None:
    five = (1, 2, 3, 4, 5)
    assert lines(health("- - - - -", region(1, stores=five), control=five)) == ["survives: the loss of any 2 nodes"]


def test_one_misplaced_region_or_the_control_plane_is_named_and_the_cluster_stays_healthy() -> None:
    found = health(SIX, SPREAD, region(2, stores=(1, 2, 3)), control=(1, 5, 6))
    assert lines(found) == [
        "survives: the loss of any 1 node",
        "does not survive: the loss of zone a (1 region), zone c (the control plane)",
    ]
    assert found.state is HealthState.HEALTHY
    document = msgspec.to_builtins(found)
    assert document["survives"]["losses"] == {"zone": 0, "node": 1}
    assert document["nodes"][2]["labels"] == {"zone": "b"}


def test_a_node_that_is_down_counts_only_if_it_has_a_voter() -> None:
    assert lines(health(SIX, SPREAD, down=(6,))) == lines(health(SIX, SPREAD))
    both = "(1 region and the control plane)"
    assert lines(health(SIX, SPREAD, down=(5,))) == [
        f"does not survive: the loss of zone a {both}, zone b {both}",
        f"does not survive: the loss of node 1 {both}, node 3 {both}",
    ]


def test_a_node_that_other_nodes_cannot_reach_counts_as_down() -> None:
    cut_off = health(SIX, SPREAD, problems=(Problem(UNREACHABLE, "cause", "remedy", StoreId(5)),))
    assert lines(cut_off) == lines(health(SIX, SPREAD, down=(5,)))


def test_a_cluster_without_a_majority_survives_nothing() -> None:
    found = health(SIX, SPREAD, down=(3, 5))
    assert found.survives is not None and found.survives.losses == {"zone": 0, "node": 0}


@pytest.mark.parametrize(
    ("roles", "zones"),
    [
        ({1: PeerRole.VOTER, 2: PeerRole.VOTER, 3: PeerRole.VOTER, 5: PeerRole.LEARNER}, 0),
        ({1: PeerRole.VOTER, 2: PeerRole.OUTGOING_VOTER, 3: PeerRole.VOTER, 5: PeerRole.INCOMING_VOTER}, 0),
        ({1: PeerRole.VOTER, 2: PeerRole.INCOMING_VOTER, 3: PeerRole.VOTER, 5: PeerRole.DEMOTING_VOTER}, 0),
        ({1: PeerRole.VOTER, 3: PeerRole.VOTER, 5: PeerRole.OUTGOING_VOTER, 6: PeerRole.INCOMING_VOTER}, 1),
    ],
)
def test_learners_do_not_count_and_a_joint_region_needs_both_majorities(roles: dict[int, PeerRole], zones: int) -> None:
    peers = tuple(Peer(PeerId(store_id), StoreId(store_id), role) for store_id, role in roles.items())
    survives = health(SIX, replace(SPREAD, peers=peers)).survives
    assert survives is not None and survives.losses["zone"] == zones


def test_a_node_without_a_zone_is_named_and_may_be_in_any_zone() -> None:
    found = lines(health("a a b b - c", SPREAD))
    assert found[0] == "survives: the loss of any 1 node"
    assert found[-1] == "note: no zone is given for node 5: start each node with --label zone=NAME"


def test_zones_that_differ_only_in_case_are_named() -> None:
    assert "note: the zones a (node 1) and A (node 2) count as" in lines(health("a A b b c c", SPREAD))[-1]


def test_a_preferred_zone_that_is_mistyped_or_down_is_named() -> None:
    assert lines(health(SIX, SPREAD, leader_zone="B"))[-1].endswith(
        "zone B (schedule.leader_zone); the zones are: a, b, c"
    )
    assert lines(health(SIX, SPREAD, leader_zone="c", down=(5, 6)))[-1].endswith("no node runs there")


def test_nothing_is_promised_if_only_older_nodes_answer() -> None:
    answers = {store(1).client_addr: StatusReply(node_status(1))}
    assert assess_health([store(1)], answers, [RegionRoute(region(1, stores=(1,)), StoreId(1))]).survives is None


@pytest.mark.parametrize("kind", [DISK_SLOW, LAGGING, UNREACHABLE])
def test_a_node_that_cannot_acknowledge_writes_neither_counts_nor_lets_a_restart_continue(kind: str) -> None:
    found = health(SIX, SPREAD, problems=(Problem(kind, "cause", "remedy", StoreId(3)),))
    assert found.survives is not None
    assert (found.survives.losses["node"], found.ready) == (0, False)
    assert found.sentence.endswith("writes OK")


@pytest.mark.parametrize(("full", "words"), [((1,), "writes OK"), ((1, 3), "some writes fail")])
def test_full_disks_make_writes_fail_only_if_the_other_nodes_have_no_majority(
    full: tuple[int, ...], words: str
) -> None:
    assert health(SIX, SPREAD, full=full).sentence.endswith(f"its disk is full; {words}")


def test_with_a_majority_of_slow_disks_writes_are_not_called_fine() -> None:
    slow = tuple(Problem(DISK_SLOW, "cause", "remedy", StoreId(store_id)) for store_id in (1, 3))
    assert health(SIX, SPREAD, problems=slow).sentence.endswith("writes are slow or fail")


@pytest.mark.parametrize(("lossy", "named"), [((1,), "node 1"), ((1, 3), "node 1, node 3")])
def test_no_promise_relies_on_a_node_that_loses_packets_and_the_cluster_stays_healthy(lossy, named) -> None:
    found = health("- - - - -", SPREAD, lossy=lossy)

    assert lines(found) == [
        "does not survive: the loss of a further node",
        f"note: the network of {named} loses packets",
    ]
    assert found.state is HealthState.HEALTHY
    assert found.survives.has_majorities


def test_no_promise_relies_on_a_damaged_worker_that_serves() -> None:
    found = health("- - - - -", SPREAD, damaged=(5,))

    assert lines(found) == ["does not survive: the loss of a further node", "note: the data of node 5 are damaged"]
    assert (found.survives.has_majorities, found.survives.doubtful_nodes) == (True, (1, 3))


@pytest.mark.parametrize(("lossy", "doubtful"), [((), ()), ((5,), (1, 3)), ((4,), ()), ((3, 5), (1, 3, 5))])
def test_the_loss_of_a_node_is_doubtful_if_its_groups_then_need_another_node_that_loses_packets(
    lossy, doubtful
) -> None:
    assert health("- - - - -", SPREAD, lossy=lossy).survives.doubtful_nodes == doubtful
