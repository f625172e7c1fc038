"""Elections, votes, leadership transfers, and all changes of a node's role.

Sources: paper 5.2 and 5.4.1; thesis 3.10, 4.2.3 and 9.6.

Invariants
    - A node votes once per term, and only for a candidate whose log is at least as up to date as its own.
    - A node's own vote counts only when it is durable, like the votes of other nodes.
    - Only this module changes the role of a node.
    - While a leader transfers its leadership it accepts no proposals, so that the target can catch up. The transfer
      ends with a higher term, after an election timeout, or when the target stops being a voter.
"""

from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from nokv.proto.ids import PeerId, Term
from nokv.proto.raft import NO_PEER, EntryType, Message, MessageType
from nokv.raft import membership, replication
from nokv.raft.config import ReadOnly
from nokv.raft.describe import ROLE_NAMES, TYPE_NAMES
from nokv.raft.peers.progress import Progress
from nokv.raft.peers.quorum import VoteResult
from nokv.raft.roles import Candidate, Follower, Leader, PreCandidate, Role, RoleState

if TYPE_CHECKING:
    from nokv.raft.core import Raft

TRANSFER_CONTEXT: Final = b"CampaignTransfer"
"""Marks the vote request of a transfer target. Voters handle such a request even while the leader's lease is valid. The
value must never change, because other versions use it too."""


class Campaign(Enum):
    """Why a node asks for votes."""

    PRE_ELECTION = auto()
    """The node asks whether it would be elected."""
    ELECTION = auto()
    """The node has not heard from a leader."""
    TRANSFER = auto()
    """The leader transfers its leadership to this node."""


# ---- transitions -----------------------------------------------------------------------------------------------------


def become_follower(raft: Raft, term: Term, lead: PeerId) -> None:
    """Become a follower of `lead`. `lead` is 0 if no leader is known."""
    _reset(raft, term)
    _enter(raft, Follower())
    raft.lead = lead
    if raft.sink is not None:
        raft.sink.info(f"{raft.id:x} became follower at term {raft.term}")


def become_pre_candidate(raft: Raft) -> None:
    """Ask whether a campaign would succeed. Term and vote stay as they are."""
    assert raft.role is not Role.LEADER
    state = raft.state
    if isinstance(state, Candidate):
        _enter(raft, PreCandidate(state))
    else:
        _enter(raft, PreCandidate(state.candidacy if isinstance(state, PreCandidate) else None))
    raft.lead = NO_PEER
    if raft.sink is not None:
        raft.sink.info(f"{raft.id:x} became pre-candidate at term {raft.term}")


def become_candidate(raft: Raft, *, is_successor: bool = False) -> None:
    """Start a term and vote for this node."""
    assert raft.role is not Role.LEADER
    _reset(raft, Term(raft.term + 1))
    _enter(raft, Candidate(is_successor=is_successor))
    raft.vote = raft.id
    if raft.sink is not None:
        raft.sink.info(f"{raft.id:x} became candidate at term {raft.term}")


def become_leader(raft: Raft) -> None:
    """Become leader and append an empty entry. Only entries of this term are committed by counting replicas (paper
    5.4.2), so the empty entry is needed to commit the entries of earlier terms."""
    assert raft.role is Role.CANDIDATE
    _reset(raft, raft.term)
    _enter(raft, Leader(pending_conf_index=raft.log.last_index()))
    raft.lead = raft.id
    progress = raft.tracker.progress[raft.id]
    progress.become_replicate()
    progress.recent_active = True
    accepted = replication.append(raft, ((EntryType.NORMAL, b""),))
    assert accepted, "an empty entry passes every limit"
    if raft.sink is not None:
        raft.sink.info(f"{raft.id:x} became leader at term {raft.term}")


def _enter(raft: Raft, state: RoleState) -> None:
    raft.state = state
    raft.role = state.role


