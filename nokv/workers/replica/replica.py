"""A Replica is one member of a region's Raft group, with its Raft node, its log and its applied state.

The class decides what the region proposes, logs and applies, which reply each client gets, and what happens to waiting
clients when the leadership is lost. states.py lists the states of a replica.

- A message that promises durability is sent only after the promised log record was synced (pending_sync.py).
- Epoch and leadership are checked when a request is offered. The epoch is checked again when its entry is
  applied.
- Each offered request gets one reply: its result, a refusal, or OutcomeUnknown after it was proposed.
- A voter ignores vote requests for one election timeout after a restart. Before the restart, the voter may have
  acknowledged a leader, whose lease relies on this acknowledgement. The voter does answer the leader's successor,
  because the leader has then given up its lease.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from msgspec.structs import replace

from nokv.config import NodeConfig, lease_ms
from nokv.events.journal import Journal
from nokv.events.maintenance import REPLICA_DAMAGED
from nokv.mvcc.footprint import Footprint
from nokv.proto import errors
from nokv.proto.formats import SERVING_FORMAT
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, LATEST, Incarnation, LogIndex, PeerId, RegionId, StoreId, Term, Ts
from nokv.proto.kv import UNISSUED_START_TS, GcRequest, LookupRequest, ReadMode, ReadRequest
from nokv.proto.raft import Entry, EntryType, Message, MessageType, Snapshot, SnapshotMetadata
from nokv.proto.region import Peer, PeerRole, Region, RegionState
from nokv.proto.replication import command
from nokv.proto.replication.region_changes import CommitMerge
from nokv.proto.replication.scrub import Difference
from nokv.raft import (
    LOCAL_APPEND_THREAD,
    LOCAL_APPLY_THREAD,
    ProposalDropped,
    RawNode,
    Ready,
    Role,
    SnapshotTemporarilyUnavailable,
    StepError,
    StepPeerNotFound,
)
from nokv.raft.election import is_from_successor
from nokv.storage.engine import CorruptionError, Engine
from nokv.storage.raft_log import RaftLog
from nokv.workers.base.change_tracker import Change, ChangeTracker
from nokv.workers.base.checkpoint import Checkpoint
from nokv.workers.base.effects import Effects
from nokv.workers.base.meter import CONFLICTS, Meter, Traffic
from nokv.workers.damage.findings import damage_refusal
from nokv.workers.fairness.reply_budget import ReplyBudget
from nokv.workers.replica.conf_changes import apply_change, removes
from nokv.workers.replica.events import Event, MembersChanged, MergeAwaited, RangeChanged
from nokv.workers.replica.leadership_log import LeadershipLog, RaftSink
from nokv.workers.replica.lease import Lease
from nokv.workers.replica.log_conflict import conflicting_index
from nokv.workers.replica.log_retention import LogRetention
from nokv.workers.replica.pending_sync import PendingSync
from nokv.workers.replica.proposals import PendingWrite, Proposals, Waiter
from nokv.workers.replica.reads import PendingRead, ReadQueue, StaleRead, evaluate_reads
from nokv.workers.replica.states import ACCEPTS_REQUESTS, NEXT_ACTIVITIES, NEXT_STATES, Activity, State
from nokv.workers.replica.timestamp_floor import TimestampFloor
from nokv.workers.state.apply_cost import apply_cost_bytes
from nokv.workers.state.state_machine import RegionStateMachine, Result, StateMachine
from nokv.workers.state.stored_state import commit_up_to, stored_difference, write_applied, write_region
from nokv.workers.transport.raft_sender import RaftSender
from nokv.workers.transport.store_ranking import StoreRanking
from nokv.workers.worker_state import WorkerState

FROM_PEERS: Final = frozenset(
    {
        MessageType.APP,
        MessageType.APP_RESP,
        MessageType.VOTE,
        MessageType.VOTE_RESP,
        MessageType.PRE_VOTE,
        MessageType.PRE_VOTE_RESP,
        MessageType.HEARTBEAT,
        MessageType.HEARTBEAT_RESP,
        MessageType.TIMEOUT_NOW,
        MessageType.READ_INDEX,
        MessageType.READ_INDEX_RESP,
    }
)
"""Raft messages that are accepted from other replicas.

Proposals are never forwarded. A follower forwards a read as READ_INDEX. Snapshots arrive in chunks (receiver.py).
"""

TO_LEADERS: Final = frozenset(
    {MessageType.APP_RESP, MessageType.VOTE_RESP, MessageType.PRE_VOTE_RESP, MessageType.HEARTBEAT_RESP}
)
"""Responses to leaders and candidates. A follower that has a leader ignores them: a late response of a higher term
would make the follower leave its leader, whose lease relies on its followers not voting for others (Raft thesis
6.4.1)."""

_VOTE_REQUESTS: Final = (MessageType.VOTE, MessageType.PRE_VOTE)

CAMPAIGN_EVERY_TICKS: Final = 3
"""Ticks between two campaigns of a region's first leader. Each campaign is one round of pre-votes, which disturbs no
other leader."""

PAUSED: Final = errors.ServerIsBusy("the region is being merged or moved, or its leader is being removed", 20)
"""The refusal of a replica that accepts no requests. The pause takes a few round trips and syncs."""

SILENT_RETRY_MS: Final = 100
"""Time after which a client should repeat a transfer to a replica that is silent. A running replica responds within a
few ticks."""

DEFERRED_BYTES_MAX: Final = 2048
"""Bytes of committed entries that a follower may leave unapplied until its next tick: about ten single puts.

