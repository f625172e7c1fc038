"""Measures requests, transactions and the loop of one process. nokv/status/registry.py declares the metrics, and
explains how to add a metric.

Counting must be cheap, because it happens for each request: it only adds to integers and fixed buckets. Readers of the
status file compute rates and percentiles.

- Counts never decrease, even if replicas are removed.
- Durations are differences of `Meter.now_us`, which is read once per half of a pass. So a request that is
  answered in the pass of its arrival takes as long as that pass.
- A request that contains several calls is counted once for each call.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from nokv.mvcc.records import decode_lock
from nokv.proto.errors import REMEDY, KeyIsLocked, WriteConflict, tag_of
from nokv.proto.frame import HEADER_BYTES, Kind
from nokv.proto.ids import physical_ms
from nokv.proto.kv import (
    BatchRollbackRequest,
    CheckTxnStatusReply,
    CommitReply,
    CommitRequest,
    PrewriteReply,
    TxnAction,
    WriteRequest,
)
from nokv.proto.stats import Histogram
from nokv.proto.vitals import SYNC_US, Speed
from nokv.status.buckets import Latency, bucket_of
from nokv.status.process_status import OK_OUTCOME, DialMetrics, OpMetrics
from nokv.status.registry import Registry
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.keys import encode_key
from nokv.workers.base.pending_request import PendingRequest

KIND_AT: Final = 3
"""Position of the kind in a frame (see nokv.proto.frame)."""
TAG_AT: Final = HEADER_BYTES + 1
"""Position of the error's tag in an ERROR frame. The body of the frame is an array that begins with the tag, which has
one byte."""
_ERROR: Final = int(Kind.ERROR)

Ended = tuple[PendingRequest, int, int, bytes]
"""An answered request, its outcome, its id and the address of its client."""

SLOW_KEPT_MAX: Final = 16
"""Maximum number of slow requests that are logged per second. Further slow requests are only counted, because logging
would make a slow process even slower."""
NEVER_SLOW_US: Final = 1 << 62
WAIT_US_PER_BYTE_MAX: Final = 3
"""Longest wait that is attributed to reading one byte from the disk.

