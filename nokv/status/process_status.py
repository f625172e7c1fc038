"""The content of the status files: counters and state of each process of a node.

Counters and histograms start at zero with the process. `boot_ms` is CLOCK_BOOTTIME, which all processes of a machine
share, so readers can compute the age of a status.

- Commands of other versions read these records, so fields keep their positions. Fields also keep their names:
  `nokv-node stats` prints them, and scripts use them.
- A new metric needs no field here: see registry.py. Fields that are named like a metric of registry.py are documented
  there.
- What is sent to other nodes is defined in proto.stats.
"""

from enum import Enum
from typing import Any, Final, get_args

from msgspec import Struct, field
from msgspec.structs import asdict

from nokv.proto.errors import ErrorDetail, tag_of
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.stats import (
    ChildStatus,
    Event,
    Histogram,
    HotKey,
    RegionTraffic,
    RouterStats,
    Skew,
    UserLoad,
    WorkerStats,
)

TRAFFIC_REGIONS_MAX: Final = 2048
"""Maximum number of regions in the status of a worker; those with the most traffic are chosen. Each region takes about
40 bytes, so together they take 80 KiB of a slot in the status file."""

GATEWAY_NAME: Final = "redis"
"""The name of the Redis gateway's process and status file."""

OK_OUTCOME: Final = 0
"""Outcome of a successful request. Other outcomes are the tags of nokv.proto.errors."""
OUTCOMES: Final = {OK_OUTCOME: "ok"} | {
    tag_of(kind): "".join(f"_{c.lower()}" if c.isupper() else c for c in kind.__name__).strip("_")
    for kind in get_args(ErrorDetail)
}
"""Names of outcomes in metrics and logs: ok, not_leader, write_conflict."""


class OpMetrics(Struct, array_like=True, frozen=True):
    """One kind of request: replies by outcome (`OK_OUTCOME` or the tag of an error), and the latency of accepted
    requests."""

    kind: int
    outcomes: dict[int, int]
    latency: Histogram


class SnapshotMetrics(Struct, array_like=True, frozen=True, gc=False):
    """Snapshots of regions by direction and outcome. A received snapshot has failed if the replica refused or dropped
    it."""

    snapshots_sent: int = field(default=0, name="sent")
    snapshots_send_failed: int = field(default=0, name="send_failed")
    snapshots_taken: int = field(default=0, name="received")
    snapshots_receive_failed: int = field(default=0, name="receive_failed")
    snapshot_bytes_sent: int = field(default=0, name="sent_bytes")
    snapshot_bytes_received: int = field(default=0, name="received_bytes")
    snapshots_sending: int = field(default=0, name="sending")


class RaftMetrics(Struct, array_like=True, frozen=True):
    """Requests, proposals and log of a worker or manifest process."""

    ops: tuple[OpMetrics, ...] = ()
    in_flight: int = 0
    gathered: int = 0
    """Writes that wait to be proposed."""
    queue: Histogram = Histogram()
    """Time from the arrival of a write to its proposal."""
    commit: Histogram = Histogram()
    apply: Histogram = Histogram()
    sync: Histogram = Histogram()
    checkpoint: Histogram = Histogram()
    proposed: int = 0
    committed: int = 0
    dropped: int = 0
    abandoned: int = 0
    leader_changes: int = 0
    slow: int = 0
    snapshots: SnapshotMetrics = SnapshotMetrics()
    splits: int = 0
    """Splits that this process has applied as the region's leader. Followers do not count them, so the cluster counts
    each split once."""
    merges: int = 0
    """Merges into regions that this process leads. As with splits, followers do not count them."""


class LogMetrics(Struct, array_like=True, frozen=True, gc=False):
    """The log of a worker: its files, the part of them that is still needed, and followers that are behind."""

    segments: int = 0
    live_bytes: int = 0
    segments_collected: int = field(default=0, name="collected")
    collected_bytes: int = 0
    groups: int = 0
    lagging: int = 0
    """The number of followers that are more than `raft.log_retain_entries` behind a leader in this worker."""
    lag_entries_max: int = 0


class DialFault(Enum):
    """Why connections to a store fail. The most informative reason comes first, because attempts may fail in several
    ways."""

    BAD_ADDRESS = "that is no address"
    ONE_SIDED_CURVE = "only one of the two stores uses CURVE encryption"
    KEY_REFUSED = "it refuses the CURVE key of the other store"
    WRONG_NODE = "another node answers there"
    NO_NAME = "its host name cannot be looked up"
    NO_ANSWER = "nobody accepts connections there"
    NO_HANDSHAKE = "another program answers there, or its CURVE key has changed"


class LagMetrics(Struct, array_like=True, frozen=True, gc=False):
    """Replicas on one store that do not keep up with their leaders here.

    `entries_max` is the number of entries that the slowest replica lacks.
    """

    store_id: StoreId
    replicas: int = 0
    entries_max: int = 0


