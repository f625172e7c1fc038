"""Messages of the control plane, and messages between the processes of a node. From the messages of the control plane,
clients learn routes, workers learn their regions, and routers learn where to forward requests.

`ControlCommand` is the content of group 0's log, so its tags must not change. All other messages are not stored.
nokv.control has the rules of group 0, and nokv.manifest is the process that hosts the group.
"""

from typing import Any, Final

from msgspec import Struct, field

from nokv.proto.access import Freshness, RoleUsage
from nokv.proto.formats import FIRST_FORMAT, RaiseFormat
from nokv.proto.ids import ClusterId, Incarnation, LogIndex, PeerId, RegionId, StoreId, Term, Ts, WorkerId
from nokv.proto.kv import ValueLease
from nokv.proto.labels import NO_LABELS, Labels, Layout
from nokv.proto.placement.repairs import NO_NEEDS, RepairNeeds
from nokv.proto.placement.scheduling import RegionLoad
from nokv.proto.region import Region
from nokv.proto.replication.cluster_records import ChangeRecords, ClusterRecords
from nokv.proto.replication.scrub import ScrubStatus
from nokv.proto.stats import NodeStatus, NodeSummary, Problem, RouterStats, WorkerStats
from nokv.proto.stores import ChangeStore, FoundingReport, LogExtent, RegisterStore, StoreLocation, StoreStart
from nokv.proto.stores import StoreInfo as StoreInfo
from nokv.proto.vitals import StoreSpace

# ---- stores and routes ----------------------------------------------------------------------------------------------


class RegionRoute(Struct, array_like=True, frozen=True, gc=False):
    """A region and its leader, according to the sender. `leader_store` is 0 if the leader is unknown."""

    region: Region
    leader_store: StoreId = StoreId(0)
    cleared_ts: Ts = Ts(0)
    """The leader's `RegionStatus.cleared_ts`. The field is set only in store heartbeats."""
    leader_term: Term = Term(0)
    """Used only in heartbeats: the term in which the sender leads the region."""


class Hello(Struct, array_like=True, frozen=True):
    """First frame of a client's connection. The node replies to a Hello with HelloReply, ProtocolMismatch or
    ClusterMismatch.

    A `cluster_id` of 0 accepts any cluster. The version byte of the header is checked before this body is decoded.
    """

    protocol: int
    cluster_id: ClusterId = ClusterId(0)
    client_name: str = ""


class HelloReply(Struct, array_like=True, frozen=True):
    """The store that replies, and its limits in bytes and counts. The names of the limits are those of nokv.config.

    `directory` is a digest that identifies the store's data directory, or empty if unknown. `lost` lists the stores
    that a recovery has given up, each with the digest of its data directory.
    """

    protocol: int
    cluster_id: ClusterId
    store_id: StoreId
    version: str
    limits: dict[str, int] = {}
    directory: bytes = b""
    lost: tuple[tuple[StoreId, bytes], ...] = ()
    reads_passes: bool = False
    """Whether the node knows the bit PASSES of a frame, as all nodes do from 0.10 on. Clients refuse other nodes."""


class PeerHello(Struct, array_like=True, frozen=True):
    """First frame that a worker or manifest sends to another store. The frame is sent again after each reconnect."""

    protocol: int
    cluster_id: ClusterId
    store_id: StoreId
    to_store_id: StoreId
    nonce: bytes = b""
    """The nonce of the sender's data directory (see stores.StoreRecord)."""
    start: StoreStart = StoreStart()
    """The number and token of the sender's last start."""
    reconnects: bool = False
    """Whether the sender wants a reply if it has reached the wrong node, so that it can connect again."""


class RoutesRequest(Struct, array_like=True, frozen=True):
    """Ask any node for the directory: at most `limit` regions whose range ends after `start`."""

    start: bytes = b""
    limit: int = 1024


class RoutesReply(Struct, array_like=True, frozen=True):
    """Stores, and regions in key order. `more` says that there are further regions after the end of the last one."""

    cluster_id: ClusterId
    stores: tuple[StoreInfo, ...]
    regions: tuple[RegionRoute, ...]
    more: bool = False
    labels: dict[StoreId, Labels] = {}
    """The labels of the stores. Empty if no store has one."""


