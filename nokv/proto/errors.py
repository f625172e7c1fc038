"""The typed errors with which nodes refuse requests, each with its remedy. The type of the error tells the caller what
to do next. Most texts are only for humans. But clients compare some values of `reason` with constants of this package,
so the texts of these constants must not change.

Every error has a remedy. A new type is added only if some caller must react differently. Tags must not change. The
exceptions of the client library (nokv.client.errors) are created from these errors.
"""

from enum import Enum
from typing import Final, get_args

import msgspec
from msgspec import Struct

from nokv.proto.ids import PeerId, RegionId, StoreId, Ts
from nokv.proto.region import Region


class Remedy(Enum):
    """What the caller of a refused request should do."""

    REROUTE = "refresh the region's leader or range and send it again"
    BACK_OFF = "wait and send it again"
    RESOLVE = "resolve the lock's transaction, then send it again"
    RETRY_SAME = "the outcome is unknown: send it again with the same start_ts to get it"
    RETRY_TXN = "nothing was written: restart the transaction with a new start_ts"
    FAIL = "sending it again cannot help"


# ---- routing: the request was sent to the wrong replica. Nothing was written. ---------------------------------------


class NotLeader(Struct, array_like=True, frozen=True, tag=1):
    """This replica is not the leader of the region. If the ids are 0, the node does not know the leader."""

    region_id: RegionId
    leader_store: StoreId = StoreId(0)
    leader_peer: PeerId = PeerId(0)


class EpochNotMatch(Struct, array_like=True, frozen=True, tag=2):
    """The caller has an outdated view of the region.

    `regions` has the current regions in the range, as far as this node knows them. The tuple is empty if the node has
    no replica of the region.
    """

    region_id: RegionId
    regions: tuple[Region, ...] = ()


class StaleCommand(Struct, array_like=True, frozen=True, tag=3):
    """The epoch of the region has changed between the check of the command and its commit, so the command had no
    effect."""

    region_id: RegionId


# ---- load and shutdown: nothing was written. ------------------------------------------------------------------------


class ServerIsBusy(Struct, array_like=True, frozen=True, tag=4):
    """A bounded queue is full, or a part of the node is not ready. `reason` names the queue or the part.

    `key` is set if only this key of the request has to wait. It is empty if all keys have to wait, or if the node does
    not know which keys do.
    """

    reason: str
    retry_after_ms: int = 10
    key: bytes = b""


class DeadlineExceeded(Struct, array_like=True, frozen=True, tag=5):
    """The deadline of the request passed before it was proposed or evaluated. Nothing was written."""

    where: str


class DiskFull(Struct, array_like=True, frozen=True, tag=6):
    """The store's disk is (nearly) full. Writes are refused, and reads and deletes are served. Writes are accepted
    again when `needed_bytes` are free. Deleted data frees disk space only after garbage collection and a compaction."""

    store_id: StoreId
    free_bytes: int
    needed_bytes: int


class ShuttingDown(Struct, array_like=True, frozen=True, tag=7):
    """The node is shutting down and transfers its leaderships."""

    store_id: StoreId


class ChangeRefused(Struct, array_like=True, frozen=True, tag=9):
    """A change of the region's replicas is refused, for now or for good.

    `code` is a region_changes.ChangeRefusalReason.
    """

    region_id: RegionId
    code: int
    reason: str


class StoreRefused(Struct, array_like=True, frozen=True, tag=10):
    """A store may not join, leave or stay as requested. `code` is a stores.StoreRefusalReason."""

    store_id: StoreId
    code: int
    reason: str


# ---- unknown outcome ------------------------------------------------------------------------------------------------


class OutcomeUnknown(Struct, array_like=True, frozen=True, tag=8):
    """The command was proposed, but this replica lost the leadership, or the deadline passed, before the outcome was
    known."""

    region_id: RegionId


# ---- invalid requests: nothing was written, and a retry cannot succeed. ---------------------------------------------


class InvalidArgument(Struct, array_like=True, frozen=True, tag=16):
    """A field of the request is wrong."""

    field: str
    reason: str


