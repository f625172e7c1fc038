"""Frames: a fixed header for routing, and a body that only the receiver decodes. The router forwards frames by region
without decoding bodies, and one ZeroMQ message carries many frames.

Grammar (all integers big-endian)::

    message := frame+                         one ZeroMQ message part; frames follow each other without padding
    frame   := header body
    header  := magic "NK"   2 bytes
               version      1   protocol version, VERSION
               kind         1   type of the body, Kind
               trace        4   id of the client's call, for client hooks and for client and node logs; 0 = none
               body_bytes   4   length of the body
               deadline_ms  4   remaining time of the request when it was sent; 0 = the kind has no deadline.
                                The three highest bits are LOW_PRIORITY, DRAINS and PASSES
               request_id   8   echoed by the reply; in RAFT frames: the store that sends it
               region_id    8   the Raft group that must handle it; 0 = the node's manifest (group 0)

A frame is at most FRAME_BYTES_MAX long. A reader checks magic, version and length first, and replies to an invalid
frame with a typed error. The connection remains open.
"""

from collections.abc import Iterator
from enum import IntEnum
from struct import Struct
from typing import Final

import msgspec

from nokv.proto.ids import U64_MAX

MAGIC: Final = b"NK"
VERSION: Final = 1
HEADER: Final = Struct(">2sBBIIIQQ")
HEADER_BYTES: Final = HEADER.size
FRAME_BYTES_MAX: Final = 64 << 20
"""Longest frame, in bytes. A write has at most 16 MiB and a Raft append at most 1 MiB. The limit is higher than both,
because a single log entry may exceed the limit of an append, and cannot be divided among frames.
"""
LOW_PRIORITY: Final = 1 << 31
"""This bit of `deadline_ms` gives a read or write a lower priority than other requests."""
DRAINS: Final = 1 << 30
"""This bit of `deadline_ms` marks a write that helps to remove data. Such a write may use the reserved space when a
quota or disk is full (nokv.access.draining).
"""
PASSES: Final = 1 << 29
"""This bit of `deadline_ms` marks a request of a job that passes through each region once, such as a drop. Its work is
not the load of a region (nokv.workers.metrics.load_watch). Followers find the bit in the header of the logged frame.
"""
TRACE_MASK: Final = 0xFFFFFFFF
"""Trace ids have 32 bits. If two calls have the same id, the times of their log lines tell them apart."""
encode_body: Final = msgspec.msgpack.Encoder().encode
"""Encodes any message of nokv.proto as the body of a frame."""

DECODE_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
"""Exceptions that decoding an invalid body can raise. A body is invalid if it has a wrong shape, a text with invalid
UTF-8, or arrays that are nested too deeply."""

assert HEADER_BYTES == 32