class TsoRequest(Struct, array_like=True, frozen=True, omit_defaults=True):
    """Ask group 0's leader for `count` timestamps. The reply may contain fewer timestamps, but at least one.

    If `above` is set, the oracle first moves its clock past this timestamp, as a restore from a backup requires. Older
    nodes ignore the field, so the sender must check the reply.
    """

    count: int
    above: Ts = Ts(0)


class TsoReply(Struct, array_like=True, frozen=True):
    """The timestamps first, first + step, ..., `count` of them, all newer than every timestamp issued before.

    `origin` is a lower bound for all timestamps in this cluster's history. A cluster that is founded again has another
    origin, even with the same id. The origin also changes when a restore moves the oracle (`TsoRequest.above`) beyond
    the timestamps that it has reserved, because the skipped timestamps belong to the cluster that made the backup. The
    origin is 0 if it is unknown, because an older version has founded the cluster.
    """

    first: Ts
    count: int
    step: int
    origin: Ts = Ts(0)


class AllocIdsRequest(Struct, array_like=True, frozen=True):
    """Ask group 0's leader for `count` unused ids."""

    count: int


class AllocIdsReply(Struct, array_like=True, frozen=True):
    """The ids first .. first + count - 1."""

    first: int
    count: int


class RegionStatus(Struct, array_like=True, frozen=True):
    """The status of a replica as its worker reports it."""

    region: Region
    peer_id: PeerId
    worker_id: WorkerId
    role: str
    leader_peer: PeerId
    term: Term
    commit: LogIndex
    applied: LogIndex
    first_index: LogIndex
    last_index: LogIndex
    pending_proposals: int = 0
    cleared_ts: Ts = Ts(0)
    """The region has no lock of a transaction that began below this timestamp, and will never get one."""
    collected_ts: Ts = Ts(0)
    """Versions that no read at or above this timestamp can see are being collected, or were collected."""
    durable: bool = True
    """Whether a checkpoint contains the replica. If not, a crash loses the replica. It is then created again when its
    parent region replays the split from its log.
    """
    snapshot_range: Region | None = None
    """While a snapshot is received or installed: a range that covers all keys of the snapshot. No other replica may be
    created in this range."""
    split_off: bool = False
    """True if this store led the parent region when this region was split off, and the region has had no leader yet.

    In that case, this store's description of the region is trusted as if it came from a leader, and this store
    campaigns first.
    """


class StatusRequest(Struct, array_like=True, frozen=True):
    """Ask a node's manifest for the node's status. A request for the node's status never passes through a worker."""

    regions: bool = False
    summary: bool = False


class StatusReply(Struct, array_like=True, frozen=True):
    """The node's own status. `regions` and `summary` are present only if requested; the summary is None in the node's
    first second."""

    node: NodeStatus
    regions: tuple[RegionStatus, ...] = ()
    summary: NodeSummary | None = None
    loads: tuple[RegionLoad, ...] = ()
    """The loads and sizes of the regions that the node leads. They are present together with `regions`."""
    layout: Layout | None = None
    """The labels of all stores and the members of group 0."""
    rtt_us: tuple[tuple[StoreId, int], ...] = ()
    """The round trip to each other store that has answered."""


class TransferLeaderRequest(Struct, array_like=True, frozen=True):
    """Ask the region's leader to transfer the leadership to the replica on `to_store`. The region id is in the frame
    header."""

    to_store: StoreId


class TransferLeaderReply(Struct, array_like=True, frozen=True):
    """The transfer has begun. The caller sees in the routes when the transfer has ended."""


class HoldSafePointRequest(Struct, array_like=True, frozen=True):
    """Keep the versions that a read at `ts` needs, for `ttl_ms` after this request. A request with the same name renews
    the hold.

    `ts` 0 releases the hold. `name` has 1 to 64 bytes and must be unique in the cluster. `purpose` is shown to
    operators.
    """

    name: str
    ts: Ts
    ttl_ms: int
    purpose: str = ""


class HoldSafePointReply(Struct, array_like=True, frozen=True):
    """The hold is set or released. `safe_point` is the current safe point. A hold below the safe point is refused with
    SnapshotTooOld."""

    safe_point: Ts


