"""Sends snapshots. The sender reads the state of a region from a checkpoint, chunk by chunk, while the region is
served.

- A chunk has about raft.snapshot_piece_bytes.
- Each replica gets at most one transfer at a time. A transfer reads one checkpoint, and ends if the sender loses the
  leadership.
- The checkpoint need not be durable, because it contains only committed entries. So a snapshot can begin while the
  checkpoint is being synced.
- The receiver says how many chunks may lack an acknowledgement. At first only one chunk is sent, because a busy
  receiver refuses a snapshot many times.
- One pass of the loop reads at most one chunk. No chunk is read ahead. Only the position of each chunk is kept in
  memory, so lost chunks can be read again.
- The sender tells Raft if a transfer fails. If the transfer succeeds, the receiving replica itself sends the
  acknowledgement to Raft.
"""

from collections import Counter
from typing import Final

import msgspec

from nokv.access.rates import EVEN_BURST_MS, TokenBucket
from nokv.config import NodeConfig
from nokv.events.attempts import Attempt, Attempts
from nokv.events.journal import Journal
from nokv.events.regions import SNAPSHOT_SEND
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import Incarnation, LogIndex, PeerId, RegionId, StoreId
from nokv.proto.raft import (
    SNAPSHOT_WINDOW,
    Message,
    SnapshotAck,
    SnapshotChunk,
    SnapshotHead,
    encode_message,
)
from nokv.region.membership import conf_state_of
from nokv.storage.engine import Engine, SnapshotExpiredError
from nokv.storage.engine import Snapshot as View
from nokv.storage.snapshot import (
    BEGIN,
    CHUNK_RECORDS,
    CHUNK_RECORDS_IDLE,
    END,
    Position,
    checksum_of,
    extent_of,
    read_chunk,
    read_records,
)
from nokv.workers.base.effects import Effects
from nokv.workers.base.jobs import Job, Jobs
from nokv.workers.base.meter import Meter
from nokv.workers.base.pacing import NOTHING_DUE_MS, Pace, Pacer
from nokv.workers.replica.replica import Replica
from nokv.workers.state.stored_state import stored_applied, stored_region
from nokv.workers.transport.large_frame import LargeFrame

RESEND_MS: Final = 1000
RESEND_MS_MAX: Final = 4000
"""Time without progress after which chunks are sent again. Each repetition doubles it, to spare a slow receiver."""
SILENCE_MS_MAX: Final = 20_000
"""Time without an acknowledgement after which a transfer fails. While a transfer reads its checkpoint, the engine
cannot reuse old pages, so a transfer must not wait for ever. A receiver's checkpoint takes less time even on a slow
disk."""
STALL_MS_MAX: Final = 60_000
"""Time without progress after which a transfer fails, although the receiver answers. A healthy receiver needs less
time to delete old records or to apply its last entries."""
TRANSFERS_MAX: Final = 2
"""Maximum number of snapshots that one worker reads at a time. Raft requests further ones again. More transfers would
share the same time, so each would keep its log and the old pages of the engine for longer. With a single transfer, a
slow receiver would hold up all others."""


