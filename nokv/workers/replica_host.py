"""ReplicaHost runs the replicas of one process, with what every Raft group needs: ticks, the log, syncs, snapshots and
checkpoints. The manifest uses this class for group 0. Workers use RegionHost (region_host.py), which extends it.

A pass handles many regions together: the records of all regions are written to the log with one write and synced once.

- The behaviour of the host depends only on the method calls, the engine and the log. The time is a parameter of
  the methods. Replicas are visited in the order in which events occurred for them.
- Invalid input for one replica does not disturb other replicas.
- checkpoint.py says what may run during a checkpoint.
- Messages that wait for a sync are assigned a log position only after their records were flushed.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from random import Random
from typing import Final

from nokv.config import NodeConfig
from nokv.events.journal import Journal
from nokv.proto.errors import ErrorDetail
from nokv.proto.frame import DECODE_ERRORS, Frame, Kind
from nokv.proto.ids import Incarnation, LogIndex, PeerId, RegionId, StoreId
from nokv.proto.raft import Message, MessageType, decode_ack, decode_chunk, decode_message
from nokv.proto.region import Region
from nokv.proto.vitals import HUNG_CHECKPOINT_US
from nokv.storage.engine import Engine
from nokv.storage.raft_log import RaftLog
from nokv.workers.base.change_tracker import Change, ChangeTracker
from nokv.workers.base.checkpoint import TRANSACTION_BYTES_MAX, Checkpoint, CheckpointEvent, Phase
from nokv.workers.base.disk_reserve import DiskReserve
from nokv.workers.base.effects import NO_EFFECTS, Effects, Pending
from nokv.workers.base.input_wait import InputWait
from nokv.workers.base.jobs import Jobs
from nokv.workers.base.meter import Meter
from nokv.workers.base.pacing import NOTHING_DUE_MS, Pacer
from nokv.workers.damage.findings import Findings
from nokv.workers.fairness.reply_budget import ReplyBudget
from nokv.workers.leader_eviction import LeaderEviction
from nokv.workers.replica.events import Event
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.startup import open_replica
from nokv.workers.replica.states import Activity, State
from nokv.workers.snapshots.receiver import Neighbours, SnapshotReceiver
from nokv.workers.snapshots.sender import SnapshotSender
from nokv.workers.state.state_machine import StateMachine
from nokv.workers.transport.store_ranking import StoreRanking
from nokv.workers.worker_state import WorkerState

READS_PASS_MS: Final = 20
"""Time for reads in one pass. The remaining reads wait for the next pass, so that heartbeats are sent in time."""
DEFERRING_MAX: Final = 64
"""Maximum number of followers that leave entries unapplied until the next tick.

The limit keeps the pass of that tick short.
"""

SLOW_ELECTION_FACTOR: Final = 5
"""Factor by which elections may take longer while syncs take a second.

