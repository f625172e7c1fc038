"""Status and statistics that processes report: counters since the process started, and a few gauges. Units are in the
names. A missing process is listed with the state "down" and pid 0. nokv.manifest and nokv.status collect and show
these values."""

from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from typing import Final

from msgspec import Struct
from msgspec.structs import astuple

from nokv.proto.formats import NodeFormats
from nokv.proto.ids import ClusterId, RegionId, StoreId, Ts, WorkerId
from nokv.proto.placement.scheduling import Replication
from nokv.proto.replication.scrub import Difference, ScrubStatus

SERVING: Final = frozenset({"up", "disk_full"})
"""States in which a worker serves at least reads and deletes."""


RECLAIMABLE_BYTES_NOTED: Final = 128 << 20
"""`status` and `doctor` mention a compaction if it would return at least this much disk space."""
COLD_WAIT_PERCENT: Final = 20
"""`top` and `doctor` mention a worker's `disk_wait_percent` from this value on."""

LONG_SEARCH_MS: Final = 10_000
"""A search of a watch that takes this long is logged, and `doctor` reports it."""


class WorkerStats(Struct, array_like=True, frozen=True, gc=False):
    """Counters and gauges of one worker. Fields with a unit are gauges or sums in this unit. All other fields are
    counts."""

    regions: int = 0
    leaders: int = 0
    requests: int = 0
    reads: int = 0
    writes: int = 0
    refusals: int = 0
    proposals: int = 0
    applied_entries: int = 0
    applied_commands: int = 0
    expired: int = 0
    bad_input: int = 0
    lease_reads: int = 0
    index_reads: int = 0
    wal_syncs: int = 0
    wal_sync_us_total: int = 0
    wal_sync_us_max: int = 0
    checkpoints: int = 0
    checkpoint_us_max: int = 0
    turns: int = 0
    loop_busy_us_total: int = 0
    loop_lag_us_max: int = 0
    inbox_frames: int = 0
    waiting_proposals: int = 0
    peer_messages_sent: int = 0
    peer_messages_dropped: int = 0
    map_bytes: int = 0
    map_used_bytes: int = 0
    wal_bytes: int = 0
    free_bytes: int = -1
    """Free bytes of the data's disk; -1: not measured yet."""
    state: str = "starting"
    cpu_us_total: int = 0
    rss_bytes: int = 0
    apply_backlog: int = 0
    snapshots_sent: int = 0
    snapshots_taken: int = 0
    """Number of snapshots that were received and installed."""
    asleep: int = 0
    """Number of hibernating replicas, which get no ticks."""
    throttled: int = 0
    """Number of writes that were refused because their keys are written too often (limits.key_writes_per_s_max)."""
    wal_position: int = 0
    """Sequence number of the log's last durable record."""
    slow_disk: bool = False
    """Whether log syncs hang, or take much longer than at the stores that replicate the same regions."""
    watches: int = 0
    """Requests of clients that wait for a change."""
    watchers: int = 0
    """Client connections that have read changes in the last 10 s."""
    watch_lag_ms: int = 0
    """The largest lag of a watch in the last 30 to 60 s: the time from `after_ts` to `ts` of a ChangesRequest."""
    lossy_network: bool = False
    """Whether the connections to most other stores have lately stalled, as they do when packets are lost."""
    file_bytes: int = 0
    """Size of the data file."""
    reclaimable_bytes: int = 0
    """Disk space that a compaction of the data file would return."""
    free_bytes_min: int = 0
    """The free space below which the worker refuses writes."""
    disk_wait_percent: int = 0
    """Share of the last seconds in which the worker waited for data that was not in memory."""
    free_bytes_resume: int = 0
    """The free space at which the worker accepts writes again."""
    disk_exhausted: bool = False
    """Whether the disk has only its reserve left, so that the worker takes no new data as a follower either."""
    snapshot_lacks_space: bool = False
    """Whether a voter needs a snapshot, which the full disk does not accept."""
    repair_age_ms: int = -1
    """Time since a repair has replaced damaged files of the worker; -1: no repair is known."""
    watch_search_ms: int = 0
    """How long the longest current search of a watch has taken so far. A search counts until 10 s after its end."""
    is_starting: bool = False
    """Whether a replica has not yet applied what its leader had committed when the worker started."""
    is_behind: bool = False
    """Whether `is_starting` is set, or a replica has not applied entries that were committed a second ago."""
    input_wait_ms: int = 0
    """How long messages and ticks have lately waited for the worker (nokv.workers.base.input_wait)."""
    cpu_used: float = -1.0
    """The recent CPU time per second, in cores; -1 if the worker does not measure it."""
    cpu_share: float = 1.0
    """The recent CPU time per second with work, in cores. It is 1 unless the worker has work most of the time."""


