"""The rules of sections 7 and 8 of the Raft paper, and of Ongaro's thesis: leadership transfers (3.10), reads (6.4),
pre-votes (9.6), and parallel writes to the leader's disk (10.2.1). Each docstring begins with the section."""

import pytest

from nokv.proto.ids import LogIndex, Term
from nokv.proto.raft import ConfState, Entry, Message
from nokv.raft import LOCAL_APPEND_THREAD, Flow, ProposalDropped, Role
from nokv.raft.config import ReadOnly
from nokv.raft.election import TRANSFER_CONTEXT
from tests.server.raft.rig import Member, Rig, T, entries, ids, lone, make_candidate, make_leader, message, of, snapshot

THREE = ConfState(voters=ids([1, 2, 3]))


def compact(member: Member) -> None:
    """Make a snapshot of everything that a member has applied, and compact the log up to this point."""
    index = member.applied[-1].index
    member.storage.create_snapshot(index, member.storage.state, b"state")
    member.storage.compact(index)


def ack(peer: int, term: int, index: int) -> Message:
    """An acknowledgement of a follower."""
    return message(T.APP_RESP, peer, term, index=LogIndex(index))


# ---- 7: snapshots ----------------------------------------------------------------------------------------------------


def test_a_leader_sends_a_snapshot_when_entries_are_gone() -> None:
    """7: the leader sends a snapshot if it has discarded the next log entry that a follower needs."""
    rig = Rig(3)
    rig.elect(1)
    rig.isolated = {3}
    for _ in range(3):
        rig.propose(1)
    compact(rig[1])
    rig.isolated = set()
    rig.tick(6)
    assert len([one for one in rig.delivered if one.type is T.SNAP]) == 1
    assert rig[3].committed == rig[1].committed
    assert rig[3].storage.snapshot().metadata.index == 4
    assert rig[1].raft.tracker.progress[rig[3].peer].flow is Flow.REPLICATE


def test_a_snapshot_with_new_entries_replaces_the_log() -> None:
    """7: if a snapshot contains entries that the follower does not have, the follower discards its entire log."""
    member = lone(log=[1, 1, 2], term=2)
    (answer,) = member.take(message(T.SNAP, 2, 3, snapshot=snapshot(5, 3, THREE)))
    assert (member.log, member.committed) == ([], 5)
    assert (answer.type, answer.index) == (T.APP_RESP, 5)
    member.take(message(T.APP, 2, 3, log_term=Term(3), index=LogIndex(5), entries=entries([3], 6)))
    assert member.log == [(3, 6)]


def test_entries_after_a_snapshot_are_kept() -> None:
    """7: entries that follow the snapshot are still valid, and the follower keeps them."""
    member = lone(log=[1, 1, 1], term=1)
    member.take(message(T.SNAP, 2, 1, snapshot=snapshot(2, 1, THREE)))
    assert member.log == [(1, 1), (1, 2), (1, 3)]
    assert member.committed == 2


def test_an_old_snapshot_is_ignored() -> None:
    """7: an old snapshot was sent twice or by mistake. The response to an old snapshot tells the leader how many
    entries the follower has."""
    member = lone(log=[1, 1, 1], term=1, commit=3)
    (answer,) = member.take(message(T.SNAP, 2, 1, snapshot=snapshot(2, 1, THREE)))
    assert (answer.type, answer.index, answer.reject) == (T.APP_RESP, 3, False)
    assert len(member.log) == 3


def test_a_snapshot_contains_the_configuration() -> None:
    """7, 6: a snapshot contains the configuration of its last index."""
    state = ConfState(voters=ids([1, 4]), learners=ids([5]))
    member = lone()
    member.take(message(T.SNAP, 4, 2, snapshot=snapshot(7, 2, state)))
    assert member.raft.tracker.config.conf_state() == state
    stranger = lone(peer=3)
    stranger.take(message(T.SNAP, 4, 2, to=3, snapshot=snapshot(7, 2, state)))
    assert stranger.raft.tracker.config.conf_state() == THREE


def test_the_consistency_check_works_at_the_end_of_a_snapshot() -> None:
    """7: a follower keeps the term and index of the last entry in a snapshot, to check the first
    append that follows."""
    member = lone()
    member.take(message(T.SNAP, 2, 2, snapshot=snapshot(7, 2, THREE)))
    right = message(T.APP, 2, 3, log_term=Term(2), index=LogIndex(7), entries=entries([3], 8))
    assert member.take(right)[0].index == 8
    voter = lone()
    voter.take(message(T.SNAP, 2, 2, snapshot=snapshot(7, 2, THREE)))
    assert voter.take(message(T.VOTE, 3, 4, log_term=Term(1), index=LogIndex(9)))[0].reject


