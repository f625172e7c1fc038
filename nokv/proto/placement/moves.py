"""Messages for moving a replica between workers of its node. The manifest coordinates a move, the source worker copies
the replica, and the target worker receives it. The manifest and both workers may restart at any time. So messages may
be lost or arrive twice, and every message identifies its move.

The chunks of a copy are numbered from 0 and installed in order. Only a MoveDecision decides which copy is kept.
nokv.manifest.moves and nokv.workers.region_changes.moves have the steps.
"""

from enum import IntEnum
from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.ids import LogIndex, RegionId, Term, WorkerId
from nokv.proto.raft import ConfState, Entry, HardState, SnapshotMetadata
from nokv.proto.region import Region


class MoveWorkerRequest(Struct, array_like=True, frozen=True):
    """Move the store's replica of a region to this worker. A repeated request returns the progress.

    If `start` is False, the request only returns the progress. `for_merge` says that a merge needs the replica in this
    worker, so it is moved although the region is frozen. Only workers set `for_merge`.
    """

    region_id: RegionId
    worker_id: WorkerId
    start: bool = True
    for_merge: bool = False


class MoveWorkerReply(Struct, array_like=True, frozen=True):
    """`done` says that the worker serves the replica.

    While the move is not done, `state` says what it waits for, or `failed` contains the reason why the last attempt
    failed.
    """

    done: bool
    worker_id: WorkerId
    state: str = ""
    failed: str = ""
    last_failure: str = ""
    """Why the last attempt failed, also if the node tries again by itself or has begun the next attempt."""


# ---- manifest to worker ---------------------------------------------------------------------------------------------


class StartMove(Struct, array_like=True, frozen=True, tag=1):
    """Tells the worker that has the replica to copy it to `target`, and to stop serving it when the copy is nearly
    complete.

    `for_merge` says that a merge needs the replica in the target worker, so it is moved although the region is frozen.
    """

    id: int
    region_id: RegionId
    target: WorkerId
    for_merge: bool = False


class MoveDecision(Struct, array_like=True, frozen=True, tag=2):
    """Tells both workers whether the replica was moved.

    `moved` says that the catalog durably assigns the replica to the target. Without `moved`, the source keeps the
    replica.
    """

    id: int
    region_id: RegionId
    moved: bool


# ---- worker to manifest ---------------------------------------------------------------------------------------------


class MoveStage(IntEnum):
    """Progress of a worker's part of a move. The values of this enum must not change."""

    COPYING = 0
    """The source copies the replica while it still serves clients, and the target receives the copy."""
    STOPPED = 1
    """The source has stopped the replica and waits for the decision."""
    READY = 2
    """The target has durably stored the complete copy and waits for the decision."""
    FAILED = 3
    """The source continues to serve the replica, and does not begin the move again by itself."""


class MoveProgress(Struct, array_like=True, frozen=True, tag=3):
    """Progress of a move, sent at every change and repeated while a worker waits.

    `is_target` says that the sender is the target worker.

    `temporary` says that a FAILED move may succeed later, because the region was only busy with another change.
    """

    id: int
    region_id: RegionId
    worker_id: WorkerId
    stage: MoveStage
    is_target: bool = False
    reason: str = ""
    bytes: int = 0
    temporary: bool = False


# ---- worker to worker -----------------------------------------------------------------------------------------------


class CopyHeader(Struct, array_like=True, frozen=True):
    """The beginning of a copy: the state of the replica when its data was read, and the base of its log."""

    region: Region
    applied: LogIndex
    term: Term
    base: SnapshotMetadata
    records: tuple[tuple[bytes, bytes], ...] = ()
    """Further records of the region in the column family META."""


class CopyTrailer(Struct, array_like=True, frozen=True):
    """The end of a copy, read after the source has stopped the replica: the replica's final hard state
    and membership."""

    hard_state: HardState
    conf_state: ConfState
    led_term: Term = Term(0)
    """The term in which the replica was the leader when it stopped, or 0."""


class CopyChunk(Struct, array_like=True, frozen=True, tag=4):
    """One chunk of a copy: records as in snapshot chunks, or log entries. The target may apply the entries up to
    `committed`.

    `complete` says that all records of the replica were sent, with this chunk or with earlier ones.
    """

    id: int
    region_id: RegionId
    number: int
    head: CopyHeader | None = None
    data: bytes = b""
    complete: bool = False
    entries: tuple[Entry, ...] = ()
    committed: LogIndex = LogIndex(0)
    tail: CopyTrailer | None = None


class CopyAck(Struct, array_like=True, frozen=True, tag=5):
    """The chunks below `number` were received.

    `durable` says that a checkpoint contains all records. `refused` is the reason why the target accepts no chunks.
    `temporary` says that the target may accept them soon.
    """

    id: int
    region_id: RegionId
    number: int
    durable: bool = False
    refused: str = ""
    temporary: bool = False


MoveMessage = StartMove | MoveDecision | MoveProgress | CopyChunk | CopyAck

decode_message: Final = msgspec.msgpack.Decoder(MoveMessage).decode
decode_request: Final = msgspec.msgpack.Decoder(MoveWorkerRequest).decode
decode_progress: Final = msgspec.msgpack.Decoder(MoveProgress).decode
