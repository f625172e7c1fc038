"""All settings and limits of a node, one immutable Struct for each section.

A limit in one place has a name, a unit and a reason, and `check` can refuse limits that contradict each other before a
node starts.

- A number must be above 0, unless its `Traits` allow 0. If 0 has a special meaning, such as "automatic" or
  "no limit", the docstring of the setting says so.
- Names end in their unit.
- The field of a setting declares its range and whether it can change, with `Traits`.
- Each process of a node reads the effective configuration as JSON and checks it.
- nokv.node.settings merges the sources of settings. nokv.runtime.topology describes the cluster.
"""

import math
import re
from collections.abc import Iterator
from typing import Annotated, Final, Literal, NamedTuple, get_args, get_type_hints

import msgspec
from msgspec import Struct, field

from nokv.proto.frame import FRAME_BYTES_MAX, HEADER_BYTES
from nokv.proto.labels import Labels, label_fault
from nokv.proto.region import KEY_BYTES_MAX
from nokv.proto.stores import ipv6_host
from nokv.system.sockets import UNIX_PATH_BYTES_MAX

KIB: Final = 1 << 10
MIB: Final = 1 << 20

WORKERS_MAX: Final = 256
"""Far above any useful number. It finds typing errors before processes are started."""
ROUTERS_MAX: Final = 64
"""Most routers of a node. Each worker has a socket to each router."""
ONE_ROUTER_WORKERS_MAX: Final = 2
"""Most workers of a node that has one router by default. Such a node has no cores for more routers. A larger node has a
router for each worker, because a single small request costs a router's loop nearly as much CPU time as its worker."""
TIMESTAMP_INTERVAL_MS_MAX: Final = 16
"""Longest time between two combined requests for timestamps. A longer time lowers the rate of writes."""
IO_THREADS_MAX: Final = 16
SHARED_IO_THREADS: Final = 2
"""Default number of I/O threads in each of several routers. Reading and writing a connection costs one and a half times
as much CPU time as the loop."""
REPLICAS_MAX: Final = 7
"""Most replicas that the cluster makes of a region. Seven survive three losses. A region may have two more while one
is replaced."""
LINK_NAME: Final = "link.ipc"
"""Name of the first router's Unix socket in the run directory. The names of the other sockets are not longer."""
ORACLE_LINK_NAME: Final = "link.tso"
"""Name of the manifest's Unix socket in the run directory."""
COMPACTION_TURN_NAME: Final = "compaction.lock"
"""Name of the file in the run directory that the compacting worker locks."""
PORT_MAX: Final = 65_535
HTTP_AUTO: Final = "auto"
HTTP_OFF: Final = "off"
HTTP_AUTO_STEP: Final = 2
"""Default port of the status page relative to the port for clients: 6658 and 6660. Several nodes on one machine use
ports in steps of 10."""
MAP_BYTES_MIN: Final = 128 * MIB
"""Smallest LMDB map and smallest growth. Each transaction starts with 64 MiB of free space in the map
(nokv.storage.lmdb_engine.engine), so a smaller map would have to grow at once. It takes address space, not disk
space."""
SEGMENT_BYTES_MAX: Final = 1024 * MIB
"""Largest log segment, as in nokv.storage.wal.log: positions in a segment have 32 bits, and its last record may be
long."""
APPLY_ENTRY_BYTES_MIN: Final = KIB
"""Least size that an entry counts in `limits.apply_turn_bytes`, because a small entry can also take time."""
ENVELOPE_BYTES: Final = 64 * KIB
"""Generous allowance for headers and ids of a message."""
ENTRY_BYTES_PER_KEY: Final = 32
"""Allowance for the encoding of one write in a log entry."""
LEASE_MS_MAX: Final = 900
"""Longest time for which a leader relies on others not to vote for anybody else after they have heard from it. It does
not know their election timeouts, which differ while settings are changed node by node. The defaults fit."""
LOG_LEVELS: Final = ("debug", "info", "warning", "error")
LOG_FORMATS: Final = ("auto", "text", "json")


class ConfigError(ValueError):
    """An invalid setting. `path` is dotted, such as "raft.election_ticks"; "" if the error concerns the whole
    configuration."""

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"{path}: {reason}" if path else reason)
        self.path = path
        self.reason = reason


class Traits(NamedTuple):
    """The properties of a setting, apart from its type, its default and its docstring."""

    useful: tuple[str, str] | None = None
    """The lowest and the highest value that cause no warning (nokv.settings.useful_ranges). By default, these lie a
    factor of 50 from the setting's default."""
    is_amount: bool = True
    """False for a number that has no useful range, such as an id."""
    may_be_zero: bool = False
    """Whether 0 is valid. Other numbers must be above 0."""
    is_changeable: bool = False
    """Whether a running node accepts a new value. The processes must then build no long-lived objects from it. All
    settings of `schedule` are changeable."""
    cluster_ms_min: tuple[int, str] | None = None
    """The lowest value that can be set for the cluster, and the reason. Less would make requests fail on all nodes."""


class NodeSection(Struct, frozen=True, forbid_unknown_fields=True):
    """Identity, processes and directories of this node."""

    store_id: Annotated[int, Traits(is_amount=False)] = 1
    """Id of this node in the cluster, above 0. The data directory stores it and refuses to start under another one."""
    workers: Annotated[int, Traits(may_be_zero=True)] = 0
    """Number of worker processes. 0: one for each usable core; the affinity mask and the quotas of the cgroups are
    taken into account."""
    data_dir: str = "nokv-data"
    """Directory for all durable data. It is created if it is missing, and locked while the node runs."""
    run_dir: str = ""
    """Directory for sockets, pid file and effective configuration, with mode 0700. Its path must be short: a Unix
    socket path has at most 107 bytes, or 103 on macOS. "": a directory below $RUNTIME_DIRECTORY or the temporary
    directory."""
    topology: str = ""
    """Path of the cluster's topology file. "": none; the node joins a cluster (`node.join`) or bootstraps one of its
    own."""
    pin: str = "auto"
    """CPUs of the workers. auto: one for each worker if the affinity mask sets as many CPUs apart for this node; none;
    or a list such as 0-3,6."""
    drain_timeout_s: Annotated[float, Traits(useful=("1s", "1h"))] = 25.0
    """Longest duration of an orderly stop, from SIGTERM to SIGKILL. Kubernetes grants 30 s by default."""
    join: str = ""
    """Nodes of a running cluster to join: host:port,host:port or a client URL. Keep it for all later starts: without
    it, a start that does not find its data (for example because a disk is not mounted) bootstraps an empty cluster."""
    routers: Annotated[int, Traits(may_be_zero=True)] = 0
    """Number of router processes, which share the ports for clients and nodes. 0: one for each worker, but only
    one if there are two workers."""
    found_without: str = ""
    """Ids of stores in the topology file for which a new cluster does not wait, such as 3 or 4,5. Remove it once the
    cluster runs: with it, nodes that have lost their data may found a second, empty cluster."""
    hold_data_format: bool = False
    """Let a new cluster begin with the lowest data format that accepts writes, so that nodes can go back to the last
    release until `nokv-node ctl data-format --raise`. In this version, that format is also the newest one, 8."""
    memory_bytes: Annotated[int, Traits(useful=("128M", "16T"), may_be_zero=True)] = 0
    """Memory that all processes of the node may use together. It determines the default of `node.buffer_bytes`. 0: the
    limit of the node's cgroup at its start, if there is one."""
    buffer_bytes: Annotated[int, Traits(useful=("4M", "16G"))] = 64 * MIB
    """Memory of each worker for large writes in progress, and of each router for unread replies. Beyond it, large calls
    wait. With little memory the default is lower, down to 16 MiB, and so are those of caches and checkpoints."""


