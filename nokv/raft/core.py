"""The state of one Raft node, and the path of each message through the node.

A message passes three checks, each in one place: whether it is well formed (messages.py), whether it belongs to the
current term (`Raft.step`), and what the node's role does with it (the tables at the end of this module).

- After the start, term and vote change only in election.py.
- Every outgoing message goes through `send` or `post`. `send` holds back votes and acknowledgements (*promises*) until
  the data that it confirms is durable.
"""

from collections.abc import Callable
from random import Random
from typing import Final

from nokv.proto.ids import LogIndex, PeerId, Term
from nokv.proto.raft import NO_INDEX, NO_PEER, NO_TERM, HardState, Message, MessageType
from nokv.raft import election, membership, reads, replication, snapshot
from nokv.raft.config import Config, Sink
from nokv.raft.describe import TYPE_NAMES
from nokv.raft.log import Log
from nokv.raft.messages import AFTER_APPEND_TYPES
from nokv.raft.peers.tracker import Tracker
from nokv.raft.roles import Follower, Leader, ReadState, Role, RoleState
from nokv.raft.sizes import entries_bytes, payload_bytes

_T = MessageType
Handler = Callable[["Raft", Message], None]


class Raft:
    """One Raft node. The effects of a node are in `outbox`, `promises` and `read_states`, and in the entries that its
    log returns.

    Raises:
        ConfChangeError: the storage's configuration is impossible.
    """

    __slots__ = (
        "config",
        "election_elapsed",
        "election_timeout",
        "id",
        "lead",
        "log",
        "outbox",
        "promises",
        "read_states",
        "replaced",
        "rng",
        "role",
        "sink",
        "state",
        "term",
        "tracker",
        "vote",
    )

    def __init__(self, config: Config) -> None:
        self.config: Final = config
        self.id: Final = config.id
        self.rng: Final[Random] = config.rng
        self.sink: Sink | None = config.log

        self.term = NO_TERM
        self.vote = NO_PEER

        self.log: Final = Log(
            config.storage, config.max_committed_size_per_ready or config.max_size_per_msg, config.log
        )
        self.tracker: Final = Tracker(config.max_inflight_msgs, config.max_inflight_bytes)
        self.replaced: Tracker | None = None
        """The configuration that a received snapshot has replaced.

        The owner may still be applying older configuration changes. `membership.apply` applies them to this
        configuration, because the snapshot's configuration already includes them.
        """
        self.lead = NO_PEER
        self.state: RoleState = Follower()
        self.role = Role.FOLLOWER
        self.election_elapsed = 0
        """Ticks since the last message of the leader. On a leader, ticks since the last check of the quorum."""
        self.election_timeout = 0
        """Ticks until a campaign. The value is drawn at random whenever the node becomes follower, candidate or leader.
        """

        self.outbox: list[Message] = []
        self.promises: list[Message] = []
        """Messages that may be sent when all preceding writes are durable."""
        self.read_states: list[ReadState] = []
        self._start()

    def _start(self) -> None:
        hard_state, conf_state = self.config.storage.initial_state()
        log = self.log
        membership.restore(self, conf_state)
        if hard_state != HardState():
            assert log.committed <= hard_state.commit <= log.last_index(), (
                "the storage's commit index does not fit its log"
            )
            self.term = hard_state.term
            self.vote = hard_state.vote
            log.committed = hard_state.commit
        if self.config.applied > 0:
            log.applied_to(self.config.applied, 0)
        election.become_follower(self, self.term, NO_PEER)
        if self.sink is not None:
            peers = ",".join(f"{peer:x}" for peer in self.tracker.voter_ids)
            last_term, last = log.last_id()
            self.sink.info(
                f"newRaft {self.id:x} [peers: [{peers}], term: {self.term}, commit: {log.committed}, "
                f"applied: {log.applied}, lastindex: {last}, lastterm: {last_term}]"
            )

    # ---- input -----------------------------------------------------------------------------------------------------

    def step(self, message: Message) -> None:
        """Handle a message that messages.py has checked.

        Raises:
            ProposalDropped: the message is a proposal, which was refused.
        """
        term = message.term
        if term != self.term and term != NO_TERM and not self._pass_gate(message):
            return
        handler = COMMON.get(message.type) or BY_ROLE[self.role].get(message.type)
        if handler is not None:
            handler(self, message)

    def _pass_gate(self, message: Message) -> bool:
        """Adopt a higher term, and answer or drop messages of a lower term. Returns False if the message needs no
        further handling."""
        if message.term < self.term:
            self._answer_old_term(message)
            return False
        kind = message.type
        if kind is _T.VOTE or kind is _T.PRE_VOTE:
            if election.ignored_by_lease(self, message):
                return False
            if kind is _T.PRE_VOTE:
                return True  # A pre-vote request names the next term, which has not begun yet.
        elif kind is _T.PRE_VOTE_RESP and not message.reject:
            return True  # A granted pre-vote has the term of the request, which has not begun either.
        if self.sink is not None:
            self.sink.info(
                f"{self.id:x} [term: {self.term}] received a {TYPE_NAMES[kind]} message with higher term from "
                f"{message.sender:x} [term: {message.term}]"
            )
        of_leader = kind is _T.APP or kind is _T.HEARTBEAT or kind is _T.SNAP
        election.become_follower(self, message.term, message.sender if of_leader else NO_PEER)
        return True

    def _answer_old_term(self, message: Message) -> None:
        kind = message.type
        config = self.config
        if (kind is _T.HEARTBEAT or kind is _T.APP) and (config.check_quorum or config.pre_vote):
            # This node may have raised its term during a partition. It cannot follow the leader of a lower term, and
            # its campaigns are ignored or never start. So it responds with its own term: the leader steps down, and
            # this node can take part in the next election.
            self.send(_T.APP_RESP, message.sender)
        elif kind is _T.PRE_VOTE:
            # Reject the request instead of dropping it, so that the sender learns this node's term. If this node raised
            # its term before pre_vote was enabled, the sender might otherwise never learn that term, and never win.
            election.log_vote(self, "rejected", message)
            self.send(_T.PRE_VOTE_RESP, message.sender, term=self.term, reject=True)
        elif kind is _T.STORAGE_APPEND_RESP:
            # The storage confirms a write from an earlier term. A later leader may have replaced its entries since, so
            # they are not marked as durable. A stored snapshot is still accepted, because it has only committed
            # entries.
            if message.index and self.sink is not None:
                self.sink.info(
                    f"{self.id:x} [term: {self.term}] ignored entry appends from a {TYPE_NAMES[kind]} message with "
                    f"lower term [term: {message.term}]"
                )
            if message.snapshot is not None:
                self.snapshot_applied(message.snapshot.metadata.index)
        elif self.sink is not None:
            self.sink.info(
                f"{self.id:x} [term: {self.term}] ignored a {TYPE_NAMES[kind]} message with lower term from "
                f"{message.sender:x} [term: {message.term}]"
            )

    def tick(self) -> None:
        """Advance the clock by one tick."""
        if self.role is Role.LEADER:
            replication.tick(self)
        else:
            election.tick(self)

    # ---- output ----------------------------------------------------------------------------------------------------

    def send(
        self,
        kind: MessageType,
        to: PeerId,
        *,
        term: Term = NO_TERM,
        log_term: Term = NO_TERM,
        index: LogIndex = NO_INDEX,
        reject: bool = False,
        reject_hint: LogIndex = NO_INDEX,
        context: bytes = b"",
    ) -> None:
        """Send a small message, in this node's term unless another is given."""
        message = Message(
            type=kind,
            to=to,
            sender=self.id,
            term=term or self.term,
            log_term=log_term,
            index=index,
            reject=reject,
            reject_hint=reject_hint,
            context=context,
        )
        if kind in AFTER_APPEND_TYPES:
            # Votes and acks must survive a crash. Pre-votes need not survive a crash, but are treated like votes, so
            # that a node gets its own pre-vote in the same way as its own vote.
            self.promises.append(message)
        else:
            self.post(message)

    def post(self, message: Message) -> None:
        """Send a message that needs no durable state."""
        assert message.to != self.id, "a node sends itself only promises"
        self.outbox.append(message)

    def hard_state(self) -> HardState:
        """The state that must be durable."""
        return HardState(self.term, self.vote, self.log.committed)

    @property
    def leading(self) -> Leader:
        """The state that exists only on a leader. Only handlers of the leader role may use this state."""
        state = self.state
        assert isinstance(state, Leader)
        return state

    # ---- storage ---------------------------------------------------------------------------------------------------

    def applied_to(self, index: LogIndex, size_bytes: int) -> None:
        """Record that the owner has applied all entries up to `index`."""
        log = self.log
        log.applied_to(index if index > log.applied else log.applied, size_bytes)
        if self.tracker.config.auto_leave:
            membership.leave_joint_if_due(self)

    def snapshot_applied(self, index: LogIndex) -> None:
        """Record that the owner has stored and applied the snapshot that ends at `index`."""
        self.log.unstable.stable_snapshot_to(index)
        self.applied_to(index, 0)


