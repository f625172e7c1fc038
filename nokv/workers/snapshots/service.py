"""Sends and receives the snapshots of all replicas of one worker.

This module does not use the open transaction while a checkpoint blocks the engine.
"""

from collections.abc import Mapping
from typing import Final

from nokv.config import NodeConfig, RaftSection
from nokv.proto.frame import Frame, Kind
from nokv.proto.ids import Incarnation, RegionId
from nokv.proto.raft import decode_ack, decode_chunk
from nokv.storage.engine import Engine
from nokv.workers.effects import Effects
from nokv.workers.metrics.meter import Meter
from nokv.workers.pacing import Pacer
from nokv.workers.replica.replica import Replica
from nokv.workers.snapshots.receiver import Neighbours, SnapshotReceiver
from nokv.workers.snapshots.sender import SnapshotSender


class Snapshots:
    """Sends and receives snapshots for all replicas of a worker. Times are monotonic milliseconds."""

    def __init__(
        self,
        config: NodeConfig,
        engine: Engine,
        replicas: Mapping[RegionId, Replica],
        neighbours: Neighbours,
        incarnation: Incarnation,
        meter: Meter,
        pacer: Pacer,
    ) -> None:
        self.sender: Final = SnapshotSender(config, engine, incarnation, meter, pacer)
        self.receiver: Final = SnapshotReceiver(config, engine, replicas, neighbours, meter, pacer)

    def apply_settings(self, raft: RaftSection) -> None:
        """Use another rate limit from now on."""
        self.sender.rate_limit.bytes_per_s = self.receiver.rate_limit.bytes_per_s = raft.snapshot_bytes_per_s

    def due_ms(self, *, writable: bool) -> int:
        """Time at which the next pass has work, or 0 for at once. `writable`: the engine is not blocked."""
        return min(self.sender.due_ms, self.receiver.due_ms) if writable else self.sender.due_ms

    @property
    def wants_checkpoint(self) -> bool:
        """Whether a snapshot that was received, or that is to be sent, waits for a checkpoint."""
        return self.receiver.wants_checkpoint or self.sender.wants_checkpoint

    def remove(self, region_id: RegionId) -> None:
        """End the transfers to and from a replica that this worker no longer serves."""
        self.sender.remove(region_id)
        self.receiver.remove(region_id)

    def receive(self, replica: Replica, frame: Frame, now_ms: int) -> bool:
        """Handle a frame of another store. Returns False if the frame is refused.

        Raises:
            DecodeError: the frame is malformed (see DECODE_ERRORS).
        """
        if frame.kind == Kind.SNAPSHOT_CHUNK:
            return self.receiver.receive(replica, decode_chunk(frame.body), now_ms)
        if frame.kind == Kind.SNAPSHOT_ACK:
            return self.sender.acked(replica, decode_ack(frame.body), now_ms)
        return False

    def tick(self, now_ms: int) -> None:
        """Handle timeouts and lost messages."""
        self.sender.tick(now_ms)
        self.receiver.tick(now_ms)

    def send(self, effects: Effects, now_ms: int) -> None:
        """Send acknowledgements and the next chunk. Called in the first half of a pass."""
        self.receiver.send_acks(effects)
        self.sender.send(effects, now_ms)

    def step(self, effects: Effects, now_ms: int) -> None:
        """Stage and install chunks. Called in the second half of a pass. REQUIRES: the engine is not blocked."""
        self.receiver.step(effects, now_ms)

    def checkpointed(self) -> None:
        """Handle a complete checkpoint."""
        self.sender.checkpoint_written()
        self.receiver.checkpointed()
