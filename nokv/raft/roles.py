"""The roles of a node, each with the state that only exists in that role.

State of a role that has ended cannot be used by mistake, because a transition (election.py) creates a new role object
and discards the old one. The state of a role is not durable. Term, vote and leader belong to every role and are in
core.py. The tables that say how each role handles a message are in core.py too.

    Follower ──timeout──▶ PreCandidate ──would win──▶ Candidate ──won──▶ Leader
        ▲                      │                          │                │
        └──── lost the vote, or heard of a leader or a higher term ────────┘

A leader keeps the linearizable reads that wait for a quorum to confirm its leadership (thesis 6.4):
    - The index of a read is the commit index at the time of the request.
    - Only responses to heartbeats that were sent after the request confirm the read.
    - When a read is confirmed, all earlier reads are confirmed too, because the heartbeat was also sent after them.
"""

from collections import Counter
from dataclasses import dataclass
from enum import IntEnum, auto
from typing import Final

from nokv.proto.ids import LogIndex, PeerId
from nokv.proto.raft import NO_PEER, Message


@dataclass(frozen=True, slots=True)
class ReadState:
    """A read that may be served as soon as `index` is applied."""

    index: LogIndex
    context: bytes


class PendingRead:
    """A read, and the peers that have confirmed the leader since the read arrived."""

    __slots__ = ("acks", "index", "request")

    def __init__(self, request: Message, index: LogIndex) -> None:
        self.request = request
        self.index = index
        self.acks: dict[PeerId, bool] = {}


class ReadQueue:
    """Waiting reads by context, in the order of their requests."""

    __slots__ = ("_reads",)

    def __init__(self) -> None:
        self._reads: dict[bytes, PendingRead] = {}

    def __len__(self) -> int:
        return len(self._reads)

    def add(self, context: bytes, request: Message, index: LogIndex) -> None:
        """Add a read. If a read with the same context already waits, the new one is not added, and both share one
        confirmation."""
        self._reads.setdefault(context, PendingRead(request, index))

    def ack(self, context: bytes, peer: PeerId) -> dict[PeerId, bool] | None:
        """Record that a peer has confirmed the leader for a read. Returns all peers that have done so, or None if no
        such read waits."""
        read = self._reads.get(context)
        if read is None:
            return None
        read.acks[peer] = True
        return read.acks

    def confirm(self, context: bytes) -> list[PendingRead]:
        """Remove and return a confirmed read and all earlier reads, which are confirmed too."""
        confirmed = []
        for waiting in list(self._reads):
            confirmed.append(self._reads.pop(waiting))
            if waiting == context:
                break
        return confirmed

    def last_context(self) -> bytes:
        """Context of the newest read, or b"". Heartbeats contain the context of the newest read."""
        return next(reversed(self._reads), b"")


class Role(IntEnum):
    """The role of a node."""

    FOLLOWER = auto()
    """The node receives entries from the leader. Learners are always followers."""
    PRE_CANDIDATE = auto()
    """The node asks for pre-votes, to find out whether it would be elected. The term of the node stays the same."""
    CANDIDATE = auto()
    """The node asks for votes in a new term."""
    LEADER = auto()
    """The node appends proposals and replicates them."""


class Follower:
    """The state of a follower, which has no additional fields."""

    __slots__ = ()
    role: Final = Role.FOLLOWER


class PreCandidate:
    """The state of a pre-candidate: the pre-votes so far. `candidacy` is the node's undecided election in the present
    term, if it has one."""

    __slots__ = ("candidacy", "votes")
    role: Final = Role.PRE_CANDIDATE

    def __init__(self, candidacy: Candidate | None = None) -> None:
        self.candidacy: Final = candidacy
        self.votes: dict[PeerId, bool] = {}


class Candidate:
    """The state of a candidate: the votes so far. Only the first response of a peer counts. `is_successor` means that
    the leader of the previous term has consented to the campaign."""

    __slots__ = ("is_successor", "votes")
    role: Final = Role.CANDIDATE

    def __init__(self, *, is_successor: bool = False) -> None:
        self.is_successor: Final = is_successor
        self.votes: dict[PeerId, bool] = {}


class Leader:
    """The state of a leader, besides the progress of its peers.

    Args:
        pending_conf_index: last index of the log at the election. A configuration change at or before this index may
            not be applied yet. Until the pending configuration change is applied, no further change is accepted.
    """

    __slots__ = (
        "declined",
        "early_reads",
        "heartbeat_elapsed",
        "pending_conf_index",
        "reads",
        "transferee",
        "uncommitted_bytes",
    )
    role: Final = Role.LEADER

    def __init__(self, pending_conf_index: int) -> None:
        self.pending_conf_index = pending_conf_index
        self.heartbeat_elapsed = 0
        self.uncommitted_bytes = 0
        self.transferee = NO_PEER
        """Target of the leadership transfer in progress, or 0."""
        self.declined: Final[Counter[PeerId]] = Counter()
        """Failed leadership transfers to each peer."""
        self.reads: Final = ReadQueue()
        self.early_reads: list[Message] = []
        """Reads that arrived before an entry of this term was committed. Before a leader has committed an entry of its
        own term, its commit index may be too low for reads."""


RoleState = Follower | PreCandidate | Candidate | Leader
