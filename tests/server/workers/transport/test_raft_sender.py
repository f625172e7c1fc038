"""Which Raft appends are sent at once, which ones are delayed, and which ones use the connection for large messages."""

import pytest

from nokv.proto.ids import LogIndex, PeerId, Term
from nokv.proto.raft import Entry, EntryType, Message, MessageType
from nokv.workers.transport.large_frame import LargeFrame
from nokv.workers.transport.raft_sender import LARGE_BYTES, AppendBatcher, LargeAppends, merge_appends

OWN, NEEDED, DELAYED = PeerId(1), PeerId(2), PeerId(3)
VOTERS = [OWN, NEEDED, DELAYED]


def append(to: PeerId, index: int, *, term: int = 1) -> Message:
    entry = Entry(Term(term), LogIndex(index), EntryType.NORMAL, b"x")
    return Message(MessageType.APP, to, OWN, Term(term), entries=(entry,))


def commit(to: PeerId) -> Message:
    return Message(MessageType.APP, to, OWN, Term(1), commit=LogIndex(5))


def batcher_of_leader(lazy_appends: int = 2) -> AppendBatcher:
    """An `AppendBatcher` of a leader with 10 entries, which both followers acknowledged two ticks ago."""
    batcher = AppendBatcher(OWN, lazy_appends=lazy_appends)
    for _ in range(2):
        batcher.choose_delayed(VOTERS, {peer: LogIndex(10) for peer in VOTERS}, LogIndex(10))
    return batcher


def indexes(messages: object) -> list[int]:
    assert isinstance(messages, list | tuple)
    return [message.entries[-1].index for message in messages]


def test_an_empty_append_is_dropped_only_if_the_follower_has_acknowledged_all_entries_before_it() -> None:
    batcher = batcher_of_leader()
    probe = Message(MessageType.APP, NEEDED, OWN, Term(1), index=LogIndex(10), commit=LogIndex(9))
    for match, sent in ((9, [probe]), (10, [])):
        assert batcher.add(probe, LogIndex(10)) == ()
        batcher.commit_known(NEEDED, LogIndex(match))
        assert batcher.flush(Term(1)) == sent


def test_a_quorum_gets_entries_at_once_and_the_others_are_delayed() -> None:
    batcher = batcher_of_leader()
    assert indexes(batcher.add(append(NEEDED, 11), LogIndex(11))) == [11]
    assert batcher.add(append(DELAYED, 11), LogIndex(11)) == ()
    assert batcher.add(append(DELAYED, 12), LogIndex(12)) == ()
    assert indexes(batcher.add(append(DELAYED, 13), LogIndex(13))) == [11, 12, 13], (
        "a third entry must be sent together with the two delayed ones"
    )
    assert batcher.add(append(DELAYED, 14), LogIndex(14)) == ()
    assert indexes(batcher.flush(Term(1))) == [14]
    assert batcher.flush(Term(1)) == []


def test_other_messages_are_not_delayed_and_old_terms_are_dropped() -> None:
    batcher = batcher_of_leader()
    heartbeat = Message(MessageType.HEARTBEAT, DELAYED, OWN, Term(1))
    assert batcher.add(heartbeat, LogIndex(10)) == (heartbeat,)
    assert batcher.add(append(DELAYED, 11), LogIndex(11)) == ()
    assert batcher.flush(Term(2)) == [], "messages of an old term are obsolete"


def test_a_commit_index_alone_waits_for_entries_or_the_tick() -> None:
    batcher = batcher_of_leader()
    assert batcher.add(commit(NEEDED), LogIndex(10)) == ()
    assert batcher.flush(Term(1)) == [commit(NEEDED)]
    assert batcher.add(commit(NEEDED), LogIndex(10)) == ()
    assert indexes(batcher.add(append(NEEDED, 11), LogIndex(11))) == [11]
    assert batcher.flush(Term(1)) == [], "the commit index must not be sent alone after the entries have contained it"


def following(index: int, data: bytes = b"x", term: int = 1) -> Message:
    """The append of entry `index`, after the entry before it was committed."""
    entries = (Entry(term, index, data=data),)
    return Message(MessageType.APP, DELAYED, OWN, term, log_term=1, index=index - 1, entries=entries, commit=index - 1)


def test_delayed_entries_and_their_commit_index_become_one_message() -> None:
    batcher = batcher_of_leader()
    notice = Message(MessageType.APP, DELAYED, OWN, Term(1), log_term=1, index=12, commit=12)
    for message in (following(11), following(12), notice, commit(NEEDED)):
        assert batcher.add(message, LogIndex(11)) == ()
    (merged,) = batcher.flush_entries(Term(1))
    assert (merged.index, [entry.index for entry in merged.entries], merged.commit) == (10, [11, 12], 12)
    assert batcher.flush(Term(1)) == [commit(NEEDED)]


