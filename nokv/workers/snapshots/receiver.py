"""Receives snapshots: stages the chunks, makes them durable, offers them to Raft, and installs them step by step.

nokv.storage.snapshot describes how a crash at any step leaves the old state or the new one.

- A chunk is staged only in order, and only if its checksum is correct and its keys are in the range of the
  snapshot.
- A snapshot is refused if its range overlaps another replica of this worker: the split or merge that has caused
  the overlap must be applied first. The exception is a replica whose region was merged into the snapshot's
  region. A replica of a merged region ends when Raft's decision to accept the snapshot is in the log, because
  this store will no longer apply the merge itself.
- From its first chunk on, a snapshot reserves its range. No other replica gets keys of this range. A replica of a
  merged region stays until the snapshot ends it.
- The receiver acknowledges the last chunk and offers the snapshot to Raft only after a durable checkpoint contains the
  complete snapshot. The last chunk is not even staged while a replica that the snapshot replaces or ends can still
  apply entries. So the checkpoint also contains the regions that these entries have split off. If such a replica
  changes its region later, for example during the sync, the offer waits for another checkpoint.
- A replica that has never had a state installs each chunk at once, if the snapshot stays within the replica's range.
- One pass writes at most one chunk. Until then chunks wait in memory: at most one window for each region. A chunk
  is acknowledged when it is written, so the receiver's pace also holds for the sender.
- While the disk is full or damaged, no chunk is staged or installed: on a full disk, the open transaction could not be
  made durable and would only grow. No chunk is requested either, so that the sender gives up.
- After a restart, the transfer continues after the staged chunks, if the sender still exists.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

import msgspec

from nokv.access.rates import EVEN_BURST_MS, TokenBucket
from nokv.config import MIB, NodeConfig
from nokv.events.attempts import Attempt, Attempts
from nokv.events.journal import Journal
from nokv.events.regions import SNAPSHOT_RECEIVE
from nokv.proto.errors import EpochNotMatch, ErrorDetail
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, PeerId, RegionId, StoreId
from nokv.proto.raft import (
    SNAPSHOT_WINDOW,
    SNAPSHOT_WINDOW_MAX,
    MessageType,
    SnapshotAck,
    SnapshotChunk,
    SnapshotHead,
    decode_message,
)
from nokv.proto.region import Region
from nokv.raft import StepError
from nokv.region.membership import conf_state_of
from nokv.runtime.fault_sites import site
from nokv.storage.engine import CorruptionError, Engine
from nokv.storage.snapshot import (
    Run,
    SnapshotInstaller,
    Staged,
    checked_runs,
    checksum_of,
    clear_extent,
    drop_staged,
    extent_of,
    install_chunk,
    read_staged,
    records_fault,
    stage_chunk,
    write_staged,
)
from nokv.workers.base.checkpoint import Checkpoint
from nokv.workers.base.effects import Effects
from nokv.workers.base.jobs import Job, Jobs
from nokv.workers.base.meter import Meter
from nokv.workers.base.pacing import NOTHING_DUE_MS, Pace, Pacer
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.states import State
from nokv.workers.state.merge_entries import absorbed_of, end_absorbed
from nokv.workers.worker_state import WorkerState

REPEAT_ACK_MS: Final = 1000
"""Time without a chunk after which the receiver requests the next chunk again."""
ABANDONED_MS: Final = 60_000
"""Time without a chunk after which an incomplete snapshot is dropped."""
DELETED_RECORDS_MAX: Final = 1000
"""Number of records of the old state that one pass deletes. Deleting this number of records takes about a
millisecond, like writing the records of a chunk."""
WINDOW_BYTES: Final = 4 * MIB
"""Memory for the waiting chunks of one snapshot, unless SNAPSHOT_WINDOW chunks need more."""
INCOMING_MAX: Final = 2
"""Maximum number of snapshots that one worker receives at a time. Further snapshots are refused, and Raft requests
them again."""

_NO_DISK: Final = "the disk is nearly full or has damaged files"


class Neighbours(Protocol):
    """The other users of key ranges in the process that receives a snapshot."""

    def moves_occupy(self, region: Region) -> bool:
        """Whether a move to or from another worker prevents a replica of this region."""
        ...

    def end_replica(self, region_id: RegionId, refusal: ErrorDetail) -> None:
        """Stop a replica whose region was merged into the region of a snapshot."""

    def restored(self, replica: Replica) -> None:
        """Handle a replica that has installed a snapshot. Its region may be in the middle of a change."""


class IncomingSnapshot:
    """The snapshot that one replica receives. Times are monotonic milliseconds."""

    def __init__(self, replica: Replica, staged: Staged, attempt: Attempt) -> None:
        self.attempt: Final = attempt
        self.replica: Final = replica
        self.staged = staged
        self.extent: Final = extent_of(staged.head.region)
        self.waiting: list[SnapshotChunk] = []
        """The next chunks, which were received and are not staged yet."""
        self.chunk_bytes = 1
        """Size of the largest chunk so far."""
        self.written_bytes = 0
        self.received_ms = attempt.began_ms
        self.stepped = 0
        """Number of the receiver's last step for this snapshot."""
        self.durable = False
        """Whether a durable checkpoint contains the whole snapshot and `replaced`."""
        self.replaced: list[Region] = []
        """The regions of the replicas that the complete snapshot replaces or ends, when it began to wait."""
        self.offered = False
        """Whether the snapshot was offered to Raft."""
        self.installer: SnapshotInstaller | None = None
        """Installs the snapshot. None until Raft has accepted the snapshot."""

    @property
    def range(self) -> Region:
        """A region whose range contains all keys of the snapshot, and all keys that are deleted for the snapshot."""
        return self.staged.head.region if self.installer is None else self.installer.full_range

    @property
    def is_accepted(self) -> bool:
        """Whether the log durably records that Raft has accepted the snapshot."""
        return self.replica.state is State.RESTORING and self.replica.pending_sync.restore_durable