class LabelsSection(Struct, frozen=True, forbid_unknown_fields=True):
    """Where this node runs. The cluster spreads replicas over zones, then over racks, then over hosts. A label has
    letters, digits, dots, underscores and hyphens."""

    zone: str = ""
    """The widest group of nodes that can fail together, such as an availability zone or a data centre."""
    rack: str = ""
    """The group of nodes within the zone that can fail together."""
    host: str = ""
    """The machine, if several nodes may run on one."""


class ListenSection(Struct, frozen=True, forbid_unknown_fields=True):
    """Addresses as host:port, with a host name, an IPv4 address or an IPv6 address in brackets. An address outside
    loopback needs CURVE keys (`curve.dir`) or `listen.insecure_bind`."""

    client: str = "127.0.0.1:6658"
    """Address for clients."""
    peer: str = "127.0.0.1:6659"
    """Address for the other nodes: Raft and control messages."""
    advertise_client: str = ""
    """Address by which clients reach `listen.client`. "": the same address, which is not possible for 0.0.0.0."""
    advertise_peer: str = ""
    """Address by which other nodes reach `listen.peer`. "": the same address, which is not possible for 0.0.0.0."""
    insecure_bind: bool = False
    """Allow addresses outside loopback without CURVE keys. Everybody who reaches the port can then read and change all
    data."""
    http: str = "auto"
    """Address of the status page, the HTTP API and the metrics, all read-only. auto: on loopback, 2 above the port of
    `listen.client`; off: none. The page shows region boundaries and busy keys, so an address outside loopback needs
    `listen.http_token_file` or `listen.insecure_bind`."""
    http_hosts: str = ""
    """Further host names, separated by commas, that requests to the status page may have in their Host header. "": only
    localhost, addresses and the name in `listen.http`."""
    http_token_file: str = ""
    """File with the tokens of the status page, one on each line. All requests except health probes then need a token.
    The node reads a changed file within a second. "": requests need no token."""
    redis: str = ""
    """Address of a Redis gateway that runs with the node. An address outside loopback needs `redis.tls_cert` or
    `listen.insecure_bind`. "": no gateway."""


_CELERY_AND_RQ_RECORDS: Final = (
    r"unacked(_index|_mutex)?\Z|_kombu\.|\.pidbox|celery-task(set)?-meta-"
    r"|(?<![A-Za-z])rq:(?!queue:|scheduled:|deferred:)"
)


class RedisSection(Struct, frozen=True, forbid_unknown_fields=True):
    """The Redis gateway at `listen.redis`."""

    tls_cert: str = ""
    """Serve TLS only, with the certificate chain in this file (PEM). Needs `redis.tls_key`."""
    tls_key: str = ""
    """File with the private key of `redis.tls_cert` (PEM, without a passphrase)."""
    tls_client_ca: str = ""
    """Clients need a certificate of one of the authorities in this file (PEM)."""
    require_auth: bool | Literal["auto"] = "auto"
    """Require AUTH even while the cluster's access control is disabled. auto: if the node has keys (`curve.dir`), and
    `redis.tls_client_ca` is not set."""
    metrics_addr: str = ""
    """HTTP address of the gateway's /metrics, /debug/vars, /livez and /readyz. "": none."""
    metrics_hosts: str = ""
    """Further host names for `redis.metrics_addr`, separated by commas."""
    metrics_token_file: str = ""
    """Requests to `redis.metrics_addr` need one of the tokens in this file."""
    key_file: str = ""
    """CURVE key file of the user as which the gateway connects. "": the node's key, which has all permissions, so that
    the limits of bytes of roles do not apply to Redis clients."""
    sentinel_names: str = "mymaster"
    """Names of the master that Sentinel clients ask for, separated by commas."""
    advertise: str = ""
    """HOST:PORT that Sentinel clients get for this gateway. "": the IP address at which their connection arrives."""
    sentinels: str = ""
    """HOST:PORT of all gateways that Sentinel clients use, separated by commas."""
    finish_abandoned: bool = False
    """Commit a running command whose client has given up. A client that repeats the command then applies it twice."""
    worker_keys: str = _CELERY_AND_RQ_RECORDS
    """Regular expression that is searched in key names. Writes of these keys may use the reserve of a full quota or
    disk. The default finds the records of Celery and RQ workers. "": no keys."""
    fail_fast: bool = False
    """Let the timeouts of clients end their commands in an outage. A client that repeats a write may apply it twice."""
    hold_pipelines: bool = False
    """In an outage, let a pipeline of redis-py that follows a long one wait for up to 30 s instead of failing, also
    beyond its client's timeout. No effect with `redis.fail_fast`."""


class RaftSection(Struct, frozen=True, forbid_unknown_fields=True):
    """Raft, and the logs and snapshots of regions. A tick is the unit of Raft's timeouts."""

    tick_ms: Annotated[int, Traits(useful=("10ms", "2s"))] = 100
    """Length of a tick. A node whose ticks are several times as long as those of the others loses its leaderships."""
    election_ticks: int = 10
    """Ticks without a message from the leader after which a follower starts an election; randomised up to twice this
    number. Leader leases depend on this timeout. Nodes may have different timeouts if each is 1 s or longer. Shorter
    ones must be equal on all nodes, and be changed while all nodes are stopped."""
    heartbeat_ticks: Annotated[int, Traits(useful=("1", "50"))] = 2
    """Ticks between two heartbeats of a leader. With 10 election ticks, four heartbeats in a row may be lost."""
    hibernate_ticks: Annotated[int, Traits(may_be_zero=True)] = 30
    """0: regions without requests send heartbeats all the time. Otherwise they send none, that is, they hibernate."""
    lease_drift_ms: Annotated[int, Traits(may_be_zero=True)] = 100
    """Safety margin of leases for clock drift and scheduling delays. A leader lease lasts for the election timeout
    minus one tick, at most 900 ms, minus this margin. A lease on a table's definition loses it once for each second."""
    leases: bool = True
    """Leaders answer reads and issue timestamps under a lease. false: they ask a quorum each time and trust no clock.
    Use that on virtual machines that are paused from outside, for example by snapshots and live migration: their clocks
    stand still meanwhile."""
    max_message_bytes: int = MIB
    """Largest message with log entries for a follower; an entry that is larger is sent alone. Short messages let a slow
    follower's catch-up be interrupted."""
    max_inflight: int = 256
    """Messages with log entries that one follower may not have acknowledged yet."""
    max_inflight_bytes: int = 8 * MIB
    """Bytes of log entries that one follower may not have acknowledged yet. They use memory of leader and follower."""
    max_committed_bytes: int = 8 * MIB
    """Committed entries of one region that wait in memory until they are applied."""
    proposals_inflight_max: int = 8
    """Entries of one region that are proposed and not applied yet."""
    proposal_eager_bytes: int = 64 * KIB
    """While an entry is under way, new writes of its region are collected until they have this size. Large entries cost
    less for each write."""
    lazy_appends: Annotated[int, Traits(may_be_zero=True)] = 8
    """Messages that a leader may hold back, for one tick at most, from a follower that is not needed for the quorum, so
    that several are sent as one. 0: none."""
    uncommitted_bytes: int = 64 * MIB
    """Proposed data of one region that is not committed yet. As much again may wait to be proposed; then writes are
    refused as busy."""
    log_retain_entries: int = 4096
    """Applied entries that the log of a busy region keeps, so that a follower that is slightly behind needs no
    snapshot. Logs are cut in steps of this size, so they have up to twice as many."""
    log_retain_bytes: Annotated[int, Traits(useful=("64K", "16G"))] = 32 * MIB
    """Maximum bytes of the applied entries that the log of a busy region keeps. It matters if entries are large."""
    log_lag_entries_max: Annotated[int, Traits(useful=("1000", "1e9"))] = 100_000
    """Entries that the log of a region keeps for a follower that is behind or down. Then the log is cut, and the
    follower gets a snapshot. Eight times as many are kept while a follower gets a snapshot and catches up."""
    log_lag_bytes_max: Annotated[int, Traits(useful=("1M", "256G"))] = 128 * MIB
    """Bytes that the log of a region keeps for a follower that is behind or down. This is enough for the restart of a
    node, and bounds the log if a node is gone for good. Eight times as much is kept while a follower gets a snapshot
    and catches up."""
    snapshot_piece_bytes: int = 128 * KIB
    """Size of the chunks in which a replica is copied. Reading or writing a chunk takes about 1 ms, in which the
    worker's other requests wait."""
    snapshot_bytes_per_s: Annotated[int, Traits(useful=("256K", "64G"), is_changeable=True)] = 1024 * MIB
    """Highest rate at which a worker sends snapshots, all together, and at which it applies received ones. Snapshots
    slow down by themselves while a node serves requests. Set a lower rate to leave room on a slow network."""
    peer_message_bytes_max: int = 8 * MIB
    """Largest message to another node; more data goes into further messages."""