Each vote needs two syncs, one after the other.
"""

_RAFT: Final = int(Kind.RAFT)


class NoNeighbours:
    """See Neighbours. Group 0 is the only replica of its process."""

    def moves_occupy(self, region: Region) -> bool:
        """See Neighbours."""
        return False

    def end_replica(self, region_id: RegionId, refusal: ErrorDetail) -> None:
        """See Neighbours."""
        raise AssertionError(f"region {region_id} cannot be merged into group 0")

    def restored(self, replica: Replica) -> None:
        """See Neighbours."""


class ReplicaHost:
    """Runs all replicas of one process, batched in passes of the loop. Times are monotonic milliseconds."""

    def __init__(
        self,
        config: NodeConfig,
        engine: Engine,
        incarnation: Incarnation,
        clock_ms: Callable[[], int],
        neighbours: Neighbours,
        *,
        group_heartbeats: bool = False,
        findings: Findings | None = None,
    ) -> None:
        """With `group_heartbeats`, the heartbeats of all Raft groups for one store are sent in one frame."""
        self._group_heartbeats: Final = group_heartbeats
        self.config = config
        self._engine: Final = engine
        self._clock_ms: Final = clock_ms

        self.replicas: Final[dict[RegionId, Replica]] = {}
        self.state: Final = WorkerState(findings or Findings.unrecorded())
        self.journal: Final = Journal()
        """The events of this process, which the loop logs."""
        self.meter: Final = Meter()
        self.meter.set_slow_ms(config.log.slow_ms)
        self.ranking: Final = StoreRanking(self.meter, StoreId(config.node.store_id))
        self.tracker: Final = ChangeTracker(self.replicas)
        self.checkpoint: Final = Checkpoint()
        self.input_wait: Final = InputWait()
        self.pacer: Final = Pacer(clock_ms)
        self.jobs: Final = Jobs()
        self.replies: Final = ReplyBudget(config)
        self.snapshot_sender: Final = SnapshotSender(
            config, engine, incarnation, self.meter, self.pacer, self.jobs, self.journal
        )
        self.snapshot_receiver: Final = SnapshotReceiver(
            config=config,
            engine=engine,
            replicas=self.replicas,
            neighbours=neighbours,
            state=self.state,
            meter=self.meter,
            pacer=self.pacer,
            jobs=self.jobs,
            checkpoint=self.checkpoint,
            touch=self.touch,
            journal=self.journal,
        )
        self.reserve: Final = DiskReserve(StoreId(config.node.store_id))
        self.leader_eviction: Final = LeaderEviction(config.raft, self.state, self.reserve, self.replicas, self.touch)

        self._touched: dict[RegionId, Replica] = {}  # replicas to visit in this pass
        self._deferred: dict[RegionId, Replica] = {}  # replicas that were visited while the engine was blocked
        self._awaiting_sync: dict[RegionId, Replica] = {}
        self._awaiting_tick: dict[RegionId, Replica] = {}  # followers that apply later; they may be hibernating
        self._sync_ended = False
        self._slow_ticks = 0
        self._has_ticked = False
        # The changed replicas in the running checkpoint, each with its applied index when the checkpoint began.
        self._in_checkpoint: list[tuple[Replica, LogIndex]] = []
        self.durable_position = 0
        """The end of the last sync that the loop has reported."""
        self.requests_due_ms = NOTHING_DUE_MS
        """Time at which a waiting request of a client needs a pass."""

        self.pending: Final[Pending] = {}
        """Admitted requests without an answer."""
        self.effects = Effects(self.pending, group_heartbeats=self._group_heartbeats)
        """The messages of this half of the pass so far."""
        self.events: Final[list[Event]] = []
        """What the last call of `apply` has done to regions."""

    def apply_settings(self, config: NodeConfig) -> None:
        """Use the settings that can change while the node runs."""
        self.config = config
        self.meter.set_slow_ms(config.log.slow_ms)
        self.snapshot_sender.rate_limit.per_s = config.raft.snapshot_bytes_per_s
        self.snapshot_receiver.rate_limit.per_s = config.raft.snapshot_bytes_per_s
        for replica in self.replicas.values():
            replica.apply_settings(config)

    # ---- replicas ----------------------------------------------------------------------------------------------------

    def start(
        self,
        machine: StateMachine,
        log: RaftLog,
        incarnation: Incarnation,
        rng: Random,
        now_ms: int,
        *,
        fresh: bool,
        first_leader: bool = False,
        activity: Activity = Activity.AWAKE,
    ) -> Replica:
        """Run the replica of `machine.region` from now on. See `open_replica`."""
        assert machine.region.id not in self.replicas
        replica = self.replicas[machine.region.id] = open_replica(
            host=self,
            config=self.config,
            engine=self._engine,
            log=log,
            machine=machine,
            incarnation=incarnation,
            fresh=fresh,
            now_ms=now_ms,
            rng=rng,
            first_leader=first_leader,
            activity=activity,
        )
        if activity is Activity.NEW:
            self.checkpoint.when_durable(partial(self._new_replica_durable, replica))
        self.snapshot_receiver.resume(replica, self._clock_ms())
        self.touch(replica)
        return replica

    def _new_replica_durable(self, replica: Replica) -> None:
        if self.replicas.get(replica.region_id) is replica:
            replica.set_activity(Activity.AWAKE)
            self.tracker.note(Change.CHECKPOINTED, {replica.region_id: replica})

    def occupies(self, region: Region) -> bool:
        """Whether a replica of this process has keys in a region's range, or is receiving such keys. While a range is
        occupied, no other replica may start in it."""
        return self.fills(region) or any(region.overlaps(replica.region) for replica in self.replicas.values())

    def fills(self, region: Region) -> bool:
        """Whether another replica receives a snapshot with keys of a region. The snapshot replaces the replicas in its
        range."""
        return self.snapshot_receiver.occupies(region)

    def stop(self, region_id: RegionId, refusal: ErrorDetail) -> Replica:
        """Stop a replica, and send `refusal` to its waiting clients. The caller handles the replica's stored data."""
        replica = self.replicas.pop(region_id)
        self._touched.pop(region_id, None)
        self._awaiting_sync.pop(region_id, None)
        self.snapshot_sender.remove(region_id)
        self.snapshot_receiver.remove(region_id)
        replica.stop(refusal, self.effects)
        self.tracker.note(Change.STOPPED, {region_id: replica})
        return replica

    def touch(self, replica: Replica) -> None:
        """Visit this replica in the coming pass. If a hibernating replica needs ticks afterwards, it wakes up."""
        self._touched[replica.region_id] = replica

    @property
    def awake(self) -> Mapping[RegionId, Replica]:
        """The replicas that get ticks."""
        return self.replicas

    def begin_snapshot(self, replica: Replica, message: Message) -> bool:
        """Begin to send the snapshot of a Raft message. Returns False if the transfer cannot begin now."""
        return not self.checkpoint.blocks_engine and self.snapshot_sender.begin(replica, message, self._clock_ms())

    def snapshot_indexes(self, region_id: RegionId) -> Mapping[PeerId, LogIndex]:
        """The last index of each snapshot that is being sent, by receiving replica."""
        return self.snapshot_sender.snapshot_indexes(region_id)

    # ---- input -------------------------------------------------------------------------------------------------------

    def receive(self, frame: Frame, now_ms: int) -> bool:
        """Handle a frame of another store for one replica. Returns False if the frame was refused or ignored."""
        self.meter.peer_frames += 1
        replica = self.replicas.get(RegionId(frame.region_id))
        try:
            accepted = replica is not None and self._handle(replica, frame, now_ms)
        except DECODE_ERRORS:
            accepted = False
        if replica is not None and accepted:
            self._touched[replica.region_id] = replica
        else:
            self.meter.peer_frames_refused += 1
        return accepted

    def _handle(self, replica: Replica, frame: Frame, now_ms: int) -> bool:
        if frame.kind == _RAFT:
            message = decode_message(frame.body)
            if frame.request_id and message.sender not in replica.sender.members_of(replica.machine.region):
                replica.sender.remember_store(message.sender, StoreId(frame.request_id))
            if message.type is MessageType.APP_RESP:
                self.ranking.acknowledged(StoreId(frame.request_id), replica.region_id, message)
            elif message.type is MessageType.TIMEOUT_NOW:
                if self._cannot_lead or replica.state is State.DAMAGED:
                    # Decline the leadership transfer. The leader picks another successor after an election timeout.
                    return False
                replica.leadership.campaigns(message.term, f"node {frame.request_id} has transferred the leadership")
            if self.state.is_disk_exhausted and message.type is MessageType.APP:
                # A follower protects the last space of its disk by ignoring entries (base/disk_reserve.py).
                lacks_committed = message.commit > replica.log.last_index()
                if self.reserve.ignores_entries(replica.region, lacks_committed=lacks_committed):
                    return True
            return self._step(replica, message, now_ms)
        return self._handle_other(replica, frame, now_ms)

    def _handle_other(self, replica: Replica, frame: Frame, now_ms: int) -> bool:
        if frame.kind == Kind.SNAPSHOT_CHUNK:
            return self.snapshot_receiver.receive(replica, decode_chunk(frame.body), now_ms)
        if frame.kind == Kind.SNAPSHOT_ACK:
            return self.snapshot_sender.acked(replica, decode_ack(frame.body), now_ms)
        return False

    @property
    def _cannot_lead(self) -> bool:
        return self.leader_eviction.unavailable or self.state.is_log_full or self.checkpoint.is_stuck

    def _step(self, replica: Replica, message: Message, now_ms: int) -> bool:
        return replica.step(message, now_ms)

    def tick(self, now_ms: int, ticks: int) -> None:
        """Advance the logical clocks of awake replicas by one tick. `ticks` tick intervals have passed."""
        # After a tick, followers no longer postpone applying their entries, even if their log sync has not ended.
        self._has_ticked = True
        if self._awaiting_tick:
            waiting = self._awaiting_tick
            self._awaiting_tick = {}
            self._touched.update((id_, one) for id_, one in waiting.items() if self.replicas.get(id_) is one)
        self._slow_ticks = (self._slow_ticks + 1) % SLOW_ELECTION_FACTOR if self.meter.slow_syncs_us else 0
        self.ranking.tick()
        for replica in self._ticking(now_ms, ticks):
            replica.tick(self.effects, now_ms, holds_election=self._slow_ticks > 0)
            self._touched[replica.region_id] = replica
        hangs = self.checkpoint.blocks_engine and self.meter.checkpoint_running_us >= HUNG_CHECKPOINT_US
        self.leader_eviction.tick(now_ms, ticks, stuck=self.checkpoint.is_stuck or hangs)
        self.snapshot_sender.tick(now_ms)
        self.snapshot_receiver.tick(now_ms)

    def _ticking(self, now_ms: int, ticks: int) -> Iterable[Replica]:
        """Choose the replicas that get this tick."""
        return self.replicas.values()

    def report_unreachable(self, store_ids: Iterable[StoreId]) -> None:
        """Report stores to which messages were dropped. Leaders send only single probes to them until they respond."""
        gone = sorted(set(store_ids))
        for replica in self.awake.values():
            if replica.leads:
                for store_id in gone:
                    peer = replica.region.peer_on(store_id)
                    if peer is not None:
                        replica.node.report_unreachable(peer.id)

    def sent(self, unsent_bytes: Mapping[bytes, int], now_ms: int) -> None:
        """Record how many bytes wait in each link after a pass, and continue the reads that have waited for space for
        their replies.
        """
        if self.replies.end_pass(unsent_bytes, now_ms):
            # The region whose first read is due first gets the space, so that each region has its turn.
            waiting = [replica for replica in self.awake.values() if replica.reads]
            waiting.sort(key=lambda replica: replica.reads.first_deadline_ms)
            self._touched = {replica.region_id: replica for replica in waiting} | self._touched

    def flushed(self, position: int) -> None:
        """Record that all records so far were flushed. The flushed records are durable once the log is synced up to
        `position`."""
        self.leader_eviction.flushed(position, self._clock_ms())
        for replica in self._awaiting_sync.values():
            replica.pending_sync.flushed(position)

    def synced(self, position: int, took_ms: int | None = None) -> None:
        """Release the messages that waited until the log is durable up to `position`."""
        effects = self.effects
        self.leader_eviction.synced(position, self._clock_ms(), took_ms)
        self.durable_position = position
        self._sync_ended = True
        for replica in tuple(self._awaiting_sync.values()):
            if replica.synced(position, effects):
                self._touched[replica.region_id] = replica
            if not replica.pending_sync:
                del self._awaiting_sync[replica.region_id]
        for job in self.jobs.active:
            job.synced(position, effects)

    # ---- one pass of the loop ----------------------------------------------------------------------------------------

    def propose(self, now_ms: int) -> bool:
        """Run the first half of a pass: propose the gathered writes, and collect the output of Raft. Returns whether
        the log has new records."""
        effects = self.effects
        logged = False
        self.meter.passes += 1
        if now_ms >= self.jobs.next_ms:
            self.jobs.add_due(now_ms)
        for job in self.jobs.active:
            job.propose(effects, now_ms)
        for replica in tuple(self._touched.values()):
            if replica.leads and replica.proposals.gathered:
                replica.propose(effects, now_ms)
            if replica.collect(effects):
                logged = True
                self._awaiting_sync[replica.region_id] = replica
            if not self._has_ticked and replica.only_replicates and self._postpone_visit(replica):
                del self._touched[replica.region_id]
        return logged

    def _postpone_visit(self, replica: Replica) -> bool:
        """Decide whether a replica that only replicates skips the second half of this pass. A sync, a message or a tick
        visits it later.

        A follower whose acknowledgement waits for the disk applies entries after the sync. The acknowledgement comes
        first because the leader's clients wait for it, whereas they do not wait for a follower to apply entries. A few
        small entries may also wait for the next ones, at most until the next tick.
        """
        if replica.leads or (not self._sync_ended and replica.pending_sync):
            return True
        has_room = len(self._awaiting_tick) < DEFERRING_MAX or replica.region_id in self._awaiting_tick
        if has_room and replica.may_defer_apply():
            self._awaiting_tick[replica.region_id] = replica
            return True
        return False

    @property
    def wants_apply(self) -> bool:
        """Whether a replica, a job, a sync or a tick needs the second half of this pass."""
        return bool(self._touched or self.jobs.active or self._sync_ended or self._has_ticked)

    @property
    def proposes_after_apply(self) -> bool:
        """Whether the second half of this pass is going to add entries to the log."""
        return any(map(Replica.proposes_after_apply, self._touched.values()))

    def apply(self, now_ms: int) -> bool:
        """Run the second half of a pass: apply committed entries and answer reads. Returns whether the log has new
        records. The owner then follows the `events`, and lets the jobs take a step."""
        if self.events:
            self.events.clear()
        # With active jobs, continue even without replicas to visit: jobs write to the open transaction too, so `_apply`
        # must check whether it is full.
        if not (self._touched or self.jobs.active):
            self._sync_ended = self._has_ticked = False
            return False
        touched = self._touched
        self._touched = {}
        self.tracker.note(Change.VISITED, touched)
        if self.checkpoint.blocks_engine:
            self._deferred.update(touched)
            return False
        return self._apply(touched, now_ms)

    def _apply(self, touched: Mapping[RegionId, Replica], now_ms: int) -> bool:
        """Apply entries and serve reads of these replicas."""
        effects = self.effects
        checkpoint = self.checkpoint
        has_ticked = self._has_ticked
        self._sync_ended = self._has_ticked = False
        # On a nearly full disk, transactions are kept small so that their checkpoints fit. If a checkpoint has failed
        # anyway, allow the full size, so that deletes can be applied for longer.
        bytes_max = TRANSACTION_BYTES_MAX // (1 if checkpoint.lacks_space else checkpoint.divisor)
        # Check whether the transaction is full. The loop below checks again after it has applied entries.
        if checkpoint.transaction_full or has_ticked or self.jobs.active:
            dirty_bytes = self._engine.dirty_bytes()
            checkpoint.set_full(full=dirty_bytes >= bytes_max)
            checkpoint.transaction_half_full = 2 * dirty_bytes >= bytes_max
        late: list[Replica] = []
        logged = False
        reads_until_ms = 0
        for replica in touched.values():
            if self.replicas.get(replica.region_id) is not replica:
                continue  # the replica has ended while it waited for a checkpoint
            while not checkpoint.transaction_full and replica.apply(effects):
                if replica.leads and replica.proposals.gathered:
                    replica.propose(effects, now_ms)  # applying entries has made room for gathered writes
                logged |= self._collect(replica, effects)
                self.meter.applied = True
                if self._engine.dirty_bytes() >= bytes_max:
                    checkpoint.set_full(full=True)
                if replica.has_backlog:
                    self._touched[replica.region_id] = replica
                    break
            if checkpoint.transaction_full:
                self._touched[replica.region_id] = replica
            if replica.reads:
                self._before_reads(replica, now_ms)
                reads_until_ms = reads_until_ms or self._clock_ms() + READS_PASS_MS
                more = replica.serve_reads(effects, now_ms, self._clock_ms, reads_until_ms)
                logged |= self._collect(replica, effects)
                if not more and replica.reads and replica.reads.has_proven(replica.applied):
                    # The only voter has just confirmed its own ReadIndex round, so no message will wake the loop.
                    more = replica.serve_reads(effects, now_ms, self._clock_ms, reads_until_ms)
                    logged |= self._collect(replica, effects)
                if more:
                    late.append(replica)
        # the first replica has used the time of this pass, so it is the last one in the next pass
        for replica in late[1:] + late[:1]:
            self._touched[replica.region_id] = replica
        return logged

    def _before_reads(self, replica: Replica, now_ms: int) -> None:
        """A hook that is called before a replica answers reads. RegionHost overrides it to renew the lease."""

    def _collect(self, replica: Replica, effects: Effects) -> bool:
        logged = replica.collect(effects)
        if logged:
            self._awaiting_sync[replica.region_id] = replica
        return logged

    def take_effects(self) -> Effects:
        """Return the messages of this half of the pass. The host keeps empty effects and uses them again."""
        effects = self.effects
        if not (effects.replies or effects.peers or effects.local or effects.group_messages or effects.answered):
            return NO_EFFECTS
        self.effects = Effects(self.pending, group_heartbeats=self._group_heartbeats)
        return effects

    def note_waiting_requests(self, queued: int, due_ms: int) -> None:
        """Record how many requests wait for their admission, and when a waiting request needs a pass."""
        self.meter.queued = queued
        self.requests_due_ms = due_ms

    @property
    def due_ms(self) -> int:
        """Time at which the next pass has work even if no message arrives. 0: at once."""
        if self._touched and not self.checkpoint.transaction_full:
            return 0
        due_ms = self.requests_due_ms
        for job in self.jobs.active:
            due_ms = min(due_ms, job.due_ms)
        return min(due_ms, self.pacer.checkpoint_due_ms) if self.checkpoint.phase is Phase.IDLE else due_ms

    @property
    def copies_data(self) -> bool:
        """Whether the data of a replica arrives or is sent."""
        return self.snapshot_receiver.receiving or len(self.snapshot_sender) > 0

    @property
    def wants_sync(self) -> bool:
        """Whether a message or a job waits for the sync in progress. Otherwise its end need not wake the loop."""
        for job in self.jobs.active:
            if job.wants_sync:
                return True
        return any(map(Replica.wants_own_sync, self._awaiting_sync.values()))

    # ---- checkpoints (checkpoint.py) ---------------------------------------------------------------------------------

    @property
    def new_replicas(self) -> dict[RegionId, Replica]:
        """The replicas that no durable checkpoint contains."""
        return {region_id: one for region_id, one in self.replicas.items() if one.activity is Activity.NEW}

    def begin_checkpoint(self) -> None:
        """Store the applied indexes together with the data, and block the engine."""
        self.checkpoint.advance(CheckpointEvent.BEGUN)
        self.pacer.checkpoint_begun()
        self._in_checkpoint = [(one, one.applied) for one in self.replicas.values() if one.write_apply_state()]

    def checkpoint_written(self) -> None:
        """Use the engine again, because only the sync of the checkpoint is left."""
        self.checkpoint.advance(CheckpointEvent.WRITTEN)
        for replica, applied in self._in_checkpoint:
            replica.checkpoint_written = applied
        self.snapshot_sender.checkpoint_written()
        self._visit_deferred()

    def end_checkpoint(self, *, committed: bool) -> bool:
        """End a checkpoint, and return whether it is complete, which means that it contains all applied entries.

        `committed` is False if the disk is full. The transaction is then still open.
        """
        complete = committed and self.checkpoint.phase is not Phase.SYNCING
        self.checkpoint.advance(CheckpointEvent.DURABLE if committed else CheckpointEvent.DISK_FULL)
        self.pacer.checkpoint_ended()
        done = self._in_checkpoint if committed else []
        self._in_checkpoint = []
        self._visit_deferred()
        for replica, applied in done:
            if self.replicas.get(replica.region_id) is replica:
                replica.checkpoint_done(applied)
                self.tracker.note(Change.CHECKPOINTED, {replica.region_id: replica})
        if complete:
            self.snapshot_sender.checkpoint_written()
        return complete

    def _visit_deferred(self) -> None:
        """Visit the replicas that waited for the engine, which may be used again."""
        self._touched.update(self.awake)
        self._touched.update(self._deferred)
        self._deferred.clear()
