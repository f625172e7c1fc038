"""Group heartbeats: one message from a worker to the workers of another store, for all Raft groups that they share. A
thousand idle groups would otherwise send each other ten thousand heartbeats per second. One frame for all groups of
a store costs less than three single heartbeats. Hibernating groups send no other messages.

Each message in a GROUP_HEARTBEATS frame is addressed to one replica of one region. Workers that do not serve the
addressed replica ignore the message. Enum values must not change. nokv.workers.hibernation decides when a group
hibernates and which Raft messages are sent in this way.
"""

from enum import IntEnum
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from nokv.proto.ids import U64_MAX, Incarnation, RegionId, StoreId, WorkerId
from nokv.proto.raft import NO_INDEX, NO_PEER, NO_TERM, NUMBER_MAX, IndexField, PeerField, TermField

EVERY_WORKER: Final = RegionId(U64_MAX)
"""Region id in the header of frames for all workers of a node. No region has this id, because region ids are below
2**63."""

WORKERS_MAX: Final = 256
"""Maximum number of workers of one store, which nokv.config enforces."""

GROUP_MESSAGES_MAX: Final = 4096
"""Maximum number of messages in one frame. Further messages are sent in another frame. A message has about 40 bytes
and is decoded in half a microsecond, so a frame does not block the worker for long."""


class GroupMessageKind(IntEnum):
    """Type of a group's message. The values of this enum are sent to other nodes, so they must not change."""

    HEARTBEAT = 1
    """Raft's heartbeat: the sender is the leader of this term.

    `commit` is the last index up to which the receiver's log is known to be committed. `context` identifies a pending
    read.
    """
    HEARTBEAT_RESP = 2
    """Raft's reply to a heartbeat, with the context of the read."""
    SLEEP_REQUEST = 3
    """The leader asks a follower to hibernate. `commit` has the same meaning as in HEARTBEAT."""
    SLEEP_READY = 4
    """The follower hibernates, and accepts the receiver as leader. `commit` is copied from the request."""
    # 5 is reserved
    WAKE = 6
    """A replica that is awake or has just started tells another one to wake up. WAKE messages are counted
    (`GroupHeartbeats.wakes_sent`)."""


class GroupMessage(Struct, array_like=True, frozen=True, gc=False):
    """A message from one replica of a group to another. Fields that a kind does not use are 0."""

    region_id: RegionId
    kind: GroupMessageKind
    to: PeerField = NO_PEER
    sender: PeerField = NO_PEER
    term: TermField = NO_TERM
    commit: IndexField = NO_INDEX
    context: bytes = b""
    index: IndexField = NO_INDEX
    """From a leader: its own commit index, even beyond the receiver's log. From a follower: the next index that it will
    apply. A heartbeat in a frame of its own has this value in `Message.index`."""


Clock = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]
"""A time on the sending worker's clock, in milliseconds. Other workers only echo this time."""


class HeartbeatEcho(Struct, array_like=True, frozen=True, gc=False):
    """The newest group heartbeats that a worker has received from another worker."""

    worker_id: WorkerId
    incarnation: Incarnation
    sent_ms: Clock
    stalls: Annotated[int, Meta(ge=0, le=NUMBER_MAX)] = 0
    """How often the network has delayed the heartbeats of that worker (nokv.workers.transport.stalls)."""


class GroupHeartbeats(Struct, array_like=True, frozen=True):
    """The heartbeat of a worker to all workers of one other store. A heartbeat without messages only shows that the
    worker is alive."""

    store_id: StoreId
    worker_id: WorkerId
    incarnation: Incarnation
    messages: Annotated[tuple[GroupMessage, ...], Meta(max_length=GROUP_MESSAGES_MAX)] = ()
    number: Annotated[int, Meta(ge=0, le=NUMBER_MAX)] = 0
    """Number of this heartbeat, counted from 1 for each receiving store."""
    sent_ms: Clock = 0
    """The sender's clock when it sent this heartbeat."""
    echoes: Annotated[tuple[HeartbeatEcho, ...], Meta(max_length=WORKERS_MAX)] = ()
    """The newest heartbeats that the sender has received from the workers of the receiving store."""
    wakes_sent: Annotated[int, Meta(ge=0, le=NUMBER_MAX)] = 0
    """Number of WAKE messages that this worker has sent to this store, including those in this heartbeat. If the
    receiver has counted fewer, a WAKE message was lost."""
    posted_ms: Clock = 0
    """The sender's clock when it encoded this heartbeat; `sent_ms` is the time of the preceding tick."""


_ENCODER: Final = msgspec.msgpack.Encoder()
decode_group_heartbeats: Final = msgspec.msgpack.Decoder(GroupHeartbeats).decode
"""The heartbeats in a frame's body. Raises one of DECODE_ERRORS for invalid bytes."""


def encode_group_heartbeats(heartbeats: GroupHeartbeats) -> bytes:
    """The body of a frame. REQUIRES: at most GROUP_MESSAGES_MAX messages."""
    assert len(heartbeats.messages) <= GROUP_MESSAGES_MAX
    return _ENCODER.encode(heartbeats)