class StorageSection(Struct, frozen=True, forbid_unknown_fields=True):
    """Logs and LMDB databases; each worker has one of each, and so has the manifest process."""

    sync: bool = True
    """Call fdatasync before a write is acknowledged. false: acknowledged writes are lost when the machine stops; for
    tests only."""
    segment_bytes: int = 16 * MIB
    """Size of a log file. Disk space of the log is freed in files of this size."""
    checkpoint_bytes: int = 32 * MIB
    """Unsaved changes of a worker's database that start a checkpoint, by an upper estimate of about 5 KiB for a small
    put. A lower value causes more syncs, each of which delays writes by about 10 ms; a higher one causes longer delays
    and a longer recovery."""
    checkpoint_ms: Annotated[int, Traits(useful=("100ms", "1h"), is_changeable=True)] = 5000
    """Longest time between checkpoints while there are unsaved changes. It bounds the time for recovery after a
    crash."""
    collect_bytes: int = 4 * MIB
    """Log records that are copied in one step to reclaim an old log segment."""
    map_bytes_initial: Annotated[int, Traits(useful=("128M", "16T"))] = 256 * MIB
    """Initial size of each LMDB map. It takes address space, not disk space."""
    map_bytes_step: Annotated[int, Traits(useful=("128M", "1T"))] = 256 * MIB
    """Smallest growth of an LMDB map that is nearly full."""
    preallocate_bytes: int = 16 * MIB
    """Step in which a data file grows, so that a full disk is noticed before a checkpoint needs the space."""
    readers_max: int = 64
    """Reader slots of an LMDB database. Each snapshot that is being sent takes one."""
    free_bytes_min: Annotated[int, Traits(useful=("1M", "1T"), is_changeable=True)] = 256 * MIB
    """Free disk space below which writes are refused as `disk_full`. Logs and checkpoints use what is left; a
    checkpoint may need new pages however many are free inside the data file."""
    free_bytes_resume: Annotated[int, Traits(useful=("1M", "2T"), is_changeable=True)] = 384 * MIB
    """Free disk space at which writes are accepted again. It is above `storage.free_bytes_min`, so that the state does
    not alternate."""
    entry_cache_bytes: Annotated[int, Traits(useful=("256K", "16G"))] = 32 * MIB
    """Recent log entries that a worker keeps decoded in memory."""


class LimitsSection(Struct, frozen=True, forbid_unknown_fields=True):
    """Limits of requests, connections and queues. Clients learn those that concern them when they connect."""

    key_bytes_max: int = KEY_BYTES_MAX
    """Longest key that can be written. At most 400, which the record format has room for. Longer keys that exist can be
    read and deleted."""
    value_bytes_max: Annotated[int, Traits(useful=("1K", "31M"))] = MIB
    """Largest value, up to 31 MiB. A large value delays a worker's other requests noticeably."""
    txn_bytes_max: int = 16 * MIB
    """Keys and values of one request that writes. Another value also becomes the default of
    `limits.commit_bytes_max`."""
    txn_keys_max: int = 10_000
    """Keys that one request may change. Another value also becomes the default of `limits.commit_keys_max`."""
    scan_page_bytes: int = 2 * MIB
    """Size at which a page of a scan ends; the client fetches the next one by itself."""
    scan_page_keys_max: int = 10_000
    """Pairs in one page of a scan."""
    batch_keys_max: int = 10_000
    """Keys in one request for several values; the client divides longer lists."""
    entry_bytes_max: int = 24 * MIB
    """Largest log entry: room for one full request and its envelope."""
    entry_batch_bytes: int = MIB
    """Writes to a region that arrive together are divided into log entries of about this size. A larger write gets an
    entry of its own."""
    proposals_max: int = 4096
    """Writes of one region that wait to be proposed; further ones are refused as busy."""
    requests_waiting_max: int = 16_384
    """Reads and writes that wait in one worker; further ones are refused as busy."""
    inbox_messages_max: int = 256
    """Messages that a worker reads before it writes its log. It bounds the time between two syncs."""
    apply_backlog_entries_max: int = 8192
    """Committed entries of one region that are not applied yet; then new writes of the region wait."""
    apply_turn_bytes: int = 64 * KIB
    """Committed data of one region that a worker applies without a break, at least one entry: about 25 ms of small
    writes. For that long a replica that catches up may delay the worker's other regions and its heartbeats."""
    key_writes_per_s_max: Annotated[int, Traits(may_be_zero=True)] = 0
    """Writes of one key within a second; further ones are refused as busy, so that one busy key does not slow down all
    others of its region. 0: no limit."""
    guard_old_versions: bool = False
    """Refuse the large writes of a key whose old versions are about to fill the disk for all other keys."""
    command_timeout_ms: Annotated[int, Traits(cluster_ms_min=(100, "a write waits for the disks of a majority"))] = 3000
    """Longest time that a write waits for its result, if the request has no shorter timeout. Each 100 KiB of a large
    write add a second, so that it can reach other nodes over a slow link."""
    read_timeout_ms: Annotated[
        int,
        Traits(cluster_ms_min=(100, "a read may wait for a round trip between nodes")),
    ] = 3000
    """Longest time that a read waits until it can be answered."""
    lock_ttl_ms_max: Annotated[
        int,
        Traits(useful=("10s", "7d"), cluster_ms_min=(5000, "the first lock of a transaction already lives for 3 s")),
    ] = 3_600_000
    """Longest duration of a transaction that writes, counted from its begin."""
    ts_ahead_ms_max: int = 60_000
    """Writes with a timestamp that is further ahead of all known clocks are refused: such a timestamp would
    move all later commits of its region into the future, or delay them until that time."""
    routes_page_max: int = 1024
    """Regions in one answer to a client that asks for the directory."""
    commit_bytes_max: int = 256 * MIB
    """Keys and values of one transaction. The client keeps them in memory, and commits them in many requests."""
    commit_keys_max: int = 1 << 20
    """Keys that one transaction may change. Each takes about 400 bytes of the client's memory."""