Applying the entries together takes less CPU time (`./run bench --compare etcd`, puts of one client). The limit is
small, so that applying them does not delay an acknowledgement for long.
"""

SPLIT_OFF_MAX: Final = 64
"""Number of regions that a replica remembers as split off from its region. Clients find regions that were split off
earlier through the control plane."""

_LEAVES_LEADERSHIP: Final = {State.REMOVED: "this replica is removed", State.DAMAGED: "this replica is damaged"}
"""The states in which a leader transfers its leadership, with the cause for the log."""

_OK: Final = int(Kind.OK)
_ERROR: Final = int(Kind.ERROR)
_HEARTBEATS: Final = frozenset({MessageType.HEARTBEAT, MessageType.HEARTBEAT_RESP})


@dataclass(slots=True)
class PlannedTransfer:
    """A transfer that begins if the voter on `to_store` reports within `ticks_left` that it has applied `index`."""

    to_store: StoreId
    index: LogIndex
    ticks_left: int


class Host(Protocol):
    """What a replica needs from the ReplicaHost that runs it."""

    @property
    def replicas(self) -> Mapping[RegionId, Replica]: ...
    @property
    def meter(self) -> Meter: ...
    @property
    def journal(self) -> Journal: ...
    @property
    def ranking(self) -> StoreRanking: ...
    @property
    def replies(self) -> ReplyBudget: ...
    @property
    def state(self) -> WorkerState: ...
    @property
    def tracker(self) -> ChangeTracker[Replica]: ...
    @property
    def checkpoint(self) -> Checkpoint: ...
    @property
    def events(self) -> list[Event]: ...
    def begin_snapshot(self, replica: Replica, message: Message) -> bool: ...
    def snapshot_indexes(self, region_id: RegionId) -> Mapping[PeerId, LogIndex]: ...


class Replica:
    """One member of a region's Raft group. Times are monotonic milliseconds.

    The class connects the following parts, and keeps the state that they share, such as term, leader and applied index:

        node, log         the Raft algorithm and its log (nokv.raft, nokv.storage.raft_log)
        proposals         batches writes into entries; its `pipeline` has the entries in flight (proposals.py)
        pending_sync      writes log records, and holds messages back until the records are durable (pending_sync.py)
        sender            sends Raft messages (transport/raft_sender.py)
        machine           applies entries and evaluates reads (state/state_machine.py)
        reads, lease      decide when a read may be answered (reads.py, lease.py)
        timestamp_floor   gets the timestamp that a new leader needs before it proposes writes (timestamp_floor.py)
        log_retention     decides how far the log is truncated (log_retention.py)
        leadership        records elections and their causes as events (leadership_log.py)

    Input arrives through `offer_write` and `offer_read` (clients), `step` (other replicas), `synced` (the disk) and
    `tick` (the clock). In a pass of the loop, ReplicaHost then *visits* the replica, with these calls as needed:

    1. `propose` passes the gathered writes to Raft.
    2. `collect` takes Raft's output: records to log, messages to send, and committed entries.
    3. `apply` applies the committed entries, and replies to their clients.
    4. `serve_reads` answers the reads for which the applied state is recent enough.

    Begin with these four methods. Other packages decide about splits, merges and moves (region_changes/), transfer
    snapshots (snapshots/), and choose the replicas that get ticks (hibernation/).
    """

    def __init__(
        self,
        *,
        host: Host,
        config: NodeConfig,
        store_id: StoreId,
        peer_id: PeerId,
        node: RawNode,
        log: RaftLog,
        machine: StateMachine,
        engine: Engine,
        applied: LogIndex,
        applied_term: Term,
        incarnation: Incarnation,
        vote_grace_until_ms: int,
        campaign_ticks: int,
        activity: Activity,
    ) -> None:
        """Start from stored state.

        Args:
            vote_grace_until_ms: the time until which the replica votes only for a leader's successor.
            campaign_ticks: the number of ticks in which the replica campaigns repeatedly while no leader is known.
        """
        self.peer_id: Final = peer_id
        self.region_id: Final = machine.region.id
        self._host: Final = host
        self._meter: Final = host.meter
        self._findings: Final = host.state.findings
        self.config = config
        self._vote_grace_until_ms: Final = vote_grace_until_ms

        self.node: Final = node
        self.log: Final = log
        log.snapshot_source = self._newest_snapshot
        self.machine: Final = machine
        self._engine: Final = engine
        self.lease: Final = Lease(length_ms=lease_ms(config.raft))
        self.proposals: Final = Proposals(config, machine.region.id, node, incarnation, host.meter)
        self.pipeline: Final = self.proposals.pipeline
        self.reads: Final = ReadQueue(self.lease)
        self._incarnation: Final = incarnation
        self._asker: Final = b"%x.%x." % (peer_id, incarnation)

        # state that is stored, or waits to be stored
        self.applied = applied
        self.applied_term = applied_term
        self.checkpointed = applied
        self.checkpoint_written = applied
        """The applied index of the last checkpoint that became readable while it was still being synced."""
        self.pending_sync: Final = PendingSync(peer_id, log)
        self.difference = stored_difference(engine, self.region_id)
        self.has_log_conflict = self.difference is not None and self.difference.in_log
        """Whether the leader's log contradicts the committed entries of this replica (log_conflict.py).

        The replica then only keeps its data, and takes no part in its group. The value is stored instead of computed by
        a property, because it is read for each message.
        """

        # state that exists only in memory
        self._contradicted_commit: LogIndex | None = None
        self.before_entry: Callable[[], None] | None = None
        """Called before each entry is applied, while a comparison of replicas (scrub/) waits for a certain index."""
        self.state = State.RUNNING
        self.activity = activity
        self._blocked_by: CommitMerge | Region | None = None
        """The content of the entry that cannot be applied now.

        In the state AWAITING_MERGE, this is the merge command. In the state REMOVED, it is the description of the
        region without this replica.
        """
        self.term = Term(0)
        self.leader = PeerId(0)
        self.leads = False
        self.commit = applied
        self.leader_commit = LogIndex(0)
        """The last commit index that a leader has sent in a heartbeat. It may be beyond the log of this replica."""
        self.first_leader_commit: LogIndex | None = None
        """The first such index since this replica has started."""
        self.planned_transfer: PlannedTransfer | None = None
        self.awaited_commit = applied
        """An index whose commit the followers must learn soon.

        Either a read waits for the index, or its entry contains something other than writes of clients, such as a
        change of the region.
        """
        self._to_apply: list[Message] = []
        self.sender: Final = RaftSender(
            peer_id,
            store_id,
            node,
            partial(host.begin_snapshot, self),
            self.progress,
            host.ranking,
            lazy_appends=config.raft.lazy_appends,
            message_bytes_max=config.raft.max_message_bytes,
        )
        self._campaign_ticks = campaign_ticks
        self.timestamp_floor: Final = TimestampFloor(store_id, self.proposals, needed=machine.needs_timestamp_floor)
        self.log_retention: Final = LogRetention(config.raft, log, host.replicas)
        self.split_off: tuple[RegionId, ...] = ()
        """Regions that were split off this one since the process started. EpochNotMatch errors list them."""
        self._promised_safe_point = Ts(0)
        self.has_backlog = False
        """Whether more entries are committed than one pass may apply."""

        self.traffic: Final = Traffic()
        self.leadership: Final = LeadershipLog(host.journal, self.region_id, store_id, config.raft.election_ticks)
        self._follow_log_level()
        self._update_status()
        self.note_status_change()

    def apply_settings(self, config: NodeConfig) -> None:
        """Use other limits from now on."""
        self.config = config
        self.proposals.apply_settings(config)
        self._follow_log_level()

    def _follow_log_level(self) -> None:
        is_debug = self.config.log.level == "debug"
        self.node.set_sink(RaftSink(self._host.journal, self.region_id) if is_debug else None)

    def _newest_snapshot(self) -> Snapshot:
        """The description of the newest snapshot for Raft. The newest snapshot is the last checkpoint, whose data is
        read when the snapshot is sent.

        Raises:
            SnapshotTemporarilyUnavailable: no checkpoint contains this replica, or its state is being replaced.
        """
        index = max(self.checkpointed, self.checkpoint_written)
        log = self.log
        if not index or index < log.first_index() - 1 or self.state is State.RESTORING:
            raise SnapshotTemporarilyUnavailable
        _hard_state, members = log.initial_state()
        return Snapshot(metadata=SnapshotMetadata(members, index, log.term(index)))

    # ---- state -------------------------------------------------------------------------------------------------------

    @property
    def region(self) -> Region:
        """The region as of the last applied entry."""
        return self.machine.region

    @property
    def hibernating(self) -> bool:
        """Whether the replica gets no ticks."""
        return self.activity is Activity.HIBERNATING

    @property
    def accepts_requests(self) -> bool:
        """Whether new requests are accepted. If not, they get the refusal PAUSED."""
        return (
            self.state in ACCEPTS_REQUESTS
            and self.machine.region.state is not RegionState.MERGING
            and not self.has_log_conflict
        )

    @property
    def has_damaged_files(self) -> bool:
        """Whether the files of this worker are known to be damaged, in this region or another one."""
        return self._findings.is_damaged

    @property
    def awaited_merge(self) -> CommitMerge | None:
        """The merge in the next entry, while the replica is AWAITING_MERGE."""
        return self._blocked_by if isinstance(self._blocked_by, CommitMerge) else None

    @property
    def can_catch_up(self) -> bool:
        """Whether there are committed entries that this replica can apply by itself.

        Until the committed entries are applied, the replica must not end, be replaced by a snapshot or move to another
        worker. One of the entries may be a split that a crash has undone. Only the log of the parent region can repeat
        the split, and the log of the new region, with the votes of its replica, is in this worker.
        """
        return self.applied < self.commit and self._blocked_by is None

    @property
    def frozen(self) -> bool:
        """Whether the region is about to be merged into a neighbour. A frozen region refuses all
        requests (merges.py)."""
        return self.machine.region.state is RegionState.MERGING

    @property
    def serves_reads(self) -> bool:
        """Whether this leader has applied an entry of its own term, and with it all entries of earlier terms."""
        return self.leads and self.applied_term == self.term

    @property
    def has_timestamp_floor(self) -> bool:
        """Whether this leader has got its first timestamp of the term.

        It proposes no writes before that (timestamp_floor.py).
        """
        return self.leads and self.proposals.has_timestamp_floor

    @property
    def idle(self) -> bool:
        """Whether no request, sync, snapshot, campaign or planned transfer is in progress."""
        return not (
            len(self.pipeline)
            or len(self.proposals)
            or self.reads
            or self._to_apply
            or self.pending_sync
            or self.state is State.RESTORING
            or self._campaign_ticks
            or self.planned_transfer is not None
            or self.activity is Activity.NEW
        )

    @property
    def only_replicates(self) -> bool:
        """Whether the host may postpone the second half of a pass for this replica: no client waits for that half, and
        it would not change whether the replica needs ticks."""
        if self.has_backlog:
            return False
        if self.leads:
            return not self._to_apply and self.activity is Activity.AWAKE and not self.reads
        return self.state is State.RUNNING and not self.reads

    def proposes_after_apply(self) -> bool:
        """Whether writes wait for an entry that this replica is about to apply."""
        return bool(self._to_apply and self.proposals.gathered)

    def progress(self) -> LogIndex:
        """What this replica reports in heartbeats and their responses (see `GroupMessage.index`)."""
        return self.commit if self.leads else LogIndex(self.applied + 1)

    def note_leader_commit(self, index: LogIndex) -> None:
        """Record the commit index in a heartbeat of the leader."""
        self.leader_commit = index
        if self.first_leader_commit is None:
            self.first_leader_commit = index

    def not_leader(self) -> errors.NotLeader:
        """The refusal that names the leader, if it is known."""
        if self.has_log_conflict:
            return errors.NotLeader(self.region_id, StoreId(0), PeerId(0))
        peer = self.region.peer(self.leader)
        return errors.NotLeader(self.region_id, peer.store_id if peer else StoreId(0), self.leader)

    def note_status_change(self) -> None:
        """Let the manifest know the status of this replica soon."""
        self._host.tracker.note(Change.STATUS, {self.region_id: self})

    def set_difference(self, difference: Difference | None) -> None:
        """Record that the data of the region's replicas differ, or with None that no difference is known.

        The scrubber stores and reports the change.
        """
        if difference != self.difference:
            self.difference = difference
            self.has_log_conflict = difference is not None and difference.in_log
            self.note_status_change()

    def may_differ_from(self, peer_id: PeerId) -> bool:
        """Whether the replica `peer_id` may have other data than this replica: a difference was found in the region,
        and the two replicas were not found to be equal."""
        if self.difference is None:
            return False
        stores = {peer.store_id for peer in self.region.peers if peer.id in (peer_id, self.peer_id)}
        return len(stores) < 2 or not any(stores.issubset(group) for group in self.difference.groups)

    # ---- transitions (states.py) -------------------------------------------------------------------------------------

    def _enter(self, state: State, blocked_by: CommitMerge | Region | None = None) -> None:
        assert state in NEXT_STATES[self.state], f"a replica that is {self.state.name} cannot become {state.name}"
        self.state = state
        self._blocked_by = blocked_by

    def set_activity(self, activity: Activity) -> None:
        """Change the activity, which says whether the replica gets ticks (states.py)."""
        assert activity in NEXT_ACTIVITIES[self.activity], f"{activity.name} cannot follow {self.activity.name}"
        self.activity = activity

    def begin_leaving(self) -> None:
        """Refuse new requests, so that the replica can move to another worker.

        Does nothing unless the replica is RUNNING.
        """
        if self.state is State.RUNNING:
            self._enter(State.LEAVING)

    def end_leaving(self) -> None:
        """Accept requests again after a move has failed."""
        if self.state is State.LEAVING:
            self._enter(State.RUNNING)

    def finish_restore(self, region: Region) -> None:
        """Continue after a snapshot whose data is in the open transaction. The description and the index of the
        snapshot are written into the same transaction."""
        metadata = self.pending_sync.restoring
        assert metadata is not None
        self._enter(State.RUNNING)
        self.machine.restored(region)
        self.applied = metadata.index
        self.applied_term = metadata.term
        write_region(self._engine, region)
        write_applied(self._engine, self.region_id, metadata.index, metadata.term)
        self.note_status_change()
        for message in self.pending_sync.end_restore():
            self.node.step(message)

    def stop(self, refusal: errors.ErrorDetail, effects: Effects) -> None:
        """End the replica. Waiting clients get `refusal`, or OutcomeUnknown if their write was proposed."""
        self._enter(State.STOPPED)
        self._refuse_waiting(refusal, effects)
        self._answer_all(self.pipeline.abandon(), errors.OutcomeUnknown(self.region_id), effects)

    # ---- requests ----------------------------------------------------------------------------------------------------

    def offer_write(self, write: PendingWrite) -> errors.ErrorDetail | None:
        """Gather a validated write, to be proposed at the end of this pass, or return why it is refused."""
        if not self.leads:
            return self.not_leader()
        if not self.accepts_requests:
            return PAUSED
        self.traffic.bytes += len(write.frame)
        if 0 < write.start_ts < self._promised_safe_point:
            self._keep_promise(write.deadline_ms)
        return self.proposals.add(write)

    def damage_refusal(self, footprint: Footprint) -> errors.ErrorDetail | None:
        """Refuse a valid request that the known damage of this worker would stop.

        A write is tried out, because applying it would end the process. A read finds damage when it is evaluated.

        REQUIRES: `has_damaged_files`.
        """
        if self.state is State.DAMAGED:
            return damage_refusal(self.region) if self.leads else self.not_leader()
        if isinstance(footprint.request, ReadRequest):
            return None
        if not self.leads:
            return self.not_leader()
        if self._host.checkpoint.blocks_engine:
            return errors.ServerIsBusy("checkpoint")
        assert isinstance(self.machine, RegionStateMachine)
        return self.machine.try_out(footprint, max(footprint.read_ts, self.proposals.max_known_ts))

    def promise_safe_point(self, ts: Ts) -> bool:
        """Promise that no further write of this leader commits below `ts`.

        Returns False if the leader cannot promise this now, for example because writes are in progress.
        """
        if not self.is_quiet or not self.accepts_requests or self.applied < self.log.last_index():
            return False
        self._promised_safe_point = max(self._promised_safe_point, ts)
        return True

    def _keep_promise(self, deadline_ms: int) -> None:
        """Propose the promised safe point ahead of a write whose start_ts is below it.

        The safe point is applied first, so the state machine refuses the write. Even if this proposal is lost, the
        write cannot commit below the safe point, because this method also records a read just below the safe point, and
        writes commit above all recorded reads.
        """
        self.proposals.note_read(Ts(self._promised_safe_point - 1))
        body = encode_body(GcRequest(self.region.epoch, self._promised_safe_point, b"", 0))
        self.proposals.add(PendingWrite(b"", 0, deadline_ms, encode(Kind.KV_GC, 0, self.region_id, body)))

    def offer_read(self, read: PendingRead, ts: Ts = LATEST) -> errors.ErrorDetail | None:
        """Queue a read at `ts` whose epoch and range were checked, or return why it is refused.

        Only a leader serves snapshot reads. After a snapshot read at `ts`, one-phase writes must commit above `ts`. The
        read waits for writes that are already proposed, because they may commit below `ts`. Reads at LATEST are
        linearizable without waiting for such writes.
        """
        if not self.leads and (read.mode is not ReadMode.FOLLOWER or ts != LATEST or not self.leader):
            return self.not_leader()
        if not self.accepts_requests:
            return PAUSED
        self.reads.add(read, self._begin_read(ts))
        return None

    def _begin_read(self, ts: Ts) -> LogIndex:
        """Protect a read at `ts` from later writes. Returns the index that must be applied before its evaluation."""
        if ts != LATEST:
            self.proposals.note_read(ts)
            if len(self.pipeline):
                return self.log.last_index()
        return self.commit if self.leads else LogIndex(0)

    def begin_leased_read(self, ts: Ts, now_ms: int) -> bool:
        """Begin a read at `ts` under the lease.

        Returns False if the read has to wait, or if the lease needs a renewal.
        """
        if not self.serves_reads or not self.accepts_requests or self.lease.wants_renewal(self.term, now_ms):
            return False
        return self.applied >= self._begin_read(ts)

    def read_at_once(self, request: object, now_ms: int, clock_ms: Callable[[], int], ts: Ts = LATEST) -> object:
        """Evaluate a read at `ts` under the lease.

        Returns None if the read must be queued with `offer_read` instead. As in reads.py, the lease is checked again
        after the evaluation.
        """
        if not self.begin_leased_read(ts, now_ms):
            return None
        outcome = self.machine.read(request)
        return outcome if self.lease.valid(self.term, clock_ms()) else None

    def offer_unstamped(self, read: PendingRead) -> errors.ErrorDetail | None:
        """Queue a lookup for which this leader takes the timestamp, or return why it is refused."""
        if not self.leads:
            return self.not_leader()
        if not self.accepts_requests:
            return PAUSED
        self.reads.unasked.append(read)
        return None

    @property
    def is_quiet(self) -> bool:
        """Whether the state is readable, and every write that has arrived is applied.

        The state then equals a snapshot at a timestamp that the oracle would issue now, provided that all later writes
        get their timestamps later.
        """
        proposals = self.proposals
        is_busy = len(proposals) or len(self.pipeline) or self._host.checkpoint.blocks_engine
        return proposals.has_timestamp_floor and not is_busy

    def offer_stale_read(self, read: StaleRead, now_ms: int) -> errors.ErrorDetail | None:
        """Queue a read with `max_staleness`, or return why it is refused.

        A replica whose state is recent enough for the read needs no leader.
        """
        if not self.leader and not self.reads.is_fresh_for(read, self.applied, now_ms):
            return self.not_leader()
        if not self.accepts_requests:
            return PAUSED
        self.reads.add_stale(read)
        return None

    def receive_timestamp(self, ts: Ts, term: Term, now_ms: int, version: int = 0) -> None:
        """Handle a timestamp that this leader requested in `term`, at `version` of the region's epoch."""
        if self.leads and term == self.term:
            self.timestamp_floor.received(ts, now_ms, version)

    def ask_for_timestamps(self) -> int:
        """Assign the waiting lookups and writes to the oracle request that is sent now.

        Returns how many timestamps they need.
        """
        return self.reads.ask_for_timestamps() + self.proposals.ask_for_timestamps()

    def receive_write_timestamps(self, timestamps: Iterator[int], effects: Effects, now_ms: int) -> None:
        """Handle the timestamps for the request of `ask_for_timestamps` (nokv.workers.timestamps.write_timestamps).

        The lookups get the lower timestamps, so that each write can commit directly above its own timestamp.
        """
        for read in self.reads.take_asked():
            assert isinstance(read.request, LookupRequest)
            read.request = replace(read.request, ts=(ts := Ts(next(timestamps))))
            if (refusal := self.offer_read(read, ts)) is not None:
                self._answer_all((read,), refusal, effects)
        if late := self.proposals.expire(now_ms):
            self._answer_all(late, errors.DeadlineExceeded("propose"), effects)
        if unissued := self.proposals.receive_timestamps(timestamps):
            self._answer_all(unissued, UNISSUED_START_TS, effects)

    def refuse_stamped(self, detail: errors.ErrorDetail, effects: Effects) -> None:
        """Refuse the lookups and writes that wait for a timestamp."""
        self._answer_all(self.reads.take_unstamped(), detail, effects)
        self._answer_all(self.proposals.take_stamped(), detail, effects)

    def refuse_reads(self, reads: Sequence[PendingRead], detail: errors.ErrorDetail, effects: Effects) -> None:
        """Refuse reads that have left the queue."""
        self._answer_all(reads, detail, effects)

    def refuse_writes(self, writes: Sequence[PendingWrite], detail: errors.ErrorDetail, effects: Effects) -> None:
        """Refuse writes that were offered and are not proposed yet."""
        self.proposals.remove(writes)
        self._answer_all(writes, detail, effects)

    def propose_empty(self) -> None:
        """Propose an entry without effect. When this entry is committed, a quorum durably knows which
        earlier entries are committed."""
        with suppress(ProposalDropped):
            self.node.propose(b"")

    def transfer_leader(
        self, to_store: StoreId, cause: str = "a client or a scheduler has asked"
    ) -> errors.ErrorDetail | None:
        """Begin to transfer the leadership to the replica on `to_store`, or return why this is refused."""
        successor = self._successor_on(to_store)
        if not isinstance(successor, Peer):
            return successor
        self.planned_transfer = None
        if successor.id != self.peer_id:
            self.hand_over()
            self.lease.void(self.term)
            self.node.transfer_leader(successor.id)
            self.leadership.transfer = (to_store, cause)
            self.sender.is_urgent = True
        return None

    def plan_transfer(self, to_store: StoreId) -> errors.ErrorDetail | None:
        """Like `transfer_leader`, but only if the successor applies within an election timeout what this leader has
        applied now. A successor with unapplied entries would serve no request until it has caught up.

        The region serves meanwhile. The successor cannot decline by itself, because by then the writes have stopped.
        """
        successor = self._successor_on(to_store)
        if not isinstance(successor, Peer):
            return successor
        is_planned = self.planned_transfer is not None and self.planned_transfer.to_store == to_store
        if successor.id != self.peer_id and not is_planned:
            self.planned_transfer = PlannedTransfer(to_store, self.applied, self.config.raft.election_ticks)
            self.node.send_heartbeats()
        return None

    def _successor_on(self, to_store: StoreId) -> Peer | errors.ErrorDetail:
        """The voter on a store, or why it cannot get the leadership."""
        if not self.leads:
            return self.not_leader()
        target = self.region.peer_on(to_store)
        if target is None or target.role is PeerRole.LEARNER:
            return errors.InvalidArgument("to_store", f"region {self.region_id} has no voter on store {to_store}")
        # Refuse a silent successor, because the region would accept no writes while Raft waits for it.
        if target.id != self.peer_id and not self.node.hears(target.id):
            reason = f"store {to_store} has not answered lately and cannot become leader of region {self.region_id}"
            return errors.ServerIsBusy(reason, SILENT_RETRY_MS)
        return target

    def resume_leadership(self, led_term: Term) -> None:
        """Campaign at once if this replica was stopped as the leader of its present term.

        As in a transfer of the leadership, the voters vote without waiting for their election timeout. That wait only
        protects the lease of `led_term`, and this lease ended when the replica stopped. The campaign is for the
        following term, so it cannot depose a leader that was elected since.
        """
        if self.term == led_term and len(self.region.peers) > 1:
            self.leadership.campaigns(led_term, "the leader has restarted in a move between workers")
            self.node.campaign_as_successor()

    def hand_over(self) -> None:
        """Let the state machine propose what the next leader needs. Raft transfers the leadership only to a replica
        that has these entries."""
        self.machine.hand_over(self.proposals.propose_handover)

    def transfer_target(self, among: Region | None = None) -> StoreId | None:
        """The store of the best successor: a replica that responds, has not declined before, whose store has applied
        its logs, and that lacks the fewest log entries.

        Returns None if there is no other voter.
        """
        region = among or (self._blocked_by if isinstance(self._blocked_by, Region) else self.region)
        voters = [peer for peer in region.peers if peer.role is PeerRole.VOTER and peer.id != self.peer_id]
        return self.best_successor(voters) if voters else None

    def best_successor(self, voters: Sequence[Peer]) -> StoreId:
        """The store of the best successor among some other voters. See `transfer_target`."""
        node = self.node
        matches = node.match_indexes()
        behind = self._host.state.stores_behind

        def rank(peer: Peer) -> tuple[int, ...]:
            has_applied = peer.store_id not in behind
            return node.hears(peer.id), -node.declined(peer.id), has_applied, matches.get(peer.id, 0), -peer.id

        return max(voters, key=rank).store_id

    # ---- Raft input --------------------------------------------------------------------------------------------------

    def step(self, message: Message, now_ms: int) -> bool:
        """Pass a message of another replica to Raft. Returns False if the message was refused or ignored and changed
        nothing."""
        if message.to != self.peer_id or message.type not in FROM_PEERS or message.sender == self.peer_id:
            return False  # a message from this replica itself would count as an acknowledgement of its own disk
        if now_ms < self._vote_grace_until_ms and message.type in _VOTE_REQUESTS and not is_from_successor(message):
            return False
        if message.type in TO_LEADERS and self.node.has_leader:
            return False
        if self.has_log_conflict:
            return False
        if message.type is MessageType.APP and message.index <= self.commit:
            follows_applied = message.index == self.commit == self.applied and message.log_term == self.applied_term
            if not follows_applied and self._finds_log_conflict(message):
                return False
        try:
            self.node.step(message)
        except StepError:
            return False
        if message.type in _HEARTBEATS and message.term >= self.term:
            self._note_progress(message)
        return True

    def _note_progress(self, heartbeat: Message) -> None:
        """Follow what another replica reports in a heartbeat or its response."""
        if heartbeat.type is MessageType.HEARTBEAT:
            self.note_leader_commit(max(heartbeat.index, heartbeat.commit))
            return
        planned = self.planned_transfer
        if planned is None or self.sender.store_of(heartbeat.sender, self.region) != planned.to_store:
            return
        if not heartbeat.index or heartbeat.index > planned.index:
            self.transfer_leader(planned.to_store)

    def _finds_log_conflict(self, append: Message) -> bool:
        """Whether an append contradicts the committed entries, so that the replica must leave its group.

        A conflict in group 0 is only recorded, because a node cannot work without its replica of group 0.
        """
        is_group_zero = self.region_id == GROUP_ZERO
        can_be_repaired = self._host.state.data_format >= SERVING_FORMAT
        if append.term < self.term or self.state is State.RESTORING or not (is_group_zero or can_be_repaired):
            return False
        index = conflicting_index(self.log, self.commit, append)
        if index is None:
            return False
        if is_group_zero:
            self._contradicted_commit = self.commit
            return False
        self.set_difference(Difference(self.region_id, index, in_log=True))
        return True

    @property
    def is_contradicted(self) -> bool:
        """Whether the leader of group 0 contradicts the committed entries, and no entry was committed since."""
        return self._contradicted_commit == self.commit

    def campaign_again(self) -> bool:
        """Repeat the campaign of a region's first leader while the region has no leader. Returns whether the replica
        has campaigned.

        Earlier vote requests may have reached stores that did not have their replica yet.
        """
        seen = self.node.basic_status()
        if not self._campaign_ticks or seen.lead or seen.role is Role.CANDIDATE:
            # In particular, a candidate must not campaign again, because it would lose the votes that are on their way.
            return False
        self.node.campaign()
        return True

    def tick(self, effects: Effects, now_ms: int, *, holds_election: bool = False) -> None:
        """Advance the Raft clock by one tick, and answer the requests that have timed out.

        With `holds_election`, the clock of a replica without a leader does not advance, which delays its election
        timeout.
        """
        holds_election |= self.has_log_conflict
        if not holds_election or self.leads or self.node.has_leader:
            self.node.tick()
        if self._campaign_ticks:
            # Stop campaigning as soon as Raft knows a leader, even if its message arrived only in this pass.
            self._campaign_ticks = 0 if self.node.basic_status().lead else self._campaign_ticks - 1
            if self._campaign_ticks % CAMPAIGN_EVERY_TICKS == 1 or self.timestamp_floor.inherits:
                self.campaign_again()
        if self.planned_transfer is not None:
            self.planned_transfer.ticks_left -= 1
            if not self.planned_transfer.ticks_left:
                self.planned_transfer = None
        if not self.leader or self.leadership.transfer is not None:
            self.node.repeat_transfer()  # a replica drops messages while it restarts or moves between workers
            self.leadership.tick(self.node)
        self._expire(effects, now_ms)
        self.sender.is_urgent &= self.leads
        self.sender.tick(self.region, self.term, self.log.last_index(), effects)
        if self.leads and self.state in _LEAVES_LEADERSHIP:
            successor = self.transfer_target()
            if successor is not None:
                self.transfer_leader(successor, _LEAVES_LEADERSHIP[self.state])
        elif self.leads:
            if not self.frozen:
                self._propose_compaction()
            self.timestamp_floor.tick(self.term, self.region, effects)

    def wants_own_sync(self) -> bool:
        """Whether an acknowledgement of this replica's own disk is needed.

        A leader needs an acknowledgement of its own disk only if another voter has entries that the leader has not
        synced itself, or if the leader is the only voter.
        """
        if not self.leads or len(self.machine.region.peers) == 1 or not self.pending_sync.only_own_ack:
            return True
        matches = self.node.match_indexes()
        own = matches.get(self.peer_id, 0)
        is_only_voter = True
        for peer in self.machine.region.peers:
            if peer.role is not PeerRole.LEARNER and peer.id != self.peer_id:
                if matches.get(peer.id, 0) > own:
                    return True
                is_only_voter = False
        return is_only_voter

    def synced(self, position: int, effects: Effects) -> bool:
        """Send the messages that waited until the log is durable up to `position`. Returns whether
        messages were sent."""
        due = self.pending_sync.synced(position)
        for message in due:
            if message.to != self.peer_id:
                self.sender.send_now(message, self.machine.region, effects)
                continue
            try:
                self.node.step(message)
            except StepPeerNotFound:
                continue  # this replica was removed while its acknowledgement waited
        return bool(due)

    # ---- one pass of the loop ----------------------------------------------------------------------------------------

    def propose(self, effects: Effects, now_ms: int) -> None:
        """Propose the gathered writes in as few entries as possible, until the pipeline is full."""
        proposals = self.proposals
        if self.leads and not proposals.gathered:
            return
        if not self.leads:
            self._answer_all(proposals.take_all(), self.not_leader(), effects)
        elif self._host.checkpoint.blocks_engine and proposals.reads_engine:
            return  # the host visits this replica again after the checkpoint
        elif self.commit - self.applied < self.config.limits.apply_backlog_entries_max:
            refused = proposals.propose(self.machine.region.epoch)
            if refused:
                self._answer_all(refused, errors.ServerIsBusy("Raft accepts no proposals now"), effects)

    def propose_control(self, body: bytes, waiter: Waiter | None) -> bool:
        """Propose one control command of group 0. Returns False if Raft accepts no proposal now."""
        return self.leads and self.proposals.propose_control(body, waiter)

    def collect(self, effects: Effects) -> bool:
        """Process the output of the Raft node. Returns whether records or messages now wait for a sync."""
        logged = self.node.has_ready() and self._handle_ready(self.node.ready(), effects)
        if self.sender.is_urgent:
            self.sender.flush(self.region, self.term, effects)
        return logged

    def _handle_ready(self, ready: Ready, effects: Effects) -> bool:
        """Process one Ready of the Raft node.

        Returns whether records or messages now wait for a sync. Processing a Ready gives the node no further work, so
        one Ready is enough for each visit.
        """
        hard_state = ready.hard_state
        if ready.soft_state is not None or (hard_state is not None and hard_state.term != self.term):
            self._update_status(effects)
        elif hard_state is not None:
            self.commit = hard_state.commit
        for state in ready.read_states:
            self.reads.confirm(state.context, state.index)
        logged = False
        for message in ready.messages:
            to = message.to
            if to == LOCAL_APPEND_THREAD:
                logged |= self.pending_sync.append(message)
                if message.snapshot is not None:
                    self._enter(State.RESTORING)
            elif to == LOCAL_APPLY_THREAD:
                self._to_apply.append(message)
            elif message.type is MessageType.VOTE:
                self.pending_sync.send_after_sync(message)
                logged = True
            else:
                self.sender.send(message, self.machine.region, self.log.last_index(), effects)
        return logged

    def may_defer_apply(self) -> bool:
        """Whether this follower can apply its committed entries later, together with the next entries.

        Applying may wait if the entries are small and contain only writes of clients, and if the leader has already
        sent further entries.
        """
        if self.before_entry is not None:
            return False
        waiting = self._to_apply
        if not waiting or not waiting[-1].entries[-1].index == self.commit < self.log.last_index():
            return False
        size_bytes = 0
        for message in waiting:
            for entry in message.entries:
                size_bytes += len(entry.data)
                if entry.type is not EntryType.NORMAL or not entry.data or entry.data[0] != command.COMMANDS:
                    return False
        return size_bytes <= DEFERRED_BYTES_MAX

    def apply(self, effects: Effects) -> bool:
        """Apply committed entries, up to the limit of one pass. Returns whether the Raft node has new work."""
        if not self._to_apply or self.state is State.RESTORING:
            return False
        if self.state is State.DAMAGED and self.region_id in self._findings.failed_entries:
            return False
        messages = self._to_apply
        self._to_apply = []
        before = self.applied
        bytes_left = self.config.limits.apply_turn_bytes
        applied_data: bytes | None = None
        self.has_backlog = False
        if self.state is State.AWAITING_MERGE or self.state is State.DAMAGED:
            self._enter(State.RUNNING)  # the entry is tried again
        for at, message in enumerate(messages):
            for entry in message.entries:
                if entry.index <= self.applied:
                    continue  # already applied, either in an earlier pass or with a snapshot
                # Charge the previous entry only now. This saves computing the cost of the last entry, which is never
                # needed.
                if applied_data is not None:
                    bytes_left -= apply_cost_bytes(applied_data)
                self.has_backlog = bytes_left <= 0
                if self.has_backlog or not self._apply_entry(entry, effects):
                    self._to_apply = messages[at:]
                    return self.applied > before
                applied_data = entry.data
            for response in message.responses:
                assert response.to == self.peer_id
                self.node.step(response)
        return True

    def serve_reads(self, effects: Effects, now_ms: int, clock_ms: Callable[[], int], until_ms: int) -> bool:
        """Answer the reads that are proven linearizable, and begin a ReadIndex round for the remaining reads.

        Returns whether proven reads are left because `until_ms` has passed.
        """
        reads = self.reads
        more = False
        if reads.has_stale and reads.prove_stale(self.applied, clock_ms()) and self.leader:
            self._begin_round(now_ms)
        if self.serves_reads or (not self.leads and self.state is not State.RESTORING):
            leased, indexed = reads.take(self.term, self.applied, now_ms)
            if indexed:
                frames = evaluate_reads(indexed, self.machine, self.region_id, self._host.replies, clock_ms, until_ms)
                self._meter.index_reads += len(frames) - frames.count(b"")
                more = self._answer_reads(indexed, frames, effects)
            if leased:
                frames = evaluate_reads(leased, self.machine, self.region_id, self._host.replies, clock_ms, until_ms)
                if reads.lease_held(leased, self.term, clock_ms):
                    self._meter.lease_reads += len(frames) - frames.count(b"")
                    more |= self._answer_reads(leased, frames, effects)
                    if self.lease.wants_renewal(self.term, now_ms):
                        self._begin_round(now_ms)
        if reads.wants_round(self.term, now_ms):
            self._begin_round(now_ms)
        return more

    def write_apply_state(self) -> bool:
        """Store the applied index in the transaction that is about to be committed. Returns False if the index has not
        changed."""
        if self.applied == self.checkpointed:
            return False
        write_applied(self._engine, self.region_id, self.applied, self.applied_term)
        return True

    def checkpoint_done(self, applied: LogIndex) -> None:
        """Handle a durable checkpoint, which contains all entries up to `applied`."""
        self.checkpointed = applied
        if not self.frozen:
            self.log_retention.compact(applied, self._host.snapshot_indexes(self.region_id))

    def drop_applied_entries(self) -> None:
        """Remove all applied entries from the log, even those that lagging replicas need.

        REQUIRES: a durable checkpoint contains these entries.
        """
        if not self.frozen and self.applied >= self.log.first_index():  # a merge needs the log of a frozen region
            self.log.compact(self.applied)

    def _propose_compaction(self) -> None:
        """Propose to compact all logs of the region, if this frees enough space."""
        floor = self.log_retention.wanted_floor(self.node.match_indexes(), self._host.snapshot_indexes(self.region_id))
        if floor is not None:
            self.proposals.propose_compaction(floor)

    # ---- Raft output -------------------------------------------------------------------------------------------------

    def _update_status(self, effects: Effects | None = None) -> None:
        """Copy term, leader and role from Raft, and react if the leadership of this replica began or ended."""
        status = self.node.basic_status()
        self.commit = status.commit
        leads = status.role is Role.LEADER
        if status.term == self.term and leads == self.leads and status.lead == self.leader:
            return
        was_leader = self.leads
        new_term = status.term != self.term
        steps_down = was_leader and (not leads or new_term)
        if steps_down:
            self.leadership.steps_down(self.term, status.term)
        if status.lead and (new_term or status.lead != self.leader):
            self._meter.leader_changes += 1
            leader = self.region.peer(status.lead)
            self.leadership.learns_leader(leader.store_id if leader else StoreId(0), status.term)
        self.term = status.term
        self.leader = status.lead
        self.leads = leads
        self.note_status_change()
        if effects is None:
            return
        if steps_down:
            self._lose_leadership(effects)
        if leads and (not was_leader or new_term):
            self.timestamp_floor.begin(self.term, self.region, effects)

    def _lose_leadership(self, effects: Effects) -> None:
        """Reply to all waiting clients. The next leader may still commit writes that were proposed. All other waiting
        writes have certainly failed."""
        self.lease.drop()
        self.planned_transfer = None
        self.log_retention.leadership_lost()
        self.proposals.has_timestamp_floor = False
        self._answer_all(self.pipeline.abandon(), errors.OutcomeUnknown(self.region_id), effects)
        self._refuse_waiting(self.not_leader(), effects)

    def _begin_round(self, now_ms: int) -> None:
        context = self.lease.begin_round(self.term, now_ms, asker=b"" if self.leads else self._asker)
        if context is not None:
            self.node.read_index(context)

    # ---- applying ----------------------------------------------------------------------------------------------------

    def _apply_entry(self, entry: Entry, effects: Effects) -> bool:
        """Apply one committed entry, reply to its clients, and then advance the applied index.

        Returns False if the entry cannot be applied now. For example, a merge must wait for the replica of another
        region. A replica never applies its own removal.
        """
        assert entry.index == self.applied + 1, f"entry {entry.index} follows {self.applied}"
        if self._findings.is_damaged and self._stops_before(entry, effects):
            return False
        if self.before_entry is not None:
            self.before_entry()
        data = entry.data
        is_normal = entry.type is EntryType.NORMAL
        if not is_normal:
            if not self._apply_members(entry):
                return False
        elif data:
            try:
                if data[0] == command.ADMIN and (merge := self.machine.waits_for(data)) is not None:
                    self._enter(State.AWAITING_MERGE, merge)
                    self._host.events.append(MergeAwaited(self.region_id))
                    return False
                self._apply_data(data, entry.index, effects)
            except command.EntryError:
                self.machine.refused += 1  # all replicas refuse the entry in the same way and continue
        if not is_normal or not data or data[0] != command.COMMANDS:
            self.awaited_commit = max(self.awaited_commit, entry.index)
        if self.leads and entry.term != self.applied_term:
            self.note_status_change()  # the replica now counts as leader (region_reports.py)
        self.applied = entry.index
        self.applied_term = entry.term
        self._meter.applied_entries += 1
        return True

    def _stops_before(self, entry: Entry, effects: Effects) -> bool:
        """Become DAMAGED if this entry has ended an earlier process, or would end this one."""
        if self._findings.failed_entries.get(self.region_id) != entry.index and not self._would_meet_damage(entry):
            return False
        self._findings.note_failed_entry(self.region_id, entry.index)
        self._enter(State.DAMAGED)
        self.note_status_change()
        self._refuse_waiting(self.not_leader(), effects)
        self._host.journal.add(REPLICA_DAMAGED, region=self.region_id, index=entry.index)
        return True

    def _would_meet_damage(self, entry: Entry) -> bool:
        """Try an entry out. A sole replica does not, because it can abandon its own entries instead of stopping."""
        assert isinstance(self.machine, RegionStateMachine)
        has_writes = entry.type is EntryType.NORMAL and bool(entry.data) and entry.data[0] == command.COMMANDS
        return has_writes and len(self.region.peers) > 1 and self.machine.meets_damage(entry.data)

    def _apply_members(self, entry: Entry) -> bool:
        """Apply a change of members. Returns False if the entry removes this replica."""
        before = self.region
        after = apply_change(entry, before, self.peer_id, self.node, self._engine)
        if after is None:
            self.machine.refused += 1
        elif removes(after, self.peer_id):
            if self.state is not State.REMOVED:
                self._enter(State.REMOVED, after)
            return False
        else:
            self.lease.drop()  # elections may now depend on other voters than those that have granted the lease
            self.machine.region = after
            self.note_status_change()
            self._host.events.append(MembersChanged(before))
        return True

    def _apply_data(self, data: bytes, index: LogIndex, effects: Effects) -> None:
        origin = command.decode_origin(data)
        waiters = self.pipeline.complete(origin.incarnation, origin.sequence)
        if origin.marker == command.COMPACT:
            # A frozen region keeps its log, because the merge may have to pass its last entries to lagging replicas.
            if not self.frozen:
                self.log_retention.compaction_applied(command.compact_index_of(data))
            return
        before = self.machine.region
        counted = self.machine.commands
        try:
            results: list[Result] = self.machine.apply(origin, data, answer=bool(waiters))
        except CorruptionError:
            is_unseen = origin.incarnation == self._incarnation and len(before.peers) == 1
            if is_unseen and origin.marker == command.COMMANDS:
                self._findings.abandon(origin)
            else:
                self._findings.note_failed_entry(self.region_id, index)
            raise
        self._meter.applied_commands += self.machine.commands - counted
        if self.machine.region is not before:
            self._region_changed(index, effects)
        if not waiters:
            return
        assert len(waiters) == len(results)
        region_id = self.region_id
        for at, waiter in enumerate(waiters):
            kind, body = results[at]
            if kind == _ERROR and body[1] in CONFLICTS:
                self.traffic.conflicts += 1
            elif kind == _OK and isinstance(waiter, PendingWrite) and waiter.on_success is not None:
                waiter.on_success(body)
            if waiter.address:
                effects.reply(waiter.address, waiter.request_id, encode(kind, waiter.request_id, region_id, body))

    def _region_changed(self, index: LogIndex, effects: Effects) -> None:
        """Handle a split, freeze, unfreeze or merge of the region. Waiting requests are refused, because they have the
        old epoch."""
        parts = self.machine.split_off
        self.machine.split_off = ()
        absorbed = self.machine.merged_region
        self.machine.merged_region = RegionId(0)
        # Log the commit index before any record of the new regions, so that a restarted replica applies the split
        # first.
        commit_up_to(self.log, index)
        self.note_status_change()
        self._host.events.append(RangeChanged(self.region_id, parts, absorbed))
        if parts:
            self.split_off = (*(part.id for part in parts), *self.split_off)[:SPLIT_OFF_MAX]
            self._meter.splits += len(parts) if self.leads else 0
        if absorbed:
            self._meter.merges += self.leads
            if self.leads:
                self.timestamp_floor.renew(self.term, self.region, effects)
        self._refuse_waiting(errors.EpochNotMatch(self.region_id, (self.region, *parts)), effects)
        # followers create their new replicas as soon as they know that the split is committed
        self.sender.flush(self.region, self.term, effects)

    def start_after_split(self, parent: Replica, *, never_led: bool) -> None:
        """Start a replica of a region that was split off from `parent`.

        `never_led` means that the new region cannot have had a leader yet. If the new region was never led, its replica
        on the store that leads `parent` campaigns at once. If this replica wins the first term, it uses the timestamps
        of `parent` instead of asking the oracle, because no other leader has answered reads of these keys. A replica
        that is created again after a crash may have acknowledged a leader, and waits for its election timeout.
        """
        if parent.difference is not None and not parent.has_log_conflict:
            self.set_difference(replace(parent.difference, region_id=self.region_id))
        if parent.leads and never_led:
            self._promised_safe_point = parent._promised_safe_point
            self.timestamp_floor.inherit(parent.proposals if parent.has_timestamp_floor else None)
            self.leadership.campaigns(self.term, "the region is new after a split")
            self.node.campaign()

    # ---- answers -----------------------------------------------------------------------------------------------------

    def _refuse_waiting(self, detail: errors.ErrorDetail, effects: Effects) -> None:
        """Refuse all waiting requests that were not proposed."""
        self._answer_all(self.proposals.take_all(), detail, effects)
        for read in self.reads.abandon():
            self._answer_error(read.address, read.request_id, detail, effects)

    def _answer_reads(self, reads: list[PendingRead], frames: list[bytes], effects: Effects) -> bool:
        """Send the replies to reads. Returns whether some reads were not evaluated for lack of time."""
        for read, frame in zip(reads, frames, strict=False):
            if frame:
                self.traffic.bytes += len(frame)
                effects.reply(read.address, read.request_id, frame)
        self.reads.put_back(reads, frames)
        return len(frames) < len(reads)

    def _expire(self, effects: Effects, now_ms: int) -> None:
        """Reply to the requests whose deadline has passed."""
        self._answer_all(self.pipeline.expire(now_ms), errors.OutcomeUnknown(self.region_id), effects)
        self._answer_all(self.proposals.expire(now_ms), errors.DeadlineExceeded("propose"), effects)
        for read in self.reads.expire(now_ms):
            self._answer_error(read.address, read.request_id, errors.DeadlineExceeded("read"), effects)

    def _answer_all(
        self, waiters: Sequence[Waiter | PendingRead], detail: errors.ErrorDetail, effects: Effects
    ) -> None:
        for waiter in waiters:
            self._answer_error(waiter.address, waiter.request_id, detail, effects)

    def _answer_error(self, address: bytes, request_id: int, detail: errors.ErrorDetail, effects: Effects) -> None:
        effects.reply(address, request_id, encode(Kind.ERROR, request_id, self.region_id, errors.encode_error(detail)))
