"""Removes old versions in the regions that this worker leads, in small steps and as far as group 0 allows.

- A region takes at most one step each `gc.turn_ms`, and only one region at a time scans its keys. So the load
  of garbage collection does not grow with the number of regions.
- A step is a log entry, so all replicas remove the same records. A repeated step has no further effect.
- No records are read while a checkpoint is written.
"""

from itertools import chain
from typing import Final

from nokv.config import GcSection
from nokv.mvcc.gc import GcState
from nokv.proto.control import SafePoints
from nokv.proto.frame import Kind
from nokv.proto.ids import RegionId, StoreId, Ts, physical_ms
from nokv.proto.kv import GcRequest
from nokv.storage.engine import Reader
from nokv.workers.change_tracker import Change
from nokv.workers.effects import Effects
from nokv.workers.gc.lock_cleanup import RETRY_MS, LockCleanup, propose_command
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.state_machine import RegionStateMachine
from nokv.workers.replica_host import ReplicaHost

WAITING_MAX: Final = 8
"""Lagging regions are queued for collection only while fewer than this many regions wait to scan their keys."""

LAG_CHECKS_MAX: Final = 32
"""Number of regions that one tick checks with `_is_lagging`."""

SPEEDUP_MAX: Final = 8
"""Highest multiple of `gc.keys_per_turn` that one step scans. The multiple rises by one for each `gc.lifetime_ms` by
which the scan's timestamp is behind the one that group 0 allows. If steps did not grow, versions could become obsolete
faster than they are removed, and the disk would fill."""

FREE_BYTES_PER_KEY: Final = 128 << 10
FULL_DISK_KEYS_MIN: Final = 256
"""While the disk is nearly full, a step has one key for each FREE_BYTES_PER_KEY, or this many. A checkpoint contains
whole steps, and if the disk has no space for it, nothing can be collected any more."""

SNAPSHOT_PAUSE_MS_MAX: Final = 600_000
"""Longest time for which collection waits while this worker sends snapshots. A snapshot keeps all pages that
collection would free, so the data file would only grow, and writes would wait for both activities."""


class _Progress:
    """The progress of one region. The progress is not stored, because the replicated state says where the next step
    begins."""

    __slots__ = ("next_step_ms", "pending_state", "pending_until_ms", "scanned_ms")

    def __init__(self) -> None:
        self.next_step_ms = 0
        self.scanned_ms = 0  # when the region last scanned keys
        self.pending_state: GcState | None = None  # the state before the pending proposal
        self.pending_until_ms = 0


