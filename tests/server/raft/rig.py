"""Helpers for tests of the Raft core: nodes with storage in memory, and a network that the test controls. With these
helpers, a test shows only the rule that it checks, and not the code that drives a node.

The network does nothing by itself: a test calls `tick` and delivers the messages.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from random import Random
from typing import Any

from nokv.proto.ids import LogIndex, PeerId, Term
from nokv.proto.raft import (
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    MessageType,
    Snapshot,
    SnapshotMetadata,
    decode_conf_change,
)
from nokv.raft import Config, MemoryStorage, RawNode, ReadState, Ready, Role, StepPeerNotFound
from nokv.raft.core import Raft

T = MessageType


class Storage(MemoryStorage):
    """Storage that keeps the configuration separate from the log, as the state machine of a worker does."""

    def __init__(self, state: ConfState | None = None) -> None:
        super().__init__(state)
        self.state = state or ConfState()

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Hard state, and the last configuration that was applied."""
        return super().initial_state()[0], self.state


class Member:
    """A node with synchronous storage, and a list of the entries that it has applied."""

    def __init__(self, peer: int, storage: Storage, **settings: Any) -> None:
        self.peer = PeerId(peer)
        self.storage = storage
        self.settings = settings
        self.applied: list[Entry] = []
        self.reads: list[ReadState] = []
        self.node = self._start(LogIndex(0))

    def _start(self, applied: LogIndex) -> RawNode:
        settings = {"rng": Random(self.peer)} | self.settings
        return RawNode(Config(id=self.peer, storage=self.storage, applied=applied, **settings))

    def restart(self) -> None:
        """Restart, and lose everything that was not saved. In this rig, applied entries are durable."""
        self.node = self._start(self.applied[-1].index if self.applied else LogIndex(0))

    @property
    def raft(self) -> Raft:
        """The Raft core of the node, whose state tests check."""
        return self.node._raft

    @property
    def role(self) -> Role:
        """The role of the node."""
        return self.raft.role

    @property
    def log(self) -> list[tuple[int, int]]:
        """(term, index) of each entry in the log."""
        log = self.raft.log
        return [(entry.term, entry.index) for entry in log.entries(log.first_index(), 1 << 40)]

    @property
    def committed(self) -> int:
        """The commit index."""
        return self.raft.log.committed

    def process_ready(self) -> list[Message]:
        """Process everything that the core returns. Returns the messages for other nodes."""
        sent: list[Message] = []
        while self.node.has_ready():
            ready = self.node.ready()
            self.save(ready)
            sent += ready.messages
            self.reads += ready.read_states
            for entry in ready.committed_entries:
                self.apply(entry)
            self.node.advance()
        return sent

    def save(self, ready: Ready) -> None:
        """Save the durable part of a `Ready`."""
        if ready.snapshot is not None:
            self.storage.apply_snapshot(ready.snapshot)
            self.storage.state = ready.snapshot.metadata.conf_state
        self.storage.append(ready.entries)
        if ready.hard_state is not None:
            self.storage.set_hard_state(ready.hard_state)

    def apply(self, entry: Entry) -> None:
        """Apply a committed entry."""
        self.applied.append(entry)
        if entry.type is not EntryType.NORMAL:
            self.storage.state = self.node.apply_conf_change(decode_conf_change(entry.type, entry.data))
            # A peer that has just joined needs a snapshot whose configuration contains the peer.
            self.storage.create_snapshot(entry.index, self.storage.state, b"state")

    def take(self, *messages: Message) -> list[Message]:
        """Receive messages. Returns the messages that the node sends in response."""
        for message in messages:
            self.node.step(message)
        return self.process_ready()

    def tick(self, count: int = 1) -> list[Message]:
        """Tick the node. Returns the messages that it sends."""
        for _ in range(count):
            self.node.tick()
        return self.process_ready()


