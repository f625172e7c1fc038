"""The rules of the Raft paper on replication, commits, failures and timing: sections 5.3, 5.4.2, 5.5 and 5.6. Each
docstring begins with the section."""

from copy import deepcopy

import pytest

from nokv.proto.ids import LogIndex, Term
from nokv.proto.raft import EntryType
from nokv.raft import ProposalDropped, Role
from nokv.raft.peers.progress import Flow
from tests.server.raft.rig import Member, Rig, T, entries, lone, make_candidate, make_leader, message, of


def data_of(member: Member) -> list[bytes]:
    """The data that a member has applied, without the empty entries of new leaders."""
    return [entry.data for entry in member.applied if entry.data]


def test_a_leader_appends_and_sends_proposals() -> None:
    """5.3: the leader appends a proposal to its log, and sends it to all other servers with index and term of the
    preceding entry."""
    member = lone()
    make_leader(member)
    member.take(message(T.APP_RESP, 2, 1, index=LogIndex(1)), message(T.APP_RESP, 3, 1, index=LogIndex(1)))
    member.node.propose(b"some data")
    sent = of(T.APP, member.process_ready())
    assert member.log == [(1, 1), (1, 2)]
    assert [(one.to, one.log_term, one.index, one.commit) for one in sent] == [(2, 1, 1, 1), (3, 1, 1, 1)]
    assert all(one.entries[0].data == b"some data" for one in sent)


@pytest.mark.parametrize(
    ("size", "acks", "committed"),
    [
        (1, 0, True),
        (3, 0, False),
        (3, 1, True),
        (3, 2, True),
        (4, 1, False),
        (4, 2, True),
        (5, 1, False),
        (5, 2, True),
        (5, 4, True),
    ],
)
def test_an_entry_on_a_majority_is_committed(size: int, acks: int, committed: bool) -> None:
    """5.3: an entry is committed when the leader that created it has replicated it on a majority of the servers."""
    member = lone(size)
    if size == 1:
        member.node.campaign()
        member.process_ready()
    else:
        make_leader(member)
    for peer in range(2, 2 + acks):
        member.take(message(T.APP_RESP, peer, 1, index=LogIndex(1)))
    assert member.committed == committed


@pytest.mark.parametrize("log", [[], [2], [1, 2], [1]])
def test_a_commit_includes_all_preceding_entries(log: list[int]) -> None:
    """5.3: a commit includes all preceding entries in the leader's log, even those of previous leaders."""
    member = lone(log=log, term=2)
    make_leader(member)
    member.node.propose(b"data")
    member.process_ready()
    member.take(message(T.APP_RESP, 2, 3, index=LogIndex(len(log) + 2)))
    assert [entry.term for entry in member.applied] == [*log, 3, 3]


def test_followers_learn_of_a_commit_and_apply_in_order() -> None:
    """5.3: the leader includes its commit index in later appends. A follower applies committed entries in log order."""
    rig = Rig(3)
    rig.elect(1)
    for number in range(3):
        rig.propose(1, b"%d" % number)
    rig.tick(2)
    assert [data_of(member) for member in rig.members.values()] == [[b"0", b"1", b"2"]] * 3
    assert [member.committed for member in rig.members.values()] == [4, 4, 4]


@pytest.mark.parametrize(
    ("previous", "new", "commit", "committed"),
    [(1, 0, 1, 1), (1, 0, 3, 1), (1, 1, 3, 2), (2, 0, 3, 2), (2, 2, 3, 3), (2, 2, 4, 4)],
)
def test_a_follower_commits_no_further_than_the_last_new_entry(
    previous: int, new: int, commit: int, committed: int
) -> None:
    """Figure 2, AppendEntries 5: the commit index of a follower is at most the index of the last new entry."""
    member = lone(log=[1, 1])
    fresh = entries([1] * new, previous + 1)
    member.take(message(T.APP, 2, 1, log_term=Term(1), index=LogIndex(previous), entries=fresh, commit=commit))
    assert member.committed == committed