This is 12 ms for a page, as on a rotating disk. A longer wait is not caused by reads.
"""
SLOW_SYNCS_KEPT_US: Final = 30_000_000
"""Time after which an idle process forgets its slow syncs, because it cannot know whether the disk is still slow."""

CONFLICTS: Final = frozenset({tag_of(KeyIsLocked), tag_of(WriteConflict)})


def outcome_of(frame: bytes) -> int:
    """The outcome of a request, from its reply frame: OK_OUTCOME, or the tag of the error."""
    return frame[TAG_AT] if frame[KIND_AT] == _ERROR else OK_OUTCOME


class SlowRequest(NamedTuple):
    """A request that took at least `log.slow_ms`."""

    kind: int
    outcome: int
    us: int
    request_id: int
    client: bytes
    trace: int = 0


class SlowRequests:
    """The first SLOW_KEPT_MAX slow requests of an interval, and the number and longest duration of the others."""

    def __init__(self) -> None:
        self.kept: Final[list[SlowRequest]] = []
        self.others = 0
        self.others_us_max = 0

    def add(self, request: SlowRequest) -> None:
        """Keep or count a request."""
        if len(self.kept) < SLOW_KEPT_MAX:
            self.kept.append(request)
        else:
            self.others += 1
            self.others_us_max = max(self.others_us_max, request.us)


class Traffic:
    """Requests that one replica has served as leader."""

    __slots__ = ("bytes", "conflicts", "reads", "writes")

    def __init__(self) -> None:
        self.reads = 0
        self.writes = 0
        self.bytes = 0
        self.conflicts = 0


class Meter(Registry):
    """The metrics of one ReplicaHost, and the clock for durations. Times are microseconds of a monotonic clock."""

    __slots__ = (
        "_slow_ones",
        "applied",
        "cpu_read_ms",
        "dials",
        "latencies",
        "now_us",
        "outcomes",
        "slow_us",
        "synced_us",
        "txns",
    )

    def __init__(self) -> None:
        super().__init__()
        self.now_us = self.synced_us = 0
        self.cpu_read_ms = 0
        """Time of the boot clock at which `cpu_us_total` was read."""
        self.applied = False
        """Whether the host has applied entries since `half_done`, which the loop calls twice in each pass."""

        self.latencies: dict[int, Latency] = {}
        self.outcomes: dict[tuple[int, int], int] = {}
        self.txns: Final = TxnStatistics()
        self.dials = DialMetrics()

        self.slow_us = NEVER_SLOW_US
        """Minimum duration of a slow request."""
        self._slow_ones = SlowRequests()

    def set_slow_ms(self, slow_ms: int) -> None:
        """Set the minimum duration of a slow request."""
        self.slow_us = slow_ms * 1000

    def note_sync(self, us: int) -> None:
        """Count a log sync."""
        self.sync.add(us)
        self.wal_sync_us_max = max(self.wal_sync_us_max, us)
        self.slow_syncs_us = self.slow_syncs_us + us if us >= SYNC_US[Speed.LAGGING] else 0
        self.synced_us = self.now_us

    def note_running(self, sync_us: int, checkpoint_us: int) -> None:
        """Record the ages of the log sync and of the checkpoint that have not ended; 0 if there is none."""
        self.sync_running_us = sync_us
        self.checkpoint_running_us = checkpoint_us
        if self.now_us - self.synced_us >= SLOW_SYNCS_KEPT_US:
            self.slow_syncs_us = 0

    def note_checkpoint(self, us: int) -> None:
        """Count a checkpoint."""
        self.checkpoint.add(us)
        self.checkpoint_us_max = max(self.checkpoint_us_max, us)

    def note_usage(self, now_ms: int, blocked_us: int, read_bytes: int) -> None:
        """Estimate how long the loop has waited for disk reads.

        The kernel's own measurement (delay accounting) is off by default, so it is not used.

        Args:
            blocked_us: the time within passes, since the last call, in which the thread neither ran nor waited for a
                CPU.
            read_bytes: the total number of bytes that the thread has read from disks.
        """
        wait_us = max(min(blocked_us, (read_bytes - self.disk_read_bytes) * WAIT_US_PER_BYTE_MAX), 0)
        self.disk_wait_us += wait_us
        percent = min(wait_us // (10 * max(now_ms - self.cpu_read_ms, 1)), 100)
        self.disk_wait_percent = (self.disk_wait_percent + percent) // 2
        self.cpu_read_ms = now_ms
        self.disk_read_bytes = read_bytes

    def half_done(self, ended: Sequence[Ended], now_us: int) -> None:
        """Count the requests that are answered at the end of half a pass."""
        if self.applied:
            self.applied = False
            self.apply.add(now_us - self.now_us)
        self.now_us = now_us
        if ended:
            self._answered(ended, now_us)

    def _answered(self, ended: Sequence[Ended], now_us: int) -> None:
        outcomes = self.outcomes
        latencies = self.latencies
        slow_us = self.slow_us
        for request, outcome, request_id, client in ended:
            kind = request.kind
            calls = request.calls
            arrived_us = request.arrived_us
            latency = latencies.get(kind)
            if latency is None:
                latency = latencies[kind] = Latency()
            us = now_us - arrived_us if now_us > arrived_us else 0
            latency.counts[bucket_of(us)] += calls
            latency.sum_us += us * calls
            key = (kind, outcome)
            outcomes[key] = outcomes.get(key, 0) + calls
            if us >= slow_us and kind != Kind.CHANGE_PEERS:  # that request waits for a new replica to catch up
                self.slow += 1
                self._slow_ones.add(SlowRequest(kind, outcome, us, request_id, client, request.trace))

    def take_slow(self) -> SlowRequests:
        """Return the slow requests since the last call."""
        taken = self._slow_ones
        self._slow_ones = SlowRequests()
        return taken

    def refused(self, kind: int, outcome: int) -> None:
        """Count a request that was refused before its admission."""
        self.refusals += 1
        key = (kind, outcome)
        self.outcomes[key] = self.outcomes.get(key, 0) + 1

    def count_bad_input(self) -> None:
        """Count a malformed message."""
        self.bad_input += 1

    def count_refused_peer_frame(self) -> None:
        """Count a frame of another store that was refused or ignored."""
        self.peer_frames_refused += 1

    def ops(self) -> tuple[OpMetrics, ...]:
        """Outcomes and latencies, ordered by kind of request."""
        by_kind: dict[int, dict[int, int]] = {}
        for (kind, outcome), count in self.outcomes.items():
            by_kind.setdefault(kind, {})[outcome] = count
        nothing = Histogram()
        return tuple(
            OpMetrics(kind, by_kind[kind], self.latencies[kind].histogram() if kind in self.latencies else nothing)
            for kind in sorted(by_kind)
        )


COMMITTED: Final = "committed"
CONFLICT: Final = "conflict"
ROLLED_BACK: Final = "rolled_back"

_ROLLED_BACK: Final = frozenset({TxnAction.TTL_EXPIRE_ROLLBACK, TxnAction.LOCK_NOT_EXIST_ROLLBACK})


class TxnStatistics:
    """Two-phase transactions by outcome, and the time from start_ts to commit_ts.

    A transaction has many requests in many regions. The leader of the primary key's region counts the transaction when
    the primary lock is committed or rolled back. The transaction counts as rolled back if another client finds this
    lock expired or missing. One-phase writes are not included.
    """

    def __init__(self) -> None:
        self.outcomes: dict[str, int] = {COMMITTED: 0, CONFLICT: 0, ROLLED_BACK: 0}
        self.duration: Final = Latency()
        self.gc_steps = 0
        """Applied steps of garbage collection, which are commands without a client."""

    def note(self, request: WriteRequest, outcome: Struct, *, ends_primary: bool) -> None:
        """Count an applied request. `ends_primary` is the result of `ends_primary()`, which the caller evaluates before
        it applies the request."""
        if type(outcome) in REMEDY:
            return
        match outcome:
            case CommitReply() if ends_primary and isinstance(request, CommitRequest):
                self.outcomes[COMMITTED] += 1
                self.duration.add(1000 * (physical_ms(outcome.commit_ts) - physical_ms(request.start_ts)))
            case PrewriteReply(errors=refused) if any(isinstance(error, WriteConflict) for error in refused):
                self.outcomes[CONFLICT] += 1
            case CheckTxnStatusReply() if outcome.action in _ROLLED_BACK:
                self.outcomes[ROLLED_BACK] += 1
            case _ if ends_primary:
                self.outcomes[ROLLED_BACK] += 1


def ends_primary(engine: Engine, request: WriteRequest) -> bool:
    """Whether a commit or rollback is about to remove the primary lock of its transaction. Any lock of the transaction
    names the primary key, so it is sufficient to read the first lock."""
    if not isinstance(request, CommitRequest | BatchRollbackRequest) or not request.keys:
        return False
    keys = request.keys
    start_ts = request.start_ts
    raw = engine.get(ColumnFamily.LOCK, encode_key(keys[0]))
    if raw is None:
        return False
    lock = decode_lock(raw)
    if lock.start_ts != start_ts or lock.primary not in keys:
        return False
    if lock.primary == keys[0]:
        return True
    raw = engine.get(ColumnFamily.LOCK, encode_key(lock.primary))
    return raw is not None and decode_lock(raw).start_ts == start_ts