class Transfer:
    """A snapshot on its way to one replica. Times are monotonic milliseconds."""

    def __init__(
        self, replica: Replica, to: PeerId, store_id: StoreId, id: int, head: SnapshotHead, view: View, attempt: Attempt
    ) -> None:
        now_ms = attempt.began_ms
        self.attempt: Final = attempt
        self.replica: Final = replica
        """The sender's own replica."""
        self.to: Final = to
        self.store_id: Final = store_id
        self.id: Final = id
        self.head: Final = head
        self.view: Final = view
        self.extent: Final = extent_of(head.region)
        self.term: Final = replica.term
        self.began_ms: Final = now_ms
        self.index = LogIndex(0)

        self.begins: list[tuple[Position, int]] = [(BEGIN, 0)]
        """Position of each chunk, and the checksum of the data before it."""
        self.records_max: Final[list[int]] = []
        """The limit with which each chunk was first read. A repeated chunk must end at the same record."""
        self.read_bytes = 0
        """Size of all chunks that were read so far, including those that the receiver has not acknowledged yet."""
        self.acked = 0
        self.next = 0
        self.window = 1
        self.acked_ms = now_ms
        self.sent_ms = 0
        self.resend_ms = RESEND_MS
        self.advanced_ms = now_ms
        """Time at which a further chunk was last acknowledged, or at which the transfer began."""

    @property
    def total(self) -> int:
        """Number of chunks, or 0 while it is not known."""
        return len(self.begins) - 1 if self.begins[-1][0] == END else 0

    @property
    def delivered(self) -> bool:
        """Whether the receiver has the whole snapshot durably."""
        return bool(self.total) and self.acked >= self.total

    @property
    def may_send(self) -> bool:
        """Whether there is another chunk and the window has room for it."""
        return self.next < self.acked + self.window and (not self.total or self.next < self.total)

    def is_active(self, now_ms: int) -> bool:
        """Whether the transfer counts against TRANSFERS_MAX. A stalled transfer must not hold up the others."""
        return not self.delivered and now_ms - self.advanced_ms < SILENCE_MS_MAX