def test_a_node_with_a_waiting_snapshot_does_not_campaign() -> None:
    """7: until the snapshot is installed, the node has no state with which it could lead."""
    member = lone()
    member.node.step(message(T.SNAP, 2, 1, snapshot=snapshot(7, 1, THREE)))
    member.node.campaign()
    assert member.role is Role.FOLLOWER


# ---- 8 and thesis 6.4: reads -----------------------------------------------------------------------------------------


def test_a_read_waits_for_the_first_commit_of_the_term() -> None:
    """8, thesis 6.4 step 1: a new leader does not know which entries are committed until it has committed an empty
    entry."""
    member = lone(log=[1], commit=1)
    make_leader(member)
    member.node.read_index(b"early")
    assert of(T.HEARTBEAT, member.process_ready()) == []
    assert len(of(T.HEARTBEAT, member.take(ack(2, 2, 2)))) == 2
    assert member.reads == []
    member.take(message(T.HEARTBEAT_RESP, 2, 2, context=b"early"))
    assert [(read.index, read.context) for read in member.reads] == [(2, b"early")]


def test_a_lone_leader_waits_for_the_first_commit_of_the_term_as_well() -> None:
    """8: after a crash, the commit index may be lower than before, because it is not synced."""
    member = lone(1, log=[1, 1], commit=0)
    member.node.campaign()
    member.node.step(message(T.VOTE_RESP, 1, 2))
    assert member.role is Role.LEADER
    member.node.read_index(b"r")
    assert member.node.ready_without_accept().read_states == []
    member.process_ready()
    assert [read.index for read in member.reads] == [3]


def test_a_ready_that_is_not_accepted_is_returned_again() -> None:
    node = lone(1, log=[1, 1], commit=2).node
    node.campaign()
    node.step(message(T.VOTE_RESP, 1, 2))

    seen = node.ready_without_accept()

    assert seen.entries
    assert seen == node.ready_without_accept() == node.ready()
    assert not node.ready_without_accept().entries


def test_a_read_is_answered_after_a_round_of_heartbeats() -> None:
    """8, thesis 6.4 steps 2 to 4: the read index is the commit index, and a majority has to acknowledge a new
    heartbeat."""
    member = lone(5)
    make_leader(member)
    member.take(ack(2, 1, 1), ack(3, 1, 1))
    member.node.read_index(b"a")
    sent = of(T.HEARTBEAT, member.process_ready())
    assert [(one.to, one.context) for one in sent] == [(2, b"a"), (3, b"a"), (4, b"a"), (5, b"a")]
    member.take(message(T.HEARTBEAT_RESP, 2, 1, context=b""), message(T.HEARTBEAT_RESP, 3, 1, context=b"b"))
    member.take(message(T.HEARTBEAT_RESP, 2, 1, context=b"a"))
    assert member.reads == []
    member.take(message(T.HEARTBEAT_RESP, 4, 1, context=b"a"))
    assert [(read.index, read.context) for read in member.reads] == [(1, b"a")]


def test_one_round_answers_all_reads_before_it() -> None:
    """Thesis 6.4: one round of heartbeats confirms any number of reads."""
    member = lone()
    make_leader(member)
    member.take(ack(2, 1, 1))
    for context in (b"a", b"b", b"c"):
        member.node.read_index(context)
    member.process_ready()
    member.take(message(T.HEARTBEAT_RESP, 2, 1, context=b"b"))
    assert [read.context for read in member.reads] == [b"a", b"b"]


def test_an_isolated_leader_answers_no_read() -> None:
    """8: a leader that was replaced without noticing must not return outdated data."""
    rig = Rig(3)
    rig.elect(1)
    rig.isolated = {1}
    rig.elect(2)
    rig.propose(2)
    rig[1].node.read_index(b"stale")
    rig.settle()
    assert rig[1].reads == []