class Histogram(Struct, array_like=True, frozen=True, gc=False):
    """A histogram of durations.

    `sum_us` is their exact sum. `counts` has one count for each bucket (nokv.status.buckets), without trailing zeros.
    """

    sum_us: int = 0
    counts: tuple[int, ...] = ()

    @property
    def count(self) -> int:
        """Number of measured durations."""
        return sum(self.counts)


class RouterCounters(Struct, array_like=True, gc=False):
    """The router's counters. Dropped messages are counted by reason."""

    client_messages: int = 0
    client_frames: int = 0
    peer_messages: int = 0
    peer_frames: int = 0
    replies: int = 0
    clients: int = 0
    busy_replies: int = 0
    malformed: int = 0
    refused_plane: int = 0
    unknown_region: int = 0
    dropped_peer: int = 0
    dropped_reply: int = 0
    blocked: int = 0
    auth_refused: int = 0
    queued_frames: int = 0
    dropped_local: int = 0
    """Number of dropped one-way frames between processes of this node. Senders repeat dropped one-way frames."""
    handshakes_failed: int = 0
    """Number of connections without a successful handshake, because of invalid data, missing data or
    another protocol."""
    timestamp_requests: int = 0
    """Number of clients' requests for timestamps, before they are combined."""
    denied: int = 0
    """Number of requests that were refused for lack of permissions."""


class RouterStats(RouterCounters, frozen=True):  # type: ignore[misc]  # unlike dataclasses, msgspec allows this
    """The counters of a router at one moment."""


def total_router_stats(stats: Iterable[RouterStats]) -> RouterStats:
    """The sum of the counters of several routers."""
    return RouterStats(*map(sum, zip(*map(astuple, stats), strict=True)))


class UserLoad(Struct, array_like=True, gc=False):
    """The requests of one user. In a router, the fields are running totals. In a NodeSummary, they are counts per
    second.

    In `reads` and `writes`, each key of a request counts, and a range counts once. `throttled` counts the requests that
    had to wait for a limit. `refused` counts the requests that lacked a right or exceeded a storage quota.
    """

    user: str
    reads: int = 0
    writes: int = 0
    received_bytes: int = 0
    sent_bytes: int = 0
    throttled: int = 0
    refused: int = 0

    @property
    def counts(self) -> tuple[int, ...]:
        """All fields except the name."""
        return astuple(self)[1:]


def total_user_loads(loads: Iterable[UserLoad]) -> tuple[UserLoad, ...]:
    """The sum for each user, ordered by name."""
    counts: dict[str, list[tuple[int, ...]]] = {}
    for load in loads:
        counts.setdefault(load.user, []).append(load.counts)
    return tuple(UserLoad(user, *map(sum, zip(*own, strict=True))) for user, own in sorted(counts.items()))


class WorkerStatus(Struct, array_like=True, frozen=True):
    """The status of a worker, according to its manifest.

    `age_ms` is the time since the worker's last heartbeat. `state` is up, starting, down, disk_full or poisoned.
    """

    worker_id: WorkerId
    pid: int
    state: str
    age_ms: int
    restarts: int
    stats: WorkerStats
    scrub: ScrubStatus | None = None