class SnapshotSender(Job):
    """All outgoing transfers of one worker."""

    def __init__(
        self,
        config: NodeConfig,
        engine: Engine,
        incarnation: Incarnation,
        meter: Meter,
        pacer: Pacer,
        jobs: Jobs,
        journal: Journal,
    ) -> None:
        self._jobs: Final = jobs
        self._chunk_bytes: Final = config.raft.snapshot_piece_bytes
        self.rate_limit: Final = TokenBucket(
            config.raft.snapshot_bytes_per_s, EVEN_BURST_MS, charge_ms_max=config.raft.tick_ms
        )
        self._pacer: Final = pacer
        self._pace: Final = Pace(pacer, pacer.send_share)
        self._engine: Final = engine
        self._incarnation: Final = incarnation
        self._meter: Final = meter
        self._attempts: Final = Attempts(journal, SNAPSHOT_SEND)

        self._transfers: dict[tuple[RegionId, PeerId], Transfer] = {}
        self._last_number = 0
        self._awaiting_checkpoint: dict[RegionId, Replica] = {}

    @property
    def has_work(self) -> bool:
        """See Job."""
        return bool(self._transfers or self._awaiting_checkpoint)

    @property
    def wants_checkpoint(self) -> bool:
        """Whether a transfer waits for a new checkpoint, because the last checkpoint does not match the snapshot that
        Raft has requested."""
        return bool(self._awaiting_checkpoint)

    def __len__(self) -> int:
        """The number of transfers."""
        return len(self._transfers)

    @property
    def due_ms(self) -> int:
        """Time at which the next chunk may be sent, or NOTHING_DUE_MS if there is none."""
        transfers = self._transfers
        if transfers and any(transfer.may_send for transfer in transfers.values()):
            return max(self.rate_limit.due_ms, self._pace.due_ms)
        return NOTHING_DUE_MS

    def snapshot_indexes(self, region_id: RegionId) -> dict[PeerId, LogIndex]:
        """Replica that is being sent a snapshot -> index of this snapshot. The replica needs all later entries."""
        return {to: transfer.index for (region, to), transfer in self._transfers.items() if region == region_id}

    def accepted(self, region_id: RegionId) -> list[Transfer]:
        """The transfers of a region whose receivers have accepted chunks."""
        return [one for (region, _to), one in self._transfers.items() if region == region_id and one.acked]

    def copied_bytes(self) -> Counter[RegionId]:
        """The progress of the accepted transfers."""
        copied: Counter[RegionId] = Counter()
        for transfer in self._transfers.values():
            if transfer.acked:
                copied[transfer.replica.region_id] += transfer.read_bytes
        return copied

    # ---- beginning and ending --------------------------------------------------------------------------------------

    def begin(self, replica: Replica, message: Message, now_ms: int) -> bool:
        """Begin to send the snapshot of a Raft message. Returns False if the transfer cannot begin now, so that Raft
        asks again.

        REQUIRES: the engine is not blocked.
        """
        assert message.snapshot is not None
        key = (replica.region_id, message.to)
        if key in self._transfers:
            self._abandon(self._transfers[key], "Raft has requested a newer snapshot")
        if sum(transfer.is_active(now_ms) for transfer in self._transfers.values()) >= TRANSFERS_MAX:
            return False
        peer = replica.region.peer(message.to)
        if peer is None:
            return False
        self._jobs.add(self)
        view = self._engine.snapshot()
        region = stored_region(view, replica.region_id)
        metadata = message.snapshot.metadata
        # The last checkpoint must match the snapshot that Raft has requested. Its applied index differs if a newer
        # checkpoint was written since the request. If its epoch is outdated, it may lack the receiving member, or have
        # keys that were split off.
        if (
            region is None
            or region.epoch != replica.region.epoch
            or stored_applied(view, region.id) != (metadata.index, metadata.term)
        ):
            view.close()
            self._awaiting_checkpoint[replica.region_id] = replica
            return False
        self._last_number += 1
        id = (self._incarnation + self._last_number) & ((1 << 63) - 1)
        # Use the members at the time of the checkpoint, because Raft's configuration may have changed since.
        metadata = msgspec.structs.replace(metadata, conf_state=conf_state_of(region))
        snapshot = msgspec.structs.replace(message.snapshot, metadata=metadata)
        raft_message = encode_message(msgspec.structs.replace(message, snapshot=snapshot))
        head = SnapshotHead(raft_message, region, read_records(view, region.id))
        cause = "the replica is new, or lacks entries that are no longer in the log"
        attempt = self._attempts.begin(cause, now_ms, region=region.id, node=peer.store_id)
        transfer = Transfer(replica, message.to, peer.store_id, id, head, view, attempt)
        transfer.index = metadata.index
        self._transfers[key] = transfer
        self._meter.snapshots_begun += 1
        return True

    def checkpoint_written(self) -> None:
        """Send heartbeats from each replica whose snapshot has waited for a checkpoint.

        The responses make Raft request that snapshot again.
        """
        for replica in self._awaiting_checkpoint.values():
            replica.node.send_heartbeats()
        self._awaiting_checkpoint.clear()

    def tick(self, now_ms: int) -> None:
        """End transfers that have succeeded or failed, and repeat chunks that may be lost."""
        for transfer in tuple(self._transfers.values()):
            replica = transfer.replica
            if not replica.leads or replica.term != transfer.term:
                self._abandon(transfer, "this node is no longer the leader")
            elif replica.node.match_indexes().get(transfer.to, LogIndex(0)) >= transfer.index:
                self._meter.snapshots_sent += 1
                self._attempts.done(transfer.attempt, now_ms, bytes=transfer.read_bytes)
                self._end(transfer)
                # If the log was truncated during the transfer, Raft does not continue by itself. The report of a
                # delivered snapshot makes Raft probe the replica.
                replica.node.report_snapshot(transfer.to, ok=True)
            elif now_ms - transfer.acked_ms >= SILENCE_MS_MAX:
                missing = "reported the installation" if transfer.delivered else "answered"
                self._fail(transfer, f"the receiver has not {missing} for {SILENCE_MS_MAX // 1000} s")
            elif now_ms - transfer.advanced_ms >= STALL_MS_MAX:
                self._fail(transfer, f"the receiver has stored no chunk for {STALL_MS_MAX // 1000} s")
            elif transfer.delivered:
                if now_ms - transfer.acked_ms >= RESEND_MS:
                    # The replica's acknowledgement to Raft was lost. Another append makes the replica repeat it. The
                    # transfer does not end yet, because the log must keep the entries after the snapshot.
                    replica.node.report_snapshot(transfer.to, ok=True)
            elif (
                now_ms - max(transfer.sent_ms, transfer.advanced_ms) >= transfer.resend_ms
                and transfer.next > transfer.acked
            ):
                transfer.resend_ms = min(2 * transfer.resend_ms, RESEND_MS_MAX)
                transfer.next = transfer.acked

    def remove(self, region_id: RegionId) -> None:
        """End all transfers of a region that this worker no longer serves."""
        self._awaiting_checkpoint.pop(region_id, None)
        for transfer in [one for (region, _to), one in self._transfers.items() if region == region_id]:
            self._abandon(transfer, "the sending replica was moved, merged or removed")

    def _fail(self, transfer: Transfer, cause: str) -> None:
        self._meter.snapshots_send_failed += 1
        self._abandon(transfer, cause)
        transfer.replica.node.report_snapshot(transfer.to, ok=False)

    def _abandon(self, transfer: Transfer, cause: str) -> None:
        self._attempts.failed(transfer.attempt, cause)
        self._end(transfer)

    def _end(self, transfer: Transfer) -> None:
        transfer.view.close()
        del self._transfers[transfer.replica.region_id, transfer.to]

    # ---- sending ---------------------------------------------------------------------------------------------------

    def propose(self, effects: Effects, now_ms: int) -> None:
        """Send the chunks that rate and pace allow."""
        if now_ms < self.due_ms:
            return
        self._pace.begin_step()
        self._send_chunk(effects, now_ms)
        while now_ms >= self.due_ms and self._pace.has_time_left():
            self._send_chunk(effects, now_ms)
        self._pace.end_step()

    def _send_chunk(self, effects: Effects, now_ms: int) -> None:
        """Send one chunk of the transfer that has waited longest."""
        ready = [transfer for transfer in self._transfers.values() if transfer.may_send]
        transfer = min(ready, key=lambda one: (one.sent_ms, one.id))
        transfer.sent_ms = now_ms
        try:
            chunk = self._read(transfer)
        except SnapshotExpiredError:
            self._fail(transfer, "the data file had to grow, which ends all readers")
            return
        self.rate_limit.charge(len(chunk.data), now_ms)
        self._meter.snapshot_chunks_sent += 1
        self._meter.snapshot_bytes_sent += len(chunk.data)
        frame = encode(Kind.SNAPSHOT_CHUNK, 0, transfer.replica.region_id, encode_body(chunk))
        effects.to_store(transfer.store_id, LargeFrame(frame))

    def _read(self, transfer: Transfer) -> SnapshotChunk:
        """Read the next chunk."""
        number = transfer.next
        begin, checksum_before = transfer.begins[number]
        if number == len(transfer.records_max):
            is_idle = transfer.window > SNAPSHOT_WINDOW and not self._pacer.yields  # only an idle receiver offers more
            transfer.records_max.append(CHUNK_RECORDS_IDLE if is_idle else CHUNK_RECORDS)
        data, end = read_chunk(transfer.view, transfer.extent, begin, self._chunk_bytes, transfer.records_max[number])
        checksum = checksum_of(data, checksum_before)
        if number + 1 == len(transfer.begins):
            transfer.begins.append((end, checksum))
            transfer.read_bytes += len(data)
            transfer.replica.log_retention.note_snapshot_size(transfer.read_bytes)
        transfer.next = number + 1
        return SnapshotChunk(
            transfer.to,
            transfer.replica.peer_id,
            transfer.id,
            number,
            data,
            checksum,
            last=end == END,
            head=transfer.head if number == 0 else None,
        )

    def acked(self, replica: Replica, ack: SnapshotAck, now_ms: int) -> bool:
        """Handle an acknowledgement of the receiver. Returns False if the acknowledgement belongs to no current
        transfer."""
        transfer = self._transfers.get((replica.region_id, ack.sender))
        if transfer is None or transfer.id != ack.id or ack.to_peer != replica.peer_id:
            return False
        if ack.refused:
            self._fail(transfer, f"the receiver refuses it: {ack.refused}")
            return True
        if not 0 <= ack.wanted < len(transfer.begins):
            return False
        if transfer.delivered:
            return True
        transfer.acked_ms = now_ms
        if ack.wanted < transfer.acked:
            # the receiver has restarted and has lost the chunks that no checkpoint contained
            transfer.next = ack.wanted
        elif ack.wanted > transfer.acked:
            transfer.advanced_ms = now_ms
            transfer.resend_ms = RESEND_MS
            transfer.window = ack.window
        transfer.acked = ack.wanted
        transfer.next = max(transfer.next, ack.wanted)
        if ack.wanted == transfer.total > 0:
            transfer.view.close()
        return True