class ReplicaHashRequest(Struct, array_like=True, frozen=True):
    """Ask a replica for a hash over a page of its applied data. The replica need not be the leader.

    `cursor` is b"" for the first page, and the cursor of the last reply for all further pages. The region id is in the
    frame header.

    With `ts`, the hash covers the pairs that a read at `ts` sees, so replicas can be compared while they are written
    to. `version` is the version of the region's epoch, because a region that was split has fewer pairs.
    """

    cursor: bytes = b""
    limit: int = 4096
    ts: Ts = Ts(0)
    version: int = 0
    with_pairs: bool = False


class ReplicaHashReply(Struct, array_like=True, frozen=True):
    """SHA-256 over (column family, key, value) of the page's records, and the applied index at which it was computed.

    An empty `cursor` means that the region is finished. Replicas are equal if all their pages are equal at the same
    applied index.

    If the request has a timestamp, the hash is the sum of SHA-256 over each pair, modulo 2**256. Single pages cannot be
    compared then, because replicas have different old versions and so end their pages at different keys. Instead, add
    up the hashes of all pages of each replica. Equal replicas have the same total once they have applied all commits up
    to the timestamp.
    """

    applied: LogIndex
    records: int
    digest: bytes
    cursor: bytes
    pairs: tuple[tuple[bytes, bytes], ...] = ()
    """The pairs that were hashed, if the request has `with_pairs`.

    The key of a raw record has the form of a cursor.
    """


class ChaosRequest(Struct, array_like=True, frozen=True):
    """Fault injection: cut off these stores in both directions. This request is refused unless the node was started
    with fault injection."""

    blocked_stores: tuple[StoreId, ...]


class ChaosReply(Struct, array_like=True, frozen=True):
    """The stores that are cut off now."""

    blocked_stores: tuple[StoreId, ...]


# ---- group 0's log --------------------------------------------------------------------------------------------------


class ExtendTsoWindow(Struct, array_like=True, frozen=True, omit_defaults=True, tag=1):
    """The leader that has proposed this command may issue timestamps below `until`. Later leaders issue timestamps
    from `until` on.

    With `unused_from`, the command instead gives back unused timestamps: the leader has stopped, and has issued no
    timestamp from `unused_from` on. The next leader may begin there. Older nodes ignore the field and begin at `until`,
    which is also safe.

    If `origin` is above all earlier windows, it becomes the cluster's origin (see TsoReply). Older nodes ignore the
    field, which is safe because no command's result depends on the origin.
    """

    until: Ts
    unused_from: Ts = Ts(0)
    origin: Ts = Ts(0)


class AllocIds(Struct, array_like=True, frozen=True, tag=2):
    """Allocate `count` ids."""

    count: int


class PutStore(Struct, array_like=True, frozen=True, tag=3):
    """Record the addresses of a store.

    `nonce` is the nonce of the store's data directory, which is recorded if the store has none yet. `start` describes
    the last start of the store. `disk_reverted` says whether the store's disk was reverted to an earlier state. If it
    is None, the recorded flag does not change until the next start.
    """

    store: StoreInfo
    nonce: bytes = b""
    start: StoreStart = StoreStart()
    disk_reverted: bool | None = None


class PutRegion(Struct, array_like=True, frozen=True, tag=4):
    """Record the description of a region that its leader has reported. The description is ignored unless its epoch is
    newer than the one in the directory."""

    region: Region


class AdvanceSafePoint(Struct, array_like=True, frozen=True, tag=5):
    """Raise the safe point to `target`, but not above a timestamp that a client holds (HoldSafePoint).

    `now_ms` is the oracle's time. Holds that have expired by then are removed.
    """

    target: Ts
    now_ms: int


class HoldSafePoint(Struct, array_like=True, frozen=True, tag=6):
    """A HoldSafePointRequest, with the expiry of the hold in the oracle's time. `ts` 0 releases the hold."""

    name: str
    ts: Ts
    until_ms: int
    user: str = ""
    purpose: str = ""


class AdvanceCollection(Struct, array_like=True, frozen=True, tag=7):
    """No region has a lock below `ts`. So records that reads at or above `ts` do not need may be removed."""

    ts: Ts


