"""Planted bugs: each function breaks one rule that the proof of Raft relies on. The tests require that random runs find
every bug, because a checker that has never failed proves nothing.

Bugs are planted by patching the core inside a `with` block, so the product code contains no trace of them.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Final
from unittest.mock import patch

from nokv.proto.ids import LogIndex, PeerId, Term
from nokv.proto.raft import NO_PEER, Entry, HardState, Message, MessageType
from nokv.raft import core, election, membership, reads, replication
from nokv.raft.core import Raft
from nokv.raft.log import Log, Unstable
from nokv.raft.node import RawNode
from nokv.raft.peers import quorum, tracker
from nokv.raft.peers.quorum import EVERYTHING, Joint, Majority, VoteResult
from nokv.raft.roles import Role
from nokv.raft.storage import MemoryStorage

Patches = list[Any]


def vote_not_saved() -> Patches:
    """A restarted node votes again in the same term."""

    def without_vote(self: RawNode) -> HardState | None:
        raft, last = self._raft, self._last_hard_state
        if raft.term == last.term and raft.log.committed == last.commit:
            return None
        return HardState(raft.term, NO_PEER, raft.log.committed)

    return [patch.object(RawNode, "_new_hard_state", without_vote)]


def term_not_saved() -> Patches:
    """A restarted node returns to an old term."""

    def with_old_term(self: MemoryStorage, state: HardState) -> None:
        self._hard_state = HardState(self._hard_state.term, state.vote, state.commit)

    return [patch.object(MemoryStorage, "set_hard_state", with_old_term)]


def old_term_counted() -> Patches:
    """A leader commits an entry of an earlier term by counting replicas (figure 8 of the Raft paper)."""

    def of_any_term(raft: Raft) -> bool:
        return raft.log.commit_to(min(raft.tracker.committed(), raft.log.last_index()))

    return [patch.object(replication, "maybe_commit", of_any_term)]


def commit_off_by_one() -> Patches:
    """Half of the voters are enough to commit an entry."""

    def too_few(voters: Majority, acked: Mapping[PeerId, LogIndex]) -> LogIndex:
        indexes = sorted(acked.get(voter, LogIndex(0)) for voter in voters)
        return indexes[min((len(indexes) - 1) // 2 + 1, len(indexes) - 1)] if indexes else EVERYTHING

    return [patch.object(quorum, "majority_committed", too_few)]


def vote_off_by_one() -> Patches:
    """A candidate wins with one vote less than a majority."""

    def too_few(voters: Majority, votes: Mapping[PeerId, bool]) -> VoteResult:
        granted = sum(votes.get(voter, False) for voter in voters)
        return VoteResult.WON if granted >= len(voters) // 2 else VoteResult.PENDING

    return [patch.object(quorum, "majority_vote", too_few)]


def joint_as_union() -> Patches:
    """A joint configuration needs only a majority of all voters, instead of a majority in both configurations."""

    def committed(voters: Joint, acked: Mapping[PeerId, LogIndex]) -> LogIndex:
        return quorum.majority_committed(voters[0] | voters[1], acked)

    def vote(voters: Joint, votes: Mapping[PeerId, bool]) -> VoteResult:
        return quorum.majority_vote(voters[0] | voters[1], votes)

    return [
        patch.object(tracker, "joint_committed", committed),
        patch.object(tracker, "joint_vote", vote),
        patch.object(reads, "joint_vote", vote),
    ]


def read_without_quorum() -> Patches:
    """A leader answers reads without confirming that it still leads."""

    def at_once(raft: Raft, message: Message) -> None:
        reads._answer(raft, message, raft.log.committed)

    return [patch.object(reads, "_start", at_once)]


def read_before_own_commit() -> Patches:
    """A leader answers reads before it has committed an entry of its term."""
    return [patch.object(reads, "_has_committed_in_term", lambda raft: True)]


def snapshot_without_term() -> Patches:
    """The storage forgets the term of the last entry that a snapshot contains."""
    right = MemoryStorage.apply_snapshot

    def forgetful(self: MemoryStorage, snapshot: Any) -> None:
        right(self, snapshot)
        self._base = Entry(Term(0), self._base.index)

    return [patch.object(MemoryStorage, "apply_snapshot", forgetful)]


def truncation_behind_commit() -> Patches:
    """Every append truncates the log after its last entry, even if the append is an old one."""

    def cutting(raft: Raft, message: Message) -> None:
        raft.election_elapsed, raft.lead = 0, message.sender
        if raft.log.matches(message.log_term, message.index) and message.entries:
            raft.log.unstable.append(message.entries)
            last = message.entries[-1].index
            raft.log.committed = max(raft.log.committed, min(message.commit, last))
            raft.send(MessageType.APP_RESP, message.sender, index=last)
        else:
            replication.on_append(raft, message)

    return [patch.dict(core.BY_ROLE[Role.FOLLOWER], {MessageType.APP: cutting})]


def early_promises() -> Patches:
    """Votes and acknowledgements are sent before the data that they promise is saved."""
    right = Raft.send

    def at_once(self: Raft, kind: MessageType, to: PeerId, **fields: Any) -> None:
        right(self, kind, to, **fields)
        if self.promises and to != self.id:
            self.outbox.extend(promise for promise in self.promises if promise.to != self.id)
            self.promises = [promise for promise in self.promises if promise.to == self.id]

    return [patch.object(Raft, "send", at_once)]


def unstable_copy_counted() -> Patches:
    """A leader counts its own entries before they are durable."""

    def append(raft: Raft, payloads: Sequence[replication.Payload]) -> bool:
        accepted = right(raft, payloads)
        raft.tracker.progress[raft.id].acked(raft.log.last_index())
        return accepted

    right = replication.append
    return [patch.object(replication, "append", append)]


def vote_for_anybody() -> Patches:
    """Nodes vote for candidates whose log is behind."""
    return [patch.object(Log, "is_up_to_date", lambda self, term, index: True)]


def two_votes_a_term() -> Patches:
    """A node forgets its vote when another candidate asks in the same term."""

    def forgetful(raft: Raft, message: Message) -> None:
        if raft.role is Role.FOLLOWER:
            raft.vote, raft.lead = NO_PEER, NO_PEER
        election.on_vote_request(raft, message)

    return [patch.dict(core.COMMON, {MessageType.VOTE: forgetful})]


def stored_in_any_term() -> Patches:
    """A response of the append thread counts although the entries have been replaced since the write began (the ABA
    race)."""

    def answer(self: Raft, message: Message) -> None:
        if message.type is MessageType.STORAGE_APPEND_RESP:
            core._stored(self, message)
        else:
            right(self, message)

    def stable_to(self: Unstable, term: Term, index: LogIndex) -> None:
        if self.offset <= index < self.offset + len(self.entries):
            del self.entries[: index + 1 - self.offset]
            self.offset = index + 1
            self.in_progress = max(self.in_progress, self.offset)

    right = Raft._answer_old_term
    return [patch.object(Raft, "_answer_old_term", answer), patch.object(Unstable, "stable_to", stable_to)]


def commit_of_leader_trusted() -> Patches:
    """A follower commits up to the leader's commit index without checking that its own entries match."""

    def eager(raft: Raft, message: Message) -> None:
        raft.log.commit_to(min(message.commit, raft.log.last_index()))
        replication.on_append(raft, message)

    return [patch.dict(core.BY_ROLE[Role.FOLLOWER], {MessageType.APP: eager})]


def two_changes_at_once() -> Patches:
    """A leader proposes a configuration change before it has applied the previous one."""
    return [patch.object(membership, "_problem", lambda raft, pending_index, change: "")]


MUTANTS: Final[tuple[Callable[[], Patches], ...]] = (
    vote_not_saved,
    term_not_saved,
    old_term_counted,
    commit_off_by_one,
    vote_off_by_one,
    joint_as_union,
    read_without_quorum,
    read_before_own_commit,
    snapshot_without_term,
    truncation_behind_commit,
    early_promises,
    unstable_copy_counted,
    vote_for_anybody,
    two_votes_a_term,
    stored_in_any_term,
    commit_of_leader_trusted,
    two_changes_at_once,
)


@contextmanager
def applied(mutant: Callable[[], Patches]) -> Iterator[None]:
    """Plant a bug for the duration of the `with` block."""
    with ExitStack() as stack:
        for one in mutant():
            stack.enter_context(one)
        yield
