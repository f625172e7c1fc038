"""Log entries that change the members of a Raft group: the leader proposes them, and each replica applies them.

Regions and group 0 use the same entries.

- An entry contains the resulting members. An entry is invalid if it was made for another epoch, or if the
  region's current members do not allow the change. All replicas refuse an invalid entry in the same way, and do
  not pass it to Raft.
- A replica does not apply its own removal. The replica stops before the entry that removes it, until it has
  proof that the other members durably know of the removal (replica_removal.py). As long as the other members
  could forget the removal, they may still need the vote of the removed replica.
- The description and the applied index are written in one transaction. After a restart, Raft uses the
  configuration that belongs to this description, even if the log contains later changes.
"""

from collections.abc import Sequence

import msgspec

from nokv.proto.frame import encode_body
from nokv.proto.ids import GROUP_ZERO, PeerId
from nokv.proto.raft import ConfChangeV2, Entry, decode_conf_change
from nokv.proto.region import Region, RegionState
from nokv.proto.replication.command import EntryError
from nokv.proto.replication.region_changes import PeerChange, PeerChangeContext, decode_changed
from nokv.raft import ConfChangeError, ProposalDropped, RawNode
from nokv.region.membership import conf_state_of, raft_changes, with_changes, without_joint
from nokv.runtime.fault_sites import site
from nokv.storage.engine import Engine
from nokv.storage.raft_log import RaftLog
from nokv.workers.replica.proposals import Proposals
from nokv.workers.state.stored_state import write_region


def propose_change(region: Region, changes: Sequence[PeerChange], node: RawNode, proposals: Proposals) -> bool:
    """Propose a membership change. Returns False if Raft currently accepts no change. REQUIRES: the replica leads, and
    the rules allow the change."""
    after = with_changes(region, changes)
    sequence = proposals.pipeline.next_sequence()
    context = PeerChangeContext(proposals.incarnation, sequence, region.epoch, tuple(changes), after.peers, after.epoch)
    try:
        node.propose_conf_change(ConfChangeV2(changes=raft_changes(changes), context=encode_body(context)))
    except ProposalDropped:
        return False
    return True


def apply_change(entry: Entry, region: Region, peer_id: PeerId, node: RawNode, engine: Engine) -> Region | None:
    """Apply a committed change to Raft and the open transaction, unless it removes this replica. Returns the region
    after the change, or None if the change is invalid."""
    site("members.change")
    try:
        change = decode_conf_change(entry.type, entry.data).as_v2()
        after = region_after(region, change)
        if removes(after, peer_id):
            return after
        node.apply_conf_change(change)  # this may read the log, so it precedes the write (see LogDamageError)
    except msgspec.DecodeError, EntryError, ConfChangeError:
        return None
    site("members.counted")
    write_region(engine, after)
    if change.leaves_joint:
        site("members.settled")
    else:
        site("members.changed")
    return after


def removes(after: Region, peer_id: PeerId) -> bool:
    """Whether the change that leads to `after` removes this replica, so that the replica must not apply it.

    A replica of group 0 does apply its own removal, because this replica is its store's only source of information
    about the cluster.
    """
    return after.id != GROUP_ZERO and after.peer(peer_id) is None


def region_after(region: Region, change: ConfChangeV2) -> Region:
    """The region after a committed change of its members.

    Raises:
        EntryError, msgspec.DecodeError: the change is invalid.
    """
    if region.state is RegionState.MERGING:
        raise EntryError(f"region {region.id} is frozen for a merge, which relies on its present members")
    if change.leaves_joint:
        if not region.joint:
            raise EntryError(f"region {region.id} is not in a joint configuration and cannot leave one")
        return without_joint(region)
    context = decode_changed(change.context)
    if context.epoch != region.epoch or region.joint:
        raise EntryError(f"the change of members was made for another epoch of region {region.id}")
    after = with_changes(region, context.changes)
    if (after.peers, after.epoch) != (context.peers, context.to_epoch) or raft_changes(
        context.changes
    ) != change.changes:
        raise EntryError(f"the members in the entry do not follow from region {region.id} and the changes")
    return after


def conf_state_at_start(log: RaftLog, region: Region, applied: int) -> None:
    """Set Raft's configuration to the members that belong to `applied`. A replica without data has no members yet."""
    if applied:
        log.set_conf_state(conf_state_of(region))
