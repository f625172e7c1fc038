"""Linearizable reads without a log entry (thesis 6.4).

A read must see everything that was committed when it was requested, but a leader may not know that it has been
replaced.

- No read is answered before an entry of the current term is committed.
- With SAFE, a quorum must also respond to a heartbeat that was sent after the request.
- With LEASE_BASED, the check-quorum lease replaces these heartbeats.
"""

from typing import TYPE_CHECKING

from nokv.proto.ids import LogIndex, PeerId
from nokv.proto.raft import NO_PEER, Message, MessageType
from nokv.raft import replication
from nokv.raft.config import ReadOnly
from nokv.raft.peers.quorum import VoteResult, joint_vote
from nokv.raft.roles import ReadState

if TYPE_CHECKING:
    from nokv.raft.core import Raft


def on_request(raft: Raft, message: Message) -> None:
    """Handle a read of this node's owner or of a follower."""
    # A read waits for the first commit of this term even in a group with one node. The commit index is not synced, so
    # after a crash it may be too low.
    if _has_committed_in_term(raft):
        _start(raft, message)
    else:
        raft.leading.early_reads.append(message)


def release_early(raft: Raft) -> None:
    """Start reads that came before the first commit of the term, if the commit index has now reached an entry of the
    current term."""
    leader = raft.leading
    if leader.early_reads and _has_committed_in_term(raft):
        early = leader.early_reads
        leader.early_reads = []
        for message in early:
            _start(raft, message)


def on_ack(raft: Raft, peer: PeerId, context: bytes) -> None:
    """Handle the response of a peer to a heartbeat with the context of a read."""
    reads = raft.leading.reads
    acks = reads.ack(context, peer)
    if acks is not None and joint_vote(raft.tracker.config.voters, acks) is VoteResult.WON:
        for read in reads.confirm(context):
            _answer(raft, read.request, read.index)


def _has_committed_in_term(raft: Raft) -> bool:
    return raft.log.term_or_zero(raft.log.committed) == raft.term


def _start(raft: Raft, message: Message) -> None:
    if raft.config.read_only is ReadOnly.LEASE_BASED or raft.tracker.is_only_voter(raft.id):
        _answer(raft, message, raft.log.committed)
        return
    reads = raft.leading.reads
    context = message.entries[0].data
    reads.add(context, message, raft.log.committed)
    reads.ack(context, raft.id)
    replication.broadcast_heartbeat(raft, context)


def _answer(raft: Raft, request: Message, index: LogIndex) -> None:
    context = request.entries[0].data
    if request.sender in (NO_PEER, raft.id):
        raft.read_states.append(ReadState(index, context))
    else:
        raft.post(
            Message(
                type=MessageType.READ_INDEX_RESP,
                to=request.sender,
                sender=raft.id,
                term=raft.term,
                index=index,
                entries=request.entries,
            )
        )


def forward(raft: Raft, message: Message) -> None:
    """Forward a read to the leader."""
    if raft.lead:
        asker = message.sender or raft.id
        raft.post(Message(type=MessageType.READ_INDEX, to=raft.lead, sender=asker, entries=message.entries))
    elif raft.sink is not None:
        raft.sink.info(f"{raft.id:x} no leader at term {raft.term}; dropping index reading msg")


def on_response(raft: Raft, message: Message) -> None:
    """Handle the leader's confirmation of a read that this node's owner has requested."""
    raft.read_states.append(ReadState(message.index, message.entries[0].data))
