"""The results that a node returns to its owner: the work to do (Ready) and the status of the node.

The owner combines the writes, syncs and messages of many groups. So the core performs no work itself, but describes it
in a Ready.

Without async_storage_writes the owner saves `entries`, `hard_state` and `snapshot`, sends `messages`, applies
`committed_entries`, and calls advance(), in this order. With async_storage_writes the messages to the local threads
contain everything to save or apply, and the other fields are informational.
"""

from typing import TYPE_CHECKING, NamedTuple

from msgspec import Struct

from nokv.proto.ids import LogIndex, PeerId, Term
from nokv.proto.raft import Entry, HardState, Message, Snapshot
from nokv.raft.peers.progress import Flow
from nokv.raft.peers.tracker import Configuration
from nokv.raft.roles import ReadState, Role


class SoftState(NamedTuple):
    """The leader and this node's role, which are not durable."""

    lead: PeerId
    role: Role


class Ready(Struct, frozen=True):
    """Work for the owner. A field is None or empty if there is no work of this kind."""

    soft_state: SoftState | None
    hard_state: HardState | None
    read_states: list[ReadState]
    entries: list[Entry]
    """Entries to save, which replace all stored entries from the index of the first one on."""
    snapshot: Snapshot | None
    """A snapshot to save, and to apply before `committed_entries`."""
    committed_entries: list[Entry]
    """Entries to apply."""
    messages: list[Message]
    """Messages to send. Without async_storage_writes, all data of this Ready must be saved first."""
    must_sync: bool
    """Whether the saved data must be durable before the messages are sent. A sync is not necessary if only the commit
    index has changed."""


if TYPE_CHECKING:
    from nokv.raft.core import Raft


class BasicStatus(NamedTuple):
    """The part of a node's status that is cheap to compute."""

    id: PeerId
    term: Term
    vote: PeerId
    commit: LogIndex
    applied: LogIndex
    lead: PeerId
    role: Role


class PeerStatus(NamedTuple):
    """The progress of a peer, according to the leader."""

    match: LogIndex
    next: LogIndex
    flow: Flow
    is_learner: bool
    paused: bool
    recent_active: bool
    pending_snapshot: LogIndex
    inflight: int
    text: str
    """The complete progress as text, in the form used in logs."""


class Status(NamedTuple):
    """The full status."""

    basic: BasicStatus
    config: Configuration
    transferee: PeerId
    progress: dict[PeerId, PeerStatus]
    """Peer -> its progress. Empty unless this node is the leader."""


def basic_status(raft: Raft) -> BasicStatus:
    """Return the part of the status that is cheap to compute."""
    log = raft.log
    return BasicStatus(raft.id, raft.term, raft.vote, log.committed, log.applied, raft.lead, raft.role)


def status(raft: Raft) -> Status:
    """Return the full status."""
    leads = raft.role is Role.LEADER
    progress = {
        peer: PeerStatus(
            LogIndex(one.match),
            LogIndex(one.next),
            one.flow,
            one.is_learner,
            one.paused,
            one.recent_active,
            LogIndex(one.pending_snapshot),
            len(one.inflights),
            one.describe(),
        )
        for peer, one in (raft.tracker.progress.items() if leads else ())
    }
    return Status(basic_status(raft), raft.tracker.config, raft.leading.transferee if leads else PeerId(0), progress)