class MalformedFrame(Struct, array_like=True, frozen=True, tag=17):
    """The bytes are not a frame, or the body does not match its kind."""

    reason: str


class ProtocolMismatch(Struct, array_like=True, frozen=True, tag=18):
    """The other side uses another protocol version."""

    ours: int
    theirs: int


class UnknownKind(Struct, array_like=True, frozen=True, tag=19):
    """The kind of the request is unknown, or clients may not send it."""

    kind: int


class LimitExceeded(Struct, array_like=True, frozen=True, tag=20):
    """A documented limit is exceeded. `what` is its name, which is that of its setting if it has one."""

    what: str
    limit: int
    actual: int


class EntryTooLarge(Struct, array_like=True, frozen=True, tag=21):
    """The write does not fit into one Raft entry."""

    region_id: RegionId
    limit_bytes: int
    actual_bytes: int


class DuplicateRequest(Struct, array_like=True, frozen=True, tag=22):
    """A request with this id is still pending on the same connection."""

    request_id: int


class ClusterMismatch(Struct, array_like=True, frozen=True, tag=23):
    """The other side belongs to another cluster."""

    ours: int
    theirs: int


class ServerFault(Struct, array_like=True, frozen=True, tag=24):
    """The node found an internal fault, such as a value that fails its checksum. The log of the node
    has the details."""

    code: str
    message: str


class FormatTooLow(Struct, array_like=True, frozen=True, tag=25):
    """The request needs a data format that the cluster does not have (nokv.proto.formats).

    The error is final if it names the stores that prevent the higher format: `outdated` stores do not know the format,
    and `silent` stores send no heartbeats. No node of this version fills `holding`.
    """

    needed: int
    outdated: tuple[StoreId, ...] = ()
    silent: tuple[StoreId, ...] = ()
    holding: tuple[StoreId, ...] = ()


# ---- transactions ---------------------------------------------------------------------------------------------------


class KeyIsLocked(Struct, array_like=True, frozen=True, tag=32):
    """Another transaction has locked the key. `kind` is the kv.MutationOp of the lock."""

    key: bytes
    primary: bytes
    start_ts: Ts
    ttl_ms: int
    kind: int
    min_commit_ts: Ts
    txn_size: int = 0


class WriteConflict(Struct, array_like=True, frozen=True, tag=33):
    """The key has a newer commit than `start_ts`, or this transaction was rolled back on it (conflict_commit_ts 0)."""

    key: bytes
    primary: bytes
    start_ts: Ts
    conflict_start_ts: Ts
    conflict_commit_ts: Ts


class AlreadyExists(Struct, array_like=True, frozen=True, tag=34):
    """An insert, or a check that a key has no value, found a value."""

    key: bytes


class LockNotFound(Struct, array_like=True, frozen=True, tag=35):
    """A commit was refused, because the transaction has no lock on the key and has not committed it."""

    key: bytes
    start_ts: Ts


class RolledBack(Struct, array_like=True, frozen=True, tag=36):
    """A commit was refused, because the transaction was rolled back on the key."""

    key: bytes
    start_ts: Ts


class AlreadyCommitted(Struct, array_like=True, frozen=True, tag=37):
    """A rollback was refused, because the transaction is committed on the key."""

    key: bytes
    start_ts: Ts
    commit_ts: Ts


class CommitTsTooLow(Struct, array_like=True, frozen=True, tag=38):
    """A commit was refused, because its timestamp is at or below start_ts, or is below the lock's min_commit_ts."""

    key: bytes
    start_ts: Ts
    commit_ts: Ts
    min_commit_ts: Ts


class TxnNotFound(Struct, array_like=True, frozen=True, omit_defaults=True, tag=39):
    """A heartbeat found no lock of the transaction, or a status request found no record of it at all.

    `withheld` says that the status was not checked at all. The node withholds the check if the sender may only read the
    key, because a check can roll the transaction back. Clients of all versions then wait for the lock.
    """

    primary: bytes
    start_ts: Ts
    withheld: bool = False


class SnapshotTooOld(Struct, array_like=True, frozen=True, tag=40):
    """The read timestamp is below the safe point of garbage collection."""

    ts: Ts
    safe_point: Ts


