"""The registry of metrics: each counter, gauge and histogram of a worker or manifest process is declared here, once.

A new metric takes one line in `Registry`::

    late_ticks: int = counter("nokv_worker_late_ticks", "Ticks that were late.")

Count it with `host.meter.late_ticks += 1`. The value then appears in the status file, in `nokv-node stats` and at
/metrics, and `python ops/docs/reference.py` adds the metric to docs/reference/metrics.md. Nothing else is edited.

- A counter never decreases. Assign a gauge at the place where its value changes or, for workers, in
  `WorkerReporter._sample`. A histogram gets durations through `add(us)`.
- A field with a plain default appears in the status file and in `nokv-node stats`, but not at /metrics.
- Keyword arguments are labels. Several fields can share a Prometheus name; the first field has the description.
- Prometheus gets base units: a field that ends in `_ms` or `_us` is converted to seconds. Counters get `_total`.
- Prometheus gets the value of each worker, and with `manifest=True` also the value of the manifest process.
- Scripts use the names of the fields. A new metric must not be named like a field of WorkerStats or of a record in
  process_status.py, because those fields hold the metrics of released versions. `nokv-node stats` shows a metric that
  has no such field only for nodes on the machine where the command runs.

To add a metric of the router, the supervisor, the oracle or the cluster, add a `yield` to metrics.py instead. Counts by
kind of request and by outcome of transaction are tables in nokv/workers/base/meter.py.
"""

# ruff: noqa: RUF009 (the calls in defaults return dataclass fields)

from dataclasses import dataclass, field, fields
from typing import Any, Final, NamedTuple

from msgspec import Struct

from nokv.proto.stats import Histogram
from nokv.status.buckets import Latency
from nokv.status.process_status import RECORD_FIELDS


class Export(NamedTuple):
    """How a field of the registry appears at /metrics."""

    kind: str
    name: str
    description: str
    manifest: bool
    labels: dict[str, str]


def counter(name: str, description: str = "", *, manifest: bool = False, **labels: str) -> Any:
    """Declare a count since the start of the process."""
    return field(default=0, metadata={Export: Export("counter", name, description, manifest, labels)})


def gauge(name: str, description: str = "", *, manifest: bool = False, **labels: str) -> Any:
    """Declare a current value."""
    return field(default=0, metadata={Export: Export("gauge", name, description, manifest, labels)})


def histogram(name: str, description: str = "", *, manifest: bool = False, **labels: str) -> Any:
    """Declare a distribution of durations."""
    return field(default_factory=Latency, metadata={Export: Export("histogram", name, description, manifest, labels)})