ControlCommand = (
    ExtendTsoWindow
    | AllocIds
    | PutStore
    | PutRegion
    | AdvanceSafePoint
    | HoldSafePoint
    | AdvanceCollection
    | RegisterStore
    | ChangeStore
    | RaiseFormat
    | ChangeRecords
)

# ---- between stores, one-way ----------------------------------------------------------------------------------------


CONFIRMATION_TERM: Final = Term((1 << 64) - 1)
"""This term marks requests and grants whose only purpose is to tell a worker which timestamps the oracle has already
issued (nokv.workers.timestamps.issued_timestamps). In such messages, `version` is the number of the request, or 0 in a
grant for which the worker has not asked.
"""


class PeerTsoRequest(Struct, array_like=True, frozen=True):
    """A region leader requests `count` new timestamps from group 0. Group 0's leader sends them with the region's id to
    `store_id`.

    `version` is the version of the region's epoch that the sender knows. With `term` 0, the timestamps are for writes
    that need a fresh timestamp from their leader (kv.STAMPED_KINDS), and `version` is the number of the request.
    """

    store_id: StoreId
    region_id: RegionId
    term: Term
    version: int = 0
    count: int = 1


class PeerTsoGrant(Struct, array_like=True, frozen=True):
    """`count` timestamps from `ts` on, TS_STEP apart, and above every timestamp that was issued before the request.
    Term and version are those of the request. `store_id` leads group 0."""

    ts: Ts
    term: Term
    version: int = 0
    count: int = 1
    store_id: StoreId = StoreId(0)


class PeerTxnStatusRequest(Struct, array_like=True, frozen=True):
    """The bytes of a StatusInquiry or a LeaseRequest (replication/txn_messages.py)."""

    store_id: StoreId
    region_id: RegionId
    primary: bytes
    start_ts: Ts
    current_ts: Ts
    lease_ms: int = 0
    read_ts: Ts = Ts(0)


class PeerTxnStatusReply(Struct, array_like=True, frozen=True):
    """The bytes of a TxnStatus, a CommitNotice or a LeaseReply (replication/txn_messages.py)."""

    start_ts: Ts
    commit_ts: Ts
    alive: bool = False
    primary: bytes = b""
    keys: tuple[bytes, ...] = ()
    is_forwarded: bool = False
    lease: ValueLease | None = None
    lease_ms: int = 0
    min_commit_ts: Ts = Ts(0)


class StoreHeartbeat(Struct, array_like=True, frozen=True):
    """A manifest's report to the manifests of all other stores: its node's addresses, status and regions."""

    store: StoreInfo
    incarnation: Incarnation
    leads: tuple[RegionRoute, ...]
    node: NodeStatus
    summary: NodeSummary | None = None
    """Statistics for the status pages. None in the node's first second."""
    sent_us: int = 0
    """The sender's monotonic clock, for measuring round trips."""
    echoes: tuple[tuple[StoreId, int, int], ...] = ()
    """(store, `sent_us` of its last heartbeat, microseconds since its arrival) for every store that has sent a
    heartbeat."""
    rtt_us: tuple[tuple[StoreId, int], ...] = ()
    """Smoothed round-trip times between manifests, as the sender has measured them."""
    loads: tuple[RegionLoad, ...] = ()
    """Load of the sender's replicas, ordered by region id."""
    full: bool = True
    """If False, `leads` is empty because the last full heartbeat still applies, and `loads` contains only changes."""
    nonce: bytes = b""
    """The nonce of the sender's data directory (see PeerHello)."""
    wall_ms: int = 0
    """The sender's wall clock, in milliseconds since 1970."""
    start: StoreStart = StoreStart()
    """The number and token of the sender's last start."""
    locations: tuple[StoreLocation, ...] = ()
    """Addresses that the registry does not have yet: addresses that other stores have reported to the sender, and the
    address on which the sender listens if it advertises another one."""
    logs: tuple[LogExtent, ...] = ()
    """Lengths of the logs of the manifest and of each worker. These lengths only grow. So if the sender has reported a
    longer log before, the disk of the sender was reverted to an earlier state.
    """
    added_learners: tuple[tuple[RegionId, StoreId], ...] = ()
    """The learners that the sender's schedulers have added (nokv.control.execution.added_learners)."""
    labels: Labels = NO_LABELS

    access_revision: int = 0
    """The revision of the last change of users or roles that the sender has applied."""
    founding: FoundingReport = FoundingReport(is_founded=True)
    role_rates: tuple[tuple[str, int, float], ...] = ()
    """(role, index of a router, requests per second) for the roles whose rate is limited."""
    repairs: RepairNeeds = NO_NEEDS
    wall_swing_ms: tuple[int, int] = (0, 0)
    """The lowest and the highest setting of the wall clock since the previous heartbeat, relative to its present
    setting."""


