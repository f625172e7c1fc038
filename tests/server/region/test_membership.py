"""Membership changes: which changes are refused, and how a change affects a region and its Raft group."""

from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.proto.ids import PeerId, RegionId, StoreId
from nokv.proto.raft import ConfChangeV2
from nokv.proto.region import Peer, PeerRole, Region, RegionEpoch, RegionState
from nokv.proto.replication.region_changes import ChangeRefusalReason, PeerChange, PeerChangeKind
from nokv.raft.peers.confchange import apply_change, is_possible, restore, same_conf_state
from nokv.raft.peers.tracker import Tracker
from nokv.region.membership import (
    PEERS_MAX,
    change_fault,
    conf_state_of,
    quorum_fault,
    raft_changes,
    remaining_changes,
    takes_vote_of,
    tombstone_of,
    was_removed,
    with_changes,
    without_joint,
)

ADD, PROMOTE = PeerChangeKind.ADD_LEARNER, PeerChangeKind.PROMOTE
REMOVE, DEMOTE = PeerChangeKind.REMOVE, PeerChangeKind.DEMOTE
VOTER, LEARNER = PeerRole.VOTER, PeerRole.LEARNER


def region(*roles: PeerRole) -> Region:
    """A region with replicas of these roles on the stores 1, 2, ... A peer id is ten times its store id."""
    peers = tuple(Peer(PeerId(10 * at), StoreId(at), role) for at, role in enumerate(roles, 1))
    return Region(RegionId(5), b"c", b"p", RegionEpoch(3, 7), peers)


def change(kind: PeerChangeKind, store_id: int, peer_id: int = 0) -> PeerChange:
    return PeerChange(kind, StoreId(store_id), PeerId(peer_id or 10 * store_id))


def roles_of(one: Region) -> dict[int, PeerRole]:
    return {int(peer.store_id): peer.role for peer in one.peers}


THREE = region(VOTER, VOTER, VOTER)
WITH_LEARNER = region(VOTER, VOTER, VOTER, LEARNER)


@pytest.mark.parametrize(
    ("one", "changes"),
    [
        (THREE, ()),
        (THREE, (change(ADD, 3),)),
        (THREE, (change(ADD, 0),)),
        (THREE, (change(PROMOTE, 4),)),
        (THREE, (change(PROMOTE, 3),)),
        (THREE, (change(REMOVE, 4),)),
        (WITH_LEARNER, (change(DEMOTE, 4),)),
        (THREE, (change(ADD, 4), change(ADD, 5))),
        (THREE, (change(ADD, 4), change(REMOVE, 1))),
        (THREE, (change(REMOVE, 1), change(DEMOTE, 1))),
        (region(VOTER), (change(REMOVE, 1),)),
        (region(VOTER, VOTER), (change(REMOVE, 1), change(REMOVE, 2))),
        (region(VOTER, LEARNER, LEARNER), (change(REMOVE, 2), change(REMOVE, 3))),
        (region(*[VOTER] * PEERS_MAX), (change(ADD, PEERS_MAX + 1),)),
    ],
)
def test_impossible_changes_are_refused(one: Region, changes: tuple[PeerChange, ...]) -> None:
    found = change_fault(one, changes)
    assert found is not None and found.why is ChangeRefusalReason.IMPOSSIBLE and found.text


def test_a_joint_region_accepts_no_further_change() -> None:
    joint = with_changes(WITH_LEARNER, (change(PROMOTE, 4), change(REMOVE, 1)))
    found = change_fault(joint, (change(ADD, 5),))
    assert found is not None and found.why is ChangeRefusalReason.PENDING


def test_replacing_a_replica_is_one_joint_step() -> None:
    """Adding and removing in one step avoids an even number of voters."""
    changes = (change(PROMOTE, 4), change(REMOVE, 1))
    assert change_fault(WITH_LEARNER, changes) is None
    joint = with_changes(WITH_LEARNER, changes)
    assert roles_of(joint) == {1: PeerRole.OUTGOING_VOTER, 2: VOTER, 3: VOTER, 4: PeerRole.INCOMING_VOTER}
    assert joint.joint and joint.epoch == RegionEpoch(3, 9)
    after = without_joint(joint)
    assert roles_of(after) == {2: VOTER, 3: VOTER, 4: VOTER}
    assert after.epoch == RegionEpoch(3, 11) and not after.joint
    state = conf_state_of(joint)
    assert (state.voters, state.voters_outgoing) == ((20, 30, 40), (10, 20, 30))


def test_a_single_change_needs_no_joint_configuration() -> None:
    """`conf_ver` rises by the number of changes."""
    added = with_changes(THREE, (change(ADD, 4, 41),))
    assert added.peers[-1] == Peer(PeerId(41), StoreId(4), LEARNER) and added.epoch == RegionEpoch(3, 8)
    assert roles_of(with_changes(WITH_LEARNER, (change(PROMOTE, 4),)))[4] is VOTER
    assert roles_of(with_changes(THREE, (change(REMOVE, 2),))) == {1: VOTER, 3: VOTER}
    assert roles_of(with_changes(THREE, (change(DEMOTE, 2),)))[2] is LEARNER
    assert (THREE.start, THREE.end, THREE.id) == (added.start, added.end, added.id)


