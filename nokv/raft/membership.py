"""Configuration changes of a node: decides when a change may be proposed, and applies committed changes (thesis 4).

Two changes at the same time could lead to two majorities without a common voter.

- A leader accepts a change only after it has applied the previous one.
- A node uses the configuration of the last change that it applied, or of the last snapshot.
- If a joint configuration has auto_leave, every leader that finds it proposes to leave it.
"""

from typing import TYPE_CHECKING, Final

from nokv.proto.raft import (
    NO_INDEX,
    NO_PEER,
    NO_TERM,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    Message,
    MessageType,
    decode_conf_change,
)
from nokv.raft import election, reads, replication
from nokv.raft.describe import describe_conf_change
from nokv.raft.errors import ProposalDropped
from nokv.raft.peers import confchange
from nokv.raft.peers.tracker import Configuration, Tracker
from nokv.raft.roles import Role

if TYPE_CHECKING:
    from nokv.raft.core import Raft

_LEAVE_JOINT: Final = Entry(term=NO_TERM, index=NO_INDEX, type=EntryType.CONF_CHANGE_V2)


def is_promotable(raft: Raft) -> bool:
    """Whether this node may campaign: it is a voter, and no snapshot is about to replace its state."""
    progress = raft.tracker.progress.get(raft.id)
    return progress is not None and not progress.is_learner and not raft.log.has_snapshot()


def has_unapplied_change(raft: Raft) -> bool:
    """Whether a committed change is not applied yet. A campaign at such a time would use the old configuration."""
    log = raft.log
    if log.applied >= log.committed:
        return False
    page_bytes = raft.config.max_committed_size_per_ready or raft.config.max_size_per_msg
    # The owner may have applied and compacted more than the core knows, so skip compacted entries.
    first = max(log.applied + 1, log.first_index())
    return any(
        entry.type is not EntryType.NORMAL for page in log.pages(first, log.committed + 1, page_bytes) for entry in page
    )


def admit(raft: Raft, entry: Entry, position: int) -> replication.Payload:
    """Return the entry that the leader appends for a proposed change. An invalid change becomes an empty entry."""
    leader = raft.leading
    change = decode_conf_change(entry.type, entry.data)
    problem = _problem(raft, leader.pending_conf_index, change.as_v2())
    if problem and not raft.config.disable_conf_change_validation:
        if raft.sink is not None:
            raft.sink.info(
                f"{raft.id:x} ignoring conf change {describe_conf_change(change)} at config "
                f"{raft.tracker.config.describe()}: {problem}"
            )
        return EntryType.NORMAL, b""
    leader.pending_conf_index = raft.log.last_index() + position + 1
    return entry.type, entry.data


def _problem(raft: Raft, pending_index: int, change: ConfChangeV2) -> str:
    """The reason why a change may not be proposed now, or "" if it may."""
    joint = raft.tracker.config.joint
    leaves = not change.changes
    if pending_index > raft.log.applied:
        return f"possible unapplied conf change at index {pending_index} (applied to {raft.log.applied})"
    if joint and not leaves:
        return "must transition out of joint config first"
    if not joint and leaves:
        return "not in joint state; refusing empty conf change"
    return ""


def apply(raft: Raft, change: ConfChangeV2) -> ConfState:
    """Apply a committed change.

    Raises:
        ConfChangeError: the change is impossible. Nothing was changed.
    """
    if raft.log.has_snapshot():
        # A snapshot has arrived since the owner received this change, so `raft.tracker` already includes the change.
        # But the owner stores the result with this entry, and may crash before it stores the snapshot. So apply the
        # change to the configuration from before the snapshot, and return that result.
        before = raft.replaced
        assert before is not None
        before.switch(*confchange.apply_change(before, raft.log.last_index(), change))
        return before.config.conf_state()
    config, progress = confchange.apply_change(raft.tracker, raft.log.last_index(), change)
    raft.tracker.switch(config, progress)
    return _switched(raft)


def keep_before_snapshot(raft: Raft) -> None:
    """Keep the current configuration before a snapshot is restored. Changes that were handed out before the snapshot
    still use this configuration."""
    if not raft.log.has_snapshot():
        tracker = raft.tracker
        raft.replaced = Tracker(
            tracker.max_inflight_msgs, tracker.max_inflight_bytes, tracker.config, dict(tracker.progress)
        )


def restore(raft: Raft, state: ConfState) -> ConfState:
    """Use a stored configuration.

    Raises:
        ConfChangeError: the configuration is impossible. Nothing was changed.
    """
    empty = Tracker(raft.tracker.max_inflight_msgs, raft.tracker.max_inflight_bytes)
    config, progress = confchange.restore(empty, raft.log.last_index(), state)
    raft.tracker.switch(config, progress)
    return _switched(raft)


def _switched(raft: Raft) -> ConfState:
    tracker = raft.tracker
    config: Configuration = tracker.config
    if raft.sink is not None:
        raft.sink.info(f"{raft.id:x} switched to configuration {config.describe()}")
    state = config.conf_state()
    if raft.role is not Role.LEADER:
        return state
    own = tracker.progress.get(raft.id)
    if own is None or own.is_learner:
        # With `step_down_on_removal`, a removed leader steps down. Without `step_down_on_removal`, a removed leader
        # continues to replicate, without counting itself.
        if raft.config.step_down_on_removal:
            election.become_follower(raft, raft.term, NO_PEER)
        return state
    if replication.maybe_commit(raft):
        reads.release_early(raft)
        replication.broadcast(raft)
    else:
        for peer, progress in tracker.progress.items():
            if peer != raft.id:
                replication.send_append(raft, peer, progress, if_empty=False)
    if raft.leading.transferee not in tracker.voter_ids:
        raft.leading.transferee = NO_PEER
    return state


def leave_joint_if_due(raft: Raft) -> None:
    """Propose to leave the joint configuration, if it has auto_leave and its entry has been applied."""
    config = raft.tracker.config
    if not config.auto_leave or raft.role is not Role.LEADER or raft.log.applied < raft.leading.pending_conf_index:
        return
    # The proposal has no data, so the limit of uncommitted bytes never refuses it. During a leadership transfer the
    # proposal is refused. This leader or the next one proposes it again when it applies further entries.
    leave = Message(type=MessageType.PROP, sender=raft.id, entries=(_LEAVE_JOINT,))
    try:
        raft.step(leave)
    except ProposalDropped as dropped:
        if raft.sink is not None:
            raft.sink.debug(
                f"not initiating automatic transition out of joint configuration {config.describe()}: {dropped}"
            )
    else:
        if raft.sink is not None:
            raft.sink.info(f"initiating automatic transition out of joint configuration {config.describe()}")
