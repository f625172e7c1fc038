"""The rules on membership: section 6 of the Raft paper, and sections 4.1, 4.2 and 4.3 of Ongaro's thesis. Each
docstring begins with the section."""

import pytest

from nokv.proto.ids import LogIndex, Term
from nokv.proto.raft import (
    ConfChange,
    ConfChangeSingle,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    Transition,
    encode_conf_change,
)
from nokv.raft import ConfChangeError, Role
from nokv.raft.peers import confchange
from tests.server.raft.rig import Member, Rig, Storage, T, entries, ids, lone, make_leader, message, of, snapshot

ADD, REMOVE, LEARN = ConfChangeType.ADD_VOTER, ConfChangeType.REMOVE, ConfChangeType.ADD_LEARNER


def change(kind: ConfChangeType, peer: int) -> ConfChange:
    """A change of one peer."""
    return ConfChange(kind, ids([peer])[0])


def joint(*changes: tuple[ConfChangeType, int], transition: Transition = Transition.JOINT_EXPLICIT) -> ConfChangeV2:
    """A change of several peers."""
    return ConfChangeV2(transition, tuple(ConfChangeSingle(kind, ids([peer])[0]) for kind, peer in changes))


def propose(rig: Rig, peer: int, wanted: ConfChange | ConfChangeV2) -> None:
    """Propose a change, and deliver all messages."""
    rig[peer].node.propose_conf_change(wanted)
    rig.settle()


def group(voters: int, spares: int = 0, **settings: object) -> Rig:
    """A group of voters 1..n whose log begins after a snapshot, and further nodes that have no configuration yet."""
    state = ConfState(voters=ids(range(1, voters + 1)))
    members = {}
    for peer in range(1, voters + spares + 1):
        storage = Storage()
        if peer <= voters:
            storage.apply_snapshot(snapshot(3, 1, state))
            storage.state = state
        members[peer] = Member(peer, storage, **settings)
    for peer in range(1, voters + 1):
        members[peer].node.step(message(T.APP, 1 if peer > 1 else 2, 1, log_term=Term(1), index=LogIndex(3)))
        members[peer].process_ready()
    return Rig(members)


def test_a_leader_accepts_one_change_at_a_time() -> None:
    """Thesis 4.1: a leader refuses a change until the previous one is committed. This implementation waits until the
    previous change is applied."""
    rig = group(3)
    rig.elect(1)
    rig.isolated = {2, 3}
    rig[1].node.propose_conf_change(change(REMOVE, 3))
    rig[1].node.propose_conf_change(change(REMOVE, 2))
    rig[1].process_ready()
    kinds = [entry.type for entry in rig[1].raft.log.entries(5, 1 << 20)]
    assert kinds == [EntryType.CONF_CHANGE, EntryType.NORMAL]


def test_a_new_leader_refuses_changes_until_it_has_applied_its_log() -> None:
    """Thesis 4.1: the log of a new leader may contain an uncommitted change of an earlier leader."""
    member = lone(log=[1, 1])
    make_leader(member)
    member.node.propose_conf_change(change(ADD, 4))
    member.process_ready()
    assert member.raft.log.entries(4, 1 << 20)[0].type is EntryType.NORMAL


def test_a_change_of_one_voter_needs_no_joint_configuration() -> None:
    """Thesis 4.1: majorities of two configurations that differ in one server always overlap."""
    rig = group(3, spares=1)
    rig.elect(1)
    propose(rig, 1, change(ADD, 4))
    rig.tick(4)
    assert rig[4].storage.state == ConfState(voters=ids([1, 2, 3, 4]))
    rig.isolated = {3, 4}
    rig.propose(1)
    assert rig[1].committed < rig[1].log[-1][1]  # Two of four voters are no quorum.
    rig.isolated = {4}
    rig.tick(4)
    assert rig[1].committed == rig[1].log[-1][1]


def test_two_voters_at_once_are_refused_without_a_joint_configuration() -> None:
    """Thesis 4.1, figure 4.3: without a joint configuration, only changes of a single server are safe."""
    tracker = group(1)[1].raft.tracker
    with pytest.raises(ConfChangeError, match="more than one voter changed"):
        confchange.simple(tracker, 1, joint((ADD, 2), (ADD, 3)).changes)
    assert tracker.voter_ids == (1,)