class RouterSection(Struct, frozen=True, forbid_unknown_fields=True):
    """Sockets and queues of the router processes."""

    message_bytes_max: int = FRAME_BYTES_MAX
    """Largest message of a client or another node; a larger one ends its connection."""
    handshake_ms: int = 3000
    """Time in which a new connection must complete its handshake."""
    heartbeat_ms: int = 2000
    """Time between two TCP keepalive probes on an idle connection to another store, rounded up to seconds."""
    heartbeat_timeout_ms: int = 8000
    """A connection to another store is closed when what it has sent is not acknowledged for this long. However slowly a
    large message travels, it does not count as silence."""
    linger_ms: Annotated[int, Traits(may_be_zero=True)] = 500
    """Time in which a closed socket may send its remaining messages. 0: they are dropped."""
    backlog: int = 1024
    """TCP connections that wait to be accepted."""
    send_hwm: int = 4096
    """Messages that ZeroMQ queues for one node; then they wait in the queues below, which are bounded in bytes."""
    client_send_hwm: int = 16
    """Messages that ZeroMQ queues for one client. The number is low because ZeroMQ counts messages and not bytes; the
    rest waits in `router.client_queue_bytes_max`."""
    receive_hwm: int = 2048
    """Messages that ZeroMQ queues from one connection; then TCP slows the sender down. Keep it at twice the
    `max_inflight` of clients of earlier versions or above: they send ZeroMQ heartbeats, which can abort the router
    while their queue is full."""
    link_hwm: int = 1024
    """Messages that wait in a worker for each router that does not read; further ones are dropped."""
    link_send_hwm: int = 64
    """Messages that the router sends to a worker that does not read; the rest waits in
    `router.worker_queue_bytes_max`. Several routers get equal shares of at least 4, or of this value if it is lower."""
    flush_bytes: int = MIB
    """Requests and replies for one receiver are combined into messages of about this size."""
    frames_per_turn_max: int = 4096
    """Requests that the router reads before it sends replies."""
    messages_per_turn_max: int = 256
    """Messages that the router reads from one socket before it looks at the others."""
    message_frames_max: int = 8192
    """Requests in one message of a client. It bounds the delay that one message can cause to others."""
    client_queue_bytes_max: int = 8 * MIB
    """Replies that wait for one client that does not read; further ones are dropped and counted."""
    clients_queue_bytes_max: int = 128 * MIB
    """Replies that wait for all clients together. It bounds the memory of the routers, which get equal shares of at
    least `router.client_queue_bytes_max`. When a share is full, replies are dropped from the longest queues."""
    worker_queue_bytes_max: int = 16 * MIB
    """Requests that wait for one busy worker; further ones are refused as busy, and Raft messages are dropped.
    Several routers get equal shares."""
    worker_queue_frames_max: int = 8192
    """Number of requests that wait for one busy worker; further ones are refused as busy. Several routers get equal
    shares."""
    worker_queue_ms_max: int = 500
    """Longest time that requests wait for a busy worker; then they are refused, and further ones at once, until the
    worker reads again."""
    slow_retry_ms: int = 1
    """Time after which the router first tries again to send to a client that does not read. It doubles with each
    attempt."""
    slow_retry_ms_max: int = 100
    """Longest such time."""
    stall_ms: int = 30_000
    """A connection whose sent data is not acknowledged for this long is closed (TCP_USER_TIMEOUT)."""
    retry_after_ms: int = 20
    """Time after which a client is told to try again when a queue is full."""
    stats_ms: int = 1000
    """Time between two reports of the router to the manifest process."""
    auth_log_ms: Annotated[int, Traits(useful=("1s", "1d"))] = 60_000
    """A refused address is logged at most once in this time."""
    keepalive_idle_s: int = 30
    """Idle time before the router sends the first TCP keepalive probe."""
    reconnect_ms: int = 50
    """Time after which a lost connection to another node is first made again. It doubles with each attempt."""
    reconnect_ms_max: int = 1000
    """Longest such time. A node that bootstraps a cluster alone listens this long for an earlier cluster."""
    io_threads: Annotated[int, Traits(may_be_zero=True)] = 0
    """Threads of each router that read, write and encrypt its connections. 0: 1 if the node has one router, else 2."""
    timestamp_interval_ms: Annotated[int, Traits(may_be_zero=True)] = 0
    """Time between two combined requests for timestamps; 1: they never wait. 0: automatic, which is 1 unless many
    clients queue at a worker."""


class ManifestSection(Struct, frozen=True, forbid_unknown_fields=True):
    """The manifest process and the control plane, a Raft group that issues timestamps and ids and has the directory of
    regions."""

    routing_push_ms: int = 1000
    """Time between two updates of the router's table of regions when nothing changes."""
    heartbeat_ms: int = 1000
    """Time between two heartbeats of a worker to its manifest process, and of a node to the control plane."""
    down_after_ms: int = 3000
    """Silence after which a process is shown as down."""
    register_ms: int = 200
    """Time between two attempts of a new worker to register."""
    tso_window_ms: int = 3000
    """Time for which the control plane reserves timestamps in advance. After a crash of its leader, timestamps may be
    ahead of the clock by as much."""
    tso_count_max: int = 65_536
    """Timestamps in one answer."""
    ids_count_max: int = 65_536
    """Ids in one answer."""
    voters_max: int = 5
    """Most nodes that get a vote in the control plane, always an odd number; further nodes follow it without one. Nodes
    that found a cluster together all vote, unless nodes have labels. Five voters survive two losses; each further voter
    stores everything that the control plane writes."""


