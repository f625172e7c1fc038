"""Membership changes: which stores have a replica of a region, and with which role.

If several voters changed at once, the old and the new configuration could have majorities without a common voter. So a
step changes one voter, or it goes through a *joint* configuration, in which both majorities must agree (Raft thesis,
section 4.3). For example, a replica is replaced in one joint step.

- A replica is added as a learner and promoted when it has caught up. A voter without data could make the region lose
  its quorum.
- conf_ver rises by the number of replicas whose role changes, and again when a joint configuration ends.
- The leader is never removed or demoted. A leader that is to be removed transfers its leadership first.
- A step is refused if the voters that currently respond would be no majority after the step.
- Peer ids are never used again. The tombstone of a removed replica has an epoch, and only a newer description
  of the region can give the store another replica, with another peer id.
- The functions are pure: the same region and changes give the same result on every replica.

nokv.workers.region_changes proposes and applies membership changes; nokv.raft.peers.confchange has Raft's own rules.
"""

from collections import Counter
from collections.abc import Container, Sequence, Set
from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.ids import PeerId, StoreId
from nokv.proto.raft import ConfChangeSingle, ConfChangeType, ConfState
from nokv.proto.region import JOINT_ROLES, Peer, PeerRole, Region, RegionEpoch, RegionState
from nokv.proto.replication.region_changes import ChangeRefusalReason, PeerChange, PeerChangeKind

PEERS_MAX: Final = 9
"""Maximum number of replicas of a region, including learners. The leader sends every entry to each replica."""

_ADD = PeerChangeKind.ADD_LEARNER
_PROMOTE = PeerChangeKind.PROMOTE
_REMOVE = PeerChangeKind.REMOVE
_DEMOTE = PeerChangeKind.DEMOTE
_NEW_VOTERS: Final = (PeerRole.VOTER, PeerRole.INCOMING_VOTER)
_OLD_VOTERS: Final = (PeerRole.VOTER, PeerRole.OUTGOING_VOTER, PeerRole.DEMOTING_VOTER)

_RAFT_TYPES: Final = {
    _ADD: ConfChangeType.ADD_LEARNER,
    _PROMOTE: ConfChangeType.ADD_VOTER,
    _REMOVE: ConfChangeType.REMOVE,
    _DEMOTE: ConfChangeType.ADD_LEARNER,
}


class Fault(Struct, frozen=True):
    """The reason why a change is refused: a code for programs, and a text."""

    why: ChangeRefusalReason
    text: str


def remaining_changes(region: Region, changes: Sequence[PeerChange]) -> tuple[PeerChange, ...]:
    """The changes that still have an effect on the region."""
    left = []
    for change in changes:
        peer = region.peer_on(change.store_id)
        role = None if peer is None else peer.role
        done = {
            _ADD: role is not None,
            _PROMOTE: role in _NEW_VOTERS,
            _REMOVE: role is None,
            _DEMOTE: role is PeerRole.LEARNER,
        }
        if not done[change.kind]:
            left.append(change)
    return tuple(left)


def change_fault(region: Region, changes: Sequence[PeerChange], *, peers_max: int = PEERS_MAX) -> Fault | None:
    """The reason why these changes cannot be made to this region in one step, even if all stores are available. None
    if they can."""
    if region.joint:
        return Fault(ChangeRefusalReason.PENDING, "the region is in a joint configuration, which its leader ends soon")
    if not changes:
        return Fault(ChangeRefusalReason.IMPOSSIBLE, "the request contains no change")
    stores = [change.store_id for change in changes]
    if len(set(stores)) < len(stores):
        return Fault(ChangeRefusalReason.IMPOSSIBLE, f"store {Counter(stores).most_common(1)[0][0]} is named twice")
    for change in changes:
        text = _fault_of(region.peer_on(change.store_id), change)
        if text:
            return Fault(ChangeRefusalReason.IMPOSSIBLE, text)
    added = sum(change.kind is _ADD for change in changes)
    if added and len(changes) > 1:
        return Fault(ChangeRefusalReason.IMPOSSIBLE, "the request also adds a learner: send that change alone")
    if added and len(region.peers) >= peers_max:
        return Fault(ChangeRefusalReason.IMPOSSIBLE, f"the region has reached the limit of {peers_max} replicas")
    after = with_changes(region, changes)
    if not any(peer.role in _NEW_VOTERS for peer in after.peers):
        return Fault(ChangeRefusalReason.IMPOSSIBLE, "no voter would be left")
    if len(changes) > 1 and not after.joint:
        return Fault(ChangeRefusalReason.IMPOSSIBLE, "none of the changes affects a voter: send each change alone")
    return None


def _fault_of(peer: Peer | None, change: PeerChange) -> str:
    store = f"store {change.store_id}"
    if change.store_id < 1:
        return f"store id {change.store_id} is below 1"
    if change.kind is _ADD:
        return f"{store} has a replica already" if peer is not None else ""
    if peer is None:
        return f"{store} has no replica"
    if change.kind is _PROMOTE and peer.role is not PeerRole.LEARNER:
        return f"the replica on {store} is not a learner"
    if change.kind is _DEMOTE and peer.role is not PeerRole.VOTER:
        return f"the replica on {store} is not a voter"
    return ""


def is_majority(region: Region, store_ids: Container[StoreId]) -> bool:
    """Whether the replicas on these stores can commit entries without the other replicas."""
    return quorum_fault(region, {peer.id for peer in region.peers if peer.store_id in store_ids}) is None