class GarbageCollector:
    """Collection in all regions that one worker leads. Times are monotonic milliseconds."""

    def __init__(self, config: GcSection, store_id: StoreId, reader: Reader, host: ReplicaHost) -> None:
        self._config = config
        self._host: Final = host
        self._replicas: Final = host.replicas
        self._used: Final = host.tracker.subscribe(Change.VISITED, Change.READ)
        self.lock_cleanup: Final = LockCleanup(config, store_id, reader, host.replicas, host.touch)

        self.safe_points = SafePoints()
        """The decisions of group 0 that this node's manifest knows."""
        self._progress: dict[RegionId, _Progress] = {}
        self._due: dict[RegionId, Replica] = {}
        """Regions that this worker leads and that need another step."""
        self._waiting = 0
        """Number of regions that wait to scan their keys."""
        self._lag_checks: list[RegionId] = []
        self._lag_checked_for = Ts(0), Ts(0)
        self._next_scan_ms = 0
        self._sending_since_ms: int | None = None
        self.steps = 0
        """Number of steps that were proposed since the start of the worker."""

    def apply_settings(self, config: GcSection) -> None:
        """Use other settings from now on."""
        self._config = self.lock_cleanup.config = config

    def tick(self, effects: Effects, now_ms: int) -> None:
        """Let regions that this worker leads take their next step, if it is due. REQUIRES: the engine is not blocked.

        A hibernating replica is visited only after it was used, while it needs steps, or when it is far behind.
        """
        if len(self._progress) > len(self._replicas):
            self._progress = {
                region_id: one for region_id, one in self._progress.items() if region_id in self._replicas
            }
            self.lock_cleanup.forget_removed()
        asleep = [replica for replica in self._used.take().values() if replica.hibernating]
        self._due.update((one.region_id, one) for one in chain(self._host.awake.values(), asleep) if one.leads)
        self._add_lagging()
        waiting: list[tuple[int, RegionId]] = []
        for region_id, replica in tuple(self._due.items()):
            if self._replicas.get(region_id) is not replica or not replica.leads:
                del self._due[region_id]
            elif (
                replica.serves_reads
                and replica.has_timestamp_floor
                and not replica.frozen
                and isinstance(replica.machine, RegionStateMachine)
            ):
                progress = self._progress.setdefault(region_id, _Progress())
                self.lock_cleanup.scan_expired(replica, effects, now_ms)
                if now_ms < progress.next_step_ms:
                    continue
                if self.safe_points.safe_point and self._step(replica, progress, effects, now_ms):
                    waiting.append((progress.scanned_ms, region_id))
                elif not self._needs_steps(replica):
                    del self._due[region_id]
        self._waiting = len(waiting)
        if waiting and now_ms >= self._next_scan_ms and not self._waits_for_snapshots(now_ms):
            self._next_scan_ms = now_ms + self._config.turn_ms
            self._collect(self._replicas[min(waiting)[1]], now_ms)

    def _step(self, replica: Replica, progress: _Progress, effects: Effects, now_ms: int) -> bool:
        """Take the region's next step. Returns True if the next step is a scan of keys, for which the region must wait
        for its turn."""
        machine, wanted = replica.machine, self.safe_points
        assert isinstance(machine, RegionStateMachine)
        state, region = machine.gc_state, machine.region
        if progress.pending_state == state and now_ms < progress.pending_until_ms:
            return False  # the last proposal is not applied yet
        if state.safe_point < wanted.safe_point:
            progress.next_step_ms = now_ms + self._config.turn_ms
            self._propose(replica, progress, GcRequest(region.epoch, wanted.safe_point, b"", 0), now_ms)
        elif self.lock_cleanup.cleared_ts(region) < state.safe_point and self.lock_cleanup.is_old_scan_due(
            replica, now_ms
        ):
            progress.next_step_ms = now_ms + self._config.turn_ms
            self.lock_cleanup.scan_old(replica, state.safe_point, effects, now_ms)
        else:
            return state.cursor is not None or state.collected < wanted.collect_ts
        return False

    def _collect(self, replica: Replica, now_ms: int) -> None:
        """Propose to collect the next keys of the region: continue its scan, or begin a new one."""
        machine, progress = replica.machine, self._progress[replica.region_id]
        assert isinstance(machine, RegionStateMachine)
        state = machine.gc_state
        collect_ts = self.safe_points.collect_ts if state.cursor is None else state.collected
        lag_ms = physical_ms(self.safe_points.collect_ts) - physical_ms(collect_ts)
        speedup = min(1 + lag_ms // max(self._config.lifetime_ms, 1), SPEEDUP_MAX)
        limit = speedup * self._config.keys_per_turn
        if self._host.checkpoint.divisor > 1:
            limit = min(limit, max(self._host.meter.free_bytes // FREE_BYTES_PER_KEY, FULL_DISK_KEYS_MIN))
        request = GcRequest(machine.region.epoch, collect_ts, state.cursor or b"", limit)
        progress.next_step_ms, progress.scanned_ms = now_ms + self._config.turn_ms, now_ms
        self._propose(replica, progress, request, now_ms)

    def _propose(self, replica: Replica, progress: _Progress, request: GcRequest, now_ms: int) -> None:
        assert isinstance(replica.machine, RegionStateMachine)
        progress.pending_state, progress.pending_until_ms = replica.machine.gc_state, now_ms + RETRY_MS
        if propose_command(replica, Kind.KV_GC, request, now_ms):
            self.steps += 1
            self._host.touch(replica)

    def _waits_for_snapshots(self, now_ms: int) -> bool:
        if not len(self._host.snapshots.sender):
            self._sending_since_ms = None
            return False
        if self._sending_since_ms is None:
            self._sending_since_ms = now_ms
        return now_ms - self._sending_since_ms < SNAPSHOT_PAUSE_MS_MAX

    # ---- which regions need steps ----------------------------------------------------------------------------------

    def _needs_steps(self, replica: Replica) -> bool:
        """Whether a region that this worker leads may have locks, is not cleared, or has not finished its scan."""
        machine = replica.machine
        assert isinstance(machine, RegionStateMachine)
        if self.lock_cleanup.may_have_locks(replica) or self._is_lagging(replica):
            return True
        cleared_ts, state = self.lock_cleanup.cleared_ts(replica.region), machine.gc_state
        cleared = not self.safe_points.safe_point or cleared_ts >= state.safe_point
        return state.cursor is not None or not cleared

    def _is_lagging(self, replica: Replica) -> bool:
        """Whether a region's safe point or collection is behind group 0 by more than half of `gc.lifetime_ms`. A
        hibernating region may skip steps until it is this far behind."""
        wanted, machine = self.safe_points, replica.machine
        assert isinstance(machine, RegionStateMachine)
        state, lag_ms_max = machine.gc_state, self._config.lifetime_ms // 2
        return (
            physical_ms(wanted.safe_point) - physical_ms(state.safe_point) > lag_ms_max
            or physical_ms(wanted.collect_ts) - physical_ms(state.collected) > lag_ms_max
        )

    def _add_lagging(self) -> None:
        """Check all regions once after each decision of group 0, with a few regions in each tick. A region that is far
        behind needs steps although its data has not changed."""
        wanted = self.safe_points.safe_point, self.safe_points.collect_ts
        if wanted != self._lag_checked_for:
            self._lag_checked_for, self._lag_checks = wanted, list(self._replicas)
        if self._lag_checks and self._waiting < WAITING_MAX:
            checked, self._lag_checks = self._lag_checks[-LAG_CHECKS_MAX:], self._lag_checks[:-LAG_CHECKS_MAX]
            for replica in map(self._replicas.get, checked):
                if replica is not None and replica.leads and self._is_lagging(replica):
                    self._due[replica.region_id] = replica
