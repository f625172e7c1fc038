"""Scheduler operations: changes of regions that group 0's leader plans, such as moving a replica. The region's own
leader makes each change; group 0's leader only requests it and watches the result.

A step of an operation contains an ordinary client request. So schedulers can do exactly what an administrator can do.
Steps may be lost or arrive twice, so they are repeated until their effect is visible. nokv.control decides what to do,
and nokv.workers.region_changes executes the steps.
"""

from enum import IntEnum
from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.ids import RegionId, StoreId, WorkerId

UNKNOWN_BYTES: Final = -1
"""Size of a region that its leader has not reported."""


class RegionLoad(Struct, array_like=True, frozen=True, gc=False):
    """The load of one replica, which its worker measures and averages over a few seconds.

    `cost_us_per_s` is the CPU time of the worker for this replica. Only leaders fill the fields after `leads`.
    """

    region_id: RegionId
    worker_id: WorkerId
    cost_us_per_s: float = 0.0
    leads: bool = False
    reads_per_s: float = 0.0
    writes_per_s: float = 0.0
    size_bytes: int = UNKNOWN_BYTES
    """Bytes of keys and values of all versions."""
    keys: int = 0
    """Keys with at least one version. A deleted key counts until garbage collection removes it."""
    middle_key: bytes = b""
    """About half of the bytes are below this key. The key is empty if no such key was found."""
    load_key: bytes = b""
    """About half of the requests are for keys below this key.

    The key is empty if there are too few requests, or nearly all are for one key.
    """
    role_bytes: tuple[tuple[str, int], ...] = ()
    """For each role with a storage quota: its name, and the part of `size_bytes` that lies under the role's
    prefixes."""
    served_per_s: tuple[float, ...] = ()
    """The rates of keys read, ranges read, and keys committed; empty if unknown.

    A split can change the number of requests, but does not change these rates.
    """
    multi_key_percent: int = 0
    """The share of the calls that need several keys. After a split, such a call may need two regions."""
    multi_partition_percent: int = 100
    """The share of the calls that need several partitions of a table, which a split between partitions could separate.
    """
    hot_partition: bytes = b""
    """The first key of a partition that gets most of the requests, but not all. Empty if there is none."""
    live: tuple[int, int] | None = None
    """An estimate of `size_bytes` and `keys` without old versions and deleted keys. None unless a partition, a queue
    or a whole table fills the region."""
    copied_bytes: int = 0
    """The bytes that the running snapshots and moves of this replica have sent so far.

    Followers fill this field too.
    """
    filled_learners: int = 0
    """The number of learners that have received the region's data."""


class OperationKind(IntEnum):
    """Type of an operation."""

    TRANSFER_LEADER = 1
    SPLIT = 2
    MERGE = 3
    REPLACE_PEER = 4
    REMOVE_PEER = 5
    MOVE_WORKER = 6
    ADD_PEER = 7


class OperationState(IntEnum):
    """State of an operation."""

    QUEUED = 0
    """The operation waits for other operations."""
    RUNNING = 1
    """The steps of the operation are requested one after the other."""
    DONE = 2
    """All steps of the operation have taken effect."""
    CANCELLED = 3
    """The operation is no longer possible, or was refused permanently."""
    TIMED_OUT = 4
    """The operation took too long. Completed steps remain in effect."""


class OperationStatus(Struct, array_like=True, frozen=True):
    """The status of an operation at group 0's leader. Ages are in milliseconds."""

    id: int
    kind: OperationKind
    region_id: RegionId
    state: OperationState
    scheduler: str
    why: str
    """The observation that made the scheduler plan the operation."""
    plan: tuple[str, ...]
    """Descriptions of the operation's steps."""
    at: int
    """Number of finished steps."""
    waiting: str
    """The reason why the operation waits or has ended."""
    age_ms: int
    ended_ms: int = 0
    """Duration of the operation, or 0 while it is running."""
    last_failure: str = ""
    """The reason of the last failed attempt of a step, or empty."""


class SchedulerStatus(Struct, array_like=True, frozen=True):
    """The status of a scheduler: whether it is on, and how many operations it has planned since this leader was
    elected."""

    name: str
    on: bool
    configured: bool
    """The value of `on` in the configuration. A new leader starts with this value."""
    wanted: int = 0
    about: str = ""


class QueueStatus(Struct, array_like=True, frozen=True):
    """Counts since this leader was elected.

    `dropped` counts the plans that were dropped because the queue was full. `doubled` counts the plans that were
    dropped because the region already had such an operation.
    """

    queued: int = 0
    running: int = 0
    offered: int = 0
    begun: int = 0
    done: int = 0
    cancelled: int = 0
    timed_out: int = 0
    dropped: int = 0
    doubled: int = 0
    cooling: int = 0
    """Number of queued operations that wait because their region had an operation of the same type a moment ago."""


