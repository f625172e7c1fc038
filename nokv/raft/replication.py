"""Log replication: proposals, appends and their responses, commits and heartbeats (paper 5.3, 5.4.2).

- A leader only appends to its log.
- An index is committed by counting only if its entry belongs to the leader's term.
- A follower acknowledges an index only if its log equals the leader's log up to this index.
- The commit index never decreases.
- A follower whose disk has lost acknowledged entries gets them again.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, NoReturn

from nokv.proto.ids import LogIndex, PeerId
from nokv.proto.raft import NO_PEER, Entry, EntryType, Message, MessageType
from nokv.raft import election, membership, reads, snapshot
from nokv.raft.errors import ProposalDropped, StorageReadError
from nokv.raft.peers.progress import Flow, Progress
from nokv.raft.roles import Role
from nokv.raft.sizes import payload_bytes

if TYPE_CHECKING:
    from nokv.raft.core import Raft

Payload = tuple[EntryType, bytes]
"""An entry that has no index yet."""


# ---- the leader: proposals -------------------------------------------------------------------------------------------


def on_proposal(raft: Raft, message: Message) -> None:
    """Append entries that this node's owner or a follower proposes.

    Raises:
        ProposalDropped: the proposal was refused.
    """
    leader = raft.leading
    if raft.id not in raft.tracker.progress:
        raise ProposalDropped  # The leader was removed from the configuration.
    if leader.transferee:
        if raft.sink is not None:
            raft.sink.debug(
                f"{raft.id:x} [term {raft.term}] transfer leadership to {leader.transferee:x} is in progress; "
                "dropping proposal"
            )
        raise ProposalDropped
    normal = EntryType.NORMAL
    payloads: list[Payload] = []
    for position, entry in enumerate(message.entries):
        payloads.append((normal, entry.data) if entry.type is normal else membership.admit(raft, entry, position))
    if not append(raft, payloads):
        raise ProposalDropped
    broadcast(raft)


def append(raft: Raft, payloads: Sequence[Payload]) -> bool:
    """Append entries in this term. Returns False if too many bytes are uncommitted."""
    term = raft.term
    last = raft.log.last_index()
    entries: list[Entry] = []
    size_bytes = 0
    for kind, data in payloads:
        last = LogIndex(last + 1)
        entries.append(Entry(term, last, kind, data))
        size_bytes += len(data)
    if not _reserve_uncommitted(raft, size_bytes):
        return False
    # The leader's own copy counts toward the quorum only when it is durable. At that point the leader sends an
    # acknowledgement to itself.
    raft.send(MessageType.APP_RESP, raft.id, index=raft.log.append(entries))
    return True


def _reserve_uncommitted(raft: Raft, size_bytes: int) -> bool:
    leader = raft.leading
    limit = raft.config.max_uncommitted_entries_size
    # If there are no uncommitted entries, one proposal of any size is accepted. Empty entries are always accepted: the
    # owner's limit must not stop a leader from starting its term or from leaving a joint configuration.
    if limit and leader.uncommitted_bytes > 0 and size_bytes > 0 and leader.uncommitted_bytes + size_bytes > limit:
        if raft.sink is not None:
            raft.sink.warning(
                f"{raft.id:x} appending new entries to log would exceed uncommitted entry size limit; dropping proposal"
            )
        return False
    leader.uncommitted_bytes += size_bytes
    return True


def release_uncommitted(raft: Raft, size_bytes: int) -> None:
    """Reduce the size of uncommitted entries after entries were applied. Entries of an earlier leader were never
    counted, so the subtraction stops at 0."""
    leader = raft.leading
    leader.uncommitted_bytes = max(leader.uncommitted_bytes - size_bytes, 0)


# ---- the leader: sending ---------------------------------------------------------------------------------------------


def broadcast(raft: Raft) -> None:
    """Send new entries, or a new commit index, to all peers."""
    own = raft.id
    for peer, progress in raft.tracker.progress.items():
        if peer != own:
            send_append(raft, peer, progress)


def send_append(raft: Raft, peer: PeerId, progress: Progress, *, if_empty: bool = True) -> bool:
    """Send the next entries, or a snapshot if they are compacted. Returns whether anything was sent."""
    if progress.paused:
        return False
    log = raft.log
    previous = progress.next - 1
    has_all = previous == log.last_index()
    if has_all and not if_empty:
        return False
    entries: list[Entry] = []
    try:
        log_term = log.term(previous)
        # If the window is full, only an empty append may be sent. The empty append prevents a stall if all appends in
        # flight were lost: the peer rejects it, and the leader then sends the entries again.
        if not has_all and (progress.flow is not Flow.REPLICATE or not progress.inflights.full):
            entries = log.entries(progress.next, raft.config.max_size_per_msg)
    except StorageReadError:
        return snapshot.send(raft, peer, progress)
    if not entries and not if_empty:
        return False
    raft.post(
        Message(
            type=MessageType.APP,
            to=peer,
            sender=raft.id,
            term=raft.term,
            log_term=log_term,
            index=LogIndex(previous),
            entries=tuple(entries),
            commit=log.committed,
        )
    )
    progress.sent_entries(len(entries), payload_bytes(entries) if entries else 0)
    progress.sent_commit(log.committed)
    return True


def tick(raft: Raft) -> None:
    """Handle one tick of a leader."""
    leader = raft.leading
    config = raft.config
    leader.heartbeat_elapsed += 1
    raft.election_elapsed += 1
    if raft.election_elapsed >= config.election_tick:
        raft.election_elapsed = 0
        if config.check_quorum:
            check_quorum(raft)
        if raft.role is not Role.LEADER:
            return
        if (
            leader.transferee
        ):  # The target did not become leader within an election timeout, so this node continues to lead (thesis 3.10).
            leader.declined[leader.transferee] += 1
            leader.transferee = NO_PEER
    if leader.heartbeat_elapsed >= config.heartbeat_tick:
        leader.heartbeat_elapsed = 0
        broadcast_heartbeat(raft, leader.reads.last_context())


def check_quorum(raft: Raft) -> None:
    """Step down if no quorum was active since the last call (thesis 6.2)."""
    if not raft.tracker.quorum_active():
        if raft.sink is not None:
            raft.sink.warning(f"{raft.id:x} stepped down to follower since quorum is not active")
        election.become_follower(raft, raft.term, NO_PEER)
    for peer, progress in raft.tracker.progress.items():
        if peer != raft.id:
            progress.begin_period()


def broadcast_heartbeat(raft: Raft, context: bytes) -> None:
    """Send heartbeats. The responses to heartbeats confirm the read with this context and all earlier reads."""
    committed = raft.log.committed
    own = raft.id
    for peer, progress in raft.tracker.progress.items():
        if peer == own:
            continue
        # Limit the commit index to the peer's match index, because the peer's log may differ after that index.
        commit = min(LogIndex(progress.match), committed)
        raft.post(
            Message(type=MessageType.HEARTBEAT, to=peer, sender=own, term=raft.term, commit=commit, context=context)
        )
        progress.sent_commit(commit)


# ---- the leader: answers ---------------------------------------------------------------------------------------------


def on_append_response(raft: Raft, message: Message) -> None:
    """Handle the response of a peer, or of this node's own storage, that has stored or refused entries."""
    progress = raft.tracker.progress.get(message.sender)
    if progress is None:
        return
    progress.recent_active = True
    if message.reject:
        _on_rejection(raft, message, progress)
    elif progress.acked(message.index) or (0 < progress.match == message.index and progress.flow is Flow.PROBE):
        # A response with index 0 is not an acknowledgement. A peer sends it only to report its term
        # (`Raft._answer_old_term`), after a delayed message that this node sent as the leader of an older term.
        _on_ack(raft, message, progress)