class GcSection(Struct, frozen=True, forbid_unknown_fields=True):
    """Removal of old versions that nobody reads any more."""

    lifetime_ms: Annotated[int, Traits(useful=("10s", "90d"), is_changeable=True)] = 600_000
    """Time for which old versions are kept. Snapshots and transactions that are older than this must be held by their
    client, which the Python client does by itself."""
    interval_ms: Annotated[int, Traits(useful=("1s", "1d"), may_be_zero=True, is_changeable=True)] = 30_000
    """Time between two attempts to move the point below which old versions are removed. 0: old versions are kept."""
    turn_ms: Annotated[int, Traits(is_changeable=True)] = 100
    """Time in which a worker collects `keys_per_turn` keys, in four steps."""
    keys_per_turn: Annotated[int, Traits(is_changeable=True)] = 256
    """Keys with garbage that a worker collects in one turn, and old versions in one step. A worker collects more while
    the node is idle, and as much as it takes to keep up with writes. With the default value, it collects adjacent
    deleted keys at least four times as fast."""
    locks_per_turn: Annotated[int, Traits(is_changeable=True)] = 1024
    """Locks that one step looks at to find those of clients that have died."""
    hold_ttl_ms_max: Annotated[int, Traits(useful=("10s", "90d"))] = 3_600_000
    """Longest time for which a client may keep old versions without renewing its request. It bounds what a lost client
    costs."""
    by_clients: bool = False
    """Obey clients that ask for the removal of old versions at any timestamp. For tests: open snapshots may lose what
    they read, and clients may read in the future."""
    compact_free_share: Annotated[float, Traits(may_be_zero=True, is_changeable=True)] = 0.5
    """Share of a worker's data file that must be free before the worker compacts the file by itself, from 0.2 to 0.99.
    0: only `nokv-node compact` compacts files."""
    compact_bytes_min: Annotated[int, Traits(useful=("1M", "1T"), is_changeable=True)] = 32 * MIB
    """Least disk space that an automatic compaction must return."""


class ScheduleSection(Struct, frozen=True, forbid_unknown_fields=True):
    """Changes of regions that the cluster makes by itself. By default it keeps three replicas, splits and merges
    regions, and spreads load and data. The node that leads the control plane decides, so set them for the whole
    cluster (`nokv-node config set --cluster`), or equally on all nodes."""

    interval_ms: Annotated[int, Traits(useful=("100ms", "1h"))] = 1000
    """Time between two checks of the cluster."""
    queue_max: Annotated[int, Traits(may_be_zero=True)] = 64
    """Operations that may wait; further ones are dropped and counted. 0: none waits, all begin at once."""
    burst: int = 4
    """Operations that begin in one check. A low number leaves time to stop them."""
    cooldown_ms: Annotated[int, Traits(useful=("500ms", "1h"))] = 5000
    """Least time between two operations of one kind on one region. Loads are measured for this long after a change, and
    a worker must be overloaded for twice as long before it is relieved."""
    max_leaders: Annotated[int, Traits(may_be_zero=True)] = 0
    """Regions that a node may lead; it hands further ones over. 0: no limit."""
    spread_leaders: bool = True
    """Let all nodes lead equally many regions, as far as that overloads no worker. `schedule.balance_leaders` takes the
    place of this if it is on."""
    balance_leaders: bool = False
    """Let all nodes lead equally many regions or, once they are busy, be equally busy."""
    balance_replicas: bool = True
    """Let all nodes store equally many bytes, or equal shares of unequal disks. Replicas leave a full disk."""
    balance_workers: bool = True
    """Let all workers be equally busy, and the workers of a node store equally many bytes. Load goes to other nodes as
    leaderships if `schedule.spread_leaders` is on, and as replicas if `schedule.balance_replicas` is on."""
    worker_busy_min: Annotated[float, Traits(useful=("0.01", "2"))] = 0.2
    """CPUs that a worker must use before its regions are split or moved, and that all nodes together must use before
    `schedule.balance_leaders` looks at load."""
    repair: bool = True
    """Replace the replicas of nodes that are gone, and move those of nodes that leave."""
    repair_damage: bool = True
    """Replace the replicas of a worker whose files have failed a check, if the other replicas are an intact majority.
    It needs `schedule.repair`."""
    repair_full_disk: bool = True
    """Followers keep a reserve on a full disk. If necessary, their node gives up replicas that an intact majority has,
    and gets them again when they fit. Needs `schedule.repair`."""
    store_gone_s: Annotated[float, Traits(useful=("1min", "7d"))] = 1800.0
    """Silence after which a node counts as gone. It should be longer than any restart, or data is copied for
    nothing."""
    replicas: Annotated[int, Traits(may_be_zero=True)] = 3
    """Voting replicas that each region should have. Regions with fewer get more once there are nodes for them, six
    times `schedule.cooldown_ms` after their replicas changed; none are removed. A topology file that asks for another
    number sets it. 0: regions stay as they are."""
    split_by_size: bool = True
    """Split regions with more than `schedule.split_bytes` or `schedule.split_keys` in the middle."""
    split_bytes: Annotated[int, Traits(useful=("1M", "64G"))] = 256 * MIB
    """Keys and values of a region that `schedule.split_by_size` allows. Idle nodes copy a full region of small
    records in about 10 s. A copy yields to requests, so under load it can take a minute or more."""
    split_keys: Annotated[int, Traits(useful=("10000", "1e9"))] = 4_000_000
    """Keys of a region that `schedule.split_by_size` allows, however small they are."""
    structure_bytes: Annotated[int, Traits(useful=("1M", "64G"))] = 1024 * MIB
    """Keys and values, without old versions, that a partition, a queue or a whole table may have before
    `schedule.split_by_size` cuts it. `schedule.split_keys` grows by the same factor. If `schedule.split_bytes` or
    `schedule.split_keys` is set, the default is `schedule.split_bytes`."""
    split_by_load: bool = True
    """Split a region of an overloaded worker if another worker has room. Each part gets half of the requests."""
    split_requests_per_s: Annotated[float, Traits(may_be_zero=True)] = 0.0
    """Above 0, `schedule.split_by_load` splits the regions with more requests than this, however busy workers are."""
    merge_small: bool = True
    """Merge neighbouring regions that are small and have little load, if a scheduler has made their boundary."""
    merge_fixed: bool = False
    """Let `schedule.merge_small` also remove the boundaries of operators, topology files and earlier versions."""
    merge_bytes: Annotated[int, Traits(useful=("64K", "32G"))] = 128 * MIB
    """Keys and values that two regions merged by `schedule.merge_small` may have together. It is at most half of
    `schedule.split_bytes`, so that merges and splits do not undo each other."""
    merge_requests_per_s: Annotated[float, Traits(useful=("1", "1e6"))] = 1000.0
    """Requests that two regions merged by `schedule.merge_small` may have together; above it an interruption would be
    noticed."""
    merge_after_s: Annotated[float, Traits(useful=("5s", "7d"))] = 60.0
    """Time before a merge in which the range and the replicas of both regions have not changed, and their load was
    low."""
    spread_replicas: bool = True
    """Move replicas of a region that share a zone, rack or host if other nodes allow a wider spread."""
    leader_zone: str = ""
    """The zone whose nodes should lead all regions and the control plane while they are healthy. "": none."""
    scrub_interval_s: Annotated[float, Traits(useful=("10min", "365d"), may_be_zero=True)] = 604_800.0
    """Time after which each worker checks its files again, and has its replicas compared. 0: only `nokv-node scrub`
    begins a scrub, also after a crash."""


class CurveSection(Struct, frozen=True, forbid_unknown_fields=True):
    """Encryption and authentication of clients and nodes."""

    dir: str = ""
    """Directory with the node's keys and lists of allowed keys, made by `nokv-node keygen node`. "": no encryption."""


class ChaosSection(Struct, frozen=True, forbid_unknown_fields=True):
    """Fault injection, for tests and demonstrations."""

    enabled: bool = False
    """Obey requests of clients to cut this node off from others."""


