"""ReplicaHost runs all replicas of one process, and defines the order of events within a pass of the loop.

A pass handles many regions together: the records of all regions are written to the log with one write and synced once.

- The behaviour of the host depends only on the method calls, the engine and the log. The time is a parameter of
  the methods. Replicas are visited in the order in which events occurred for them.
- Invalid input for one replica does not disturb other replicas.
- While a checkpoint is written, no entry is applied and no read is evaluated. Raft, proposals and the log
  continue. If, for example, a new replica needs exactly the state of this checkpoint, or if the open
  transaction is full, the engine is blocked until the checkpoint is durable.
- Messages that wait for a sync are assigned a log position only after their records were flushed.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, Protocol

import msgspec

from nokv.config import RaftSection
from nokv.proto.control import PeerTsoGrant
from nokv.proto.frame import DECODE_ERRORS, Frame, Kind
from nokv.proto.group_heartbeats import decode_group_heartbeats
from nokv.proto.ids import LogIndex, RegionId, StoreId
from nokv.proto.raft import Message, MessageType, decode_message
from nokv.proto.region import Region
from nokv.proto.region_changes import decode_ids_grant
from nokv.storage.engine import Engine
from nokv.workers.effects import NO_EFFECTS, Effects, Pending
from nokv.workers.hibernation.hibernation import Hibernation
from nokv.workers.metrics.meter import Meter
from nokv.workers.region_changes.leader_eviction import LeaderEviction
from nokv.workers.region_changes.splits import Splits
from nokv.workers.replica.replica import Replica
from nokv.workers.snapshots.rate_limit import NOTHING_DUE_MS
from nokv.workers.snapshots.service import Snapshots

_grant_decoder: Final = msgspec.msgpack.Decoder(PeerTsoGrant)


DIRTY_BYTES_MAX: Final = 40 << 20
"""Size of the open transaction at which replicas stop applying entries until the next checkpoint. The engine has room
for much more, because a single entry may change 10,000 pages."""
READS_PASS_MS: Final = 20
"""Time for reads in one pass. The remaining reads wait for the next pass, so that heartbeats are sent in time."""


class ReplicaMoves(Protocol):
    """The interface that the host needs from the moves of replicas between workers of this node (moves/)."""

    @property
    def receiving(self) -> bool: ...
    @property
    def wants_sync(self) -> bool: ...
    def busy(self, *, writable: bool) -> bool: ...
    def synced(self, position: int, effects: Effects) -> None: ...


class Owner(Protocol):
    """The part of a process that does everything except running replicas. The host calls this part in each pass of the
    loop."""

    def after_tick(self, now_ms: int, wall_ms: int) -> None:
        """Called after the replicas have had their tick."""

    def before_propose(self, now_ms: int) -> None:
        """Called before replicas propose. Requests that replicas get later are proposed in the next pass."""

    def after_apply(self, now_ms: int) -> bool:
        """Called after entries were applied and reads were answered. Returns whether the log has new records."""
        ...

    def before_send(self, effects: Effects) -> None:
        """Add further messages that are sent together with these effects."""

    def after_checkpoint(self, *, committed: bool, complete: bool) -> None:
        """Called after a checkpoint. `complete`: the checkpoint has everything that was applied before it was
        requested."""


class ReplicaHost:
    """Runs all replicas of one process, batched in passes of the loop. Times are monotonic milliseconds."""

    def __init__(self, owner: Owner, engine: Engine, clock_ms: Callable[[], int], raft: RaftSection) -> None:
        self._owner: Final = owner
        self._engine: Final = engine
        self._clock_ms: Final = clock_ms

        self.replicas: Final[dict[RegionId, Replica]] = {}
        self.leader_eviction: Final = LeaderEviction(raft, self.replicas, self.touch)

        self._touched: dict[RegionId, Replica] = {}  # replicas to visit in this pass
        self._readers: dict[RegionId, Replica] = {}  # hibernating leaders with new reads
        self._deferred: dict[RegionId, Replica] = {}  # replicas that were visited while a checkpoint used the engine
        self.changed: dict[RegionId, Replica] = {}
        """Replicas that may have changed since `take_changed`."""
        self._awaiting_sync: dict[RegionId, Replica] = {}
        self._sync_ended = False
        # (replica, applied index) of the checkpoint that is being written
        self._checkpointing: list[tuple[Replica, LogIndex]] | None = None
        # (replica, applied index) of the checkpoint that is written and not durable yet
        self._syncing: list[tuple[Replica, LogIndex]] | None = None
        self._transaction_full = False
        self.checkpoint_postponed = False
        """Whether the last checkpoint failed because the disk is full. Until the next checkpoint succeeds, no range is
        deleted, because each step of a deletion would need more space."""
        self.log_full = False
        """Whether the log could not be written because the disk is full. The loop tries again in each pass."""
        self.snapshots: Snapshots | None = None
        """Sends snapshots to replicas that lag too far. None only in tests that keep all log entries."""
        self.splits: Splits | None = None
        """Splits regions. None in the manifest, whose only region is never split."""
        self.hibernation: Hibernation | None = None
        """Stops the ticks of idle replicas. None in the manifest, whose replica is never idle."""

        self.moves: ReplicaMoves | None = None
        """Moves replicas to other workers. None in the manifest, whose replica never moves."""

        self.pending: Final[Pending] = {}
        """Admitted requests without an answer."""
        self.effects = Effects(self.pending)
        """The effects of this pass so far."""

        self.meter: Final = Meter()

    # ---- replicas ----------------------------------------------------------------------------------------------------

    def add(self, replica: Replica) -> None:
        """Run a replica from now on."""
        assert replica.region_id not in self.replicas
        self.replicas[replica.region_id] = replica
        replica.use_meter(self.meter)
        if self.hibernation is not None:
            self.hibernation.add(replica)
        if self.snapshots is not None:
            self.snapshots.add(replica, lambda: self.checkpointing, self._clock_ms)
        self.touch(replica)

    def occupies(self, region: Region) -> bool:
        """Whether a replica of this process has keys in a region's range, or is receiving such keys. While a range is
        occupied, no other replica may start in it."""
        return self.fills(region) or any(region.overlaps(replica.region) for replica in self.replicas.values())

    def fills(self, region: Region) -> bool:
        """Whether another replica receives a snapshot with keys of a region. The snapshot replaces the replicas in its
        range."""
        return self.snapshots is not None and self.snapshots.receiver.occupies(region)

    def remove(self, region_id: RegionId) -> Replica:
        """Stop running a replica. The caller handles the replica's stored data and the clients that wait for the
        replica."""
        replica = self.replicas.pop(region_id)
        self._touched.pop(region_id, None)
        self._readers.pop(region_id, None)
        self._awaiting_sync.pop(region_id, None)
        if self.snapshots is not None:
            self.snapshots.remove(region_id)
        if self.hibernation is not None:
            self.hibernation.remove(replica)
        return replica

    def touch(self, replica: Replica) -> None:
        """Visit this replica in the coming pass. If a hibernating replica needs ticks afterwards, it wakes up."""
        self._touched[replica.region_id] = replica

    def touch_for_reads(self, replica: Replica) -> None:
        """Answer new reads of a replica in the coming pass. Most regions of a large cluster have no other work."""
        if replica.hibernating and replica.leads:
            self._readers[replica.region_id] = replica
        else:
            self._touched[replica.region_id] = replica

    @property
    def awake(self) -> Mapping[RegionId, Replica]:
        """The replicas that get ticks."""
        return self.replicas if self.hibernation is None else self.hibernation.awake

    def take_changed(self) -> dict[RegionId, Replica]:
        """Return the replicas that may have changed since the last call."""
        taken, self.changed = self.changed, {}
        return {region_id: replica for region_id, replica in taken.items() if self.replicas.get(region_id) is replica}

    # ---- input -------------------------------------------------------------------------------------------------------

    def receive(self, frame: Frame, now_ms: int) -> bool:
        """Handle a frame of another store for one replica. Returns False if the frame was refused or ignored."""
        self.meter.peer_frames += 1
        replica = self.replicas.get(RegionId(frame.region_id))
        accepted = replica is not None and self._handle(replica, frame, now_ms)
        if replica is not None and accepted:
            self._touched[replica.region_id] = replica
        else:
            self.meter.peer_frames_refused += 1
        return accepted

    def _handle(self, replica: Replica, frame: Frame, now_ms: int) -> bool:
        try:
            if frame.kind == Kind.RAFT:
                message = decode_message(frame.body)
                if frame.request_id and replica.region.peer(message.sender) is None:
                    replica.sender.remember_store(message.sender, StoreId(frame.request_id))
                return self._step(replica, message, now_ms)
            if frame.kind == Kind.PEER_TSO_GRANT:
                grant = _grant_decoder.decode(frame.body)
                replica.receive_timestamp(grant.ts, grant.term, now_ms, grant.version)
                return True
            if frame.kind == Kind.PEER_IDS_GRANT and self.splits is not None:
                self.splits.grant(replica, decode_ids_grant(frame.body))
                return True
            if self.snapshots is not None:
                return self.snapshots.receive(replica, frame, now_ms)
        except DECODE_ERRORS:
            return False
        return False

    def _step(self, replica: Replica, message: Message, now_ms: int) -> bool:
        if message.type is MessageType.TIMEOUT_NOW and (
            self.leader_eviction.unavailable or self.log_full or self._stuck
        ):
            return False  # decline the transfer; the leader picks another target after an election timeout
        if self.hibernation is not None:
            self.hibernation.before_step(replica, message, now_ms)
        return replica.step(message, now_ms)

    @property
    def _stuck(self) -> bool:
        """Whether nothing can be applied because the disk is too full for a checkpoint."""
        return self.checkpoint_postponed and self._transaction_full

    def receive_group_heartbeats(self, frame: Frame, now_ms: int) -> None:
        """Handle the group heartbeats of a worker of another store."""
        if self.hibernation is None:
            self.meter.peer_frames_refused += 1
            return

        def step(replica: Replica, message: Message) -> None:
            if self._step(replica, message, now_ms):
                self._touched[replica.region_id] = replica
            else:
                self.meter.peer_frames_refused += 1

        try:
            self.meter.peer_frames += self.hibernation.receive(
                decode_group_heartbeats(frame.body), step, self.touch, now_ms
            )
        except DECODE_ERRORS:
            self.meter.peer_frames_refused += 1

    def tick(self, now_ms: int, wall_ms: int, ticks: int = 1) -> None:
        """Advance the logical clocks by one tick for replicas that are awake, and by `ticks` for hibernating ones."""
        effects = self.effects
        self._sync_ended = True  # followers must now apply entries, even if the sync has not ended
        if self.hibernation is not None:
            self.hibernation.tick(effects, now_ms, ticks)
            self.leader_eviction.lossy_network = self.hibernation.lossy_network
        for replica in self.awake.values():
            replica.tick(effects, now_ms)
            self._touched[replica.region_id] = replica
        self.leader_eviction.tick(now_ms, ticks, log_full=self.log_full, stuck=self._stuck)
        if self.snapshots is not None:
            self.snapshots.tick(now_ms)
            for replica in self.snapshots.receiver.receivers:
                self.touch(replica)
        if self.splits is not None:
            self.splits.tick(effects, now_ms)
        self._owner.after_tick(now_ms, wall_ms)

    def report_unreachable(self, store_ids: Iterable[StoreId]) -> None:
        """Report stores to which messages were dropped. Leaders send only single probes to them until they respond."""
        gone = sorted(set(store_ids))
        for replica in self.awake.values():
            if replica.leads:
                for store_id in gone:
                    peer = replica.region.peer_on(store_id)
                    if peer is not None:
                        replica.node.report_unreachable(peer.id)

    def flushed(self, position: int) -> None:
        """Record that all records so far were flushed. The flushed records are durable once the log is synced up to
        `position`."""
        self.leader_eviction.flushed(position, self._clock_ms())
        for replica in self._awaiting_sync.values():
            replica.pending_sync.flushed(position)

    def synced(self, position: int) -> None:
        """Release the messages that waited until the log is durable up to `position`."""
        effects = self.effects
        self.leader_eviction.synced(position, self._clock_ms())
        self._sync_ended = True
        for replica in tuple(self._awaiting_sync.values()):
            if replica.synced(position, effects):
                self._touched[replica.region_id] = replica
            if not replica.pending_sync:
                del self._awaiting_sync[replica.region_id]
        if self.moves is not None:
            self.moves.synced(position, effects)

    # ---- one pass of the loop ----------------------------------------------------------------------------------------

    def propose(self, now_ms: int) -> tuple[Effects, bool]:
        """Run the first half of a pass: propose the gathered writes, and collect the output of Raft.

        Returns the effects, and whether the log has new records. The loop flushes the records and sends the messages
        before the second half of the pass, because applying entries would delay other stores and clients.
        """
        effects, logged = self.effects, False
        self._owner.before_propose(now_ms)
        self.meter.passes += 1
        if self.splits is not None:
            self.splits.propose(effects)
        for replica in self._touched.values():
            replica.propose(effects, now_ms)
            logged |= self._collect(replica, effects)
        if self.snapshots is not None:
            self.snapshots.send(effects, now_ms)
        return self._take_effects(), logged

    def apply(self, now_ms: int) -> tuple[Effects, bool]:
        """Run the second half of a pass: apply committed entries and answer reads. Returns the same values as
        `propose`."""
        touched, self._touched = self._touched, {}
        if self._readers:
            touched.update(self._serve_leased_reads(now_ms))
        self.changed.update(touched)
        if self.checkpointing:
            self._deferred.update(touched)
            logged = False
        else:
            logged = self._apply(touched, now_ms)
        if self.hibernation is not None:  # from now on these replicas get ticks if they need them
            for region_id, replica in touched.items():
                if self.replicas.get(region_id) is replica:
                    self.hibernation.update(replica)
        logged |= self._owner.after_apply(now_ms)
        return self._take_effects(), logged

    def _serve_leased_reads(self, now_ms: int) -> dict[RegionId, Replica]:
        """Answer the reads of hibernating leaders that have a lease. Returns the replicas that must be visited, because
        they have further work."""
        readers, self._readers = self._readers, {}
        hibernation = self.hibernation
        if self.checkpointing or hibernation is None:
            return readers
        until_ms, further = self._clock_ms() + READS_PASS_MS, {}
        for region_id, replica in readers.items():
            hibernation.renew_lease(replica, now_ms)
            if not replica.lease.wants_renewal(replica.term, now_ms):
                replica.serve_reads(self.effects, now_ms, self._clock_ms, until_ms)
                hibernation.note_use(replica)
            if replica.reads:
                further[region_id] = replica
        return further

    def _apply(self, touched: Mapping[RegionId, Replica], now_ms: int) -> bool:
        """Apply entries and serve reads of these replicas.

        A follower whose acknowledgement waits for the disk applies entries after the sync. The acknowledgement comes
        first because the leader's clients wait for it, whereas they do not wait for a follower to apply entries. A
        follower applies at once if it has stale reads, or more entries than one pass may apply.
        """
        effects = self.effects
        if self.snapshots is not None:
            self.snapshots.step(effects, now_ms)
        sync_ended, self._sync_ended = self._sync_ended, False
        logged, self._transaction_full = False, self._engine.dirty_bytes() >= DIRTY_BYTES_MAX
        reads_until_ms, late = 0, list[Replica]()
        for replica in touched.values():
            if self.replicas.get(replica.region_id) is not replica:
                continue  # the replica has ended because another replica has just installed a snapshot
            syncing = not sync_ended and not replica.leads and replica.pending_sync
            if syncing and not replica.has_backlog and not replica.reads.has_stale:
                continue
            while not self._transaction_full and replica.apply(effects):
                replica.propose(effects, now_ms)  # applying entries has made room for gathered writes
                logged |= self._collect(replica, effects)
                self.meter.applied = True
                self._transaction_full = self._engine.dirty_bytes() >= DIRTY_BYTES_MAX
                if replica.has_backlog:
                    self._touched[replica.region_id] = replica
                    break
            if self._transaction_full:
                self._touched[replica.region_id] = replica
            if replica.reads:
                if self.hibernation is not None:
                    self.hibernation.renew_lease(replica, now_ms)
                reads_until_ms = reads_until_ms or self._clock_ms() + READS_PASS_MS
                more = replica.serve_reads(effects, now_ms, self._clock_ms, reads_until_ms)
                logged |= self._collect(replica, effects)
                if not more and replica.reads.has_proven(replica.applied):
                    # The only voter has just confirmed its own ReadIndex round, so no message will wake the loop.
                    more = replica.serve_reads(effects, now_ms, self._clock_ms, reads_until_ms)
                    logged |= self._collect(replica, effects)
                if more:
                    late.append(replica)
        # the first replica has used the time of this pass, so it is the last one in the next pass
        for replica in late[1:] + late[:1]:
            self._touched[replica.region_id] = replica
        return logged

    def _take_effects(self) -> Effects:
        """Return the effects so far. The host keeps empty effects and uses them again."""
        effects, hibernation = self.effects, self.hibernation
        if effects.empty and (hibernation is None or not hibernation.has_messages):
            return NO_EFFECTS
        self._owner.before_send(effects)
        if hibernation is not None:
            hibernation.add_to(effects, self._clock_ms)
        self.effects = Effects(self.pending, group_heartbeats=effects.group_messages is not None)
        return effects

    def _collect(self, replica: Replica, effects: Effects) -> bool:
        logged = replica.collect(effects)
        if replica.pending_sync:
            self._awaiting_sync[replica.region_id] = replica
        return logged

    @property
    def due_ms(self) -> int:
        """Time at which the next pass has work even if no message arrives. 0: at once."""
        writable = not self.checkpointing
        if (self._touched and not self._transaction_full) or (
            self.moves is not None and self.moves.busy(writable=writable)
        ):
            return 0
        return NOTHING_DUE_MS if self.snapshots is None else self.snapshots.due_ms(writable=writable)

    @property
    def receives_data(self) -> bool:
        """Whether the data of a replica arrives, as a snapshot or from another worker."""
        snapshot = self.snapshots is not None and self.snapshots.receiver.receiving
        return snapshot or (self.moves is not None and self.moves.receiving)

    @property
    def wants_sync(self) -> bool:
        """Whether a message waits for the sync in progress. If no message waits, the end of the sync need not wake the
        loop."""
        if self.moves is not None and self.moves.wants_sync:
            return True
        return any(replica.wants_own_sync() for replica in self._awaiting_sync.values())

    # ---- checkpoints -------------------------------------------------------------------------------------------------

    @property
    def checkpointing(self) -> bool:
        """Whether the engine must not be used because of a checkpoint.

        The engine is blocked while a checkpoint is written. The engine is also blocked during the sync of the
        checkpoint if the next transaction is already full.
        """
        return self._checkpointing is not None or (self._transaction_full and self._syncing is not None)

    @property
    def all_durable(self) -> bool:
        """Whether the last checkpoint has all replicas."""
        return all(replica.durable for replica in self.replicas.values())

    def begin_checkpoint(self) -> None:
        """Store the applied indexes together with the data.

        After this call the engine must not be used until `checkpoint_written` or `end_checkpoint`.
        """
        assert self._checkpointing is None and self._syncing is None
        self._checkpointing = [
            (replica, replica.applied) for replica in self.replicas.values() if replica.write_apply_state()
        ]

    def checkpoint_written(self) -> None:
        """Use the engine again, because the checkpoint is written and only its sync is left. Changes after this call
        belong to the next checkpoint."""
        assert self._checkpointing is not None
        self._syncing, self._checkpointing = self._checkpointing, None
        self._visit_deferred()
        self._transaction_full = self.checkpoint_postponed = False

    def end_checkpoint(self, *, committed: bool) -> None:
        """End a checkpoint. `committed` False: the checkpoint was postponed, and the transaction is still open."""
        if self._syncing is not None:
            assert committed, "a written checkpoint cannot be postponed"
            done, self._syncing = self._syncing, None
            self._truncate_logs(done)
            self._visit_deferred()
            # This checkpoint does not satisfy requests that came after `checkpoint_written`.
            self._owner.after_checkpoint(committed=True, complete=False)
            return
        assert self._checkpointing is not None
        done, self._checkpointing = self._checkpointing, None
        self._visit_deferred()
        self.checkpoint_postponed = not committed
        if committed:
            self._transaction_full = False
            self._truncate_logs(done)
            for replica in self.replicas.values():
                if not replica.durable:
                    replica.durable = True
                    self.changed[replica.region_id] = replica
            if self.snapshots is not None:
                self.snapshots.checkpointed()
        self._owner.after_checkpoint(committed=committed, complete=committed)

    def _visit_deferred(self) -> None:
        """Visit the replicas that waited for the engine, which may be used again."""
        self._touched.update(self.awake)
        self._touched.update(self._deferred)
        self._deferred.clear()

    def _truncate_logs(self, done: Sequence[tuple[Replica, LogIndex]]) -> None:
        for replica, applied in done:
            if self.replicas.get(replica.region_id) is replica:
                replica.checkpoint_done(applied)
                self.changed[replica.region_id] = replica