def _on_rejection(raft: Raft, message: Message, progress: Progress) -> None:
    """Handle a rejected append. The logs differ at `message.index`. The peer's hint is the last index at which they
    may agree."""
    peer = message.sender
    sink = raft.sink
    if sink is not None:
        sink.debug(
            f"{raft.id:x} received MsgAppResp(rejected, hint: (index {message.reject_hint}, term {message.log_term})) "
            f"from {peer:x} for index {message.index}"
        )
    hint = message.reject_hint
    if message.log_term > 0:
        hint, _ = raft.log.find_conflict_by_term(hint, message.log_term)
    if progress.lost(message.index, hint) or progress.rejected(message.index, hint):
        if sink is not None:
            sink.debug(f"{raft.id:x} decreased progress of {peer:x} to [{progress.describe()}]")
        if progress.flow is Flow.REPLICATE:
            progress.become_probe()
        send_append(raft, peer, progress)


def _on_ack(raft: Raft, message: Message, progress: Progress) -> None:
    peer = message.sender
    log = raft.log
    if progress.flow is Flow.PROBE:
        progress.become_replicate()
    elif progress.flow is Flow.REPLICATE:
        progress.inflights.free_to(message.index)
    elif progress.match + 1 >= log.first_index():
        # The peer was waiting for a snapshot, but the leader's log now has all entries that the peer lacks. So resume
        # replication, even if the peer has caught up with another snapshot than the leader has sent.
        if raft.sink is not None:
            raft.sink.debug(
                f"{raft.id:x} recovered from needing snapshot, resumed sending replication messages to {peer:x} "
                f"[{progress.describe()}]"
            )
        progress.become_probe()
        progress.become_replicate()
    own = peer == raft.id
    if progress.match > log.committed and maybe_commit(raft):
        reads.release_early(raft)
        broadcast(raft)
    elif not own and progress.wants_commit(log.committed):
        send_append(raft, peer, progress)
    if not own:
        # The acknowledgement has made room in the window, perhaps for several appends.
        while send_append(raft, peer, progress, if_empty=False):
            pass
        election.finish_transfer_if_caught_up(raft, peer, progress)