@dataclass(slots=True)
class Registry:
    """The metrics of one process. mypyc compiles this class, so counting is one addition to a native attribute."""

    # Requests. A request that contains several calls is counted once for each call.
    requests: int = 0
    reads: int = 0
    writes: int = 0
    refusals: int = 0
    expired: int = 0
    bad_input: int = 0
    lease_reads: int = 0
    index_reads: int = 0
    in_flight: int = gauge("nokv_requests_in_flight", "Accepted requests that wait for their answer.", manifest=True)
    queued: int = gauge("nokv_requests_queued", "Requests that wait for the turn of their user or connection.")
    input_wait_ms: int = gauge("nokv_worker_input_wait_seconds", "Recent wait of messages until the worker reads them.")
    slow: int = counter("nokv_slow_requests", "Requests that took log.slow_ms or longer.", manifest=True)
    throttled: int = counter("nokv_writes_throttled", "Writes refused by limits.key_writes_per_s_max.")
    locks: int = gauge("nokv_locks", "Locks of transactions in this node's replicas.")
    watches: int = gauge("nokv_watches_waiting", "Requests of clients that wait for a change of a key range.")
    watchers: int = gauge("nokv_watch_clients", "Client connections that have read changes in the last 10 s.")
    watch_lag_ms: int = gauge(
        "nokv_watch_lag_seconds", "Highest age of a watch's position when it read changes, in the last 30 to 60 s."
    )
    watch_search_ms: int = gauge("nokv_watch_search_seconds", "Duration so far of the longest search of a watch.")
    watch_searched: int = counter(
        "nokv_watch_searched_records", "Stored records that watches have scanned to find changes or expiring values."
    )

    # Raft and regions
    proposed: int = counter(
        "nokv_raft_proposals", "Proposed log entries by outcome.", manifest=True, outcome="proposed"
    )
    committed: int = counter("nokv_raft_proposals", manifest=True, outcome="committed")
    dropped: int = counter("nokv_raft_proposals", manifest=True, outcome="dropped")
    abandoned: int = counter("nokv_raft_proposals", manifest=True, outcome="abandoned")
    applied_entries: int = 0
    applied_commands: int = 0
    queue: Latency = field(default_factory=Latency)
    commit: Latency = histogram(
        "nokv_raft_commit_duration_seconds",
        "Time from the proposal of a log entry until it is applied, on the leader.",
        manifest=True,
    )
    apply: Latency = histogram(
        "nokv_raft_apply_duration_seconds", "Time that a worker applies log entries without a break.", manifest=True
    )
    apply_backlog: int = gauge("nokv_raft_apply_lag_entries", "Committed log entries that are not applied yet.")
    lag_entries_max: int = gauge(
        "nokv_raft_follower_lag_entries", "Log entries that the slowest follower of this node's leaders lacks."
    )
    lagging: int = gauge("nokv_raft_lagging_followers", "Followers for which this node keeps log entries.")
    leader_changes: int = counter(
        "nokv_raft_leader_changes", "Changes of leaders that a worker's replicas have seen.", manifest=True
    )
    splits: int = counter("nokv_region_splits", "Splits of regions that this node led.")
    merges: int = counter("nokv_region_merges", "Merges of regions that this node led.")

    # Snapshots
    snapshots_sent: int = counter(
        "nokv_raft_snapshots", "Snapshots of regions sent and received.", direction="sent", outcome="ok"
    )
    snapshots_send_failed: int = counter("nokv_raft_snapshots", direction="sent", outcome="failed")
    snapshots_taken: int = counter("nokv_raft_snapshots", direction="received", outcome="ok")
    snapshots_receive_failed: int = counter("nokv_raft_snapshots", direction="received", outcome="failed")
    snapshots_sending: int = gauge("nokv_raft_snapshots_sending", "Snapshots that are being sent.")
    snapshots_begun: int = 0
    snapshots_dropped: int = 0
    snapshots_refused: int = 0
    snapshot_chunks_sent: int = 0
    snapshot_bytes_sent: int = 0
    snapshot_bytes_received: int = 0

    # Messages between nodes
    peer_frames: int = 0
    peer_frames_refused: int = 0
    peer_messages_sent: int = counter(
        "nokv_peer_messages",
        "Messages to other nodes: sent, or dropped because no connection could take them.",
        outcome="sent",
    )
    peer_messages_dropped: int = counter("nokv_peer_messages", outcome="dropped")

    # Log and database
    sync: Latency = histogram(
        "nokv_wal_sync_duration_seconds", "Duration of an fdatasync of a log; every write waits for one.", manifest=True
    )
    sync_running_us: int = gauge("nokv_wal_sync_running_seconds", "Age of a sync that has not ended.", manifest=True)
    slow_syncs_us: int = gauge(
        "nokv_wal_slow_syncs_seconds", "Total time of the latest syncs in a row that each took 1 s.", manifest=True
    )
    wal_bytes: int = gauge("nokv_wal_bytes", "Size of a worker's log.")
    segments: int = gauge("nokv_wal_segments", "Files of a worker's log.")
    segments_collected: int = counter("nokv_wal_segments_collected", "Removed files of a worker's log.")
    collected_bytes: int = 0
    checkpoint: Latency = histogram("nokv_lmdb_commit_duration_seconds", "Duration of a checkpoint of the database.")
    checkpoint_running_us: int = gauge(
        "nokv_lmdb_commit_running_seconds", "Age of a checkpoint that has not ended.", manifest=True
    )
    map_bytes: int = gauge("nokv_lmdb_map_size_bytes", "Size of the LMDB map.")
    map_used_bytes: int = gauge("nokv_lmdb_map_used_bytes", "Used bytes of the LMDB map.")
    file_bytes: int = gauge("nokv_lmdb_file_bytes", "Size of a worker's data file.")
    reclaimable_bytes: int = gauge("nokv_lmdb_reclaimable_bytes", "Disk space that a compaction would return.")
    compacting: int = gauge("nokv_lmdb_compacting", "1 while a worker compacts its data file.")
    compactions: int = counter("nokv_lmdb_compactions", "Compactions of a data file by outcome.", outcome="ok")
    compactions_failed: int = counter("nokv_lmdb_compactions", outcome="failed")
    compacted_bytes: int = counter("nokv_lmdb_reclaimed_bytes", "Disk space that compactions have returned.")
    data_bytes: int = gauge("nokv_data_bytes", "Bytes of the keys and values of all versions in a worker's replicas.")
    data_keys: int = gauge("nokv_data_keys", "Keys in a worker's replicas, including deleted keys that have versions.")
    readers: int = gauge("nokv_lmdb_readers", "Open read transactions of LMDB.")
    free_bytes: int = gauge("nokv_disk_free_bytes", "Free space of the file system.")
    disk_read_bytes: int = counter("nokv_disk_read_bytes", "Data that a worker has read from the disk.")
    disk_wait_us: int = counter("nokv_disk_wait_seconds", "Estimated time in which a worker waited for disk reads.")
    disk_wait_percent: int = 0

    # The scrub
    scrub_age_ms: int = gauge("nokv_scrub_age_seconds", "Age of a worker's oldest check, or of a worker without one.")
    scrubbing: int = gauge("nokv_scrub_running", "1 while a worker is scrubbed.")
    scrubs: int = counter("nokv_scrubs", "Completed scrubs of a worker.")
    scrub_records: int = counter("nokv_scrub_records", "Records that were hashed to compare replicas.")
    scrub_comparisons: int = counter("nokv_scrub_comparisons", "Completed comparisons of a worker's replicas.")
    differing_replicas: int = gauge(
        "nokv_differing_replicas", "Replicas whose data or log differ from another replica."
    )

    # The loop. Maxima cover the time since the last heartbeat to the manifest.
    passes: int = 0
    loop_busy_us_total: int = 0
    loop_lag_us_max: int = 0
    wal_sync_us_max: int = 0
    checkpoint_us_max: int = 0
    cpu_us_total: int = 0
    rss_bytes: int = 0

    def value(self, name: str) -> int | Histogram:
        """The current value of a field."""
        value: int | Latency = getattr(self, name)
        return value.histogram() if isinstance(value, Latency) else value

    def record[Record: Struct](self, kind: type[Record], **others: object) -> Record:
        """Build a record from `others`. Each remaining field gets the value of the metric with the same name."""
        return kind(**others, **{name: self.value(name) for name in kind.__struct_fields__ if name not in others})

    def other_values(self) -> dict[str, int | Histogram]:
        """The metrics for which the records of process_status.py have no field. They are stored in
        `ProcessStatus.meter`."""
        return {one.name: self.value(one.name) for one in fields(Registry) if one.name not in RECORD_FIELDS}


EXPORTS: Final[dict[str, Export]] = {one.name: one.metadata[Export] for one in fields(Registry) if one.metadata}
"""The metrics for Prometheus, by the name of their field."""
