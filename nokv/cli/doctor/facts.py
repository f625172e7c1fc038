"""The facts that the `*_facts` modules return and the checks evaluate. A fact is None if it could not be determined."""

from enum import Enum

from msgspec import Struct, field

from nokv.proto.control import RegionRoute, StatusReply, StoreInfo
from nokv.proto.region import Region
from nokv.proto.settings import SettingsReply

# ---- host -----------------------------------------------------------------------------------------------------------


class ProcessFacts(Struct, frozen=True):
    """A process of a node on this machine. `wanted_cpu` is the CPU to which the node's settings pin the process, or
    None if they do not pin it."""

    store_id: int
    kind: str
    index: int
    pid: int
    cpus: tuple[int, ...]
    open_files_max: int
    wanted_cpu: int | None = None
    has_settings: bool = True
    """Whether the settings of the process's node could be read. If not, `wanted_cpu` is unknown."""

    @property
    def name(self) -> str:
        """The name for messages, such as "worker 1 of node 2"."""
        return f"{self.kind}{f' {self.index}' if self.kind == 'worker' else ''} of node {self.store_id}"


class DiskFacts(Struct, frozen=True):
    """The file system of a data directory, and the free space that the node's settings require."""

    path: str
    filesystem: str
    free_bytes: int
    total_bytes: int
    free_bytes_min: int
    map_step_bytes: int
    sync_us: tuple[int, ...] = ()
    """Durations of small synced writes, if they were measured. If the disk hangs, the last duration belongs to a write
    that has not ended."""
    error: str = ""
    """Why nothing is known about the disk."""
    probe_error: str = ""
    """Why no sync could be measured, although the user has asked for it."""


class HostFacts(Struct, frozen=True):
    """The facts about this machine. If nodes run here, the CPU fields describe the CPUs that these nodes may use.

    `quota_cpus` is the CPU quota of the cgroup, or None if there is no limit.
    """

    python: str
    libraries: dict[str, str]
    """Version of each library; "" if it cannot be loaded."""
    cpus: tuple[int, ...]
    usable_cpus: int
    quota_cpus: float | None
    workers: int
    governor: str
    steal_share: float | None
    swap_used_bytes: int | None
    numa_nodes: int
    container: str
    clock_synchronised: bool | None
    open_files_max: int
    processes: tuple[ProcessFacts, ...] = ()
    disks: tuple[DiskFacts, ...] = ()
    modules: str = "pure Python"
    """The installed variant of NoKV, see nokv/runtime/variant.py."""
    slow_checksums_remedy: str = ""
    """How to get fast checksums; "" if they are fast."""


# ---- cluster --------------------------------------------------------------------------------------------------------


class ReplicaFacts(Struct, frozen=True):
    """The hash of a replica's data. Replicas with the same `applied` must have the same hash.

    Attributes:
        error: why there is no hash.
        version: the version of the region's epoch. It distinguishes two comparisons of the same region, which is
            compared again after a neighbour has been merged into it.
    """

    region_id: int
    store_id: int
    applied: int = 0
    digest: bytes = b""
    error: str = ""
    version: int = 0


class ClusterFacts(Struct, frozen=True):
    """The facts about a running cluster.

    Attributes:
        answers: the status of each node by client address, or why the status is missing.
        connects: for each advertised address, why a TCP connection has failed, or "" if it has succeeded.
    """

    stores: tuple[StoreInfo, ...]
    routes: tuple[RegionRoute, ...]
    answers: dict[str, StatusReply | str]
    connects: dict[str, str]
    clock_offset_ms: int | None = None
    """The oracle's time minus the time of this machine."""
    oracle_error: str = ""
    tso_window_ms: int = 3000
    replicas: tuple[ReplicaFacts, ...] = ()
    replicas_compared: bool = False
    settings: dict[str, SettingsReply | str] = field(default_factory=dict)
    """The settings of each node that has sent its status, or why they are missing."""

    @property
    def replies(self) -> list[StatusReply]:
        """The answers of the nodes that have sent their status, ordered by address."""
        return [answer for _address, answer in sorted(self.answers.items()) if isinstance(answer, StatusReply)]


# ---- data -----------------------------------------------------------------------------------------------------------


class CatalogFacts(Struct, frozen=True):
    """A replica of this store according to the manifest."""

    region: Region
    worker_id: int
    confirmed: bool


class GroupFacts(Struct, frozen=True):
    """The apply state and the log of a region in a worker's data. An index is -1 if it is not stored."""

    region_id: int
    applied: int
    commit: int
    last: int


class LockFacts(Struct, frozen=True):
    """A lock of a transaction. `primary_locked` tells whether the transaction still locks its primary key. It is None
    if another worker or store has that key."""

    key: bytes
    primary: bytes
    start_ms: int
    ttl_ms: int
    primary_locked: bool | None


class SlotFacts(Struct, frozen=True):
    """A reader slot of an LMDB environment. `alive` tells whether the reader's process exists."""

    pid: int
    behind: int
    alive: bool
    own: bool
    """The process belongs to the node itself."""


class ReadFailure(Enum):
    """The reason why data could not be read."""

    OTHER = "wrong path, permissions or version"
    DAMAGE = "the data is damaged"
    UNFINISHED = "only a start of the node can complete the data"


class PartFacts(Struct, frozen=True):
    """The data directory of one process. If the directory could not be read, `error` has the reason."""

    name: str
    exists: bool
    worker_id: int = -1
    error: str = ""
    read_failure: ReadFailure = ReadFailure.OTHER
    cluster_id: int = 0
    store_id: int = 0
    map_bytes: int = 0
    map_used_bytes: int = 0
    groups: tuple[GroupFacts, ...] = ()
    locks: tuple[LockFacts, ...] = ()
    locks_more: int = 0
    segments: tuple[int, ...] = ()
    log_position: int = 0
    """Sequence number of the last log record."""
    stale_segments: tuple[str, ...] = ()
    slots: tuple[SlotFacts, ...] = ()
    records: int = 0
    records_bad: tuple[str, ...] = ()
    deep: bool = False
    page_warnings: tuple[str, ...] = ()


class DataFacts(Struct, frozen=True):
    """The data directory of a node. `running_pid` is the process that has locked the directory, or 0."""

    path: str
    now_ms: int
    error: str = ""
    read_failure: ReadFailure = ReadFailure.OTHER
    running: bool = False
    running_pid: int = 0
    cluster_id: int = 0
    store_id: int = 0
    workers: int = 0
    catalog: tuple[CatalogFacts, ...] = ()
    elsewhere: tuple[Region, ...] = ()
    parts: tuple[PartFacts, ...] = ()