class DialMetrics(Struct, array_like=True, frozen=True):
    """Connections of one process to the other stores, and lagging replicas on those stores."""

    begun: int = 0
    failed: int = 0
    unreachable: tuple[StoreId, ...] = ()
    failed_ms: int = 0
    """Time of the last failed attempt, in milliseconds since the epoch; 0: none has failed."""
    reasons: dict[StoreId, DialFault] = {}
    """Why each unreachable store cannot be reached."""
    connected: tuple[StoreId, ...] = ()
    lags: tuple[LagMetrics, ...] = ()


class WorkerMetrics(Struct, array_like=True, frozen=True, tag=1):
    """The metrics of a worker.

    `traffic` covers the regions that the worker leads or has led, at most `TRAFFIC_REGIONS_MAX`.
    """

    worker_id: WorkerId
    stats: WorkerStats
    raft: RaftMetrics = field(name="shard")
    """The serialised name must stay "shard", because `nokv-node stats` prints it and scripts use it."""
    traffic: tuple[RegionTraffic, ...] = ()
    txns: dict[str, int] = {}
    txn: Histogram = Histogram()
    """Time from the start_ts of a transaction to its commit_ts, by the clock of the timestamp oracle."""
    locks: int = 0
    oldest_lock_ms: int = 0
    """Physical time of the oldest lock's start_ts, in milliseconds since the epoch; 0: there are no locks."""
    readers: int = 0
    log: LogMetrics = LogMetrics()
    hot: tuple[HotKey, ...] = ()
    dials: DialMetrics = DialMetrics()
    skewed: tuple[tuple[RegionId, Skew], ...] = ()


class LinkMetrics(Struct, array_like=True, frozen=True, gc=False):
    """The router's queue for one process: "worker 3" or "manifest"."""

    name: str
    forwarded: int
    waiting: int


class RouterMetrics(Struct, array_like=True, frozen=True, tag=2):
    stats: RouterStats
    links: tuple[LinkMetrics, ...]
    users: tuple[UserLoad, ...] = ()


class ManifestMetrics(Struct, array_like=True, frozen=True, tag=3):
    """The manifest process."""

    raft: RaftMetrics = field(name="shard")
    tso_allocated: int
    control_role: str


class MemoryMetrics(Struct, array_like=True, frozen=True):
    """The memory of all processes of a node, without mapped files. `limit_bytes` is 0 if there is no limit."""

    used_bytes: int = 0
    limit_bytes: int = 0
    kills: int = 0
    """Processes that the kernel has killed for lack of memory."""
    killed: str = ""
    killed_ms: int = 0
    """`killed` is the name of the last killed process, and `killed_ms` is the time of the kill on the boot clock."""


class SupervisorMetrics(Struct, array_like=True, frozen=True, tag=4):
    """The supervisor: all children, whether they run or not, and recent events."""

    phase: str
    children: tuple[ChildStatus, ...]
    events: tuple[Event, ...]
    memory: MemoryMetrics = MemoryMetrics()


class RedisMetrics(Struct, array_like=True, frozen=True, tag=5):
    """The Redis gateway."""

    clients: int
    commands: int
    lacks_passwords: bool = False


ProcessMetrics = WorkerMetrics | RouterMetrics | ManifestMetrics | SupervisorMetrics | RedisMetrics


class ProcessStatus(Struct, array_like=True, frozen=True):
    """The status of one process."""

    pid: int
    boot_ms: int
    wall_ms: int
    cpu_us: int
    rss_bytes: int
    busy_us: int
    """The total time for which the event loop of the process was busy, or 0 if the process has no such loop."""
    metrics: ProcessMetrics = field(name="figures")
    """The serialised name must stay "figures", because `nokv-node stats` prints it and scripts use it."""
    dials: DialMetrics = DialMetrics()
    """Only workers and the manifest report `dials` and `meter`."""
    meter: dict[str, int | Histogram] = {}
    """The metrics from registry.py for which the records in `metrics` have no field, by name."""
    events: tuple[tuple[int, str, str, str], ...] = ()
    """The last events of a worker or the manifest. See nokv.events.writer.Recent."""

    def values(self) -> dict[str, Any]:
        """The values of the registry by name, wherever they are stored."""
        metrics = self.metrics
        records: list[Struct] = []
        if isinstance(metrics, WorkerMetrics):
            records += (metrics, metrics.stats, metrics.log)
        if isinstance(metrics, WorkerMetrics | ManifestMetrics):
            records += (metrics.raft, metrics.raft.snapshots)
        return {name: value for record in records for name, value in asdict(record).items()} | self.meter


RECORD_FIELDS: Final = frozenset(
    name
    for kind in (WorkerMetrics, WorkerStats, LogMetrics, RaftMetrics, SnapshotMetrics)
    for name in kind.__struct_fields__
)


def router_name(index: int, separator: str = "-") -> str:
    """The name of a router's status file, or with the separator " " its name in messages. The name of the first router
    has no number."""
    return f"router{separator}{index}" if index else "router"


def worker_name(index: int) -> str:
    """The name of a worker's status file."""
    return f"worker-{index}"