def test_changes_that_already_apply_are_left_out() -> None:
    joint = with_changes(WITH_LEARNER, (change(PROMOTE, 4), change(REMOVE, 1)))
    assert remaining_changes(joint, (change(PROMOTE, 4), change(REMOVE, 1))) == (change(REMOVE, 1),), (
        "store 1 still has its outgoing vote, so the removal remains to be done"
    )
    assert remaining_changes(without_joint(joint), (change(PROMOTE, 4), change(REMOVE, 1))) == ()
    assert remaining_changes(WITH_LEARNER, (change(ADD, 4), change(DEMOTE, 4))) == ()
    assert remaining_changes(THREE, (change(ADD, 4),)) == (change(ADD, 4),)


def test_a_change_needs_a_majority_of_every_configuration() -> None:
    joint = with_changes(WITH_LEARNER, (change(PROMOTE, 4), change(REMOVE, 1)))
    assert takes_vote_of(PeerId(10), joint) and not takes_vote_of(PeerId(20), joint)
    assert takes_vote_of(PeerId(10), with_changes(THREE, (change(DEMOTE, 1),)))
    assert quorum_fault(joint, {PeerId(20), PeerId(30)}) is None, (
        "two voters of the old and two of the new configuration are enough"
    )
    missing = quorum_fault(joint, {PeerId(10), PeerId(20)})
    assert missing is not None and missing.why is ChangeRefusalReason.QUORUM and "[3, 4]" in missing.text
    old_set = quorum_fault(joint, {PeerId(20), PeerId(40)})
    assert old_set is not None and "[1, 3]" in old_set.text
    two = with_changes(THREE, (change(REMOVE, 1),))
    assert quorum_fault(two, {PeerId(20)}) is not None, "one of two voters is not a majority"


# ---- Raft's view ----------------------------------------------------------------------------------------------------


def all_steps(one: Region) -> Iterator[tuple[PeerChange, ...]]:
    singles = [change(kind, store, 100 + store) for kind in PeerChangeKind for store in range(1, 7)]
    singles = [
        PeerChange(single.kind, single.store_id, peer.id) if (peer := one.peer_on(single.store_id)) else single
        for single in singles
    ]
    for single in singles:
        yield (single,)
    for first in singles:
        for second in singles:
            yield (first, second)


@pytest.mark.slow
@given(st.lists(st.integers(0, 10_000), max_size=6), st.booleans())
def test_raft_and_region_agree_on_the_configuration_after_any_changes(choices: list[int], skip_leaving: bool) -> None:
    """The roles of the peers describe the whole Raft configuration, even a joint one. So the configuration can be
    restored from the roles of the peers."""
    one = region(VOTER, VOTER, VOTER)
    tracker = Tracker(10, 0)
    tracker.switch(*restore(tracker, 1, conf_state_of(one)))
    for choice in choices:
        if one.joint:
            tracker.switch(*apply_change(tracker, 1, ConfChangeV2()))
            one = without_joint(one)
        steps = [step for step in all_steps(one) if change_fault(one, step) is None]
        step = steps[choice % len(steps)]
        tracker.switch(*apply_change(tracker, 1, ConfChangeV2(changes=raft_changes(step))))
        before, one = one, with_changes(one, step)
        state = conf_state_of(one)
        assert same_conf_state(tracker.config.conf_state(), state)
        assert is_possible(state)
        assert one.epoch.conf_ver == before.epoch.conf_ver + len(step)
        again = Tracker(10, 0)
        again.switch(*restore(again, 1, state))
        assert again.config == tracker.config, "a restart must restore exactly this configuration"


# ---- removed replicas -----------------------------------------------------------------------------------------------


def test_only_a_newer_description_without_the_peer_proves_its_removal() -> None:
    removed = with_changes(THREE, (change(REMOVE, 1),))
    assert was_removed(PeerId(10), THREE, removed)
    assert not was_removed(PeerId(20), THREE, removed)
    assert not was_removed(PeerId(10), removed, THREE), "an older description proves nothing"
    assert not was_removed(PeerId(40), with_changes(removed, (change(ADD, 4),)), removed), (
        "the older description lacks peer 40, which was added later"
    )


def test_a_tombstone_keeps_the_range_and_allows_newer_replicas() -> None:
    removed = with_changes(THREE, (change(REMOVE, 1),))
    mark = tombstone_of(THREE, removed, StoreId(1), RegionState.TOMBSTONE)
    assert mark.epoch == removed.epoch and mark.state is RegionState.TOMBSTONE
    assert (mark.start, mark.end) == (b"c", b"p") and mark.peer_on(StoreId(1)) is None
    back = with_changes(removed, (change(ADD, 1, 77),))
    late = tombstone_of(THREE, back, StoreId(1), RegionState.TOMBSTONE)
    assert THREE.epoch < late.epoch < back.epoch, "the tombstone of the old replica must allow the new replica"
    assert late.peer_on(StoreId(1)) is None


def test_the_maximum_of_replicas_limits_only_additions() -> None:
    """Group 0 has a replica on every store. Removing a replica must always be possible."""
    many = region(*[VOTER] * (PEERS_MAX + 3))
    add = change(ADD, PEERS_MAX + 4)
    assert change_fault(many, (add,)) is not None
    assert change_fault(many, (add,), peers_max=256) is None
    assert change_fault(many, (change(DEMOTE, 2),)) is None