@pytest.mark.parametrize("second", [following(13), following(11), following(12, term=2), following(12, bytes(99))])
def test_appends_stay_apart_after_a_gap_in_another_term_or_above_the_limit(second: Message) -> None:
    assert merge_appends([following(11), second], 100) == [following(11), second]


def test_a_lagging_follower_is_not_delayed() -> None:
    batcher = batcher_of_leader()
    assert batcher.add(append(DELAYED, 11), LogIndex(11)) == ()
    assert indexes(batcher.add(append(DELAYED, 7), LogIndex(11))) == [11, 7], (
        "a lagging follower must get all appends at once, in their order"
    )


def test_no_follower_is_delayed_if_a_needed_one_is_silent() -> None:
    batcher = batcher_of_leader()
    matches = {OWN: LogIndex(11), NEEDED: LogIndex(10), DELAYED: LogIndex(10)}
    batcher.choose_delayed(VOTERS, matches, LogIndex(11))  # entry 11 is younger than a tick
    assert batcher.add(append(DELAYED, 12), LogIndex(12)) == ()
    batcher.choose_delayed(VOTERS, matches, LogIndex(12))
    assert indexes(batcher.add(append(DELAYED, 13), LogIndex(13))) == [12, 13]
    batcher.choose_delayed(VOTERS, {**matches, DELAYED: LogIndex(13)}, LogIndex(13))
    assert indexes(batcher.add(append(DELAYED, 14), LogIndex(14))) == [14], (
        "the follower that answers must get its entries at once, because the quorum needs it"
    )
    assert batcher.add(append(NEEDED, 14), LogIndex(14)) == ()


def test_nothing_is_delayed_without_leader_with_two_voters_or_when_disabled() -> None:
    for batcher, voters in (
        (batcher_of_leader(), []),
        (batcher_of_leader(), [OWN, NEEDED]),
        (batcher_of_leader(lazy_appends=0), VOTERS),
    ):
        for _ in range(2):
            batcher.choose_delayed(voters, {peer: LogIndex(10) for peer in voters}, LogIndex(10))
        for to in (NEEDED, DELAYED):
            assert indexes(batcher.add(append(to, 11), LogIndex(11))) == [11]


TO = PeerId(2)
SMALL, LARGE = bytes(LARGE_BYTES - 1), bytes(LARGE_BYTES)


class Leader:
    """A leader that sends appends of one entry each, and receives acknowledgements."""

    def __init__(self) -> None:
        self.matches: dict[PeerId, LogIndex] = {TO: LogIndex(0)}
        self.appends = LargeAppends(lambda: self.matches)
        self.last = 0

    def uses_separate_connection(self, frame: bytes, *, entries: int = 1) -> bool:
        new = tuple(Entry(Term(1), LogIndex(self.last + at)) for at in range(1, entries + 1))
        self.last += entries
        append = Message(type=MessageType.APP, to=TO, sender=PeerId(1), term=Term(1), entries=new)
        sent = self.appends.mark(append, frame)
        assert sent == frame
        return type(sent) is LargeFrame

    def arrived(self) -> None:
        self.matches[TO] = LogIndex(self.last)


def test_appends_after_a_large_one_use_the_same_connection() -> None:
    leader = Leader()
    assert not leader.uses_separate_connection(SMALL)
    leader.arrived()
    assert leader.uses_separate_connection(LARGE)
    assert leader.uses_separate_connection(SMALL), "a small message must not overtake the large one before it"
    assert leader.uses_separate_connection(SMALL, entries=0), "a commit index must not overtake the entries before it"
    leader.appends.tick(leader.matches)
    assert leader.uses_separate_connection(SMALL)
    leader.arrived()
    leader.appends.tick(leader.matches)
    assert not leader.uses_separate_connection(SMALL)


def test_a_large_append_stays_on_the_normal_connection_behind_unacknowledged_ones() -> None:
    leader = Leader()
    assert not leader.uses_separate_connection(SMALL)
    assert not leader.uses_separate_connection(LARGE)
    leader.arrived()
    assert leader.uses_separate_connection(LARGE)


def test_a_new_leader_begins_with_the_normal_connection() -> None:
    leader = Leader()
    assert leader.uses_separate_connection(LARGE)
    leader.appends.tick({})
    assert not leader.uses_separate_connection(SMALL)