class LogSection(Struct, frozen=True, forbid_unknown_fields=True):
    """Log lines on stderr."""

    level: Annotated[str, Traits(is_changeable=True)] = "info"
    """debug, info, warning or error."""
    format: str = "auto"
    """text, json, or auto: text on a terminal, JSON lines otherwise."""
    slow_ms: Annotated[int, Traits(useful=("10ms", "10min"), is_changeable=True)] = 1000
    """Requests that take a node this long or longer are logged with their kind, result and trace."""
    sample_delays: bool = False
    """Log only samples of `slow_request` and `tick_late`, and count the others in a summary."""


class NodeConfig(Struct, frozen=True, forbid_unknown_fields=True):
    """The whole configuration of a node."""

    node: NodeSection = field(default_factory=NodeSection)
    listen: ListenSection = field(default_factory=ListenSection)
    raft: RaftSection = field(default_factory=RaftSection)
    storage: StorageSection = field(default_factory=StorageSection)
    limits: LimitsSection = field(default_factory=LimitsSection)
    router: RouterSection = field(default_factory=RouterSection)
    manifest: ManifestSection = field(default_factory=ManifestSection)
    gc: GcSection = field(default_factory=GcSection)
    schedule: ScheduleSection = field(default_factory=ScheduleSection)
    curve: CurveSection = field(default_factory=CurveSection)
    chaos: ChaosSection = field(default_factory=ChaosSection)
    log: LogSection = field(default_factory=LogSection)
    labels: LabelsSection = field(default_factory=LabelsSection)
    redis: RedisSection = field(default_factory=RedisSection)


def _declared_traits() -> Iterator[tuple[str, Traits]]:
    for section, kind in get_type_hints(NodeConfig).items():
        for name, annotation in get_type_hints(kind, include_extras=True).items():
            traits = next((one for one in get_args(annotation) if isinstance(one, Traits)), Traits())
            yield f"{section}.{name}", traits._replace(is_changeable=True) if kind is ScheduleSection else traits


TRAITS: Final = dict(_declared_traits())
"""The traits of each setting, by its dotted path."""


# ---- derived values --------------------------------------------------------------------------------------------------


def election_timeout_ms(raft: RaftSection) -> int:
    """Shortest silence in milliseconds after which a follower may start an election."""
    return raft.tick_ms * raft.election_ticks


def lease_ms(raft: RaftSection) -> int:
    """Duration of a leader lease in milliseconds, from sending a heartbeat that a quorum has answered. 0: no leases.

    One tick is subtracted, because the first tick of a follower may follow the heartbeat at once.
    """
    if not raft.leases:
        return 0
    return min(LEASE_MS_MAX, election_timeout_ms(raft) - raft.tick_ms) - raft.lease_drift_ms


def advertised_limits(config: NodeConfig) -> dict[str, int]:
    """The limits that clients learn in HelloReply, by their names there."""
    limits = config.limits
    return {
        "key_bytes_max": limits.key_bytes_max,
        "value_bytes_max": limits.value_bytes_max,
        "txn_bytes_max": limits.txn_bytes_max,
        "txn_keys_max": limits.txn_keys_max,
        "commit_bytes_max": limits.commit_bytes_max,
        "commit_keys_max": limits.commit_keys_max,
        "scan_page_bytes": limits.scan_page_bytes,
        "scan_page_keys_max": limits.scan_page_keys_max,
        "batch_keys_max": limits.batch_keys_max,
        "lock_ttl_ms_max": limits.lock_ttl_ms_max,
        "message_bytes_max": config.router.message_bytes_max,
        "message_frames_max": config.router.message_frames_max,
        "gc_lifetime_ms": config.gc.lifetime_ms,
        "gc_hold_ttl_ms_max": config.gc.hold_ttl_ms_max,
        "tso_window_ms": config.manifest.tso_window_ms,
    }


def labels_of(config: NodeConfig) -> Labels:
    """The labels of the node."""
    return Labels(**msgspec.structs.asdict(config.labels))


def client_addr(config: NodeConfig) -> str:
    """The address by which clients reach the node."""
    return config.listen.advertise_client or config.listen.client


def peer_addr(config: NodeConfig) -> str:
    """The address by which other stores reach the node."""
    return config.listen.advertise_peer or config.listen.peer


def http_addr(config: NodeConfig) -> str:
    """Address of the status page, as host:port; "": none."""
    text = config.listen.http
    if text == HTTP_OFF:
        return ""
    if text != HTTP_AUTO:
        return text
    port = int(config.listen.client.rpartition(":")[2]) + HTTP_AUTO_STEP
    return f"127.0.0.1:{port}" if port <= PORT_MAX else ""


def gateway_addresses(config: NodeConfig) -> dict[str, str]:
    """The addresses on which the node's Redis gateway listens, by the paths of their settings."""
    addresses = {"listen.redis": config.listen.redis, "redis.metrics_addr": config.redis.metrics_addr}
    return {path: text for path, text in addresses.items() if text and config.listen.redis}


def router_count(config: NodeConfig) -> int:
    """The number of router processes. The supervisor must have set `node.workers`."""
    workers = config.node.workers
    return config.node.routers or (1 if workers <= ONE_ROUTER_WORKERS_MAX else min(workers, ROUTERS_MAX))


def io_thread_count(config: NodeConfig) -> int:
    """The number of I/O threads in each router."""
    return config.router.io_threads or (1 if router_count(config) == 1 else SHARED_IO_THREADS)


def link_name(router: int) -> str:
    """Name of a router's Unix socket in the run directory."""
    return f"link.{router}" if router else LINK_NAME


def link_path(config: NodeConfig, router: int = 0) -> str:
    """Path of the Unix socket on which a router listens for the other processes of the node.

    The supervisor must have set `node.run_dir`.
    """
    assert config.node.run_dir, "the supervisor chooses run_dir before any child starts"
    return f"{config.node.run_dir.rstrip('/')}/{link_name(router)}"


def oracle_link_path(config: NodeConfig) -> str:
    """Path of the Unix socket on which the manifest listens for the timestamp requests of workers."""
    return link_path(config).removesuffix(LINK_NAME) + ORACLE_LINK_NAME


# ---- addresses and CPU lists -----------------------------------------------------------------------------------------


_HOST: Final = re.compile(r"[A-Za-z0-9._-]+")


def parse_address(path: str, text: str) -> tuple[str, int]:
    """Split "host:port". An IPv6 address keeps its brackets.

    Raises:
        ConfigError: no colon, no valid host, or a port outside 1..65535.
    """
    host, colon, port = text.rpartition(":")
    if not colon or not host:
        raise ConfigError(path, f"{text!r} is not host:port")
    if ipv6 := ipv6_host(host):
        host = ipv6
    elif ":" in host or "/" in host:
        raise ConfigError(path, f"{text!r} looks like a URL or IPv6: give host:port, for IPv6 as in [fd00::1]:6658")
    elif not _HOST.fullmatch(host):
        raise ConfigError(path, f"{text!r}: {host!r} is neither an IPv4 address nor a host name")
    if not (port.isascii() and port.isdigit()) or not 0 < int(port) < 65536:
        raise ConfigError(path, f"{text!r} has an invalid port: use 1 to 65535")
    return host, int(port)


def is_loopback(host: str) -> bool:
    """Whether an address on `host` can be reached from this machine only."""
    if host == "localhost" or ipv6_host(host) == "[::1]":
        return True
    return host.startswith("127.") and host.replace(".", "").isdecimal()


