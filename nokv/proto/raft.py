"""The format of Raft messages, log entries, configuration changes and snapshot chunks on sockets and disks. The Raft
core, the log and the transport share these types, so none of them needs a separate codec.

- Numbers are 0 for "none" and below 2**63. Decoding checks this range, so a sum of two numbers fits into 64 bits. The
  ids of the local storage threads lie outside the range, so a message from a socket cannot claim to come from such a
  thread.
- Enum values must not change.

Snapshot chunks: a lagging replica receives the state of its region in chunks, numbered from 0. Each acknowledgement has
the number of the next chunk that the receiver needs. After an acknowledgement, the sender may send up to
a window of chunks from the acknowledged number on, and forgets all earlier ones. nokv.storage.snapshot makes the
chunks, nokv.workers.snapshots sends them.
"""

from enum import IntEnum
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from nokv.proto.ids import LogIndex, PeerId, Term
from nokv.proto.region import Region

NUMBER_MAX: Final = (1 << 63) - 1
"""Largest term, index or peer id that is accepted from a peer."""

_RANGE: Final = Meta(ge=0, le=NUMBER_MAX)
TermField = Annotated[Term, _RANGE]
IndexField = Annotated[LogIndex, _RANGE]
PeerField = Annotated[PeerId, _RANGE]

NO_PEER: Final = PeerId(0)
NO_TERM: Final = Term(0)
NO_INDEX: Final = LogIndex(0)


class EntryType(IntEnum):
    """Type of an entry's data. The values of this enum are on disks, so they must not change."""

    NORMAL = 0
    """Data of the *owner*, the code that uses the Raft core. The first entry of a new leader has no data."""
    CONF_CHANGE = 1
    """A ConfChange."""
    CONF_CHANGE_V2 = 2
    """A ConfChangeV2. Empty data ends a joint configuration."""


class MessageType(IntEnum):
    """Type of a message. The values of this enum are sent to other nodes, so they must not change."""

    HUP = 0
    BEAT = 1
    PROP = 2
    APP = 3
    APP_RESP = 4
    VOTE = 5
    VOTE_RESP = 6
    SNAP = 7
    HEARTBEAT = 8
    HEARTBEAT_RESP = 9
    UNREACHABLE = 10
    SNAP_STATUS = 11
    CHECK_QUORUM = 12
    TRANSFER_LEADER = 13
    TIMEOUT_NOW = 14
    READ_INDEX = 15
    READ_INDEX_RESP = 16
    PRE_VOTE = 17
    PRE_VOTE_RESP = 18
    STORAGE_APPEND = 19
    STORAGE_APPEND_RESP = 20
    STORAGE_APPLY = 21
    STORAGE_APPLY_RESP = 22
    FORGET_LEADER = 23


class ConfChangeType(IntEnum):
    """Change of one peer. The values of this enum are on disks, so they must not change."""

    ADD_VOTER = 0
    REMOVE = 1
    UPDATE = 2
    """No change for Raft: the entry only carries a `context` for the code that uses the Raft core."""
    ADD_LEARNER = 3


class Transition(IntEnum):
    """How a ConfChangeV2 changes the configuration. The values of this enum are on disks, so they must not change."""

    AUTO = 0
    """The change is made directly if at most one voter changes, and otherwise like JOINT_IMPLICIT."""
    JOINT_IMPLICIT = 1
    """The change goes through a joint configuration, which the leader leaves automatically."""
    JOINT_EXPLICIT = 2
    """The change goes through a joint configuration, which lasts until an empty ConfChangeV2 is proposed."""


class Entry(Struct, array_like=True, frozen=True, gc=False):
    """One log entry. Term and index together identify an entry."""

    term: TermField
    index: IndexField
    type: EntryType = EntryType.NORMAL
    data: bytes = b""


class HardState(Struct, array_like=True, frozen=True, gc=False):
    """State that must be durable before any message that depends on it is sent."""

    term: TermField = NO_TERM
    vote: PeerField = NO_PEER
    commit: IndexField = NO_INDEX


class ConfState(Struct, array_like=True, frozen=True, gc=False):
    """A configuration: the ids of each kind of peer, sorted. `voters_outgoing` is empty unless the configuration is
    joint."""

    voters: tuple[PeerField, ...] = ()
    learners: tuple[PeerField, ...] = ()
    voters_outgoing: tuple[PeerField, ...] = ()
    learners_next: tuple[PeerField, ...] = ()
    auto_leave: bool = False


class SnapshotMetadata(Struct, array_like=True, frozen=True, gc=False):
    """The last entry that a snapshot includes, and the configuration after it."""

    conf_state: ConfState = ConfState()
    index: IndexField = NO_INDEX
    term: TermField = NO_TERM


class Snapshot(Struct, array_like=True, frozen=True, gc=False):
    """The state after all entries up to `metadata.index`.

    The Raft core does not interpret `data`. An index of 0 means that there is no snapshot.
    """

    data: bytes = b""
    metadata: SnapshotMetadata = SnapshotMetadata()