def _stored(raft: Raft, message: Message) -> None:
    if message.index:
        raft.log.unstable.stable_to(message.log_term, message.index)
    if message.snapshot is not None:
        raft.snapshot_applied(message.snapshot.metadata.index)


def _applied(raft: Raft, message: Message) -> None:
    entries = message.entries
    if entries:
        raft.applied_to(entries[-1].index, entries_bytes(entries))
        if raft.role is Role.LEADER:
            replication.release_uncommitted(raft, payload_bytes(entries))


COMMON: Final[dict[MessageType, Handler]] = {
    _T.VOTE: election.on_vote_request,
    _T.PRE_VOTE: election.on_vote_request,
    _T.STORAGE_APPEND_RESP: _stored,
    _T.STORAGE_APPLY_RESP: _applied,
}
"""Handlers that are the same for all roles."""

_CANDIDATE: Final[dict[MessageType, Handler]] = {
    _T.PROP: replication.drop_proposal,
    _T.APP: replication.on_append_as_candidate,
    _T.HEARTBEAT: replication.on_heartbeat_as_candidate,
    _T.SNAP: snapshot.on_snapshot_as_candidate,
    _T.TIMEOUT_NOW: election.ignore_timeout_now,
}

BY_ROLE: Final[dict[Role, dict[MessageType, Handler]]] = {
    Role.FOLLOWER: {
        _T.PROP: replication.forward_proposal,
        _T.APP: replication.on_append,
        _T.HEARTBEAT: replication.on_heartbeat,
        _T.SNAP: snapshot.on_snapshot,
        _T.TRANSFER_LEADER: election.forward_transfer_request,
        _T.FORGET_LEADER: election.on_forget_leader,
        _T.TIMEOUT_NOW: election.on_timeout_now,
        _T.READ_INDEX: reads.forward,
        _T.READ_INDEX_RESP: reads.on_response,
    },
    Role.PRE_CANDIDATE: {
        **_CANDIDATE,
        _T.PRE_VOTE_RESP: election.on_vote_response,
        _T.VOTE_RESP: election.on_late_vote,
    },
    Role.CANDIDATE: {**_CANDIDATE, _T.VOTE_RESP: election.on_vote_response},
    Role.LEADER: {
        _T.PROP: replication.on_proposal,
        _T.APP_RESP: replication.on_append_response,
        _T.HEARTBEAT_RESP: replication.on_heartbeat_response,
        _T.TRANSFER_LEADER: election.on_transfer_request,
        _T.READ_INDEX: reads.on_request,
    },
}
"""Handlers for each role. A role ignores message types that are not listed."""