class OracleStats(Struct, array_like=True, frozen=True, gc=False):
    """The timestamp oracle of this node's replica of group 0, since its process started.

    `steps_back`, `jumps` and `refused_readings` count implausible readings of the wall clock; if they rise, check the
    node's time service. A *window* is a range of timestamps that the oracle reserves in group 0's log before it issues
    them. `foreign_windows` counts the leaderships that ended because another leader committed a window. `waits` counts
    the requests that had to wait for a window. `ahead_ms` says how far the oracle is ahead of the majority's time.
    `wall_off_ms` says how far the node's wall clock is ahead of that time, negative if it is behind.
    Followers count the steps and measure `wall_off_ms` too.
    """

    leading: bool = False
    grants: int = 0
    timestamps: int = 0
    windows: int = 0
    waits: int = 0
    foreign_windows: int = 0
    steps_back: int = 0
    jumps: int = 0
    jump_ms_max: int = 0
    refused_readings: int = 0
    ahead_ms: int = 0
    wall_off_ms: int = 0


WALL_OFF_MS_MAX: Final = 5_000
"""Largest tolerated offset of a wall clock. Smaller offsets may be caused by the delay of heartbeats."""


def wall_fault(off_ms: int) -> str:
    """Description of a wall clock's offset from most nodes' clocks, "" if it is small enough."""
    if abs(off_ms) <= WALL_OFF_MS_MAX:
        return ""
    return f"{abs(off_ms) / 1000:.1f} s {'ahead of' if off_ms > 0 else 'behind'} most nodes' clocks"


ORACLE_CLOCK: Final = "oracle-clock"
"""Kind of the problem that the oracle is far ahead of the nodes' clocks."""


HOLDS_SHOWN_MAX: Final = 32
"""Maximum number of holds that a status lists. The status lists the oldest holds."""


class Hold(Struct, array_like=True, frozen=True, gc=False):
    """Keeps the versions that a read at `ts` needs, until the oracle's clock reaches `until_ms`."""

    name: str
    ts: Ts
    until_ms: int
    user: str = ""
    purpose: str = ""


class GcStats(Struct, array_like=True, frozen=True, gc=False):
    """The state of garbage collection, according to this node's replica of group 0.

    No read uses a timestamp below `safe_point`. Old versions below `collect_ts` may be removed. `holders` counts the
    clients that hold the safe point; `held_ts` is the lowest of their timestamps. `behind` counts the regions that
    still have locks below the safe point, as far as group 0's leader knows. `lifetime_ms` is the node's
    `gc.lifetime_ms`; 0 if the node does not advance the safe point.
    """

    safe_point: Ts = Ts(0)
    collect_ts: Ts = Ts(0)
    holders: int = 0
    held_ts: Ts = Ts(0)
    behind: int = 0
    lifetime_ms: int = 0
    holds: tuple[Hold, ...] = ()
    """The holds on the safe point, the oldest first."""


AWAITS_FOUNDERS: Final = "awaits-founders"
"""The kind of the problem that a new store reports while it waits for the other founders of its cluster."""
FORMAT_TOO_LOW: Final = "data-format"
"""The kind of the problem that a node reports while other stores keep the cluster below SERVING_FORMAT."""


class Problem(Struct, array_like=True, frozen=True):
    """A problem that an operator can fix. Nodes report problems, and `nokv.status.health` combines the reports.

    `kind` is a stable name for programs, such as "unreachable". `cause` is a clause that describes the problem and
    names the stores and addresses. `remedy` is the action that solves the problem, with the command if there is one.
    `store_id` is the affected store, or 0 for the whole cluster. `others` are further stores that are involved.
    """

    kind: str
    cause: str
    remedy: str
    store_id: StoreId = StoreId(0)
    others: tuple[StoreId, ...] = ()


class WorkerPause(Struct, array_like=True, frozen=True):
    """The present or the last period in which a worker that lacks CPU time gets no leaders."""

    store_id: StoreId
    worker_id: WorkerId
    share: float
    """The cores that the worker gets."""
    length_ms: int
    left_ms: int
    """Negative after the end of the pause."""
    leaders_max: int | None
    """The most leaders that the worker may keep, or None if the limit has ended."""
    has_proof: bool
    """Whether another worker has proved to be faster. Otherwise the limit is a trial."""