def parse_cpu_list(path: str, text: str) -> tuple[int, ...]:
    """The CPU numbers in a list such as "0-3,6", in the order written.

    Raises:
        ConfigError: the list is invalid or contains a CPU twice.
    """
    cpus: list[int] = []
    for part in text.split(","):
        first, dash, last = part.strip().partition("-")
        if not (first.isascii() and first.isdigit()) or (dash and not (last.isascii() and last.isdigit())):
            raise ConfigError(path, f"{text!r} is neither auto, none nor a list such as 0-3,6")
        low, high = int(first), int(last or first)
        if high < low or high > 4095:
            raise ConfigError(path, f"{part.strip()!r} is not a range of CPU numbers")
        cpus.extend(range(low, high + 1))
    if len(set(cpus)) != len(cpus):
        raise ConfigError(path, f"{text!r} names a CPU twice")
    return tuple(cpus)


# ---- JSON, as passed to child processes ------------------------------------------------------------------------------


def to_json(config: NodeConfig) -> bytes:
    """The effective configuration as readable JSON, for the child processes and for local commands.

    Defaults are left out, because a command of an older version refuses the settings that it does not know.
    """
    defaults = msgspec.to_builtins(NodeConfig())
    changed = {
        section: {name: value for name, value in values.items() if value != defaults[section][name]}
        for section, values in msgspec.to_builtins(config).items()
    }
    return msgspec.json.format(msgspec.json.encode(changed), indent=2) + b"\n"


def from_json(data: bytes) -> NodeConfig:
    """Read and check the configuration.

    Raises:
        ConfigError: not JSON, an unknown or invalid setting, or settings that contradict each other.
    """
    try:
        config = msgspec.json.decode(data, type=NodeConfig)
    except msgspec.DecodeError as error:
        raise ConfigError("", f"effective configuration: {error}") from error
    check(config)
    return config


# ---- checks ----------------------------------------------------------------------------------------------------------


_EVERYWHERE: Final = frozenset({"0.0.0.0", "[::]"})
"""Can be bound, but not connected to."""


def check(config: NodeConfig) -> None:
    """Check that all settings are valid and fit together.

    Raises:
        ConfigError: has the dotted path of the setting to change.
    """
    _check_positive(config)
    _check_node(config.node)
    for name, value in labels_of(config).given().items():
        _check_label(f"labels.{name}", value)
    _check_listen(config.listen)
    _check_redis(config)
    _check_raft(config.raft)
    _check_storage(config.storage)
    _check_limits(config)
    _check_router(config.router)
    _check_manifest(config.manifest)
    _check_gc(config.gc)
    _check_schedule(config.schedule)
    _check_log(config.log)


def _check_positive(config: NodeConfig) -> None:
    """Numbers must be finite and above 0. Only settings with `Traits.may_be_zero` may be 0."""
    for section_name in config.__struct_fields__:
        section: Struct = getattr(config, section_name)
        for name in section.__struct_fields__:
            value = getattr(section, name)
            if isinstance(value, bool) or not isinstance(value, int | float):
                continue
            path = f"{section_name}.{name}"
            low = 0 if TRAITS[path].may_be_zero else 1e-9
            if math.isnan(value):
                raise ConfigError(path, f"{value} is not a number")
            if value < low:
                raise ConfigError(path, f"{value} is too low: set {'more than' if low else 'at least'} 0")
            if value > 1 << 53:
                raise ConfigError(path, f"{value} is too high: set at most 2**53")


def _check_node(node: NodeSection) -> None:
    _at_most("node.workers", node.workers, WORKERS_MAX, "the limit of a node")
    _at_most("node.routers", node.routers, ROUTERS_MAX, "the limit of a node")
    _require(bool(node.data_dir), "node.data_dir", "the path is empty: name a directory")
    _require(not (node.join and node.topology), "node.join", "node.topology is set too: set only one of the two")
    link_bytes = len(f"{node.run_dir}/{LINK_NAME}".encode(errors="surrogateescape"))
    _require(
        link_bytes <= UNIX_PATH_BYTES_MAX,
        "node.run_dir",
        f"the socket path has {link_bytes} bytes, the system allows {UNIX_PATH_BYTES_MAX}: choose a shorter path",
    )
    if node.pin not in ("auto", "none"):
        parse_cpu_list("node.pin", node.pin)


def _check_label(path: str, value: str) -> None:
    fault = label_fault(value)
    _require(not fault, path, fault)


def _check_listen(listen: ListenSection) -> None:
    client = parse_address("listen.client", listen.client)
    peer = parse_address("listen.peer", listen.peer)
    _require(client != peer, "listen.peer", f"{listen.peer} is also listen.client: choose another port")
    if listen.http not in (HTTP_AUTO, HTTP_OFF):
        http = parse_address("listen.http", listen.http)
        _require(http not in (client, peer), "listen.http", f"{listen.http} is already used for clients or nodes")
    for name in ("client", "peer"):
        bound: str = getattr(listen, name)
        path = f"listen.advertise_{name}"
        told: str = getattr(listen, f"advertise_{name}") or bound
        reason = f"others cannot connect to {told}: give the host:port at which they reach listen.{name}"
        _require(parse_address(path, told)[0] not in _EVERYWHERE, path, reason)


def _check_redis(config: NodeConfig) -> None:
    others = {
        "listen.client": config.listen.client,
        "listen.peer": config.listen.peer,
        "listen.http": http_addr(config),
    }
    used = {path: parse_address(path, text) for path, text in others.items() if text}
    for path, text in gateway_addresses(config).items():
        host, port = parse_address(path, text)
        for other, (other_host, other_port) in used.items():
            hosts = {host, other_host}
            overlap = len(hosts) == 1 or bool(_EVERYWHERE & hosts) or hosts == {"localhost", "127.0.0.1"}
            _require(port != other_port or not overlap, path, f"{text} is also {other}: choose another port")
        used[path] = host, port
    has_use = bool(config.curve.dir) or not config.redis.key_file
    _require(has_use, "redis.key_file", "the node has no CURVE keys: set curve.dir too")


def _check_raft(raft: RaftSection) -> None:
    why = "above raft.heartbeat_ticks, or all followers campaign"
    _at_least("raft.election_ticks", raft.election_ticks, raft.heartbeat_ticks + 1, why)
    if raft.leases:
        _check_lease(raft)
    message_bytes = raft.max_message_bytes
    _at_most("raft.max_message_bytes", message_bytes, FRAME_BYTES_MAX - ENVELOPE_BYTES, "a frame without headers")
    why = "raft.max_message_bytes plus a header"
    _at_least("raft.peer_message_bytes_max", raft.peer_message_bytes_max, message_bytes + HEADER_BYTES, why)
    _at_least("raft.max_inflight_bytes", raft.max_inflight_bytes, message_bytes, "raft.max_message_bytes")
    _at_least("raft.log_lag_bytes_max", raft.log_lag_bytes_max, raft.log_retain_bytes, "raft.log_retain_bytes")
    _at_least("raft.log_lag_entries_max", raft.log_lag_entries_max, raft.log_retain_entries, "raft.log_retain_entries")