class Kind(IntEnum):
    """Type of a frame's body. The values of this enum must not change. The range of a value decides who may send the
    kind: clients, other stores or local processes (see `Plane`)."""

    # -- any plane: 1..15
    HELLO = 1
    PING = 2
    OK = 3
    """Reply: the body is the result type of the request's kind."""
    ERROR = 4
    """Reply: the body is an errors.ErrorDetail."""

    # -- client plane, region's leader: 16..47
    KV_GET = 16
    KV_BATCH_GET = 17
    KV_SCAN = 18
    KV_ONE_PHASE = 19
    KV_PREWRITE = 20
    KV_COMMIT = 21
    KV_BATCH_ROLLBACK = 22
    KV_RESOLVE_LOCK = 23
    KV_CHECK_TXN_STATUS = 24
    KV_TXN_HEARTBEAT = 25
    KV_ATOMIC = 26
    KV_DELETE_RANGE = 27
    KV_GC = 28
    KV_CHANGES = 29
    KV_AWAIT_CHANGE = 30
    """Answered when a key of a range changes, or after a time (changes.AwaitChangeRequest)."""
    KV_RESERVE = 31
    """Answered when contended keys are free for the caller, or after a time (reservations.ReserveRequest)."""
    KV_AWAIT_UNLOCK = 32
    """Answered when a lock has ended, or after a time (reservations.AwaitUnlockRequest)."""
    KV_ONE_PHASE_PREFETCHED = 33
    """Like KV_ONE_PHASE, but the region's leader requests a new timestamp from the oracle for the write
    (kv.STAMPED_KINDS)."""
    KV_ATOMIC_PREFETCHED = 34
    """Like KV_ATOMIC, but the region's leader requests a new timestamp from the oracle for the write."""
    KV_EXTENDED_ONE_PHASE = 35
    KV_PREWRITE_UPDATES = 36
    KV_REFRESH = 37
    KV_CONDITIONAL_WRITE = 38
    KV_SEQUENCE = 39
    KV_LOOKUP = 40
    KV_LEASED_WRITE = 41
    """KV_CONDITIONAL_WRITE with conditions on keys of other regions, which the leader checks against values that those
    regions have promised not to change (kv.ValueLease)."""
    KV_COORDINATED = 42
    """A small commit over several regions, which the leader of its primary coordinates (coordination.py)."""
    KV_CHECKED_PREWRITE = 43

    # -- client plane, control and administration: 48..79. Region id 0 addresses the manifest. TRANSFER_LEADER,
    # REPLICA_HASH, SPLIT_REGION, CHANGE_PEERS and MERGE_REGION go to a worker if they name a data region.
    TSO = 48
    ROUTES = 49
    STATUS = 50
    ALLOC_IDS = 51
    TRANSFER_LEADER = 52
    CHAOS = 53
    REPLICA_HASH = 54
    HOLD_SAFE_POINT = 55
    """Keeps old versions that reads at a timestamp need, for a limited time. Group 0's leader replies."""
    SPLIT_REGION = 56
    """Sent to the region's leader: splits the region."""
    CHANGE_PEERS = 57
    """Sent to the region's leader: adds, promotes or removes replicas."""
    MERGE_REGION = 58
    """Sent to the leader of the region that is merged into its neighbour."""
    SCRUB = 62
    """Sent to a store's manifest, which passes it on: makes the workers of the node begin a scrub."""
    COMPACT = 63
    """Sent to a store's manifest: makes the workers of the node return free disk space."""

    JOIN = 64
    """A node without data asks to become a store. Group 0's leader answers JOIN, STORE_LIST and DECOMMISSION."""
    STORE_LIST = 65
    DECOMMISSION = 66
    READMIT_STORE = 67
    """A store whose disk was reverted to an earlier state asks whether it may return."""

    OPERATIONS = 68
    """Requests the scheduler operations. Group 0's leader answers OPERATIONS and SCHEDULERS."""
    SCHEDULERS = 69
    PREPARE_LOAD = 70
    """Sent to group 0's leader: creates and places the regions for a bulk load."""
    RAISE_FORMAT = 71
    """Sent to group 0's leader: raises the data format of the cluster."""

    MOVE_WORKER = 72
    """Sent to a store's manifest: moves the store's replica of a region to another worker of the node."""

    SETTINGS = 73
    """Sent to a store's manifest: requests the settings that the node uses."""
    CHANGE_SETTINGS = 74
    """Sent to group 0's leader: changes settings of the cluster."""

    ACCESS = 76
    """Requests users and roles. Group 0's leader answers ACCESS and CHANGE_ACCESS."""
    CHANGE_ACCESS = 77
    NOTE = 78

    # -- peer plane: 94..111, one-way; a node replies on the same connection only if the sender wanted to reach another
    # node (control.PeerHello)
    PEER_RELAY = 94
    """A request of a coordinator to the leader of another region, or its reply (coordination.py)."""
    PEER_SCRUB = 95
    """Compares the replicas of a region (replication/scrub.py)."""
    RAFT = 96
    PEER_TSO = 97
    """A region leader, or a manifest for it, requests a timestamp from group 0's leader."""
    PEER_TSO_GRANT = 98
    STORE_HEARTBEAT = 99
    SNAPSHOT_CHUNK = 100
    SNAPSHOT_ACK = 101
    PEER_TXN_STATUS = 102
    """A region leader asks for the outcome of the transaction of an old lock; sent to the region of the transaction's
    primary key. A leader also uses this kind to ask for a lease on a key.
    """
    PEER_TXN_STATUS_REPLY = 103
    PEER_IDS = 104
    """A region leader, or a manifest for it, requests ids from group 0's leader."""
    PEER_IDS_GRANT = 105
    PEER_REMOVED = 106
    """Tells a replica that its region has removed it."""
    PEER_MERGE = 107
    """The leader of a region that is to be merged asks the region's other stores whether they can merge. The stores
    reply with the same kind."""

    OPERATION_STEP = 108
    """Group 0's leader asks a region's leader, or a store's manifest, to carry out a step of an operation."""
    OPERATION_OUTCOME = 109

    STORE_REMOVED = 110
    """Tells a store that it has left the cluster."""

    GROUP_HEARTBEATS = 111
    """Heartbeats of all groups of a worker, to all workers of another store (region id EVERY_WORKER)."""

    # -- inside a node, ipc only: 112..127
    REGISTER = 112
    ASSIGN = 113
    ROUTING = 114
    WORKER_HEARTBEAT = 115
    ROUTER_STATS = 116
    STORES = 117
    DRAIN = 118
    DRAINED = 119
    SAFE_POINTS = 120
    NEW_REGIONS = 121
    """A worker tells the router which regions it has just split off (region_changes.NewRegions)."""
    MOVE = 122
    """Moves a replica between workers of the node (moves.py)."""
    UNREAD_REPLIES = 123
    """A router tells the workers which clients have too many unread replies (memory.py)."""
    DAMAGE = 124
    """The report of a worker with damaged files, or the manifest's order to it (repairs.py)."""
    LOCK_MET = 125
    """A router tells a region's leader that a lock blocks a user who cannot resolve the lock's transaction.

    The frame has no body.
    """
    COMPACTION = 126
    """A request for a compaction to a worker, or its report to the manifest (compaction.py)."""

    # -- only in the logs of regions: from 128
    KV_LEASE = 128
    """A region's leader locks a key for a value lease (kv.LeaseCommand)."""


