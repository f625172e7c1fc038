"""The steps of a worker in moves of replicas between the workers of its node. The package docstring has the protocol.

- A worker copies one replica at a time to another worker.
- A stopped replica, and a copy that is ready, wait for the manifest's decision as long as necessary, and
  request it in every tick. In any other state, a failure ends the move.
- Records are copied and deleted at the pace of nokv.workers.base.pacing.
- The state of a move is stored only in engine and log. After a restart, `recover_moves` completes or undoes the
  move.
"""

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from nokv.config import NodeConfig
from nokv.mvcc.limits import Limits
from nokv.proto import errors
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import RegionId, WorkerId
from nokv.proto.placement.moves import (
    CopyAck,
    CopyChunk,
    MoveDecision,
    MoveMessage,
    MoveProgress,
    MoveStage,
    StartMove,
    decode_message,
)
from nokv.proto.region import Region
from nokv.proto.replication.link import TO_MANIFEST, worker_address
from nokv.runtime.fault_sites import site
from nokv.storage.engine import Engine
from nokv.storage.wal.log import Wal
from nokv.workers.base.effects import Effects
from nokv.workers.base.jobs import Job
from nokv.workers.base.pacing import NOTHING_DUE_MS, Pace
from nokv.workers.fairness.backpressure import WriteCredit
from nokv.workers.region_changes.moves.source import RECORDS_WINDOW, MoveFailed, OutgoingCopy, move_fault
from nokv.workers.region_changes.moves.target import IncomingCopy
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.states import Activity
from nokv.workers.replica_host import ReplicaHost
from nokv.workers.state.move_record import (
    MoveRecord,
    RangeDeletion,
    activate_copy,
    delete_log,
    is_log_empty,
    read_move_records,
    retire_replica,
    write_move_record,
)

REPORT_MS: Final = 1000
"""Time between two progress reports while a copy continues."""
DELETED_RECORDS_MAX: Final = 1000
"""Maximum number of records that all deletions together delete in one part of a step. Deleting this number of
records takes about a millisecond. The maximum holds for all deletions together, because the next checkpoint needs
space for each changed page."""
RETRY_MS: Final = 20
"""Time after which clients should repeat a request to a region whose replica is stopped for a move."""
MOVING: Final = "the region is moving to another worker"
STOPPING: Final = "the node is stopping"
DISK_FULL: Final = "the disk is nearly full or has damaged files"
SENDS_SNAPSHOT: Final = "the replica sends a snapshot to another store"
SNAPSHOT_WAIT_MS_MAX: Final = 60_000
"""Limits how long a move waits for the snapshots that its replica sends, which the move would abort.

The move waits for snapshots that began before it was requested, as long as they make progress. For later snapshots it
waits at most this long, because snapshots may follow each other without end. This can happen if the worker is
overloaded and needs the move.
"""
SNAPSHOT_WAIT_EXPIRY_MS: Final = 600_000
"""Time after which a further request to move the same replica counts as a new move, which waits again."""

NOT_LOGGED: Final = 1 << 62
"""Placeholder for `_Deletion.log_position` until the region's log is deleted, which waits for a checkpoint."""


@dataclass
class _Deletion:
    """The deletion of the data that a move record describes."""

    record: MoveRecord
    data: RangeDeletion
    log_position: int
    """Position in the worker's log of the record that deletes the region's log."""
    awaited: bool = False
    """Whether a move to this worker waits for the deletion."""