class NodeStatus(Struct, array_like=True, frozen=True):
    """A node's own status.

    `control_role` is the role of the node's replica of group 0. `control_leader` is the store that leads group 0, or 0
    if unknown.
    """

    cluster_id: ClusterId
    store_id: StoreId
    version: str
    uptime_ms: int
    manifest_pid: int
    router_pid: int
    """Process id of the first router; 0 if any router is down."""
    workers: tuple[WorkerStatus, ...]
    router: RouterStats
    """The sum over all routers."""
    control_role: str
    control_leader: StoreId
    control_term: int
    regions: int
    leaders: int
    regions_without_leader: int
    peers_seen_ms: tuple[tuple[StoreId, int], ...] = ()
    """Each other store with the milliseconds since its last heartbeat, or with -1 if it has sent none."""
    oracle: OracleStats = OracleStats()
    gc: GcStats = GcStats()
    problems: tuple[Problem, ...] = ()
    """Problems of this node or of other nodes that this node has found. A node reports at most
    PROBLEMS_MAX problems."""
    router_pids: tuple[int, ...] = ()
    """Process id of each router, 0 if it is down."""
    formats: NodeFormats = NodeFormats()
    is_repairing: bool = False
    """Whether a repair has taken voters from this node, or is about to take them."""
    stalled_repairs: tuple[StoreId, ...] = ()
    """The repairing stores whose regions cannot get their voters back. The leader of group 0 judges all stores, and
    each other node judges itself."""
    control_scrub: ScrubStatus | None = None
    """The check of the manifest's files. None if the node runs a version that does not check them."""
    starved: tuple[tuple[StoreId, WorkerId, float], ...] = ()
    """The cluster's workers that lack CPU time, and the cores that they get (nokv.control.observations.starvation).
    Only the leader of group 0 knows them."""
    joining: tuple[StoreId, ...] = ()
    """The stores that have just been registered, and whose processes are starting for the first time."""
    replication: Replication | None = None
    """The wanted voters. None if the node runs a version before 0.10."""
    pauses: tuple[WorkerPause, ...] = ()
    """The details of `starved`, with trials and ended pauses, for the next leader of group 0."""

    @property
    def differences(self) -> list[Difference]:
        """The differences that the replicas of this node know of."""
        return [one for worker in self.workers if worker.scrub is not None for one in worker.scrub.differences]


PROBLEMS_MAX: Final = 32
"""Maximum number of problems that one node reports. The number of problems is limited because every heartbeat contains
them."""


def repairing_stores(nodes: Sequence[NodeStatus]) -> set[StoreId]:
    """The stores with a repair that is under way, and whose regions can get their voters back."""
    stalled = {store_id for node in nodes for store_id in node.stalled_repairs}
    return {node.store_id for node in nodes if node.is_repairing} - stalled


def has_control_leader(named: Mapping[int, int]) -> bool:
    """Whether the control plane has a leader.

    `named` has the `control_leader` of each store that was asked, 0 if the store does not respond.

    A store without a vote may still name a leader that was replaced. So if store A names store B, and B was asked too,
    A's answer counts only if B also names a leader. B need not name itself, because the leader may have changed between
    the two responses.
    """
    return any(leader and named.get(leader, leader) for leader in named.values())


# ---- reports to other nodes for their status pages ------------------------------------------------------------------


class RegionTraffic(Struct, array_like=True, frozen=True, gc=False):
    """The requests that a region's leader has served.

    A status file has counts since the start of the process, and a summary has counts per second. `bytes` is the size of
    values and frames in both directions. `conflicts` counts write conflicts, and locks of other transactions.
    """

    region_id: RegionId
    worker_id: WorkerId
    reads: int = 0
    writes: int = 0
    bytes: int = 0
    conflicts: int = 0


class Skew(IntEnum):
    """Why no split can divide the requests of a region. The values of this enum must not change."""

    NONE = 0
    HOT_KEY = 1
    """One key gets most requests."""
    MOVING_KEYS = 2
    """The requests move on to ever new keys, so after a split one region would soon get all requests."""