class Message(Struct, array_like=True, frozen=True, gc=False):
    """A message to another replica, or to the replica's own storage threads. Fields that a message type does not use
    are 0.

    `index` and `log_term` identify the entry before `entries`. In a storage append, `term`, `vote` and `commit` are the
    hard state to save (all 0: none), and `responses` must be delivered when this state is durable.
    """

    type: MessageType
    to: PeerField = NO_PEER
    sender: PeerField = NO_PEER
    term: TermField = NO_TERM
    log_term: TermField = NO_TERM
    index: IndexField = NO_INDEX
    entries: tuple[Entry, ...] = ()
    commit: IndexField = NO_INDEX
    vote: PeerField = NO_PEER
    snapshot: Snapshot | None = None
    reject: bool = False
    reject_hint: IndexField = NO_INDEX
    context: bytes = b""
    responses: tuple[Message, ...] = ()


class ConfChange(Struct, array_like=True, frozen=True, gc=False):
    """A change of one peer, in the older format."""

    type: ConfChangeType
    peer_id: PeerField
    context: bytes = b""

    def as_v2(self) -> ConfChangeV2:
        """Return the change in the general form."""
        return ConfChangeV2(changes=(ConfChangeSingle(self.type, self.peer_id),), context=self.context)


class ConfChangeSingle(Struct, array_like=True, frozen=True, gc=False):
    """The change of one peer."""

    type: ConfChangeType
    peer_id: PeerField


class ConfChangeV2(Struct, array_like=True, frozen=True, gc=False):
    """A change of any number of peers at once. A ConfChangeV2 without changes ends a joint configuration."""

    transition: Transition = Transition.AUTO
    changes: tuple[ConfChangeSingle, ...] = ()
    context: bytes = b""

    def as_v2(self) -> ConfChangeV2:
        """Return the change itself, which already has the general form."""
        return self

    @property
    def leaves_joint(self) -> bool:
        """Whether this change ends a joint configuration."""
        return self.transition is Transition.AUTO and not self.changes

    @property
    def enters_joint(self) -> bool:
        """Whether this change goes through a joint configuration."""
        return self.transition is not Transition.AUTO or len(self.changes) > 1

    @property
    def auto_leave(self) -> bool:
        """Whether the region leaves the joint configuration by itself, without another request."""
        return self.transition is not Transition.JOINT_EXPLICIT


_ENCODER: Final = msgspec.msgpack.Encoder()
_MESSAGE_DECODER: Final = msgspec.msgpack.Decoder(Message)
_CONF_CHANGE_DECODER: Final = msgspec.msgpack.Decoder(ConfChange)
_CONF_CHANGE_V2_DECODER: Final = msgspec.msgpack.Decoder(ConfChangeV2)


def encode_message(message: Message) -> bytes:
    """The body of a frame."""
    return _ENCODER.encode(message)


def decode_message(body: bytes | memoryview) -> Message:
    """The message in a frame's body. Raises msgspec.DecodeError for invalid bytes."""
    try:
        return _MESSAGE_DECODER.decode(body)
    except RecursionError as error:
        raise msgspec.DecodeError("messages nested too deeply") from error


def encode_conf_change(change: ConfChange | ConfChangeV2) -> tuple[EntryType, bytes]:
    """Type and data of the entry that carries a change. The end of a joint configuration is empty data."""
    if isinstance(change, ConfChange):
        return EntryType.CONF_CHANGE, _ENCODER.encode(change)
    return EntryType.CONF_CHANGE_V2, b"" if change == ConfChangeV2() else _ENCODER.encode(change)


def decode_conf_change(kind: EntryType, data: bytes) -> ConfChange | ConfChangeV2:
    """The change that an entry carries. Raises msgspec.DecodeError."""
    if kind is EntryType.CONF_CHANGE:
        return _CONF_CHANGE_DECODER.decode(data)
    assert kind is EntryType.CONF_CHANGE_V2, kind
    return _CONF_CHANGE_V2_DECODER.decode(data) if data else ConfChangeV2()


SNAPSHOT_WINDOW: Final = 4
"""Number of chunks without an acknowledgement that every receiver buffers. It is enough to keep sending during a round
trip."""
SNAPSHOT_WINDOW_MAX: Final = 32
"""Largest window that a receiver may offer. It is enough to keep sending while the receiver writes a checkpoint."""


class SnapshotHead(Struct, array_like=True, frozen=True):
    """Description of a snapshot, sent with chunk 0.

    `message` is the encoded Raft message to which the snapshot belongs.
    """

    message: bytes
    region: Region
    records: tuple[tuple[bytes, bytes], ...] = ()
    """Further records of the region in the column family META, with their keys."""


class SnapshotChunk(Struct, array_like=True, frozen=True):
    """One chunk.

    `checksum` is the CRC32C over all chunks up to this one. `last` says that this is the last chunk of the snapshot.
    """

    to_peer: PeerId
    sender: PeerId
    id: int
    number: int
    data: bytes
    checksum: int
    last: bool = False
    head: SnapshotHead | None = None


class SnapshotAck(Struct, array_like=True, frozen=True):
    """The receiver has all chunks below `wanted`.

    `refused` is the reason why the receiver does not accept the snapshot, or "" if it does. `window` says how many
    chunks from `wanted` on the sender may send.
    """

    to_peer: PeerId
    sender: PeerId
    id: int
    wanted: int
    refused: str = ""
    window: Annotated[int, Meta(ge=1, le=SNAPSHOT_WINDOW_MAX)] = SNAPSHOT_WINDOW


decode_chunk: Final = msgspec.msgpack.Decoder(SnapshotChunk).decode
decode_ack: Final = msgspec.msgpack.Decoder(SnapshotAck).decode
