"""The rules of quorums: they determine the committed index and the result of a vote, for simple and for joint
configurations.

Commits, elections, the confirmation of reads and `check_quorum` all use these functions (thesis 4.3).

- A set without voters counts as agreeing to everything, so it has no effect on a joint quorum.
- The set of outgoing voters is empty exactly when the configuration is not joint.
"""

from collections.abc import Mapping
from enum import Enum
from typing import Final

from nokv.proto.ids import LogIndex, PeerId

Majority = frozenset[PeerId]
"""The voters of one configuration. More than half of the voters of a configuration are a quorum."""
Joint = tuple[Majority, Majority]
"""Incoming and outgoing voters. A quorum needs a majority of each set."""

EVERYTHING: Final = LogIndex((1 << 64) - 1)
"""The committed index of a set without voters. It is above every real index, so it never limits a joint quorum."""


class VoteResult(Enum):
    """The current result of a vote."""

    PENDING = "VotePending"
    """The result depends on votes that have not arrived yet."""
    LOST = "VoteLost"
    """A quorum is no longer possible."""
    WON = "VoteWon"
    """A quorum has agreed."""


def majority_committed(voters: Majority, acked: Mapping[PeerId, LogIndex]) -> LogIndex:
    """The highest index that more than half of the voters have acknowledged. A missing voter has acknowledged no
    entry."""
    count = len(voters)
    if count == 0:
        return EVERYTHING
    indexes = sorted([acked.get(voter, 0) for voter in voters])
    # The indexes are in ascending order. The count // 2 + 1 voters from this position on have acknowledged at least the
    # index at this position.
    return LogIndex(indexes[(count - 1) // 2])


def joint_committed(voters: Joint, acked: Mapping[PeerId, LogIndex]) -> LogIndex:
    """The highest index that both majorities have committed."""
    incoming, outgoing = voters
    committed = majority_committed(incoming, acked)
    if not outgoing:
        return committed
    return min(committed, majority_committed(outgoing, acked))


def majority_vote(voters: Majority, votes: Mapping[PeerId, bool]) -> VoteResult:
    """The result of a vote among one set of voters. The result for an empty set is WON."""
    if not voters:
        return VoteResult.WON
    granted = missing = 0
    for voter in voters:
        vote = votes.get(voter)
        if vote is None:
            missing += 1
        elif vote:
            granted += 1
    quorum = len(voters) // 2 + 1
    if granted >= quorum:
        return VoteResult.WON
    return VoteResult.PENDING if granted + missing >= quorum else VoteResult.LOST


def joint_vote(voters: Joint, votes: Mapping[PeerId, bool]) -> VoteResult:
    """Result of a vote that both majorities must win."""
    incoming = majority_vote(voters[0], votes)
    outgoing = majority_vote(voters[1], votes)
    if incoming is outgoing:
        return incoming
    if VoteResult.LOST in (incoming, outgoing):
        return VoteResult.LOST
    return VoteResult.PENDING


def describe_majority(voters: Majority) -> str:
    """The voters as text, such as `(1 2 3)`."""
    return f"({' '.join(str(voter) for voter in sorted(voters))})"


def describe_joint(voters: Joint) -> str:
    """The voters of a joint configuration as text, such as `(1 2 3)&&(1)`. An empty second set is left out."""
    incoming, outgoing = voters
    return describe_majority(incoming) + (f"&&{describe_majority(outgoing)}" if outgoing else "")
