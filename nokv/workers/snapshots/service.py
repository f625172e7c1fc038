"""Sends and receives the snapshots of all replicas of one worker.

This module does not use the open transaction while a checkpoint blocks the engine.
"""

from typing import Final

from nokv.config import RaftSection
from nokv.proto.frame import Frame, Kind
from nokv.proto.ids import RegionId
from nokv.proto.raft import decode_ack, decode_chunk
from nokv.workers.replica.replica import Replica
from nokv.workers.snapshots.receiver import SnapshotReceiver
from nokv.workers.snapshots.sender import SnapshotSender


class Snapshots:
    """Sends and receives snapshots for all replicas of a worker. Times are monotonic milliseconds."""

    def __init__(self, sender: SnapshotSender, receiver: SnapshotReceiver) -> None:
        self.sender: Final = sender
        self.receiver: Final = receiver

    def apply_settings(self, raft: RaftSection) -> None:
        """Use another rate limit from now on."""
        self.sender.rate_limit.bytes_per_s = self.receiver.rate_limit.bytes_per_s = raft.snapshot_bytes_per_s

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

    def checkpointed(self) -> None:
        """Handle a complete checkpoint."""
        self.sender.checkpoint_written()
        self.receiver.checkpointed()