def _reset(raft: Raft, term: Term) -> None:
    if raft.term != term:
        assert raft.term < term, "terms do not go back"
        raft.term = term
        raft.vote = NO_PEER
    raft.lead = NO_PEER
    raft.election_elapsed = 0
    raft.election_timeout = raft.config.election_tick + raft.rng.randrange(raft.config.election_tick)
    last = raft.log.last_index()
    tracker = raft.tracker
    for peer, progress in tracker.progress.items():
        tracker.progress[peer] = tracker.new_progress(
            match=last if peer == raft.id else 0, next_index=last + 1, is_learner=progress.is_learner, active=False
        )


# ---- campaigns -------------------------------------------------------------------------------------------------------


def tick(raft: Raft) -> None:
    """Handle one tick of a node that is not the leader."""
    raft.election_elapsed += 1
    if raft.election_elapsed >= raft.election_timeout and membership.is_promotable(raft):
        raft.election_elapsed = 0
        start(raft)


def start(raft: Raft) -> None:
    """Campaign, because the election timeout has passed or the owner has requested it."""
    _hup(raft, Campaign.PRE_ELECTION if raft.config.pre_vote else Campaign.ELECTION)


def _hup(raft: Raft, reason: Campaign) -> None:
    sink = raft.sink
    if raft.role is Role.LEADER:
        if sink is not None:
            sink.debug(f"{raft.id:x} ignoring MsgHup because already leader")
    elif not membership.is_promotable(raft):
        if sink is not None:
            sink.warning(f"{raft.id:x} is unpromotable and can not campaign")
    elif membership.has_unapplied_change(raft):
        if sink is not None:
            sink.warning(
                f"{raft.id:x} cannot campaign at term {raft.term} since there are still pending configuration changes "
                "to apply"
            )
    else:
        if sink is not None:
            sink.info(f"{raft.id:x} is starting a new election at term {raft.term}")
        _campaign(raft, reason)


def _campaign(raft: Raft, reason: Campaign) -> None:
    assert membership.is_promotable(raft)
    if reason is Campaign.PRE_ELECTION:
        become_pre_candidate(raft)
        kind = MessageType.PRE_VOTE
        answer = MessageType.PRE_VOTE_RESP
        term = Term(raft.term + 1)
    else:
        become_candidate(raft, is_successor=reason is Campaign.TRANSFER)
        kind = MessageType.VOTE
        answer = MessageType.VOTE_RESP
        term = raft.term
    last_term, last = raft.log.last_id()
    context = TRANSFER_CONTEXT if reason is Campaign.TRANSFER else b""
    for peer in raft.tracker.voter_ids:
        if peer == raft.id:
            raft.send(answer, peer, term=term)
            continue
        if raft.sink is not None:
            raft.sink.info(
                f"{raft.id:x} [logterm: {last_term}, index: {last}] sent {TYPE_NAMES[kind]} request to {peer:x} "
                f"at term {raft.term}"
            )
        raft.send(kind, peer, term=term, log_term=last_term, index=last, context=context)


# ---- votes -----------------------------------------------------------------------------------------------------------


def is_from_successor(request: Message) -> bool:
    """Whether the leader has consented to the campaign of a vote request, and so has given up its lease."""
    return request.context == TRANSFER_CONTEXT


def ignored_by_lease(raft: Raft, message: Message) -> bool:
    """Whether a campaign in a later term is ignored because the leader was active within an election timeout (thesis
    4.2.3)."""
    if not (raft.config.check_quorum and raft.lead and raft.election_elapsed < raft.config.election_tick):
        return False
    if is_from_successor(message):
        return False
    if raft.sink is not None:
        remaining = raft.config.election_tick - raft.election_elapsed
        log_vote(raft, "ignored", message, f": lease is not expired (remaining ticks: {remaining})")
    return True