def test_new_servers_catch_up_as_learners() -> None:
    """6, thesis 4.2.1: new servers join without a vote. Learners get log entries, but do not count for majorities."""
    rig = group(3, spares=1)
    rig.elect(1)
    propose(rig, 1, change(LEARN, 4))
    rig.tick(4)
    assert rig[4].committed == rig[1].committed
    rig.isolated = {2, 3}
    rig.propose(1)
    assert rig[1].committed < rig[1].log[-1][1]
    rig[4].tick(50)
    assert rig[4].role is Role.FOLLOWER


def test_a_learner_votes_when_asked() -> None:
    """Thesis 4.2.1 and 4.1: a server votes even if it is a learner by its own log, because it may have been promoted
    without knowing it."""
    learner = lone(ConfState(voters=ids([1, 2]), learners=ids([3])), peer=3)
    (answer,) = learner.take(message(T.VOTE, 2, 5, to=3))
    assert (answer.type, answer.reject) == (T.VOTE_RESP, False)


def test_votes_of_learners_do_not_count() -> None:
    """Thesis 4.2.1: the vote of a learner does not count."""
    member = lone(ConfState(voters=ids([1, 2, 3]), learners=ids([4, 5])))
    member.tick(member.node.election_timeout)
    member.take(message(T.VOTE_RESP, 4, 1), message(T.VOTE_RESP, 5, 1))
    assert member.role is Role.CANDIDATE


def test_a_leader_can_remove_itself() -> None:
    """6, thesis 4.2.2: a leader that removes itself replicates the change without counting itself, and steps down when
    the change is committed."""
    rig = group(3, step_down_on_removal=True)
    rig.elect(1)
    propose(rig, 1, change(REMOVE, 1))
    assert rig[1].role is Role.FOLLOWER
    assert rig[1].raft.tracker.voter_ids == (2, 3)
    rig[1].tick(50)
    assert rig[1].role is Role.FOLLOWER
    rig.elect(2)


def test_a_removed_leader_does_not_count_itself() -> None:
    """6: a leader that is not in the new configuration replicates entries, but does not count itself in majorities."""
    member = lone()
    make_leader(member)
    member.take(message(T.APP_RESP, 2, 1, index=LogIndex(1)), message(T.APP_RESP, 3, 1, index=LogIndex(1)))
    member.node.propose_conf_change(change(REMOVE, 1))
    member.process_ready()
    member.node.propose(b"x")
    member.take(message(T.APP_RESP, 2, 1, index=LogIndex(3)))
    assert member.committed == 2 or member.raft.tracker.voter_ids == (2, 3)
    assert member.committed == 2
    member.take(message(T.APP_RESP, 3, 1, index=LogIndex(3)))
    assert member.committed == 3
    assert member.role is Role.LEADER


def test_removed_servers_do_not_depose_the_leader() -> None:
    """6, thesis 4.2.3: a server ignores vote requests if it has heard from a leader within the minimum election
    timeout. An ignored vote request changes neither the term nor the vote of the server."""
    member = lone(check_quorum=True, term=1)
    member.take(message(T.HEARTBEAT, 2, 1))
    assert member.take(message(T.VOTE, 3, 9)) == []
    assert (member.raft.term, member.raft.lead) == (1, 2)
    member.tick(10)
    assert member.take(message(T.VOTE, 3, 10))[-1].type is T.VOTE_RESP


def test_a_joint_configuration_needs_both_majorities_to_commit() -> None:
    """6, thesis 4.3: an entry is committed only with separate majorities of the old and the new configuration."""
    state = ConfState(voters=ids([1, 4, 5]), voters_outgoing=ids([1, 2, 3]))
    member = lone(state)
    make_leader(member)
    for peer in (2, 3):
        member.take(message(T.APP_RESP, peer, 1, index=LogIndex(1)))
    assert member.committed == 0
    member.take(message(T.APP_RESP, 4, 1, index=LogIndex(1)))
    assert member.committed == 1


def test_a_joint_configuration_needs_both_majorities_to_elect() -> None:
    """6, thesis 4.3: an election needs separate majorities of the old and the new configuration."""
    state = ConfState(voters=ids([1, 4, 5]), voters_outgoing=ids([1, 2, 3]))
    member = lone(state)
    member.tick(member.node.election_timeout)
    member.take(message(T.VOTE_RESP, 4, 1), message(T.VOTE_RESP, 5, 1))
    assert member.role is Role.CANDIDATE
    member.take(message(T.VOTE_RESP, 2, 1))
    assert [member.role] == [Role.LEADER]