class SnapshotReceiver(Job):
    """All incoming snapshots of one worker."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        engine: Engine,
        replicas: Mapping[RegionId, Replica],
        neighbours: Neighbours,
        state: WorkerState,
        meter: Meter,
        pacer: Pacer,
        jobs: Jobs,
        checkpoint: Checkpoint,
        touch: Callable[[Replica], None],
        journal: Journal,
    ) -> None:
        self._jobs: Final = jobs
        self._checkpoint: Final = checkpoint
        self._touch: Final = touch
        self._engine: Final = engine
        self._checkpoint_bytes: Final = config.storage.checkpoint_bytes
        self._replicas: Final = replicas
        self._neighbours: Final = neighbours
        self._state: Final = state
        self._meter: Final = meter
        self._attempts: Final = Attempts(journal, SNAPSHOT_RECEIVE)
        self._pacer: Final = pacer
        self._pace: Final = Pace(pacer, pacer.receive_share)

        self.rate_limit: Final = TokenBucket(
            config.raft.snapshot_bytes_per_s, EVEN_BURST_MS, charge_ms_max=config.raft.tick_ms
        )
        """The rate limit of the installation."""
        self._incoming: dict[RegionId, IncomingSnapshot] = {}
        self._steps = 0
        self._acks: list[tuple[StoreId, bytes]] = []
        self._obsolete: list[tuple[RegionId, Staged]] = []  # staged chunks to delete when the engine may be written
        self._postponed: set[RegionId] = set()
        """The replicas that were sent a chunk while the disk was full or damaged."""

    @property
    def lacks_space(self) -> bool:
        """Whether a full disk or damage keeps a voter from getting its snapshot."""
        if not self._state.is_full_or_damaged:
            return False
        waiting = (self._replicas[region_id] for region_id in (*self._postponed, *self._incoming))
        return any(one.peer_id in conf_state_of(one.region).voters for one in waiting)

    @property
    def has_work(self) -> bool:
        """See Job."""
        return bool(self._incoming or self._obsolete or self._acks)

    @property
    def due_ms(self) -> int:
        """Time at which the next pass has work, or 0 for at once."""
        incoming = self._incoming
        if self._checkpoint.blocks_engine:
            return NOTHING_DUE_MS
        if self._obsolete or self._acks:
            return 0
        if not incoming or not self._may_write:
            return NOTHING_DUE_MS
        return min(self._step_due_ms(snapshot) for snapshot in incoming.values())

    @property
    def _may_write(self) -> bool:
        return self._pacer.may_write and not (self._state.is_full_or_damaged or self._checkpoint.pauses_bulk_writes)

    def _step_due_ms(self, snapshot: IncomingSnapshot) -> int:
        if snapshot.is_accepted or (snapshot.waiting and snapshot.staged.in_place):
            return max(self._pace.due_ms, self.rate_limit.due_ms)
        return self._pace.due_ms if snapshot.waiting else NOTHING_DUE_MS

    @property
    def receiving(self) -> bool:
        """Whether a snapshot is arriving or being installed."""
        return bool(self._incoming)

    @property
    def receivers(self) -> Iterable[Replica]:
        """The replicas that receive a snapshot."""
        return [snapshot.replica for snapshot in self._incoming.values()]

    def snapshot_range(self, region_id: RegionId) -> Region | None:
        """The range that the incoming snapshot of a replica reserves, None if there is no snapshot."""
        snapshot = self._incoming.get(region_id)
        return None if snapshot is None else snapshot.range

    def occupies(self, region: Region) -> bool:
        """Whether the incoming snapshot of another region reserves keys of this region."""
        return any(id != region.id and region.overlaps(snapshot.range) for id, snapshot in self._incoming.items())

    def resume(self, replica: Replica, now_ms: int) -> None:
        """Resume the transfer to a starting replica with the first chunk that is not staged yet.

        The staged chunks do not count as durable. If a replica starts again because its
        move was cancelled, the chunks may still be in the open transaction.
        """
        staged = read_staged(self._engine, replica.region_id)
        if staged is not None:
            snapshot = self._begin(replica, staged, "the replica has restarted during the transfer", now_ms)
            if staged.complete:
                self._await_checkpoint(snapshot)
            self._jobs.add(self)

    def _begin(self, replica: Replica, staged: Staged, cause: str, now_ms: int) -> IncomingSnapshot:
        sender = staged.head.region.peer(PeerId(staged.sender))
        node = 0 if sender is None else sender.store_id
        attempt = self._attempts.begin(cause, now_ms, region=replica.region_id, node=node)
        snapshot = self._incoming[replica.region_id] = IncomingSnapshot(replica, staged, attempt)
        return snapshot

    def remove(self, region_id: RegionId) -> None:
        """End the transfer to a replica that this worker no longer serves. The caller deletes the staged chunks."""
        snapshot = self._incoming.pop(region_id, None)
        if snapshot is not None:
            self._attempts.failed(snapshot.attempt, "the receiving replica was moved, merged or removed")
        self._postponed.discard(region_id)
        self._obsolete = [(id, staged) for id, staged in self._obsolete if id != region_id]

    # ---- chunks ----------------------------------------------------------------------------------------------------

    def receive(self, replica: Replica, chunk: SnapshotChunk, now_ms: int) -> bool:
        """Handle a chunk. Returns False if the chunk is refused."""
        if chunk.to_peer != replica.peer_id:
            return False
        self._jobs.add(self)
        if self._state.is_full_or_damaged:
            self._postponed.add(replica.region_id)
        snapshot = self._incoming.get(replica.region_id)
        if snapshot is None or (snapshot.staged.id, snapshot.staged.sender) != (chunk.id, chunk.sender):
            if chunk.head is None or chunk.number:
                # This chunk is from the middle of an unknown transfer, for example after a restart of this worker. Ask
                # the sender to begin again with chunk 0.
                self._ack(replica, chunk.sender, chunk.id, 0)
                return True
            refusal = self._refusal(replica, chunk.head)
            if refusal:
                self._meter.snapshots_refused += 1
                self._ack(replica, chunk.sender, chunk.id, 0, refused=refusal)
                return False
            if snapshot is not None:
                self._obsolete.append((replica.region_id, snapshot.staged))
                self._attempts.failed(snapshot.attempt, "the leader has begun another snapshot")
            cause = "this replica lags behind the leader's log" if replica.log.last_index() else "this replica is empty"
            snapshot = self._begin(replica, Staged(chunk.id, chunk.sender, chunk.head), cause, now_ms)
        snapshot.received_ms = now_ms
        staged = snapshot.staged
        waiting = snapshot.waiting
        is_next = not staged.complete and chunk.number == staged.chunks + len(waiting)
        if is_next and len(waiting) < SNAPSHOT_WINDOW_MAX:
            waiting.append(chunk)
            snapshot.chunk_bytes = max(snapshot.chunk_bytes, len(chunk.data))
        elif not self._state.is_full_or_damaged:
            # Tell the sender again which chunk is needed. A chunk or an acknowledgement was lost, or the sender has
            # repeated chunks that still wait here.
            self._ack_staged(snapshot)
        return True

    def _refusal(self, replica: Replica, head: SnapshotHead) -> str:
        """The reason why a snapshot cannot be accepted, or "" if it can."""
        return self._capacity_fault(replica) or _head_fault(replica, head) or self._range_fault(replica, head)

    def _capacity_fault(self, replica: Replica) -> str:
        """Why this worker can receive no snapshot for a replica now, or ""."""
        if self._state.is_full_or_damaged:
            return _NO_DISK
        present = self._incoming.get(replica.region_id)
        awaits_raft = present is not None and present.durable and not present.offered
        if replica.state is State.RESTORING or awaits_raft:
            return "another snapshot is being installed"
        if present is None and len(self._incoming) >= INCOMING_MAX:
            return f"this worker already receives {INCOMING_MAX} snapshots"
        return ""

    def _range_fault(self, replica: Replica, head: SnapshotHead) -> str:
        """Why the keys of a snapshot are not free in this worker, or ""."""
        try:
            absorbed = absorbed_of(head)
        except CorruptionError:
            return "the snapshot's list of merged regions is malformed"

        region = head.region
        others = (
            other for other in self._replicas.values() if other is not replica and other.region_id not in absorbed
        )
        if any(region.overlaps(other.region) for other in others) or self.occupies(region):
            return "the snapshot's range overlaps another replica of this worker"
        if self._neighbours.moves_occupy(region):
            return "the snapshot's range overlaps a move to or from another worker"
        return ""

    # ---- staging and installing ------------------------------------------------------------------------------------

    def step(self, effects: Effects, now_ms: int) -> bool:
        """Advance the snapshots as far as rate and pace allow. REQUIRES: the engine is not blocked."""
        if now_ms < self.due_ms:
            return False
        if self._obsolete:
            self._drop_chunks()
        if (snapshot := self._next_due(now_ms)) is not None:
            self._pace.begin_step()
            while snapshot is not None and self._advance(snapshot, now_ms) and self._pace.has_time_left():
                snapshot = self._next_due(now_ms)
            self._pace.end_step()
        self._send_acks(effects)
        return False

    def _next_due(self, now_ms: int) -> IncomingSnapshot | None:
        """The snapshot that has waited longest, if it may continue now."""
        if self._obsolete or not self._may_write:
            return None
        due = [snapshot for snapshot in self._incoming.values() if self._step_due_ms(snapshot) <= now_ms]
        return min(due, key=lambda one: one.stepped, default=None)

    def _advance(self, snapshot: IncomingSnapshot, now_ms: int) -> bool:
        """Write a chunk, or delete old records. Returns whether the open transaction has space for more."""
        self._steps += 1
        snapshot.stepped = self._steps
        if snapshot.is_accepted:
            self._install(snapshot, now_ms)
        elif not self._clear_for_chunks(snapshot):
            self._write_chunk(snapshot, now_ms)
        return self._engine.dirty_bytes() < self._checkpoint_bytes

    def _drop_chunks(self) -> None:
        """Delete some obsolete chunks. New chunks wait until none is left, because they may have the same keys."""
        region_id, staged = self._obsolete[0]
        rest = drop_staged(self._engine, region_id, staged)
        if rest is None:
            del self._obsolete[0]
        else:
            self._obsolete[0] = region_id, rest

    def _clear_for_chunks(self, snapshot: IncomingSnapshot) -> bool:
        """Before the first chunk for a replica without a state, delete what failed transfers have left in its range, so
        that the chunks are installed at once. Returns whether records may be left.

        A snapshot that exceeds the replica's range or ends other replicas is staged instead, because nothing would
        delete its records after a failure. A snapshot of group 0 is staged too, because the manifest reads the records
        of group 0 at any time.
        """
        replica = snapshot.replica
        staged = snapshot.staged
        if staged.chunks or staged.cleared or replica.log.last_index() or replica.region_id == GROUP_ZERO:
            return False
        own = replica.region
        new = staged.head.region
        exceeds = new.start < own.start or (own.end and (not new.end or new.end > own.end))
        if exceeds or any(region_id in self._replicas for region_id in absorbed_of(staged.head)):
            return False
        extent = extent_of(own)
        if all(clear_extent(self._engine, extent, records) for records in self._pace.runs(DELETED_RECORDS_MAX)):
            return True
        snapshot.staged = msgspec.structs.replace(staged, cleared=True)
        return False

    def _write_chunk(self, snapshot: IncomingSnapshot, now_ms: int) -> None:
        """Stage or install the next chunk. If that is not possible, the sender repeats the chunks after a second."""
        chunk = snapshot.waiting.pop(0)
        staged = snapshot.staged
        region_id = snapshot.replica.region_id
        runs = self._valid_runs(snapshot, chunk)
        if runs is None or (chunk.last and self._can_catch_up(snapshot)):
            snapshot.waiting.clear()
        else:
            if staged.in_place:
                staged = install_chunk(self._engine, staged, runs)
                self.rate_limit.charge(len(chunk.data), now_ms)
            else:
                stage_chunk(self._engine, region_id, staged, chunk.data)
            site("snapshot.staged")
            snapshot.staged = msgspec.structs.replace(
                staged, chunks=staged.chunks + 1, checksum=chunk.checksum, complete=chunk.last
            )
            self._pacer.wrote(len(chunk.data))
            self._meter.snapshot_bytes_received += len(chunk.data)
            snapshot.written_bytes += len(chunk.data)
            if chunk.last:
                snapshot.waiting.clear()
                self._await_checkpoint(snapshot)
        write_staged(self._engine, region_id, snapshot.staged)
        self._ack_staged(snapshot)

    def _valid_runs(self, snapshot: IncomingSnapshot, chunk: SnapshotChunk) -> list[Run] | None:
        """The records of the next chunk, or None if the chunk is invalid."""
        if checksum_of(chunk.data, snapshot.staged.checksum) == chunk.checksum:
            with suppress(ValueError):
                return checked_runs(chunk.data, snapshot.extent)
        self._meter.snapshots_refused += 1
        return None

    def _can_catch_up(self, snapshot: IncomingSnapshot) -> bool:
        """Whether a replica that the snapshot replaces or ends can still apply entries."""
        return any(replica.can_catch_up for replica in self._replaced(snapshot))

    def _replaced(self, snapshot: IncomingSnapshot) -> list[Replica]:
        """The replicas that a snapshot replaces or ends."""
        region_ids = (snapshot.replica.region_id, *absorbed_of(snapshot.staged.head))
        return [self._replicas[id] for id in region_ids if id in self._replicas]

    def _end_absorbed(self, snapshot: IncomingSnapshot, installer: SnapshotInstaller) -> None:
        """End the replicas whose regions were merged into the snapshot's region, before the keys in its range are
        deleted."""
        region = snapshot.staged.head.region
        ended = end_absorbed(self._engine, region, absorbed_of(snapshot.staged.head))
        installer.add_merged(ended)
        for absorbed in ended:
            if absorbed.id in self._replicas:
                self._neighbours.end_replica(absorbed.id, EpochNotMatch(absorbed.id, (region,)))

    def _install(self, snapshot: IncomingSnapshot, now_ms: int) -> None:
        replica = snapshot.replica
        installer = snapshot.installer
        if installer is None:
            assert snapshot.durable, "Raft is only offered durable snapshots"
            site("snapshot.begin")
            installer = SnapshotInstaller(self._engine, replica.region_id, snapshot.staged, replica.region)
            snapshot.installer = installer
            self._end_absorbed(snapshot, installer)
        finished = False
        for records in self._pace.runs(DELETED_RECORDS_MAX):
            finished = installer.step(records)
            if finished or installer.step_bytes:
                break
        self.rate_limit.charge(installer.step_bytes, now_ms)
        self._pacer.wrote(installer.step_bytes)
        if finished:
            replica.finish_restore(snapshot.staged.head.region)
            del self._incoming[replica.region_id]
            self._meter.snapshots_taken += 1
            self._attempts.done(snapshot.attempt, now_ms, bytes=snapshot.written_bytes)
            self._neighbours.restored(replica)

    # ---- checkpoints and timeouts ----------------------------------------------------------------------------------

    def _await_checkpoint(self, snapshot: IncomingSnapshot) -> None:
        """Let a complete snapshot wait until the open transaction is durable."""
        snapshot.durable = False
        snapshot.replaced = [replica.region for replica in self._replaced(snapshot)]
        self._checkpoint.when_durable(partial(self._snapshot_durable, snapshot))
        self._checkpoint.request()

    def _snapshot_durable(self, snapshot: IncomingSnapshot) -> None:
        """Acknowledge the last chunk, unless the snapshot was dropped or replaced during its checkpoint."""
        if self._incoming.get(snapshot.replica.region_id) is snapshot:
            snapshot.durable = True
            self._ack_staged(snapshot)

    def propose(self, effects: Effects, now_ms: int) -> None:
        """Offer durable snapshots to Raft, and send acknowledgements."""
        for snapshot in self._incoming.values():
            if snapshot.durable and not snapshot.offered and not self._can_catch_up(snapshot):
                self._offer(snapshot)
        self._send_acks(effects)

    def _offer(self, snapshot: IncomingSnapshot) -> None:
        if snapshot.replaced != [replica.region for replica in self._replaced(snapshot)]:
            # The snapshot discards the log, which could then not repeat a split that a crash has undone.
            self._await_checkpoint(snapshot)
            return
        snapshot.offered = True
        site("snapshot.durable")
        with suppress(StepError):  # the snapshot is outdated, which the sender will notice
            snapshot.replica.node.step(decode_message(snapshot.staged.head.message))
        self._touch(snapshot.replica)

    def tick(self, now_ms: int) -> None:
        """Repeat acknowledgements, and drop refused and stalled snapshots."""
        is_paused = self._state.is_full_or_damaged
        if not is_paused:
            self._postponed.clear()
        for snapshot in tuple(self._incoming.values()):
            if snapshot.replica.state is State.RESTORING:
                continue
            if snapshot.offered:
                self._drop(snapshot, "Raft has not accepted it, because it is outdated")
            elif now_ms - snapshot.received_ms >= ABANDONED_MS:
                self._drop(snapshot, _NO_DISK if is_paused else f"no chunk came for {ABANDONED_MS // 1000} s")
            elif now_ms - snapshot.received_ms >= REPEAT_ACK_MS and not (snapshot.staged.complete or is_paused):
                self._ack_staged(snapshot)

    def _drop(self, snapshot: IncomingSnapshot, cause: str) -> None:
        self._attempts.failed(snapshot.attempt, cause)
        self._obsolete.append((snapshot.replica.region_id, snapshot.staged))
        del self._incoming[snapshot.replica.region_id]
        self._meter.snapshots_dropped += 1

    # ---- acknowledgements ------------------------------------------------------------------------------------------

    def _ack_staged(self, snapshot: IncomingSnapshot) -> None:
        """Request the next chunk. The last chunk is acknowledged only when all chunks are durable."""
        staged = snapshot.staged
        wanted = staged.chunks - (staged.complete and not snapshot.durable)
        # while requests are served, their large messages must not wait behind many chunks on the same connection
        fitting = 0 if self._pacer.yields else min(WINDOW_BYTES // snapshot.chunk_bytes, SNAPSHOT_WINDOW_MAX)
        self._ack(snapshot.replica, staged.sender, staged.id, wanted, window=max(fitting, SNAPSHOT_WINDOW))

    def _ack(self, replica: Replica, sender: int, id: int, wanted: int, *, refused: str = "", window: int = 1) -> None:
        store_id = replica.sender.store_of(PeerId(sender), replica.region)
        if store_id is not None:
            body = encode_body(SnapshotAck(PeerId(sender), replica.peer_id, id, wanted, refused, window))
            self._acks.append((store_id, encode(Kind.SNAPSHOT_ACK, 0, replica.region_id, body)))

    def _send_acks(self, effects: Effects) -> None:
        """Send the collected acknowledgements."""
        acks = self._acks
        self._acks = []
        for store_id, frame in acks:
            effects.to_store(store_id, frame)


def _head_fault(replica: Replica, head: SnapshotHead) -> str:
    """Why a snapshot is malformed or does not fit a replica, or ""."""
    try:
        message = decode_message(head.message)
    except msgspec.DecodeError:
        return "the Raft message is malformed"
    if message.type is not MessageType.SNAP or message.to != replica.peer_id or message.snapshot is None:
        return "the Raft message has no snapshot for this replica"

    region = head.region
    has_replica = region.id == replica.region_id and region.peer(replica.peer_id) is not None
    if not has_replica or region.epoch < replica.region.epoch:
        return "the snapshot is of another region, or older than this replica"
    if replica.may_differ_from(message.sender):
        return "this replica differs from the sender, and its data are kept"
    if records_fault(head.records, region.id):
        return "the snapshot contains records of other regions"
    return ""