def quorum_fault(after: Region, answering: Set[PeerId]) -> Fault | None:
    """The reason why the replicas in `answering` are not a quorum of `after`, or None if they are. A joint region needs
    both majorities."""
    for roles in (_NEW_VOTERS, _OLD_VOTERS):
        voters = [peer for peer in after.peers if peer.role in roles]
        there = sum(peer.id in answering for peer in voters)
        if there <= len(voters) // 2:
            silent = sorted(peer.store_id for peer in voters if peer.id not in answering)
            text = f"only {there} of {len(voters)} voters would be available: no answer from stores {silent}"
            return Fault(ChangeRefusalReason.QUORUM, text)
    return None


def takes_vote_of(peer_id: PeerId, after: Region) -> bool:
    """Whether a replica has no vote in `after`, or loses it when the joint configuration ends."""
    peer = after.peer(peer_id)
    return peer is None or peer.role not in _NEW_VOTERS


# ---- steps ----------------------------------------------------------------------------------------------------------


def with_changes(region: Region, changes: Sequence[PeerChange]) -> Region:
    """The region after one step, joint if the step has several changes. REQUIRES: `change_fault` returned None.

    Existing replicas keep their order, and new replicas are last.
    """
    assert not region.joint
    by_store = {change.store_id: change for change in changes}
    joint = len(changes) > 1
    peers = []
    for peer in region.peers:
        change = by_store.get(peer.store_id)
        after = peer if change is None else _changed(peer, change.kind, joint=joint)
        if after is not None:
            peers.append(after)
    peers += [Peer(change.peer_id, change.store_id, PeerRole.LEARNER) for change in changes if change.kind is _ADD]
    return _with(region, peers, len(changes))


def _changed(peer: Peer, kind: PeerChangeKind, *, joint: bool) -> Peer | None:
    voter = peer.role is PeerRole.VOTER
    if kind is _PROMOTE:
        return msgspec.structs.replace(peer, role=PeerRole.INCOMING_VOTER if joint else PeerRole.VOTER)
    if kind is _DEMOTE:
        return msgspec.structs.replace(peer, role=PeerRole.DEMOTING_VOTER if joint else PeerRole.LEARNER)
    assert kind is _REMOVE
    return msgspec.structs.replace(peer, role=PeerRole.OUTGOING_VOTER) if joint and voter else None


def without_joint(region: Region) -> Region:
    """The region after its joint configuration has ended. REQUIRES: the region is joint."""
    assert region.joint
    peers = []
    for peer in region.peers:
        if peer.role is PeerRole.OUTGOING_VOTER:
            continue
        role = {PeerRole.INCOMING_VOTER: PeerRole.VOTER, PeerRole.DEMOTING_VOTER: PeerRole.LEARNER}
        peers.append(msgspec.structs.replace(peer, role=role.get(peer.role, peer.role)))
    return _with(region, peers, sum(peer.role in JOINT_ROLES for peer in region.peers))


def _with(region: Region, peers: Sequence[Peer], changed: int) -> Region:
    epoch = RegionEpoch(region.epoch.version, region.epoch.conf_ver + changed)
    return msgspec.structs.replace(region, peers=tuple(peers), epoch=epoch)


# ---- for Raft -------------------------------------------------------------------------------------------------------


def raft_changes(changes: Sequence[PeerChange]) -> tuple[ConfChangeSingle, ...]:
    """The changes as Raft expects them. REQUIRES: each change has a peer id."""
    assert all(change.peer_id > 0 for change in changes)
    return tuple(ConfChangeSingle(_RAFT_TYPES[change.kind], change.peer_id) for change in changes)


def conf_state_of(region: Region) -> ConfState:
    """The Raft configuration that corresponds to the replicas of a region."""

    def ids(*roles: PeerRole) -> tuple[PeerId, ...]:
        return tuple(sorted(peer.id for peer in region.peers if peer.role in roles))

    if not region.joint:
        return ConfState(voters=ids(PeerRole.VOTER), learners=ids(PeerRole.LEARNER))
    return ConfState(
        voters=ids(*_NEW_VOTERS),
        learners=ids(PeerRole.LEARNER),
        voters_outgoing=ids(*_OLD_VOTERS),
        learners_next=ids(PeerRole.DEMOTING_VOTER),
        auto_leave=True,
    )


# ---- removed replicas -----------------------------------------------------------------------------------------------


def was_removed(peer_id: PeerId, known: Region, newer: Region) -> bool:
    """Whether `newer` proves that the replica was removed. `known` is the replica's own description of the region."""
    return newer.id == known.id and newer.epoch > known.epoch and newer.peer(peer_id) is None


def without_peers(region: Region) -> Region:
    """The description that proves that a merged region has no replicas any more."""
    epoch = RegionEpoch(region.epoch.version + 1, region.epoch.conf_ver)
    return msgspec.structs.replace(region, epoch=epoch, peers=())


def tombstone_of(known: Region, newer: Region, store_id: StoreId, state: RegionState) -> Region:
    """The tombstone of a replica that is no longer in `newer`. The tombstone has the range of `known` and an epoch.

    Only a description with a higher epoch can give the store a new replica of the region. If `newer` already contains a
    new replica of the store, with another peer id, the tombstone gets an epoch just before the epoch of `newer`, so
    that the new replica is allowed. This epoch is still above the epoch of `known`, because removing and adding a
    replica have each raised conf_ver.
    """
    epoch = newer.epoch
    if newer.peer_on(store_id) is not None:
        epoch = RegionEpoch(epoch.version, epoch.conf_ver - 1)
    assert epoch > known.epoch
    peers = tuple(peer for peer in newer.peers if peer.store_id != store_id)
    return msgspec.structs.replace(known, epoch=epoch, peers=peers, state=state)