STATUS_PAGE_PATH: Final = "/api/v1/self"
"""The path at which a node's HTTP server returns its StatusPage."""
KEYLESS_PAGE_PATH: Final = "/api/v1/self-without-keys"
"""The same without any key of the data, for commands that need only the health."""
STATUS_FRESH_MS: Final = 3_000
"""If the status is older than this, the manifest's loop counts as hanging. A node whose manifest hangs is not ready,
and tools ask other nodes."""


class StatusPage(Struct, array_like=True, frozen=True):
    """The response of a node's HTTP server to tools. The status page is available even if the router or the manifest's
    loop hangs.

    `age_ms` is the time since the manifest wrote this status. `more` says that there are more regions than in `routes`.
    `pages` has the HTTP addresses of the nodes as (store, "host:port").
    """

    store_id: StoreId
    age_ms: int
    stores: tuple[StoreInfo, ...]
    routes: tuple[RegionRoute, ...]
    more: bool
    own: StatusReply
    pages: tuple[tuple[StoreId, str], ...] = ()


# ---- between the processes of one node ------------------------------------------------------------------------------


class Register(Struct, array_like=True, frozen=True):
    """A worker has started and asks its manifest for its regions."""

    worker_id: WorkerId
    incarnation: Incarnation
    pid: int
    log_opened: int = -1
    """Length of the worker's log when the process started (see stores.LogExtent)."""


class AssignedRegion(Struct, array_like=True, frozen=True):
    """A region that a worker must serve.

    `fresh` says that the worker has never reported the replica as durable. So a missing replica is no loss of data, and
    the worker may create an empty one.
    """

    region: Region
    fresh: bool
    campaign: bool = False
    """Start an election at once, because the topology names this store as the first leader."""
    awaits_snapshot: bool = False
    """Other replicas have the data. The new replica is created without data, and will receive a snapshot."""


class Assign(Struct, array_like=True, frozen=True):
    """The manifest's reply to Register."""

    cluster_id: ClusterId
    store_id: StoreId
    worker_id: WorkerId
    regions: tuple[AssignedRegion, ...]
    stores: tuple[StoreInfo, ...]
    obsolete_copies: tuple[RegionId, ...] = ()
    """Regions whose replica belongs to another worker, or belonged to it until the replica was removed. This worker's
    replicas of these regions are obsolete."""
    nonce: bytes = b""
    """The store's nonce, for PeerHello."""
    start: StoreStart = StoreStart()
    """The number and token of the store's last start, for PeerHello."""
    data_format: int = FIRST_FORMAT
    """The cluster has at least this data format."""
    records: ClusterRecords = field(default_factory=ClusterRecords)
    settings: dict[str, Any] = {}
    """Values that replace those of the node's configuration (nokv.settings.cluster)."""


class Stores(Struct, array_like=True, frozen=True):
    """Addresses of all stores, and the stores that fault injection has cut off. The manifest regularly sends the list
    of stores to its workers."""

    stores: tuple[StoreInfo, ...]
    blocked: tuple[StoreId, ...] = ()
    degraded_disks: tuple[StoreId, ...] = ()
    """Stores whose disks are nearly full, or much slower than others. Other stores should lead the regions of these
    stores."""
    serving: bool = False
    """Whether a worker of this node serves requests. If so, the copying of replicas must give way to the requests."""
    data_format: int = FIRST_FORMAT
    """The cluster has at least this data format."""
    records: ClusterRecords = field(default_factory=ClusterRecords)
    settings: dict[str, Any] = {}
    """Values that replace those of the node's configuration (nokv.settings.cluster)."""
    space: dict[StoreId, StoreSpace] = {}
    """The disk space of the stores that are running. Empty while no disk is exhausted."""
    behind: tuple[StoreId, ...] = ()
    """Stores with a worker that has not applied its logs. A leader that must leave prefers the other stores."""
    format_problem: Problem | None = None
    """Why the cluster stays below SERVING_FORMAT."""