@pytest.mark.parametrize(
    ("previous", "term", "reject", "hint"),
    [(0, 0, False, 0), (1, 1, False, 0), (2, 2, False, 0), (1, 2, True, 1), (3, 3, True, 2), (3, 1, True, 1)],
)
def test_a_follower_checks_the_preceding_entry(previous: int, term: int, reject: bool, hint: int) -> None:
    """5.3: a follower refuses new entries if it does not have the preceding entry with the same index and term."""
    member = lone(log=[1, 2], term=3)
    (answer,) = member.take(message(T.APP, 2, 3, log_term=Term(term), index=LogIndex(previous)))
    assert (answer.type, answer.reject, answer.index) == (T.APP_RESP, reject, previous)
    assert answer.reject_hint == hint


@pytest.mark.parametrize(
    ("previous", "term", "fresh", "log"),
    [
        (2, 2, [3], [1, 2, 3]),
        (1, 1, [3, 4], [1, 3, 4]),
        (0, 0, [1], [1, 2]),
        (0, 0, [3], [3]),
        (0, 0, [1, 2], [1, 2]),
        (0, 0, [1, 2, 3], [1, 2, 3]),
    ],
)
def test_a_follower_replaces_only_conflicting_entries(
    previous: int, term: int, fresh: list[int], log: list[int]
) -> None:
    """5.3, figure 2: if an existing entry conflicts with a new one, the follower deletes it and all entries after it.
    Without a conflict, the follower keeps all existing entries."""
    member = lone(log=[1, 2], term=4)
    new = entries(fresh, previous + 1)
    member.take(message(T.APP, 2, 4, log_term=Term(term), index=LogIndex(previous), entries=new))
    assert [entry_term for entry_term, _ in member.log] == log
    assert [entry.term for entry in member.storage.entries(LogIndex(1), LogIndex(len(log) + 1), 1 << 20)] == log


LEADER = [1, 1, 1, 4, 4, 5, 5, 6, 6, 6]