def _check_lease(raft: RaftSection) -> None:
    lease = election_timeout_ms(raft) - raft.tick_ms - raft.lease_drift_ms
    heartbeat = raft.tick_ms * raft.heartbeat_ticks
    _require(
        lease > heartbeat,
        "raft.lease_drift_ms",
        f"{raft.lease_drift_ms} leaves a lease of {lease} ms, which is too short for heartbeats every {heartbeat} ms: "
        "set less, or raise raft.election_ticks",
    )
    _require(lease_ms(raft) > 0, "raft.lease_drift_ms", f"{raft.lease_drift_ms} leaves no lease: set less")


def _check_gc(gc: GcSection) -> None:
    share = gc.compact_free_share
    _require(not share or 0.2 <= share <= 0.99, "gc.compact_free_share", f"{share} is outside 0.2 to 0.99, and not 0")


def _check_storage(storage: StorageSection) -> None:
    _at_least("storage.segment_bytes", storage.segment_bytes, 64 * KIB, "64 KiB")
    _at_most("storage.segment_bytes", storage.segment_bytes, SEGMENT_BYTES_MAX, "positions in a segment have 32 bits")
    for name in ("map_bytes_initial", "map_bytes_step"):
        _at_least(f"storage.{name}", getattr(storage, name), MAP_BYTES_MIN, f"{MAP_BYTES_MIN // MIB} MiB")
    for name in ("map_bytes_initial", "map_bytes_step", "preallocate_bytes"):
        value: int = getattr(storage, name)
        _at_least(f"storage.{name}", value, 64 * KIB, "64 KiB")
        _require(value % 4096 == 0, f"storage.{name}", f"{value} is not a multiple of the page size, 4096")
    _at_least("storage.free_bytes_resume", storage.free_bytes_resume, storage.free_bytes_min, "storage.free_bytes_min")
    why = "half of storage.map_bytes_initial, because the map must hold two checkpoints"
    _at_most("storage.checkpoint_bytes", storage.checkpoint_bytes, storage.map_bytes_initial // 2, why)


def _check_limits(config: NodeConfig) -> None:
    limits = config.limits
    raft = config.raft
    router = config.router
    _at_most("limits.key_bytes_max", limits.key_bytes_max, KEY_BYTES_MAX, "the limit of the record format")
    pair_bytes = KEY_BYTES_MAX + limits.value_bytes_max  # longer keys, written with another limit, may exist
    for name in ("txn_bytes_max", "commit_bytes_max", "scan_page_bytes"):
        _at_least(f"limits.{name}", getattr(limits, name), pair_bytes, "one key with a value of limits.value_bytes_max")
    reply_bytes = limits.scan_page_bytes + pair_bytes + ENVELOPE_BYTES
    _require(
        reply_bytes <= router.client_queue_bytes_max,
        "limits.scan_page_bytes",
        f"{limits.scan_page_bytes} is too high: set less, or raise router.client_queue_bytes_max to {reply_bytes}",
    )
    _at_least(
        "raft.peer_message_bytes_max",
        raft.peer_message_bytes_max,
        raft.snapshot_piece_bytes + pair_bytes + ENVELOPE_BYTES,
        "a chunk of raft.snapshot_piece_bytes plus the largest key and value",
    )
    entry_bytes = limits.entry_bytes_max
    txn_entry_bytes = limits.txn_bytes_max + ENTRY_BYTES_PER_KEY * limits.txn_keys_max + ENVELOPE_BYTES
    _require(
        txn_entry_bytes + ENVELOPE_BYTES <= FRAME_BYTES_MAX,
        "limits.txn_bytes_max",
        f"{limits.txn_bytes_max} bytes in {limits.txn_keys_max} keys (limits.txn_keys_max) do not fit into a frame of "
        f"{FRAME_BYTES_MAX} bytes with their headers",
    )
    _at_least("limits.entry_bytes_max", entry_bytes, txn_entry_bytes, "the largest transaction with its headers")
    _at_most("limits.entry_bytes_max", entry_bytes, FRAME_BYTES_MAX - ENVELOPE_BYTES, "a frame without headers")
    _require(
        entry_bytes + ENVELOPE_BYTES <= router.message_bytes_max,
        "limits.entry_bytes_max",
        f"{entry_bytes} is too high: set less, or raise router.message_bytes_max to {entry_bytes + ENVELOPE_BYTES}",
    )
    _at_most("limits.entry_batch_bytes", limits.entry_batch_bytes, entry_bytes, "limits.entry_bytes_max")
    _at_least("raft.uncommitted_bytes", raft.uncommitted_bytes, entry_bytes, "limits.entry_bytes_max")
    _at_most("limits.proposals_max", limits.proposals_max, limits.requests_waiting_max, "limits.requests_waiting_max")


def _check_router(router: RouterSection) -> None:
    _at_most("router.message_bytes_max", router.message_bytes_max, FRAME_BYTES_MAX, "the size of a frame")
    _at_most("router.io_threads", router.io_threads, IO_THREADS_MAX, "the limit of a router")
    why = "the longest useful wait"
    _at_most("router.timestamp_interval_ms", router.timestamp_interval_ms, TIMESTAMP_INTERVAL_MS_MAX, why)
    why = "above router.heartbeat_ms"
    _at_least("router.heartbeat_timeout_ms", router.heartbeat_timeout_ms, router.heartbeat_ms + 1, why)
    why = "router.client_queue_bytes_max, the limit of one client"
    _at_least("router.clients_queue_bytes_max", router.clients_queue_bytes_max, router.client_queue_bytes_max, why)
    _at_least("router.reconnect_ms_max", router.reconnect_ms_max, router.reconnect_ms, "router.reconnect_ms")
    _at_least("router.slow_retry_ms_max", router.slow_retry_ms_max, router.slow_retry_ms, "router.slow_retry_ms")


def _check_manifest(manifest: ManifestSection) -> None:
    why = "above manifest.heartbeat_ms, or all processes are shown as down"
    _at_least("manifest.down_after_ms", manifest.down_after_ms, manifest.heartbeat_ms + 1, why)


def _check_schedule(schedule: ScheduleSection) -> None:
    _check_label("schedule.leader_zone", schedule.leader_zone)
    _at_most("schedule.replicas", schedule.replicas, REPLICAS_MAX, "each replica stores every write")
    why = "half of schedule.split_bytes, or merges and splits undo each other"
    _at_most("schedule.merge_bytes", schedule.merge_bytes, schedule.split_bytes // 2, why)
    if schedule.split_requests_per_s:
        why = "half of schedule.split_requests_per_s, or merges and splits undo each other"
        _at_most("schedule.merge_requests_per_s", schedule.merge_requests_per_s, schedule.split_requests_per_s / 2, why)


def _check_log(log: LogSection) -> None:
    _require(log.level in LOG_LEVELS, "log.level", f"{log.level!r} is none of {', '.join(LOG_LEVELS)}")
    _require(log.format in LOG_FORMATS, "log.format", f"{log.format!r} is none of {', '.join(LOG_FORMATS)}")


def _at_least(path: str, value: float, least: float, why: str) -> None:
    _require(value >= least, path, f"{value} is too low: set at least {least} ({why})")


def _at_most(path: str, value: float, most: float, why: str) -> None:
    _require(value <= most, path, f"{value} is too high: set at most {most} ({why})")


def _require(holds: bool, path: str, reason: str) -> None:
    if not holds:
        raise ConfigError(path, reason)


check(NodeConfig())  # the defaults must be valid