class Routing(Struct, array_like=True, frozen=True):
    """The router's table of regions and workers. The manifest sends the whole table when it changes.

    `removed_store_keys` are the CURVE keys of stores that have left. The router ignores all messages of such a store
    except heartbeats, and the store is told that it has left. The router also refuses a store whose nonce differs from
    `nonces`, and a process that uses a copy of a store's data.

    Each start of a node has a random token and a count (StoreStart), and `runs` has the known start of each store. A
    process counts as a copy if its token is in `copied_runs`, or if it has another token than in `runs` without a
    higher count.
    """

    cluster_id: ClusterId
    store_id: StoreId
    placement: tuple[tuple[RegionId, WorkerId], ...]
    blocked: tuple[StoreId, ...] = ()
    client_keys: tuple[str, ...] = ()
    peer_keys: tuple[str, ...] = ()
    limits: dict[str, int] = {}
    removed_store_keys: tuple[str, ...] = ()
    nonces: tuple[tuple[StoreId, bytes], ...] = ()
    runs: tuple[tuple[StoreId, StoreStart], ...] = ()
    copied_runs: tuple[bytes, ...] = ()
    records: ClusterRecords = field(default_factory=ClusterRecords)
    settings: dict[str, Any] = {}
    """Values that replace those of the node's configuration (nokv.settings.cluster)."""

    freshness: Freshness = Freshness.CURRENT
    """Whether the users and roles in `records` are current."""
    usage: dict[str, RoleUsage] = {}
    """The usage of each role that has limits, by the name of the role."""


class SafePoints(Struct, array_like=True, frozen=True):
    """Group 0's safe points, which a manifest sends to its workers. collect_ts <= safe_point."""

    safe_point: Ts = Ts(0)
    collect_ts: Ts = Ts(0)
    incarnation: Incarnation = Incarnation(0)
    """The manifest's incarnation. A new value shows that the manifest has restarted and lost the workers' reports, so
    the workers report every replica again."""
    of_roles: dict[str, Ts] = {}
    """Maps a role to the safe point that would apply if users outside the role did not hold it back.

    The old versions that other users keep alive should not fill the role's storage quota. This matters only near the
    quota, so a role is listed only if it has used half of its quota (nokv.manifest.role_usage).
    """


class WorkerHeartbeat(Struct, array_like=True, frozen=True):
    """A worker's report to its manifest, sent every second and when a leader or a region changes."""

    worker_id: WorkerId
    incarnation: Incarnation
    pid: int
    regions: tuple[RegionStatus, ...]
    stats: WorkerStats
    gone: tuple[Region, ...] = ()
    """Tombstones of removed replicas. A `full` heartbeat has all of them, and other heartbeats have the new ones."""
    loads: tuple[RegionLoad, ...] = ()
    """Load of the sender's replicas, ordered by region id."""
    full: bool = True
    """Whether all replicas and all loads are listed. If False, only changed replicas and loads are listed."""
    serving: bool = False
    """Whether the worker has lately served requests."""
    known_format: int = FIRST_FORMAT
    """The highest data format that the worker's program knows."""
    is_damaged: bool = False
    """Whether the worker serves files that have failed a check."""
    scrub: ScrubStatus | None = None


class RouterReport(Struct, array_like=True, frozen=True):
    """The router's counters, sent to the manifest every second."""

    pid: int
    stats: RouterStats
    routed: bool = True
    """Whether the router has a routing table. A router that has just started has none, and serves no client."""
    index: int = 0
    """The index of the router in its node."""
    role_rates: dict[str, float] = {}
    """Requests per second of the roles whose rate is limited."""


class Drain(Struct, array_like=True, frozen=True):
    """Tells a worker to shut down: it must transfer leaders, refuse new requests, make a checkpoint, and reply with
    Drained."""

    budget_ms: int


class Drained(Struct, array_like=True, frozen=True):
    """The worker's reply to Drain. The worker exits after sending it."""

    worker_id: WorkerId