class MissingReplicas(Struct, array_like=True, frozen=True):
    """Regions that lack replicas for the same reason."""

    regions: int
    region_ids: tuple[RegionId, ...]
    """The first few of these regions."""
    reason: str
    remedy: str = ""
    """What an administrator must do. Empty if the cluster adds the replicas by itself."""

    def describe(self) -> str:
        """The regions and the reason as a text, such as "regions 4, 7 and 20 more: the scheduler repair is off"."""
        more = self.regions - len(self.region_ids)
        listed = ", ".join(map(str, self.region_ids)) + (f" and {more} more" if more else "")
        return f"region{'s' if self.regions > 1 else ''} {listed}: {self.reason}"


class CopyProgress(Struct, frozen=True):
    """How far the copies of new replicas have come. The sizes are estimates."""

    replicas: int
    """The number of replicas that are being copied, or wait for their copy."""
    done_bytes: int
    left_bytes: int
    left_ms: int | None
    """An estimate of the remaining time. None while the copies make no progress."""


class Replication(Struct, array_like=True, frozen=True):
    """The voters that a node wants for the stores that it knows. Only the leader of group 0 fills `missing` and
    `copies`."""

    staying: tuple[StoreId, ...]
    leaving: tuple[StoreId, ...]
    replicas: int
    """The node's `schedule.replicas`."""
    region_voters: int
    control_voters: int
    """The numbers of voters that each region and group 0 should have on the staying stores."""
    missing: tuple[MissingReplicas, ...] = ()
    copies: CopyProgress | None = None


class OperationsRequest(Struct, array_like=True, frozen=True):
    """Ask group 0's leader for running operations, and for the newest `history` operations that have ended."""

    history: int = 32


class OperationsReply(Struct, array_like=True, frozen=True):
    """Running operations first, ordered by id."""

    operations: tuple[OperationStatus, ...]
    queue: QueueStatus
    missing: tuple[MissingReplicas, ...] = ()
    """Why regions lack replicas."""


class SchedulersRequest(Struct, array_like=True, frozen=True):
    """Ask group 0's leader for its schedulers.

    `name` names a scheduler to switch on or off. The switch lasts until group 0 gets a new leader.
    """

    name: str = ""
    on: bool = False


class SchedulersReply(Struct, array_like=True, frozen=True):
    """All schedulers, by name."""

    schedulers: tuple[SchedulerStatus, ...]


# ---- bulk loads -----------------------------------------------------------------------------------------------------

LOAD_STARTS_MAX: Final = 1024
"""Maximum number of keys in a PrepareLoadRequest. The regions of a larger restore are split further by size."""
LOAD_HOLD_MS: Final = 60_000
"""How long the regions of a PrepareLoadRequest are protected from merges, so that the load has time to fill them."""


def stored_bytes(keys: int, key_bytes: int, value_bytes: int) -> int:
    """Estimate how many bytes these key-value pairs add to the size of a region.

    The key of a record has a marker after every 8 bytes, padding and a timestamp. A value of more than 255 bytes needs
    a second record (nokv.mvcc.records).
    """
    records = 2 if value_bytes > 255 * keys else 1
    return records * (key_bytes * 9 // 8 + 13 * keys) + value_bytes + 9 * keys


class PrepareLoadRequest(Struct, array_like=True, frozen=True):
    """Ask group 0's leader for regions that begin at `starts`, placed where the least data is. A repeated request
    returns the progress and protects the regions from merges for another LOAD_HOLD_MS. A request without keys only asks
    for the size of regions."""

    starts: tuple[bytes, ...] = ()


class PrepareLoadReply(Struct, array_like=True, frozen=True):
    """The size of regions for a bulk load, and the progress of their preparation.

    `region_bytes` and `region_keys` say how much a load should write into one region. They are 0 if the cluster does
    not split regions. `pending` counts the requested regions that do not exist yet, or may still move. A region that
    holds a partition, a queue or a whole table may have `structure_regions` times this size.
    """

    region_bytes: int = 0
    region_keys: int = 0
    pending: int = 0
    structure_regions: int = 1

    def share_of(self, keys: int, key_bytes: int, value_bytes: int) -> float:
        """The share of a region that pairs fill, by the size of their keys and values. 0 if regions are not split."""
        if not self.region_bytes or not self.region_keys:
            return 0.0
        return max(stored_bytes(keys, key_bytes, value_bytes) / self.region_bytes, keys / self.region_keys)


# ---- between stores, one-way ----------------------------------------------------------------------------------------


class OperationStep(Struct, array_like=True, frozen=True):
    """Group 0's leader asks another store to execute a client request. The reply to the request is sent to `store_id`.

    The frame header has the region id, or 0 for the store's manifest. `number` identifies the operation and its step,
    and is returned with the result.
    """

    store_id: StoreId
    number: int
    kind: int
    body: bytes
    region_id: RegionId = RegionId(0)
    """The region that the step changes. The field is set even if the region id in the header is 0."""


class OperationOutcome(Struct, array_like=True, frozen=True):
    """The reply to a step's request: `kind` is OK or ERROR, `body` as for a client."""

    number: int
    kind: int
    body: bytes


decode_step: Final = msgspec.msgpack.Decoder(OperationStep).decode
decode_outcome: Final = msgspec.msgpack.Decoder(OperationOutcome).decode