def on_heartbeat_response(raft: Raft, message: Message) -> None:
    """Handle the response to a heartbeat: send missing entries to the peer, and count the response for
    waiting reads."""
    peer = message.sender
    progress = raft.tracker.progress.get(peer)
    if progress is None:
        return
    progress.recent_active = True
    progress.paused_after_append = False
    # A peer in state PROBE gets an append even if it lacks no entries, because only the response to an append moves the
    # peer to REPLICATE.
    if progress.match < raft.log.last_index() or progress.flow is Flow.PROBE:
        send_append(raft, peer, progress)
    if message.context:
        reads.on_ack(raft, peer, message.context)


def maybe_commit(raft: Raft) -> bool:
    """Commit the entries that a quorum has, if the last one belongs to this term (paper 5.4.2, figure 8). Returns
    whether the commit index has moved."""
    log = raft.log
    index = raft.tracker.committed()
    return index > log.committed and log.term_or_zero(index) == raft.term and log.commit_to(index)


def unreachable(raft: Raft, peer: PeerId) -> None:
    """Handle the report that a message could not be delivered. Appends to this peer may be lost."""
    progress = raft.tracker.progress.get(peer)
    if raft.role is not Role.LEADER or progress is None:
        return
    if progress.flow is Flow.REPLICATE:
        progress.become_probe()
    if raft.sink is not None:
        raft.sink.debug(
            f"{raft.id:x} failed to send message to {peer:x} because it is unreachable [{progress.describe()}]"
        )


# ---- the follower ----------------------------------------------------------------------------------------------------


def on_append(raft: Raft, message: Message) -> None:
    """Handle entries from the leader."""
    raft.election_elapsed = 0
    raft.lead = message.sender
    log = raft.log
    leader = message.sender
    previous = message.index
    if previous < log.committed:
        # The append is outdated, because the entries up to the commit index are already in the log.
        raft.send(MessageType.APP_RESP, leader, index=log.committed)
        return
    if not log.matches(message.log_term, previous):
        if raft.sink is not None:
            raft.sink.debug(
                f"{raft.id:x} [logterm: {log.term_or_zero(previous)}, index: {previous}] rejected MsgApp "
                f"[logterm: {message.log_term}, index: {previous}] from {leader:x}"
            )
        hint = min(previous, log.last_index())
        hint, hint_term = log.find_conflict_by_term(hint, message.log_term)
        raft.send(MessageType.APP_RESP, leader, log_term=hint_term, index=previous, reject=True, reject_hint=hint)
        return
    entries = message.entries
    last_new = LogIndex(previous + len(entries))
    new_from = log.find_conflict(entries)
    if new_from is not None:
        log.append(entries[new_from:])
    log.commit_to(min(message.commit, last_new))
    raft.send(MessageType.APP_RESP, leader, index=last_new)


def on_heartbeat(raft: Raft, message: Message) -> None:
    """Handle a heartbeat."""
    raft.election_elapsed = 0
    raft.lead = message.sender
    log = raft.log
    commit = message.commit
    if not learn_commit(raft, commit):
        # This node may have lost acknowledged entries. A rejection makes the leader probe the log. The rejection names
        # `commit + 1`, because the leader ignores rejections of acknowledged entries as outdated.
        raft.send(
            MessageType.APP_RESP, message.sender, index=LogIndex(commit + 1), reject=True, reject_hint=log.last_index()
        )
    raft.send(MessageType.HEARTBEAT_RESP, message.sender, context=message.context)


def learn_commit(raft: Raft, commit: LogIndex) -> bool:
    """Commit up to an index that this follower has acknowledged to its leader. Returns False without any change if the
    log may not have the leader's entry at this index.

    If the disk has lost its last writes, the log may end before `commit`, or again contain old entries that the leader
    had replaced. The second case is ruled out if the last entry has the leader's term.
    """
    log = raft.log
    if commit > log.committed:
        last_term, last = log.last_id()
        if commit > last or last_term < raft.term:
            return False
        log.commit_to(commit)
    return True


def on_append_as_candidate(raft: Raft, message: Message) -> None:
    """Follow the node that was elected, and handle its message."""
    election.become_follower(raft, message.term, message.sender)
    on_append(raft, message)


def on_heartbeat_as_candidate(raft: Raft, message: Message) -> None:
    """Follow the node that was elected, and handle its message."""
    election.become_follower(raft, message.term, message.sender)
    on_heartbeat(raft, message)


def forward_proposal(raft: Raft, message: Message) -> None:
    """Forward a proposal to the leader.

    Raises:
        ProposalDropped: no leader is known, or forwarding is disabled.
    """
    if not raft.lead:
        drop_proposal(raft, message)
    if raft.config.disable_proposal_forwarding:
        if raft.sink is not None:
            raft.sink.info(f"{raft.id:x} not forwarding to leader {raft.lead:x} at term {raft.term}; dropping proposal")
        raise ProposalDropped
    # Forward only the fields of a proposal, because the other fields were not checked.
    raft.post(Message(type=MessageType.PROP, to=raft.lead, sender=message.sender, entries=message.entries))


def drop_proposal(raft: Raft, _message: Message) -> NoReturn:
    """Refuse a proposal, because there is no leader.

    Raises:
        ProposalDropped: always.
    """
    if raft.sink is not None:
        raft.sink.info(f"{raft.id:x} no leader at term {raft.term}; dropping proposal")
    raise ProposalDropped
