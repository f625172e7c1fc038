"""When a cluster has its wanted voters, and how the progress of copies reads."""

import pytest
from msgspec.structs import replace

from nokv.proto.control import RegionRoute, RegionStatus, StatusReply
from nokv.proto.labels import Layout
from nokv.proto.placement.scheduling import CopyProgress, MissingReplicas, Replication
from nokv.proto.region import PeerRole, Region
from nokv.status.replication import progress_line, replication_faults
from tests.server.control.builders import region, store
from tests.server.status.node_maker import node_status

THREE = Replication((1, 2, 3), (), replicas=3, region_voters=3, control_voters=3)
FULL = region(7, conf_ver=5)
CONTROL = region(0)


def status(
    store_id: int, report: Replication | None = THREE, control: Region = CONTROL, own: Region = FULL
) -> StatusReply:
    """Store 1 leads the control plane."""
    node = replace(node_status(store_id), control_role="follower" if store_id > 1 else "leader", replication=report)
    return StatusReply(node, (RegionStatus(own, 1, 0, "follower", 1, 1, 1, 1, 1, 1),), layout=Layout(control))


def faults(*replies: StatusReply | str, listed: Region = FULL) -> list[str]:
    stores = [store(at + 1) for at in range(len(replies))]
    answers = {info.client_addr: reply for info, reply in zip(stores, replies, strict=True)}
    return replication_faults(stores, answers, [RegionRoute(listed)])


def test_three_voters_on_three_nodes_are_enough() -> None:
    assert faults(status(1), status(2), status(3)) == []


def test_learners_do_not_count_and_the_leader_gives_the_reason() -> None:
    copied = region(7, learners=(2, 3))
    report = replace(THREE, missing=(MissingReplicas(1, (7,), "the scheduler is off", "switch it on"),))

    assert faults(*(status(id_, report, own=copied) for id_ in (1, 2, 3)), listed=copied) == [
        "region 7: 1 of 3 voters, no vote yet on nodes 2 and 3",
        "region 7: the scheduler is off; remedy: switch it on",
    ]


def test_a_joint_configuration_needs_the_voters_in_both_sets() -> None:
    peers = (FULL.peers[0], *(replace(peer, role=PeerRole.INCOMING_VOTER) for peer in FULL.peers[1:]))
    joint = replace(FULL, peers=peers)

    found = faults(*(status(id_, own=joint) for id_ in (1, 2, 3)), listed=joint)

    assert found == ["region 7: 1 of 3 voters, a change of members is not complete"]


def test_the_control_plane_needs_its_voters_too() -> None:
    control = region(0, learners=(3,))

    found = faults(*(status(id_, control=control) for id_ in (1, 2, 3)))

    assert found == ["the control plane: 2 of 3 voters, no vote yet on node 3"]


def test_a_voter_must_have_applied_its_promotion() -> None:
    found = faults(status(1), status(2), status(3, own=region(7, conf_ver=4)))

    assert found == ["region 7: the last change of members is not applied on node 3"]


def test_the_replicas_correct_an_outdated_directory() -> None:
    shrunk = region(7, conf_ver=6, stores=(1, 2))

    assert faults(*(status(id_, own=shrunk) for id_ in (1, 2, 3))) == ["region 7: 2 of 3 voters"]


def test_the_directory_must_list_the_voters() -> None:
    assert faults(status(1), status(2), status(3), listed=region(7, stores=(1,))) == ["region 7: 1 of 3 voters"]


def test_a_voter_on_a_silent_or_leaving_node_does_not_count() -> None:
    leaving = Replication((1, 2), (3,), replicas=3, region_voters=1, control_voters=1)

    assert faults(status(1), status(2), "no answer")[0] == "region 7: 2 of 3 voters, no answer from node 3"
    assert faults(status(1, leaving), status(2), status(3))[0] == "region 7: a voter must still leave node 3"


def test_a_join_that_only_some_nodes_know_is_awaited() -> None:
    two = Replication((1, 2), (), replicas=3, region_voters=1, control_voters=1)

    assert faults(status(1), status(2, two)) == ["not all nodes list node 3 yet"]
    assert faults(status(1, two), status(2), status(3)) == ["not all nodes list node 3 yet"]


def test_one_report_is_enough_to_know_the_wanted_voters() -> None:
    assert "no node has reported" in faults(status(1, None), status(2, None), status(3, None))[0]
    assert faults(status(1, None), status(2, None), status(3)) == []


@pytest.mark.parametrize(
    ("progress", "text"),
    [
        (CopyProgress(2, 1 << 30, 3 << 30, 240_000), "2 replicas: 1.0 GiB done (25 %), 3.0 GiB left, about 4 min"),
        (CopyProgress(1, 0, 0, None), "1 replica: 0.0 MiB done (0 %), 0.0 MiB left, no estimate of the time yet"),
    ],
)
def test_the_progress_names_what_is_done_and_left(progress: CopyProgress, text: str) -> None:
    assert progress_line(progress) == f"copying {text}"
