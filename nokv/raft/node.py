"""RawNode, the interface of the Raft core. The owner passes ticks, messages and proposals to it, and gets work back in
Ready objects.

An owner with many groups drives all of them from one loop. So no method of a RawNode waits, calls back or starts a
thread.

- Each Ready contains only new work.
- Votes and acknowledgements (*promises*) are sent only after the owner has saved all data that it received before them.
"""

from collections.abc import Collection
from typing import Final

from nokv.proto.ids import LogIndex, PeerId, Term
from nokv.proto.raft import (
    NO_INDEX,
    NO_PEER,
    NO_TERM,
    ConfChange,
    ConfChangeV2,
    ConfState,
    Entry,
    HardState,
    Message,
    MessageType,
    encode_conf_change,
)
from nokv.raft import election, membership, replication, snapshot
from nokv.raft.config import Config, Sink
from nokv.raft.core import Raft
from nokv.raft.messages import LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD, LOCAL_THREADS, check, check_storage_response
from nokv.raft.peers.progress import Flow
from nokv.raft.ready import BasicStatus, Ready, SoftState, Status, basic_status, status
from nokv.raft.roles import Leader, Role

_EMPTY_HARD_STATE: Final = HardState()


class RawNode:
    """One member of a Raft group.

    Raises:
        ConfChangeError: the storage's configuration is impossible.
    """

    __slots__ = ("_allow_unstable", "_async", "_last_hard_state", "_last_soft_state", "_on_advance", "_raft")

    def __init__(self, config: Config) -> None:
        self._async: Final = config.async_storage_writes
        self._allow_unstable: Final = not config.async_storage_writes
        """Whether entries may be applied in the same Ready that saves them. True with synchronous writes, because the
        owner then saves the entries of a Ready before it applies them.
        """

        self._raft: Final = Raft(config)
        self._last_hard_state = self._raft.hard_state()
        self._last_soft_state = SoftState(self._raft.lead, self._raft.role)
        self._on_advance: list[Message] = []

    # ---- input -----------------------------------------------------------------------------------------------------

    def set_sink(self, sink: Sink | None) -> None:
        """Replace `Config.log` while the node runs."""
        raft = self._raft
        raft.sink = raft.log.sink = raft.log.unstable.sink = sink

    def tick(self) -> None:
        """Advance the clock by one tick."""
        self._raft.tick()

    def campaign(self) -> None:
        """Start an election now, if this node is allowed to."""
        election.start(self._raft)

    def campaign_as_successor(self) -> None:
        """Start an election like the target of a leadership transfer: without a pre-vote, and voters vote although they
        have lately heard from the leader. REQUIRES: the leader of this term no longer relies on a lease."""
        election.start_as_successor(self._raft)

    def propose(self, data: bytes) -> None:
        """Propose an entry, which may be committed or lost.

        Raises:
            ProposalDropped: the proposal was refused.
        """
        self._propose((Entry(term=NO_TERM, index=NO_INDEX, data=data),))

    def propose_batch(self, batch: tuple[bytes, ...]) -> None:
        """Propose entries that follow each other.

        Raises:
            ProposalDropped: the proposal was refused.
        """
        assert batch, "nothing to propose"
        self._propose(tuple(Entry(term=NO_TERM, index=NO_INDEX, data=data) for data in batch))

    def propose_conf_change(self, change: ConfChange | ConfChangeV2) -> None:
        """Propose a configuration change. An invalid change becomes an empty entry.

        Raises:
            ProposalDropped: the proposal was refused.
        """
        kind, data = encode_conf_change(change)
        self._propose((Entry(term=NO_TERM, index=NO_INDEX, type=kind, data=data),))

    def _propose(self, entries: tuple[Entry, ...]) -> None:
        self._raft.step(Message(type=MessageType.PROP, sender=self._raft.id, entries=entries))

    def apply_conf_change(self, change: ConfChange | ConfChangeV2) -> ConfState:
        """Apply a committed change and return the configuration to store. An owner that refuses a change does not call
        this method.

        Raises:
            ConfChangeError: the change is impossible, on this replica and on all others. Nothing was changed.
        """
        return membership.apply(self._raft, change.as_v2())

    def step(self, message: Message) -> None:
        """Handle a message of a peer, or the response of a local thread.

        Raises:
            StepError: the message was refused before it changed anything.
            ProposalDropped: the message is a proposal, which was refused.
        """
        if message.sender in LOCAL_THREADS:
            check_storage_response(self._raft, message)
        else:
            check(self._raft, message)
        self._raft.step(message)

    def read_index(self, context: bytes) -> None:
        """Ask for the index from which a read is linearizable. The index for the read arrives as a ReadState with the
        same context. If the request for a read index is lost, no ReadState arrives.

        Args:
            context: must not be empty, and must be different for every read in progress.
        """
        assert context, "a read is known by its context"
        entry = Entry(term=NO_TERM, index=NO_INDEX, data=context)
        self._raft.step(Message(type=MessageType.READ_INDEX, entries=(entry,)))

    def send_heartbeats(self) -> None:
        """As the leader, send heartbeats now. Peers that respond get the entries or the snapshot that they lack."""
        if self._raft.role is Role.LEADER:
            replication.broadcast_heartbeat(self._raft, self._raft.leading.reads.last_context())

    def transfer_leader(self, target: PeerId) -> None:
        """Try to transfer the leadership to `target`. The attempt ends after an election timeout."""
        self._raft.step(Message(type=MessageType.TRANSFER_LEADER, sender=target))

    def repeat_transfer(self) -> None:
        """Repeat the unanswered messages of a leadership transfer, if this node is its leader or its successor. Without
        a repetition, a lost message stops the group's writes for an election timeout."""
        election.repeat_transfer(self._raft)

    def forget_leader(self) -> None:
        """Forget a leader that is known to be dead, so that this node may vote at once."""
        self._raft.step(Message(type=MessageType.FORGET_LEADER, sender=self._raft.id))

    def report_unreachable(self, peer: PeerId) -> None:
        """Report that a message to `peer` could not be delivered."""
        replication.unreachable(self._raft, peer)

    def report_snapshot(self, peer: PeerId, ok: bool) -> None:
        """Report whether a snapshot for `peer` has arrived or was lost. The owner must call this method, because the
        peer gets no entries until this report or an acknowledgement."""
        snapshot.reported(self._raft, peer, ok=ok)

    def resume(self, silent_ticks: int, *, heartbeat_now: bool = True, silent_peers: Collection[PeerId] = ()) -> None:
        """Resume a group that the owner has stopped ticking because it was idle.

        After this call, a leader has a whole election timeout to hear from a quorum.

        Args:
            silent_ticks: ticks of the owner's clock since the last message of the leader. `silent_ticks` may be too
                low, but not too high. If `silent_ticks` were too high, the node could campaign while the leader's lease
                is still valid.
            heartbeat_now: if True, a leader sends heartbeats at its next tick and considers no peer active. Without
                `heartbeat_now`, the leader sends heartbeats after the usual interval, because its owner knows the state
                of its peers.
            silent_peers: peers without a message for an election timeout.
        """
        assert silent_ticks >= 0
        raft = self._raft
        if raft.role is Role.LEADER:
            raft.leading.heartbeat_elapsed = raft.config.heartbeat_tick if heartbeat_now else 0
            raft.election_elapsed = 0
            if heartbeat_now:
                for peer, progress in raft.tracker.progress.items():
                    progress.recent_active = peer == raft.id
                    progress.was_active = peer not in silent_peers
        else:
            raft.election_elapsed = silent_ticks

    def learn_commit(self, commit: LogIndex) -> bool:
        """Tell a follower that its log equals the leader's log up to `commit`, and that these entries are committed.

        A heartbeat contains the same information. Returns False without any change if the log of this node may lack
        these entries.
        """
        return replication.learn_commit(self._raft, commit)

    # ---- output ----------------------------------------------------------------------------------------------------

    def has_ready(self) -> bool:
        """Whether `ready` returns any work."""
        raft = self._raft
        log = raft.log
        unstable = log.unstable
        last = self._last_hard_state
        return bool(
            raft.outbox
            or raft.promises
            or raft.read_states
            or unstable.in_progress - unstable.offset < len(unstable.entries)
            or (log.applying < log.committed and log.has_next_committed(self._allow_unstable))
            or raft.lead != self._last_soft_state.lead
            or raft.role is not self._last_soft_state.role
            or log.committed != last.commit
            or raft.term != last.term
            or raft.vote != last.vote
            or (unstable.snapshot is not None and not unstable.snapshot_in_progress)
        )

    def ready(self) -> Ready:
        """Return the work for the owner. Each call returns only new work. Without async_storage_writes, advance() must
        follow."""
        raft = self._raft
        known = self._last_soft_state
        last = self._last_hard_state
        log = raft.log
        soft_state = None
        promises = raft.promises
        if raft.lead != known.lead or raft.role is not known.role:
            soft_state = self._last_soft_state = SoftState(raft.lead, raft.role)
        hard_state = self._new_hard_state()
        self._last_hard_state = hard_state or last
        entries, pending = log.unstable.take()
        committed = log.take_committed(self._allow_unstable) if log.applying < log.committed else []
        must_sync = bool(entries) or raft.term != last.term or raft.vote != last.vote
        ready = Ready(soft_state, hard_state, raft.read_states, entries, pending, committed, raft.outbox, must_sync)
        raft.read_states = []
        raft.outbox = []
        raft.promises = []
        if self._async:
            self._add_storage_messages(ready, promises)
            return ready
        assert not self._on_advance, "a Ready was accepted without advance()"
        for promise in promises:
            (self._on_advance if promise.to == raft.id else ready.messages).append(promise)
        if log.unstable.entries or pending is not None:
            self._on_advance.append(self._stored(ready))
        if committed:
            self._on_advance.append(self._applied(committed))
        return ready

    def ready_without_accept(self) -> Ready:
        """Return the work for the owner, but keep it for the next call."""
        raft = self._raft
        own = self._last_soft_state, self._last_hard_state, self._on_advance
        queues = ([*raft.read_states], [*raft.outbox], [*raft.promises])
        handed_out = raft.log.handed_out()
        self._on_advance = []
        try:
            return self.ready()
        finally:
            self._last_soft_state, self._last_hard_state, self._on_advance = own
            raft.read_states, raft.outbox, raft.promises = queues
            raft.log.take_back(handed_out)

    def advance(self) -> None:
        """Record that all work of the last Ready is done. Only used without async_storage_writes."""
        assert not self._async, "with async_storage_writes, the local threads' responses say what was done"
        done = self._on_advance
        self._on_advance = []
        for message in done:
            self._raft.step(message)

    def _new_hard_state(self) -> HardState | None:
        raft = self._raft
        last = self._last_hard_state
        if raft.term == last.term and raft.vote == last.vote and raft.log.committed == last.commit:
            return None
        return HardState(raft.term, raft.vote, raft.log.committed)

    # ---- storage ---------------------------------------------------------------------------------------------------

    def _add_storage_messages(self, ready: Ready, promises: list[Message]) -> None:
        raft = self._raft
        hard_state = ready.hard_state or _EMPTY_HARD_STATE
        if ready.entries or ready.hard_state is not None or ready.snapshot is not None or promises:
            # The votes and acknowledgements in `promises` are delivered before the STORAGE_APPEND_RESP. So a leader
            # handles its own acknowledgement while the entries are still in the unstable log, and need not read their
            # terms from the storage.
            if raft.log.unstable.entries or ready.snapshot is not None:
                promises.append(self._stored(ready))
            ready.messages.append(
                Message(
                    type=MessageType.STORAGE_APPEND,
                    to=LOCAL_APPEND_THREAD,
                    sender=raft.id,
                    term=hard_state.term,
                    vote=hard_state.vote,
                    commit=hard_state.commit,
                    entries=tuple(ready.entries),
                    snapshot=ready.snapshot,
                    responses=tuple(promises),
                )
            )
        if ready.committed_entries:
            response = self._applied(ready.committed_entries)
            ready.messages.append(
                Message(
                    type=MessageType.STORAGE_APPLY,
                    to=LOCAL_APPLY_THREAD,
                    sender=raft.id,
                    entries=response.entries,
                    responses=(response,),
                )
            )

    def _stored(self, ready: Ready) -> Message:
        """The response that the append thread returns when all data that was handed out so far is durable.

        A response counts only in the term of its request. To see why, suppose that entries of term 1 are being written,
        a leader of term 2 replaces them, and a leader of term 3 restores them. Three writes are now queued. The
        response to the first write must not mark the entries as durable, because the second write will overwrite them.

        Since a response may be ignored, a later response must cover its entries. So the response names the last
        unstable entry, even if this Ready has no entries.
        """
        raft = self._raft
        term, index = raft.log.last_id() if raft.log.unstable.entries else (Term(0), LogIndex(0))
        return Message(
            type=MessageType.STORAGE_APPEND_RESP,
            to=raft.id,
            sender=LOCAL_APPEND_THREAD,
            term=raft.term,
            log_term=term,
            index=index,
            snapshot=ready.snapshot,
        )

    def _applied(self, committed: list[Entry]) -> Message:
        """The response that the apply thread returns."""
        return Message(
            type=MessageType.STORAGE_APPLY_RESP,
            to=self._raft.id,
            sender=LOCAL_APPLY_THREAD,
            entries=tuple(committed),
        )

    # ---- looking ---------------------------------------------------------------------------------------------------

    def basic_status(self) -> BasicStatus:
        """Term, vote, indexes, leader and role, which are cheap to compute."""
        return basic_status(self._raft)

    @property
    def has_leader(self) -> bool:
        """Whether this node is a follower that knows its leader."""
        return self._raft.role is Role.FOLLOWER and bool(self._raft.lead)

    @property
    def is_transferring(self) -> bool:
        """Whether this node is transferring its leadership. It accepts no proposals meanwhile."""
        state = self._raft.state
        return isinstance(state, Leader) and state.transferee != NO_PEER

    def status(self) -> Status:
        """The full status, on a leader with the progress of its peers."""
        return status(self._raft)

    def match_indexes(self) -> dict[PeerId, LogIndex]:
        """Peer -> last index that the peer is known to have, for all peers including the leader itself. Empty if this
        node is not the leader."""
        raft = self._raft
        if raft.role is not Role.LEADER:
            return {}
        return {peer: LogIndex(progress.match) for peer, progress in raft.tracker.progress.items()}

    def hears(self, peer: PeerId) -> bool:
        """Whether a peer has responded to this leader within the last one or two election timeouts."""
        progress = self._raft.tracker.progress.get(peer)
        return progress is not None and (progress.recent_active or progress.was_active)

    def declined(self, peer: PeerId) -> int:
        """Number of leadership transfers from this leader to a peer that did not complete within an
        election timeout."""
        state = self._raft.state
        return state.declined[peer] if isinstance(state, Leader) else 0

    def settled(self, absent: Collection[PeerId] = ()) -> bool:
        """Whether the owner may pause this group. A group may be paused if this node is the leader, and every peer has
        the whole log, committed and applied.

        In addition, no read, leadership transfer or configuration change may be in progress. Peers that are `absent`
        may lack entries.
        """
        raft = self._raft
        if raft.role is not Role.LEADER:
            return False
        leader = raft.leading
        log = raft.log
        tracker = raft.tracker
        last_term, last = log.last_id()
        return (
            log.applied == log.committed == last
            and last_term == raft.term
            and leader.transferee == NO_PEER
            and not leader.reads
            and not leader.early_reads
            and not tracker.config.joint
            and all(
                (progress.match == last and progress.flow is Flow.REPLICATE) or peer in absent
                for peer, progress in tracker.progress.items()
            )
        )

    def follows(self, leader: PeerId, term: Term) -> bool:
        """Whether this node follows `leader` in `term`."""
        raft = self._raft
        return raft.role is Role.FOLLOWER and raft.lead == leader and raft.term == term

    def has_applied_all(self, commit: LogIndex) -> bool:
        """Whether the log ends at `commit`, and all of it is committed and applied."""
        log = self._raft.log
        return log.applied == log.committed == commit == log.last_index()

    @property
    def election_timeout(self) -> int:
        """Number of ticks without a leader after which this node campaigns."""
        return self._raft.election_timeout

    @election_timeout.setter
    def election_timeout(self, ticks: int) -> None:
        """Set the election timeout in tests. The value is valid until the role or term changes."""
        assert ticks > 0
        self._raft.election_timeout = ticks