def test_any_server_of_either_configuration_may_lead() -> None:
    """6: any server of the old or the new configuration may lead, even a server that is being removed."""
    state = ConfState(voters=ids([2, 3]), voters_outgoing=ids([1, 2]))
    member = lone(state)
    make_leader(member)


def test_a_joint_configuration_is_left_automatically() -> None:
    """6, thesis 4.3: when the joint configuration is committed, the leader proposes to leave it. After the joint
    configuration was left, only the new configuration counts."""
    rig = group(3, spares=2)
    rig.elect(1)
    propose(rig, 1, joint((ADD, 4), (ADD, 5), (REMOVE, 2), (REMOVE, 3), transition=Transition.AUTO))
    rig.tick(6)
    assert rig[1].storage.state == ConfState(voters=ids([1, 4, 5]))
    rig.isolated = {2, 3}
    rig.propose(1, b"x")
    assert rig[4].applied[-1].data == b"x"


def test_an_explicit_joint_configuration_is_left_on_request() -> None:
    """Thesis 4.3: a caller may request to leave the joint configuration itself. While the configuration is joint, the
    leader refuses other changes."""
    rig = group(3, spares=1)
    rig.elect(1)
    propose(rig, 1, joint((ADD, 4), (REMOVE, 3)))
    rig.tick(6)
    both = ConfState(voters=ids([1, 2, 4]), voters_outgoing=ids([1, 2, 3]))
    assert rig[1].storage.state == both
    propose(rig, 1, change(ADD, 3))
    assert rig[1].applied[-1].type is EntryType.NORMAL
    propose(rig, 1, ConfChangeV2())
    assert rig[1].storage.state == ConfState(voters=ids([1, 2, 4]))
    propose(rig, 1, ConfChangeV2())
    assert rig[1].applied[-1].type is EntryType.NORMAL


def test_a_new_leader_leaves_a_joint_configuration() -> None:
    """6: if the leader crashes in a joint configuration, the next leader leaves it."""
    rig = group(3, spares=1)
    rig.elect(1)
    rig.blocked = lambda one: (
        one.type in (T.APP, T.PROP)
        and any(entry.type is EntryType.CONF_CHANGE_V2 and not entry.data for entry in one.entries)
    )
    propose(rig, 1, joint((ADD, 4), (REMOVE, 3), transition=Transition.JOINT_IMPLICIT))
    assert rig[2].raft.tracker.config.joint
    rig.isolated, rig.blocked = {1}, lambda _: False
    rig.tick(4)
    rig[2].node.campaign()
    rig.settle()
    assert rig[2].role is Role.LEADER
    rig.tick(6)
    assert rig[2].storage.state == ConfState(voters=ids([1, 2, 4]))


def test_a_campaign_waits_for_committed_changes_to_be_applied() -> None:
    """Thesis 4.1: a server that has not applied a committed change must not campaign, because it uses an old
    configuration."""
    member = lone()
    kind, data = encode_conf_change(change(REMOVE, 3))
    fresh = [*entries([1]), Entry(Term(1), LogIndex(2), kind, data)]
    member.node.step(message(T.APP, 2, 1, entries=fresh, commit=LogIndex(2)))
    member.save(member.node.ready())
    member.node.campaign()
    assert member.role is Role.FOLLOWER


def test_a_change_handed_out_before_a_snapshot_does_not_change_the_snapshots_configuration() -> None:
    """7, thesis 4.1: a snapshot contains the configuration. The configuration in the snapshot already includes an
    older change that is applied late."""
    member = lone(4)
    kind, data = encode_conf_change(change(REMOVE, 4))
    fresh = [Entry(Term(1), LogIndex(1), kind, data)]
    member.node.step(message(T.APP, 2, 1, entries=fresh, commit=LogIndex(1)))
    ready = member.node.ready()
    member.save(ready)
    new = ConfState(voters=ids([1, 2, 5]))
    member.node.step(message(T.SNAP, 2, 1, snapshot=snapshot(9, 1, new)))
    assert ready.committed_entries[0].index == 1
    assert member.node.apply_conf_change(change(REMOVE, 4)) == ConfState(voters=ids([1, 2, 3]))
    member.node.advance()
    member.process_ready()
    assert member.raft.tracker.config.conf_state() == new
    assert of(T.APP, member.tick()) == []
