"""Planted bugs of membership changes."""

from collections.abc import Mapping, Sequence
from typing import Any
from unittest.mock import patch

import msgspec

from nokv.proto.ids import StoreId
from nokv.proto.region import Peer, Region, RegionEpoch, RegionState
from nokv.raft.peers import quorum
from nokv.region import membership
from nokv.region.membership import tombstone_of
from nokv.workers.region_changes import replica_removal
from tests.sim.mutants.kinds import Patches, mutant


@mutant(faults="joint-cut,change-members", workload="registers")
def old_majority_not_asked() -> Patches:
    """In a joint configuration only the new voters decide, although the old voters may elect another leader."""

    def committed(voters: quorum.Joint, acked: Mapping[Any, Any]) -> Any:
        return quorum.majority_committed(voters[0], acked)

    def vote(voters: quorum.Joint, votes: Mapping[Any, bool]) -> quorum.VoteResult:
        return quorum.majority_vote(voters[0], votes)

    return [
        patch("nokv.raft.peers.tracker.joint_committed", committed),
        patch("nokv.raft.peers.tracker.joint_vote", vote),
        patch("nokv.raft.reads.joint_vote", vote),
    ]


@mutant(faults="change-members", workload="registers")
def members_change_without_a_new_epoch() -> Patches:
    """The members of a region change without a new conf_ver, so it is unknown which of two descriptions of the region
    is newer."""

    def patched(region: Region, peers: Sequence[Peer], _changed: int) -> Region:
        return msgspec.structs.replace(region, peers=tuple(peers))

    return [patch.object(membership, "_with", patched)]


@mutant(faults="change-members", workload="registers", seconds=5)
def tombstone_without_an_epoch() -> Patches:
    """The tombstone of a removed replica has no epoch, so it does not show which descriptions of the
    region are newer."""

    def patched(known: Region, newer: Region, store_id: StoreId, state: RegionState) -> Region:
        return msgspec.structs.replace(tombstone_of(known, newer, store_id, state), epoch=RegionEpoch(0, 0))

    return [patch.object(replica_removal, "tombstone_of", patched)]


@mutant(faults="change-members", workload="registers", seconds=5)
def removal_never_heard_of() -> Patches:
    """A removed replica ignores the notice of its removal and is not deleted."""
    return [patch.object(replica_removal.ReplicaRemovals, "receive", lambda *_given: True)]