class TypeMismatch(Struct, array_like=True, frozen=True, tag=41):
    """An atomic operation found a value of the wrong type: `add` on a value that is no integer, or an overflow."""

    key: bytes
    reason: str


class ReadConflict(Struct, array_like=True, frozen=True, tag=42):
    """A key that the transaction has read, alone or in a range, has changed since `start_ts`.

    `conflict_commit_ts` is 0 if the change is that the value has expired.
    """

    key: bytes
    start_ts: Ts
    conflict_commit_ts: Ts = Ts(0)


class OutOfBounds(Struct, array_like=True, frozen=True, tag=43):
    """Adding `n` to the key's `value` would pass `bound`."""

    key: bytes
    value: int
    n: int
    bound: int


ErrorDetail = (
    NotLeader
    | EpochNotMatch
    | StaleCommand
    | ServerIsBusy
    | DeadlineExceeded
    | DiskFull
    | ShuttingDown
    | ChangeRefused
    | StoreRefused
    | OutcomeUnknown
    | InvalidArgument
    | MalformedFrame
    | ProtocolMismatch
    | UnknownKind
    | LimitExceeded
    | EntryTooLarge
    | DuplicateRequest
    | ClusterMismatch
    | ServerFault
    | FormatTooLow
    | KeyIsLocked
    | WriteConflict
    | AlreadyExists
    | LockNotFound
    | RolledBack
    | AlreadyCommitted
    | CommitTsTooLow
    | TxnNotFound
    | SnapshotTooOld
    | TypeMismatch
    | ReadConflict
    | OutOfBounds
)

REMEDY: Final[dict[type, Remedy]] = {
    NotLeader: Remedy.REROUTE,
    EpochNotMatch: Remedy.REROUTE,
    StaleCommand: Remedy.REROUTE,
    ServerIsBusy: Remedy.BACK_OFF,
    DeadlineExceeded: Remedy.FAIL,  # a client whose call has time left still sends it again, with a new deadline
    DiskFull: Remedy.BACK_OFF,
    ShuttingDown: Remedy.REROUTE,
    ChangeRefused: Remedy.FAIL,
    StoreRefused: Remedy.FAIL,
    OutcomeUnknown: Remedy.RETRY_SAME,
    InvalidArgument: Remedy.FAIL,
    MalformedFrame: Remedy.FAIL,
    ProtocolMismatch: Remedy.FAIL,
    UnknownKind: Remedy.FAIL,
    LimitExceeded: Remedy.FAIL,
    EntryTooLarge: Remedy.FAIL,
    DuplicateRequest: Remedy.FAIL,
    ClusterMismatch: Remedy.FAIL,
    ServerFault: Remedy.FAIL,
    FormatTooLow: Remedy.BACK_OFF,
    KeyIsLocked: Remedy.RESOLVE,
    WriteConflict: Remedy.RETRY_TXN,
    AlreadyExists: Remedy.FAIL,
    LockNotFound: Remedy.FAIL,
    RolledBack: Remedy.RETRY_TXN,
    AlreadyCommitted: Remedy.FAIL,
    CommitTsTooLow: Remedy.FAIL,
    TxnNotFound: Remedy.FAIL,
    SnapshotTooOld: Remedy.FAIL,
    TypeMismatch: Remedy.FAIL,
    ReadConflict: Remedy.RETRY_TXN,
    OutOfBounds: Remedy.FAIL,
}
assert set(REMEDY) == set(get_args(ErrorDetail)), "every refusal has a remedy"

_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(ErrorDetail)


def encode_error(detail: ErrorDetail) -> bytes:
    """The body of a Kind.ERROR frame."""
    return _encoder.encode(detail)


def decode_error(body: bytes) -> ErrorDetail:
    """The detail in the body of a Kind.ERROR frame.

    Raises:
        msgspec.DecodeError: the bytes are no known detail.
    """
    detail: ErrorDetail = _decoder.decode(body)
    return detail


def tag_of(refusal: Struct | type[Struct]) -> int:
    """The tag of an error or of its type."""
    tag = refusal.__struct_config__.tag
    assert isinstance(tag, int)
    return tag