class Plane(IntEnum):
    """The origin of a message. The three planes have different levels of trust."""

    CLIENT = 0
    PEER = 1
    LOCAL = 2


class FrameError(ValueError):
    """The bytes are not a frame of this protocol.

    `theirs` is the version byte, if the frame has another protocol version.
    """

    def __init__(self, reason: str, *, theirs: int | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.theirs = theirs


def plane_allows(plane: Plane, kind: int) -> bool:
    """Whether `kind` is allowed on `plane`. A client can never send Raft messages, and another store can never read
    data."""
    if plane is Plane.CLIENT:
        return kind == Kind.HELLO or kind == Kind.PING or 16 <= kind < 80
    if plane is Plane.PEER:
        return kind == Kind.HELLO or 94 <= kind < 112
    return True


def trace_text(trace: int) -> str:
    """A trace id as text for hooks, errors and log lines. Clients and nodes use the same text. "" means no trace id."""
    return f"{trace & TRACE_MASK:08x}" if trace else ""


def encode(kind: int, request_id: int, region_id: int, body: bytes = b"", *, deadline_ms: int = 0) -> bytes:
    """One frame as bytes. `deadline_ms` is the remaining time of a request in milliseconds, 0 if it has none."""
    assert len(body) <= FRAME_BYTES_MAX - HEADER_BYTES
    return HEADER.pack(MAGIC, VERSION, kind, 0, len(body), deadline_ms, request_id, region_id) + body


class Frame:
    """A decoded header and the position of the frame in its message. `body` copies the body."""

    __slots__ = (
        "deadline_ms",
        "drains",
        "end",
        "has_low_priority",
        "kind",
        "message",
        "passes",
        "region_id",
        "request_id",
        "start",
        "trace",
    )

    def __init__(
        self,
        message: bytes,
        start: int,
        end: int,
        kind: int,
        deadline_ms: int,
        request_id: int,
        region_id: int,
        trace: int,
    ) -> None:
        self.message = message
        self.start = start
        self.end = end
        self.kind = kind
        self.has_low_priority = deadline_ms > LOW_PRIORITY
        self.drains = deadline_ms & DRAINS != 0
        self.passes = deadline_ms & PASSES != 0
        self.deadline_ms = deadline_ms % PASSES
        self.request_id = request_id
        self.region_id = region_id
        self.trace = trace

    @property
    def body(self) -> bytes:
        """The body's bytes."""
        return self.message[self.start + HEADER_BYTES : self.end]

    @property
    def whole(self) -> bytes:
        """Header and body as bytes."""
        return self.message[self.start : self.end]

    def with_kind(self, kind: int, body: bytes | None = None) -> Frame:
        """A copy of the frame that has another kind, and possibly another body.

        The copy loses LOW_PRIORITY, so call this method only after the worker has scheduled the request
        (nokv.workers.fairness). The copy keeps DRAINS in its attribute `drains`, but not in its encoded header.
        """
        body = self.body if body is None else body
        size = HEADER_BYTES + len(body)
        deadline_ms = self.deadline_ms | PASSES * self.passes
        header = HEADER.pack(MAGIC, VERSION, kind, self.trace, len(body), deadline_ms, self.request_id, self.region_id)
        deadline_ms |= DRAINS * self.drains
        return Frame(header + body, 0, size, kind, deadline_ms, self.request_id, self.region_id, self.trace)


def split(message: bytes) -> Iterator[Frame]:
    """Yield the frames of one message in order.

    Raises:
        FrameError: the message has an invalid frame. The frames before the invalid one have already been yielded.
    """
    at = 0
    size = len(message)
    while at < size:
        if size - at < HEADER_BYTES:
            raise FrameError(f"the frame header is cut short: {size - at} of {HEADER_BYTES} bytes")
        magic, version, kind, trace, body_bytes, deadline_ms, request_id, region_id = HEADER.unpack_from(message, at)
        if magic != MAGIC:
            raise FrameError(f"bad magic {magic!r}: this is not a NoKV frame")
        if version != VERSION:
            raise FrameError(f"the frame has protocol version {version} instead of {VERSION}", theirs=version)
        end = at + HEADER_BYTES + body_bytes
        if end > size:
            raise FrameError(f"the frame body is cut short: {size - at - HEADER_BYTES} of {body_bytes} bytes")
        yield Frame(message, at, end, kind, deadline_ms, request_id, region_id, trace)
        at = end


assert HEADER.unpack(HEADER.pack(MAGIC, VERSION, 1, 0, 0, 0, U64_MAX, U64_MAX))[6] == U64_MAX