class HotKey(Struct, array_like=True, frozen=True):
    """A key that gets a large share of a region's requests, estimated from a sample. `key` is the key in readable
    form."""

    key: str
    region_id: RegionId
    reads_per_s: float = 0.0
    writes_per_s: float = 0.0
    old_bytes: int = 0
    """If above 0, the space that old versions of the key take. Such an entry has no rates."""
    is_partition: bool = False
    """Whether the rates are those of the partition of a table that begins at the key."""

    @property
    def requests_per_s(self) -> float:
        """Reads and writes per second."""
        return self.reads_per_s + self.writes_per_s


class WorkerSummary(Struct, array_like=True, frozen=True, gc=False):
    """Statistics of one worker for the last second.

    `state` is as in WorkerStatus, or "stalled" for a worker that runs but sends no heartbeats. `loop` and `cpu` are the
    utilization of the event loop and of the CPU, from 0 to 1.
    """

    worker_id: WorkerId
    state: str
    pid: int = 0
    restarts: int = 0
    age_ms: int = -1
    reads_per_s: float = 0.0
    writes_per_s: float = 0.0
    refusals_per_s: float = 0.0
    loop: float = 0.0
    cpu: float = 0.0
    queue: int = 0
    in_flight: int = 0
    sync_us: float = 0.0
    p99_us: float = 0.0
    apply_backlog: int = 0
    map_used_bytes: int = 0
    map_bytes: int = 0
    rss_bytes: int = 0
    regions: int = 0
    leaders: int = 0
    locks: int = 0
    note: str = ""
    """The reason why the worker is slow or down."""


class ChildStatus(Struct, array_like=True, frozen=True, gc=False):
    """The status of a process of a node, according to its supervisor.

    `state` is running, waiting (for a restart) or ended.
    """

    name: str
    state: str
    pid: int = 0
    restarts: int = 0
    since_ms: int = 0
    """Wall clock of the last change of state."""
    last_end: str = ""
    """How the process ended the last time, or "" if it never has."""


class Event(Struct, array_like=True, frozen=True, gc=False):
    """An entry of the event log. `number` rises within one node. `level` is info, warning or error."""

    number: int
    wall_ms: int
    store_id: StoreId
    level: str
    kind: str
    text: str


class GatewaySummary(Struct, array_like=True, frozen=True, gc=False):
    """The Redis gateway of a node in the last second. `state` is up, starting, down or stalled."""

    address: str
    state: str
    restarts: int = 0
    clients: int = 0
    commands_per_s: float = 0.0
    cpu: float = 0.0
    lacks_passwords: bool = False
    """Whether its clients must log in, but no user has a password."""


class NodeSummary(Struct, array_like=True, frozen=True):
    """Statistics of a node for the last second, which the heartbeats of its manifest contain. The histograms cover
    only the last second."""

    wall_ms: int
    workers: tuple[WorkerSummary, ...] = ()
    children: tuple[ChildStatus, ...] = ()
    reads: Histogram = Histogram()
    writes: Histogram = Histogram()
    queue_us: float = 0.0
    """`queue_us` and the next three fields are the mean durations of the stages of a write, in microseconds. `queue_us`
    is the wait until the write is proposed. `propose_us` is the replication without the leader's own sync, `sync_us` is
    that sync, and `apply_us` is the time for applying."""
    propose_us: float = 0.0
    sync_us: float = 0.0
    apply_us: float = 0.0
    traffic: tuple[RegionTraffic, ...] = ()
    txns: dict[str, int] = {}
    """Transactions by outcome, since the workers started."""
    locks: int = 0
    oldest_lock_ms: int = 0
    router_forwarded_per_s: float = 0.0
    router_dropped: int = 0
    cpu: float = 0.0
    rss_bytes: int = 0
    disk_free_bytes: int = 0
    events: tuple[Event, ...] = ()
    """The newest events. Receivers use `Event.number` to skip events that they already have."""
    http_addr: str = ""
    """The address of the node's HTTP server, "" = none."""
    hot: tuple[HotKey, ...] = ()
    """The keys with the most requests, the busiest one first."""
    disk_total_bytes: int = 0
    """Size of the file system with the node's data, 0 = unknown."""
    skewed: tuple[tuple[RegionId, Skew], ...] = ()
    """Busy regions whose requests no split can divide, with the reason."""
    users: tuple[UserLoad, ...] = ()
    """The busiest users."""
    gateway: GatewaySummary | None = None