def on_vote_request(raft: Raft, message: Message) -> None:
    """Answer a request for a vote or a pre-vote."""
    kind = message.type
    is_pre_vote = kind is MessageType.PRE_VOTE
    answer = MessageType.PRE_VOTE_RESP if is_pre_vote else MessageType.VOTE_RESP
    can_vote = (
        raft.vote == message.sender
        or (raft.vote == NO_PEER and raft.lead == NO_PEER)
        or (is_pre_vote and message.term > raft.term)
    )
    # Learners vote as well. A learner may have been promoted to voter without having applied that change yet, and the
    # election may need its vote.
    if can_vote and raft.log.is_up_to_date(message.log_term, message.index):
        log_vote(raft, "cast", message)
        # The response to a pre-vote request has the term of the request. A response with the node's own term would be
        # dropped as outdated.
        raft.send(answer, message.sender, term=message.term)
        if not is_pre_vote:
            raft.election_elapsed = 0
            raft.vote = message.sender
    else:
        log_vote(raft, "rejected", message)
        raft.send(answer, message.sender, term=raft.term, reject=True)


def on_vote_response(raft: Raft, message: Message) -> None:
    """Count a vote or a pre-vote."""
    state = raft.state
    sink = raft.sink
    assert isinstance(state, PreCandidate | Candidate)
    name = TYPE_NAMES[message.type]
    if sink is not None:
        rejection = " rejection" if message.reject else ""
        sink.info(f"{raft.id:x} received {name}{rejection} from {message.sender:x} at term {raft.term}")
    state.votes.setdefault(message.sender, not message.reject)
    granted, refused, result = raft.tracker.tally(state.votes)
    if sink is not None:
        sink.info(f"{raft.id:x} has received {granted} {name} votes and {refused} vote rejections")
    if result is VoteResult.WON:
        if raft.role is Role.PRE_CANDIDATE:
            _campaign(raft, Campaign.ELECTION)
        else:
            become_leader(raft)
            replication.broadcast(raft)
    elif result is VoteResult.LOST:
        become_follower(raft, raft.term, NO_PEER)


def on_late_vote(raft: Raft, message: Message) -> None:
    """Count a vote that arrives after the election timeout, while this node is a pre-candidate in the same term.

    A majority of votes elects the node whenever it arrives. If late votes were dropped, a voter that needs longer than
    the timeout for its answer could never complete a majority.
    """
    state = raft.state
    assert isinstance(state, PreCandidate)
    candidacy = state.candidacy
    if candidacy is None:
        return
    candidacy.votes.setdefault(message.sender, not message.reject)
    _granted, _refused, result = raft.tracker.tally(candidacy.votes)
    if result is VoteResult.WON:
        _enter(raft, candidacy)
        become_leader(raft)
        replication.broadcast(raft)


def log_vote(raft: Raft, outcome: str, message: Message, remark: str = "") -> None:
    """Log the result of a vote request."""
    if raft.sink is None:
        return
    last_term, last = raft.log.last_id()
    preposition = "for" if outcome == "cast" else "from"
    raft.sink.info(
        f"{raft.id:x} [logterm: {last_term}, index: {last}, vote: {raft.vote:x}] {outcome} {TYPE_NAMES[message.type]} "
        f"{preposition} {message.sender:x} [logterm: {message.log_term}, index: {message.index}] at term "
        f"{raft.term}{remark}"
    )


# ---- messages that end a leadership ----------------------------------------------------------------------------------


def on_timeout_now(raft: Raft, message: Message) -> None:
    """Campaign, because the leader transfers its leadership to this node. The campaign has no pre-vote, because no
    node grants one while the leader is active."""
    if raft.sink is not None:
        raft.sink.info(
            f"{raft.id:x} [term {raft.term}] received MsgTimeoutNow from {message.sender:x} and starts an election to "
            "get leadership."
        )
    start_as_successor(raft)


def start_as_successor(raft: Raft) -> None:
    """Campaign with the consent of the leader of this term."""
    _hup(raft, Campaign.TRANSFER)


def ignore_timeout_now(raft: Raft, message: Message) -> None:
    """Do nothing, because a candidate already campaigns."""
    if raft.sink is not None:
        raft.sink.debug(
            f"{raft.id:x} [term {raft.term} state {ROLE_NAMES[raft.role]}] ignored MsgTimeoutNow from "
            f"{message.sender:x}"
        )