def test_followers_ask_the_leader_for_a_read_index() -> None:
    """Thesis 6.4: a follower may answer a read at an index that the leader has confirmed."""
    rig = Rig(3)
    rig.elect(1)
    rig.propose(1)
    rig[3].node.read_index(b"f")
    rig.settle()
    assert [(read.index, read.context) for read in rig[3].reads] == [(2, b"f")]
    alone = lone()
    alone.node.read_index(b"nobody")
    assert alone.process_ready() == []


def test_a_leader_with_a_lease_answers_reads_at_once() -> None:
    """Thesis 6.4.1: if the speed of clocks is bounded, a leader may answer reads during its lease, which check_quorum
    renews."""
    member = lone(check_quorum=True, read_only=ReadOnly.LEASE_BASED)
    make_leader(member)
    member.node.read_index(b"early")
    member.process_ready()
    assert member.reads == []
    member.take(ack(2, 1, 1))
    member.node.read_index(b"late")
    assert of(T.HEARTBEAT, member.process_ready()) == []
    assert [read.context for read in member.reads] == [b"early", b"late"]


def test_a_leader_without_a_quorum_steps_down() -> None:
    """Thesis 6.2: a leader steps down if no majority has responded to its heartbeats during an election timeout."""
    member = lone(check_quorum=True, election_tick=10)
    make_leader(member)
    for _ in range(3):
        member.take(message(T.HEARTBEAT_RESP, 2, 1))
        member.tick(10)
        assert member.role is Role.LEADER
    member.tick(10)
    assert [member.role] == [Role.FOLLOWER]


# ---- thesis 3.10: leadership transfer --------------------------------------------------------------------------------


def test_a_transfer_to_an_up_to_date_server_succeeds_at_once() -> None:
    """3.10: the old leader sends a TimeoutNow request. The target starts an election at once and wins."""
    rig = Rig(3)
    rig.elect(1)
    rig[1].node.transfer_leader(rig[2].peer)
    rig.settle()
    assert [rig[peer].role for peer in (1, 2)] == [Role.FOLLOWER, Role.LEADER]


def test_a_transfer_brings_the_target_up_to_date_first() -> None:
    """3.10 steps 1 and 2: the old leader accepts no new proposals, and first sends missing log entries
    to the target."""
    rig = Rig(3)
    rig.elect(1)
    rig.isolated = {3}
    rig.propose(1)
    rig.isolated = set()
    rig[1].node.transfer_leader(rig[3].peer)
    assert of(T.TIMEOUT_NOW, rig[1].process_ready()) == []
    with pytest.raises(ProposalDropped):
        rig[1].node.propose(b"x")
    rig.tick(6)
    assert rig[3].role is Role.LEADER
    assert rig[3].log == rig[1].log


def test_a_transfer_that_takes_too_long_is_cancelled() -> None:
    """3.10: if a transfer is not complete after about an election timeout, the old leader accepts proposals again."""
    rig = Rig(3, election_tick=10)
    rig.elect(1)
    rig.isolated = {3}
    rig[1].node.transfer_leader(rig[3].peer)
    rig[1].tick(9)
    with pytest.raises(ProposalDropped):
        rig[1].node.propose(b"x")
    rig[1].tick(1)
    rig.propose(1, b"x")
    assert rig[2].log[-1] == rig[1].log[-1]
    assert [rig[1].node.declined(rig[peer].peer) for peer in (2, 3)] == [0, 1]


def test_a_transfer_ignores_leases_and_pre_votes() -> None:
    """A vote request that the leader ordered carries a flag. Without the flag, voters would ignore the request while
    they hear from the leader (thesis 3.10, 4.2.3)."""
    rig = Rig(3, check_quorum=True, pre_vote=True)
    rig.elect(1)
    rig.tick(2)
    rig[2].node.transfer_leader(rig[2].peer)
    rig.settle()
    assert rig[2].role is Role.LEADER
    assert not [one for one in rig.delivered if one.type is T.PRE_VOTE and one.sender == 2]
    assert {one.context for one in rig.delivered if one.type is T.VOTE and one.sender == 2} == {TRANSFER_CONTEXT}


@pytest.mark.parametrize("target", [1, 4, 9])
def test_a_transfer_to_a_peer_that_cannot_lead_is_ignored(target: int) -> None:
    """3.10: a leader ignores a transfer to itself, to a learner or to an unknown server."""
    member = lone(ConfState(voters=ids([1, 2, 3]), learners=ids([4])))
    make_leader(member)
    member.node.transfer_leader(ids([target])[0])
    member.node.propose(b"x")
    assert member.role is Role.LEADER