def lone(
    peers: int | ConfState = 3,
    *,
    log: Iterable[int] = (),
    term: int = 0,
    vote: int = 0,
    commit: int = 0,
    peer: int = 1,
    **settings: Any,
) -> Member:
    """One node of a group. The test plays the other members.

    Args:
        log: the term of each entry from index 1 on.
    """
    state = peers if isinstance(peers, ConfState) else ConfState(voters=ids(range(1, peers + 1)))
    storage = Storage(state)
    storage.append(entries(log))
    last = max(log, default=0)
    if term or last:
        storage.set_hard_state(HardState(Term(max(term, last)), PeerId(vote), LogIndex(commit)))
    member = Member(peer, storage, **settings)
    member.process_ready()
    return member


def ids(numbers: Iterable[int]) -> tuple[PeerId, ...]:
    """Convert numbers to peer ids."""
    return tuple(PeerId(number) for number in numbers)


def entries(terms: Iterable[int], first: int = 1) -> list[Entry]:
    """Entries with these terms, from the index `first` on."""
    return [Entry(Term(term), LogIndex(index), data=b"%d" % index) for index, term in enumerate(terms, first)]


def message(kind: MessageType, sender: int, term: int, to: int = 1, **fields: Any) -> Message:
    """A message. `entries` may be a list."""
    fields["entries"] = tuple(fields.get("entries", ()))
    return Message(type=kind, to=PeerId(to), sender=PeerId(sender), term=Term(term), **fields)


def snapshot(index: int, term: int, state: ConfState, data: bytes = b"state") -> Snapshot:
    """A snapshot."""
    return Snapshot(data, SnapshotMetadata(state, LogIndex(index), Term(term)))


def make_candidate(member: Member) -> list[Message]:
    """Tick until the election timeout. Returns the messages that the node sends."""
    return member.tick(member.node.election_timeout)


def make_leader(member: Member) -> list[Message]:
    """Let the other voters elect the node. Returns the first messages that it sends as a leader."""
    make_candidate(member)
    sent: list[Message] = []
    for peer in member.raft.tracker.voter_ids:
        if member.role is not Role.LEADER and peer != member.peer:
            sent = member.take(message(T.VOTE_RESP, peer, member.raft.term))
    assert member.role is Role.LEADER
    return sent


def of(kind: MessageType, messages: Iterable[Message]) -> list[Message]:
    """The messages of one type."""
    return [one for one in messages if one.type is kind]


class Rig:
    """A group of nodes on a simulated network.

    Args:
        members: number of voters 1..n, or members by id.
    """

    def __init__(self, members: int | dict[int, Member], **settings: Any) -> None:
        if isinstance(members, int):
            members = {peer: lone(members, peer=peer, **settings) for peer in range(1, members + 1)}
        self.members = members
        self.isolated: set[int] = set()
        """Members that are cut off from all other members."""
        self.blocked: Callable[[Message], bool] = lambda _: False
        """Whether the network loses a message."""
        self.delivered: list[Message] = []

    def __getitem__(self, peer: int) -> Member:
        return self.members[peer]

    def settle(self) -> None:
        """Deliver all messages, and the messages that are sent in response."""
        flights = [one for member in self.members.values() for one in member.process_ready()]
        while flights:
            one = flights.pop(0)
            if one.to in self.members and not {one.to, one.sender} & self.isolated and not self.blocked(one):
                self.delivered.append(one)
                with suppress(StepPeerNotFound):
                    flights += self.members[one.to].take(one)
                if one.type is T.SNAP:
                    self.members[one.sender].node.report_snapshot(one.to, True)

    def elect(self, peer: int) -> None:
        """Let a member campaign and win."""
        self.members[peer].node.campaign()
        self.settle()
        assert self.members[peer].role is Role.LEADER

    def tick(self, count: int = 1) -> None:
        """Tick all members."""
        for _ in range(count):
            for member in self.members.values():
                member.node.tick()
            self.settle()

    def propose(self, peer: int, data: bytes = b"x") -> None:
        """Propose an entry, and deliver all messages."""
        self.members[peer].node.propose(data)
        self.settle()