def on_forget_leader(raft: Raft, _message: Message) -> None:
    """Forget a leader that the owner knows to be dead. A node without a known leader may vote for other candidates
    without waiting for the election timeout."""
    if raft.config.read_only is ReadOnly.LEASE_BASED:
        # With lease reads the request is ignored, because the leader's lease relies on this node not voting.
        if raft.sink is not None:
            raft.sink.error("ignoring MsgForgetLeader due to ReadOnlyLeaseBased")
    elif raft.lead:
        if raft.sink is not None:
            raft.sink.info(f"{raft.id:x} forgetting leader {raft.lead:x} at term {raft.term}")
        raft.lead = NO_PEER


# ---- leadership transfer ---------------------------------------------------------------------------------------------


def on_transfer_request(raft: Raft, message: Message) -> None:
    """Transfer the leadership to the sender of the message."""
    leader = raft.leading
    target = message.sender
    sink = raft.sink
    progress = raft.tracker.progress.get(target)
    if progress is None or progress.is_learner:
        if sink is not None and progress is not None:
            sink.debug(f"{raft.id:x} is learner. Ignored transferring leadership")
        return
    if leader.transferee == target:
        if sink is not None:
            sink.info(
                f"{raft.id:x} [term {raft.term}] transfer leadership to {target:x} is in progress, ignores request to "
                f"same node {target:x}"
            )
        return
    if leader.transferee:
        if sink is not None:
            sink.info(f"{raft.id:x} [term {raft.term}] abort previous transferring leadership to {leader.transferee:x}")
        leader.transferee = NO_PEER
    if target == raft.id:
        if sink is not None:
            sink.debug(f"{raft.id:x} is already leader. Ignored transferring leadership to self")
        return
    if sink is not None:
        sink.info(f"{raft.id:x} [term {raft.term}] starts to transfer leadership to {target:x}")
    _start_transfer(raft, leader, target, progress)


def _start_transfer(raft: Raft, leader: Leader, target: PeerId, progress: Progress) -> None:
    raft.election_elapsed = 0  # The transfer must complete within one election timeout from now on.
    leader.transferee = target
    if progress.match == raft.log.last_index():
        raft.send(MessageType.TIMEOUT_NOW, target)
        if raft.sink is not None:
            raft.sink.info(
                f"{raft.id:x} sends MsgTimeoutNow to {target:x} immediately as {target:x} already has up-to-date log"
            )
    else:
        replication.send_append(raft, target, progress)


def finish_transfer_if_caught_up(raft: Raft, peer: PeerId, progress: Progress) -> None:
    """Tell the transfer target to campaign if its acknowledgement shows that it has the whole log."""
    if raft.leading.transferee == peer and progress.match == raft.log.last_index():
        if raft.sink is not None:
            raft.sink.info(f"{raft.id:x} sent MsgTimeoutNow to {peer:x} after received MsgAppResp")
        raft.send(MessageType.TIMEOUT_NOW, peer)


def repeat_transfer(raft: Raft) -> None:
    """Repeat the unanswered messages of a leadership transfer: the leader's request to campaign, or the successor's
    vote requests. The receivers handle these messages like duplicates of the network."""
    state = raft.state
    if isinstance(state, Leader) and state.transferee:
        if raft.tracker.progress[state.transferee].match == raft.log.last_index():
            raft.send(MessageType.TIMEOUT_NOW, state.transferee)
    elif isinstance(state, Candidate) and state.is_successor and raft.id in state.votes:
        last_term, last = raft.log.last_id()
        for peer in raft.tracker.voter_ids:
            if peer not in state.votes:
                raft.send(MessageType.VOTE, peer, log_term=last_term, index=last, context=TRANSFER_CONTEXT)


def forward_transfer_request(raft: Raft, message: Message) -> None:
    """Forward a request for a leadership transfer to the leader."""
    if raft.lead:
        raft.post(Message(type=MessageType.TRANSFER_LEADER, to=raft.lead, sender=message.sender, term=raft.term))
    elif raft.sink is not None:
        raft.sink.info(f"{raft.id:x} no leader at term {raft.term}; dropping leader transfer msg")