def test_a_later_transfer_replaces_an_earlier_one() -> None:
    """3.10: a transfer to another target replaces the pending one. A repeated request for the same target changes
    nothing."""
    rig = Rig(3)
    rig.elect(1)
    rig.isolated = {3}
    rig[1].node.transfer_leader(rig[3].peer)
    rig.settle()
    rig[1].node.transfer_leader(rig[3].peer)
    rig[1].node.transfer_leader(rig[2].peer)
    rig.settle()
    assert rig[2].role is Role.LEADER


# ---- thesis 9.6: pre-votes -------------------------------------------------------------------------------------------


def test_a_pre_vote_changes_no_term() -> None:
    """9.6: a candidate raises its term only after a majority has replied that it would vote for the candidate."""
    member = lone(5, pre_vote=True, term=3)
    sent = make_candidate(member)
    assert (member.role, member.raft.term, member.raft.vote) == (Role.PRE_CANDIDATE, 3, 0)
    assert {(one.type, one.term) for one in sent} == {(T.PRE_VOTE, 4)}
    member.take(message(T.PRE_VOTE_RESP, 2, 4))
    assert member.raft.term == 3
    sent = member.take(message(T.PRE_VOTE_RESP, 3, 4))
    assert [(member.role, member.raft.term)] == [(Role.CANDIDATE, 4)]
    assert {(one.type, one.term) for one in sent} == {(T.VOTE, 4)}


def test_votes_that_arrive_after_the_election_timeout_still_elect() -> None:
    """Otherwise a slow voter could never complete a majority. Pre-votes for the next term do not count as votes."""
    member = lone(5, pre_vote=True, term=3)
    make_candidate(member)
    member.take(message(T.PRE_VOTE_RESP, 2, 4), message(T.PRE_VOTE_RESP, 3, 4))
    member.take(message(T.VOTE_RESP, 2, 4))
    make_candidate(member)
    make_candidate(member)
    member.take(message(T.PRE_VOTE_RESP, 4, 5), message(T.VOTE_RESP, 2, 4), message(T.VOTE_RESP, 5, 4, reject=True))
    assert [(member.role, member.raft.term)] == [(Role.PRE_CANDIDATE, 4)]

    member.take(message(T.VOTE_RESP, 3, 4))

    assert (member.role, member.raft.term) == (Role.LEADER, 4)


def test_a_pre_candidate_that_was_no_candidate_in_its_term_ignores_votes() -> None:
    member = lone(pre_vote=True, term=3, vote=1)
    make_candidate(member)
    member.take(message(T.VOTE_RESP, 2, 3), message(T.VOTE_RESP, 3, 3))
    assert member.role is Role.PRE_CANDIDATE


def test_a_granted_pre_vote_is_no_vote() -> None:
    """9.6: a server that grants a pre-vote does not record a vote, and keeps its term."""
    member = lone(pre_vote=True, term=3, vote=2)
    (answer,) = member.take(message(T.PRE_VOTE, 3, 9))
    assert (answer.type, answer.term, answer.reject) == (T.PRE_VOTE_RESP, 9, False)
    assert (member.raft.term, member.raft.vote) == (3, 2)


@pytest.mark.parametrize(
    ("last_term", "last_index", "reject"), [(1, 2, True), (2, 1, True), (2, 2, False), (3, 1, False)]
)
def test_pre_votes_are_refused_to_candidates_with_an_older_log(last_term: int, last_index: int, reject: bool) -> None:
    """9.6: a server grants a pre-vote only if the candidate's log is at least as new as its own."""
    member = lone(pre_vote=True, log=[1, 2])
    asked = message(T.PRE_VOTE, 3, 4, log_term=Term(last_term), index=LogIndex(last_index))
    (answer,) = member.take(asked)
    assert answer.reject is reject


def test_pre_votes_are_refused_while_a_leader_sends_heartbeats() -> None:
    """9.6: a server refuses pre-votes if it has received a heartbeat of a valid leader during the last election
    timeout."""
    member = lone(pre_vote=True, check_quorum=True, term=1)
    member.take(message(T.HEARTBEAT, 2, 1))
    assert member.take(message(T.PRE_VOTE, 3, 2)) == []