class WorkerMoves(Job):
    """Moves of replicas to and from one worker. Times are monotonic milliseconds.

    While the disk is full or damaged, no incoming copy begins, and only a copy that is already durable grows. On a full
    disk, the open transaction could not be made durable and would only grow.
    """

    def __init__(
        self,
        config: NodeConfig,
        limits: Limits,
        engine: Engine,
        wal: Wal,
        host: ReplicaHost,
        worker_id: WorkerId,
        obstacle: Callable[[Replica], str],
        start_replica: Callable[[RegionId, int], Replica],
    ) -> None:
        """Begin without any moves.

        Args:
            obstacle: describes another change that needs the replica in this worker, or returns "".
            start_replica: serves a replica that the engine contains.
        """
        self._config: Final = config
        self._limits: Final = limits
        self._engine: Final = engine
        self._wal: Final = wal
        self._host: Final = host
        self._state: Final = host.state
        self._worker_id: Final = worker_id
        self._obstacle: Final = obstacle
        self._start_replica: Final = start_replica
        self._write_pace: Final = Pace(host.pacer, host.pacer.move_target_share)
        self._delete_pace: Final = Pace(host.pacer, self._deletion_share)

        self.credit: Final = WriteCredit()
        """Limits the writes to the outgoing replica while its copy catches up."""
        self._outgoing: OutgoingCopy | None = None
        self._for_merge = False
        """Whether the outgoing replica moves because a merge needs it in the other worker."""
        self._snapshot_waits: dict[RegionId, int] = {}
        """Region -> time at which its move was first refused because of a snapshot."""
        self._refusal: MoveFailed | None = None
        """The reason for which the target has refused the copy."""
        self._incoming: dict[RegionId, IncomingCopy] = {}
        self._deletions: dict[RegionId, _Deletion] = {}

        # a message that was received and is not processed yet
        self._start_move: StartMove | None = None
        self._chunks: Final[deque[tuple[bytes, CopyChunk]]] = deque()
        self._decisions: list[MoveDecision] = []

        self._reported: dict[RegionId, tuple[MoveStage, int]] = {}
        """The last progress report for each region, and when it was sent."""
        self._now_ms = 0

    # ---- state for the owner ---------------------------------------------------------------------------------------

    def copied_bytes(self) -> Counter[RegionId]:
        """The progress of the move to another worker."""
        outgoing = self._outgoing
        return Counter() if outgoing is None else Counter({outgoing.region_id: outgoing.copied_bytes})

    @property
    def has_work(self) -> bool:
        """See Job."""
        return self.under_way or bool(self._chunks or self._decisions or self._start_move)

    @property
    def due_ms(self) -> int:
        """Time at which moves have work for a pass, or 0 if they have work now."""
        due_ms = NOTHING_DUE_MS if self._outgoing is None else self._outgoing.due_ms
        if self._host.checkpoint.blocks_engine:
            return due_ms
        if self._decisions or self._start_move is not None:
            return 0
        if self._chunks:
            due_ms = min(due_ms, self._chunk_due_ms)
        return min(due_ms, self._delete_pace.due_ms) if self._deletions and self._can_delete else due_ms

    @property
    def _chunk_due_ms(self) -> int:
        """Time at which the oldest received chunk may be written."""
        if not self._chunks[0][1].data or self._state.is_full_or_damaged:
            return 0
        return self._write_pace.due_ms if self._host.pacer.may_write else NOTHING_DUE_MS

    @property
    def _can_delete(self) -> bool:
        logged = any(deletion.log_position <= self._host.durable_position for deletion in self._deletions.values())
        return logged and self._has_space_to_delete

    @property
    def _has_space_to_delete(self) -> bool:
        checkpoint = self._host.checkpoint
        return not (checkpoint.lacks_space or checkpoint.pauses_bulk_writes)

    @property
    def under_way(self) -> bool:
        """Whether a replica is moving, or data of a former replica is left."""
        return self._outgoing is not None or bool(self._incoming or self._deletions)

    @property
    def moving_leader(self) -> Replica | None:
        """The replica that moves away, if it leads or was stopped as the leader."""
        outgoing = self._outgoing
        return outgoing.replica if outgoing is not None and outgoing.led_term else None

    @property
    def wants_sync(self) -> bool:
        """Whether a region that is paused for a move waits for a log sync."""
        return any(copy.wants_sync for copy in self._incoming.values())

    def occupies(self, region: Region) -> bool:
        """Whether a copy or the data of a former replica prevents a new replica of a region here.

        A copy prevents the replica if their ranges overlap. A copy also prevents the replica if both belong to the same
        region, because records are found by the region's id.
        """
        if region.id in self._deletions:
            return True
        copies = any(copy.region.overlaps(region) for copy in self._incoming.values())
        stopped = self._outgoing is not None and self._outgoing.stopped and self._outgoing.region.overlaps(region)
        return copies or stopped or any(deletion.record.overlaps(region) for deletion in self._deletions.values())

    def is_busy(self, replica: Replica) -> bool:
        """Whether a replica is being moved to another worker."""
        return self._is_outgoing(replica.region_id)

    def _is_outgoing(self, region_id: RegionId) -> bool:
        return self._outgoing is not None and self._outgoing.region_id == region_id

    def refusal(self, region_id: RegionId) -> errors.ServerIsBusy | None:
        """The refusal for clients of a region whose replica is stopped for a move. None if the region is served."""
        if region_id in self._incoming or self._is_outgoing(region_id):
            return errors.ServerIsBusy(MOVING, RETRY_MS)
        return None

    # ---- input -----------------------------------------------------------------------------------------------------

    def receive(self, address: bytes, frame: Frame, now_ms: int) -> bool:
        """Handle a frame of the manifest or another worker. Returns False if the frame does not belong to a move.

        Raises:
            msgspec.DecodeError: the frame is malformed.
        """
        if frame.kind != Kind.MOVE:
            return False
        message = decode_message(frame.body)
        self._host.jobs.add(self)
        match message:
            case StartMove():
                self._start_move = message
            case MoveDecision():
                self._decisions.append(message)
            case CopyChunk():
                if len(self._chunks) < 2 * RECORDS_WINDOW:
                    self._chunks.append((address, message))
            case CopyAck():
                self._receive_ack(message, now_ms)
            case MoveProgress():
                return False
        return True

    def _receive_ack(self, message: CopyAck, now_ms: int) -> None:
        outgoing = self._outgoing
        if outgoing is None or (outgoing.id, outgoing.region_id) != (message.id, message.region_id):
            return
        if message.refused and not outgoing.stopped:
            self._refusal = MoveFailed(message.refused, temporary=message.temporary)
        else:
            outgoing.acked(message.number, now_ms, durable=message.durable)

    def synced(self, position: int, effects: Effects) -> None:
        """Handle the end of a sync: the log is durable up to `position`."""
        for copy in self._incoming.values():
            was_ready = copy.ready
            copy.synced(position)
            if copy.ready and not was_ready:
                site("move.ready")
                self._acknowledge(copy, effects, self._now_ms)

    def _copy_durable(self, copy: IncomingCopy) -> None:
        """Acknowledge the records of a copy, unless the copy was dropped during their checkpoint."""
        if self._incoming.get(copy.region_id) is copy:
            copy.durable = True
            site("move.durable")
            self._acknowledge(copy, self._host.effects, self._now_ms)

    def tick(self, effects: Effects, now_ms: int) -> None:
        """Send progress reports, and repeat acknowledgements that may have been lost."""
        self._now_ms = now_ms
        outgoing = self._outgoing
        if outgoing is not None:
            outgoing.help_target(now_ms)  # a blocked engine allows no step, but the limit on writes may have to end
            stage = MoveStage.STOPPED if outgoing.stopped else MoveStage.COPYING
            self._report(outgoing.id, outgoing.region_id, stage, effects, now_ms, copied_bytes=outgoing.copied_bytes)
        for copy in self._incoming.values():
            self._acknowledge(copy, effects, now_ms)

    # ---- first half of a pass: sending -----------------------------------------------------------------------------

    def propose(self, effects: Effects, now_ms: int) -> None:
        """Send the next chunks of the outgoing copy."""
        outgoing = self._outgoing
        if outgoing is None:
            return
        try:
            if self._refusal is not None:
                raise self._refusal
            if self._state.is_shutting_down and not outgoing.stopped:
                raise MoveFailed(STOPPING)
            for chunk in outgoing.chunks(now_ms):
                effects.local.append((worker_address(outgoing.target), _frame(chunk.region_id, chunk)))
        except MoveFailed as failure:
            self._fail(outgoing, failure, effects)

    def _fail(self, outgoing: OutgoingCopy, failure: MoveFailed, effects: Effects) -> None:
        """End the move, and continue to serve the replica."""
        assert not outgoing.stopped, "a stopped replica waits for the decision"
        self._end_outgoing(outgoing)
        self._report_failure(outgoing.id, outgoing.region_id, failure, effects)

    def _end_outgoing(self, outgoing: OutgoingCopy) -> None:
        outgoing.end()
        self._outgoing = None
        self._refusal = None
        self._reported.pop(outgoing.region_id, None)

    # ---- second half of a pass: changes of engine and log ----------------------------------------------------------

    def step(self, effects: Effects, now_ms: int) -> bool:
        """Do all work that changes engine or log. Returns whether the log has new records. REQUIRES: the engine is
        not blocked."""
        logged = self._follow_decisions(effects, now_ms)
        if self._start_move is not None:
            message = self._start_move
            self._start_move = None
            self._begin(message, effects, now_ms)
        outgoing = self._outgoing
        if outgoing is not None and not outgoing.stopped:
            self._advance(outgoing, effects, now_ms)
        logged |= self._write_chunks(effects, now_ms)
        if self._deletions and now_ms >= self._delete_pace.due_ms and self._has_space_to_delete:
            self._delete_pace.begin_step()
            while self._delete_data() and self._may_delete_more():
                pass
            self._delete_pace.end_step()
        return logged

    def _begin(self, message: StartMove, effects: Effects, now_ms: int) -> None:
        """Begin to copy a replica to another worker, or report why this is impossible."""
        outgoing = self._outgoing
        if outgoing is not None and outgoing.id == message.id:
            self._report(outgoing.id, outgoing.region_id, MoveStage.COPYING, effects, now_ms)
            return
        if outgoing is not None and outgoing.stopped:
            return  # no move begins while the previous move waits for the manifest's decision
        if outgoing is not None:
            self._fail(outgoing, MoveFailed("another region is to be moved"), effects)
        replica = self._host.replicas.get(message.region_id)
        fault = (
            "this worker has no replica of the region"
            if replica is None
            else move_fault(replica, for_merge=message.for_merge)
        )
        if replica is not None and not fault and not message.for_merge:
            fault = self._obstacle(replica)
        if not fault and not message.for_merge and self._waits_for_snapshot(message.region_id, now_ms):
            fault = SENDS_SNAPSHOT
        if replica is None or fault or self._state.is_shutting_down:
            if replica is not None and replica.activity is Activity.NEW:
                self._host.checkpoint.request()
            failure = MoveFailed(STOPPING) if self._state.is_shutting_down else MoveFailed(fault, temporary=True)
            self._report_failure(message.id, message.region_id, failure, effects)
            return
        self._outgoing = OutgoingCopy(
            self._config,
            self._engine,
            self._host,
            replica,
            self.credit,
            id=message.id,
            target=message.target,
            now_ms=now_ms,
        )
        self._for_merge = message.for_merge
        self._snapshot_waits.pop(message.region_id, None)
        self._report(message.id, message.region_id, MoveStage.COPYING, effects, now_ms)

    def _waits_for_snapshot(self, region_id: RegionId, now_ms: int) -> bool:
        """Whether a move must let the replica finish a snapshot first. The first call begins the wait."""
        transfers = self._host.snapshot_sender.accepted(region_id)
        if not transfers:
            return False
        self._snapshot_waits = {
            id: since_ms for id, since_ms in self._snapshot_waits.items() if now_ms - since_ms < SNAPSHOT_WAIT_EXPIRY_MS
        }
        asked_ms = self._snapshot_waits.setdefault(region_id, now_ms)
        advanced_ms = [one.advanced_ms for one in transfers if one.began_ms <= asked_ms]
        return now_ms - max([asked_ms, *advanced_ms]) < SNAPSHOT_WAIT_MS_MAX

    def _advance(self, outgoing: OutgoingCopy, effects: Effects, now_ms: int) -> None:
        """Open the checkpoint from which the replica is copied, and stop the replica when little is left to send."""
        try:
            outgoing.check()
            outgoing.open()
            if not (outgoing.is_paused or outgoing.may_stop(now_ms)):
                outgoing.help_target(now_ms)
                return
            if not outgoing.try_stop(now_ms):
                return
            if not self._for_merge and (obstacle := self._obstacle(outgoing.replica)):
                raise MoveFailed(obstacle, temporary=True)
        except MoveFailed as failure:
            self._fail(outgoing, failure, effects)
            return
        self._host.stop(outgoing.region_id, errors.ServerIsBusy(MOVING, RETRY_MS)).write_apply_state()
        outgoing.stopped, outgoing.stop_position = True, self._wal.position
        site("move.stopped")
        self._report(
            outgoing.id, outgoing.region_id, MoveStage.STOPPED, effects, now_ms, copied_bytes=outgoing.copied_bytes
        )

    def _write_chunks(self, effects: Effects, now_ms: int) -> bool:
        """Write the next chunks, and acknowledge them. Returns whether the log has new records."""
        if not self._chunks or now_ms < self._chunk_due_ms:
            return False
        logged = False
        has_time = True
        acknowledged = {}
        self._write_pace.begin_step()
        while self._chunks and has_time and now_ms >= self._chunk_due_ms:
            address, chunk = self._chunks.popleft()
            copy = self._incoming.get(chunk.region_id)
            if copy is None or copy.id != chunk.id:
                if chunk.head is None:
                    continue  # the chunk belongs to a copy that was dropped
                fault = self._arrival_fault(chunk.head.region)
                if fault is not None:
                    ack = CopyAck(chunk.id, chunk.region_id, 0, refused=str(fault), temporary=fault.temporary)
                    effects.local.append((address, _frame(chunk.region_id, ack)))
                    continue
                copy = IncomingCopy(self._engine, self._wal, self._limits, chunk.id, address, chunk.head)
                self._incoming[chunk.region_id] = copy
                logged = True
                site("move.begin")
            elif chunk.number == copy.next_chunk and (copy.durable or not self._state.is_full_or_damaged):
                # A durable copy continues even on a full disk, because the source may already have stopped the replica.
                # Little data is left then, and the region is paused until this data is written.
                logged |= self._write_chunk(copy, chunk)
                has_time = self._write_pace.has_time_left()
            acknowledged[copy.region_id] = copy
        self._write_pace.end_step()
        for copy in acknowledged.values():
            self._acknowledge(copy, effects, now_ms)
        return logged

    def _write_chunk(self, copy: IncomingCopy, chunk: CopyChunk) -> bool:
        """Write the next chunk of a copy. Returns whether the log has new records."""
        was_complete = copy.complete
        logged = copy.write(chunk)
        self._host.pacer.wrote(len(chunk.data))
        if copy.complete and not was_complete:
            self._host.checkpoint.when_durable(partial(self._copy_durable, copy))
            self._host.checkpoint.request()
        return logged

    def _arrival_fault(self, region: Region) -> MoveFailed | None:
        """The reason why this worker cannot receive a copy of a region. None if this worker can receive the copy."""
        if self._state.is_shutting_down:
            return MoveFailed(STOPPING)
        if self._state.is_full_or_damaged:
            return MoveFailed(DISK_FULL)
        other = self._incoming.get(region.id)
        if other is not None and not other.ready:
            self._drop(other)
        for region_id, deletion in self._deletions.items():
            deletion.awaited |= region_id == region.id or deletion.record.overlaps(region)
        if self.occupies(region) or self._host.occupies(region):
            return MoveFailed("the other worker still deletes old data in the region's range", temporary=True)
        return None

    # ---- decisions of the manifest ---------------------------------------------------------------------------------

    def _follow_decisions(self, effects: Effects, now_ms: int) -> bool:
        """Carry out the decisions of the manifest. Returns whether the log has new records."""
        decisions = self._decisions
        self._decisions = []
        logged = False
        for decision in decisions:
            outgoing = self._outgoing
            copy = self._incoming.get(decision.region_id)
            if outgoing is not None and outgoing.id == decision.id:
                logged |= self._decided_as_source(outgoing, decision, effects, now_ms)
            elif copy is not None and copy.id == decision.id:
                self._decided_as_target(copy, decision, now_ms)
                logged = True
        return logged

    def _decided_as_source(self, outgoing: OutgoingCopy, decision: MoveDecision, effects: Effects, now_ms: int) -> bool:
        if not outgoing.stopped:
            if not decision.moved:
                self._fail(outgoing, MoveFailed("the move was cancelled"), effects)
            return False
        if not decision.moved and self._host.durable_position < outgoing.stop_position:
            # The move is cancelled, but the replica may restart here only after its log is synced. Ignore the decision
            # for now: the manifest repeats it in reply to the next progress report.
            return True
        self._end_outgoing(outgoing)
        if not decision.moved:
            self._start_replica(outgoing.region_id, now_ms).resume_leadership(outgoing.led_term)
            return True
        retire_replica(self._engine, self._wal, outgoing.region)
        site("move.left")
        self._begin_deletion(outgoing.region, self._wal.position)
        return True

    def _decided_as_target(self, copy: IncomingCopy, decision: MoveDecision, now_ms: int) -> None:
        if not decision.moved:
            self._drop(copy)
        elif copy.ready:
            del self._incoming[copy.region_id]
            self._reported.pop(copy.region_id, None)
            region = activate_copy(self._engine, copy.region_id, copy.record)
            site("move.arrived")
            self._start_replica(region.id, now_ms).resume_leadership(copy.led_term)

    def _drop(self, copy: IncomingCopy) -> None:
        """Delete a copy that is not needed."""
        del self._incoming[copy.region_id]
        self._reported.pop(copy.region_id, None)
        delete_log(self._wal, copy.region_id)
        write_move_record(self._engine, copy.region_id, MoveRecord(copy.region.start, copy.region.end))
        site("move.dropped")
        self._begin_deletion(copy.region, self._wal.position)

    # ---- deletion of data ------------------------------------------------------------------------------------------

    def delete_removed(self, region: Region) -> None:
        """Delete the data of a replica that was removed from its region. REQUIRES: `Merges.end_replica` has ended the
        replica, and so deletes its log after the same checkpoint."""
        write_move_record(self._engine, region.id, MoveRecord(region.start, region.end))
        self._begin_deletion(region, NOT_LOGGED)
        self._host.checkpoint.when_durable(partial(self._log_deleted, region.id))

    def _log_deleted(self, region_id: RegionId) -> None:
        assert is_log_empty(self._wal, region_id)
        self._deletions[region_id].log_position = self._wal.position

    def resume_deletions(self) -> None:
        """Delete the data that `recover_moves` has left at the start. The deletions of their logs are durable."""
        for region_id, record in read_move_records(self._engine).items():
            self._add_deletion(region_id, record, 0)

    def _begin_deletion(self, region: Region, log_position: int) -> None:
        """Begin to delete a range. REQUIRES: the open transaction contains the move record of the range."""
        self._add_deletion(region.id, MoveRecord(region.start, region.end), log_position)

    def _add_deletion(self, region_id: RegionId, record: MoveRecord, log_position: int) -> None:
        self._deletions[region_id] = _Deletion(record, RangeDeletion(self._engine, region_id, record), log_position)
        self._host.jobs.add(self)

    def _deletion_share(self) -> float:
        pacer = self._host.pacer
        awaited = any(deletion.awaited for deletion in self._deletions.values())
        return pacer.move_target_share() if awaited else pacer.upkeep_share()

    def _delete_data(self) -> bool:
        """Delete up to DELETED_RECORDS_MAX records. Returns whether records may be left."""
        return all(self._delete_run(records) for records in self._delete_pace.runs(DELETED_RECORDS_MAX))

    def _may_delete_more(self) -> bool:
        if self._state.is_full_or_damaged:
            return False
        has_space = self._engine.dirty_bytes() < self._config.storage.checkpoint_bytes
        return has_space and self._delete_pace.has_time_left()

    def _delete_run(self, records: int) -> bool:
        """Delete up to `records` records, and return whether this limit was reached.

        A deletion that only waits for its log does not use up the limit.
        """
        for region_id, deletion in tuple(self._deletions.items()):
            if deletion.data.step(records, log_deleted=deletion.log_position <= self._host.durable_position):
                del self._deletions[region_id]
            elif deletion.data.step_records == records:
                return True
            records -= deletion.data.step_records
        return False

    # ---- output ----------------------------------------------------------------------------------------------------

    def _acknowledge(self, copy: IncomingCopy, effects: Effects, now_ms: int) -> None:
        """Report the progress of an incoming copy to the source and the manifest."""
        # Refuse an unfinished copy if the disk is full. The source ignores the refusal if it has already stopped the
        # replica.
        refused = DISK_FULL if self._state.is_full_or_damaged and not copy.ready else ""
        ack = CopyAck(copy.id, copy.region_id, copy.next_chunk, copy.durable, refused)
        effects.local.append((copy.source, _frame(copy.region_id, ack)))
        stage = MoveStage.READY if copy.ready else MoveStage.COPYING
        self._report(copy.id, copy.region_id, stage, effects, now_ms, is_target=True)

    def _report_failure(self, id: int, region_id: RegionId, failure: MoveFailed, effects: Effects) -> None:
        report = MoveProgress(
            id, region_id, self._worker_id, MoveStage.FAILED, reason=str(failure), temporary=failure.temporary
        )
        effects.local.append((TO_MANIFEST, _frame(region_id, report)))

    def _report(
        self,
        id: int,
        region_id: RegionId,
        stage: MoveStage,
        effects: Effects,
        now_ms: int,
        *,
        is_target: bool = False,
        copied_bytes: int = 0,
    ) -> None:
        """Report progress to the manifest. A change is reported at once. A move that waits for a decision is reported
        in each tick."""
        last = self._reported.get(region_id)
        if stage is MoveStage.COPYING and last is not None and last[0] is stage and now_ms - last[1] < REPORT_MS:
            return
        self._reported[region_id] = stage, now_ms
        report = MoveProgress(id, region_id, self._worker_id, stage, is_target, bytes=copied_bytes)
        effects.local.append((TO_MANIFEST, _frame(region_id, report)))


def _frame(region_id: RegionId, message: MoveMessage) -> bytes:
    return encode(Kind.MOVE, 0, region_id, encode_body(message))