@pytest.mark.parametrize(
    "log",
    [
        [1, 1, 1, 4, 4, 5, 5, 6, 6],
        [1, 1, 1, 4],
        [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
        [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
        [1, 1, 1, 4, 4, 4, 4],
        [1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
    ],
    ids="abcdef",
)
def test_a_leader_brings_followers_into_agreement(log: list[int]) -> None:
    """5.3, figure 7: the leader makes the logs of all followers equal to its own, whatever entries they have."""
    leader = lone(log=LEADER, term=7, peer=1, commit=3)
    rig = Rig({1: leader, 2: lone(log=log, term=max(log), peer=2, commit=3), 3: lone(peer=3)})
    rig.elect(1)
    assert rig[2].log == rig[1].log
    assert rig[3].log == rig[1].log
    assert [term for term, _ in rig[1].log[:-1]] == LEADER


def test_a_leader_never_replaces_its_own_entries() -> None:
    """5.3, leader append-only: a leader never deletes or overwrites entries of its own log."""
    member = lone(log=[1, 2, 2])
    make_leader(member)
    member.take(message(T.APP_RESP, 2, 3, index=LogIndex(3), reject=True, reject_hint=LogIndex(0)))
    assert member.log == [(1, 1), (2, 2), (2, 3), (3, 4)]


def test_whole_terms_are_skipped_when_logs_differ() -> None:
    """5.3: a follower's refusal contains the term of its conflicting entry, so the leader needs only one attempt for
    each such term."""
    leader = lone(log=[1] + [5] * 30, term=5, peer=1)
    follower = lone(log=[1] + [2] * 20, term=2, peer=2)
    rig = Rig({1: leader, 2: follower, 3: lone(peer=3)})
    rig.isolated = {3}
    rig.elect(1)
    assert rig[2].log == rig[1].log
    assert len([one for one in rig.delivered if one.type is T.APP_RESP and one.reject]) <= 2


def test_lost_appends_are_sent_again() -> None:
    """5.3, 5.5: the leader repeats appends until all followers have stored all entries."""
    rig = Rig(3)
    rig.elect(1)
    rig.blocked = lambda one: one.type is T.APP and one.to == 3
    for _ in range(3):
        rig.propose(1)
    rig[1].node.report_unreachable(rig[3].peer)
    assert len(rig[3].log) < 4
    rig.blocked = lambda _: False
    rig.tick(4)
    assert rig[3].log == rig[1].log


def test_repeated_and_late_appends_change_nothing() -> None:
    """5.5: appends that arrive twice or in another order change nothing."""
    member = lone(term=1)
    first = message(T.APP, 2, 1, entries=entries([1, 1]), commit=LogIndex(2))
    second = message(T.APP, 2, 1, log_term=Term(1), index=LogIndex(2), entries=entries([1, 1], 3), commit=LogIndex(4))
    member.take(first, second)
    applied = list(member.applied)
    answers = member.take(first, second, first)
    assert member.log == [(1, 1), (1, 2), (1, 3), (1, 4)]
    assert member.applied == applied
    assert {(one.reject, one.index) for one in answers} == {(False, 4)}


def test_a_crashed_follower_catches_up() -> None:
    """5.5: the leader repeats its requests to a crashed server, which gets the missing entries after its restart."""
    rig = Rig(3)
    rig.elect(1)
    rig.isolated = {2}
    rig.propose(1, b"a")
    rig[2].restart()
    rig.isolated = set()
    rig.tick(4)
    assert data_of(rig[2]) == [b"a"]


def test_entries_of_earlier_terms_are_not_counted() -> None:
    """5.4.2, figure 8: only entries of the leader's current term are committed by counting replicas."""
    member = lone(5, log=[1, 2], term=3)
    make_leader(member)
    for peer in (2, 3, 4):
        member.take(message(T.APP_RESP, peer, 4, index=LogIndex(2)))
    assert member.committed == 0
    for peer in (2, 3):
        member.take(message(T.APP_RESP, peer, 4, index=LogIndex(3)))
    assert member.committed == 3


def test_an_entry_of_an_earlier_term_can_be_replaced_although_a_majority_has_it() -> None:
    """5.4.2, figure 8: an entry of an earlier term on a majority may still be replaced, so it must not count as
    committed."""
    log1 = {1: [1, 2], 2: [1, 2], 3: [1], 4: [1], 5: [1, 3]}
    rig = Rig({peer: lone(5, log=log, term=3, peer=peer, commit=1, max_size_per_msg=0) for peer, log in log1.items()})
    rig.isolated = {5}
    # Servers 3 and 4 get the entry of term 2. No other server gets the entry of term 4.
    rig.blocked = lambda one: one.type is T.APP and (one.to == 2 or len(rig[one.to].log) == 2)
    rig.elect(1)
    assert [rig[peer].log for peer in (2, 3, 4)] == [[(1, 1), (2, 2)]] * 3
    assert rig[1].raft.tracker.committed() == 2
    assert rig[1].committed == 1
    rig.isolated, rig.blocked = {1}, lambda _: False
    rig[5].node.campaign()
    rig.settle()
    rig[5].node.campaign()
    rig.settle()
    assert rig[5].role is Role.LEADER
    assert all(rig[peer].log[1] == (3, 2) for peer in (2, 3, 4, 5))


def test_a_new_leader_starts_with_an_empty_entry() -> None:
    """5.4.2, 8: each leader begins its term with an empty entry, whose commit shows which entries are committed."""
    rig = Rig(3)
    rig.elect(1)
    rig.elect(2)
    assert [(entry.term, entry.type, entry.data) for entry in rig[2].applied] == [
        (1, EntryType.NORMAL, b""),
        (2, EntryType.NORMAL, b""),
    ]


def test_no_committed_entry_is_lost_when_the_leader_changes() -> None:
    """5.4.3, 5.6: every later leader has all committed entries, and all servers apply them in the same order."""
    rig = Rig(5)
    for number in range(10):
        leader = number % 5 + 1
        rig.elect(leader)
        rig.isolated = {(leader + 2) % 5 + 1}
        rig.propose(leader, b"%d" % number)
        rig.isolated = set()
        rig.tick(4)
    rig.tick(4)
    assert [data_of(member) for member in rig.members.values()] == [[b"%d" % number for number in range(10)]] * 5


def test_a_minority_commits_nothing_and_loses_its_entries() -> None:
    """5.6, 5.3: a leader without a majority cannot commit entries, and the next leader replaces them."""
    rig = Rig(3)
    rig.elect(1)
    rig.isolated = {1}
    rig.propose(1, b"lost")
    rig.elect(2)
    rig.propose(2, b"kept")
    assert data_of(rig[1]) == []
    rig.isolated = set()
    rig.tick(4)
    assert data_of(rig[1]) == [b"kept"]
    assert rig[1].log == rig[2].log


def test_responses_are_sent_after_their_data_is_stored() -> None:
    """5.6, figure 2: servers write to stable storage before they respond."""
    member = lone()
    member.node.step(message(T.APP, 2, 1, entries=entries([1])))
    ready = member.node.ready()
    assert ready.must_sync
    assert [entry.index for entry in ready.entries] == [1]
    assert [one.type for one in ready.messages] == [T.APP_RESP]
    assert member.storage.last_index() == 0


def test_a_proposal_during_an_election_is_refused() -> None:
    """5.1, 8: a proposal needs a leader that determines its place in the log."""
    member = lone()
    make_candidate(member)
    with pytest.raises(ProposalDropped):
        member.node.propose(b"x")
    assert member.log == []


def test_an_answer_to_an_older_term_is_no_acknowledgement() -> None:
    """5.1: a server responds to a stale leader with its own term. A response to a stale leader has no index. If a
    leader of that term receives it, the leader learns nothing about the log, and continues to search for the last
    equal entry."""
    member = lone(log=[1, 1, 1])
    make_leader(member)
    member.take(message(T.APP_RESP, 2, member.raft.term, index=LogIndex(0)))
    progress = member.raft.tracker.progress[2]
    assert (progress.flow, progress.next) == (Flow.PROBE, 4)
    member.take(message(T.APP_RESP, 2, member.raft.term, index=LogIndex(3), reject=True, reject_hint=LogIndex(2)))
    assert progress.next == 3, "the leader must probe the entry after the hint"


@pytest.mark.parametrize("writes", [False, True])
def test_a_follower_that_has_lost_acknowledged_entries_gets_them_again(writes: bool) -> None:
    """5.3: the leader retries until all followers store all entries. The paper assumes that disks lose nothing."""
    rig = Rig(3)
    rig.elect(1)
    older = deepcopy(rig[3].storage)
    for data in (b"a", b"b", b"c"):
        rig.propose(1, data)
    rig.members[3] = Member(3, older)
    if writes:
        rig.propose(1, b"d")
    else:
        rig.tick(2)
    assert (rig[3].log, data_of(rig[3])) == (rig[1].log, data_of(rig[1]))
    assert rig[1].role is Role.LEADER


def test_a_heartbeat_beyond_the_end_of_the_log_commits_nothing() -> None:
    """5.3: only entries that are known to equal those of the leader are committed."""
    member = lone(log=[1, 1])
    sent = member.take(message(T.HEARTBEAT, 2, 2, commit=LogIndex(5)))
    assert (member.committed, member.raft.lead) == (0, 2)
    assert [(one.reject, one.reject_hint) for one in of(T.APP_RESP, sent)] == [(True, 2)]


def test_a_follower_that_has_lost_the_replacement_of_an_entry_does_not_commit_the_old_one() -> None:
    """5.4.3: no two servers apply different entries at the same index."""
    rig = Rig(3)
    rig.elect(3)
    rig.isolated = {3}
    for data in (b"never", b"committed", b"anywhere"):
        rig.propose(3, data)
    older = deepcopy(rig[3].storage)
    rig.elect(1)
    rig.isolated = set()
    rig.propose(1, b"a")
    rig.tick(2)
    rig.members[3] = Member(3, older)
    rig.tick(2)
    assert (rig[3].log, data_of(rig[3])) == (rig[1].log, [b"a"])


def test_lost_entries_do_not_count_toward_a_majority() -> None:
    """5.3: an entry is committed when a majority stores it."""
    member = lone(5)
    make_leader(member)
    member.take(message(T.APP_RESP, 2, 1, index=LogIndex(1)))
    for index in (2, 1):  # the rejection of a heartbeat, then that of the probe
        member.take(message(T.APP_RESP, 2, 1, index=LogIndex(index), reject=True))
    member.take(message(T.APP_RESP, 3, 1, index=LogIndex(1)))
    assert member.committed == 0