def test_a_returning_server_does_not_depose_the_leader() -> None:
    """9.6: a disconnected server does not raise its term, so its return does not depose the leader."""
    rig = Rig(3, pre_vote=True, check_quorum=True)
    rig.elect(1)
    rig.isolated = {3}
    for _ in range(10):
        rig[3].tick(20)
    rig.tick(20)
    rig.propose(1)
    rig.isolated = set()
    rig.tick(20)
    assert (rig[1].role, rig[1].raft.term, rig[3].raft.lead) == (Role.LEADER, 1, 1)


def test_a_refused_pre_candidate_becomes_a_follower_again() -> None:
    """9.6: a server whose pre-votes were refused by a majority keeps its term and waits for the next timeout."""
    member = lone(pre_vote=True, term=3)
    make_candidate(member)
    member.take(message(T.PRE_VOTE_RESP, 2, 3, reject=True), message(T.PRE_VOTE_RESP, 3, 3, reject=True))
    assert (member.role, member.raft.term) == (Role.FOLLOWER, 3)


# ---- thesis 10.2.1: writing to the leader's disk in parallel ---------------------------------------------------------


def parallel_leader() -> tuple[Member, list[Message]]:
    """A leader with asynchronous storage, and the append message of its first entry."""
    member = lone(async_storage_writes=True)
    node = member.node
    node.campaign()
    for one in node.ready().messages:
        if one.to == LOCAL_APPEND_THREAD:
            for response in one.responses:
                node.step(response)
    node.step(message(T.VOTE_RESP, 2, 1))
    return member, list(node.ready().messages)


def test_entries_are_sent_before_the_leader_has_stored_them() -> None:
    """10.2.1: the leader may write entries to its disk while it already sends them to the followers."""
    _, sent = parallel_leader()
    kinds = [one.type for one in sent]
    assert kinds.count(T.APP) == 2
    assert kinds.count(T.STORAGE_APPEND) == 1


def test_the_leaders_own_copy_counts_when_it_is_durable() -> None:
    """10.2.1: the leader counts itself towards the majority only after its write has completed."""
    member, sent = parallel_leader()
    member.node.step(message(T.APP_RESP, 2, 1, index=LogIndex(1)))
    assert member.committed == 0
    (append,) = [one for one in sent if one.type is T.STORAGE_APPEND]
    member.storage.append(append.entries)
    for response in append.responses:
        member.node.step(response)
    assert member.committed == 1


def test_a_majority_of_followers_can_commit_an_entry_before_the_leader_has_stored_it() -> None:
    """10.2.1: an entry is committed when a majority of followers has stored it, even if the leader has not. But the
    leader applies an entry only after its own log contains the entry."""
    member, _ = parallel_leader()
    for peer in (2, 3):
        member.node.step(message(T.APP_RESP, peer, 1, index=LogIndex(1)))
    assert member.committed == 1
    assert member.node.ready().committed_entries == []


def test_a_followers_ack_waits_for_its_disk() -> None:
    """10.2.1, 5.6: only the leader may send messages before its write completes, because a follower's acknowledgement
    is a promise."""
    member = lone(async_storage_writes=True)
    member.node.step(message(T.APP, 2, 1, entries=[Entry(Term(1), LogIndex(1))]))
    (append,) = member.node.ready().messages
    assert append.type is T.STORAGE_APPEND
    assert [one.type for one in append.responses] == [T.APP_RESP, T.STORAGE_APPEND_RESP]


def test_a_server_that_knows_that_its_leader_is_dead_may_vote() -> None:
    """9.6, 4.2.3: a server that knows that its leader is dead may vote at once. With leases, such a server must wait,
    because leases rely on followers that do not vote early."""
    for read_only, forgotten in ((ReadOnly.SAFE, True), (ReadOnly.LEASE_BASED, False)):
        member = lone(check_quorum=True, read_only=read_only)
        member.take(message(T.HEARTBEAT, 2, 1))
        member.node.forget_leader()
        assert (member.raft.lead == 0) is forgotten
        assert bool(member.take(message(T.VOTE, 3, 2))) is forgotten


def test_a_lease_does_not_depend_on_terms_or_indexes() -> None:
    """4.2.3: a lease also protects the leader against requests with a high term or index."""
    member = lone(check_quorum=True, term=1)
    member.take(message(T.HEARTBEAT, 2, 1))
    for kind in (T.VOTE, T.PRE_VOTE):
        assert member.take(message(kind, 3, 50, log_term=Term(49), index=LogIndex(1000))) == []
    assert (member.raft.term, member.raft.vote) == (1, 0)
